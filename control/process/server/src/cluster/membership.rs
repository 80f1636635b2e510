//! Server membership: removing a server, transferring leadership, and notifying a removed server that it was removed.
//!
//! The catalog's list of servers is the desired state, and the leader adjusts Raft's membership to
//! it (`leader::raft_membership`). So a removal is a command, which a later leader completes if necessary.

use cluster_state::{Command, FEATURE_LEVEL, Refusal, ServerRecord};
use consensus::{ChangeError, MembershipChange, PeerState, Role};
use futures::future::BoxFuture;
use futures::future::join_all;
use http_util::HttpError;
use model::{Index, ServerId};
use parking_lot::Mutex;
use server_core::auth::Pki;
use server_core::clock::WallClock;
use server_core::data_dir::{DataDir, ServerFile};
use server_core::raft::peers::{PeerClient, unknown_address};
use server_core::raft::{ProposeError, ReadUnavailable, Replica};
use std::collections::BTreeSet;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};
use wire::pb;

const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Raft gives up a leadership transfer after an election timeout of at most a second.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1200);
const TRANSFER_ATTEMPTS: usize = 3;
/// How often a server without a leader asks others whether it is still a member.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How recently a server must have had a leader to count as one that ran when it was removed. Such a server learns of
/// its removal within seconds. One that was cut off is removed by autopilot, which waits ten minutes by default.
const ACTIVE_WITHIN: Duration = Duration::from_secs(60);

/// The message for a removed server, which also prints it. Servers of other releases compare the
/// text with their own, so it must never change.
const REMOVED: &str = "this server was removed from the cluster; to bring the machine back, empty its data directory \
                       and join with a token from `meshctl token create -role server`";

/// This server's view of the other servers, and the operations that change their set.
pub struct Membership {
    pub(super) replica: Arc<Replica>,
    pub(super) clock: Arc<WallClock>,
    pub(super) data_dir: DataDir,
    pub(super) name: String,
    pub(super) rpc_address: SocketAddr,
    pki: Arc<Pki>,
    retry_join: Vec<String>,
    /// Set from the start after a recovery until the lost servers are removed from the membership. Should any of them
    /// be alive after all, its calls are rejected meanwhile.
    is_recovering: AtomicBool,
    /// Autopilot's newest assessment, while this server leads.
    health: Mutex<Vec<pb::ServerHealth>>,
}

#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    #[error("this server is not the leader")]
    NotLeader,
    #[error("server {0} not found; see `meshctl operator raft list-peers`")]
    Unknown(ServerId),
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Unavailable(String),
}

