//! Answers of the API about nodes, allocations, evaluations, services and servers.

use super::diff::JobDiff;
use super::job::{Job, NetworkResource, Port};
use ipnet::IpNet;
use model::{Allocation as ModelAlloc, Node as ModelNode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

macro_rules! view {
    ($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $type,)*
        }
    };
}

view!(
    /// `PUT /v1/jobs` and `/v1/job/<id>`.
    JobRegisterRequest {
    job: Option<Job>,
    enforce_index: bool,
    job_modify_index: u64,
    preserve_counts: bool,
    /// Of the evaluation; 0: that of the job.
    eval_priority: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    submission: Option<JobSubmission>,
});
view!(JobSubmission {
    source: String,
    format: String,
    /// The files with values of its variables.
    variables: String,
    variable_flags: Option<BTreeMap<String, String>>,
});
view!(JobRegisterResponse {
    #[serde(rename = "EvalID")]
    eval_id: String,
    eval_create_index: u64,
    job_modify_index: u64,
    warnings: String,
    index: u64,
    last_contact: u64,
    known_leader: bool,
});
view!(
    /// `PUT /v1/job/<id>/plan`.
    JobPlanRequest { job: Option<Job>, diff: bool, preserve_counts: bool, });
view!(JobPlanResponse {
    annotations: PlanAnnotations,
    #[serde(rename = "FailedTGAllocs")]
    failed_tg_allocs: Option<BTreeMap<String, AllocationMetric>>,
    created_evals: Vec<Evaluation>,
    diff: Option<JobDiff>,
    job_modify_index: u64,
    next_periodic_launch: Option<String>,
    warnings: String,
    /// Not in Nomad; requested with `scores=true`: how well every node suits each group.
    node_scores: Option<serde_json::Value>,
});
view!(PlanAnnotations {
    #[serde(rename = "DesiredTGUpdates")]
    desired_tg_updates: BTreeMap<String, DesiredUpdates>,
    preempted_allocs: Vec<AllocationListStub>,
});
view!(DesiredUpdates {
    ignore: u32,
    place: u32,
    migrate: u32,
    stop: u32,
    in_place_update: u32,
    destructive_update: u32,
    canary: u32,
    preemptions: u32,
});
view!(
    /// `PUT /v1/job/<id>/scale`.
    JobScaleRequest {
    count: Option<i64>,
    target: BTreeMap<String, String>,
    message: String,
    /// An autoscaler reports an error; the count does not change.
    error: bool,
    meta: Option<serde_json::Map<String, serde_json::Value>>,
});
view!(
    /// `PUT /v1/job/<id>/revert`.
    JobRevertRequest {
    #[serde(rename = "JobID")]
    job_id: String,
    job_version: u64,
    enforce_prior_version: Option<u64>,
});
view!(
    /// `PUT /v1/node/<id>/drain`. Without a `DrainSpec`, the drain ends.
    NodeDrainRequest { drain_spec: Option<DrainSpec>, mark_eligible: bool, meta: Option<BTreeMap<String, String>>, });
view!(
    /// Nanoseconds; 0: no deadline, -1: drain at once.
    DrainSpec { deadline: i64, ignore_system_jobs: bool, });
view!(
    /// `PUT /v1/node/<id>/eligibility`.
    NodeEligibilityRequest { eligibility: String, });
view!(
    /// `PUT /v1/deployment/promote/<id>`.
    DeploymentPromoteRequest { all: bool, groups: Option<Vec<String>>, });
view!(
    /// `PUT /v1/deployment/pause/<id>`.
    DeploymentPauseRequest { pause: bool, });
