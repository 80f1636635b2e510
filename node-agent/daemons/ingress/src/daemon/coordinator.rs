//! Shared state of the ingress: passes the agent's updates to all workers, collects counters, and keeps
//! everything that a successor needs.

use crate::daemon::certificates::CertificateStore;
use crate::daemon::health::{Freshness, HealthCheck, ServiceHealth, Unhealthy};
use crate::daemon::ledger::{Ledger, Recent};
use crate::daemon::pages::Pages;
use crate::daemon::protocol::{
    ADD_TRAFFIC, AllocationRanges, CLOSE_TAP, LIST_OPEN_REQUESTS, LIST_WAITING, LISTENING, NodeState, OverrideList,
    READ_TAP, REPORT, ReadTap, Report, RouteEntry, TAKE_TRAFFIC, UPDATE, Update,
};
use crate::filters::SharedFilters;
use crate::options::Options;
use crate::telemetry::spans::SpanExport;
use crate::telemetry::stats::{Stats, StatsByRoute};
use crate::telemetry::tap::{TAP_EVENTS_MAX, TapBatch};
use daemon::{HandoverState, frame, json_frame};
use ipnet::IpNet;
use parking_lot::{Mutex, MutexGuard};
use route_tags::{ServiceTags, Table};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// An agent collects the traffic counts every five seconds.
const AGENT_SILENCE_MAX: Duration = Duration::from_secs(8);
/// A new agent takes seconds to learn the routes. One that was only frozen may have no update to send.
const FIRST_UPDATE_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Coordinator {
    pub options: Options,
    pub stats: Vec<Stats>,
    pub filters: Arc<SharedFilters>,
    pub shutdown: watch::Sender<bool>,
    pub table: watch::Sender<Table>,
    /// See [`NodeState::lost`]. Changes after `table`.
    pub lost_nodes: watch::Sender<BTreeSet<IpNet>>,
    /// See [`NodeState::mesh_policy`].
    pub mesh_policy: watch::Sender<u64>,
    pub pages: watch::Sender<Arc<Pages>>,
    pub certificates: CertificateStore,
    pub spans: SpanExport,
    ledger: Mutex<Ledger>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    sockets: Vec<(SocketAddr, TcpListener)>,
    closed_addresses: super::interfaces::ClosedAddresses,
    generation: u64,
    is_drained: bool,
    /// The process is shutting down without a successor.
    is_shutting_down: bool,
    /// This process has received a health check.
    was_checked: bool,
    agent_heard_at: Option<Instant>,
    /// When an agent has ended a silence, unless it has sent an update since.
    agent_returned_at: Option<Instant>,
    services: BTreeMap<String, ServiceTags>,
    health: BTreeMap<String, ServiceHealth>,
    node: NodeState,
    allocation_ranges: AllocationRanges,
    overrides: OverrideList,
}

impl State {
    fn freshness(&self) -> Freshness {
        let awaits_update = self.agent_returned_at.is_some_and(|at| at.elapsed() < FIRST_UPDATE_TIMEOUT);
        if self.has_agent() && !awaits_update && !self.node.is_disconnected {
            Freshness::Current
        } else {
            Freshness::Stale
        }
    }

    fn has_agent(&self) -> bool {
        self.agent_heard_at.is_some_and(|at| at.elapsed() < AGENT_SILENCE_MAX)
    }

    fn on_agent(&mut self) {
        if !self.has_agent() {
            self.agent_returned_at = Some(Instant::now());
        }
        self.agent_heard_at = Some(Instant::now());
    }

    /// Checks the conditions that apply to all services.
    fn check(&mut self) -> Result<(), Unhealthy> {
        self.was_checked = true;
        let failures = [
            (self.is_shutting_down, Unhealthy::ShuttingDown),
            (self.generation == 0, Unhealthy::NoRoutes),
            (self.is_drained, Unhealthy::Drained),
            (self.node.lacks_kernel_routes, Unhealthy::NoKernelRoutes),
        ];
        failures.into_iter().find_map(|(applies, reason)| applies.then_some(reason)).map_or(Ok(()), Err)
    }
}

impl Coordinator {
    /// Closes the listeners at the addresses of the interfaces that are not listed.
    pub fn follow_addresses(&self) -> io::Result<()> {
        let state = &mut *self.state();
        state.closed_addresses.refresh(self.options.interfaces.as_ref(), &state.sockets)
    }