impl From<ReadUnavailable> for MembershipError {
    fn from(error: ReadUnavailable) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl From<consensus::ReadError> for MembershipError {
    fn from(error: consensus::ReadError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl From<MembershipError> for Status {
    fn from(error: MembershipError) -> Self {
        let text = error.to_string();
        match error {
            MembershipError::NotLeader => Status::failed_precondition(text),
            MembershipError::Unknown(_) => Status::not_found(text),
            MembershipError::Refused(_) => Status::invalid_argument(text),
            MembershipError::Unavailable(_) => Status::unavailable(text),
        }
    }
}

impl From<MembershipError> for HttpError {
    fn from(error: MembershipError) -> Self {
        let text = error.to_string();
        match error {
            MembershipError::Unknown(_) => Self::not_found(text),
            MembershipError::Refused(_) => Self::bad_request(text),
            MembershipError::NotLeader | MembershipError::Unavailable(_) => Self::internal(text),
        }
    }
}

impl Membership {
    pub(crate) fn new(
        replica: Arc<Replica>,
        pki: Arc<Pki>,
        clock: Arc<WallClock>,
        data_dir: DataDir,
        server: &ServerFile,
        retry_join: Vec<String>,
    ) -> Self {
        Self {
            replica,
            clock,
            name: server.name.clone(),
            rpc_address: server.rpc_advertise,
            pki,
            retry_join,
            is_recovering: AtomicBool::new(data_dir.was_recovered()),
            data_dir,
            health: Mutex::default(),
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn rpc_address(&self) -> SocketAddr {
        self.rpc_address
    }

    pub(crate) fn is_recovering(&self) -> bool {
        self.is_recovering.load(Ordering::Acquire)
    }

    pub(crate) fn finish_recovery(&self) {
        self.is_recovering.store(false, Ordering::Release);
    }

    pub(crate) fn set_health(&self, health: Vec<pb::ServerHealth>) {
        *self.health.lock() = health;
    }

    /// Removes a server through the leader, and returns once it is no longer a Raft member. If the
    /// leader itself is removed, it transfers leadership first.
    pub fn remove_server(&self, id: ServerId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            self.at_leader(
                || self.remove_server_local(id),
                |mut client| async move {
                    let request = with_timeout(pb::RemoveServerRequest { id: id.0 });
                    client.remove_server(request).await.map(drop)
                },
            )
            .await
            .map_err(|error| match error {
                // The error of a remote leader arrives without the id.
                MembershipError::Unknown(_) => MembershipError::Unknown(id),
                error => error,
            })
        })
    }

    /// Transfers leadership to `to`, or to the voter with the most complete log.
    pub fn transfer_leadership(&self, to: Option<ServerId>) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let led_before = self.replica.leader();
            let outcome = self.at_leader(
                || self.transfer_leadership_local(to),
                |mut client| async move {
                    let request = with_timeout(pb::TransferLeadershipRequest { to: to.map(|id| id.0) });
                    client.transfer_leadership(request).await.map(drop)
                },
            );
            match outcome.await {
                // The server has won an election between two attempts, so the second one finds it leading already.
                Err(MembershipError::Refused(_)) if to.is_some() && to != led_before && to == self.replica.leader() => {
                    Ok(())
                }
                outcome => outcome,
            }
        })
    }

