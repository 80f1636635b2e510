//! Runs one allocation: feeds events into its state machine and performs the resulting actions.
//!
//! ```text
//!  manager --RunnerCommand--+                         +--> Report --> manager
//!  checks ----CheckResult---+--> Event --> machine ---+
//!  background work -Message-+                         +--> Action --> background work
//! ```
//!
//! The runner is one task and handles one input at a time. Whatever may take long, such as a download or a delay, runs
//! as background work and sends its result back, so that the runner can always react to a stop.
//!
//! If the agent ends or is killed, the runner ends but not what it started: supervisors, namespaces and maps stay, and
//! the next run of the agent adopts them.
//!
//! In the order of an allocation's life, the modules are `adopt`, `setup` (with `network`), `start` (with `launch`),
//! `watch` (with `observe`), `stop` and `teardown`. `requests` and `stats` answer the API.

mod adopt;
mod background;
mod checks;
mod container_network;
mod keep_alive;
mod launch;
mod launch_limiter;
mod network;
mod observe;
mod pre_stop;
mod reports;
mod requests;
mod setup;
mod start;
mod stats;
mod stop;
mod teardown;
mod volumes;
mod watch;

pub use background::catch_panic;
pub use launch::task_inputs;
pub use launch_limiter::LaunchLimiter;
pub use reports::Report;
pub use requests::{ActionResult, AllocAction, AllocRequest};
pub use stats::TaskUsage;

use crate::AllocContext;
use crate::state_machine::{Action, AllocStateMachine, Event, Expected, TaskEnd};
use crate::usage::CpuMeter;
use agent_core::checks::{CheckResult, RunningCheck};
use agent_core::datapath::AllocNetwork;
use agent_core::util::clock::now;
use agent_core::util::random::Jitter;
use background::{Message, Outbox};
use drivers::{Directories, TaskHandle};
use model::{Allocation, DesiredStatus, Task, TaskEvent};
use reports::Reporter;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use stop::KillProgress;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tracing::Span;

/// The pause before a supervisor that did not answer is asked again.
const SUPERVISOR_RETRY: Duration = Duration::from_millis(500);

/// After a reboot, each runner holds one of these until it is on disk which of its tasks were lost. Nothing is ever
/// sent: the manager waits for the channel to close, which happens when the last guard is dropped.
pub type RestoreGuard = mpsc::Sender<Infallible>;

/// During a shutdown of the machine, each runner holds one of these until none of its tasks runs any more. It works
/// like [`RestoreGuard`].
pub type ShutdownGuard = mpsc::Sender<Infallible>;

/// What the manager sends to a runner.
pub enum RunnerCommand {
    /// The setup may begin, because nothing that excludes the allocation runs on the node.
    Admit,
    /// The setup has to wait for the end of another allocation.
    Blocked { message: String },
    /// The servers have changed the allocation.
    Update(Box<Allocation>),
    /// A client of the API wants something from the allocation.
    Request(Box<AllocRequest>),
    /// The restarts that wait for a permit have to begin without one.
    RestartOverdue { reason: &'static str },
    /// The allocation uses `mb` megabytes, more than its disk limit.
    DiskExceeded { mb: u64 },
    /// The machine is shutting down.
    ShutDown(ShutdownGuard),
}

/// The span of an allocation's log lines. Its level is `error`, so that it is present at every log level.
pub fn span(alloc: &Allocation) -> Span {
    tracing::error_span!("alloc_runner", alloc = %alloc.id, job = %alloc.job.id)
}

/// Returns the future that runs the allocation, and the sender for its commands. Dropping the future leaves everything
/// that it has started as it is.
pub fn new(
    context: Arc<AllocContext>,
    machine: AllocStateMachine,
    reports: mpsc::Sender<Report>,
    contact: tokio::sync::watch::Receiver<crate::ServerContact>,
    restore_guard: Option<RestoreGuard>,
    span: Span,
) -> (impl Future<Output = ()> + Send + 'static, mpsc::UnboundedSender<RunnerCommand>) {
    let (commands_tx, commands) = mpsc::unbounded_channel();
    let (outbox, inbox) = background::channel();
    let (check_results_tx, check_results) = mpsc::channel(64);
    let jitter = context.jitter.fork(machine.alloc().id.0.as_u128());
    let runner = Box::new(Runner {
        span,
        context,
        machine,
        jitter,
        reporter: Reporter::new(reports),
        contact,
        restore_guard,
        shutdown_guard: None,
        commands,
        inbox,
        outbox,
        work: JoinSet::new(),
        setup: None,
        network: AllocNetwork::default(),
        network_state: NetworkState::Pending,
        handles: BTreeMap::new(),
        starting: BTreeMap::new(),
        unresponsive: BTreeSet::new(),
        kill_pending: BTreeSet::new(),
        resize_pending: BTreeSet::new(),
        task_work: BTreeMap::new(),
        reload_turns: BTreeMap::new(),
        cpu_meters: BTreeMap::new(),
        service_ports: tokio::sync::watch::Sender::default(),
        checks: BTreeMap::new(),
        check_results,
        check_results_tx,
    });
    (runner.run(), commands_tx)
}

struct Runner {
    /// The span from [`span()`], which is the parent of the tasks' spans.
    span: Span,
    context: Arc<AllocContext>,
    machine: AllocStateMachine,
    jitter: Jitter,

