//! Tunnels to nodes, for requests that only a node's agent can answer.
//!
//! Agents accept no connections. Instead, the agent is asked through its session to open one, and
//! the request is sent over that. Every request has its own connection, so that a client that reads
//! slowly blocks neither other requests nor the session. A server without the node's session uses
//! the same mechanism through the leader.

use crate::http::PassedOn;
use crate::member::Member;
use crate::pb;
use crate::rpc_connections::{Place, Tally};
use crate::sessions::Sessions;
use axum::Router;
use axum::http::StatusCode;
use model::{LinkId, NodeId, NodeStatus};
use std::collections::HashMap;
use std::hash::Hash;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{DuplexStream, copy_bidirectional};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Status, Streaming};
use wire::session::ServerMessage;

/// Time limit for the agent to open the connection.
const ARRIVAL_WITHIN: Duration = Duration::from_secs(10);
/// How long to wait at least for the agent's next session. An agent starts a new session whenever its node
/// changes, which takes a moment.
const BACK_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of requests from one node's clients and programs in progress at a server, so that
/// there is room for other nodes.
const REQUESTS_PER_NODE_MAX: usize = 4096;
/// Number of parts queued for sending. Beyond that, the stream's flow control applies.
pub(crate) const PARTS_MAX: usize = 4;

pub(crate) type Parts = Pin<Box<dyn Stream<Item = Result<pb::TunnelPart, Status>> + Send>>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReachError {
    #[error("node {0} has no session with the leader now; try again when its agent is back")]
    NoSession(NodeId),
    #[error("the agent of node {0} is too old to be asked; upgrade it")]
    TooOld(NodeId),
    #[error("no server leads the cluster; try again in a moment")]
    NoLeader,
    #[error("the agent of node {0} did not open a connection within {wait} s", wait = ARRIVAL_WITHIN.as_secs())]
    Silent(NodeId),
    #[error("the leader cannot reach the node: {0}")]
    Leader(String),
}

/// Tunnels that agents were asked to open, by id, and how many requests come through each node.
pub(crate) struct Tunnels {
    last_id: AtomicU64,
    waiting: Mutex<HashMap<u64, Waiting>>,
    requests: Tally<NodeId>,
}

impl Default for Tunnels {
    fn default() -> Self {
        Self { last_id: AtomicU64::default(), waiting: Mutex::default(), requests: Tally::new(REQUESTS_PER_NODE_MAX) }
    }
}

struct Waiting {
    node_id: NodeId,
    arrived: oneshot::Sender<DuplexStream>,
}

/// A request for a tunnel. Dropping it removes the entry, however the request ends.
struct Wish<'a> {
    id: u64,
    tunnels: &'a Tunnels,
}

impl Drop for Wish<'_> {
    fn drop(&mut self) {
        self.tunnels.lock().remove(&self.id);
    }
}

impl Tunnels {
    fn wish(&self, node_id: NodeId) -> (Wish<'_>, oneshot::Receiver<DuplexStream>) {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let (arrived, arrival) = oneshot::channel();
        self.lock().insert(id, Waiting { node_id, arrived });
        (Wish { id, tunnels: self }, arrival)
    }

