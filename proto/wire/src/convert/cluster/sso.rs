//! Conversions of auth methods, binding rules and logins.

use crate::convert::{
    FieldContext, Result, ToModel, ToPb, enum_pairs, enumeration, message, optional, present, span, to_span, to_uuid,
    uuid,
};
use crate::pb;
use cluster_state::acl::AclChange;
use cluster_state::acl::sso::{
    AuthConfig, AuthMethod, AuthMethodKind, BindType, BindingRule, Login, LoginToken, Revision, SsoChange, SsoRecords,
    UsedFlow,
};
use model::acl::Api;

enum_pairs!(Api, pb::SsoApi, Nomad, Consul);
enum_pairs!(AuthMethodKind, pb::AuthMethodKind, Oidc, Jwt);
enum_pairs!(BindType, pb::BindType, Role, Policy, Management, Service, Node, TemplatedPolicy);

fn to_api(api: Api) -> i32 {
    ToPb::<pb::SsoApi>::to_pb(&api).into()
}

fn api(number: i32) -> Result<Api> {
    enumeration::<pb::SsoApi, _>(number, "api")
}

message! {
    AuthMethod = pb::AuthMethod {
        name, kind, display_name, description, is_default, is_global, is_explicitly_local, token_ttl with omit_default,
        token_name_format, config, sealed_client_secret, revision,
    }
    to_pb(method) { api: to_api(method.api) }
    to_model(stored) { api: api(stored.api)? }
}

impl ToPb<pb::AuthConfig> for AuthConfig {
    fn to_pb(&self) -> pb::AuthConfig {
        let config = self.clone();
        pb::AuthConfig {
            discovery_url: config.discovery_url,
            discovery_ca_pems: config.discovery_ca_pems,
            jwks_url: config.jwks_url,
            jwks_ca_pem: config.jwks_ca_pem,
            public_key_pems: config.public_key_pems,
            client_id: config.client_id,
            scopes: config.scopes,
            redirect_uris: config.redirect_uris,
            skips_user_info: config.skips_user_info,
            is_pkce_requested: config.is_pkce_requested,
            audiences: config.audiences,
            issuers: config.issuers,
            algorithms: config.algorithms,
            expiration_leeway: config.expiration_leeway.map(to_span),
            not_before_leeway: config.not_before_leeway.map(to_span),
            clock_skew_leeway: config.clock_skew_leeway.map(to_span),
            claim_mappings: config.claim_mappings,
            list_claim_mappings: config.list_claim_mappings,
        }
    }
}

impl ToModel<AuthConfig> for pb::AuthConfig {
    fn to_model(self) -> Result<AuthConfig> {
        let leeway = |value: Option<pb::Span>, field: &str| value.map(|value| span(Some(value), field)).transpose();
        Ok(AuthConfig {
            discovery_url: self.discovery_url,
            discovery_ca_pems: self.discovery_ca_pems,
            jwks_url: self.jwks_url,
            jwks_ca_pem: self.jwks_ca_pem,
            public_key_pems: self.public_key_pems,
            client_id: self.client_id,
            scopes: self.scopes,
            redirect_uris: self.redirect_uris,
            skips_user_info: self.skips_user_info,
            is_pkce_requested: self.is_pkce_requested,
            audiences: self.audiences,
            issuers: self.issuers,
            algorithms: self.algorithms,
            expiration_leeway: leeway(self.expiration_leeway, "expiration_leeway")?,
            not_before_leeway: leeway(self.not_before_leeway, "not_before_leeway")?,
            clock_skew_leeway: leeway(self.clock_skew_leeway, "clock_skew_leeway")?,
            claim_mappings: self.claim_mappings,
            list_claim_mappings: self.list_claim_mappings,
        })
    }
}

message! {
    BindingRule = pb::BindingRule {
        id, auth_method, description, selector, bind_type, bind_name, bind_variable, revision,
    }
    to_pb(rule) { api: to_api(rule.api) }
    to_model(stored) { api: api(stored.api)? }
}

message! { Revision = pb::SsoRevision { created_at, modified_at, created_at_index, modified_at_index } }

message! { Login = pb::Login { auth_method, user } }

message! { UsedFlow = pb::UsedFlow { expires_at, digest } }

pub(super) fn to_login(flow: Option<&UsedFlow>, token: &LoginToken) -> pb::AclLogin {
    let token = match token {
        LoginToken::Nomad(token) => pb::acl_login::Token::Nomad(token.to_pb()),
        LoginToken::Consul(token) => pb::acl_login::Token::Consul(token.to_pb()),
    };
    pb::AclLogin { flow: flow.map(ToPb::to_pb), token: Some(token) }
}

pub(super) fn login(login: pb::AclLogin) -> Result<AclChange> {
    let token = match present(login.token, "token")? {
        pb::acl_login::Token::Nomad(token) => LoginToken::Nomad(token.to_model().at("nomad")?),
        pb::acl_login::Token::Consul(token) => LoginToken::Consul(token.to_model().at("consul")?),
    };
    Ok(AclChange::Login { flow: optional(login.flow, "flow")?, token: Box::new(token) })
}

