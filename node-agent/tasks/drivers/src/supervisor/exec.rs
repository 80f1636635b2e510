//! `alloc exec` on the supervisor's side. For process tasks, the command gets the task's namespaces and cgroup; for
//! containers, the engine runs it.

use crate::init::{JOIN, JoinRequest};
use crate::protocol::{ExecOverrides, ExecRequest};
use crate::supervisor::container::{self, Running};
use crate::supervisor::shared_state::{STACK, SharedState, Target};
use crate::supervisor::{identity, init_program};
use crate::task::exec::{ExecInput, ExecOutput, read_input, receive_input, send_output, write_output};
use crate::task::spec::{Isolation, SpecError, TaskSpec, parse_signal};
use crate::task::state::ContainerRef;
use crate::users::Identity;
use docker_client::{Engine, EngineError, ExecOptions, ExecSession, Frames, Output};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::pty::{OpenptyResult, openpty};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::{Pid, Uid, fchown};
use parking_lot::Mutex;
use rustix::termios::{Winsize, tcsetwinsize};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

/// How long to wait for more output after the command has ended, if its children keep the output open.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Amount that a writable pipe accepts without blocking.
const PIPE_BUF: usize = 4096;

/// How long to wait for the exit code of a command in a container.
const EXIT_CODE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A started command, and how to handle its connection.
pub(crate) enum StartedExec {
    Process { child: Child, terminal: Option<File>, leader: Pid },
    Container { container: ContainerRef, wanted: ExecOptions, tty: bool },
}

/// Why a command was not started.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExecError {
    #[error("no command was given")]
    NoCommand,
    #[error("the task is not running")]
    NotRunning,
    #[error("only a container of the built-in runtime runs a command as another user or in another directory")]
    NotContainer,
    #[error("task not found")]
    TaskNotFound,
    #[error("the task already has {0} exec sessions; close one first")]
    TooManySessions(usize),
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error("failed to start the command")]
    Start(#[source] io::Error),
}

/// Starts a command.
pub(crate) fn start(
    shared: &SharedState,
    request: &ExecRequest,
    overrides: Option<&ExecOverrides>,
) -> Result<StartedExec, ExecError> {
    let target = shared.lock().main.clone().ok_or(ExecError::NotRunning)?;
    let mut spec = TaskSpec::read(&shared.control)?.ok_or(ExecError::TaskNotFound)?;
    let mut request = request.clone();
    if let Some(ExecOverrides { user, work_dir }) = overrides.cloned() {
        // Outside a container, the node decides which users a task may have.
        if spec.image().ok_or(ExecError::NotContainer)?.is_held && request.argv.is_empty() {
            request.argv.clone_from(&spec.argv);
        }
        spec.user = user.or(spec.user);
        spec.work_dir = work_dir.or(spec.work_dir);
    }
    if request.argv.first().is_none_or(String::is_empty) {
        return Err(ExecError::NoCommand);
    }
    match target {
        Target::Container(Running { container, .. }) => {
            let env = request.env.iter().map(|(key, value)| format!("{key}={value}")).collect();
            let input_frame =
                ExecOptions { argv: request.argv.clone(), env, user: spec.user.clone(), tty: request.tty };
            Ok(StartedExec::Container { container, wanted: input_frame, tty: request.tty })
        }
        Target::Process(pid) => start_process(shared, spec, pid, &request).map_err(ExecError::Start),
    }
}

/// A held container ends with its own command, also if the client was killed.
pub(crate) fn end_held_container(shared: &SharedState) {
    if let Some(Target::Process(init)) = shared.lock().main {
        // It may have been stopped meanwhile.
        let _ = kill(init, Signal::SIGTERM);
    }
}

