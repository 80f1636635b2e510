//! The real consensus code under faults: no invariant is violated, and the group recovers.

use sim::failover::{self, Loss};
use sim::runs::{run, run_many, seeds};
use sim::{Plan, Violation};

fn assert_none(found: Option<(u64, Violation)>) {
    if let Some((seed, violation)) = found {
        panic!(
            "{}: {}\nrepeat with: SEED={seed} cargo test -p sim --test seeds faults::",
            violation.invariant, violation.what
        );
    }
}

#[test]
fn invariants_hold_under_faults_and_the_group_recovers() {
    let (first, count) = seeds(300);
    assert_none(run_many(first, count, Plan::of));
}

#[test]
fn a_seed_repeats_its_run() {
    // The last one combines a catalog, leases, upgrades and elections.
    for seed in [seeds(1).0, 1, 3, 55] {
        assert_eq!(run(seed, Plan::of(seed)).unwrap(), run(seed, Plan::of(seed)).unwrap());
    }
}

/// Without this, a simulator in which no message arrives would find no violations either.
#[test]
fn runs_get_work_done() {
    let summaries: Vec<_> = (0..12).map(|seed| run(seed, Plan::of(seed)).unwrap()).collect();
    let acknowledged: usize = summaries.iter().map(|summary| summary.acknowledged).sum();
    let reads: u64 = summaries.iter().map(|summary| summary.reads).sum();
    let events: u64 = summaries.iter().map(|summary| summary.watched_changes).sum();
    let locked: u64 = summaries.iter().map(|summary| summary.locked).sum();
    assert!(
        acknowledged > 600 && reads > 360 && events > 300,
        "{acknowledged} writes, {reads} reads, {events} changes"
    );
    assert!(locked > 3, "{locked} locks");
}

fn check_gaps(loss: Loss, middle_max: u64, longest_max: u64) {
    let mut gaps: Vec<u64> = (0..30).map(|seed| failover::longest(seed, loss).unwrap()).collect();
    gaps.sort_unstable();
    let middle = gaps[gaps.len() / 2];
    let longest = gaps[gaps.len() - 1];
    println!("{loss:?}: middle {middle} ms, longest {longest} ms");
    assert!(middle <= middle_max && longest <= longest_max, "{loss:?}: middle {middle} ms, longest {longest} ms");
}

#[test]
fn a_lost_leader_costs_less_than_a_second_and_a_half() {
    check_gaps(Loss::Killed, 600, 1000);
    check_gaps(Loss::Paused, 800, 1500);
    check_gaps(Loss::CutOff, 800, 1500);
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_without_waiting_for_an_election() {
    check_gaps(Loss::DiskHangs, 700, 1000);
}
