//! A cluster under faults: a client that was served stays served, no resource is assigned twice, no evaluation is lost, and every job finally gets
//! what it asks for.

use sim::cluster::{Setup, Summary, run};
use sim::runs::{seeds, try_many};
use std::sync::Mutex;

#[test]
fn crashes_lost_and_repeated_plans_old_views_and_flapping_nodes_do_no_harm() {
    let (first, count) = seeds(30);
    let done = Mutex::new(Vec::new());
    let found =
        try_many(first, count, |seed| run(seed, Setup::of(seed)).map(|summary| done.lock().unwrap().push(summary)));
    if let Some((seed, found)) = found {
        panic!(
            "{}: {}\nrepeat with: SEED={seed} cargo test -p sim --test seeds cluster::",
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
        total(|s| s.downs),
    ];
    assert!(count == 1 || seen.iter().all(|number| *number > 10), "too little happened: {seen:?}");
}

#[test]
fn the_rules_of_release_0_5_stop_what_serves() {
    let old = |seed| run(seed, Setup { feature_level: 14, ..Setup::of(seed) });
    assert!(
        (0..30).any(|seed| old(seed).is_err_and(|found| found.invariant == "a client that was served stays served"))
    );
}

#[test]
fn a_seed_repeats_its_run() {
    assert_eq!(run(5, Setup::default()).unwrap(), run(5, Setup::default()).unwrap());
}
