//! Starts and stops a server. Everything that can fail validation is checked before anything is changed; then the
//! subsystems are created and their background tasks spawned.

use crate::cluster::aws::bootstrap::cluster_secret;
use crate::cluster::{clock_check, membership, old_peers, peer_join};
use crate::config::{Mode, ServerConfig};
use crate::rpc::http::{HttpApi, NoHttpApi};
use crate::server_state::{ServerIdentity, ServerState};
use crate::{leader, rpc};
use axum::Router;
use cluster_state::{Command, FEATURE_LEVEL, Refusal, ServerRecord};
use futures::FutureExt;
use futures::future::BoxFuture;
use http_util::ConnectionLimiter;
use listeners::Listeners;
use model::ServerId;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use server_core::auth::acl::Callers;
use server_core::auth::{CreateTokenError, TokenRequest, api_certificate, renewal};
use server_core::data_dir::{DataDir, DataDirError};
use server_core::raft::{ProposeError, ReadUnavailable, Replica, ReplicaOptions};
use server_core::{housekeeping, util};
use server_scheduling::remote_workers;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

mod acl_setup;
mod bootstrap;
mod error;
mod listeners;
mod provision;
mod recover;
mod restore;
mod run;
mod waiting_api;

pub use error::StartError;
pub use listeners::open_http;
pub use provision::{has_cluster, waits_for_others};
pub use recover::{RecoverError, recover};
pub use restore::{RestoreError, RestoreSource, restore};
pub use run::{RunError, run};
pub use waiting_api::waiting_router;

/// How long a start waits for a leader and for the cluster's state.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(200);
/// Time for the reply to `agent/join` to reach its client, before the server stops.
const MERGE_DELAY: Duration = Duration::from_millis(100);
/// Time limits for leaving the cluster and, in compatibility mode, for transferring leadership. Under Nomad's and
/// Consul's names a process exits within five seconds, also if all servers stop at once.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(2500);
const STEP_DOWN_TIMEOUT: Duration = Duration::from_millis(1500);

/// Creates the HTTP API of a server: `http_api::new`.
pub type NewHttpApi = fn(Arc<ServerState>) -> Arc<dyn HttpApi>;

/// A running server. Dropping it leaves its tasks running; call [`Server::shutdown`] instead.
pub struct Server {
    state: Arc<ServerState>,
    http: Arc<dyn HttpApi>,
    http_address: Option<SocketAddr>,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    removed: watch::Receiver<Option<String>>,
    data_dir: DataDir,
}

/// The server's own HTTP port, which serves from before the server has a cluster.
struct HttpPort {
    address: Option<SocketAddr>,
    router: watch::Sender<Router>,
    clients: Arc<ConnectionLimiter>,
    /// Never ends.
    serving: BoxFuture<'static, ()>,
    /// Closes when a new cluster is bootstrapped, before which it would refuse writes. Clients wait in the backlog.
    bootstrapped: Option<oneshot::Receiver<()>>,
}

impl HttpPort {
    fn new(config: &ServerConfig, listener: Option<http_util::Listener>) -> Self {
        let own = || Arc::new(ConnectionLimiter::with_per_client_max(config.http_per_client_max));
        let clients = config.http_served_by_caller.as_ref().map_or_else(own, |http| Arc::clone(&http.clients));
        let (router, latest) = watch::channel(waiting_router(config));
        let address = listener.as_ref().and_then(http_util::Listener::tcp_address);
        let serving = match listener {
            Some(listener) => listener.serve_latest(latest, Arc::clone(&clients)).boxed(),
            None => std::future::pending().boxed(),
        };
        Self { address, router, clients, serving, bootstrapped: None }
    }

    fn serve(self, api: Router) -> BoxFuture<'static, ()> {
        let Self { router, serving, bootstrapped, .. } = self;
        let Some(bootstrapped) = bootstrapped else {
            let _ = router.send_replace(api);
            return serving;
        };
        Box::pin(async move {
            let _ = bootstrapped.await;
            let _ = router.send_replace(api);
            serving.await;
        })
    }
}

/// Stops Raft if a start is cancelled, so that the data directory can be opened again.
struct StopOnCancel(Option<consensus::Raft>);

