//! Tests a worker between clients and instances that use plain std sockets.

use crate::auth::{BasicAuth, Scheme};
use crate::daemon::process::new_problem;
use crate::downstream::activity::LocalExecutor;
use crate::options::Options;
use crate::telemetry::stats::{Stats, StatsByRoute};
use crate::worker::{Listener, Protocol, WorkerConfig, run};
use bytes::Bytes;
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use pki::Certificates;
use route_tags::{Instance, ServiceTags, Table};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{LocalSet, spawn_local};

/// A running proxy, which stops when this is dropped.
struct Proxy {
    address: SocketAddr,
    table: watch::Sender<Table>,
    lost: watch::Sender<BTreeSet<IpNet>>,
    stats: Stats,
    ending: watch::Sender<bool>,
    worker: Option<thread::JoinHandle<()>>,
}

impl Proxy {
    fn start(options: Options) -> Self {
        Self::with(options, Protocol::Http)
    }

    fn with(options: Options, entrance: Protocol) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let (table, tables) = watch::channel(Table::default());
        let (ending, stats) = (watch::Sender::new(false), Stats::default());
        let lost = watch::Sender::default();
        let config = WorkerConfig {
            lost_nodes: lost.subscribe(),
            auth: Arc::new(BasicAuth::new(&options.auth).unwrap()),
            options: Arc::new(options),
            listeners: vec![Listener { socket: listener, protocol: entrance }],
            table: tables,
            shutdown: ending.subscribe(),
            stats: stats.clone(),
        };
        let worker = thread::spawn(move || run(config).unwrap());
        Self { address, table, lost, stats, ending, worker: Some(worker) }
    }

    fn route(&self, tag: &str, instances: &[SocketAddr]) {
        let behind = instances.iter().map(|address| Instance { address: *address, weight: 1 }).collect();
        let offer = ServiceTags {
            service: tag.to_owned(),
            tags: [(format!("urlprefix-{tag}"), behind)].into(),
            ..ServiceTags::default()
        };
        self.table.send_modify(|table| table.update(&offer));
        // The worker applies the newest table in its next iteration.
        thread::sleep(Duration::from_millis(50));
    }

    fn open(&self) -> BufReader<TcpStream> {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        BufReader::new(stream)
    }

    /// Sends a request; returns the status, and the response's head and body.
    fn ask(&self, request: &str) -> (u16, String) {
        let mut stream = self.open();
        stream.get_mut().write_all(request.as_bytes()).unwrap();
        answer(&mut stream)
    }

    fn get(&self, path: &str) -> (u16, String) {
        self.ask(&format!("GET {path} HTTP/1.1\r\nHost: h\r\n\r\n"))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.ending.send_replace(true);
        let _ = self.worker.take().map(thread::JoinHandle::join);
    }
}

fn head(stream: &mut BufReader<TcpStream>) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).ok()? == 0 {
            return None;
        }
    }
    Some(head)
}

fn length(head: &str) -> usize {
    let lower = head.to_lowercase();
    let line = lower.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap_or("0");
    line.trim().parse().unwrap()
}

fn answer(stream: &mut BufReader<TcpStream>) -> (u16, String) {
    let head = head(stream).expect("an answer");
    let mut body = vec![0; length(&head)];
    stream.read_exact(&mut body).unwrap();
    (head[9..12].parse().unwrap(), head + &String::from_utf8_lossy(&body))
}

/// Handles the head of a request. `None` closes the connection.
type Serve = fn(&str, &mut BufReader<TcpStream>) -> Option<String>;

fn instance(serve: Serve) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || {
                let mut stream = BufReader::new(stream);
                while let Some(head) = head(&mut stream) {
                    let Some(answer) = serve(&head, &mut stream) else { return };
                    stream.get_mut().write_all(answer.as_bytes()).unwrap();
                }
            });
        }
    });
    address
}

fn ok(text: &str) -> Option<String> {
    Some(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}", text.len()))
}

/// Responds with the request.
fn echo(head: &str, stream: &mut BufReader<TcpStream>) -> Option<String> {
    let mut body = vec![0; length(head)];
    stream.read_exact(&mut body).ok()?;
    ok(&format!("{}{}", head.to_lowercase(), String::from_utf8_lossy(&body)))
}

