//! Tests of the state machine: scripts of events, with the actions and reports that they must cause.

use super::report::status_of_tasks;
use super::restart::RestartError;
use super::*;
use agent_core::checks::{CHECK_OUTPUT_BYTES_MAX, CheckPlan, CheckProtocol};
use agent_core::fixtures::{allocation, allocation_of, job, service, task};
use model::{
    CheckKind, CheckRestart, CheckState, ClientStatus, DesiredStatus, Health, Job, JobKind, Lifecycle, LifecycleHook,
    MappedIpv6Prefix, Task, TaskExit, TaskPhase, TaskState,
};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

const NODE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 11));
const GRACE: Duration = Duration::from_secs(1);
const KILLED: &str = "Exit Code: 137, Signal: 9";
const DONE: &str = "Exit Code: 0";

/// A machine with a clock that advances by a second per event.
struct Script {
    machine: AllocStateMachine,
    now: u64,
}

impl Script {
    fn of(alloc: Allocation) -> Self {
        Self { machine: AllocStateMachine::new(alloc, NODE, GRACE, Timestamp::from_secs(100)), now: 100 }
    }

    fn on(&mut self, event: Event) -> Vec<Action> {
        self.now += 1;
        self.machine.on_event(Timestamp::from_secs(self.now), 0.0, event)
    }

    fn running(alloc: Allocation) -> Self {
        let mut script = Self::of(alloc);
        for action in script.on(Event::SetupDone { address: None }) {
            let Action::Start { task } = action else { panic!("{action:?}") };
            script.on(Event::Started { task });
        }
        script
    }

    fn ended(&mut self, task: &str, how: &str) -> Vec<Action> {
        self.on(Event::Ended { task: task.to_owned(), end: TaskEnd { success: how == DONE, ..TaskEnd::failure(how) } })
    }

    fn started(&mut self, task: &str) -> Vec<Action> {
        self.on(Event::Started { task: task.to_owned() })
    }

    fn request_stop(&mut self) -> Vec<Action> {
        let alloc = Allocation { desired: DesiredStatus::Stop, ..self.machine.alloc().clone() };
        self.on(Event::Updated(Box::new(alloc)))
    }

    fn status(&self) -> ClientStatus {
        self.machine.report().client
    }

    fn kinds(&self, task: &str) -> Vec<String> {
        self.machine.report().task_states[task].events.iter().map(|event| event.kind.clone()).collect()
    }

    fn check(&self) -> CheckState {
        self.machine.report().checks["web/alive"].clone()
    }
}

fn restored(last: AllocUpdate, local_state: &LocalState) -> AllocStateMachine {
    AllocStateMachine::restore(allocation(1), last, local_state, NODE, GRACE)
}

fn start(task: &str) -> Action {
    Action::Start { task: task.to_owned() }
}

fn kill(task: &str) -> Action {
    Action::Kill { task: task.to_owned() }
}

#[test]
fn only_changed_resources_resize_running_tasks() {
    let both = || vec![task("a"), task("b")];
    let mut script = Script::running(of_kind(JobKind::Service, both()));
    let mut update = |version, tasks: Vec<Task>| {
        let changed = Job { version, ..job(tasks, vec![]) };
        script.on(Event::Updated(Box::new(allocation_of(1, changed))))
    };
    assert_eq!(update(1, both()), []);
    let mut tasks = both();
    tasks[1].resources.memory_mb = 64;
    assert_eq!(update(2, tasks.clone()), [Action::Resize { task: "b".to_owned() }]);
    assert_eq!(update(2, tasks), []);
}

fn hooked(name: &str, hook: LifecycleHook, sidecar: bool) -> Task {
    Task { lifecycle: Some(Lifecycle { hook, sidecar }), ..task(name) }
}

fn of_kind(kind: JobKind, tasks: Vec<Task>) -> Allocation {
    allocation_of(1, Job { kind, ..job(tasks, vec![]) })
}

fn server() -> String {
    "server".to_owned()
}

#[test]
fn tasks_start_once_everything_is_set_up() {
    let mut script = Script::of(allocation(1));
    assert_eq!(script.status(), ClientStatus::Pending);
    assert_eq!(script.on(Event::SetupDone { address: None }), [Action::Start { task: server() }]);
    assert_eq!(script.status(), ClientStatus::Pending);
    assert_eq!(script.on(Event::Started { task: server() }), []);
    assert_eq!(script.status(), ClientStatus::Running);
    assert_eq!(script.kinds("server"), ["Received", "Task Setup", "Started"]);
}

#[test]
fn a_killed_task_makes_the_allocation_pending_and_its_check_critical_at_once() {
    let mut script = Script::running(allocation(1));
    script.on(Event::Checked { id: "web/alive".to_owned(), health: Health::Passing, output: "ok".to_owned() });
    assert_eq!(script.check().health, Health::Passing);
    let restart = Action::RestartAfter { task: server(), delay: Duration::from_secs(4) };
    assert_eq!(script.ended("server", KILLED), [restart]);
    assert_eq!((script.status(), script.check().health), (ClientStatus::Pending, Health::Critical));
    assert_eq!(script.on(Event::RestartDue { task: server() }), [Action::Start { task: server() }]);
    script.on(Event::Started { task: server() });
    assert_eq!((script.status(), script.check().health), (ClientStatus::Running, Health::Critical));
    assert_eq!(script.machine.report().task_states["server"].restarts, 1);
    assert_eq!(script.kinds("server")[3..], ["Terminated", "Restarting", "Task Setup", "Started"]);
}

#[test]
fn a_task_out_of_restarts_fails_the_allocation_and_ends_its_siblings_first() {
    let mut script = Script::running(allocation_of(1, job(vec![task("a"), task("b")], vec![])));
    script.ended("a", KILLED);
    let then = script.machine.failure_consequence("a").expect("it failed");
    assert!(then.starts_with("Task restarting in 4.0s: "), "{then}");
    script.on(Event::RestartDue { task: "a".to_owned() });
    script.on(Event::Started { task: "a".to_owned() });
    assert_eq!(script.ended("a", KILLED), [Action::Kill { task: "b".to_owned() }]);
    let then = script.machine.failure_consequence("a").expect("it failed");
    assert!(then.starts_with("Task not restarting: task a failed: exceeded 1 allowed restarts in "), "{then}");
    assert_eq!(script.status(), ClientStatus::Pending, "b still holds its resources");
    assert_eq!(script.ended("b", DONE), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Failed);
    assert!(script.machine.report().client_description.contains("task a failed"));
    assert!(script.kinds("b").contains(&"Sibling Task Failed".to_owned()));
}

