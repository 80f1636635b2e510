//! Barred nodes, whose certificates are no longer accepted because somebody else may have them.
//!
//! A barred node is recorded as a join token that nobody can present: every release preserves
//! tokens, even when restoring a snapshot.

use crate::nodes::status;
use crate::raft::replica::{ProposeError, ServerState};
use crate::state::watch::Topic;
use catalog::Catalog;
use model::{Command, JoinToken, NodeId, NodeStatus, NodeStatusChange, Refusal, Role, Table, Timestamp};
use std::sync::Arc;

/// The message for a barred node.
pub(crate) const REVOKED: &str = "this node was barred; to bring the machine back, run `meshctl agent purge`, delete the agent's data directory and join with a new token";

/// The digest of the token that marks a node as barred. The catalog identifies real tokens by the
/// digest of 16 secret bytes; this input is longer, so no real token has the same digest.
fn digest(id: NodeId) -> [u8; 32] {
    pki::sha256(format!("meshctl barred node 1\0{id}").as_bytes())
}

pub(crate) fn is_revoked(catalog: &Catalog, id: NodeId) -> bool {
    catalog.token(&digest(id)).is_some()
}

/// Resolves when the node is barred.
pub(crate) async fn when_revoked(member: Arc<ServerState>, id: NodeId) {
    let watch = member.watches.subscribe(vec![Topic::Table(Table::Tokens)]);
    while !is_revoked(&member.snapshot(), id) {
        watch.changed().await;
    }
}

/// Bars the node permanently: its certificates are neither accepted nor renewed, and its
/// allocations are replaced.
pub(crate) async fn revoke(member: &ServerState, id: NodeId) -> Result<(), ProposeError> {
    let row = JoinToken {
        digest: digest(id),
        role: Role::Agent,
        uses_left: 1,
        expires_at: Timestamp::NEVER,
        last_user: None,
    };
    match member.propose(Command::CreateToken(row)).await {
        Ok(_) | Err(ProposeError::Refused(Refusal::TokenExists)) => {}
        Err(error) => return Err(error),
    }
    tracing::warn!(node = %id, "a node is barred");
    loop {
        let catalog = member.snapshot();
        let Some(node) = catalog.node(id).filter(|node| node.status != NodeStatus::Down) else { return Ok(()) };
        let reason = "it was barred".to_owned();
        match status::set_status(
            member,
            &catalog,
            &NodeStatusChange { id, epoch: node.epoch, status: NodeStatus::Down, reason },
        )
        .await
        {
            // If the node's agent has connected in the meantime, the node has a new epoch and must
            // be declared down again.
            Ok(()) | Err(ProposeError::Refused(Refusal::EpochStale { .. })) => {}
            Err(error) => return Err(error),
        }
    }
}
