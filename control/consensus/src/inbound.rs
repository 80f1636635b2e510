//! What a peer may send. raft-rs trusts its peers: it panics on some messages that no correct one sends, which would
//! end this server. They are rejected before they reach it.

use std::collections::BTreeSet;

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

/// Checks a message for the server `own_id`, which is in term `own_term`.
pub(crate) fn check(message: &Message, own_id: u64, own_term: u64) -> Result<(), StepError> {
    if message.to != own_id || message.from == 0 || message.from == own_id {
        return Err(StepError::WrongRecipient);
    }
    // Proposals and leadership transfers are requested through a server's own handle, never by a peer.
    let kind = MessageType::from_i32(message.msg_type);
    let kind = kind.filter(|kind| !matches!(kind, MessageType::MsgPropose | MessageType::MsgTransferLeader));
    let kind = kind.ok_or(StepError::Unexpected)?;
    let is_valid = has_possible_numbers(message, kind, own_term)
        && match kind {
            MessageType::MsgAppend => has_possible_entries(message),
            MessageType::MsgSnapshot => is_possible(message.get_snapshot().get_metadata(), message.term),
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => message.entries.len() == 1,
            _ => true,
        };
    if is_valid { Ok(()) } else { Err(StepError::Malformed) }
}

fn has_possible_numbers(message: &Message, kind: MessageType, own_term: u64) -> bool {
    // raft-rs takes a message without a term for one of this server itself. Only requests to read have none.
    let has_term = message.term != 0;
    has_term != (kind == MessageType::MsgReadIndex)
        && message.term.saturating_sub(own_term) <= TERM_GAP_MAX
        && [message.index, message.commit, message.reject_hint].iter().all(|index| *index < INDEX_MAX)
        && message.priority >= 0
}

/// Whether the entries follow each other and the one before them. raft-rs takes term 0 for that of any entry beyond
/// its log, and so would append behind a gap.
fn has_possible_entries(message: &Message) -> bool {
    let terms = message.entries.iter().map(|entry| entry.term);
    message.log_term > 0
        && message.entries.iter().zip(message.index + 1..).all(|(entry, index)| entry.index == index)
        && [message.log_term].into_iter().chain(terms).chain([message.term]).is_sorted()
}

fn is_possible(snapshot: &SnapshotMetadata, term: u64) -> bool {
    (1..INDEX_MAX).contains(&snapshot.index)
        && (1..=term).contains(&snapshot.term)
        && is_possible_membership(snapshot.get_conf_state())
}

/// Whether raft-rs can have produced this membership: every server has one role, and only during a joint change are
/// there outgoing voters.
fn is_possible_membership(members: &ConfState) -> bool {
    let ConfState { voters, learners, voters_outgoing: outgoing, learners_next: next, auto_leave, .. } = members;
    let all: Vec<u64> = [&voters[..], learners, next].concat();
    let distinct = |ids: &[u64]| !ids.contains(&0) && ids.iter().collect::<BTreeSet<_>>().len() == ids.len();
    !voters.is_empty()
        && distinct(&all)
        && distinct(outgoing)
        && !learners.iter().any(|id| outgoing.contains(id))
        && next.iter().all(|id| outgoing.contains(id))
        && (!outgoing.is_empty() || !auto_leave)
}
