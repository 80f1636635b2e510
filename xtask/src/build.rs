//! Builds the meshctl binary, for this machine or for the other architecture.

pub(crate) mod arch;
pub(crate) mod cross;

use crate::build::arch::Arch;
use crate::{ebpf, weight};
use anyhow::{Context, Result, ensure};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Command;

pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("/")).to_owned()
}

/// Builds the binary for this machine, with the features that the tests ask of libraries, so that these are compiled only
/// once for both. Returns its path.
pub fn meshctl() -> Result<PathBuf> {
    ebpf::update()?;
    if !binary(Arch::HOST, "debug").exists() {
        eprintln!("the first build takes 10 to 20 minutes on two cores; later ones compile only what has changed");
    }
    run(cargo().args(["build", "--locked", "--package", "meshctl", "--package", "features"]))?;
    Ok(binary(Arch::HOST, "debug"))
}

/// Builds the client commands alone. The other packages are named only so that libraries get the features that they have
/// in the whole binary, and are not compiled again.
pub fn client() -> Result<()> {
    let packages = ["meshctl", "features", "cli-daemon", "cli-consul"].map(|name| ["--package", name]);
    let features = ["--no-default-features", "--features", "meshctl/client"];
    run(cargo().args(["build", "--locked", "--bin", "meshctl-client"]).args(features).args(packages.concat()))
}

/// Builds the programs that tests start, with the same features of libraries as the tests have: the application of
/// `netns::alb`, and the CSI plugin.
pub fn lab_programs() -> Result<()> {
    run(cargo().args(["build", "--locked", "--workspace", "--bin", "lab-app", "--bin", "storage"]))
}

/// Builds the program that loads eBPF objects, and returns its path.
pub fn object_loader() -> Result<PathBuf> {
    run(cargo().args(["build", "--locked", "--workspace", "--bin", "load-objects"]))?;
    Ok(binary(Arch::HOST, "debug").with_file_name("load-objects"))
}

/// Builds a release, and returns the path of the stripped binary. Its symbols are beside it, in `.debug`.
pub fn release(arch: Arch) -> Result<PathBuf> {
    let linked = unstripped_release(arch)?;
    let stripped = stripped_binary(arch);
    split_debug_information(arch, &linked, &stripped)?;
    weight::record_compile_times()?;
    Ok(stripped)
}

/// Builds a release, and returns the path of the binary as the linker wrote it.
pub fn unstripped_release(arch: Arch) -> Result<PathBuf> {
    ebpf::update()?;
    if !binary(arch, "release").exists() {
        eprintln!("the first optimised build for {} takes 30 to 70 minutes on two cores", arch.debian());
    }
    run(&mut release_command(arch)?)?;
    Ok(binary(arch, "release"))
}

/// Builds the program of a benchmark from the same compiled libraries as the binary that it measures. Returns its path.
pub fn beside_release(arch: Arch, package: &str) -> Result<PathBuf> {
    run(release_command(arch)?.args(["--package", package, "--bin", package]))?;
    Ok(binary(arch, "release").with_file_name(package))
}

fn release_command(arch: Arch) -> Result<Command> {
    let mut cargo = if arch == Arch::HOST { cargo() } else { cross::cargo(arch)? };
    cargo.args(["build", "--locked", "--release", "--timings", "--package", "meshctl", "--target", arch.triple()]);
    // Only there does rustup's toolchain link with lld; see cli/build.rs.
    if arch == Arch::HOST && arch == Arch::Amd64 {
        cargo.env("MESHCTL_ICF", "1");
    }
    Ok(cargo)
}

/// Where [`release`] puts its result.
pub fn stripped_binary(arch: Arch) -> PathBuf {
    root().join("target/release-binaries").join(arch.debian()).join("meshctl")
}

fn split_debug_information(arch: Arch, linked: &Path, stripped: &Path) -> Result<()> {
    let debug = stripped.with_extension("debug");
    std::fs::create_dir_all(stripped.parent().context("a binary without a directory")?)?;
    let objcopy = || Command::new(cross::tool(arch, "objcopy"));
    run(objcopy().args(["--only-keep-debug", "--compress-debug-sections"]).args([linked, &debug]))?;
    let link = format!("--add-gnu-debuglink={}", debug.display());
    run(objcopy().args(["--strip-all", "--remove-section=.comment", &link]).args([linked, stripped]))
}

fn binary(arch: Arch, profile_directory: &str) -> PathBuf {
    netns::artifacts::target_dir().join(arch.triple()).join(profile_directory).join("meshctl")
}

/// A cargo command without the variables that cargo sets for our own package. `ring` depends on them, and
/// would otherwise be rebuilt, with everything that depends on it, after each build by hand.
pub fn cargo() -> Command {
    in_workspace(Command::new(cargo_program()))
}

/// The output of `cargo metadata`.
pub fn metadata() -> Result<serde_json::Value> {
    // What libraries need on other platforms, such as in a browser, is not part of meshctl.
    let arguments = ["metadata", "--format-version", "1", "--locked", "--filter-platform", Arch::HOST.triple()];
    let output = cargo().args(arguments).output().context("cargo metadata")?;
    serde_json::from_slice(&output.stdout).context("cargo metadata printed no JSON (is Cargo.lock up to date?)")
}

/// Like [`cargo`], at [`idle`] priority.
pub fn idle_cargo() -> Command {
    in_workspace(idle(cargo_program()))
}

/// A command that gets only the CPU time that nothing else wants.
pub fn idle(program: impl AsRef<OsStr>) -> Command {
    if !crate::setup::exists("chrt") {
        return Command::new(program);
    }
    let mut command = Command::new("chrt");
    command.args(["--idle", "0"]).arg(program);
    command
}

/// This program. Unlike its path, the link survives a command that compiles xtask again.
pub fn own_program() -> String {
    format!("/proc/{}/exe", std::process::id())
}

fn cargo_program() -> OsString {
    std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
}

fn in_workspace(mut command: Command) -> Command {
    command.current_dir(root()).env_remove("OUT_DIR");
    // A relative path would mean another directory here than where the user called cargo.
    if std::env::var_os("CARGO_TARGET_DIR").is_some() {
        command.env("CARGO_TARGET_DIR", netns::artifacts::target_dir());
    }
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command; its output goes to the terminal.
pub fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("failed to start {command:?}"))?;
    ensure!(status.success(), "{command:?} exited with {status}");
    Ok(())
}

/// An empty directory at this path, whatever was there.
pub fn empty_directory(path: PathBuf) -> Result<PathBuf> {
    if path.exists() {
        std::fs::remove_dir_all(&path).with_context(|| format!("failed to remove {}", path.display()))?;
    }
    std::fs::create_dir_all(&path).with_context(|| format!("failed to create {}", path.display()))?;
    Ok(path)
}

/// Copies a file, and creates the directories above its new place.
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to.parent().context("a file without a directory")?)?;
    std::fs::copy(from, to).with_context(|| format!("failed to copy {} to {}", from.display(), to.display()))?;
    Ok(())
}
