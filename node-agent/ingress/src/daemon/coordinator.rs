//! Shared state of the ingress: passes the agent's updates to all workers, collects counters, and keeps
//! everything that a successor needs.

use crate::daemon::certificates::CertificateStore;
use crate::daemon::health::{ServiceHealth, Unhealthy};
use crate::daemon::pages::Pages;
use crate::daemon::protocol::{LISTENING, NodeState, REPORT, Report, RouteEntry, UPDATE, Update};
use crate::filters::SharedFilters;
use crate::options::Options;
use crate::telemetry::stats::{Stats, StatsByRoute};
use drivers::daemon::{HandoverState, frame, json_frame};
use ipnet::IpNet;
use parking_lot::{Mutex, MutexGuard};
use route_tags::{ServiceTags, Table};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::sync::watch;

pub struct Coordinator {
    pub options: Options,
    pub stats: Vec<Stats>,
    pub filters: Arc<SharedFilters>,
    pub shutdown: watch::Sender<bool>,
    pub table: watch::Sender<Table>,
    /// See [`NodeState::lost`]. Changes after `table`.
    pub lost_nodes: watch::Sender<BTreeSet<IpNet>>,
    pub pages: watch::Sender<Arc<Pages>>,
    pub certificates: CertificateStore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    sockets: Vec<(SocketAddr, TcpListener)>,
    generation: u64,
    is_drained: bool,
    /// The process is shutting down without a successor.
    is_shutting_down: bool,
    /// This process has received a health check.
    was_checked: bool,
    services: BTreeMap<String, ServiceTags>,
    health: BTreeMap<String, ServiceHealth>,
    node: NodeState,
}

impl State {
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
            state: Mutex::new(State { sockets, ..State::default() }),
            options,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Handles a request from the agent; `None` if it is invalid.
    pub fn on_request(&self, kind: u8, body: &[u8]) -> Option<Vec<u8>> {
        match kind {
            UPDATE => {
                self.apply(serde_json::from_slice(body).ok()?);
                Some(frame(UPDATE, &[]))
            }
            REPORT => json_frame(REPORT, &self.report()).ok(),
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
        let mut state = self.state();
        let mut table = if update.is_full { Table::new(self.options.matcher) } else { self.table.borrow().clone() };
        if update.is_full {
            state.services.clear();
            state.health.clear();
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
        state.is_drained = update.is_drained;
        self.table.send_replace(table);
        if state.node.lost != update.node.lost {
            self.lost_nodes.send_replace(update.node.lost.clone());
        }
        state.node = update.node;
    }

    /// Whether load balancers should send to this node. A replaced process answers for its successor.
    pub fn node_health(&self) -> Result<(), Unhealthy> {
        let mut state = self.state();
        state.check()?;
        if self.options.is_health_only && !state.services.is_empty() {
            return Err(Unhealthy::HttpNotServed);
        }
        Ok(())
    }

    /// What is known of a service's instances, unless the node itself is unable to serve it.
    pub fn service_health(&self, service: &str) -> Result<ServiceHealth, Unhealthy> {
        let mut state = self.state();
        state.check()?;
        if self.options.is_health_only && state.services.contains_key(service) {
            return Err(Unhealthy::HttpNotServed);
        }
        state.health.get(service).cloned().ok_or(Unhealthy::UnknownService)
    }

    /// Reports unhealthy from now on, but continues to serve. Returns whether a load balancer may have to notice that.
    pub fn start_shutdown(&self) -> bool {
        let mut state = self.state();
        state.is_shutting_down = true;
        state.was_checked || !self.options.is_health_only
    }

    pub fn counts(&self) -> StatsByRoute {
        let mut counts = StatsByRoute::new();
        self.stats.iter().for_each(|stats| stats.add_to(&mut counts));
        counts
    }

    pub fn routes(&self) -> Vec<RouteEntry> {
        let table = self.table.borrow().clone();
        table.routes().flat_map(|route| RouteEntry::of(route)).collect()
    }

    fn report(&self) -> Report {
        let (routes, counts, is_health_only) = (self.routes(), self.counts(), self.options.is_health_only);
        let (tls, state) = (self.certificates.report(), self.state());
        let (generation, is_restored) = (state.generation, state.node.is_restored);
        Report { generation, routes, counts, is_restored, is_health_only, tls }
    }

    pub fn handover_state(&self) -> io::Result<HandoverState> {
        let state = self.state();
        let listening: Vec<SocketAddr> = state.sockets.iter().map(|(address, _)| *address).collect();
        let services = state.services.values().cloned().collect();
        let (generation, is_drained) = (state.generation, state.is_drained);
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
