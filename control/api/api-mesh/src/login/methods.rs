//! Lists, reads, writes and deletes auth methods.

use super::provider::{self, Provider};
use super::{Side, check_locality, client_secret_purpose, propose};
use api_core::request::AppState;
use api_core::request::audit::AuditNote;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, blocking_query, empty_response, json_response};
use api_core::tokens::content_hash;
use axum::extract::{Path, State};
use axum::http::{HeaderValue, header};
use cluster_state::Table;
use cluster_state::acl::sso::{AuthMethod, SsoChange};
use model::acl::Api;
use serde_json::{Value, json};
use server::ServerState;
use sso::InvalidInput;
use sso::method::MethodRequest;
use std::sync::Arc;

pub(crate) async fn list<S: Side>(State(state): AppState, _: S::Checks, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let methods = catalog.acl().auth_methods(S::API).filter(|method| options.matches_prefix(&method.name));
        Ok(methods.map(|method| with_hash(method, sso::method::summary(method))).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read<S: Side>(
    State(state): AppState,
    Path(name): Path<String>,
    _: S::Checks,
    options: QueryOptions,
) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let method = catalog.acl().auth_method(S::API, &name).ok_or_else(not_found)?;
        Ok(with_hash(method, sso::method::view(method)))
    })
    .await
}

/// As in Nomad and Consul, this also updates a method of the same name.
pub(crate) async fn create<S: Side>(
    State(state): AppState,
    _: S::Checks,
    audit: AuditNote,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let body: Value = read_body(&body)?;
    let name = sso::method::name_in(&body).map_err(invalid)?;
    audit.object(&name);
    state.read_barrier().await?;
    let existing = state.snapshot().acl().auth_method(S::API, &name).cloned();
    set(&state, &options, S::API, body, existing).await
}

pub(crate) async fn update<S: Side>(
    State(state): AppState,
    Path(name): Path<String>,
    _: S::Checks,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let body: Value = read_body(&body)?;
    state.read_barrier().await?;
    let existing = state.snapshot().acl().auth_method(S::API, &name).cloned();
    // Nomad's route also creates a method, if the body has its name.
    let is_named = S::API == Api::Nomad && sso::method::name_in(&body).is_ok_and(|given| given == name);
    if existing.is_none() && !is_named {
        return Err(not_found());
    }
    set(&state, &options, S::API, body, existing).await
}

async fn set(
    state: &ServerState,
    options: &QueryOptions,
    api: Api,
    body: Value,
    existing: Option<Arc<AuthMethod>>,
) -> ApiResult {
    let MethodRequest { mut method, client_secret, mut warnings } =
        sso::method::read(api, body, existing.as_deref()).map_err(invalid)?;
    check_locality(state, &method)?;
    check_token_ttl(state, &method)?;
    provider::check_cas(&method.config)?;

    // The client secret is stored only in sealed form.
    if let Some(secret) = client_secret {
        let sealed = state.seal().seal_as(&client_secret_purpose(&method), secret.as_bytes());
        method.sealed_client_secret = Some(sealed.map_err(|error| HttpError::internal(error.to_string()))?);
    }
    let index = propose(state, SsoChange::SetMethod(Box::new(method.clone()))).await?;

    // The provider may be set up later, so this is no error.
    if let Err(error) = Provider::of(&method.config).refresh().await {
        warnings.push(format!("logins fail until this is fixed: {}", error.text()));
    }

    let stored = state.snapshot().acl().auth_method(api, &method.name).cloned();
    let stored = stored.ok_or_else(|| HttpError::internal("the auth method was deleted concurrently"))?;
    let mut response = json_response(state, options, index, &with_hash(&stored, sso::method::view(&stored)));
    for warning in warnings {
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - {warning:?}").as_bytes()) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
    Ok(response)
}

/// The servers' limits on the lifetime of Nomad's tokens apply to those from logins, too.
fn check_token_ttl(state: &ServerState, method: &AuthMethod) -> Result<(), HttpError> {
    let limits = &state.config().acl;
    let ttl = method.token_ttl;
    let is_outside =
        limits.token_ttl_min.is_some_and(|min| ttl < min) || limits.token_ttl_max.is_some_and(|max| ttl > max);
    if method.api == Api::Nomad && is_outside {
        return Err(HttpError::bad_request(
            "invalid auth method: MaxTokenTTL must be between the servers' `acl.token_min_expiration_ttl` and \
             `acl.token_max_expiration_ttl`",
        ));
    }
    Ok(())
}

pub(crate) async fn delete<S: Side>(
    State(state): AppState,
    Path(name): Path<String>,
    _: S::Checks,
    options: QueryOptions,
) -> ApiResult {
    state.read_barrier().await?;

    // Only Nomad's API reports a missing method. On Consul's, the deletion succeeds anyway.
    if S::API == Api::Nomad && state.snapshot().acl().auth_method(S::API, &name).is_none() {
        return Err(not_found());
    }

    let index = propose(&state, SsoChange::DeleteMethod { api: S::API, name }).await?;
    Ok(match S::API {
        Api::Nomad => empty_response(&state, &options, index),
        Api::Consul => json_response(&state, &options, index, &true),
    })
}

/// Nomad's list is public, so the hash is of the index and not of the configuration.
fn with_hash(method: &AuthMethod, mut view: Value) -> Value {
    if method.api == Api::Nomad {
        view["Hash"] = json!(content_hash(&(&method.name, method.revision.modified_at_index.0)));
    }
    view
}

fn invalid(error: InvalidInput) -> HttpError {
    HttpError::bad_request(format!("invalid auth method: {error}"))
}

fn not_found() -> HttpError {
    HttpError::not_found("ACL auth-method not found")
}
