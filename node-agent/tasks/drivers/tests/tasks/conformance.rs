//! Tests that every driver must pass.

use crate::common::{Bench, each_driver, runs, supervisors, task};
use cgroups::Cgroup;
use drivers::{
    CpuQuota, Driver, ExecInput, ExecOutput, ExecRequest, HandleError, Phase, ProcessOutcome, StartError, TaskHandle,
    TaskSpec,
};
use model::{ConfigValue, Task, TaskDriver};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use wait::{Limit, wait_for_async};

each_driver!(a_healthy_machine_offers_the_driver, _bench, driver, {
    let status = driver.fingerprint();
    assert!(status.detected && status.healthy, "{status:?}");
});

each_driver!(exit_codes_come_through, bench, driver, {
    for code in [0, 1, 42, 255] {
        let task = bench.start(&bench.script(driver, &format!("exit {code}"))).await;
        let status = task.wait().await.expect("waits");
        assert_eq!((status.outcome, status.oom_killed), (ProcessOutcome::Exited(code), false));
        assert!(status.finished_at_ns >= status.started_at_ns && status.started_at_ns > 0);
        bench.assert_clean(&task.status().await.expect("status"));
        let control = task.control().to_owned();
        task.forget().await.expect("forgets");
        assert!(!control.exists());
    }
});

each_driver!(a_signal_that_kills_is_told_from_an_exit_code, bench, driver, {
    // In a container, the kernel protects the first process from signals that it sends itself, and a JVM
    // handles the signal in its own way.
    let by_itself = matches!(driver.name(), "exec" | "raw_exec");
    let script = if by_itself { "kill -SEGV $$" } else { "sleep 600" };
    let task = bench.start(&bench.script(driver, script)).await;
    if !by_itself {
        task.signal("SIGKILL").await.expect("signals");
    }
    let expect = if by_itself { 11 } else { 9 };
    assert_eq!(task.wait().await.expect("waits").outcome, ProcessOutcome::Signaled(expect));
});

each_driver!(output_and_environment_are_the_tasks, bench, driver, {
    let script = "echo \"$GREETING $NOMAD_PORT_http $NOMAD_META_COLOUR $NOMAD_ALLOC_INDEX\"; \
                  echo problem >&2; touch $NOMAD_TASK_DIR/a $NOMAD_ALLOC_DIR/data/b $NOMAD_SECRETS_DIR/c; \
                  test -z \"$CARGO\" && cat && pwd";
    let output = bench.output(driver, script).await;
    let own = bench.root().join("t").display().to_string();
    let pwd = if driver.name() == "raw_exec" { own } else { "/".to_owned() };
    assert_eq!(output, format!("hi from n1 8080 red 0\n{pwd}\n"));
    assert_eq!(bench.log("stderr", 0), "problem\n");
    assert!(bench.dirs().local.join("a").exists() && bench.dirs().alloc.join("data/b").exists());
});

each_driver!(arguments_directory_and_user_are_those_asked_for_and_users_have_no_rights, bench, driver, {
    let args = [
        "-c",
        "id -u; pwd; grep CapEff /proc/self/status; printf '<%s>' \"$@\"",
        "sh",
        "a  b",
        "",
        "$HOME",
        "it's \"ü\"",
        "*",
    ];
    let mut config = bench.driver_config(driver, "/bin/sh", &args);
    match &mut config {
        TaskDriver::Exec(config) | TaskDriver::RawExec(config) => config.work_dir = Some("/tmp".into()),
        TaskDriver::Plugin(plugin) => drop(plugin.config.insert("work_dir".into(), ConfigValue::Text("/tmp".into()))),
    }
    let wanted = Task { user: Some("daemon".into()), ..task(config) };
    let task = bench.start(&bench.prepare(driver, wanted).expect("prepares")).await;
    assert!(task.wait().await.expect("waits").success(), "{}", bench.log("stderr", 0));
    assert_eq!(bench.log("stdout", 0), "1\n/tmp\nCapEff:\t0000000000000000\n<a  b><><$HOME><it's \"ü\"><*>");
});

