//! The recent changes of the routing, from which any server can bring an agent up to date.
//!
//! Generations are Raft indexes, so they mean the same on every server. But each server records its own steps, and an
//! agent's generation may lie within one. A delta has whole rows, so it can be applied to such a state too. The result is
//! wrong only if a row changed and changed back within that step; the agent finds that out by the digest.

use super::{RoutingDelta, RoutingSnapshot, ServiceDelta, instances_of};
use crate::federation::routed::FederationDelta;
use crate::ids::{AllocId, Generation};
use crate::mesh::routed::MeshDelta;
use imbl::OrdMap;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// The steps may have as many rows as the state, or this many in a small cluster.
const ROWS_MIN: usize = 4096;
/// A step without any row takes about as much memory as this many rows.
const ROWS_PER_STEP: usize = 4;

/// A state and the steps that lead to it. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RoutingJournal {
    state: RoutingSnapshot,
    /// By the generation that they lead to. Each starts where the previous one ends.
    steps: OrdMap<Generation, Arc<RoutingDelta>>,
    rows: usize,
}

impl RoutingJournal {
    pub fn state(&self) -> &RoutingSnapshot {
        &self.state
    }

    /// Advances to `state`, which `delta` leads to. A delta that does not continue the journal begins a new one.
    pub fn record(&mut self, delta: RoutingDelta, state: &RoutingSnapshot) {
        let previous = std::mem::replace(&mut self.state, state.clone()).generation;
        if delta.base != previous || delta.base == Generation(0) {
            return self.forget();
        }
        if delta.generation <= delta.base {
            return;
        }
        self.rows += ROWS_PER_STEP + delta.rows();
        self.steps.insert(delta.generation, Arc::new(delta));

        let rows_max = if self.rows > ROWS_MIN { state.rows().max(ROWS_MIN) } else { ROWS_MIN };
        while self.rows > rows_max
            && let Some(oldest) = self.steps.get_min().map(|(generation, _)| *generation)
        {
            self.rows -= self.steps.remove(&oldest).map_or(0, |step| ROWS_PER_STEP + step.rows());
        }
    }

    /// Drops the steps, so that every agent that is behind gets the whole state.
    pub fn forget(&mut self) {
        self.steps.clear();
        self.rows = 0;
    }

    /// Whether [`Self::since`] has a delta for this generation.
    pub fn covers(&self, held: Generation) -> bool {
        let oldest = self.steps.get_min().map_or(self.state.generation, |(_, step)| step.base);
        (oldest..=self.state.generation).contains(&held)
    }

    /// One delta with the newest value of each row that has changed after `held`.
    pub fn since(&self, held: Generation) -> Option<RoutingDelta> {
        if !self.covers(held) {
            return None;
        }
        let after = self.steps.range::<_, Generation>((Bound::Excluded(held), Bound::Unbounded));
        let steps: Vec<&RoutingDelta> = after.map(|(_, step)| step.as_ref()).collect();
        let merged = match steps[..] {
            [only] => only.clone(),
            _ => self.merge(&steps),
        };
        Some(RoutingDelta { base: held, ..merged })
    }

    fn merge(&self, steps: &[&RoutingDelta]) -> RoutingDelta {
        let (nodes, removed_nodes) = newest(steps, |step| (&step.nodes, &step.removed_nodes), |node| node.id);
        let (services, removed_services) = self.merge_services(steps);
        let (allocs, removed_allocs) = newest(steps, |step| (&step.allocs, &step.removed_allocs), |alloc| alloc.id);
        let (queries, removed_queries) = newest(steps, |step| (&step.queries, &step.removed_queries), |query| query.id);
        let (external_nodes, removed_external_nodes) =
            newest(steps, |step| (&step.external_nodes, &step.removed_external_nodes), |node| node.name.clone());
        RoutingDelta {
            base: Generation(0),
            generation: self.state.generation,
            nodes,
            removed_nodes,
            services,
            removed_services,
            allocs,
            removed_allocs,
            queries,
            removed_queries,
            external_nodes,
            removed_external_nodes,
            servers: steps.iter().rev().find_map(|step| step.servers.clone()),
            addresses: steps.iter().rev().find_map(|step| step.addresses.clone()),
            slots: steps.iter().rev().find_map(|step| step.slots.clone()),
            mesh: merge_mesh(steps),
            federation: merge_federation(steps),
            ipv6_prefix: self.state.ipv6_prefix,
            digest: None,
        }
    }

