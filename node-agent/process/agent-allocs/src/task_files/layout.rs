//! A task's directories, and how paths in a job file map to them.

use super::{PrepareFailure, TaskInputs, fatal, retryable};
use agent_core::node::data_dir::access::{self, User};
use agent_core::node::data_dir::task_dirs;
use artifact::{Beneath, BeneathError};
use drivers::{Directories, EnvInputs, RootSpec, task_env};
use model::interpolation::interpolate;
use model::node::node_values;
use model::{Artifact, TaskDriver};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;
use usertext::one_line;

/// Size of the in-memory file system for secrets, which are never written to disk.
const SECRETS_BYTES_MAX: u64 = 1 << 20;

/// Default user of tasks with the `exec` driver.
const DEFAULT_USER: &str = "nobody";

/// Records which artifacts were fetched into the secrets directory, and what the templates were last
/// rendered from. Like the secrets, they vanish with a reboot. Readable only by root.
const FETCHED_MARKER: &str = "secrets/.fetched";
const CHECKSUMS_FILE: &str = "secrets/.rendered";
const MARKER_BYTES_MAX: u64 = 256 << 10;

/// Directories beside the task's own that are the supervisor's and the agent's.
const AGENT_DIRS: [&str; 2] = ["control", "private"];
/// Where supervisors write the tasks' output, in the shared directory.
const LOGS: &str = "logs";

/// A path below a directory that it must not leave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfinedPath {
    pub root: PathBuf,
    pub path: PathBuf,
}

/// A path in a job file that a task may not use.
#[derive(Debug, thiserror::Error)]
pub enum PathError {
    #[error(
        "`{0}` is outside the task's directories; start it with local/, secrets/ or ${{NOMAD_ALLOC_DIR}}/, without `..`"
    )]
    Escapes(String),
    #[error("`{0}` is in the task's log directory; choose another path")]
    LogDir(String),
    #[error("`{0}` is in a directory reserved for the agent; choose another path")]
    AgentDir(String),
    #[error("`{0}` is in a directory that is mounted from the node; write to local/ and point the program there")]
    HostMount(String),
}

impl ConfinedPath {
    pub fn write(&self, content: &[u8], mode: u32, owner: Option<(u32, u32)>) -> Result<(), BeneathError> {
        Beneath::open(&self.root)?.write(&self.path, content, mode, owner)
    }

    pub fn overwrite(&self, content: &[u8], mode: u32, owner: Option<(u32, u32)>) -> Result<(), BeneathError> {
        Beneath::open(&self.root)?.overwrite(&self.path, content, mode, owner)
    }

    pub fn read(&self, bytes_max: u64) -> Result<Option<Vec<u8>>, BeneathError> {
        Beneath::open(&self.root)?.read(&self.path, bytes_max)
    }

    /// Time since the file was written.
    pub fn age(&self) -> Option<Duration> {
        let written = self.root.join(&self.path).metadata().and_then(|meta| meta.modified()).ok()?;
        // Zero if the clock was set back.
        Some(written.elapsed().unwrap_or_default())
    }
}

/// Whose root directory a task sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RootKind {
    /// The node's.
    Node,
    /// Its own, made by the driver, with its [`Directories::root`] as `/`.
    Driver,
    /// Its image's. The task's user may exist only there, so the directories are given to that user once the
    /// container exists.
    Image,
}

#[derive(Clone, Debug)]
pub struct TaskLayout {
    dirs: Directories,
    user: Option<String>,
    root: RootKind,
    env: BTreeMap<String, String>,
    node: BTreeMap<String, String>,
    /// Paths at which the task sees its shared, local and secret directory.
    task_paths: [PathBuf; 3],
}

impl TaskLayout {
    pub fn new(inputs: &TaskInputs) -> Self {
        let TaskInputs { node, alloc, task, root, address, .. } = inputs;
        let dirs = Directories::under(root, &task.name);
        let task_paths = match task.driver {
            TaskDriver::RawExec(_) => [dirs.alloc.clone(), dirs.local.clone(), dirs.secrets.clone()],
            _ => ["/alloc", "/local", "/secrets"].map(PathBuf::from),
        };
        let [alloc_dir, task_dir, secrets_dir] = &task_paths;
        let address = *address;
        let env = task_env(&EnvInputs { node, alloc, task, alloc_dir, task_dir, secrets_dir, address });
        let node = node_values(node, &alloc.job.region);
        let root = root_kind(&task.driver);
        let default = (root == RootKind::Driver).then(|| DEFAULT_USER.to_owned());
        let user = task.user.as_ref().map(|user| interpolate(user, &env, &node)).or(default);
        Self { dirs, user, root, env, node, task_paths }
    }

