//! Validation of a group's `connect` blocks: sidecars, upstreams, gateways and exposed paths.

use model::namespace::check_name;
use model::validation::{self, invalid};
use model::{CheckKind, Gateway, NetworkMode, ProxySide, Service, TaskGroup, Upstream, ValidationError};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::SocketAddr;

/// Validates the `connect` blocks of a group.
pub fn check(group: &TaskGroup) -> Result<(), ValidationError> {
    for service in group.tasks.iter().flat_map(|task| &task.services) {
        if service.connect.is_some() || service.gateway.is_some() {
            return refuse(service, "`connect` is only valid in group services, not in task services");
        }
    }
    for service in group.all_services() {
        check_exposed_checks(service)?;
    }

    let mut upstream_addresses = BTreeSet::new();
    let mut sidecar_ports = BTreeSet::new();
    let numbers = port_numbers(group);
    for (service, connect, port) in group.connect_services() {
        if group.network_mode() != NetworkMode::Bridge {
            return refuse(service, "`connect` requires network mode \"bridge\"");
        }
        let port = match &connect.port_label {
            Some(label) => port_of(&numbers, label),
            None => port.to_string(),
        };
        if !sidecar_ports.insert(port.clone()) {
            return refuse(
                service,
                format!("sidecar port {port} is used by another service; set a different port in `sidecar_service`"),
            );
        }
        for upstream in &connect.upstreams {
            if let Err(reason) = check_upstream(upstream, &mut upstream_addresses) {
                return refuse(service, reason);
            }
        }
        if let Err(reason) = connect.config.check(ProxySide::Inbound) {
            return refuse(service, reason);
        }
    }

    for (service, gateway) in group.gateways() {
        if let Err(reason) = check_gateway(gateway, group) {
            return refuse(service, reason);
        }
    }
    check_exposed_paths(group, &sidecar_ports)
}

/// The numbers that the job gives its ports in the allocation's network, by label.
fn port_numbers(group: &TaskGroup) -> BTreeMap<&str, u16> {
    let mut numbers = BTreeMap::new();
    for port in group.ports() {
        if let Some(number) = port.to.or(port.static_port) {
            numbers.insert(port.label.as_str(), number);
        }
    }
    numbers
}

/// Identifies a port by its number, or by its label if the scheduler chooses the number.
fn port_of(numbers: &BTreeMap<&str, u16>, label: &str) -> String {
    match numbers.get(label) {
        Some(number) => number.to_string(),
        None => label.to_owned(),
    }
}

fn refuse(service: &Service, reason: impl Display) -> Result<(), ValidationError> {
    invalid(format!("service `{}`: {reason}", service.name))
}

fn check_exposed_checks(service: &Service) -> Result<(), ValidationError> {
    for check in service.checks.iter().filter(|check| check.expose) {
        if service.connect.is_none() || !matches!(check.kind, CheckKind::Http { .. } | CheckKind::Grpc { .. }) {
            return invalid(format!(
                "check `{}` of service `{}`: `expose` requires a check of type \"http\" or \"grpc\" and a service with \
                 `connect`",
                check.name, service.name
            ));
        }
    }
    Ok(())
}

/// Adds the upstream's local address to `bound`, the addresses of the group's earlier upstreams.
fn check_upstream(upstream: &Upstream, bound: &mut BTreeSet<SocketAddr>) -> Result<(), ValidationError> {
    if let Err(reason) = validation::service_name(&upstream.destination) {
        return invalid(format!("upstream {:?}: destination_name {reason}", upstream.destination));
    }
    if let Some(Err(reason)) = upstream.namespace.as_deref().map(check_name) {
        return invalid(format!("upstream {:?}: destination_namespace {reason}", upstream.destination));
    }
    let address = upstream.local_bind_addr();
    if !bound.insert(address) {
        return invalid(format!("two upstreams listen at {address}; give each its own local_bind_port"));
    }
    if let Err(reason) = upstream.config.check(ProxySide::Upstream) {
        return invalid(format!("upstream {:?}: {reason}", upstream.destination));
    }
    Ok(())
}

fn check_gateway(gateway: &Gateway, group: &TaskGroup) -> Result<(), ValidationError> {
    if group.network_mode() != NetworkMode::Bridge {
        return invalid("`gateway` requires network mode \"bridge\"; publish its listeners with `port` blocks");
    }
    gateway.check()
}

fn check_exposed_paths(group: &TaskGroup, sidecar_ports: &BTreeSet<String>) -> Result<(), ValidationError> {
    let labels: BTreeSet<&String> = group.ports().iter().map(|port| &port.label).collect();
    let numbers = port_numbers(group);
    let mut exposed = BTreeSet::new();
    for (service, connect, _) in group.connect_services() {
        for path in &connect.expose {
            let label = &path.listener_port;
            let refuse =
                |reason: String| invalid(format!("service `{}`: expose {:?}: {reason}", service.name, path.path));
            path.check().or_else(|reason| refuse(reason.to_string()))?;
            if !labels.contains(label) {
                return refuse(format!(
                    "listener_port `{label}` is not a port of the group's network; add a `port` block"
                ));
            }
            let port = port_of(&numbers, label);
            if sidecar_ports.contains(&port) || port == path.local_port.to_string() {
                return refuse(format!(
                    "listener_port `{label}` is used by the program or a sidecar; choose another port"
                ));
            }
            if !exposed.insert((port, &path.path)) {
                return refuse(format!("the path is exposed twice at `{label}`; remove one"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Connect, Network, PortRequest, ProxyConfig, Upstream};

    #[test]
    fn invalid_connect_blocks_are_rejected() {
        let upstream = |bind_port| Upstream {
            destination: "db".to_owned(),
            namespace: None,
            datacenter: None,
            bind_address: None,
            bind_port,
            config: ProxyConfig::default(),
        };
        let group = |mode, ports: &[u16]| {
            let upstreams = ports.iter().copied().map(upstream).collect();
            let connect = Some(Connect { upstreams, ..Connect::default() });
            TaskGroup {
                network: Some(Network::of(mode, Vec::new())),
                services: vec![Service { connect, ..Service::named("web", Some("9001")) }],
                ..TaskGroup::named("g")
            }
        };
        assert_eq!(check(&group(NetworkMode::Bridge, &[5432, 5433])), Ok(()));
        assert!(check(&group(NetworkMode::Bridge, &[5432, 5432])).unwrap_err().as_str().contains("127.0.0.1:5432"));
        assert!(check(&group(NetworkMode::Host, &[])).unwrap_err().as_str().contains("bridge"));
        let mut colliding = group(NetworkMode::Bridge, &[]);
        let port = PortRequest { label: "21000".to_owned(), static_port: None, to: Some(21000), host_network: None };
        colliding.network = Some(Network::of(NetworkMode::Bridge, vec![port]));
        let at_first_port = Some(Connect { port_label: Some("21000".to_owned()), ..Connect::default() });
        colliding.services.push(Service { connect: at_first_port, ..Service::named("api", Some("9002")) });
        assert!(check(&colliding).unwrap_err().as_str().contains("port 21000 is used by another service"));
    }
}
