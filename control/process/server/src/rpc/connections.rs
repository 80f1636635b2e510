//! Admission of connections at the RPC port. Handshakes in progress and connections without a client certificate are
//! limited, per peer address and overall, so that anonymous callers cannot lock out servers and agents. Connections
//! with an agent's certificate are limited per node.

use super::write_coalescing::WriteCoalescer;
use futures::Stream;
use model::{NodeId, Role};
use parking_lot::Mutex;
use pki::SilenceLimit;
use server_core::stats::rejections::{Rejection, Rejections};
use server_core::util::{KeyedLimit, Permit};
use std::collections::{HashMap, VecDeque};
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::rustls::{self, AlertDescription, ServerConfig};
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const HANDSHAKES_MAX: usize = 256;
const HANDSHAKES_PER_PEER_MAX: usize = 64;
/// When all slots are taken, a peer that has this many more of them than the new connection's peer loses its oldest
/// one.
const IMBALANCE_MAX: usize = 16;
/// How long a handshake is protected from being dropped. Members have finished theirs by then, even
/// when thousands connect at once.
const HANDSHAKE_MIN_HOLD: Duration = Duration::from_millis(250);
/// Maximum number of connections that have sent nothing yet. They cost almost nothing, and members
/// start their handshake at once.
const IDLE_MAX: usize = 1024;
/// How long a connection without a client certificate may stay open. Joining is all it is allowed to do.
const ANONYMOUS_LIFETIME: Duration = Duration::from_secs(30);
const ANONYMOUS_MAX: usize = 256;
const ANONYMOUS_PER_PEER_MAX: usize = 64;
/// Maximum number of connections of one node: 128 tunnels, which have one each, up to 4,096 requests of its clients,
/// which share one with 127 others, and the node's session and calls.
const CONNECTIONS_PER_NODE_MAX: usize = 192;
const JOIN_MIN_HOLD: Duration = Duration::from_secs(5);
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between log lines on failed handshakes of one peer. Nodes of another cluster retry
/// every second for as long as they run. At most [`HANDSHAKE_LOG_PEERS_MAX`] peers are logged within this time.
const HANDSHAKE_LOG_INTERVAL: Duration = Duration::from_secs(60);
const HANDSHAKE_LOG_PEERS_MAX: usize = 32;

/// Whether callers can verify this server's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerPhase {
    /// The cluster's authority has signed it.
    Member,
    /// Nobody has signed it: the server is still forming or joining a cluster. Members that know its address abort the
    /// handshake.
    Bootstrapping,
}

/// For each peer, when a failed handshake was last logged, and how many have failed since.
#[derive(Default)]
struct HandshakeLog(Mutex<HashMap<IpAddr, (Instant, u64)>>);

impl HandshakeLog {
    /// Returns how many failed handshakes the next log line covers, or `None` if it is not due yet.
    fn due(&self, peer: IpAddr) -> Option<u64> {
        let mut log = self.0.lock();

        // This peer's entry is kept even if it is old, because the next line reports its count.
        log.retain(|other, (last, _)| *other == peer || last.elapsed() < HANDSHAKE_LOG_INTERVAL);
        if let Some((_, since)) = log.get_mut(&peer).filter(|(last, _)| last.elapsed() < HANDSHAKE_LOG_INTERVAL) {
            *since += 1;
            return None;
        }

        let before = log.remove(&peer).map_or(0, |(_, since)| since);
        if log.len() >= HANDSHAKE_LOG_PEERS_MAX {
            return None;
        }
        log.insert(peer, (Instant::now(), 0));
        Some(before + 1)
    }
}

/// The connections whose handshake is complete. Handshakes run concurrently, so a slow or hostile
/// one does not delay others.
pub(crate) fn incoming(
    sockets: Arc<[TcpListener]>,
    tls: Arc<ServerConfig>,
    phase: ServerPhase,
    rejections: Arc<Rejections>,
    handshake_timeout: Option<Duration>,
) -> impl Stream<Item = io::Result<Connection>> + Send {
    let listener_state = Listener {
        sockets,
        tls,
        phase,
        handshakes: JoinSet::new(),
        idle: SlotQueue::new(IDLE_MAX, Duration::ZERO),
        connecting: KeyedLimit::new(HANDSHAKES_PER_PEER_MAX),
        handshaking: SlotQueue::new(HANDSHAKES_MAX, HANDSHAKE_MIN_HOLD),
        anonymous: (KeyedLimit::new(ANONYMOUS_PER_PEER_MAX), SlotQueue::new(ANONYMOUS_MAX, JOIN_MIN_HOLD)),
        nodes: KeyedLimit::new(CONNECTIONS_PER_NODE_MAX),
        warned_at: None,
        handshake_log: Arc::default(),
        handshake_timeout: handshake_timeout.unwrap_or(HANDSHAKE_TIMEOUT),
        rejections,
    };
    futures::stream::unfold(listener_state, |mut listener_state| async move {
        Some((Ok(listener_state.next().await), listener_state))
    })
}

