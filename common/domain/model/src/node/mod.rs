//! A machine with an agent, as the catalog sees it.

pub mod closed_ports;
pub mod consul_node;
pub mod csi;
pub mod dynamic_volume;
pub mod event;
pub mod inventory;
mod mode;
pub mod pressure;
pub mod topology;
pub mod volume_backup;
pub mod volume_identity;

pub use mode::{MODE_ATTRIBUTE, NodeMode};

use crate::attribution::DrainAuthors;
use crate::ids::{Epoch, Index, NodeId};
use crate::interpolation::{Values, has_references, interpolate};
use crate::node::event::NodeEvent;
use crate::node::inventory::{HostNetwork, Inventory, NodePorts};
use crate::node::pressure::Pressure;
use crate::time::Timestamp;
use crate::validation::{ValidationError, invalid};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub id: NodeId,
    /// Unique among nodes that are not down.
    pub name: String,
    pub datacenter: String,
    pub pool: String,
    pub class: String,
    /// The uplink's address. Tunnels end here, and kernel ports are opened here.
    pub address: IpAddr,
    /// Values for `${attr.…}`, such as `kernel.name`, `cpu.arch` and `driver.exec`.
    pub attributes: BTreeMap<String, String>,
    /// Values for `${meta.…}`.
    pub meta: BTreeMap<String, String>,
    /// Resources for allocations: the machine's, less those that the node reserves for itself.
    pub resources: NodeResources,
    /// What the node assigns in whole units, such as cores and devices.
    pub inventory: Inventory,
    pub drivers: BTreeMap<String, DriverStatus>,
    pub status: NodeStatus,
    pub eligibility: Eligibility,
    /// The resources that the machine is short of. The leader copies them from the agent's heartbeats.
    pub pressure: Pressure,
    /// The active drain, which moves the node's allocations elsewhere.
    pub drain: Option<Drain>,
    /// The state of the newest drain, whether active or ended.
    pub last_drain: Option<Box<LastDrain>>,
    /// The newest events, oldest first. The catalog records them.
    pub events: Vec<NodeEvent>,
    pub epoch: Epoch,
    /// Address blocks (/26 for IPv4) from which the node assigns addresses to its allocations. The catalog
    /// hands them out.
    pub blocks: Vec<IpNet>,
    pub version: String,
    pub status_changed_at: Timestamp,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct NodeResources {
    pub cpu_mhz: u64,
    pub memory_mb: u64,
    pub disk_mb: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverStatus {
    pub detected: bool,
    pub healthy: bool,
    pub description: String,
}

/// Start of the status reason of a node that is known only from another cluster's snapshot. Its allocations
/// may still be running, but its agent has not joined this cluster yet.
pub const AWAITING_REJOIN: &str = "known from a restored snapshot, its agent has not joined yet";
/// The status reason of such a node after it was given up. The catalog compares it, so it must not change.
pub const NO_LONGER_AWAITED: &str = "it did not rejoin after the restore and is no longer awaited";

/// The attribute of nodes whose agents give tasks their identities.
pub const IDENTITIES_ATTRIBUTE: &str = "meshctl.identities";

/// The attribute that is `true` on nodes that have this CNI network.
pub fn cni_attribute(network: &str) -> String {
    format!("{CNI_ATTRIBUTE_PREFIX}{network}")
}

pub const CNI_ATTRIBUTE_PREFIX: &str = "plugins.cni.network.";

/// A node's health, as the leader sees it. A suspect node keeps its flows and its allocations, a disconnected
/// one loses its flows, and a down one loses both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeStatus {
    /// Joined, but its agent has not opened a session yet.
    Initializing,
    Ready,
    /// The agent's stream is lost, but the node may still forward traffic and run its allocations.
    Suspect,
    /// Neither the node's agent nor its kernel program answers. Its instances are removed from all maps, but
    /// its allocations are not given up.
    Disconnected,
    /// The node was given up. Its allocations are lost and replaced, or once `lost_after` has passed if their
    /// group sets it.
    Down,
}

