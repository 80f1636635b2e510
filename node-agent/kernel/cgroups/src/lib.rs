//! Manages the cgroups of tasks on version 1, version 2 and hybrid systems.
//!
//! A task has a directory `meshctl/<node>/<allocation>.<task>` in every relevant hierarchy: those that
//! limit it, the one used for killing it (`cgroup.kill` of version 2, else the version 1 freezer), and
//! those by which systemd would count it as part of the agent's unit.

mod daemons;
mod device_program;
mod devices;
mod freezer;
mod limits;

pub use daemons::{avoid_oom_killer, daemon_dir, join_daemon, join_own, kill_daemon};
pub use device_program::Mknod;
pub use limits::{CpuQuota, Limits};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{AccessFlags, Pid, access};
use ordered::CollectMap;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

const TOP: &str = "meshctl";
const MOUNTINFO: &str = "/proc/self/mountinfo";

/// Cgroup of all supervisors of a node.
const SUPERVISORS: &str = "supervisors";

/// Podman's cgroup for its monitor processes. The one that reports how a command in a container ended
/// keeps running for five minutes, in any case.
const PODMAN_CONMON: &str = "conmon";

/// Podman's prefix for the names of its containers' cgroups, followed by the container's id.
pub const PODMAN_PREFIX: &str = "libpod-";

/// Length of a container id.
const CONTAINER_ID: usize = 64;

/// How long to wait for killed processes to disappear; one in uninterruptible sleep can take forever.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    #[error("failed to {action} {path}")]
    Io {
        path: PathBuf,
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("no cgroup hierarchy for {name} is mounted; mount cgroup2 on /sys/fs/cgroup")]
    Missing { name: &'static str },
    #[error("cgroup {path} still has processes of an earlier run; stop them first")]
    Busy { path: PathBuf },
    #[error("cgroup {path} uses {used_mb} MB of memory, which exceeds the new limit")]
    InUse { path: PathBuf, used_mb: u64 },
    #[error("timed out waiting for the killed processes of cgroup {path} to exit; check their state with `ps`")]
    Unkillable { path: PathBuf },
}

/// The mounted cgroup hierarchies.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Hierarchies {
    pub v2: Option<PathBuf>,
    /// Controllers available in version 2; empty if version 1 has them all.
    pub v2_controllers: BTreeSet<String>,
    /// Version 1 hierarchies by controller. `name=systemd` has none.
    pub v1: BTreeMap<String, PathBuf>,
}

/// The cgroup directories of one task. They are stored in its state file, so that they can be cleaned
/// up without a search.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Cgroup {
    pub v2: Option<PathBuf>,
    /// Directories by controller. Hierarchies that are mounted together share a path.
    pub v1: BTreeMap<String, PathBuf>,
}

