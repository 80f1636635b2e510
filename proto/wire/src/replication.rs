//! The stream in which an authoritative region sends its namespaces, policies, roles and global tokens.

use crate::convert::{ConvertError, ToPb, all, list};
use crate::pb;
use cluster_state::acl::replication::{ReplicatedEdit, ReplicationUpdate};
use model::Index;
use prost::Message;

pub fn encode(update: &ReplicationUpdate) -> pb::ReplicationUpdate {
    pb::ReplicationUpdate { edits: all(&update.edits), complete_at: update.complete_at.map(|index| index.0) }
}

pub fn decode(message: pb::ReplicationUpdate) -> Result<ReplicationUpdate, ConvertError> {
    Ok(ReplicationUpdate { edits: list(message.edits, "edits")?, complete_at: message.complete_at.map(Index) })
}

/// The size of the edit in a message or a command.
pub fn size_of(edit: &ReplicatedEdit) -> usize {
    ReplicatedEdit::to_pb(edit).encoded_len()
}
