//! The change history of a job: who submitted, stopped, scaled or promoted what.

use super::Jobs;
use cluster_state::job::history::JobChange;
use cluster_state::{Deployment, JobRecord};
use model::JobId;
use std::sync::Arc;

impl Jobs {
    /// The newest changes of the job and its deployments, oldest first.
    pub fn changes(&self, id: &JobId) -> &[JobChange] {
        self.by_id.get(id).map_or(&[], |stored| &stored.changes)
    }

    /// The change that created the deployment's version of the job, and the changes of the deployment, oldest first.
    pub fn deployment_changes<'a>(&'a self, deployment: &'a Deployment) -> impl Iterator<Item = &'a JobChange> {
        self.changes(&deployment.job_id).iter().filter(|change| match change.deployment {
            Some(id) => id == deployment.id,
            None => change.version == deployment.job_version && change.action.creates_version(),
        })
    }

    pub(crate) fn record_change(&mut self, id: &JobId, change: JobChange) {
        let Some(stored) = self.by_id.get_mut(id).map(Arc::make_mut) else { return };
        // Most jobs never get a second change, so no spare capacity is allocated.
        stored.changes.reserve_exact(1);
        stored.changes.push(change);
        prune_changes(stored);
    }
}

/// Drops the oldest changes beyond the limit. Who created a retained version is never forgotten.
fn prune_changes(stored: &mut JobRecord) {
    let JobRecord { versions, changes, .. } = stored;
    let is_pinned = |change: &JobChange| {
        change.action.creates_version() && versions.iter().any(|job| job.version == change.version)
    };
    let mut surplus = changes.iter().filter(|change| !is_pinned(change)).count().saturating_sub(JobChange::KEPT_MAX);
    changes.retain(|change| {
        if surplus == 0 || is_pinned(change) {
            return true;
        }
        surplus -= 1;
        false
    });
}
