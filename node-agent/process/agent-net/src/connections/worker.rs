//! The thread behind [`super::Connections`].

use super::instance::{Instance, ROUND};
use super::stats::{self, DATAGRAM_MAX, INSTANCES_PER_REQUEST_MAX, StatsRequest, StatsResponse};
use super::{NodeView, Request};
use crate::Reply;
use crate::problem::Problem;
use crate::stack::{ALLOC_LINK, OWN_NETNS};
use agent_core::util::clock::every;
use bpf_loader::{Features, HookError, HookedInterface, HttpHooks};
use dataplane::BackendState;
use dataplane::connections::{self, Load, ManagedInstance, Peer};
use model::{AllocId, NodeId, overlay_address};
use nix::net::if_::if_indextoname;
use nomad_api::routes::RouteReport;
use ordered::{CollectMap, SharedSort};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use usertext::one_line;

/// Interval for listing the connections of instances whose stop waits for them.
const DRAIN_POLL: Duration = Duration::from_millis(200);
/// An instance compares its load with this many others in a round, and with further ones in the next.
const PEERS_MAX: usize = 8;

struct Drain {
    alloc_id: AllocId,
    grace: Duration,
    reply: Reply<()>,
}

/// Local instances with the peers that each is compared with.
type Comparisons = Vec<(SocketAddrV4, Vec<Peer>)>;

pub struct Worker {
    node_id: NodeId,
    pin_root: PathBuf,
    features: Features,
    view: NodeView,
    by_service: BTreeMap<String, Vec<ManagedInstance>>,
    instances: BTreeMap<SocketAddrV4, Instance>,
    /// See [`Request::SetUnresponsive`].
    unresponsive: BTreeSet<AllocId>,
    /// Loaded when the first allocation or instance declares HTTP.
    hooks: Option<HttpHooks>,
    /// See [`Request::LoadHooks`].
    are_hooks_requested: bool,
    /// Receives other nodes' stats requests, while there are managed instances.
    socket: Option<UdpSocket>,
    drains: Vec<Drain>,
    rounds: usize,
    comparing: JoinSet<(Comparisons, StatsResponse)>,
    hooks_problem: Problem,
    socket_problem: Problem,
}

impl Worker {
    pub fn new(node_id: NodeId, pin_root: PathBuf) -> Self {
        let features = Features::probe();
        Self {
            node_id,
            pin_root,
            features,
            view: NodeView::default(),
            by_service: BTreeMap::new(),
            instances: BTreeMap::new(),
            unresponsive: BTreeSet::new(),
            hooks: None,
            are_hooks_requested: false,
            socket: None,
            drains: Vec::new(),
            rounds: 0,
            comparing: JoinSet::new(),
            hooks_problem: Problem::default(),
            socket_problem: Problem::default(),
        }
    }

