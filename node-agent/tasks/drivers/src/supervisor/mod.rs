//! `supervise`: a process per task that outlives the agent. It owns the task's cgroup, namespaces, pipes and log files,
//! and persists the exit status before reporting it.
//!
//! ```text
//! main thread    cgroup, log threads ─> waits for the task thread ─> cleans up ─> writes the exit status ─> lingers
//! task thread    creates the pid namespace, starts task-init, waits for its exit (must live as long as the task:
//!                the kernel kills task-init when the thread that started it exits)
//! log threads    pipe -> rotated files
//! DNS threads    the task's queries -> the node's resolver, or the task's nameservers
//! clients        one thread for each connection of the agent
//! ```

pub(crate) mod container;
mod dns_stub;
pub(crate) mod exec;
pub(crate) mod log_forward;
pub(crate) mod logs;
pub(crate) mod oom;
pub(crate) mod pinned_mounts;
pub(crate) mod shared_state;

use crate::init::{ENTER, ISOLATE, InitRequest, Report};
use crate::protocol::{self, Reply, Request, read_frame, write_frame};
use crate::supervisor::log_forward::LineSplitter;
use crate::supervisor::logs::{Rotator, spawn_copier};
use crate::supervisor::shared_state::{Inner, LONG_POLL_TIMEOUT, STACK, SharedState, SignalError, Target};
use crate::task::lock::Lock;
use crate::task::session::Session;
use crate::task::spec::{Isolation, SpecError, TaskSpec};
use crate::task::state::{ExitStatus, Phase, ProcessOutcome, State, now_ns};
use crate::users::{self, Identity, UserError};
use cgroups::{Cgroup, CgroupError, Hierarchies};
use daemon::complain;
use daemon::detach;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use rustix::mount::{OpenTreeFlags, open_tree};
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::{Arc, LazyLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use syscalls::isolation::{MOUNT_READ_ONLY, set_mount_attributes};
use usertext::one_line;

const CLIENTS_MAX: usize = 64;
/// Connections that may be exec sessions; the others are reserved for stopping the task.
const EXECS_MAX: usize = 48;

#[derive(Debug, thiserror::Error)]
enum SuperviseError {
    #[error("{0} is locked by another supervisor")]
    Locked(PathBuf),
    #[error("task spec not found in {0}; the agent writes it before it starts a supervisor")]
    NoTask(PathBuf),
    #[error("the task in {0} was already started and cannot run twice; forget it first")]
    AlreadyStarted(PathBuf),
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error("failed to {action}")]
    Io {
        action: &'static str,
        #[source]
        source: io::Error,
    },
}

