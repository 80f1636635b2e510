//! Records how far nodes have prepared the replacements of allocations.

use super::Allocs;
use super::updates::truncated;
use crate::{ApplyContext, Catalog};
use model::alloc::preparation::{Preparation, PreparationState, Replacement};
use model::{AllocId, Allocation, DeploymentStatus, JobId};
use std::sync::Arc;

impl Allocs {
    /// The allocations whose replacement a node is preparing.
    pub fn preparing(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.preparing.iter().filter_map(|id| self.by_id.get(id))
    }
}

impl Catalog {
    /// A result has no effect if something else has been asked for meanwhile.
    pub(crate) fn set_preparation(
        &mut self,
        at: ApplyContext,
        id: AllocId,
        target: &Replacement,
        state: PreparationState,
        error: &str,
    ) {
        let Some(alloc) = self.allocs.get(id).filter(|alloc| alloc.is_live()).cloned() else { return };
        let error = if state == PreparationState::Pending {
            let earlier = alloc.preparation.as_ref().filter(|earlier| earlier.target.job_version == target.job_version);
            earlier.map(|earlier| earlier.error.clone()).unwrap_or_default()
        } else if alloc.pending_replacement() == Some(target) {
            truncated(error)
        } else {
            return;
        };
        let preparation = Preparation { target: target.clone(), state, error, changed_at: at.time };
        self.put_alloc(at, Allocation { preparation: Some(Box::new(preparation)), ..Allocation::clone(&alloc) });
    }

    /// Whether the version's deployment has failed because a node could not prepare it.
    pub(crate) fn has_failed_to_prepare(&self, id: &JobId, version: u64) -> bool {
        let latest = self.deployments.latest(id).filter(|latest| latest.job_version == version);
        let Some(failed) = latest.filter(|latest| latest.status == DeploymentStatus::Failed) else { return false };
        // The allocation that has recorded the failure may have moved since.
        let has_placed_nothing = failed.groups.values().all(|group| group.placed == 0);
        self.allocs.of_job(id).any(|alloc| {
            let place = alloc.task_group().zip(self.nodes.get(alloc.node_id));
            let is_held = place.is_some_and(|(group, node)| alloc.needs_preparation(&alloc.job, group, node));
            alloc.failed_update_to(version).is_some()
                || (has_placed_nothing && is_held && self.feature_level >= crate::features::PREPARATIONS)
        })
    }
}
