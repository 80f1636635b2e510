//! The keys that sign workload identities: everybody may read the public parts, operators rotate and remove them.

use super::answer::{Answer, HttpError, json};
use super::options::Options;
use crate::auth::workload_identity;
use crate::raft::replica::{ProposeError, ServerState, api_index};
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use model::{Command, SigningKey, SigningKeyChange, Table};
use serde_json::{Value, json as json_value};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// The public keys as a JSON Web Key Set (RFC 7517).
pub(super) async fn published(State(member): Shared) -> Result<Response, HttpError> {
    let catalog = workload_identity::published(&member).await.map_err(refused)?;
    let jwk = |key: &SigningKey| {
        json_value!({
            "use": "sig",
            "kty": "RSA",
            "alg": "RS256",
            "kid": key.id,
            "n": URL_SAFE_NO_PAD.encode(&key.modulus),
            "e": "AQAB",
        })
    };
    let keys: Vec<Value> = catalog.signing_keys().iter().map(jwk).collect();
    Ok(axum::Json(json_value!({ "keys": keys })).into_response())
}

/// What OpenID Connect's discovery asks for.
pub(super) async fn discovery(State(member): Shared) -> Result<Response, HttpError> {
    let issuer = member.identities.issuer.as_deref();
    let issuer = issuer.ok_or_else(|| {
        HttpError::not_found("OIDC discovery is not enabled; set `oidc_issuer` in the servers' configuration")
    })?;
    let answer = json_value!({
        "issuer": issuer,
        "jwks_uri": format!("{}/.well-known/jwks.json", issuer.trim_end_matches('/')),
        "id_token_signing_alg_values_supported": ["RS256"],
        "response_types_supported": ["code"],
        "subject_types_supported": ["public"],
    });
    Ok(axum::Json(answer).into_response())
}

pub(super) async fn list(State(member): Shared, options: Options) -> Answer {
    let catalog = options.settle(&member, &[Table::Cluster]).await?;
    let keys: Vec<Value> = catalog.signing_keys().iter().enumerate().map(described).collect();
    Ok(json(&member, &options, catalog.table_index(Table::Cluster), &keys))
}

fn described((age, key): (usize, &SigningKey)) -> Value {
    json_value!({
        "Algorithm": "RS256",
        "KeyID": key.id,
        "State": if age == 0 { "active" } else { "inactive" },
        "CreateTime": key.created_at.0,
        "CreateIndex": api_index(key.created_at_index),
        "ModifyIndex": api_index(key.created_at_index),
    })
}

pub(super) async fn rotate(State(member): Shared, options: Options) -> Result<Response, HttpError> {
    if options.is_true("full") {
        let why = "full: these keys only sign identities, and variables are encrypted with another one; leave it out";
        return Err(HttpError::bad_request(why));
    }
    workload_identity::rotate(&member).await.map_err(refused)?;
    let catalog = member.snapshot();
    let key = catalog.signing_keys().first().map(|key| described((0, key)));
    Ok(axum::Json(json_value!({ "Key": key, "Index": api_index(catalog.index()) })).into_response())
}

pub(super) async fn remove(State(member): Shared, Path(id): Path<String>) -> Result<Response, HttpError> {
    if !member.snapshot().signing_keys().iter().any(|key| key.id == id) {
        return Err(HttpError::not_found(format!("there is no signing key {id:?}")));
    }
    let change = SigningKeyChange::Remove { ids: vec![id] };
    let applied = member.propose(Command::ChangeSigningKeys(change)).await?;
    Ok(axum::Json(json_value!({ "Index": api_index(applied.index) })).into_response())
}

fn refused(error: anyhow::Error) -> HttpError {
    match error.downcast::<ProposeError>() {
        Ok(error) => error.into(),
        Err(error) => HttpError::internal(format!("{error:#}")),
    }
}