/// Why a task did not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LaunchError {
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error(transparent)]
    User(#[from] UserError),
    #[error("failed to {action}")]
    Io {
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Engine(#[from] docker_client::EngineError),
    #[error(transparent)]
    MountSource(#[from] crate::task::mount_source::MountSourceError),
    #[error("{0}")]
    Reported(String),
}

/// Runs the task of a control directory until it ends.
pub fn main(control: &Path) -> ExitCode {
    match run(control) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            complain!("{}", one_line(&error));
            ExitCode::FAILURE
        }
    }
}

fn run(control: &Path) -> Result<(), SuperviseError> {
    act("change to the root directory", detach::detach())?;
    act("block SIGTERM", block_sigterm())?;
    let lock = act("lock the control directory", Lock::try_acquire(control))?;
    let _lock = lock.ok_or_else(|| SuperviseError::Locked(control.to_owned()))?;
    let mut spec = TaskSpec::read(control)?.ok_or_else(|| SuperviseError::NoTask(control.to_owned()))?;
    if act("read the state", State::read(control))?.is_some() {
        return Err(SuperviseError::AlreadyStarted(control.to_owned()));
    }
    if !spec.without_cgroup && nix::unistd::geteuid().is_root() {
        leave_agent_cgroups(&spec.node);
    }
    let shared = Arc::new(act("write the state", SharedState::open(control))?);
    act("listen on the control socket", serve(&shared))?;
    let dns_stubs = dns_stub::before_start(&mut spec);
    let writer_locks: io::Result<Vec<_>> = spec.writer_locks.iter().map(crate::WriterLock::keep).collect();
    let status = match (step("lock a volume", writer_locks), &spec.isolation) {
        (Err(error), _) => exit_status(Err(error), false, &shared),
        (Ok(_held), Isolation::Container(task)) => container::run(&spec, task, &shared),
        (Ok(_held), Isolation::Exec(_) | Isolation::Raw) => run_task(&spec, &shared),
    };
    drop(dns_stubs);
    let interrupted = shared.is_kill_requested() || has_sigterm();
    shared.finish(ExitStatus { interrupted, ..status });
    shared.linger();
    let _ = fs::remove_file(control.join(protocol::SOCKET));
    Ok(())
}

/// Lets the supervisor stay until its task has ended. At the end of the machine's shutdown, every process gets SIGTERM
/// at once, and the task would be killed with its supervisor. All threads inherit this; `task-init` undoes it.
fn block_sigterm() -> io::Result<()> {
    let mut signals = SigSet::empty();
    signals.add(Signal::SIGTERM);
    Ok(signals.thread_block()?)
}

/// Whether this process was sent the SIGTERM that [`block_sigterm`] blocks.
fn has_sigterm() -> bool {
    fs::read_to_string("/proc/self/status").is_ok_and(|status| is_pending(&status, Signal::SIGTERM))
}

/// Reads a process's pending signals from its `/proc/PID/status`. The lowest bit is signal 1.
fn is_pending(status: &str, signal: Signal) -> bool {
    let pending = status.lines().find_map(|line| line.strip_prefix("ShdPnd:"));
    let pending = pending.and_then(|set| u64::from_str_radix(set.trim(), 16).ok());
    pending.is_some_and(|set| set >> (signal as i32 - 1) & 1 == 1)
}

/// Leaves the agent's cgroups in the background: on version 1 each hierarchy waits for all CPUs. The
/// task is not affected, because its first process enters its own cgroup in any case.
fn leave_agent_cgroups(node: &str) {
    let node = node.to_owned();
    let leave = move || {
        if let Err(error) = Hierarchies::detect().and_then(|found| Cgroup::join_supervisors(&found, &node)) {
            daemon::complain!("failed to leave the agent's cgroup: {}", usertext::one_line(&error));
        }
    };
    if let Err(error) = thread::Builder::new().stack_size(STACK).spawn(leave) {
        complain!("failed to leave the agent's cgroup: {error}");
    }
}

/// Runs the task. Its cgroup is persisted before the first process enters it, so that it can be cleaned
/// up if this supervisor dies.
fn run_task(spec: &TaskSpec, shared: &Arc<SharedState>) -> ExitStatus {
    let outcome = prepare(spec, shared).and_then(|prepared| supervise(prepared, shared));
    let cgroup = shared.lock().state.cgroup.clone();
    let oom_killed = cgroup.oom_kills() > 0;
    if let Err(error) = cgroup.kill_all().and_then(|()| cgroup.remove()) {
        complain!("{}", one_line(&error));
    }
    exit_status(outcome, oom_killed, shared)
}

pub(crate) fn exit_status(
    outcome: Result<ProcessOutcome, LaunchError>,
    oom_killed: bool,
    shared: &SharedState,
) -> ExitStatus {
    let outcome = outcome.unwrap_or_else(|error| ProcessOutcome::NotStarted(one_line(&error)));
    let started_at_ns = match shared.lock().state.phase {
        Phase::Running { started_at_ns, .. } => started_at_ns,
        _ => 0,
    };
    let finished_at_ns = now_ns();
    ExitStatus { outcome, oom_killed, started_at_ns, finished_at_ns, suspicion: None, interrupted: false }
}

struct Prepared {
    request: InitRequest,
    stdout: Stdio,
    stderr: Stdio,
    pumps: Vec<JoinHandle<()>>,
    /// Keeps a container's image in the store.
    image: Option<fs::File>,
}

fn prepare(spec: &TaskSpec, shared: &SharedState) -> Result<Prepared, LaunchError> {
    let identity = identity(spec)?;
    let image = hold_image(spec)?;
    let cgroup = if spec.without_cgroup { Cgroup::default() } else { create_cgroup(spec, shared)? };
    step(
        "change the owner of the task's directories",
        identity.as_ref().map_or(Ok(()), |user| spec.dirs.chown_to(user)),
    )?;
    if let Isolation::Exec(root) = &spec.isolation {
        match spec.image().map(|image| image.privileges) {
            Some(privileges) if privileges.is_privileged => {}
            // Such a file in a shared directory would give the node's other users its device.
            Some(privileges) if privileges.may_gain => cgroup.restrict_devices(&root.devices, cgroups::Mknod::Any)?,
            Some(_) => cgroup.restrict_devices(&root.devices, cgroups::Mknod::Allowed)?,
            None => cgroup.restrict_devices(&root.devices, cgroups::Mknod::Nothing)?,
        }
        step("set the permissions of the task's directories", spec.dirs.make_writable_for_task())?;
    }
    let mut pumps = Vec::new();
    let [forward_stdout, forward_stderr] = match spec.image().and_then(|image| image.log_forward.clone()) {
        Some(target) => {
            let (splitters, sender) = step("start forwarding the task's output", log_forward::start(target))?;
            pumps.push(sender);
            splitters.map(Some)
        }
        None => [None, None],
    };
    let (mut stderr, stderr_pump) = step("open the task's stderr log", log(spec, "stderr", forward_stderr))?;
    let (stdout, stdout_pump) = if spec.image().is_some_and(|image| image.has_terminal) {
        let (terminal, pump) = step("open the task's terminal", logged_terminal(spec, forward_stdout))?;
        stderr = step("open the task's terminal", terminal.try_clone())?.into();
        (terminal.into(), Some(pump))
    } else {
        step("open the task's stdout log", log(spec, "stdout", forward_stdout))?
    };
    pumps.extend(stdout_pump.into_iter().chain(stderr_pump));
    let request = InitRequest { spec: spec.clone(), identity, cgroup, in_nodes_network: false };
    Ok(Prepared { request, stdout, stderr, pumps, image })
}

fn hold_image(spec: &TaskSpec) -> Result<Option<fs::File>, LaunchError> {
    let Some(image) = spec.image() else { return Ok(None) };
    match &image.fetched {
        Some(fetched) => step("open the task's image", images::hold(&fetched.dir)).map(Some),
        None => {
            Err(LaunchError::Reported("the node changed its container runtime while the task was starting".to_owned()))
        }
    }
}

fn create_cgroup(spec: &TaskSpec, shared: &SharedState) -> Result<Cgroup, LaunchError> {
    let hierarchies = Hierarchies::detect()?;
    let path = spec.cgroup_path();
    let cgroup = Cgroup::claim(&hierarchies, &path)?;
    step("write the state", shared.record(|state| state.cgroup = cgroup.clone()))?;
    cgroup.create(&hierarchies, &path, &spec.limits)?;
    Ok(cgroup)
}

/// The task's user. That of a container is looked up by `task-init`, inside the image.
pub(crate) fn identity(spec: &TaskSpec) -> Result<Option<Identity>, UserError> {
    if spec.image().is_some() {
        return Ok(None);
    }
    let default = match spec.isolation {
        Isolation::Exec(_) => Some("nobody"),
        Isolation::Raw | Isolation::Container(_) => None,
    };
    let user = spec.user.as_deref().or(default);
    Ok(user.map(users::switch_to).transpose()?.flatten())
}

/// An output stream for the task, and the thread that copies it to the log files.
fn log(spec: &TaskSpec, stream: &str, forward: Option<LineSplitter>) -> io::Result<(Stdio, Option<JoinHandle<()>>)> {
    let files = log_files(spec, stream)?;
    if files.is_none() && forward.is_none() {
        return Ok((Stdio::null(), None));
    }
    let (reader, writer) = io::pipe()?;
    Ok((writer.into(), Some(spawn_copier(reader, files, forward)?)))
}

/// A terminal for the task, and the thread that copies its output to the log of standard output.
fn logged_terminal(spec: &TaskSpec, forward: Option<LineSplitter>) -> io::Result<(OwnedFd, JoinHandle<()>)> {
    let pty = nix::pty::openpty(None, None)?;
    // These copies are closed on exec, unlike the originals.
    let master = pty.master.try_clone()?;
    let slave = pty.slave.try_clone()?;
    Ok((slave, spawn_copier(master.into(), log_files(spec, "stdout")?, forward)?))
}

fn log_files(spec: &TaskSpec, stream: &str) -> io::Result<Option<Rotator>> {
    let open = || Rotator::open(&spec.dirs.logs, &format!("{}.{stream}", spec.task), spec.logs);
    (spec.logs.files_max > 0).then(open).transpose()
}

fn supervise(prepared: Prepared, shared: &Arc<SharedState>) -> Result<ProcessOutcome, LaunchError> {
    let Prepared { request, stdout, stderr, pumps, image: _image } = prepared;
    let parent = {
        let shared = Arc::clone(shared);
        thread::Builder::new().stack_size(STACK).spawn(move || run_init(&request, stdout, stderr, &shared))
    };
    let outcome = step("start a thread", parent)?.join();
    let outcome =
        outcome.unwrap_or_else(|_| Err(LaunchError::Reported("the supervisor's task thread panicked".to_owned())));
    // Processes left behind by the task would keep the pipes open.
    shared.kill_processes();
    drain(pumps);
    outcome
}

/// Waits for the last output, but not indefinitely: a process that has left the cgroup may still hold
/// the pipe.
fn drain(pumps: Vec<JoinHandle<()>>) {
    let deadline = Instant::now() + Duration::from_secs(2);
    while pumps.iter().any(|pump| !pump.is_finished()) && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
}

/// Starts the task's first process and waits for its end.
fn run_init(
    request: &InitRequest,
    stdout: Stdio,
    stderr: Stdio,
    shared: &SharedState,
) -> Result<ProcessOutcome, LaunchError> {
    if shared.is_start_cancelled() {
        return Err(LaunchError::Reported("the task was killed before it started".to_owned()));
    }
    let isolated = matches!(request.spec.isolation, Isolation::Exec(_));
    if isolated && !request.spec.image().is_some_and(|image| image.of_node.pid) {
        // From now on, this thread's children are created in a new pid namespace, the first one as its pid 1.
        step("create a pid namespace", unshare(CloneFlags::CLONE_NEWPID).map_err(Into::into))?;
    }
    // Otherwise the first process becomes the task's program, and reports only failures.
    let has_init = isolated && request.spec.image().is_none_or(|image| image.has_init);
    let (reports, theirs) = step("create a socket pair", UnixStream::pair())?;
    let stage = if isolated { ISOLATE } else { ENTER };
    let mut child = step("start task-init", spawn_init(&request.spec, stage, theirs, stdout, stderr))?;
    if let Err(error) = await_task(request, &reports, child.id(), has_init) {
        // It has failed by itself, or has not received its request.
        let _ = child.kill();
        let _ = child.wait();
        return Err(error);
    }
    let pid = child.id().cast_signed();
    shared.set_main(Some(Target::Process(Pid::from_raw(pid))));
    let session = request.spec.without_cgroup.then(|| Session::led_by(pid)).flatten();
    let running = shared.record(|state| {
        (state.phase, state.session) = (Phase::Running { pid, started_at_ns: now_ns() }, session.clone());
    });
    if let Err(error) = running {
        // Without a persisted state, nobody could find the task after this supervisor's death, so it must not
        // run.
        shared.set_main(None);
        session.iter().for_each(Session::kill_all);
        let _ = request.cgroup.kill_all();
        let _ = child.wait();
        return step("write the state", Err(error));
    }
    shared.apply_pending_kill();
    let reported = if has_init { read_frame(&reports).ok() } else { None };
    step("wait for the task", collect(&mut child, reported, shared))
}

/// The program to run as `task-init`. A task can execute `/proc/self/exe`, and as root it could then change that file
/// of the node through `/proc` (CVE-2019-5736). So isolated tasks get it through a read-only mount.
pub(crate) fn init_program(spec: &TaskSpec) -> PathBuf {
    const OWN: &str = "/proc/self/exe";
    static READ_ONLY: LazyLock<Option<OwnedFd>> = LazyLock::new(|| {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let mount = open_tree(rustix::fs::CWD, OWN, flags).map_err(io::Error::from);
        let mount = mount.and_then(|mount| set_mount_attributes(&mount, MOUNT_READ_ONLY, 0).map(|()| mount));
        mount.inspect_err(|error| complain!("failed to mount this program read-only for the task: {error}")).ok()
    });
    match &spec.isolation {
        Isolation::Exec(_) if let Some(mount) = &*READ_ONLY => format!("/proc/self/fd/{}", mount.as_raw_fd()).into(),
        _ => OWN.into(),
    }
}

fn spawn_init(spec: &TaskSpec, stage: &str, orders: UnixStream, stdout: Stdio, stderr: Stdio) -> io::Result<Child> {
    Command::new(init_program(spec))
        .arg0("meshctl")
        .args(["task-init", stage])
        .env_clear()
        .stdin(Stdio::from(OwnedFd::from(orders)))
        .stdout(stdout)
        .stderr(stderr)
        .spawn()
}

fn await_task(request: &InitRequest, reports: &UnixStream, init: u32, has_init: bool) -> Result<(), LaunchError> {
    step("send the start request to task-init", write_frame(reports, request))?;
    let mut report = read_frame(reports);
    if matches!(report, Ok(Report::WithoutUsers)) {
        step(
            "write the task's id mappings",
            write_id_maps(init).and_then(|()| write_frame(reports, &Report::Started)),
        )?;
        report = read_frame(reports);
    }
    match report {
        Ok(Report::Failed(reason)) => Err(LaunchError::Reported(reason)),
        Ok(Report::Started) if has_init => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && !has_init => Ok(()),
        _ => Err(LaunchError::Reported(
            "task-init exited before the task started; if it was out of memory, raise the task's memory limit"
                .to_owned(),
        )),
    }
}

/// Maps every user and group to itself, so that file owners are unchanged. Only capabilities are
/// confined to the namespace.
fn write_id_maps(init: u32) -> io::Result<()> {
    ["uid_map", "gid_map"].iter().try_for_each(|map| fs::write(format!("/proc/{init}/{map}"), "0 0 4294967295"))
}

/// Waits for the end. The process stays a zombie until nobody can signal it any more, so that its id is
/// not reused.
fn collect(child: &mut Child, reported: Option<Report>, shared: &SharedState) -> io::Result<ProcessOutcome> {
    let pid = Pid::from_raw(child.id().cast_signed());
    while let Err(errno) = waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT) {
        if errno != nix::errno::Errno::EINTR {
            return Err(errno.into());
        }
    }
    shared.set_main(None);
    let status = child.wait()?;
    Ok(match (reported, status.signal(), status.code()) {
        (Some(Report::Exited(code)), ..) => ProcessOutcome::Exited(code),
        (Some(Report::Signaled(signal)), ..) | (_, Some(signal), _) => ProcessOutcome::Signaled(signal),
        (_, _, code) => ProcessOutcome::Exited(code.unwrap_or(-1)),
    })
}

