//! The new node's part in a move: it fills a copy, which becomes the volume only when the leader says so.

use super::{PORT, failure_of, handshake, spawn, tls_error};
use crate::{Result, VolumeData, VolumeError};
use model::HostVolumeId;
use nomad_api::NodeVolume;
use nomad_api::volume_calls::{MoveEndpoint, MoveOffer, MoveState};
use parking_lot::Mutex;
use pki::OneTimeIdentity;
use rustls::{ServerConnection, StreamOwned};
use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use usertext::one_line;
use volume_files::{DiskSpace, TransferError, failed_to};

const ACCEPT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Incoming {
    pub generation: u64,
    state: Mutex<State>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct State {
    is_ended: bool,
    is_listening: bool,
    socket: Option<TcpStream>,
    failure: MoveState,
}

impl VolumeData {
    pub(super) fn receive(
        self: &Arc<Self>,
        id: HostVolumeId,
        generation: u64,
        offer: MoveOffer,
    ) -> Result<MoveEndpoint> {
        let _setup = self.transfers.setup.lock();
        let earlier = self.transfers.incoming.lock().get(&id).map(|earlier| earlier.generation);
        if let Some(earlier) = earlier {
            self.end_incoming(id, earlier);
        }
        let address = SocketAddr::new(self.description.node().address, PORT);
        let listener = self.listen(address)?;
        let dir = self.host_volumes.begin_copy(id, NodeVolume { generation, ..offer.volume })?;
        check_space(&dir, offer.used_bytes)?;

        let identity = OneTimeIdentity::generate().map_err(tls_error)?;
        let endpoint = MoveEndpoint { certificate: identity.digest(), address: address.to_string() };
        let state = Mutex::new(State { is_listening: true, ..State::default() });
        let incoming = Arc::new(Incoming { generation, state, thread: Mutex::default() });
        self.transfers.incoming.lock().insert(id, Arc::clone(&incoming));
        self.set_backup_state(&id.to_string(), offer.backups);

        let data = Arc::clone(self);
        let own = Arc::clone(&incoming);
        let thread = spawn("volume-receiver", move || {
            let accepted = own.accept(listener, &identity, &offer.certificate);
            own.state.lock().is_listening = false;
            let complete = || {
                let recorded = data.host_volumes.complete_copy(id, generation);
                recorded.map_err(|error| failed_to("complete", &dir)(io::Error::other(one_line(&error))))
            };
            let received =
                accepted.map_err(TransferError::from).and_then(|stream| volume_files::receive(stream, &dir, complete));

            // The leader looks here for the cause as soon as the old node sees the connection end.
            let mut state = own.state.lock();
            if let Err(error) = received {
                tracing::warn!(volume = %id, error = one_line(&error), "failed to receive a host volume");
                state.failure = failure_of(&error);
            }
            state.socket = None;
        })?;
        *incoming.thread.lock() = Some(thread);
        Ok(endpoint)
    }

    /// Returns when nothing writes to the copy any more.
    pub(super) fn end_incoming(&self, id: HostVolumeId, generation: u64) {
        let Some(incoming) =
            self.transfers.incoming.lock().get(&id).filter(|one| one.generation == generation).cloned()
        else {
            return;
        };
        let mut state = incoming.state.lock();
        state.is_ended = true;
        if let Some(socket) = &state.socket {
            // It fails if the other side has closed the connection already.
            let _ = socket.shutdown(Shutdown::Both);
        }
        drop(state);

        // The lock makes a second caller wait, too.
        let mut thread = incoming.thread.lock();
        if thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!(volume = %id, "the receiver of a host volume has panicked. This is a bug");
        }
        self.transfers.incoming.lock().retain(|_, other| !Arc::ptr_eq(other, &incoming));
    }

    fn listen(&self, address: SocketAddr) -> Result<TcpListener> {
        if self.transfers.incoming.lock().values().any(|other| other.state.lock().is_listening) {
            return Err(VolumeError::Busy("another move is connecting to this node".to_owned()));
        }
        let listener =
            TcpListener::bind(address).and_then(|listener| listener.set_nonblocking(true).map(|()| listener));
        listener.map_err(|error| VolumeError::Refused(format!("the new node failed to bind {address}: {error}")))
    }
}

impl Incoming {
    /// [`MoveState::Idle`] if there is none.
    pub fn failure(&self) -> MoveState {
        self.state.lock().failure.clone()
    }

    /// Others may connect as well, such as a port scanner. They fail the handshake.
    fn accept(
        &self,
        listener: TcpListener,
        identity: &OneTimeIdentity,
        peer: &str,
    ) -> io::Result<StreamOwned<ServerConnection, TcpStream>> {
        let deadline = Instant::now() + ACCEPT_TIMEOUT;
        while Instant::now() < deadline && !self.state.lock().is_ended {
            let Ok((mut socket, from)) = listener.accept() else {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            };
            let mut state = self.state.lock();
            if state.is_ended {
                break;
            }
            state.socket = Some(socket.try_clone()?);
            drop(state);

            let mut tls = identity.accept(peer).map_err(io::Error::other)?;
            match handshake(&mut tls, &mut socket) {
                Ok(()) => return Ok(StreamOwned::new(tls, socket)),
                Err(error) => tracing::warn!(%from, %error, "refused a connection at the port for volume moves"),
            }
            self.state.lock().socket = None;
        }
        Err(io::Error::other("the old node has not connected"))
    }
}

/// A copy that was begun earlier has taken a part of its space already.
fn check_space(dir: &Path, needed: u64) -> Result<()> {
    let is_empty = dir.read_dir().map_err(failed_to("list", dir))?.next().is_none();
    let free = DiskSpace::of(dir)?.free_bytes;
    if is_empty && needed > free {
        return Err(VolumeError::Refused(format!(
            "the volume takes {} MiB, and the new node has {} MiB free",
            needed >> 20,
            free >> 20
        )));
    }
    Ok(())
}
