//! The running agent: starts the subsystems, connects them, and handles signals, reloads and shutdown.

mod error;
mod start;
mod watchers;

pub use error::AgentError;

use crate::allocs::Allocs;
use crate::cluster::SessionStatus;
use crate::cluster::session::RegistrationRefused;
use crate::config::AgentConfig;
use crate::daemons::{ingress, resolver, service_mesh};
use crate::datapath::DataPath;
use crate::http::{self, ApiState, Reloader};
use crate::lifecycle::{self, Lifecycle};
use crate::node::description::NodeDescription;
use crate::purge;
use axum::Router;
use http_util::{ConnectionLimiter, Listener, TlsFiles};
use std::ffi::OsString;
use std::os::unix::net::UnixDatagram;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::{Instrument, Span};

/// How long an agent waits for a server to accept it before it reports readiness anyway.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a helper daemon if the process was started as one. Call this in `main`, before any thread exists.
pub fn hidden_main(args: impl IntoIterator<Item = OsString> + Clone) -> Option<ExitCode> {
    [resolver::DAEMON, ingress::DAEMON, service_mesh::DAEMON].iter().find_map(|daemon| daemon.hidden_main(args.clone()))
}

/// Runs the agent until SIGTERM or SIGINT, or until it has [failed](Agent::failed). Tasks and the data path keep
/// running, unless the machine shuts down.
///
/// Configurations received from `reloads` are applied as far as that is possible without a restart. `reloader` receives
/// the API's requests to read the files again.
///
/// Calls `ready` when a server has accepted this node, or after a timeout: the node then runs on its stored state.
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
    mut reloads: mpsc::Receiver<AgentConfig>,
    reloader: Reloader,
    ready: impl Fn(),
) -> Result<(), AgentError> {
    let mut terminate = signal(SignalKind::terminate()).map_err(AgentError::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(AgentError::Signals)?;
    let start = async { Agent::start(lifecycle::with_join_token(config).await?, Some(reloader)).await };
    let mut agent = tokio::select! {
        agent = start => agent?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    agent.listen().await?;
    let first_session = accepted(agent.api.session.clone());
    let mut report_ready = std::pin::pin!(async {
        first_session.await;
        ready();
        std::future::pending::<()>().await
    });
    let leave_on = agent.config.lifecycle.leave_on;
    let (servers, session) = (agent.api.servers.clone(), agent.api.session.clone());
    let lifecycle = Lifecycle::new(agent.config.lifecycle.clone(), servers, session, &agent.config.data_dir);
    let mut follow_notices = std::pin::pin!(lifecycle.run());
    let leaves = loop {
        tokio::select! {
            () = &mut report_ready => {}
            never = &mut follow_notices => match never {},
            _ = terminate.recv() => break leave_on.terminate,
            _ = interrupt.recv() => break leave_on.interrupt,
            error = agent.failed() => return Err(error),
            Some(config) = reloads.recv() => agent.reload(config),
        }
    };
    let is_host_shutting_down = lifecycle::is_host_shutting_down("systemctl").await;
    if leaves || is_host_shutting_down {
        tokio::select! {
            () = lifecycle.drain_for_shutdown() => {}
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        }
    }
    if is_host_shutting_down {
        tracing::info!("the machine is shutting down; deregistering services and stopping tasks");
        tokio::select! {
            () = agent.allocs.shut_down() => {}
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        return Ok(());
    }
    tracing::info!("agent exiting; tasks and the data path keep running");
    Ok(())
}

/// The root span of the agent's log lines. Like the spans of allocations and tasks, it has level `ERROR`, so that it is
/// enabled at every log level.
fn node_span(config: &AgentConfig) -> Span {
    tracing::error_span!(parent: None, "agent", node = %config.name)
}

/// A running agent. Dropping it stops only the agent's own work; tasks and the data path keep running.
pub struct Agent {
    config: AgentConfig,
    description: Arc<NodeDescription>,
    data_path: Arc<dyn DataPath>,
    allocs: Allocs,
    api: ApiState,
    refusal: oneshot::Receiver<RegistrationRefused>,
    work: JoinSet<()>,
    /// Makes [`purge::purge_node`] refuse this node. `None` if another process holds the claim.
    _claim: Option<Arc<UnixDatagram>>,
}

impl Agent {
    /// The state for the routes of [`http::router`].
    pub fn handle(&self) -> ApiState {
        self.api.clone()
    }

    fn reload(&self, config: AgentConfig) {
        let needing_restart = self.description.reload(config);
        watchers::limit_tasks(&self.description.node());
        tracing::info!("reloaded the configuration");
        if !needing_restart.is_empty() {
            tracing::warn!(keys = needing_restart.join(", "), "changed settings take effect only after a restart");
        }
    }

    /// Serves Consul's API, and the agent's HTTP API if the configuration has an address for it. `dev` merges
    /// [`http::router`] into the server's API instead.
    pub async fn listen(&mut self) -> Result<(), AgentError> {
        let tls = self.config.http_tls.as_ref().map(TlsFiles::read).transpose().map_err(AgentError::Tls)?;
        if let Some(address) = self.config.http_bind {
            let listener = Listener::bind(address, tls.clone()).await;
            let listener = listener.map_err(|source| AgentError::Listen { address, source })?;
            self.api.authorizer.publish_key(listener.local);
            self.serve(listener, http::standalone(self.handle()));
        }
        let address = self.config.consul_bind;
        match Listener::bind(address, tls.clone()).await {
            Ok(listener) => self.serve(listener, http::consul(self.handle())),
            // Consul itself may still be running, with clients of its own.
            Err(error) => {
                tracing::warn!(%address, %error, "failed to listen for Consul's API; will retry once the port has been free for a minute, or choose another address with `--consul`");
                let router = http::with_remote_authorization(http::consul(self.handle()), self.handle());
                self.work
                    .spawn(http::serve_once_free(address, tls, router, self.connection_limiter()).in_current_span());
            }
        }
        Ok(())
    }

    fn serve(&mut self, listener: Listener, router: Router) {
        let router = http::with_remote_authorization(router, self.handle());
        self.work.spawn(listener.serve(router, self.connection_limiter()).in_current_span());
    }

    /// Each listener counts its connections separately.
    fn connection_limiter(&self) -> Arc<ConnectionLimiter> {
        Arc::new(ConnectionLimiter::with_per_client_max(self.config.http_per_client_max))
    }

    /// Resolves if the agent cannot continue: the data path could not be attached or has failed, a server refused the
    /// first registration, or a subsystem has panicked. The next start adopts what is running.
    pub async fn failed(&mut self) -> AgentError {
        if let Err(error) = self.data_path.attached().await {
            let hint = purge::other_nodes_hint(&self.config.pin_root, Some(self.description.node().id));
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

/// Waits for a server to accept this node, for at most [`READY_TIMEOUT`].
async fn accepted(mut session: watch::Receiver<SessionStatus>) {
    let _ = tokio::time::timeout(READY_TIMEOUT, session.wait_for(|session| session.connected_to.is_some())).await;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rejection_by_a_server_does_not_make_the_agent_ready() {
        let refused = SessionStatus { last_error: Some("refused".to_owned()), ..SessionStatus::default() };
        let (status, session) = watch::channel(refused);
        let accepted = tokio::spawn(accepted(session));
        tokio::time::sleep(READY_TIMEOUT / 2).await;
        assert!(!accepted.is_finished());
        status.send_replace(SessionStatus {
            connected_to: Some(([10, 0, 0, 1], 4647).into()),
            ..SessionStatus::default()
        });
        tokio::time::timeout(READY_TIMEOUT / 4, accepted).await.expect("ready at once").expect("no panic");
    }
}