struct Listener {
    sockets: Arc<[TcpListener]>,
    tls: Arc<ServerConfig>,
    phase: ServerPhase,
    handshakes: JoinSet<Option<Connection>>,
    idle: SlotQueue,
    connecting: KeyedLimit,
    handshaking: SlotQueue,
    anonymous: (KeyedLimit, SlotQueue),
    nodes: KeyedLimit<NodeId>,
    warned_at: Option<Instant>,
    handshake_log: Arc<HandshakeLog>,
    handshake_timeout: Duration,
    rejections: Arc<Rejections>,
}

impl Listener {
    async fn next(&mut self) -> Connection {
        loop {
            tokio::select! {
                accepted = accept_any(&self.sockets) => match accepted {
                    Ok((tcp, address)) => self.admit(tcp, address),
                    Err(error) => {
                        self.warn(None, &format!("failed to accept an RPC connection: {error}"));
                        tokio::time::sleep(Duration::from_millis(50)).await; // probably out of file descriptors
                    }
                },
                Some(done) = self.handshakes.join_next() => if let Ok(Some(connection)) = done { return connection },
            }
        }
    }

    /// Starts the handshake of a new connection. If its peer has too many in progress the
    /// connection is dropped, so that the peer need not wait for a timeout.
    fn admit(&mut self, tcp: TcpStream, address: SocketAddr) {
        // The peer's permit is held until the handshake ends. The idle slot is held only until the ClientHello arrives.
        let permit = self.connecting.try_acquire(address.ip());
        let Some((permit, evicted)) = permit.and_then(|permit| Some((permit, self.idle.try_acquire(address.ip())?)))
        else {
            self.rejections.count(Rejection::TooManyHandshakes);
            self.warn(Some(address), "dropped an RPC connection: too many handshakes in progress");
            return;
        };

        let tls = Arc::clone(&self.tls);
        let handshaking = self.handshaking.clone();
        let anonymous = self.anonymous.clone();
        let nodes = self.nodes.clone();
        let rejections = Arc::clone(&self.rejections);
        let log = Arc::clone(&self.handshake_log);
        let phase = self.phase;
        let limit = self.handshake_timeout;
        self.handshakes.spawn(async move {
            let _permit = permit;
            let _ = tcp.set_nodelay(true);
            let handshake = handshake((tls, phase), tcp, address, &handshaking, evicted, &log);
            let entered = match tokio::time::timeout(limit, handshake).await {
                Ok(Ok(tls)) => classify(tls, address, &anonymous, &nodes),
                Ok(Err(rejection)) => Err(rejection),
                Err(_) => Err(Rejection::HandshakeTimeout),
            };
            match entered {
                Ok(connection) => Some(connection),
                Err(rejection) => {
                    rejections.count(rejection);
                    None
                }
            }
        });
    }

    /// Logs a problem, with a limited frequency so that a flood of connections does not flood the log.
    fn warn(&mut self, address: Option<SocketAddr>, reason: &str) {
        if self.warned_at.is_none_or(|last| last.elapsed() >= WARN_INTERVAL) {
            self.warned_at = Some(Instant::now());
            tracing::warn!(address = address.map(tracing::field::display), "{reason}");
        }
    }
}

async fn accept_any(sockets: &[TcpListener]) -> io::Result<(TcpStream, SocketAddr)> {
    // The aliases come first: they are used rarely, and a busy main port must not starve them.
    let first_ready = |context: &mut Context<'_>| {
        sockets.iter().rev().map(|socket| socket.poll_accept(context)).find(Poll::is_ready).unwrap_or(Poll::Pending)
    };
    std::future::poll_fn(first_ready).await
}

