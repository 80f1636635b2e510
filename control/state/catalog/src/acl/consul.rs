//! Consul's tokens, policies and roles. The anonymous token and the built-in policies always exist.

use super::{Acl, POLICIES_MAX, RULES_BYTES_MAX, TOKENS_MAX};
use crate::ApplyContext;
use crate::refusals::invalid;
use cluster_state::Refusal;
use cluster_state::acl::consul::{ConsulAclChange, ConsulAclRecords, ConsulPolicy, ConsulRole, ConsulToken, Grants};
use imbl::OrdMap;
use model::ids::PolicyId;
use model::{AccessorId, Index, RoleId};
use std::sync::Arc;

const DESCRIPTION_BYTES_MAX: usize = 4096;
/// Maximum number of policies, identities and roles of one token or role.
const LINKS_MAX: usize = 1024;

#[derive(Clone, Debug)]
pub(super) struct ConsulAclTables {
    pub(super) tokens: OrdMap<AccessorId, Arc<ConsulToken>>,
    pub(super) policies: OrdMap<PolicyId, Arc<ConsulPolicy>>,
    pub(super) roles: OrdMap<RoleId, Arc<ConsulRole>>,
    bootstrapped_at: Index,
    /// Derived from the tokens.
    by_digest: OrdMap<[u8; 32], AccessorId>,
}

impl Acl {
    pub fn consul_token(&self, accessor: AccessorId) -> Option<&Arc<ConsulToken>> {
        self.consul.tokens.get(&accessor)
    }

    pub fn consul_token_by_digest(&self, digest: &[u8; 32]) -> Option<&Arc<ConsulToken>> {
        self.consul_token(*self.consul.by_digest.get(digest)?)
    }

    pub fn consul_tokens(&self) -> impl Iterator<Item = &Arc<ConsulToken>> {
        self.consul.tokens.values()
    }

    pub fn consul_policy(&self, id: PolicyId) -> Option<&Arc<ConsulPolicy>> {
        self.consul.policies.get(&id)
    }

    /// The policy with this name. Names are not case-sensitive.
    pub fn consul_policy_named(&self, name: &str) -> Option<&Arc<ConsulPolicy>> {
        self.consul_policies().find(|policy| policy.name.eq_ignore_ascii_case(name))
    }

    pub fn consul_policies(&self) -> impl Iterator<Item = &Arc<ConsulPolicy>> {
        self.consul.policies.values()
    }

    pub fn consul_role(&self, id: RoleId) -> Option<&Arc<ConsulRole>> {
        self.consul.roles.get(&id)
    }

    /// The role with this name. Names are not case-sensitive.
    pub fn consul_role_named(&self, name: &str) -> Option<&Arc<ConsulRole>> {
        self.consul_roles().find(|role| role.name.eq_ignore_ascii_case(name))
    }

    pub fn consul_roles(&self) -> impl Iterator<Item = &Arc<ConsulRole>> {
        self.consul.roles.values()
    }

    /// The index at which Consul's first management token was created; zero before that.
    pub fn consul_bootstrapped_at(&self) -> Index {
        self.consul.bootstrapped_at
    }

    pub(super) fn change_consul(&mut self, at: ApplyContext, change: &ConsulAclChange) -> Result<(), Refusal> {
        match change {
            ConsulAclChange::Bootstrap(token) => {
                if self.consul.bootstrapped_at != Index(0) {
                    return Err(invalid("acl", "ACL bootstrap no longer allowed"));
                }
                self.add_consul_token(at, token)?;
                self.consul.bootstrapped_at = at.index;
            }
            ConsulAclChange::AddToken(token) => self.add_consul_token(at, token)?,
            ConsulAclChange::UpdateToken(token) => self.update_consul_token(at, token)?,
            ConsulAclChange::DeleteTokens(accessors) if accessors.contains(&ConsulToken::ANONYMOUS) => {
                return Err(invalid("anonymous", "the anonymous token cannot be deleted; remove its policies instead"));
            }
            ConsulAclChange::DeleteTokens(accessors) => {
                for accessor in accessors {
                    self.consul.remove_token(*accessor);
                }
            }
            ConsulAclChange::SetPolicy(policy) => self.set_consul_policy(at, policy)?,
            ConsulAclChange::DeletePolicy(ConsulPolicy::GLOBAL_MANAGEMENT) => {
                return Err(invalid("global-management", "the built-in policy cannot be deleted"));
            }
            ConsulAclChange::DeletePolicy(ConsulPolicy::GLOBAL_READ_ONLY) => {
                return Err(invalid("builtin/global-read-only", "the built-in policy cannot be deleted"));
            }
            ConsulAclChange::DeletePolicy(id) => {
                self.consul.policies.remove(id);
            }
            ConsulAclChange::SetRole(role) => self.set_consul_role(at, role)?,
            ConsulAclChange::DeleteRole(id) => {
                self.consul.roles.remove(id);
            }
        }
        Ok(())
    }

