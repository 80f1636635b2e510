//! The control thread of the `meshctl connect` process: applies what the agent sends, and hands over to a successor.

use crate::counters;
use crate::http::{self, HttpState};
use crate::listeners::{self, Inherited, Listeners};
use crate::net::{Host, Netns, OpenRedirectHooks, open_pinned};
use crate::protocol::{
    AllocListeners, Backup, Endpoint, HOST, HostListeners, LIST_OPEN_REQUESTS, LIST_WAITING, SHARE_WAITING, STATE,
    ShareWaiting, Status, TAKE_BACKUP, TAKE_REFUSALS, TAKE_TRAFFIC, TakeBackup, TrafficEntry, UPDATE, Update,
};
use crate::revocation::Revocations;
use crate::shared::Shared;
use crate::tables::{Destination, Identities, Intentions, Local, Tables};
use crate::tls::{KeyStore, StoredKey};
use crate::worker::Workers;
use bpf_loader::SynFilter;
use daemon::{ControlEvent, ControlSocket, DaemonFailure, Handover, HandoverState, json_frame};
use ingress::waiting::{WAITING, Waiter};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

/// Interval for retrying to listen, and for looking whether the namespaces of former allocations are gone.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a connection may take to arrive that the kernel has redirected here before a successor listened.
const REDIRECT_GRACE: Duration = Duration::from_secs(1);
/// How often a replaced process asks its successor about the services for which its calls wait.
const SHARE_INTERVAL: Duration = Duration::from_millis(100);
/// How long the successor lists those calls as waiting.
const SHARED_WAITER_LIFETIME: Duration = Duration::from_millis(500);

pub fn run(directory: &Path, _: &str) -> Result<(), DaemonFailure> {
    run_with(directory, Box::new(open_pinned))
}

pub fn run_with(directory: &Path, open_redirect_hooks: OpenRedirectHooks) -> Result<(), DaemonFailure> {
    let mut handover = Handover::request(directory);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let frame = handover.frames.iter().find(|(kind, _)| *kind == STATE);
        let state =
            frame.map_or_else(|| Ok(State::default()), |(_, state)| State::parse(state)).unwrap_or_else(|error| {
                daemon::log_warning!("failed to read the previous process's state; starting without it: {error}");
                State::default()
            });
        let sockets = handover.sockets.drain(..).map(TcpListener::from);
        let inherited = sockets.filter_map(|socket| Some((socket.local_addr().ok()?, socket))).collect();
        // The predecessor stops listening when its control socket is taken.
        let process = Process::new(state, inherited, open_redirect_hooks)?;
        let events = ControlSocket::take_over(directory, handover)?;
        process.serve_control(events, directory).await;
        Ok(())
    })
}

/// Everything that a successor needs. Older releases write and read some of the same fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    #[serde(flatten, skip_deserializing)]
    update: Update,
    keys: BTreeMap<String, StoredKey>,
}

impl State {
    /// In two passes, because serde reads no map with numbers as keys inside a flattened field.
    fn parse(json: &[u8]) -> serde_json::Result<Self> {
        Ok(Self { update: serde_json::from_slice(json)?, ..serde_json::from_slice(json)? })
    }
}

struct Process {
    allocs: BTreeMap<String, Alloc>,
    host: (HostListeners, Listeners),
    destinations: BTreeMap<String, Vec<Endpoint>>,
    rules: Vec<(String, String, bool)>,
    keys: KeyStore,
    http: HttpState,
    /// The next snapshot.
    tables: Tables,
    shared: Arc<Shared>,
    workers: Workers,
    host_netns: Arc<Host>,
    open_redirect_hooks: OpenRedirectHooks,
    inherited: Inherited,
    /// The namespaces of former allocations, while connections use them.
    departed: Vec<Weak<Netns>>,
    revocations: Revocations,
    /// Who waits at replaced processes, and when they last said so.
    shared_waiters: BTreeMap<Waiter, Instant>,
}

struct Alloc {
    desired: AllocListeners,
    /// An error if its namespace cannot be opened.
    listeners: io::Result<Listeners>,
    is_applied: bool,
}

