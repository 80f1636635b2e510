//! The newest load report of each node, and their sums.

use catalog::Catalog;
use model::{AllocId, Node, NodeId, NodeStatus};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use traffic::{AllocLoad, IDLE_LOAD_INTERVAL, LOAD_INTERVAL, LoadReport};

/// A report stands for this long. After that, its node counts as silent.
const VALIDITY: Duration = IDLE_LOAD_INTERVAL.saturating_mul(3);

#[derive(Default)]
pub(crate) struct Reports {
    newest: HashMap<NodeId, (Duration, LoadReport)>,
    /// When each ready node was first seen. `None` for those that were there from the start.
    ready_since: Option<HashMap<NodeId, Option<Duration>>>,
    /// What had traffic in reports that were replaced before a step has seen them.
    unseen_services: HashSet<Arc<str>>,
    unseen_allocs: HashSet<AllocId>,
    /// The nodes that have reported since the last step.
    fresh: HashSet<NodeId>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct ServiceTotal {
    pub calls_per_second: f64,
    /// From the latencies of the requests that have ended.
    pub in_flight: f64,
    pub open: u32,
    pub has_direct_http: bool,
}

pub(crate) struct Totals<'a> {
    /// Has only the services with traffic.
    pub services: HashMap<&'a str, ServiceTotal>,
    pub allocs: HashMap<(NodeId, AllocId), AllocLoad>,
    /// The name of a node whose traffic is unknown.
    pub silent_node: Option<String>,
}

impl Reports {
    pub fn insert(&mut self, node: NodeId, report: LoadReport, now: Duration) {
        let replaced = self.newest.insert(node, (now, report));
        if let (false, Some((_, unseen))) = (self.fresh.insert(node), replaced) {
            self.unseen_services.extend(unseen.services.into_iter().map(|load| load.service));
            self.unseen_allocs.extend(unseen.allocs.iter().filter(|load| load.is_active).map(|load| load.id));
        }
    }

    pub fn forget_activity(&mut self) {
        self.unseen_services.clear();
        self.unseen_allocs.clear();
        self.fresh.clear();
    }

    pub fn totals(&mut self, catalog: &Catalog, now: Duration) -> Totals<'_> {
        self.newest.retain(|_, (at, _)| now.saturating_sub(*at) < VALIDITY);
        let silent_node = self.silent_node(catalog, now);
        let mut services: HashMap<&str, ServiceTotal> = HashMap::new();
        let mut allocs = HashMap::new();
        for (node, (_, report)) in &self.newest {
            // A very short span would turn a few calls into a spike.
            let seconds = report.span.max(LOAD_INTERVAL / 2).as_secs_f64();
            for load in &report.services {
                let total = services.entry(&load.service).or_default();
                total.calls_per_second += load.calls as f64 / seconds;
                total.in_flight += load.busy.as_secs_f64() / seconds;
                total.open = total.open.saturating_add(load.open);
                total.has_direct_http |= load.has_direct_http;
            }
            for load in &report.allocs {
                let is_active = load.is_active || self.unseen_allocs.contains(&load.id);
                allocs.insert((*node, load.id), AllocLoad { is_active, ..*load });
            }
        }
        for service in &self.unseen_services {
            services.entry(service).or_default();
        }
        Totals { services, allocs, silent_node }
    }

    /// A node that has just become ready gets time for its first report. Otherwise nothing would ever scale down in a
    /// cluster whose nodes come and go.
    fn silent_node(&mut self, catalog: &Catalog, now: Duration) -> Option<String> {
        let earlier = self.ready_since.take();
        let mut ready_since = HashMap::new();
        let mut silent = None;
        for node in catalog.nodes().iter().filter(|node| sees_traffic(node)) {
            let since = earlier.as_ref().and_then(|earlier| earlier.get(&node.id).copied().unwrap_or(Some(now)));
            ready_since.insert(node.id, since);
            let is_new = since.is_some_and(|since| now - since < VALIDITY);
            if silent.is_none() && !is_new && !self.newest.contains_key(&node.id) {
                silent = Some(node.name.clone());
            }
        }
        self.ready_since = Some(ready_since);
        silent
    }
}

/// A suspect node may go on forwarding without its agent.
fn sees_traffic(node: &Node) -> bool {
    node.status.is_reachable()
        && node.status != NodeStatus::Initializing
        && (node.runs_tasks() || !node.blocks.is_empty())
}
