//! States and causes for catalogs as agents and the scheduler leave them.

use super::*;
use catalog::Catalog;
use cluster_state::{
    CatalogImage, Deployment, DeploymentGroup, EvalStatus, EvalTrigger, Evaluation, JobRecord, OverQuota,
    PlacementFailure,
};
use model::{
    AllocDeployment, AllocId, AllocatedPort, Allocation, Check, CheckKind, CheckState, ClientStatus, DeploymentId,
    DeploymentStatus, DesiredStatus, EvalId, ExecConfig, Health, Index, Job, JobId, JobKind, Node, NodeCounts, NodeId,
    NodeStatus, Periodic, Service, Task, TaskDriver, TaskEvent, TaskExit, TaskGroup, TaskPhase, TaskState, Timestamp,
    UpdatePolicy,
};
use std::sync::Arc;
use std::time::Duration;

const START: u64 = 1_000;
const NOT_FOUND: &str = "HTTP GET http://10.0.0.1:20001/nope: 404 Not Found";

fn at(secs: u64) -> Timestamp {
    Timestamp::from_secs(START + secs)
}

/// One job with the group `web`, the task `app` and the check `alive`, on one node.
struct World {
    /// Newest first.
    versions: Vec<Arc<Job>>,
    others: Vec<Arc<Job>>,
    allocs: Vec<Allocation>,
    evals: Vec<Evaluation>,
    deployments: Vec<Deployment>,
    node_status: NodeStatus,
    recent: RecentRequests,
    now: u64,
}

fn world(kind: JobKind, count: u32) -> World {
    let check = Check::named("alive", CheckKind::http("/nope"), Duration::from_secs(1), Duration::from_secs(1));
    let services = vec![Service { checks: vec![check], ..Service::named("web", Some("http")) }];
    let tasks = vec![Task::named("app", TaskDriver::Exec(ExecConfig::default()))];
    let job = Job {
        kind,
        groups: vec![TaskGroup { count, services, tasks, ..TaskGroup::named("web") }],
        ..Job::named("web")
    };
    let (others, allocs, evals, deployments, recent) = Default::default();
    let versions = vec![Arc::new(job)];
    World { versions, others, allocs, evals, deployments, node_status: NodeStatus::Ready, recent, now: 30 }
}

/// A service whose allocations have been healthy.
fn deployed(count: u32) -> World {
    let mut world = world(JobKind::Service, count);
    world.deploy(0);
    (0..count).for_each(|slot| judge(world.place(slot), true));
    world.deployments[0].status = DeploymentStatus::Successful;
    world
}

impl World {
    fn change(&mut self, change: impl FnOnce(&mut Job)) {
        let mut job = Job { version: self.versions[0].version + 1, ..Job::clone(&self.versions[0]) };
        change(&mut job);
        self.versions.insert(0, Arc::new(job));
    }

    fn deploy(&mut self, canaries: u32) -> &mut Deployment {
        let job = &self.versions[0];
        let number = self.deployments.len() as u64 + 1;
        let group = DeploymentGroup::new(&UpdatePolicy::default(), job.groups[0].count, canaries, at(0));
        let begun =
            Deployment::begin(DeploymentId::from_random(number.into()), job, [("web".into(), group)].into(), at(0));
        self.deployments.insert(0, Deployment { created_at_index: Index(number), ..begun });
        &mut self.deployments[0]
    }

    /// Adds an allocation of the newest version that runs and passes its check.
    fn place(&mut self, slot: u32) -> &mut Allocation {
        let number = self.allocs.len() as u64 + 1;
        let id = AllocId::from_random(number.into());
        let job = Arc::clone(&self.versions[0]);
        let active = self.deployments.first().filter(|deployment| deployment.is_active());
        let deployment = active.map(|active| AllocDeployment {
            id: active.id,
            healthy: None,
            changed_at: at(0),
            canary: active.awaits_promotion(),
        });
        let mut alloc = Allocation {
            slot,
            deployment,
            node_name: "n1".to_owned(),
            ports: vec![AllocatedPort { label: "http".to_owned(), host_port: 20_001, to: 8080, address: None }],
            created_at_index: Index(number),
            ..Allocation::pending(id, EvalId::from_random(1), NodeId::from_random(1), job, "web", at(0))
        };
        report(&mut alloc, TaskPhase::Running, &[event("Started", "")]);
        check(&mut alloc, Health::Passing, "");
        self.allocs.push(alloc);
        self.allocs.last_mut().expect("was just added")
    }

