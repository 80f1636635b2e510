//! Deployments in the JSON form of Nomad's API.

use crate::descriptions;
use crate::time::rfc3339;
use ordered::CollectMap;
use std::collections::BTreeMap;

api_struct! {
    /// `PUT /v1/deployment/promote/<id>`.
    DeploymentPromoteRequest {
        all: bool,
        groups: Option<Vec<String>>,
    }
}

api_struct! {
    /// `PUT /v1/deployment/pause/<id>`.
    DeploymentPauseRequest {
        pause: bool,
    }
}

api_struct! {
    /// `PUT /v1/deployment/allocation-health/<id>`.
    DeploymentHealthRequest {
        #[serde(rename = "HealthyAllocationIDs")]
        healthy_allocation_ids: Option<Vec<String>>,
        #[serde(rename = "UnhealthyAllocationIDs")]
        unhealthy_allocation_ids: Option<Vec<String>>,
    }
}

api_struct! {
    /// The response to a deployment update.
    DeploymentUpdateResponse {
        #[serde(rename = "EvalID")]
        eval_id: String,
        eval_create_index: u64,
        deployment_modify_index: u64,
        reverted_job_version: Option<u64>,
        index: u64,
    }
}

api_struct! {
    /// `GET /v1/deployments` and `/v1/deployment/<id>`.
    Deployment {
        #[serde(rename = "ID")]
        id: String,
        namespace: String,
        #[serde(rename = "JobID")]
        job_id: String,
        job_version: u64,
        job_modify_index: u64,
        job_spec_modify_index: u64,
        job_create_index: u64,
        is_multiregion: bool,
        eval_priority: u8,
        task_groups: BTreeMap<String, DeploymentState>,
        status: String,
        status_description: String,
        create_index: u64,
        modify_index: u64,
        create_time: u64,
        modify_time: u64,
        /// Who created its version of the job, and who changed the deployment; oldest first.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        changes: Vec<crate::replies::JobChange>,
    }
}

api_struct! {
    DeploymentState {
        auto_revert: bool,
        auto_promote: bool,
        progress_deadline: u64,
        require_progress_by: Option<String>,
        promoted: bool,
        placed_canaries: Vec<String>,
        desired_canaries: u32,
        desired_total: u32,
        placed_allocs: u32,
        healthy_allocs: u32,
        unhealthy_allocs: u32,
    }
}

impl From<&cluster_state::Deployment> for Deployment {
    fn from(deployment: &cluster_state::Deployment) -> Self {
        let groups = deployment.groups.iter().map(|(name, group)| (name.clone(), group.into()));
        Self {
            id: deployment.id.to_string(),
            namespace: deployment.job_id.namespace().to_owned(),
            job_id: deployment.job_id.name().to_owned(),
            job_version: deployment.job_version,
            job_modify_index: deployment.job_indices.modified.0,
            job_spec_modify_index: deployment.job_indices.job_modified.0,
            job_create_index: deployment.job_indices.created.0,
            task_groups: groups.collect_map(),
            status: deployment.status.as_str().to_owned(),
            status_description: descriptions::deployment_progress(deployment).to_owned(),
            create_index: deployment.created_at_index.0,
            modify_index: deployment.modified_at_index.0,
            create_time: deployment.created_at.0,
            modify_time: deployment.modified_at.0,
            changes: Vec::new(),
            is_multiregion: deployment.is_multiregion,
            eval_priority: model::job::DEFAULT_PRIORITY,
        }
    }
}

impl Deployment {
    /// Uses Nomad's description, and omits the progress deadline of a group until it has an allocation.
    pub fn describe_as_nomad(&mut self) {
        self.status_description = descriptions::cancellation(&self.status_description).to_owned();
        let waiting = self.task_groups.values_mut().filter(|group| group.placed_allocs == 0);
        waiting.for_each(|group| group.require_progress_by = None);
    }
}

impl From<&cluster_state::DeploymentGroup> for DeploymentState {
    fn from(group: &cluster_state::DeploymentGroup) -> Self {
        Self {
            auto_revert: group.auto_revert,
            auto_promote: group.auto_promote,
            progress_deadline: u64::try_from(group.progress_deadline.as_nanos()).unwrap_or(u64::MAX),
            require_progress_by: rfc3339(group.require_progress_by),
            promoted: group.promoted,
            placed_canaries: group.placed_canaries.iter().map(ToString::to_string).collect(),
            desired_canaries: group.desired_canaries,
            desired_total: group.desired_total,
            placed_allocs: group.placed,
            healthy_allocs: group.healthy,
            unhealthy_allocs: group.unhealthy,
        }
    }
}