    pub async fn run(mut self, mut views: watch::Receiver<NodeView>, mut queue: mpsc::UnboundedReceiver<Request>) {
        let [mut rounds, mut polls] = [ROUND, DRAIN_POLL].map(every);
        let mut buffer = [0; DATAGRAM_MAX];
        loop {
            tokio::select! {
                changed = views.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let view = views.borrow_and_update().clone();
                    self.on_view(view).await;
                }
                Some(request) = queue.recv() => {
                    // The request may be about a state that was sent just before it.
                    if views.has_changed().unwrap_or(false) {
                        let view = views.borrow_and_update().clone();
                        self.on_view(view).await;
                    }
                    self.on_request(request);
                }
                Ok((len, from)) = receive(self.socket.as_ref(), &mut buffer) => {
                    self.on_stats_request(&buffer[..len], from);
                }
                Some(Ok((comparisons, response))) = self.comparing.join_next() => {
                    self.rebalance(&comparisons, &response);
                }
                _ = rounds.tick(), if !self.instances.is_empty() => self.on_round().await,
                _ = polls.tick(), if !self.drains.is_empty() || !self.view.closing_shortcuts.is_empty() => {
                    self.reset_idle_shortcuts();
                    std::mem::take(&mut self.drains).into_iter().for_each(|drain| self.drain(drain));
                }
            }
        }
    }

    async fn on_view(&mut self, view: NodeView) {
        for (before, after) in self.view.routing.services_changed(&view.routing) {
            let Some(name) = after.or(before).map(|service| &service.name) else { continue };
            match after.map(|service| connections::managed(service, self.node_id)).filter(|found| !found.is_empty()) {
                Some(found) => self.by_service.insert(name.clone(), found),
                None => self.by_service.remove(name),
            };
        }
        self.view = view;
        let has_turned_critical = self.sync_instances();
        self.sync().await;
        if has_turned_critical {
            self.reset_idle_of_hung_instances();
        }
        for instance in self.instances.values_mut() {
            let outcome = instance.reset_if_critical();
            warn(outcome, instance, "failed to reset the connections of a critical instance");
        }
    }

    fn reset_idle_shortcuts(&mut self) {
        let Some(hooks) = &self.hooks else { return };
        for (address, idle_max) in &self.view.closing_shortcuts {
            if let Some(instance) = self.instances.get_mut(address) {
                let outcome = instance.reset_idle_shortcuts(hooks, &self.view.balancers, *idle_max);
                warn(outcome, instance, "failed to reset the idle connections of a closed shortcut");
            }
        }
    }

    fn reset_idle_of_hung_instances(&mut self) {
        let Some(hooks) = &self.hooks else { return };
        for instance in self.instances.values_mut() {
            if self.unresponsive.contains(&instance.spec.alloc_id) {
                let outcome = instance.reset_idle(hooks);
                warn(outcome, instance, "failed to reset the idle connections of a hung instance");
            }
        }
    }

    /// Returns whether an instance has turned critical.
    fn sync_instances(&mut self) -> bool {
        let mut listed: Vec<_> =
            self.by_service.iter().flat_map(|(name, specs)| specs.iter().map(move |spec| (name, spec))).collect();
        // Connections do not say which of a port's services they are for, so the last one in this order decides.
        listed.shared_sort_by_key(|(_, spec)| (spec.policy.is_http, spec.state != BackendState::Active));
        let desired: BTreeMap<_, _> = listed
            .into_iter()
            .filter_map(|(name, spec)| Some((spec.address, (name, spec, self.netns(spec)?))))
            .collect_map();
        let is_gone = |address: &SocketAddrV4, instance: &mut Instance| {
            desired.get(address).is_none_or(|(_, spec, _)| spec.alloc_id != instance.spec.alloc_id)
        };
        for (address, _) in self.instances.extract_if(.., is_gone) {
            self.hooks.iter_mut().for_each(|hooks| hooks.remove(address));
        }
        let mut has_turned_critical = false;
        for (address, (name, spec, netns)) in desired {
            if let Some(instance) = self.instances.get_mut(&address) {
                has_turned_critical |= spec.state == BackendState::Critical && instance.spec.state != spec.state;
                instance.update(name.clone(), spec.clone());
            } else {
                self.instances.insert(address, Instance::new(name.clone(), spec.clone(), netns));
            }
        }
        has_turned_critical
    }

    fn netns(&self, spec: &ManagedInstance) -> Option<PathBuf> {
        if spec.is_in_host_network {
            return Some(OWN_NETNS.into());
        }
        self.view.namespaces.get(&(*spec.address.ip()).into()).map(|(netns, _)| netns.clone())
    }

    /// Brings the programs and the socket in sync with the instances. What fails is tried again in the next round.
    async fn sync(&mut self) {
        self.sync_hooks();
        let outcome = self.sync_socket().await;
        let effect = format!("connections are not rebalanced: failed to bind UDP port {} in the overlay", stats::PORT);
        self.socket_problem.record(outcome, &effect);
    }

    fn sync_hooks(&mut self) {
        let outcome = self.try_sync_hooks();
        self.hooks_problem
            .record(outcome, "failed to attach the HTTP hooks, so connections stay on critical and draining instances");
    }

    fn try_sync_hooks(&mut self) -> Result<(), HookError> {
        let interfaces = self.interfaces();
        let node_id = self.node_id.to_string();
        let is_wanted = std::mem::take(&mut self.are_hooks_requested) || !interfaces.is_empty();
        if self.hooks.is_none() && (is_wanted || HttpHooks::exist(&self.pin_root, &node_id)) {
            let mut hooks = HttpHooks::load(&self.pin_root, &node_id, self.features)?;
            // Forget what an earlier agent followed, and is gone or no longer declares HTTP.
            for address in hooks.instances() {
                if !self.instances.get(&address).is_some_and(|instance| instance.spec.policy.is_http) {
                    hooks.remove(address);
                }
            }
            self.hooks = Some(hooks);
        }
        let Some(hooks) = &mut self.hooks else { return Ok(()) };
        let mut written = Ok(());
        for instance in self.instances.values_mut() {
            written = written.and(instance.write(hooks));
        }
        hooks.attach_to(&interfaces)?;
        Ok(written?)
    }

    fn interfaces(&self) -> BTreeSet<HookedInterface> {
        let specs = || self.instances.values().map(|instance| &instance.spec).filter(|spec| spec.policy.is_http);
        let of_allocs = specs().filter_map(|spec| {
            let (netns, veth) = self.view.namespaces.get(&(*spec.address.ip()).into())?;
            Some(HookedInterface { netns: netns.clone(), name: ALLOC_LINK.to_owned(), host_index: *veth })
        });
        let uses_host = specs().any(|spec| spec.is_in_host_network);
        let of_host = self.view.host_interfaces.iter().filter(|_| uses_host).filter_map(|&index| {
            let name = if_indextoname(index).ok()?.into_string().ok()?;
            Some(HookedInterface { netns: OWN_NETNS.into(), name, host_index: index })
        });
        of_allocs.chain(of_host).collect()
    }

    async fn sync_socket(&mut self) -> io::Result<()> {
        let desired = self.view.overlay_address.filter(|_| !self.instances.is_empty());
        let bound = self.socket.as_ref().and_then(|socket| socket.local_addr().ok()).map(|address| address.ip());
        if bound != desired {
            self.socket = None;
            if let Some(address) = desired {
                self.socket = Some(UdpSocket::bind((address, stats::PORT)).await?);
            }
        }
        Ok(())
    }

    fn on_request(&mut self, request: Request) {
        match request {
            Request::LoadHooks { reply } => {
                // A restarted agent leaves an earlier one's hooks alone until it knows the instances again.
                if !HttpHooks::exist(&self.pin_root, &self.node_id.to_string()) {
                    self.are_hooks_requested = true;
                    self.sync_hooks();
                }
                drop(reply.send(Ok(())));
            }
            Request::Drain { alloc_id, grace, reply } => self.drain(Drain { alloc_id, grace, reply }),
            Request::Count { report, reply } => self.count(*report, reply),
            Request::SetUnresponsive { ids, reply } => {
                self.unresponsive = ids;
                self.reset_idle_of_hung_instances();
                drop(reply.send(Ok(())));
            }
        }
    }

    /// Answers the request, or keeps it for the next poll.
    fn drain(&mut self, drain: Drain) {
        let mut has_to_wait = false;
        if let Some(hooks) = &self.hooks {
            for instance in self.instances.values_mut().filter(|instance| instance.spec.alloc_id == drain.alloc_id) {
                let outcome = instance.drain(hooks, drain.grace);
                has_to_wait |= warn(outcome, instance, "failed to drain connections; stopping anyway").unwrap_or(false);
            }
        }
        if has_to_wait && !drain.reply.is_closed() {
            self.drains.push(drain);
        } else {
            drop(drain.reply.send(Ok(())));
        }
    }

    fn count(&mut self, mut report: RouteReport, reply: Reply<RouteReport>) {
        report.notices.extend([&self.hooks_problem, &self.socket_problem].into_iter().filter_map(Problem::notice));
        self.add_unmovable(&mut report);
        let hooks = self.hooks.as_ref();
        let mut all_stats: StatsResponse =
            self.instances.iter_mut().map(|(address, instance)| (*address, instance.stats(hooks, true))).collect_map();
        let routing = &self.view.routing;
        let own = self.view.overlay_address;
        let counted = routing.services.values().flat_map(|service| connections::counted(service, &routing.nodes));
        let remote: Vec<Peer> = counted.filter(|peer| Some(peer.node) != own).collect();
        tokio::spawn(async move {
            if let Some(own) = own {
                all_stats.extend(stats::query_peers(own, remote, true).await);
            }
            let backends = report.services.iter_mut().flat_map(|service| &mut service.backends);
            for backend in backends.filter(|backend| backend.proto == "tcp") {
                let IpAddr::V4(address) = backend.address else { continue };
                if let Some(stats) = all_stats.get(&SocketAddrV4::new(address, backend.port)) {
                    (backend.connections, backend.moved) = (stats.open, Some(stats.moved));
                }
            }
            drop(reply.send(Ok(report)));
        });
    }

    /// Reports the connections that should have left an instance, and have not.
    fn add_unmovable(&self, report: &mut RouteReport) {
        let Some(hooks) = &self.hooks else { return };
        for (address, instance) in &self.instances {
            let Some(counters) = hooks.counters(*address) else { continue };
            let Some(service) = report.services.iter_mut().find(|service| service.name == instance.service) else {
                continue;
            };
            if counters.unmovable > 0 {
                service.problems.push(format!(
                    "{} responses of {address} failed to close their connection: make the application send a `Date` \
                     or `Connection: keep-alive` header, and write each response's head at once",
                    counters.unmovable
                ));
            }
            if counters.left_alone > 0 {
                service.problems.push(format!(
                    "{} connections of {address} were left alone when they should have moved: they had pipelined or \
                     unfinished requests, or could not be followed from their start as HTTP/1.1",
                    counters.left_alone
                ));
            }
        }
    }

    fn on_stats_request(&mut self, datagram: &[u8], from: SocketAddr) {
        let is_node = self.view.routing.nodes.iter().any(|node| overlay_address(&node.blocks) == Some(from.ip()));
        let Some(request) = serde_json::from_slice::<StatsRequest>(datagram).ok().filter(|_| is_node) else { return };
        let stats = |address: &SocketAddrV4| {
            Some((*address, self.instances.get_mut(address)?.stats(self.hooks.as_ref(), request.count_open)))
        };
        let response: StatsResponse =
            request.instances.iter().take(INSTANCES_PER_REQUEST_MAX).filter_map(stats).collect_map();
        if let (Some(socket), Ok(response)) = (&self.socket, serde_json::to_vec(&response)) {
            // A failure is equivalent to a lost datagram.
            let _ = socket.try_send_to(&response, from);
        }
    }

    async fn on_round(&mut self) {
        self.sync().await;
        self.reset_idle_of_hung_instances();
        self.rounds = self.rounds.wrapping_add(1);
        let routing = &self.view.routing;
        let mut comparisons = Comparisons::new();
        for (address, instance) in &mut self.instances {
            let outcome = instance.reset_old();
            warn(outcome, instance, "failed to reset connections that exceed max_connection_age");
            if let Some(hooks) = &self.hooks {
                let outcome = instance.reset_finished(hooks);
                warn(outcome, instance, "failed to reset connections that have had their last response");
            }
            let requests = self.hooks.as_ref().and_then(|hooks| instance.count_requests(hooks));
            if let Some(service) = routing.services.get(&instance.service).filter(|_| requests > Some(0)) {
                comparisons
                    .push((*address, sample(connections::peers(service, &routing.nodes, *address), self.rounds)));
            }
        }
        let Some(own) = self.view.overlay_address.filter(|_| !comparisons.is_empty()) else { return };
        let remote = comparisons.iter().flat_map(|(_, peers)| peers).filter(|peer| peer.node != own).copied().collect();
        self.comparing.spawn(async move { (comparisons, stats::query_peers(own, remote, false).await) });
    }

    fn rebalance(&mut self, comparisons: &Comparisons, response: &StatsResponse) {
        let Some(hooks) = &mut self.hooks else { return };
        let load_of = |peer: &Peer| {
            let local = self.instances.get(&peer.address).and_then(Instance::requests);
            Some(Load { requests: local.or_else(|| response.get(&peer.address)?.requests)?, weight: peer.weight })
        };
        for (address, peers) in comparisons {
            let Some(instance) = self.instances.get(address).filter(|own| own.spec.policy.is_http) else { continue };
            let own = instance.requests().map(|requests| Load { requests, weight: instance.spec.weight });
            let peers: Vec<Load> = peers.iter().filter_map(load_of).collect();
            if let Some(fraction) = own.and_then(|own| connections::fraction_to_close(own, &peers)) {
                warn(instance.shed(hooks, fraction), instance, "failed to rebalance connections");
            }
        }
    }
}

/// The peers for this round.
fn sample(mut peers: Vec<Peer>, round: usize) -> Vec<Peer> {
    let first = round.wrapping_mul(PEERS_MAX).checked_rem(peers.len()).unwrap_or(0);
    peers.rotate_left(first);
    peers.truncate(PEERS_MAX);
    peers
}

fn warn<T>(outcome: Result<T, impl std::error::Error>, instance: &Instance, message: &str) -> Option<T> {
    let service = &instance.service;
    let address = instance.spec.address;
    outcome.inspect_err(|error| tracing::warn!(service, %address, error = one_line(error), "{message}")).ok()
}

async fn receive(socket: Option<&UdpSocket>, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    match socket {
        Some(socket) => socket.recv_from(buffer).await,
        None => std::future::pending().await,
    }
}
