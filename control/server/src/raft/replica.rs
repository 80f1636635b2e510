//! This server as a member of its cluster: the state shared by all parts of the server, and the two
//! ways to use the replicated state, by proposing commands and by reading what is committed.

use crate::auth::acl::Callers;
use crate::clock::{self, ClockReading, WallClock};
use crate::config::REQUEST_BYTES_MAX;
use crate::data_dir::DataDir;
use crate::nodes::sessions::Sessions;
use crate::nodes::tunnels::Tunnels;
use crate::raft::network_thread::RaftThread;
use crate::raft::peers::Peers;
use crate::raft::pending_proposals::{PendingProposal, PendingProposals, ProposalStatus};
use crate::raft::proposal_dedup::ProposalDedup;
use crate::rpc::DISK_FULL;
use crate::scheduling::Planner;
use crate::state::events::Events;
use catalog::Catalog;
use consensus::{Raft, Role as RaftRole, Status};
use model::{Applied, Command, Envelope, Index, Refusal, RestoreStep, ServerId, features};
use pki::{CertificateAuthority, LiveCredentials, SealKey};
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};
use tonic::Code;

/// Time limit for all attempts to propose a command. An election takes about a second.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for restoring a snapshot, which replaces the whole state.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);
/// How much of that time remains, if the leader does not answer, to find out what became of the command.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for an answer from a leader that has been replaced.
const OLD_LEADER_GRACE: Duration = Duration::from_millis(300);
/// How long a leader whose disk is full may take to hand over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait until an acknowledged write is applied on this server.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct ServerState {
    pub id: ServerId,
    pub name: String,
    pub region: String,
    pub datacenter: String,
    pub rpc_address: SocketAddr,
    /// Further addresses where other servers may be; see [`crate::ServerConfig`].
    pub retry_join: Vec<String>,
    pub raft: Raft,
    pub raft_thread: RaftThread,
    pub status: watch::Receiver<Status>,
    pub catalog: watch::Receiver<Catalog>,
    pub clock: WallClock,
    pub events: Arc<Events>,
    pub watches: Arc<crate::state::watch::Watches>,
    pub sent: Arc<PendingProposals>,
    pub taken: ProposalDedup,
    pub peers: Arc<Peers>,
    pub sessions: Sessions,
    pub routing: crate::nodes::routing::RoutingFeed,
    pub tunnels: Tunnels,
    pub regions: crate::cluster::regions::Regions,
    pub rejections: Arc<crate::stats::rejections::Rejections>,
    /// The connections at the HTTP port.
    pub clients: Arc<http_util::ConnectionLimiter>,
    pub request_bytes_max: usize,
    pub seal: SealKey,
    pub credentials: LiveCredentials,
    /// Held while this server's own certificate is renewed.
    pub renewing: tokio::sync::Mutex<()>,
    pub data_dir: DataDir,
    pub duty_stats: crate::stats::duties::DutyStats,
    /// Set from the start after a recovery until the lost servers are removed from the membership.
    /// Should any of them be alive after all, its calls are refused meanwhile.
    pub is_recovering: AtomicBool,
    pub certificate_validity: Duration,
    pub cluster_secret: Option<pki::ClusterSecret>,
    /// Health of the servers, as seen by this one while it leads.
    pub autopilot: Mutex<Vec<crate::pb::ServerHealth>>,
    /// Autopilot's settings from this server's configuration, for a cluster in which nobody has changed them yet.
    pub autopilot_at_first: Option<model::Autopilot>,
    pub timing: crate::Timing,
    pub node_api: crate::NodeApi,
    /// Whether nodes may forward requests for keys and sessions.
    pub node_keys: bool,
    pub callers: Callers,
    pub one_time: crate::http::OneTimeTokens,
    /// Number of evaluations planned concurrently on this server.
    pub schedulers: watch::Sender<usize>,
    /// Distributes evaluations while this server leads.
    pub planning: Mutex<Weak<Planner>>,
    /// The most recently used certificate authority.
    pub authority: Mutex<Option<Arc<CertificateAuthority>>>,
    pub identities: crate::IdentityConfig,
    /// The most recently used key for workload identities. Held while the first one is made.
    pub signer: tokio::sync::Mutex<Option<Arc<pki::Signer>>>,
    /// Limits the number of concurrent joins.
    pub joins: Semaphore,
    /// Becomes true when this server has to stop.
    pub stop: watch::Receiver<bool>,
}

