//! This server as a member of its cluster: the state shared by all parts of the server, and the two
//! ways to use the replicated state, by proposing commands and by reading what is committed.

use crate::callers::Callers;
use crate::clock::{self, Reading, WallClock};
use crate::config::REQUEST_BYTES_MAX;
use crate::datadir::DataDir;
use crate::events::Events;
use crate::peers::Peers;
use crate::raft_thread::RaftThread;
use crate::rpc::DISK_FULL;
use crate::scheduling::Planning;
use crate::sent::{Awaited, Fate, Sent};
use crate::sessions::Sessions;
use crate::taken::Taken;
use crate::tunnels::Tunnels;
use catalog::Catalog;
use consensus::{Raft, Role as RaftRole, Status};
use identity::{CertificateAuthority, LiveCredentials, SealKey};
use model::{Applied, Command, DraftChange, Envelope, Index, Refusal, ServerId, features};
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};
use tonic::Code;

/// Time limit for all attempts to propose a command. An election takes about a second.
const PROPOSE_FOR: Duration = Duration::from_secs(10);
/// The same for restoring a snapshot, which replaces the whole state.
const RESTORE_FOR: Duration = Duration::from_secs(600);
/// How much of that time remains, if the leader does not answer, to find out what became of the command.
const SETTLE_FOR: Duration = Duration::from_secs(2);
/// How long to wait for an answer from a leader that has been replaced.
const LAST_ANSWERS_WITHIN: Duration = Duration::from_millis(300);
/// How long a leader whose disk is full may take to hand over.
const HANDOVER_WITHIN: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const READ_FOR: Duration = Duration::from_secs(5);
/// How long to wait until an acknowledged write is applied on this server.
const HOLD_FOR: Duration = Duration::from_secs(1);

pub(crate) struct Member {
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
    pub waits: Arc<crate::waits::Waits>,
    pub sent: Arc<Sent>,
    pub taken: Taken,
    pub peers: Arc<Peers>,
    pub sessions: Sessions,
    pub routing: crate::routing::RoutingFeed,
    pub tunnels: Tunnels,
    pub regions: crate::regions::Regions,
    pub refusals: Arc<crate::refusals::Refusals>,
    /// The connections at the HTTP port.
    pub clients: Arc<api::Clients>,
    pub request_bytes_max: usize,
    pub seal: SealKey,
    pub credentials: LiveCredentials,
    /// Held while this server's own certificate is renewed.
    pub renewing: tokio::sync::Mutex<()>,
    pub data_dir: DataDir,
    pub duty_stats: crate::duty_stats::DutyStats,
    /// Set from the start after a recovery until the lost servers are removed from the membership.
    /// Should any of them be alive after all, its calls are refused meanwhile.
    pub is_recovering: AtomicBool,
    pub certificate_validity: Duration,
    pub cluster_secret: Option<identity::ClusterSecret>,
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
    pub planning: Mutex<Weak<Planning>>,
    /// The most recently used certificate authority.
    pub authority: Mutex<Option<Arc<CertificateAuthority>>>,
    pub identities: crate::IdentityConfig,
    /// The most recently used key for workload identities. Held while the first one is made.
    pub signer: tokio::sync::Mutex<Option<Arc<identity::Signer>>>,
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
    NotTaken(String),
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
    Answer(String),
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
enum Missed {
    /// The command is certainly not in the log. Contains the error if there is no time for another attempt.
    NotSent(ProposeError),
    /// The command may be in the log. It can no longer get there once a leader answers reads, or that leader has it and
    /// takes it no second time.
    Unknown,
    /// The command may be in the log, or still get there: the leader has it, and has not answered in time.
    Late,
    Final(ProposeError),
}

impl Member {
    /// Proposes a command through the leader and waits for the result of applying it.
    pub async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        let command = self.look_first(command).await?;
        let feature_level = match command {
            // Newer servers can read plans in a more compact encoding.
            Command::ApplyPlan { .. } => self.catalog.borrow().feature_level().min(model::FEATURE_LEVEL),
            _ => 0,
        };
        let feature_level = command.feature_level().max(feature_level);
        let awaited = self.sent.begin(clock::now());
        let envelope = Envelope { proposed_at: awaited.proposed_at, feature_level, command };
        self.check_feature_level(envelope.feature_level)?;
        let bytes = Arc::new(wire::command::encode(&envelope));
        self.check_size(&envelope.command, bytes.len())?;
        awaited.is(&bytes);
        let deadline = Instant::now() + patience(&envelope.command);
        let mut uncertain = false;
        loop {
            let asked = self.leader();
            let missed = match self.try_propose(&envelope, &bytes, deadline).await {
                Ok(Err(refusal)) if uncertain => return self.settle_repeat(&envelope.command, &awaited, refusal).await,
                Ok(outcome) => {
                    let applied = outcome.map_err(ProposeError::Refused)?;
                    self.hold(applied.index).await;
                    return Ok(applied);
                }
                Err(missed) => missed,
            };
            let unsent = match missed {
                Missed::Final(error) => return Err(after(uncertain, error)),
                // Servers that have no room even for an election stay without a leader.
                Missed::NotSent(_) if self.raft.disk_full_for() > HANDOVER_WITHIN => {
                    return Err(after(uncertain, ProposeError::DiskFullWithoutLeader));
                }
                Missed::NotSent(error) => error,
                Missed::Unknown | Missed::Late => match self.fate(&envelope.command, &awaited).await {
                    Fate::Applied(outcome) => return outcome.map_err(ProposeError::Refused),
                    Fate::Missing if matches!(missed, Missed::Unknown) => {
                        uncertain = true;
                        ProposeError::OutcomeUnknown
                    }
                    Fate::Missing | Fate::Unknown => return Err(ProposeError::OutcomeUnknown),
                },
            };
            if Instant::now() >= deadline {
                return Err(after(uncertain, unsent));
            }
            // If the leader that was asked is still leading, retry only after a delay.
            let _ = tokio::time::timeout(RETRY_DELAY, self.other_leader(asked)).await;
        }
    }

