//! The broker's guarantees, case by case and for any order of events.

use super::*;
use cluster_state::EvalTrigger;
use model::NodeId;
use proptest::prelude::*;

const START: Timestamp = Timestamp(1_000_000_000_000);

struct Harness {
    broker: Broker,
    now: Timestamp,
}

impl Harness {
    fn new() -> Self {
        Self { broker: Broker::new(Config::DEFAULT, 1, Index(0)), now: START }
    }

    fn after(&mut self, secs: u64) -> &mut Self {
        self.now = self.now.plus(Duration::from_secs(secs));
        self.broker.tick(self.now);
        self
    }

    fn pending(&mut self, number: u64, job: &str, priority: u8) {
        self.broker.observe(&eval(number, job, priority), self.now, Interest::anything);
    }

    fn blocked(&mut self, number: u64, seen: u64, interest: Interest) {
        let eval = Evaluation { status: EvalStatus::Blocked, snapshot_index: Index(seen), ..eval(number, "web", 50) };
        self.broker.observe(&eval, self.now, || interest);
    }

    fn next(&mut self) -> Option<Delivery> {
        self.broker.dequeue(self.now)
    }

    /// Dequeues and acknowledges until nothing is ready; returns the evaluations' numbers in order.
    fn drain(&mut self) -> Vec<u64> {
        let mut order = Vec::new();
        while let Some(delivery) = self.next() {
            order.push(number_of(delivery.eval_id));
            self.broker.ack(delivery.eval_id, delivery.token, EvalOutcome::Completed).unwrap();
        }
        order
    }
}

/// An id from which [`number_of`] can recover the number.
fn eval_id(number: u64) -> EvalId {
    EvalId::from_random(u128::from(number))
}

fn number_of(id: EvalId) -> u64 {
    (0..10_000).find(|number| eval_id(*number) == id).unwrap()
}

fn eval(number: u64, job: &str, priority: u8) -> Evaluation {
    let job_id = JobId::in_default(job);
    Evaluation {
        created_at_index: Index(number),
        modified_at_index: Index(number),
        ..Evaluation::pending(eval_id(number), job_id, priority, EvalTrigger::JobRegister, START)
    }
}

fn node(number: u128) -> NodeId {
    NodeId::from_random(number)
}

fn capacity(node_number: u128, class: Class) -> Capacity {
    Capacity { node: node(node_number), class }
}

#[test]
fn priority_goes_first_then_age() {
    let mut harness = Harness::new();
    for (number, priority) in [(1, 50), (2, 80), (3, 50), (4, 80)] {
        harness.pending(number, &format!("job-{number}"), priority);
    }
    assert_eq!(harness.drain(), [2, 4, 1, 3]);
}

#[test]
fn a_job_has_one_outstanding_and_its_oldest_goes_with_the_highest_priority() {
    let mut harness = Harness::new();
    harness.pending(1, "web", 20);
    harness.pending(2, "db", 50);
    harness.pending(3, "web", 90);
    let first = harness.next().unwrap();
    assert_eq!(number_of(first.eval_id), 1);
    assert_eq!(number_of(harness.next().unwrap().eval_id), 2);
    assert_eq!(harness.next(), None, "the job has one outstanding");
    harness.broker.ack(first.eval_id, first.token, EvalOutcome::Completed).unwrap();
    assert_eq!(number_of(harness.next().unwrap().eval_id), 3);
}

#[test]
fn a_delayed_evaluation_waits_until_due() {
    let mut harness = Harness::new();
    let late = Evaluation { wait_until: START.plus(Duration::from_secs(30)), ..eval(1, "web", 50) };
    harness.broker.observe(&late, harness.now, Interest::anything);
    assert_eq!((harness.next(), harness.broker.next_due()), (None, Some(late.wait_until)));
    assert_eq!(harness.after(29).drain(), []);
    assert_eq!(harness.after(1).drain(), [1]);
}

