//! The work of the thread that keeps the connections between gateways: it dials, accepts and performs all handshakes with
//! other sites, so neither they nor the internet can take the workers' time with those.

use crate::gateway::group::{Group, Kind, Path};
use crate::gateway::handshake::{self, HANDSHAKE_TIMEOUT, Role, explain};
use crate::gateway::heartbeat::{self, Event, Heartbeat};
use crate::gateway::inbound::PeerTunnel;
use crate::gateway::peer::Peer;
use crate::gateway::spares::ORDERED_MAX;
use crate::net::socket;
use crate::outbound::DialError;
use crate::tables::Tables;
use crate::tls::{self, ClientHello, Identity, Protocol, Session};
use crate::tunnel::{Parked, Tunnel};
use crate::worker::{Accepted, Worker};
use std::cell::Cell;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

const REDIAL_PAUSE_MIN: Duration = Duration::from_millis(100);
const REDIAL_PAUSE_MAX: Duration = Duration::from_secs(1);

/// A gateway that this node dials.
struct Link {
    worker: Rc<Worker>,
    group: Arc<Group>,
    /// `None` for a local gateway.
    peer: Option<Arc<Peer>>,
    path: Arc<Path>,
    round_trip_us: Cell<u32>,
}

/// A connection after its handshake.
struct Established {
    socket: TcpStream,
    session: Session,
    own: Arc<Identity>,
}

/// Counts the ticks of all groups, and starts the tasks of new paths, until a successor has taken over.
pub async fn supervise(worker: Rc<Worker>) {
    let (mut ticks, mut updates) = (heartbeat::ticks(), worker.shared.tables.subscribe());
    while updates.wait_for(|tables| tables.gateways.has_paths()).await.is_ok() {
        ticks.tick().await;
        let tables = worker.shared.tables();
        let (local, peers) = (&tables.gateways.local, tables.gateways.peers());
        if worker.shared.is_replaced() {
            return peers.map(|peer| &peer.group).chain([local]).for_each(|group| group.stop_waiting());
        }
        if local.check_use() {
            tick(&worker, local, None);
        }
        peers.for_each(|peer| tick(&worker, &peer.group, Some(peer)));
    }
}

fn tick(worker: &Rc<Worker>, group: &Arc<Group>, peer: Option<&Arc<Peer>>) {
    for status in group.on_tick().iter().filter_map(|path| path.status()) {
        let site = peer.map_or_else(|| "this network".to_owned(), |peer| peer.site.to_string());
        let state = if status.is_up { "up".to_owned() } else { format!("down: {}", status.problem) };
        daemon::complain!("gateway {} of {site} is {state}", status.address);
    }
    let current = peer.and_then(|peer| peer.tls());
    for path in group.paths() {
        path.spares.on_tick(current.as_ref());
        if path.kind != Kind::Reverse && !path.replace_monitored(true) {
            let (worker, group, peer) = (Rc::clone(worker), Arc::clone(group), peer.cloned());
            let link = Rc::new(Link { worker, group, peer, path, round_trip_us: Cell::new(0) });
            if link.path.kind == Kind::Dialled {
                spawn_local(Rc::clone(&link).supply());
            }
            spawn_local(link.monitor());
        }
    }
}

impl Link {
    /// Keeps a heartbeat connection.
    async fn monitor(self: Rc<Self>) {
        let mut pause = REDIAL_PAUSE_MIN;
        while self.is_wanted() {
            let began = Instant::now();
            let Err(error) = self.keep_connected().await else { break };
            if self.worker.shared.is_replaced() {
                break;
            }
            // The gateway's successor is listening already, if it has one.
            let has_lasted = self.path.is_up() && began.elapsed() > REDIAL_PAUSE_MAX;
            self.group.on_disconnected(&self.path, explain(&error));
            pause = if has_lasted { Duration::ZERO } else { (pause * 2).clamp(REDIAL_PAUSE_MIN, REDIAL_PAUSE_MAX) };
            sleep(pause).await;
        }
        self.path.replace_monitored(false);
    }

    /// When certificates change, the old connection goes on until the new one is made.
    async fn keep_connected(self: &Rc<Self>) -> Result<(), DialError> {
        let address = self.path.address();
        let mut established = self.dial(Role::Heartbeat).await?;
        loop {
            let Established { socket, session, own } = established;
            self.path.set_identity(&session.peer.identity);
            let mut heartbeat = Heartbeat::new(Tunnel::new(socket, session));
            while self.own().is_some_and(|current| Arc::ptr_eq(&current, &own)) && self.is_wanted() {
                let event = heartbeat.ping(self.round_trip_us.get()).await;
                match event.map_err(|source| DialError::Open { address, source })? {
                    Event::RenewalWanted => break,
                    event => self.on_event(event),
                }
            }
            if !self.is_wanted() {
                return Ok(());
            }
            let mut next = pin!(self.dial(Role::Heartbeat));
            let meanwhile = async {
                while let Ok(event) = heartbeat.ping(self.round_trip_us.get()).await {
                    self.on_event(event);
                }
            };
            established = tokio::select! {
                established = &mut next => established?,
                () = meanwhile => next.await?,
            };
        }
    }

    fn on_event(self: &Rc<Self>, event: Event) {
        match event {
            Event::Answered { round_trip_us } => {
                self.round_trip_us.set(round_trip_us);
                self.group.on_heard(&self.path, round_trip_us);
            }
            Event::TunnelsWanted(count) => self.add_reverse_tunnels(count.min(ORDERED_MAX)),
            Event::RenewalWanted | Event::Tick => {}
        }
    }

