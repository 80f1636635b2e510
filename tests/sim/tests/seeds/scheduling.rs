//! Scheduling under faults: no resource is assigned twice, no evaluation is lost, and every job finally gets
//! what it asks for.

use sim::runs::seeds;
use sim::scheduling::{Summary, run};

#[test]
fn crashes_lost_and_repeated_plans_old_views_and_flapping_nodes_do_no_harm() {
    let (first, count) = seeds(30);
    let judge = |seed| {
        run(seed).unwrap_or_else(|found| {
            panic!(
                "{}: {}\nrepeat with: SEED={seed} cargo test -p sim --test seeds scheduling::",
                found.invariant, found.what
            )
        })
    };
    let done: Vec<Summary> = (first..first + count).map(judge).collect();
    let total = |of: fn(&Summary) -> usize| done.iter().map(of).sum::<usize>();
    let seen = [
        total(|s| s.dropped),
        total(|s| s.lost_plans),
        total(|s| s.repeated_plans),
        total(|s| s.elections),
        total(|s| s.clocks_set),
        total(|s| s.disruptions),
        total(|s| s.preempted),
        total(|s| s.drained),
        total(|s| s.cancelled_drains),
        total(|s| s.stopped),
        total(|s| s.rolled_out),
        total(|s| s.failed_rollouts),
        total(|s| s.forgotten),
    ];
    assert!(count == 1 || seen.iter().all(|number| *number > 10), "too little happened: {seen:?}");
}

#[test]
fn a_seed_repeats_its_run() {
    assert_eq!(run(5).unwrap(), run(5).unwrap());
}
