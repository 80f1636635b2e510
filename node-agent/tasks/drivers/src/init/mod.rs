//! `task-init`: the last steps between a supervisor and a task, each in the process that it changes.
//!
//! - `isolate` is pid 1 in the pid namespace of an exec task. It enters the cgroup and the namespaces,
//!   builds the root file system, drops privileges and starts `enter`. Then it only forwards signals and
//!   reaps processes until the task has ended.
//!   For a container of the built-in runtime, `container` does the rest.
//! - `enter` switches to the task's user and executes the task's program.
//! - `join` becomes an additional command in a running task. Its standard streams are those of the
//!   command, and errors are written to them.
//! - `hold` is the only process of a sandbox container: it enters the allocation's network namespace and waits.
//!
//! Standard input is a socket for orders and reports; the task's own standard input is `/dev/null`.

mod apparmor;
mod container;
mod image_root;
pub(crate) mod rootfs;
mod seccomp;
mod volume_copy;
pub(crate) mod volume_seed;

use crate::init::rootfs::RootError;
use crate::init::seccomp::Profile;
use crate::protocol::{read_frame, write_frame};
use crate::task::spec::{Isolation, RootSpec, TaskSpec, VolumeBind};
use crate::users::Identity;
use caps::{CapSet, Capability, CapsHashSet};
use cgroups::{Cgroup, CgroupError};
use daemon::complain;
use landlock::{AccessFs, LandlockStatus, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError, Scope};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::stat::{Mode, umask};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{AccessFlags, Gid, Pid, Uid, access, chdir, setgid, setgroups, sethostname, setsid, setuid};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, fchown};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use usertext::one_line;

/// Capabilities needed to become the task's user. `CAP_SETPCAP` allows narrowing the bounding set.
const SETUID_CAPABILITIES: [Capability; 3] = [Capability::CAP_SETGID, Capability::CAP_SETUID, Capability::CAP_SETPCAP];

pub(crate) const ISOLATE: &str = "isolate";
pub(crate) const ENTER: &str = "enter";
pub(crate) const JOIN: &str = "join";
const HOLD: &str = "hold";

/// Path at which a sandbox container finds the namespace to enter.
const SANDBOX_NETNS: &str = "/netns";

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Capabilities that a task running as root keeps, as in Nomad. Other users have none.
pub(crate) const DEFAULT_CAPABILITIES: [Capability; 13] = [
    Capability::CAP_AUDIT_WRITE,
    Capability::CAP_CHOWN,
    Capability::CAP_DAC_OVERRIDE,
    Capability::CAP_FOWNER,
    Capability::CAP_FSETID,
    Capability::CAP_KILL,
    Capability::CAP_MKNOD,
    Capability::CAP_NET_BIND_SERVICE,
    Capability::CAP_SETFCAP,
    Capability::CAP_SETGID,
    Capability::CAP_SETPCAP,
    Capability::CAP_SETUID,
    Capability::CAP_SYS_CHROOT,
];

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct InitRequest {
    pub spec: TaskSpec,
    /// `None` keeps the agent's own user.
    pub identity: Option<Identity>,
    pub cgroup: Cgroup,
    /// For `enter`: the task is isolated except for the network.
    #[serde(default)]
    pub in_nodes_network: bool,
}

/// Input of `task-init join`, which deletes the file after reading it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    pub spec: TaskSpec,
    pub identity: Option<Identity>,
    pub cgroup: Cgroup,
    /// A process of the task whose namespaces the command enters. It is already in the pid namespace.
    pub beside: Option<i32>,
    /// Whether standard input is a terminal, which becomes the controlling one.
    #[serde(default)]
    pub tty: bool,
}

/// Messages to the supervisor. `enter` sends none if it succeeds: its end of the socket closes when the
/// task's program is executed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Report {
    /// `isolate` has entered a user namespace without id mappings. The supervisor writes them and answers
    /// with `Started`.
    WithoutUsers,
    Started,
    Failed(String),
    Exited(i32),
    Signaled(i32),
}

