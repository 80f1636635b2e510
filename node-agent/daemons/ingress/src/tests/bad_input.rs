//! Clients and instances that break the rules get the right status, are counted, and do not affect others.

use super::harness::{Proxy, answer, echo, head, instance, ok};
use crate::downstream::http1;
use crate::filters::SharedFilters;
use crate::http::forwarded::{Peer, Trust};
use crate::options::Options;
use crate::telemetry::stats::{Event, Stats, StatsByRoute};
use crate::transport::{Connection, Stream};
use crate::worker::{Worker, WorkerConfig};
use bytes::Bytes;
use route_tags::{Instance, ServiceTags, Table};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::watch;
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, sleep, timeout};

const GET: &str = "GET / HTTP/1.1\r\nHost: h\r\n\r\n";

/// Sends the bytes, and returns all that comes back until the proxy ends the connection.
fn converse(proxy: &Proxy, bytes: &[u8]) -> Vec<u8> {
    let mut client = proxy.open();
    let mut received = Vec::new();
    let mut sender = client.get_ref().try_clone().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || sender.write_all(bytes));
        let ended = client.read_to_end(&mut received);
        let _ = client.get_ref().shutdown(Shutdown::Both);
        assert!(
            !ended.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock),
            "the connection is still open"
        );
    });
    received
}

/// The usual limit of 1,024 files is too low for hundreds of connections whose ends are all in this process.
fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
}

#[test]
fn a_malformed_request_is_refused_with_all_that_follows_it() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/", &[instance(echo)]);
    let post = |rest: &str| format!("POST / HTTP/1.1\r\nHost: h\r\n{rest}");
    let chunked = |body: &str| post(&format!("Transfer-Encoding: chunked\r\n\r\n{body}"));
    let cases = [
        (post("Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"), 400),
        (post("Content-Length: 0\r\nContent-Length: 27\r\n\r\n"), 400),
        (post("Content-Length: +27\r\n\r\n"), 400),
        (post("Content-Length: 99999999999999999999\r\n\r\n"), 400),
        (post("Content-Length : 27\r\n\r\n"), 400),
        (post("X: 1\r\n Content-Length: 27\r\n\r\n"), 400),
        (post("X: 1\rContent-Length: 27\r\n\r\n"), 400),
        (post("X: \0\r\n\r\n"), 400),
        (post("Host: other\r\n\r\n"), 400),
        (post("Transfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n\r\n0\r\n\r\n"), 501),
        (chunked("1\nx\r\n0\r\n\r\n"), 400),
        (chunked("1\r\nxy\r\n0\r\n\r\n"), 400),
        (chunked("10000000000000001\r\nx\r\n0\r\n\r\n"), 400),
        (chunked(&format!("1;{}\r\nx\r\n0\r\n\r\n", "e".repeat(5000))), 400),
        ("POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n".to_owned(), 400),
        ("GET /a b HTTP/1.1\r\nHost: h\r\n\r\n".to_owned(), 400),
        ("GET / HTTP/3.0\r\nHost: h\r\n\r\n".to_owned(), 505),
        ("\x16\x03\x01".to_owned(), 400),
        (format!("GET /{} HTTP/1.1\r\nHost: h\r\n\r\n", "x".repeat(70_000)), 431),
        (post(&format!("X: {}\r\n\r\n", "x".repeat(1 << 20))), 431),
        (post(&format!("{}\r\n", "X: 1\r\n".repeat(2000))), 431),
        (chunked(&format!("0\r\nX: {}\r\n\r\n", "x".repeat(20_000))), 431),
    ];
    for (request, status) in &cases {
        let received = String::from_utf8(converse(&proxy, [request, GET].concat().as_bytes())).unwrap();
        let is_refused = received.starts_with(&format!("HTTP/1.1 {status} ")) && !received.contains(" 200 OK");
        assert!(is_refused, "{request:.120} got {received}");
    }
    let counts = [Event::MalformedRequest, Event::RequestTooLarge].map(|event| proxy.events(event));
    assert_eq!((counts, proxy.get("/").0), ([cases.len() as u64 - 4, 4], 200));
}

