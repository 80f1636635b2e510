//! Sessions through an election: what is sent, what is written, and how a wrong routing is found.

use crate::fixtures::{agent, put_empty, register, three_with};
use crate::support::{FakeAgent, TIMEOUT, eventually, get, hello, node, running};
use model::{AllocUpdate, Epoch, NodeId, RoutingSnapshot};
use pki::Credentials;
use server::Server;
use std::time::{Duration, Instant};
use wire::digest::RoutingDigester;
use wire::session::{AgentMessage, Hello, Resume, ServerMessage};

/// What an agent keeps between its sessions.
struct Agent {
    id: NodeId,
    credentials: Credentials,
    epoch: u64,
    reports: Vec<AllocUpdate>,
    routing: RoutingSnapshot,
    /// The periodic checks would keep a test waiting for ever.
    deadline: Instant,
}

impl Agent {
    async fn connect(&mut self, server: &Server, change: impl FnOnce(&mut Hello)) -> FakeAgent {
        self.epoch += 1;
        let routing = Some(self.routing.generation).filter(|generation| generation.0 > 0);
        let mut hello = Hello {
            allocs: self.reports.clone(),
            resume: Some(Resume { first_epoch: Epoch(1), routing, had_wrong_routing: false }),
            ..hello(node(self.id, "n1", self.epoch))
        };
        change(&mut hello);
        let every = Duration::from_millis(100);
        FakeAgent::open_with(hello, every, server.rpc_address(), &self.credentials).await.unwrap()
    }

