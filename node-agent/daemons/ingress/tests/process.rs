//! Tests the proxy as a separate process, and how the agent manages it: adopted, replaced while serving, stopped.

#![expect(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

use daemon::DaemonDir;
use ingress::{
    CertificateUpdate, ClusterCertificate, GetReport, Options, Pages, Secure, ServiceHealth, Strategy, TakeTraffic,
    Tracing, Update,
};
use route_tags::{Instance, ServiceTags};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};
use wait::{Limit, wait_for_async};

const INGRESS: &str = env!("CARGO_BIN_EXE_test-ingress");

/// A change with a service that accepts every request.
fn update(is_drained: bool) -> Update {
    let behind = vec![Instance { address: server(), weight: 1 }];
    let tags = ServiceTags {
        service: "web".to_owned(),
        tags: [("urlprefix-/".to_owned(), behind)].into(),
        ..ServiceTags::default()
    };
    Update { generation: 7, is_full: true, services: vec![tags], is_drained, ..Update::default() }
}

fn with_certificate_and_challenge(update: Update) -> Update {
    let made = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
    let chain_pem = made.cert.pem();
    let key_pem = made.signing_key.serialize_pem();
    let changed = [("a".to_owned(), Some(ClusterCertificate { chain_pem, key_pem, ..Default::default() }))].into();
    let pages = Pages { acme_challenges: [("token".to_owned(), "token.thumbprint".to_owned())].into(), no_route: None };
    Update { certificates: Some(CertificateUpdate { is_full: true, changed }), pages: Some(pages), ..update }
}

/// Waits until all threads have the routes, because each updates its table separately.
fn await_routes(address: SocketAddr) {
    let answers = || ask(address, "/").is_ok_and(|status| status == "200");
    assert!((0..500).any(|_| answers() || {
        thread::sleep(Duration::from_millis(10));
        false
    }));
}

#[tokio::test]
async fn health_is_served_before_any_route_and_says_why_it_fails() {
    let dir = tempfile::tempdir().unwrap();
    let fabio = TcpListener::bind("127.0.0.1:0").unwrap();
    let options = Options { listen: fabio.local_addr().unwrap(), admin: free(), ..Options::default() };
    let own = dir.path().join("ingress");
    let node = format!("health{}", std::process::id());
    let daemon_dir = DaemonDir {
        directory: own.clone(),
        node: node.clone(),
        program: Some(INGRESS.into()),
        crashes: Default::default(),
    };
    let daemon = ingress::client(daemon_dir.clone(), &options);
    let check = |path: &str, status: &str, text: &str| {
        let response = get(options.admin, path).unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")) && response.contains(text), "{path}: {response}");
    };
    let mut control = ingress::client(daemon_dir, &options.health_only()).connect().await.unwrap();
    check("/health", "503", "no routes yet");

    let health =
        |has_healthy_instance, probes| Some(ServiceHealth { has_healthy_instance, probes, ..ServiceHealth::default() });
    // TCP refuses to connect to a multicast address, without sending anything.
    let nowhere = SocketAddr::from(([224, 0, 0, 1], 1));
    let services = [
        ("db@team", health(true, vec![nowhere, free()])),
        ("sick", health(false, Vec::new())),
        ("far", health(true, vec![nowhere])),
        ("web", health(true, Vec::new())),
    ];
    let health = services.map(|(name, health)| (name.to_owned(), health)).into();
    let ports_only = Update { generation: 7, health, ..Update::default() };
    control.call(&ports_only).await.unwrap();
    check("/health", "200", "OK");
    check("/health/db%40team", "200", "OK");
    check("/health/sick", "503", "no healthy instance");
    check("/health/far", "503", "cannot reach");
    check("/health/sick@default", "503", "no healthy instance");
    check("/health/db", "404", "unknown service");
    control.call(&Update { is_drained: true, ..ports_only }).await.unwrap();
    check("/health", "503", "drained");
    check("/health/db@team", "503", "drained");

    assert!(daemon.connect().await.is_err(), "the port for HTTP is in use");
    control.call(&Update { is_full: false, ..update(false) }).await.unwrap();
    check("/health", "503", "HTTP routes");
    check("/health/web", "503", "HTTP routes");
    check("/health/db@team", "200", "OK");
    drop(fabio);
    daemon.connect().await.unwrap();
    await_routes(options.listen);
    tokio::time::timeout(Duration::from_secs(20), control.closed()).await.unwrap();
    // The replaced process closes the admin port a moment after its control connection.
    assert!((0..2000).any(|_| ask(options.admin, "/health/web").is_ok_and(|status| status == "200")));
    ingress::DAEMON.remove(&own, Some(&node)).unwrap();
    cgroups::remove_node(&node).unwrap();
}

