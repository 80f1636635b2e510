//! Checks and tests.

use crate::build::{self, cargo, run};
use crate::setup::{self, Package};
use crate::suite::{Selection, Speed};
use crate::{differential, ebpf, figures, suite, tidy, ui_lint, vm, workspace};
use anyhow::Result;
use std::process::Command;

const RUFF: &str = "0.17.8";

/// What needs no build: format and rules.
pub fn tidy() -> Result<()> {
    run(cargo().args(["fmt", "--all", "--check"]))?;
    run(cargo().args(["fmt", "--check"]).current_dir(build::root().join("ebpf/programs")))?;
    lint_shell_scripts()?;
    lint_python()?;
    differential::check_docs()?;
    figures::check_pages()?;
    ebpf::check_sources()?;
    vm::verifier::check_record()?;
    tidy::run()
}

/// Format, rules, lints, docs and licences.
pub fn check() -> Result<()> {
    tidy()?;
    ebpf::check()?;
    ui_lint::run()?;
    run(cargo().args(["clippy", "--quiet", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"]))?;
    let docs = ["doc", "--quiet", "--workspace", "--no-deps", "--locked", "--document-private-items"];
    run(cargo().args(docs).env("RUSTDOCFLAGS", "-D warnings"))?;
    deny()
}

/// Runs ShellCheck on the scripts that users and virtual machines run.
fn lint_shell_scripts() -> Result<()> {
    setup::ensure_installed(&[Package::new("shellcheck", "shellcheck", "lints the installer and package scripts")])?;
    let scripts = "packaging/install.sh packaging/debian/p* packaging/rpm/*.sh xtask/src/dist/acceptance/*.sh xtask/src/setup/*.sh \
                   xtask/src/aws/stand-ins/* tests/netns/stand-ins/* tests/netns/tests/labs/firewalls/*.sh";
    run(Command::new("sh").args(["-c", &format!("shellcheck {scripts}")]))
}

/// Runs Ruff on the Python files that ruff.toml includes.
fn lint_python() -> Result<()> {
    let ruff = setup::python_tool("ruff", RUFF)?;
    run(Command::new(&ruff).args(["check", "--quiet", "--no-cache"]))?;
    run(Command::new(&ruff).args(["format", "--check", "--quiet", "--no-cache"]))
}

/// Checks licences, sources and bans of deny.toml if cargo-deny is installed: building it would take longer
/// than all other checks.
fn deny() -> Result<()> {
    if !cargo().args(["deny", "--version"]).output().is_ok_and(|output| output.status.success()) {
        println!("skipped 1 check: cargo-deny is not installed (cargo install cargo-deny)");
        return Ok(());
    }
    run(cargo().args(["deny", "check", "--hide-inclusion-graph", "bans", "licenses", "sources"]))
}

/// Runs the tests that the changes since a revision can affect.
pub fn test_changed(revision: &str) -> Result<()> {
    // A change of the kernel programs reaches the tests through their objects.
    ebpf::update()?;
    let workspace = workspace::packages()?;
    let affected = suite::changed::since(revision, &workspace)?;
    if affected.is_empty() {
        println!("no test depends on what has changed since {revision}");
        return Ok(());
    }
    let packages: Vec<String> = affected.iter().map(|package| package.name.clone()).collect();
    println!("testing {}", packages.join(", "));
    suite::run(&Selection { packages, ..Selection::default() }, Speed::Normal)
}

/// Runs the tests that compare docs/reference/ with the code, and lets them rewrite it.
pub fn docs() -> Result<()> {
    let tests = ["test", "--locked", "--workspace", "--lib", "--bins", "reference"];
    run(cargo().args(tests).env("MESHCTL_WRITE_DOCS", "1"))?;
    figures::write_pages()?;
    differential::write_docs()
}

const SIM: [&str; 6] = ["run", "--quiet", "--locked", "--package", "sim", "--"];

pub fn soak(seconds: u64, arguments: &[String]) -> Result<()> {
    run(cargo().args(SIM).args(["soak", "--seconds", &seconds.to_string()]).args(arguments))
}

/// Runs the simulator with deliberate bugs.
pub fn mutations() -> Result<()> {
    run(cargo().args(SIM).arg("mutations"))
}

pub fn fix() -> Result<()> {
    run(cargo().args(["fmt", "--all"]))?;
    run(cargo().args(["fmt"]).current_dir(build::root().join("ebpf/programs")))?;
    run(cargo().args(["clippy", "--workspace", "--all-targets", "--fix", "--allow-dirty", "--allow-staged"]))
}
