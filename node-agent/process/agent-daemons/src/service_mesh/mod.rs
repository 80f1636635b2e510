//! Keeps the node's service mesh up to date: its allocations, where services are, who may connect to whom, and
//! certificates. The mesh is a process of its own ([`connect`]). It is started when an allocation or the cluster first
//! needs it, and adopted after a restart of the agent.
//!
//! ```text
//! allocations ──> members ──┐
//! routing ──> services, http ├──> feed ──Update──> process ──Status──> readiness of tasks, heartbeats
//! intentions ───────────────┘                         └── signing requests ──> certificates ──> servers
//! ```

mod backup;
mod certificates;
mod connect_blocks;
mod feed;
mod gateways;
mod http;
mod members;
mod paths;
mod reconciler;
mod services;
#[cfg(test)]
mod tests;

pub use connect::DAEMON;
pub use reconciler::Sources;

use agent_core::cluster::MeshProgress;
use agent_core::cluster::client::{Entries, ServerClient};
use agent_core::datapath::AllocNetwork;
use agent_core::mesh::{JoinError, MeshMembership, TaskCaller};
use cgroups::Hierarchies;
use connect::{ConnectionStats, TakeRefusals, TakeTraffic, TrafficEntry};
use daemon::{DaemonClient, DaemonDir};
use dataplane::sites::View;
use drivers::{Isolation, TaskSpec};
use futures::future::BoxFuture;
use members::{Member, Members};
use model::{AllocId, Allocation, MtlsStage, RoutingSnapshot, TaskGroup, namespace};
use paths::Paths;
use reconciler::Reconciler;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use traffic::RefusalEntry;

/// How long an allocation waits for its listeners and certificates.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

type IntentionList = Vec<(String, String, bool)>;

/// The mesh proxy's directory.
pub fn directory(data: &Path) -> PathBuf {
    data.join("connect")
}

/// Handle to the node's mesh; clones share it. The default has no process, and refuses allocations that need one.
#[derive(Clone, Default)]
pub struct ServiceMesh {
    members: watch::Sender<Members>,
    status: watch::Sender<MeshStatus>,
    progress: watch::Sender<MeshProgress>,
    paths: watch::Sender<Paths>,
    /// `None` on a node without a data path.
    link: Option<Arc<MeshHandles>>,
}

struct MeshHandles {
    daemon: DaemonClient,
    servers: ServerClient,
    view: watch::Receiver<Option<View>>,
}

/// What the daemon has reported.
#[derive(Clone, Default)]
struct MeshStatus {
    /// Whether each allocation is ready, or why not.
    outcomes: BTreeMap<AllocId, (Arc<Member>, Result<(), JoinError>)>,
    /// Whether the outcomes cover redirected connections.
    is_redirecting: bool,
    /// The cgroups whose identities the process knows.
    callers: BTreeSet<u64>,
    /// The containers in a network of their own that the process has listeners for, by [`members::task_key`].
    containers: BTreeSet<String>,
    /// `None` before the first status, because the process may be older than the agent.
    counts: Option<Vec<ConnectionStats>>,
    http_events: connect::HttpEvents,
    sites: Vec<connect::SiteStatus>,
    load_failures: Vec<String>,
}

impl ServiceMesh {
    /// Must be called in a Tokio runtime.
    pub fn start(dir: DaemonDir, sources: Sources, tasks: &mut JoinSet<()>) -> Self {
        let daemon = DaemonClient::new(DAEMON, dir);
        let link = MeshHandles { daemon: daemon.clone(), servers: sources.servers.clone(), view: sources.view.clone() };
        let mesh = Self { link: Some(Arc::new(link)), ..Self::default() };
        let members = mesh.members.subscribe();
        let status = mesh.status.clone();
        let progress = mesh.progress.clone();
        let was_running = daemon.is_running();
        if was_running {
            progress.send_replace(MeshProgress::adopted());
        }
        tasks.spawn(paths::run(
            sources.node.clone(),
            sources.view.clone(),
            sources.pin_dir.clone(),
            mesh.paths.clone(),
        ));
        let paths = mesh.paths.subscribe();
        let reconciler = Reconciler { daemon, sources, members, status, progress, paths, backup: Default::default() };
        tasks.spawn(reconciler.run(was_running));
        mesh
    }

