//! Owns the table of the node's allocations: compares it with what the servers push, starts and informs runners,
//! and persists and publishes their reports.

mod remembered;
#[cfg(test)]
mod tests;
mod upkeep;

use super::actions::{AllocAction, AllocRequest};
use super::contact::Contact;
use super::machine::Machine;
use super::owners::Owners;
use super::reconcile::{self, Action, Existing};
use super::runner::{self, Order, Report, Settling, Stopping, catch_panic};
use super::{Known, NodeRequest, Push, Reports, Shell, inherit};
use crate::clock::{every, now};
use crate::store::{KeptAlloc, Store, StoreError};
use kernel::one_line;
use model::{
    AllocId, AllocUpdate, Allocation, ByName, ClientStatus, DesiredStatus, Generation, OUT_OF_CONTACT, TaskPhase,
    TaskState,
};
use remembered::Remembered;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use upkeep::Chores;

/// Interval for checking how long no server has been reached.
const CONTACT_CHECK_EVERY: Duration = Duration::from_secs(1);

/// Pause before the runner of an allocation starts again after a panic, which may repeat itself.
const REVIVE_AFTER: Duration = Duration::from_secs(1);

/// An allocation of the node.
struct Entry {
    /// As the servers last sent it.
    told: Allocation,
    /// Its tasks have ended and will not start again.
    ended: bool,
    report: Arc<AllocUpdate>,
    /// `None` if the allocation had ended before the agent started.
    runner: Option<mpsc::UnboundedSender<Order>>,
    /// The servers do not know the allocation, so its end need not be reported.
    unlisted: bool,
}

impl Entry {
    fn existing(&self) -> Existing<'_> {
        Existing { told: &self.told, ended: self.ended }
    }

    fn known(&self) -> Known {
        Known { told: self.told.clone(), report: Arc::clone(&self.report) }
    }

    /// Whether the allocation still occupies the node: one that has ended may still be cleaning up.
    fn lives(&self) -> bool {
        !self.ended || self.runner.as_ref().is_some_and(|runner| !runner.is_closed())
    }
}

/// What [`super::Allocs`] sends to the manager.
pub struct Inbox {
    pub pushes: mpsc::Receiver<Push>,
    pub alloc_requests: mpsc::Receiver<(AllocId, AllocRequest)>,
    pub node_requests: mpsc::Receiver<NodeRequest>,
    /// Whether the node has a session with a server.
    pub contact: watch::Receiver<bool>,
}

pub struct Manager {
    shell: Arc<Shell>,
    store: Store,
    entries: BTreeMap<AllocId, Entry>,
    generation: Generation,
    /// The last push, if not all of it could be persisted. It has to be retried, because the servers push
    /// again only when something changes.
    unmet: Option<Vec<Allocation>>,
    /// The machine shuts down.
    shuts_down: bool,
    owners: Owners,
    /// The running search for what no allocation owns.
    leak_search: Option<AbortHandle>,
    /// The running removal of directories.
    collection: Option<AbortHandle>,
    published: watch::Sender<Reports>,
    inbox: Inbox,
    contact: Contact,
    /// When memory-intensive work was last done; cleared once the freed memory was returned to the kernel.
    worked_at: Option<Instant>,
    /// Forgotten allocations whose disks are kept for their successors, and since when.
    inheritable: BTreeMap<AllocId, Instant>,
    remembered: Remembered,
    reports_from: mpsc::Receiver<Report>,
    reports_to: mpsc::Sender<Report>,
    /// A runner that panicked returns its allocation.
    runners: JoinSet<Option<AllocId>>,
    /// Background work.
    work: JoinSet<()>,
}

impl Manager {
    /// Creates the manager, and continues the allocations of an earlier run.
    pub async fn start(
        shell: Shell,
        store: Store,
        inbox: Inbox,
        published: watch::Sender<Reports>,
    ) -> Result<Self, StoreError> {
        let kept = blocking(&store, |store| store.allocs()).await?;
        let (reports_to, reports_from) = mpsc::channel(256);
        let mut manager = Self {
            contact: Contact::recall(shell.data.contact_file()),
            shell: Arc::new(shell),
            store,
            entries: BTreeMap::new(),
            generation: Generation(0),
            unmet: None,
            shuts_down: false,
            owners: Owners::default(),
            leak_search: None,
            collection: None,
            published,
            inbox,
            worked_at: Some(Instant::now()), // starting needs memory, too
            inheritable: BTreeMap::new(),
            remembered: Remembered::default(),
            reports_from,
            reports_to,
            runners: JoinSet::new(),
            work: JoinSet::new(),
        };
        manager.take_over(kept).await;
        Ok(manager)
    }

