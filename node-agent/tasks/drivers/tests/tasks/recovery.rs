//! Tests the death of the agent and of supervisors: nothing is lost unnecessarily, and nothing is left
//! behind.

use crate::common::{Bench, each_driver, processes_drivers, runs, supervisors};
use cgroups::{Cgroup, Hierarchies};
use drivers::{Launcher, Limits, Phase, ProcessOutcome, RawExec, TaskHandle};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// The driver for tests that do not depend on it.
const RAW: RawExec = RawExec { enabled: true };

each_driver!(a_new_agent_adopts_what_an_old_one_started, bench, driver, {
    let mut spec = bench.script(
        driver,
        "trap 'echo bye; exit 4' TERM; echo a; read x < $NOMAD_TASK_DIR/go; echo b; while :; do sleep 0.02; done",
    );
    spec.user = Some("root".into());
    std::fs::create_dir_all(&spec.dirs.local).expect("makes");
    nix::unistd::mkfifo(&spec.dirs.local.join("go"), nix::sys::stat::Mode::S_IRWXU).expect("fifo");
    let control = spec.dirs.control.clone();
    // The first agent is a separate runtime, which ends with all its tasks and connections.
    let first = tokio::task::spawn_blocking({
        let launcher = bench.launcher();
        let spec = spec.clone();
        move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
            runtime.block_on(async { launcher.start(&spec).await.map(drop).expect("starts") });
        }
    });
    first.await.expect("first agent");
    bench.saw("a").await;
    std::fs::write(bench.dirs().local.join("go"), "\n").expect("writes");
    bench.saw("b").await;
    let task = TaskHandle::adopt(&control).await.expect("adopts").expect("a task");
    assert!(matches!(task.status().await.expect("status").phase, Phase::Running { .. }));
    assert_eq!(task.spec().expect("reads"), Some(spec));
    let status = task.kill("SIGTERM", Duration::from_secs(5)).await.expect("kills");
    assert_eq!((status.outcome, bench.log("stdout", 0).as_str()), (ProcessOutcome::Exited(4), "a\nb\nbye\n"));
});

#[tokio::test]
#[ignore = "needs root"]
async fn an_empty_directory_has_nothing_to_adopt() {
    let dir = tempfile::tempdir().expect("dir");
    assert!(TaskHandle::adopt(dir.path()).await.expect("looks").is_none());
    assert!(TaskHandle::adopt(&dir.path().join("none")).await.expect("looks").is_none());
}

#[tokio::test]
#[ignore = "needs root"]
async fn corrupt_spec_without_a_state_does_not_block_a_new_task() {
    let bench = Bench::new();
    let control = bench.dirs().control;
    std::fs::create_dir_all(&control).expect("makes");
    std::fs::write(control.join("spec.json"), "{\"format\": 1, \"no").expect("writes");
    assert!(TaskHandle::adopt(&control).await.expect("looks").is_none());
    let task = bench.start(&bench.script(&RAW, "exit 3")).await;
    assert_eq!(task.wait().await.expect("waits").outcome, ProcessOutcome::Exited(3));
    std::fs::write(control.join("spec.json"), "").expect("writes");
    let task = TaskHandle::adopt(&control).await.expect("adopts by its state").expect("a task");
    assert_eq!(task.wait().await.expect("waits").outcome, ProcessOutcome::Exited(3));
    task.forget().await.expect("forgets");
    assert!(!control.exists());
}

