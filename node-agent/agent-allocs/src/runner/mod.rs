//! Runs one allocation: feeds events into its state machine and performs the resulting actions.
//!
//! If the agent ends or is killed, the runner ends but not what it started: supervisors, namespaces and
//! maps stay, and the next start of the agent adopts them.

mod actions;
mod adopt;
mod launch;
mod network;
mod setup;
mod tasks;

pub use actions::{ActionResult, AllocAction, AllocRequest, TaskUsage};
pub use launch::LaunchLimiter;

use super::state_machine::{Action, AllocStateMachine, Event, Expected, TaskEnd};
use super::usage::CpuMeter;
use super::{AllocContext, EventMessage};
use adopt::FoundTask;
use agent_core::checks::{CheckPlan, CheckResult, RunningCheck};
use agent_core::datapath::AllocNetwork;
use agent_core::node::store::LocalState;
use agent_core::util::clock::now;
use agent_core::util::random::Jitter;
use drivers::{Directories, HandleError, TaskHandle};
use futures::FutureExt;
use futures::future::BoxFuture;
use launch::{LaunchFailure, StartedTask};
use model::{AllocUpdate, Allocation, DesiredStatus, Task};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tracing::{Instrument, Span};
use usertext::one_line;

/// Pause before a supervisor that did not answer is asked again.
const SUPERVISOR_RETRY: Duration = Duration::from_millis(500);
const STORE_RETRY: Duration = Duration::from_secs(1);

/// New state of an allocation, to be persisted and reported.
pub struct Report {
    pub update: Arc<AllocUpdate>,
    pub local_state: LocalState,
    /// Signalled once the report is on disk; dropped if it could not be written.
    pub stored: oneshot::Sender<()>,
}

/// Held by each runner until it is on disk which tasks of an earlier run have ended. The manager waits for that
/// after a reboot.
pub type RestoreGuard = mpsc::Sender<Infallible>;

/// Held by each runner until none of its tasks runs any more. A shutdown of the machine waits for that.
pub type ShutdownGuard = mpsc::Sender<Infallible>;

/// What the manager sends to a runner.
pub enum RunnerCommand {
    /// The servers changed the allocation.
    Update(Box<Allocation>),
    Request(Box<AllocRequest>),
    /// The allocation uses `mb` megabytes, more than its disk limit.
    DiskExceeded {
        mb: u64,
    },
    ShutDown(ShutdownGuard),
}

/// The span of an allocation's log lines.
pub fn span(alloc: &Allocation) -> Span {
    tracing::error_span!("alloc_runner", alloc = %alloc.id, job = %alloc.job.id)
}

/// Returns the future that runs the allocation, and the sender for its commands. Dropping the future
/// leaves everything that it started as it is.
pub fn new(
    context: Arc<AllocContext>,
    machine: AllocStateMachine,
    reports: mpsc::Sender<Report>,
    restore_guard: Option<RestoreGuard>,
    span: Span,
) -> (impl Future<Output = ()> + Send + 'static, mpsc::UnboundedSender<RunnerCommand>) {
    let (commands_tx, commands) = mpsc::unbounded_channel();
    let (outbox, inbox) = mpsc::channel(64);
    let (check_results_tx, check_results) = mpsc::channel(64);
    let jitter = context.jitter.fork(machine.alloc().id.0.as_u128());
    let runner = Box::new(Runner {
        span,
        context,
        machine,
        jitter,
        network: AllocNetwork::default(),
        setup: None,
        work: JoinSet::new(),
        handles: BTreeMap::new(),
        starting: BTreeMap::new(),
        unresponsive: BTreeSet::new(),
        kill_pending: BTreeSet::new(),
        resize_pending: BTreeSet::new(),
        checks: BTreeMap::new(),
        meters: BTreeMap::new(),
        has_network: false,
        task_work: BTreeMap::new(),
        reported: None,
        stored: None,
        restore_guard,
        shutdown_guard: None,
        reports,
        commands,
        inbox,
        outbox: Outbox(outbox),
        check_results,
        check_results_tx,
    });
    (runner.run(), commands_tx)
}

