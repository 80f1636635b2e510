//! What a node tells the autoscaler. These reports cover only autoscaled groups, and so can be frequent.

use crate::report::Caller;
use crate::stats::Usage;
use model::AllocId;
use std::sync::Arc;
use std::time::Duration;

/// How often a node reports while it has any load.
pub const LOAD_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node without load reports, so that the leader can tell idle nodes from silent ones.
pub const IDLE_LOAD_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadReport {
    /// The time that the counts cover.
    pub span: Duration,
    /// The services for which this node has observed any traffic, even if only bytes on an open connection.
    pub services: Vec<ServiceLoad>,
    /// The node's own allocations.
    pub allocs: Vec<AllocLoad>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceLoad {
    pub service: Arc<str>,
    /// Requests, and connections whose requests are not counted.
    pub calls: u64,
    /// The sum of the ended requests' latencies, each up to [`LOAD_INTERVAL`]. Divided by the span, it is the mean number in
    /// flight (Little's law), unless some take longer.
    pub busy: Duration,
    /// How many requests were open at the node's proxies, both at the beginning of the span and at its end.
    pub open: u32,
    /// The kernel has seen requests of HTTP/1, so [`AllocLoad::unanswered`] counts requests.
    pub has_direct_http: bool,
}

/// Only what the allocation's group is scaled by is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AllocLoad {
    pub id: AllocId,
    pub usage: Option<Usage>,
    /// The open TCP connections to its services.
    pub connections: Option<u32>,
    /// Those on which the client has spoken last, and has had no answer for the whole span.
    pub unanswered: u32,
    /// Its sockets show that it is in use.
    pub is_active: bool,
}

/// A caller waits for a service that has no instance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wake {
    pub service: Arc<str>,
    pub caller: Caller,
}

impl LoadReport {
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.allocs.is_empty()
    }
}
