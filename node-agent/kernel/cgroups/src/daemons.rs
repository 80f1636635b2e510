//! Keeps tasks from taking CPU time and memory away from the node's proxies and DNS server.
//!
//! Each of these daemons has a cgroup `meshctl-daemon-<node>.<command>` at the top of every hierarchy. There it competes
//! with all tasks as one, however many they are, and is outside their memory limit. The scheduler also has only one level
//! of cgroups to update whenever the daemon sleeps or wakes.

use crate::{Cgroup, CgroupError, Hierarchies, create_dir, limit_cpus_v1, write_if_present};
use std::fs;
use std::path::{Path, PathBuf};

/// `http_util::local_peer` recognizes daemons by this.
const PREFIX: &str = "meshctl-daemon-";
/// A daemon's CPU weight, in multiples of the default, which all tasks have together. They keep a twentieth of a core that a
/// daemon saturates.
const CPU_WEIGHT_FACTOR: u64 = 20;
const DEFAULT_SHARES_V1: u64 = 1024;
const DEFAULT_WEIGHT_V2: u64 = 100;
/// The kernel reclaims no memory from a daemon that uses less than this.
const PROTECTED_BYTES: u64 = 256 << 20;
/// Makes the OOM killer choose any task first, unless the process has more than half of the machine's memory.
const OOM_SCORE_ADJ: i32 = -500;

/// Moves the calling process out of the agent's cgroups, into the daemon's.
pub fn join_daemon(node: &str, command: &str) -> Result<(), CgroupError> {
    protect(&join_own(node, command)?)
}

/// The same for a process that gets no protection from tasks.
pub fn join_own(node: &str, command: &str) -> Result<Cgroup, CgroupError> {
    let hierarchies = Hierarchies::detect()?;
    let path = daemon_path(node, command);
    hierarchies.delegate(&path)?;
    let cgroup = hierarchies.at(&path);
    cgroup.dirs().into_iter().try_for_each(create_dir)?;
    cgroup.v1.get("cpuset").map_or(Ok(()), |dir| limit_cpus_v1(dir, None))?;
    cgroup.enter()?;
    Ok(cgroup)
}

impl Cgroup {
    /// All tasks together have 100.
    pub fn set_cpu_weight(&self, weight: u64) -> Result<(), CgroupError> {
        set(self.v1.get("cpu"), "cpu.shares", weight * DEFAULT_SHARES_V1 / DEFAULT_WEIGHT_V2)?;
        set(self.v2.as_ref(), "cpu.weight", weight)
    }
}

fn set(dir: Option<&PathBuf>, file: &str, value: u64) -> Result<(), CgroupError> {
    dir.map_or(Ok(()), |dir| write_if_present(&dir.join(file), &value.to_string()))
}

fn protect(cgroup: &Cgroup) -> Result<(), CgroupError> {
    cgroup.set_cpu_weight(CPU_WEIGHT_FACTOR * DEFAULT_WEIGHT_V2)?;
    // Version 1 cannot reserve memory, only keep it from being swapped out.
    set(cgroup.v1.get("memory"), "memory.swappiness", 0)?;
    set(cgroup.v2.as_ref(), "memory.min", PROTECTED_BYTES)
}

/// Makes the OOM killer prefer tasks to the calling process, unless it has more protection already. Needs
/// `CAP_SYS_RESOURCE`. Tasks do not inherit this.
pub fn avoid_oom_killer() -> std::io::Result<()> {
    const FILE: &str = "/proc/self/oom_score_adj";
    let current: i32 = fs::read_to_string(FILE)?.trim().parse().unwrap_or(0);
    if current > OOM_SCORE_ADJ { fs::write(FILE, OOM_SCORE_ADJ.to_string()) } else { Ok(()) }
}

/// A daemon's version 2 directory. It is created, so that its id is known before the daemon starts.
pub fn daemon_dir(node: &str, command: &str) -> Option<PathBuf> {
    let dir = Hierarchies::detect().ok()?.v2?.join(daemon_path(node, command));
    // If this fails, it does for the daemon too, which logs it.
    let _ = create_dir(&dir);
    Some(dir)
}

/// Kills all processes of a daemon.
pub fn kill_daemon(node: &str, command: &str) -> Result<(), CgroupError> {
    Hierarchies::detect()?.kill(&daemon_path(node, command))
}

/// The cgroups of the node's daemons in the hierarchy that is mounted here, relative to it.
pub(crate) fn of_node(mount: &Path, node: &str) -> Vec<PathBuf> {
    let prefix = format!("{PREFIX}{node}.");
    let names = fs::read_dir(mount).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.filter(|name| name.to_string_lossy().starts_with(&prefix)).map(PathBuf::from).collect()
}

fn daemon_path(node: &str, command: &str) -> PathBuf {
    format!("{PREFIX}{node}.{command}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weight_and_memory_are_set_in_whichever_version_has_the_controller() {
        for (files, expected) in [
            (["cpu.weight", "memory.min"], ["2000", "268435456"]),
            (["cpu.shares", "memory.swappiness"], ["20480", "0"]),
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            for file in files {
                fs::write(dir.path().join(file), "").expect("written");
            }
            let v1 = ["cpu", "memory"].map(|name| (name.to_owned(), dir.path().to_owned())).into();
            protect(&Cgroup { v2: Some(dir.path().to_owned()), v1 }).expect("protected");
            assert_eq!(files.map(|file| fs::read_to_string(dir.path().join(file)).expect("read")), expected);
        }
    }
}
