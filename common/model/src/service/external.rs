//! External services, nodes and checks: addresses that users register for machines that run no agent. The cluster does
//! not run their checks; programs such as consul-esm write the results into the catalog.

use crate::alloc::Health;
use crate::ids::{AllocId, Index, JobId, NodeId};
use crate::service::node_service::NodeCheck;
use crate::service::steering::{Families, Steering};
use crate::service::verbatim::Verbatim;
use crate::service::{Instance, InstanceNetwork, TaggedAddress, Weights};
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalService {
    pub service: String,
    pub address: IpAddr,
    pub port: u16,
    /// The port at which clients dial the service's virtual address.
    pub vip_port: u16,
    pub tags: Vec<String>,
    pub weights: Weights,
    pub datacenter: String,
    /// Set if it was registered through Consul's catalog.
    pub catalog_entry: Option<CatalogEntry>,
}

/// The identity of an external service in Consul's catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogEntry {
    /// The name of its [`ExternalNode`].
    pub node: String,
    /// Unique on that node.
    pub id: String,
    pub meta: BTreeMap<String, String>,
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    /// If set, its address counts instead of the service's.
    pub verbatim: Option<Arc<Verbatim>>,
}

/// A node that was registered through Consul's catalog. If an agent has the same name, this only holds the services and
/// checks that were registered that way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalNode {
    /// A UUID, or empty.
    pub id: String,
    pub name: String,
    /// An address or a host name, as registered. The cluster never connects to it.
    pub address: String,
    pub datacenter: String,
    pub meta: BTreeMap<String, String>,
    pub tagged_addresses: BTreeMap<String, String>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// A check of an external node or of a service on it, with the result that an external monitor reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalCheck {
    pub node: String,
    /// The id of the service on the node. Empty for a node-level check.
    pub service_id: String,
    /// Its id is unique on the node.
    pub check: NodeCheck,
    /// What to probe, as a JSON object. Only the program that does so reads it.
    pub definition: String,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalChange {
    /// Replaces an instance with the same service, address and port, or with the same catalog entry.
    Register(ExternalService),
    Deregister {
        id: AllocId,
    },
    /// Adds or replaces a node.
    SetNode(ExternalNode),
    /// Also deregisters the node's services and checks.
    RemoveNode {
        name: String,
    },
    /// Adds or replaces a check.
    SetCheck(ExternalCheck),
    RemoveCheck {
        node: String,
        id: String,
    },
}

/// Identifies an external node, service or check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalId {
    Node { name: String },
    Service { node: String, id: String },
    Check { node: String, id: String },
}

impl fmt::Display for ExternalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExternalId::Node { name } => write!(f, "node {name:?}"),
            ExternalId::Service { node, id } => write!(f, "service {id:?} on node {node:?}"),
            ExternalId::Check { node, id } => write!(f, "check {id:?} on node {node:?}"),
        }
    }
}

/// A transaction's operation on an external node, service or check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalOp {
    /// If `cas` is set, refused unless the record last changed at this index; 0: it must not exist.
    Change { change: ExternalChange, cas: Option<Index> },
    /// Fails unless it is registered.
    Get(ExternalId),
}

/// The record that an operation read or wrote, as it was at that point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalRecord {
    Node(Arc<ExternalNode>),
    Service {
        service: Arc<ExternalService>,
        modified_at_index: Index,
    },
    Check {
        check: Arc<ExternalCheck>,
        /// `None` for a node-level check.
        service: Option<Arc<ExternalService>>,
    },
}

impl ExternalChange {
    /// What the change adds or replaces, if that has a name; `None` for a removal.
    pub fn written_id(&self) -> Option<ExternalId> {
        Some(match self {
            ExternalChange::SetNode(node) => ExternalId::Node { name: node.name.clone() },
            ExternalChange::Register(service) => {
                let CatalogEntry { node, id, .. } = service.catalog_entry.as_ref()?;
                ExternalId::Service { node: node.clone(), id: id.clone() }
            }
            ExternalChange::SetCheck(ExternalCheck { node, check, .. }) => {
                ExternalId::Check { node: node.clone(), id: check.id.clone() }
            }
            ExternalChange::Deregister { .. }
            | ExternalChange::RemoveNode { .. }
            | ExternalChange::RemoveCheck { .. } => {
                return None;
            }
        })
    }
}

impl ExternalService {
    /// The id that takes the place of an allocation's id in [`Instance`]. Derived from the catalog entry, or else from
    /// service, address and port.
    pub fn id(&self) -> AllocId {
        match &self.catalog_entry {
            Some(CatalogEntry { node, id, .. }) => external_instance_id(node, id),
            None => derived_id(&format!("{}/{}:{}", self.service, self.address, self.port)),
        }
    }

    pub fn verbatim(&self) -> Option<&Verbatim> {
        self.catalog_entry.as_ref()?.verbatim.as_deref()
    }

    pub fn instance(&self, health: Health, modified: Index) -> Instance {
        Instance {
            service: self.service.clone(),
            job_id: JobId::in_default(""),
            alloc_id: self.id(),
            node_id: NodeId(uuid::Uuid::nil()),
            node_name: String::new(),
            datacenter: self.datacenter.clone(),
            address: self.address,
            port: self.port,
            vip_port: Some(self.vip_port),
            tags: self.tags.clone(),
            meta: self.catalog_entry.as_ref().map(|entry| entry.meta.clone()).unwrap_or_default(),
            weight: self.weights.of(health),
            network: InstanceNetwork::External,
            health,
            draining: false,
            modified_at_index: modified,
            steering: Steering { families: Families::of_address(self.address), ..Steering::default() },
            advertised_addr: None,
            connect_port: None,
        }
    }
}

/// The instance id of an external service. The separator cannot occur in a node's name.
pub fn external_instance_id(node: &str, id: &str) -> AllocId {
    derived_id(&format!("{node}\n{id}"))
}

/// An id derived from a text by FNV-1a, so that all servers agree on it.
pub(crate) fn derived_id(text: &str) -> AllocId {
    let (offset, prime) = (0x6c62_272e_07bb_0142_62b8_2175_6295_c58d, 0x0000_0000_0100_0000_0000_0000_0000_013b);
    AllocId::from_random(text.bytes().fold(offset, |hash: u128, byte| (hash ^ u128::from(byte)).wrapping_mul(prime)))
}