/// Starts the command on a separate thread, whose children are created in the task's pid namespace.
fn start_process(shared: &SharedState, spec: TaskSpec, main: Pid, request: &ExecRequest) -> io::Result<StartedExec> {
    let isolated = matches!(spec.isolation, Isolation::Exec(_));
    let pids = if isolated { Some(File::open(format!("/proc/{main}/ns/pid"))?) } else { None };
    if shared.lock().main != Some(Target::Process(main)) {
        return Err(io::Error::other("the task has just exited"));
    }
    let identity = identity(&spec).map_err(|error| io::Error::other(usertext::one_line(&error)))?;
    let pty = if request.tty { Some(open_terminal(isolated.then_some(main), identity.as_ref())?) } else { None };
    let mut env = spec.env.clone();
    if request.tty {
        env.insert("TERM".to_owned(), "xterm".to_owned());
    }
    env.extend(request.env.clone());
    let join = JoinRequest {
        identity,
        cgroup: shared.lock().state.cgroup.clone(),
        beside: isolated.then_some(main.as_raw()),
        spec: TaskSpec { argv: request.argv.clone(), env, ..spec },
        tty: request.tty,
    };
    let file = write_request(shared, &join)?;
    let mut command = Command::new(init_program(&join.spec));
    command.arg0("meshctl").args(["task-init", JOIN]).arg(&file).env_clear();
    match &pty {
        Some(pty) => {
            let side = || pty.slave.try_clone().map(Stdio::from);
            command.stdin(side()?).stdout(side()?).stderr(side()?);
        }
        None => drop(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped())),
    }
    let spawn = move || {
        pids.map_or(Ok(()), |pids| setns(pids, CloneFlags::CLONE_NEWPID))?;
        command.spawn()
    };
    let spawned = thread::Builder::new().stack_size(STACK).spawn(spawn)?.join();
    let child = spawned.unwrap_or_else(|_| Err(io::Error::other("the spawning thread panicked")));
    let child = child.inspect_err(|_| drop(fs::remove_file(&file)))?;
    let leader = Pid::from_raw(child.id().cast_signed());
    Ok(StartedExec::Process { child, terminal: pty.map(|pty| File::from(pty.master)), leader })
}

/// Opens a terminal in the task's own `/dev/pts` if it has one, because programs look up their
/// terminal's name there. Its owner is the command's user, who may have to open it again.
fn open_terminal(inside: Option<Pid>, user: Option<&Identity>) -> io::Result<OpenptyResult> {
    let pty = match inside {
        None => openpty(None, None)?,
        Some(pid) => {
            let mounts = File::open(format!("/proc/{pid}/ns/mnt"))?;
            let open = move || {
                // `setns` requires a thread that does not share its file system state.
                unshare(CloneFlags::CLONE_FS)?;
                setns(mounts, CloneFlags::CLONE_NEWNS)?;
                openpty(None, None)
            };
            let opened = thread::Builder::new().stack_size(STACK).spawn(open)?.join();
            opened.unwrap_or(Err(Errno::EIO))?
        }
    };
    if let Some(user) = user {
        fchown(&pty.slave, Some(Uid::from_raw(user.uid)), None)?;
    }
    Ok(pty)
}

/// Writes the command's input file. It contains the task's environment, so only root may read it.
fn write_request(shared: &SharedState, join: &JoinRequest) -> io::Result<PathBuf> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let path = shared.control.join(format!("exec-{}.json", NEXT.fetch_add(1, Ordering::Relaxed)));
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
    file.write_all(&serde_json::to_vec(join).map_err(io::Error::other)?)?;
    Ok(path)
}

/// Transfers the streams until the command has ended. If the client disconnects, the command is killed.
pub(crate) fn relay(started: StartedExec, stream: &UnixStream) -> io::Result<()> {
    stream.set_read_timeout(None)?;
    // Clients may read as slowly as they like; one that is gone closes the connection.
    stream.set_write_timeout(None)?;
    match started {
        StartedExec::Process { child, terminal, leader } => relay_process(child, terminal, leader, stream),
        StartedExec::Container { container, wanted: request, tty } => {
            let stream = stream.try_clone()?;
            let done = container::blocking(async move { relay_container(&container, &request, tty, stream).await });
            done.map_err(io::Error::other)
        }
    }
}