    /// Like [`Membership::remove_server`], on the leader.
    pub(crate) async fn remove_server_local(&self, id: ServerId) -> Result<(), MembershipError> {
        self.deregister_server(id).await?;
        let mut status = self.replica.status().clone();
        let gone = status.wait_for(|status| !status.voters.contains(&id.0) && !status.learners.contains(&id.0));
        match timeout(CALL_TIMEOUT / 2, gone).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(MembershipError::Unavailable(format!(
                "timed out waiting for server {id} to leave Raft; see `meshctl operator raft list-peers`"
            ))),
        }
    }

    /// Removes a server from the catalog's list. The leader then removes it from Raft, too.
    pub(crate) async fn deregister_server(&self, id: ServerId) -> Result<(), MembershipError> {
        self.require_leader()?;
        self.replica.read_barrier().await?;
        self.replica.snapshot().cluster().server(id).ok_or(MembershipError::Unknown(id))?;

        // A leader does not remove itself. `NotLeader` makes the caller repeat the request at the new leader.
        if id == self.replica.id() {
            self.transfer_leadership_local(None).await?;
            return Err(MembershipError::NotLeader);
        }

        // Ask Raft first, so that the catalog does not drop a server that Raft would refuse to remove.
        self.check_removal(id).await?;
        match self.replica.propose(Command::RemoveServer { id }).await {
            Ok(_) | Err(ProposeError::Refused(Refusal::ServerUnknown { .. })) => {}
            Err(ProposeError::Refused(refusal)) => return Err(MembershipError::Refused(refusal.to_string())),
            Err(error) => return Err(MembershipError::Unavailable(error.to_string())),
        }
        tracing::info!(server = id.0, "server removed");
        Ok(())
    }

    /// Like [`Membership::transfer_leadership`], on the leader. If another server than the wanted one wins the election,
    /// the caller has to ask that one.
    pub(crate) async fn transfer_leadership_local(&self, wanted: Option<ServerId>) -> Result<(), MembershipError> {
        self.require_leader()?;
        let server = self.replica.id().0;
        let to = successor(&self.replica.raft_peers().await?, self.replica.id(), wanted)?;

        let mut status = self.replica.status().clone();
        for _ in 0..TRANSFER_ATTEMPTS {
            self.replica.raft().transfer_leader(to);
            let moved = status.wait_for(|status| status.role != Role::Leader && status.leader.is_some());
            let Ok(Ok(status)) = timeout(TRANSFER_TIMEOUT, moved).await else { continue };
            if wanted.is_some() && status.leader != Some(to) {
                tracing::warn!(server, to, leader = status.leader, "another server has won the election; asking it");
                return Err(MembershipError::NotLeader);
            }
            tracing::info!(server, to, leader = status.leader, "leadership transferred");
            return Ok(());
        }
        Err(MembershipError::Unavailable(format!("timed out transferring leadership to server {to}")))
    }

    /// Transfers leadership before this server stops, so that the others need not wait for an election timeout.
    pub(crate) async fn step_down(&self) {
        let others = self.replica.status().borrow().voters.iter().any(|voter| *voter != self.replica.id().0);
        if !self.replica.is_leader() || !others {
            return;
        }
        if let Err(error) = self.transfer_leadership_local(None).await {
            tracing::warn!(%error, "failed to transfer leadership; the other servers will elect a leader");
        }
    }

    /// Rejects a caller that was removed from the cluster. An unknown caller may have joined just now, so this first
    /// catches up with the newest committed state.
    pub(crate) async fn check_server(&self, id: ServerId) -> Result<(), Status> {
        if self.is_recovering() {
            return Err(Status::unavailable("this server is recovering from the loss of its peers"));
        }

        if self.is_member(id) || self.may_have_just_joined(id) {
            return Ok(());
        }
        self.replica.read_barrier().await?;
        if self.is_member(id) {
            Ok(())
        } else {
            tracing::warn!(server = id.0, "rejected a call from a removed server");
            Err(Status::permission_denied(REMOVED))
        }
    }

    /// Whether a server is listed or still a Raft member. A server takes part in the decision on
    /// its own removal, so it belongs until that is complete.
    fn is_member(&self, id: ServerId) -> bool {
        if self.is_in_raft(id) {
            return true;
        }

        // A server that has not received the cluster's state yet cannot tell who is a member, so it accepts every
        // server.
        let catalog = self.replica.catalog().borrow();
        catalog.cluster().bootstrap_record().is_none()
            || catalog.cluster().server(id).is_some()
            || catalog.cluster().servers().next().is_none()
    }

    /// Whether an unknown caller may have joined after the last entry that this server has applied.
    /// This server may depend on exactly that caller to catch up, if nobody else can lead. Calls from
    /// non-members do no harm to Raft.
    fn may_have_just_joined(&self, id: ServerId) -> bool {
        !self.replica.is_leader() && is_listed_after(id, self.replica.catalog().borrow().index())
    }

    /// This server's hello: its version, feature level, CAs and known addresses.
    pub(crate) fn hello(&self) -> pb::ServerHello {
        let credentials = self.pki.credentials().current();
        pb::ServerHello {
            id: self.replica.id().0,
            version: model::VERSION.to_owned(),
            feature_level: FEATURE_LEVEL,
            applied: self.replica.raft().status().applied,
            authorities: credentials.ca_digests().into_iter().map(Vec::from).collect(),
            is_of_first_authority: credentials.is_issued_by_active_ca(),
            validity_seconds: self.pki.certificate_validity().as_secs(),
            health: self.local_health(),
            addresses: self.replica.peers().addresses(),
            // A clock with an unconfirmed jump is sent as 0, so that it confirms no other server's jump.
            clock: Some(self.clock.read()).filter(|time| !time.ahead.is_unconfirmed()).map_or(0, |time| time.now.0),
        }
    }

    /// The hello of any server, including this one; `None` if it does not respond.
    pub async fn hello_of_any(&self, id: ServerId) -> Option<pb::ServerHello> {
        if id == self.replica.id() { Some(self.hello()) } else { self.hello_of(id).await }
    }

    /// Another server's hello; `None` if it does not respond.
    pub fn hello_of(&self, id: ServerId) -> BoxFuture<'_, Option<pb::ServerHello>> {
        Box::pin(async move { self.exchange_hello(self.replica.peers().client(id)).await.ok() })
    }

    async fn exchange_hello(&self, client: Option<PeerClient>) -> Result<pb::ServerHello, Status> {
        let mut client = client.ok_or_else(unknown_address)?;
        let timed_out = |_| Status::deadline_exceeded("timed out");
        let hello = timeout(HELLO_TIMEOUT, client.hello(self.hello())).await.map_err(timed_out)??.into_inner();
        self.replica.peers().on_hello(ServerId(hello.id), &hello);
        Ok(hello)
    }

    /// Health of the servers as the leader sees them; empty while there is no leader.
    pub async fn health_of_servers(&self) -> Vec<pb::ServerHealth> {
        match self.replica.leader().filter(|id| *id != self.replica.id()) {
            Some(leader) => self.hello_of(leader).await.unwrap_or_default().health,
            None => self.local_health(),
        }
    }

    fn local_health(&self) -> Vec<pb::ServerHealth> {
        if self.replica.is_leader() { self.health.lock().clone() } else { Vec::new() }
    }

    fn require_leader(&self) -> Result<(), MembershipError> {
        if self.replica.is_leader() { Ok(()) } else { Err(MembershipError::NotLeader) }
    }

    async fn check_removal(&self, id: ServerId) -> Result<(), MembershipError> {
        let deadline = Instant::now() + CALL_TIMEOUT / 2;
        loop {
            match self.replica.raft().may_change(vec![MembershipChange::Remove(id.0)]).await {
                Ok(()) => return Ok(()),
                Err(ChangeError::Busy) if Instant::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
                Err(ChangeError::NotLeader { .. }) => return Err(MembershipError::NotLeader),
                Err(ChangeError::Refused { reason }) if self.is_in_raft(id) => {
                    return Err(MembershipError::Refused(format!("failed to remove server {id}: {reason}")));
                }
                // The server joined but never became a Raft member.
                Err(ChangeError::Refused { .. }) => return Ok(()),
                Err(error) => return Err(MembershipError::Unavailable(error.to_string())),
            }
        }
    }

    /// Updates this server's address in the catalog, if it was started at another one.
    async fn update_address(&self, listed: ServerRecord) {
        let old = listed.rpc_address;
        let new = self.rpc_address;
        if old == new {
            return;
        }
        let command = Command::UpsertServer(ServerRecord { rpc_address: new, ..listed });
        // If the leader is lost meanwhile, the other servers have to be asked for their addresses.
        let is_recorded = matches!(timeout(CHECK_INTERVAL, self.replica.propose(command)).await, Ok(Ok(_)));
        tracing::info!(%old, %new, is_recorded, "the server's address has changed");
    }

    fn is_in_raft(&self, id: ServerId) -> bool {
        let status = self.replica.status().borrow();
        status.voters.contains(&id.0) || status.learners.contains(&id.0)
    }

    /// Runs `local` if this server is the leader, otherwise `remote` with a client for the leader. Retries while
    /// leadership changes.
    async fn at_leader<H, T>(
        &self,
        local: impl Fn() -> H,
        remote: impl Fn(PeerClient) -> T,
    ) -> Result<(), MembershipError>
    where
        H: Future<Output = Result<(), MembershipError>>,
        T: Future<Output = Result<(), Status>>,
    {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        loop {
            let outcome = match self.replica.leader() {
                Some(id) if id == self.replica.id() => local().await,
                Some(id) => match self.replica.peers().client(id) {
                    Some(client) => remote(client).await.map_err(from_status),
                    None => Err(MembershipError::NotLeader),
                },
                None => Err(MembershipError::NotLeader),
            };
            match outcome {
                Err(MembershipError::NotLeader) if Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(MembershipError::NotLeader) => {
                    return Err(MembershipError::Unavailable(ProposeError::NoLeader.to_string()));
                }
                outcome => return outcome,
            }
        }
    }
}

