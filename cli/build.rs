//! Records the commit for `meshctl version`, and links the program at a fixed address. Every task has a supervisor
//! process that runs this binary, and relocating it at load time would cost each of them a megabyte of memory and most
//! of its start-up time.

use std::env;
use std::path::Path;
use std::process::Command;

/// Digits of the commit hash that are shown.
const COMMIT_LENGTH: usize = 8;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=MESHCTL_COMMIT");
    let commit = env::var("MESHCTL_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(checked_out_commit);
    let suffix = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    println!("cargo::rustc-env=MESHCTL_VERSION_SUFFIX={suffix}");

    if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system != "linux") {
        return;
    }

    // `cargo install --git` ignores `.cargo/config.toml`, which asks for the static C runtime.
    if env::var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|features| features.split(',').any(|name| name == "crt-static")) {
        println!("cargo::rustc-link-arg-bins=-static");
    }
    println!("cargo::rustc-link-arg-bins=-no-pie");

    // Identical code folding merges the copies that crates make of generic functions, with their constants. Only lld
    // takes these flags, so `cargo xtask` asks for it where it knows the linker. Its `-O2` merges the ends of strings.
    println!("cargo::rerun-if-env-changed=MESHCTL_ICF");
    if env::var_os("MESHCTL_ICF").is_some() {
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all,--ignore-data-address-equality,-O2");
    }
}

/// `None` for sources without a repository of their own, such as a tarball unpacked inside another checkout.
fn checked_out_commit() -> Option<String> {
    if !Path::new("../.git").exists() {
        return None;
    }
    // The reflog covers a branch that is packed and so has no file. A missing file would rerun this at every build.
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    let names = ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref());
    let files = names.filter_map(|name| git(&["rev-parse", "--git-path", name]));
    files.filter(|file| Path::new(file).exists()).for_each(|file| println!("cargo::rerun-if-changed={file}"));
    git(&["rev-parse", "HEAD"])?.get(..COMMIT_LENGTH).map(str::to_owned)
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
