//! The commands that register, launch, restart, stop and purge a job, with their effects on its evaluations,
//! deployments and allocations.

use super::multiregion;
use super::validation::{check_eval, check_job, check_source};
use super::versions::{first_registration, is_unchanged_and_stopped, mark_stopped, reregister, with_version};
use crate::features;
use crate::initial_level::LevelRules;
use crate::services::vip_ports;
use crate::{ApplyContext, Catalog};
use cluster_state::{EvalStatus, Evaluation, JobRecord, RecoveryHold, Refusal, StopTarget, Table};
use model::{AllocId, Allocation, CLOCK_SLACK, Job, JobId, Timestamp, VipPort};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Catalog {
    /// Whether the job has no live allocation, no open evaluation, and cannot launch further children.
    pub fn is_job_finished(&self, job: &Job) -> bool {
        let open = |eval: &Arc<Evaluation>| matches!(eval.status, EvalStatus::Pending | EvalStatus::Blocked);
        let is_active_template = job.is_template() && !job.stopped;
        !is_active_template
            && !self.allocs.of_job(&job.id).any(|alloc| alloc.is_live())
            && !self.evals.of_job(&job.id).any(open)
    }

    /// The run of a periodic job that has succeeded last, and when it ended.
    pub fn last_success(&self, parent: &JobId) -> Option<(&JobId, Timestamp)> {
        let finished = self.jobs.children(parent).filter(|run| self.is_job_finished(run));
        finished.filter_map(|run| Some((&run.id, self.completed_at(&run.id)?))).max_by_key(|(_, at)| *at)
    }

    /// `None` unless the job has allocations, and each has completed or was replaced.
    fn completed_at(&self, id: &JobId) -> Option<Timestamp> {
        let replaced: BTreeSet<_> = self.allocs.of_job(id).filter_map(|alloc| alloc.previous).collect();
        let last = self.allocs.of_job(id).filter(|alloc| !replaced.contains(&alloc.id));
        let ends: Option<Vec<_>> = last.map(|alloc| alloc.has_completed().then_some(alloc.modified_at)).collect();
        ends?.into_iter().max()
    }

    pub(crate) fn register_job(&mut self, at: ApplyContext, submitted: &Job, eval: &Evaluation) -> Result<(), Refusal> {
        // The source and the rollout are stored in the job's record, and are not part of any version.
        let mut requested = self.jobs.with_scaled_counts(submitted, self.feature_level());
        if submitted.source.is_some() {
            requested.to_mut().source = None;
        }
        let rollout = submitted.multiregion.as_ref().and_then(|multiregion| multiregion.rollout.as_ref());
        if rollout.is_some()
            && let Some(multiregion) = requested.to_mut().multiregion.as_mut()
        {
            multiregion.rollout = None;
        }

        // A rollout that is submitted again does not begin a second time.
        let current = self.jobs.record(&requested.id).and_then(|existing| existing.regional.rollout.as_ref());
        let new_rollout = rollout.filter(|rollout| current.is_none_or(|current| current.id != rollout.id));
        let requested = &*requested;

        check_job(requested)?;
        check_source(submitted)?;
        check_eval(&requested.id, eval)?;
        self.jobs.check_kind(requested)?;
        self.check_renames(requested)?;
        self.check_room_for_job(requested)?;
        self.assign_vips(requested)?;

        // Build the new record. It has a new version unless the specification is unchanged.
        let stays_stopped = submitted.stopped && self.feature_level() >= features::STOPPED_REGISTRATION;
        let mut stored = match self.jobs.record(&requested.id) {
            Some(existing) if stays_stopped && is_unchanged_and_stopped(existing, requested) => {
                JobRecord::clone(existing)
            }
            Some(existing) => reregister(existing, requested, at.index, self.rules()),
            None => first_registration(requested, at.index),
        };
        let version = stored.newest().version;
        let is_new = self.jobs.get(&requested.id).is_none_or(|existing| existing.version != version);

        // An unchanged job gets a version and a deployment too, if it has changed in another region, or if what it
        // lacked at the last attempt may exist by now.
        if !is_new && (new_rollout.is_some() || !stays_stopped && self.has_failed_to_prepare(&requested.id, version)) {
            let restarts = stored.newest().restarts;
            let next_version = Job { version: version + 1, restarts, stable: false, ..requested.clone() };
            stored = with_version(stored, next_version, at.index, self.rules());
        }
        if let Some(rollout) = new_rollout {
            multiregion::begin_rollout(&mut stored, rollout);
        } else if is_new {
            multiregion::abandon_rollout(&mut stored);
        }

        // A new version that comes without a source must not show the one inherited from an earlier version.
        let version = stored.newest().version;
        match &submitted.source {
            Some(source) => {
                stored.sources.insert(version, Arc::clone(source));
            }
            None if is_new => {
                stored.sources.remove(&version);
            }
            None => {}
        }

        if is_new && !stays_stopped && self.feature_level() >= features::UPDATES_AT_ZERO {
            super::autoscaling::wake_for_deployment(at, &mut stored, eval);
        }

        // The job has its user's word now, but nodes that have not joined may still run more of it.
        let awaits_nodes = stored.recovery_hold.is_some() && self.nodes.awaiting_rejoin().next().is_some();
        stored.recovery_hold = awaits_nodes.then_some(RecoveryHold::AwaitsNodes);

        // Store the record, end the deployments of older versions, and have the job scheduled.
        if stays_stopped {
            mark_stopped(&mut stored, at.index);
            self.cancel_deployments(at, &requested.id, None, "the job was stopped");
        }
        self.put_job(at, stored);
        self.cancel_deployments(at, &requested.id, Some(version), "a newer version of the job took its place");
        // A template itself has no allocations, so there is nothing to evaluate.
        if !requested.is_template() {
            self.upsert_eval(at, eval);
        }
        Ok(())
    }

    /// Creates a child of a parameterized job. A repeated request with the same dispatch token
    /// changes nothing, and the caller finds the existing job.
    pub(crate) fn dispatch_job(&mut self, at: ApplyContext, child: &Job, eval: &Evaluation) -> Result<(), Refusal> {
        let refuse = |reason: &str| Err(Refusal::JobInvalid { id: child.id.clone(), reason: reason.to_owned() });
        let Some(parent) = child.parent.as_ref().and_then(|id| self.jobs.get(id)).cloned() else {
            return Err(Refusal::JobUnknown { id: child.parent.clone().unwrap_or_else(|| child.id.clone()) });
        };
        if parent.parameterized.is_none() || child.parameterized.is_some() {
            return refuse("only a parameterized job can be dispatched");
        }
        if parent.stopped {
            return refuse("the parameterized job is stopped; register it again first");
        }
        if child.payload.len() > job_validation::PAYLOAD_BYTES_MAX {
            return refuse("the payload must not be larger than 16 KiB");
        }

        // A repeated request is recognized before the id is checked, so that it succeeds whatever id it has.
        let token = &child.dispatch_token;
        let is_repeated =
            !token.is_empty() && self.jobs.children(&parent.id).any(|other| other.dispatch_token == *token);
        if is_repeated {
            return Ok(());
        }
        if self.jobs.contains(&child.id) {
            return refuse("a job with this id exists; dispatch again");
        }
        self.register_job(at, child, eval)
    }

    /// Launches a periodic job for the time `launch`. Two leaders may do so for the same time; the
    /// second launch changes nothing.
    pub(crate) fn launch_periodic(
        &mut self,
        at: ApplyContext,
        parent: &JobId,
        launch: Timestamp,
        child: Option<&Job>,
        eval: &Evaluation,
    ) -> Result<(), Refusal> {
        let existing = self.jobs.existing(parent)?.clone();
        let refuse = |reason: &str| Err(Refusal::JobInvalid { id: parent.clone(), reason: reason.to_owned() });
        if existing.newest().schedule().is_none() || existing.newest().stopped {
            return refuse("the job is not periodic, or is stopped");
        }
        if child.is_some_and(|child| child.parent.as_ref() != Some(parent) || child.is_template()) {
            return refuse("the launched job must be a child of the periodic job");
        }

        // A clock that was ahead may have launched the job for a time that is still in the future.
        let is_in_future = existing.last_launch > at.time.plus(CLOCK_SLACK);
        if launch > existing.last_launch || is_in_future {
            self.put_job(at, JobRecord { last_launch: launch, ..JobRecord::clone(&existing) });
        }

        match child.filter(|child| !self.jobs.contains(&child.id)) {
            Some(child) => self.register_job(at, child, eval),
            None => Ok(()),
        }
    }

    pub(crate) fn mark_version(
        &mut self,
        at: ApplyContext,
        id: &JobId,
        version: u64,
        stable: bool,
    ) -> Result<(), Refusal> {
        let existing = self.jobs.existing(id)?;
        let mut stored = JobRecord::clone(existing);
        let Some(job) = stored.versions.iter_mut().find(|job| job.version == version) else {
            let reason = format!("version {version} not found; see `meshctl job history`");
            return Err(Refusal::JobInvalid { id: id.clone(), reason });
        };
        if job.stable != stable {
            *job = Arc::new(Job { stable, ..Job::clone(job) });
            self.put_job(at, stored);
        }
        Ok(())
    }

    /// Registers the same specification as a new version, so that all allocations are replaced.
    pub(crate) fn restart_job(&mut self, at: ApplyContext, id: &JobId, eval: &Evaluation) -> Result<(), Refusal> {
        check_eval(id, eval)?;
        let existing = self.jobs.existing(id)?;
        let newest = existing.newest();
        let refuse = |reason: &str| Err(Refusal::JobInvalid { id: id.clone(), reason: reason.to_owned() });
        if newest.stopped || newest.is_template() {
            return refuse("cannot restart a stopped, periodic or parameterized job");
        }
        self.jobs.check_not_held(id)?;

        // The higher number of restarts is what makes the new version differ from the last.
        let restarts = newest.restarts.wrapping_add(1);
        let next_version =
            Job { version: newest.version + 1, restarts, submitted_at: at.time, stable: false, ..Job::clone(newest) };
        let mut stored = with_version(JobRecord::clone(existing), next_version, at.index, self.rules());
        if self.feature_level() >= features::UPDATES_AT_ZERO {
            super::autoscaling::wake_for_deployment(at, &mut stored, eval);
        }

        let version = stored.newest().version;
        self.put_job(at, stored);
        self.cancel_deployments(at, id, Some(version), "the job was restarted");
        self.upsert_eval(at, eval);
        Ok(())
    }

    pub(crate) fn deregister_job(
        &mut self,
        at: ApplyContext,
        id: &JobId,
        purge: bool,
        eval: &Evaluation,
    ) -> Result<(), Refusal> {
        check_eval(id, eval)?;
        let existing = self.jobs.existing(id)?;

        // A later stop without `purge` does not take back a purge that still waits for allocations.
        let mut stored = JobRecord { purge: existing.purge || purge, ..JobRecord::clone(existing) };
        mark_stopped(&mut stored, at.index);
        self.put_job(at, stored);
        self.cancel_deployments(at, id, None, "the job was stopped");
        if purge {
            self.release_claims_at_purge(at, id);
        }
        self.upsert_eval(at, eval);

        // A purge completes now if no allocation is live, and otherwise when the last one ends.
        self.purge_if_done(at, id);
        self.remove_orphaned_evals(at);
        Ok(())
    }

    /// Stops the evaluation's job, or one of its allocations, and tells the nodes to skip every `shutdown_delay`.
    pub(crate) fn stop_without_delay(
        &mut self,
        at: ApplyContext,
        target: StopTarget,
        eval: &Evaluation,
    ) -> Result<(), Refusal> {
        let only_alloc = match target {
            StopTarget::Job { purge } => {
                self.deregister_job(at, &eval.job_id, purge, eval)?;
                None
            }
            StopTarget::Alloc(id) => {
                self.stop_for_user(at, id);
                self.upsert_eval(at, eval);
                Some(id)
            }
        };

        let live = self.allocs.of_job(&eval.job_id).filter(|alloc| alloc.is_live() && !alloc.no_shutdown_delay);
        let stopping: Vec<_> = live.filter(|alloc| only_alloc.is_none_or(|id| id == alloc.id)).cloned().collect();
        for alloc in stopping {
            self.put_alloc(at, Allocation { no_shutdown_delay: true, ..Arc::unwrap_or_clone(alloc) });
        }
        Ok(())
    }

    /// Stores a new or changed job. The routing generation advances if the job declares other services than before.
    pub(crate) fn put_job(&mut self, at: ApplyContext, mut stored: JobRecord) {
        self.rename_image_claims(at, stored.newest());
        stored.modified_at_index = at.index;
        multiregion::limit_takeover(&mut stored);
        let id = stored.newest().id.clone();

        // Routing has the services that jobs declare, even before they have instances.
        let rules = self.rules();
        let before =
            self.jobs.record(&id).map(|existing| declared_services(existing.newest(), rules)).unwrap_or_default();
        if before != declared_services(stored.newest(), rules) || self.changes_region_policies(stored.newest()) {
            self.indexes.touch_routed(Table::Services, at);
        }

        // What nodes are told about scaled services depends on the job's claims, so it is compared after those.
        let scaled_before = self.scaled_services(&id);
        self.jobs.insert(Arc::new(stored));
        self.indexes.touch(Table::Jobs, at);
        self.update_claims_of_job(at, &id);
        self.update_addresses_of_job(at, &id);
        if scaled_before != self.scaled_services(&id) {
            self.indexes.touch_routed(Table::Services, at);
        }
    }

    /// Removes a job with its allocations, deployments and evaluations.
    pub(crate) fn purge_job(&mut self, at: ApplyContext, id: &JobId) {
        let evals: Vec<_> = self.evals.of_job(id).map(|eval| eval.id).collect();
        self.remove_job(at, id);
        for id in evals {
            self.remove_eval(at, id);
        }
    }

    /// Removes a job that is being purged once none of its allocations are live.
    pub(crate) fn purge_if_done(&mut self, at: ApplyContext, id: &JobId) {
        if !self.jobs.is_being_purged(id) || self.allocs.of_job(id).any(|alloc| alloc.is_live()) {
            return;
        }
        self.remove_job(at, id);
    }

    /// Removes the job with its allocations and deployments.
    fn remove_job(&mut self, at: ApplyContext, id: &JobId) {
        let allocs: Vec<AllocId> = self.allocs.of_job(id).map(|alloc| alloc.id).collect();
        for id in allocs {
            self.remove_alloc(at, id);
        }
        self.remove_deployments(at, id);

        if let Some(parent) = self.jobs.remove(id) {
            // A stopped job that is collected may be run again and needs its data then, but a launch never comes back.
            self.release_claims_of_job(at, id);
            self.removals.record_removal_from_job(at, &self.jobs, &parent);
        }

        self.removals.record_job_removal(at, id);
        self.update_claims_of_job(at, id);
        self.update_addresses_of_job(at, id);
        self.indexes.touch(Table::Jobs, at);
    }
}

/// The services that the job declares now, with their ports.
fn declared_services(job: &Job, rules: LevelRules) -> BTreeMap<String, BTreeSet<VipPort>> {
    let mut declared = if job.stopped { BTreeMap::new() } else { vip_ports(job) };
    if !rules.tracks_vip_ports {
        for ports in declared.values_mut() {
            ports.clear();
        }
    }
    declared
}