view!(
    /// `PUT /v1/deployment/allocation-health/<id>`.
    DeploymentHealthRequest {
    #[serde(rename = "HealthyAllocationIDs")]
    healthy_allocation_ids: Option<Vec<String>>,
    #[serde(rename = "UnhealthyAllocationIDs")]
    unhealthy_allocation_ids: Option<Vec<String>>,
});
view!(
    /// The answer to a change of a deployment.
    DeploymentUpdateResponse {
    #[serde(rename = "EvalID")]
    eval_id: String,
    eval_create_index: u64,
    deployment_modify_index: u64,
    reverted_job_version: Option<u64>,
});
view!(JobDeregisterResponse {
    #[serde(rename = "EvalID")]
    eval_id: String,
    eval_create_index: u64,
    job_modify_index: u64,
    index: u64,
    last_contact: u64,
    known_leader: bool,
});
view!(
    /// `PUT /v1/jobs/parse`.
    JobsParseRequest {
    #[serde(rename = "JobHCL")]
    job_hcl: String,
    canonicalize: bool,
    variables: String,
});
view!(JobListStub {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "ParentID")]
    parent_id: String,
    name: String,
    namespace: String,
    datacenters: Vec<String>,
    node_pool: String,
    #[serde(rename = "Type")]
    kind: String,
    priority: i64,
    periodic: bool,
    parameterized_job: bool,
    stop: bool,
    status: String,
    status_description: String,
    version: u64,
    job_summary: Option<JobSummary>,
    create_index: u64,
    modify_index: u64,
    job_modify_index: u64,
    submit_time: u64,
    meta: Option<BTreeMap<String, String>>,
});
view!(JobSummary {
    #[serde(rename = "JobID")]
    job_id: String,
    namespace: String,
    summary: BTreeMap<String, TaskGroupSummary>,
    children: JobChildrenSummary,
    create_index: u64,
    modify_index: u64,
    /// Not in Nomad; for periodic jobs.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_periodic_launch: Option<String>,
});
view!(JobChildrenSummary { pending: i64, running: i64, dead: i64 });
view!(TaskGroupSummary {
    queued: u32,
    complete: u32,
    failed: u32,
    running: u32,
    starting: u32,
    lost: u32,
    unknown: u32,
});
view!(Evaluation {
    #[serde(rename = "ID")]
    id: String,
    priority: i64,
    #[serde(rename = "Type")]
    kind: String,
    triggered_by: String,
    namespace: String,
    #[serde(rename = "JobID")]
    job_id: String,
    job_modify_index: u64,
    #[serde(rename = "NodeID")]
    node_id: String,
    #[serde(rename = "DeploymentID")]
    deployment_id: String,
    status: String,
    status_description: String,
    wait: u64,
    next_eval: String,
    previous_eval: String,
    blocked_eval: String,
    #[serde(rename = "FailedTGAllocs")]
    failed_tg_allocs: Option<BTreeMap<String, AllocationMetric>>,
    class_eligibility: Option<BTreeMap<String, bool>>,
    quota_limit_reached: String,
    queued_allocations: BTreeMap<String, u32>,
    snapshot_index: u64,
    create_index: u64,
    modify_index: u64,
    create_time: u64,
    modify_time: u64,
});
view!(AllocationMetric {
    nodes_evaluated: u32,
    nodes_filtered: u32,
    nodes_in_pool: u32,
    nodes_available: BTreeMap<String, u32>,
    class_filtered: Option<BTreeMap<String, u32>>,
    constraint_filtered: Option<BTreeMap<String, u32>>,
    nodes_exhausted: u32,
    class_exhausted: Option<BTreeMap<String, u32>>,
    dimension_exhausted: Option<BTreeMap<String, u32>>,
    /// The exceeded limits of the namespace's quota.
    quota_exhausted: Option<Vec<String>>,
    coalesced_failures: u32,
    allocation_time: u64,
    score_meta_data: Option<Vec<NodeScoreMeta>>,
});
view!(NodeScoreMeta {
    #[serde(rename = "NodeID")]
    node_id: String,
    scores: BTreeMap<String, f64>,
    norm_score: f64,
});
view!(Allocation {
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
    resources: PlainResources,
    task_resources: BTreeMap<String, PlainResources>,
    allocated_resources: Option<AllocatedResources>,
    desired_status: String,
    desired_description: String,
    client_status: String,
    client_description: String,
    task_states: BTreeMap<String, TaskState>,
    previous_allocation: String,
    next_allocation: String,
    #[serde(rename = "DeploymentID")]
    deployment_id: String,
    deployment_status: Option<serde_json::Value>,
    network_status: Option<AllocNetworkStatus>,
    reschedule_tracker: Option<RescheduleTracker>,
    followup_eval_id: String,
    /// Why the allocation was placed there. `None` for allocations from before this was recorded.
    metrics: Option<AllocationMetric>,
    create_index: u64,
    modify_index: u64,
    alloc_modify_index: u64,
    create_time: u64,
    modify_time: u64,
});
view!(AllocationListStub {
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
    client_status: String,
    client_description: String,
    task_states: BTreeMap<String, TaskState>,
    deployment_status: Option<serde_json::Value>,
    reschedule_tracker: Option<RescheduleTracker>,
    preempted_allocations: Option<Vec<String>>,
    preempted_by_allocation: String,
    followup_eval_id: String,
    create_index: u64,
    modify_index: u64,
    create_time: u64,
    modify_time: u64,
});
view!(AllocNetworkStatus { interface_name: String, address: String });
view!(PlainResources {
    #[serde(rename = "CPU")]
    cpu: u64,
    #[serde(rename = "MemoryMB")]
    memory_mb: u64,
    #[serde(rename = "DiskMB")]
    disk_mb: u64,
    /// Always 0. Clients of older versions of Nomad read it without checking whether it is there.
    #[serde(rename = "IOPS")]
    iops: u64,
});
view!(RescheduleTracker { events: Vec<serde_json::Value>, });
view!(AllocatedResources {
    tasks: BTreeMap<String, AllocatedTaskResources>,
    shared: AllocatedSharedResources,
});
view!(AllocatedTaskResources { cpu: AllocatedCpu, memory: AllocatedMemory, devices: Vec<AllocatedDevice> });
view!(AllocatedCpu { cpu_shares: u64, reserved_cores: Option<Vec<u16>> });
view!(AllocatedDevice {
    vendor: String,
    #[serde(rename = "Type")]
    kind: String,
    name: String,
    #[serde(rename = "DeviceIDs")]
    device_ids: Vec<String>,
});
view!(AllocatedMemory {
    #[serde(rename = "MemoryMB")]
    memory_mb: u64,
    #[serde(rename = "MemoryMaxMB")]
    memory_max_mb: i64,
});
view!(AllocatedSharedResources {
    #[serde(rename = "DiskMB")]
    disk_mb: u64,
    networks: Option<Vec<NetworkResource>>,
    ports: Vec<PortMapping>,
});
view!(PortMapping {
    label: String,
    value: u16,
    to: u16,
    #[serde(rename = "HostIP")]
    host_ip: String,
});
view!(TaskState {
    state: String,
    failed: bool,
    restarts: u32,
    last_restart: Option<String>,
    started_at: Option<String>,
    finished_at: Option<String>,
    events: Vec<TaskEvent>,
});
view!(TaskEvent {
    #[serde(rename = "Type")]
    kind: String,
    time: u64,
    display_message: String,
    message: String,
    details: BTreeMap<String, String>,
    exit_code: i32,
    signal: i32,
});
view!(NodeListStub {
    #[serde(rename = "ID")]
    id: String,
    address: String,
    attributes: Option<BTreeMap<String, String>>,
    datacenter: String,
    name: String,
    node_class: String,
    node_pool: String,
    version: String,
    drain: bool,
    scheduling_eligibility: String,
    status: String,
    /// As [`Node::mesh_status`].
    mesh_status: String,
    status_description: String,
    drivers: BTreeMap<String, DriverInfo>,
    /// Only included on request.
    #[serde(skip_serializing_if = "Option::is_none")]
    node_resources: Option<NodeResources>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reserved_resources: Option<NodeReservedResources>,
    create_index: u64,
    modify_index: u64,
});
view!(DriverInfo { detected: bool, healthy: bool, health_description: String });
view!(Node {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    datacenter: String,
    node_class: String,
    node_pool: String,
    #[serde(rename = "HTTPAddr")]
    http_addr: String,
    attributes: BTreeMap<String, String>,
    meta: BTreeMap<String, String>,
    drivers: BTreeMap<String, DriverInfo>,
    /// As [`Allocation::resources`].
    resources: PlainResources,
    node_resources: NodeResources,
    reserved_resources: NodeReservedResources,
    host_volumes: BTreeMap<String, HostVolumeInfo>,
    host_networks: BTreeMap<String, HostNetworkInfo>,
    #[serde(rename = "CSINodePlugins")]
    csi_node_plugins: BTreeMap<String, StoragePlugin>,
    #[serde(rename = "CSIControllerPlugins")]
    csi_controller_plugins: BTreeMap<String, StoragePlugin>,
    drain: bool,
    drain_strategy: Option<serde_json::Value>,
    last_drain: Option<serde_json::Value>,
    scheduling_eligibility: String,
    status: String,
    /// Not in Nomad: the status by our own names, one of which (`suspect`) Nomad's clients do not know.
    mesh_status: String,
    status_description: String,
    status_updated_at: u64,
    create_index: u64,
    modify_index: u64,
});
view!(NodeResources {
    cpu: NodeCpu,
    memory: NodeMemory,
    disk: NodeDisk,
    devices: Vec<NodeDevice>,
    node_networks: Vec<NodeNetwork>,
    min_dynamic_port: u16,
    max_dynamic_port: u16,
});
view!(
    /// An interface of the node with the addresses at which jobs may have ports.
    NodeNetwork { mode: String, device: String, addresses: Vec<NodeNetworkAddress>, });
