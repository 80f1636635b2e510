//! Services and checks that programs register at their node's agent, as with Consul's agents, with the results of
//! the checks. They are listed beside the services of allocations.

use crate::discovery::external::derived_id;
use crate::discovery::verbatim::Verbatim;
use crate::ids::{AllocId, Index, JobId, NodeId};
use crate::node::Node;
use crate::node::consul_node::LIVENESS_CHECK_ID;
use crate::service::balancing::{Balancing, Families};
use crate::service::check::Health;
use crate::service::instance::{Instance, InstanceNetwork};
use crate::service::validation::requested_vip_port;
use crate::service::{TaggedAddress, Weights};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// All services and checks registered at one agent.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Registrations {
    pub services: Vec<NodeService>,
    /// Node-level checks.
    pub checks: Vec<NodeCheck>,
}

/// [`Registrations`] in a form that is cheap to copy. Two copies share whatever did not change, so their difference is
/// found without reading the rest.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RegistrationSet {
    /// By id.
    pub services: OrdMap<String, Arc<NodeService>>,
    /// Node-level checks.
    pub checks: Arc<[NodeCheck]>,
}

/// The difference between two states of an agent's registrations. No id occurs twice.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RegistrationChanges {
    /// New or changed services.
    pub services: Vec<NodeService>,
    /// The ids of services that are gone.
    pub removed: Vec<String>,
    /// All node-level checks, if any of them has changed.
    pub checks: Option<Vec<NodeCheck>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeService {
    pub node_id: NodeId,
    /// Chosen by the program, and unique on its node.
    pub id: String,
    pub service: String,
    pub tags: Vec<String>,
    pub meta: BTreeMap<String, String>,
    /// `None`: the node's address.
    pub address: Option<IpAddr>,
    /// 0: no port.
    pub port: u16,
    pub weights: Weights,
    pub checks: Vec<NodeCheck>,
    /// Further addresses by name, such as `wan`.
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    /// `None` if the other fields describe the registration completely.
    pub verbatim: Option<Arc<Verbatim>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeCheck {
    pub id: String,
    pub name: String,
    /// The type as in Consul: `http`, `ttl`, …; empty for checks that nobody runs.
    pub kind: String,
    pub notes: String,
    pub health: Health,
    /// At most 4 KiB.
    pub output: String,
}

impl Registrations {
    /// Cuts the output of each check to this many bytes.
    pub fn truncate_output(&mut self, output_bytes_max: usize) {
        let of_services = self.services.iter_mut().flat_map(|service| &mut service.checks);
        for check in of_services.chain(&mut self.checks) {
            check.output.truncate(check.output.floor_char_boundary(output_bytes_max));
        }
    }
}

impl RegistrationSet {
    pub fn to_registrations(&self) -> Registrations {
        let services = self.services.values().map(|service| NodeService::clone(service));
        Registrations { services: services.collect(), checks: self.checks.to_vec() }
    }

    pub fn changes_since(&self, older: &Self) -> RegistrationChanges {
        let checks = (self.checks != older.checks).then(|| self.checks.to_vec());
        let mut changes = RegistrationChanges { checks, ..RegistrationChanges::default() };
        for change in older.services.diff(&self.services) {
            match change {
                DiffItem::Add(_, new) | DiffItem::Update { new: (_, new), .. } => {
                    changes.services.push(NodeService::clone(new));
                }
                DiffItem::Remove(id, _) => changes.removed.push(id.clone()),
            }
        }
        changes
    }
}

impl RegistrationChanges {
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.removed.is_empty() && self.checks.is_none()
    }
}

/// The worst health among the checks.
pub fn worst_health<'a>(checks: impl IntoIterator<Item = &'a NodeCheck>) -> Health {
    checks.into_iter().map(|check| check.health).max().unwrap_or(Health::Passing)
}

impl NodeService {
    /// The id that takes the place of an allocation's id in [`Instance`].
    pub fn instance_id(&self) -> AllocId {
        Self::instance_id_of(self.node_id, &self.id)
    }

    /// [`NodeService::instance_id`] of the service with this id at this node.
    pub fn instance_id_of(node_id: NodeId, id: &str) -> AllocId {
        derived_id(&format!("{node_id}/{id}"))
    }

    /// The registration as it was given, as far as that is known.
    pub fn verbatim_or_default(&self) -> Arc<Verbatim> {
        let address = || self.address.map(|address| address.to_string()).unwrap_or_default();
        self.verbatim.clone().unwrap_or_else(|| Arc::new(Verbatim { address: address(), ..Verbatim::default() }))
    }

    pub fn health(&self) -> Health {
        worst_health(&self.checks)
    }

    /// `node_health` is the worst result of the node-level checks.
    pub fn instance(&self, node: &Node, node_health: Health, modified: Index) -> Instance {
        let (address, network) = self.address_and_network(node);
        let health = self.health().max(node_health);
        // Validated when it was registered, possibly by a release that knew fewer settings.
        let mut balancing = Balancing::parse(&self.meta).unwrap_or_default();
        if network == InstanceNetwork::External {
            balancing.families = Families::of_address(address);
        }
        let vip_port = requested_vip_port(&self.meta).unwrap_or_default().or((self.port > 0).then_some(self.port));
        Instance {
            service: self.service.clone(),
            job_id: JobId::in_default(""),
            alloc_id: self.instance_id(),
            node_id: node.id,
            node_name: node.name.clone(),
            datacenter: node.datacenter.clone(),
            address,
            port: self.port,
            vip_port,
            tags: self.tags.clone(),
            meta: self.meta.clone(),
            weight: self.weights.of(health),
            network,
            health,
            draining: false,
            modified_at_index: modified,
            balancing,
            advertised_addr: None,
            connect_port: None,
        }
    }

    /// The address of the program, which may run on the node, in one of its allocations, or on a machine without
    /// an agent.
    fn address_and_network(&self, node: &Node) -> (IpAddr, InstanceNetwork) {
        match self.address.filter(|address| *address != node.address) {
            None => (node.address, node.instance_network()),
            Some(address) if node.blocks.iter().any(|block| block.contains(&address)) => {
                (address, InstanceNetwork::Bridge)
            }
            Some(address) => (address, InstanceNetwork::External),
        }
    }
}

impl Node {
    /// The node's liveness as Consul's `serfHealth` check.
    pub fn liveness_check(&self) -> NodeCheck {
        NodeCheck::liveness(self.status.is_reachable())
    }
}

impl NodeCheck {
    pub fn liveness(is_alive: bool) -> Self {
        let (health, output) = if is_alive {
            (Health::Passing, "Agent alive and reachable")
        } else {
            (Health::Critical, "Agent not live or unreachable")
        };
        Self {
            id: LIVENESS_CHECK_ID.to_owned(),
            name: "Serf Health Status".to_owned(),
            kind: String::new(),
            notes: String::new(),
            health,
            output: output.to_owned(),
        }
    }
}