#[test]
fn stopping_drains_then_signals_then_tears_down() {
    let mut script = Script::running(allocation(1));
    assert_eq!(script.request_stop(), [Action::DrainFor(GRACE)]);
    assert_eq!(script.status(), ClientStatus::Running);
    assert_eq!(script.on(Event::DrainFinished), [Action::Kill { task: server() }]);
    assert_eq!(script.ended("server", DONE), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Complete);
    assert!(script.machine.is_past_tasks());
    assert_eq!(script.request_stop(), []);
}

#[test]
fn nothing_to_drain_means_no_wait() {
    let mut script = Script::running(allocation_of(1, job(vec![task("server")], vec![])));
    assert_eq!(script.request_stop(), [Action::Kill { task: server() }]);
    let mut early = Script::of(allocation(1));
    assert_eq!(early.request_stop(), [Action::TearDown]);
    assert_eq!(early.status(), ClientStatus::Complete);
    assert_eq!(early.on(Event::SetupDone { address: None }), [], "too late");
}

#[test]
fn a_task_that_ends_while_draining_is_not_restarted() {
    let mut script = Script::running(allocation(1));
    script.request_stop();
    assert_eq!(script.ended("server", KILLED), [Action::TearDown]);
    assert_eq!(script.machine.failure_consequence("server"), None, "it was being stopped");
    assert_eq!(script.on(Event::DrainFinished), []);
    assert_eq!(script.status(), ClientStatus::Complete);
}

#[test]
fn stop_during_the_restart_delay_ends_at_once() {
    let mut script = Script::running(allocation(1));
    script.ended("server", KILLED);
    assert_eq!(script.request_stop(), [Action::TearDown]);
    assert_eq!(script.on(Event::RestartDue { task: server() }), []);
}

#[test]
fn failures_to_start_follow_the_policy_unless_fatal() {
    let failed = |severity| Event::StartFailed { task: server(), reason: "no such command".to_owned(), severity };
    let mut script = Script::of(allocation(1));
    script.on(Event::SetupDone { address: None });
    assert!(matches!(script.on(failed(Severity::Recoverable))[..], [Action::RestartAfter { .. }]));
    let mut script = Script::of(allocation(1));
    script.on(Event::SetupDone { address: None });
    assert_eq!(script.on(failed(Severity::Fatal)), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Failed);
}

#[test]
fn an_allocation_that_cannot_be_set_up_fails_with_the_reason() {
    let mut script = Script::of(allocation(1));
    assert_eq!(script.on(Event::SetupFailed { reason: "no address block".to_owned() }), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Failed);
    assert_eq!(script.machine.report().client_description, "setup failed: no address block");
}

#[test]
fn restored_tasks_are_adopted_without_a_restart() {
    let script = Script::running(allocation(1));
    let report = script.machine.report();
    let mut restored = restored(report.clone(), &LocalState::default());
    assert_eq!(restored.tasks_to_find(), [(server(), Expected::Running)]);
    let now = Timestamp::from_secs(200);
    assert_eq!(report.task_states["server"].started_at, Timestamp::from_secs(102));
    assert_eq!(
        restored.on_event(now, 0.0, Event::Adopted { task: server(), started_at: Timestamp::from_secs(102) }),
        []
    );
    assert_eq!(restored.on_event(now, 0.0, Event::SetupDone { address: None }), []);
    assert_eq!(restored.report(), report);
}

#[test]
fn a_task_that_exited_while_the_agent_was_down_restarts() {
    let report = Script::running(allocation(1)).machine.report();
    let mut restored = restored(report, &LocalState::default());
    let now = Timestamp::from_secs(200);
    let actions = restored.on_event(now, 0.0, Event::Ended { task: server(), end: TaskEnd::failure(KILLED) });
    assert!(matches!(actions[..], [Action::RestartAfter { .. }]));
    assert_eq!(restored.on_event(now, 0.0, Event::RestartDue { task: server() }), [], "set-up is not done");
    let actions = restored.on_event(now, 0.0, Event::SetupDone { address: None });
    assert_eq!(actions, [Action::Start { task: server() }]);
}

#[test]
fn oom_kill_count_survives_an_agent_restart() {
    let mut script = Script::running(allocation(1));
    let exit = TaskExit { code: 137, signal: 9, out_of_memory: true };
    let oom_killed = || Event::Ended { task: server(), end: TaskEnd { exit, ..TaskEnd::failure(KILLED) } };
    script.on(oom_killed());
    let mut restored = restored(script.machine.report(), &script.machine.local_state());
    restored.on_event(Timestamp::from_secs(200), 0.0, oom_killed());
    let state = &restored.report().task_states["server"];
    assert_eq!(state.oom_kills, 2);
    assert!(state.events.iter().any(|event| event.exit == Some(exit)), "clients read the exit code from there");
}

#[test]
fn a_restart_that_was_due_when_the_agent_ended_counts() {
    let mut script = Script::running(allocation(1));
    script.ended("server", KILLED);
    let mut restored = restored(script.machine.report(), &script.machine.local_state());
    assert_eq!(restored.tasks_to_find(), [(server(), Expected::MaybeRunning)]);
    let actions = restored.on_event(Timestamp::from_secs(200), 0.0, Event::SetupDone { address: None });
    assert_eq!(actions, [Action::Start { task: server() }]);
    assert_eq!(restored.report().task_states["server"].restarts, 1);
}

