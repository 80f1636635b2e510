//! Compilers for the architecture that this machine does not have.

use crate::build::arch::Arch;
use crate::build::{self, root, run};
use crate::setup::{self, Package};
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The name of one of binutils' or GCC's programs for this architecture.
pub fn tool(arch: Arch, name: &str) -> String {
    if arch == Arch::HOST { name.to_owned() } else { format!("{}-linux-gnu-{name}", arch.machine()) }
}

/// A cargo that can build for `arch`: with rustup's standard library if `rustup target add` has installed it, otherwise
/// with Debian's compiler and library.
pub fn cargo(arch: Arch) -> Result<Command> {
    setup::ensure_installed(&c_compiler(arch))?;
    let mut cargo = build::cargo();
    let target = format!("CARGO_TARGET_{}", arch.triple().to_uppercase().replace('-', "_"));
    cargo.env(format!("{target}_LINKER"), tool(arch, "gcc"));
    if !has_standard_library(arch)? {
        cargo.env("RUSTC", "/usr/bin/rustc").env_remove("RUSTC_WORKSPACE_WRAPPER");
        cargo.env(format!("{target}_RUSTFLAGS"), format!("--sysroot={}", debian_sysroot(arch)?.display()));
    }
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

/// Unpacks Debian's standard library for `arch` under target/. Installing it would add an architecture to the machine.
fn debian_sysroot(arch: Arch) -> Result<PathBuf> {
    let advice = || format!("no Rust standard library for {0}: run `rustup target add {0}`", arch.triple());
    setup::ensure_installed(&[setup::DEBIAN_RUSTC]).with_context(advice)?;
    let version = netns::run(Command::new("dpkg-query").args(["-W", "-f", "${Version}", "rustc-web"]));
    let version = version.with_context(advice)?;
    let home = root().join("target/cross").join(format!("{}-{version}", arch.debian()));
    let unpacked = home.join("root");
    if !unpacked.exists() {
        println!("fetching Debian's Rust standard library for {}", arch.debian());
        let package = download(arch, &format!("libstd-rust-web-dev:{}={version}", arch.debian()), &home)?;
        run(Command::new("dpkg-deb").arg("-x").arg(package).arg(home.join("partial")))?;
        fs::rename(home.join("partial"), &unpacked)?;
    }
    Ok(unpacked.join("usr"))
}

/// Downloads one package from the machine's own sources, with package lists of its own.
fn download(arch: Arch, package: &str, home: &Path) -> Result<PathBuf> {
    let work = build::empty_directory(home.join("apt"))?;
    fs::create_dir_all(work.join("lists/partial"))?;
    let apt = || {
        let mut apt = Command::new("apt-get");
        apt.current_dir(&work).args(["-qq", "-o", "APT::Sandbox::User=root"]);
        apt.args(["-o", &format!("APT::Architectures::={}", arch.debian())]);
        apt.args(["-o", &format!("Dir::State::lists={}/lists", work.display())]);
        apt.args(["-o", &format!("Dir::Cache={}/cache", work.display())]);
        apt
    };
    run(apt().arg("update"))?;
    run(apt().args(["download", package]))?;
    let mut files = fs::read_dir(&work)?.flatten().map(|entry| entry.path());
    files.find(|file| file.extension().is_some_and(|kind| kind == "deb")).context("apt-get downloaded no package")
}
