//! Joining by keys, through `agent/join` and at aliases; leaving; and requests that one server forwards to another.

use crate::fixtures::{agent, free_ports, register, wait_for_voters};
use crate::support::{config, enrol, eventually, get, init, join, put, raw, through_node};
use model::Role;
use serde_json::json;
use server::{ClusterSecret, JoinKey, JoinSecrets, Mode, NodeApi, Server, ServerConfig, StartError};
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use tonic::{Code, Status};
use wire::pb;

fn keys(count: usize) -> Vec<JoinKey> {
    (0..count).map(|_| JoinKey::parse(&ClusterSecret::generate().unwrap().reveal()).unwrap()).collect()
}

fn sharing(keys: &[JoinKey]) -> JoinSecrets {
    JoinSecrets { keys: keys.to_vec(), ..JoinSecrets::default() }
}

fn expecting(dir: &Path, name: &str, expect: u32, join_secrets: JoinSecrets) -> ServerConfig {
    let Mode::Init { alloc_range, vip_range } = Mode::init() else { unreachable!("it is the mode of init") };
    let config = config(dir, name, Mode::Form { expect, alloc_range, vip_range });
    ServerConfig { join_secrets, compatibility_mode: true, node_api: NodeApi::Everything, ..config }
}

fn start(config: &ServerConfig) -> impl Future<Output = Result<Server, StartError>> {
    Box::pin(Server::start(config.clone(), http_api::new))
}

/// Sends a request to a server that may still wait for its peers, or not listen yet.
async fn send(config: &ServerConfig, method: &str, path: &str) -> (u16, String) {
    let tcp = eventually("the port is open", || async {
        tokio::net::TcpStream::connect(config.http_bind.unwrap()).await.ok()
    });
    let request = axum::http::Request::builder().method(method).uri(path).body(axum::body::Body::empty()).unwrap();
    let (parts, body) = http_util::forward(tcp.await, request).await.unwrap().into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
    (parts.status.as_u16(), String::from_utf8_lossy(&body).into_owned())
}

/// Asks for a join token as an agent does, and returns it with whether the server has proven itself.
async fn request_token(server: SocketAddr, secrets: &JoinSecrets) -> Result<(String, bool), Status> {
    let leaf = pki::fetch_leaf(server).await.unwrap();
    let enrollment = pki::Enrollment { nonce: &[7; 32], leaf: pki::sha256(&leaf), name: "n1" };
    let proofs = secrets.prove(&enrollment.request()).unwrap();
    let request = pb::EnrollRequest { nonce: vec![7; 32], name: "n1".to_owned(), proofs };
    let channel = pki::channel(server, pki::SERVER_NAME, pki::pinned_client_config(&leaf)).unwrap();
    let reply = pb::join_client::JoinClient::new(channel).enroll(request).await?.into_inner();
    let is_proven = secrets.verify(Role::Server, &enrollment.reply(&reply.token), &reply.proofs);
    Ok((reply.token, is_proven))
}

