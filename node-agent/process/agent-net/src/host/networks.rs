//! Addresses of host networks other than the node's own, and the host ports there.

use agent_core::config::NetworkRule;
use agent_core::node::host_networks;
use dataplane::Proto;
use ipnet::IpNet;
use netlink::{ForwardedPort, Uplink};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

#[derive(Debug)]
pub struct HostNetworkAddresses {
    rules: BTreeMap<String, NetworkRule>,
    node_address: IpAddr,
    /// The interface of each address.
    interfaces: BTreeMap<Ipv4Addr, String>,
}

impl HostNetworkAddresses {
    pub fn new(rules: BTreeMap<String, NetworkRule>, node_address: IpAddr) -> Self {
        let mut addresses = Self { rules, node_address, interfaces: BTreeMap::new() };
        addresses.refresh();
        addresses
    }

    /// Reads the addresses again. Returns whether they have changed.
    pub fn refresh(&mut self) -> bool {
        let found = host_networks::find(&self.rules, self.node_address).into_values();
        let found = found.filter(|(address, _)| IpAddr::V4(*address) != self.node_address).collect_map();
        std::mem::replace(&mut self.interfaces, found) != self.interfaces
    }

    pub fn addresses(&self) -> BTreeSet<Ipv4Addr> {
        self.interfaces.keys().copied().collect()
    }

    pub fn interfaces(&self) -> &BTreeMap<Ipv4Addr, String> {
        &self.interfaces
    }

    /// The host ports for clients that come by other interfaces than the uplink, such as containers that the agent does
    /// not run.
    pub fn forwarded_ports(
        &self,
        ports: impl Iterator<Item = dataplane::ForwardedPort>,
        uplink: &Uplink,
    ) -> BTreeSet<ForwardedPort> {
        ports.filter_map(|port| self.forwarded_port(&port, uplink)).collect()
    }

    fn forwarded_port(&self, port: &dataplane::ForwardedPort, uplink: &Uplink) -> Option<ForwardedPort> {
        let (SocketAddr::V4(at), SocketAddr::V4(to)) = (port.at, port.to) else { return None };
        let ipv4 = |range: &IpNet| match range {
            IpNet::V4(range) => Some(*range),
            IpNet::V6(_) => None,
        };
        // If only IPv6 clients may use the port, the list is empty, and nobody may use it here.
        let allow = (!port.allow.is_empty()).then(|| port.allow.iter().filter_map(ipv4).collect());
        let is_uplink = uplink.addresses.contains(&port.at.ip());
        let link = if is_uplink { &uplink.name } else { self.interfaces.get(at.ip())? }.clone();
        Some(ForwardedPort {
            link,
            is_uplink,
            at,
            is_udp: port.proto == Proto::Udp,
            to,
            allow,
            allow_by_link: [].into(),
        })
    }
}