#[derive(Debug, thiserror::Error)]
enum InitError {
    #[error("task-init: failed to {action}")]
    System {
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error(transparent)]
    Root(#[from] RootError),
    #[error(transparent)]
    MountSource(#[from] crate::task::mount_source::MountSourceError),
    #[error("failed to enter network namespace {path}")]
    Netns {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to restrict the task's access to abstract Unix sockets (Landlock)")]
    Landlock(#[from] RulesetError),
    #[error("failed to drop capabilities")]
    Capabilities(#[from] caps::errors::CapsError),
    #[error("command `{program}` {problem}")]
    Command { program: String, problem: String },
    #[error("{0}")]
    Reported(String),
}

/// Runs a stage. Only supervisors start this.
pub fn main(stage: &str, request: Option<&Path>) -> ExitCode {
    if let (JOIN, Some(request)) = (stage, request) {
        return join(request);
    }
    let Ok(supervisor) = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from) else {
        return ExitCode::FAILURE;
    };
    let done = match stage {
        ISOLATE => isolate(&supervisor),
        ENTER => enter(&supervisor).map(|never| match never {}),
        HOLD => return hold().unwrap_or(ExitCode::from(3)),
        _ => {
            complain!("task-init is an internal command that only a task's supervisor starts");
            return ExitCode::from(2);
        }
    };
    done.unwrap_or_else(|error| {
        // If the supervisor is gone, the report is not needed.
        let _ = write_frame(&supervisor, &Report::Failed(one_line(&error)));
        ExitCode::FAILURE
    })
}

fn isolate(supervisor: &UnixStream) -> Result<ExitCode, InitError> {
    // The task dies with its supervisor. If the supervisor has already died, reading the request fails.
    system("set the parent-death signal", prctl::set_pdeathsig(Signal::SIGKILL))?;
    let request = read_request(supervisor)?;
    let Isolation::Exec(root) = &request.spec.isolation else {
        return Err(InitError::Reported("stage `isolate` requires an isolated task".to_owned()));
    };
    raise_limits(&request.spec)?;
    give_pipes_to(request.identity.as_ref())?;
    enter_namespaces(&request, root)?;
    if let Some(image) = &root.image {
        return container::run(supervisor, &request, root, image);
    }
    let owner = request.identity.clone().unwrap_or(Identity { uid: 0, gid: 0, groups: Vec::new() });
    rootfs::enter(root, &request.spec.dirs, &owner)?;
    confine(supervisor, &request.spec, root, &owner)?;
    let signals = SigSet::all();
    system("block signals", signals.thread_block())?;
    let task = start_task(&request)?;
    system_io("report the start to the supervisor", write_frame(supervisor, &Report::Started))?;
    let end = reap_until(task, &signals);
    let _ = write_frame(supervisor, &end);
    Ok(exit_code(&end))
}

/// Gives up the privileges that only building an `exec` task's environment has needed.
fn confine(supervisor: &UnixStream, spec: &TaskSpec, root: &RootSpec, user: &Identity) -> Result<(), InitError> {
    // No user namespace for root in the node's network, who would lose access to low ports there, nor if the job added
    // capabilities that are ineffective in one.
    let has_network = !spec.is_in_nodes_network();
    if (user.uid != 0 || has_network) && !needs_host_capabilities(root, has_network) {
        enter_user_namespace(supervisor)?;
    }
    drop_privileges(root)?;
    system("set the parent-death signal", prctl::set_pdeathsig(Signal::SIGKILL))
}

fn join(request: &Path) -> ExitCode {
    let error = match try_join(request) {
        Ok(never) => match never {},
        Err(error) => error,
    };
    complain!("{}", one_line(&error));
    ExitCode::from(if matches!(error, InitError::Command { .. }) { 127 } else { 126 })
}

fn try_join(file: &Path) -> Result<Never, InitError> {
    let text = system_io("read the exec request", fs::read(file))?;
    system_io("remove the exec request", fs::remove_file(file))?;
    let request: JoinRequest =
        system_io("parse the exec request", serde_json::from_slice(&text).map_err(io::Error::other))?;
    system("create a session", setsid())?;
    if request.tty {
        // Opening a terminal makes it the controlling terminal of a session leader without one.
        drop(system_io("open the terminal", File::options().read(true).write(true).open("/proc/self/fd/0"))?);
    }
    request.cgroup.enter()?;
    raise_limits(&request.spec)?;
    give_pipes_to(request.identity.as_ref())?;
    match (&request.spec.isolation, request.beside) {
        (Isolation::Exec(root), Some(pid)) => {
            enter_namespaces_of(pid)?;
            if let Some(image) = &root.image {
                return container::join(&request.spec, root, image, request.tty);
            }
            drop_privileges(root)?;
        }
        _ => join_netns(request.spec.netns.as_deref())?,
    }
    exec_program(&request.spec, request.identity.as_ref())
}

/// Enters the namespaces of a process of the task. The pid namespace was already entered.
fn enter_namespaces_of(pid: i32) -> Result<(), InitError> {
    let names = [
        ("cgroup", CloneFlags::CLONE_NEWCGROUP),
        ("ipc", CloneFlags::CLONE_NEWIPC),
        ("uts", CloneFlags::CLONE_NEWUTS),
        ("net", CloneFlags::CLONE_NEWNET),
        ("mnt", CloneFlags::CLONE_NEWNS),
        // Last, because it removes the privileges needed for the others.
        ("user", CloneFlags::CLONE_NEWUSER),
    ];
    // The kernel refuses to enter the current user namespace again.
    let is_other = |name: &str| {
        let of = |whose: &dyn std::fmt::Display| fs::read_link(format!("/proc/{whose}/ns/{name}")).ok();
        of(&"self") != of(&pid)
    };
    let open = |(name, kind)| Ok((File::open(format!("/proc/{pid}/ns/{name}"))?, kind));
    let all: io::Result<Vec<_>> = names.into_iter().filter(|(name, _)| is_other(name)).map(open).collect();
    // All are opened before the first is entered, because after that `/proc` is a different one.
    for (namespace, kind) in system_io("find the task's namespaces", all)? {
        system("enter the task's namespaces", setns(namespace, kind))?;
    }
    Ok(())
}

/// The only process of a sandbox. As pid 1 it receives only signals that it handles, so it waits for
/// them explicitly.
fn hold() -> Result<ExitCode, InitError> {
    join_netns(Some(Path::new(SANDBOX_NETNS)))?;
    let signals = SigSet::all();
    system("block signals", signals.thread_block())?;
    // The process may not narrow its bounding set, which is harmless because it cannot gain new
    // privileges.
    for set in [CapSet::Ambient, CapSet::Inheritable, CapSet::Effective, CapSet::Permitted] {
        caps::clear(None, set)?;
    }
    system("set no_new_privs", prctl::set_no_new_privs())?;
    loop {
        if let Ok(Signal::SIGTERM | Signal::SIGINT) = signals.wait() {
            return Ok(ExitCode::SUCCESS);
        }
    }
}

fn enter_namespaces(request: &InitRequest, root: &RootSpec) -> Result<(), InitError> {
    request.cgroup.enter()?;
    join_netns(request.spec.netns.as_deref())?;
    let of_node = root.image.as_ref().map(|image| image.of_node).unwrap_or_default();
    let mut fresh = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWCGROUP;
    fresh.set(CloneFlags::CLONE_NEWIPC, !of_node.ipc);
    fresh.set(CloneFlags::CLONE_NEWUTS, !of_node.uts);
    system("create namespaces", unshare(fresh))?;
    if of_node.uts { Ok(()) } else { system("set the host name", sethostname(&root.hostname)) }
}

/// Enters a new user namespace, so that the task's capabilities have no effect on anything outside.
/// Some kernels and administrators forbid user namespaces; then the task runs without one.
fn enter_user_namespace(supervisor: &UnixStream) -> Result<(), InitError> {
    if unshare(CloneFlags::CLONE_NEWUSER).is_err() {
        return Ok(());
    }
    system_io("request the id mappings", write_frame(supervisor, &Report::WithoutUsers))?;
    system_io("wait for the id mappings", read_frame::<Report>(supervisor)).map(drop)
}

fn join_netns(path: Option<&Path>) -> Result<(), InitError> {
    let Some(path) = path else { return Ok(()) };
    let fail = |source| InitError::Netns { path: path.to_owned(), source };
    let netns = File::open(path).map_err(fail)?;
    setns(netns, CloneFlags::CLONE_NEWNET).map_err(|errno| fail(errno.into()))
}

/// Whether the job has added a capability that has to be effective outside the task, and so would be
/// lost in a user namespace.
fn needs_host_capabilities(root: &RootSpec, has_network: bool) -> bool {
    let is_default = |cap: &Capability| {
        let of_the_node = *cap == Capability::CAP_NET_BIND_SERVICE && !has_network;
        DEFAULT_CAPABILITIES.contains(cap) && !of_the_node
    };
    added_capabilities(root).iter().any(|cap| !is_default(cap))
}

fn added_capabilities(root: &RootSpec) -> CapsHashSet {
    root.added_capabilities.iter().filter_map(|name| name.parse().ok()).collect()
}

fn kept_capabilities(root: &RootSpec) -> CapsHashSet {
    match &root.capabilities {
        Some(names) => names.iter().filter_map(|name| name.parse().ok()).collect(),
        None => DEFAULT_CAPABILITIES.into(),
    }
}

/// Drops all capabilities except those of the task and those needed to become its user. The process
/// stays undumpable, so that not even a root task can access the node's files through `/proc/1`.
fn drop_privileges(root: &RootSpec) -> Result<(), InitError> {
    system("clear the dumpable flag", prctl::set_dumpable(false))?;
    let kept = kept_capabilities(root).into_iter().chain(SETUID_CAPABILITIES).collect();
    bound_capabilities(&kept)?;
    set_capabilities(&kept)?;
    let may_gain = root.image.as_ref().is_some_and(|image| image.privileges.may_gain);
    if may_gain { Ok(()) } else { system("set no_new_privs", prctl::set_no_new_privs()) }
}

/// Restricts the bounding set, so that neither this process nor its children can regain other
/// capabilities.
fn bound_capabilities(kept: &CapsHashSet) -> Result<(), InitError> {
    let others = caps::read(None, CapSet::Bounding)?;
    Ok(others.difference(kept).try_for_each(|capability| caps::drop(None, CapSet::Bounding, *capability))?)
}

fn set_capabilities(kept: &CapsHashSet) -> Result<(), InitError> {
    let own: CapsHashSet = caps::read(None, CapSet::Permitted)?.intersection(kept).copied().collect();
    caps::clear(None, CapSet::Ambient)?;
    caps::clear(None, CapSet::Inheritable)?;
    caps::set(None, CapSet::Effective, &own)?;
    Ok(caps::set(None, CapSet::Permitted, &own)?)
}

/// Starts `enter` inside the prepared environment, and waits until it has executed the task's program.
fn start_task(request: &InitRequest) -> Result<Pid, InitError> {
    let (ours, theirs) = system_io("create a socket pair", UnixStream::pair())?;
    let child = Command::new("/proc/self/exe")
        .arg0("meshctl")
        .args(["task-init", ENTER])
        .env_clear()
        .stdin(Stdio::from(OwnedFd::from(theirs)))
        .spawn();
    let child = system_io("start a process", child)?;
    let spec = TaskSpec { netns: None, ..request.spec.clone() };
    let in_nodes_network = request.spec.netns.is_none();
    let rest = InitRequest { spec, identity: request.identity.clone(), cgroup: Cgroup::default(), in_nodes_network };
    system_io("send the start request", write_frame(&ours, &rest))?;
    match read_frame(&ours) {
        Ok(Report::Failed(reason)) => Err(InitError::Reported(reason)),
        _ => Ok(Pid::from_raw(child.id().cast_signed())),
    }
}

/// Reaps orphaned processes of the namespace and forwards signals until the task's first process has
/// ended.
fn reap_until(task: Pid, signals: &SigSet) -> Report {
    loop {
        match signals.wait() {
            Ok(Signal::SIGCHLD) => {
                if let Some(end) = reap(task) {
                    return end;
                }
            }
            // The task may just have ended; it is reaped in the next iteration.
            Ok(signal) => drop(kill(task, signal)),
            Err(_) => {}
        }
    }
}

fn reap(task: Pid) -> Option<Report> {
    let mut end = None;
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) if pid == task => end = Some(Report::Exited(code)),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == task => end = Some(Report::Signaled(signal as i32)),
            Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => return end,
            _ => {}
        }
    }
}

fn exit_code(end: &Report) -> ExitCode {
    match end {
        Report::Exited(code) => ExitCode::from(code.to_le_bytes()[0]),
        Report::Signaled(signal) => ExitCode::from(signal.to_le_bytes()[0] | 128),
        Report::WithoutUsers | Report::Started | Report::Failed(_) => ExitCode::FAILURE,
    }
}

enum Never {}

fn enter(parent: &UnixStream) -> Result<Never, InitError> {
    let request = read_request(parent)?;
    request.cgroup.enter()?;
    join_netns(request.spec.netns.as_deref())?;
    system("create a session", setsid())?;
    give_pipes_to(request.identity.as_ref())?;
    let mut program = program(&request.spec, request.identity.as_ref())?;
    check_volumes(&request.spec)?;
    check_files(&request.spec)?;
    if request.in_nodes_network {
        restrict_abstract_sockets()?;
    }
    execute(program.stdin(Stdio::null()), &request.spec)
}

/// Makes the task's user the owner of the pipes among the standard streams. Opening `/dev/stdout` opens the pipe again,
/// which only its owner may.
fn give_pipes_to(identity: Option<&Identity>) -> Result<(), InitError> {
    let Some(Identity { uid, .. }) = identity else { return Ok(()) };
    for stream in [io::stdin().as_fd(), io::stdout().as_fd(), io::stderr().as_fd()] {
        let stream = File::from(system_io("duplicate a standard stream", stream.try_clone_to_owned())?);
        let meta = system_io("examine a standard stream", stream.metadata())?;
        if meta.file_type().is_fifo() && meta.uid() != *uid {
            system_io("give the task's user its output pipe", fchown(&stream, Some(*uid), None))?;
        }
    }
    Ok(())
}

/// Checks as the task's user whether writable volumes can be written. The program's own error message
/// would be harder to find.
fn check_volumes(spec: &TaskSpec) -> Result<(), InitError> {
    let Isolation::Exec(root) = &spec.isolation else { return Ok(()) };
    root.volumes.iter().filter(|volume| !volume.read_only).try_for_each(|VolumeBind { source, target, .. }| {
        access(target, AccessFlags::W_OK).map_err(|errno| {
            InitError::Reported(format!(
                "the volume at {} is not writable by the task's user: {errno}; give that user write access to {} on the node, or set `read_only = true`",
                target.display(),
                source.display()
            ))
        })
    })
}

/// Checks as the task's user whether required files can be read. The program would report that only in
/// its own log.
fn check_files(spec: &TaskSpec) -> Result<(), InitError> {
    spec.needs.iter().try_for_each(|file| {
        access(Path::new(file), AccessFlags::R_OK).map_err(|errno| {
            let problem = match errno {
                Errno::ENOENT => {
                    "not found in the task's file system; use an artifact to download it to local/".to_owned()
                }
                _ => format!("is not readable by the task's user: {errno}"),
            };
            InitError::Reported(format!("{file} {problem}"))
        })
    })
}

/// Prevents access to abstract Unix sockets outside the task. They belong to a network namespace and
/// have no file permissions, so in the node's network the task could connect to those of its services.
/// Requires Linux 6.12, and `no_new_privs` or `CAP_SYS_ADMIN`.
fn restrict_abstract_sockets() -> Result<(), InitError> {
    let rules = Ruleset::default().scope(Scope::AbstractUnixSocket)?.create()?;
    Ok(rules.no_new_privs(false).restrict_self().map(drop)?)
}

fn filter_system_calls(profile: Profile, root: &RootSpec) -> Result<(), InitError> {
    let applied = seccomp::apply(profile, &kept_capabilities(root));
    system_io("install the seccomp filter (the kernel needs CONFIG_SECCOMP_FILTER)", applied)
}

/// The version of Landlock's ABI, if the kernel has it enabled.
pub fn landlock_version() -> Option<i32> {
    // The library reports it only when it restricts a thread, so one is spent on that.
    let probe = || Ruleset::default().handle_access(AccessFs::MakeBlock)?.create()?.restrict_self();
    match std::thread::Builder::new().spawn(probe).ok()?.join().ok()?.ok()?.landlock {
        LandlockStatus::Available { effective_abi, kernel_abi } => Some(kernel_abi.unwrap_or(effective_abi as i32)),
        LandlockStatus::NotEnabled | LandlockStatus::NotImplemented => None,
    }
}

fn exec_program(spec: &TaskSpec, identity: Option<&Identity>) -> Result<Never, InitError> {
    execute(&mut program(spec, identity)?, spec)
}

/// Becomes the task's user and prepares the command, which only has to be executed.
fn program(spec: &TaskSpec, identity: Option<&Identity>) -> Result<Command, InitError> {
    // Pid 1 blocks all signals, and its children inherit that.
    system("unblock signals", SigSet::all().thread_unblock())?;
    umask(Mode::from_bits_truncate(0o022));
    limit_resources();
    apply_limits(spec)?;
    system("change to the task's directory", chdir(working_dir(spec)))?;
    match &spec.isolation {
        Isolation::Exec(root) => become_confined(identity, root)?,
        _ => identity.map_or(Ok(()), become_user)?,
    }
    spec.work_dir.as_deref().map_or(Ok(()), change_to)?;
    let path = spec.env.get("PATH").map_or(DEFAULT_PATH, String::as_str);
    let program = find_program(&spec.argv[0], path, [&local_dir(spec), working_dir(spec)])?;
    let mut command = Command::new(&program);
    command.arg0(&spec.argv[0]).args(&spec.argv[1..]).env_clear().env("PATH", path);
    // Many programs fail without a home, and the user's own does not exist in the task's root.
    if matches!(spec.isolation, Isolation::Exec(_)) {
        command.env("HOME", "/");
    }
    command.envs(&spec.env);
    Ok(command)
}

fn execute(command: &mut Command, spec: &TaskSpec) -> Result<Never, InitError> {
    if let Isolation::Exec(root) = &spec.isolation {
        // Last, so that the filter need not allow the steps before.
        filter_system_calls(Profile::Exec, root)?;
    }
    let error = command.exec();
    let program = PathBuf::from(command.get_program());
    let problem = explain_exec_error(&program, &error, matches!(spec.isolation, Isolation::Exec(_)));
    Err(InitError::Command { program: spec.argv[0].clone(), problem })
}

/// The task's working directory, as in Nomad, so that relative paths such as `local/run.sh` work with
/// all drivers.
fn working_dir(spec: &TaskSpec) -> &Path {
    match spec.isolation {
        Isolation::Exec(_) => Path::new("/"),
        Isolation::Raw | Isolation::Container(_) => spec.dirs.local.parent().unwrap_or(Path::new("/")),
    }
}

/// Changes to the configured directory, as the task's user, who must have access to it.
fn change_to(work_dir: &str) -> Result<(), InitError> {
    let refused = |errno| {
        InitError::Reported(format!(
            "failed to change to work_dir `{work_dir}`: {errno}; it must exist and be accessible to the task's user"
        ))
    };
    chdir(work_dir).map_err(refused)
}

fn local_dir(spec: &TaskSpec) -> PathBuf {
    match spec.isolation {
        Isolation::Exec(_) => PathBuf::from("/local"),
        Isolation::Raw | Isolation::Container(_) => spec.dirs.local.clone(),
    }
}

/// Sets default limits. Core files are off unless the task raises that limit, because a crash loop would fill the
/// disk. The limit of open files is reset from the agent's high one to the usual one, because some programs close or poll
/// every possible file descriptor. If raising a limit is refused, it stays. The agent's protection from
/// the OOM killer is removed.
fn limit_resources() {
    const OOM_SCORE_ADJ: &str = "/proc/self/oom_score_adj";
    if fs::read_to_string(OOM_SCORE_ADJ).is_ok_and(|score| score.starts_with('-')) {
        let _ = fs::write(OOM_SCORE_ADJ, "0");
    }
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_CORE) {
        let _ = setrlimit(Resource::RLIMIT_CORE, 0, hard);
    }
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard.min(65_536), hard);
    }
}

