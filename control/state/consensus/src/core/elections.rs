//! When this server runs for election, and when it transfers leadership.

use raft::eraftpb::EntryType;
use raft::{GetEntriesContext, StateRole};

use super::Core;
use super::membership::{is_voter, voters};
use crate::api::Role;

/// How much of its log a starting server reads to find out whether it is the only voter.
const TAIL_BYTES_MAX: u64 = 4 << 20;
/// Number of failed candidacies after which a server falls back to the full election timeout.
const QUICK_RETRIES_MAX: usize = 3;

impl Core {
    /// Starts an election at once if no other server could take part in it.
    pub(super) fn campaign_if_single_voter(&mut self) {
        if voters(&self.conf_state) == [self.config.id] && !self.may_have_uncommitted_membership_change() {
            let _ = self.raw.campaign();
        }
    }

    /// The stored commit index lags behind, so most logs end with a few entries that do not count as committed. One of
    /// them may have added a voter.
    fn may_have_uncommitted_membership_change(&self) -> bool {
        let first_uncommitted = self.commit() + 1;
        let context = GetEntriesContext::empty(false);
        let tail = self.raw.raft.raft_log.entries(first_uncommitted, TAIL_BYTES_MAX, context).unwrap_or_default();
        let is_tail_incomplete = first_uncommitted + tail.len() as u64 <= self.last_index();
        is_tail_incomplete || tail.iter().any(|entry| entry.entry_type != EntryType::EntryNormal as i32)
    }

    /// Advances the election timer of a server that does not lead.
    ///
    /// raft-rs has only one election timeout. This starts an election earlier in two cases: the leader's connection
    /// has broken, or the last vote may have been split.
    pub(super) fn tick_election_timer(&mut self) {
        let has_timed_out = self.raw.tick();
        let elapsed = self.raw.raft.election_elapsed;

        // A follower that knows a leader refuses votes. Forget a disconnected leader as soon as any lease of it has
        // expired (see `start::read_lease`), so that another follower's early election can succeed.
        if self.is_leader_disconnected() && elapsed >= self.config.election_ticks * 7 / 10 {
            self.raw.raft.leader_id = 0;
        }

        if has_timed_out {
            self.candidacies += 1;
        } else if self.early_election_timeout().is_some_and(|timeout| elapsed >= timeout) {
            self.raw.raft.election_elapsed = 0;
            let _ = self.raw.campaign();
            self.candidacies += 1;
        }
    }

    /// The shortened election timeout in ticks, with its jitter, if there is a reason for one.
    fn early_election_timeout(&self) -> Option<usize> {
        let full = self.config.election_ticks;
        let timeout = match self.role() {
            Role::Follower if self.is_leader_disconnected() => full * 4 / 5,
            // Candidates that ran at the same time may have split the votes, so they retry soon. After a few attempts
            // they wait longer, in case the network or the disks are slow.
            Role::Candidate if self.candidacies < QUICK_RETRIES_MAX => full * 2 / 5 * self.candidacies.max(1),
            _ => return None,
        };
        Some(timeout + self.jitter_below(full / 2))
    }

    fn is_leader_disconnected(&self) -> bool {
        self.leader_disconnected_in_term == self.term()
    }

    /// Runs after every call into raft-rs that may have changed this server's role or term.
    pub(super) fn update_election_timer(&mut self) {
        if self.leader().is_some() {
            self.candidacies = 0;
        }
        if self.reported_group.role != Some(self.role()) || self.reported_group.term != self.term() {
            self.role_changes += 1;
        }
        self.draw_election_timeout();
    }

    /// Replaces the election timeout that raft-rs draws from a thread-local generator by one that depends only on the
    /// seed, so that a simulation can be repeated.
    pub(super) fn draw_election_timeout(&mut self) {
        let full = self.config.election_ticks;
        self.raw.raft.set_randomized_election_timeout(full + self.jitter_below(full));
    }

    /// A pseudo-random number below `end`. It stays the same until this server's role or term changes or it runs for
    /// election again.
    fn jitter_below(&self, end: usize) -> usize {
        let attempt = self.role_changes + self.candidacies as u64;
        let random = mix(self.config.seed ^ mix(self.config.id) ^ mix(self.term() << 20 | attempt));
        (random % end.max(1) as u64) as usize
    }

    /// Transfers leadership if this leader's disk hangs: it can no longer apply anything, and the others need not wait
    /// for an election timeout to continue.
    pub(super) fn transfer_if_disk_hangs(&mut self) {
        let disk_hangs = self.oldest_write_age() > self.election_timeout();
        if disk_hangs && self.is_leader() && !self.is_transferring_leadership() {
            self.transfer_to_best_voter();
        }
    }

    pub(super) fn transfer_to_best_voter(&mut self) {
        if let Some(successor) = self.best_successor(|_| true) {
            self.transfer_leader(successor);
        }
    }

    /// Of the other voters that are reachable and suitable, the one with the longest log.
    pub(super) fn best_successor(&self, is_suitable: impl Fn(u64) -> bool) -> Option<u64> {
        let voters = self.conf_state.voters.iter().copied();
        let candidates = voters.filter(|id| *id != self.config.id && self.is_active(*id) && is_suitable(*id));
        candidates.max_by_key(|id| self.matched_index(*id))
    }

    pub(super) fn role(&self) -> Role {
        match self.raw.raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower if is_voter(&self.conf_state, self.config.id) => Role::Follower,
            StateRole::Follower => Role::Learner,
        }
    }
}

/// The finalizer of splitmix64: spreads neighbouring seeds over the whole range.
pub(crate) fn mix(seed: u64) -> u64 {
    let z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