/// Results of background work.
enum Message {
    Event(Event),
    SetupDone(AllocNetwork),
    Launched { task: String, launched: Result<StartedTask, LaunchFailure> },
    Ended { task: String, end: TaskEnd },
    Found { task: String, found: Result<Option<FoundTask>, HandleError> },
    TornDown,
}

/// Sends results of background work to the runner. They are boxed, because a channel allocates space for many of
/// them up front, and a node may have a thousand runners.
#[derive(Clone)]
struct Outbox(mpsc::Sender<Box<Message>>);

impl Outbox {
    async fn send(&self, message: Message) {
        // The runner may have ended.
        let _ = self.0.send(Box::new(message)).await;
    }
}

struct Runner {
    /// From [`span()`].
    span: Span,
    context: Arc<AllocContext>,
    machine: AllocStateMachine,
    jitter: Jitter,
    /// The allocation's network, once it `has_network`.
    network: AllocNetwork,
    has_network: bool,
    /// Preparation of volumes, directories and network.
    setup: Option<AbortHandle>,
    work: JoinSet<()>,
    /// The tasks that have a supervisor.
    handles: BTreeMap<String, TaskHandle>,
    /// Tasks that are being started; dropping the sender cancels the start.
    starting: BTreeMap<String, oneshot::Sender<()>>,
    /// Tasks whose supervisors have not answered yet.
    unresponsive: BTreeSet<String>,
    /// Tasks to kill as soon as they are found or started.
    kill_pending: BTreeSet<String>,
    /// Tasks whose resource limits have changed since their start began.
    resize_pending: BTreeSet<String>,
    checks: BTreeMap<String, RunningCheck>,
    meters: BTreeMap<String, CpuMeter>,
    /// Background work that ends with its task: following its templates, probing it if it is a CSI plugin,
    /// delivering kill requests.
    task_work: BTreeMap<String, Vec<AbortHandle>>,
    reported: Option<(Arc<AllocUpdate>, LocalState)>,
    /// Resolves when the last report is on disk.
    stored: Option<oneshot::Receiver<()>>,
    restore_guard: Option<RestoreGuard>,
    shutdown_guard: Option<ShutdownGuard>,
    /// To the manager.
    reports: mpsc::Sender<Report>,
    commands: mpsc::UnboundedReceiver<RunnerCommand>,
    inbox: mpsc::Receiver<Box<Message>>,
    outbox: Outbox,
    check_results: mpsc::Receiver<Box<CheckResult>>,
    check_results_tx: mpsc::Sender<Box<CheckResult>>,
}

impl Runner {
    /// Runs the allocation to its end. Most runners are idle most of the time, so large futures are boxed
    /// and exist only while they are needed.
    async fn run(mut self: Box<Self>) {
        Box::pin(self.begin()).await;
        loop {
            tokio::select! {
                Some(command) = self.commands.recv() => Box::pin(self.on_command(command)).await,
                Some(result) = self.check_results.recv() => Box::pin(self.on_check(*result)).await,
                Some(_) = self.work.join_next() => {}
                Some(message) = self.inbox.recv() => {
                    if matches!(*message, Message::TornDown) {
                        return;
                    }
                    Box::pin(self.on_message(*message)).await;
                }
            }
        }
    }

    async fn begin(&mut self) {
        self.publish().await;
        self.find_tasks().await;
        self.report_restored().await;
        if self.machine.only_holds_volumes() {
            let actions = self.machine.resume(now());
            self.perform_all(actions).await;
        } else {
            self.start_setup();
        }
        if self.machine.alloc().desired == DesiredStatus::Stop {
            let alloc = Box::new(self.machine.alloc().clone());
            self.apply(Event::Updated(alloc)).await;
        }
    }

    async fn on_command(&mut self, command: RunnerCommand) {
        match command {
            RunnerCommand::Update(alloc) => {
                self.apply(Event::Updated(alloc)).await;
                if self.has_network {
                    self.context.service_mesh.update(self.machine.alloc(), &self.network);
                }
            }
            RunnerCommand::Request(request) => self.on_request(*request).await,
            RunnerCommand::DiskExceeded { mb } => self.apply(Event::DiskExceeded { mb }).await,
            RunnerCommand::ShutDown(shutdown_guard) => {
                self.shutdown_guard = Some(shutdown_guard);
                self.apply(Event::ShutDown).await;
            }
        }
    }

