//! Nomad's tokens, policies and roles.

use super::{Acl, POLICIES_MAX, RULES_BYTES_MAX, TOKENS_MAX};
use crate::ApplyContext;
use crate::features;
use crate::refusals::invalid;
use cluster_state::Refusal;
use cluster_state::acl::{AclPolicy, AclRole, AclToken, TaskScope};
use model::{AccessorId, Index, RoleId};
use std::collections::BTreeSet;
use std::sync::Arc;

const NAME_BYTES_MAX: usize = 128;
const TEXT_BYTES_MAX: usize = 256;

impl Acl {
    pub fn token(&self, accessor: AccessorId) -> Option<&Arc<AclToken>> {
        self.tokens.get(&accessor)
    }

    /// Looks a token up by the digest of its secret, so that timing reveals nothing about other secrets.
    pub fn token_by_digest(&self, digest: &[u8; 32]) -> Option<&Arc<AclToken>> {
        self.token(*self.by_digest.get(digest)?)
    }

    pub fn tokens(&self) -> impl Iterator<Item = &Arc<AclToken>> {
        self.tokens.values()
    }

    pub fn policy(&self, name: &str) -> Option<&Arc<AclPolicy>> {
        self.policies.get(name)
    }

    pub fn policies(&self) -> impl Iterator<Item = &Arc<AclPolicy>> {
        self.policies.values()
    }

    pub fn role(&self, id: RoleId) -> Option<&Arc<AclRole>> {
        self.roles.get(&id)
    }

    pub fn roles(&self) -> impl Iterator<Item = &Arc<AclRole>> {
        self.roles.values()
    }

    /// The index at which the first management token was created; zero before that.
    pub fn bootstrapped_at(&self) -> Index {
        self.bootstrapped_at
    }

    /// Adds the first management token. This succeeds only once in the life of a cluster.
    pub(super) fn bootstrap(&mut self, at: ApplyContext, token: &AclToken) -> Result<(), Refusal> {
        if self.bootstrapped_at != Index(0) {
            return Err(invalid("acl", "bootstrap already done"));
        }
        self.add_token(at, token)?;
        self.bootstrapped_at = at.index;
        Ok(())
    }

    pub(super) fn add_token(&mut self, at: ApplyContext, token: &AclToken) -> Result<(), Refusal> {
        if self.tokens.contains_key(&token.accessor) || self.by_digest.contains_key(&token.digest) {
            return Err(invalid(&token.accessor.to_string(), "ACL token already exists"));
        }
        if self.tokens.len() >= TOKENS_MAX {
            return Err(invalid(&token.name, "reached the limit of 65536 ACL tokens; delete some first"));
        }
        self.check_token_and_references(at, token)?;
        self.insert_token(AclToken {
            created_at: at.time,
            created_at_index: at.index,
            modified_at_index: at.index,
            ..token.clone()
        });
        Ok(())
    }

    pub(super) fn edit_token(
        &mut self,
        at: ApplyContext,
        accessor: AccessorId,
        edit: impl FnOnce(AclToken) -> AclToken,
    ) -> Result<(), Refusal> {
        let existing = self.token(accessor).ok_or_else(|| invalid(&accessor.to_string(), "ACL token not found"))?;
        let edited = AclToken { modified_at_index: at.index, ..edit(AclToken::clone(existing)) };
        self.check_token_and_references(at, &edited)?;
        self.insert_token(edited);
        Ok(())
    }

    fn check_token_and_references(&self, at: ApplyContext, token: &AclToken) -> Result<(), Refusal> {
        check_token(token)?;
        self.check_references(at, &token.policies, &token.roles)
    }