#[test]
fn the_body_of_a_refused_request_is_not_taken_for_the_next_one() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/in", &[instance(echo)]);
    let inner = "GET /in HTTP/1.1\r\nHost: h\r\n\r\n";
    let outer = |framing: String| format!("POST /none HTTP/1.1\r\nHost: h\r\n{framing}GET /none HTTP/1.0\r\n\r\n");
    for framing in [
        format!("Content-Length: {}\r\n\r\n{inner}", inner.len()),
        format!("Content-Length: {}\r\nExpect: 100-continue\r\n\r\n{inner}", inner.len()),
        format!("Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{inner}\r\n0\r\n\r\n", inner.len()),
    ] {
        let received = String::from_utf8(converse(&proxy, outer(framing).as_bytes())).unwrap();
        assert!(received.starts_with("HTTP/1.1 404") && !received.contains(" 200 OK"), "{received}");
    }
}

/// Misbehaves as the path says.
fn liar(head: &str, stream: &mut BufReader<TcpStream>) -> Option<String> {
    let surplus = "HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nforged";
    let last_words = match head.split(' ').nth(1)? {
        "/" => return ok("honest"),
        "/long" => return Some(format!("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok{surplus}")),
        "/empty" => return Some(format!("HTTP/1.1 204 No Content\r\nContent-Length: 44\r\n\r\n{surplus}")),
        "/short" => "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhalf".to_owned(),
        "/short-bulk" => format!("HTTP/1.1 200 OK\r\nContent-Length: 2000000\r\n\r\n{}", "x".repeat(1_000_000)),
        "/short-chunk" => "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n9\r\nhalf".to_owned(),
        "/bad-chunk" => "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhalf\r\n0\r\n\r\n".to_owned(),
        "/two-lengths" => "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nok".to_owned(),
        "/negative" => "HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n".to_owned(),
        "/huge-head" => format!("HTTP/1.1 200 OK\r\nX: {}\r\n\r\n", "x".repeat(1 << 20)),
        "/hints" => "HTTP/1.1 100 Continue\r\n\r\n".repeat(100),
        "/switch" => "HTTP/1.1 101 Switching Protocols\r\nUpgrade: x\r\n\r\n".to_owned(),
        _ => "SSH-2.0-OpenSSH\r\n".to_owned(),
    };
    stream.get_mut().write_all(last_words.as_bytes()).ok()?;
    None
}

#[test]
fn an_invalid_response_becomes_a_502() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/ retries=0", &[instance(liar)]);
    let statuses =
        ["/two-lengths", "/negative", "/huge-head", "/hints", "/switch", "/ssh", "/"].map(|path| proxy.get(path).0);
    assert_eq!((statuses, proxy.events(Event::MalformedResponse)), ([502, 502, 502, 502, 502, 502, 200], 6));
}

#[test]
fn a_short_response_never_looks_complete() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/", &[instance(liar)]);
    for (path, end) in
        [("/short", "\r\nhalf"), ("/short-bulk", "xxx"), ("/short-chunk", "half\r\n"), ("/bad-chunk", "ha\r\n")]
    {
        let received = converse(&proxy, format!("GET {path} HTTP/1.1\r\nHost: h\r\n\r\n{GET}").as_bytes());
        assert!(received.ends_with(end.as_bytes()), "{path}: {:.300}", String::from_utf8_lossy(&received));
    }
    // Without a length or chunks, only a reset tells the client.
    let mut client = proxy.open();
    client.get_mut().write_all(b"GET /short-chunk HTTP/1.0\r\n\r\n").unwrap();
    assert_eq!(client.read_to_end(&mut Vec::new()).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    assert_eq!(proxy.events(Event::TruncatedResponse), 5);

    let mut client = proxy.open();
    client.get_mut().write_all(&[preface(), request_frame(1, "/short", END_STREAM)].concat()).unwrap();
    let end = std::iter::repeat_with(|| read_frame(&mut client))
        .find(|(kind, flags)| *kind == RST_STREAM || (matches!(*kind, DATA | HEADERS) && flags & END_STREAM != 0));
    assert_eq!(end, Some((RST_STREAM, 0)));
}