/// Tasks whose program is missing or not executable, with its name and a word that the error must
/// contain.
fn impossible(bench: &Bench, driver: &dyn Driver) -> Vec<(TaskSpec, &'static str, &'static str)> {
    if driver.name() == "java" {
        let spec = bench.prepare(driver, task(crate::java::jar("local/none.jar"))).expect("prepares");
        return vec![(spec, "local/none.jar", "not found")];
    }
    let cases = [("/usr/nothing/here", "not found"), ("nothing-of-this-name", "PATH"), ("/etc/passwd", "mode")];
    cases.map(|(command, hint)| (bench.spec(driver, command, &[]), command, hint)).into()
}

each_driver!(a_command_that_cannot_run_is_an_error_at_start, bench, driver, {
    for (spec, command, hint) in impossible(&bench, driver) {
        let error = bench.launcher().start(&spec).await.expect_err("must not start");
        let text = error.to_string();
        assert!(matches!(error, StartError::NotStarted(_)), "{error:?}");
        assert!(text.contains(command) && text.contains(hint), "{text}");
        assert!(!bench.dirs().control.exists(), "the control directory is left");
    }
    let mut spec = bench.script(driver, "true");
    spec.user = Some("no-such-user".into());
    let error = bench.launcher().start(&spec).await.expect_err("must not start").to_string();
    assert!(error.contains("no-such-user") && error.contains("/etc/passwd"), "{error}");
});

each_driver!(a_missing_network_namespace_is_named, bench, driver, {
    let mut spec = bench.script(driver, "true");
    spec.netns = Some("/run/netns/meshctl-none".into());
    let error = bench.launcher().start(&spec).await.expect_err("must not start").to_string();
    assert!(error.contains("/run/netns/meshctl-none"), "{error}");
});

each_driver!(signals_reach_the_task, bench, driver, {
    let script = "trap 'echo got hup' HUP; trap 'echo got term; exit 3' TERM; echo ready; while :; do sleep 0.02; done";
    let task = bench.start(&bench.script(driver, script)).await;
    bench.saw("ready").await;
    task.signal("SIGHUP").await.expect("signals");
    bench.saw("got hup").await;
    assert!(matches!(task.signal("SIGNONE").await, Err(HandleError::Refused(_))));
    let status = task.kill("SIGTERM", Duration::from_secs(5)).await.expect("kills");
    assert_eq!(status.outcome, ProcessOutcome::Exited(3));
    assert!(matches!(task.signal("SIGHUP").await, Err(HandleError::Refused(_) | HandleError::Ended(_))));
});

each_driver!(a_task_that_ignores_its_signal_is_killed_after_the_timeout, bench, driver, {
    let task = bench.start(&bench.script(driver, "trap '' INT TERM; echo ready; while :; do sleep 0.02; done")).await;
    bench.saw("ready").await;
    let begun = Instant::now();
    let status = task.kill("SIGINT", Duration::from_millis(300)).await.expect("kills");
    assert_eq!(status.outcome, ProcessOutcome::Signaled(9));
    let took = begun.elapsed();
    assert!(took >= Duration::from_millis(300) && took < Duration::from_secs(30), "{took:?}");
    bench.assert_clean(&task.status().await.expect("status"));
});

each_driver!(children_do_not_outlive_the_task, bench, driver, {
    let sleep = format!("86400.{}", bench.digits());
    let script = format!("setsid sleep {sleep} & (setsid sleep {sleep} &); echo ready; exit 5");
    let task = bench.start(&bench.script(driver, &script)).await;
    assert_eq!(task.wait().await.expect("waits").outcome, ProcessOutcome::Exited(5));
    assert!(!runs(&sleep), "a child is left");
});

