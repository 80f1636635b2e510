//! The table from which the kernel answers queries itself: the addresses of services and nodes. It is derived from the
//! resolver's own answers, so the two cannot disagree.

use crate::answer::{Basis, SOA_EXPIRE, SOA_MINIMUM, SOA_REFRESH, SOA_RETRY, resolve};
use crate::name::wire;
use crate::zone::Zone;
use hickory_proto::op::Query;
use hickory_proto::rr::{Name, Record, RecordType};
use model::namespace;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

/// The answers to A and AAAA queries for one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The name's IPv4 addresses. Its IPv6 addresses are mapped from these.
    pub addresses: BTreeSet<Ipv4Addr>,
    pub has_ipv4: bool,
    pub has_ipv6: bool,
    pub ttl: u32,
    /// Where the zone's own name starts in this one.
    pub zone_at: usize,
}

/// Entries by name, in wire format and lower case. `None`: only the resolver process answers the name.
pub type NameTable = BTreeMap<Vec<u8>, Option<Addresses>>;

impl Zone {
    /// All names that may be in the table.
    pub fn names(&self) -> Vec<Name> {
        let services = self.routing.services.keys().flat_map(|service| self.names_of_service(service));
        services.chain(self.node_names().flat_map(|node| self.names_of_node(node))).collect()
    }

    /// The names whose answers may differ from those of `before`. `None` if that may be any.
    pub fn names_since(&self, before: &Self) -> Option<Vec<Name>> {
        if !self.has_same_settings(before) {
            return None;
        }
        let services = before.routing.services_changed(&self.routing).filter_map(|(old, new)| old.or(new));
        // The kernel cannot answer for a service in `default` while it has a namesake.
        let keys =
            services.flat_map(|service| BTreeSet::from([service.name.as_str(), namespace::split(&service.name).1]));
        let services = keys.flat_map(|key| self.names_of_service(key));
        Some(services.chain(self.nodes_since(before).flat_map(|node| self.names_of_node(node))).collect())
    }

    pub fn addresses(&self, names: impl IntoIterator<Item = Name>) -> NameTable {
        names.into_iter().map(|name| (wire(&name), self.addresses_of(&name))).collect()
    }

    /// The SOA record for answers without addresses, in wire format. The zone's name, which belongs there three times,
    /// is left out: two zeroes are in its place.
    pub fn soa(&self) -> Vec<u8> {
        let numbers = [SOA_REFRESH, SOA_RETRY, SOA_EXPIRE].map(|number| number as u32);
        let numbers = [&[self.serial()], &numbers[..], &[SOA_MINIMUM]].concat();
        let numbers: Vec<u8> = numbers.into_iter().flat_map(u32::to_be_bytes).collect();
        let kind = [0, 0, 0, 6, 0, 1];
        let length = [0, 38];
        [&kind[..], &SOA_MINIMUM.to_be_bytes(), &length, b"\x02ns\0\0", b"\x0ahostmaster\0\0", &numbers].concat()
    }

    fn addresses_of(&self, name: &Name) -> Option<Addresses> {
        let lookup = |kind| {
            // Other answers depend on more than the service or node whose changes update this name.
            let (answer, basis) = resolve(&Query::query(name.clone(), kind), self, 0);
            match basis {
                // The answer depends on the client's namespace, which only the resolver knows.
                Basis::Service(key) if self.has_namesake(&key) => None,
                Basis::Service(_) | Basis::Node => Some(answer),
                Basis::NotFound | Basis::Other => None,
            }
        };
        let ipv4 = lookup(RecordType::A)?.answers;
        let ipv6 = lookup(RecordType::AAAA)?.answers;
        let ttl = ipv4.first().or(ipv6.first()).map_or(0, |record| record.ttl);
        let has_ipv4 = !ipv4.is_empty();
        let has_ipv6 = !ipv6.is_empty();
        let ipv4 = self.ipv4_addresses(&ipv4)?;
        let ipv6 = self.ipv4_addresses(&ipv6)?;
        let is_paired = !has_ipv4 || !has_ipv6 || ipv4 == ipv6;
        let zone_at = name.len() - self.origin_of(name)?.len();
        let addresses = if has_ipv4 { ipv4 } else { ipv6 };
        is_paired.then_some(Addresses { addresses, has_ipv4, has_ipv6, ttl, zone_at })
    }