#[test]
fn surplus_bytes_of_an_instance_reach_no_client() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/", &[instance(liar)]);
    let mut client = proxy.open();
    for request in ["GET /long", "GET /empty", "HEAD /long", "HEAD /"] {
        client.get_mut().write_all(format!("{request} HTTP/1.1\r\nHost: h\r\n\r\n{GET}").as_bytes()).unwrap();
        if request == "GET /long" {
            drop(answer(&mut client))
        } else {
            drop(head(&mut client))
        }
        let (_, next) = answer(&mut client);
        assert!(next.starts_with("HTTP/1.1 200") && next.ends_with("honest"), "after {request}: {next}");
    }
    assert_eq!(proxy.events(Event::MalformedResponse), 4);
}

#[test]
fn an_upload_gets_none_of_the_many_connections_that_an_instance_has_closed() {
    raise_file_limit();
    let proxy = Proxy::start(Options::default());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.route("/", &[listener.local_addr().unwrap()]);
    let begin = |request: &str| {
        let mut client = proxy.open();
        client.get_mut().write_all(request.as_bytes()).unwrap();
        client
    };
    // More than a task may read from before it has to yield.
    let mut pairs: Vec<_> = (0..150).map(|_| (begin(GET), BufReader::new(listener.accept().unwrap().0))).collect();
    for (client, instance) in &mut pairs {
        head(instance).unwrap();
        instance.get_mut().write_all(ok("").unwrap().as_bytes()).unwrap();
        answer(client);
    }
    drop(pairs);
    // The worker has seen all of that once it has answered another request.
    proxy.ask("OPTIONS * HTTP/1.1\r\nHost: h\r\n\r\n");
    std::thread::spawn(move || {
        let mut instance = BufReader::new(listener.accept().unwrap().0);
        head(&mut instance).unwrap();
        instance.get_mut().write_all(ok("").unwrap().as_bytes()).unwrap();
    });
    assert_eq!(answer(&mut begin("POST / HTTP/1.1\r\nHost: h\r\n\r\n")).0, 200);
}

// Frames of HTTP/2 (RFC 9113 section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the kind and the flags.
fn read_frame(stream: &mut impl Read) -> (u8, u8) {
    let mut header = [0; 9];
    stream.read_exact(&mut header).unwrap();
    stream.read_exact(&mut vec![0; u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize]).unwrap();
    (header[3], header[4])
}

fn preface() -> Vec<u8> {
    [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &[])].concat()
}

/// A GET for the host `h`, in entries of HPACK's static table (RFC 7541 appendix A).
fn header_block(path: &str) -> Vec<u8> {
    [&[0x82, 0x86, 0x01, 1, b'h', 0x04, path.len() as u8], path.as_bytes()].concat()
}

fn request_frame(stream: u32, path: &str, flags: u8) -> Vec<u8> {
    frame(HEADERS, END_HEADERS | flags, stream, &header_block(path))
}

#[test]
fn a_flood_of_http2_frames_ends_its_connection() {
    raise_file_limit();
    let proxy = Proxy::start(Options::default());
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.route("/", &[instance(echo)]);
    proxy.route("/silent", &[silent.local_addr().unwrap()]);
    let streams = || (0..3000).map(|number| 2 * number + 1);
    let cancel = |stream| frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes());
    let unfinished = frame(HEADERS, 0, 1, &header_block("/"));
    let floods: [(&str, Vec<u8>); 5] = [
        ("resets", streams().flat_map(|id| [request_frame(id, "/silent", END_STREAM), cancel(id)].concat()).collect()),
        ("streams", streams().flat_map(|id| request_frame(id, "/silent", END_STREAM)).collect()),
        ("continuations", [unfinished, frame(CONTINUATION, 0, 1, &[]).repeat(3000)].concat()),
        ("empty data", [request_frame(1, "/silent", 0), frame(DATA, 0, 1, &[]).repeat(30_000)].concat()),
        ("an oversized frame", frame(HEADERS, END_HEADERS, 1, &[0x82; 20_000])),
    ];
    for (before, (name, flood)) in (0..).zip(floods) {
        converse(&proxy, &[preface(), flood].concat());
        assert_eq!((proxy.get("/").0, proxy.events(Event::Http2Error)), (200, before + 1), "{name}");
    }
}