fn relay_process(mut child: Child, terminal: Option<File>, leader: Pid, stream: &UnixStream) -> io::Result<()> {
    let relayed = relay_streams(&mut child, terminal, leader, stream);
    // After an error the command may still be running. Its process id cannot have been reused yet.
    kill_session(leader);
    child.wait()?;
    relayed
}

fn relay_streams(child: &mut Child, terminal: Option<File>, leader: Pid, stream: &UnixStream) -> io::Result<()> {
    let out = Arc::new(Mutex::new(stream.try_clone()?));
    let mut readers: Vec<(Box<dyn Read + Send>, Kind)> = Vec::new();
    if let Some(terminal) = &terminal {
        readers.push((Box::new(terminal.try_clone()?), ExecOutput::Stdout));
    }
    readers
        .extend(child.stdout.take().map(|from| (Box::new(from) as Box<dyn Read + Send>, ExecOutput::Stdout as Kind)));
    readers
        .extend(child.stderr.take().map(|from| (Box::new(from) as Box<dyn Read + Send>, ExecOutput::Stderr as Kind)));
    let activity = Arc::new(OutputActivity::default());
    let mut pumps = Vec::new();
    for (from, kind) in readers {
        let out = Arc::clone(&out);
        let activity = Arc::clone(&activity);
        pumps.push(thread::Builder::new().stack_size(STACK).spawn(move || pump(from, kind, &out, &activity))?);
    }
    let stdin = match &terminal {
        Some(terminal) => Some(OwnedFd::from(terminal.try_clone()?)),
        None => child.stdin.take().map(OwnedFd::from),
    };
    let commands = stream.try_clone()?;
    let feeder = thread::Builder::new()
        .stack_size(STACK)
        .spawn(move || forward_input(&commands, stdin.map(File::from), terminal, leader))?;
    // Keep the process as a zombie until nobody can signal it any more, so that its id is not reused.
    let status = loop {
        match waitid(Id::Pid(Pid::from_raw(child.id().cast_signed())), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT) {
            Err(Errno::EINTR) => {}
            ended => break ended?,
        }
    };
    let mut seen = activity.passed();
    let mut quiet_since = Instant::now();
    while pumps.iter().any(|pump| !pump.is_finished()) && quiet_since.elapsed() < OUTPUT_DRAIN_TIMEOUT {
        thread::sleep(Duration::from_millis(1));
        if activity.is_writing() || activity.passed() != seen {
            (seen, quiet_since) = (activity.passed(), Instant::now());
        }
    }
    let code = match status {
        WaitStatus::Exited(_, code) => code,
        WaitStatus::Signaled(_, signal, _) => 128 + signal as i32,
        _ => -1,
    };
    let sent = write_output(&*out.lock(), ExecOutput::Exited(code));
    let _ = stream.shutdown(std::net::Shutdown::Both);
    let _ = feeder.join();
    sent
}

type Kind = fn(Vec<u8>) -> ExecOutput;

/// Tracks whether output is still being transferred, however slowly.
#[derive(Default)]
struct OutputActivity {
    passed: AtomicU64,
    writing: AtomicUsize,
}

impl OutputActivity {
    fn passed(&self) -> u64 {
        self.passed.load(Ordering::SeqCst)
    }

    fn is_writing(&self) -> bool {
        self.writing.load(Ordering::SeqCst) > 0
    }

    fn pass<T>(&self, write: impl FnOnce() -> T) -> T {
        self.writing.fetch_add(1, Ordering::SeqCst);
        let written = write();
        self.passed.fetch_add(1, Ordering::SeqCst);
        self.writing.fetch_sub(1, Ordering::SeqCst);
        written
    }
}

fn pump(mut from: impl Read, kind: Kind, out: &Mutex<UnixStream>, activity: &OutputActivity) {
    let mut buffer = vec![0; 16 << 10];
    // Reading from a terminal without processes returns an error.
    while let Ok(count) = from.read(&mut buffer) {
        let send = |bytes: &[u8]| write_output(&*out.lock(), kind(bytes.to_vec()));
        if count == 0 || activity.pass(|| send(&buffer[..count])).is_err() {
            return;
        }
    }
}

