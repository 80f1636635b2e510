//! Simulated agents that run nothing: they hold sessions, record what they receive, and report allocations on demand.

use crate::support::{self, FakeAgent};
use cluster_state::FEATURE_LEVEL;
use model::{AllocId, Allocation, NodeId, NodeResources, Role, RoutingSnapshot};
use serde_json::json;
use server::Server;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use wire::session::{AgentMessage, ServerMessage};

pub struct Fleet {
    agents: Vec<Agent>,
}

struct Agent {
    reports: mpsc::UnboundedSender<Vec<AllocId>>,
    received: watch::Receiver<Received>,
}

/// What an agent has received.
#[derive(Clone, Debug)]
struct Received {
    /// The service of each allocation.
    allocs: BTreeMap<AllocId, String>,
    /// Those that the agent has reported.
    running: BTreeSet<AllocId>,
    instances: usize,
    since: Instant,
}

impl Fleet {
    pub async fn join(server: &Server, count: u128) -> Fleet {
        // Agents are normally on other machines, so their work must not occupy threads of the servers.
        let elsewhere = one_thread();
        // Twenty agents can keep that thread busy for seconds. A server closes a connection whose pings wait so long.
        let connections = one_thread();
        let mut agents = Vec::new();
        for number in 1..=count {
            let id = NodeId::from_random(number);
            let name = format!("n{number}");
            let token = support::token(server, Role::Agent).await;
            let credentials = support::enrol(server.rpc_address(), &token, &name, Some(id)).await.unwrap();
            let address = std::net::Ipv4Addr::from(0x0a64_0000 + u32::try_from(number).unwrap()).into();
            let resources = NodeResources { cpu_mhz: 1_000_000, memory_mb: 1_000_000, disk_mb: 1_000_000 };
            let node = model::Node { address, resources, ..support::node(id, &name, 1) };
            let address = server.rpc_address();
            let open = async move { FakeAgent::open_at_level(FEATURE_LEVEL, address, &credentials, node).await };
            let session = connections.spawn(open).await.unwrap().unwrap();
            agents.push(Agent::start(session, elsewhere));
        }
        Fleet { agents }
    }

    pub fn len(&self) -> usize {
        self.agents.len()
    }

    /// Registers a job with `groups` groups of `count` allocations, each group with a service `NAME-GROUP`. Waits until
    /// the agents have received all allocations, and returns the new ones.
    pub async fn place(&self, server: &Server, name: &str, groups: usize, count: usize) -> Vec<AllocId> {
        let before = self.allocs();
        let group = |number: usize| {
            let service = json!({ "Name": format!("{name}-{number}"), "PortLabel": "http", "Provider": "nomad" });
            let resources = json!({ "CPU": 1, "MemoryMB": 10 });
            let config = json!({ "command": "/bin/true" });
            json!({
                "Name": format!("g{number}"),
                "Count": count,
                "EphemeralDisk": { "SizeMB": 10 },
                "Networks": [{ "DynamicPorts": [{ "Label": "http", "To": 80 }] }],
                "Services": [service],
                "Tasks": [{ "Name": "server", "Driver": "exec", "Config": config, "Resources": resources }],
            })
        };
        let groups_json: Vec<_> = (0..groups).map(group).collect();
        let job = json!({ "Job": { "ID": name, "Type": "service", "TaskGroups": groups_json } });
        support::put(server, "/v1/jobs", &job).await.json();
        let wanted = before.len() + groups * count;
        for agent in &self.agents {
            let mut received = agent.received.clone();
            while self.allocs().len() < wanted {
                let news = tokio::time::timeout(std::time::Duration::from_millis(100), received.changed()).await;
                news.unwrap_or(Ok(())).unwrap();
            }
        }
        self.allocs().difference(&before).copied().collect()
    }

    /// Reports all waiting allocations as running.
    pub fn run_all(&self) {
        for agent in &self.agents {
            let received = agent.received.borrow();
            let waiting = received.allocs.keys().filter(|id| !received.running.contains(id)).copied().collect();
            agent.reports.send(waiting).unwrap();
        }
    }

    pub fn run(&self, id: AllocId) {
        let agent = self.agents.iter().find(|agent| agent.received.borrow().allocs.contains_key(&id));
        agent.unwrap().reports.send(vec![id]).unwrap();
    }

    /// The time at which this many agents knew this many instances.
    pub async fn wait_for_instances(&self, agents: usize, instances: usize) -> Instant {
        let mut times = Vec::new();
        for agent in &self.agents {
            let mut received = agent.received.clone();
            let received = received.wait_for(|received| received.instances >= instances).await.unwrap();
            times.push(received.since);
        }
        times.sort_unstable();
        times[agents - 1]
    }

