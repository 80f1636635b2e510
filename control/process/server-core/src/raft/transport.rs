//! Raft's transport: two bounded queues and streams per peer, one for the log and one for heartbeats and votes.

use super::peers::{Peers, Purpose, keep_alive, unknown_address};
use super::snapshot_transfer;
use consensus::{Raft, Transport};
use model::ServerId;
use parking_lot::Mutex;
use pki::RPC_MESSAGE_BYTES_MAX;
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use wire::pb::RaftMessage;

/// Maximum number of queued messages per peer. Raft repeats dropped ones, so the queue only has to
/// hold what is in flight.
const QUEUE_MESSAGES_MAX: usize = 1024;
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(1);
const DRAIN_TIMEOUT: Duration = Duration::from_millis(300);

type Queue = mpsc::Sender<Vec<u8>>;

/// Raft's transport to the other servers.
pub(crate) struct RaftTransport {
    peers: Arc<Peers>,
    /// Where heartbeats and votes are sent, and nothing else has to be done.
    raft_thread: Handle,
    /// Where the log is sent.
    runtime: Handle,
    queues: Mutex<HashMap<(u64, Purpose), Queue>>,
    /// Set once Raft has started. Unreachable peers are reported to it.
    raft: Arc<OnceLock<Raft>>,
    /// Whether an oversized message was logged. Raft repeats such a message, but it is logged only once.
    logged_too_large: AtomicBool,
    /// Peers to which a snapshot is currently being sent.
    snapshots: Arc<Mutex<BTreeSet<u64>>>,
}

impl RaftTransport {
    pub fn new(peers: Arc<Peers>, raft_thread: Handle, runtime: Handle) -> Self {
        let queues = Mutex::default();
        let raft = Arc::default();
        Self {
            peers,
            raft_thread,
            runtime,
            queues,
            raft,
            logged_too_large: AtomicBool::new(false),
            snapshots: Arc::default(),
        }
    }

    pub fn attach(&self, raft: Raft) {
        let _ = self.raft.set(raft);
        for (runtime, purpose) in [(&self.raft_thread, Purpose::Leadership), (&self.runtime, Purpose::Calls)] {
            runtime.spawn(keep_alive(Arc::downgrade(&self.peers), purpose));
        }
    }

    /// Rejects a message that is too large. It would break the stream at every attempt, and block
    /// everything behind it.
    fn reject_oversized(&self, to: u64, bytes: usize) {
        if !self.logged_too_large.swap(true, Ordering::Relaxed) {
            let limit = RPC_MESSAGE_BYTES_MAX;
            tracing::error!(
                to,
                bytes,
                limit,
                "Raft message exceeds the size limit, so the peer cannot catch up; stop jobs and purge old ones \
                 to shrink the cluster's state"
            );
        }
        if let Some(raft) = self.raft.get() {
            raft.report_unreachable(to);
        }
    }

    /// Sends a snapshot over its own connection, so that heartbeats do not wait behind it. Only one
    /// at a time is sent to each peer; Raft repeats dropped ones.
    fn send_snapshot(&self, to: u64, message: Vec<u8>) {
        let Some(raft) = self.raft.get().cloned() else { return };
        if !self.snapshots.lock().insert(to) {
            return;
        }
        // Opened right here, because a newer snapshot may replace the file at any time.
        let file = raft.open_snapshot(&message);
        let peers = Arc::clone(&self.peers);
        let snapshots = Arc::clone(&self.snapshots);
        self.runtime.spawn(async move {
            let sent = match (file, peers.dedicated_client(ServerId(to))) {
                (Ok(file), Some(client)) => snapshot_transfer::send(client, message, file).await,
                (Err(error), _) => Err(tonic::Status::data_loss(error.to_string())),
                (_, None) => Err(unknown_address()),
            };
            if let Err(status) = &sent {
                tracing::info!(server = to, reason = status.message(), "failed to send a snapshot; will retry");
                // The peer's disk may be full, and Raft would retry at the next heartbeat.
                sleep(SNAPSHOT_RETRY_DELAY).await;
                raft.report_unreachable(to);
            }
            snapshots.lock().remove(&to);
        });
    }

