//! Jobs that are registered as stopped, and stops without a shutdown delay.

use super::fixtures::*;
use cluster_state::{Command, StopTarget};
use model::{DesiredStatus, Job};
use std::sync::Arc;

fn stopped() -> Job {
    Job { stopped: true, ..job("web", 1) }
}

#[test]
fn a_job_submitted_as_stopped_stays_stopped_until_it_is_run() {
    let mut log = Log::ready();
    let mut register = |job| {
        log.register(job);
        let stored = log.state.jobs().get(&job_id("web")).unwrap();
        (stored.stopped, stored.version)
    };
    assert_eq!([register(stopped()), register(stopped())], [(true, 0); 2]);
    assert_eq!([register(job("web", 1)), register(stopped())], [(false, 1), (true, 1)]);
}

#[test]
fn older_logs_run_a_job_that_was_submitted_as_stopped() {
    let mut log = Log::ready().at_initial_level();
    log.register(stopped());
    assert!(!log.state.jobs().get(&job_id("web")).unwrap().stopped);
}

#[test]
fn only_the_stopped_allocations_skip_their_shutdown_delay() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    log.register(job("web", 2));
    for slot in [0, 1] {
        log.state.insert_alloc(Arc::new(log.placement("web", slot, alloc_id(slot.into()))));
    }
    let mut stop = |target| {
        let eval = log.new_eval("web");
        log.must(Command::StopWithoutDelay { target, eval });
        [0, 1].map(|n| log.state.allocs().get(alloc_id(n)).unwrap().no_shutdown_delay)
    };
    assert_eq!(stop(StopTarget::Alloc(alloc_id(0))), [true, false]);
    assert_eq!(stop(StopTarget::Job { purge: true }), [true, true]);
    assert_eq!(log.state.allocs().get(alloc_id(0)).unwrap().desired, DesiredStatus::Stop);
    assert!(log.state.jobs().is_being_purged(&job_id("web")));
}