    /// The changed services, and the names of the removed ones.
    fn merge_services(&self, steps: &[&RoutingDelta]) -> (Vec<ServiceDelta>, Vec<String>) {
        let mut touched: BTreeMap<&str, Touched> = BTreeMap::new();
        for step in steps {
            for name in &step.removed_services {
                touched.entry(name).or_default().is_whole = true;
            }
            for service in &step.services {
                let entry = touched.entry(&service.name).or_default();
                entry.is_whole |= service.is_full;
                entry.allocs.extend(service.instances.iter().map(|instance| instance.alloc_id));
                entry.allocs.extend(&service.removed);
            }
        }

        let mut changed = Vec::new();
        let mut removed = Vec::new();
        for (name, Touched { allocs, is_whole }) in touched {
            let Some(service) = self.state.services.get(name) else {
                removed.push(name.to_owned());
                continue;
            };
            let mut delta = ServiceDelta {
                name: service.name.clone(),
                vip: service.vip,
                instances: Vec::new(),
                removed: Vec::new(),
                is_full: is_whole,
                ports: service.ports.clone(),
                scaling: service.scaling.clone(),
                held: service.held.clone(),
            };
            if is_whole {
                delta.instances.clone_from(&service.instances);
            } else {
                for id in allocs {
                    match instances_of(&service.instances, id) {
                        [] => delta.removed.push(id),
                        instances => delta.instances.extend_from_slice(instances),
                    }
                }
            }
            changed.push(delta);
        }
        (changed, removed)
    }
}

/// What the steps have changed of one service.
#[derive(Default)]
struct Touched {
    allocs: BTreeSet<AllocId>,
    /// The service was removed or replaced, so the agent may have instances that no step names.
    is_whole: bool,
}

fn merge_mesh(steps: &[&RoutingDelta]) -> MeshDelta {
    let (entries, removed_entries) =
        newest(steps, |step| (&step.mesh.entries, &step.mesh.removed_entries), |entry| entry.key());
    let (intentions, removed_intentions) = newest(
        steps,
        |step| (&step.mesh.intentions, &step.mesh.removed_intentions),
        |intention| (intention.source.clone(), intention.destination.clone()),
    );
    let (allocs, removed_allocs) =
        newest(steps, |step| (&step.mesh.allocs, &step.mesh.removed_allocs), |alloc| alloc.id);
    let policy = steps.iter().rev().find_map(|step| step.mesh.policy.clone());
    MeshDelta { policy, entries, removed_entries, intentions, removed_intentions, allocs, removed_allocs }
}

fn merge_federation(steps: &[&RoutingDelta]) -> FederationDelta {
    let (regions, removed_regions) = newest(
        steps,
        |step| (&step.federation.regions, &step.federation.removed_regions),
        |region| region.name.clone(),
    );
    let (imports, removed_imports) =
        newest(steps, |step| (&step.federation.imports, &step.federation.removed_imports), |import| import.key());
    let (policies, removed_policies) = newest(
        steps,
        |step| (&step.federation.policies, &step.federation.removed_policies),
        |policy| policy.service.clone(),
    );
    let local_region = steps.iter().rev().find_map(|step| step.federation.local_region.clone());
    FederationDelta { local_region, regions, removed_regions, imports, removed_imports, policies, removed_policies }
}

/// The last word of the steps on each row of one table: the changed rows, and the keys of the removed ones.
fn newest<T: Clone, K: Ord + Clone>(
    steps: &[&RoutingDelta],
    table: fn(&RoutingDelta) -> (&Vec<T>, &Vec<K>),
    key: fn(&T) -> K,
) -> (Vec<T>, Vec<K>) {
    let mut rows: BTreeMap<K, Option<&T>> = BTreeMap::new();
    for (changed, removed) in steps.iter().map(|step| table(step)) {
        rows.extend(removed.iter().map(|key| (key.clone(), None)));
        rows.extend(changed.iter().map(|row| (key(row), Some(row))));
    }
    let mut changed = Vec::new();
    let mut removed = Vec::new();
    for (key, row) in rows {
        match row {
            Some(row) => changed.push(row.clone()),
            None => removed.push(key),
        }
    }
    (changed, removed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RoutedService;

    /// Records a state with services of these names.
    fn advance(journal: &mut RoutingJournal, generation: u64, names: &[&str]) -> RoutingSnapshot {
        let services = RoutedService::by_name(names.iter().map(|name| RoutedService::new(*name, [10, 43, 0, 1], [])));
        let state = RoutingSnapshot { generation: Generation(generation), services, ..RoutingSnapshot::default() };
        journal.record(journal.state().delta_to(&state), &state);
        state
    }

    #[test]
    fn a_generation_within_a_step_is_brought_up_to_date() {
        let mut follower = RoutingJournal::default();
        advance(&mut follower, 10, &["a", "b"]);
        advance(&mut follower, 20, &["b", "c"]);
        let newest = advance(&mut follower, 30, &["a", "c", "d"]);

        let mut held = advance(&mut RoutingJournal::default(), 15, &["b"]);
        assert!(held.apply(follower.since(Generation(15)).unwrap()));
        assert_eq!(held, newest);
        assert_eq!(follower.since(Generation(30)).unwrap().rows(), 0);
        assert_eq!([0, 9, 10, 31].map(|held| follower.covers(Generation(held))), [false, false, true, false]);
    }

    #[test]
    fn the_oldest_steps_are_dropped() {
        let mut journal = RoutingJournal::default();
        for generation in 1..=2000 {
            advance(&mut journal, generation, &[&generation.to_string()]);
        }
        assert!(journal.rows <= ROWS_MIN);
        assert_eq!([1000, 1500].map(|held| journal.covers(Generation(held))), [false, true]);
    }
}
