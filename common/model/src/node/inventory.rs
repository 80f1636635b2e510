//! Resources of a node that are assigned as a whole: processor cores, devices, host volumes and storage
//! plugins.
//!
//! An allocation's [`Grants`] record which cores and devices the scheduler chose. The catalog checks them,
//! and the node uses them without choosing again.

use crate::alloc::Allocation;
use crate::csi::{self, CsiPlugin};
use crate::job::TaskGroup;
use crate::job::files::{VolumeAccess, VolumeRequest};
use crate::job::placement::DeviceRequest;
use crate::namespace;
use crate::node::Node;
use crate::node::dynamic_volume::OfferedVolume;
use crate::scheduling::capacity::{DYNAMIC_PORTS, Exhausted};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::Hash;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// The resources that a node has to assign.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Inventory {
    /// Cores that tasks may reserve, numbered as in the kernel.
    pub cores: BTreeSet<u16>,
    /// Devices by name.
    pub devices: BTreeMap<DeviceName, Device>,
    /// The host volumes of the node's configuration, by name.
    pub volumes: BTreeMap<String, HostVolume>,
    /// Dynamic host volumes by name. A volume of the configuration hides one of the same name.
    pub dynamic_volumes: BTreeMap<String, OfferedVolume>,
    /// Storage plugins, by the id that volumes refer to.
    pub plugins: BTreeMap<String, CsiPlugin>,
    /// Which ports of the node's own address the scheduler may assign.
    pub ports: NodePorts,
    /// Host networks by the names that jobs use.
    pub networks: BTreeMap<String, HostNetwork>,
}

/// An address of the node that jobs ask for by name, with `host_network`. It may be the node's own.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostNetwork {
    pub interface: String,
    pub address: IpAddr,
    /// Which ports of the address the scheduler may assign. The same for all networks with this address.
    pub ports: NodePorts,
}

/// Which ports of an address the scheduler may assign.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NodePorts {
    /// The range for ports that jobs do not specify.
    pub dynamic: RangeInclusive<u16>,
    /// Ports that no allocation gets, even if its job asks for one. The ranges do not overlap.
    pub reserved: Vec<RangeInclusive<u16>>,
}

impl Default for NodePorts {
    fn default() -> Self {
        Self { dynamic: DYNAMIC_PORTS, reserved: Vec::new() }
    }
}

impl NodePorts {
    pub fn new(dynamic: RangeInclusive<u16>, reserved: &BTreeSet<u16>) -> Self {
        let mut ranges: Vec<RangeInclusive<u16>> = Vec::new();
        for port in reserved {
            match ranges.last_mut().filter(|range| range.end().checked_add(1) == Some(*port)) {
                Some(range) => *range = *range.start()..=*port,
                None => ranges.push(*port..=*port),
            }
        }
        Self { dynamic, reserved: ranges }
    }

    pub fn is_reserved(&self, port: u16) -> bool {
        self.reserved.iter().any(|range| range.contains(&port))
    }

    /// The reserved ports as configuration files have them: `22,8000-8100`.
    pub fn reserved_text(&self) -> String {
        let text = |range: &RangeInclusive<u16>| match (range.start(), range.end()) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
        self.reserved.iter().map(text).collect::<Vec<_>>().join(",")
    }

    /// How many ports of the dynamic range are reserved.
    pub fn dynamic_reserved(&self) -> usize {
        let within = |range: &RangeInclusive<u16>| {
            (*range.start().max(self.dynamic.start())..=*range.end().min(self.dynamic.end())).len()
        };
        self.reserved.iter().map(within).sum()
    }
}

/// Vendor, type and model, such as `nvidia/gpu/1080ti`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceName {
    pub vendor: String,
    pub kind: String,
    pub model: String,
}

/// All devices with the same name.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Device {
    /// Ids of the healthy devices.
    pub units: BTreeSet<String>,
    /// The values of `${device.attr.…}`.
    pub attributes: BTreeMap<String, String>,
}

/// A directory that the node's configuration makes available to tasks.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct HostVolume {
    pub path: String,
    /// Tasks must not write to it.
    pub read_only: bool,
}

/// Why a node's host volumes do not serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unmountable {
    Missing,
    ReadOnly,
    /// The dynamic volume has no capability with the requested access mode.
    AccessMode,
}

