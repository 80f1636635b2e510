//! Holds back a node's reports of instances that begin to serve, until the routing
//! [admits](crate::routing::Admission) them. All other reports pass them.

use super::SessionContext;
use catalog::Catalog;
use model::{AllocId, AllocUpdate, ClientStatus};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::task::JoinSet;

#[derive(Default)]
pub(super) struct HeldReports {
    updates: BTreeMap<AllocId, AllocUpdate>,
    /// At most one task, which keeps the place in the queue while the session commits other reports.
    waiting: JoinSet<()>,
    /// How many of the held instances that task waits for.
    requested: usize,
}

impl HeldReports {
    /// Adds the newest reports, and returns those that may be committed now.
    pub fn add(&mut self, context: &SessionContext, newest: BTreeMap<AllocId, AllocUpdate>) -> Vec<AllocUpdate> {
        if newest.is_empty() {
            return Vec::new();
        }
        let catalog = context.replica.snapshot();
        let mut passing = Vec::new();
        for (id, update) in newest {
            if new_instances(&catalog, &update) > 0 {
                self.updates.insert(id, update);
            } else {
                self.updates.remove(&id);
                passing.push(update);
            }
        }
        if self.waiting.is_empty() {
            passing.extend(self.request(context, &catalog));
        }
        passing
    }

    /// Waits until held reports are admitted; for ever if there are none. Can be canceled.
    pub async fn admitted(&mut self, context: &SessionContext) -> Vec<AllocUpdate> {
        if self.waiting.join_next().await.is_none() {
            return std::future::pending().await;
        }
        // More may have been added during the wait. Those have to wait again.
        let catalog = context.replica.snapshot();
        let mut admitted = Vec::new();
        let mut instances = 0;
        while instances < self.requested
            && let Some((_, update)) = self.updates.pop_first()
        {
            instances += new_instances(&catalog, &update);
            admitted.push(update);
        }
        admitted.extend(self.request(context, &catalog));
        admitted
    }

    pub fn take_all(&mut self) -> Vec<AllocUpdate> {
        std::mem::take(&mut self.updates).into_values().collect()
    }

    /// Returns the held reports if they are admitted at once, and otherwise begins to wait.
    fn request(&mut self, context: &SessionContext, catalog: &Catalog) -> Vec<AllocUpdate> {
        let instances: usize = self.updates.values().map(|update| new_instances(catalog, update)).sum();
        let agents = context.sessions.count() as usize;
        if instances == 0 || context.routing.admission().try_admit(instances, agents) {
            return self.take_all();
        }
        self.requested = instances;
        let routing = Arc::clone(&context.routing);
        self.waiting.spawn(async move { routing.admission().admit(instances, agents).await });
        Vec::new()
    }
}

/// How many instances the report adds to the routing, or brings back to health.
fn new_instances(catalog: &Catalog, update: &AllocUpdate) -> usize {
    let Some(alloc) = catalog.allocs().get(update.alloc_id) else { return 0 };
    let Some(group) = alloc.task_group() else { return 0 };
    let has_started = alloc.client == ClientStatus::Pending && update.client == ClientStatus::Running;
    // An instance without checks is in the routing before it listens.
    if !has_started && (alloc.awaited_port().is_some() || !alloc.turns_healthy_by(update)) {
        return 0;
    }
    group.services.len() + group.tasks.iter().map(|task| task.services.len()).sum::<usize>()
}
