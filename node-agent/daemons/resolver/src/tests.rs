//! Sends queries to real sockets on loopback, with nameservers simulated by threads.

use crate::forwarder::Forwarder;
use crate::listener::Sockets;
use crate::responder::{Reply, ResolverState, Responder};
use dns::{Transport, Zone};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use model::{Generation, RoutedService, RoutingSnapshot};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;

const ALLOC: [u8; 4] = [127, 0, 0, 9];
const THREADS: NonZeroUsize = NonZeroUsize::new(4).expect("not zero");

fn reply(responder: &Responder, request: &[u8], client: IpAddr, transport: Transport) -> Reply {
    responder.reply(responder.state_for(1).as_deref(), request, client, transport).expect("a reply")
}

fn resolver_state() -> Arc<ResolverState> {
    let service = RoutedService::new("web", [10, 43, 0, 1], []);
    let services = RoutedService::by_name([service]);
    let routing = RoutingSnapshot { generation: Generation(1), services, ..RoutingSnapshot::default() };
    let zone = Zone::from_routing(&routing, "cluster", "dc1").and_then(|zone| zone.with_consul_domain("consul"));
    let zone = Arc::new(zone.expect("a zone"));
    Arc::new(ResolverState {
        upstream_timeout: None,
        zone,
        has_names: true,
        own_addresses: vec![[127, 0, 0, 1].into()],
        allocs: vec!["127.0.0.0/28".parse().expect("a range")],
        consul: mock_nameservers(),
        recursors: Vec::new(),
        recursion_clients: Vec::new(),
        egress: crate::EgressNames::default(),
        namespaces: crate::ClientNamespaces::default(),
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
    let serving = sockets
        .serve(Responder::new(watch, Forwarder::new(Vec::new), Path::new("")), THREADS, &mut tasks)
        .expect("serves");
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

#[test]
fn the_overlay_address_answers_no_neighbour() {
    let allocs = vec!["10.64.1.0/24".parse().expect("a range")];
    let state = ResolverState { allocs, ..Arc::into_inner(resolver_state()).expect("nobody else has it") };
    let admits = |listener: &str, client: &str| state.admits(listener.parse().unwrap(), client.parse().unwrap());
    assert!(admits("10.64.1.1", "10.64.1.7") && admits("10.64.1.1", "127.128.0.9"));
    assert!(!admits("10.64.1.1", "10.0.0.200"));
    assert!(admits("10.0.0.11", "10.0.0.200"), "the operator has chosen that address");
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
        let _serving = sockets.serve(responder, THREADS, &mut tasks).expect("serves");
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
    let state = ResolverState { has_names: false, ..Arc::into_inner(resolver_state()).expect("nobody else has it") };
    let (_newest, watch) = watch::channel(Some(Arc::new(state)));
    let responder = Responder::new(watch, Forwarder::new(mock_nameservers), Path::new(""));
    let ask = async |name: &str| {
        let reply = reply(&responder, &question_for(name), ALLOC.into(), Transport::Udp);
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
        let responder = responder.clone();
        let question = question_for(name);
        async move {
            let reply = reply(&responder, &question, client.into(), transport);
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
    let state =
        ResolverState { has_names: false, recursors: mock_nameservers(), recursion_clients: recursion_for, ..state };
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
        let reply = reply(&responder, &question, client.into(), Transport::Udp);
        assert_eq!(code(&responder.finish(reply, Transport::Udp).await), expect, "{client:?}");
    }
}

fn serve(sockets: Sockets, threads: usize, tasks: &mut JoinSet<()>) -> crate::listener::Listener {
    let responder = Responder::new(watch::channel(Some(resolver_state())).1, Forwarder::new(Vec::new), Path::new(""));
    sockets.serve(responder, NonZeroUsize::new(threads).expect("not zero"), tasks).expect("serves")
}

/// Clients with different ports, which the kernel spreads over the sockets of an address.
fn clients(server: SocketAddr) -> Vec<std::net::UdpSocket> {
    let client = |_| {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("binds");
        socket.set_read_timeout(Some(Duration::from_secs(5))).and_then(|()| socket.connect(server)).expect("connects");
        socket
    };
    (0..24).map(client).collect()
}

/// Sends queries from all clients before it reads the responses, so that they arrive in batches. Two of
/// the responses have the same length, and may be sent as segments.
fn ask_all(clients: &[std::net::UdpSocket]) {
    let questions = ["web.cluster.", "nobody.cluster.", "nobodz.cluster.", "example.org."].map(question_for);
    for client in clients {
        client.send(b"short").expect("sends");
        for question in &questions {
            client.send(question).expect("sends");
        }
    }
    for client in clients {
        let mut responses = [(); 4].map(|()| {
            let mut buffer = [0; 512];
            let length = client.recv(&mut buffer).expect("every query is answered");
            let response = Message::from_vec(&buffer[..length]).expect("decodes");
            (response.queries[0].name().to_ascii(), response.metadata.response_code)
        });
        responses.sort_by(|one, other| one.0.cmp(&other.0));
        assert_eq!(
            responses.map(|(_, code)| code),
            [ResponseCode::Refused, ResponseCode::NXDomain, ResponseCode::NXDomain, ResponseCode::NoError]
        );
    }
}

#[tokio::test]
async fn a_batch_for_several_addresses_is_answered_from_each() {
    for any in ["0.0.0.0:0", "[::]:0"] {
        let sockets = (0..50).find_map(|_| Sockets::bind(any.parse().expect("an address")).ok()).expect("binds");
        let port = sockets.udp.local_addr().expect("an address").port();
        let mut tasks = JoinSet::new();
        let _serving = serve(sockets, 2, &mut tasks);
        let [one, other] = [2, 3].map(|host| clients(SocketAddr::from(([127, 0, 0, host], port))));
        ask_all(&one.into_iter().zip(other).flat_map(<[_; 2]>::from).collect::<Vec<_>>());
    }
}

/// A listener with one thread uses its socket as release 0.1.0 does.
#[tokio::test]
async fn no_query_is_lost_between_listeners_with_one_socket_and_with_several() {
    let sockets = bind();
    let mut tasks = JoinSet::new();
    let address = sockets.udp.local_addr().expect("an address");
    let mut serving = serve(sockets, 1, &mut tasks);
    let clients = clients(address);
    let querying = std::thread::spawn(move || (0..40).for_each(|_| ask_all(&clients)));
    for threads in [4, 4, 1].into_iter().cycle().take_while(|_| !querying.is_finished()) {
        let Sockets { udp, tcp } = serving.sockets();
        let inherited = Sockets { udp: udp.try_clone().expect("clones"), tcp: tcp.try_clone().expect("clones") };
        serving = serve(inherited, threads, &mut tasks);
        tokio::task::yield_now().await;
    }
    querying.join().expect("all queries are answered");
    assert!(Sockets::bind(address).is_err(), "a second resolver cannot share the port");
}

/// A nameserver that answers one query with `code`, after `delay`.
async fn slow_nameserver(delay: Duration, code: ResponseCode) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("binds");
    let address = socket.local_addr().expect("an address");
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        let (length, client) = socket.recv_from(&mut buffer).await.expect("receives");
        let mut response = Message::from_vec(&buffer[..length]).expect("decodes").into_response();
        response.metadata.response_code = code;
        tokio::time::sleep(delay).await;
        socket.send_to(&response.to_vec().expect("encodes"), client).await.expect("sends");
    });
    address
}

#[tokio::test]
async fn a_slow_nameserver_is_still_heard_after_the_next_one_has_been_asked() {
    use ResponseCode::{NXDomain, NoError, Refused};
    let [at_once, late, never] = [0, 300, 60_000].map(Duration::from_millis);
    let cases: [(&[(Duration, ResponseCode)], ResponseCode); 4] = [
        (&[(late, NoError)], NoError),
        (&[(late, NoError), (never, NXDomain)], NoError),
        (&[(late, NoError), (at_once, Refused)], NoError),
        (&[(never, NoError), (at_once, NXDomain)], NXDomain),
    ];
    for (nameservers, expected) in cases {
        let mut state = Arc::into_inner(resolver_state()).expect("nobody else has it");
        state.upstream_timeout = Some(Duration::from_millis(20));
        for (delay, code) in nameservers {
            state.recursors.push(slow_nameserver(*delay, *code).await);
        }
        let (_newest, watch) = watch::channel(Some(Arc::new(state)));
        let responder = Responder::new(watch, Forwarder::new(Vec::new), Path::new(""));
        let reply = reply(&responder, &question_for("example.org."), ALLOC.into(), Transport::Udp);
        assert_eq!(code(&responder.finish(reply, Transport::Udp).await), expected, "{nameservers:?}");
    }
}

#[tokio::test]
async fn a_nameserver_that_answers_only_its_own_zone_is_still_asked() {
    let internal = UdpSocket::bind("127.0.0.1:0").await.expect("binds");
    let mut state = Arc::into_inner(resolver_state()).expect("nobody else has it");
    state.recursors = [vec![internal.local_addr().expect("an address")], mock_nameservers()].concat();
    let (_newest, watch) = watch::channel(Some(Arc::new(state)));
    let responder = Responder::new(watch, Forwarder::new(Vec::new), Path::new(""));
    let ask = async |name| {
        let reply = reply(&responder, &question_for(name), ALLOC.into(), Transport::Udp);
        code(&responder.finish(reply, Transport::Udp).await)
    };

    // It ignores this query and five probes, after which it counts as silent.
    ask("example.org.").await;
    let mut buffer = [0; 512];
    for _ in 0..6 {
        internal.recv_from(&mut buffer).await.expect("receives");
    }
    let mut answer_after = async |delay| loop {
        let (length, client) = internal.recv_from(&mut buffer).await.expect("receives");
        let mut response = Message::from_vec(&buffer[..length]).expect("decodes").into_response();
        if !response.queries[0].name().is_root() {
            let data = RData::A(std::net::Ipv4Addr::new(192, 0, 2, 1).into());
            response.answers.push(Record::from_rdata(response.queries[0].name().clone(), 60, data));
            tokio::time::sleep(delay).await;
            break internal.send_to(&response.to_vec().expect("encodes"), client).await.expect("sends");
        }
    };

    // Its first answer is too late for the client, but from then on it gets its time.
    assert_eq!(ask("nobody.corp.").await, ResponseCode::NXDomain);
    answer_after(Duration::ZERO).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let (code, _) = tokio::join!(ask("nobody.corp."), answer_after(Duration::from_millis(400)));
    assert_eq!(code, ResponseCode::NoError);
}

#[tokio::test]
async fn a_failure_does_not_wait_for_a_silent_nameserver() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.expect("binds");
    let failing = UdpSocket::bind("127.0.0.1:0").await.expect("binds");
    let mut state = Arc::into_inner(resolver_state()).expect("nobody else has it");
    state.recursors = [&silent, &failing].map(|socket| socket.local_addr().expect("an address")).to_vec();
    state.upstream_timeout = Some(Duration::from_millis(20));
    let (_newest, watch) = watch::channel(Some(Arc::new(state)));
    let responder = Responder::new(watch, Forwarder::new(Vec::new), Path::new(""));
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = failing.recv_from(&mut buffer).await {
            let mut response = Message::from_vec(&buffer[..length]).expect("decodes").into_response();
            response.metadata.response_code = ResponseCode::ServFail;
            failing.send_to(&response.to_vec().expect("encodes"), client).await.expect("sends");
        }
    });
    let ask = async || {
        let reply = reply(&responder, &question_for("example.org."), ALLOC.into(), Transport::Udp);
        code(&responder.finish(reply, Transport::Udp).await)
    };

    // The first nameserver counts as silent once this query has timed out there, after five seconds.
    ask().await;
    assert_eq!(tokio::time::timeout(Duration::from_secs(4), ask()).await, Ok(ResponseCode::ServFail));
}

