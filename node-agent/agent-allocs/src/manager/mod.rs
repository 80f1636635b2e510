//! Owns the table of the node's allocations: compares it with what the servers push, starts and informs runners,
//! and persists and publishes their reports.

mod housekeeping;
mod last_contact;
mod recently_removed;
mod reconcile;
#[cfg(test)]
mod tests;

use super::cleanup::owners::Owners;
use super::runner::{self, AllocAction, AllocRequest, Report, RestoreGuard, RunnerCommand, ShutdownGuard, catch_panic};
use super::state_machine::AllocStateMachine;
use super::{AllocContext, AllocSnapshot, NodeRequest, disk_migration, log_shipping};
use agent_core::cluster::{AllocReports, Assignment};
use agent_core::node::store::{Store, StoreError, StoredAlloc};
use agent_core::util::clock::{every, now};
use housekeeping::Housekeeping;
use last_contact::LastContact;
use model::{
    AllocId, AllocUpdate, Allocation, ByName, ClientStatus, DesiredStatus, Generation, STOPPED_AFTER_DISCONNECT,
    TaskPhase, TaskState,
};
use recently_removed::RecentlyRemoved;
use reconcile::{Action, Existing};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tracing::Instrument;
use usertext::one_line;

/// Interval for checking how long no server has been reached.
const CONTACT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Pause before the runner of an allocation starts again after a panic, which may repeat itself.
const RUNNER_RESTART_DELAY: Duration = Duration::from_secs(1);

/// An allocation of the node.
struct Entry {
    /// As the servers last sent it.
    alloc: Allocation,
    /// Its tasks have ended and will not start again.
    ended: bool,
    report: Arc<AllocUpdate>,
    /// `None` if the allocation had ended before the agent started.
    runner: Option<mpsc::UnboundedSender<RunnerCommand>>,
    /// The servers do not know the allocation, so its end need not be reported.
    unlisted: bool,
}

impl Entry {
    fn existing(&self) -> Existing<'_> {
        Existing { alloc: &self.alloc, ended: self.ended }
    }

    fn snapshot(&self) -> AllocSnapshot {
        AllocSnapshot { alloc: self.alloc.clone(), report: Arc::clone(&self.report) }
    }

    /// Whether the allocation still occupies the node: one that has ended may still be cleaning up.
    fn is_live(&self) -> bool {
        !self.ended || self.runner.as_ref().is_some_and(|runner| !runner.is_closed())
    }
}

/// What [`super::Allocs`] sends to the manager.
pub struct Inbox {
    pub pushes: mpsc::Receiver<Assignment>,
    pub alloc_requests: mpsc::Receiver<(AllocId, AllocRequest)>,
    pub node_requests: mpsc::Receiver<NodeRequest>,
    /// Whether the node has a session with a server.
    pub connected: watch::Receiver<bool>,
}

pub struct Manager {
    context: Arc<AllocContext>,
    store: Store,
    entries: BTreeMap<AllocId, Entry>,
    generation: Generation,
    /// The last push, if not all of it could be persisted. It has to be retried, because the servers push
    /// again only when something changes.
    unpersisted: Option<Vec<Allocation>>,
    /// The machine shuts down.
    host_shutting_down: bool,
    owners: Owners,
    /// The running search for what no allocation owns.
    leak_search: Option<AbortHandle>,
    /// The running removal of directories.
    gc_run: Option<AbortHandle>,
    published: watch::Sender<AllocReports>,
    inbox: Inbox,
    last_contact: LastContact,
    /// When memory-intensive work was last done; cleared once the freed memory was returned to the kernel.
    busy_at: Option<Instant>,
    /// Forgotten allocations whose disks are kept for their successors, and since when.
    sticky_disks: BTreeMap<AllocId, Instant>,
    recently_removed: RecentlyRemoved,
    reports_rx: mpsc::Receiver<Report>,
    reports_tx: mpsc::Sender<Report>,
    /// A runner that panicked returns its allocation.
    runners: JoinSet<Option<AllocId>>,
    /// Background work.
    work: JoinSet<()>,
}

