//! Consul's ACL tokens, and its bootstrap.

use super::grants::{self, without_repeats};
use super::policies::to_policy;
use super::roles::to_role;
use super::{ACL_WRITE, as_consul, bad_request, decode, invalid, not_found, parse_id, propose};
use crate::params::ConsulParams;
use acl::Permission;
use api_core::request::AppState;
use api_core::request::audit::AuditNote;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, blocking_query, json_response};
use api_core::tokens::{BootstrapRequest, CallerSecret, Expiration, NewSecret, allows_local_bootstrap};
use api_core::views::NO_TIME;
use api_core::views::tokens::{GrantFields, auth_method_of, to_consul_token};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::Table;
use cluster_state::acl::AclToken;
use cluster_state::acl::consul::{ConsulAclChange, ConsulPolicy, ConsulToken, Grants, IdentityKind};
use consul_api::acl::{AclLink, Token};
use model::acl::ConsulAclMode;
use model::{AccessorId, Index, RoleId, Timestamp};
use nomad_api::rfc3339;
use serde::Deserialize;
use serde_json::{Value, json};
use server::auth::acl::{Principal, grants_of, policies_of};
use server::{ServerState, clock};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// In place of a secret that the caller may not see, or that was not stored.
const HIDDEN: &str = "<hidden>";
/// Ids with this prefix are for built-in records.
const RESERVED_PREFIX: &str = "00000000-0000-0000-0000-0000000000";
/// Consul's limits on the lifetime of a token that expires, which apply in compatibility mode.
const TTL_MIN: Duration = Duration::from_secs(60);
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct BootstrapBody {
    bootstrap_secret: String,
}

pub(crate) async fn bootstrap(
    State(state): AppState,
    request: BootstrapRequest,
    ConsulParams { options, .. }: ConsulParams,
    audit: AuditNote,
    body: RequestBody,
) -> ApiResult {
    if !allows_local_bootstrap(&state) {
        options.require(Permission::Management)?;
    }
    let body: BootstrapBody = if body.is_empty() { BootstrapBody::default() } else { decode("Request", &body)? };

    // The bootstrap works only once. A caller without a management token is also refused if somebody manages this API
    // already, and must be a process on a server's machine.
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let closed_at = match catalog.acl().consul_bootstrapped_at() {
        Index(0) if request.has_management_token() => None,
        Index(0) => owned_since(&state, &catalog),
        index => Some(index),
    };
    if let Some(index) = closed_at {
        return Err(HttpError::forbidden(format!(
            "Permission denied: ACL bootstrap no longer allowed (reset index: {index}); to get another management \
             token, set `acl.tokens.initial_management` on a server and restart it"
        )));
    }
    if !request.has_management_token() {
        request.check_local().await?;
    }

    let secret = NewSecret::new(&state, "BootstrapSecret", body.bootstrap_secret)?;
    let description = "Bootstrap Token (Global Management)".to_owned();
    let token = ConsulToken { description, grants: Grants::global_management(), ..new_token(&secret) };
    audit.new_token(token.accessor);
    let (index, stored) = store(&state, &options, ConsulAclChange::Bootstrap, token, &secret.text).await?;

    let mut response = json!(stored);
    // Where the legacy API had the secret.
    response["ID"] = json!(secret.text);
    Ok(json_response(&state, &options, index, &response))
}

/// Since when somebody manages Consul's API, although it was not bootstrapped.
fn owned_since(state: &ServerState, catalog: &Catalog) -> Option<Index> {
    let is_manager = |token: &&Arc<ConsulToken>| {
        grants_of(catalog, token).any(|grants| grants.policies.contains(&ConsulPolicy::GLOBAL_MANAGEMENT))
    };
    // Without a setting of its own, this API is managed with Nomad's tokens, and nobody expects a second bootstrap.
    let is_shared = state.acl_enforcement().consul == ConsulAclMode::Shared;
    let of_nomad = catalog.acl().tokens().find(|token| is_shared && token.is_management);
    let configured = state.config().acl.tokens.initial_management.as_ref().map(|_| catalog.index());
    let of_consul = catalog.acl().consul_tokens().find(is_manager);
    of_consul.map(|token| token.created_at_index).or(of_nomad.map(|token| token.created_at_index)).or(configured)
}