    fn check_references(
        &self,
        at: ApplyContext,
        policies: &BTreeSet<String>,
        roles: &BTreeSet<RoleId>,
    ) -> Result<(), Refusal> {
        // From this level on, a policy may be named before it exists.
        if at.feature_level >= features::ACL_TOKEN_DETAILS {
            for name in policies {
                check_name(name)?;
            }
        } else if let Some(missing) = policies.iter().find(|name| self.policy(name).is_none()) {
            return Err(invalid(missing, "ACL policy not found; apply it first"));
        }
        match roles.iter().find(|id| self.role(**id).is_none()) {
            Some(missing) => Err(invalid(&missing.to_string(), "ACL role not found; create it first")),
            None => Ok(()),
        }
    }

    pub(super) fn set_policy(&mut self, at: ApplyContext, policy: &AclPolicy) -> Result<(), Refusal> {
        check_name(&policy.name)?;
        check_text(&policy.name, &policy.description)?;
        if policy.rules.len() > RULES_BYTES_MAX {
            return Err(invalid(&policy.name, "rules exceed the limit of 64 KiB"));
        }
        if let Some(tasks) = &policy.tasks {
            check_scope(&policy.name, tasks)?;
        }
        let existing = self.policy(&policy.name);
        if existing.is_none() && self.policies.len() >= POLICIES_MAX {
            return Err(invalid(&policy.name, "reached the limit of 4096 ACL policies; delete some first"));
        }
        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let policy = AclPolicy { created_at_index, modified_at_index: at.index, ..policy.clone() };
        self.policies.insert(policy.name.clone(), Arc::new(policy));
        Ok(())
    }

    pub(super) fn set_role(&mut self, at: ApplyContext, role: &AclRole) -> Result<(), Refusal> {
        check_role(role)?;
        if self.roles().any(|existing| existing.name == role.name && existing.id != role.id) {
            return Err(invalid(&role.name, "another role has this name"));
        }
        let existing = self.role(role.id);
        if existing.is_none() && self.roles.len() >= POLICIES_MAX {
            return Err(invalid(&role.name, "reached the limit of 4096 ACL roles; delete some first"));
        }
        self.check_references(at, &role.policies, &BTreeSet::new())?;
        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let role = AclRole { created_at_index, modified_at_index: at.index, ..role.clone() };
        self.roles.insert(role.id, Arc::new(role));
        Ok(())
    }
}

pub(super) fn check_token(token: &AclToken) -> Result<(), Refusal> {
    check_text(&token.name, &token.name)?;
    let has_grants = !token.policies.is_empty() || !token.roles.is_empty();
    if token.is_management && has_grants {
        return Err(invalid(&token.name, "a management token cannot have policies or roles"));
    }
    if !token.is_management && !has_grants {
        return Err(invalid(&token.name, "a client token requires at least one policy or role"));
    }
    Ok(())
}

pub(super) fn check_role(role: &AclRole) -> Result<(), Refusal> {
    check_name(&role.name)?;
    check_text(&role.name, &role.description)?;
    if role.policies.is_empty() {
        return Err(invalid(&role.name, "a role requires at least one policy"));
    }
    Ok(())
}

fn check_name(name: &str) -> Result<(), Refusal> {
    let usable = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(usable) {
        Ok(())
    } else {
        Err(invalid(name, "invalid name: expected 1 to 128 letters, digits, `-` or `_`"))
    }
}

/// A scope has no gaps: one that names a task must name its group, too.
fn check_scope(name: &str, tasks: &TaskScope) -> Result<(), Refusal> {
    let path = [&tasks.namespace, &tasks.job, &tasks.group, &tasks.task];
    for part in path {
        check_text(name, part)?;
    }
    let has_gap = tasks.namespace.is_empty() || path.windows(2).any(|pair| pair[0].is_empty() && !pair[1].is_empty());
    if has_gap {
        Err(invalid(name, "incomplete job ACL: a task requires its group, a group its job, and a job its namespace"))
    } else {
        Ok(())
    }
}

fn check_text(name: &str, text: &str) -> Result<(), Refusal> {
    if text.len() <= TEXT_BYTES_MAX && !text.chars().any(char::is_control) {
        Ok(())
    } else {
        Err(invalid(name, "names and descriptions must not exceed 256 bytes or contain control characters"))
    }
}
