//! Conversions of ACL tokens, policies and roles.

use crate::convert::scalar::{span_or_zero, time, to_span_unless_zero};
use crate::convert::{
    FieldContext, Result, ToModel, ToPb, all, digest, enum_pairs, enumeration, list, optional, present, to_digest,
    to_uuid, uuid,
};
use crate::pb;
use cluster_state::acl::consul::ConsulAclRecords;
use cluster_state::acl::replication::ReplicationRecords;
use cluster_state::acl::sso::SsoRecords;
use cluster_state::acl::{AclChange, AclPolicy, AclRecords, AclRole, AclToken, TaskScope};
use model::acl::{AclSettings, ConsulAclMode};
use model::{Index, RoleId, ServerId};
use std::collections::BTreeSet;

impl ToPb<pb::AclToken> for AclToken {
    fn to_pb(&self) -> pb::AclToken {
        pb::AclToken {
            accessor: to_uuid(self.accessor.0),
            digest: to_digest(&self.digest),
            sealed_secret: self.sealed_secret.clone(),
            name: self.name.clone(),
            is_management: self.is_management,
            is_global: self.is_global,
            policies: self.policies.iter().cloned().collect(),
            roles: to_roles(&self.roles),
            created_at: self.created_at.0,
            expires_at: self.expires_at.0,
            ttl: to_span_unless_zero(self.ttl),
            login: self.login.as_deref().map(ToPb::to_pb),
            created_at_index: self.created_at_index.0,
            modified_at_index: self.modified_at_index.0,
        }
    }
}