/// Cores and devices that an allocation has for itself. Its volumes follow from its group.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Grants {
    /// The capacity of its cores.
    pub cpu_mhz: u64,
    /// Core numbers by task.
    pub cores: BTreeMap<String, BTreeSet<u16>>,
    pub devices: Vec<GrantedDevice>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrantedDevice {
    pub task: String,
    pub device: DeviceName,
    pub units: BTreeSet<String>,
}

/// The part of a node's inventory that is in use.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct InventoryUsage {
    pub cores: BTreeSet<u16>,
    pub units: BTreeSet<(DeviceName, String)>,
    pub writers: BTreeMap<String, Writers>,
    /// How many allocations use each CSI volume.
    pub csi_volumes: BTreeMap<String, u32>,
}

/// How many allocations write to a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Writers {
    pub all: u32,
    /// How many of them want to be the only writer.
    pub exclusive: u32,
}

impl DeviceName {
    /// Whether a request matches this device: `gpu`, `nvidia/gpu` or `nvidia/gpu/1080ti`.
    pub fn matches(&self, request: &str) -> bool {
        let parts: Vec<&str> = request.splitn(3, '/').collect();
        match parts.as_slice() {
            [kind] => *kind == self.kind,
            [vendor, kind] => (*vendor, *kind) == (self.vendor.as_str(), self.kind.as_str()),
            [vendor, kind, model] => {
                (*vendor, *kind, *model) == (self.vendor.as_str(), self.kind.as_str(), self.model.as_str())
            }
            _ => false,
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, '/').map(str::to_owned);
        let name = Self { vendor: parts.next()?, kind: parts.next()?, model: parts.next()? };
        let is_complete = [&name.vendor, &name.kind, &name.model].iter().all(|part| !part.is_empty());
        is_complete.then_some(name)
    }
}

impl fmt::Display for DeviceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.vendor, self.kind, self.model)
    }
}

impl Inventory {
    /// The properties in which nodes must agree so that the same groups fit on them.
    pub fn class_key(&self) -> impl Hash + PartialEq + use<'_> {
        let devices = self.devices.iter().map(|(name, device)| (name, device.units.len(), &device.attributes));
        let volumes = self.volumes.iter().map(|(name, volume)| (name, volume.read_only));
        let dynamic = self.dynamic_volumes.iter().map(|(name, volume)| (name, &volume.namespace, &volume.access));
        let volumes = (volumes.collect::<Vec<_>>(), dynamic.collect::<Vec<_>>());
        let plugins = self.plugins.iter().map(|(name, plugin)| (name, plugin.class_key()));
        let plugins = plugins.collect::<Vec<_>>();
        let networks = self.networks.iter().map(|(name, network)| (name, network.address.is_loopback()));
        let ports = (&self.ports, networks.collect::<Vec<_>>());
        (self.cores.len(), devices.collect::<Vec<_>>(), volumes, plugins, ports)
    }

    /// Checks that the node has the host volume `name`, and that a job of the namespace may mount it as requested.
    pub fn check_mount(&self, name: &str, namespace: &str, request: &VolumeRequest) -> Result<(), Unmountable> {
        let dynamic = || self.dynamic_volumes.get(name).filter(|volume| volume.namespace == namespace);
        match self.volumes.get(name) {
            Some(volume) if volume.read_only && request.writes() => Err(Unmountable::ReadOnly),
            Some(_) => Ok(()),
            None if request.is_allowed_by(&dynamic().ok_or(Unmountable::Missing)?.access) => Ok(()),
            None => Err(Unmountable::AccessMode),
        }
    }

    /// The names of all host volumes, dynamic or not.
    pub fn volume_names(&self) -> impl Iterator<Item = &String> {
        self.volumes.keys().chain(self.dynamic_volumes.keys())
    }
}

impl Grants {
    pub fn is_empty(&self) -> bool {
        self.cores.is_empty() && self.devices.is_empty()
    }

    pub fn all_cores(&self) -> impl Iterator<Item = u16> {
        self.cores.values().flatten().copied()
    }

    pub fn all_units(&self) -> impl Iterator<Item = (&DeviceName, &String)> {
        self.devices.iter().flat_map(|granted| granted.units.iter().map(|unit| (&granted.device, unit)))
    }

