//! What the HTTP handlers can reach.

use super::{Authorizer, params};
use crate::allocs::Allocs;
use crate::allocs::csi::Csi;
use crate::allocs::host_volumes::HostVolumes;
use crate::cluster::client::ServerClient;
use crate::cluster::{AllocReports, SessionStatus};
use crate::config::{AgentConfig, Telemetry};
use crate::daemons::ingress::Ingress;
use crate::daemons::service_mesh::ServiceMesh;
use crate::datapath::DataPath;
use crate::node::data_dir::DataDir;
use crate::node::description::NodeDescription;
use crate::registry::Registry;
use crate::traffic::{LiveTotals, TrafficTotals};
use axum::http::StatusCode;
use http_util::HttpError;
use model::RoutingSnapshot;
use std::sync::Arc;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

/// Maximum number of concurrently open terminals, files and logs.
pub(crate) const READERS_MAX: usize = 64;

/// Requests a reload of the configuration files. The error is the message for the client.
pub type Reloader = mpsc::Sender<oneshot::Sender<Result<(), String>>>;

/// Handles to the parts of a running agent. Cheap to clone.
#[derive(Clone)]
pub struct ApiState {
    pub(crate) config: Arc<AgentConfig>,
    /// The configured servers, and those added since, as `host:port` or cloud queries.
    pub(crate) server_names: watch::Sender<Vec<String>>,
    pub(crate) has_left: Arc<Notify>,
    pub(crate) description: Arc<NodeDescription>,
    pub(crate) data_path: Arc<dyn DataPath>,
    pub(crate) reports: watch::Receiver<AllocReports>,
    pub(crate) session: watch::Receiver<SessionStatus>,
    pub(crate) routing: watch::Receiver<Option<RoutingSnapshot>>,
    pub(crate) allocs: Allocs,
    pub(crate) csi: Csi,
    pub(crate) host_volumes: HostVolumes,
    pub(crate) data_dir: DataDir,
    pub(crate) ingress: Ingress,
    pub(crate) registry: Registry,
    pub(crate) leaves: Arc<super::consul::leaf_cache::LeafCache>,
    pub(crate) service_mesh: ServiceMesh,
    pub(crate) servers: ServerClient,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) audit: Arc<super::audit_trail::AuditQueue>,
    pub(crate) telemetry: Telemetry,
    pub(crate) traffic: TrafficTotals,
    pub(crate) live_traffic: LiveTotals,
    /// `None` for `meshctl dev`, which has no configuration files.
    pub(crate) reloader: Option<Reloader>,
    /// Has [`READERS_MAX`] permits.
    pub(crate) readers: Arc<Semaphore>,
}

impl ApiState {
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

    /// Makes [`crate::Agent::serve`] return, once the answer to the current request has been sent.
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
