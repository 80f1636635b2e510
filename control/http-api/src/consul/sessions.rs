//! Consul's session API. Locks are acquired and released through parameters of its key API.

use crate::consul::kv::check_kv;
use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::origin::ForwardedBy;
use crate::request::params::QueryOptions;
use crate::request::params::max_index;
use crate::response::with_index;
use crate::response::{ApiResult, HttpError, json_response};
use acl::{Kind, Permission, Verb};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use catalog::Catalog;
use consul_api::{Created, NODE_CHECK_ID, Session, SessionRequest};
use http_util::{parse_duration, read_body};
use model::store::lock::{LOCK_DELAY_DEFAULT, LockChange, LockSession, SessionBehavior, TTL_MAX, TTL_MIN};
use model::{Command, Index, LockSessionId, NodeId, Table};
use serde_json::Value;
use server::ServerState;
use server::clock;
use server::raft::ProposeError;
use std::collections::BTreeSet;
use std::time::Duration;

pub(crate) async fn create(
    State(state): AppState,
    options: QueryOptions,
    forwarded_by: Option<Extension<ForwardedBy>>,
    body: RequestBody,
) -> ApiResult {
    check_kv(&state, &options)?;
    let body: SessionRequest = if body.is_empty() { SessionRequest::default() } else { read_body(&body)? };
    let catalog = state.snapshot();
    let mut session = parse_session(&body, &catalog)?;
    // Otherwise nothing would release the locks if the client's machine fails.
    session.node_id = session.node_id.or(forwarded_by.map(|Extension(ForwardedBy(node))| node));
    options.require(permission(&catalog, &session, Verb::Write))?;
    let id = session.id;
    let applied = state.propose(Command::ChangeLock(LockChange::Create(session))).await?;
    Ok(json_response(&state, &options, applied.index, &Created { id: id.to_string() }))
}

fn parse_session(body: &SessionRequest, catalog: &Catalog) -> Result<LockSession, HttpError> {
    let provided: Vec<&Vec<String>> = [&body.checks, &body.node_checks].into_iter().flatten().collect();
    let of_services = body.service_checks.iter().map(|check| &check.id);
    let mut checks: BTreeSet<String> = provided.iter().copied().flatten().chain(of_services).cloned().collect();
    // A session created without this check does not end with its node, because its client may still be
    // working there while the node counts as down.
    let is_tied = checks.remove(NODE_CHECK_ID) || provided.is_empty();
    let behavior = match body.behavior.as_deref() {
        None | Some("" | "release") => SessionBehavior::Release,
        Some("delete") => SessionBehavior::Delete,
        Some(other) => {
            return Err(HttpError::bad_request(format!("invalid Behavior `{other}`: expected release or delete")));
        }
    };
    let ttl = match body.ttl.as_deref().filter(|text| !text.is_empty()) {
        Some(text) => Some(duration("TTL", text)?).filter(|ttl| !ttl.is_zero()),
        None => None,
    };
    if let Some(invalid) = ttl.filter(|ttl| !(TTL_MIN..=TTL_MAX).contains(ttl)) {
        // Clients that recognize these words and the status retry with a longer TTL.
        let message = format!("Invalid Session TTL {}s: it must be between 10s and 24h", invalid.as_secs_f64());
        return Err(HttpError::internal(message));
    }
    Ok(LockSession {
        id: LockSessionId::from_random(clock::random_bits()),
        name: body.name.clone(),
        node_id: body.node.as_deref().filter(|name| !name.is_empty()).map(|name| node(catalog, name)).transpose()?,
        survives_node: !is_tied,
        checks,
        ttl,
        lock_delay: lock_delay(body.lock_delay.as_ref())?,
        behavior,
        created_at_index: Index(0),
        renewed_at_index: Index(0),
    })
}

fn node(catalog: &Catalog, name: &str) -> Result<NodeId, HttpError> {
    let found = catalog.node_named(name);
    found.map(|node| node.id).ok_or_else(|| HttpError::bad_request(format!("node `{name}` not found")))
}

