//! The leader's failure detection for nodes.
//!
//! Sessions deliver connection states and probe reports, and [`liveness::FailureDetector`] interprets them.
//! It starts from zero with every leader; the verdicts of earlier leaders are in the catalog, and
//! nothing else of theirs counts.

use crate::raft::replica::{ProposeError, ServerState};
use crate::state::evals;
use catalog::Catalog;
use futures::future::join_all;
use liveness::{Config, FailureDetector, MassFailure, NodeObservation};
use model::{Command, EvalTrigger, Node, NodeId, NodeStatus, NodeStatusChange, Refusal, features};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// How often nodes are checked if there are no new reports, because deadlines may have passed.
const TICK: Duration = Duration::from_millis(250);
/// Minimum pause between two checks, however many reports arrive.
const PAUSE: Duration = Duration::from_millis(20);
/// A check of thousands of nodes takes some 10 ms. The pause after it is at least this many times as long.
const PAUSES: u32 = 4;
/// Maximum number of verdicts proposed concurrently when many nodes are lost together.
const CONCURRENT_MAX: usize = 64;
/// Maximum number of verdicts in one command.
const BATCH_MAX: usize = 1024;

/// Checks nodes and proposes changes of their status. Runs while this server leads.
pub(crate) async fn keep_judging(member: Arc<ServerState>) {
    let began = Instant::now();
    let mut judge = FailureDetector::new(rules(&member), Duration::ZERO);
    let mut result: Option<MassFailure> = None;
    loop {
        let (catalog, looked_at) = (member.snapshot(), Instant::now());
        judge.learn_disconnected(catalog.feature_level() >= features::DISCONNECTED_NODES);
        let (of, state) = (Arc::clone(&member), catalog.clone());
        // On a thread that serves requests, they would wait for it.
        let judged = spawn_blocking(move || (judge.evaluate(began.elapsed(), &seen(&of, &state)), judge));
        let Ok((verdicts, further)) = judged.await else { return };
        judge = further;
        tell_storm(&mut result, judge.mass_failure(began.elapsed()));
        let pause = PAUSE.max(looked_at.elapsed() * PAUSES);
        set_statuses(&member, &catalog, &verdicts).await;
        tokio::time::sleep(pause).await;
        let _ = tokio::time::timeout(TICK, member.sessions.changed()).await;
    }
}

fn rules(member: &ServerState) -> Config {
    let timing = &member.timing;
    Config {
        election_grace: timing.session_grace,
        down_after: timing.node_down_after,
        mass_failure_share: timing.storm_share,
        mass_failure_hold: timing.storm_hold,
        ..Config::default()
    }
}

fn seen(member: &ServerState, catalog: &Catalog) -> Vec<NodeObservation> {
    let links = member.sessions.links(member.timing.heartbeat_interval);
    let see = |node: &Arc<Node>| NodeObservation::new(node, catalog.node_reason(node.id), links.get(&node.id));
    catalog.nodes().map(see).collect()
}

/// Logs the beginning and the end of a storm.
fn tell_storm(result: &mut Option<MassFailure>, now: Option<MassFailure>) {
    match (result.is_some(), now) {
        (false, Some(MassFailure { lost, nodes, .. })) => tracing::error!(
            lost,
            nodes,
            "many nodes were lost at once: their work is not replaced for now; `meshctl operator nodes` shows them"
        ),
        (true, None) => tracing::warn!("replacement of lost work is not held any more"),
        _ => {}
    }
    *result = now;
}

/// Proposes new statuses, together if every server understands that: thousands of nodes may be lost at once. What fails
/// is judged again.
async fn set_statuses(member: &ServerState, catalog: &Catalog, verdicts: &[NodeStatusChange]) {
    let can_batch = catalog.feature_level() >= features::NODES_JUDGED_TOGETHER;
    for batch in verdicts.chunks(BATCH_MAX) {
        if batch.len() > 1 && can_batch && !is_too_large(&set_statuses_batched(member, catalog, batch).await) {
            continue;
        }
        for group in batch.chunks(CONCURRENT_MAX) {
            join_all(group.iter().map(|verdict| set_status(member, catalog, verdict))).await;
        }
    }
}