/// Raises hard limits, which is possible only while the process still has the privilege.
fn raise_limits(spec: &TaskSpec) -> Result<(), InitError> {
    for (name, (_, hard)) in &spec.rlimits {
        let resource = resource(name)?;
        let (soft, current) = system("read the task's limits", getrlimit(resource))?;
        limit(name, resource, soft, current.max(*hard))?;
    }
    Ok(())
}

fn apply_limits(spec: &TaskSpec) -> Result<(), InitError> {
    spec.rlimits.iter().try_for_each(|(name, (soft, hard))| limit(name, resource(name)?, *soft, *hard))
}

fn limit(name: &str, resource: Resource, soft: u64, hard: u64) -> Result<(), InitError> {
    let refused = |errno| {
        InitError::Reported(format!("failed to set ulimit {name} to {soft}:{hard}: {errno}; use a lower value"))
    };
    setrlimit(resource, soft, hard).map_err(refused)
}

fn resource(name: &str) -> Result<Resource, InitError> {
    Ok(match name {
        "as" => Resource::RLIMIT_AS,
        "core" => Resource::RLIMIT_CORE,
        "cpu" => Resource::RLIMIT_CPU,
        "data" => Resource::RLIMIT_DATA,
        "fsize" => Resource::RLIMIT_FSIZE,
        "locks" => Resource::RLIMIT_LOCKS,
        "memlock" => Resource::RLIMIT_MEMLOCK,
        "msgqueue" => Resource::RLIMIT_MSGQUEUE,
        "nice" => Resource::RLIMIT_NICE,
        "nofile" => Resource::RLIMIT_NOFILE,
        "nproc" => Resource::RLIMIT_NPROC,
        "rss" => Resource::RLIMIT_RSS,
        "rtprio" => Resource::RLIMIT_RTPRIO,
        "rttime" => Resource::RLIMIT_RTTIME,
        "sigpending" => Resource::RLIMIT_SIGPENDING,
        "stack" => Resource::RLIMIT_STACK,
        _ => return Err(InitError::Reported(format!("unknown ulimit {name}"))),
    })
}