/// Responds with the request's head and the first chunk of its body.
fn echo_chunk(head: &str, stream: &mut BufReader<TcpStream>) -> Option<String> {
    let mut chunks = String::new();
    while !chunks.ends_with("0\r\n\r\n") {
        stream.read_line(&mut chunks).ok()?;
    }
    ok(&format!("{}{}", head.to_lowercase(), chunks.lines().nth(1)?))
}

/// Closes the connection in the middle of a request, like a killed process.
fn dies(_: &str, _: &mut BufReader<TcpStream>) -> Option<String> {
    None
}

fn refusing() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

#[test]
fn requests_come_to_instances_as_their_route_says() {
    let dir = tempfile::tempdir().unwrap();
    let (request_id, access_log) = (Some("X-Request-Id".to_owned()), Some(dir.path().join("log")));
    let proxy = Proxy::start(Options { request_id, access_log, ..Options::default() });
    proxy.route("h/a strip=/a prepend=/b host=inner", &[instance(echo)]);
    proxy.route("h/closed allow=ip:192.0.2.1", &[instance(echo)]);
    proxy.route("h/old redirect=301,https://new$path", &[]);
    proxy.route("h/nobody", &[]);
    let request = "POST /a/x?q=1 HTTP/1.1\r\nHost: h:99\r\nX-Forwarded-For: 192.0.2.7\r\nConnection: close, x-hop\r\n\
                   X-Hop: 1\r\nContent-Length: 4\r\n\r\nbody";
    let (status, response) = proxy.ask(request);
    assert_eq!(status, 200, "{response}");
    for wanted in [
        "post /b/x?q=1 http/1.1",
        "host: inner",
        "x-forwarded-for: 192.0.2.7, 127.0.0.1",
        "x-forwarded-host: h:99",
        "x-forwarded-port: 99",
        "x-forwarded-prefix: /a",
        "x-request-id: ",
        "\r\n\r\nbody",
    ] {
        assert!(response.contains(wanted), "{wanted} is not in {response}");
    }
    assert!(!response.contains("x-hop"), "{response}");
    let statuses = ["/closed", "/old/x", "/nobody", "/else"].map(|path| proxy.get(path).0);
    assert_eq!(statuses, [403, 301, 503, 404]);
    assert!(proxy.get("/old/x?y").1.contains("https://new/old/x?y"));
    let mut counts = StatsByRoute::new();
    proxy.stats.add_to(&mut counts);
    assert_eq!((counts["h/a"].requests[&200], counts[""].requests[&404]), (1, 1));
    drop(proxy);
    let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
    let lines: Vec<serde_json::Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((lines.len(), &lines[0]["path"], &lines[0]["route"]), (6, &"/a/x?q=1".into(), &"h/a".into()), "{log}");
}

/// An instance for `proto=grpc`, whose answers have a long header.
fn instance_of_grpc() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        LocalSet::new().block_on(&runtime, async {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            while let Ok((stream, _)) = listener.accept().await {
                let service = service_fn(|_: Request<Incoming>| async {
                    Response::builder().header("x-details", "x".repeat(30_000)).body(Empty::<Bytes>::new())
                });
                spawn_local(http2::Builder::new(LocalExecutor).serve_connection(TokioIo::new(stream), service));
            }
        });
    });
    address
}

#[test]
fn long_headers_of_grpc_come_to_the_client() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/ proto=grpc", &[instance_of_grpc()]);
    let (status, response) = proxy.get("/");
    assert!(status == 200 && response.len() > 30_000, "{status}");
}

#[test]
fn a_search_keeps_its_body_and_an_old_check_needs_no_host() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/_search", &[instance(echo_chunk)]);
    proxy.route("/", &[instance(echo)]);
    let search = "GET /_search HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nquery\r\n0\r\n\r\n";
    let (status, response) = proxy.ask(search);
    assert!(status == 200 && response.ends_with("\r\n\r\nquery"), "{response}");
    assert_eq!(response.to_lowercase().matches("content-length").count(), 1, "the answer's alone: {response}");
    let (status, response) = proxy.ask("OPTIONS / HTTP/1.0\r\n\r\n");
    assert!(status == 200 && response.contains("host: 127.0.0.1:"), "{response}");
    assert!(!proxy.get("/").1.contains("transfer-encoding"));
    let (status, response) = proxy.ask("POST / HTTP/1.1\r\nHost: h\r\n\r\n");
    assert!(status == 200 && response.contains("content-length: 0\r\n"), "fabio says so, too: {response}");
}

