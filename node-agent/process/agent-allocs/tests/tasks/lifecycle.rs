//! Tests the lifecycle of allocations with real tasks: batch jobs, hooks, operators' requests, checks,
//! leftovers, unreachable servers.

use super::{Harness, TestAgent, healthy, listener, restarts};
use agent_allocs::{ActionResult, AllocAction};
use axum::http::StatusCode;
use model::{
    AllocUpdate, Allocation, Check, CheckKind, CheckRestart, ClientStatus, ExecConfig, Health, Job, JobKind, Lifecycle,
    LifecycleHook, Task, TaskDriver, TaskPhase,
};
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use wait::{Limit, wait_for_async};

fn change(alloc: &mut Allocation, change: impl FnOnce(&mut Job)) {
    change(Arc::make_mut(&mut alloc.job));
}

fn script(task: &mut Task, text: &str) {
    let args = vec!["-c".to_owned(), text.to_owned()];
    task.driver = TaskDriver::RawExec(ExecConfig { command: "/bin/sh".to_owned(), args, ..ExecConfig::default() });
}

fn perform(agent: &TestAgent, alloc: &Allocation, action: AllocAction) -> ActionResult {
    agent.block_on(agent.allocs.perform(alloc.id, action))
}

/// What the tasks of an allocation have written to their shared file.
fn shared(harness: &Harness, alloc: &Allocation) -> String {
    let path: PathBuf = harness.data.alloc(alloc.id).join("alloc/data/trace");
    std::fs::read_to_string(path).unwrap_or_default()
}

fn kinds(update: &AllocUpdate, task: &str) -> Vec<String> {
    update.task_states[task].events.iter().map(|event| event.kind.clone()).collect()
}

#[test]
#[ignore = "needs root"]
fn batch_work_completes_once_and_fails_by_its_policy() {
    let harness = &Harness::new();
    let trace = "echo ran >> $NOMAD_ALLOC_DIR/data/trace";
    let mut good = harness.alloc(10, trace, 1);
    let mut bad = harness.alloc(11, &format!("{trace}; exit 3"), 2);
    for alloc in [&mut good, &mut bad] {
        change(alloc, |job| {
            job.kind = JobKind::Batch;
            job.groups[0].services.clear();
            let restart = &mut job.groups[0].restart;
            (restart.attempts, restart.delay) = (1, Duration::from_millis(100));
        });
    }
    let agent = harness.agent();
    agent.push(1, &[good.clone(), bad.clone()]);
    let done = agent.wait_one(&good, "a completion", |update| update.client.is_terminal());
    assert_eq!((done.client, restarts(&done)), (ClientStatus::Complete, 0), "{done:#?}");
    let failed = agent.wait_one(&bad, "a failure", |update| update.client.is_terminal());
    assert_eq!((failed.client, restarts(&failed)), (ClientStatus::Failed, 1), "{failed:#?}");
    drop(agent);

    let agent = harness.agent();
    agent.push(1, &[good.clone(), bad.clone()]);
    agent.sleep(Duration::from_millis(300));
    assert_eq!((shared(harness, &good).as_str(), shared(harness, &bad).as_str()), ("ran\n", "ran\nran\n"));
}

#[test]
#[ignore = "needs root"]
fn a_shutdown_stops_tasks_gracefully() {
    let harness = &Harness::new();
    let text = "t=$NOMAD_ALLOC_DIR/data/trace; trap 'echo bye >> $t; exit 0' TERM; echo hello >> $t; while :; do sleep 0.02; done";
    let alloc = harness.alloc(40, text, 1);
    let wait_for_trace = |agent: &TestAgent, text: &str| {
        agent.block_on(wait_for_async(&format!("the trace {text:?}"), Limit::secs(20), async || {
            let trace = shared(harness, &alloc);
            if trace == text { Ok(()) } else { Err(trace) }
        }));
    };
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    wait_for_trace(&agent, "hello\n");
    agent.block_on(agent.allocs.shut_down());
    assert_eq!(shared(harness, &alloc), "hello\nbye\n");
    drop(agent);

    let agent = harness.agent();
    wait_for_trace(&agent, "hello\nbye\nhello\n");
}

