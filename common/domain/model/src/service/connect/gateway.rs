//! Services that are gateways of the mesh. The block becomes a config entry when the job is registered, and the node's
//! mesh proxy serves the entry in the network of each allocation.

use crate::service::connect::ANY;
use crate::service::connect::schema::{self, Field, Fields, blocks, number, text};
use crate::validation::{self, ValidationError, invalid};
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GatewayKind {
    /// Forwards connections from clients outside the mesh to services in it.
    Ingress,
    /// Forwards connections from services in the mesh to services outside it.
    Terminating,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateway {
    pub kind: GatewayKind,
    /// The config entry without its kind and name, with the keys of [`GatewayKind::schema`].
    pub entry: Fields,
    /// With the keys of [`schema::GATEWAY_PROXY`].
    pub proxy: Fields,
}

impl GatewayKind {
    pub const ALL: [Self; 2] = [Self::Ingress, Self::Terminating];

    /// The name of its block in job files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Terminating => "terminating",
        }
    }

    /// The `Kind` of its config entry, and of its instances in Consul's catalog.
    pub fn consul_kind(self) -> &'static str {
        match self {
            Self::Ingress => "ingress-gateway",
            Self::Terminating => "terminating-gateway",
        }
    }

    pub fn schema(self) -> &'static [Field] {
        match self {
            Self::Ingress => schema::INGRESS,
            Self::Terminating => schema::TERMINATING,
        }
    }
}

impl Gateway {
    /// Validates the listeners and services. The remaining rules apply when the block becomes a config entry.
    pub fn check(&self) -> Result<(), ValidationError> {
        let mut ports = BTreeSet::new();
        for listener in blocks(&self.entry, "Listeners") {
            let Some(port) = number::<u16>(listener, "Port") else { return invalid("a `listener` needs `port`") };
            if !ports.insert(port) {
                return invalid(format!("two listeners have port {port}; give each its own"));
            }
            check_services(listener, "listener")?;
        }
        match self.kind {
            GatewayKind::Ingress if ports.is_empty() => invalid("`ingress` needs at least one `listener` block"),
            GatewayKind::Ingress => Ok(()),
            GatewayKind::Terminating => check_services(&self.entry, "terminating"),
        }
    }
}

/// A job's gateway serves only its own namespace, so its services are plain names.
fn check_services(owner: &Fields, block: &str) -> Result<(), ValidationError> {
    if !owner.contains_key("Services") {
        return invalid(format!("`{block}` needs at least one `service` block"));
    }
    for name in blocks(owner, "Services").map(|service| text(service, "Name").unwrap_or_default()) {
        if name != ANY
            && let Err(reason) = validation::service_name(name)
        {
            return invalid(format!("the name {name:?} of a `service` in `{block}` {reason}"));
        }
    }
    Ok(())
}