fn is_too_large(result: &Result<(), ProposeError>) -> bool {
    matches!(result, Err(ProposeError::TooLarge { .. }))
}

async fn set_statuses_batched(
    member: &ServerState,
    catalog: &Catalog,
    verdicts: &[NodeStatusChange],
) -> Result<(), ProposeError> {
    verdicts.iter().for_each(|verdict| log_change(catalog, verdict));
    let affected = verdicts.iter().filter(|verdict| needs_evals(catalog, verdict)).map(|verdict| verdict.id);
    let evals = evals::for_nodes(catalog, affected, EvalTrigger::NodeUpdate);
    let result = member.propose(Command::SetNodeStatuses { changes: verdicts.to_vec(), evals }).await;
    result.map(drop).inspect_err(|error| tracing::warn!(%error, "could not change the status of several nodes"))
}

/// Proposes a node's new status, with evaluations for the affected jobs.
pub(crate) async fn set_status(
    member: &ServerState,
    catalog: &Catalog,
    verdict: &NodeStatusChange,
) -> Result<(), ProposeError> {
    log_change(catalog, verdict);
    let evals = match needs_evals(catalog, verdict) {
        true => evals::for_node(catalog, verdict.id, EvalTrigger::NodeUpdate),
        false => Vec::new(),
    };
    let NodeStatusChange { id: node_id, epoch, status, reason } = verdict.clone();
    let judge = Command::SetNodeStatusWithReason { node_id, epoch, status, reason, evals: evals.clone() };
    let result = match member.propose(judge).await {
        // Servers at feature level 1 know neither the command nor the status `Disconnected`.
        Err(ProposeError::FeatureLevel { .. }) if status != NodeStatus::Disconnected => {
            member.propose(Command::SetNodeStatus { node_id, epoch, status, evals }).await
        }
        result => result,
    };
    result.map(drop).inspect_err(|error| tracing::warn!(node = %node_id, %error, "could not change the node's status"))
}

/// Whether the jobs on the node have to be evaluated for the verdict.
fn needs_evals(catalog: &Catalog, verdict: &NodeStatusChange) -> bool {
    let was = catalog.node(verdict.id).map(|node| node.status);
    let was_held = liveness::is_held(catalog.node_reason(verdict.id));
    match verdict.status {
        // Some jobs specify what to do while a node is disconnected, and when it returns.
        NodeStatus::Down | NodeStatus::Disconnected if was != Some(verdict.status) => true,
        NodeStatus::Disconnected => was_held && !liveness::is_held(&verdict.reason),
        NodeStatus::Ready | NodeStatus::Suspect => was.is_some_and(|was| !was.is_reachable()),
        NodeStatus::Down | NodeStatus::Initializing => false,
    }
}

fn log_change(catalog: &Catalog, NodeStatusChange { id, status, reason, .. }: &NodeStatusChange) {
    let name = catalog.node(*id).map(|node| node.name.as_str()).unwrap_or_default();
    tracing::warn!(node = name, %id, status = status.as_str(), reason, "a node's status changes");
}

/// Replaces the work of nodes of a lost cluster that have not joined this one and for which `is_gone` holds. Returns
/// their ids.
pub(crate) async fn give_up_awaited(
    member: &ServerState,
    is_gone: impl Fn(&Node) -> bool,
) -> Result<Vec<NodeId>, ProposeError> {
    let catalog = member.snapshot();
    let verdict = |node: &Arc<Node>| {
        let reason = "it did not come over from the lost cluster and is not awaited any more".to_owned();
        NodeStatusChange { id: node.id, epoch: node.epoch, status: NodeStatus::Down, reason }
    };
    let verdicts: Vec<NodeStatusChange> =
        catalog.nodes_awaiting_rejoin().filter(|node| is_gone(node)).map(verdict).collect();
    let mut given_up = Vec::new();
    for batch in verdicts.chunks(CONCURRENT_MAX) {
        let result = join_all(batch.iter().map(|verdict| set_status(member, &catalog, verdict))).await;
        for (verdict, result) in batch.iter().zip(result) {
            match result {
                Ok(()) => given_up.push(verdict.id),
                // The node joined in the meantime.
                Err(ProposeError::Refused(Refusal::EpochStale { .. })) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(given_up)
}