pub(crate) async fn create(
    State(state): AppState,
    ConsulParams { options, .. }: ConsulParams,
    audit: AuditNote,
    body: RequestBody,
) -> ApiResult {
    let body: Token = decode("Token", &body)?;
    let expires_at = deadline(&options, expiration_of(&body)?)?;

    // The client may choose the secret and the accessor. Otherwise they are random.
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let secret =
        NewSecret::new(&state, "SecretID", body.secret_id.clone()).map_err(|error| as_consul(&options, error))?;
    check_locality(&catalog, &options, body.local)?;
    let mut token = ConsulToken { is_local: body.local, expires_at, ..new_token(&secret) };
    if !body.accessor_id.is_empty() {
        token.accessor = parse_id(&options, &body.accessor_id)?;
    }

    // Store the token, unless its accessor or secret is taken or reserved.
    let conflict = if catalog.acl().consul_token(token.accessor).is_some() {
        "AccessorID is already in use".to_owned()
    } else if catalog.acl().consul_token_by_digest(&token.digest).is_some() {
        "SecretID is already in use".to_owned()
    } else if [&body.accessor_id, &body.secret_id].iter().any(|id| id.starts_with(RESERVED_PREFIX)) {
        format!("UUIDs with the prefix {RESERVED_PREFIX:?} are reserved")
    } else {
        let token = with_fields(&catalog, &options, token, body)?;
        audit.new_token(token.accessor);
        let (index, stored) = store(&state, &options, ConsulAclChange::AddToken, token, &secret.text).await?;
        return Ok(json_response(&state, &options, index, &stored));
    };
    Err(invalid(&options, &format!("Invalid Token: {conflict}")))
}

pub(crate) async fn update(
    State(state): AppState,
    Path(accessor): Path<String>,
    caller_secret: CallerSecret,
    ConsulParams { options, .. }: ConsulParams,
    body: RequestBody,
) -> ApiResult {
    let body: Token = decode("Token", &body)?;
    if !body.accessor_id.is_empty() && body.accessor_id != accessor {
        return Err(bad_request("Token Accessor ID in URL and payload do not match"));
    }

    state.read_barrier().await?;
    let catalog = state.snapshot();
    let existing = find(&catalog, parse_id(&options, &accessor)?);
    let existing = existing.ok_or_else(|| invalid(&options, &format!("Cannot find token {accessor:?}")))?;

    // The secret, the locality and the expiration cannot change. Clients send back the token that they have read, so
    // the body may repeat these fields, with a placeholder for a hidden secret.
    let secret = secret_of(&state, &options, &caller_secret, existing);
    let Expiration { ttl, time } = expiration_of(&body)?;
    let is_same_secret = ["", HIDDEN, &secret].contains(&body.secret_id.as_str())
        || pki::sha256(body.secret_id.as_bytes()) == existing.digest;
    let problem = if !is_same_secret {
        "Changing a tokens SecretID is not permitted".to_owned()
    } else if body.local != existing.is_local {
        format!("cannot toggle local mode of {accessor}")
    } else if !ttl.is_zero() || time.is_some_and(|time| time != existing.expires_at) {
        format!("Cannot change expiration time of {accessor}")
    } else {
        let token = with_fields(&catalog, &options, ConsulToken::clone(existing), body)?;
        let (index, stored) = store(&state, &options, ConsulAclChange::UpdateToken, token, &secret).await?;
        return Ok(json_response(&state, &options, index, &stored));
    };
    Err(invalid(&options, &format!("{problem}; create a new token")))
}

