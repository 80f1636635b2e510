//! The leader's sessions with agents. A task handles incoming messages. Outgoing messages are a stream
//! that creates each message only when the connection can take it, so a slow agent never has more than
//! one message waiting and always gets the newest state next. The two halves share only the session's
//! registration.

mod handshake;
mod held_reports;
mod node_services;
mod outbound;
mod reports;
mod routing_sender;

pub use reports::check_address;

use super::routing::RoutingFeed;
use super::routing_lag::{RoutingLag, RoutingProgress};
use cluster_state::RotationStage;
use futures::Stream;
use futures::future::BoxFuture;
use liveness::{AgentLink, LinkState, Report};
use model::{Epoch, Generation, Index, MeshReport, NodeId};
use ordered::CollectMap;
use parking_lot::{Mutex, MutexGuard};
use routing_sender::RoutingSender;
use server_core::raft::{Replica, only_in_term};
use server_core::stats::rejections::Rejections;
use server_core::util::{KeyedLimit, Permit};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tonic::{Status, Streaming};
use tracing::Instrument;
use wire::pb;
use wire::session::ServerMessage;

const CONTROL_MESSAGES_MAX: usize = 32;
/// Maximum number of sessions that a node opens at the same time: one, and those that it has abandoned meanwhile.
const HANDSHAKES_PER_NODE_MAX: usize = 4;

pub type Outbound = Pin<Box<dyn Stream<Item = Result<pb::ServerMessage, Status>> + Send>>;

/// The nodes that have a session with this server.
pub struct Sessions {
    open: Mutex<Registry>,
    /// The handshakes in progress of each node.
    handshakes: KeyedLimit<NodeId>,
    /// Notified when a session opens or closes, or brings a new probe report.
    changed: Notify,
    /// Changes when a session opens.
    opened: watch::Sender<()>,
    recovery: watch::Sender<Recovery>,
}

/// Whether a node can make this server recover, by showing that it lacks the end of its log.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Recovery {
    #[default]
    Unavailable,
    Available,
    Requested,
}

impl Default for Sessions {
    fn default() -> Self {
        let begun = KeyedLimit::new(HANDSHAKES_PER_NODE_MAX);
        Self {
            open: Mutex::default(),
            handshakes: begun,
            changed: Notify::default(),
            opened: watch::Sender::default(),
            recovery: watch::Sender::default(),
        }
    }
}

#[derive(Default)]
struct Registry {
    last_serial: u64,
    by_node: HashMap<NodeId, Registration>,
    /// The newest term in which a node has said hello, and all nodes that have in it.
    greeted: (u64, HashSet<NodeId>),
}

struct Registration {
    /// Distinguishes the session from earlier ones of the same node.
    serial: u64,
    epoch: Epoch,
    last_contact: Instant,
    /// The node's report on the peers that it probes.
    report: Option<Report>,
    trusted: Option<Trusted>,
    routing: RoutingProgress,
    mesh: MeshProgress,
    /// What the machine is short of. `None` before the first heartbeat.
    pressure: Option<model::Pressure>,
    control: mpsc::Sender<ServerMessage>,
    /// Changes when the agent acknowledges routing.
    routing_received: watch::Sender<()>,
    /// The session ends when this is set or dropped.
    cancel: watch::Sender<bool>,
}

/// What the node's last heartbeat has said.
#[derive(Clone, Default)]
pub struct MeshProgress {
    pub applied: Option<Generation>,
    pub report: Option<MeshReport>,
}

/// The certificate authorities that the node says it trusts.
struct Trusted {
    authorities: Vec<[u8; 32]>,
    is_renewed: bool,
}

/// The receiving ends of a registered session's channels.
pub(crate) struct SessionChannels {
    serial: u64,
    pub control: mpsc::Receiver<ServerMessage>,
    routing_received: watch::Receiver<()>,
    canceled: watch::Receiver<bool>,
}

impl Sessions {
    /// Completes when a node has shown that this server, the only one, has lost the end of its log.
    pub async fn recovery_requested(&self) {
        self.recovery.send_replace(Recovery::Available);
        let _ = self.recovery.subscribe().wait_for(|recovery| *recovery == Recovery::Requested).await;
    }

    /// Returns whether anybody waits for the request.
    fn request_recovery(&self) -> bool {
        let is_available = *self.recovery.borrow() != Recovery::Unavailable;
        if is_available {
            self.recovery.send_replace(Recovery::Requested);
        }
        is_available
    }

