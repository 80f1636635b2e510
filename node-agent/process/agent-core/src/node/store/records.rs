//! The values that the state file holds.

use model::{AllocUpdate, Allocation, Timestamp};
use std::collections::BTreeMap;

/// The stored state of one allocation.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredAlloc {
    pub alloc: Allocation,
    pub reported: Option<AllocUpdate>,
    pub local_state: LocalState,
}

impl StoredAlloc {
    pub fn has_ended(&self) -> bool {
        self.reported.as_ref().is_some_and(|report| report.client.is_terminal())
    }
}

/// State of an allocation that stays on its node: the agent stores it beside the report.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LocalState {
    /// Restart counters by task.
    pub restarts: BTreeMap<String, RestartCount>,
    /// When the allocation was first set up; `NEVER` before that.
    pub running_since: Timestamp,
    /// All tasks are being stopped for a restart of the allocation.
    pub restarting: bool,
}

/// Restart state of a task that is persisted, so that a crashing task cannot evade its policy when the
/// agent restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestartCount {
    pub exits: u32,
    pub interval_start: Timestamp,
    /// When the pending restart is due; `NEVER` if there is none.
    pub due: Timestamp,
}

/// Changes to the node's metadata that persist across restarts. `None` removes a key of the configuration.
pub type MetaChanges = BTreeMap<String, Option<String>>;
