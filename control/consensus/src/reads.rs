//! Reads that wait for an index. Many reads share one round to the quorum, and lost rounds are repeated.

use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) struct Reads {
    /// Distinguishes this run from earlier ones, so that late answers to an earlier run do not match.
    nonce: u64,
    election_ticks: u64,
    rounds_sent: u64,
    /// Reads that are not in any round yet.
    fresh: Vec<u64>,
    /// All unanswered reads, with the tick at which each was asked.
    requested_at: BTreeMap<u64, u64>,
    /// When the newest read was asked, on the caller's clock.
    newest_at: Duration,
    rounds: BTreeMap<u64, Round>,
}

struct Round {
    reads: Vec<u64>,
    sent: u64,
    /// A time before the quorum was asked, on the caller's clock.
    at: Duration,
}

impl Reads {
    pub(crate) fn new(nonce: u64, election_ticks: u64) -> Reads {
        Reads {
            nonce,
            election_ticks,
            rounds_sent: 0,
            fresh: Vec::new(),
            requested_at: BTreeMap::new(),
            newest_at: Duration::ZERO,
            rounds: BTreeMap::new(),
        }
    }

    pub(crate) fn request(&mut self, read: u64, now: u64, at: Duration) {
        self.newest_at = self.newest_at.max(at);
        self.requested_at.insert(read, now);
        self.fresh.push(read);
    }

    /// Starts a round for the reads that are in none, and returns its context to send.
    pub(crate) fn next_round(&mut self, now: u64) -> Option<Vec<u8>> {
        if self.fresh.is_empty() {
            return None;
        }
        self.rounds_sent += 1;
        self.rounds
            .insert(self.rounds_sent, Round { reads: std::mem::take(&mut self.fresh), sent: now, at: self.newest_at });
        Some([self.nonce.to_le_bytes(), self.rounds_sent.to_le_bytes()].concat())
    }

    /// Returns the reads answered by this round, and a time before the quorum was asked. `None` if
    /// the round was given up or is not from this run.
    pub(crate) fn answer(&mut self, context: &[u8]) -> Option<(Vec<u64>, Duration)> {
        let round = self.rounds.remove(&self.round(context)?)?;
        let waiting = round.reads.into_iter().filter(|read| self.requested_at.remove(read).is_some());
        Some((waiting.collect(), round.at))
    }

    /// Returns reads that have waited too long, and moves the other reads of unanswered rounds into
    /// the next round.
    pub(crate) fn tick(&mut self, now: u64) -> Vec<u64> {
        let retry_after = self.election_ticks / 2 + 1;
        let late: Vec<u64> = self
            .rounds
            .iter()
            .filter(|(_, round)| now - round.sent >= retry_after)
            .map(|(number, _)| *number)
            .collect();
        for round in late.iter().filter_map(|number| self.rounds.remove(number)) {
            self.fresh.extend(round.reads.iter().filter(|read| self.requested_at.contains_key(read)));
        }
        self.expire(now)
    }

    fn expire(&mut self, now: u64) -> Vec<u64> {
        let timeout = 6 * self.election_ticks;
        let failed: Vec<u64> = self
            .requested_at
            .iter()
            .filter(|(_, requested_at)| now - **requested_at > timeout)
            .map(|(read, _)| *read)
            .collect();
        for read in &failed {
            self.requested_at.remove(read);
        }
        self.fresh.retain(|read| self.requested_at.contains_key(read));
        failed
    }

    fn round(&self, context: &[u8]) -> Option<u64> {
        let (nonce, number) = context.split_first_chunk::<8>()?;
        (u64::from_le_bytes(*nonce) == self.nonce).then_some(())?;
        Some(u64::from_le_bytes(number.try_into().ok()?))
    }
}
