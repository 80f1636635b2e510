//! What the HTTP handlers can reach.

use super::{Authorizer, params};
use crate::allocs::Allocs;
use crate::allocs::csi::Csi;
use crate::cluster::client::ServerClient;
use crate::cluster::{AllocReports, SessionStatus};
use crate::config::Telemetry;
use crate::daemons::ingress::Ingress;
use crate::daemons::service_mesh::ServiceMesh;
use crate::datapath::DataPath;
use crate::node::data_dir::DataDir;
use crate::node::description::NodeDescription;
use crate::registry::Registry;
use axum::http::StatusCode;
use http_util::HttpError;
use model::RoutingSnapshot;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

/// Maximum number of concurrently open terminals, files and logs.
pub(crate) const READERS_MAX: usize = 64;

/// Requests a reload of the configuration files. The error is the message for the client.
pub type Reloader = mpsc::Sender<oneshot::Sender<Result<(), String>>>;

/// Handles to the parts of a running agent. Cheap to clone.
#[derive(Clone)]
pub struct ApiState {
    pub(crate) description: Arc<NodeDescription>,
    pub(crate) data_path: Arc<dyn DataPath>,
    pub(crate) reports: watch::Receiver<AllocReports>,
    pub(crate) session: watch::Receiver<SessionStatus>,
    pub(crate) routing: watch::Receiver<Option<RoutingSnapshot>>,
    pub(crate) allocs: Allocs,
    pub(crate) csi: Csi,
    pub(crate) data_dir: DataDir,
    pub(crate) ingress: Ingress,
    pub(crate) registry: Registry,
    pub(crate) service_mesh: ServiceMesh,
    pub(crate) servers: ServerClient,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) telemetry: Telemetry,
    /// `None` for `meshctl dev`, which has no configuration files.
    pub(crate) reloader: Option<Reloader>,
    /// Has [`READERS_MAX`] permits.
    pub(crate) readers: Arc<Semaphore>,
}

impl ApiState {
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
