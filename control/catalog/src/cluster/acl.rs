//! ACL tokens, policies and roles of Nomad's kind, and the ACL settings that servers have published.

use super::consul_acl::{self, ConsulAclTables};
use super::replication::Copies;
use super::sso::SsoTables;
use crate::store::invalid;
use crate::watch::changes::diff_rows;
use crate::{ApplyContext, Catalog, Change};
use imbl::OrdMap;
use model::acl::{AclChange, AclPolicy, AclRecords, AclRole, AclSettings, AclToken, TaskScope};
use model::{AccessorId, Index, Refusal, RoleId, ServerId, Table, features};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Limits on the number of entries, so that a runaway client is stopped here and not by the server's memory.
pub(super) const TOKENS_MAX: usize = 1 << 16;
pub(super) const POLICIES_MAX: usize = 1 << 12;
pub(super) const RULES_BYTES_MAX: usize = 64 << 10;
const NAME_BYTES_MAX: usize = 128;
const TEXT_BYTES_MAX: usize = 256;

#[derive(Clone, Debug, Default)]
pub(crate) struct AclTables {
    pub(super) tokens: OrdMap<AccessorId, Arc<AclToken>>,
    pub(super) policies: OrdMap<String, Arc<AclPolicy>>,
    pub(super) roles: OrdMap<RoleId, Arc<AclRole>>,
    bootstrapped_at: Index,
    /// Derived from the tokens.
    by_digest: OrdMap<[u8; 32], AccessorId>,
    pub(super) consul: ConsulAclTables,
    settings: OrdMap<ServerId, AclSettings>,
    pub(super) sso: SsoTables,
    pub(super) copies: Copies,
}

impl Catalog {
    pub fn acl_token(&self, accessor: AccessorId) -> Option<&Arc<AclToken>> {
        self.acl.tokens.get(&accessor)
    }

    /// Looks a token up by the digest of its secret, so that timing reveals nothing about other secrets.
    pub fn acl_token_by_digest(&self, digest: &[u8; 32]) -> Option<&Arc<AclToken>> {
        self.acl_token(*self.acl.by_digest.get(digest)?)
    }

    pub fn acl_tokens(&self) -> impl Iterator<Item = &Arc<AclToken>> {
        self.acl.tokens.values()
    }

    pub fn acl_policy(&self, name: &str) -> Option<&Arc<AclPolicy>> {
        self.acl.policies.get(name)
    }

    pub fn acl_policies(&self) -> impl Iterator<Item = &Arc<AclPolicy>> {
        self.acl.policies.values()
    }

    pub fn acl_role(&self, id: RoleId) -> Option<&Arc<AclRole>> {
        self.acl.roles.get(&id)
    }

    pub fn acl_roles(&self) -> impl Iterator<Item = &Arc<AclRole>> {
        self.acl.roles.values()
    }

    /// The index at which the first management token was created; zero before that.
    pub fn acl_bootstrapped_at(&self) -> Index {
        self.acl.bootstrapped_at
    }

    /// The strictest ACL settings that servers have published. Those of a removed server count until another one
    /// publishes a setting for the same API.
    pub fn published_acl_settings(&self) -> AclSettings {
        self.acl.settings.values().copied().fold(AclSettings::default(), AclSettings::strictest)
    }

    /// Whether publishing these settings would change nothing.
    pub fn has_acl_settings(&self, server: ServerId, settings: AclSettings) -> bool {
        self.acl_settings_with(server, settings) == self.acl.settings
    }

    fn acl_settings_with(&self, server: ServerId, settings: AclSettings) -> OrdMap<ServerId, AclSettings> {
        let own = settings.or(self.acl.settings.get(&server).copied().unwrap_or_default());
        let others = self.acl.settings.iter().filter(|(id, _)| **id != server).map(|(id, published)| {
            (*id, if self.servers.contains_key(id) { *published } else { published.without(settings) })
        });
        others.chain([(server, own)]).filter(|(_, published)| *published != AclSettings::default()).collect()
    }