impl Manager {
    /// Creates the manager, and continues the allocations of an earlier run.
    pub async fn start(
        context: AllocContext,
        store: Store,
        inbox: Inbox,
        published: watch::Sender<AllocReports>,
    ) -> Result<Self, StoreError> {
        let stored = blocking(&store, |store| store.allocs()).await?;
        let (reports_tx, reports_rx) = mpsc::channel(256);
        let mut manager = Self {
            last_contact: LastContact::load(context.data_dir.contact_file()),
            context: Arc::new(context),
            store,
            entries: BTreeMap::new(),
            generation: Generation(0),
            unpersisted: None,
            host_shutting_down: false,
            owners: Owners::default(),
            leak_search: None,
            gc_run: None,
            published,
            inbox,
            busy_at: Some(Instant::now()), // starting needs memory, too
            sticky_disks: BTreeMap::new(),
            recently_removed: RecentlyRemoved::default(),
            reports_rx,
            reports_tx,
            runners: JoinSet::new(),
            work: JoinSet::new(),
        };
        manager.restore(stored).await;
        Ok(manager)
    }

    pub async fn run(mut self) {
        let (mut housekeeping, mut contact_checks) = (Housekeeping::new(&self.context), every(CONTACT_CHECK_INTERVAL));
        let mut batch = Vec::new();
        loop {
            tokio::select! {
                Some(push) = self.inbox.pushes.recv() => self.on_push(push).await,
                _ = self.reports_rx.recv_many(&mut batch, 64) => self.on_reports(std::mem::take(&mut batch)).await,
                _ = contact_checks.tick() => self.on_contact_check().await,
                // The rest changes neither reports nor reserved cores.
                Some((id, request)) = self.inbox.alloc_requests.recv() => {
                    self.on_alloc_request(id, request).await;
                    continue;
                }
                Some(request) = self.inbox.node_requests.recv() => {
                    self.on_node_request(request);
                    continue;
                }
                job = housekeeping.next() => {
                    self.on_housekeeping(job).await;
                    continue;
                }
                Some(ended) = self.runners.join_next() => match ended {
                    Ok(Some(id)) => self.restart_runner(id).await,
                    _ => continue,
                },
                Some(_) = self.work.join_next() => continue,
            }
            self.update_shared_cores().await;
            self.publish();
        }
    }

    async fn on_contact_check(&mut self) {
        self.release_memory();
        self.stop_disconnected().await;
        if let Some(desired) = self.unpersisted.take() {
            self.reconcile_with(desired).await;
        }
    }

    fn on_node_request(&mut self, request: NodeRequest) {
        match request {
            NodeRequest::CollectGarbage(done) => self.collect_all_garbage(done),
            NodeRequest::ShutDown(stopping) => self.shut_down(&stopping),
            // The requester may have gone away.
            NodeRequest::List(reply) => {
                let all = self.entries.values().map(Entry::snapshot).chain(self.recently_removed.all().cloned());
                drop(reply.send(all.collect()));
            }
        }
    }

    /// Stops all tasks for a shutdown of the machine. New allocations have to wait for the next boot.
    fn shut_down(&mut self, stopping: &ShutdownGuard) {
        self.host_shutting_down = true;
        let runners = self.entries.values().filter_map(|entry| entry.runner.as_ref());
        runners.for_each(|runner| drop(runner.send(RunnerCommand::ShutDown(stopping.clone()))));
    }

    async fn on_alloc_request(&mut self, id: AllocId, request: AllocRequest) {
        let entry = self.entries.get(&id);
        match (entry.filter(|entry| !entry.ended).and_then(|entry| entry.runner.as_ref()), request) {
            (Some(runner), request) => drop(runner.send(RunnerCommand::Request(Box::new(request)))),
            (None, AllocRequest::Action { action: AllocAction::CollectGarbage, reply }) => {
                self.remove_directory(id, reply)
            }
            // Dropping the request's channel answers it.
            (None, _) => {}
        }
    }

    /// Stops allocations whose groups set `stop_on_client_after` once no server was reached for that long.
    async fn stop_disconnected(&mut self) {
        let limit = |entry: &Entry| {
            let runs = !entry.ended && entry.alloc.desired == DesiredStatus::Run;
            let group = entry.alloc.task_group().filter(|_| runs);
            group.and_then(|group| group.disconnect.stop_on_client_after)
        };
        if *self.inbox.connected.borrow_and_update() {
            let persist = self.entries.values().any(|entry| limit(entry).is_some());
            return self.last_contact.record(persist).await;
        }
        let disconnected_for = self.last_contact.disconnected_for();
        let overdue = |entry: &Entry| limit(entry).is_some_and(|limit| disconnected_for >= limit);
        let mut due: Vec<Allocation> =
            self.entries.values().filter(|entry| overdue(entry)).map(|entry| entry.alloc.clone()).collect();
        for alloc in &mut due {
            alloc.desired = DesiredStatus::Stop;
            alloc.desired_description = STOPPED_AFTER_DISCONNECT.to_owned();
        }
        self.update_allocs(due).await;
    }