each_driver!(a_killed_supervisor_leaves_nothing_running, bench, driver, {
    let sleep = format!("86401.{}", bench.digits());
    let task = bench.start(&bench.script(driver, &format!("setsid sleep {sleep} & echo ready; sleep {sleep}"))).await;
    bench.saw("ready").await;
    let waiting = tokio::spawn({
        let task = task.clone();
        async move { task.wait().await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    for pid in supervisors(task.control()) {
        kill(Pid::from_raw(pid), Signal::SIGKILL).expect("kills");
    }
    let status = waiting.await.expect("joins").expect("settles");
    assert!(matches!(status.outcome, ProcessOutcome::Lost(_)), "{status}");
    assert!(!runs(&sleep), "something of the task is left");
    let task = match driver.name() {
        "exec" => task,
        _ => TaskHandle::adopt(task.control()).await.expect("adopts").expect("is kept"),
    };
    assert_eq!(task.wait().await.expect("from disk"), status);
    bench.assert_clean(&task.status().await.expect("from disk"));
    task.forget().await.expect("forgets");
});

each_driver!(a_shutdown_that_signals_everybody_leaves_a_task_its_time, bench, driver, {
    let task = bench.start(&bench.script(driver, "trap 'exit 4' TERM; echo ready; while :; do sleep 0.02; done")).await;
    bench.saw("ready").await;
    for pid in supervisors(task.control()) {
        kill(Pid::from_raw(pid), Signal::SIGTERM).expect("signals");
    }
    task.signal("SIGTERM").await.expect("its supervisor is there");
    let status = task.wait().await.expect("ends");
    assert_eq!((status.outcome, status.interrupted), (ProcessOutcome::Exited(4), true));
});

#[tokio::test]
#[ignore = "needs root"]
async fn an_agent_that_comes_back_after_the_supervisor_died_clears_up() {
    let bench = Bench::new();
    let sleep = format!("86402.{}", std::process::id());
    let task = bench.start(&bench.script(&RAW, &format!("echo ready; sleep {sleep}"))).await;
    bench.saw("ready").await;
    let control = task.control().to_owned();
    drop(task);
    for pid in supervisors(&control) {
        kill(Pid::from_raw(pid), Signal::SIGKILL).expect("kills");
    }
    assert!(runs(&sleep), "raw_exec's processes outlive their supervisor");
    let task = TaskHandle::adopt(&control).await.expect("adopts").expect("is kept");
    assert!(!runs(&sleep));
    assert!(matches!(task.wait().await.expect("from disk").outcome, ProcessOutcome::Lost(_)));
}

/// With `nohup`, in the background of a shell, or by a systemd unit with protection from the OOM
/// killer.
#[tokio::test]
#[ignore = "needs root"]
async fn tasks_inherit_no_files_or_signal_settings_from_the_agent() {
    for driver in processes_drivers() {
        let bench = Bench::new();
        let agent = bench.dir.path().join("agent");
        let program = env!("CARGO_BIN_EXE_meshctl-task");
        let text = format!(
            "#!/bin/bash\ntrap '' HUP INT QUIT TERM CHLD\necho -500 > /proc/self/oom_score_adj\nexec -a meshctl {program} \"$@\"\n"
        );
        // Written by a separate process. Otherwise a process forked meanwhile could keep the file open for
        // writing, which prevents its execution.
        let write = format!("cat > {0} <<'END'\n{text}END\nchmod +x {0}", agent.display());
        assert!(Command::new("sh").args(["-c", &write]).status().expect("runs").success());
        let spec = bench.script(&*driver, "grep SigIgn /proc/self/status | cut -f2; cat /proc/self/oom_score_adj");
        let task = Launcher::new(agent).start(&spec).await.expect("starts");
        assert!(task.wait().await.expect("waits").success());
        let output = bench.log("stdout", 0);
        let (ignored, score) = output.trim().split_once('\n').expect("two lines");
        // The C library does not allow changing signals 32 and 33.
        let ignored = u64::from_str_radix(ignored, 16).expect("a number") & !(0b11 << 31);
        assert_eq!((ignored, score), (0, "0"), "{}", driver.name());
    }
}

/// As on machines without version 2, or with a kernel that lacks `cgroup.kill`. The kill arrives while
/// the shell is in only some of the hierarchies.
#[test]
#[ignore = "needs root, v1-freezer"]
fn the_freezer_kills_what_keeps_forking() {
    let bench = Bench::new();
    let found = Hierarchies::detect().expect("detects");
    assert!(found.v1.contains_key("freezer"), "this machine has no freezer of cgroup version 1");
    let on = Hierarchies { v2: None, ..found };
    let path: PathBuf = ["meshctl", &bench.node.id.short(), "freeze.t"].iter().collect();
    let cgroup = Cgroup::claim(&on, &path).expect("claims");
    cgroup
        .create(&on, &path, &Limits { cpu_mhz: 100, memory_bytes: 32 << 20, pids_max: 300, ..Limits::default() })
        .expect("creates");
    let enter: String =
        cgroup.v1.values().map(|dir| format!("echo 0 > {}/cgroup.procs; sleep 0.05; ", dir.display())).collect();
    let script = format!("{enter} while :; do sleep 30 & sleep 0.02; done");
    let mut child = Command::new("sh").args(["-c", &script]).stderr(std::process::Stdio::null()).spawn().expect("runs");
    let busy = (0..1_000).any(|_| {
        std::thread::sleep(Duration::from_millis(5));
        Cgroup::claim(&on, &path).is_err()
    });
    assert!(busy, "a busy cgroup is not claimed");
    cgroup.kill_all().expect("kills");
    child.wait().expect("waits");
    cgroup.remove().expect("removes");
    assert!(cgroup.is_gone());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_task_whose_agent_died_before_it_had_a_supervisor_never_started() {
    let bench = Bench::new();
    let spec = bench.script(&RAW, "true");
    spec.dirs.create().expect("makes");
    let control = spec.dirs.control.clone();
    std::fs::write(control.join("spec.json"), serde_json::to_vec(&spec).expect("encodes")).expect("writes");
    let task = TaskHandle::adopt(&control).await.expect("adopts").expect("a task");
    let status = task.wait().await.expect("settles");
    assert!(matches!(status.outcome, ProcessOutcome::NotStarted(_)), "{status}");
    task.forget().await.expect("forgets");
    assert!(!control.exists());
}

#[tokio::test]
#[ignore = "needs root"]
async fn secrets_in_the_environment_are_only_in_the_copy_in_memory() {
    let bench = Bench::new();
    let mut spec = bench.script(&RAW, "echo $PASSWORD");
    spec.env.insert("PASSWORD".to_owned(), "swordfish".to_owned());
    let copy = spec.dirs.secrets.join("copy");
    spec.secret_copy = Some(copy.clone());
    let task = bench.start(&spec).await;
    task.wait().await.expect("waits");
    assert_eq!(bench.log("stdout", 0), "swordfish\n");
    assert!(!std::fs::read_to_string(spec.dirs.control.join("spec.json")).expect("reads").contains("swordfish"));
    assert_eq!(task.spec().expect("reads").as_ref(), Some(&spec));

    // As after a reboot.
    std::fs::remove_file(copy).expect("removes");
    assert!(task.spec().expect("reads").expect("a description").env.is_empty());
}
