//! An index of nodes by size and free capacity, to find good candidates without looking at every node.
//!
//! A bucket holds nodes of similar size with similar free shares of CPU and memory, in sixteenths.
//! The number of buckets does not depend on the number of nodes. Nodes within a bucket score about
//! the same, so any of them will do; candidates from here are scored exactly afterwards.

use crate::cluster::state::NodeState;
use model::{NodeId, NodeResources};
use std::collections::{BTreeMap, BTreeSet};

const LEVELS: u64 = 16;

#[derive(Clone, Debug, Default)]
pub(crate) struct CapacityIndex {
    buckets: BTreeMap<Bucket, BTreeSet<NodeId>>,
}

/// Node sizes in quarters of a power of two, and free shares in sixteenths; each for CPU and memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Bucket {
    size: (u8, u8),
    free: (u8, u8),
}

impl CapacityIndex {
    /// The bucket of a node; `None` if it accepts no new allocations.
    pub(crate) fn bucket_of(&self, state: &NodeState) -> Option<Bucket> {
        let node = &state.node;
        let used = state.live.usage.resources;
        node.is_schedulable().then(|| Bucket {
            size: (size(node.resources.cpu_mhz), size(node.resources.memory_mb)),
            free: level(used, node.resources),
        })
    }

    pub(crate) fn insert(&mut self, state: &NodeState) {
        if let Some(bucket) = self.bucket_of(state) {
            self.buckets.entry(bucket).or_default().insert(state.node.id);
        }
    }

    pub(crate) fn remove(&mut self, state: &NodeState) {
        if let Some(bucket) = self.bucket_of(state) {
            self.take(bucket, state.node.id);
        }
    }

    /// Moves a node to its current bucket. `before` is the one it was in.
    pub(crate) fn moved(&mut self, before: Option<Bucket>, state: &NodeState) {
        let after = self.bucket_of(state);
        if before == after {
            return;
        }
        if let Some(before) = before {
            self.take(before, state.node.id);
        }
        self.insert(state);
    }

    pub(crate) fn buckets(&self) -> impl Iterator<Item = (Bucket, &BTreeSet<NodeId>)> {
        self.buckets.iter().map(|(bucket, nodes)| (*bucket, nodes))
    }

    fn take(&mut self, bucket: Bucket, id: NodeId) {
        let Some(nodes) = self.buckets.get_mut(&bucket) else { return };
        nodes.remove(&id);
        if nodes.is_empty() {
            self.buckets.remove(&bucket);
        }
    }
}

impl Bucket {
    /// Whether nodes of this bucket may have enough free capacity. This skips most full nodes
    /// without looking at them.
    pub(crate) fn may_fit(&self, demand: NodeResources) -> bool {
        // Assume the largest node of the bucket with the largest free share, and round up.
        let most = |size: u8, level: u8| size_upper_bound(size) * (u128::from(level) + 1) / u128::from(LEVELS) + 1;
        u128::from(demand.cpu_mhz) <= most(self.size.0, self.free.0)
            && u128::from(demand.memory_mb) <= most(self.size.1, self.free.1)
    }

    /// Used and total resources of a typical node of this bucket.
    pub(crate) fn typical_node(&self) -> (NodeResources, NodeResources) {
        let total = |size: u8| u64::try_from(size_upper_bound(size)).unwrap_or(u64::MAX);
        let used = |size: u8, level: u8| {
            // The free share is taken from the middle of its sixteenth.
            let free = u128::from(total(size)) * (2 * u128::from(level) + 1) / (2 * u128::from(LEVELS));
            total(size).saturating_sub(u64::try_from(free).unwrap_or(u64::MAX))
        };
        let capacity = NodeResources { cpu_mhz: total(self.size.0), memory_mb: total(self.size.1), disk_mb: 0 };
        let in_use = NodeResources {
            cpu_mhz: used(self.size.0, self.free.0),
            memory_mb: used(self.size.1, self.free.1),
            disk_mb: 0,
        };
        (in_use, capacity)
    }
}

/// The largest total that falls into this size.
fn size_upper_bound(size: u8) -> u128 {
    match size / 4 {
        0..3 => 8,
        top => (u128::from(4 + size % 4) + 1) << (top - 3),
    }
}

/// Iterates over the bucket's nodes in a circle from `start`, so that concurrent plans do not all
/// choose the same node.
pub(crate) fn cycle_from<'a>(nodes: &'a BTreeSet<NodeId>, start: NodeId) -> impl Iterator<Item = NodeId> + use<'a> {
    nodes.range(start..).chain(nodes.range(..start)).copied()
}

/// The size of a total: four times its number of bits, plus the two bits that follow its highest one.
fn size(total: u64) -> u8 {
    let top = u64::BITS - total.leading_zeros();
    let quarter = if top > 2 { (total >> (top - 3)) & 3 } else { 0 };
    (top as u8) * 4 + quarter as u8
}

/// The free shares of CPU and memory, in sixteenths.
fn level(used: NodeResources, total: NodeResources) -> (u8, u8) {
    let share = |used: u64, total: u64| match total {
        0 => 0,
        total => (u128::from(total.saturating_sub(used)) * u128::from(LEVELS) / u128::from(total)) as u8,
    };
    (share(used.cpu_mhz, total.cpu_mhz), share(used.memory_mb, total.memory_mb))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_never_hides_a_node_with_free_capacity() {
        for total in (0..200).chain([1000, 4000, 32_768, 100_000, u64::MAX / 2]) {
            for used in [0, total / 7, total / 3, total / 2, total] {
                let capacity = NodeResources { cpu_mhz: total, memory_mb: total, disk_mb: 0 };
                let in_use = NodeResources { cpu_mhz: used, memory_mb: used, disk_mb: 0 };
                let bucket = Bucket { size: (size(total), size(total)), free: level(in_use, capacity) };
                let demand = capacity.minus(in_use);
                assert!(bucket.may_fit(demand), "{used} of {total}: {bucket:?}");
            }
        }
        let capacity = NodeResources { cpu_mhz: 4000, memory_mb: 4000, disk_mb: 0 };
        let none = NodeResources::default();
        let full = Bucket { size: (size(4000), size(4000)), free: level(capacity, capacity) };
        assert!(full.may_fit(none) && !full.may_fit(capacity));
    }
}