    /// What templates find by `env`: the task's variables, and the node's values by the names of job files.
    pub fn template_env(&self) -> BTreeMap<String, String> {
        self.node.clone().into_iter().chain(self.env.clone()).collect_map()
    }

    /// Replaces `${…}`.
    pub fn interpolate(&self, text: &str) -> String {
        interpolate(text, &self.env, &self.node)
    }

    pub fn owner(&self) -> Result<(u32, u32), PrepareFailure> {
        let Some(user) = &self.user else { return Ok(agents_user()) };
        let found = drivers::switch_to_user(user).map_err(|error| fatal(error.to_string()))?;
        Ok(found.map_or_else(agents_user, |found| (found.uid, found.gid)))
    }

    /// Creates the task's directories, but not the supervisor's control directory: its existence means that
    /// there is a supervisor.
    pub fn create(&self) -> Result<(), PrepareFailure> {
        let dirs = Directories { control: self.private(), ..self.dirs.clone() };
        dirs.create().map_err(|error| retryable(one_line(&error)))?;
        if self.root == RootKind::Driver {
            dirs.create_root().map_err(|error| retryable(one_line(&error)))?;
        }
        let (uid, gid) = if self.root == RootKind::Image { agents_user() } else { self.owner()? };
        if let (RootKind::Node, Some(root)) = (self.root, self.dirs.alloc.parent()) {
            let granted = access::grant(root, &[User { uid, gid }].into());
            granted.map_err(|error| {
                retryable(format!("failed to give the task's user access to {}: {error}", root.display()))
            })?;
        }
        let secret = mount_secrets(&self.dirs.secrets, uid, gid);
        secret
            .map_err(|error| retryable(format!("failed to mount a tmpfs at {}: {error}", self.dirs.secrets.display())))
    }

    /// The agent's own directory, which isolated tasks do not see.
    fn private(&self) -> PathBuf {
        self.task_dir().join("private")
    }

    pub fn staging(&self) -> PathBuf {
        self.private().join("fetch")
    }

    /// Resolves a path of the job file. The supervisor's files and the node's are out of reach.
    pub fn resolve(&self, text: &str) -> Result<ConfinedPath, PathError> {
        let path: PathBuf = Path::new(text).components().filter(|part| *part != Component::CurDir).collect();
        let [alloc, local, secrets] = &self.task_paths;
        let own = |name: &str, rest: &Path| ConfinedPath { root: self.task_dir(), path: Path::new(name).join(rest) };
        let resolved = if let Ok(rest) = path.strip_prefix(local) {
            own("local", rest)
        } else if let Ok(rest) = path.strip_prefix(secrets) {
            own("secrets", rest)
        } else if let Ok(rest) = path.strip_prefix(alloc).or_else(|_| path.strip_prefix("../alloc")) {
            ConfinedPath { root: self.dirs.alloc.clone(), path: rest.to_owned() }
        } else if let (RootKind::Driver, Ok(rest)) = (self.root, path.strip_prefix("alloc")) {
            ConfinedPath { root: self.dirs.alloc.clone(), path: rest.to_owned() }
        } else if ["local", "secrets"].iter().any(|name| path.starts_with(name)) {
            ConfinedPath { root: self.task_dir(), path }
        } else {
            self.resolve_other(path.strip_prefix("/").unwrap_or(&path))
        };
        if resolved.path.components().any(|part| part == Component::ParentDir) {
            return Err(PathError::Escapes(text.to_owned()));
        }
        if resolved.root == self.dirs.alloc && resolved.path.starts_with(LOGS) {
            return Err(PathError::LogDir(text.to_owned()));
        }
        if resolved.root == self.task_dir() && AGENT_DIRS.iter().any(|name| resolved.path.starts_with(name)) {
            return Err(PathError::AgentDir(text.to_owned()));
        }
        if self.reserved_names(&resolved.root).iter().any(|name| resolved.path.starts_with(name)) {
            return Err(PathError::HostMount(text.to_owned()));
        }
        Ok(resolved)
    }

