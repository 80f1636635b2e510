//! TLS, passthrough and the PROXY protocol.

use super::harness::*;
use crate::daemon::process::new_problem;
use crate::options::Options;
use crate::telemetry::stats::StatsByRoute;
use crate::worker::Protocol;
use pki::Certificates;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

/// Sends a request over TLS; returns the certificate presented to the client, and what the instance received.
fn ask_securely(proxy: &Proxy, name: &str) -> (Vec<u8>, String) {
    ask_for_host(proxy, name, name)
}

fn ask_for_host(proxy: &Proxy, name: &str, host: &str) -> (Vec<u8>, String) {
    let config = Arc::new(pki::external::insecure_client_config());
    let client = rustls::ClientConnection::new(config, name.to_owned().try_into().unwrap()).unwrap();
    let mut stream = rustls::StreamOwned::new(client, TcpStream::connect(proxy.address).unwrap());
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes()).unwrap();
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
    let first = put("a.pem", "a.example");
    let wide = put("b.pem", "*.b.example");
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

#[test]
fn invalid_files_in_the_directory_are_reported_and_skipped_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let problem = |certificates: &Certificates| certificates.reload().unwrap_err().to_string();
    assert!(problem(&Certificates::read(dir.path()).unwrap()).starts_with("no .pem certificate files in "));

    std::fs::write(dir.path().join("junk.pem"), "junk").unwrap();
    std::fs::create_dir(dir.path().join("directory.pem")).unwrap();
    assert!(Certificates::read(dir.path()).unwrap().leaves().is_empty());

    let made = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
    std::fs::write(dir.path().join("a.pem"), made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
    let certificates = Certificates::read(dir.path()).unwrap();
    assert_eq!(certificates.leaves().len(), 1);
    assert!(problem(&certificates).contains("junk.pem"));
    assert!(Certificates::read(&dir.path().join("mistyped")).is_err());
}

#[test]
fn a_request_for_a_passthrough_host_on_another_connection_gets_421() {
    let dir = tempfile::tempdir().unwrap();
    let made = rcgen::generate_simple_self_signed(["*.example".to_owned()]).unwrap();
    std::fs::write(dir.path().join("a.pem"), made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
    let tls = Certificates::read(dir.path()).unwrap().server(&["http/1.1"]);
    let proxy = Proxy::with(Options::default(), Protocol::Tls(Some(Arc::new(tls))));
    proxy.route("*.example/", &[instance(echo)]);
    proxy.route("vault.example/ proto=tcp", &[mirror()]);
    for (host, status) in [("vault.example", "421"), ("Vault.example:9443", "421"), ("other.example", "200")] {
        assert_eq!(&ask_for_host(&proxy, "app.example", host).1[9..12], status, "{host}");
    }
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
