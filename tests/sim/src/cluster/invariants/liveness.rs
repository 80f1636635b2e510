//! Invariants of failure detection: a lost node is removed from the routing and given up in time, and a live one is not.

use crate::Violation;
use crate::cluster::agents::DIAL_DELAY_MAX;
use crate::cluster::machines::{Machine, Network, ring_of};
use crate::cluster::{START, World, violation};
use liveness::MassFailure;
use model::{NodeStatus, NodeStatusChange};
use std::time::Duration;

/// The time limits that the product promises.
const UNROUTED_WITHIN: Duration = Duration::from_secs(2);
const DOWN_WITHIN: Duration = Duration::from_secs(5);
/// Time from an election or a pause of the leader until the agents have found it, and reported what they know.
const SETTLING: Duration = Duration::from_secs(6);
/// Time from the end of a fault until the servers no longer suspect anything.
const CLEARED_WITHIN: Duration = Duration::from_secs(12);
/// An agent that speaks again within this time has only changed its session.
const SESSION_GAP: Duration = Duration::from_millis(1500);
/// With more lost or isolated nodes than these, their probers may be lost too.
const GONE_MAX: usize = 2;

impl World {
    /// `hold` is the mass failure that there was before this verdict.
    pub(in crate::cluster) fn judge_verdict(
        &self,
        verdict: &NodeStatusChange,
        hold: Option<MassFailure>,
    ) -> Option<Violation> {
        let machine = self.network.machine(verdict.id);
        let is_down = verdict.status == NodeStatus::Down;
        let was_held = liveness::is_held(self.catalog.nodes().status_reason(verdict.id))
            && hold.is_some_and(|hold| hold.ends_at > self.now.since(START) + DIAL_DELAY_MAX);
        let has_just_healed = machine.fault.is_none() && self.now.since(machine.disturbed_at) < DIAL_DELAY_MAX;

        let broken = if is_down && machine.reaches_servers() && self.now.since(machine.spoke_at) < SESSION_GAP {
            "a node that talks to the servers is not down"
        } else if is_down && was_held && has_just_healed && self.has_held_for_long() {
            "nodes get time to return from a mass failure"
        } else if !verdict.status.is_reachable() && self.is_vouched_for(machine) {
            "who is alive is not declared lost"
        } else {
            return None;
        };
        Some(self.about(machine, broken, &format!("{verdict:?}")))
    }

    /// Compares what the catalog says of lost nodes with the promises.
    pub(super) fn check_lost_nodes(&self) -> Result<(), Violation> {
        let gone = || self.network.machines.iter().filter_map(|machine| Some((machine, machine.gone_since?)));
        let is_isolated = |machine: &&Machine| self.now.since(machine.isolated_at) < DOWN_WITHIN;
        if self.network.machines.iter().filter(is_isolated).count() > GONE_MAX || self.servers_away.is_some() {
            return Ok(());
        }
        let undisturbed_since = self.leads_since.plus(SETTLING).max(self.held_at);
        for (machine, since) in gone() {
            let Some(node) = self.catalog.nodes().get(machine.id) else { continue };
            let known_for = self.now.since(since.max(undisturbed_since));
            let promises = [
                (UNROUTED_WITHIN, !node.status.is_reachable(), "who is gone is off the maps within 2 s"),
                (DOWN_WITHIN, node.status == NodeStatus::Down, "who is gone is down within 5 s"),
            ];
            for (within, is_kept, promise) in promises {
                if !is_kept && known_for > within && self.witnesses(machine, within + CLEARED_WITHIN) >= 2 {
                    return Err(self.about(machine, promise, self.catalog.nodes().status_reason(machine.id)));
                }
            }
        }
        Ok(())
    }

    /// Reports on one dead node may look like a mass failure for a moment.
    fn has_held_for_long(&self) -> bool {
        self.held_at.since(self.unheld_at) > DOWN_WITHIN
    }

    /// Whether its peers have long been able to reach it, and the leader knows that.
    fn is_vouched_for(&self, machine: &Machine) -> bool {
        let has_peers = self.now.since(machine.isolated_at) > CLEARED_WITHIN;
        has_peers && self.now.since(self.leads_since) > SETTLING && self.witnesses(machine, CLEARED_WITHIN) > 0
    }

    /// The number of the node's probers that have told the leader of it, and were undisturbed for so long that it is the truth.
    fn witnesses(&self, of: &Machine, long: Duration) -> usize {
        let is_witness = |prober: &&Machine| {
            let report = prober.session.as_ref();
            self.now.since(prober.disturbed_at) > long
                && report.is_some_and(|report| report.answering.contains(&of.id) || report.unreachable.contains(&of.id))
        };
        let probers = ring_of(&self.catalog).probers(of.id);
        probers.into_iter().map(|id| self.network.machine(id)).filter(is_witness).count()
    }

    fn about(&self, machine: &Machine, invariant: &'static str, detail: &str) -> Violation {
        let number = self.network.number_of(machine.id);
        let faults: Vec<_> = self.network.machines.iter().take(10).map(|machine| machine.fault).collect();
        let Network { cuts, loss, .. } = &self.network;
        let report_of = |id| (self.network.number_of(id), &self.network.machine(id).session);
        let probers: Vec<_> = ring_of(&self.catalog).probers(machine.id).into_iter().map(report_of).collect();
        let state = format!("{faults:?}, {cuts:?}, loss {loss}, probers {probers:?}");
        violation(invariant, format!("n{number} at {:?}: {detail}; {state}", self.now.since(START)))
    }
}
