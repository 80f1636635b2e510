//! A node's events, and its purge.

use super::fixtures::*;
use cluster_state::{Command, Evaluation};
use model::NodeEventKind::{self, DrainComplete, DrainSet, HeartbeatMissed, Ineligible, Registered, Reregistered};
use model::{ClientStatus, Drain, Eligibility, NodeEvent, NodeStatus, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

fn with_node(mut log: Log) -> Log {
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    log
}

fn kinds(log: &Log) -> Vec<NodeEventKind> {
    log.state.nodes().get(node_id(1)).unwrap().events.iter().map(|event| event.kind).collect()
}

fn drain(drain: Option<Drain>) -> Command {
    let eligibility = Eligibility::Ineligible;
    let meta = BTreeMap::new();
    Command::SetNodeDrain { node_id: node_id(1), drain, eligibility, meta, evals: Vec::new() }
}

#[test]
fn changes_of_status_eligibility_and_drain_are_events() {
    let mut log = with_node(Log::ready());
    for next in [NodeStatus::Suspect, NodeStatus::Disconnected, NodeStatus::Down, NodeStatus::Ready] {
        log.must(status(1, 1, next));
    }
    log.must(Command::SetNodeEligibility {
        node_id: node_id(1),
        eligibility: Eligibility::Ineligible,
        evals: Vec::new(),
    });
    log.must(drain(Some(Drain { started_at: Timestamp(1), deadline: Timestamp::NEVER, ignore_system: false })));
    log.must(drain(None));
    assert_eq!(kinds(&log), [Registered, HeartbeatMissed, Reregistered, Ineligible, DrainSet, DrainComplete]);
}

#[test]
fn a_flapping_node_keeps_its_registration_and_its_newest_events() {
    let mut log = with_node(Log::ready());
    for _ in 0..NodeEvent::KEPT_MAX {
        log.must(status(1, 1, NodeStatus::Down));
        log.must(status(1, 1, NodeStatus::Ready));
    }
    let kinds = kinds(&log);
    assert_eq!((kinds.len(), kinds[0], kinds.last()), (NodeEvent::KEPT_MAX, Registered, Some(&Reregistered)));
}

#[test]
fn events_and_causes_are_not_stored_below_their_feature_level() {
    let mut log = with_node(Log::ready().at_initial_level());
    log.register(job("web", 1));
    let eval = Evaluation { node_id: Some(node_id(1)), ..log.new_eval("web") };
    log.must(Command::UpsertEvals(vec![eval.clone()]));
    assert_eq!((kinds(&log), log.state.evals().get(eval.id).unwrap().node_id), (Vec::new(), None));
}

#[test]
fn purging_a_ready_node_loses_its_allocations_and_frees_its_name() {
    let mut log = with_node(Log::ready());
    log.register(job("web", 1));
    log.state.insert_alloc(Arc::new(log.placement("web", 0, alloc_id(1))));
    let eval = log.new_eval("web");
    log.must(Command::PurgeNode { node_id: node_id(1), evals: vec![eval.clone()] });
    assert!(log.state.nodes().get(node_id(1)).is_none() && log.state.evals().get(eval.id).is_some());
    assert_eq!(log.state.allocs().get(alloc_id(1)).unwrap().client, ClientStatus::Lost);
    log.refused(Command::PurgeNode { node_id: node_id(1), evals: Vec::new() });
    log.must(Command::RegisterNode(Box::new(node(2, "n1"))));
}

#[test]
fn a_node_that_left_is_listed_until_it_returns_or_a_day_has_passed() {
    let mut log = with_node(Log::ready());
    let left = cluster_state::LeftNode::new(&node(1, "n1"), Timestamp::from_secs(1 << 32));
    let listed = |log: &Log, now| log.state.nodes().left(now).count();
    log.must(Command::RecordLeftNode(left.clone()));
    assert_eq!(listed(&log, left.left_at), 0, "a node has the name");
    log.must(Command::PurgeNode { node_id: node_id(1), evals: Vec::new() });
    assert_eq!(listed(&log, left.left_at), 1);
    assert_eq!(listed(&log, left.left_at.plus(cluster_state::LeftNode::LISTED_FOR)), 0);
    log.must(Command::ForgetLeftNode { name: left.name.clone() });
    assert_eq!(listed(&log, left.left_at), 0);
}
