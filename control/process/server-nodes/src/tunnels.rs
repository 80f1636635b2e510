//! Tunnels to nodes, for requests that only a node's agent can answer.
//!
//! Agents accept no connections. Instead, the agent is asked through its session to open one, and
//! the request is sent over that. Every request has its own connection, so that a client that reads
//! slowly blocks neither other requests nor the session. A server without the node's session uses
//! the same mechanism through the leader.

use super::sessions::Sessions;
use axum::http::StatusCode;
use model::{NodeId, NodeStatus};
use parking_lot::{Mutex, MutexGuard};
use server_core::raft::Replica;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{DuplexStream, copy_bidirectional};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Status, Streaming};
use wire::pb;
use wire::session::ServerMessage;

/// Time limit for the agent to open the connection.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait at least for the agent's next session. An agent starts a new session whenever its node
/// changes, which takes a moment.
const RECONNECT_GRACE: Duration = Duration::from_secs(2);
/// Number of chunks queued for sending. Beyond that, the stream's flow control applies.
pub const CHUNKS_MAX: usize = 4;

pub type TunnelStream = Pin<Box<dyn Stream<Item = Result<pb::TunnelPart, Status>> + Send>>;

#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    #[error("node {0} is not connected to the leader; try again when its agent is back")]
    NoSession(NodeId),

    #[error("no leader is elected; try again in a moment")]
    NoLeader,
    #[error("timed out after {wait} s waiting for the agent of node {0} to open a tunnel", wait = OPEN_TIMEOUT.as_secs())]
    TimedOut(NodeId),
    #[error("the leader failed to reach the node: {0}")]
    Leader(String),
}

/// Opens tunnels to agents.
pub struct Tunnels {
    replica: Arc<Replica>,
    sessions: Arc<Sessions>,
    session_grace: Duration,
    registry: Registry,
}

/// Tunnels that agents were asked to open, by id.
#[derive(Default)]
struct Registry {
    last_id: AtomicU64,
    waiting: Mutex<HashMap<u64, Waiting>>,
}

struct Waiting {
    node_id: NodeId,
    arrived: oneshot::Sender<DuplexStream>,
}

/// A request for a tunnel. Dropping it removes the entry, however the request ends.
struct PendingTunnel<'a> {
    id: u64,
    registry: &'a Registry,
}

impl Drop for PendingTunnel<'_> {
    fn drop(&mut self) {
        self.registry.lock().remove(&self.id);
    }
}

impl Registry {
    fn register(&self, node_id: NodeId) -> (PendingTunnel<'_>, oneshot::Receiver<DuplexStream>) {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let (arrived, arrival) = oneshot::channel();
        self.lock().insert(id, Waiting { node_id, arrived });
        (PendingTunnel { id, registry: self }, arrival)
    }

    /// Returns the requester of the tunnel, if it was requested from this node.
    fn claim(&self, node_id: NodeId, id: u64) -> Option<oneshot::Sender<DuplexStream>> {
        let mut waiting = self.lock();
        if waiting.get(&id)?.node_id != node_id {
            return None;
        }
        Some(waiting.remove(&id)?.arrived)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Waiting>> {
        self.waiting.lock()
    }
}

impl Tunnels {
    pub fn new(replica: Arc<Replica>, sessions: Arc<Sessions>, session_grace: Duration) -> Self {
        Self { replica, sessions, session_grace, registry: Registry::default() }
    }

    /// Opens a byte stream on which the node's agent serves HTTP requests.
    pub async fn open_tunnel(&self, node_id: NodeId) -> Result<DuplexStream, TunnelError> {
        match self.replica.leader() {
            Some(id) if id == self.replica.id() => self.open_local(node_id).await,
            Some(_) => self.open_through_leader(node_id).await,
            None => Err(TunnelError::NoLeader),
        }
    }

    async fn open_local(&self, node_id: NodeId) -> Result<DuplexStream, TunnelError> {
        let is_ready =
            self.replica.snapshot().nodes().get(node_id).is_some_and(|node| node.status == NodeStatus::Ready);
        // After an election, all agents come back at once. A node that has had no session for longer is not ready any
        // more.
        let grace = if is_ready { RECONNECT_GRACE.max(self.session_grace) } else { Duration::ZERO };
        let (pending, arrival) = self.registry.register(node_id);
        tokio::select! {
            arrived = timeout(OPEN_TIMEOUT, arrival) => {
                let arrived = arrived.map_err(|_| TunnelError::TimedOut(node_id))?;
                arrived.map_err(|_| TunnelError::NoSession(node_id))
            }
            error = request_tunnel(&self.sessions, node_id, pending.id, grace) => Err(error),
        }
    }

    async fn open_through_leader(&self, node_id: NodeId) -> Result<DuplexStream, TunnelError> {
        let client = self.replica.leader().and_then(|id| self.replica.peers().dedicated_client(id));
        let (to, chunks) = mpsc::channel(CHUNKS_MAX);
        let first = pb::TunnelPart { data: Vec::new(), id: None, node_id: Some(node_id.0.as_bytes().to_vec()) };
        let _ = to.send(first).await;
        let opened = client.ok_or(TunnelError::NoLeader)?.tunnel(ReceiverStream::new(chunks)).await;
        let inbound = opened.map_err(|status| TunnelError::Leader(status.message().to_owned()))?.into_inner();
        Ok(http_util::byte_stream(inbound, to))
    }

