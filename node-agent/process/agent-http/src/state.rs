//! What the HTTP handlers can reach.

use super::audit_trail::AuditQueue;
use super::consul::leaf_cache::LeafCache;
use super::{Authorizer, params};
use agent_allocs::Allocs;
use agent_allocs::csi::Csi;
use agent_allocs::host_volumes::HostVolumes;
use agent_core::cluster::client::ServerClient;
use agent_core::cluster::{AllocReports, SessionStatus};
use agent_core::config::{AgentConfig, Telemetry};
use agent_core::datapath::DataPath;
use agent_core::node::data_dir::DataDir;
use agent_core::node::description::NodeDescription;
use agent_daemons::ingress::Ingress;
use agent_daemons::service_mesh::ServiceMesh;
use agent_registry::Registry;
use agent_traffic::{LiveTotals, TrafficTotals, Unmatched};
use axum::http::StatusCode;
use http_util::HttpError;
use model::RoutingSnapshot;
use std::ops::Deref;
use std::sync::Arc;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

/// Maximum number of concurrently open terminals, files and logs.
const READERS_MAX: usize = 64;

/// Requests a reload of the configuration files. The error is the message for the client.
pub type Reloader = mpsc::Sender<oneshot::Sender<Result<(), String>>>;

/// Handles to the parts of a running agent.
pub struct Subsystems {
    pub config: Arc<AgentConfig>,
    /// The configured servers, and those added since, as `host:port` or cloud queries.
    pub server_names: watch::Sender<Vec<String>>,
    pub has_left: Arc<Notify>,
    pub repairs: agent_core::node::repairs::Repairs,
    pub description: Arc<NodeDescription>,
    pub data_path: Arc<dyn DataPath>,
    pub reports: watch::Receiver<AllocReports>,
    pub session: watch::Receiver<SessionStatus>,
    pub routing: watch::Receiver<Option<RoutingSnapshot>>,
    pub allocs: Allocs,
    pub csi: Csi,
    pub host_volumes: HostVolumes,
    pub volume_data: Arc<agent_volumes::VolumeData>,
    pub data_dir: DataDir,
    pub ingress: Ingress,
    pub announcer: agent_addresses::Announcer,
    pub avoidance: agent_avoidance::Avoidance,
    pub registry: Registry,
    pub service_mesh: ServiceMesh,
    pub servers: ServerClient,
    pub authorizer: Arc<Authorizer>,
    pub telemetry: Telemetry,
    pub traffic: TrafficTotals,
    pub live_traffic: LiveTotals,
    pub unmatched: Unmatched,
    /// `None` for `meshctl dev`, which has no configuration files.
    pub reloader: Option<Reloader>,
}

/// The state of all routes: the agent's [`Subsystems`], and what only the handlers use. Cheap to clone.
#[derive(Clone)]
pub struct ApiState {
    subsystems: Arc<Subsystems>,
    pub(crate) leaves: Arc<LeafCache>,
    pub(crate) audit: Arc<AuditQueue>,
    /// Has [`READERS_MAX`] permits.
    readers: Arc<Semaphore>,
}

impl Deref for ApiState {
    type Target = Subsystems;

    fn deref(&self) -> &Subsystems {
        &self.subsystems
    }
}

impl ApiState {
    pub fn new(subsystems: Subsystems) -> Self {
        Self {
            subsystems: Arc::new(subsystems),
            leaves: Arc::default(),
            audit: Arc::default(),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
        }
    }

    /// The configuration at the agent's start, with its mode resolved.
    pub fn config(&self) -> &AgentConfig {
        &self.config
    }

    /// Adds servers to those that enrollment and the session try.
    pub fn add_servers(&self, names: Vec<String>) {
        self.server_names.send_modify(|known| {
            known.retain(|name| !names.contains(name));
            known.extend(names);
        });
    }

    /// Replaces the configured servers. Those that the cluster advertises are kept.
    pub fn set_servers(&self, names: Vec<String>) {
        self.server_names.send_replace(names);
    }

    /// Resolves when a server has accepted this node, which is then in the catalog.
    pub async fn registered(&self) {
        if self.session.clone().wait_for(|session| session.connected_to.is_some()).await.is_err() {
            std::future::pending().await
        }
    }

    /// Makes the agent's `serve` return, once the answer to the current request has been sent.
    pub fn finish_leave(&self) {
        self.has_left.notify_one();
    }

    /// The cause and the next step, for requests that need a server while none can be asked.
    pub(super) fn why_no_servers(&self) -> String {
        match self.session.borrow().last_error.clone() {
            _ if self.server_names.borrow().is_empty() => "configure the servers' addresses, or join one".to_owned(),
            Some(error) => error,
            None => "this node is joining the cluster; try again".to_owned(),
        }
    }

    /// Whether this node knows the allocation, or still has its files.
    pub(super) fn has_alloc(&self, id: &str) -> bool {
        let id = params::alloc_id(id).ok();
        id.is_some_and(|id| self.reports.borrow().contains_key(&id) || self.data_dir.alloc(id).is_dir())
    }

    pub(super) fn acquire_reader_permit(&self) -> Result<OwnedSemaphorePermit, HttpError> {
        let exhausted = |_| {
            let message = format!(
                "too many open terminals, files and logs on this node (limit {READERS_MAX}); close some and try again"
            );
            HttpError::new(StatusCode::TOO_MANY_REQUESTS, message)
        };
        Arc::clone(&self.readers).try_acquire_owned().map_err(exhausted)
    }
}