pub(crate) async fn clone(
    State(state): AppState,
    Path(accessor): Path<String>,
    ConsulParams { options, .. }: ConsulParams,
    audit: AuditNote,
    body: RequestBody,
) -> ApiResult {
    let Token { description, .. } = if body.is_empty() { Token::default() } else { decode("Token", &body)? };
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let original = find(&catalog, parse_id(&options, &accessor)?).ok_or_else(not_found)?;
    check_locality(&catalog, &options, original.is_local)?;

    // The clone has the original's rights and expiration, but its own secret and accessor, and belongs to no login.
    let secret = NewSecret::new(&state, "SecretID", String::new())?;
    let mut fields = Token { auth_method: String::new(), ..to_consul_token(&catalog, original, "") };
    if !description.is_empty() {
        fields.description = description;
    }
    let token = ConsulToken { is_local: original.is_local, expires_at: original.expires_at, ..new_token(&secret) };
    let token = with_fields(&catalog, &options, token, fields)?;

    audit.new_token(token.accessor);
    let (index, stored) = store(&state, &options, ConsulAclChange::AddToken, token, &secret.text).await?;
    Ok(json_response(&state, &options, index, &stored))
}

pub(crate) async fn delete(
    State(state): AppState,
    Path(accessor): Path<String>,
    ConsulParams { options, .. }: ConsulParams,
) -> ApiResult {
    let accessor = parse_id(&options, &accessor)?;
    if accessor == ConsulToken::ANONYMOUS {
        return Err(invalid(&options, "Delete operation not permitted on the anonymous token"));
    }
    if matches!(&options.caller.principal, Principal::ConsulToken(own) if own.accessor == accessor) {
        return Err(invalid(&options, "Deletion of the request's authorization token is not permitted"));
    }

    let index = propose(&state, &options, ConsulAclChange::DeleteTokens(vec![accessor]), None).await?;
    Ok(json_response(&state, &options, index, &true))
}

pub(crate) async fn read(
    State(state): AppState,
    Path(accessor): Path<String>,
    caller_secret: CallerSecret,
    ConsulParams { options, .. }: ConsulParams,
) -> ApiResult {
    let accessor = parse_id(&options, &accessor)?;
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let token = find(catalog, accessor).ok_or_else(not_found)?;
        let mut response = json!(to_consul_token(catalog, token, &secret_of(&state, &options, &caller_secret, token)));
        if options.is_set("expanded") {
            expand(&state, catalog, token, &mut response);
        }
        Ok(response)
    })
    .await
}

/// Adds the policies and roles that the token's rights come from.
fn expand(state: &ServerState, catalog: &Catalog, token: &ConsulToken, response: &mut Value) {
    // An identity is listed as the synthetic policy that its template renders.
    let policies: BTreeSet<_> = grants_of(catalog, token).flat_map(|grants| &grants.policies).collect();
    let policies =
        policies.into_iter().filter_map(|id| catalog.acl().consul_policy(*id)).map(|policy| to_policy(policy));
    let identities = grants_of(catalog, token).flat_map(|grants| &grants.identities);
    let policies: Vec<_> = policies.chain(identities.map(super::templates::synthetic_policy)).collect();
    let roles = token.roles.iter().filter_map(|id| catalog.acl().consul_role(*id)).map(|role| to_role(catalog, role));

    let denies = state.acl_enforcement().consul.denies_by_default();
    response["ExpandedPolicies"] = json!(policies);
    response["ExpandedRoles"] = json!(roles.collect::<Vec<_>>());
    response["AgentACLDefaultPolicy"] = json!(if denies { "deny" } else { "allow" });
    response["AgentACLDownPolicy"] = json!("extend-cache");
    response["ResolvedByAgent"] = json!(state.name());
}

