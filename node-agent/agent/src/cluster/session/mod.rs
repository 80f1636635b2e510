//! The agent's side of its session with the servers: dials a server, sends a Hello, follows
//! redirections to the leader, reports state and receives pushes.
//!
//! Losing the session changes nothing on the node: tasks, checks and the data path continue with
//! the last state they received. The next Hello carries everything that happened meanwhile.

mod assigned;
mod dialer;
mod reports;

pub use dialer::merge_unique;

use crate::allocs::Allocs;
use crate::cluster::discovery::ServerDiscovery;
use crate::cluster::enroll::{NodeCredentials, TrustBundle};
use crate::cluster::routing::{self, LatestRouting};
use crate::cluster::tunnels::Tunnels;
use crate::datapath::DataPath;
use crate::node::store::Store;
use crate::util::random::Jitter;
use assigned::AssignedAllocs;
use bpf_loader::one_line;
use dialer::Dialer;
use liveness::Report;
use model::{AllocUpdate, Epoch, Node, Registrations, RoutingSnapshot, features};
use reports::{ReportTracker, services_message};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, Interval, interval, interval_at, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use wire::chunks::Reassembler;
use wire::pb;
use wire::session::{AgentMessage, Hello, ServerMessage};

const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for sending registered services again: the servers may have refused them while some of
/// them did not support such services.
const SERVICES_RESEND_INTERVAL: Duration = Duration::from_secs(60);
const HEARTBEAT_MIN: Duration = Duration::from_millis(100);
const CLOSED: &str = "it closed the session";

/// Minimum time between two reports. A node sends at most five per second, however many of its tasks flap.
const REPORT_SPACING: Duration = Duration::from_millis(200);

/// How long to wait for the outcome of the first Hello, which is sent only after the data path is attached.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// State of the connection to the servers, for `/v1/agent/self` and health checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionStatus {
    pub connected_to: Option<SocketAddr>,
    pub servers: Vec<SocketAddr>,
    pub last_error: Option<String>,
}

impl SessionStatus {
    /// Waits, for a limited time, until a server has accepted this node or an attempt has failed.
    /// This matters only shortly after the agent's start.
    pub async fn wait_for_first_attempt(mut status_rx: watch::Receiver<Self>) {
        let is_known = |status_rx: &Self| status_rx.connected_to.is_some() || status_rx.last_error.is_some();
        let _ = timeout(FIRST_ATTEMPT_TIMEOUT, status_rx.wait_for(is_known)).await;
    }
}

pub struct Session {
    /// The node's current description. A change starts a new session.
    pub node: watch::Receiver<Arc<Node>>,
    pub credentials: NodeCredentials,
    /// The servers from the configuration.
    pub discovery: ServerDiscovery,
    /// The servers known before the agent's last start. Those in the configuration may have been replaced since.
    pub stored_servers: Vec<SocketAddr>,
    /// Provides the number of each session, by which servers reject late messages of older sessions.
    pub store: Store,
    pub allocs: Allocs,
    /// What programs have registered on this node.
    pub services: watch::Receiver<Arc<Registrations>>,
    pub data_path: Arc<dyn DataPath>,
    pub tunnels: Tunnels,
    pub jitter: Jitter,
    pub status: watch::Sender<SessionStatus>,
    /// Publishes the newest routing to other parts of the agent; the data path receives it as well.
    pub routing: watch::Sender<Option<RoutingSnapshot>>,
}

/// A server refused this node and gave a reason.
#[derive(Debug, thiserror::Error)]
#[error("the server {server} refused this node: {reason}")]
pub struct RegistrationRefused {
    pub server: SocketAddr,
    pub reason: String,
}

/// Why an established session ended.
enum SessionEnd {
    /// The node's description has changed, which only a new Hello can report.
    NodeChanged,
    Lost(String),
    /// The connection failed: the server or the network may be down.
    Broken(String),
}

