//! Keeps the service mesh daemon in sync with the desired state, and relays its signing requests to the servers.

use super::{DesiredState, IntentionList, JoinError, MeshAlloc, MeshStatus, parse_intentions};
use crate::cluster::client::{Entries, Lookup, ServerClient};
use connect::{AllocListeners, ConnectionStats, Endpoint, Status, Update};
use drivers::daemon::{DaemonClient, DaemonConnection, DaemonError};
use futures::future::join_all;
use model::{AllocId, RoutingSnapshot, TaskGroup, namespace};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Interval for retrying what does not work yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Interval for renewing certificates and reading counters.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the daemon in sync with the desired state.
pub(super) struct Reconciler {
    pub desired: watch::Receiver<DesiredState>,
    pub status: watch::Sender<MeshStatus>,
}

impl Reconciler {
    /// Updates the mesh for as long as the agent runs; the process itself outlives the agent.
    pub async fn run(
        mut self,
        daemon: DaemonClient,
        servers: ServerClient,
        routing: watch::Receiver<Option<RoutingSnapshot>>,
    ) {
        let is_needed =
            |desired: &DesiredState| desired.is_complete && (!desired.allocs.is_empty() || daemon.is_running());
        if self.desired.wait_for(is_needed).await.is_err() {
            return;
        }
        let (rules_tx, rules) = watch::channel(None);
        // If a server does not support the lookup, the daemon keeps the intentions that it has.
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
        daemon: DaemonClient,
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
                    tracing::warn!(reason, "failed to update the service mesh daemon; will retry");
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
                    tracing::warn!("the service mesh daemon has exited; restarting it");
                    sync = DaemonSync::default();
                }
                () = sleep(if is_settled { POLL_INTERVAL } else { RETRY_INTERVAL }) => {}
            }
        }
    }

    /// Returns whether all allocations are ready.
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

fn readiness(id: AllocId, listeners: &AllocListeners, response: &Status) -> Result<(), JoinError> {
    if let Some(problem) = response.problems.get(&id.to_string()) {
        return Err(JoinError::Listeners(problem.clone()));
    }
    if !response.has_rules {
        return Err(JoinError::NoIntentions);
    }
    let inbound = listeners.inbound.iter().map(|one| &one.service);
    let mut services = inbound.chain(listeners.outbound.iter().map(|one| &one.service));
    match services.find(|service| response.uncertified.contains(service)) {
        Some(service) => Err(JoinError::NoCertificate(service.clone())),
        None => Ok(()),
    }
}

/// Logs connections that were denied or failed since the last status, once for each pair of services.
fn log_failures(before: &[ConnectionStats], now: &[ConnectionStats]) {
    let sides = |count: &ConnectionStats| (count.source.clone(), count.destination.clone(), count.outbound);
    for count in now {
        let previous = before.iter().find(|previous| sides(previous) == sides(count));
        let since = |of: fn(&ConnectionStats) -> u64| of(count).saturating_sub(previous.map_or(0, of));
        let (denied, failed) = (since(|count| count.denied), since(|count| count.failed));
        let ConnectionStats { source, destination, reason, .. } = count;
        if denied > 0 {
            tracing::warn!(source, destination, denied, "connections between services were denied by intentions");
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
    connection: Option<DaemonConnection>,
    destinations: Option<BTreeMap<String, Vec<Endpoint>>>,
    rules: Option<IntentionList>,
}

impl DaemonSync {
    async fn sync(
        &mut self,
        daemon: &DaemonClient,
        servers: &ServerClient,
        desired: &DesiredState,
        inputs: Inputs,
    ) -> Result<Status, DaemonError> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => self.connection.insert(daemon.connect().await?),
        };
        let listeners = |(id, entry): (&AllocId, &Option<Arc<MeshAlloc>>)| {
            (id.to_string(), entry.as_ref().map(|entry| entry.listeners.clone()))
        };
        let mut update = Update {
            allocs: desired.allocs.iter().map(listeners).collect(),
            destinations: inputs.destinations.clone().filter(|_| inputs.destinations != self.destinations),
            rules: inputs.rules.clone().filter(|_| inputs.rules != self.rules),
            authorities: servers.ca_pem(),
            certificates: BTreeMap::new(),
        };
        let response = connection.call(&update).await?;
        (self.destinations, self.rules) = (inputs.destinations, inputs.rules);
        update.certificates = sign_certificates(servers, desired, &response).await;
        if update.certificates.is_empty() {
            return Ok(response);
        }
        (update.destinations, update.rules) = (None, None);
        connection.call(&update).await
    }

    async fn closed(&self) {
        match &self.connection {
            Some(connection) => connection.closed().await,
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
            Err(error) => {
                tracing::warn!(service, %error, "failed to get a service certificate signed; will retry");
                None
            }
        }
    });
    join_all(signed).await.into_iter().flatten().collect()
}
