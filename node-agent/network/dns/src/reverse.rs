//! Reverse lookups (PTR): names of services for their virtual and their instances' addresses, and names of nodes. All
//! other addresses are left to other servers.

use crate::zone::Zone;
use hickory_proto::rr::Name;
use imbl::OrdSet;
use model::{Instance, InstanceNetwork, RoutedService, namespace};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeFrom;
use std::sync::Arc;

/// An address, and a service or node that has it.
type Holder = (IpAddr, Arc<str>);

#[derive(Clone, Debug, Default)]
pub(crate) struct ReverseIndex {
    /// Virtual addresses, and those of allocations.
    overlay: OrdSet<Holder>,
    /// Addresses of external instances, and advertised ones.
    outside: OrdSet<Holder>,
}

impl ReverseIndex {
    /// Applies a change of one service.
    pub fn update(&mut self, old: Option<&RoutedService>, new: Option<&RoutedService>) {
        let Some(name) = old.or(new).map(|service| Arc::<str>::from(service.name.as_str())) else { return };
        let update = |index: &mut OrdSet<Holder>, addresses: fn(&RoutedService) -> BTreeSet<IpAddr>| {
            let before = old.map(addresses).unwrap_or_default();
            let now = new.map(addresses).unwrap_or_default();
            for removed in before.difference(&now) {
                index.remove(&(*removed, Arc::clone(&name)));
            }
            for added in now.difference(&before) {
                index.insert((*added, Arc::clone(&name)));
            }
        };
        update(&mut self.overlay, overlay_addresses);
        update(&mut self.outside, outside_addresses);
    }
}

fn overlay_addresses(service: &RoutedService) -> BTreeSet<IpAddr> {
    let own = service.instances.iter().filter(|instance| instance.network == InstanceNetwork::Bridge);
    own.map(|instance| instance.address).chain([service.vip]).collect()
}

fn outside_addresses(service: &RoutedService) -> BTreeSet<IpAddr> {
    let is_outside =
        |instance: &&Arc<Instance>| instance.network == InstanceNetwork::External || instance.advertised_addr.is_some();
    service
        .instances
        .iter()
        .filter(|one| is_outside(one) && one.advertised_host().is_none())
        .map(|instance| instance.advertised_addr().ip())
        .collect()
}

fn from(address: IpAddr) -> RangeFrom<Holder> {
    (address, Arc::from(""))..
}

/// The names of the leading holders, if those have the address.
fn holders<'a>(ordered: impl Iterator<Item = &'a Holder>, address: IpAddr) -> impl Iterator<Item = &'a str> {
    ordered.take_while(move |(key, _)| *key == address).map(|(_, name)| &**name)
}

impl Zone {
    /// The address in a name below `in-addr.arpa` or `ip6.arpa`. The IPv6 address of an allocation has the
    /// names of its IPv4 address.
    pub(crate) fn address_of(&self, name: &Name) -> Option<IpAddr> {
        let parsed = name.parse_arpa_name().ok().filter(|parsed| parsed.prefix_len() == parsed.max_prefix_len())?;
        Some(self.unmapped(parsed.addr()))
    }

    /// Whether the zone has a name for the address in a reverse name, or for one in the network that it stands for.
    pub(crate) fn knows_reverse_name(&self, name: &Name) -> bool {
        let Some(network) = name.parse_arpa_name().ok().filter(|network| network.prefix_len() > 0) else {
            return false;
        };
        let mapped = self.routing.ipv6_prefix.map(|prefix| prefix.network());
        if mapped.is_some_and(|mapped| {
            network.prefix_len() <= mapped.prefix_len() && network.contains(&IpAddr::V6(mapped.addr()))
        }) {
            return true;
        }
        let first = self.unmapped(network.network());
        let last = self.unmapped(network.broadcast());
        let ReverseIndex { overlay, outside } = &self.reverse_index;
        let next = [
            overlay.range(from(first)).next(),
            outside.range(from(first)).next(),
            self.nodes.by_address.range(from(first)).next(),
        ];
        next.into_iter().flatten().any(|(address, _)| *address <= last)
    }

    fn unmapped(&self, address: IpAddr) -> IpAddr {
        match (address, self.routing.ipv6_prefix) {
            (IpAddr::V6(mapped), Some(prefix)) if prefix.network().contains(&mapped) => {
                Ipv4Addr::from_bits(mapped.to_bits() as u32).into()
            }
            _ => address,
        }
    }

    /// Whether the address belongs to the overlay, so that no outside server can know its name.
    pub(crate) fn is_in_overlay(&self, address: IpAddr) -> bool {
        let mut blocks = self.routing.nodes.iter().flat_map(|node| &node.blocks);
        self.services_at(address).next().is_some() || blocks.any(|block| block.contains(&address))
    }

    /// Whether the address is a node's, or in one of the nodes' blocks.
    pub fn is_in_cluster(&self, address: IpAddr) -> bool {
        self.routing
            .nodes
            .iter()
            .any(|node| node.address == address || node.blocks.iter().any(|block| block.contains(&address)))
    }

    /// As in Consul, the address of a node does not have the names of the services on it.
    pub(crate) fn names_of(&self, address: IpAddr) -> Vec<Name> {
        let of_service = |service| self.name_of_service(service, address);
        let nodes = holders(self.nodes.by_address.range(from(address)), address);
        let nodes = nodes.map(|name| self.name(name.split('.').chain(["node"])));
        let names: Vec<Name> = self.services_at(address).map(of_service).chain(nodes).flatten().collect();
        if !names.is_empty() {
            return names;
        }
        holders(self.reverse_index.outside.range(from(address)), address).filter_map(of_service).collect()
    }

    pub(crate) fn services_at(&self, address: IpAddr) -> impl Iterator<Item = &str> {
        holders(self.reverse_index.overlay.range(from(address)), address)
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
