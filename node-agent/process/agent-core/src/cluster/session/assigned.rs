//! The allocations that the servers have assigned to this node, as received in one session.

use super::SessionError;
use model::{AllocId, Allocation, ByName, Generation};
use ordered::CollectMap;
use std::collections::BTreeMap;

/// Full states replace it, deltas are applied to it.
#[derive(Debug, Default)]
pub struct AssignedAllocs {
    generation: Generation,
    allocs: BTreeMap<AllocId, Allocation>,
}

impl AssignedAllocs {
    pub fn replace(&mut self, generation: Generation, allocs: Vec<Allocation>) {
        self.generation = generation;
        self.allocs = allocs.into_iter().map(|alloc| (alloc.id, without_echo(alloc))).collect_map();
    }

    /// Applies a delta. If it is based on another generation, the session ends, and the next one
    /// starts with the full state.
    pub fn apply_delta(
        &mut self,
        base: Generation,
        generation: Generation,
        allocs: Vec<Allocation>,
        gone: &[AllocId],
    ) -> Result<(), SessionError> {
        if base != self.generation {
            return Err(SessionError::AllocDeltaBase { base, current: self.generation });
        }
        gone.iter().for_each(|id| drop(self.allocs.remove(id)));
        self.allocs.extend(allocs.into_iter().map(|alloc| (alloc.id, without_echo(alloc))));
        self.generation = generation;
        Ok(())
    }

    pub fn to_vec(&self) -> Vec<Allocation> {
        self.allocs.values().cloned().collect()
    }
}

/// Removes the state that this node itself reported and that servers send back with an allocation.
fn without_echo(alloc: Allocation) -> Allocation {
    Allocation { task_states: ByName::default(), checks: ByName::default(), client_description: String::new(), ..alloc }
}
