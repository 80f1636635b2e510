//! The agent's side of its session with the servers: dials a server, sends a Hello, follows
//! redirections to the leader, reports state and receives pushes.
//!
//! Losing the session changes nothing on the node: tasks, checks and the data path continue with
//! the last state they received. The next Hello carries everything that happened meanwhile.

mod assigned;
mod dialer;
pub(super) mod mesh;
mod records;
mod reports;
mod services;

pub use dialer::merge_unique;

use super::{AllocReports, Assignment, LinkGaps, SessionStatus};
use crate::cluster::discovery::ServerDiscovery;
use crate::cluster::enroll::{EnrollError, NodeCredentials, TrustBundle};
use crate::cluster::routing::{DeltaError, LatestRouting, SavedRouting};
use crate::cluster::tunnels::Tunnels;
use crate::node::repairs::Incident;
use crate::node::store::{Store, StoreError};
use crate::util::clock::human;
use crate::util::grpc;
use crate::util::random::Jitter;
use assigned::AssignedAllocs;
use cluster_state::{FEATURE_LEVEL, features};
use dialer::Dialer;
use futures::future::BoxFuture;
use liveness::Report;
use mesh::{Due, MeshProgress, ProgressReporter};
use model::{AllocUpdate, Epoch, Generation, Node, NodeRecords, Pressure, RegistrationSet, RoutingSnapshot};
use reports::ReportTracker;
use services::ServiceReporter;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinError;
use tokio::time::{Instant, interval_at, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use usertext::one_line;
use wire::chunks::Reassembler;
use wire::pb;
use wire::session::{AgentMessage, Hello, Resume, ServerMessage};

const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
const HEARTBEAT_MIN: Duration = Duration::from_millis(100);
/// A server that has not read for this long has given the session up, or is gone.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// A node without a session is suspect after a second.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Minimum time between two reports. A node sends at most five per second, however many of its tasks flap.
const REPORT_SPACING: Duration = Duration::from_millis(200);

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
    /// Receives the allocations that the servers assign.
    pub assignments: mpsc::Sender<Assignment>,
    pub reports: watch::Receiver<AllocReports>,
    /// What programs have registered on this node.
    pub services: watch::Receiver<RegistrationSet>,
    pub tunnels: Tunnels,
    pub jitter: Jitter,
    pub status: watch::Sender<SessionStatus>,
    /// Publishes the newest routing.
    pub routing: watch::Sender<Option<RoutingSnapshot>>,
    pub saved_routing: SavedRouting,
    /// The routing that the data path has applied, which heartbeats report.
    pub applied_routing: watch::Receiver<Generation>,
    pub mesh: watch::Receiver<MeshProgress>,
    /// What the machine is short of, which heartbeats report.
    pub pressure: watch::Receiver<Pressure>,
    /// They wait here while there is no session.
    pub incidents: mpsc::Receiver<Incident>,
    pub link_gaps: LinkGaps,
}

/// A server refused this node and gave a reason.
#[derive(Debug, thiserror::Error)]
#[error("server {server} refused to register this node: {reason}")]
pub struct RegistrationRefused {
    pub server: SocketAddr,
    pub reason: String,
}

