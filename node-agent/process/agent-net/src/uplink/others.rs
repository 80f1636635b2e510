//! The machine's interfaces besides the uplink: those with kernel ports, and those that replies may be routed to.

use crate::overlay::next_hops::DEFAULT_ROUTE_PROBE;
use bpf_loader::netdev::nic;
use bpf_loader::{Interfaces, UplinkMode};
use netlink::{Network, Uplink};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use usertext::one_line;

/// Limit of served addresses, of all further interfaces together. At each one, every kernel port takes an entry in the
/// kernel's tables.
const ADDRESSES_MAX: usize = 16;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct OtherInterfaces {
    /// Those of `client.kernel_port_interfaces`, with only their served addresses. `None` for one that is missing.
    with_ports: BTreeMap<String, Option<Uplink>>,
    /// See [`Interfaces::with_replies`].
    with_replies: Vec<Uplink>,
    pub lacks_default_route: bool,
    /// The uplink or an interface with kernel ports is a bridge.
    pub has_bridge: bool,
    notices: Vec<String>,
}

impl OtherInterfaces {
    /// The default route's interface is added to `with_replies`.
    pub async fn read_again(
        &self,
        network: &Network,
        uplink: &str,
        with_ports: &BTreeSet<String>,
        mut with_replies: BTreeSet<String>,
    ) -> Self {
        let mut found = Self::default();
        for name in with_ports {
            let interface = match network.uplink(name).await {
                Ok(interface) => Some(interface),
                Err(netlink::Error::NoInterface(_)) => {
                    found.notices.push(format!("kernel ports are closed at {name}: interface not found"));
                    None
                }
                Err(error) => {
                    found.notices.push(format!("kernel ports are closed at {name}: {}", one_line(&error)));
                    None
                }
            };
            found.with_ports.insert(name.clone(), interface);
        }
        found.choose_addresses(&self.addresses().collect());
        found.has_bridge = nic::is_bridge(uplink) || with_ports.iter().any(|name| nic::is_bridge(name));
        let default_route = network.egress_link(DEFAULT_ROUTE_PROBE).await;
        found.lacks_default_route = default_route.is_err();
        with_replies.extend(default_route);
        for name in with_replies.difference(with_ports).filter(|name| *name != uplink) {
            found.with_replies.extend(network.uplink(name).await);
        }
        found
    }

    pub fn with_ports(&self) -> impl Iterator<Item = &Uplink> {
        self.with_ports.values().flatten()
    }

    /// The addresses that have kernel ports.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.with_ports().flat_map(|interface| interface.addresses.iter().copied())
    }

    /// The interfaces that have a program.
    pub fn all(&self) -> impl Iterator<Item = &Uplink> {
        self.with_ports().chain(&self.with_replies)
    }

    pub fn attachments(&self, mode: UplinkMode, own_addresses: BTreeSet<IpAddr>) -> Interfaces {
        let mut with_ports = BTreeMap::new();
        for (name, interface) in &self.with_ports {
            let addresses = interface.iter().flat_map(|interface| &interface.addresses);
            with_ports.insert(name.clone(), addresses.copied().collect());
        }
        let with_replies = self.with_replies.iter().map(|interface| interface.name.clone()).collect();
        Interfaces { mode, with_ports, with_replies, own_addresses }
    }

    /// Messages for the operator.
    pub fn notices(&self) -> &[String] {
        &self.notices
    }

    /// Keeps the addresses that get kernel ports. A new one never takes the place of one that is `served`.
    fn choose_addresses(&mut self, served: &BTreeSet<IpAddr>) {
        let is_usable = |address: &IpAddr| match address {
            IpAddr::V4(address) => !address.is_link_local(),
            IpAddr::V6(address) => !address.is_unicast_link_local(),
        };
        let (mut chosen, new): (Vec<_>, Vec<_>) =
            self.addresses().filter(is_usable).partition(|address| served.contains(address));
        chosen.extend(new);
        if let Some(first) = chosen.get(ADDRESSES_MAX) {
            self.notices
                .push(format!("kernel ports are open at only {ADDRESSES_MAX} further addresses, and not at {first}"));
            chosen.truncate(ADDRESSES_MAX);
        }
        for Uplink { name, addresses, .. } in self.with_ports.values_mut().flatten() {
            if !addresses.iter().any(is_usable) {
                self.notices.push(format!("kernel ports are closed at {name}: it has no address"));
            }
            addresses.retain(|address| chosen.contains(address));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_beyond_the_limit_does_not_evict_one_that_serves() {
        let addresses: Vec<IpAddr> = (0..=16).map(|host| [192, 0, 2, host].into()).collect();
        let served = addresses[1..].iter().copied().collect();
        let interface = Uplink { name: "eth1".to_owned(), ifindex: 3, mac: None, mtu: 1500, addresses };
        let mut others =
            OtherInterfaces { with_ports: [("eth1".to_owned(), Some(interface))].into(), ..Default::default() };
        others.choose_addresses(&served);
        assert_eq!(others.addresses().collect::<BTreeSet<_>>(), served);
        assert!(others.notices()[0].ends_with("not at 192.0.2.0"));
    }
}
