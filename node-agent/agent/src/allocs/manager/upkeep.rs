//! Keeps the node tidy: removes what no allocation owns, limits disks, and moves tasks off reserved cores.

use super::{Entry, Manager};
use crate::allocs::actions::AllocAnswer;
use crate::allocs::garbage::{self, Collected};
use crate::allocs::owners::Claims;
use crate::allocs::runner::Order;
use crate::allocs::{GarbageLimits, Shell, disk, inherit, leaks};
use crate::clock::every;
use api::HttpError;
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use model::{AllocId, Allocation};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, Interval, sleep_until};

/// How long an ended allocation's disk is kept for its successor, even if the node's disk is full. After a failure, the
/// successor comes with the delay that the job's `reschedule` asks for.
pub const INHERITED_WITHIN: Duration = Duration::from_secs(600);
/// Interval for removing leftovers that no allocation owns.
const LEAK_CHECK_EVERY: Duration = Duration::from_secs(60);
/// How long memory is kept after work that needed much of it.
const QUIET: Duration = Duration::from_secs(1);

/// Timers and results of the manager's regular work.
pub struct Chores {
    /// Resolves when the data path is ready, which the search for leftovers needs; `None` from then on.
    attached: Option<BoxFuture<'static, ()>>,
    leak_checks: Interval,
    collections: Interval,
    /// `None` while the disks are being looked at, or if they have no limits.
    next_disk_look: Option<Instant>,
    disks_to: mpsc::Sender<disk::Found>,
    disks: mpsc::Receiver<disk::Found>,
}

pub enum Chore {
    ClearLeaks,
    ClearDirectories,
    LookAtDisks(mpsc::Sender<disk::Found>),
    EndOverfull(BTreeMap<AllocId, u64>),
}

impl Chores {
    pub fn of(shell: &Shell) -> Self {
        let data_path = Arc::clone(&shell.data_path);
        let attached = async move { drop(data_path.attached().await) };
        let (disks_to, disks) = mpsc::channel(1);
        Self {
            attached: Some(Box::pin(attached)),
            leak_checks: every(LEAK_CHECK_EVERY),
            collections: every(shell.garbage.interval),
            next_disk_look: (shell.disk_limits != settings::DiskLimits::Off).then(Instant::now),
            disks_to,
            disks,
        }
    }

    /// Waits until something is due. Cancel safe.
    pub async fn next(&mut self) -> Chore {
        tokio::select! {
            () = OptionFuture::from(self.attached.as_mut()).map(drop), if self.attached.is_some() => {
                self.attached = None;
                Chore::ClearLeaks
            }
            _ = self.leak_checks.tick(), if self.attached.is_none() => Chore::ClearLeaks,
            _ = self.collections.tick() => Chore::ClearDirectories,
            () = sleep_until(self.next_disk_look.unwrap_or_else(Instant::now)), if self.next_disk_look.is_some() => {
                self.next_disk_look = None;
                Chore::LookAtDisks(self.disks_to.clone())
            }
            Some(disk::Found { over, pause }) = self.disks.recv() => {
                self.next_disk_look = Some(Instant::now() + pause);
                Chore::EndOverfull(over)
            }
        }
    }
}

impl Manager {
    pub(super) async fn on_chore(&mut self, chore: Chore) {
        match chore {
            Chore::ClearLeaks => self.clear_leaks().await,
            Chore::ClearDirectories => self.clear_directories(),
            Chore::LookAtDisks(found) => self.look_at_disks(found),
            Chore::EndOverfull(over) => self.end_overfull(&over),
        }
    }

    /// Moves tasks without reserved cores off cores that were just reserved.
    pub(super) async fn share_cores(&self) {
        let living = || self.entries.values().filter(|entry| !entry.ended).map(|entry| &entry.told);
        let node = self.shell.node();
        if self.shell.cores.note(&node, living()) {
            let (shell, living): (_, Vec<_>) = (Arc::clone(&self.shell), living().cloned().collect());
            let settled = tokio::task::spawn_blocking(move || shell.cores.settle(&node, &shell.data, &living)).await;
            settled.unwrap_or_else(|error| tracing::error!(%error, "tasks may run on cores that are another's"));
        }
    }

    /// Removes what no allocation of this node owns, and logs it. Runs in the background, because a
    /// container engine that hangs can delay it for minutes.
    async fn clear_leaks(&mut self) {
        self.note_owners();
        let living = self.entries.iter().filter(|(_, entry)| entry.lives()).map(|(id, _)| *id).collect();
        if let Err(reason) = self.shell.data_path.retain(living).await {
            tracing::warn!(reason, "networks of ended allocations are still there");
        }
        if is_under_way(self.leak_search.as_ref()) {
            return;
        }
        let (shell, owners) = (Arc::clone(&self.shell), self.owners.clone());
        self.leak_search = Some(self.work.spawn(async move {
            for line in leaks::clear(&shell, &owners).await {
                tracing::warn!(line, "removed what no allocation owns");
            }
        }));
    }

