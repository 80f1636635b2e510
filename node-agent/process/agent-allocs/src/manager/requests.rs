//! Answers requests that concern all allocations, and passes the others on to their runners.

use super::Manager;
use super::entry::Entry;
use crate::cleanup::gc;
use crate::runner::{ActionResult, AllocAction, AllocRequest, RunnerCommand, ShutdownGuard};
use crate::{NodeRequest, ServerContact};
use http_util::HttpError;
use model::AllocId;
use std::io::ErrorKind;
use tokio::sync::oneshot;

impl Manager {
    pub(super) fn on_node_request(&mut self, request: NodeRequest) {
        match request {
            NodeRequest::CollectGarbage(done) => self.collect_all_garbage(done),
            NodeRequest::ShutDown(guard) => self.shut_down(&guard),
            NodeRequest::List(reply) => {
                let current = self.entries.values().map(Entry::snapshot);
                let removed = self.recently_removed.all().cloned();
                // The requester may have gone away.
                let _ = reply.send(current.chain(removed).collect());
            }
        }
    }

    /// Stops all tasks for a shutdown of the machine. New allocations have to wait for the next boot.
    fn shut_down(&mut self, guard: &ShutdownGuard) {
        self.host_shutting_down = true;
        for entry in self.entries.values() {
            entry.send(RunnerCommand::ShutDown(guard.clone()));
        }
    }

    pub(super) fn on_alloc_request(&mut self, id: AllocId, request: AllocRequest) {
        let has_gate = *self.inbox.contact.borrow() == ServerContact::Connected;
        if !has_gate && let AllocRequest::QueueRestart { reply, .. } = request {
            // The requester may have gone away.
            let _ = reply.send(Ok(false));
            return;
        }
        if let Some(entry) = self.entries.get(&id)
            && !entry.ended
        {
            entry.send(RunnerCommand::Request(Box::new(request)));
            return;
        }
        // Only one request makes sense without a runner. Any other is dropped, which its sender reports as "not found".
        if let AllocRequest::Action { action: AllocAction::CollectGarbage, reply } = request {
            self.remove_directory(id, reply);
        }
    }

    /// Removes the directory of an allocation that has ended. The directory may outlive the entry in the table, and the
    /// entry the directory, so the allocation is unknown only if both are missing.
    fn remove_directory(&mut self, id: AllocId, reply: oneshot::Sender<ActionResult>) {
        let directory = self.context.data_dir.alloc(id);
        let has_entry = self.entries.contains_key(&id);
        self.work.spawn_blocking(move || {
            let result = match gc::remove(&directory) {
                Ok(()) => Ok(Vec::new()),
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    tracing::warn!(alloc = %id, %error, "failed to remove the allocation's directory");
                    Err(HttpError::internal(format!("failed to remove the allocation's directory: {error}")))
                }
                Err(_) if has_entry => Ok(Vec::new()),
                Err(_) => Err(HttpError::not_found(format!("allocation {id} is not on this node"))),
            };
            // The requester may have gone away.
            let _ = reply.send(result);
        });
    }
}
