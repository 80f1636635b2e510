//! Join tokens, and the certificates that authenticate servers and nodes.

use crate::fixtures::{agent, allocations, node_status, put_empty, refused, register, wait_for_voters};
use crate::support::{
    FakeAgent, channel, config, credentials_of, enrol, enrol_again, eventually, get, init, node, put, token,
};
use model::{Node, NodeId, Role};
use serde_json::json;
use server::{Mode, Server, TokenRequest};
use std::time::Duration;
use tonic::Code;
use wire::pb;
use wire::session::ServerMessage;

#[tokio::test]
async fn a_join_token_enforces_its_uses_and_ttl() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let address = server.rpc_address();
    let refusal = |result: Result<pki::Credentials, tonic::Status>| {
        let status = result.expect_err("the join should be refused");
        (status.code(), status.message().to_owned())
    };

    let once = token(&server, Role::Agent).await;
    let (code, reason) = refusal(enrol(address, &once, "n1\nforged line", None).await);
    assert!(code == Code::InvalidArgument && reason.contains("name"), "{reason}");
    enrol(address, &once, "n1", None).await.unwrap();
    let (code, reason) = refusal(enrol(address, &once, "n2", None).await);
    assert_eq!(code, Code::PermissionDenied);
    assert!(reason.contains("used up"), "{reason}");

    let brief = TokenRequest { role: Role::Agent, uses: 5, ttl: Some(Duration::from_millis(50)) };
    let brief = server.create_token(brief).await.unwrap();
    tokio::time::sleep(Duration::from_millis(60)).await;
    let (_, reason) = refusal(enrol(address, &brief, "n2", None).await);
    assert!(reason.contains("expired"), "{reason}");

    let unknown = pki::Token::create(pki::Token::parse(&once).unwrap().ca_digest, Role::Agent).unwrap();
    let (_, reason) = refusal(enrol(address, &unknown.reveal(), "n2", None).await);
    assert!(reason.contains("unknown"), "{reason}");

    let for_servers = token(&server, Role::Server).await;
    let (_, reason) = refusal(enrol(address, &for_servers, "n2", None).await);
    assert!(reason.contains("role server"), "{reason}");

    // The joining server reports the reason too, and leaves no files behind.
    let agent_token = token(&server, Role::Agent).await;
    let wrong = config(dir.path(), "s2", Mode::Join { servers: vec![address], token: agent_token });
    let error = Server::start(wrong, http_api::new).await.err().expect("an agent's token is not for servers");
    assert!(format!("{error:#}").contains("--role server"), "{error:#}");
    let spent = token(&server, Role::Server).await;
    let s2 = Server::start(
        config(dir.path(), "s2", Mode::Join { servers: vec![address], token: spent.clone() }),
        http_api::new,
    )
    .await;
    s2.unwrap().shutdown().await;
    let again = config(dir.path(), "s3", Mode::Join { servers: vec![address], token: spent });
    let error = Server::start(again, http_api::new).await.err().expect("the token is spent");
    assert!(format!("{error:#}").contains("used up"), "{error:#}");
    assert!(!dir.path().join("s3").exists());
    server.shutdown().await;
}