#[test]
fn pending_restart_and_exit_count_survive_an_agent_restart() {
    let mut script = Script::running(allocation(1));
    let [Action::RestartAfter { delay, .. }] = script.ended("server", KILLED)[..] else { panic!("no restart") };
    let ended_at = Timestamp::from_secs(script.now);
    let mut agent = restored(script.machine.report(), &script.machine.local_state());
    let soon = Duration::from_millis(1);
    let actions = agent.on_event(ended_at.plus(soon), 0.0, Event::SetupDone { address: None });
    assert_eq!(actions, [Action::RestartAfter { task: server(), delay: delay - soon }]);
    let due = ended_at.plus(delay);
    assert_eq!(agent.on_event(due, 0.0, Event::RestartDue { task: server() }), [Action::Start { task: server() }]);
    assert_eq!(agent.local_state().restarts["server"].due, Timestamp::NEVER);

    let attempts = allocation(1).task_group().expect("a group").restart.attempts;
    for end in 2..=attempts + 1 {
        agent.on_event(due, 0.0, Event::Started { task: server() });
        let local_state = agent.local_state();
        agent = restored(agent.report(), &local_state);
        let end_of_task = Event::Ended { task: server(), end: TaskEnd::failure(KILLED) };
        let actions = agent.on_event(due, 0.0, end_of_task);
        assert_eq!(actions == [Action::TearDown], end > attempts, "end {end} of {attempts} restarts: {actions:?}");
    }
}

#[test]
fn an_unresponsive_task_is_neither_started_nor_abandoned() {
    for (report, since) in
        [(Script::running(allocation(1)).machine.report(), 102), (Script::of(allocation(1)).machine.report(), 150)]
    {
        let mut agent = restored(report, &LocalState::default());
        let now = Timestamp::from_secs(200);
        assert_eq!(agent.on_event(now, 0.0, Event::Unresponsive { task: server() }), []);
        assert_eq!(agent.on_event(now, 0.0, Event::SetupDone { address: None }), []);
        let started_at = Timestamp::from_secs(150);
        assert_eq!(agent.on_event(now, 0.0, Event::Adopted { task: server(), started_at }), []);
        let state = agent.report().task_states["server"].clone();
        assert_eq!((state.phase, state.started_at), (TaskPhase::Running, Timestamp::from_secs(since)));
    }
}

#[test]
fn checks_target_the_node_in_host_network_mode() {
    let script = Script::running(allocation(1));
    let plans = script.machine.desired_checks();
    assert_eq!(plans.len(), 1);
    assert_eq!((plans[0].id.as_str(), plans[0].target), ("web/alive", Some(SocketAddr::new(NODE, 20_001))));
}

#[test]
fn an_ipv6_only_service_is_checked_over_ipv6() {
    let prefix = MappedIpv6Prefix::from_bytes([0xfd, 1, 2, 3, 4, 5, 0, 0, 0, 0, 0, 0]);
    let mut serving = service("web", &["alive"]);
    let mut target = |families: &str| {
        serving.meta.insert("mesh.families".to_owned(), families.to_owned());
        let script = Script::running(allocation_of(1, job(vec![task("a")], vec![serving.clone()])));
        let plan = script.machine.desired_checks().remove(0);
        [None, Some(prefix)].map(|prefix| plan.clone().with_ipv6_prefix(prefix).target.unwrap().to_string())
    };
    assert_eq!(target("ipv6"), ["10.77.0.11:20001", "[fd01:203:405::a4d:b]:20001"]);
    assert_eq!(target("ipv4"), ["10.77.0.11:20001", "10.77.0.11:20001"]);
}

#[test]
fn a_check_reports_its_current_failure_and_bounded() {
    let mut script = Script::running(allocation(1));
    let mut result = |health, output: &str| {
        script.on(Event::Checked { id: "web/alive".to_owned(), health, output: output.to_owned() });
        script.check()
    };
    let first = result(Health::Critical, "connection refused");
    assert_eq!(first.output, "connection refused");
    assert_eq!(result(Health::Critical, "404"), model::CheckState { output: "404".to_owned(), ..first });
    assert_eq!(result(Health::Passing, &"ä".repeat(4096)).output.len(), CHECK_OUTPUT_BYTES_MAX);
}

#[test]
fn a_service_of_one_task_does_not_wait_for_the_others() {
    let mut serving = task("a");
    serving.services = vec![service("web", &["alive"])];
    let mut script = Script::running(allocation_of(1, job(vec![serving, task("b")], vec![])));
    script.ended("b", KILLED);
    assert_eq!(script.machine.desired_checks().len(), 1);
    script.ended("a", KILLED);
    assert_eq!(script.machine.desired_checks(), []);
}

#[test]
fn status_is_terminal_only_when_all_tasks_are_dead() {
    let state = |phase, failed| TaskState { phase, failed, ..TaskState::default() };
    let check = |states: &[TaskState], expect| assert_eq!(status_of_tasks(states.iter()), expect, "{states:?}");
    use TaskPhase::{Dead, Pending, Running};
    check(&[state(Running, false), state(Running, false)], ClientStatus::Running);
    check(&[state(Running, false), state(Pending, false)], ClientStatus::Running);
    check(&[state(Pending, false), state(Pending, false)], ClientStatus::Pending);
    check(&[state(Running, false), state(Dead, true)], ClientStatus::Pending);
    check(&[state(Dead, false), state(Dead, true)], ClientStatus::Failed);
    check(&[state(Dead, false)], ClientStatus::Complete);
    check(&[], ClientStatus::Failed);
}

#[test]
fn a_batch_task_that_succeeds_is_complete_and_one_that_fails_follows_the_policy() {
    for kind in [JobKind::Batch, JobKind::Sysbatch] {
        let mut script = Script::running(of_kind(kind, vec![task("work")]));
        assert_eq!(script.ended("work", DONE), [Action::TearDown]);
        assert_eq!(script.status(), ClientStatus::Complete);
        assert_eq!(script.machine.report().client_description, "All tasks have completed");
        let mut script = Script::running(of_kind(kind, vec![task("work")]));
        assert!(matches!(script.ended("work", KILLED)[..], [Action::RestartAfter { .. }]));
        script.on(Event::RestartDue { task: "work".to_owned() });
        script.started("work");
        assert_eq!(script.ended("work", KILLED), [Action::TearDown]);
        assert_eq!(script.status(), ClientStatus::Failed);
    }
}

