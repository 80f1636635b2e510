//! The rules for single decisions. `tests/sim` runs them together with catalogs and schedulers.

use crate::rollout::{Participant, Step, next_step};
use crate::takeover::shares;
use crate::{Peers, Question, Report, questions, report};
use catalog::Catalog;
use cluster_state::{
    CatalogImage, CertificateAuthority, Command, Envelope, EvalTrigger, Evaluation, FEATURE_LEVEL, JobRecord,
};
use model::RolloutPhase::{self, Aborted, Blocked, Failed, Pending, Running, Successful, Unblocking};
use model::{
    DeploymentStatus, EvalId, ExecConfig, Index, Job, JobId, JobRegion, Multiregion, OnFailure, TakeoverPolicy, Task,
    TaskDriver, TaskGroup, Timestamp,
};
use std::collections::BTreeMap;
use std::time::Duration;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// The next step of each region, if the regions have these phases.
fn steps<const N: usize>(
    max_parallel: u32,
    on_failure: OnFailure,
    phases: [Option<RolloutPhase>; N],
) -> [Option<Step<'static>>; N] {
    let block = Multiregion { max_parallel, on_failure, ..Multiregion::default() };
    std::array::from_fn(|own| {
        let other = |at: usize| Participant { name: NAMES[at], is_earlier: at < own, phase: phases[at] };
        let others: Vec<_> = (0..N).filter(|at| *at != own).map(other).collect();
        next_step(&block, phases[own]?, &others)
    })
}

const START: Option<Step<'static>> = Some(Step::Become(DeploymentStatus::Running));
const UNBLOCK: Option<Step<'static>> = Some(Step::Become(DeploymentStatus::Unblocking));
const SUCCEED: Option<Step<'static>> = Some(Step::Become(DeploymentStatus::Successful));

#[test]
fn regions_start_in_order_once_all_have_the_job() {
    let rule = OnFailure::default();
    assert_eq!(steps(0, rule, [Pending; 3].map(Some)), [START; 3]);
    assert_eq!(steps(0, rule, [Some(Pending), Some(Pending), None]), [None; 3]);
    assert_eq!(steps(2, rule, [Pending; 4].map(Some)), [START, START, None, None]);
    assert_eq!(steps(2, rule, [Running, Blocked, Pending, Pending].map(Some)), [None, None, START, None]);
}

#[test]
fn regions_succeed_only_when_all_are_complete() {
    let rule = OnFailure::default();
    assert_eq!(steps(1, rule, [Blocked, Running].map(Some)), [None; 2]);
    assert_eq!(steps(1, rule, [Some(Blocked), Some(Successful), None]), [None; 3]);
    assert_eq!(steps(1, rule, [Blocked, Blocked].map(Some)), [UNBLOCK; 2]);
    assert_eq!(steps(1, rule, [Some(Blocked), Some(Unblocking), None]), [SUCCEED, None, None]);
    assert_eq!(steps(1, rule, [Some(Successful), Some(Unblocking), None]), [None, SUCCEED, None]);
    assert_eq!(steps(1, rule, [Blocked, Successful].map(Some)), [SUCCEED, None]);
}

#[test]
fn on_failure_selects_the_regions_that_fail_too() {
    let phases = [Blocked, Failed, Pending].map(Some);
    let fail = Some(Step::FailBecauseOf("b"));
    assert_eq!(steps(1, OnFailure::FailLater, phases), [None, None, fail]);
    assert_eq!(steps(1, OnFailure::FailAll, phases), [fail, None, fail]);
    assert_eq!(steps(1, OnFailure::FailLocal, phases), [None, None, START]);
    assert_eq!(steps(1, OnFailure::FailLocal, [Blocked, Aborted, Blocked].map(Some)), [None; 3]);
    assert_eq!(steps(1, OnFailure::FailAll, [Successful, Failed].map(Some)), [None; 2]);
}

/// The view of region `a`, where `a`, `b` and `c` have 5 allocations each, with `after = 10s` and `return_after = 5s`.
struct Region {
    catalog: Catalog,
    stored: JobRecord,
    peers: Peers,
    now: Duration,
}

impl Region {
    fn new() -> Self {
        let region = |name: &&str| JobRegion { name: (*name).to_owned(), count: 5, ..JobRegion::default() };
        let takeover = TakeoverPolicy { after: Duration::from_secs(10), return_after: Duration::from_secs(5) };
        let regions = NAMES[..3].iter().map(region).collect();
        let block = Multiregion { takeover: Some(takeover), regions, ..Multiregion::default() };
        let tasks = vec![Task::named("t", TaskDriver::Exec(ExecConfig::default()))];
        let groups = vec![TaskGroup { count: 0, tasks, ..TaskGroup::named("g") }];
        let job = Job { multiregion: Some(Box::new(block)), groups, ..Job::named("web") }.for_region("a").unwrap();
        let eval = Evaluation::pending(EvalId::from_random(1), web(), 50, EvalTrigger::JobRegister, Timestamp(1));
        let command = Command::RegisterJob { job: Box::new(job), eval, enforce_index: None };
        let mut catalog = Catalog::from_image(CatalogImage { feature_level: FEATURE_LEVEL, ..Default::default() });
        let bootstrap = Command::Bootstrap {
            authority: CertificateAuthority { certificate_der: Vec::new(), sealed_key: Vec::new() },
            alloc_range: "10.64.0.0/11".parse().unwrap(),
            vip_range: "10.43.0.0/16".parse().unwrap(),
        };
        for (index, command) in (1..).zip([bootstrap, command]) {
            catalog.apply(Index(index), &Envelope { proposed_at: Timestamp(1), feature_level: 1, command }).unwrap();
        }
        let stored = JobRecord::clone(catalog.jobs().record(&web()).unwrap());
        Self { catalog, stored, peers: Peers::default(), now: Duration::ZERO }
    }

