//! Starts and stops a server. Everything that can fail validation is checked before anything is changed; then the
//! subsystems are created and their background tasks spawned.

use crate::auth::acl::Callers;
use crate::auth::{CreateTokenError, TokenRequest, renewal};
use crate::cluster::aws::bootstrap::cluster_secret;
use crate::cluster::{clock_check, membership};
use crate::config::{Mode, ServerConfig};
use crate::data_dir::DataDir;
use crate::raft::{ProposeError, Replica, ReplicaOptions};
use crate::rpc::http::{HttpApi, NoHttpApi};
use crate::scheduling::remote_workers;
use crate::server_state::{ServerIdentity, ServerState};
use crate::{leader, rpc, util};
use futures::FutureExt;
use listeners::Listeners;
use model::{Command, Refusal, ServerId, ServerRecord};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

mod bootstrap;
mod error;
mod listeners;
mod provision;
mod recover;
mod restore;
mod run;

pub use error::StartError;
pub use recover::{RecoverError, recover};
pub use restore::{RestoreError, RestoreSource, restore};
pub use run::{RunError, run};

/// How long a start waits for a leader and for the cluster's state.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(200);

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
}

impl Server {
    /// Starts a server in the configured mode, and returns once it serves requests. After an error nothing is left
    /// running.
    pub async fn start(mut config: ServerConfig, new_http_api: NewHttpApi) -> Result<Server, StartError> {
        config.check()?;
        raise_file_limit();
        if let Some(secret) = &config.aws.cluster_secret {
            config.cluster_secret = Some(cluster_secret(secret, &config.data_dir).await?);
        }
        // Port 0 is resolved only by binding. Forming a cluster therefore needs an explicit port, which is bound later.
        let early = match config.mode {
            Mode::Form { .. } => None,
            _ => Some(Listeners::bind(&config).await?),
        };
        let bound = early.as_ref().map_or(config.rpc_bind, |listeners| listeners.rpc_address);
        let (data_dir, server_file) = provision::open_data_dir(&config, config.rpc_advertise.unwrap_or(bound)).await?;
        if let (Some(_), Some(secret)) = (&config.aws.cluster_secret, &config.cluster_secret) {
            data_dir.store_cluster_secret(&secret.reveal())?;
        }
        let listeners = match early {
            Some(listeners) => listeners,
            None => Listeners::bind(&config).await?,
        };
        let identity = provision::load_identity(&config, data_dir.clone(), server_file)?;
        let mode = config.mode.clone();
        let server = Self::spawn(config, identity, listeners, new_http_api)?;
        if let Err(error) = server.initialize(&data_dir).await {
            server.shutdown().await;
            return Err(error);
        }
        server.wait_for_state().await;
        server.warn_of_unused_ranges(&mode);
        Ok(server)
    }

    /// The HTTP API, for use with the caller's own listener.
    pub fn router(&self) -> axum::Router {
        self.http.router()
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
        Ok(self.state.pki().create_join_token(request).await?.0)
    }

