//! Finds the addresses of the node's host networks: the networks at whose addresses jobs ask for ports, with
//! `host_network`.

use crate::config::{AgentConfig, NetworkRule};
use ipnet::IpNet;
use model::{HostNetwork, NodePorts};
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use template::InterfaceAddress;

/// The beginning of the names of the overlay's interfaces, and of the label of the node's address there.
const OVERLAY_PREFIX: &str = "mc";

/// An IPv4 address with its interface.
type BoundAddress = (Ipv4Addr, String);

fn matches(rule: &NetworkRule, (address, interface): &BoundAddress) -> bool {
    rule.cidr.is_none_or(|range| range.contains(address))
        && rule.interface.as_ref().is_none_or(|name| name == interface)
}

/// The networks that the node has now. One without an address is left out.
pub fn find(rules: &BTreeMap<String, NetworkRule>, node_address: IpAddr) -> BTreeMap<String, BoundAddress> {
    if rules.is_empty() { BTreeMap::new() } else { choose(rules, node_address, &addresses()) }
}

/// Networks that no address of the machine matches.
pub fn missing(config: &AgentConfig) -> Vec<&str> {
    let found = find(&config.data_path.host_networks, config.address);
    config.data_path.host_networks.keys().filter(|name| !found.contains_key(*name)).map(String::as_str).collect()
}

/// The networks as they are reported to the servers, and the ports of the node's own address. Ports that a network
/// reserves are reserved at its address, whatever network a job asks for.
pub fn inventory(config: &AgentConfig) -> (BTreeMap<String, HostNetwork>, NodePorts) {
    let found = find(&config.data_path.host_networks, config.address);
    let ports_at = |address: IpAddr| {
        let here = found.iter().filter(|(_, (other, _))| IpAddr::V4(*other) == address);
        let more = here.flat_map(|(name, _)| &config.data_path.host_networks[name].reserved_ports).copied();
        let reserved = config.node.ports.reserved.iter().cloned().flatten().chain(more).collect();
        NodePorts::new(config.node.ports.dynamic.clone(), &reserved)
    };
    let network = |(name, (address, interface)): (&String, &BoundAddress)| {
        let address = IpAddr::V4(*address);
        (name.clone(), HostNetwork { interface: interface.clone(), address, ports: ports_at(address) })
    };
    (found.iter().map(network).collect_map(), ports_at(config.address))
}

/// Chooses the node's own address if it matches, else the lowest one.
fn choose(
    rules: &BTreeMap<String, NetworkRule>,
    node_address: IpAddr,
    all: &[BoundAddress],
) -> BTreeMap<String, BoundAddress> {
    let of_rule = |rule: &NetworkRule| {
        let matching = all.iter().filter(|found| matches(rule, found));
        matching.min_by_key(|(address, _)| (IpAddr::V4(*address) != node_address, *address)).cloned()
    };
    rules.iter().filter_map(|(name, rule)| Some((name.clone(), of_rule(rule)?))).collect_map()
}

/// The machine's IPv4 addresses, except those of the overlay.
fn addresses() -> Vec<BoundAddress> {
    let all = getifaddrs().into_iter().flatten();
    all.filter_map(|entry| found(entry.address?.as_sockaddr_in()?.ip(), &entry.interface_name)).collect()
}

/// The machine's addresses as address templates see them. Those of the overlay are left out, and link-local ones: they
/// come and go with allocations.
pub fn for_templates() -> Vec<InterfaceAddress> {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    let up = getifaddrs().into_iter().flatten().filter(|entry| entry.flags.contains(InterfaceFlags::IFF_UP));
    let all = up.filter_map(|entry| {
        let interface = interface_of(&entry.interface_name)?.to_owned();
        let address = routable_address(&entry.address?)?;
        let mask = routable_address(&entry.netmask?)?;
        let is_default = default_interfaces(&routes).any(|name| name == interface);
        Some(InterfaceAddress { interface, address: IpNet::with_netmask(address, mask).ok()?, is_default })
    });
    all.collect()
}

/// The interfaces of default routes. `routes` are those of `/proc/net/route`.
pub fn default_interfaces(routes: &str) -> impl Iterator<Item = &str> {
    routes.lines().filter_map(|route| {
        let words: Vec<&str> = route.split_whitespace().collect();
        let zero = Some(&"00000000");
        // The mask counts, too: VPNs have routes to halves of the internet, one of which also begins at 0.0.0.0.
        words.first().copied().filter(|_| words.get(1) == zero && words.get(7) == zero)
    })
}

