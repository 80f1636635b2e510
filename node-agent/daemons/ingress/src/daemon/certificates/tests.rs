//! Tests which certificate a client gets, with handshakes in memory.

use super::{CertificateStore, CertificateUpdate, ClusterCertificate};
use pki::external::leaf::Leaf;
use route_tags::{ServiceTags, Table};
use rustls::{CipherSuite, ClientConfig, ClientConnection, Connection, HandshakeKind, ServerConfig, ServerConnection};
use std::sync::Arc;
use tokio::sync::watch;

const EXPIRED: i32 = 2001;
const VALID: i32 = 3001;

/// A variable of the default namespace.
fn certificate(name: &str, host: &str, until_year: i32) -> ClusterCertificate {
    let mut params = rcgen::CertificateParams::new([host.to_owned()]).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    params.not_after = rcgen::date_time_ymd(until_year, 1, 1);
    ClusterCertificate {
        source: "variable".to_owned(),
        namespace: "default".to_owned(),
        name: name.to_owned(),
        chain_pem: params.self_signed(&key).unwrap().pem(),
        key_pem: key.serialize_pem(),
        ..ClusterCertificate::default()
    }
}

fn leaf(certificate: &ClusterCertificate) -> Leaf {
    Leaf::from_pem(&certificate.chain_pem, &certificate.key_pem).unwrap()
}

fn all(certificates: &[&ClusterCertificate]) -> CertificateUpdate {
    let changed = certificates.iter().map(|one| (one.name.clone(), Some(ClusterCertificate::clone(one))));
    CertificateUpdate { is_full: true, changed: changed.collect() }
}

/// A store, and a table in which these services have these tags.
fn store(routes: &[(&str, &str)]) -> CertificateStore {
    let mut table = Table::default();
    for (service, tag) in routes {
        let tags = [((*tag).to_owned(), Vec::new())].into();
        table.update(&ServiceTags { service: (*service).to_owned(), tags, ..ServiceTags::default() });
    }
    CertificateStore::new(watch::channel(table).1)
}

fn handshake(client: &Arc<ClientConfig>, server: &Arc<ServerConfig>, name: &str) -> Result<Connection, rustls::Error> {
    let client = ClientConnection::new(Arc::clone(client), name.to_owned().try_into().unwrap())?;
    let mut ends = [Connection::from(client), ServerConnection::new(Arc::clone(server))?.into()];
    for round in 0..6 {
        let mut sent = Vec::new();
        while ends[round % 2].wants_write() {
            ends[round % 2].write_tls(&mut sent).unwrap();
        }
        let mut unread = sent.as_slice();
        let receiver = &mut ends[1 - round % 2];
        while !unread.is_empty() {
            receiver.read_tls(&mut unread).unwrap();
            receiver.process_new_packets()?;
        }
    }
    let [client, _] = ends;
    Ok(client)
}

/// Asserts which certificate a client gets for each name. An address stands for a client without SNI.
#[track_caller]
fn check(store: &CertificateStore, expected: &[(&str, Option<&ClusterCertificate>)]) {
    let server = Arc::new(store.server_config().unwrap());
    for (name, expected) in expected {
        let client = handshake(&Arc::new(pki::external::insecure_client_config()), &server, name).ok();
        let shown = client.map(|client| client.peer_certificates().unwrap().to_vec());
        assert!(shown == expected.map(|one| leaf(one).key.cert.clone()), "{name} should get {expected:?}");
    }
}

fn problems(store: &CertificateStore, name: &str) -> String {
    store.report().certificates.iter().find(|one| one.name == name).unwrap().problems.join("; ")
}

#[test]
fn a_valid_certificate_wins_over_an_expired_one_and_an_exact_name_over_a_wildcard() {
    let old = certificate("1", "a.test", EXPIRED);
    let new = certificate("2", "a.test", VALID);
    let wide = certificate("3", "*.b.test", VALID + 1);
    let exact = certificate("4", "x.b.test", VALID);
    let covered = certificate("5", "y.b.test", EXPIRED);
    let alone = certificate("6", "c.test", EXPIRED);
    let store = store(&[]);
    store.apply(all(&[&old, &new, &wide, &exact, &covered, &alone]));
    check(&store, &[("A.test", Some(&new)), ("x.b.test", Some(&exact)), ("y.b.test", Some(&wide))]);
    check(&store, &[("z.y.b.test", Some(&new)), ("127.0.0.1", Some(&new)), ("c.test", Some(&alone))]);
    assert!(problems(&store, "6").contains("has expired") && problems(&store, "2").is_empty());
    let text = metrics::encode(store.report().metric_families());
    assert!(text.contains("meshctl_ingress_certificate_errors_total{reason=\"expired\"} 1"), "{text}");
    assert!(text.contains("name=\"6\"} 978307200"), "{text}");
}

