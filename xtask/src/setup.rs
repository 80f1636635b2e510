//! Installs what tests, labs and the eBPF compiler need, and says why. A second run finds nothing to do. Building the
//! binary needs none of this.

pub mod machine;
pub mod needs;
pub mod npm;
mod packages;
mod privileges;
mod tools;

pub use packages::{Package, ensure_installed, exists, search_path};
pub use privileges::as_root;
pub use tools::{cargo_fuzz, cargo_tool, conda_file, conda_tool, python, python_tool};

use crate::build::run as call;
use anyhow::{Result, ensure};
use machine::Plan;
use std::collections::BTreeSet;
use std::process::Command;

const EBPF: [Package; 7] = [
    Package::new("rustc-web", "/usr/bin/rustc", "Debian's Rust compiler, which unlike rustup's builds for BPF"),
    Package::new("libstd-rust-web-dev-bpf", "/usr/lib/rustlib/bpfel-unknown-none", "its core library for BPF"),
    Package::new("llvm-22-dev", "/usr/lib/llvm-22/bin/llvm-objcopy", "bpf-linker links with that compiler's LLVM"),
    Package::new("libpolly-22-dev", "/usr/lib/llvm-22/lib/libPolly.a", "part of that LLVM"),
    Package::new("zlib1g-dev", "/usr/include/zlib.h", "LLVM links to it"),
    Package::new("libzstd-dev", "/usr/include/zstd.h", "LLVM links to it"),
    Package::new("libxml2-dev", "/usr/include/libxml2", "LLVM links to it"),
];

const BPF_LINKER: &str = "0.13.0";

/// What the demo, the stress tests and the benchmarks run in their labs.
const WORKLOADS: [&str; 19] = [
    "bird",
    "bpftool",
    "docker",
    "frr",
    "getcap",
    "haproxy",
    "iperf3",
    "keepalived",
    "nft",
    "nginx",
    "ping",
    "podman",
    "postgresql",
    "prometheus",
    "python",
    "redis",
    "registry",
    "restic",
    "vde",
];

/// Prepares the machine for the demo, the stress tests and the benchmarks.
pub fn run() -> Result<()> {
    lab_with(&WORKLOADS)
}

/// Prepares the machine for a lab that runs only meshctl itself.
pub fn lab() -> Result<()> {
    lab_with(&[])
}

/// Prepares the machine for a lab with further programs, by their names in [`needs`]. Unlike a test, a command that lacks
/// one of them cannot be skipped, so this fails, before a long build instead of after it.
pub fn lab_with(programs: &[&str]) -> Result<()> {
    let needs = needs::named(programs.iter().copied().chain(["lab"]))?;
    let missing = Plan::new(&BTreeSet::from([needs]))?.carry_out();
    ensure!(missing.lines().is_empty(), "this command needs:\n  {}", missing.lines().join("\n  "));
    Ok(())
}

/// Installs the compiler and the linker of the kernel programs.
pub fn ebpf_compiler() -> Result<()> {
    ensure_installed(&EBPF)?;
    if bpf_linker_version().as_deref() == Some(BPF_LINKER) { Ok(()) } else { install_bpf_linker() }
}

fn bpf_linker_version() -> Option<String> {
    let output = Command::new("bpf-linker").arg("--version").output().ok()?;
    String::from_utf8(output.stdout).ok()?.split_whitespace().nth(1).map(str::to_owned)
}

fn install_bpf_linker() -> Result<()> {
    println!("installing bpf-linker {BPF_LINKER}: links the kernel programs (about a minute)");
    let mut cargo = crate::build::cargo();
    cargo
        .args(["install", "bpf-linker", "--quiet", "--force", "--version", BPF_LINKER])
        // LLVM does its work, so optimising it would only take time.
        .args(["--debug", "--config", "profile.dev.debug=false"])
        .args(["--no-default-features", "--features", "llvm-22"])
        .current_dir("/")
        .env("LLVM_PREFIX", "/usr/lib/llvm-22")
        .env_remove("CARGO_ENCODED_RUSTFLAGS");
    call(&mut cargo)
}