/// Why one connection ended.
enum ConnectionEnd {
    Redirected(Option<SocketAddr>),
    RegistrationRefused(String),
    Lost { reason: String, welcomed: bool },
}

impl Session {
    /// Keeps a session for as long as the agent runs. If the very first Hello is refused, the
    /// refusal is sent to `first_refusal`.
    pub async fn run(self, first_refusal: oneshot::Sender<RegistrationRefused>) {
        let (credentials, status_rx, jitter) = (self.credentials.clone(), self.status.subscribe(), self.jitter.fork(1));
        tokio::select! {
            () = credentials.keep_valid(status_rx, jitter) => {}
            () = self.keep_connected(first_refusal) => {}
        }
    }

    /// Dials one server after the other, and again whenever a session has ended.
    async fn keep_connected(mut self, first_refusal: oneshot::Sender<RegistrationRefused>) {
        let mut first_refusal = Some(first_refusal);
        let mut dialer = Dialer::new(self.discovery.addresses(), &self.stored_servers);
        let routes = self.routing.clone();
        routing::forward(Arc::clone(&self.data_path), routes.subscribe());
        let seed = (self.jitter.fork(2).fraction() * u64::MAX as f64) as u64;
        let (id, address) = (self.node.borrow().id, self.node.borrow().address);
        let probes = crate::cluster::probes::start(id, address, routes.subscribe(), seed);
        let mut routing = LatestRouting::new(routes);
        loop {
            let Some(server) = dialer.next() else {
                self.set_status(None, Some("servers: none of the names has an address".to_owned()), &dialer);
                dialer.on_failure();
                self.pause(&mut dialer).await;
                continue;
            };
            match self.connect(server, &mut dialer, &mut routing, probes.clone()).await {
                ConnectionEnd::Redirected(leader) => dialer.on_redirected(leader),
                ConnectionEnd::RegistrationRefused(reason) => {
                    tracing::error!(%server, reason, "the server refused this node");
                    self.set_status(None, Some(format!("{server} refused this node: {reason}")), &dialer);
                    dialer.on_failure();
                    if !dialer.was_welcomed
                        && let Some(sender) = first_refusal.take()
                    {
                        let _ = sender.send(RegistrationRefused { server, reason });
                    }
                }
                ConnectionEnd::Lost { reason, welcomed } => {
                    self.log_lost(server, reason, welcomed, &dialer);
                    dialer.on_failure();
                }
            }
            self.pause(&mut dialer).await;
        }
    }

    /// Waits before the next attempt. Meanwhile, the configured names are looked up again: the servers may have moved.
    async fn pause(&mut self, dialer: &mut Dialer) {
        let delay = dialer.delay(self.jitter.fraction());
        if !delay.is_zero() {
            let (configured, ()) = tokio::join!(self.discovery.resolve(delay), sleep(delay));
            dialer.on_resolved(configured);
        }
    }

    /// Logs why a connection ended, but not the same reason again and again: without servers a node
    /// retries every second.
    fn log_lost(&self, server: SocketAddr, reason: String, welcomed: bool, dialer: &Dialer) {
        let error = format!("{server}: {reason}");
        if welcomed || self.status.borrow().last_error.as_ref() != Some(&error) {
            tracing::warn!(%server, reason, welcomed, "no session; tasks and data path go on");
        }
        self.set_status(None, Some(error), dialer);
    }

    fn set_status(&self, connected_to: Option<SocketAddr>, last_error: Option<String>, dialer: &Dialer) {
        let status = SessionStatus { connected_to, servers: dialer.servers.clone(), last_error };
        self.status.send_replace(status);
    }

