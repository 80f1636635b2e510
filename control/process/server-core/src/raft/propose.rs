//! Writes: proposes a command in the local log or forwards it to the leader, and retries until its outcome is known.
//!
//! A retry must never apply a command twice. So after a lost response, the server first checks whether it has applied
//! the command itself (`pending_proposals`), and the leader rejects one that it is still proposing (`proposal_dedup`).

use super::pending_proposals::{PendingProposal, ProposalStatus};
use super::replica::RETRY_DELAY;
use super::{ProposeError, Replica};
use crate::{clock, housekeeping};
use catalog::Catalog;
use cluster_state::{Applied, Command, Envelope, Refusal, RestoreStep, features};
use futures::future::BoxFuture;
use model::{Index, ServerId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};
use wire::outcome::ApplyOutcome;
use wire::pb;

/// Time limit for all attempts to propose a command. An election takes about a second.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for restoring a snapshot, which replaces the whole state.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);
/// How much of that time remains, if the leader does not respond, to find out the command's outcome.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a response from a leader that has been replaced.
const OLD_LEADER_GRACE: Duration = Duration::from_millis(300);
/// How long a leader whose disk is full may take to transfer leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait until an acknowledged write is applied on this server.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of a command without a client's job or keys. Servers split what they report themselves, as larger
/// commands would delay those behind them.
pub const COMMAND_BYTES_MAX: usize = 2 << 20;
/// Upper bound for the configurable size of an HTTP request. Each request becomes a log entry, of which a follower with
/// a stalled disk holds 32 in memory.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Plans a job while its registration is being proposed, so that both share one log entry.
#[tonic::async_trait]
pub trait RegistrationPlanner: Send + Sync {
    /// `None` if the registration should be proposed without a plan.
    async fn plan_registration(self: Arc<Self>, registration: &Envelope) -> Option<PlannedRegistration>;
}

/// The command to propose in place of a job's registration.
pub struct PlannedRegistration {
    pub envelope: Vec<u8>,
    /// Called with the outcome, or with `None` if that is unknown.
    pub on_outcome: Box<dyn FnOnce(Option<ApplyOutcome>) + Send>,
}

/// Why an attempt to propose ended without a response.
enum AttemptError {
    /// The command is certainly not in the log. Contains the error if there is no time for another attempt.
    NotSent(ProposeError),
    /// The command may be in the log. Once a leader serves reads, the command can no longer get there, or that leader
    /// has it and rejects a duplicate.
    Unknown,
    /// The command may be in the log, or still get there: the leader has it, and has not responded in time.
    TimedOut,
    Final(ProposeError),
}

