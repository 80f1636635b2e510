//! The cluster as the scheduler sees it: all nodes with their allocations and free capacity. It is kept
//! between evaluations and updated one allocation at a time, instead of being computed for every plan.

use crate::cluster::capacity_index::CapacityIndex;
use cluster_state::CsiVolume;
use cluster_state::scheduling::capacity::Usage;
use cluster_state::scheduling::claims::{self, Claims};
use model::{AllocId, Allocation, Index, JobId, Node, NodeId};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// Nodes with their live allocations. Planning only reads it; a clone costs one pointer per node.
#[derive(Clone, Debug, Default)]
pub struct ClusterState {
    /// The catalog index that this state corresponds to. Plans include it.
    pub index: Index,
    /// Nodes that were lost in a mass failure. Their allocations are not replaced yet.
    pub mass_failure_nodes: BTreeSet<NodeId>,
    nodes: BTreeMap<NodeId, Arc<NodeState>>,
    /// Live allocations whose node is not known yet.
    orphans: BTreeMap<NodeId, LiveAllocs>,
    classes: Classes,
    free: CapacityIndex,
    /// Number of live allocations per job that run and pass their checks.
    healthy: BTreeMap<JobId, u32>,
    pub(crate) volumes: BTreeMap<String, Arc<CsiVolume>>,
    /// The allocations that use each CSI volume, by volume id.
    pub(crate) claims: BTreeMap<String, Claims>,
}

#[derive(Clone, Debug)]
pub(crate) struct NodeState {
    pub(crate) node: Arc<Node>,
    /// Nodes of one class meet the same constraints, except those on attributes unique to a node.
    pub(crate) class: ClassId,
    pub(crate) live: LiveAllocs,
}

/// The live allocations of a node and the resources they use.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiveAllocs {
    pub(crate) usage: Usage,
    /// Sorted by id.
    pub(crate) allocs: Vec<Arc<Allocation>>,
    /// The ids of `allocs`, kept contiguous in memory for fast searches.
    ids: Vec<AllocId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ClassId(pub(crate) u32);

/// Classes of equivalent nodes, numbered in order of appearance. The number of a class without nodes is reused.
#[derive(Clone, Debug, Default)]
struct Classes {
    by_hash: HashMap<u64, Vec<ClassId>>,
    /// Indexed by [`ClassId`]; `None` for the numbers in `free`.
    members: Vec<Option<ClassMembers>>,
    free: Vec<ClassId>,
}

#[derive(Clone, Debug)]
struct ClassMembers {
    /// The first node of the class, with which further ones are compared.
    representative: Arc<Node>,
    count: usize,
}