view!(NodeNetworkAddress {
    family: String,
    /// The name of the host network.
    alias: String,
    address: String,
    reserved_ports: String,
});
view!(NodeCpu { cpu_shares: u64, total_cpu_cores: u64, reservable_cpu_cores: Vec<u16> });
view!(NodeDevice {
    vendor: String,
    #[serde(rename = "Type")]
    kind: String,
    name: String,
    instances: Vec<NodeDeviceInstance>,
    attributes: BTreeMap<String, DeviceAttribute>,
});
view!(NodeDeviceInstance {
    #[serde(rename = "ID")]
    id: String,
    healthy: bool,
});
view!(DeviceAttribute {
    #[serde(rename = "String")]
    text: String,
});
view!(HostVolumeInfo { path: String, read_only: bool });
view!(HostNetworkInfo {
    name: String,
    /// The address as a range.
    #[serde(rename = "CIDR")]
    cidr: String,
    interface: String,
    reserved_ports: String,
});
view!(StoragePlugin {
    #[serde(rename = "PluginID")]
    plugin_id: String,
    provider: String,
    healthy: bool,
});
view!(NodeMemory {
    #[serde(rename = "MemoryMB")]
    memory_mb: u64,
});
view!(NodeDisk {
    #[serde(rename = "DiskMB")]
    disk_mb: u64,
});
view!(
    /// Always zero: nodes do not advertise what they reserve for themselves, so there is nothing to subtract.
    NodeReservedResources {
    cpu: ReservedCpu,
    memory: NodeMemory,
    disk: NodeDisk,
    networks: ReservedNetworks,
});
view!(ReservedCpu { cpu_shares: u64 });
view!(ReservedNetworks { reserved_host_ports: String });
view!(
    /// `GET /v1/services`: one entry per namespace.
    ServiceRegistrationListStub { namespace: String, services: Vec<ServiceStub>, });