/// Resolves when other servers say that this one was removed. It asks them whenever it has no leader, or is no longer
/// in the catalog.
pub(crate) async fn watch_for_removal(membership: Arc<Membership>, removed: watch::Sender<Option<String>>) {
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut has_warned = false;
    let mut had_leader_at = None;
    let mut status = membership.replica.status().clone();
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            // A server that was removed before it started never has a leader.
            Ok(_) = status.wait_for(|status| status.leader.is_some()), if had_leader_at.is_none() => {
                had_leader_at = Some(Instant::now());
                continue;
            }
        }
        if membership.replica.leader().is_some() {
            had_leader_at = Some(Instant::now());
        }

        // A listed server with a leader is a member, and only has to keep its address up to date.
        let listed = membership.replica.catalog().borrow().cluster().server(membership.replica.id()).cloned();
        if let (Some(_), Some(listed)) = (membership.replica.leader(), listed) {
            membership.update_address(listed).await;
            continue;
        }

        // Ask the other servers. Only the known ones have a vote; those found by `retry_join` can only cause a warning.
        let (removed_by, unknown_servers) = tokio::join!(poll_known(&membership), poll_retry_join(&membership));
        if removed_by.removed + unknown_servers > 0 && !removed_by.is_majority() && !has_warned {
            has_warned = true;
            let RemovalVotes { removed: some, total: of } = removed_by;
            tracing::warn!(
                some,
                of,
                unknown_servers,
                "some peers, but not a majority, report that this server was removed; waiting for a leader. If it \
                 was removed, empty its data directory and join again"
            );
        }

        if removed_by.is_majority() {
            tracing::error!(server = membership.replica.id().0, "{REMOVED}");
            if let Err(error) = membership.data_dir.mark_removed(was_active(Instant::now(), had_leader_at)) {
                tracing::warn!(%error, "failed to record the removal in the data directory");
            }
            removed.send_replace(Some(REMOVED.to_owned()));
            return;
        }
    }
}

