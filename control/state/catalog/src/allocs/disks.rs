//! Disks with `migrate = true` that an ended allocation has left on its node.

use crate::Catalog;
use model::{Allocation, Timestamp};

impl Catalog {
    /// Whether the allocation has ended, and another node still has to copy its disk: for a successor that has not
    /// started, or for the one that its group gets when it wakes.
    pub fn has_disk_to_migrate(&self, alloc: &Allocation) -> bool {
        let job = self.jobs.get(alloc.job_id()).filter(|job| !job.stopped);
        let Some(group) = job.and_then(|job| job.group(&alloc.group)) else { return false };
        if alloc.is_live() || !group.disk_migrate {
            return false;
        }

        // Without a successor in the slot, the disk matters only to a group that may wake again.
        let is_later = |other: &Allocation| {
            other.group == alloc.group && other.slot == alloc.slot && other.created_at_index > alloc.created_at_index
        };
        let mut later = self.allocs.of_job(alloc.job_id()).filter(|other| is_later(other)).peekable();
        if later.peek().is_none() {
            return group.scales_to_zero() && alloc.is_asleep_with_data();
        }
        later.any(|next| next.previous == Some(alloc.id) && next.node_id != alloc.node_id && is_being_set_up(next))
    }
}

fn is_being_set_up(alloc: &Allocation) -> bool {
    alloc.is_live() && alloc.task_states.values().all(|task| task.started_at == Timestamp::NEVER)
}
