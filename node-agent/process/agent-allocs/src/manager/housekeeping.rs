//! The manager's periodic work: garbage collection, leak removal and disk limits. Also moves tasks off reserved cores.

use super::Manager;
use super::schedule::HousekeepingJob;
use crate::cleanup::gc::{self, GcOutcome};
use crate::cleanup::leaks;
use crate::cleanup::owners::Claims;
use crate::disk_migration;
use crate::runner::RunnerCommand;
use agent_core::config::GcLimits;
use agent_core::node::disk_usage::{self, DiskScan};
use agent_core::node::driver_set;
use model::{AllocId, Allocation};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::Instant;
use tracing::{Instrument, Span};
use usertext::one_line;

/// How long an ended allocation's disk is kept for its successor, even if the node's disk is full. After a failure, the
/// successor comes with the delay that the job's `reschedule` asks for.
pub const STICKY_DISK_RETENTION: Duration = Duration::from_secs(600);

/// How long freed memory is kept after work that needed much of it.
const IDLE_BEFORE_TRIM: Duration = Duration::from_secs(1);

const BYTES_PER_MB: u64 = 1 << 20;

impl Manager {
    pub(super) async fn on_housekeeping(&mut self, job: HousekeepingJob) {
        match job {
            HousekeepingJob::RemoveLeaks if self.lacks_allocs => {}
            HousekeepingJob::RemoveLeaks => self.remove_leaks().await,
            HousekeepingJob::CollectGarbage => self.collect_garbage(),
            HousekeepingJob::ScanDisks(results) => self.scan_disks(results),
            HousekeepingJob::EnforceDiskLimits(over_limit) => self.enforce_disk_limits(&over_limit),
        }
    }

    /// Moves tasks without reserved cores off the cores that have just been reserved.
    pub(super) async fn update_shared_cores(&self) {
        let node = self.context.node();
        let have_cores_changed = self.context.cores.recompute(&node, self.unended_allocs());
        if !have_cores_changed {
            return;
        }
        let context = Arc::clone(&self.context);
        let allocs: Vec<Allocation> = self.unended_allocs().cloned().collect();
        let confining = spawn_blocking(move || context.cores.confine_tasks(&node, &context.data_dir, &allocs));
        if let Err(error) = confining.await {
            tracing::error!(%error, "failed to move tasks off reserved cores");
        }
    }

    /// Returns freed memory to the kernel when it is quiet again. Starting many tasks takes several times the memory of
    /// running them.
    pub(super) fn release_memory_if_idle(&mut self) {
        if self.busy_at.is_some_and(|at| at.elapsed() >= IDLE_BEFORE_TRIM) {
            self.busy_at = None;
            // Nothing waits for the result.
            drop(spawn_blocking(malloc::release_memory));
        }
    }

    /// Removes the resources that no allocation of this node owns, and logs them.
    async fn remove_leaks(&mut self) {
        self.update_owners();

        // The manager waits for this, so that no allocation can be added while the list is in use.
        let live = self.entries.values().filter(|entry| entry.is_live());
        let networks = live.flat_map(|entry| entry.alloc.network_ids()).collect();
        if let Err(error) = self.context.data_path.retain_networks(networks).await {
            tracing::warn!(error = one_line(&error), "failed to remove the networks of terminated allocations");
        }

        // The rest runs in the background, because a container engine that hangs can delay it for minutes.
        if is_running(self.leak_search.as_ref()) {
            return;
        }
        let context = Arc::clone(&self.context);
        let owners = self.owners.clone();
        let search = async move {
            for line in leaks::remove_all(&context, &owners).await {
                tracing::warn!(result = line, "found a leaked resource");
            }
        };
        self.leak_search = Some(self.work.spawn(search.in_current_span()));
    }

    /// Ends the tasks that neither the state file nor the servers know. Their successors may need the same volume or port.
    pub(super) async fn kill_unknown_tasks(&self, desired: &[Allocation]) {
        self.update_owners();
        for alloc in desired {
            self.owners.add(alloc);
        }
        for line in leaks::kill_orphans(&self.context.data_dir.allocs(), &self.owners).await {
            tracing::warn!(result = line, "found a task that the servers have given up");
        }
    }

