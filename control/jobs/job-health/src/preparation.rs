//! The replacements that nodes are preparing, or have failed to.

use crate::cause::{Cause, CauseKind, Severity};
use catalog::Catalog;
use model::alloc::preparation::PreparationState;
use model::{Allocation, DesiredStatus, Job, JobId};

pub(crate) fn preparation_causes(catalog: &Catalog, job: &Job) -> Vec<Cause> {
    let is_wanted = |alloc: &Allocation, version| {
        if version != alloc.job.version {
            return version == job.version;
        }
        alloc.awaits_restart_permit() || catalog.nodes().get(alloc.node_id).is_some_and(|node| node.drain.is_some())
    };
    causes(catalog, &job.id, is_wanted)
}

pub(crate) fn of_version(catalog: &Catalog, job: &JobId, wanted: u64) -> Vec<Cause> {
    causes(catalog, job, |alloc, version| version == wanted && alloc.job.version != version)
}

fn causes(catalog: &Catalog, job: &JobId, is_wanted: impl Fn(&Allocation, u64) -> bool) -> Vec<Cause> {
    let mut causes = Vec::new();
    for alloc in catalog.allocs().of_job(job).filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run) {
        let Some(known) = alloc.preparation.as_ref().filter(|known| is_wanted(alloc, known.target.job_version)) else {
            continue;
        };
        let version = known.target.job_version;
        let node = catalog.nodes().get(known.target.node_id).map_or("?", |node| &node.name);
        let cause = match known.state {
            PreparationState::Failed => {
                let message = format!("version {version} cannot start on node `{node}`: {}", known.error);
                Cause::new(CauseKind::Preparation, Severity::Error, message)
                    .with_hint("the old allocation keeps running")
            }
            PreparationState::Pending => {
                let cause = Cause::new(
                    CauseKind::Preparation,
                    Severity::Waiting,
                    format!("node `{node}` is fetching what version {version} needs"),
                );
                if known.error.is_empty() {
                    cause
                } else {
                    cause.with_hint(format!("the last attempt failed: {}", known.error))
                }
            }
            PreparationState::Ready | PreparationState::Abandoned => continue,
        };
        causes.push(Cause { at: known.changed_at, is_root: true, ..cause.in_alloc(alloc) });
    }
    causes
}