    pub(super) fn add_consul_token(&mut self, at: ApplyContext, token: &ConsulToken) -> Result<(), Refusal> {
        let name = token.accessor.to_string();
        if self.consul_token(token.accessor).is_some() || self.consul_token_by_digest(&token.digest).is_some() {
            return Err(invalid(&name, "ACL token already exists"));
        }
        if self.consul.tokens.len() >= TOKENS_MAX {
            return Err(invalid(&name, "reached the limit of 65536 ACL tokens; delete some first"));
        }
        self.check_consul_links(&name, &token.description, &token.grants, &token.roles)?;
        self.consul.insert_token(ConsulToken {
            created_at: at.time,
            created_at_index: at.index,
            modified_at_index: at.index,
            ..token.clone()
        });
        Ok(())
    }

    fn update_consul_token(&mut self, at: ApplyContext, token: &ConsulToken) -> Result<(), Refusal> {
        let name = token.accessor.to_string();
        let existing = self.consul_token(token.accessor).ok_or_else(|| invalid(&name, "ACL token not found"))?;
        self.check_consul_links(&name, &token.description, &token.grants, &token.roles)?;
        let edited = ConsulToken {
            description: token.description.clone(),
            grants: token.grants.clone(),
            roles: token.roles.clone(),
            modified_at_index: at.index,
            ..ConsulToken::clone(existing)
        };
        self.consul.insert_token(edited);
        Ok(())
    }

    fn set_consul_policy(&mut self, at: ApplyContext, policy: &ConsulPolicy) -> Result<(), Refusal> {
        let name = &policy.name;
        check_policy(policy)?;
        if self.consul_policy_named(name).is_some_and(|other| other.id != policy.id) {
            return Err(invalid(name, "another policy has this name"));
        }

        let existing = self.consul_policy(policy.id);
        // The read-only policy does not count, because servers without it must refuse the same commands.
        if existing.is_none() && self.consul.policies.len() > POLICIES_MAX {
            return Err(invalid(name, "reached the limit of 4096 ACL policies; delete some first"));
        }

        let built_in = existing.filter(|existing| ConsulPolicy::is_built_in(existing.id));
        if built_in.is_some_and(|built_in| built_in.rules != policy.rules || !policy.datacenters.is_empty()) {
            return Err(invalid(name, "only the name and the description of the built-in policy can be changed"));
        }

        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let policy = ConsulPolicy { created_at_index, modified_at_index: at.index, ..policy.clone() };
        self.consul.policies.insert(policy.id, Arc::new(policy));
        Ok(())
    }

    fn set_consul_role(&mut self, at: ApplyContext, role: &ConsulRole) -> Result<(), Refusal> {
        self.check_consul_links(&role.name, &role.description, &role.grants, &[])?;
        if self.consul_role_named(&role.name).is_some_and(|other| other.id != role.id) {
            return Err(invalid(&role.name, "another role has this name"));
        }
        let existing = self.consul_role(role.id);
        if existing.is_none() && self.consul.roles.len() >= POLICIES_MAX {
            return Err(invalid(&role.name, "reached the limit of 4096 ACL roles; delete some first"));
        }
        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let role = ConsulRole { created_at_index, modified_at_index: at.index, ..role.clone() };
        self.consul.roles.insert(role.id, Arc::new(role));
        Ok(())
    }

