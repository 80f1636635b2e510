//! Clients that watch the keys of any server, as agents and blocking queries do. They may rely on this:
//! changes arrive in order, once, complete and without gaps; a client that falls behind is told; and it can
//! continue at another server. Every poll resumes after what was seen last, as `?after=` of the event stream does.

use std::collections::BTreeMap;
use std::sync::Arc;

use catalog::{Batch, Catalog, Change, Lagged};
use cluster_state::KvEntry;

use crate::Violation;
use crate::node::Node;

#[derive(Debug, Default)]
pub struct Watchers {
    all: Vec<Watcher>,
    /// The changes of each command, as the first server reported them.
    batches: BTreeMap<u64, Arc<Batch>>,
    pub changes_seen: u64,
}

#[derive(Debug, Default)]
struct Watcher {
    seen: u64,
    copy: BTreeMap<String, Arc<KvEntry>>,
}

impl Watchers {
    pub fn new(count: usize) -> Watchers {
        Watchers { all: (0..count).map(|_| Watcher::default()).collect(), ..Watchers::default() }
    }

    /// Watcher `at` reads everything that `node` has for it.
    pub fn poll(&mut self, at: usize, node: &Node) -> Result<(), Violation> {
        let replica = node.running.as_ref().and_then(|running| running.machine.catalog.as_ref());
        let (Some(replica), Some(watcher)) = (replica, self.all.get_mut(at)) else { return Ok(()) };
        loop {
            match replica.feed.after(watcher.seen) {
                Ok(Some(batch)) => {
                    let first = self.batches.entry(batch.index).or_insert_with(|| Arc::clone(batch));
                    if first != batch {
                        return Err(violation(format!("two servers tell different changes at {}", batch.index)));
                    }
                    self.changes_seen += 1;
                    watcher.follow(batch)?;
                }
                Ok(None) => return watcher.compare(&replica.state),
                Err(Lagged { .. }) => {
                    watcher.relist(&replica.state);
                    return Ok(());
                }
            }
        }
    }
}

impl Watcher {
    fn follow(&mut self, batch: &Batch) -> Result<(), Violation> {
        if batch.index <= self.seen {
            return Err(violation(format!("{} came after {}", batch.index, self.seen)));
        }
        self.seen = batch.index;
        for change in &batch.changes {
            let Change::Kv(row) = change else { continue };
            let Some(key) = row.after.as_ref().or(row.before.as_ref()).map(|entry| entry.key.clone()) else { continue };
            if self.copy.get(&key) != row.before.as_ref() {
                return Err(violation(format!("a change of key {key} before {} is missing", batch.index)));
            }
            match &row.after {
                Some(entry) => drop(self.copy.insert(key, Arc::clone(entry))),
                None => drop(self.copy.remove(&key)),
            }
        }
        Ok(())
    }

    /// Compares the watcher's data with the server's. Only valid when it has read everything; a lagging server
    /// proves nothing.
    fn compare(&self, state: &Catalog) -> Result<(), Violation> {
        let agrees = || state.store().kv_prefix("").eq(self.copy.values());
        if state.index().0 < self.seen || agrees() {
            return Ok(());
        }
        Err(violation(format!("a watcher at {} has other keys than the server", self.seen)))
    }

    fn relist(&mut self, state: &Catalog) {
        if state.index().0 >= self.seen {
            self.seen = state.index().0;
            self.copy = state.store().kv_prefix("").map(|entry| (entry.key.clone(), Arc::clone(entry))).collect();
        }
    }
}

fn violation(what: String) -> Violation {
    Violation { invariant: "watches are ordered, unique, whole and complete", what }
}
