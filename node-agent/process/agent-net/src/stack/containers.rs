//! Gives containers of the built-in runtime what an engine's default network would: a namespace behind NAT, with
//! published ports. To the data path and the service mesh, they are like an engine's containers.

use super::Stack;
use crate::allocs::ipam;
use crate::host::networks::HostNetworkAddresses;
use agent_core::datapath::{ContainerNetwork, ContainerRequest, NetError};
use dataplane::{ForwardedPort, Proto};
use model::AllocatedPort;
use netlink::{Attached, Attachment, ExistingNetwork, PublishedPort, container_key};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use usertext::one_line;

/// The ports of the containers that this agent has created or adopted.
#[derive(Debug, Default)]
pub(super) struct PublishedPorts {
    by_key: BTreeMap<String, Vec<PublishedPort>>,
    /// How the containers' networks were set up, also those without ports.
    pub networks: BTreeMap<String, (Attachment, Attached)>,
    /// The address that was assigned last.
    last_address: Option<IpAddr>,
}

impl PublishedPorts {
    /// The ports at addresses of other interfaces than the uplink, from which forwarding has to be enabled.
    pub fn in_host_networks(&self, networks: &HostNetworkAddresses) -> impl Iterator<Item = ForwardedPort> {
        let addresses = networks.addresses();
        let ports = self.by_key.values().flatten();
        let ports = ports.filter(move |port| addresses.contains(port.at.ip()) && !port.at.ip().is_loopback());
        ports.map(|port| ForwardedPort { at: port.at.into(), proto: Proto::Tcp, to: port.to.into(), allow: Vec::new() })
    }
}

impl Stack {
    pub(super) async fn create_container(&mut self, request: ContainerRequest) -> Result<ContainerNetwork, NetError> {
        let gateway = self.overlay.address().ok_or(NetError::NoAddressBlock)?;
        let key = container_key(request.alloc_id, &request.task);
        let found = self.network.list().await?;
        let existing = found.get(&key).and_then(|existing| existing.address);
        let address = match existing {
            Some(address) => address,
            None => self.new_container_address(&request, &found)?,
        };

        // Create the namespace, whose sockets then reach services.
        let attachment =
            self.overlay.attachment(request.alloc_id, address, &self.uplink).ok_or(NetError::NoAddressBlock)?;
        let attachment = Attachment { ipv6: None, ..attachment };
        let attached = self.network.attach_container(&key, &attachment).await?;
        let netns = attached.netns.clone();
        self.repair.on_adopted(&attachment, &attached);
        self.published.networks.insert(key.clone(), (attachment, attached));
        self.ensure_masquerade();
        self.containers.add(&mut self.datapath, netns.clone(), Some(gateway))?;
        if self.is_loopback_only() {
            self.firewall.forward_to_loopback(&self.network, self.loopback.clone());
        }

        // Publish its ports.
        let ports: Vec<PublishedPort> =
            request.ports.iter().flat_map(|port| self.published_at(port, address, gateway)).collect();
        if !ports.is_empty() {
            self.network.publish_ports(&key, &ports)?;
            if existing.is_none() {
                forget_udp_flows(ports.clone());
            }
            self.published.by_key.insert(key, ports);
            self.publisher.all_changed |= self.published.in_host_networks(&self.host_networks).next().is_some();
        }
        Ok(ContainerNetwork { netns, address, gateway })
    }

    fn new_container_address(
        &mut self,
        request: &ContainerRequest,
        found: &BTreeMap<String, ExistingNetwork>,
    ) -> Result<IpAddr, NetError> {
        // The translation would silently take the port from a program that listens on it.
        if !request.ports.is_empty()
            && let Some(port) = self.ports.conflict(&request.ports)
        {
            return Err(NetError::PortInUse(port));
        }
        let used: BTreeSet<IpAddr> = found.values().filter_map(|existing| existing.address).collect();
        let subnet = [self.config.data_path.container_subnet.into()];
        let address =
            ipam::next_free(&subnet, &used, self.published.last_address).ok_or(NetError::ContainerSubnetFull)?;
        self.published.last_address = Some(address);
        Ok(address)
    }

    /// On a node whose only address is loopback, services are routed to its overlay address instead.
    fn published_at(&self, port: &AllocatedPort, container: IpAddr, overlay: IpAddr) -> Vec<PublishedPort> {
        let at = port.socket_addr(self.config.address);
        let alias = self.is_loopback_only().then(|| SocketAddr::new(overlay, port.host_port));
        let published = |at| match (at, SocketAddr::new(container, port.to)) {
            (SocketAddr::V4(at), SocketAddr::V4(to)) => Some(PublishedPort { at, to }),
            _ => None,
        };
        [at].into_iter().chain(alias).filter_map(published).collect()
    }

    /// Removes the networks of containers, among `found`, that `is_obsolete`.
    pub(super) async fn remove_containers(
        &mut self,
        found: &BTreeMap<String, ExistingNetwork>,
        is_obsolete: impl Fn(&ExistingNetwork) -> bool,
    ) -> Result<(), NetError> {
        // Nothing may be left of a network that another program has removed, and it must not be repaired later.
        let is_gone = |key: &String, attachment: &Attachment| {
            is_obsolete(&ExistingNetwork {
                short_id: key.clone(),
                owner: Some(attachment.alloc_id),
                ..Default::default()
            })
        };
        self.published.networks.retain(|key, (attachment, _)| !is_gone(key, attachment));
        for existing in found.values().filter(|existing| existing.is_of_container() && is_obsolete(existing)) {
            self.publisher.all_changed |= self.published.in_host_networks(&self.host_networks).next().is_some();
            self.published.by_key.remove(&existing.short_id);
            self.published.networks.remove(&existing.short_id);
            self.network.remove_existing(existing).await?;
            self.containers.remove_deleted(&mut self.datapath)?;
        }
        Ok(())
    }

    pub(super) async fn restore_container(&mut self, key: &str) -> Result<(), NetError> {
        let Some((attachment, attached)) = self.published.networks.get_mut(key) else { return Ok(()) };
        *attached = self.network.attach_container(key, attachment).await?;
        self.containers.add(&mut self.datapath, attached.netns.clone(), Some(attachment.gateway))
    }

    /// Writes the rules of all containers again, after another program has changed some.
    pub(super) fn publish_all_ports_again(&self) {
        for (key, ports) in &self.published.by_key {
            if let Err(error) = self.network.publish_ports(key, ports) {
                tracing::error!(error = one_line(&error), "failed to restore the published ports of a container");
            }
        }
    }

    /// Writes the rules that are missing.
    pub(super) fn restore_published_ports(&self) {
        if self.published.by_key.is_empty() {
            return;
        }
        let restored = self.network.published_containers().and_then(|present| {
            let mut missing = self.published.by_key.iter().filter(|(key, _)| !present.contains(*key));
            missing.try_for_each(|(key, ports)| self.network.publish_ports(key, ports))
        });
        if let Err(error) = restored {
            tracing::error!(
                error = one_line(&error),
                "failed to restore the published ports of containers; will retry"
            );
        }
    }
}

/// Runs on a thread of its own, which inherits the node's network namespace.
fn forget_udp_flows(ports: Vec<PublishedPort>) {
    let report = |error: std::io::Error| {
        tracing::warn!(%error, "failed to remove tracked UDP flows; clients that keep their port may not reach a new container");
    };
    let work = move || PublishedPort::forget_udp_flows(&ports).unwrap_or_else(report);
    std::thread::Builder::new().name("conntrack".to_owned()).spawn(work).map_or_else(report, drop);
}
