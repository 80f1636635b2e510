//! The DNS sockets: UDP and TCP on one address, answered from the newest zone.
//!
//! Answering a datagram takes microseconds, so they are handled one after the other, unless a query has
//! to be forwarded. TCP connections are limited in number, per client, in duration and in queries.

use super::client_limit::ClientLimit;
use super::forwarder::{Forwarder, PendingForward};
use super::query_failover::FailoverQuery;
use super::udp::{self, Endpoints};
use dns::{ForwardedQuery, Transport, Zone};
use ipnet::IpNet;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;

const CONNECTIONS_MAX: usize = 256;
const CONNECTIONS_PER_CLIENT_MAX: usize = 32;
const QUERIES_PER_CONNECTION_MAX: usize = 1_000;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest datagram that is accepted as a query.
const DATAGRAM_MAX: usize = 4_096;

/// Everything that is needed to answer queries.
pub struct ResolverState {
    pub zone: Zone,
    /// Whether the zone has the names of the servers. After a reboot it has none before the first session.
    pub has_names: bool,
    /// The node's own addresses, on which the resolver listens.
    pub own_addresses: Vec<IpAddr>,
    /// Address ranges of the node's allocations.
    pub allocs: Vec<IpNet>,
    /// Where Consul answers for names in its domain that the zone does not have.
    pub consul: Vec<SocketAddr>,
    /// Nameservers in place of the machine's own.
    pub recursors: Vec<SocketAddr>,
    /// Clients besides allocations and the machine itself that may use the recursors.
    pub recursion_clients: Vec<IpNet>,
}

/// The newest data; `None` until the agent has sent its settings.
pub type StateWatch = watch::Receiver<Option<Arc<ResolverState>>>;

/// UDP and TCP sockets on the same port.
#[derive(Debug)]
pub struct Sockets {
    pub udp: std::net::UdpSocket,
    pub tcp: std::net::TcpListener,
}

/// Serves one address until it is dropped; queries that were already accepted are still answered.
pub struct Listener {
    sockets: Sockets,
    _stops: [oneshot::Sender<()>; 2],
}

impl Sockets {
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let udp = std::net::UdpSocket::bind(address)?;
        let tcp = std::net::TcpListener::bind(udp.local_addr()?)?;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        Ok(Self { udp, tcp })
    }

    /// Starts serving. Connections that outlive the returned value finish in `tasks`.
    pub fn serve(self, responder: Responder, tasks: &mut JoinSet<()>) -> io::Result<Listener> {
        udp::enable_packet_info(&self.udp)?;
        let (udp, tcp) = (UdpSocket::from_std(self.udp.try_clone()?)?, TcpListener::from_std(self.tcp.try_clone()?)?);
        let ((stop_udp, udp_stopped), (stop_tcp, tcp_stopped)) = (oneshot::channel(), oneshot::channel());
        tasks.spawn(serve_udp(udp, responder.clone(), udp_stopped));
        tasks.spawn(serve_tcp(tcp, responder, tcp_stopped));
        Ok(Listener { sockets: self, _stops: [stop_udp, stop_tcp] })
    }
}

impl Listener {
    /// The sockets, for a successor. Queries waiting in them are not lost.
    pub fn sockets(&self) -> &Sockets {
        &self.sockets
    }
}

impl ResolverState {
    /// Whether the client is an allocation. The node itself is not, although its overlay address lies in the
    /// same range: it has other nameservers.
    fn is_alloc(&self, client: IpAddr) -> bool {
        !self.own_addresses.contains(&client) && self.allocs.iter().any(|range| range.contains(&client))
    }

    /// Whether the client gets answers about names outside the cluster. The machine itself does if the nameservers for
    /// them are not its own, which may forward to this resolver.
    fn is_recursive_for(&self, client: IpAddr) -> bool {
        let is_local = client.is_loopback() || self.own_addresses.contains(&client);
        let is_allowed = || is_local || self.recursion_clients.iter().any(|range| range.contains(&client));
        if self.is_alloc(client) { self.has_names } else { !self.recursors.is_empty() && is_allowed() }
    }
}

