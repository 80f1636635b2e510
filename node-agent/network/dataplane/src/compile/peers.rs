//! The nodes' entries in the maps, and their properties that matter for the instances on them.

use super::{Compiler, be32, split_block};
use crate::image::MapImage;
use crate::snapshot::{Mac, Snapshot};
use abi::Node;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use model::{NodeChange, NodeId, RoutedNode, RoutedNodes};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

/// Cheap to clone.
#[derive(Clone, Debug, PartialEq, Default)]
pub(crate) struct Peers {
    by_id: OrdMap<NodeId, Peer>,
    /// This node's zone. If it is empty, no node counts as near or far.
    zone: Arc<str>,
    /// Whether nodes compete for an address, a block or the table's capacity, so that one's change may affect others.
    has_conflict: bool,
    // What the entries were made from.
    nodes: RoutedNodes,
    neighbours: OrdMap<IpAddr, Mac>,
    routed: Option<Arc<BTreeSet<IpAddr>>>,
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
    /// The nodes whose instances have to be compiled again for `newer`. `None` if that holds for all.
    pub fn changed_nodes(&self, newer: &Self) -> Option<Vec<NodeId>> {
        let ids = self.by_id.diff(&newer.by_id).map(|change| match change {
            DiffItem::Add(id, _) | DiffItem::Remove(id, _) | DiffItem::Update { new: (id, _), .. } => *id,
        });
        (self.zone.is_empty() == newer.zone.is_empty()).then(|| ids.collect())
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
        self.zone.is_empty() || self.by_id.get(&node).is_some_and(|peer| peer.near)
    }

    /// The entries that the changed nodes have in `image`. `None` if other nodes' entries may have to change, too.
    fn entries_of(&self, changes: &[NodeChange<'_>], snapshot: &Snapshot, image: &MapImage) -> Option<MapImage> {
        let concerns_own_node = changes.iter().any(|change| change.id == snapshot.node_id);
        if self.has_conflict || concerns_own_node || self.routed != snapshot.routed {
            return None;
        }

        let mut entries = MapImage::default();
        for node in changes.iter().filter_map(|change| change.old) {
            let Some(index) = self.index(node.id) else { continue };
            let entry = image.nodes.get(&index)?;
            entries.nodes.insert(index, *entry);
            entries.node_by_addr.insert(entry.addr, index);
            entries.blocks.extend(node.blocks.iter().flat_map(split_block).map(|block| (block, index)));
        }

        // A new entry must not take the address or a block of a node that stays.
        for node in changes.iter().filter_map(|change| change.new) {
            if !node.has_data_path() || !node.status.is_reachable() {
                continue;
            }
            let addr = be32(node.address)?;
            let takes_address = image.node_by_addr.contains_key(&addr) && !entries.node_by_addr.contains_key(&addr);
            let mut blocks = node.blocks.iter().flat_map(split_block);
            if takes_address
                || blocks.any(|block| image.blocks.contains_key(&block) && !entries.blocks.contains_key(&block))
            {
                return None;
            }
        }
        Some(entries)
    }
}

impl Compiler<'_> {
    /// Adds this node, and all that have a data path.
    pub(super) fn add_nodes(&mut self) {
        let Snapshot { node_id, routing, neighbours, routed, .. } = self.snapshot;
        let own_zone = routing.nodes.get(*node_id).map_or("", |own| own.zone.as_str());
        self.peers = Peers {
            zone: own_zone.into(),
            nodes: routing.nodes.clone(),
            neighbours: neighbours.clone(),
            routed: routed.clone(),
            ..Peers::default()
        };
        for node in routing.nodes.iter().filter(|node| node.has_data_path() || node.id == *node_id) {
            self.add_peer(node);
        }
    }

