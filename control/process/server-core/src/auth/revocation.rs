//! Revoked nodes (`meshctl node bar`), whose certificates are no longer accepted because they may be compromised.
//!
//! A revocation is stored as a join token that nobody can present: every release preserves tokens, even when restoring
//! a snapshot.

use crate::raft::Replica;
use crate::state::watch::Topic;
use catalog::Catalog;
use cluster_state::{JoinToken, Table};
use model::{NodeId, Role, Timestamp};
use std::sync::Arc;

/// The message for a revoked node.
pub const REVOKED: &str = "this node's certificate is revoked (`meshctl node bar`); to bring the machine back, run `meshctl agent \
         purge`, delete the agent's data directory and join with a new token";

/// The digest of the token that marks a node as revoked. The catalog identifies real tokens by the digest of 16 secret
/// bytes; this input is longer, so no real token has the same digest.
fn digest(id: NodeId) -> [u8; 32] {
    pki::sha256(format!("meshctl barred node 1\0{id}").as_bytes())
}

pub fn is_revoked(catalog: &Catalog, id: NodeId) -> bool {
    catalog.cluster().join_token(&digest(id)).is_some()
}

/// Resolves when the node is revoked.
pub async fn when_revoked(replica: Arc<Replica>, id: NodeId) {
    let watch = replica.watches().subscribe(vec![Topic::Table(Table::Tokens)]);
    while !is_revoked(&replica.snapshot(), id) {
        watch.changed().await;
    }
}

/// The join token that marks the node as revoked.
pub fn marker(id: NodeId) -> JoinToken {
    JoinToken { digest: digest(id), role: Role::Agent, uses_left: 1, expires_at: Timestamp::NEVER, last_user: None }
}
