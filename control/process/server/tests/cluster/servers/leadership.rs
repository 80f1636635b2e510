//! Losing, keeping and transferring leadership.

use crate::fixtures::{agent, allocations, delete, node_status, put_empty, register, three, voters, wait_for_voters};
use crate::support::{FakeAgent, answer_tunnel, config, eventually, get, node, put, running};
use cluster_state::features;
use model::ClientStatus;
use serde_json::json;
use server::{Mode, Server};
use std::time::Duration;
use wire::session::{AgentMessage, ServerMessage};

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
        FakeAgent::open_at_level(features::BASELINE, leader.rpc_address(), &credentials, node(id, "n1", 2))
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
async fn leadership_is_handed_over_and_servers_are_removed_without_a_failed_write() {
    let dir = tempfile::tempdir().unwrap();
    let [s1, s2, s3] = three(dir.path()).await;
    let transfer = |to: String| put_empty(&s3, format!("/v1/operator/raft/transfer-leadership{to}"));
    assert!(transfer("?id=99".to_owned()).await.body.contains("no voter"));
    assert!(transfer("?address=10.9.9.9:1".to_owned()).await.body.contains("not found in the Raft configuration"));
    assert!(delete(&s2, "/v1/operator/raft/peer").await.body.contains("?id"));
    assert_eq!(delete(&s2, "/v1/operator/raft/peer?id=99").await.status, 404);

    // Leadership is transferred ten times during writes through a follower. No write fails or takes long.
    let mut writes = 0;
    let mut longest = Duration::ZERO;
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
    wait_for_voters(&s2, 2).await;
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