    /// Names at the top of a directory under which the task would not see files, or where the node keeps its own.
    pub fn reserved_names(&self, dir: &Path) -> Vec<OsString> {
        match dir {
            dir if dir == self.dirs.root() => RootSpec::new("").mount_points().map(OsString::from).collect(),
            dir if dir == self.task_dir() => AGENT_DIRS.map(OsString::from).into(),
            dir if dir == self.dirs.alloc => vec![OsString::from(LOGS)],
            _ => Vec::new(),
        }
    }

    /// As [`TaskLayout::resolve`], for a file to read: an absolute path does not mean one below the task's directory.
    pub fn resolve_readable(&self, text: &str) -> Result<ConfinedPath, PathError> {
        let path = Path::new(text);
        let is_seen = !path.is_absolute() || self.task_paths.iter().any(|dir| path.starts_with(dir));
        if is_seen { self.resolve(text) } else { Err(PathError::Escapes(text.to_owned())) }
    }

    /// Where a path leads that begins with none of the task's directories. In Nomad, that is below their parent,
    /// which tasks have as working directory, and from where containers mount `volumes`.
    fn resolve_other(&self, path: &Path) -> ConfinedPath {
        match (self.root, path.strip_prefix("tmp")) {
            (RootKind::Node, _) => ConfinedPath { root: self.task_dir(), path: path.to_owned() },
            (RootKind::Image, _) => ConfinedPath { root: self.task_dir(), path: Path::new("local").join(path) },
            (RootKind::Driver, Ok(rest)) => ConfinedPath { root: self.dirs.tmp(), path: rest.to_owned() },
            (RootKind::Driver, Err(_)) => ConfinedPath { root: self.dirs.root(), path: path.to_owned() },
        }
    }

    fn task_dir(&self) -> PathBuf {
        self.dirs.local.parent().map(Path::to_owned).unwrap_or_default()
    }

    /// Artifacts that were not fetched for this allocation yet, or that vanished with the secrets or from `/tmp`.
    pub fn missing_artifacts<'a>(&self, artifacts: &'a [Artifact]) -> Vec<&'a Artifact> {
        let marker = marker_text(artifacts);
        let has = |resolved: ConfinedPath| {
            resolved.read(MARKER_BYTES_MAX).is_ok_and(|found| found.as_deref() == Some(marker.as_bytes()))
        };
        let on_disk = has(self.artifact_marker());
        let in_memory = has(self.task_file(FETCHED_MARKER));
        let is_there = |artifact: &&Artifact| match self.resolve(&self.interpolate(&artifact.destination)) {
            Ok(resolved) if resolved.root == self.dirs.tmp() => false,
            Ok(resolved) if resolved.path.starts_with("secrets") => in_memory,
            _ => on_disk,
        };
        artifacts.iter().filter(|artifact| !is_there(artifact)).collect()
    }

    pub fn record_fetched(&self, artifacts: &[Artifact]) -> Result<(), BeneathError> {
        let marker = marker_text(artifacts);
        if artifacts.iter().any(|artifact| self.is_secret(artifact)) {
            self.task_file(FETCHED_MARKER).write(marker.as_bytes(), 0o600, None)?;
        }
        self.artifact_marker().write(marker.as_bytes(), 0o600, None)
    }

    /// A file of the agent's, in memory, that isolated tasks do not see.
    pub fn private_file(&self, name: &str) -> ConfinedPath {
        ConfinedPath { root: private_tmpfs_dir(&self.task_dir()), path: PathBuf::from(name) }
    }

    /// Creates the directory of [`TaskLayout::private_file`].
    pub fn create_private_tmpfs(&self) -> Result<(), PrepareFailure> {
        let dir = private_tmpfs_dir(&self.task_dir());
        mount_secrets(&dir, 0, 0)
            .map_err(|error| retryable(format!("failed to mount a tmpfs at {}: {error}", dir.display())))
    }

    /// The owner of files that only the task may read; `None` if only its image knows the user.
    pub fn file_owner(&self) -> Result<Option<(u32, u32)>, PrepareFailure> {
        if self.root == RootKind::Image { Ok(None) } else { self.owner().map(Some) }
    }

    /// Adds variables to the environment that templates see.
    pub fn add_env(&mut self, more: BTreeMap<String, String>) {
        self.env.extend(more);
    }

    fn is_secret(&self, artifact: &Artifact) -> bool {
        self.resolve(&self.interpolate(&artifact.destination))
            .is_ok_and(|resolved| resolved.path.starts_with("secrets"))
    }

    fn artifact_marker(&self) -> ConfinedPath {
        ConfinedPath { root: self.private(), path: PathBuf::from("artifacts") }
    }

    fn task_file(&self, path: &str) -> ConfinedPath {
        ConfinedPath { root: self.task_dir(), path: PathBuf::from(path) }
    }

    /// The text that [`TaskLayout::write_checksums`] wrote; empty if there is none.
    pub fn read_checksums(&self) -> String {
        let found = self.task_file(CHECKSUMS_FILE).read(MARKER_BYTES_MAX).ok().flatten();
        found.and_then(|text| String::from_utf8(text).ok()).unwrap_or_default()
    }

    pub fn write_checksums(&self, checksums: &str) -> Result<(), BeneathError> {
        self.task_file(CHECKSUMS_FILE).write(checksums.as_bytes(), 0o600, None)
    }
}