/// An address with its interface.
fn found(address: Ipv4Addr, name: &str) -> Option<BoundAddress> {
    let interface = interface_of(name)?;
    (!address.is_link_local()).then(|| (address, interface.to_owned()))
}

/// The interface, unless it or the address is the overlay's. `name` may be the address's own label, such as `eth0:1`.
fn interface_of(name: &str) -> Option<&str> {
    let (interface, label) = name.split_once(':').unwrap_or((name, ""));
    (!interface.starts_with(OVERLAY_PREFIX) && !label.starts_with(OVERLAY_PREFIX)).then_some(interface)
}

/// The address, unless it is link-local.
pub fn routable_address(address: &SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| address.ip()).filter(|address| !address.is_link_local());
    let ipv6 = address.as_sockaddr_in6().map(|address| address.ip());
    let ipv6 = ipv6.filter(|address| !address.is_unicast_link_local());
    ipv4.map(IpAddr::V4).or(ipv6.map(IpAddr::V6))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn rule(cidr: &str, interface: &str) -> NetworkRule {
        NetworkRule {
            cidr: cidr.parse().ok(),
            interface: Some(interface.to_owned()).filter(|name| !name.is_empty()),
            reserved_ports: BTreeSet::new(),
        }
    }

    #[test]
    fn a_network_has_the_nodes_own_address_or_the_lowest_that_matches() {
        let found = |last: u8, interface: &str| (Ipv4Addr::new(10, 0, 0, last), interface.to_owned());
        let all = [found(9, "eth0"), found(5, "eth0"), found(7, "eth1"), found(6, "eth1")];
        let check = |cidr: &str, interface: &str, expected: Option<u8>| {
            let rules = BTreeMap::from([("x".to_owned(), rule(cidr, interface))]);
            let chosen = choose(&rules, [10, 0, 0, 9].into(), &all);
            assert_eq!(chosen.get("x").map(|(address, _)| address.octets()[3]), expected, "{cidr} {interface}");
        };
        check("10.0.0.0/24", "", Some(9));
        check("", "eth0", Some(9));
        check("", "eth1", Some(6));
        check("10.0.0.7/32", "", Some(7));
        check("10.0.0.7/32", "eth0", None);
    }

    #[test]
    fn overlay_addresses_are_excluded() {
        let check = |address: [u8; 4], name: &str, expected: Option<&str>| {
            assert_eq!(found(address.into(), name).map(|(_, interface)| interface).as_deref(), expected, "{name}");
        };
        check([10, 0, 0, 9], "eth0", Some("eth0"));
        check([10, 0, 0, 9], "eth0:1", Some("eth0"));
        check([10, 64, 0, 1], "lo:mc12ab", None);
        check([10, 64, 0, 1], "mc12abcdef0123", None);
        check([169, 254, 0, 1], "eth0", None);
    }

    #[test]
    fn templates_see_the_machines_addresses_and_its_default_route() {
        let node_address = for_templates();
        assert!(
            node_address.iter().any(|one| one.interface == "lo" && one.address.to_string() == "127.0.0.1/8"),
            "{node_address:?}"
        );
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
            eth0 00000000 0100000A 0003 0 0 100 00000000 0 0 0
            eth1 0000000A 00000000 0001 0 0 100 00FFFFFF 0 0 0
            tun0 00000000 0100080A 0003 0 0 0 00000080 0 0 0";
        assert_eq!(default_interfaces(routes).collect::<Vec<_>>(), ["eth0"]);
    }

    #[test]
    fn reserved_ports_are_those_of_the_address() {
        let mut config = AgentConfig::for_address([10, 77, 0, 11].into());
        config.node.ports.reserved = vec![22..=22];
        let local = NetworkRule { reserved_ports: [80].into(), ..rule("127.0.0.1/32", "lo") };
        config.data_path.host_networks = [("a".to_owned(), local), ("b".to_owned(), rule("127.0.0.1/32", ""))].into();
        let (networks, node_address) = inventory(&config);
        assert_eq!(node_address.reserved, [22..=22]);
        assert_eq!(networks["a"].ports.reserved, [22..=22, 80..=80]);
        assert_eq!(networks["a"], networks["b"]);
        config.data_path.host_networks.insert("c".to_owned(), rule("", "nothing0"));
        assert_eq!(missing(&config), ["c"]);
    }
}