    async fn on_message(&mut self, message: Message) {
        match message {
            Message::Event(event) => self.apply(event).await,
            Message::SetupDone(network) => self.on_setup_done(network).await,
            Message::Launched { task, launched } => self.on_launched(task, launched).await,
            Message::Ended { task, end } => self.on_ended(task, end).await,
            Message::Found { task, found } => self.on_found(task, Expected::Running, found).await,
            Message::TornDown => {}
        }
    }

    async fn apply(&mut self, event: Event) {
        let actions = self.feed(event);
        self.perform_all(actions).await;
    }

    /// Feeds an event into the state machine, and logs a task's failure with what follows from it.
    fn feed(&mut self, event: Event) -> Vec<Action> {
        tracing::debug!(event = event.name(), "handling event");
        let failure = event.failure().map(|(task, reason)| (task.to_owned(), reason.to_owned()));
        let jitter = self.jitter.fraction();
        let actions = self.machine.on_event(now(), jitter, event);
        if let Some((task, reason)) = failure
            && let Some(consequence) = self.machine.failure_consequence(&task)
        {
            tracing::warn!(task, reason, consequence, "task failed");
        }
        actions
    }

    /// Performs the actions, and those that directly follow from them.
    async fn perform_all(&mut self, actions: Vec<Action>) {
        let mut left = VecDeque::from(actions);
        self.publish().await;
        while let Some(action) = left.pop_front() {
            tracing::info!(task = action.task(), "{action}");
            if let Some(event) = self.perform(action) {
                left.extend(self.feed(event));
                self.publish().await;
            }
        }
        self.sync_checks();
        if self.machine.is_ready_for_shutdown() {
            self.shutdown_guard = None;
        }
    }

    /// Sends a report if the state has changed.
    async fn publish(&mut self) {
        let current = (Arc::new(self.machine.report()), self.machine.local_state());
        if self.reported.as_ref() != Some(&current) {
            self.reported = Some(current);
            self.send_report().await;
        }
    }

    /// Sends the current state to the manager, which only goes away when the agent ends.
    async fn send_report(&mut self) {
        let Some((update, local_state)) = self.reported.clone() else { return };
        let (stored, when_stored) = oneshot::channel();
        let report = Report { update, local_state, stored };
        self.stored = self.reports.send(report).await.ok().map(|()| when_stored);
    }

    /// Waits until the last report is on disk, retrying as long as it takes.
    async fn wait_until_persisted(&mut self) {
        while let Some(stored) = self.stored.take() {
            if stored.await.is_err() {
                sleep(STORE_RETRY).await;
                self.send_report().await;
            }
        }
    }

    fn perform(&mut self, action: Action) -> Option<Event> {
        match action {
            Action::Start { task } => self.start(task),
            Action::RestartAfter { task, delay } => self.schedule(delay, Event::RestartDue { task }),
            Action::DrainFor(grace) => self.after_drain(grace, Event::DrainFinished),
            Action::KillAfter { task, run, delay } => self.after_drain(delay, Event::KillDue { task, run }),
            Action::Kill { task } => self.kill(task),
            Action::LimitRunTime(left) => self.schedule(left, Event::RunTimeExpired),
            Action::Resize { task } => self.resize(task),
            Action::ReleaseVolumes => self.release_volumes(),
            Action::TearDown => self.tear_down(),
        }
    }

    fn schedule(&mut self, delay: Duration, event: Event) -> Option<Event> {
        self.background(async move {
            sleep(delay).await;
            Message::Event(event)
        });
        None
    }

    /// Like [`Self::schedule`], but then also waits for the HTTP connections of draining instances.
    fn after_drain(&mut self, delay: Duration, event: Event) -> Option<Event> {
        let (data_path, alloc) = (Arc::clone(&self.context.data_path), self.machine.alloc().id);
        self.background(async move {
            sleep(delay).await;
            if let Err(error) = data_path.drain_connections(alloc, delay).await {
                tracing::warn!(error = one_line(&error), "failed to wait for connections to drain; stopping anyway");
            }
            Message::Event(event)
        });
        None
    }