#[test]
fn an_unacknowledged_delivery_is_redelivered_and_the_late_ack_is_stale() {
    let mut harness = Harness::new();
    harness.pending(1, "web", 50);
    let lost = harness.next().unwrap();
    assert_eq!(harness.after(59).next(), None);
    assert_eq!(harness.after(1).next(), None);
    let again = harness.after(1).next().unwrap();
    assert_eq!((again.attempt, again.eval_id), (2, lost.eval_id));
    assert_eq!(
        harness.broker.ack(lost.eval_id, lost.token, EvalOutcome::Completed),
        Err(StaleDelivery { id: lost.eval_id })
    );
    assert_eq!(harness.broker.nack(lost.eval_id, lost.token, harness.now), Err(StaleDelivery { id: lost.eval_id }));
    assert_eq!(harness.broker.extend(lost.eval_id, lost.token, harness.now), Err(StaleDelivery { id: lost.eval_id }));
    assert_eq!(harness.broker.ack(again.eval_id, again.token, EvalOutcome::Completed), Ok(()));
    assert_eq!(harness.broker.counts(), Counts::default());
}

#[test]
fn an_extended_delivery_is_not_redelivered() {
    let mut harness = Harness::new();
    harness.pending(1, "web", 50);
    let slow = harness.next().unwrap();
    for _ in 0..5 {
        harness.after(50);
        harness.broker.extend(slow.eval_id, slow.token, harness.now).unwrap();
    }
    assert_eq!(harness.broker.counts().outstanding, 1);
    assert_eq!(harness.broker.ack(slow.eval_id, slow.token, EvalOutcome::Completed), Ok(()));
}

#[test]
fn after_three_deliveries_it_has_failed_until_the_state_says_so() {
    let mut harness = Harness::new();
    harness.pending(1, "web", 50);
    for wait in [0, 1, 20] {
        let delivery = harness.after(wait).next().expect("another try");
        harness.broker.nack(delivery.eval_id, delivery.token, harness.now).unwrap();
    }
    assert_eq!(harness.after(100).next(), None);
    assert_eq!(harness.broker.failed().map(number_of).collect::<Vec<_>>(), [1]);
    // The failed evaluation does not hold up its job.
    harness.pending(2, "web", 50);
    assert_eq!(harness.drain(), [2]);
    harness.broker.observe_end(eval_id(1));
    assert_eq!(harness.broker.counts(), Counts::default());
}

#[test]
fn a_terminal_evaluation_is_not_delivered() {
    let mut harness = Harness::new();
    harness.pending(1, "web", 50);
    harness.pending(2, "web", 50);
    harness.broker.observe_end(eval_id(1));
    assert_eq!(harness.drain(), [2]);
}

#[test]
fn the_job_of_a_canceled_delivery_is_free_only_when_its_worker_is() {
    let mut harness = Harness::new();
    harness.pending(1, "web", 50);
    let delivery = harness.next().unwrap();
    harness.pending(2, "web", 50);
    harness.broker.observe_end(eval_id(1));
    assert_eq!(harness.next(), None);
    harness.broker.nack(delivery.eval_id, delivery.token, harness.now).unwrap();
    assert_eq!(harness.drain(), [2]);
    assert_eq!(harness.broker.counts(), Counts::default());
}

#[test]
fn blocked_ones_are_woken_by_class_or_node_and_by_nothing_else() {
    let mut harness = Harness::new();
    harness.blocked(1, 10, Interest::AnyClassExcept(BTreeSet::from([7])));
    harness.broker.capacity_changed(capacity(1, 7), Index(11));
    assert_eq!(harness.drain(), []);
    harness.broker.capacity_changed(capacity(2, 8), Index(12));
    assert_eq!(harness.drain(), [1]);
    harness.blocked(2, 20, Interest::Nodes(BTreeSet::from([node(5)])));
    harness.broker.capacity_changed(capacity(4, 7), Index(21));
    assert_eq!(harness.drain(), []);
    harness.broker.capacity_changed(capacity(5, 7), Index(22));
    assert_eq!(harness.drain(), [2]);
}

