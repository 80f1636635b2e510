//! The leader's failure detection for nodes.
//!
//! Sessions deliver connection states and probe reports, and [`liveness::Judge`] interprets them.
//! It starts from zero with every leader; the verdicts of earlier leaders are in the catalog, and
//! nothing else of theirs counts.

use crate::evals;
use crate::member::{Member, ProposeError};
use catalog::Catalog;
use futures::future::join_all;
use liveness::{Judge, Rules, Seen, Storm};
use model::{Command, EvalTrigger, Node, NodeId, NodeStatus, Refusal, Verdict, features};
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
const VERDICTS_AT_ONCE: usize = 64;
/// Maximum number of verdicts in one command.
const VERDICTS_TOGETHER: usize = 1024;

/// Checks nodes and proposes changes of their status. Runs while this server leads.
pub(crate) async fn keep_judging(member: Arc<Member>) {
    let began = Instant::now();
    let mut judge = Judge::new(rules(&member), Duration::ZERO);
    let mut told: Option<Storm> = None;
    loop {
        let (catalog, looked_at) = (member.snapshot(), Instant::now());
        judge.learn_disconnected(catalog.feature_level() >= features::DISCONNECTED_NODES);
        let (of, state) = (Arc::clone(&member), catalog.clone());
        // On a thread that serves requests, they would wait for it.
        let judged = spawn_blocking(move || (judge.judge(began.elapsed(), &seen(&of, &state)), judge));
        let Ok((verdicts, further)) = judged.await else { return };
        judge = further;
        tell_storm(&mut told, judge.storm(began.elapsed()));
        let pause = PAUSE.max(looked_at.elapsed() * PAUSES);
        pronounce_all(&member, &catalog, &verdicts).await;
        tokio::time::sleep(pause).await;
        let _ = tokio::time::timeout(TICK, member.sessions.news()).await;
    }
}

fn rules(member: &Member) -> Rules {
    let timing = &member.timing;
    Rules {
        settle_for: timing.session_grace,
        down_after: timing.node_down_after,
        storm_share: timing.storm_share,
        storm_hold: timing.storm_hold,
        ..Rules::default()
    }
}

fn seen(member: &Member, catalog: &Catalog) -> Vec<Seen> {
    let links = member.sessions.links(member.timing.heartbeat_interval);
    let see = |node: &Arc<Node>| Seen::new(node, catalog.node_reason(node.id), links.get(&node.id));
    catalog.nodes().map(see).collect()
}

/// Logs the beginning and the end of a storm.
fn tell_storm(told: &mut Option<Storm>, now: Option<Storm>) {
    match (told.is_some(), now) {
        (false, Some(Storm { lost, nodes, .. })) => tracing::error!(
            lost,
            nodes,
            "many nodes were lost at once: their work is not replaced for now; `meshctl operator nodes` shows them"
        ),
        (true, None) => tracing::warn!("replacement of lost work is not held any more"),
        _ => {}
    }
    *told = now;
}

/// Proposes new statuses, together if every server understands that: thousands of nodes may be lost at once. What fails
/// is judged again.
async fn pronounce_all(member: &Member, catalog: &Catalog, verdicts: &[Verdict]) {
    let together = catalog.feature_level() >= features::NODES_JUDGED_TOGETHER;
    for some in verdicts.chunks(VERDICTS_TOGETHER) {
        if some.len() > 1 && together && !is_too_large(&pronounce_together(member, catalog, some).await) {
            continue;
        }
        for few in some.chunks(VERDICTS_AT_ONCE) {
            join_all(few.iter().map(|verdict| pronounce(member, catalog, verdict))).await;
        }
    }
}

fn is_too_large(told: &Result<(), ProposeError>) -> bool {
    matches!(told, Err(ProposeError::TooLarge { .. }))
}

async fn pronounce_together(member: &Member, catalog: &Catalog, verdicts: &[Verdict]) -> Result<(), ProposeError> {
    verdicts.iter().for_each(|verdict| tell(catalog, verdict));
    let felt = verdicts.iter().filter(|verdict| is_felt(catalog, verdict)).map(|verdict| verdict.id);
    let evals = evals::for_nodes(catalog, felt, EvalTrigger::NodeUpdate);
    let told = member.propose(Command::JudgeNodes { verdicts: verdicts.to_vec(), evals }).await;
    told.map(drop).inspect_err(|error| tracing::warn!(%error, "could not change the status of several nodes"))
}

/// Proposes a node's new status, with evaluations for the affected jobs.
pub(crate) async fn pronounce(member: &Member, catalog: &Catalog, verdict: &Verdict) -> Result<(), ProposeError> {
    tell(catalog, verdict);
    let evals = match is_felt(catalog, verdict) {
        true => evals::for_node(catalog, verdict.id, EvalTrigger::NodeUpdate),
        false => Vec::new(),
    };
    let Verdict { id: node_id, epoch, status, reason } = verdict.clone();
    let judge = Command::JudgeNode { node_id, epoch, status, reason, evals: evals.clone() };
    let told = match member.propose(judge).await {
        // Servers at feature level 1 know neither the command nor the status `Disconnected`.
        Err(ProposeError::FeatureLevel { .. }) if status != NodeStatus::Disconnected => {
            member.propose(Command::SetNodeStatus { node_id, epoch, status, evals }).await
        }
        told => told,
    };
    told.map(drop).inspect_err(|error| tracing::warn!(node = %node_id, %error, "could not change the node's status"))
}

/// Whether the jobs on the node have to be evaluated for the verdict.
fn is_felt(catalog: &Catalog, verdict: &Verdict) -> bool {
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

fn tell(catalog: &Catalog, Verdict { id, status, reason, .. }: &Verdict) {
    let name = catalog.node(*id).map(|node| node.name.as_str()).unwrap_or_default();
    tracing::warn!(node = name, %id, status = status.as_str(), reason, "a node's status changes");
}

/// Replaces the work of nodes of a lost cluster that have not joined this one and for which `is_gone` holds. Returns
/// their ids.
pub(crate) async fn give_up_awaited(
    member: &Member,
    is_gone: impl Fn(&Node) -> bool,
) -> Result<Vec<NodeId>, ProposeError> {
    let catalog = member.snapshot();
    let verdict = |node: &Arc<Node>| {
        let reason = "it did not come over from the lost cluster and is not awaited any more".to_owned();
        Verdict { id: node.id, epoch: node.epoch, status: NodeStatus::Down, reason }
    };
    let verdicts: Vec<Verdict> = catalog.awaited().filter(|node| is_gone(node)).map(verdict).collect();
    let mut given_up = Vec::new();
    for some in verdicts.chunks(VERDICTS_AT_ONCE) {
        let told = join_all(some.iter().map(|verdict| pronounce(member, &catalog, verdict))).await;
        for (verdict, told) in some.iter().zip(told) {
            match told {
                Ok(()) => given_up.push(verdict.id),
                // The node joined in the meantime.
                Err(ProposeError::Refused(Refusal::EpochStale { .. })) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(given_up)
}