/// Returns the token that the request was made with. Programs use this to check theirs, so one of Nomad's is shown too.
pub(crate) async fn read_self(
    State(state): AppState,
    CallerSecret(secret): CallerSecret,
    ConsulParams { options, .. }: ConsulParams,
) -> ApiResult {
    let secret = secret.ok_or_else(not_found)?;
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let accessor = match &options.caller.principal {
            Principal::Token(token) => return Ok(from_nomad_token(catalog, token, secret)),
            Principal::ConsulToken(token) => token.accessor,
            Principal::Anonymous => ConsulToken::ANONYMOUS,
            Principal::Unrestricted | Principal::Root | Principal::Task(_) => return Err(not_found()),
        };
        find(catalog, accessor).map(|token| to_consul_token(catalog, token, &secret)).ok_or_else(not_found)
    })
    .await
}

pub(crate) async fn list(
    State(state): AppState,
    caller_secret: CallerSecret,
    ConsulParams { options, .. }: ConsulParams,
) -> ApiResult {
    let [policy, role, method, service] = ["policy", "role", "authmethod", "servicename"].map(|name| options.get(name));
    if [policy, role, method, service].iter().flatten().count() > 1 {
        return Err(invalid(
            &options,
            "can only filter by one of policy, role, or methodName at a time, or by service",
        ));
    }

    let is_wanted = |token: &&Arc<ConsulToken>| {
        method.is_none_or(|name| token.login.as_ref().is_some_and(|login| login.auth_method == name))
            && !token.has_expired(clock::now())
            && policy.is_none_or(|id| token.grants.policies.iter().any(|linked| linked.to_string() == id))
            && role.is_none_or(|id| token.roles.iter().any(|linked| linked.to_string() == id))
            && service.is_none_or(|name| has_service_identity(token, name))
    };

    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let view =
            |token: &Arc<_>| to_consul_token(catalog, token, &secret_of(&state, &options, &caller_secret, token));
        Ok(catalog.acl().consul_tokens().filter(is_wanted).map(view).collect::<Vec<_>>())
    })
    .await
}

fn has_service_identity(token: &ConsulToken, service: &str) -> bool {
    token.grants.identities.iter().filter(|identity| identity.name == service).any(|identity| match &identity.kind {
        IdentityKind::Template(name) => name == acl::PolicyTemplate::SERVICE.name,
        kind => *kind == IdentityKind::Service,
    })
}

/// As in Consul, an expired token counts as deleted.
fn find(catalog: &Catalog, accessor: AccessorId) -> Option<&Arc<ConsulToken>> {
    catalog.acl().consul_token(accessor).filter(|token| !token.has_expired(clock::now()))
}

fn secret_of(state: &ServerState, options: &QueryOptions, caller_secret: &CallerSecret, token: &ConsulToken) -> String {
    if token.accessor == ConsulToken::ANONYMOUS {
        return ConsulToken::ANONYMOUS_SECRET.to_owned();
    }
    let sealed = token.sealed_secret.as_deref().filter(|_| options.may(ACL_WRITE));
    caller_secret.reveal(state, &token.digest, sealed).unwrap_or_else(|| HIDDEN.to_owned())
}

/// A global token can be created only in the authoritative region, which would not know of this one otherwise.
fn check_locality(catalog: &Catalog, options: &QueryOptions, is_local: bool) -> Result<(), HttpError> {
    let Some(region) = catalog.acl().authoritative_region().filter(|_| !is_local) else { return Ok(()) };
    let next = "create it in a datacenter of that region, or create a local token with -local";
    Err(invalid(options, &format!("global tokens are copied from the authoritative region {region:?}; {next}")))
}

/// A token without rights.
fn new_token(secret: &NewSecret) -> ConsulToken {
    ConsulToken {
        accessor: AccessorId::from_random(clock::random_bits()),
        digest: secret.stored.digest,
        sealed_secret: secret.stored.sealed.clone(),
        ..ConsulToken::anonymous()
    }
}

