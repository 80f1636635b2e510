//! Tells the type of an encoded message from its first two bytes, so that it can be routed without being decoded.

use raft::eraftpb::MessageType;

/// The protobuf tag of a message's first field, its type: field 1, encoded as a varint.
const TYPE_TAG: u8 = 0x08;

const LEADERSHIP_TYPES: [MessageType; 7] = [
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgTimeoutNow,
];

/// Whether an encoded message announces a snapshot. Only a snapshot can be so large that it must not share a connection
/// with other messages.
pub fn is_snapshot(message: &[u8]) -> bool {
    has_type(message, MessageType::MsgSnapshot)
}

/// Whether an encoded message is a heartbeat, a vote, or the response to one. A leader that cannot exchange these in
/// time is replaced.
pub fn is_leadership_message(message: &[u8]) -> bool {
    LEADERSHIP_TYPES.into_iter().any(|kind| has_type(message, kind))
}

/// Whether an encoded message carries entries or a new commit index.
pub(crate) fn is_append(message: &[u8]) -> bool {
    has_type(message, MessageType::MsgAppend)
}

/// This does not work for the type with the number 0, which protobuf omits. That type is never sent to peers.
fn has_type(message: &[u8], kind: MessageType) -> bool {
    message.starts_with(&[TYPE_TAG, kind as u8])
}
