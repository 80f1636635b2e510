//! ACL tokens, and bootstrap. Clients of Consul can use the bootstrap route, too.

use super::{ACL_READ, ACL_WRITE, invalid, missing, to_job_acl};
use acl::Permission;
use api_core::request::AppState;
use api_core::request::audit::AuditNote;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::denial::permission_denied;
use api_core::request::params::{QueryOptions, cas};
use api_core::response::{ApiResult, HttpError, blocking_query, empty_response, json_response};
use api_core::tokens::{
    BootstrapRequest, CallerSecret, Expiration, ExpirationError, NewSecret, allows_local_bootstrap,
};
use api_core::views::tokens::to_nomad_token;
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::acl::{AclChange, AclRole, AclToken};
use cluster_state::{Command, Table};
use model::{AccessorId, Index, RoleId, Timestamp};
use nomad_api::{replies, rfc3339};
use ordered::SharedSort;
use serde::Deserialize;
use serde_json::{Value, json};
use server::ServerState;
use server::auth::acl::Principal;
use server::auth::task_identity::TaskIdentity;
use server::clock;
use std::collections::BTreeSet;
use std::sync::Arc;

const NAME_BYTES_MAX: usize = 256;

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct BootstrapBody {
    bootstrap_secret: String,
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
    policies: BTreeSet<String>,
    roles: Vec<RoleLink>,
    global: Option<bool>,
    expiration_time: Option<String>,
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

/// Creates the first management token. This works only once, so that two operators who set up a cluster cannot both
/// believe they were first.
pub(crate) async fn bootstrap(
    State(state): AppState,
    request: BootstrapRequest,
    options: QueryOptions,
    audit: AuditNote,
    body: RequestBody,
) -> ApiResult {
    if !allows_local_bootstrap(&state) {
        options.require(Permission::Management)?;
    }
    let BootstrapBody { bootstrap_secret } = if body.is_empty() { BootstrapBody::default() } else { read_body(&body)? };

    // Refuse if the cluster has been bootstrapped before.
    state.read_barrier().await?;
    let catalog = state.snapshot();
    // A management token that root or an import has created also shows that the cluster has an owner.
    let owner = catalog.acl().tokens().find(|token| token.is_management).filter(|_| !request.has_management_token());
    let done_at = Some(catalog.acl().bootstrapped_at()).filter(|index| *index != Index(0));
    if let Some(index) = done_at.or(owner.map(|token| token.created_at_index)) {
        return Err(HttpError::bad_request(format!(
            "ACL bootstrap already done (reset index: {index}); to create another management token, run `meshctl acl \
             token create -type management` as root on a server"
        )));
    }

    // A caller without a management token must be a process on the server's machine, and not a task.
    if !request.has_management_token() {
        // Where nobody uses Nomad's API, nobody would notice that a local user has taken the cluster over through it.
        if state.acl_enforcement().nomad.is_none() {
            return Err(permission_denied(&options.caller, &Permission::Management.to_string()));
        }
        request.check_local().await?;
    }

    // Create the token, with the caller's secret if there is one.
    let is_uuid = bootstrap_secret.len() == 36 && bootstrap_secret.parse::<model::AccessorId>().is_ok();
    if options.compatibility_mode && !bootstrap_secret.is_empty() && !is_uuid {
        return Err(HttpError::bad_request("invalid acl token: BootstrapSecret must be a UUID"));
    }
    let secret = NewSecret::new(&state, "BootstrapSecret", bootstrap_secret)?;
    let token = AclToken { is_global: true, ..new_token(&secret, "Bootstrap Token") };
    let accessor = token.accessor;
    audit.new_token(accessor);
    let index = state.propose(Command::ChangeAcl(AclChange::Bootstrap(token))).await?.index;

    let catalog = state.snapshot();
    let mut response = json!(to_nomad_token(&catalog, committed_token(&catalog, accessor)?, &secret.text));
    // The same values under the names that Consul uses.
    response["ID"] = json!(secret.text);
    response["Description"] = json!("Bootstrap Token (Global Management)");
    Ok(json_response(&state, &options, index, &response))
}

/// A management token.
pub(super) fn new_token(secret: &NewSecret, name: &str) -> AclToken {
    let accessor = AccessorId::from_random(clock::random_bits());
    let token = AclToken::management(accessor, secret.stored.digest, name.to_owned());
    AclToken { sealed_secret: secret.stored.sealed.clone(), ..token }
}

pub(crate) async fn create(
    State(state): AppState,
    caller_secret: CallerSecret,
    options: QueryOptions,
    audit: AuditNote,
    body: RequestBody,
) -> ApiResult {
    let body: TokenBody = read_body(&body)?;
    state.read_barrier().await?;
    let catalog = state.snapshot();

    // Nomad has one operation for both routes.
    if options.compatibility_mode
        && let Some(existing) = find_token(&catalog, &body.accessor)
        && (body.secret.is_empty() || pki::sha256(body.secret.as_bytes()) == existing.digest)
    {
        return change(&state, &caller_secret, &options, existing, body).await;
    }

    let is_management = body.is_management(None)?;
    let expiration = body.expiration()?;
    if body.global == Some(true)
        && let Some(region) = catalog.acl().authoritative_region()
    {
        let next = format!("create it there with -region {region}, or create a local token");
        return Err(invalid("token", &format!("global tokens are copied from the authoritative region; {next}")));
    }
    let limits = &state.config().acl;
    let expires_at = expiration.deadline(clock::now(), limits.token_ttl_min, limits.token_ttl_max);
    let expires_at = expires_at.map_err(|error| invalid("token", &format!("expiration time {error}")))?;

    let secret = NewSecret::new(&state, "SecretID", body.secret)?;
    let defaults = new_token(&secret, &body.name);
    let token = AclToken {
        accessor: match body.accessor.as_str() {
            "" => defaults.accessor,
            id => id.parse().map_err(|_| HttpError::bad_request("invalid AccessorID: expected a UUID"))?,
        },
        is_management,
        is_global: body.global.unwrap_or_default(),
        expires_at,
        ttl: expiration.ttl,
        roles: resolve_roles(&catalog, body.roles)?,
        policies: body.policies,
        ..defaults
    };

    // Store it, and read it back for the fields that the catalog fills in.
    let accessor = token.accessor;
    audit.new_token(accessor);
    let index = state.propose(Command::ChangeAcl(AclChange::AddToken(token))).await?.index;
    let catalog = state.snapshot();
    let reply = to_nomad_token(&catalog, committed_token(&catalog, accessor)?, &secret.text);
    Ok(json_response(&state, &options, index, &reply))
}

pub(crate) async fn update(
    State(state): AppState,
    Path(accessor): Path<String>,
    caller_secret: CallerSecret,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let body: TokenBody = read_body(&body)?;
    if options.compatibility_mode && !body.accessor.is_empty() && body.accessor != accessor {
        return Err(HttpError::bad_request("ACL token accessor does not match request path"));
    }
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let not_found = || missing(&options, &format!("cannot find token {accessor}: ACL token not found"));
    change(&state, &caller_secret, &options, find_token(&catalog, &accessor).ok_or_else(not_found)?, body).await
}

async fn change(
    state: &ServerState,
    caller_secret: &CallerSecret,
    options: &QueryOptions,
    existing: &AclToken,
    body: TokenBody,
) -> ApiResult {
    let is_management = body.is_management(Some(existing))?;
    if options.compatibility_mode && body.global.is_some_and(|global| global != existing.is_global) {
        return Err(invalid("token", "cannot toggle global mode; create a new token"));
    }
    check_same_expiration(existing, body.expiration()?)?;

    // `UpdateToken` cannot change whether the token is a management token, so a change of type has its own command.
    let accessor = existing.accessor;
    let name = body.name;
    let policies = body.policies;
    let roles = resolve_roles(&state.snapshot(), body.roles)?;
    let change = if is_management == existing.is_management {
        AclChange::UpdateToken { accessor, name, policies, roles }
    } else {
        AclChange::RetypeToken(AclToken { is_management, name, policies, roles, ..existing.clone() })
    };
    let index = state.propose(Command::ChangeAcl(change).with_cas(cas(options)?)).await?.index;

    let catalog = state.snapshot();
    let token = committed_token(&catalog, accessor)?;
    let secret = caller_secret.reveal(state, &token.digest, token.sealed_secret.as_deref());
    Ok(json_response(state, options, index, &to_nomad_token(&catalog, token, &secret.unwrap_or_default())))
}

/// An update may repeat the expiry or leave it out.
fn check_same_expiration(token: &AclToken, Expiration { ttl, time }: Expiration) -> Result<(), HttpError> {
    // Older releases did not store the TTL.
    let is_ttl_unknown = token.ttl.is_zero() && token.expires_at != Timestamp::NEVER;
    if !ttl.is_zero() && ttl != token.ttl && !is_ttl_unknown {
        return Err(invalid("token", "cannot update expiration TTL; create a new token"));
    }
    // Clients may round the time that they have read.
    let differs = |time: Timestamp| time.0.abs_diff(token.expires_at.0) >= Timestamp::from_secs(1).0;
    if time.is_some_and(differs) {
        return Err(invalid("token", "cannot update expiration time; create a new token"));
    }
    Ok(())
}

impl TokenBody {
    /// Checks the type, the name and the grants. An update may leave the type out.
    fn is_management(&self, existing: Option<&AclToken>) -> Result<bool, HttpError> {
        let is_management = match (self.kind.as_str(), existing) {
            ("management", _) => true,
            ("client", _) => false,
            ("", Some(existing)) => existing.is_management,
            (other, _) => {
                return Err(invalid(
                    "token",
                    &format!("token type must be client or management; invalid Type `{other}`"),
                ));
            }
        };
        match (is_management, self.policies.is_empty() && self.roles.is_empty()) {
            (true, false) => Err(invalid("token", "management token cannot be associated with policies or roles")),
            (false, true) => Err(invalid("token", "client token missing policies or roles; name at least one")),
            _ if self.name.len() > NAME_BYTES_MAX => {
                Err(invalid("token", "token name too long; the limit is 256 bytes"))
            }
            _ => Ok(is_management),
        }
    }

    fn expiration(&self) -> Result<Expiration, HttpError> {
        let parsed = Expiration::parse(self.ttl.as_ref(), self.expiration_time.as_deref());
        parsed.map_err(|error: ExpirationError| HttpError::bad_request(error.to_string()))
    }
}

/// Resolves links to roles, by id or by name.
fn resolve_roles(catalog: &Catalog, links: Vec<RoleLink>) -> Result<BTreeSet<RoleId>, HttpError> {
    let mut ids = BTreeSet::new();
    for RoleLink { id, name } in links {
        let is_match = |role: &&Arc<AclRole>| if id.is_empty() { role.name == name } else { role.id.to_string() == id };
        let Some(role) = catalog.acl().roles().find(is_match) else {
            let wanted = if id.is_empty() { &name } else { &id };
            return Err(HttpError::bad_request(format!("cannot find role {wanted}; create it first")));
        };
        ids.insert(role.id);
    }
    Ok(ids)
}

pub(crate) async fn delete(State(state): AppState, Path(accessor): Path<String>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let not_found = || missing(&options, &format!("Cannot delete nonexistent tokens: {accessor}: ACL token not found"));
    let accessor = find_token(&state.snapshot(), &accessor).ok_or_else(not_found)?.accessor;
    let index = state.propose(Command::ChangeAcl(AclChange::DeleteTokens(vec![accessor]))).await?.index;
    Ok(empty_response(&state, &options, index))
}

pub(crate) async fn read(
    State(state): AppState,
    Path(accessor): Path<String>,
    caller_secret: CallerSecret,
    options: QueryOptions,
) -> ApiResult {
    // The route is open, so that a token can read itself. Any other token needs `acl:read`.
    if options.caller.token().is_none_or(|own| own.accessor.to_string() != accessor) {
        options.require(ACL_READ)?;
    }
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let token = find_token(catalog, &accessor).ok_or_else(|| HttpError::not_found("ACL token not found"))?;
        // Whoever may create tokens gains nothing from the secret of another.
        let sealed = token.sealed_secret.as_deref().filter(|_| options.may(ACL_WRITE));
        Ok(to_nomad_token(catalog, token, &caller_secret.reveal(&state, &token.digest, sealed).unwrap_or_default()))
    })
    .await
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let is_wanted = |token: &&Arc<AclToken>| {
            options.matches_prefix(&token.accessor.to_string()) && (token.is_global || !options.is_true("global"))
        };
        let mut tokens: Vec<_> = catalog.acl().tokens().filter(is_wanted).collect();
        if options.compatibility_mode && options.get("prefix").is_none() {
            tokens.shared_sort_by_key(|token| token.created_at_index);
        }

        let view = |token: &Arc<AclToken>| {
            let mut view = to_nomad_token(catalog, token, "");
            view.policies.take_if(|policies| options.compatibility_mode && policies.is_empty());
            view
        };
        Ok(tokens.into_iter().map(view).collect::<Vec<_>>())
    })
    .await
}

