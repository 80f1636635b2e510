//! How far a group's count may move towards its recommendation now.

use crate::reason::Limit;
use cluster_state::{QuotaBudget, QuotaUsage};

/// What the catalog says about a group.
#[derive(Clone, Debug, Default)]
pub(crate) struct Constraints {
    /// The slots with a healthy instance, in ascending order. Scaling down removes the highest slots.
    pub ready_slots: Vec<u32>,
    /// The allocations that count against the quota.
    pub placed: u32,
    pub is_deploying: bool,
    /// The job's `max_unavailable`.
    pub disruption_budget: Option<u32>,
    /// An allocation of the job is to stop, and has not ended yet.
    pub is_stopping: bool,
}

impl Constraints {
    /// The count for a group that should shrink from `count` to `wanted`.
    pub fn scale_down(&self, count: u32, wanted: u32) -> (u32, Option<Limit>) {
        if self.is_deploying {
            return (count, Some(Limit::Deployment));
        }
        let ready = self.ready_slots.len() as u32;
        let mut kept = wanted.min(ready);
        let mut limit = Limit::Unhealthy;
        if let Some(budget) = self.disruption_budget {
            // As in an update, a budget of zero lets one instance stop at a time.
            let may_stop = if self.is_stopping { 0 } else { budget.max(1) };
            if ready.saturating_sub(may_stop) > kept {
                kept = ready - may_stop;
                limit = Limit::DisruptionBudget;
            }
        }
        let slots = kept.checked_sub(1).map_or(0, |last| self.ready_slots[last as usize] + 1);
        if slots > wanted { (slots.min(count), Some(limit)) } else { (wanted, None) }
    }

    /// The count for a group that should grow from `count` to `wanted`. `each` is what one allocation uses.
    pub fn scale_up(&self, count: u32, wanted: u32, mut quota: QuotaBudget, each: QuotaUsage) -> (u32, Option<Limit>) {
        let mut fitting = self.placed;
        while fitting < wanted && quota.reserve(each).is_ok() {
            fitting += 1;
        }
        if fitting < wanted { (fitting.max(count), Some(Limit::Quota)) } else { (wanted, None) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_ready(slots: &[u32]) -> Constraints {
        Constraints { ready_slots: slots.to_vec(), ..Constraints::default() }
    }

    #[test]
    fn healthy_instances_are_not_stopped_in_favour_of_unhealthy_ones() {
        assert_eq!(with_ready(&[0, 1, 2, 3]).scale_down(4, 2), (2, None));
        assert_eq!(with_ready(&[1, 2, 3]).scale_down(4, 2), (3, Some(Limit::Unhealthy)));
        assert_eq!(with_ready(&[0, 1]).scale_down(9, 4), (4, None), "the others were never placed");
        assert_eq!(with_ready(&[3]).scale_down(4, 0), (0, None));
    }

    #[test]
    fn a_disruption_budget_limits_each_step() {
        let budgeted = |budget| Constraints { disruption_budget: Some(budget), ..with_ready(&[0, 1, 2, 3, 4]) };
        assert_eq!(budgeted(2).scale_down(5, 1), (3, Some(Limit::DisruptionBudget)));
        assert_eq!(budgeted(0).scale_down(5, 1).0, 4);
        assert_eq!(Constraints { is_stopping: true, ..budgeted(2) }.scale_down(5, 1).0, 5);
        assert_eq!(Constraints { is_deploying: true, ..budgeted(2) }.scale_down(5, 1), (5, Some(Limit::Deployment)));
    }
}
