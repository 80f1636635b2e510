//! All nodes of the routing, and the changes between two versions of them.

use super::node::RoutedNode;
use crate::ids::NodeId;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::sync::Arc;

/// Ordered by id. A clone shares everything, so changing one node neither copies nor reads the others.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RoutedNodes {
    by_id: OrdMap<NodeId, Arc<RoutedNode>>,
    /// The number of nodes with [`RoutedNode::is_awaited`].
    awaited: usize,
}

impl RoutedNodes {
    pub fn get(&self, id: NodeId) -> Option<&RoutedNode> {
        self.by_id.get(&id).map(Arc::as_ref)
    }

    pub fn first(&self) -> Option<&RoutedNode> {
        self.iter().next().map(Arc::as_ref)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<RoutedNode>> + Clone {
        self.by_id.iter().map(|(_, node)| node)
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn has_awaited(&self) -> bool {
        self.awaited > 0
    }

    /// Adds a node, or replaces the one with its id.
    pub fn insert(&mut self, node: Arc<RoutedNode>) {
        self.awaited += usize::from(node.is_awaited);
        if let Some(replaced) = self.by_id.insert(node.id, node) {
            self.awaited -= usize::from(replaced.is_awaited);
        }
    }

    pub fn remove(&mut self, id: NodeId) {
        if let Some(removed) = self.by_id.remove(&id) {
            self.awaited -= usize::from(removed.is_awaited);
        }
    }
}

impl FromIterator<Arc<RoutedNode>> for RoutedNodes {
    fn from_iter<I: IntoIterator<Item = Arc<RoutedNode>>>(all: I) -> Self {
        let mut nodes = Self::default();
        for node in all {
            nodes.insert(node);
        }
        nodes
    }
}

impl<const N: usize> From<[Arc<RoutedNode>; N]> for RoutedNodes {
    fn from(all: [Arc<RoutedNode>; N]) -> Self {
        Self::from_iter(all)
    }
}

/// A node that has joined, changed or been removed. Readers of the routing follow these, so that their work does not grow
/// with the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeChange<'a> {
    pub id: NodeId,
    pub old: Option<&'a RoutedNode>,
    pub new: Option<&'a RoutedNode>,
}

impl<'a> NodeChange<'a> {
    /// Skips everything that the two versions share.
    pub fn between(older: &'a RoutedNodes, newer: &'a RoutedNodes) -> Vec<Self> {
        let changes = older.by_id.diff(&newer.by_id).map(|change| match change {
            DiffItem::Add(id, new) => Self { id: *id, old: None, new: Some(new) },
            DiffItem::Update { old: (id, old), new: (_, new) } => Self { id: *id, old: Some(old), new: Some(new) },
            DiffItem::Remove(id, old) => Self { id: *id, old: Some(old), new: None },
        });
        changes.collect()
    }

    /// The node before and after the change, as far as it exists.
    pub fn versions(&self) -> impl Iterator<Item = &'a RoutedNode> + use<'a> {
        self.old.into_iter().chain(self.new)
    }

    /// Whether the node has joined or been removed, or has another value of this property.
    pub fn affects<T: PartialEq>(&self, property: impl Fn(&'a RoutedNode) -> T) -> bool {
        self.old.map(&property) != self.new.map(&property)
    }

    pub fn affects_addresses(&self) -> bool {
        self.affects(|node| (node.address, &node.blocks, &node.further_addresses))
    }

    pub fn is_status_only(&self) -> bool {
        self.old.zip(self.new).is_some_and(|(old, new)| RoutedNode { status: new.status, ..old.clone() } == *new)
    }
}
