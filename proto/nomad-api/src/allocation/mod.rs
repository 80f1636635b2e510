//! Allocations in the JSON form of Nomad's API.

mod resources;
mod task_state;

pub use resources::*;
pub use task_state::{TaskEvent, TaskState};

use crate::AllocationMetric;
use crate::descriptions;
use crate::job::Job;
use crate::replies::AllocDeploymentStatus;
use crate::time::rfc3339;
use model::{Allocation as ModelAlloc, ClientStatus};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::net::IpAddr;

api_struct! {
    Allocation {
        #[serde(rename = "ID")]
        id: String,
        #[serde(rename = "EvalID")]
        eval_id: String,
        name: String,
        namespace: String,
        #[serde(rename = "NodeID")]
        node_id: String,
        node_name: String,
        #[serde(rename = "JobID")]
        job_id: String,
        job: Option<Job>,
        task_group: String,
        /// For clients older than `AllocatedResources`.
        resources: LegacyResources,
        shared_resources: LegacyResources,
        task_resources: BTreeMap<String, LegacyResources>,
        allocated_resources: Option<AllocatedResources>,
        desired_status: String,
        desired_description: String,
        desired_transition: DesiredTransition,
        client_status: String,
        client_description: String,
        task_states: BTreeMap<String, TaskState>,
        previous_allocation: String,
        next_allocation: String,
        preempted_allocations: Option<Vec<String>>,
        preempted_by_allocation: String,
        #[serde(rename = "DeploymentID")]
        deployment_id: String,
        deployment_status: Option<AllocDeploymentStatus>,
        network_status: Option<AllocNetworkStatus>,
        reschedule_tracker: Option<RescheduleTracker>,
        /// The evaluation that will replace the failed allocation.
        #[serde(rename = "FollowupEvalID")]
        followup_eval_id: String,
        /// The same, under the name that earlier releases gave it.
        #[serde(rename = "FollowupEvalId")]
        followup_eval_id_alias: String,
        /// Placement metrics. `None` if none were recorded.
        metrics: Option<AllocationMetric>,
        create_index: u64,
        modify_index: u64,
        alloc_modify_index: u64,
        create_time: u64,
        modify_time: u64,
    }
}

api_struct! {
    AllocationListStub {
        #[serde(rename = "ID")]
        id: String,
        #[serde(rename = "EvalID")]
        eval_id: String,
        name: String,
        namespace: String,
        #[serde(rename = "NodeID")]
        node_id: String,
        node_name: String,
        #[serde(rename = "JobID")]
        job_id: String,
        job_type: String,
        job_version: u64,
        task_group: String,
        allocated_resources: Option<AllocatedResources>,
        desired_status: String,
        desired_description: String,
        desired_transition: DesiredTransition,
        client_status: String,
        client_description: String,
        /// `None` with `?task_states=false`.
        task_states: Option<BTreeMap<String, TaskState>>,
        next_allocation: String,
        deployment_status: Option<AllocDeploymentStatus>,
        reschedule_tracker: Option<RescheduleTracker>,
        preempted_allocations: Option<Vec<String>>,
        preempted_by_allocation: String,
        /// The evaluation that will replace the failed allocation.
        #[serde(rename = "FollowupEvalID")]
        followup_eval_id: String,
        /// The same, under the name that earlier releases gave it.
        #[serde(rename = "FollowupEvalId")]
        followup_eval_id_alias: String,
        create_index: u64,
        modify_index: u64,
        create_time: u64,
        modify_time: u64,
    }
}

api_struct! {
    AllocNetworkStatus {
        interface_name: String,
        address: String,
        #[serde(rename = "DNS")]
        dns: Option<serde_json::Value>,
    }
}

api_struct! {
    /// How the servers want the allocation to stop.
    DesiredTransition {
        migrate: Option<bool>,
        reschedule: Option<bool>,
        force_reschedule: Option<bool>,
        no_shutdown_delay: Option<bool>,
    }
}

api_struct! {
    RescheduleTracker {
        /// Oldest first.
        events: Vec<RescheduleEvent>,
    }
}

