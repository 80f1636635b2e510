//! Validates messages from peers.
//!
//! raft-rs trusts its peers, and panics on some messages that no correct peer sends. Such a message would end this
//! server, so it is rejected before it reaches raft-rs.

use std::collections::BTreeSet;
use std::iter::once;

use raft::eraftpb::{ConfState, Message, MessageType, SnapshotMetadata};

/// No log gets this long. Below it, sums of indices do not overflow.
const INDEX_MAX: u64 = u64::MAX / 2;
/// How far a message's term may be ahead. There is at most one election per term, and this many take centuries. A term
/// near the highest number, once accepted, would leave none for later elections.
const TERM_GAP_MAX: u64 = 1 << 36;

/// Why a message was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    #[error("malformed message")]
    Malformed,
    #[error("the message is for another server")]
    WrongRecipient,
    #[error("the message claims to be from server {from}, which is not its sender")]
    WrongSender { from: u64 },
    #[error("unexpected message type")]
    Unexpected,
}

/// Validates a message for the server `own_id`, which is in term `own_term`.
pub(super) fn validate(message: &Message, own_id: u64, own_term: u64) -> Result<(), StepError> {
    if message.to != own_id || message.from == 0 || message.from == own_id {
        return Err(StepError::WrongRecipient);
    }
    let kind = match MessageType::from_i32(message.msg_type) {
        // Proposals and leadership transfers are requested through a server's own handle, never by a peer.
        None | Some(MessageType::MsgPropose | MessageType::MsgTransferLeader) => return Err(StepError::Unexpected),
        Some(kind) => kind,
    };
    if !has_valid_header(message, kind, own_term) {
        return Err(StepError::Malformed);
    }
    let has_valid_body = match kind {
        MessageType::MsgAppend => has_valid_entries(message),
        MessageType::MsgSnapshot => is_valid_snapshot(message.get_snapshot().get_metadata(), message.term),
        // The one entry carries the context of the read.
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => message.entries.len() == 1,
        _ => true,
    };
    if has_valid_body { Ok(()) } else { Err(StepError::Malformed) }
}

fn has_valid_header(message: &Message, kind: MessageType, own_term: u64) -> bool {
    // raft-rs treats a message without a term as one from this server itself. Of a peer's messages, only a request for
    // a read index has none.
    let needs_term = kind != MessageType::MsgReadIndex;
    let has_term = message.term != 0;
    let is_term_plausible = message.term.saturating_sub(own_term) <= TERM_GAP_MAX;
    let are_indices_plausible =
        [message.index, message.commit, message.reject_hint].iter().all(|index| *index < INDEX_MAX);
    has_term == needs_term && is_term_plausible && are_indices_plausible && message.priority >= 0
}

/// Whether an append's entries directly follow the entry at `append.index`, in terms that never decrease.
fn has_valid_entries(append: &Message) -> bool {
    // raft-rs reports term 0 for any index beyond its log. An append that claims this term for the preceding entry
    // would match there, and leave a gap.
    if append.log_term == 0 {
        return false;
    }
    let are_consecutive = append.entries.iter().zip(append.index + 1..).all(|(entry, index)| entry.index == index);
    let entry_terms = append.entries.iter().map(|entry| entry.term);
    let terms = once(append.log_term).chain(entry_terms).chain(once(append.term));
    are_consecutive && terms.is_sorted()
}

fn is_valid_snapshot(snapshot: &SnapshotMetadata, leader_term: u64) -> bool {
    (1..INDEX_MAX).contains(&snapshot.index)
        && (1..=leader_term).contains(&snapshot.term)
        && is_valid_membership(snapshot.get_conf_state())
}

/// Whether raft-rs can have produced this membership.
fn is_valid_membership(members: &ConfState) -> bool {
    let ConfState { voters, learners, voters_outgoing, learners_next, auto_leave, .. } = members;
    // Every server has one role.
    let all_members: Vec<u64> = [&voters[..], learners, learners_next].concat();
    if voters.is_empty() || !are_distinct_ids(&all_members) || !are_distinct_ids(voters_outgoing) {
        return false;
    }
    // A voter that is being demoted is listed in `learners_next` until the joint change ends, and not as a learner.
    let are_demotions_valid = learners_next.iter().all(|id| voters_outgoing.contains(id))
        && !learners.iter().any(|id| voters_outgoing.contains(id));
    // Only a joint change can be left.
    let is_joint = !voters_outgoing.is_empty();
    are_demotions_valid && (is_joint || !auto_leave)
}

fn are_distinct_ids(ids: &[u64]) -> bool {
    let distinct: BTreeSet<&u64> = ids.iter().collect();
    distinct.len() == ids.len() && !distinct.contains(&0)
}
