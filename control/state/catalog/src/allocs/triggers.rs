//! Which reports of a node give the scheduler something to do. The leader asks this before it proposes them.

use crate::Catalog;
use cluster_state::EvalTrigger;
use model::{AllocUpdate, Allocation, DesiredStatus, Job, JobId, JobKind};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Catalog {
    /// An allocation has ended whose slot may need a successor, or one became healthy while others wait to be replaced or
    /// stopped.
    pub fn jobs_to_evaluate(&self, updates: &[AllocUpdate]) -> Vec<(&Arc<Job>, EvalTrigger)> {
        let mut ended = BTreeSet::new();
        let mut turned_healthy = BTreeSet::new();
        let mut may_relieve = BTreeSet::new();
        for update in updates {
            let Some(alloc) = self.allocs.get(update.alloc_id) else { continue };
            if self.frees_slot(alloc, update) {
                ended.insert(alloc.job_id());
            } else if !may_relieve.contains(alloc.job_id()) && alloc.turns_healthy_by(update) {
                turned_healthy.insert(alloc.job_id());
                if Self::may_have_stand_in(alloc) {
                    may_relieve.insert(alloc.job_id());
                }
            }
        }
        // Checked once per job, because these look at all of the job's allocations.
        turned_healthy
            .retain(|job_id| self.has_outdated(job_id) || (may_relieve.contains(job_id) && self.has_surplus(job_id)));

        let mut jobs = Vec::new();
        for job_id in ended.union(&turned_healthy) {
            let Some(job) = self.jobs.get(job_id) else { continue };
            let trigger =
                if ended.contains(job_id) { EvalTrigger::AllocUpdate } else { EvalTrigger::DeploymentWatcher };
            jobs.push((job, trigger));
        }
        jobs
    }

    /// A stopped allocation normally gives up its slot at once, but that of a batch job, or one that may yet write to an
    /// image's `VOLUME`, only with its end.
    fn frees_slot(&self, alloc: &Allocation, update: &AllocUpdate) -> bool {
        if !alloc.is_live() || !update.client.is_terminal() {
            return false;
        }
        let is_running_batch_job = |job: &Arc<Job>| job.kind == JobKind::Batch && !job.stopped;
        alloc.desired == DesiredStatus::Run
            || alloc.has_image_volumes()
            || self.jobs.get(alloc.job_id()).is_some_and(is_running_batch_job)
    }

    /// False for the first allocations of a job, so that a large one starts without being searched at every report.
    fn may_have_stand_in(alloc: &Allocation) -> bool {
        alloc.previous.is_some() || alloc.has_returned() || alloc.job.version > 0 || alloc.job.multiregion.is_some()
    }

    fn has_outdated(&self, job_id: &JobId) -> bool {
        let Some(newest) = self.jobs.get(job_id).map(|job| job.version).filter(|version| *version > 0) else {
            return false;
        };
        let mut live = self.allocs.of_job(job_id).filter(|alloc| alloc.is_live());
        live.any(|alloc| alloc.job.version != newest && alloc.desired == DesiredStatus::Run)
    }

    /// Whether the gate may be keeping allocations that the job has no slots for, or two in one slot.
    fn has_surplus(&self, job_id: &JobId) -> bool {
        let Some(job) = self.jobs.get(job_id).filter(|job| job.kind == JobKind::Service) else { return false };
        let mut taken = BTreeSet::new();
        let mut running =
            self.allocs.of_job(job_id).filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run);
        running.any(|alloc| {
            let slots = job.group(&alloc.group).map_or(0, |group| self.jobs.slots(job, group));
            alloc.slot >= slots || !taken.insert((&alloc.group, alloc.slot))
        })
    }
}