#[derive(Clone)]
pub struct Responder {
    state: StateWatch,
    seeds: Arc<Seeds>,
    forwarder: Forwarder,
    /// The directory with the agent's socket.
    socket_dir: Arc<PathBuf>,
}

/// How to answer a query.
enum Reply {
    Ready(Vec<u8>),
    /// The query has to be forwarded.
    Forwarded(PendingForward),
    /// The servers have to execute a prepared query.
    Failover(Box<FailoverQuery>),
}

impl Responder {
    pub fn new(state: StateWatch, forwarder: Forwarder, socket_dir: &Path) -> Self {
        Self { state, seeds: Arc::default(), forwarder, socket_dir: Arc::new(socket_dir.to_owned()) }
    }

    fn reply(&self, request: &[u8], client: IpAddr, transport: Transport) -> Option<Reply> {
        let state = self.state.borrow().clone();
        let Some(state) = state else { return dns::unavailable(request).map(Reply::Ready) };
        let client = client.to_canonical();
        let forwarder = Some(request).filter(|_| state.is_recursive_for(client));
        if let Some(question) = forwarder.and_then(|request| ForwardedQuery::external(request, &state.zone)) {
            let own = || self.forwarder.nameservers();
            let nameservers = Some(&state.recursors).filter(|servers| !servers.is_empty()).cloned();
            return Some(self.forward(question, nameservers.unwrap_or_else(own), client));
        }
        let answer = if state.has_names {
            dns::respond(request, &state.zone, transport, self.seeds.next())?
        } else {
            dns::unavailable(request)?
        };
        if let Some(name) = state.zone.failover_query(request, &answer)
            && let Some(_permit) = self.forwarder.acquire_failover(client)
        {
            let (request, socket_dir, zone) = (request.to_vec(), Arc::clone(&self.socket_dir), state.zone.clone());
            return Some(Reply::Failover(Box::new(FailoverQuery {
                request,
                fallback: answer,
                name,
                zone,
                socket_dir,
                _permit,
            })));
        }
        let missing = Some(&answer).filter(|_| !state.consul.is_empty());
        Some(match missing.and_then(|answer| ForwardedQuery::consul_fallback(request, answer, &state.zone)) {
            Some(question) => self.forward(question, state.consul.clone(), client),
            None => Reply::Ready(answer),
        })
    }

    fn forward(&self, question: ForwardedQuery, nameservers: Vec<SocketAddr>, client: IpAddr) -> Reply {
        match self.forwarder.try_forward(question, nameservers, client) {
            Ok(pending) => Reply::Forwarded(pending),
            Err(question) => Reply::Ready(question.servfail()),
        }
    }

    async fn finish(&self, reply: Reply, transport: Transport) -> Vec<u8> {
        match reply {
            Reply::Ready(response) => response,
            Reply::Forwarded(pending) => pending.answer(transport, self.seeds.next() as u16).await,
            Reply::Failover(pending) => pending.answer(transport, self.seeds.next()).await,
        }
    }
}

/// Generates unpredictable seeds by hashing a counter with the process's random keys.
#[derive(Default)]
struct Seeds {
    counter: AtomicU64,
    keys: RandomState,
}

impl Seeds {
    fn next(&self) -> u64 {
        self.keys.hash_one(self.counter.fetch_add(1, Ordering::Relaxed))
    }
}

async fn serve_udp(socket: UdpSocket, responder: Responder, mut stopped: oneshot::Receiver<()>) {
    let socket = Arc::new(socket);
    let mut buffer = vec![0; DATAGRAM_MAX];
    let mut pending = JoinSet::new();
    loop {
        while pending.try_join_next().is_some() {}
        let received = tokio::select! {
            received = udp::receive(&socket, &mut buffer) => received,
            _ = &mut stopped => break,
        };
        let (length, endpoints) = match received {
            Ok(received) => received,
            // An ICMP error for an earlier response, or a lack of memory. Neither is a reason to stop serving.
            Err(error) => {
                back_off(&error).await;
                continue;
            }
        };
        match responder.reply(&buffer[..length], endpoints.client.ip(), Transport::Udp) {
            Some(Reply::Ready(response)) => send(&socket, &response, endpoints).await,
            Some(reply) => {
                let (socket, responder) = (Arc::clone(&socket), responder.clone());
                pending.spawn(async move {
                    let response = responder.finish(reply, Transport::Udp).await;
                    send(&socket, &response, endpoints).await;
                });
            }
            None => {}
        }
    }
    while pending.join_next().await.is_some() {}
}

