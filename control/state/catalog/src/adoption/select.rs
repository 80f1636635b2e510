//! Finds what is newer than the snapshot in a node's records.

use crate::Catalog;
use crate::cluster::succession::SERVICE_CERTIFICATE_VALIDITY_MAX;
use cluster_state::{Adoption, Predecessor};
use model::node::topology::is_remote_endpoint;
use model::{
    AllocId, Allocation, DesiredStatus, Index, MappedIpv6Prefix, NodeId, NodeRecords, NodeStatus, RoutedNode,
    RoutedService, RoutingSnapshot,
};
use std::collections::BTreeSet;

impl Catalog {
    /// What to take over from the node. `None` if it was not part of the lost cluster.
    pub fn adoption_from(&self, node_id: NodeId, records: &NodeRecords) -> Option<Adoption> {
        let predecessor = self.trusted_predecessor()?;

        // The node's routing data counts only if it is of the lost cluster, and newer than the snapshot.
        let prefix = MappedIpv6Prefix::of_cluster(&predecessor.first_certificate_der);
        let routing = records.routing.as_ref().filter(|routing| routing.ipv6_prefix == Some(prefix));
        let routing = routing.filter(|routing| routing.generation.0 > predecessor.snapshot_index.0);
        let is_routed = routing.is_some_and(|routing| routing.nodes.iter().any(|node| node.id == node_id));
        if !is_routed && !self.nodes.contains(node_id) {
            return None;
        }

        let present: BTreeSet<AllocId> = records.allocs.iter().map(|alloc| alloc.id).collect();
        let missing = self.allocs.of_node(node_id).filter(|alloc| alloc.is_live() && !present.contains(&alloc.id));
        let held = routing.map_or(Index(0), |routing| Index(routing.generation.0));
        let changed = records.allocs.iter().filter(|alloc| self.has_changed_since_snapshot(predecessor, held, alloc));
        let mut adoption = Adoption {
            node_id,
            nodes: Vec::new(),
            vips: Default::default(),
            pool_addresses: Default::default(),
            allocs: changed.cloned().collect(),
            ended: missing.map(|alloc| alloc.id).collect(),
        };
        if let Some(routing) = routing {
            self.select_addresses(routing, &mut adoption);
        }
        Some(adoption)
    }

    /// `held` is the newest state that the node has seen.
    fn has_changed_since_snapshot(&self, predecessor: &Predecessor, held: Index, alloc: &Allocation) -> bool {
        match self.allocs.get(alloc.id) {
            Some(known) => {
                let was_stopped = alloc.desired == DesiredStatus::Stop && known.desired == DesiredStatus::Run;
                known.is_live() && (was_stopped || alloc.job.version > known.job.version)
            }
            // An older one had ended by the time of the snapshot. A later one is of this cluster, which has forgotten it.
            None => {
                let recovered_at = predecessor.trusted_until.minus(SERVICE_CERTIFICATE_VALIDITY_MAX);
                // A server that ran on an old copy of its disk has used the next indexes again. But a node that is ahead of
                // it would have heard of the end of an older allocation.
                let is_still_wanted =
                    held > predecessor.snapshot_index && alloc.is_live() && alloc.desired == DesiredStatus::Run;
                (alloc.created_at_index > predecessor.snapshot_index || is_still_wanted)
                    && alloc.created_at <= recovered_at
            }
        }
    }

    fn select_addresses(&self, routing: &RoutingSnapshot, adoption: &mut Adoption) {
        let is_newer = |node: &&RoutedNode| match self.nodes.get(node.id) {
            None => node.status != NodeStatus::Down || node.id == adoption.node_id,
            Some(known) => self.is_first_seen_since_recovery(node.id) && node.blocks.len() > known.blocks.len(),
        };
        adoption.nodes = routing.nodes.iter().map(AsRef::as_ref).filter(is_newer).cloned().collect();

        // The routing also has what the cluster imports from other regions.
        let is_local = |service: &RoutedService| {
            let has_local_instance = service.instances.iter().any(|instance| !is_remote_endpoint(instance));
            has_local_instance || (service.instances.is_empty() && !service.ports.is_empty())
        };
        for service in routing.services.values().filter(|service| is_local(service)) {
            if self.services.vip(&service.name) != Some(service.vip) {
                adoption.vips.insert(service.name.clone(), service.vip);
            }
        }

        adoption.pool_addresses = routing.addresses.assigned.clone();
        adoption.pool_addresses.retain(|address, _| !self.addresses().assigned.contains_key(address));
    }
}
