//! The start of a session: the agent sends a hello, and the node is registered with its allocations. After an election,
//! a node that has not changed keeps its registration, so that thousands of hellos write nothing to the log.
#![expect(clippy::result_large_err, reason = "the error is the refusal that the agent is sent, at most once a session")]

use super::SessionContext;
use super::reports::{decode, report};
use crate::adoption::adopt;
use crate::status::{give_up_awaited, revoke};
use catalog::Catalog;
use cluster_state::{Command, EvalTrigger, Evaluation, Refusal, features};
use model::{Epoch, Generation, Node, NodeId, NodeStatus, Timestamp};
use server_core::auth::ca::{CERTIFICATE_UNTIL, unix_seconds};
use server_core::auth::revocation::{REVOKED, is_revoked};
use server_core::clock;
use server_core::raft::ProposeError;
use server_core::state::evals;
use server_core::stats::rejections::Rejection;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};
use tonic::Streaming;
use wire::pb;
use wire::session::{AgentMessage, Hello, ServerMessage};

const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a returning node has to report its allocations before its jobs are evaluated anyway.
const FALLBACK_EVAL_DELAY: Duration = Duration::from_secs(15);

/// Reads the hello and registers the node. Returns the hello with the session's epoch, or the message to send instead of a
/// welcome.
pub(super) async fn accept(
    context: &SessionContext,
    node_id: NodeId,
    term: u64,
    certificate_until: Option<SystemTime>,
    inbound: &mut Streaming<pb::AgentMessage>,
) -> Result<Hello, ServerMessage> {
    if !context.replica.is_leader() {
        return Err(not_leader(context));
    }

    // Decide whether the node may join.
    let mut hello = read_hello(context, inbound).await.map_err(|error| reject(context, error.to_string()))?;
    check_hello(node_id, &hello).map_err(|error| reject(context, error.to_string()))?;
    let catalog = context.replica.snapshot();
    if is_revoked(&catalog, node_id) {
        return Err(reject(context, REVOKED.to_owned()));
    }
    // The agent would take this cluster for one of an old release.
    if catalog.feature_level() < features::BASELINE {
        return Err(retry(context));
    }
    check_log_is_whole(context, &hello).await?;
    let shows_records = catalog.wants_records_of(node_id);
    if shows_records && hello.records.is_none() {
        return Err(ServerMessage::RecordsWanted);
    }
    if let Some(other) = duplicate_of(context, &catalog, &hello.node).await {
        return Err(reject(context, duplicate_message(other)));
    }

    let was_unreachable = catalog.nodes().get(node_id).is_some_and(|node| !node.status.is_reachable());
    if was_unreachable {
        // If this handshake is interrupted, the next attempt finds a node that counts as back. The delayed evaluations
        // make sure that its jobs are evaluated nevertheless.
        evaluate_jobs(context, node_id, clock::now().plus(FALLBACK_EVAL_DELAY)).await?;
    }

    // A reinstalled machine replaces the node of a lost cluster that has the same name or address.
    let replaced = give_up_awaited(&context.replica, |old| is_reinstalled_as(old, node_id, &hello.node)).await;
    replaced.map_err(|error| proposal_failed(context, error))?;
    let records = hello.records.take();
    if shows_records && let Some(records) = records {
        adopt(&context.replica, node_id, &records, hello.lacks_allocs)
            .await
            .map_err(|error| proposal_failed(context, error))?;
    }

    // Register the node, unless it keeps its epoch.
    let mut node = Node { status: NodeStatus::Ready, status_changed_at: clock::now(), ..hello.node.clone() };
    if let Some(until) = certificate_until {
        node.attributes.insert(CERTIFICATE_UNTIL.to_owned(), unix_seconds(until).to_string());
    }
    match epoch_to_keep(context, term, &hello, &node).await? {
        Some(epoch) => hello.node.epoch = epoch,
        None => {
            let reports = (!hello.lacks_allocs).then_some(hello.allocs.as_slice());
            let registered = context.replica.propose(catalog.registration(node, reports)).await;
            registered.map_err(|error| proposal_failed(context, error))?;
        }
    }
    let catalog = context.replica.snapshot();
    if is_revoked(&catalog, node_id) {
        // The node was revoked after the check above and before it was registered as ready, so it has to be marked down
        // again.
        let _ = revoke(&context.replica, node_id).await;
        return Err(reject(context, REVOKED.to_owned()));
    }

    // Record what has changed on the node.
    hello.allocs.retain(|update| catalog.is_changed_by(node_id, update));
    let reported = report(context, node_id, hello.node.epoch, &hello.allocs).await;
    reported.map_err(|error| proposal_failed(context, error))?;
    if was_unreachable {
        // The node's allocations may have been replaced while it was unreachable.
        evaluate_jobs(context, node_id, Timestamp::NEVER).await?;
    }
    Ok(hello)
}