/// Whether only a later entry lists the server. Its id is the index at which its token was used, which comes first.
fn is_listed_after(id: ServerId, applied: Index) -> bool {
    id.0 >= applied.0
}

fn was_active(now: Instant, had_leader_at: Option<Instant>) -> bool {
    had_leader_at.is_some_and(|had_leader_at| now - had_leader_at < ACTIVE_WITHIN)
}

/// How many of the other voters report that this server was removed.
#[derive(Clone, Copy)]
struct RemovalVotes {
    removed: usize,
    total: usize,
}

impl RemovalVotes {
    /// Whether more than half of them say so. A single server is not trusted, because it may have
    /// been recovered into a cluster of its own while it was cut off.
    fn is_majority(self) -> bool {
        self.removed > self.total / 2
    }
}

/// Exchanges addresses with the known servers, which may have moved, too, or joined while this one
/// was offline. Returns how many of the other voters say that this server was removed.
async fn poll_known(membership: &Membership) -> RemovalVotes {
    let voters: BTreeSet<ServerId> =
        membership.replica.status().borrow().voters.iter().copied().map(ServerId).collect();
    let mut others = membership.replica.peers().known();
    others.extend(&voters);
    others.remove(&membership.replica.id());
    let responses = join_all(others.iter().map(|id| poll(membership, membership.replica.peers().client(*id)))).await;

    // Some of the others may have become voters only while this server was offline; they do not count.
    let mut votes = RemovalVotes { removed: 0, total: 0 };
    for (id, is_removal) in others.iter().zip(responses) {
        if voters.is_empty() || voters.contains(id) {
            votes.total += 1;
            votes.removed += usize::from(is_removal);
        }
    }
    votes
}

/// Contacts the addresses from the configuration, in case all other servers have moved and none is
/// where the state says. Returns how many of those reached say that this server was removed.
async fn poll_retry_join(membership: &Membership) -> usize {
    let responses = join_all(membership.retry_join.iter().map(async |name| {
        let found = cloud::resolve(name).await.unwrap_or_default();
        join_all(found.into_iter().map(|address| poll(membership, membership.replica.peers().client_at(address)))).await
    }));
    responses.await.into_iter().flatten().filter(|removed| *removed).count()
}

