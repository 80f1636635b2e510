//! Runs all tests of the workspace. Most of them wait for processes, the kernel or timeouts, so several test programs
//! run at a time, each as soon as it is built, and the compiler gets the CPU time that they leave. Cargo would build
//! all, run one after the other, and look for documentation tests, of which there are none (`cargo xtask tidy` sees to
//! that).

use crate::build::{cargo, idle_cargo, metadata, root};
use anyhow::{Context, Result, bail, ensure};
use parking_lot::{Condvar, Mutex};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// Number of test programs that run at a time. More of them would make some wait longer than they allow.
const AT_ONCE: usize = 2;

/// A program that takes longer has a test that hangs. The longest needs a quarter of this.
const TIME_LIMIT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Integration tests that mostly wait, the longest first. They are built before all others, and run while those
/// compile.
const WAITING: [&str; 18] = [
    "dataplane",
    "cluster",
    "alb",
    "traffic",
    "mesh",
    "federation",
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

/// Passes on each test program when it can run, until `on_built` breaks off.
fn build_each(
    mut cargo: Command,
    targets: &[&str],
    mut on_built: impl FnMut(Program) -> ControlFlow<()>,
) -> Result<()> {
    cargo.args(["test", "--locked", "--no-run", "--message-format", "json-render-diagnostics"]).args(targets);
    let mut child = cargo.stdout(Stdio::piped()).spawn().with_context(|| format!("failed to start {cargo:?}"))?;
    let (mut programs, mut gate) = (0, BinaryGate::new(&metadata()?));
    for line in BufReader::new(child.stdout.take().context("cargo has no output")?).lines() {
        let runnable = gate.on_message(&serde_json::from_str(&line?)?);
        programs += runnable.len();
        if runnable.into_iter().try_for_each(&mut on_built).is_break() {
            child.kill().and_then(|()| child.wait()).context("failed to stop cargo")?;
            bail!("the remaining tests were not built");
        }
    }
    ensure!(child.wait()?.success(), "failed to build the tests");
    ensure!(programs > 0, "cargo named no test program");
    ensure!(gate.held.is_empty(), "cargo did not build the binaries that these tests start: {:?}", gate.held);
    Ok(())
}

/// Holds integration tests back until the binaries of their package exist: cargo builds both in any order.
struct BinaryGate {
    /// The binaries that are not built yet: each one's manifest and name.
    missing: BTreeSet<(PathBuf, String)>,
    held: Vec<Program>,
}

impl BinaryGate {
    fn new(metadata: &Value) -> Self {
        let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
        let binaries = |package: Value| {
            items(&package["targets"]).into_iter().filter_map(move |target| Self::binary(&package, &target))
        };
        Self { missing: items(&metadata["packages"]).into_iter().flat_map(binaries).collect(), held: Vec::new() }
    }

    /// Returns the programs that can run after this message of cargo.
    fn on_message(&mut self, message: &Value) -> Vec<Program> {
        if let Some(program) = Program::of(message) {
            self.held.push(program);
        } else if message["executable"].is_string()
            && let Some(binary) = Self::binary(message, &message["target"])
        {
            self.missing.remove(&binary);
        }
        let lacks_binary =
            |program: &Program| self.missing.iter().any(|(manifest, _)| manifest.parent() == Some(&program.package));
        self.held.extract_if(.., |program| program.is_unit_tests || !lacks_binary(program)).collect()
    }

    fn binary(package: &Value, target: &Value) -> Option<(PathBuf, String)> {
        let name = target["name"].as_str().filter(|_| target["kind"][0] == "bin")?;
        Some((package["manifest_path"].as_str()?.into(), name.to_owned()))
    }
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
        // A file, because a pipe would stay open as long as any process that a test has left behind.
        let output = tempfile::NamedTempFile::new()?;
        command.stdout(output.as_file().try_clone()?).stderr(output.as_file().try_clone()?);
        let status = wait(command.spawn().with_context(|| format!("failed to start {}", self.path.display()))?)?;
        let source = self.source.strip_prefix(root()).unwrap_or(&self.source).display();
        // All at once, so that programs which run together do not mix their output.
        let output = String::from_utf8_lossy(&std::fs::read(output.path())?).into_owned();
        println!("     Running {source} ({:.1} s)\n{output}", began.elapsed().as_secs_f64());
        let status = status.with_context(|| format!("{source} was killed after {TIME_LIMIT:?}"))?;
        ensure!(status.success(), "{source} exited with {status}");
        Ok(())
    }
}

/// `None` if the program was killed at the time limit.
fn wait(mut child: Child) -> Result<Option<ExitStatus>> {
    let deadline = Instant::now() + TIME_LIMIT;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    child.kill().and_then(|()| child.wait())?;
    Ok(None)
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
    fn an_integration_test_waits_for_the_binaries_of_its_package() {
        let (manifest, binary) = ("/w/drivers/Cargo.toml", json!({ "kind": ["bin"], "name": "task" }));
        let mut gate = BinaryGate::new(&json!({ "packages": [{ "manifest_path": manifest, "targets": [binary] }] }));
        let mut built = |kind: &str, name: &str, is_test: bool| {
            let target = json!({ "kind": [kind], "name": name, "src_path": name });
            let profile = json!({ "test": is_test });
            let message =
                json!({ "manifest_path": manifest, "target": target, "profile": profile, "executable": name });
            gate.on_message(&message).into_iter().map(|program| program.path).collect::<Vec<_>>()
        };
        assert!(built("test", "tasks", true).is_empty());
        assert_eq!(built("bin", "task", true), [PathBuf::from("task")], "its unit tests are not the binary");
        assert_eq!(built("bin", "task", false), [PathBuf::from("tasks")]);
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