    /// Runs work in the background, in the current span.
    fn spawn(&mut self, work: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.work.spawn(work.in_current_span())
    }

    /// Like [`Self::spawn`], and delivers the result to the runner.
    fn background(&mut self, work: impl Future<Output = Message> + Send + 'static) -> AbortHandle {
        let outbox = self.outbox.clone();
        self.spawn(async move {
            let message = work.await;
            outbox.send(message).await;
        })
    }

    /// The span for work on one task. Enter it while spawning that work.
    fn task_span(&self, task: &str) -> Span {
        tracing::error_span!(parent: &self.span, "task_runner", task = %task)
    }

    /// Aborts background work when its task ends.
    fn abort_at_end(&mut self, task: &str, work: AbortHandle) {
        self.task_work.entry(task.to_owned()).or_default().push(work);
    }

    /// All tasks of the allocation, for events that go into the history of each.
    fn all_tasks(&self) -> Vec<String> {
        let tasks = self.machine.alloc().task_group().into_iter().flat_map(|group| &group.tasks);
        tasks.map(|task| task.name.clone()).collect()
    }

    fn sync_checks(&mut self) {
        let ipv6_prefix = self.context.sources.routing.borrow().as_ref().and_then(|routing| routing.ipv6_prefix);
        let (node, alloc, address) = (self.context.node(), self.machine.alloc(), self.network.address);
        // A script check needs its own task to run; other checks of the group do not wait for it.
        let has_task = |plan: &CheckPlan| plan.task.as_ref().is_none_or(|task| self.handles.contains_key(task));
        let desired = self.machine.desired_checks().into_iter().filter(has_task);
        let desired = desired.map(|plan| plan.interpolated(&node, alloc, address).with_ipv6_prefix(ipv6_prefix));
        let desired: BTreeMap<_, _> = desired.map(|plan| (plan.id.clone(), plan)).collect();
        self.checks.retain(|id, running| desired.get(id) == Some(&running.plan));
        for (id, plan) in desired {
            if !self.checks.contains_key(&id) {
                let stagger = self.jitter.fraction();
                let scripts = plan.task.as_ref().and_then(|task| self.handles.get(task)).cloned();
                let (last_health, results) = (self.machine.health(&id), self.check_results_tx.clone());
                let check = self.context.checks.watch(plan, last_health, scripts, stagger, results);
                self.checks.insert(id, check);
            }
        }
    }

    async fn on_check(&mut self, result: CheckResult) {
        let current = self.checks.get(&result.id).is_some_and(|check| check.run == result.run);
        if current {
            let CheckResult { id, outcome: verdict, .. } = result;
            self.apply(Event::Checked { id, health: verdict.health, output: verdict.output }).await;
        }
    }

    fn directories(&self, task: &str) -> Directories {
        Directories::under(&self.context.data_dir.alloc(self.machine.alloc().id), task)
    }
}

/// Returns a function that adds events to the history of these tasks, for background work.
fn event_emitter(
    outbox: &Outbox,
    tasks: Vec<String>,
) -> impl Fn(EventMessage) -> BoxFuture<'static, ()> + Send + Sync + use<> {
    let outbox = outbox.clone();
    move |(kind, message)| {
        let (outbox, tasks) = (outbox.clone(), tasks.clone());
        Box::pin(async move {
            for task in tasks {
                outbox.send(Message::Event(Event::Notice { task, kind, message: message.clone() })).await;
            }
        })
    }
}

fn task_of<'a>(alloc: &'a Allocation, name: &str) -> Option<&'a Task> {
    alloc.task_group()?.tasks.iter().find(|task| task.name == name)
}

/// A panic in background work.
#[derive(Debug, thiserror::Error)]
#[error("internal error: {0}; please report this as a bug")]
pub struct Panicked(String);

/// Runs background work and returns a panic as an error.
pub async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T, Panicked> {
    let result = AssertUnwindSafe(work).catch_unwind().await;
    result.map_err(|panic| {
        let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
        Panicked(text.unwrap_or("see the agent's log").to_owned())
    })
}