    // The connection to the manager.
    reporter: Reporter,
    contact: tokio::sync::watch::Receiver<crate::ServerContact>,
    restore_guard: Option<RestoreGuard>,
    shutdown_guard: Option<ShutdownGuard>,
    commands: mpsc::UnboundedReceiver<RunnerCommand>,

    // Background work, which is aborted when the runner is dropped.
    inbox: mpsc::Receiver<Box<Message>>,
    outbox: Outbox,
    work: JoinSet<()>,

    // The allocation's environment.
    /// The background work that prepares volumes, directories and network.
    setup: Option<AbortHandle>,
    /// Empty until the setup is done.
    network: AllocNetwork,
    network_state: NetworkState,

    // The tasks, by name. One that may have a process is in `handles`, `starting` or `unresponsive`, or else it is
    // in `kill_pending` because its start was canceled.
    /// The tasks whose supervisors are being watched.
    handles: BTreeMap<String, TaskHandle>,
    /// The tasks that are being launched. Dropping the sender cancels the launch.
    starting: BTreeMap<String, oneshot::Sender<()>>,
    /// The tasks whose supervisors have not answered yet.
    unresponsive: BTreeSet<String>,
    /// The tasks to kill as soon as they are found or started.
    kill_pending: BTreeSet<String>,
    /// The tasks whose resource limits changed at a time when they could not be applied.
    resize_pending: BTreeSet<String>,
    /// The background work that ends with a task: following its templates, serving its API socket, probing it if it is
    /// a CSI plugin, and delivering its kill request.
    task_work: BTreeMap<String, Vec<AbortHandle>>,
    /// Tells the watch of a task's files that its reloads may begin.
    reload_turns: BTreeMap<String, mpsc::UnboundedSender<()>>,
    cpu_meters: BTreeMap<String, CpuMeter>,
    /// The ports at which the observers look for listeners.
    service_ports: tokio::sync::watch::Sender<observe::ServicePorts>,

    // The health checks, by ID.
    checks: BTreeMap<String, RunningCheck>,
    check_results: mpsc::Receiver<Box<CheckResult>>,
    check_results_tx: mpsc::Sender<Box<CheckResult>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum NetworkState {
    /// The setup has not finished. Adopted tasks may be running nevertheless.
    Pending,
    Ready,
    /// The teardown has begun.
    Removing,
}

impl Runner {
    /// Runs the allocation to its end.
    ///
    /// A node may have a thousand runners, most of them idle. The futures of the handlers are large, so they are boxed
    /// and take memory only while they run.
    async fn run(mut self: Box<Self>) {
        Box::pin(self.begin()).await;
        loop {
            tokio::select! {
                Some(command) = self.commands.recv() => Box::pin(self.on_command(command)).await,
                Some(result) = self.check_results.recv() => Box::pin(self.on_check_result(*result)).await,
                // Results arrive as messages, so finished work only has to be removed from the set.
                Some(finished) = self.work.join_next() => background::log_if_panicked(finished),
                Some(message) = self.inbox.recv() => {
                    if matches!(*message, Message::TornDown) {
                        return;
                    }
                    Box::pin(self.on_message(*message)).await;
                }
            }
        }
    }

    /// Gets the allocation going, whether it is new or was left by an earlier run of the agent.
    async fn begin(&mut self) {
        self.publish().await;

        // Look for existing processes first, so that no task is started twice.
        self.adopt_tasks().await;
        self.release_restore_guard().await;

        if self.machine.only_holds_volumes() {
            // This needs no setup, which would mount the volumes that have to be released.
            let actions = self.machine.resume(now());
            self.perform_all(actions).await;
        }

        // The state machine acts on a stop only when it is told of one, and this one arrived before the runner existed.
        if self.machine.alloc().desired == DesiredStatus::Stop {
            let alloc = Box::new(self.machine.alloc().clone());
            self.apply(Event::Updated(alloc)).await;
        }
    }

