//! Server membership: removing a server, transferring leadership, and telling a removed server that
//! it was removed.
//!
//! The catalog's list of servers is the desired state, and the leader adjusts Raft's membership to
//! it ([`crate::leader::raft_membership`]). So a removal is a command, which a later leader completes if necessary.

use crate::pb;
use crate::raft::peers::{PeerClient, unknown_address};
use crate::raft::replica::{ProposeError, ReadUnavailable, ServerState};
use crate::rpc;
use consensus::{ChangeError, MembershipChange, PeerState, Role};
use futures::future::join_all;
use model::{Command, Index, Refusal, ServerId, ServerRecord};
use std::collections::BTreeSet;
use std::future::Future;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Raft gives up a leadership transfer after an election timeout of at most a second.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1200);
const TRANSFER_ATTEMPTS: usize = 3;
/// How often a server without a leader asks others whether it is still a member.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How recently a server must have had a leader to count as one that ran when it was removed. Such a server hears of
/// its removal within seconds. One that was cut off is removed by autopilot, which waits ten minutes by default.
const ACTIVE_WITHIN: Duration = Duration::from_secs(60);

/// The message for a removed server, which also prints it. Servers of other releases compare the
/// text with their own, so it must never change.
const REMOVED: &str = "this server was removed from the cluster; to bring the machine back, empty its data directory \
                       and join with a token from `meshctl token create -role server`";

#[derive(Debug, thiserror::Error)]
pub(crate) enum MembershipError {
    #[error("this server does not lead the cluster")]
    NotLeader,
    #[error("no server has the id {0}; `meshctl operator raft list-peers` shows them")]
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

impl ServerState {
    /// Removes a server through the leader, and returns once it is no longer a Raft member. If the
    /// leader itself is removed, it transfers leadership first.
    pub async fn remove_server(&self, id: ServerId) -> Result<(), MembershipError> {
        self.at_leader(
            || self.remove_server_local(id),
            |mut client| async move {
                let request = with_timeout(pb::RemoveServerRequest { id: id.0 });
                client.remove_server(request).await.map(drop)
            },
        )
        .await
        .map_err(|error| match error {
            MembershipError::Unknown(_) => MembershipError::Unknown(id),
            error => error,
        })
    }

    /// Transfers leadership to `to`, or to the voter with the most complete log.
    pub async fn transfer_leadership(&self, to: Option<ServerId>) -> Result<(), MembershipError> {
        self.at_leader(
            || self.transfer_leadership_local(to),
            |mut client| async move {
                let request = with_timeout(pb::TransferLeadershipRequest { to: to.map(|id| id.0) });
                client.transfer_leadership(request).await.map(drop)
            },
        )
        .await
    }

    /// Like [`ServerState::remove_server`], on the leader.
    pub async fn remove_server_local(&self, id: ServerId) -> Result<(), MembershipError> {
        self.deregister_server(id).await?;
        let mut status = self.status.clone();
        let gone = status.wait_for(|status| !status.voters.contains(&id.0) && !status.learners.contains(&id.0));
        match timeout(CALL_TIMEOUT / 2, gone).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(MembershipError::Unavailable(format!(
                "server {id} is to go, but has not left Raft yet; look at `meshctl operator raft list-peers`"
            ))),
        }
    }

    /// Removes a server from the catalog's list. The leader then removes it from Raft, too.
    pub(crate) async fn deregister_server(&self, id: ServerId) -> Result<(), MembershipError> {
        self.require_leader()?;
        self.read_barrier().await?;
        self.snapshot().server(id).ok_or(MembershipError::Unknown(id))?;
        if id == self.id {
            self.transfer_leadership_local(None).await?;
            return Err(MembershipError::NotLeader);
        }
        self.check_removal(id).await?;
        match self.propose(Command::RemoveServer { id }).await {
            Ok(_) | Err(ProposeError::Refused(Refusal::ServerUnknown { .. })) => {}
            Err(ProposeError::Refused(refusal)) => return Err(MembershipError::Refused(refusal.to_string())),
            Err(error) => return Err(MembershipError::Unavailable(error.to_string())),
        }
        tracing::info!(server = id.0, "server removed");
        Ok(())
    }