#[tokio::test]
async fn a_new_cluster_accepts_a_write_that_was_sent_before_its_bootstrap() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), "s1", Mode::init());
    let write = async {
        let connect = || std::net::TcpStream::connect(config.http_bind.unwrap());
        let mut tcp = loop {
            match connect() {
                Ok(tcp) => break tcp,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        tcp.write_all(b"PUT /v1/kv/a HTTP/1.0\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n1").unwrap();
        tokio::task::spawn_blocking(move || std::io::read_to_string(tcp).unwrap()).await.unwrap()
    };
    let (server, response) = tokio::join!(async { start(&config).await.unwrap() }, write);
    assert!(response.contains(" 200 OK"), "{response}");
    server.shutdown().await;
}

#[tokio::test]
async fn waiting_servers_serve_their_api_and_form_a_cluster_when_joined_at_an_alias() {
    let dir = tempfile::tempdir().unwrap();
    let keys = keys(3);
    let [port] = free_ports();
    let alias = SocketAddr::from(([127, 0, 0, 1], port));
    let s1 = ServerConfig { rpc_aliases: vec![alias], ..expecting(dir.path(), "s1", 2, sharing(&keys[..2])) };
    let s2 = expecting(dir.path(), "s2", 0, sharing(&keys[1..]));
    let operator = async {
        for server in [&s1, &s2] {
            let (status, text) = send(server, "GET", "/v1/status/leader").await;
            assert!(status == 500 && text.starts_with("No cluster leader"), "{text}");
        }
        let (status, text) = send(&s2, "GET", "/v1/metrics?format=prometheus").await;
        assert!(status == 200 && text.contains("meshctl_raft_is_leader 0"), "{text}");
        assert!(send(&s2, "GET", "/v1/agent/members").await.1.contains("\"s2.global\""));
        let joined = send(&s2, "PUT", &format!("/v1/agent/join?address={alias}")).await;
        assert_eq!(joined, (200, r#"{"num_joined":1,"error":""}"#.to_owned()));
    };
    let (first, second, ()) = tokio::join!(start(&s1), start(&s2), operator);
    let first = first.unwrap();
    let second = second.unwrap();
    wait_for_voters(&first, 2).await;
    let peers = get(&second, "/v1/status/peers").await.json();
    assert_eq!(peers, json!([s1.rpc_bind, s2.rpc_bind]), "an alias is not advertised");

    // A server that has left comes back at once, as a new one.
    let former_id = second.id();
    second.leave().await;
    wait_for_voters(&first, 1).await;
    let second = start(&ServerConfig { retry_join: vec![alias.to_string()], ..s2 }).await.unwrap();
    assert!(second.id() > former_id);
    second.shutdown().await;
    first.shutdown().await;
}

#[tokio::test]
async fn agents_enroll_by_a_key_or_from_this_machine_but_not_by_the_cluster_secret() {
    let dir = tempfile::tempdir().unwrap();
    let keys = keys(2);
    let secret = ClusterSecret::generate().unwrap();
    let mut config = expecting(dir.path(), "s1", 1, sharing(&keys[..1]));
    config.cluster_secret = Some(secret.clone());
    let server = start(&config).await.unwrap();
    let (token, is_proven) = request_token(server.rpc_address(), &sharing(&keys)).await.unwrap();
    assert!(is_proven && pki::Token::parse(&token).unwrap().role == Role::Agent);
    enrol(server.rpc_address(), &token, "n1", None).await.unwrap();
    for wrong in [sharing(&keys[1..]), sharing(&[JoinKey::parse(&secret.reveal()).unwrap()]), sharing(&[])] {
        assert_eq!(request_token(server.rpc_address(), &wrong).await.unwrap_err().code(), Code::PermissionDenied);
    }

    // The same process starts the server again with other settings.
    server.shutdown().await;
    config.join_secrets.local = true;
    let server = start(&config).await.unwrap();
    request_token(server.rpc_address(), &sharing(&[])).await.unwrap();
    let local = start(&expecting(dir.path(), "s2", 1, JoinSecrets { local: true, ..sharing(&[]) })).await.unwrap();
    let refused = put(&local, &format!("/v1/agent/join?address={}", server.rpc_address()), &json!({})).await.json();
    assert!(refused["error"].as_str().unwrap().contains("wrong cluster secret"), "{refused}");
    local.shutdown().await;
    server.shutdown().await;
}

#[tokio::test]
async fn forming_a_cluster_with_other_machines_needs_a_secret() {
    let dir = tempfile::tempdir().unwrap();
    for (local, peer) in [(false, "127.0.0.1:1"), (true, "192.0.2.1:4647"), (true, "provider=aws tag_key=a")] {
        let mut config = expecting(dir.path(), "s1", 3, JoinSecrets { local, ..JoinSecrets::default() });
        config.retry_join = vec![peer.to_owned()];
        let error = start(&config).await.err().unwrap().to_string();
        assert!(error.contains("`encrypt`") && error.contains("`join.keys`"), "{peer}: {error}");
    }
}

#[tokio::test]
async fn joining_a_server_of_another_region_fails_and_says_how_to_link_them() {
    let dir = tempfile::tempdir().unwrap();
    let local = || JoinSecrets { local: true, ..JoinSecrets::default() };
    let far = ServerConfig { region: "eu".to_owned(), ..expecting(dir.path(), "s2", 1, local()) };
    let near = start(&expecting(dir.path(), "s1", 1, local())).await.unwrap();
    let other = start(&far).await.unwrap();
    let reply = put(&near, &format!("/v1/agent/join?address={}", far.rpc_bind), &json!({})).await.json();
    assert!(reply["num_joined"] == 0 && reply["error"].as_str().unwrap().contains("region invite"), "{reply}");
    near.shutdown().await;
    other.shutdown().await;
}

#[tokio::test]
async fn of_two_bootstrapped_servers_only_an_empty_one_joins_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let local = || JoinSecrets { local: true, ..JoinSecrets::default() };
    let s1 = expecting(dir.path(), "s1", 1, local());
    let s2 = expecting(dir.path(), "s2", 1, local());
    let full = start(&s1).await.unwrap();
    let empty = start(&s2).await.unwrap();
    register(&full).await;
    let join = async |server: &Server, other: SocketAddr| {
        put(server, &format!("/v1/agent/join?address={other}"), &json!({})).await.json()
    };
    let refused = join(&full, s2.rpc_bind).await;
    assert!(refused["num_joined"] == 0 && refused["error"].as_str().unwrap().contains("has jobs"), "{refused}");

    assert_eq!(join(&empty, s1.rpc_bind).await["num_joined"], 1);
    empty.merge_requested().await;
    empty.shutdown_and_discard().await.unwrap();
    let joined = start(&s2).await.unwrap();
    assert_eq!(get(&joined, "/v1/jobs").await.json()[0]["ID"], "web");
    assert_eq!(join(&joined, s1.rpc_bind).await["num_joined"], 1, "both are in one cluster already");
    joined.shutdown().await;
    full.shutdown().await;
}

#[tokio::test]
async fn a_job_type_that_the_leader_does_not_plan_goes_to_a_server_that_does() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", Mode::init());
    config.enabled_schedulers = Some(vec!["batch".to_owned()]);
    let leader = start(&config).await.unwrap();
    let path = format!("/v1/evaluation/{}", register(&leader).await["EvalID"].as_str().unwrap());
    let follower = join(dir.path(), "s2", &leader).await;
    eventually("the other server plans it", || async {
        (get(&leader, &path).await.json()["Status"] == "complete").then_some(())
    })
    .await;

    let only_batch = json!({ "num_schedulers": 2, "enabled_schedulers": ["batch"] });
    let changed = put(&follower, "/v1/agent/schedulers/config", &only_batch).await.json();
    assert_eq!(changed["enabled_schedulers"], json!(["batch", "_core"]));
    assert_eq!(get(&leader, "/v1/agent/host?server_id=s2").await.json()["AgentID"], follower.id().to_string());
    follower.shutdown().await;
    leader.shutdown().await;
}

#[tokio::test]
async fn a_job_waits_until_its_type_is_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let enable = async |kind: &str| {
        let settings = json!({ "num_schedulers": 1, "enabled_schedulers": [kind] });
        put(&server, "/v1/agent/schedulers/config", &settings).await.json()
    };
    enable("batch").await;
    let path = format!("/v1/evaluation/{}", register(&server).await["EvalID"].as_str().unwrap());
    assert_eq!(get(&server, &path).await.json()["Status"], "pending");
    enable("service").await;
    eventually("it is planned", || async { (get(&server, &path).await.json()["Status"] == "complete").then_some(()) })
        .await;
    server.shutdown().await;
}