    /// A permit for a handshake; `None` if the node has too many in progress.
    pub fn begin_handshake(&self, node_id: NodeId) -> Option<Permit<NodeId>> {
        self.handshakes.try_acquire(node_id)
    }

    /// Records a hello, and returns whether it is the node's first in this term.
    fn is_first_hello(&self, node_id: NodeId, term: u64) -> bool {
        let greeted = &mut self.lock().greeted;
        if term > greeted.0 {
            *greeted = (term, HashSet::new());
        }
        term == greeted.0 && greeted.1.insert(node_id)
    }

    /// Returns all sessions, for failure detection.
    pub fn links(&self, heartbeat_interval: Duration) -> BTreeMap<NodeId, AgentLink> {
        let now = Instant::now();
        let open = self.lock();
        let link = |registration: &Registration| AgentLink {
            epoch: registration.epoch,
            state: LinkState::after(now.saturating_duration_since(registration.last_contact), heartbeat_interval),
            report: registration.report.clone(),
        };
        open.by_node.iter().map(|(id, registration)| (*id, link(registration))).collect_map()
    }

    pub fn routing_lags(&self) -> BTreeMap<NodeId, Option<RoutingLag>> {
        self.lock().by_node.iter().map(|(id, registration)| (*id, registration.routing.lag())).collect_map()
    }

    pub fn mesh_progress(&self) -> HashMap<NodeId, MeshProgress> {
        self.lock().by_node.iter().map(|(id, registration)| (*id, registration.mesh.clone())).collect()
    }

    pub fn pressure(&self) -> BTreeMap<NodeId, model::Pressure> {
        let open = self.lock();
        open.by_node.iter().filter_map(|(id, registration)| Some((*id, registration.pressure.clone()?))).collect_map()
    }

    pub fn count(&self) -> u32 {
        u32::try_from(self.lock().by_node.len()).unwrap_or(u32::MAX)
    }

    /// Resolves when a session has opened, closed or reported since the last call.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    fn on_message(&self, node_id: NodeId, serial: u64) {
        self.with(node_id, serial, |registration| registration.last_contact = Instant::now());
    }

    /// Waits until the node's agent sends a message in a session, for one and a half heartbeats at most. What was still
    /// on its way from an agent that has gone does not count.
    async fn is_agent_alive(&self, node_id: NodeId, heartbeat: Duration) -> bool {
        let since = Instant::now() + heartbeat / 4;
        let until = Instant::now() + heartbeat * 3 / 2;
        while Instant::now() < until {
            if self.lock().by_node.get(&node_id).is_some_and(|registration| registration.last_contact > since) {
                return true;
            }
            tokio::time::sleep(heartbeat / 8).await;
        }
        false
    }

    fn on_report(&self, node_id: NodeId, serial: u64, report: Report) {
        self.with(node_id, serial, |registration| registration.report = Some(report));
        self.changed.notify_one();
    }

    /// Whether the node has completed this stage of a CA rotation: it trusts the next authority and, once
    /// that one signs, has a certificate from it.
    pub fn has_completed_stage(&self, node_id: NodeId, next: &[u8; 32], stage: RotationStage) -> bool {
        let open = self.lock();
        let trusted = open.by_node.get(&node_id).and_then(|registration| registration.trusted.as_ref());
        trusted.is_some_and(|trusted| match stage {
            RotationStage::Announced | RotationStage::Issuing => trusted.authorities.contains(next),
            RotationStage::Settled { .. } => trusted.authorities.first() == Some(next) && trusted.is_renewed,
        })
    }

    fn with(&self, node_id: NodeId, serial: u64, change: impl FnOnce(&mut Registration)) {
        let mut open = self.lock();
        if let Some(registration) = open.by_node.get_mut(&node_id).filter(|found| found.serial == serial) {
            change(registration);
        }
    }

    /// The channel for messages to the node's agent.
    pub fn control(&self, node_id: NodeId) -> Option<mpsc::Sender<ServerMessage>> {
        self.lock().by_node.get(&node_id).map(|registration| registration.control.clone())
    }

    /// Like [`Sessions::control`], but waits until the node has an open session.
    pub async fn next_control(&self, node_id: NodeId) -> mpsc::Sender<ServerMessage> {
        let mut opened = self.opened.subscribe();
        loop {
            if let Some(control) = self.control(node_id).filter(|control| !control.is_closed()) {
                return control;
            }
            let _ = opened.changed().await;
        }
    }

    /// Ends all sessions, because this server is no longer the leader.
    pub fn close_all(&self) {
        self.lock().by_node.clear();
    }

    /// Registers a session, which replaces an older one of the same node.
    pub(crate) fn open(&self, node_id: NodeId, epoch: Epoch) -> SessionChannels {
        let mut open = self.lock();
        open.last_serial += 1;
        let serial = open.last_serial;
        let (control_sender, control) = mpsc::channel(CONTROL_MESSAGES_MAX);
        let (cancel, canceled) = watch::channel(false);
        let (routing_sender, routing_received) = watch::channel(());
        let registration = Registration {
            serial,
            epoch,
            last_contact: Instant::now(),
            report: None,
            trusted: None,
            routing: RoutingProgress::default(),
            mesh: MeshProgress::default(),
            pressure: None,
            control: control_sender,
            routing_received: routing_sender,
            cancel,
        };
        open.by_node.insert(node_id, registration);
        drop(open);
        self.changed.notify_one();
        self.opened.send_replace(());
        SessionChannels { serial, control, routing_received, canceled }
    }

    /// Ends the node's session, unless a newer one has taken its place.
    fn close(&self, node_id: NodeId, serial: u64) {
        let mut open = self.lock();
        let newest = open.by_node.get(&node_id).is_some_and(|registration| registration.serial == serial);
        if newest && let Some(registration) = open.by_node.remove(&node_id) {
            registration.cancel.send_replace(true);
            self.changed.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.open.lock()
    }
}

