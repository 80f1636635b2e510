//! What the catalog stores of a job: its versions, tags and history, and its part in a multiregion rollout.

pub mod history;
pub mod tag;

use crate::job::history::{JobChange, ScalingEvent};
use crate::job::tag::VersionTag;
use model::{Index, Job, JobSource, RegionalRollout, RolloutPhase, TaskGroup, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a region stores about its copy of a multiregion job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionalState {
    /// The rollout of the last submission.
    pub rollout: Option<RegionalRollout>,
    /// How many allocations of each counted group run here in place of other regions, by region. Never 0.
    pub taken_over: BTreeMap<String, u32>,
}

/// A registered job with its retained versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobRecord {
    /// Newest first, never empty, at most [`JobRecord::VERSIONS_MAX`] besides the tagged ones.
    pub versions: Vec<Arc<Job>>,
    /// Delete the job once nothing of it runs.
    pub purge: bool,
    pub created_at_index: Index,
    pub modified_at_index: Index,
    /// When the specification or the stop mark last changed.
    pub job_modified_at_index: Index,
    /// The latest due time for which a periodic job was launched or skipped; `NEVER` before the first.
    pub last_launch: Timestamp,
    /// Newest first, at most [`ScalingEvent::KEPT_MAX`] per group.
    pub scaling_events: Vec<ScalingEvent>,
    /// The submitted source of each version, where known.
    pub sources: BTreeMap<u64, Arc<JobSource>>,
    /// By version.
    pub tags: BTreeMap<u64, VersionTag>,
    /// Who changed the job and its deployments, oldest first.
    pub changes: Vec<JobChange>,
    pub regional: RegionalState,
    pub recovery_hold: Option<crate::adoption::RecoveryHold>,
}

/// The indices at which a job was created, last changed in any way, and last changed in its specification or
/// stop mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct JobIndices {
    pub created: Index,
    pub modified: Index,
    pub job_modified: Index,
}

impl JobRecord {
    /// Whether the newest version must not be started here, because its rollout has not reached this region.
    pub fn is_held(&self) -> bool {
        self.regional.rollout.as_ref().is_some_and(|rollout| {
            matches!(rollout.phase, RolloutPhase::Pending | RolloutPhase::Aborted)
                && rollout.version == self.newest().version
        })
    }

    /// How many allocations the group has besides its count, in place of other regions.
    pub fn extra_slots(&self, group: &str) -> u32 {
        let multiregion = self.newest().multiregion.as_deref();
        if multiregion.is_some_and(|multiregion| multiregion.counted_groups.contains(group)) {
            self.regional.taken_over.values().copied().fold(0, u32::saturating_add)
        } else {
            0
        }
    }

    /// How many allocations the group should have.
    pub fn slots(&self, group: &TaskGroup) -> u32 {
        group.count.saturating_add(self.extra_slots(&group.name))
    }

    pub const VERSIONS_MAX: usize = 6;

    pub fn newest(&self) -> &Arc<Job> {
        &self.versions[0]
    }

    pub fn indices(&self) -> JobIndices {
        JobIndices {
            created: self.created_at_index,
            modified: self.modified_at_index,
            job_modified: self.job_modified_at_index,
        }
    }
}
