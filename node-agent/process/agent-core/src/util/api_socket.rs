//! The task API: a socket in each task's secrets directory, at which the agent serves the HTTP API.
//!
//! ```text
//!  task ──> secrets/api.sock ── TaskSocket, one per task ──> TaskApi ──> the agent's router, with a valid token
//! ```
//!
//! Only the task's user can enter that directory. A restarted agent replaces the socket, so tasks lose only their open
//! connections.

use axum::Router;
use daemon::API_SOCKET;
use futures::future::BoxFuture;
use nix::fcntl::{OFlag, open, openat, renameat};
use nix::sys::stat::{Mode, SFlag, fstat};
use nix::unistd::{UnlinkatFlags, unlinkat};
use std::fs::Permissions;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::sleep;

/// Connections that one task may have open, as many as Nomad allows a client.
const CONNECTIONS_MAX: usize = 100;
/// How long to wait after a failed accept, usually for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);
/// The socket's name until its permissions are set.
const TEMP_SOCKET: &str = ".api.sock.new";

/// A task's socket. It is closed when this is dropped.
pub struct TaskSocket(UnixListener);

/// A connection from a task, with the permit that counts it towards the task's limit.
struct TaskConnection {
    stream: UnixStream,
    permit: OwnedSemaphorePermit,
}

/// Passes connections from tasks to the API.
#[derive(Clone)]
pub struct TaskApi(mpsc::Sender<TaskConnection>);

/// The receiving end of [`TaskApi`], which serves the connections.
pub struct TaskConnections(mpsc::Receiver<TaskConnection>);

#[derive(Debug, thiserror::Error)]
#[error("failed to create the task API socket {path}")]
pub struct TaskSocketError {
    path: PathBuf,
    source: io::Error,
}

impl TaskSocket {
    /// Creates the socket in a task's secrets directory, replacing an earlier one.
    pub fn open(secrets: &Path) -> Result<Self, TaskSocketError> {
        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let opened = open(secrets, flags, Mode::empty()).map_err(io::Error::from).and_then(|dir| Self::bind_in(&dir));
        opened.map_err(|source| TaskSocketError { path: secrets.join(API_SOCKET), source })
    }

    fn bind_in(dir: &OwnedFd) -> io::Result<Self> {
        let _ = unlinkat(dir, TEMP_SOCKET, UnlinkatFlags::NoRemoveDir);
        // Paths of sockets have at most 107 bytes, and the directory's own may be longer.
        let listener = UnixListener::bind(proc_fd_path(dir).join(TEMP_SOCKET))?;
        make_world_accessible(dir)?;
        renameat(dir, TEMP_SOCKET, dir, API_SOCKET)?;
        Ok(Self(listener))
    }
}

/// A path that leads to the file without passing the directories above it.
fn proc_fd_path(file: &impl AsRawFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Lets every user who can enter the directory use the socket. The task owns the directory and may have replaced the
/// socket with another file, whose mode must not be changed.
fn make_world_accessible(dir: &OwnedFd) -> io::Result<()> {
    let socket = openat(dir, TEMP_SOCKET, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
    let found = fstat(socket.as_fd())?;
    if SFlag::from_bits_truncate(found.st_mode) & SFlag::S_IFMT != SFlag::S_IFSOCK {
        return Err(io::Error::other("the task has replaced the socket with another file"));
    }
    std::fs::set_permissions(proc_fd_path(&socket), Permissions::from_mode(0o666))
}

impl TaskApi {
    pub fn new() -> (Self, TaskConnections) {
        let (sender, connections) = mpsc::channel(64);
        (Self(sender), TaskConnections(connections))
    }

    /// Accepts the task's connections until the future is dropped.
    pub async fn accept_loop(self, socket: TaskSocket) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
            match socket.0.accept().await {
                // Without a receiver the agent is about to end.
                Ok((stream, _)) => drop(self.0.send(TaskConnection { stream, permit }).await),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection to the task API");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }
}

impl TaskConnections {
    pub fn serve(mut self, router: Router) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Some(TaskConnection { stream, permit }) = self.0.recv().await {
                let router = router.clone();
                tokio::spawn(async move {
                    let _permit = permit;
                    http_util::serve_connection(stream, router).await;
                });
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;
    use axum::http::Request;
    use axum::routing::get;
    use std::fs::File;

    #[tokio::test]
    async fn a_socket_is_served_until_it_is_replaced() {
        // Longer than the path of a socket may be.
        let dir = tempfile::tempdir().unwrap();
        let secrets = dir.path().join("a".repeat(100));
        std::fs::create_dir(&secrets).unwrap();
        let (api, connections) = TaskApi::new();
        tokio::spawn(connections.serve(Router::new().route("/v1/jobs", get(async || "jobs"))));
        let opened = File::open(&secrets).unwrap();
        let request_status = async || {
            let stream = UnixStream::connect(proc_fd_path(&opened).join(API_SOCKET)).await?;
            let request = Request::builder().uri("/v1/jobs").header("host", "x").body(Body::empty()).unwrap();
            Ok::<_, io::Error>(http_util::forward(stream, request).await.unwrap().status())
        };
        let first = tokio::spawn(api.clone().accept_loop(TaskSocket::open(&secrets).unwrap()));
        assert_eq!(request_status().await.unwrap(), 200);
        let second = TaskSocket::open(&secrets).unwrap();
        first.abort();
        // The connection is queued until it is accepted.
        let (status, ()) =
            tokio::join!(request_status(), async { drop(tokio::spawn(api.clone().accept_loop(second))) });
        assert_eq!(status.unwrap(), 200);
        assert_eq!(secrets.join(API_SOCKET).metadata().unwrap().permissions().mode() & 0o777, 0o666);
        assert!(TaskSocket::open(&secrets.join("nowhere")).is_err());
    }
}
