//! Routing while the nodes of a lost cluster join the one that replaces it.
//!
//! The new servers know a node that has not joined only from a snapshot. What the other nodes last heard of it is newer,
//! so they keep that until the node has joined, or does not answer.

use super::{RoutedService, RoutingSnapshot};
use crate::ids::NodeId;
use crate::node::topology::is_remote_endpoint;
use crate::service::instance::Instance;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

impl RoutingSnapshot {
    pub fn has_awaited_nodes(&self) -> bool {
        self.nodes.has_awaited()
    }

    /// Replaces what this routing says about awaited nodes with what `previous` does, the last routing of node `own`.
    pub fn keep_awaited_from(&mut self, previous: &Self, own: NodeId) {
        // The routing that a node saves lacks the instances of other networks.
        let Some(network) = previous.nodes.iter().find(|node| node.id == own).map(|node| node.network()) else {
            return;
        };
        if previous.ipv6_prefix != self.ipv6_prefix {
            return;
        }
        let known: BTreeSet<NodeId> =
            previous.nodes.iter().filter(|node| node.network() == network).map(|node| node.id).collect();
        let awaited = || self.nodes.iter().filter(|node| node.is_awaited && known.contains(&node.id));
        let ids: BTreeSet<NodeId> = awaited().map(|node| node.id).collect();
        let blocks: Vec<_> = awaited().flat_map(|node| node.blocks.iter().copied()).collect();

        self.keep_instances(previous, &ids);

        let is_on_awaited = |address: IpAddr| blocks.iter().any(|block| block.contains(&address));
        let joined = self.allocs.values().filter(|alloc| !is_on_awaited(alloc.address));
        let kept = previous.allocs.values().filter(|alloc| is_on_awaited(alloc.address));
        self.allocs = joined.chain(kept).map(|alloc| (alloc.id, Arc::clone(alloc))).collect();

        let joined = self.mesh.allocs.values().filter(|alloc| !ids.contains(&alloc.node_id));
        let kept = previous.mesh.allocs.values().filter(|alloc| ids.contains(&alloc.node_id));
        self.mesh.allocs = joined.chain(kept).map(|alloc| (alloc.id, Arc::clone(alloc))).collect();
    }

    fn keep_instances(&mut self, previous: &Self, awaited: &BTreeSet<NodeId>) {
        let is_on_awaited =
            |instance: &&Arc<Instance>| awaited.contains(&instance.node_id) && !is_remote_endpoint(instance);
        let taken_vips: BTreeSet<IpAddr> = self.services.values().map(|service| service.vip).collect();
        let names: BTreeSet<String> = self.services.keys().chain(previous.services.keys()).cloned().collect();
        for name in names {
            let before = previous.services.get(&name);
            let kept: Vec<_> = before.iter().flat_map(|before| &before.instances).filter(is_on_awaited).collect();
            let mut service = match (self.services.get(&name), before) {
                (Some(service), _) => RoutedService::clone(service),
                // The service is newer than the snapshot, and runs only on nodes that have not joined.
                (None, Some(before)) if !kept.is_empty() && !taken_vips.contains(&before.vip) => {
                    self.keep_pool_addresses(previous, &name);
                    RoutedService { instances: Vec::new(), ..RoutedService::clone(before) }
                }
                (None, _) => continue,
            };
            service.instances.retain(|instance| !is_on_awaited(&instance));
            service.instances.extend(kept.into_iter().cloned());
            service.instances.sort_by_key(|instance| (instance.alloc_id, instance.port));

            // Consumers recognise an unchanged service by its pointer.
            let unchanged = before.filter(|before| ***before == service).cloned();
            self.services.insert(name, unchanged.unwrap_or_else(|| Arc::new(service)));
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