fn duration(field: &str, text: &str) -> Result<Duration, HttpError> {
    let invalid = || HttpError::bad_request(format!("invalid {field} `{text}`: expected a duration such as 15s"));
    parse_duration(text).ok_or_else(invalid)
}

/// Parses a lock delay: a duration, or nanoseconds. Like Consul, it interprets small numbers as seconds.
fn lock_delay(provided: Option<&Value>) -> Result<Duration, HttpError> {
    match provided {
        None | Some(Value::Null) => Ok(LOCK_DELAY_DEFAULT),
        Some(Value::String(text)) if text.is_empty() => Ok(LOCK_DELAY_DEFAULT),
        Some(Value::String(text)) => duration("LockDelay", text),
        Some(value) => match value.as_u64() {
            Some(number @ ..1000) => Ok(Duration::from_secs(number)),
            Some(number) => Ok(Duration::from_nanos(number)),
            None => {
                Err(HttpError::bad_request(format!("invalid LockDelay `{value}`: expected a duration such as 15s")))
            }
        },
    }
}

pub(crate) async fn destroy(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let id = parse_session_id(&id)?;
    authorize_write(&state, &options, id).await?;
    let end = LockChange::Destroy { id, renewed_at: None };
    let applied = state.propose(Command::ChangeLock(end)).await?;
    Ok(json_response(&state, &options, applied.index, &true))
}

pub(crate) async fn renew(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let id = parse_session_id(&id)?;
    let not_found = || HttpError::new(StatusCode::NOT_FOUND, format!("Session id '{id}' not found"));
    if state.snapshot().lock_session(id).is_none() {
        // This server may lag behind the one that created the session.
        state.read_barrier().await?;
        state.snapshot().lock_session(id).ok_or_else(not_found)?;
    }
    authorize_write(&state, &options, id).await?;
    state.propose(Command::ChangeLock(LockChange::Renew { id })).await.map_err(|error| match error {
        ProposeError::Refused(_) => not_found(),
        other => other.into(),
    })?;
    let catalog = state.snapshot();
    let session = catalog.lock_session(id).ok_or_else(not_found)?;
    Ok(json_response(&state, &options, session.renewed_at_index, &[to_session(&catalog, session)]))
}

pub(crate) async fn info(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let id = parse_session_id(&id)?;
    list_where(&state, &options, |_, session| session.id == id).await
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    list_where(&state, &options, |_, _| true).await
}

pub(crate) async fn list_by_node(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    list_where(&state, &options, |catalog, session| node_name(catalog, session) == name).await
}

async fn list_where(
    state: &ServerState,
    options: &QueryOptions,
    is_wanted: impl Fn(&Catalog, &LockSession) -> bool,
) -> ApiResult {
    check_kv(state, options)?;
    let catalog = options.wait_for_tables(state, &[Table::LockSessions]).await?;
    let is_visible = |session: &LockSession| options.may(permission(&catalog, session, Verb::Read));
    let wanted = catalog.lock_sessions().filter(|session| is_wanted(&catalog, session) && is_visible(session));
    let found: Vec<Session> = wanted.map(|session| to_session(&catalog, session)).collect();
    let index = max_index(&catalog, &[Table::LockSessions]);
    Ok(with_index(json_response(state, options, index, &found), index))
}

/// The permission needed for a session. Rules for sessions refer to the name of the session's node.
fn permission<'a>(catalog: &'a Catalog, session: &LockSession, verb: Verb) -> Permission<'a> {
    Permission::Resource { kind: Kind::Session, name: node_name(catalog, session), verb }
}

/// Checks whether the caller may change the session, if it exists.
async fn authorize_write(state: &ServerState, options: &QueryOptions, id: LockSessionId) -> Result<(), HttpError> {
    if state.snapshot().lock_session(id).is_none() {
        state.read_barrier().await?;
    }
    let catalog = state.snapshot();
    catalog.lock_session(id).map_or(Ok(()), |session| options.require(permission(&catalog, session, Verb::Write)))
}

