//! Nodes: registration with epochs, address blocks and liveness.

pub(crate) mod host_volumes;
pub(crate) mod index;
pub(crate) mod volumes;

use crate::cluster::check_name;
use crate::{ApplyContext, Catalog};
use ipnet::IpNet;
use model::{
    Allocation, ClientStatus, DesiredStatus, Drain, DrainStatus, Eligibility, Epoch, LastDrain, Node, NodeEvent,
    NodeEventKind, NodeId, NodeStatus, Refusal, Table, features, scheduling::capacity,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A node with fewer free addresses than this gets another block, before an allocation has to wait for
/// one.
const FREE_ADDRESSES_MIN: u64 = 16;

impl Catalog {
    pub(crate) fn register_node(&mut self, at: ApplyContext, requested: &Node) -> Result<(), Refusal> {
        check_name(&requested.name)?;
        let is_in_overlay = requested.has_data_path() || self.feature_level < model::features::NODES_WITHOUT_DATA_PATH;
        self.node_index.check_new(requested, is_in_overlay, self.feature_level)?;
        let existing = self.nodes.get(&requested.id).cloned();
        let mut node = match &existing {
            Some(existing) => reregistered(existing, requested)?,
            None => Node {
                blocks: Vec::new(),
                created_at_index: at.index,
                drain: None,
                last_drain: None,
                ..requested.clone()
            },
        };
        if !is_in_overlay {
            node.blocks.clear();
        } else if node.blocks.is_empty() {
            node.blocks.push(self.free_block()?);
        }
        node.status = NodeStatus::Ready;
        if !self.rules().stores_host_networks {
            node.inventory.networks.clear();
        }
        self.set_node_reason(requested.id, "");
        let was_ready = existing.as_ref().is_some_and(|existing| existing.status == NodeStatus::Ready);
        node.status_changed_at = match &existing {
            Some(existing) if was_ready => existing.status_changed_at,
            _ => at.time,
        };
        self.put_node(at, node);
        self.grow_address_blocks(at, [requested.id].into());
        Ok(())
    }

    pub(crate) fn set_node_status(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        epoch: Epoch,
        status: NodeStatus,
        reason: &str,
    ) -> Result<(), Refusal> {
        let existing = self.current_node(id, epoch)?.clone();
        if existing.status == status && self.node_reason(id) == reason {
            return Ok(());
        }
        if existing.status == NodeStatus::Down {
            self.node_index.check(&existing, self.feature_level)?;
        }
        self.set_node_reason(id, reason);
        let status_changed_at = if existing.status == status { existing.status_changed_at } else { at.time };
        self.put_node(at, Node { status, status_changed_at, ..Node::clone(&existing) });
        if status == NodeStatus::Down {
            self.invalidate_sessions_of_lost_nodes(at);
        }
        Ok(())
    }

    pub(crate) fn set_node_eligibility(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        eligibility: Eligibility,
    ) -> Result<(), Refusal> {
        let existing = self.existing_node(id)?.clone();
        if eligibility == Eligibility::Eligible && existing.drain.is_some() {
            return Err(Refusal::NodeDraining { id });
        }
        self.put_node(at, Node { eligibility, ..Node::clone(&existing) });
        Ok(())
    }

    pub(crate) fn set_node_drain(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        drain: Option<Drain>,
        eligibility: Eligibility,
        meta: &BTreeMap<String, String>,
    ) -> Result<(), Refusal> {
        let existing = self.existing_node(id)?.clone();
        let eligibility = if drain.is_some() { Eligibility::Ineligible } else { eligibility };
        let last_drain = if self.rules().records_last_drain {
            self.last_drain(at, &existing, drain, meta).map(Box::new)
        } else {
            None
        };
        self.put_node(at, Node { drain, eligibility, last_drain, ..Node::clone(&existing) });
        Ok(())
    }

    /// The record of the node's newest drain, after its drain is set to `drain` (`None`: ended).
    fn last_drain(
        &self,
        at: ApplyContext,
        node: &Node,
        drain: Option<Drain>,
        meta: &BTreeMap<String, String>,
    ) -> Option<LastDrain> {
        let Some(newest) = drain.or(node.drain) else { return node.last_drain.as_deref().cloned() };
        let is_empty = || !self.allocs_of_node(node.id).any(|alloc| alloc.is_live() && newest.moves(alloc));
        let status = match drain {
            Some(_) => DrainStatus::Draining,
            None if is_empty() => DrainStatus::Complete,
            None => DrainStatus::Canceled,
        };
        // Changing a drain in progress does not start a new one.
        let before = node.last_drain.as_deref().filter(|_| node.drain.is_some());
        let started_at = before.map_or(newest.started_at, |before| before.started_at);
        let kept_meta = before.filter(|_| meta.is_empty()).map_or(meta, |before| &before.meta);
        Some(LastDrain {
            started_at,
            updated_at: at.time,
            status,
            meta: kept_meta.clone(),
            authors: Default::default(),
        })
    }

    /// The reason for the node's status; empty if there is none.
    pub fn node_reason(&self, id: NodeId) -> &str {
        self.node_reasons.get(&id).map_or("", String::as_str)
    }

    /// Whether the node was taken over from a lost cluster and has not joined this one yet.
    pub fn is_awaiting_rejoin(&self, id: NodeId) -> bool {
        self.node_reason(id).starts_with(model::AWAITING_REJOIN)
    }

    pub fn nodes_awaiting_rejoin(&self) -> impl Iterator<Item = &Arc<Node>> {
        let reasons = self.node_reasons().filter(|(_, reason)| reason.starts_with(model::AWAITING_REJOIN));
        reasons.filter_map(|(id, _)| self.nodes.get(&id))
    }

    /// The nodes whose status has a reason, with that reason.
    pub fn node_reasons(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.node_reasons.iter().map(|(id, reason)| (*id, reason.as_str()))
    }

    /// Whether no command since `older` has touched [`Catalog::node_reasons`]. Takes constant time.
    pub fn shares_node_reasons(&self, older: &Catalog) -> bool {
        self.node_reasons.ptr_eq(&older.node_reasons)
    }

    fn set_node_reason(&mut self, id: NodeId, reason: &str) {
        if reason.is_empty() {
            self.node_reasons.remove(&id);
        } else {
            self.node_reasons.insert(id, reason.to_owned());
        }
    }

    fn existing_node(&self, id: NodeId) -> Result<&Arc<Node>, Refusal> {
        self.nodes.get(&id).ok_or(Refusal::NodeUnknown { id })
    }

    /// Returns the node if `epoch` is its current epoch, that of its newest agent.
    pub(crate) fn current_node(&self, id: NodeId, epoch: Epoch) -> Result<&Arc<Node>, Refusal> {
        let node = self.existing_node(id)?;
        if node.epoch != epoch {
            return Err(Refusal::EpochStale { known: node.epoch, got: epoch });
        }
        Ok(node)
    }

    fn put_node(&mut self, at: ApplyContext, mut node: Node) {
        node.modified_at_index = at.index;
        node.events = self.events_after_change(at, &node);
        self.sync_host_volumes(at, &mut node);
        let routed_before = self.nodes.get(&node.id).map(|existing| crate::services::routed_node(existing));
        let routing_changed = routed_before.as_ref() != Some(&crate::services::routed_node(&node));
        if routing_changed || self.renames_mesh_allocs(&node) {
            self.routing_modified = at.index;
        }
        let id = node.id;
        if let Some(before) = self.nodes.get(&id) {
            self.node_index.remove(before);
        }
        self.node_index.insert(&node);
        self.nodes.insert(id, Arc::new(node));
        self.touch(Table::Nodes, at);
        self.refresh_instances_of_node(at, id);
        if routing_changed {
            self.bump_node_health_indexes(at, id);
        }
    }

    /// The stored events of the node, with the one for its change to `node`. Events in a command are ignored.
    fn events_after_change(&self, at: ApplyContext, node: &Node) -> Vec<NodeEvent> {
        if self.feature_level() < features::NODE_EVENTS {
            return Vec::new();
        }
        let before = self.nodes.get(&node.id).map(AsRef::as_ref);
        let mut events = before.map(|before| before.events.clone()).unwrap_or_default();
        let kind = NodeEventKind::of_change(before, node);
        events.extend(kind.map(|kind| NodeEvent { kind, at: at.time, index: at.index }));
        // As in Nomad, the registration is always kept.
        if events.len() > NodeEvent::KEPT_MAX {
            events.remove(usize::from(events[0].kind == NodeEventKind::Registered));
        }
        events
    }

    /// Removes a node whatever its status, and gives up its allocations.
    pub(crate) fn purge_node(&mut self, at: ApplyContext, id: NodeId) -> Result<(), Refusal> {
        let node = Node { status: NodeStatus::Down, ..Node::clone(self.existing_node(id)?) };
        self.put_node(at, node);
        let live: Vec<Arc<Allocation>> = self.allocs_of_node(id).filter(|alloc| alloc.is_live()).cloned().collect();
        for alloc in &live {
            let lost = Allocation {
                desired: DesiredStatus::Stop,
                desired_description: "its node is down".to_owned(),
                client: ClientStatus::Lost,
                client_description: "its node was purged".to_owned(),
                ..Allocation::clone(alloc)
            };
            self.put_alloc(at, lost);
        }
        self.on_allocs_terminated(at, live.iter().map(|alloc| alloc.job_id().clone()).collect());
        self.remove_node(at, id);
        self.invalidate_sessions_of_lost_nodes(at);
        Ok(())
    }

    /// Removes a node without live allocations, and the services registered at it.
    pub(crate) fn remove_node(&mut self, at: ApplyContext, id: NodeId) {
        let Some(node) = self.nodes.get(&id).cloned() else { return };
        self.node_index.remove(&node);
        self.put_node_services(at, id, Vec::new());
        self.remove_record_beside(at, &node);
        self.node_checks.remove(&id);
        self.nodes.remove(&id);
        self.clear_node_removals(id);
        self.node_reasons.remove(&id);
        self.routing_modified = at.index;
        self.touch(Table::Nodes, at);
    }

    /// Gives further address blocks to those of the nodes that run out of addresses.
    pub(crate) fn grow_address_blocks(&mut self, at: ApplyContext, ids: BTreeSet<NodeId>) {
        if self.rules().grows_address_blocks {
            ids.into_iter().for_each(|id| self.grow_blocks_of(at, id));
        }
    }

    /// Gives the node another address block if it needs one. Half of the range is reserved for future
    /// nodes.
    fn grow_blocks_of(&mut self, at: ApplyContext, id: NodeId) {
        let used = self.allocs_by_node.get(&id).map_or(0, |on_node| on_node.usage.addresses);
        let is_full = |node: &&Arc<Node>| used.saturating_add(FREE_ADDRESSES_MIN) > capacity::addresses_of(node);
        let Some(node) = self.nodes.get(&id).filter(|node| !node.blocks.is_empty()).filter(is_full).cloned() else {
            return;
        };
        let Some(IpNet::V4(range)) = self.bootstrap_record().map(|bootstrap| bootstrap.alloc_range) else { return };
        if self.node_index.is_half_allocated(range) {
            return;
        }
        if let Ok(block) = self.node_index.free_block(range) {
            let blocks = node.blocks.iter().copied().chain([block]).collect();
            self.put_node(at, Node { blocks, ..Node::clone(&node) });
        }
    }

    fn free_block(&mut self) -> Result<IpNet, Refusal> {
        match self.bootstrap_record().map(|bootstrap| bootstrap.alloc_range) {
            Some(IpNet::V4(range)) => self.node_index.free_block(range),
            _ => Err(Refusal::NotBootstrapped),
        }
    }
}

/// The node as its agent now describes it, except for the fields that the catalog decides.
fn reregistered(existing: &Node, requested: &Node) -> Result<Node, Refusal> {
    if requested.epoch <= existing.epoch {
        return Err(Refusal::EpochNotNewer { known: existing.epoch, got: requested.epoch });
    }
    Ok(Node {
        blocks: existing.blocks.clone(),
        eligibility: existing.eligibility,
        drain: existing.drain,
        last_drain: existing.last_drain.clone(),
        created_at_index: existing.created_at_index,
        ..requested.clone()
    })
}
