//! Keeps the node's service mesh up to date: which allocations are in it, where their upstreams are, who may connect
//! to whom, and certificates. The mesh is a process of its own ([`connect`]). It is started with the first
//! allocation that needs it, and adopted after a restart of the agent.

mod reconciler;

pub(crate) use connect::DAEMON;

use crate::cluster::client::{Entries, ServerClient};
use crate::datapath::AllocNetwork;
use connect::{AllocListeners, ConnectionStats, Exposed, Inbound, Outbound};
use drivers::daemon::{DaemonClient, DaemonDir};
use model::{AllocId, Allocation, RoutingSnapshot, TaskGroup, namespace};
use reconciler::Reconciler;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long an allocation waits for its listeners and certificates.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

type IntentionList = Vec<(String, String, bool)>;

/// The mesh process's directory.
pub(crate) fn directory(data: &Path) -> PathBuf {
    data.join("connect")
}

/// Why an allocation is not ready in the service mesh.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The problem as the daemon reports it.
    #[error("service mesh: {0}")]
    Listeners(String),
    #[error("service mesh: no server has sent the intentions yet")]
    NoIntentions,
    #[error("service mesh: no server has signed a certificate for `{0}` yet")]
    NoCertificate(String),
    #[error("service mesh: timed out waiting for the daemon; see connect/log in the data directory")]
    TimedOut,
}

/// Handle to the node's mesh; clones share it.
#[derive(Clone)]
pub struct ServiceMesh {
    desired: Arc<watch::Sender<DesiredState>>,
    status: watch::Receiver<MeshStatus>,
}

#[derive(Clone, Default)]
struct DesiredState {
    /// `None` for allocations that an earlier agent has set up and this one has not yet.
    allocs: BTreeMap<AllocId, Option<Arc<MeshAlloc>>>,
    /// Whether `allocs` is complete. Until then, no update may be sent: it would close the listeners of the missing
    /// ones.
    is_complete: bool,
}

struct MeshAlloc {
    alloc: Allocation,
    listeners: AllocListeners,
}

/// What the daemon has reported.
#[derive(Clone, Default)]
struct MeshStatus {
    /// Whether each allocation is ready, or why not.
    outcomes: BTreeMap<AllocId, (Arc<MeshAlloc>, Result<(), JoinError>)>,
    /// `None` before the first status, because the process may be older than the agent.
    counts: Option<Vec<ConnectionStats>>,
}

impl ServiceMesh {
    /// Must be called in a Tokio runtime.
    pub fn start(
        dir: DaemonDir,
        servers: &ServerClient,
        routing: &watch::Receiver<Option<RoutingSnapshot>>,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let (mesh, reconciler) = Self::unconnected();
        tasks.spawn(reconciler.run(DaemonClient::new(DAEMON, dir), servers.clone(), routing.clone()));
        mesh
    }

    fn unconnected() -> (Self, Reconciler) {
        let (desired_tx, desired) = watch::channel(DesiredState::default());
        let (status_tx, status) = watch::channel(MeshStatus::default());
        (Self { desired: Arc::new(desired_tx), status }, Reconciler { desired, status: status_tx })
    }

