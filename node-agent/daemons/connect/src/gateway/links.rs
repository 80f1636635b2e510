//! The thread that maintains the links between gateways: their heartbeat connections, and their supply of tunnels.
//!
//! This thread performs all handshakes with other sites, in both directions, so that neither those sites nor the
//! internet can use handshakes to take time from the workers. A finished tunnel is parked and passed to a worker.

use crate::gateway::group::{Group, Kind, Path};
use crate::gateway::handshake::{self, HANDSHAKE_TIMEOUT, Role, explain};
use crate::gateway::heartbeat::{self, Event, Heartbeat};
use crate::gateway::idle_tunnels::ORDERED_MAX;
use crate::gateway::inbound::PeerTunnel;
use crate::gateway::peer::Peer;
use crate::net::socket;
use crate::outbound::DialError;
use crate::tls::{self, ClientHello, Identity, Protocol, Session};
use crate::tunnel::{Parked, Tunnel};
use crate::worker::{Accepted, Worker};
use ingress::log_failure;
use std::cell::Cell;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

const RECONNECT_PAUSE_MIN: Duration = Duration::from_millis(100);
const RECONNECT_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The link to one gateway that this node connects to.
struct GatewayLink {
    worker: Rc<Worker>,
    group: Arc<Group>,
    /// The gateway's site, or `None` for a gateway of this node's own network.
    peer: Option<Arc<Peer>>,
    path: Arc<Path>,
    /// The latest measurement, which each ping passes on to the other end.
    round_trip_us: Cell<u32>,
}

/// A connection after its handshake.
struct Established {
    socket: TcpStream,
    session: Session,
    own: Arc<Identity>,
}

/// Advances the clock of all groups, and starts the tasks of new paths, until a successor has taken over.
pub async fn supervise(worker: Rc<Worker>) {
    let mut ticks = heartbeat::ticks();
    let mut updates = worker.shared.tables.subscribe();
    // A node without gateways waits here, and does not wake up for ticks.
    while updates.wait_for(|tables| tables.gateways.has_paths()).await.is_ok() {
        ticks.tick().await;
        let tables = worker.shared.tables();
        let gateways = &tables.gateways;

        // Heartbeats end with the handover, so no call may go on waiting for one.
        if worker.shared.is_replaced() {
            for peer in gateways.peers() {
                peer.group.stop_waiting();
            }
            gateways.local.stop_waiting();
            return;
        }

        if gateways.local.check_use() {
            tick(&worker, &gateways.local, None);
        }
        for peer in gateways.peers() {
            tick(&worker, &peer.group, Some(peer));
        }
    }
}

fn tick(worker: &Rc<Worker>, group: &Arc<Group>, peer: Option<&Arc<Peer>>) {
    // Log the gateways that have come up or gone down.
    for status in group.on_tick().iter().filter_map(|path| path.status()) {
        let site = peer.map_or_else(|| "this network".to_owned(), |peer| peer.site.to_string());
        let state = if status.is_up { "up".to_owned() } else { format!("down: {}", status.problem) };
        daemon::log_warning!("gateway {} of {site} is {state}", status.address);
    }

    let current_identity = peer.and_then(|peer| peer.tls());
    for path in group.paths() {
        path.idle_tunnels.on_tick(current_identity.as_ref());

        // Start a link for each path that has none. A reverse path is maintained by the gateway at its other end.
        if path.kind == Kind::Reverse || !path.claim_monitor() {
            continue;
        }
        let link = Rc::new(GatewayLink {
            worker: Rc::clone(worker),
            group: Arc::clone(group),
            peer: peer.cloned(),
            path,
            round_trip_us: Cell::new(0),
        });
        if link.path.kind == Kind::Direct {
            spawn_local(Rc::clone(&link).supply_tunnels());
        }
        spawn_local(link.monitor());
    }
}

impl GatewayLink {
    /// Maintains a heartbeat connection for as long as the link is wanted, and reconnects with backoff.
    async fn monitor(self: Rc<Self>) {
        let mut pause = RECONNECT_PAUSE_MIN;
        while self.is_wanted() {
            let began = Instant::now();
            let Err(error) = self.exchange_heartbeats().await else { break };
            if self.worker.shared.is_replaced() {
                break;
            }

            // After a connection that has lasted, reconnect at once: if the gateway was upgraded, its successor is
            // already listening. The error is logged by `tick`, if the gateway is still down then.
            let has_lasted = self.path.is_up() && began.elapsed() > RECONNECT_PAUSE_MAX;
            self.group.on_disconnected(&self.path, explain(&error));
            pause =
                if has_lasted { Duration::ZERO } else { (pause * 2).clamp(RECONNECT_PAUSE_MIN, RECONNECT_PAUSE_MAX) };
            sleep(pause).await;
        }
        self.path.release_monitor();
    }