#[tokio::test]
async fn a_denial_is_not_cached_if_the_first_nameserver_was_down_for_a_moment() {
    let [first, second] = [(); 2].map(|()| std::net::UdpSocket::bind("127.0.0.1:0").expect("binds"));
    let mut state = Arc::into_inner(resolver_state()).expect("nobody else has it");
    state.recursors = [&first, &second].map(|socket| socket.local_addr().expect("an address")).to_vec();
    state.upstream_timeout = Some(Duration::from_millis(20));
    let (_newest, watch) = watch::channel(Some(Arc::new(state)));
    let forwarder = Forwarder::new(Vec::new);
    let responder = Responder::new(watch, forwarder.clone(), Path::new(""));
    std::thread::spawn(move || {
        let mut buffer = [0; 512];
        let (length, client) = second.recv_from(&mut buffer).expect("receives");
        let mut response = Message::from_vec(&buffer[..length]).expect("decodes").into_response();
        response.metadata.response_code = ResponseCode::NXDomain;
        let root = hickory_proto::rr::Name::root;
        let soa = hickory_proto::rr::rdata::SOA::new(root(), root(), 1, 300, 300, 300, 300);
        response.authorities.push(Record::from_rdata(root(), 300, RData::SOA(soa)));
        second.send_to(&response.to_vec().expect("encodes"), client).expect("sends");
    });

    let reply = reply(&responder, &question_for("db.corp."), ALLOC.into(), Transport::Udp);
    assert_eq!(code(&responder.finish(reply, Transport::Udp).await), ResponseCode::NXDomain);
    assert_eq!(forwarder.stats().cache_entries, 0);
}