/// Sets those fields of the token that an update may change.
fn with_fields(
    catalog: &Catalog,
    options: &QueryOptions,
    token: ConsulToken,
    body: Token,
) -> Result<ConsulToken, HttpError> {
    let Token { description, policies, roles, service_identities, node_identities, templated_policies, .. } = body;

    // Reject the fields that this token cannot have.
    if !body.rules.is_empty() {
        return Err(invalid(options, "Rules cannot be specified for this token; put them into a policy"));
    }
    if !["", auth_method_of(&token)].contains(&body.auth_method.as_str()) {
        return Err(invalid(options, "AuthMethod field is disallowed outside of Login"));
    }
    if let Some(scoped) = service_identities.iter().find(|one| token.is_local && !one.datacenters.is_empty()) {
        let name = &scoped.service_name;
        let text = format!("Service identity {name:.80?} cannot specify a list of datacenters on a local token");
        return Err(invalid(options, &text));
    }

    // Resolve the links to policies and roles, which the body may give by name.
    let fields = GrantFields { policies, service_identities, node_identities, templated_policies };
    let grants = grants::resolve(fields, catalog, options, "token")?;
    let roles = roles.iter().map(|link| find_role(catalog, options, link)).collect::<Result<_, _>>()?;
    Ok(ConsulToken { description, grants, roles: without_repeats(roles), ..token })
}

fn find_role(catalog: &Catalog, options: &QueryOptions, AclLink { id, name }: &AclLink) -> Result<RoleId, HttpError> {
    let (found, wanted) = if id.is_empty() {
        (catalog.acl().consul_role_named(name), format!("name {name:?}"))
    } else {
        (catalog.acl().consul_role(parse_id(options, id)?), format!("ID {id:?}"))
    };
    let missing = || invalid(options, &format!("No such ACL role with {wanted}; create it first"));
    found.map(|role| role.id).ok_or_else(missing)
}

fn expiration_of(body: &Token) -> Result<Expiration, HttpError> {
    let parsed = Expiration::parse(body.expiration_ttl.as_ref(), body.expiration_time.as_deref());
    parsed.map_err(|error| bad_request(&format!("Token decoding failed: {error}")))
}

fn deadline(options: &QueryOptions, expiration: Expiration) -> Result<Timestamp, HttpError> {
    if expiration.time.is_some() && !expiration.ttl.is_zero() {
        return Err(invalid(options, "Token Expiration TTL and Expiration Time cannot both be set"));
    }
    let [min, max] = [TTL_MIN, TTL_MAX].map(|limit| options.compatibility_mode.then_some(limit));
    expiration.deadline(clock::now(), min, max).map_err(|error| invalid(options, &format!("ExpirationTime {error}")))
}

/// Proposes the change, and returns the token as it is stored then.
async fn store(
    state: &ServerState,
    options: &QueryOptions,
    change: fn(ConsulToken) -> ConsulAclChange,
    token: ConsulToken,
    secret: &str,
) -> Result<(Index, Token), HttpError> {
    let accessor = token.accessor;
    let index = propose(state, options, change(token), None).await?;
    let catalog = state.snapshot();
    let stored = catalog
        .acl()
        .consul_token(accessor)
        .ok_or_else(|| HttpError::internal("the token was deleted concurrently"))?;
    Ok((index, to_consul_token(&catalog, stored, secret)))
}

/// Nomad's policies have no ids.
fn from_nomad_token(catalog: &Catalog, token: &AclToken, secret: String) -> Token {
    let named =
        policies_of(catalog, token).into_iter().map(|name| AclLink { id: String::new(), name: name.to_owned() });
    let management = GrantFields::of(catalog, &Grants::global_management()).policies;
    Token {
        accessor_id: token.accessor.to_string(),
        secret_id: secret,
        description: token.name.clone(),
        policies: if token.is_management { management } else { named.collect() },
        expiration_time: rfc3339(token.expires_at),
        create_time: rfc3339(token.created_at).unwrap_or_else(|| NO_TIME.to_owned()),
        create_index: token.created_at_index.0,
        modify_index: token.modified_at_index.0,
        ..Token::default()
    }
}
