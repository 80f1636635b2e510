//! Reverse lookups (PTR): names of services for their virtual and their allocations' addresses, and
//! names of nodes. All other addresses are left to other servers.

use crate::zone::Zone;
use hickory_proto::rr::Name;
use imbl::OrdSet;
use model::{InstanceNetwork, RoutedService, namespace};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// Addresses in the overlay, with the services that have them.
pub(crate) type ReverseIndex = OrdSet<(IpAddr, Arc<str>)>;

/// Applies a change of one service.
pub(crate) fn update(index: &mut ReverseIndex, old: Option<&RoutedService>, new: Option<&RoutedService>) {
    let Some(name) = old.or(new).map(|service| Arc::<str>::from(service.name.as_str())) else { return };
    let (before, now) = (addresses(old), addresses(new));
    for removed in before.difference(&now) {
        index.remove(&(*removed, Arc::clone(&name)));
    }
    for added in now.difference(&before) {
        index.insert((*added, Arc::clone(&name)));
    }
}

fn addresses(service: Option<&RoutedService>) -> BTreeSet<IpAddr> {
    let of = |service: &RoutedService| {
        let own = service.instances.iter().filter(|instance| instance.network == InstanceNetwork::Bridge);
        own.map(|instance| instance.address).chain([service.vip]).collect()
    };
    service.map(of).unwrap_or_default()
}

impl Zone {
    /// The address in a name below `in-addr.arpa` or `ip6.arpa`. The IPv6 address of an allocation has the
    /// names of its IPv4 address.
    pub(crate) fn address_of(&self, name: &Name) -> Option<IpAddr> {
        let parsed = name.parse_arpa_name().ok().filter(|parsed| parsed.prefix_len() == parsed.max_prefix_len())?;
        match (parsed.addr(), self.routing.ipv6_prefix) {
            (IpAddr::V6(mapped), Some(prefix)) if prefix.network().contains(&mapped) => {
                mapped.octets().last_chunk::<4>().map(|last| Ipv4Addr::from(*last).into())
            }
            (address, _) => Some(address),
        }
    }

    /// Whether the address belongs to the overlay, so that no outside server can know its name.
    pub(crate) fn is_in_overlay(&self, address: IpAddr) -> bool {
        let mut blocks = self.routing.nodes.iter().flat_map(|node| &node.blocks);
        self.services_at(address).next().is_some() || blocks.any(|block| block.contains(&address))
    }

    pub(crate) fn names_of(&self, address: IpAddr) -> Vec<Name> {
        let services = self.services_at(address).map(|service| self.name_of_service(service, address));
        let nodes = self.routing.named_nodes().filter(|node| node.address == address);
        let nodes = nodes.map(|node| self.name(node.name.split('.').chain(["node"])));
        services.chain(nodes).flatten().collect()
    }

    fn services_at(&self, address: IpAddr) -> impl Iterator<Item = &str> {
        let from = (address, Arc::<str>::from(""));
        self.reverse_index.range(from..).take_while(move |(key, _)| *key == address).map(|(_, service)| &**service)
    }

    fn name_of_service(&self, key: &str, address: IpAddr) -> Option<Name> {
        let (namespace, name) = namespace::split(key);
        let is_virtual = self.routing.services.get(key).is_some_and(|service| service.vip == address);
        let kind = (!is_virtual).then_some("service");
        let namespace = (namespace != namespace::DEFAULT).then_some([namespace, "ns"]);
        self.name([name].into_iter().chain(kind).chain(namespace.into_iter().flatten()))
    }

    /// `None` if a label is invalid.
    fn name<'a>(&self, labels: impl Iterator<Item = &'a str>) -> Option<Name> {
        let labels: Vec<&[u8]> = labels.map(str::as_bytes).collect();
        Name::from_labels(labels).and_then(|name| name.append_domain(self.domain())).ok()
    }
}
