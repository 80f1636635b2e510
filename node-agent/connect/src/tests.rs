//! The whole process, with allocations that share this machine's own network namespace. They need root.

use crate::protocol::{AllocListeners, Endpoint, Inbound, Outbound, Status, Update};
use crate::{DAEMON, process};
use drivers::daemon::{DaemonClient, DaemonConnection, DaemonDir};
use model::{NodeId, ServiceIdentity, namespace};
use pki::{CertificateAuthority, Credentials, KeyAndRequest, Subject};
use rustls::pki_types::ServerName;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio_rustls::TlsConnector;

const HOUR: Duration = Duration::from_secs(3600);

struct Harness {
    dir: tempfile::TempDir,
    connection: DaemonConnection,
    authority: CertificateAuthority,
    change: Update,
}

impl Drop for Harness {
    fn drop(&mut self) {
        DAEMON.stop(self.dir.path(), None).expect("ends");
    }
}

fn free() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a port")
}

impl Harness {
    async fn new() -> Self {
        let dir = tempfile::tempdir().expect("dir");
        let daemon_dir = DaemonDir { directory: dir.path().to_owned(), node: "0a0b0c0d".to_owned(), program: None };
        let connection = DaemonClient::new(DAEMON, daemon_dir).connect().await.expect("starts");
        let authority = CertificateAuthority::create().expect("a CA");
        let change = Update {
            authorities: authority.certificate_pem(),
            rules: Some(vec![("*".to_owned(), "*".to_owned(), false)]),
            destinations: Some(BTreeMap::new()),
            ..Update::default()
        };
        Self { dir, connection, authority, change }
    }

    fn alloc(&mut self, name: &str) -> &mut AllocListeners {
        let served = self.change.allocs.entry(name.to_owned()).or_default().get_or_insert_default();
        served.netns = "/proc/self/ns/net".into();
        served
    }

    /// Adds a service to the mesh. Returns its local listener.
    fn service(&mut self, name: &str) -> TcpListener {
        let behind = TcpListener::bind("127.0.0.1:0").expect("binds");
        let (listen, to) = (free(), behind.local_addr().expect("bound"));
        self.alloc(name).inbound.push(Inbound { listen, service: name.to_owned(), to });
        self.add_endpoint(name, listen);
        behind
    }

    fn add_endpoint(&mut self, destination: &str, to: SocketAddr) {
        let endpoint = Endpoint { address: to, weight: 1, datacenter: "dc1".to_owned() };
        self.change.destinations.get_or_insert_default().insert(destination.to_owned(), vec![endpoint]);
    }

    /// Adds an upstream. Returns where it is reached.
    fn upstream(&mut self, source: &str, destination: &str) -> SocketAddr {
        let (listen, destination) = (free(), destination.to_owned());
        self.alloc(source).outbound.push(Outbound {
            listen,
            service: source.to_owned(),
            destination,
            datacenter: None,
        });
        listen
    }

    fn allow(&mut self, source: &str, destination: &str, allow: bool) {
        self.change.rules.get_or_insert_default().push((source.to_owned(), destination.to_owned(), allow));
    }

    /// Puts everything into effect, as an agent and a server do.
    async fn sync(&mut self) -> Status {
        let answer = self.connection.call(&self.change).await.expect("the update is applied");
        let signed = answer.requests.iter().map(|(service, request)| {
            let (namespace, name) = namespace::split(service);
            let identity = ServiceIdentity {
                trust_domain: "test.mesh".to_owned(),
                namespace: namespace.to_owned(),
                datacenter: "dc1".to_owned(),
                service: name.to_owned(),
            };
            (service.clone(), self.authority.sign_service(request, &identity, HOUR).expect("signs"))
        });
        let change = Update { certificates: signed.collect(), ..self.change.clone() };
        let answer = self.connection.call(&change).await.expect("the update is applied");
        assert_eq!((answer.problems.len(), answer.uncertified.len()), (0, 0), "{answer:?}");
        answer
    }
}

/// Sends a lot, ends its side, and returns what comes back.
fn exchange(at: SocketAddr, sent: Vec<u8>) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(at)?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    stream.write_all(&sent)?;
    stream.shutdown(Shutdown::Write)?;
    let mut received = Vec::new();
    stream.read_to_end(&mut received).map(|_| received)
}

/// Answers each connection with everything it sent, in reverse, once it has all of it.
fn reverse(listener: TcpListener) {
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.expect("accepts");
            let mut received = Vec::new();
            let _ = stream.read_to_end(&mut received);
            received.reverse();
            let _ = stream.write_all(&received);
        }
    });
}

async fn exchanged(at: SocketAddr, sent: &[u8]) -> io::Result<Vec<u8>> {
    let sent = sent.to_vec();
    tokio::task::spawn_blocking(move || exchange(at, sent)).await.expect("no panic")
}

