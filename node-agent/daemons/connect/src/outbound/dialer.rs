//! One attempt to reach one instance: through a tunnel, through gateways, within this node, or over plain TCP.

use crate::gateway::{self, Forward, protocol::Site};
use crate::inbound::{LocalInstance, Request};
use crate::net::{Netns, within};
use crate::outbound::pool::{Lease, Pool, PoolKey, ReturnTo};
use crate::outbound::route::{self, Route};
use crate::outbound::{Caller, DialError};
use crate::protocol::Mode;
use crate::shared::Shared;
use crate::tables::{Destination, Tables, at_port};
use crate::tls::{self, Identity, Protocol};
use crate::tunnel::{Answer, Frame, Open, Tunnel, TunnelStream};
use ingress::log_failure;
use model::MappedIpv6Prefix;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::timeout;
use traffic::{MeshRefusal, Transport};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for the answer to an `Open`. It is longer than the destination's node waits for its instance.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(12);
/// After this, a pooled tunnel is taken to be stale, and a new one finds out whether the node is still there.
const POOLED_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens the outbound connections of one worker, and owns that worker's idle tunnels.
pub struct Dialer {
    pub shared: Arc<Shared>,
    pub(crate) pool: Rc<Pool>,
    /// Leads to the task that settles used tunnels, for owners that cannot wait for that themselves.
    recycler: mpsc::UnboundedSender<Lease>,
}

/// A connection that an instance has accepted.
pub enum OutboundConnection {
    /// TCP without TLS.
    Plain(TcpStream),
    /// TCP to an instance on this node, whose intentions have been applied.
    Local(TcpStream, Box<LocalInstance>),
    Tunnel(Lease),
}

/// An [`OutboundConnection`] as a byte stream. Dropping it returns its tunnel to the pool.
pub enum Upstream {
    Plain(TcpStream),
    Tunnel(TunnelStream),
}

/// Who connects to which instance.
pub(super) struct Attempt<'a> {
    pub caller: &'a Caller,
    /// The identity to which intentions are applied.
    pub source: &'a Arc<str>,
    pub destination: &'a Destination,
    pub origin: Origin,
    /// This node's identity as a gateway, if `source` is at another site. The tunnel is then made with the gateway's
    /// certificate, and `source` travels in it as a forwarded identity.
    pub as_gateway: Option<&'a Arc<str>>,
}

/// What is known of the caller's own connection.
#[derive(Clone, Copy, Default)]
pub(super) struct Origin {
    /// The caller's source port, or 0 if the connection to the instance serves more than one of the caller's.
    pub port: u16,
    /// The instance's port as the kernel has chosen it. It matters for an instance that takes every port.
    pub backend_port: u16,
    pub is_ipv6: bool,
    /// Whether even an instance on this node is reached through a tunnel, so that the inbound side sees its requests.
    pub needs_tunnel: bool,
    /// See [`Open::is_http`].
    pub is_http: bool,
    /// See [`Forward::is_pooled`].
    pub is_pooled: bool,
}

impl Attempt<'_> {
    /// The address of the instance.
    pub fn address(&self) -> SocketAddr {
        at_port(self.destination.instance.address, self.origin.backend_port)
    }
}

impl Dialer {
    /// Must be called in a local runtime, because it starts a task.
    pub fn new(shared: Arc<Shared>) -> Self {
        let pool = Rc::<Pool>::default();
        let (recycler, used_tunnels) = mpsc::unbounded_channel();
        spawn_local(recycle(used_tunnels, Rc::clone(&pool)));
        Self { shared, pool, recycler }
    }

    /// The identity as which the caller connects to the service. It is empty if the caller has none.
    pub fn identity(&self, caller: &Caller, service: &str) -> Arc<str> {
        route::identity(&self.shared.tables.borrow(), &caller.identities, service).cloned().unwrap_or_default()
    }