#[tokio::test]
async fn health_checks_fail_before_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let options =
        Options { listen: free(), admin: free(), shutdown_delay: Duration::from_secs(1), ..Options::default() };
    let node = format!("ends{}", std::process::id());
    let daemon_dir = DaemonDir {
        directory: dir.path().join("ingress"),
        node: node.clone(),
        program: Some(INGRESS.into()),
        crashes: Default::default(),
    };
    let daemon = ingress::client(daemon_dir, &options);
    let mut control = daemon.connect().await.unwrap();
    let says = || (ask(options.admin, "/health").unwrap(), ask(options.listen, "/").unwrap());
    let status = |health: &str| (health.to_owned(), "200".to_owned());
    control.call(&update(true)).await.unwrap();
    await_routes(options.listen);
    assert_eq!(says(), status("503"), "the node is drained");
    control.call(&update(false)).await.unwrap();
    assert_eq!(says(), status("200"));

    let own = dir.path().join("ingress");
    // Keeps the process running for longer than the agent may wait for a new one.
    let _client = TcpStream::connect(options.listen).unwrap();
    let pid = rustix::process::Pid::from_raw(pids(&own)[0].parse().unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    thread::sleep(Duration::from_millis(200));
    assert_eq!(says(), status("503"), "it serves on");
    tokio::time::timeout(Duration::from_secs(5), control.closed()).await.unwrap();
    assert_eq!(pids(&own).len(), 1, "it drains active requests");
    daemon.connect().await.unwrap().call(&update(false)).await.unwrap();
    await_routes(options.listen);
    assert_eq!(says(), status("200"));
    ingress::DAEMON.remove(&own, Some(&node)).unwrap();
    cgroups::remove_node(&node).unwrap();
}

#[tokio::test]
async fn a_proxy_is_found_again_and_replaced_without_a_failed_request() {
    let dir = tempfile::tempdir().unwrap();
    let own = dir.path().join("ingress");
    let secure = Some(Secure { listen: free(), certificates: None });
    let options = Options { listen: free(), admin: free(), secure, ..Options::default() };
    let node = format!("test{}", std::process::id());
    let daemon = |options: &Options| {
        let daemon_dir = DaemonDir {
            directory: own.clone(),
            node: node.clone(),
            program: Some(INGRESS.into()),
            crashes: Default::default(),
        };
        ingress::client(daemon_dir, options)
    };
    let first = daemon(&options);
    let mut control = first.connect().await.unwrap();
    control.call(&with_certificate_and_challenge(update(false))).await.unwrap();
    // As from an agent that does not know them yet.
    control.call(&update(false)).await.unwrap();
    drop(control);
    await_routes(options.listen);
    let pid = pids(&own);

    // As after a restart of the agent.
    first.connect().await.unwrap();
    assert_eq!((pids(&own), pid.len()), (pid, 1));

    let mut balancer = TcpStream::connect(options.admin).unwrap();
    balancer.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    balancer.write_all(b"GET /health HTTP/1.1\r\nHost: h\r\n\r\n").unwrap();
    assert!(balancer.read(&mut [0; 4096]).unwrap() > 0);
    let load = Load::start(options.listen);
    let changed = Options { strategy: Strategy::RoundRobin, ..options.clone() };
    let second = daemon(&changed);
    second.connect().await.unwrap();
    let report = second.query(&GetReport).await.unwrap();
    assert_eq!((report.generation, report.routes.len()), (7, 1), "it inherited the first one's routes");
    assert_eq!(report.tls.certificates[0].hosts, ["a.test"], "and its certificates");
    assert!(get(options.listen, "/.well-known/acme-challenge/token").unwrap().ends_with("\r\n\r\ntoken.thumbprint"));
    assert_eq!(ask(options.listen, "/.well-known/acme-challenge/other").unwrap(), "200", "the instance answers");
    assert_eq!(balancer.read(&mut [0]).unwrap(), 0, "keep-alive clients reconnect");
    assert_eq!(ask(options.admin, "/health").unwrap(), "200");
    let (answered, failed) = load.stop();
    assert!(failed.is_empty(), "{answered} answered, then {failed:?}");

    ingress::DAEMON.remove(&own, Some(&node)).unwrap();
    assert!(ask(options.listen, "/").is_err() && pids(&own).is_empty() && !own.exists());
    cgroups::remove_node(&node).unwrap();
}