    /// Adds the nodes that may differ from those in `self.peers`. Returns their entries in `current`.
    pub(super) fn update_nodes(&mut self, current: &MapImage) -> MapImage {
        let snapshot = self.snapshot;
        let before = std::mem::replace(&mut self.peers.nodes, snapshot.routing.nodes.clone());
        let mut changes = NodeChange::between(&before, &snapshot.routing.nodes);
        // This node counts as up, whatever its status is.
        changes.retain(|change| change.id != snapshot.node_id || !change.is_status_only());
        let Some(mut old) = self.peers.entries_of(&changes, snapshot, current) else {
            self.add_nodes();
            return MapImage {
                nodes: current.nodes.clone(),
                node_by_addr: current.node_by_addr.clone(),
                blocks: current.blocks.clone(),
                ..MapImage::default()
            };
        };

        for change in &changes {
            self.peers.by_id.remove(&change.id);
        }
        for node in changes.iter().filter_map(|change| change.new).filter(|node| node.has_data_path()) {
            self.add_peer(node);
        }
        self.update_next_hops(current, &mut old);
        old
    }

    /// Adds the nodes of which only the next hop has changed, and adds their entries in `current` to `old`.
    fn update_next_hops(&mut self, current: &MapImage, old: &mut MapImage) {
        let before = std::mem::replace(&mut self.peers.neighbours, self.snapshot.neighbours.clone());
        for change in before.diff(&self.snapshot.neighbours) {
            let (address, dmac) = match change {
                DiffItem::Add(address, mac) | DiffItem::Update { new: (address, mac), .. } => (address, *mac),
                DiffItem::Remove(address, _) => (address, Mac::default()),
            };
            if let Some(index) = be32(*address).and_then(|addr| current.node_by_addr.get(&addr))
                && !old.nodes.contains_key(index)
                && let Some(entry) = current.nodes.get(index)
            {
                old.nodes.insert(*index, *entry);
                self.image.nodes.insert(*index, Node { dmac, ..*entry });
            }
        }
    }

    fn add_peer(&mut self, node: &RoutedNode) {
        let is_up = node.status.is_reachable() || node.id == self.snapshot.node_id;
        let index = if is_up { self.add_node_entry(node) } else { None };
        self.peers.has_conflict |= is_up && index.is_none();
        if let Some(index) = index {
            for block in node.blocks.iter().flat_map(split_block) {
                let displaced = self.image.blocks.insert(block, index);
                self.peers.has_conflict |= displaced.is_some();
            }
        }
        self.peers.by_id.insert(node.id, Peer { index, is_up, near: node.zone == *self.peers.zone });
    }

    fn add_node_entry(&mut self, node: &RoutedNode) -> Option<u32> {
        if node.id == self.snapshot.node_id {
            return Some(abi::NODE_SELF);
        }
        let addr = be32(node.address)?;
        let index = match self.assigner.node(addr) {
            Ok(index) => index,
            Err(full) => {
                // `unplaced` reports the problem for the services that have an instance on the node.
                self.on_table_full(full);
                return None;
            }
        };

        let dmac: Mac = self.snapshot.neighbours.get(&node.address).copied().unwrap_or_default();
        let is_routed = self.snapshot.routed.as_ref().is_some_and(|routed| routed.contains(&node.address));
        let entry = Node { addr, dmac, flags: if is_routed { abi::NODE_ROUTED } else { 0 } };
        // A node that reports no MTU is taken to have this node's.
        let (own_mtu, overhead) =
            self.snapshot.uplink.as_ref().map_or((0, 0), |own| (own.mtu, own.encryption_overhead));
        let mtu = node.mtu.and_then(|mtu| u16::try_from(mtu.get()).ok()).unwrap_or(own_mtu);
        self.image.nodes.insert(index, entry.with_mtu(mtu.saturating_sub(overhead), own_mtu.saturating_sub(overhead)));

        let displaced = self.image.node_by_addr.insert(addr, index);
        self.peers.has_conflict |= displaced.is_some();
        Some(index)
    }
}
