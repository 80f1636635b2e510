//! Resources of a node that are assigned as a whole: processor cores, devices, host volumes and storage
//! plugins.
//!
//! An allocation's [`Grants`] record which cores and devices the scheduler chose. The catalog checks them,
//! and the node uses them without choosing again.

use crate::job::files::VolumeRequest;
use crate::node::csi::CsiPlugin;
use crate::node::dynamic_volume::OfferedVolume;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::Hash;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// Node ports that the scheduler assigns dynamically, unless the node's configuration names another range.
pub const DYNAMIC_PORTS: RangeInclusive<u16> = 20_000..=32_000;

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

/// An address of the node that jobs ask for by name, with `host_network`. It may be the node's primary address.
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

/// What an allocation has for itself. The volumes that its job names follow from its group.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Grants {
    /// The capacity of its cores.
    pub cpu_mhz: u64,
    /// Core numbers by task.
    pub cores: BTreeMap<String, BTreeSet<u16>>,
    pub devices: Vec<GrantedDevice>,
    /// Inherited from a predecessor; see [`crate::Allocation::image_volumes`].
    pub image_volumes: Option<crate::AllocId>,
    /// Inherited too; see [`crate::Allocation::ports_to_inherit`].
    pub listened_ports: BTreeSet<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrantedDevice {
    pub task: String,
    pub device: DeviceName,
    pub units: BTreeSet<String>,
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
        let devices: Vec<_> =
            self.devices.iter().map(|(name, device)| (name, device.units.len(), &device.attributes)).collect();
        let volumes: Vec<_> = self.volumes.iter().map(|(name, volume)| (name, volume.read_only)).collect();
        let dynamic_volumes: Vec<_> =
            self.dynamic_volumes.iter().map(|(name, volume)| (name, &volume.namespace, &volume.access)).collect();
        let plugins: Vec<_> = self.plugins.iter().map(|(name, plugin)| (name, plugin.class_key())).collect();
        let networks: Vec<_> =
            self.networks.iter().map(|(name, network)| (name, network.address.is_loopback())).collect();
        (self.cores.len(), devices, volumes, dynamic_volumes, plugins, &self.ports, networks)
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

    /// The directory of a host volume, dynamic or not.
    pub fn volume_path(&self, name: &str) -> Option<&str> {
        let configured = self.volumes.get(name).map(|volume| volume.path.as_str());
        configured.or_else(|| self.dynamic_volumes.get(name).map(|volume| volume.path.as_str()))
    }

    /// The names of all host volumes, dynamic or not.
    pub fn volume_names(&self) -> impl Iterator<Item = &String> {
        self.volumes.keys().chain(self.dynamic_volumes.keys())
    }
}

impl Grants {
    pub fn is_empty(&self) -> bool {
        self.cores.is_empty()
            && self.devices.is_empty()
            && self.image_volumes.is_none()
            && self.listened_ports.is_empty()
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
}
