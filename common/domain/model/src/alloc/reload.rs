//! Reloads: changes that reach a task while it runs. These are a signal or a script after a changed template or token, and
//! an update in place.
//!
//! A reload can break a task as a restart can, but its checks keep their old results until the next probe. So in a group
//! with a limit on disruptions, the allocation does not count as available until its node has verified the reload.

use crate::alloc::Allocation;
use crate::node::Node;
use crate::time::Timestamp;

/// The attribute of nodes whose agents verify reloads.
pub const RELOADS_ATTRIBUTE: &str = "meshctl.reloads";

/// What a node reports about a task's reloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Reload {
    /// How many the task has asked for and got. Each uses up a permit, as a restart does.
    pub count: u32,
    /// The job version of the last update in place that the node was asked to confirm.
    pub job_version: Option<u64>,
    /// When every check had passed again after the last reload. `NEVER` until then.
    pub verified_at: Timestamp,
}

impl Reload {
    pub fn begin_permitted(&mut self) {
        self.count = self.count.wrapping_add(1);
        self.verified_at = Timestamp::NEVER;
    }

    pub fn begin_update(&mut self, job_version: u64) {
        self.job_version = Some(job_version);
        self.verified_at = Timestamp::NEVER;
    }

    pub fn is_verified(&self) -> bool {
        self.verified_at != Timestamp::NEVER
    }
}

impl Allocation {
    /// Whether the results of the allocation's checks may be older than its last reload.
    pub fn is_reloading(&self) -> bool {
        self.has_unconfirmed_update || self.reloads().any(|reload| !reload.is_verified())
    }

    /// Whether it runs, and has no critical check by results that are newer than its last reload.
    pub fn serves(&self) -> bool {
        let mut services = self.task_group().into_iter().flat_map(|group| group.all_services());
        self.client == crate::ClientStatus::Running
            && !self.is_reloading()
            && services.all(|service| self.service_health(service) != crate::Health::Critical)
    }

    pub fn reloads(&self) -> impl Iterator<Item = &Reload> {
        self.task_states.values().filter_map(|state| state.reload.as_deref())
    }
}

impl Node {
    pub fn verifies_reloads(&self) -> bool {
        self.attributes.contains_key(RELOADS_ATTRIBUTE)
    }
}