/// Why a session could not be opened, or ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(transparent)]
    Credentials(#[from] EnrollError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to access the state file")]
    StoreTask(#[from] JoinError),
    #[error("{}", describe(.0))]
    Rpc(Status),
    #[error("timed out after {} waiting for {}", human(HELLO_TIMEOUT), .0)]
    Timeout(&'static str),
    #[error("the server closed the session")]
    Closed,
    #[error("the connection was closed")]
    Disconnected,
    #[error("the server has accepted no message for {}", human(SEND_TIMEOUT))]
    SendTimeout,
    #[error("the server is no longer the leader")]
    NotLeader,
    #[error("the server ended the session: {0}")]
    Refused(String),
    #[error("protocol error: {0}")]
    Protocol(&'static str),
    #[error("invalid message")]
    InvalidMessage(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("received an allocation delta for generation {base}, but this node is at {current}")]
    AllocDeltaBase { base: Generation, current: Generation },
    #[error(transparent)]
    RoutingDelta(#[from] DeltaError),
    #[error("the agent is shutting down")]
    AgentStopping,
}

/// Why an established session ended.
enum SessionEnd {
    /// The node's description has changed, which only a new Hello can report.
    NodeChanged,
    Lost(SessionError),
    /// The connection failed: the server or the network may be down.
    Broken(SessionError),
}

/// What lasts from one session to the next.
struct Continuity {
    routing: LatestRouting,
    /// `None` before the first Hello.
    first_epoch: Option<Epoch>,
    /// Of the routing that was on the disk when the agent started.
    saved_generation: Generation,
}

/// Why one connection ended.
enum ConnectionEnd {
    Redirected(Option<SocketAddr>),
    Refused(String),
    /// The server wants another Hello, with these records.
    RecordsWanted(Box<NodeRecords>),
    Lost {
        error: SessionError,
        welcomed: bool,
    },
}

impl Session {
    /// Keeps a session for as long as the agent runs. If the very first Hello is refused, the
    /// refusal is sent to `first_refusal`.
    pub fn run(self, first_refusal: oneshot::Sender<RegistrationRefused>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let credentials = self.credentials.clone();
            let status_rx = self.status.subscribe();
            let jitter = self.jitter.fork(1);
            tokio::select! {
                () = credentials.keep_valid(status_rx, jitter) => {}
                () = self.keep_connected(first_refusal) => {}
            }
        })
    }

    /// Dials one server after the other, and again whenever a session has ended.
    async fn keep_connected(mut self, first_refusal: oneshot::Sender<RegistrationRefused>) {
        let mut first_refusal = Some(first_refusal);
        let mut dialer = Dialer::new(self.discovery.addresses(), &self.stored_servers);
        let routes = self.routing.clone();
        let seed = (self.jitter.fork(2).fraction() * u64::MAX as f64) as u64;
        let id = self.node.borrow().id;
        let address = self.node.borrow().address;
        let probes = crate::cluster::probes::start(id, address, routes.subscribe(), self.link_gaps.clone(), seed);
        let routing = LatestRouting::new(routes, id, Arc::clone(&self.saved_routing));
        let saved_routing = Arc::clone(&self.saved_routing);
        let saved = tokio::task::spawn_blocking(move || saved_routing()).await.ok().flatten();
        let saved_generation = saved.map_or(Generation(0), |saved| saved.generation);
        let mut continuity = Continuity { routing, first_epoch: None, saved_generation };
        let mut records = None;
        loop {
            let Some(server) = dialer.next() else {
                self.set_disconnected("servers: failed to resolve any server address".to_owned(), &dialer);
                dialer.on_failure();
                self.pause(&mut dialer).await;
                continue;
            };
            match self.connect(server, &mut dialer, &mut continuity, probes.clone(), records.take()).await {
                ConnectionEnd::RecordsWanted(wanted) => {
                    records = Some(*wanted);
                    dialer.on_redirected(Some(server));
                }
                ConnectionEnd::Redirected(leader) => dialer.on_redirected(leader),
                ConnectionEnd::Refused(reason) => {
                    tracing::error!(%server, reason, "server refused to register this node");
                    self.set_disconnected(format!("{server} refused this node: {reason}"), &dialer);
                    dialer.on_failure();
                    if !dialer.was_welcomed
                        && let Some(sender) = first_refusal.take()
                    {
                        let _ = sender.send(RegistrationRefused { server, reason });
                    }
                }
                ConnectionEnd::Lost { error, welcomed } => {
                    self.log_lost(server, &error, welcomed, &dialer);
                    dialer.on_failure();
                }
            }
            self.pause(&mut dialer).await;
        }
    }

    /// Waits before the next attempt. Meanwhile, the configured names are looked up again: the servers may have moved.
    /// A server that is added ends the wait.
    async fn pause(&mut self, dialer: &mut Dialer) {
        let delay = dialer.delay(self.jitter.fraction());
        if delay.is_zero() {
            return;
        }
        let resume_at = Instant::now() + delay;
        let mut configured = self.discovery.resolve(delay).await;
        if timeout_at(resume_at, self.discovery.changed()).await.is_ok() {
            configured = self.discovery.resolve(HELLO_TIMEOUT).await;
        }
        dialer.on_resolved(configured);
    }

    /// Logs why a connection ended, unless the error repeats: without servers, a node retries every second.
    fn log_lost(&self, server: SocketAddr, error: &SessionError, welcomed: bool, dialer: &Dialer) {
        let error = one_line(error);
        let last_error = format!("{server}: {error}");
        if welcomed {
            tracing::warn!(%server, error, "lost the session; tasks and the data path keep running");
        } else if self.status.borrow().last_error.as_ref() != Some(&last_error) {
            tracing::warn!(%server, error, "failed to open a session; tasks and the data path keep running");
        }
        self.set_disconnected(last_error, dialer);
    }

    fn set_disconnected(&self, error: String, dialer: &Dialer) {
        let servers = dialer.servers.clone();
        // A cluster's feature level never falls.
        let SessionStatus { feature_level, seen_from, disconnected_at, .. } = *self.status.borrow();
        self.status.send_replace(SessionStatus {
            servers,
            last_error: Some(error),
            disconnected_at: disconnected_at.or(Some(crate::util::clock::now())),
            feature_level,
            seen_from,
            connected_to: None,
        });
    }

    /// Dials a server. If it accepts this node, keeps the session for as long as possible.
    async fn connect(
        &mut self,
        server: SocketAddr,
        dialer: &mut Dialer,
        continuity: &mut Continuity,
        mut probes: watch::Receiver<Report>,
        records: Option<NodeRecords>,
    ) -> ConnectionEnd {
        let lost = |error| ConnectionEnd::Lost { error, welcomed: false };
        let mut reports = ReportTracker::new(self.reports.clone());
        let (mut inbound, messages) =
            match timeout(HELLO_TIMEOUT, self.open(server, continuity, reports.take_unsent(), records)).await {
                Ok(Ok(streams)) => streams,
                Ok(Err(error)) => return lost(error),
                Err(_) => return lost(SessionError::Timeout("the connection")),
            };
        match timeout(HELLO_TIMEOUT, receive(&mut inbound)).await {
            Ok(Ok(Some(ServerMessage::Welcome { heartbeat_interval, servers, feature_level, cluster_id }))) => {
                if let Err(error) = features::check_peer("the cluster", feature_level) {
                    return ConnectionEnd::Refused(error.to_string());
                }
                self.store_servers(&servers, cluster_id).await;
                self.on_welcome(server, &servers, feature_level, dialer).await;
                continuity.routing.on_session_opened();
                // Send the current probe report at once.
                probes.mark_changed();
                let services = ServiceReporter::new(self.services.clone());
                let outbound = Outbound { messages, reports, probes, services };
                match self
                    .exchange(server, inbound, outbound, heartbeat_interval, &mut continuity.routing, dialer)
                    .await
                {
                    SessionEnd::NodeChanged => ConnectionEnd::Redirected(Some(server)),
                    SessionEnd::Lost(error) => ConnectionEnd::Lost { error, welcomed: true },
                    SessionEnd::Broken(error) => {
                        dialer.on_broken(server);
                        ConnectionEnd::Lost { error, welcomed: true }
                    }
                }
            }
            Ok(Ok(Some(ServerMessage::NotLeader { leader }))) => ConnectionEnd::Redirected(leader),
            Ok(Ok(Some(ServerMessage::Refused { reason }))) => ConnectionEnd::Refused(reason),
            Ok(Ok(Some(ServerMessage::EpochTooLow { known, .. }))) => match self.next_epoch(known).await {
                Ok(_) => {
                    // The registration is of an agent that ran before this one.
                    continuity.first_epoch = None;
                    tracing::warn!(
                        "the data directory is older than this node's last session; catching up with the servers"
                    );
                    ConnectionEnd::Redirected(Some(server))
                }
                Err(error) => lost(error),
            },
            Ok(Ok(Some(ServerMessage::RecordsWanted))) => match self.collect_records().await {
                Ok(records) => ConnectionEnd::RecordsWanted(Box::new(records)),
                Err(error) => lost(error),
            },
            Ok(Ok(None)) => lost(SessionError::Closed),
            Ok(Ok(Some(_))) => lost(SessionError::Protocol("the first message is not a reply to the Hello")),
            Ok(Err(error)) => lost(error),
            Err(_) => lost(SessionError::Timeout("the Welcome")),
        }
    }

    async fn on_welcome(&self, server: SocketAddr, servers: &[SocketAddr], feature_level: u32, dialer: &mut Dialer) {
        dialer.on_welcome(server, servers);
        tracing::info!(%server, "session opened");
        let servers = dialer.servers.clone();
        let seen_from = self.status.borrow().seen_from;
        self.status.send_replace(SessionStatus {
            connected_to: Some(server),
            seen_from,
            servers,
            last_error: None,
            disconnected_at: None,
            feature_level,
        });
    }

    /// Opens the stream, and sends the Hello with these reports. Others may follow.
    async fn open(
        &mut self,
        server: SocketAddr,
        continuity: &mut Continuity,
        allocs: Vec<AllocUpdate>,
        records: Option<NodeRecords>,
    ) -> Result<(Inbound, mpsc::Sender<pb::AgentMessage>), SessionError> {
        let patience = pki::Patience::default();
        let channel = self.credentials.patient_channel(server, patience.clone())?;
        let (messages, queue) = mpsc::channel(64);
        let epoch = self.next_epoch(Epoch(0)).await?;
        let node = Node { epoch, ..Node::clone(&self.node.borrow_and_update()) };
        let hello = Hello {
            version: model::VERSION.to_owned(),
            feature_level: FEATURE_LEVEL,
            node,
            allocs,
            lacks_allocs: self.lacks_allocs().await?,
            last_generation: match continuity.routing.generation() {
                Generation(0) => continuity.saved_generation,
                received => received,
            },
            records,
            resume: Some(Resume {
                first_epoch: *continuity.first_epoch.get_or_insert(epoch),
                routing: continuity.routing.resumable(),
                had_wrong_routing: continuity.routing.is_wrong(),
            }),
        };
        let hello = AgentMessage::Hello(Box::new(hello));
        messages.send(timestamped(hello)).await.map_err(|_| SessionError::Disconnected)?;
        let mut client = pb::agents_client::AgentsClient::new(channel)
            .max_decoding_message_size(pki::RPC_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(pki::RPC_MESSAGE_BYTES_MAX);
        let reply = client.session(ReceiverStream::new(queue)).await.map_err(SessionError::Rpc)?;
        let source = reply.metadata().get(wire::SOURCE_ADDRESS_HEADER);
        let seen_from = source.and_then(|source| source.to_str().ok()?.parse().ok());
        self.status.send_if_modified(|status| std::mem::replace(&mut status.seen_from, seen_from) != seen_from);
        Ok((Inbound { stream: reply.into_inner(), chunks: Reassembler::default(), patience }, messages))
    }

    /// Stores the servers for the agent's next start, and their cluster's ID unless that is empty.
    async fn store_servers(&self, servers: &[SocketAddr], cluster_id: String) {
        let store = self.store.clone();
        let servers = servers.to_vec();
        let save = move || store.save_servers(&servers).and(store.save_cluster_id(&cluster_id));
        match timeout(HELLO_TIMEOUT, tokio::task::spawn_blocking(save)).await {
            Ok(Ok(Err(error))) => tracing::warn!(error = one_line(&error), "failed to store the server list"),
            Err(_) => tracing::warn!("the disk is slow to store the server list; not waiting for it"),
            Ok(_) => {}
        }
    }

    async fn lacks_allocs(&self) -> Result<bool, SessionError> {
        let store = self.store.clone();
        Ok(tokio::task::spawn_blocking(move || store.lacks_allocs()).await??)
    }

    async fn collect_records(&self) -> Result<NodeRecords, SessionError> {
        let store = self.store.clone();
        let saved_routing = Arc::clone(&self.saved_routing);
        Ok(tokio::task::spawn_blocking(move || records::collect(&store, &saved_routing)).await??)
    }

    async fn next_epoch(&self, known: Epoch) -> Result<Epoch, SessionError> {
        let store = self.store.clone();
        Ok(tokio::task::spawn_blocking(move || store.next_epoch_above(known)).await??)
    }

    /// Sends and receives messages until the session ends.
    async fn exchange(
        &mut self,
        server: SocketAddr,
        mut inbound: Inbound,
        mut outbound: Outbound,
        heartbeat: Duration,
        routing: &mut LatestRouting,
        dialer: &mut Dialer,
    ) -> SessionEnd {
        let heartbeat = heartbeat.max(HEARTBEAT_MIN);
        let mut heartbeats = interval_at(Instant::now() + heartbeat, heartbeat);
        let mut may_report = Instant::now();
        let store = self.store.clone();
        let lacks_allocs = tokio::task::spawn_blocking(move || store.lacks_allocs()).await;
        let mut assigned = AssignedAllocs::new(!matches!(lacks_allocs, Ok(Ok(false))));
        // Waiting for the allocation manager would stop the heartbeats, and hide the end of the session.
        let mut undelivered: Option<Assignment> = None;
        let assignments = self.assignments.clone();
        let mut trust_changes = self.credentials.trust_changes();
        let mut progress =
            ProgressReporter::new(self.mesh.clone(), self.applied_routing.clone(), self.routing.subscribe());
        loop {
            let nodes = self.routing.borrow().as_ref().map_or(0, |routing| routing.nodes.len());
            inbound.patience.set(liveness::patience_with_leader(nodes));
            let step = tokio::select! {
                message = receive(&mut inbound) => match message {
                    Ok(Some(message)) => self.on_message(server, message, &mut assigned, &mut undelivered, routing),
                    Ok(None) => Err(SessionError::Closed),
                    Err(error) => return SessionEnd::Broken(error),
                },
                Ok(permit) = assignments.reserve(), if undelivered.is_some() => {
                    if let Some(assignment) = undelivered.take() {
                        permit.send(assignment);
                    }
                    Ok(())
                }
                Ok(()) = self.node.changed() => {
                    close(outbound, inbound).await;
                    return SessionEnd::NodeChanged;
                }
                _ = heartbeats.tick() => outbound.send(self.heartbeat(&mut progress)).await,
                Ok(()) = trust_changes.changed() => self.report_trust(&progress, &mut outbound).await,
                due = progress.next() => match due {
                    Due::Heartbeat => outbound.send(self.heartbeat(&mut progress)).await,
                    Due::Trust => self.report_trust(&progress, &mut outbound).await,
                },
                services = outbound.services.next() => match services {
                    Ok(message) => outbound.send(message).await,
                    Err(error) => {
                        tracing::warn!(%error, "failed to report registered services");
                        Ok(())
                    }
                },
                Some(incident) = self.incidents.recv() => outbound.send(match incident {
                    Incident::DaemonCrash(crash) => AgentMessage::DaemonCrash(crash),
                    Incident::Repair(repair) => AgentMessage::Repair(repair),
                    Incident::BackupProblem(problem) => AgentMessage::BackupProblem(problem),
                }).await,
                report = probe_report(&mut outbound.probes) => outbound.send(probe_message(report)).await,
                updates = outbound.reports.next_updates(may_report) => {
                    may_report = Instant::now() + REPORT_SPACING;
                    match updates {
                        Ok(updates) => outbound.send(AgentMessage::Allocs(updates)).await,
                        Err(error) => Err(error),
                    }
                }
            };
            if let Err(error) = step {
                return SessionEnd::Lost(error);
            }
            if let Some(acknowledgement) = inbound.chunks.take_acknowledgement()
                && let Err(error) = outbound.send(acknowledgement).await
            {
                return SessionEnd::Lost(error);
            }
            self.follow_servers(routing, dialer).await;
        }
    }

    /// Servers join and leave during a session.
    async fn follow_servers(&self, routing: &LatestRouting, dialer: &mut Dialer) {
        let Some(servers) = routing.servers().filter(|servers| !servers.is_empty()) else { return };
        if !dialer.has_advertised(&servers) {
            dialer.on_advertised(&servers);
            self.status.send_modify(|status| status.servers.clone_from(&dialer.servers));
            self.store_servers(&servers, String::new()).await;
        }
    }

    fn heartbeat(&self, progress: &mut ProgressReporter) -> AgentMessage {
        progress.heartbeat(self.pressure.borrow().clone())
    }

    async fn report_trust(&self, progress: &ProgressReporter, outbound: &mut Outbound) -> Result<(), SessionError> {
        match progress.trusted(self.credentials.trust_message(), &self.credentials.ca_pem()) {
            Some(message) => outbound.send(message).await,
            None => Ok(()),
        }
    }

    fn on_message(
        &mut self,
        server: SocketAddr,
        message: ServerMessage,
        assigned: &mut AssignedAllocs,
        undelivered: &mut Option<Assignment>,
        routing: &mut LatestRouting,
    ) -> Result<(), SessionError> {
        match message {
            ServerMessage::Allocations { generation, allocs } => {
                assigned.replace(generation, allocs);
                *undelivered = Some(Assignment { generation, allocs: assigned.to_vec() });
            }
            ServerMessage::AllocationsDelta { base, generation, allocs, removed: gone } => {
                assigned.apply_delta(base, generation, allocs, &gone)?;
                *undelivered = Some(Assignment { generation, allocs: assigned.to_vec() });
            }
            ServerMessage::Routing(snapshot) => routing.apply_snapshot(snapshot),
            ServerMessage::RoutingDelta(delta) => routing.apply_delta(delta)?,
            ServerMessage::OpenTunnel { id } => self.tunnels.open(server, id),
            ServerMessage::NotLeader { .. } => return Err(SessionError::NotLeader),
            ServerMessage::Refused { reason } | ServerMessage::EpochTooLow { reason, .. } => {
                return Err(SessionError::Refused(reason));
            }
            ServerMessage::RecordsWanted => {
                return Err(SessionError::Protocol("request for records after the Welcome"));
            }
            ServerMessage::Welcome { .. } => return Err(SessionError::Protocol("second Welcome")),
            // Acknowledged only when the change is in effect: servers sign nothing with a new CA before every node
            // trusts it.
            ServerMessage::Trust { certificates_der, renew_within } => {
                self.credentials.trust(TrustBundle { roots_der: certificates_der, renew_within });
            }
        }
        Ok(())
    }
}

/// Receives the next message; `None` if the server has ended the session.
async fn receive(inbound: &mut Inbound) -> Result<Option<ServerMessage>, SessionError> {
    while let Some(message) = inbound.stream.message().await.map_err(SessionError::Rpc)? {
        if let Some(message) =
            inbound.chunks.push(message).map_err(|error| SessionError::InvalidMessage(error.into()))?
        {
            return Ok(Some(message));
        }
    }
    Ok(None)
}

/// Ends the session once the server has read what was sent. Dropping it would discard that, and events are not sent again.
async fn close(outbound: Outbound, mut inbound: Inbound) {
    drop(outbound);
    let until_closed = async { while let Ok(Some(_)) = inbound.stream.message().await {} };
    if timeout(CLOSE_TIMEOUT, until_closed).await.is_err() {
        tracing::debug!("timed out waiting for the server to close the session");
    }
}

/// Formats a status, with advice if the server belongs to another cluster.
fn describe(status: &Status) -> String {
    if pki::is_unknown_ca_error(status) {
        return "the server belongs to another cluster; if that cluster has replaced this node's, create a token there with \
                `meshctl token create -role agent` and start this agent with `-token`"
            .to_owned();
    }
    grpc::describe(status)
}

fn probe_message(report: Report) -> AgentMessage {
    AgentMessage::Probes {
        answering: report.answering.into_iter().collect(),
        unreachable: report.unreachable.into_iter().collect(),
        expects_link_gap: report.expects_link_gap,
    }
}

/// Waits for a new probe report.
async fn probe_report(probes: &mut watch::Receiver<Report>) -> Report {
    match probes.changed().await {
        Ok(()) => probes.borrow_and_update().clone(),
        Err(_) => std::future::pending().await,
    }
}

/// The incoming half of the session.
struct Inbound {
    stream: Streaming<pb::ServerMessage>,
    chunks: Reassembler,
    patience: pki::Patience,
}

/// The outgoing half of the session.
struct Outbound {
    messages: mpsc::Sender<pb::AgentMessage>,
    services: ServiceReporter,
    probes: watch::Receiver<Report>,
    reports: ReportTracker,
}

impl Outbound {
    async fn send(&self, message: AgentMessage) -> Result<(), SessionError> {
        let sent = timeout(SEND_TIMEOUT, self.messages.send(timestamped(message))).await;
        sent.map_err(|_| SessionError::SendTimeout)?.map_err(|_| SessionError::Disconnected)
    }
}

/// Adds the send time, from which servers estimate this node's clock skew.
fn timestamped(message: AgentMessage) -> pb::AgentMessage {
    pb::AgentMessage { sent_at: crate::util::clock::now().0, ..message.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_of_another_cluster_is_reported_with_advice() {
        let dir = tempfile::tempdir().unwrap();
        let own = crate::fixtures::credentials(dir.path()).await;
        let (server, _) = crate::cluster::enroll::tests::foreign_server().await;
        let mut client = pb::agents_client::AgentsClient::new(own.channel(server).unwrap());
        let refused = client.renew(pb::RenewRequest { csr_pem: String::new() }).await.unwrap_err();
        assert!(describe(&refused).contains("meshctl token create"), "{refused:?}");
    }
}