    fn eval(&mut self, status: EvalStatus) -> &mut Evaluation {
        let id = EvalId::from_random(self.evals.len() as u128 + 1);
        let pending = Evaluation::pending(id, self.versions[0].id.clone(), 50, EvalTrigger::JobRegister, at(0));
        self.evals.insert(0, Evaluation { status, ..pending });
        &mut self.evals[0]
    }

    fn block(&mut self, failure: PlacementFailure) {
        self.eval(EvalStatus::Blocked).failures = [("web".to_owned(), failure)].into();
    }

    fn catalog(&self) -> Catalog {
        fn shared<T: Clone>(items: &[T]) -> Vec<Arc<T>> {
            items.iter().cloned().map(Arc::new).collect()
        }
        let others = self.others.iter().map(|job| record(vec![Arc::clone(job)]));
        Catalog::from_image(CatalogImage {
            nodes: shared(&[node(self.node_status)]),
            jobs: others.chain([record(self.versions.clone())]).map(Arc::new).collect(),
            allocs: shared(&self.allocs),
            instances_modified: self.recent.keys().map(|id| (*id, Index(1))).collect(),
            evals: shared(&self.evals),
            deployments: shared(&self.deployments),
            ..CatalogImage::default()
        })
    }

    fn health(&self) -> JobHealth {
        job_health(&self.catalog(), &self.versions[0], &self.recent, at(self.now))
    }

    fn cause(&self) -> Cause {
        self.health().causes.listed.remove(0)
    }

    #[track_caller]
    fn expect(&self, state: JobState, messages: &[&str]) {
        let health = self.health();
        assert_eq!((health.state, texts(&health.causes)), (state, messages.to_vec()));
    }
}

fn texts(causes: &Causes) -> Vec<&str> {
    causes.listed.iter().map(|cause| cause.message.as_str()).collect()
}

fn record(versions: Vec<Arc<Job>>) -> JobRecord {
    JobRecord {
        recovery_hold: None,
        versions,
        purge: false,
        created_at_index: Index(1),
        modified_at_index: Index(1),
        job_modified_at_index: Index(1),
        last_launch: Timestamp::NEVER,
        scaling_events: Vec::new(),
        sources: Default::default(),
        tags: Default::default(),
        changes: Vec::new(),
        regional: Default::default(),
    }
}

fn node(status: NodeStatus) -> Node {
    Node { status, created_at_index: Index(1), modified_at_index: Index(1), ..fixtures::node() }
}

fn event(kind: &str, message: &str) -> TaskEvent {
    TaskEvent { at: at(1), kind: kind.to_owned(), message: message.to_owned(), exit: None }
}

fn exit(code: i32, signal: i32, out_of_memory: bool) -> TaskEvent {
    TaskEvent { exit: Some(TaskExit { code, signal, out_of_memory }), ..event("Terminated", "") }
}

fn backoff() -> TaskEvent {
    event("Restarting", "Task restarting in 15.0s: within the restart policy")
}

/// Sets the task's events, and what the agent derives from them.
fn report(alloc: &mut Allocation, phase: TaskPhase, events: &[TaskEvent]) {
    let count = |kind: &str| events.iter().filter(|event| event.kind == kind).count() as u32;
    let failed = count("Not Restarting") > 0;
    let started_at = if count("Started") > 0 { at(1) } else { Timestamp::NEVER };
    let restarts = count("Started").saturating_sub(1);
    let state = TaskState { phase, failed, restarts, started_at, events: events.to_vec(), ..TaskState::default() };
    alloc.task_states = [("app".to_owned(), state)].into();
    alloc.client = match phase {
        TaskPhase::Pending => ClientStatus::Pending,
        TaskPhase::Running => ClientStatus::Running,
        TaskPhase::Dead if failed => ClientStatus::Failed,
        TaskPhase::Dead => ClientStatus::Complete,
    };
    if phase != TaskPhase::Running {
        check(alloc, Health::Critical, CheckState::NOT_RUNNING);
    }
}

fn fail(alloc: &mut Allocation) {
    report(alloc, TaskPhase::Dead, &[event("Started", ""), exit(3, 0, false), event("Not Restarting", "")]);
}