    /// Continues the allocations of an earlier run of the agent.
    async fn restore(&mut self, stored: BTreeMap<AllocId, StoredAlloc>) {
        let live = stored.values().filter(|stored| !stored.has_ended()).map(|stored| &stored.alloc);
        self.context.service_mesh.adopt(&live.collect::<Vec<_>>());
        self.context.data_dir.restrict_unknown_allocs(|id| stored.contains_key(&id));
        let (settling, settled) = mpsc::channel(1);
        for (id, stored) in stored {
            let ended = stored.has_ended();
            if ended && self.context.data_dir.alloc(id).is_dir() {
                self.restrict_directory(&stored.alloc);
            }
            self.context.log_shipper.follow(|| log_shipping::describe(&stored.alloc));
            if ended {
                self.context.log_shipper.finish(id);
            }
            let machine = self.state_machine_for(&stored);
            let report = Arc::new(machine.report());
            let runner =
                (!ended).then(|| self.spawn_runner(machine, self.context.rebooted.is_some().then(|| settling.clone())));
            self.entries.insert(id, Entry { alloc: stored.alloc, ended, report, runner, unlisted: false });
        }
        drop(settling);
        self.context.log_shipper.finish_forgotten();
        self.persist_boot_id(settled);
        self.update_shared_cores().await;
        self.publish();
        self.collect_garbage();
    }

    /// Persists the new boot id once everything the reboot ended has been persisted. An agent that dies
    /// earlier has to detect the reboot again.
    fn persist_boot_id(&mut self, mut settled: mpsc::Receiver<Infallible>) {
        let Some(boot_id) = self.context.rebooted.clone() else { return };
        let store = self.store.clone();
        self.work.spawn(async move {
            settled.recv().await;
            if let Err(error) = blocking(&store, move |store| store.save_boot_id(&boot_id)).await {
                tracing::warn!(
                    error = one_line(&error),
                    "failed to store the boot id; the next agent start will be treated as a reboot"
                );
            }
        });
    }

    fn spawn_runner(
        &mut self,
        machine: AllocStateMachine,
        restore_guard: Option<RestoreGuard>,
    ) -> mpsc::UnboundedSender<RunnerCommand> {
        self.owners.add(machine.alloc());
        let (id, span) = (machine.alloc().id, runner::span(machine.alloc()));
        let (run, commands) =
            runner::new(Arc::clone(&self.context), machine, self.reports_tx.clone(), restore_guard, span.clone());
        let supervised = async move {
            let error = catch_panic(run).await.err()?;
            tracing::error!(%error, "the allocation runner panicked; restarting it");
            sleep(RUNNER_RESTART_DELAY).await;
            Some(id)
        };
        self.runners.spawn(supervised.instrument(span));
        commands
    }

    /// Starts the runner of an allocation again after a panic, from what is on disk. Its tasks have kept running.
    async fn restart_runner(&mut self, id: AllocId) {
        if self.host_shutting_down || self.entries.get(&id).is_none_or(|entry| entry.ended) {
            return;
        }
        match blocking(&self.store, |store| store.allocs()).await.map(|mut all| all.remove(&id)) {
            Ok(Some(stored)) => {
                let machine = self.state_machine_for(&stored);
                let runner = self.spawn_runner(machine, None);
                self.entries.entry(id).and_modify(|entry| entry.runner = Some(runner));
            }
            Ok(None) => {
                tracing::error!(alloc = %id, "failed to restart the allocation runner: allocation not found in the state file")
            }
            Err(error) => {
                tracing::error!(alloc = %id, error = one_line(&error), "failed to read the allocation from the state file; will retry");
                self.runners.spawn(async move {
                    sleep(RUNNER_RESTART_DELAY).await;
                    Some(id)
                });
            }
        }
    }

    fn state_machine_for(&self, stored: &StoredAlloc) -> AllocStateMachine {
        let (alloc, address, grace) = (stored.alloc.clone(), self.context.node().address, self.context.drain_grace);
        match stored.reported.clone() {
            Some(last) => AllocStateMachine::restore(alloc, last, &stored.local_state, address, grace),
            None => AllocStateMachine::new(alloc, address, grace, now()),
        }
    }

