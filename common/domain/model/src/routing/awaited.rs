//! Routing while the nodes of a lost cluster join the one that replaces it.
//!
//! The new servers know a node that has not joined only from a snapshot. What the other nodes last heard of it is newer,
//! so they keep that until the node has joined, or does not answer.

use super::{RoutedService, RoutingSnapshot};
use crate::ids::NodeId;
use crate::node::topology::is_remote_endpoint;
use crate::service::instance::Instance;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

impl RoutingSnapshot {
    pub fn has_awaited_nodes(&self) -> bool {
        self.nodes.has_awaited()
    }

    /// Replaces what this routing says about awaited nodes with what `previous` does, the last routing of node `own`.
    pub fn keep_awaited_from(&mut self, previous: &Self, own: NodeId) {
        let Some(own_node) = previous.nodes.iter().find(|node| node.id == own) else { return };
        if previous.ipv6_prefix != self.ipv6_prefix {
            return;
        }

        // The routing that a node saves lacks the instances of other networks.
        let network = own_node.network();
        let known: BTreeSet<NodeId> =
            previous.nodes.iter().filter(|node| node.network() == network).map(|node| node.id).collect();
        let mut awaited = BTreeSet::new();
        let mut blocks = Vec::new();
        for node in self.nodes.iter() {
            if node.is_awaited && known.contains(&node.id) {
                awaited.insert(node.id);
                blocks.extend_from_slice(&node.blocks);
            }
        }

        self.keep_instances(previous, &awaited);
        self.keep_allocs(previous, &blocks);
        self.keep_mesh_allocs(previous, &awaited);
    }

    fn keep_allocs(&mut self, previous: &Self, awaited_blocks: &[IpNet]) {
        let is_on_awaited = |address: IpAddr| awaited_blocks.iter().any(|block| block.contains(&address));
        let joined = self.allocs.values().filter(|alloc| !is_on_awaited(alloc.address));
        let kept = previous.allocs.values().filter(|alloc| is_on_awaited(alloc.address));
        self.allocs = joined.chain(kept).map(|alloc| (alloc.id, Arc::clone(alloc))).collect();
    }

    fn keep_mesh_allocs(&mut self, previous: &Self, awaited: &BTreeSet<NodeId>) {
        let joined = self.mesh.allocs.values().filter(|alloc| !awaited.contains(&alloc.node_id));
        let kept = previous.mesh.allocs.values().filter(|alloc| awaited.contains(&alloc.node_id));
        self.mesh.allocs = joined.chain(kept).map(|alloc| (alloc.id, Arc::clone(alloc))).collect();
    }

    fn keep_instances(&mut self, previous: &Self, awaited: &BTreeSet<NodeId>) {
        let taken_vips: BTreeSet<IpAddr> = self.services.values().map(|service| service.vip).collect();
        let names: BTreeSet<String> = self.services.keys().chain(previous.services.keys()).cloned().collect();
        for name in names {
            let before = previous.services.get(&name);
            let kept = match before {
                Some(before) => before.instances.iter().filter(|instance| runs_on(instance, awaited)).collect(),
                None => Vec::new(),
            };
            let mut service = match (self.services.get(&name), before) {
                (Some(service), _) => RoutedService::clone(service),
                // The service is newer than the snapshot, and runs only on nodes that have not joined.
                (None, Some(before)) if !kept.is_empty() && !taken_vips.contains(&before.vip) => {
                    self.keep_pool_addresses(previous, &name);
                    RoutedService { instances: Vec::new(), ..RoutedService::clone(before) }
                }
                (None, _) => continue,
            };
            service.instances.retain(|instance| !runs_on(instance, awaited));
            service.instances.extend(kept.into_iter().cloned());
            service.instances.sort_by_key(|instance| (instance.alloc_id, instance.port));

            // Consumers recognise an unchanged service by its pointer.
            let service = match before {
                Some(before) if **before == service => Arc::clone(before),
                _ => Arc::new(service),
            };
            self.services.insert(name, service);
        }
    }

    fn keep_pool_addresses(&mut self, previous: &Self, service: &str) {
        for (address, services) in previous.addresses.assigned.iter().filter(|(_, names)| names.contains(service)) {
            if self.addresses.pool_of(*address).is_some() && !self.addresses.assigned.contains_key(address) {
                Arc::make_mut(&mut self.addresses).assigned.insert(*address, services.clone());
            }
        }
    }
}

fn runs_on(instance: &Instance, nodes: &BTreeSet<NodeId>) -> bool {
    nodes.contains(&instance.node_id) && !is_remote_endpoint(instance)
}
