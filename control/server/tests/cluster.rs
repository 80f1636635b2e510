//! Tests complete servers in one process, with real Raft, real TLS on loopback, and simulated agents
//! that run nothing.

#![expect(clippy::unwrap_used, reason = "a test fails where it unwraps")]

mod acls;
mod audit_log;
mod config_entries;
mod joining;
mod logins;
mod mesh_rollout;
mod support;
mod traffic_figures;

use model::{ClientStatus, CsiController, CsiNode, CsiPlugin, Node, NodeId, Role};
use serde_json::{Value, json};
use server::{ClusterSecret, Mode, Server, ServerConfig, TokenRequest};
use std::collections::BTreeSet;
use std::time::Duration;
use support::{
    Events, FakeAgent, answer_tunnel, channel, config, credentials_of, enrol, enrol_again, eventually, get, init, join,
    node, put, raw, request, root_of, running, send_through_node, through_node, token, with_token,
};
use tokio::io::AsyncWriteExt;
use tonic::Code;
use wire::pb;
use wire::session::{AgentMessage, ServerMessage};

const JOB: &str = r#"
job "web" {
  datacenters = ["dc1"]
  group "app" {
    count = 2
    network {
      port "http" { to = 8080 }
    }
    service {
      name = "web"
      port = "http"
      provider = "nomad"
    }
    task "server" {
      driver = "raw_exec"
      config { command = "/bin/sleep" }
      resources {
        cpu = 100
        memory = 64
      }
    }
  }
}
"#;

async fn register(server: &Server) -> Value {
    let job = put(server, "/v1/jobs/parse", &json!({ "JobHCL": JOB, "Canonicalize": true })).await.json();
    put(server, "/v1/jobs", &json!({ "Job": job })).await.json()
}

async fn voters(server: &Server) -> Option<usize> {
    let reply = get(server, "/v1/operator/raft/configuration?stale").await;
    let servers = reply.json()["Servers"].as_array()?.clone();
    Some(servers.iter().filter(|server| server["Voter"] == true).count())
}

async fn three(dir: &std::path::Path) -> [Server; 3] {
    let s1 = init(dir).await;
    let s2 = join(dir, "s2", &s1).await;
    let s3 = join(dir, "s3", &s2).await;
    for server in [&s1, &s2, &s3] {
        eventually("three voters", || async { (voters(server).await? == 3).then_some(()) }).await;
    }
    [s1, s2, s3]
}

async fn agent(server: &Server, name: &str) -> (pki::Credentials, NodeId) {
    let id = NodeId::from_random(name.len() as u128 + 77);
    let credentials = enrol(server.rpc_address(), &token(server, Role::Agent).await, name, Some(id)).await.unwrap();
    (credentials, id)
}

fn allocations(message: ServerMessage) -> Option<(u64, Vec<model::Allocation>)> {
    match message {
        ServerMessage::Allocations { generation, allocs } if !allocs.is_empty() => Some((generation.0, allocs)),
        _ => None,
    }
}

async fn node_status(server: &Server, id: NodeId) -> String {
    get(server, &format!("/v1/node/{id}")).await.json()["Status"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_blocking_query_for_one_node_or_job_ignores_other_changes() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let mut sessions = Vec::new();
    for name in ["one", "other"] {
        let (credentials, id) = agent(&server, name).await;
        let address = std::net::Ipv4Addr::new(10, 0, 0, name.len() as u8).into();
        let node = model::Node { address, ..node(id, name, 1) };
        let mut session = FakeAgent::open(server.rpc_address(), &credentials, node).await.unwrap();
        let text = session.next().await.unwrap();
        assert!(matches!(text, ServerMessage::Welcome { .. }), "{text:?}");
        sessions.push((session, id));
    }
    let close = async |id: NodeId| {
        let body = json!({ "Eligibility": "ineligible" });
        put(&server, &format!("/v1/node/{id}/eligibility"), &body).await.json();
    };
    let (one, other) = (sessions[0].1, sessions[1].1);
    let index = get(&server, &format!("/v1/node/{one}")).await.json()["ModifyIndex"].as_u64().unwrap();
    let path = format!("/v1/node/{one}?index={index}&wait=60s");
    let (seen, ()) = tokio::join!(get(&server, &path), async {
        close(other).await;
        close(one).await;
    });
    assert_eq!(seen.json()["SchedulingEligibility"], "ineligible");

    register(&server).await;
    let other_job = JOB.replace("\"web\"", "\"other\"");
    let other_job = put(&server, "/v1/jobs/parse", &json!({ "JobHCL": other_job, "Canonicalize": true })).await.json();
    let other_job = json!({ "Job": other_job });
    let follow = async {
        let mut index = "0".to_owned();
        loop {
            let job = get(&server, &format!("/v1/job/web?index={index}&wait=60s")).await;
            if job.json()["Stop"] == true {
                return;
            }
            job.header("x-nomad-index").unwrap().clone_into(&mut index);
        }
    };
    // Registering another job does not change this job's index.
    eventually("its index stays", || async {
        let index = async || get(&server, "/v1/job/web").await.header("x-nomad-index").map(str::to_owned);
        let before = index().await;
        put(&server, "/v1/jobs", &other_job).await.json();
        (index().await == before).then_some(())
    })
    .await;
    let stop = async { request(&server, "DELETE", "/v1/job/web", "", "localhost").await.json() };
    tokio::time::timeout(support::TIMEOUT, async { tokio::join!(follow, stop) })
        .await
        .expect("the agent is told to stop it");
    server.shutdown().await;
}

#[tokio::test]
async fn a_cluster_of_three_places_work_and_survives_its_leader() {
    let dir = tempfile::tempdir().unwrap();
    let [leader, follower, third] = three(dir.path()).await;
    assert!(leader.is_leader());

    // A follower accepts the job. Without nodes, its evaluation waits for capacity.
    let registered = register(&follower).await;
    let eval = registered["EvalID"].as_str().unwrap().to_owned();
    eventually("the evaluation waits for capacity", || async {
        let eval = get(&third, &format!("/v1/evaluation/{eval}")).await.json();
        (eval["BlockedEval"] != "" && eval["FailedTGAllocs"]["app"].is_object()).then_some(())
    })
    .await;

    // An agent that contacts a follower is redirected to the leader, which sends the allocations.
    let (credentials, id) = agent(&follower, "n1").await;
    let mut session = FakeAgent::open(follower.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    let received = session.next().await.unwrap();
    assert_eq!(received, ServerMessage::NotLeader { leader: Some(leader.rpc_address()) });
    let mut session = FakeAgent::open(leader.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    let welcome = session.next().await.unwrap();
    assert!(matches!(&welcome, ServerMessage::Welcome { servers, .. } if servers.len() == 3), "{welcome:?}");
    let (generation, allocs) = session.expect(|message| allocations(message).filter(|(_, a)| a.len() == 2)).await;
    assert!(allocs.iter().all(|alloc| alloc.node_id == id && alloc.client == ClientStatus::Pending));

    // The agent's reports are visible on every server, and its instances are routed.
    session.send(AgentMessage::Allocs(allocs.iter().map(|alloc| running(alloc.id)).collect())).await;
    eventually("both run, as a follower shows it", || async {
        let summary = get(&third, "/v1/job/web/summary").await.json();
        (summary["Summary"]["app"]["Running"] == 2).then_some(())
    })
    .await;
    let has_job_metrics =
        async |path: &str| get(&third, path).await.json()["Gauges"].to_string().contains("job_summary.running");
    assert!(!has_job_metrics("/v1/metrics").await && has_job_metrics("/v1/metrics?jobs=true").await);
    let routed = session.expect(|message| match message {
        ServerMessage::Routing(routing) => {
            routing.services.values().find(|service| service.instances.len() == 2).cloned()
        }
        _ => None,
    });
    assert_eq!(routed.await.name, "web");
    let instances = get(&follower, "/v1/service/web").await.json();
    assert_eq!(instances.as_array().unwrap().len(), 2);
    let listed = async |filter: &str| get(&follower, &format!("/v1/services?filter={filter}")).await.json();
    let stub = json!({ "ServiceName": "web", "Tags": [], "MeshStatus": "passing" });
    let web = json!([{ "Namespace": "default", "Services": [stub] }]);
    assert_eq!(listed("ServiceName==web").await, web);
    assert_eq!(listed("ServiceName!=web").await, json!([{ "Namespace": "default", "Services": [] }]));
    assert_eq!(listed("ServiceName!=web&namespace=*").await, json!([]));
    let chosen = async |server, key: char| get(server, &format!("/v1/service/web?choose=1|{key}")).await.json();
    let mut choices = Vec::new();
    for key in 'a'..='p' {
        let choice = chosen(&follower, key).await;
        assert_eq!((choice.as_array().unwrap().len(), &choice), (1, &chosen(&third, key).await));
        choices.push(choice);
    }
    assert!(choices.iter().any(|choice| *choice != choices[0]), "the key counts for nothing");
    assert_eq!(get(&follower, "/v1/service/web?choose=1").await.status, 400);

    // Any server can get data that only the node has from its agent.
    let mut session =
        FakeAgent::open_at_level(model::features::BASELINE, leader.rpc_address(), &credentials, node(id, "n1", 2))
            .await
            .unwrap();
    let alloc_id = allocs[0].id;
    let path = format!("/v1/client/fs/logs/{alloc_id}?task=server&type=stdout&plain=true");
    let (reply, ()) = tokio::join!(get(&follower, &path), async {
        let opened = session.expect(|message| match message {
            ServerMessage::OpenTunnel { id } => Some(id),
            _ => None,
        });
        let echo = async |request: axum::extract::Request| format!("the node was asked for {}", request.uri());
        let router = axum::Router::new().fallback(echo);
        answer_tunnel(leader.rpc_address(), &credentials, opened.await, router).await;
    });
    assert_eq!(
        (reply.status, reply.body.ends_with(&format!("the node was asked for {path}"))),
        (200, true),
        "{}",
        reply.body
    );

    // After the leader stops, the next write succeeds, and the new leader sends the agent its allocations.
    leader.shutdown().await;
    assert!(session.expect_end().await);
    let again = put(&follower, "/v1/mesh/tokens", &json!({ "Role": "agent" })).await;
    assert!(again.json()["Token"].as_str().unwrap().starts_with("mesh1."));
    let new_leader = if follower.is_leader() { &follower } else { &third };
    let mut session = FakeAgent::open(new_leader.rpc_address(), &credentials, node(id, "n1", 3)).await.unwrap();
    let (newer, allocs) = session.expect(allocations).await;
    assert!(newer > generation && allocs.len() == 2);
    assert_eq!(node_status(&follower, id).await, "ready");

    // A node without a session is disconnected first, and down only later. Then its allocations are lost.
    drop(session);
    eventually("the node is suspect", || async { (node_status(&follower, id).await == "disconnected").then_some(()) })
        .await;
    let body = get(&follower, &format!("/v1/node/{id}")).await.json();
    let text = "its agent has no session; no peer can tell whether it answers";
    assert_eq!((body["MeshStatus"].as_str(), body["StatusDescription"].as_str()), (Some("suspect"), Some(text)));
    let stubs = get(&follower, "/v1/job/web/allocations").await.json();
    assert!(stubs.as_array().unwrap().iter().all(|stub| stub["ClientStatus"] == "running"), "{stubs}");
    eventually("the node is down", || async { (node_status(&follower, id).await == "down").then_some(()) }).await;
    eventually("its allocations are lost", || async {
        let stubs = get(&third, "/v1/job/web/allocations").await.json();
        stubs.as_array()?.iter().all(|stub| stub["ClientStatus"] == "lost").then_some(())
    })
    .await;
    follower.shutdown().await;
    third.shutdown().await;
}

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

/// Number of connections and calls refused for this reason.
async fn refused(server: &Server, reason: &str) -> u64 {
    let metrics = get(server, "/v1/metrics?format=prometheus").await.body;
    let name = format!("meshctl_rpc_refused_total{{reason=\"{reason}\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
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
    assert!(matches!(stale.next().await, Some(ServerMessage::Refused { .. })));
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
async fn idle_connections_do_not_block_others() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let limits = std::fs::read_to_string("/proc/self/limits").unwrap();
    let files: Vec<&str> =
        limits.lines().find(|line| line.starts_with("Max open files")).unwrap().split_whitespace().collect();
    assert_eq!(files[3], files[4], "the soft limit is the hard one");

    let token = token(&server, Role::Agent).await;
    let mut silent = Vec::new();
    for _ in 0..300 {
        silent.push(tokio::net::TcpStream::connect(server.rpc_address()).await.unwrap());
    }
    // Connections above the limit per address are closed at once. When the others time out, new ones are accepted
    // again.
    let mut received = 0;
    for connection in &silent {
        let closed = tokio::time::timeout(Duration::from_millis(20), connection.readable()).await.is_ok();
        received += usize::from(closed);
    }
    assert!((200..300).contains(&received), "{received}");
    assert_eq!(refused(&server, "too_many_handshakes").await, received as u64);
    let ca = pki::Token::parse(&token).unwrap().ca_digest;
    let is_let_in = || async { pki::fetch_ca(server.rpc_address(), ca).await.ok() };
    eventually("connections are accepted again", is_let_in).await;
    assert!(refused(&server, "handshake_too_slow").await > 0);
    eventually("an agent joins", || async { enrol(server.rpc_address(), &token, "n1", None).await.ok() }).await;
    server.shutdown().await;
}

/// Anonymous clients at hundreds of addresses start handshakes, send single bytes, and never finish.
#[tokio::test]
async fn ten_thousand_half_open_handshakes_harm_nobody() {
    const ANONYMOUS_CLIENTS: u32 = 10_000;
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let address = server.rpc_address();
    let (credentials, id) = agent(&server, "n1").await;
    let mut session = FakeAgent::open(address, &credentials, node(id, "n1", 1)).await.unwrap();
    assert!(matches!(session.next().await, Some(ServerMessage::Welcome { .. })));
    let mut anonymous = Vec::new();
    for number in 0..ANONYMOUS_CLIENTS {
        let from = std::net::Ipv4Addr::from(0x7f01_0000 + number % 500);
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((from, 0).into()).unwrap();
        let mut tcp = socket.connect(address).await.unwrap();
        // The header of a TLS record that is longer than what is sent.
        let _ = tcp.write_all(&[0x16, 3, 1, 2, 0]).await;
        anonymous.push(tcp);
        if number % 1000 == 999 {
            for slow in &mut anonymous[number as usize - 500..] {
                let _ = slow.write_all(&[1]).await;
            }
            // Agents with a token can still join.
            let token = token(&server, Role::Agent).await;
            enrol(address, &token, &format!("n{number}"), None).await.unwrap();
        }
    }
    let turned_away = refused(&server, "too_many_handshakes").await + refused(&server, "handshake_too_slow").await;
    assert!(turned_away > u64::from(ANONYMOUS_CLIENTS) / 2, "{turned_away}");
    assert_eq!(node_status(&server, id).await, "ready");
    register(&server).await;
    session.expect(allocations).await;
    server.shutdown().await;
}

#[tokio::test]
async fn a_server_resumes_from_its_data_directory_and_rejects_unusable_ones() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    register(&server).await;
    let (rpc, http) = (server.rpc_address(), server.http_address());

    let refused = |config| async {
        let error = Server::start(config, http_api::new).await.err().expect("the start should be refused");
        format!("{error:#}")
    };
    let mut taken = config(dir.path(), "s2", Mode::init());
    taken.rpc_bind = rpc;
    let error = refused(taken).await;
    assert!(error.contains("rpc_bind") && !dir.path().join("s2").exists(), "{error}");
    server.shutdown().await;

    let error = refused(config(dir.path(), "s1", Mode::init())).await;
    assert!(error.contains("data_dir") && error.contains("s1"), "{error}");
    let error = refused(config(dir.path(), "s2", Mode::Resume)).await;
    assert!(error.contains("data_dir") && error.contains("meshctl server init"), "{error}");
    let mut open = config(dir.path(), "s2", Mode::init());
    open.http_bind = Some("0.0.0.0:0".parse().unwrap());
    let error = refused(open).await;
    assert!(error.contains("http_bind") && error.contains("remote clients require TLS"), "{error}");
    let mut lost = config(dir.path(), "s2", Mode::init());
    lost.rpc_bind = "0.0.0.0:0".parse().unwrap();
    assert!(refused(lost).await.contains("rpc_advertise"));
    let garbled = Mode::Join { servers: vec![rpc], token: "mesh1.%%%".to_owned() };
    assert!(refused(config(dir.path(), "s2", garbled)).await.contains("token"));

    let mut resume = config(dir.path(), "s1", Mode::Resume);
    (resume.rpc_bind, resume.http_bind) = (rpc, http);
    let server = Server::start(resume.clone(), http_api::new).await.unwrap();
    assert_eq!(get(&server, "/v1/job/web").await.json()["ID"], "web");
    token(&server, Role::Agent).await;
    server.shutdown().await;

    std::fs::write(dir.path().join("s1/format"), "meshctl server 9").unwrap();
    let error = refused(resume).await;
    assert!(error.contains("meshctl server 9"), "{error}");
}

#[tokio::test]
async fn http_follows_nomads_conventions() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let check = |reply: support::Reply, status: u16, text: &str| {
        assert_eq!(reply.status, status, "{}", reply.body);
        assert!(reply.body.contains(text), "{}", reply.body);
        assert!(reply.header("content-type").unwrap().starts_with("text/plain"));
    };
    check(get(&server, "/v1/nonsense").await, 404, "no such route");
    assert_eq!(get(&server, "/v1/acl/auth-methods").await.json(), json!([]));
    check(put(&server, "/v1/acl/auth-method", &json!({})).await, 400, "invalid auth method");
    check(put(&server, "/v1/acl/token/onetime", &json!({})).await, 400, "ACL support disabled");
    check(put(&server, "/v1/deployment/unblock/1", &json!({})).await, 404, "deployment not found");
    let gone = delete(&server, "/v1/connect/intentions/exact?source=web&destination=db").await;
    assert_eq!((gone.status, gone.body.trim()), (200, "true"), "as in Consul");
    assert_eq!(get(&server, "/v1/acl/policy/self").await.json(), json!([]));
    check(put(&server, "/v1/job/web/dispatch", &json!({})).await, 404, "job not found");
    check(get(&server, "/v1/job/web").await, 404, "job not found");
    check(get(&server, "/v1/allocation/00000000-0000-0000-0000-000000000000").await, 404, "alloc not found");
    check(put(&server, "/v1/jobs", &json!({})).await, 400, "Job must be specified");
    check(
        put(&server, "/v1/jobs", &json!({ "Job": { "ID": "x", "Periodic": { "Spec": "* * * * *" } } })).await,
        400,
        "periodic",
    );
    check(put(&server, "/v1/jobs", &json!({ "Job": { "ID": "x", "Stop": true } })).await, 400, "Job.TaskGroups");
    check(get(&server, "/v1/jobs?region=eu").await, 500, "No path to region");
    check(request(&server, "PUT", "/v1/jobs", "{", "127.0.0.1").await, 400, "JSON");
    check(request(&server, "PATCH", "/v1/jobs", "", "127.0.0.1").await, 405, "Invalid method");
    check(request(&server, "GET", "/v1/jobs", "", "evil.example").await, 403, "localhost");
    check(put(&server, "/v1/mesh/tokens", &json!({ "Role": "king" })).await, 400, "expected server, agent or region");
    check(put(&server, "/v1/agent/force-leave?node=s1", &json!({})).await, 400, "raft remove-peer");
    check(put(&server, "/v1/jobs/parse", &json!({ "JobHCL": "job \"x\" {" })).await, 400, "job:");
    let named = JOB.replace("name = \"web\"", "name = \"web-${NOMAD_NAMESPACE}\"");
    let parsed = put(&server, "/v1/jobs/parse?namespace=dev", &json!({ "JobHCL": named })).await.json();
    assert_eq!(parsed["TaskGroups"][0]["Services"][0]["Name"], "web-dev", "{parsed}");
    assert_eq!((&parsed["Region"], &parsed["Priority"]), (&Value::Null, &Value::Null), "the job file has none");
    assert_eq!(request(&server, "PUT", "/v1/jobs", &"x".repeat(2 << 20), "127.0.0.1").await.status, 413);

    let empty = get(&server, "/v1/jobs?pretty").await;
    assert_eq!(empty.json(), json!([]));
    assert_eq!(empty.header("x-nomad-index"), Some("1"));
    assert_eq!(empty.header("x-nomad-knownleader"), Some("true"));
    assert_eq!(empty.header("x-nomad-lastcontact"), Some("0"));
    let leader = get(&server, "/v1/status/leader").await.json();
    assert_eq!(leader, json!(server.rpc_address().to_string()));
    assert_eq!(get(&server, "/v1/agent/members").await.json()["Members"][0]["Status"], "alive");

    // A blocking query returns when something changes, and not before.
    let (listed, ()) = tokio::join!(get(&server, "/v1/jobs?index=1&wait=10s"), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        register(&server).await;
    });
    assert_eq!(listed.json()[0]["ID"], "web");
    let index: u64 = listed.header("x-nomad-index").unwrap().parse().unwrap();
    let started = tokio::time::Instant::now();
    get(&server, "/v1/vars?index=1&wait=300ms").await.json();
    assert!(started.elapsed() >= Duration::from_millis(300));
    // An index above the current one is answered at once. A client may have it from before the cluster was
    // restored to an older state, and would wait in vain.
    let ahead = format!("/v1/jobs?index={}&wait=60s", index + 1000);
    tokio::time::timeout(support::TIMEOUT, get(&server, &ahead)).await.expect("an answer at once").json();
    assert_eq!(get(&server, "/v1/jobs?prefix=nope").await.json(), json!([]));

    // As in Go, field names are not case-sensitive, and null counts as missing.
    let server_ref = &server;
    let search =
        |path: &'static str, body: Value| async move { put(server_ref, path, &body).await.json()["Matches"].clone() };
    assert_eq!(
        search("/v1/search", json!({ "prefix": "we", "CONTEXT": "jobs", "Other": null })).await,
        json!({ "jobs": ["web"] })
    );
    assert_eq!(search("/v1/search", json!({ "Prefix": "eb", "Context": "jobs" })).await, json!({ "jobs": [] }));
    put(&server, "/v1/var/shop/db", &json!({ "Items": { "user": "root" } })).await.json();
    for (context, prefix, found) in [("vars", "shop/", "shop/db"), ("namespaces", "def", "default")] {
        let matches = search("/v1/search", json!({ "Prefix": prefix, "Context": context })).await;
        assert_eq!(matches, json!({ context: [found] }));
    }
    let found = search("/v1/search/fuzzy", json!({ "Text": "SLEEP", "Context": "jobs" })).await;
    assert_eq!(found["commands"][0], json!({ "ID": "/bin/sleep", "Scope": ["default", "web", "app", "server"] }));
    let eval = get(&server, "/v1/evaluations").await.json()[0]["ID"].as_str().unwrap().to_owned();
    assert_eq!(search("/v1/search", json!({ "Prefix": eval[..11], "Context": "all" })).await["evals"], json!([eval]));
    // The job's evaluation, and the blocked one that waits for capacity.
    eventually("both are counted", || async {
        (get(&server, "/v1/evaluations/count").await.json()["Count"] == 2).then_some(())
    })
    .await;
    let version = get(&server, "/v1/job/web/versions").await.json()["Versions"][0].clone();
    for pointer in ["CreateIndex", "ModifyIndex", "JobModifyIndex", "Status", "StatusDescription"] {
        assert!(!version[pointer].is_null(), "Go's clients read through {pointer}");
    }
    let listed = get(&server, "/v1/jobs/statuses").await.json();
    assert_eq!((&listed[0]["ID"], &listed[0]["GroupCountSum"]), (&json!("web"), &json!(2)), "{listed}");
    let others = json!({ "Jobs": [{ "id": "other", "namespace": "default" }] });
    assert_eq!(put(&server, "/v1/jobs/statuses", &others).await.json(), json!([]));
    assert_eq!(put(&server, "/v1/jobs/statuses?filter=ID%3D%3Dnone", &json!({})).await.json(), json!([]));
    check(get(&server, "/v1/job/web/submission?version=0").await, 404, "job source not found");
    let job = put(&server, "/v1/jobs/parse", &json!({ "JobHCL": JOB, "Variables": "other = 1" })).await.json();
    let source = json!({ "Source": JOB, "Format": "hcl2", "VariableFlags": null });
    put(&server, "/v1/jobs", &json!({ "Job": job, "Submission": source })).await.json();
    assert_eq!(get(&server, "/v1/job/web/submission").await.json()["Source"], JOB);
    let revert = json!({ "JobVersion": 0, "EnforcePriorVersion": 77 });
    check(put(&server, "/v1/job/web/revert", &revert).await, 400, "enforcing version 77");
    let stale_index = json!({ "Job": { "ID": "web" }, "EnforceIndex": true, "JobModifyIndex": 1 });
    assert!(matches!(put(&server, "/v1/jobs", &stale_index).await.status, 400 | 409));

    let stopped = request(&server, "DELETE", "/v1/job/web?purge=true", "", "localhost").await.json();
    assert!(stopped["EvalID"].is_string());
    eventually("the purged job is gone", || async { (get(&server, "/v1/job/web").await.status == 404).then_some(()) })
        .await;
    server.shutdown().await;
}

#[tokio::test]
async fn the_request_size_limit_is_per_server_whoever_leads() {
    let dir = tempfile::tempdir().unwrap();
    let leader = init(dir.path()).await;
    let mode = Mode::Join { servers: vec![leader.rpc_address()], token: token(&leader, Role::Server).await };
    let roomy = ServerConfig { request_bytes_max: 4 << 20, ..config(dir.path(), "s2", mode) };
    let follower = Server::start(roomy, http_api::new).await.unwrap();
    // Five values of 480 KiB each.
    let value = "A".repeat(640 << 10);
    let set = |number| json!({ "KV": { "Verb": "set", "Key": format!("k{number}"), "Value": value } });
    let steps = json!((0..5).map(set).collect::<Vec<_>>());
    // The second request does not say how long it is.
    let chunk = format!("{:x}\r\n{steps}\r\n0\r\n\r\n", steps.to_string().len());
    for (host, body) in [("127.0.0.1", steps.to_string()), ("127.0.0.1\r\nTransfer-Encoding: chunked", chunk)] {
        let refused = request(&leader, "PUT", "/v1/txn", &body, host).await;
        assert_eq!(refused.status, 413);
        assert!(refused.body.contains("`http_max_req_len`"), "{}", refused.body);
    }
    let accepted = put(&follower, "/v1/txn", &steps).await;
    assert_eq!(accepted.status, 200, "{}", accepted.body);
    assert_eq!(get(&leader, "/v1/kv/k4?raw").await.body.len(), 480 << 10);
    tokio::join!(follower.shutdown(), leader.shutdown());

    let endless = ServerConfig { request_bytes_max: 1 << 30, ..config(dir.path(), "s3", Mode::init()) };
    let error = Server::start(endless, http_api::new).await.err().unwrap().to_string();
    assert!(error.contains("http_max_req_len must be from"), "{error}");
}

#[tokio::test]
async fn a_plan_accounts_for_scaled_counts() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let text = JOB.replace("count = 2", "scaling {\nmin = 1\nmax = 5\n}");
    let parsed = put(&server, "/v1/jobs/parse", &json!({ "JobHCL": text })).await.json();
    let job = json!({ "Job": parsed, "Diff": true });
    put(&server, "/v1/jobs", &job).await.json();
    let policy = get(&server, "/v1/scaling/policies").await.json()[0]["ID"].as_str().unwrap().to_owned();
    let search = json!({ "Prefix": policy[..8], "Context": "scaling_policy" });
    let found = put(&server, "/v1/search", &search).await.json()["Matches"].clone();
    assert_eq!(found, json!({ "scaling_policy": [policy] }));
    put(&server, "/v1/job/web/scale", &json!({ "Count": 4, "Target": { "Group": "app" } })).await.json();
    let planned = put(&server, "/v1/job/web/plan", &job).await.json();
    assert_eq!(planned["Diff"]["Type"], "None", "{planned}");
    put(&server, "/v1/jobs", &job).await.json();
    assert_eq!(get(&server, "/v1/job/web").await.json()["TaskGroups"][0]["Count"], 4);
    server.shutdown().await;
}

