//! Jobs: registration and versions, dispatched and periodic children, restarting, stopping and purging.

pub(crate) mod allocs;
pub(crate) mod deployments;
pub(crate) mod eval_deletion;
pub(crate) mod evals;
pub(crate) mod multiregion;
pub(crate) mod plans;
pub(crate) mod scaling;
pub(crate) mod tags;

use crate::initial_level::LevelRules;
use crate::jobs::allocs::remove_member;
use crate::services::vip_ports;
use crate::{ApplyContext, Catalog};
use model::{
    AllocId, CLOCK_SLACK, Evaluation, Index, Job, JobId, JobKind, JobRecord, JobSource, Refusal, Table, TaskGroup,
    Timestamp, VipPort, validation,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Nomad's `job_max_count`.
const COUNT_MAX: u64 = 50_000;

impl Catalog {
    /// Checks the job's index if the request enforces one. Commands are applied in order, so of two
    /// changes planned from the same state of the job the second is refused.
    pub(crate) fn check_job_index(&self, id: &JobId, enforced: Option<Index>) -> Result<(), Refusal> {
        let current = self.jobs.get(id).map_or(Index(0), |stored| stored.job_modified_at_index);
        match enforced {
            Some(expected) if expected != current => {
                Err(Refusal::JobIndexConflict { id: id.clone(), expected, current })
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn register_job(&mut self, at: ApplyContext, submitted: &Job, eval: &Evaluation) -> Result<(), Refusal> {
        let mut requested = self.with_scaled_counts(submitted);
        if submitted.source.is_some() {
            requested.to_mut().source = None;
        }
        let rollout = submitted.multiregion.as_ref().and_then(|multiregion| multiregion.rollout.as_ref());
        if let Some(multiregion) = rollout.and_then(|_| requested.to_mut().multiregion.as_mut()) {
            multiregion.rollout = None;
        }
        let current = self.jobs.get(&requested.id).and_then(|existing| existing.regional.rollout.as_ref());
        let new_rollout = rollout.filter(|rollout| current.is_none_or(|current| current.id != rollout.id));
        let requested = &*requested;
        check_job(requested)?;
        check_source(submitted)?;
        check_eval(&requested.id, eval)?;
        self.check_kind(requested)?;
        self.assign_vips(requested)?;
        let stays_stopped = submitted.stopped && self.feature_level() >= model::features::STOPPED_REGISTRATION;
        let mut stored = match self.jobs.get(&requested.id) {
            Some(existing) if stays_stopped && is_unchanged_and_stopped(existing, requested) => {
                JobRecord::clone(existing)
            }
            Some(existing) => reregister(existing, requested, at.index, self.rules()),
            None => first_registration(requested, at.index),
        };
        let version = stored.newest().version;
        let is_new = self.job(&requested.id).is_none_or(|existing| existing.version != version);
        if let Some(rollout) = new_rollout {
            // The job has changed in some region, so it gets a version and a deployment in all of them.
            if !is_new {
                let restarts = stored.newest().restarts;
                let again = Job { version: version + 1, restarts, stable: false, ..requested.clone() };
                stored = with_version(stored, again, at.index, self.rules());
            }
            multiregion::begin_rollout(&mut stored, rollout);
        } else if is_new {
            multiregion::abandon_rollout(&mut stored);
        }
        let version = stored.newest().version;
        match &submitted.source {
            Some(source) => drop(stored.sources.insert(version, Arc::clone(source))),
            None if is_new => drop(stored.sources.remove(&version)),
            None => {}
        }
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
        let Some(parent) = child.parent.as_ref().and_then(|id| self.job(id)).cloned() else {
            return Err(Refusal::JobUnknown { id: child.parent.clone().unwrap_or_else(|| child.id.clone()) });
        };
        if parent.parameterized.is_none() || child.parameterized.is_some() {
            return refuse("only a parameterized job can be dispatched");
        }
        if parent.stopped {
            return refuse("the parameterized job is stopped; register it again first");
        }
        if child.payload.len() > validation::PAYLOAD_BYTES_MAX {
            return refuse("the payload must not be larger than 16 KiB");
        }
        let token = &child.dispatch_token;
        let is_repeated = !token.is_empty() && self.children(&parent.id).any(|other| other.dispatch_token == *token);
        if is_repeated {
            return Ok(());
        }
        if self.jobs.contains_key(&child.id) {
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
        let existing = self.jobs.get(parent).ok_or_else(|| Refusal::JobUnknown { id: parent.clone() })?.clone();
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
        match child.filter(|child| !self.jobs.contains_key(&child.id)) {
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
        let existing = self.jobs.get(id).ok_or_else(|| Refusal::JobUnknown { id: id.clone() })?;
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
        let existing = self.jobs.get(id).ok_or_else(|| Refusal::JobUnknown { id: id.clone() })?;
        let newest = existing.newest();
        let refuse = |reason: &str| Err(Refusal::JobInvalid { id: id.clone(), reason: reason.to_owned() });
        if newest.stopped || newest.is_template() {
            return refuse("cannot restart a stopped, periodic or parameterized job");
        }
        self.check_not_held(id)?;
        let restarts = newest.restarts.wrapping_add(1);
        let again = Job { version: newest.version + 1, restarts, submitted_at: at.time, ..Job::clone(newest) };
        let stored = with_version(JobRecord::clone(existing), Job { stable: false, ..again }, at.index, self.rules());
        let version = stored.newest().version;
        self.put_job(at, stored);
        self.cancel_deployments(at, id, Some(version), "the job was restarted");
        self.upsert_eval(at, eval);
        Ok(())
    }

    /// Refuses changes of a running job's type, or of whether it is periodic or parameterized.
    fn check_kind(&self, requested: &Job) -> Result<(), Refusal> {
        let Some(existing) = self.job(&requested.id).filter(|existing| !existing.stopped) else { return Ok(()) };
        let refuse = |reason: &str| Err(Refusal::JobInvalid { id: requested.id.clone(), reason: reason.to_owned() });
        let change = if existing.periodic.is_some() != requested.periodic.is_some() {
            "add or remove `periodic` in"
        } else if existing.parameterized.is_some() != requested.parameterized.is_some() {
            "add or remove `parameterized` in"
        } else if existing.kind != requested.kind {
            "change the type of"
        } else {
            return Ok(());
        };
        refuse(&format!("cannot {change} a running job; stop it first, or choose another id"))
    }

    pub(crate) fn deregister_job(
        &mut self,
        at: ApplyContext,
        id: &JobId,
        purge: bool,
        eval: &Evaluation,
    ) -> Result<(), Refusal> {
        check_eval(id, eval)?;
        let existing = self.jobs.get(id).ok_or_else(|| Refusal::JobUnknown { id: id.clone() })?;
        let mut stored = JobRecord { purge: existing.purge || purge, ..JobRecord::clone(existing) };
        mark_stopped(&mut stored, at.index);
        self.put_job(at, stored);
        self.cancel_deployments(at, id, None, "the job was stopped");
        self.upsert_eval(at, eval);
        self.purge_if_done(at, id);
        self.remove_orphaned_evals(at);
        Ok(())
    }

    /// Stops the evaluation's job, or one of its allocations, and tells the nodes to skip every `shutdown_delay`.
    pub(crate) fn stop_without_delay(
        &mut self,
        at: ApplyContext,
        target: model::StopTarget,
        eval: &Evaluation,
    ) -> Result<(), Refusal> {
        let only = match target {
            model::StopTarget::Job { purge } => {
                self.deregister_job(at, &eval.job_id, purge, eval)?;
                None
            }
            model::StopTarget::Alloc(id) => {
                self.stop_for_user(at, id);
                self.upsert_eval(at, eval);
                Some(id)
            }
        };
        let live = self.allocs_of_job(&eval.job_id).filter(|alloc| alloc.is_live() && !alloc.no_shutdown_delay);
        let stopping: Vec<_> = live.filter(|alloc| only.is_none_or(|id| id == alloc.id)).cloned().collect();
        for alloc in stopping {
            self.put_alloc(at, model::Allocation { no_shutdown_delay: true, ..Arc::unwrap_or_clone(alloc) });
        }
        Ok(())
    }

    pub(crate) fn put_job(&mut self, at: ApplyContext, mut stored: JobRecord) {
        stored.modified_at_index = at.index;
        multiregion::limit_takeover(&mut stored);
        let id = stored.newest().id.clone();
        let rules = self.rules();
        let before = self.jobs.get(&id).map(|existing| declared(existing.newest(), rules)).unwrap_or_default();
        if before != declared(stored.newest(), rules) || self.changes_region_policies(stored.newest()) {
            self.on_services_changed(at);
        }
        self.insert_job(Arc::new(stored));
        self.touch(Table::Jobs, at);
    }

    /// Stores the job and updates the indices derived from it.
    pub(crate) fn insert_job(&mut self, stored: Arc<JobRecord>) {
        let job = stored.newest();
        let id = job.id.clone();
        if let Some(parent) = &job.parent {
            self.children.entry(parent.clone()).or_default().insert(id.clone());
        }
        match job.schedule() {
            Some(_) => drop(self.periodic.insert(id.clone())),
            None => drop(self.periodic.remove(&id)),
        }
        self.index_connect_job(job);
        self.jobs.insert(id, stored);
    }

    /// Removes the job with its allocations and deployments.
    pub(crate) fn remove_job(&mut self, at: ApplyContext, id: &JobId) {
        let allocs: Vec<AllocId> = self.allocs_of_job(id).map(|alloc| alloc.id).collect();
        allocs.into_iter().for_each(|id| self.remove_alloc(at, id));
        self.remove_deployments(at, id);
        if let Some(parent) = self.jobs.remove(id).and_then(|stored| stored.newest().parent.clone()) {
            remove_member(&mut self.children, &parent, id.clone());
            self.record_removal_from_job(at, &parent);
        }
        self.record_job_removal(at, id);
        self.periodic.remove(id);
        self.connect_jobs.remove(id);
        self.touch(Table::Jobs, at);
    }

    /// Whether the job is kept only until its allocations have stopped.
    pub fn is_being_purged(&self, id: &JobId) -> bool {
        self.jobs.get(id).is_some_and(|stored| stored.purge && stored.newest().stopped)
    }

    /// Removes a job that is being purged once none of its allocations are live.
    pub(crate) fn purge_if_done(&mut self, at: ApplyContext, id: &JobId) {
        if !self.is_being_purged(id) || self.allocs_of_job(id).any(|alloc| alloc.is_live()) {
            return;
        }
        self.remove_job(at, id);
    }
}

/// The services that the job declares now, with their ports.
fn declared(job: &Job, rules: LevelRules) -> BTreeMap<String, BTreeSet<VipPort>> {
    let mut declared = if job.stopped { BTreeMap::new() } else { vip_ports(job) };
    if !rules.tracks_vip_ports {
        declared.values_mut().for_each(BTreeSet::clear);
    }
    declared
}

fn mark_stopped(stored: &mut JobRecord, index: Index) {
    multiregion::abandon_rollout(stored);
    if !stored.newest().stopped {
        stored.versions[0] = Arc::new(Job { stopped: true, ..Job::clone(stored.newest()) });
        stored.job_modified_at_index = index;
    }
}

fn is_unchanged_and_stopped(existing: &JobRecord, requested: &Job) -> bool {
    let newest = existing.newest();
    newest.stopped && is_unchanged(newest, &Job { restarts: newest.restarts, ..requested.clone() })
}

fn first_registration(requested: &Job, index: Index) -> JobRecord {
    JobRecord {
        versions: vec![Arc::new(Job { version: 0, stopped: false, stable: false, ..requested.clone() })],
        purge: false,
        created_at_index: index,
        modified_at_index: index,
        job_modified_at_index: index,
        last_launch: Timestamp::NEVER,
        scaling_events: Vec::new(),
        sources: BTreeMap::new(),
        tags: BTreeMap::new(),
        regional: model::RegionalState::default(),
        changes: Vec::new(),
    }
}

/// Registers a known job again. This creates a new version if the specification changed or the job was stopped, since
/// none of its allocations continue then.
pub(crate) fn reregister(existing: &JobRecord, requested: &Job, index: Index, rules: LevelRules) -> JobRecord {
    let newest = existing.newest();
    let restarts_stopped = newest.stopped && rules.versions_restarted_jobs;
    // The number of restarts is kept by the catalog and ignored in a submitted job.
    let restarts = newest.restarts.wrapping_add(u32::from(restarts_stopped));
    let requested = Job { restarts, ..requested.clone() };
    let mut stored = JobRecord { purge: false, ..existing.clone() };
    if restarts_stopped || !is_unchanged(newest, &requested) {
        let version = Job { version: newest.version + 1, stopped: false, stable: false, ..requested };
        return with_version(stored, version, index, rules);
    }
    if newest.stopped {
        stored.versions[0] =
            Arc::new(Job { stopped: false, submitted_at: requested.submitted_at, ..Job::clone(newest) });
        stored.job_modified_at_index = index;
    }
    stored
}

/// Whether a submitted job has the specification of the stored one. A job registered below feature level 9 does not
/// record whether its disk sizes are explicit, so that cannot have changed.
fn is_unchanged(stored: &Job, requested: &Job) -> bool {
    if stored.groups.iter().any(|group| group.disk_explicit.is_some()) {
        return stored.same_specification(requested);
    }
    let mut requested = requested.clone();
    requested.groups.iter_mut().for_each(|group| group.disk_explicit = None);
    stored.same_specification(&requested)
}

/// Adds a version and drops the oldest untagged ones beyond the limit. The newest stable version is always
/// kept, because failed deployments revert to it. The source is that of the version that this one repeats or, after
/// scaling and restarting, of the last one.
fn with_version(mut stored: JobRecord, job: Job, index: Index, rules: LevelRules) -> JobRecord {
    if !stored.sources.is_empty() {
        let repeats =
            |existing: &&Arc<Job>| existing.same_specification(&Job { restarts: existing.restarts, ..job.clone() });
        let repeated = stored.versions.iter().find(repeats);
        let source = stored.sources.get(&repeated.unwrap_or(stored.newest()).version).cloned();
        stored.sources.extend(source.map(|source| (job.version, source)));
    }
    let tagged: Vec<Arc<Job>> = stored.versions.extract_if(.., |job| stored.tags.contains_key(&job.version)).collect();
    stored.versions.insert(0, Arc::new(job));
    let dropped = stored.versions.split_off(stored.versions.len().min(JobRecord::VERSIONS_MAX));
    let stable = dropped.into_iter().find(|job| job.stable && rules.keeps_stable_version);
    let has_stable = stored.versions.iter().any(|job| job.stable);
    if let (Some(stable), Some(last)) = (stable.filter(|_| !has_stable), stored.versions.last_mut()) {
        *last = stable;
    }
    for job in tagged {
        let position = stored.versions.partition_point(|newer| newer.version > job.version);
        stored.versions.insert(position, job);
    }
    stored.sources.retain(|version, _| stored.versions.iter().any(|job| job.version == *version));
    stored.job_modified_at_index = index;
    stored
}

pub(crate) fn check_eval(id: &JobId, eval: &Evaluation) -> Result<(), Refusal> {
    if eval.job_id != *id {
        return Err(Refusal::EvalMismatch { id: eval.id, job_id: eval.job_id.clone() });
    }
    Ok(())
}

/// Checks the invariants documented in `model::job`, on which the catalog and the scheduler rely.
pub(crate) fn check_job(job: &Job) -> Result<(), Refusal> {
    let refuse = |reason: &str| Err(Refusal::JobInvalid { id: job.id.clone(), reason: reason.to_owned() });
    let count: u64 = job.groups.iter().map(|group| u64::from(group.count)).sum();
    if job.id.name().is_empty() || job.id.name().len() > 255 {
        return refuse("the job id must have 1 to 255 bytes");
    }
    if !(1..=100).contains(&job.priority) {
        return refuse("the priority must be from 1 to 100");
    }
    if job.datacenters.is_empty() {
        return refuse("at least one datacenter is required; use `[\"*\"]` for all");
    }
    if job.groups.is_empty() {
        return refuse("at least one group is required");
    }
    if count > COUNT_MAX {
        return refuse("the counts of its groups must not add up to more than 50000");
    }
    if has_duplicates(job.groups.iter().map(|group| group.name.as_str())) {
        return refuse("group names must be unique");
    }
    match job.groups.iter().find_map(|group| group_problem(group, job.kind)) {
        Some(reason) => refuse(&reason),
        None => Ok(()),
    }
}

fn check_source(job: &Job) -> Result<(), Refusal> {
    if job.source.as_ref().is_some_and(|source| source.size() > JobSource::BYTES_MAX) {
        Err(Refusal::JobInvalid {
            id: job.id.clone(),
            reason: "the job source exceeds the limit of 256 KiB".to_owned(),
        })
    } else {
        Ok(())
    }
}

fn group_problem(group: &TaskGroup, kind: JobKind) -> Option<String> {
    let ports = group.network.iter().flat_map(|network| &network.ports);
    if let Some(Err(reason)) = group.update.map(|policy| validation::update(&policy, kind)) {
        return Some(format!("the update of group {:?}: {reason}", group.name));
    }
    if group.tasks.is_empty() {
        return Some(format!("group {:?} needs at least one task", group.name));
    }
    if has_duplicates(group.tasks.iter().map(|task| task.name.as_str())) {
        return Some(format!("the task names of group {:?} must be unique", group.name));
    }
    if has_duplicates(ports.map(|port| port.label.as_str())) {
        return Some(format!("the port labels of group {:?} must be unique", group.name));
    }
    let checks_clash =
        |service: &model::Service| has_duplicates(service.checks.iter().map(|check| check.name.as_str()));
    let service = group.all_services().find(|service| checks_clash(service))?;
    Some(format!("the check names of service {:?} must be unique", service.name))
}

fn has_duplicates<'a>(names: impl Iterator<Item = &'a str>) -> bool {
    let mut seen = BTreeSet::new();
    names.into_iter().any(|name| !seen.insert(name))
}
