//! The manager's periodic work: garbage collection, leak removal and disk limits. Also moves tasks off reserved cores.

use super::{Entry, Manager};
use crate::cleanup::gc::{self, GcOutcome};
use crate::cleanup::leaks;
use crate::cleanup::owners::Claims;
use crate::runner::{ActionResult, RunnerCommand};
use crate::{AllocContext, disk_migration};
use agent_core::config::GcLimits;
use agent_core::node::{disk_usage, driver_set};
use agent_core::util::clock::every;
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use http_util::HttpError;
use model::{AllocId, Allocation};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, Interval, sleep_until};
use tracing::{Instrument, Span};
use usertext::one_line;

/// How long an ended allocation's disk is kept for its successor, even if the node's disk is full. After a failure, the
/// successor comes with the delay that the job's `reschedule` asks for.
pub const STICKY_DISK_RETENTION: Duration = Duration::from_secs(600);
/// Interval for removing leftovers that no allocation owns.
const LEAK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long memory is kept after work that needed much of it.
const IDLE_BEFORE_TRIM: Duration = Duration::from_secs(1);

/// Timers and results of the manager's regular work.
pub struct Housekeeping {
    /// Resolves when the data path is ready, which the search for leftovers needs; `None` from then on.
    attached: Option<BoxFuture<'static, ()>>,
    leak_checks: Interval,
    gc_runs: Interval,
    /// `None` while the disks are being scanned, or if they have no limits.
    next_disk_scan: Option<Instant>,
    scans_tx: mpsc::Sender<disk_usage::DiskScan>,
    scans: mpsc::Receiver<disk_usage::DiskScan>,
}

pub enum HousekeepingJob {
    RemoveLeaks,
    CollectGarbage,
    ScanDisks(mpsc::Sender<disk_usage::DiskScan>),
    EnforceDiskLimits(BTreeMap<AllocId, u64>),
}

impl Housekeeping {
    pub fn new(context: &AllocContext) -> Self {
        let data_path = Arc::clone(&context.data_path);
        let attached = async move { drop(data_path.attached().await) };
        let (scans_tx, scans) = mpsc::channel(1);
        Self {
            attached: Some(Box::pin(attached)),
            leak_checks: every(LEAK_CHECK_INTERVAL),
            gc_runs: every(context.gc.interval),
            next_disk_scan: (context.disk_limits != config::DiskLimits::Off).then(Instant::now),
            scans_tx,
            scans,
        }
    }

    /// Waits until something is due. Cancel safe.
    pub async fn next(&mut self) -> HousekeepingJob {
        tokio::select! {
            () = OptionFuture::from(self.attached.as_mut()).map(drop), if self.attached.is_some() => {
                self.attached = None;
                HousekeepingJob::RemoveLeaks
            }
            _ = self.leak_checks.tick(), if self.attached.is_none() => HousekeepingJob::RemoveLeaks,
            _ = self.gc_runs.tick() => HousekeepingJob::CollectGarbage,
            () = sleep_until(self.next_disk_scan.unwrap_or_else(Instant::now)), if self.next_disk_scan.is_some() => {
                self.next_disk_scan = None;
                HousekeepingJob::ScanDisks(self.scans_tx.clone())
            }
            Some(disk_usage::DiskScan { over_limit, pause }) = self.scans.recv() => {
                self.next_disk_scan = Some(Instant::now() + pause);
                HousekeepingJob::EnforceDiskLimits(over_limit)
            }
        }
    }
}

impl Manager {
    pub(super) async fn on_housekeeping(&mut self, job: HousekeepingJob) {
        match job {
            HousekeepingJob::RemoveLeaks => self.remove_leaks().await,
            HousekeepingJob::CollectGarbage => self.collect_garbage(),
            HousekeepingJob::ScanDisks(results) => self.scan_disks(results),
            HousekeepingJob::EnforceDiskLimits(over_limit) => self.enforce_disk_limits(&over_limit),
        }
    }

    /// Moves tasks without reserved cores off cores that were just reserved.
    pub(super) async fn update_shared_cores(&self) {
        let live = || self.entries.values().filter(|entry| !entry.ended).map(|entry| &entry.alloc);
        let node = self.context.node();
        if self.context.cores.recompute(&node, live()) {
            let (context, live): (_, Vec<_>) = (Arc::clone(&self.context), live().cloned().collect());
            let confined =
                tokio::task::spawn_blocking(move || context.cores.confine_tasks(&node, &context.data_dir, &live)).await;
            confined.unwrap_or_else(|error| tracing::error!(%error, "failed to move tasks off reserved cores"));
        }
    }

    /// Removes what no allocation of this node owns, and logs it. Runs in the background, because a
    /// container engine that hangs can delay it for minutes.
    async fn remove_leaks(&mut self) {
        self.update_owners();
        let live = self.entries.iter().filter(|(_, entry)| entry.is_live()).map(|(id, _)| *id).collect();
        if let Err(error) = self.context.data_path.retain_networks(live).await {
            tracing::warn!(error = one_line(&error), "failed to remove the networks of terminated allocations");
        }
        if is_running(self.leak_search.as_ref()) {
            return;
        }
        let (context, owners) = (Arc::clone(&self.context), self.owners.clone());
        let search = async move {
            for line in leaks::remove_all(&context, &owners).await {
                tracing::warn!(result = line, "found a leaked resource");
            }
        };
        self.leak_search = Some(self.work.spawn(search.in_current_span()));
    }