#[tokio::test]
async fn a_filter_may_ask_for_what_lists_leave_out() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let (credentials, id) = agent(&server, "one").await;
    let mut described = node(id, "one", 1);
    described.attributes.insert("os.name".to_owned(), "debian".to_owned());
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, described).await.unwrap();
    session.next().await.unwrap();
    let task = json!({ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" } });
    for (id, team) in [("web", "shop"), ("db", "data")] {
        // As in Go, field names are not case-sensitive.
        let job = json!({ "id": id, "meta": { "team": team }, "taskGroups": [{ "name": "g", "tasks": [task] }] });
        put(&server, "/v1/jobs", &json!({ "job": job })).await.json();
    }
    let rows = async |path: &str| get(&server, path).await.json().as_array().unwrap().clone();
    for (filter, expect) in [("Meta.team==shop", "web"), ("Meta.team!=shop", "db")] {
        let found = rows(&format!("/v1/jobs?filter={filter}")).await;
        assert!(found.len() == 1 && found[0]["ID"] == expect && found[0]["Meta"].is_null(), "{filter}: {found:?}");
    }
    assert_eq!(rows("/v1/jobs?meta=true&prefix=web").await[0]["Meta"], json!({ "team": "shop" }));
    let attribute = "Attributes%5B%22kernel.name%22%5D";
    assert_eq!(rows(&format!("/v1/nodes?filter={attribute}!=linux")).await, Vec::<Value>::new());
    let found = rows(&format!("/v1/nodes?os=true&filter={attribute}==linux")).await;
    assert_eq!(found[0]["Attributes"], json!({ "os.name": "debian" }));
    server.shutdown().await;
}

#[tokio::test]
async fn certificates_are_renewed_under_traffic_and_nothing_fails() {
    const VALIDITY: Duration = Duration::from_secs(3);
    let dir = tempfile::tempdir().unwrap();
    let brief = |name: &str, mode| {
        let mut config = config(dir.path(), name, mode);
        config.certificate_validity = VALIDITY;
        config
    };
    let s1 = Server::start(brief("s1", Mode::init()), http_api::new).await.unwrap();
    let mut others = Vec::new();
    for name in ["s2", "s3"] {
        let token = token(&s1, Role::Server).await;
        let mode = Mode::Join { servers: vec![s1.rpc_address()], token };
        others.push(Server::start(brief(name, mode), http_api::new).await.unwrap());
    }
    eventually("three voters", || async { (voters(&s1).await? == 3).then_some(()) }).await;
    let (credentials, id) = agent(&s1, "n1").await;
    let live = pki::LiveCredentials::new(credentials).unwrap();
    let first = live.current();
    let mut session = FakeAgent::open(s1.rpc_address(), &live.current(), node(id, "n1", 1)).await.unwrap();
    assert!(matches!(session.next().await, Some(ServerMessage::Welcome { .. })));

    // For three validity periods: writes through followers, reads with a quorum, and an agent that renews
    // its certificate at every server.
    let mut seen: Vec<std::collections::BTreeSet<Vec<u8>>> = vec![Default::default(); 3];
    let until = tokio::time::Instant::now() + 3 * VALIDITY;
    let (mut calls, mut renewals) = (0, 0);
    while tokio::time::Instant::now() < until {
        let written = put(&others[calls % 2], "/v1/mesh/tokens", &json!({ "Role": "agent", "TTL": "1s" })).await;
        assert_eq!(written.status, 200, "after {calls} calls: {}", written.body);
        assert_eq!(get(&others[calls % 2], "/v1/jobs").await.status, 200);
        calls += 1;
        if pki::renew_at(&live.current().leaf, 0.0).unwrap() <= std::time::SystemTime::now() {
            let own = pki::KeyAndRequest::generate().unwrap();
            let server = [&s1, &others[0], &others[1]][renewals % 3].rpc_address();
            let mut agents = pb::agents_client::AgentsClient::new(channel(server, &live.current()));
            let reply = agents.renew(pb::RenewRequest { csr_pem: own.request_pem }).await.unwrap().into_inner();
            let ca = pki::certificate_pem(&live.current().roots[0]);
            let new = pki::Credentials::from_pem(&ca, &reply.certificate_pem, &own.key_pem).unwrap();
            assert_eq!(new.identity().unwrap(), (Role::Agent, id.to_string()));
            live.replace(new).unwrap();
            renewals += 1;
        }
        for (name, seen) in ["s1", "s2", "s3"].into_iter().zip(&mut seen) {
            seen.insert(credentials_of(dir.path(), name).leaf.to_vec());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let certificates: Vec<usize> = seen.iter().map(|seen| seen.len()).collect();
    println!(
        "{calls} writes and as many reads, {renewals} renewals of the agent, certificates of servers: {certificates:?}"
    );
    assert!(renewals >= 3 && certificates.iter().all(|count| *count >= 4), "{renewals} {certificates:?}");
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

    // A single server that was stopped until its certificate expired signs itself a new one.
    let alone = Server::start(brief("t1", Mode::init()), http_api::new).await.unwrap();
    let (rpc, http) = (alone.rpc_address(), alone.http_address());
    alone.shutdown().await;
    let before = credentials_of(dir.path(), "t1").leaf;
    for server in others {
        server.shutdown().await;
    }
    s1.shutdown().await;
    tokio::time::sleep(VALIDITY + Duration::from_millis(1100)).await;
    let mut resume = brief("t1", Mode::Resume);
    (resume.rpc_bind, resume.http_bind) = (rpc, http);
    let again = Server::start(resume, http_api::new).await.unwrap();
    assert_ne!(credentials_of(dir.path(), "t1").leaf, before);
    enrol(rpc, &token(&again, Role::Agent).await, "n2", None).await.unwrap();
    again.shutdown().await;
}

async fn delete(server: &Server, path: &str) -> support::Reply {
    request(server, "DELETE", path, "", "127.0.0.1").await
}

#[tokio::test]
async fn leadership_is_handed_over_and_servers_are_removed_without_a_failed_write() {
    let dir = tempfile::tempdir().unwrap();
    let [s1, s2, s3] = three(dir.path()).await;
    let transfer = |to: String| put_empty(&s3, format!("/v1/operator/raft/transfer-leadership{to}"));
    assert!(transfer("?id=99".to_owned()).await.body.contains("no voter"));
    assert!(transfer("?address=10.9.9.9:1".to_owned()).await.body.contains("not found in the Raft configuration"));
    assert!(delete(&s2, "/v1/operator/raft/peer").await.body.contains("?id"));
    assert_eq!(delete(&s2, "/v1/operator/raft/peer?id=99").await.status, 404);

    // Leadership is transferred ten times during writes through a follower. No write fails or takes long.
    let (mut writes, mut longest) = (0, Duration::ZERO);
    let (done, mut is_done) = tokio::sync::watch::channel(false);
    let (moved, ()) = tokio::join!(
        async {
            let mut moved = 0;
            for round in 0..10 {
                let to = [&s2, &s1][round % 2].id();
                let reply = transfer(format!("?id={to}")).await;
                assert_eq!(reply.status, 200, "{}", reply.body);
                eventually("it leads", || async { [&s2, &s1][round % 2].is_leader().then_some(()) }).await;
                moved += 1;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            done.send_replace(true);
            moved
        },
        async {
            while !*is_done.borrow_and_update() {
                let started = tokio::time::Instant::now();
                let reply = put(&s3, "/v1/mesh/tokens", &json!({ "Role": "agent", "TTL": "1s" })).await;
                assert_eq!(reply.status, 200, "{}", reply.body);
                (writes, longest) = (writes + 1, longest.max(started.elapsed()));
            }
        }
    );
    println!("{moved} hand-overs during {writes} writes, the longest took {longest:?}");
    assert!(writes >= 10 && longest < Duration::from_secs(3), "{writes} {longest:?}");

    // A leader that is removed transfers leadership first, then stops, and is refused when it returns.
    assert!(s1.is_leader());
    let gone = s1.rpc_address();
    let reply = delete(&s1, &format!("/v1/operator/raft/peer?address={gone}")).await;
    assert_eq!(reply.status, 200, "{}", reply.body);
    eventually("two voters", || async { (voters(&s2).await? == 2).then_some(()) }).await;
    let received = tokio::time::timeout(Duration::from_secs(10), s1.removed()).await.expect("the event arrives");
    assert!(received.contains("was removed") && received.contains("meshctl token create -role server"), "{received}");
    let http = s1.http_address();
    s1.shutdown().await;
    let mut back = config(dir.path(), "s1", Mode::Resume);
    (back.rpc_bind, back.http_bind) = (gone, http);
    let s1 = Server::start(back, http_api::new).await.unwrap();
    tokio::time::timeout(Duration::from_secs(10), s1.removed()).await.expect("the event arrives again");
    s1.shutdown().await;
    assert_eq!(voters(&s2).await, Some(2));

    // The last server cannot be removed. A leader that stops cleanly causes no wait for an election.
    let (leader, other) = if s2.is_leader() { (s2, s3) } else { (s3, s2) };
    let reply = put(&other, "/v1/mesh/tokens", &json!({ "Role": "agent" })).await;
    assert_eq!(reply.status, 200);
    let reply = delete(&other, &format!("/v1/operator/raft/peer?id={}", other.id())).await;
    assert_eq!(reply.status, 200, "{}", reply.body);
    let reply = delete(&leader, &format!("/v1/operator/raft/peer?id={}", leader.id())).await;
    assert!(reply.status == 400 && reply.body.contains("no other voter is reachable"), "{}", reply.body);
    register(&leader).await;
    other.shutdown().await;
    leader.shutdown().await;
}

#[tokio::test]
async fn a_cluster_grows_from_one_server_to_five_and_back_under_writes() {
    let dir = tempfile::tempdir().unwrap();
    let first = init(dir.path()).await;
    eventually("the cluster knows of keys", || async {
        (raw(&first, "PUT", "/v1/kv/begin", b"").await.0 == 200).then_some(())
    })
    .await;
    let (done, mut is_done) = tokio::sync::watch::channel(false);
    let change = async {
        let mut others = Vec::new();
        for count in [3, 5] {
            while others.len() + 1 < count {
                others.push(join(dir.path(), &format!("s{}", others.len() + 2), &first).await);
            }
            eventually("all vote", || async { (voters(&first).await? == count).then_some(()) }).await;
        }
        // Each time, the server to be removed is made the leader first.
        while !others.is_empty() {
            let goes = others.remove(0);
            if !goes.is_leader() {
                let transfer = format!("/v1/operator/raft/transfer-leadership?id={}", goes.id());
                let reply = put_empty(&first, transfer).await;
                assert_eq!(reply.status, 200, "{}", reply.body);
            }
            eventually("it leads", || async { goes.is_leader().then_some(()) }).await;
            let reply = delete(&first, &format!("/v1/operator/raft/peer?id={}", goes.id())).await;
            assert_eq!(reply.status, 200, "{}", reply.body);
            goes.shutdown().await;
        }
        done.send_replace(true);
    };
    let write = async {
        let mut written = 0_u32;
        while !*is_done.borrow_and_update() {
            let (status, body) = raw(&first, "PUT", &format!("/v1/kv/n/{written}"), &written.to_be_bytes()).await;
            assert_eq!(status, 200, "write {written}: {}", String::from_utf8_lossy(&body));
            written += 1;
        }
        written
    };
    let ((), written) = tokio::join!(change, write);
    assert_eq!(voters(&first).await, Some(1));
    assert!(written > 50, "{written} writes are no load");
    let kept = get(&first, "/v1/kv/n/?keys").await.json();
    assert_eq!(kept.as_array().map(Vec::len), Some(written as usize));
    first.shutdown().await;
}

#[tokio::test]
async fn of_two_servers_either_can_be_removed_though_both_have_to_agree() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..4 {
        let dir = dir.path().join(round.to_string());
        let s1 = init(&dir).await;
        let s2 = join(&dir, "s2", &s1).await;
        eventually("two voters", || async { (voters(&s1).await? == 2).then_some(()) }).await;
        // The removed server is the leader in every other round. The request goes to it in the first two
        // rounds, and to the other server after that.
        let (goes, stays) = if round % 2 == 0 { (&s1, &s2) } else { (&s2, &s1) };
        let request = if round < 2 { goes } else { stays };
        let reply = delete(request, &format!("/v1/operator/raft/peer?id={}", goes.id())).await;
        assert_eq!(reply.status, 200, "round {round}: {}", reply.body);
        tokio::time::timeout(Duration::from_secs(10), goes.removed()).await.expect("the event arrives");
        register(stays).await;
        assert_eq!(voters(stays).await, Some(1));
        s1.shutdown().await;
        s2.shutdown().await;
    }
}

async fn put_empty(server: &Server, path: String) -> support::Reply {
    put(server, &path, &json!({})).await
}

#[tokio::test]
async fn a_leader_that_is_busy_with_everything_else_keeps_leading() {
    let dir = tempfile::tempdir().unwrap();
    let servers = three(dir.path()).await;
    // This thread runs all that the servers do for others.
    std::thread::sleep(Duration::from_secs(2));
    assert!(servers[0].is_leader(), "the other streams got nothing");
    for server in servers {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn a_leader_that_stops_cleanly_hands_over() {
    let dir = tempfile::tempdir().unwrap();
    let [leader, second, third] = three(dir.path()).await;
    let (gap, ()) = tokio::join!(
        async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let mut longest = Duration::ZERO;
            for _ in 0..40 {
                let started = tokio::time::Instant::now();
                let reply = put(&second, "/v1/mesh/tokens", &json!({ "Role": "agent", "TTL": "1s" })).await;
                assert_eq!(reply.status, 200, "{}", reply.body);
                longest = longest.max(started.elapsed());
            }
            longest
        },
        leader.shutdown()
    );
    println!("the longest write across a clean stop took {gap:?}");
    assert!(second.is_leader() || third.is_leader());
    second.shutdown().await;
    third.shutdown().await;
}

#[tokio::test]
async fn a_snapshot_restore_reaches_all_servers_watchers_and_agents() {
    let dir = tempfile::tempdir().unwrap();
    let [leader, follower, third] = three(dir.path()).await;
    let (credentials, id) = agent(&leader, "n1").await;
    let mut session = FakeAgent::open(leader.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    register(&follower).await;
    let (_, allocs) = session.expect(|message| allocations(message).filter(|(_, a)| a.len() == 2)).await;
    session.send(AgentMessage::Allocs(allocs.iter().map(|alloc| running(alloc.id)).collect())).await;
    eventually("both run", || async {
        let summary = get(&follower, "/v1/job/web/summary").await.json();
        (summary["Summary"]["app"]["Running"] == 2).then_some(())
    })
    .await;

    let (status, file) = raw(&follower, "GET", "/v1/operator/snapshot", b"").await;
    assert_eq!(status, 200);
    let again = get(&follower, "/v1/operator/snapshot").await;
    assert!(again.header("Digest").is_some_and(|digest| digest.starts_with("sha-256=")), "{}", again.head);
    let mut state = Vec::new();
    let meta = server::read_snapshot(&file[..], |chunk| std::io::Write::write_all(&mut state, &chunk)).unwrap();
    let image = wire::snapshot::decode(&state).unwrap();
    assert_eq!((meta.rows["Jobs"], meta.rows["Allocations"], image.jobs.len()), (1, 2, 1));

    // Changes after the snapshot, which the restore must undo.
    request(&leader, "DELETE", "/v1/job/web?purge=true", "", "localhost").await.json();
    eventually("what is to stop gets no more clients", || async {
        (get(&third, "/v1/service/web").await.json() == json!([])).then_some(())
    })
    .await;
    let late = JOB.replace("\"web\"", "\"late\"");
    let late = put(&leader, "/v1/jobs/parse", &json!({ "JobHCL": late, "Canonicalize": true })).await.json();
    put(&leader, "/v1/jobs", &json!({ "Job": late })).await.json();
    let (before, allocs) = session.expect(|m| allocations(m).filter(|(_, a)| a.iter().any(is_recent))).await;
    let stopped =
        |alloc: &model::Allocation| model::AllocUpdate { client: ClientStatus::Complete, ..running(alloc.id) };
    let webs = allocs.iter().filter(|alloc| !is_recent(alloc)).map(stopped).collect();
    session.send(AgentMessage::Allocs(webs)).await;
    eventually("the job is gone", || async { (get(&third, "/v1/job/web").await.status == 404).then_some(()) }).await;

    let mut damaged = file.clone();
    damaged[file.len() / 2] ^= 1;
    for wrong in [&damaged[..], b"PK\x03\x04", &file[..file.len() - 1]] {
        let (status, reason) = raw(&follower, "PUT", "/v1/operator/snapshot", wrong).await;
        assert_eq!(status, 400, "{}", String::from_utf8_lossy(&reason));
    }

    let index = get(&third, "/v1/jobs").await.header("x-nomad-index").unwrap().parse::<u64>().unwrap();
    let mut events = Events::open(&third, "topic=Job").await;
    let path = format!("/v1/jobs?index={index}&wait=10s");
    let (watched, (status, reply)) =
        tokio::join!(get(&third, &path), raw(&follower, "PUT", "/v1/operator/snapshot", &file));
    assert_eq!(status, 200, "{}", String::from_utf8_lossy(&reply));
    assert!(watched.header("x-nomad-index").unwrap().parse::<u64>().unwrap() > index);
    for server in [&leader, &follower, &third] {
        eventually("the snapshot's jobs and no others", || async {
            let jobs = get(server, "/v1/jobs").await.json();
            (jobs.as_array()?.len() == 1 && jobs[0]["ID"] == "web").then_some(())
        })
        .await;
        assert_eq!(voters(server).await, Some(3));
    }
    let mut last = None;
    while let Some(line) = events.next().await {
        last = Some(line);
    }
    assert!(last.unwrap()["Error"].as_str().unwrap().contains("restored"));
    // A client that resumes learns that it has missed something. Nomad's clients expect a stream even so.
    let gone = get(&third, &format!("/v1/event/stream?after={index}")).await;
    assert!(gone.status == 410 && gone.body.contains("resubscribe"), "{} {}", gone.status, gone.body);
    for query in ["after=".to_owned(), format!("index={index}")] {
        assert!(Events::open(&third, &query).await.begins().await > index, "{query}");
    }

    // After the restore, the agent must open a new session, and gets the snapshot's allocations with a
    // newer generation.
    assert!(session.expect_end().await);
    let mut session = FakeAgent::open(leader.rpc_address(), &credentials, node(id, "n1", 2)).await.unwrap();
    let (after, allocs) = session.expect(|m| allocations(m).filter(|(_, a)| a.len() == 2)).await;
    assert!(after > before && !allocs.iter().any(is_recent), "{before} {after}");
    for server in [follower, third, leader] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn another_cluster_restores_secrets_with_the_key_they_were_sealed_with_or_says_what_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let old = init(dir.path()).await;
    let variable = json!({ "Path": "db", "Items": { "password": "secret" } });
    assert_eq!(put(&old, "/v1/var/db", &variable).await.status, 200);
    let (_, file) = raw(&old, "GET", "/v1/operator/snapshot", b"").await;
    old.shutdown().await;

    let anonymous = Server::start(config(dir.path(), "stranger", Mode::init()), http_api::new).await.unwrap();
    let (status, reason) = raw(&anonymous, "PUT", "/v1/operator/snapshot", &file).await;
    let reason = String::from_utf8_lossy(&reason);
    assert!(status == 400 && reason.contains("-seal-key") && reason.contains("-force"), "{reason}");
    assert_eq!(raw(&anonymous, "PUT", "/v1/operator/snapshot?force=true", &file).await.0, 200);
    anonymous.shutdown().await;

    let key = std::fs::read(dir.path().join("s1/seal.key")).unwrap();
    let seal_key = Some(server::SealKey::from_bytes(&key).unwrap());
    let successor = server::ServerConfig { seal_key, ..config(dir.path(), "heir", Mode::init()) };
    let successor = Server::start(successor, http_api::new).await.unwrap();
    assert_eq!(raw(&successor, "PUT", "/v1/operator/snapshot", &file).await.0, 200);
    assert_eq!(get(&successor, "/v1/var/db").await.json()["Items"]["password"], "secret");
    successor.shutdown().await;
}

/// A snapshot taken at this release's feature level.
async fn newest_snapshot(server: &Server) -> Vec<u8> {
    eventually("the newest feature level", || async {
        let (_, file) = raw(server, "GET", "/v1/operator/snapshot", b"").await;
        let meta = server::read_snapshot(&file[..], |_| Ok(())).unwrap();
        (meta.feature_level == model::FEATURE_LEVEL).then_some(file)
    })
    .await
}

async fn joined(server: &Server, number: u8, epoch: u64) -> FakeAgent {
    let (id, name) = (NodeId::from_random(number.into()), format!("n{number}"));
    let credentials = enrol(server.rpc_address(), &token(server, Role::Agent).await, &name, Some(id)).await.unwrap();
    let node = model::Node { address: [127, 0, 0, number].into(), ..node(id, &name, epoch) };
    FakeAgent::open(server.rpc_address(), &credentials, node).await.unwrap()
}

#[tokio::test]
async fn nodes_of_a_lost_cluster_keep_what_they_run_in_the_one_that_its_state_is_restored_into() {
    let dir = tempfile::tempdir().unwrap();
    let old = init(dir.path()).await;
    let mut first = joined(&old, 1, 1).await;
    register(&old).await;
    let of_two = |message| allocations(message).filter(|(_, allocs)| allocs.len() == 2);
    let ids = |allocs: Vec<model::Allocation>| allocs.iter().map(|alloc| alloc.id).collect::<BTreeSet<_>>();
    let before = ids(first.expect(of_two).await.1);
    let _second = joined(&old, 2, 1).await;
    let file = newest_snapshot(&old).await;
    old.shutdown().await;

    for comes in [true, false] {
        let successor =
            Server::start(config(dir.path(), &format!("heir-{comes}"), Mode::init()), http_api::new).await.unwrap();
        newest_snapshot(&successor).await;
        assert_eq!(raw(&successor, "PUT", "/v1/operator/snapshot?force=true", &file).await.0, 200);
        let mut second = joined(&successor, 2, 2).await;
        eventually("all jobs are evaluated", || async {
            let evals = get(&successor, "/v1/evaluations").await.json();
            let is_done = |eval: &Value| eval["Status"] == "complete";
            evals.as_array().filter(|evals| !evals.is_empty() && evals.iter().all(is_done)).map(drop)
        })
        .await;
        let of_job = get(&successor, "/v1/job/web/allocations").await.json();
        assert_eq!(of_job.as_array().unwrap().len(), 2, "nothing is replaced: {of_job}");
        if comes {
            let mut first = joined(&successor, 1, 2).await;
            assert_eq!(ids(first.expect(of_two).await.1), before);
        } else {
            let given_up = put(&successor, "/v1/mesh/nodes/give-up", &json!({})).await.json();
            assert_eq!(given_up["NodeIDs"], json!([NodeId::from_random(1).to_string()]));
            assert!(ids(second.expect(of_two).await.1).is_disjoint(&before));
        }
        successor.shutdown().await;
    }
}

fn is_recent(alloc: &model::Allocation) -> bool {
    alloc.job.id.name() == "late"
}

#[tokio::test]
async fn events_are_streamed_in_order_filtered_and_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let mut all = Events::open(&server, "").await;
    let mut evals = Events::open(&server, "topic=Evaluation:web&topic=Node").await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    register(&server).await;
    let kind = |topic: &str, kind: &str, key: &str| (topic.to_owned(), kind.to_owned(), key.to_owned());
    let (first, events) = all.batch().await;
    assert!(events.contains(&kind("Job", "JobRegistered", "web")), "{events:?}");
    assert!(
        events.iter().any(|(topic, kind, _)| (topic.as_str(), kind.as_str()) == ("Evaluation", "EvaluationUpdated"))
    );
    let (index, events) = evals.batch().await;
    assert!(index == first && events.iter().all(|(topic, _, _)| topic == "Evaluation"), "{index} {events:?}");

    // With a node, the stream has its registration, the plan and the agent's reports, each with the index
    // of its command.
    let (credentials, id) = agent(&server, "n1").await;
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    let (_, allocs) = session.expect(|message| allocations(message).filter(|(_, a)| a.len() == 2)).await;
    session.send(AgentMessage::Allocs(allocs.iter().map(|alloc| running(alloc.id)).collect())).await;
    let (mut seen, mut indices) = (Vec::new(), vec![first]);
    while !seen
        .iter()
        .any(|(topic, kind, _): &(String, String, String)| topic == "Service" && kind == "ServiceRegistration")
        || !seen.iter().any(|(_, kind, _)| kind == "AllocationUpdated")
    {
        let (index, events) = all.batch().await;
        assert!(indices.last() < Some(&index));
        indices.push(index);
        seen.extend(events);
    }
    assert!(seen.contains(&kind("Node", "NodeRegistration", &id.to_string())), "{seen:?}");
    assert_eq!(seen.iter().filter(|(_, kind, _)| kind == "PlanResult").count(), 2, "{seen:?}");
    let alloc = allocs[0].id.to_string();
    assert!(seen.contains(&kind("Allocation", "AllocationUpdated", &alloc)), "{seen:?}");

    // A stream that starts at an older index repeats the same events.
    let mut again = Events::open(&server, &format!("index={first}")).await;
    for index in &indices {
        assert_eq!(again.batch().await.0, *index);
    }
    let mut resumed = Events::open(&server, &format!("after={first}")).await;
    assert_eq!((resumed.begins().await, resumed.batch().await.0), (first, indices[1]));
    assert_eq!(get(&server, "/v1/event/stream?after=1000000").await.status, 410, "that was another cluster");
    let wrong = get(&server, "/v1/event/stream?topic=Jobs").await;
    assert!(wrong.status == 400 && wrong.body.contains("Allocation"), "{}", wrong.body);

    // The same as gRPC, at the same port.
    let mut client = followers(&server).await;
    let request =
        |topic: &str, after| pb::FollowRequest { topics: vec![topic.to_owned()], after, ..Default::default() };
    let mut received = client.follow(request("Allocation", Some(first))).await.unwrap().into_inner();
    let begins = received.message().await.unwrap().unwrap();
    assert_eq!((begins.index, begins.events.len()), (first, 0));
    let plan = received.message().await.unwrap().unwrap();
    assert_eq!((plan.events.len(), plan.events[0].r#type.as_str()), (2, "PlanResult"));
    let placed: Value = serde_json::from_str(&plan.events[0].payload).unwrap();
    assert_eq!(placed["Allocation"]["ID"], plan.events[0].key.as_str());
    let refused =
        async |client: &mut Followers, request: pb::FollowRequest| client.follow(request).await.unwrap_err().code();
    assert_eq!(refused(&mut client, request("Node", Some(1_000_000))).await, tonic::Code::OutOfRange);
    assert_eq!(refused(&mut client, request("Jobs", None)).await, tonic::Code::InvalidArgument);
    server.shutdown().await;
    while all.next().await.is_some() {}
    while let Ok(Some(_)) = received.message().await {}
}

/// A client of the gRPC service at the HTTP port.
type Followers = pb::events_client::EventsClient<tonic::transport::Channel>;

async fn followers(server: &Server) -> Followers {
    Followers::connect(format!("http://{}", server.http_address().unwrap())).await.unwrap()
}

fn forming(
    dir: &std::path::Path,
    name: &str,
    port: u16,
    ports: &[u16],
    secret: &ClusterSecret,
) -> server::ServerConfig {
    let at = |port: u16| std::net::SocketAddr::from(([127, 0, 0, 1], port));
    let Mode::Init { alloc_range, vip_range } = Mode::init() else { unreachable!("it is the mode of init") };
    let mut config = config(dir, name, Mode::Form { expect: 3, alloc_range, vip_range });
    config.retry_join = ports.iter().map(|port| at(*port).to_string()).collect();
    config.rpc_bind = at(port);
    config.cluster_secret = Some(secret.clone());
    config
}

/// Ports that were free a moment ago. Servers that form a cluster must know their ports before they
/// listen.
fn free_ports<const N: usize>() -> [u16; N] {
    let listeners = [(); N].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.map(|listener| listener.local_addr().unwrap().port())
}

#[tokio::test]
async fn servers_form_a_cluster_by_themselves_and_later_ones_join_it() {
    let dir = tempfile::tempdir().unwrap();
    let ports: [u16; 5] = free_ports();
    let secret = ClusterSecret::generate().unwrap();
    // All servers are configured with the address of only one, and learn of the others from it.
    let start = |name: &'static str, at: usize| {
        Server::start(forming(dir.path(), name, ports[at], &ports[..1], &secret), http_api::new)
    };
    let (s1, s2, s3) = tokio::join!(start("s1", 0), start("s2", 1), start("s3", 2));
    let (s1, s2, s3) = (s1.unwrap(), s2.unwrap(), s3.unwrap());
    assert_eq!(s1.id().0, 1, "the first by name founds");
    for server in [&s1, &s2, &s3] {
        eventually("three voters", || async { (voters(server).await? == 3).then_some(()) }).await;
    }

    // A later server joins the existing cluster. One without the secret cannot join.
    let s4 = start("s4", 3).await.unwrap();
    eventually("the fourth belongs", || async {
        let servers = get(&s1, "/v1/operator/raft/configuration").await.json()["Servers"].as_array()?.len();
        (servers == 4).then_some(())
    })
    .await;
    let anonymous = forming(dir.path(), "s5", ports[4], &ports[..3], &ClusterSecret::generate().unwrap());
    let waits = tokio::time::timeout(Duration::from_secs(3), Server::start(anonymous, http_api::new)).await;
    assert!(waits.is_err(), "it must not get in, nor found a cluster of its own");

    // The same configuration also restarts a server.
    s4.shutdown().await;
    let s4 = start("s4", 3).await.unwrap();
    register(&s4).await;

    // A server that was removed while it ran does not undo that by its next start, but returns after a while.
    let was = s4.id();
    assert_eq!(delete(&s1, &format!("/v1/operator/raft/peer?id={was}")).await.status, 200);
    tokio::time::timeout(Duration::from_secs(10), s4.removed()).await.expect("the event arrives");
    s4.shutdown().await;
    assert!(tokio::time::timeout(Duration::from_secs(3), start("s4", 3)).await.is_err(), "it stays out");
    let mut patient = forming(dir.path(), "s4", ports[3], &ports[..1], &secret);
    patient.timing.stay_out = Duration::ZERO;
    let s4 = Server::start(patient, http_api::new).await.unwrap();
    assert!(s4.id() > was, "it is a new server");
    register(&s4).await;
    for server in [s4, s3, s2, s1] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn a_lock_is_held_until_its_session_releases_it_or_expires() {
    let dir = tempfile::tempdir().unwrap();
    let [leader, follower, third] = three(dir.path()).await;
    eventually("the cluster knows of sessions", || async {
        (put(&follower, "/v1/session/create", &json!({ "TTL": "10s" })).await.status == 200).then_some(())
    })
    .await;
    let open = async |server, body: serde_json::Value| {
        let opened = put(server, "/v1/session/create", &body).await.json();
        opened["ID"].as_str().expect("an id").to_owned()
    };
    let silent = open(&follower, json!({ "Name": "silent", "TTL": "10s", "LockDelay": "1s" })).await;
    let next = open(&leader, json!({ "Name": "next" })).await;
    let take =
        async |server, id: &str| raw(server, "PUT", &format!("/v1/kv/leader?acquire={id}"), b"me").await.1 == b"true";
    let taken_at = std::time::Instant::now();
    assert!(take(&third, &silent).await);
    assert!(!take(&leader, &next).await);
    let entry = get(&third, "/v1/kv/leader").await.json();
    assert_eq!((&entry[0]["Session"], &entry[0]["LockIndex"]), (&json!(silent), &json!(1)));
    assert_eq!(put(&third, &format!("/v1/session/renew/{next}"), &json!({})).await.json()[0]["Name"], "next");

    // The session is not renewed, so it ends after twice its TTL. Its key becomes free one second later.
    tokio::time::sleep(Duration::from_secs(15)).await;
    eventually("the silent session's key is free", || async { take(&follower, &next).await.then_some(()) }).await;
    assert!(taken_at.elapsed() >= Duration::from_secs(20), "it ended before its time");
    let (status, text) = raw(&third, "PUT", &format!("/v1/kv/leader?acquire={silent}"), b"me").await;
    assert_eq!((status, text.starts_with(b"invalid session")), (500, true));
    assert_eq!(put(&third, &format!("/v1/session/renew/{silent}"), &json!({})).await.status, 404);
    assert_eq!(raw(&third, "PUT", &format!("/v1/kv/leader?release={next}"), b"").await.1, b"true");
    assert_eq!(put(&third, &format!("/v1/session/destroy/{next}"), &json!({})).await.body, "true");
    assert_eq!(get(&leader, "/v1/session/list").await.json(), json!([]));
    assert_eq!(raw(&leader, "PUT", "/v1/kv/leader?acquire=x", b"").await.0, 400);
}

#[tokio::test]
async fn keys_and_variables_are_kept_compared_and_watched_on_every_server() {
    let dir = tempfile::tempdir().unwrap();
    let [leader, follower, third] = three(dir.path()).await;
    eventually("the cluster knows of keys", || async {
        (raw(&follower, "PUT", "/v1/kv/app/a", b"one").await.0 == 200).then_some(())
    })
    .await;
    assert_eq!(raw(&third, "GET", "/v1/kv/app/a?raw", b"").await, (200, b"one".to_vec()));
    let entry = get(&third, "/v1/kv/app/a").await;
    let index = entry.json()[0]["ModifyIndex"].as_u64().unwrap();
    assert_eq!(entry.header("X-Consul-Index").unwrap(), index.to_string());
    assert_eq!(entry.json()[0]["Value"], "b25l");
    let nothing = get(&third, "/v1/kv/nothing").await;
    assert_eq!((nothing.status, nothing.header("X-Nomad-KnownLeader")), (404, entry.header("X-Nomad-KnownLeader")));
    assert_eq!(raw(&follower, "PUT", "/v1/kv/app/a?cas=0", b"two").await.1, b"false");
    assert_eq!(raw(&follower, "PUT", &format!("/v1/kv/app/a?cas={index}"), b"two").await.1, b"true");

    // A blocking query for one key is not woken by changes of another.
    let index = get(&third, "/v1/kv/app/a").await.json()[0]["ModifyIndex"].as_u64().unwrap();
    let path = format!("/v1/kv/app/a?index={index}&wait=10s");
    let began = std::time::Instant::now();
    let (answer, ()) = tokio::join!(get(&third, &path), async {
        raw(&leader, "PUT", "/v1/kv/other", b"x").await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        raw(&leader, "PUT", "/v1/kv/app/a", b"three").await;
    });
    assert!(began.elapsed() >= Duration::from_millis(300), "it was woken by another key");
    assert_eq!(answer.json()[0]["Value"], "dGhyZWU=");
    raw(&leader, "PUT", "/v1/kv/app/b/c", b"").await;
    assert_eq!(get(&follower, "/v1/kv/app/?keys&separator=/").await.json(), json!(["app/a", "app/b/"]));
    assert_eq!(raw(&leader, "DELETE", "/v1/kv/app/?recurse", b"").await.1, b"true");
    assert_eq!(raw(&third, "GET", "/v1/kv/app/?keys", b"").await.0, 404);

    let body = json!({ "Items": { "user": "root", "password": "s3cret-of-nobody" } });
    let set = put(&follower, "/v1/var/nomad/jobs/web?cas=0", &body).await.json();
    assert_eq!(set["Items"]["password"], "s3cret-of-nobody");
    let conflict = put(&leader, "/v1/var/nomad/jobs/web?cas=0", &body).await;
    assert_eq!(conflict.status, 409, "{}", conflict.body);
    assert!(put(&leader, "/v1/var/nomad/other", &body).await.body.contains("reserved"));
    let listed = get(&third, "/v1/vars?prefix=nomad/").await;
    assert_eq!(listed.json()[0]["Path"], "nomad/jobs/web");
    assert!(!listed.body.contains("s3cret"), "a list shows no items");
    let (status, snapshot) = raw(&third, "GET", "/v1/operator/snapshot", b"").await;
    let shows = snapshot.windows(6).any(|part| part == b"s3cret");
    assert!(status == 200 && !shows, "a snapshot holds no items in the clear");
    // A blocking query for one variable is not woken by changes of another.
    let path = format!("/v1/var/nomad/jobs/web?index={}&wait=60s", set["ModifyIndex"]);
    let newer = json!({ "Items": { "user": "toor" } });
    let (seen, ()) = tokio::join!(get(&third, &path), async {
        put(&leader, "/v1/var/other", &body).await.json();
        put(&leader, "/v1/var/nomad/jobs/web", &newer).await.json();
    });
    assert_eq!(seen.json()["Items"]["user"], "toor");
    let deleted = request(&leader, "DELETE", "/v1/var/nomad/jobs/web", "", "localhost").await;
    assert!(deleted.status == 204 && deleted.header("X-Nomad-Index").is_some(), "{}", deleted.head);
    let gone = get(&third, "/v1/var/nomad/jobs/web").await;
    assert!(gone.status == 404 && gone.header("X-Nomad-Index").is_some(), "{}", gone.head);

    // Only one client at a time can hold a variable's lock, whichever server it asks.
    let ask = async |server, operation: &str, id: &Value| {
        let body = json!({ "Items": null, "Lock": { "ID": id, "TTL": "10s" } });
        put(server, &format!("/v1/var/leader?lock-{operation}"), &body).await
    };
    let (nobody, mine) = (json!(""), ask(&follower, "acquire", &json!("")).await.json()["Lock"]["ID"].clone());
    assert_eq!(ask(&third, "acquire", &nobody).await.status, 409);
    assert_eq!(ask(&third, "renew", &nobody).await.status, 409);
    assert_eq!(put(&third, "/v1/var/leader", &newer).await.status, 409);
    assert_eq!(raw(&third, "DELETE", "/v1/var/leader", b"").await.0, 409);
    let lock = "nomad/variables/default/leader";
    assert_eq!(raw(&third, "DELETE", &format!("/v1/kv/{lock}"), b"").await.0, 403);
    let free = json!([{ "KV": { "Verb": "delete-tree", "Key": lock } }]);
    assert_eq!(put(&third, "/v1/txn", &free).await.status, 403);
    let held = json!({ "Items": { "at": "follower" }, "Lock": { "ID": mine } });
    assert_eq!(put(&third, "/v1/var/leader", &held).await.json()["Lock"]["ID"], mine);
    assert_eq!(ask(&third, "renew", &mine).await.json()["Lock"]["TTL"], "10s");
    assert_eq!(ask(&leader, "release", &mine).await.json()["Lock"], Value::Null);
    assert_eq!(ask(&leader, "release", &mine).await.status, 409);
    assert_eq!(ask(&third, "acquire", &nobody).await.json()["Items"]["at"], "follower");
    for server in [third, follower, leader] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn agents_look_up_keys_and_only_their_own_jobs_variables() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    eventually("keys", || async { (raw(&server, "PUT", "/v1/kv/k", b"v").await.0 == 200).then_some(()) }).await;
    for path in ["nomad/jobs/web", "nomad/jobs/other"] {
        put(&server, &format!("/v1/var/{path}"), &json!({ "Items": { "a": "b" } })).await.json();
    }
    let (credentials, id) = agent(&server, "n1").await;
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    register(&server).await;
    let (_, allocs) = session.expect(|message| allocations(message).filter(|(_, a)| a.len() == 2)).await;
    let mut client = pb::agents_client::AgentsClient::new(channel(server.rpc_address(), &credentials));
    let alloc_id = allocs[0].id.0.as_bytes().to_vec();
    let variable = |path: &str, alloc_id: Vec<u8>| {
        let what = pb::watch_request::What::Variable(pb::VariablePath { path: path.to_owned(), alloc_id });
        pb::WatchRequest { what: Some(what), ..Default::default() }
    };
    let own = client.watch(variable("nomad/jobs/web", alloc_id.clone())).await.unwrap().into_inner();
    assert_eq!((own.found, own.entries[0].value.as_slice()), (true, b"b".as_slice()));
    let listed = |prefix: &str| {
        let request = pb::VariablePath { path: prefix.to_owned(), alloc_id: alloc_id.clone() };
        pb::WatchRequest { what: Some(pb::watch_request::What::Variables(request)), ..Default::default() }
    };
    let paths = |reply: pb::WatchReply| reply.entries.into_iter().map(|entry| entry.key).collect::<Vec<_>>();
    let readable = client.watch(listed("")).await.unwrap().into_inner();
    assert_eq!((readable.found, paths(readable)), (true, vec!["nomad/jobs/web".to_owned()]), "and no other job's");
    assert!(paths(client.watch(listed("nomad/jobs/web/")).await.unwrap().into_inner()).is_empty());
    for (path, alloc) in [("nomad/jobs/other", alloc_id.clone()), ("nomad/jobs/web", vec![7; 16])] {
        let refused = client.watch(variable(path, alloc)).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{path}");
    }
    let key = |index, wait_ms| {
        let what = pb::watch_request::What::Key("k".to_owned());
        pb::WatchRequest { index, wait_ms, what: Some(what), ..Default::default() }
    };
    let first = client.watch(key(0, 0)).await.unwrap().into_inner();
    let (second, _) = tokio::join!(client.watch(key(first.index, 10_000)), raw(&server, "PUT", "/v1/kv/k", b"w"));
    let second = second.unwrap().into_inner();
    assert_eq!(second.entries[0].value, b"w");

    // A request that is waiting when its node is revoked gets no more data.
    let (third, ()) = tokio::join!(client.watch(key(second.index, 10_000)), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(put_empty(&server, format!("/v1/mesh/node/{id}/bar")).await.status, 200);
        raw(&server, "PUT", "/v1/kv/k", b"secret").await;
    });
    assert_eq!(third.unwrap_err().code(), Code::PermissionDenied);
    drop(session);
    server.shutdown().await;
}

const JOB_WITH_VOLUME: &str = r#"
job "store" {
  group "g" {
    volume "data" {
      type            = "csi"
      source          = "db"
      access_mode     = "single-node-writer"
      attachment_mode = "file-system"
    }
    task "plugin" {
      driver = "raw_exec"
      config { command = "/bin/sleep" }
      csi_plugin {
        id   = "disks"
        type = "monolith"
      }
    }
  }
}
"#;

#[tokio::test]
async fn a_revoked_node_does_not_get_the_volume_it_claimed() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let (credentials, id) = agent(&server, "n1").await;
    let plugin = CsiPlugin {
        node: Some(CsiNode { healthy: true, has_controller: true, ..CsiNode::default() }),
        controller: Some(CsiController { healthy: true, attaches: true, ..CsiController::default() }),
        ..CsiPlugin::default()
    };
    let mut described = node(id, "n1", 1);
    described.inventory.plugins.insert("disks".to_owned(), plugin);
    let mut session =
        FakeAgent::open_at_level(model::features::BASELINE, server.rpc_address(), &credentials, described)
            .await
            .unwrap();
    let capability = json!({ "AccessMode": "single-node-writer", "AttachmentMode": "file-system" });
    let volume = json!({ "ID": "db", "ExternalID": "1", "PluginID": "disks", "RequestedCapabilities": [capability] });
    assert_eq!(put(&server, "/v1/volume/csi/db", &json!({ "Volumes": [volume] })).await.status, 200);
    let job = put(&server, "/v1/jobs/parse", &json!({ "JobHCL": JOB_WITH_VOLUME, "Canonicalize": true })).await.json();
    put(&server, "/v1/jobs", &json!({ "Job": job })).await.json();
    let placed = eventually("an allocation", || async {
        let allocs = get(&server, "/v1/job/store/allocations").await.json();
        allocs[0]["ID"].as_str()?.parse::<model::AllocId>().ok()
    });
    let alloc_id = placed.await.0.as_bytes().to_vec();

    let mut client = pb::agents_client::AgentsClient::new(channel(server.rpc_address(), &credentials));
    let request = pb::ClaimRequest { alloc_id, volume: "data".to_owned() };
    let (claimed, ()) = tokio::join!(client.claim(request), async {
        // The plugin's controller is asked to attach the volume, and the node is revoked before it responds.
        session.expect(|message| matches!(message, ServerMessage::OpenTunnel { .. }).then_some(())).await;
        assert_eq!(put_empty(&server, format!("/v1/mesh/node/{id}/bar")).await.status, 200);
    });
    assert_eq!(claimed.unwrap_err().code(), Code::PermissionDenied);
    eventually("nobody has the volume", || async {
        (get(&server, "/v1/volume/csi/db").await.json()["WriteAllocs"] == json!({})).then_some(())
    })
    .await;
    server.shutdown().await;
}

#[tokio::test]
async fn a_node_is_reported_drained_until_it_is_eligible_again() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let (credentials, id) = agent(&server, "n1").await;
    let session = FakeAgent::open(server.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    let path = format!("/v1/node/{id}");
    let client = pb::agents_client::AgentsClient::new(channel(server.rpc_address(), &credentials));
    let is_drained = || async {
        let what = Some(pb::watch_request::What::Drained(pb::Done {}));
        client.clone().watch(pb::WatchRequest { what, ..Default::default() }).await.unwrap().into_inner().found
    };
    assert!(!is_drained().await);
    let drain = json!({ "DrainSpec": { "Deadline": 0 }, "Meta": { "message": "new kernel" } });
    eventually("the cluster stores drain metadata", || async {
        (put(&server, &format!("{path}/drain"), &drain).await.status == 200).then_some(())
    })
    .await;
    eventually("nothing is left there", || async {
        (get(&server, &path).await.json()["LastDrain"]["Status"] == "complete").then_some(())
    })
    .await;
    assert!(is_drained().await);
    put(&server, &format!("{path}/eligibility"), &json!({ "Eligibility": "eligible" })).await.json();
    assert!(!is_drained().await);
    drop(session);
    server.shutdown().await;
}

#[tokio::test]
async fn a_node_that_fails_probes_is_disconnected_and_then_down() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let mut agents = Vec::new();
    for (number, name) in ["a", "bb", "ccc"].into_iter().enumerate() {
        let (credentials, id) = agent(&server, name).await;
        let mut node = node(id, name, 1);
        node.address = std::net::IpAddr::from([127, 0, 0, number as u8 + 1]);
        let mut session = FakeAgent::open(server.rpc_address(), &credentials, node).await.unwrap();
        assert!(matches!(session.next().await, Some(ServerMessage::Welcome { server_level: 2.., .. })));
        agents.push((id, session));
    }
    let ids: Vec<NodeId> = agents.iter().map(|(id, _)| *id).collect();
    let report = |own: usize, lost: Option<usize>| AgentMessage::Probes {
        answering: (0..3).filter(|at| *at != own && Some(*at) != lost).map(|at| ids[at]).collect(),
        unreachable: lost.into_iter().map(|at| ids[at]).collect(),
    };
    for (own, (_, session)) in agents.iter().enumerate() {
        session.send(report(own, None)).await;
    }
    // While the agent's session is live, one peer without an answer is not enough, but two are.
    agents[0].1.send(report(0, Some(2))).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(node_status(&server, ids[2]).await, "ready");
    agents[1].1.send(report(1, Some(2))).await;
    let began = std::time::Instant::now();
    eventually("it is off the maps", || async { (node_status(&server, ids[2]).await == "disconnected").then_some(()) })
        .await;
    println!("off the maps after {:?}", began.elapsed());
    let body = get(&server, &format!("/v1/node/{}", ids[2])).await.json();
    assert!(body["StatusDescription"].as_str().unwrap().contains("2 of 2 peers"), "{body}");
    // The node is not declared down while its agent is connected, only after its session is lost.
    let (_, session) = agents.pop().unwrap();
    drop(session);
    eventually("it is down", || async { (node_status(&server, ids[2]).await == "down").then_some(()) }).await;
    assert_eq!(node_status(&server, ids[0]).await, "ready");
    drop(agents);
    server.shutdown().await;
}

#[tokio::test]
async fn moved_or_rebuilt_servers_rejoin() {
    let dir = tempfile::tempdir().unwrap();
    let [s1, s2, s3] = three(dir.path()).await;
    let was = (s3.id(), s3.rpc_address());
    let places = [s2.rpc_address(), s3.rpc_address()];
    // Most servers move at once. Until they find each other, they cannot elect a leader that could announce
    // their new addresses.
    tokio::join!(s2.shutdown(), s3.shutdown());
    let _held = places.map(|place| std::net::TcpListener::bind(place).unwrap());
    let start = async |name| Server::start(config(dir.path(), name, Mode::Resume), http_api::new).await.unwrap();
    let (s2, s3) = tokio::join!(start("s2"), start("s3"));
    let address = s3.rpc_address().to_string();
    assert_ne!(address, was.1.to_string());
    eventually("the others know where it is", || async {
        let servers = get(&s1, "/v1/operator/raft/configuration").await.json()["Servers"].as_array()?.clone();
        servers.iter().any(|server| server["Address"] == address.as_str()).then_some(())
    })
    .await;
    register(&s3).await;

    // The server's machine is lost. Its replacement has only the same name.
    s3.shutdown().await;
    let elsewhere = tempfile::tempdir().unwrap();
    let s3 = join(elsewhere.path(), "s3", &s1).await;
    assert!(s3.id() > was.0);
    eventually("three vote, and the lost one is gone", || async {
        let servers = get(&s3, "/v1/operator/raft/configuration").await.json()["Servers"].as_array()?.clone();
        (servers.len() == 3 && servers.iter().all(|server| server["Voter"] == true)).then_some(())
    })
    .await;

    // A server stops before the newest one becomes a voter, and restarts at another address when a server
    // that joined in the meantime leads. Of the servers it knows, only the newest is left, and without it
    // there is no majority.
    let s5 = join(dir.path(), "s5", &s2).await;
    let place = s2.rpc_address();
    s2.shutdown().await;
    let _held = std::net::TcpListener::bind(place).unwrap();
    let soon = json!({ "ServerStabilizationTime": "1ms" });
    assert_eq!(put(&s1, "/v1/operator/autopilot/configuration", &soon).await.status, 200);
    let s4 = join(dir.path(), "s4", &s1).await;
    eventually("five vote", || async { (voters(&s1).await? == 5).then_some(()) }).await;
    let transfer = format!("/v1/operator/raft/transfer-leadership?id={}", s4.id());
    eventually("the new one leads", || async {
        (s4.is_leader() || put_empty(&s1, transfer.clone()).await.status == 200).then_some(())
    })
    .await;
    tokio::join!(s1.shutdown(), s3.shutdown());
    let s2 = start("s2").await;
    eventually("they take commands", || async {
        (put(&s2, "/v1/operator/autopilot/configuration", &soon).await.status == 200).then_some(())
    })
    .await;
    tokio::join!(s2.shutdown(), s4.shutdown(), s5.shutdown());
}

#[tokio::test]
async fn servers_that_have_all_moved_find_each_other_by_retry_join() {
    let dir = tempfile::tempdir().unwrap();
    let servers = three(dir.path()).await;
    let places = servers.each_ref().map(Server::rpc_address);
    futures::future::join_all(servers.map(Server::shutdown)).await;
    let _held = places.map(|place| std::net::TcpListener::bind(place).unwrap());
    let ports: [u16; 3] = free_ports();
    let start = async |name: &str, at: usize| {
        let mut config = config(dir.path(), name, Mode::Resume);
        config.rpc_bind = ([127, 0, 0, 1], ports[at]).into();
        config.retry_join = vec!["gone.invalid:4647".to_owned(), format!("localhost:{}", ports[0])];
        Server::start(config, http_api::new).await.unwrap()
    };
    let (s1, s2, s3) = tokio::join!(start("s1", 0), start("s2", 1), start("s3", 2));
    let has_leader = || async { (get(&s3, "/v1/status/leader").await.json() != "").then_some(()) };
    eventually("somebody leads", has_leader).await;
    register(&s3).await;
    for server in [s3, s2, s1] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn a_new_cluster_begins_with_the_autopilot_of_its_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", Mode::init());
    config.autopilot = Some(model::Autopilot { trailing_logs_max: 7, ..model::Autopilot::default() });
    let server = Server::start(config, http_api::new).await.unwrap();
    let path = "/v1/operator/autopilot/configuration";
    let logs = async || get(&server, path).await.json()["MaxTrailingLogs"].as_u64();
    eventually("it is set", || async { (logs().await == Some(7)).then_some(()) }).await;
    // Two clients change one setting each.
    let (quorum, logs_max) = (json!({ "MinQuorum": 3 }), json!({ "MaxTrailingLogs": 9 }));
    let (quorum, logs_max) = tokio::join!(put(&server, path, &quorum), put(&server, path, &logs_max));
    assert_eq!((quorum.json(), logs_max.json()), (json!(true), json!(true)));
    let settings = get(&server, path).await.json();
    assert_eq!((&settings["MinQuorum"], &settings["MaxTrailingLogs"]), (&json!(3), &json!(9)));
    server.shutdown().await;
}

#[tokio::test]
async fn autopilot_removes_a_dead_server_and_reports_health() {
    let dir = tempfile::tempdir().unwrap();
    let [leader, follower, third] = three(dir.path()).await;
    let settings = json!({ "DeadServerThreshold": "2s", "CleanupDeadServers": true });
    eventually("settings can be changed", || async {
        (put(&follower, "/v1/operator/autopilot/configuration", &settings).await.status == 200).then_some(())
    })
    .await;
    let body = get(&follower, "/v1/operator/autopilot/configuration").await.json();
    assert_eq!((&body["DeadServerThreshold"], &body["MaxTrailingLogs"]), (&json!("2000ms"), &json!(250)));
    let wrong =
        put(&leader, "/v1/operator/autopilot/configuration", &json!({ "ServerStabilizationTime": "soon" })).await;
    assert!(wrong.status == 400 && wrong.body.contains("soon"), "{}", wrong.body);
    eventually("all are healthy", || async {
        let health = get(&follower, "/v1/operator/autopilot/health").await;
        (health.status == 200 && health.json()["Healthy"] == true && health.json()["FailureTolerance"] == 1)
            .then_some(())
    })
    .await;
    let health = get(&follower, "/v1/operator/autopilot/health").await.json();
    for server in health["Servers"].as_array().unwrap() {
        assert_eq!((&server["SerfStatus"], &server["Version"]), (&json!("alive"), &json!(model::VERSION)));
        assert!(server["LastIndex"].as_u64() > Some(1) && server["LastTerm"].as_u64() > Some(0), "{server}");
    }
    third.shutdown().await;
    eventually("one is not well", || async {
        let health = get(&leader, "/v1/operator/autopilot/health").await;
        let is_shown = |text: &str| health.body.contains(text);
        (health.status == 429 && is_shown("\"Healthy\":false") && is_shown("\"SerfStatus\":\"failed\"")).then_some(())
    })
    .await;
    eventually("the dead server is removed", || async { (voters(&leader).await? == 2).then_some(()) }).await;
    for server in [follower, leader] {
        server.shutdown().await;
    }
}

/// Tests parameterized and periodic jobs, and requests for jobs other than registration.
#[tokio::test]
async fn jobs_are_dispatched_restarted_and_garbage_collected() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let task = json!({ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" } });
    let job = |id: &str, more: serde_json::Value| {
        let mut job = json!({ "ID": id, "Type": "batch", "TaskGroups": [{ "Name": "g", "Tasks": [task] }] });
        more.as_object().unwrap().iter().for_each(|(key, value)| job[key] = value.clone());
        json!({ "Job": job })
    };
    let rule = json!({ "Payload": "required", "MetaRequired": ["day"] });
    let registered = put(&server, "/v1/jobs", &job("etl", json!({ "ParameterizedJob": rule }))).await;
    assert_eq!((registered.status, registered.json()["EvalID"].as_str()), (200, Some("")), "{}", registered.body);
    let dispatch = |token: &str, meta: serde_json::Value| {
        let path = format!("/v1/job/etl/dispatch?idempotency_token={token}");
        let body = json!({ "Payload": "aGVsbG8=", "Meta": meta });
        let server = &server;
        async move { put(server, &path, &body).await }
    };
    let refused = dispatch("", json!({})).await;
    assert!(refused.status == 400 && refused.body.contains("day"), "{}", refused.body);
    let first = dispatch("a", json!({ "day": "monday" })).await.json();
    let again = dispatch("a", json!({ "day": "monday" })).await.json();
    let other = dispatch("b", json!({ "day": "tuesday" })).await.json();
    assert_eq!(first["DispatchedJobID"], again["DispatchedJobID"]);
    assert_ne!(first["DispatchedJobID"], other["DispatchedJobID"]);
    let id = first["DispatchedJobID"].as_str().unwrap().replace('/', "%2F");
    let child = get(&server, &format!("/v1/job/{id}")).await.json();
    assert_eq!((child["ParentID"].as_str(), child["Meta"]["day"].as_str()), (Some("etl"), Some("monday")), "{child}");
    let unescaped = format!("/v1/job/{}", id.replace("%2F", "/"));
    assert_eq!(get(&server, &unescaped).await.json()["ID"], child["ID"], "as clients ask that do not escape");
    // Without a node, their evaluations wait for capacity.
    eventually("both wait for a node", || async {
        let summary = get(&server, "/v1/job/etl/summary").await.json();
        (summary["Children"]["Pending"] == 2).then_some(())
    })
    .await;
    let listed = async |path: &str| get(&server, path).await.json().as_array().unwrap().len();
    assert_eq!((listed("/v1/jobs").await, listed("/v1/jobs?include_children=false").await), (3, 1));

    let wrong = job("cron", json!({ "Periodic": { "Enabled": true, "Specs": ["61 * * * *"] } }));
    for path in ["/v1/jobs", "/v1/job/cron/plan"] {
        let refused = put(&server, path, &wrong).await;
        assert!(refused.status == 400 && refused.body.contains("crons"), "{path}: {}", refused.body);
    }
    let every_second = json!({ "Enabled": true, "Specs": ["* * * * * * *"], "TimeZone": "Europe/Berlin" });
    let registered = put(&server, "/v1/jobs", &job("cron", json!({ "Periodic": every_second }))).await;
    assert_eq!(registered.status, 200, "{}", registered.body);
    eventually("the calendar launches it", || async {
        let jobs = get(&server, "/v1/jobs?prefix=cron%2Fperiodic-").await.json();
        (jobs.as_array()?.len() >= 2).then_some(())
    })
    .await;
    let forced = put(&server, "/v1/job/cron/periodic/force", &json!({})).await;
    assert!(forced.status == 200 && forced.json()["EvalID"].is_string(), "{}", forced.body);
    request(&server, "DELETE", "/v1/job/cron", "", "localhost").await.json();

    register(&server).await;
    let restarted = put(&server, "/v1/mesh/job/web/restart", &json!({})).await;
    assert_eq!(restarted.status, 200, "{}", restarted.body);
    assert_eq!(get(&server, "/v1/job/web").await.json()["Version"], 1);
    assert_eq!(put(&server, "/v1/job/web/stable", &json!({ "JobVersion": 0, "Stable": true })).await.status, 200);
    assert_eq!(put(&server, "/v1/job/web/evaluate", &json!({ "JobID": "web" })).await.status, 200);
    assert_eq!(put(&server, "/v1/job/etl/evaluate", &json!({ "JobID": "etl" })).await.status, 400);

    // Garbage collection on request removes stopped jobs and their children, but no jobs that still wait.
    request(&server, "DELETE", "/v1/job/etl", "", "localhost").await.json();
    request(&server, "DELETE", &format!("/v1/job/{id}"), "", "localhost").await.json();
    eventually("the dispatched job is forgotten", || async {
        put(&server, "/v1/system/gc", &json!({})).await;
        (get(&server, &format!("/v1/job/{id}")).await.status == 404).then_some(())
    })
    .await;
    assert_eq!(get(&server, "/v1/job/web").await.status, 200);
    server.shutdown().await;
}

#[tokio::test]
async fn agents_get_what_changed_for_them_but_not_their_own_reports() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let (credentials, id) = agent(&server, "n1").await;
    let at = server.rpc_address();
    let mut session =
        FakeAgent::open_at_level(model::features::BASELINE, at, &credentials, node(id, "n1", 1)).await.unwrap();
    let mut generation = None;
    let mut change = async |session: &mut FakeAgent| loop {
        match session.next().await.unwrap() {
            ServerMessage::Allocations { generation: new, allocs } => {
                assert_eq!(
                    (generation.replace(new), allocs),
                    (None, Vec::new()),
                    "only the first message is a full state"
                );
                register(&server).await;
            }
            ServerMessage::AllocationsDelta { base, generation: new, allocs, removed: gone } => {
                assert_eq!(generation.replace(new), Some(base), "a delta starts from the previous message");
                return (allocs.iter().map(|alloc| (alloc.id, alloc.desired)).collect::<Vec<_>>(), gone);
            }
            _ => {}
        }
    };
    let ids: Vec<_> = change(&mut session).await.0.into_iter().map(|(id, _)| id).collect();
    assert_eq!(ids.len(), 2);
    session.send(AgentMessage::Allocs(ids.iter().copied().map(running).collect())).await;
    eventually("both run", || async {
        let allocs = get(&server, "/v1/job/web/allocations").await.json();
        allocs.as_array()?.iter().all(|alloc| alloc["ClientStatus"] == "running").then_some(())
    })
    .await;
    // What the node reported does not come back, so the next change is the order to stop.
    request(&server, "DELETE", "/v1/job/web", "", "localhost").await.json();
    let stops = ids.iter().map(|id| (*id, model::DesiredStatus::Stop)).collect();
    assert_eq!(change(&mut session).await, (stops, Vec::new()));
    let ended = model::AllocUpdate { client: ClientStatus::Complete, ..running(ids[0]) };
    session.send(AgentMessage::Allocs(vec![ended])).await;
    assert_eq!(change(&mut session).await, (Vec::new(), vec![ids[0]]));
    drop(session);
    server.shutdown().await;
}

/// Together they are larger than any single message may be.
#[tokio::test]
async fn a_node_is_sent_its_jobs_however_large_they_are() {
    const JOBS: usize = 17;
    let dir = tempfile::tempdir().unwrap();
    let mut roomy = ServerConfig { request_bytes_max: 4 << 20, ..config(dir.path(), "s1", Mode::init()) };
    // Test and server share a thread, on which such requests take a while.
    roomy.timing.heartbeat_interval = Duration::from_secs(10);
    let server = Server::start(roomy, http_api::new).await.unwrap();
    let (credentials, id) = agent(&server, "n1").await;
    let open = async |epoch| {
        let node = node(id, "n1", epoch);
        FakeAgent::open_at_level(model::FEATURE_LEVEL, server.rpc_address(), &credentials, node).await.unwrap()
    };
    let session = open(1).await;
    let mut job = put(&server, "/v1/jobs/parse", &json!({ "JobHCL": JOB })).await.json();
    job["TaskGroups"][0]["Count"] = json!(1);
    job["Meta"] = json!({ "large": "x".repeat(4_000_000) });
    for number in 0..JOBS {
        job["ID"] = json!(format!("web{number}"));
        let registered = put(&server, "/v1/jobs", &json!({ "Job": job })).await;
        assert_eq!(registered.status, 200, "{}", registered.body);
    }
    eventually("all are placed", || async {
        (get(&server, "/v1/allocations").await.json().as_array()?.len() == JOBS).then_some(())
    })
    .await;
    drop(session);
    let sent = open(2).await.expect(allocations).await.1;
    assert_eq!(sent.len(), JOBS);
    server.shutdown().await;
}

#[tokio::test]
async fn a_surviving_server_can_be_recovered_alone() {
    let dir = tempfile::tempdir().unwrap();
    let [s1, s2, s3] = three(dir.path()).await;
    register(&s1).await;
    let rpc = s2.rpc_address();
    eventually("the second has the job", || async {
        (get(&s2, "/v1/job/web?stale").await.status == 200).then_some(())
    })
    .await;
    for server in [s1, s3] {
        server.shutdown().await;
    }
    eventually("a stale read reports its age", || async {
        let age: u64 = get(&s2, "/v1/job/web?stale").await.header("X-Nomad-LastContact")?.parse().ok()?;
        (age > 1000).then_some(())
    })
    .await;
    let members = get(&s2, "/v1/agent/members").await.json();
    let alive = members["Members"].as_array().unwrap().iter().filter(|member| member["Status"] == "alive");
    assert_eq!(
        (alive.count(), members["Members"].as_array().unwrap().len()),
        (1, 3),
        "they are listed without a leader"
    );
    let builds = members["Members"].as_array().unwrap().iter().map(|member| member["Tags"]["build"].as_str().unwrap());
    assert_eq!(builds.collect::<Vec<_>>(), ["", model::VERSION, ""], "nobody speaks for another server's release");
    s2.shutdown().await;
    assert!(server::recover(&dir.path().join("s2"), "other").is_err(), "the name must fit");
    let removed = server::recover(&dir.path().join("s2"), "s2").unwrap();
    assert_eq!(removed.len(), 2);
    let mut alone = config(dir.path(), "s2", Mode::Resume);
    alone.rpc_bind = rpc;
    let alone = Server::start(alone, http_api::new).await.unwrap();
    eventually("it leads alone", || async { (voters(&alone).await? == 1).then_some(()) }).await;
    // Nodes refuse state older than the newest they received, and the lost servers may have sent newer
    // state than this one had. So the index jumps ahead.
    let jobs = get(&alone, "/v1/jobs").await;
    assert!(jobs.header("x-nomad-index").unwrap().parse::<u64>().unwrap() > 1 << 32);
    assert_eq!(get(&alone, "/v1/job/web").await.status, 200, "what it knew is kept");
    eventually("the others are off the list", || async {
        let servers = get(&alone, "/v1/operator/raft/configuration").await.json()["Servers"].as_array()?.len();
        (servers == 1).then_some(())
    })
    .await;
    let s4 = join(dir.path(), "s4", &alone).await;
    eventually("a new one joins", || async { (voters(&alone).await? == 2).then_some(()) }).await;
    for server in [s4, alone] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn nodes_forward_only_what_node_api_allows() {
    let dir = tempfile::tempdir().unwrap();
    let closed = init(dir.path()).await;
    let (credentials, _) = agent(&closed, "n1").await;
    assert_eq!(through_node(&closed, &credentials, "GET", "/v1/jobs").await.status, 403);
    assert_eq!(through_node(&closed, &credentials, "GET", "/consul/v1/kv/a").await.status, 403);
    let services = "/consul/v1/catalog/services?filter=ServiceName==web";
    assert_eq!(through_node(&closed, &credentials, "GET", services).await.status, 200, "as in DNS");
    let services = "/consul/v1/catalog/node-services/n1?filter=ServiceName==web";
    assert_eq!(
        through_node(&closed, &credentials, "GET", services).await.status,
        200,
        "a node's services are filtered"
    );
    closed.shutdown().await;

    let mut config = config(dir.path(), "open", Mode::init());
    config.node_api = server::NodeApi::Read;
    config.node_keys = Some(true);
    let open = Server::start(config, http_api::new).await.unwrap();
    let (credentials, id) = agent(&open, "n1").await;
    let ask = async |method: &str, path: &str| through_node(&open, &credentials, method, path).await.status;
    assert_eq!(ask("GET", "/v1/jobs").await, 200);
    assert_eq!(ask("GET", "/v1/vars").await, 403, "secrets are not for nodes");
    assert_eq!(ask("GET", "/v1/event/stream?topic=%4bey").await, 403);
    assert_eq!(ask("DELETE", "/v1/job/web").await, 403);
    assert_eq!(ask("GET", "/consul/v1/connect/intentions").await, 403);
    consuls_clients_write(&open, &credentials).await;
    let (waited, ()) = tokio::join!(ask("GET", "/v1/deployments?index=1&wait=20s"), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(put_empty(&open, format!("/v1/mesh/node/{id}/bar")).await.status, 200);
    });
    assert_eq!(waited, 403, "nor for a node that is revoked meanwhile");
    open.shutdown().await;
}

/// Transactions, registrations in the catalog, prepared queries and events.
async fn consuls_clients_write(server: &Server, credentials: &pki::Credentials) {
    let put = async |path: &str, body: Value| {
        send_through_node(server, credentials, "PUT", &format!("/consul/v1/{path}"), body.to_string()).await
    };
    let read = async |path: &str| through_node(server, credentials, "GET", &format!("/consul/v1/{path}")).await.json();
    let operation = |verb: &str, key: &str| json!({ "KV": { "Verb": verb, "Key": key, "Value": "MQ==", "Index": 0 } });
    let new = json!([operation("cas", "a"), operation("set", "b"), operation("get-tree", "")]);
    let done = eventually("the cluster knows of transactions", || async {
        Some(put("txn", new.clone()).await).filter(|reply| reply.status == 200)
    })
    .await
    .json();
    let keys: Vec<&str> =
        done["Results"].as_array().unwrap().iter().map(|row| row["KV"]["Key"].as_str().unwrap()).collect();
    assert_eq!((keys, &done["Results"][3]["KV"]["Value"]), (vec!["a", "b", "a", "b"], &json!("MQ==")));
    let refused = put("txn", json!([operation("delete", "b"), operation("cas", "a")])).await;
    assert!(refused.status == 409 && refused.body.contains("\"OpIndex\":1"), "{} {}", refused.status, refused.body);
    let found = put("txn", json!([operation("get", "b")])).await.json();
    assert_eq!(found["Results"][0]["KV"]["Value"], "MQ==", "the refused transaction has deleted nothing");

    let machine = json!({ "Node": "legacy", "Address": "db.example", "NodeMeta": { "external-node": "true" } });
    let mut with_service = machine.clone();
    with_service["Service"] = json!({ "ID": "pg-1", "Service": "pg", "Address": "192.0.2.9", "Port": 5432 });
    for body in [machine, with_service] {
        assert_eq!(put("catalog/register", body).await.body, "true");
    }
    let check = json!({ "CheckID": "up", "ServiceID": "none" });
    let refused = put("catalog/register", json!({ "Node": "half", "Address": "192.0.2.8", "Check": check })).await;
    assert_eq!((refused.status, read("catalog/node/half").await), (400, Value::Null), "{}", refused.body);
    let found = read("catalog/service/pg").await[0].clone();
    let fields =
        ["Node", "Address", "ServiceID", "ServiceAddress"].map(|field| found[field].as_str().unwrap().to_owned());
    assert_eq!(fields, ["legacy", "db.example", "pg-1", "192.0.2.9"]);
    assert_eq!(read("catalog/node/legacy").await["Services"]["pg-1"]["Port"], 5432);
    assert_eq!(read("internal/ui/services").await[0]["Nodes"], json!(["legacy"]));

    // What consul-esm does: it finds out what to probe, and writes the result unless others have been faster.
    let probe = json!({ "HTTP": "http://192.0.2.9/", "Interval": "10s" });
    let checks = json!([{ "CheckID": "up", "ServiceID": "pg-1", "Status": "passing", "Definition": probe }]);
    let body = json!({ "Node": "legacy", "SkipNodeUpdate": true, "Checks": checks });
    assert_eq!(put("catalog/register", body).await.body, "true");
    let mut known = read("health/node/legacy").await[0].clone();
    assert_eq!((&known["Definition"], &known["ServiceName"]), (&probe, &json!("pg")));
    known["Status"] = json!("critical");
    let change = json!([{ "Check": { "Verb": "cas", "Check": known } }]);
    assert_eq!(put("txn", change.clone()).await.json()["Results"][0]["Check"]["Status"], "critical");
    assert_eq!(put("txn", change).await.status, 409, "the check has changed since");
    assert_eq!(read("health/service/pg?passing").await, json!([]));
    let failing = get(server, "/v1/mesh/service/pg/checks?filter=Status!=passing").await.json();
    assert_eq!((&failing[0]["CheckID"], &failing[1]), (&json!("up"), &Value::Null), "{failing}");
    let get = |node: &str| json!([{ "Node": { "Verb": "get", "Node": { "Node": node } } }]);
    assert_eq!(put("txn", get("legacy")).await.json()["Results"][0]["Node"]["Address"], "db.example");
    assert_eq!(put("txn", get("none")).await.status, 409);
    let both = json!([get("legacy")[0], operation("get", "b")]);
    let results = put("txn", both).await.json()["Results"].clone();
    assert!(
        results[0]["Node"].is_object() && results[1]["KV"].is_object(),
        "in the order of the operations: {results}"
    );

    let query = json!({ "Name": "main-db", "Service": { "Service": "pg" } });
    let id = put("query", query).await.json()["ID"].as_str().unwrap().to_owned();
    assert_eq!(read("query/main-db/execute").await["Nodes"], json!([]), "its only instance is critical");
    assert_eq!(put("catalog/deregister", json!({ "Node": "legacy", "CheckID": "up" })).await.body, "true");
    assert_eq!(read("query/main-db/execute").await["Nodes"][0]["Service"]["Port"], 5432);
    assert_eq!(read("query").await[0]["ID"], id);
    let gone = format!("/consul/v1/query/{id}");
    assert_eq!(through_node(server, credentials, "DELETE", &gone).await.status, 200);
    assert_eq!(through_node(server, credentials, "GET", &gone).await.status, 404);

    let fired = put("event/fire/deploy", json!(1)).await.json();
    assert_eq!((&fired["Payload"], read("event/list?name=other").await), (&json!("MQ=="), json!([])));
    assert_eq!(read("event/list?name=deploy").await, json!([fired]));
    assert_eq!(put("catalog/deregister", json!({ "Node": "legacy" })).await.body, "true");
    assert_eq!((read("catalog/node/legacy").await, read("catalog/service/pg").await), (Value::Null, json!([])));
}

#[tokio::test]
async fn acls_require_a_token_and_enforce_its_policies() {
    let dir = tempfile::tempdir().unwrap();
    let start = async |name, mode| {
        let mut config = config(dir.path(), name, mode);
        config.acl = true.into();
        Server::start(config, http_api::new).await.unwrap()
    };
    let server = start("s1", Mode::init()).await;
    let other =
        start("s2", Mode::Join { servers: vec![server.rpc_address()], token: token(&server, Role::Server).await })
            .await;
    let root = root_of(&server);
    let nothing = json!({});
    let check = |reply: support::Reply, status: u16, text: &str| {
        assert!(reply.status == status && reply.body.contains(text), "{} {}", reply.status, reply.body);
    };

    // Without a token, only the health of the cluster can be read.
    for path in ["/v1/jobs", "/v1/nodes", "/v1/services", "/v1/vars", "/v1/event/stream", "/v1/kv/a", "/v1/acl/tokens"]
    {
        check(get(&server, path).await, 403, "Permission denied: this needs");
    }
    check(put(&server, "/v1/acl/bootstrap", &nothing).await, 403, "Permission denied");
    check(get(&server, "/v1/status/leader").await, 200, ":");
    check(with_token(&server, "x", "GET", "/v1/jobs", &nothing).await, 403, "ACL token not found");
    check(with_token(&server, "x", "GET", "/v1/kv/a", &nothing).await, 403, "ACL not found");
    check(with_token(&other, &root, "GET", "/v1/jobs", &nothing).await, 403, "ACL token not found");

    // Root on a server's machine can create the first management token, once. It is valid on every server.
    // `nomad acl bootstrap` sends an empty secret if nobody has chosen one.
    let first = with_token(&server, &root, "PUT", "/v1/acl/bootstrap", &json!({ "BootstrapSecret": "" })).await.json();
    check(with_token(&server, &root, "PUT", "/v1/acl/bootstrap", &nothing).await, 400, "ACL bootstrap already done");
    let management = first["SecretID"].as_str().unwrap();
    check(with_token(&other, management, "GET", "/v1/jobs", &nothing).await, 200, "[]");

    // A client token has only the permissions of its policies.
    let wrong = json!({ "Rules": "namespace \"default\" { policy = \"all\" }" });
    check(
        with_token(&other, management, "PUT", "/v1/acl/policy/team", &wrong).await,
        400,
        "rules.hcl:1:32: invalid value `all` for `policy`",
    );
    let rules = "namespace \"default\" { policy = \"read\" }\nkey_prefix \"app/\" { policy = \"write\" }";
    check(with_token(&other, management, "PUT", "/v1/acl/policy/team", &json!({ "Rules": rules })).await, 200, "null");
    let request = json!({ "Name": "ci", "Type": "client", "Policies": ["team"], "ExpirationTTL": "1h" });
    let made = with_token(&server, management, "PUT", "/v1/acl/token", &request).await.json();
    let (client, accessor) = (made["SecretID"].as_str().unwrap(), made["AccessorID"].as_str().unwrap());
    check(with_token(&other, client, "GET", "/v1/jobs", &nothing).await, 200, "[]");
    check(
        with_token(&other, client, "PUT", "/v1/jobs", &nothing).await,
        403,
        "lacks permission 'submit-job' in namespace",
    );
    check(with_token(&other, client, "PUT", "/v1/kv/app/a", &nothing).await, 200, "true");
    check(with_token(&other, client, "PUT", "/v1/kv/app%2Fb", &nothing).await, 200, "true");
    check(with_token(&other, client, "PUT", "/v1/kv/other", &nothing).await, 403, "'key:write' on \"other\"");
    check(with_token(&server, management, "PUT", "/v1/kv/other", &nothing).await, 200, "true");
    check(with_token(&other, client, "GET", "/v1/kv/?keys", &nothing).await, 200, "[\"app/a\",\"app/b\"]");
    check(with_token(&other, client, "DELETE", "/v1/kv/?recurse", &nothing).await, 403, "on prefix");
    // As tokens guard the keys, clients may use them through nodes.
    let node = enrol(server.rpc_address(), &token(&server, Role::Agent).await, "n1", None).await.unwrap();
    check(through_node(&server, &node, "GET", "/consul/v1/kv/app/a").await, 403, "'key:read' on \"app/a\"");
    check(through_node(&server, &node, "GET", &format!("/consul/v1/kv/app/a?token={client}")).await, 200, "app/a");
    check(through_node(&server, &node, "GET", &format!("/v1/jobs?token={client}")).await, 403, "-node-api");
    // As in Consul, services that nobody may see have no instances.
    for path in ["catalog/services", "catalog/service/web", "health/service/web", "health/state/any"] {
        let nothing = if path == "catalog/services" { "{}" } else { "[]" };
        check(through_node(&server, &node, "GET", &format!("/consul/v1/{path}")).await, 200, nothing);
    }
    nobody_takes_over_a_service_of_others(&server, &node, management).await;
    // A token from another cluster keeps its secret and accessor, if neither is in use here.
    let (secret, id) = ("11d5348a-8768-5baa-6185-c154980e1488", "ef851ca0-b331-da5d-bbeb-7ede8f7c9151");
    let from_elsewhere = json!({ "Type": "client", "Policies": ["team"], "SecretID": secret, "AccessorID": id });
    let create = async |body| with_token(&server, management, "PUT", "/v1/acl/token", body).await;
    check(create(&from_elsewhere).await, 200, id);
    check(with_token(&server, secret, "GET", "/v1/jobs", &nothing).await, 200, "[]");
    check(create(&from_elsewhere).await, 400, "already exists");
    check(create(&json!({ "Type": "management", "SecretID": "a b" })).await, 400, "invalid SecretID: a secret may");
    check(with_token(&other, client, "GET", "/v1/acl/policies", &nothing).await, 200, "team");
    check(with_token(&other, client, "GET", "/v1/acl/tokens", &nothing).await, 403, "'acl:read'");
    let own = with_token(&other, client, "GET", "/v1/acl/token/self", &nothing).await.json();
    assert_eq!((own["AccessorID"].as_str(), own["SecretID"].as_str()), (Some(accessor), Some(client)));

    // A link signs a browser in as whoever made it, once. Root gets a token for that, which it has not otherwise.
    let one_time = "/v1/acl/token/onetime";
    check(put(&server, one_time, &nothing).await, 403, "needs an ACL token");
    for (secret, accessor) in [(client, Some(accessor)), (&*root, None)] {
        let made = with_token(&server, secret, "PUT", one_time, &nothing).await.json();
        let link = json!({ "OneTimeSecretID": made["OneTimeToken"]["OneTimeSecretID"] });
        let exchange = async || put(&server, "/v1/acl/token/onetime/exchange", &link).await;
        let mut answer = exchange().await.json();
        assert_eq!(answer["MeshForBrowser"], accessor.is_none());
        let token = answer["Token"].take();
        let signed_in = token["SecretID"].as_str().unwrap();
        check(with_token(&other, signed_in, "GET", "/v1/jobs", &nothing).await, 200, "[]");
        assert_eq!(accessor.unwrap_or(token["AccessorID"].as_str().unwrap()), token["AccessorID"]);
        assert_eq!(token["Type"], if accessor.is_some() { "client" } else { "management" });
        check(exchange().await, 403, "was already used");
        if accessor.is_none() {
            // Signing out ends root's token.
            let own = format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap());
            check(with_token(&other, signed_in, "DELETE", &own, &nothing).await, 200, "null");
            check(with_token(&other, signed_in, "GET", "/v1/jobs", &nothing).await, 403, "ACL token not found");
        }
    }

    // Permissions for one namespace apply only there, no matter how the request names the namespace.
    let job = |namespace: &str| {
        let task = json!({ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" } });
        let group = json!({ "Name": "g", "Tasks": [task] });
        json!({ "Job": { "ID": "web", "Namespace": namespace, "Type": "batch", "TaskGroups": [group] } })
    };
    let dev = json!({ "Name": "dev" });
    check(with_token(&server, client, "PUT", "/v1/namespace", &dev).await, 403, "'management'");
    check(with_token(&server, management, "PUT", "/v1/namespace", &dev).await, 200, "null");
    let rules = r#"namespace "dev" {
        policy = "write"
        variables {
            path "db" { capabilities = ["write"] }
        }
    }"#;
    let rules = json!({ "Rules": rules });
    check(with_token(&server, management, "PUT", "/v1/acl/policy/dev", &rules).await, 200, "null");
    let request = json!({ "Type": "client", "Policies": ["dev"] });
    let tenant = with_token(&server, management, "PUT", "/v1/acl/token", &request).await.json();
    let tenant = tenant["SecretID"].as_str().unwrap();
    check(with_token(&other, tenant, "PUT", "/v1/jobs", &job("default")).await, 403, "in namespace \"default\"");
    check(with_token(&other, tenant, "PUT", "/v1/jobs?namespace=default", &job("dev")).await, 403, "submit-job");
    let registered = with_token(&other, tenant, "PUT", "/v1/jobs", &job("dev")).await.json();
    let eval = format!("/v1/evaluation/{}", registered["EvalID"].as_str().unwrap());
    check(with_token(&other, tenant, "GET", &eval, &nothing).await, 200, "web");
    check(with_token(&other, client, "GET", &eval, &nothing).await, 403, "in namespace \"dev\"");
    check(with_token(&other, tenant, "GET", "/v1/jobs?namespace=*", &nothing).await, 200, "\"dev\"");
    check(with_token(&other, client, "GET", "/v1/jobs?namespace=*", &nothing).await, 200, "[]");
    check(with_token(&other, tenant, "GET", "/v1/jobs", &nothing).await, 403, "in namespace \"default\"");
    let seen = with_token(&other, tenant, "GET", "/v1/namespaces", &nothing).await.json();
    assert_eq!((seen.as_array().unwrap().len(), &seen[0]["Name"]), (1, &json!("dev")));

    // A caller who may write a variable but not read it does not learn its items from a write.
    let (secret, newer) = (json!({ "Items": { "password": "hidden" } }), json!({ "Items": { "password": "newer" } }));
    check(with_token(&server, management, "PUT", "/v1/var/db?namespace=dev", &secret).await, 200, "hidden");
    for (change, body, status) in [("cas=1", &newer, 409), ("lock-acquire", &json!({ "Lock": {} }), 200)] {
        let answer = with_token(&other, tenant, "PUT", &format!("/v1/var/db?namespace=dev&{change}"), body).await;
        assert!(!answer.body.contains("hidden"), "{}", answer.body);
        check(answer, status, "ModifyIndex");
    }

    // Blocking queries and streams end with an error when their token is deleted.
    let index = with_token(&other, client, "GET", "/v1/deployments", &nothing).await;
    let waiting = format!("/v1/deployments?index={}&wait=120s", index.header("x-nomad-index").unwrap());
    let began = std::time::Instant::now();
    let (waited, streamed, ()) = tokio::join!(
        with_token(&other, client, "GET", &waiting, &nothing),
        with_token(&other, client, "GET", "/v1/event/stream?topic=Key&topic=Namespace&index=1", &nothing),
        async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let path = format!("/v1/acl/token/{accessor}");
            check(with_token(&server, management, "DELETE", &path, &nothing).await, 200, "null");
        }
    );
    check(waited, 403, "ACL token not found");
    // The stream had what the token may read, and nothing else.
    for (text, is_streamed) in [("\"app/a\"", true), ("\"other\"", false), ("\"dev\"", false)] {
        assert_eq!(streamed.body.contains(text), is_streamed, "{text}: {} {}", streamed.status, streamed.body);
    }
    assert!(began.elapsed() < Duration::from_secs(60), "it waited for {:?}", began.elapsed());

    // That also holds for streams as gRPC.
    let mut client = followers(&other).await;
    let follow = |topic: &str, secret: &str| {
        let mut request =
            tonic::Request::new(pb::FollowRequest { topics: vec![topic.to_owned()], ..Default::default() });
        request.metadata_mut().insert("x-nomad-token", secret.parse().unwrap());
        request
    };
    let team = json!({ "Type": "client", "Policies": ["team"] });
    let member = with_token(&server, management, "PUT", "/v1/acl/token", &team).await.json();
    let (secret, accessor) = (member["SecretID"].as_str().unwrap(), member["AccessorID"].as_str().unwrap());
    for (topic, secret) in [("Node", secret), ("Job", "11d5348a-0000-5baa-6185-c154980e1488")] {
        let refused = client.follow(follow(topic, secret)).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::PermissionDenied, "{topic}: {refused}");
    }
    let mut received = client.follow(follow("Job", secret)).await.unwrap().into_inner();
    assert!(received.message().await.unwrap().is_some());
    let path = format!("/v1/acl/token/{accessor}");
    check(with_token(&server, management, "DELETE", &path, &nothing).await, 200, "null");
    while let Ok(Some(_)) = received.message().await {}

    // An expired token is refused, and a blocking query that uses it ends.
    let brief = json!({ "Type": "management", "ExpirationTTL": "1s" });
    let brief = with_token(&server, management, "PUT", "/v1/acl/token", &brief).await.json();
    let brief = brief["SecretID"].as_str().unwrap();
    check(with_token(&server, brief, "GET", "/v1/jobs", &nothing).await, 200, "[]");
    let index = with_token(&server, management, "GET", "/v1/deployments", &nothing).await;
    let waiting = format!("/v1/deployments?index={}&wait=20s", index.header("x-nomad-index").unwrap());
    check(with_token(&server, brief, "GET", &waiting, &nothing).await, 403, "ACL token expired");
    server.shutdown().await;
    other.shutdown().await;
}

/// Services on a machine without an agent, whose ids everybody can read.
async fn nobody_takes_over_a_service_of_others(server: &Server, node: &pki::Credentials, management: &str) {
    let rules = json!({ "Rules": "service \"mine\" { policy = \"write\" }" });
    assert_eq!(with_token(server, management, "PUT", "/v1/acl/policy/mine", &rules).await.status, 200);
    let request = json!({ "Type": "client", "Policies": ["mine"] });
    let made = with_token(server, management, "PUT", "/v1/acl/token", &request).await.json();
    let mine = made["SecretID"].as_str().unwrap();
    let register = async |token: &str, service: &str, id: &str| {
        let service = json!({ "ID": id, "Service": service, "Port": 80 });
        let body = json!({ "Node": "legacy", "Address": "192.0.2.9", "SkipNodeUpdate": true, "Service": service });
        let path = format!("/consul/v1/catalog/register?token={token}");
        send_through_node(server, node, "PUT", &path, body.to_string()).await
    };
    eventually("the cluster knows of such machines", || async {
        (register(management, "payments", "1").await.status == 200).then_some(())
    })
    .await;
    assert_eq!(register(mine, "mine", "2").await.status, 200);
    let refused = register(mine, "mine", "1").await;
    assert!(refused.status == 403 && refused.body.contains("\"payments\""), "{} {}", refused.status, refused.body);
}

/// What a node asks when a task wants to use a route of the node's own.
fn check_at_node(token: &str, method: &str, route: &str, alloc: &model::Allocation) -> pb::CheckRequest {
    let (method, route, names) = (method.to_owned(), route.to_owned(), vec![alloc.id.to_string()]);
    pb::CheckRequest { token: Some(token.to_owned()), method, route, names, at_a_task: true, ..Default::default() }
}

#[tokio::test]
async fn a_workload_identity_has_the_rights_of_its_job() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", Mode::init());
    config.acl = true.into();
    let server = Server::start(config, http_api::new).await.unwrap();
    let root = root_of(&server);
    let put = async |path: &str, body: Value| with_token(&server, &root, "PUT", path, &body).await;
    eventually("a leader", || async { (put("/v1/kv/a", json!(1)).await.status == 200).then_some(()) }).await;
    for job in ["web", "other"] {
        assert_eq!(put(&format!("/v1/var/nomad/jobs/{job}"), json!({ "Items": { "a": "b" } })).await.status, 200);
    }
    let (credentials, id) = agent(&server, "n1").await;
    let mut own = node(id, "n1", 1);
    own.attributes.insert(model::node::IDENTITIES_ATTRIBUTE.to_owned(), "true".to_owned());
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, own).await.unwrap();
    let job = JOB.replace("driver = \"raw_exec\"", "driver = \"raw_exec\"\nidentity { env = true }");
    let job = put("/v1/jobs/parse", json!({ "JobHCL": job, "Canonicalize": true })).await.json();
    assert_eq!(put("/v1/jobs", json!({ "Job": job })).await.status, 200);
    let (_, allocs) = session.expect(|message| allocations(message).filter(|(_, a)| a.len() == 2)).await;
    let mut client = pb::agents_client::AgentsClient::new(channel(server.rpc_address(), &credentials));
    let mut identify = async |alloc: &model::Allocation| {
        let alloc_id = alloc.id.0.as_bytes().to_vec();
        let request = pb::IdentifyRequest { alloc_id, task: "server".to_owned(), identity: "default".to_owned() };
        client.identify(request).await.unwrap().into_inner().token
    };
    let [identity, other] = [identify(&allocs[0]).await, identify(&allocs[1]).await];
    let check = async |method: &str, path: &str, status: u16, text: &str| {
        let reply = with_token(&server, &identity, method, path, &json!({})).await;
        assert!(reply.status == status && reply.body.contains(text), "{path}: {} {}", reply.status, reply.body);
    };

    check("GET", "/v1/services", 200, "Services").await;
    check("GET", "/v1/vars", 200, "nomad/jobs/web").await;
    check("GET", "/v1/var/nomad/jobs/web", 200, "\"b\"").await;
    check("PUT", "/v1/var/nomad/jobs/web", 403, "'variables:write'").await;
    check("GET", "/v1/var/nomad/jobs/other", 403, "task \"server\" of job \"web\" lacks").await;
    check("GET", "/v1/jobs", 403, "meshctl -namespace default acl policy apply -job web").await;
    check("GET", "/v1/acl/token/self", 200, &format!("task server of allocation {}", allocs[0].id)).await;

    // A policy may be for tasks. Its namespace has to be given.
    let rules = "namespace \"default\" { policy = \"read\" }";
    let policy = |tasks: Value| json!({ "Rules": rules, "JobACL": tasks });
    assert_eq!(put("/v1/acl/policy/web", policy(json!({ "JobID": "web" }))).await.status, 400);
    let tasks = json!({ "Namespace": "default", "JobID": "web", "Group": "", "Task": "" });
    assert_eq!(put("/v1/acl/policy/web", policy(tasks.clone())).await.status, 200);
    check("GET", "/v1/jobs", 200, "\"web\"").await;
    assert_eq!(with_token(&server, &identity, "GET", "/v1/acl/policy/web", &json!({})).await.json()["JobACL"], tasks);
    check("GET", "/v1/acl/token/self", 200, "\"Policies\":[\"web\"]").await;

    // Through its node a task gets the same, though the servers take nothing else from there.
    let through = async |token: &str| {
        let request = pb::CheckRequest { token: Some(token.to_owned()), at_a_task: true, ..Default::default() };
        let status = client.clone().check(request).await.unwrap().into_inner().status;
        (status, through_node(&server, &credentials, "GET", &format!("/v1/jobs?token={token}")).await.status)
    };
    assert_eq!(through(&identity).await, (0, 200));
    assert_eq!(through(&identity.replace('.', ".e")).await, (403, 403));
    assert_eq!(through(&root).await, (403, 403));
    let (anonymous, _) = agent(&server, "elsewhere").await;
    for path in ["/v1/jobs", "/v1/kv/a", "/consul/v1/kv/a"] {
        let ask = async |node| through_node(&server, node, "GET", &format!("{path}?token={identity}")).await.body;
        let [there, here] = [ask(&anonymous).await, ask(&credentials).await];
        assert!(there.contains("runs on another node") && !here.contains("another node"), "{path}: {there} {here}");
    }

    // A task may update the checks of its own allocation only.
    let mut report = check_at_node(&identity, "PUT", "/v1/client/allocation/{id}/check/{service}/{check}", &allocs[0]);
    assert_eq!(client.clone().check(report.clone()).await.unwrap().into_inner().status, 0);
    report.names[0] = allocs[1].id.to_string();
    assert_eq!(client.clone().check(report).await.unwrap().into_inner().status, 403);

    // The identity ends with its allocation.
    let ended = model::AllocUpdate { client: ClientStatus::Complete, ..running(allocs[0].id) };
    let nothing = json!({});
    let index = with_token(&server, &identity, "GET", "/v1/vars", &nothing).await;
    let waiting = format!("/v1/vars?index={}&wait=20s", index.header("x-nomad-index").unwrap());
    let (waited, ()) = tokio::join!(with_token(&server, &identity, "GET", &waiting, &nothing), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        session.send(AgentMessage::Allocs(vec![ended])).await;
    });
    assert!(waited.status == 403 && waited.body.contains("its allocation has ended"), "{}", waited.body);
    server.shutdown().await;

    // While access control is off, a task may still not look into others on its node.
    let server = Server::start(self::config(dir.path(), "s1", Mode::Resume), http_api::new).await.unwrap();
    let client = pb::agents_client::AgentsClient::new(channel(server.rpc_address(), &credentials));
    let files = async |token: &str, at_a_task| {
        let request = check_at_node(token, "GET", "/v1/client/fs/ls/{id}", &allocs[1]);
        client.clone().check(pb::CheckRequest { at_a_task, ..request }).await.unwrap().into_inner()
    };
    eventually("a leader", || async { (files("", true).await.status == 403).then_some(()) }).await;
    let refused = files(&other, true).await;
    assert!(refused.refusal.unwrap().contains("'read-fs'"));
    assert_eq!(files(&other, false).await.status, 0);
    server.shutdown().await;
}

