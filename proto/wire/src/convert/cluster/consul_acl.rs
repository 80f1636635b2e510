//! Conversions of Consul's tokens, policies and roles.

use crate::convert::{FieldContext, Result, ToModel, ToPb, message, present, to_uuid, uuid};
use crate::pb;
use cluster_state::acl::consul::{
    ConsulAclChange, ConsulAclRecords, ConsulPolicy, ConsulRole, ConsulToken, Grants, Identity, IdentityKind,
};

message! {
    ConsulToken = pb::ConsulToken {
        accessor, digest, sealed_secret, description, grants, roles, is_local, login, created_at, expires_at,
        created_at_index, modified_at_index,
    }
}

message! {
    ConsulPolicy = pb::ConsulPolicy { id, name, description, rules, datacenters, created_at_index, modified_at_index }
}

message! { ConsulRole = pb::ConsulRole { id, name, description, grants, created_at_index, modified_at_index } }

message! { Grants = pb::ConsulGrants { policies, identities } }

impl ToPb<pb::ConsulIdentity> for Identity {
    fn to_pb(&self) -> pb::ConsulIdentity {
        use pb::consul_identity::{Kind, Templated};
        let name = self.name.clone();
        let kind = match &self.kind {
            IdentityKind::Service => Kind::Service(name),
            IdentityKind::Node => Kind::Node(name),
            IdentityKind::Template(template) => Kind::Templated(Templated { template: template.clone(), name }),
        };
        pb::ConsulIdentity { kind: Some(kind), datacenters: self.datacenters.clone() }
    }
}

impl ToModel<Identity> for pb::ConsulIdentity {
    fn to_model(self) -> Result<Identity> {
        use pb::consul_identity::{Kind, Templated};
        let (kind, name) = match present(self.kind, "kind")? {
            Kind::Service(name) => (IdentityKind::Service, name),
            Kind::Node(name) => (IdentityKind::Node, name),
            Kind::Templated(Templated { template, name }) => (IdentityKind::Template(template), name),
        };
        Ok(Identity { kind, name, datacenters: self.datacenters })
    }
}

impl ToPb<pb::ConsulAclChange> for ConsulAclChange {
    fn to_pb(&self) -> pb::ConsulAclChange {
        use pb::consul_acl_change::Change;
        let change = match self {
            Self::Bootstrap(token) => Change::Bootstrap(token.to_pb()),
            Self::AddToken(token) => Change::AddToken(token.to_pb()),
            Self::UpdateToken(token) => Change::UpdateToken(token.to_pb()),
            Self::DeleteTokens(ids) => {
                Change::DeleteTokens(pb::Accessors { ids: ids.iter().map(|id| to_uuid(id.0)).collect() })
            }
            Self::SetPolicy(policy) => Change::SetPolicy(policy.to_pb()),
            Self::DeletePolicy(id) => Change::DeletePolicy(to_uuid(id.0)),
            Self::SetRole(role) => Change::SetRole(role.to_pb()),
            Self::DeleteRole(id) => Change::DeleteRole(to_uuid(id.0)),
        };
        pb::ConsulAclChange { change: Some(change) }
    }
}

impl ToModel<ConsulAclChange> for pb::ConsulAclChange {
    fn to_model(self) -> Result<ConsulAclChange> {
        use pb::consul_acl_change::Change;
        Ok(match present(self.change, "change")? {
            Change::Bootstrap(token) => ConsulAclChange::Bootstrap(token.to_model().at("bootstrap")?),
            Change::AddToken(token) => ConsulAclChange::AddToken(token.to_model().at("add_token")?),
            Change::UpdateToken(token) => ConsulAclChange::UpdateToken(token.to_model().at("update_token")?),
            Change::DeleteTokens(tokens) => ConsulAclChange::DeleteTokens(
                tokens.ids.iter().map(|id| uuid(id, "delete_tokens")).collect::<Result<_>>()?,
            ),
            Change::SetPolicy(policy) => ConsulAclChange::SetPolicy(policy.to_model().at("set_policy")?),
            Change::DeletePolicy(id) => ConsulAclChange::DeletePolicy(uuid(&id, "delete_policy")?),
            Change::SetRole(role) => ConsulAclChange::SetRole(role.to_model().at("set_role")?),
            Change::DeleteRole(id) => ConsulAclChange::DeleteRole(uuid(&id, "delete_role")?),
        })
    }
}

