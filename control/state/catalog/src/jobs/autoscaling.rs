//! Applies the decisions of the built-in autoscaler.
//!
//! Unlike scaling by hand, they create no version of the job. A day's decisions would push the versions that people
//! made out of the history, and each would start a deployment or cancel one.

use super::Jobs;
use super::scaling::{prune_events, with_count, within_bounds};
use super::validation::{check_eval, check_job};
use crate::watch::changes::diff_rows;
use crate::{ApplyContext, Catalog};
use cluster_state::{Deployment, Evaluation, JobRecord, Refusal, ScalingEvent};
use model::{Allocation, Job, JobId};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Jobs {
    /// The jobs that are not stopped and have a group for which the autoscaler decides.
    pub fn autoscaled(&self) -> impl Iterator<Item = &JobId> {
        self.autoscaled.iter()
    }

    /// Whether the allocation's slot may be filled again by the autoscaler, whose new allocation then needs this one's node.
    pub(crate) fn ties_scaled_slot(&self, alloc: &Allocation) -> bool {
        let group = self.get(alloc.job_id()).filter(|job| !job.stopped).and_then(|job| job.group(&alloc.group));
        group.is_some_and(|group| {
            group.has_sticky_data()
                && group.scales_itself()
                && group.scaling.as_ref().is_some_and(|scaling| alloc.slot < scaling.max)
        })
    }

    pub(super) fn index_autoscaled_job(&mut self, job: &Job) {
        let is_autoscaled = !job.stopped && job.groups.iter().any(|group| group.autoscaling().is_some());
        let is_listed = self.autoscaled.contains(&job.id);
        if is_autoscaled && !is_listed {
            self.autoscaled.insert(job.id.clone());
        } else if is_listed && !is_autoscaled {
            self.autoscaled.remove(&job.id);
        }
    }
}

impl Catalog {
    /// The jobs whose record, allocations or deployments differ from those in `older`.
    pub fn jobs_changed_since(&self, older: &Catalog) -> BTreeSet<JobId> {
        let mut ids = BTreeSet::new();
        diff_rows(older.jobs.table(), self.jobs.table(), |row| {
            ids.extend(row.after.or(row.before).map(|record| record.newest().id.clone()));
        });
        diff_rows(older.allocs.table(), self.allocs.table(), |row| {
            ids.extend(row.after.or(row.before).map(|alloc| alloc.job_id().clone()));
        });
        diff_rows(older.deployments.table(), self.deployments.table(), |row| {
            ids.extend(row.after.or(row.before).map(|deployment| deployment.job_id.clone()));
        });
        ids
    }

    pub(crate) fn autoscale(
        &mut self,
        at: ApplyContext,
        id: &JobId,
        version: u64,
        event: &ScalingEvent,
        eval: &Evaluation,
    ) -> Result<(), Refusal> {
        check_eval(id, eval)?;
        let mut stored = JobRecord::clone(self.jobs.existing(id)?);
        let refusal = |reason: &str| Refusal::JobInvalid { id: id.clone(), reason: reason.to_owned() };

        // The decision holds only for the version and the count from which it was made.
        let newest = Arc::clone(stored.newest());
        let group = newest.group(&event.group).filter(|group| group.scales_itself());
        let is_current = newest.version == version && !newest.stopped;
        let Some(group) = group.filter(|group| is_current && group.count == event.previous_count) else {
            return Err(refusal("the job has changed since the autoscaler's decision"));
        };
        let count = event.count.ok_or_else(|| refusal("the autoscaler's decision has no count"))?;
        within_bounds(group, count).map_err(|error| refusal(error.as_str()))?;

        // Change the count within the version, and record the event.
        set_automatic_count(&mut stored, &event.group, count);
        check_job(stored.newest())?;
        self.check_room_for_job(stored.newest())?;
        let recorded = ScalingEvent { eval_id: Some(eval.id), at: at.time, index: at.index, ..event.clone() };
        stored.scaling_events.insert(0, recorded);
        prune_events(&mut stored.scaling_events, &event.group);
        self.put_job(at, stored);

        // A deployment is complete only when the new version is healthy in all slots that the group has now.
        let active = self.deployments.active(id).filter(|active| active.job_version == version);
        if let Some(mut deployment) = active.map(|active| Deployment::clone(active))
            && let Some(deployed) = deployment.groups.get_mut(&event.group)
        {
            deployed.desired_total = count;
            self.put_deployment(at, deployment);
        }
        self.upsert_eval(at, eval);
        Ok(())
    }
}

/// Gives the groups that are at zero one instance, so that a deployment can test the newest version. The autoscaler stops it
/// when that has ended and the service is idle.
pub(super) fn wake_for_deployment(at: ApplyContext, stored: &mut JobRecord, eval: &Evaluation) {
    let newest = Arc::clone(stored.newest());
    for group in newest.groups.iter().filter(|group| group.count == 0 && group.scales_to_zero()) {
        set_automatic_count(stored, &group.name, 1);
        let event = ScalingEvent {
            group: group.name.clone(),
            count: Some(1),
            previous_count: 0,
            message: format!("0 to 1: version {} is deployed", newest.version),
            is_error: false,
            meta: String::new(),
            eval_id: Some(eval.id),
            at: at.time,
            index: at.index,
        };
        stored.scaling_events.insert(0, event);
        prune_events(&mut stored.scaling_events, &group.name);
    }

    // The update itself may raise the count. The stable version needs those slots, too, to serve until it is replaced.
    for group in &newest.groups {
        for older in stored.versions.iter_mut().skip(1) {
            if let Some(behind) = older.group(&group.name)
                && behind.scales_itself()
                && behind.count < group.count
                && let Some(scaling) = &behind.scaling
            {
                let count = group.count.min(scaling.max);
                *older = Arc::new(with_count(older, &group.name, count));
            }
        }
    }
}

/// Older versions follow, so that a revert keeps the count, and versions differ only in what people changed.
pub(crate) fn set_automatic_count(stored: &mut JobRecord, group: &str, count: u32) {
    for job in &mut stored.versions {
        let scaling = job.group(group).and_then(|group| group.scaling.as_ref());
        if let Some(scaling) = scaling.filter(|scaling| scaling.is_automatic()) {
            *job = Arc::new(with_count(job, group, count.min(scaling.max).max(scaling.min)));
        }
    }
}
