//! The agent's side of a task: starts it, finds it again, and determines how it ended, even if its
//! supervisor has died.

use crate::protocol::{self, Reply, Request};
use crate::supervisor::container;
use crate::task::lock::Lock;
use crate::task::spec::{Limits, SpecError, TaskSpec};
use crate::task::state::{ExitStatus, Phase, ProcessOutcome, State};
use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use usertext::one_line;

/// How long to wait for a new supervisor; even a busy machine needs at most a second.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of all requests except `Wait` and `AwaitStart`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Log file for a supervisor's own messages.
const LOG: &str = "supervisor.log";

const POLL: Duration = Duration::from_millis(10);

/// Starts supervisors from a given program.
#[derive(Clone, Debug)]
pub struct Launcher {
    program: PathBuf,
}

/// Handle to a task, which is valid until the task is forgotten. Dropping a handle does not affect the
/// task; there may be several for one task.
#[derive(Clone, Debug)]
pub struct TaskHandle {
    control: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error("{0} already has a task; adopt it or forget it first")]
    Occupied(PathBuf),
    #[error("failed to start the supervisor {program}")]
    Spawn {
        program: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The task could not be started. The text says why, and what to do.
    #[error("{0}")]
    NotStarted(String),
    #[error(transparent)]
    Handle(#[from] HandleError),
}

#[derive(Debug, thiserror::Error)]
pub enum HandleError {
    #[error("failed to {action} in {control}")]
    Io {
        control: PathBuf,
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error(
        "unsupported supervisor protocol version {theirs} (this agent uses {ours}); restart the task, or run an agent that supports it"
    )]
    Version { theirs: u32, ours: u32 },
    #[error("the supervisor rejected the request: {0}")]
    Refused(String),
    #[error("timed out waiting for the supervisor in {0}; check supervisor.log there")]
    Unresponsive(PathBuf),
    #[error("failed to clean up the cgroup of the task in {control}")]
    Cgroup {
        control: PathBuf,
        #[source]
        source: cgroups::CgroupError,
    },
    #[error("failed to remove the container of the task in {control}")]
    Container {
        control: PathBuf,
        #[source]
        source: docker_client::EngineError,
    },
    #[error("failed to update the resource limits of the task in {control}: {reason}")]
    Resize { control: PathBuf, reason: String },
    #[error("unexpected reply `{}` from the supervisor", .0.name())]
    Unexpected(Box<Reply>),
    #[error("the task has exited")]
    Ended(Box<ExitStatus>),
}

impl Launcher {
    /// Uses the running program itself, even after an upgrade has replaced its file.
    pub fn current() -> Self {
        Self::new("/proc/self/exe")
    }

    /// Uses another program that calls [`crate::hidden_main`].
    pub fn new(program: impl Into<PathBuf>) -> Self {
        Self { program: program.into() }
    }

    /// Starts the task and returns when it is running. After an error nothing of it is running and its
    /// control directory is free, except after [`StartError::Occupied`] and [`StartError::Handle`], when
    /// there may be a task to adopt.
    pub async fn start(&self, spec: &TaskSpec) -> Result<TaskHandle, StartError> {
        spec.check()?;
        let launcher = self.clone();
        let own = spec.clone();
        let handle = TaskHandle { control: spec.dirs.control.clone() };
        let spawned = spawn_blocking(move || launcher.spawn_supervisor(&own)).await;
        let mut child = spawned.map_err(|error| handle.io("prepare the task")(io::Error::other(error)))??;
        let started = handle.await_start(&mut child).await;
        // The supervisor has to be waited for, or it remains a zombie when it ends.
        tokio::spawn(async move { child.wait().await });
        match started? {
            Phase::Exited(ExitStatus { outcome: ProcessOutcome::NotStarted(reason), .. }) => {
                handle.forget().await?;
                Err(StartError::NotStarted(reason))
            }
            _ => Ok(handle),
        }
    }

    /// Writes the task's description and starts its supervisor.
    fn spawn_supervisor(&self, spec: &TaskSpec) -> Result<Child, StartError> {
        spec.dirs.create()?;
        let control = &spec.dirs.control;
        if has_task(control)? {
            return Err(StartError::Occupied(control.clone()));
        }
        // Without a supervisor there is nothing to adopt, so remove the directory.
        let spawned = spec.write().map_err(StartError::from).and_then(|()| self.spawn(control));
        spawned.inspect_err(|_| drop(fs::remove_dir_all(control)))
    }

    fn spawn(&self, control: &Path) -> Result<Child, StartError> {
        let fail = |source| StartError::Spawn { program: self.program.clone(), source };
        let log = File::create(control.join(LOG)).map_err(fail)?;
        Command::new(&self.program)
            .arg0("meshctl")
            .arg("supervise")
            .arg(control)
            .env_clear()
            // Setting a working directory here would make the standard library use fork(2), which copies the whole
            // agent's page tables.
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(fail)
    }
}

impl TaskHandle {
    /// Adopts the task of a control directory, running or ended; `None` if there is none. If its supervisor
    /// has died, what is left of the task is killed first.
    pub async fn adopt(control: &Path) -> Result<Option<Self>, HandleError> {
        let handle = Self { control: control.to_owned() };
        let check =
            |handle: &Self| has_task(&handle.control).map_err(|e| handle.io("read the task spec")(io::Error::other(e)));
        if handle.run_blocking(check).await? { handle.status().await.map(|_| Some(handle)) } else { Ok(None) }
    }

    pub fn control(&self) -> &Path {
        &self.control
    }

    /// The description that the task was started with.
    pub fn spec(&self) -> Result<Option<TaskSpec>, SpecError> {
        TaskSpec::read(&self.control)
    }

    /// The time since the task was started or last resized.
    pub fn age(&self) -> Option<std::time::Duration> {
        fs::metadata(self.control.join(super::spec::FILE)).ok()?.modified().ok()?.elapsed().ok()
    }

    pub async fn status(&self) -> Result<State, HandleError> {
        match self.request(&Request::Status, REQUEST_TIMEOUT).await? {
            Response::Live(Reply::Status(state)) => Ok(state),
            Response::Live(other) => Err(unexpected(other)),
            Response::Ended(_) => self.run_blocking(Self::ended_state).await,
        }
    }

    /// The signal by which the task's image wants to be stopped, if it is a container whose image names one.
    pub async fn stop_signal(&self) -> Option<String> {
        match self.status().await.ok()?.container {
            Some(container) => container.stop_signal,
            None => self.spec().ok()??.image()?.fetched.as_ref()?.stop_signal.clone(),
        }
    }

    /// Returns when the task has ended and its exit status is on disk. Can be called repeatedly.
    pub async fn wait(&self) -> Result<ExitStatus, HandleError> {
        loop {
            match self.request(&Request::Wait, Duration::from_secs(60)).await? {
                Response::Live(Reply::Exited(status)) | Response::Ended(status) => return Ok(status),
                Response::Live(Reply::StillRunning) => {}
                Response::Live(other) => return Err(unexpected(other)),
            }
        }
    }

    /// Changes the running task's CPU and memory limits. Returns whether they were different. Fails if the
    /// memory is in use.
    pub async fn resize(&self, limits: &Limits) -> Result<bool, HandleError> {
        let refused = |reason: String| HandleError::Resize { control: self.control.clone(), reason };
        let State { phase, cgroup, container, .. } = self.status().await?;
        let spec = self.spec().map_err(|error| refused(error.to_string()))?;
        let (Phase::Running { .. }, Some(mut spec)) = (phase, spec) else { return Ok(false) };
        let Limits { cpu_mhz, cpu_quota, memory_bytes, memory_max_bytes, .. } = *limits;
        let limits = Limits { cpu_mhz, cpu_quota, memory_bytes, memory_max_bytes, ..spec.limits.clone() };
        if spec.limits == limits {
            return Ok(false);
        }
        let by_engine = match &container {
            Some(container) => {
                container::resize(container, &limits).await.map_err(|error| refused(one_line(&error)))?
            }
            None => false,
        };
        if !by_engine {
            let limits = limits.clone();
            let resized = spawn_blocking(move || cgroup.resize(&limits)).await;
            resized.map_err(|error| refused(error.to_string()))?.map_err(|error| refused(one_line(&error)))?;
        }
        spec.limits = limits;
        spec.write().map_err(|error| refused(error.to_string()))?;
        Ok(true)
    }

    /// Sends a signal such as `SIGHUP` to the task's first process.
    pub async fn signal(&self, signal: &str) -> Result<(), HandleError> {
        self.expect_done(&Request::Signal { signal: signal.to_owned() }).await
    }

    /// Like [`Self::request_kill`], but waits for the task to exit and returns the exit status.
    pub async fn kill(&self, signal: &str, timeout: Duration) -> Result<ExitStatus, HandleError> {
        self.request_kill(signal, timeout).await?;
        self.wait().await
    }

    /// Tells the supervisor to send the signal, and SIGKILL to everything that is left after the timeout. The
    /// supervisor completes this even if the agent exits meanwhile.
    pub async fn request_kill(&self, signal: &str, timeout: Duration) -> Result<(), HandleError> {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        match self.expect_done(&Request::Kill { signal: signal.to_owned(), timeout_ms }).await {
            Err(HandleError::Ended(_)) => Ok(()),
            other => other,
        }
    }

    /// Ends the supervisor of a task that has ended, and removes the control directory. Logs and data are
    /// kept.
    pub async fn forget(self) -> Result<(), HandleError> {
        match self.request(&Request::Forget, REQUEST_TIMEOUT).await? {
            Response::Live(Reply::Done) | Response::Ended(_) => {}
            Response::Live(other) => return Err(unexpected(other)),
        }
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            if self.run_blocking(Self::remove).await? {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(HandleError::Unresponsive(self.control));
            }
            sleep(POLL).await;
        }
    }

    /// Waits until the supervisor is up and the task is running or has failed.
    async fn await_start(&self, child: &mut Child) -> Result<Phase, HandleError> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let exited = child.try_wait().map_err(self.io("wait for the supervisor"))?.is_some();
            match self.exchange(&Request::AwaitStart, 2 * START_TIMEOUT).await {
                // Pulling an image may take minutes; the supervisor applies the timeout.
                Ok(Reply::Status(State { phase: Phase::Starting, .. })) => {}
                Ok(Reply::Status(state)) => return Ok(state.phase),
                Ok(other) => return Err(unexpected(other)),
                Err(error) if is_disconnected(&error) && exited => {
                    return self.run_blocking(Self::ended_state).await.map(|state| state.phase);
                }
                Err(error) if is_disconnected(&error) && Instant::now() < deadline => sleep(POLL / 5).await,
                Err(error) if is_disconnected(&error) => return Err(HandleError::Unresponsive(self.control.clone())),
                Err(error) => return Err(error),
            }
        }
    }

    async fn expect_done(&self, request: &Request) -> Result<(), HandleError> {
        match self.request(request, REQUEST_TIMEOUT).await? {
            Response::Live(Reply::Done) => Ok(()),
            Response::Live(other) => Err(unexpected(other)),
            Response::Ended(status) => Err(HandleError::Ended(Box::new(status))),
        }
    }

    /// Sends a request to the supervisor. If that has died, determines what became of the task.
    async fn request(&self, request: &Request, time_limit: Duration) -> Result<Response, HandleError> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            match self.exchange(request, time_limit).await {
                Err(error) if is_disconnected(&error) => {}
                other => return other.map(Response::Live),
            }
            if let Some(state) = self.recover().await? {
                return Ok(Response::Ended(state));
            }
            // The supervisor is alive but has no socket: it is just starting or ending.
            if Instant::now() > deadline {
                return Err(HandleError::Unresponsive(self.control.clone()));
            }
            sleep(POLL).await;
        }
    }

    /// Sends a request after which the connection is used for its streams.
    pub(crate) async fn upgrade(&self, request: &Request) -> Result<UnixStream, HandleError> {
        match self.call_with_stream(request, REQUEST_TIMEOUT).await? {
            (stream, Reply::Done) => Ok(stream),
            (_, Reply::Refused { reason }) => Err(HandleError::Refused(reason)),
            (_, other) => Err(unexpected(other)),
        }
    }

    async fn exchange(&self, request: &Request, time_limit: Duration) -> Result<Reply, HandleError> {
        match self.call_with_stream(request, time_limit).await? {
            (_, Reply::Refused { reason }) => Err(HandleError::Refused(reason)),
            (_, reply) => Ok(reply),
        }
    }

    /// Sends a request, and returns the reply with the connection.
    async fn call_with_stream(
        &self,
        request: &Request,
        time_limit: Duration,
    ) -> Result<(UnixStream, Reply), HandleError> {
        let call_once = async {
            match handshake(&self.control, &protocol::SUPPORTED_VERSIONS).await? {
                Ok(mut stream) => call(&mut stream, request).await.map(|reply| Ok((stream, reply))),
                Err(theirs) => Ok(Err(theirs)),
            }
        };
        match timeout(time_limit, call_once).await {
            Ok(Ok(Err(theirs))) => Err(HandleError::Version { theirs, ours: *protocol::SUPPORTED_VERSIONS.end() }),
            Ok(Ok(Ok(talked))) => Ok(talked),
            Ok(Err(source)) => Err(self.io("communicate with the supervisor")(source)),
            Err(_) => Err(HandleError::Unresponsive(self.control.clone())),
        }
    }

    /// Determines how the task ended if its supervisor has died, and kills what is left of it. `None` while
    /// the supervisor is alive.
    async fn recover(&self) -> Result<Option<ExitStatus>, HandleError> {
        let state = self.run_blocking(Self::recover_blocking).await?;
        Ok(state.and_then(|state| if let Phase::Exited(status) = state.phase { Some(status) } else { None }))
    }

    /// Runs file or cgroup operations on a blocking thread, so that a hanging disk does not stall the runtime.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, HandleError> + Send + 'static,
    ) -> Result<T, HandleError> {
        let handle = self.clone();
        let done = spawn_blocking(move || work(&handle)).await;
        done.map_err(|error| self.io("run a blocking operation for the task")(io::Error::other(error)))?
    }

    /// Removes the control directory, unless a supervisor still uses it.
    fn remove(&self) -> Result<bool, HandleError> {
        let Some(_lock) = Lock::try_acquire(&self.control).map_err(self.io("take the lock"))? else { return Ok(false) };
        match fs::remove_dir_all(&self.control) {
            // A supervisor that was started too late may still write a line to its log while it exits.
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(false),
            removed => removed.map(|()| true).map_err(self.io("remove the task's files")),
        }
    }

    fn recover_blocking(&self) -> Result<Option<State>, HandleError> {
        let Some(_lock) = Lock::try_acquire(&self.control).map_err(self.io("take the lock"))? else { return Ok(None) };
        let Some(state) = State::read(&self.control).map_err(self.io("read the task state"))? else {
            let state = State::ended(ProcessOutcome::NotStarted(self.last_log_line()), 0);
            // Tells a supervisor that starts too late not to run anything. If the disk is full, that supervisor
            // cannot write its state either, and gives up.
            let _ = state.write(&self.control);
            return Ok(Some(state));
        };
        let started_at_ns = match state.phase {
            Phase::Exited(_) => return Ok(Some(state)),
            Phase::Running { started_at_ns, .. } => started_at_ns,
            Phase::Starting => 0,
        };
        self.clear(&state)?;
        let outcome =
            ProcessOutcome::Lost("its supervisor died; the task's remaining processes were killed".to_owned());
        let state = State { cgroup: state.cgroup, container: state.container, ..State::ended(outcome, started_at_ns) };
        state.write(&self.control).map_err(self.io("write the task state"))?;
        Ok(Some(state))
    }

    /// The last log line of a supervisor that died before it wrote its state, which is the first thing that
    /// it does.
    fn last_log_line(&self) -> String {
        let log = fs::read_to_string(self.control.join(LOG)).unwrap_or_default();
        let line = log.lines().last().filter(|line| !line.is_empty());
        line.map_or("the supervisor or the agent exited before the task started".to_owned(), str::to_owned)
    }

    fn clear(&self, state: &State) -> Result<(), HandleError> {
        let control = self.control.clone();
        match &state.container {
            Some(container) => {
                crate::supervisor::pinned_mounts::release(&control)
                    .map_err(self.io("unmount the shared directories"))?;
                crate::supervisor::container::clear(container)
                    .map_err(|source| HandleError::Container { control, source })
            }
            None => {
                let cleared = state.kill_processes().and_then(|()| state.cgroup.remove());
                cleared.map_err(|source| HandleError::Cgroup { control, source })
            }
        }
    }

    fn ended_state(&self) -> Result<State, HandleError> {
        if let Some(state) = self.recover_blocking()? {
            return Ok(state);
        }
        // Another process is determining it right now.
        let state = State::read(&self.control).map_err(self.io("read the task state"))?;
        state.ok_or_else(|| self.io("find the task state")(io::ErrorKind::NotFound.into()))
    }

    fn io(&self, action: &'static str) -> impl Fn(io::Error) -> HandleError {
        let control = self.control.clone();
        move |source| HandleError::Io { control: control.clone(), action, source }
    }
}