    pub async fn run(mut self) {
        let (mut chores, mut contact_checks) = (Chores::of(&self.shell), every(CONTACT_CHECK_EVERY));
        let mut batch = Vec::new();
        loop {
            tokio::select! {
                Some(push) = self.inbox.pushes.recv() => self.on_push(push).await,
                _ = self.reports_from.recv_many(&mut batch, 64) => self.on_reports(std::mem::take(&mut batch)).await,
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
                chore = chores.next() => {
                    self.on_chore(chore).await;
                    continue;
                }
                Some(ended) = self.runners.join_next() => match ended {
                    Ok(Some(id)) => self.revive(id).await,
                    _ => continue,
                },
                Some(_) = self.work.join_next() => continue,
            }
            self.share_cores().await;
            self.publish();
        }
    }

    async fn on_contact_check(&mut self) {
        self.release_memory();
        self.stop_disconnected().await;
        if let Some(wanted) = self.unmet.take() {
            self.take_in(wanted).await;
        }
    }

    fn on_node_request(&mut self, request: NodeRequest) {
        match request {
            NodeRequest::Collect(done) => self.clear_directories_now(done),
            NodeRequest::ShutDown(stopping) => self.shut_down(&stopping),
            // The requester may have gone away.
            NodeRequest::All(reply) => {
                let all = self.entries.values().map(Entry::known).chain(self.remembered.all().cloned());
                drop(reply.send(all.collect()));
            }
        }
    }

    /// Stops all tasks for a shutdown of the machine. New allocations have to wait for the next boot.
    fn shut_down(&mut self, stopping: &Stopping) {
        self.shuts_down = true;
        let runners = self.entries.values().filter_map(|entry| entry.runner.as_ref());
        runners.for_each(|runner| drop(runner.send(Order::ShutDown(stopping.clone()))));
    }

    async fn on_alloc_request(&mut self, id: AllocId, request: AllocRequest) {
        let entry = self.entries.get(&id);
        match (entry.filter(|entry| !entry.ended).and_then(|entry| entry.runner.as_ref()), request) {
            (Some(runner), request) => drop(runner.send(Order::Request(Box::new(request)))),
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
            let runs = !entry.ended && entry.told.desired == DesiredStatus::Run;
            let group = entry.told.task_group().filter(|_| runs);
            group.and_then(|group| group.disconnect.stop_on_client_after)
        };
        if *self.inbox.contact.borrow_and_update() {
            let is_kept = self.entries.values().any(|entry| limit(entry).is_some());
            return self.contact.note(is_kept).await;
        }
        let away = self.contact.away();
        let overdue = |entry: &Entry| limit(entry).is_some_and(|limit| away >= limit);
        let mut due: Vec<Allocation> =
            self.entries.values().filter(|entry| overdue(entry)).map(|entry| entry.told.clone()).collect();
        for told in &mut due {
            told.desired = DesiredStatus::Stop;
            told.desired_description = OUT_OF_CONTACT.to_owned();
        }
        self.tell(due).await;
    }

    /// Continues the allocations of an earlier run of the agent.
    async fn take_over(&mut self, kept: BTreeMap<AllocId, KeptAlloc>) {
        self.shell.service_mesh.adopt(kept.values().filter(|kept| !kept.has_ended()).map(|kept| &kept.told));
        self.shell.data.close_unknown_allocs(|id| kept.contains_key(&id));
        let (settling, settled) = mpsc::channel(1);
        for (id, kept) in kept {
            let ended = kept.has_ended();
            if ended && self.shell.data.alloc(id).is_dir() {
                self.restrict_directory(&kept.told);
            }
            let machine = self.machine(&kept);
            let report = Arc::new(machine.report());
            let runner =
                (!ended).then(|| self.run_machine(machine, self.shell.rebooted.is_some().then(|| settling.clone())));
            self.entries.insert(id, Entry { told: kept.told, ended, report, runner, unlisted: false });
        }
        drop(settling);
        self.keep_boot(settled);
        self.share_cores().await;
        self.publish();
        self.clear_directories();
    }

    /// Persists the new boot id once everything the reboot ended has been persisted. An agent that dies
    /// earlier has to detect the reboot again.
    fn keep_boot(&mut self, mut settled: mpsc::Receiver<Infallible>) {
        let Some(boot_id) = self.shell.rebooted.clone() else { return };
        let store = self.store.clone();
        self.work.spawn(async move {
            settled.recv().await;
            if let Err(error) = blocking(&store, move |store| store.keep_boot(&boot_id)).await {
                tracing::warn!(error = one_line(&error), "the next start of the agent counts as one of the machine");
            }
        });
    }

    fn run_machine(&mut self, machine: Machine, settling: Option<Settling>) -> mpsc::UnboundedSender<Order> {
        self.owners.add(machine.told());
        let id = machine.told().id;
        let (life, told) = runner::new(Arc::clone(&self.shell), machine, self.reports_to.clone(), settling);
        self.runners.spawn(async move {
            let reason = catch_panic(life).await.err()?;
            tracing::error!(alloc = %id, reason, "an allocation is not looked after; that begins anew");
            sleep(REVIVE_AFTER).await;
            Some(id)
        });
        told
    }