impl Hierarchies {
    const V1_WANTED: [&'static str; 8] =
        ["cpu", "cpuacct", "cpuset", "devices", "memory", "pids", "freezer", "name=systemd"];
    const V2_WANTED: [&'static str; 3] = ["cpu", "memory", "pids"];

    pub fn detect() -> Result<Self, CgroupError> {
        let path = Path::new(MOUNTINFO);
        let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let found = fs::File::open(path).and_then(|file| Self::read(BufReader::new(file), &membership));
        let mut found = found.map_err(io_error(path, "read"))?;
        if let Some(top) = &found.v2 {
            let list = top.join("cgroup.controllers");
            let text = fs::read_to_string(&list).map_err(io_error(&list, "read"))?;
            found.v2_controllers = text.split_whitespace().map(str::to_owned).collect();
        }
        Ok(found)
    }

    /// Parses `/proc/self/mountinfo`. The first mount of a hierarchy counts.
    pub fn parse(mountinfo: &str) -> Self {
        let mut found = Self::default();
        found.add_mounts(mountinfo);
        found
    }

    /// Like [`Self::parse`], but stops when it has every hierarchy that `membership`, from `/proc/self/cgroup`, names. Each
    /// task adds a mount, so reading all of them for each start would take quadratic time.
    fn read(mountinfo: impl BufRead, membership: &str) -> io::Result<Self> {
        let controllers = membership.lines().filter_map(|line| line.split(':').nth(1)).flat_map(|list| list.split(','));
        // Version 2 has an empty list of controllers.
        let wanted: Vec<&str> = controllers.filter(|name| name.is_empty() || Self::V1_WANTED.contains(name)).collect();
        let mut found = Self::default();
        for line in mountinfo.lines() {
            found.add_mounts(&line?);
            let is_found =
                |name: &&str| if name.is_empty() { found.v2.is_some() } else { found.v1.contains_key(*name) };
            if !wanted.is_empty() && wanted.iter().all(is_found) {
                break;
            }
        }
        Ok(found)
    }

    fn add_mounts(&mut self, mountinfo: &str) {
        for (mount, kind, options) in mounts(mountinfo) {
            match kind {
                "cgroup2" => drop(self.v2.get_or_insert(mount)),
                _ => self.add_v1(options, &mount),
            }
        }
    }

    /// The first controller or feature that tasks need and no hierarchy has.
    pub fn missing(&self) -> Option<&'static str> {
        let limited = |name: &&str| self.v1.contains_key(*name) || self.v2_controllers.contains(*name);
        let unlimited = Self::V2_WANTED.into_iter().find(|name| !limited(name));
        let no_killer = self.v2.is_none() && !self.v1.contains_key("freezer");
        unlimited.or(no_killer.then_some("freezer"))
    }

    fn add_v1(&mut self, options: &str, mount: &Path) {
        for name in options.split(',').filter(|name| Self::V1_WANTED.contains(name)) {
            self.v1.entry(name.to_owned()).or_insert_with(|| mount.to_owned());
        }
    }

    /// Parses `/proc/PID/cgroup`, with lines of the form `number:controllers:path`. Version 2 has the
    /// number 0 and no controllers.
    fn parse_membership(&self, text: &str) -> Cgroup {
        let mut found = Cgroup::default();
        for line in text.lines() {
            let mut fields = line.splitn(3, ':').skip(1);
            let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
            let path = path.trim_start_matches('/');
            if path.is_empty() {
                // In the root cgroup: a process that is exiting has already left its own.
                continue;
            }
            if controllers.is_empty() {
                found.v2 = self.v2.as_ref().map(|mount| mount.join(path));
            }
            for name in controllers.split(',') {
                let mount = self.v1.get(name).map(|mount| (name.to_owned(), mount.join(path)));
                found.v1.extend(mount);
            }
        }
        found
    }

    fn at(&self, path: &Path) -> Cgroup {
        let v1 = self.v1.iter().map(|(name, mount)| (name.clone(), mount.join(path))).collect_map();
        Cgroup { v2: self.v2.as_ref().map(|mount| mount.join(path)), v1 }
    }

    /// Kills all processes of the cgroup at this path, if it exists.
    fn kill(&self, path: &Path) -> Result<(), CgroupError> {
        let cgroup = self.at(path);
        if cgroup.is_gone() { Ok(()) } else { cgroup.kill_all() }
    }

    /// Enables controllers level by level down to a version 2 cgroup, which otherwise lacks their files.
    fn delegate(&self, path: &Path) -> Result<(), CgroupError> {
        let Some(top) = &self.v2 else { return Ok(()) };
        let wanted: Vec<_> =
            Self::V2_WANTED.into_iter().chain(["cpuset"]).filter(|name| self.v2_controllers.contains(*name)).collect();
        for ancestor in path.ancestors().skip(1).collect::<Vec<_>>().into_iter().rev() {
            let dir = top.join(ancestor);
            create_dir(&dir)?;
            for name in &wanted {
                write(&dir.join("cgroup.subtree_control"), &format!("+{name}"))?;
            }
        }
        Ok(())
    }
}

impl Cgroup {
    /// Returns the directories' paths without creating them. Fails if processes of an earlier run are left
    /// in them.
    pub fn claim(hierarchies: &Hierarchies, path: &Path) -> Result<Self, CgroupError> {
        if let Some(name) = hierarchies.missing() {
            return Err(CgroupError::Missing { name });
        }
        let cgroup = hierarchies.at(path);
        match cgroup.busy()? {
            Some(dir) => Err(CgroupError::Busy { path: dir.to_owned() }),
            None => Ok(cgroup),
        }
    }

    /// The current cgroup of any process. Only for reading, because it may belong to somebody else.
    pub fn of_process(hierarchies: &Hierarchies, pid: i32) -> Self {
        let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        hierarchies.parse_membership(&text)
    }