    pub(crate) fn change_acl(&mut self, at: ApplyContext, change: &AclChange) -> Result<(), Refusal> {
        self.check_local_change(change)?;
        match change {
            AclChange::Bootstrap(token) => {
                if self.acl.bootstrapped_at != Index(0) {
                    return Err(invalid("acl", "bootstrap already done"));
                }
                self.add_acl_token(at, token)?;
                self.acl.bootstrapped_at = at.index;
            }
            AclChange::AddToken(token) => self.add_acl_token(at, token)?,
            AclChange::UpdateToken { accessor, name, policies, roles } => {
                let (name, policies, roles) = (name.clone(), policies.clone(), roles.clone());
                self.edit_acl_token(at, *accessor, |existing| AclToken { name, policies, roles, ..existing })?;
            }
            AclChange::RetypeToken(token) => {
                let AclToken { accessor, name, policies, roles, is_management, .. } = token.clone();
                let edit = |existing| AclToken { name, policies, roles, is_management, ..existing };
                self.edit_acl_token(at, accessor, edit)?;
            }
            AclChange::DeleteTokens(accessors) => {
                accessors.iter().for_each(|accessor| self.acl.remove_token(*accessor))
            }
            AclChange::SetPolicy(policy) => self.set_acl_policy(at, policy)?,
            AclChange::DeletePolicy { name } => drop(self.acl.policies.remove(name)),
            AclChange::SetRole(role) => self.set_acl_role(at, role)?,
            AclChange::DeleteRole { id } => drop(self.acl.roles.remove(id)),
            AclChange::Consul(change) => self.change_consul_acl(at, change)?,
            AclChange::Sso(change) => self.change_sso(at, change)?,
            AclChange::Login { flow, token } => self.log_in(at, flow.as_ref(), token)?,
            AclChange::Replicate(change) => self.change_replication(at, change)?,
            AclChange::PublishSettings { server, settings } => {
                self.acl.settings = self.acl_settings_with(*server, *settings);
            }
        }
        self.touch(Table::Access, at);
        Ok(())
    }

    fn add_acl_token(&mut self, at: ApplyContext, token: &AclToken) -> Result<(), Refusal> {
        if self.acl.tokens.contains_key(&token.accessor) || self.acl.by_digest.contains_key(&token.digest) {
            return Err(invalid(&token.accessor.to_string(), "ACL token already exists"));
        }
        if self.acl.tokens.len() >= TOKENS_MAX {
            return Err(invalid(&token.name, "reached the limit of 65536 ACL tokens; delete some first"));
        }
        self.check_acl_token(token)?;
        self.acl.insert(AclToken {
            created_at: at.time,
            created_at_index: at.index,
            modified_at_index: at.index,
            ..token.clone()
        });
        Ok(())
    }

    fn edit_acl_token(
        &mut self,
        at: ApplyContext,
        accessor: AccessorId,
        edit: impl FnOnce(AclToken) -> AclToken,
    ) -> Result<(), Refusal> {
        let existing = self.acl_token(accessor).ok_or_else(|| invalid(&accessor.to_string(), "ACL token not found"))?;
        let edited = AclToken { modified_at_index: at.index, ..edit(AclToken::clone(existing)) };
        self.check_acl_token(&edited)?;
        self.acl.insert(edited);
        Ok(())
    }

    fn check_acl_token(&self, token: &AclToken) -> Result<(), Refusal> {
        check_token(token)?;
        self.check_references(&token.policies, &token.roles)
    }

    fn check_references(&self, policies: &BTreeSet<String>, roles: &BTreeSet<RoleId>) -> Result<(), Refusal> {
        if self.feature_level >= features::ACL_TOKEN_DETAILS {
            policies.iter().try_for_each(|name| check_name(name))?;
        } else if let Some(missing) = policies.iter().find(|name| self.acl_policy(name).is_none()) {
            return Err(invalid(missing, "ACL policy not found; apply it first"));
        }
        match roles.iter().find(|id| self.acl_role(**id).is_none()) {
            Some(missing) => Err(invalid(&missing.to_string(), "ACL role not found; create it first")),
            None => Ok(()),
        }
    }

