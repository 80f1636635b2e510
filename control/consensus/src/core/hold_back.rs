//! Messages that a busy leader may delay for a moment, because no caller waits for them: entries for followers that the
//! quorum does not need, and commit notifications. Messages that are held are joined with the next ones, so a stream of
//! small commands costs those followers one message and one sync for several of them.
//!
//! To Raft this is a slow network, so safety does not depend on it. If a follower of the quorum slows down, the others
//! overtake it once their messages are released, and take its place.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::Core;

/// Larger messages gain nothing by being joined.
const HELD_BYTES_MAX: usize = 64 << 10;
/// For how many ticks nothing is held for a follower after one of its own clients has waited for the log.
const AWAITED_TICKS: u64 = 4;

#[derive(Default)]
pub(super) struct HoldBack {
    is_holding: bool,
    held: BTreeMap<u64, Message>,
    /// The other voters, by how much of the log they have. Of those with as much, the one that had it first.
    ranks: Vec<u64>,
    /// Followers whose clients wait for the log, and until which tick that is assumed.
    awaited: BTreeMap<u64, u64>,
}

impl Core {
    /// Holds what nobody waits for until [`Core::release`], or the next tick at the latest.
    pub fn hold_back(&mut self) {
        self.hold_back.is_holding = true;
    }

    /// Sends what was held, and holds nothing more.
    pub fn release(&mut self) {
        self.hold_back.is_holding = false;
        std::mem::take(&mut self.hold_back.held).into_values().for_each(|message| self.send_now(&message));
    }

    /// Reports that clients of `peer` wait until it has applied the log, for example because it has forwarded their
    /// command.
    pub fn report_waiting(&mut self, peer: u64) {
        self.hold_back.awaited.retain(|_, until| *until >= self.now);
        self.hold_back.awaited.insert(peer, self.now + AWAITED_TICKS);
        if let Some(held) = self.hold_back.held.remove(&peer) {
            self.send_now(&held);
        }
    }

    /// Sends a message, now or later.
    pub(super) fn send(&mut self, mut message: Message) {
        self.add_disk_report(&mut message);
        if message.msg_type() != MessageType::MsgAppend {
            return self.send_now(&message);
        }
        let message = match self.hold_back.held.remove(&message.to) {
            Some(held) if continues(&held, &message) => joined(held, message),
            Some(held) => {
                self.send_now(&held);
                message
            }
            None => message,
        };
        if self.may_wait(&message) {
            drop(self.hold_back.held.insert(message.to, message))
        } else {
            self.send_now(&message)
        }
    }

    /// Notes an acknowledgement of entries.
    pub(super) fn rank_followers(&mut self) {
        let (ranks, voters) = (&mut self.hold_back.ranks, &self.conf_state.voters);
        ranks.retain(|id| voters.contains(id));
        for id in voters {
            if *id != self.config.id && !ranks.contains(id) {
                ranks.push(*id);
            }
        }
        let matched = |id: &u64| self.raw.raft.prs().get(*id).map_or(0, |progress| progress.matched);
        ranks.sort_by_key(|id| std::cmp::Reverse(matched(id)));
    }

    fn may_wait(&self, append: &Message) -> bool {
        self.hold_back.is_holding
            && self.hold_back.awaited.get(&append.to).is_none_or(|until| *until < self.now)
            && (append.entries.is_empty() || !self.is_needed(append.to))
            && append.entries.iter().map(|entry| entry.data.len()).sum::<usize>() <= HELD_BYTES_MAX
    }

    /// Whether commits wait for this follower. While the membership changes, they may wait for any.
    fn is_needed(&self, follower: u64) -> bool {
        let mut quorum = self.hold_back.ranks.iter().take(self.conf_state.voters.len() / 2);
        self.raw.raft.has_pending_conf()
            || !self.conf_state.voters_outgoing.is_empty()
            || quorum.any(|id| *id == follower)
    }
}

/// Whether the entries of `next` follow those of `first` in the same leader's log.
fn continues(first: &Message, next: &Message) -> bool {
    next.term == first.term && next.index == first.index + first.entries.len() as u64
}

fn joined(mut first: Message, next: Message) -> Message {
    first.entries.extend(next.entries);
    Message { commit: next.commit, ..first }
}