    /// Applies the next routing message, and checks its digest.
    async fn receive(&mut self, session: &mut FakeAgent) -> Received {
        assert!(Instant::now() < self.deadline, "the routing stays {:?}", self.routing);
        let is_routing = |message: &_| matches!(message, ServerMessage::Routing(_) | ServerMessage::RoutingDelta(_));
        match session.expect(|message| Some(message).filter(is_routing)).await {
            ServerMessage::RoutingDelta(delta) => {
                let digest = delta.digest;
                assert!(self.routing.apply(delta));
                let Some(digest) = digest else { return Received::Delta };
                assert_eq!(digest, RoutingDigester::default().digest(&self.routing));
                Received::CheckedDelta
            }
            ServerMessage::Routing(state) => {
                self.routing = state;
                Received::Full
            }
            _ => unreachable!("it was skipped"),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Received {
    Full,
    Delta,
    CheckedDelta,
}

async fn lead(server: &Server) {
    eventually("the leadership", || async {
        if !server.is_leader() {
            put_empty(server, format!("/v1/operator/raft/transfer-leadership?id={}", server.id())).await;
        }
        server.is_leader().then_some(())
    })
    .await;
}

/// Three servers, and an agent with two running instances.
async fn start(dir: &std::path::Path) -> ([Server; 3], Agent, FakeAgent) {
    let servers = three_with(dir, |config| {
        // A slow disk must not cause an election, and a slow test must not lose its node.
        config.raft.multiplier = Some(5);
        config.timing.heartbeat_interval = Duration::from_secs(10);
        config.timing.node_down_after = Duration::from_secs(120);
        config.timing.session_grace = Duration::from_secs(60);
        config.timing.routing_check_interval = Duration::from_millis(500);
    })
    .await;
    lead(&servers[0]).await;
    let (credentials, id) = agent(&servers[0], "n1").await;
    let mut agent = Agent {
        id,
        credentials,
        epoch: 0,
        reports: Vec::new(),
        routing: RoutingSnapshot::default(),
        deadline: Instant::now() + 2 * TIMEOUT,
    };
    let mut first = agent.connect(&servers[0], |_| {}).await;
    assert_eq!(agent.receive(&mut first).await, Received::Full);
    register(&servers[0]).await;
    let allocs = eventually("the placements", || async {
        let allocs = get(&servers[0], "/v1/job/web/allocations").await.json();
        allocs.as_array().filter(|allocs| allocs.len() == 2).cloned()
    })
    .await;
    agent.reports = allocs.iter().map(|alloc| running(alloc["ID"].as_str().unwrap().parse().unwrap())).collect();

    let mut session = agent.connect(&servers[0], |_| {}).await;
    while agent.routing.services.get("web").is_none_or(|web| web.instances.len() < 2) {
        agent.receive(&mut session).await;
    }
    (servers, agent, session)
}

/// The index of the last write to the node.
async fn written_at(server: &Server, id: NodeId) -> u64 {
    get(server, &format!("/v1/node/{id}")).await.json()["ModifyIndex"].as_u64().unwrap()
}

#[tokio::test]
async fn an_unchanged_node_keeps_its_registration_and_gets_only_what_it_has_missed() {
    let dir = tempfile::tempdir().unwrap();
    let (servers, mut agent, _first) = start(dir.path()).await;
    let registered = written_at(&servers[0], agent.id).await;

    // The job stops while the agent looks for the new leader.
    lead(&servers[1]).await;
    assert_eq!(crate::fixtures::delete(&servers[1], "/v1/job/web").await.status, 200);
    let held = agent.routing.generation;
    let mut session = agent.connect(&servers[1], |_| {}).await;
    assert_eq!(agent.receive(&mut session).await, Received::CheckedDelta);
    assert!(agent.routing.generation > held);
    while agent.routing.services["web"].instances.iter().any(|instance| !instance.draining) {
        assert_ne!(agent.receive(&mut session).await, Received::Full);
    }
    assert_eq!(written_at(&servers[1], agent.id).await, registered);
    let metrics = get(&servers[1], "/v1/metrics?format=prometheus").await.body;
    assert!(metrics.contains("meshctl_routing_transfers_total{kind=\"resumed\"} 1"), "{metrics}");

    // What the session reports under the old epoch counts.
    let ended = AllocUpdate { client: model::ClientStatus::Complete, ..agent.reports[0].clone() };
    session.send(AgentMessage::Allocs(vec![ended.clone()])).await;
    eventually("the report", || async {
        let alloc = get(&servers[1], &format!("/v1/allocation/{}", ended.alloc_id)).await.json();
        (alloc["ClientStatus"] == "complete").then_some(())
    })
    .await;

    // A second session in one term voids the first one's reports, and so does a change of the node.
    let mut session = agent.connect(&servers[1], |_| {}).await;
    agent.receive(&mut session).await;
    let registered_again = written_at(&servers[1], agent.id).await;
    assert!(registered_again > registered);
    lead(&servers[2]).await;
    let mut session = agent.connect(&servers[2], |hello| hello.node.class = "large".to_owned()).await;
    assert_eq!(agent.receive(&mut session).await, Received::CheckedDelta);
    assert!(written_at(&servers[2], agent.id).await > registered_again);
    for server in servers {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn an_idle_session_is_checked_and_an_agent_that_cannot_resume_gets_everything() {
    let dir = tempfile::tempdir().unwrap();
    let (servers, mut agent, mut session) = start(dir.path()).await;
    while agent.receive(&mut session).await != Received::CheckedDelta {}

    let changes: [fn(&mut Hello); 4] = [
        |hello| hello.resume = None,
        |hello| hello.version = "0.0.1".to_owned(),
        |hello| hello.resume.as_mut().unwrap().routing = Some(model::Generation(u64::MAX)),
        |hello| hello.resume = Some(Resume { first_epoch: Epoch(1), routing: None, had_wrong_routing: true }),
    ];
    for change in changes {
        let mut session = agent.connect(&servers[0], change).await;
        assert_eq!(agent.receive(&mut session).await, Received::Full);
    }
    let metrics = get(&servers[0], "/v1/metrics?format=prometheus").await.body;
    assert!(metrics.contains("meshctl_routing_repairs_total{place=\"node\"} 1"), "{metrics}");
    for server in servers {
        server.shutdown().await;
    }
}