    /// Connects to an instance of a service for the HTTP engine, which chooses instances and counts traffic itself.
    pub async fn dial(&self, caller: &Caller, service: &str, instance: SocketAddr) -> Result<Upstream, DialError> {
        let destination = self.find_destination(caller, service, instance).ok_or(DialError::NoInstance)?;
        let is_http = self.shared.tables.borrow().http.protocol(service).is_some();
        let origin = Origin { needs_tunnel: true, is_http, is_pooled: true, ..Origin::default() };
        let source = self.identity(caller, service);
        let attempt = Attempt { caller, source: &source, destination: &destination, origin, as_gateway: None };
        let (connection, _) = self.connect(&attempt).await?;
        Ok(self.stream(connection))
    }

    fn find_destination(&self, caller: &Caller, service: &str, instance: SocketAddr) -> Option<Arc<Destination>> {
        let tables = self.shared.tables.borrow();
        if let Some(destination) = tables.services.instance_of(service, instance) {
            return Some(Arc::clone(destination));
        }
        if let Some(remote) = tables.gateways.remote_endpoint(instance) {
            return Some(Arc::clone(&remote.destination));
        }

        // A service that has left the mesh is not listed, but each redirected connection still gets its last request
        // served. That goes over plain TCP, as the caller's next connection will. Declared upstreams always encrypt.
        let has_left_mesh = tables.services.get(service).is_none() && tables.services.instance_at(instance).is_none();
        (has_left_mesh && !caller.is_explicit).then(|| Arc::new(Destination::outside_mesh(service, instance)))
    }

    /// Turns a connection into a byte stream.
    pub(super) fn stream(&self, connection: OutboundConnection) -> Upstream {
        match connection {
            OutboundConnection::Plain(stream) | OutboundConnection::Local(stream, _) => Upstream::Plain(stream),
            OutboundConnection::Tunnel(Lease { tunnel, return_to, own }) => {
                let recycler = self.recycler.clone();
                Upstream::Tunnel(TunnelStream::new(tunnel, move |tunnel| {
                    let _ = recycler.send(Lease { tunnel, return_to, own });
                }))
            }
        }
    }

    /// Settles the tunnel's connection in the background, and then puts the tunnel into the pool.
    pub fn recycle(&self, lease: Lease) {
        // Sending fails only while the worker stops, and then the tunnel is simply closed.
        let _ = self.recycler.send(lease);
    }

    /// Makes one attempt. Also returns how the connection is protected, for the metrics.
    pub(super) async fn connect(&self, attempt: &Attempt<'_>) -> Result<(OutboundConnection, Transport), DialError> {
        let Attempt { caller, destination, origin, .. } = attempt;
        let tables = self.shared.tables();

        // An instance at another site is reached through gateways.
        if let Some((site, call)) = other_site(&tables, attempt) {
            let lease = Box::pin(self.connect_through_gateways(attempt, site, call)).await?;
            return Ok((OutboundConnection::Tunnel(lease), Transport::Mtls));
        }

        // Within this site, find the listener to make a tunnel to, unless the route needs no tunnel.
        let route = if caller.is_explicit {
            route::of_upstream(&tables, destination)?
        } else {
            route::of_redirected(&tables, destination)?
        };
        let (listener, transport) = match route {
            Route::Plain => return self.connect_plain(&tables, attempt).await,
            Route::Local(Some(listener)) if origin.needs_tunnel => (listener, Transport::SameNode),
            Route::Local(None) if origin.needs_tunnel => return Err(DialError::NoTunnel(destination.instance.address)),
            Route::Local(_) => return Box::pin(self.connect_local(&tables, attempt)).await,
            Route::Node(listener) | Route::Sidecar(listener) => (listener, Transport::Mtls),
            Route::Native => (destination.instance.address, Transport::Mtls),
        };

        // If that fails, fall back only where one of the nodes is not set up for tunnels yet, and never after a denial.
        let error = match self.open_in_tunnel(&tables, attempt, route, listener).await {
            Ok(lease) => return Ok((OutboundConnection::Tunnel(lease), transport)),
            Err(error) if error.is_not_ready() => error,
            Err(error) => return Err(error),
        };
        match route {
            // Outside strict mode, a redirected connection must work whenever it would work without the mesh.
            Route::Node(_) if destination.mode != Mode::Strict && !caller.is_explicit => {
                log_failure!("failed to open a tunnel to {listener}; falling back to plain TCP: {error}");
                self.connect_plain(&tables, attempt).await
            }
            // The first route of a cluster is redirected before the node's certificates are signed.
            Route::Local(_) if !would_bypass_policy(&tables, attempt) => {
                Box::pin(self.connect_local(&tables, attempt)).await
            }
            _ => Err(error),
        }
    }

