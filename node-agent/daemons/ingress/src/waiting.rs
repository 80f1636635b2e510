//! The requests and connections that wait for a service that is scaled to zero. The agent lists them, and asks the
//! leader for an instance. The ingress and the mesh proxy both use this, each with the limits of its own process.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// So that one service that fails to start leaves room for others.
const PER_CALLER_MAX: usize = 1024;
const TOTAL_MAX: usize = 8192;
const BYTES_MAX: usize = 64 << 20;
/// What a waiting connection takes besides its request.
const OVERHEAD_BYTES: usize = 4 << 10;

/// Those of this process.
pub static WAITING: Waiting = Waiting::new();

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "(String, String)", into = "(String, String)")]
pub struct Waiter {
    pub service: Arc<str>,
    /// An identity in the service mesh. Empty for the ingress.
    pub caller: Arc<str>,
}

impl From<(String, String)> for Waiter {
    fn from((service, caller): (String, String)) -> Self {
        Self { service: service.into(), caller: caller.into() }
    }
}

impl From<Waiter> for (String, String) {
    fn from(waiter: Waiter) -> Self {
        (waiter.service.to_string(), waiter.caller.to_string())
    }
}

pub struct Waiting(Mutex<State>);

struct State {
    by_waiter: BTreeMap<Waiter, usize>,
    total: usize,
    bytes: usize,
}

/// A place among the waiting, until it is dropped.
pub struct Place<'a> {
    waiting: &'a Waiting,
    waiter: Waiter,
    bytes: usize,
}

impl Waiting {
    const fn new() -> Self {
        Self(Mutex::new(State { by_waiter: BTreeMap::new(), total: 0, bytes: 0 }))
    }

    /// `None` if a limit is reached. `bytes` is the most that the request can take while it waits.
    pub fn enter(&self, waiter: Waiter, bytes: usize) -> Option<Place<'_>> {
        let bytes = bytes + OVERHEAD_BYTES;
        let mut state = self.0.lock();
        let same = state.by_waiter.get(&waiter).copied().unwrap_or(0);
        // The first one is admitted whatever the memory, or a service could not be woken while others use it up.
        let is_over_memory = same > 0 && state.bytes + bytes > BYTES_MAX;
        if same == PER_CALLER_MAX || state.total == TOTAL_MAX || is_over_memory {
            return None;
        }
        state.by_waiter.insert(waiter.clone(), same + 1);
        state.total += 1;
        state.bytes += bytes;
        Some(Place { waiting: self, waiter, bytes })
    }

    pub fn list(&self) -> Vec<Waiter> {
        self.0.lock().by_waiter.keys().cloned().collect()
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut state = self.waiting.0.lock();
        state.total -= 1;
        state.bytes -= self.bytes;
        match state.by_waiter.get_mut(&self.waiter) {
            Some(same) if *same > 1 => *same -= 1,
            _ => _ = state.by_waiter.remove(&self.waiter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(service: &str) -> Waiter {
        Waiter { service: service.into(), caller: "".into() }
    }

    #[test]
    fn number_and_memory_are_limited_but_another_service_can_still_be_woken() {
        let waiting = Waiting::new();
        let small: Vec<_> = std::iter::from_fn(|| waiting.enter(waiter("a"), 0)).collect();
        assert_eq!(small.len(), PER_CALLER_MAX);
        let large: Vec<_> = std::iter::from_fn(|| waiting.enter(waiter("b"), 20 << 20)).collect();
        assert_eq!(large.len(), 2);
        let first = waiting.enter(waiter("c"), 30 << 20);
        assert_eq!(waiting.list(), ["a", "b", "c"].map(waiter));
        drop((small, large, first));
        assert_eq!(waiting.list(), []);
    }
}
