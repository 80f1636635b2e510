//! Test support: servers on loopback ports in this process, a minimal HTTP client, and a simulated agent.

pub mod jwt;

use cluster_state::{FEATURE_LEVEL, features};
use model::{AllocUpdate, DriverStatus, Epoch, Node, NodeId, NodeResources, NodeStatus, Role, TaskPhase, TaskState};
use pki::{Credentials, KeyAndRequest, SERVER_NAME, Token};
use serde_json::Value;
use server::{Mode, Server, ServerConfig, Timing, TokenRequest};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use wait::{Limit, wait_for_async};
use wire::chunks::Reassembler;
use wire::pb;
use wire::session::{AgentMessage, Hello, ServerMessage};

pub const TIMEOUT: Duration = Duration::from_secs(45);

pub fn config(dir: &Path, name: &str, mode: Mode) -> ServerConfig {
    let mut config = ServerConfig::new(dir.join(name), name, mode);
    config.rpc_bind = own_address();
    config.http_bind = Some(own_address());
    config.timing = Timing {
        heartbeat_interval: Duration::from_millis(200),
        node_down_after: Duration::from_secs(2),
        ..Timing::default()
    };
    config.acl = false.into();
    config
}

/// An address that stays free while its server is stopped. The kernel would give a port of its own choice to the next
/// connection, so these are below its range, and test programs that run together start at different ones.
fn own_address() -> std::net::SocketAddr {
    static TAKEN: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
    loop {
        let offset = std::process::id() % 19 * 521 + TAKEN.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let address = ([127, 0, 0, 1], 10_000 + (offset % 10_000) as u16).into();
        if std::net::TcpStream::connect(address).is_err() {
            return address;
        }
    }
}

pub async fn init(dir: &Path) -> Server {
    Server::start(config(dir, "s1", Mode::init()), http_api::new).await.unwrap()
}

pub async fn join(dir: &Path, name: &str, through: &Server) -> Server {
    let token = token(through, Role::Server).await;
    Server::start(config(dir, name, Mode::Join { servers: vec![through.rpc_address()], token }), http_api::new)
        .await
        .unwrap()
}

pub async fn token(server: &Server, role: Role) -> String {
    let request = TokenRequest { role, uses: 1, ttl: Some(Duration::from_secs(60)) };
    server.create_token(request).await.unwrap()
}

/// Repeats `check` until it returns a value.
pub async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, mut check: impl FnMut() -> F) -> T {
    wait_for_async(what, Limit::of(TIMEOUT).every_ms(50), async || check().await).await
}

pub struct Reply {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Reply {
    pub fn json(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.body);
        serde_json::from_str(&self.body).unwrap()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        let wanted = format!("{}:", name.to_lowercase());
        self.head.lines().find(|line| line.to_lowercase().starts_with(&wanted)).map(|line| line[wanted.len()..].trim())
    }
}

pub async fn get(server: &Server, path: &str) -> Reply {
    request(server, "GET", path, "", "127.0.0.1").await
}

pub async fn put(server: &Server, path: &str, body: &Value) -> Reply {
    request(server, "PUT", path, &body.to_string(), "127.0.0.1").await
}

pub async fn request(server: &Server, method: &str, path: &str, body: &str, host: &str) -> Reply {
    let mut tcp = TcpStream::connect(server.http_address().unwrap()).await.unwrap();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    tcp.write_all(head.as_bytes()).await.unwrap();
    let _ = tcp.write_all(body.as_bytes()).await;
    let mut raw = Vec::new();
    let _ = tcp.read_to_end(&mut raw).await;
    let text = String::from_utf8(raw).unwrap_or_else(|other| String::from_utf8_lossy(other.as_bytes()).into_owned());
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let status = head.split(' ').nth(1).unwrap_or("0").parse().unwrap();
    Reply { status, head: head.to_owned(), body: body.to_owned() }
}

/// The token that root's `meshctl` sends on this machine.
pub fn root_of(server: &Server) -> String {
    server.root_key().to_owned()
}

pub async fn with_token(server: &Server, token: &str, method: &str, path: &str, body: &Value) -> Reply {
    request(server, method, path, &body.to_string(), &format!("127.0.0.1\r\nX-Nomad-Token: {token}")).await
}

