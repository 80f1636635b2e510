//! One attempt to reach one instance.

use crate::gateway::{self, Forward, protocol::Site};
use crate::inbound::{LocalInstance, Request};
use crate::net::Netns;
use crate::outbound::pool::{Home, Lease, Pool, PoolKey};
use crate::outbound::route::{self, Route};
use crate::outbound::{Caller, DialError};
use crate::protocol::Mode;
use crate::shared::Shared;
use crate::tables::{Destination, Tables, at_port};
use crate::tls::{self, Identity, Protocol};
use crate::tunnel::{Answer, Frame, Open, Tunnel, TunnelStream};
use model::MappedIpv6Prefix;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::timeout;
use traffic::{Refusal, Transport};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than the destination's node waits for its instance.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(12);
/// After this, a pooled tunnel is taken to be stale, and a new one finds out whether the node is still there.
const POOLED_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// One for each worker.
pub struct Dialer {
    pub shared: Arc<Shared>,
    pub(crate) pool: Rc<Pool>,
    /// Takes the tunnels of dropped streams.
    recycler: mpsc::UnboundedSender<Lease>,
}

/// A connection that an instance has accepted.
pub enum Upstream {
    Plain(TcpStream),
    Tunnel(TunnelStream),
}

/// Like [`Upstream`], for a relay.
pub enum Link {
    Plain(TcpStream),
    Local(TcpStream, Box<LocalInstance>),
    Tunnel(Lease),
}

pub(super) struct Attempt<'a> {
    pub caller: &'a Caller,
    pub source: &'a Arc<str>,
    pub destination: &'a Destination,
    pub origin: Origin,
    /// This node's identity as a gateway, if it connects on behalf of a source at another site.
    pub voucher: Option<&'a Arc<str>>,
}

/// What is known of the caller's own connection.
#[derive(Clone, Copy, Default)]
pub(super) struct Origin {
    /// 0 if the connection to the instance is not just for that one.
    pub port: u16,
    /// The instance's port as the kernel has chosen it.
    pub backend_port: u16,
    pub is_ipv6: bool,
    /// Whether an instance on this node is reached through a tunnel too, so that its requests are authorized.
    pub needs_tunnel: bool,
    /// See [`Open::is_http`].
    pub is_http: bool,
    /// See [`Forward::is_pooled`].
    pub is_pooled: bool,
}

impl Attempt<'_> {
    pub fn address(&self) -> SocketAddr {
        at_port(self.destination.instance.address, self.origin.backend_port)
    }
}

impl Dialer {
    /// Must be called in a local runtime.
    pub fn new(shared: Arc<Shared>) -> Self {
        let (pool, (recycler, dropped)) = (Rc::<Pool>::default(), mpsc::unbounded_channel());
        spawn_local(recycle(dropped, Rc::clone(&pool)));
        Self { shared, pool, recycler }
    }

    /// As whom the caller connects to the service.
    pub fn identity(&self, caller: &Caller, service: &str) -> Arc<str> {
        route::identity(&self.shared.tables.borrow(), &caller.identities, service).cloned().unwrap_or_default()
    }

    /// Connects to an instance of a service for the HTTP engine, which counts the traffic itself.
    pub async fn dial(&self, caller: &Caller, service: &str, instance: SocketAddr) -> Result<Upstream, DialError> {
        let destination = {
            let tables = self.shared.tables.borrow();
            let stand_in = || tables.gateways.stand_in(instance).map(|stand_in| &stand_in.destination);
            tables.services.instance_of(service, instance).or_else(stand_in).cloned()
        };
        let destination = destination.ok_or(DialError::NoInstance)?;
        let is_http = self.shared.tables.borrow().http.protocol(service).is_some();
        let origin = Origin { needs_tunnel: true, is_http, is_pooled: true, ..Origin::default() };
        let source = self.identity(caller, service);
        let attempt = Attempt { caller, source: &source, destination: &destination, origin, voucher: None };
        Ok(self.stream(self.connect(&attempt).await?.0))
    }

    pub(super) fn stream(&self, link: Link) -> Upstream {
        match link {
            Link::Plain(stream) | Link::Local(stream, _) => Upstream::Plain(stream),
            Link::Tunnel(Lease { tunnel, home, own }) => {
                let recycler = self.recycler.clone();
                Upstream::Tunnel(TunnelStream::new(tunnel, move |tunnel| {
                    drop(recycler.send(Lease { tunnel, home, own }))
                }))
            }
        }
    }

    /// Settles the tunnel's connection in the background, and puts it into the pool.
    pub fn recycle(&self, lease: Lease) {
        drop(self.recycler.send(lease));
    }