    async fn wait_for_outcome(&self, id: AllocId, is_recent: impl Fn(&MeshStatus) -> bool) -> Result<(), JoinError> {
        let outcome = |status: &MeshStatus| {
            let (member, outcome) = status.outcomes.get(&id).filter(|_| is_recent(status))?;
            Arc::ptr_eq(member, self.members.borrow().get(id)?).then(|| outcome.clone())
        };
        let mut status = self.status.subscribe();
        if let Ok(Ok(_)) = timeout(JOIN_TIMEOUT, status.wait_for(|status| outcome(status) == Some(Ok(())))).await {
            return Ok(());
        }
        outcome(&self.status.borrow()).unwrap_or(Err(JoinError::TimedOut))
    }

    /// What the session tells the servers.
    pub fn progress(&self) -> watch::Receiver<MeshProgress> {
        self.progress.subscribe()
    }

    /// The HTTP requests that this node's callers have open.
    pub async fn open_requests(&self) -> ingress::open_requests::OpenRequests {
        let Some(link) = &self.link else { return Vec::new() };
        link.daemon.query(&connect::ListOpenRequests).await.unwrap_or_default()
    }

    /// Who waits for a service that is scaled to zero.
    pub async fn waiting(&self) -> Vec<ingress::waiting::Waiter> {
        let Some(link) = &self.link else { return Vec::new() };
        link.daemon.query(&connect::ListWaiting).await.unwrap_or_default()
    }

    /// The outbound traffic since the last call. Empty if the process is not running.
    pub async fn take_traffic(&self) -> Vec<TrafficEntry> {
        let Some(link) = &self.link else { return Vec::new() };
        link.daemon.query(&TakeTraffic).await.unwrap_or_default()
    }

    /// The same for what the process has refused.
    pub async fn take_refusals(&self) -> Vec<RefusalEntry> {
        let Some(link) = &self.link else { return Vec::new() };
        link.daemon.query(&TakeRefusals).await.unwrap_or_default()
    }

    pub fn http_events(&self) -> connect::HttpEvents {
        self.status.borrow().http_events.clone()
    }

    /// To which other nodes this one cannot open tunnels, and why.
    pub fn path_problem(&self) -> Option<String> {
        self.paths.borrow().problem.clone()
    }

    /// The eBPF programs that the proxy runs without.
    pub fn load_failures(&self) -> Vec<String> {
        self.status.borrow().load_failures.iter().map(|failure| format!("the mesh proxy {failure}")).collect()
    }

    /// On a gateway: why it cannot reach other sites.
    pub fn gateway_problems(&self) -> Vec<String> {
        let status = self.status.borrow();
        let failing = status.sites.iter().filter(|site| !site.problem.is_empty());
        failing.map(|site| format!("this gateway cannot reach {}: {}", site.site, site.problem)).collect()
    }

    /// Connections between services, with the source or the destination on this node.
    pub fn counts(&self) -> Vec<ConnectionStats> {
        self.status.borrow().counts.clone().unwrap_or_default()
    }
}

impl MeshMembership for ServiceMesh {
    fn adopt(&self, allocs: &[&Allocation]) {
        self.members.send_modify(|members| members.adopt(allocs.iter().copied()));
    }

