//! The life of a node, from its registration to its removal, and what each step changes in other subjects.

use crate::features;
use crate::refusals::check_name;
use crate::routing::routed_node;
use crate::{ApplyContext, Catalog};
use cluster_state::{Refusal, Table};
use model::node::NO_LONGER_AWAITED;
use model::{Allocation, ClientStatus, DesiredStatus, Epoch, Node, NodeEvent, NodeEventKind, NodeId, NodeStatus};
use std::sync::Arc;

impl Catalog {
    pub(crate) fn register_node(&mut self, at: ApplyContext, requested: &Node) -> Result<(), Refusal> {
        check_name(&requested.name)?;
        let is_in_overlay = requested.has_data_path() || self.feature_level < features::NODES_WITHOUT_DATA_PATH;
        self.nodes.index.check_new(requested, is_in_overlay, self.feature_level)?;
        let existing = self.nodes.get(requested.id).cloned();
        if is_in_overlay && self.feature_level >= features::NODE_LIMIT {
            self.nodes.index.check_room(existing.as_deref())?;
        }

        // The agent describes its machine. Blocks, drains and pressure are the catalog's to record.
        let mut node = match &existing {
            Some(existing) => reregistered(existing, requested)?,
            None => Node {
                blocks: Vec::new(),
                created_at_index: at.index,
                drain: None,
                last_drain: None,
                pressure: Default::default(),
                ..requested.clone()
            },
        };

        // A node in the overlay needs an address block, and keeps those that it has.
        if !is_in_overlay {
            node.blocks.clear();
        } else if node.blocks.is_empty() {
            node.blocks.push(self.nodes.free_block(&self.cluster)?);
        }

        // The status reason marks a node as awaited, so volumes are adopted before that is cleared below.
        if self.is_first_seen_since_recovery(requested.id) {
            self.volumes.adopt_host_volumes(at, &mut self.indexes, &node);
        }

        node.status = NodeStatus::Ready;
        if !self.rules().stores_host_networks {
            node.inventory.networks.clear();
        }
        self.nodes.set_status_reason(requested.id, "");
        node.status_changed_at = match &existing {
            Some(existing) if existing.status == NodeStatus::Ready => existing.status_changed_at,
            _ => at.time,
        };

        self.put_node(at, node);
        self.follow_moved_volumes(at, requested.id);
        self.grow_address_blocks(at, [requested.id].into());
        Ok(())
    }

    /// Whether registering the node would change nothing but its epoch.
    pub fn is_registered_as(&self, requested: &Node) -> bool {
        let Some(existing) = self.nodes.get(requested.id).filter(|node| node.status == NodeStatus::Ready) else {
            return false;
        };

        // A trial on a copy cannot miss a rule of the registration. The copy shares all that does not change.
        let mut trial = self.clone();
        let at = ApplyContext {
            index: existing.modified_at_index,
            time: existing.status_changed_at,
            feature_level: self.feature_level,
        };
        let is_existing = |node: &Arc<Node>| {
            Node { epoch: existing.epoch, events: existing.events.clone(), ..Node::clone(node) } == **existing
        };
        trial.register_node(at, requested).is_ok() && trial.nodes.get(requested.id).is_some_and(is_existing)
    }

    /// Whether the node may have things from a lost cluster that the snapshot did not know of.
    pub(crate) fn is_first_seen_since_recovery(&self, id: NodeId) -> bool {
        let is_new = !self.nodes.contains(id) && self.cluster.ca_state().predecessor.is_some();
        let is_late = self.nodes.status_reason(id) == NO_LONGER_AWAITED;
        self.feature_level >= features::CLUSTER_SUCCESSION && (is_new || is_late || self.nodes.is_awaiting_rejoin(id))
    }

    /// Sets the status, unless the node has registered again since `epoch`.
    pub(crate) fn set_node_status(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        epoch: Epoch,
        status: NodeStatus,
        reason: &str,
    ) -> Result<(), Refusal> {
        let existing = self.nodes.at_epoch(id, epoch)?.clone();
        if existing.status == status && self.nodes.status_reason(id) == reason {
            return Ok(());
        }

        // While the node was down, another one may have taken its name or address.
        if existing.status == NodeStatus::Down {
            self.nodes.index.check(&existing, self.feature_level)?;
        }

        self.nodes.set_status_reason(id, reason);
        let status_changed_at = if existing.status == status { existing.status_changed_at } else { at.time };
        self.put_node(at, Node { status, status_changed_at, ..Node::clone(&existing) });
        if status == NodeStatus::Down {
            self.invalidate_sessions_of_lost_nodes(at);
        }
        if existing.status.is_reachable()
            && !status.is_reachable()
            && self.feature_level >= crate::features::DATA_IDENTITY
        {
            self.claim_unseen_image_volumes(at, id);
        }
        Ok(())
    }

    /// Removes a node whatever its status, and gives up its allocations.
    pub(crate) fn purge_node(&mut self, at: ApplyContext, id: NodeId) -> Result<(), Refusal> {
        let node = Node { status: NodeStatus::Down, ..Node::clone(self.nodes.existing(id)?) };
        self.put_node(at, node);

        // No agent will report the end of these allocations.
        let live: Vec<Arc<Allocation>> = self.allocs.of_node(id).filter(|alloc| alloc.is_live()).cloned().collect();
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
        let Some(node) = self.nodes.get(id).cloned() else { return };
        self.nodes.index.remove(&node);
        self.remove_registrations_of(at, &node);
        self.nodes.by_id.remove(&id);
        self.removals.forget_node(id);
        self.nodes.status_reasons.remove(&id);
        self.indexes.touch_routed(Table::Nodes, at);
    }

    /// Stores a new or changed node and updates everything derived from it.
    pub(crate) fn put_node(&mut self, at: ApplyContext, node: Node) {
        self.put_node_with_event(at, node, None);
    }

    pub(crate) fn record_node_event(&mut self, at: ApplyContext, id: NodeId, kind: NodeEventKind, message: &str) {
        let Some(node) = self.nodes.get(id).cloned() else { return };
        let message = message[..message.floor_char_boundary(NodeEvent::MESSAGE_BYTES_MAX)].to_owned();
        let event = NodeEvent { message, ..NodeEvent::new(kind, at.time, at.index) };
        self.put_node_with_event(at, Node::clone(&node), Some(event));
    }

    fn put_node_with_event(&mut self, at: ApplyContext, mut node: Node, event: Option<NodeEvent>) {
        node.modified_at_index = at.index;
        node.events = self.nodes.events_after_change(at, &node, event);
        self.volumes.sync_host_volumes(at, &mut self.indexes, &mut node);

        // Most changes of a node, such as a drain, do not concern other agents.
        let routed_before = self.nodes.get(node.id).map(|existing| routed_node(existing));
        let routing_changed = routed_before.as_ref() != Some(&routed_node(&node));
        let further_before = self.nodes.get(node.id).map(|existing| self.further_addresses(existing));
        let has_other_addresses = further_before.unwrap_or_default() != self.further_addresses(&node);
        if routing_changed || has_other_addresses || self.renames_mesh_allocs(&node) {
            self.indexes.routing = at.index;
        }

        let id = node.id;
        self.nodes.insert(node);
        self.indexes.touch(Table::Nodes, at);
        self.refresh_instances_of_node(at, id);
        if routing_changed {
            self.bump_node_health_indexes(at, id);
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
        pressure: existing.pressure.clone(),
        drain: existing.drain,
        last_drain: existing.last_drain.clone(),
        created_at_index: existing.created_at_index,
        ..requested.clone()
    })
}
