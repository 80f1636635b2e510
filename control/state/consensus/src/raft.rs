//! The public handle [`Raft`]: it passes requests to the driver and returns futures for the replies.
//!
//! A caller may run a round of the driver on its own thread (see [`crate::inbox`]), so it must hold no lock that the
//! transport or a watcher takes.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use parking_lot::Mutex;

use crate::api::{
    ChangeError, Committed, MembershipChange, PeerState, ProposeError, ReadError, Role, Status, StoreError, Watcher,
};
use crate::driver::{Input, Responder};
use crate::inbox::Inbox;
use crate::io::Health;
use crate::limit::Limit;
use crate::store::snapshots::{self, SnapshotFiles};
use crate::store::{SnapshotFileReader, SnapshotFileWriter};

/// A future for a reply. It works with any executor.
pub struct Pending<T, E> {
    reply: oneshot::Receiver<Result<T, E>>,
    /// The error to return if the driver stops without a reply.
    stopped: E,
}

impl<T, E> Pending<T, E> {
    /// A future that fails at once with `error`.
    fn failed(error: E, stopped: E) -> Self {
        let (sender, reply) = oneshot::channel();
        let _ = sender.send(Err(error));
        Pending { reply, stopped }
    }
}

impl<T, E: Clone + Unpin> Future for Pending<T, E> {
    type Output = Result<T, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match Pin::new(&mut self.reply).poll(context) {
            Poll::Ready(Ok(result)) => Poll::Ready(result),
            Poll::Ready(Err(oneshot::Canceled)) => Poll::Ready(Err(self.stopped.clone())),
            Poll::Pending => Poll::Pending,
        }
    }
}

/// This server's membership in the Raft group. Clones share it; dropping the last one stops it.
#[derive(Clone)]
pub struct Raft {
    pub(crate) shared: Arc<Shared>,
}