each_driver!(logs_rotate_by_size_and_count, bench, driver, {
    let mut spec = bench.script(driver, "i=0; while [ $i -lt 1000 ]; do echo 0123456789012345678; i=$((i+1)); done");
    spec.logs = drivers::LogLimits { files_max: 2, file_bytes_max: 6_000 };
    let task = bench.start(&spec).await;
    task.wait().await.expect("waits");
    let sizes: Vec<_> = (0..5).map(|index| bench.log("stdout", index).len()).collect();
    // A file ends at a line boundary shortly before its limit.
    assert_eq!(sizes, [0, 0, 5_640, 3_080, 0]);
});

each_driver!(output_need_not_be_kept, bench, driver, {
    let mut spec = bench.script(driver, "echo gone && echo gone >&2 && exit 3");
    spec.logs.files_max = 0;
    let task = bench.start(&spec).await;
    assert_eq!(task.wait().await.expect("waits").outcome, ProcessOutcome::Exited(3), "it can write all the same");
    assert_eq!(std::fs::read_dir(&bench.dirs().logs).expect("reads").count(), 0);
});

each_driver!(a_task_never_runs_twice, bench, driver, {
    let spec = bench.script(driver, "echo run; sleep 600");
    let task = bench.start(&spec).await;
    bench.saw("run").await;
    assert!(matches!(bench.launcher().start(&spec).await, Err(StartError::Occupied(_))));
    let second = std::process::Command::new(env!("CARGO_BIN_EXE_meshctl-task"))
        .arg("supervise")
        .arg(task.control())
        .output()
        .expect("runs");
    assert!(!second.status.success() && String::from_utf8_lossy(&second.stderr).contains("another supervisor"));
    assert!(matches!(task.clone().forget().await, Err(HandleError::Refused(_))), "a running task is not forgotten");
    task.kill("SIGKILL", Duration::ZERO).await.expect("kills");
    assert_eq!(bench.log("stdout", 0), "run\n");
});

each_driver!(a_restart_appends_to_the_logs, bench, driver, {
    for _ in 0..2 {
        bench.output(driver, "echo once").await;
    }
    assert_eq!(bench.log("stdout", 0), "once\nonce\n");
});

/// Threads and memory in bytes that the driver itself needs.
fn basis(driver: &dyn Driver) -> (u64, u64) {
    if driver.name() == "java" { (30, 80 << 20) } else { (0, 0) }
}

each_driver!(a_fork_bomb_is_bounded, bench, driver, {
    let mut spec = bench.script(driver, "f() { f & f & }; (f) 2>/dev/null & exec sleep 600");
    spec.limits.pids_max = 30 + basis(driver).0;
    let task = bench.start(&spec).await;
    let cgroup = task.status().await.expect("status").cgroup;
    let dir = cgroup.v1.get("pids").or(cgroup.v2.as_ref()).expect("a pids cgroup");
    let read = |file: &str| std::fs::read_to_string(dir.join(file)).expect("reads");
    wait_for_async("the process limit to be hit", Limit::secs(20).every_ms(20), async || {
        if read("pids.events").contains("max 0") { Err(read("pids.current")) } else { Ok(()) }
    })
    .await;
    assert!(read("pids.current").trim().parse::<u64>().expect("a number") <= spec.limits.pids_max);
    let status = task.kill("SIGKILL", Duration::ZERO).await.expect("kills");
    assert_eq!(status.outcome, ProcessOutcome::Signaled(9));
    bench.assert_clean(&task.status().await.expect("status"));
});

each_driver!(too_much_memory_is_reported_as_such, bench, driver, {
    let mut spec = bench.script(driver, "exec tail /dev/zero");
    spec.limits.memory_bytes = (16 << 20) + basis(driver).1;
    let task = bench.start(&spec).await;
    let status = task.wait().await.expect("waits");
    assert_eq!((status.outcome.clone(), status.oom_killed), (ProcessOutcome::Signaled(9), true), "{status}");
    assert!(status.to_string().contains("memory limit"), "{status}");
});

each_driver!(the_supervisor_leaves_after_the_end, bench, driver, {
    let task = bench.start(&bench.script(driver, "exit 7")).await;
    task.wait().await.expect("waits");
    wait_for_async("the supervisor to exit", Limit::secs(8).every_ms(50), async || {
        supervisors(task.control()).is_empty()
    })
    .await;
    assert_eq!(task.wait().await.expect("from disk").outcome, ProcessOutcome::Exited(7));
    assert!(matches!(task.status().await.expect("from disk").phase, Phase::Exited(_)));
    task.forget().await.expect("forgets");
});

