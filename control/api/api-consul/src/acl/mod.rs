//! Consul's ACL routes. Its tokens, policies and roles are stored apart from Nomad's, and these routes show only them.

mod grants;
pub(crate) mod policies;
pub(crate) mod roles;
pub(crate) mod templates;
pub(crate) mod tokens;

use crate::params::ConsulParams;
use acl::{Kind, Permission, Verb};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use axum::http::StatusCode;
use cluster_state::acl::AclChange;
use cluster_state::acl::consul::ConsulAclChange;
use cluster_state::{Command, Table};
use consul_api::acl::AccessCheck;
use model::Index;
use serde::de::DeserializeOwned;
use server::ServerState;
use std::str::FromStr;

const ACL_WRITE: Permission<'_> = Permission::Resource { kind: Kind::Acl, name: "", verb: Verb::Write };
const ACCESS_CHECKS_MAX: usize = 64;

/// Says which of the listed accesses the caller has.
pub(crate) async fn authorize(
    State(state): AppState,
    ConsulParams { options, .. }: ConsulParams,
    body: RequestBody,
) -> ApiResult {
    let mut checks: Vec<AccessCheck> = decode("Request", &body)?;
    if checks.len() > ACCESS_CHECKS_MAX {
        return Err(bad_request(&format!("Refusing to process more than {ACCESS_CHECKS_MAX} authorizations at once")));
    }

    for check in &mut checks {
        check.allow = options.may(to_permission(check)?);
    }
    Ok(json_response(&state, &options, state.snapshot().table_index(Table::Access), &checks))
}

fn to_permission(check: &AccessCheck) -> Result<Permission<'_>, HttpError> {
    let invalid =
        || bad_request(&format!("Invalid access level for {:.40} resource: {:.40}", check.resource, check.access));
    let verb = [Verb::List, Verb::Read, Verb::Write].into_iter().find(|verb| verb.as_str() == check.access);
    let verb = verb.ok_or_else(invalid)?;

    let name = check.segment.as_str();
    let kind = match check.resource.as_str() {
        "service" => return Ok(Permission::Service { namespace: model::namespace::DEFAULT, name, verb }),
        "intention" => Kind::Intention,
        "mesh" => Kind::Mesh,
        // Rules for these grant nothing here, and in Consul they default to that for `operator`.
        "keyring" | "peering" => Kind::Operator,
        other => {
            [Kind::Acl, Kind::Agent, Kind::Event, Kind::Key, Kind::Node, Kind::Operator, Kind::Query, Kind::Session]
                .into_iter()
                .find(|kind| kind.as_str() == other)
                .ok_or_else(invalid)?
        }
    };
    Ok(Permission::Resource { kind, name, verb })
}

async fn propose(
    state: &ServerState,
    options: &QueryOptions,
    change: ConsulAclChange,
    cas: Option<Index>,
) -> Result<Index, HttpError> {
    let proposed = state.propose(Command::ChangeAcl(AclChange::Consul(change)).with_cas(cas)).await;
    proposed.map(|applied| applied.index).map_err(|error| as_consul(options, error.into()))
}

/// An invalid request that Consul's servers reject. Their status is 500, whoever is at fault.
pub(crate) fn invalid(options: &QueryOptions, text: &str) -> HttpError {
    as_consul(options, HttpError::bad_request(text))
}

pub(crate) fn as_consul(options: &QueryOptions, error: HttpError) -> HttpError {
    let is_rejection = [StatusCode::BAD_REQUEST, StatusCode::CONFLICT].contains(&error.status());
    if options.compatibility_mode && is_rejection { HttpError::internal(error.text()) } else { error }
}

/// An invalid request that Consul's HTTP layer rejects.
fn bad_request(text: &str) -> HttpError {
    HttpError::bad_request(format!("Bad request: {text}"))
}

/// Consul's answer to a read of a token or policy that does not exist. Clients match on the text.
fn not_found() -> HttpError {
    HttpError::forbidden("ACL not found")
}

fn decode<T: DeserializeOwned>(kind: &str, body: &[u8]) -> Result<T, HttpError> {
    http_util::read_body(body).map_err(|error| bad_request(&format!("{kind} decoding failed: {}", error.text())))
}

pub(crate) fn parse_id<T: FromStr>(options: &QueryOptions, text: &str) -> Result<T, HttpError> {
    text.parse().map_err(|_| invalid(options, &format!("invalid UUID {text:.40?}: UUID must be 36 characters")))
}

/// Checks the name of a policy or role.
fn check_name(options: &QueryOptions, kind: &str, name: &str, bytes_max: usize) -> Result<(), HttpError> {
    if name.is_empty() {
        return Err(invalid(options, &format!("Invalid {kind}: no Name is set")));
    }
    if name.len() > bytes_max || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')) {
        let rule = "Only alphanumeric characters, '-' and '_' are allowed";
        return Err(invalid(options, &format!("Invalid {kind}: invalid Name. {rule}, and at most {bytes_max}")));
    }
    Ok(())
}
