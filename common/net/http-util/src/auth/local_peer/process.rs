//! Reads processes and cgroups from `/proc` and `/sys/fs/cgroup`, and tells tasks from other processes.
//!
//! What a process shares with this one does not count against it, because a server may itself run in a container or as
//! a task of another cluster.

use std::collections::BTreeSet;
use std::fs;
use std::iter::successors;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The cgroup below which agents put tasks and their supervisors.
const TASKS_CGROUP: &str = "meshctl";
/// How the cgroups of the proxies begin. They connect on behalf of others, so they count as tasks.
const DAEMON_CGROUP_PREFIX: &str = "meshctl-daemon-";
/// Container engines name a cgroup after the container's id, which has this many hexadecimal digits.
const CONTAINER_ID_DIGITS: usize = 64;
/// Where version 2 is mounted on hybrid systems, and on others.
const CGROUP2_MOUNTS: [&str; 2] = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"];
const CGROUPS_MAX: usize = 1 << 16;
const ANCESTORS_MAX: usize = 256;
const PROGRAMS: [&str; 3] = ["meshctl", "nomad", "consul"];
/// The commands that run a server, an agent or a task.
const DAEMON_COMMANDS: [&str; 5] = ["agent", "server", "dev", "supervise", "task-init"];

/// What every user may know about a process.
#[derive(Clone, Debug, Default)]
pub(super) struct Process {
    pid: u32,
    parent: u32,
    pub uid: u32,
    /// In how many nested PID namespaces it is.
    pid_namespaces: usize,
    /// The controllers of each hierarchy, none for version 2, and the process's cgroup there.
    cgroups: Vec<(String, String)>,
    arguments: Vec<String>,
}

/// This process and its ancestors.
pub(super) struct Lineage {
    own: Process,
    ancestors: BTreeSet<u32>,
}

/// A cgroup of version 2.
pub(super) struct Cgroup {
    /// From the root of the hierarchy.
    pub path: String,
    pub members: Vec<u32>,
}

impl Process {
    pub fn read(pid: u32) -> Option<Process> {
        let read =
            |name: &str| Some(String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{name}")).ok()?).into_owned());
        let arguments = read("cmdline")?;
        let cgroups = read("cgroup")?;
        let status = read("status")?;
        let values = |key: &str| Some(status.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace());
        // An exiting process has lost its memory, and version 1 then shows it in the root cgroup.
        values("VmSize:")?.next()?;
        let membership = |line: &str| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            Some((controllers.to_owned(), path.to_owned()))
        };
        Some(Process {
            pid,
            parent: values("PPid:")?.next()?.parse().ok()?,
            uid: values("Uid:")?.nth(1)?.parse().ok()?,
            pid_namespaces: values("NSpid:")?.count(),
            cgroups: cgroups.lines().filter_map(membership).collect(),
            arguments: arguments.split('\0').map(str::to_owned).collect(),
        })
    }

    fn program(&self) -> &str {
        self.arguments.first().and_then(|path| path.rsplit('/').next()).unwrap_or_default()
    }

    fn ancestors(&self, read: impl Fn(u32) -> Option<Process>) -> impl Iterator<Item = Process> {
        successors(read(self.parent), move |process| read(process.parent)).take(ANCESTORS_MAX)
    }
}

impl Lineage {
    pub fn own() -> Option<Lineage> {
        // In another PID namespace than that of `/proc`, this differs from getpid(2).
        let own = Process::read(fs::read_link("/proc/self").ok()?.to_str()?.parse().ok()?)?;
        Some(Lineage { ancestors: own.ancestors(Process::read).map(|process| process.pid).collect(), own })
    }

    /// Whether the process is a task or in a container, or was started by an agent, as a script check is.
    pub fn is_task(&self, process: &Process, read: impl Fn(u32) -> Option<Process>) -> bool {
        let mut ancestors = process.ancestors(read).take_while(|ancestor| !self.ancestors.contains(&ancestor.pid));
        process.pid_namespaces > self.own.pid_namespaces
            || process.cgroups.iter().any(|(controllers, path)| self.is_task_cgroup(controllers, path))
            || ancestors.any(|ancestor| self.is_daemon(&ancestor))
    }

    pub fn is_task_cgroup(&self, controllers: &str, path: &str) -> bool {
        let own = self.own.cgroups.iter().find(|(known, _)| known == controllers).map_or("", |(_, path)| path);
        let shared = names(path).zip(names(own)).take_while(|(theirs, ours)| theirs == ours).count();
        // Where this process is a task itself, the cgroups of the node's other tasks are beside its own.
        let is_other_task = shared < names(own).count() && names(path).any(|name| name == TASKS_CGROUP);
        let is_daemon = names(path).any(|name| name.starts_with(DAEMON_CGROUP_PREFIX));
        is_other_task
            || is_daemon
            || names(path).skip(shared).any(|name| name == TASKS_CGROUP || has_container_id(name))
    }