    fn note_owners(&self) {
        let living = self.entries.iter().filter(|(_, entry)| entry.lives()).map(|(id, _)| *id).collect();
        let is_needed = |entry: &Entry| entry.lives() || inherit::is_handed_on(&entry.told);
        let needed = self.entries.iter().filter(|(_, entry)| is_needed(entry));
        let needed = needed.flat_map(|(id, entry)| [Some(*id), inherit::source(&entry.told)]).flatten();
        let kept = self.inheritable.iter().filter(|(_, since)| since.elapsed() < INHERITED_WITHIN).map(|(id, _)| *id);
        self.owners.replace(Claims { living, needed: needed.chain(kept).collect() });
    }

    /// Returns freed memory to the kernel when it is quiet again: starting many tasks takes several times
    /// the memory of running them.
    pub(super) fn release_memory(&mut self) {
        if self.worked_at.is_some_and(|at| at.elapsed() >= QUIET) {
            self.worked_at = None;
            // Nothing waits for the result.
            drop(tokio::task::spawn_blocking(kernel::release_memory));
        }
    }

    fn look_at_disks(&self, found: mpsc::Sender<disk::Found>) {
        let limit = |entry: &Entry| disk::limit_bytes(entry.told.task_group()?, self.shell.disk_limits);
        let living = self.entries.iter().filter(|(_, entry)| !entry.ended);
        let limits = living.filter_map(|(id, entry)| Some((*id, limit(entry)?))).collect();
        let (root, shell) = (self.shell.data.allocs(), Arc::clone(&self.shell));
        let living = self.entries.values().filter(|entry| shell.container_disk_limits && !entry.ended);
        let living = living.map(|entry| &entry.told);
        let engines = crate::driver_set::used_by(living);
        // The result arrives through the channel `found`.
        drop(tokio::spawn(async move {
            let began = Instant::now();
            let elsewhere = crate::driver_set::written(&shell.drivers, &engines, &shell.node().id.short()).await;
            let asked = began.elapsed();
            let look = move || found.blocking_send(disk::look(&root, &limits, &elsewhere).after(asked));
            drop(tokio::task::spawn_blocking(look));
        }));
    }

    fn end_overfull(&self, over: &BTreeMap<AllocId, u64>) {
        for (id, bytes) in over {
            let runner = self.entries.get(id).and_then(|entry| entry.runner.as_ref());
            runner
                .into_iter()
                .for_each(|runner| drop(runner.send(Order::DiskExceeded { mb: bytes.div_ceil(1 << 20) })));
        }
    }

    /// Restricts the directory's mode, which an earlier release left open to all users. Directories of
    /// living allocations are corrected when they resume.
    pub(super) fn restrict_directory(&self, ended: &Allocation) {
        if let Err(error) = self.shell.data.make_alloc(ended) {
            tracing::warn!(alloc = %ended.id, %error, "other users of this machine may read what is left of an allocation");
        }
    }

    pub(super) fn remove_directory(&mut self, id: AllocId, reply: oneshot::Sender<AllocAnswer>) {
        let (directory, is_known) = (self.shell.data.alloc(id), self.entries.contains_key(&id));
        self.work.spawn_blocking(move || {
            // The requester may have gone away.
            let _ = reply.send(match garbage::remove(&directory) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    Err(HttpError::internal(format!("its directory cannot be removed: {error}")))
                }
                Err(_) if !is_known => Err(HttpError::not_found(format!("allocation {id} is not on this node"))),
                _ => Ok(Vec::new()),
            });
        });
    }

    /// Removes the oldest directories of ended allocations, except those about to be taken over. Does
    /// nothing while a removal is running.
    pub(super) fn clear_directories(&mut self) {
        if !is_under_way(self.collection.as_ref()) {
            self.collection = Some(self.collect_directories(self.shell.garbage, || {}));
        }
    }

    pub(super) fn clear_directories_now(&mut self, done: oneshot::Sender<()>) {
        let all = GarbageLimits { allocs_max: 0, ..self.shell.garbage };
        // The requester may have gone away.
        self.collect_directories(all, || {
            let _ = done.send(());
        });
    }

    fn collect_directories(&mut self, limits: GarbageLimits, then: impl FnOnce() + Send + 'static) -> AbortHandle {
        self.note_owners();
        let (root, owners) = (self.shell.data.allocs(), self.owners.clone());
        self.work.spawn_blocking(move || {
            let Collected { gone, left } = garbage::collect(&root, &owners, &limits);
            if gone > 0 {
                tracing::info!(count = gone, "removed directories of ended allocations");
            }
            for problem in left {
                tracing::warn!(problem, "the directory of an ended allocation could not be removed; it is tried again");
            }
            then();
        })
    }
}

fn is_under_way(work: Option<&AbortHandle>) -> bool {
    work.is_some_and(|work| !work.is_finished())
}