/// A node's new status, as the leader determined it, with a reason for operators. Valid only for the agent of this
/// epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatusChange {
    pub id: NodeId,
    pub epoch: Epoch,
    pub status: NodeStatus,
    pub reason: String,
}

/// How a node is drained. Service allocations move as their job's `migrate` allows, batch allocations may
/// finish, and system allocations stop last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drain {
    pub started_at: Timestamp,
    /// Allocations that are left at this time are stopped at once. `NEVER` means no deadline.
    pub deadline: Timestamp,
    /// Allocations of system jobs stay.
    pub ignore_system: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastDrain {
    pub started_at: Timestamp,
    pub updated_at: Timestamp,
    pub status: DrainStatus,
    /// Metadata from the drain request, such as a `message`.
    pub meta: BTreeMap<String, String>,
    pub authors: DrainAuthors,
    /// The node has been eligible since, so this drain is not why it is ineligible now.
    pub is_superseded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainStatus {
    Draining,
    Complete,
    /// Ended before all allocations had moved.
    Canceled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eligibility {
    Eligible,
    Ineligible,
}

impl Node {
    /// The attribute in which a node says which of its paths to other nodes lose packets.
    pub const NETWORK_PROBLEM_ATTRIBUTE: &str = "unique.network.problem";

    pub fn network_problem(&self) -> Option<&str> {
        self.attributes.get(Self::NETWORK_PROBLEM_ATTRIBUTE).map(String::as_str)
    }

    /// Whether new allocations may be placed here.
    pub fn is_schedulable(&self) -> bool {
        self.is_in_service() && !self.pressure.blocks_placements
    }

    /// Whether new allocations may be placed here, unless the machine is short of a resource.
    pub fn is_in_service(&self) -> bool {
        self.status == NodeStatus::Ready && self.eligibility == Eligibility::Eligible && self.runs_tasks()
    }

    /// Whether the node is being drained, or was drained and is still ineligible.
    pub fn is_drained(&self) -> bool {
        let was_emptied =
            self.last_drain.as_ref().is_some_and(|drain| drain.status == DrainStatus::Complete && !drain.is_superseded);
        self.drain.is_some() || (was_emptied && self.eligibility == Eligibility::Ineligible)
    }

    /// Validates the sizes in an agent's report about its node. Oversized reports would slow down every server and
    /// every plan.
    pub fn check_limits(&self) -> Result<(), ValidationError> {
        const SIZE_MAX: u64 = 1 << 40;
        const ENTRIES_MAX: usize = 4096;
        const BYTES_MAX: usize = 256 << 10;
        let NodeResources { cpu_mhz, memory_mb, disk_mb } = self.resources;
        for (name, size) in [("cpu", cpu_mhz), ("memory", memory_mb), ("disk", disk_mb)] {
            if size > SIZE_MAX {
                return invalid(format!("implausible {name} size {size}"));
            }
        }
        let texts = self.attributes.iter().chain(&self.meta);
        let bytes: usize = texts.clone().map(|(key, value)| key.len() + value.len()).sum();
        let units = self.inventory.devices.values().map(|device| device.units.len()).sum();
        let counts = [
            ("attributes and meta entries", texts.count()),
            ("drivers", self.drivers.len()),
            ("cores", self.inventory.cores.len()),
            ("devices", units),
            ("volumes", self.inventory.volumes.len()),
            ("dynamic host volumes", self.inventory.dynamic_volumes.len()),
            ("storage plugins", self.inventory.plugins.len()),
            ("host networks", self.inventory.networks.len()),
        ];
        for (name, count) in counts {
            if count > ENTRIES_MAX {
                return invalid(format!("{count} {name} exceed the limit of {ENTRIES_MAX}"));
            }
        }
        if bytes > BYTES_MAX {
            return invalid(format!("attributes and meta have {bytes} bytes; the limit is {BYTES_MAX}"));
        }
        Ok(())
    }

    /// The address of a host network as [`crate::AllocatedPort::address`] has it: `None` for the node's own, also
    /// if there is no such network.
    pub fn address_of(&self, network: Option<&str>) -> Option<IpAddr> {
        let network = self.host_network(network?)?;
        (network.address != self.address).then_some(network.address)
    }

    /// Which ports the scheduler may assign at an address; `None` is the node's own.
    pub fn ports_at(&self, address: Option<IpAddr>) -> &NodePorts {
        let networks = address.map(|address| (address, self.inventory.networks.values()));
        let found = networks.and_then(|(address, mut all)| all.find(|network| network.address == address));
        found.map_or(&self.inventory.ports, |network| &network.ports)
    }

    /// The share of [`NodeResources::cpu_mhz`] that one core provides.
    pub fn core_mhz(&self) -> u64 {
        self.resources.cpu_mhz.checked_div(self.inventory.cores.len() as u64).unwrap_or(0)
    }

    /// The host network that a port names, possibly by references to the node's own values.
    pub fn host_network(&self, written: &str) -> Option<&HostNetwork> {
        if has_references(written) {
            self.inventory.networks.get(&interpolate(written, &Values::new(), &node_values(self, "")))
        } else {
            self.inventory.networks.get(written)
        }
    }
}

impl Drain {
    pub fn is_due(&self, now: Timestamp) -> bool {
        self.deadline != Timestamp::NEVER && self.deadline <= now
    }
}

impl DrainStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            DrainStatus::Draining => "draining",
            DrainStatus::Complete => "complete",
            DrainStatus::Canceled => "canceled",
        }
    }
}