#[test]
fn retryable_requests_go_to_another_instance() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/refused", &[refusing(), refusing(), instance(echo)]);
    proxy.route("/dead", &[instance(dies), instance(dies), instance(echo)]);
    for _ in 0..20 {
        assert_eq!((proxy.get("/refused").0, proxy.get("/dead").0), (200, 200));
    }
    // The instance may have processed the request already, so it must not be repeated.
    let post = "POST /dead HTTP/1.1\r\nHost: h\r\nContent-Length: 1\r\n\r\nx";
    let statuses: Vec<u16> = (0..40).map(|_| proxy.ask(post).0).collect();
    assert!(statuses.contains(&502) && statuses.iter().all(|status| [200, 502].contains(status)), "{statuses:?}");
    proxy.route("/none", &[refusing()]);
    assert_eq!(proxy.get("/none").0, 502);
}

#[test]
fn a_connection_serves_many_requests_and_so_does_the_instances() {
    static CONNECTIONS: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            CONNECTIONS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            let mut stream = BufReader::new(stream);
            while head(&mut stream).is_some() {
                // Two chunks without a `Content-Length`, as from a program that does not know the length yet.
                let chunks = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n1\r\nb\r\n0\r\n\r\n";
                stream.get_mut().write_all(chunks.as_bytes()).unwrap();
            }
        }
    });
    let proxy = Proxy::start(Options::default());
    proxy.route("/", &[address]);
    let mut client = proxy.open();
    for _ in 0..50 {
        client.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").unwrap();
        assert!(head(&mut client).unwrap().to_lowercase().contains("transfer-encoding: chunked"));
        let mut body = String::new();
        while !body.ends_with("0\r\n\r\n") {
            client.read_line(&mut body).unwrap();
        }
        assert!(body.contains('a') && body.contains('b'), "{body}");
    }
    assert_eq!(CONNECTIONS.load(std::sync::atomic::Ordering::Relaxed), 1);
}

#[test]
fn protocol_upgrades_are_relayed() {
    let proxy = Proxy::start(Options::default());
    proxy.route(
        "/ws",
        &[instance(|_, stream| {
            let switching = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
            stream.get_mut().write_all(switching.as_bytes()).ok()?;
            let mut line = String::new();
            stream.read_line(&mut line).ok()?;
            stream.get_mut().write_all(line.to_uppercase().as_bytes()).ok()?;
            None
        })],
    );
    let mut client = proxy.open();
    let request = "GET /ws HTTP/1.1\r\nHost: h\r\nConnection: keep-alive, Upgrade\r\nUpgrade: echo\r\n\r\n";
    client.get_mut().write_all(request.as_bytes()).unwrap();
    let head = head(&mut client).unwrap();
    assert!(head.starts_with("HTTP/1.1 101") && head.to_lowercase().contains("upgrade: echo"), "{head}");
    client.get_mut().write_all(b"hello\n").unwrap();
    let mut line = String::new();
    client.read_line(&mut line).unwrap();
    assert_eq!(line, "HELLO\n");
}

