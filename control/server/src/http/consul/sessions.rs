//! Consul's session API. Locks are acquired and released through parameters of its key API.

use crate::clock;
use crate::http::answer::{Answer, HttpError, json, newest};
use crate::http::body::Whole;
use crate::http::options::Options;
use crate::http::store::{check_kv, with_index};
use crate::raft::replica::{ProposeError, ServerState};
use acl::{Ask, Kind, Verb};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use catalog::Catalog;
use http_util::{parse_duration, read_body};
use model::features::SESSIONS_OUTLIVE_NODES;
use model::store::lock::{LOCK_DELAY_DEFAULT, LockChange, LockSession, SessionBehavior, TTL_MAX, TTL_MIN};
use model::{Command, Index, LockSessionId, NodeId, Table};
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

type Shared = State<Arc<ServerState>>;

/// The check that ties a session to the liveness of its node.
const NODE_CHECK: &str = "serfHealth";

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct SessionBody {
    name: String,
    node: Option<String>,
    #[serde(rename = "TTL")]
    ttl: Option<String>,
    lock_delay: Option<Value>,
    behavior: Option<String>,
    checks: Option<Vec<String>>,
    node_checks: Option<Vec<String>>,
    service_checks: Vec<ServiceCheck>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct ServiceCheck {
    #[serde(rename = "ID")]
    id: String,
}

/// The node whose agent forwarded the request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardedBy(pub NodeId);

pub(crate) async fn create(
    State(member): Shared,
    options: Options,
    forwarded_by: Option<Extension<ForwardedBy>>,
    body: Whole,
) -> Answer {
    check_kv(&member, &options)?;
    let body: SessionBody = if body.is_empty() { SessionBody::default() } else { read_body(&body)? };
    let catalog = member.snapshot();
    let mut session = parse_session(&body, &catalog)?;
    // Otherwise nothing would release the locks if the client's machine fails.
    session.node_id = session.node_id.or(forwarded_by.map(|Extension(ForwardedBy(node))| node));
    options.require(permission(&catalog, &session, Verb::Write))?;
    let id = session.id;
    let applied = member.propose(Command::ChangeLock(LockChange::Create(session))).await?;
    Ok(json(&member, &options, applied.index, &json_value!({ "ID": id.to_string() })))
}

fn parse_session(body: &SessionBody, catalog: &Catalog) -> Result<LockSession, HttpError> {
    let provided: Vec<&Vec<String>> = [&body.checks, &body.node_checks].into_iter().flatten().collect();
    let of_services = body.service_checks.iter().map(|check| &check.id);
    let mut checks: BTreeSet<String> = provided.iter().copied().flatten().chain(of_services).cloned().collect();
    // A session created without this check does not end with its node, because its client may still be
    // working there while the node counts as down.
    let is_tied = checks.remove(NODE_CHECK) || provided.is_empty();
    let at_end = match body.behavior.as_deref() {
        None | Some("" | "release") => SessionBehavior::Release,
        Some("delete") => SessionBehavior::Delete,
        Some(other) => {
            return Err(HttpError::bad_request(format!("Behavior: `{other}` is neither release nor delete")));
        }
    };
    let ttl = match body.ttl.as_deref().filter(|text| !text.is_empty()) {
        Some(text) => Some(duration("TTL", text)?).filter(|ttl| !ttl.is_zero()),
        None => None,
    };
    if let Some(invalid) = ttl.filter(|ttl| !(TTL_MIN..=TTL_MAX).contains(ttl)) {
        // Clients that recognize these words and the status retry with a longer TTL.
        return Err(HttpError::internal(format!("Invalid Session TTL {invalid:?}: it must be between 10s and 24h")));
    }
    Ok(LockSession {
        id: LockSessionId::from_random(clock::random_bits()),
        name: body.name.clone(),
        node_id: body.node.as_deref().filter(|name| !name.is_empty()).map(|name| node(catalog, name)).transpose()?,
        survives_node: !is_tied && catalog.feature_level() >= SESSIONS_OUTLIVE_NODES,
        checks,
        ttl,
        lock_delay: lock_delay(body.lock_delay.as_ref())?,
        behavior: at_end,
        created_at_index: Index(0),
        renewed_at_index: Index(0),
    })
}

fn node(catalog: &Catalog, name: &str) -> Result<NodeId, HttpError> {
    let found = catalog.node_named(name);
    found.map(|node| node.id).ok_or_else(|| HttpError::bad_request(format!("Node: no node is called `{name}`")))
}

fn duration(field: &str, text: &str) -> Result<Duration, HttpError> {
    let invalid = || HttpError::bad_request(format!("{field}: `{text}` is no duration; write it as 15s"));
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
            None => Err(HttpError::bad_request(format!("LockDelay: `{value}` is no duration"))),
        },
    }
}