message! { ConsulAclRecords = pb::ConsulAclRecords { tokens, policies, roles, bootstrapped_at } }

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use cluster_state::acl::{AclChange, AclRecords, AclToken};
    use model::Index;
    use model::acl::{AclSettings, ConsulAclMode};
    use model::ids::PolicyId;
    use model::{AccessorId, RoleId, ServerId, Timestamp};

    fn records() -> ConsulAclRecords {
        let identity = |kind| Identity { kind, name: "web".to_owned(), datacenters: vec!["dc1".to_owned()] };
        let kinds = [IdentityKind::Service, IdentityKind::Node, IdentityKind::Template("builtin/node".to_owned())];
        let grants = Grants { policies: vec![PolicyId::from_random(1)], identities: kinds.map(identity).into() };
        let token = ConsulToken {
            accessor: AccessorId::from_random(2),
            digest: [3; 32],
            sealed_secret: Some(vec![4]),
            grants: grants.clone(),
            roles: vec![RoleId::from_random(5)],
            is_local: true,
            created_at: Timestamp(6),
            expires_at: Timestamp(7),
            modified_at_index: Index(8),
            ..ConsulToken::anonymous()
        };
        let policy = ConsulPolicy { datacenters: vec!["dc2".to_owned()], ..ConsulPolicy::global_management() };
        let role = ConsulRole {
            id: RoleId::from_random(5),
            name: "ops".to_owned(),
            description: "operators".to_owned(),
            grants,
            created_at_index: Index(9),
            modified_at_index: Index(10),
        };
        ConsulAclRecords { tokens: vec![token], policies: vec![policy], roles: vec![role], bootstrapped_at: Index(11) }
    }

    /// One change of each kind that needs feature level 11.
    pub(crate) fn changes() -> Vec<AclChange> {
        let ConsulAclRecords { tokens, policies, roles, .. } = records();
        let settings = AclSettings { nomad: Some(false), consul: Some(ConsulAclMode::Allow) };
        let changes = [
            ConsulAclChange::Bootstrap(tokens[0].clone()),
            ConsulAclChange::AddToken(tokens[0].clone()),
            ConsulAclChange::UpdateToken(tokens[0].clone()),
            ConsulAclChange::DeleteTokens(vec![tokens[0].accessor]),
            ConsulAclChange::SetPolicy(policies[0].clone()),
            ConsulAclChange::DeletePolicy(policies[0].id),
            ConsulAclChange::SetRole(roles[0].clone()),
            ConsulAclChange::DeleteRole(roles[0].id),
        ];
        let publish = AclChange::PublishSettings { server: ServerId(1), settings };
        let token = AclToken {
            sealed_secret: Some(vec![1]),
            ttl: std::time::Duration::from_secs(60),
            ..AclToken::management(AccessorId::from_random(2), [3; 32], "ci".to_owned())
        };
        changes.into_iter().map(AclChange::Consul).chain([publish, AclChange::RetypeToken(token)]).collect()
    }

    #[test]
    fn changes_and_records_survive_a_round_trip() {
        for change in changes() {
            assert_eq!(change.to_pb().to_model(), Ok(change));
        }
        let settings = vec![
            (ServerId(1), AclSettings { nomad: None, consul: Some(ConsulAclMode::Disabled) }),
            (ServerId(2), AclSettings { nomad: Some(false), consul: None }),
        ];
        let all = AclRecords { consul: records(), settings, ..AclRecords::default() };
        assert_eq!(all.to_pb().to_model(), Ok(all));
    }
}