/// Whether a task was ever prepared in the directory. A damaged description without a state file counts
/// as none: a supervisor writes its state first, and does nothing if the description is damaged.
fn has_task(control: &Path) -> Result<bool, SpecError> {
    match TaskSpec::read(control) {
        Err(SpecError::Corrupt { .. }) => Ok(!matches!(State::read(control), Ok(None))),
        other => other.map(|spec| spec.is_some()),
    }
}

enum Response {
    Live(Reply),
    /// The supervisor has ended.
    Ended(ExitStatus),
}

/// Connects with the newest protocol version that both sides support. If there is none, returns the
/// supervisor's newest.
async fn handshake(control: &Path, supported: &RangeInclusive<u32>) -> io::Result<Result<UnixStream, u32>> {
    let mut version = *supported.end();
    loop {
        let (_dir, path) = protocol::socket_path(control)?;
        let mut stream = UnixStream::connect(path).await?;
        match call(&mut stream, &Request::Hello { version }).await? {
            Reply::Hello { version: theirs } if theirs == version => return Ok(Ok(stream)),
            // The supervisor closed the connection; connect again with its version.
            Reply::Hello { version: theirs } if theirs < version && supported.contains(&theirs) => version = theirs,
            Reply::Hello { version: theirs } => return Ok(Err(theirs)),
            other => {
                let message = format!("unexpected reply `{}` during the handshake", other.name());
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
    }
}

async fn call(stream: &mut UnixStream, request: &Request) -> io::Result<Reply> {
    stream.write_all(&protocol::encode(request)?).await?;
    let mut header = [0; 4];
    stream.read_exact(&mut header).await?;
    let mut body = vec![0; protocol::frame_length(header)?];
    stream.read_exact(&mut body).await?;
    protocol::decode(&body)
}

/// Whether the error means that there is no supervisor any more.
fn is_disconnected(error: &HandleError) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof};
    let HandleError::Io { source, .. } = error else { return false };
    matches!(source.kind(), BrokenPipe | ConnectionRefused | ConnectionReset | NotFound | UnexpectedEof)
}