    /// Like [`ServerState::transfer_leadership`], on the leader.
    pub async fn transfer_leadership_local(&self, to: Option<ServerId>) -> Result<(), MembershipError> {
        self.require_leader()?;
        let to = successor(&self.raft.peers().await?, self.id, to)?;
        let mut status = self.status.clone();
        for _ in 0..TRANSFER_ATTEMPTS {
            self.raft.transfer_leader(to);
            let moved = status.wait_for(|status| status.role != Role::Leader && status.leader.is_some());
            if let Ok(Ok(status)) = timeout(TRANSFER_TIMEOUT, moved).await {
                tracing::info!(server = self.id.0, to, leader = ?status.leader, "leadership handed over");
                return Ok(());
            }
        }
        Err(MembershipError::Unavailable(format!("server {to} did not take over leadership in time")))
    }

    /// Transfers leadership before this server stops, so that the others need not wait for an election timeout.
    pub async fn step_down(&self) {
        let others = self.status.borrow().voters.iter().any(|voter| *voter != self.id.0);
        if !self.is_leader() || !others {
            return;
        }
        if let Err(error) = self.transfer_leadership_local(None).await {
            tracing::warn!(%error, "leadership is not handed over; the others elect a leader in about a second");
        }
    }

    /// Refuses a caller that was removed from the cluster. An unknown caller may have joined just
    /// now, so this first catches up with the newest committed state.
    pub async fn check_server(&self, id: ServerId) -> Result<(), Status> {
        if self.is_recovering.load(Ordering::Acquire) {
            return Err(Status::unavailable("this server goes on without the others, as it was told to"));
        }
        if self.is_member(id) || self.may_have_just_joined(id) {
            return Ok(());
        }
        self.read_barrier().await.map_err(|error| Status::unavailable(error.to_string()))?;
        match self.is_member(id) {
            true => Ok(()),
            false => {
                tracing::warn!(server = id.0, "call refused: the server was removed");
                Err(Status::permission_denied(REMOVED))
            }
        }
    }

    /// Whether a server is listed or still a Raft member. A server takes part in the decision on
    /// its own removal, so it belongs until that is complete.
    fn is_member(&self, id: ServerId) -> bool {
        if self.is_in_raft(id) {
            return true;
        }
        let catalog = self.catalog.borrow();
        catalog.bootstrap_record().is_none() || catalog.server(id).is_some() || catalog.servers().next().is_none()
    }

    /// Whether an unknown caller may have joined after the last entry that this server has applied.
    /// This server may depend on exactly that caller to catch up, if nobody else can lead. Calls from
    /// non-members do no harm to Raft.
    fn may_have_just_joined(&self, id: ServerId) -> bool {
        !self.is_leader() && is_listed_after(id, self.catalog.borrow().index())
    }

    /// What this server tells others about itself.
    pub fn hello(&self) -> pb::ServerHello {
        let credentials = self.credentials.current();
        pb::ServerHello {
            id: self.id.0,
            version: model::VERSION.to_owned(),
            feature_level: model::FEATURE_LEVEL,
            applied: self.raft.status().applied,
            authorities: credentials.ca_digests().into_iter().map(Vec::from).collect(),
            is_of_first_authority: credentials.is_issued_by_active_ca(),
            validity_seconds: self.certificate_validity.as_secs(),
            health: self.local_health(),
            addresses: self.peers.addresses(),
            clock: Some(self.time()).filter(|time| !time.ahead.is_unconfirmed()).map_or(0, |time| time.now.0),
        }
    }

    /// What a server, which may be this one, tells about itself; `None` if it does not answer.
    pub async fn hello_of_any(&self, id: ServerId) -> Option<pb::ServerHello> {
        if id == self.id { Some(self.hello()) } else { self.hello_of(id).await }
    }

    /// What another server tells about itself; `None` if it does not answer.
    pub async fn hello_of(&self, id: ServerId) -> Option<pb::ServerHello> {
        match self.exchange_hello(self.peers.client(id)).await {
            Ok(hello) => Some(hello),
            Err(status) if status.code() == Code::Unimplemented => {
                Some(pb::ServerHello { id: id.0, feature_level: 1, ..pb::ServerHello::default() })
            }
            Err(_) => None,
        }
    }

