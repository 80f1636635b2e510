//! Describes a task for its supervisor. Written once to the task's control directory.

use crate::task::image::{ImageRoot, NetworkKind};
use crate::users::Identity;
use atomic_file::{Durability, PRIVATE};
pub use cgroups::{CpuQuota, Limits};
use nix::fcntl::OFlag;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Newest file format that this build writes and reads.
pub const FORMAT: u32 = 1;

pub(super) const FILE: &str = "spec.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSpec {
    pub format: u32,
    /// The node's short id. Part of the cgroup's path, so that several agents can share a machine.
    pub node: String,
    pub alloc_id: String,
    pub task: String,
    /// Command line; never empty. A program name without `/` is searched for in the task's `local`
    /// directory, then along its `PATH`.
    pub argv: Vec<String>,
    /// The complete environment. Only a `PATH` is added if it is missing.
    pub env: BTreeMap<String, String>,
    /// A name from `/etc/passwd` or a number. `None` means `nobody` for exec and the agent's own user for
    /// raw_exec.
    pub user: Option<String>,
    pub limits: Limits,
    /// The task gets no cgroup, so its limits are not enforced. Only for [`Isolation::Raw`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_cgroup: bool,
    /// The network namespace to join; `None` for the agent's own.
    pub netns: Option<PathBuf>,
    /// The host ports of a container that gets a network of its own from the agent. `None` for all other tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_ports: Option<Vec<docker_client::Published>>,
    /// `None` leaves the task's nameservers as they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_dns: Option<super::cluster_dns::ClusterDns>,
    pub isolation: Isolation,
    /// Working directory as the task sees it. `None` means `/` for exec and the task's directory for
    /// raw_exec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub work_dir: Option<String>,
    /// Soft and hard limits by their `getrlimit(2)` names; others have default values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rlimits: BTreeMap<String, (u64, u64)>,
    /// Files that the program needs, as the task sees them. If one cannot be read, the task is not started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<String>,
    /// The supervisor holds these while the task runs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writer_locks: Vec<crate::WriterLock>,
    /// See [`crate::ImageVolumes`]. Without it, an image's volumes end with the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_volumes: Option<PathBuf>,
    /// A file in memory for the whole description, if that may contain secrets. The one on disk then lacks them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_copy: Option<PathBuf>,
    pub dirs: Directories,
    pub logs: LogLimits,
    pub kill_signal: String,
    pub kill_timeout_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Isolation {
    /// Own pid, mount, ipc, uts and cgroup namespaces, own root file system, few capabilities, no new
    /// privileges.
    Exec(RootSpec),
    /// Only its own session and cgroup.
    Raw,
    /// A container of an engine with Docker's API.
    Container(Box<ContainerTask>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerTask {
    pub container: docker_client::ContainerSpec,
    /// Contents that replace files of the image, by path.
    pub files: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootSpec {
    pub hostname: String,
    /// Content of `/etc/resolv.conf`; `None` for the node's own.
    pub resolv_conf: Option<String>,
    pub hosts: Option<String>,
    /// Directories of the node that the task sees read-only. Missing ones are skipped.
    pub read_only: Vec<PathBuf>,
    /// Capabilities of a task that runs as root, such as `CAP_CHOWN`; `None` for the default set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capabilities: Option<BTreeSet<String>>,
    /// Capabilities that the job has added, which the task has as any user.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub added_capabilities: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeBind>,
    /// Additional device files below `/dev`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<PathBuf>,
    /// Set for a container of the built-in runtime. Its image replaces `read_only`, and has the mounts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Box<ImageRoot>>,
}

/// A directory of the node that is mounted for the task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeBind {
    pub source: PathBuf,
    /// Path as the task sees it.
    pub target: PathBuf,
    pub read_only: bool,
    pub sharing: Sharing,
}

/// Whether mounts that are later added below the directory are visible on the other side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sharing {
    None,
    /// The task sees mounts that the node adds.
    FromNode,
    Both,
}

impl From<model::Propagation> for Sharing {
    fn from(mode: model::Propagation) -> Self {
        match mode {
            model::Propagation::Private => Sharing::None,
            model::Propagation::HostToTask => Sharing::FromNode,
            model::Propagation::Bidirectional => Sharing::Both,
        }
    }
}

/// Directories of a task on the node, with Nomad's layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directories {
    /// State, lock and socket of the supervisor; accessible only to root.
    pub control: PathBuf,
    /// Shared by the allocation's tasks: `data`, `tmp`, `logs`.
    pub alloc: PathBuf,
    pub local: PathBuf,
    /// Only used by raw_exec; an exec task gets a private tmpfs.
    pub secrets: PathBuf,
    /// Directory of the log files. Tasks must never be able to write to it, because the supervisor writes
    /// there as root.
    pub logs: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLimits {
    /// 0 discards all output.
    pub files_max: u32,
    pub file_bytes_max: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum SpecError {
    #[error("task `{task}`: {problem}")]
    Invalid { task: String, problem: String },
    #[error("failed to parse {path} as a task spec of format {FORMAT}: {problem}")]
    Corrupt { path: PathBuf, problem: String },
    #[error("failed to {action} {path}")]
    Io {
        path: PathBuf,
        action: &'static str,
        #[source]
        source: io::Error,
    },
}

impl RootSpec {
    /// Directories in Nomad's default `chroot_env`.
    pub const READ_ONLY: [&'static str; 9] =
        ["/bin", "/etc", "/lib", "/lib32", "/lib64", "/run/resolvconf", "/run/systemd/resolve", "/sbin", "/usr"];

    pub fn new(hostname: impl Into<String>) -> Self {
        let read_only = Self::READ_ONLY.iter().map(PathBuf::from).collect();
        Self {
            hostname: hostname.into(),
            resolv_conf: None,
            hosts: None,
            read_only,
            capabilities: None,
            added_capabilities: BTreeSet::new(),
            volumes: Vec::new(),
            devices: Vec::new(),
            image: None,
        }
    }
}

impl Directories {
    /// The directories for a task of an allocation: `<root>/alloc` is shared, `<root>/<task>` is the task's
    /// own.
    pub fn under(root: &Path, task: &str) -> Self {
        let own = root.join(task);
        Self {
            control: own.join("control"),
            alloc: root.join("alloc"),
            local: own.join("local"),
            secrets: own.join("secrets"),
            logs: root.join("alloc/logs"),
        }
    }

    /// Creates missing directories. `alloc` is writable for everybody, because tasks of a group may run as
    /// different users; the root-owned directories in it are not.
    pub fn create(&self) -> Result<(), SpecError> {
        for (dir, mode) in [
            (self.alloc.clone(), 0o1777),
            (self.alloc.join("data"), 0o777),
            (self.alloc.join("tmp"), 0o1777),
            (self.logs.clone(), 0o755),
            (self.local.clone(), 0o755),
            (self.secrets.clone(), 0o700),
            (self.control.clone(), 0o700),
        ] {
            make_dir(&dir, mode).map_err(|source| SpecError::Io { path: dir, action: "create", source })?;
        }
        // If data was taken over from a previous allocation, the directory already exists with another mode.
        let opened = fs::set_permissions(&self.alloc, Permissions::from_mode(0o1777));
        opened.map_err(|source| SpecError::Io { path: self.alloc.clone(), action: "set the permissions of", source })
    }

    /// The directory that an isolated task sees as `/`, below its mounts. It persists across restarts.
    pub fn root(&self) -> PathBuf {
        self.local.with_file_name("root")
    }

    /// `/tmp` of an isolated task; on disk, because programs may need more temporary space than memory.
    pub fn tmp(&self) -> PathBuf {
        self.local.with_file_name("tmp")
    }

    /// Creates the directories that an isolated task sees as `/` and `/tmp`, before anything is put there for its next
    /// run. Files that an earlier run left in `/tmp`, such as lock files, are removed.
    pub fn create_root(&self) -> Result<(), SpecError> {
        let io = |action, path: &Path, source| SpecError::Io { path: path.to_owned(), action, source };
        let tmp = self.tmp();
        match fs::remove_dir_all(&tmp) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => return Err(io("empty", &tmp, source)),
            _ => {}
        }
        [tmp, self.root()].iter().try_for_each(|dir| make_dir(dir, 0o1777).map_err(|source| io("create", dir, source)))
    }

    pub(crate) fn chown_to(&self, user: &Identity) -> io::Result<()> {
        [&self.local, &self.secrets].into_iter().try_for_each(|dir| chown(dir, Some(user.uid), Some(user.gid)))
    }

    /// Makes an isolated task's own directories writable for all users inside it, because programs in many
    /// images start as root and continue as another user. Other users of the node cannot pass the parent
    /// directory.
    pub(crate) fn make_writable_for_task(&self) -> io::Result<()> {
        let own = self.local.parent().unwrap_or(&self.local);
        fs::set_permissions(own, Permissions::from_mode(0o700))?;
        let mut dirs = [&self.local, &self.secrets].into_iter();
        dirs.try_for_each(|dir| fs::set_permissions(dir, Permissions::from_mode(0o777)))
    }
}

impl TaskSpec {
    /// Applies the limits in the task's `config`. `pids_max` of 0 keeps the default.
    pub(crate) fn apply_limits<'a>(
        &mut self,
        ulimits: impl Iterator<Item = (&'a str, &'a str)>,
        pids_max: u64,
    ) -> Result<(), SpecError> {
        let parse = |(name, text)| Ok((str::to_owned(name), model::job::driver::validation::ulimit(name, text)?));
        let limits = ulimits.map(parse).collect::<Result<_, model::ValidationError>>();
        self.rlimits =
            limits.map_err(|error| SpecError::Invalid { task: self.task.clone(), problem: error.to_string() })?;
        if pids_max > 0 {
            self.limits.pids_max = pids_max;
        }
        Ok(())
    }

    /// The image, if the task is a container of the built-in runtime.
    pub fn image(&self) -> Option<&ImageRoot> {
        match &self.isolation {
            Isolation::Exec(root) => root.image.as_deref(),
            Isolation::Raw | Isolation::Container(_) => None,
        }
    }

    /// The name of a container's image, with any runtime.
    pub fn image_name(&self) -> Option<&str> {
        match &self.isolation {
            Isolation::Container(task) => Some(&task.container.image),
            _ => self.image().map(|image| image.name.as_str()),
        }
    }

    /// The same without `force_pull`. `None` if it does not have that.
    pub fn without_forced_pull(&self) -> Option<Self> {
        let mut spec = self.clone();
        let pull = match &mut spec.isolation {
            Isolation::Container(task) => &mut task.container.pull,
            Isolation::Exec(root) => &mut root.image.as_mut()?.pull,
            Isolation::Raw => return None,
        };
        std::mem::take(&mut pull.force).then_some(spec)
    }

    /// Whether it is a container that meshctl itself has put behind NAT.
    pub fn is_behind_nat(&self) -> bool {
        self.image().is_some_and(|image| matches!(image.network, NetworkKind::BehindNat(_)))
    }

    /// Whether the task is in the node's own network namespace.
    pub(crate) fn is_in_nodes_network(&self) -> bool {
        self.netns.is_none() && self.image().is_none_or(|image| image.network == NetworkKind::Shared)
    }

    pub fn kill_timeout(&self) -> Duration {
        Duration::from_millis(self.kill_timeout_ms)
    }

    /// The task's cgroup path in every hierarchy. Tasks are siblings even across allocations: with a cgroup
    /// per allocation, each allocation would get the same share of the CPU, whatever its tasks ask for.
    pub fn cgroup_path(&self) -> PathBuf {
        ["meshctl", &self.node, &format!("{}.{}", self.alloc_id, self.task)].iter().collect()
    }

    /// Validates the description: refuses names that could lead outside the task's directories, and strings
    /// that cannot be passed to `exec(2)`.
    pub fn check(&self) -> Result<(), SpecError> {
        let refuse = |problem: &str| Err(SpecError::Invalid { task: self.task.clone(), problem: problem.to_owned() });
        if [&self.node, &self.alloc_id, &self.task].into_iter().any(|name| !is_file_name(name)) {
            return refuse(
                "node, allocation and task must be plain names, without '/' and not '.' or '..'; rename the task",
            );
        }
        if self.task == "alloc" {
            return refuse("the name \"alloc\" is reserved for the shared directory; rename the task");
        }
        // A container can use its image's command.
        let is_container = matches!(self.isolation, Isolation::Container(_));
        let lacks_image = self.image().is_some_and(|image| image.fetched.is_none());
        if !is_container && !lacks_image && self.argv.first().is_none_or(String::is_empty) {
            return refuse("no command is specified; set `command` in its config block");
        }
        let words = self.argv.iter().chain(self.env.keys()).chain(self.env.values());
        if words.into_iter().any(|word| word.contains('\0')) {
            return refuse("the command, arguments or environment contain a NUL byte");
        }
        if self.env.keys().any(|key| key.is_empty() || key.contains('=')) {
            return refuse("an environment variable's name is empty or contains '='");
        }
        match parse_signal(&self.kill_signal) {
            Some(_) => Ok(()),
            None => refuse(&format!("invalid kill_signal `{}`: expected a name such as SIGTERM", self.kill_signal)),
        }
    }

    /// Writes the file atomically. After a power failure it may be damaged, and then the task is not
    /// started from it.
    pub(crate) fn write(&self) -> Result<(), SpecError> {
        let on_disk = self.dirs.control.join(FILE);
        let Some(in_memory) = self.secret_copy.clone() else { return self.write_to(on_disk) };
        self.write_to(in_memory)?;
        self.clone().without_secrets().write_to(on_disk)
    }

    /// Enough to recognize the task after a reboot, and to clean up after it.
    fn without_secrets(mut self) -> Self {
        self.env.clear();
        self.argv.truncate(1);
        match &mut self.isolation {
            Isolation::Container(task) => {
                task.container.entrypoint.clear();
                task.container.command.clear();
                task.container.env.clear();
                task.container.pull.auth = None;
                task.container.logging = None;
            }
            Isolation::Exec(RootSpec { image: Some(image), .. }) => {
                image.entrypoint.clear();
                image.command.clear();
                image.pull.auth = None;
                image.log_forward = None;
            }
            Isolation::Exec(_) | Isolation::Raw => {}
        }
        self
    }

    fn write_to(&self, path: PathBuf) -> Result<(), SpecError> {
        let text = serde_json::to_vec_pretty(self).map_err(io::Error::other);
        text.and_then(|text| atomic_file::write(&path, &text, PRIVATE, Durability::Unsynced))
            .map_err(|source| SpecError::Io { path, action: "write", source })
    }

    /// Reads the description; `None` if no task was prepared in this directory.
    pub fn read(control: &Path) -> Result<Option<Self>, SpecError> {
        let Some(spec) = Self::read_from(control.join(FILE))? else { return Ok(None) };
        let whole = spec.secret_copy.clone().map(Self::read_from).transpose()?.flatten();
        Ok(whole.or(Some(spec)))
    }

    fn read_from(path: PathBuf) -> Result<Option<Self>, SpecError> {
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(SpecError::Io { path, action: "read", source }),
        };
        let spec: Self = serde_json::from_slice(&text)
            .map_err(|error| SpecError::Corrupt { path: path.clone(), problem: error.to_string() })?;
        if spec.format != FORMAT {
            return Err(SpecError::Corrupt { path, problem: format!("it has format {}", spec.format) });
        }
        Ok(Some(spec))
    }
}