    async fn on_command(&mut self, command: RunnerCommand) {
        match command {
            RunnerCommand::Admit => self.start_setup(),
            RunnerCommand::Blocked { message } => {
                for task in tasks_of(self.machine.alloc()).to_vec() {
                    let message = message.clone();
                    self.apply(Event::Notice { task: task.name, kind: TaskEvent::BLOCKED, message }).await;
                }
            }
            RunnerCommand::Update(alloc) => {
                let awaits_probes =
                    alloc.has_unconfirmed_update && alloc.job.version != self.machine.alloc().job.version;
                self.apply(Event::Updated(alloc)).await;
                if awaits_probes {
                    self.repeat_healthchecks();
                }
                // During the teardown, a change of the job must not bring the allocation back into the service mesh.
                if self.network_state == NetworkState::Ready {
                    self.context.service_mesh.update(self.machine.alloc(), &self.network);
                    self.observe_now();
                }
            }
            RunnerCommand::Request(request) => self.on_request(*request).await,
            RunnerCommand::RestartOverdue { reason } => self.apply(Event::RestartOverdue { reason }).await,
            RunnerCommand::DiskExceeded { mb } => self.apply(Event::DiskExceeded { mb }).await,
            RunnerCommand::ShutDown(guard) => {
                self.shutdown_guard = Some(guard);
                self.apply(Event::ShutDown).await;
            }
        }
    }

    async fn on_message(&mut self, message: Message) {
        match message {
            Message::Event(event) => self.apply(event).await,
            Message::SetupDone(network) => self.on_setup_done(network).await,
            Message::Launched { task, result } => self.on_launched(task, result).await,
            Message::Ended { task, end } => self.on_task_ended(task, end).await,
            Message::Searched { task, result } => self.on_searched(task, Expected::Running, result).await,
            // `run` returns instead of passing this on.
            Message::TornDown => {}
        }
    }

    /// Feeds an event into the state machine and performs everything that follows from it.
    async fn apply(&mut self, event: Event) {
        let actions = self.decide(event);
        self.perform_all(actions).await;
    }

    /// Feeds an event into the state machine and returns its actions.
    fn decide(&mut self, event: Event) -> Vec<Action> {
        tracing::debug!(event = event.name(), "handling event");
        let failure = event.failure().map(|(task, reason)| (task.to_owned(), reason.to_owned()));
        let jitter = self.jitter.fraction();
        self.machine.set_drain_grace(self.context.current_drain_grace());
        self.machine.set_contact(*self.contact.borrow());
        let actions = self.machine.on_event(now(), jitter, event);

        // Only now is it known whether the task failed by itself, and what will happen to it.
        if let Some((task, reason)) = failure
            && let Some(consequence) = self.machine.failure_consequence(&task)
        {
            tracing::warn!(task, reason, consequence, "task failed");
        }
        actions
    }

    /// Reports the new state, performs the actions, and adjusts the health checks to the result.
    async fn perform_all(&mut self, actions: Vec<Action>) {
        self.publish().await;

        let mut queue = VecDeque::from(actions);
        while let Some(action) = queue.pop_front() {
            tracing::info!(task = action.task(), "{action}");
            if let Some(event) = self.perform(action) {
                queue.extend(self.decide(event));
                self.publish().await;
            }
        }

        self.sync_checks();
        if self.machine.is_ready_for_shutdown() {
            self.shutdown_guard = None;
        }
    }

    /// Begins an action. Its result usually arrives later, as a message. If the result is known at once, it is
    /// returned.
    fn perform(&mut self, action: Action) -> Option<Event> {
        match action {
            Action::Start { task } => self.start_task(task),
            Action::RestartAfter { task, delay } => self.send_after(delay, Event::RestartDue { task }),
            Action::DrainFor(delay) => self.send_after_drain(delay, Event::DrainFinished),
            Action::KillAfter { task, run, delay } => self.send_after_drain(delay, Event::KillDue { task, run }),
            Action::Kill { task } => match self.kill_task(&task) {
                KillProgress::Requested | KillProgress::Deferred => {}
                KillProgress::NotRunning => {
                    return Some(Event::Ended { task, end: TaskEnd::failure("the task was not running") });
                }
            },
            Action::LimitRunTime(remaining) => self.send_after(remaining, Event::RunTimeExpired),
            Action::Reload { task } => self.reload_task(task),
            Action::Resize { task } => self.resize_task(task),
            Action::ReleaseVolumes => self.release_volumes(),
            Action::TearDown => self.tear_down(),
        }
        None
    }

    /// Sends a report to the manager if the state has changed.
    async fn publish(&mut self) {
        self.reporter.publish(self.machine.report(), self.machine.local_state()).await;
    }

    /// The span for work on one task. Background work inherits it if it is entered while the work is spawned.
    fn task_span(&self, task: &str) -> Span {
        tracing::error_span!(parent: &self.span, "task_runner", task = %task)
    }

    fn task_directories(&self, task: &str) -> Directories {
        Directories::under(&self.context.data_dir.alloc(self.machine.alloc().id), task)
    }
}

/// The tasks as the allocation's job defines them.
fn tasks_of(alloc: &Allocation) -> &[Task] {
    alloc.task_group().map_or(&[], |group| &group.tasks)
}

fn task_of<'a>(alloc: &'a Allocation, name: &str) -> Option<&'a Task> {
    tasks_of(alloc).iter().find(|task| task.name == name)
}
