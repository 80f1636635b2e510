//! External services and nodes: addresses that users register for machines that run no agent.

use crate::discovery::verbatim::Verbatim;
use crate::ids::{AllocId, Index, JobId, NodeId};
use crate::service::balancing::{Balancing, Families};
use crate::service::check::Health;
use crate::service::instance::{Instance, InstanceNetwork};
use crate::service::{TaggedAddress, Weights};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalService {
    pub service: String,
    pub address: IpAddr,
    pub port: u16,
    /// The port that clients connect to at the service's virtual address.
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
            balancing: Balancing { families: Families::of_address(self.address), ..Balancing::default() },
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
    let offset_basis = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    let prime = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    AllocId::from_random(
        text.bytes().fold(offset_basis, |hash: u128, byte| (hash ^ u128::from(byte)).wrapping_mul(prime)),
    )
}
