//! Runs all tests of the workspace. Most of them wait for processes, the kernel or timeouts, so several test programs
//! run at a time. Cargo would run one after the other, and look for documentation tests, of which there are none
//! (`cargo xtask tidy` sees to that).

use crate::build::{cargo, root};
use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

/// Number of test programs that run at a time. More of them would make some wait longer than they allow.
const AT_ONCE: usize = 2;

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
    let mut programs = build(&["--workspace"])?;
    // The longest come first, so that none of them runs alone at the end.
    programs.sort_by_key(|program| (program.is_unit_tests, !program.package.ends_with("node-agent/agent")));
    let (waiting, failed) = (Mutex::new(programs.into_iter()), Mutex::new(Vec::new()));
    let next = || waiting.lock().next();
    let failures = || failed.lock();
    let work = || {
        while failures().is_empty()
            && let Some(program) = next()
        {
            if let Err(error) = program.run() {
                failures().push(format!("{error:#}"));
            }
        }
    };
    std::thread::scope(|scope| (0..AT_ONCE).for_each(|_| drop(scope.spawn(work))));
    let failures = failures();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Builds the test programs of these packages.
pub fn build(packages: &[&str]) -> Result<Vec<Program>> {
    let mut cargo = cargo();
    cargo.args(["test", "--locked", "--no-run", "--message-format", "json-render-diagnostics"]).args(packages);
    let Output { status, stdout, .. } = cargo.stderr(Stdio::inherit()).output().context("cargo test --no-run")?;
    ensure!(status.success(), "failed to build the tests");
    let messages = stdout.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let programs = messages.map(|line| anyhow::Ok(Program::of(&serde_json::from_slice(line)?)));
    let programs: Vec<Program> = programs.filter_map(Result::transpose).collect::<Result<_>>()?;
    if programs.is_empty() {
        bail!("cargo named no test program");
    }
    Ok(programs)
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
        self.source.ends_with(format!("tests/{name}.rs"))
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