view!(ServiceStub {
    service_name: String,
    tags: Vec<String>,
    /// Not in Nomad: the worst health of its instances.
    mesh_status: String,
});
view!(
    /// `GET /v1/agent/members`.
    AgentMembers {
    server_name: String,
    server_region: String,
    #[serde(rename = "ServerDC")]
    server_dc: String,
    members: Vec<AgentMember>,
    /// The level that the cluster uses. Each member's tag has the highest one that it knows.
    mesh_feature_level: u32,
});
view!(AgentMember {
    name: String,
    addr: String,
    port: u16,
    tags: BTreeMap<String, String>,
    status: String,
    protocol_min: u8,
    protocol_max: u8,
    protocol_cur: u8,
    delegate_min: u8,
    delegate_max: u8,
    delegate_cur: u8,
});
view!(RaftConfiguration { servers: Vec<RaftServer>, index: u64, });
view!(RaftServer {
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: String,
    leader: bool,
    voter: bool,
    raft_protocol: String,
});

view!(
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
    task_groups: BTreeMap<String, DeploymentState>,
    status: String,
    status_description: String,
    create_index: u64,
    modify_index: u64,
    create_time: u64,
    modify_time: u64,
});
view!(DeploymentState {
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
});

impl From<&model::Deployment> for Deployment {
    fn from(deployment: &model::Deployment) -> Self {
        let groups = deployment.groups.iter().map(|(name, group)| (name.clone(), group.into()));
        Self {
            id: deployment.id.to_string(),
            namespace: deployment.job_id.namespace().to_owned(),
            job_id: deployment.job_id.name().to_owned(),
            job_version: deployment.job_version,
            job_modify_index: deployment.job_indices.modified.0,
            job_spec_modify_index: deployment.job_indices.job_modified.0,
            job_create_index: deployment.job_indices.created.0,
            task_groups: groups.collect(),
            status: deployment.status.as_str().to_owned(),
            status_description: deployment.status_description.clone(),
            create_index: deployment.created_at_index.0,
            modify_index: deployment.modified_at_index.0,
            create_time: deployment.created_at.0,
            modify_time: deployment.modified_at.0,
            is_multiregion: false,
        }
    }
}