impl Eligibility {
    pub fn as_str(self) -> &'static str {
        match self {
            Eligibility::Eligible => "eligible",
            Eligibility::Ineligible => "ineligible",
        }
    }
}

impl NodeStatus {
    /// Whether other nodes can send traffic to the node, so that its instances may be in their maps.
    pub fn is_reachable(self) -> bool {
        !matches!(self, NodeStatus::Disconnected | NodeStatus::Down)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            NodeStatus::Initializing => "initializing",
            NodeStatus::Ready => "ready",
            NodeStatus::Suspect => "suspect",
            NodeStatus::Disconnected => "disconnected",
            NodeStatus::Down => "down",
        }
    }
}

/// The node's values for [`interpolate`], with the keys that job files use. `region` is the cluster's.
pub fn node_values(node: &Node, region: &str) -> Values {
    let attributes = node.attributes.iter().map(|(key, value)| (format!("attr.{key}"), value.clone()));
    let meta = node.meta.iter().map(|(key, value)| (format!("meta.{key}"), value.clone()));
    let own = [
        ("node.unique.id", node.id.to_string()),
        ("node.unique.name", node.name.clone()),
        ("node.datacenter", node.datacenter.clone()),
        ("node.class", node.class.clone()),
        ("node.pool", node.pool.clone()),
        ("node.region", region.to_owned()),
    ];
    attributes.chain(meta).chain(own.map(|(key, value)| (key.to_owned(), value))).collect()
}

impl NodeResources {
    pub fn fits_in(self, capacity: NodeResources) -> bool {
        self.cpu_mhz <= capacity.cpu_mhz && self.memory_mb <= capacity.memory_mb && self.disk_mb <= capacity.disk_mb
    }

    /// The difference; zero where `other` is larger.
    pub fn minus(self, other: NodeResources) -> NodeResources {
        NodeResources {
            cpu_mhz: self.cpu_mhz.saturating_sub(other.cpu_mhz),
            memory_mb: self.memory_mb.saturating_sub(other.memory_mb),
            disk_mb: self.disk_mb.saturating_sub(other.disk_mb),
        }
    }

    pub fn plus(self, other: NodeResources) -> NodeResources {
        NodeResources {
            cpu_mhz: self.cpu_mhz.saturating_add(other.cpu_mhz),
            memory_mb: self.memory_mb.saturating_add(other.memory_mb),
            disk_mb: self.disk_mb.saturating_add(other.disk_mb),
        }
    }
}
