//! Starts the runners of allocations, also for those that an earlier run of the agent has left and after a panic.

use super::entry::{Admission, Entry};
use super::{Manager, with_store};
use crate::log_shipping;
use crate::runner::{self, RestoreGuard, RunnerCommand, catch_panic};
use crate::state_machine::AllocStateMachine;
use agent_core::node::store::{LocalState, Store, StoreError, StoredAlloc};
use agent_core::util::clock::now;
use model::{AllocId, Allocation};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::Instrument;
use usertext::one_line;

/// The pause before a runner starts again after a panic, which may well repeat itself.
const RUNNER_RESTART_DELAY: Duration = Duration::from_secs(1);

pub enum RunnerExit {
    /// The allocation has been torn down.
    Finished,
    /// The allocation needs a new runner. Its tasks have kept running.
    Panicked(AllocId),
}

impl Manager {
    /// Continues the allocations of an earlier run of the agent.
    pub(super) async fn restore(&mut self, stored: BTreeMap<AllocId, StoredAlloc>) {
        let live: Vec<&Allocation> =
            stored.values().filter(|stored| !stored.has_ended()).map(|stored| &stored.alloc).collect();
        self.context.service_mesh.adopt(&live);
        if !self.lacks_allocs {
            self.context
                .data_dir
                .restrict_unknown_allocs(|id| stored.contains_key(&id) || self.entries.contains_key(&id));
        }

        // After a reboot, the channel closes when every runner has stored which of its tasks were lost.
        let (restore_guard, all_restored) = mpsc::channel(1);
        for (id, stored) in stored {
            let entry = if stored.has_ended() {
                self.restore_ended(stored)
            } else {
                let guard = self.context.rebooted.is_some().then(|| restore_guard.clone());
                self.restore_live(stored, guard)
            };
            self.entries.insert(id, entry);
        }
        drop(restore_guard);
        if !self.lacks_allocs {
            self.context.log_shipper.finish_forgotten();
        }
        self.store_boot_id_after(all_restored);

        self.on_table_changed().await;
        self.collect_garbage();
    }

    /// Continues the allocations of a lost state file from what the node has last reported to the servers.
    pub(super) async fn rebuild_from(&mut self, desired: &[Allocation]) -> Result<(), StoreError> {
        self.kill_unknown_tasks(desired).await;
        let mut lost = desired.to_vec();
        lost.retain(|alloc| !self.entries.contains_key(&alloc.id) && !alloc.task_states.is_empty());
        let mut stored = with_store(&self.store, move |store| {
            let state = |alloc: &Allocation| LocalState { running_since: alloc.created_at, ..LocalState::default() };
            let reports: Vec<_> = lost.iter().map(|alloc| (Arc::new(alloc.last_report()), state(alloc))).collect();
            store.save_reports(&reports)?;
            store.save_allocs(&lost)?;
            store.set_lacks_allocs(false)?;
            store.allocs()
        })
        .await?;
        stored.retain(|id, _| !self.entries.contains_key(id));
        tracing::warn!(allocations = stored.len(), "rebuilt the state file from the servers");
        self.lacks_allocs = false;
        self.restore(stored).await;
        Ok(())
    }

    fn restore_live(&mut self, stored: StoredAlloc, guard: Option<RestoreGuard>) -> Entry {
        self.context.log_shipper.follow(|| log_shipping::describe(&stored.alloc));
        let machine = self.restored_state_machine(&stored);
        let mut entry = Entry::running(&machine);
        entry.runner = Some(self.spawn_runner(machine, entry.admission, guard));
        entry
    }

    fn restore_ended(&self, stored: StoredAlloc) -> Entry {
        let id = stored.alloc.id;
        // The directory may be accessible to all users. Creating it again restricts it, as the setup does for a live
        // allocation.
        if self.context.data_dir.alloc(id).is_dir()
            && let Err(error) = self.context.data_dir.create_alloc_dir(&stored.alloc)
        {
            tracing::warn!(alloc = %id, %error, "failed to restrict access to a terminated allocation's directory");
        }

        // The last lines of its logs may not have been shipped yet.
        self.context.log_shipper.follow(|| log_shipping::describe(&stored.alloc));
        self.context.log_shipper.finish(id);

        let report = self.restored_state_machine(&stored).report();
        Entry::ended(stored.alloc, report)
    }

