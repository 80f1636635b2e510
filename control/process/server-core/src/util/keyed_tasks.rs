//! Background tasks, at most one for each key.

use crate::housekeeping;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use tokio::task::{AbortHandle, JoinSet};

/// Dropping it aborts the tasks.
pub struct KeyedTasks<K> {
    tasks: JoinSet<()>,
    by_key: BTreeMap<K, AbortHandle>,
}

impl<K> Default for KeyedTasks<K> {
    fn default() -> Self {
        Self { tasks: JoinSet::new(), by_key: BTreeMap::new() }
    }
}

impl<K: Ord> KeyedTasks<K> {
    /// Spawns `work` as housekeeping, unless the previous task for this key is still running.
    pub fn run(&mut self, key: K, work: impl Future<Output = ()> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        // This includes tasks that panicked.
        self.by_key.retain(|_, task| !task.is_finished());
        if let Entry::Vacant(entry) = self.by_key.entry(key) {
            entry.insert(spawn(&mut self.tasks, Box::pin(work)));
        }
    }
}

/// Not generic, so that all users share one copy of the runtime's code for a task.
fn spawn(tasks: &mut JoinSet<()>, work: BoxFuture<'static, ()>) -> AbortHandle {
    tasks.spawn(housekeeping::scope(work))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::Pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[tokio::test]
    async fn a_key_is_free_again_once_its_task_has_ended_or_panicked() {
        let mut tasks = KeyedTasks::default();
        let started = Arc::new(AtomicU32::new(0));
        let mut runs = async |work: fn() -> Pin<Box<dyn Future<Output = ()> + Send>>| {
            for _ in 0..2 {
                let started = Arc::clone(&started);
                tasks.run("disk", async move {
                    started.fetch_add(1, Ordering::Relaxed);
                    work().await;
                });
                tokio::task::yield_now().await;
            }
            started.swap(0, Ordering::Relaxed)
        };
        assert_eq!(runs(|| Box::pin(async { panic!("a bug") })).await, 2);
        assert_eq!(runs(|| Box::pin(std::future::pending())).await, 1);
    }
}
