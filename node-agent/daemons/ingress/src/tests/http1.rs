//! Requests over HTTP/1.

use super::harness::*;
use crate::auth::Scheme;
use crate::options::Options;
use crate::telemetry::stats::StatsByRoute;
use ipnet::IpNet;
use route_tags::{Instance, ServiceTags};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::thread;
use std::time::Duration;

#[test]
fn requests_come_to_instances_as_their_route_says() {
    let dir = tempfile::tempdir().unwrap();
    let request_id = Some("X-Request-Id".to_owned());
    let access_log = Some(dir.path().join("log"));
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

#[test]
fn a_busy_connection_to_an_instance_is_replaced_when_the_mesh_policy_changes() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/", &[instance(|_, stream| ok(&stream.get_ref().peer_addr().ok()?.to_string()))]);
    let connection = || proxy.get("/").1.rsplit_once('\n').unwrap().1.to_owned();
    let before = connection();
    assert_eq!(connection(), before);
    proxy.mesh_policy.send_replace(1);
    assert!((0..100).any(|_| connection() != before));
}
