//! Invariants that are checked after every event, one per file.

mod election_safety;
mod leader_completeness;
mod log_matching;
mod state_machine_safety;

use consensus::CommittedEntry;

use crate::Violation;
use crate::clients::oracle::Oracle;
use crate::node::Node;

#[derive(Debug, Default)]
pub struct Invariants {
    elections: election_safety::ElectionSafety,
    completeness: leader_completeness::LeaderCompleteness,
    machines: state_machine_safety::StateMachineSafety,
}

impl Invariants {
    /// Checks after an event on one server.
    pub fn on_event(&mut self, node: &Node, oracle: &Oracle) -> Result<(), Violation> {
        self.elections.check(node)?;
        self.completeness.check(node, oracle)
    }

    pub fn on_apply(&mut self, server: u64, entries: &[CommittedEntry]) -> Result<(), Violation> {
        entries.iter().try_for_each(|entry| self.machines.check(server, entry))
    }

    /// Records that a server has installed a snapshot, or restarted from its own.
    pub fn on_restore(&mut self, server: u64, index: u64) {
        self.machines.restart_at(server, index);
    }

    /// Checks that need to read every log, and so run only at intervals.
    pub fn on_interval(&self, nodes: &[Node]) -> Result<(), Violation> {
        log_matching::check(nodes)
    }
}