/// Parses a signal's name, with or without `SIG`, in any case.
pub fn parse_signal(text: &str) -> Option<Signal> {
    let upper = text.to_ascii_uppercase();
    let name = if upper.starts_with("SIG") { upper } else { format!("SIG{upper}") };
    name.parse().ok()
}

/// Whether it is a real-time signal, by name or number. Images may name one to stop their containers.
pub(crate) fn is_real_time(text: &str) -> bool {
    real_time_number(text).is_some()
}

/// The number of a real-time signal. Like engines, this counts from glibc's `SIGRTMIN`.
pub(crate) fn real_time_number(text: &str) -> Option<i32> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let offset = |text: &str| if text.is_empty() { Some(0) } else { text.parse::<i8>().ok().map(i32::from) };
    let number = match name.split_at_checked(5) {
        Some(("RTMIN", rest)) => 34 + offset(rest)?,
        Some(("RTMAX", rest)) => 64 + offset(rest)?,
        _ => name.parse().ok()?,
    };
    (34..=64).contains(&number).then_some(number)
}

/// The name of a signal that an image gives by name or number. A real-time signal keeps what the image calls it.
pub(crate) fn named_signal(text: &str) -> Option<String> {
    let signal = text.parse::<i32>().map_or_else(|_| parse_signal(text), |number| Signal::try_from(number).ok());
    let name = signal.map(Signal::as_str).or(Some(text).filter(|text| is_real_time(text)));
    name.map(str::to_owned)
}