    /// Lets `b` and `c` answer or fail once a second. Returns what is taken over from each of them in the end.
    fn run(&mut self, seconds: u32, b: Option<&Report>, c: Option<&Report>) -> [u32; 2] {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            for (name, answer) in [("b", b), ("c", c)] {
                match answer {
                    Some(report) => self.peers.on_reports(name, [(web(), report.clone())].into(), self.now),
                    None => self.peers.on_failure(name, self.now),
                }
            }
            self.stored.regional.taken_over = shares(&self.stored, &self.peers, self.now);
        }
        ["b", "c"].map(|name| self.stored.regional.taken_over.get(name).copied().unwrap_or(0))
    }
}

fn web() -> JobId {
    JobId::in_default("web")
}

fn healthy() -> Report {
    Report { takes_over: true, missing: Some(0), ..Report::default() }
}

#[test]
fn a_share_is_divided_after_the_delay_and_returned_as_its_region_recovers() {
    let mut region = Region::new();
    let up = healthy();
    assert_eq!(region.run(1, Some(&up), Some(&up)), [0, 0]);
    assert_eq!(region.run(9, Some(&up), None), [0, 0]);
    assert_eq!(region.run(1, Some(&up), None), [0, 3]);
    let helping = Report { taken_over: [("c".to_owned(), 2)].into(), ..healthy() };
    assert_eq!(region.run(5, Some(&helping), Some(&up)), [0, 3]);
    let lacking = |missing| Report { missing, ..healthy() };
    assert_eq!(region.run(9, Some(&helping), Some(&lacking(None))), [0, 3], "it has lost the job");
    assert_eq!(region.run(1, Some(&helping), Some(&lacking(Some(2)))), [0, 1]);
    assert_eq!(region.run(1, Some(&helping), Some(&lacking(Some(u32::MAX)))), [0, 1]);
    assert_eq!(region.run(1, Some(&helping), Some(&up)), [0, 0]);
}

#[test]
fn the_last_region_runs_everything_until_another_has_taken_its_part() {
    let mut region = Region::new();
    assert_eq!(region.run(11, None, None), [5, 5]);
    assert_eq!(region.run(6, Some(&healthy()), None), [0, 5]);
    assert_eq!(region.run(1, Some(&Report { taken_over: [("c".to_owned(), 2)].into(), ..healthy() }), None), [0, 3]);
    assert_eq!(region.run(1, Some(&Report { takes_over: false, ..healthy() }), None), [0, 5]);
}

#[test]
fn a_flapping_link_neither_takes_nor_returns_a_share() {
    let mut region = Region::new();
    let up = healthy();
    for expected in [[0, 0], [0, 3]] {
        for _ in 0..10 {
            assert_eq!(region.run(4, Some(&up), Some(&up)), expected);
            assert_eq!(region.run(8, Some(&up), None), expected);
        }
        region.run(2, Some(&up), None);
    }
}

#[test]
fn a_region_that_another_of_the_job_reaches_is_not_lost() {
    let mut region = Region::new();
    let witness = Report { reaches: ["c".to_owned()].into(), ..healthy() };
    assert_eq!(region.run(60, Some(&witness), None), [0, 0]);
    assert_eq!(region.run(9, Some(&healthy()), None), [0, 0]);
    region.peers.on_reports("stranger", [(web(), witness)].into(), region.now);
    assert_eq!(region.run(1, Some(&healthy()), None), [0, 3]);
}

#[test]
fn a_server_that_was_restarted_or_suspended_changes_nothing() {
    let mut region = Region::new();
    region.run(11, Some(&healthy()), None);
    let held = region.stored.regional.taken_over.clone();
    assert_eq!(held, BTreeMap::from([("c".to_owned(), 3)]));
    assert_eq!(shares(&region.stored, &region.peers, region.now + Duration::from_secs(3600)), held);
    region.peers = Peers::default();
    assert_eq!(region.run(9, None, None), [0, 3]);
}

#[test]
fn only_regions_that_a_job_names_learn_about_it() {
    let region = Region::new();
    assert_eq!(questions(&region.catalog).keys().collect::<Vec<_>>(), ["b", "c"]);
    let question = Question { job_id: web(), holds_share: true };
    let answer = |caller| report(&region.catalog, &region.peers, caller, &question, region.now);
    assert_eq!(answer("b"), Report { missing: Some(5), ..healthy() });
    assert_eq!(answer("d"), Report::default());
}