#[test]
fn a_complete_task_is_not_rerun_by_the_next_agent() {
    let alloc = of_kind(JobKind::Batch, vec![task("quick"), task("slow")]);
    let mut script = Script::running(alloc.clone());
    assert_eq!(script.ended("quick", DONE), []);
    assert_eq!(script.status(), ClientStatus::Running);
    let last = script.machine.report();
    let mut agent = AllocStateMachine::restore(alloc, last, &script.machine.local_state(), NODE, GRACE);
    assert_eq!(agent.tasks_to_find(), [("slow".to_owned(), Expected::Running)]);
    let now = Timestamp::from_secs(300);
    agent.on_event(now, 0.0, Event::Adopted { task: "slow".to_owned(), started_at: now });
    assert_eq!(agent.on_event(now, 0.0, Event::SetupDone { address: None }), []);
    let end = Event::Ended { task: "slow".to_owned(), end: TaskEnd { success: true, ..TaskEnd::failure(DONE) } };
    assert_eq!(agent.on_event(now, 0.0, end), [Action::TearDown]);
    assert_eq!(agent.report().client, ClientStatus::Complete);
}

#[test]
fn services_and_system_jobs_restart_after_a_success() {
    for kind in [JobKind::Service, JobKind::System] {
        let mut script = Script::running(of_kind(kind, vec![task("serve")]));
        assert!(matches!(script.ended("serve", DONE)[..], [Action::RestartAfter { .. }]), "{kind:?}");
    }
}

#[test]
fn hooks_run_in_their_order_and_poststop_last() {
    use LifecycleHook::{Poststart, Poststop, Prestart};
    let tasks = vec![
        hooked("init", Prestart, false),
        hooked("proxy", Prestart, true),
        task("main"),
        hooked("warm", Poststart, false),
        hooked("tail", Poststart, true),
        hooked("sweep", Poststop, false),
    ];
    let mut script = Script::of(of_kind(JobKind::Service, tasks));
    assert_eq!(script.on(Event::SetupDone { address: None }), [start("init"), start("proxy")]);
    assert_eq!(script.started("init"), []);
    assert_eq!(script.ended("init", DONE), [], "the sidecar does not run yet");
    assert_eq!(script.status(), ClientStatus::Pending);
    assert_eq!(script.started("proxy"), [start("main")]);
    assert_eq!(script.status(), ClientStatus::Pending, "prestart tasks do not make the allocation running");
    assert_eq!(script.started("main"), [start("tail"), start("warm")]);
    assert_eq!(script.status(), ClientStatus::Running);
    script.started("warm");
    script.started("tail");
    assert_eq!(script.ended("warm", DONE), [], "a poststart task is not restarted");
    assert_eq!(script.request_stop(), [kill("main")]);
    assert_eq!(script.ended("main", DONE), [kill("proxy"), kill("tail")], "sidecars outlive what they serve");
    assert_eq!(script.ended("proxy", KILLED), []);
    assert_eq!(script.ended("tail", KILLED), [start("sweep")]);
    script.started("sweep");
    assert_eq!(script.status(), ClientStatus::Running);
    assert_eq!(script.ended("sweep", DONE), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Complete);
}

#[test]
fn a_prestart_task_that_fails_for_good_keeps_the_main_tasks_from_starting() {
    let tasks = vec![hooked("init", LifecycleHook::Prestart, false), task("main")];
    let mut script = Script::of(of_kind(JobKind::Service, tasks));
    script.on(Event::SetupDone { address: None });
    script.started("init");
    assert!(matches!(script.ended("init", KILLED)[..], [Action::RestartAfter { .. }]));
    script.on(Event::RestartDue { task: "init".to_owned() });
    script.started("init");
    assert_eq!(script.ended("init", KILLED), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Failed);
    assert_eq!(script.machine.report().task_states["main"].started_at, Timestamp::NEVER);
}

#[test]
fn the_end_of_the_leader_ends_the_others() {
    let leader = Task { leader: true, ..task("lead") };
    let alloc = of_kind(JobKind::Batch, vec![leader, task("helper")]);
    let mut script = Script::running(alloc.clone());
    assert_eq!(script.ended("lead", DONE), [kill("helper")]);
    assert!(script.kinds("helper").contains(&"Leader Task Dead".to_owned()));
    assert_eq!(script.ended("helper", KILLED), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Complete);

    let mut script = Script::running(alloc);
    assert_eq!(script.request_stop(), [kill("lead")], "the leader goes first");
    assert_eq!(script.ended("lead", KILLED), [kill("helper")]);
}

#[test]
fn sidecars_of_a_batch_job_end_with_its_work() {
    let tasks = vec![task("work"), hooked("proxy", LifecycleHook::Prestart, true)];
    let mut script = Script::of(of_kind(JobKind::Batch, tasks));
    script.on(Event::SetupDone { address: None });
    assert_eq!(script.started("proxy"), [start("work")]);
    script.started("work");
    assert_eq!(script.ended("work", DONE), [kill("proxy")]);
    assert!(script.kinds("proxy").contains(&"Main Tasks Dead".to_owned()));
    assert_eq!(script.ended("proxy", KILLED), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Complete);
}

#[test]
fn a_group_without_main_tasks_ends_with_its_hooks() {
    let tasks = vec![hooked("before", LifecycleHook::Prestart, false), hooked("after", LifecycleHook::Poststop, false)];
    let mut script = Script::of(of_kind(JobKind::Batch, tasks));
    assert_eq!(script.on(Event::SetupDone { address: None }), [start("before")]);
    assert_eq!(script.started("before"), []);
    assert_eq!(script.ended("before", DONE), [start("after")]);
    script.started("after");
    assert_eq!(script.ended("after", DONE), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Complete);
}