fn become_confined(identity: Option<&Identity>, root: &RootSpec) -> Result<(), InitError> {
    let kept = kept_capabilities(root);
    bound_capabilities(&kept)?;
    let Some(user) = identity.filter(|user| user.uid != 0) else {
        identity.map_or(Ok(()), become_user)?;
        return set_capabilities(&kept);
    };
    // The kernel drops all capabilities when a process stops being root, and again when it executes a
    // program.
    system("keep the task's capabilities", prctl::set_keepcaps(true))?;
    become_user(user)?;
    let added = added_capabilities(root);
    set_capabilities(&added)?;
    caps::set(None, CapSet::Inheritable, &added)?;
    Ok(caps::set(None, CapSet::Ambient, &added)?)
}

fn become_user(identity: &Identity) -> Result<(), InitError> {
    let groups: Vec<Gid> = identity.groups.iter().copied().map(Gid::from_raw).collect();
    system("set the task's groups", setgroups(&groups))?;
    system("set the task's group", setgid(Gid::from_raw(identity.gid)))?;
    system("set the task's user", setuid(Uid::from_raw(identity.uid)))
}

/// Looks for a program in the task's own directories, in this order, and then in `PATH`. As in Nomad, a name may have
/// directories of its own: `tool-1.2/tool` is what an archive left in `local`.
fn find_program(name: &str, path: &str, own: [&Path; 2]) -> Result<PathBuf, InitError> {
    let in_own = own.into_iter().map(|dir| dir.join(name)).find(|file| is_program(file));
    if in_own.is_some() || name.contains('/') {
        return Ok(in_own.unwrap_or_else(|| PathBuf::from(name)));
    }
    let dirs = path.split(':').filter(|dir| !dir.is_empty()).map(Path::new);
    let found = dirs.map(|dir| dir.join(name)).find(|file| is_program(file));
    found.ok_or_else(|| {
        let problem = format!("not found in the task's local directory or in PATH ({path}); use its full path");
        InitError::Command { program: name.to_owned(), problem }
    })
}