/// The handles that a session uses.
pub struct SessionContext {
    pub replica: Arc<Replica>,
    pub sessions: Arc<Sessions>,
    pub routing: Arc<RoutingFeed>,
    pub rejections: Arc<Rejections>,
    pub heartbeat_interval: Duration,
}

/// Opens a session for the node in the caller's certificate, which expires at `certificate_until`. The response stream
/// begins with Welcome. If no session is opened, it consists only of NotLeader or Refused.
pub fn open(
    context: Arc<SessionContext>,
    node_id: NodeId,
    certificate_until: Option<SystemTime>,
    mut inbound: Streaming<pb::AgentMessage>,
) -> BoxFuture<'static, Outbound> {
    Box::pin(async move {
        // A root span, because the session outlives the RPC handler.
        let span = tracing::info_span!(parent: None, "session", node = %node_id);
        // Read before the hello is processed: a snapshot restored after this index lacks what the hello reported.
        let since = context.replica.catalog().borrow().index();
        let term = context.replica.status().borrow().term;
        let accepted = only_in_term(term, handshake::accept(&context, node_id, term, certificate_until, &mut inbound));
        match accepted.instrument(span.clone()).await {
            Ok(hello) => {
                let epoch = hello.node.epoch;
                let channels = context.sessions.open(node_id, epoch);
                tracing::info!(parent: &span, node = %hello.node.name, id = %node_id, epoch = epoch.0, "session opened");
                if hello.resume.is_some_and(|resume| resume.had_wrong_routing) {
                    tracing::error!(parent: &span, node = %hello.node.name, "the node's routing was wrong; replacing it. This is a bug");
                    context.routing.count(|stats| stats.node_repairs += 1);
                }
                let session = Session { node_id, epoch, serial: channels.serial, since };
                let listening = session.listen(Arc::clone(&context), inbound, channels.canceled.clone());
                tokio::spawn(only_in_term(term, listening).instrument(span));
                let generation = context.replica.catalog().borrow().routing_generation();
                let acknowledgements = channels.routing_received.clone();
                let routing = RoutingSender::new(Arc::clone(&context.routing), &hello, generation, acknowledgements);
                outbound::messages(context, session, channels, routing)
            }
            Err(message) => {
                if let ServerMessage::Refused { reason } | ServerMessage::EpochTooLow { reason, .. } = &message {
                    tracing::warn!(node = %node_id, reason, "rejected an agent's session");
                }
                Box::pin(futures::stream::iter([Ok(message.into())]))
            }
        }
    })
}

#[derive(Clone, Copy)]
struct Session {
    node_id: NodeId,
    epoch: Epoch,
    serial: u64,
    /// Index of the catalog before the hello. A snapshot restored later lacks what the hello reported.
    since: Index,
}