#[test]
fn shutdown_delays_of_group_and_task_come_before_the_signal() {
    let group = Duration::from_secs(7);
    let own = Duration::from_secs(3);
    let mut spec = job(vec![Task { shutdown_delay: own, ..task("slow") }, task("quick")], vec![]);
    spec.groups[0].shutdown_delay = group;
    let mut script = Script::running(allocation_of(1, spec));
    assert_eq!(script.request_stop(), [Action::DrainFor(group)]);
    let later = Action::KillAfter { task: "slow".to_owned(), run: 1, delay: own };
    assert_eq!(script.on(Event::DrainFinished), [kill("quick"), later]);
    assert_eq!(script.ended("quick", KILLED), []);
    let due = || Event::KillDue { task: "slow".to_owned(), run: 1 };
    assert_eq!(script.on(due()), [kill("slow")]);
    assert_eq!(script.ended("slow", KILLED), [Action::TearDown]);
    assert_eq!(script.on(due()), []);
    assert!(script.kinds("slow").contains(&"Waiting for shutdown delay".to_owned()));
}

#[test]
fn a_stop_without_delay_skips_and_cuts_short_the_shutdown_delays() {
    let delay = Duration::from_secs(7);
    let mut spec = job(vec![Task { shutdown_delay: delay, ..task("slow") }], vec![]);
    spec.groups[0].shutdown_delay = delay;
    let alloc = allocation_of(1, spec);
    let hurried = Allocation { desired: DesiredStatus::Stop, no_shutdown_delay: true, ..alloc.clone() };
    let hurry = || Event::Updated(Box::new(hurried.clone()));
    assert_eq!(Script::running(alloc.clone()).on(hurry()), [kill("slow")]);
    let mut waiting = Script::running(alloc);
    assert_eq!(waiting.request_stop(), [Action::DrainFor(delay)]);
    assert_eq!(waiting.on(hurry()), [kill("slow")]);
    assert_eq!(waiting.on(Event::DrainFinished), []);
}

#[test]
fn a_run_that_takes_too_long_fails_also_across_agents() {
    let mut spec = Job { kind: JobKind::Batch, ..job(vec![task("work")], vec![]) };
    spec.groups[0].max_run_duration = Some(Duration::from_secs(50));
    let alloc = allocation_of(1, spec);
    let mut script = Script::of(alloc.clone());
    let limit = Action::LimitRunTime(Duration::from_secs(50));
    assert_eq!(script.on(Event::SetupDone { address: None }), [limit, start("work")]);
    script.started("work");
    let mut agent =
        AllocStateMachine::restore(alloc, script.machine.report(), &script.machine.local_state(), NODE, GRACE);
    let later = Timestamp::from_secs(131);
    let left = agent.on_event(later, 0.0, Event::SetupDone { address: None });
    assert_eq!(left, [Action::LimitRunTime(Duration::from_secs(20))], "30 s are over");
    script.now = 151;
    assert_eq!(script.on(Event::RunTimeExpired), [kill("work")]);
    assert_eq!(script.ended("work", KILLED), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Failed);
    assert!(script.machine.report().client_description.contains("max_run_duration"));
}

#[test]
fn a_changed_time_limit_applies_to_what_runs() {
    let limited = |secs: Option<u64>| {
        let mut spec = job(vec![task("work")], vec![]);
        spec.groups[0].max_run_duration = secs.map(Duration::from_secs);
        allocation_of(1, spec)
    };
    let limit = |secs| Action::LimitRunTime(Duration::from_secs(secs));
    let mut script = Script::running(limited(None));
    script.now = 120;
    let update = |script: &mut Script, secs| script.on(Event::Updated(Box::new(limited(secs))));
    assert_eq!(update(&mut script, Some(30)), [limit(10)], "it runs since 101, and now it is 121");
    assert_eq!(update(&mut script, Some(50)), [limit(29)]);
    assert_eq!(update(&mut script, Some(50)), []);
    script.now = 130;
    assert_eq!(script.on(Event::RunTimeExpired), [limit(20)], "the timer of the old limit");
    script.now = 150;
    assert_eq!(script.on(Event::RunTimeExpired), [kill("work")]);
}

#[test]
fn a_shutdown_stops_tasks_in_their_order_and_the_next_boot_starts_them() {
    let mut serving = task("main");
    serving.services = vec![service("web", &["alive"])];
    let tasks =
        vec![hooked("init", LifecycleHook::Prestart, false), hooked("proxy", LifecycleHook::Prestart, true), serving];
    let alloc = of_kind(JobKind::Service, tasks);
    let mut script = Script::of(alloc.clone());
    script.on(Event::SetupDone { address: None });
    script.started("init");
    script.started("proxy");
    script.ended("init", DONE);
    script.started("main");

    let later = Action::KillAfter { task: "main".to_owned(), run: 1, delay: GRACE };
    assert_eq!(script.on(Event::ShutDown), [later]);
    assert!(script.machine.report().task_states["main"].leaving, "the load balancers send it nothing new");
    assert_eq!(script.on(Event::KillDue { task: "main".to_owned(), run: 1 }), [kill("main")]);
    assert!(!script.machine.is_ready_for_shutdown());
    assert_eq!(script.ended("main", DONE), [kill("proxy")]);
    assert_eq!(script.ended("proxy", KILLED), []);
    assert!(script.machine.is_ready_for_shutdown());
    assert_eq!(script.status(), ClientStatus::Pending, "the allocation is not terminal");

    let mut next =
        AllocStateMachine::restore(alloc, script.machine.report(), &script.machine.local_state(), NODE, GRACE);
    let now = Timestamp::from_secs(300);
    assert_eq!(next.on_event(now, 0.0, Event::SetupDone { address: None }), [start("proxy")]);
    assert_eq!(next.on_event(now, 0.0, Event::Started { task: "proxy".to_owned() }), [start("main")]);
    assert_eq!(next.local_state().restarts["main"].exits, 0);
}

#[test]
fn a_shutdown_starts_nothing_and_ends_what_was_ending() {
    let mut waiting = Script::running(allocation(1));
    waiting.ended("server", KILLED);
    assert_eq!(waiting.on(Event::ShutDown), []);
    assert!(waiting.machine.is_ready_for_shutdown());
    assert_eq!(waiting.on(Event::RestartDue { task: server() }), []);

    let mut stopping = Script::running(allocation(1));
    stopping.request_stop();
    stopping.on(Event::DrainFinished);
    assert_eq!(stopping.on(Event::ShutDown), []);
    assert!(!stopping.machine.is_ready_for_shutdown());
    assert_eq!(stopping.ended("server", DONE), [Action::TearDown]);
    assert!(stopping.machine.is_ready_for_shutdown());
}

