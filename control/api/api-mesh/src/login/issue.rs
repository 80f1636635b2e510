//! Issues the token of a login whose claims are verified, and deletes it at its logout.

use super::limits::count_token;
use super::{Side, refused};
use api_core::request::AppState;
use api_core::request::audit::AuditNote;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use api_core::tokens::NewSecret;
use api_core::views::tokens::{to_consul_token, to_nomad_token};
use axum::extract::State;
use axum::http::StatusCode;
use catalog::Catalog;
use cluster_state::Command;
use cluster_state::acl::consul::{ConsulAclChange, ConsulToken, Grants, Identity as ConsulIdentity, IdentityKind};
use cluster_state::acl::sso::{AuthMethod, BindType, Login, LoginToken, UsedFlow};
use cluster_state::acl::{AclChange, AclToken};
use http_util::Offload;
use model::acl::Api;
use model::{AccessorId, Timestamp};
use serde_json::json;
use server::auth::acl::{Principal, identity_rules};
use server::{ServerState, clock};
use sso::{Binding, Claims, Identity, LoginError};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Limits on the valid tokens from logins. With the expired ones that are kept, they leave room for static tokens.
const TOKENS_MAX: usize = 1 << 15;
const TOKENS_PER_USER_MAX: usize = 1 << 12;

/// Thousands of rules may each search thousands of groups.
static BINDINGS: Offload = Offload::new();

/// What a new token has on either API.
struct NewToken {
    accessor: AccessorId,
    secret: NewSecret,
    login: Login,
    expires_at: Timestamp,
}

pub(super) async fn issue_token(
    state: &ServerState,
    options: &QueryOptions,
    audit: &AuditNote,
    method: Arc<AuthMethod>,
    claims: Claims,
    flow: Option<UsedFlow>,
    meta: &str,
) -> ApiResult {
    let identity = Identity::new(&method, claims).map_err(refused)?;
    let name = identity.token_name.clone();
    let user = identity.user.clone();
    let new = NewToken {
        accessor: AccessorId::from_random(clock::random_bits()),
        secret: NewSecret::new(state, "SecretID", String::new())?,
        login: Login { auth_method: method.name.clone(), user },
        expires_at: if method.token_ttl.is_zero() { Timestamp::NEVER } else { clock::now().plus(method.token_ttl) },
    };

    // Check the limits on tokens and evaluate the binding rules, both off the async workers.
    let catalog = state.snapshot();
    let bound = Arc::clone(&method);
    let login = new.login.clone();
    let bindings = BINDINGS.run(move || {
        check_room(&catalog, bound.api, &login)?;
        identity.bindings(&bound, catalog.acl().binding_rules(bound.api).map(|rule| &**rule)).map_err(refused)
    });
    let bindings = bindings.await??;

    // A login is refused unless its bindings grant something.
    let token = match method.api {
        Api::Nomad => nomad_token(&state.snapshot(), &method, &new, name, bindings).map(LoginToken::Nomad),
        Api::Consul => {
            let description = describe(&method, name, meta);
            consul_token(state, &method, &new, description, bindings).map(LoginToken::Consul)
        }
    };
    let token = token.ok_or_else(|| refused(LoginError::Unbound(new.login.user.clone())))?;

    // Only a login that has passed every check counts towards the method's rate of Raft writes.
    count_token(&method)?;
    let index = state.propose(Command::ChangeAcl(AclChange::Login { flow, token: Box::new(token) })).await?.index;

    // A login needs no token, so the audit log names the new token's holder as the actor.
    let catalog = state.snapshot();
    let secret = new.secret.text.as_str();
    if let Ok(caller) = state.callers().holder(&catalog, method.api, secret) {
        audit.actor(caller.actor());
    }

    let view = match method.api {
        Api::Nomad => catalog.acl().token(new.accessor).map(|token| json!(to_nomad_token(&catalog, token, secret))),
        Api::Consul => {
            catalog.acl().consul_token(new.accessor).map(|token| json!(to_consul_token(&catalog, token, secret)))
        }
    };
    let view = view.ok_or_else(|| HttpError::internal("the token was deleted concurrently"))?;
    Ok(json_response(state, options, index, &view))
}

fn check_room(catalog: &Catalog, api: Api, login: &Login) -> Result<(), HttpError> {
    let now = clock::now();
    let valid: Vec<&Login> = match api {
        Api::Nomad => {
            let tokens = catalog.acl().tokens().filter(|token| !token.has_expired(now));
            tokens.filter_map(|token| token.login.as_deref()).collect()
        }
        Api::Consul => {
            let tokens = catalog.acl().consul_tokens().filter(|token| !token.has_expired(now));
            tokens.filter_map(|token| token.login.as_deref()).collect()
        }
    };

    let (limit, whose) = if valid.len() >= TOKENS_MAX {
        (TOKENS_MAX, "in all")
    } else if valid.iter().filter(|other| **other == login).count() >= TOKENS_PER_USER_MAX {
        (TOKENS_PER_USER_MAX, "for one user")
    } else {
        return Ok(());
    };
    let text =
        format!("reached the limit of {limit} tokens from logins {whose}; log out after use, or lower MaxTokenTTL");
    Err(HttpError::new(StatusCode::TOO_MANY_REQUESTS, text))
}