async fn send(socket: &UdpSocket, response: &[u8], endpoints: Endpoints) {
    if let Err(error) = udp::send(socket, response, endpoints).await {
        tracing::debug!(client = %endpoints.client, %error, "failed to send a DNS response");
    }
}

async fn serve_tcp(listener: TcpListener, responder: Responder, mut stopped: oneshot::Receiver<()>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let clients = ClientLimit::new(CONNECTIONS_PER_CLIENT_MAX);
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let accepted = async {
            let permit = Arc::clone(&permits).acquire_owned().await.map_err(io::Error::other)?;
            Ok((permit, listener.accept().await?))
        };
        let accepted: io::Result<_> = tokio::select! {
            accepted = accepted => accepted,
            _ = &mut stopped => break,
        };
        match accepted {
            Ok((permit, (stream, client))) => {
                let Some(client_permit) = clients.try_acquire(client.ip()) else { continue };
                let responder = responder.clone();
                connections.spawn(async move {
                    let _permit = (permit, client_permit);
                    if let Err(error) = serve_connection(stream, client.ip(), &responder).await {
                        tracing::debug!(%client, %error, "failed to serve a DNS connection");
                    }
                });
            }
            Err(error) => back_off(&error).await,
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(mut stream: TcpStream, client: IpAddr, responder: &Responder) -> io::Result<()> {
    for _ in 0..QUERIES_PER_CONNECTION_MAX {
        let Some(request) = with_idle_timeout(read_message(&mut stream)).await? else { return Ok(()) };
        let Some(reply) = responder.reply(&request, client, Transport::Tcp) else { return Ok(()) };
        let response = responder.finish(reply, Transport::Tcp).await;
        with_idle_timeout(stream.write_all(&framed(&response))).await?;
    }
    Ok(())
}

/// Prefixes a message with its length, as required over TCP (RFC 1035 4.2.2).
pub fn framed(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u16).to_be_bytes()[..], message].concat()
}

/// Reads one message; `None` at the end of the stream.
pub async fn read_message(stream: &mut TcpStream) -> io::Result<Option<Vec<u8>>> {
    let length = match stream.read_u16().await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    };
    let mut message = vec![0; usize::from(length)];
    stream.read_exact(&mut message).await?;
    Ok(Some(message))
}

async fn with_idle_timeout<T>(tasks: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(IDLE_TIMEOUT, tasks).await.map_err(io::Error::from)?
}

