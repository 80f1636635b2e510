//! Address pools, and the addresses that services and the ingress have from them.

use crate::routing::node::RoutedNode;
use ipnet::IpNet;
use scalar::matches_glob;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    pub pools: BTreeMap<String, AddressPool>,
    /// The services at each address, by cluster-wide name. They are all of one namespace.
    pub assigned: BTreeMap<IpAddr, BTreeSet<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressPool {
    pub name: String,
    pub ranges: Vec<AddressRange>,
    /// The kernel's routing table from which a routing daemon announces the addresses. `None`: one node answers ARP and
    /// NDP for each.
    pub route_table: Option<u32>,
    /// Patterns for the names of the nodes that may announce it. Empty for all.
    pub nodes: Vec<String>,
    /// Those nodes must also have all of these meta values.
    pub node_meta: BTreeMap<String, String>,
    /// Patterns for the namespaces that may use it. Empty for all.
    pub namespaces: Vec<String>,
    /// The addresses that lead to the HTTP ingress.
    pub ingress: BTreeSet<IpAddr>,
}

/// Consecutive addresses of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

impl Addresses {
    /// How many IPv4 addresses can be in use. Nodes repeat the list to each other every second.
    pub const IPV4_MAX: usize = 256;
    /// The same for IPv6. Each takes an entry of a kernel map that also has the node's own addresses.
    pub const IPV6_MAX: usize = 48;

    pub fn pool_of(&self, address: IpAddr) -> Option<&AddressPool> {
        self.pools.values().find(|pool| pool.contains(address))
    }

    /// The addresses of services and of the ingress.
    pub fn in_use(&self) -> impl Iterator<Item = IpAddr> {
        self.assigned.keys().chain(self.pools.values().flat_map(|pool| &pool.ingress)).copied()
    }

    /// The addresses that a service has from a pool.
    pub fn of_service(&self, service: &str, pool: &AddressPool) -> impl Iterator<Item = IpAddr> {
        let own = self.assigned.iter().filter(move |(_, services)| services.contains(service));
        own.map(|(address, _)| *address).filter(|address| pool.contains(*address))
    }
}

impl AddressPool {
    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }

    pub fn allows_namespace(&self, namespace: &str) -> bool {
        matches_any(&self.namespaces, namespace)
    }

    pub fn allows_node(&self, node: &RoutedNode) -> bool {
        let has_meta = self.node_meta.iter().all(|(key, value)| node.meta.get(key) == Some(value));
        node.has_data_path() && has_meta && matches_any(&self.nodes, &node.name)
    }
}

fn matches_any(patterns: &[String], name: &str) -> bool {
    patterns.is_empty() || patterns.iter().any(|pattern| matches_glob(pattern, name))
}

impl AddressRange {
    pub fn is_ipv4(self) -> bool {
        self.first.is_ipv4()
    }

    pub fn contains(self, address: IpAddr) -> bool {
        // Every IPv4 address sorts before every IPv6 address.
        (self.first..=self.last).contains(&address)
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    pub fn iter(self) -> impl Iterator<Item = IpAddr> {
        let next = move |address: &IpAddr| match *address {
            address if address == self.last => None,
            IpAddr::V4(address) => Some(Ipv4Addr::from_bits(address.to_bits() + 1).into()),
            IpAddr::V6(address) => Some(Ipv6Addr::from_bits(address.to_bits() + 1).into()),
        };
        std::iter::successors(Some(self.first), next)
    }
}

impl From<IpNet> for AddressRange {
    fn from(network: IpNet) -> Self {
        Self { first: network.network(), last: network.broadcast() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid range `{}`: {problem}", text.escape_debug())]
pub struct InvalidRange {
    text: String,
    problem: RangeProblem,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum RangeProblem {
    #[error("the network begins at {0}; write that, or FIRST-LAST")]
    HasHostBits(IpAddr),
    #[error("it mixes IPv4 and IPv6")]
    MixedFamilies,
    #[error("write the lower address first")]
    Reversed,
    #[error("expected 192.0.2.0/28, 192.0.2.10-192.0.2.19 or a single address")]
    Malformed,
}

impl FromStr for AddressRange {
    type Err = InvalidRange;

    /// Reads `192.0.2.0/28`, `192.0.2.10-192.0.2.19` or a single address.
    fn from_str(text: &str) -> Result<Self, InvalidRange> {
        let invalid = |problem| Err(InvalidRange { text: text.to_owned(), problem });
        if let Ok(network) = text.trim().parse::<IpNet>() {
            if network.addr() != network.network() {
                return invalid(RangeProblem::HasHostBits(network.network()));
            }
            return Ok(network.into());
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.trim().parse::<IpAddr>(), last.trim().parse::<IpAddr>()) {
            (Ok(first), Ok(last)) if first.is_ipv4() != last.is_ipv4() => invalid(RangeProblem::MixedFamilies),
            (Ok(first), Ok(last)) if first > last => invalid(RangeProblem::Reversed),
            (Ok(first), Ok(last)) => Ok(Self { first, last }),
            _ => invalid(RangeProblem::Malformed),
        }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, last } = self;
        if first == last { write!(f, "{first}") } else { write!(f, "{first}-{last}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_in_three_forms_and_nonsense_is_refused() {
        let read =
            |text: &str| text.parse::<AddressRange>().map(|range| range.to_string()).map_err(|error| error.to_string());
        assert_eq!(read("192.0.2.4/30").unwrap(), "192.0.2.4-192.0.2.7");
        assert_eq!(read("2001:db8::1 - 2001:db8::5").unwrap(), "2001:db8::1-2001:db8::5");
        assert_eq!(read("192.0.2.9").unwrap(), "192.0.2.9");
        for text in ["", "192.0.2.5/24", "192.0.2.9-192.0.2.1", "192.0.2.1-::1", "192.0.2.1-9", "lan"] {
            assert!(read(text).is_err(), "{text}");
        }
        assert_eq!("255.255.255.254/31".parse::<AddressRange>().unwrap().iter().count(), 2);
    }
}
