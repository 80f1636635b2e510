//! The running agent: starts the subsystems, connects them, and handles signals, reloads and shutdown.

mod enrollment;
mod error;
mod listen;
mod mode;
mod mode_check;
mod readiness;
mod start;
mod watchers;

pub use error::AgentError;

use crate::lifecycle::{self, Lifecycle};
use crate::purge;
use agent_allocs::Allocs;
use agent_core::cluster::session::RegistrationRefused;
use agent_core::config::{AgentConfig, AgentMode};
use agent_core::datapath::DataPath;
use agent_core::node::description::NodeDescription;
use agent_daemons::{ingress, resolver, service_mesh};
use agent_http::{ApiState, Reloader};
use futures::future::LocalBoxFuture;
use std::ffi::OsString;
use std::os::unix::net::UnixDatagram;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tracing::{Instrument, Span};

/// How long an agent waits for a server to accept it, and for its DNS, before it reports readiness anyway.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the answer to a request to leave to reach its client.
const LEAVE_GRACE: Duration = Duration::from_millis(100);

/// Why an agent is to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// As on SIGTERM.
    Terminate,
    /// As on SIGINT.
    Interrupt,
    /// Another agent takes over, so the node is not drained.
    Restart,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    Stopped,
    /// The node has left the cluster on a request to its API.
    Left,
}

/// Runs a helper daemon if the process was started as one. Call this in `main`, before any thread exists.
pub fn hidden_main(args: impl IntoIterator<Item = OsString> + Clone) -> Option<ExitCode> {
    if args.clone().into_iter().nth(1).is_some_and(|command| command == volume_backup::worker::COMMAND) {
        return Some(volume_backup::worker::main());
    }
    [resolver::DAEMON, ingress::DAEMON, service_mesh::DAEMON].iter().find_map(|daemon| daemon.hidden_main(args.clone()))
}

/// Runs the agent until SIGTERM or SIGINT, or until it has [failed](Agent::failed). Tasks and the data path keep
/// running, unless the machine shuts down.
///
/// Configurations received from `reloads` are applied as far as that is possible without a restart. `reloader` receives
/// the API's requests to read the files again.
///
/// Calls `ready` when a server has accepted this node and its DNS answers, or after a timeout: the node then runs on its stored state.
pub async fn run(
    config: AgentConfig,
    reloads: mpsc::Receiver<AgentConfig>,
    reloader: Reloader,
    ready: impl Fn(),
) -> Result<(), AgentError> {
    let span = node_span(&config);
    run_until_signal(config, reloads, reloader, ready).instrument(span).await
}

