//! The keys that sign workload identities. Their public parts need no token; operators rotate and remove them.

use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use cluster_state::{Command, SigningKey, SigningKeyChange, Table};
use model::Index;
use nomad_api::replies;
use serde_json::json;
use server::auth::workload_identity::key_set;
use server::raft::api_index;

/// The public keys as a JSON Web Key Set (RFC 7517).
pub(crate) async fn jwks(State(state): AppState) -> Result<Response, HttpError> {
    let catalog = state.workload_keys().published().await?;
    Ok(axum::Json(key_set(&catalog)).into_response())
}

/// The OpenID Connect discovery document.
pub(crate) async fn oidc_discovery(State(state): AppState) -> Result<Response, HttpError> {
    let issuer = state.identities().issuer.as_deref();
    let issuer = issuer.ok_or_else(|| {
        HttpError::not_found("OIDC discovery is not enabled; set `oidc_issuer` in the servers' configuration")
    })?;
    let response = json!({
        "issuer": issuer,
        "jwks_uri": format!("{}/.well-known/jwks.json", issuer.trim_end_matches('/')),
        "id_token_signing_alg_values_supported": ["RS256"],
        "response_types_supported": ["code"],
        "subject_types_supported": ["public"],
    });
    Ok(axum::Json(response).into_response())
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    // Otherwise the first key is created only when a task needs it. Clients expect that there always is one.
    if state.compatibility_mode() {
        state.workload_keys().published().await?;
    }
    let catalog = options.wait_for_tables(&state, &[Table::Cluster]).await?;
    let keys: Vec<_> = catalog.cluster().signing_keys().iter().enumerate().map(to_key_meta).collect();
    Ok(json_response(&state, &options, catalog.table_index(Table::Cluster), &keys))
}

fn to_key_meta((age, key): (usize, &SigningKey)) -> replies::KeyMeta {
    replies::KeyMeta {
        algorithm: "RS256".to_owned(),
        key_id: key.id.clone(),
        state: if age == 0 { "active" } else { "inactive" }.to_owned(),
        create_time: key.created_at.0,
        create_index: api_index(key.created_at_index),
        modify_index: api_index(key.created_at_index),
    }
}

pub(crate) async fn rotate(State(state): AppState, options: QueryOptions) -> Result<Response, HttpError> {
    if options.is_true("full") {
        let message =
            "`full` is not supported: these keys only sign identities, and variables are encrypted with another key";
        return Err(HttpError::bad_request(message));
    }
    state.workload_keys().rotate().await?;
    let catalog = state.snapshot();
    let key = catalog.cluster().signing_keys().first().map(|key| to_key_meta((0, key)));
    Ok(json_response(&state, &options, catalog.index(), &json!({ "Key": key, "Index": api_index(catalog.index()) })))
}

pub(crate) async fn remove(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    if !state.snapshot().cluster().signing_keys().iter().any(|key| key.id == id) {
        if state.compatibility_mode() {
            return Ok(json_response(&state, &options, Index::default(), &json!({ "Index": 0 })));
        }
        return Err(HttpError::not_found(format!("signing key {id:?} not found")));
    }

    // The first key is the active one.
    if state.compatibility_mode() && state.snapshot().cluster().signing_keys().first().is_some_and(|key| key.id == id) {
        return Err(HttpError::internal("active root key cannot be deleted - call rotate first"));
    }

    let change = SigningKeyChange::Remove { ids: vec![id] };
    let applied = state.propose(Command::ChangeSigningKeys(change)).await?;
    Ok(json_response(&state, &options, applied.index, &json!({ "Index": api_index(applied.index) })))
}