    /// Starts the runner of an allocation again after a panic, from what is on disk. Its tasks have gone on.
    async fn revive(&mut self, id: AllocId) {
        if self.shuts_down || self.entries.get(&id).is_none_or(|entry| entry.ended) {
            return;
        }
        match blocking(&self.store, |store| store.allocs()).await.map(|mut all| all.remove(&id)) {
            Ok(Some(kept)) => {
                let machine = self.machine(&kept);
                let runner = self.run_machine(machine, None);
                self.entries.entry(id).and_modify(|entry| entry.runner = Some(runner));
            }
            Ok(None) => tracing::error!(alloc = %id, "an allocation has no record any more"),
            Err(error) => {
                tracing::error!(alloc = %id, error = one_line(&error), "its record cannot be read yet");
                self.runners.spawn(async move {
                    sleep(REVIVE_AFTER).await;
                    Some(id)
                });
            }
        }
    }

    fn machine(&self, kept: &KeptAlloc) -> Machine {
        let (told, address, grace) = (kept.told.clone(), self.shell.node().address, self.shell.drain_grace);
        match kept.reported.clone() {
            Some(last) => Machine::restore(told, last, &kept.local_state, address, grace),
            None => Machine::new(told, address, grace, now()),
        }
    }

    async fn on_push(&mut self, push: Push) {
        if push.generation < self.generation {
            tracing::warn!(held = %self.generation, refused = %push.generation, "refused an older state from a server");
            return;
        }
        self.generation = push.generation;
        self.take_in(push.allocs).await;
    }

    /// Starts, changes and stops allocations as the servers want. What cannot be stored is kept in `unmet`.
    async fn take_in(&mut self, wanted: Vec<Allocation>) {
        self.worked_at = Some(Instant::now());
        let existing = self.entries.iter().map(|(id, entry)| (*id, entry.existing())).collect();
        let actions = reconcile::decide(&existing, &wanted);
        let (mut fresh, mut changed, mut unlisted, mut over) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for action in actions {
            match action {
                Action::Start(alloc) => fresh.push(alloc),
                Action::Update(alloc) => changed.push(alloc),
                Action::Stop(id) => unlisted.extend(self.stopped_as_unlisted(id)),
                Action::Disown(alloc) => self.disown(alloc),
                Action::Forget(id) => over.push(id),
            }
        }
        if self.shuts_down {
            // The servers send them again after the boot.
            fresh.clear();
        }
        self.forget(&over).await;
        let is_met = [self.tell(changed).await, self.tell_unlisted(unlisted).await, self.begin(fresh).await];
        self.unmet = is_met.contains(&false).then_some(wanted);
    }

    /// Starts new allocations. They are persisted first, so that nothing runs that a later start of the
    /// agent would not know. Returns whether that succeeded.
    async fn begin(&mut self, allocs: Vec<Allocation>) -> bool {
        if !self.keep_told(&allocs).await {
            return false;
        }
        for alloc in allocs {
            tracing::info!(alloc = %alloc.id, name = alloc.name(), "starting an allocation");
            let machine = Machine::new(alloc.clone(), self.shell.node().address, self.shell.drain_grace, now());
            let report = Arc::new(machine.report());
            let runner = self.run_machine(machine, None);
            let entry = Entry { told: alloc, ended: false, report, runner: Some(runner), unlisted: false };
            self.entries.insert(entry.told.id, entry);
        }
        true
    }

    /// Passes changed allocations to their runners. Returns whether they could be persisted; if not, no
    /// runner is told.
    async fn tell(&mut self, allocs: Vec<Allocation>) -> bool {
        if !self.keep_told(&allocs).await {
            return false;
        }
        for alloc in allocs {
            tracing::info!(alloc = %alloc.id, name = alloc.name(), desired = alloc.desired.as_str(), "the servers' wish changed");
            let Some(entry) = self.entries.get_mut(&alloc.id) else { continue };
            entry.told = alloc.clone();
            entry.unlisted = false;
            entry.runner.iter().for_each(|runner| drop(runner.send(Order::Told(Box::new(alloc.clone())))));
        }
        true
    }

    fn stopped_as_unlisted(&self, id: AllocId) -> Option<Allocation> {
        let mut told = self.entries.get(&id).filter(|entry| !entry.unlisted)?.told.clone();
        told.desired = DesiredStatus::Stop;
        told.desired_description = "the servers do not know this allocation any more".to_owned();
        Some(told)
    }