/// Runs a command in a task until it ends.
async fn exec(task: &TaskHandle, wanted: ExecRequest, inputs: Vec<ExecInput>) -> (String, String, i32) {
    let (mut sender, mut receiver) = task.exec(&wanted).await.expect("enters").split();
    for input in inputs {
        sender.send(input).await.expect("sends");
    }
    let mut out = Vec::new();
    let mut err = Vec::new();
    loop {
        match receiver.next().await.expect("an end") {
            ExecOutput::Stdout(bytes) => out.extend(bytes),
            ExecOutput::Stderr(bytes) => err.extend(bytes),
            ExecOutput::Exited(code) => {
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                return (text(&out), text(&err), code);
            }
        }
    }
}

fn shell(script: &str) -> ExecRequest {
    let argv = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
    ExecRequest { argv, env: [("EXTRA".to_owned(), "more".to_owned())].into(), ..ExecRequest::default() }
}

each_driver!(a_further_command_runs_inside_the_task, bench, driver, {
    let task =
        bench.start(&bench.script(driver, "echo mark > $NOMAD_ALLOC_DIR/data/mark; echo ready; exec sleep 600")).await;
    bench.saw("ready").await;
    let script = "cat $NOMAD_ALLOC_DIR/data/mark; echo \"$GREETING $EXTRA\"; read line; echo \"got $line\"; cat; echo oops >&2; exit 9";
    let inputs = vec![ExecInput::Stdin(b"one\ntwo\n".to_vec()), ExecInput::CloseStdin];
    let (out, err, code) = exec(&task, shell(script), inputs).await;
    assert_eq!((out.as_str(), err.as_str(), code), ("mark\nhi from n1 more\ngot one\ntwo\n", "oops\n", 9));
    let inside = exec(&task, shell("for n in pid mnt uts; do readlink /proc/self/ns/$n; done"), Vec::new()).await.0;
    let pid = match task.status().await.expect("status").phase {
        Phase::Running { pid, .. } => pid,
        Phase::Starting | Phase::Exited(_) => 0,
    };
    assert!(pid > 0, "not running");
    for name in ["pid", "mnt", "uts"] {
        let own = std::fs::read_link(format!("/proc/{pid}/ns/{name}")).expect("reads");
        assert!(inside.contains(own.to_str().expect("utf-8")), "{name}: {inside}");
    }
    let absent = ExecRequest { argv: vec!["/no/such".into()], ..ExecRequest::default() };
    let (_, _, code) = exec(&task, absent, Vec::new()).await;
    assert!((126..=127).contains(&code), "{code}");
    task.kill("SIGKILL", Duration::ZERO).await.expect("kills");
    assert!(task.exec(&shell("true")).await.is_err());
    bench.assert_clean(&task.status().await.expect("status"));
});

each_driver!(a_terminal_can_be_had_resized_and_hung_up, bench, driver, {
    let sleep = format!("86403.{}", bench.digits());
    let task = bench.start(&bench.script(driver, "exec sleep 600")).await;
    let wanted = ExecRequest { tty: true, ..shell(&format!("read go; test -t 0 && stty size; exec sleep {sleep}")) };
    let (mut sender, mut receiver) = task.exec(&wanted).await.expect("enters").split();
    sender.send(ExecInput::Resize { width: 132, height: 43 }).await.expect("sends");
    sender.send(ExecInput::Stdin(b"\n".to_vec())).await.expect("sends");
    let mut seen = String::new();
    while !seen.contains("43 132") {
        let output = receiver.next().await;
        let Some(ExecOutput::Stdout(bytes)) = &output else {
            assert_eq!(output, None, "after {seen:?}");
            break;
        };
        seen.push_str(&String::from_utf8_lossy(bytes));
    }
    assert!(seen.contains("43 132"), "{seen:?}");
    let deadline = Instant::now() + Duration::from_secs(10);
    wait_for_async("the command to start", Limit::until(deadline), async || runs(&format!("sleep\0{sleep}"))).await;
    drop((sender, receiver));
    wait_for_async("the command to end with its client", Limit::until(deadline), async || {
        !runs(&format!("sleep\0{sleep}"))
    })
    .await;
    task.kill("SIGKILL", Duration::ZERO).await.expect("kills");
});

