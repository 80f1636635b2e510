//! The resources and ports of an allocation.

use crate::job::{NetworkResource, Port};
use model::Allocation as ModelAlloc;
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::net::IpAddr;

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
        cores: u64,
        #[serde(rename = "MemoryMaxMB")]
        memory_max_mb: i64,
        networks: Option<Vec<NetworkResource>>,
        /// Always `None`: devices are listed with the newer form of the resources.
        devices: Option<Vec<AllocatedDevice>>,
    }
}

api_struct! {
    AllocatedResources {
        tasks: BTreeMap<String, AllocatedTaskResources>,
        task_lifecycles: BTreeMap<String, Option<AllocatedLifecycle>>,
        shared: AllocatedSharedResources,
    }
}

api_struct! {
    AllocatedLifecycle {
        hook: String,
        sidecar: bool,
    }
}

api_struct! {
    AllocatedTaskResources {
        cpu: AllocatedCpu,
        memory: AllocatedMemory,
        devices: Vec<AllocatedDevice>,
        /// Always `None`: networks belong to the group.
        networks: Option<Vec<NetworkResource>>,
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

impl AllocatedSharedResources {
    pub(super) fn set_host_ip(&mut self, node: IpAddr) {
        let unset = self.ports.iter_mut().filter(|port| port.host_ip.is_empty());
        unset.for_each(|port| port.host_ip = node.to_string());
        for network in self.networks.iter_mut().flatten() {
            network.others.insert("IP".to_owned(), node.to_string().into());
        }
    }

    /// Reports `To` as the job has it, which is 0 for a port that is not mapped.
    pub(super) fn use_requested_targets(&mut self, alloc: &ModelAlloc) {
        let Some(network) = alloc.task_group().and_then(|group| group.network.as_ref()) else { return };
        let requested = NetworkResource::from(network);
        let requested = requested.dynamic_ports.iter().chain(&requested.reserved_ports).flatten();
        for label in requested.filter(|port| port.to.unwrap_or(0) == 0).filter_map(|port| port.label.as_ref()) {
            self.ports.iter_mut().filter(|port| port.label == *label).for_each(|port| port.to = 0);
            for network in self.networks.iter_mut().flatten() {
                let ports = network.dynamic_ports.iter_mut().chain(network.reserved_ports.iter_mut()).flatten();
                ports.filter(|port| port.label.as_ref() == Some(label)).for_each(|port| port.to = Some(0));
            }
        }
    }
}

pub(super) fn tasks_of(alloc: &ModelAlloc) -> impl Iterator<Item = &model::Task> {
    alloc.task_group().into_iter().flat_map(|group| &group.tasks)
}

pub(super) fn legacy_task_resources(alloc: &ModelAlloc, task: &model::Task) -> LegacyResources {
    let cores = alloc.grants.as_ref().and_then(|grants| grants.cores_of(&task.name));
    LegacyResources {
        cpu: alloc.cpu_mhz_of(task),
        cores: cores.map_or(0, |cores| cores.len() as u64),
        memory_mb: task.resources.memory_mb,
        memory_max_mb: task.resources.memory_max_signed(),
        ..LegacyResources::default()
    }
}

pub(super) fn legacy_resources(alloc: &ModelAlloc) -> LegacyResources {
    let per_task = || tasks_of(alloc).map(|task| legacy_task_resources(alloc, task));
    let limit = |task: LegacyResources| task.memory_max_mb.max(i64::try_from(task.memory_mb).unwrap_or(i64::MAX));
    LegacyResources {
        cores: per_task().map(|task| task.cores).sum(),
        memory_max_mb: per_task().map(limit).fold(0, i64::saturating_add),
        cpu: per_task().map(|task| task.cpu).sum(),
        memory_mb: per_task().map(|task| task.memory_mb).sum(),
        ..legacy_shared_resources(alloc)
    }
}

/// What the tasks share. The networks are set with the node's address.
pub(super) fn legacy_shared_resources(alloc: &ModelAlloc) -> LegacyResources {
    LegacyResources { disk_mb: alloc.task_group().map_or(0, |group| group.disk_mb), ..LegacyResources::default() }
}

pub(super) fn allocated_resources(alloc: &ModelAlloc) -> AllocatedResources {
    let group = alloc.task_group();
    let tasks = tasks_of(alloc).map(|task| (task.name.clone(), task_resources(alloc, task)));
    let networks = group.and_then(|group| group.network.as_ref()).map(|network| vec![placed_network(alloc, network)]);
    let shared = AllocatedSharedResources {
        disk_mb: group.map_or(0, |group| group.disk_mb),
        networks,
        ports: alloc.ports.iter().map(PortMapping::from).collect(),
    };
    let lifecycles = tasks_of(alloc).map(|task| {
        let lifecycle =
            task.lifecycle.map(|of| AllocatedLifecycle { hook: of.hook.as_str().to_owned(), sidecar: of.sidecar });
        (task.name.clone(), lifecycle)
    });
    AllocatedResources { tasks: tasks.collect_map(), task_lifecycles: lifecycles.collect_map(), shared }
}

/// The group's network, with the ports that were assigned.
fn placed_network(alloc: &ModelAlloc, network: &model::Network) -> NetworkResource {
    let mut placed = NetworkResource::from(network);
    // Nomad sets these only for the networks of nodes, but always has the fields.
    let unset = [("Device", "".into()), ("CIDR", "".into()), ("MBits", 0.into())];
    placed.others.extend(unset.map(|(name, value): (&str, serde_json::Value)| (name.to_owned(), value)));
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
        networks: None,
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