#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The replicated state refused the command. Every server gives the same answer.
    #[error("{0}")]
    Refused(Refusal),
    #[error("no server leads the cluster; check that a majority of the servers runs, then try again")]
    NoLeader,
    /// Contains the reason that the leader gives, such as a full disk.
    #[error("the leader did not take the command: {0}")]
    Rejected(String),
    #[error(
        "the disk of this server, which leads the cluster, is full or does not answer; free some space, then try again"
    )]
    DiskStalled,
    #[error(
        "the disk is full on the only server or on too many, so nothing was written; free some space in their data directories, then try again"
    )]
    DiskFull,
    #[error(
        "this server's disk is full and no leader takes writes, so nothing was written; free some space in the servers' data directories, then try again"
    )]
    DiskFullWithoutLeader,
    #[error("too many commands wait; try again in a moment")]
    Overloaded,
    #[error("{reason}")]
    TooLarge { reason: String },
    #[error("the leader did not say in time whether the change took effect; look, then repeat it if it did not")]
    OutcomeUnknown,
    #[error("the command needs feature level {needed}, the cluster is at {cluster}; upgrade every server first")]
    FeatureLevel { cluster: u32, needed: u32 },
    #[error("the leader's answer cannot be read: {0}; run the same release on every server")]
    InvalidResponse(String),
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum ReadUnavailable {
    #[error(
        "no server leads the cluster, so nothing newer than this server's own state can be read; \
        check that a majority of the servers runs, or read without it (?stale, in commands -stale)"
    )]
    NoLeader,
    #[error("too many reads wait; try again in a moment, or add ?stale to read this server's own state")]
    Overloaded,
}

/// Why an attempt to propose ended without an answer.
enum AttemptError {
    /// The command is certainly not in the log. Contains the error if there is no time for another attempt.
    NotSent(ProposeError),
    /// The command may be in the log. It can no longer get there once a leader answers reads, or that leader has it and
    /// takes it no second time.
    Unknown,
    /// The command may be in the log, or still get there: the leader has it, and has not answered in time.
    TimedOut,
    Final(ProposeError),
}

