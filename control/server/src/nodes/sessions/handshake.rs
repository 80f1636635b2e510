//! The start of a session: the agent sends a hello, and the node is registered with its allocations.

use super::reports::{decode, report};
use crate::auth::revocation::{REVOKED, is_revoked, revoke};
use crate::clock;
use crate::cluster::join::{CERTIFICATE_UNTIL, unix_seconds};
use crate::pb;
use crate::raft::replica::{ProposeError, ServerState};
use crate::state::evals;
use crate::stats::rejections::Rejection;
use catalog::Catalog;
use model::{Command, EvalTrigger, Evaluation, Node, NodeId, NodeStatus, Timestamp};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};
use tonic::Streaming;
use wire::session::{AgentMessage, Hello, ServerMessage};

const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a returning node has to report its allocations before its jobs are evaluated anyway.
const FALLBACK_EVAL_DELAY: Duration = Duration::from_secs(15);
/// The minimum feature level of agents: that of the previous release, because servers are upgraded
/// before agents.
const AGENT_LEVEL_MIN: u32 = 1;

/// Reads the hello and registers the node. An `Err` contains the message to send instead of a welcome.
pub(super) async fn accept(
    member: &ServerState,
    node_id: NodeId,
    certificate_until: Option<SystemTime>,
    inbound: &mut Streaming<pb::AgentMessage>,
) -> Result<Hello, ServerMessage> {
    if !member.is_leader() {
        return Err(not_leader(member));
    }
    let hello = read_hello(member, inbound).await.map_err(|reason| refused(member, node_id, reason))?;
    check_hello(node_id, &hello).map_err(|reason| refused(member, node_id, reason))?;
    let catalog = member.snapshot();
    if is_revoked(&catalog, node_id) {
        return Err(refused(member, node_id, REVOKED.to_owned()));
    }
    if let Some(other) = duplicate_of(member, &catalog, &hello.node).await {
        return Err(refused(member, node_id, duplicate_message(other)));
    }
    let was_unreachable = catalog.node(node_id).is_some_and(|node| !node.status.is_reachable());
    if was_unreachable {
        // If this greeting is interrupted, the next attempt finds a node that counts as back. The
        // delayed evaluations make sure that its jobs are evaluated nevertheless.
        evaluate_jobs(member, node_id, clock::now().plus(FALLBACK_EVAL_DELAY)).await?;
    }
    // A reinstalled machine replaces the node of a lost cluster that has the same name or address.
    let replaced = crate::nodes::status::give_up_awaited(member, |node| {
        node.id != node_id && (node.name == hello.node.name || node.address == hello.node.address)
    });
    replaced.await.map_err(|error| proposal_failed(member, node_id, error))?;
    let mut node = Node { status: NodeStatus::Ready, status_changed_at: clock::now(), ..hello.node.clone() };
    node.attributes
        .extend(certificate_until.map(|until| (CERTIFICATE_UNTIL.to_owned(), unix_seconds(until).to_string())));
    let registered = member.propose(Command::RegisterNode(Box::new(node))).await;
    registered.map_err(|error| proposal_failed(member, node_id, error))?;
    if is_revoked(&member.snapshot(), node_id) {
        // The node was barred after the check above and before it was registered as ready, so it
        // has to be declared down again.
        let _ = revoke(member, node_id).await;
        return Err(refused(member, node_id, REVOKED.to_owned()));
    }
    let reported = report(member, node_id, hello.node.epoch, &hello.allocs).await;
    reported.map_err(|error| proposal_failed(member, node_id, error))?;
    if was_unreachable {
        // The node's allocations may have been replaced while it was away.
        evaluate_jobs(member, node_id, Timestamp::NEVER).await?;
    }
    Ok(hello)
}

/// The address of another machine whose agent speaks for the same node, as after a virtual machine was cloned. Each of
/// their sessions would replace the other's, and all nodes would send their packets now here, now there. A node that
/// only got another address is silent at the old one.
async fn duplicate_of(member: &ServerState, catalog: &Catalog, node: &Node) -> Option<IpAddr> {
    let known = catalog.node(node.id).filter(|known| known.address != node.address && known.status.is_reachable())?;
    member.sessions.is_agent_alive(node.id, member.timing.heartbeat_interval).await.then_some(known.address)
}

fn duplicate_message(other: IpAddr) -> String {
    format!(
        "the machine at {other} runs an agent with the same identity. If one of the two is a copy of the other: on the copy, \
         stop the agent, run `meshctl agent purge`, delete the agent's data directory, and join with a new token"
    )
}

/// Requests an evaluation of every job with live allocations on the node.
async fn evaluate_jobs(member: &ServerState, node_id: NodeId, wait_until: Timestamp) -> Result<(), ServerMessage> {
    let evals = evals::for_node(&member.snapshot(), node_id, EvalTrigger::NodeUpdate).into_iter();
    let evals: Vec<Evaluation> = evals.map(|eval| Evaluation { wait_until, ..eval }).collect();
    if evals.is_empty() {
        return Ok(());
    }
    let result = member.propose(Command::UpsertEvals(evals)).await;
    result.map(drop).map_err(|error| proposal_failed(member, node_id, error))
}

async fn read_hello(member: &ServerState, inbound: &mut Streaming<pb::AgentMessage>) -> Result<Hello, String> {
    let first = tokio::time::timeout(HELLO_TIMEOUT, inbound.message()).await;
    let message = match first {
        Ok(Ok(Some(message))) => decode(message, member).map_err(|error| error.to_string())?,
        Ok(Ok(None)) => return Err("the session ended before its hello".to_owned()),
        Ok(Err(status)) => return Err(status.message().to_owned()),
        Err(_) => return Err(format!("no hello came within {} s", HELLO_TIMEOUT.as_secs())),
    };
    match message {
        AgentMessage::Hello(hello) => Ok(*hello),
        _ => Err("a session starts with a hello; run the same release on agents and servers".to_owned()),
    }
}

fn check_hello(node_id: NodeId, hello: &Hello) -> Result<(), String> {
    if hello.node.id != node_id {
        return Err(format!(
            "the certificate is of node {node_id}, the hello of node {}; an agent speaks for its own node only",
            hello.node.id
        ));
    }
    if let Some(problem) = hello.node.check_limits() {
        return Err(format!("what the agent says of its node cannot be: {problem}"));
    }
    match hello.feature_level {
        AGENT_LEVEL_MIN.. => Ok(()),
        level => Err(format!(
            "the agent knows feature level {level}, this server {AGENT_LEVEL_MIN} and up; upgrade the agent"
        )),
    }
}

fn not_leader(member: &ServerState) -> ServerMessage {
    ServerMessage::NotLeader { leader: member.leader_address() }
}

fn refused(member: &ServerState, node_id: NodeId, reason: String) -> ServerMessage {
    member.rejections.count(Rejection::InvalidNode);
    tracing::warn!(node = %node_id, reason, "agent refused");
    ServerMessage::Refused { reason }
}

/// The message for an agent whose command failed. A refusal is final, and so is a report that is
/// too large for the log. After any other error the agent retries.
fn proposal_failed(member: &ServerState, node_id: NodeId, error: ProposeError) -> ServerMessage {
    match error {
        ProposeError::Refused(refusal) => refused(member, node_id, refusal.to_string()),
        ProposeError::TooLarge { reason } => refused(member, node_id, format!("the agent's report: {reason}")),
        _ if member.is_leader() => ServerMessage::NotLeader { leader: None },
        _ => not_leader(member),
    }
}
