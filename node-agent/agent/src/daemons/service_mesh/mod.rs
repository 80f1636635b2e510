//! Keeps the node's service mesh up to date: which allocations are in it, where their upstreams are, who may connect
//! to whom, and certificates. The mesh is a process of its own ([`connect`]). It is started with the first
//! allocation that needs it, and found again after a restart of the agent.

use crate::cluster::client::{Entries, Lookup, ServerClient};
use crate::datapath::AllocNetwork;
use connect::{
    AllocListeners, ConnectionStats, Endpoint, Exposed, Inbound, Keeper, KeeperError, Link, Outbound, Status, Update,
};
use futures::future::join_all;
use model::{AllocId, Allocation, RoutingSnapshot, TaskGroup, namespace};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Interval for retrying what does not work yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for renewing certificates and reading counters.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How long an allocation waits for its place in the mesh.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

type IntentionList = Vec<(String, String, bool)>;

/// The mesh process's directory.
pub(crate) fn directory(data: &Path) -> PathBuf {
    data.join("connect")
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
    /// Whether `allocs` is complete. Before, the mesh must not be told, as it would end the others.
    is_complete: bool,
}

struct MeshAlloc {
    alloc: Allocation,
    listeners: AllocListeners,
}

/// What the mesh has answered.
#[derive(Clone, Default)]
struct MeshStatus {
    /// Allocations that are served as wanted, or why not.
    outcomes: BTreeMap<AllocId, (Arc<MeshAlloc>, Result<(), String>)>,
    /// `None` before the first answer, because the process may be older than the agent.
    counts: Option<Vec<ConnectionStats>>,
}

/// Keeps the process up to date with what the handles want.
struct Reconciler {
    desired: watch::Receiver<DesiredState>,
    status: watch::Sender<MeshStatus>,
}

