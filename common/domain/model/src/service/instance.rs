//! Instances: the registered addresses of a service.

use crate::ids::{AllocId, Index, JobId, NodeId};
use crate::namespace;
use crate::service::balancing::{Balancing, Families};
use crate::service::check::Health;
use crate::service::connect::ConnectMode;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use uuid::Uuid;

/// One registered address of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// Unique across namespaces; see [`namespace::key()`].
    pub service: String,
    pub job_id: JobId,
    pub alloc_id: AllocId,
    pub node_id: NodeId,
    pub node_name: String,
    pub datacenter: String,
    pub address: IpAddr,
    /// The port at `address` that the instance listens on.
    pub port: u16,
    /// The service's port on its virtual address: meta `vip_port`, else the port that the label has inside the
    /// allocation. `None` if there is neither. [`crate::EVERY_PORT`]: each port is forwarded to the same port of the instance.
    pub vip_port: Option<u16>,
    pub tags: Vec<String>,
    /// With all references resolved.
    pub meta: BTreeMap<String, String>,
    pub weight: u16,
    pub network: InstanceNetwork,
    pub health: Health,
    /// The allocation is to stop: the instance keeps its connections but gets no new ones.
    pub draining: bool,
    pub modified_at_index: Index,
    /// Settings for the data path from the service's meta.
    pub balancing: Balancing,
    /// The advertised address, if it is not `address` and `port`.
    pub advertised_addr: Option<Advertised>,
    /// The port at `address` where the instance takes connections of the service mesh. `None`: it is not part of it.
    pub connect_port: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstanceNetwork {
    /// `address` belongs to the allocation, behind a veth on its node.
    Bridge,
    /// `address` is the node's own.
    Host,
    /// `address` is outside the overlay.
    External,
}

/// Where clients are told to find an instance, if not at the address that the data path uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Advertised {
    Address(SocketAddr),
    Host { name: Arc<str>, port: u16 },
}

impl Instance {
    /// Whether the instance was registered through an API, and so belongs to no job.
    pub fn is_registered(&self) -> bool {
        self.job_id.name().is_empty()
    }

    /// Whether the instance may get new connections.
    pub fn is_active(&self) -> bool {
        self.health != Health::Critical && !self.draining
    }

    /// The address at which DNS, catalogs and templates advertise the instance. The IP address is unspecified if there is
    /// an [`Instance::advertised_host`].
    pub fn advertised_addr(&self) -> SocketAddr {
        match &self.advertised_addr {
            None => SocketAddr::new(self.address, self.port),
            Some(Advertised::Address(address)) => *address,
            Some(Advertised::Host { port, .. }) => SocketAddr::new(self.address, *port),
        }
    }

    /// The address families in which [`Self::advertised_addr`] answers. A host port is at the node's IPv4 address.
    pub fn advertised_families(&self) -> Families {
        let is_mapped = self.network == InstanceNetwork::Bridge && self.advertised_addr.is_some();
        if is_mapped && self.balancing.families == Families::Both { Families::Ipv4 } else { self.balancing.families }
    }

    /// The service's name without its namespace.
    pub fn service_name(&self) -> &str {
        namespace::split(&self.service).1
    }

    pub fn namespace(&self) -> &str {
        namespace::split(&self.service).0
    }

    /// The id under which Nomad's and Consul's APIs list the instance.
    pub fn id(&self) -> String {
        let mut buffer = Uuid::encode_buffer();
        let alloc_id = self.alloc_id.0.hyphenated().encode_lower(&mut buffer);
        // Allocates once. An answer may have thousands of them.
        // Two containers of an allocation may listen on the same port, but not at the same host port.
        let is_mapped = self.network == InstanceNetwork::Bridge;
        let port = if is_mapped { self.advertised_addr().port() } else { self.port };
        ["_nomad-task-", alloc_id, "-", self.service_name(), "-", &port.to_string()].concat()
    }

    pub fn is_native(&self) -> bool {
        self.balancing.connect == ConnectMode::Native
    }

    pub fn is_transparent(&self) -> bool {
        self.balancing.connect == ConnectMode::Transparent
    }

    /// The port at `address` where the mesh's TLS is spoken, by a proxy or by the program itself.
    pub fn mesh_port(&self) -> Option<u16> {
        self.connect_port.or_else(|| Some(self.port).filter(|port| *port != 0 && self.is_native()))
    }

    /// Turns the instance into one that DNS and catalogs list at this address, but to which the cluster forwards no
    /// traffic.
    #[must_use]
    pub fn unrouted(self, address: &str) -> Self {
        let (advertised, families) = match address.parse::<IpAddr>() {
            Ok(ip) => (Advertised::Address((ip, self.port).into()), Families::of_address(ip)),
            Err(_) => (Advertised::Host { name: address.into(), port: self.port }, Families::Ipv4),
        };
        Self {
            address: Ipv4Addr::UNSPECIFIED.into(),
            port: 0,
            vip_port: None,
            network: InstanceNetwork::External,
            balancing: Balancing { families, ..Balancing::default() },
            advertised_addr: Some(advertised),
            ..self
        }
    }

    /// The host name at which the instance is advertised, if it has no IP address.
    pub fn advertised_host(&self) -> Option<&str> {
        match self.advertised_addr.as_ref()? {
            Advertised::Host { name, .. } => Some(name),
            Advertised::Address(_) => None,
        }
    }

    /// The advertised host name or IP address.
    pub fn advertised_text(&self) -> String {
        self.advertised_host().map_or_else(|| self.advertised_addr().ip().to_string(), str::to_owned)
    }
}