/// Passes the client's input to the command. When the client disconnects, the command's whole session
/// is killed.
fn forward_input(from: &UnixStream, mut stdin: Option<File>, terminal: Option<File>, leader: Pid) {
    while let Ok(input) = read_input(from) {
        match input {
            ExecInput::Stdin(bytes) => {
                if stdin.as_ref().is_some_and(|stdin| write_stdin(stdin, &bytes, from).is_err()) {
                    stdin = None;
                }
            }
            // On a terminal, end of input is a character (Ctrl-D).
            ExecInput::CloseStdin if terminal.is_some() => drop(stdin.as_mut().map(|stdin| stdin.write_all(&[4]))),
            ExecInput::CloseStdin => stdin = None,
            ExecInput::Resize { width, height } => {
                let size = Winsize { ws_col: width, ws_row: height, ws_xpixel: 0, ws_ypixel: 0 };
                let _ = terminal.as_ref().map(|terminal| tcsetwinsize(terminal, size));
            }
            ExecInput::Signal(name) => drop(parse_signal(&name).map(|signal| kill(leader, signal))),
        }
    }
    kill_session(leader);
}

/// Writes to the program's input. If the program does not read, only the client's disconnect ends this.
fn write_stdin(stdin: &File, bytes: &[u8], client: &UnixStream) -> io::Result<()> {
    for part in bytes.chunks(PIPE_BUF) {
        let mut watched =
            [PollFd::new(stdin.as_fd(), PollFlags::POLLOUT), PollFd::new(client.as_fd(), PollFlags::empty())];
        while poll(&mut watched, PollTimeout::NONE) == Err(Errno::EINTR) {}
        if watched[1].any() == Some(true) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        (&*stdin).write_all(part)?;
    }
    Ok(())
}

/// Kills the command with its session.
fn kill_session(leader: Pid) {
    let _ = kill(Pid::from_raw(-leader.as_raw()), Signal::SIGKILL);
    let _ = kill(leader, Signal::SIGKILL);
}

async fn relay_container(
    container: &ContainerRef,
    request: &ExecOptions,
    tty: bool,
    client: UnixStream,
) -> Result<(), EngineError> {
    let broken = |error: io::Error| EngineError::Other(error.to_string());
    client.set_nonblocking(true).map_err(broken)?;
    let (mut from, mut to) = tokio::net::UnixStream::from_std(client).map_err(broken)?.into_split();
    let engine = Engine::open(&container.socket).await?;
    let ExecSession { id, mut output, input } = engine.exec(&container.name, request).await?;
    // Concurrently: a program with much input may have to write output before it reads more.
    let sent = tokio::select! {
        sent = forward_output(&mut output, &mut to) => sent,
        () = forward_container_input(&engine, &id, &mut from, input, tty) => Err(io::ErrorKind::ConnectionAborted.into()),
    };
    let code = if sent.is_ok() { exit_code(&engine, &id).await } else { None };
    if code.is_none() {
        kill_container_exec(&engine, &id).await;
    }
    send_output(&mut to, ExecOutput::Exited(code.unwrap_or(-1))).await.map_err(broken)
}

/// Sends output to the client until it ends. An error means that the client or the engine is gone.
async fn forward_output(output: &mut Frames, to: &mut OwnedWriteHalf) -> io::Result<()> {
    while let Some(chunk) = output.next().await? {
        let kind: Kind = if chunk.from == Output::Stderr { ExecOutput::Stderr } else { ExecOutput::Stdout };
        send_output(to, kind(chunk.bytes.to_vec())).await?;
    }
    Ok(())
}

/// Processes the client's requests until it disconnects, even while the program does not read its
/// input.
async fn forward_container_input(
    engine: &Engine,
    id: &str,
    from: &mut OwnedReadHalf,
    input: OwnedWriteHalf,
    tty: bool,
) {
    let mut input = Some(input);
    while let Ok(input_frame) = receive_input(from).await {
        tokio::select! {
            () = apply_input(engine, id, input_frame, &mut input, tty) => {}
            // No urgent data is ever sent, so this only becomes ready when the socket is closed.
            _ = from.ready(Interest::PRIORITY) => return,
        }
    }
}

