//! A simulated agent. It runs nothing, but dials, says hello and reports as a real one does.

use crate::routing::{Decoder, Skimmer};
use anyhow::{Context, Result, bail};
use model::{
    AllocId, AllocUpdate, Allocation, CheckState, DriverStatus, Epoch, Generation, Health, Node, NodeId, NodeResources,
    TaskPhase, TaskState, Timestamp,
};
use parking_lot::Mutex;
use pki::{Credentials, KeyAndRequest, Patience, SERVER_NAME, Token};
use prost::Message as _;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Interval, interval, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use wire::chunks::Reassembler;
use wire::pb;
use wire::pb::server_message::Message;
use wire::session::{AgentMessage, Hello, Resume, ServerMessage};

pub const DATACENTER: &str = "fleet";
pub const CPU_PER_INSTANCE: u64 = 100;
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 200, 0, 1);
const DECODING_AGENTS: usize = 20;
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Real agents have their own addresses and processors. These share one address, for which a server allows 64 handshakes at a
/// time, and their retries would take all CPU time from those that have got through. So they take turns to dial.
static DIALS: Semaphore = Semaphore::const_new(48);

/// What all agents share.
#[derive(Default)]
pub struct Fleet {
    servers: Vec<SocketAddr>,
    /// Received, and opened, since the measurement began.
    pub bytes: AtomicU64,
    pub sessions: AtomicU64,
    /// The newest routing that an agent has decoded, with its instances, its nodes, and those that are not ready.
    pub newest_generation: AtomicU64,
    pub instances: AtomicUsize,
    pub nodes: AtomicUsize,
    pub not_ready: AtomicUsize,
    /// The nodes that were not ready at some time of the measurement.
    pub suspects: Mutex<BTreeSet<NodeId>>,
    pub wrong_digests: AtomicU64,
    /// The allocation whose check fails, and the first generation that says so.
    pub failing: Mutex<Option<AllocId>>,
    pub failed_at_generation: AtomicU64,
}

pub struct Agent {
    fleet: Arc<Fleet>,
    number: usize,
    node: Node,
    credentials: Credentials,
    state: Mutex<State>,
    has_reports: Notify,
}

#[derive(Default)]
struct State {
    reports: Vec<AllocUpdate>,
    is_started: bool,
    /// Indexes of `reports`.
    unsent: BTreeSet<usize>,
    /// Each generation that has arrived, and when.
    arrivals: Vec<(u64, Instant)>,
    decoder: Option<Decoder>,
}

impl Fleet {
    pub fn new(servers: Vec<SocketAddr>) -> Self {
        Self { servers, failed_at_generation: AtomicU64::new(u64::MAX), ..Self::default() }
    }

    pub fn begin_measurement(&self, failing: AllocId) {
        self.bytes.store(0, Relaxed);
        self.sessions.store(0, Relaxed);
        self.suspects.lock().clear();
        *self.failing.lock() = Some(failing);
    }
}

