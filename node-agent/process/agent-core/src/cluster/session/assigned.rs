//! The allocations that the servers have assigned to this node, as received in one session.

use super::SessionError;
use model::{AllocId, Allocation, ByName, Generation};
use std::collections::BTreeMap;

/// Full states replace it, deltas are applied to it.
#[derive(Debug, Default)]
pub struct AssignedAllocs {
    generation: Generation,
    allocs: BTreeMap<AllocId, Allocation>,
    /// The node has lost its own reports, and needs the servers' copies.
    keeps_echo: bool,
}

impl AssignedAllocs {
    pub fn new(keeps_echo: bool) -> Self {
        Self { keeps_echo, ..Self::default() }
    }

    pub fn replace(&mut self, generation: Generation, allocs: Vec<Allocation>) {
        self.generation = generation;
        self.allocs.clear();
        self.insert(allocs);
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
        self.insert(allocs);
        self.generation = generation;
        Ok(())
    }

    fn insert(&mut self, allocs: Vec<Allocation>) {
        for alloc in allocs {
            self.allocs.insert(alloc.id, if self.keeps_echo { alloc } else { without_echo(alloc) });
        }
    }

    pub fn to_vec(&self) -> Vec<Allocation> {
        self.allocs.values().cloned().collect()
    }
}

/// Removes the state that this node itself reported and that servers send back with an allocation.
fn without_echo(alloc: Allocation) -> Allocation {
    Allocation { task_states: ByName::default(), checks: ByName::default(), client_description: String::new(), ..alloc }
}