/// `None` if the bindings name nothing that exists.
fn nomad_token(
    catalog: &Catalog,
    method: &AuthMethod,
    new: &NewToken,
    name: String,
    bindings: BTreeSet<Binding>,
) -> Option<AclToken> {
    let mut token = AclToken {
        sealed_secret: new.secret.stored.sealed.clone(),
        is_management: bindings.iter().any(|binding| binding.kind == BindType::Management),
        is_global: method.is_global,
        expires_at: new.expires_at,
        ttl: method.token_ttl,
        login: Some(Box::new(new.login.clone())),
        ..AclToken::management(new.accessor, new.secret.stored.digest, name)
    };

    if token.is_management {
        return Some(token);
    }

    for Binding { kind, name, .. } in bindings {
        match kind {
            BindType::Role => {
                token.roles.extend(catalog.acl().roles().find(|role| role.name == name).map(|role| role.id))
            }
            BindType::Policy => token.policies.extend(catalog.acl().policy(&name).map(|policy| policy.name.clone())),
            _ => {}
        }
    }
    (!token.roles.is_empty() || !token.policies.is_empty()).then_some(token)
}

/// `None` if the bindings name nothing that exists.
fn consul_token(
    state: &ServerState,
    method: &AuthMethod,
    new: &NewToken,
    description: String,
    bindings: BTreeSet<Binding>,
) -> Option<ConsulToken> {
    let catalog = state.snapshot();
    let mut grants = Grants::default();
    let mut roles = BTreeSet::new();
    let datacenter = state.config().acl.consul_datacenter.as_deref().unwrap_or(state.datacenter());

    // A binding is skipped if its role or policy does not exist, or if its identity has an invalid name.
    for Binding { kind, name, variable } in bindings {
        let mut add = |kind, name, datacenters| {
            let identity = ConsulIdentity { kind, name, datacenters };
            if identity_rules(&identity).is_some() {
                grants.identities.push(identity);
            }
        };
        match kind {
            BindType::Service => add(IdentityKind::Service, name, Vec::new()),
            BindType::Node => add(IdentityKind::Node, name, vec![datacenter.to_owned()]),
            BindType::TemplatedPolicy => add(IdentityKind::Template(name), variable, Vec::new()),
            BindType::Role => roles.extend(catalog.acl().consul_role_named(&name).map(|role| role.id)),
            BindType::Policy => {
                grants.policies.extend(catalog.acl().consul_policy_named(&name).map(|policy| policy.id))
            }
            BindType::Management => {}
        }
    }

    if roles.is_empty() && grants == Grants::default() {
        return None;
    }
    Some(ConsulToken {
        accessor: new.accessor,
        digest: new.secret.stored.digest,
        sealed_secret: new.secret.stored.sealed.clone(),
        description,
        grants,
        roles: roles.into_iter().collect(),
        is_local: !method.is_global,
        expires_at: new.expires_at,
        login: Some(Box::new(new.login.clone())),
        ..ConsulToken::anonymous()
    })
}

/// The description of one of Consul's tokens, from which its tools read the `Meta` of the login.
fn describe(method: &AuthMethod, name: String, meta: &str) -> String {
    let name = if method.token_name_format.is_empty() { "token created via login".to_owned() } else { name };
    if meta.is_empty() { name } else { format!("{name}: {meta}") }
}

/// Deletes the caller's token, if a login has issued it.
pub(crate) async fn log_out<S: Side>(
    State(state): AppState,
    _: S::Checks,
    audit: AuditNote,
    options: QueryOptions,
) -> ApiResult {
    let (login, change) = match &options.caller.principal {
        Principal::Token(token) => (token.login.as_deref(), Some(AclChange::DeleteTokens(vec![token.accessor]))),
        Principal::ConsulToken(token) => {
            (token.login.as_deref(), Some(AclChange::Consul(ConsulAclChange::DeleteTokens(vec![token.accessor]))))
        }
        _ => (None, None),
    };
    let Some((login, change)) = login.zip(change) else {
        let text = "Permission denied: only a token from a login can log out; `acl token delete` deletes others";
        audit.reason(text);
        return Err(HttpError::forbidden(text));
    };

    audit.object(&login.auth_method);
    let index = state.propose(Command::ChangeAcl(change)).await?.index;
    Ok(json_response(&state, &options, index, &true))
}
