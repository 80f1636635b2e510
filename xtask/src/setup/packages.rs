//! System packages: installs the missing ones where there is dpkg, and names them elsewhere.

use crate::build::run as call;
use anyhow::{Context, Result, bail};
use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};

#[derive(Clone, Copy)]
pub struct Package {
    /// Its name in Debian.
    name: &'static str,
    /// A program on the PATH, or an absolute path, by which other systems show that they have it.
    provides: &'static str,
    reason: &'static str,
}

impl Package {
    pub const fn new(name: &'static str, provides: &'static str, reason: &'static str) -> Self {
        Self { name, provides, reason }
    }

    fn is_in_dpkg(&self) -> bool {
        let status = Command::new("dpkg-query").args(["-W", "-f", "${db:Status-Status}", self.name]).output();
        status.is_ok_and(|status| status.stdout == b"installed")
    }
}

pub fn ensure_installed(packages: &[Package]) -> Result<()> {
    if !exists("dpkg-query") {
        return require(packages);
    }
    let missing: Vec<Package> = packages.iter().filter(|package| !package.is_in_dpkg()).copied().collect();
    if missing.is_empty() { Ok(()) } else { install(&missing) }
}

pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// A command that runs as root: through sudo, unless this process is root.
pub fn as_root(program: impl AsRef<OsStr>) -> Command {
    if is_root() {
        return Command::new(program);
    }
    let mut sudo = Command::new("sudo");
    sudo.arg(program);
    sudo
}

/// Without dpkg nothing is installed: fails with the list of what is missing.
fn require(packages: &[Package]) -> Result<()> {
    let line = |package: &Package| format!("  {}: {} (Debian: {})", package.provides, package.reason, package.name);
    let missing: Vec<String> = packages.iter().filter(|package| !exists(package.provides)).map(line).collect();
    if !missing.is_empty() {
        bail!("install these with your system's package manager, and run the command again:\n{}", missing.join("\n"));
    }
    Ok(())
}

/// Joining an absolute path to a directory gives that path.
fn exists(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).chain(["/usr/sbin".into()]).any(|directory| directory.join(program).exists())
}

fn install(missing: &[Package]) -> Result<()> {
    println!("installing Debian packages:");
    for Package { name, reason, .. } in missing {
        println!("  {name:<28} {reason}");
    }
    let apt = |arguments: &[&str]| {
        call(as_root("env").args(["DEBIAN_FRONTEND=noninteractive", "apt-get"]).args(arguments).stdout(Stdio::null()))
    };
    apt(&["update", "-qq"])?;
    let names = missing.iter().map(|package| package.name);
    let install = ["install", "-y", "-qq", "--no-install-recommends"].into_iter().chain(names);
    without_services(|| apt(&install.collect::<Vec<_>>()))
}

/// Installs packages without starting their services, as Debian would do by default: a web server that a lab
/// needs must not open the machine's port 80. This is prevented by policy-rc.d (invoke-rc.d(8)). Only labs, which run as
/// root, need packages with services.
fn without_services(install: impl FnOnce() -> Result<()>) -> Result<()> {
    let policy = Path::new("/usr/sbin/policy-rc.d");
    if policy.exists() || !is_root() {
        return install();
    }
    std::fs::write(policy, "#!/bin/sh\nexit 101\n").context("failed to forbid the start of services")?;
    std::fs::set_permissions(policy, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    let result = install();
    std::fs::remove_file(policy).context("failed to allow the start of services again")?;
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_dpkg_only_what_is_missing_is_named() {
        let there = [Package::new("dash", "sh", "a shell"), Package::new("base-files", "/etc", "settings")];
        require(&there).unwrap();
        let absent = Package::new("absent-tools", "no-such-program", "a reason");
        let error = require(&[there[0], absent, there[1]]).unwrap_err().to_string();
        assert!(error.ends_with("again:\n  no-such-program: a reason (Debian: absent-tools)"), "{error}");
    }
}