    pub(super) async fn connect(&self, attempt: &Attempt<'_>) -> Result<(Link, Transport), DialError> {
        let Attempt { caller, destination, origin, .. } = attempt;
        let tables = self.shared.tables();
        if let Some((site, call)) = other_site(&tables, attempt) {
            return Ok((Link::Tunnel(Box::pin(self.connect_to_site(attempt, site, call)).await?), Transport::Mtls));
        }
        let route = if caller.is_explicit { route::of_upstream } else { route::of_steered }(&tables, destination)?;
        let (listener, transport) = match route {
            Route::Plain => return self.connect_plain(&tables, attempt).await,
            Route::Local(Some(listener)) if origin.needs_tunnel => (listener, Transport::SameNode),
            Route::Local(None) if origin.needs_tunnel => return Err(DialError::NoTunnel(destination.instance.address)),
            Route::Local(_) => return Box::pin(self.connect_local(&tables, attempt)).await,
            Route::Node(listener) | Route::Sidecar(listener) => (listener, Transport::Mtls),
            Route::Native => (destination.instance.address, Transport::Mtls),
        };
        let may_fall_back = matches!(route, Route::Node(_)) && destination.mode != Mode::Strict && !caller.is_explicit;
        match self.open(&tables, attempt, route, listener).await {
            Ok(lease) => Ok((Link::Tunnel(lease), transport)),
            Err(error) if may_fall_back && error.is_not_ready() => self.connect_plain(&tables, attempt).await,
            // The first route of a cluster is steered before the node's certificates are signed.
            Err(error)
                if error.is_not_ready() && matches!(route, Route::Local(_)) && !needs_engine(&tables, attempt) =>
            {
                Box::pin(self.connect_local(&tables, attempt)).await
            }
            Err(error) => Err(error),
        }
    }

    async fn connect_to_site(&self, attempt: &Attempt<'_>, site: Site, call: Forward) -> Result<Lease, DialError> {
        let Attempt { source, origin: Origin { is_ipv6, is_http, .. }, .. } = *attempt;
        let call = Forward { is_ipv6, is_http, is_pooled: attempt.origin.is_pooled, ..call };
        match (attempt.voucher, &site) {
            (None, _) => gateway::leave(self, source, site, call).await,
            (Some(_), Site::Network(_)) => {
                gateway::cross(self, &site, &Forward { caller: source.to_string(), is_last_resort: true, ..call }).await
            }
            (Some(_), Site::Region(_)) => Err(DialError::NoInstance),
        }
    }

    /// From the caller's namespace, so that the destination's kernel knows whose connection it is.
    async fn connect_plain(&self, tables: &Tables, attempt: &Attempt<'_>) -> Result<(Link, Transport), DialError> {
        let mut address = attempt.address();
        let prefix = tables.settings.ipv6_prefix.filter(|_| attempt.origin.is_ipv6).map(MappedIpv6Prefix::from_bytes);
        if let Some(mapped) = prefix.and_then(|prefix| prefix.map_ip(address.ip())) {
            address.set_ip(mapped.into());
        }
        let connected = within(connect_timeout(tables, attempt), attempt.caller.netns.connect(address)).await;
        Ok((Link::Plain(connected.map_err(|source| DialError::Connect { address, source })?), Transport::Plain))
    }

    async fn connect_local(&self, tables: &Tables, attempt: &Attempt<'_>) -> Result<(Link, Transport), DialError> {
        let Attempt { source, destination, origin, .. } = attempt;
        let node = tables.nodes.get(&destination.instance.node);
        let peer = SocketAddr::new(node.map_or(Ipv4Addr::LOCALHOST.into(), |node| node.address), origin.port);
        let request = Request { source, destination: &destination.identity, peer, open: header(tables, attempt) };
        let refused = |answer| DialError::Refused { address: attempt.address(), answer };
        let instance = LocalInstance::find(&self.shared, tables, &request).map_err(refused)?;
        instance.authorize(source).map_err(refused)?;
        let stream = instance.accept(source).await.map_err(refused)?;
        Ok((Link::Local(stream, Box::new(instance)), Transport::SameNode))
    }

    /// Opens a connection in a pooled tunnel, or else in a new one.
    async fn open(
        &self,
        tables: &Tables,
        attempt: &Attempt<'_>,
        route: Route,
        listener: SocketAddr,
    ) -> Result<Lease, DialError> {
        let own = tables.identities.get(attempt.voucher.unwrap_or(attempt.source)).ok_or(DialError::NoCertificate)?;
        let (source, destination) = (Arc::clone(&own.name), Arc::clone(&attempt.destination.identity));
        let netns = self.netns_for(attempt.caller, route).id();
        let (key, open) = (PoolKey { source, destination, listener, netns }, first_frame(tables, attempt));
        if let Some(mut lease) = self.pool.take(&key, own) {
            match within(POOLED_ANSWER_TIMEOUT, lease.tunnel.open(&open)).await {
                Ok(answer) => return self.on_answer(lease, answer, attempt),
                Err(_) => self.pool.discard(&key),
            }
        }
        // Handshakes are rare, and their state is large.
        let tunnel = Box::pin(self.establish(own, attempt, route, listener)).await?;
        let mut lease = Lease { tunnel, home: Home::Pool(key), own: Arc::clone(own) };
        let answer = within(ANSWER_TIMEOUT, lease.tunnel.open(&open)).await;
        self.on_answer(lease, answer.map_err(|source| DialError::Open { address: listener, source })?, attempt)
    }

