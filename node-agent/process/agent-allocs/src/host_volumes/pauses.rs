//! Tells the runners which allocations a backup has frozen, and the backup when one of them has to run.

use model::AllocId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Pauses(Arc<watch::Sender<BTreeMap<AllocId, State>>>);

#[derive(Debug, Default)]
struct State {
    is_paused: bool,
    resumed_at: Option<Instant>,
    /// The number of [`Awake`] guards.
    demands: usize,
}

/// The right to keep allocations frozen.
pub struct Paused(Pauses, BTreeSet<AllocId>);

/// Ends the allocation's pause, and no other begins while this exists.
pub(crate) struct Awake(Pauses, AllocId);

impl Pauses {
    /// Waits until none of the allocations has to run, or is paused for another volume.
    pub async fn pause(&self, allocs: BTreeSet<AllocId>) -> Paused {
        let mut changes = self.0.subscribe();
        let try_begin = |states: &mut BTreeMap<AllocId, State>| {
            if allocs.iter().filter_map(|id| states.get(id)).any(|state| state.is_paused || state.demands > 0) {
                return false;
            }
            for id in &allocs {
                states.entry(*id).or_default().is_paused = true;
            }
            true
        };
        while !self.0.send_if_modified(try_begin) {
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
        Paused(self.clone(), allocs)
    }

    pub(crate) fn keep_awake(&self, alloc: AllocId) -> Awake {
        self.0.send_modify(|states| states.entry(alloc).or_default().demands += 1);
        Awake(self.clone(), alloc)
    }

    pub(crate) async fn until_resumed(&self, alloc: AllocId) {
        let _ = self.0.subscribe().wait_for(|states| states.get(&alloc).is_none_or(|state| !state.is_paused)).await;
    }

    pub(crate) fn was_paused_within(&self, alloc: AllocId, span: Duration) -> bool {
        let states = self.0.borrow();
        states
            .get(&alloc)
            .is_some_and(|state| state.is_paused || state.resumed_at.is_some_and(|at| at.elapsed() < span))
    }

    pub(super) fn forget(&self, alloc: AllocId) {
        self.0.send_if_modified(|states| states.remove(&alloc).is_some());
    }

    fn change(&self, alloc: AllocId, change: impl FnOnce(&mut State)) {
        self.0.send_if_modified(|states| states.get_mut(&alloc).map(change).is_some());
    }
}

impl Paused {
    /// Returns when the holder has to thaw the allocations.
    pub async fn interrupted(&self) {
        let mut changes = self.0.0.subscribe();
        let _ = changes
            .wait_for(|states| self.1.iter().filter_map(|id| states.get(id)).any(|state| state.demands > 0))
            .await;
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        for id in &self.1 {
            self.0.change(*id, |state| {
                state.is_paused = false;
                state.resumed_at = Some(Instant::now());
            });
        }
    }
}

impl Awake {
    pub(crate) async fn resumed(&self) {
        self.0.until_resumed(self.1).await;
    }
}

impl Drop for Awake {
    fn drop(&mut self) {
        self.0.change(self.1, |state| state.demands = state.demands.saturating_sub(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn an_allocation_that_has_to_run_ends_its_pause_and_holds_off_the_next() {
        let pauses = Pauses::default();
        let alloc = AllocId::from_random(1);
        let paused = pauses.pause([alloc].into()).now_or_never().unwrap();
        assert!(paused.interrupted().now_or_never().is_none());
        let awake = pauses.keep_awake(alloc);
        assert!(paused.interrupted().now_or_never().is_some() && awake.resumed().now_or_never().is_none());

        drop(paused);
        assert!(awake.resumed().now_or_never().is_some() && pauses.pause([alloc].into()).now_or_never().is_none());
        assert!(pauses.was_paused_within(alloc, Duration::MAX) && !pauses.was_paused_within(alloc, Duration::ZERO));
        drop(awake);
        assert!(pauses.pause([alloc].into()).now_or_never().is_some());
    }
}
