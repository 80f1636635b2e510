//! The public types of this crate: configuration, the two traits the server implements, status and errors.

use std::fmt;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Length of a tick, unless the configuration says otherwise.
const TICK: Duration = Duration::from_millis(50);

/// Called once when this server must stop (after a failed fsync or a damaged snapshot), with a message
/// for the operator.
pub type OnFatal = Arc<dyn Fn(&str) + Send + Sync>;

/// Everything a server needs to take part in the group.
#[derive(Clone)]
pub struct Config {
    /// This server's id. Never 0, and never reused by another server, not even by the same machine
    /// after it lost its disk.
    pub id: u64,
    /// Directory of `raft.redb`, the journal, the snapshots and the floor file. Created if it does not exist.
    pub data_dir: PathBuf,
    /// The first voters, used only if `data_dir` holds no log yet. With `None` the server starts
    /// empty and waits for a leader that adds it as a learner.
    pub bootstrap: Option<Vec<u64>>,
    /// Seed for election timeouts and read contexts. Must differ between servers and between starts.
    pub seed: u64,
    /// Length of one tick of the logical clock.
    pub tick: Duration,
    /// Ticks without a leader before an election. The actual timeout is drawn from one to two times this value.
    pub election_ticks: usize,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Take a snapshot after this many applied entries. After a large snapshot, the next one is postponed until the
    /// commands since then are as large.
    pub snapshot_every: u64,
    /// Entries kept in the log behind a snapshot, for followers that lag a little.
    pub trailing: u64,
    /// Log size in bytes above which a snapshot is taken and fewer trailing entries are kept. After a large snapshot,
    /// the next one is postponed until the commands since then add up to that snapshot's size.
    pub log_bytes_max: usize,
    /// Maximum number of waiting requests. Proposals, reads and membership changes share this limit, and further
    /// proposals and reads fail with `Overloaded`.
    pub pending_max: usize,
    /// Bytes of committed entries that may wait for the state machine. Above this, the server
    /// accepts no more entries from its leader.
    pub apply_bytes_max: usize,
    /// Largest proposal in bytes.
    pub proposal_bytes_max: usize,
    /// Whether a leader answers reads without asking the quorum again while its lease lasts. This relies on
    /// clocks that run about equally fast, and that keep running while a machine is suspended or migrated.
    pub lease_reads: bool,
    /// Called when the process must end. The default prints the reason and aborts.
    pub on_fatal: OnFatal,
}

impl Config {
    /// Default configuration, with which the group recovers from the loss of its leader in about a
    /// second on a busy two-core machine.
    pub fn new(id: u64, data_dir: impl Into<PathBuf>, seed: u64) -> Self {
        Config {
            id,
            data_dir: data_dir.into(),
            bootstrap: None,
            seed,
            tick: TICK,
            election_ticks: 10,
            heartbeat_ticks: 2,
            snapshot_every: 8192,
            trailing: 10240,
            log_bytes_max: 64 << 20,
            pending_max: 4096,
            apply_bytes_max: 32 << 20,
            proposal_bytes_max: 2 << 20,
            lease_reads: false,
            on_fatal: Arc::new(abort),
        }
    }
}

/// Aborts instead of unwinding: while unwinding, other threads could still acknowledge entries that
/// may not be on disk.
fn abort(reason: &str) {
    tracing::error!(reason, "fatal Raft error; aborting");
    eprintln!("meshctl: fatal Raft error: {reason}");
    std::process::abort();
}

/// Called on each change of role, leader, term or membership.
pub type Watcher = Box<dyn Fn(&Status) + Send>;

/// Sends messages to peers, without delivery guarantee: Raft repeats what matters. Must never
/// block; a full queue drops the message.
///
/// A message for which [`crate::is_snapshot`] is true only announces a snapshot. The transport must copy the snapshot's
/// file first: read it with [`crate::Raft::open_snapshot`] on the sender, and store it with
/// [`crate::Raft::receive_snapshot`] on the receiver.
pub trait Transport: Send + Sync {
    fn send(&self, to: u64, message: Vec<u8>);
}

/// The replicated state machine. It must be deterministic: the same entries give the same state and
/// the same responses on every server.
pub trait StateMachine: Send {
    /// Applies one committed command and returns the response for its proposer.
    fn apply(&mut self, index: u64, data: &[u8]) -> Vec<u8>;

    /// Captures the state after the last applied entry. This should be cheap: the returned function
    /// writes the state out on another thread, while further commands are applied.
    fn snapshot(&self) -> SnapshotSerializer;

    /// Replaces the state by the snapshot taken at `index`. `snapshot` must be read to its end, where its checksum is
    /// verified. An error ends the process, because continuing would diverge from the group.
    fn restore(&mut self, index: u64, snapshot: &mut dyn Read) -> Result<(), RestoreError>;
}

/// Writes a captured state as a snapshot. It is called again if the disk ran out of space during the first attempt.
pub type SnapshotSerializer = Box<dyn Fn(&mut dyn Write) -> io::Result<()> + Send>;

/// A snapshot the state machine could not read.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct RestoreError {
    pub reason: String,
}

