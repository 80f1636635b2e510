//! Keeps the service mesh daemon in sync with the node and the cluster, and tells tasks and servers how far it is.

use super::backup::ProxyBackup;
use super::certificates::Signer;
use super::feed::{self, Feed, Inputs, Takeover, identities_of};
use super::members::Members;
use super::paths::Paths;
use super::{IntentionList, MeshStatus, parse_intentions};
use agent_core::cluster::client::{Entries, Lookup, ServerClient};
use agent_core::cluster::{MeshProgress, MeshTrust};
use agent_core::datapath::DataPath;
use agent_core::mesh::JoinError;
use connect::{ConnectionStats, Status, Update};
use daemon::{DaemonClient, DaemonConnection, DaemonError};
use dataplane::sites::View;
use mesh_config::ConfigEntries;
use model::mesh::identity::node_of_gateway;
use model::{MeshPolicy, MeshReport, Node, RoutedMesh};
use ordered::CollectMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Interval for retrying what does not work yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for renewing certificates and reading counters.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two updates, so that a burst of changes is sent as one.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// How long after the agent's start the tasks of an earlier one may take to be found.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(3);
/// A busy data path must not hold up the updates for longer.
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);

/// What the mesh needs of the rest of the agent.
pub struct Sources {
    pub node: watch::Receiver<Arc<Node>>,
    pub view: watch::Receiver<Option<View>>,
    pub servers: ServerClient,
    pub data_path: Arc<dyn DataPath>,
    /// The directory of the allocations' directories.
    pub allocs_dir: PathBuf,
    /// See [`bpf_loader::mesh_pins`].
    pub pin_dir: PathBuf,
    /// The ingress's version 2 cgroups, if the node has an ingress.
    pub ingress_cgroups: Vec<PathBuf>,
}

pub(super) struct Reconciler {
    pub daemon: DaemonClient,
    pub sources: Sources,
    pub members: watch::Receiver<Members>,
    pub status: watch::Sender<MeshStatus>,
    pub progress: watch::Sender<MeshProgress>,
    pub paths: watch::Receiver<Paths>,
    pub backup: ProxyBackup,
}

/// The connection to the mesh proxy, with what has passed over it.
struct ProxySession {
    connection: DaemonConnection,
    feed: Feed,
    signer: Signer,
    authorities: String,
    /// Until when it need not be asked, unless something changes.
    due: Instant,
}

/// The config entries of the newest routing, which are parsed only when they change.
#[derive(Default)]
struct EntryCache {
    source: RoutedMesh,
    entries: ConfigEntries,
}

impl Reconciler {
    /// Updates the mesh for as long as the agent runs; the process itself outlives the agent.
    pub async fn run(mut self, was_running: bool) {
        let mut cache = EntryCache::default();
        if self.wait_until_needed(was_running, &mut cache).await.is_err() {
            return;
        }
        let (rules_tx, rules) = watch::channel(None);
        let servers = self.sources.servers.clone();
        // If a server does not support the lookup, the daemon keeps the intentions that it has.
        let on_update = |found: Option<Entries>| {
            let Some(fresh) = found.as_ref().map(parse_intentions) else { return };
            rules_tx.send_if_modified(|previous| previous.replace(fresh.clone()).as_ref() != Some(&fresh));
        };
        tokio::select! {
            () = servers.follow(&Lookup::Intentions, on_update) => {}
            _ = self.reconcile(was_running.then(Instant::now), cache, rules) => {}
        }
    }

    async fn wait_until_needed(
        &mut self,
        is_running: bool,
        cache: &mut EntryCache,
    ) -> Result<(), watch::error::RecvError> {
        self.members.wait_for(Members::is_complete).await?;
        let mut is_needed = is_running || self.members.borrow().have_connect_blocks();
        self.sources.view.mark_changed();
        while !is_needed {
            is_needed = tokio::select! {
                changed = self.members.changed() => changed.map(|()| self.members.borrow().have_connect_blocks())?,
                changed = self.sources.view.changed() => {
                    changed?;
                    let view = self.sources.view.borrow().clone();
                    view.is_some_and(|view| feed::is_redirecting(&view.regional, &view.sites, cache.of(&view.regional.mesh)))
                }
            };
        }
        Ok(())
    }

