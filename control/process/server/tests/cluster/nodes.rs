//! Nodes and their sessions: what agents are sent, drains, failed probes and revocation.

use crate::fixtures::{JOB, agent, allocations, node_status, put_empty, register};
use crate::support::{FakeAgent, channel, config, eventually, get, init, node, put, request, running};
use cluster_state::{FEATURE_LEVEL, features};
use model::{ClientStatus, CsiController, CsiNode, CsiPlugin, NodeId};
use serde_json::json;
use server::{Mode, Server, ServerConfig};
use std::time::Duration;
use tonic::Code;
use wire::pb;
use wire::session::{AgentMessage, ServerMessage};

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
        FakeAgent::open_at_level(features::BASELINE, server.rpc_address(), &credentials, described).await.unwrap();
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
    put(&server, &format!("{path}/eligibility"), &json!({ "Eligibility": "ineligible" })).await.json();
    assert!(!is_drained().await, "the drain is over");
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
        assert!(matches!(session.next().await, Some(ServerMessage::Welcome { .. })));
        agents.push((id, session));
    }
    let ids: Vec<NodeId> = agents.iter().map(|(id, _)| *id).collect();
    let report = |own: usize, lost: Option<usize>| AgentMessage::Probes {
        answering: (0..3).filter(|at| *at != own && Some(*at) != lost).map(|at| ids[at]).collect(),
        unreachable: lost.into_iter().map(|at| ids[at]).collect(),
        expects_link_gap: false,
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
async fn an_agent_before_the_previous_release_is_told_which_release_to_go_through() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let (credentials, id) = agent(&server, "n1").await;
    let at = server.rpc_address();

    let opened = FakeAgent::open_at_level(features::BASELINE - 1, at, &credentials, node(id, "n1", 1)).await;

    let Some(ServerMessage::Refused { reason }) = opened.unwrap().next().await else { panic!("it is not refused") };
    assert!(reason.contains("upgrade everything to 0.5.0 first"), "{reason}");
    assert_eq!(get(&server, "/v1/nodes").await.json(), json!([]));
    server.shutdown().await;
}

#[tokio::test]
async fn agents_get_what_changed_for_them_but_not_their_own_reports() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let (credentials, id) = agent(&server, "n1").await;
    let at = server.rpc_address();
    let mut session = FakeAgent::open_at_level(features::BASELINE, at, &credentials, node(id, "n1", 1)).await.unwrap();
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
        FakeAgent::open_at_level(FEATURE_LEVEL, server.rpc_address(), &credentials, node).await.unwrap()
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
