//! Join tokens, which admit a server, an agent or another region to the cluster.

use super::Cluster;
use crate::refusals::check_name;
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Catalog};
use cluster_state::{JoinToken, Refusal, Table};
use model::{NodeStatus, Role, Timestamp};
use std::mem::take;

/// Maximum number of join tokens. Few are ever open; the limit keeps a runaway script from filling
/// the replicated state.
const JOIN_TOKENS_MAX: usize = 4096;

impl Cluster {
    pub fn join_token(&self, digest: &[u8; 32]) -> Option<&JoinToken> {
        self.join_tokens.get(digest)
    }

    pub(crate) fn join_tokens(&self) -> impl Iterator<Item = &JoinToken> {
        self.join_tokens.values()
    }

    /// The tokens that somebody could still join with.
    pub fn usable_join_tokens(&self, now: Timestamp) -> impl Iterator<Item = &JoinToken> {
        let is_current = move |token: &JoinToken| token.expires_at == Timestamp::NEVER || now < token.expires_at;
        self.join_tokens().filter(move |token| token.uses_left > 0 && is_current(token) && !token.marks_revoked_node())
    }

    pub(crate) fn revoke_join_token(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        digest: &[u8; 32],
    ) -> Result<(), Refusal> {
        let token = self.join_tokens.get(digest).ok_or(Refusal::TokenUnknown)?;
        // The record of a revoked node shares this table, but is no token. Removing it would end the revocation.
        if token.marks_revoked_node() {
            return Err(Refusal::TokenUnknown);
        }
        self.join_tokens.remove(digest);
        indexes.touch(Table::Tokens, at);
        Ok(())
    }

    pub(crate) fn create_join_token(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        token: &JoinToken,
    ) -> Result<(), Refusal> {
        if self.join_tokens.contains_key(&token.digest) {
            return Err(Refusal::TokenExists);
        }
        if self.join_tokens.len() >= JOIN_TOKENS_MAX {
            // Expired and used tokens were kept only so that their next use is refused with the exact reason.
            self.join_tokens =
                take(&mut self.join_tokens).into_iter().filter(|(_, token)| is_usable(token, at)).collect();
        }
        if self.join_tokens.len() >= JOIN_TOKENS_MAX {
            return Err(Refusal::TooManyTokens { max: JOIN_TOKENS_MAX as u32 });
        }
        self.join_tokens.insert(token.digest, token.clone());
        indexes.touch(Table::Tokens, at);
        Ok(())
    }
}

impl Catalog {
    pub(crate) fn use_join_token(
        &mut self,
        at: ApplyContext,
        digest: &[u8; 32],
        role: Role,
        name: &str,
        user: Option<[u8; 32]>,
    ) -> Result<(), Refusal> {
        let token = self.cluster.join_tokens.get(digest).ok_or(Refusal::TokenUnknown)?;
        if token.role != role {
            return Err(Refusal::TokenRole { requested: role });
        }

        // A retry by the last user of the token does not spend another use.
        let uses = u32::from(!token.was_last_used_by(user));
        if token.uses_left < uses {
            return Err(Refusal::TokenSpent);
        }
        if has_expired(token, at) {
            return Err(Refusal::TokenExpired);
        }

        let left = JoinToken { uses_left: token.uses_left - uses, last_user: user, ..token.clone() };
        self.check_name_free(role, name)?;
        self.cluster.join_tokens.insert(*digest, left);
        self.indexes.touch(Table::Tokens, at);
        Ok(())
    }

    /// Checks that no current member in this role has the name.
    fn check_name_free(&self, role: Role, name: &str) -> Result<(), Refusal> {
        check_name(name)?;
        let taken = match role {
            Role::Server => self.cluster.servers.values().any(|server| server.name == name),
            Role::Agent => self.nodes.iter().any(|node| node.name == name && node.status != NodeStatus::Down),
            Role::Region => return self.regions.check_region_free(name),
        };
        if taken { Err(Refusal::NameTaken { name: name.to_owned() }) } else { Ok(()) }
    }
}

fn has_expired(token: &JoinToken, at: ApplyContext) -> bool {
    token.expires_at != Timestamp::NEVER && token.expires_at <= at.time
}

fn is_usable(token: &JoinToken, at: ApplyContext) -> bool {
    token.uses_left > 0 && !has_expired(token, at)
}
