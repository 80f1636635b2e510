//! Access control for both APIs: tokens, policies and roles, single sign-on, and replication between regions.

mod consul;
mod nomad;
mod replication;
mod revocations;
mod settings;
mod sso;

pub use replication::ReplicationPlan;

use crate::watch::changes::diff_rows;
use crate::{ApplyContext, Catalog, Change};
use cluster_state::acl::{AclChange, AclPolicy, AclRecords, AclRole, AclToken};
use cluster_state::{Refusal, Table};
use consul::ConsulAclTables;
use imbl::OrdMap;
use model::acl::AclSettings;
use model::{AccessorId, Index, RoleId, ServerId};
use replication::Copies;
use sso::SsoTables;
use std::sync::Arc;

/// Limits on the number of entries, so that a runaway client is stopped here and not by the server's memory.
const TOKENS_MAX: usize = 1 << 16;
const POLICIES_MAX: usize = 1 << 12;
const RULES_BYTES_MAX: usize = 64 << 10;

/// The ACL objects of both APIs. Fields and methods without `consul` in their name are about Nomad's.
#[derive(Clone, Debug, Default)]
pub struct Acl {
    tokens: OrdMap<AccessorId, Arc<AclToken>>,
    /// Derived from the tokens.
    by_digest: OrdMap<[u8; 32], AccessorId>,
    policies: OrdMap<String, Arc<AclPolicy>>,
    roles: OrdMap<RoleId, Arc<AclRole>>,
    bootstrapped_at: Index,
    consul: ConsulAclTables,
    /// The ACL settings that each server has published.
    settings: OrdMap<ServerId, AclSettings>,
    sso: SsoTables,
    copies: Copies,
    /// See [`AclRecords::displaced`].
    displaced: Arc<[AccessorId]>,
}

impl Catalog {
    pub(crate) fn change_acl(&mut self, at: ApplyContext, change: &AclChange) -> Result<(), Refusal> {
        self.acl.check_local_change(change)?;
        match change {
            AclChange::Bootstrap(token) => self.acl.bootstrap(at, token)?,
            AclChange::AddToken(token) => self.acl.add_token(at, token)?,
            AclChange::UpdateToken { accessor, name, policies, roles } => {
                let name = name.clone();
                let policies = policies.clone();
                let roles = roles.clone();
                self.acl.edit_token(at, *accessor, |existing| AclToken { name, policies, roles, ..existing })?;
            }
            AclChange::RetypeToken(token) => {
                let AclToken { accessor, name, policies, roles, is_management, .. } = token.clone();
                let edit = |existing| AclToken { name, policies, roles, is_management, ..existing };
                self.acl.edit_token(at, accessor, edit)?;
            }
            AclChange::DeleteTokens(accessors) => {
                for accessor in accessors {
                    self.acl.remove_token(*accessor);
                }
            }
            AclChange::SetPolicy(policy) => self.acl.set_policy(at, policy)?,
            AclChange::DeletePolicy { name } => {
                self.acl.policies.remove(name);
            }
            AclChange::SetRole(role) => self.acl.set_role(at, role)?,
            AclChange::DeleteRole { id } => {
                self.acl.roles.remove(id);
            }
            AclChange::Consul(change) => self.acl.change_consul(at, change)?,
            AclChange::Sso(change) => self.acl.change_sso(at, change)?,
            AclChange::Login { flow, token } => self.acl.log_in(at, flow.as_ref(), token)?,
            AclChange::Replicate(change) => self.change_replication(at, change)?,
            AclChange::PublishSettings { server, settings } => {
                self.acl.settings = self.acl.settings_with(&self.cluster, *server, *settings);
            }
        }
        self.indexes.touch(Table::Access, at);
        Ok(())
    }
}

impl Acl {
    fn remove_token(&mut self, accessor: AccessorId) {
        if let Some(token) = self.tokens.remove(&accessor) {
            self.by_digest.remove(&token.digest);
        }
    }

    fn insert_token(&mut self, token: AclToken) {
        self.by_digest.insert(token.digest, token.accessor);
        self.tokens.insert(token.accessor, Arc::new(token));
    }

    pub(crate) fn changes_since(&self, older: &Acl, changes: &mut Vec<Change>) {
        diff_rows(&older.policies, &self.policies, |row| changes.push(Change::Policy(row)));
        diff_rows(&older.roles, &self.roles, |row| changes.push(Change::Role(row)));
        diff_rows(&older.tokens, &self.tokens, |row| changes.push(Change::Token(row)));
    }

    pub(crate) fn records(&self) -> AclRecords {
        AclRecords {
            tokens: self.tokens.values().map(|token| AclToken::clone(token)).collect(),
            policies: self.policies.values().map(|policy| AclPolicy::clone(policy)).collect(),
            roles: self.roles.values().map(|role| AclRole::clone(role)).collect(),
            bootstrapped_at: self.bootstrapped_at,
            consul: self.consul.records(),
            settings: self.settings.iter().map(|(server, settings)| (*server, *settings)).collect(),
            sso: self.sso.records(),
            replication: self.copies.records(),
            displaced: self.displaced.to_vec(),
        }
    }

    pub(crate) fn from_records(records: AclRecords) -> Self {
        let mut acl = Acl {
            policies: records.policies.into_iter().map(|policy| (policy.name.clone(), Arc::new(policy))).collect(),
            roles: records.roles.into_iter().map(|role| (role.id, Arc::new(role))).collect(),
            bootstrapped_at: records.bootstrapped_at,
            consul: ConsulAclTables::from_records(records.consul),
            settings: records.settings.into_iter().collect(),
            sso: SsoTables::from_records(records.sso),
            copies: Copies::from_records(records.replication),
            displaced: records.displaced.into(),
            ..Acl::default()
        };
        for token in records.tokens {
            acl.insert_token(token);
        }
        acl
    }
}

/// Adjusts the indices of restored records, so that none is later than the restore.
pub(crate) fn rebase_indexes(at: Index, records: &mut AclRecords) {
    consul::rebase_indexes(at, &mut records.consul);
    sso::rebase_indexes(at, &mut records.sso);
    let clamp = |index: Index| index.min(at);
    for token in &mut records.tokens {
        token.created_at_index = clamp(token.created_at_index);
        token.modified_at_index = at;
    }
    for policy in &mut records.policies {
        policy.created_at_index = clamp(policy.created_at_index);
        policy.modified_at_index = at;
    }
    for role in &mut records.roles {
        role.created_at_index = clamp(role.created_at_index);
        role.modified_at_index = at;
    }
}
