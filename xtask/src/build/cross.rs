//! Compilers for the architecture that this machine does not have.

use crate::build;
use crate::build::arch::Arch;
use crate::setup::{self, Package};
use anyhow::{Result, ensure};
use std::path::Path;
use std::process::Command;

/// The name of one of binutils' or GCC's programs for this architecture.
pub fn tool(arch: Arch, name: &str) -> String {
    if arch == Arch::HOST { name.to_owned() } else { format!("{}-linux-gnu-{name}", arch.machine()) }
}

/// A cargo that can build for `arch`.
pub fn cargo(arch: Arch) -> Result<Command> {
    let triple = arch.triple();
    ensure!(has_standard_library(arch)?, "no Rust standard library for {triple}: run `rustup target add {triple}`");
    setup::ensure_installed(&c_compiler(arch))?;
    let mut cargo = build::cargo();
    let target = format!("CARGO_TARGET_{}", arch.triple().to_uppercase().replace('-', "_"));
    cargo.env(format!("{target}_LINKER"), tool(arch, "gcc"));
    Ok(cargo)
}

fn c_compiler(arch: Arch) -> [Package; 2] {
    match arch {
        Arch::Amd64 => [
            Package::new("gcc-x86-64-linux-gnu", "x86_64-linux-gnu-gcc", "links for amd64"),
            Package::new("libc6-dev-amd64-cross", "/usr/x86_64-linux-gnu", "the C library for amd64"),
        ],
        Arch::Arm64 => [
            Package::new("gcc-aarch64-linux-gnu", "aarch64-linux-gnu-gcc", "links for arm64"),
            Package::new("libc6-dev-arm64-cross", "/usr/aarch64-linux-gnu", "the C library for arm64"),
        ],
    }
}

fn has_standard_library(arch: Arch) -> Result<bool> {
    let directory = netns::run(Command::new("rustc").args(["--print", "target-libdir", "--target", arch.triple()]))?;
    Ok(Path::new(directory.trim()).is_dir())
}