#[test]
fn a_shutdown_lets_a_cleanup_try_again() {
    let tasks = vec![task("main"), hooked("sweep", LifecycleHook::Poststop, false)];
    let mut script = Script::running(of_kind(JobKind::Service, tasks));
    script.request_stop();
    assert_eq!(script.ended("main", DONE), [start("sweep")]);
    script.started("sweep");
    assert!(matches!(script.ended("sweep", KILLED)[..], [Action::RestartAfter { .. }]));
    assert_eq!(script.on(Event::ShutDown), []);
    assert!(!script.machine.is_ready_for_shutdown());
    assert_eq!(script.on(Event::RestartDue { task: "sweep".to_owned() }), [start("sweep")]);
    script.started("sweep");
    assert_eq!(script.ended("sweep", DONE), [Action::TearDown]);
    assert!(script.machine.is_ready_for_shutdown());
}

#[test]
fn a_shutdown_does_not_complete_a_batch_whose_last_step_it_cuts_off() {
    let tasks = vec![task("main"), hooked("publish", LifecycleHook::Poststart, false)];
    let alloc = of_kind(JobKind::Batch, tasks);
    let mut script = Script::running(alloc.clone());
    script.started("publish");
    script.ended("main", DONE);
    assert_eq!(script.on(Event::ShutDown), [kill("publish")]);
    assert_eq!(script.ended("publish", KILLED), []);
    assert_eq!((script.status(), script.machine.is_ready_for_shutdown()), (ClientStatus::Pending, true));
    let mut next =
        AllocStateMachine::restore(alloc, script.machine.report(), &script.machine.local_state(), NODE, GRACE);
    assert_eq!(next.on_event(Timestamp::from_secs(300), 0.0, Event::SetupDone { address: None }), [start("publish")]);
}

#[test]
fn a_late_kill_signal_misses_the_next_run() {
    let mut script = Script::running(allocation(1));
    let request = || Event::RestartTask { task: server(), reason: "a template changed".to_owned() };
    let due = |run| Event::KillDue { task: server(), run };
    script.on(request());
    script.ended("server", KILLED);
    script.started("server");
    assert_eq!(script.on(request()), [Action::KillAfter { task: server(), run: 2, delay: GRACE }]);
    assert_eq!(script.on(due(1)), []);
    assert_eq!(script.on(due(2)), [kill("server")]);
}

#[test]
fn a_node_that_is_not_ready_costs_no_restarts_at_first() {
    let mut script = Script::of(allocation(1));
    script.on(Event::SetupDone { address: None });
    let unready =
        || Event::NodeNotReady { task: server(), reason: "no engine".to_owned(), severity: Severity::Recoverable };
    let wait = |script: &mut Script| {
        let actions = script.on(unready());
        script.on(Event::RestartDue { task: server() });
        actions
    };
    for _ in 0..9 {
        assert!(matches!(wait(&mut script)[..], [Action::RestartAfter { .. }]));
    }
    assert_eq!(script.machine.local_state().restarts["server"].exits, 0);
    assert_eq!(script.machine.report().task_states["server"].restarts, 0);
    script.now += 300;
    wait(&mut script);
    assert_eq!(wait(&mut script), [Action::TearDown], "it is rescheduled to another node");
}

#[test]
fn a_missing_volume_fails_the_allocation_even_in_delay_mode() {
    let mut alloc = allocation(1);
    Arc::make_mut(&mut alloc.job).groups[0].restart.mode = model::RestartMode::Delay;
    let mut script = Script::of(alloc);
    script.on(Event::SetupDone { address: None });
    let unready = || Event::NodeNotReady { task: server(), reason: "no volume".to_owned(), severity: Severity::Fatal };
    assert!(matches!(script.on(unready())[..], [Action::RestartAfter { .. }]));
    script.on(Event::RestartDue { task: server() });
    script.now += 300;
    assert_eq!(script.on(unready()), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Failed);
}

#[test]
fn exceeding_the_current_disk_limit_fails_the_allocation() {
    let mut spec = job(vec![task("work")], vec![]);
    spec.groups[0].disk_mb = 300;
    let mut script = Script::running(allocation_of(1, spec));
    assert_eq!(script.on(Event::DiskExceeded { mb: 300 }), []);
    assert_eq!(script.on(Event::DiskExceeded { mb: 301 }), [kill("work")]);
    assert_eq!(script.ended("work", KILLED), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Failed);
    assert!(script.machine.report().client_description.contains("ephemeral_disk"));
}

#[test]
fn manual_restarts_do_not_count_against_the_policy() {
    let mut script = Script::running(allocation_of(1, job(vec![task("a"), task("b")], vec![])));
    let now = Timestamp::from_secs(150);
    let request = RestartScope::Task("a".to_owned());
    assert_eq!(script.machine.request_restart(now, &request), Ok(vec![kill("a")]));
    assert_eq!(script.machine.request_restart(now, &request), Ok(vec![]), "the restart is in progress");
    assert_eq!(script.ended("a", KILLED), [start("a")]);
    script.started("a");
    let state = script.machine.report().task_states["a"].clone();
    assert_eq!((state.restarts, script.machine.local_state().restarts["a"].exits), (1, 0));
    assert_eq!(
        script.kinds("a")[3..],
        ["Restart Signaled", "Killing", "Terminated", "Restarting", "Task Setup", "Started"]
    );
    let all = script.machine.request_restart(now, &RestartScope::Running);
    assert_eq!(all, Ok(vec![kill("a"), kill("b")]));
    let unknown = script.machine.request_restart(now, &RestartScope::Task("c".to_owned()));
    assert_eq!(unknown, Err(RestartError::TaskNotFound("c".to_owned())));
    let mut early = Script::of(allocation(1));
    assert_eq!(early.machine.request_restart(now, &RestartScope::Running), Err(RestartError::SettingUp));
}