impl ToPb<pb::SsoChange> for SsoChange {
    fn to_pb(&self) -> pb::SsoChange {
        use pb::sso_change::Change;
        let change = match self {
            Self::SetMethod(method) => Change::SetMethod(AuthMethod::to_pb(method)),
            Self::DeleteMethod { api, name } => {
                Change::DeleteMethod(pb::AuthMethodName { api: to_api(*api), name: name.clone() })
            }
            Self::SetRule(rule) => Change::SetRule(BindingRule::to_pb(rule)),
            Self::DeleteRule(id) => Change::DeleteRule(to_uuid(id.0)),
        };
        pb::SsoChange { change: Some(change) }
    }
}

impl ToModel<SsoChange> for pb::SsoChange {
    fn to_model(self) -> Result<SsoChange> {
        use pb::sso_change::Change;
        Ok(match present(self.change, "change")? {
            Change::SetMethod(method) => SsoChange::SetMethod(Box::new(method.to_model().at("set_method")?)),
            Change::DeleteMethod(method) => {
                SsoChange::DeleteMethod { api: api(method.api).at("delete_method")?, name: method.name }
            }
            Change::SetRule(rule) => SsoChange::SetRule(Box::new(rule.to_model().at("set_rule")?)),
            Change::DeleteRule(id) => SsoChange::DeleteRule(uuid(&id, "delete_rule")?),
        })
    }
}

message! { SsoRecords = pb::SsoRecords { methods, rules, used_flows } }

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use cluster_state::acl::consul::ConsulToken;
    use cluster_state::acl::{AclRecords, AclToken};
    use model::Index;
    use model::ids::BindingRuleId;
    use model::{AccessorId, Timestamp};
    use std::time::Duration;

    pub(crate) fn records() -> SsoRecords {
        let texts = |text: &str| vec![text.to_owned()];
        let text = |text: &str| text.to_owned();
        let revision = Revision {
            created_at: Timestamp(1),
            modified_at: Timestamp(2),
            created_at_index: Index(3),
            modified_at_index: Index(4),
        };
        let config = AuthConfig {
            discovery_url: text("discovery"),
            discovery_ca_pems: texts("discovery CA"),
            jwks_url: text("JWKS"),
            jwks_ca_pem: text("JWKS CA"),
            public_key_pems: texts("key"),
            client_id: text("client"),
            scopes: texts("groups"),
            redirect_uris: texts("callback"),
            skips_user_info: true,
            is_pkce_requested: true,
            audiences: texts("audience"),
            issuers: texts("issuer"),
            algorithms: texts("ES256"),
            expiration_leeway: Some(Duration::ZERO),
            not_before_leeway: None,
            clock_skew_leeway: Some(Duration::from_secs(5)),
            claim_mappings: [(text("email"), text("user"))].into(),
            list_claim_mappings: [(text("groups"), text("teams"))].into(),
        };
        let method = AuthMethod {
            api: Api::Consul,
            name: text("corp"),
            kind: AuthMethodKind::Oidc,
            display_name: text("Corp"),
            description: text("staff"),
            is_default: true,
            is_global: true,
            is_explicitly_local: true,
            token_ttl: Duration::from_secs(6),
            token_name_format: text("${value.user}"),
            config,
            sealed_client_secret: Some(vec![7]),
            revision,
        };
        let rule = BindingRule {
            id: BindingRuleId::from_random(8),
            api: Api::Consul,
            auth_method: text("corp"),
            description: text("services"),
            selector: text("ops in list.teams"),
            bind_type: BindType::TemplatedPolicy,
            bind_name: text("builtin/service"),
            bind_variable: text("web"),
            revision,
        };
        let used_flows = vec![UsedFlow { expires_at: Timestamp(9), digest: [10; 32] }];
        SsoRecords { methods: vec![method], rules: vec![rule], used_flows }
    }

    /// One change of each kind.
    pub(crate) fn changes() -> Vec<AclChange> {
        let SsoRecords { methods, rules, used_flows } = records();
        let login = Some(Box::new(Login { auth_method: "corp".to_owned(), user: "ada".to_owned() }));
        let nomad = AclToken::management(AccessorId::from_random(2), [3; 32], "ada".to_owned());
        let nomad = LoginToken::Nomad(AclToken { login: login.clone(), ..nomad });
        let consul = LoginToken::Consul(ConsulToken { login, ..ConsulToken::anonymous() });
        vec![
            AclChange::Sso(SsoChange::SetMethod(Box::new(methods[0].clone()))),
            AclChange::Sso(SsoChange::DeleteMethod { api: Api::Nomad, name: "corp".to_owned() }),
            AclChange::Sso(SsoChange::SetRule(Box::new(rules[0].clone()))),
            AclChange::Sso(SsoChange::DeleteRule(rules[0].id)),
            AclChange::Login { flow: Some(used_flows[0]), token: Box::new(nomad) },
            AclChange::Login { flow: None, token: Box::new(consul) },
        ]
    }

    #[test]
    fn changes_and_records_survive_a_round_trip() {
        for change in changes() {
            assert_eq!(change.to_pb().to_model(), Ok(change));
        }
        let all = AclRecords { sso: records(), ..AclRecords::default() };
        assert_eq!(all.to_pb().to_model(), Ok(all));
    }
}
