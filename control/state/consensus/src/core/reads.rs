//! Consistent reads (the Raft dissertation, section 6.4).
//!
//! A read needs a *read index*: the leader's commit index at a moment when it has confirmed with a quorum that it still
//! leads. With a *lease*, the leader relies on such a confirmation for a short time instead of asking again.

use std::time::Duration;

use super::{Core, Effect};

/// The time for which no other server can be elected, because a quorum has recently confirmed this leader.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lease {
    /// The term in which the quorum answered.
    term: u64,
    expires_at: Duration,
    /// The last term in which this leader asked another server to take over.
    revoked_in_term: u64,
}

impl Lease {
    /// Voids the lease for the rest of the term. The target of a leadership transfer is elected without waiting for it.
    pub(super) fn revoke(&mut self, term: u64) {
        self.revoked_in_term = term;
    }

    fn extend(&mut self, term: u64, expires_at: Duration) {
        self.term = term;
        self.expires_at = self.expires_at.max(expires_at);
    }

    fn is_valid(&self, term: u64, time: Duration) -> bool {
        time < self.expires_at && self.term == term && self.revoked_in_term != term
    }
}

impl Core {
    /// Requests an index that covers everything acknowledged so far. The answer is a `ReadReady` or `ReadFailed` effect
    /// that contains `read`. `time` is that of a monotonic clock, and matters only if leases are enabled.
    pub fn read_index(&mut self, read: u64, time: Duration) {
        if self.is_leader() && self.lease.is_valid(self.term(), time) {
            self.effects.push(Effect::ReadReady { reads: vec![read], index: self.commit() });
        } else {
            self.reads.push(read, self.now, time);
        }
    }

    /// Asks for a read index on behalf of all new reads, if the group can answer. raft-rs silently drops the request
    /// while there is no leader, or before the leader's first commit in its term.
    pub(super) fn start_read_round(&mut self) {
        let can_answer = self.leader().is_some() && self.raw.raft.commit_to_current_term();
        if can_answer && let Some(context) = self.reads.start_round(self.now) {
            self.raw.read_index(context);
        }
    }

    pub(super) fn on_read_index(&mut self, context: &[u8], index: u64) {
        let Some(round) = self.reads.finish_round(context) else { return };
        if self.is_leader() && self.config.lease > Duration::ZERO {
            self.lease.extend(self.term(), round.asked_after + self.config.lease);
        }
        if !round.reads.is_empty() {
            self.effects.push(Effect::ReadReady { reads: round.reads, index });
        }
    }

    pub(super) fn expire_reads(&mut self) {
        self.reads.retry_lost_rounds(self.now);
        let expired = self.reads.take_expired(self.now);
        if !expired.is_empty() {
            self.effects.push(Effect::ReadFailed { reads: expired });
        }
    }
}
