//! Verdicts for given traffic, what follows from them, and how often chance alone decides.

use super::*;
use crate::deployment::watcher::{was_rolled_back, watch_deployment};
use model::{AllocDeployment, ClientStatus, DeploymentId, EvalId, NodeId, Percent, TaskGroup, UpdatePolicy};
use std::ops::Range;

const HEALTHY_AT: u64 = 1_000;
const CANARY: u128 = 1;

/// A deployment with one healthy canary beside one stable allocation, and their traffic in each step after the one in
/// which the canary became healthy. `None` is a step without metrics.
struct Rollout {
    versions: Vec<Arc<Job>>,
    deployment: Deployment,
    allocs: Vec<Allocation>,
    steps: Vec<Option<(Stats, Stats)>>,
}

fn policy() -> AnalysisPolicy {
    AnalysisPolicy { window: Duration::from_secs(60), ..AnalysisPolicy::default() }
}

fn requests(count: u64, errors: u64, millis: u64) -> Stats {
    let mut stats = Stats::default();
    (stats.counters.requests, stats.counters.status_5xx) = (count, errors);
    stats.latency.add_bucket(traffic::Histogram::bucket_of(millis * 1000), count);
    stats
}

impl Rollout {
    fn new(analysis: AnalysisPolicy) -> Self {
        let update =
            UpdatePolicy { canary: 1, auto_promote: true, analysis: Some(analysis), ..UpdatePolicy::default() };
        let version = |version: u64| {
            let groups = vec![TaskGroup { update: Some(update), ..TaskGroup::named("g") }];
            let meta = [("version".to_owned(), version.to_string())].into();
            Arc::new(Job { groups, meta, version, stable: version == 0, ..Job::named("web") })
        };
        let versions = vec![version(1), version(0)];
        let at = Timestamp::from_secs(HEALTHY_AT);
        let group = DeploymentGroup { placed: 1, healthy: 1, ..DeploymentGroup::new(&update, 1, 1, at) };
        let deployment =
            Deployment::begin(DeploymentId::from_random(1), &versions[0], [("g".into(), group)].into(), at);
        let alloc = |number, job: &Arc<Job>, deployment| {
            let id = AllocId::from_random(number);
            let eval = EvalId::from_random(1);
            let node = NodeId::from_random(1);
            let pending = Allocation::pending(id, eval, node, Arc::clone(job), "g", at);
            Allocation { client: ClientStatus::Running, deployment, ..pending }
        };
        let canary = AllocDeployment { id: deployment.id, healthy: Some(true), changed_at: at, canary: true };
        let allocs = vec![alloc(CANARY, &versions[0], Some(canary)), alloc(2, &versions[1], None)];
        Self { versions, deployment, allocs, steps: Vec::new() }
    }

    fn serve(mut self, steps: usize, canary: Stats, stable: Stats) -> Self {
        self.steps.extend(std::iter::repeat_n(Some((canary, stable)), steps));
        self
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_secs(HEALTHY_AT + 10 + 10 * self.steps.len() as u64)
    }

    fn analysis(&self) -> Analysis {
        let served = |allocs: &BTreeSet<AllocId>, since: Timestamp| {
            let first = (since.since(Timestamp::from_secs(HEALTHY_AT + 10)).as_secs() / 10) as usize;
            let mut sum = Served::default();
            for (canary, stable) in self.steps[first..].iter().flatten() {
                sum.stats.add(if allocs.contains(&AllocId::from_random(CANARY)) { canary } else { stable });
                sum.measured += STEP;
            }
            sum
        };
        let allocs: Vec<&Allocation> = self.allocs.iter().collect();
        analyze_canaries(&self.deployment, &self.versions[0], &allocs, served, self.now()).remove(0)
    }

    fn verdict(&self) -> AnalysisVerdict {
        self.analysis().verdict
    }

    fn conclusion(&self) -> DeploymentUpdate {
        conclude_analysis(&self.deployment, &self.versions, &[self.analysis()])
    }
}

fn after(steps: usize, canary: Stats, stable: Stats) -> Rollout {
    Rollout::new(policy()).serve(steps, canary, stable)
}

#[test]
fn a_good_canary_is_promoted_once_the_window_has_passed() {
    let good = |steps| after(steps, requests(100, 0, 20), requests(300, 1, 20));
    assert_eq!(good(5).analysis().message, "observed the canaries for 50s of 60s");
    assert!(good(5).conclusion().changes_nothing());
    assert_eq!(good(6).conclusion().promote, ["g"]);
}