    /// Makes the tunnels that the path's spares lack. One that fails is ordered again.
    async fn supply(self: Rc<Self>) {
        while !self.path.is_closed() {
            let count = if self.path.is_up() { self.path.spares.order() } else { 0 };
            for link in std::iter::repeat_n(Rc::clone(&self), count) {
                spawn_local(async move {
                    let Some((tunnel, own)) = link.dial_tunnel(Role::Forward).await else { return };
                    link.path.spares.on_arrival(tunnel, own);
                });
            }
            self.path.spares.demand().await;
        }
    }

    fn add_reverse_tunnels(self: &Rc<Self>, count: usize) {
        let Some(peer) = &self.peer else { return };
        for _ in 0..count {
            let permits = [&peer.dials, &peer.tunnels].map(|limit| Arc::clone(limit).try_acquire_owned());
            let [Ok(dialling), Ok(permit)] = permits else { return };
            let (link, peer) = (Rc::clone(self), Arc::clone(peer));
            spawn_local(async move {
                let dialled = link.dial_tunnel(Role::Reverse).await;
                drop(dialling);
                let Some((tunnel, own)) = dialled else { return };
                link.worker.hand_off(PeerTunnel { tunnel, peer, path: Arc::clone(&link.path), own, permit });
            });
        }
    }

    async fn dial_tunnel(&self, role: Role) -> Option<(Parked, Arc<Identity>)> {
        let Established { socket, session, own } = self.dial(role).await.ok()?;
        socket::keep_alive_across_nat(&socket).ok()?;
        Some((Parked::new(socket, session)?, own))
    }

    async fn dial(&self, role: Role) -> Result<Established, DialError> {
        let (shared, own) = (&self.worker.shared, self.own().ok_or(DialError::NoCertificate)?);
        let server_name = match &self.peer {
            Some(peer) => role.server_name(&shared.tables().own_site(&peer.site)),
            None => tls::server_name(&self.path.identity()),
        };
        let is_expected = |identity: &str| match &self.peer {
            Some(peer) => peer.is_gateway(&shared.tables(), identity),
            None => *self.path.identity() == *identity,
        };
        let (socket, session) =
            handshake::dial(&shared.host, self.path.address(), &own, server_name, is_expected).await?;
        Ok(Established { socket, session, own })
    }

    fn own(&self) -> Option<Arc<Identity>> {
        let of_node = |tables: Arc<Tables>| tables.identities.get(&tables.settings.node_identity).cloned();
        self.peer.as_ref().map_or_else(|| of_node(self.worker.shared.tables()), |peer| peer.tls())
    }

    fn is_wanted(&self) -> bool {
        !self.path.is_closed() && !self.worker.shared.is_replaced() && (self.peer.is_some() || self.group.is_in_use())
    }
}

/// Serves a connection to the gateway's listener, which may come from anybody.
pub async fn accept(worker: &Worker, accepted: Accepted<'_>) {
    let Accepted { socket, peer: address, listener, .. } = accepted;
    let known = worker.shared.tables().gateways.peers().find(|peer| peer.group.has_address(address.ip())).cloned();
    let limit = known.as_ref().map_or(listener.handshakes(false), |peer| &peer.handshakes);
    let handshake = timeout(HANDSHAKE_TIMEOUT, limit.run(verify(worker, socket, address))).await;
    let Ok(Some(Some((peer, role, Established { socket, session, own })))) = handshake else { return };
    let Some(path) = peer.group.reverse_path(&session.peer.identity, address) else { return };
    if role == Role::Heartbeat {
        let (mut heartbeat, session) = (Heartbeat::new(Tunnel::new(socket, session)), path.begin_session(address));
        let ended = heartbeat.answer(&worker.shared, (&peer, &path), &own, session).await;
        if path.is_current_session(session) {
            let problem = ended.map_or_else(|error| error.to_string(), |()| "disconnected".to_owned());
            peer.group.on_disconnected(&path, problem);
        }
        return;
    }
    let parked = socket::keep_alive_across_nat(&socket).ok().and_then(|()| Parked::new(socket, session));
    let Some(tunnel) = parked else { return };
    if role == Role::Reverse {
        path.spares.on_arrival(tunnel, own);
    } else if let Ok(permit) = Arc::clone(&peer.tunnels).try_acquire_owned() {
        worker.hand_off(PeerTunnel { tunnel, peer, path, own, permit });
    }
}

/// The client says which site it is from, and only that site's CAs can then vouch for it.
async fn verify(worker: &Worker, mut socket: TcpStream, address: SocketAddr) -> Option<(Arc<Peer>, Role, Established)> {
    let hello = ClientHello::read(&mut socket).await.ok()?;
    let named = hello.server_name.as_deref().and_then(|name| worker.shared.tables().gateways.peer_named(name));
    let own = named.as_ref().and_then(|(peer, _)| peer.tls());
    let (Some((peer, role)), Some(own), Some(protocol)) = (named, own, hello.choose(&[Protocol::Tunnel])) else {
        hello.decline(&mut socket).await;
        return None;
    };
    let error = match hello.accept(&mut socket, &own, protocol).await {
        Ok(session) if peer.is_gateway(&worker.shared.tables(), &session.peer.identity) => {
            peer.refusal.lock().clear();
            return peer.tls().map(|_| (peer, role, Established { socket, session, own }));
        }
        Ok(session) => DialError::WrongIdentity { address, expected: "a gateway".into(), found: session.peer.identity },
        Err(source) if source.refusal().is_some() => DialError::Handshake { address, source },
        Err(_) => return None,
    };
    *peer.refusal.lock() = explain(&error);
    None
}
