//! `cargo xtask ui-lint`: type-checks, lints and unit-tests the JavaScript of the web interface.
//!
//! The tools are pinned in control/ui/package-lock.json and installed into target/tools. Building meshctl needs none
//! of them.

use crate::build::{self, root};
use crate::setup::{self, Package};
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const LOCK_FILE: &str = "package-lock.json";

pub fn run() -> Result<()> {
    let ui = root().join("control/ui");
    let modules = install_tools(&ui)?;
    let tool = |name: &str| {
        let mut command = Command::new(modules.join(".bin").join(name));
        command.current_dir(&ui).env("NODE_PATH", &modules);
        command
    };
    build::run(tool("tsc").args(["--project", ".", "--checkJs", "--typeRoots"]).arg(modules.join("@types")))?;
    build::run(tool("eslint").args(["--max-warnings", "0", "."]))?;
    build::run(Command::new("node").args(["--test", "--test-reporter=dot"]).current_dir(&ui))?;
    println!("ui-lint: ok");
    Ok(())
}

/// Installs the packages unless those of this lock file are there, and returns their directory.
fn install_tools(ui: &Path) -> Result<PathBuf> {
    // Node.js from other sources than Debian comes with npm, and conflicts with Debian's package.
    if !Command::new("npm").arg("--version").stdout(Stdio::null()).status().is_ok_and(|status| status.success()) {
        setup::ensure_installed(&[Package::new("npm", "npm", "installs and runs the web interface's linters")])?;
    }
    let home = root().join("target/tools/ui-lint");
    let modules = home.join("node_modules");
    // `npm ci` removes this directory first, so the copy exists only after a complete installation.
    let installed = modules.join(LOCK_FILE);
    let wanted = fs::read(ui.join(LOCK_FILE)).context("failed to read the lock file of the web interface's linters")?;
    if fs::read(&installed).is_ok_and(|installed| installed == wanted) {
        return Ok(modules);
    }
    println!("installing TypeScript and ESLint into target/tools");
    fs::create_dir_all(&home).with_context(|| format!("failed to create {}", home.display()))?;
    for name in ["package.json", LOCK_FILE] {
        fs::copy(ui.join(name), home.join(name)).with_context(|| format!("failed to copy {name}"))?;
    }
    let install = ["ci", "--include=dev", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"];
    build::run(Command::new("npm").args(install).current_dir(&home).stdout(Stdio::null()))?;
    fs::write(installed, wanted).context("failed to note which linters are installed")?;
    Ok(modules)
}
