//! Reconciles the allocations of a restored snapshot with those of the running cluster.
//!
//! A snapshot says what should run, but it cannot bring back a process that has ended, nor make one vanish. If the
//! servers forgot an allocation that still writes to its volume, they would start another one beside it.

use crate::{ApplyContext, Catalog};
use model::{Allocation, ClientStatus, DesiredStatus, Job};
use std::sync::Arc;

const NOT_IN_SNAPSHOT: &str = "its version of the job is not in the restored snapshot";
pub(crate) const ENDED_SINCE: &str = "it ended after the restored snapshot was taken";

impl Catalog {
    /// Gives the restored allocations the state that they had in `before`, and adds those that have started since. The
    /// snapshot must be an earlier state of `before`.
    pub(super) fn keep_running_allocs(&mut self, at: ApplyContext, before: &Catalog) {
        // The restored allocations may have changed or ended since.
        let restored: Vec<Arc<Allocation>> = self.allocs.iter().filter(|alloc| alloc.is_live()).cloned().collect();
        for alloc in restored {
            let current = before.allocs.get(alloc.id).map(AsRef::as_ref);
            self.put_alloc(at, with_current_state(&alloc, current));
        }

        // Add the allocations that the snapshot lacks.
        for alloc in before.allocs.iter() {
            // The node of an allocation whose job is gone stops it, because the servers no longer list it.
            let versions = self.jobs.versions(alloc.job_id());
            if self.allocs.get(alloc.id).is_some() || versions.is_empty() {
                continue;
            }
            let job = versions.iter().find(|job| is_same_version(job, &alloc.job)).cloned();
            // Completed work is kept as well, so that it is not done again.
            let is_completed_work = alloc.job.kind.is_batch() && alloc.has_completed() && job.is_some();
            if !alloc.is_live() && !is_completed_work {
                continue;
            }

            // An allocation whose version the snapshot lacks is stopped, but is live until its node reports its end.
            let mut kept = Allocation::clone(alloc);
            if kept.deployment.as_ref().is_some_and(|membership| self.deployments.get(membership.id).is_none()) {
                kept.deployment = None;
            }
            match job {
                Some(job) => kept.job = job,
                None => {
                    kept.desired = DesiredStatus::Stop;
                    kept.desired_description = NOT_IN_SNAPSHOT.to_owned();
                }
            }
            self.put_alloc(at, kept);
        }
    }
}

/// The allocation with the snapshot's version of its job, and the state that it is in now.
fn with_current_state(restored: &Allocation, current: Option<&Allocation>) -> Allocation {
    match current {
        Some(current) => {
            Allocation { job: Arc::clone(&restored.job), deployment: restored.deployment.clone(), ..current.clone() }
        }
        // Only allocations that have ended are ever removed.
        None => Allocation {
            desired: DesiredStatus::Stop,
            desired_description: ENDED_SINCE.to_owned(),
            client: ClientStatus::Complete,
            ..restored.clone()
        },
    }
}

/// A job that was purged and registered again uses its version numbers a second time.
pub(crate) fn is_same_version(a: &Job, b: &Job) -> bool {
    if a.version != b.version {
        return false;
    }
    // The autoscaler changes counts within a version.
    let mut b = std::borrow::Cow::Borrowed(b);
    for (position, group) in a.groups.iter().enumerate().filter(|(_, group)| group.scales_itself()) {
        if let Some(other) = b.to_mut().groups.get_mut(position) {
            other.count = group.count;
        }
    }
    a.same_specification(&b)
}