    /// `adopted_at` is set if an earlier agent has left a process.
    async fn reconcile(
        &mut self,
        mut adopted_at: Option<Instant>,
        mut cache: EntryCache,
        mut rules: watch::Receiver<Option<IntentionList>>,
    ) -> Result<(), watch::error::RecvError> {
        let mut link = None;
        loop {
            let mut trust = self.sources.servers.trust_changes();
            let takeover = match adopted_at {
                None => Takeover::Fresh,
                Some(at) if at.elapsed() < EXAMINE_TIMEOUT => Takeover::ExaminingTasks,
                Some(_) => Takeover::Adopted,
            };
            let current = rules.borrow_and_update().clone();
            let synced = match self.sync(link.take(), &mut cache, current.as_ref(), takeover).await {
                Ok(synced) => link.insert(synced),
                Err(error) => {
                    self.on_failure(&error);
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            sleep(UPDATE_INTERVAL_MIN).await;
            let is_closed = tokio::select! {
                changed = self.members.changed() => changed.map(|()| false)?,
                changed = self.sources.view.changed() => changed.map(|()| false)?,
                changed = rules.changed() => changed.map(|()| false)?,
                changed = self.paths.changed() => {
                    changed?;
                    synced.due = Instant::now();
                    false
                }
                Some(()) = async { trust.as_mut()?.changed().await.ok() } => false,
                () = sleep_until(synced.due) => false,
                () = synced.connection.closed() => true,
            };
            if is_closed {
                tracing::warn!("the service mesh daemon has exited; restarting it");
                link = None;
                adopted_at = adopted_at.filter(|_| self.backup.has_adopted_state());
            }
        }
    }

    async fn sync(
        &mut self,
        link: Option<ProxySession>,
        cache: &mut EntryCache,
        rules: Option<&IntentionList>,
        takeover: Takeover,
    ) -> Result<ProxySession, DaemonError> {
        let is_new_link = link.is_none();
        let mut link = match link {
            Some(link) => link,
            None => self.connect().await?,
        };
        let members = self.members.borrow_and_update().clone();
        let view = self.sources.view.borrow_and_update().clone();
        let (routing, sites) = view.map(|view| (Some(view.regional), view.sites)).unwrap_or_default();
        let node = Arc::clone(&self.sources.node.borrow());
        let authorities = self.sources.servers.ca_pem();
        let mesh = routing.as_ref().map(|routing| routing.mesh.clone()).unwrap_or_default();
        let ingress = self.sources.ingress_cgroups.iter().filter(|_| mesh.is_used() || sites.layout.has_gateways());
        let ingress_cgroups: Vec<u64> = ingress.filter_map(|dir| Some(dir.metadata().ok()?.ino())).collect();
        let (update, is_change) = link.feed.next(&Inputs {
            node: &node,
            members: &members,
            routing: routing.as_ref(),
            sites: &sites,
            entries: cache.of(&mesh),
            rules,
            allocs_dir: &self.sources.allocs_dir,
            pin_dir: &self.sources.pin_dir,
            ingress_cgroups: &ingress_cgroups,
            takeover,
        });
        let is_due = link.due <= Instant::now();
        if !is_change && !is_due && link.authorities == authorities && self.has_outcomes(&members) {
            return Ok(link);
        }
        link.authorities = authorities;
        let update = if is_new_link { self.backup.with_keys(update) } else { update };
        let mut response = link.exchange(update, &self.sources.servers, &members, &mut self.backup).await?;
        self.backup.refresh(&self.daemon, routing.is_some()).await;
        let is_signed = response.requests.is_empty();
        forget_refused_gateway(&mut response);
        let problem = node_problem(&link.feed, &members, &response);
        let is_settled = problem.is_none() && is_signed && takeover != Takeover::ExaminingTasks;
        let next = Instant::now() + if is_settled { POLL_INTERVAL } else { RETRY_INTERVAL };
        link.due = if is_due { next } else { link.due.min(next) };
        let trust = MeshTrust { authorities: link.authorities.clone(), is_renewed: response.requests.is_empty() };
        self.publish_outcomes(&link.feed, &members, response);
        let report = self.report(&mesh.policy, problem, is_due).await;
        self.publish_progress(MeshProgress { report, trust: Some(trust) });
        Ok(link)
    }

    /// Connects to the process, which is started if there is none.
    async fn connect(&self) -> Result<ProxySession, DaemonError> {
        let mut connection = self.daemon.connect().await?;
        let has_routing = self.sources.view.borrow().is_some();
        if let Some(state) = self.backup.adopted_state(self.sources.servers.ca_pem()).filter(|_| !has_routing) {
            connection.call(&state).await?;
        }
        Ok(ProxySession::new(connection))
    }

    fn has_outcomes(&self, members: &Members) -> bool {
        let status = self.status.borrow();
        members
            .joined()
            .all(|member| status.outcomes.get(&member.alloc.id).is_some_and(|(of, _)| Arc::ptr_eq(of, member)))
    }

    fn publish_outcomes(&self, feed: &Feed, members: &Members, response: Status) {
        let outcomes = members.joined().map(|member| {
            let id = member.alloc.id;
            (id, (Arc::clone(member), readiness(&id.to_string(), feed, &response)))
        });
        let outcomes = outcomes.collect_map();
        let status = MeshStatus {
            outcomes,
            is_redirecting: feed.is_redirecting(),
            callers: feed.callers(),
            containers: feed.containers().filter(|key| readiness(key, feed, &response).is_ok()).cloned().collect(),
            counts: Some(response.counts),
            http_events: response.http_events,
            sites: response.sites,
            load_failures: response.load_failures,
        };
        if let Some((before, now)) = self.status.borrow().counts.as_ref().zip(status.counts.as_ref()) {
            log_failures(before, now);
        }
        self.status.send_replace(status);
    }

    /// `None` while the cluster has no rollout. Connections are counted at each step of one, and if `recounts`.
    async fn report(&self, policy: &MeshPolicy, problem: Option<String>, recounts: bool) -> Option<MeshReport> {
        let before = policy.is_active().then(|| self.progress.borrow().report.clone().unwrap_or_default())?;
        let ready = if problem.is_none() { policy.index } else { before.ready };
        let mut plain_connections = before.plain_connections;
        if recounts || ready != before.ready {
            let counted = timeout(COUNT_TIMEOUT, self.sources.data_path.plain_connections()).await;
            plain_connections = counted.ok().and_then(Result::ok).unwrap_or(plain_connections);
        }
        let paths = self.paths.borrow().clone();
        let problem = problem.or(paths.problem).unwrap_or_default();
        Some(MeshReport { ready, problem, plain_connections, has_unproven_paths: paths.proven != Some(policy.index) })
    }

    fn on_failure(&self, error: &DaemonError) {
        let reason = usertext::one_line(error);
        tracing::warn!(reason, "failed to update the service mesh daemon; will retry");
        let before = self.progress.borrow().report.clone().unwrap_or_default();
        // The next process gets the current authorities, so a rotation need not wait for it.
        self.publish_progress(MeshProgress { report: Some(MeshReport { problem: reason, ..before }), trust: None });
    }

    fn publish_progress(&self, progress: MeshProgress) {
        self.progress.send_if_modified(|current| std::mem::replace(current, progress.clone()) != progress);
    }
}

impl ProxySession {
    fn new(connection: DaemonConnection) -> Self {
        Self {
            connection,
            feed: Feed::default(),
            signer: Signer::default(),
            authorities: String::new(),
            due: Instant::now(),
        }
    }

    /// Sends the update, and then the certificates that the process asks for.
    async fn exchange(
        &mut self,
        update: Update,
        servers: &ServerClient,
        members: &Members,
        backup: &mut ProxyBackup,
    ) -> Result<Status, DaemonError> {
        let update = Update { authorities: self.authorities.clone(), ..update };
        let response = self.connection.call(&update).await?;
        let certificates = self.signer.sign(servers, (members, &self.feed), &response).await;
        if certificates.is_empty() {
            return Ok(response);
        }
        backup.on_new_certificates();
        let allocs = update.allocs.into_keys().map(|key| (key, None)).collect_map();
        self.connection
            .call(&Update { allocs, authorities: update.authorities, certificates, ..Update::default() })
            .await
    }
}

impl EntryCache {
    fn of(&mut self, mesh: &RoutedMesh) -> &ConfigEntries {
        if (&self.source.entries, &self.source.intentions) != (&mesh.entries, &mesh.intentions) {
            let (entries, errors) = ConfigEntries::from_mesh(mesh);
            for error in errors {
                tracing::warn!(%error, "ignored a config entry; it may be of a newer release");
            }
            (self.entries, self.source) = (entries, RoutedMesh { allocs: Default::default(), ..mesh.clone() });
        }
        &self.entries
    }
}

/// The servers may never allow this node to be a gateway. That must hold up neither a rollout nor a change of the CA.
fn forget_refused_gateway(response: &mut Status) {
    if let Some(at) = response.uncertified.iter().position(|identity| node_of_gateway(identity).is_some()) {
        response.requests.remove(&response.uncertified.remove(at));
    }
}

fn readiness(key: &str, feed: &Feed, response: &Status) -> Result<(), JoinError> {
    if let Some(problem) = response.problems.get(key) {
        return Err(JoinError::Listeners(problem.clone()));
    }
    if !response.has_rules {
        return Err(JoinError::NoIntentions);
    }
    // Tunnels to it, and the connections of a task in the node's network, arrive at the node's listeners.
    let listeners = feed.listeners(key);
    if let Some(problem) =
        response.problems.get(connect::HOST).filter(|_| listeners.is_some_and(|own| !own.identities.is_empty()))
    {
        return Err(JoinError::Listeners(problem.clone()));
    }
    match listeners.into_iter().flat_map(identities_of).find(|identity| response.uncertified.contains(identity)) {
        Some(identity) => Err(JoinError::NoCertificate(identity.clone())),
        None => Ok(()),
    }
}

/// Why some connection from or to this node could not be encrypted now.
fn node_problem(feed: &Feed, members: &Members, response: &Status) -> Option<String> {
    if let Some((key, problem)) = response.problems.iter().next() {
        return Some(if key == connect::HOST { problem.clone() } else { format!("allocation {key}: {problem}") });
    }
    if let Some(identity) = response.uncertified.first() {
        return Some(format!("no server has signed a certificate for `{identity}` yet"));
    }
    if let Some(id) = members.pending().filter(|_| feed.is_redirecting()) {
        return Some(format!("allocation {id} is not set up again yet"));
    }
    let is_waiting = !response.has_rules || feed.is_redirecting() && !feed.has_tunnel_listener();
    is_waiting.then(|| "it is setting up its listeners".to_owned())
}

/// Logs connections that were denied or failed since the last status, once for each pair of services.
fn log_failures(before: &[ConnectionStats], now: &[ConnectionStats]) {
    fn sides(count: &ConnectionStats) -> (&str, &str, bool) {
        (&count.source, &count.destination, count.outbound)
    }
    let before: std::collections::BTreeMap<_, _> = before.iter().map(|count| (sides(count), count)).collect_map();
    for count in now {
        let previous = before.get(&sides(count)).copied();
        let since = |of: fn(&ConnectionStats) -> u64| of(count).saturating_sub(previous.map_or(0, of));
        let denied = since(|count| count.denied);
        let failed = since(|count| count.failed);
        let ConnectionStats { source, destination, reason, .. } = count;
        if denied > 0 {
            tracing::warn!(source, destination, denied, "connections between services were denied by intentions");
        }
        if failed > 0 {
            tracing::warn!(source, destination, failed, reason, "connections between services failed");
        }
    }
}