    async fn exchange_hello(&self, client: Option<PeerClient>) -> Result<pb::ServerHello, Status> {
        let mut client = client.ok_or_else(unknown_address)?;
        let timed_out = |_| Status::deadline_exceeded("no answer");
        let hello = timeout(HELLO_TIMEOUT, client.hello(self.hello())).await.map_err(timed_out)??.into_inner();
        self.peers.on_hello(ServerId(hello.id), &hello);
        Ok(hello)
    }

    /// Health of the servers as the leader sees them; empty while there is no leader.
    pub async fn health_of_servers(&self) -> Vec<pb::ServerHealth> {
        match self.leader().filter(|id| *id != self.id) {
            Some(leader) => self.hello_of(leader).await.unwrap_or_default().health,
            None => self.local_health(),
        }
    }

    fn local_health(&self) -> Vec<pb::ServerHealth> {
        match self.is_leader() {
            true => self.autopilot.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            false => Vec::new(),
        }
    }

    /// The feature level that another server supports; `None` if it does not answer.
    pub async fn feature_level_of(&self, id: ServerId) -> Option<u32> {
        self.hello_of(id).await.map(|hello| hello.feature_level)
    }

    fn require_leader(&self) -> Result<(), MembershipError> {
        if self.is_leader() { Ok(()) } else { Err(MembershipError::NotLeader) }
    }

    async fn check_removal(&self, id: ServerId) -> Result<(), MembershipError> {
        let deadline = Instant::now() + CALL_TIMEOUT / 2;
        loop {
            match self.raft.may_change(vec![MembershipChange::Remove(id.0)]).await {
                Ok(()) => return Ok(()),
                Err(ChangeError::Busy) if Instant::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
                Err(ChangeError::NotLeader { .. }) => return Err(MembershipError::NotLeader),
                Err(ChangeError::Refused { reason }) if self.is_in_raft(id) => {
                    return Err(MembershipError::Refused(format!("server {id} cannot be removed: {reason}")));
                }
                // The server joined but never became a Raft member.
                Err(ChangeError::Refused { .. }) => return Ok(()),
                Err(error) => return Err(MembershipError::Unavailable(error.to_string())),
            }
        }
    }

    /// Updates this server's address in the catalog, if it was started at another one.
    async fn update_address(&self, listed: ServerRecord) {
        let (old, new) = (listed.rpc_address, self.rpc_address);
        if old == new {
            return;
        }
        let command = Command::UpsertServer(ServerRecord { rpc_address: new, ..listed });
        // If the leader is lost meanwhile, the other servers have to be asked for their addresses.
        let is_recorded = matches!(timeout(CHECK_INTERVAL, self.propose(command)).await, Ok(Ok(_)));
        tracing::info!(%old, %new, is_recorded, "this server has another address");
    }

    fn is_in_raft(&self, id: ServerId) -> bool {
        let status = self.status.borrow();
        status.voters.contains(&id.0) || status.learners.contains(&id.0)
    }

