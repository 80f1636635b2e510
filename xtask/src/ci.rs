//! Checks and tests.

use crate::build::{self, cargo, run};
use crate::setup::{self, Package};
use crate::{demo, differential, ebpf, figures, suite, tidy, ui_lint, workspace};
use anyhow::{Context, Result};
use netns::stress::StressTest;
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
    let scripts = "packaging/install.sh packaging/debian/p* packaging/rpm/*.sh xtask/src/dist/acceptance/*.sh \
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

/// Runs every test, or those that `arguments` select, as for `cargo test`.
pub fn test(arguments: &[String]) -> Result<()> {
    let packages = workspace::packages()?;
    if let Some(selected) = whole_packages(arguments, &packages)? {
        return test_packages(&selected);
    }
    prepare_labs()?;
    let mut tests = cargo();
    tests.args(["test", "--locked", "--no-fail-fast"]);
    if !arguments.iter().any(|argument| is_package_flag(argument)) {
        tests.arg("--workspace");
    }
    run(tests.args(arguments))
}

/// Runs the demo and every test. The demo has the machine to itself, except for a compiler that gets only idle time.
pub fn test_with_demo() -> Result<()> {
    let packages = workspace::packages()?;
    prepare_labs()?;
    suite::run_after(|| demo::show(demo::Ending::CleanUp).context("the demo failed"), &Vec::from_iter(&packages))
}

/// Runs the tests that the changes since a revision can affect.
pub fn test_changed(revision: &str) -> Result<()> {
    // A change of the kernel programs reaches the tests through their objects.
    ebpf::update()?;
    let packages = workspace::packages()?;
    let affected = suite::changed::since(revision, &packages)?;
    if affected.is_empty() {
        println!("no test depends on what has changed since {revision}");
        return Ok(());
    }
    let names: Vec<&str> = affected.iter().map(|package| package.name.as_str()).collect();
    println!("testing {}", names.join(", "));
    test_packages(&affected)
}

/// The packages that `arguments` name with `-p`, or all if there are no arguments. `None` if there is any other argument.
fn whole_packages<'a>(
    arguments: &[String],
    packages: &'a [workspace::Package],
) -> Result<Option<Vec<&'a workspace::Package>>> {
    if arguments.is_empty() {
        return Ok(Some(packages.iter().collect()));
    }
    let mut selected = Vec::new();
    for pair in arguments.chunks(2) {
        let [flag, name] = pair else { return Ok(None) };
        if !is_package_flag(flag) {
            return Ok(None);
        }
        let package = packages.iter().find(|package| package.name == *name);
        selected.push(package.with_context(|| format!("no package is named {name}; ARCHITECTURE.md lists them"))?);
    }
    Ok(Some(selected))
}

fn is_package_flag(argument: &str) -> bool {
    argument == "-p" || argument == "--package"
}

fn test_packages(packages: &[&workspace::Package]) -> Result<()> {
    if packages.iter().any(|package| suite::changed::runs_binary(package)) {
        prepare_labs()?;
    } else {
        ebpf::update()?;
        install_test_tools()?;
    }
    suite::run(packages)
}

/// Installs the tools, and builds the programs that labs start.
fn prepare_labs() -> Result<()> {
    setup::check_machine()?;
    ebpf::update()?;
    // Installing mostly waits for downloads, and building the binary needs none of them.
    std::thread::scope(|scope| {
        let installed = scope.spawn(install_test_tools);
        build::meshctl()?;
        build::lab_programs()?;
        installed.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn install_test_tools() -> Result<()> {
    setup::run()?;
    setup::foreign_clients()?;
    setup::ensure_installed(&[Package::new("chromium-driver", "chromedriver", "tests the web interface")])?;
    setup::vault()?;
    setup::npm::oidc_provider()?;
    setup::prometheus()?;
    ebpf::lab_objects()
}

/// Runs the tests that compare docs/reference/ with the code, and lets them rewrite it.
pub fn docs() -> Result<()> {
    let tests = ["test", "--locked", "--workspace", "--lib", "--bins", "reference"];
    run(cargo().args(tests).env("MESHCTL_WRITE_DOCS", "1"))?;
    figures::write_pages()?;
    differential::write_docs()
}

/// Runs the tests marked `#[ignore]`.
pub fn slow_tests() -> Result<()> {
    setup::firewalls()?;
    test(&["--tests", "--", "--ignored"].map(str::to_owned))
}

const SIM: [&str; 6] = ["run", "--quiet", "--locked", "--package", "sim", "--"];

pub fn soak(seconds: u64, arguments: &[String]) -> Result<()> {
    run(cargo().args(SIM).args(["soak", "--seconds", &seconds.to_string()]).args(arguments))
}

/// Runs the simulator with deliberate bugs.
pub fn mutations() -> Result<()> {
    run(cargo().args(SIM).arg("mutations"))
}

pub fn torture_path(kills: u32, packets: u32) -> Result<()> {
    setup::run()?;
    ebpf::lab_objects()?;
    build::meshctl()?;
    println!("{}", StressTest { packets, connections: 200, kills, migrate_each: 1, changes: 10 * kills }.run()?);
    Ok(())
}

pub fn fix() -> Result<()> {
    run(cargo().args(["fmt", "--all"]))?;
    run(cargo().args(["fmt"]).current_dir(build::root().join("ebpf/programs")))?;
    run(cargo().args(["clippy", "--workspace", "--all-targets", "--fix", "--allow-dirty", "--allow-staged"]))
}