fn serve(shared: &Arc<SharedState>) -> io::Result<()> {
    let (_dir, path) = protocol::socket_path(&shared.control)?;
    let listener = UnixListener::bind(path)?;
    let shared = Arc::clone(shared);
    let accept = move || {
        for stream in listener.incoming() {
            match stream {
                Ok(stream) => accept_client(stream, &shared),
                // Out of file descriptors or memory; the agent tries again.
                Err(_) => thread::sleep(Duration::from_millis(100)),
            }
        }
    };
    thread::Builder::new().stack_size(STACK).spawn(accept).map(drop)
}

fn accept_client(stream: UnixStream, shared: &Arc<SharedState>) {
    if shared.lock().clients >= CLIENTS_MAX {
        return;
    }
    shared.lock().clients += 1;
    let client = Arc::clone(shared);
    let started = thread::Builder::new().stack_size(STACK).spawn(move || {
        // A client that disconnects or sends invalid data only loses its connection.
        let _ = serve_client(&stream, &client);
        client.lock().clients -= 1;
        client.changed.notify_all();
    });
    if started.is_err() {
        shared.lock().clients -= 1;
    }
}

fn serve_client(stream: &UnixStream, shared: &Arc<SharedState>) -> io::Result<()> {
    stream.set_read_timeout(Some(LONG_POLL_TIMEOUT))?;
    stream.set_write_timeout(Some(Duration::from_secs(10)))?;
    let greeting: Request = read_frame(stream)?;
    let Request::Hello { version: requested } = greeting else { return Ok(()) };
    let version = protocol::negotiate(&protocol::SUPPORTED_VERSIONS, requested);
    write_frame(stream, &Reply::Hello { version })?;
    if version != requested {
        return Ok(());
    }
    loop {
        let request = read_frame(stream)?;
        let command = match &request {
            Request::Exec(requested) => Some((requested, None)),
            Request::ExecAs(requested, overrides) => Some((requested, Some(overrides))),
            _ => None,
        };
        if let Some((requested, overrides)) = command {
            let slot = shared.claim_exec(EXECS_MAX);
            let started = match slot {
                None => Err(exec::ExecError::TooManySessions(EXECS_MAX)),
                Some(_) => exec::start(shared, requested, overrides),
            };
            let reply =
                started.as_ref().map_or_else(|error| Reply::Refused { reason: one_line(error) }, |_| Reply::Done);
            let reported = write_frame(stream, &reply);
            let Ok(started) = started else { return reported };
            // If the client has already gone, this ends the command.
            let relayed = exec::relay(started, stream);
            if requested.argv.is_empty() {
                exec::end_held_container(shared);
            }
            return reported.and(relayed);
        }
        let reply = handle_request(&request, shared);
        write_frame(stream, &reply)?;
        if request == Request::Forget && reply == Reply::Done {
            shared.lock().forgotten = true;
            shared.changed.notify_all();
            return Ok(());
        }
    }
}