impl ServiceMesh {
    /// Must be called in a Tokio runtime.
    pub fn start(
        daemon: Keeper,
        servers: &ServerClient,
        routing: &watch::Receiver<Option<RoutingSnapshot>>,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let (mesh, reconciler) = Self::unconnected();
        tasks.spawn(reconciler.run(daemon, servers.clone(), routing.clone()));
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

    /// Takes an allocation into the mesh if its job asks for that, and waits until it is there.
    pub async fn join(&self, alloc: &Allocation, network: &AllocNetwork) -> Result<(), String> {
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
        let reason = is_settled(&self.status.borrow()).and_then(Result::err);
        Err(format!("the service mesh: {}", reason.unwrap_or_else(|| "its process does not answer".to_owned())))
    }

    /// Follows a changed job. Returns whether the allocation is in the mesh.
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

    /// Connections between services, as far as this node has an end of them.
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

/// The allocation's part in the mesh; `None` if it has none.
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

/// The instances that may get connections, by upstream.
fn destinations(desired: &DesiredState, routing: &RoutingSnapshot) -> BTreeMap<String, Vec<Endpoint>> {
    let entries = desired.allocs.values().flatten();
    let names: BTreeSet<&String> =
        entries.flat_map(|entry| &entry.listeners.outbound).map(|one| &one.destination).collect();
    let instances = |name: &String| {
        let instances = routing.services.get(name).into_iter().flat_map(|service| &service.instances);
        let active = instances.filter(|instance| instance.is_active());
        let endpoints = active.filter_map(|instance| {
            let address = (instance.address, instance.connect_port?).into();
            Some(Endpoint { address, weight: instance.weight, datacenter: instance.datacenter.clone() })
        });
        endpoints.collect()
    };
    names.into_iter().map(|name| (name.clone(), instances(name))).collect()
}

/// Source, destination, and whether the one may connect to the other.
pub(crate) fn parse_intentions(entries: &Entries) -> IntentionList {
    let read = |(sides, verdict): (&String, &Vec<u8>)| {
        let (source, destination) = sides.split_once(' ')?;
        Some((source.to_owned(), destination.to_owned(), verdict == b"allow"))
    };
    entries.iter().filter_map(read).collect()
}

impl Reconciler {
    /// Updates the mesh for as long as the agent runs; the process itself outlives the agent.
    async fn run(mut self, daemon: Keeper, servers: ServerClient, routing: watch::Receiver<Option<RoutingSnapshot>>) {
        let is_needed =
            |desired: &DesiredState| desired.is_complete && (!desired.allocs.is_empty() || daemon.is_running());
        if self.desired.wait_for(is_needed).await.is_err() {
            return;
        }
        let (rules_tx, rules) = watch::channel(None);
        // A server of an earlier release does not know them; then the process keeps those that it has.
        let on_update = |found: Option<Entries>| {
            let Some(fresh) = found.as_ref().map(parse_intentions) else { return };
            rules_tx.send_if_modified(|previous| previous.replace(fresh.clone()).as_ref() != Some(&fresh));
        };
        tokio::select! {
            () = servers.follow(&Lookup::Intentions, on_update) => {}
            () = self.reconcile(daemon, &servers, routing, rules) => {}
        }
    }

    async fn reconcile(
        &mut self,
        daemon: Keeper,
        servers: &ServerClient,
        mut routing: watch::Receiver<Option<RoutingSnapshot>>,
        mut rules: watch::Receiver<Option<IntentionList>>,
    ) {
        let mut sync = DaemonSync::default();
        loop {
            let desired = self.desired.borrow_and_update().clone();
            let inputs = Inputs {
                destinations: routing.borrow_and_update().as_ref().map(|routing| destinations(&desired, routing)),
                rules: rules.borrow_and_update().clone(),
            };
            let is_settled = match sync.sync(&daemon, servers, &desired, inputs).await {
                Ok(response) => self.on_status(&desired, response),
                Err(error) => {
                    let reason = bpf_loader::one_line(&error);
                    tracing::warn!(reason, "the service mesh is not as it should be; trying again");
                    sync = DaemonSync::default();
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            tokio::select! {
                changed = self.desired.changed() => if changed.is_err() { return },
                changed = routing.changed() => if changed.is_err() { return },
                changed = rules.changed() => if changed.is_err() { return },
                () = sync.closed() => {
                    tracing::warn!("the process of the service mesh has ended; starting another one");
                    sync = DaemonSync::default();
                }
                () = sleep(if is_settled { POLL_INTERVAL } else { RETRY_INTERVAL }) => {}
            }
        }
    }

    /// Returns whether everything is as wanted.
    fn on_status(&self, desired: &DesiredState, response: Status) -> bool {
        self.status.send_modify(|status| {
            status.counts.iter().for_each(|before| log_failures(before, &response.counts));
            let entries = desired.allocs.iter().filter_map(|(id, entry)| Some((*id, Arc::clone(entry.as_ref()?))));
            let with_outcome = |(id, entry): (AllocId, Arc<MeshAlloc>)| {
                let outcome = readiness(id, &entry.listeners, &response);
                (id, (entry, outcome))
            };
            status.outcomes = entries.map(with_outcome).collect();
            status.counts = Some(response.counts);
        });
        self.status.borrow().outcomes.values().all(|(_, outcome)| outcome.is_ok())
    }
}

fn readiness(id: AllocId, listeners: &AllocListeners, response: &Status) -> Result<(), String> {
    if let Some(problem) = response.problems.get(&id.to_string()) {
        return Err(problem.clone());
    }
    if !response.has_rules {
        return Err("no server has said yet who may connect to whom".to_owned());
    }
    let inbound = listeners.inbound.iter().map(|one| &one.service);
    let mut services = inbound.chain(listeners.outbound.iter().map(|one| &one.service));
    match services.find(|service| response.uncertified.contains(service)) {
        Some(service) => Err(format!("no server has signed a certificate for `{service}` yet")),
        None => Ok(()),
    }
}

/// Logs connections that were refused since the last answer, once for each pair of services.
fn log_failures(before: &[ConnectionStats], now: &[ConnectionStats]) {
    let sides = |count: &ConnectionStats| (count.source.clone(), count.destination.clone(), count.outbound);
    for count in now {
        let previous = before.iter().find(|previous| sides(previous) == sides(count));
        let since = |of: fn(&ConnectionStats) -> u64| of(count).saturating_sub(previous.map_or(0, of));
        let (denied, failed) = (since(|count| count.denied), since(|count| count.failed));
        let ConnectionStats { source, destination, reason, .. } = count;
        if denied > 0 {
            tracing::warn!(source, destination, denied, "connections between services that no intention allows");
        }
        if failed > 0 {
            tracing::warn!(source, destination, failed, reason, "connections between services failed");
        }
    }
}

struct Inputs {
    destinations: Option<BTreeMap<String, Vec<Endpoint>>>,
    rules: Option<IntentionList>,
}

/// The connection to the mesh process, with what was sent over it.
#[derive(Default)]
struct DaemonSync {
    connection: Option<Link>,
    destinations: Option<BTreeMap<String, Vec<Endpoint>>>,
    rules: Option<IntentionList>,
}

impl DaemonSync {
    async fn sync(
        &mut self,
        daemon: &Keeper,
        servers: &ServerClient,
        desired: &DesiredState,
        inputs: Inputs,
    ) -> Result<Status, KeeperError> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => self.connection.insert(daemon.reach().await?),
        };
        let listeners = |(id, entry): (&AllocId, &Option<Arc<MeshAlloc>>)| {
            (id.to_string(), entry.as_ref().map(|entry| entry.listeners.clone()))
        };
        let mut change = Update {
            allocs: desired.allocs.iter().map(listeners).collect(),
            destinations: inputs.destinations.clone().filter(|_| inputs.destinations != self.destinations),
            rules: inputs.rules.clone().filter(|_| inputs.rules != self.rules),
            authorities: servers.ca_pem(),
            certificates: BTreeMap::new(),
        };
        let response = connection.follow(&change).await?;
        (self.destinations, self.rules) = (inputs.destinations, inputs.rules);
        change.certificates = sign_certificates(servers, desired, &response).await;
        if change.certificates.is_empty() {
            return Ok(response);
        }
        (change.destinations, change.rules) = (None, None);
        connection.follow(&change).await
    }

    async fn closed(&self) {
        match &self.connection {
            Some(connection) => connection.ended().await,
            None => std::future::pending().await,
        }
    }
}

/// Has the servers sign the requested certificates. Those that fail are requested again.
async fn sign_certificates(
    servers: &ServerClient,
    desired: &DesiredState,
    response: &Status,
) -> BTreeMap<String, String> {
    let signed = response.requests.iter().map(|(service, request)| async move {
        let (namespace, name) = namespace::split(service);
        let runs_service = |entry: &&Arc<MeshAlloc>| {
            let alloc = &entry.alloc;
            let mut connected = alloc.task_group().into_iter().flat_map(TaskGroup::connect_services);
            alloc.job_id().namespace() == namespace && connected.any(|(service, ..)| service.name == name)
        };
        let entry = desired.allocs.values().flatten().find(runs_service)?;
        match servers.sign_service_certificate(entry.alloc.id, name, request).await {
            Ok(certificate) => Some((service.clone(), certificate)),
            Err(reason) => {
                tracing::warn!(service, reason, "no certificate for a service of the mesh");
                None
            }
        }
    });
    join_all(signed).await.into_iter().flatten().collect()
}
