//! System packages: installs the missing ones on Debian 12, and names them elsewhere.
//!
//! A package counts as installed if what it provides is there, wherever that came from. So a Docker or an nginx from another
//! source is used as it is.

use super::privileges::{as_root, has_terminal, is_root};
use crate::build::{root, run as call};
use anyhow::{Context, Result, ensure};
use std::ffi::OsString;
use std::io::Write;
use std::process::{Command, Stdio};

/// `--no-remove` makes apt give up instead of removing a package that conflicts.
const APT_INSTALL: [&str; 6] = ["install", "--yes", "-qq", "--no-install-recommends", "--no-remove", "--no-upgrade"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Package {
    /// Its name in Debian 12.
    pub name: &'static str,
    evidence: Evidence,
    pub reason: &'static str,
}

/// How a machine shows that it has a package.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// A program on the PATH, or an absolute path.
    File(&'static str),
    /// A line of shell that succeeds.
    Command(&'static str),
}

impl Package {
    /// `provides` is a program on the PATH, or an absolute path.
    pub const fn new(name: &'static str, provides: &'static str, reason: &'static str) -> Self {
        Self { name, evidence: Evidence::File(provides), reason }
    }

    /// For a package without a file of a fixed name. It is installed if this line of shell succeeds.
    pub const fn with_check(name: &'static str, check: &'static str, reason: &'static str) -> Self {
        Self { name, evidence: Evidence::Command(check), reason }
    }

    pub fn is_installed(&self) -> bool {
        match self.evidence {
            Evidence::File(file) => exists(file),
            Evidence::Command(line) => succeeds(Command::new("sh").args(["-c", line])),
        }
    }

    /// What a user of another system has to look for.
    pub fn provides(&self) -> &'static str {
        match self.evidence {
            Evidence::File(file) => file,
            Evidence::Command(_) => self.name,
        }
    }
}

/// For a command that cannot go on without these packages. Uses sudo if need be.
pub fn ensure_installed(packages: &[Package]) -> Result<()> {
    let wanted = missing(packages);
    if !wanted.is_empty() && is_debian_12() && confirm(&wanted)? {
        install(&wanted)?;
    }
    require(packages)
}

/// Whether packages can be installed without a password.
pub fn can_install() -> bool {
    is_root() && is_debian_12()
}

pub fn missing(packages: &[Package]) -> Vec<Package> {
    let mut missing: Vec<Package> = packages.iter().filter(|package| !package.is_installed()).copied().collect();
    missing.sort();
    missing.dedup_by_key(|package| package.name);
    missing
}

/// Lists the packages that are about to be installed. On a terminal, the user has to agree.
pub fn confirm(packages: &[Package]) -> Result<bool> {
    println!("these Debian packages are missing:");
    for Package { name, reason, .. } in packages {
        println!("  {name:<28} {reason}");
    }
    if !has_terminal() {
        println!("installing them; no package is removed, and no service is started or enabled");
        return Ok(true);
    }
    print!("Install them? No package is removed, and no service is started or enabled. [y/N] ");
    std::io::stdout().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).context("failed to read the answer")?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Installs the packages that apt can add without removing another one, and names the rest.
pub fn install(packages: &[Package]) -> Result<()> {
    // Two parts of `release-check` run at a time, and apt fails instead of waiting for another installation.
    let script = root().join("xtask/src/setup/without-services.sh");
    let lock = std::fs::File::open(&script)?;
    lock.lock()?;

    call(as_root("apt-get").args(["update", "-qq"]))?;
    let wanted: Vec<&str> = packages.iter().map(|package| package.name).collect();
    let accepted =
        installable(&wanted, |names| succeeds(Command::new("apt-get").args(APT_INSTALL).arg("--simulate").args(names)));
    for name in wanted.iter().filter(|name| !accepted.contains(name)) {
        println!(
            "not installing {name}: apt would remove another package, or lacks it; see `apt-get install -s {name}`"
        );
    }
    if accepted.is_empty() {
        return Ok(());
    }
    let mut apt = as_root(script);
    apt.args(["env", "DEBIAN_FRONTEND=noninteractive", "apt-get"]).args(APT_INSTALL).args(accepted);
    call(apt.env("PATH", search_path()).stdin(Stdio::null()).stdout(Stdio::null()))
}

/// The PATH with the directories of daemons, which Debian leaves out for ordinary users and after `su`.
pub fn search_path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin:/sbin");
    path
}

/// Joining an absolute path to a directory gives that path.
pub fn exists(program: &str) -> bool {
    std::env::split_paths(&search_path()).any(|directory| directory.join(program).exists())
}

fn succeeds(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).output().is_ok_and(|output| output.status.success())
}

/// As many of the packages as `apt_accepts` together.
fn installable<'a>(names: &[&'a str], apt_accepts: impl Fn(&[&str]) -> bool) -> Vec<&'a str> {
    if apt_accepts(names) {
        return names.to_vec();
    }
    let mut accepted = Vec::new();
    for name in names {
        accepted.push(*name);
        if !apt_accepts(&accepted) {
            accepted.pop();
        }
    }
    accepted
}

/// Fails with the list of what is missing.
fn require(packages: &[Package]) -> Result<()> {
    let mut lines = Vec::new();
    for package in missing(packages) {
        lines.push(format!("  {}: {} (Debian 12: {})", package.provides(), package.reason, package.name));
    }
    let lines = lines.join("\n");
    ensure!(lines.is_empty(), "install these with your system's package manager, and run the command again:\n{lines}");
    Ok(())
}

/// Other systems with apt have other package names and versions.
fn is_debian_12() -> bool {
    describes_debian_12(&std::fs::read_to_string("/etc/os-release").unwrap_or_default())
}

fn describes_debian_12(os_release: &str) -> bool {
    let fields: Vec<String> = os_release.lines().map(|line| line.replace('"', "")).collect();
    ["ID=debian", "VERSION_ID=12"].iter().all(|wanted| fields.iter().any(|field| field == wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_missing_is_named() {
        let there = [Package::new("dash", "sh", "a shell"), Package::with_check("coreutils", "true", "tools")];
        require(&there).unwrap();
        let absent = Package::new("absent-tools", "no-such-program", "a reason");
        let error = require(&[there[0], absent, there[1], absent]).unwrap_err().to_string();
        assert!(error.ends_with("again:\n  no-such-program: a reason (Debian 12: absent-tools)"), "{error}");
    }

    #[test]
    fn a_package_that_conflicts_does_not_keep_the_others_out() {
        let accepted = installable(&["bird2", "docker.io", "frr"], |names| !names.contains(&"docker.io"));
        assert_eq!(accepted, ["bird2", "frr"]);
    }

    #[test]
    fn later_releases_and_derivatives_are_not_debian_12() {
        assert!(describes_debian_12("NAME=\"Debian GNU/Linux\"\nVERSION_ID=\"12\"\nID=debian\n"));
        assert!(!describes_debian_12("VERSION_ID=\"13\"\nID=debian\n"));
        assert!(!describes_debian_12("VERSION_ID=\"12\"\nID=raspbian\nID_LIKE=debian\n"));
    }
}
