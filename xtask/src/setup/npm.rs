//! Installs npm packages into target/tools, at the versions of a lock file.

use crate::build::{self, root};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const LOCK_FILE: &str = "package-lock.json";
/// The major version in `engines` of each package.json.
const NODE_MIN: u32 = 26;

/// Installs the identity provider of the test of single sign-on.
pub fn oidc_provider() -> Result<()> {
    install(&root().join("tests/netns/oidc"), "oidc-provider", "oidc-provider").map(drop)
}

/// Installs the packages of `source` unless those of its lock file are there, and returns their directory.
pub fn install(source: &Path, name: &str, what: &str) -> Result<PathBuf> {
    let major = netns::run(Command::new("node").args(["--print", "parseInt(process.versions.node)"]));
    let major = major.ok().and_then(|text| text.trim().parse().ok());
    ensure!(major >= Some(NODE_MIN), "install Node.js {NODE_MIN} or later, with npm");
    let home = netns::artifacts::tool(name);
    let modules = home.join("node_modules");
    // `npm ci` removes this directory first, so the copy exists only after a complete installation.
    let installed = modules.join(LOCK_FILE);
    let wanted = fs::read(source.join(LOCK_FILE)).with_context(|| format!("failed to read the lock file of {what}"))?;
    if fs::read(&installed).is_ok_and(|installed| installed == wanted) {
        return Ok(modules);
    }
    println!("installing {what} into target/tools");
    fs::create_dir_all(&home).with_context(|| format!("failed to create {}", home.display()))?;
    for name in ["package.json", LOCK_FILE] {
        fs::copy(source.join(name), home.join(name)).with_context(|| format!("failed to copy {name}"))?;
    }
    let install = ["ci", "--include=dev", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"];
    build::run(Command::new("npm").args(install).current_dir(&home).stdout(Stdio::null()))?;
    fs::write(installed, wanted).with_context(|| format!("failed to note the installed versions of {what}"))?;
    Ok(modules)
}
