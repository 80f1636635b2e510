//! The old node's part in a move. It alone decides whether the move happens: by giving up the volume, on its own disk.

use super::{failure_of, handshake, spawn, tls_error};
use crate::local::LocalVolume;
use crate::{Result, VolumeData, VolumeError};
use agent_allocs::host_volumes::{NameLock, Successor};
use model::HostVolumeId;
use nomad_api::volume_calls::{MoveEndpoint, MoveOffer, MoveState};
use parking_lot::{Condvar, Mutex};
use pki::OneTimeIdentity;
use rustls::{ClientConnection, StreamOwned};
use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use usertext::one_line;
use volume_files::{Sender, TransferError};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Passes are repeated until one is this short, or no longer a quarter shorter than the one before.
const SHORT_PASS: Duration = Duration::from_millis(500);
/// While the leader waits with stopping the users, the copy is kept up to date.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The leader asks several times a second.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(120);

pub(super) struct Outgoing {
    id: HostVolumeId,
    pub generation: u64,
    volume: LocalVolume,
    identity: OneTimeIdentity,
    sent_bytes: AtomicU64,
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    progress: MoveState,
    /// `None` once the transfer has ended, after which it never gives up the volume.
    lock: Option<NameLock>,
    socket: Option<TcpStream>,
    asked_at: Instant,
    /// The transfers that move together with this one.
    together: Vec<std::sync::Weak<Outgoing>>,
    /// The new node has all of the volume.
    is_sent: bool,
}

/// Limits the bytes per second, also after a time in which nothing was sent.
struct Throttle {
    rate: u64,
    free_at: Instant,
}

impl VolumeData {
    pub(super) fn prepare(&self, id: HostVolumeId, generation: u64) -> Result<MoveOffer> {
        let _setup = self.transfers.setup.lock();
        self.end_outgoing(id);
        let found = self.local_volumes().into_iter().find(|volume| volume.id == Some(id));
        let volume = found.ok_or_else(|| VolumeError::Failed("the volume is unavailable on its node".to_owned()))?;
        let lock = self.host_volumes.lock(&volume.name)?;
        if let Some(reason) = self.holds.reason(&volume.name) {
            return Err(VolumeError::Refused(reason));
        }
        Handle::current().block_on(self.users_to_stop(&volume))?;

        let identity = OneTimeIdentity::generate().map_err(tls_error)?;
        let offer = MoveOffer {
            certificate: identity.digest(),
            volume: volume.record.clone().unwrap_or_default(),
            used_bytes: self.usage.of(&volume.path).used_bytes.unwrap_or_default(),
            backups: self.schedule.state_of(&volume),
        };
        let state = Mutex::new(State {
            progress: MoveState::Idle,
            lock: Some(lock),
            socket: None,
            asked_at: Instant::now(),
            together: Vec::new(),
            is_sent: false,
        });
        let outgoing = Outgoing {
            id,
            generation,
            volume,
            identity,
            sent_bytes: AtomicU64::new(0),
            state,
            changed: Condvar::new(),
        };
        self.transfers.outgoing.lock().insert(id, Arc::new(outgoing));
        Ok(offer)
    }

    /// When this returns, the volume either has been given up, or will not be by any transfer so far.
    pub(super) fn end_outgoing(&self, id: HostVolumeId) {
        let outgoing = self.transfers.outgoing.lock().get(&id).cloned();
        if let Some(outgoing) = outgoing {
            outgoing.end(&mut outgoing.state.lock());
            self.transfers.outgoing.lock().retain(|_, other| !Arc::ptr_eq(other, &outgoing));
        }
    }
}

impl Outgoing {
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    pub fn report(&self) -> MoveState {
        let mut state = self.state.lock();
        state.asked_at = Instant::now();
        state.progress.clone()
    }

    pub fn start(self: &Arc<Self>, data: Arc<VolumeData>, to: &str, endpoint: MoveEndpoint, rate: u64) -> Result<()> {
        let invalid = || VolumeError::Refused("the leader has sent an invalid node or address".to_owned());
        let successor = Successor { node: to.parse().map_err(|_| invalid())?, generation: self.generation };
        let address: SocketAddr = endpoint.address.parse().map_err(|_| invalid())?;
        let tls = self.identity.connect(&endpoint.certificate).map_err(tls_error)?;
        let mut state = self.state.lock();
        if state.progress != MoveState::Idle {
            return Ok(());
        }

        let outgoing = Arc::clone(self);
        let runtime = Handle::current();
        spawn("volume-sender", move || {
            let result = outgoing.run(&data, &runtime, (address, tls), rate, successor);
            let mut state = outgoing.state.lock();
            if let Err(error) = result {
                tracing::warn!(volume = outgoing.volume.name, error = one_line(&error), "failed to send a host volume");
                state.progress = failure_of(&error);
            }
            outgoing.end(&mut state);
        })?;
        state.progress = MoveState::Copying;
        Ok(())
    }

    pub fn finish(&self, together: &[Arc<Self>]) {
        let mut state = self.state.lock();
        if matches!(state.progress, MoveState::Copying | MoveState::Copied) {
            state.progress = MoveState::Finishing;
            state.together = together.iter().map(Arc::downgrade).collect();
            self.changed.notify_all();
        }
    }