    fn start_queue(&self, (to, purpose): (u64, Purpose)) -> Queue {
        let (sender, queue) = mpsc::channel(QUEUE_MESSAGES_MAX);
        let runtime = if purpose == Purpose::Leadership { &self.raft_thread } else { &self.runtime };
        let peers = Arc::clone(&self.peers);
        let raft = Arc::clone(&self.raft);
        runtime.spawn(run_sender((to, purpose), queue, peers, raft, self.runtime.clone()));
        sender
    }
}

impl Transport for RaftTransport {
    /// Queues the message, or drops it if the peer's queue is full.
    fn send(&self, to: u64, message: Vec<u8>) {
        if consensus::is_snapshot(&message) {
            self.send_snapshot(to, message);
            return;
        }
        if is_too_large(message.len()) {
            self.reject_oversized(to, message.len());
            return;
        }
        let key = (to, if consensus::is_leadership_message(&message) { Purpose::Leadership } else { Purpose::Calls });
        let mut queues = self.queues.lock();
        let queue = queues.entry(key).or_insert_with(|| self.start_queue(key));
        if queue.try_send(message).is_err() {
            tracing::debug!(to, "dropped a Raft message: the peer's queue is full");
        }
    }
}

/// Whether a message exceeds the limit, including the frame around it.
fn is_too_large(bytes: usize) -> bool {
    bytes.saturating_add(64) > RPC_MESSAGE_BYTES_MAX
}

/// Sends a peer's queue in a stream, reconnecting after errors, until the transport is dropped. What is slow is left to
/// `runtime`.
async fn run_sender(
    (to, purpose): (u64, Purpose),
    mut queue: mpsc::Receiver<Vec<u8>>,
    peers: Arc<Peers>,
    raft: Arc<OnceLock<Raft>>,
    runtime: Handle,
) {
    while let Some(first) = queue.recv().await {
        if let Err(status) = stream_to((to, purpose), first, &mut queue, &peers).await {
            peers.on_lost(ServerId(to), status.message(), &runtime);
            if let Some(raft) = raft.get() {
                raft.report_unreachable(to);
            }
            sleep(RECONNECT_DELAY).await;
            while queue.try_recv().is_ok() {} // outdated by now
        }
    }
}

async fn stream_to(
    (to, purpose): (u64, Purpose),
    first: Vec<u8>,
    queue: &mut mpsc::Receiver<Vec<u8>>,
    peers: &Peers,
) -> Result<(), tonic::Status> {
    let mut client = peers.client_for(purpose, ServerId(to)).ok_or_else(unknown_address)?;
    let mut reconnects = peers.reconnects.subscribe();
    let (sender, receiver) = mpsc::channel(8);
    let from = peers.own_address.to_string();
    let _ = sender.try_send(RaftMessage { message: first, from, ..RaftMessage::default() }); // the channel is empty
    let call = client.raft(ReceiverStream::new(receiver));
    tokio::pin!(call);
    let mut next = None;
    loop {
        tokio::select! {
            ended = &mut call => return ended.map(drop),
            sent = forward(&sender, &mut next, queue) => if !sent { return Ok(()) },
            _ = reconnects.changed() => break,
        }
    }
    // The peer responds once it has read everything. The next message opens another stream.
    drop(sender);
    match timeout(DRAIN_TIMEOUT, call).await {
        Ok(ended) => ended.map(drop),
        Err(_) => Ok(()),
    }
}

/// Moves one message from the queue into the stream; returns false if the queue is closed. `next`
/// holds a message already taken from the queue, so that it is not lost if this future is cancelled.
async fn forward(
    sender: &mpsc::Sender<RaftMessage>,
    next: &mut Option<Vec<u8>>,
    queue: &mut mpsc::Receiver<Vec<u8>>,
) -> bool {
    if next.is_none() {
        *next = queue.recv().await;
    }
    let Ok(permit) = sender.reserve().await else { return std::future::pending().await };
    match next.take() {
        Some(message) => permit.send(RaftMessage { message, ..RaftMessage::default() }),
        None => return false,
    }
    true
}
