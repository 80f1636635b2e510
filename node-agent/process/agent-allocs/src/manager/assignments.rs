//! Starts, updates, stops and forgets allocations as the servers want, and stops some when the servers are out of
//! reach.

use super::entry::Entry;
use super::housekeeping::STICKY_DISK_RETENTION;
use super::reports::unknown_alloc_report;
use super::{Manager, with_store};
use crate::runner::RunnerCommand;
use crate::{ServerContact, disk_migration, log_shipping};
use agent_core::cluster::Assignment;
use model::alloc::assignments::{Action, decide};
use model::{AllocId, Allocation, DesiredStatus, STOPPED_AFTER_DISCONNECT};
use std::time::Duration;
use tokio::time::Instant;
use usertext::one_line;

/// Allocations could not be written to the state file, so nothing was done about them. The cause has been logged.
struct NotStored;

impl Manager {
    pub(super) async fn on_push(&mut self, push: Assignment) {
        if push.generation < self.generation {
            tracing::warn!(
                current = %self.generation,
                received = %push.generation,
                "ignoring allocations of an older generation"
            );
            return;
        }
        self.generation = push.generation;
        self.reconcile_with(push.allocs).await;
    }

    /// Brings the table in line with the complete list of allocations that the servers want on this node.
    pub(super) async fn reconcile_with(&mut self, desired: Vec<Allocation>) {
        self.busy_at = Some(Instant::now());
        if self.lacks_allocs
            && let Err(error) = self.rebuild_from(&desired).await
        {
            tracing::error!(error = one_line(&error), "failed to rebuild the state file; will retry");
            self.unstored_push = Some(desired);
            return;
        }
        let existing = self.entries.iter().map(|(id, entry)| (*id, entry.as_existing())).collect();
        let actions = decide(&existing, &desired);

        // Group the actions, so that each kind takes one transaction of the state file.
        let mut to_start = Vec::new();
        let mut to_update = Vec::new();
        let mut to_stop = Vec::new();
        let mut to_forget = Vec::new();
        for action in actions {
            match action {
                // The servers send the allocation again after the boot.
                Action::Start(_) if self.host_shutting_down => {}
                Action::Start(alloc) => to_start.push(alloc),
                Action::Update(alloc) => to_update.push(alloc),
                Action::Stop(id) => to_stop.push(id),
                Action::Forget(id) => to_forget.push(id),
                Action::ReportStopped(alloc) => {
                    let report = unknown_alloc_report(&alloc);
                    self.entries.insert(alloc.id, Entry::ended(alloc, report));
                }
            }
        }

        // Each step is tried even if an earlier one has failed. A retry repeats only what is still left to do.
        self.forget(&to_forget).await;
        let updated = self.update_allocs(to_update).await;
        let stopped = self.stop_unlisted(&to_stop).await;
        let started = self.start_allocs(to_start).await;
        let is_complete = updated.is_ok() && stopped.is_ok() && started.is_ok();
        self.unstored_push = if is_complete { None } else { Some(desired) };
    }

    async fn start_allocs(&mut self, allocs: Vec<Allocation>) -> Result<(), NotStored> {
        self.store_allocs(&allocs).await?;
        for alloc in allocs {
            tracing::info!(alloc = %alloc.id, name = alloc.name(), "starting allocation");
            self.context.log_shipper.follow(|| log_shipping::describe(&alloc));
            let machine = self.new_state_machine(alloc.clone());
            let mut entry = Entry::running(&machine);
            entry.runner = Some(self.spawn_runner(machine, entry.admission, None));
            self.entries.insert(alloc.id, entry);
        }
        Ok(())
    }

    /// Passes changed allocations to their runners.
    async fn update_allocs(&mut self, allocs: Vec<Allocation>) -> Result<(), NotStored> {
        self.store_allocs(&allocs).await?;
        for alloc in allocs {
            tracing::info!(
                alloc = %alloc.id,
                name = alloc.name(),
                desired = alloc.desired.as_str(),
                "updating allocation"
            );
            let Some(entry) = self.entries.get_mut(&alloc.id) else { continue };
            entry.alloc = alloc.clone();
            entry.unlisted = false;
            entry.send(RunnerCommand::Update(Box::new(alloc)));
        }
        Ok(())
    }