api_struct! {
    RescheduleEvent {
        reschedule_time: u64,
        #[serde(rename = "PrevAllocID")]
        prev_alloc_id: String,
        #[serde(rename = "PrevNodeID")]
        prev_node_id: String,
        delay: u64,
    }
}

/// What other records say about an allocation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AllocRelations {
    pub node_address: Option<IpAddr>,
    pub next_allocation: String,
    pub followup_eval_id: String,
    pub reschedule_tracker: Option<RescheduleTracker>,
    pub preempted_by_allocation: String,
}

/// Without the job, which takes longer to convert than everything else.
impl From<&ModelAlloc> for Allocation {
    fn from(alloc: &ModelAlloc) -> Self {
        Self {
            id: alloc.id.to_string(),
            eval_id: alloc.eval_id.to_string(),
            name: alloc.name(),
            namespace: alloc.job.id.namespace().to_owned(),
            node_id: alloc.node_id.to_string(),
            node_name: alloc.node_name.clone(),
            job_id: alloc.job.id.name().to_owned(),
            task_group: alloc.group.clone(),
            resources: legacy_resources(alloc),
            shared_resources: legacy_shared_resources(alloc),
            task_resources: tasks_of(alloc)
                .map(|task| (task.name.clone(), legacy_task_resources(alloc, task)))
                .collect_map(),
            allocated_resources: Some(allocated_resources(alloc)),
            desired_status: alloc.desired.as_str().to_owned(),
            desired_description: alloc.desired_description.clone(),
            desired_transition: desired_transition(alloc),
            client_status: alloc.client.as_str().to_owned(),
            client_description: alloc.client_description.clone(),
            task_states: task_states(alloc),
            previous_allocation: alloc.previous.map(|id| id.to_string()).unwrap_or_default(),
            deployment_id: alloc.deployment.as_ref().map(|part| part.id.to_string()).unwrap_or_default(),
            deployment_status: deployment_status(alloc),
            network_status: network_status(alloc),
            metrics: alloc.metrics.as_deref().map(AllocationMetric::from),
            create_index: alloc.created_at_index.0,
            modify_index: alloc.modified_at_index.0,
            alloc_modify_index: alloc.modified_at_index.0,
            create_time: alloc.created_at.0,
            modify_time: alloc.modified_at.0,
            ..Self::default()
        }
    }
}

impl From<&ModelAlloc> for AllocationListStub {
    fn from(alloc: &ModelAlloc) -> Self {
        Self {
            id: alloc.id.to_string(),
            eval_id: alloc.eval_id.to_string(),
            name: alloc.name(),
            namespace: alloc.job.id.namespace().to_owned(),
            node_id: alloc.node_id.to_string(),
            node_name: alloc.node_name.clone(),
            job_id: alloc.job.id.name().to_owned(),
            job_type: alloc.job.kind.as_str().to_owned(),
            job_version: alloc.job.version,
            task_group: alloc.group.clone(),
            allocated_resources: Some(allocated_resources(alloc)),
            desired_status: alloc.desired.as_str().to_owned(),
            desired_description: alloc.desired_description.clone(),
            desired_transition: desired_transition(alloc),
            client_status: alloc.client.as_str().to_owned(),
            client_description: alloc.client_description.clone(),
            task_states: Some(task_states(alloc)),
            deployment_status: deployment_status(alloc),
            create_index: alloc.created_at_index.0,
            modify_index: alloc.modified_at_index.0,
            create_time: alloc.created_at.0,
            modify_time: alloc.modified_at.0,
            ..Self::default()
        }
    }
}