impl Alloc {
    /// Whether its path leads to a namespace that is not the open one. A missing path does not count: the agent puts it
    /// back, and the namespace lives on meanwhile.
    fn has_new_namespace(&self, host: &Host) -> bool {
        let open = self.listeners.as_ref().ok().map(|listeners| listeners.netns.id());
        host.netns_at(&self.desired.netns).is_some_and(|found| Some(found) != open)
    }
}

impl Process {
    fn new(state: State, inherited: Inherited, open_redirect_hooks: OpenRedirectHooks) -> io::Result<Self> {
        let host_netns = Host::open()?;
        let http = HttpState::default();
        let shared = Arc::new(Shared::new(Netns::of_host(&host_netns)));
        let mut process = Self {
            allocs: BTreeMap::new(),
            host: (HostListeners::default(), Listeners::new(Arc::clone(&shared.host))),
            destinations: BTreeMap::new(),
            rules: Vec::new(),
            keys: KeyStore::default(),
            workers: Workers::start(&shared, &http)?,
            http,
            tables: Tables::default(),
            shared,
            host_netns,
            open_redirect_hooks,
            inherited,
            departed: Vec::new(),
            revocations: Revocations::default(),
            shared_waiters: BTreeMap::new(),
        };
        process.apply(Update { restored_keys: state.keys, ..state.update });
        process.inherited.clear();
        Ok(process)
    }