/// A command that is committed and has been applied on this server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    pub index: u64,
    pub response: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    Leader,
    Follower,
    /// Runs for election, or asks in a pre-vote whether it would win.
    Candidate,
    /// Receives the log but does not vote. Also the role of a server that nobody has added yet.
    Learner,
}

/// What this server knows of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub id: u64,
    pub leader: Option<u64>,
    pub term: u64,
    pub role: Role,
    pub commit: u64,
    pub applied: u64,
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
}

/// A member of the group (possibly this server itself) as the leader sees it. On other servers only
/// `id` and `is_voter` are meaningful.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerState {
    pub id: u64,
    pub is_voter: bool,
    /// The last log entry that the member is known to hold.
    pub matched: u64,
    /// The term of that entry; 0 if this server no longer knows.
    pub last_term: u64,
    /// Whether the member was heard from within two election timeouts.
    pub is_active: bool,
    /// Time since the member was last heard from; `None` if not since this server started.
    pub silent: Option<Duration>,
}

/// A membership change of one server. Several can be combined into one change; the next change has
/// to wait until that one has taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    AddLearner(u64),
    /// Turns a learner that has caught up into a voter.
    Promote(u64),
    Remove(u64),
}

impl MembershipChange {
    pub fn server(&self) -> u64 {
        match self {
            MembershipChange::AddLearner(id) | MembershipChange::Promote(id) | MembershipChange::Remove(id) => *id,
        }
    }
}

impl fmt::Display for MembershipChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MembershipChange::AddLearner(id) => write!(f, "add learner {id}"),
            MembershipChange::Promote(id) => write!(f, "promote {id}"),
            MembershipChange::Remove(id) => write!(f, "remove {id}"),
        }
    }
}

/// Why a proposal failed. After `Dropped` and `Stopped` the command may be in the log; otherwise it is certainly not.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this server is not the leader{}", leader_hint(.leader))]
    NotLeader { leader: Option<u64> },
    #[error("this server's disk is full or stalled; free some space, then try again")]
    Stalled,
    /// No majority of the voters has disk space for more commands.
    #[error("the disk is full on too many servers for a quorum; free some space, then try again")]
    DiskFull,
    #[error("too many pending commands; try again in a moment")]
    Overloaded,
    #[error("command of {bytes} bytes exceeds the limit of {bytes_max}; split it")]
    TooLarge { bytes: usize, bytes_max: usize },
    #[error(
        "leadership was lost before the command was known to be committed; check whether it took effect before \
         repeating it"
    )]
    Dropped,
    #[error("Raft has stopped on this server; try another server")]
    Stopped,
}

/// Why a read index could not be obtained.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("timed out waiting for the leader to confirm the read{}", leader_hint(.leader))]
    NoLeader { leader: Option<u64> },
    #[error("too many pending reads; try again in a moment")]
    Overloaded,
    #[error("Raft has stopped on this server; try another server")]
    Stopped,
}

/// Why the membership was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("this server is not the leader{}", leader_hint(.leader))]
    NotLeader { leader: Option<u64> },
    #[error("another membership change is in progress; try again when it is complete")]
    Busy,
    #[error("server {id} is {behind} log entries behind; promote it once it has caught up")]
    NotCaughtUp { id: u64, behind: u64 },
    #[error("{reason}")]
    Refused { reason: &'static str },
    #[error(
        "leadership was lost before the change was known to be committed; check the membership before repeating \
         it"
    )]
    Dropped,
    #[error("Raft has stopped on this server; try another server")]
    Stopped,
}

fn leader_hint(leader: &Option<u64>) -> String {
    match leader {
        Some(id) => format!("; the leader is server {id}"),
        None => "; no leader is elected, try again".to_owned(),
    }
}

/// Why consensus did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("invalid Raft configuration: {reason}")]
    Config { reason: String },
    #[error("failed to open the Raft log")]
    Store(#[from] StoreError),
    #[error("failed to restore the snapshot at index {index}; run the release that wrote it")]
    Restore { index: u64, source: RestoreError },
    #[error("failed to start a thread")]
    Thread(#[source] std::io::Error),
}

/// Errors of the log on disk.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "{path} is corrupt ({what}). This server must not vote with it: remove it from the cluster (`meshctl \
         operator raft remove-peer`), delete its data directory and join again under a new id"
    )]
    Damaged { path: PathBuf, what: String },
    #[error(
        "{path} belongs to server {found}, this is server {expected}; point data_dir at this server's own directory"
    )]
    WrongServer { path: PathBuf, expected: u64, found: u64 },
    #[error("{path} has format {found}, this build reads {known}; run the version of meshctl that wrote it")]
    Format { path: PathBuf, found: u32, known: u32 },
    #[error("{path} is in use by another process; stop it first")]
    InUse { path: PathBuf },
    #[error("failed to {operation} {path}; check that the disk is healthy and has space")]
    Io { operation: &'static str, path: PathBuf, source: std::io::Error },
    #[error("failed to {operation} {path}; check that the disk is healthy and has space")]
    Database { operation: &'static str, path: PathBuf, source: Box<dyn std::error::Error + Send + Sync> },
}

impl StoreError {
    /// The message, followed by that of its cause.
    pub(crate) fn with_cause(&self) -> String {
        match std::error::Error::source(self) {
            Some(cause) => format!("{self}: {cause}"),
            None => self.to_string(),
        }
    }
}