fn check(alloc: &mut Allocation, health: Health, output: &str) {
    alloc.checks =
        [("web/alive".to_owned(), CheckState { health, output: output.to_owned(), changed_at: at(1) })].into();
}

fn judge(alloc: &mut Allocation, healthy: bool) {
    alloc.deployment.iter_mut().for_each(|membership| membership.healthy = Some(healthy));
}

#[test]
fn a_failing_check_degrades_a_job_and_fails_it_when_nothing_else_works() {
    let mut world = deployed(2);
    world.expect(JobState::Healthy, &[]);
    check(&mut world.allocs[0], Health::Critical, NOT_FOUND);
    world.expect(JobState::Degraded, &["check `alive` got 404 from /nope"]);
    assert_eq!((world.health().healthy, world.health().desired), (1, 2));
    check(&mut world.allocs[1], Health::Critical, &NOT_FOUND.replace("10.0.0.1", "[fd00::2]"));
    world.expect(JobState::Failed, &["check `alive` got 404 from /nope"]);
    let cause = world.cause();
    assert_eq!(
        (cause.count, cause.task.as_str(), cause.origin.is_some_and(|origin| origin.has_logs)),
        (2, "app", true)
    );
}

#[test]
fn check_outputs_become_sentences_without_addresses() {
    let mut world = deployed(1);
    for (output, expected) in [
        ("HTTP POST https://10.0.0.1:8080/a?b=c: 503 Service Unavailable", "got 503 from POST /a?b=c"),
        (
            "failed to connect to 10.64.0.2:8080: Connection refused (os error 111)",
            "failed to connect to /nope on port `http`: Connection refused",
        ),
        ("timed out after 2s waiting for [fd00::2]:20001", "timed out after 2s waiting for /nope on port `http`"),
        (
            "failed to connect to 192.0.2.1:443: No route to host",
            "failed to connect to 192.0.2.1:443: No route to host",
        ),
        ("checking\ndisk is 98% full\n\n", "failed: disk is 98% full"),
    ] {
        check(&mut world.allocs[0], Health::Critical, output);
        assert_eq!(world.cause().message, format!("check `alive` {expected}"));
        let reason = why_unhealthy(&world.catalog(), &world.allocs[0], "web", at(30));
        assert_eq!(reason, Some(world.cause().message));
    }
    assert_eq!(describe_check("alive", CheckState::NO_RESULT_YET), "check `alive` has no result yet");
}

#[test]
fn a_new_allocation_has_time_to_pass_its_checks() {
    let mut world = world(JobKind::Service, 1);
    world.deploy(0);
    check(world.place(0), Health::Critical, NOT_FOUND);
    world.now = 2;
    world.expect(JobState::Deploying, &[]);
    world.now = 30;
    world.expect(JobState::Deploying, &["check `alive` got 404 from /nope"]);
    judge(&mut world.allocs[0], false);
    world.expect(JobState::Failed, &["check `alive` got 404 from /nope"]);
}

#[test]
fn each_way_in_which_a_task_fails_is_named() {
    use CauseKind::*;
    let start = |message| vec![event("Driver Failure", message)];
    let ran = |events: &[TaskEvent]| [&[event("Started", "")], events].concat();
    let unhealthy = event("Restart Signaled", "check `alive` unhealthy for 20s");
    for (mut events, kind, expected) in [
        (ran(&[exit(3, 0, false)]), Exit, "exited with code 3"),
        (ran(&[exit(0, 0, false)]), Exit, "exited with code 0"),
        (ran(&[exit(139, 11, false)]), Exit, "was killed by SIGSEGV"),
        (ran(&[exit(137, 9, true)]), OutOfMemory, "was killed: out of memory"),
        (ran(&[unhealthy, exit(130, 2, false)]), Check, "was killed because check `alive` kept failing"),
        (start("image a:1: failed to pull: not found"), Image, "failed to pull image a:1: not found"),
        (start("artifact `s3://a`: failed to fetch s3://a: 404"), Artifact, "failed to fetch artifact `s3://a`: 404"),
        (start("template `local/a`: line 1: bad"), Template, "failed to render template `local/a`: line 1: bad"),
        (start("no such file (os error 2)"), Start, "did not start: no such file"),
    ] {
        let mut world = deployed(1);
        events.push(backoff());
        report(&mut world.allocs[0], TaskPhase::Pending, &events);
        world.expect(JobState::Failed, &[&format!("task `app` {expected}")]);
        assert_eq!(world.cause().kind, kind);
    }
}

