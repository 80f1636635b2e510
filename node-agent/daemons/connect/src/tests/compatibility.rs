//! Peers that speak TLS through rustls itself: older releases, and Connect-native programs.

use super::harness::*;
use pki::{Credentials, KeyAndRequest, MtlsConfigs, Subject};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector, client};
use traffic::MeshRefusal;

async fn connect(config: Arc<ClientConfig>, at: SocketAddr) -> client::TlsStream<TcpStream> {
    let stream = TcpStream::connect(at).await.expect("connects");
    soon(TlsConnector::from(config).connect(ServerName::IpAddress(at.ip().into()), stream)).await.expect("a handshake")
}

/// As an older release has them.
fn configs(credentials: &Credentials) -> MtlsConfigs {
    credentials.service_mtls().expect("a configuration")
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn an_older_node_and_native_programs_reach_a_sidecar_port() {
    let authority = isolate();
    let mut node = TestNode::start(&authority).await;
    reverse(node.sidecar("db").await);
    node.allow("web", "db", true);
    node.sync(&authority).await;
    let at = node.alloc("db").inbound[0].listen;
    let web = configs(&credentials(&authority, "web"));
    let sent = long_message();

    let mut older = connect(Arc::clone(&web.client), at).await;
    assert_eq!(soon(older.read_u8()).await.expect("a status"), 0);
    older.get_mut().1.refresh_traffic_keys().expect("TLS 1.3");
    assert!(is_reverse_of(&exchange(older, &sent).await.expect("an answer"), &sent));

    for alpn_protocols in [vec![], vec![b"h2".to_vec()]] {
        let mut native = ClientConfig::clone(&web.client);
        native.alpn_protocols = alpn_protocols;
        assert_eq!(exchange(connect(Arc::new(native), at).await, b"abc").await.expect("an answer"), b"cba");
    }

    let mut denied = connect(configs(&credentials(&authority, "api")).client, at).await;
    assert_eq!(soon(denied.read_u8()).await.expect("a status"), 1);
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn an_upstream_reaches_an_older_node_and_a_native_program() {
    let authority = isolate();
    let mut node = TestNode::start(&authority).await;
    let sent = long_message();
    for (service, is_native) in [("older", false), ("native", true)] {
        let address = free();
        let at = node.upstream("web", service);
        node.add_endpoint(service, address).native = is_native;
        node.sync(&authority).await;
        let mut config = ServerConfig::clone(&configs(&credentials(&authority, service)).server);
        if is_native {
            // As other libraries do by default.
            config.alpn_protocols = vec![b"h2".to_vec()];
            config.session_storage = rustls::server::ServerSessionMemoryCache::new(8);
            config.send_tls13_tickets = 2;
        }
        let listener = TcpListener::bind(address).await.expect("binds");
        tokio::spawn(async move {
            let mut stream = TlsAcceptor::from(Arc::new(config)).accept(accept(&listener).await).await?;
            stream.write_all(if is_native { &[] } else { &[0] }).await?;
            reverse_one(stream).await
        });
        assert!(is_reverse_of(&exchange_at(at, &sent).await.expect("an answer"), &sent), "{service}");
    }
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_nodes_certificate_opens_no_service() {
    let authority = isolate();
    let mut node = TestNode::start(&authority).await;
    let _db = node.sidecar("db").await;
    node.allow("*", "db", true);
    node.sync(&authority).await;
    let own = KeyAndRequest::generate().expect("a key");
    let signed = authority.sign(&own.request_pem, Subject::Agent(model::NodeId::from_random(1)), HOUR).expect("signs");
    let machine = Credentials::from_pem(&authority.certificate_pem(), &signed, &own.key_pem).expect("credentials");
    let mut stream = connect(configs(&machine).client, node.alloc("db").inbound[0].listen).await;
    assert!(soon(stream.read_u8()).await.is_err(), "it is accepted");
    assert_eq!(node.refusals().await, [(String::new(), "db".to_owned(), MeshRefusal::UntrustedCertificate, 1)]);
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn bytes_that_are_no_valid_record_reset_the_instances_connection() {
    let authority = isolate();
    let mut node = TestNode::start(&authority).await;
    let db = node.sidecar("db").await;
    node.allow("web", "db", true);
    node.sync(&authority).await;
    let at = node.alloc("db").inbound[0].listen;
    let web = configs(&credentials(&authority, "web"));
    let unauthentic = [&[23, 3, 3, 0, 20][..], &[7; 20]].concat();
    for bytes in [&unauthentic[..], &[23, 3, 3, 0, 0], &[23, 3, 3, 255, 255], b"GET /", &[23, 3, 3, 0, 20, 1], &[]] {
        let mut client = connect(Arc::clone(&web.client), at).await;
        soon(client.read_u8()).await.expect("a status");
        let mut server = accept(&db).await;
        let (mut socket, _) = client.into_inner();
        socket.write_all(bytes).await.expect("sends");
        drop(socket);
        assert_reset(&mut server).await;
    }
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_record_that_fails_to_decrypt_is_answered_with_a_fatal_alert() {
    let authority = isolate();
    let mut node = TestNode::start(&authority).await;
    let _db = node.sidecar("db").await;
    node.allow("web", "db", true);
    node.sync(&authority).await;
    let at = node.alloc("db").inbound[0].listen;
    let mut client = connect(configs(&credentials(&authority, "web")).client, at).await;
    soon(client.read_u8()).await.expect("a status");
    client.get_mut().0.write_all(&[&[23, 3, 3, 0, 20][..], &[7; 20]].concat()).await.expect("sends");
    let error = soon(client.read_u8()).await.expect_err("the connection has failed");
    assert!(error.to_string().contains("BadRecordMac"), "{error}");
}