    /// Names the allocations that were on the node when the agent started. All others leave the mesh.
    pub fn adopt<'a>(&self, allocs: impl IntoIterator<Item = &'a Allocation>) {
        let is_member =
            |alloc: &&Allocation| alloc.task_group().is_some_and(|group| group.connect_services().next().is_some());
        self.desired.send_modify(|desired| {
            for alloc in allocs.into_iter().filter(is_member) {
                desired.allocs.entry(alloc.id).or_default();
            }
            desired.is_complete = true;
        });
    }

    /// Adds an allocation to the mesh if its job asks for that, and waits until it is ready.
    pub async fn join(&self, alloc: &Allocation, network: &AllocNetwork) -> Result<(), JoinError> {
        if !self.update(alloc, network) {
            return Ok(());
        }
        let mut status = self.status.clone();
        let id = alloc.id;
        let is_settled = |status: &MeshStatus| {
            let desired = self.desired.borrow().allocs.get(&id).cloned().flatten();
            let found =
                status.outcomes.get(&id).zip(desired).filter(|((entry, _), desired)| Arc::ptr_eq(entry, desired));
            found.map(|((_, outcome), _)| outcome.clone())
        };
        let settled = timeout(JOIN_TIMEOUT, status.wait_for(|status| is_settled(status) == Some(Ok(())))).await;
        if let Ok(Ok(_)) = settled {
            return Ok(());
        }
        Err(is_settled(&self.status.borrow()).and_then(Result::err).unwrap_or(JoinError::TimedOut))
    }

    /// Applies a changed job. Returns whether the allocation is in the mesh.
    pub fn update(&self, alloc: &Allocation, network: &AllocNetwork) -> bool {
        let listeners = listeners_of(alloc, network);
        let is_known = |entry: Option<&Option<Arc<MeshAlloc>>>| {
            entry.and_then(Option::as_ref).is_some_and(|entry| Some(&entry.listeners) == listeners.as_ref())
        };
        self.desired.send_if_modified(|desired| match &listeners {
            Some(_) if is_known(desired.allocs.get(&alloc.id)) => false,
            Some(listeners) => {
                let entry = MeshAlloc { alloc: alloc.clone(), listeners: listeners.clone() };
                desired.allocs.insert(alloc.id, Some(Arc::new(entry)));
                true
            }
            None => desired.allocs.remove(&alloc.id).is_some(),
        });
        listeners.is_some()
    }

    pub fn leave(&self, id: AllocId) {
        self.desired.send_if_modified(|desired| desired.allocs.remove(&id).is_some());
    }

    /// Connections between services, with the source or the destination on this node.
    pub fn counts(&self) -> Vec<ConnectionStats> {
        self.status.borrow().counts.clone().unwrap_or_default()
    }
}

/// A mesh without a process. It refuses allocations that need one.
impl Default for ServiceMesh {
    fn default() -> Self {
        Self::unconnected().0
    }
}

/// The allocation's listeners; `None` if it has none.
fn listeners_of(alloc: &Allocation, network: &AllocNetwork) -> Option<AllocListeners> {
    let (netns, address) = (network.netns.clone()?, network.address?);
    let own = alloc.job_id().namespace();
    let mut listeners = AllocListeners { netns, ..AllocListeners::default() };
    for (service, connect, _) in alloc.task_group().into_iter().flat_map(TaskGroup::connect_services) {
        let name = namespace::key(own, &service.name);
        let local_target = alloc.connect_port(service).zip(alloc.local_service_addr(service));
        listeners.inbound.extend(local_target.map(|(port, to)| Inbound {
            listen: (address, port).into(),
            service: name.clone().into_owned(),
            to,
        }));
        listeners.outbound.extend(connect.upstreams.iter().map(|upstream| Outbound {
            listen: upstream.local_bind_addr(),
            service: name.clone().into_owned(),
            destination: upstream.service_key(own),
            datacenter: upstream.datacenter.clone(),
        }));
    }
    let group = alloc.task_group()?;
    listeners.exposed.extend(group.exposed_checks().filter_map(|(service, check, port)| {
        let label = check.port_label.as_ref().or(service.port_label.as_ref())?;
        let local_target = service.connect.as_ref()?.local_address.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let (listen, to) = ((address, port).into(), (local_target, alloc.port(label)?.to).into());
        // The node's processes reach its allocations from there.
        Some(Exposed { listen, to, clients: vec![network.resolver?] })
    }));
    (!listeners.inbound.is_empty() || !listeners.outbound.is_empty()).then_some(listeners)
}

/// Source, destination, and whether the one may connect to the other.
pub(crate) fn parse_intentions(entries: &Entries) -> IntentionList {
    let read = |(sides, verdict): (&String, &Vec<u8>)| {
        let (source, destination) = sides.split_once(' ')?;
        Some((source.to_owned(), destination.to_owned(), verdict == b"allow"))
    };
    entries.iter().filter_map(read).collect()
}