    /// The IPv4 addresses that the records' addresses are, or are mapped from. `None` if one is neither.
    fn ipv4_addresses(&self, records: &[Record]) -> Option<BTreeSet<Ipv4Addr>> {
        let prefix = self.routing.ipv6_prefix;
        let address = |record: &Record| match record.data.ip_addr()? {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(mapped) => {
                let address = mapped.octets().last_chunk::<4>().copied().map(Ipv4Addr::from)?;
                (prefix?.map(address) == mapped).then_some(address)
            }
        };
        records.iter().map(address).collect()
    }

    /// The names that most clients use. Others, such as those with a datacenter, are left to the resolver.
    fn names_of_service(&self, key: &str) -> impl Iterator<Item = Name> {
        let (namespace, name) = namespace::split(key);
        let namespace = if namespace == namespace::DEFAULT { vec![] } else { vec![namespace, "ns"] };
        let short = [&[name], &namespace[..]].concat();
        let long = [&[name, "service"], &namespace[..]].concat();
        let domains = self.domains().flat_map(|domain| [(domain, &short), (domain, &long)]);
        domains.filter_map(|(domain, labels)| below(domain, labels)).collect::<Vec<_>>().into_iter()
    }

    fn names_of_node(&self, node: &str) -> impl Iterator<Item = Name> {
        let labels: Vec<&str> = node.split('.').chain(["node"]).collect();
        self.domains().filter_map(|domain| below(domain, &labels)).collect::<Vec<_>>().into_iter()
    }
}

/// `None` if a label is invalid, or the name too long.
fn below(domain: &Name, labels: &[&str]) -> Option<Name> {
    Name::from_labels(labels.iter().map(|label| label.as_bytes())).and_then(|name| name.append_domain(domain)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{instance, node, service};
    use hickory_proto::serialize::binary::BinDecodable;
    use model::{RoutedService, RoutingSnapshot};
    use proptest::prelude::*;
    use std::sync::Arc;

    const SERVICES: [&str; 6] = ["Web", "node", "ns", "ns@dev", "web", "web@dev"];

    /// Services and nodes in one of several states each; 0 stands for none.
    fn routing() -> impl Strategy<Value = RoutingSnapshot> {
        let routed = |(name, state): (&&str, u8)| service(name, state, vec![instance(1, state, &[])]);
        (any::<[u8; SERVICES.len()]>(), any::<[u8; 2]>()).prop_map(move |(services, nodes)| {
            let services = SERVICES.iter().zip(services.map(|state| state % 3)).filter(|(_, state)| *state > 0);
            let nodes = (1..).zip(nodes).filter(|(_, state)| state % 4 > 0).map(|(number, state)| {
                let mut node = node(number, if state % 16 == 1 { "dc2" } else { "dc1" });
                node.address = [10, 77, 0, state % 4].into();
                node
            });
            let nodes = nodes.map(Arc::new).collect();
            let services = RoutedService::by_name(services.map(routed));
            RoutingSnapshot { nodes, services, ..RoutingSnapshot::default() }
        })
    }

    proptest! {
        #[test]
        fn an_incrementally_updated_table_equals_a_new_one(routings in prop::collection::vec(routing(), 2..6)) {
            let mut zone = Zone::from_routing(&RoutingSnapshot::default(), "cluster", "dc1").expect("a domain");
            let mut table = NameTable::new();
            for routing in routings {
                let before = zone.clone();
                zone.update(&routing);
                match zone.names_since(&before) {
                    Some(names) => table.extend(zone.addresses(names)),
                    None => table = zone.addresses(zone.names()),
                }
                let stored = table.keys().map(|name| Name::from_bytes(name).expect("a name"));
                prop_assert_eq!(&zone.addresses(stored), &table);
                prop_assert!(zone.addresses(zone.names()).keys().all(|name| table.contains_key(name)));
            }
        }
    }
}