#[test]
fn a_crash_loop_lasts_while_the_task_runs_between_crashes() {
    let mut world = deployed(1);
    let crash = [event("Started", ""), exit(3, 0, false), backoff()];
    report(&mut world.allocs[0], TaskPhase::Running, &[&crash[..], &crash[..1]].concat());
    world.expect(JobState::Healthy, &["task `app` exited with code 3"]);
    assert_eq!(world.cause().severity, Severity::Past);
    report(&mut world.allocs[0], TaskPhase::Running, &[&crash[..], &crash, &crash[..1]].concat());
    assert_eq!(world.health().state, JobState::Failed);
    assert_eq!(
        (world.cause().kind, world.cause().hint.as_str()),
        (CauseKind::CrashLoop, "crash loop: restarted 2 times")
    );
    world.now = 120;
    assert_eq!(world.health().state, JobState::Healthy);
    world.now = 3600;
    world.expect(JobState::Healthy, &[]);
}

#[test]
fn a_requested_restart_is_no_failure() {
    let mut world = deployed(1);
    let restarting = event("Restarting", "Task restarting immediately: restart requested");
    report(&mut world.allocs[0], TaskPhase::Pending, &[event("Started", ""), exit(130, 2, false), restarting]);
    world.expect(JobState::Deploying, &[]);
}

#[test]
fn waiting_for_a_variable_becomes_an_error_at_the_healthy_deadline() {
    let mut world = world(JobKind::Service, 1);
    report(world.place(0), TaskPhase::Pending, &[event("Template", "Missing: nomad.var.block(db)")]);
    world.expect(JobState::Deploying, &["task `app` waits for nomad.var.block(db)"]);
    world.now = 300;
    world.expect(JobState::Failed, &["task `app` waits for nomad.var.block(db)"]);
    report(&mut world.allocs[0], TaskPhase::Pending, &[event("Driver", "Downloading image")]);
    assert_eq!(world.cause().hint, "last event: Downloading image");
}

#[test]
fn a_download_is_shown_with_its_progress() {
    let mut world = world(JobKind::Service, 1);
    report(
        world.place(0),
        TaskPhase::Pending,
        &[event("Driver", "Downloading image app:1: 2.0 of 9.0 MB, 1 of 3 layers")],
    );
    world.expect(JobState::Deploying, &["task `app` is downloading image app:1: 2.0 of 9.0 MB, 1 of 3 layers"]);
}

#[test]
fn a_prestart_task_is_named_once_the_deployment_has_given_up_on_it() {
    let mut world = world(JobKind::Service, 1);
    let prestart = model::Lifecycle { hook: model::LifecycleHook::Prestart, sidecar: false };
    world.change(|job| job.groups[0].tasks[0].lifecycle = Some(prestart));
    world.deploy(0);
    world.place(0).client = ClientStatus::Pending;
    world.expect(JobState::Deploying, &[]);
    judge(&mut world.allocs[0], false);
    world.expect(JobState::Failed, &["prestart task `app` did not finish within healthy_deadline"]);
}

#[test]
fn a_failed_allocation_counts_until_its_replacement_works() {
    let mut world = deployed(2);
    fail(&mut world.allocs[0]);
    world.expect(JobState::Degraded, &["task `app` exited with code 3"]);
    report(world.place(0), TaskPhase::Pending, &[]);
    world.expect(JobState::Degraded, &["task `app` exited with code 3"]);
    world.allocs.pop();
    world.place(0);
    world.expect(JobState::Healthy, &[]);
}

#[test]
fn a_new_version_does_not_inherit_the_failures_of_the_one_it_fixes() {
    let mut world = deployed(1);
    fail(&mut world.allocs[0]);
    world.change(|_| ());
    world.deploy(0);
    report(world.place(0), TaskPhase::Pending, &[]);
    world.expect(JobState::Deploying, &[]);
}