impl From<&model::DeploymentGroup> for DeploymentState {
    fn from(group: &model::DeploymentGroup) -> Self {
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

impl From<&model::PlacementFailure> for AllocationMetric {
    fn from(failure: &model::PlacementFailure) -> Self {
        Self {
            quota_exhausted: failure.over_quota.as_ref().map(|over| over.limits.clone()),
            coalesced_failures: failure.coalesced,
            ..(&failure.nodes).into()
        }
    }
}

impl From<&model::PlacementMetrics> for AllocationMetric {
    fn from(metrics: &model::PlacementMetrics) -> Self {
        let score = |node: &model::NodeScore| NodeScoreMeta {
            node_id: node.node_id.to_string(),
            scores: node.parts.iter().map(|(part, score)| (part.as_str().to_owned(), score.as_f64())).collect(),
            norm_score: node.mean(),
        };
        Self { score_meta_data: Some(metrics.scores.iter().map(score).collect()), ..(&metrics.nodes).into() }
    }
}

impl From<&model::NodeCounts> for AllocationMetric {
    fn from(nodes: &model::NodeCounts) -> Self {
        Self {
            nodes_evaluated: nodes.evaluated,
            nodes_filtered: nodes.filtered,
            nodes_exhausted: nodes.exhausted,
            class_filtered: Some(nodes.classes_filtered.clone()),
            constraint_filtered: Some(nodes.constraints_filtered.clone()),
            class_exhausted: Some(nodes.classes_exhausted.clone()),
            dimension_exhausted: Some(nodes.dimensions_exhausted.clone()),
            ..Self::default()
        }
    }
}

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
            job: Some(alloc.job.as_ref().into()),
            task_group: alloc.group.clone(),
            resources: plain_resources(alloc),
            task_resources: tasks_of(alloc).map(|task| (task.name.clone(), plain_of_task(alloc, task))).collect(),
            allocated_resources: Some(allocated_resources(alloc)),
            desired_status: alloc.desired.as_str().to_owned(),
            desired_description: alloc.desired_description.clone(),
            client_status: alloc.client.as_str().to_owned(),
            client_description: alloc.client_description.clone(),
            task_states: task_states(alloc),
            previous_allocation: alloc.previous.map(|id| id.to_string()).unwrap_or_default(),
            deployment_id: alloc.deployment.as_ref().map(|part| part.id.to_string()).unwrap_or_default(),
            deployment_status: alloc.deployment.as_ref().map(deployment_status),
            network_status: alloc.address.map(network_status),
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
            client_status: alloc.client.as_str().to_owned(),
            client_description: alloc.client_description.clone(),
            task_states: task_states(alloc),
            deployment_status: alloc.deployment.as_ref().map(deployment_status),
            create_index: alloc.created_at_index.0,
            modify_index: alloc.modified_at_index.0,
            create_time: alloc.created_at.0,
            modify_time: alloc.modified_at.0,
            ..Self::default()
        }
    }
}

impl Allocation {
    /// Adds the address of the allocation's node, at which its ports are.
    pub fn on(mut self, node: IpAddr) -> Self {
        self.allocated_resources.iter_mut().for_each(|resources| resources.shared.fill_in(node));
        self
    }
}

impl AllocationListStub {
    /// As [`Allocation::on`].
    pub fn on(mut self, node: IpAddr) -> Self {
        self.allocated_resources.iter_mut().for_each(|resources| resources.shared.fill_in(node));
        self
    }
}

impl AllocatedSharedResources {
    fn fill_in(&mut self, node: IpAddr) {
        let own = self.ports.iter_mut().filter(|port| port.host_ip.is_empty());
        own.for_each(|port| port.host_ip = node.to_string());
        for network in self.networks.iter_mut().flatten() {
            network.others.insert("IP".to_owned(), node.to_string().into());
        }
    }
}

fn deployment_status(part: &model::AllocDeployment) -> serde_json::Value {
    serde_json::json!({
        "Healthy": part.healthy,
        "Timestamp": rfc3339(part.changed_at),
        "Canary": part.canary,
        "ModifyIndex": 0,
    })
}

fn network_status(address: IpAddr) -> AllocNetworkStatus {
    AllocNetworkStatus { interface_name: "eth0".to_owned(), address: address.to_string() }
}

fn task_states(alloc: &ModelAlloc) -> BTreeMap<String, TaskState> {
    alloc.task_states.iter().map(|(name, state)| (name.clone(), state.into())).collect()
}

fn tasks_of(alloc: &ModelAlloc) -> impl Iterator<Item = &model::Task> {
    alloc.task_group().into_iter().flat_map(|group| &group.tasks)
}

fn plain_of_task(alloc: &ModelAlloc, task: &model::Task) -> PlainResources {
    PlainResources { cpu: alloc.cpu_mhz_of(task), memory_mb: task.resources.memory_mb, ..PlainResources::default() }
}

fn plain_resources(alloc: &ModelAlloc) -> PlainResources {
    let of_tasks = || tasks_of(alloc).map(|task| plain_of_task(alloc, task));
    PlainResources {
        cpu: of_tasks().map(|task| task.cpu).sum(),
        memory_mb: of_tasks().map(|task| task.memory_mb).sum(),
        disk_mb: alloc.task_group().map_or(0, |group| group.disk_mb),
        iops: 0,
    }
}

fn allocated_resources(alloc: &ModelAlloc) -> AllocatedResources {
    let group = alloc.task_group();
    let tasks = tasks_of(alloc).map(|task| (task.name.clone(), task_resources(alloc, task)));
    let networks = group.and_then(|group| group.network.as_ref()).map(|network| vec![placed_network(alloc, network)]);
    let shared = AllocatedSharedResources {
        disk_mb: group.map_or(0, |group| group.disk_mb),
        networks,
        ports: alloc.ports.iter().map(PortMapping::from).collect(),
    };
    AllocatedResources { tasks: tasks.collect(), shared }
}