fn unexpected(reply: Reply) -> HandleError {
    HandleError::Unexpected(Box::new(reply))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{read_frame, write_frame};
    use std::os::unix::net::UnixListener;

    /// Simulates a supervisor of version 1: it answers any other greeting with its version and closes the
    /// connection.
    fn old_supervisor(control: &Path) {
        let listener = UnixListener::bind(control.join(protocol::SOCKET)).expect("binds");
        let converse = |stream: &std::os::unix::net::UnixStream| {
            let greeting: Request = read_frame(stream)?;
            write_frame(stream, &Reply::Hello { version: 1 })?;
            if greeting != (Request::Hello { version: 1 }) {
                return io::Result::Ok(());
            }
            loop {
                read_frame::<Request>(stream)?;
                write_frame(stream, &Reply::Done)?;
            }
        };
        let serve = move |stream| drop(std::thread::spawn(move || converse(&stream)));
        std::thread::spawn(move || listener.incoming().flatten().for_each(serve));
    }

    #[tokio::test]
    async fn a_supervisor_of_the_version_before_is_understood() {
        let dir = tempfile::tempdir().expect("dir");
        old_supervisor(dir.path());
        let mut stream = handshake(dir.path(), &(1..=2)).await.expect("answers").expect("speaks version 1");
        let kill = Request::Kill { signal: "SIGTERM".to_owned(), timeout_ms: 1 };
        assert_eq!(call(&mut stream, &kill).await.expect("answers"), Reply::Done);
        assert_eq!(handshake(dir.path(), &(2..=3)).await.expect("answers").map(drop), Err(1));
    }
}
