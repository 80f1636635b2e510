//! ACL tokens in Nomad's and Consul's JSON, for the routes that manage tokens and for logins.

use super::NO_TIME;
use crate::tokens::content_hash;
use catalog::Catalog;
use cluster_state::acl::AclToken;
use cluster_state::acl::consul::{ConsulToken, Grants, Identity, IdentityKind};
use consul_api::acl::{AclLink, NodeIdentity, ServiceIdentity, TemplateVariables, TemplatedPolicy, Token};
use model::RoleId;
use nomad_api::{go_duration, replies, rfc3339};

/// Converts a token. `secret` is empty unless the caller may see it.
pub fn to_nomad_token(catalog: &Catalog, token: &AclToken, secret: &str) -> replies::AclToken {
    let link = |id: &RoleId| replies::AclRoleLink {
        id: id.to_string(),
        name: catalog.acl().role(*id).map(|role| role.name.clone()).unwrap_or_default(),
    };
    let role_ids: Vec<String> = token.roles.iter().map(RoleId::to_string).collect();
    replies::AclToken {
        accessor_id: token.accessor.to_string(),
        secret_id: secret.to_owned(),
        name: token.name.clone(),
        kind: if token.is_management { "management" } else { "client" }.to_owned(),
        policies: (!token.is_management).then(|| token.policies.iter().cloned().collect()),
        roles: (!token.roles.is_empty()).then(|| token.roles.iter().map(link).collect()),
        global: token.is_global,
        hash: content_hash(&(&token.name, token.is_management, &token.policies, role_ids)),
        create_time: rfc3339(token.created_at),
        expiration_time: rfc3339(token.expires_at),
        expiration_ttl: if token.ttl.is_zero() { String::new() } else { go_duration(token.ttl) },
        create_index: token.created_at_index.0,
        modify_index: token.modified_at_index.0,
        task: None,
    }
}

pub fn to_consul_token(catalog: &Catalog, token: &ConsulToken, secret: &str) -> Token {
    let GrantFields { policies, service_identities, node_identities, templated_policies } =
        GrantFields::of(catalog, &token.grants);
    let roles = token.roles.iter().filter_map(|id| catalog.acl().consul_role(*id));
    let roles: Vec<_> = roles.map(|role| AclLink { id: role.id.to_string(), name: role.name.clone() }).collect();
    let grants = (&policies, &roles, &service_identities, &node_identities, &templated_policies);
    Token {
        accessor_id: token.accessor.to_string(),
        secret_id: secret.to_owned(),
        description: token.description.clone(),
        hash: content_hash(&(&token.description, token.is_local, grants)),
        policies,
        roles,
        service_identities,
        node_identities,
        templated_policies,
        local: token.is_local,
        auth_method: auth_method_of(token).to_owned(),
        expiration_time: rfc3339(token.expires_at),
        create_time: rfc3339(token.created_at).unwrap_or_else(|| NO_TIME.to_owned()),
        create_index: token.created_at_index.0,
        modify_index: token.modified_at_index.0,
        ..Token::default()
    }
}

/// Empty unless the token is from a login.
pub fn auth_method_of(token: &ConsulToken) -> &str {
    token.login.as_ref().map_or("", |login| &login.auth_method)
}

/// The fields that Consul's tokens and roles share.
#[derive(Default)]
pub struct GrantFields {
    pub policies: Vec<AclLink>,
    pub service_identities: Vec<ServiceIdentity>,
    pub node_identities: Vec<NodeIdentity>,
    pub templated_policies: Vec<TemplatedPolicy>,
}

impl GrantFields {
    /// Leaves out links to deleted policies.
    pub fn of(catalog: &Catalog, grants: &Grants) -> Self {
        let policies = grants.policies.iter().filter_map(|id| catalog.acl().consul_policy(*id));
        let policies =
            policies.map(|policy| AclLink { id: policy.id.to_string(), name: policy.name.clone() }).collect();
        let mut fields = Self { policies, ..Self::default() };
        for Identity { kind, name, datacenters } in grants.identities.iter().cloned() {
            match kind {
                IdentityKind::Service => {
                    fields.service_identities.push(ServiceIdentity { service_name: name, datacenters });
                }
                IdentityKind::Node => {
                    fields.node_identities.push(NodeIdentity { node_name: name, datacenter: datacenters.concat() });
                }
                IdentityKind::Template(template_name) => {
                    let template_variables = (!name.is_empty()).then_some(TemplateVariables { name });
                    fields.templated_policies.push(TemplatedPolicy { template_name, template_variables, datacenters });
                }
            }
        }
        fields
    }
}
