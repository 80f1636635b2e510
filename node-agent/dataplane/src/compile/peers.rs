//! Properties of nodes that matter for the instances on them. Recomputed only when a node changes, not
//! with every change of a service.

use crate::snapshot::Snapshot;
use model::{NodeId, RoutedNode, RoutingSnapshot};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, PartialEq, Default)]
pub(crate) struct Peers {
    by_id: BTreeMap<NodeId, Peer>,
    /// Whether this node has a zone; otherwise no node counts as near or far.
    zoned: bool,
}

#[derive(Clone, Debug, PartialEq)]
struct Peer {
    /// The node's index in the kernel's maps; `None` if it is down, or if the maps have no capacity for it.
    index: Option<u32>,
    is_up: bool,
    /// Whether the node is in the same zone as this one.
    near: bool,
}

impl Peers {
    /// Collects the nodes that have a data path. `index` assigns an index to a node that is up.
    pub fn of(snapshot: &Snapshot, mut index: impl FnMut(&RoutedNode) -> Option<u32>) -> Self {
        let nodes = &snapshot.routing.nodes;
        let own = nodes.iter().find(|node| node.id == snapshot.node_id).map_or("", |own| own.zone.as_str());
        let is_peer = |node: &&RoutedNode| node.has_data_path() || node.id == snapshot.node_id;
        let peer = |node: &RoutedNode| {
            let is_up = node.status.is_reachable() || node.id == snapshot.node_id;
            let index = if is_up { index(node) } else { None };
            (node.id, Peer { index, is_up, near: node.zone == own })
        };
        Self { by_id: nodes.iter().map(AsRef::as_ref).filter(is_peer).map(peer).collect(), zoned: !own.is_empty() }
    }

    /// Services with instances on nodes that differ in `newer`. `None` if all services are affected.
    pub fn affected_services(&self, newer: &Self, routing: &RoutingSnapshot) -> Option<Vec<String>> {
        if self.zoned != newer.zoned {
            return None;
        }
        let ids = self.by_id.keys().chain(newer.by_id.keys());
        let others: BTreeSet<NodeId> = ids.filter(|id| self.by_id.get(id) != newer.by_id.get(id)).copied().collect();
        if others.is_empty() {
            return Some(Vec::new());
        }
        let affected = routing.services.values();
        let affected = affected.filter(|one| one.instances.iter().any(|on| others.contains(&on.node_id)));
        Some(affected.map(|service| service.name.clone()).collect())
    }

    pub fn index(&self, node: NodeId) -> Option<u32> {
        self.by_id.get(&node)?.index
    }

    pub fn is_known(&self, node: NodeId) -> bool {
        self.by_id.contains_key(&node)
    }

    pub fn is_down(&self, node: NodeId) -> bool {
        self.by_id.get(&node).is_some_and(|peer| !peer.is_up)
    }

    pub fn is_near(&self, node: NodeId) -> bool {
        !self.zoned || self.by_id.get(&node).is_some_and(|peer| peer.near)
    }
}
