//! A cluster under faults: a client that was served stays served, no resource is assigned twice, no evaluation is lost, and every job finally gets
//! what it asks for.

use sim::runs::{seeds, try_many};
use sim::scheduling::{Summary, run};
use std::sync::Mutex;

#[test]
fn crashes_lost_and_repeated_plans_old_views_and_flapping_nodes_do_no_harm() {
    let (first, count) = seeds(30);
    let done = Mutex::new(Vec::new());
    let found = try_many(first, count, |seed| run(seed).map(|summary| done.lock().unwrap().push(summary)));
    if let Some((seed, found)) = found {
        panic!(
            "{}: {}\nrepeat with: SEED={seed} cargo test -p sim --test seeds scheduling::",
            found.invariant, found.what
        );
    }
    let done = done.into_inner().unwrap();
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
        total(|s| s.returned),
    ];
    assert!(count == 1 || seen.iter().all(|number| *number > 10), "too little happened: {seen:?}");
}

#[test]
fn a_seed_repeats_its_run() {
    assert_eq!(run(5).unwrap(), run(5).unwrap());
}
