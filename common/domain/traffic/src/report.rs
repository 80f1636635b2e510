//! What a node tells the leader every [`REPORT_INTERVAL`].
//!
//! Each call has one observer. The ingress counts what it forwards, the caller's mesh proxy what it carries, and the
//! kernel everything else; where two of them see a connection, the agent keeps one count. Metrics of different
//! sources and nodes can therefore be added.

use crate::stats::{Stats, Usage};
use crate::transport::Transport;
use model::mesh::identity::{INGRESS_IDENTITY, is_infrastructure, is_reserved, job_of_identity};
use model::{AllocId, JobId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The name of a service or route into which others were folded.
pub const OTHER: &str = "(other)";
/// The service of requests that match no route.
pub const NO_SERVICE: &str = "(none)";
/// Flows of one report that keep their caller, route and instance. As many again keep only their service.
pub const FLOWS_MAX: usize = 16_384;
/// Longer names of services, jobs and routes are folded.
pub const NAME_BYTES_MAX: usize = 512;

/// Who observed the traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    Kernel,
    Ingress,
    Mesh,
}

/// Where traffic came from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Caller {
    /// An allocation, by the key of its first service.
    Service(Arc<str>),
    /// An allocation without a service.
    Job(JobId),
    Ingress,
    /// A process on a node that belongs to no allocation.
    Node,
    /// A client outside the cluster.
    Outside,
    /// Any caller in this other region.
    Region(Arc<str>),
    /// Folded or unknown callers.
    Other,
}

/// The labels of observed traffic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FlowKey {
    pub source: Source,
    pub caller: Caller,
    /// The service's key (see [`model::namespace::key`]), or [`NO_SERVICE`].
    pub service: Arc<str>,
    /// The name of the route; `None` for traffic to a virtual address.
    pub route: Option<Arc<str>>,
    /// `None` if no instance was chosen.
    pub instance: Option<AllocId>,
    pub transport: Transport,
    /// The other region that the calls went to.
    pub region: Option<Arc<str>>,
}

/// A node's traffic since its previous report, and its present resource usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub node_usage: Option<Usage>,
    pub alloc_usage: Vec<(AllocId, Usage)>,
    /// Changed only by [`Self::record`].
    flows: BTreeMap<FlowKey, Stats>,
}

impl Report {
    /// Adds traffic, except for what another observer counts.
    pub fn record(&mut self, key: FlowKey, stats: &Stats) {
        let is_counted_elsewhere =
            key.source != Source::Ingress && key.caller == Caller::Ingress && !stats.counters.has_only_refusals();
        if !is_counted_elsewhere && !stats.is_empty() {
            let key = self.fit(key);
            self.flows.entry(key).or_default().add(stats);
        }
    }

    pub fn flows(&self) -> impl ExactSizeIterator<Item = (&FlowKey, &Stats)> {
        self.flows.iter()
    }

    pub fn has_flows(&self) -> bool {
        !self.flows.is_empty()
    }

    /// The key itself while there is room for it, or the one that it folds into.
    fn fit(&self, key: FlowKey) -> FlowKey {
        let fits = |key: &FlowKey, limit: usize| {
            key.longest_name() <= NAME_BYTES_MAX && (self.flows.len() < limit || self.flows.contains_key(key))
        };
        if fits(&key, FLOWS_MAX) {
            return key;
        }
        let key = key.folded();
        if fits(&key, 2 * FLOWS_MAX) { key } else { FlowKey { service: OTHER.into(), ..key } }
    }
}

impl FlowKey {
    /// Traffic without a route, an instance or a known transport.
    pub fn new(source: Source, caller: Caller, service: impl Into<Arc<str>>) -> Self {
        let service = service.into();
        let transport = Transport::Unknown;
        Self { source, caller, service, route: None, instance: None, transport, region: None }
    }

    /// The key without the labels of which a service can have many.
    pub fn folded(&self) -> Self {
        Self {
            source: self.source,
            caller: if self.caller == Caller::Ingress { Caller::Ingress } else { Caller::Other },
            service: Arc::clone(&self.service),
            route: self.route.as_ref().map(|_| OTHER.into()),
            instance: None,
            transport: self.transport,
            region: None,
        }
    }

    fn longest_name(&self) -> usize {
        let [route, region] = [&self.route, &self.region].map(|name| name.as_deref().map_or(0, str::len));
        self.caller.name_bytes().max(self.service.len()).max(route).max(region)
    }
}

impl Caller {
    /// The caller that has this identity in the service mesh; see [`model::mesh::identity`].
    pub fn of_identity(identity: &str) -> Self {
        if let (Some(region), _) = model::federation::split_caller(identity) {
            return Self::Region(region.into());
        }
        match identity {
            "" | OTHER => Self::Other,
            INGRESS_IDENTITY => Self::Ingress,
            _ if is_infrastructure(identity) => Self::Node,
            _ if is_reserved(identity) => job_of_identity(identity).map_or(Self::Other, Self::Job),
            _ => Self::Service(identity.into()),
        }
    }

    pub(crate) fn name_bytes(&self) -> usize {
        match self {
            Self::Service(key) | Self::Region(key) => key.len(),
            Self::Job(id) => id.name().len() + id.namespace().len(),
            _ => 0,
        }
    }
}
