//! The rollout of mTLS modes between real servers and scripted agents, and who may start one.

use crate::fixtures::{agent, three};
use crate::support::*;
use config::AclConfig;
use model::mesh::mtls::TUNNELS_ATTRIBUTE;
use model::{Generation, MeshReport, MtlsMode, MtlsStage, NodeId};
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};
use wire::session::{AgentMessage, ServerMessage};

const STATUS: &str = "/v1/mesh/mtls";
const MODE: &str = "/v1/mesh/mtls/mode";

async fn open(server: &Server, credentials: &pki::Credentials, id: NodeId, epoch: u64, is_new: bool) -> FakeAgent {
    let mut node = node(id, "n1", epoch);
    node.attributes.extend(is_new.then(|| (TUNNELS_ATTRIBUTE.to_owned(), "true".to_owned())));
    FakeAgent::open(server.rpc_address(), credentials, node).await.unwrap()
}

/// Confirms every step until one has this stage. Returns the stages that the agent has seen.
async fn follow(session: &mut FakeAgent, until: MtlsStage) -> Vec<MtlsStage> {
    let mut stages = Vec::new();
    while stages.last() != Some(&until) {
        let policy = session.expect(|message| match message {
            ServerMessage::Routing(routing) => Some(routing.mesh.policy),
            ServerMessage::RoutingDelta(delta) => delta.mesh.policy,
            _ => None,
        });
        let policy = policy.await;
        let mesh = Some(MeshReport { ready: policy.index, plain_connections: 3, ..MeshReport::default() });
        session
            .send(AgentMessage::Heartbeat {
                applied_routing: Some(Generation(policy.index.0)),
                mesh,
                pressure: Default::default(),
            })
            .await;
        stages.push(policy.cluster_stage());
    }
    stages.dedup();
    stages
}

async fn status_when(server: &Server, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    eventually(what, || async {
        let reply = get(server, STATUS).await;
        (reply.status == 200).then(|| reply.json()).filter(&holds)
    })
    .await
}

#[tokio::test]
async fn an_old_agent_holds_strict_and_a_new_leader_completes_it() {
    let dir = tempfile::tempdir().unwrap();
    let [s1, s2, s3] = three(dir.path()).await;
    let (credentials, id) = agent(&s1, "n1").await;
    let mut old = open(&s1, &credentials, id, 1, false).await;
    old.expect(|message| matches!(message, ServerMessage::Welcome { .. }).then_some(())).await;
    assert_eq!(put(&s3, MODE, &json!({ "Mode": "strict" })).await.status, 200);
    let held = status_when(&s3, "permissive", |status| status["Modes"][0]["Stage"] == "permissive").await;
    assert_eq!((&held["Settled"], &held["Waiting"][0]["Node"]), (&json!(false), &json!("n1")), "{held}");
    assert!(held["Waiting"][0]["Reason"].as_str().unwrap().contains("upgrade it"), "{held}");

    drop(old);
    let transfer = put(&s3, &format!("/v1/operator/raft/transfer-leadership?id={}", s2.id()), &json!({})).await;
    assert_eq!(transfer.status, 200, "{}", transfer.body);
    eventually("s2 leads", || async { s2.is_leader().then_some(()) }).await;
    let mut upgraded = open(&s2, &credentials, id, 2, true).await;
    assert_eq!(follow(&mut upgraded, MtlsStage::Strict).await, [MtlsStage::Permissive, MtlsStage::Strict]);
    assert_eq!(status_when(&s3, "settled", |status| status["Settled"] == true).await["PlainConnections"], 3);

    assert_eq!(put(&s1, MODE, &json!({ "Mode": "inherit" })).await.status, 200);
    let stages = follow(&mut upgraded, MtlsStage::Off).await;
    assert_eq!(stages, [MtlsStage::Permissive, MtlsStage::Accepting, MtlsStage::Off]);
}

#[tokio::test]
async fn only_operators_override_the_configured_mode() {
    let dir = tempfile::tempdir().unwrap();
    let acl = AclConfig { nomad: Some(true), ..AclConfig::default() };
    let mesh_mtls = Some(MtlsMode::Strict);
    let config = ServerConfig { acl, mesh_mtls, ..config(dir.path(), "s1", Mode::init()) };
    let server = Server::start(config, http_api::new).await.unwrap();
    let root = root_of(&server);
    let status = || async { with_token(&server, &root, "GET", STATUS, &Value::Null).await.json() };
    let configured = eventually("the configured mode", || async {
        Some(status().await).filter(|it| it["Modes"][0]["Source"] == "configuration")
    });
    assert_eq!(configured.await["Modes"][0]["Stage"], "strict", "a new cluster skips the earlier stages");

    let policy =
        json!({ "Name": "reader", "Rules": "operator { policy = \"read\" }\nnamespace \"*\" { policy = \"write\" }" });
    with_token(&server, &root, "PUT", "/v1/acl/policy/reader", &policy).await;
    let token = json!({ "Type": "client", "Policies": ["reader"] });
    let token = with_token(&server, &root, "PUT", "/v1/acl/token", &token).await.json();
    let reader = token["SecretID"].as_str().unwrap();
    assert_eq!(with_token(&server, reader, "GET", STATUS, &Value::Null).await.status, 200);
    assert_eq!(with_token(&server, "", "GET", STATUS, &Value::Null).await.status, 403);
    for (path, body) in [
        ("mode", json!({ "Mode": "off", "Scope": { "Service": "db" } })),
        ("audit", json!({ "Audit": "on" })),
        ("revocation", json!({ "ClosesRevoked": true })),
    ] {
        for (token, expected) in [(reader, 403), (&root, 200)] {
            let reply = with_token(&server, token, "PUT", &format!("{STATUS}/{path}"), &body).await;
            assert_eq!(reply.status, expected, "{path}: {}", reply.body);
        }
    }
    for wrong in [
        json!({ "Mode": "on" }),
        json!({ "Mode": "off", "Service": "db" }),
        json!({ "Mode": "off", "Scope": { "Service": "" } }),
        json!({ "Mode": "off", "Scope": { "Namespace": "absent" } }),
    ] {
        assert_eq!(with_token(&server, &root, "PUT", MODE, &wrong).await.status, 400, "{wrong}");
    }
    let status = status().await;
    let modes: Vec<_> = status["Modes"].as_array().unwrap().iter().map(|one| &one["Mode"]).collect();
    assert!(
        modes == ["strict", "off"] && status["ClosesRevoked"] == true && status["Audit"][0]["Audit"] == true,
        "{status}"
    );
}