#[test]
fn the_allocations_of_a_renamed_group_are_said_to_stand_in() {
    let mut world = deployed(1);
    world.change(|job| {
        job.groups[0].name = "app".to_owned();
        job.disruption = Some(model::DisruptionBudget { max_unavailable: 1 });
    });
    assert!(world.cause().message.contains("no place for it"), "{:?}", world.health());
}

#[test]
fn a_node_that_is_gone_is_the_cause_whatever_it_last_reported() {
    let mut world = deployed(1);
    world.node_status = NodeStatus::Disconnected;
    world.expect(JobState::Failed, &["node `n1` is disconnected"]);
    (world.allocs[0].client, world.allocs[0].desired) = (ClientStatus::Lost, DesiredStatus::Stop);
    world.expect(JobState::Failed, &["node `n1` was lost"]);
}

#[test]
fn placement_failures_say_what_is_missing_on_how_many_nodes() {
    let counts = |reason: &str| [(reason.to_owned(), 2)].into();
    let failure =
        |nodes| PlacementFailure { nodes: NodeCounts { evaluated: 2, ..nodes }, coalesced: 2, over_quota: None };
    let exhausted = |reason| failure(NodeCounts { dimensions_exhausted: counts(reason), ..NodeCounts::default() });
    let filtered = |reason| failure(NodeCounts { constraints_filtered: counts(reason), ..NodeCounts::default() });
    let over_quota = Some(OverQuota { quota: "small".to_owned(), limits: vec!["memory 600 > 500".to_owned()] });
    for (failure, state, expected) in [
        (exhausted("memory"), JobState::Failed, "memory exhausted on 2 nodes"),
        (exhausted("network: port 80"), JobState::Failed, "port 80 is in use on 2 nodes"),
        (filtered("${meta.gpu} = yes"), JobState::Failed, "constraint `${meta.gpu} = yes` excludes 2 of 2 nodes"),
        (filtered("driver docker"), JobState::Failed, "driver `docker` is unavailable on 2 of 2 nodes"),
        (filtered("depends_on db: job not found"), JobState::Deploying, "waiting for job db: job not found"),
        (
            PlacementFailure { over_quota, ..exhausted("cpu") },
            JobState::Failed,
            "quota `small` is exhausted: memory 600 > 500",
        ),
        (failure(NodeCounts::default()), JobState::Failed, "no node is available"),
    ] {
        let mut world = world(JobKind::Service, 3);
        world.block(failure);
        world.expect(state, &[expected]);
        assert_eq!(world.cause().count, 3);
    }
    let mut queued = world(JobKind::Batch, 3);
    queued.block(exhausted("memory"));
    queued.expect(JobState::Deploying, &["memory exhausted on 2 nodes"]);
    assert_eq!(queued.cause().hint, "each allocation needs 300 MiB");
}

#[test]
fn healthy_canaries_await_promotion_and_failing_ones_degrade_the_job() {
    let mut world = deployed(2);
    world.change(|_| ());
    world.deploy(1);
    world.place(0);
    world.expect(JobState::Deploying, &[]);
    world.deployments[0].groups.values_mut().for_each(|group| group.healthy = 1);
    world.expect(JobState::AwaitingPromotion, &["the canaries are healthy and wait for promotion"]);
    fail(&mut world.allocs[2]);
    assert_eq!((world.health().state, world.health().healthy), (JobState::Degraded, 2));
    assert_eq!(world.cause().message, "task `app` exited with code 3");
}

#[test]
fn a_failed_deployment_keeps_its_cause_after_its_canary_is_stopped_and_after_a_rollback() {
    let mut world = deployed(1);
    world.change(|_| ());
    world.deploy(1);
    let canary = world.place(0);
    report(canary, TaskPhase::Dead, &[event("Started", ""), exit(130, 2, false), event("Killed", "")]);
    check(canary, Health::Critical, &[CheckState::NOT_RUNNING, CheckState::LAST_RESULT, NOT_FOUND].concat());
    canary.desired = DesiredStatus::Stop;
    world.deployments[0].status = DeploymentStatus::Failed;
    world.deployments[0].status_description = "Failed due to progress deadline".to_owned();
    let expected = ["check `alive` got 404 from /nope", "version 1 failed due to progress deadline"];
    world.expect(JobState::Degraded, &expected);
    assert_eq!(texts(&deployment_causes(&world.catalog(), &world.deployments[0], at(30))), expected);
    assert_eq!(alloc_causes(&world.catalog(), &world.allocs[1], at(30)).listed[0].severity, Severity::Past);

    world.deployments[0].status_description += " - rolling back to job version 0";
    world.change(|_| ());
    let outcome = "version 1 failed due to progress deadline - rolling back to job version 0";
    world.expect(JobState::Healthy, &[outcome, expected[0]]);
    world.change(|_| ());
    world.expect(JobState::Healthy, &[]);
}