/// Returns the token that the request was made with.
pub(crate) async fn read_self(State(state): AppState, caller_secret: CallerSecret, options: QueryOptions) -> ApiResult {
    let catalog = state.snapshot();
    let response = match &options.caller.principal {
        Principal::Token(token) => json!(to_nomad_token(&catalog, token, &caller_secret.0.unwrap_or_default())),
        Principal::Task(task) => json!(identity_to_token(&catalog, task)),
        Principal::Root => json!({
            "AccessorID": "",
            "SecretID": "",
            "Name": "root of this machine",
            "Type": "management",
            "Policies": null,
            "Roles": null,
        }),
        Principal::Anonymous | Principal::ConsulToken(_) => {
            return Err(permission_denied(&options.caller, "an ACL token"));
        }
        Principal::Unrestricted => return Err(HttpError::bad_request("ACL support disabled")),
    };
    Ok(json_response(&state, &options, catalog.table_index(Table::Access), &response))
}

fn find_token<'a>(catalog: &'a Catalog, accessor: &str) -> Option<&'a Arc<AclToken>> {
    catalog.acl().token(accessor.parse().ok()?)
}

fn committed_token(catalog: &Catalog, accessor: AccessorId) -> Result<&Arc<AclToken>, HttpError> {
    catalog.acl().token(accessor).ok_or_else(|| HttpError::internal("the token was deleted concurrently"))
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