#[test]
fn a_serving_task_is_deregistered_before_it_restarts_also_across_agents() {
    let mut script = Script::running(allocation(1));
    let request = Event::RestartTask { task: server(), reason: "a template changed".to_owned() };
    let later = |run| Action::KillAfter { task: server(), run, delay: GRACE };
    assert_eq!(script.on(request), [later(1)]);
    let leaves = |machine: &AllocStateMachine| machine.report().task_states["server"].leaving;
    assert!(
        leaves(&script.machine) && script.status() == ClientStatus::Running,
        "it keeps serving existing connections"
    );

    let mut agent = restored(script.machine.report(), &script.machine.local_state());
    let now = Timestamp::from_secs(200);
    agent.on_event(now, 0.0, Event::Adopted { task: server(), started_at: now });
    assert_eq!(agent.on_event(now, 0.0, Event::SetupDone { address: None }), [later(0)]);

    assert_eq!(script.on(Event::KillDue { task: server(), run: 1 }), [kill("server")]);
    assert_eq!(script.ended("server", KILLED), [start("server")]);
    script.started("server");
    assert!(!leaves(&script.machine));
}

#[test]
fn a_batch_task_that_ends_for_its_restart_between_two_agents_is_not_done() {
    let alloc = of_kind(JobKind::Batch, vec![task("work")]);
    let mut script = Script::running(alloc.clone());
    let request = Event::RestartTask { task: "work".to_owned(), reason: "a template changed".to_owned() };
    assert_eq!(script.on(request), [kill("work")]);
    let mut agent =
        AllocStateMachine::restore(alloc, script.machine.report(), &script.machine.local_state(), NODE, GRACE);
    let now = Timestamp::from_secs(200);
    let end = Event::Ended { task: "work".to_owned(), end: TaskEnd { success: true, ..TaskEnd::failure(DONE) } };
    assert_eq!(agent.on_event(now, 0.0, end), []);
    assert_eq!(agent.on_event(now, 0.0, Event::SetupDone { address: None }), [start("work")]);
}

#[test]
fn a_whole_allocation_starts_over_with_its_prestart_tasks_also_across_agents() {
    let tasks = vec![hooked("init", LifecycleHook::Prestart, false), task("main")];
    let alloc = of_kind(JobKind::Service, tasks);
    let mut script = Script::of(alloc.clone());
    script.on(Event::SetupDone { address: None });
    script.started("init");
    script.ended("init", DONE);
    script.started("main");
    let now = Timestamp::from_secs(150);
    assert_eq!(script.machine.request_restart(now, &RestartScope::All), Ok(vec![kill("main")]));
    let last = script.machine.report();
    let local_state = script.machine.local_state();
    assert!(local_state.restarting);
    assert_eq!(script.ended("main", KILLED), [start("init")]);
    script.started("init");
    assert_eq!(script.ended("init", DONE), [start("main")]);
    script.started("main");
    assert_eq!((script.status(), script.machine.local_state().restarting), (ClientStatus::Running, false));
    assert_eq!(script.machine.report().task_states["main"].restarts, 1);

    let mut agent = AllocStateMachine::restore(alloc, last, &local_state, NODE, GRACE);
    let found = Event::Adopted { task: "main".to_owned(), started_at: now };
    assert_eq!(agent.on_event(now, 0.0, found), [kill("main")], "the restart resumes");
    let end = Event::Ended { task: "main".to_owned(), end: TaskEnd::failure(KILLED) };
    assert_eq!(agent.on_event(now, 0.0, end), []);
    assert_eq!(agent.on_event(now, 0.0, Event::SetupDone { address: None }), [start("init")]);
}

#[test]
fn a_failing_check_restarts_its_task_by_the_policy() {
    let mut serving = service("web", &["alive"]);
    let policy = CheckRestart { limit: 2, grace: Duration::from_secs(5), ignore_warnings: false };
    serving.checks[0].restart = Some(policy);
    let mut script = Script::running(allocation_of(1, job(vec![task("server")], vec![serving])));
    let failing = |script: &mut Script| {
        script.on(Event::Checked { id: "web/alive".to_owned(), health: Health::Critical, output: "no".to_owned() })
    };
    let before: Vec<Vec<Action>> = (0..13).map(|_| failing(&mut script)).collect();
    assert!(before.iter().all(Vec::is_empty), "5 s of grace and an interval of 10 s: {before:?}");
    let restart: Vec<Action> = (0..3).flat_map(|_| failing(&mut script)).collect();
    assert_eq!(restart, [kill("server")]);
    assert!(script.kinds("server").contains(&"Restart Signaled".to_owned()));
    let delay = Duration::from_secs(4);
    assert_eq!(
        script.ended("server", DONE),
        [Action::RestartAfter { task: server(), delay }],
        "the restart counts against the policy"
    );
}

#[test]
fn tasks_lost_in_a_reboot_restart_without_counting() {
    let report = Script::running(allocation(1)).machine.report();
    let mut agent = restored(report, &LocalState::default());
    let now = Timestamp::from_secs(200);
    assert_eq!(agent.on_event(now, 0.0, Event::LostInReboot { task: server() }), []);
    assert_eq!(agent.on_event(now, 0.0, Event::SetupDone { address: None }), [start("server")]);
    assert_eq!(agent.local_state().restarts["server"].exits, 0);
}

#[test]
fn a_failure_that_the_last_agent_could_not_act_on_is_acted_on() {
    let alloc = allocation_of(1, job(vec![task("a"), task("b")], vec![]));
    let mut last = Script::running(alloc.clone()).machine.report();
    let state = last.task_states.get_mut("a").expect("a task");
    (state.phase, state.failed) = (TaskPhase::Dead, true);
    let mut agent = AllocStateMachine::restore(alloc, last, &LocalState::default(), NODE, GRACE);
    let now = Timestamp::from_secs(200);
    let found = Event::Adopted { task: "b".to_owned(), started_at: now };
    assert_eq!(agent.on_event(now, 0.0, found), [kill("b")]);
}