#[test]
#[ignore = "needs root"]
fn hooks_run_around_the_main_task() {
    let harness = &Harness::new();
    let say = |word: &str| format!("echo {word} >> $NOMAD_ALLOC_DIR/data/trace");
    let mut alloc = harness.alloc(12, &format!("{}; exec sleep 600", say("main")), 1);
    change(&mut alloc, |job| {
        let group = &mut job.groups[0];
        group.services.clear();
        let hook = |name: &str, hook, sidecar, text: String| {
            let mut task = super::fixtures::task(name);
            task.lifecycle = Some(Lifecycle { hook, sidecar });
            script(&mut task, &text);
            task
        };
        let ends = format!("trap '{}; exit 0' INT; {}; while :; do sleep 0.05; done", say("tail-ends"), say("tail"));
        group.tasks.push(hook("init", LifecycleHook::Prestart, false, format!("sleep 0.2; {}", say("init"))));
        group.tasks.push(hook("warm", LifecycleHook::Poststart, false, say("warm")));
        group.tasks.push(hook("tail", LifecycleHook::Poststart, true, ends));
        group.tasks.push(hook("sweep", LifecycleHook::Poststop, false, say("sweep")));
    });
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    agent.wait_one(&alloc, "all of it running", |update| {
        let phase = |task: &str| update.task_states[task].phase;
        phase("server") == TaskPhase::Running && phase("tail") == TaskPhase::Running && phase("warm") == TaskPhase::Dead
    });
    agent.wait_traced(harness, &alloc, "tail");
    agent.push(2, &[Allocation { desired: model::DesiredStatus::Stop, ..alloc.clone() }]);
    let finished = agent.wait_one(&alloc, "the end", |update| update.client.is_terminal());
    assert_eq!(finished.client, ClientStatus::Complete, "{finished:#?}");
    let trace = shared(harness, &alloc);
    let order: Vec<&str> = trace.lines().collect();
    assert_eq!((order[0], order[1]), ("init", "main"), "{order:?}");
    assert_eq!(order[order.len() - 2..], ["tail-ends", "sweep"], "{order:?}");
}

#[test]
#[ignore = "needs root"]
fn operators_restart_signal_and_measure_tasks() {
    let harness = &Harness::new();
    let text = "echo start >> $NOMAD_ALLOC_DIR/data/trace; trap 'echo hup >> $NOMAD_ALLOC_DIR/data/trace' HUP; \
                while :; do sleep 0.05; done";
    let mut alloc = harness.alloc(13, text, 1);
    change(&mut alloc, |job| job.groups[0].services.clear());
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    agent.wait_traced(harness, &alloc, "start");
    agent.wait_one(&alloc, "running", |update| update.client == ClientStatus::Running);
    agent.sleep(Duration::from_millis(100));
    perform(&agent, &alloc, AllocAction::Signal { task: None, signal: "SIGHUP".to_owned() }).unwrap();
    agent.wait_traced(harness, &alloc, "hup");

    let stats = perform(&agent, &alloc, AllocAction::Stats { task: None }).unwrap();
    let stats: serde_json::Value = serde_json::from_slice(&stats).unwrap();
    let used = &stats["Tasks"]["server"];
    assert!(used["Processes"].as_u64().unwrap() >= 1, "{stats:#}");
    assert!(used["ResourceUsage"]["MemoryStats"]["Usage"].as_u64().unwrap() > 0, "{stats:#}");
    assert!(used["ResourceUsage"]["CpuStats"]["UserMode"].as_f64().is_some(), "{stats:#}");

    perform(&agent, &alloc, AllocAction::Restart { task: None, all_tasks: false }).unwrap();
    let again = agent.wait_one(&alloc, "a restart", |update| {
        restarts(update) == 1 && update.task_states["server"].phase == TaskPhase::Running
    });
    assert!(kinds(&again, "server").contains(&"Restart Signaled".to_owned()), "{again:#?}");

    let unknown = AllocAction::Signal { task: Some("other".to_owned()), signal: "HUP".to_owned() };
    assert_eq!(perform(&agent, &alloc, unknown).unwrap_err().status(), StatusCode::NOT_FOUND);
    let wrong = AllocAction::Signal { task: None, signal: "SIGNOPE".to_owned() };
    assert_eq!(perform(&agent, &alloc, wrong).unwrap_err().status(), StatusCode::BAD_REQUEST);
    let early = perform(&agent, &alloc, AllocAction::CollectGarbage).unwrap_err();
    assert!(early.text().contains("is not terminal"), "{early:?}");
    agent.push(2, &[Allocation { desired: model::DesiredStatus::Stop, ..alloc.clone() }]);
    agent.wait_one(&alloc, "the end", |update| update.client.is_terminal());
    agent.wait_removed(&harness.control(&alloc));
    perform(&agent, &alloc, AllocAction::CollectGarbage).unwrap();
    assert!(!harness.data.alloc(alloc.id).exists());
}