impl ToModel<AclToken> for pb::AclToken {
    fn to_model(self) -> Result<AclToken> {
        Ok(AclToken {
            accessor: uuid(&self.accessor, "accessor")?,
            digest: digest(&self.digest, "digest")?,
            sealed_secret: self.sealed_secret,
            name: self.name,
            is_management: self.is_management,
            is_global: self.is_global,
            policies: self.policies.into_iter().collect(),
            roles: roles(&self.roles)?,
            created_at: time(self.created_at),
            expires_at: time(self.expires_at),
            ttl: span_or_zero(self.ttl, "ttl")?,
            login: optional(self.login, "login")?.map(Box::new),
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

fn to_roles(roles: &BTreeSet<RoleId>) -> Vec<Vec<u8>> {
    roles.iter().map(|id| to_uuid(id.0)).collect()
}

fn roles(ids: &[Vec<u8>]) -> Result<BTreeSet<RoleId>> {
    ids.iter().map(|id| uuid(id, "roles")).collect()
}

impl ToPb<pb::AclPolicy> for AclPolicy {
    fn to_pb(&self) -> pb::AclPolicy {
        pb::AclPolicy {
            name: self.name.clone(),
            description: self.description.clone(),
            rules: self.rules.clone(),
            tasks: self.tasks.as_ref().map(ToPb::to_pb),
            created_at_index: self.created_at_index.0,
            modified_at_index: self.modified_at_index.0,
        }
    }
}

impl ToModel<AclPolicy> for pb::AclPolicy {
    fn to_model(self) -> Result<AclPolicy> {
        Ok(AclPolicy {
            name: self.name,
            description: self.description,
            rules: self.rules,
            tasks: self.tasks.map(|tasks| tasks.to_model()).transpose()?,
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

impl ToPb<pb::TaskScope> for TaskScope {
    fn to_pb(&self) -> pb::TaskScope {
        let Self { namespace, job, group, task } = self.clone();
        pb::TaskScope { namespace, job, group, task }
    }
}

impl ToModel<TaskScope> for pb::TaskScope {
    fn to_model(self) -> Result<TaskScope> {
        let Self { namespace, job, group, task } = self;
        Ok(TaskScope { namespace, job, group, task })
    }
}

impl ToPb<pb::AclRole> for AclRole {
    fn to_pb(&self) -> pb::AclRole {
        pb::AclRole {
            id: to_uuid(self.id.0),
            name: self.name.clone(),
            description: self.description.clone(),
            policies: self.policies.iter().cloned().collect(),
            created_at_index: self.created_at_index.0,
            modified_at_index: self.modified_at_index.0,
        }
    }
}

impl ToModel<AclRole> for pb::AclRole {
    fn to_model(self) -> Result<AclRole> {
        Ok(AclRole {
            id: uuid(&self.id, "id")?,
            name: self.name,
            description: self.description,
            policies: self.policies.into_iter().collect(),
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

impl ToPb<pb::AclChange> for AclChange {
    fn to_pb(&self) -> pb::AclChange {
        use pb::acl_change::Change;
        let change = match self {
            AclChange::Bootstrap(token) => Change::Bootstrap(token.to_pb()),
            AclChange::AddToken(token) => Change::AddToken(token.to_pb()),
            AclChange::UpdateToken { accessor, name, policies, roles } => Change::EditToken(pb::EditAclToken {
                accessor: to_uuid(accessor.0),
                name: name.clone(),
                policies: policies.iter().cloned().collect(),
                roles: to_roles(roles),
            }),
            AclChange::RetypeToken(token) => Change::RetypeToken(token.to_pb()),
            AclChange::DeleteTokens(ids) => {
                Change::EndTokens(pb::Accessors { ids: ids.iter().map(|id| to_uuid(id.0)).collect() })
            }
            AclChange::SetPolicy(policy) => Change::SetPolicy(policy.to_pb()),
            AclChange::DeletePolicy { name } => Change::DeletePolicy(name.clone()),
            AclChange::SetRole(role) => Change::SetRole(role.to_pb()),
            AclChange::DeleteRole { id } => Change::DeleteRole(to_uuid(id.0)),
            AclChange::Consul(change) => Change::Consul(change.to_pb()),
            AclChange::PublishSettings { server, settings } => Change::PublishSettings((*server, *settings).to_pb()),
            AclChange::Sso(change) => Change::Sso(change.to_pb()),
            AclChange::Login { flow, token } => Change::Login(super::sso::to_login(flow.as_ref(), token)),
            AclChange::Replicate(change) => Change::Replicate(change.to_pb()),
        };
        pb::AclChange { change: Some(change) }
    }
}

impl ToModel<AclChange> for pb::AclChange {
    fn to_model(self) -> Result<AclChange> {
        use pb::acl_change::Change;
        Ok(match present(self.change, "change")? {
            Change::Bootstrap(token) => AclChange::Bootstrap(token.to_model().at("bootstrap")?),
            Change::AddToken(token) => AclChange::AddToken(token.to_model().at("add_token")?),
            Change::EditToken(edit) => AclChange::UpdateToken {
                accessor: uuid(&edit.accessor, "edit_token.accessor")?,
                name: edit.name,
                policies: edit.policies.into_iter().collect(),
                roles: roles(&edit.roles).at("edit_token")?,
            },
            Change::RetypeToken(token) => AclChange::RetypeToken(token.to_model().at("retype_token")?),
            Change::EndTokens(ended) => {
                AclChange::DeleteTokens(ended.ids.iter().map(|id| uuid(id, "end_tokens")).collect::<Result<_>>()?)
            }
            Change::SetPolicy(policy) => AclChange::SetPolicy(policy.to_model().at("set_policy")?),
            Change::DeletePolicy(name) => AclChange::DeletePolicy { name },
            Change::SetRole(role) => AclChange::SetRole(role.to_model().at("set_role")?),
            Change::DeleteRole(id) => AclChange::DeleteRole { id: uuid(&id, "delete_role")? },
            Change::Consul(change) => AclChange::Consul(change.to_model().at("consul")?),
            Change::Sso(change) => AclChange::Sso(change.to_model().at("sso")?),
            Change::Login(login) => super::sso::login(login).at("login")?,
            Change::Replicate(change) => AclChange::Replicate(change.to_model().at("replicate")?),
            Change::PublishSettings(settings) => {
                let (server, settings) = settings.to_model().at("publish_settings")?;
                AclChange::PublishSettings { server, settings }
            }
        })
    }
}

impl ToPb<pb::AclRecords> for AclRecords {
    fn to_pb(&self) -> pb::AclRecords {
        pb::AclRecords {
            tokens: all(&self.tokens),
            policies: all(&self.policies),
            roles: all(&self.roles),
            bootstrapped_at: self.bootstrapped_at.0,
            consul: (self.consul != ConsulAclRecords::default()).then(|| self.consul.to_pb()),
            settings: all(&self.settings),
            sso: (self.sso != SsoRecords::default()).then(|| self.sso.to_pb()),
            replication: (self.replication != ReplicationRecords::default()).then(|| self.replication.to_pb()),
        }
    }
}

impl ToModel<AclRecords> for pb::AclRecords {
    fn to_model(self) -> Result<AclRecords> {
        Ok(AclRecords {
            tokens: list(self.tokens, "tokens")?,
            policies: list(self.policies, "policies")?,
            roles: list(self.roles, "roles")?,
            bootstrapped_at: Index(self.bootstrapped_at),
            consul: optional(self.consul, "consul")?.unwrap_or_default(),
            settings: list(self.settings, "settings")?,
            sso: optional(self.sso, "sso")?.unwrap_or_default(),
            replication: optional(self.replication, "replication")?.unwrap_or_default(),
        })
    }
}

enum_pairs!(ConsulAclMode, pb::ConsulAclMode, Disabled, Allow, Shared, Deny);

impl ToPb<pb::AclSettings> for (ServerId, AclSettings) {
    fn to_pb(&self) -> pb::AclSettings {
        let (server, AclSettings { nomad, consul }) = *self;
        pb::AclSettings { server: server.0, nomad, consul: consul.map(|mode| mode.to_pb().into()) }
    }
}

impl ToModel<(ServerId, AclSettings)> for pb::AclSettings {
    fn to_model(self) -> Result<(ServerId, AclSettings)> {
        let consul = self.consul.map(|mode| enumeration::<pb::ConsulAclMode, _>(mode, "consul")).transpose()?;
        Ok((ServerId(self.server), AclSettings { nomad: self.nomad, consul }))
    }
}
