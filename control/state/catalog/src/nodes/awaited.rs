//! Nodes of a lost cluster that its snapshot lacks, or knows with fewer address blocks.

use crate::cluster::BLOCK_PREFIX;
use crate::refusals::check_name;
use crate::{ApplyContext, Catalog};
use cluster_state::Refusal;
use model::{AWAITING_REJOIN, Eligibility, Epoch, Node, NodeId, NodeStatus, RoutedNode};

impl Catalog {
    /// Reserves the node's address blocks. If the node is not known, it is awaited like those of the snapshot.
    pub(crate) fn adopt_node(&mut self, at: ApplyContext, routed: &RoutedNode) -> Result<(), Refusal> {
        let known = self.nodes.get(routed.id).cloned();
        if known.is_some() && !self.is_first_seen_since_recovery(routed.id) {
            return Ok(());
        }
        let mut node = known.as_deref().cloned().unwrap_or_else(|| placeholder(at, routed));

        // The blocks come from a joining node's records, so each is checked against the range and the other nodes.
        let range = self.cluster.bootstrap_record().ok_or(Refusal::NotBootstrapped)?.alloc_range;
        for block in &routed.blocks {
            if node.blocks.contains(block) {
                continue;
            }
            let is_block = range.contains(block) && block.prefix_len() == BLOCK_PREFIX && block.trunc() == *block;
            if !is_block || self.nodes.index.has_block(block) {
                let reason = "it is not a free address block of this cluster".to_owned();
                return Err(Refusal::RangeInvalid { range: block.to_string(), reason });
            }
            node.blocks.push(*block);
        }

        if known.is_none() {
            check_name(&node.name)?;
            self.nodes.index.check(&node, self.feature_level)?;
            self.nodes.set_status_reason(node.id, AWAITING_REJOIN);
        }
        self.put_node(at, node);
        Ok(())
    }

    /// Awaits a node that was given up and is joining after all, so that what it brings does not count as lost.
    pub(crate) fn await_again(&mut self, at: ApplyContext, id: NodeId) -> Result<(), Refusal> {
        match self.nodes.get(id).filter(|node| node.status == NodeStatus::Down) {
            Some(node) => self.set_node_status(at, id, node.epoch, NodeStatus::Suspect, AWAITING_REJOIN),
            None => Ok(()),
        }
    }
}

/// What other nodes know of a node. It has no resources until its agent registers.
fn placeholder(at: ApplyContext, routed: &RoutedNode) -> Node {
    let mtu = routed.mtu.map(|mtu| (RoutedNode::MTU_ATTRIBUTE.to_owned(), mtu.to_string()));
    let further: Vec<String> = routed.further_addresses.iter().map(ToString::to_string).collect();
    let further =
        (!further.is_empty()).then(|| (RoutedNode::FURTHER_ADDRESSES_ATTRIBUTE.to_owned(), further.join(",")));
    Node {
        id: routed.id,
        name: routed.name.clone(),
        datacenter: routed.datacenter.clone(),
        pool: "default".to_owned(),
        class: String::new(),
        address: routed.address,
        attributes: mtu.into_iter().chain(further).collect(),
        meta: routed.meta.clone(),
        resources: Default::default(),
        inventory: Default::default(),
        drivers: Default::default(),
        status: NodeStatus::Suspect,
        eligibility: Eligibility::Eligible,
        pressure: Default::default(),
        drain: None,
        last_drain: None,
        events: Vec::new(),
        epoch: Epoch(0),
        blocks: Vec::new(),
        version: String::new(),
        status_changed_at: at.time,
        created_at_index: at.index,
        modified_at_index: at.index,
    }
}