/// What all clones of a [`Raft`] share.
pub(crate) struct Shared {
    pub(crate) inbox: Inbox,
    /// Written by the driver, except for `applied`, which has a field of its own.
    pub(crate) status: Arc<Mutex<Status>>,
    /// The index of the last entry that the state machine has applied.
    pub(crate) applied: Arc<AtomicU64>,
    /// Bytes of committed entries that wait for the state machine.
    pub(crate) apply_backlog: Arc<AtomicUsize>,
    /// Bounds the callers that wait for a reply.
    pub(crate) request_limit: Limit,
    /// Bounds the peers' messages that wait for the driver.
    pub(crate) message_limit: Limit,
    /// When the leader's last message arrived, or when this server started.
    pub(crate) leader_contact: Mutex<Instant>,
    pub(crate) snapshots: SnapshotFiles,
    pub(crate) proposal_bytes_max: usize,
    pub(crate) health: Arc<Health>,
    pub(crate) threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Raft {
    /// Proposes a command. The future resolves once the command is committed and applied on this server.
    pub fn propose(&self, command: Vec<u8>) -> Pending<Committed, ProposeError> {
        let bytes = command.len();
        let bytes_max = self.shared.proposal_bytes_max;
        if bytes > bytes_max {
            return Pending::failed(ProposeError::TooLarge { bytes, bytes_max }, ProposeError::Stopped);
        }
        self.request(ProposeError::Overloaded, ProposeError::Stopped, |reply| Input::Propose { command, reply })
    }

    /// Obtains an index that covers every write acknowledged before this call. The future resolves
    /// once this server's state machine has applied it.
    pub fn read_index(&self) -> Pending<u64, ReadError> {
        self.request(ReadError::Overloaded, ReadError::Stopped, |reply| Input::Read { reply })
    }

    /// Changes the membership; only the leader can. The changes take effect together, and the
    /// future resolves with their log index once they are applied on this server.
    pub fn change(&self, changes: Vec<MembershipChange>) -> Pending<u64, ChangeError> {
        self.request(ChangeError::Busy, ChangeError::Stopped, |reply| Input::Change { changes, reply })
    }

    /// Checks whether [`Raft::change`] would be proposed now, for callers that have something to
    /// prepare before the change.
    pub fn may_change(&self, changes: Vec<MembershipChange>) -> Pending<(), ChangeError> {
        self.request(ChangeError::Busy, ChangeError::Stopped, |reply| Input::MayChange { changes, reply })
    }

    /// The members as this server sees them, including itself.
    pub fn peers(&self) -> Pending<Vec<PeerState>, ReadError> {
        self.request(ReadError::Overloaded, ReadError::Stopped, |reply| Input::Peers { reply })
    }

    /// Processes a message from `sender`, whose identity the transport has verified. Malformed
    /// messages and those that claim another sender are dropped and logged.
    pub fn step(&self, sender: u64, message: Vec<u8>) {
        if self.shared.status.lock().leader == Some(sender) {
            *self.shared.leader_contact.lock() = Instant::now();
        }
        // A message over the limit is dropped. Raft repeats whatever matters.
        if let Some(permit) = self.shared.message_limit.try_acquire() {
            self.shared.inbox.deliver(Input::Step { sender, message, permit });
        }
    }

    /// Opens the snapshot file that an outgoing snapshot message announces. Blocks on disk IO.
    pub fn open_snapshot(&self, message: &[u8]) -> Result<SnapshotFileReader, StoreError> {
        self.shared.snapshots.read(snapshots::describe_message(message).at)
    }

    /// Creates the file for the snapshot that a peer's message announces. The file must be complete before the message
    /// is passed to [`Raft::step`]. Returns `None` if this server no longer needs the snapshot. Blocks on disk IO.
    pub fn receive_snapshot(&self, message: &[u8]) -> Result<Option<SnapshotFileWriter>, StoreError> {
        let announced = snapshots::describe_message(message);
        if announced.at.index <= self.status().commit {
            return Ok(None);
        }
        self.shared.snapshots.receive(announced).map(Some)
    }

    /// Reports that the transport could not deliver to `peer`. The leader then probes the peer
    /// instead of streaming entries, and repeats a snapshot.
    pub fn report_unreachable(&self, peer: u64) {
        self.shared.inbox.post(Input::Unreachable(peer));
    }

    /// Reports that the connection on which `peer` sent its messages broke. If `peer` is the
    /// leader, the next election starts earlier.
    pub fn report_disconnected(&self, peer: u64) {
        self.shared.inbox.post(Input::Disconnected(peer));
    }

    /// Reports that clients of `peer` wait until it has applied the log. A busy leader then holds back nothing for it.
    pub fn report_waiting(&self, peer: u64) {
        self.shared.inbox.deliver(Input::Waiting(peer));
    }

    /// Asks this server, if it is the leader, to transfer leadership to `to`. Use
    /// [`Raft::subscribe`] to see the outcome.
    pub fn transfer_leader(&self, to: u64) {
        self.shared.inbox.post(Input::TransferLeader(to));
    }

    /// The current status as this server knows it.
    pub fn status(&self) -> Status {
        Status { applied: self.shared.applied.load(Ordering::Acquire), ..self.shared.status.lock().clone() }
    }

    /// Time since the leader was last heard from. State read without [`Raft::read_index`] is at most this old.
    pub fn last_contact(&self) -> Duration {
        match self.shared.status.lock().role {
            Role::Leader => Duration::ZERO,
            _ => self.shared.leader_contact.lock().elapsed(),
        }
    }

    /// Bytes of committed entries that wait for this server's state machine.
    pub fn apply_backlog(&self) -> usize {
        self.shared.apply_backlog.load(Ordering::Relaxed)
    }

    /// Whether this server's disk is too full for it to accept commands.
    pub fn is_disk_full(&self) -> bool {
        self.shared.health.disk_is_full.load(Ordering::Relaxed)
    }

    /// For how long this server's disk has been full; zero if it is not.
    pub fn disk_full_for(&self) -> Duration {
        self.shared.health.disk_filled_at.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Number of messages from peers that were dropped as invalid.
    pub fn refused_messages(&self) -> u64 {
        self.shared.health.messages_refused.load(Ordering::Relaxed)
    }

    /// Calls `watcher` now and at each change of role, leader, term or membership. It runs within a
    /// round of the driver, on any thread, so it must be brief.
    pub fn subscribe(&self, watcher: Watcher) {
        self.shared.inbox.post(Input::Subscribe(watcher));
    }

    /// Stops and joins the threads; waiting requests fail with `Stopped`. Blocks until a write to the log has ended.
    /// A snapshot that is being written or received is abandoned. Must not be called from a watcher or the state
    /// machine.
    pub fn shutdown(&self) {
        self.shared.inbox.post(Input::Stop);
        let threads = std::mem::take(&mut *self.shared.threads.lock());
        for thread in threads {
            // A panic was already reported through `on_fatal`.
            let _ = thread.join();
        }
        self.shared.snapshots.close();
    }

    /// Queues the input that `input` builds around a reply channel. Fails with `overloaded` if too many callers wait.
    fn request<T, E>(&self, overloaded: E, stopped: E, input: impl FnOnce(Responder<T, E>) -> Input) -> Pending<T, E> {
        let Some(permit) = self.shared.request_limit.try_acquire() else {
            return Pending::failed(overloaded, stopped);
        };
        let (sender, reply) = oneshot::channel();
        self.shared.inbox.deliver(input(Responder::new(sender, permit)));
        Pending { reply, stopped }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.inbox.post(Input::Stop);
    }
}
