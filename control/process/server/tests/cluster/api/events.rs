//! The event stream, over HTTP and gRPC.

use crate::fixtures::{Followers, agent, allocations, followers, register};
use crate::support::{Events, FakeAgent, get, init, node, running};
use serde_json::Value;
use std::time::Duration;
use wire::pb;
use wire::session::AgentMessage;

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
    let mut seen = Vec::new();
    let mut indices = vec![first];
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