fn is_program(file: &Path) -> bool {
    file.metadata().is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

fn explain_exec_error(program: &Path, error: &io::Error, isolated: bool) -> String {
    match error.kind() {
        io::ErrorKind::NotFound if program.exists() => {
            "exists, but its interpreter or dynamic loader was not found; install it".to_owned()
        }
        io::ErrorKind::NotFound if !isolated => "not found on the node; install it, or use another command".to_owned(),
        io::ErrorKind::NotFound => {
            "not found in the task's file system; exec tasks see /usr, /bin, /lib*, /etc, /alloc and /local".to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            "is not executable by the task's user: permission denied; check its mode and that of its directories"
                .to_owned()
        }
        _ => format!("failed to execute: {error}"),
    }
}

fn read_request(from: &UnixStream) -> Result<InitRequest, InitError> {
    system_io("read the start request", read_frame(from))
}

fn system<T>(action: &'static str, done: nix::Result<T>) -> Result<T, InitError> {
    system_io(action, done.map_err(Into::into))
}

fn system_io<T>(action: &'static str, done: io::Result<T>) -> Result<T, InitError> {
    done.map_err(|source| InitError::System { action, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_lookup_prefers_the_tasks_directories() {
        let dir = tempfile::tempdir().expect("dir");
        let [task, local, bin] = ["", "local", "bin"].map(|name| dir.path().join(name));
        for file in ["local/tool", "local/pack-1.2/run", "tool", "script", "bin/tool", "bin/other"] {
            let file = dir.path().join(file);
            fs::create_dir_all(file.parent().expect("a directory")).expect("makes");
            fs::write(&file, "").expect("writes");
            fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).expect("opens");
        }
        let path = bin.display().to_string();
        for (name, expect) in [
            ("tool", local.join("tool")),
            ("pack-1.2/run", local.join("pack-1.2/run")),
            ("local/tool", local.join("tool")),
            ("script", task.join("script")),
            ("other", bin.join("other")),
            ("/usr/none", PathBuf::from("/usr/none")),
            ("none/here", PathBuf::from("none/here")),
        ] {
            assert_eq!(find_program(name, &path, [&local, &task]).expect("is found"), expect, "{name}");
        }
        assert!(find_program("none", &path, [&local, &task]).is_err());
    }
}