#[test]
fn an_allocation_ends_when_its_volumes_are_released_and_not_before() {
    let mut alloc = allocation(1);
    Arc::make_mut(&mut alloc.job).groups[0].volumes = vec![model::VolumeRequest {
        name: "data".to_owned(),
        kind: model::VolumeKind::Csi,
        source: "db".to_owned(),
        read_only: false,
        per_alloc: false,
        access: Default::default(),
        mount: Default::default(),
        sticky: false,
    }];
    let mut script = Script::running(alloc.clone());
    script.request_stop();
    script.on(Event::DrainFinished);
    assert_eq!(script.ended("server", DONE), [Action::ReleaseVolumes]);
    assert_eq!(script.status(), ClientStatus::Pending);
    let report = script.machine.report();
    let local_state = script.machine.local_state();
    assert_eq!(script.on(Event::VolumesReleased), [Action::TearDown]);
    assert_eq!(script.status(), ClientStatus::Complete);

    let mut again = AllocStateMachine::restore(alloc, report, &local_state, NODE, GRACE);
    assert!(again.only_holds_volumes());
    assert_eq!(again.resume(Timestamp::from_secs(200)), [Action::ReleaseVolumes]);
}

#[test]
fn check_paths_are_interpolated() {
    let mut alloc = allocation(1);
    let check = &mut Arc::make_mut(&mut alloc.job).groups[0].services[0].checks[0];
    check.kind = CheckKind::http("/health/${NOMAD_ALLOC_INDEX}?of=${node.unique.name}");
    let id = "x".into();
    let check_of_plan = check.clone();
    let plan = CheckPlan {
        id,
        check: check_of_plan,
        protocol: CheckProtocol::FromKind,
        target: None,
        ipv6: false,
        host: None,
        disable_redirects: false,
        task: None,
    };
    let CheckKind::Http { path, .. } = plan.interpolated(&agent_core::fixtures::node(), &alloc, None).check.kind else {
        panic!("another kind")
    };
    assert_eq!(path, "/health/0?of=n1");
}

fn restart_wanted() -> Event {
    let reason = "a template changed".to_owned();
    let restart = model::PendingRestart { kind: model::RestartKind::Task, reason, deadline: Timestamp::NEVER };
    Event::RestartWanted { task: server(), restart }
}

fn gated() -> Allocation {
    allocation_of(1, job(vec![task("server")], vec![]))
}

fn ungated() -> Allocation {
    let mut job = job(vec![task("server")], vec![]);
    job.groups[0].update = Some(model::UpdatePolicy { max_parallel: 0, ..Default::default() });
    allocation_of(1, job)
}

#[test]
fn a_job_that_does_without_the_gate_restarts_at_once() {
    let mut script = Script::running(ungated());
    assert_eq!(script.on(restart_wanted()), [kill("server")]);
}

#[test]
fn a_permit_allows_exactly_one_restart() {
    let permit = |count| Event::Updated(Box::new(Allocation { restart_permit: Some(count), ..gated() }));
    let mut script = Script::running(gated());
    assert_eq!(script.on(restart_wanted()), []);
    assert!(script.machine.report().task_states["server"].pending_restart.is_some());
    assert_eq!(script.on(permit(0)), [kill("server")]);
    script.ended("server", KILLED);
    script.on(Event::RestartDue { task: server() });
    script.started("server");

    assert_eq!(script.on(restart_wanted()), []);
    assert_eq!(script.on(permit(0)), []);
    assert_eq!(script.on(permit(1)), [kill("server")]);
}

#[test]
fn an_overdue_restart_needs_no_permit() {
    let mut script = Script::running(gated());
    script.on(restart_wanted());
    assert_eq!(script.on(Event::RestartOverdue { reason: "no server answers" }), [kill("server")]);
}

/// A gated allocation whose one check passes.
fn gated_with_check() -> (Allocation, Script) {
    let second = Duration::from_secs(1);
    let check = model::Check::named("ready", CheckKind::Ttl, second, second);
    let mut alloc = gated();
    let service = model::Service { checks: vec![check], ..model::Service::named("web", None) };
    Arc::make_mut(&mut alloc.job).groups[0].services = vec![service];
    let mut script = Script::running(alloc.clone());
    script.on(probed(Health::Passing));
    (alloc, script)
}

fn probed(health: Health) -> Event {
    Event::Checked { id: "web/ready".to_owned(), health, output: String::new() }
}

fn reload_wanted() -> Event {
    let restart =
        model::PendingRestart { kind: model::RestartKind::Reload, reason: String::new(), deadline: Timestamp::NEVER };
    Event::RestartWanted { task: server(), restart }
}

fn reported_reload(script: &Script) -> Option<model::alloc::reload::Reload> {
    script.machine.report().task_states["server"].reload.as_deref().copied()
}

#[test]
fn a_job_that_does_without_the_gate_reloads_at_once_and_reports_nothing() {
    let mut script = Script::running(ungated());
    assert_eq!(script.on(reload_wanted()), [Action::Reload { task: server() }]);
    assert_eq!(reported_reload(&script), None);
}

#[test]
fn a_reload_uses_up_its_permit_and_is_verified_by_a_later_probe() {
    let (alloc, mut script) = gated_with_check();
    assert_eq!(script.on(reload_wanted()), []);
    let permit = Event::Updated(Box::new(Allocation { restart_permit: Some(0), ..alloc }));
    assert_eq!(script.on(permit), [Action::Reload { task: server() }]);

    script.on(probed(Health::Passing));
    script.on(Event::Reloaded { task: server() });
    assert!(!reported_reload(&script).unwrap().is_verified(), "that probe may have come before the signal");
    script.on(probed(Health::Passing));
    assert!(reported_reload(&script).unwrap().is_verified());

    assert_eq!(script.on(reload_wanted()), []);
}

#[test]
fn an_update_in_place_is_confirmed_at_once_and_verified_by_a_passing_probe() {
    let (mut alloc, mut script) = gated_with_check();
    Arc::make_mut(&mut alloc.job).version = 7;
    script.on(Event::Updated(Box::new(Allocation { has_unconfirmed_update: true, ..alloc })));
    script.on(probed(Health::Critical));
    let reload = reported_reload(&script).unwrap();
    assert_eq!((reload.job_version, reload.is_verified()), (Some(7), false));
    script.on(probed(Health::Passing));
    assert!(reported_reload(&script).unwrap().is_verified());
}
