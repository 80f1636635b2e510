//! Checks of a submitted job. They run when the command is applied, so that no proposer can store an invalid job.

use super::Jobs;
use cluster_state::{Evaluation, Refusal};
use model::{Job, JobId, JobKind, JobSource, TaskGroup};
use std::collections::BTreeSet;

/// Nomad's `job_max_count`.
const COUNT_MAX: u64 = 50_000;

impl Jobs {
    /// Refuses changes of a running job's type, or of whether it is periodic or parameterized.
    pub(super) fn check_kind(&self, requested: &Job) -> Result<(), Refusal> {
        let Some(existing) = self.get(&requested.id).filter(|existing| !existing.stopped) else { return Ok(()) };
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
}

pub(super) fn check_eval(id: &JobId, eval: &Evaluation) -> Result<(), Refusal> {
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

pub(super) fn check_source(job: &Job) -> Result<(), Refusal> {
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
    if let Some(Err(reason)) = group.update.map(|policy| job_validation::update(&policy, kind)) {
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
    for name in names {
        let is_new = seen.insert(name);
        if !is_new {
            return true;
        }
    }
    false
}
