//! What the network of a container needs beyond that of an allocation: its host ports answer wherever an engine's would.

use super::Stack;
use crate::allocs::endpoints::LocalAlloc;
use crate::problem::Problem;
use agent_core::datapath::{NetError, NetworkRequest};
use ipnet::IpNet;
use model::{AllocId, AllocatedPort, InstanceNetwork, NodeId, RoutingSnapshot};
use netlink::{ContainerPorts, ExistingNetwork, PublishedPort, nat_container_key};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// The host ports of containers that nf_tables forwards.
#[derive(Default)]
pub(super) struct PublishedPorts {
    /// `None` while the kernel may have anything.
    written: Option<BTreeSet<PublishedPort>>,
    /// The addresses and ports at which services are registered in this node's own network, by service.
    registered: BTreeMap<String, Vec<SocketAddr>>,
    routing: RoutingSnapshot,
    pub problem: Problem,
}

impl Stack {
    /// Removes the network behind NAT that the container had in an earlier run, whose rules would take its ports.
    pub(super) async fn remove_nat_network(&mut self, request: &NetworkRequest) -> Result<(), NetError> {
        let Some(container) = request.container.as_ref().filter(|_| !self.nat_addresses.is_empty()) else {
            return Ok(());
        };
        let key = nat_container_key(container.alloc_id, &container.task);
        let found = self.network.list().await?;
        self.remove_nat_networks(&found, |existing| existing.short_id == key).await
    }

    /// Removes the networks behind NAT, among `found`, that are obsolete.
    pub(super) async fn remove_nat_networks(
        &mut self,
        found: &BTreeMap<String, ExistingNetwork>,
        is_obsolete: impl Fn(&ExistingNetwork) -> bool,
    ) -> Result<(), NetError> {
        for existing in found.values().filter(|existing| existing.is_behind_nat() && is_obsolete(existing)) {
            self.network.remove_existing(existing).await?;
            self.nat_addresses.retain(|address| Some(*address) != existing.address);
        }
        Ok(())
    }

    pub(super) async fn close_unpublished_ports(&self, id: AllocId, request: &NetworkRequest) -> Result<(), NetError> {
        let is_closed = request.container.as_ref().is_some_and(|container| !container.serves_every_port);
        let Some(IpAddr::V4(node)) = self.overlay.address().filter(|_| is_closed) else { return Ok(()) };
        let published = request.ports.iter().filter(|port| !is_on_loopback(port)).map(|port| port.to).collect();
        let ipv4 = |block: &IpNet| if let IpNet::V4(block) = block { Some(*block) } else { None };
        // The node's unconnected UDP sockets send from its own address.
        let own = IpNet::from(self.config.address);
        let neighbours = self.overlay.blocks.iter().chain([&own]).filter_map(ipv4).collect();
        Ok(self.network.close_unpublished_ports(id, &ContainerPorts { published, node, neighbours }).await?)
    }

    /// Brings the ports that nf_tables forwards up to date with the containers and the routing.
    pub(super) fn publish_ports(&mut self) {
        if let Some(routing) = &self.routing {
            self.published.follow(routing, self.config.node_id);
        }
        let ports: BTreeSet<PublishedPort> = self
            .allocs
            .with_host_ports()
            .iter()
            .flat_map(|(alloc, ports)| self.published.ports_of(alloc, ports))
            .collect();
        // The rules of an earlier agent stay while its containers are being adopted.
        let is_adopting = self.repair.at_start.is_some() && self.published.written.is_none();
        if self.published.written.as_ref() == Some(&ports) || (is_adopting && ports.is_empty()) {
            return;
        }

        let outcome = self.network.publish_ports(&ports);
        let before = std::mem::replace(&mut self.published.written, outcome.is_ok().then(|| ports.clone()));
        self.published.problem.record(outcome, "failed to forward host ports to containers");
        self.network.set_publishes_ports(!ports.is_empty());
        self.ensure_masquerade();
        let added: Vec<PublishedPort> = ports.difference(&before.unwrap_or_default()).copied().collect();
        if !added.is_empty() {
            forget_udp_flows(added);
        }
    }

    /// Writes the rules again, after another program may have changed them.
    pub(super) fn restore_published_ports(&mut self) {
        self.published.written.take_if(|ports| !ports.is_empty());
        self.publish_ports();
    }

    pub(super) fn check_published_ports(&mut self) {
        self.published.written.take_if(|ports| !ports.is_empty() && !self.network.has_published_ports());
        self.publish_ports();
    }
}

impl PublishedPorts {
    fn follow(&mut self, routing: &RoutingSnapshot, node: NodeId) {
        for (old, new) in self.routing.services_changed(routing) {
            let Some(name) = new.or(old).map(|service| &service.name) else { continue };
            let instances = new.into_iter().flat_map(|service| &service.instances);
            let on_node = instances.filter(|one| one.node_id == node && one.network == InstanceNetwork::Host);
            let registered: Vec<SocketAddr> = on_node.map(|one| SocketAddr::new(one.address, one.port)).collect();
            if registered.is_empty() {
                self.registered.remove(name);
            } else {
                self.registered.insert(name.clone(), registered);
            }
        }
        self.routing = routing.clone();
    }

    /// The programs deliver to an instance at the node's address as to a process of the node. A container that registers
    /// itself with `NOMAD_ADDR_*` is such an instance.
    fn ports_of(&self, alloc: &LocalAlloc, ports: &[AllocatedPort]) -> Vec<PublishedPort> {
        let mut published = Vec::new();
        let Some(network) = alloc.id.filter(|_| alloc.container().is_some()) else { return published };
        for port in ports {
            let on_loopback = is_on_loopback(port).then(|| port.socket_addr(alloc.address));
            let registered = self
                .registered
                .values()
                .flatten()
                .copied()
                .filter(|at| at.port() == port.host_port && port.address.is_none_or(|address| address == at.ip()));
            for at in registered.chain(on_loopback) {
                if let (SocketAddr::V4(at), SocketAddr::V4(to)) = (at, SocketAddr::new(alloc.address, port.to)) {
                    published.push(PublishedPort { at, to, network });
                }
            }
        }
        published
    }
}

fn is_on_loopback(port: &AllocatedPort) -> bool {
    port.address.is_some_and(|address| address.is_loopback())
}

/// Runs on a thread of its own, which inherits the node's network namespace.
fn forget_udp_flows(ports: Vec<PublishedPort>) {
    let report = |error: std::io::Error| {
        tracing::warn!(%error, "failed to remove tracked UDP flows; clients that keep their port may not reach a new container");
    };
    let work = move || PublishedPort::forget_udp_flows(&ports).unwrap_or_else(report);
    std::thread::Builder::new().name("conntrack".to_owned()).spawn(work).map_or_else(report, drop);
}