    /// Dials a server. If it accepts this node, keeps the session for as long as possible.
    async fn connect(
        &mut self,
        server: SocketAddr,
        dialer: &mut Dialer,
        routing: &mut LatestRouting,
        mut probes: watch::Receiver<Report>,
    ) -> ConnectionEnd {
        let lost = |reason: String| ConnectionEnd::Lost { reason, welcomed: false };
        let mut reports = ReportTracker::new(self.allocs.reports());
        let (mut inbound, messages) = match timeout(HELLO_TIMEOUT, self.open(server, reports.take_unsent())).await {
            Ok(Ok(streams)) => streams,
            Ok(Err(reason)) => return lost(reason),
            Err(_) => return lost(format!("no answer within {HELLO_TIMEOUT:?}")),
        };
        match timeout(HELLO_TIMEOUT, receive(&mut inbound)).await {
            Ok(Ok(Some(ServerMessage::Welcome { heartbeat_interval, servers, server_level, .. }))) => {
                self.on_welcome(server, &servers, dialer).await;
                // Send the current report at once, if the server supports it.
                probes.mark_changed();
                let probes = (server_level >= features::PROBES).then_some(probes);
                let services = (server_level >= features::NODE_SERVICES).then(|| self.services.clone());
                let outbound = Outbound { messages, reports, probes, services };
                match self.exchange(server, inbound, outbound, heartbeat_interval, routing).await {
                    SessionEnd::NodeChanged => ConnectionEnd::Redirected(Some(server)),
                    SessionEnd::Lost(reason) => ConnectionEnd::Lost { reason, welcomed: true },
                    SessionEnd::Broken(reason) => {
                        dialer.on_broken(server);
                        ConnectionEnd::Lost { reason, welcomed: true }
                    }
                }
            }
            Ok(Ok(Some(ServerMessage::NotLeader { leader }))) => ConnectionEnd::Redirected(leader),
            Ok(Ok(Some(ServerMessage::Refused { reason }))) => ConnectionEnd::RegistrationRefused(reason),
            Ok(Ok(None)) => lost(CLOSED.to_owned()),
            Ok(Ok(Some(_))) => lost("it began with something else than an answer to the hello".to_owned()),
            Ok(Err(reason)) => lost(reason),
            Err(_) => lost(format!("no welcome within {HELLO_TIMEOUT:?}")),
        }
    }

    async fn on_welcome(&self, server: SocketAddr, servers: &[SocketAddr], dialer: &mut Dialer) {
        self.store_servers(servers).await;
        dialer.on_welcome(server, servers);
        tracing::info!(%server, "session open");
        self.set_status(Some(server), None, dialer);
    }

