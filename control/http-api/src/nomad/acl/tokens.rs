//! ACL tokens, and bootstrap. Clients of Consul can use the bootstrap route, too.

use super::to_job_acl;
use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::denial::permission_denied;
use crate::request::params::QueryOptions;
use crate::request::params::cas;
use crate::response::{ApiResult, HttpError, blocking_query, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::{parse_duration, read_body};
use model::acl::{AclChange, AclRole, AclToken};
use model::{AccessorId, Command, Index, RoleId, Table, Timestamp};
use nomad_api::replies;
use nomad_api::rfc3339;
use serde::Deserialize;
use serde_json::{Value, json};
use server::auth::acl::{Principal, new_secret};
use server::auth::task_identity::TaskIdentity;
use server::clock;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Creates the first management token. Any caller who may do so could also create others, but this works only once, so
/// that two operators who set up a cluster cannot both believe they were first.
pub(crate) async fn bootstrap(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let BootstrapBody { bootstrap_secret } = if body.is_empty() { BootstrapBody::default() } else { read_body(&body)? };
    state.read_barrier().await?;
    let bootstrap_index = state.snapshot().acl_bootstrapped_at();
    if bootstrap_index != Index(0) {
        let text = format!(
            "ACL bootstrap already done (reset index: {bootstrap_index}); to create another management token, \
             run `meshctl acl token create -type management` as root on a server"
        );
        return Err(HttpError::bad_request(text));
    }
    let secret = secret_or_random("BootstrapSecret", bootstrap_secret)?;
    let token = AclToken { is_global: true, ..new_token(&secret, "Bootstrap Token", true) };
    let accessor = token.accessor;
    let index = state.propose(Command::ChangeAcl(AclChange::Bootstrap(token))).await?.index;
    let catalog = state.snapshot();
    let mut response = json!(to_token(&catalog, committed_token(&catalog, accessor)?, &secret));
    // The same values under the names that Consul uses.
    response["ID"] = json!(secret);
    response["Description"] = json!("Bootstrap Token (Global Management)");
    Ok(json_response(&state, &options, index, &response))
}

/// The secret of a new token: random if the client sent none. A client's own must be a UUID, so that it is hard to
/// guess.
fn secret_or_random(field: &str, text: String) -> Result<String, HttpError> {
    match text.parse::<AccessorId>() {
        _ if text.is_empty() => Ok(new_secret()),
        Ok(_) => Ok(text),
        Err(_) => Err(HttpError::bad_request(format!("invalid {field}: expected a UUID"))),
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct BootstrapBody {
    bootstrap_secret: String,
}

pub(super) fn new_token(secret: &str, name: &str, is_management: bool) -> AclToken {
    AclToken {
        accessor: AccessorId::from_random(clock::random_bits()),
        digest: pki::sha256(secret.as_bytes()),
        name: name.to_owned(),
        is_management,
        is_global: false,
        policies: BTreeSet::new(),
        roles: BTreeSet::new(),
        created_at: Timestamp::NEVER,
        expires_at: Timestamp::NEVER,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }
}

/// A token as Nomad's clients send it, including fields they have read before.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct TokenBody {
    #[serde(rename = "AccessorID")]
    accessor: String,
    /// Used only for new tokens, as in Consul. Nomad always generates the secret.
    #[serde(rename = "SecretID")]
    secret: String,
    name: String,
    #[serde(rename = "Type")]
    kind: String,
    policies: Option<Vec<String>>,
    roles: Option<Vec<RoleLink>>,
    global: bool,
    expiration_time: Option<String>,
    /// A duration, or a number of nanoseconds.
    #[serde(rename = "ExpirationTTL")]
    ttl: Option<Value>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct RoleLink {
    #[serde(rename = "ID")]
    id: String,
    name: String,
}

pub(crate) async fn create(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let body: TokenBody = read_body(&body)?;
    if body.expiration_time.is_some() {
        return Err(HttpError::not_implemented(
            "ExpirationTime is not supported yet; use ExpirationTTL, such as \"8h\"",
        ));
    }
    let is_management = match body.kind.as_str() {
        "management" => true,
        "client" => false,
        other => return Err(HttpError::bad_request(format!("invalid Type `{other}`: expected client or management"))),
    };
    state.read_barrier().await?;
    let secret = secret_or_random("SecretID", body.secret)?;
    let token_defaults = new_token(&secret, &body.name, is_management);
    let token = AclToken {
        accessor: match body.accessor.as_str() {
            "" => token_defaults.accessor,
            id => id.parse().map_err(|_| HttpError::bad_request("invalid AccessorID: expected a UUID"))?,
        },
        is_global: body.global,
        expires_at: expiry(body.ttl.as_ref())?,
        roles: resolve_roles(&state.snapshot(), body.roles)?,
        policies: body.policies.unwrap_or_default().into_iter().collect(),
        ..token_defaults
    };
    let accessor = token.accessor;
    let index = state.propose(Command::ChangeAcl(AclChange::AddToken(token))).await?.index;
    let catalog = state.snapshot();
    Ok(json_response(&state, &options, index, &to_token(&catalog, committed_token(&catalog, accessor)?, &secret)))
}

fn expiry(ttl: Option<&Value>) -> Result<Timestamp, HttpError> {
    let ttl_duration = match ttl {
        None | Some(Value::Null) => return Ok(Timestamp::NEVER),
        Some(Value::String(text)) if text.is_empty() => return Ok(Timestamp::NEVER),
        Some(Value::String(text)) => parse_duration(text),
        Some(value) => value.as_u64().map(std::time::Duration::from_nanos),
    };
    match ttl_duration {
        Some(ttl_duration) if ttl_duration.is_zero() => Ok(Timestamp::NEVER),
        Some(ttl_duration) => Ok(clock::now().plus(ttl_duration)),
        None => Err(HttpError::bad_request("invalid ExpirationTTL: expected a duration such as \"8h\"")),
    }
}

/// Resolves links to roles, by id or by name.
fn resolve_roles(catalog: &Catalog, links: Option<Vec<RoleLink>>) -> Result<BTreeSet<RoleId>, HttpError> {
    let find = |link: RoleLink| {
        let is_match = |role: &&Arc<AclRole>| {
            if link.id.is_empty() { role.name == link.name } else { role.id.to_string() == link.id }
        };
        let missing = || {
            HttpError::bad_request(format!("invalid Roles: role {:?} not found", format!("{}{}", link.id, link.name)))
        };
        catalog.acl_roles().find(is_match).map(|role| role.id).ok_or_else(missing)
    };
    links.unwrap_or_default().into_iter().map(find).collect()
}

pub(crate) async fn update(
    State(state): AppState,
    Path(accessor): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let body: TokenBody = read_body(&body)?;
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let existing = find_token(&catalog, &accessor)?;
    let kind = if existing.is_management { "management" } else { "client" };
    if !matches!(body.kind.as_str(), "") && body.kind != kind {
        return Err(HttpError::bad_request(format!("cannot change the Type of a {kind} token; create a new token")));
    }
    let change = AclChange::UpdateToken {
        accessor: existing.accessor,
        name: body.name,
        policies: body.policies.unwrap_or_default().into_iter().collect(),
        roles: resolve_roles(&catalog, body.roles)?,
    };
    let accessor = existing.accessor;
    let index = state.propose(Command::ChangeAcl(change).with_cas(cas(&options)?)).await?.index;
    let catalog = state.snapshot();
    Ok(json_response(&state, &options, index, &to_token(&catalog, committed_token(&catalog, accessor)?, "")))
}

pub(crate) async fn delete(State(state): AppState, Path(accessor): Path<String>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let accessor = find_token(&state.snapshot(), &accessor)?.accessor;
    let index = state.propose(Command::ChangeAcl(AclChange::DeleteTokens(vec![accessor]))).await?.index;
    Ok(json_response(&state, &options, index, &Value::Null))
}

pub(crate) async fn read(State(state): AppState, Path(accessor): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        Ok(to_token(catalog, find_token(catalog, &accessor)?, ""))
    })
    .await
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let tokens = catalog.acl_tokens().filter(|token| options.matches_prefix(&token.accessor.to_string()));
        Ok(tokens.map(|token| to_token(catalog, token, "")).collect::<Vec<_>>())
    })
    .await
}

