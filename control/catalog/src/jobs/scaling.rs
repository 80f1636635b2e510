//! Scaling: changes of a group's count without a new job file, within the bounds of its `scaling`
//! block and with a history of requests.

use crate::jobs::{check_eval, check_job, reregister};
use crate::{ApplyContext, Catalog};
use model::ValidationError;
use model::{Deployment, Evaluation, Job, JobId, JobRecord, Refusal, ScalingEvent, TaskGroup};
use std::borrow::Cow;

impl Catalog {
    pub(crate) fn scale_job(
        &mut self,
        at: ApplyContext,
        id: &JobId,
        event: &ScalingEvent,
        eval: &Evaluation,
    ) -> Result<(), Refusal> {
        check_eval(id, eval)?;
        let existing = self.jobs.get(id).ok_or_else(|| Refusal::JobUnknown { id: id.clone() })?.clone();
        let refuse = |reason: String| Err(Refusal::JobInvalid { id: id.clone(), reason });
        let Some(group) = existing.newest().group(&event.group) else {
            return refuse(format!("task group {:?} specified for scaling does not exist", event.group));
        };
        let previous_count = group.count;
        let mut stored = match event.count {
            None => JobRecord::clone(&existing),
            Some(_) if existing.newest().stopped => {
                return refuse("the job is stopped; register it again before scaling it".to_owned());
            }
            Some(count) => {
                within_bounds(group, count).or_else(|error| refuse(error.into()))?;
                self.check_not_held(id)?;
                self.check_no_pending_canaries(id)?;
                let scaled = with_count(existing.newest(), &event.group, count);
                check_job(&scaled)?;
                reregister(&existing, &scaled, at.index, self.rules())
            }
        };
        let eval_id = event.count.map(|_| eval.id);
        stored
            .scaling_events
            .insert(0, ScalingEvent { previous_count, eval_id, at: at.time, index: at.index, ..event.clone() });
        prune_events(&mut stored.scaling_events, &event.group);
        let version = stored.newest().version;
        self.put_job(at, stored);
        if event.count.is_some() {
            self.cancel_deployments(at, id, Some(version), "the job was scaled");
            self.upsert_eval(at, eval);
        }
        Ok(())
    }

    /// Refuses scaling while canaries await promotion, because the new version would replace the
    /// one being tested.
    fn check_no_pending_canaries(&self, id: &JobId) -> Result<(), Refusal> {
        let waits = |deployment: &Deployment| deployment.groups.values().any(|group| group.awaits_promotion());
        match self.active_deployment(id).filter(|deployment| waits(deployment)) {
            None => Ok(()),
            Some(deployment) => {
                let what = "promote its canaries, or fail it, first";
                let reason = format!("job scaling blocked due to active deployment {}; {what}", deployment.id);
                Err(Refusal::JobInvalid { id: id.clone(), reason })
            }
        }
    }

    /// Returns the job with the counts set by scaling, for groups whose file leaves the count to scaling.
    pub(crate) fn with_scaled_counts<'j>(&self, requested: &'j Job) -> Cow<'j, Job> {
        let existing = self.job(&requested.id).filter(|existing| !existing.stopped);
        let scaled = |group: &TaskGroup| {
            let scaling = group.scaling.as_ref().filter(|scaling| scaling.keeps_count && scaling.min <= scaling.max)?;
            existing?.group(&group.name).map(|existing| existing.count.clamp(scaling.min, scaling.max))
        };
        let mut job = Cow::Borrowed(requested);
        for (at, group) in requested.groups.iter().enumerate() {
            if let Some(count) = scaled(group).filter(|count| *count != group.count) {
                job.to_mut().groups[at].count = count;
            }
        }
        job
    }
}

/// Checks the bounds. The error texts are those that autoscalers know.
fn within_bounds(group: &TaskGroup, count: u32) -> Result<(), ValidationError> {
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

fn with_count(job: &Job, group: &str, count: u32) -> Job {
    let mut scaled = job.clone();
    scaled.groups.iter_mut().filter(|existing| existing.name == group).for_each(|existing| existing.count = count);
    scaled
}

fn prune_events(events: &mut Vec<ScalingEvent>, group: &str) {
    let mut seen = 0;
    events.retain(|event| {
        seen += usize::from(event.group == group);
        event.group != group || seen <= ScalingEvent::KEPT_MAX
    });
}