each_driver!(much_goes_both_ways_and_whoever_hangs_up_ends_what_still_prints, bench, driver, {
    let task = bench.start(&bench.script(driver, "exec sleep 600")).await;
    let (mut sender, mut receiver) = task.exec(&shell("exec cat")).await.expect("enters").split();
    // More than all buffers together can hold.
    let sending = tokio::spawn(async move {
        for _ in 0..64 {
            sender.send(ExecInput::Stdin(vec![b'x'; 64 << 10])).await.expect("sends");
        }
        sender.send(ExecInput::CloseStdin).await.expect("sends");
        sender
    });
    let mut bytes = 0;
    let end = loop {
        match receiver.next().await {
            Some(ExecOutput::Stdout(part)) => bytes += part.len(),
            other => break other,
        }
    };
    assert_eq!((bytes, end), (4 << 20, Some(ExecOutput::Exited(0))));
    drop(sending.await.expect("sends all"));
    let word = format!("86404.{}", bench.digits());
    let (sender, mut receiver) = task.exec(&shell(&format!("yes {word}; true"))).await.expect("enters").split();
    assert!(matches!(receiver.next().await, Some(ExecOutput::Stdout(_))));
    drop((sender, receiver));
    wait_for_async("the command to end with its client", Limit::secs(10), async || !runs(&word)).await;
    task.kill("SIGKILL", Duration::ZERO).await.expect("kills");
});

each_driver!(a_terminal_has_a_name_and_controls_jobs, bench, driver, {
    let task = bench.start(&bench.script(driver, "exec sleep 600")).await;
    let script = "test -c $(readlink /proc/self/fd/0) && echo named; (echo x > /dev/tty) 2>/dev/null && echo controlled; \
                  set -m; sleep 0.1 & fg; echo back";
    let (out, _, code) = exec(&task, ExecRequest { tty: true, ..shell(script) }, Vec::new()).await;
    let lines: Vec<&str> = out.lines().map(str::trim_end).collect();
    assert!(["named", "controlled", "back"].iter().all(|word| lines.contains(word)), "{out}");
    assert!(!out.contains("turned off") && code == 0, "{code}: {out}");
    task.kill("SIGKILL", Duration::ZERO).await.expect("kills");
});

each_driver!(a_running_task_can_be_given_more_memory_and_less, bench, driver, {
    let mut spec = bench
        .script(driver, "echo ready; while ! test -e $NOMAD_TASK_DIR/go; do sleep 0.02; done; exec tail /dev/zero");
    let task = bench.start(&spec).await;
    bench.saw("ready").await;
    let cgroup = task.status().await.expect("status").cgroup;
    let limit = || {
        let v1 = cgroup.v1.get("memory").map(|dir| dir.join("memory.limit_in_bytes"));
        let file = v1.or_else(|| cgroup.v2.as_ref().map(|dir| dir.join("memory.max"))).expect("a memory cgroup");
        std::fs::read_to_string(file).expect("reads").trim().parse::<u64>().expect("a number")
    };
    for megabytes in [256, 24 + (basis(driver).1 >> 20)] {
        spec.limits.memory_bytes = megabytes << 20;
        assert!(task.resize(&spec.limits).await.expect("resizes"));
        assert!(!task.resize(&spec.limits).await.expect("has it already"));
        assert_eq!(limit(), megabytes << 20);
    }
    std::fs::write(bench.dirs().local.join("go"), "").expect("writes");
    assert!(task.wait().await.expect("waits").oom_killed, "the new limit bites");
});