fn is_reinstalled_as(old: &Node, new_id: NodeId, new: &Node) -> bool {
    let has_same_endpoint = is_same_place(old, new) && old.has_data_path() && new.has_data_path();
    old.id != new_id && (old.name == new.name || has_same_endpoint)
}

/// A node that has seen a later index than the leader proves that the servers run on older copies of their disks. They
/// would stop what they do not know. A single server can recover by itself.
async fn check_log_is_whole(context: &SessionContext, hello: &Hello) -> Result<(), ServerMessage> {
    if !is_ahead_of(&context.replica.snapshot(), hello) {
        return Ok(());
    }
    context.replica.read_barrier().await.map_err(|_| retry(context))?;
    if !is_ahead_of(&context.replica.snapshot(), hello) {
        return Ok(());
    }

    let status = context.replica.status().borrow().clone();
    if status.voters.len() + status.learners.len() == 1 && context.sessions.request_recovery() {
        return Err(retry(context));
    }
    tracing::error!(
        "a node has seen changes that the servers lack, as if their disks were older copies; stop all servers, run \
         `meshctl server recover` on one, and start the others with empty data directories"
    );
    Ok(())
}

fn is_ahead_of(catalog: &Catalog, hello: &Hello) -> bool {
    let of_this_cluster = hello.resume.and_then(|resume| resume.routing).unwrap_or(Generation(0));
    // What is on the disk of a new node, or of one that a restore has taken over, may be from another cluster.
    let is_member = catalog.nodes().get(hello.node.id).is_some() && !catalog.has_replaced_lost_cluster();
    let seen = if is_member { hello.last_generation.max(of_this_cluster) } else { of_this_cluster };
    seen.0 > catalog.index().0
}

/// The epoch of the node's registration, if the session can continue it.
///
/// A new epoch voids what older sessions still propose. Those of earlier terms can propose nothing more, so the first
/// session in a term needs none.
async fn epoch_to_keep(
    context: &SessionContext,
    term: u64,
    hello: &Hello,
    node: &Node,
) -> Result<Option<Epoch>, ServerMessage> {
    let is_first = context.sessions.is_first_hello(node.id, term);
    let Some(resume) = hello.resume.filter(|resume| is_first && resume.first_epoch < node.epoch) else {
        return Ok(None);
    };
    // The last leader may have committed a change of the node that this one has not applied yet.
    let barrier = context.replica.read_barrier().await;
    if barrier.is_err() || !context.replica.is_leader() || context.replica.status().borrow().term != term {
        return Err(retry(context));
    }
    let catalog = context.replica.snapshot();
    let is_unchanged = catalog.is_registered_as(node);
    let known = catalog.nodes().get(node.id).map(|known| known.epoch);
    Ok(known.filter(|known| is_unchanged && *known >= resume.first_epoch))
}

/// The address of another machine whose agent claims the same node, as after a virtual machine was cloned. Each of
/// their sessions would replace the other's, and all nodes would alternate between the two addresses. A node that only
/// got another address is silent at the old one.
async fn duplicate_of(context: &SessionContext, catalog: &Catalog, node: &Node) -> Option<IpAddr> {
    let known =
        catalog.nodes().get(node.id).filter(|known| !is_same_place(known, node) && known.status.is_reachable())?;
    context.sessions.is_agent_alive(node.id, context.heartbeat_interval).await.then_some(known.address)
}