    /// Opens the stream, and sends the Hello with these reports. Others may follow.
    async fn open(
        &mut self,
        server: SocketAddr,
        allocs: Vec<AllocUpdate>,
    ) -> Result<(Inbound, mpsc::Sender<pb::AgentMessage>), String> {
        let channel = self.credentials.channel(server).map_err(|error| one_line(&error))?;
        let (messages, queue) = mpsc::channel(64);
        let epoch = self.next_epoch().await?;
        let node = Node { epoch, ..Node::clone(&self.node.borrow_and_update()) };
        let hello = Hello {
            version: model::VERSION.to_owned(),
            feature_level: model::FEATURE_LEVEL,
            node,
            allocs,
            accepts_routing_deltas: true,
        };
        let hello = AgentMessage::Hello(Box::new(hello));
        messages.send(timestamped(hello)).await.map_err(|_| "the stream closed".to_owned())?;
        let mut client = pb::agents_client::AgentsClient::new(channel)
            .max_decoding_message_size(pki::RPC_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(pki::RPC_MESSAGE_BYTES_MAX);
        let reply = client.session(ReceiverStream::new(queue)).await.map_err(|status| describe(&status))?;
        Ok((Inbound { stream: reply.into_inner(), pieces: Reassembler::default() }, messages))
    }

    /// Stores the servers for the agent's next start.
    async fn store_servers(&self, servers: &[SocketAddr]) {
        let (store, servers) = (self.store.clone(), servers.to_vec());
        let kept = tokio::task::spawn_blocking(move || store.save_servers(&servers)).await;
        if let Ok(Err(error)) = kept {
            tracing::warn!(error = one_line(&error), "the next start of the agent may not know all servers");
        }
    }

    async fn next_epoch(&self) -> Result<Epoch, String> {
        let store = self.store.clone();
        let epoch = tokio::task::spawn_blocking(move || store.next_epoch()).await.map_err(|error| error.to_string())?;
        epoch.map_err(|error| one_line(&error))
    }

    /// Sends and receives messages until the session ends.
    async fn exchange(
        &mut self,
        server: SocketAddr,
        mut inbound: Inbound,
        mut outbound: Outbound,
        heartbeat: Duration,
        routing: &mut LatestRouting,
    ) -> SessionEnd {
        let heartbeat = heartbeat.max(HEARTBEAT_MIN);
        let mut heartbeats = interval_at(Instant::now() + heartbeat, heartbeat);
        let mut may_report = Instant::now();
        let mut assigned = AssignedAllocs::default();
        let (mut probes, mut services) = (outbound.probes.take(), outbound.services.take());
        let mut resends = interval(SERVICES_RESEND_INTERVAL);
        let mut trust_changes = self.credentials.trust_changes();
        loop {
            let step = tokio::select! {
                message = receive(&mut inbound) => match message {
                    Ok(Some(message)) => self.on_message(server, message, &mut assigned, routing).await,
                    Ok(None) => Err(CLOSED.to_owned()),
                    Err(reason) => return SessionEnd::Broken(reason),
                },
                Ok(()) = self.node.changed() => return SessionEnd::NodeChanged,
                _ = heartbeats.tick() => outbound.send(AgentMessage::Heartbeat).await,
                Ok(()) = trust_changes.changed() => outbound.send(self.credentials.trust_message()).await,
                services = next_registrations(&mut services, &mut resends) => match services_message(services) {
                    Some(message) => outbound.send(message).await,
                    None => {
                        tracing::warn!("the services registered here are too large to be told the servers; shorten their tags and meta");
                        Ok(())
                    }
                },
                report = probe_report(&mut probes) => outbound.send(probe_message(report)).await,
                updates = outbound.reports.next_updates(may_report) => {
                    may_report = Instant::now() + REPORT_SPACING;
                    match updates {
                        Ok(updates) => outbound.send(AgentMessage::Allocs(updates)).await,
                        Err(reason) => Err(reason),
                    }
                }
            };
            if let Err(reason) = step {
                return SessionEnd::Lost(reason);
            }
        }
    }

    async fn on_message(
        &mut self,
        server: SocketAddr,
        message: ServerMessage,
        assigned: &mut AssignedAllocs,
        routing: &mut LatestRouting,
    ) -> Result<(), String> {
        match message {
            ServerMessage::Allocations { generation, allocs } => {
                assigned.replace(generation, allocs);
                self.allocs.push(generation, assigned.to_vec()).await;
            }
            ServerMessage::AllocationsDelta { base, generation, allocs, removed: gone } => {
                assigned.apply_delta(base, generation, allocs, &gone)?;
                self.allocs.push(generation, assigned.to_vec()).await;
            }
            ServerMessage::Routing(snapshot) => routing.apply_snapshot(snapshot),
            ServerMessage::RoutingDelta(delta) => routing.apply_delta(delta)?,
            ServerMessage::OpenTunnel { id } => self.tunnels.open(server, id),
            ServerMessage::NotLeader { .. } => return Err("it does not lead any more".to_owned()),
            ServerMessage::Refused { reason } => return Err(format!("it ended the session: {reason}")),
            ServerMessage::Welcome { .. } => return Err("it said welcome twice".to_owned()),
            // Acknowledged only when the change is in effect: servers sign nothing with a new
            // authority before every node trusts it.
            ServerMessage::Trust { certificates_der, renew_within } => {
                self.credentials.trust(TrustBundle { roots_der: certificates_der, renew_within });
            }
        }
        Ok(())
    }
}

/// Receives the next message; `None` if the server has ended the session.
async fn receive(inbound: &mut Inbound) -> Result<Option<ServerMessage>, String> {
    while let Some(message) = inbound.stream.message().await.map_err(|status| describe(&status))? {
        if let Some(message) = inbound.pieces.push(message).map_err(|error| format!("unreadable message: {error}"))? {
            return Ok(Some(message));
        }
    }
    Ok(None)
}

/// Formats a status without tonic's chain of causes, which repeats the same text.
fn describe(status: &tonic::Status) -> String {
    if pki::is_unknown_ca_error(status) {
        return "it is of another cluster. If that took the place of this node's own, make a token there with `meshctl token create \
                -role agent` and start this agent with `-token`"
            .to_owned();
    }
    format!("{:?}: {}", status.code(), status.message())
}

fn probe_message(report: Report) -> AgentMessage {
    let (answering, unreachable) = (report.answering, report.unreachable);
    AgentMessage::Probes { answering: answering.into_iter().collect(), unreachable: unreachable.into_iter().collect() }
}

/// Waits for a new probe report; forever if the server does not support them.
async fn probe_report(probes: &mut Option<watch::Receiver<Report>>) -> Report {
    let Some(probes) = probes else { return std::future::pending().await };
    match probes.changed().await {
        Ok(()) => probes.borrow_and_update().clone(),
        Err(_) => std::future::pending().await,
    }
}

/// Waits until the registered services have changed or are due to be sent again. Returns at once in a new session.
async fn next_registrations(
    services: &mut Option<watch::Receiver<Arc<Registrations>>>,
    resends: &mut Interval,
) -> Registrations {
    let Some(services) = services else { return std::future::pending().await };
    tokio::select! {
        _ = resends.tick() => {}
        Ok(()) = services.changed() => {}
    }
    Registrations::clone(&services.borrow_and_update())
}

/// The incoming half of the session.
struct Inbound {
    stream: Streaming<pb::ServerMessage>,
    pieces: Reassembler,
}

/// The outgoing half of the session.
struct Outbound {
    messages: mpsc::Sender<pb::AgentMessage>,
    /// `None` if the server does not support it.
    services: Option<watch::Receiver<Arc<Registrations>>>,
    /// `None` if the server does not support it.
    probes: Option<watch::Receiver<Report>>,
    reports: ReportTracker,
}

impl Outbound {
    async fn send(&self, message: AgentMessage) -> Result<(), String> {
        self.messages.send(timestamped(message)).await.map_err(|_| "the connection is gone".to_owned())
    }
}

/// The message with the time, from which servers see how far this node's clock is off.
fn timestamped(message: AgentMessage) -> pb::AgentMessage {
    pb::AgentMessage { sent_at: crate::util::clock::now().0, ..message.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn first_attempt_is_awaited_only_once() {
        let (status, status_rx) = watch::channel(SessionStatus::default());
        let first = tokio::spawn(SessionStatus::wait_for_first_attempt(status_rx.clone()));
        tokio::task::yield_now().await;
        assert!(!first.is_finished());
        status.send_replace(SessionStatus { last_error: Some("refused".to_owned()), ..SessionStatus::default() });
        first.await.unwrap();
        SessionStatus::wait_for_first_attempt(status_rx).await;
    }

    #[tokio::test]
    async fn a_server_of_another_cluster_is_reported_with_advice() {
        let dir = tempfile::tempdir().unwrap();
        let own = crate::cluster::enroll::tests::credentials(dir.path()).await;
        let (server, _) = crate::cluster::enroll::tests::foreign_server().await;
        let mut client = pb::agents_client::AgentsClient::new(own.channel(server).unwrap());
        let refused = client.renew(pb::RenewRequest { csr_pem: String::new() }).await.unwrap_err();
        assert!(describe(&refused).contains("meshctl token create"), "{refused:?}");
    }
}
