//! Tests `raw_exec` for agents that cannot create cgroups: a task's processes are found by its session.

use crate::common::{Bench, runs, supervisors};
use drivers::{ProcessOutcome, RawExec, RawExecWithoutCgroup, TaskHandle};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::Duration;

const DRIVER: RawExecWithoutCgroup = RawExecWithoutCgroup(RawExec { enabled: true });

/// A task that ignores SIGTERM, with an orphan and a child in another session. The text is in all of their commands.
async fn start_family(bench: &Bench) -> (TaskHandle, String) {
    let sleep = format!("86402.{}", bench.digits());
    let script = format!("trap '' TERM; (sleep {sleep} &); setsid sh -c 'echo ready; sleep {sleep}' & wait");
    let task = bench.start(&bench.script(&DRIVER, &script)).await;
    bench.saw("ready").await;
    (task, sleep)
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_kill_reaches_all_processes() {
    let bench = Bench::new();
    let (task, sleep) = start_family(&bench).await;
    let state = task.status().await.expect("status");
    assert!(state.cgroup.is_empty() && state.session.expect("a session").processes().len() >= 3);
    let status = task.kill("SIGTERM", Duration::ZERO).await.expect("kills");
    assert_eq!((status.outcome, runs(&sleep)), (ProcessOutcome::Signaled(9), false));
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_killed_supervisor_leaves_nothing_running() {
    let bench = Bench::new();
    let (task, sleep) = start_family(&bench).await;
    supervisors(task.control()).into_iter().for_each(|pid| kill(Pid::from_raw(pid), Signal::SIGKILL).expect("kills"));
    let status = task.wait().await.expect("settles");
    assert!(matches!(status.outcome, ProcessOutcome::Lost(_)) && !runs(&sleep), "{status}");
}
