//! The agent of a node: joins the cluster, keeps a session with the leading server, runs and checks the
//! allocations that the servers assign, and reports their state.
//!
//! ```text
//!   servers <==session==> Session --pushes--> Allocs (manager) --> runner per allocation --> supervisors, checks
//!                            |                   |                        |
//!                            +---routing---> DataPath (net) <---networks--+
//! ```
//!
//! Each piece of state is owned by one task: the session owns its stream and the choice of server, the
//! manager the table of allocations, a runner its allocation, and the data path its maps. Decisions are
//! made by pure state machines (`allocs::state_machine`, `allocs::manager::reconcile`, `allocs::state_machine::restart_policy`, the
//! session's dialer).
//!
//! When the agent ends, cleanly or not, everything that it started continues. The next start finds the
//! supervisors, namespaces and pinned maps, and takes them over. Only [`purge()`] removes them. If the whole
//! machine shuts down, the agent stops the tasks before it ends.

pub mod allocs;
pub mod checks;
pub mod cluster;
pub mod config;
pub mod daemons;
pub mod datapath;
pub mod doctor;
mod http;
mod lifecycle;
pub mod net;
pub mod node;
pub mod preflight;
mod purge;
mod registry;
mod runtime;
pub mod util;

pub use allocs::GcLimits;
pub use allocs::cni::{Cni, CniDirectories};
pub use allocs::csi::Csi;
pub use allocs::vault::VaultConfig;
pub use config::{AgentConfig, NodeLimits};
pub use daemons::resolver::Recursion;
pub use drivers::daemon::DaemonDir;
pub use drivers::{DockerOptions, RegistryCredentials};
pub use http::metrics::telemetry::{HostLabel, Telemetry};
pub use http::{router, with_metrics};
pub use ingress::{Matcher, Options as IngressOptions, Scheme as AuthScheme, Secure, Strategy};
pub use lifecycle::LifecycleConfig;
pub use node::host_networks::NetworkRule;
pub use purge::{PurgeError, check_data, detach, kill_tasks, purge, purge_node};

use allocs::vault::VaultClient;
use allocs::{AllocReports, Allocs};
use anyhow::Context;
use axum::Router;
use cloud::Cloud;
use cluster::session::{RegistrationRefused, SessionStatus};
use daemons::ingress::Ingress;
use daemons::service_mesh::ServiceMesh;
use datapath::DataPath;
use model::Node;
use node::data_dir::DataDir;
use node::description::NodeDescription;
use registry::Registry;
use std::ffi::OsString;
use std::os::unix::net::UnixDatagram;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;

/// How long an agent that no server accepts waits before it counts as ready all the same.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval for checking the machine's hardware and container engines.
const FINGERPRINT_INTERVAL: Duration = Duration::from_secs(30);
const CLOUD_RETRY: Duration = Duration::from_secs(10);
const VAULT_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const VAULT_RETRY: Duration = Duration::from_secs(5);

/// Runs a helper daemon if the process was started as one. Call this in `main`, before any thread
/// exists.
pub fn hidden_main(args: impl IntoIterator<Item = OsString> + Clone) -> Option<ExitCode> {
    [daemons::resolver::DAEMON, ingress::DAEMON, connect::DAEMON]
        .iter()
        .find_map(|daemon| daemon.hidden_main(args.clone()))
}