    /// Tells the cleanup which allocations are live, and whose directories are still needed.
    fn update_owners(&self) {
        let mut needed = BTreeSet::new();
        for (id, entry) in &self.entries {
            if entry.is_live() || disk_migration::is_sticky(&entry.alloc) {
                needed.insert(*id);
                // The allocation may still have to take over the disk of its predecessor.
                needed.extend(disk_migration::source(&entry.alloc));
            }
        }
        for (id, since) in &self.sticky_disks {
            if since.elapsed() < STICKY_DISK_RETENTION {
                needed.insert(*id);
            }
        }
        let routing = self.context.sources.routing.borrow().clone();
        self.owners.replace(Claims { live: self.live_ids().collect(), needed, routing });
    }

    /// Measures the allocations' disk usage in the background, and sends the result to `results`.
    fn scan_disks(&self, results: mpsc::Sender<DiskScan>) {
        let mut limits = BTreeMap::new();
        for alloc in self.unended_allocs() {
            let Some(group) = alloc.task_group() else { continue };
            if let Some(bytes) = disk_usage::limit_bytes(group, self.context.disk_limits) {
                limits.insert(alloc.id, bytes);
            }
        }
        // The engines are asked only if the writable layers of containers count towards the limit.
        let engines = driver_set::used_by(self.unended_allocs().filter(|_| self.context.container_disk_limits));

        let allocs_dir = self.context.data_dir.allocs();
        let context = Arc::clone(&self.context);
        drop(tokio::spawn(async move {
            let started = Instant::now();
            let layer_usage = driver_set::disk_usage(&context.drivers, &engines, &context.node().id.short()).await;
            let engine_time = started.elapsed();
            drop(spawn_blocking(move || {
                let scan =
                    disk_usage::scan(&allocs_dir, &limits, context.container_disk_limits.then_some(&layer_usage))
                        .including_engine_time(engine_time);
                // This fails only if the manager has ended.
                let _ = results.blocking_send(scan);
            }));
        }));
    }

    fn enforce_disk_limits(&self, over_limit: &BTreeMap<AllocId, u64>) {
        for (id, bytes) in over_limit {
            if let Some(entry) = self.entries.get(id) {
                entry.send(RunnerCommand::DiskExceeded { mb: bytes.div_ceil(BYTES_PER_MB) });
            }
        }
    }

    /// Removes the oldest directories of ended allocations, except those that are about to be taken over. Does nothing
    /// while a removal is in progress.
    pub(super) fn collect_garbage(&mut self) {
        if !self.lacks_allocs && !is_running(self.gc_run.as_ref()) {
            self.gc_run = Some(self.spawn_gc(self.context.gc, None));
        }
    }

    /// Like [`Self::collect_garbage`], but keeps no directory merely because there is room for it.
    pub(super) fn collect_all_garbage(&mut self, done: oneshot::Sender<()>) {
        let keep_none = GcLimits { allocs_max: 0, ..self.context.gc };
        self.spawn_gc(keep_none, Some(done));
    }

    fn spawn_gc(&mut self, limits: GcLimits, done: Option<oneshot::Sender<()>>) -> AbortHandle {
        self.update_owners();
        let allocs_dir = self.context.data_dir.allocs();
        let owners = self.owners.clone();
        let span = Span::current();
        self.work.spawn_blocking(move || {
            let _entered = span.enter();
            let GcOutcome { removed, errors } = gc::collect(&allocs_dir, &owners, &limits);
            if removed > 0 {
                tracing::info!(count = removed, "garbage collected allocation directories");
            }
            for error in errors {
                tracing::warn!(error, "failed to remove an allocation directory; will retry");
            }
            if let Some(done) = done {
                // The requester may have gone away.
                let _ = done.send(());
            }
        })
    }

    /// The allocations whose tasks may run.
    fn unended_allocs(&self) -> impl Iterator<Item = &Allocation> + Clone {
        self.entries.values().filter(|entry| !entry.ended).map(|entry| &entry.alloc)
    }

    /// The allocations that still occupy the node, which includes those that are being torn down.
    fn live_ids(&self) -> impl Iterator<Item = AllocId> {
        self.entries.iter().filter(|(_, entry)| entry.is_live()).map(|(id, _)| *id)
    }
}

fn is_running(work: Option<&AbortHandle>) -> bool {
    work.is_some_and(|work| !work.is_finished())
}