#[tokio::test]
async fn a_successor_gets_the_counts_and_the_collector() {
    let dir = tempfile::tempdir().unwrap();
    let collector = otlp::mock::MockCollector::start();
    let own = dir.path().join("ingress");
    let node = format!("counts{}", std::process::id());
    let options = Options { listen: free(), admin: free(), tracing: Some(Tracing::default()), ..Options::default() };
    let daemon = |strategy| {
        let dir = DaemonDir {
            directory: own.clone(),
            node: node.clone(),
            program: Some(INGRESS.into()),
            crashes: Default::default(),
        };
        ingress::client(dir, &Options { strategy, ..options.clone() })
    };
    let first = Update { collector: Some(otlp::Collector::new(collector.url())), ..update(false) };
    daemon(Strategy::Random).connect().await.unwrap().call(&first).await.unwrap();
    let mut counted = 0;
    let mut take = async || {
        let entries = daemon(Strategy::Random).query(&TakeTraffic).await.unwrap_or_default();
        counted += entries.iter().map(|entry| entry.stats.counters.requests as usize).sum::<usize>();
        counted
    };
    let load = Load::start(options.listen);
    for strategy in [Strategy::RoundRobin, Strategy::Least] {
        take().await;
        daemon(strategy).connect().await.unwrap();
    }
    // The first requests may have come before the routes, and count all the same.
    let (answered, failed) = load.stop();
    let sent = answered + failed.len();
    let deadline = Instant::now() + Duration::from_secs(30);
    wait_for_async(&format!("one process to have counted {sent} requests"), Limit::until(deadline), async || {
        if pids(&own).len() > 1 {
            return Err("several processes".to_owned());
        }
        let counted = take().await;
        if counted >= sent { Ok(()) } else { Err(format!("{counted} requests")) }
    })
    .await;
    assert_eq!(take().await, sent);
    let page = get(options.admin, "/routes").unwrap();
    assert!(page.contains("content-security-policy") && page.contains(" ms<"), "{page}");
    // The last process has the collector from its predecessors, and exports its spans within a second.
    wait_for_async("spans to be exported", Limit::until(deadline).every_ms(50), async || {
        let exported = daemon(Strategy::Least).query(&GetReport).await.unwrap().spans.unwrap().exported;
        if exported == 0 {
            assert!(ask(options.listen, "/").is_ok());
        }
        exported != 0
    })
    .await;
    assert!(!collector.spans().is_empty());
    ingress::DAEMON.remove(&own, Some(&node)).unwrap();
    cgroups::remove_node(&node).unwrap();
}

fn free() -> SocketAddr {
    fixtures::reserved_address()
}

fn server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        }
    });
    address
}

/// Sends a request and returns the response's status.
fn ask(address: SocketAddr, path: &str) -> std::io::Result<String> {
    Ok(get(address, path)?.split(' ').nth(1).unwrap_or("nothing").to_owned())
}

fn get(address: SocketAddr, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

/// Processes that serve from the directory.
fn pids(dir: &std::path::Path) -> Vec<String> {
    let wanted = dir.to_string_lossy().into_owned();
    let serves = |pid: &String| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|word| word == wanted.as_bytes())
    };
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).filter(serves).collect()
}

const REQUESTS_AFTER_STOP: usize = 200;

/// Sends one request after the other, each on a new connection.
struct Load {
    ending: Arc<AtomicBool>,
    thread: thread::JoinHandle<(usize, Vec<String>)>,
}

impl Load {
    fn start(address: SocketAddr) -> Self {
        let ending = Arc::new(AtomicBool::new(false));
        let reported = Arc::clone(&ending);
        let thread = thread::spawn(move || {
            let mut answered = 0;
            let mut failed = Vec::new();
            let mut left = REQUESTS_AFTER_STOP;
            while left > 0 {
                left -= usize::from(reported.load(Relaxed));
                match ask(address, "/") {
                    Ok(status) if status == "200" => answered += 1,
                    other => failed.push(format!("{other:?}")),
                }
            }
            (answered, failed)
        });
        Self { ending, thread }
    }

    fn stop(self) -> (usize, Vec<String>) {
        self.ending.store(true, Relaxed);
        self.thread.join().unwrap()
    }
}