fn handle_request(request: &Request, shared: &Arc<SharedState>) -> Reply {
    match request {
        Request::Hello { version } => {
            Reply::Hello { version: protocol::negotiate(&protocol::SUPPORTED_VERSIONS, *version) }
        }
        Request::Status => Reply::Status(shared.lock().state.clone()),
        Request::AwaitStart => {
            let started = |inner: &Inner| inner.state.phase != Phase::Starting;
            Reply::Status(shared.wait_until(LONG_POLL_TIMEOUT, started).state.clone())
        }
        Request::Signal { signal } => done(shared.signal(signal)),
        Request::Kill { signal, timeout_ms } => done(shared.kill(signal, Duration::from_millis(*timeout_ms))),
        Request::Wait => {
            let inner = shared.wait_until(LONG_POLL_TIMEOUT, |inner| inner.ended().is_some());
            inner.ended().cloned().map_or(Reply::StillRunning, Reply::Exited)
        }
        Request::Exec(_) | Request::ExecAs(..) => {
            Reply::Refused { reason: "exec is not supported on this connection".to_owned() }
        }
        Request::Forget if shared.lock().ended().is_some() => Reply::Done,
        Request::Forget => Reply::Refused { reason: "the task is still running; kill it first".to_owned() },
    }
}

fn done(result: Result<(), SignalError>) -> Reply {
    result.map_or_else(|error| Reply::Refused { reason: one_line(&error) }, |()| Reply::Done)
}

fn act<T>(action: &'static str, done: io::Result<T>) -> Result<T, SuperviseError> {
    done.map_err(|source| SuperviseError::Io { action, source })
}

pub(crate) fn step<T>(action: &'static str, done: io::Result<T>) -> Result<T, LaunchError> {
    done.map_err(|source| LaunchError::Io { action, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_signal_is_detected() {
        let status = "Name:\tmeshctl\nSigPnd:\t0000000000000000\nShdPnd:\t0000000000004000\n";
        assert!(is_pending(status, Signal::SIGTERM));
        assert!(!is_pending(status, Signal::SIGINT));
        assert!(!is_pending(&status.replace('4', "0"), Signal::SIGTERM));
    }
}