#[test]
#[ignore = "needs root"]
fn a_failing_check_restarts_its_task() {
    let harness = &Harness::new();
    let (listener, port) = listener();
    let mut alloc = harness.alloc(14, "exec sleep 600", port);
    change(&mut alloc, |job| {
        let check = &mut job.groups[0].services[0].checks[0];
        (check.interval, check.timeout) = (Duration::from_secs(1), Duration::from_secs(1));
        let policy = CheckRestart { limit: 2, grace: Duration::from_millis(100), ignore_warnings: false };
        check.restart = Some(policy);
        job.groups[0].restart.delay = Duration::from_millis(100);
    });
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    agent.wait_one(&alloc, "a passing check", healthy);
    drop(listener);
    let again = agent.wait_one(&alloc, "a restart", |update| restarts(update) >= 1);
    assert!(kinds(&again, "server").contains(&"Restart Signaled".to_owned()), "{again:#?}");
}

#[test]
#[ignore = "needs root"]
fn a_task_updates_its_ttl_check() {
    let harness = &Harness::new();
    let mut alloc = harness.alloc(15, "exec sleep 600", 1);
    change(&mut alloc, |job| {
        let second = Duration::from_secs(1);
        job.groups[0].services[0].checks[0] = Check::named("alive", CheckKind::Ttl, second, second);
    });
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    agent.wait_one(&alloc, "running", |update| update.client == ClientStatus::Running);
    let say = |check: &str| {
        let check = check.to_owned();
        let output = "all well".to_owned();
        perform(&agent, &alloc, AllocAction::SetCheck { check, health: Health::Passing, output })
    };
    assert_eq!(say("web/other").unwrap_err().status(), StatusCode::NOT_FOUND);
    say("web/alive").unwrap();
    let report = agent.wait_one(&alloc, "the TTL update", healthy);
    assert_eq!(report.checks["web/alive"].output, "all well");
    agent.wait_one(&alloc, "the TTL's expiry", |update| update.checks["web/alive"].health == Health::Critical);
}

