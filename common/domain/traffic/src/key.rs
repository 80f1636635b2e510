//! The series that servers store.
//!
//! A flow is added to one series of each family: its path, its instance, its namespace and the node that reported it.
//! Services, routes, edges and jobs are sums within one family, which queries compute.

use crate::report::{Caller, FlowKey, Source};
use crate::transport::{Transport, Transports};
use model::{AllocId, JobId, NodeId, namespace};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SeriesKey {
    Path(PathKey),
    /// What an instance served. Folded instances keep only their job; calls that found no instance have neither.
    Instance {
        service: Arc<str>,
        alloc: Option<AllocId>,
        job: Option<JobId>,
    },
    /// The sum of a namespace's paths, so that the cluster's chart need not read them all.
    Namespace(Arc<str>),
    /// The traffic that a node observed, and its resource usage.
    Node(NodeId),
    /// An allocation's resource usage.
    Alloc {
        alloc: AllocId,
        job: JobId,
    },
}

/// How traffic reached a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PathKey {
    pub source: Source,
    pub caller: Caller,
    pub service: Arc<str>,
    pub route: Option<Arc<str>>,
    pub transport: Transport,
    /// The other region that the calls went to.
    pub region: Option<Arc<str>>,
}

/// The kinds of series. Each call is in a family once, so sums must not mix them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Paths,
    Instances,
    Namespaces,
    Nodes,
    Allocs,
}

impl SeriesKey {
    pub fn family(&self) -> Family {
        match self {
            Self::Path(_) => Family::Paths,
            Self::Instance { .. } => Family::Instances,
            Self::Namespace(_) => Family::Namespaces,
            Self::Node(_) => Family::Nodes,
            Self::Alloc { .. } => Family::Allocs,
        }
    }

    /// The namespace that the series belongs to; `None` for a node.
    pub fn namespace(&self) -> Option<&str> {
        match self {
            Self::Path(PathKey { service, .. }) | Self::Instance { service, .. } => Some(namespace::split(service).0),
            Self::Namespace(name) => Some(name),
            Self::Node(_) => None,
            Self::Alloc { job, .. } => Some(job.namespace()),
        }
    }

    /// Only paths are kept by transport.
    pub(crate) fn transports(&self) -> Transports {
        if let Self::Path(path) = self { path.transport.into() } else { Transports::default() }
    }

    /// The length of the names that the key does not share with the catalog.
    pub(crate) fn name_bytes(&self) -> usize {
        match self {
            Self::Path(PathKey { caller, service, route, region, .. }) => {
                caller.name_bytes() + service.len() + route.iter().chain(region).map(|name| name.len()).sum::<usize>()
            }
            Self::Instance { service: name, .. } | Self::Namespace(name) => name.len(),
            Self::Node(_) | Self::Alloc { .. } => 0,
        }
    }
}

impl FlowKey {
    pub fn path(&self) -> PathKey {
        let Self { source, caller, service, route, transport, region, instance: _ } = self.clone();
        PathKey { source, caller, service, route, transport, region }
    }
}

impl From<&FlowKey> for SeriesKey {
    fn from(flow: &FlowKey) -> Self {
        Self::Path(flow.path())
    }
}