    async fn connect_through_gateways(
        &self,
        attempt: &Attempt<'_>,
        site: Site,
        call: Forward,
    ) -> Result<Lease, DialError> {
        let Origin { is_ipv6, is_http, is_pooled, .. } = attempt.origin;
        let call = Forward { is_ipv6, is_http, is_pooled, ..call };
        match (attempt.as_gateway, &site) {
            // The caller is on this node.
            (None, _) => gateway::connect_to_site(self, attempt.source, site, call).await,
            // The caller is in another region, and this gateway has chosen an instance in another network of its own.
            (Some(_), Site::Network(_)) => {
                let call = Forward { caller: attempt.source.to_string(), is_last_resort: true, ..call };
                gateway::connect_to_peer_gateway(self, &site, &call).await
            }
            // Nothing that comes from another site goes on to another region.
            (Some(_), Site::Region(_)) => Err(DialError::NoInstance),
        }
    }

    /// Connects without TLS. It does so from the caller's namespace, so that the destination's kernel knows who calls.
    async fn connect_plain(
        &self,
        tables: &Tables,
        attempt: &Attempt<'_>,
    ) -> Result<(OutboundConnection, Transport), DialError> {
        // The tables list IPv4 addresses, but a caller that has used IPv6 has to arrive over IPv6.
        let mut address = attempt.address();
        if attempt.origin.is_ipv6
            && let Some(prefix) = tables.settings.ipv6_prefix
            && let Some(mapped) = MappedIpv6Prefix::from_bytes(prefix).map_ip(address.ip())
        {
            address.set_ip(mapped.into());
        }
        match within(connect_timeout(tables, attempt), attempt.caller.netns.connect(address)).await {
            Ok(stream) => Ok((OutboundConnection::Plain(stream), Transport::Plain)),
            Err(source) => Err(DialError::Connect { address, source }),
        }
    }

    /// Connects to an instance on this node. The bytes never leave the node, so this takes the steps of the inbound
    /// side itself, without a tunnel.
    async fn connect_local(
        &self,
        tables: &Tables,
        attempt: &Attempt<'_>,
    ) -> Result<(OutboundConnection, Transport), DialError> {
        let Attempt { source, destination, origin, .. } = attempt;
        let node = tables.nodes.get(&destination.instance.node);
        let peer = SocketAddr::new(node.map_or(Ipv4Addr::LOCALHOST.into(), |node| node.address), origin.port);
        let request = Request { source, destination: &destination.identity, peer, open: open_for(tables, attempt) };

        let refused = |answer| DialError::Refused { address: attempt.address(), answer };
        let instance = LocalInstance::find(&self.shared, tables, &request).map_err(refused)?;
        instance.authorize(source).map_err(refused)?;
        let stream = instance.accept(source).await.map_err(refused)?;
        Ok((OutboundConnection::Local(stream, Box::new(instance)), Transport::SameNode))
    }

