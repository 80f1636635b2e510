//! The two nodes' parts in the move of a volume. The leader's calls start and stop threads, and read how far they are.
//! `docs/design/volumes.md` has the protocol.

mod incoming;
mod outgoing;
mod recovery;

use crate::{Result, VolumeData, VolumeError};
use incoming::Incoming;
use model::HostVolumeId;
use nomad_api::volume_calls::{MoveCall, MoveReport, MoveState};
use outgoing::Outgoing;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use std::collections::BTreeMap;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;
use usertext::one_line;
use volume_files::TransferError;

/// The TCP port at which the new node waits for the old one. It is open only until that has connected.
pub const PORT: u16 = 6082;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const KEEPALIVE: Duration = Duration::from_secs(3);
/// A connection is dead if the other machine does not answer for this many of those intervals.
const KEEPALIVE_PROBES: u32 = 5;
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Transfers {
    outgoing: Mutex<BTreeMap<HostVolumeId, Arc<Outgoing>>>,
    incoming: Mutex<BTreeMap<HostVolumeId, Arc<Incoming>>>,
    /// By the volume and the generation of its new copy.
    recoveries: Mutex<BTreeMap<(HostVolumeId, u64), crate::operations::Operation>>,
    /// Held while a transfer is replaced.
    setup: Mutex<()>,
}

impl Transfers {
    pub fn sent_bytes(&self, id: HostVolumeId) -> u64 {
        self.outgoing.lock().get(&id).map_or(0, |outgoing| outgoing.sent_bytes())
    }

    pub fn is_incoming(&self, id: HostVolumeId) -> bool {
        self.incoming.lock().contains_key(&id)
    }

    /// Ends the transfers that no leader asks about any more, because they keep their volumes from being backed up.
    pub fn end_forgotten(&self) {
        self.outgoing.lock().retain(|_, outgoing| !outgoing.end_if_forgotten());
    }
}

impl VolumeData {
    /// Blocks.
    pub(crate) fn on_move_call(
        self: Arc<Self>,
        id: HostVolumeId,
        generation: u64,
        call: MoveCall,
    ) -> Result<MoveReport> {
        let outgoing = self.transfers.outgoing.lock().get(&id).filter(|one| one.generation == generation).cloned();
        match call {
            MoveCall::Status => {}
            MoveCall::Prepare => {
                return Ok(MoveReport { offer: Some(self.prepare(id, generation)?), ..MoveReport::default() });
            }
            MoveCall::Receive(offer) => {
                return Ok(MoveReport {
                    endpoint: Some(self.receive(id, generation, *offer)?),
                    ..MoveReport::default()
                });
            }
            MoveCall::Send { to, endpoint, rate } => {
                let outgoing =
                    outgoing.as_ref().ok_or_else(|| VolumeError::Failed("the transfer was not prepared".to_owned()))?;
                outgoing.start(Arc::clone(&self), &to, endpoint, rate)?;
            }
            MoveCall::Finish => {
                let together: Vec<_> = self
                    .transfers
                    .outgoing
                    .lock()
                    .values()
                    .filter(|one| one.generation == generation)
                    .cloned()
                    .collect();
                if let Some(outgoing) = &outgoing {
                    outgoing.finish(&together);
                }
            }
            MoveCall::Recover { volume, backup } => {
                let state = self.recover(id, nomad_api::NodeVolume { generation, ..*volume }, *backup)?;
                return Ok(MoveReport { state, ..MoveReport::default() });
            }
            MoveCall::Retire { to } => self.retire(id, generation, &to)?,
            MoveCall::Cancel => self.end_outgoing(id),
            MoveCall::Activate => {
                let path = self.host_volumes.activate_copy(id, generation)?.path;
                self.end_incoming(id, generation);
                self.end_recovery(id, generation);
                tokio::spawn(Arc::clone(&self).claim_repository(id, generation));
                return Ok(MoveReport { path, ..MoveReport::default() });
            }
            MoveCall::SetAside => self.host_volumes.set_copy_aside(id, generation)?,
            MoveCall::Discard => {
                self.end_incoming(id, generation);
                self.end_recovery(id, generation);
                self.host_volumes.discard_copy(id, generation)?;
            }
        }

        // The thread's state is read first. If it has given up the volume by then, the disk says so.
        let incoming = self.transfers.incoming.lock().get(&id).filter(|one| one.generation == generation).cloned();
        let running = outgoing.map(|outgoing| outgoing.report()).or_else(|| Some(incoming?.failure()));
        let state = match self.host_volumes.successor_of(id)? {
            // An earlier move may have left a copy on the node that is now receiving the volume again.
            Some(successor) if !self.transfers.is_incoming(id) => {
                MoveState::Released { to: successor.node.to_string(), generation: successor.generation }
            }
            _ => running.unwrap_or_default(),
        };
        Ok(MoveReport { state, ..MoveReport::default() })
    }
}

fn configure(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let socket = SockRef::from(socket);
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE).with_retries(KEEPALIVE_PROBES),
    )?;
    socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))
}

/// Runs a TLS handshake with a time limit, which later reads do not have: the other side may be waiting for its disk.
fn handshake<Side>(connection: &mut rustls::ConnectionCommon<Side>, socket: &mut TcpStream) -> io::Result<()> {
    configure(socket)?;
    socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    while connection.is_handshaking() {
        connection.complete_io(socket)?;
    }
    socket.set_read_timeout(None)
}

fn failure_of(error: &TransferError) -> MoveState {
    MoveState::Failed { reason: one_line(error), may_retry: matches!(error, TransferError::Connection(_)) }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<std::thread::JoinHandle<()>> {
    let span = tracing::Span::current();
    let spawned = std::thread::Builder::new().name(name.to_owned()).spawn(move || span.in_scope(work));
    spawned.map_err(|error| VolumeError::Failed(format!("failed to start a thread: {error}")))
}

fn tls_error(error: rustls::Error) -> VolumeError {
    VolumeError::Failed(format!("failed to set up TLS for the move: {error}"))
}
