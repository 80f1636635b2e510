//! Finds out what this process may do on this machine. Being root is not enough: in a container, root usually lacks
//! capabilities, and its cgroups are read-only.

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{AccessFlags, access};
use std::ffi::OsStr;
use std::fs;
use std::io::IsTerminal;
use std::process::Command;

/// What an agent and its tasks use, by their numbers in linux/capability.h.
const CAPABILITIES: [(u32, &str); 12] = [
    (21, "CAP_SYS_ADMIN"),
    (12, "CAP_NET_ADMIN"),
    (0, "CAP_CHOWN"),
    (1, "CAP_DAC_OVERRIDE"),
    (3, "CAP_FOWNER"),
    (5, "CAP_KILL"),
    (6, "CAP_SETGID"),
    (7, "CAP_SETUID"),
    (8, "CAP_SETPCAP"),
    (13, "CAP_NET_RAW"),
    (19, "CAP_SYS_PTRACE"),
    (27, "CAP_MKNOD"),
];

/// docs/start/requirements.md has it, too.
const KERNEL_MIN: (u32, u32) = (6, 1);
const BPFFS: &str = "/sys/fs/bpf";

pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// Whether there is someone to answer a question.
pub fn has_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

/// A command that runs as root: through sudo, unless this process is root. Without a terminal, sudo fails instead of
/// waiting for a password.
pub fn as_root(program: impl AsRef<OsStr>) -> Command {
    if is_root() {
        return Command::new(program);
    }
    let mut sudo = Command::new("sudo");
    if !std::io::stdin().is_terminal() {
        sudo.arg("--non-interactive");
    }
    sudo.arg(program);
    sudo
}

/// Fails, with the reason, unless this process can make namespaces, mounts and cgroups, and act as other users.
pub fn check_root() -> Result<()> {
    ensure!(is_root(), "this user is not root");
    let status = fs::read_to_string("/proc/self/status").context("failed to read /proc/self/status")?;
    if let Some(capability) = first_missing_capability(&status) {
        anyhow::bail!("this process lacks {capability}");
    }
    // A kernel without user namespaces has no such file.
    let users = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    let is_initial_namespace = users.is_empty() || users.split_whitespace().eq(["0", "0", "4294967295"]);
    ensure!(is_initial_namespace, "this process is root only in a user namespace");
    // The namespace ends with the thread.
    let unshared = std::thread::spawn(|| unshare(CloneFlags::CLONE_NEWNET)).join();
    ensure!(matches!(unshared, Ok(Ok(()))), "this process may not create a network namespace");
    let hierarchies = ["/sys/fs/cgroup/cgroup.procs", "/sys/fs/cgroup/memory/cgroup.procs"];
    let has_cgroups = hierarchies.iter().any(|file| access(*file, AccessFlags::W_OK).is_ok());
    ensure!(has_cgroups, "/sys/fs/cgroup is read-only or not mounted");
    Ok(())
}

/// Fails, with the reason, unless root can load and pin the kernel programs. Mounts bpffs if it is not mounted.
pub fn prepare_ebpf() -> Result<()> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").context("failed to read the kernel's version")?;
    ensure!(kernel_version(&release) >= Some(KERNEL_MIN), "Linux {} is too old", release.trim());
    let mounts = fs::read_to_string("/proc/mounts").context("failed to read /proc/mounts")?;
    if !mounts.lines().any(|line| line.split(' ').skip(1).take(2).eq([BPFFS, "bpf"])) {
        println!("mounting bpffs at {BPFFS}: tests pin maps and links there");
        let mounted = netns::run(Command::new("mount").args(["-t", "bpf", "bpf", BPFFS]));
        mounted.with_context(|| format!("failed to mount bpffs at {BPFFS}"))?;
    }
    access(BPFFS, AccessFlags::W_OK).with_context(|| format!("{BPFFS} is not writable"))
}

/// `status` is the text of /proc/self/status.
fn first_missing_capability(status: &str) -> Option<&'static str> {
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    CAPABILITIES.iter().find(|(number, _)| effective & (1 << number) == 0).map(|(_, name)| *name)
}

fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|character: char| !character.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockers_default_capabilities_are_not_enough() {
        assert_eq!(first_missing_capability("CapEff:\t000001ffffffffff\n"), None);
        assert_eq!(first_missing_capability("CapEff:\t00000000a80425fb\n"), Some("CAP_SYS_ADMIN"));
    }

    #[test]
    fn kernel_versions_are_compared_as_numbers() {
        assert!(kernel_version("6.12.48+deb13-amd64\n") >= Some(KERNEL_MIN));
        assert!(kernel_version("5.15.0-91-generic\n") < Some(KERNEL_MIN));
    }
}