    /// Opens a connection in a pooled tunnel to `listener`, or else in a new one.
    async fn open_in_tunnel(
        &self,
        tables: &Tables,
        attempt: &Attempt<'_>,
        route: Route,
        listener: SocketAddr,
    ) -> Result<Lease, DialError> {
        let own_name = attempt.as_gateway.unwrap_or(attempt.source);
        let own = tables.identities.get(own_name).ok_or(DialError::NoCertificate)?;
        let key = PoolKey {
            source: Arc::clone(&own.name),
            destination: Arc::clone(&attempt.destination.identity),
            listener,
            netns: self.netns_for(attempt.caller, route).id(),
        };
        let frame = first_frame(tables, attempt);

        // A pooled tunnel may be stale, as after a restart of the other node. The others with its key then are too.
        if let Some(mut lease) = self.pool.take(&key, own) {
            match within(POOLED_ANSWER_TIMEOUT, lease.tunnel.open(&frame)).await {
                Ok(answer) => return self.on_answer(lease, answer, attempt),
                Err(error) => self.pool.on_stale(&key, &error),
            }
        }

        // The handshake is boxed, because it is rare and its state is large.
        let tunnel = Box::pin(self.establish(own, attempt, route, listener)).await?;
        let mut lease = Lease { tunnel, return_to: ReturnTo::WorkerPool(key), own: Arc::clone(own) };
        match within(ANSWER_TIMEOUT, lease.tunnel.open(&frame)).await {
            Ok(answer) => self.on_answer(lease, answer, attempt),
            Err(source) => Err(DialError::Open { address: listener, source }),
        }
    }

    /// The network namespace in which a tunnel begins. Tunnels between nodes begin in the node's own, so that all
    /// allocations of a service share them.
    fn netns_for<'a>(&'a self, caller: &'a Caller, route: Route) -> &'a Netns {
        match route {
            Route::Sidecar(_) | Route::Native => &caller.netns,
            Route::Local(_) | Route::Node(_) | Route::Plain => &self.shared.host,
        }
    }

    fn on_answer(&self, lease: Lease, answer: Answer, attempt: &Attempt<'_>) -> Result<Lease, DialError> {
        match answer {
            Answer::Accepted => return Ok(lease),
            // The other side closes a tunnel whose certificate has expired.
            Answer::Expired => drop(lease),
            // This is about the tunnel's own address, so it would refuse every later connection too.
            Answer::ForgedSource => drop(lease),
            // Any other refusal is about this one connection, so the tunnel can carry the next.
            _ => self.pool.put(lease),
        }
        Err(DialError::Refused { address: attempt.address(), answer })
    }

    /// Makes a new tunnel, and verifies who is at its other end.
    async fn establish(
        &self,
        own: &Identity,
        attempt: &Attempt<'_>,
        route: Route,
        address: SocketAddr,
    ) -> Result<Box<Tunnel>, DialError> {
        let limit = connect_timeout(&self.shared.tables(), attempt);
        let connect = || within(limit, self.netns_for(attempt.caller, route).connect(address));
        let mut connected = connect().await;
        // A connection that began while the other node was out of the routing has the uplink's address as its source.
        let source = connected.as_ref().ok().and_then(|socket| socket.local_addr().ok()).map(|local| local.ip());
        let is_misrouted =
            source.is_some_and(|ip| !ip.is_loopback() && !self.shared.tables().nodes.is_overlay_address(ip));
        if is_misrouted && matches!(route, Route::Node(_)) {
            connected = connect().await;
        }
        let mut socket = connected.map_err(|source| DialError::Connect { address, source })?;

        // A node's listener serves many services, so the server name has to say whose certificate is wanted.
        let expected = &attempt.destination.identity;
        let (server_name, protocols) = match route {
            Route::Sidecar(_) => (None, &[Protocol::Tunnel, Protocol::Single][..]),
            Route::Native => (None, &[][..]),
            _ => (Some(tls::server_name(expected)), &[Protocol::Tunnel][..]),
        };
        let session = match timeout(HANDSHAKE_TIMEOUT, tls::connect(&mut socket, own, server_name, protocols)).await {
            Ok(Ok(session)) => session,
            Ok(Err(error)) => {
                if let Some(reason) = error.refusal() {
                    self.record_refusal(attempt, address, reason, &error.to_string());
                }
                return Err(DialError::Handshake { address, source: error });
            }
            Err(elapsed) => return Err(DialError::Handshake { address, source: io::Error::from(elapsed).into() }),
        };

        // The handshake proves only that the peer belongs to the mesh. It must also be the service that was asked for.
        if session.peer.identity != *expected {
            let found = session.peer.identity;
            let detail = format!("certificate of `{found}`, expected `{expected}`");
            self.record_refusal(attempt, address, MeshRefusal::WrongIdentity, &detail);
            return Err(DialError::WrongIdentity { address, expected: Arc::clone(expected), found });
        }
        Ok(Tunnel::new(socket, session))
    }