    /// Stops allocations that the servers do not know.
    async fn stop_unlisted(&mut self, ids: &[AllocId]) -> Result<(), NotStored> {
        // Every push names these allocations again until they have ended, but one stop is enough.
        let mut stops = Vec::new();
        for id in ids {
            if let Some(entry) = self.entries.get(id)
                && !entry.unlisted
            {
                stops.push(stopped(&entry.alloc, "the allocation is no longer known to the servers"));
            }
        }
        self.update_allocs(stops).await?;

        for id in ids {
            if let Some(entry) = self.entries.get_mut(id) {
                entry.unlisted = true;
            }
        }
        Ok(())
    }

    /// Stops the allocations whose groups set `stop_on_client_after`, once no server has been reached for that long.
    pub(super) async fn check_server_contact(&mut self) {
        let is_connected = *self.inbox.contact.borrow() != ServerContact::Lost;
        if is_connected {
            self.last_contact.record();
            // Writing to the disk every second is worth it only if an allocation depends on the time.
            if self.entries.values().any(|entry| stop_on_client_after(entry).is_some()) {
                self.last_contact.persist().await;
            }
            return;
        }

        let disconnected_for = self.last_contact.disconnected_for();
        let mut stops = Vec::new();
        for entry in self.entries.values() {
            if stop_on_client_after(entry).is_some_and(|limit| disconnected_for >= limit) {
                stops.push(stopped(&entry.alloc, STOPPED_AFTER_DISCONNECT));
            }
        }
        // After a failure the allocations are still overdue at the next tick, which tries again.
        let _ = self.update_allocs(stops).await;
    }

    /// Removes allocations that have ended from the table and the state file.
    pub(super) async fn forget(&mut self, ids: &[AllocId]) {
        if ids.is_empty() {
            return;
        }
        self.sticky_disks.retain(|_, since| since.elapsed() < STICKY_DISK_RETENTION);
        for id in ids {
            let Some(entry) = self.entries.remove(id) else { continue };
            let snapshot = entry.snapshot();
            self.context.volume_holds.forget(&snapshot);
            self.recently_removed.add(snapshot);
            if disk_migration::is_sticky(&entry.alloc) {
                self.sticky_disks.insert(*id, Instant::now());
            }
        }

        let count = ids.len();
        let ids = ids.to_vec();
        if let Err(error) = with_store(&self.store, move |store| store.remove_allocs(&ids)).await {
            let error = one_line(&error);
            tracing::error!(count, error, "failed to remove terminated allocations from the state file");
        }
        self.collect_garbage();
    }

    /// Stores the allocations in one transaction.
    async fn store_allocs(&self, allocs: &[Allocation]) -> Result<(), NotStored> {
        let Some(first) = allocs.first() else { return Ok(()) };
        let copies = allocs.to_vec();
        if let Err(error) = with_store(&self.store, move |store| store.save_allocs(&copies)).await {
            tracing::error!(
                count = allocs.len(),
                first = %first.id,
                error = one_line(&error),
                "failed to persist allocations; will retry; check for free disk space"
            );
            return Err(NotStored);
        }
        Ok(())
    }
}

/// The allocation as the servers would send it to stop it.
fn stopped(alloc: &Allocation, reason: &str) -> Allocation {
    Allocation { desired: DesiredStatus::Stop, desired_description: reason.to_owned(), ..alloc.clone() }
}

/// How long the allocation may run without contact to a server. Returns `None` if it has no limit or is stopped
/// already.
fn stop_on_client_after(entry: &Entry) -> Option<Duration> {
    if entry.ended || entry.alloc.desired != DesiredStatus::Run {
        return None;
    }
    entry.alloc.task_group()?.disconnect.stop_on_client_after
}
