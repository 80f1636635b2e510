//! Finds the machine's interfaces that the firewall rules have to know, besides our own.

use super::listing::find;
use super::tracking::dump_request;
use super::{ENGINES, IPV4, IPV6};
use crate::Network;
use crate::error::Error;
use crate::message::dump;
use ipnet::Ipv4Net;
use nix::ifaddrs::InterfaceAddress;
use nix::libc::NETLINK_ROUTE;
use nix::net::if_::{InterfaceFlags, if_indextoname, if_nametoindex};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

// linux/rtnetlink.h, linux/if_link.h
const NEW_LINK: u16 = 16;
const GET_LINK: u16 = 18;
const LINK_HEADER: usize = 16;
const LINK_NAME: u16 = 3;
const LINK_INFO: u16 = 18;
const INFO_KIND: u16 = 1;

/// If these change, the rules have to be written again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OtherLinks {
    /// The interfaces at which replies to allocations may arrive. Empty while there is no allocation to need them.
    pub(crate) with_ipv4: BTreeSet<String>,
    pub(crate) with_ipv6: BTreeSet<String>,
    bridges: BTreeSet<String>,
    /// The index of each interface with an address, which stays when it is renamed.
    indices: BTreeMap<String, u32>,
}

impl Network {
    pub fn other_links(&self) -> OtherLinks {
        let mut links = OtherLinks { bridges: bridges(), ..OtherLinks::default() };
        if self.needs_masquerade() {
            for (address, link) in machine_addresses() {
                let of_family = if address.is_ipv4() { &mut links.with_ipv4 } else { &mut links.with_ipv6 };
                links.indices.extend(if_nametoindex(link.as_str()).map(|index| (link.clone(), index)));
                of_family.insert(link);
            }
        }
        links
    }

    /// Disables forwarding where it was enabled under a former name. The record of that would be lost with the next rules,
    /// and with it the rule that keeps the interface from routing for others.
    pub fn release_renamed(&self, before: &OtherLinks) -> Result<(), Error> {
        for (former, index) in &before.indices {
            let Ok(name) = if_indextoname(*index) else { continue };
            let name = name.to_string_lossy().into_owned();
            // The name of a deleted interface is empty.
            if name.is_empty() || name == *former {
                continue;
            }
            for family in [&IPV4, &IPV6] {
                if let Some(mark) = self.forwarding_marks(family)?.get(former) {
                    family.restore_forwarding((&name, mark))?;
                }
            }
        }
        Ok(())
    }
}

/// The addresses by which this machine reaches others, each with its interface. Those of nodes' own interfaces are left out.
pub fn machine_addresses() -> Vec<(IpAddr, String)> {
    let all = nix::ifaddrs::getifaddrs().inspect_err(|error| tracing::warn!(%error, "failed to list the addresses"));
    let mut found = Vec::new();
    for entry in all.into_iter().flatten() {
        // An IPv4 address may have a label, such as `eth0:1`.
        let link = entry.interface_name.split(':').next().unwrap_or_default();
        if entry.flags.contains(InterfaceFlags::IFF_LOOPBACK) || is_of_node(link) {
            continue;
        }
        let Some(address) = entry.address else { continue };
        if let Some(ipv4) = address.as_sockaddr_in() {
            found.push((ipv4.ip().into(), link.to_owned()));
        } else if let Some(ipv6) = address.as_sockaddr_in6().filter(|ipv6| !ipv6.ip().is_unicast_link_local()) {
            found.push((ipv6.ip().into(), link.to_owned()));
        }
    }
    found
}

/// The link-local IPv6 addresses of all interfaces but those of nodes.
pub fn link_local_addresses() -> BTreeSet<IpAddr> {
    let entries = nix::ifaddrs::getifaddrs().into_iter().flatten().filter(|entry| !is_of_node(&entry.interface_name));
    let addresses = entries.filter_map(|entry| Some(entry.address?.as_sockaddr_in6()?.ip()));
    addresses.filter(Ipv6Addr::is_unicast_link_local).map(IpAddr::V6).collect()
}