    async fn tell_unlisted(&mut self, allocs: Vec<Allocation>) -> bool {
        let ids: Vec<AllocId> = allocs.iter().map(|alloc| alloc.id).collect();
        let is_told = self.tell(allocs).await;
        if is_told {
            let told = self.entries.iter_mut().filter(|(id, _)| ids.contains(id));
            told.for_each(|(_, entry)| entry.unlisted = true);
        }
        is_told
    }

    fn disown(&mut self, alloc: Allocation) {
        let report = Arc::new(never_seen(&alloc));
        let entry = Entry { told: alloc, ended: true, report, runner: None, unlisted: false };
        self.entries.insert(entry.told.id, entry);
    }

    async fn forget(&mut self, over: &[AllocId]) {
        if over.is_empty() {
            return;
        }
        self.inheritable.retain(|_, since| since.elapsed() < upkeep::INHERITED_WITHIN);
        for id in over {
            let gone = self.entries.remove(id);
            gone.iter().for_each(|entry| self.remembered.add(entry.known()));
            let gone = gone.filter(|entry| inherit::is_handed_on(&entry.told));
            self.inheritable.extend(gone.map(|_| (*id, Instant::now())));
        }
        let ids = over.to_vec();
        if let Err(error) = blocking(&self.store, move |store| store.forget(&ids)).await {
            tracing::error!(count = over.len(), error = one_line(&error), "ended allocations could not be forgotten");
        }
        self.clear_directories();
    }

    async fn on_reports(&mut self, reports: Vec<Report>) {
        self.worked_at = Some(Instant::now());
        let (updates, waiting) = self.keep_reports(reports).await;
        for stored in waiting {
            // The runner may have ended.
            let _ = stored.send(());
        }
        let mut over = Vec::new();
        for update in updates {
            let id = update.alloc_id;
            let Some(entry) = self.entries.get_mut(&id) else { continue };
            entry.ended = update.client.is_terminal();
            entry.report = update;
            if entry.ended && entry.unlisted {
                over.push(id);
            }
        }
        self.forget(&over).await;
    }

    /// Persists the reports. Returns them and the runners waiting for that; on failure the waiting channels
    /// are dropped instead.
    async fn keep_reports(&self, reports: Vec<Report>) -> (Vec<Arc<AllocUpdate>>, Vec<oneshot::Sender<()>>) {
        let (kept, mut waiting): (Vec<_>, Vec<_>) =
            reports.into_iter().map(|report| ((report.update, report.local_state), report.stored)).unzip();
        let updates = kept.iter().map(|(update, _)| Arc::clone(update)).collect();
        if let Err(error) = blocking(&self.store, move |store| store.keep_reports(&kept)).await {
            tracing::error!(
                error = one_line(&error),
                "reports could not be written; a restart would repeat what they say"
            );
            waiting.clear();
        }
        (updates, waiting)
    }

    fn publish(&self) {
        let is_waiting =
            |alloc: &&Allocation| alloc.desired == DesiredStatus::Run && !self.entries.contains_key(&alloc.id);
        let waiting = self.unmet.iter().flatten().filter(is_waiting);
        let waiting = waiting.map(|alloc| (alloc.id, Arc::new(not_begun(alloc, self.shell.data.root()))));
        let known = self.entries.iter().map(|(id, entry)| (*id, Arc::clone(&entry.report)));
        self.published.send_replace(Arc::new(known.chain(waiting).collect()));
    }

    /// Persists the allocations in one transaction, which waits for the disk once.
    async fn keep_told(&self, allocs: &[Allocation]) -> bool {
        if allocs.is_empty() {
            return true;
        }
        let kept = allocs.to_vec();
        let outcome = blocking(&self.store, move |store| store.keep_told(&kept)).await;
        if let Err(error) = &outcome {
            let first = allocs[0].id;
            tracing::error!(count = allocs.len(), %first, error = one_line(error), "not acted on yet: it could not be written down; free the disk");
        }
        outcome.is_ok()
    }
}

fn never_seen(alloc: &Allocation) -> AllocUpdate {
    let dead = TaskState { phase: TaskPhase::Dead, finished_at: now(), ..TaskState::default() };
    without_tasks(alloc, ClientStatus::Complete, "it is not on its node any more".to_owned(), &dead)
}

/// Reports an allocation that has not started because it could not be persisted.
fn not_begun(alloc: &Allocation, root: &Path) -> AllocUpdate {
    let reason = format!(
        "it waits for its node to write it down, which cannot be done in {}: make room on that disk, or look at the agent's log",
        root.display()
    );
    without_tasks(alloc, ClientStatus::Pending, reason, &TaskState::default())
}

fn without_tasks(alloc: &Allocation, client: ClientStatus, reason: String, state: &TaskState) -> AllocUpdate {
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
    tokio::task::spawn_blocking(move || call(&store)).await.expect("a store call neither panics nor is cancelled")
}