    pub fn end_if_forgotten(&self) -> bool {
        // A transfer that is writing to its disk is not waited for.
        let Some(mut state) = self.state.try_lock().filter(|state| state.asked_at.elapsed() > FORGOTTEN_AFTER) else {
            return false;
        };
        self.end(&mut state);
        true
    }

    fn end(&self, state: &mut State) {
        if let Some(socket) = state.socket.take() {
            // It fails if the other side has closed the connection already.
            let _ = socket.shutdown(Shutdown::Both);
        }
        if let Some(lock) = state.lock.take() {
            lock.holds().release(&self.volume.name);
        }
        self.changed.notify_all();
    }

    fn run(
        &self,
        data: &VolumeData,
        runtime: &Handle,
        (address, tls): (SocketAddr, ClientConnection),
        rate: u64,
        successor: Successor,
    ) -> std::result::Result<(), TransferError> {
        let mut sender = Sender::new(self.connect(address, tls)?, &self.volume.path);
        self.copy_while_in_use(&mut sender, rate)?;

        // The node goes by what really runs, whatever the servers believe.
        self.unless_ended(|_| data.holds.hold(&self.volume.name, "it is moving to another node"))?;
        while !runtime.block_on(data.users_to_stop(&self.volume)).map_err(io::Error::other)?.is_empty() {
            self.unless_ended(|_| ())?;
            std::thread::sleep(POLL_INTERVAL);
        }
        let began = Instant::now();
        sender.finish(&mut |bytes| self.count(bytes))?;
        tracing::info!(volume = self.volume.name, took = ?began.elapsed(), "sent and verified the rest of a host volume");

        self.wait_for_others(data)?;
        let released = self.unless_ended(|_| data.host_volumes.release(self.id, successor))?;
        Ok(released.map_err(|error| {
            volume_files::failed_to("give up", &self.volume.path)(io::Error::other(one_line(&error)))
        })?)
    }

    /// No volume is given up while another of the same move can still fail.
    fn wait_for_others(&self, data: &VolumeData) -> io::Result<()> {
        let together = self.unless_ended(|state| {
            state.is_sent = true;
            state.together.clone()
        })?;
        let failed = || io::Error::other("another volume of the same move was not copied");
        for other in together {
            let other = other.upgrade().ok_or_else(failed)?;
            loop {
                match other.unless_ended(|state| state.is_sent) {
                    Ok(true) => break,
                    Ok(false) => std::thread::sleep(POLL_INTERVAL),
                    Err(_) if data.host_volumes.record(other.id).is_none() => break,
                    Err(_) => return Err(failed()),
                }
            }
        }
        Ok(())
    }

    fn connect(
        &self,
        address: SocketAddr,
        mut tls: ClientConnection,
    ) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let mut socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).map_err(|error| {
            io::Error::other(format!(
                "failed to connect to {address}: {error}; allow TCP port {} between the nodes",
                address.port()
            ))
        })?;
        let handle = socket.try_clone()?;
        self.unless_ended(|state| state.socket = Some(handle))?;
        handshake(&mut tls, &mut socket)?;
        Ok(StreamOwned::new(tls, socket))
    }

    /// Returns when the leader has asked for the last pass.
    fn copy_while_in_use(
        &self,
        sender: &mut Sender<impl io::Read + io::Write>,
        rate: u64,
    ) -> std::result::Result<(), TransferError> {
        let mut throttle = Throttle { rate, free_at: Instant::now() };
        let mut previous = Duration::MAX;
        loop {
            let began = Instant::now();
            sender.pass(&mut |bytes| {
                self.count(bytes);
                // Once the users are stopped, every second counts.
                if rate > 0 && self.state.lock().progress != MoveState::Finishing {
                    throttle.wait(bytes);
                }
            })?;
            let took = began.elapsed();
            let is_shrinking = took > SHORT_PASS && took < previous - previous / 4;
            previous = took;

            let mut state = self.state.lock();
            if state.progress == MoveState::Copying && !is_shrinking {
                state.progress = MoveState::Copied;
            }
            let is_waiting = |state: &mut State| state.progress == MoveState::Copied && state.lock.is_some();
            self.changed.wait_while_for(&mut state, is_waiting, CATCH_UP_INTERVAL.max(took));
            if state.progress == MoveState::Finishing || state.lock.is_none() {
                return Ok(());
            }
        }
    }

    /// The transfer cannot be ended while `step` runs.
    fn unless_ended<T>(&self, step: impl FnOnce(&mut State) -> T) -> io::Result<T> {
        let mut state = self.state.lock();
        if state.lock.is_none() {
            return Err(io::Error::other("the transfer was canceled"));
        }
        Ok(step(&mut state))
    }

    fn count(&self, bytes: u64) {
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Throttle {
    /// Sleeping takes longer than asked for, which this much time makes up for.
    const BURST: Duration = Duration::from_millis(20);

    fn wait(&mut self, bytes: u64) {
        let now = Instant::now();
        let earliest = now.checked_sub(Self::BURST).unwrap_or(now);
        self.free_at = self.free_at.max(earliest) + Duration::from_secs_f64(bytes as f64 / self.rate as f64);
        std::thread::sleep(self.free_at.saturating_duration_since(now));
    }
}