#[test]
fn clients_that_hang_up_cause_no_rollback() {
    let status = |abandoned| {
        let mut canary = requests(200, 0, 20);
        canary.counters.timeouts = 50;
        canary.counters.abandoned = abandoned;
        after(1, canary, requests(600, 0, 20)).conclusion().status
    };
    assert_eq!([0, 50].map(status), [Some(DeploymentStatus::Failed), None]);
}

#[test]
fn healthy_canaries_alone_are_not_promoted() {
    let Rollout { versions, deployment, allocs, .. } = Rollout::new(policy());
    let much_later = Timestamp::from_secs(HEALTHY_AT + 86_400);
    assert!(watch_deployment(&deployment, &versions, allocs.iter(), |_| None, much_later).changes_nothing());
}

#[test]
fn errors_fail_and_revert_the_deployment_before_the_window_ends() {
    let rollout = after(1, requests(200, 50, 20), requests(600, 3, 20));
    let update = rollout.conclusion();
    assert_eq!((update.status, update.revert), (Some(DeploymentStatus::Failed), true));
    assert_eq!(
        update.status_description,
        "Failed due to canary analysis of group \"g\": error rate 25% (50 of 200 requests) against 0.5% in the stable \
         version, limit 1.5% - rolling back to job version 0"
    );
    let status = DeploymentStatus::Failed;
    let status_description = update.status_description;
    let failed = Deployment { status, status_description, ..rollout.deployment };
    assert!(failed_analysis(&failed) && was_rolled_back(&failed));
}

#[test]
fn latency_must_exceed_both_the_percentage_and_the_margin() {
    let verdict = |canary, stable| after(6, requests(100, 0, canary), requests(100, 0, stable)).verdict();
    assert_eq!([verdict(8, 1), verdict(140, 100), verdict(50, 100)], [AnalysisVerdict::Passed; 3]);
    assert_eq!([verdict(15, 1), verdict(200, 100)], [AnalysisVerdict::Failed; 2]);
    let message = after(6, requests(100, 0, 200), requests(100, 0, 100)).analysis().message;
    assert_eq!(message, "p95 latency 212.2ms (600 requests) against 106.1ms in the stable version, limit 159.1ms");
}

#[test]
fn slow_requests_count_only_up_to_the_percentile() {
    let with_slow = |slow| {
        let mut canary = requests(100 - slow, 0, 20);
        canary.add(&requests(slow, 0, 900));
        after(6, canary, requests(100, 0, 20)).verdict()
    };
    assert_eq!(
        [3, 6, 20].map(with_slow),
        [AnalysisVerdict::Passed, AnalysisVerdict::Inconclusive, AnalysisVerdict::Failed]
    );
}

#[test]
fn errors_that_the_stable_version_shares_and_those_of_callers_fail_nothing() {
    assert_eq!(after(6, requests(100, 30, 20), requests(100, 30, 20)).verdict(), AnalysisVerdict::Passed);
    let mut not_found = requests(100, 0, 20);
    not_found.counters.status_4xx = 100;
    assert_eq!(after(6, not_found, requests(100, 0, 20)).verdict(), AnalysisVerdict::Passed);
}

#[test]
fn a_small_excess_is_neither_promoted_nor_failed_until_the_evidence_adds_up() {
    let verdict = |steps| after(steps, requests(25, 1, 20), requests(25, 0, 20)).verdict();
    assert_eq!([6, 60].map(verdict), [AnalysisVerdict::Inconclusive, AnalysisVerdict::Failed]);
}

#[test]
fn too_little_traffic_on_either_side_holds_the_promotion_until_there_is_enough() {
    for (canary, stable) in [(0, 0), (5, 500), (500, 5)] {
        let rollout = after(6, requests(canary, canary, 20), requests(stable, 0, 20));
        assert_eq!(rollout.verdict(), AnalysisVerdict::TooLittleTraffic);
        assert!(rollout.conclusion().changes_nothing());
    }
    let message = after(6, requests(5, 0, 20), requests(500, 0, 20)).analysis().message;
    assert!(
        message.starts_with("the canaries have served 30 requests and the stable version 3000, but each needs 100")
    );
    assert_eq!(after(20, requests(5, 0, 20), requests(500, 0, 20)).verdict(), AnalysisVerdict::Passed);
}

