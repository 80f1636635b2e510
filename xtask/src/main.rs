//! The project's own commands. `dev` shows a first request, `test` runs the tests, `dist` makes a release. Each installs
//! what it needs. Only `fix`, `docs`, `figures`, `kernels` and `screenshots` change the tree, and whatever rebuilds the
//! checked-in eBPF objects after their sources changed.

mod aws;
mod bench;
mod book;
mod build;
mod chaos;
mod ci;
mod costs;
mod demo;
mod dev;
mod differential;
mod dist;
mod ebpf;
mod figures;
mod fuzz;
mod progress;
mod release_check;
mod screenshots;
mod setup;
mod suite;
mod tidy;
mod ui_lint;
mod upgrade;
mod vm;
mod weight;
mod workspace;

use anyhow::Result;
use build::arch::Arch;
use clap::{Parser, Subcommand};
use release_check::Passed;
use std::process::ExitCode;
use suite::{Selection, Speed, Tier};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "meshctl's build, test and demo commands")]
struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Build meshctl and run `meshctl dev -example`: as root if sudo allows it, and otherwise without the kernel's data path.
    /// The first build takes 10 to 20 minutes on two cores.
    Dev {
        /// Passed on to `meshctl dev`, e.g. `--uplink eth0`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Install what `test --all` needs, without running it. A second run does nothing.
    Setup,
    /// Compile the kernel programs into the objects that are checked in.
    Ebpf {
        /// Change nothing: lint the programs, and fail if the objects differ from a fresh build.
        #[arg(long)]
        check: bool,
    },
    /// Load every program of every eBPF object on the kernels of Debian 12 and 13, in virtual machines: a few minutes.
    /// `tidy` fails for an object that has changed since.
    Kernels,
    /// Compile the meshctl binary. Needs no root and installs nothing.
    Build {
        /// Optimised and stripped, as for releases.
        #[arg(long)]
        release: bool,
    },
    /// Make tarballs, packages, container images and the installer in target/dist/. On two cores, the first build takes
    /// 30 to 70 minutes for each architecture.
    Dist {
        /// Only for this architecture.
        #[arg(long, value_enum)]
        arch: Vec<Arch>,
    },
    /// Install meshctl as users do, from the files of `dist` and with `cargo install`, and send traffic through it.
    Acceptance {
        /// Only these checks.
        #[arg(value_enum)]
        checks: Vec<dist::acceptance::Check>,
    },
    /// Run everything that CI has no time for, and print a verdict for each part. It takes hours. A second run for the
    /// same sources skips the parts that have passed.
    ReleaseCheck {
        /// Only these parts, or those that begin with one of these words, such as `bench`.
        parts: Vec<String>,
        /// Also run the parts that have passed.
        #[arg(long)]
        again: bool,
        /// Run nothing; print the verdicts so far.
        #[arg(long, conflicts_with_all = ["parts", "again"])]
        status: bool,
    },
    /// Test the Terraform module in deploy/aws against moto, and run its user data and the AWS guide in a lab.
    Aws {
        /// Stop after this stage.
        #[arg(value_enum, default_value = "lab")]
        stage: aws::Stage,
        /// Install this binary on the machines instead of a debug build.
        #[arg(long)]
        binary: Option<std::path::PathBuf>,
    },
    /// Set up a lab, run a real job on three servers and three nodes, show the traffic, break things, clean up.
    Demo {
        /// Leave the lab up and print how to enter it; the next demo removes it.
        #[arg(long)]
        keep: bool,
        /// Instead, run one job in two regions, and stop one of them under load.
        #[arg(long, conflicts_with = "keep")]
        regions: bool,
    },
    /// Run the quick tests, or those that you name, and list what this machine lacks for them. As root on Debian 12,
    /// install that first.
    Test {
        /// All tests but the slow ones. They take about half an hour, and need Docker, a browser and many other programs.
        #[arg(long, conflicts_with = "changed")]
        all: bool,
        /// Only the tests that the changes since this revision can affect; by default, the uncommitted changes.
        #[arg(long, value_name = "REVISION", num_args = 0..=1, default_missing_value = "HEAD", conflicts_with = "Selection")]
        changed: Option<String>,
        #[command(flatten)]
        selection: Selection,
    },
    /// Compare the APIs with the real Nomad's and Consul's, and run their commands against meshctl. Needs micromamba.
    Differential {
        /// Only the scenarios whose names contain one of these; `--help` lists the options.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Check the web interface's JavaScript: types, lints and unit tests.
    UiLint,
    /// Generate the reference pages from the code, and the tables of docs/figures.md from the stored results.
    Docs,
    /// Build the manual in target/book/ with mdBook, and check every link of the docs. Needs micromamba.
    Book,
    /// Take the results of the last run of each benchmark into docs/figures.md and the README.
    Figures {
        /// Only this one; its table names its commit and machine if they differ.
        #[arg(value_enum)]
        name: Option<bench::Benchmark>,
    },
    /// Take the screenshots in docs/images/ again, of a lab with real traffic: about five minutes.
    Screenshots,
    /// Run the tests that `test --all` leaves out because they take minutes: podman's containers, 10 GB of output, an
    /// agent killed 200 times, diagnoses of broken clusters.
    SlowTests(Selection),
    /// Run tests of the kernel programs, and a job, on the kernels of Debian 11, 12 and 13, in a virtual machine: some
    /// minutes for each.
    Vm {
        /// Only on this kernel; may be repeated.
        #[arg(long, value_enum)]
        kernel: Vec<vm::Kernel>,
        /// With arm64: run the example and its traffic on the cross-built release instead.
        #[arg(long, value_enum, default_value = "amd64")]
        arch: Arch,
        /// Compare the built-in container runtime with Docker instead, on Debian 12 with systemd and cgroup version 2.
        #[arg(long, conflicts_with_all = ["kernel", "arch"])]
        containers: bool,
        /// Send traffic through the drivers of emulated network cards instead: all, or the named ones.
        #[arg(long, num_args = 0.., conflicts_with_all = ["containers", "arch"])]
        cards: Option<Vec<String>>,
    },
    /// Run a benchmark against a baseline measured in the same run; writes target/bench/NAME.json, and fails if a
    /// target is missed.
    Bench {
        #[arg(value_enum)]
        name: bench::Benchmark,
        /// Only these parts of it, for example `steady` of `scheduler`; an unknown part lists them all.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        parts: Vec<String>,
    },
    /// Feed the fuzz targets with inputs that libFuzzer makes up: frames for the data path, messages and files for the
    /// servers.
    Fuzz {
        /// For each target.
        #[arg(long, default_value = "60")]
        seconds: u64,
        /// Only this one.
        target: Option<String>,
    },
    /// Search for violations of consensus, catalog, watches and failure detection with new seeds, for as long as asked.
    Soak {
        #[arg(long, default_value = "60")]
        seconds: u64,
        /// Passed on, e.g. `--from SEED` or `--consensus-only`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Overlap random operations and faults on a cluster with PostgreSQL, Redis and nginx, and check the guarantees.
    /// A subcommand concentrates on one part instead.
    Chaos(chaos::Arguments),
    /// Run servers with deliberate bugs, and show how soon the simulator detects each one.
    Mutations,
    /// Upgrade a running cluster of an earlier revision to this one while clients use it: nothing may restart or fail.
    /// Then roll it back.
    Upgrade(upgrade::Arguments),
    /// Check the format, and rules that no compiler checks: dependencies between crates, and where `unsafe`, clocks and
    /// IO are allowed.
    Tidy,
    /// Print the product's lines by crate and, after a release build, the size of the binary and the slowest crates.
    Weight,
    /// Format, lints, docs, rules and licences. Needs micromamba.
    Check {
        /// Only these checks.
        #[arg(value_enum)]
        checks: Vec<ci::Check>,
    },
    /// Look for security advisories about the dependencies. Needs micromamba and the internet.
    Advisories,
    /// Run what CI runs after `tidy` and `test`: all other tests but the slow ones, and the other checks beside them.
    CiRest,
    /// Format, and apply clippy's automatic fixes.
    Fix,
}

fn main() -> Result<ExitCode> {
    std::env::set_current_dir(build::root())?;
    // The demo, the stress tests and the benchmarks report how long they have waited.
    netns::measure_waits();
    match Options::parse().command {
        Command::Dev { arguments } => dev::run(&arguments),
        Command::Setup => suite::set_up(),
        Command::Ebpf { check: true } => ebpf::check(),
        Command::Ebpf { check: false } => ebpf::rebuild(),
        Command::Kernels => vm::verifier::run(),
        Command::Build { release: true } => build::release(Arch::HOST).map(print_path),
        Command::Build { release: false } => build::meshctl().map(print_path),
        Command::Dist { arch } => dist::run(&arch),
        Command::Acceptance { checks } => dist::acceptance::run(&checks),
        Command::ReleaseCheck { status: true, .. } => return release_check::status(),
        Command::ReleaseCheck { parts, again: true, .. } => return release_check::run(&parts, Passed::RunAgain),
        Command::ReleaseCheck { parts, .. } => return release_check::run(&parts, Passed::Skip),
        Command::Aws { stage, binary } => aws::run(stage, binary),
        Command::Demo { regions: true, .. } => demo::regions::run(),
        Command::Demo { keep: true, .. } => demo::run(demo::Ending::Keep),
        Command::Demo { .. } => demo::run(demo::Ending::CleanUp),
        Command::Test { changed: Some(revision), .. } => ci::test_changed(&revision),
        Command::Test { all: false, selection, .. } if selection.names_nothing() => {
            suite::run(&Selection { tier: Tier::Quick, ..selection }, Speed::Normal)
        }
        Command::Test { selection, .. } => suite::run(&selection, Speed::Normal),
        Command::SlowTests(selection) => suite::run(&selection, Speed::Slow),
        Command::Vm { kernel, cards: Some(cards), .. } => vm::cards::run(&kernel, &cards),
        Command::Vm { containers: true, .. } => vm::containers::run(),
        Command::Vm { kernel, arch: Arch::Amd64, .. } => vm::run(&kernel),
        Command::Vm { kernel, arch: Arch::Arm64, .. } => vm::run_arm64(&kernel),
        Command::Bench { name, parts } => return bench::run(name, &parts),
        Command::Fuzz { seconds, target } => fuzz::run(seconds, target.as_deref()),
        Command::Differential { arguments } => differential::run(&arguments),
        Command::UiLint => ui_lint::run(),
        Command::Docs => ci::docs(),
        Command::Book => book::run(),
        Command::Figures { name } => name.map_or_else(figures::update, figures::update_one),
        Command::Screenshots => screenshots::run(),
        Command::Soak { seconds, arguments } => ci::soak(seconds, &arguments),
        Command::Chaos(arguments) => chaos::run(&arguments),
        Command::Mutations => ci::mutations(),
        Command::Upgrade(arguments) => upgrade::run(&arguments),
        Command::Tidy => ci::tidy(),
        Command::Weight => weight::run(),
        Command::Check { checks } => ci::check(&checks),
        Command::Advisories => ci::deny(&["advisories"]),
        Command::CiRest => ci::remainder::run(),
        Command::Fix => ci::fix(),
    }?;
    Ok(ExitCode::SUCCESS)
}

fn print_path(binary: std::path::PathBuf) {
    println!("{}", binary.display());
}