async fn handshake(
    (tls, phase): (Arc<ServerConfig>, ServerPhase),
    tcp: TcpStream,
    address: SocketAddr,
    handshaking: &SlotQueue,
    evicted: oneshot::Receiver<()>,
    log: &HandshakeLog,
) -> Result<TlsStream<TcpStream>, Rejection> {
    // Until the ClientHello arrives, the connection is idle, and a newer one may evict it.
    let client_hello = tokio::select! {
        client_hello = LazyConfigAcceptor::new(Acceptor::default(), tcp) => client_hello.map_err(|_| Rejection::HandshakeFailed)?,
        _ = evicted => return Err(Rejection::TooManyHandshakes),
    };

    // The expensive part of the handshake begins here.
    let evicted = handshaking.try_acquire(address.ip()).ok_or(Rejection::TooManyHandshakes)?;
    let result = tokio::select! {
        result = client_hello.into_stream(tls) => result,
        _ = evicted => return Err(Rejection::TooManyHandshakes),
    };
    if let Err(error) = &result {
        if is_expected_during_bootstrap(error, phase) {
            tracing::debug!(%address, %error, "TLS handshake failed while the cluster is bootstrapping");
        } else if let Some(times) = log.due(address.ip()) {
            tracing::warn!(%address, %error, times, "TLS handshake failed");
        }
    }
    result.map_err(|_| Rejection::HandshakeFailed)
}

/// Whether a caller aborted the handshake because this server has joined the cluster only now, or not yet. It tries
/// again.
fn is_expected_during_bootstrap(error: &io::Error, phase: ServerPhase) -> bool {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        // A server that is not in the cluster yet expected the certificate that this one had before.
        Some(rustls::Error::AlertReceived(AlertDescription::AccessDenied)) => true,
        Some(rustls::Error::AlertReceived(AlertDescription::UnknownCA)) => phase == ServerPhase::Bootstrapping,
        _ => false,
    }
}

fn classify(
    tls: TlsStream<TcpStream>,
    address: SocketAddr,
    (by_peer, all): &(KeyedLimit, SlotQueue),
    nodes: &KeyedLimit<NodeId>,
) -> Result<Connection, Rejection> {
    // Of the callers with a certificate, only agents are limited, each by its node.
    let leaf = tls.get_ref().1.peer_certificates().and_then(<[_]>::first);
    if let Some(certificate) = leaf.map(|leaf| parse_certificate(leaf)) {
        let permit = match certificate.as_ref().ok().and_then(Certificate::node_id) {
            Some(id) => Some(nodes.try_acquire(id).ok_or(Rejection::TooManyPerNode)?),
            None => None,
        };
        return Ok(Connection {
            tls,
            certificate: Some(certificate),
            anonymous: None,
            coalescer: WriteCoalescer::default(),
            silence: None,
            _permit: permit,
        });
    }

    // Anonymous connections are limited in number and in lifetime.
    let permit = by_peer.try_acquire(address.ip());
    let Some((permit, evicted)) = permit.and_then(|permit| Some((permit, all.try_acquire(address.ip())?))) else {
        tracing::debug!(%address, "dropped an RPC connection: too many without a client certificate");
        return Err(Rejection::TooManyAnonymous);
    };
    let end = Box::pin(async move { drop(tokio::time::timeout(ANONYMOUS_LIFETIME, evicted).await) });
    let anonymous = Some(Anonymous { end, is_over: false, _permit: permit });
    Ok(Connection {
        tls,
        certificate: None,
        anonymous,
        coalescer: WriteCoalescer::default(),
        silence: None,
        _permit: None,
    })
}

/// A TLS connection. Without a client certificate it is closed after [`ANONYMOUS_LIFETIME`], or earlier if others need
/// its slot.
pub(crate) struct Connection {
    tls: TlsStream<TcpStream>,
    /// Parsed once, and not for every call.
    certificate: Option<Result<Certificate, InvalidCertificate>>,
    anonymous: Option<Anonymous>,
    coalescer: WriteCoalescer,
    silence: Option<SilenceLimit>,
    _permit: Option<Permit<NodeId>>,
}

struct Anonymous {
    end: Pin<Box<dyn Future<Output = ()> + Send>>,
    is_over: bool,
    _permit: Permit,
}