async fn back_off(error: &io::Error) {
    tracing::debug!(%error, "failed to receive on a DNS socket");
    tokio::time::sleep(Duration::from_millis(10)).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::op::{Message, Query, ResponseCode};
    use hickory_proto::rr::{Name, RecordType};
    use model::{Generation, RoutedService, RoutingSnapshot};

    const ALLOC: [u8; 4] = [127, 0, 0, 9];

    fn resolver_state() -> Arc<ResolverState> {
        let service = RoutedService::new("web", [10, 43, 0, 1], []);
        let services = RoutedService::by_name([service]);
        let routing = RoutingSnapshot { generation: Generation(1), services, ..RoutingSnapshot::default() };
        let zone = Zone::from_routing(&routing, "cluster", "dc1").and_then(|zone| zone.with_consul_domain("consul"));
        let zone = zone.expect("a zone");
        Arc::new(ResolverState {
            zone,
            has_names: true,
            own_addresses: vec![[127, 0, 0, 1].into()],
            allocs: vec!["127.0.0.0/28".parse().expect("a range")],
            consul: mock_nameservers(),
            recursors: Vec::new(),
            recursion_clients: Vec::new(),
        })
    }

    fn question_for(name: &str) -> Vec<u8> {
        let mut request = Message::query();
        request.add_query(Query::query(Name::from_ascii(name).expect("a name"), RecordType::A));
        request.to_vec().expect("encodes")
    }

    fn question() -> Vec<u8> {
        question_for("nobody.cluster.")
    }

    // Another process may already use the chosen UDP port for TCP.
    fn bind() -> Sockets {
        (0..50).find_map(|_| Sockets::bind(SocketAddr::from(([127, 0, 0, 1], 0))).ok()).expect("binds")
    }

    fn code(bytes: &[u8]) -> ResponseCode {
        Message::from_vec(bytes).expect("decodes").metadata.response_code
    }

    async fn ask_tcp(stream: &mut TcpStream) -> ResponseCode {
        let question = question();
        stream.write_u16(question.len() as u16).await.expect("writes");
        stream.write_all(&question).await.expect("writes");
        let mut response = vec![0; usize::from(stream.read_u16().await.expect("reads"))];
        stream.read_exact(&mut response).await.expect("reads");
        code(&response)
    }

    #[tokio::test]
    async fn both_transports_answer_from_the_newest_zone() {
        let (newest, watch) = watch::channel(None);
        let sockets = bind();
        let address = sockets.udp.local_addr().expect("an address");
        let mut tasks = JoinSet::new();
        let serving =
            sockets.serve(Responder::new(watch, Forwarder::new(Vec::new), Path::new("")), &mut tasks).expect("serves");
        let client = UdpSocket::bind("127.0.0.1:0").await.expect("binds");
        let mut buffer = [0; 512];
        for expected in [ResponseCode::ServFail, ResponseCode::NXDomain] {
            client.send_to(&question(), address).await.expect("sends");
            let (length, _) = client.recv_from(&mut buffer).await.expect("receives");
            assert_eq!(code(&buffer[..length]), expected);
            newest.send_replace(Some(resolver_state()));
        }
        let mut stream = TcpStream::connect(address).await.expect("connects");
        assert_eq!(ask_tcp(&mut stream).await, ResponseCode::NXDomain);
        drop(serving);
        assert_eq!(ask_tcp(&mut stream).await, ResponseCode::NXDomain, "an open connection is served to its end");
        drop(stream);
        while tasks.join_next().await.is_some() {}
        Sockets::bind(address).expect("the address is free again");
    }

    #[tokio::test]
    async fn a_response_comes_from_the_queried_address() {
        for any in ["0.0.0.0:0", "[::]:0"] {
            let bind = || Sockets::bind(any.parse().expect("an address"));
            let sockets = (0..50).find_map(|_| bind().ok()).expect("binds");
            let port = sockets.udp.local_addr().expect("an address").port();
            let (_newest, watch) = watch::channel(Some(resolver_state()));
            let mut tasks = JoinSet::new();
            let responder = Responder::new(watch, Forwarder::new(Vec::new), Path::new(""));
            let _serving = sockets.serve(responder, &mut tasks).expect("serves");
            let client = UdpSocket::bind("127.0.0.1:0").await.expect("binds");
            // From now on, it ignores datagrams from other addresses.
            client.connect(("127.0.0.2", port)).await.expect("connects");
            client.send(&question()).await.expect("sends");
            let mut buffer = [0; 512];
            let answer = tokio::time::timeout(Duration::from_secs(5), client.recv(&mut buffer)).await;
            let length = answer.expect("an answer in time").expect("an answer");
            assert_eq!(code(&buffer[..length]), ResponseCode::NXDomain, "{any}");
        }
    }

    /// Simulates two nameservers, of which the second one answers every query, shortly after a forged
    /// response. It knows every name that does not contain `nobody`.
    fn mock_nameservers() -> Vec<SocketAddr> {
        static OTHER: std::sync::OnceLock<SocketAddr> = std::sync::OnceLock::new();
        let other = OTHER.get_or_init(|| {
            let Sockets { udp, tcp } = bind();
            let address = udp.local_addr().expect("an address");
            let answer = |request: &[u8]| {
                let is_unknown = request.windows(6).any(|part| part == b"nobody");
                let code = if is_unknown { ResponseCode::NXDomain } else { ResponseCode::NoError };
                [&request[..2], &[0x81, code.low()], &request[4..]].concat()
            };
            udp.set_nonblocking(false).expect("sets");
            tcp.set_nonblocking(false).expect("sets");
            std::thread::spawn(move || {
                let mut buffer = [0; 512];
                while let Ok((length, client)) = udp.recv_from(&mut buffer) {
                    let forged = [&[!buffer[0]][..], &answer(&buffer[..length])[1..]].concat();
                    udp.send_to(&forged, client).expect("sends");
                    udp.send_to(&answer(&buffer[..length]), client).expect("sends");
                }
            });
            std::thread::spawn(move || {
                use std::io::{Read, Write};
                for mut stream in tcp.incoming().flatten() {
                    let mut buffer = [0; 512];
                    let length = stream.read(&mut buffer).expect("reads");
                    let framed = [&buffer[..2], &answer(&buffer[2..length])].concat();
                    stream.write_all(&framed).expect("writes");
                }
            });
            address
        });
        vec![([127, 0, 0, 1], 1).into(), *other]
    }

    #[tokio::test]
    async fn before_the_servers_have_sent_names_consul_answers_for_its_own() {
        let state =
            ResolverState { has_names: false, ..Arc::into_inner(resolver_state()).expect("nobody else has it") };
        let (_newest, watch) = watch::channel(Some(Arc::new(state)));
        let responder = Responder::new(watch, Forwarder::new(mock_nameservers), Path::new(""));
        let ask = async |name: &str| {
            let reply = responder.reply(&question_for(name), ALLOC.into(), Transport::Udp).expect("a reply");
            code(&responder.finish(reply, Transport::Udp).await)
        };
        assert_eq!(ask("db.service.consul.").await, ResponseCode::NoError);
        for name in ["nobody.service.consul.", "web.cluster.", "example.org."] {
            assert_eq!(ask(name).await, ResponseCode::ServFail, "{name} may exist");
        }
    }

    #[tokio::test]
    async fn only_allocations_get_recursion_and_everybody_gets_consul_fallback() {
        let (_newest, watch) = watch::channel(Some(resolver_state()));
        let responder = Responder::new(watch, Forwarder::new(mock_nameservers), Path::new(""));
        let ask = |client: [u8; 4], name, transport| {
            let (responder, question) = (responder.clone(), question_for(name));
            async move {
                let reply = responder.reply(&question, client.into(), transport).expect("a reply");
                let response = responder.finish(reply, transport).await;
                assert_eq!(response[..2], question[..2]);
                code(&response)
            }
        };
        for transport in [Transport::Udp, Transport::Tcp] {
            assert_eq!(ask(ALLOC, "example.org.", transport).await, ResponseCode::NoError);
            assert_eq!(ask(ALLOC, "nobody.cluster.", transport).await, ResponseCode::NXDomain);
            assert_eq!(ask([127, 0, 0, 1], "example.org.", transport).await, ResponseCode::Refused);
            for client in [ALLOC, [127, 0, 0, 1]] {
                assert_eq!(ask(client, "db.service.consul.", transport).await, ResponseCode::NoError);
            }
        }
    }

    #[tokio::test]
    async fn recursors_serve_only_the_configured_clients() {
        let state = Arc::into_inner(resolver_state()).expect("nobody else has it");
        let recursion_for = vec!["10.9.0.0/16".parse().expect("a range")];
        let state = ResolverState {
            has_names: false,
            recursors: mock_nameservers(),
            recursion_clients: recursion_for,
            ..state
        };
        let (_newest, watch) = watch::channel(Some(Arc::new(state)));
        let responder = Responder::new(watch, Forwarder::new(Vec::new), Path::new(""));
        // The machine may need its names before it finds a server.
        for (client, expect) in [
            ([127, 0, 0, 1], ResponseCode::NoError),
            ([10, 9, 1, 1], ResponseCode::NoError),
            ([10, 8, 1, 1], ResponseCode::ServFail),
            (ALLOC, ResponseCode::ServFail),
        ] {
            let question = question_for("example.org.");
            let reply = responder.reply(&question, client.into(), Transport::Udp).expect("a reply");
            assert_eq!(code(&responder.finish(reply, Transport::Udp).await), expect, "{client:?}");
        }
    }
}
