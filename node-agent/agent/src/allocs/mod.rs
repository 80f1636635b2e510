//! The node's allocations. A task called the manager owns the table of allocations, and each allocation
//! has a task (`runner`) that manages its lifecycle.
//!
//! ```text
//!  session --push(generation, all)--> manager --told--> runner --Launch--> supervisor
//!  session <--watch of all reports--- manager <-report-  runner <--ends---
//! ```

mod actions;
mod contact;
mod cores;
mod disk;
#[cfg(test)]
pub mod fixtures;
mod garbage;
mod health;
mod inherit;
mod launch;
mod leaks;
mod lifecycle;
mod machine;
mod manager;
mod owners;
pub(crate) mod ports;
mod reconcile;
mod restart;
mod runner;
mod usage;

pub use actions::{AllocAction, AllocAnswer, TaskUsage};
pub use cores::Cores;
pub use disk::disk_taken_mb;
pub use garbage::GarbageLimits;
pub use health::{CHECK_OUTPUT_BYTES_MAX, CheckRun};
pub use inherit::parts_in;
pub use launch::Launches;
pub use machine::{CheckPlan, LocalState, Protocol};
pub use restart::RestartCount;
pub use usage::{Shares, Usage};

use crate::checks::CheckPool;
use crate::cni::Cni;
use crate::csi::Csi;
use crate::datadir::DataDir;
use crate::datapath::DataPath;
use crate::entropy::Jitter;
use crate::files::Sources;
use crate::service_mesh::ServiceMesh;
use crate::store::{Store, StoreError};
use crate::task_api::TaskApi;
use actions::AllocRequest;
use api::HttpError;
use drivers::{Driver, Launcher};
use manager::{Inbox, Manager};
use model::{AllocId, AllocUpdate, Allocation, Generation, Node};
use runner::Stopping;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

/// Everything that runners share to act on the node.
pub struct Shell {
    /// The node's current description.
    pub node: watch::Receiver<Arc<Node>>,
    pub data: DataDir,
    pub launcher: Launcher,
    pub drivers: Vec<Box<dyn Driver>>,
    /// Capabilities that isolated tasks may have, by driver, replacing the default set.
    pub allow_caps: BTreeMap<String, BTreeSet<String>>,
    pub data_path: Arc<dyn DataPath>,
    pub drain_grace: Duration,
    /// Upper limit for the time between a task's kill signal and SIGKILL, whatever its job asks for.
    pub kill_timeout_max: Duration,
    pub jitter: Jitter,
    pub checks: CheckPool,
    pub launches: Launches,
    pub cores: Cores,
    pub garbage: GarbageLimits,
    /// Which allocations are ended when they exceed their group's disk size.
    pub disk_limits: settings::DiskLimits,
    /// Whether containers' writable layers count towards the disk limit.
    pub container_disk_limits: bool,
    pub csi: Csi,
    pub cni: Cni,
    pub service_mesh: ServiceMesh,
    pub task_api: TaskApi,
    /// Data sources of templates and artifacts.
    pub files: Sources,
    /// The machine's new boot id if it rebooted since the last agent ran. Tasks that vanished with the
    /// reboot have not failed.
    pub rebooted: Option<String>,
}

impl Shell {
    pub fn node(&self) -> Arc<Node> {
        Arc::clone(&self.node.borrow())
    }

    pub fn driver(&self, name: &str) -> Option<&dyn Driver> {
        self.drivers.iter().find(|driver| driver.name() == name).map(|driver| &**driver)
    }
}

/// The latest report of every allocation on the node.
pub type Reports = Arc<BTreeMap<AllocId, Arc<AllocUpdate>>>;

/// Handle to the node's allocations: passes on what the servers want, and reads the results.
#[derive(Clone)]
pub struct Allocs {
    pushes: mpsc::Sender<Push>,
    alloc_requests: mpsc::Sender<(AllocId, AllocRequest)>,
    node_requests: mpsc::Sender<NodeRequest>,
    contact: watch::Sender<bool>,
    reports: watch::Receiver<Reports>,
    /// Ends the manager and the runners when the last clone is dropped.
    _work: Arc<JoinSet<()>>,
}