    pub fn is_daemon(&self, process: &Process) -> bool {
        let is_ours = PROGRAMS.contains(&process.program()) || process.program() == self.own.program();
        // Flags may precede the command, and a region or a datacenter may be named `dev`.
        let is_client = process.arguments.windows(2).any(|words| words == ["acl", "bootstrap"]);
        is_ours && !is_client && process.arguments.iter().any(|word| DAEMON_COMMANDS.contains(&word.as_str()))
    }
}

/// The processes that have the socket open, among those that this one may inspect.
pub(super) fn holders_of(inode: u64) -> Vec<Process> {
    let socket = PathBuf::from(format!("socket:[{inode}]"));
    let has_socket = |pid: &u32| {
        let mut files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == socket))
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(has_socket).filter_map(Process::read).collect()
}

/// The cgroup with this id, which is the inode of its directory.
pub(super) fn find_cgroup(id: u64) -> Option<Cgroup> {
    let mount = CGROUP2_MOUNTS.map(Path::new).into_iter().find(|mount| mount.join("cgroup.controllers").exists())?;
    let mut pending = vec![mount.to_owned()];
    for _ in 0..CGROUPS_MAX {
        let directory = pending.pop()?;
        if fs::metadata(&directory).is_ok_and(|metadata| metadata.ino() == id) {
            let members = fs::read_to_string(directory.join("cgroup.procs")).ok()?;
            let path = directory.strip_prefix(mount).ok()?.to_string_lossy().into_owned();
            return Some(Cgroup { path, members: members.lines().filter_map(|pid| pid.parse().ok()).collect() });
        }
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        pending.extend(entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|dir| dir.path()));
    }
    None
}

fn names(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|name| !name.is_empty())
}

fn has_container_id(name: &str) -> bool {
    name.split(|letter: char| !letter.is_ascii_hexdigit()).any(|digits| digits.len() == CONTAINER_ID_DIGITS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(pid: u32, parent: u32, cgroup: &str, command: &str) -> Process {
        let cgroups = vec![(String::new(), cgroup.to_owned())];
        let arguments = command.split(' ').map(str::to_owned);
        Process { pid, parent, uid: 0, pid_namespaces: 1, cgroups, arguments: arguments.collect() }
    }

    fn server_in(cgroup: &str) -> Lineage {
        Lineage { own: process(10, 1, cgroup, "/usr/bin/nomad agent"), ancestors: [1].into() }
    }

    #[test]
    fn cgroups_of_tasks_and_containers_count_unless_the_server_is_in_them() {
        let container = format!("/system.slice/docker-{}.scope", "0f".repeat(32));
        let unit = "/system.slice/nomad.service";
        let task = "/meshctl/0a0b0c0d/1111.web";
        for (own, peer, is_task) in [
            (unit, "/user.slice/user-1000.slice/session-3.scope", false),
            (unit, "/system.slice/meshctl.service", false),
            (unit, "/", false),
            (unit, task, true),
            (unit, "/meshctl/0a0b0c0d/ingress", true),
            (unit, "/meshctl-daemon-0a0b0c0d.ingress", true),
            (unit, &container, true),
            ("/", "/../meshctl/0a0b0c0d/1111.web", true),
            (&container, &container, false),
            (task, task, false),
            (task, "/meshctl/0a0b0c0d/2222.web", true),
        ] {
            assert_eq!(server_in(own).is_task(&process(20, 1, peer, "curl"), |_| None), is_task, "{peer} at {own}");
        }
        let contained = Process { pid_namespaces: 2, ..process(20, 1, "/", "curl") };
        assert!(server_in(unit).is_task(&contained, |_| None));
    }

    #[test]
    fn descendants_of_supervisors_and_agents_are_tasks_without_a_cgroup() {
        let table = [
            process(1, 0, "/", "meshctl supervise /var/lib/outer"),
            process(10, 1, "/", "/usr/bin/nomad agent"),
            process(11, 1, "/", "meshctl supervise /var/lib/task"),
            process(12, 11, "/", "sh"),
            process(13, 1, "/", "bash"),
        ];
        let read = |pid| table.iter().find(|process| process.pid == pid).cloned();
        let is_task = |parent| server_in("/").is_task(&process(20, parent, "/", "curl"), read);
        assert_eq!([10, 12, 13, 1].map(is_task), [true, true, false, false]);
    }

    #[test]
    fn daemons_are_told_from_commands() {
        for (command, is_daemon) in [
            ("/usr/bin/consul agent -dev", true),
            ("meshctl -no-color server run", true),
            ("nomad acl bootstrap -region dev", false),
            ("nomad operator api -X POST /v1/acl/bootstrap", false),
            ("vault agent", false),
        ] {
            assert_eq!(server_in("/").is_daemon(&process(20, 1, "/", command)), is_daemon, "{command}");
        }
    }
}
