//! Deployments: started by plans, updated by decisions on health, promotion and failure, and
//! counted from their allocations. The decisions are made elsewhere; this module applies them as
//! long as the deployment is active.

mod deadlines;
mod lifecycle;
mod membership;
mod restored;

pub(crate) use membership::deployment_membership;

use cluster_state::{CatalogImage, Deployment, Plan, Refusal};
use imbl::{OrdMap, OrdSet};
use model::{DeploymentId, JobId};
use std::mem::take;
use std::sync::Arc;

/// The deployments of all jobs. A job has at most one that is active.
#[derive(Clone, Debug, Default)]
pub struct Deployments {
    by_id: OrdMap<DeploymentId, Arc<Deployment>>,
    /// Derived from the deployments.
    by_job: OrdMap<JobId, OrdSet<DeploymentId>>,
}

impl Deployments {
    pub fn get(&self, id: DeploymentId) -> Option<&Arc<Deployment>> {
        self.by_id.get(&id)
    }

    /// All deployments, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Deployment>> {
        self.by_id.values()
    }

    pub fn of_job(&self, id: &JobId) -> impl Iterator<Item = &Arc<Deployment>> {
        self.by_job.get(id).into_iter().flatten().filter_map(|id| self.by_id.get(id))
    }

    /// The newest deployment of the job, whatever its status.
    pub fn latest(&self, id: &JobId) -> Option<&Arc<Deployment>> {
        self.of_job(id).max_by_key(|deployment| deployment.creation_order())
    }

    pub(crate) fn active(&self, job_id: &JobId) -> Option<&Arc<Deployment>> {
        self.of_job(job_id).find(|deployment| deployment.is_active())
    }

    pub(crate) fn table(&self) -> &OrdMap<DeploymentId, Arc<Deployment>> {
        &self.by_id
    }

    /// Whether canaries may have been promoted after the state that the plan was made from. It would stop them as mere
    /// canaries of an older version, and there may be nothing else left that works.
    pub(crate) fn predates_promotion(&self, plan: &Plan) -> bool {
        let promoted = |deployment: &Arc<Deployment>| {
            let mut groups = deployment.groups.values();
            deployment.modified_at_index > plan.snapshot_index && groups.any(|group| group.promoted)
        };
        !plan.stops.is_empty() && self.latest(&plan.job_id).is_some_and(promoted)
    }

    /// Refuses scaling while canaries await promotion, because the new version would replace the
    /// one being tested.
    pub(crate) fn check_no_pending_canaries(&self, id: &JobId) -> Result<(), Refusal> {
        let waits = |deployment: &Deployment| deployment.groups.values().any(|group| group.awaits_promotion());
        let Some(deployment) = self.active(id).filter(|deployment| waits(deployment)) else { return Ok(()) };
        let what = "promote its canaries, or fail it, first";
        let reason = format!("job scaling blocked due to active deployment {}; {what}", deployment.id);
        Err(Refusal::JobInvalid { id: id.clone(), reason })
    }

    /// Moves this subject's records out of the image.
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        let mut deployments = Self::default();
        for deployment in take(&mut image.deployments) {
            deployments.insert(deployment);
        }
        deployments
    }

    fn insert(&mut self, deployment: Arc<Deployment>) {
        self.by_job.entry(deployment.job_id.clone()).or_default().insert(deployment.id);
        self.by_id.insert(deployment.id, deployment);
    }
}
