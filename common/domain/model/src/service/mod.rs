//! The `service` blocks of groups and tasks, and the instances that the catalog derives from running allocations.

pub mod balancing;
pub mod check;
pub mod connect;
pub mod connection_policy;
pub mod egress;
pub mod instance;
pub mod region_policy;
pub mod validation;

use crate::service::check::{Check, Health};
use crate::service::connect::{Connect, Gateway, NativeService};
use std::collections::BTreeMap;
use std::net::IpAddr;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// With references, each allocation has its own; see [`crate::Allocation::service_name`].
    pub name: String,
    pub tags: Vec<String>,
    /// A port label of the group's network. `None`: the service has no port, and so no virtual address.
    pub port_label: Option<String>,
    pub checks: Vec<Check>,
    /// `vip_port` sets the port of the virtual address.
    pub meta: BTreeMap<String, String>,
    /// Replaces `tags` for canaries. `None`: canaries have the same tags.
    pub canary_tags: Option<Vec<String>>,
    /// Replaces `meta` for canaries. Empty: canaries have the same meta.
    pub canary_meta: BTreeMap<String, String>,
    /// Weights for the distribution of new connections, by health.
    pub weights: Weights,
    pub address_mode: AddressMode,
    /// The address to advertise instead, with the port on the node. References may make another one on each node.
    pub address: Option<String>,
    /// Further addresses by name, such as `wan`, with or without a port.
    pub tagged_addresses: BTreeMap<String, String>,
    /// `None`: the service has no sidecar.
    pub connect: Option<Connect>,
    /// Its program speaks the mesh's TLS itself. Never together with `connect` or `gateway`.
    pub native: Option<NativeService>,
    /// Never together with `connect`.
    pub gateway: Option<Box<Gateway>>,
    /// `None`: not written or, in a stored job, the default.
    pub provider: Option<ServiceProvider>,
}

/// The `provider` of a service block. It is only kept to be read back: both mean the built-in catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ServiceProvider {
    #[default]
    Nomad,
    Consul,
}

impl ServiceProvider {
    pub const ALL: [ServiceProvider; 2] = [ServiceProvider::Nomad, ServiceProvider::Consul];

    pub fn as_str(self) -> &'static str {
        match self {
            ServiceProvider::Nomad => "nomad",
            ServiceProvider::Consul => "consul",
        }
    }
}

/// A further address of an instance, which Consul's catalog lists under a name such as `wan`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaggedAddress {
    /// An IP address or a host name.
    pub address: String,
    pub port: u16,
}

/// The address at which a service is advertised and checked. Load-balanced connections always go to the allocation
/// itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum AddressMode {
    /// The allocation's own address; the node's if it has none.
    #[default]
    Auto,
    /// The allocation's own address.
    Alloc,
    /// The address that the driver gives; here the same as [`AddressMode::Auto`].
    Driver,
    /// The node's address, with the port there.
    Host,
}

/// 0 takes an instance out of load balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Weights {
    pub passing: u16,
    pub warning: u16,
}

/// Stands for all ports in place of a service's port on its virtual address.
pub const EVERY_PORT: u16 = 0;

impl Service {
    /// A service with default settings and no checks.
    pub fn named(name: &str, port_label: Option<&str>) -> Self {
        Self {
            name: name.to_owned(),
            tags: Vec::new(),
            port_label: port_label.map(str::to_owned),
            checks: Vec::new(),
            meta: BTreeMap::new(),
            canary_tags: None,
            canary_meta: BTreeMap::new(),
            weights: Weights::default(),
            address_mode: AddressMode::Auto,
            address: None,
            tagged_addresses: BTreeMap::new(),
            connect: None,
            native: None,
            gateway: None,
            provider: None,
        }
    }

    /// Whether intentions apply to all connections to the service. A canary may ask for it in its own meta.
    pub fn is_guarded(&self) -> bool {
        [&self.meta, &self.canary_meta].into_iter().any(balancing::enforces_intentions)
    }
}

impl TaggedAddress {
    /// Reads an address with or without a port, which is then the service's own. A host name needs a port.
    pub fn parse(text: &str, own_port: u16) -> Option<Self> {
        if text.parse::<IpAddr>().is_ok() {
            return Some(Self { address: text.to_owned(), port: own_port });
        }
        let (address, port) = text.rsplit_once(':')?;
        let address = address.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(address);
        let is_usable = !address.is_empty() && !address.contains(char::is_whitespace);
        is_usable.then_some(Self { address: address.to_owned(), port: port.parse().ok()? })
    }
}

impl Weights {
    /// Critical instances get no new connections, whatever this is.
    pub fn of(self, health: Health) -> u16 {
        if health == Health::Warning { self.warning } else { self.passing }
    }
}

impl Default for Weights {
    fn default() -> Self {
        Self { passing: 1, warning: 1 }
    }
}

impl AddressMode {
    pub const ALL: [AddressMode; 4] = [AddressMode::Auto, AddressMode::Alloc, AddressMode::Driver, AddressMode::Host];

    pub fn as_str(self) -> &'static str {
        match self {
            AddressMode::Auto => "auto",
            AddressMode::Alloc => "alloc",
            AddressMode::Driver => "driver",
            AddressMode::Host => "host",
        }
    }
}
