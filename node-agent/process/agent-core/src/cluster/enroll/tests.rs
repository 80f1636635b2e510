//! Tests of enrollment, and a server of another cluster for the tests of other modules.

use super::failure::{JoinFailure, classify_contact_error};
use super::*;
use crate::fixtures::credentials;
use crate::node::data_dir::CertificateFiles;
use pki::Token;

fn join_config() -> JoinConfig {
    JoinConfig { name: "n1".to_owned(), servers: Vec::new(), token: None, secrets: pki::JoinSecrets::default() }
}

#[tokio::test(start_paused = true)]
async fn writing_the_trust_bundle_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let own = credentials(dir.path()).await;
    let file = dir.path().join("ca.pem");
    let before = std::fs::read_to_string(&file).unwrap();
    std::fs::remove_file(&file).unwrap();
    std::fs::create_dir(&file).unwrap();
    let roots_der = own.live.current().roots.iter().map(|root| root.to_vec()).collect();
    own.trust(TrustBundle { roots_der, renew_within: Duration::ZERO });
    let mut changes = own.trust_changes();
    let following = own.follow_trust_bundle();
    tokio::pin!(following);
    let early = tokio::time::timeout(TRUST_RETRY / 2, &mut following).await;
    assert!(early.is_err() && !changes.has_changed().unwrap(), "an unwritten bundle must not be acknowledged");
    std::fs::remove_dir(&file).unwrap();
    tokio::select! {
        () = &mut following => {}
        changed = changes.changed() => changed.unwrap(),
    }
    assert_eq!(std::fs::read_to_string(&file).unwrap(), before);
}

async fn refusal(token: &str) -> EnrollError {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(&dir.path().join("data")).unwrap();
    let mut config = join_config();
    config.servers = vec!["127.0.0.1:1".to_owned()];
    config.token = Some(token.to_owned());
    let Err(refused) = enroll(&config, &data, NodeId::from_random(1)).await else { panic!("joined with {token}") };
    assert!(!data.has_certificate());
    refused
}

#[tokio::test]
async fn a_node_with_an_expired_certificate_starts_and_reports_what_to_do() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(&dir.path().join("data")).unwrap();
    let ca = pki::CertificateAuthority::create().unwrap();
    let key = KeyAndRequest::generate().unwrap();
    let id = NodeId::from_random(1);
    let subject = pki::Subject::Agent(id);
    let settle = |validity| {
        let certificate = ca.sign(&key.request_pem, subject, validity).unwrap();
        let files = CertificateFiles { ca: ca.certificate_pem(), certificate, key: key.key_pem.clone() };
        data.write_certificate(&files).unwrap();
    };
    let config = join_config();
    settle(Duration::from_secs(60));
    let credentials = enroll(&config, &data, id).await.unwrap();
    assert!(credentials.channel(([127, 0, 0, 1], 1).into()).is_ok());
    settle(Duration::ZERO);
    tokio::time::sleep(Duration::from_millis(1100)).await;
    for token in [None, Some("invalid".to_owned())] {
        let config = JoinConfig { token, ..config.clone() };
        let refused = enroll(&config, &data, id).await.unwrap().channel(([127, 0, 0, 1], 1).into()).unwrap_err();
        assert!(matches!(refused, EnrollError::Expired), "{refused}");
        assert!(refused.to_string().contains("meshctl token create -role agent"));
    }
}

/// A server of another cluster that only performs the TLS handshake.
pub async fn foreign_server() -> (SocketAddr, pki::CertificateAuthority) {
    let ca = pki::CertificateAuthority::create().unwrap();
    let key = KeyAndRequest::generate().unwrap();
    let subject = pki::Subject::Server(model::ServerId(1));
    let certificate = ca.sign(&key.request_pem, subject, Duration::from_secs(60)).unwrap();
    let own = Credentials::from_pem(&ca.certificate_pem(), &certificate, &key.key_pem).unwrap();
    let tls = tokio_rustls::TlsAcceptor::from(own.server_config().unwrap());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let _ = tls.accept(tcp).await;
        }
    });
    (address, ca)
}

#[tokio::test]
async fn a_node_moves_to_the_cluster_of_its_token_if_the_servers_are_there() {
    let dir = tempfile::tempdir().unwrap();
    let own = credentials(dir.path()).await.live.current();
    let (server, ca) = foreign_server().await;
    let moves = async |digest: [u8; 32]| {
        let mut config = join_config();
        config.servers = vec![server.to_string()];
        config.token = Some(Token::create(digest, Role::Agent).unwrap().reveal());
        is_cluster_replaced(&config, &own).await
    };
    assert!(moves(pki::sha256(ca.certificate_der())).await);
    assert!(!moves(own.ca_digests()[0]).await, "the node's own CA");
    assert!(!moves([7; 32]).await, "no server presents the token's CA");
}

#[test]
fn the_server_of_the_session_is_asked_first() {
    let [a, b, c] = [1, 2, 3].map(|number: u8| SocketAddr::from(([10, 0, 0, number], 4647)));
    let status = |connected_to| SessionStatus { connected_to, servers: vec![a, b, c], ..SessionStatus::default() };
    assert_eq!(candidates(&status(Some(b))), [b, a, c]);
    assert_eq!(candidates(&status(None)), [a, b, c]);
}

#[test]
fn a_closed_connection_or_foreign_server_does_not_abort_the_join() {
    let address = SocketAddr::from(([10, 0, 0, 1], 4647));
    let hung_up = FirstContactError::Handshake { address, source: io::ErrorKind::UnexpectedEof.into() };
    assert!(matches!(classify_contact_error(hung_up), JoinFailure::Transient(_)));
    assert!(matches!(classify_contact_error(FirstContactError::UnknownCa { address }), JoinFailure::OtherCluster(_)));
}

#[tokio::test]
async fn bad_tokens_are_refused_before_any_contact() {
    assert!(matches!(refusal("secret").await, EnrollError::Token(_)));
    let server = Token::create([1; 32], Role::Server).unwrap().reveal();
    let refused = refusal(&server).await;
    assert!(matches!(refused, EnrollError::WrongRole { role: Role::Server }), "{refused}");
    assert!(refused.to_string().contains("--role agent"));
}
