//! How far a version of a service has come.

use super::record::is_live;
use compose::Progress;
use nomad_api::replies::JobHealth;
use nomad_api::{AllocationListStub, Deployment, TaskEvent, TaskState};
use std::collections::BTreeSet;
use std::time::Duration;

/// Until then, a check that fails is no news.
pub(super) const CAUSES_AFTER: Duration = Duration::from_secs(10);
/// That takes about a minute, in which a database that the service waits for has started.
const RESTARTS_MAX: u32 = 16;

pub(super) struct Observation {
    pub health: JobHealth,
    pub allocs: Vec<AllocationListStub>,
    /// Only that of this run of `up`.
    pub deployment: Option<Deployment>,
}

impl Observation {
    /// With `is_provisional`, it is ready while its deployment still watches it.
    pub fn progress(&self, version: u64, is_provisional: bool) -> Progress {
        let wanted = || self.allocs.iter().filter(|alloc| is_wanted(alloc));
        let current = || wanted().filter(|alloc| alloc.job_version == version);
        let status = self.deployment.as_ref().map_or("successful", |deployment| &deployment.status);
        if self.health.version != version || self.health.state == "Stopped" || current().any(has_failed) {
            return Progress::Failed;
        }
        if current().count() > 0 && current().all(has_succeeded) {
            return Progress::Completed;
        }
        let has_old = wanted().any(|alloc| is_live(alloc) && alloc.job_version != version);
        let has_passed = status == "successful" || is_provisional && status == "running";
        if has_passed && !has_old && self.health.healthy >= self.health.desired {
            return Progress::Ready;
        }
        let keeps_failing = |task: &TaskState| task.restarts >= RESTARTS_MAX && task.state != "running";
        if status == "failed" || current().flat_map(tasks).any(keeps_failing) {
            return Progress::Failed;
        }
        if current().flat_map(tasks).any(|task| task.started_at.is_some()) {
            Progress::Running
        } else {
            Progress::Submitted
        }
    }
}

/// It has been neither stopped nor replaced.
pub(super) fn is_wanted(alloc: &AllocationListStub) -> bool {
    alloc.desired_status == "run" && alloc.next_allocation.is_empty()
}

/// The IDs of the allocations that have ended by themselves, and that nothing replaces.
pub(super) fn ended_instances(allocs: &[AllocationListStub]) -> BTreeSet<String> {
    let ended = allocs.iter().filter(|alloc| is_wanted(alloc) && alloc.client_status == "failed");
    ended.map(|alloc| alloc.id.clone()).collect()
}

/// To a service job every exit is a failure, but not to Compose.
pub(super) fn has_succeeded(alloc: &AllocationListStub) -> bool {
    let exit = events(alloc).filter(|event| event.kind == "Terminated").last();
    !is_live(alloc) && exit.is_some_and(|exit| exit.exit_code == 0 && exit.signal == 0)
}

pub(super) fn has_failed(alloc: &AllocationListStub) -> bool {
    alloc.client_status == "failed" && !has_succeeded(alloc)
}

pub(super) fn events(alloc: &AllocationListStub) -> impl Iterator<Item = &TaskEvent> {
    tasks(alloc).flat_map(|task| &task.events)
}

pub(super) fn tasks(alloc: &AllocationListStub) -> impl Iterator<Item = &TaskState> {
    alloc.task_states.iter().flat_map(|tasks| tasks.values())
}