#[test]
fn an_http2_client_cannot_hide_a_request_behind_a_wrong_length() {
    let proxy = Proxy::start(Options::default());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.route("/", &[listener.local_addr().unwrap()]);
    let content_length = [0x0f, 0x0d, 1, b'2'];
    let headers = frame(HEADERS, END_HEADERS, 1, &[&header_block("/")[..], &content_length].concat());
    let mut client = proxy.open();
    client.get_mut().write_all(&[preface(), headers].concat()).unwrap();
    let mut instance = BufReader::new(listener.accept().unwrap().0);
    assert!(head(&mut instance).unwrap().contains("content-length: 2\r\n"));
    client.get_mut().write_all(&frame(DATA, END_STREAM, 1, format!("ok{GET}").as_bytes())).unwrap();
    assert_eq!(instance.read(&mut [0]).unwrap(), 0);
}

/// A worker whose time passes only while nothing else happens. Its clients are in memory.
struct PausedWorker(Rc<Worker>);

impl PausedWorker {
    /// Runs a test. The worker's only instance sends `response` when a connection's first bytes arrive.
    async fn run(response: String, test: impl AsyncFnOnce(PausedWorker)) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let instances = vec![Instance { address: listener.local_addr().unwrap(), weight: 1 }];
        let mut table = Table::default();
        let options = Options::default();
        let tags = [("urlprefix-/ dial_timeout=1m".to_owned(), instances)].into();
        table.update(&ServiceTags { service: "web".to_owned(), tags, ..ServiceTags::default() });
        let config = WorkerConfig {
            exporter: tokio::sync::watch::channel(None).1,
            filters: Arc::new(SharedFilters::new(&options).unwrap()),
            options: Arc::new(options),
            listeners: Vec::new(),
            table: watch::channel(table).1,
            pages: watch::Sender::default().subscribe(),
            lost_nodes: watch::Sender::default().subscribe(),
            mesh_policy: watch::Sender::default().subscribe(),
            shutdown: watch::Sender::default().subscribe(),
            stats: Stats::default(),
        };
        let tasks = LocalSet::new();
        tasks.spawn_local(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let response = response.clone();
                spawn_local(async move {
                    stream.read_u8().await?;
                    stream.write_all(response.as_bytes()).await?;
                    stream.read_to_end(&mut Vec::new()).await
                });
            }
        });
        let limited = timeout(Duration::from_secs(600), async { test(Self(Worker::start(&config).unwrap())).await });
        tasks.run_until(limited).await.expect("the test ends within ten minutes of its time");
    }

    /// A client that has sent these bytes, and the task that serves it. That returns how many seconds it has run.
    async fn connect(&self, bytes: &[u8]) -> (DuplexStream, JoinHandle<u64>) {
        let (mut client, stream) = duplex(4096);
        let worker = Rc::clone(&self.0);
        let began = Instant::now();
        let served = spawn_local(async move {
            let peer = Peer::new(([192, 0, 2, 1], 1).into(), Trust::Nothing, false);
            http1::serve(worker, peer, Connection::new(Stream::Layered(Box::new(stream))), None).await;
            began.elapsed().as_secs()
        });
        client.write_all(bytes).await.unwrap();
        (client, served)
    }

    fn slow_clients(&self) -> u64 {
        let mut counts = StatsByRoute::new();
        self.0.stats.add_to(&mut counts);
        counts.values().filter_map(|route| route.events.get(Event::SlowClient.name())).sum()
    }
}