    /// Keeps only directories whose path contains the name. In hierarchies that an engine does not use, its
    /// containers are in the engine's own cgroup.
    pub fn named(self, name: &str) -> Self {
        let is_own = |dir: &PathBuf| !name.is_empty() && dir.to_string_lossy().contains(name);
        Self { v2: self.v2.filter(is_own), v1: self.v1.into_iter().filter(|(_, dir)| is_own(dir)).collect_map() }
    }

    pub fn is_empty(&self) -> bool {
        self.v2.is_none() && self.v1.is_empty()
    }

    /// Whether a process is in all of the directories.
    pub fn has(&self, pid: i32) -> bool {
        self.dirs().into_iter().all(|dir| processes(dir).is_ok_and(|all| all.contains(&pid)))
    }

    /// Creates the directories and sets the limits.
    pub fn create(&self, hierarchies: &Hierarchies, path: &Path, limits: &Limits) -> Result<(), CgroupError> {
        hierarchies.delegate(path)?;
        self.dirs().into_iter().try_for_each(create_dir)?;
        self.limit(hierarchies, limits)
    }

    /// Moves the calling process out of the agent's cgroups, into the one of the node's supervisors.
    pub fn join_supervisors(hierarchies: &Hierarchies, node: &str) -> Result<(), CgroupError> {
        let path: PathBuf = [TOP, node, SUPERVISORS].iter().collect();
        hierarchies.delegate(&path)?;
        let cgroup = hierarchies.at(&path);
        cgroup.dirs().into_iter().try_for_each(create_dir)?;
        cgroup.v1.get("cpuset").map_or(Ok(()), |dir| limit_cpus_v1(dir, None))?;
        cgroup.enter()
    }

    /// Moves the calling process into the cgroup; its children inherit that.
    pub fn enter(&self) -> Result<(), CgroupError> {
        self.dirs().into_iter().try_for_each(|dir| write(&dir.join("cgroup.procs"), "0"))
    }

    /// Kills all processes, and returns when none is left.
    pub fn kill_all(&self) -> Result<(), CgroupError> {
        match (&self.v2, self.v1.get("freezer")) {
            (Some(dir), _) if dir.join("cgroup.kill").exists() => {
                self.await_empty(|| write(&dir.join("cgroup.kill"), "1"))
            }
            (_, Some(dir)) => self.await_empty(|| kill_frozen(dir)),
            (Some(dir), None) => self.await_empty(|| kill_each(dir)),
            (None, None) => Ok(()),
        }
    }