/// The group's network, with the ports that were assigned.
fn placed_network(alloc: &ModelAlloc, network: &model::Network) -> NetworkResource {
    let mut placed = NetworkResource::from(network);
    let ports = placed.dynamic_ports.iter_mut().chain(placed.reserved_ports.iter_mut()).flatten();
    for port in ports {
        fill_port(alloc, port);
    }
    placed
}

fn fill_port(alloc: &ModelAlloc, port: &mut Port) {
    if let Some(given) = port.label.as_deref().and_then(|label| alloc.port(label)) {
        port.value = Some(i64::from(given.host_port));
        port.to = Some(i64::from(given.to));
    }
}

fn task_resources(alloc: &ModelAlloc, task: &model::Task) -> AllocatedTaskResources {
    let cores = alloc.grants.as_ref().and_then(|grants| grants.cores_of(&task.name));
    let devices = alloc.grants.iter().flat_map(|grants| grants.devices_of(&task.name));
    let resources = task.resources;
    AllocatedTaskResources {
        cpu: AllocatedCpu {
            cpu_shares: alloc.cpu_mhz_of(task),
            reserved_cores: cores.map(|cores| cores.iter().copied().collect()),
        },
        memory: AllocatedMemory { memory_mb: resources.memory_mb, memory_max_mb: resources.memory_max_signed() },
        devices: devices.map(AllocatedDevice::from).collect(),
    }
}

impl From<&model::GrantedDevice> for AllocatedDevice {
    fn from(granted: &model::GrantedDevice) -> Self {
        Self {
            vendor: granted.device.vendor.clone(),
            kind: granted.device.kind.clone(),
            name: granted.device.model.clone(),
            device_ids: granted.units.iter().cloned().collect(),
        }
    }
}

impl From<&model::AllocatedPort> for PortMapping {
    fn from(port: &model::AllocatedPort) -> Self {
        let host_ip = port.address.map(|address| address.to_string()).unwrap_or_default();
        Self { label: port.label.clone(), value: port.host_port, to: port.to, host_ip }
    }
}

impl From<&model::TaskState> for TaskState {
    fn from(state: &model::TaskState) -> Self {
        Self {
            state: state.phase.as_str().to_owned(),
            failed: state.failed,
            restarts: state.restarts,
            last_restart: rfc3339(state.last_restart),
            started_at: rfc3339(state.started_at),
            finished_at: rfc3339(state.finished_at),
            events: state.events.iter().map(TaskEvent::from).collect(),
        }
    }
}

impl From<&model::TaskEvent> for TaskEvent {
    fn from(event: &model::TaskEvent) -> Self {
        Self {
            kind: event.kind.clone(),
            time: event.at.0,
            display_message: event.message.clone(),
            message: event.message.clone(),
            details: event.exit.map(exit_details).unwrap_or_default(),
            exit_code: event.exit.map_or(0, |exit| exit.code),
            signal: event.exit.map_or(0, |exit| exit.signal),
        }
    }
}

fn exit_details(exit: model::TaskExit) -> BTreeMap<String, String> {
    let details = [
        ("exit_code", exit.code.to_string()),
        ("signal", exit.signal.to_string()),
        ("oom_killed", exit.out_of_memory.to_string()),
    ];
    details.map(|(name, value)| (name.to_owned(), value)).into()
}

/// A time in UTC as Go formats it; `None` for never.
pub fn rfc3339(at: model::Timestamp) -> Option<String> {
    if at == model::Timestamp::NEVER {
        return None;
    }
    let (secs, nanos) = (at.0 / 1_000_000_000, at.0 % 1_000_000_000);
    let (year, month, day) = civil_date(secs / 86_400);
    let (hour, minute, second) = (secs / 3600 % 24, secs / 60 % 60, secs % 60);
    let fraction = if nanos == 0 { String::new() } else { format!(".{nanos:09}").trim_end_matches('0').to_owned() };
    Some(format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{fraction}Z"))
}

/// Converts days since 1970-01-01 into a date of the Gregorian calendar. Years are counted from the first of
/// March, so that the leap day comes last.
fn civil_date(days: u64) -> (u64, u64, u64) {
    const DAYS_TO_1970_FROM_MARCH_0000: u64 = 719_468;
    let days = days + DAYS_TO_1970_FROM_MARCH_0000;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let march_month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * march_month + 2) / 5 + 1;
    let month = if march_month < 10 { march_month + 3 } else { march_month - 9 };
    (era * 400 + year_of_era + u64::from(month <= 2), month, day)
}

