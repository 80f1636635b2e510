//! Checks and tests.

pub mod remainder;
mod rustdoc;

use crate::build::{self, cargo, run};
use crate::setup::{self, Package};
use crate::suite::{Selection, Speed};
use crate::{differential, ebpf, figures, suite, tidy, ui_lint, vm, workspace};
use anyhow::Result;
use clap::ValueEnum;
use std::process::Command;

const ACTIONLINT: &str = "1.7.12";
const CARGO_DENY: &str = "0.19.0";
const RUFF: &str = "0.17.9";

#[derive(Clone, Copy, ValueEnum)]
pub enum Check {
    /// The same as `cargo xtask tidy`
    Tidy,
    /// The same as `cargo xtask ebpf --check`
    Ebpf,
    /// The same as `cargo xtask ui-lint`
    Ui,
    /// GitHub's workflows, with actionlint
    Workflows,
    /// Licences, bans and sources, with cargo-deny
    Dependencies,
    Clippy,
    /// Links and markup in doc comments
    Rustdoc,
    /// That they compile
    Benchmarks,
}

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

/// Runs these checks, or all.
pub fn check(checks: &[Check]) -> Result<()> {
    for check in if checks.is_empty() { Check::value_variants() } else { checks } {
        match check {
            Check::Tidy => tidy(),
            Check::Ebpf => ebpf::check(),
            Check::Ui => ui_lint::run(),
            Check::Workflows => run(&mut Command::new(setup::conda_tool("actionlint", ACTIONLINT)?)),
            Check::Dependencies => deny(&["bans", "licenses", "sources"]),
            Check::Clippy => {
                run(cargo().args(["clippy", "--quiet", "--workspace", "--all-targets", "--locked", "--", "-Dwarnings"]))
            }
            Check::Rustdoc => rustdoc::run(),
            Check::Benchmarks => run(cargo().args(["build", "--quiet", "--workspace", "--locked", "--bench", "*"])),
        }?;
    }
    Ok(())
}

/// Runs ShellCheck on the scripts that users and virtual machines run.
fn lint_shell_scripts() -> Result<()> {
    setup::ensure_installed(&[Package::new("shellcheck", "shellcheck", "lints the installer and package scripts")])?;
    let scripts = "packaging/*.sh packaging/debian/p* packaging/rpm/*.sh xtask/src/dist/acceptance/*.sh xtask/src/setup/*.sh \
                   xtask/src/aws/stand-ins/* tests/netns/stand-ins/* tests/netns/tests/labs/firewalls/*.sh \
                   xtask/src/vm/verifier.sh .ci/run";
    run(Command::new("sh").args(["-c", &format!("shellcheck {scripts}")]))
}

/// Runs Ruff on the Python files that ruff.toml includes.
fn lint_python() -> Result<()> {
    let ruff = setup::python_tool("ruff", RUFF)?;
    run(Command::new(&ruff).args(["check", "--quiet", "--no-cache"]))?;
    run(Command::new(&ruff).args(["format", "--check", "--quiet", "--no-cache"]))
}

/// Runs checks of cargo-deny, as deny.toml sets them up.
pub fn deny(checks: &[&str]) -> Result<()> {
    let mut deny = Command::new(setup::conda_tool("cargo-deny", CARGO_DENY)?);
    run(deny.args(["--locked", "--log-level", "error", "check", "--hide-inclusion-graph"]).args(checks))
}

/// Runs the tests that the changes since a revision can affect.
pub fn test_changed(revision: &str) -> Result<()> {
    // A change of the kernel programs reaches the tests through their objects.
    ebpf::update()?;
    let workspace = workspace::packages()?;
    let affected = suite::changed::since(revision, &workspace)?;
    if affected.packages.is_empty() {
        println!("no test depends on what has changed since {revision}");
        return Ok(());
    }
    let packages: Vec<String> = affected.packages.iter().map(|package| package.name.clone()).collect();
    println!("testing {}", packages.join(", "));
    if !affected.labs.is_empty() {
        println!("with the labs {}", Vec::from_iter(affected.labs.iter().copied()).join(", "));
    }
    suite::run(&Selection { packages, labs: Some(affected.labs), ..Selection::default() }, Speed::Normal)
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
