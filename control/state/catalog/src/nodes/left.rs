//! The nodes that have left. They are no part of the cluster, and are only listed as members in Consul's API.

use super::Nodes;
use crate::{ApplyContext, Catalog};
use cluster_state::{LeftNode, Table};
use model::Timestamp;

impl Nodes {
    /// The nodes that have left recently, and whose names no node has now.
    pub fn left(&self, now: Timestamp) -> impl Iterator<Item = &LeftNode> {
        self.left.iter().filter(move |node| node.is_listed(now) && self.named(&node.name).is_none())
    }

    pub(crate) fn left_records(&self) -> &[LeftNode] {
        &self.left
    }
}

impl Catalog {
    /// Replaces or removes the entry for a name, and drops the entries that are too old or too many.
    pub(crate) fn set_left_node(&mut self, at: ApplyContext, name: &str, entry: Option<&LeftNode>) {
        let others = self.nodes.left.iter().filter(|node| node.name != name && node.is_listed(at.time));
        let all: Vec<LeftNode> = others.chain(entry).cloned().collect();
        self.nodes.left = all[all.len().saturating_sub(LeftNode::KEPT_MAX)..].into();
        self.indexes.touch(Table::Nodes, at);
    }
}
