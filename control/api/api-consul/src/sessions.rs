//! Consul's session API. Locks are acquired and released through parameters of its key API.

use crate::errors::{as_server_error, decode, invalid_duration};
use crate::kv::check_kv;
use acl::{Kind, Permission, Verb};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::origin::ForwardedBy;
use api_core::request::params::{QueryOptions, max_index};
use api_core::response::{ApiResult, HttpError, json_response, with_index};
use api_core::views::kv::{node_name, to_session, ttl_text};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use catalog::Catalog;
use cluster_state::store::lock::{
    LOCK_DELAY_DEFAULT, LOCK_DELAY_MAX, LockChange, LockSession, SessionBehavior, SessionDetails, TTL_FLOOR, TTL_MAX,
    TTL_MIN,
};
use cluster_state::{Command, Table};
use consul_api::{Created, NODE_CHECK_ID, Session, SessionRequest, Style};
use http_util::parse_duration;
use model::{Health, Index, LockSessionId, NodeCheck, NodeId};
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
    let body: SessionRequest = if body.is_empty() { SessionRequest::default() } else { decode(&body)? };
    let delay = lock_delay(body.lock_delay.as_ref())?;
    let client = forwarded_by.map(|Extension(ForwardedBy(node))| node);

    // The block collects the errors that compatibility mode reports with status 500.
    let created = async {
        // The node or a check may have been registered through another server a moment ago.
        if body.node.is_some() || body.checks.is_some() || body.node_checks.is_some() || !body.service_checks.is_empty()
        {
            state.read_barrier().await?;
        }
        let catalog = state.snapshot();
        let ttl_min = state.config().session_ttl_min.unwrap_or(TTL_MIN);
        let session = parse_session(&body, delay, client, &catalog, ttl_min)?;
        options.require(permission(&catalog, &session, Verb::Write))?;
        check_checks(&catalog, &session)?;
        let id = session.id;
        Ok((id, state.propose(Command::ChangeLock(LockChange::Create(session))).await?.index))
    };
    let (id, index) = created.await.map_err(|error| as_server_error(&state, error))?;
    Ok(json_response(&state, &options, index, &Created { id: id.to_string() }))
}

/// A session that names no node belongs to that of its `client`. Otherwise nothing would release its locks if the
/// client's machine fails.
fn parse_session(
    body: &SessionRequest,
    lock_delay: Duration,
    client: Option<NodeId>,
    catalog: &Catalog,
    ttl_min: Duration,
) -> Result<LockSession, HttpError> {
    if !matches!(body.namespace.as_str(), "" | "default") {
        return Err(HttpError::not_implemented("Namespace of a session is not supported yet; omit it"));
    }
    let behavior = match body.behavior.as_deref() {
        None | Some("" | "release") => SessionBehavior::Release,
        Some("delete") => SessionBehavior::Delete,
        Some(other) => {
            return Err(HttpError::bad_request(format!(
                "Invalid Behavior setting '{other}': expected release or delete"
            )));
        }
    };

    let (node_id, external_node) = match body.node.as_deref().filter(|name| !name.is_empty()) {
        Some(name) => node(catalog, name)?,
        None => (client, None),
    };

    // `Checks` and `NodeChecks` both replace the default, which is the node's own check. `ServiceChecks` only add to
    // it.
    let provided: Vec<&Vec<String>> = [&body.checks, &body.node_checks].into_iter().flatten().collect();
    let service_checks: BTreeSet<String> = body.service_checks.iter().map(|check| check.id.clone()).collect();
    let mut checks: BTreeSet<String> = provided.iter().copied().flatten().chain(&service_checks).cloned().collect();
    if provided.is_empty() {
        checks.insert(NODE_CHECK_ID.to_owned());
    }
    // A session created without this check does not end with its node, because its client may still be working there
    // while the node counts as down. On an external node, it is a check like any other.
    let is_tied = external_node.is_none() && checks.remove(NODE_CHECK_ID);
    let external_node = external_node.or_else(|| catalog_record_with_checks(catalog, node_id?, &checks));

    // The details let the session be read back as it was given. The TTL's text is kept only if it cannot be derived.
    let text = body.ttl.clone().unwrap_or_default();
    let ttl = parse_ttl(&text, ttl_min.max(TTL_FLOOR))?;
    let details = SessionDetails {
        external_node,
        ttl: if text == ttl_text(ttl) { String::new() } else { text },
        service_checks: service_checks.intersection(&checks).cloned().collect(),
    };
    Ok(LockSession {
        id: LockSessionId::from_random(clock::random_bits()),
        name: body.name.clone(),
        node_id,
        survives_node: !is_tied,
        checks,
        ttl,
        // Consul accepts a longer one, and waits no longer either.
        lock_delay: lock_delay.min(LOCK_DELAY_MAX),
        behavior,
        created_at_index: Index(0),
        renewed_at_index: Index(0),
        details,
    })
}

