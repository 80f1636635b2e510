//! Single sign-on on both APIs: auth methods, binding rules and logins. The `sso` crate decides; these modules talk to
//! providers and propose the results.

pub(crate) mod flows;
pub(crate) mod issue;
mod limits;
pub(crate) mod methods;
mod provider;
pub(crate) mod rules;

use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use cluster_state::Command;
use cluster_state::acl::AclChange;
use cluster_state::acl::sso::{AuthMethod, SsoChange};
use model::Index;
use model::acl::Api;
use server::ServerState;
use sso::LoginError;
use std::sync::Arc;

/// The API that a handler serves.
pub(crate) trait Side: 'static {
    const API: Api;
    /// An extractor that refuses the parameters which this API does not support.
    type Checks: FromRequestParts<Arc<ServerState>> + Send + 'static;
}

pub(crate) struct Nomad;

pub(crate) struct Consul;

impl Side for Nomad {
    const API: Api = Api::Nomad;
    type Checks = ();
}

impl Side for Consul {
    const API: Api = Api::Consul;
    type Checks = ConsulChecks;
}

/// An extractor that only rejects the parameters which Consul's API does not support.
pub(crate) struct ConsulChecks;

impl FromRequestParts<Arc<ServerState>> for ConsulChecks {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &Arc<ServerState>) -> Result<Self, HttpError> {
        let options = QueryOptions::from_request_parts(parts, state).await?;
        options.check_consul_parameters()?;
        Ok(Self)
    }
}

async fn propose(state: &ServerState, change: SsoChange) -> Result<Index, HttpError> {
    Ok(state.propose(Command::ChangeAcl(AclChange::Sso(change))).await?.index)
}

/// Refuses a method that issues global tokens in a region that takes those from another.
fn check_locality(state: &ServerState, method: &AuthMethod) -> Result<(), HttpError> {
    match state.snapshot().acl().authoritative_region().filter(|_| method.is_global) {
        Some(region) => Err(HttpError::bad_request(format!(
            "only the authoritative region issues global tokens; use an auth method of `-region {region}`, or set \
             TokenLocality to local"
        ))),
        None => Ok(()),
    }
}

/// What a client secret is sealed for, so that it cannot be moved to another method or provider.
fn client_secret_purpose(method: &AuthMethod) -> Vec<u8> {
    let api = if method.api == Api::Nomad { "nomad" } else { "consul" };
    format!("meshctl client secret 1\0{api}\0{}\0{}", method.name, method.config.discovery_url).into_bytes()
}

fn refused(error: LoginError) -> HttpError {
    let status = match error {
        LoginError::Response(_) | LoginError::Client(_) => StatusCode::BAD_GATEWAY,
        LoginError::RedirectUri(_) => StatusCode::BAD_REQUEST,
        _ => return HttpError::forbidden(format!("Permission denied: {error}")),
    };
    HttpError::new(status, error.to_string())
}