#[test]
fn limits_are_kept() {
    let limited =
        Options { body_bytes_max: Some(10), response_within: Some(Duration::from_millis(200)), ..Options::default() };
    let proxy = Proxy::start(limited);
    proxy.route("/", &[instance(echo)]);
    proxy.route(
        "/slow",
        &[instance(|_, _| {
            thread::sleep(Duration::from_secs(2));
            ok("")
        })],
    );
    // Time spent waiting for the client does not count towards the timeout.
    let mut upload = proxy.open();
    upload.get_mut().write_all(b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 2\r\n\r\nx").unwrap();
    thread::sleep(Duration::from_millis(400));
    upload.get_mut().write_all(b"y").unwrap();
    assert_eq!(answer(&mut upload).0, 200);
    let post =
        |length: usize| format!("POST / HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n\r\n{}", "x".repeat(length));
    assert_eq!((proxy.ask(&post(10)).0, proxy.ask(&post(11)).0, proxy.get("/slow").0), (200, 413, 504));
    let chunks =
        "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n8\r\n12345678\r\n8\r\n12345678\r\n0\r\n\r\n";
    assert_eq!(proxy.ask(chunks).0, 413);
    assert_eq!(proxy.ask(&chunks.replace("8\r\n12345678", "none")).0, 400);
    assert_eq!(proxy.ask(&chunks.replace("chunked", "gzip, chunked")).0, 501);
    assert_eq!(proxy.ask(&format!("GET / HTTP/1.1\r\nHost: h\r\nX: {}\r\n\r\n", "x".repeat(100_000))).0, 431);
    assert_eq!(proxy.ask("GET / HTTP/1.1\r\n\r\n").0, 400);
}

#[test]
fn a_worker_finishes_active_requests_at_shutdown() {
    let proxy = Proxy::start(Options::default());
    proxy.route(
        "/",
        &[instance(|_, _| {
            thread::sleep(Duration::from_millis(500));
            ok("done")
        })],
    );
    let mut client = proxy.open();
    client.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").unwrap();
    thread::sleep(Duration::from_millis(100));
    proxy.ending.send_replace(true);
    let (status, response) = answer(&mut client);
    assert!(
        status == 200 && response.ends_with("done") && response.to_lowercase().contains("connection: close"),
        "{response}"
    );
}

/// Sends a request over TLS; returns the certificate presented to the client, and what the instance received.
fn ask_securely(proxy: &Proxy, name: &str) -> (Vec<u8>, String) {
    let config = Arc::new(pki::external::insecure_client_config());
    let client = rustls::ClientConnection::new(config, name.to_owned().try_into().unwrap()).unwrap();
    let mut stream = rustls::StreamOwned::new(client, TcpStream::connect(proxy.address).unwrap());
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n").as_bytes()).unwrap();
    let mut response = String::new();
    let _ = stream.read_to_string(&mut response);
    (stream.conn.peer_certificates().unwrap()[0].to_vec(), response)
}

#[test]
fn clients_get_the_certificate_of_the_name_they_ask_for_and_a_new_one_when_it_is_there() {
    let dir = tempfile::tempdir().unwrap();
    let put = |file: &str, name: &str| {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        std::fs::write(dir.path().join(file), made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
        made.cert.der().to_vec()
    };
    let (first, wide) = (put("a.pem", "a.example"), put("b.pem", "*.b.example"));
    let certificates = Certificates::read(dir.path()).unwrap();
    let proxy =
        Proxy::with(Options::default(), Protocol::Tls(Some(Arc::new(certificates.server(&["h2", "http/1.1"])))));
    proxy.route("/", &[instance(echo)]);
    let (shown, response) = ask_securely(&proxy, "a.example");
    assert!(
        shown == first && response.contains("x-forwarded-proto: https") && response.contains("x-forwarded-port: 443"),
        "{response}"
    );
    assert!(ask_securely(&proxy, "x.b.example").0 == wide && ask_securely(&proxy, "other.example").0 == first);
    for file in ["b.pem", "c.pem"] {
        std::fs::write(dir.path().join(file), "half a file").unwrap();
    }
    let renewed = put("a.pem", "a.example");
    assert!(certificates.reload().is_err() && certificates.reload().is_err(), "as long as it is so");
    let mut reported = None;
    let mut is_logged = || new_problem(&certificates, &mut reported).is_some();
    assert_eq!([is_logged(), is_logged()], [true, false]);
    assert!(ask_securely(&proxy, "a.example").0 == renewed && ask_securely(&proxy, "x.b.example").0 == wide);
    std::fs::remove_file(dir.path().join("c.pem")).unwrap();
    let wide = put("b.pem", "*.b.example");
    certificates.reload().unwrap();
    assert!(ask_securely(&proxy, "x.b.example").0 == wide);
}

/// The first message of a TLS client that asks for this name.
fn hello(name: &str) -> Vec<u8> {
    let config = Arc::new(pki::external::insecure_client_config());
    let mut client = rustls::ClientConnection::new(config, name.to_owned().try_into().unwrap()).unwrap();
    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    hello
}

/// Sends these chunks one after the other, and returns everything that comes back. The proxy may end the connection
/// at any time.
fn converse(proxy: &Proxy, chunks: &[&[u8]]) -> Vec<u8> {
    let mut stream = proxy.open();
    for chunk in chunks {
        let _ = stream.get_mut().write_all(chunk);
        thread::sleep(Duration::from_millis(5));
    }
    let _ = stream.get_mut().shutdown(std::net::Shutdown::Write);
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    response
}

/// An instance that sends back everything once the client has finished.
fn mirror() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut received = Vec::new();
            let _ = stream.read_to_end(&mut received);
            let _ = stream.write_all(&received);
        }
    });
    address
}