#[tokio::test]
async fn archives_are_restored_and_nodes_get_them_only_if_they_are_trusted() {
    let dir = tempfile::tempdir().unwrap();
    let compatible = start(&expecting(dir.path(), "s2", 1, JoinSecrets::default())).await.unwrap();
    register(&compatible).await;
    let request = axum::http::Request::get("/v1/operator/snapshot").body(axum::body::Body::empty()).unwrap();
    let tcp = tokio::net::TcpStream::connect(compatible.http_address().unwrap()).await.unwrap();
    let body = http_util::forward(tcp, request).await.unwrap().into_body();
    let archive = axum::body::to_bytes(body, usize::MAX).await.unwrap();
    assert_eq!(archive[..2], [0x1f, 0x8b]);

    let native = init(dir.path()).await;
    assert!(raw(&native, "GET", "/v1/operator/snapshot", b"").await.1.starts_with(b"meshctl-snapshot"));
    assert_eq!(raw(&native, "PUT", "/v1/operator/snapshot?force=true", &archive).await.0, 200);
    assert_eq!(get(&native, "/v1/jobs").await.json()[0]["ID"], "web");
    let (node, _) = agent(&native, "n1").await;
    for (method, path) in [("GET", "snapshot"), ("DELETE", "operator/raft/peer?id=1"), ("PUT", "agent/force-leave/s1")]
    {
        let refused = through_node(&native, &node, method, &format!("/consul/v1/{path}")).await;
        assert!(refused.status == 403 && refused.body.contains("-node-api everything"), "{path}: {}", refused.body);
    }
    native.shutdown().await;
    compatible.shutdown().await;
}
