//! Decides when a submitted job becomes a new version, and which versions a job's record keeps.

use super::multiregion;
use crate::initial_level::LevelRules;
use cluster_state::{JobRecord, RegionalState};
use model::{Index, Job, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) fn first_registration(requested: &Job, index: Index) -> JobRecord {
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
        regional: RegionalState::default(),
        changes: Vec::new(),
        recovery_hold: None,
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

    // Only the initial feature level gets here with a stopped job, and resumes it within its version.
    if newest.stopped {
        stored.versions[0] =
            Arc::new(Job { stopped: false, submitted_at: requested.submitted_at, ..Job::clone(newest) });
        stored.job_modified_at_index = index;
    }
    stored
}

/// Adds a version and drops the oldest untagged ones beyond the limit. The newest stable version is always
/// kept, because failed deployments revert to it. The source is that of the version that this one repeats or, after
/// scaling and restarting, of the last one.
pub(crate) fn with_version(mut stored: JobRecord, job: Job, index: Index, rules: LevelRules) -> JobRecord {
    if !stored.sources.is_empty() {
        let repeats =
            |existing: &&Arc<Job>| existing.same_specification(&Job { restarts: existing.restarts, ..job.clone() });
        let origin = stored.versions.iter().find(repeats).unwrap_or(stored.newest());
        if let Some(source) = stored.sources.get(&origin.version).cloned() {
            stored.sources.insert(job.version, source);
        }
    }

    // Tagged versions do not count towards the limit, so they are set aside while the oldest versions are dropped.
    let tagged: Vec<Arc<Job>> = stored.versions.extract_if(.., |job| stored.tags.contains_key(&job.version)).collect();
    stored.versions.insert(0, Arc::new(job));
    let dropped = stored.versions.split_off(stored.versions.len().min(JobRecord::VERSIONS_MAX));

    // If no untagged stable version is left, the newest one that was dropped takes the last place.
    let has_stable = stored.versions.iter().any(|job| job.stable);
    if rules.keeps_stable_version
        && !has_stable
        && let Some(stable) = dropped.into_iter().find(|job| job.stable)
        && let Some(last) = stored.versions.last_mut()
    {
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

pub(crate) fn mark_stopped(stored: &mut JobRecord, index: Index) {
    multiregion::abandon_rollout(stored);
    if !stored.newest().stopped {
        stored.versions[0] = Arc::new(Job { stopped: true, ..Job::clone(stored.newest()) });
        stored.job_modified_at_index = index;
    }
}

pub(super) fn is_unchanged_and_stopped(existing: &JobRecord, requested: &Job) -> bool {
    let newest = existing.newest();
    newest.stopped && is_unchanged(newest, &Job { restarts: newest.restarts, ..requested.clone() })
}

/// Whether a submitted job has the specification of the stored one. A job registered at a lower feature level does not
/// record whether its disk sizes or its update limits are explicit, so that cannot have changed.
fn is_unchanged(stored: &Job, requested: &Job) -> bool {
    let records_disks = stored.groups.iter().any(|group| group.disk_explicit.is_some());
    let records_limits = stored.groups.iter().filter_map(|group| group.update?.limit_explicit).next().is_some();
    let mut requested = requested.clone();
    for group in &mut requested.groups {
        if !records_disks {
            group.disk_explicit = None;
        }
        if let Some(policy) = group.update.as_mut().filter(|_| !records_limits) {
            policy.limit_explicit = None;
        }
    }
    stored.same_specification(&requested)
}
