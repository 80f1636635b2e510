//! Keeps a restore from doing batch work again: a snapshot does not know what was launched or has ended since.

use super::restored_allocs::ENDED_SINCE;
use crate::jobs::versions::mark_stopped;
use crate::{ApplyContext, Catalog};
use cluster_state::{CatalogImage, EvalStatus, Evaluation, JobRecord, RecoveryHold};
use model::{Allocation, Job, JobId, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Moves the schedules of periodic jobs past the times for which they may have been launched since the snapshot.
/// `later` is the state that the snapshot's cluster has reached, if that is known.
pub(super) fn skip_past_launches(at: ApplyContext, image: &mut CatalogImage, later: Option<&Catalog>) {
    for record in image.jobs.iter_mut().filter(|record| newest(record).is_some_and(|job| job.schedule().is_some())) {
        let known = later.and_then(|later| launched_until(record, later));
        Arc::make_mut(record).last_launch = known.unwrap_or(at.time);
    }
}

/// `None` unless the job has kept its schedule. Otherwise a launch may be due that nobody expects.
fn launched_until(restored: &JobRecord, later: &Catalog) -> Option<Timestamp> {
    let job = newest(restored)?;
    let current = later.jobs.record(&job.id)?;
    let is_unchanged = !current.newest().stopped && current.newest().schedule() == job.schedule();
    is_unchanged.then(|| current.last_launch.max(current.newest().submitted_at))
}

/// Adds the jobs that were launched or dispatched since the snapshot. They are work in progress or done, not decisions to
/// take back.
pub(super) fn keep_children(image: &mut CatalogImage, later: &Catalog) {
    let restored: BTreeSet<JobId> = image.jobs.iter().filter_map(|record| Some(newest(record)?.id.clone())).collect();
    for record in later.jobs.records() {
        let job = record.newest();
        if !restored.contains(&job.id) && job.parent.as_ref().is_some_and(|parent| restored.contains(parent)) {
            image.jobs.push(Arc::clone(record));
            image.allocs.extend(later.allocs.of_job(&job.id).cloned());
            image.evals.extend(later.evals.of_job(&job.id).cloned());
        }
    }
}

/// Stops the batch jobs that the snapshot has as unfinished, and that are gone since: they were collected after their end,
/// or purged. Their names may be in use for other work by now.
pub(super) fn stop_collected_jobs(at: ApplyContext, image: &mut CatalogImage, later: &Catalog) {
    let is_open = |eval: &&Arc<Evaluation>| matches!(eval.status, EvalStatus::Pending | EvalStatus::Blocked);
    let running = image.allocs.iter().filter(|alloc| alloc.is_live()).map(|alloc| alloc.job_id());
    let unfinished: BTreeSet<&JobId> =
        running.chain(image.evals.iter().filter(is_open).map(|eval| &eval.job_id)).collect();

    // An earlier restore may have brought the job back already, without its results.
    let is_collected = |alloc: &&Arc<Allocation>| {
        alloc.is_live() && later.allocs.get(alloc.id).is_none_or(|known| known.desired_description == ENDED_SINCE)
    };
    let collected = image.allocs.iter().filter(is_collected);
    let with_collected_allocs: BTreeSet<&JobId> = collected.map(|alloc| alloc.job_id()).collect();

    // A job is gone if its name is unknown, or has lost its allocations and is stopped or stands for other work.
    let is_gone = |job: &Job| match later.jobs.get(&job.id) {
        Some(current) => {
            with_collected_allocs.contains(&job.id) && (current.stopped || !current.same_specification(job))
        }
        None => true,
    };

    let has_ended =
        |job: &Job| job.kind.is_batch() && !job.is_template() && unfinished.contains(&job.id) && is_gone(job);
    for record in image.jobs.iter_mut().filter(|record| newest(record).is_some_and(has_ended)) {
        mark_stopped(Arc::make_mut(record), at.index);
    }
}

/// Keeps the batch jobs waiting whose results were lost with the servers.
pub(super) fn keep_holds(image: &mut CatalogImage, later: &Catalog) {
    let is_held = |job: &Job| job.kind.is_batch() && later.recovery_hold(&job.id) == Some(RecoveryHold::AwaitsUser);
    for record in image.jobs.iter_mut().filter(|record| newest(record).is_some_and(is_held)) {
        Arc::make_mut(record).recovery_hold = Some(RecoveryHold::AwaitsUser);
    }
}

/// The records of an image have not been checked yet.
fn newest(record: &JobRecord) -> Option<&Job> {
    record.versions.first().map(Arc::as_ref)
}