#[tokio::test]
async fn an_upstream_gets_everything_and_may_answer_after_its_clients_end() {
    let mut harness = Harness::new().await;
    reverse(harness.service("db"));
    let at = harness.upstream("web", "db");
    harness.allow("web", "db", true);
    harness.sync().await;
    let sent: Vec<u8> = (0..5_000_000u32).map(|number| (number % 251) as u8).collect();
    let mut received = exchanged(at, &sent).await.expect("an answer");
    received.reverse();
    assert!(received == sent, "{} of {} bytes came back", received.len(), sent.len());
}

#[tokio::test]
async fn denied_clients_and_wrong_identities_get_a_reset() {
    let mut harness = Harness::new().await;
    reverse(harness.service("db"));
    let other = harness.service("other");
    let (denied, deceived) = (harness.upstream("web", "db"), harness.upstream("web", "cache"));
    harness.allow("web", "cache", true);
    harness.allow("web", "other", true);
    let address = harness.alloc("other").inbound[0].listen;
    harness.add_endpoint("cache", address);
    harness.sync().await;
    for at in [denied, deceived] {
        assert!(exchanged(at, b"hello").await.is_err(), "a FIN instead of a reset");
    }
    other.set_nonblocking(true).expect("a socket");
    let counts = harness.sync().await.counts;
    let of = |destination: &str, outbound| {
        let mut found = counts.iter().filter(|count| count.destination == destination && count.outbound == outbound);
        found.next().cloned().unwrap_or_default()
    };
    assert_eq!((of("db", true).denied, of("db", false).denied), (1, 1), "{counts:?}");
    assert!(of("cache", true).reason.contains("expected `cache`, found `other`"), "{counts:?}");
    harness.allow("web", "db", true);
    harness.sync().await;
    assert_eq!(exchanged(denied, b"abc").await.expect("allowed now"), b"cba");
}

#[tokio::test]
async fn a_nodes_certificate_opens_no_service() {
    let mut harness = Harness::new().await;
    let _db = harness.service("db");
    harness.allow("*", "db", true);
    harness.sync().await;
    let at = harness.alloc("db").inbound[0].listen;
    let own = KeyAndRequest::generate().expect("a key");
    let signed = harness.authority.sign(&own.request_pem, Subject::Agent(NodeId::from_random(1)), HOUR).expect("signs");
    let node = Credentials::from_pem(&harness.change.authorities, &signed, &own.key_pem).expect("credentials");
    let tls = TlsConnector::from(node.service_mtls().expect("a configuration").client);
    let stream = tokio::net::TcpStream::connect(at).await.expect("connects");
    let mut stream = tls.connect(ServerName::IpAddress(at.ip().into()), stream).await.expect("its CA is trusted");
    assert!(stream.read_u8().await.is_err(), "it is accepted");
}

#[tokio::test]
async fn connections_survive_a_handover() {
    let mut harness = Harness::new().await;
    let db = harness.service("db");
    let at = harness.upstream("web", "db");
    harness.allow("web", "db", true);
    harness.sync().await;
    let (mut old, (mut behind, _)) = tokio::task::spawn_blocking(move || {
        let old = TcpStream::connect(at).expect("connects");
        let accepted = db.accept().expect("accepts");
        reverse(db);
        (old, accepted)
    })
    .await
    .expect("no panic");
    let directory = harness.dir.path().to_owned();
    thread::spawn(move || process::run(&directory, ""));
    harness.connection.closed().await;
    for _ in 0..20 {
        assert_eq!(exchanged(at, b"abc").await.expect("the successor serves"), b"cba");
    }
    let mut received = [0; 5];
    old.write_all(b"still").expect("sends");
    behind.read_exact(&mut received).expect("receives");
    assert_eq!(&received, b"still");
}

#[tokio::test]
async fn certificates_are_renewed_after_a_ca_rotation() {
    let mut harness = Harness::new().await;
    reverse(harness.service("db"));
    let at = harness.upstream("web", "db");
    harness.allow("web", "db", true);
    harness.sync().await;
    let next = harness.authority.successor().expect("another CA");
    harness.change.authorities = next.certificate_pem() + &harness.authority.certificate_pem();
    harness.authority = next;
    let requested = harness.connection.call(&harness.change).await.expect("the update is applied").requests;
    assert_eq!(requested.keys().collect::<Vec<_>>(), ["db", "web"], "each needs a certificate of the new one");
    assert_eq!(exchanged(at, b"abc").await.expect("the old certificates are valid"), b"cba");
    harness.sync().await;
    harness.change.authorities = harness.authority.certificate_pem();
    assert_eq!(harness.sync().await.requests.len(), 0);
    assert_eq!(exchanged(at, b"abc").await.expect("the new certificates are valid"), b"cba");
}
