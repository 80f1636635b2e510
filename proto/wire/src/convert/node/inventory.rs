//! Conversions of cores, devices and host volumes, of nodes and of allocations.

use crate::convert::{
    ConvertError, ConvertErrorKind, FieldContext, Result, ToModel, ToPb, all_by_name, map, message, number, optional,
};
use crate::pb;
use model::{Device, DeviceName, GrantedDevice, Grants, HostNetwork, HostVolume, Inventory, NodePorts};
use ordered::CollectMap;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

impl ToPb<pb::Inventory> for Inventory {
    fn to_pb(&self) -> pb::Inventory {
        let device = |(name, device): (&DeviceName, &Device)| pb::Device {
            name: name.to_string(),
            units: device.units.iter().cloned().collect(),
            attributes: device.attributes.clone(),
        };
        pb::Inventory {
            cores: to_cores(&self.cores),
            devices: self.devices.iter().map(device).collect(),
            volumes: all_by_name(&self.volumes),
            dynamic_volumes: all_by_name(&self.dynamic_volumes),
            plugins: all_by_name(&self.plugins),
            ports: (self.ports != NodePorts::default()).then(|| self.ports.to_pb()),
            networks: all_by_name(&self.networks),
        }
    }
}

impl ToModel<Inventory> for pb::Inventory {
    fn to_model(self) -> Result<Inventory> {
        let device = |(at, device): (usize, pb::Device)| {
            let name = device_name(&device.name).at(&format!("devices[{at}]"))?;
            Ok((name, Device { units: device.units.into_iter().collect(), attributes: device.attributes }))
        };
        Ok(Inventory {
            cores: cores(self.cores)?,
            devices: self.devices.into_iter().enumerate().map(device).try_collect_map()?,
            volumes: map(self.volumes, "volumes")?,
            dynamic_volumes: map(self.dynamic_volumes, "dynamic_volumes")?,
            plugins: map(self.plugins, "plugins")?,
            ports: optional(self.ports, "ports")?.unwrap_or_default(),
            networks: map(self.networks, "networks")?,
        })
    }
}

message! { HostNetwork = pb::HostNetwork { interface, address, ports } }

message! { NodePorts = pb::NodePorts { dynamic, reserved } }

impl ToPb<pb::PortRange> for RangeInclusive<u16> {
    fn to_pb(&self) -> pb::PortRange {
        pb::PortRange { first: u32::from(*self.start()), last: u32::from(*self.end()) }
    }
}

impl ToModel<RangeInclusive<u16>> for pb::PortRange {
    fn to_model(self) -> Result<RangeInclusive<u16>> {
        let range: RangeInclusive<u16> = number(self.first, "first")?..=number(self.last, "last")?;
        if range.is_empty() {
            return Err(ConvertError::new("last", ConvertErrorKind::Invalid("must not be less than `first`")));
        }
        Ok(range)
    }
}

message! { HostVolume = pb::HostVolume { path, read_only } }

message! {
    Grants = pb::Grants { cpu_mhz, devices, image_volumes }
    to_pb(grants) {
        cores: grants.cores.iter().map(|(task, own)| (task.clone(), pb::Cores { cores: to_cores(own) })).collect_map(),
        listened_ports: grants.listened_ports.iter().copied().map(u32::from).collect()
    }
    to_model(stored) {
        cores: stored.cores.into_iter().map(|(task, own)| cores(own.cores).map(|own| (task, own))).try_collect_map()?,
        listened_ports: stored.listened_ports.into_iter().map(|port| number(port, "listened_ports")).collect::<Result<_>>()?
    }
}

message! {
    GrantedDevice = pb::GrantedDevice { task, units }
    to_pb(device) { device: device.device.to_string() }
    to_model(stored) { device: device_name(&stored.device).at("device")? }
}

fn to_cores(cores: &BTreeSet<u16>) -> Vec<u32> {
    cores.iter().copied().map(u32::from).collect()
}

fn cores(cores: Vec<u32>) -> Result<BTreeSet<u16>> {
    cores.into_iter().map(|core| number(core, "cores")).collect()
}

fn device_name(text: &str) -> Result<DeviceName> {
    DeviceName::parse(text).ok_or(ConvertError::new("", ConvertErrorKind::Invalid("expected vendor/type/model")))
}
