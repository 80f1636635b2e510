//! The resources of the simulated nodes.

use model::alloc::preparation::PREPARES_ATTRIBUTE;
use model::alloc::reload::RELOADS_ATTRIBUTE;
use model::{Device, DeviceName, DriverStatus, Epoch, HostVolume, Inventory, Node, NodeId, NodeResources, NodeStatus};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

pub(super) fn node_id(number: usize) -> NodeId {
    NodeId::from_random(number as u128 + 1)
}

pub(super) fn gpu() -> DeviceName {
    DeviceName { vendor: "nvidia".to_owned(), kind: "gpu".to_owned(), model: "a".to_owned() }
}

pub(super) fn node(number: usize, epoch: Epoch, resources: NodeResources) -> Node {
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
        address: Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number as u32).into(),
        resources,
        inventory,
        drivers: ["exec", "docker"].map(|driver| (driver.to_owned(), healthy.clone())).into(),
        attributes: [PREPARES_ATTRIBUTE, RELOADS_ATTRIBUTE].map(|name| (name.to_owned(), "true".to_owned())).into(),
        status: NodeStatus::Ready,
        epoch,
        version: String::new(),
        ..fixtures::node()
    }
}