/// The machine's addresses that belong to none of these interfaces, each with its own. Containers in an engine's default
/// network count as the node, so those bridges are left out too.
pub fn closed_addresses(open: &BTreeSet<String>) -> BTreeMap<IpAddr, String> {
    let is_open = |link: &String| open.contains(link) || ENGINES.contains(&link.as_str());
    let (opened, others): (Vec<_>, Vec<_>) = machine_addresses().into_iter().partition(|(_, link)| is_open(link));
    others.into_iter().filter(|(address, _)| opened.iter().all(|(other, _)| other != address)).collect()
}

/// Whether a container engine has made the interface, by its name. What comes from there is of this machine.
pub fn is_engine_bridge(link: &str) -> bool {
    // Docker appends the start of the network's id. An operator's `br-lan` leads outside.
    let is_network_id = |id: &str| id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    ENGINES.contains(&link)
        || link.strip_prefix("br-").is_some_and(is_network_id)
        || ["podman", "cni-podman"].iter().any(|prefix| link.starts_with(prefix))
}

/// The IPv4 subnets of the containers that engines keep behind NAT.
pub fn engine_subnets() -> Vec<Ipv4Net> {
    let entries = nix::ifaddrs::getifaddrs().into_iter().flatten();
    entries.filter(|entry| is_engine_bridge(&entry.interface_name)).filter_map(ipv4_subnet).collect()
}

/// Whether the interface exists, but is down or has no carrier.
pub fn is_link_down(name: &str) -> bool {
    entries_of(name).any(|entry| !entry.flags.contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING))
}

/// Another interface in a subnet of the uplink that answers ARP for the uplink's addresses, as Linux does by default.
pub fn arp_competitor(uplink: &str) -> Option<String> {
    let subnets = ipv4_subnets(uplink);
    let is_unset = |link: &str, name: &str| {
        std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{link}/{name}")).is_ok_and(|value| value.trim() == "0")
    };
    for (address, link) in machine_addresses() {
        if let IpAddr::V4(address) = address
            && link != uplink
            && subnets.iter().any(|subnet| subnet.contains(&address))
            && ["arp_ignore", "arp_filter"].iter().all(|name| is_unset("all", name) && is_unset(&link, name))
        {
            return Some(link);
        }
    }
    None
}

pub fn ipv4_subnets(name: &str) -> Vec<Ipv4Net> {
    entries_of(name).filter_map(ipv4_subnet).collect()
}

fn ipv4_subnet(entry: InterfaceAddress) -> Option<Ipv4Net> {
    Ipv4Net::with_netmask(entry.address?.as_sockaddr_in()?.ip(), entry.netmask?.as_sockaddr_in()?.ip()).ok()
}

fn entries_of(name: &str) -> impl Iterator<Item = InterfaceAddress> {
    nix::ifaddrs::getifaddrs().into_iter().flatten().filter(move |entry| entry.interface_name == name)
}

pub(super) fn bridges() -> BTreeSet<String> {
    let listed = dump(NETLINK_ROUTE, &dump_request(GET_LINK), NEW_LINK, |link: &[u8]| {
        let attributes = link.get(LINK_HEADER..)?;
        let name = find(attributes, &[LINK_NAME])?.strip_suffix(b"\0")?;
        (find(attributes, &[LINK_INFO, INFO_KIND])? == b"bridge\0").then(|| String::from_utf8_lossy(name).into_owned())
    });
    listed.inspect_err(|error| tracing::warn!(%error, "failed to list the bridges")).into_iter().flatten().collect()
}

/// Whether the name begins like those of any node's interfaces: `mc`, and four digits of its id.
fn is_of_node(link: &str) -> bool {
    let digits = link.strip_prefix("mc").and_then(|rest| rest.get(..4));
    digits.is_some_and(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operators_bridge_is_no_engines() {
        assert_eq!(["docker0", "br-3f2a9c01d4e7", "podman1"].map(is_engine_bridge), [true; 3]);
        assert_eq!(["br-lan", "br-ex", "br0"].map(is_engine_bridge), [false; 3]);
    }
}