impl ServerState {
    /// Proposes a command through the leader and waits for the result of applying it.
    pub async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        let command = self.check_unchanged_locally(command).await?;
        let feature_level = match command {
            // Newer servers can read plans in a more compact encoding.
            Command::ApplyPlan { .. } => self.catalog.borrow().feature_level().min(model::FEATURE_LEVEL),
            _ => 0,
        };
        let feature_level = command.feature_level().max(feature_level);
        let pending = self.sent.register(clock::now());
        let envelope = Envelope { proposed_at: pending.proposed_at, feature_level, command };
        self.check_feature_level(envelope.feature_level)?;
        let bytes = Arc::new(wire::command::encode(&envelope));
        self.check_size(&envelope.command, bytes.len())?;
        pending.set_encoding(&bytes);
        let deadline = Instant::now() + propose_timeout(&envelope.command);
        let mut uncertain = false;
        loop {
            let tried_leader = self.leader();
            let failure = match self.try_propose(&envelope, &bytes, deadline).await {
                Ok(Err(refusal)) if uncertain => return self.resolve_retry(&envelope.command, &pending, refusal).await,
                Ok(outcome) => {
                    let applied = outcome.map_err(ProposeError::Refused)?;
                    self.wait_until_applied(applied.index).await;
                    return Ok(applied);
                }
                Err(failure) => failure,
            };
            let unsent = match failure {
                AttemptError::Final(error) => return Err(final_error(uncertain, error)),
                // Servers that have no room even for an election stay without a leader.
                AttemptError::NotSent(_) if self.raft.disk_full_for() > TRANSFER_TIMEOUT => {
                    return Err(final_error(uncertain, ProposeError::DiskFullWithoutLeader));
                }
                AttemptError::NotSent(error) => error,
                AttemptError::Unknown | AttemptError::TimedOut => match self
                    .status_of(&envelope.command, &pending)
                    .await
                {
                    ProposalStatus::Applied(outcome) => return outcome.map_err(ProposeError::Refused),
                    ProposalStatus::NotApplied if matches!(failure, AttemptError::Unknown) => {
                        uncertain = true;
                        ProposeError::OutcomeUnknown
                    }
                    ProposalStatus::NotApplied | ProposalStatus::Unknown => return Err(ProposeError::OutcomeUnknown),
                },
            };
            if Instant::now() >= deadline {
                return Err(final_error(uncertain, unsent));
            }
            // If the leader that was asked is still leading, retry only after a delay.
            let _ = tokio::time::timeout(RETRY_DELAY, self.when_other_leader(tried_leader)).await;
        }
    }

    /// Checks here what the catalog would check if every server of the cluster knew how.
    async fn check_unchanged_locally(&self, command: Command) -> Result<Command, ProposeError> {
        match command {
            Command::CheckAndSet { since, change }
                if self.catalog.borrow().feature_level() < features::CHECKED_CHANGES =>
            {
                self.read_barrier().await.map_err(|_| ProposeError::NoLeader)?;
                self.snapshot().check_unchanged(since, &change).map_err(ProposeError::Refused)?;
                Ok(*change)
            }
            command => Ok(command),
        }
    }

    /// Proposes a command, given with its encoding, in this server's own log. Only the leader's log
    /// accepts it. Also used for commands that other servers forward. A job is registered together
    /// with its first plan, if that can be made immediately.
    pub async fn propose_local(
        &self,
        envelope: &Envelope,
        bytes: Vec<u8>,
    ) -> Result<(u64, Vec<u8>), consensus::ProposeError> {
        if let Some(planning) = self.planning()
            && let Some(mut ahead) = planning.plan_eagerly(envelope).await
        {
            let proposed = self.raft.propose(std::mem::take(&mut ahead.envelope));
            // A task of its own, because the caller may stop waiting, and the room stays reserved until the outcome is known.
            let settled = tokio::spawn(async move {
                let committed = proposed.await;
                let response = committed.as_ref().ok().map(|committed| wire::outcome::decode(&committed.response));
                ahead.finish(response.and_then(Result::ok));
                committed
            });
            let committed = settled.await.unwrap_or(Err(consensus::ProposeError::Dropped))?;
            return Ok((committed.index, committed.response));
        }
        let committed = self.raft.propose(bytes).await?;
        Ok((committed.index, committed.response))
    }

    /// Waits until the local catalog contains every write that was acknowledged before this call.
    pub async fn read_barrier(&self) -> Result<(), ReadUnavailable> {
        retry_read_index(|| self.raft.read_index()).await
    }

    /// Waits until a command's effect is visible on this server, because a follower lags behind the leader.
    async fn wait_until_applied(&self, index: Index) {
        let mut catalog = self.catalog.clone();
        let applied = catalog.wait_for(|catalog| catalog.index() >= index);
        if tokio::time::timeout(APPLY_TIMEOUT, applied).await.is_err() {
            tracing::debug!(index = index.0, "an acknowledged write is not here yet");
        }
    }

    pub fn planning(&self) -> Option<Arc<Planner>> {
        self.planning.lock().unwrap_or_else(PoisonError::into_inner).upgrade()
    }

    pub fn set_planning(&self, planning: &Arc<Planner>) {
        *self.planning.lock().unwrap_or_else(PoisonError::into_inner) = Arc::downgrade(planning);
        // It may have been changed while this was made.
        planning.resize_threads();
    }

    pub fn snapshot(&self) -> Catalog {
        self.catalog.borrow().clone()
    }

    /// The time for decisions about deadlines.
    pub fn time(&self) -> ClockReading {
        self.clock.read()
    }

    pub fn is_leader(&self) -> bool {
        self.status.borrow().role == RaftRole::Leader
    }

    pub fn leader(&self) -> Option<ServerId> {
        self.status.borrow().leader.filter(|id| *id != 0).map(ServerId)
    }

    pub fn leader_address(&self) -> Option<SocketAddr> {
        self.leader().and_then(|id| self.peers.address(id))
    }

    fn check_feature_level(&self, needed: u32) -> Result<(), ProposeError> {
        let cluster = self.catalog.borrow().feature_level();
        match needed <= cluster {
            true => Ok(()),
            false => Err(ProposeError::FeatureLevel { cluster, needed }),
        }
    }

    /// Refuses a command that is too large. Every server has the same limits, whatever requests it accepts itself, as the
    /// leader gets the commands of all others.
    pub fn check_size(&self, command: &Command, bytes: usize) -> Result<(), ProposeError> {
        let reason = size_error(command, bytes, self.catalog.borrow().feature_level());
        reason.map_or(Ok(()), |reason| Err(ProposeError::TooLarge { reason }))
    }

    async fn try_propose(
        &self,
        envelope: &Envelope,
        bytes: &[u8],
        deadline: Instant,
    ) -> Result<wire::outcome::Outcome, AttemptError> {
        let response = match self.leader() {
            Some(id) if id == self.id => {
                // Without other servers to take over, a command waits for the disk for as long as that hangs.
                let proposed = timeout_at(deadline, self.propose_local(envelope, bytes.to_vec())).await;
                proposed.map_err(|_| AttemptError::TimedOut)?.map_err(local_attempt_error)?.1
            }
            Some(id) => self.forward(id, bytes, deadline).await?,
            None => return Err(AttemptError::NotSent(ProposeError::NoLeader)),
        };
        wire::outcome::decode(&response)
            .map_err(|error| AttemptError::Final(ProposeError::InvalidResponse(error.to_string())))
    }

    async fn forward(&self, leader: ServerId, bytes: &[u8], deadline: Instant) -> Result<Vec<u8>, AttemptError> {
        let address = self.peers.address(leader);
        let mut client = self.peers.client(leader).ok_or(AttemptError::NotSent(ProposeError::NoLeader))?;
        let mut request = tonic::Request::new(crate::pb::ProposeRequest { envelope: bytes.to_vec() });
        // The last attempt may begin right before the deadline, and gets time for an answer, too.
        let time_left = deadline.saturating_duration_since(Instant::now()).max(2 * RESOLVE_TIMEOUT);
        request.set_timeout(time_left);
        tokio::select! {
            response = client.propose(request) => response.map(|reply| reply.into_inner().outcome).map_err(forwarded_attempt_error),
            () = self.when_replaced(leader) => Err(AttemptError::Unknown),
            () = self.peers.when_moved(leader, address) => Err(AttemptError::Unknown),
            () = tokio::time::sleep(time_left - RESOLVE_TIMEOUT) => Err(AttemptError::TimedOut),
        }
    }

    /// Resolves shortly after another server has taken over leadership. The old leader has answered
    /// by then if it still runs; if it is stopped or cut off, waiting any longer is pointless.
    async fn when_replaced(&self, leader: ServerId) {
        self.when_other_leader(Some(leader)).await;
        tokio::time::sleep(OLD_LEADER_GRACE).await;
    }

    /// Resolves when there is a leader other than `known`.
    async fn when_other_leader(&self, known: Option<ServerId>) {
        let mut status = self.status.clone();
        let is_other = |status: &Status| status.leader.is_some_and(|id| id != 0 && Some(ServerId(id)) != known);
        if status.wait_for(is_other).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Interprets the refusal of a repeated command. The reason may be that an earlier attempt took
    /// effect after all: the token exists, or the job is gone.
    async fn resolve_retry(
        &self,
        command: &Command,
        pending: &PendingProposal,
        refusal: Refusal,
    ) -> Result<Applied, ProposeError> {
        match self.status_of(command, pending).await {
            ProposalStatus::Applied(outcome) => outcome.map_err(ProposeError::Refused),
            ProposalStatus::NotApplied => Err(ProposeError::Refused(refusal)),
            ProposalStatus::Unknown => Err(ProposeError::OutcomeUnknown),
        }
    }

    /// Determines what happened to a command whose answer was lost. Once a leader answers reads, only that leader can
    /// still be proposing it.
    async fn status_of(&self, command: &Command, pending: &PendingProposal) -> ProposalStatus {
        let is_over = self.read_barrier().await.is_ok();
        if let Some(applied) = registered(&self.snapshot(), command) {
            return ProposalStatus::Applied(Ok(applied));
        }
        match pending.status() {
            // The next leader may still commit it. A repetition could then undo what others wrote in between.
            ProposalStatus::NotApplied if !is_over => ProposalStatus::Unknown,
            fate => fate,
        }
    }
}