    /// The cores that a task has for itself. `None` if it shares cores.
    pub fn cores_of(&self, task: &str) -> Option<&BTreeSet<u16>> {
        self.cores.get(task)
    }

    pub fn devices_of<'a>(&'a self, task: &'a str) -> impl Iterator<Item = &'a GrantedDevice> {
        self.devices.iter().filter(move |granted| granted.task == task)
    }
}

impl VolumeRequest {
    /// The name, on the node, of the volume for the allocation in this slot.
    pub fn source_of(&self, slot: u32) -> String {
        if self.per_alloc { format!("{}[{slot}]", self.source) } else { self.source.clone() }
    }

    /// The CSI volume that a job in this namespace gets for this slot.
    pub fn volume_of(&self, namespace: &str, slot: u32) -> String {
        namespace::key(namespace, &self.source_of(slot)).into_owned()
    }

    pub fn writes(&self) -> bool {
        !self.read_only && !self.access.reads_only()
    }
}

impl Writers {
    /// Whether another allocation may write as well.
    pub fn admit(self, access: VolumeAccess) -> bool {
        self.exclusive == 0 && (access != VolumeAccess::SingleWriter || self.all == 0)
    }
}

impl InventoryUsage {
    /// Whether the allocation uses anything of this kind.
    pub fn applies_to(alloc: &Allocation) -> bool {
        alloc.grants.is_some() || alloc.task_group().is_some_and(|group| !group.volumes.is_empty())
    }

    pub fn add(&mut self, alloc: &Allocation) {
        if let Some(grants) = &alloc.grants {
            self.cores.extend(grants.all_cores());
            self.units.extend(grants.all_units().map(|(device, unit)| (device.clone(), unit.clone())));
        }
        for volume in writable_volumes(alloc) {
            let writers = self.writers.entry(volume.source_of(alloc.slot)).or_default();
            writers.all += 1;
            writers.exclusive += u32::from(volume.access == VolumeAccess::SingleWriter);
        }
        for (id, _) in csi::claims_of(alloc) {
            *self.csi_volumes.entry(id).or_default() += 1;
        }
    }

    /// Removes what [`InventoryUsage::add`] of the same allocation added.
    pub fn remove(&mut self, alloc: &Allocation) {
        if let Some(grants) = &alloc.grants {
            for core in grants.all_cores() {
                self.cores.remove(&core);
            }
            for (device, unit) in grants.all_units() {
                self.units.remove(&(device.clone(), unit.clone()));
            }
        }
        for volume in writable_volumes(alloc) {
            let source = volume.source_of(alloc.slot);
            let Some(writers) = self.writers.get_mut(&source) else { continue };
            writers.all = writers.all.saturating_sub(1);
            writers.exclusive =
                writers.exclusive.saturating_sub(u32::from(volume.access == VolumeAccess::SingleWriter));
            if writers.all == 0 {
                self.writers.remove(&source);
            }
        }
        for (id, _) in csi::claims_of(alloc) {
            let Some(count) = self.csi_volumes.get_mut(&id) else { continue };
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.csi_volumes.remove(&id);
            }
        }
    }

    pub fn has_unit(&self, device: &DeviceName, unit: &str) -> bool {
        // Few devices are in use on any node, so a linear search is cheaper than building a key.
        self.units.iter().any(|(usage, id)| usage == device && id == unit)
    }

    /// Whether current writers keep this request from writing to the volume.
    pub fn has_write_conflict(&self, volume: &VolumeRequest, slot: u32) -> bool {
        let writers = || self.writers.get(&volume.source_of(slot)).copied().unwrap_or_default();
        volume.writes() && !writers().admit(volume.access)
    }
}

fn writable_volumes(alloc: &Allocation) -> impl Iterator<Item = &VolumeRequest> {
    alloc.task_group().into_iter().flat_map(TaskGroup::host_volumes).filter(|volume| volume.writes())
}