impl From<&ModelNode> for NodeListStub {
    fn from(node: &ModelNode) -> Self {
        Self {
            id: node.id.to_string(),
            address: node.address.to_string(),
            attributes: None,
            datacenter: node.datacenter.clone(),
            name: node.name.clone(),
            node_class: node.class.clone(),
            node_pool: node.pool.clone(),
            version: node.version.clone(),
            drain: node.drain.is_some(),
            scheduling_eligibility: node.eligibility.as_str().to_owned(),
            status: node_status(node.status),
            mesh_status: node.status.as_str().to_owned(),
            status_description: status_description(node.status),
            drivers: drivers(node),
            create_index: node.created_at_index.0,
            modify_index: node.modified_at_index.0,
            ..Self::default()
        }
    }
}

impl From<&ModelNode> for Node {
    fn from(node: &ModelNode) -> Self {
        Self {
            id: node.id.to_string(),
            name: node.name.clone(),
            datacenter: node.datacenter.clone(),
            node_class: node.class.clone(),
            node_pool: node.pool.clone(),
            // With an address, Nomad's clients would try to reach the node before they ask a server for its logs and files.
            http_addr: String::new(),
            attributes: node.attributes.clone(),
            meta: node.meta.clone(),
            drivers: drivers(node),
            resources: PlainResources {
                cpu: node.resources.cpu_mhz,
                memory_mb: node.resources.memory_mb,
                disk_mb: node.resources.disk_mb,
                iops: 0,
            },
            node_resources: node_resources(node),
            reserved_resources: NodeReservedResources::default(),
            host_volumes: node.inventory.volumes.iter().map(|(name, volume)| (name.clone(), volume.into())).collect(),
            host_networks: node.inventory.networks.iter().map(host_network).collect(),
            csi_node_plugins: storage_plugins(node, |plugin| Some(plugin.node.as_ref()?.healthy)),
            csi_controller_plugins: storage_plugins(node, |plugin| Some(plugin.controller?.healthy)),
            drain: node.drain.is_some(),
            drain_strategy: node.drain.as_ref().map(drain_strategy),
            last_drain: node.last_drain.as_deref().map(last_drain),
            scheduling_eligibility: node.eligibility.as_str().to_owned(),
            status: node_status(node.status),
            mesh_status: node.status.as_str().to_owned(),
            status_description: status_description(node.status),
            status_updated_at: node.status_changed_at.0 / 1_000_000_000,
            create_index: node.created_at_index.0,
            modify_index: node.modified_at_index.0,
        }
    }
}

fn drivers(node: &ModelNode) -> BTreeMap<String, DriverInfo> {
    let info = |status: &model::DriverStatus| DriverInfo {
        detected: status.detected,
        healthy: status.healthy,
        health_description: status.description.clone(),
    };
    node.drivers.iter().map(|(name, status)| (name.clone(), info(status))).collect()
}

/// The drain in Nomad's form, where a deadline of zero means none, and a negative one has passed.
fn drain_strategy(drain: &model::Drain) -> serde_json::Value {
    let forced = drain.deadline != model::Timestamp::NEVER && drain.deadline <= drain.started_at;
    let length = i64::try_from(drain.deadline.since(drain.started_at).as_nanos()).unwrap_or(i64::MAX);
    serde_json::json!({
        "Deadline": if forced { -1 } else { length },
        "IgnoreSystemJobs": drain.ignore_system,
        "ForceDeadline": rfc3339(drain.deadline).unwrap_or_else(|| "0001-01-01T00:00:00Z".to_owned()),
        "StartedAt": rfc3339(drain.started_at),
    })
}

fn last_drain(drain: &model::LastDrain) -> serde_json::Value {
    serde_json::json!({
        "StartedAt": rfc3339(drain.started_at),
        "UpdatedAt": rfc3339(drain.updated_at),
        "Status": drain.status.as_str(),
        "Meta": drain.meta,
    })
}

/// Nomad has no status for a suspect node. `disconnected` is the closest: the node has no contact and keeps
/// its allocations.
fn node_status(status: model::NodeStatus) -> String {
    match status {
        model::NodeStatus::Initializing => "initializing",
        model::NodeStatus::Ready => "ready",
        model::NodeStatus::Suspect | model::NodeStatus::Disconnected => "disconnected",
        model::NodeStatus::Down => "down",
    }
    .to_owned()
}

impl Node {
    /// Adds the reason for the node's status.
    pub fn described(mut self, reason: &str) -> Self {
        describe(&mut self.status_description, reason);
        self
    }
}