/// Returns the token that the request was made with.
pub(crate) async fn read_self(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = state.snapshot();
    let response = match &options.caller.principal {
        Principal::Token(token) => json!(to_token(&catalog, token, "")),
        Principal::Task(task) => json!(identity_to_token(&catalog, task)),
        Principal::Root => json!({
            "AccessorID": "",
            "SecretID": "",
            "Name": "root of this machine",
            "Type": "management",
            "Policies": null,
            "Roles": null,
        }),
        Principal::Anonymous => return Err(permission_denied(&options.caller, "an ACL token")),
        Principal::Unrestricted => return Err(HttpError::bad_request("ACL support disabled")),
    };
    Ok(json_response(&state, &options, catalog.table_index(Table::Access), &response))
}

fn find_token<'a>(catalog: &'a Catalog, accessor: &str) -> Result<&'a Arc<AclToken>, HttpError> {
    let found = accessor.parse().ok().and_then(|accessor| catalog.acl_token(accessor));
    found.ok_or_else(|| HttpError::not_found("ACL token not found"))
}

fn committed_token(catalog: &Catalog, accessor: AccessorId) -> Result<&Arc<AclToken>, HttpError> {
    catalog.acl_token(accessor).ok_or_else(|| HttpError::internal("the token was deleted concurrently"))
}

/// Converts a token. `secret` is known only when the token has just been created.
pub(crate) fn to_token(catalog: &Catalog, token: &AclToken, secret: &str) -> replies::AclToken {
    let link = |id: &RoleId| replies::AclRoleLink {
        id: id.to_string(),
        name: catalog.acl_role(*id).map(|role| role.name.clone()).unwrap_or_default(),
    };
    replies::AclToken {
        accessor_id: token.accessor.to_string(),
        secret_id: secret.to_owned(),
        name: token.name.clone(),
        kind: if token.is_management { "management" } else { "client" }.to_owned(),
        policies: (!token.is_management).then(|| token.policies.iter().cloned().collect()),
        roles: (!token.roles.is_empty()).then(|| token.roles.iter().map(link).collect()),
        global: token.is_global,
        create_time: rfc3339(token.created_at),
        expiration_time: rfc3339(token.expires_at),
        create_index: token.created_at_index.0,
        modify_index: token.modified_at_index.0,
        task: None,
    }
}

/// A task's workload identity, in the form of a token.
fn identity_to_token(catalog: &Catalog, identity: &TaskIdentity) -> replies::AclToken {
    replies::AclToken {
        name: format!("task {} of allocation {}", identity.task.task, identity.alloc_id),
        kind: "client".to_owned(),
        policies: Some(identity.policies(catalog).map(|policy| policy.name.clone()).collect()),
        create_time: rfc3339(identity.issued_at),
        expiration_time: rfc3339(identity.expires_at),
        task: Some(to_job_acl(&identity.task)),
        ..replies::AclToken::default()
    }
}