/// Exchanges hellos with a server, and then at those addresses it reports for other servers that are new to this one.
/// Returns whether the first server says that this one was removed.
async fn poll(membership: &Membership, client: Option<PeerClient>) -> bool {
    match membership.exchange_hello(client).await {
        Ok(hello) => {
            let addresses = membership.replica.peers().addresses_to_probe(&hello.addresses);
            join_all(
                addresses
                    .into_iter()
                    .map(|address| membership.exchange_hello(membership.replica.peers().client_at(address))),
            )
            .await;
            false
        }
        Err(status) => is_removal(&status),
    }
}

fn is_removal(status: &Status) -> bool {
    status.code() == Code::PermissionDenied && status.message() == REMOVED
}

fn successor(peers: &[PeerState], own: ServerId, wanted: Option<ServerId>) -> Result<u64, MembershipError> {
    let mut others = peers.iter().filter(|peer| peer.is_voter && peer.id != own.0);
    let refusal = match wanted {
        Some(id) if id == own => format!("server {id} is already the leader"),
        Some(id) => match others.find(|peer| peer.id == id.0) {
            Some(peer) if peer.is_active => return Ok(id.0),
            Some(_) => format!("cannot transfer leadership to server {id}: it is unreachable"),
            None => {
                format!("cannot transfer leadership: no voter has the id {id}; see `meshctl operator raft list-peers`")
            }
        },
        None => match others.filter(|peer| peer.is_active).max_by_key(|peer| peer.matched) {
            Some(peer) => return Ok(peer.id),
            None => "cannot transfer leadership: no other voter is reachable".to_owned(),
        },
    };
    Err(MembershipError::Refused(refusal))
}

fn with_timeout<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

fn from_status(status: Status) -> MembershipError {
    let text = status.message().to_owned();
    match status.code() {
        Code::FailedPrecondition => MembershipError::NotLeader,
        Code::NotFound => MembershipError::Unknown(ServerId(0)),
        Code::InvalidArgument | Code::PermissionDenied => MembershipError::Refused(text),
        _ => MembershipError::Unavailable(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_goes_to_the_reachable_voter_with_the_longest_log() {
        let peer = |id, is_voter, matched, is_active| PeerState {
            id,
            is_voter,
            matched,
            last_term: 1,
            is_active,
            silent: None,
        };
        let peers =
            [peer(1, true, 90, true), peer(2, true, 80, true), peer(3, true, 90, false), peer(4, false, 90, true)];
        let check = |wanted: Option<u64>| successor(&peers, ServerId(1), wanted.map(ServerId));
        assert_eq!(check(None).unwrap(), 2);
        assert_eq!(check(Some(2)).unwrap(), 2);
        for (wanted, reason) in [(1, "already"), (3, "unreachable"), (4, "no voter"), (9, "no voter")] {
            let error = check(Some(wanted)).unwrap_err();
            assert!(error.to_string().contains(reason), "{wanted}: {error}");
        }
        assert!(successor(&peers[..1], ServerId(1), None).unwrap_err().to_string().contains("no other voter"));
    }

    #[test]
    fn a_joining_server_is_not_mistaken_for_a_removed_one() {
        assert_eq!([6, 7, 8].map(|applied| is_listed_after(ServerId(7), Index(applied))), [true, true, false]);
    }

    #[test]
    fn a_server_removed_while_partitioned_was_not_active() {
        let had_leader_at = Instant::now();
        assert!(was_active(had_leader_at + Duration::from_secs(5), Some(had_leader_at)));
        assert!(!was_active(had_leader_at + Duration::from_secs(600), Some(had_leader_at)));
        assert!(!was_active(had_leader_at, None), "it was removed before it started");
    }

    #[test]
    fn the_removal_message_of_other_releases_is_recognized() {
        let text = "this server was removed from the cluster; to bring the machine back, empty its data directory and \
                    join with a token from `meshctl token create -role server`";
        assert!(is_removal(&Status::permission_denied(text)));
    }
}
