//! Restores of a cluster's own earlier state, while allocations run.

use super::fixtures::*;
use super::{placement, restore};
use cluster_state::Command;
use model::{AllocatedPort, Allocation, ClientStatus, DesiredStatus, Job, JobKind};

fn state(log: &Log, n: u128) -> Option<(DesiredStatus, ClientStatus)> {
    log.state.allocs().get(alloc_id(n)).map(|alloc| (alloc.desired, alloc.client))
}

/// Stops allocation 1 and starts allocation 2 in its slot.
fn replace(log: &mut Log) {
    log.must(Command::StopAllocs { alloc_ids: vec![alloc_id(1)], evals: Vec::new() });
    log.report(1, ClientStatus::Complete);
    let ports = vec![AllocatedPort { label: "http".to_owned(), host_port: 20_002, to: 8080, address: None }];
    let next = vec![Allocation { ports, ..placement(log, "web", 0, 2) }];
    assert_eq!(log.apply_plan("web", next, Vec::new()), []);
    log.report(2, ClientStatus::Running);
}

#[test]
fn a_replacement_keeps_running_and_its_predecessor_stays_ended() {
    let mut log = Log::running();
    let snapshot = restore(&log);
    replace(&mut log);
    log.must(snapshot);
    assert_eq!(state(&log, 1), Some((DesiredStatus::Stop, ClientStatus::Complete)));
    assert_eq!(state(&log, 2), Some((DesiredStatus::Run, ClientStatus::Running)));
    let instances: Vec<_> = log.state.services().instances().map(|instance| instance.alloc_id).collect();
    assert_eq!(instances, [alloc_id(2)]);
}

#[test]
fn an_allocation_of_a_later_version_is_stopped_and_holds_its_resources_until_it_ends() {
    let mut log = Log::running();
    let snapshot = restore(&log);
    log.register(Job { priority: 60, ..job("web", 1) });
    replace(&mut log);
    log.must(snapshot);
    assert_eq!(state(&log, 2), Some((DesiredStatus::Stop, ClientStatus::Running)));
    assert_eq!(log.state.allocs().of_node(node_id(1)).filter(|alloc| alloc.is_live()).count(), 1);
}

#[test]
fn batch_work_that_has_completed_since_the_snapshot_stays_completed() {
    let mut log = Log::running_job(Job { kind: JobKind::Batch, ..job("web", 1) });
    let snapshot = restore(&log);
    log.report(1, ClientStatus::Complete);
    log.must(snapshot);
    assert!(log.state.allocs().get(alloc_id(1)).unwrap().has_completed());
}

#[test]
fn a_batch_slot_is_not_filled_while_its_allocation_is_stopping() {
    let mut log = Log::running_job(Job { kind: JobKind::Batch, ..job("web", 1) });
    log.must(Command::StopAllocs { alloc_ids: vec![alloc_id(1)], evals: Vec::new() });
    let early = vec![placement(&log, "web", 0, 2)];
    assert_eq!(log.apply_plan("web", early, Vec::new()), [alloc_id(2)]);
    replace(&mut log);
}