    /// After a reboot, stores the new boot ID once all restore guards are gone. An agent that dies earlier has to
    /// detect the reboot again, or it would count the lost tasks as failures.
    fn store_boot_id_after(&mut self, mut all_restored: mpsc::Receiver<Infallible>) {
        let Some(boot_id) = self.context.rebooted.clone() else { return };
        let store = self.store.clone();
        self.work.spawn(async move {
            all_restored.recv().await;
            if let Err(error) = with_store(&store, move |store| store.save_boot_id(&boot_id)).await {
                tracing::warn!(
                    error = one_line(&error),
                    "failed to store the boot id; the next agent start will be treated as a reboot"
                );
            }
        });
    }

    pub(super) fn spawn_runner(
        &mut self,
        machine: AllocStateMachine,
        admission: Admission,
        restore_guard: Option<RestoreGuard>,
    ) -> mpsc::UnboundedSender<RunnerCommand> {
        // The claim comes before the runner creates anything, so that a cleanup in progress does not take it for a
        // leak.
        self.owners.add(machine.alloc());

        let id = machine.alloc().id;
        let span = runner::span(machine.alloc());
        let context = Arc::clone(&self.context);
        let contact = self.inbox.contact.clone();
        let (run, commands) =
            runner::new(context, machine, self.reports_tx.clone(), contact, restore_guard, span.clone());
        let supervised = async move {
            let Err(error) = catch_panic(run).await else { return RunnerExit::Finished };
            tracing::error!(%error, "the allocation runner panicked; restarting it");
            ask_for_restart(id).await
        };
        self.runners.spawn(supervised.instrument(span));
        if admission == Admission::Admitted {
            // This cannot fail, because the runner has not ended yet.
            let _ = commands.send(RunnerCommand::Admit);
        }
        commands
    }

    /// Replaces a runner that has panicked. The new one continues from the state file, as after a restart of the agent.
    pub(super) async fn restart_runner(&mut self, id: AllocId) {
        let Some(entry) = self.entries.get(&id).filter(|entry| !entry.ended && !self.host_shutting_down) else {
            return;
        };
        let admission = entry.admission;

        let mut all_stored = match with_store(&self.store, Store::allocs).await {
            Ok(all_stored) => all_stored,
            Err(error) => {
                let error = one_line(&error);
                tracing::error!(alloc = %id, error, "failed to read the allocation from the state file; will retry");
                self.runners.spawn(ask_for_restart(id));
                return;
            }
        };
        let Some(stored) = all_stored.remove(&id) else {
            tracing::error!(
                alloc = %id,
                "failed to restart the allocation runner: allocation not found in the state file"
            );
            return;
        };

        let machine = self.restored_state_machine(&stored);
        let runner = self.spawn_runner(machine, admission, None);
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.runner = Some(runner);
        }
    }

    pub(super) fn new_state_machine(&self, alloc: Allocation) -> AllocStateMachine {
        AllocStateMachine::new(alloc, self.context.node().address, self.context.current_drain_grace(), now())
    }

    fn restored_state_machine(&self, stored: &StoredAlloc) -> AllocStateMachine {
        let alloc = stored.alloc.clone();
        // The allocation may have been stored without its runner getting as far as a report.
        let Some(last_report) = stored.reported.clone() else { return self.new_state_machine(alloc) };
        let node_address = self.context.node().address;
        AllocStateMachine::restore(
            alloc,
            last_report,
            &stored.local_state,
            node_address,
            self.context.current_drain_grace(),
        )
    }
}

async fn ask_for_restart(id: AllocId) -> RunnerExit {
    sleep(RUNNER_RESTART_DELAY).await;
    RunnerExit::Panicked(id)
}
