//! The zone's index of nodes: those with an agent, and those registered through Consul's catalog.

use crate::scopes::recount;
use crate::zone::lower;
use hickory_proto::rr::Name;
use imbl::{OrdMap, OrdSet};
use model::{ExternalNode, NodeChange, NodeId, RoutedNode, RoutingSnapshot};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

/// All names are in lower case, except in `by_address`. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Nodes {
    pub by_name: OrdMap<String, NodeEntry>,
    pub by_address: OrdSet<(IpAddr, Arc<str>)>,
    /// The ends of names with dots, such as `n4` for `rack1.n4`, each with the number of its nodes.
    pub name_endings: OrdMap<String, usize>,
    /// The server's own datacenter, and those with agents, likewise.
    pub datacenters: OrdMap<String, usize>,
    pub external_datacenters: OrdSet<String>,
    /// Of the nodes for which Consul's configuration names another datacenter than Nomad's.
    pub consul_datacenters: OrdMap<NodeId, String>,
    /// Names that several nodes have. Their order and statuses decide which of them gets the name.
    shared_names: OrdSet<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NodeEntry {
    /// `None` if an external node's address is neither an IP address nor a host name.
    pub address: Option<NodeAddress>,
    /// Nomad's and Consul's.
    pub datacenters: [String; 2],
    pub kind: NodeKind,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum NodeAddress {
    Ip(IpAddr),
    Host(Box<Name>),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum NodeKind {
    Agent(NodeId),
    External(Arc<ExternalNode>),
}

impl Nodes {
    pub fn of(routing: &RoutingSnapshot, own_datacenter: &str) -> Self {
        let mut nodes = Self { datacenters: OrdMap::unit(own_datacenter.to_owned(), 1), ..Self::default() };

        // Of two nodes with one name, the later one is kept.
        for node in routing.external_nodes.values() {
            nodes.insert(&node.name, NodeEntry::of_external(node));
            nodes.external_datacenters.insert(lower(&node.datacenter));
        }
        for node in routing.named_nodes() {
            nodes.insert(&node.name, NodeEntry::of(node));
        }

        // The rest also concerns the agents that have lost their names.
        let mut names: BTreeSet<String> = routing.external_nodes.values().map(|node| lower(&node.name)).collect();
        for node in routing.nodes.iter() {
            nodes.insert_consul_datacenter(node);
            if !names.insert(lower(&node.name)) {
                nodes.shared_names.insert(lower(&node.name));
            }
        }
        nodes
    }

    /// The index after these changes. `None` if one of the nodes competes for its name, which [`Self::of`] decides.
    pub fn updated(&self, changes: &[NodeChange<'_>]) -> Option<Self> {
        let mut versions = changes.iter().flat_map(NodeChange::versions);
        if versions.any(|node| self.shared_names.contains(&lower(&node.name))) {
            return None;
        }

        let mut nodes = self.clone();
        let changes: Vec<_> = changes.iter().filter(|change| !change.is_status_only()).collect();
        for node in changes.iter().filter_map(|change| change.old) {
            nodes.remove(node);
        }
        for node in changes.iter().filter_map(|change| change.new) {
            if nodes.by_name.contains_key(&lower(&node.name)) {
                return None;
            }
            nodes.insert(&node.name, NodeEntry::of(node));
            nodes.insert_consul_datacenter(node);
        }
        Some(nodes)
    }

    pub fn has_same_datacenters(&self, other: &Self) -> bool {
        self.datacenters.keys().eq(other.datacenters.keys())
    }

    fn insert(&mut self, name: &str, entry: NodeEntry) {
        if let Some(NodeAddress::Ip(address)) = entry.address {
            self.by_address.insert((address, name.into()));
        }
        if let NodeKind::Agent(_) = entry.kind {
            recount(&mut self.datacenters, &BTreeSet::new(), &entry.datacenters.clone().into());
        }
        recount(&mut self.name_endings, &BTreeSet::new(), &endings(name));
        self.by_name.insert(lower(name), entry);
    }

    fn insert_consul_datacenter(&mut self, node: &RoutedNode) {
        if node.consul_datacenter() != node.datacenter {
            self.consul_datacenters.insert(node.id, lower(node.consul_datacenter()));
        }
    }

    fn remove(&mut self, node: &RoutedNode) {
        self.by_name.remove(&lower(&node.name));
        self.by_address.remove(&(node.address, node.name.as_str().into()));
        self.consul_datacenters.remove(&node.id);
        recount(&mut self.datacenters, &NodeEntry::of(node).datacenters.into(), &BTreeSet::new());
        recount(&mut self.name_endings, &endings(&node.name), &BTreeSet::new());
    }
}

fn endings(name: &str) -> BTreeSet<String> {
    name.match_indices('.').map(|(at, _)| lower(&name[at + 1..])).collect()
}

impl NodeEntry {
    pub fn of(node: &RoutedNode) -> Self {
        let address = Some(NodeAddress::Ip(node.address));
        Self {
            address,
            datacenters: [&node.datacenter, node.consul_datacenter()].map(lower),
            kind: NodeKind::Agent(node.id),
        }
    }

    fn of_external(node: &Arc<ExternalNode>) -> Self {
        let host = || host_name(&node.address).map(|name| NodeAddress::Host(Box::new(name)));
        let address = node.address.parse().ok().map(NodeAddress::Ip).or_else(host);
        let datacenters = [lower(&node.datacenter), lower(&node.datacenter)];
        Self { address, datacenters, kind: NodeKind::External(Arc::clone(node)) }
    }
}

/// `None` if the text cannot be a name in DNS.
pub(crate) fn host_name(text: &str) -> Option<Name> {
    let mut name = Name::from_ascii(text).ok().filter(|name| name.iter().count() > 0)?;
    name.set_fqdn(true);
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::node;
    use crate::zone::Zone;
    use model::discovery::builtin::RoutedServers;
    use model::node::consul_node::DATACENTER_KEY;
    use model::{NodeStatus, RoutingDelta};
    use proptest::prelude::*;

    /// A node that joins or changes, or is removed. Names and addresses are few, so that nodes compete for them.
    fn change() -> impl Strategy<Value = RoutingDelta> {
        let names = prop::sample::select(vec!["a", "A", "b", "c", "x.rack", "y.rack", "server"]);
        (1..5_u8, names, 1..5_u8, 0..7_u8).prop_map(|(number, name, host, kind)| {
            let mut node = RoutedNode { name: name.into(), address: [10, 77, 0, host].into(), ..node(number, "dc1") };
            match kind {
                0 | 1 => return RoutingDelta { removed_nodes: vec![node.id], ..RoutingDelta::default() },
                2 => node.status = NodeStatus::Down,
                3 => node.datacenter = "DC2".into(),
                4 => _ = node.meta.insert(DATACENTER_KEY.into(), "dc3".into()),
                _ => {}
            }
            RoutingDelta { nodes: vec![node], ..RoutingDelta::default() }
        })
    }

    proptest! {
        #[test]
        fn an_updated_zone_has_the_nodes_and_servers_of_a_new_one(
            history in prop::collection::vec(prop::collection::vec(change(), 1..3), 1..16),
        ) {
            let addresses = [("server".to_owned(), ([10, 77, 0, 1], 4647).into())].into();
            let servers = Arc::new(RoutedServers { addresses, ..RoutedServers::default() });
            let mut routing = RoutingSnapshot { servers, ..RoutingSnapshot::default() };
            let mut zone = Zone::from_routing(&routing, "cluster", "dc1").unwrap();
            for step in history {
                for delta in step {
                    prop_assert!(routing.apply(delta));
                }
                zone.update(&routing);
                prop_assert_eq!(&zone.nodes, &Nodes::of(&routing, "dc1"));
                let servers = crate::builtin::server_services(&routing, "dc1");
                prop_assert_eq!(zone.service("consul"), Some(&servers[0]));
            }
        }
    }
}