pub fn node(id: NodeId, name: &str, epoch: u64) -> Node {
    let healthy = DriverStatus { detected: true, healthy: true, description: String::new() };
    Node {
        id,
        name: name.to_owned(),
        address: "127.0.0.1".parse().unwrap(),
        attributes: [("kernel.name", "linux"), (model::node::IDENTITIES_ATTRIBUTE, "true")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        resources: NodeResources { cpu_mhz: 4000, memory_mb: 4000, disk_mb: 10_000 },
        drivers: BTreeMap::from([("exec".to_owned(), healthy.clone()), ("raw_exec".to_owned(), healthy)]),
        status: NodeStatus::Initializing,
        epoch: Epoch(epoch),
        ..fixtures::node()
    }
}

/// Joins as an agent. The error is the server's answer.
pub async fn enrol(server: SocketAddr, token: &str, name: &str, id: Option<NodeId>) -> Result<Credentials, Status> {
    enrol_again(server, token, name, id, None).await
}

/// Like [`enrol`], for a node that presents its former credentials.
pub async fn enrol_again(
    server: SocketAddr,
    token: &str,
    name: &str,
    id: Option<NodeId>,
    former: Option<&Credentials>,
) -> Result<Credentials, Status> {
    let ca = match (Token::parse(token), former) {
        (Ok(token), _) => pki::fetch_ca(server, token.ca_digest).await.unwrap(),
        (Err(_), former) => former.unwrap().roots[0].clone(),
    };
    let key = former.map_or_else(KeyAndRequest::generate, KeyAndRequest::for_existing_key).unwrap();
    let channel = pki::channel(server, SERVER_NAME, pki::anonymous_client_config(&ca).unwrap()).unwrap();
    let request = pb::JoinRequest {
        token: token.to_owned(),
        csr_pem: key.request_pem,
        name: name.to_owned(),
        role: pb::Role::Agent.into(),
        rpc_address: None,
        node_id: id.map(|id| id.to_string()),
        feature_level: FEATURE_LEVEL,
        former_certificate_pem: former.map(|former| pki::certificate_pem(&former.leaf)),
        has_tasks: false,
    };
    let reply = pb::join_client::JoinClient::new(channel).join(request).await?.into_inner();
    Ok(Credentials::from_pem(&reply.ca_pem, &reply.certificate_pem, &key.key_pem).unwrap())
}

pub fn channel(server: SocketAddr, credentials: &Credentials) -> Channel {
    pki::channel(server, SERVER_NAME, credentials.client_config().unwrap()).unwrap()
}

/// The credentials of the server `name` in `dir`.
pub fn credentials_of(dir: &Path, name: &str) -> Credentials {
    let read = |file: &str| std::fs::read_to_string(dir.join(name).join(file)).unwrap();
    let both = read("server.pem");
    Credentials::from_pem(&read("ca.pem"), &both, &both).unwrap()
}

/// The hello of an agent that does not resume.
pub fn hello(node: Node) -> Hello {
    Hello {
        version: model::VERSION.to_owned(),
        feature_level: FEATURE_LEVEL,
        node,
        allocs: Vec::new(),
        lacks_allocs: false,
        last_generation: model::Generation(0),
        records: None,
        resume: None,
    }
}

/// A simulated agent: an open session for which the hello has been sent.
pub struct FakeAgent {
    outbox: mpsc::Sender<pb::AgentMessage>,
    inbox: Streaming<pb::ServerMessage>,
    chunks: Reassembler,
    /// The node's allocations, if deltas are turned into full states.
    allocs: Option<BTreeMap<model::AllocId, model::Allocation>>,
    routing: model::RoutingSnapshot,
    _keepalive: Arc<()>,
}

impl FakeAgent {
    /// Opens a session whose messages have the full allocations and routing data, and never deltas.
    pub async fn open(server: SocketAddr, credentials: &Credentials, node: Node) -> Result<Self, Status> {
        Ok(Self::open_at_level(features::BASELINE, server, credentials, node).await?.without_deltas())
    }

    pub fn without_deltas(self) -> Self {
        Self { allocs: Some(BTreeMap::new()), ..self }
    }

    pub async fn open_at_level(
        feature_level: u32,
        server: SocketAddr,
        credentials: &Credentials,
        node: Node,
    ) -> Result<Self, Status> {
        Self::open_beating(Duration::from_millis(100), feature_level, server, credentials, node).await
    }

    /// Opens a session that sends a heartbeat at this interval.
    pub async fn open_beating(
        every: Duration,
        feature_level: u32,
        server: SocketAddr,
        credentials: &Credentials,
        node: Node,
    ) -> Result<Self, Status> {
        let hello = Hello { feature_level, ..hello(node) };
        Self::open_with(hello, every, server, credentials).await
    }

    pub async fn open_with(
        hello: Hello,
        every: Duration,
        server: SocketAddr,
        credentials: &Credentials,
    ) -> Result<Self, Status> {
        let (outbox, receiver) = mpsc::channel(16);
        outbox.send(AgentMessage::Hello(Box::new(hello)).into()).await.unwrap();
        let mut client = pb::agents_client::AgentsClient::new(channel(server, credentials))
            .max_decoding_message_size(pki::RPC_MESSAGE_BYTES_MAX);
        let inbox = client.session(ReceiverStream::new(receiver)).await?.into_inner();
        let keepalive = Arc::new(());
        let alive = Arc::downgrade(&keepalive);
        let beats = outbox.clone();
        tokio::spawn(async move {
            while alive.upgrade().is_some()
                && beats
                    .send(
                        AgentMessage::Heartbeat { applied_routing: None, mesh: None, pressure: Default::default() }
                            .into(),
                    )
                    .await
                    .is_ok()
            {
                tokio::time::sleep(every).await;
            }
        });
        Ok(Self {
            outbox,
            inbox,
            chunks: Reassembler::default(),
            allocs: None,
            routing: Default::default(),
            _keepalive: keepalive,
        })
    }

    pub async fn send(&self, message: AgentMessage) {
        self.outbox.send(message.into()).await.unwrap();
    }

    /// The next message; `None` if the server ended the stream.
    pub async fn next(&mut self) -> Option<ServerMessage> {
        tokio::time::timeout(TIMEOUT, self.message()).await.expect("no message came in time")
    }

    /// Like [`FakeAgent::next`], but without a time limit.
    pub async fn message(&mut self) -> Option<ServerMessage> {
        loop {
            let message = self.unread().await?;
            if let Some(message) = self.chunks.push(message).unwrap() {
                if let Some(acknowledgement) = self.chunks.take_acknowledgement() {
                    // The session may have ended, which the next read shows.
                    self.outbox.send(acknowledgement.into()).await.ok();
                }
                return Some(self.apply_delta(message));
            }
        }
    }

    fn apply_delta(&mut self, message: ServerMessage) -> ServerMessage {
        let Some(known) = &mut self.allocs else { return message };
        let (generation, allocs) = match message {
            ServerMessage::Allocations { generation, allocs } => {
                known.clear();
                (generation, allocs)
            }
            ServerMessage::AllocationsDelta { generation, allocs, removed, .. } => {
                known.retain(|id, _| !removed.contains(id));
                (generation, allocs)
            }
            ServerMessage::Routing(routing) => {
                self.routing = routing.clone();
                return ServerMessage::Routing(routing);
            }
            ServerMessage::RoutingDelta(delta) => {
                assert!(self.routing.apply(delta), "a routing delta does not fit its base");
                return ServerMessage::Routing(self.routing.clone());
            }
            other => return other,
        };
        known.extend(allocs.into_iter().map(|alloc| (alloc.id, alloc)));
        ServerMessage::Allocations { generation, allocs: known.values().cloned().collect() }
    }

    /// Like [`FakeAgent::message`], but without decoding the message.
    pub async fn unread(&mut self) -> Option<pb::ServerMessage> {
        self.inbox.message().await.inspect_err(|status| eprintln!("a session broke: {status}")).ok().flatten()
    }

    /// Whether the server ends the stream, possibly after further messages.
    pub async fn expect_end(&mut self) -> bool {
        for _ in 0..100 {
            if self.next().await.is_none() {
                return true;
            }
        }
        false
    }

    /// Waits for the first message that `pick` accepts, and skips others.
    pub async fn expect<T>(&mut self, pick: impl Fn(ServerMessage) -> Option<T>) -> T {
        loop {
            let message = self.next().await.expect("the session ended");
            if let Some(picked) = pick(message) {
                return picked;
            }
        }
    }
}

/// Answers a request to a node, as its agent would.
pub async fn answer_tunnel(server: SocketAddr, credentials: &Credentials, id: u64, router: axum::Router) {
    let (to, parts) = mpsc::channel(4);
    to.send(pb::TunnelPart { id: Some(id), ..pb::TunnelPart::default() }).await.unwrap();
    let mut client = pb::agents_client::AgentsClient::new(channel(server, credentials));
    let inbound = client.tunnel(ReceiverStream::new(parts)).await.unwrap().into_inner();
    http_util::serve_connection(http_util::byte_stream(inbound, to), router).await;
}

/// Sends a request through a node, as its agent does for requests that a server has to answer.
pub async fn through_node(server: &Server, credentials: &Credentials, method: &str, path: &str) -> Reply {
    send_through_node(server, credentials, method, path, String::new()).await
}

pub async fn send_through_node(
    server: &Server,
    credentials: &Credentials,
    method: &str,
    path: &str,
    body: String,
) -> Reply {
    send_over(channel(server.rpc_address(), credentials), method, path, body).await
}

/// Like [`send_through_node`], on a connection of the node that other requests may share.
pub async fn send_over(channel: Channel, method: &str, path: &str, body: String) -> Reply {
    let (to, parts) = mpsc::channel(4);
    let mut agents = pb::agents_client::AgentsClient::new(channel);
    let inbound = agents.api(ReceiverStream::new(parts)).await.unwrap().into_inner();
    let request = axum::http::Request::builder().method(method).uri(path).header("Host", "127.0.0.1");
    let request = request.body(axum::body::Body::from(body)).unwrap();
    let answer = http_util::forward(http_util::byte_stream(inbound, to), request).await.unwrap();
    let status = answer.status().as_u16();
    let body = axum::body::to_bytes(answer.into_body(), 1 << 20).await.unwrap();
    Reply { status, head: String::new(), body: String::from_utf8_lossy(&body).into_owned() }
}

/// A report of an allocation whose task `server` is running.
pub fn running(alloc_id: model::AllocId) -> AllocUpdate {
    let state = TaskState { phase: TaskPhase::Running, ..TaskState::default() };
    AllocUpdate { alloc_id, task_states: [("server".to_owned(), state)].into(), ..fixtures::alloc_update() }
}

/// Like [`request`], for binary bodies.
pub async fn raw(server: &Server, method: &str, path: &str, body: &[u8]) -> (u16, Vec<u8>) {
    let mut tcp = TcpStream::connect(server.http_address().unwrap()).await.unwrap();
    let length = body.len();
    let head =
        format!("{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    tcp.write_all(head.as_bytes()).await.unwrap();
    let _ = tcp.write_all(body).await;
    let mut raw = Vec::new();
    let _ = tcp.read_to_end(&mut raw).await;
    let end = raw.windows(4).position(|four| four == b"\r\n\r\n").unwrap();
    let status = String::from_utf8_lossy(&raw[..end]).split(' ').nth(1).unwrap().parse().unwrap();
    (status, raw[end + 4..].to_vec())
}

/// An open event stream. Only lines that contain JSON are events.
pub struct Events(tokio::io::Lines<tokio::io::BufReader<TcpStream>>);

impl Events {
    pub async fn open(server: &Server, query: &str) -> Self {
        Self::at(server.http_address().unwrap(), query).await
    }

    pub async fn at(address: SocketAddr, query: &str) -> Self {
        use tokio::io::AsyncBufReadExt;
        let mut tcp = TcpStream::connect(address).await.unwrap();
        let head = format!("GET /v1/event/stream?{query} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n");
        tcp.write_all(head.as_bytes()).await.unwrap();
        Self(tokio::io::BufReader::new(tcp).lines())
    }

    /// The index after which the stream has every event. Asked before the first event.
    pub async fn begins(&mut self) -> u64 {
        loop {
            let line = tokio::time::timeout(TIMEOUT, self.0.next_line()).await.expect("no answer came in time");
            if let Some(index) = line.unwrap().unwrap().to_lowercase().strip_prefix("x-nomad-index: ") {
                return index.parse().unwrap();
            }
        }
    }

    /// The next event; `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<Value> {
        loop {
            let line = tokio::time::timeout(TIMEOUT, self.0.next_line()).await.expect("no event came in time");
            match line.ok().flatten()? {
                line if line.starts_with('{') => return Some(serde_json::from_str(&line).unwrap()),
                line if line == "0" => return None,
                _ => {}
            }
        }
    }

    /// The next batch: its index, and the topic, type and key of each event.
    pub async fn batch(&mut self) -> (u64, Vec<(String, String, String)>) {
        let value = self.next().await.expect("the stream ended");
        let text = |event: &Value, field: &str| event[field].as_str().unwrap().to_owned();
        let events = value["Events"].as_array().expect("an array of events").iter();
        let events = events.map(|event| (text(event, "Topic"), text(event, "Type"), text(event, "Key"))).collect();
        (value["Index"].as_u64().unwrap(), events)
    }
}
