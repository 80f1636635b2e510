//! The agent's side of a daemon: starts it if necessary, connects to its control socket, and sends requests.

use super::crash::{CrashReporter, Watched};
use super::frame::receive;
use super::{DaemonKind, connect, log, socket_path};
use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

const START_TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error("{directory}: failed to {action}")]
    Io {
        directory: PathBuf,
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("`meshctl {command}` exited during startup: {reason}")]
    Exited { command: &'static str, reason: String },
    #[error("timed out waiting for `meshctl {command}` to start; see {log}")]
    StartTimeout { command: &'static str, log: PathBuf },
    #[error("`meshctl {command}` closed the connection")]
    Closed { command: &'static str },
    #[error("failed to send a request to `meshctl {command}`")]
    Request {
        command: &'static str,
        #[source]
        source: io::Error,
    },
}

/// Location and owner of a daemon.
#[derive(Clone, Debug)]
pub struct DaemonDir {
    pub directory: PathBuf,
    /// The node's short id.
    pub node: String,
    /// Binary with the hidden command. `None` runs the daemon on a thread of this process.
    pub program: Option<PathBuf>,
    pub crashes: CrashReporter,
}

/// A request in the protocol of one kind of daemon.
pub trait Request {
    type Response;

    /// Encodes the request as a frame.
    fn encode(&self) -> io::Result<Vec<u8>>;

    /// Decodes the kind and body of the response's frame.
    fn decode(kind: u8, body: &[u8]) -> io::Result<Self::Response>;
}

/// Starts and connects to one daemon of a node.
#[derive(Clone, Debug)]
pub struct DaemonClient {
    kind: DaemonKind,
    dir: DaemonDir,
    settings: String,
}

/// A connection to a daemon's control socket.
#[derive(Debug)]
pub struct DaemonConnection {
    command: &'static str,
    stream: UnixStream,
}

impl DaemonClient {
    /// `dir.program` must be a binary that can run this kind of daemon.
    pub fn new(kind: DaemonKind, dir: DaemonDir) -> Self {
        Self { kind, dir, settings: String::new() }
    }

    /// A client for the same daemon with these settings, which are passed on its command line.
    pub fn with_settings(self, settings: String) -> Self {
        Self { settings, ..self }
    }

    pub fn is_running(&self) -> bool {
        super::is_running(&self.dir.directory)
    }

    /// Connects to a daemon that runs this program with these settings, starting one or replacing any other.
    pub async fn connect(&self) -> Result<DaemonConnection, DaemonError> {
        if let Some(connection) = self.find().await {
            if let Some(pid) = connection.pid().filter(|_| self.dir.program.is_some()) {
                self.dir.crashes.watch_adopted(self.watched(pid, 0));
            }
            return Ok(connection);
        }
        if let Some(outdated) = self.attach().and_then(|connection| connection.pid()) {
            self.dir.crashes.expect_exit(outdated);
        }
        let log_length = fs::metadata(log::path(&self.dir.directory)).map_or(0, |file| file.len());
        let mut child = self.launch().map_err(self.io("start the daemon"))?;
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let has_exited = match &mut child {
                Some(child) => child.try_wait().map_err(self.io("wait for the daemon"))?.is_some(),
                None => false,
            };
            match self.find().await {
                Some(connection) => {
                    if let Some(child) = child
                        && let Some(pid) = child.id()
                    {
                        self.dir.crashes.watch_child(self.watched(pid.cast_signed(), log_length), child);
                    }
                    return Ok(connection);
                }
                None if has_exited => {
                    let reason = log::last_message(&self.dir.directory, log_length);
                    let reason = reason.unwrap_or_else(|| "it has logged nothing".to_owned());
                    return Err(DaemonError::Exited { command: self.kind.command, reason });
                }
                None if Instant::now() > deadline => {
                    if let Some(mut child) = child {
                        let _ = child.start_kill();
                    }
                    return Err(DaemonError::StartTimeout {
                        command: self.kind.command,
                        log: log::path(&self.dir.directory),
                    });
                }
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Connects to whichever daemon is running, whatever its program and settings.
    pub fn attach(&self) -> Option<DaemonConnection> {
        DaemonConnection::open(self.kind.command, &self.dir.directory)
    }

    /// Sends one request to whichever daemon is running. `None` if there is none, or if the request fails.
    pub async fn query<R: Request>(&self, request: &R) -> Option<R::Response> {
        self.attach()?.call(request).await.ok()
    }

    async fn find(&self) -> Option<DaemonConnection> {
        let (_dir, path) = socket_path(&self.dir.directory).ok()?;
        let stream = UnixStream::connect(path).await.ok()?;
        self.is_up_to_date(&stream).then_some(DaemonConnection { command: self.kind.command, stream })
    }

    /// Whether the daemon's process has the expected binary and command line.
    fn is_up_to_date(&self, stream: &UnixStream) -> bool {
        let Some(program) = &self.dir.program else { return true };
        let Some(pid) = stream.peer_cred().ok().and_then(|peer| peer.pid()) else { return false };
        let file = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
        let cmdline = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let expected = self.args().into_iter().flat_map(|arg| [arg.into_vec(), vec![0]].concat());
        file(Path::new(&format!("/proc/{pid}/exe"))) == file(program)
            && cmdline.ends_with(&expected.collect::<Vec<u8>>())
    }

    fn watched(&self, pid: i32, log_position: u64) -> Watched {
        Watched { command: self.kind.command, directory: self.dir.directory.clone(), pid, log_position }
    }

    fn args(&self) -> [OsString; 4] {
        [
            self.kind.command.into(),
            self.dir.directory.clone().into(),
            self.dir.node.clone().into(),
            self.settings.clone().into(),
        ]
    }

    fn launch(&self) -> io::Result<Option<Child>> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir.directory)?;
        let Some(program) = &self.dir.program else {
            let directory = self.dir.directory.clone();
            let settings = self.settings.clone();
            let run = self.kind.run;
            let thread = std::thread::Builder::new().name(self.kind.command.to_owned());
            return thread.spawn(move || run(&directory, &settings)).map(|_| None);
        };
        let child = Command::new(program)
            .arg0("meshctl")
            .args(self.args())
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log::open(&self.dir.directory)?)
            .spawn();
        child.map(Some)
    }

    fn io(&self, action: &'static str) -> impl Fn(io::Error) -> DaemonError {
        let directory = self.dir.directory.clone();
        move |source| DaemonError::Io { directory: directory.clone(), action, source }
    }
}

impl DaemonConnection {
    /// Connects to whichever daemon runs in the directory. `command` names it in errors.
    pub fn open(command: &'static str, directory: &std::path::Path) -> Option<Self> {
        let stream = connect(directory).ok()?;
        stream.set_nonblocking(true).ok()?;
        Some(Self { command, stream: UnixStream::from_std(stream).ok()? })
    }

    /// The id of the daemon's process.
    pub fn pid(&self) -> Option<i32> {
        self.stream.peer_cred().ok()?.pid()
    }

    /// Sends a request and waits for its response.
    pub async fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, DaemonError> {
        let exchange = async {
            self.write(&request.encode()?).await?;
            let (kind, body) = self.read().await?;
            R::decode(kind, &body)
        };
        exchange.await.map_err(|source| self.error(source))
    }

    /// Sends a frame that has no response.
    pub async fn send(&mut self, frame: &[u8]) -> Result<(), DaemonError> {
        self.write(frame).await.map_err(|source| self.error(source))
    }

    /// Resolves when the daemon has closed the connection. Relies on it never sending anything unrequested.
    pub async fn closed(&self) {
        // After a response, the socket may be reported as readable once more.
        while self.stream.readable().await.is_ok() {
            match self.stream.try_read(&mut [0]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                _ => return,
            }
        }
    }

    async fn write(&mut self, frame: &[u8]) -> io::Result<()> {
        timeout(REQUEST_TIMEOUT, self.stream.write_all(frame)).await?
    }

    async fn read(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let response = timeout(REQUEST_TIMEOUT, receive(&mut self.stream)).await??;
        response.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn error(&self, source: io::Error) -> DaemonError {
        DaemonError::Request { command: self.command, source }
    }
}