#[test]
fn a_mismatched_key_is_refused_and_affects_no_other_certificate() {
    let good = ClusterCertificate { source: "acme".to_owned(), ..certificate("good", "a.test", VALID) };
    let mismatched = ClusterCertificate { key_pem: good.key_pem.clone(), ..certificate("bad", "b.test", VALID) };
    let store = store(&[]);
    store.apply(all(&[&good, &mismatched]));
    check(&store, &[("a.test", Some(&good)), ("b.test", None)]);
    assert!(problems(&store, "bad").contains("does not match"));
    assert_eq!(store.report().refused_handshakes, 1);
}

#[test]
fn a_namespace_has_certificates_only_for_its_own_hosts() {
    let of_blue = |name, host| ClusterCertificate { namespace: "blue".to_owned(), ..certificate(name, host, VALID) };
    let wide = of_blue("wide", "*.a.test");
    let stolen = of_blue("stolen", "shop.a.test");
    let store = store(&[
        ("shop", "urlprefix-shop.a.test/"),
        ("thief@blue", "urlprefix-shop.a.test/cart"),
        ("app@blue", "urlprefix-app.a.test/"),
    ]);
    store.apply(all(&[&wide, &stolen]));
    check(&store, &[("app.a.test", Some(&wide)), ("shop.a.test", None), ("free.a.test", None), ("127.0.0.1", None)]);
    assert_eq!(problems(&store, "stolen"), "not used for shop.a.test, which belongs to namespace `default`");
}

#[test]
fn the_directory_comes_first_and_updates_apply_at_once() {
    let own = certificate("own", "a.test", VALID);
    let supplied = certificate("supplied", "a.test", VALID + 1);
    let issued = ClusterCertificate { source: "acme".to_owned(), ..certificate("issued", "a.test", VALID + 2) };
    let store = store(&[]);
    store.set_directory(vec![("/etc/own.pem".into(), leaf(&own))], Some("half a file".to_owned()));
    store.apply(all(&[&supplied, &issued]));
    check(&store, &[("a.test", Some(&own)), ("b.test", Some(&own))]);
    assert_eq!([problems(&store, "own.pem"), problems(&store, "")], ["", "half a file"]);
    store.set_directory(Vec::new(), None);
    check(&store, &[("a.test", Some(&supplied))]);
    store.apply(CertificateUpdate { is_full: false, changed: [("supplied".to_owned(), None)].into() });
    check(&store, &[("a.test", Some(&issued))]);
    assert_eq!(store.full_update(), all(&[&issued]));
    store.apply(all(&[]));
    check(&store, &[("a.test", None)]);
}

#[test]
fn sessions_resume_with_one_ticket_and_use_aes_128() {
    let store = store(&[]);
    store.apply(all(&[&certificate("a", "a.test", VALID)]));
    let client = Arc::new(pki::external::insecure_client_config());
    let server = Arc::new(store.server_config().unwrap());
    for expected in [HandshakeKind::Full, HandshakeKind::Resumed, HandshakeKind::Resumed] {
        let Connection::Client(connection) = handshake(&client, &server, "a.test").unwrap() else { unreachable!() };
        assert_eq!((connection.handshake_kind(), connection.tls13_tickets_received()), (Some(expected), 1));
        assert_eq!(connection.negotiated_cipher_suite().unwrap().suite(), CipherSuite::TLS13_AES_128_GCM_SHA256);
    }
}

#[test]
fn a_directory_that_comes_last_serves_only_what_the_cluster_does_not() {
    let own = certificate("own", "localhost", VALID);
    let store = store(&[]);
    store.prefer_cluster();
    store.set_directory(vec![("own.pem".into(), leaf(&own))], None);
    check(&store, &[("localhost", Some(&own)), ("127.0.0.1", Some(&own))]);

    let shop = certificate("shop", "shop.test", VALID);
    store.apply(all(&[&shop]));
    check(&store, &[("localhost", Some(&own)), ("shop.test", Some(&shop)), ("127.0.0.1", Some(&shop))]);

    let uploaded = certificate("uploaded", "localhost", VALID);
    store.apply(all(&[&uploaded]));
    check(&store, &[("localhost", Some(&uploaded))]);
}