#[tokio::test]
async fn the_cache_answers_only_clients_that_get_recursion() {
    let upstream = UdpSocket::bind("127.0.0.1:0").await.expect("binds");
    let address = upstream.local_addr().expect("an address");
    // It answers once, and its port is closed afterwards.
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        let (length, client) = upstream.recv_from(&mut buffer).await.expect("receives");
        let mut response = Message::from_vec(&buffer[..length]).expect("decodes").into_response();
        let data = RData::A(std::net::Ipv4Addr::new(192, 0, 2, 1).into());
        response.answers.push(Record::from_rdata(response.queries[0].name().clone(), 60, data));
        upstream.send_to(&response.to_vec().expect("encodes"), client).await.expect("sends");
    });
    let state =
        ResolverState { recursors: vec![address], ..Arc::into_inner(resolver_state()).expect("nobody else has it") };
    let (newest, watch) = watch::channel(Some(Arc::new(state)));
    let responder = Responder::new(watch, Forwarder::new(Vec::new), Path::new(""));
    let ask = async |client: [u8; 4], transport| {
        let reply = reply(&responder, &question_for("example.org."), client.into(), transport);
        let response = Message::from_vec(&responder.finish(reply, transport).await).expect("decodes");
        (response.metadata.response_code, response.answers.len())
    };
    for transport in [Transport::Udp, Transport::Udp, Transport::Tcp] {
        assert_eq!(ask(ALLOC, transport).await, (ResponseCode::NoError, 1));
    }
    assert_eq!(ask([10, 8, 1, 1], Transport::Udp).await, (ResponseCode::Refused, 0));
    let stats = responder.stats();
    assert_eq!((stats.queries, stats.cache_hits, stats.cache_misses, stats.cache_entries), (4, 2, 1, 1));

    let state = ResolverState {
        recursors: mock_nameservers(),
        ..Arc::into_inner(resolver_state()).expect("nobody else has it")
    };
    newest.send_replace(Some(Arc::new(state)));
    assert_eq!(ask(ALLOC, Transport::Udp).await, (ResponseCode::NoError, 0), "other nameservers may know better");
}

#[tokio::test]
async fn a_failover_reads_the_instances_from_the_agents_socket() {
    let dir = tempfile::tempdir().expect("dir");
    let agent = tokio::net::UnixListener::bind(dir.path().join(daemon::API_SOCKET)).expect("binds");
    tokio::spawn(async move {
        let mut stream = agent.accept().await.expect("accepts").0;
        let mut request = [0; 512];
        let length = stream.read(&mut request).await.expect("reads");
        assert!(request[..length].starts_with(b"GET /v1/query/%64%62/execute HTTP/1.1\r\nhost: localhost\r\n"));
        let body =
            r#"{"Datacenter":"far","Nodes":[{"Node":{"Address":"192.0.2.9"},"Service":{"Service":"db","Port":5432}}]}"#;
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(response.as_bytes()).await.expect("writes");
    });
    let found = crate::query_failover::execute("db", dir.path()).await.expect("executes");
    let found: Vec<_> = found.iter().map(|one| format!("{} {}", one.advertised_addr(), one.datacenter)).collect();
    assert_eq!(found, ["192.0.2.9:5432 far"]);
}
