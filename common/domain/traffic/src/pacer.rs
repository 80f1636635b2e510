//! Assigns reports to steps by the server's clock, and limits how often a node may report.
//!
//! A step has two slots of one [`REPORT_INTERVAL`] each. If reports simply went to the slot in which they arrive, those
//! of a node that reports near a boundary would fall on either side, and a steady rate would be drawn as a sawtooth.

use crate::report::REPORT_INTERVAL;
use crate::step::{Step, step_at};
use model::{NodeId, Timestamp};
use std::collections::HashMap;
use std::time::Duration;

/// How far outside the slot after its predecessor's a report may arrive, and still be assigned to it.
pub(crate) const JITTER_MAX: Duration = Duration::from_millis(500);
const REPORTS_PER_SLOT_MAX: u8 = 4;
const SLOT_NANOS: u64 = REPORT_INTERVAL.as_nanos() as u64;

#[derive(Debug, Default)]
pub struct Pacer {
    nodes: HashMap<NodeId, Pace>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Pace {
    assigned_slot: u64,
    arrival_slot: u64,
    arrivals: u8,
}

impl Pacer {
    /// The step for a report that arrives now; `None` if the node reports too often.
    pub fn admit(&mut self, node: NodeId, now: Timestamp) -> Option<Step> {
        let pace = self.nodes.entry(node).or_default();
        let arrival_slot = slot_at(now);
        let arrivals = if pace.arrival_slot == arrival_slot { pace.arrivals } else { 0 };
        if arrivals == REPORTS_PER_SLOT_MAX {
            return None;
        }
        let next = pace.assigned_slot + 1;
        let is_on_time = (slot_at(now.minus(JITTER_MAX))..=slot_at(now.plus(JITTER_MAX))).contains(&next);
        let assigned_slot = if is_on_time { next } else { arrival_slot };
        *pace = Pace { assigned_slot, arrival_slot, arrivals: arrivals + 1 };
        Some(step_at(Timestamp(assigned_slot * SLOT_NANOS)))
    }

    /// Forgets the nodes that have stopped reporting.
    pub fn expire(&mut self, now: Timestamp) {
        self.nodes.retain(|_, pace| pace.arrival_slot.abs_diff(slot_at(now)) <= 2);
    }
}

fn slot_at(time: Timestamp) -> u64 {
    time.0 / SLOT_NANOS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(pacer: &mut Pacer, node: u128, millis: u64) -> Option<Step> {
        pacer.admit(NodeId::from_random(node), Timestamp::from_secs(1000).plus(Duration::from_millis(millis)))
    }

    #[test]
    fn jitter_at_a_boundary_leaves_two_reports_in_each_step() {
        let mut pacer = Pacer::default();
        let steps = [10, 4_990, 9_980, 15_020, 20_010, 24_900].map(|millis| admit(&mut pacer, 1, millis));
        assert_eq!(steps, [100, 100, 101, 101, 102, 102].map(Some));
    }

    #[test]
    fn a_node_that_reports_too_often_is_refused_alone_and_only_for_a_while() {
        let mut pacer = Pacer::default();
        let admitted = (1000..1010).filter_map(|millis| admit(&mut pacer, 1, millis)).count();
        assert_eq!(admitted, usize::from(REPORTS_PER_SLOT_MAX));
        assert_eq!((admit(&mut pacer, 2, 1010), admit(&mut pacer, 1, 6000)), (Some(100), Some(100)));
    }
}