    fn check_consul_links(&self, name: &str, text: &str, grants: &Grants, roles: &[RoleId]) -> Result<(), Refusal> {
        check_sizes(name, text, grants, roles)?;
        if let Some(missing) = grants.policies.iter().find(|id| self.consul_policy(**id).is_none()) {
            return Err(invalid(&missing.to_string(), "ACL policy not found; create it first"));
        }
        match roles.iter().find(|id| self.consul_role(**id).is_none()) {
            Some(missing) => Err(invalid(&missing.to_string(), "ACL role not found; create it first")),
            None => Ok(()),
        }
    }
}

impl ConsulAclTables {
    pub(super) fn remove_token(&mut self, accessor: AccessorId) {
        if let Some(token) = self.tokens.remove(&accessor) {
            self.by_digest.remove(&token.digest);
        }
    }

    pub(super) fn insert_token(&mut self, token: ConsulToken) {
        self.by_digest.insert(token.digest, token.accessor);
        self.tokens.insert(token.accessor, Arc::new(token));
    }

    /// Leaves out unchanged built-in records, so that a cluster below their feature level writes nothing new.
    pub(super) fn records(&self) -> ConsulAclRecords {
        let anonymous = ConsulToken::anonymous();
        let built_in = ConsulPolicy::all_built_in();
        ConsulAclRecords {
            tokens: self.tokens.values().map(AsRef::as_ref).filter(|token| **token != anonymous).cloned().collect(),
            policies: self
                .policies
                .values()
                .map(AsRef::as_ref)
                .filter(|one| !built_in.contains(one))
                .cloned()
                .collect(),
            roles: self.roles.values().map(AsRef::as_ref).cloned().collect(),
            bootstrapped_at: self.bootstrapped_at,
        }
    }

    pub(super) fn from_records(records: ConsulAclRecords) -> Self {
        // The stored records come after the built-in ones, and so replace those that have been edited.
        let policies = ConsulPolicy::all_built_in().into_iter().chain(records.policies);
        let mut tables = Self {
            tokens: OrdMap::new(),
            policies: policies.map(|policy| (policy.id, Arc::new(policy))).collect(),
            roles: records.roles.into_iter().map(|role| (role.id, Arc::new(role))).collect(),
            bootstrapped_at: records.bootstrapped_at,
            by_digest: OrdMap::new(),
        };
        for token in [ConsulToken::anonymous()].into_iter().chain(records.tokens) {
            tables.insert_token(token);
        }
        tables
    }
}

impl Default for ConsulAclTables {
    fn default() -> Self {
        Self::from_records(ConsulAclRecords::default())
    }
}

pub(super) fn check_policy(policy: &ConsulPolicy) -> Result<(), Refusal> {
    check_description(&policy.name, &policy.description)?;
    if policy.rules.len() > RULES_BYTES_MAX {
        return Err(invalid(&policy.name, "rules exceed the limit of 64 KiB"));
    }
    Ok(())
}

pub(super) fn check_sizes(name: &str, text: &str, grants: &Grants, roles: &[RoleId]) -> Result<(), Refusal> {
    check_description(name, text)?;
    if grants.policies.len() + grants.identities.len() + roles.len() > LINKS_MAX {
        return Err(invalid(name, "policies, roles and identities exceed the limit of 1024; combine policies"));
    }
    Ok(())
}

fn check_description(name: &str, text: &str) -> Result<(), Refusal> {
    if text.len() <= DESCRIPTION_BYTES_MAX {
        Ok(())
    } else {
        Err(invalid(name, "the description exceeds the limit of 4096 bytes"))
    }
}

/// Adjusts the indices of restored records, so that none is later than the restore.
pub(super) fn rebase_indexes(at: Index, records: &mut ConsulAclRecords) {
    let tokens = records.tokens.iter_mut().map(|one| (&mut one.created_at_index, &mut one.modified_at_index));
    let policies = records.policies.iter_mut().map(|one| (&mut one.created_at_index, &mut one.modified_at_index));
    let roles = records.roles.iter_mut().map(|one| (&mut one.created_at_index, &mut one.modified_at_index));
    for (created, modified) in tokens.chain(policies).chain(roles) {
        *created = at.min(*created);
        *modified = at;
    }
}