#[test]
fn a_batch_job_has_failed_only_when_nothing_is_tried_again() {
    let mut world = world(JobKind::Batch, 2);
    report(world.place(0), TaskPhase::Dead, &[event("Started", ""), exit(0, 0, false)]);
    world.place(1);
    world.expect(JobState::Healthy, &[]);
    fail(&mut world.allocs[1]);
    world.eval(EvalStatus::Pending).wait_until = at(60);
    world.expect(JobState::Degraded, &["task `app` exited with code 3"]);
    world.evals[0].status = EvalStatus::Complete;
    world.expect(JobState::Failed, &["task `app` exited with code 3"]);
    report(world.place(1), TaskPhase::Dead, &[event("Started", ""), exit(0, 0, false)]);
    world.expect(JobState::Complete, &[]);
    world.change(|job| job.stopped = true);
    world.expect(JobState::Stopped, &[]);
}

#[test]
fn an_update_without_a_deployment_lasts_until_it_has_reached_every_allocation() {
    let mut world = world(JobKind::System, 1);
    world.place(0);
    // The node has no drivers, so only a group without tasks has a place on it.
    world.change(|job| job.groups[0].tasks.clear());
    world.expect(JobState::Healthy, &["it has yet to be updated to version 1"]);
    world.allocs[0].job = Arc::clone(&world.versions[0]);
    world.expect(JobState::Healthy, &[]);
}

#[test]
fn a_system_job_does_not_miss_the_allocations_of_nodes_that_are_gone() {
    let mut world = world(JobKind::System, 1);
    world.expect(JobState::Failed, &["no node is eligible for the job"]);
    world.place(0);
    let lost = world.place(0);
    (lost.node_id, lost.client) = (NodeId::from_random(2), ClientStatus::Lost);
    world.expect(JobState::Healthy, &[]);
    assert_eq!(world.health().desired, 1);
}

#[test]
fn a_periodic_job_follows_its_last_finished_launch() {
    let mut world = world(JobKind::Batch, 1);
    let launch = |world: &mut World, number: u64, finish: fn(&mut Allocation)| {
        let id = JobId::in_default(format!("web/periodic-{number}"));
        let parent = Some(JobId::in_default("web"));
        let child =
            Arc::new(Job { id, parent, periodic: None, submitted_at: at(number), ..Job::clone(&world.versions[0]) });
        let alloc = world.place(0);
        alloc.job = Arc::clone(&child);
        finish(alloc);
        world.others.push(child);
    };
    let periodic = Periodic { enabled: true, crons: Vec::new(), prohibit_overlap: false, time_zone: String::new() };
    world.change(|job| job.periodic = Some(periodic));
    world.expect(JobState::Healthy, &[]);
    launch(&mut world, 1, fail);
    launch(&mut world, 2, |_| ());
    world.expect(JobState::Degraded, &["task `app` exited with code 3"]);
    assert_eq!(world.cause().hint, "in job `web/periodic-1`");
    launch(&mut world, 3, |alloc| report(alloc, TaskPhase::Dead, &[]));
    world.expect(JobState::Healthy, &[]);
}

#[test]
fn causes_are_bounded_in_number_and_length() {
    let mut world = deployed(100);
    for (number, alloc) in world.allocs.iter_mut().enumerate() {
        check(alloc, Health::Critical, &format!("{}\r{}", number.min(20), "ü".repeat(2000)));
    }
    let Causes { listed, omitted } = world.health().causes;
    assert_eq!((listed.len(), omitted, listed[0].count), (8, 13, 80));
    assert!(listed.iter().all(|cause| cause.message.chars().count() <= 401 && !cause.message.contains('\r')));
}

fn observe(alloc: &mut Allocation, change: impl FnOnce(&mut model::Findings)) {
    let mut state = alloc.task_states["app"].clone();
    state.change_findings(change);
    alloc.task_states = [("app".to_owned(), state)].into();
}