/// The node with an agent, or else the external one.
fn node(catalog: &Catalog, name: &str) -> Result<(Option<NodeId>, Option<String>), HttpError> {
    let external = catalog.registrations().external_node(name);
    match (catalog.nodes().named(name), external) {
        (Some(node), _) => Ok((Some(node.id), None)),
        (None, Some(node)) => Ok((None, Some(node.name.clone()))),
        (None, None) => Err(HttpError::bad_request(format!("Missing node registration: node `{name}` not found"))),
    }
}

/// The name of the record beside an agent's node, if one of these checks was registered there through the catalog.
fn catalog_record_with_checks(catalog: &Catalog, node: NodeId, checks: &BTreeSet<String>) -> Option<String> {
    let name = &catalog.nodes().get(node)?.name;
    let is_used = checks.iter().any(|id| catalog.registrations().external_check(name, id).is_some());
    is_used.then(|| name.clone())
}

/// Says in Consul's words what the catalog would refuse.
fn check_checks(catalog: &Catalog, session: &LockSession) -> Result<(), HttpError> {
    for id in &session.checks {
        let Some(check) = find_check(catalog, session, id) else {
            return Err(HttpError::bad_request(format!("Missing check '{id}' registration at the session's node")));
        };
        if check.health == Health::Critical {
            return Err(HttpError::bad_request(format!("Check '{id}' is in critical state; retry when it passes")));
        }
    }
    Ok(())
}

/// A check may be registered through the catalog, or through the agent for the node or for one of its services.
fn find_check<'a>(catalog: &'a Catalog, session: &LockSession, id: &str) -> Option<&'a NodeCheck> {
    if let Some(node) = &session.details.external_node
        && let Some(external) = catalog.registrations().external_check(node, id)
    {
        return Some(&external.check);
    }
    let node_id = session.node_id?;
    let of_services = catalog.registrations().node_services(node_id).flat_map(|service| &service.checks);
    catalog.registrations().node_checks(node_id).iter().chain(of_services).find(|check| check.id == id)
}

fn parse_ttl(text: &str, min: Duration) -> Result<Option<Duration>, HttpError> {
    let invalid = || HttpError::bad_request(format!("Session TTL '{text}' invalid: {}", invalid_duration(text)));
    let ttl = if text.is_empty() { Duration::ZERO } else { parse_duration(text).ok_or_else(invalid)? };
    if !ttl.is_zero() && !(min..=TTL_MAX).contains(&ttl) {
        // Clients that recognize these words and the status retry with a longer TTL.
        let message = format!("Invalid Session TTL '{}', must be between [{min:?}=24h0m0s]", ttl.as_nanos());
        return Err(HttpError::internal(message));
    }
    Ok(Some(ttl).filter(|ttl| !ttl.is_zero()))
}

