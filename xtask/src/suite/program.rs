//! Builds test programs, and learns from cargo's messages when each can run.

use super::condition::Condition;
use crate::build::{cargo, root};
use crate::workspace::{self, Package};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// A compiled test program.
#[derive(Clone, Debug, PartialEq)]
pub struct Program {
    pub path: PathBuf,
    /// The directory of its package, in which it runs.
    pub(super) package: PathBuf,
    /// Its root source file.
    pub source: PathBuf,
    pub(super) is_unit_tests: bool,
}

#[derive(Debug, PartialEq)]
pub(super) struct Test {
    pub name: String,
    pub condition: Condition,
}

/// Builds the test programs that these arguments of `cargo test` select.
pub fn build(arguments: &[&str]) -> Result<Vec<Program>> {
    let mut programs = Vec::new();
    build_each(cargo(), arguments, |program| {
        programs.push(program);
        Ok(())
    })?;
    Ok(programs)
}

/// Like [`build`], but passes each program to `on_built` as soon as it can run.
pub(super) fn build_each(
    mut cargo: Command,
    arguments: &[&str],
    mut on_built: impl FnMut(Program) -> Result<()>,
) -> Result<()> {
    let mut gate = BinaryGate::new(&workspace::packages()?);
    cargo.args(["test", "--locked", "--no-run", "--message-format", "json-render-diagnostics"]).args(arguments);
    let mut child = cargo.stdout(Stdio::piped()).spawn().with_context(|| format!("failed to start {cargo:?}"))?;
    let mut programs = 0;
    for line in BufReader::new(child.stdout.take().context("cargo has no output")?).lines() {
        for program in gate.on_message(&serde_json::from_str(&line?)?) {
            programs += 1;
            on_built(program)?;
        }
    }
    ensure!(child.wait()?.success(), "failed to build the tests");
    ensure!(programs > 0, "cargo named no test program");
    ensure!(gate.held.is_empty(), "cargo did not build the binaries that these tests start: {:?}", gate.held);
    Ok(())
}

impl Program {
    /// Whether it is the integration test of this name.
    pub fn is(&self, name: &str) -> bool {
        self.source.ends_with(format!("tests/{name}.rs")) || self.source.ends_with(format!("tests/{name}/main.rs"))
    }

    /// The tests that these arguments of the test harness select, including the ignored ones.
    pub(super) fn tests(&self, selection: &[String]) -> Result<Vec<Test>> {
        let ignored = self.list(&[selection, &["--ignored".to_owned()]].concat())?;
        let mut reasons = BTreeMap::new();
        if !ignored.is_empty() {
            // The list has no reasons, but a run of only ignored tests prints them, and starts none.
            let output = netns::run(Command::new(&self.path).arg("--exact").args(&ignored))?;
            reasons = ignore_reasons(&output);
        }
        let mut tests = Vec::new();
        for name in self.list(selection)? {
            let mut condition = Condition::default();
            if ignored.contains(&name) {
                let reason = reasons.get(&name).map_or("", String::as_str);
                condition = Condition::parse(reason).with_context(|| format!("in the test {name}"))?;
            }
            tests.push(Test { name, condition });
        }
        Ok(tests)
    }

    fn list(&self, selection: &[String]) -> Result<Vec<String>> {
        let list = netns::run(Command::new(&self.path).arg("--list").args(selection))?;
        Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
    }

    pub(super) fn belongs_to(&self, package: &Package) -> bool {
        self.package == root().join(&package.directory)
    }

    /// `None` if cargo's message is about anything else.
    fn from_message(message: &Value) -> Option<Program> {
        if message["profile"]["test"] != true {
            return None;
        }
        Some(Program {
            path: message["executable"].as_str()?.into(),
            package: package_directory(message)?,
            source: message["target"]["src_path"].as_str()?.into(),
            is_unit_tests: message["target"]["kind"][0] != "test",
        })
    }
}

/// Reads lines such as `test a::b ... ignored, needs root`.
fn ignore_reasons(output: &str) -> BTreeMap<String, String> {
    let ignored = output.lines().filter_map(|line| line.strip_prefix("test ")?.split_once(" ... ignored, "));
    ignored.map(|(name, reason)| (name.trim_end_matches(" - should panic").to_owned(), reason.to_owned())).collect()
}

fn package_directory(message: &Value) -> Option<PathBuf> {
    Some(PathBuf::from(message["manifest_path"].as_str()?).parent()?.to_owned())
}

/// Holds integration tests back until the binaries of their package exist: cargo builds both in any order.
struct BinaryGate {
    /// The binaries that are not built yet, each with the directory of its package.
    missing: BTreeSet<(PathBuf, String)>,
    held: Vec<Program>,
}

impl BinaryGate {
    fn new(packages: &[Package]) -> Self {
        let mut missing = BTreeSet::new();
        for package in packages {
            for binary in package.targets.iter().filter(|target| target.kind == "bin") {
                missing.insert((root().join(&package.directory), binary.name.clone()));
            }
        }
        Self { missing, held: Vec::new() }
    }

    /// Returns the programs that can run after this message of cargo.
    fn on_message(&mut self, message: &Value) -> Vec<Program> {
        if let Some(program) = Program::from_message(message) {
            self.held.push(program);
        } else if message["executable"].is_string()
            && let Some(package) = package_directory(message)
            && let Some(name) = message["target"]["name"].as_str()
        {
            self.missing.remove(&(package, name.to_owned()));
        }
        let lacks_binary = |program: &Program| self.missing.iter().any(|(package, _)| *package == program.package);
        self.held.extract_if(.., |program| program.is_unit_tests || !lacks_binary(program)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_integration_test_waits_for_the_binaries_of_its_package() {
        let manifest = "/w/drivers/Cargo.toml";
        let binary = workspace::Target { kind: "bin".into(), name: "task".into(), has_tests: true };
        let package = Package { directory: "/w/drivers".into(), targets: vec![binary], ..Package::default() };
        let mut gate = BinaryGate::new(&[package]);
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
                "manifest_path": "/w/control/scheduling/broker/Cargo.toml",
                "target": { "kind": ["test"], "src_path": "/w/control/scheduling/broker/tests/model.rs" },
                "profile": { "test": is_test },
                "executable": executable,
            })
        };
        let program = Program {
            path: "/w/target/model-1".into(),
            package: "/w/control/scheduling/broker".into(),
            source: "/w/control/scheduling/broker/tests/model.rs".into(),
            is_unit_tests: false,
        };
        assert_eq!(Program::from_message(&message(true, json!("/w/target/model-1"))), Some(program));
        assert_eq!(Program::from_message(&message(false, json!("/w/target/meshctl"))), None);
        assert_eq!(Program::from_message(&message(true, Value::Null)), None);
        assert_eq!(Program::from_message(&json!({ "reason": "build-finished", "success": true })), None);
    }
}
