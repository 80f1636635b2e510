//! Conversions of ACL tokens, policies and roles.

use crate::convert::{FieldContext, Result, ToModel, ToPb, enum_pairs, enumeration, message, present, to_uuid, uuid};
use crate::pb;
use cluster_state::acl::{AclChange, AclPolicy, AclRecords, AclRole, AclToken, TaskScope};
use model::acl::{AclSettings, ConsulAclMode};
use model::{RoleId, ServerId};
use std::collections::BTreeSet;

message! {
    AclToken = pb::AclToken {
        accessor, digest, sealed_secret, name, is_management, is_global, policies, roles, created_at, expires_at,
        ttl with omit_default, login, created_at_index, modified_at_index,
    }
}

fn to_roles(roles: &BTreeSet<RoleId>) -> Vec<Vec<u8>> {
    roles.iter().map(|id| to_uuid(id.0)).collect()
}

fn roles(ids: &[Vec<u8>]) -> Result<BTreeSet<RoleId>> {
    ids.iter().map(|id| uuid(id, "roles")).collect()
}

message! { AclPolicy = pb::AclPolicy { name, description, rules, tasks, created_at_index, modified_at_index } }

message! { TaskScope = pb::TaskScope { namespace, job, group, task } }

message! { AclRole = pb::AclRole { id, name, description, policies, created_at_index, modified_at_index } }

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

message! {
    AclRecords = pb::AclRecords {
        tokens, policies, roles, bootstrapped_at, consul with omit_default, settings, sso with omit_default,
        replication with omit_default, displaced,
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