/// Waits for the answer to a request for a read index, and asks again if that failed. Consensus repeats what is lost of a
/// request. A newer one would cover more writes, and so would never be answered by a server that always lags a little.
async fn retry_read_index<F>(read_index: impl Fn() -> F) -> Result<(), ReadUnavailable>
where
    F: Future<Output = Result<u64, consensus::ReadError>>,
{
    let deadline = Instant::now() + READ_TIMEOUT;
    let mut reason = ReadUnavailable::NoLeader;
    while Instant::now() < deadline {
        match timeout_at(deadline, read_index()).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(consensus::ReadError::Stopped)) => return Err(ReadUnavailable::NoLeader),
            Ok(Err(consensus::ReadError::Overloaded)) => {
                reason = ReadUnavailable::Overloaded;
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Ok(Err(_)) => tokio::time::sleep(RETRY_DELAY).await,
            Err(_) => {}
        }
    }
    Err(reason)
}

/// Whether a job was registered by this command. The leader may have made another one of it, which has the job's first plan,
/// but the same evaluation.
fn registered(catalog: &Catalog, command: &Command) -> Option<Applied> {
    let Command::RegisterJob { eval, .. } = command else { return None };
    let index = catalog.eval(eval.id)?.created_at_index;
    Some(Applied { index, ..Applied::default() })
}