#[test]
#[ignore = "needs root"]
fn a_script_check_runs_inside_its_task() {
    let harness = &Harness::new();
    let mut alloc = harness.alloc(17, "exec sleep 600", 1);
    change(&mut alloc, |job| {
        let second = Duration::from_secs(1);
        let text = "echo seen by ${NOMAD_TASK_NAME}; exit $(cat $NOMAD_ALLOC_DIR/verdict 2>/dev/null || echo 2)";
        let kind = CheckKind::Script { command: "/bin/sh".to_owned(), args: vec!["-c".to_owned(), text.to_owned()] };
        let check = Check { task: Some("server".to_owned()), ..Check::named("alive", kind, second, second) };
        job.groups[0].services[0].checks[0] = check;
    });
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    let state = |update: &AllocUpdate| update.checks.get("web/alive").cloned();
    let first = agent.wait_one(&alloc, "a first result", |update| {
        state(update).is_some_and(|state| state.output == "seen by server")
    });
    assert_eq!(first.checks["web/alive"].health, Health::Critical);
    let verdict = harness.data.alloc(alloc.id).join("alloc/verdict");
    std::fs::write(&verdict, "1").unwrap();
    agent.wait_one(&alloc, "a warning", |update| state(update).is_some_and(|state| state.health == Health::Warning));
    std::fs::write(&verdict, "0").unwrap();
    agent.wait_one(&alloc, "a passing check", healthy);
}

#[test]
#[ignore = "needs root"]
fn orphaned_tasks_are_removed() {
    let harness = &Harness::new();
    let alloc = harness.alloc(16, "exec sleep 600", 1);
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    agent.wait_one(&alloc, "running", |update| update.client == ClientStatus::Running);
    let pid = agent.pid(&harness.control(&alloc));
    drop(agent);
    // Simulates the loss of the state file's last writes: the task exists, but its record does not.
    agent_core::node::store::Store::open(&harness.data.state_file()).unwrap().remove_allocs(&[alloc.id]).unwrap();
    let agent = harness.agent();
    agent.wait_removed(&harness.control(&alloc));
    assert!(nix::sys::signal::kill(pid, None).is_err(), "the task of a forgotten allocation runs on");
    agent.wait("no allocation", |reports| reports.is_empty());
    let cgroup = format!("/meshctl/{}/{}.", model::NodeId::from_random(harness.bits(0)).short(), alloc.id);
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let inside = |entry: std::fs::DirEntry| std::fs::read_to_string(entry.path().join("cgroup")).unwrap_or_default();
    assert!(processes.map(inside).all(|groups| !groups.contains(&cgroup)));
}

#[test]
#[ignore = "needs root"]
fn a_lost_kill_request_is_retried() {
    let harness = &Harness::new();
    let alloc = harness.alloc(18, "exec sleep 600", 1);
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    agent.wait_one(&alloc, "running", |update| update.client == ClientStatus::Running);
    // Another process temporarily takes the supervisor's place and does not understand the protocol.
    let socket = harness.control(&alloc).join("sock");
    let aside = socket.with_extension("aside");
    std::fs::rename(&socket, &aside).unwrap();
    let nobody = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    agent.push(2, &[Allocation { desired: model::DesiredStatus::Stop, ..alloc.clone() }]);
    let impostor = std::thread::spawn(move || {
        let (mut order, _) = nobody.accept().unwrap();
        order.write_all(&[0xff; 4]).unwrap();
        std::fs::rename(&aside, &socket).unwrap();
    });
    agent.wait_one(&alloc, "the end", |update| update.client.is_terminal());
    impostor.join().unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_port_conflict_is_reported() {
    let harness = &Harness::new();
    let (_other, port) = listener();
    let alloc = harness.alloc(21, "exit 1", port);
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    let report =
        agent.wait_one(&alloc, "the reason", |update| kinds(update, "server").contains(&"Port In Use".to_owned()));
    let mut events = report.task_states["server"].events.iter();
    assert!(events.any(|event| event.message.contains(&format!("port {port} (http) is in use"))), "{report:#?}");
}

#[test]
#[ignore = "needs root"]
fn a_batch_instance_waits_for_its_predecessor() {
    let harness = &Harness::new();
    let scratch = tempfile::tempdir().unwrap();
    let log = scratch.path().join("log");
    let release = scratch.path().join("release");
    let script = format!(
        "trap 'until [ -e {release} ]; do sleep 0.1; done; echo end >>{log}; exit' TERM; echo start >>{log}; \
         while :; do sleep 0.1; done",
        release = release.display(),
        log = log.display()
    );
    let [old, new] = [41, 42].map(|number| {
        let mut alloc = harness.alloc(number, &script, 1);
        change(&mut alloc, |job| {
            job.kind = model::JobKind::Batch;
            job.groups[0].tasks[0].kill_timeout = Duration::from_secs(30);
        });
        alloc
    });
    let lines = || std::fs::read_to_string(&log).unwrap_or_default();
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&old));
    agent.block_on(wait_for_async("the first start", Limit::secs(30), async || lines() == "start\n"));

    // As after a restore, the servers know only the new allocation. The next agent has to keep it waiting, too.
    agent.push(2, std::slice::from_ref(&new));
    agent.wait_one(&new, "the reason", |update| kinds(update, "server").contains(&"Blocked".to_owned()));
    drop(agent);
    let agent = harness.agent();
    agent.push(3, std::slice::from_ref(&new));
    std::fs::write(&release, "").unwrap();
    agent.block_on(wait_for_async("the second start", Limit::secs(30), async || lines().lines().count() == 3));
    assert_eq!(lines(), "start\nend\nstart\n");
}

