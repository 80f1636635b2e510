//! `cargo xtask bench`. The benchmarks in this folder run the real binary in a lab. The others are programs in the
//! `benches` of their crates, or in `tests/*-bench`. All report through the crate `bench-report`.

mod addresses;
mod agent;
mod alb;
mod autoscaling;
mod compose;
mod consul;
mod containers;
mod dns;
mod election;
mod failover;
mod federation;
mod fleet;
mod haproxy;
mod jobs;
mod lab;
mod mesh;
mod scheduling;
mod seed_path;
mod volumes;
mod web;

use crate::build::arch::Arch;
use crate::build::{self, cargo};
use crate::setup::{self, Package};
use crate::{ebpf, figures};
use anyhow::Result;
use bench_report::{CONTINUE_ENV, Report};
use clap::ValueEnum;
use std::process::ExitCode;

#[derive(Clone, Copy, ValueEnum)]
pub enum Benchmark {
    /// The cost of a node's agent.
    Agent,
    /// Failed requests behind a load balancer, and the throughput of slots.
    Alb,
    /// Scaling by traffic: its decisions beside those of Kubernetes, its cost, and waking from zero.
    Autoscaling,
    /// The failover of an address from a pool and the connections that survive it, beside keepalived.
    Addresses,
    /// The start of a Compose project, beside Docker Compose.
    Compose,
    /// Registrations and health queries through the Consul API.
    Consul,
    /// The built-in container runtime, beside Docker and Podman.
    Containers,
    /// Writes, watches and restarts of three servers, and an election with thousands of agents.
    Control,
    /// What the kernel's traffic counters cost a request.
    Counters,
    /// The cost of a packet.
    Datapath,
    /// DNS queries.
    Dns,
    /// How long requests fail after an instance or a node has, beside HAProxy.
    Failover,
    /// Changes, failover and throughput between regions.
    Federation,
    /// HTTP, gRPC and TLS through the ingress.
    Ingress,
    /// How fast jobs are registered, placed and started, beside the last release and Nomad.
    Jobs,
    /// Requests through a kernel port.
    Lab,
    /// How soon costly filters, templates and job files are refused.
    Limits,
    /// Requests between services with mutual TLS.
    Mesh,
    /// How fast changes reach the kernel's maps.
    Publish,
    /// Lookups and updates in the ingress's routing table.
    Routes,
    /// Placements.
    Scheduler,
    /// The memory of a server's traffic metrics, with 5,000 nodes and 10,000 services.
    Traffic,
    /// How soon the pages of the web interface appear, with 10,000 allocations.
    Ui,
    /// Backups and restores of a host volume beside restic, and the move of a database.
    Volumes,
}