#[tokio::test]
async fn roles_are_checked_on_every_call() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let address = server.rpc_address();
    let (agent, id) = agent(&server, "n1").await;

    // An agent may neither send Raft messages nor propose commands.
    let mut servers = pb::servers_client::ServersClient::new(channel(address, &agent));
    let messages = tokio_stream::iter([pb::RaftMessage::default()]);
    assert_eq!(servers.raft(messages).await.unwrap_err().code(), Code::PermissionDenied);
    let propose = pb::ProposeRequest { envelope: Vec::new() };
    let error = servers.propose(propose.clone()).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied);
    assert!(error.message().contains("role agent"), "{}", error.message());
    let through = servers.tunnel(tokio_stream::iter([pb::TunnelPart::default()])).await.unwrap_err();
    assert_eq!(through.code(), Code::PermissionDenied);

    // Callers without a certificate may not either.
    let anonymous = pki::anonymous_client_config(&agent.roots[0]).unwrap();
    let anonymous = pki::channel(address, pki::SERVER_NAME, anonymous).unwrap();
    let mut servers = pb::servers_client::ServersClient::new(anonymous.clone());
    assert_eq!(servers.propose(propose.clone()).await.unwrap_err().code(), Code::Unauthenticated);
    let endless = pb::ProposeRequest { envelope: vec![0; pki::RPC_MESSAGE_BYTES_MAX] };
    assert_eq!(
        servers.propose(endless).await.unwrap_err().code(),
        Code::Unauthenticated,
        "nobody reads how long it is"
    );
    let mut agents = pb::agents_client::AgentsClient::new(anonymous);
    let nothing = tokio_stream::iter(Vec::<pb::AgentMessage>::new());
    assert_eq!(agents.session(nothing).await.unwrap_err().code(), Code::Unauthenticated);

    // A connection with a certificate from another CA is refused.
    let foreign = pki::CertificateAuthority::create().unwrap();
    let key = pki::KeyAndRequest::generate().unwrap();
    let subject = pki::Subject::Server(model::ServerId(1));
    let leaf = foreign.sign(&key.request_pem, subject, pki::VALIDITY_DEFAULT).unwrap();
    let mut posing = pki::Credentials::from_pem(&foreign.certificate_pem(), &leaf, &key.key_pem).unwrap();
    posing.roots = agent.roots.clone();
    let mut servers = pb::servers_client::ServersClient::new(channel(address, &posing));
    let error = servers.propose(propose).await.unwrap_err();
    assert!(matches!(error.code(), Code::Unavailable | Code::Unknown), "{error:?}");
    assert_eq!(
        (refused(&server, "wrong_role").await, refused(&server, "certificate_missing_or_expired").await),
        (3, 3)
    );
    assert!(refused(&server, "handshake_failed").await > 0);

    // An agent can only act for its own node, and no token gives it the id of a node that exists.
    let other = NodeId::from_random(1);
    let mut session = FakeAgent::open(address, &agent, node(other, "n1", 1)).await.unwrap();
    let refused = session.next().await.unwrap();
    assert!(matches!(&refused, ServerMessage::Refused { reason } if reason.contains("its own node")), "{refused:?}");
    let mut session = FakeAgent::open(address, &agent, node(id, "n1", 1)).await.unwrap();
    assert!(matches!(session.next().await, Some(ServerMessage::Welcome { .. })));
    let thief = enrol(address, &token(&server, Role::Agent).await, "n9", Some(id)).await.err().unwrap();
    assert_eq!(thief.code(), Code::AlreadyExists);

    // A restarted agent needs a newer epoch, and its session replaces the old one.
    let mut stale = FakeAgent::open(address, &agent, node(id, "n1", 1)).await.unwrap();
    assert!(matches!(stale.next().await, Some(ServerMessage::EpochTooLow { .. })));
    let mut newer = FakeAgent::open(address, &agent, node(id, "n1", 2)).await.unwrap();
    assert!(matches!(newer.next().await, Some(ServerMessage::Welcome { .. })));
    assert!(session.expect_end().await);
    assert_eq!(node_status(&server, id).await, "ready");

    // A copy of the machine does not replace it, though the epoch is newer; a node that has moved gets in.
    let at = |address: &str, epoch| Node { address: address.parse().unwrap(), ..node(id, "n1", epoch) };
    let mut copy = FakeAgent::open(address, &agent, at("127.0.0.2", 3)).await.unwrap();
    let refused = copy.next().await.unwrap();
    assert!(matches!(&refused, ServerMessage::Refused { reason } if reason.contains("127.0.0.1")), "{refused:?}");
    drop(newer);
    let mut newer = FakeAgent::open(address, &agent, at("127.0.0.2", 4)).await.unwrap();
    assert!(matches!(newer.next().await, Some(ServerMessage::Welcome { .. })));

    // A node whose agent lost its session gets a new certificate only with its former key.
    let again = async |former| enrol_again(address, &token(&server, Role::Agent).await, "n1", Some(id), former).await;
    assert_eq!(again(Some(&agent)).await.err().unwrap().code(), Code::AlreadyExists, "it is there");
    drop(newer);
    eventually("its agent is missed", || async { (node_status(&server, id).await != "ready").then_some(()) }).await;
    assert_eq!(again(None).await.err().unwrap().code(), Code::AlreadyExists);
    let agent = again(Some(&agent)).await.unwrap();
    assert_eq!(agent.identity().unwrap(), (Role::Agent, id.to_string()));

    // With that key it needs no token either, but nobody returns with the certificate alone or under another id.
    let back = async |id, former: &pki::Credentials| enrol_again(address, "", "n1", Some(id), Some(former)).await;
    assert_eq!(back(other, &agent).await.err().unwrap().code(), Code::PermissionDenied);
    let stolen = pki::Credentials::from_pem(
        &agent.ca_pem(),
        &pki::certificate_pem(&agent.leaf),
        &pki::KeyAndRequest::generate().unwrap().key_pem,
    );
    assert_eq!(back(id, &stolen.unwrap()).await.err().unwrap().code(), Code::PermissionDenied);
    let agent = back(id, &agent).await.unwrap();

    // The certificate of a revoked node is rejected, and no token gives the node a new one.
    let mut session = FakeAgent::open(address, &agent, node(id, "n1", 5)).await.unwrap();
    assert!(matches!(session.next().await, Some(ServerMessage::Welcome { .. })));
    assert_eq!(put_empty(&server, format!("/v1/mesh/node/{id}/bar")).await.status, 200);
    assert_eq!(node_status(&server, id).await, "down");
    assert!(session.expect_end().await);
    let mut agents = pb::agents_client::AgentsClient::new(channel(address, &agent));
    assert_eq!(agents.renew(pb::RenewRequest::default()).await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(again(Some(&agent)).await.err().unwrap().code(), Code::PermissionDenied);
    assert_eq!(back(id, &agent).await.err().unwrap().code(), Code::PermissionDenied);
    server.shutdown().await;
}

