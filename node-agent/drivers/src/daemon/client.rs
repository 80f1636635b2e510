//! The agent's side: connects to a node's daemon, starting it if necessary.

use super::frame::receive;
use super::{DaemonKind, connect, socket_path};
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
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
const LOG: &str = "log";

#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error("{directory}: cannot {action}")]
    Io {
        directory: PathBuf,
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("`meshctl {command}` ended at once: {reason}")]
    Exited { command: &'static str, reason: String },
    #[error("`meshctl {command}` does not answer; look at {log}")]
    StartTimeout { command: &'static str, log: PathBuf },
}

/// Location and owner of a daemon.
#[derive(Clone, Debug)]
pub struct DaemonDir {
    pub directory: PathBuf,
    /// The node's short id.
    pub node: String,
    /// Binary with the hidden command. `None` runs the daemon on a thread of this process.
    pub program: Option<PathBuf>,
}

/// A connection to a daemon.
#[derive(Debug)]
pub struct DaemonConnection {
    stream: UnixStream,
}

impl DaemonDir {
    /// Connects to a daemon that runs this program with these settings, replacing any other.
    pub async fn reach(&self, kind: &DaemonKind, settings: &str) -> Result<DaemonConnection, DaemonError> {
        if let Some(link) = self.find(kind, settings).await {
            return Ok(link);
        }
        let mut child = self.launch(kind, settings).map_err(self.io("start a process for it"))?;
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let has_ended = match &mut child {
                Some(child) => child.try_wait().map_err(self.io("wait for its process"))?.is_some(),
                None => false,
            };
            match self.find(kind, settings).await {
                Some(link) => {
                    // The process has to be waited for, or it remains a zombie when it ends.
                    if let Some(mut child) = child {
                        tokio::spawn(async move { child.wait().await });
                    }
                    return Ok(link);
                }
                None if has_ended => {
                    return Err(DaemonError::Exited { command: kind.command, reason: self.last_log_line() });
                }
                None if Instant::now() > deadline => {
                    if let Some(mut child) = child {
                        let _ = child.start_kill();
                    }
                    return Err(DaemonError::StartTimeout { command: kind.command, log: self.directory.join(LOG) });
                }
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Connects to whichever daemon is running.
    pub fn link(&self) -> io::Result<DaemonConnection> {
        let stream = connect(&self.directory)?;
        stream.set_nonblocking(true)?;
        Ok(DaemonConnection { stream: UnixStream::from_std(stream)? })
    }

    async fn find(&self, kind: &DaemonKind, settings: &str) -> Option<DaemonConnection> {
        let (_held, path) = socket_path(&self.directory).ok()?;
        let stream = UnixStream::connect(path).await.ok()?;
        self.is_up_to_date(&stream, kind, settings).then_some(DaemonConnection { stream })
    }

    /// Whether the daemon's process has the expected binary and command line.
    fn is_up_to_date(&self, stream: &UnixStream, kind: &DaemonKind, settings: &str) -> bool {
        let Some(program) = &self.program else { return true };
        let Some(pid) = stream.peer_cred().ok().and_then(|peer| peer.pid()) else { return false };
        let file = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
        let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let wanted = self.args(kind, settings).into_iter().flat_map(|word| [word.into_vec(), vec![0]].concat());
        file(Path::new(&format!("/proc/{pid}/exe"))) == file(program) && words.ends_with(&wanted.collect::<Vec<u8>>())
    }

    fn args(&self, kind: &DaemonKind, settings: &str) -> [OsString; 4] {
        [kind.command.into(), self.directory.clone().into(), self.node.clone().into(), settings.into()]
    }

    fn launch(&self, kind: &DaemonKind, settings: &str) -> io::Result<Option<Child>> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        let Some(program) = &self.program else {
            let (directory, settings, run) = (self.directory.clone(), settings.to_owned(), kind.run);
            let thread = std::thread::Builder::new().name(kind.command.to_owned());
            return thread.spawn(move || run(&directory, &settings)).map(|_| None);
        };
        let child = Command::new(program)
            .arg0("meshctl")
            .args(self.args(kind, settings))
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(self.directory.join(LOG))?)
            .spawn();
        child.map(Some)
    }

    fn last_log_line(&self) -> String {
        let log = fs::read_to_string(self.directory.join(LOG)).unwrap_or_default();
        log.lines().last().unwrap_or("it said nothing").to_owned()
    }

    fn io(&self, action: &'static str) -> impl Fn(io::Error) -> DaemonError {
        let directory = self.directory.clone();
        move |source| DaemonError::Io { directory: directory.clone(), action, source }
    }
}

impl DaemonConnection {
    pub async fn send(&mut self, frame: &[u8]) -> io::Result<()> {
        timeout(REQUEST_TIMEOUT, self.stream.write_all(frame)).await.map_err(io::Error::from)?
    }

    /// Sends a frame, and returns the kind and body of the response.
    pub async fn request(&mut self, frame: &[u8]) -> io::Result<(u8, Vec<u8>)> {
        self.send(frame).await?;
        let answer = timeout(REQUEST_TIMEOUT, receive(&mut self.stream)).await.map_err(io::Error::from)?;
        answer?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    /// Returns when the daemon has ended. Relies on it never sending anything unrequested.
    pub async fn closed(&self) {
        // After a response, the socket may be reported as readable once more.
        while self.stream.readable().await.is_ok() {
            match self.stream.try_read(&mut [0]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                _ => return,
            }
        }
    }
}
