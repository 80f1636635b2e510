//! Builds the binary of an earlier revision.

use super::releases;
use crate::build::{self, run};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Directory for the worktree, for its compiled libraries, which other revisions use as well, and for finished binaries
/// by commit.
const DIRECTORY: &str = "target/upgrade";
/// Relative to the worktree, and followed by the profile's directory.
const OUTPUT: &str = "target/x86_64-unknown-linux-gnu";

#[derive(Clone, Copy)]
enum Profile {
    Debug,
    Release,
}

/// Returns the path of the binary. `earlier` is a version, a git revision, or the path of a binary.
pub fn binary(earlier: &str) -> Result<String> {
    find_or_build(earlier, Profile::Debug)
}

/// Like [`binary`], as the baseline of a benchmark.
pub fn optimised(earlier: &str) -> Result<String> {
    find_or_build(earlier, Profile::Release)
}

fn find_or_build(earlier: &str, profile: Profile) -> Result<String> {
    if Path::new(earlier).is_file() {
        return Ok(fs::canonicalize(earlier)?.to_string_lossy().into_owned());
    }
    let revision = format!("{}^{{commit}}", releases::resolve(earlier));
    let commit =
        netns::run(git().args(["rev-parse", "--verify", "--end-of-options", &revision])).with_context(|| {
            let versions: Vec<&str> = releases::earlier().into_iter().map(|(version, _)| version).collect();
            format!("{earlier} is not a git revision, a binary or an earlier version ({})", versions.join(", "))
        })?;
    let suffix = match profile {
        Profile::Debug => "",
        Profile::Release => "-release",
    };
    let kept = build::root().join(DIRECTORY).join(format!("{}{suffix}", commit.trim()));
    if !kept.exists() {
        let worktree = Worktree::of(commit.trim())?;
        fs::copy(worktree.build(profile)?, &kept).context("failed to keep the earlier revision's binary")?;
    }
    Ok(kept.to_string_lossy().into_owned())
}

/// A temporary worktree. Dropping it removes it.
struct Worktree(PathBuf);

impl Worktree {
    fn of(commit: &str) -> Result<Worktree> {
        let worktree = Worktree(build::root().join(DIRECTORY).join("worktree"));
        worktree.remove(); // what a killed run left
        run(git().args(["worktree", "add", "--quiet", "--detach"]).arg(&worktree.0).arg(commit))?;
        let libraries = worktree.0.with_file_name("libraries");
        fs::create_dir_all(&libraries)?;
        symlink(libraries, worktree.0.join("target"))?;
        Ok(worktree)
    }

    /// Builds with the revision's own toolchain. Returns the path of the binary.
    fn build(&self, profile: Profile) -> Result<PathBuf> {
        let mut cargo = Command::new("cargo");
        for (name, _) in std::env::vars_os().filter(|(name, _)| is_of_this_build(&name.to_string_lossy())) {
            cargo.env_remove(name);
        }
        // Incremental compilation is slower from cold, and with it the kernel programs of 161ecebe fail the verifier.
        cargo.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_DEBUG", "false");
        // A revision whose kernel programs are checked in needs no xtask.
        let has_objects = self.0.join("xtask/src/ebpf.rs").exists();
        if has_objects && matches!(profile, Profile::Debug) {
            // With the flags of 161ecebe, all revisions share libraries. An xtask would pass them on to the tools it installs.
            cargo.env("RUSTFLAGS", "-Ctarget-feature=+crt-static");
        }
        let command: &[&str] =
            if has_objects { &["build", "--locked", "--package", "meshctl"] } else { &["xtask", "build"] };
        let (flag, directory) = match profile {
            Profile::Debug => (None, "debug"),
            Profile::Release => (Some("--release"), "release"),
        };
        run(cargo.current_dir(&self.0).args(command).args(flag))?;
        let binary = self.0.join(OUTPUT).join(directory).join("meshctl");
        ensure!(binary.is_file(), "the build made no {}", binary.display());
        Ok(binary)
    }

    fn remove(&self) {
        // Fails if there is none. The link would otherwise count as a change.
        fs::remove_file(self.0.join("target")).ok();
        git().args(["worktree", "remove", "--force"]).arg(&self.0).output().ok();
    }
}

impl Drop for Worktree {
    fn drop(&mut self) {
        self.remove();
    }
}

/// Variables that cargo and rustup set for the programs that they run.
fn is_of_this_build(name: &str) -> bool {
    name == "RUSTUP_TOOLCHAIN"
        || name == "CARGO"
        || name == "RUSTC_WORKSPACE_WRAPPER"
        || name == "OUT_DIR"
        // Earlier revisions look for their binary in their own `target`.
        || name == "CARGO_TARGET_DIR"
        || name.starts_with("CARGO_PKG_")
        || name.starts_with("CARGO_MANIFEST_")
}

fn git() -> Command {
    let mut git = Command::new("git");
    git.current_dir(build::root());
    git
}