    /// Returns the requester of the tunnel, if it was requested from this node.
    fn claim(&self, node_id: NodeId, id: u64) -> Option<oneshot::Sender<DuplexStream>> {
        let mut waiting = self.lock();
        let is_meant = waiting.get(&id).is_some_and(|waiting| waiting.node_id == node_id);
        is_meant.then(|| waiting.remove(&id)).flatten().map(|waiting| waiting.arrived)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Waiting>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Member {
    /// Opens a byte stream on which the node's agent answers HTTP requests.
    pub async fn reach(&self, node_id: NodeId) -> Result<DuplexStream, ReachError> {
        match self.leader() {
            Some(id) if id == self.id => self.reach_here(node_id).await,
            Some(_) => self.reach_through_leader(node_id).await,
            None => Err(ReachError::NoLeader),
        }
    }

    async fn reach_here(&self, node_id: NodeId) -> Result<DuplexStream, ReachError> {
        let is_ready = self.snapshot().node(node_id).is_some_and(|node| node.status == NodeStatus::Ready);
        // After an election, all agents come back at once. A node that has had no session for longer is not ready any more.
        let patience = if is_ready { BACK_WITHIN.max(self.timing.session_grace) } else { Duration::ZERO };
        let (wish, arrival) = self.tunnels.wish(node_id);
        tokio::select! {
            arrived = timeout(ARRIVAL_WITHIN, arrival) => {
                let arrived = arrived.map_err(|_| ReachError::Silent(node_id))?;
                arrived.map_err(|_| ReachError::NoSession(node_id))
            }
            error = ask(&self.sessions, node_id, wish.id, patience) => Err(error),
        }
    }

    async fn reach_through_leader(&self, node_id: NodeId) -> Result<DuplexStream, ReachError> {
        let client = self.leader().and_then(|id| self.peers.client_of_its_own(id));
        let (to, parts) = mpsc::channel(PARTS_MAX);
        let first = pb::TunnelPart { data: Vec::new(), id: None, node_id: Some(node_id.0.as_bytes().to_vec()) };
        let _ = to.send(first).await;
        let opened = client.ok_or(ReachError::NoLeader)?.tunnel(ReceiverStream::new(parts)).await;
        let inbound = opened.map_err(|status| ReachError::Leader(status.message().to_owned()))?.into_inner();
        Ok(api::bytes(inbound, to))
    }
}

/// Asks the node's agent to open the tunnel, and repeats this in each new session, because the
/// request may be lost when a session ends. Returns if there is no session to ask through.
async fn ask(sessions: &Sessions, node_id: NodeId, id: u64, patience: Duration) -> ReachError {
    while let Ok(control) = timeout(patience, sessions.next_control(node_id)).await {
        if !sessions.takes_tunnels(node_id) {
            return ReachError::TooOld(node_id);
        }
        if control.send(ServerMessage::OpenTunnel { id }).await.is_ok() {
            control.closed().await;
        }
    }
    ReachError::NoSession(node_id)
}

/// Handles a connection that an agent opens because it was asked to.
pub(crate) async fn on_agent(
    member: &Member,
    node_id: NodeId,
    mut inbound: Streaming<pb::TunnelPart>,
) -> Result<Parts, Status> {
    let id = first(&mut inbound).await?.id.ok_or_else(|| Status::invalid_argument("id: missing"))?;
    let nobody = || Status::not_found("nobody waits for this tunnel any more");
    let waiting = member.tunnels.claim(node_id, id).ok_or_else(nobody)?;
    let (to, parts) = mpsc::channel(PARTS_MAX);
    waiting.send(api::bytes(inbound, to)).map_err(|_| nobody())?;
    Ok(out(parts))
}

/// Answers requests that clients sent to a node and that a server has to answer.
pub(crate) fn on_request(
    member: &Member,
    routes: &PassedOn,
    from: NodeId,
    inbound: Streaming<pb::TunnelPart>,
) -> Parts {
    let place = member.tunnels.requests.enter(from);
    answer(place, inbound, || routes.by_node(from))
}

/// Answers requests that clients in another region have for this one.
pub(crate) fn on_region(member: &Member, routes: &PassedOn, link: LinkId, inbound: Streaming<pb::TunnelPart>) -> Parts {
    let place = member.regions.requests.enter(link);
    answer(place, inbound, || routes.by_region(link))
}

/// Answers the requests of a stream while it has a place, or says that there is none.
fn answer<P: Copy + Eq + Hash + Send + 'static>(
    place: Option<Place<P>>,
    inbound: Streaming<pb::TunnelPart>,
    router: impl FnOnce() -> Router,
) -> Parts {
    let (to, parts) = mpsc::channel(PARTS_MAX);
    let router = if place.is_some() { router() } else { Router::new().fallback(crowded) };
    tokio::spawn(async move {
        let _place = place;
        api::answer(api::bytes(inbound, to), router).await;
    });
    out(parts)
}

async fn crowded() -> (StatusCode, &'static str) {
    let text = "too many requests come this way and are open at their server; end some that wait";
    (StatusCode::TOO_MANY_REQUESTS, text)
}

/// Handles a request that another server forwards because the node's session is here.
pub(crate) async fn on_server(member: Arc<Member>, mut inbound: Streaming<pb::TunnelPart>) -> Result<Parts, Status> {
    let asked = first(&mut inbound).await?.node_id.and_then(|id| uuid::Uuid::from_slice(&id).ok());
    let node_id = NodeId(asked.ok_or_else(|| Status::invalid_argument("node_id: missing, or no UUID"))?);
    let mut inner = member.reach_here(node_id).await.map_err(|error| Status::unavailable(error.to_string()))?;
    let (to, parts) = mpsc::channel(PARTS_MAX);
    let mut outer = api::bytes(inbound, to);
    tokio::spawn(async move { copy_bidirectional(&mut outer, &mut inner).await });
    Ok(out(parts))
}

async fn first(inbound: &mut Streaming<pb::TunnelPart>) -> Result<pb::TunnelPart, Status> {
    let missing = || Status::invalid_argument("a tunnel begins with what it is for");
    let part = timeout(ARRIVAL_WITHIN, inbound.message()).await.map_err(|_| missing())?;
    part?.ok_or_else(missing)
}

fn out(parts: mpsc::Receiver<pb::TunnelPart>) -> Parts {
    Box::pin(ReceiverStream::new(parts).map(Ok))
}

impl From<ReachError> for api::HttpError {
    fn from(error: ReachError) -> Self {
        let text = error.to_string();
        match error {
            // The status that Nomad returns if it has no path to a node.
            ReachError::NoSession(_) => Self::not_found(text),
            ReachError::TooOld(_) => Self::not_built(text),
            ReachError::Silent(_) => Self::new(StatusCode::GATEWAY_TIMEOUT, text),
            ReachError::NoLeader | ReachError::Leader(_) => Self::internal(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::Epoch;

    #[test]
    fn a_tunnel_is_given_to_the_node_that_was_asked_and_once() {
        let tunnels = Tunnels::default();
        let (asked, other) = (NodeId::from_random(1), NodeId::from_random(2));
        let (wish, _arrival) = tunnels.wish(asked);
        assert!(tunnels.claim(other, wish.id).is_none());
        assert!(tunnels.claim(asked, wish.id).is_some());
        assert!(tunnels.claim(asked, wish.id).is_none());
    }

    #[tokio::test]
    async fn an_agent_whose_session_begins_anew_is_asked_again() {
        let (sessions, node_id) = (Sessions::default(), NodeId::from_random(1));
        let mut ended = sessions.open(node_id, Epoch(1), model::FEATURE_LEVEL);
        let is_asked = |message| matches!(message, Some(ServerMessage::OpenTunnel { id: 7 }));
        let agent = async {
            assert!(is_asked(ended.control.recv().await));
            drop(ended);
            tokio::task::yield_now().await;
            let mut next = sessions.open(node_id, Epoch(2), model::FEATURE_LEVEL);
            is_asked(next.control.recv().await)
        };
        tokio::select! {
            error = ask(&sessions, node_id, 7, Duration::MAX) => panic!("{error}"),
            is_asked = agent => assert!(is_asked),
        }
        let stranger = NodeId::from_random(2);
        let error = ask(&sessions, stranger, 7, Duration::ZERO).await;
        assert!(matches!(error, ReachError::NoSession(id) if id == stranger));
    }

    #[test]
    fn a_wish_that_is_given_up_is_forgotten() {
        let tunnels = Tunnels::default();
        drop(tunnels.wish(NodeId::from_random(1)));
        assert!(tunnels.lock().is_empty());
    }
}