    fn update_owners(&self) {
        let live = self.entries.iter().filter(|(_, entry)| entry.is_live()).map(|(id, _)| *id).collect();
        let is_needed = |entry: &Entry| entry.is_live() || disk_migration::is_sticky(&entry.alloc);
        let needed = self.entries.iter().filter(|(_, entry)| is_needed(entry));
        let needed = needed.flat_map(|(id, entry)| [Some(*id), disk_migration::source(&entry.alloc)]).flatten();
        let sticky =
            self.sticky_disks.iter().filter(|(_, since)| since.elapsed() < STICKY_DISK_RETENTION).map(|(id, _)| *id);
        self.owners.replace(Claims { live, needed: needed.chain(sticky).collect() });
    }

    /// Returns freed memory to the kernel when it is quiet again: starting many tasks takes several times
    /// the memory of running them.
    pub(super) fn release_memory(&mut self) {
        if self.busy_at.is_some_and(|at| at.elapsed() >= IDLE_BEFORE_TRIM) {
            self.busy_at = None;
            // Nothing waits for the result.
            drop(tokio::task::spawn_blocking(malloc::release_memory));
        }
    }

    fn scan_disks(&self, results: mpsc::Sender<disk_usage::DiskScan>) {
        let limit = |entry: &Entry| disk_usage::limit_bytes(entry.alloc.task_group()?, self.context.disk_limits);
        let live = self.entries.iter().filter(|(_, entry)| !entry.ended);
        let limits = live.filter_map(|(id, entry)| Some((*id, limit(entry)?))).collect();
        let (root, context) = (self.context.data_dir.allocs(), Arc::clone(&self.context));
        let live = self.entries.values().filter(|entry| context.container_disk_limits && !entry.ended);
        let live = live.map(|entry| &entry.alloc);
        let engines = driver_set::used_by(live);
        // The result arrives through the channel `results`.
        drop(tokio::spawn(async move {
            let started = Instant::now();
            let outside_dirs = driver_set::disk_usage(&context.drivers, &engines, &context.node().id.short()).await;
            let engine_time = started.elapsed();
            let scan = move || {
                results
                    .blocking_send(disk_usage::scan(&root, &limits, &outside_dirs).including_engine_time(engine_time))
            };
            drop(tokio::task::spawn_blocking(scan));
        }));
    }

    fn enforce_disk_limits(&self, over_limit: &BTreeMap<AllocId, u64>) {
        for (id, bytes) in over_limit {
            let runner = self.entries.get(id).and_then(|entry| entry.runner.as_ref());
            runner
                .into_iter()
                .for_each(|runner| drop(runner.send(RunnerCommand::DiskExceeded { mb: bytes.div_ceil(1 << 20) })));
        }
    }

    /// Restricts a directory that is accessible to all users. Directories of
    /// live allocations are corrected when they resume.
    pub(super) fn restrict_directory(&self, ended: &Allocation) {
        if let Err(error) = self.context.data_dir.create_alloc_dir(ended) {
            tracing::warn!(alloc = %ended.id, %error, "failed to restrict access to a terminated allocation's directory");
        }
    }

    pub(super) fn remove_directory(&mut self, id: AllocId, reply: oneshot::Sender<ActionResult>) {
        let (directory, is_known) = (self.context.data_dir.alloc(id), self.entries.contains_key(&id));
        self.work.spawn_blocking(move || {
            // The requester may have gone away.
            let _ = reply.send(match gc::remove(&directory) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    Err(HttpError::internal(format!("failed to remove the allocation's directory: {error}")))
                }
                Err(_) if !is_known => Err(HttpError::not_found(format!("allocation {id} is not on this node"))),
                _ => Ok(Vec::new()),
            });
        });
    }

    /// Removes the oldest directories of ended allocations, except those about to be taken over. Does
    /// nothing while a removal is running.
    pub(super) fn collect_garbage(&mut self) {
        if !is_running(self.gc_run.as_ref()) {
            self.gc_run = Some(self.spawn_gc(self.context.gc, || {}));
        }
    }

    pub(super) fn collect_all_garbage(&mut self, done: oneshot::Sender<()>) {
        let all = GcLimits { allocs_max: 0, ..self.context.gc };
        // The requester may have gone away.
        self.spawn_gc(all, || {
            let _ = done.send(());
        });
    }

    fn spawn_gc(&mut self, limits: GcLimits, then: impl FnOnce() + Send + 'static) -> AbortHandle {
        self.update_owners();
        let (root, owners) = (self.context.data_dir.allocs(), self.owners.clone());
        let span = Span::current();
        self.work.spawn_blocking(move || {
            let _entered = span.enter();
            let GcOutcome { removed, errors } = gc::collect(&root, &owners, &limits);
            if removed > 0 {
                tracing::info!(count = removed, "garbage collected allocation directories");
            }
            for error in errors {
                tracing::warn!(error, "failed to remove an allocation directory; will retry");
            }
            then();
        })
    }
}

fn is_running(work: Option<&AbortHandle>) -> bool {
    work.is_some_and(|work| !work.is_finished())
}