    async fn on_push(&mut self, push: Assignment) {
        if push.generation < self.generation {
            tracing::warn!(current = %self.generation, received = %push.generation, "ignoring allocations of an older generation");
            return;
        }
        self.generation = push.generation;
        self.reconcile_with(push.allocs).await;
    }

    /// Starts, changes and stops allocations as the servers want. What cannot be stored is kept in `unpersisted`.
    async fn reconcile_with(&mut self, desired: Vec<Allocation>) {
        self.busy_at = Some(Instant::now());
        let existing = self.entries.iter().map(|(id, entry)| (*id, entry.existing())).collect();
        let actions = reconcile::decide(&existing, &desired);
        let (mut added, mut changed, mut unlisted, mut finished) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for action in actions {
            match action {
                Action::Start(alloc) => added.push(alloc),
                Action::Update(alloc) => changed.push(alloc),
                Action::Stop(id) => unlisted.extend(self.stopped_as_unlisted(id)),
                Action::ReportStopped(alloc) => self.report_unknown_as_stopped(alloc),
                Action::Forget(id) => finished.push(id),
            }
        }
        if self.host_shutting_down {
            // The servers send them again after the boot.
            added.clear();
        }
        self.forget(&finished).await;
        let persisted =
            [self.update_allocs(changed).await, self.stop_unlisted(unlisted).await, self.start_allocs(added).await];
        self.unpersisted = persisted.contains(&false).then_some(desired);
    }

    /// Starts new allocations. They are persisted first, so that nothing runs that a later start of the
    /// agent would not know. Returns whether that succeeded.
    async fn start_allocs(&mut self, allocs: Vec<Allocation>) -> bool {
        if !self.persist_allocs(&allocs).await {
            return false;
        }
        for alloc in allocs {
            tracing::info!(alloc = %alloc.id, name = alloc.name(), "starting allocation");
            self.context.log_shipper.follow(|| log_shipping::describe(&alloc));
            let machine =
                AllocStateMachine::new(alloc.clone(), self.context.node().address, self.context.drain_grace, now());
            let report = Arc::new(machine.report());
            let runner = self.spawn_runner(machine, None);
            let entry = Entry { alloc, ended: false, report, runner: Some(runner), unlisted: false };
            self.entries.insert(entry.alloc.id, entry);
        }
        true
    }

    /// Passes changed allocations to their runners. Returns whether they could be persisted; if not, no runner gets
    /// them.
    async fn update_allocs(&mut self, allocs: Vec<Allocation>) -> bool {
        if !self.persist_allocs(&allocs).await {
            return false;
        }
        for alloc in allocs {
            tracing::info!(alloc = %alloc.id, name = alloc.name(), desired = alloc.desired.as_str(), "updating allocation");
            let Some(entry) = self.entries.get_mut(&alloc.id) else { continue };
            entry.alloc = alloc.clone();
            entry.unlisted = false;
            entry.runner.iter().for_each(|runner| drop(runner.send(RunnerCommand::Update(Box::new(alloc.clone())))));
        }
        true
    }

    fn stopped_as_unlisted(&self, id: AllocId) -> Option<Allocation> {
        let mut alloc = self.entries.get(&id).filter(|entry| !entry.unlisted)?.alloc.clone();
        alloc.desired = DesiredStatus::Stop;
        alloc.desired_description = "the allocation is no longer known to the servers".to_owned();
        Some(alloc)
    }

    async fn stop_unlisted(&mut self, allocs: Vec<Allocation>) -> bool {
        let ids: Vec<AllocId> = allocs.iter().map(|alloc| alloc.id).collect();
        let persisted = self.update_allocs(allocs).await;
        if persisted {
            let stopped = self.entries.iter_mut().filter(|(id, _)| ids.contains(id));
            stopped.for_each(|(_, entry)| entry.unlisted = true);
        }
        persisted
    }

    fn report_unknown_as_stopped(&mut self, alloc: Allocation) {
        let report = Arc::new(unknown_alloc_report(&alloc));
        let entry = Entry { alloc, ended: true, report, runner: None, unlisted: false };
        self.entries.insert(entry.alloc.id, entry);
    }

