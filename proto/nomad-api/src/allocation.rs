//! Allocations in the JSON form of Nomad's API.

use crate::AllocationMetric;
use crate::job::{Job, NetworkResource, Port};
use crate::replies::AllocDeploymentStatus;
use crate::time::rfc3339;
use model::Allocation as ModelAlloc;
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
        task_resources: BTreeMap<String, LegacyResources>,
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
        deployment_status: Option<AllocDeploymentStatus>,
        network_status: Option<AllocNetworkStatus>,
        reschedule_tracker: Option<RescheduleTracker>,
        followup_eval_id: String,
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
        client_status: String,
        client_description: String,
        task_states: BTreeMap<String, TaskState>,
        deployment_status: Option<AllocDeploymentStatus>,
        reschedule_tracker: Option<RescheduleTracker>,
        preempted_allocations: Option<Vec<String>>,
        preempted_by_allocation: String,
        followup_eval_id: String,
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
    }
}

api_struct! {
    LegacyResources {
        #[serde(rename = "CPU")]
        cpu: u64,
        #[serde(rename = "MemoryMB")]
        memory_mb: u64,
        #[serde(rename = "DiskMB")]
        disk_mb: u64,
        /// Always 0. Clients of older versions of Nomad read it without checking whether it is there.
        #[serde(rename = "IOPS")]
        iops: u64,
    }
}

api_struct! {
    RescheduleTracker {
        events: Vec<serde_json::Value>,
    }
}

api_struct! {
    AllocatedResources {
        tasks: BTreeMap<String, AllocatedTaskResources>,
        shared: AllocatedSharedResources,
    }
}

api_struct! {
    AllocatedTaskResources {
        cpu: AllocatedCpu,
        memory: AllocatedMemory,
        devices: Vec<AllocatedDevice>,
    }
}

api_struct! {
    AllocatedCpu {
        cpu_shares: u64,
        reserved_cores: Option<Vec<u16>>,
    }
}

api_struct! {
    AllocatedDevice {
        vendor: String,
        #[serde(rename = "Type")]
        kind: String,
        name: String,
        #[serde(rename = "DeviceIDs")]
        device_ids: Vec<String>,
    }
}

api_struct! {
    AllocatedMemory {
        #[serde(rename = "MemoryMB")]
        memory_mb: u64,
        #[serde(rename = "MemoryMaxMB")]
        memory_max_mb: i64,
    }
}

api_struct! {
    AllocatedSharedResources {
        #[serde(rename = "DiskMB")]
        disk_mb: u64,
        networks: Option<Vec<NetworkResource>>,
        ports: Vec<PortMapping>,
    }
}

api_struct! {
    PortMapping {
        label: String,
        value: u16,
        to: u16,
        #[serde(rename = "HostIP")]
        host_ip: String,
    }
}

api_struct! {
    TaskState {
        state: String,
        failed: bool,
        restarts: u32,
        last_restart: Option<String>,
        started_at: Option<String>,
        finished_at: Option<String>,
        events: Vec<TaskEvent>,
    }
}

api_struct! {
    TaskEvent {
        #[serde(rename = "Type")]
        kind: String,
        time: u64,
        display_message: String,
        message: String,
        details: BTreeMap<String, String>,
        exit_code: i32,
        signal: i32,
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
            resources: legacy_resources(alloc),
            task_resources: tasks_of(alloc)
                .map(|task| (task.name.clone(), legacy_task_resources(alloc, task)))
                .collect(),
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
    /// Sets the node's address as the host IP of the allocation's ports.
    pub fn on(mut self, node: IpAddr) -> Self {
        self.allocated_resources.iter_mut().for_each(|resources| resources.shared.set_host_ip(node));
        self
    }
}

impl AllocationListStub {
    /// As [`Allocation::on`].
    pub fn on(mut self, node: IpAddr) -> Self {
        self.allocated_resources.iter_mut().for_each(|resources| resources.shared.set_host_ip(node));
        self
    }
}

impl AllocatedSharedResources {
    fn set_host_ip(&mut self, node: IpAddr) {
        let unset = self.ports.iter_mut().filter(|port| port.host_ip.is_empty());
        unset.for_each(|port| port.host_ip = node.to_string());
        for network in self.networks.iter_mut().flatten() {
            network.others.insert("IP".to_owned(), node.to_string().into());
        }
    }
}

fn deployment_status(deployment: &model::AllocDeployment) -> AllocDeploymentStatus {
    AllocDeploymentStatus {
        healthy: deployment.healthy,
        timestamp: rfc3339(deployment.changed_at),
        canary: deployment.canary,
        modify_index: 0,
    }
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

fn legacy_task_resources(alloc: &ModelAlloc, task: &model::Task) -> LegacyResources {
    LegacyResources { cpu: alloc.cpu_mhz_of(task), memory_mb: task.resources.memory_mb, ..LegacyResources::default() }
}

fn legacy_resources(alloc: &ModelAlloc) -> LegacyResources {
    let per_task = || tasks_of(alloc).map(|task| legacy_task_resources(alloc, task));
    LegacyResources {
        cpu: per_task().map(|task| task.cpu).sum(),
        memory_mb: per_task().map(|task| task.memory_mb).sum(),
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
    if let Some(allocated) = port.label.as_deref().and_then(|label| alloc.port(label)) {
        port.value = Some(i64::from(allocated.host_port));
        port.to = Some(i64::from(allocated.to));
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