fn propose_timeout(command: &Command) -> Duration {
    match command {
        Command::ChunkedRestore(RestoreStep::Commit { .. }) => RESTORE_TIMEOUT,
        _ => PROPOSE_TIMEOUT,
    }
}

/// What to report of a command's last attempt, which failed with `error`. If an earlier attempt may have taken effect,
/// the caller must not take the command for undone and propose it anew.
fn final_error(uncertain: bool, error: ProposeError) -> ProposeError {
    if uncertain { ProposeError::OutcomeUnknown } else { error }
}

/// Maximum size of a command without a client's job or keys. Servers split what they report themselves, as larger commands
/// would delay those behind them.
pub(crate) const COMMAND_BYTES_MAX: usize = 2 << 20;

/// Why a command of this size is refused at the cluster's feature level, if it is.
fn size_error(command: &Command, bytes: usize, feature_level: u32) -> Option<String> {
    let limit = bytes_max(command);
    if bytes > limit {
        return Some(format!("the command has {bytes} bytes, the limit is {limit}; split it"));
    }
    let waits = bytes > COMMAND_BYTES_MAX && registers_job(command) && feature_level < features::LARGE_JOBS;
    waits.then(|| {
        format!(
            "the job has {bytes} bytes, and until every server runs the new release {COMMAND_BYTES_MAX} is the most: an \
             older server that comes to lead could not place it. Upgrade the other servers, or make the job smaller"
        )
    })
}

/// Whether the command adds a job, which any later leader has to place.
fn registers_job(command: &Command) -> bool {
    matches!(command, Command::RegisterJob { .. } | Command::DispatchJob { .. } | Command::LaunchPeriodic { .. })
}

