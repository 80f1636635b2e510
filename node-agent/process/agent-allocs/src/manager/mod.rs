//! Owns the table of the node's allocations: compares it with what the servers push, starts and informs runners, and
//! stores and publishes their reports.
//!
//! The manager is one task, so the table needs no lock. It writes every allocation to the state file before a runner
//! acts on it, so that the next run of the agent knows everything that may be running.
//!
//! | module | handles |
//! |---|---|
//! | `assignments` | the servers' pushes, with the decisions of `reconcile` |
//! | `admission` | when an allocation may start, with the decisions of `crate::exclusion` |
//! | `runners` | starting runners: for new allocations, after a restart of the agent, and after a panic |
//! | `reports` | the runners' reports |
//! | `overdue_restarts` | restarts that cannot wait for the servers any longer |
//! | `requests` | requests of the API, and the shutdown of the machine |
//! | `housekeeping` | garbage collection, leaks and disk limits, at the times that `schedule` sets |

mod admission;
mod assignments;
mod entry;
mod housekeeping;
mod last_contact;
mod overdue_restarts;
mod recently_removed;
mod reports;
mod requests;
mod runners;
mod schedule;
#[cfg(test)]
mod tests;

use crate::cleanup::owners::Owners;
use crate::runner::{AllocRequest, Report};
use crate::{AllocContext, NodeRequest, ServerContact};
use agent_core::cluster::{AllocReports, Assignment};
use agent_core::node::store::{Store, StoreError};
use agent_core::util::clock::every;
use entry::Entry;
use last_contact::LastContact;
use model::{AllocId, Allocation, Generation};
use recently_removed::RecentlyRemoved;
use runners::RunnerExit;
use schedule::Schedule;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::Instant;

/// How often [`Manager::on_tick`] runs.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// How many reports are stored in one transaction, which waits for the disk only once.
const REPORT_BATCH_MAX: usize = 64;

/// What [`crate::Allocs`] sends to the manager.
pub struct Inbox {
    pub pushes: mpsc::Receiver<Assignment>,
    pub alloc_requests: mpsc::Receiver<(AllocId, AllocRequest)>,
    pub node_requests: mpsc::Receiver<NodeRequest>,
    pub contact: watch::Receiver<ServerContact>,
}

pub struct Manager {
    context: Arc<AllocContext>,
    store: Store,
    inbox: Inbox,
    /// The reports of all allocations, which the session sends to the servers.
    published: watch::Sender<AllocReports>,
    entries: BTreeMap<AllocId, Entry>,
    host_shutting_down: bool,
    /// See [`Store::lacks_allocs`]. Nothing counts as leaked or as garbage meanwhile.
    lacks_allocs: bool,

    // What the servers want.
    /// The generation of the latest push.
    generation: Generation,
    /// The latest push, if not all of it could be stored. It has to be retried, because the servers push again only
    /// when something changes.
    unstored_push: Option<Vec<Allocation>>,
    last_contact: LastContact,

    // The runners.
    runners: JoinSet<RunnerExit>,
    reports_rx: mpsc::Receiver<Report>,
    reports_tx: mpsc::Sender<Report>,

    // Housekeeping.
    work: JoinSet<()>,
    /// Tells the cleanup in the background which allocations it has to leave alone.
    owners: Owners,
    /// The latest search for resources that no allocation owns.
    leak_search: Option<AbortHandle>,
    /// The latest removal of directories.
    gc_run: Option<AbortHandle>,
    /// When work that needs much memory was last done. It is cleared once that memory has been returned to the kernel.
    busy_at: Option<Instant>,
    /// Forgotten allocations whose disks are kept for their successors, and since when.
    sticky_disks: BTreeMap<AllocId, Instant>,
    recently_removed: RecentlyRemoved,
}

impl Manager {
    /// Creates the manager, and continues the allocations of an earlier run of the agent.
    pub async fn start(
        context: Arc<AllocContext>,
        store: Store,
        inbox: Inbox,
        published: watch::Sender<AllocReports>,
    ) -> Result<Self, StoreError> {
        let stored = with_store(&store, Store::allocs).await?;
        let lacks_allocs = with_store(&store, Store::lacks_allocs).await?;
        let last_contact = LastContact::load(context.data_dir.contact_file());
        let (reports_tx, reports_rx) = mpsc::channel(256);
        let mut manager = Self {
            context,
            store,
            inbox,
            published,
            entries: BTreeMap::new(),
            host_shutting_down: false,
            lacks_allocs,
            generation: Generation(0),
            unstored_push: None,
            last_contact,
            runners: JoinSet::new(),
            reports_rx,
            reports_tx,
            work: JoinSet::new(),
            owners: Owners::default(),
            leak_search: None,
            gc_run: None,
            // The start of the agent needs much memory, too.
            busy_at: Some(Instant::now()),
            sticky_disks: BTreeMap::new(),
            recently_removed: RecentlyRemoved::default(),
        };
        manager.restore(stored).await;
        Ok(manager)
    }

    pub async fn run(mut self, pulse: agent_core::util::pulse::Pulse) {
        let mut schedule = Schedule::new(&self.context);
        let mut ticks = every(TICK_INTERVAL);
        let mut reports = Vec::new();
        loop {
            pulse.beat();
            tokio::select! {
                // These inputs may change the table.
                Some(push) = self.inbox.pushes.recv() => {
                    self.on_push(push).await;
                    self.on_table_changed().await;
                }
                _ = self.reports_rx.recv_many(&mut reports, REPORT_BATCH_MAX) => {
                    self.on_reports(std::mem::take(&mut reports)).await;
                    self.on_table_changed().await;
                }
                _ = ticks.tick() => {
                    self.on_tick().await;
                    self.on_table_changed().await;
                }
                Some(exit) = self.runners.join_next() => {
                    if let Ok(RunnerExit::Panicked(id)) = exit {
                        self.restart_runner(id).await;
                        self.on_table_changed().await;
                    }
                }

                // These do not.
                Some((id, request)) = self.inbox.alloc_requests.recv() => self.on_alloc_request(id, request),
                Some(request) = self.inbox.node_requests.recv() => self.on_node_request(request),
                job = schedule.next() => self.on_housekeeping(job).await,
                Some(finished) = self.work.join_next() => {
                    if let Err(error) = finished {
                        tracing::error!(%error, "failed to complete the allocations' housekeeping");
                    }
                }
            }
        }
    }

    async fn on_tick(&mut self) {
        self.release_memory_if_idle();
        self.check_server_contact().await;
        self.release_overdue_restarts();
        if let Some(desired) = self.unstored_push.take() {
            self.reconcile_with(desired).await;
        }
    }

    /// Updates what is derived from the table.
    async fn on_table_changed(&mut self) {
        self.admit_waiting();
        self.update_shared_cores().await;
        self.publish_reports();
    }
}

/// Calls the store on a thread that may wait for the disk.
pub(crate) async fn with_store<T: Send + 'static>(
    store: &Store,
    call: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let store = store.clone();
    match spawn_blocking(move || call(&store)).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The call was canceled, so the runtime is shutting down and is about to drop the caller.
        Err(_) => std::future::pending().await,
    }
}
