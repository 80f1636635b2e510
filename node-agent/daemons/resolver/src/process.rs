//! The resolver's main thread: it follows the agent's settings and names, and hands its sockets to a successor.

use crate::forwarder::{Forwarder, nameservers};
use crate::listener::{Listener, Sockets};
use crate::protocol::{
    ADDRESSES, BIND_ERRORS, BindErrors, ClientNamespaces, EGRESS, EgressNames, FAILURES, NAMES, NAMESPACES, SETTINGS,
    STATS, Settings, decode_names, snapshot_frame,
};
use crate::responder::{ResolverState, Responder};
use daemon::{ControlEvent, ControlSocket, DaemonFailure, Handover, HandoverState, Request, frame, json_frame};
use dns::{Zone, ZoneError};
use ipnet::IpNet;
use model::RoutingSnapshot;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use wire::session::ServerMessage;

/// Consul's domain is answered too, so that programs which use its names keep working.
const CONSUL_DOMAIN: &str = "consul";
/// Interval for retrying to listen: an address may be added later, or its port become free.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the machine's own nameserver may take to restart. It would fail if we had taken its port meanwhile.
const RESTART_GRACE: Duration = Duration::from_secs(10);
/// How long open connections are still served after another process has taken over.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Most UDP threads for one address. Each answers several hundred thousand queries a second, and costs memory.
const THREADS_MAX: NonZeroUsize = NonZeroUsize::new(8).expect("not zero");

pub fn run(directory: &Path, _: &str) -> Result<(), DaemonFailure> {
    let handover = Handover::request(directory);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut process = Process::restore(&handover, directory)?;
        let mut events = ControlSocket::take_over(directory, handover)?;
        process.serve(&mut events).await;
        // The ports are free before the control socket closes, after which the agent may start another resolver.
        process.serving.clear();
        Ok(())
    })
}

pub(crate) struct Process {
    settings: Option<Settings>,
    names: Option<RoutingSnapshot>,
    egress: EgressNames,
    namespaces: ClientNamespaces,
    /// The zone for the configured domains; updated when the names change.
    zone: Option<Zone>,
    state: watch::Sender<Option<Arc<ResolverState>>>,
    pub responder: Responder,
    has_vips: bool,
    serving: BTreeMap<SocketAddr, Listener>,
    /// When another program last had port 53 of each address.
    taken_at: BTreeMap<SocketAddr, Instant>,
    tasks: JoinSet<()>,
}

impl Process {
    pub fn new(directory: &Path) -> Self {
        let (state_tx, state) = watch::channel(None);
        Self {
            settings: None,
            names: None,
            egress: EgressNames::default(),
            namespaces: ClientNamespaces::default(),
            zone: None,
            state: state_tx,
            responder: Responder::new(state, Forwarder::new(nameservers), directory),
            has_vips: true,
            serving: BTreeMap::new(),
            taken_at: BTreeMap::new(),
            tasks: JoinSet::new(),
        }
    }

    pub fn without_vips(self) -> Self {
        Self { has_vips: false, ..self }
    }

    /// Continues from the state of the previous process. If this version understands only a part of
    /// that state, the agent sends all of it again.
    fn restore(handover: &Handover, directory: &Path) -> io::Result<Self> {
        let mut process = Self::new(directory);
        let mut addresses = Vec::new();
        for (kind, body) in &handover.frames {
            match *kind {
                ADDRESSES => addresses = serde_json::from_slice(body)?,
                SETTINGS => process.settings = serde_json::from_slice(body).ok(),
                EGRESS => process.egress = EgressNames::parse(body).unwrap_or_default(),
                NAMESPACES => process.namespaces = serde_json::from_slice(body).unwrap_or_default(),
                NAMES => {
                    if let Ok(ServerMessage::Routing(names)) = decode_names(body) {
                        process.names = Some(names);
                    }
                }
                _ => {}
            }
        }
        // The threads answer from the moment they start.
        process.publish();
        process.adopt_sockets(&addresses, handover)?;
        Ok(process)
    }