    fn join<'a>(&'a self, alloc: &'a Allocation, network: &'a AllocNetwork) -> BoxFuture<'a, Result<(), JoinError>> {
        Box::pin(async move {
            self.update(alloc, network);
            if alloc.task_group().is_some_and(TaskGroup::has_connect_blocks) {
                self.wait_for_outcome(alloc.id, |_| true).await?;
            }
            Ok(())
        })
    }

    fn wait_until_ready<'a>(&'a self, alloc: &'a Allocation) -> BoxFuture<'a, Result<(), JoinError>> {
        Box::pin(async move {
            let Some(link) = self.link.as_ref().filter(|_| self.members.borrow().get(alloc.id).is_some()) else {
                return Ok(());
            };
            let mut view = link.view.clone();
            // The routing follows a new node's allocations, and a job with `transparent_proxy` starts its own rollout.
            if link.servers.has_session() {
                let is_current =
                    |view: &Option<View>| view.as_ref().is_some_and(|it| has_own_modes(alloc, &it.regional));
                drop(timeout(JOIN_TIMEOUT, view.wait_for(is_current)).await);
            }
            // Connections to other sites need the process in every mode.
            let stage = view.borrow().as_ref().and_then(|view| {
                let for_sites = view.sites.layout.has_gateways().then_some(MtlsStage::Accepting);
                view.regional.mesh.policy.stages.values().max().max(for_sites)
            });
            match stage.unwrap_or_default() {
                MtlsStage::Off => Ok(()),
                MtlsStage::Strict => self.wait_for_outcome(alloc.id, |status| status.is_redirecting).await,
                MtlsStage::Accepting | MtlsStage::Permissive => {
                    if let Err(error) = self.wait_for_outcome(alloc.id, |status| status.is_redirecting).await {
                        tracing::warn!(%error, "starting a task whose connections may be plain at first");
                    }
                    Ok(())
                }
            }
        })
    }

    fn update(&self, alloc: &Allocation, network: &AllocNetwork) {
        self.members.send_if_modified(|members| members.set(alloc, network));
    }

    fn announce_task<'a>(&'a self, id: AllocId, spec: &'a TaskSpec) -> BoxFuture<'a, Option<PathBuf>> {
        Box::pin(async move {
            if !self.status.borrow().is_redirecting || !self.members.borrow().is_in_host_network(id) {
                return None;
            }
            // An engine creates the cgroup and the network only as it starts the process.
            if matches!(spec.isolation, Isolation::Container(_)) {
                tracing::warn!("intentions apply to a container outside the overlay only a moment after its start");
                return None;
            }
            let dir = Hierarchies::detect().ok()?.v2?.join(spec.cgroup_path());
            let cgroup = std::fs::create_dir_all(&dir).and_then(|()| dir.metadata()).ok()?.ino();
            self.on_task_started(id, spec.task.clone(), TaskCaller::Cgroup(Some(cgroup)));
            let mut status = self.status.subscribe();
            let is_known = |status: &MeshStatus| !status.is_redirecting || status.callers.contains(&cgroup);
            if timeout(JOIN_TIMEOUT, status.wait_for(is_known)).await.is_err() {
                tracing::warn!("timed out adding the task to the service mesh; until then it counts as the node");
            }
            Some(dir)
        })
    }

    fn announce_container<'a>(&'a self, id: AllocId, task: &'a str, network: &'a AllocNetwork) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.members.send_if_modified(|members| members.add_container(id, task, network));
            let key = members::task_key(id, task);
            let is_known = |status: &MeshStatus| !status.is_redirecting || status.containers.contains(&key);
            if timeout(JOIN_TIMEOUT, self.status.subscribe().wait_for(is_known)).await.is_err() {
                tracing::warn!("timed out adding the container to the service mesh; its first connections may fail");
            }
        })
    }

    fn on_task_started(&self, id: AllocId, task: String, caller: TaskCaller) {
        self.members.send_if_modified(|members| members.set_task(id, task, Some(caller)));
    }

    fn on_task_ended(&self, id: AllocId, task: &str) {
        self.members.send_if_modified(|members| members.set_task(id, task.to_owned(), None));
    }

    fn leave(&self, id: AllocId) {
        self.members.send_if_modified(|members| members.remove(id));
    }
}

/// Whether the services with `transparent_proxy` are encrypted already.
fn has_own_modes(alloc: &Allocation, routing: &RoutingSnapshot) -> bool {
    let sidecars = alloc.task_group().into_iter().flat_map(TaskGroup::connect_services);
    let mut transparent = sidecars.filter(|(_, sidecar, _)| sidecar.transparent.is_some());
    let stage = |name: &str| routing.mesh.policy.stage(&namespace::key(alloc.job_id().namespace(), name));
    transparent.all(|(service, ..)| stage(&service.name).encrypts())
}

/// Source, destination, and whether the one may connect to the other.
pub fn parse_intentions(entries: &Entries) -> IntentionList {
    let read = |(sides, verdict): (&String, &Vec<u8>)| {
        let (source, destination) = sides.split_once(' ')?;
        Some((source.to_owned(), destination.to_owned(), verdict == b"allow"))
    };
    entries.iter().filter_map(read).collect()
}