    /// Handles a connection that an agent opens because it was asked to.
    pub async fn on_agent(
        &self,
        node_id: NodeId,
        mut inbound: Streaming<pb::TunnelPart>,
    ) -> Result<TunnelStream, Status> {
        let id = first_chunk(&mut inbound).await?.id.ok_or_else(|| Status::invalid_argument("id: missing"))?;
        let not_pending = || Status::not_found("the tunnel request is unknown or has expired");
        let waiting = self.registry.claim(node_id, id).ok_or_else(not_pending)?;
        let (to, chunks) = mpsc::channel(CHUNKS_MAX);
        waiting.send(http_util::byte_stream(inbound, to)).map_err(|_| not_pending())?;
        Ok(response_stream(chunks))
    }

    /// Handles a request that another server forwards because the node's session is here.
    pub async fn on_server(&self, mut inbound: Streaming<pb::TunnelPart>) -> Result<TunnelStream, Status> {
        let requested = first_chunk(&mut inbound).await?.node_id.and_then(|id| uuid::Uuid::from_slice(&id).ok());
        let node_id =
            NodeId(requested.ok_or_else(|| Status::invalid_argument("node_id: missing, or not a valid UUID"))?);
        let mut inner = self.open_local(node_id).await.map_err(|error| Status::unavailable(error.to_string()))?;
        let (to, chunks) = mpsc::channel(CHUNKS_MAX);
        let mut outer = http_util::byte_stream(inbound, to);
        tokio::spawn(async move { copy_bidirectional(&mut outer, &mut inner).await });
        Ok(response_stream(chunks))
    }
}

/// Asks the node's agent to open the tunnel, and repeats this in each new session, because the
/// request may be lost when a session ends. Returns if there is no session to ask through.
async fn request_tunnel(sessions: &Sessions, node_id: NodeId, id: u64, grace: Duration) -> TunnelError {
    while let Ok(control) = timeout(grace, sessions.next_control(node_id)).await {
        if control.send(ServerMessage::OpenTunnel { id }).await.is_ok() {
            control.closed().await;
        }
    }
    TunnelError::NoSession(node_id)
}

async fn first_chunk(inbound: &mut Streaming<pb::TunnelPart>) -> Result<pb::TunnelPart, Status> {
    let missing = || Status::invalid_argument("missing the first message of the tunnel");
    let chunk = timeout(OPEN_TIMEOUT, inbound.message()).await.map_err(|_| missing())?;
    chunk?.ok_or_else(missing)
}

pub fn response_stream(chunks: mpsc::Receiver<pb::TunnelPart>) -> TunnelStream {
    Box::pin(ReceiverStream::new(chunks).map(Ok))
}

impl From<TunnelError> for http_util::HttpError {
    fn from(error: TunnelError) -> Self {
        let text = error.to_string();
        match error {
            // The status that Nomad returns if it has no path to a node.
            TunnelError::NoSession(_) => Self::not_found(text),

            TunnelError::TimedOut(_) => Self::new(StatusCode::GATEWAY_TIMEOUT, text),
            TunnelError::NoLeader | TunnelError::Leader(_) => Self::internal(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::Epoch;

    #[test]
    fn only_the_requested_node_can_claim_a_tunnel_and_only_once() {
        let registry = Registry::default();
        let requested = NodeId::from_random(1);
        let other = NodeId::from_random(2);
        let (pending, _arrival) = registry.register(requested);
        assert!(registry.claim(other, pending.id).is_none());
        assert!(registry.claim(requested, pending.id).is_some());
        assert!(registry.claim(requested, pending.id).is_none());
    }

    #[tokio::test]
    async fn the_request_is_repeated_in_a_new_session() {
        let sessions = Sessions::default();
        let node_id = NodeId::from_random(1);
        let mut ended = sessions.open(node_id, Epoch(1));
        let is_requested = |message| matches!(message, Some(ServerMessage::OpenTunnel { id: 7 }));
        let agent = async {
            assert!(is_requested(ended.control.recv().await));
            drop(ended);
            tokio::task::yield_now().await;
            let mut next = sessions.open(node_id, Epoch(2));
            is_requested(next.control.recv().await)
        };
        tokio::select! {
            error = request_tunnel(&sessions, node_id, 7, Duration::MAX) => panic!("{error}"),
            is_requested = agent => assert!(is_requested),
        }
        let unknown = NodeId::from_random(2);
        let error = request_tunnel(&sessions, unknown, 7, Duration::ZERO).await;
        assert!(matches!(error, TunnelError::NoSession(id) if id == unknown));
    }

    #[test]
    fn a_cancelled_request_is_removed() {
        let registry = Registry::default();
        drop(registry.register(NodeId::from_random(1)));
        assert!(registry.lock().is_empty());
    }
}