    /// Pings the gateway until the connection fails, or succeeds when the link is no longer wanted.
    async fn exchange_heartbeats(self: &Rc<Self>) -> Result<(), DialError> {
        let address = self.path.address();
        let mut established = self.dial(Role::Heartbeat).await?;
        loop {
            let Established { socket, session, own } = established;
            self.path.set_identity(&session.peer.identity);

            // Ping until the certificates of either side change.
            let mut heartbeat = Heartbeat::new(Tunnel::new(socket, session));
            while self.own_identity().is_some_and(|current| Arc::ptr_eq(&current, &own)) && self.is_wanted() {
                match heartbeat.ping(self.round_trip_us.get()).await {
                    Ok(Event::RenewalWanted) => break,
                    Ok(event) => self.on_event(event),
                    Err(source) => return Err(DialError::Open { address, source }),
                }
            }
            if !self.is_wanted() {
                return Ok(());
            }

            // Make a new connection while the old one goes on, so that the gateway does not appear silent meanwhile.
            let mut connecting = pin!(self.dial(Role::Heartbeat));
            let pinging = async {
                while let Ok(event) = heartbeat.ping(self.round_trip_us.get()).await {
                    self.on_event(event);
                }
            };
            established = tokio::select! {
                established = &mut connecting => established?,
                () = pinging => connecting.await?,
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

    /// Makes the tunnels that the path lacks for calls to the other site. A tunnel that fails is ordered again later.
    async fn supply_tunnels(self: Rc<Self>) {
        while !self.path.is_closed() {
            let count = if self.path.is_up() { self.path.idle_tunnels.order() } else { 0 };
            for _ in 0..count {
                let link = Rc::clone(&self);
                spawn_local(async move {
                    if let Some((tunnel, own)) = link.dial_tunnel(Role::Forward).await {
                        link.path.idle_tunnels.on_arrival(tunnel, own);
                    }
                });
            }
            self.path.idle_tunnels.demand().await;
        }
    }

    /// Makes tunnels for calls from the other site, whose gateway has asked for them because it cannot connect here.
    fn add_reverse_tunnels(self: &Rc<Self>, count: usize) {
        let Some(peer) = &self.peer else { return };
        for _ in 0..count {
            let dial_permit = Arc::clone(&peer.dials).try_acquire_owned();
            let tunnel_permit = Arc::clone(&peer.tunnels).try_acquire_owned();
            let (Ok(dial_permit), Ok(permit)) = (dial_permit, tunnel_permit) else {
                return log_failure!("{} asks for more tunnels than its limits allow", peer.site);
            };
            let link = Rc::clone(self);
            let peer = Arc::clone(peer);
            spawn_local(async move {
                let made = link.dial_tunnel(Role::Reverse).await;
                drop(dial_permit);
                if let Some((tunnel, own)) = made {
                    let path = Arc::clone(&link.path);
                    link.worker.dispatch_peer_tunnel(PeerTunnel { tunnel, peer, path, own, permit });
                }
            });
        }
    }

    /// Makes a tunnel that any worker can take. A failure is logged.
    async fn dial_tunnel(&self, role: Role) -> Option<(Parked, Arc<Identity>)> {
        match self.dial(role).await {
            Ok(Established { socket, session, own }) => Some((park(socket, session)?, own)),
            Err(error) => {
                log_failure!("failed to make a tunnel to gateway {}: {}", self.path.address(), explain(&error));
                None
            }
        }
    }

    async fn dial(&self, role: Role) -> Result<Established, DialError> {
        let shared = &self.worker.shared;
        let own = self.own_identity().ok_or(DialError::NoCertificate)?;
        let server_name = match &self.peer {
            Some(peer) => role.server_name(&shared.tables().own_site(&peer.site)),
            None => tls::server_name(&self.path.identity()),
        };
        let address = self.path.address();
        let (socket, session) =
            handshake::dial(&shared.host, address, &own, server_name, |identity| self.is_expected(identity)).await?;
        Ok(Established { socket, session, own })
    }

    /// Any gateway of another site may answer at its address, but a local gateway is known by name.
    fn is_expected(&self, identity: &str) -> bool {
        match &self.peer {
            Some(peer) => peer.is_gateway(&self.worker.shared.tables(), identity),
            None => *self.path.identity() == *identity,
        }
    }

    /// The certificate to present: the gateway's towards another site, and the node's towards a local gateway.
    fn own_identity(&self) -> Option<Arc<Identity>> {
        if let Some(peer) = &self.peer {
            return peer.tls();
        }
        let tables = self.worker.shared.tables();
        tables.identities.get(&tables.settings.node_identity).cloned()
    }

    /// Links to other sites are always maintained, and those to local gateways only while this node uses them.
    fn is_wanted(&self) -> bool {
        let is_needed = self.peer.is_some() || self.group.is_in_use();
        is_needed && !self.path.is_closed() && !self.worker.shared.is_replaced()
    }
}

/// Serves a connection to the gateway's listener, which may come from anybody on the internet.
pub async fn accept(worker: &Worker, accepted: Accepted<'_>) {
    let Accepted { socket, peer: address, listener, .. } = accepted;

    // Handshakes from the address of a live gateway have their own limit, so that a flood cannot evict them.
    let known = worker.shared.tables().gateways.peers().find(|peer| peer.group.has_address(address.ip())).cloned();
    let limit = known.as_ref().map_or(&listener.other_handshakes, |peer| &peer.handshakes);
    let authenticated = match timeout(HANDSHAKE_TIMEOUT, limit.run(authenticate(worker, socket, address))).await {
        Ok(Some(authenticated)) => authenticated,
        Ok(None) => return log_failure!("dropped the gateway handshake with {address}: too many are in progress"),
        Err(_) => return log_failure!("timed out waiting for the gateway handshake of {address}"),
    };
    let Some((peer, role, Established { socket, session, own })) = authenticated else { return };
    let Some(path) = peer.group.reverse_path(&session.peer.identity, address) else {
        return log_failure!("refused gateway {address}: too many gateways of {} are connected", peer.site);
    };

    match role {
        Role::Heartbeat => {
            let mut heartbeat = Heartbeat::new(Tunnel::new(socket, session));
            let session_number = path.begin_session(address);
            let ended = heartbeat.answer(&worker.shared, &peer, &path, &own, session_number).await;
            // If a newer connection has replaced this one, the gateway is still up.
            if path.is_current_session(session_number) {
                let problem = ended.map_or_else(|error| error.to_string(), |()| "disconnected".to_owned());
                peer.group.on_disconnected(&path, problem);
            }
        }
        // This gateway has asked for the tunnel, to send its own calls through it.
        Role::Reverse => {
            if let Some(tunnel) = park(socket, session) {
                path.idle_tunnels.on_arrival(tunnel, own);
            }
        }
        // The other gateway is going to send calls, which a worker serves.
        Role::Forward => {
            let Some(tunnel) = park(socket, session) else { return };
            match Arc::clone(&peer.tunnels).try_acquire_owned() {
                Ok(permit) => worker.dispatch_peer_tunnel(PeerTunnel { tunnel, peer, path, own, permit }),
                Err(_) => log_failure!("closed a tunnel from {}: that site has too many tunnels open", peer.site),
            }
        }
    }
}

/// Performs the handshake with another site's gateway. Returns `None` after a failure, which it has reported.
async fn authenticate(
    worker: &Worker,
    mut socket: TcpStream,
    address: SocketAddr,
) -> Option<(Arc<Peer>, Role, Established)> {
    let hello = match ClientHello::read(&mut socket).await {
        Ok(hello) => hello,
        Err(error) if error.is_closed_by_peer() => return None,
        Err(error) => {
            log_failure!("failed to read the TLS ClientHello from {address} at the gateway's port: {error}");
            return None;
        }
    };

    // The server name says which site the client claims to be from. Its certificate is checked against the CAs of that
    // site alone, so that one region cannot pass as another.
    let claimed = hello.server_name.as_deref().and_then(|name| worker.shared.tables().gateways.peer_named(name));
    let own = claimed.as_ref().and_then(|(peer, _)| peer.tls());
    let (Some((peer, role)), Some(own), Some(protocol)) = (claimed, own, hello.choose(&[Protocol::Tunnel])) else {
        log_failure!("declined TLS from {address}: it does not ask for a tunnel as a site that this gateway trusts");
        hello.decline(&mut socket).await;
        return None;
    };

    let error = match hello.accept(&mut socket, &own, protocol).await {
        Ok(session) if peer.is_gateway(&worker.shared.tables(), &session.peer.identity) => {
            peer.handshake_problem.lock().clear();
            // The site may have been removed during the handshake.
            let is_still_trusted = peer.tls().is_some();
            return is_still_trusted.then_some((peer, role, Established { socket, session, own }));
        }
        Ok(session) => DialError::WrongIdentity { address, expected: "a gateway".into(), found: session.peer.identity },
        Err(source) if source.refusal().is_some() => DialError::Handshake { address, source },
        Err(error) if error.is_closed_by_peer() => return None,
        Err(error) => {
            log_failure!("the gateway handshake with {address} failed: {error}");
            return None;
        }
    };

    // A rejected certificate also shows in the site's status, where it may explain why the site has no link.
    let problem = explain(&error);
    log_failure!("refused a gateway of {}: {problem}", peer.site);
    *peer.handshake_problem.lock() = problem;
    None
}

/// Prepares a new tunnel between gateways for waiting, idle, until a worker takes it. A failure is logged.
fn park(socket: TcpStream, session: Session) -> Option<Parked> {
    if let Err(error) = socket::keep_alive_across_nat(&socket) {
        log_failure!("failed to enable TCP keepalive on a tunnel between gateways: {error}");
        return None;
    }
    Parked::new(socket, session)
}