    /// Where a tunnel begins.
    fn netns_for<'a>(&'a self, caller: &'a Caller, route: Route) -> &'a Netns {
        if matches!(route, Route::Sidecar(_) | Route::Native) { &caller.netns } else { &self.shared.host }
    }

    fn on_answer(&self, lease: Lease, answer: Answer, attempt: &Attempt<'_>) -> Result<Lease, DialError> {
        match answer {
            Answer::Accepted => return Ok(lease),
            Answer::Expired => {}
            _ => self.pool.put(lease),
        }
        Err(DialError::Refused { address: attempt.address(), answer })
    }

    /// Makes a tunnel, and verifies who is at its other end.
    async fn establish(
        &self,
        own: &Identity,
        attempt: &Attempt<'_>,
        route: Route,
        address: SocketAddr,
    ) -> Result<Box<Tunnel>, DialError> {
        let Attempt { caller, source, destination, .. } = attempt;
        let expected = &destination.identity;
        let (server_name, protocols) = match route {
            Route::Sidecar(_) => (None, &[Protocol::Tunnel, Protocol::Single][..]),
            Route::Native => (None, &[][..]),
            _ => (Some(tls::server_name(expected)), &[Protocol::Tunnel][..]),
        };
        let limit = connect_timeout(&self.shared.tables(), attempt);
        let connected = within(limit, self.netns_for(caller, route).connect(address)).await;
        let mut socket = connected.map_err(|source| DialError::Connect { address, source })?;
        let handshake = timeout(HANDSHAKE_TIMEOUT, tls::connect(&mut socket, own, server_name, protocols)).await;
        let refuse = |reason, detail: &str| {
            self.shared.refusals.lock().record(source, &destination.service, reason, Some(address.ip()), detail);
        };
        match handshake.unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into())) {
            Ok(session) if session.peer.identity == *expected => Ok(Tunnel::new(socket, session)),
            Ok(session) => {
                let (expected, found) = (Arc::clone(expected), session.peer.identity);
                refuse(Refusal::WrongIdentity, &format!("certificate of `{found}`, expected `{expected}`"));
                Err(DialError::WrongIdentity { address, expected, found })
            }
            Err(error) => {
                error.refusal().into_iter().for_each(|reason| refuse(reason, &error.to_string()));
                Err(DialError::Handshake { address, source: error })
            }
        }
    }
}

/// The site that the instance is at, and what to ask for there. `None` if it is at this one.
fn other_site(tables: &Tables, attempt: &Attempt<'_>) -> Option<(Site, Forward)> {
    let (listed, address) = (attempt.destination.instance.address, attempt.address());
    if let Some(stand_in) = tables.gateways.stand_in(listed) {
        return Some((Site::Region(stand_in.remote.region.clone()), stand_in.call(address.port())));
    }
    let site = Site::Network(tables.far_network(address)?.to_owned());
    Some((
        site,
        Forward { service: attempt.destination.identity.to_string(), instance: Some(address), ..Forward::default() },
    ))
}

fn first_frame(tables: &Tables, attempt: &Attempt<'_>) -> Frame {
    let open @ Open { target: instance, is_ipv6, is_http, .. } = header(tables, attempt);
    if attempt.voucher.is_none() {
        return Frame::Open(open);
    }
    Forward { caller: attempt.source.to_string(), instance, is_ipv6, is_http, ..Forward::default() }.frame()
}

fn header(tables: &Tables, attempt: &Attempt<'_>) -> Open {
    let is_own = |address: &_| {
        tables.nodes.owner_of(*address).is_some_and(|(_, node)| node.identity == tables.settings.node_identity)
    };
    let source = attempt.caller.address.filter(is_own).map(|address| SocketAddr::new(address, attempt.origin.port));
    Open { target: Some(attempt.address()), source, is_ipv6: attempt.origin.is_ipv6, is_http: attempt.origin.is_http }
}

/// Whether only the engine can serve the caller at this instance of the node, as things are now.
fn needs_engine(tables: &Tables, attempt: &Attempt<'_>) -> bool {
    tables.local.targets_at(attempt.address()).any(|local| {
        local.target.external.is_some() || tables.has_path_intention(attempt.source, &local.protection.service)
    })
}

/// The job's setting wins over those of config entries.
fn connect_timeout(tables: &Tables, attempt: &Attempt<'_>) -> Duration {
    let of_entries = || tables.http.entries.connect_timeout(attempt.source, &attempt.destination.service);
    attempt.caller.settings.connect_timeout_ms.map(Duration::from_millis).or_else(of_entries).unwrap_or(CONNECT_TIMEOUT)
}

async fn within<T>(limit: Duration, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, operation).await?
}

/// Ends the connections of dropped streams as closing a socket would, and puts their tunnels into the pool.
async fn recycle(mut dropped: mpsc::UnboundedReceiver<Lease>, pool: Rc<Pool>) {
    while let Some(mut lease) = dropped.recv().await {
        let pool = Rc::clone(&pool);
        spawn_local(async move {
            lease.tunnel.finish();
            lease.tunnel.settle().await;
            pool.put(lease);
        });
    }
}