impl Drop for StopOnCancel {
    fn drop(&mut self) {
        if let Some(raft) = &self.0 {
            raft.shutdown();
        }
    }
}

impl Server {
    /// Starts a server in the configured mode, and returns once it serves requests. After an error nothing is left
    /// running.
    pub fn start(mut config: ServerConfig, new_http_api: NewHttpApi) -> BoxFuture<'static, Result<Server, StartError>> {
        Box::pin(async move {
            config.check()?;
            raise_file_limit();
            if let Some(secret) = &config.aws.cluster_secret {
                config.cluster_secret = Some(cluster_secret(secret, &config.data_dir).await?);
            }
            config.join_secrets.check(model::Role::Server)?;

            // A server that has discarded its cluster for `agent/join` must join the other one, whatever mode is
            // configured.
            if config.joiner.merge_target().borrow().is_some() {
                config.mode = Mode::join_only();
            }
            if matches!(config.mode, Mode::Form { .. }) {
                provision::wait_for_rejoin_delay(&config).await;
            }

            // Bind the ports before the data directory is opened: forming or joining a cluster needs the RPC address.
            let Listeners { rpc, rpc_address, http } = Listeners::bind(&config).await?;
            let advertise = *config.rpc_advertise.get_or_insert(rpc_address);
            let mut http = HttpPort::new(&config, http);

            // Only a server that may have to wait serves HTTP meanwhile. Clients of the others wait in the backlog.
            let waits = waits_for_others(&config) && !is_alone(&config);
            let (data_dir, server_file) = tokio::select! {
                opened = provision::open_data_dir(&config, advertise, Arc::clone(&rpc)) => opened?,
                () = &mut http.serving, if waits => unreachable!("a listener serves until it is dropped"),
            };
            config.joiner.merge_target().send_replace(None);
            if let (Some(_), Some(secret)) = (&config.aws.cluster_secret, &config.cluster_secret) {
                data_dir.store_cluster_secret(&secret.reveal())?;
            }

            // Start Raft and the subsystems. A new cluster serves HTTP only once `bootstrapping` is dropped.
            let identity = provision::load_identity(&config, data_dir.clone(), server_file)?;
            let mode = config.mode.clone();
            let (bootstrapping, bootstrapped) = oneshot::channel();
            http.bootstrapped = data_dir.bootstrap_file()?.map(|_| bootstrapped);
            let server = Self::spawn(config, identity, rpc, http, new_http_api)?;

            // The caller may cancel the start during the remaining steps, which wait for Raft.
            let mut guard = StopOnCancel(Some(server.state.raft().clone()));
            if let Err(error) = server.initialize(&data_dir).await {
                server.shutdown().await;
                return Err(error);
            }
            drop(bootstrapping);
            server.wait_for_state().await;
            guard.0 = None;
            server.warn_of_unused_ranges(&mode);
            Ok(server)
        })
    }

    /// The HTTP API, for use with the caller's own listener.
    pub fn router(&self) -> axum::Router {
        self.http.router()
    }

    /// Lets root on this machine use [`Self::router`] without a token, at the address where the caller serves it.
    pub fn publish_root_key(&self, address: SocketAddr) {
        self.state.callers().publish_root_key(address);
    }

    /// The secret with which root on this machine uses the HTTP API. It is valid even if this process may not publish it.
    pub fn root_key(&self) -> &str {
        self.state.callers().root_key()
    }

    pub fn id(&self) -> ServerId {
        self.state.id()
    }

    /// The address at which other machines reach the RPC port.
    pub fn rpc_address(&self) -> SocketAddr {
        self.state.rpc_address()
    }

    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http_address
    }

    pub fn is_leader(&self) -> bool {
        self.state.is_leader()
    }

    /// Creates a join token. Its text is not stored anywhere.
    pub async fn create_token(&self, request: TokenRequest) -> Result<String, CreateTokenError> {
        let (token, _) = housekeeping::scope(self.state.pki().create_join_token(request)).await?;
        Ok(token)
    }

    /// Resolves with a message for the operator when the cluster has removed this server, or is too old for it.
    pub async fn removed(&self) -> String {
        let mut removed = self.removed.clone();
        match removed.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
            Ok(Some(reason)) => reason,
            _ => std::future::pending().await,
        }
    }

    /// Transfers leadership, stops serving, and then stops Raft. Waits for a write in progress.
    pub async fn shutdown(self) {
        let limit = if self.state.compatibility_mode() { STEP_DOWN_TIMEOUT } else { Duration::MAX };
        if tokio::time::timeout(limit, self.state.membership().step_down()).await.is_err() {
            tracing::warn!("timed out transferring leadership; the other servers will elect a leader");
        }
        self.stop().await;
    }

    fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.stop.send_replace(true);
            self.state.sessions().close_all();
            for task in self.tasks {
                let _ = task.await;
            }

            // The audit log and Raft stop last, because the tasks use them.
            self.state.audit_log().close().await;
            let raft = self.state.raft().clone();
            let _ = tokio::task::spawn_blocking(move || raft.shutdown()).await;
        })
    }

    /// Leaves the cluster if other servers remain in it, and shuts down. The next start joins it again as a new server.
    pub async fn leave(self) {
        let data_dir = self.data_dir.clone();
        let mut has_left = false;
        if self.state.snapshot().cluster().servers().count() > 1 {
            let removal = housekeeping::scope(self.state.membership().remove_server(self.id()));
            match tokio::time::timeout(LEAVE_TIMEOUT, removal).await {
                Ok(Ok(())) => has_left = true,
                Ok(Err(error)) => tracing::warn!(%error, "failed to leave the cluster; this server stays a member"),
                Err(_) => tracing::warn!("timed out leaving the cluster; this server may still be a member"),
            }
        }

        // A leader has tried to transfer leadership as part of its removal.
        self.stop().await;

        // A server that leaves by itself may rejoin without the delay, even if `watch_for_removal` has meanwhile
        // recorded that it was removed while it ran.
        if (has_left || data_dir.was_removed())
            && let Err(error) = data_dir.mark_removed(false)
        {
            tracing::warn!(%error, "failed to record in the data directory that this server has left");
        }
    }

    /// Resolves when `agent/join` has asked this server to give up its empty cluster for another one. Call
    /// [`Server::shutdown_and_discard`] then, and start again with the same configuration.
    pub async fn merge_requested(&self) {
        let mut target = self.state.config().joiner.merge_target().subscribe();
        let _ = target.wait_for(Option::is_some).await;
        tokio::time::sleep(MERGE_DELAY).await;
    }

    /// Shuts down and empties the data directory. If data has been stored since the merge was requested, it is kept,
    /// and the next start resumes the cluster.
    pub async fn shutdown_and_discard(self) -> Result<(), DataDirError> {
        let state = Arc::clone(&self.state);
        let data_dir = self.data_dir.clone();
        self.shutdown().await;
        if let Some(contents) = peer_join::user_data(&state.snapshot(), state.callers().initial_digest()) {
            tracing::warn!("not joining the other cluster: this one now has {contents}");
            state.config().joiner.merge_target().send_replace(None);
            return Ok(());
        }
        data_dir.mark_removed(false)?;
        DataDir::clear_if_removed(&state.config().data_dir).map(drop)
    }

    pub(crate) async fn start_without_http(config: ServerConfig) -> Result<Server, StartError> {
        Self::start(ServerConfig { http_bind: None, http_options: Default::default(), ..config }, |_| {
            Arc::new(NoHttpApi)
        })
        .await
    }

    pub(crate) fn state(&self) -> &ServerState {
        &self.state
    }

    /// Waits until this server has applied all that the cluster had committed at the time of the call.
    pub async fn caught_up(&self) {
        while let Err(error) = self.state.read_barrier().await {
            tracing::debug!(%error, "waiting to catch up with the leader");
            tokio::time::sleep(CATCH_UP_INTERVAL).await;
        }
    }

    /// Starts Raft, the listeners and the background tasks.
    fn spawn(
        config: ServerConfig,
        identity: ServerIdentity,
        rpc: Arc<[TcpListener]>,
        http_port: HttpPort,
        new_http_api: NewHttpApi,
    ) -> Result<Server, StartError> {
        // Starting the replica is the last step that can fail, so it comes before any task is spawned.
        let (stop, stopped) = watch::channel(false);
        let (set_removed, removed) = watch::channel(None);
        let http_address = http_port.address;
        let data_dir = identity.data_dir.clone();
        let callers = Callers::new(&config.acl, &config.datacenter, http_address);
        let options =
            ReplicaOptions { pending_max: config.pending_max, lease_reads: config.lease_reads, tuning: config.raft };
        let replica = Replica::start(&identity.data_dir, &identity.server, identity.credentials.mtls()?, options)?;
        let clients = Arc::clone(&http_port.clients);
        let state = Arc::new(ServerState::new(config, identity, replica, callers, clients, stopped.clone()));
        let http = new_http_api(Arc::clone(&state));

        // These tasks run on every server. The tasks that only the leader runs are started by `leader::supervise`.
        let background = [
            serve_joins(Arc::clone(&state)).boxed(),
            acl_setup::run(Arc::clone(&state)).boxed(),
            leader::supervise(state.leader_context()).boxed(),
            Arc::clone(&state).follow_routing().boxed(),
            clock_check::detect_jumps(state.membership().clone()).boxed(),
            remote_workers::run(state.scheduler().clone()),
            renewal::run(state.pki().clone()),
            api_certificate::run(state.pki().clone(), state.config().api_names()),
            renewal::follow_ca(state.pki().clone()),
            state.regions().clone().run().boxed(),
            state.regions().clone().import_services().boxed(),
            state.multiregion_jobs().clone().run().boxed(),
            state.traffic().clone().run(),
            state.audit_log().clone().run(state.replica().clone()),
            server_core::snapshot::keep_local_snapshots(
                state.replica().clone(),
                state.seal().clone(),
                state.config().data_dir.join("snapshots"),
                state.snapshot_saver().cloned(),
            )
            .boxed(),
            old_peers::watch(state.replica().clone(), state.membership().clone(), set_removed.clone()).boxed(),
            membership::watch_for_removal(state.membership().clone(), set_removed).boxed(),
        ];

        // The RPC server watches `stopped` itself, so that its calls get a moment to finish.
        let mut tasks = vec![tokio::spawn(rpc::serve(Arc::clone(&state), Arc::clone(&http), rpc, stopped.clone()))];
        // A stop aborts the requests in progress, because blocking queries would delay it by minutes.
        tasks.push(tokio::spawn(util::until_stopped(stopped.clone(), http_port.serve(http.router()))));
        for task in background {
            tasks.push(tokio::spawn(util::until_stopped(stopped.clone(), housekeeping::scope(task))));
        }

        tracing::info!(
            id = state.id().0,
            name = state.name(),
            rpc = %state.rpc_address(),
            http = http_address.map(tracing::field::display),
            "serving"
        );
        Ok(Server { state, http, http_address, stop, tasks, removed, data_dir })
    }

    /// Completes what needs a running Raft, before the server counts as started.
    async fn initialize(&self, data_dir: &DataDir) -> Result<(), StartError> {
        loop {
            match housekeeping::scope(self.try_initialize(data_dir)).await {
                Err(StartError::Propose(ProposeError::Overloaded) | StartError::Read(ReadUnavailable::Overloaded)) => {
                    tracing::warn!("timed out waiting for room in Raft's queue during start-up; will retry");
                }
                result => return result,
            }
        }
    }

    /// Every step may be repeated, as it is after a start that was interrupted.
    async fn try_initialize(&self, data_dir: &DataDir) -> Result<(), StartError> {
        renewal::renew_if_expired(self.state.pki()).await?;
        self.finish_bootstrap(data_dir).await?;
        if let (Some(defaults), true) = (&self.state.config().scheduler_defaults, self.is_leader()) {
            // The leader's duties would do this only after the first jobs could have been planned.
            leader::initial_settings::apply_scheduler_defaults(self.state.replica(), defaults).await;
        }
        self.finish_recovery(data_dir).await
    }

    /// Commits the certificate authority and this server's record to a new cluster, unless an earlier start did.
    async fn finish_bootstrap(&self, data_dir: &DataDir) -> Result<(), StartError> {
        let Some(bootstrap_file) = data_dir.bootstrap_file()? else { return Ok(()) };
        self.wait_for_election().await?;

        // An interrupted start may have committed some of these commands. The file is removed last, so that the next
        // start repeats them until all are committed.
        let state = &self.state;
        let alloc_range = bootstrap_file.alloc_range.parse()?;
        let vip_range = bootstrap_file.vip_range.parse()?;
        match state.propose(Command::Bootstrap { authority: bootstrap_file.authority(), alloc_range, vip_range }).await
        {
            Ok(_) | Err(ProposeError::Refused(Refusal::AlreadyBootstrapped)) => {}
            Err(error) => return Err(error.into()),
        }
        let record = ServerRecord { id: state.id(), name: state.name().to_owned(), rpc_address: state.rpc_address() };
        state.propose(Command::UpsertServer(record)).await?;
        // There is no other server yet that might need an older level.
        match state.propose(Command::SetFeatureLevel { level: FEATURE_LEVEL }).await {
            Ok(_) | Err(ProposeError::Refused(_)) => Ok(data_dir.remove_bootstrap_file()?),
            Err(error) => Err(error.into()),
        }
    }

    /// After a recovery, removes the lost servers from the catalog, so that the leader does not add them to Raft again.
    async fn finish_recovery(&self, data_dir: &DataDir) -> Result<(), StartError> {
        if !data_dir.was_recovered() {
            return Ok(());
        }
        self.wait_for_election().await?;

        let catalog = self.state.snapshot();
        let lost: Vec<ServerId> =
            catalog.cluster().servers().map(|server| server.id).filter(|id| *id != self.id()).collect();
        for id in lost {
            match self.state.propose(Command::RemoveServer { id }).await {
                Ok(_) | Err(ProposeError::Refused(Refusal::ServerUnknown { .. })) => {}
                Err(error) => return Err(error.into()),
            }
        }

        // Calls from other servers are accepted only now that the lost servers are no longer listed.
        data_dir.clear_recovered()?;
        self.state.membership().finish_recovery();
        Ok(())
    }

    /// Waits until this server, as the only voter, leads and has applied its log.
    async fn wait_for_election(&self) -> Result<(), StartError> {
        let read = tokio::time::timeout(START_TIMEOUT, self.state.read_barrier()).await;
        Ok(read.map_err(|_| StartError::ElectionTimeout)??)
    }

    /// Waits until a newly joined server has received the cluster's state from the leader, without which it is not
    /// useful. If there is no leader, the server starts anyway and keeps waiting.
    async fn wait_for_state(&self) {
        let mut catalog = self.state.replica().catalog().clone();
        let received = catalog.wait_for(|catalog| catalog.cluster().bootstrap_record().is_some());
        if tokio::time::timeout(START_TIMEOUT, received).await.is_err() {
            tracing::warn!(
                "timed out waiting for the cluster's state; check that a majority of the servers is running"
            );
        }
    }

    /// Address ranges take effect only when a cluster is created.
    fn warn_of_unused_ranges(&self, mode: &Mode) {
        let (
            Mode::Form { alloc_range, vip_range, .. },
            Mode::Init { alloc_range: alloc_default, vip_range: vip_default },
        ) = (mode, Mode::init())
        else {
            return;
        };
        let catalog = self.state.snapshot();
        let Some(bootstrap_file) = catalog.cluster().bootstrap_record() else { return };
        for (key, configured, default, in_use) in [
            ("alloc_range", *alloc_range, alloc_default, bootstrap_file.alloc_range),
            ("vip_range", *vip_range, vip_default, bootstrap_file.vip_range),
        ] {
            // A range that equals the default may not have been configured at all.
            if configured != default && configured != in_use {
                tracing::warn!(key, %configured, %in_use, "the range of an existing cluster cannot be changed; correct the setting");
            }
        }
    }
}

/// Whether the server creates its cluster without asking anybody.
fn is_alone(config: &ServerConfig) -> bool {
    matches!(config.mode, Mode::Form { expect: 1, .. }) && config.retry_join.is_empty() && config.aws.seal_key.is_none()
}

async fn serve_joins(state: Arc<ServerState>) {
    let joiner = &state.config().joiner;
    joiner.serve(|address| peer_join::join(state.join_gate(), joiner, state.callers().initial_digest(), address)).await;
}

/// Raises the limit of open files. Shells usually start processes with a limit of 1024, but every
/// agent and every blocking query needs one.
fn raise_file_limit() {
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "failed to raise the limit of open files");
    }
}