#[test]
fn a_tls_connection_comes_to_its_instance_as_it_was_sent() {
    let proxy = Proxy::with(Options::default(), Protocol::Tls(None));
    proxy.route("a.example/ proto=tcp", &[refusing(), mirror()]);
    proxy.route("*.b.example/ proto=tcp pxyproto=true", &[mirror()]);
    proxy.route("closed.example/ proto=tcp allow=ip:192.0.2.1", &[mirror()]);
    let first = hello("a.example");
    let bytes: Vec<&[u8]> = first.chunks(40).chain([&b"more"[..]]).collect();
    assert_eq!(converse(&proxy, &bytes), [&first[..], b"more"].concat());
    let second = hello("x.b.example");
    let received = converse(&proxy, &[&second]);
    let (header, rest) = received.split_at(received.len() - second.len());
    let header = String::from_utf8_lossy(header);
    assert!(header.starts_with("PROXY TCP4 127.0.0.1 127.0.0.1 ") && header.ends_with("\r\n"), "{header}");
    assert_eq!(rest, second);
    assert!(converse(&proxy, &[&hello("closed.example")]).is_empty());
    let unrecognized_name = [21, 3, 3, 0, 2, 2, 112];
    assert_eq!(converse(&proxy, &[&hello("else.example")]), unrecognized_name);
    let mut counts = StatsByRoute::new();
    proxy.stats.add_to(&mut counts);
    assert_eq!((counts["tls://a.example/"].requests[&200], counts["tls://closed.example/"].requests[&403]), (1, 1));
}

#[test]
fn non_tls_clients_are_rejected_quickly() {
    let proxy = Proxy::with(Options::default(), Protocol::Tls(None));
    proxy.route("a.example/ proto=tcp", &[mirror()]);
    // A record that announces more than a ClientHello may have, and the beginning of one that would be endless.
    let endless = [&[22, 3, 1, 0x40, 0, 1, 0xff, 0xff, 0xff][..], &[0; 17_000]].concat();
    for junk in [&b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n"[..], &[22, 3, 1, 0xff, 0xff, 1], &endless, &[0x80; 50]] {
        let answer = converse(&proxy, &[junk]);
        assert!(answer.is_empty() || answer[0] == 21, "{answer:?}");
    }
    let fine = hello("a.example");
    assert_eq!(converse(&proxy, &[&fine]), fine);
}

#[test]
fn the_proxy_header_sets_the_client_address() {
    let balancers = vec!["127.0.0.0/8".parse().unwrap()];
    let proxy = Proxy::start(Options { proxy_protocol_peers: balancers, ..Options::default() });
    proxy.route("/", &[instance(echo)]);
    let request = "GET / HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: 10.1.1.1\r\n\r\n";
    let (status, response) = proxy.ask(&format!("PROXY TCP4 192.0.2.7 198.51.100.1 4711 443\r\n{request}"));
    assert!(status == 200 && response.contains("x-forwarded-for: 192.0.2.7\r\n"), "{response}");
    let (status, response) = proxy.ask(&format!("\r\n\r\n\0\r\nQUIT\n\x20\0\0\0{request}"));
    assert!(status == 200 && response.contains("x-forwarded-for: 10.1.1.1, 127.0.0.1"), "a health check: {response}");
    assert!(converse(&proxy, &[request.as_bytes()]).is_empty(), "no header, no answer");
}