fn agents_user() -> (u32, u32) {
    (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw())
}

fn private_tmpfs_dir(task: &Path) -> PathBuf {
    task.join("private/tokens")
}

fn root_kind(driver: &TaskDriver) -> RootKind {
    match driver {
        TaskDriver::RawExec(_) => RootKind::Node,
        TaskDriver::Plugin(config) if config.driver.is_engine() => RootKind::Image,
        TaskDriver::Exec(_) | TaskDriver::Plugin(_) => RootKind::Driver,
    }
}

/// Identifies a list of artifacts; a changed list is fetched again. The text is stored, so changing the `Debug` output
/// of `Artifact` makes restarted tasks fetch their artifacts again.
fn marker_text(artifacts: &[Artifact]) -> String {
    format!("1 {artifacts:?}\n")
}

/// Mounts an in-memory file system for secrets that only the task's user can read. An existing one is
/// kept. An agent that may not mount makes a plain directory instead, as Nomad does.
fn mount_secrets(dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    if is_tmpfs(dir) {
        return Ok(());
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    if !drivers::may_mount() {
        return if drivers::may_chown() { std::os::unix::fs::lchown(dir, Some(uid), Some(gid)) } else { Ok(()) };
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let options = format!("mode=0700,size={SECRETS_BYTES_MAX},uid={uid},gid={gid}");
    mount(Some("tmpfs"), dir, Some("tmpfs"), flags, Some(options.as_str()))?;
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))
}

/// Whether the directory itself is a tmpfs mount, not just part of one.
fn is_tmpfs(dir: &Path) -> bool {
    let device = |path: &Path| nix::sys::stat::stat(path).map(|meta| meta.st_dev).ok();
    let is_mount = dir.parent().is_some_and(|parent| device(parent) != device(dir));
    is_mount && statfs(dir).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC)
}

/// Unmounts the secrets of an allocation's tasks, which deletes them.
pub fn unmount_secrets(root: &Path) {
    for task in task_dirs(root) {
        for secrets in [task.join("secrets"), private_tmpfs_dir(&task)] {
            if let Err(error) = remove_secrets(&secrets) {
                tracing::warn!(path = %secrets.display(), %error, "failed to unmount a task's secrets; will retry");
            }
        }
    }
}

fn remove_secrets(dir: &Path) -> io::Result<()> {
    if is_tmpfs(dir) {
        Ok(umount2(dir, MntFlags::MNT_DETACH)?)
    } else if dir.exists() && !drivers::may_mount() {
        std::fs::remove_dir_all(dir)
    } else {
        Ok(())
    }
}

/// Calls [`unmount_secrets`] for every allocation except the live ones, identified by their ids.
pub fn unmount_secrets_of_ended(allocs: &Path, is_live: impl Fn(&str) -> bool) {
    for alloc in std::fs::read_dir(allocs).into_iter().flatten().flatten() {
        if !is_live(&alloc.file_name().to_string_lossy()) {
            unmount_secrets(&alloc.path());
        }
    }
}
