//! The node's allocations. One task, the manager, owns the table of allocations. Each allocation has a runner, which
//! feeds events into the allocation's state machine and performs the resulting actions.
//!
//! ```text
//!  session --Assignment--> manager --RunnerCommand--> runner --launch--> supervisor
//!  session <--AllocReports-- manager <----Report----- runner <--exit----
//! ```

mod cleanup;
pub mod cni;
mod cores;
pub mod csi;
mod disk_migration;
mod exclusion;
pub mod fs;
mod hidden_ports;
pub mod host_volumes;
mod log_shipping;
mod manager;
mod port_claims;
mod preparation;
mod runner;
mod state_machine;
pub mod task_files;
mod usage;

pub use cleanup::kill::{control_directories, kill_tasks};
pub use cores::Cores;
pub use disk_migration::migrated_dirs_in;
pub use port_claims::{PortClaim, PortClaims};
pub use runner::{ActionResult, AllocAction, LaunchLimiter, TaskUsage};
pub use usage::{CpuPercent, Usage};

use agent_core::checks::CheckPool;
use agent_core::cluster::{AllocReports, Assignment, SessionStatus};
use agent_core::config::GcLimits;
use agent_core::datapath::DataPath;
use agent_core::mesh::MeshMembership;
use agent_core::node::data_dir::DataDir;
use agent_core::node::store::{Store, StoreError};
use agent_core::util::api_socket::TaskApi;
use agent_core::util::pulse::Pulse;
use agent_core::util::random::Jitter;
use cni::Cni;
use csi::Csi;
use drivers::{Driver, Launcher};
use futures::future::BoxFuture;
use http_util::HttpError;
use log_shipper::{LogShipper, SinkStats};
use manager::{Inbox, Manager};
use model::{AllocId, AllocUpdate, Allocation, Generation, Node, RestartKind};
use runner::{AllocRequest, ShutdownGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use task_files::Sources;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::Instrument;

/// Everything that runners share to act on the node.
pub struct AllocContext {
    /// The node's current description.
    pub node: watch::Receiver<Arc<Node>>,
    pub data_dir: DataDir,
    pub launcher: Launcher,
    pub drivers: Vec<Box<dyn Driver>>,
    /// Capabilities that isolated tasks may have, by driver, replacing the default set.
    pub allow_caps: BTreeMap<String, BTreeSet<String>>,
    /// `None` if the resolver listens only for allocations with a network of their own.
    pub cluster_dns: Option<drivers::ClusterDns>,
    pub data_path: Arc<dyn DataPath>,
    pub drain_grace: Duration,
    /// Upper limit for the time between a task's kill signal and SIGKILL, whatever its job asks for.
    pub kill_timeout_max: Duration,
    pub jitter: Jitter,
    pub checks: CheckPool,
    pub launches: LaunchLimiter,
    pub cores: Cores,
    pub gc: GcLimits,
    /// Which allocations are ended when they exceed their group's disk size.
    pub disk_limits: config::DiskLimits,
    /// Whether containers' writable layers count towards the disk limit.
    pub container_disk_limits: bool,
    pub csi: Csi,
    pub volume_holds: host_volumes::VolumeHolds,
    pub port_claims: PortClaims,
    pub cni: Cni,
    pub service_mesh: Arc<dyn MeshMembership>,
    pub task_api: TaskApi,
    pub log_shipper: LogShipper,
    /// Data sources of templates and artifacts.
    pub sources: Sources,
    /// The machine's new boot id if it rebooted since the last agent ran. Tasks that vanished with the
    /// reboot have not failed.
    pub rebooted: Option<String>,
}

impl AllocContext {
    pub fn node(&self) -> Arc<Node> {
        Arc::clone(&self.node.borrow())
    }

    /// How long a stopping instance keeps running, so that all nodes hear of the stop first. That takes longer in a large
    /// cluster.
    pub fn current_drain_grace(&self) -> Duration {
        let nodes = self.sources.routing.borrow().as_ref().map_or(0, |routing| routing.nodes.len());
        self.drain_grace + model::routing::limits::propagation_delay(nodes)
    }

    async fn image_origin(&self, id: AllocId, spec: &drivers::TaskSpec) -> images::Origin {
        match (spec.image_name(), &self.sources.cluster) {
            (Some(name), Some(servers)) => servers.image_origin(id, name).await,
            _ => images::Origin::Registry,
        }
    }

    pub fn driver(&self, name: &str) -> Option<&dyn Driver> {
        self.drivers.iter().find(|driver| driver.name() == name).map(|driver| &**driver)
    }
}

/// The type and message of a task event. The types are Nomad's.
pub type EventMessage = (&'static str, String);

/// Handle to the node's allocations: delivers assignments and requests, and reads the reports.
#[derive(Clone)]
pub struct Allocs {
    context: Arc<AllocContext>,
    store: Store,
    pushes: mpsc::Sender<Assignment>,
    alloc_requests: mpsc::Sender<(AllocId, AllocRequest)>,
    node_requests: mpsc::Sender<NodeRequest>,
    contact: watch::Sender<ServerContact>,
    reports: watch::Receiver<AllocReports>,
    log_shipper: LogShipper,
    pulse: Pulse,
    /// Ends the manager and the runners when the last clone is dropped.
    _work: Arc<JoinSet<()>>,
}

/// The node's session with the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerContact {
    Lost,
    Connected,
}

impl ServerContact {
    pub fn of(status: &SessionStatus) -> Self {
        if status.connected_to.is_some() { Self::Connected } else { Self::Lost }
    }
}

/// An allocation that is on the node, or was until recently.
#[derive(Clone, Debug)]
pub struct AllocSnapshot {
    pub alloc: Allocation,
    pub report: Arc<AllocUpdate>,
}

/// Requests that concern all allocations.
enum NodeRequest {
    /// Remove the files of everything that has ended; answered when that is done.
    CollectGarbage(oneshot::Sender<()>),
    List(oneshot::Sender<Vec<AllocSnapshot>>),
    /// Stop all tasks, because the machine shuts down.
    ShutDown(ShutdownGuard),
}

impl Allocs {
    /// Starts managing the allocations, continuing those of an earlier run: adopts their tasks and removes
    /// unused networks.
    pub fn start(context: AllocContext, store: Store) -> BoxFuture<'static, Result<Self, StoreError>> {
        Box::pin(async move {
            let (pushes_tx, pushes) = mpsc::channel(4);
            let (alloc_requests_tx, alloc_requests) = mpsc::channel(64);
            let (node_requests_tx, node_requests) = mpsc::channel(1);
            let (contact_tx, contact) = watch::channel(ServerContact::Lost);
            let (published, reports) = watch::channel(AllocReports::default());
            let inbox = Inbox { pushes, alloc_requests, node_requests, contact };
            let log_shipper = context.log_shipper.clone();
            let context = Arc::new(context);
            let manager = Manager::start(Arc::clone(&context), store.clone(), inbox, published).await?;
            let mut work = JoinSet::new();
            let pulse = Pulse::new("the allocation manager");
            work.spawn(manager.run(pulse.clone()).in_current_span());
            Ok(Self {
                context,
                store,
                pushes: pushes_tx,
                alloc_requests: alloc_requests_tx,
                node_requests: node_requests_tx,
                contact: contact_tx,
                reports,
                log_shipper,
                pulse,
                _work: Arc::new(work),
            })
        })
    }

    /// Sets all allocations of the node as the servers know them at `generation`. Older generations are
    /// ignored.
    pub async fn push(&self, generation: Generation, allocs: Vec<Allocation>) {
        let _ = self.pushes.send(Assignment { generation, allocs }).await;
    }

    /// Fetches what the replacement of an allocation will need. The error says why it could not start here.
    pub async fn prepare(&self, draft: &Allocation) -> Result<(), String> {
        preparation::prepare(&self.context, draft, &self.live_allocs().await?).await
    }

    /// Does the same for an allocation of this node that is about to be replaced by its like.
    pub async fn prepare_successor(&self, id: AllocId) -> Result<(), String> {
        let live = self.live_allocs().await?;
        let Some(alloc) = live.iter().find(|alloc| alloc.id == id && alloc.desired == model::DesiredStatus::Run) else {
            return Ok(());
        };
        preparation::prepare(&self.context, alloc, &live).await
    }

    async fn live_allocs(&self) -> Result<Vec<Allocation>, String> {
        let stored =
            manager::with_store(&self.store, Store::allocs).await.map_err(|error| usertext::one_line(&error))?;
        Ok(stored.into_values().filter(|stored| !stored.has_ended()).map(|stored| stored.alloc).collect())
    }

    /// The channel behind [`Allocs::push`], for the session.
    pub fn assignments(&self) -> mpsc::Sender<Assignment> {
        self.pushes.clone()
    }

    pub fn reports(&self) -> watch::Receiver<AllocReports> {
        self.reports.clone()
    }

    /// What each log sink has shipped and lost, by its name.
    pub fn log_sink_stats(&self) -> BTreeMap<String, SinkStats> {
        self.log_shipper.stats()
    }

    /// A message while the manager does not get to its requests.
    pub fn stall(&self) -> Option<String> {
        self.pulse.stall()
    }

    /// `stop_on_client_after` and restarts that wait for a permit depend on this.
    pub fn set_contact(&self, contact: ServerContact) {
        self.contact.send_replace(contact);
    }

    /// Asks the servers for a permit to restart the named task, or all running ones. Returns `false` and does nothing
    /// if the restart needs no permit, or the servers cannot give one.
    pub async fn queue_restart(&self, id: AllocId, task: Option<String>, kind: RestartKind) -> Result<bool, HttpError> {
        self.request(id, |reply| AllocRequest::QueueRestart { task, kind, reply }).await?
    }

    pub async fn perform(&self, alloc_id: AllocId, action: AllocAction) -> ActionResult {
        self.request(alloc_id, |reply| AllocRequest::Action { action, reply }).await?
    }

    /// Handle of the named task, or of the only running one.
    pub async fn task(&self, alloc_id: AllocId, task: Option<String>) -> Result<drivers::TaskHandle, HttpError> {
        self.context.volume_holds.pauses().until_resumed(alloc_id).await;
        self.request(alloc_id, |reply| AllocRequest::Handle { task, reply }).await?
    }

    /// Removes the files of all allocations that have ended.
    pub async fn collect_garbage(&self) {
        let (done, finished) = oneshot::channel();
        if self.node_requests.send(NodeRequest::CollectGarbage(done)).await.is_ok() {
            let _ = finished.await;
        }
    }

    /// Stops all tasks for a shutdown of the machine, and returns once none runs. They start again after the
    /// boot.
    pub async fn shut_down(&self) {
        let (stopping, mut stopped) = mpsc::channel(1);
        if self.node_requests.send(NodeRequest::ShutDown(stopping)).await.is_ok() {
            stopped.recv().await;
        }
    }

    /// Resolves when the manager has ended, which only a panic can cause.
    pub async fn ended(&self) {
        self.node_requests.closed().await;
    }

    pub async fn list(&self) -> Vec<AllocSnapshot> {
        let (reply, response) = oneshot::channel();
        // The manager only goes away when the agent ends.
        let _ = self.node_requests.send(NodeRequest::List(reply)).await;
        response.await.unwrap_or_default()
    }

    /// Resource usage of the allocation's tasks; empty once it has ended.
    pub async fn usage(&self, alloc_id: AllocId) -> Vec<TaskUsage> {
        self.request(alloc_id, |reply| AllocRequest::Usage { reply }).await.unwrap_or_default()
    }

    async fn request<T>(
        &self,
        id: AllocId,
        make_request: impl FnOnce(oneshot::Sender<T>) -> AllocRequest,
    ) -> Result<T, HttpError> {
        let (reply, response) = oneshot::channel();
        let not_found = || HttpError::not_found(format!("allocation {id} is not on this node or has terminated"));
        self.alloc_requests.send((id, make_request(reply))).await.map_err(|_| not_found())?;
        response.await.map_err(|_| not_found())
    }
}