#[test]
fn a_route_may_ask_for_a_password() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("staff");
    std::fs::write(&file, format!("ann:{}\n", bcrypt::hash("secret", 4).unwrap())).unwrap();
    let auth = [("staff".to_owned(), Scheme { file, realm: "staff".to_owned() })].into();
    let proxy = Proxy::start(Options { auth, ..Options::default() });
    proxy.route("/in auth=staff", &[instance(echo)]);
    proxy.route("/lost auth=other", &[instance(echo)]);
    let ask = |path: &str, login: &str| {
        proxy.ask(&format!("GET {path} HTTP/1.1\r\nHost: h\r\nAuthorization: Basic {login}\r\n\r\n"))
    };
    let (status, response) = proxy.get("/in");
    assert!(status == 401 && response.contains("www-authenticate: Basic realm=\"staff\""), "{response}");
    assert_eq!(["YW5uOnNlY3JldA==", "YW5uOndyb25n"].map(|login| ask("/in", login).0), [200, 401]);
    assert_eq!(ask("/lost", "YW5uOnNlY3JldA==").0, 503);
}

#[test]
fn a_passthrough_port_sends_a_proxy_header() {
    let proxy = Proxy::with(Options::default(), Protocol::Passthrough(5432));
    assert!(converse(&proxy, &[b"early"]).is_empty());
    proxy.route(":5432 proto=tcp pxyproto=true", &[mirror()]);
    let received = String::from_utf8(converse(&proxy, &[b"hello"])).unwrap();
    assert!(received.starts_with("PROXY TCP4 127.0.0.1 127.0.0.1 ") && received.ends_with("\r\nhello"), "{received}");
}

#[test]
fn passthrough_connections_leave_capacity_for_http() {
    let connections_max = 2 * Options::default().threads();
    let proxy = Proxy::with(Options { connections_max, ..Options::default() }, Protocol::Passthrough(5432));
    proxy.route(":5432 proto=tcp pxyproto=true", &[mirror()]);
    let idle = proxy.open();
    assert_eq!(proxy.open().read(&mut [0]).unwrap(), 0, "it is closed at once");
    drop(idle);
    assert!((0..1000).any(|_| converse(&proxy, &[b"hello"]).ends_with(b"hello")), "the permit is released");
}

#[test]
fn requests_stop_waiting_for_a_lost_node() {
    let proxy = Proxy::start(Options::default());
    let silent = TcpListener::bind("127.0.0.2:0").unwrap();
    let address = silent.local_addr().unwrap();
    // So heavy that it gets every first attempt.
    let behind = vec![Instance { address, weight: u16::MAX }, Instance { address: instance(echo), weight: 1 }];
    let tags = [("urlprefix-/".to_owned(), behind)].into();
    proxy
        .table
        .send_modify(|table| table.update(&ServiceTags { service: "web".to_owned(), tags, ..ServiceTags::default() }));
    proxy.route("/alone", &[address]);
    let begin = |request: &str| {
        let mut client = proxy.open();
        client.get_mut().write_all(format!("{request} HTTP/1.1\r\nHost: h\r\n\r\n").as_bytes()).unwrap();
        let mut instance = BufReader::new(silent.accept().unwrap().0);
        head(&mut instance).unwrap();
        (client, instance)
    };
    let [mut get, mut post, mut alone, mut download] = ["GET /", "POST /", "GET /alone", "GET /alone"].map(begin);
    download.1.get_mut().write_all(b"HTTP/1.1 200 OK\r\n\r\nhalf").unwrap();
    head(&mut download.0).unwrap();

    proxy.lost.send_replace([IpNet::from(address.ip())].into());
    assert_eq!([&mut get, &mut post, &mut alone].map(|(client, _)| answer(client).0), [200, 502, 502]);
    let mut rest = String::new();
    download.0.read_to_string(&mut rest).unwrap();
    assert!(!rest.ends_with("0\r\n\r\n"), "a truncated response must not look complete: {rest:?}");

    let (mut client, mut instance) = begin("GET /alone");
    instance.get_mut().write_all(ok("").unwrap().as_bytes()).unwrap();
    assert_eq!(answer(&mut client).0, 200, "a route that still leads there is served");
}
