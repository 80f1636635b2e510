//! The resources of the simulated nodes.

use model::{Device, DeviceName, DriverStatus, Epoch, HostVolume, Inventory, Node, NodeId, NodeResources, NodeStatus};
use std::collections::BTreeMap;
use std::net::IpAddr;

pub(super) fn node_id(number: u64) -> NodeId {
    NodeId::from_random(u128::from(number) + 1)
}

pub(super) fn gpu() -> DeviceName {
    DeviceName { vendor: "nvidia".to_owned(), kind: "gpu".to_owned(), model: "a".to_owned() }
}

pub(super) fn node(number: u64, epoch: u64) -> Node {
    let healthy = DriverStatus { detected: true, healthy: true, description: String::new() };
    let cards = Device { units: (0..2).map(|unit| format!("u{unit}")).collect(), attributes: BTreeMap::new() };
    let inventory = Inventory {
        cores: (0..4).collect(),
        devices: if number.is_multiple_of(2) { BTreeMap::from([(gpu(), cards)]) } else { BTreeMap::new() },
        volumes: BTreeMap::from([("data".to_owned(), HostVolume { path: "/srv".to_owned(), read_only: false })]),
        ..Inventory::default()
    };
    Node {
        id: node_id(number),
        name: format!("n{number}"),
        address: IpAddr::from([10, 0, 0, number as u8 + 1]),
        resources: NodeResources { cpu_mhz: 2080, memory_mb: 4000, disk_mb: 4000 },
        inventory,
        drivers: BTreeMap::from([("exec".to_owned(), healthy)]),
        status: NodeStatus::Ready,
        epoch: Epoch(epoch),
        version: String::new(),
        ..fixtures::node()
    }
}