impl Replica {
    /// Proposes a command through the leader and waits for the result of applying it.
    ///
    /// If the leader's queue is full, a client's command fails at once with [`ProposeError::Overloaded`]. The server's
    /// own housekeeping waits for room, but only for the usual time limit: a decision that is any older has to be made
    /// again from the newest state.
    #[inline(never)]
    pub fn propose(&self, command: Command) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        // Boxed, or each calling crate would compile the retries and the gRPC client again.
        Box::pin(self.propose_with_retries(command))
    }

    async fn propose_with_retries(&self, command: Command) -> Result<Applied, ProposeError> {
        let command = command.attributed_to(super::current_author());
        let feature_level = command.feature_level();
        self.require_feature_level(feature_level).await?;

        // Every attempt sends the same bytes, by which this server and the leader recognize the command.
        let pending = self.pending.register(clock::now());
        let envelope = Envelope { proposed_at: pending.proposed_at, feature_level, command };
        let bytes = Arc::new(wire::command::encode(&envelope));
        check_size(&envelope.command, bytes.len())?;
        pending.set_encoding(&bytes);

        let time_limit = propose_timeout(&envelope.command);
        let waits_for_room_until = Instant::now() + time_limit;
        let mut deadline = waits_for_room_until;
        // Whether an earlier attempt may have taken effect.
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

            // Decide whether to try again, and what to report if there is no time left for that.
            let last_error = match failure {
                AttemptError::Final(ProposeError::Overloaded)
                    if housekeeping::is_current() && Instant::now() < waits_for_room_until =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                    // A command that finds room late still gets the whole time to be committed.
                    deadline = Instant::now() + time_limit;
                    continue;
                }
                AttemptError::Final(error) => return Err(final_error(uncertain, error)),
                // Servers that have no disk space even for an election stay without a leader.
                AttemptError::NotSent(_) if self.raft.disk_full_for() > TRANSFER_TIMEOUT => {
                    return Err(final_error(uncertain, ProposeError::DiskFullWithoutLeader));
                }
                AttemptError::NotSent(error) => error,
                // The command may be in the log, so find out what became of it before sending it again.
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
                return Err(final_error(uncertain, last_error));
            }
            // If the leader that was asked is still leading, retry only after a delay.
            let _ = tokio::time::timeout(RETRY_DELAY, self.when_other_leader(tried_leader)).await;
        }
    }

    /// Call this before a submitted job is parsed, so that refusing it in an overload costs little.
    pub fn admit_submission(&self) -> Result<SemaphorePermit<'_>, ProposeError> {
        self.submissions.try_acquire().map_err(|_| ProposeError::Overloaded)
    }

    /// Proposes a command that another server has forwarded. The status codes tell the sender whether it may retry.
    pub async fn propose_forwarded(&self, sender: ServerId, bytes: Vec<u8>) -> Result<pb::ProposeReply, Status> {
        // An invalid command must not get into the replicated log, because every server would halt on it.
        let envelope = wire::command::decode(&bytes).map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.check_feature_level(envelope.feature_level)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        check_size(&envelope.command, bytes.len()).map_err(|error| Status::out_of_range(error.to_string()))?;
        let Some(in_flight) = self.dedup.begin(envelope.proposed_at, &bytes) else {
            return Err(Status::aborted("duplicate command: the outcome of the first attempt is not known yet"));
        };
        // The sender responds to its client once it has applied the command itself.
        self.raft.report_waiting(sender.0);
        let proposed = self.propose_local(&envelope, bytes).await;
        in_flight.finish();
        let (index, outcome) = proposed.map_err(status_of_propose)?;
        Ok(pb::ProposeReply { index, outcome })
    }

    /// Proposes a command, given with its encoding, in this server's own log. Only the leader's log accepts it. A job
    /// is registered together with its first plan, if that can be made immediately.
    async fn propose_local(
        &self,
        envelope: &Envelope,
        bytes: Vec<u8>,
    ) -> Result<(u64, Vec<u8>), consensus::ProposeError> {
        self.timings().count("nomad.raft.apply");
        let is_registration = matches!(envelope.command.split_author().1, Command::RegisterJob { .. });
        let _permit = if is_registration {
            Some(self.registrations.try_acquire().map_err(|_| consensus::ProposeError::Overloaded)?)
        } else {
            None
        };
        if is_registration
            && let Some(planner) = self.registration_planner()
            && let Some(PlannedRegistration { envelope, on_outcome }) = planner.plan_registration(envelope).await
        {
            let proposed = self.raft.propose(envelope);
            // Spawned, because the caller may stop waiting, and the capacity stays reserved until the outcome is known.
            let finished = tokio::spawn(async move {
                let committed = proposed.await;
                let response = committed.as_ref().ok().map(|committed| wire::outcome::decode(&committed.response));
                on_outcome(response.and_then(Result::ok));
                committed
            });
            let committed = finished.await.unwrap_or(Err(consensus::ProposeError::Dropped))?;
            return Ok((committed.index, committed.response));
        }
        let started_at = std::time::Instant::now();
        let committed = self.raft.propose(bytes).await?;
        self.timings().measure("nomad.raft.commitTime", started_at);
        Ok((committed.index, committed.response))
    }

    /// Fails unless every server supports the level. A cluster that is new or of an old release, or a server that is still
    /// replaying its log, is below the baseline only for a moment, so that is waited for.
    async fn require_feature_level(&self, needed: u32) -> Result<(), ProposeError> {
        if self.catalog.borrow().feature_level() < needed.min(features::BASELINE) {
            let has_risen = tokio::time::timeout(PROPOSE_TIMEOUT, self.when_initialized()).await.is_ok();
            let is_starting = self.leader().is_none() || self.catalog.borrow().feature_level() == features::INITIAL;
            if !has_risen && is_starting {
                return Err(ProposeError::NoLeader);
            }
        }
        self.check_feature_level(needed)
    }

    fn check_feature_level(&self, needed: u32) -> Result<(), ProposeError> {
        let cluster = self.catalog.borrow().feature_level();
        if needed <= cluster { Ok(()) } else { Err(ProposeError::FeatureLevel { cluster, needed }) }
    }

    /// Waits until a command's effect is visible on this server, because a follower lags behind the leader.
    async fn wait_until_applied(&self, index: Index) {
        let mut catalog = self.catalog.clone();
        let applied = catalog.wait_for(|catalog| catalog.index() >= index);
        if tokio::time::timeout(APPLY_TIMEOUT, applied).await.is_err() {
            tracing::debug!(index = index.0, "timed out waiting for an acknowledged write to be applied locally");
        }
    }

    async fn try_propose(
        &self,
        envelope: &Envelope,
        bytes: &[u8],
        deadline: Instant,
    ) -> Result<wire::outcome::ApplyOutcome, AttemptError> {
        let leader = self.leader();
        if super::leader_term::has_ended(&self.status.borrow()) {
            return Err(AttemptError::Final(ProposeError::NoLeader));
        }
        let response = match leader {
            Some(id) if id == self.id => {
                // Without other servers to take over, a command waits for the disk for as long as that hangs.
                let proposed = timeout_at(deadline, self.propose_local(envelope, bytes.to_vec())).await;
                let proposed = proposed.map_err(|_| AttemptError::TimedOut)?;
                let (_index, response) = proposed.map_err(local_attempt_error)?;
                response
            }
            Some(id) => self.forward(id, bytes, deadline).await?,
            None => return Err(AttemptError::NotSent(ProposeError::NoLeader)),
        };
        wire::outcome::decode(&response)
            .map_err(|error| AttemptError::Final(ProposeError::InvalidResponse(error.to_string())))
    }

    fn forward<'a>(
        &'a self,
        leader: ServerId,
        bytes: &'a [u8],
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Vec<u8>, AttemptError>> {
        Box::pin(async move {
            let address = self.peers.address(leader);
            let mut client = self.peers.client(leader).ok_or(AttemptError::NotSent(ProposeError::NoLeader))?;
            let mut request = tonic::Request::new(pb::ProposeRequest { envelope: bytes.to_vec() });
            // The last attempt may begin right before the deadline, and gets time for a response, too.
            let time_left = deadline.saturating_duration_since(Instant::now()).max(2 * RESOLVE_TIMEOUT);
            request.set_timeout(time_left);
            tokio::select! {
                response = client.propose(request) => response.map(|reply| reply.into_inner().outcome).map_err(forwarded_attempt_error),
                () = self.when_replaced(leader) => Err(AttemptError::Unknown),
                () = self.peers.when_moved(leader, address) => Err(AttemptError::Unknown),
                () = tokio::time::sleep(time_left - RESOLVE_TIMEOUT) => Err(AttemptError::TimedOut),
            }
        })
    }

    /// Resolves shortly after another server has taken over leadership. The old leader has responded by then if it
    /// still runs; if it is stopped or cut off, waiting any longer is pointless.
    async fn when_replaced(&self, leader: ServerId) {
        self.when_other_leader(Some(leader)).await;
        tokio::time::sleep(OLD_LEADER_GRACE).await;
    }

    /// Resolves when there is a leader other than `known`.
    async fn when_other_leader(&self, known: Option<ServerId>) {
        let mut status = self.status.clone();
        let is_other =
            |status: &consensus::Status| status.leader.is_some_and(|id| id != 0 && Some(ServerId(id)) != known);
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

    /// Determines what happened to a command whose response was lost. Once a leader serves reads, only that leader can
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

/// Whether a job was registered by this command. The leader may have replaced it by one that includes the job's first
/// plan, but has the same evaluation.
fn registered(catalog: &Catalog, command: &Command) -> Option<Applied> {
    let Command::RegisterJob { eval, .. } = command.split_author().1 else { return None };
    let index = catalog.evals().get(eval.id)?.created_at_index;
    Some(Applied { index, ..Applied::default() })
}

fn propose_timeout(command: &Command) -> Duration {
    match command {
        Command::ChunkedRestore(RestoreStep::Commit { .. }) => RESTORE_TIMEOUT,
        _ => PROPOSE_TIMEOUT,
    }
}

/// What to report of a command's last attempt, which failed with `error`. If an earlier attempt may have taken effect,
/// the caller must not assume that the command failed and propose it again.
fn final_error(uncertain: bool, error: ProposeError) -> ProposeError {
    if uncertain { ProposeError::OutcomeUnknown } else { error }
}

/// Every server has the same limits, whatever request size it accepts itself, because the leader gets the commands of
/// all.
fn check_size(command: &Command, bytes: usize) -> Result<(), ProposeError> {
    let limit = bytes_max(command);
    if bytes > limit {
        let reason = format!("command of {bytes} bytes exceeds the limit of {limit}; split it");
        return Err(ProposeError::TooLarge { reason });
    }
    Ok(())
}

fn bytes_max(command: &Command) -> usize {
    match command {
        // As large as the state.
        Command::RestoreCatalog { .. } => usize::MAX,
        Command::CheckAndSet { change, .. } | Command::Attributed { change, .. } => bytes_max(change),
        // They have a whole job or keys as a client has sent them, which may be a little shorter as JSON.
        Command::RegisterJob { .. }
        | Command::PlaceJob { .. }
        | Command::ApplyPlan { .. }
        | Command::DispatchJob { .. }
        | Command::Adopt { .. }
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

/// Interprets the status codes of [`status_of_propose`].
fn forwarded_attempt_error(status: Status) -> AttemptError {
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

fn never_connected(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Metadata that marks a rejection as final until disk space is freed.
const DISK_FULL: &str = "meshctl-disk-full";

/// Maps errors to status codes, by which the server that forwarded the command tells them apart.
fn status_of_propose(error: consensus::ProposeError) -> Status {
    use consensus::ProposeError as Cause;
    let text = error.to_string();
    match error {
        Cause::NotLeader { .. } | Cause::Stalled => Status::failed_precondition(text),
        Cause::DiskFull => {
            let mut status = Status::failed_precondition(text);
            status.metadata_mut().insert(DISK_FULL, tonic::metadata::MetadataValue::from_static("true"));
            status
        }
        Cause::Overloaded => Status::resource_exhausted(text),
        Cause::TooLarge { .. } => Status::out_of_range(text),
        Cause::Dropped => Status::aborted(text),
        Cause::Stopped => Status::unavailable(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::evals;
    use cluster_state::EvalTrigger;
    use model::Job;

    #[test]
    fn jobs_and_keys_may_exceed_the_size_limit_of_other_commands() {
        let job = Job::named("web");
        let eval = evals::for_job(&job, EvalTrigger::JobRegister);
        let registration = Command::RegisterJob { job: Box::new(job), eval, enforce_index: None };
        assert!(check_size(&registration, COMMAND_BYTES_MAX + 1).is_ok());
        assert!(check_size(&registration, 8 << 20).unwrap_err().to_string().contains("split it"));
        assert!(check_size(&Command::Transaction(Vec::new()), COMMAND_BYTES_MAX + 1).is_ok());
        assert!(check_size(&Command::UpsertEvals(Vec::new()), COMMAND_BYTES_MAX + 1).is_err());
    }

    #[test]
    fn a_full_disk_of_the_leader_is_reported_by_every_server() {
        let status = Status::failed_precondition(consensus::ProposeError::Stalled.to_string());
        let AttemptError::NotSent(error) = forwarded_attempt_error(status) else { panic!("it can be sent again") };
        assert!(error.to_string().contains("disk is full"), "{error}");
        let status = status_of_propose(consensus::ProposeError::DiskFull);
        assert!(matches!(forwarded_attempt_error(status), AttemptError::Final(ProposeError::DiskFull)));
    }
}