impl Connection {
    /// The role in the caller's certificate; `None` for anonymous callers.
    pub fn role(&self) -> Option<Role> {
        Some(self.certificate.as_ref()?.as_ref().ok()?.role)
    }

    /// Whether the caller is a server that sends heartbeats and votes.
    pub fn is_raft(&self) -> bool {
        self.role() == Some(Role::Server) && pki::is_raft_connection(self.tls.get_ref().1)
    }

    /// Fails the connection when nothing arrives for so long. Its server must send pings.
    pub fn limit_silence(&mut self, limit: Duration) {
        self.silence = Some(SilenceLimit::new(limit));
    }

    /// Lets another runtime watch the socket.
    pub fn move_to(&mut self, runtime: &Handle) -> io::Result<()> {
        let tcp = self.tls.get_mut().0;
        // A tokio socket belongs to the runtime that created it, so a duplicate of its descriptor takes its place.
        let same = tcp.as_fd().try_clone_to_owned()?;
        let _entered = runtime.enter();
        *tcp = TcpStream::from_std(same.into())?;
        Ok(())
    }

    fn has_expired(&mut self, context: &mut Context<'_>) -> bool {
        self.anonymous.as_mut().is_some_and(|anonymous| {
            // The future must not be polled again once it has completed.
            anonymous.is_over = anonymous.is_over || anonymous.end.as_mut().poll(context).is_ready();
            anonymous.is_over
        })
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.has_expired(context) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let read = Pin::new(&mut self.tls).poll_read(context, into);
        match &mut self.silence {
            Some(silence) => silence.check(context, read),
            None => read,
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.has_expired(context) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        ready!(self.coalescer.poll(context));
        let written = ready!(Pin::new(&mut self.tls).poll_write(context, bytes))?;
        self.coalescer.wrote(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.tls).poll_flush(context))?;
        self.coalescer.end();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_shutdown(context)
    }
}

/// The authenticated peer of a connection, against which calls are checked.
#[derive(Clone)]
pub(crate) struct Peer {
    pub address: Option<SocketAddr>,
    /// The address that the peer has connected to.
    pub local_address: Option<SocketAddr>,
    pub certificate: Option<Result<Certificate, InvalidCertificate>>,
}

impl Peer {
    /// Both ends of the connection on which a call arrived.
    pub fn endpoints<T>(request: &tonic::Request<T>) -> Option<http_util::Endpoints> {
        let peer = request.extensions().get::<Peer>()?;
        Some(http_util::Endpoints { client: peer.address?, server: peer.local_address? })
    }

    /// The node whose agent calls.
    pub fn node_id(&self) -> Option<NodeId> {
        self.certificate.as_ref()?.as_ref().ok()?.node_id()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Certificate {
    pub role: Role,
    pub id: String,
    pub valid_until: SystemTime,
}

impl Certificate {
    /// The agent's node.
    fn node_id(&self) -> Option<NodeId> {
        if self.role == Role::Agent { self.id.parse().ok() } else { None }
    }
}

/// Why a certificate that passed the handshake identifies nobody. Shared by all calls of its connection.
pub(crate) type InvalidCertificate = Arc<pki::PeerError>;

fn parse_certificate(certificate_der: &[u8]) -> Result<Certificate, InvalidCertificate> {
    let (role, id) = pki::peer_role(certificate_der)?;
    Ok(Certificate { role, id, valid_until: pki::valid_until(certificate_der)? })
}

impl Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        let tcp = self.tls.get_ref().0;
        Peer {
            address: tcp.peer_addr().ok(),
            local_address: tcp.local_addr().ok(),
            certificate: self.certificate.clone(),
        }
    }
}

/// An occupied slot in a [`SlotQueue`]. Dropping it tells the holder to leave.
struct Slot {
    peer: IpAddr,
    since: Instant,
    holder: oneshot::Sender<()>,
}

/// A limited number of slots for connections in the same phase, oldest first. When all are taken, the oldest connection
/// is evicted, once it has had the time that this phase normally takes. So idle connections block nobody, and a burst
/// of connections does not evict its own. Peers that connect very often are evicted earlier
/// ([`oldest_of_greedy_peer`]).
#[derive(Clone)]
struct SlotQueue {
    slots: Arc<Mutex<VecDeque<Slot>>>,
    max: usize,
    min_hold: Duration,
}

