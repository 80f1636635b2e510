//! Checks, tests and benchmarks.

use crate::build::{self, Build, cargo, run};
use crate::setup::{self, Package};
use crate::{
    bench::{agent, alb, dns, lab},
    ebpf, suite, tidy,
};
use anyhow::{Result, bail};
use netns::stress::StressTest;
use std::process::Command;

/// What needs no build: format and rules.
pub fn tidy() -> Result<()> {
    run(cargo().args(["fmt", "--all", "--check"]))?;
    run(cargo().args(["fmt", "--check"]).current_dir(build::root().join("ebpf/programs")))?;
    lint_shell_scripts()?;
    tidy::run()
}

/// Format, rules, lints, docs and licences.
pub fn check() -> Result<()> {
    tidy()?;
    ebpf::check()?;
    run(cargo().args(["clippy", "--quiet", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"]))?;
    let docs = ["doc", "--quiet", "--workspace", "--no-deps", "--locked", "--document-private-items"];
    run(cargo().args(docs).env("RUSTDOCFLAGS", "-D warnings"))?;
    deny()
}

/// Runs ShellCheck on the scripts that users and virtual machines run.
fn lint_shell_scripts() -> Result<()> {
    setup::ensure_installed(&[Package::new("shellcheck", "shellcheck", "lints the installer and package scripts")])?;
    let scripts = "packaging/install.sh packaging/debian/p* packaging/rpm/*.sh xtask/src/dist/acceptance/*.sh \
                   xtask/src/aws/stand-ins/*";
    run(Command::new("sh").args(["-c", &format!("shellcheck {scripts}")]))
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
    setup::run()?;
    setup::foreign_clients()?;
    setup::ensure_installed(&[Package::new("chromium-driver", "chromedriver", "tests the web interface")])?;
    setup::vault()?;
    ebpf::lab_objects()?;
    build::meshctl(Build::Tests)?;
    if arguments.is_empty() {
        return suite::run();
    }
    let mut tests = cargo();
    tests.args(["test", "--locked"]);
    if !arguments.iter().any(|argument| argument == "-p" || argument == "--package") {
        tests.arg("--workspace");
    }
    run(tests.args(arguments))
}

/// Runs the tests that compare docs/reference/ with the code, and lets them rewrite it.
pub fn docs() -> Result<()> {
    let tests = ["test", "--locked", "--workspace", "--lib", "--bins", "reference"];
    run(cargo().args(tests).env("MESHCTL_WRITE_DOCS", "1"))
}

/// Runs the tests marked `#[ignore]`.
pub fn slow_tests() -> Result<()> {
    test(&["-p", "drivers", "-p", "agent", "--test", "tasks", "--", "--ignored"].map(str::to_owned))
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
    with_binary(Build::Tests)?;
    println!("{}", StressTest { packets, connections: 200, kills, migrate_each: 1, changes: 10 * kills }.run()?);
    Ok(())
}

pub fn fix() -> Result<()> {
    run(cargo().args(["fmt", "--all"]))?;
    run(cargo().args(["fmt"]).current_dir(build::root().join("ebpf/programs")))?;
    run(cargo().args(["clippy", "--workspace", "--all-targets", "--fix", "--allow-dirty", "--allow-staged"]))
}

/// The benchmarks by name, with the crate that contains each.
const BENCHES: [(&str, &str); 6] = [
    ("control", "server"),
    ("datapath", "bpf-loader"),
    ("ingress", "ingress"),
    ("publish", "dataplane"),
    ("scheduler", "scheduler"),
    ("uplink", "bpf-loader"),
];

pub fn bench(name: &str, parts: &[String]) -> Result<()> {
    match name {
        "agent" => with_optimised_binary().and_then(|()| agent::run()),
        "alb" => with_optimised_binary().and_then(|()| build::lab_app()).and_then(|()| alb::run(parts)),
        "dns" => {
            setup::ensure_installed(&[
                Package::new("knot", "knotd", "a baseline for DNS"),
                Package::new("dnsperf", "dnsperf", "the load of the DNS benchmark"),
            ])?;
            with_optimised_binary().and_then(|()| dns::run())
        }
        // The code that it measures runs in the kernel.
        "lab" => with_binary(Build::Tests).and_then(|()| lab::run()),
        _ => bench_crate(name, parts),
    }
}

/// For benchmarks that measure the real binary in a lab.
fn with_optimised_binary() -> Result<()> {
    with_binary(Build::Benches)?;
    netns::artifacts::measure_optimised();
    Ok(())
}

fn with_binary(build: Build) -> Result<()> {
    setup::run()?;
    ebpf::lab_objects()?;
    build::meshctl(build).map(drop)
}

fn bench_crate(name: &str, parts: &[String]) -> Result<()> {
    let Some((_, package)) = BENCHES.iter().find(|(known, _)| *known == name) else {
        bail!("no bench {name}; there are: agent, alb, dns, lab, {}", BENCHES.map(|(known, _)| known).join(", "));
    };
    setup::run()?;
    if *package == "bpf-loader" {
        ebpf::bench_object()?;
    }
    if name == "ingress" {
        setup::ensure_installed(&lab::PACKAGES)?;
    }
    ebpf::update()?;
    // The benchmarks of `bpf-loader` measure code in the kernel, so their own process need not be optimised.
    let profile = if *package == "bpf-loader" { "dev" } else { "release" };
    run_bench(package, name, profile, parts)?;
    match name {
        // Measures the scheduler again together with broker, workers, Raft and HTTP.
        "scheduler" => run_bench("server", name, profile, parts),
        // Measures publishing again, from a server's message to the kernel.
        "publish" => run_bench("agent", name, profile, parts),
        _ => Ok(()),
    }
}

fn run_bench(package: &str, name: &str, profile: &str, parts: &[String]) -> Result<()> {
    let features = ["--package", "features"]; // as the binary is built, so that libraries are compiled once
    run(cargo()
        .args(["bench", "--quiet", "--locked", "--profile", profile, "--package", package, "--bench", name])
        .args(features)
        .arg("--")
        .args(parts))
}
