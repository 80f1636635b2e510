//! The daemon's side of its control socket.

use super::frame::{HAND_OVER, PING, STOP, frame, receive};
use super::handover::send_sockets;
use super::{Handover, socket_path};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

/// Interval for checking whether another daemon has taken over without reporting it.
const OWNERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub enum ControlEvent {
    /// A request from the agent. `reply` takes the response, which may be empty. Dropping it closes the connection, so
    /// that the agent starts over.
    Request {
        kind: u8,
        body: Vec<u8>,
        reply: oneshot::Sender<Vec<u8>>,
    },
    /// A successor wants to take over. Continue to serve, because it may fail.
    HandOver(oneshot::Sender<HandoverState>),
    /// A successor serves now; drain active work and exit.
    Replaced,
    Stop,
}

/// Everything that a successor needs to continue.
#[derive(Debug, Default)]
pub struct HandoverState {
    pub sockets: Vec<OwnedFd>,
    /// The state that the agent has sent, as frames.
    pub frames: Vec<u8>,
}

/// The control socket of the daemon that currently serves.
pub struct ControlSocket {
    directory: PathBuf,
    listener: UnixListener,
    inode: u64,
}

impl ControlSocket {
    /// Takes over the control socket. Dropping `handover` tells the previous daemon that it was replaced.
    /// Must be called in a Tokio runtime; events arrive on the returned channel.
    pub fn take_over(directory: &Path, handover: Handover) -> io::Result<mpsc::Receiver<ControlEvent>> {
        let (_dir, path) = socket_path(directory)?;
        let own = path.with_extension(std::process::id().to_string());
        match fs::remove_file(&own) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(&own)?;
        let inode = fs::metadata(&own)?.ino();
        // The rename is atomic: there is always a socket.
        fs::rename(own, path)?;
        drop(handover);
        let (events, receiver) = mpsc::channel(16);
        tokio::spawn(Self { directory: directory.to_owned(), listener, inode }.serve(events));
        Ok(receiver)
    }

    async fn serve(self, events: mpsc::Sender<ControlEvent>) {
        let handed_over = Arc::new(Notify::new());
        // Connections end with this function, so that clients of a replaced daemon connect to the new one.
        let mut connections = JoinSet::new();
        let mut check = interval(OWNERSHIP_CHECK_INTERVAL);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.owns_path() {
            tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        drop(connections.spawn(serve_connection(stream, events.clone(), Arc::clone(&handed_over))));
                    }
                    Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                },
                Some(_) = connections.join_next() => {}
                _ = check.tick() => {}
                () = handed_over.notified() => {}
                // Closes the socket. The agent then finds no daemon and starts one.
                () = events.closed() => return,
            }
        }
        let _ = events.send(ControlEvent::Replaced).await;
    }

    /// Whether the socket's path still refers to this daemon's socket. The inode number cannot be reused while the
    /// socket is open.
    fn owns_path(&self) -> bool {
        let found = socket_path(&self.directory).and_then(|(_dir, path)| fs::metadata(path));
        found.is_ok_and(|file| file.ino() == self.inode)
    }
}

async fn serve_connection(mut stream: UnixStream, events: mpsc::Sender<ControlEvent>, handed_over: Arc<Notify>) {
    while let Ok(Some((kind, body))) = receive(&mut stream).await {
        let handled = match kind {
            HAND_OVER => {
                let _ = hand_over(stream, &events).await;
                return handed_over.notify_one();
            }
            PING => {
                super::ping::ping_workers().await;
                stream.write_all(&frame(PING, &[])).await.ok()
            }
            STOP => return drop(events.send(ControlEvent::Stop).await),
            _ => on_request(&mut stream, kind, body, &events).await,
        };
        if handled.is_none() {
            return;
        }
    }
}

async fn on_request(
    stream: &mut UnixStream,
    kind: u8,
    body: Vec<u8>,
    events: &mpsc::Sender<ControlEvent>,
) -> Option<()> {
    let (reply, response) = oneshot::channel();
    events.send(ControlEvent::Request { kind, body, reply }).await.ok()?;
    stream.write_all(&response.await.ok()?).await.ok()
}

/// Hands everything over to a successor. Returns when it has taken over or failed.
async fn hand_over(mut to: UnixStream, events: &mpsc::Sender<ControlEvent>) -> io::Result<()> {
    let (reply, state) = oneshot::channel();
    events.send(ControlEvent::HandOver(reply)).await.map_err(io::Error::other)?;
    let HandoverState { sockets, frames } = state.await.map_err(io::Error::other)?;
    to.async_io(Interest::WRITABLE, || send_sockets(&to, &sockets)).await?;
    drop(sockets);
    to.write_all(&frames).await?;
    to.shutdown().await?;
    to.read_u8().await.map(drop)
}