#[test]
fn an_evaluation_blocked_on_a_quota_is_woken_by_that_quota() {
    let quota =
        |besides: Option<Interest>| Interest::Quota { name: "small".to_owned(), besides: besides.map(Box::new) };
    let mut harness = Harness::new();
    harness.blocked(1, 10, quota(None));
    harness.broker.capacity_changed(capacity(1, 7), Index(11));
    harness.broker.quota_changed("large", Index(12));
    assert_eq!(harness.drain(), []);
    harness.broker.quota_changed("small", Index(13));
    assert_eq!(harness.drain(), [1]);
    // The plan was made from a state before the quota had capacity.
    harness.blocked(2, 12, quota(None));
    assert_eq!(harness.drain(), [2]);
    harness.blocked(3, 13, quota(Some(Interest::AnyClassExcept(BTreeSet::from([7])))));
    harness.broker.capacity_changed(capacity(1, 7), Index(14));
    assert_eq!(harness.drain(), []);
    harness.broker.capacity_changed(capacity(2, 8), Index(15));
    assert_eq!(harness.drain(), [3]);
    for number in 0..5_000 {
        harness.broker.quota_changed(&format!("q{number}"), Index(100 + number));
    }
    harness.blocked(4, 50, quota(None));
    assert_eq!(harness.drain(), [4], "what was forgotten counts as freed capacity");
}

#[test]
fn capacity_that_came_after_the_plans_state_is_not_missed() {
    let mut harness = Harness::new();
    harness.broker.capacity_changed(capacity(1, 7), Index(15));
    harness.blocked(1, 14, Interest::anything());
    assert_eq!(harness.drain(), [1]);
    harness.blocked(2, 15, Interest::anything());
    assert_eq!(harness.drain(), []);
    harness.blocked(3, 14, Interest::AnyClassExcept(BTreeSet::from([7])));
    assert_eq!(harness.drain(), []);
}

/// Regression test: an outstanding evaluation that was woken a second time made `tick` loop for ever.
#[test]
fn an_evaluation_blocked_twice_is_tracked_once() {
    let mut harness = Harness::new();
    harness.broker.capacity_changed(capacity(1, 7), Index(15));
    harness.blocked(1, 15, Interest::anything());
    // The evaluation is reported blocked again, by a plan that was made before the change.
    harness.blocked(1, 14, Interest::anything());
    let delivery = harness.next().unwrap();
    harness.broker.capacity_changed(capacity(2, 7), Index(16));
    assert_eq!(harness.broker.counts(), Counts { outstanding: 1, ..Counts::default() });
    harness.after(50).broker.ack(delivery.eval_id, delivery.token, EvalOutcome::StillBlocked(Index(15))).unwrap();
    assert_eq!(harness.drain(), [1]);
    assert_eq!(harness.after(100).broker.counts(), Counts::default());
}

#[test]
fn a_still_blocked_evaluation_keeps_its_interest() {
    let mut harness = Harness::new();
    harness.blocked(1, 10, Interest::AnyClassExcept(BTreeSet::from([7])));
    harness.broker.capacity_changed(capacity(1, 8), Index(11));
    let delivery = harness.next().unwrap();
    // More becomes free while the worker looks at state 11.
    harness.broker.capacity_changed(capacity(2, 8), Index(13));
    harness.broker.ack(delivery.eval_id, delivery.token, EvalOutcome::StillBlocked(Index(11))).unwrap();
    let again = harness.next().expect("the newer capacity was not seen");
    harness.broker.ack(again.eval_id, again.token, EvalOutcome::StillBlocked(Index(13))).unwrap();
    harness.broker.capacity_changed(capacity(1, 7), Index(14));
    assert_eq!((harness.next(), harness.broker.counts().blocked), (None, 1));
}

/// A worker plans the job's newest evaluation in place of the one it was given, so that one blocks while it is queued.
#[test]
fn an_evaluation_that_blocks_before_its_first_delivery_is_woken_later() {
    let mut harness = Harness::new();
    harness.pending(1, "web", 50);
    harness.blocked(1, 10, Interest::anything());
    let delivery = harness.next().unwrap();
    harness.broker.ack(delivery.eval_id, delivery.token, EvalOutcome::StillBlocked(Index(11))).unwrap();
    harness.broker.capacity_changed(capacity(1, 7), Index(12));
    assert_eq!(harness.drain(), [1]);
}

#[test]
fn blocking_may_be_observed_before_or_after_the_ack() {
    for observed_first in [true, false] {
        let mut harness = Harness::new();
        harness.pending(1, "web", 50);
        let delivery = harness.next().unwrap();
        if observed_first {
            harness.blocked(1, 5, Interest::anything());
        }
        harness.broker.ack(delivery.eval_id, delivery.token, EvalOutcome::Completed).unwrap();
        if !observed_first {
            harness.blocked(1, 5, Interest::anything());
        }
        assert_eq!(harness.broker.counts(), Counts { blocked: 1, ..Counts::default() });
    }
}

