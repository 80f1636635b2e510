//! Requests from `web` on one node to `db` on another, and through gateways.

use super::harness::*;
use super::redirected::{Cluster, db_on, target};
use crate::http::protocol::*;
use crate::protocol::*;
use mesh_config::{ChainOptions, ConfigEntries, Entry, HeaderModifiers};
use rustls::pki_types::{PrivateKeyDer, ServerName};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use traffic::{MeshRefusal, Transport};

const DEFAULTS: &str = r#"{"Kind": "service-defaults", "Name": "db", "Protocol": "http"}"#;
const NO_ADMIN: &str = r#"{"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "web", "Permissions": [
    {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}, {"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}]}"#;

/// Tells both nodes that `db` speaks HTTP.
fn declare(cluster: &mut Cluster, more: &[&str]) {
    let add = |all: ConfigEntries, text: &&str| all.with(Entry::parse(text, None).unwrap()).unwrap();
    let entries = [DEFAULTS].iter().chain(more).fold(ConfigEntries::default(), add);
    let chain = entries.chain("db", &ChainOptions::default()).unwrap();
    let instance = HttpInstance {
        address: cluster.db,
        weight: 1,
        datacenter: "dc1".to_owned(),
        vip_port: None,
        named_only: false,
    };
    let service = HttpService { chain, instances: vec![vec![instance]], is_declared: true };
    let services = Changes { replace: true, entries: [("db".to_owned(), Some(service))].into() };
    let update = HttpUpdate { entries: Some(entries), services, mesh_policy: None };
    (cluster.caller.update.http, cluster.server.update.http) = (update.clone(), update);
}

async fn head(stream: &mut BufReader<impl AsyncRead + Unpin>) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        stream.read_line(&mut head).await.ok().filter(|length| *length > 0)?;
    }
    Some(head)
}

/// Answers each request with the number of its connection and its head.
async fn echo_heads(stream: impl AsyncRead + AsyncWrite + Unpin, number: usize) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let body = format!("{number} {}", head(&mut stream).await?.to_lowercase());
        stream
            .write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
            .await
            .ok()?;
    }
}

pub fn serve(listener: TcpListener) {
    tokio::spawn(async move {
        for number in 0..=usize::MAX {
            tokio::spawn(echo_heads(listener.accept().await.unwrap().0, number));
        }
    });
}

/// The status, and the response's head and body.
pub async fn get(stream: impl AsyncRead + AsyncWrite + Unpin, host: &str, path: &str) -> (u16, String) {
    let mut stream = BufReader::new(stream);
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes()).await.unwrap();
    let head = soon(head(&mut stream)).await.expect("a response").to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).expect("a length");
    let mut body = vec![0; length.parse().unwrap()];
    soon(stream.read_exact(&mut body)).await.unwrap();
    (head[9..12].parse().unwrap(), head + &String::from_utf8_lossy(&body))
}

/// Connects as `web` does when it dials this address.
async fn dial(cluster: &Cluster, original_destination: SocketAddr) -> TcpStream {
    cluster.caller.hooks.dial(Ipv4Addr::new(127, 0, 0, 9), original_destination, cluster.db).await
}

fn vip() -> SocketAddr {
    ([10, 96, 0, 5], 80).into()
}