async fn apply_input(engine: &Engine, id: &str, input_frame: ExecInput, input: &mut Option<OwnedWriteHalf>, tty: bool) {
    match (input_frame, input.as_mut()) {
        (ExecInput::Stdin(bytes), Some(to)) => drop(to.write_all(&bytes).await),
        (ExecInput::CloseStdin, Some(to)) if tty => drop(to.write_all(&[4]).await),
        (ExecInput::CloseStdin, Some(to)) => {
            let _ = to.shutdown().await;
            *input = None;
        }
        (ExecInput::Resize { width, height }, _) => drop(engine.exec_resize(id, width, height).await),
        (ExecInput::Signal(name), _) => {
            // Engines cannot signal a command, but its process runs on this machine.
            if let (Some(signal), Ok(Some(pid))) = (parse_signal(&name), engine.exec_pid(id).await) {
                let _ = kill(Pid::from_raw(pid), signal);
            }
        }
        (ExecInput::Stdin(_) | ExecInput::CloseStdin, None) => {}
    }
}

/// Kills the command, retrying because the engine does not know the process id right after the start.
async fn kill_container_exec(engine: &Engine, id: &str) {
    let deadline = Instant::now() + EXIT_CODE_TIMEOUT;
    while matches!(engine.exec_code(id).await, Ok(None)) && Instant::now() < deadline {
        if let Ok(Some(pid)) = engine.exec_pid(id).await {
            kill_session(Pid::from_raw(pid));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The command's exit code, which the engine knows only a moment after the output has ended. `None` if
/// the command keeps running without output.
async fn exit_code(engine: &Engine, id: &str) -> Option<i32> {
    let deadline = Instant::now() + EXIT_CODE_TIMEOUT;
    loop {
        match engine.exec_code(id).await {
            Ok(None) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            Ok(Some(code)) => return i32::try_from(code).ok(),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Kind and length of the next packet; see `exec`.
    fn packet(from: &mut UnixStream) -> (u8, usize) {
        let mut header = [0; 5];
        from.read_exact(&mut header).expect("a packet");
        let [a, b, c, d, kind] = header;
        let mut body = vec![0; u32::from_be_bytes([a, b, c, d]) as usize];
        from.read_exact(&mut body).expect("all of it");
        (kind, body.len())
    }

    #[test]
    fn slow_client_gets_all_output() {
        let (ours, mut theirs) = UnixStream::pair().expect("a pair");
        // Same timeouts as in the request before, but shorter to keep the test fast.
        ours.set_write_timeout(Some(Duration::from_millis(10))).expect("sets");
        let mut command = Command::new("head");
        command
            .args(["-c", "1000000", "/dev/zero"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let child = command.spawn().expect("starts");
        let leader = Pid::from_raw(child.id().cast_signed());
        let relaying = thread::spawn(move || relay(StartedExec::Process { child, terminal: None, leader }, &ours));
        thread::sleep(Duration::from_millis(200));
        let mut bytes = 0;
        let (end, _) = loop {
            match packet(&mut theirs) {
                (1, length) => bytes += length,
                other => break other,
            }
        };
        assert_eq!((end, bytes), (6, 1_000_000), "how it ended comes last");
        drop(theirs);
        relaying.join().expect("ends").expect("carries");
    }

    #[test]
    fn command_that_does_not_read_is_killed_on_disconnect() {
        let (ours, mut theirs) = UnixStream::pair().expect("a pair");
        let mut command = Command::new("sleep");
        command.arg("infinity").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().expect("starts");
        let leader = Pid::from_raw(child.id().cast_signed());
        let relaying = thread::spawn(move || relay(StartedExec::Process { child, terminal: None, leader }, &ours));
        // More than fits into the pipe.
        let length = 100_000_u32;
        theirs.write_all(&[&length.to_be_bytes()[..], &[0], &vec![0; length as usize]].concat()).expect("sends");
        drop(theirs);
        assert!(relaying.join().expect("ends").is_err(), "the client has disconnected");
    }
}