    fn adopt_sockets(&mut self, addresses: &[SocketAddr], handover: &Handover) -> io::Result<()> {
        for (address, [udp, tcp]) in addresses.iter().zip(handover.sockets.as_chunks().0) {
            let sockets = Sockets { udp: udp.try_clone()?.into(), tcp: tcp.try_clone()?.into() };
            self.serving.insert(*address, sockets.serve(self.responder.clone(), threads(), &mut self.tasks)?);
        }
        Ok(())
    }

    async fn serve(&mut self, events: &mut mpsc::Receiver<ControlEvent>) {
        let mut retry = interval(BIND_RETRY_INTERVAL);
        retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(event) = events.recv() => match event {
                    // The sender may have disconnected meanwhile.
                    ControlEvent::Request { kind, body, reply } => {
                        drop(self.on_request(kind, &body).map(|answer| reply.send(answer)));
                    }
                    ControlEvent::HandOver(successor) => drop(self.handover_state().map(|state| successor.send(state))),
                    ControlEvent::Replaced => return self.drain().await,
                    ControlEvent::Stop => return,
                },
                Some(_) = self.tasks.join_next() => {}
                _ = retry.tick() => drop(self.listen()),
            }
        }
    }

    /// Handles a message. Returns `None` if it cannot be parsed, or if it is a change to a state
    /// that this process does not have.
    fn on_request(&mut self, kind: u8, body: &[u8]) -> Option<Vec<u8>> {
        match kind {
            SETTINGS => json_frame(BIND_ERRORS, &self.apply_settings(serde_json::from_slice(body).ok()?)).ok(),
            NAMES => self.apply_names(decode_names(body).ok()?).then(Vec::new),
            EGRESS => {
                self.apply_egress(EgressNames::parse(body)?);
                Some(frame(EGRESS, &[]))
            }
            NAMESPACES => {
                self.apply_namespaces(serde_json::from_slice(body).ok()?);
                Some(frame(NAMESPACES, &[]))
            }
            FAILURES => json_frame(FAILURES, &self.responder.failures.take()).ok(),
            STATS => json_frame(STATS, &self.responder.stats()).ok(),
            _ => None,
        }
    }

    pub fn apply_settings(&mut self, settings: Settings) -> BindErrors {
        let domains = |settings: &Settings| (settings.domain.clone(), settings.datacenter.clone());
        if self.settings.as_ref().map(domains) != Some(domains(&settings)) {
            self.zone = None;
        }
        for own in
            settings.consul.iter().chain(&settings.recursion.servers).filter(|own| settings.addresses.contains(*own))
        {
            daemon::log_warning!(
                "dns: ignoring the upstream server {own}, which is this resolver's own address; configure another one"
            );
        }
        self.settings = Some(settings);
        self.publish();
        self.listen()
    }

    pub fn apply_names(&mut self, names: ServerMessage) -> bool {
        let applied = match (names, &mut self.names) {
            (ServerMessage::Routing(snapshot), names) => {
                *names = Some(snapshot);
                true
            }
            (ServerMessage::RoutingDelta(delta), Some(names)) => names.apply(delta),
            _ => false,
        };
        self.publish();
        applied
    }

    pub fn apply_namespaces(&mut self, changes: ClientNamespaces) {
        let before = self.namespaces.clone();
        self.namespaces.apply(changes);
        if self.namespaces != before {
            self.publish();
        }
    }

    fn apply_egress(&mut self, mut egress: EgressNames) {
        for (address, listed) in egress.0.iter_mut().filter(|(_, listed)| listed.is_none()) {
            *listed = self.egress.of(*address).cloned();
        }
        self.egress = egress;
        self.publish();
    }

    fn publish(&mut self) {
        let Some(settings) = &self.settings else { return };
        let zone = self.zone.take().map_or_else(|| empty_zone(&settings.domain, &settings.datacenter), Ok);
        match zone {
            Ok(mut zone) => {
                if let Some(names) = &self.names {
                    zone.update(names);
                }
                // Programs here may come from the node's address, though the resolver listens on all.
                let own = settings.addresses.iter().map(SocketAddr::ip).chain([settings.server]).collect();
                let zone = zone.with_ttls(settings.ttls.clone().into());
                let served = zone.clone().with_server(settings.server).with_ingress(settings.has_ingress);
                let state = ResolverState {
                    zone: Arc::new(served.with_vips(self.has_vips)),
                    has_names: self.names.is_some(),
                    own_addresses: own,
                    allocs: ranges(&settings.allocs),
                    consul: settings.without_self(&settings.consul),
                    recursors: settings.without_self(&settings.recursion.servers),
                    recursion_clients: ranges(&settings.recursion.clients),
                    upstream_timeout: settings.recursion.timeout,
                    egress: self.egress.clone(),
                    namespaces: self.namespaces.clone(),
                };
                self.state.send_replace(Some(Arc::new(state)));
                self.zone = Some(zone);
            }
            Err(error) => daemon::log_warning!("{error}"),
        }
    }

    /// Listens on the configured addresses where it does not do so yet. Returns those that failed.
    fn listen(&mut self) -> BindErrors {
        let Some(settings) = &self.settings else { return BindErrors::new() };
        self.serving.retain(|address, _| settings.addresses.contains(address));
        let mut bind_errors = BindErrors::new();
        for address in &settings.addresses {
            if self.serving.contains_key(address) {
                continue;
            }
            let mut bound = Sockets::bind(*address);
            if address.port() == 53 && bound.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
                self.taken_at.insert(*address, Instant::now());
            } else if self.taken_at.get(address).is_some_and(|at| at.elapsed() < RESTART_GRACE) {
                bound = Err(nix::errno::Errno::EADDRINUSE.into());
            }
            match bound.and_then(|sockets| sockets.serve(self.responder.clone(), threads(), &mut self.tasks)) {
                Ok(serving) => drop(self.serving.insert(*address, serving)),
                Err(error) => drop(bind_errors.insert(*address, error.raw_os_error().unwrap_or_default())),
            }
        }
        bind_errors
    }

    fn handover_state(&self) -> io::Result<HandoverState> {
        let addresses: Vec<SocketAddr> = self.serving.keys().copied().collect();
        let mut frames = json_frame(ADDRESSES, &addresses)?;
        if let Some(settings) = &self.settings {
            frames.extend(json_frame(SETTINGS, settings)?);
        }
        frames.extend(self.egress.encode()?);
        frames.extend(self.namespaces.encode()?);
        frames.extend(self.names.as_ref().map(snapshot_frame).unwrap_or_default());
        let sockets = self.serving.values().map(Listener::sockets);
        let sockets = sockets.flat_map(|pair| [pair.udp.as_fd(), pair.tcp.as_fd()]);
        Ok(HandoverState {
            sockets: sockets.map(|socket| socket.try_clone_to_owned()).collect::<io::Result<_>>()?,
            frames,
        })
    }

    async fn drain(&mut self) {
        self.serving.clear();
        let _ = timeout(DRAIN_TIMEOUT, async { while self.tasks.join_next().await.is_some() {} }).await;
    }
}

fn threads() -> NonZeroUsize {
    std::thread::available_parallelism().map_or(NonZeroUsize::MIN, |cores| cores.min(THREADS_MAX))
}

fn ranges(frames: &BTreeSet<(IpAddr, u8)>) -> Vec<IpNet> {
    frames.iter().filter_map(|(address, bits)| IpNet::new(*address, *bits).ok()).collect()
}

/// The zone for these settings, without names yet.
pub fn empty_zone(domain: &str, datacenter: &str) -> Result<Zone, ZoneError> {
    Zone::from_routing(&RoutingSnapshot::default(), domain, datacenter)?.with_consul_domain(CONSUL_DOMAIN)
}
