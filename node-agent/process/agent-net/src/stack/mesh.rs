//! The service mesh in the kernel: publishes its tables, and looks after the connections that were opened before they
//! changed.

use super::{OWN_NETNS, Stack, send_reply};
use crate::Reply;
use agent_core::datapath::NetError;
use bpf_loader::{AcceptedSocket, HOST_NETNS, accepted_sockets, reset_sockets};
use dataplane::Proto;
use dataplane::mesh::IntentionVerdict;
use dataplane::sites::Sites;
use model::{InstanceNetwork, RoutingSnapshot};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use usertext::one_line;

impl Stack {
    pub(super) fn publish_mesh(&mut self, sites: &Sites) -> Result<(), NetError> {
        let Some(routing) = &self.routing else { return Ok(()) };
        let own = self.ports.reserved().iter().filter(|own| own.proto == Proto::Tcp).map(|own| own.port..=own.port);
        let node_ports = own.chain(self.config.withheld_ports.iter().cloned()).collect();
        let rules = self.config.intentions.borrow().clone();
        let routing = self.shortcuts.with_kernel_ports(routing);
        self.mesh.publish(&mut self.datapath, (self.config.node_id, &routing, sites), rules, node_ports)
    }

    /// The network namespaces that have strict ports. None on a node that no other machine reaches.
    pub(super) fn strict_namespaces(&self) -> BTreeMap<u32, PathBuf> {
        let is_strict =
            |address| matches!(address, IpAddr::V4(address) if self.mesh.image().has_strict_port_at(address));
        if self.uplink.get().is_none() || self.mesh.image().ports.is_empty() {
            return BTreeMap::new();
        }
        let host = self
            .served_addresses()
            .into_iter()
            .chain(self.host_networks.addresses().into_iter().map(IpAddr::V4))
            .any(is_strict);
        let allocs = self.allocs.all().filter(|alloc| is_strict(alloc.address));
        allocs
            .map(|alloc| (alloc.ifindex, alloc.netns.clone()))
            .chain(host.then(|| (HOST_NETNS, OWN_NETNS.into())))
            .collect_map()
    }

    /// Resets the connections in the kernel that intentions would deny now, if the cluster is set to.
    pub(super) fn close_revoked(&mut self) {
        if !self.mesh.take_revocation() {
            return;
        }
        let (Some(routing), Some(compilation)) = (&self.routing, self.publisher.compilation()) else { return };
        let mesh = self.mesh.image().clone();
        let enforced = compilation.enforced_intentions();
        let neighbours: BTreeSet<IpAddr> = self.allocs.all().map(|alloc| alloc.address).collect();
        let ports = self.local_ports(routing, |at| {
            mesh.port(*at.ip(), at.port()).is_some() || compilation.protects_any_at((*at.ip()).into())
        });
        let prefix = routing.ipv6_prefix.map(|prefix| prefix.network());
        let is_denied = move |socket: &AcceptedSocket, at: SocketAddrV4| {
            let Some(client) = overlay_ipv4(socket.client.ip(), prefix) else { return false };
            neighbours.contains(&client.into()) && mesh.verdict(client, *at.ip(), at.port()) == IntentionVerdict::Deny
                || !mesh.is_audited(*at.ip(), at.port()) && enforced.denies(client, at)
        };
        tokio::task::spawn_blocking(move || {
            for (at, netns) in ports {
                let revoked = |mut sockets: Vec<AcceptedSocket>| {
                    sockets.retain(|socket| is_denied(socket, at));
                    reset_sockets(&netns, &sockets)
                };
                match accepted_sockets(&netns, at).and_then(revoked) {
                    Ok(0) => {}
                    Ok(closed) => tracing::info!(closed, instance = %at, "closed connections that no intention allows"),
                    Err(error) => tracing::warn!(
                        error = one_line(&error),
                        instance = %at,
                        "failed to close connections that no intention allows"
                    ),
                }
            }
        });
    }

    /// Counts the connections from other nodes to this node's ports in the mesh. The mesh proxy's own are local.
    pub(super) fn count_plain_connections(&self, reply: Reply<u64>) {
        let Some(routing) = self.routing.clone() else { return send_reply(reply, Ok(0)) };
        let ports = self.local_ports(&routing, |at| self.mesh.image().port(*at.ip(), at.port()).is_some());
        let own = self.config.node_id;
        tokio::task::spawn_blocking(move || {
            let prefix = routing.ipv6_prefix.map(|prefix| prefix.network());
            let is_remote = |socket: &AcceptedSocket| {
                let client = overlay_ipv4(socket.client.ip(), prefix).map(IpAddr::V4);
                client
                    .is_some_and(|client| routing.nodes.iter().any(|node| node.id != own && node.owns_address(client)))
            };
            // An allocation that has stopped meanwhile has no connections.
            let sockets = ports.iter().flat_map(|(at, netns)| accepted_sockets(netns, *at).unwrap_or_default());
            send_reply(reply, Ok(sockets.filter(is_remote).count() as u64));
        });
    }

    /// The ports of this node's instances, with their network namespaces.
    fn local_ports(
        &self,
        routing: &RoutingSnapshot,
        is_wanted: impl Fn(&SocketAddrV4) -> bool,
    ) -> BTreeMap<SocketAddrV4, PathBuf> {
        let instances = routing.services.values().flat_map(|service| &service.instances);
        let ports = instances.filter(|instance| instance.node_id == self.config.node_id).filter_map(|instance| {
            let IpAddr::V4(address) = instance.address else { return None };
            let netns = match instance.network {
                InstanceNetwork::Bridge => self.allocs.all().find(|alloc| alloc.address == address)?.netns.clone(),
                InstanceNetwork::Host => OWN_NETNS.into(),
                InstanceNetwork::External => return None,
            };
            Some((SocketAddrV4::new(address, instance.port), netns))
        });
        ports.filter(|(at, _)| is_wanted(at)).collect_map()
    }
}

/// `None` for an IPv6 address outside the overlay's `prefix`.
fn overlay_ipv4(address: IpAddr, prefix: Option<ipnet::Ipv6Net>) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(address) => prefix?.contains(&address).then(|| Ipv4Addr::from_bits(address.to_bits() as u32)),
    }
}