async fn run_until_signal(
    config: AgentConfig,
    reloads: mpsc::Receiver<AgentConfig>,
    reloader: Reloader,
    ready: impl Fn(),
) -> Result<(), AgentError> {
    let mut terminate = signal(SignalKind::terminate()).map_err(AgentError::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(AgentError::Signals)?;
    let mut next_signal = async || {
        tokio::select! {
            _ = terminate.recv() => Stop::Terminate,
            _ = interrupt.recv() => Stop::Interrupt,
        }
    };
    let mut agent = tokio::select! {
        agent = Agent::start(config, Some(reloader)) => agent?,
        _ = next_signal() => return Ok(()),
    };
    agent.serve_apis();
    let (stop_tx, stop) = oneshot::channel();
    let second_signal = async {
        let _ = stop_tx.send(next_signal().await);
        next_signal().await;
    };
    tokio::select! {
        ended = agent.serve(reloads, async { stop.await.unwrap_or(Stop::Restart) }, ready) => ended.map(drop),
        () = second_signal => Ok(()),
    }
}

/// The root span of the agent's log lines. Like the spans of allocations and tasks, it has level `ERROR`, so that it is
/// enabled at every log level.
fn node_span(config: &AgentConfig) -> Span {
    tracing::error_span!(parent: None, "agent", node = %config.name)
}

/// A running agent. Dropping it stops only the agent's own work; tasks and the data path keep running.
pub struct Agent {
    /// With the mode resolved.
    config: AgentConfig,
    requested_mode: AgentMode,
    description: Arc<NodeDescription>,
    data_path: Arc<dyn DataPath>,
    allocs: Allocs,
    api: ApiState,
    refusal: oneshot::Receiver<RegistrationRefused>,
    work: JoinSet<()>,
    /// The listeners that are open, and not served yet.
    unserved: Vec<(http_util::Listener, axum::Router)>,
    /// The first makes [`purge::purge_node`] refuse this node; the second keeps other agents in mode `auto` from
    /// attaching a data path. `None` if another process holds the claim.
    _claims: (Option<Arc<UnixDatagram>>, Option<UnixDatagram>),
}

impl Agent {
    /// The state for the routes of [`crate::router`].
    pub fn handle(&self) -> ApiState {
        self.api.clone()
    }

    /// Resolves when a server has accepted this node, and its DNS answers for the cluster's names.
    pub fn answering(&self) -> impl Future<Output = ()> + use<> {
        readiness::answering(
            self.api.session.clone(),
            self.config.dns.addresses().next(),
            &self.config.dns.options.domain,
        )
    }

    /// Never [`AgentMode::Auto`].
    pub fn mode(&self) -> AgentMode {
        self.config.mode
    }

    /// Runs the agent until `stop` resolves, the node has left, or the agent has [failed](Agent::failed). Dropping the
    /// future cuts a drain short. The other arguments are those of [`run`].
    pub async fn serve(
        self,
        reloads: mpsc::Receiver<AgentConfig>,
        stop: impl Future<Output = Stop>,
        ready: impl FnOnce(),
    ) -> Result<Ended, AgentError> {
        self.serve_boxed(reloads, Box::pin(stop), Box::new(ready)).await
    }

    /// Has no type parameters, so that the future is compiled once, in this crate.
    fn serve_boxed<'a>(
        self,
        reloads: mpsc::Receiver<AgentConfig>,
        stop: LocalBoxFuture<'a, Stop>,
        ready: Box<dyn FnOnce() + 'a>,
    ) -> LocalBoxFuture<'a, Result<Ended, AgentError>> {
        let span = node_span(&self.config);
        Box::pin(self.serve_until(reloads, stop, ready).instrument(span))
    }

    async fn serve_until(
        mut self,
        mut reloads: mpsc::Receiver<AgentConfig>,
        stop: impl Future<Output = Stop>,
        ready: impl FnOnce(),
    ) -> Result<Ended, AgentError> {
        let api = self.handle();
        let answering = self.answering();
        let mut report_ready = std::pin::pin!(async {
            let has_no_servers = api.server_names.borrow().is_empty() && api.session.borrow().servers.is_empty();
            if !has_no_servers {
                let _ = tokio::time::timeout(READY_TIMEOUT, answering).await;
            }
            ready();
            std::future::pending::<()>().await
        });
        let servers = api.servers.clone();
        let session = api.session.clone();
        let lifecycle = Lifecycle::new(self.config.lifecycle.clone(), servers, session, &self.config.data_dir);
        let mut follow_notices = std::pin::pin!(lifecycle.run());
        let mut stop = std::pin::pin!(stop);
        let stop = loop {
            tokio::select! {
                () = &mut report_ready => {}
                never = &mut follow_notices => match never {},
                stop = &mut stop => break Some(stop),
                () = api.has_left.notified() => break None,
                error = self.failed() => return Err(error),
                Some(config) = reloads.recv() => self.reload(config),
            }
        };
        let leave_on = self.config.lifecycle.leave_on;
        match stop {
            Some(Stop::Terminate) => self.wind_down(&lifecycle, leave_on.terminate).await,
            Some(Stop::Interrupt) => self.wind_down(&lifecycle, leave_on.interrupt).await,
            Some(Stop::Restart) => {}
            None => {
                api.announcer.hand_over().await;
                tokio::time::sleep(LEAVE_GRACE).await;
            }
        }
        self.api.avoidance.flush().await;
        Ok(stop.map_or(Ended::Left, |_| Ended::Stopped))
    }

    /// Drains the node if it `leaves` or the machine shuts down, and stops its tasks in the latter case.
    async fn wind_down(&mut self, lifecycle: &Lifecycle, leaves: bool) {
        if !self.config.mode.runs_tasks() {
            if leaves {
                agent_http::deregister(&self.api).await;
            }
            return;
        }
        let is_host_shutting_down = lifecycle::is_host_shutting_down("systemctl").await;
        if leaves || is_host_shutting_down {
            self.api.announcer.hand_over().await;
            lifecycle.drain_for_shutdown().await;
        }
        if is_host_shutting_down {
            tracing::info!("the machine is shutting down; deregistering services and stopping tasks");
            self.allocs.shut_down().await;
        } else {
            tracing::info!("agent exiting; tasks and the data path keep running");
        }
    }

    fn reload(&self, config: AgentConfig) {
        let mode = if config.mode == self.requested_mode { self.config.mode } else { config.mode };
        let config = mode::with_mode(config, mode);
        if let Err(error) = self.api.registry.define(&config.consul) {
            tracing::error!(%error, "failed to reload services and checks; keeping the earlier ones");
        }
        let needing_restart = self.description.reload(config);
        watchers::limit_tasks(&self.description.node());
        tracing::info!("reloaded the configuration");
        if !needing_restart.is_empty() {
            tracing::warn!(keys = needing_restart.join(", "), "changed settings take effect only after a restart");
        }
    }

    /// Resolves if the agent cannot continue: the data path could not be attached or has failed, a server refused the
    /// first registration, or a subsystem has panicked. The next start adopts what is running.
    pub async fn failed(&mut self) -> AgentError {
        if let Err(error) = self.data_path.attached().await {
            let hint = purge::other_nodes_hint(&self.config.data_path.pin_root, Some(self.description.node().id));
            return AgentError::DataPathAttach { error, hint };
        }
        tokio::select! {
            // Once the session was accepted, its end of the channel lives as long as the agent.
            Ok(refused) = &mut self.refusal => refused.into(),
            panic = panic_in(&mut self.work) => AgentError::Panicked(panic),
            () = self.allocs.ended() => AgentError::Panicked("the allocation manager has exited".to_owned()),
            error = self.data_path.failed() => AgentError::DataPathFailed(error),
        }
    }
}

/// Waits until one of the tasks has panicked, and returns the message.
async fn panic_in(work: &mut JoinSet<()>) -> String {
    while let Some(ended) = work.join_next().await {
        if let Err(error) = ended
            && error.is_panic()
        {
            return error.to_string();
        }
    }
    std::future::pending().await
}