impl Agent {
    /// Joins the cluster, but opens no session yet.
    pub async fn join(fleet: &Arc<Fleet>, number: usize, token: &str) -> Result<Arc<Self>> {
        let driver = DriverStatus { detected: true, healthy: true, description: String::new() };
        let cpu_mhz = CPU_PER_INSTANCE * crate::INSTANCES_PER_NODE as u64;
        let node = Node {
            id: NodeId::from_random(number as u128 + 1),
            name: format!("fleet-{number}"),
            datacenter: DATACENTER.to_owned(),
            address: Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number as u32).into(),
            resources: NodeResources { cpu_mhz, memory_mb: 100_000, disk_mb: 100_000 },
            drivers: [("raw_exec".to_owned(), driver)].into(),
            ..fixtures::node()
        };
        let credentials = enroll(fleet.servers[0], token, &node).await?;
        let state = State { decoder: (number < DECODING_AGENTS).then(Decoder::default), ..State::default() };
        Ok(Arc::new(Self {
            fleet: Arc::clone(fleet),
            number,
            node,
            credentials,
            state: Mutex::new(state),
            has_reports: Notify::new(),
        }))
    }

    pub fn allocations(&self) -> usize {
        self.state.lock().reports.len()
    }

    pub fn allocation(&self, index: usize) -> Option<AllocId> {
        self.state.lock().reports.get(index).map(|report| report.alloc_id)
    }

    pub fn start_allocations(&self) {
        let mut state = self.state.lock();
        state.is_started = true;
        state.unsent = (0..state.reports.len()).collect();
        self.has_reports.notify_one();
    }

    pub fn set_health(&self, index: usize, health: Health) {
        let mut state = self.state.lock();
        for (_, check) in state.reports[index].checks.iter_mut() {
            check.health = health;
        }
        state.unsent.insert(index);
        self.has_reports.notify_one();
    }

    /// When it first had this generation or a later one.
    pub fn reached(&self, generation: u64) -> Option<Instant> {
        let arrivals = &self.state.lock().arrivals;
        arrivals.get(arrivals.partition_point(|(arrived, _)| *arrived < generation)).map(|(_, at)| *at)
    }

    pub fn prepare_digest(&self) {
        if let Some(decoder) = &mut self.state.lock().decoder {
            decoder.prepare_digest();
        }
    }

    /// Follows redirections at once, and otherwise waits up to a second, as the real agent's `Dialer` does.
    pub async fn keep_connected(self: Arc<Self>) {
        let servers = &self.fleet.servers;
        let mut leader = Some(servers[0]);
        let mut failures = 0;
        for epoch in 1..=usize::MAX {
            let server = leader.take().unwrap_or(servers[(self.number + epoch) % servers.len()]);
            match self.session(server, Epoch(epoch as u64), &mut failures).await {
                Ok(Some(named)) => leader = Some(named),
                Ok(None) | Err(_) => {
                    let longest = Duration::from_millis(100 << failures.min(4)).min(Duration::from_secs(1));
                    failures += 1;
                    sleep(longest.mul_f64(0.5 + ((self.number + epoch) * 7919 % 1000) as f64 / 2000.0)).await;
                }
            }
        }
    }

    /// Returns the leader that a server has named.
    async fn session(&self, server: SocketAddr, epoch: Epoch, failures: &mut u32) -> Result<Option<SocketAddr>> {
        let turn = DIALS.acquire().await?;
        let (outbox, queue) = mpsc::channel(16);
        outbox.send(self.hello(epoch).into()).await?;
        let patience = Patience::default();
        let channel = pki::patient_channel(server, SERVER_NAME, self.credentials.client_config()?, patience.clone())?;
        let mut client =
            pb::agents_client::AgentsClient::new(channel).max_decoding_message_size(pki::RPC_MESSAGE_BYTES_MAX);
        let mut inbound = timeout(HELLO_TIMEOUT, client.session(ReceiverStream::new(queue))).await??.into_inner();
        let heartbeats = match timeout(HELLO_TIMEOUT, inbound.message()).await??.context("closed")?.try_into()? {
            ServerMessage::Welcome { heartbeat_interval, .. } => interval(heartbeat_interval),
            ServerMessage::NotLeader { leader } => return Ok(leader),
            other => {
                eprintln!("{} was refused: {other:?}", self.node.name);
                bail!("refused");
            }
        };
        drop(turn);
        *failures = 0;
        self.fleet.sessions.fetch_add(1, Relaxed);

        let ended = self.exchange(inbound, outbox, heartbeats, patience).await;
        if let Err(error) = &ended
            && self.fleet.failing.lock().is_none()
        {
            eprintln!("  {} lost its session: {error:#}", self.node.name);
        }
        ended.map(|never| match never {})
    }

    async fn exchange(
        &self,
        mut inbound: Streaming<pb::ServerMessage>,
        outbox: mpsc::Sender<pb::AgentMessage>,
        mut heartbeats: Interval,
        patience: Patience,
    ) -> Result<Infallible> {
        let mut skimmer = Skimmer::default();
        let mut chunks = Reassembler::default();
        loop {
            if self.generation().is_some() {
                patience.set(liveness::patience_with_leader(self.fleet.nodes.load(Relaxed)));
            }
            tokio::select! {
                message = inbound.message() => {
                    let message = message?.context("closed")?;
                    let is_acknowledged = wire::chunks::is_compressed(&message);
                    self.on_message(message, &mut skimmer, &mut chunks)?;
                    if is_acknowledged {
                        outbox.send(AgentMessage::RoutingReceived.into()).await?;
                    }
                }
                _ = heartbeats.tick() => {
                    let applied_routing = self.generation();
                    outbox.send(AgentMessage::Heartbeat { applied_routing, mesh: None, pressure: Default::default() }.into()).await?;
                }
                () = self.has_reports.notified() => outbox.send(self.unsent_reports().into()).await?,
            }
        }
    }

    fn generation(&self) -> Option<Generation> {
        self.state.lock().arrivals.last().map(|(generation, _)| Generation(*generation))
    }

    fn hello(&self, epoch: Epoch) -> AgentMessage {
        let resume = Resume { first_epoch: Epoch(1), routing: self.generation(), had_wrong_routing: false };
        let mut state = self.state.lock();
        state.unsent.clear();
        AgentMessage::Hello(Box::new(Hello {
            version: model::VERSION.to_owned(),
            feature_level: cluster_state::FEATURE_LEVEL,
            node: Node { epoch, ..self.node.clone() },
            allocs: if state.is_started { state.reports.clone() } else { Vec::new() },
            lacks_allocs: false,
            last_generation: model::Generation(0),
            records: None,
            resume: Some(resume),
        }))
    }

    fn unsent_reports(&self) -> AgentMessage {
        let mut state = self.state.lock();
        let unsent = std::mem::take(&mut state.unsent);
        AgentMessage::Allocs(unsent.into_iter().map(|index| state.reports[index].clone()).collect())
    }

    fn on_message(&self, message: pb::ServerMessage, skimmer: &mut Skimmer, chunks: &mut Reassembler) -> Result<()> {
        self.fleet.bytes.fetch_add(message.encoded_len() as u64, Relaxed);
        let content = message.message.as_ref().context("an empty message")?;
        let is_routing = matches!(
            content,
            Message::RoutingChunk(_) | Message::Routing(_) | Message::RoutingDelta(_) | Message::CompressedRouting(_)
        );
        let generation = skimmer.read(content);

        let state = &mut *self.state.lock();
        match &mut state.decoder {
            Some(decoder) if is_routing => {
                if let Some(message) = chunks.push(message)? {
                    decoder.apply(message, &self.fleet)?;
                }
            }
            // Once the allocations run, the servers change none of them.
            _ if is_routing || state.is_started => {}
            _ => match chunks.push(message)? {
                Some(ServerMessage::Allocations { allocs, .. }) => state.reports = allocs.iter().map(running).collect(),
                Some(ServerMessage::AllocationsDelta { allocs, .. }) => {
                    state.reports.extend(allocs.iter().map(running))
                }
                _ => {}
            },
        }
        state.arrivals.extend(generation.map(|generation| (generation, Instant::now())));
        Ok(())
    }
}