/// An allocation that is on the node, or was until recently.
#[derive(Clone, Debug)]
pub struct Known {
    pub told: Allocation,
    pub report: Arc<AllocUpdate>,
}

/// Requests that concern all allocations.
enum NodeRequest {
    /// Remove the files of everything that has ended; answered when that is done.
    Collect(oneshot::Sender<()>),
    All(oneshot::Sender<Vec<Known>>),
    /// Stop all tasks, because the machine shuts down.
    ShutDown(Stopping),
}

struct Push {
    generation: Generation,
    allocs: Vec<Allocation>,
}

impl Allocs {
    /// Starts managing the allocations, continuing those of an earlier run: adopts their tasks and removes
    /// unused networks.
    pub async fn start(shell: Shell, store: Store) -> Result<Self, StoreError> {
        let (pushes_to, pushes) = mpsc::channel(4);
        let (alloc_requests_to, alloc_requests) = mpsc::channel(64);
        let (node_requests_to, node_requests) = mpsc::channel(1);
        let (contact_to, contact) = watch::channel(false);
        let (published, reports) = watch::channel(Reports::default());
        let inbox = Inbox { pushes, alloc_requests, node_requests, contact };
        let manager = Manager::start(shell, store, inbox, published).await?;
        let mut work = JoinSet::new();
        work.spawn(manager.run());
        Ok(Self {
            pushes: pushes_to,
            alloc_requests: alloc_requests_to,
            node_requests: node_requests_to,
            contact: contact_to,
            reports,
            _work: Arc::new(work),
        })
    }

    /// Sets all allocations of the node as the servers know them at `generation`. Older generations are
    /// ignored.
    pub async fn push(&self, generation: Generation, allocs: Vec<Allocation>) {
        let _ = self.pushes.send(Push { generation, allocs }).await;
    }

    pub fn reports(&self) -> watch::Receiver<Reports> {
        self.reports.clone()
    }

    /// Sets whether the node has a session with a server; `stop_on_client_after` depends on it.
    pub fn set_contact(&self, connected: bool) {
        self.contact.send_replace(connected);
    }

    pub async fn ask(&self, alloc_id: AllocId, action: AllocAction) -> AllocAnswer {
        self.put(alloc_id, |reply| AllocRequest::Action { action, reply }).await?
    }

    /// Handle of the named task, or of the only running one.
    pub async fn task(&self, alloc_id: AllocId, task: Option<String>) -> Result<drivers::TaskHandle, HttpError> {
        self.put(alloc_id, |reply| AllocRequest::Handle { task, reply }).await?
    }

    /// Removes the files of all allocations that have ended.
    pub async fn collect_garbage(&self) {
        let (done, over) = oneshot::channel();
        if self.node_requests.send(NodeRequest::Collect(done)).await.is_ok() {
            let _ = over.await;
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

    pub async fn all(&self) -> Vec<Known> {
        let (reply, answer) = oneshot::channel();
        // The manager only goes away when the agent ends.
        let _ = self.node_requests.send(NodeRequest::All(reply)).await;
        answer.await.unwrap_or_default()
    }

    /// Resource usage of the allocation's tasks; empty once it has ended.
    pub async fn usage(&self, alloc_id: AllocId) -> Vec<TaskUsage> {
        self.put(alloc_id, |reply| AllocRequest::Usage { reply }).await.unwrap_or_default()
    }

    async fn put<T>(&self, id: AllocId, ask: impl FnOnce(oneshot::Sender<T>) -> AllocRequest) -> Result<T, HttpError> {
        let (reply, answer) = oneshot::channel();
        let gone = || HttpError::not_found(format!("allocation {id} is not on this node, or has ended"));
        self.alloc_requests.send((id, ask(reply))).await.map_err(|_| gone())?;
        answer.await.map_err(|_| gone())
    }
}
