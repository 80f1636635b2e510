//! `task-init` for a container of the built-in runtime. Unless the task asks for an init process, this process becomes
//! its program, which so is pid 1 as under an engine.

use super::seccomp::Profile;
use super::{
    DEFAULT_PATH, InitError, InitRequest, Never, Report, added_capabilities, apparmor, apply_limits, become_user,
    bound_capabilities, drop_privileges, enter_user_namespace, exit_code, filter_system_calls, give_pipes_to,
    image_root, is_program, kept_capabilities, limit_resources, needs_host_capabilities, reap, reap_until,
    restrict_abstract_sockets, set_capabilities, system, system_io,
};
use crate::protocol::write_frame;
use crate::task::image::{ImageRoot, NetworkKind};
use crate::task::spec::{RootSpec, TaskSpec};
use crate::users::{Account, find_in_image};
use caps::CapSet;
use nix::libc::{ENOEXEC, O_NONBLOCK};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Pid, chdir, setsid};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

/// Limit for `/etc/passwd` and `/etc/group` of an image.
const ACCOUNTS_BYTES_MAX: u64 = 4 << 20;

/// Runs the container. The caller has entered its cgroup and namespaces.
pub(super) fn run(
    supervisor: &UnixStream,
    request: &InitRequest,
    root: &RootSpec,
    image: &ImageRoot,
) -> Result<ExitCode, InitError> {
    let spec = &request.spec;
    umask(Mode::from_bits_truncate(0o022));
    if image.network == NetworkKind::None {
        enter_empty_network()?;
    }
    for (name, value) in &image.sysctls {
        let written = fs::write(Path::new("/proc/sys").join(name.replace('.', "/")), value);
        written.map_err(|error| InitError::Reported(format!("failed to set sysctl {name} to `{value}`: {error}")))?;
    }

    apparmor::create_namespace();

    // The user is known only inside the image, from where the task's directories may be hidden.
    let own_dirs = [&spec.dirs.local, &spec.dirs.secrets].map(File::open);
    image_root::enter(spec, root, image, &request.cgroup)?;
    let account = account(spec, image)?;
    for dir in own_dirs {
        let owned = dir.and_then(|dir| fchown(dir, Some(account.identity.uid), Some(account.identity.gid)));
        system_io("change the owner of the task's directories", owned)?;
    }
    give_pipes_to(Some(&account.identity))?;

    system("create a session", setsid())?;
    let stdin = standard_input(image, &account)?;

    // In a user namespace, capabilities work only on the container's own namespaces.
    if !spec.is_in_nodes_network() && !image.acts_on_node() && !needs_host_capabilities(root, true) {
        enter_user_namespace(supervisor)?;
    }
    confine(spec, root, image)?;
    let mut command = become_program(spec, root, &account)?;
    // Changing the user has cleared this.
    system("set the parent-death signal", prctl::set_pdeathsig(Signal::SIGKILL))?;
    command.stdin(stdin);
    if image.is_held {
        return hold(supervisor);
    }
    if !image.has_init {
        return Err(exec_failure(spec, &command.exec(), &command));
    }

    // The program must not inherit blocked signals, so they are blocked only after it has started.
    let child = command.spawn().map_err(|error| exec_failure(spec, &error, &command))?;
    let program = Pid::from_raw(child.id().cast_signed());
    let signals = SigSet::all();
    system("block signals", signals.thread_block())?;
    system_io("report the start to the supervisor", write_frame(supervisor, &Report::Started))?;
    let end = reap(program).unwrap_or_else(|| reap_until(program, &signals));
    // If the supervisor is gone, the report is not needed.
    let _ = write_frame(supervisor, &end);
    Ok(exit_code(&end))
}

/// Keeps the container for the commands of clients, until it is told to stop.
fn hold(supervisor: &UnixStream) -> Result<ExitCode, InitError> {
    let signals = SigSet::all();
    system("block signals", signals.thread_block())?;
    system_io("report the start to the supervisor", write_frame(supervisor, &Report::Started))?;
    while signals.wait() == Ok(Signal::SIGCHLD) {
        reap(Pid::this());
    }
    // If the supervisor is gone, the report is not needed.
    let _ = write_frame(supervisor, &Report::Exited(0));
    Ok(ExitCode::SUCCESS)
}

/// Becomes an additional command in a running container. The caller has entered its namespaces.
pub(super) fn join(
    spec: &TaskSpec,
    root: &RootSpec,
    image: &ImageRoot,
    has_terminal: bool,
) -> Result<Never, InitError> {
    let account = account(spec, image)?;
    give_pipes_to(Some(&account.identity))?;
    if has_terminal {
        system_io("give the task's user its terminal", fchown(io::stdin(), Some(account.identity.uid), None))?;
    }
    confine(spec, root, image)?;
    let mut command = become_program(spec, root, &account)?;
    Err(exec_failure(spec, &command.exec(), &command))
}

/// The filters come first: without `no_new_privs`, installing them takes a capability that is dropped here. So may entering
/// the working directory.
fn confine(spec: &TaskSpec, root: &RootSpec, image: &ImageRoot) -> Result<(), InitError> {
    let work_dir = Path::new("/").join(spec.work_dir.as_deref().unwrap_or_default());
    chdir(&work_dir)
        .map_err(|errno| InitError::Reported(format!("failed to change to {}: {errno}", work_dir.display())))?;
    if spec.is_in_nodes_network() && !image.privileges.is_privileged {
        restrict_abstract_sockets()?;
    }
    if !image.privileges.is_privileged {
        apparmor::enter_namespace();
    }
    if !image.privileges.has_no_seccomp_filter {
        filter_system_calls(Profile::Container, root)?;
    }
    drop_privileges(root)
}