#[tokio::test]
async fn certificates_are_renewed_under_traffic_and_nothing_fails() {
    // Certificates expire by the real clock, and are renewed when at least 40 % of their life is left. That rest has to
    // outlast the stalls of a busy machine.
    const VALIDITY: Duration = Duration::from_secs(15);
    let dir = tempfile::tempdir().unwrap();
    let brief = |name: &str, mode| {
        let mut config = config(dir.path(), name, mode);
        config.certificate_validity = VALIDITY;
        // With the short heartbeats of the other tests, a stall of one second would end the session.
        config.timing = Default::default();
        config
    };

    // The certificate of this server, which has a cluster of its own, expires while the others are at work.
    let alone = Server::start(brief("t1", Mode::init()), http_api::new).await.unwrap();
    let mut resume = brief("t1", Mode::Resume);
    resume.rpc_bind = alone.rpc_address();
    resume.http_bind = alone.http_address();
    alone.shutdown().await;
    let before = credentials_of(dir.path(), "t1").leaf;

    let s1 = Server::start(brief("s1", Mode::init()), http_api::new).await.unwrap();
    let mut others = Vec::new();
    for name in ["s2", "s3"] {
        let token = token(&s1, Role::Server).await;
        let mode = Mode::Join { servers: vec![s1.rpc_address()], token };
        others.push(Server::start(brief(name, mode), http_api::new).await.unwrap());
    }
    wait_for_voters(&s1, 3).await;
    let (credentials, id) = agent(&s1, "n1").await;
    let live = pki::LiveCredentials::new(credentials).unwrap();
    let first = live.current();
    let mut session = FakeAgent::open(s1.rpc_address(), &live.current(), node(id, "n1", 1)).await.unwrap();
    assert!(matches!(session.next().await, Some(ServerMessage::Welcome { .. })));

    // Until all first certificates have expired, and each server has renewed twice: writes through followers, reads with
    // a quorum, and an agent that renews its certificate at every server.
    let mut seen: Vec<std::collections::BTreeSet<Vec<u8>>> = vec![Default::default(); 3];
    let deadline = tokio::time::Instant::now() + 6 * VALIDITY;
    let mut calls = 0;
    let mut renewals = 0;
    // TLS compares whole seconds.
    let is_first_valid =
        || pki::is_valid_at(&first.leaf, std::time::SystemTime::now() - Duration::from_secs(1)).unwrap();
    while is_first_valid() || renewals < 3 || seen.iter().any(|seen| seen.len() < 3) {
        assert!(tokio::time::Instant::now() < deadline, "a server does not renew its certificate");
        let written = put(&others[calls % 2], "/v1/mesh/tokens", &json!({ "Role": "agent", "TTL": "1s" })).await;
        assert_eq!(written.status, 200, "after {calls} calls: {}", written.body);
        assert_eq!(get(&others[calls % 2], "/v1/jobs").await.status, 200);
        calls += 1;
        if calls % 5 == 0 {
            let own = pki::KeyAndRequest::generate().unwrap();
            let server = [&s1, &others[0], &others[1]][renewals % 3].rpc_address();
            let mut agents = pb::agents_client::AgentsClient::new(channel(server, &live.current()));
            let reply = match agents.renew(pb::RenewRequest { csr_pem: own.request_pem }).await {
                // A stall can outlast the timeout for connecting. A real agent tries again, too.
                Err(status) if format!("{status:?}").contains("TimedOut") => continue,
                reply => reply.unwrap().into_inner(),
            };
            let ca = pki::certificate_pem(&live.current().roots[0]);
            let new = pki::Credentials::from_pem(&ca, &reply.certificate_pem, &own.key_pem).unwrap();
            assert_eq!(new.identity().unwrap(), (Role::Agent, id.to_string()));
            live.replace(new).unwrap();
            renewals += 1;
        }
        for (name, seen) in ["s1", "s2", "s3"].into_iter().zip(&mut seen) {
            seen.insert(credentials_of(dir.path(), name).leaf.to_vec());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let mut late = pb::agents_client::AgentsClient::new(channel(s1.rpc_address(), &first));
    assert!(late.renew(pb::RenewRequest::default()).await.is_err(), "an expired certificate opens nothing");
    assert!(refused(&s1, "handshake_failed").await > 0);
    // The session that was opened with the first certificate still works and receives changes.
    assert!(s1.is_leader());
    assert_eq!(node_status(&s1, id).await, "ready");
    register(&others[0]).await;
    session.expect(allocations).await;

    let mode = std::fs::metadata(dir.path().join("s1/server.pem")).unwrap();
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&mode.permissions()) & 0o777, 0o600);

    for server in others {
        server.shutdown().await;
    }
    s1.shutdown().await;

    // A single server that was stopped until its certificate expired signs itself a new one.
    let again = Server::start(resume, http_api::new).await.unwrap();
    assert_ne!(credentials_of(dir.path(), "t1").leaf, before);
    enrol(again.rpc_address(), &token(&again, Role::Agent).await, "n2", None).await.unwrap();
    again.shutdown().await;
}
