//! What a registration says beyond what routing needs, kept so that Consul's API returns it as it was given.
//!
//! A service with a [`Verbatim`] may have an address that nothing can route to, such as a host name or another
//! machine's loopback address. Its instance is then listed, but has no port, so that no data path or proxy uses it.

use crate::service::external::{ExternalChange, ExternalOp};
use crate::service::node_service::NodeService;
use crate::service::prepared_query::{QueryChange, QueryDetails};
use crate::service::steering::{Families, Steering};
use crate::service::{Instance, InstanceNetwork};
use crate::store::lock::{LockChange, SessionDetails};
use crate::{Command, TxnOp};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// Limit for the texts of a [`Verbatim`].
pub const VERBATIM_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verbatim {
    /// Any text. Empty: the service is at its node's address.
    pub address: String,
    /// Writes to the catalog may replace the tags that the service's agent reports.
    pub enable_tag_override: bool,
    /// The tags that the agent reports, if the catalog has replaced them.
    pub overridden_tags: Option<Vec<String>>,
    /// Fields that only Consul's clients read, such as `Locality`, as a JSON object. Empty for none.
    pub extras: String,
}

/// Where clients are told to find an instance, if not at the address that the data path uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Advertised {
    Address(SocketAddr),
    Host { name: Arc<str>, port: u16 },
}

impl Verbatim {
    pub fn bytes(&self) -> usize {
        self.address.len() + self.extras.len() + self.overridden_tags.iter().flatten().map(String::len).sum::<usize>()
    }
}

impl Instance {
    /// The instance as one that DNS and catalogs list at this address, and that gets no traffic from the cluster.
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
            steering: Steering { families, ..Steering::default() },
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

impl Command {
    /// Whether the command has a field of [`crate::features::VERBATIM_REGISTRATIONS`].
    pub(crate) fn has_verbatim_fields(&self) -> bool {
        let any_of = |services: &[NodeService]| services.iter().any(|service| service.verbatim.is_some());
        match self {
            Command::SetNodeServices { services, .. } => any_of(services),
            Command::ChangeNodeServices { changes, .. } => any_of(&changes.services),
            Command::ChangeExternal(change) => change.has_verbatim_fields(),
            Command::Transaction(ops) => ops.iter().any(|op| match op {
                TxnOp::External(op) => {
                    matches!(&**op, ExternalOp::Change { change, .. } if change.has_verbatim_fields())
                }
                _ => false,
            }),
            Command::ChangeLock(LockChange::Create(session)) => session.details != SessionDetails::default(),
            Command::ChangeQuery(QueryChange::Set(query)) => query.details != QueryDetails::default(),
            _ => false,
        }
    }
}

impl ExternalChange {
    fn has_verbatim_fields(&self) -> bool {
        match self {
            ExternalChange::Register(service) => service.verbatim().is_some(),
            ExternalChange::SetNode(node) => !node.id.is_empty(),
            _ => false,
        }
    }
}