/// Implements what allocations and their list stubs have in common.
macro_rules! shared_methods {
    ($name:ident) => {
        impl $name {
            fn set_relations(&mut self, relations: AllocRelations) {
                if let (Some(resources), Some(node)) = (&mut self.allocated_resources, relations.node_address) {
                    resources.shared.set_host_ip(node);
                }
                self.next_allocation = relations.next_allocation;
                self.followup_eval_id_alias.clone_from(&relations.followup_eval_id);
                self.followup_eval_id = relations.followup_eval_id;
                self.reschedule_tracker = relations.reschedule_tracker;
                self.preempted_by_allocation = relations.preempted_by_allocation;
            }

            /// Call this after `set_relations`.
            fn describe_as_nomad(&mut self, alloc: &ModelAlloc) {
                self.client_description = descriptions::client_status(alloc).to_owned();
                self.desired_description = descriptions::stop_reason(&alloc.desired_description).to_owned();
                if !self.preempted_by_allocation.is_empty() {
                    self.desired_status = "evict".to_owned();
                    self.desired_description = format!("Preempted by alloc ID {}", self.preempted_by_allocation);
                } else if alloc.client == ClientStatus::Failed
                    && alloc.desired == model::DesiredStatus::Run
                    && !self.next_allocation.is_empty()
                {
                    self.desired_status = model::DesiredStatus::Stop.as_str().to_owned();
                    self.desired_description = descriptions::RESCHEDULED.to_owned();
                }
                if let Some(resources) = &mut self.allocated_resources {
                    resources.shared.use_requested_targets(alloc);
                }
            }
        }
    };
}

shared_methods!(Allocation);
shared_methods!(AllocationListStub);

impl Allocation {
    /// With `is_compatible`, descriptions and task events have Nomad's words.
    pub fn new(alloc: &ModelAlloc, relations: AllocRelations, is_compatible: bool) -> Self {
        let mut converted = Self::from(alloc);
        converted.set_relations(relations);
        if is_compatible {
            converted.describe_as_nomad(alloc);
            task_state::describe_as_nomad(&mut converted.task_states, alloc);
        }
        let networks = converted.allocated_resources.as_ref().and_then(|resources| resources.shared.networks.clone());
        converted.shared_resources.networks.clone_from(&networks);
        converted.resources.networks = networks;
        converted
    }
}

impl AllocationListStub {
    /// As [`Allocation::new`].
    pub fn new(alloc: &ModelAlloc, relations: AllocRelations, is_compatible: bool) -> Self {
        let mut converted = Self::from(alloc);
        converted.set_relations(relations);
        if is_compatible {
            converted.describe_as_nomad(alloc);
            converted.task_states.iter_mut().for_each(|states| task_state::describe_as_nomad(states, alloc));
        }
        converted
    }
}

fn desired_transition(alloc: &ModelAlloc) -> DesiredTransition {
    let migrates = descriptions::stop_reason(&alloc.desired_description) == descriptions::MIGRATING;
    DesiredTransition {
        migrate: migrates.then_some(true),
        no_shutdown_delay: alloc.no_shutdown_delay.then_some(true),
        ..DesiredTransition::default()
    }
}

fn deployment_status(alloc: &ModelAlloc) -> Option<AllocDeploymentStatus> {
    alloc.deployment.as_ref().map(|deployment| AllocDeploymentStatus {
        healthy: deployment.healthy,
        timestamp: rfc3339(deployment.changed_at),
        canary: deployment.canary,
        modify_index: alloc.modified_at_index.0,
    })
}

/// `None` until the node has reported. An allocation on the host's network has neither interface nor address.
fn network_status(alloc: &ModelAlloc) -> Option<AllocNetworkStatus> {
    let Some(address) = alloc.address else { return (!alloc.task_states.is_empty()).then(Default::default) };
    let network = alloc.task_group().and_then(|group| group.network.as_ref());
    let dns = network.and_then(|network| serde_json::to_value(crate::job::NetworkResource::from(network).dns).ok());
    Some(AllocNetworkStatus { interface_name: "eth0".to_owned(), address: address.to_string(), dns })
}

fn task_states(alloc: &ModelAlloc) -> BTreeMap<String, TaskState> {
    let state = |(name, state): (&String, _)| {
        (name.clone(), TaskState::new(state, tasks_of(alloc).find(|task| task.name == *name)))
    };
    alloc.task_states.iter().map(state).collect_map()
}