#[test]
fn forgotten_changes_wake_rather_than_get_lost() {
    let mut harness = Harness::new();
    for number in 0..5_000 {
        harness.broker.capacity_changed(capacity(number, 1), Index(100 + number as u64));
    }
    harness.blocked(1, 50, Interest::Nodes(BTreeSet::from([node(9_999)])));
    assert_eq!(harness.drain(), [1]);
    harness.blocked(2, 5_100, Interest::anything());
    assert_eq!(harness.drain(), []);
}

#[derive(Clone, Debug)]
enum Step {
    Enqueue { job: u8, priority: u8, delay: u8 },
    Dequeue,
    Answer { which: u8, good: bool },
    Wait(u8),
    Capacity(u8),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        (0..4u8, 1..100u8, 0..20u8).prop_map(|(job, priority, delay)| Step::Enqueue { job, priority, delay }),
        Just(Step::Dequeue),
        (any::<u8>(), any::<bool>()).prop_map(|(which, good)| Step::Answer { which, good }),
        (0..90u8).prop_map(Step::Wait),
        (0..3u8).prop_map(Step::Capacity),
    ]
}

proptest! {
    /// For any sequence of events, no job has two outstanding evaluations, and in the end each was
    /// delivered or has failed.
    #[test]
    fn nothing_is_lost_and_no_job_has_two(steps in proptest::collection::vec(step(), 0..80)) {
        let mut harness = Harness::new();
        let mut number = 0;
        let mut out = Vec::<Delivery>::new();
        let mut open = BTreeSet::new();
        for step in steps {
            match step {
                Step::Enqueue { job, priority, delay } => {
                    number += 1;
                    let wait_until = harness.now.plus(Duration::from_secs(u64::from(delay)));
                    let eval = Evaluation { wait_until, ..eval(number, &format!("job-{job}"), priority) };
                    harness.broker.observe(&eval, harness.now, Interest::anything);
                    open.insert(eval.id);
                }
                Step::Dequeue => out.extend(harness.next()),
                Step::Answer { which, good } if !out.is_empty() => {
                    let delivery = out.swap_remove(usize::from(which) % out.len());
                    let answered = if good {
harness.broker.ack(delivery.eval_id, delivery.token, EvalOutcome::Completed)
} else {
harness.broker.nack(delivery.eval_id, delivery.token, harness.now)
};
                    if good && answered.is_ok() {
                        open.remove(&delivery.eval_id);
                    }
                }
                Step::Answer { .. } => {}
                Step::Wait(secs) => drop(harness.after(u64::from(secs))),
                Step::Capacity(class) => harness.broker.capacity_changed(capacity(1, u64::from(class)), Index(number)),
            }
            let jobs: Vec<&JobId> = harness.broker.jobs.iter().filter(|(_, q)| q.outstanding.is_some()).map(|(j, _)| j).collect();
            prop_assert_eq!(jobs.len(), harness.broker.counts().outstanding);
        }
        for _ in 0..1000 {
            harness.after(61);
            while let Some(delivery) = harness.next() {
                harness.broker.ack(delivery.eval_id, delivery.token, EvalOutcome::Completed).unwrap();
                open.remove(&delivery.eval_id);
            }
        }
        let failed: BTreeSet<EvalId> = harness.broker.failed().collect();
        prop_assert_eq!(open, failed);
        prop_assert!(harness.broker.ready.is_empty() && harness.broker.delayed.is_empty() && harness.broker.jobs.is_empty());
    }
}

#[test]
fn a_clock_that_is_set_back_makes_nobody_wait_longer() {
    let at = Timestamp::from_secs;
    let eval = Evaluation { modified_at: at(1000), wait_until: at(1060), ..eval(1, "web", 50) };
    let left = |wall| remaining_delay(&eval, at(wall)).as_secs();
    assert_eq!((left(1010), left(1060), left(2000)), (50, 0, 0));
    assert_eq!(left(10), 60);
}