    /// Calls `kill_round` until no hierarchy has a process left. A process that is just being moved in appears in some
    /// hierarchies before others.
    fn await_empty(&self, kill_round: impl Fn() -> Result<(), CgroupError>) -> Result<(), CgroupError> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        while let Some(dir) = self.busy()? {
            if Instant::now() > deadline {
                return Err(CgroupError::Unkillable { path: dir.to_owned() });
            }
            kill_round()?;
            sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    /// A directory that still has processes.
    fn busy(&self) -> Result<Option<&Path>, CgroupError> {
        for dir in self.dirs() {
            if !all_processes(dir)?.is_empty() {
                return Ok(Some(dir));
            }
        }
        Ok(None)
    }

    /// Whether [`Self::restrict_devices`] has any effect.
    pub fn can_restrict_devices(&self) -> bool {
        self.v1.contains_key("devices") || self.v2.is_some()
    }

    /// Restricts access to the standard devices and those in `own`. Only for a cgroup without processes.
    pub fn restrict_devices(&self, own: &[PathBuf], mknod: Mknod) -> Result<(), CgroupError> {
        let mut rules = devices::DEFAULT_DEVICES.to_vec();
        rules.extend(own.iter().filter_map(|file| devices::rule_of(file)));
        // The entry points of VPNs create it themselves.
        rules.extend((mknod == Mknod::Any).then_some(devices::TUN));
        match (self.v1.get("devices"), &self.v2) {
            (Some(dir), _) => {
                write(&dir.join("devices.deny"), "a")?;
                let mut lines: Vec<String> = rules.iter().map(|rule| devices::line(rule, mknod)).collect();
                if mknod == Mknod::Any {
                    lines.extend(["c *:* m", "b *:* m"].map(String::from));
                }
                lines.iter().try_for_each(|line| write(&dir.join("devices.allow"), line))
            }
            (None, Some(dir)) => {
                device_program::allow_devices(dir, &rules, mknod).map_err(io_error(dir, "restrict the devices of"))
            }
            (None, None) => Ok(()),
        }
    }

    /// Restricts the processes to these cores; `cpus` has the form `0-3,6`.
    pub fn set_cpuset(&self, cpus: &str) -> Result<(), CgroupError> {
        let v2 = self.v2.as_ref().filter(|_| !self.v1.contains_key("cpuset"));
        let files = self.v1.get("cpuset").or(v2).map(|dir| dir.join("cpuset.cpus"));
        files.filter(|file| file.exists()).map_or(Ok(()), |file| write(&file, cpus))
    }

    /// Number of processes that the kernel killed in this cgroup for lack of memory.
    pub fn oom_kills(&self) -> u64 {
        let v1 = self.v1.get("memory").map(|dir| dir.join("memory.oom_control"));
        let file = v1.or_else(|| self.v2.as_ref().map(|dir| dir.join("memory.events")));
        let text = file.and_then(|file| fs::read_to_string(file).ok()).unwrap_or_default();
        let count = text.lines().find_map(|line| line.strip_prefix("oom_kill "));
        count.and_then(|count| count.trim().parse().ok()).unwrap_or(0)
    }

    /// Removes the directories, which must have no processes.
    pub fn remove(&self) -> Result<(), CgroupError> {
        self.dirs().into_iter().try_for_each(remove_dir)
    }

    pub fn is_gone(&self) -> bool {
        self.dirs().into_iter().all(|dir| !dir.exists())
    }

    fn dirs(&self) -> BTreeSet<&Path> {
        self.v1.values().chain(&self.v2).map(PathBuf::as_path).collect()
    }

    /// Changes the CPU and memory limits. Fails if more memory is in use than the new limit allows: version
    /// 1 refuses that itself, and version 2 would kill a process.
    pub fn resize(&self, limits: &Limits) -> Result<(), CgroupError> {
        if let (None, Some(dir)) = (self.v1.get("memory"), &self.v2) {
            let used = anonymous_memory(dir)?;
            if used > limits.memory_ceiling() {
                return Err(CgroupError::InUse { path: dir.clone(), used_mb: used >> 20 });
            }
        }
        self.set_cpu_and_memory(limits)
    }

    fn set_cpu_and_memory(&self, limits: &Limits) -> Result<(), CgroupError> {
        let shares = limits.cpu_mhz.clamp(2, 262_144);
        match (self.v1.get("cpu"), &self.v2) {
            (Some(dir), _) => limit_cpu_v1(dir, shares, limits.cpu_quota)?,
            (None, Some(dir)) => limit_cpu_v2(dir, shares, limits.cpu_quota)?,
            (None, None) => {}
        }
        match (self.v1.get("memory"), &self.v2) {
            (Some(dir), _) => limit_memory_v1(dir, limits),
            (None, Some(dir)) => limit_memory_v2(dir, limits),
            (None, None) => Ok(()),
        }
    }

    fn limit(&self, hierarchies: &Hierarchies, limits: &Limits) -> Result<(), CgroupError> {
        self.set_cpu_and_memory(limits)?;
        match (self.v1.get("cpuset"), &self.v2, &limits.cpuset) {
            (Some(dir), _, _) => limit_cpus_v1(dir, limits.cpuset.as_deref())?,
            (None, Some(dir), Some(cpus)) => write(&dir.join("cpuset.cpus"), cpus)?,
            _ => {}
        }
        let pids = self.v1.get("pids").or(self.v2.as_ref().filter(|_| hierarchies.v2_controllers.contains("pids")));
        pids.map_or(Ok(()), |dir| write(&dir.join("pids.max"), &limits.pids_max.to_string()))
    }
}

/// Why this process cannot give tasks their cgroups, or `None` if it can.
pub fn unusable_reason() -> Option<String> {
    let found = match Hierarchies::detect() {
        Ok(found) => found,
        Err(error) => return Some(usertext::one_line(&error)),
    };
    if let Some(name) = found.missing() {
        return Some(format!("no cgroup hierarchy for {name} is mounted"));
    }
    unwritable_mount(&found).map(|mount| format!("the agent may not create cgroups in {}", mount.display()))
}

/// Whether a hierarchy is mounted read-only, or this process lacks the permission to write to it.
pub fn is_read_only() -> bool {
    Hierarchies::detect().is_ok_and(|found| unwritable_mount(&found).is_some())
}

fn unwritable_mount(found: &Hierarchies) -> Option<&PathBuf> {
    // The top of a version 1 hierarchy has mode 0555, which root may write to nevertheless.
    found.v2.iter().chain(found.v1.values()).find(|mount| access(*mount, AccessFlags::W_OK).is_err())
}

fn mountinfo() -> Result<String, CgroupError> {
    let path = Path::new(MOUNTINFO);
    fs::read_to_string(path).map_err(io_error(path, "read"))
}

/// Parses all cgroup mounts: mount point, type and options.
fn mounts(mountinfo: &str) -> impl Iterator<Item = (PathBuf, &str, &str)> {
    mountinfo.lines().filter_map(|line| {
        let (left, right) = line.split_once(" - ")?;
        let mut right = right.split(' ');
        let kind = right.next()?;
        let options = right.nth(1)?;
        let mount = left.split(' ').nth(4)?;
        kind.starts_with("cgroup").then(|| (unescape(mount), kind, options))
    })
}

/// Parent cgroup of everything that runs on a node, in the form that container engines expect.
pub fn of_node(node: &str) -> String {
    format!("/{TOP}/{node}")
}

/// Limits the memory of all tasks of a node together. This protects the system's reserved memory even
/// if tasks use up to their `memory_max`. Includes containers if their engine creates cgroups itself.
pub fn limit_node(node: &str, memory_bytes: u64) -> Result<(), CgroupError> {
    let hierarchies = Hierarchies::detect()?;
    let path: PathBuf = [TOP, node].iter().collect();
    hierarchies.delegate(&path.join(SUPERVISORS))?;
    let cgroup = hierarchies.at(&path);
    match (cgroup.v1.get("memory"), &cgroup.v2) {
        (Some(dir), _) => {
            create_dir(dir)?;
            write(&dir.join("memory.limit_in_bytes"), &memory_bytes.to_string())
        }
        (None, Some(dir)) => write_if_present(&dir.join("memory.max"), &memory_bytes.to_string()),
        (None, None) => Ok(()),
    }
}

/// Names of the cgroups that engines created for a node's containers: container ids, prefixed with
/// `libpod-` by Podman.
pub fn containers(node: &str) -> Result<BTreeSet<String>, CgroupError> {
    let is_id = |name: &str| name.len() == CONTAINER_ID && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mut names = groups(node)?;
    names.retain(|name| is_id(name.trim_start_matches(PODMAN_PREFIX)));
    Ok(names)
}

/// Names of a node's cgroups, in any hierarchy.
fn groups(node: &str) -> Result<BTreeSet<String>, CgroupError> {
    let mountinfo = mountinfo()?;
    let entries = mounts(&mountinfo).flat_map(|(mount, ..)| fs::read_dir(mount.join(TOP).join(node)));
    let entries = entries.flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    Ok(dirs.filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// Kills everything that runs for a node: tasks, their supervisors and the node's daemons.
pub fn kill_node(node: &str) -> Result<(), CgroupError> {
    let hierarchies = Hierarchies::detect()?;
    let mut paths: BTreeSet<PathBuf> = groups(node)?.iter().map(|group| [TOP, node, group].iter().collect()).collect();
    paths.extend(mounts(&mountinfo()?).flat_map(|(mount, ..)| daemons::of_node(&mount, node)));
    paths.iter().try_for_each(|path| hierarchies.kill(path))
}

/// Kills and removes what is left of a container that its engine does not know. An engine that dies
/// while creating a container leaves a process that waits forever to be started.
pub fn clear_container(node: &str, name: &str) -> Result<(), CgroupError> {
    let path: PathBuf = [TOP, node, name].iter().collect();
    Hierarchies::detect()?.at(&path).kill_all()?;
    // Engines use hierarchies that we do not.
    mounts(&mountinfo()?).try_for_each(|(mount, ..)| remove_dir(&mount.join(&path)))
}

/// Removes a node's remaining cgroups once none of its tasks is running. Checks all hierarchies,
/// because engines use some that we do not.
pub fn remove_node(node: &str) -> Result<(), CgroupError> {
    for (mount, ..) in mounts(&mountinfo()?) {
        let top = mount.join(TOP);
        let dir = mount.join(TOP).join(node);
        let inside = fs::read_dir(&dir).into_iter().flatten().flatten().map(|entry| entry.path());
        for group in inside.filter(|path| path.is_dir()) {
            if group.ends_with(PODMAN_CONMON) {
                let leave = |pid: i32| write(&mount.join("cgroup.procs"), &pid.to_string());
                // A process that ends meanwhile has left the cgroup as well.
                processes(&group)?.into_iter().for_each(|pid| drop(leave(pid)));
            }
            remove_dir(&group)?;
        }
        remove_dir(&dir)?;
        daemons::of_node(&mount, node).iter().try_for_each(|daemon| remove_dir(&mount.join(daemon)))?;
        // Fails if other nodes on this machine still use it.
        let _ = fs::remove_dir(top);
    }
    Ok(())
}

/// Converts CPU shares of version 1 (2-262144) to weights of version 2 (1-10000), like systemd and
/// runc.
fn weight(shares: u64) -> u64 {
    1 + (shares - 2) * 9_999 / 262_142
}

fn limit_cpu_v1(dir: &Path, shares: u64, quota: Option<CpuQuota>) -> Result<(), CgroupError> {
    write(&dir.join("cpu.shares"), &shares.to_string())?;
    let Some(quota) = quota else { return Ok(()) };
    write(&dir.join("cpu.cfs_period_us"), &quota.period_us.to_string())?;
    write(&dir.join("cpu.cfs_quota_us"), &quota.us.to_string())
}

fn limit_cpu_v2(dir: &Path, shares: u64, quota: Option<CpuQuota>) -> Result<(), CgroupError> {
    write(&dir.join("cpu.weight"), &weight(shares).to_string())?;
    let Some(quota) = quota else { return Ok(()) };
    write(&dir.join("cpu.max"), &format!("{} {}", quota.us, quota.period_us))
}

/// Sets the cores of a version 1 cpuset. It accepts processes only after `cpuset.cpus` and
/// `cpuset.mems` are set at every level.
fn limit_cpus_v1(dir: &Path, cpus: Option<&str>) -> Result<(), CgroupError> {
    let above: Vec<_> = dir.ancestors().take_while(|dir| dir.join("cpuset.cpus").exists()).collect();
    for pair in above.windows(2).rev() {
        for file in ["cpuset.cpus", "cpuset.mems"] {
            let own = pair[0].join(file);
            let parents = pair[1].join(file);
            let text = fs::read_to_string(&own).map_err(io_error(&own, "read"))?;
            if text.trim().is_empty() {
                let inherited = fs::read_to_string(&parents).map_err(io_error(&parents, "read"))?;
                write(&own, inherited.trim())?;
            }
        }
    }
    cpus.map_or(Ok(()), |cpus| write(&dir.join("cpuset.cpus"), cpus))
}

fn limit_memory_v1(dir: &Path, limits: &Limits) -> Result<(), CgroupError> {
    let limit = limits.memory_ceiling().to_string();
    // Limits memory plus swap, so that the task cannot swap instead of failing. Exists only if the kernel
    // accounts for swap. The value must never be below the plain memory limit, so it is written before
    // that to raise it, and after that to lower it; the attempt in the wrong order fails harmlessly.
    let with_swap = dir.join("memory.memsw.limit_in_bytes");
    let _ = write_if_present(&with_swap, &limit);
    write(&dir.join("memory.limit_in_bytes"), &limit)?;
    write_if_present(&with_swap, &limit)?;
    let reserved = limits.memory_max_bytes.map_or("-1".to_owned(), |_| limits.memory_bytes.to_string());
    write(&dir.join("memory.soft_limit_in_bytes"), &reserved)
}

fn limit_memory_v2(dir: &Path, limits: &Limits) -> Result<(), CgroupError> {
    write(&dir.join("memory.max"), &limits.memory_ceiling().to_string())?;
    let reserved = limits.memory_max_bytes.map_or(0, |_| limits.memory_bytes);
    write(&dir.join("memory.low"), &reserved.to_string())?;
    write_if_present(&dir.join("memory.swap.max"), "0")?;
    write_if_present(&dir.join("memory.oom.group"), if limits.oom_kills_one_process { "0" } else { "1" })
}

/// Anonymous memory of a version 2 cgroup, which cannot be reclaimed by writing files back.
fn anonymous_memory(dir: &Path) -> Result<u64, CgroupError> {
    let file = dir.join("memory.stat");
    let text = fs::read_to_string(&file).map_err(io_error(&file, "read"))?;
    let bytes = text.lines().find_map(|line| line.strip_prefix("anon ")?.parse().ok());
    Ok(bytes.unwrap_or(0))
}

/// Kills all processes while they are frozen. Then none can fork or exit, so the list is complete and
/// no process id is reused.
fn kill_frozen(dir: &Path) -> Result<(), CgroupError> {
    let state = dir.join("freezer.state");
    write(&state, "FROZEN")?;
    let deadline = Instant::now() + Duration::from_millis(500);
    while fs::read_to_string(&state).is_ok_and(|now| now.trim() != "FROZEN") && Instant::now() < deadline {
        sleep(Duration::from_millis(1));
    }
    let killed = kill_each(dir);
    write(&state, "THAWED")?;
    killed
}

fn kill_each(dir: &Path) -> Result<(), CgroupError> {
    for pid in all_processes(dir)? {
        match kill(Pid::from_raw(pid), Signal::SIGKILL) {
            Ok(()) | Err(Errno::ESRCH) => {}
            Err(errno) => return Err(io_error(dir, "kill the processes of")(errno.into())),
        }
    }
    Ok(())
}

/// The cgroup and its descendants, parents first. A task that runs as root on the node can create child cgroups.
fn tree(top: &Path) -> Vec<PathBuf> {
    let mut found = vec![top.to_owned()];
    let mut next = 0;
    while let Some(dir) = found.get(next) {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let inner = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        found.extend(inner.map(|entry| entry.path()));
        next += 1;
    }
    found
}

/// Ids of the running processes in the cgroup and those below it.
fn all_processes(top: &Path) -> Result<Vec<i32>, CgroupError> {
    let by_cgroup: Vec<Vec<i32>> = tree(top).iter().map(|dir| processes(dir)).collect::<Result<_, _>>()?;
    Ok(by_cgroup.concat())
}

/// Ids of the running processes. The kernel omits those that have ended, including zombies.
fn processes(dir: &Path) -> Result<Vec<i32>, CgroupError> {
    match fs::read_to_string(dir.join("cgroup.procs")) {
        // A 0 stands for a process in a foreign pid namespace, which we cannot signal.
        Ok(text) => Ok(text.lines().filter_map(|pid| pid.parse().ok()).filter(|pid| *pid > 0).collect()),
        // A threaded cgroup has no such list: its processes are in that of a cgroup above it.
        Err(error) if is_gone(&error) || error.raw_os_error() == Some(Errno::EOPNOTSUPP as i32) => Ok(Vec::new()),
        Err(source) => Err(io_error(dir, "list the processes of")(source)),
    }
}

fn create_dir(dir: &Path) -> Result<(), CgroupError> {
    // A sibling that ends may remove the parent directory while ours is being created.
    let created = (0..5).find_map(|_| fs::create_dir_all(dir).ok());
    created.map_or_else(|| fs::create_dir_all(dir).map_err(io_error(dir, "create")), Ok)
}

/// Removes a cgroup and those below it.
fn remove_dir(top: &Path) -> Result<(), CgroupError> {
    tree(top).iter().rev().try_for_each(|dir| remove_innermost(dir))
}

/// Removes a directory, retrying while the kernel still counts a process that has just left the list.
fn remove_innermost(dir: &Path) -> Result<(), CgroupError> {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        match fs::remove_dir(dir) {
            Err(error) if error.raw_os_error() == Some(Errno::EBUSY as i32) && Instant::now() < deadline => {
                sleep(Duration::from_millis(2));
            }
            // A read-only mount refuses even to remove what does not exist.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem && !dir.exists() => return Ok(()),
            Err(error) if !is_gone(&error) => return Err(io_error(dir, "remove")(error)),
            _ => return Ok(()),
        }
    }
}

/// Reading a cgroup that is being removed returns ENODEV.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(Errno::ENODEV as i32)
}

fn write(file: &Path, text: &str) -> Result<(), CgroupError> {
    fs::write(file, text).map_err(io_error(file, "write"))
}

fn write_if_present(file: &Path, text: &str) -> Result<(), CgroupError> {
    if file.exists() { write(file, text) } else { Ok(()) }
}

fn io_error(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> CgroupError {
    let path = path.to_owned();
    move |source| CgroupError::Io { path, action, source }
}

/// Decodes a path from mountinfo, where blanks and backslashes are written as three octal digits.
pub fn unescape(text: &str) -> PathBuf {
    PathBuf::from(text.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
31 23 0:28 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755
32 31 0:29 / /sys/fs/cgroup/cpu,cpuacct rw,relatime shared:9 - cgroup cgroup rw,cpu,cpuacct
36 31 0:33 / /sys/fs/cgroup/devices rw,relatime - cgroup cgroup rw,devices
35 31 0:32 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
37 31 0:34 / /sys/fs/cgroup/freezer rw,relatime - cgroup cgroup rw,freezer
38 31 0:35 / /sys/fs/cgroup/net_cls rw,relatime - cgroup cgroup rw,net_cls
39 31 0:36 / /sys/fs/cgroup/pids rw,relatime - cgroup cgroup rw,pids
40 31 0:37 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,xattr,name=systemd
41 31 0:38 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
";

    #[test]
    fn mounts_are_read_only_until_every_hierarchy_is_found() {
        let of_task = "3 1 0:3 / /task/secrets rw - tmpfs tmpfs rw\n";
        let text =
            format!("1 1 0:1 / /v2 rw - cgroup2 none rw\n2 1 0:2 / /v1 rw - cgroup none rw,cpu,cpuacct\n{of_task}");
        for (membership, unread) in
            [("2:blkio:/\n1:cpu,cpuacct:/\n0::/\n", of_task), ("1:pids:/\n0::/\n", ""), ("", "")]
        {
            let mut rest = text.as_bytes();
            let found = Hierarchies::read(&mut rest, membership).unwrap();
            assert_eq!((found.v2, found.v1.len()), (Some("/v2".into()), 2));
            assert_eq!(rest, unread.as_bytes());
        }
    }

    #[test]
    fn hybrid_hierarchies_are_parsed() {
        let found = Hierarchies::parse(HYBRID);
        assert_eq!(found.v2.as_deref(), Some(Path::new("/sys/fs/cgroup/unified")));
        assert_eq!(
            found.v1.keys().collect::<Vec<_>>(),
            ["cpu", "cpuacct", "devices", "freezer", "memory", "name=systemd", "pids"]
        );
        assert_eq!(found.v1["cpu"], Path::new("/sys/fs/cgroup/cpu,cpuacct"));
        assert_eq!(found.missing(), None);
    }

    #[test]
    fn a_process_is_found_in_every_hierarchy() {
        let found = Hierarchies::parse(HYBRID)
            .parse_membership("7:memory:/docker/ab\n3:cpu,cpuacct:/x\n5:pids:/\n0::/y\nnonsense\n");
        assert_eq!(found.v2.as_deref(), Some(Path::new("/sys/fs/cgroup/unified/y")));
        assert_eq!(found.v1["memory"], Path::new("/sys/fs/cgroup/memory/docker/ab"));
        assert_eq!((found.v1["cpu"].as_path(), found.v1.len()), (Path::new("/sys/fs/cgroup/cpu,cpuacct/x"), 3));
    }

    #[test]
    fn v2_alone_needs_its_controllers() {
        let mut found = Hierarchies::parse("29 23 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw,nsdelegate\n");
        assert_eq!((found.v1.len(), found.missing()), (0, Some("cpu")));
        found.v2_controllers = ["cpu", "io", "memory", "pids"].map(str::to_owned).into();
        assert_eq!(found.missing(), None);
        assert_eq!(found.at(Path::new("meshctl/n")).dirs().len(), 1);
    }

    #[test]
    fn garbage_and_nothing_at_all_are_no_hierarchies() {
        for text in ["", "\n\n", " - ", "1 2 - cgroup", "a b c d e - cgroup cgroup"] {
            assert_eq!(Hierarchies::parse(text), Hierarchies::default(), "{text:?}");
        }
        assert_eq!(Hierarchies::default().missing(), Some("cpu"));
    }

    #[test]
    fn cgroups_that_a_task_made_below_its_own_belong_to_it() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("web");
        let inner = top.path().join("web/own/inner");
        fs::create_dir_all(&inner).unwrap();
        fs::write(inner.join("cgroup.procs"), "7\n").unwrap();
        let cgroup = Cgroup { v2: Some(dir.clone()), v1: BTreeMap::new() };
        assert_eq!(cgroup.busy().unwrap(), Some(dir.as_path()));
        assert_eq!(all_processes(&dir).unwrap(), [7]);
        fs::remove_file(inner.join("cgroup.procs")).unwrap();
        cgroup.remove().unwrap();
        assert!(cgroup.is_gone());
    }

    #[test]
    fn cpu_weight_spans_the_range() {
        assert_eq!((weight(2), weight(262_144)), (1, 10_000));
        assert!((1..=10_000).contains(&weight(1_024)));
    }
}