#[tokio::test]
async fn responses_are_filtered_by_acl_and_searches_never_block() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", Mode::init());
    config.acl = true.into();
    let server = Server::start(config, http_api::new).await.unwrap();
    let root = root_of(&server);
    let (credentials, id) = agent(&server, "n1").await;
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    assert!(matches!(session.next().await, Some(ServerMessage::Welcome { .. })));
    let rules = json!({ "Rules": "node_pool \"*\" { policy = \"read\" }" });
    assert_eq!(with_token(&server, &root, "PUT", "/v1/acl/policy/pools", &rules).await.status, 200);
    let request = json!({ "Type": "client", "Policies": ["pools"] });
    let made = with_token(&server, &root, "PUT", "/v1/acl/token", &request).await.json();
    let pools = made["SecretID"].as_str().unwrap();

    let nodes = async |token: &str| {
        let nodes = with_token(&server, token, "GET", "/v1/node/pool/default/nodes", &json!({})).await.json();
        nodes.as_array().unwrap().len()
    };
    assert_eq!((nodes(&root).await, nodes(pools).await), (1, 0), "reading pools does not allow reading nodes");

    let began = std::time::Instant::now();
    let search = json!({ "Prefix": "def", "Context": "node_pools" });
    let found = with_token(&server, pools, "PUT", "/v1/search?index=1&wait=120s", &search).await.json();
    assert_eq!(found["Matches"]["node_pools"], json!(["default"]));
    assert!(began.elapsed() < Duration::from_secs(60), "it waited for {:?}", began.elapsed());
    drop(session);
    server.shutdown().await;
}
