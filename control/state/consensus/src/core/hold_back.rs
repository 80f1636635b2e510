//! Messages that a busy leader may delay for a moment, because no caller waits for them: entries for followers that the
//! quorum does not need, and commit notifications. Messages that are held are merged with the next ones, so a stream of
//! small commands costs those followers one message and one sync for several of them.
//!
//! To Raft this is a slow network, so safety does not depend on it. If a follower of the quorum slows down, the others
//! overtake it once their messages are released, and take its place.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::Core;

/// Larger messages gain nothing by being merged, and are sent at once.
const HELD_BYTES_MAX: usize = 64 << 10;
/// For how many ticks nothing is held for a follower after one of its own clients has waited for the log.
const EXEMPT_TICKS: u64 = 4;

#[derive(Default)]
pub(super) struct HoldBack {
    is_holding: bool,
    /// At most one append for each follower. Later ones are merged into it.
    held: BTreeMap<u64, Message>,
    /// The other voters, those with the longest log first. Of two with equal logs, the one that got there first.
    fastest_followers: Vec<u64>,
    /// Followers whose own clients wait for the log, each with the last tick at which nothing is held for it.
    exempt_until: BTreeMap<u64, u64>,
}

impl Core {
    /// Holds back messages that no caller waits for, until [`Core::release`] or the next tick.
    pub fn hold_back(&mut self) {
        self.hold_back.is_holding = true;
    }

    /// Sends the held messages, and stops holding back.
    pub fn release(&mut self) {
        self.hold_back.is_holding = false;
        for message in std::mem::take(&mut self.hold_back.held).into_values() {
            self.send_now(&message);
        }
    }

    /// Reports that clients of `peer` wait until it has applied the log, for example because it has forwarded their
    /// command.
    pub fn report_waiting(&mut self, peer: u64) {
        self.hold_back.exempt_until.retain(|_, until| *until >= self.now);
        self.hold_back.exempt_until.insert(peer, self.now + EXEMPT_TICKS);
        if let Some(held) = self.hold_back.held.remove(&peer) {
            self.send_now(&held);
        }
    }

    /// Sends a message, or holds it back.
    pub(super) fn send(&mut self, mut message: Message) {
        self.add_disk_report(&mut message);
        if message.msg_type() != MessageType::MsgAppend {
            self.send_now(&message);
            return;
        }

        // Appends must arrive in order, so one that is held already is either merged with this one or sent before it.
        if let Some(held) = self.hold_back.held.remove(&message.to) {
            if is_continued_by(&held, &message) {
                message = merge(held, message);
            } else {
                self.send_now(&held);
            }
        }

        if self.may_hold(&message) {
            self.hold_back.held.insert(message.to, message);
        } else {
            self.send_now(&message);
        }
    }

    /// Updates the order of the followers after one of them has acknowledged entries.
    pub(super) fn rank_followers(&mut self) {
        let voters = &self.conf_state.voters;
        let mut followers = std::mem::take(&mut self.hold_back.fastest_followers);
        followers.retain(|id| voters.contains(id));
        for id in voters {
            if *id != self.config.id && !followers.contains(id) {
                followers.push(*id);
            }
        }
        // The sort is stable, so a follower loses its place only to one that has overtaken it.
        followers.sort_by_key(|id| Reverse(self.matched_index(*id)));
        self.hold_back.fastest_followers = followers;
    }

    fn may_hold(&self, append: &Message) -> bool {
        if !self.hold_back.is_holding {
            return false;
        }
        let is_exempt = self.hold_back.exempt_until.get(&append.to).is_some_and(|until| *until >= self.now);
        let would_delay_commit = !append.entries.is_empty() && self.is_needed_for_quorum(append.to);
        if is_exempt || would_delay_commit {
            return false;
        }
        let bytes: usize = append.entries.iter().map(|entry| entry.data.len()).sum();
        bytes <= HELD_BYTES_MAX
    }

    /// Whether commits wait for this follower. While the membership changes, they may wait for any.
    fn is_needed_for_quorum(&self, follower: u64) -> bool {
        // The leader itself completes the majority.
        let followers_needed = self.conf_state.voters.len() / 2;
        self.is_membership_changing()
            || self.hold_back.fastest_followers.iter().take(followers_needed).any(|id| *id == follower)
    }
}

/// Whether the entries of `next` directly follow those of `first` in the same leader's log.
fn is_continued_by(first: &Message, next: &Message) -> bool {
    next.term == first.term && next.index == first.index + first.entries.len() as u64
}

fn merge(mut first: Message, next: Message) -> Message {
    first.entries.extend(next.entries);
    first.commit = next.commit;
    first
}