fn bytes_max(command: &Command) -> usize {
    match command {
        // As large as the state.
        Command::RestoreCatalog { .. } => usize::MAX,
        Command::CheckAndSet { change, .. } => bytes_max(change),
        // They have a whole job or keys as a client has sent them, which may be a little shorter as JSON.
        Command::RegisterJob { .. }
        | Command::PlaceJob { .. }
        | Command::ApplyPlan { .. }
        | Command::DispatchJob { .. }
        | Command::LaunchPeriodic { .. }
        | Command::Transaction(_) => REQUEST_BYTES_MAX + (512 << 10),
        _ => COMMAND_BYTES_MAX,
    }
}

fn local_attempt_error(error: consensus::ProposeError) -> AttemptError {
    use consensus::ProposeError as Cause;
    match error {
        Cause::NotLeader { .. } => AttemptError::NotSent(ProposeError::NoLeader),
        Cause::Stalled => AttemptError::NotSent(ProposeError::DiskStalled),
        Cause::DiskFull => AttemptError::Final(ProposeError::DiskFull),
        Cause::Overloaded => AttemptError::Final(ProposeError::Overloaded),
        Cause::TooLarge { .. } => AttemptError::Final(ProposeError::TooLarge { reason: error.to_string() }),
        Cause::Stopped => AttemptError::Final(ProposeError::OutcomeUnknown),
        Cause::Dropped => AttemptError::Unknown,
    }
}

/// Interprets the status codes of the Propose call, see [`crate::rpc`].
fn forwarded_attempt_error(status: tonic::Status) -> AttemptError {
    match status.code() {
        Code::FailedPrecondition if status.metadata().contains_key(DISK_FULL) => {
            AttemptError::Final(ProposeError::DiskFull)
        }
        Code::FailedPrecondition => AttemptError::NotSent(ProposeError::Rejected(status.message().to_owned())),
        Code::ResourceExhausted => AttemptError::Final(ProposeError::Overloaded),
        Code::OutOfRange => AttemptError::Final(ProposeError::TooLarge { reason: status.message().to_owned() }),
        _ if never_connected(&status) => AttemptError::NotSent(ProposeError::NoLeader),
        _ => AttemptError::Unknown,
    }
}

fn never_connected(status: &tonic::Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// The index as shown to API clients. It is never 0, which Nomad's headers and clients use for "no index".
pub(crate) fn api_index(index: Index) -> u64 {
    index.0.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::evals;
    use model::{EvalTrigger, Job, TxnOp};

    #[test]
    fn a_large_job_waits_until_every_server_could_place_it() {
        let job = Job::named("web");
        let eval = evals::for_job(&job, EvalTrigger::JobRegister);
        let registration = Command::RegisterJob { job: Box::new(job), eval, enforce_index: None };
        let refusal = |bytes, level| size_error(&registration, bytes, level).unwrap_or_default();
        assert_eq!(refusal(COMMAND_BYTES_MAX, 7), "");
        assert!(refusal(COMMAND_BYTES_MAX + 1, 7).contains("Upgrade the other servers"));
        assert_eq!(refusal(COMMAND_BYTES_MAX + 1, 8), "");
        assert!(refusal(8 << 20, 8).contains("split it"));
        let keys = Command::Transaction(Vec::<TxnOp>::new());
        assert_eq!(size_error(&keys, COMMAND_BYTES_MAX + 1, 7), None, "nobody has to place keys");
    }

    #[tokio::test(start_paused = true)]
    async fn read_barrier_succeeds_on_a_lagging_server() {
        // Every request has to wait until all is applied that was committed before.
        let lags = || async {
            tokio::time::sleep(READ_TIMEOUT / 2).await;
            Ok(7)
        };
        assert!(retry_read_index(lags).await.is_ok());
    }

    #[test]
    fn a_full_disk_of_the_leader_is_reported_by_every_server() {
        let status = tonic::Status::failed_precondition(consensus::ProposeError::Stalled.to_string());
        let AttemptError::NotSent(error) = forwarded_attempt_error(status) else { panic!("it can be sent again") };
        assert!(error.to_string().contains("disk is full"), "{error}");
        let status = crate::rpc::status_of_propose(consensus::ProposeError::DiskFull);
        assert!(matches!(forwarded_attempt_error(status), AttemptError::Final(ProposeError::DiskFull)));
    }
}