#[test]
fn a_finding_is_a_warning_and_comes_first_only_before_the_failures_that_it_explains() {
    const THROTTLED: &str = "task `app` is throttled at its CPU limit of 100 MHz";
    let mut world = deployed(1);
    observe(&mut world.allocs[0], |findings| findings.is_throttled = true);
    world.expect(JobState::Healthy, &[THROTTLED]);
    check(&mut world.allocs[0], Health::Critical, NOT_FOUND);
    world.expect(JobState::Failed, &["check `alive` got 404 from /nope", THROTTLED]);
    check(&mut world.allocs[0], Health::Critical, "timed out after 1s");
    world.expect(JobState::Failed, &[THROTTLED, "check `alive` timed out after 1s"]);

    fail(&mut world.allocs[0]);
    observe(&mut world.allocs[0], |findings| findings.denied_egress = "192.0.2.1:443".parse().ok());
    let denied = "the egress policy denies connections to 192.0.2.1:443";
    world.expect(JobState::Failed, &[denied, "task `app` exited with code 3"]);
}

#[test]
fn a_stalled_port_and_a_killed_worker_show_although_the_checks_pass() {
    let mut world = deployed(1);
    report(&mut world.allocs[0], TaskPhase::Running, &[event("Started", ""), event(TaskEvent::OUT_OF_MEMORY, "")]);
    world.expect(JobState::Healthy, &["a process of task `app` was killed: out of memory"]);
    assert!(world.cause().hint.starts_with("its limit is "));
    world.now += 3600;
    world.expect(JobState::Healthy, &[]);

    observe(&mut world.allocs[0], |findings| findings.stalled_port = Some(8080));
    world.expect(JobState::Degraded, &["task `app` accepts connections at port 8080, but answers nothing"]);
}

#[test]
fn a_job_whose_requests_fail_is_degraded() {
    let mut world = deployed(2);
    for (alloc, host) in world.allocs.iter_mut().zip(2..) {
        alloc.address = Some([10, 64, 0, host].into());
    }
    let mut expect = |of_instances: [(u64, u64, u64); 2], state, causes: &[&str]| {
        let requests =
            of_instances.map(|(total, errors, unanswered)| Requests { total, errors, unanswered, unconnected: 0 });
        let by_alloc = world.allocs.iter().zip(requests);
        world.recent = by_alloc.map(|(alloc, requests)| (alloc.id, vec![("web".into(), requests)])).collect();
        world.expect(state, causes);
    };
    expect([(4, 4, 0), (1000, 100, 0)], JobState::Healthy, &[]);
    let errors = "service `web` is failing: 88 % of its requests are answered with errors (5xx)";
    expect([(100, 88, 0), (100, 88, 0)], JobState::Degraded, &[errors]);
    expect(
        [(10, 0, 10), (90, 0, 0)],
        JobState::Degraded,
        &["service `web` is failing: 10 % of its requests get no answer"],
    );
}

#[test]
fn a_refused_check_keeps_the_addresses_that_it_tried_and_missed() {
    let mut world = deployed(1);
    let output = "failed to connect to 10.64.0.5:8080: Connection refused; the task listens on 127.0.0.1:8080";
    check(&mut world.allocs[0], Health::Critical, output);
    let Cause { message, hint, .. } = world.cause();
    assert!(message.ends_with("on port `http`: Connection refused; the task listens on 127.0.0.1:8080"), "{message}");
    assert_eq!(hint, "the check dialled 10.64.0.5:8080");
}

#[test]
fn a_port_has_the_families_of_its_reachable_listeners() {
    let mut world = deployed(1);
    let mut families = |listeners: &[&str]| {
        let listeners = listeners.iter().map(|listener| listener.parse().unwrap()).collect();
        observe(&mut world.allocs[0], |findings| findings.listeners = listeners);
        world.allocs[0].families_of_port(([10, 64, 0, 2], 8080).into())
    };
    assert_eq!(families(&["0.0.0.0:8080", "[::1]:8080", "[::]:9090"]), Some(model::Families::Ipv4));
    assert_eq!(families(&["0.0.0.0:8080", "[::]:8080"]), Some(model::Families::Both));
    assert_eq!(families(&["127.0.0.1:8080"]), None);
}
