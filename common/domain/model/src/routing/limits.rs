//! How large a cluster can be, and what its size costs. Every node holds the whole routing in its kernel tables.

use super::RoutingSnapshot;
use std::time::Duration;

/// Nodes with a data path that are not down.
pub const NODES_MAX: usize = 8192;
/// Each instance takes at least one entry of the table of backends.
pub const INSTANCES_MAX: usize = 131_072;
/// Each service takes at least one entry of the table of frontends.
pub const SERVICES_MAX: usize = 16_384;

/// The leader's pause between two deltas. The next delta covers everything that changed in the meantime.
const PAUSE: Duration = Duration::from_millis(5);
/// It is longer by about the processor time for sending a delta to each agent.
const PAUSE_PER_AGENT: Duration = Duration::from_micros(50);

/// How much of a limit a cluster uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitUse {
    pub name: &'static str,
    pub used: usize,
    pub max: usize,
}

impl LimitUse {
    pub fn is_near(self) -> bool {
        self.used * 10 >= self.max * 9
    }
}

impl RoutingSnapshot {
    pub fn limit_use(&self) -> [LimitUse; 3] {
        let nodes = self.nodes.iter().filter(|node| node.has_data_path() && node.status != crate::NodeStatus::Down);
        let instances = self.services.values().map(|service| service.instances.len()).sum();
        [
            LimitUse { name: "nodes", used: nodes.count(), max: NODES_MAX },
            LimitUse { name: "instances", used: instances, max: INSTANCES_MAX },
            LimitUse { name: "services", used: self.services.len(), max: SERVICES_MAX },
        ]
    }
}

pub fn pause_between_deltas(agents: usize) -> Duration {
    PAUSE + time_to_send(agents)
}

/// How much later than in a small cluster a change reaches the last node. The change may just miss a delta and wait for
/// the pause, and then the last agent waits for all others. A leader with other work may take twice as long for that.
pub fn propagation_delay(nodes: usize) -> Duration {
    time_to_send(nodes) * 3
}

fn time_to_send(agents: usize) -> Duration {
    PAUSE_PER_AGENT.saturating_mul(u32::try_from(agents).unwrap_or(u32::MAX))
}