impl Benchmark {
    /// The name on the command line, and of its file in target/bench.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

const INGRESS_PACKAGES: [Package; 6] = [
    Package::new("iproute2", "ip", "the benchmark's network"),
    Package::new("wrk", "wrk", "HTTP/1.1 load"),
    Package::new("nghttp2-client", "h2load", "HTTP/2, gRPC and TLS load"),
    Package::new("haproxy", "haproxy", "a baseline"),
    Package::new("nginx-light", "nginx", "a baseline, and the origin"),
    Package::new("libnginx-mod-stream", "/usr/lib/nginx/modules/ngx_stream_module.so", "TLS passthrough in nginx"),
];

/// Runs these parts of a benchmark, or all of them. The exit code is 1 if a target was missed.
pub fn run(benchmark: Benchmark, parts: &[String]) -> Result<ExitCode> {
    let name = &benchmark.name();
    let programs = |profile: &str, packages: &[&str]| run_programs(name, profile, packages, parts);
    Report::remove(name)?;
    match benchmark {
        Benchmark::Agent => with_optimised_binary().and_then(|()| agent::run(parts)),
        Benchmark::Alb => with_optimised_binary().and_then(|()| build::lab_programs()).and_then(|()| alb::run(parts)),
        Benchmark::Addresses => addresses::run(),
        Benchmark::Autoscaling => autoscaling::run(parts),
        Benchmark::Compose => compose::run(),
        Benchmark::Consul if consul::given_binary().is_some() => consul::run(parts),
        Benchmark::Consul => with_optimised_binary().and_then(|()| consul::run(parts)),
        Benchmark::Containers => with_optimised_binary().and_then(|()| containers::run(parts)),
        Benchmark::Dns => with_optimised_binary().and_then(|()| dns::run(parts)),
        Benchmark::Failover => {
            with_optimised_binary().and_then(|()| build::lab_programs()).and_then(|()| failover::run(parts))
        }
        Benchmark::Federation => {
            with_optimised_binary().and_then(|()| build::lab_programs()).and_then(|()| federation::run(parts))
        }
        Benchmark::Jobs => with_optimised_binary().and_then(|()| scheduling::run(parts)),
        Benchmark::Mesh => with_optimised_binary().and_then(|()| mesh::run(parts)),
        Benchmark::Lab => with_optimised_binary().and_then(|()| lab::run(parts)),
        // These measure code in the kernel, so their own processes need not be optimised.
        Benchmark::Datapath => {
            with_programs().and_then(|()| ebpf::bench_object()).and_then(|()| programs("dev", &["bpf-loader"]))
        }
        Benchmark::Counters => with_programs().and_then(|()| programs("dev", &["bpf-loader"])),
        Benchmark::Control => control(parts),
        Benchmark::Ingress => {
            setup::ensure_installed(&INGRESS_PACKAGES)?;
            with_optimised_binary().and_then(|()| programs("release", &["ingress-bench"]))
        }
        Benchmark::Limits => programs("release", &["http-util", "template", "jobspec"]),
        // The second program measures the whole way, from a server's message to the kernel.
        Benchmark::Publish => with_programs().and_then(|()| programs("release", &["dataplane", "agent-net"])),
        Benchmark::Ui => {
            setup::ensure_installed(&[Package::new("chromium-driver", "chromedriver", "shows the web interface")])
                .and_then(|()| programs("release", &["server-bench"]))
        }
        Benchmark::Volumes => with_optimised_binary().and_then(|()| volumes::run(parts)),
        Benchmark::Traffic => programs("release", &["traffic"]),
        Benchmark::Routes => programs("release", &["route-tags"]),
        // The second program adds broker, workers, Raft and HTTP.
        Benchmark::Scheduler => programs("release", &["scheduler", "server-bench"]),
    }?;
    figures::record_run(name, parts)?;
    Ok(if Report::load(name)?.missed() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The election needs real processes, so it is no part of the servers' own program. That continues its report.
fn control(parts: &[String]) -> Result<()> {
    let others: Vec<String> = parts.iter().filter(|part| *part != election::PART).cloned().collect();
    if parts.is_empty() || others.len() < parts.len() {
        election::run()?.finish()?;
    }
    if parts.is_empty() || !others.is_empty() {
        run_programs("control", "release", &["server-bench"], &others)?;
    }
    Ok(())
}

/// For benchmarks that measure the real binary in a lab. It is the one that `cargo xtask dist` ships.
fn with_optimised_binary() -> Result<()> {
    setup::run()?;
    build::unstripped_release(Arch::HOST)?;
    netns::artifacts::measure_optimised();
    Ok(())
}

/// For benchmarks that load the kernel programs.
fn with_programs() -> Result<()> {
    setup::run()?;
    ebpf::update()
}

/// Runs the benchmark of this name in each package. Each program continues the report of the one before.
fn run_programs(name: &str, profile: &str, packages: &[&str], parts: &[String]) -> Result<()> {
    packages.iter().try_for_each(|package| {
        let mut command = cargo();
        command.args(["bench", "--quiet", "--locked", "--profile", profile, "--package", package, "--bench", name]);
        // With the features that the binary has in this profile, so that crates are compiled once.
        command.args(["--package", "meshctl"]);
        if profile == "dev" {
            command.args(["--package", "features"]);
        }
        build::run(command.arg("--").args(parts).env(CONTINUE_ENV, "1"))
    })
}