impl SlotQueue {
    fn new(max: usize, min_hold: Duration) -> Self {
        Self { slots: Arc::default(), max, min_hold }
    }

    /// Takes a slot, or returns `None` if there is none. The returned receiver resolves on eviction; dropping it frees
    /// the slot.
    fn try_acquire(&self, source: IpAddr) -> Option<oneshot::Receiver<()>> {
        let mut slots = self.slots.lock();

        // Holders do not remove their slots, so first drop those that were given up. If that frees none, evict a
        // holder.
        if slots.len() >= self.max {
            slots.retain(|permit| !permit.holder.is_closed());
        }
        if slots.len() >= self.max {
            let leaves = oldest_of_greedy_peer(&slots, source)
                .or_else(|| (slots.front()?.since.elapsed() >= self.min_hold).then_some(0))?;
            slots.remove(leaves);
        }

        let (holder, evicted) = oneshot::channel();
        slots.push_back(Slot { peer: source, since: Instant::now(), holder });
        Some(evicted)
    }
}

/// The oldest slot of a peer that has many more than `newcomer`.
fn oldest_of_greedy_peer(slots: &VecDeque<Slot>, newcomer: IpAddr) -> Option<usize> {
    let mut counts: HashMap<IpAddr, usize> = HashMap::new();
    for slot in slots {
        *counts.entry(slot.peer).or_default() += 1;
    }
    let own = counts.get(&newcomer).copied().unwrap_or(0);
    slots.iter().position(|slot| counts[&slot.peer] > own + IMBALANCE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::oneshot::error::TryRecvError;
    use tokio_rustls::rustls::{ClientConfig, ClientConnection};

    #[tokio::test(start_paused = true)]
    async fn the_oldest_slot_is_evicted_only_after_its_minimum_hold() {
        let queue = SlotQueue::new(2, Duration::from_secs(1));
        let enter = || queue.try_acquire([10, 0, 0, 1].into());
        let mut oldest = enter().unwrap();
        let second = enter().unwrap();
        assert!(enter().is_none(), "both may be through in a moment");
        drop(second);
        let mut third = enter().unwrap();
        tokio::time::advance(Duration::from_secs(1)).await;
        let _fourth = enter().unwrap();
        assert!(oldest.try_recv() == Err(TryRecvError::Closed) && third.try_recv() == Err(TryRecvError::Empty));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_handshakes_are_logged_once_a_minute_per_peer() {
        let log = HandshakeLog::default();
        let due = |last| log.due(IpAddr::from([10, 0, 0, last]));
        assert_eq!([due(1), due(1), due(1), due(2)], [Some(1), None, None, Some(1)]);
        tokio::time::advance(HANDSHAKE_LOG_INTERVAL).await;
        assert_eq!([due(1), due(1)], [Some(3), None]);
        let others = (2..=255).filter(|last| due(*last).is_some()).count();
        assert_eq!(others, HANDSHAKE_LOG_PEERS_MAX - 1, "a flood from many addresses is none of lines");
    }

    #[test]
    fn greedy_peers_do_not_block_others() {
        let queue = SlotQueue::new(2 * (IMBALANCE_MAX + 1), Duration::MAX);
        let peer = |last| IpAddr::from([10, 0, 0, last]);
        let mut held: Vec<_> =
            (0..queue.max).map(|number| queue.try_acquire(peer((number % 2) as u8)).unwrap()).collect();
        assert!(queue.try_acquire(peer(0)).is_none(), "it has as many as the other");
        let _newcomer = queue.try_acquire(peer(2)).unwrap();
        assert_eq!(held[0].try_recv(), Err(TryRecvError::Closed));
        assert_eq!(held[1].try_recv(), Err(TryRecvError::Empty));
    }

    fn credentials(ca: &pki::CertificateAuthority, subject: pki::Subject) -> pki::Credentials {
        let key = pki::KeyAndRequest::generate().unwrap();
        let leaf = ca.sign(&key.request_pem, subject, Duration::from_secs(60)).unwrap();
        pki::Credentials::from_pem(&ca.certificate_pem(), &leaf, &key.key_pem).unwrap()
    }

    #[tokio::test]
    async fn a_node_with_too_many_connections_gets_no_more_while_others_do() {
        let ca = pki::CertificateAuthority::create().unwrap();
        let own = credentials(&ca, pki::Subject::Server(model::ServerId(1)));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let rejections = Arc::<Rejections>::default();
        let mut incoming = Box::pin(incoming(
            [listener].into(),
            own.server_config().unwrap(),
            ServerPhase::Member,
            Arc::clone(&rejections),
            None,
        ));
        let [node, other] = [1, 2].map(|number| pki::Subject::Agent(NodeId::from_random(number)));
        let [node, other] = [node, other].map(|subject| credentials(&ca, subject).client_config().unwrap());
        let connect = async |tls: &Arc<ClientConfig>| {
            let tcp = TcpStream::connect(address).await.unwrap();
            let name = pki::SERVER_NAME.try_into().unwrap();
            tokio_rustls::TlsConnector::from(Arc::clone(tls)).connect(name, tcp).await.unwrap()
        };
        let mut clients = Vec::new();
        let mut servers = Vec::new();
        for _ in 0..CONNECTIONS_PER_NODE_MAX {
            let (client, server) = tokio::join!(connect(&node), incoming.next());
            clients.push(client);
            servers.push(server.unwrap().unwrap());
        }
        let (mut refused, _client, _other) = tokio::join!(connect(&node), connect(&other), incoming.next());
        assert!(!matches!(refused.read(&mut [0]).await, Ok(1)), "it was let in");
        let of_node = || rejections.counts().into_iter().find(|(name, _)| *name == "too_many_of_one_node").unwrap().1;
        assert_eq!(of_node(), 1);
        drop(servers.pop());
        let (_client, _again) = tokio::join!(connect(&node), incoming.next());
        assert_eq!(of_node(), 1);
    }

    /// Two servers form a cluster. One of them, or one that is in it already, knows the other by the wrong certificate.
    #[tokio::test]
    async fn handshake_failures_during_bootstrap_are_expected() {
        let ca = pki::CertificateAuthority::create().unwrap();
        let member = credentials(&ca, pki::Subject::Server(model::ServerId(1)));
        let newcomer = pki::provisional_credentials().unwrap();
        let rejection = async |own: &pki::Credentials, caller: Arc<ClientConfig>| {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let name = pki::SERVER_NAME.try_into().unwrap();
            let tls = tokio_rustls::TlsAcceptor::from(own.server_config().unwrap());
            let accept = async { tls.accept(listener.accept().await.unwrap().0).await };
            let (refused, _) = tokio::join!(accept, tokio_rustls::TlsConnector::from(caller).connect(name, tcp));
            refused.err().unwrap()
        };
        let seen_before = rejection(&member, pki::pinned_client_config(&newcomer.leaf)).await;
        assert!(is_expected_during_bootstrap(&seen_before, ServerPhase::Member), "{seen_before}");
        let called_early = rejection(&newcomer, member.client_config().unwrap()).await;
        assert!(is_expected_during_bootstrap(&called_early, ServerPhase::Bootstrapping), "{called_early}");
        assert!(!is_expected_during_bootstrap(&called_early, ServerPhase::Member), "a caller of another cluster");
    }

    /// Anonymous clients at four addresses start handshakes and never continue them.
    #[tokio::test]
    async fn stalled_handshakes_do_not_block_others() {
        let ca = pki::CertificateAuthority::create().unwrap();
        let own = credentials(&ca, pki::Subject::Server(model::ServerId(1)));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let incoming =
            incoming([listener].into(), own.server_config().unwrap(), ServerPhase::Member, Arc::default(), None);
        let serving = tokio::spawn(incoming.for_each(|connection| async { drop(connection) }));
        let client = pki::anonymous_client_config(ca.certificate_der()).unwrap();
        let mut stalled = Vec::new();
        for number in 0..HANDSHAKES_MAX {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 1, (number % 4) as u8], 0).into()).unwrap();
            let mut tcp = socket.connect(address).await.unwrap();
            let name = pki::SERVER_NAME.try_into().unwrap();
            let mut hello = Vec::new();
            ClientConnection::new(Arc::clone(&client), name).unwrap().write_tls(&mut hello).unwrap();
            tcp.write_all(&hello).await.unwrap();
            // The server has processed the message.
            tcp.readable().await.unwrap();
            stalled.push(tcp);
        }
        pki::fetch_ca(address, ca.digest()).await.unwrap();
        serving.abort();
    }
}