fn is_file_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= 128 && name != "." && name != ".." && !name.contains(['/', '\0'])
}

/// Creates a directory. The mode is set separately, because the umask would restrict it.
fn make_dir(path: &Path, mode: u32) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o755).create(path)?;
    // A task that can write to the parent directory may have replaced it by a link.
    let dir = fs::OpenOptions::new()
        .read(true)
        .custom_flags(OFlag::O_NOFOLLOW.bits() | OFlag::O_DIRECTORY.bits())
        .open(path)?;
    dir.set_permissions(Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> TaskSpec {
        TaskSpec {
            format: FORMAT,
            node: "0a0b0c0d".into(),
            alloc_id: "11111111-2222-4333-8444-555555555555".into(),
            task: "web".into(),
            argv: vec!["/bin/true".into()],
            env: BTreeMap::new(),
            user: None,
            limits: Limits { cpu_mhz: 100, memory_bytes: 64 << 20, pids_max: 64, ..Limits::default() },
            without_cgroup: false,
            cluster_dns: None,
            netns: None,
            container_ports: None,
            isolation: Isolation::Raw,
            work_dir: None,
            rlimits: BTreeMap::new(),
            needs: Vec::new(),
            dirs: Directories::under(Path::new("/nowhere"), "web"),
            logs: LogLimits { files_max: 2, file_bytes_max: 1 << 20 },
            kill_signal: "SIGINT".into(),
            kill_timeout_ms: 5_000,
            writer_locks: Vec::new(),
            image_volumes: None,
            secret_copy: None,
        }
    }

    #[test]
    fn a_containers_arguments_are_left_out_with_the_secrets() {
        let words = vec!["--password=swordfish".to_owned()];
        let image = ImageRoot { entrypoint: words.clone(), command: words.clone(), ..ImageRoot::default() };
        let root = RootSpec {
            hostname: "web".into(),
            resolv_conf: None,
            hosts: None,
            read_only: Vec::new(),
            capabilities: None,
            added_capabilities: BTreeSet::new(),
            volumes: Vec::new(),
            devices: Vec::new(),
            image: Some(Box::new(image)),
        };
        let whole = TaskSpec { argv: [spec().argv, words].concat(), isolation: Isolation::Exec(root), ..spec() };
        let on_disk = serde_json::to_string(&whole.without_secrets()).expect("is written");
        assert!(!on_disk.contains("swordfish"), "{on_disk}");
    }

    fn refused(change: impl FnOnce(&mut TaskSpec)) -> String {
        let mut spec = spec();
        change(&mut spec);
        spec.check().expect_err("must be refused").to_string()
    }

    #[test]
    fn cgroup_path_names_node_allocation_and_task() {
        assert_eq!(spec().cgroup_path(), Path::new("meshctl/0a0b0c0d/11111111-2222-4333-8444-555555555555.web"));
    }

    #[test]
    fn names_that_leave_their_directory_are_refused() {
        assert!(spec().check().is_ok());
        for name in ["..", ".", "a/b", "", "nul\0"] {
            assert!(refused(|spec| spec.task = name.into()).contains("plain names"), "{name:?}");
        }
        assert!(refused(|spec| spec.task = "alloc".into()).contains("rename"));
    }

    #[test]
    fn what_exec_cannot_take_is_refused() {
        assert!(refused(|spec| spec.argv.clear()).contains("no command"));
        assert!(refused(|spec| spec.argv.push("a\0b".into())).contains("NUL"));
        assert!(refused(|spec| drop(spec.env.insert("A=B".into(), String::new()))).contains("'='"));
        assert!(refused(|spec| spec.kill_signal = "SIGNOPE".into()).contains("SIGNOPE"));
    }

    #[test]
    fn existing_alloc_directory_becomes_world_writable() {
        let root = tempfile::tempdir().expect("dir");
        let dirs = Directories::under(root.path(), "web");
        fs::create_dir_all(dirs.alloc.join("data")).expect("makes");
        dirs.create().expect("makes the rest");
        assert_eq!(fs::metadata(&dirs.alloc).expect("is there").permissions().mode() & 0o7777, 0o1777);
    }

    #[test]
    fn signals_are_read_with_and_without_prefix() {
        assert_eq!(parse_signal("SIGTERM"), Some(Signal::SIGTERM));
        assert_eq!(parse_signal("hup"), Some(Signal::SIGHUP));
        assert_eq!(parse_signal("9"), None);
    }
}
