//! Tests of the guarantees that readers of the feed rely on.

use super::fixtures::*;
use super::plan_of;
use crate::{Catalog, Change, Feed, Lagged};
use cluster_state::{CatalogImage, Command, Deployment, KvEntry, Plan, Retention};
use model::{ClientStatus, DeploymentId, Epoch, Index, JobKind, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

fn states(count: u64) -> Vec<Catalog> {
    states_with(count, 8)
}

/// State `n` has `n` keys, whose values have this size and differ from those of the state before.
fn states_with(count: u64, bytes: usize) -> Vec<Catalog> {
    let entry = |state: u64| {
        move |key: u64| {
            Arc::new(KvEntry {
                key: key.to_string(),
                value: vec![state as u8; bytes],
                flags: 0,
                session: None,
                lock_index: 0,
                created_at_index: Index(key),
                modified_at_index: Index(state),
            })
        }
    };
    let state = |index: u64| {
        let kv = (1..=index).map(entry(index)).collect();
        Catalog::from_image(CatalogImage { index: Index(index), kv, ..CatalogImage::default() })
    };
    (0..=count).map(state).collect()
}

/// Reads all remaining batches and returns their indices.
fn indices(feed: &Feed, seen: &mut u64) -> Result<Vec<u64>, Lagged> {
    let next = || {
        let batch = feed.after(*seen).transpose()?;
        Some(batch.map(|batch| {
            *seen = batch.index;
            batch.index
        }))
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn readers_get_every_batch_in_order_or_a_lag_error() {
    let states = states(20);
    let mut feed = Feed::new(100);
    let mut from_start = feed.start_position(1);
    let mut from_now = feed.start_position(0);
    // Each state changes every entry, so batch n has n changes.
    for pair in states[..=10].windows(2) {
        feed.record(&pair[0], &pair[1], 0);
    }
    assert_eq!(indices(&feed, &mut from_start).unwrap(), (1..=10).collect::<Vec<_>>());
    assert!(indices(&feed, &mut from_start).unwrap().is_empty());
    assert_eq!(indices(&feed, &mut from_now).unwrap().len(), 10);
    assert_eq!(indices(&feed, &mut feed.start_position(7)).unwrap(), [7, 8, 9, 10]);
    assert!(indices(&feed, &mut feed.start_position(0)).unwrap().is_empty());
    for pair in states[10..].windows(2) {
        feed.record(&pair[0], &pair[1], 0);
    }
    assert_eq!(indices(&feed, &mut from_now), Err(Lagged { seen: 10 }));
    assert_eq!(feed.after(3), Err(Lagged { seen: 3 }), "a reader that resumes there has a gap");
    assert_eq!(feed.after(15).unwrap().unwrap().index, 16);
    // A reader that asks for an approximate index, as Nomad's clients do, starts at the oldest batch that is left.
    assert_eq!(indices(&feed, &mut feed.start_position(3)).unwrap(), [16, 17, 18, 19, 20]);
    let mut late = feed.start_position(20);
    feed.reset(30);
    assert_eq!(indices(&feed, &mut late), Err(Lagged { seen: 19 }));
}

#[test]
fn a_command_that_changes_more_than_the_ring_holds_is_read_by_those_who_keep_up() {
    let states = states(40);
    let mut feed = Feed::new(10);
    let mut seen = feed.start_position(0);
    feed.record(&Catalog::default(), &states[30], 0);
    assert_eq!(indices(&feed, &mut seen).unwrap(), [30]);
    feed.record(&states[30], &states[40], 0);
    assert_eq!(indices(&feed, &mut seen).unwrap(), [40]);
    assert_eq!(indices(&feed, &mut 29), Err(Lagged { seen: 29 }));
}

#[test]
fn large_values_weigh_as_many_changes() {
    let states = states_with(8, 512 << 10);
    let mut feed = Feed::new(1000);
    for pair in states.windows(2) {
        feed.record(&pair[0], &pair[1], 0);
    }
    assert_eq!(feed.after(7).unwrap().unwrap().index, 8);
    assert_eq!(feed.after(6), Err(Lagged { seen: 6 }), "the ring does not hold that much");
}

#[test]
fn large_commands_weigh_as_many_changes() {
    let states = states(8);
    let mut feed = Feed::new(1100);
    for pair in states.windows(2) {
        feed.record(&pair[0], &pair[1], 2 << 20);
    }
    assert_eq!(feed.after(6).unwrap().unwrap().index, 7);
    assert_eq!(feed.after(5), Err(Lagged { seen: 5 }));
}

/// Applies the command and returns whether it changed anything, and the kinds of records in its events.
fn published(log: &mut Log, command: Command) -> (bool, Vec<&'static str>) {
    let before = log.state.clone();
    let mut feed = Feed::new(100);
    log.must(command);
    let changed = feed.record(&before, &log.state, 0).is_some();
    let kind = |change: &Change| match change {
        Change::Job(_) => "job",
        Change::Evaluation(_) => "evaluation",
        Change::Allocation(_) => "allocation",
        Change::Deployment(_) => "deployment",
        _ => "other",
    };
    let batch = feed.after(0).unwrap();
    (changed, batch.into_iter().flat_map(|batch| &batch.changes).map(kind).collect())
}

#[test]
fn removing_a_terminal_object_emits_no_event() {
    let mut log = Log::ready();
    log.register(model::Job { kind: JobKind::Batch, ..job("once", 0) });
    log.register(job("web", 0));
    let eval = log.new_eval("web");
    let (changed, events) = published(&mut log, Command::DeregisterJob { job_id: job_id("web"), purge: true, eval });
    assert!(changed && events.contains(&"job"), "an event is required: {events:?}");
    let stable = Command::MarkStable { job_id: job_id("once"), version: 0, stable: true };
    assert_eq!(published(&mut log, stable), (true, Vec::new()), "nothing was registered");
    let done: Vec<_> = log
        .state
        .evals()
        .iter()
        .map(|eval| cluster_state::Evaluation {
            status: cluster_state::EvalStatus::Complete,
            ..cluster_state::Evaluation::clone(eval)
        })
        .collect();
    log.must(Command::UpsertEvals(done));
    log.now += 30 * 3600;
    let garbage = log.state.garbage(Timestamp::from_secs(log.now), Retention::DEFAULT, 10);
    assert_eq!(garbage.jobs, [job_id("once")]);
    assert_eq!(published(&mut log, Command::CollectGarbage(Box::new(garbage))), (true, Vec::new()));
}

#[test]
fn a_purge_emits_events_for_everything_that_it_ends() {
    let mut log = Log::running();
    let purge = |log: &mut Log, name: &str| {
        let eval = log.new_eval(name);
        published(log, Command::DeregisterJob { job_id: job_id(name), purge: true, eval }).1
    };
    assert!(purge(&mut log, "web").contains(&"job"));
    let updates = vec![log.update_of(alloc_id(1), ClientStatus::Complete)];
    let last = Command::UpdateAllocs { node_id: node_id(1), epoch: Epoch(1), updates, evals: Vec::new() };
    let (_, events) = published(&mut log, last);
    assert!(log.state.jobs().get(&job_id("web")).is_none());
    assert!(events.contains(&"allocation") && !events.contains(&"job"), "{events:?}");

    let mut log = Log::running();
    purge(&mut log, "web");
    let before = log.state.clone();
    let mut feed = Feed::new(100);
    log.report(1, ClientStatus::Failed);
    feed.record(&before, &log.state, 0);
    let changes = &feed.after(0).unwrap().unwrap().changes;
    let how = changes.iter().find_map(|change| match change {
        Change::Allocation(row) => row.after.as_ref().map(|alloc| alloc.client),
        _ => None,
    });
    assert_eq!(how, Some(ClientStatus::Failed), "the last of a purged job says how it ended");

    log.register(job("idle", 0));
    let idle = log.state.jobs().get(&job_id("idle")).unwrap().clone();
    let eval = log.new_eval("idle");
    log.must(Command::UpsertEvals(vec![eval.clone()]));
    let deployment = Deployment::begin(DeploymentId::from_random(1), &idle, BTreeMap::new(), Timestamp(1));
    let plan = Plan { deployment: Some(deployment), ..plan_of(&eval, Vec::new(), Vec::new()) };
    log.must(Command::ApplyPlan { plan: Box::new(plan), follow_up: None });
    let events = purge(&mut log, "idle");
    assert!(events.contains(&"deployment") && events.contains(&"job"), "{events:?}");

    log.register(job("idle", 0));
    log.deregister("idle", false);
    assert!(purge(&mut log, "idle").contains(&"job"), "a stopped job can be purged, too");
}