each_driver!(allocations_share_a_core_as_their_tasks_ask, bench, driver, {
    let mut other = Bench::new();
    other.node = bench.node.clone();
    let mut tasks = Vec::new();
    for (bench, cpu_mhz) in [(&bench, 100), (&other, 1_000)] {
        let mut spec = bench.script(driver, "while :; do :; done");
        (spec.limits.cpu_mhz, spec.limits.cpuset) = (cpu_mhz, Some("0".to_owned()));
        tasks.push(bench.start(&spec).await);
    }
    let mut groups = Vec::new();
    for task in &tasks {
        groups.push(task.status().await.expect("status").cgroup);
    }
    // The first task had the core to itself until the second one started.
    let before: Vec<u64> = groups.iter().map(cpu_ns).collect();
    let used = wait_for_async("the tasks to use a second of CPU time", Limit::secs(60).every_ms(20), async || {
        let used: Vec<u64> = groups.iter().zip(&before).map(|(group, before)| cpu_ns(group) - before).collect();
        if used.iter().sum::<u64>() >= 1_000_000_000 { Ok(used) } else { Err(format!("{used:?}")) }
    })
    .await;
    assert!(used[1] > 4 * used[0], "one may have ten times as much as the other: {used:?}");
    for task in tasks {
        task.kill("SIGKILL", Duration::ZERO).await.expect("kills");
        task.forget().await.expect("forgets");
    }
});

each_driver!(what_a_task_uses_is_told_by_its_cgroup, bench, driver, {
    let task = bench.start(&bench.script(driver, "x=$(seq 1 100000); echo ready; while :; do :; done")).await;
    bench.saw("ready").await;
    let cgroup = task.status().await.expect("status").cgroup;
    let number = |controller: &str, v1: &str, v2: &str| {
        let file = cgroup.v1.get(controller).map(|dir| dir.join(v1));
        let file = file.or_else(|| cgroup.v2.as_ref().map(|dir| dir.join(v2))).expect("a cgroup");
        std::fs::read_to_string(file).expect("reads").trim().parse::<u64>().expect("a number")
    };
    // The list of numbers in the shell takes more than half a megabyte.
    assert!(number("memory", "memory.usage_in_bytes", "memory.current") > 500_000);
    assert!(number("pids", "pids.current", "pids.current") >= 1);
    let before = cpu_ns(&cgroup);
    wait_for_async("the task to use CPU time", Limit::secs(10), async || cpu_ns(&cgroup) >= before + 20_000_000).await;
    task.kill("SIGKILL", Duration::ZERO).await.expect("kills");
});

fn cpu_ns(cgroup: &Cgroup) -> u64 {
    let read = |file: PathBuf| std::fs::read_to_string(file).unwrap_or_default();
    match (cgroup.v1.get("cpuacct"), &cgroup.v2) {
        (Some(dir), _) => read(dir.join("cpuacct.usage")).trim().parse().unwrap_or(0),
        (None, Some(dir)) => {
            let text = read(dir.join("cpu.stat"));
            let micros = text.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse::<u64>().ok());
            micros.unwrap_or(0) * 1000
        }
        (None, None) => 0,
    }
}

each_driver!(a_ceiling_of_cpu_holds_on_an_idle_machine, bench, driver, {
    let mut spec = bench.script(driver, "while :; do :; done");
    spec.limits.cpu_quota = Some(CpuQuota { us: 20_000, period_us: 100_000 });
    let task = bench.start(&spec).await;
    let cgroup = task.status().await.expect("status").cgroup;
    let dir = cgroup.v1.get("cpu").or(cgroup.v2.as_ref()).expect("a cpu cgroup").join("cpu.stat");
    let throttled = || {
        let text = std::fs::read_to_string(&dir).unwrap_or_default();
        text.lines().find_map(|line| line.strip_prefix("nr_throttled ")?.parse::<u64>().ok()).unwrap_or(0)
    };
    wait_for_async("the task to be throttled", Limit::secs(10).every_ms(20), async || throttled() >= 3).await;
    task.kill("SIGKILL", Duration::ZERO).await.expect("kills");
});