/// Parses a lock delay: a duration, or nanoseconds. Like Consul, it interprets small numbers as seconds.
fn lock_delay(provided: Option<&Value>) -> Result<Duration, HttpError> {
    let invalid =
        |text: &str| HttpError::bad_request(format!("Request decode failed: LockDelay: {}", invalid_duration(text)));
    match provided {
        None | Some(Value::Null) => Ok(LOCK_DELAY_DEFAULT),
        Some(Value::String(text)) if text.is_empty() => Ok(LOCK_DELAY_DEFAULT),
        Some(Value::String(text)) => parse_duration(text).ok_or_else(|| invalid(text)),
        Some(value) => match value.as_u64() {
            Some(number @ ..1000) => Ok(Duration::from_secs(number)),
            Some(number) => Ok(Duration::from_nanos(number)),
            None => Err(invalid(&value.to_string())),
        },
    }
}

pub(crate) async fn destroy(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let id = session_id(&id, Style::of(state.compatibility_mode()))?;
    authorize_write(&state, &options, id).await?;
    let end = LockChange::Destroy { id, renewed_at: None };
    let applied = state.propose(Command::ChangeLock(end)).await?;
    Ok(json_response(&state, &options, applied.index, &true))
}

pub(crate) async fn renew(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let not_found = || HttpError::new(StatusCode::NOT_FOUND, format!("Session id '{id}' not found"));
    let id = session_id(&id, Style::of(state.compatibility_mode()))?;
    if state.snapshot().store().lock_session(id).is_none() {
        // This server may lag behind the one that created the session.
        state.read_barrier().await?;
        state.snapshot().store().lock_session(id).ok_or_else(not_found)?;
    }

    authorize_write(&state, &options, id).await?;
    state.propose(Command::ChangeLock(LockChange::Renew { id })).await.map_err(|error| match error {
        ProposeError::Refused(_) => not_found(),
        other => other.into(),
    })?;

    let catalog = state.snapshot();
    let session = catalog.store().lock_session(id).ok_or_else(not_found)?;
    Ok(json_response(&state, &options, session.renewed_at_index, &[to_session(&catalog, session)]))
}

pub(crate) async fn info(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let id = session_id(&id, Style::of(state.compatibility_mode()))?;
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
    let wanted = catalog.store().lock_sessions().filter(|session| is_wanted(&catalog, session) && is_visible(session));
    let found: Vec<Session> = wanted.map(|session| to_session(&catalog, session)).collect();
    let index = max_index(&catalog, &[Table::LockSessions]);
    Ok(with_index(json_response(state, options, index, &found), index))
}

/// The permission needed for a session. Rules for sessions refer to the name of the session's node.
fn permission<'a>(catalog: &'a Catalog, session: &'a LockSession, verb: Verb) -> Permission<'a> {
    Permission::Resource { kind: Kind::Session, name: node_name(catalog, session), verb }
}

/// Checks whether the caller may change the session, if it exists.
async fn authorize_write(state: &ServerState, options: &QueryOptions, id: LockSessionId) -> Result<(), HttpError> {
    // A session that this server does not know yet would skip the check, so catch up with the leader first.
    if state.snapshot().store().lock_session(id).is_none() {
        state.read_barrier().await?;
    }
    let catalog = state.snapshot();
    catalog
        .store()
        .lock_session(id)
        .map_or(Ok(()), |session| options.require(permission(&catalog, session, Verb::Write)))
}

/// In Consul's style, a text that is not a UUID is the id of a session that does not exist.
pub(crate) fn session_id(text: &str, style: Style) -> Result<LockSessionId, HttpError> {
    match (text.parse(), style) {
        (Ok(id), _) => Ok(id),
        (Err(_), _) if text.is_empty() => Err(HttpError::bad_request("missing session")),
        (Err(_), Style::Consul) => Ok(LockSessionId(Default::default())),
        (Err(_), Style::Native) => Err(HttpError::bad_request(format!("invalid session id `{text}`: expected a UUID"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(body: Value) -> Result<LockSession, HttpError> {
        let body: SessionRequest = serde_json::from_value(body).expect("fields");
        parse_session(&body, lock_delay(body.lock_delay.as_ref())?, None, &Catalog::default(), TTL_MIN)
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