    /// Resolves with a message for the operator when the cluster has removed this server.
    pub async fn removed(&self) -> String {
        let mut removed = self.removed.clone();
        match removed.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
            Ok(Some(reason)) => reason,
            _ => std::future::pending().await,
        }
    }

    /// Transfers leadership, stops serving, and then stops Raft. Waits for a write in progress.
    pub async fn shutdown(self) {
        self.state.membership().step_down().await;
        self.stop.send_replace(true);
        self.state.sessions().close_all();
        for task in self.tasks {
            let _ = task.await;
        }
        let raft = self.state.raft().clone();
        let _ = tokio::task::spawn_blocking(move || raft.shutdown()).await;
    }

    pub(crate) async fn start_without_http(config: ServerConfig) -> Result<Server, StartError> {
        Self::start(ServerConfig { http_bind: None, ..config }, |_| Arc::new(NoHttpApi)).await
    }

    pub(crate) fn state(&self) -> &ServerState {
        &self.state
    }

    /// Waits until this server has applied all that the cluster had committed at the time of the call.
    async fn caught_up(&self) {
        while let Err(error) = self.state.read_barrier().await {
            tracing::debug!(%error, "waiting to catch up with the leader");
            tokio::time::sleep(CATCH_UP_INTERVAL).await;
        }
    }

    /// Starts Raft, the listeners and the background tasks.
    fn spawn(
        config: ServerConfig,
        identity: ServerIdentity,
        listeners: Listeners,
        new_http_api: NewHttpApi,
    ) -> Result<Server, StartError> {
        let (stop, stopped) = watch::channel(false);
        let (set_removed, removed) = watch::channel(None);
        let http_address = listeners.http.as_ref().map(|http| http.local);
        let callers = Callers::new(config.acl, http_address);
        let options = ReplicaOptions { pending_max: config.pending_max, lease_reads: config.lease_reads };
        let replica = Replica::start(&identity.data_dir, &identity.server, identity.credentials.mtls()?, options)?;
        let state = Arc::new(ServerState::new(config, identity, replica, callers, stopped.clone()));
        let http = new_http_api(Arc::clone(&state));

        let mut background = vec![
            leader::supervise(state.leader_context()).boxed(),
            clock_check::detect_jumps(state.membership().clone()).boxed(),
            remote_workers::run(state.scheduler().clone()).boxed(),
            renewal::run(state.pki().clone()).boxed(),
            renewal::follow_ca(state.pki().clone()).boxed(),
            state.regions().clone().exchange_hellos().boxed(),
            membership::watch_for_removal(state.membership().clone(), set_removed).boxed(),
        ];
        if let Some(listener) = listeners.http {
            // A stop aborts the requests in progress, because blocking queries would delay it by minutes.
            background.push(listener.serve(http.router(), state.clients().clone()).boxed());
        }
        let mut tasks =
            vec![tokio::spawn(rpc::serve(Arc::clone(&state), Arc::clone(&http), listeners.rpc, stopped.clone()))];
        tasks.extend(background.into_iter().map(|task| tokio::spawn(util::until_stopped(stopped.clone(), task))));
        tracing::info!(
            id = state.id().0,
            name = state.name(),
            rpc = %state.rpc_address(),
            http = http_address.map(tracing::field::display),
            "serving"
        );
        Ok(Server { state, http, http_address, stop, tasks, removed })
    }

    /// Completes what needs a running Raft, before the server counts as started.
    async fn initialize(&self, data_dir: &DataDir) -> Result<(), StartError> {
        renewal::renew_if_expired(self.state.pki()).await?;
        self.finish_bootstrap(data_dir).await?;
        self.finish_recovery(data_dir).await
    }

    /// Commits the certificate authority and this server's record to a new cluster, unless an earlier start did.
    async fn finish_bootstrap(&self, data_dir: &DataDir) -> Result<(), StartError> {
        let Some(bootstrap_file) = data_dir.bootstrap_file()? else { return Ok(()) };
        self.wait_for_election().await?;
        let state = &self.state;
        let (alloc_range, vip_range) = (bootstrap_file.alloc_range.parse()?, bootstrap_file.vip_range.parse()?);
        match state.propose(Command::Bootstrap { authority: bootstrap_file.authority(), alloc_range, vip_range }).await
        {
            Ok(_) | Err(ProposeError::Refused(Refusal::AlreadyBootstrapped)) => {}
            Err(error) => return Err(error.into()),
        }
        let record = ServerRecord { id: state.id(), name: state.name().to_owned(), rpc_address: state.rpc_address() };
        state.propose(Command::UpsertServer(record)).await?;
        // There is no other server yet that might need an older level.
        match state.propose(Command::SetFeatureLevel { level: model::FEATURE_LEVEL }).await {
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
        let lost: Vec<ServerId> = catalog.servers().map(|server| server.id).filter(|id| *id != self.id()).collect();
        for id in lost {
            match self.state.propose(Command::RemoveServer { id }).await {
                Ok(_) | Err(ProposeError::Refused(Refusal::ServerUnknown { .. })) => {}
                Err(error) => return Err(error.into()),
            }
        }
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
        let received = catalog.wait_for(|catalog| catalog.bootstrap_record().is_some());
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
        let Some(bootstrap_file) = catalog.bootstrap_record() else { return };
        for (key, configured, default, in_use) in [
            ("alloc_range", *alloc_range, alloc_default, bootstrap_file.alloc_range),
            ("vip_range", *vip_range, vip_default, bootstrap_file.vip_range),
        ] {
            if configured != default && configured != in_use {
                tracing::warn!(key, %configured, %in_use, "the range of an existing cluster cannot be changed; correct the setting");
            }
        }
    }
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