impl ClusterState {
    pub fn of<'a>(
        index: Index,
        nodes: impl IntoIterator<Item = &'a Arc<Node>>,
        allocs: impl IntoIterator<Item = &'a Arc<Allocation>>,
    ) -> Self {
        let mut state = Self { index, ..Self::default() };
        for node in nodes {
            state.set_node(node.id, Some(node));
        }
        for alloc in allocs {
            state.change_alloc(None, Some(alloc));
        }
        state
    }

    pub fn with_volumes<'a>(mut self, volumes: impl IntoIterator<Item = &'a Arc<CsiVolume>>) -> Self {
        for volume in volumes {
            self.set_volume(&volume.id, Some(volume));
        }
        self
    }

    /// Sets the current state of a CSI volume, or removes it (`None`).
    pub fn set_volume(&mut self, id: &str, volume: Option<&Arc<CsiVolume>>) {
        if let Some(volume) = volume {
            self.volumes.insert(id.to_owned(), Arc::clone(volume));
        } else {
            self.volumes.remove(id);
        }
    }

    /// Sets the current state of a node, or removes it (`None`). Its allocations stay known in either case.
    pub fn set_node(&mut self, id: NodeId, node: Option<&Arc<Node>>) {
        // Take the node out of the indexes, because its class and its bucket may change. Only its allocations are kept.
        let live = if let Some(before) = self.nodes.remove(&id) {
            self.free.remove(&before);
            self.classes.remove(before.class, &before.node);
            Arc::unwrap_or_clone(before).live
        } else {
            self.orphans.remove(&id).unwrap_or_default()
        };

        if let Some(node) = node {
            let class = self.classes.insert(node);
            let state = NodeState { node: Arc::clone(node), class, live };
            self.free.insert(&state);
            self.nodes.insert(id, Arc::new(state));
        } else if !live.allocs.is_empty() {
            self.orphans.insert(id, live);
        }
    }

    /// Applies a change of an allocation: added, changed (both arguments) or removed. Ended
    /// allocations use no resources and are not kept.
    pub fn change_alloc(&mut self, before: Option<&Arc<Allocation>>, after: Option<&Arc<Allocation>>) {
        if let Some(after) = after
            && self.replace_if_same_resources(after)
        {
            return;
        }

        // Remove the stored record and subtract what it used, which may differ from what the arguments say.
        for alloc in [before, after].into_iter().flatten() {
            if let Some(known) = self.change_live(alloc.node_id, |live| live.remove(alloc.id)) {
                self.count(&known, -1);
                self.release_volumes(&known);
            }
        }

        if let Some(alloc) = after.filter(|alloc| alloc.is_live()) {
            self.change_live(alloc.node_id, |live| live.add(alloc));
            self.count(alloc, 1);
            for (volume, claim) in claims::claims_of(alloc) {
                self.claims.entry(volume).or_default().add(alloc.id, claim);
            }
        }
    }

    fn release_volumes(&mut self, alloc: &Allocation) {
        for (id, _) in claims::claims_of(alloc) {
            let Some(claims) = self.claims.get_mut(&id) else { continue };
            claims.remove(alloc.id);
            if claims.is_empty() {
                self.claims.remove(&id);
            }
        }
    }

    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Arc<Node>> {
        self.nodes.values().map(|state| &state.node)
    }

    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&id).map(|state| &state.node)
    }

    /// The live allocations of a node.
    pub fn allocs_of_node(&self, id: NodeId) -> &[Arc<Allocation>] {
        let live = self.nodes.get(&id).map(|state| &state.live).or_else(|| self.orphans.get(&id));
        live.map_or(&[], |live| &live.allocs)
    }

    /// Resources used by the node's live allocations.
    pub fn usage_of_node(&self, id: NodeId) -> Option<&Usage> {
        self.nodes.get(&id).map(|state| &state.live.usage)
    }

    /// Number of the job's allocations that run and pass their checks.
    pub fn healthy(&self, job: &JobId) -> u32 {
        self.healthy.get(job).copied().unwrap_or(0)
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn states(&self) -> impl Iterator<Item = &NodeState> {
        self.nodes.values().map(Arc::as_ref)
    }

    pub(crate) fn state(&self, id: NodeId) -> Option<&NodeState> {
        self.nodes.get(&id).map(Arc::as_ref)
    }

    pub(crate) fn free(&self) -> &CapacityIndex {
        &self.free
    }

    /// Fast path for status reports: replaces an allocation that uses the same resources on the
    /// same node. Returns false if the general path is needed.
    fn replace_if_same_resources(&mut self, after: &Arc<Allocation>) -> bool {
        let Some(state) = self.nodes.get_mut(&after.node_id).filter(|_| after.is_live()) else { return false };
        let Some(at) = state.live.position(after.id) else { return false };
        let known = &state.live.allocs[at];
        // The requirements of a job version never change.
        if known.job.version != after.job.version || known.ports != after.ports || known.grants != after.grants {
            return false;
        }
        let known = std::mem::replace(&mut Arc::make_mut(state).live.allocs[at], Arc::clone(after));
        self.count(&known, -1);
        self.count(after, 1);
        true
    }

    fn change_live<T>(&mut self, node: NodeId, change: impl FnOnce(&mut LiveAllocs) -> T) -> T {
        let Some(state) = self.nodes.get_mut(&node) else {
            let mut live = self.orphans.remove(&node).unwrap_or_default();
            let result = change(&mut live);
            if !live.allocs.is_empty() {
                self.orphans.insert(node, live);
            }
            return result;
        };
        let state = Arc::make_mut(state);
        let before = self.free.bucket_of(state);
        let result = change(&mut state.live);
        self.free.moved(before, state);
        result
    }

    fn count(&mut self, alloc: &Allocation, by: i32) {
        if !is_healthy(alloc) {
            return;
        }
        let count = self.healthy.entry(alloc.job_id().clone()).or_default();
        *count = count.saturating_add_signed(by);
        if *count == 0 {
            self.healthy.remove(alloc.job_id());
        }
    }
}

