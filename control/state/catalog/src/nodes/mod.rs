//! Nodes: registration with epochs, address blocks, liveness and drains.

mod address_blocks;
mod awaited;
mod drain;
mod index;
mod left;
mod lifecycle;
mod returning;

use crate::ApplyContext;
use crate::features;
use cluster_state::{CatalogImage, Refusal};
use imbl::OrdMap;
use index::NodeIndex;
use model::node::consul_node::DATACENTER_KEY;
use model::{AWAITING_REJOIN, Allocation, Epoch, MeshAlloc, Node, NodeEvent, NodeEventKind, NodeId, NodeStatus};
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

/// The nodes that have registered, whatever their status.
#[derive(Clone, Debug, Default)]
pub struct Nodes {
    by_id: OrdMap<NodeId, Arc<Node>>,
    /// Has entries only for the nodes whose status has a reason.
    status_reasons: OrdMap<NodeId, String>,
    /// Oldest first, with one entry for each name.
    left: Arc<[cluster_state::LeftNode]>,
    index: NodeIndex,
}

impl Nodes {
    pub fn get(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.by_id.get(&id)
    }

    /// All nodes, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.by_id.values()
    }

    /// All nodes except those that are down and whose name another node has taken over. For callers
    /// that identify nodes by name.
    pub fn iter_named(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.iter().filter(|node| self.index.named(&node.name).is_none_or(|id| id == node.id))
    }

    pub fn named(&self, name: &str) -> Option<&Arc<Node>> {
        match self.index.named(name) {
            Some(id) => self.get(id),
            None => self.iter().find(|node| node.name == name),
        }
    }

    /// The node with this name, unless it is down. Unlike [`Self::named`], this never searches.
    pub fn live_named(&self, name: &str) -> Option<&Arc<Node>> {
        self.get(self.index.named(name)?)
    }

    /// The datacenters of all nodes, by Nomad's and by Consul's names, in lower case.
    pub fn datacenters(&self) -> BTreeSet<String> {
        let names = self.iter().flat_map(|node| [Some(&node.datacenter), node.meta.get(DATACENTER_KEY)]);
        let names: BTreeSet<&String> = names.flatten().collect();
        names.into_iter().map(|name| name.to_ascii_lowercase()).collect()
    }

    /// The reason for the node's status; empty if there is none.
    pub fn status_reason(&self, id: NodeId) -> &str {
        self.status_reasons.get(&id).map_or("", String::as_str)
    }

    /// The nodes whose status has a reason, with that reason.
    pub fn status_reasons(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.status_reasons.iter().map(|(id, reason)| (*id, reason.as_str()))
    }

    /// Whether no command since `older` has touched [`Self::status_reasons`]. Takes constant time.
    pub fn shares_status_reasons(&self, older: &Self) -> bool {
        self.status_reasons.ptr_eq(&older.status_reasons)
    }

    /// Whether the node was taken over from a lost cluster and has not joined this one yet.
    pub fn is_awaiting_rejoin(&self, id: NodeId) -> bool {
        self.status_reason(id).starts_with(AWAITING_REJOIN)
    }

    pub fn awaiting_rejoin(&self) -> impl Iterator<Item = &Arc<Node>> {
        let reasons = self.status_reasons().filter(|(_, reason)| reason.starts_with(AWAITING_REJOIN));
        reasons.filter_map(|(id, _)| self.by_id.get(&id))
    }

    pub(crate) fn contains(&self, id: NodeId) -> bool {
        self.by_id.contains_key(&id)
    }

    pub(crate) fn table(&self) -> &OrdMap<NodeId, Arc<Node>> {
        &self.by_id
    }

    pub(crate) fn index(&self) -> &NodeIndex {
        &self.index
    }

    pub(crate) fn existing(&self, id: NodeId) -> Result<&Arc<Node>, Refusal> {
        self.by_id.get(&id).ok_or(Refusal::NodeUnknown { id })
    }

    /// Returns the node if `epoch` is its current epoch, that of its newest agent.
    pub(crate) fn at_epoch(&self, id: NodeId, epoch: Epoch) -> Result<&Arc<Node>, Refusal> {
        let node = self.existing(id)?;
        if node.epoch != epoch {
            return Err(Refusal::EpochStale { known: node.epoch, got: epoch });
        }
        Ok(node)
    }

    /// Whether the allocation's node is down or gone. Only then may anyone but the node declare the allocation ended.
    pub(crate) fn has_lost_node_of(&self, alloc: &Allocation) -> bool {
        self.by_id.get(&alloc.node_id).is_none_or(|node| node.status == NodeStatus::Down)
    }

    pub(crate) fn routed_in_mesh(&self, alloc: &Allocation) -> Vec<MeshAlloc> {
        self.by_id.get(&alloc.node_id).map(|node| alloc.routed_in_mesh(node)).unwrap_or_default()
    }

    /// Moves this subject's records out of the image.
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        let by_id: OrdMap<NodeId, Arc<Node>> = take(&mut image.nodes).into_iter().map(|node| (node.id, node)).collect();
        let mut index = NodeIndex::default();
        for node in by_id.values() {
            index.insert(node);
        }
        let status_reasons = take(&mut image.node_reasons).into_iter().collect();
        Self { by_id, status_reasons, left: take(&mut image.left_nodes).into(), index }
    }

    /// Carries the status reasons over a restore, and marks the snapshot's nodes that are expected to rejoin.
    pub(crate) fn keep_status_reasons(&mut self, before: &Self, awaited: BTreeSet<NodeId>) {
        self.status_reasons = before.status_reasons.clone();
        self.status_reasons.extend(awaited.into_iter().map(|id| (id, AWAITING_REJOIN.to_owned())));
    }

    /// Stores the node in place of its previous record, and updates the index.
    fn insert(&mut self, node: Node) {
        if let Some(before) = self.by_id.get(&node.id) {
            self.index.remove(before);
        }
        self.index.insert(&node);
        self.by_id.insert(node.id, Arc::new(node));
    }

    fn set_status_reason(&mut self, id: NodeId, reason: &str) {
        if reason.is_empty() {
            self.status_reasons.remove(&id);
        } else {
            self.status_reasons.insert(id, reason.to_owned());
        }
    }

    /// The stored events of the node, with those for its change to `node`, and `reported`. Events in a command are ignored.
    fn events_after_change(&self, at: ApplyContext, node: &Node, reported: Option<NodeEvent>) -> Vec<NodeEvent> {
        if at.feature_level < features::NODE_EVENTS {
            return Vec::new();
        }
        let before = self.by_id.get(&node.id).map(AsRef::as_ref);
        let mut events = before.map(|before| before.events.clone()).unwrap_or_default();
        if let Some(kind) = NodeEventKind::of_change(before, node) {
            events.push(NodeEvent::new(kind, at.time, at.index));
        }
        events.extend(reported);

        // Each resource whose pressure has begun or ended gets an event of its own.
        if let Some(before) = before {
            for &resource in before.pressure.kinds.symmetric_difference(&node.pressure.kinds) {
                let has_begun = node.pressure.has(resource);
                let kind = if has_begun { NodeEventKind::PressureBegan } else { NodeEventKind::PressureEnded };
                events.push(NodeEvent { resource: Some(resource), ..NodeEvent::new(kind, at.time, at.index) });
            }
        }

        // As in Nomad, the registration is always kept.
        while events.len() > NodeEvent::KEPT_MAX {
            let oldest_removable = usize::from(events[0].kind == NodeEventKind::Registered);
            events.remove(oldest_removable);
        }
        events
    }
}
