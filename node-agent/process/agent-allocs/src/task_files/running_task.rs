//! What a `change_mode` does to a running task. Restarts, signals and scripts all wait for their turn, which the
//! allocation's state machine decides.

use super::{Sources, TaskInputs};
use crate::EventMessage;
use agent_core::cluster::ServerClient;
use agent_core::util::clock::{self, human};
use agent_core::util::task_exec::{self, ExecError, ExecResult};
use drivers::TaskHandle;
use model::{OnNewToken, PendingRestart, RestartKind, Task, Timestamp};
use parking_lot::Mutex;
use std::future::Future;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;
use usertext::one_line;

/// How long an agent that has just started waits for the servers, which coordinate reloads.
const FIRST_SESSION_WAIT: Duration = Duration::from_secs(60);

/// What the watch of a task's files tells the allocation's runner.
pub enum WatchEvent {
    RestartWanted(PendingRestart),
    Reloaded,
}

/// Tells a task of a changed file without restarting it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reload {
    /// `cause` begins the message in the task's history.
    Signal {
        signal: String,
        cause: String,
    },
    Script {
        argv: Vec<String>,
        timeout: Duration,
        restarts_on_error: bool,
    },
}

pub(super) struct RunningTask {
    handle: TaskHandle,
    alloc: model::AllocId,
    pauses: crate::host_volumes::Pauses,
    cluster: Option<ServerClient>,
    first_session_wait: Duration,
    events: mpsc::UnboundedSender<WatchEvent>,
    /// The reloads that wait for their turn, or are being performed.
    unfinished: Mutex<Vec<Reload>>,
    finished: Notify,
}

impl RunningTask {
    pub(super) fn new(
        inputs: &TaskInputs,
        sources: &Sources,
        handle: TaskHandle,
        events: mpsc::UnboundedSender<WatchEvent>,
    ) -> Self {
        let first_session_wait = if inputs.alloc.is_gated() { FIRST_SESSION_WAIT } else { Duration::ZERO };
        let cluster = sources.cluster.clone();
        Self {
            handle,
            alloc: inputs.alloc.id,
            pauses: inputs.pauses.clone(),
            cluster,
            first_session_wait,
            events,
            unfinished: Mutex::default(),
            finished: Notify::new(),
        }
    }

    /// `expires_in` is the time for which the secret that the task now holds stays valid, if it expires. The restart
    /// waits for half of that at most.
    pub(super) fn ask_for_restart(&self, reason: String, expires_in: Option<Duration>) {
        self.ask(RestartKind::Task, reason, expires_in);
    }

    /// Like [`Self::ask_for_restart`]. It does not wait for the turn, so the files stay up to date meanwhile.
    pub(super) async fn ask_for_reload<T: Future<Output = ()>>(
        &self,
        reload: Reload,
        expires_in: Option<Duration>,
        emit: &impl Fn(EventMessage) -> T,
    ) {
        if !self.do_servers_coordinate().await {
            return self.perform(&reload, emit).await;
        }
        let reason = match &reload {
            Reload::Signal { signal, cause } => format!("{cause}: the task needs {signal}"),
            Reload::Script { argv, .. } => format!("Template re-rendered: {} has to run", argv[0]),
        };
        // The first one may be in progress, and may have read the file before this change.
        let mut unfinished = self.unfinished.lock();
        if !unfinished.iter().skip(1).any(|known| *known == reload) {
            unfinished.push(reload);
        }
        self.ask(RestartKind::Reload, reason, expires_in);
    }

    /// Performs the waiting reloads at each of their turns.
    pub(super) async fn reload_in_turn<T: Future<Output = ()>>(
        &self,
        task: &Task,
        mut turns: mpsc::UnboundedReceiver<()>,
        emit: &impl Fn(EventMessage) -> T,
    ) {
        let mut is_first_turn = true;
        while turns.recv().await.is_some() {
            let mut due = self.unfinished.lock().clone();
            let count = due.len();
            if std::mem::take(&mut is_first_turn) && due.is_empty() {
                // An earlier run of the agent has asked. Templates ask again by themselves, but tokens do not.
                due = token_signals(task);
            }
            for (position, reload) in due.iter().enumerate() {
                if !due[..position].contains(reload) {
                    self.perform(reload, emit).await;
                }
            }
            self.unfinished.lock().drain(..count);
            self.finished.notify_one();
            let _ = self.events.send(WatchEvent::Reloaded);
        }
    }

    /// Resolves when no reload is left to perform.
    pub(super) async fn reloaded(&self) {
        while !self.unfinished.lock().is_empty() {
            self.finished.notified().await;
        }
    }

    fn ask(&self, kind: RestartKind, reason: String, expires_in: Option<Duration>) {
        let deadline = expires_in.map_or(Timestamp::NEVER, |time| clock::now().plus(time / 2));
        // This fails only if the task has ended.
        let _ = self.events.send(WatchEvent::RestartWanted(PendingRestart { kind, reason, deadline }));
    }

    async fn do_servers_coordinate(&self) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        timeout(self.first_session_wait, cluster.has_had_session()).await.unwrap_or(false)
    }

    pub(super) async fn perform<T: Future<Output = ()>>(&self, reload: &Reload, emit: &impl Fn(EventMessage) -> T) {
        let awake = self.pauses.keep_awake(self.alloc);
        awake.resumed().await;
        match reload {
            Reload::Signal { signal, cause } => {
                let message = match self.handle.signal(signal).await {
                    Ok(()) => format!("{cause}: the task was sent {signal}"),
                    Err(error) => format!("{cause}, but sending {signal} failed: {}", one_line(&error)),
                };
                emit(("Signaling", message)).await;
            }
            Reload::Script { argv, timeout, restarts_on_error } => {
                let Err(error) = run_script(&self.handle, argv, *timeout).await else {
                    return emit(("Template", format!("Template re-rendered: ran {}", argv[0]))).await;
                };
                let message =
                    format!("Template re-rendered, but its change_script {} failed: {}", argv[0], one_line(&error));
                emit(("Template", message.clone())).await;
                if *restarts_on_error {
                    self.ask_for_restart(message, None);
                }
            }
        }
    }
}

/// The signals with which the task is told of new tokens.
fn token_signals(task: &Task) -> Vec<Reload> {
    let of_identities = task.identities.iter().map(|identity| &identity.on_change);
    let modes = of_identities.chain(task.vault.iter().map(|vault| &vault.on_change));
    let signal = |mode: &OnNewToken| match mode {
        OnNewToken::Signal(signal) => Some(Reload::Signal { signal: signal.clone(), cause: "New token".to_owned() }),
        OnNewToken::Noop | OnNewToken::Restart => None,
    };
    modes.filter_map(signal).collect()
}

#[derive(Debug, thiserror::Error)]
enum ScriptError {
    #[error("exit code {code}: {output}")]
    Failed { code: i32, output: String },
    #[error(transparent)]
    Exec(#[from] ExecError),
    #[error("timed out after {}", human(*.0))]
    Timeout(Duration),
}

async fn run_script(handle: &TaskHandle, argv: &[String], limit: Duration) -> Result<(), ScriptError> {
    let result = timeout(limit, task_exec::run(handle, argv)).await;
    match result.map_err(|_| ScriptError::Timeout(limit))?? {
        ExecResult { code: 0, .. } => Ok(()),
        ExecResult { code, output } => Err(ScriptError::Failed { code, output }),
    }
}