fn is_healthy(alloc: &Allocation) -> bool {
    alloc.is_healthy() && !alloc.is_restarting()
}

impl LiveAllocs {
    fn add(&mut self, alloc: &Arc<Allocation>) {
        self.usage.add(alloc);
        let at = self.ids.partition_point(|id| *id < alloc.id);
        self.allocs.insert(at, Arc::clone(alloc));
        self.ids.insert(at, alloc.id);
    }

    fn remove(&mut self, id: AllocId) -> Option<Arc<Allocation>> {
        let at = self.position(id)?;
        self.ids.remove(at);
        let known = self.allocs.remove(at);
        self.usage.remove(&known);
        Some(known)
    }

    fn position(&self, id: AllocId) -> Option<usize> {
        self.ids.binary_search(&id).ok()
    }
}

impl Classes {
    fn insert(&mut self, node: &Arc<Node>) -> ClassId {
        // Different classes may have the same hash, so the node itself is compared, too.
        let same_hash = self.by_hash.entry(hash_of_class(node)).or_default();
        for id in same_hash.iter() {
            if let Some(members) = self.members.get_mut(id.0 as usize).and_then(Option::as_mut)
                && same_class(&members.representative, node)
            {
                members.count += 1;
                return *id;
            }
        }

        // The node begins a new class.
        let id = if let Some(unused) = self.free.pop() {
            unused
        } else {
            self.members.push(None);
            ClassId((self.members.len() - 1) as u32)
        };
        self.members[id.0 as usize] = Some(ClassMembers { representative: Arc::clone(node), count: 1 });
        same_hash.push(id);
        id
    }

    fn remove(&mut self, id: ClassId, node: &Node) {
        let Some(members) = self.members.get_mut(id.0 as usize).and_then(Option::as_mut) else { return };
        members.count -= 1;
        if members.count > 0 {
            return;
        }

        // The last node has left the class, so its number becomes free.
        self.members[id.0 as usize] = None;
        self.free.push(id);
        let hash = hash_of_class(node);
        if let Some(same_hash) = self.by_hash.get_mut(&hash) {
            same_hash.retain(|other| *other != id);
            if same_hash.is_empty() {
                self.by_hash.remove(&hash);
            }
        }
    }
}

/// The fields that, with attributes, meta, drivers and inventory, define a node's class.
fn class_parts(node: &Node) -> (&str, &str, &str) {
    (&node.datacenter, &node.pool, &node.class)
}

fn shared(values: &BTreeMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    values.iter().filter(|(key, _)| !key.starts_with("unique."))
}

fn healthy_drivers(node: &Node) -> impl Iterator<Item = &String> {
    node.drivers.iter().filter(|(_, driver)| driver.detected && driver.healthy).map(|(name, _)| name)
}

fn same_class(a: &Node, b: &Node) -> bool {
    class_parts(a) == class_parts(b)
        && shared(&a.attributes).eq(shared(&b.attributes))
        && shared(&a.meta).eq(shared(&b.meta))
        && healthy_drivers(a).eq(healthy_drivers(b))
        && a.inventory.class_key() == b.inventory.class_key()
}

fn hash_of_class(node: &Node) -> u64 {
    let mut hasher = DefaultHasher::new();
    class_parts(node).hash(&mut hasher);
    for pair in shared(&node.attributes).chain(shared(&node.meta)) {
        pair.hash(&mut hasher);
    }
    for name in healthy_drivers(node) {
        name.hash(&mut hasher);
    }
    node.inventory.class_key().hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_remains_of_an_unknown_node_when_its_last_allocation_is_gone() {
        let job = Arc::new(model::Job::named("web"));
        let alloc = Arc::new(Allocation::pending(
            AllocId::from_random(1),
            model::EvalId::from_random(1),
            NodeId::from_random(1),
            job,
            "api",
            model::Timestamp::NEVER,
        ));
        let mut state = ClusterState::of(Index(1), [], [&alloc]);
        assert_eq!(state.orphans.len(), 1);
        state.change_alloc(Some(&alloc), None);
        assert!(state.orphans.is_empty());
    }
}