/// Sends these bytes every second until the connection ends, and returns what has come back.
async fn trickle(client: &mut DuplexStream, bytes: &[u8]) -> String {
    let mut received = Vec::new();
    while timeout(Duration::from_secs(1), client.read_to_end(&mut received)).await.is_err() {
        let _ = client.write_all(bytes).await;
    }
    String::from_utf8_lossy(&received).into_owned()
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_gets_a_408() {
    PausedWorker::run(String::new(), async |worker| {
        for (start, drip, seconds) in [
            ("GET / HTTP/1.1\r\n", "X: 1\r\n", 10..12),
            ("POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\nx", "", 60..66),
            ("POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n1;", "e", 60..66),
        ] {
            let (mut client, served) = worker.connect(start.as_bytes()).await;
            let received = trickle(&mut client, drip.as_bytes()).await;
            drop(client);
            let took = served.await.unwrap();
            assert!(
                received.starts_with("HTTP/1.1 408") && seconds.contains(&took),
                "{start}: {received} after {took} s"
            );
        }
        assert_eq!(worker.slow_clients(), 3);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn chatter_does_not_keep_an_idle_connection_open() {
    PausedWorker::run(String::new(), async |worker| {
        let unfinished = [preface(), frame(HEADERS, 0, 1, &header_block("/"))].concat();
        for (start, drip, seconds) in [
            (Vec::new(), b"\r\n".to_vec(), 75..80),
            (preface()[..18].to_vec(), Vec::new(), 10..11),
            (preface(), frame(PING, 0, 0, &[0; 8]), 75..95),
            (unfinished, Vec::new(), 75..95),
        ] {
            let (mut client, served) = worker.connect(&start).await;
            trickle(&mut client, &drip).await;
            let took = served.await.unwrap();
            assert!(seconds.contains(&took), "{start:?}: {took} s");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_nothing_is_disconnected() {
    PausedWorker::run(ok(&"x".repeat(30_000)).unwrap(), async |worker| {
        let (_client, served) = worker.connect(GET.as_bytes()).await;
        assert!((60..70).contains(&served.await.unwrap()));

        // Each of these asks for an answer, and the proxy must stop reading when it cannot send them.
        let (mut client, served) = worker.connect(&preface()).await;
        let flood = [frame(PING, 0, 0, &[0; 8]), frame(SETTINGS, 0, 0, &[])].concat().repeat(10_000);
        assert!(client.write_all(&flood).await.is_err());
        assert_eq!((served.await.unwrap(), worker.slow_clients()), (60, 2));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_http2_stream_without_a_window_is_reset_and_its_connection_lives_on() {
    PausedWorker::run(ok(&"x".repeat(30_000)).unwrap(), async |worker| {
        let (client, _served) = worker.connect(&[]).await;
        let (mut sender, connection) =
            h2::client::Builder::new().initial_window_size(0).handshake(client).await.unwrap();
        spawn_local(connection);
        let mut send = |request: http::request::Builder| {
            let (response, _): (_, h2::SendStream<Bytes>) =
                sender.send_request(request.body(()).unwrap(), true).unwrap();
            response
        };
        let mut stalled = send(http::Request::get("http://h/")).await.unwrap().into_body();
        assert!(stalled.data().await.unwrap().is_err_and(|error| error.is_reset()));
        assert_eq!(worker.slow_clients(), 1);
        assert_eq!(send(http::Request::head("http://h/")).await.unwrap().status(), 200);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn requests_that_wait_for_their_instance_leave_the_http2_window_to_others() {
    PausedWorker::run(String::new(), async |worker| {
        let (client, _served) = worker.connect(&[]).await;
        let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
        spawn_local(connection);
        let mut waiting = Vec::new();
        for _ in 0..100 {
            sender = sender.ready().await.unwrap();
            let (response, mut body) =
                sender.send_request(http::Request::post("http://h/").body(()).unwrap(), false).unwrap();
            body.send_data(vec![0; 16 << 10].into(), true).unwrap();
            waiting.push(response);
        }
        // An upload that cannot be sent ends as a slow client.
        sleep(Duration::from_secs(120)).await;
        assert_eq!(worker.slow_clients(), 0);
    })
    .await;
}