    /// Checks here what the catalog would check if every server of the cluster knew how.
    async fn look_first(&self, command: Command) -> Result<Command, ProposeError> {
        match command {
            Command::ChangeIfUnchanged { since, change }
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
    pub async fn propose_here(
        &self,
        envelope: &Envelope,
        bytes: Vec<u8>,
    ) -> Result<(u64, Vec<u8>), consensus::ProposeError> {
        if let Some(planning) = self.planning()
            && let Some(mut ahead) = planning.plan_ahead(envelope).await
        {
            let proposed = self.raft.propose(std::mem::take(&mut ahead.envelope));
            // A task of its own, because the caller may stop waiting, and the room stays reserved until the outcome is known.
            let settled = tokio::spawn(async move {
                let committed = proposed.await;
                let response = committed.as_ref().ok().map(|committed| wire::outcome::decode(&committed.response));
                ahead.settle(response.and_then(Result::ok));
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
        caught_up(|| self.raft.read_index()).await
    }

    /// Waits until a command's effect is visible on this server, because a follower lags behind the leader.
    async fn hold(&self, index: Index) {
        let mut catalog = self.catalog.clone();
        let held = catalog.wait_for(|catalog| catalog.index() >= index);
        if tokio::time::timeout(HOLD_FOR, held).await.is_err() {
            tracing::debug!(index = index.0, "an acknowledged write is not here yet");
        }
    }

    pub fn planning(&self) -> Option<Arc<Planning>> {
        self.planning.lock().unwrap_or_else(PoisonError::into_inner).upgrade()
    }

    pub fn set_planning(&self, planning: &Arc<Planning>) {
        *self.planning.lock().unwrap_or_else(PoisonError::into_inner) = Arc::downgrade(planning);
        // It may have been changed while this was made.
        planning.fit_threads();
    }

    pub fn snapshot(&self) -> Catalog {
        self.catalog.borrow().clone()
    }

    /// The time for decisions about deadlines.
    pub fn time(&self) -> Reading {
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
        let reason = too_large(command, bytes, self.catalog.borrow().feature_level());
        reason.map_or(Ok(()), |reason| Err(ProposeError::TooLarge { reason }))
    }

    async fn try_propose(
        &self,
        envelope: &Envelope,
        bytes: &[u8],
        deadline: Instant,
    ) -> Result<wire::outcome::Outcome, Missed> {
        let response = match self.leader() {
            Some(id) if id == self.id => {
                // Without other servers to take over, a command waits for the disk for as long as that hangs.
                let proposed = timeout_at(deadline, self.propose_here(envelope, bytes.to_vec())).await;
                proposed.map_err(|_| Missed::Late)?.map_err(missed_here)?.1
            }
            Some(id) => self.forward(id, bytes, deadline).await?,
            None => return Err(Missed::NotSent(ProposeError::NoLeader)),
        };
        wire::outcome::decode(&response).map_err(|error| Missed::Final(ProposeError::Answer(error.to_string())))
    }

    async fn forward(&self, leader: ServerId, bytes: &[u8], deadline: Instant) -> Result<Vec<u8>, Missed> {
        let address = self.peers.address(leader);
        let mut client = self.peers.client(leader).ok_or(Missed::NotSent(ProposeError::NoLeader))?;
        let mut request = tonic::Request::new(crate::pb::ProposeRequest { envelope: bytes.to_vec() });
        // The last attempt may begin right before the deadline, and gets time for an answer, too.
        let patience = deadline.saturating_duration_since(Instant::now()).max(2 * SETTLE_FOR);
        request.set_timeout(patience);
        tokio::select! {
            answer = client.propose(request) => answer.map(|reply| reply.into_inner().outcome).map_err(missed_there),
            () = self.is_replaced(leader) => Err(Missed::Unknown),
            () = self.peers.has_moved(leader, address) => Err(Missed::Unknown),
            () = tokio::time::sleep(patience - SETTLE_FOR) => Err(Missed::Late),
        }
    }

    /// Resolves shortly after another server has taken over leadership. The old leader has answered
    /// by then if it still runs; if it is stopped or cut off, waiting any longer is pointless.
    async fn is_replaced(&self, leader: ServerId) {
        self.other_leader(Some(leader)).await;
        tokio::time::sleep(LAST_ANSWERS_WITHIN).await;
    }

    /// Resolves when there is a leader other than `known`.
    async fn other_leader(&self, known: Option<ServerId>) {
        let mut status = self.status.clone();
        let is_other = |status: &Status| status.leader.is_some_and(|id| id != 0 && Some(ServerId(id)) != known);
        if status.wait_for(is_other).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Interprets the refusal of a repeated command. The reason may be that an earlier attempt took
    /// effect after all: the token exists, or the job is gone.
    async fn settle_repeat(
        &self,
        command: &Command,
        awaited: &Awaited,
        refusal: Refusal,
    ) -> Result<Applied, ProposeError> {
        match self.fate(command, awaited).await {
            Fate::Applied(outcome) => outcome.map_err(ProposeError::Refused),
            Fate::Missing => Err(ProposeError::Refused(refusal)),
            Fate::Unknown => Err(ProposeError::OutcomeUnknown),
        }
    }

    /// Determines what happened to a command whose answer was lost. Once a leader answers reads, only that leader can
    /// still be proposing it.
    async fn fate(&self, command: &Command, awaited: &Awaited) -> Fate {
        let is_over = self.read_barrier().await.is_ok();
        if let Some(applied) = registered(&self.snapshot(), command) {
            return Fate::Applied(Ok(applied));
        }
        match awaited.fate() {
            // The next leader may still commit it. A repetition could then undo what others wrote in between.
            Fate::Missing if !is_over => Fate::Unknown,
            fate => fate,
        }
    }
}

/// Waits for the answer to a request for a read index, and asks again if that failed. Consensus repeats what is lost of a
/// request. A newer one would cover more writes, and so would never be answered by a server that always lags a little.
async fn caught_up<F>(ask: impl Fn() -> F) -> Result<(), ReadUnavailable>
where
    F: Future<Output = Result<u64, consensus::ReadError>>,
{
    let deadline = Instant::now() + READ_FOR;
    let mut reason = ReadUnavailable::NoLeader;
    while Instant::now() < deadline {
        match timeout_at(deadline, ask()).await {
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

fn patience(command: &Command) -> Duration {
    match command {
        Command::ChangeDraft(DraftChange::Restore { .. }) => RESTORE_FOR,
        _ => PROPOSE_FOR,
    }
}

/// What to report of a command's last attempt, which failed with `error`. If an earlier attempt may have taken effect,
/// the caller must not take the command for undone and propose it anew.
fn after(uncertain: bool, error: ProposeError) -> ProposeError {
    if uncertain { ProposeError::OutcomeUnknown } else { error }
}

/// Maximum size of a command without a client's job or keys. Servers split what they report themselves, as larger commands
/// would delay those behind them.
pub(crate) const COMMAND_BYTES_MAX: usize = 2 << 20;

/// Why a command of this size is refused at the cluster's feature level, if it is.
fn too_large(command: &Command, bytes: usize, feature_level: u32) -> Option<String> {
    let most = bytes_max(command);
    if bytes > most {
        return Some(format!("the command has {bytes} bytes, the limit is {most}; split it"));
    }
    let waits = bytes > COMMAND_BYTES_MAX && brings_job(command) && feature_level < features::LARGE_JOBS;
    waits.then(|| {
        format!(
            "the job has {bytes} bytes, and until every server runs the new release {COMMAND_BYTES_MAX} is the most: an \
             older server that comes to lead could not place it. Upgrade the other servers, or make the job smaller"
        )
    })
}

/// Whether the command adds a job, which any later leader has to place.
fn brings_job(command: &Command) -> bool {
    matches!(command, Command::RegisterJob { .. } | Command::DispatchJob { .. } | Command::LaunchPeriodic { .. })
}

fn bytes_max(command: &Command) -> usize {
    match command {
        // As large as the state.
        Command::RestoreCatalog { .. } => usize::MAX,
        Command::ChangeIfUnchanged { change, .. } => bytes_max(change),
        // They have a whole job or keys as a client has sent them, which may be a little shorter as JSON.
        Command::RegisterJob { .. }
        | Command::PlaceJob { .. }
        | Command::ApplyPlan { .. }
        | Command::DispatchJob { .. }
        | Command::LaunchPeriodic { .. }
        | Command::ChangeKeys(_) => REQUEST_BYTES_MAX + (512 << 10),
        _ => COMMAND_BYTES_MAX,
    }
}

fn missed_here(error: consensus::ProposeError) -> Missed {
    use consensus::ProposeError as Cause;
    match error {
        Cause::NotLeader { .. } => Missed::NotSent(ProposeError::NoLeader),
        Cause::Stalled => Missed::NotSent(ProposeError::DiskStalled),
        Cause::DiskFull => Missed::Final(ProposeError::DiskFull),
        Cause::Overloaded => Missed::Final(ProposeError::Overloaded),
        Cause::TooLarge { .. } => Missed::Final(ProposeError::TooLarge { reason: error.to_string() }),
        Cause::Stopped => Missed::Final(ProposeError::OutcomeUnknown),
        Cause::Dropped => Missed::Unknown,
    }
}

/// Interprets the status codes of the Propose call, see [`crate::rpc`].
fn missed_there(status: tonic::Status) -> Missed {
    match status.code() {
        Code::FailedPrecondition if status.metadata().contains_key(DISK_FULL) => Missed::Final(ProposeError::DiskFull),
        Code::FailedPrecondition => Missed::NotSent(ProposeError::NotTaken(status.message().to_owned())),
        Code::ResourceExhausted => Missed::Final(ProposeError::Overloaded),
        Code::OutOfRange => Missed::Final(ProposeError::TooLarge { reason: status.message().to_owned() }),
        _ if never_connected(&status) => Missed::NotSent(ProposeError::NoLeader),
        _ => Missed::Unknown,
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
pub(crate) fn shown_index(index: Index) -> u64 {
    index.0.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::evals;
    use model::{EvalTrigger, Job, KeyStep};

    #[test]
    fn a_large_job_waits_until_every_server_could_place_it() {
        let job = Job::named("web");
        let eval = evals::for_job(&job, EvalTrigger::JobRegister);
        let registration = Command::RegisterJob { job: Box::new(job), eval, enforce_index: None };
        let refusal = |bytes, level| too_large(&registration, bytes, level).unwrap_or_default();
        assert_eq!(refusal(COMMAND_BYTES_MAX, 7), "");
        assert!(refusal(COMMAND_BYTES_MAX + 1, 7).contains("Upgrade the other servers"));
        assert_eq!(refusal(COMMAND_BYTES_MAX + 1, 8), "");
        assert!(refusal(8 << 20, 8).contains("split it"));
        let keys = Command::ChangeKeys(Vec::<KeyStep>::new());
        assert_eq!(too_large(&keys, COMMAND_BYTES_MAX + 1, 7), None, "nobody has to place keys");
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_always_lags_by_seconds_can_be_read() {
        // Every request has to wait until all is applied that was committed before.
        let lags = || async {
            tokio::time::sleep(READ_FOR / 2).await;
            Ok(7)
        };
        assert!(caught_up(lags).await.is_ok());
    }

    #[test]
    fn a_full_disk_of_the_leader_is_reported_by_every_server() {
        let status = tonic::Status::failed_precondition(consensus::ProposeError::Stalled.to_string());
        let Missed::NotSent(error) = missed_there(status) else { panic!("it can be sent again") };
        assert!(error.to_string().contains("disk is full"), "{error}");
        let status = crate::rpc::status_of_propose(consensus::ProposeError::DiskFull);
        assert!(matches!(missed_there(status), Missed::Final(ProposeError::DiskFull)));
    }
}