pub(crate) async fn destroy(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    let id = parse_session_id(&id)?;
    authorize_write(&member, &options, id).await?;
    let end = LockChange::Destroy { id, renewed_at: None };
    let applied = member.propose(Command::ChangeLock(end)).await?;
    Ok(json(&member, &options, applied.index, &true))
}

pub(crate) async fn renew(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    let id = parse_session_id(&id)?;
    let not_found = || HttpError::new(StatusCode::NOT_FOUND, format!("Session id '{id}' not found"));
    if member.snapshot().lock_session(id).is_none() {
        // This server may lag behind the one that created the session.
        member.read_barrier().await?;
        member.snapshot().lock_session(id).ok_or_else(not_found)?;
    }
    authorize_write(&member, &options, id).await?;
    member.propose(Command::ChangeLock(LockChange::Renew { id })).await.map_err(|error| match error {
        ProposeError::Refused(_) => not_found(),
        other => other.into(),
    })?;
    let catalog = member.snapshot();
    let session = catalog.lock_session(id).ok_or_else(not_found)?;
    Ok(json(&member, &options, session.renewed_at_index, &[shown(&catalog, session)]))
}

pub(crate) async fn info(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    let id = parse_session_id(&id)?;
    list_where(&member, &options, |_, session| session.id == id).await
}

pub(crate) async fn list(State(member): Shared, options: Options) -> Answer {
    list_where(&member, &options, |_, _| true).await
}

pub(crate) async fn list_by_node(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    list_where(&member, &options, |catalog, session| node_name(catalog, session) == name).await
}

async fn list_where(
    member: &ServerState,
    options: &Options,
    is_wanted: impl Fn(&Catalog, &LockSession) -> bool,
) -> Answer {
    check_kv(member, options)?;
    let catalog = options.settle(member, &[Table::LockSessions]).await?;
    let is_visible = |session: &LockSession| options.may(permission(&catalog, session, Verb::Read));
    let wanted = catalog.lock_sessions().filter(|session| is_wanted(&catalog, session) && is_visible(session));
    let found: Vec<Value> = wanted.map(|session| shown(&catalog, session)).collect();
    let index = newest(&catalog, &[Table::LockSessions]);
    Ok(with_index(json(member, options, index, &found), index))
}

/// The permission needed for a session. Rules for sessions refer to the name of the session's node.
fn permission<'a>(catalog: &'a Catalog, session: &LockSession, verb: Verb) -> Ask<'a> {
    Ask::Thing { kind: Kind::Session, name: node_name(catalog, session), verb }
}

/// Checks whether the caller may change the session, if it exists.
async fn authorize_write(member: &ServerState, options: &Options, id: LockSessionId) -> Result<(), HttpError> {
    if member.snapshot().lock_session(id).is_none() {
        member.read_barrier().await?;
    }
    let catalog = member.snapshot();
    catalog.lock_session(id).map_or(Ok(()), |session| options.require(permission(&catalog, session, Verb::Write)))
}