async fn with_tls(address: SocketAddr) -> impl AsyncRead + AsyncWrite + Unpin {
    let config = pki::external::insecure_client_config();
    let stream = TcpStream::connect(address).await.unwrap();
    soon(TlsConnector::from(Arc::new(config)).connect(ServerName::try_from("gateway").unwrap(), stream)).await.unwrap()
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_new_path_intention_holds_on_open_connections_and_past_the_callers_engine() {
    let (mut cluster, db) = Cluster::new().await;
    serve(db);
    declare(&mut cluster, &[]);
    cluster.sync().await;
    let mut connections = [dial(&cluster, vip()).await, dial(&cluster, cluster.db).await];
    for stream in &mut connections {
        let (status, response) = get(stream, "db", "/admin?a").await;
        assert!(status == 200 && response.ends_with(" get /admin?a http/1.1\r\nhost: db\r\n\r\n"), "{response}");
    }
    declare(&mut cluster, &[NO_ADMIN]);
    cluster.server.allow("web", "db", false);
    cluster.sync().await;
    for stream in &mut connections {
        assert_eq!([get(&mut *stream, "db", "/admin?a").await.0, get(stream, "db", "/page").await.0], [403, 200]);
    }
    assert_eq!(cluster.server.refusals().await, [("web".to_owned(), "db".to_owned(), MeshRefusal::Denied, 2)]);

    // A request is counted after its response, and before the next one is read.
    assert_eq!(get(&mut connections[0], "db", "/page").await.0, 200);
    let mut sum = traffic::Counters::default();
    for TrafficEntry { source, instance, transport, http, .. } in cluster.caller.traffic().await {
        assert_eq!((source.as_str(), instance, transport), ("web", Some(cluster.db), Transport::Mtls));
        (sum.requests, sum.status_4xx) =
            (sum.requests + http.counters.requests, sum.status_4xx + http.counters.status_4xx);
    }
    assert!((3..=4).contains(&sum.requests) && sum.status_4xx == 1, "{sum:?}");
    assert_eq!(cluster.server.traffic().await, []);
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_path_intention_holds_on_a_connection_from_before_the_instances_node_knew_the_protocol() {
    let (mut cluster, db) = Cluster::new().await;
    serve(db);
    declare(&mut cluster, &[]);
    cluster.server.update.http = HttpUpdate::default();
    cluster.sync().await;
    let mut stream = dial(&cluster, vip()).await;
    assert_eq!(get(&mut stream, "db", "/admin").await.0, 200);
    declare(&mut cluster, &[NO_ADMIN]);
    cluster.sync().await;
    assert_eq!(get(&mut stream, "db", "/admin").await.0, 403);
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn an_instance_on_the_callers_node_needs_a_certificate_only_for_path_intentions() {
    for (entries, status) in [(&[][..], 200), (&[NO_ADMIN][..], 502)] {
        let (mut cluster, db) = Cluster::new().await;
        serve(db);
        declare(&mut cluster, entries);
        let local = target(cluster.db, "db");
        cluster.caller.alloc("db").targets.push(local);
        db_on(&mut cluster.caller).instances[0].node = "n0".to_owned();
        cluster.caller.send().await;
        assert_eq!(get(dial(&cluster, vip()).await, "db", "/admin").await.0, status);
    }
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn the_last_request_of_a_connection_is_served_after_its_service_has_left_the_mesh() {
    let (mut cluster, db) = Cluster::new().await;
    // The instance closes each connection, so that the second request finds none in the pool.
    tokio::spawn(async move {
        loop {
            let mut stream = BufReader::new(db.accept().await.unwrap().0);
            head(&mut stream).await;
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").await.ok();
        }
    });
    declare(&mut cluster, &[]);
    cluster.sync().await;
    let mut stream = dial(&cluster, vip()).await;
    assert_eq!(get(&mut stream, "db", "/").await.0, 200);

    cluster.caller.update.http.services.entries.clear();
    cluster.caller.update.services.entries.insert("db".to_owned(), None);
    cluster.sync().await;
    let (status, response) = get(stream, "db", "/").await;
    assert!(status == 200 && response.contains("connection: close"), "{response}");
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_connection_to_an_instance_serves_one_caller_only() {
    let (mut cluster, db) = Cluster::new().await;
    serve(db);
    declare(&mut cluster, &[]);
    let [allowed, denied] = ["web", "batch"].map(|source| cluster.caller.upstream(source, "db"));
    cluster.server.allow("batch", "db", false);
    cluster.sync().await;
    let mut stream = TcpStream::connect(allowed).await.unwrap();
    for _ in 0..3 {
        assert!(get(&mut stream, "db", "/").await.1.contains("\r\n\r\n0 get /"), "the connection is used again");
        assert_eq!(get(TcpStream::connect(denied).await.unwrap(), "db", "/").await.0, 403);
    }
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn an_exposed_path_is_the_only_one_that_its_listener_forwards() {
    let authority = isolate();
    let mut node = TestNode::start(&authority).await;
    let listen = free();
    let to = free();
    serve(TcpListener::bind(to).await.unwrap());
    node.alloc("db").exposed_paths.push(ExposedPath { listen, path: "/health".to_owned(), to, is_http2: false });
    node.sync(&authority).await;
    let mut stream = TcpStream::connect(listen).await.unwrap();
    for (path, status) in [("/health?full", 200), ("/", 404), ("/health/../admin", 404), ("/healthz", 404)] {
        assert_eq!(get(&mut stream, "db", path).await.0, status, "{path}");
    }
}

fn gateway_listener(listen: SocketAddr, is_http: bool, has_tls: bool) -> GatewayListener {
    let set = |name: &str| HeaderModifiers { set: [(name.to_owned(), "edge".to_owned())].into(), ..Default::default() };
    let service = GatewayService {
        service: "db".to_owned(),
        hosts: vec!["shop.example".to_owned()],
        request_headers: set("x-via"),
        response_headers: set("x-by"),
    };
    GatewayListener { listen, gateway: "edge".to_owned(), is_http, has_tls, services: vec![service] }
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn an_ingress_gateway_routes_by_host_as_its_own_service() {
    let (mut cluster, db) = Cluster::new().await;
    serve(db);
    declare(&mut cluster, &[]);
    let plain = free();
    let secure = free();
    cluster.caller.alloc("edge").ingress =
        vec![gateway_listener(plain, true, false), gateway_listener(secure, true, true)];
    cluster.sync().await;
    let (status, response) = get(with_tls(secure).await, "shop.example:8443", "/").await;
    let wanted = ["x-by: edge", "x-via: edge", "x-forwarded-proto: https", "x-forwarded-for: 127.0.0.1"];
    assert!(status == 200 && wanted.iter().all(|line| response.contains(line)), "{response}");
    let mut stream = TcpStream::connect(plain).await.unwrap();
    assert_eq!([get(&mut stream, "other", "/").await.0, get(&mut stream, "shop.example", "/").await.0], [404, 200]);
    cluster.server.allow("edge", "db", false);
    cluster.sync().await;
    assert_eq!(get(&mut stream, "shop.example", "/").await.0, 403);
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn an_ingress_gateway_carries_tcp_with_and_without_tls() {
    let authority = isolate();
    let mut node = TestNode::start(&authority).await;
    let plain = free();
    let secure = free();
    reverse(node.sidecar("db").await);
    node.allow("edge", "db", true);
    node.alloc("edge").ingress = vec![gateway_listener(plain, false, false), gateway_listener(secure, false, true)];
    node.sync(&authority).await;
    let message = long_message();
    assert!(is_reverse_of(&exchange_at(plain, &message).await.unwrap(), &message));
    assert!(is_reverse_of(&exchange(with_tls(secure).await, &message).await.unwrap(), &message));
}

/// Serves HTTP with a certificate for `billing.example`, which it writes to `/alloc/ca.pem`.
async fn serve_with_tls(address: SocketAddr, alloc_dir: &std::path::Path) {
    let made = rcgen::generate_simple_self_signed(["billing.example".to_owned()]).unwrap();
    std::fs::create_dir(alloc_dir.join("alloc")).unwrap();
    std::fs::write(alloc_dir.join("alloc/ca.pem"), made.cert.pem()).unwrap();
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let config =
        rustls::ServerConfig::builder_with_provider(pki::external::provider()).with_safe_default_protocol_versions();
    let config = config.unwrap().with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind(address).await.unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let accepted = acceptor.accept(stream);
            tokio::spawn(async move { echo_heads(accepted.await.ok()?, 0).await });
        }
    });
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_terminating_gateway_applies_intentions_and_verifies_the_external_service() {
    let (mut cluster, _) = Cluster::new().await;
    let outside = free();
    let alloc_dir = tempfile::tempdir().unwrap();
    serve_with_tls(outside, alloc_dir.path()).await;
    let link = |cluster: &mut Cluster, sni: &str| {
        cluster.server.alloc("db").targets[0].external = Some(External {
            instances: [free(), outside].map(|address| (address.ip().to_string(), address.port())).into(),
            ca_file: Some("/alloc/ca.pem".to_owned()),
            sni: Some(sni.to_owned()),
            alloc_dir: alloc_dir.path().to_owned(),
            ..External::default()
        });
    };
    link(&mut cluster, "other.example");
    cluster.sync().await;
    let refused = exchange(dial(&cluster, vip()).await, b"x").await;
    assert_eq!(refused.map_err(|error| error.kind()), Err(std::io::ErrorKind::ConnectionRefused));
    link(&mut cluster, "billing.example");
    cluster.sync().await;
    assert_eq!(get(dial(&cluster, vip()).await, "db", "/admin").await.0, 200, "as TCP");
    declare(&mut cluster, &[NO_ADMIN]);
    cluster.sync().await;
    let mut stream = dial(&cluster, vip()).await;
    assert_eq!([get(&mut stream, "db", "/admin").await.0, get(&mut stream, "db", "/page").await.0], [403, 200]);
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_request_ends_when_its_instance_is_gone() {
    let (mut cluster, db) = Cluster::new().await;
    declare(&mut cluster, &[]);
    cluster.sync().await;
    let mut stream = BufReader::new(dial(&cluster, vip()).await);
    stream.write_all(b"POST / HTTP/1.1\r\nHost: db\r\n\r\n").await.unwrap();
    let mut silent = BufReader::new(accept(&db).await);
    soon(head(&mut silent)).await.expect("a request");
    for service in cluster.caller.update.services.entries.values_mut().flatten() {
        service.instances.clear();
    }
    cluster.sync().await;
    assert!(soon(head(&mut stream)).await.expect("a response").starts_with("HTTP/1.1 502"));
}
