//! Services that are gateways of the mesh. The block becomes a config entry when the job is registered, and the node's
//! mesh process serves the entry in the network of each allocation.

use super::schema::{self, Field, Fields, blocks, number, text};
use crate::job::driver::{ExecConfig, TaskDriver};
use crate::job::{NetworkMode, Resources, Task, TaskGroup};
use crate::service::Service;
use crate::validation::{ValidationError, invalid};
use std::collections::BTreeSet;

/// The port in an allocation's network at which its first terminating gateway accepts connections.
const FIRST_TERMINATING_PORT: u16 = 23000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GatewayKind {
    /// Leads clients outside the mesh to services in it.
    Ingress,
    /// Leads services in the mesh to services outside.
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

impl TaskGroup {
    pub fn gateways(&self) -> impl Iterator<Item = (&Service, &Gateway)> {
        self.services.iter().filter_map(|service| Some((service, service.gateway.as_deref()?)))
    }

    /// The port at which the service accepts connections of the mesh, if it is a terminating gateway.
    pub fn terminating_port(&self, service: &Service) -> Option<u16> {
        let terminating = self.gateways().filter(|(_, gateway)| gateway.kind == GatewayKind::Terminating);
        terminating.zip(FIRST_TERMINATING_PORT..).find(|((known, _), _)| *known == service).map(|(_, port)| port)
    }

    /// Gives a group of nothing but gateways a task that only waits, where Nomad adds one for Envoy: an allocation lives
    /// as long as its tasks.
    pub fn add_gateway_task(&mut self) {
        let Some((service, gateway)) = self.gateways().next().filter(|_| self.tasks.is_empty()) else { return };
        let wait =
            ExecConfig { command: "/bin/sleep".to_owned(), args: vec![i32::MAX.to_string()], ..ExecConfig::default() };
        let name = format!("connect-{}-{}", gateway.kind.as_str(), service.name);
        let resources = Resources { cpu_mhz: 10, memory_mb: 32, ..Resources::default() };
        self.tasks.push(Task { resources, ..Task::named(&name, TaskDriver::Exec(wait)) });
    }
}

impl Gateway {
    /// What the servers cannot leave to the validation of the config entry, and what is best reported at once.
    pub(super) fn check(&self, group: &TaskGroup) -> Result<(), ValidationError> {
        if group.network_mode() != NetworkMode::Bridge {
            return invalid("`gateway` requires network mode \"bridge\"; publish its listeners with `port` blocks");
        }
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
        if let (Err(reason), false) = (crate::validation::service_name(name), name == super::ANY) {
            return invalid(format!("the name {name:?} of a `service` in `{block}` {reason}"));
        }
    }
    Ok(())
}