    /// Maps the number that follows `prefix` in the service's name to the allocation.
    pub fn services_of(&self, allocs: &[AllocId], prefix: &str) -> BTreeMap<usize, AllocId> {
        let service = |id: &AllocId| {
            let known = self.agents.iter().find_map(|agent| agent.received.borrow().allocs.get(id).cloned());
            known?.strip_prefix(prefix)?.parse().ok()
        };
        allocs.iter().filter_map(|id| Some((service(id)?, *id))).collect()
    }

    fn allocs(&self) -> BTreeSet<AllocId> {
        self.agents
            .iter()
            .flat_map(|agent| agent.received.borrow().allocs.keys().copied().collect::<Vec<_>>())
            .collect()
    }
}

/// It is leaked, because a runtime must not be dropped within an async context.
fn one_thread() -> &'static Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    Box::leak(Box::new(runtime))
}

/// Sessions of idle agents, opened a few at a time. Dropping the set ends them.
pub async fn idle_sessions(server: &Server, count: u128) -> JoinSet<()> {
    const AT_ONCE: usize = 8;
    let request = server::TokenRequest { role: Role::Agent, uses: count as u32, ttl: None };
    let token = server.create_token(request).await.unwrap();
    let address = server.rpc_address();
    let places = Arc::new(tokio::sync::Semaphore::new(AT_ONCE));
    let open = |number: u128| {
        let token = token.clone();
        let places = Arc::clone(&places);
        tokio::spawn(async move {
            let _place = places.acquire().await.unwrap();
            let id = NodeId::from_random(1_000_000 + number);
            let name = format!("idle-{number}");
            let credentials = support::enrol(address, &token, &name, Some(id)).await.unwrap();
            let address_of_node = std::net::Ipv4Addr::from(0x0ac8_0000 + number as u32).into();
            // In a pool of their own, these nodes get none of the allocations that later parts place.
            let pool = "idle".to_owned();
            let node = model::Node { address: address_of_node, pool, ..support::node(id, &name, 1) };
            let every = std::time::Duration::from_secs(5);
            FakeAgent::open_beating(every, FEATURE_LEVEL, address, &credentials, node).await.unwrap()
        })
    };
    let mut sessions = JoinSet::new();
    for session in (0..count).map(open).collect::<Vec<_>>() {
        let mut session = session.await.unwrap();
        // An agent that does not read receives nothing more.
        sessions.spawn(async move { while session.unread().await.is_some() {} });
    }
    sessions
}

impl Agent {
    fn start(mut session: FakeAgent, runtime: &Runtime) -> Agent {
        let (reports, mut requests) = mpsc::unbounded_channel::<Vec<AllocId>>();
        let (sender, received) = watch::channel(Received {
            allocs: BTreeMap::new(),
            running: BTreeSet::new(),
            instances: 0,
            since: Instant::now(),
        });
        runtime.spawn(async move {
            let mut routing = RoutingSnapshot::default();
            loop {
                tokio::select! {
                    message = session.message() => match message {
                        Some(message) => receive(message, &mut routing, &sender),
                        None => return,
                    },
                    ids = requests.recv() => match ids {
                        Some(ids) => {
                            sender.send_modify(|received| received.running.extend(&ids));
                            session.send(AgentMessage::Allocs(ids.into_iter().map(support::running).collect())).await;
                        }
                        None => return,
                    },
                }
            }
        });
        Agent { reports, received }
    }
}

fn receive(message: ServerMessage, routing: &mut RoutingSnapshot, sender: &watch::Sender<Received>) {
    let known = |alloc: &Allocation| {
        let service = alloc.task_group().and_then(|group| group.services.first());
        (alloc.id, service.map(|service| service.name.clone()).unwrap_or_default())
    };
    match message {
        ServerMessage::Allocations { allocs, .. } => {
            sender.send_modify(|received| received.allocs = allocs.iter().map(known).collect());
        }
        ServerMessage::AllocationsDelta { allocs, removed: gone, .. } => sender.send_modify(|received| {
            gone.iter().for_each(|id| drop(received.allocs.remove(id)));
            received.allocs.extend(allocs.iter().map(known));
        }),
        ServerMessage::Routing(state) => *routing = state,
        ServerMessage::RoutingDelta(delta) => assert!(routing.apply(delta), "a change of another state"),
        _ => return,
    }
    let instances = routing.services.values().map(|service| service.instances.len()).sum();
    if instances != sender.borrow().instances {
        sender.send_modify(|received| (received.instances, received.since) = (instances, Instant::now()));
    }
}