pub(crate) fn to_session(catalog: &Catalog, session: &LockSession) -> Session {
    let is_tied = session.node_id.is_some() && !session.survives_node;
    let liveness = is_tied.then(|| NODE_CHECK_ID.to_owned());
    Session {
        id: session.id.to_string(),
        name: session.name.clone(),
        node: node_name(catalog, session).to_owned(),
        lock_delay: session.lock_delay.as_nanos() as u64,
        behavior: session.behavior.as_str().to_owned(),
        ttl: session.ttl.map(|ttl| format!("{}s", ttl.as_secs())).unwrap_or_default(),
        node_checks: liveness.into_iter().chain(session.checks.iter().cloned()).collect(),
        service_checks: None,
        create_index: session.created_at_index.0,
        modify_index: session.renewed_at_index.0,
    }
}

pub(crate) fn node_name<'a>(catalog: &'a Catalog, session: &LockSession) -> &'a str {
    session.node_id.and_then(|id| catalog.node(id)).map_or("", |node| node.name.as_str())
}

pub(crate) fn parse_session_id(id: &str) -> Result<LockSessionId, HttpError> {
    id.parse().map_err(|_| HttpError::bad_request(format!("invalid session id `{id}`: expected a UUID")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(body: Value) -> Result<LockSession, HttpError> {
        parse_session(&serde_json::from_value(body).expect("fields"), &Catalog::default())
    }

    #[test]
    fn a_session_without_checks_outlives_its_node() {
        for (body, survives) in [
            (json!({ "Checks": [] }), true),
            (json!({ "NodeChecks": [] }), true),
            (json!({}), false),
            (json!({ "Checks": null }), false),
            (json!({ "Checks": [], "NodeChecks": [NODE_CHECK_ID] }), false),
        ] {
            assert_eq!(read(body.clone()).expect("valid").survives_node, survives, "{body}");
        }
    }

    #[test]
    fn a_session_has_the_checks_of_all_lists() {
        for (body, checks, survives) in [
            (json!({ "Checks": [NODE_CHECK_ID, "service:web"] }), &["service:web"][..], false),
            (json!({ "NodeChecks": ["disk"], "ServiceChecks": [{ "ID": "web" }] }), &["disk", "web"], true),
            (json!({ "ServiceChecks": [{ "ID": "web", "Namespace": "" }] }), &["web"], false),
        ] {
            let session = read(body.clone()).expect("valid");
            assert!(session.checks.iter().eq(checks), "{body}");
            assert_eq!(session.survives_node, survives, "{body}");
        }
    }

    #[test]
    fn invalid_ttl_uses_consuls_message() {
        let error = read(json!({ "TTL": "5s" })).unwrap_err();
        assert!(error.text().starts_with("Invalid Session TTL"), "{}", error.text());
        assert_eq!(error.status(), StatusCode::INTERNAL_SERVER_ERROR);
    }

    #[test]
    fn a_session_is_read_as_clients_write_it() {
        let session = read(json!({ "Name": "a", "TTL": "15s", "Behavior": "delete" })).expect("valid");
        assert_eq!((session.ttl, session.behavior), (Some(Duration::from_secs(15)), SessionBehavior::Delete));
        assert_eq!(session.lock_delay, LOCK_DELAY_DEFAULT);
        for (provided, seconds) in [(json!("5s"), 5), (json!(7), 7), (json!(3_000_000_000_u64), 3)] {
            let session = read(json!({ "LockDelay": provided, "Checks": ["serfHealth"] })).expect("valid");
            assert_eq!(session.lock_delay, Duration::from_secs(seconds));
        }
    }

    #[test]
    fn invalid_fields_are_rejected() {
        for invalid in [
            json!({ "Behavior": "keep" }),
            json!({ "TTL": "soon" }),
            json!({ "Node": "nobody" }),
            json!({ "LockDelay": -1 }),
        ] {
            assert!(read(invalid.clone()).is_err(), "{invalid}");
        }
    }
}