/// Grants and volumes of an allocation that the node does not have or that others use; empty if there are
/// none. The catalog uses this to check the scheduler's choice.
pub fn invalid_grants(node: &Node, usage: &InventoryUsage, group: &TaskGroup, alloc: &Allocation) -> Vec<Exhausted> {
    let none = Grants::default();
    let (grants, slot) = (alloc.grants.as_deref().unwrap_or(&none), alloc.slot);
    let cores = (!cores_are_valid(node, usage, group, grants)).then_some(Exhausted::Cores);
    let devices = (!devices_are_valid(node, usage, group, grants)).then_some(Exhausted::Devices);
    let volumes = group.host_volumes().filter(|volume| !may_mount(node, usage, volume, alloc));
    let volumes = volumes.map(|volume| Exhausted::Volume(volume.source_of(slot)));
    cores.into_iter().chain(devices).chain(volumes).collect()
}

fn cores_are_valid(node: &Node, usage: &InventoryUsage, group: &TaskGroup, grants: &Grants) -> bool {
    let requested = group.tasks.iter().filter(|task| task.resources.cores > 0);
    let matches_request = requested
        .clone()
        .all(|task| grants.cores_of(&task.name).is_some_and(|cores| cores.len() == task.resources.cores as usize));
    let mut seen = BTreeSet::new();
    let free = |core: u16| node.inventory.cores.contains(&core) && !usage.cores.contains(&core);
    let count = grants.all_cores().count() as u64;
    matches_request
        && grants.cores.len() == requested.count()
        && grants.all_cores().all(|core| free(core) && seen.insert(core))
        && grants.cpu_mhz == node.core_mhz().saturating_mul(count)
}

/// Grants must be in the order of the requests.
fn devices_are_valid(node: &Node, usage: &InventoryUsage, group: &TaskGroup, grants: &Grants) -> bool {
    let requested = group.tasks.iter().flat_map(|task| task.devices.iter().map(move |request| (&task.name, request)));
    let matches_request = |((task, request), granted): ((&String, &DeviceRequest), &GrantedDevice)| {
        granted.task == *task && granted.units.len() == request.count as usize && granted.device.matches(&request.name)
    };
    let mut seen = BTreeSet::new();
    let free = |device: &DeviceName, unit: &String| {
        let exists = node.inventory.devices.get(device).is_some_and(|known| known.units.contains(unit));
        exists && !usage.has_unit(device, unit)
    };
    requested.clone().count() == grants.devices.len()
        && requested.zip(&grants.devices).all(matches_request)
        && grants.all_units().all(|(device, unit)| free(device, unit) && seen.insert((device, unit)))
}

fn may_mount(node: &Node, usage: &InventoryUsage, volume: &VolumeRequest, alloc: &Allocation) -> bool {
    node.inventory.check_mount(&volume.source_of(alloc.slot), alloc.job_id().namespace(), volume).is_ok()
        && !usage.has_write_conflict(volume, alloc.slot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_matches_by_type_vendor_or_model() {
        let name = DeviceName::parse("nvidia/gpu/1080ti").unwrap();
        for request in ["gpu", "nvidia/gpu", "nvidia/gpu/1080ti"] {
            assert!(name.matches(request), "{request}");
        }
        for request in ["", "nvidia", "amd/gpu", "gpu/1080ti", "nvidia/gpu/2080"] {
            assert!(!name.matches(request), "{request}");
        }
        assert_eq!(DeviceName::parse("nvidia/gpu"), None);
        assert_eq!(DeviceName::parse("nvidia//x"), None);
    }

    #[test]
    fn reserved_ports_are_kept_as_ranges() {
        let ports = NodePorts::new(20_000..=20_009, &[22, 8000, 8001, 8002, 20_009, 20_010, u16::MAX].into());
        assert_eq!(ports.reserved, [22..=22, 8000..=8002, 20_009..=20_010, u16::MAX..=u16::MAX]);
        assert!(ports.is_reserved(8001) && !ports.is_reserved(8003));
        assert_eq!((ports.dynamic_reserved(), &*ports.reserved_text()), (1, "22,8000-8002,20009-20010,65535"));
    }

    #[test]
    fn a_single_writer_excludes_other_writers() {
        let check = |all, only, access, expected| assert_eq!(Writers { all, exclusive: only }.admit(access), expected);
        check(0, 0, VolumeAccess::SingleWriter, true);
        check(3, 0, VolumeAccess::Writer, true);
        check(1, 0, VolumeAccess::SingleWriter, false);
        check(1, 1, VolumeAccess::Writer, false);
    }
}