/// Nothing is ever written to it. The caller leads a new session.
fn standard_input(image: &ImageRoot, account: &Account) -> Result<Stdio, InitError> {
    if image.has_terminal {
        // The supervisor has passed the terminal as the output.
        system_io("take the terminal", rustix::process::ioctl_tiocsctty(io::stdout()).map_err(io::Error::from))?;
        system_io("give the task's user its terminal", fchown(io::stdout(), Some(account.identity.uid), None))?;
        return Ok(io::stdout().into());
    }
    if !image.is_interactive {
        return Ok(Stdio::null());
    }
    // A pipe that its reader has open for writing, too, never ends.
    let (reader, _writer) = system_io("create a pipe", io::pipe())?;
    // Programs open it again as `/dev/stdin`.
    system_io("give the task's user its input", fchown(&reader, Some(account.identity.uid), None))?;
    let both_ends = File::options().read(true).write(true).open(format!("/proc/self/fd/{}", reader.as_raw_fd()));
    Ok(system_io("open the standard input", both_ends)?.into())
}

fn enter_empty_network() -> Result<(), InitError> {
    system("create a network namespace", unshare(CloneFlags::CLONE_NEWNET))?;
    let socket = system_io("open a socket", UnixDatagram::unbound())?;
    system_io("set lo up", syscalls::isolation::set_loopback_up(socket))?;
    // As in all other namespaces of tasks. Capabilities in the user namespace would not allow it.
    system_io("allow low ports", fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0"))
}

fn account(spec: &TaskSpec, image: &ImageRoot) -> Result<Account, InitError> {
    let user = spec.user.as_deref().unwrap_or_default();
    let groups = read_accounts("/etc/group");
    let mut account = find_in_image(user, &read_accounts("/etc/passwd"), &groups).map_err(InitError::Reported)?;
    for name in &image.added_groups {
        let group = find_in_image(&format!("0:{name}"), "", &groups);
        let gid = group.map_err(|problem| InitError::Reported(format!("group_add: {problem}")))?.identity.gid;
        if !account.identity.groups.contains(&gid) {
            account.identity.groups.push(gid);
        }
    }
    Ok(account)
}

/// Empty if the image has no such regular file. It might be a pipe or an endless device.
fn read_accounts(path: &str) -> String {
    let mut content = Vec::new();
    if Path::new(path).is_file()
        && let Ok(file) = File::options().read(true).custom_flags(O_NONBLOCK).open(path)
    {
        // What could be read is used.
        let _ = file.take(ACCOUNTS_BYTES_MAX).read_to_end(&mut content);
    }
    String::from_utf8_lossy(&content).into_owned()
}

/// Gives this process the program's user and restrictions, and returns the command.
fn become_program(spec: &TaskSpec, root: &RootSpec, account: &Account) -> Result<Command, InitError> {
    system("unblock signals", SigSet::all().thread_unblock())?;
    system_io("reset the C library's signals", syscalls::isolation::reset_reserved_signals())?;
    umask(Mode::from_bits_truncate(0o022));
    limit_resources();
    apply_limits(spec)?;

    // Other users than root lose their capabilities when the program is executed, except for those that its file has.
    // Under `no_new_privs` these have to be permitted until then.
    let kept = kept_capabilities(root);
    bound_capabilities(&kept)?;
    system("keep the task's capabilities", prctl::set_keepcaps(true))?;
    become_user(&account.identity)?;
    set_capabilities(&kept)?;
    if account.identity.uid != 0 {
        caps::clear(None, CapSet::Effective)?;
        // Under `no_new_privs`, a program that a script starts cannot gain its file's capabilities. Those that the job
        // has added reach it anyway, as with the `exec` driver.
        let added = added_capabilities(root).intersection(&caps::read(None, CapSet::Permitted)?).copied().collect();
        caps::set(None, CapSet::Inheritable, &added)?;
        caps::set(None, CapSet::Ambient, &added)?;
    }
    system("clear the dumpable flag", prctl::set_dumpable(false))?;

    let path = spec.env.get("PATH").map_or(DEFAULT_PATH, String::as_str);
    let mut command = Command::new(find_program(spec, path)?);
    command.arg0(&spec.argv[0]).args(&spec.argv[1..]);
    command.env_clear().env("PATH", path).envs(&spec.env);
    if spec.env.get("HOME").is_none_or(String::is_empty) {
        command.env("HOME", &account.home);
    }
    Ok(command)
}

fn find_program(spec: &TaskSpec, path: &str) -> Result<PathBuf, InitError> {
    let name = &spec.argv[0];
    if name.contains('/') {
        return Ok(PathBuf::from(name));
    }
    let found = path.split(':').map(|dir| Path::new(".").join(dir).join(name)).find(|file| is_program(file));
    found.ok_or_else(|| exec_failure(spec, &io::ErrorKind::NotFound.into(), &Command::new("")))
}

fn exec_failure(spec: &TaskSpec, error: &io::Error, command: &Command) -> InitError {
    let image = spec.image().map_or("", |image| &image.name);
    let problem = match error.kind() {
        io::ErrorKind::NotFound if Path::new(command.get_program()).exists() => {
            format!(
                "exists in image {image}, but its interpreter or dynamic loader does not; check its first line and line endings"
            )
        }
        io::ErrorKind::NotFound => format!("not found in image {image} or in its PATH; use its full path"),
        io::ErrorKind::PermissionDenied => format!(
            "is not executable by the container's user: {error}; check its mode in image {image}, and that `cap_add` has its file capabilities"
        ),
        _ if error.raw_os_error() == Some(ENOEXEC) => {
            "is neither a program for this processor nor a script that begins with #!".to_owned()
        }
        _ => format!("failed to execute: {error}"),
    };
    InitError::Command { program: spec.argv[0].clone(), problem }
}