#[test]
#[ignore = "needs root"]
fn stop_on_client_after_stops_a_disconnected_group() {
    let harness = &Harness::new();
    let mut careful = harness.alloc(17, "exec sleep 600", 1);
    let steady = harness.alloc(18, "exec sleep 600", 2);
    change(&mut careful, |job| job.groups[0].disconnect.stop_on_client_after = Some(Duration::from_secs(1)));
    let agent = harness.agent();
    agent.allocs.set_contact(agent_allocs::ServerContact::Connected);
    agent.push(1, &[careful.clone(), steady.clone()]);
    for alloc in [&careful, &steady] {
        agent.wait_one(alloc, "running", |update| update.client == ClientStatus::Running);
    }
    agent.sleep(Duration::from_millis(2500));
    agent.wait_one(&careful, "still running", |update| update.client == ClientStatus::Running);
    agent.allocs.set_contact(agent_allocs::ServerContact::Lost);
    let finished = agent.wait_one(&careful, "the end", |update| update.client.is_terminal());
    assert!(finished.client_description.contains("stop_on_client_after"), "{finished:#?}");
    agent.wait_one(&steady, "still running", |update| update.client == ClientStatus::Running);
}

#[test]
#[ignore = "needs root"]
fn exceeding_the_disk_limit_fails_the_allocation() {
    let harness = &Harness::new();
    let write = |mb: u32| format!("head -c {mb}M /dev/zero > $NOMAD_ALLOC_DIR/data/f; exec sleep 600");
    let mut greedy = harness.alloc(19, &write(40), 1);
    let mut modest = harness.alloc(20, &write(10), 2);
    for alloc in [&mut greedy, &mut modest] {
        change(alloc, |job| job.groups[0].disk_mb = 20);
    }
    let agent = harness.agent();
    agent.push(1, &[greedy.clone(), modest.clone()]);
    let finished = agent.wait_one(&greedy, "the end", |update| update.client.is_terminal());
    assert_eq!(finished.client, ClientStatus::Failed);
    assert!(
        finished.client_description.contains("limit of 20 MB")
            && kinds(&finished, "server").contains(&"Disk Resources Exceeded".to_owned()),
        "{finished:#?}"
    );
    agent.wait_one(&modest, "still running", |update| update.client == ClientStatus::Running && restarts(update) == 0);
}

impl TestAgent {
    fn wait_traced(&self, harness: &Harness, alloc: &Allocation, word: &str) {
        self.block_on(wait_for_async(&format!("{word} in the trace"), Limit::secs(10), async || {
            let trace = shared(harness, alloc);
            if trace.lines().any(|line| line == word) { Ok(()) } else { Err(trace) }
        }));
    }
}