    async fn serve_control(mut self, mut events: mpsc::Receiver<ControlEvent>, directory: &Path) {
        let mut retries = interval(RETRY_INTERVAL);
        retries.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                event = events.recv() => match event {
                    // The sender may have disconnected meanwhile.
                    Some(ControlEvent::Request { kind, body, reply }) => {
                        drop(self.on_request(kind, &body).map(|response| reply.send(response)));
                    }
                    Some(ControlEvent::HandOver(successor)) => {
                        drop(self.handover_state().map(|state| successor.send(state)));
                    }
                    Some(ControlEvent::Replaced) => return self.drain(directory).await,
                    Some(ControlEvent::Stop) | None => return,
                },
                _ = retries.tick() => {
                    if self.has_outdated_maps() {
                        return daemon::log_warning!("the data path has new maps; exiting, so that the agent starts another proxy");
                    }
                    self.check_departed();
                    self.reopen_namespaces();
                    self.listen();
                }
            }
        }
    }

    fn on_request(&mut self, kind: u8, body: &[u8]) -> io::Result<Vec<u8>> {
        match kind {
            UPDATE => json_frame(kind, &self.apply(serde_json::from_slice(body)?)),
            TAKE_TRAFFIC => json_frame(kind, &self.take_traffic()),
            LIST_WAITING => json_frame(kind, &self.list_waiting()),
            SHARE_WAITING => json_frame(kind, &self.on_shared_waiters(serde_json::from_slice(body)?)),
            LIST_OPEN_REQUESTS => json_frame(kind, &ingress::open_requests::list()),
            TAKE_REFUSALS => json_frame(kind, &self.shared.refusals.lock().take()),
            TAKE_BACKUP => {
                let TakeBackup { keys_only } = serde_json::from_slice(body)?;
                json_frame(kind, &Backup { keys: self.keys.export(), state: (!keys_only).then(|| self.export()) })
            }
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn list_waiting(&mut self) -> Vec<Waiter> {
        self.shared_waiters.retain(|_, shared_at| shared_at.elapsed() < SHARED_WAITER_LIFETIME);
        WAITING.list().into_iter().chain(self.shared_waiters.keys().cloned()).collect()
    }

    /// See [`ShareWaiting`].
    fn on_shared_waiters(&mut self, waiters: Vec<Waiter>) -> Option<Update> {
        let is_sleeping = |waiter: &Waiter| {
            self.tables.services.get(&waiter.service).is_some_and(|entry| entry.service.wake_timeout.is_some())
        };
        let has_woken = !waiters.iter().all(is_sleeping);
        self.shared_waiters.extend(waiters.into_iter().map(|waiter| (waiter, Instant::now())));
        has_woken.then(|| self.export())
    }

    fn take_traffic(&self) -> Vec<TrafficEntry> {
        let mut entries = [counters::take(self.workers.counters()), self.http.take_traffic()].concat();
        for entry in &mut entries {
            if let Some(remote_endpoint) =
                entry.instance.and_then(|address| self.tables.gateways.remote_endpoint(address))
            {
                entry.region.clone_from(&remote_endpoint.remote.region);
            }
        }
        entries
    }

    fn apply(&mut self, update: Update) -> Status {
        let Update {
            allocs,
            destinations,
            rules,
            authorities,
            certificates,
            restored_keys,
            settings,
            host,
            services,
            nodes,
            http,
            gateway,
        } = update;
        let has_new_rules = rules.is_some() || settings.is_some();
        let has_new_host = host.is_some();
        self.rules = rules.unwrap_or_else(|| std::mem::take(&mut self.rules));
        self.host.0 = host.unwrap_or_else(|| std::mem::take(&mut self.host.0));
        if let Some(settings) = settings {
            let closed = settings.closed_namespaces.clone();
            self.tables.restrictions =
                Arc::new(model::Restrictions { apply: !closed.is_empty(), closed, ..Default::default() });
            self.tables.settings = Arc::new(settings);
        }
        if has_new_rules {
            let has_wildcard_intention = self.tables.settings.has_wildcard_intention;
            self.tables.intentions = Arc::new(Intentions::new(&self.rules, has_wildcard_intention));
        }
        if nodes.replace || !nodes.entries.is_empty() {
            self.tables.nodes = Arc::new(self.tables.nodes.with(nodes));
        }
        self.tables.services.apply(services);
        self.tables.http.apply(http);
        self.tables.gateways.apply(gateway, &self.tables.settings, &self.tables.nodes);
        if self.set_allocs(allocs) || has_new_host {
            self.tables.local = Arc::new(self.local());
        }
        if let Some(destinations) = destinations {
            self.set_destinations(destinations);
        }
        let identities = self.identities();
        self.keys.set_authorities(&authorities);
        self.keys.restore(restored_keys);
        self.set_keys(&identities, certificates);
        // Before anything listens that needs them.
        self.shared.tables.send_replace(Arc::new(self.tables.clone()));
        self.listen();
        self.revocations.update(&self.shared, &self.tables, &self.host.0.callers);
        let status = self.status();
        self.shared.stats.retain(&identities, Instant::now());
        status
    }

    /// Returns whether anything has changed.
    fn set_allocs(&mut self, desired: BTreeMap<String, Option<AllocListeners>>) -> bool {
        let mut before = std::mem::take(&mut self.allocs);
        let mut has_changed = false;
        for (id, desired) in desired {
            let is_reusable = |alloc: &Alloc| match (&desired, &alloc.listeners) {
                (Some(desired), Ok(_)) if desired.netns == alloc.desired.netns => {
                    !alloc.has_new_namespace(&self.host_netns)
                }
                (Some(desired), Ok(listeners)) => listeners.netns.is_at(&desired.netns),
                (_, listeners) => listeners.is_ok(),
            };
            let kept = if before.get(&id).is_some_and(is_reusable) { before.remove(&id) } else { None };
            let desired = desired.or_else(|| Some(before.get(&id)?.desired.clone()));
            let alloc = match (kept, desired) {
                (Some(alloc), Some(desired)) if alloc.desired != desired => {
                    Alloc { desired, is_applied: false, ..alloc }
                }
                (Some(alloc), _) => alloc,
                (None, Some(desired)) => {
                    let netns = Netns::open(&self.host_netns, &desired.netns);
                    Alloc { desired, listeners: netns.map(Arc::new).map(Listeners::new), is_applied: false }
                }
                (None, None) => continue,
            };
            has_changed |= !alloc.is_applied;
            self.allocs.insert(id, alloc);
        }
        has_changed |= !before.is_empty();
        self.depart(before);
        has_changed
    }

    /// No update announces that a namespace has appeared at an allocation's path.
    fn reopen_namespaces(&mut self) {
        if self.allocs.values().any(|alloc| alloc.has_new_namespace(&self.host_netns)) {
            self.set_allocs(self.allocs.iter().map(|(id, alloc)| (id.clone(), Some(alloc.desired.clone()))).collect());
            self.tables.local = Arc::new(self.local());
            self.shared.tables.send_replace(Arc::new(self.tables.clone()));
        }
    }

    /// Closes the listeners of allocations. They may only have left the mesh, so their connections go on for as long as
    /// their namespaces exist.
    fn depart(&mut self, allocs: BTreeMap<String, Alloc>) {
        let listeners = allocs.into_values().filter_map(|alloc| alloc.listeners.ok());
        self.departed.extend(listeners.map(|listeners| Arc::downgrade(&listeners.netns)));
    }

    fn check_departed(&mut self) {
        self.departed.retain(|netns| netns.upgrade().inspect(|netns| netns.check_path()).is_some());
    }

    fn local(&self) -> Local {
        let mut local = Local::default();
        local.add_targets(&self.shared.host, None, &self.host.0.targets);
        for Alloc { desired, listeners, .. } in self.allocs.values() {
            let Ok(Listeners { netns, .. }) = listeners else { continue };
            local.add_alloc(netns, desired);
        }
        local
    }

    fn set_destinations(&mut self, destinations: BTreeMap<String, Vec<Endpoint>>) {
        let mut before = std::mem::replace(&mut self.destinations, destinations);
        // Allocations that the agent has not set up again yet keep their upstreams.
        for upstream in self.allocs.values().flat_map(|alloc| &alloc.desired.outbound) {
            if let Some((name, endpoints)) = before.remove_entry(&upstream.destination) {
                self.destinations.entry(name).or_insert(endpoints);
            }
        }
        let upstream = |(name, endpoints): (&String, &Vec<Endpoint>)| {
            let name = Arc::from(name.as_str());
            let instances =
                endpoints.iter().map(|one| Arc::new(Destination::of_endpoint(&name, one.clone()))).collect();
            (name, instances)
        };
        self.tables.upstreams = Arc::new(self.destinations.iter().map(upstream).collect());
    }

    /// Those for which this node needs a certificate.
    fn identities(&self) -> BTreeSet<String> {
        let mut identities = BTreeSet::new();
        for Alloc { desired, .. } in self.allocs.values() {
            identities.extend(desired.inbound.iter().map(|listener| listener.service.clone()));
            identities.extend(desired.outbound.iter().map(|listener| listener.service.clone()));
            identities.extend(desired.targets.iter().map(|target| target.service.clone()));
            identities.extend(desired.identities.iter().cloned().chain(http::identities(desired)));
        }
        let (host, _) = &self.host;
        identities.extend(host.callers.values().flatten().cloned());
        let needs_own = host.tunnel.is_some() || host.redirected || self.tables.gateways.has_paths();
        identities.extend(needs_own.then(|| self.tables.settings.node_identity.clone()));
        identities.extend(self.tables.gateways.identity.as_deref().map(str::to_owned));
        identities
    }

    fn set_keys(&mut self, identities: &BTreeSet<String>, certificates: BTreeMap<String, String>) {
        for (service, certificate) in certificates {
            if let Err(reason) = self.keys.install_certificate(&service, certificate) {
                daemon::log_warning!("{service}: failed to install a certificate: {reason}");
            }
        }
        self.keys.retain(identities);
        self.tables.identities = Arc::new(Identities::new(self.keys.identities()));
        self.tables.gateways.set_keys(&self.keys, &self.tables.identities);
    }

    /// Opens the listeners that have changed or failed.
    fn listen(&mut self) {
        if self.shared.is_replaced() {
            return;
        }
        self.open_data_path();
        let settings = &self.tables.settings;
        let (host, listeners) = &mut self.host;
        let purposes = listeners::of_host(host, &settings.node_identity, self.tables.gateways.listener());
        listeners.update(purposes, &self.workers, &mut self.inherited);
        for Alloc { desired, listeners, is_applied } in self.allocs.values_mut().filter(|alloc| !alloc.is_applied) {
            let Ok(listeners) = listeners else { continue };
            listeners.update(listeners::of_alloc(desired), &self.workers, &mut self.inherited);
            *is_applied = listeners.problem.is_none();
        }
    }

    fn has_outdated_maps(&self) -> bool {
        let opened = self.host_netns.redirect_hooks.get().zip(self.tables.settings.pin_dir.as_ref());
        opened.is_some_and(|(hooks, pins)| hooks.is_replaced(pins))
    }

    /// Until this succeeds, the listeners for redirected connections report that the data path is not attached.
    fn open_data_path(&self) {
        let Host { redirect_hooks, syn_filter, .. } = &*self.host_netns;
        let (None, Some(pins)) = (redirect_hooks.get(), &self.tables.settings.pin_dir) else { return };
        let Ok(hooks) = (self.open_redirect_hooks)(pins) else { return };
        redirect_hooks.get_or_init(|| hooks);
        match SynFilter::load() {
            Ok((filter, queue)) => {
                syn_filter.get_or_init(|| filter);
                self.workers.watch_syns(queue);
            }
            Err(error) => daemon::log_warning!(
                "failed to load the SYN filter, so a connect to a closed port succeeds and is then reset: {}",
                usertext::one_line(&error)
            ),
        }
    }

    fn status(&mut self) -> Status {
        let problem = |(id, alloc): (&String, &Alloc)| match &alloc.listeners {
            Ok(listeners) => Some((id.clone(), listeners.problem.clone()?)),
            Err(error) => Some((id.clone(), format!("failed to open the allocation's network namespace: {error}"))),
        };
        let of_host = self.host.1.problem.clone().map(|problem| (HOST.to_owned(), problem));
        let problems = self.allocs.iter().filter_map(problem).chain(of_host).collect();
        let has_rules = self.tables.intentions.are_known();
        let counts = self.shared.stats.snapshot();
        let http_events = self.http.events();
        let sites = self.tables.gateways.status();
        let load_failures = bpf_loader::load_failures();
        let mut status = Status { problems, has_rules, counts, http_events, sites, load_failures, ..Status::default() };
        self.keys.add_signing_requests(SystemTime::now(), &mut status);
        status
    }

    fn all_listeners(&mut self) -> impl Iterator<Item = &mut Listeners> {
        self.allocs.values_mut().flat_map(|alloc| &mut alloc.listeners).chain([&mut self.host.1])
    }

    /// The update that brings a new process to this one's state, without the keys.
    fn export(&self) -> Update {
        Update {
            allocs: self.allocs.iter().map(|(id, alloc)| (id.clone(), Some(alloc.desired.clone()))).collect(),
            destinations: Some(self.destinations.clone()),
            rules: Some(self.rules.clone()),
            authorities: self.keys.authorities().to_owned(),
            certificates: BTreeMap::new(),
            restored_keys: BTreeMap::new(),
            settings: Some((*self.tables.settings).clone()),
            host: Some(self.host.0.clone()),
            services: self.tables.services.export(),
            nodes: self.tables.nodes.export(),
            http: self.tables.http.export(),
            gateway: self.tables.gateways.export(),
        }
    }

    fn handover_state(&mut self) -> io::Result<HandoverState> {
        let state = State { update: self.export(), keys: self.keys.export() };
        let sockets = self.all_listeners().flat_map(|listeners| Listeners::sockets_for_successor(listeners));
        Ok(HandoverState { sockets: sockets.collect::<io::Result<_>>()?, frames: json_frame(STATE, &state)? })
    }

    /// Serves the open connections until they end, without a timeout.
    async fn drain(mut self, directory: &Path) {
        self.shared.set_replaced();
        if self.all_listeners().map(Listeners::close_unless_redirected).filter(|is_redirected| *is_redirected).count()
            > 0
        {
            sleep(REDIRECT_GRACE).await;
        }
        let allocs = std::mem::take(&mut self.allocs);
        self.depart(allocs);
        self.host.1.update(Vec::new(), &self.workers, &mut self.inherited);
        self.workers.drain();
        while !self.workers.are_done() {
            let waiters = WAITING.list();
            if waiters.is_empty() {
                sleep(RETRY_INTERVAL).await;
            } else {
                self.share_waiters(directory, waiters).await;
                sleep(SHARE_INTERVAL).await;
            }
            self.check_departed();
        }
    }

    /// Has the successor wake the services, and takes its tables once they have instances. The held calls then go on here.
    async fn share_waiters(&mut self, directory: &Path, waiters: Vec<Waiter>) {
        let Some(mut successor) = daemon::DaemonConnection::open(crate::DAEMON.command, directory) else { return };
        match timeout(RETRY_INTERVAL, successor.call(&ShareWaiting(waiters))).await {
            Ok(Ok(Some(update))) => {
                self.apply(update);
                let allocs = std::mem::take(&mut self.allocs);
                self.depart(allocs);
            }
            Ok(Ok(None)) => {}
            Ok(Err(error)) => ingress::log_failure!("failed to hand over held calls: {}", usertext::one_line(&error)),
            Err(_) => ingress::log_failure!("timed out handing over held calls"),
        }
    }
}
