//! Keys and their lock sessions in Consul's JSON, for Consul's API and the event stream.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use catalog::Catalog;
use cluster_state::KvEntry;
use cluster_state::store::lock::{LockSession, SessionDetails};
use consul_api::{NODE_CHECK_ID, Session, SessionServiceCheck};
use std::time::Duration;

pub fn to_kv_pair(entry: &KvEntry) -> consul_api::KvPair {
    consul_api::KvPair {
        key: entry.key.clone(),
        value: (!entry.value.is_empty()).then(|| BASE64.encode(&entry.value)),
        flags: entry.flags,
        lock_index: entry.lock_index,
        create_index: entry.created_at_index.0,
        modify_index: entry.modified_at_index.0,
        session: entry.session.map(|session| session.to_string()),
    }
}

pub fn to_session(catalog: &Catalog, session: &LockSession) -> Session {
    let is_tied = session.node_id.is_some() && !session.survives_node;
    let liveness = is_tied.then(|| NODE_CHECK_ID.to_owned());
    let SessionDetails { ttl, service_checks, .. } = &session.details;
    let checks: Vec<String> = liveness.into_iter().chain(session.checks.iter().cloned()).collect();
    let of_service = |id: &String| SessionServiceCheck { id: id.clone(), namespace: String::new() };
    Session {
        id: session.id.to_string(),
        name: session.name.clone(),
        node: node_name(catalog, session).to_owned(),
        lock_delay: session.lock_delay.as_nanos() as u64,
        behavior: session.behavior.as_str().to_owned(),
        ttl: if ttl.is_empty() { ttl_text(session.ttl) } else { ttl.clone() },
        node_checks: checks.iter().filter(|id| !service_checks.contains(*id)).cloned().collect(),
        checks,
        service_checks: (!service_checks.is_empty()).then(|| service_checks.iter().map(of_service).collect()),
        create_index: session.created_at_index.0,
        modify_index: session.renewed_at_index.0,
    }
}

pub fn node_name<'a>(catalog: &'a Catalog, session: &'a LockSession) -> &'a str {
    let with_agent = session.node_id.and_then(|id| catalog.nodes().get(id)).map(|node| &node.name);
    with_agent.or(session.details.external_node.as_ref()).map_or("", String::as_str)
}

pub fn ttl_text(ttl: Option<Duration>) -> String {
    ttl.map(|ttl| format!("{}s", ttl.as_secs())).unwrap_or_default()
}
