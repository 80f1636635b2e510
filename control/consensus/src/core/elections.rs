//! When this server runs for election, and when it transfers leadership.

use raft::eraftpb::EntryType;
use raft::{GetEntriesContext, StateRole};

use super::Core;
use super::membership::{is_voter, voters};
use crate::api::Role;

/// How much of its log a starting server reads to find out whether it is the only voter.
const TAIL_BYTES_MAX: u64 = 4 << 20;

impl Core {
    pub(super) fn campaign_if_single_voter(&mut self) {
        if voters(&self.conf_state) == [self.config.id] && !self.may_have_uncommitted_membership_change() {
            let _ = self.raw.campaign();
        }
    }

    /// The stored commit index lags behind, so most logs end with a few entries that do not count as committed.
    fn may_have_uncommitted_membership_change(&self) -> bool {
        let (first, log) = (self.commit() + 1, &self.raw.raft.raft_log);
        let tail = log.entries(first, TAIL_BYTES_MAX, GetEntriesContext::empty(false)).unwrap_or_default();
        first + tail.len() as u64 <= self.last_index()
            || tail.iter().any(|entry| entry.entry_type != EntryType::EntryNormal as i32)
    }

    /// Advances the election timer, and starts an election earlier than raft-rs would when the leader's
    /// connection broke or the last vote was split. raft-rs has only one kind of election timeout.
    pub(super) fn tick_without_leading(&mut self) {
        let campaigns = self.raw.tick();
        let (full, elapsed) = (self.config.election_ticks, self.raw.raft.election_elapsed);
        let disconnected = self.disconnected_in == self.term();
        // By now any lease of the old leader has expired (see `raft::core_config`).
        if disconnected && elapsed >= full * 7 / 10 {
            self.raw.raft.leader_id = 0;
        }
        let timeout = match self.role() {
            Role::Follower if disconnected => full * 4 / 5,
            // Candidates that ran at the same time may have split the votes, so they retry soon.
            // After a few attempts they wait longer, in case the network or the disks are slow.
            Role::Candidate if self.candidacies < 3 => full * 2 / 5 * self.candidacies.max(1),
            _ => usize::MAX / 2,
        };
        let early = !campaigns && elapsed >= timeout + self.draw(full / 2);
        if early {
            self.raw.raft.election_elapsed = 0;
            let _ = self.raw.campaign();
        }
        self.candidacies += usize::from(campaigns || early);
    }

    /// Replaces the election timeout that raft-rs draws from a thread-local generator by one that
    /// depends only on the seed.
    pub(super) fn update_election_timer(&mut self) {
        if self.leader().is_some() {
            self.candidacies = 0;
        }
        let role = self.role();
        if self.group_state.role != Some(role) || self.group_state.term != self.term() {
            self.role_changes += 1;
        }
        self.draw_election_timeout();
    }

    pub(super) fn draw_election_timeout(&mut self) {
        let full = self.config.election_ticks;
        self.raw.raft.set_randomized_election_timeout(full + self.draw(full));
    }

    /// Draws a number below `end`. It stays the same until this server's role or term changes or it
    /// runs for election again.
    fn draw(&self, end: usize) -> usize {
        let turn = self.role_changes + self.candidacies as u64;
        let drawn = mix(self.config.seed ^ mix(self.config.id) ^ mix(self.term() << 20 | turn));
        (drawn % end.max(1) as u64) as usize
    }

    /// Transfers leadership if this leader's disk hangs: it can no longer apply anything, and the
    /// others need not wait for an election timeout to continue.
    pub(super) fn transfer_if_disk_hangs(&mut self) {
        let hangs = self.write_age() > self.config.election_ticks as u64;
        if hangs && self.is_leader() && self.raw.raft.lead_transferee.is_none() {
            self.transfer_to_best_voter();
        }
    }

    pub(super) fn transfer_to_best_voter(&mut self) {
        self.transfer_to_best_of(|_| true);
    }

    pub(super) fn transfer_to_best_of(&mut self, is_suitable: impl Fn(u64) -> bool) {
        let others = self.conf_state.voters.iter().filter(|id| **id != self.config.id && self.is_active(**id));
        let others = others.filter(|id| is_suitable(**id));
        let matched = |id: &&u64| self.raw.raft.prs().get(**id).map_or(0, |progress| progress.matched);
        if let Some(successor) = others.max_by_key(matched).copied() {
            self.transfer_leader(successor);
        }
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