    pub(super) fn set_acl_policy(&mut self, at: ApplyContext, policy: &AclPolicy) -> Result<(), Refusal> {
        check_name(&policy.name)?;
        check_text(&policy.name, &policy.description)?;
        if policy.rules.len() > RULES_BYTES_MAX {
            return Err(invalid(&policy.name, "rules exceed the limit of 64 KiB"));
        }
        policy.tasks.iter().try_for_each(|tasks| check_scope(&policy.name, tasks))?;
        let existing = self.acl_policy(&policy.name);
        if existing.is_none() && self.acl.policies.len() >= POLICIES_MAX {
            return Err(invalid(&policy.name, "reached the limit of 4096 ACL policies; delete some first"));
        }
        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let policy = AclPolicy { created_at_index, modified_at_index: at.index, ..policy.clone() };
        self.acl.policies.insert(policy.name.clone(), Arc::new(policy));
        Ok(())
    }

    fn set_acl_role(&mut self, at: ApplyContext, role: &AclRole) -> Result<(), Refusal> {
        check_role(role)?;
        if self.acl_roles().any(|existing| existing.name == role.name && existing.id != role.id) {
            return Err(invalid(&role.name, "another role has this name"));
        }
        let existing = self.acl_role(role.id);
        if existing.is_none() && self.acl.roles.len() >= POLICIES_MAX {
            return Err(invalid(&role.name, "reached the limit of 4096 ACL roles; delete some first"));
        }
        self.check_references(&role.policies, &BTreeSet::new())?;
        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let role = AclRole { created_at_index, modified_at_index: at.index, ..role.clone() };
        self.acl.roles.insert(role.id, Arc::new(role));
        Ok(())
    }
}

impl AclTables {
    pub(super) fn remove_token(&mut self, accessor: AccessorId) {
        if let Some(token) = self.tokens.remove(&accessor) {
            self.by_digest.remove(&token.digest);
        }
    }

    pub(super) fn insert(&mut self, token: AclToken) {
        self.by_digest.insert(token.digest, token.accessor);
        self.tokens.insert(token.accessor, Arc::new(token));
    }

    /// Takes over the published settings, which describe the servers and not the snapshot that they restore.
    pub fn keep_settings(&mut self, before: &AclTables) {
        self.settings = before.settings.clone();
    }

    pub fn changes_since(&self, older: &AclTables, changes: &mut Vec<Change>) {
        diff_rows(&older.policies, &self.policies, |row| changes.push(Change::Policy(row)));
        diff_rows(&older.roles, &self.roles, |row| changes.push(Change::Role(row)));
        diff_rows(&older.tokens, &self.tokens, |row| changes.push(Change::Token(row)));
    }

    pub fn records(&self) -> AclRecords {
        AclRecords {
            tokens: self.tokens.values().map(|token| AclToken::clone(token)).collect(),
            policies: self.policies.values().map(|policy| AclPolicy::clone(policy)).collect(),
            roles: self.roles.values().map(|role| AclRole::clone(role)).collect(),
            bootstrapped_at: self.bootstrapped_at,
            consul: self.consul.records(),
            settings: self.settings.iter().map(|(server, settings)| (*server, *settings)).collect(),
            sso: self.sso.records(),
            replication: self.copies.records(),
        }
    }

    pub fn from_records(records: AclRecords) -> Self {
        let mut acl = AclTables {
            policies: records.policies.into_iter().map(|policy| (policy.name.clone(), Arc::new(policy))).collect(),
            roles: records.roles.into_iter().map(|role| (role.id, Arc::new(role))).collect(),
            bootstrapped_at: records.bootstrapped_at,
            consul: ConsulAclTables::from_records(records.consul),
            settings: records.settings.into_iter().collect(),
            sso: SsoTables::from_records(records.sso),
            copies: Copies::from_records(records.replication),
            ..AclTables::default()
        };
        records.tokens.into_iter().for_each(|token| acl.insert(token));
        acl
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
    path.iter().try_for_each(|part| check_text(name, part))?;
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

/// Adjusts the indices of restored records, so that none is later than the restore.
pub(crate) fn rebase_indexes(at: Index, records: &mut AclRecords) {
    consul_acl::rebase_indexes(at, &mut records.consul);
    super::sso::rebase_indexes(at, &mut records.sso);
    let past = |index: Index| index.min(at);
    for token in &mut records.tokens {
        (token.created_at_index, token.modified_at_index) = (past(token.created_at_index), at);
    }
    for policy in &mut records.policies {
        (policy.created_at_index, policy.modified_at_index) = (past(policy.created_at_index), at);
    }
    for role in &mut records.roles {
        (role.created_at_index, role.modified_at_index) = (past(role.created_at_index), at);
    }
}
