//! Reads that wait for a read index. Many reads share one round trip to the quorum, and lost rounds are repeated.

use std::collections::BTreeMap;
use std::time::Duration;

/// A read fails if no round has confirmed it within this many election timeouts.
const READ_TIMEOUTS: u64 = 6;

/// Reads are identified by the ids that the caller gives them. Ticks are the core's, `Duration`s the caller's clock.
pub(super) struct ReadQueue {
    /// Distinguishes this run of the server from earlier ones, so that late answers to an earlier run do not match.
    nonce: u64,
    election_ticks: u64,
    /// All unanswered reads, with the tick at which each was requested.
    requested_at: BTreeMap<u64, u64>,
    /// The reads for the next round.
    unsent: Vec<u64>,
    /// When the newest read was requested.
    newest_request_time: Duration,
    /// The unanswered rounds, by number.
    rounds: BTreeMap<u64, Round>,
    last_round_number: u64,
}

/// One request for a read index, on behalf of several reads.
pub(super) struct Round {
    pub(super) reads: Vec<u64>,
    /// A time no later than when the quorum was asked. A lease can safely count from it.
    pub(super) asked_after: Duration,
    sent_at_tick: u64,
}

impl ReadQueue {
    pub(super) fn new(nonce: u64, election_ticks: u64) -> ReadQueue {
        ReadQueue {
            nonce,
            election_ticks,
            requested_at: BTreeMap::new(),
            unsent: Vec::new(),
            newest_request_time: Duration::ZERO,
            rounds: BTreeMap::new(),
            last_round_number: 0,
        }
    }

    pub(super) fn push(&mut self, read: u64, tick: u64, time: Duration) {
        self.newest_request_time = self.newest_request_time.max(time);
        self.requested_at.insert(read, tick);
        self.unsent.push(read);
    }

    /// Starts a round for the unsent reads, if there are any. Returns the context to send, which the answer will echo.
    pub(super) fn start_round(&mut self, tick: u64) -> Option<Vec<u8>> {
        if self.unsent.is_empty() {
            return None;
        }
        self.last_round_number += 1;
        let reads = std::mem::take(&mut self.unsent);
        let round = Round { reads, asked_after: self.newest_request_time, sent_at_tick: tick };
        self.rounds.insert(self.last_round_number, round);
        Some([self.nonce.to_le_bytes(), self.last_round_number.to_le_bytes()].concat())
    }

    /// Returns the round with this context, without the reads that have expired meanwhile. Returns `None` if the round
    /// was given up or belongs to an earlier run.
    pub(super) fn finish_round(&mut self, context: &[u8]) -> Option<Round> {
        let number = self.round_number(context)?;
        let mut round = self.rounds.remove(&number)?;
        round.reads.retain(|read| self.requested_at.remove(read).is_some());
        Some(round)
    }

    /// Gives up rounds that have been unanswered for half an election timeout. Their reads join the next round.
    pub(super) fn retry_lost_rounds(&mut self, tick: u64) {
        let retry_after = self.election_ticks / 2 + 1;
        for (_, round) in self.rounds.extract_if(.., |_, round| tick - round.sent_at_tick >= retry_after) {
            self.unsent.extend(round.reads.iter().filter(|read| self.requested_at.contains_key(read)));
        }
    }

    /// Removes and returns the reads that have waited too long.
    pub(super) fn take_expired(&mut self, tick: u64) -> Vec<u64> {
        let timeout = READ_TIMEOUTS * self.election_ticks;
        let expired = self.requested_at.extract_if(.., |_, requested_at| tick - *requested_at > timeout);
        let expired = expired.map(|(read, _)| read).collect();
        self.unsent.retain(|read| self.requested_at.contains_key(read));
        expired
    }

    fn round_number(&self, context: &[u8]) -> Option<u64> {
        let (nonce, number) = context.split_first_chunk::<8>()?;
        if u64::from_le_bytes(*nonce) != self.nonce {
            return None;
        }
        Some(u64::from_le_bytes(number.try_into().ok()?))
    }
}
