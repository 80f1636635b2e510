//! Scaling: changes of a group's count without a new job file, within the bounds of its `scaling`
//! block and with a history of requests.

use super::Jobs;
use super::validation::{check_eval, check_job};
use super::versions::reregister;
use crate::{ApplyContext, Catalog};
use cluster_state::{Evaluation, JobRecord, Refusal, ScalingEvent};
use model::{Job, JobId, TaskGroup, ValidationError};
use std::borrow::Cow;

impl Jobs {
    /// Scaling events of the job's groups, newest first.
    pub fn scaling_events(&self, id: &JobId) -> &[ScalingEvent] {
        self.by_id.get(id).map_or(&[], |stored| &stored.scaling_events)
    }

    /// Returns the job with the counts set by scaling, for groups whose file leaves the count to scaling.
    pub(super) fn with_scaled_counts<'j>(&self, requested: &'j Job, feature_level: u32) -> Cow<'j, Job> {
        let existing = self.get(&requested.id).filter(|existing| !existing.stopped);
        let scaled = |group: &TaskGroup| {
            let scaling = group.scaling.as_ref().filter(|scaling| scaling.keeps_count || scaling.is_automatic());
            let scaling = scaling.filter(|scaling| scaling.min <= scaling.max)?;
            let existing = existing?.group(&group.name)?;
            // Without the autoscaler, nothing would ever wake a group that is asleep.
            let must_wake = feature_level >= crate::features::UPDATES_AT_ZERO
                && existing.scales_to_zero()
                && !group.scales_itself();
            Some(existing.count.max(must_wake.into()).clamp(scaling.min, scaling.max))
        };

        let mut job = Cow::Borrowed(requested);
        for (position, group) in requested.groups.iter().enumerate() {
            if let Some(count) = scaled(group).filter(|count| *count != group.count) {
                job.to_mut().groups[position].count = count;
            }
        }
        job
    }
}

impl Catalog {
    pub(crate) fn scale_job(
        &mut self,
        at: ApplyContext,
        id: &JobId,
        event: &ScalingEvent,
        eval: &Evaluation,
    ) -> Result<(), Refusal> {
        check_eval(id, eval)?;
        let existing = self.jobs.existing(id)?.clone();
        let refuse = |reason: String| Err(Refusal::JobInvalid { id: id.clone(), reason });
        let Some(group) = existing.newest().group(&event.group) else {
            return refuse(format!("task group {:?} specified for scaling does not exist", event.group));
        };
        let previous_count = group.count;

        // A request without a count only records an event.
        let mut stored = match event.count {
            None => JobRecord::clone(&existing),
            Some(_) if existing.newest().stopped => {
                return refuse("the job is stopped; register it again before scaling it".to_owned());
            }
            Some(count) => {
                within_bounds(group, count).or_else(|error| refuse(error.into()))?;
                self.jobs.check_not_held(id)?;
                self.deployments.check_no_pending_canaries(id)?;
                let scaled = with_count(existing.newest(), &event.group, count);
                check_job(&scaled)?;
                self.check_room_for_job(&scaled)?;
                reregister(&existing, &scaled, at.index, self.rules())
            }
        };

        let eval_id = event.count.map(|_| eval.id);
        let recorded = ScalingEvent { previous_count, eval_id, at: at.time, index: at.index, ..event.clone() };
        stored.scaling_events.insert(0, recorded);
        prune_events(&mut stored.scaling_events, &event.group);

        let version = stored.newest().version;
        self.put_job(at, stored);
        if event.count.is_some() {
            self.cancel_deployments(at, id, Some(version), "the job was scaled");
            self.upsert_eval(at, eval);
        }
        Ok(())
    }
}

/// Checks the bounds. The error texts are those that autoscalers know.
pub(super) fn within_bounds(group: &TaskGroup, count: u32) -> Result<(), ValidationError> {
    match &group.scaling {
        Some(scaling) if count > scaling.max => Err(ValidationError::new(format!(
            "group count was greater than scaling policy maximum: {count} > {}",
            scaling.max
        ))),
        Some(scaling) if count < scaling.min => Err(ValidationError::new(format!(
            "group count was less than scaling policy minimum: {count} < {}",
            scaling.min
        ))),
        _ => Ok(()),
    }
}

pub(super) fn with_count(job: &Job, group: &str, count: u32) -> Job {
    let mut scaled = job.clone();
    for existing in scaled.groups.iter_mut().filter(|existing| existing.name == group) {
        existing.count = count;
    }
    scaled
}

/// Keeps the newest [`ScalingEvent::KEPT_MAX`] events of the group, and all those of other groups.
pub(super) fn prune_events(events: &mut Vec<ScalingEvent>, group: &str) {
    let mut seen = 0;
    events.retain(|event| {
        if event.group != group {
            return true;
        }
        seen += 1;
        seen <= ScalingEvent::KEPT_MAX
    });
}
