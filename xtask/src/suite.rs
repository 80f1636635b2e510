//! Runs all tests of the workspace. Most of them wait for processes, the kernel or timeouts, so several test programs
//! run at a time, each as soon as it is built, and the compiler gets the CPU time that they leave. Cargo would build
//! all, run one after the other, and look for documentation tests, of which there are none (`cargo xtask tidy` sees to
//! that).

use crate::build::{cargo, idle_cargo, root};
use anyhow::{Context, Result, bail, ensure};
use parking_lot::{Condvar, Mutex};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

/// Number of test programs that run at a time. More of them would make some wait longer than they allow.
const AT_ONCE: usize = 2;

/// Integration tests that mostly wait, the longest first. They are built before all others, and run while those
/// compile.
const WAITING: [&str; 15] = [
    "dataplane",
    "cluster",
    "alb",
    "tasks",
    "dev",
    "stress",
    "aws_groups",
    "volumes",
    "connect",
    "vault",
    "servers",
    "ingress",
    "connected_udp",
    "host_networks",
    "task_api",
];

/// Property tests get a fixed seed, so that a result can be repeated. Under `cargo test` they draw a new one.
const PROPTEST_SEED: &str = "PROPTEST_RNG_SEED";

/// A compiled test program.
#[derive(Debug, PartialEq)]
pub struct Program {
    pub path: PathBuf,
    /// The directory of its package, in which it runs.
    package: PathBuf,
    /// What cargo would say that it runs.
    pub source: PathBuf,
    is_unit_tests: bool,
}

/// Builds and runs every test. Prints what each program prints when it ends. After a failure no further one is started.
pub fn run() -> Result<()> {
    let queue = Queue::default();
    let work = || {
        while let Some(program) = queue.next() {
            queue.record(program.run());
        }
    };
    std::thread::scope(|scope| {
        (0..AT_ONCE).for_each(|_| drop(scope.spawn(work)));
        let waiting = ["--workspace"].into_iter().chain(WAITING.into_iter().flat_map(|name| ["--test", name]));
        let build = |targets: &[&str]| build_each(idle_cargo(), targets, |program| queue.push(program));
        queue.record(build(&waiting.collect::<Vec<_>>()).and_then(|()| build(&["--workspace"])));
        queue.close();
    });
    let failures = queue.state.into_inner().failures;
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Builds the test programs of these packages.
pub fn build(packages: &[&str]) -> Result<Vec<Program>> {
    let mut programs = Vec::new();
    build_each(cargo(), packages, |program| {
        programs.push(program);
        ControlFlow::Continue(())
    })?;
    Ok(programs)
}

/// Passes on each test program when it is built, until `on_built` breaks off.
fn build_each(
    mut cargo: Command,
    targets: &[&str],
    mut on_built: impl FnMut(Program) -> ControlFlow<()>,
) -> Result<()> {
    cargo.args(["test", "--locked", "--no-run", "--message-format", "json-render-diagnostics"]).args(targets);
    let mut child = cargo.stdout(Stdio::piped()).spawn().with_context(|| format!("failed to start {cargo:?}"))?;
    let mut programs = 0;
    for line in BufReader::new(child.stdout.take().context("cargo has no output")?).lines() {
        let Some(program) = Program::of(&serde_json::from_str(&line?)?) else { continue };
        programs += 1;
        if on_built(program).is_break() {
            child.kill().and_then(|()| child.wait()).context("failed to stop cargo")?;
            bail!("the remaining tests were not built");
        }
    }
    ensure!(child.wait()?.success(), "failed to build the tests");
    ensure!(programs > 0, "cargo named no test program");
    Ok(())
}

/// The programs that are built and have not been started.
#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    ready: Vec<Program>,
    /// The second build names the programs of the first again.
    seen: BTreeSet<PathBuf>,
    failures: Vec<String>,
    is_closed: bool,
}

impl Queue {
    fn push(&self, program: Program) -> ControlFlow<()> {
        let mut state = self.state.lock();
        if state.seen.insert(program.path.clone()) {
            state.ready.push(program);
            self.changed.notify_all();
        }
        if state.failures.is_empty() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }

    /// Waits for a program. `None` after the last one, or after a failure.
    fn next(&self) -> Option<Program> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.ready.is_empty() && !state.is_closed);
        let first = (0..state.ready.len()).min_by_key(|at| state.ready[*at].rank())?;
        state.failures.is_empty().then(|| state.ready.remove(first))
    }

    fn record(&self, result: Result<()>) {
        self.state.lock().failures.extend(result.err().map(|error| format!("{error:#}")));
    }

    fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_all();
    }
}

impl Program {
    /// `None` if cargo's message is about anything else.
    fn of(message: &Value) -> Option<Program> {
        let path = |value: &Value| value.as_str().map(PathBuf::from);
        let is_test = message["profile"]["test"].as_bool()?;
        Some(Program {
            path: path(&message["executable"]).filter(|_| is_test)?,
            package: path(&message["manifest_path"])?.parent()?.to_owned(),
            source: path(&message["target"]["src_path"])?,
            is_unit_tests: message["target"]["kind"][0] != "test",
        })
    }

    /// Whether it is the integration test of this name.
    pub fn is(&self, name: &str) -> bool {
        self.source.ends_with(format!("tests/{name}.rs")) || self.source.ends_with(format!("tests/{name}/main.rs"))
    }

    /// Orders the programs so that long ones start early, and none of them runs alone at the end.
    fn rank(&self) -> impl Ord + use<> {
        let waiting = WAITING.iter().position(|name| self.is(name)).unwrap_or(WAITING.len());
        (waiting, !self.package.ends_with("node-agent/agent"), self.is_unit_tests)
    }

    fn run(&self) -> Result<()> {
        let began = Instant::now();
        let mut command = Command::new(&self.path);
        command.current_dir(&self.package).env("CARGO_MANIFEST_DIR", &self.package).stdin(Stdio::null());
        command.env(PROPTEST_SEED, std::env::var_os(PROPTEST_SEED).unwrap_or("1".into()));
        let output = command.output().with_context(|| format!("failed to start {}", self.path.display()))?;
        let source = self.source.strip_prefix(root()).unwrap_or(&self.source);
        print(source, &output, began);
        ensure!(output.status.success(), "{} exited with {}", source.display(), output.status);
        Ok(())
    }
}

/// Prints the whole output at once, so that programs which run together do not mix theirs.
fn print(source: &Path, Output { stdout, stderr, .. }: &Output, began: Instant) {
    let (output, complained) = (String::from_utf8_lossy(stdout), String::from_utf8_lossy(stderr));
    println!("     Running {} ({:.1} s)\n{complained}{output}", source.display(), began.elapsed().as_secs_f64());
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn program(source: &str) -> Program {
        let is_unit_tests = source.contains("/src/");
        Program { path: source.into(), package: PathBuf::new(), source: source.into(), is_unit_tests }
    }

    #[test]
    fn each_program_runs_once_and_those_that_wait_come_first() {
        let queue = Queue::default();
        let sources = ["a/src/lib.rs", "a/tests/model.rs", "a/tests/alb.rs", "a/tests/dataplane/main.rs"];
        for source in sources.iter().chain(&sources) {
            assert!(queue.push(program(source)).is_continue());
        }
        queue.close();
        assert!(std::iter::from_fn(|| queue.next()).eq(sources.into_iter().rev().map(program)));
    }

    #[test]
    fn after_a_failure_nothing_is_built_or_started() {
        let queue = Queue::default();
        queue.record(Err(anyhow::anyhow!("a test failed")));
        assert!(queue.push(program("a/src/lib.rs")).is_break());
        assert_eq!(queue.next(), None);
    }

    #[test]
    fn test_programs_are_told_from_other_artifacts() {
        let message = |is_test: bool, executable: Value| {
            json!({
                "reason": "compiler-artifact",
                "manifest_path": "/w/control/broker/Cargo.toml",
                "target": { "kind": ["test"], "src_path": "/w/control/broker/tests/model.rs" },
                "profile": { "test": is_test },
                "executable": executable,
            })
        };
        let program = Program {
            path: "/w/target/model-1".into(),
            package: "/w/control/broker".into(),
            source: "/w/control/broker/tests/model.rs".into(),
            is_unit_tests: false,
        };
        assert_eq!(Program::of(&message(true, json!("/w/target/model-1"))), Some(program));
        assert_eq!(Program::of(&message(false, json!("/w/target/meshctl"))), None);
        assert_eq!(Program::of(&message(true, Value::Null)), None);
        assert_eq!(Program::of(&json!({ "reason": "build-finished", "success": true })), None);
    }
}