    fn record_refusal(&self, attempt: &Attempt<'_>, peer: SocketAddr, reason: MeshRefusal, detail: &str) {
        let mut refusals = self.shared.refusals.lock();
        refusals.record(attempt.source, &attempt.destination.service, reason, Some(peer.ip()), detail);
    }
}

/// The site that the instance is at, and what to ask for there. Returns `None` if the instance is at this site.
fn other_site(tables: &Tables, attempt: &Attempt<'_>) -> Option<(Site, Forward)> {
    let address = attempt.address();
    if let Some(endpoint) = tables.gateways.remote_endpoint(attempt.destination.instance.address) {
        return Some((Site::Region(endpoint.remote.region.clone()), endpoint.call(address.port())));
    }
    let network = tables.remote_network(address)?;
    let service = attempt.destination.identity.to_string();
    Some((Site::Network(network.to_owned()), Forward { service, instance: Some(address), ..Forward::default() }))
}

/// The frame that begins the connection: an `Open`, or from a gateway a `Forward` that names the real caller.
fn first_frame(tables: &Tables, attempt: &Attempt<'_>) -> Frame {
    let open = open_for(tables, attempt);
    if attempt.as_gateway.is_none() {
        return Frame::Open(open);
    }
    let Open { target: instance, is_ipv6, is_http, .. } = open;
    Forward { caller: attempt.source.to_string(), instance, is_ipv6, is_http, ..Forward::default() }.frame()
}

fn open_for(tables: &Tables, attempt: &Attempt<'_>) -> Open {
    let Origin { port, is_ipv6, is_http, .. } = attempt.origin;
    // The other node refuses a source address outside this node's blocks as forged, so such an address is left out.
    let source = attempt.caller.address.filter(|address| is_own_address(tables, *address));
    Open { target: Some(attempt.address()), source: source.map(|ip| SocketAddr::new(ip, port)), is_ipv6, is_http }
}

fn is_own_address(tables: &Tables, address: IpAddr) -> bool {
    tables.nodes.owner_of(address).is_some_and(|(_, node)| node.identity == tables.settings.node_identity)
}

/// Whether a direct connection to this local instance would bypass a terminating gateway or a path intention.
fn would_bypass_policy(tables: &Tables, attempt: &Attempt<'_>) -> bool {
    tables.local.targets_at(attempt.address()).any(|local| {
        local.target.external.is_some() || tables.has_path_intention(attempt.source, &local.protection.service)
    })
}

/// The job's setting takes precedence over that of a config entry.
fn connect_timeout(tables: &Tables, attempt: &Attempt<'_>) -> Duration {
    if let Some(milliseconds) = attempt.caller.settings.connect_timeout_ms {
        return Duration::from_millis(milliseconds);
    }
    tables.http.entries.connect_timeout(attempt.source, &attempt.destination.service).unwrap_or(CONNECT_TIMEOUT)
}

/// Ends the connections of used tunnels as closing a socket would, and puts the tunnels into the pool.
async fn recycle(mut used_tunnels: mpsc::UnboundedReceiver<Lease>, pool: Rc<Pool>) {
    while let Some(mut lease) = used_tunnels.recv().await {
        // Settling waits for the peer, so each tunnel gets a task of its own.
        let pool = Rc::clone(&pool);
        spawn_local(async move {
            lease.tunnel.finish();
            lease.tunnel.settle().await;
            pool.put(lease);
        });
    }
}