    /// Runs `here` if this server is the leader, otherwise `there` with a client for the leader.
    /// Retries while leadership changes.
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
            let outcome = match self.leader() {
                Some(id) if id == self.id => local().await,
                Some(id) => match self.peers.client(id) {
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

/// Resolves when other servers say that this one was removed. It asks them whenever it has no
/// leader, or has heard of its own removal.
pub(crate) async fn watch_for_removal(
    member: Arc<ServerState>,
    stop: watch::Receiver<bool>,
    removed: watch::Sender<Option<String>>,
) {
    let work = async {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut has_warned, mut had_leader_at) = (false, None);
        let mut status = member.status.clone();
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                // Nobody leads a server that was removed before it started.
                Ok(_) = status.wait_for(|status| status.leader.is_some()), if had_leader_at.is_none() => {
                    had_leader_at = Some(Instant::now());
                    continue;
                }
            }
            if member.leader().is_some() {
                had_leader_at = Some(Instant::now());
            }
            let listed = member.catalog.borrow().server(member.id).cloned();
            if let (Some(_), Some(listed)) = (member.leader(), listed) {
                member.update_address(listed).await;
                continue;
            }
            let (removed_by, unknown_servers) = tokio::join!(poll_known(&member), poll_retry_join(&member));
            if removed_by.removed + unknown_servers > 0
                && !removed_by.is_majority()
                && !std::mem::replace(&mut has_warned, true)
            {
                let RemovalVotes { removed: some, total: of } = removed_by;
                tracing::warn!(
                    some,
                    of,
                    unknown_servers,
                    "others say that this server was removed, but not most of those that it knows; it waits for a leader. If \
                     they are right, empty its data directory and let it join again"
                );
            }
            if removed_by.is_majority() {
                tracing::error!(server = member.id.0, "{REMOVED}");
                if let Err(error) = member.data_dir.mark_removed(was_active(Instant::now(), had_leader_at)) {
                    tracing::warn!(%error, "the next start has to be told again");
                }
                return drop(removed.send_replace(Some(REMOVED.to_owned())));
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = rpc::until(stop) => {}
    }
}

/// Whether only a later entry lists the server. Its id is the index at which its token was used, which comes first.
fn is_listed_after(id: ServerId, applied: Index) -> bool {
    id.0 >= applied.0
}

fn was_active(now: Instant, had_leader_at: Option<Instant>) -> bool {
    had_leader_at.is_some_and(|had_leader_at| now - had_leader_at < ACTIVE_WITHIN)
}

/// How many of the other servers say something.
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
async fn poll_known(member: &ServerState) -> RemovalVotes {
    let voters: BTreeSet<ServerId> = member.status.borrow().voters.iter().copied().map(ServerId).collect();
    let mut others = member.peers.known();
    others.extend(&voters);
    others.remove(&member.id);
    let responses = join_all(others.iter().map(|id| poll(member, member.peers.client(*id)))).await;
    // Some of the others may have become voters only while this server was offline; they do not count.
    let counted = others.iter().zip(responses).filter(|(id, _)| voters.is_empty() || voters.contains(id));
    let removals: Vec<bool> = counted.map(|(_, is_removal)| is_removal).collect();
    RemovalVotes { removed: removals.iter().filter(|is_removal| **is_removal).count(), total: removals.len() }
}

/// Contacts the addresses from the configuration, in case all other servers have moved and none is
/// where the state says. Returns how many of those reached say that this server was removed.
async fn poll_retry_join(member: &ServerState) -> usize {
    let responses = join_all(member.retry_join.iter().map(async |name| {
        let found = cloud::resolve(name).await.unwrap_or_default();
        join_all(found.into_iter().map(|address| poll(member, member.peers.client_at(address)))).await
    }));
    responses.await.into_iter().flatten().filter(|removed| *removed).count()
}

/// Says hello to a server, and then at those addresses it reports for other servers that are new to
/// this one. Returns whether the first server says that this one was removed.
async fn poll(member: &ServerState, client: Option<PeerClient>) -> bool {
    match member.exchange_hello(client).await {
        Ok(hello) => {
            let addresses = member.peers.addresses_to_probe(&hello.addresses);
            join_all(addresses.into_iter().map(|address| member.exchange_hello(member.peers.client_at(address)))).await;
            false
        }
        Err(status) => is_removal(&status),
    }
}

fn is_removal(status: &Status) -> bool {
    status.code() == Code::PermissionDenied && status.message() == REMOVED
}

fn successor(peers: &[PeerState], own: ServerId, wanted: Option<ServerId>) -> Result<u64, MembershipError> {
    let refuse = |text: String| Err(MembershipError::Refused(text));
    let others = || peers.iter().filter(|peer| peer.is_voter && peer.id != own.0);
    match wanted {
        Some(id) if id == own => refuse(format!("server {id} leads the cluster already")),
        Some(id) => match others().find(|peer| peer.id == id.0) {
            Some(peer) if peer.is_active => Ok(id.0),
            Some(_) => refuse(format!("server {id} does not answer, so it cannot lead")),
            None => refuse(format!(
                "no voter has the id {id}, so it cannot lead; `meshctl operator raft list-peers` shows them"
            )),
        },
        None => match others().filter(|peer| peer.is_active).max_by_key(|peer| peer.matched) {
            Some(peer) => Ok(peer.id),
            None => refuse("there is no other voter that answers, so nobody else can lead".to_owned()),
        },
    }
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
        for (wanted, reason) in [(1, "already"), (3, "does not answer"), (4, "no voter"), (9, "no voter")] {
            let error = check(Some(wanted)).unwrap_err();
            assert!(error.to_string().contains(reason), "{wanted}: {error}");
        }
        assert!(successor(&peers[..1], ServerId(1), None).unwrap_err().to_string().contains("nobody else"));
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