    /// `sockets` are the listening sockets, for a successor.
    pub fn new(options: Options, filters: SharedFilters, sockets: Vec<(SocketAddr, TcpListener)>) -> Self {
        let table = watch::Sender::new(Table::new(options.matcher));
        Self {
            filters: Arc::new(filters),
            stats: (0..options.threads()).map(|_| Stats::default()).collect(),
            shutdown: watch::Sender::new(false),
            certificates: CertificateStore::new(table.subscribe()),
            table,
            pages: watch::Sender::default(),
            lost_nodes: watch::Sender::default(),
            mesh_policy: watch::Sender::default(),
            spans: SpanExport::default(),
            ledger: Mutex::new(Ledger::new(Instant::now())),
            state: Mutex::new(State { sockets, ..State::default() }),
            options,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Handles a request from the agent; `None` if it is invalid.
    pub fn on_request(&self, kind: u8, body: &[u8]) -> Option<Vec<u8>> {
        self.state().on_agent();
        match kind {
            UPDATE => {
                self.apply(serde_json::from_slice(body).ok()?);
                Some(frame(UPDATE, &[]))
            }
            REPORT => json_frame(REPORT, &self.report()).ok(),
            TAKE_TRAFFIC => json_frame(TAKE_TRAFFIC, &self.ledger().take_for_agent(Instant::now())).ok(),
            ADD_TRAFFIC => {
                self.ledger.lock().add(serde_json::from_slice::<Vec<_>>(body).ok()?, Instant::now());
                Some(frame(ADD_TRAFFIC, &[]))
            }
            LIST_OPEN_REQUESTS => json_frame(LIST_OPEN_REQUESTS, &crate::open_requests::list()).ok(),
            LIST_WAITING => json_frame(LIST_WAITING, &crate::waiting::WAITING.list()).ok(),
            READ_TAP => json_frame(READ_TAP, &self.read_tap(&serde_json::from_slice(body).ok()?)).ok(),
            CLOSE_TAP => {
                let id = serde_json::from_slice(body).ok()?;
                for stats in self.stats.iter() {
                    stats.lock().taps.close(id);
                }
                Some(frame(CLOSE_TAP, &[]))
            }
            _ => None,
        }
    }

    pub fn apply(&self, update: Update) {
        // A process without a port for TLS does not keep the keys that its predecessor had.
        if let Some(certificates) = update.certificates.filter(|_| self.options.secure.is_some()) {
            self.certificates.apply(certificates);
        }
        if let Some(pages) = update.pages {
            self.pages.send_replace(Arc::new(pages));
        }
        if let Some(settings) = self.options.tracing.as_ref().filter(|_| update.is_full) {
            self.spans.configure(settings, update.collector);
        }
        let mut state = self.state();
        if let Some(ranges) = update.allocation_ranges {
            let shared: Arc<[IpNet]> = ranges.as_slice().into();
            for stats in self.stats.iter() {
                stats.lock().traffic.allocation_ranges = Arc::clone(&shared);
            }
            state.allocation_ranges = ranges;
        }
        let mut table = if update.is_full { Table::new(self.options.matcher) } else { self.table.borrow().clone() };
        if update.is_full {
            state.services.clear();
            state.health.clear();
            state.overrides = update.overrides;
        }
        for (service, health) in update.health {
            match health {
                Some(health) => state.health.insert(service, health),
                None => state.health.remove(&service),
            };
        }
        for service in update.removed {
            table.remove(&service);
            state.services.remove(&service);
        }
        for tags in update.services {
            table.update(&tags);
            state.services.insert(tags.service.clone(), tags);
        }
        state.generation = update.generation;
        state.agent_returned_at = None;
        state.is_drained = update.is_drained;
        self.table.send_replace(table);
        if state.node.lost != update.node.lost {
            self.lost_nodes.send_replace(update.node.lost.clone());
        }
        if state.node.mesh_policy != update.node.mesh_policy {
            self.mesh_policy.send_replace(update.node.mesh_policy);
        }
        state.node = update.node;
    }

    /// Whether load balancers should send to this node. A replaced process answers for its successor.
    pub fn node_health(&self) -> Result<HealthCheck, Unhealthy> {
        let mut state = self.state();
        state.check()?;
        if self.options.is_health_only && !state.services.is_empty() {
            return Err(Unhealthy::HttpNotServed);
        }
        HealthCheck::of_node(state.health.values(), state.freshness())
    }

    /// How to check a service's instances, unless the node itself is unable to serve it.
    pub fn service_health(&self, service: &str, peer: std::net::IpAddr) -> Result<HealthCheck, Unhealthy> {
        let mut state = self.state();
        state.check()?;
        if self.options.is_health_only && state.services.contains_key(service) {
            return Err(Unhealthy::HttpNotServed);
        }
        let health = state.health.get(service).ok_or(Unhealthy::UnknownService)?;
        health.check_family(peer)?;
        let check = health.check(state.freshness())?;
        // Nobody says whether a stale slot's instance lives. If not, the ingress gets its requests, and so has to work.
        let is_stale_slot = health.slot.is_some() && state.freshness() == Freshness::Stale;
        if is_stale_slot { HealthCheck::of_node(state.health.values(), Freshness::Stale) } else { Ok(check) }
    }

    /// Reports unhealthy from now on, but continues to serve. Returns whether a load balancer may have to notice that.
    pub fn start_shutdown(&self) -> bool {
        let mut state = self.state();
        state.is_shutting_down = true;
        state.was_checked || !self.options.is_health_only
    }

    pub fn counts(&self) -> StatsByRoute {
        let mut counts = StatsByRoute::new();
        for stats in self.stats.iter() {
            stats.add_to(&mut counts);
        }
        counts
    }

    /// The ledger, with everything that the workers have counted until now.
    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        let mut ledger = self.ledger.lock();
        ledger.add(self.stats.iter().flat_map(Stats::take_traffic), Instant::now());
        ledger
    }

    pub fn recent_traffic(&self) -> Recent {
        self.ledger().recent(Instant::now())
    }

    /// Empties the workers' counters even if no agent does, and closes the taps that nobody reads.
    pub fn maintain(&self) {
        drop(self.ledger());
        let now = Instant::now();
        for stats in self.stats.iter() {
            stats.lock().taps.close_abandoned(now);
        }
    }

    fn read_tap(&self, ReadTap { id, filter }: &ReadTap) -> Option<TapBatch> {
        let events_max = TAP_EVENTS_MAX.div_ceil(self.stats.len());
        let now = Instant::now();
        let batches = self.stats.iter().map(|stats| stats.lock().taps.read(*id, filter, events_max, now));
        batches.collect::<Option<Vec<_>>>().map(TapBatch::merge)
    }

    /// Why tags are not served as they are written.
    pub fn tag_problems(&self) -> Vec<String> {
        let options = &self.options;
        let state = self.state();
        let of_service = |tags: &ServiceTags| {
            let here =
                tags.node_problems(options.secure.is_some(), &options.tcp_ports, |name| options.has_auth_scheme(name));
            let problems = tags.problems().chain(here);
            problems
                .map(|(tag, problem)| format!("service {}, tag `{tag}`: {problem}", tags.service))
                .collect::<Vec<_>>()
        };
        state.services.values().flat_map(of_service).collect()
    }

    pub fn overrides(&self) -> OverrideList {
        self.state().overrides.clone()
    }

    pub fn routes(&self) -> Vec<RouteEntry> {
        let table = self.table.borrow().clone();
        table.routes().flat_map(|route| RouteEntry::of(route)).collect()
    }

    fn report(&self) -> Report {
        let routes = self.routes();
        let counts = self.counts();
        let is_health_only = self.options.is_health_only;
        let tls = self.certificates.report();
        let state = self.state();
        let generation = state.generation;
        let is_restored = state.node.is_restored;
        Report { generation, routes, counts, is_restored, is_health_only, tls, spans: self.spans.report() }
    }

    pub fn handover_state(&self) -> io::Result<HandoverState> {
        self.ledger.lock().hold_for_handover(Instant::now());
        let state = self.state();
        let listening: Vec<SocketAddr> = state.sockets.iter().map(|(address, _)| *address).collect();
        let services = state.services.values().cloned().collect();
        let generation = state.generation;
        let is_drained = state.is_drained;
        let health = state.health.iter().map(|(service, health)| (service.clone(), Some(health.clone()))).collect();
        let update = Update {
            generation,
            is_full: true,
            services,
            removed: Vec::new(),
            is_drained,
            health,
            node: state.node.clone(),
            certificates: Some(self.certificates.full_update()),
            pages: Some(Pages::clone(&self.pages.borrow())),
            allocation_ranges: Some(state.allocation_ranges.clone()),
            overrides: state.overrides.clone(),
            collector: self.spans.collector(),
        };
        let sockets = state.sockets.iter().map(|(_, socket)| socket.try_clone().map(OwnedFd::from));
        let frames = [json_frame(LISTENING, &listening)?, json_frame(UPDATE, &update)?].concat();
        Ok(HandoverState { sockets: sockets.collect::<io::Result<_>>()?, frames })
    }

    pub fn stop(&self) {
        // If the successor does not listen on one of these sockets, connections to it would never be accepted.
        self.state().sockets.clear();
        self.shutdown.send_replace(true);
    }
}