    async fn forget(&mut self, finished: &[AllocId]) {
        if finished.is_empty() {
            return;
        }
        self.sticky_disks.retain(|_, since| since.elapsed() < housekeeping::STICKY_DISK_RETENTION);
        for id in finished {
            let gone = self.entries.remove(id);
            gone.iter().for_each(|entry| self.recently_removed.add(entry.snapshot()));
            let gone = gone.filter(|entry| disk_migration::is_sticky(&entry.alloc));
            self.sticky_disks.extend(gone.map(|_| (*id, Instant::now())));
        }
        let ids = finished.to_vec();
        if let Err(error) = blocking(&self.store, move |store| store.remove_allocs(&ids)).await {
            tracing::error!(
                count = finished.len(),
                error = one_line(&error),
                "failed to remove terminated allocations from the state file"
            );
        }
        self.collect_garbage();
    }

    async fn on_reports(&mut self, reports: Vec<Report>) {
        self.busy_at = Some(Instant::now());
        let (updates, waiting) = self.persist_reports(reports).await;
        for stored in waiting {
            // The runner may have ended.
            let _ = stored.send(());
        }
        let mut finished = Vec::new();
        for update in updates {
            let id = update.alloc_id;
            let Some(entry) = self.entries.get_mut(&id) else { continue };
            entry.ended = update.client.is_terminal();
            entry.report = update;
            if entry.ended {
                self.context.log_shipper.finish(id);
            }
            if entry.ended && entry.unlisted {
                finished.push(id);
            }
        }
        self.forget(&finished).await;
    }

    /// Persists the reports. Returns them and the runners waiting for that; on failure the waiting channels
    /// are dropped instead.
    async fn persist_reports(&self, reports: Vec<Report>) -> (Vec<Arc<AllocUpdate>>, Vec<oneshot::Sender<()>>) {
        let (stored, mut waiting): (Vec<_>, Vec<_>) =
            reports.into_iter().map(|report| ((report.update, report.local_state), report.stored)).unzip();
        let updates = stored.iter().map(|(update, _)| Arc::clone(update)).collect();
        if let Err(error) = blocking(&self.store, move |store| store.save_reports(&stored)).await {
            tracing::error!(
                error = one_line(&error),
                "failed to persist allocation reports; an agent restart would repeat their events"
            );
            waiting.clear();
        }
        (updates, waiting)
    }

    fn publish(&self) {
        let is_waiting =
            |alloc: &&Allocation| alloc.desired == DesiredStatus::Run && !self.entries.contains_key(&alloc.id);
        let waiting = self.unpersisted.iter().flatten().filter(is_waiting);
        let waiting =
            waiting.map(|alloc| (alloc.id, Arc::new(unpersisted_report(alloc, self.context.data_dir.root()))));
        let known = self.entries.iter().map(|(id, entry)| (*id, Arc::clone(&entry.report)));
        self.published.send_replace(Arc::new(known.chain(waiting).collect()));
    }

    /// Persists the allocations in one transaction, which waits for the disk once.
    async fn persist_allocs(&self, allocs: &[Allocation]) -> bool {
        if allocs.is_empty() {
            return true;
        }
        let stored = allocs.to_vec();
        let outcome = blocking(&self.store, move |store| store.save_allocs(&stored)).await;
        if let Err(error) = &outcome {
            let first = allocs[0].id;
            tracing::error!(count = allocs.len(), %first, error = one_line(error), "failed to persist allocations; will retry; check for free disk space");
        }
        outcome.is_ok()
    }
}

fn unknown_alloc_report(alloc: &Allocation) -> AllocUpdate {
    let dead = TaskState { phase: TaskPhase::Dead, finished_at: now(), ..TaskState::default() };
    report_without_tasks(alloc, ClientStatus::Complete, "the allocation is no longer on its node".to_owned(), &dead)
}

/// Reports an allocation that has not started because it could not be persisted.
fn unpersisted_report(alloc: &Allocation, root: &Path) -> AllocUpdate {
    let reason = format!(
        "the node failed to persist the allocation in {}; free space on that disk, or check the agent's log",
        root.display()
    );
    report_without_tasks(alloc, ClientStatus::Pending, reason, &TaskState::default())
}

fn report_without_tasks(alloc: &Allocation, client: ClientStatus, reason: String, state: &TaskState) -> AllocUpdate {
    let tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks);
    AllocUpdate {
        alloc_id: alloc.id,
        client,
        client_description: reason,
        task_states: tasks.map(|task| (task.name.clone(), state.clone())).collect(),
        address: None,
        checks: ByName::default(),
    }
}

async fn blocking<T: Send + 'static>(
    store: &Store,
    call: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let store = store.clone();
    match tokio::task::spawn_blocking(move || call(&store)).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and is about to drop the caller.
        Err(Err(_)) => std::future::pending().await,
    }
}