/// Private addresses may repeat between networks.
fn is_same_place(one: &Node, other: &Node) -> bool {
    one.address == other.address && one.network() == other.network()
}

fn duplicate_message(other: IpAddr) -> String {
    format!(
        "another agent with the same identity is running at {other}. If one machine is a clone of the other: on \
         the clone, stop the agent, run `meshctl agent purge`, delete the agent's data directory, and join with a \
         new token"
    )
}

/// Requests an evaluation of every job with live allocations on the node.
async fn evaluate_jobs(context: &SessionContext, node_id: NodeId, wait_until: Timestamp) -> Result<(), ServerMessage> {
    let evals = evals::for_node(&context.replica.snapshot(), node_id, EvalTrigger::NodeUpdate).into_iter();
    let evals: Vec<Evaluation> = evals.map(|eval| Evaluation { wait_until, ..eval }).collect();
    if evals.is_empty() {
        return Ok(());
    }
    let result = context.replica.propose(Command::UpsertEvals(evals)).await;
    result.map(drop).map_err(|error| proposal_failed(context, error))
}

/// Why an agent's hello is rejected. The agent is sent the text.
#[derive(Debug, thiserror::Error)]
enum HelloError {
    #[error("the stream closed before the hello")]
    Closed,
    #[error("timed out after {} s waiting for the hello", HELLO_TIMEOUT.as_secs())]
    TimedOut,
    #[error("{}", .0.message())]
    Stream(tonic::Status),
    #[error(transparent)]
    Decode(#[from] wire::ConvertError),
    #[error("expected a hello as the first message; run the same release on agents and servers")]
    Unexpected,
    #[error(
        "the certificate is for node {certificate}, but the hello is for node {hello}; an agent can register only its own node"
    )]
    WrongNode { certificate: NodeId, hello: NodeId },
    #[error("invalid node: {0}")]
    InvalidNode(model::ValidationError),
    #[error(transparent)]
    TooOld(#[from] features::PeerTooOld),
}

async fn read_hello(context: &SessionContext, inbound: &mut Streaming<pb::AgentMessage>) -> Result<Hello, HelloError> {
    let first = tokio::time::timeout(HELLO_TIMEOUT, inbound.message()).await.map_err(|_| HelloError::TimedOut)?;
    match decode(first.map_err(HelloError::Stream)?.ok_or(HelloError::Closed)?, context)? {
        AgentMessage::Hello(hello) => Ok(*hello),
        _ => Err(HelloError::Unexpected),
    }
}

fn check_hello(node_id: NodeId, hello: &Hello) -> Result<(), HelloError> {
    if hello.node.id != node_id {
        return Err(HelloError::WrongNode { certificate: node_id, hello: hello.node.id });
    }
    hello.node.check_limits().map_err(HelloError::InvalidNode)?;
    Ok(features::check_peer("the agent", hello.feature_level)?)
}

fn not_leader(context: &SessionContext) -> ServerMessage {
    ServerMessage::NotLeader { leader: context.replica.leader_address() }
}

fn reject(context: &SessionContext, reason: String) -> ServerMessage {
    context.rejections.count(Rejection::InvalidNode);

    ServerMessage::Refused { reason }
}

/// The message for an agent whose command failed. A refusal is final, and so is a report that is
/// too large for the log. After any other error the agent retries.
fn proposal_failed(context: &SessionContext, error: ProposeError) -> ServerMessage {
    match error {
        ProposeError::Refused(refusal @ Refusal::EpochNotNewer { known, .. }) => {
            ServerMessage::EpochTooLow { known, reason: refusal.to_string() }
        }
        ProposeError::Refused(refusal) => reject(context, refusal.to_string()),
        ProposeError::TooLarge { reason } => reject(context, format!("the agent's report is too large: {reason}")),
        _ => retry(context),
    }
}

/// Sends the agent to the leader, or makes it wait a moment if that is this server.
fn retry(context: &SessionContext) -> ServerMessage {
    if context.replica.is_leader() { ServerMessage::NotLeader { leader: None } } else { not_leader(context) }
}