async fn enroll(server: SocketAddr, token: &str, node: &Node) -> Result<Credentials> {
    let ca = pki::fetch_ca(server, Token::parse(token)?.ca_digest).await?;
    let key = KeyAndRequest::generate()?;
    let request = pb::JoinRequest {
        token: token.to_owned(),
        csr_pem: key.request_pem,
        name: node.name.clone(),
        role: pb::Role::Agent.into(),
        node_id: Some(node.id.to_string()),
        feature_level: cluster_state::FEATURE_LEVEL,
        ..pb::JoinRequest::default()
    };
    let channel = pki::channel(server, SERVER_NAME, pki::anonymous_client_config(&ca)?)?;
    let reply = pb::join_client::JoinClient::new(channel).join(request).await?.into_inner();
    Ok(Credentials::from_pem(&reply.ca_pem, &reply.certificate_pem, &key.key_pem)?)
}

/// The report of an allocation whose task runs and passes its check.
fn running(alloc: &Allocation) -> AllocUpdate {
    let task = TaskState { phase: TaskPhase::Running, ..TaskState::default() };
    let passing = CheckState { health: Health::Passing, output: String::new(), changed_at: Timestamp(1) };
    let services = alloc.task_group().into_iter().flat_map(|group| &group.services);
    let checks = services.flat_map(|service| service.checks.iter().map(|check| check.id(&service.name)));
    AllocUpdate {
        alloc_id: alloc.id,
        task_states: [("server".to_owned(), task)].into(),
        checks: checks.map(|id| (id, passing.clone())).collect(),
        ..fixtures::alloc_update()
    }
}