#[test]
fn time_without_metrics_does_not_count_towards_the_window() {
    let mut rollout = after(3, requests(100, 0, 20), requests(100, 0, 20));
    rollout.steps.extend(vec![None; 30]);
    assert_eq!(rollout.analysis().message, "observed the canaries for 30s of 60s");
    assert_eq!(rollout.serve(3, requests(100, 0, 20), requests(100, 0, 20)).verdict(), AnalysisVerdict::Passed);
}

#[test]
fn a_canary_that_turns_bad_while_it_waits_for_an_operator_is_failed() {
    let mut rollout = after(300, requests(100, 0, 20), requests(100, 0, 20));
    rollout.deployment.groups.values_mut().for_each(|group| group.auto_promote = false);
    assert!(rollout.verdict() == AnalysisVerdict::Passed && rollout.conclusion().changes_nothing());
    let rollout = rollout.serve(6, requests(100, 10, 20), requests(100, 0, 20));
    assert_eq!(rollout.conclusion().status, Some(DeploymentStatus::Failed));
}

#[test]
fn a_paused_deployment_and_unhealthy_canaries_are_not_judged() {
    let bad = || after(6, requests(100, 100, 20), requests(100, 0, 20));
    let mut paused = bad();
    paused.deployment.status = DeploymentStatus::Paused;
    assert!(paused.conclusion().changes_nothing());
    let mut starting = bad();
    starting.allocs[0].deployment.iter_mut().for_each(|part| part.healthy = None);
    assert_eq!(starting.analysis().message, "waiting for the canaries to become healthy");
}

#[test]
fn connections_are_compared_only_if_neither_side_has_requests() {
    let connections = |count, failed| {
        let mut stats = Stats::default();
        (stats.counters.connections, stats.counters.connections_failed) = (count, failed);
        stats
    };
    assert_eq!(after(6, connections(100, 0), connections(100, 0)).verdict(), AnalysisVerdict::Passed);
    let refusing = after(6, connections(100, 40), connections(100, 0)).analysis();
    assert!(
        refusing.verdict == AnalysisVerdict::Failed && refusing.message.contains("240 of 600 connections"),
        "{refusing:?}"
    );
    assert_eq!(after(6, connections(100, 0), requests(100, 0, 20)).verdict(), AnalysisVerdict::TooLittleTraffic);
}

/// Of one rollout for each seed, how many fail and how many are promoted. Each request fails at its side's rate, and has
/// a latency with a long tail.
fn outcomes(policy: AnalysisPolicy, seeds: Range<u64>, per_step: u64, rates: (f64, f64)) -> (usize, usize) {
    let outcome = |seed: u64| {
        let mut state = seed;
        // SplitMix64.
        let mut uniform = move || {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let bits = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            ((bits ^ (bits >> 31)) >> 11) as f64 / (1u64 << 53) as f64
        };
        let mut step = |rate: f64| {
            let mut stats = Stats::default();
            for _ in 0..per_step {
                stats.counters.requests += 1;
                stats.counters.status_5xx += u64::from(uniform() < rate);
                stats.latency.record(Duration::from_secs_f64(0.05 / (1.0 - uniform()).sqrt()));
            }
            stats
        };
        let mut rollout = Rollout::new(policy);
        let verdicts = (0..120).map(|_| {
            rollout.steps.push(Some((step(rates.0), step(rates.1))));
            rollout.verdict()
        });
        verdicts.into_iter().find(|verdict| matches!(verdict, AnalysisVerdict::Failed | AnalysisVerdict::Passed))
    };
    let outcomes: Vec<AnalysisVerdict> = seeds.filter_map(outcome).collect();
    let count = |wanted| outcomes.iter().filter(|verdict| **verdict == wanted).count();
    (count(AnalysisVerdict::Failed), count(AnalysisVerdict::Passed))
}

#[test]
fn noise_fails_no_canary_that_is_as_good_as_the_stable_version() {
    for (per_step, rate) in [(10, 0.0), (10, 0.02), (10, 0.2), (100, 0.02)] {
        let (failed, passed) = outcomes(policy(), 0..100, per_step, (rate, rate));
        assert!(failed == 0 && passed >= 90, "{per_step} requests a step at {rate}: {failed} failed, {passed} passed");
    }
    let strict = AnalysisPolicy { max_error_rate_increase: Percent::whole(0), ..policy() };
    assert!(outcomes(strict, 0..100, 20, (0.02, 0.02)).0 <= 2);
}

#[test]
fn a_canary_that_is_really_worse_is_failed() {
    assert_eq!(outcomes(policy(), 0..100, 50, (0.1, 0.01)), (100, 0));
}