impl NodeListStub {
    /// As [`Node::described`].
    pub fn described(mut self, reason: &str) -> Self {
        describe(&mut self.status_description, reason);
        self
    }

    /// Adds the node's resources.
    pub fn with_resources(self, node: &ModelNode) -> Self {
        Self {
            node_resources: Some(node_resources(node)),
            reserved_resources: Some(NodeReservedResources::default()),
            ..self
        }
    }

    /// Adds the node's operating system.
    pub fn with_os(self, node: &ModelNode) -> Self {
        let name = node.attributes.get_key_value("os.name").map(|(key, name)| (key.clone(), name.clone()));
        Self { attributes: Some(name.into_iter().collect()), ..self }
    }
}

fn describe(description: &mut String, reason: &str) {
    if !reason.is_empty() {
        *description = reason.to_owned();
    }
}

fn status_description(status: model::NodeStatus) -> String {
    match status {
        model::NodeStatus::Suspect => "suspect: the agent's session is lost; flows and allocations stay".to_owned(),
        model::NodeStatus::Disconnected => "disconnected: neither its agent nor its kernel answers".to_owned(),
        _ => String::new(),
    }
}

fn node_resources(node: &ModelNode) -> NodeResources {
    let (resources, inventory) = (&node.resources, &node.inventory);
    NodeResources {
        cpu: NodeCpu {
            cpu_shares: resources.cpu_mhz,
            total_cpu_cores: inventory.cores.len() as u64,
            reservable_cpu_cores: inventory.cores.iter().copied().collect(),
        },
        memory: NodeMemory { memory_mb: resources.memory_mb },
        disk: NodeDisk { disk_mb: resources.disk_mb },
        devices: inventory.devices.iter().map(|(name, device)| node_device(name, device)).collect(),
        node_networks: node_networks(node),
        min_dynamic_port: *inventory.ports.dynamic.start(),
        max_dynamic_port: *inventory.ports.dynamic.end(),
    }
}

/// The node's own address, which is the network `default`, and those of its host networks, by interface.
fn node_networks(node: &ModelNode) -> Vec<NodeNetwork> {
    let uplink = node.attributes.get("unique.network.interface").map_or("", String::as_str);
    let own = ("default", uplink, node.address, &node.inventory.ports);
    let named = node.inventory.networks.iter();
    let named = named.map(|(name, network)| (name.as_str(), &*network.interface, network.address, &network.ports));
    let mut by_device: BTreeMap<&str, Vec<NodeNetworkAddress>> = BTreeMap::new();
    for (alias, device, address, ports) in [own].into_iter().chain(named) {
        by_device.entry(device).or_default().push(NodeNetworkAddress {
            family: if address.is_ipv4() { "ipv4" } else { "ipv6" }.to_owned(),
            alias: alias.to_owned(),
            address: address.to_string(),
            reserved_ports: ports.reserved_text(),
        });
    }
    let network =
        |(device, addresses): (&str, _)| NodeNetwork { mode: "host".to_owned(), device: device.to_owned(), addresses };
    by_device.into_iter().map(network).collect()
}

fn node_device(name: &model::DeviceName, device: &model::Device) -> NodeDevice {
    let attribute = |(key, text): (&String, &String)| (key.clone(), DeviceAttribute { text: text.clone() });
    NodeDevice {
        vendor: name.vendor.clone(),
        kind: name.kind.clone(),
        name: name.model.clone(),
        instances: device.units.iter().map(|id| NodeDeviceInstance { id: id.clone(), healthy: true }).collect(),
        attributes: device.attributes.iter().map(attribute).collect(),
    }
}

fn storage_plugins(
    node: &ModelNode,
    health: impl Fn(&model::CsiPlugin) -> Option<bool>,
) -> BTreeMap<String, StoragePlugin> {
    let shown = |(id, plugin): (&String, &model::CsiPlugin)| {
        let (plugin_id, provider) = (id.clone(), plugin.provider.clone());
        Some((id.clone(), StoragePlugin { plugin_id, provider, healthy: health(plugin)? }))
    };
    node.inventory.plugins.iter().filter_map(shown).collect()
}

fn host_network((name, network): (&String, &model::HostNetwork)) -> (String, HostNetworkInfo) {
    let info = HostNetworkInfo {
        name: name.clone(),
        cidr: IpNet::from(network.address).to_string(),
        interface: network.interface.clone(),
        reserved_ports: network.ports.reserved_text(),
    };
    (name.clone(), info)
}

impl From<&model::HostVolume> for HostVolumeInfo {
    fn from(volume: &model::HostVolume) -> Self {
        Self { path: volume.path.clone(), read_only: volume.read_only }
    }
}