pub(crate) fn shown(catalog: &Catalog, session: &LockSession) -> Value {
    let is_tied = session.node_id.is_some() && !session.survives_node;
    let checks: Vec<&str> =
        is_tied.then_some(NODE_CHECK).into_iter().chain(session.checks.iter().map(String::as_str)).collect();
    json_value!({
        "ID": session.id.to_string(),
        "Name": session.name,
        "Node": node_name(catalog, session),
        "LockDelay": session.lock_delay.as_nanos() as u64,
        "Behavior": session.behavior.as_str(),
        "TTL": session.ttl.map(|ttl| format!("{}s", ttl.as_secs())).unwrap_or_default(),
        "NodeChecks": checks,
        "ServiceChecks": null,
        "CreateIndex": session.created_at_index.0,
        "ModifyIndex": session.renewed_at_index.0,
    })
}

pub(crate) fn node_name<'a>(catalog: &'a Catalog, session: &LockSession) -> &'a str {
    session.node_id.and_then(|id| catalog.node(id)).map_or("", |node| node.name.as_str())
}

pub(crate) fn parse_session_id(id: &str) -> Result<LockSessionId, HttpError> {
    id.parse().map_err(|_| HttpError::bad_request(format!("`{id}` is no session id: it is no UUID")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::CatalogImage;

    fn read(body: Value) -> Result<LockSession, HttpError> {
        let catalog =
            Catalog::from_image(CatalogImage { feature_level: SESSIONS_OUTLIVE_NODES, ..CatalogImage::default() });
        parse_session(&serde_json::from_value(body).expect("fields"), &catalog)
    }

    #[test]
    fn a_session_without_checks_outlives_its_node() {
        for (body, survives) in [
            (json_value!({ "Checks": [] }), true),
            (json_value!({ "NodeChecks": [] }), true),
            (json_value!({}), false),
            (json_value!({ "Checks": null }), false),
            (json_value!({ "Checks": [], "NodeChecks": [NODE_CHECK] }), false),
        ] {
            assert_eq!(read(body.clone()).expect("right").survives_node, survives, "{body}");
        }
    }

    #[test]
    fn a_session_has_the_checks_of_all_lists() {
        for (body, checks, survives) in [
            (json_value!({ "Checks": [NODE_CHECK, "service:web"] }), &["service:web"][..], false),
            (json_value!({ "NodeChecks": ["disk"], "ServiceChecks": [{ "ID": "web" }] }), &["disk", "web"], true),
            (json_value!({ "ServiceChecks": [{ "ID": "web", "Namespace": "" }] }), &["web"], false),
        ] {
            let session = read(body.clone()).expect("right");
            assert!(session.checks.iter().eq(checks), "{body}");
            assert_eq!(session.survives_node, survives, "{body}");
        }
    }

    #[test]
    fn invalid_ttl_uses_consuls_message() {
        let error = read(json_value!({ "TTL": "5s" })).unwrap_err();
        assert!(error.text().starts_with("Invalid Session TTL"), "{}", error.text());
        assert_eq!(error.status(), StatusCode::INTERNAL_SERVER_ERROR);
    }

    #[test]
    fn a_session_is_read_as_clients_write_it() {
        let session = read(json_value!({ "Name": "a", "TTL": "15s", "Behavior": "delete" })).expect("right");
        assert_eq!((session.ttl, session.behavior), (Some(Duration::from_secs(15)), SessionBehavior::Delete));
        assert_eq!(session.lock_delay, LOCK_DELAY_DEFAULT);
        for (provided, seconds) in [(json_value!("5s"), 5), (json_value!(7), 7), (json_value!(3_000_000_000_u64), 3)] {
            let session = read(json_value!({ "LockDelay": provided, "Checks": ["serfHealth"] })).expect("right");
            assert_eq!(session.lock_delay, Duration::from_secs(seconds));
        }
    }

    #[test]
    fn invalid_fields_are_rejected() {
        for invalid in [
            json_value!({ "Behavior": "keep" }),
            json_value!({ "TTL": "soon" }),
            json_value!({ "Node": "nobody" }),
            json_value!({ "LockDelay": -1 }),
        ] {
            assert!(read(invalid.clone()).is_err(), "{invalid}");
        }
    }
}