/// Runs the agent until SIGTERM or SIGINT, or until it has [failed](Agent::failed). Tasks and the data
/// path keep running, unless the machine shuts down.
///
/// Configurations received from `reloads` are applied as far as that is possible without a restart. `reloader` is asked
/// when somebody wants the files to be read again.
///
/// Calls `ready` when a server has accepted this node, or none has in time: the node then works with what it knows.
pub async fn run(
    config: AgentConfig,
    mut reloads: mpsc::Receiver<AgentConfig>,
    reloader: Reloader,
    ready: impl Fn(),
) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let start = async { Agent::start(lifecycle::with_join_token(config).await?, Some(reloader)).await };
    let mut agent = tokio::select! {
        agent = start => agent?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    agent.listen().await?;
    let first = accepted(agent.handle.session.clone());
    let mut telling = std::pin::pin!(async {
        first.await;
        ready();
        std::future::pending::<()>().await
    });
    let leave_on = agent.config.lifecycle.leave_on;
    let lifecycle = lifecycle::Lifecycle::new(agent.config.lifecycle.clone(), &agent.handle);
    let mut following = std::pin::pin!(lifecycle.run());
    let leaves = loop {
        tokio::select! {
            () = &mut telling => {}
            never = &mut following => match never {},
            _ = terminate.recv() => break leave_on.terminate,
            _ = interrupt.recv() => break leave_on.interrupt,
            reason = agent.failed() => return Err(reason),
            Some(fresh) = reloads.recv() => agent.reload(fresh),
        }
    };
    let shuts_down = lifecycle::shutdown::is_host_shutting_down("systemctl").await;
    if leaves || shuts_down {
        tokio::select! {
            () = lifecycle.drain_for_shutdown() => {}
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        }
    }
    if shuts_down {
        tracing::info!("the machine shuts down: its instances leave the load balancers, and its tasks are stopped");
        tokio::select! {
            () = agent.handle.allocs.shut_down() => {}
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        return Ok(());
    }
    tracing::info!("the agent ends; tasks and data path go on");
    Ok(())
}

/// Asks for the configuration files to be read again. The answer says why that failed.
pub type Reloader = mpsc::Sender<oneshot::Sender<Result<(), String>>>;

/// A running agent. Dropping it ends only the agent's own work; tasks and the data path stay as they
/// are.
pub struct Agent {
    handle: AgentHandle,
    config: AgentConfig,
    refusal: oneshot::Receiver<RegistrationRefused>,
    work: JoinSet<()>,
    /// Keeps [`purge_node`] away. `None` if another process has it.
    _claim: Option<Arc<UnixDatagram>>,
}

/// Access to a running agent's state.
#[derive(Clone)]
pub struct AgentHandle {
    /// What the node tells the servers about itself.
    pub description: Arc<NodeDescription>,
    pub data_path: Arc<dyn DataPath>,
    pub reports: watch::Receiver<AllocReports>,
    /// Whether there is a session with a server.
    pub session: watch::Receiver<SessionStatus>,
    allocs: Allocs,
    csi: Csi,
    data_dir: DataDir,
    ingress: Ingress,
    registry: Registry,
    service_mesh: ServiceMesh,
    servers: cluster::client::ServerClient,
    /// Access control of the HTTP API.
    gate: Arc<http::Authorizer>,
    telemetry: Telemetry,
    /// `None` for `meshctl dev`, which has no configuration files.
    reloader: Option<Reloader>,
    /// Limits concurrently open terminals, files and logs.
    readers: Arc<Semaphore>,
}

impl AgentHandle {
    /// Starts the tasks that follow changes on this node for as long as the agent runs.
    fn spawn_watchers(&self, config: &AgentConfig, vault: Option<VaultClient>, work: &mut JoinSet<()>) {
        work.spawn(follow_contact(self.allocs.clone(), self.session.clone()));
        work.spawn(look_regularly(Arc::clone(&self.description), NodeDescription::refresh_drivers));
        work.spawn(look_regularly(Arc::clone(&self.description), |description| {
            if description.refresh_machine() {
                limit_tasks(&description.node());
            }
        }));
        work.spawn(Arc::clone(&self.description).follow_mtu());
        work.spawn(self.registry.clone().run());
        work.spawn(self.registry.clone().refresh_hostnames(Arc::clone(&self.gate)));
        work.spawn(follow_plugins(Arc::clone(&self.description), self.csi.clone()));
        if let Some(vault) = vault {
            work.spawn(find_vault(vault, Arc::clone(&self.description)));
        }
        if let Some(cloud) = config.cloud {
            work.spawn(fetch_cloud_attributes(cloud, Arc::clone(&self.description)));
        }
    }
}

impl Agent {
    pub fn handle(&self) -> AgentHandle {
        self.handle.clone()
    }

    fn reload(&self, fresh: AgentConfig) {
        let waiting = self.handle.description.reload(fresh);
        limit_tasks(&self.handle.description.node());
        tracing::info!("the configuration was read anew");
        if !waiting.is_empty() {
            tracing::warn!(keys = waiting.join(", "), "changed, and in effect at the agent's next start only");
        }
    }

    /// Serves Consul's API, and the agent's HTTP API if the configuration has an address for it. `dev`
    /// merges [`router`] into the server's API instead.
    pub async fn listen(&mut self) -> anyhow::Result<()> {
        let tls = self.config.http_tls.as_ref().map(http_util::TlsFiles::read).transpose().context("tls")?;
        if let Some(address) = self.config.http_bind {
            let listener = http_util::Listener::bind(address, tls.clone()).await;
            let listener = listener.with_context(|| format!("http_bind: cannot listen on {address}"))?;
            self.handle.gate.publish_key(listener.local);
            self.serve(listener, http::standalone(self.handle()));
        }
        let address = self.config.consul_bind;
        match http_util::Listener::bind(address, tls.clone()).await {
            Ok(listener) => self.serve(listener, http::consul(self.handle())),
            // Consul itself may still be running, with clients of its own.
            Err(error) => {
                tracing::warn!(%address, %error, "Consul's API is not served until the port was free for a minute; `--consul` names another address");
                let router = http::with_remote_authorization(http::consul(self.handle()), self.handle());
                self.work.spawn(http::consul::port::serve_once_free(address, tls, router, self.clients()));
            }
        }
        Ok(())
    }

    fn serve(&mut self, listener: http_util::Listener, router: Router) {
        self.work.spawn(listener.serve(http::with_remote_authorization(router, self.handle()), self.clients()));
    }

    /// The connections of one more listener.
    fn clients(&self) -> Arc<http_util::ConnectionLimiter> {
        Arc::new(http_util::ConnectionLimiter::with_per_client_max(self.config.http_per_client_max))
    }

    /// Resolves if the agent cannot work: the data path could not be attached or kept, a server refused the first
    /// registration, or one of the agent's parts has panicked. The next start takes over what runs.
    pub async fn failed(&mut self) -> anyhow::Error {
        let AgentHandle { allocs, data_path, .. } = &self.handle;
        if let Err(reason) = data_path.attached().await {
            let others = purge::other_nodes_hint(&self.config.pin_root, Some(self.handle.description.node().id));
            return anyhow::anyhow!("the data path cannot be attached: {reason}{others}");
        }
        let broken = |part: &str| anyhow::anyhow!("{part}: this is a mistake of the agent's, please report it");
        tokio::select! {
            // Once the session was accepted, its end of the channel lives as long as the agent.
            Ok(refused) = &mut self.refusal => refused.into(),
            panic = panic_in(&mut self.work) => broken(&panic),
            () = allocs.ended() => broken("the manager of allocations has ended"),
            reason = data_path.failed() => anyhow::anyhow!("the data path has ended: {reason}"),
        }
    }
}

/// Waits for a server to accept this node, but not for long.
async fn accepted(mut link: watch::Receiver<SessionStatus>) {
    let _ = tokio::time::timeout(READY_TIMEOUT, link.wait_for(|link| link.connected_to.is_some())).await;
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

/// Tells the allocations' manager whether there is a session with a server.
async fn follow_contact(allocs: Allocs, mut link: watch::Receiver<SessionStatus>) {
    loop {
        allocs.set_connected(link.borrow_and_update().connected_to.is_some());
        if link.changed().await.is_err() {
            return;
        }
    }
}

/// Periodically updates a part of the node's description: container engines and hardware may come and go. Each part has
/// its own loop, as an engine or a disk that hangs may hold one up.
async fn look_regularly(description: Arc<NodeDescription>, look: fn(&NodeDescription)) {
    loop {
        tokio::time::sleep(FINGERPRINT_INTERVAL).await;
        let description = Arc::clone(&description);
        let _ = tokio::task::spawn_blocking(move || look(&description)).await;
    }
}

/// Reads the cloud's metadata, retrying until it answers: the machine may boot before its network is
/// up.
async fn fetch_cloud_attributes(cloud: Cloud, description: Arc<NodeDescription>) {
    loop {
        match cloud.attributes().await {
            Ok(attributes) => return description.add_attributes(attributes),
            Err(error) => tracing::warn!(?cloud, %error, "the cloud says nothing of this machine; asking again"),
        }
        tokio::time::sleep(CLOUD_RETRY).await;
    }
}

/// Adds Vault's version to the node's description, which jobs with a `vault` block require. It stays there while
/// Vault does not answer.
async fn find_vault(vault: VaultClient, description: Arc<NodeDescription>) {
    loop {
        let pause = match vault.health().await {
            Ok((version, cluster_name)) => {
                let found = [("vault.version", version), ("vault.cluster_name", cluster_name)];
                let found = found.into_iter().filter(|(_, value)| !value.is_empty());
                description.add_attributes(found.map(|(key, value)| (key.to_owned(), value)).collect());
                VAULT_CHECK_INTERVAL
            }
            Err(error) => {
                tracing::warn!(%error, "jobs with a `vault` block are not placed here before Vault has answered once");
                VAULT_RETRY
            }
        };
        tokio::time::sleep(pause).await;
    }
}

/// Adds the CSI plugins that run on this node to its description.
async fn follow_plugins(description: Arc<NodeDescription>, csi: Csi) {
    let mut changes = csi.changes();
    loop {
        changes.mark_unchanged();
        description.set_plugins(csi.plugins());
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Limits the memory of all tasks together, so that what is reserved stays available to the system.
fn limit_tasks(node: &Node) {
    if let Err(error) = drivers::cgroup::limit_node(&node.id.short(), node.resources.memory_mb.saturating_mul(1 << 20))
    {
        tracing::warn!(error = bpf_loader::one_line(&error), "tasks may take memory that is reserved");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rejection_by_a_server_does_not_make_the_agent_ready() {
        let refused = SessionStatus { last_error: Some("refused".to_owned()), ..SessionStatus::default() };
        let (status, link) = watch::channel(refused);
        let accepted = tokio::spawn(accepted(link));
        tokio::time::sleep(READY_TIMEOUT / 2).await;
        assert!(!accepted.is_finished());
        status.send_replace(SessionStatus {
            connected_to: Some(([10, 0, 0, 1], 4647).into()),
            ..SessionStatus::default()
        });
        tokio::time::timeout(READY_TIMEOUT / 4, accepted).await.expect("it is ready at once").expect("it waits");
    }
}
