//! Intentions in Consul's JSON, for Consul's API and the event stream.

use super::NO_TIME;
use crate::tokens::content_hash;
use cluster_state::Intention;
use model::Timestamp;
use model::federation::split_caller;
use model::ids::IntentionId;
use model::namespace::{DEFAULT, split};
use model::service::connect::ANY;
use nomad_api::rfc3339;

pub fn to_intention(intention: &Intention) -> consul_api::Intention {
    let (region, source) = split_caller(&intention.source);
    let (source_namespace, source) = split_namespace(source);
    let (destination_namespace, destination) = split_namespace(&intention.destination);
    let details = intention.details.as_ref();
    let time = |at: Option<Timestamp>| at.and_then(rfc3339).unwrap_or_else(|| NO_TIME.to_owned());
    let meta = details.map(|details| details.meta.clone()).unwrap_or_default();

    // An intention with permissions has no action of its own.
    let content = (&intention.source, &intention.destination, intention.allow, &intention.description, &meta);
    let (action, hash) = match intention.permissions() {
        Some(permissions) => ("", content_hash(&(content, permissions))),
        None => (if intention.allow { "allow" } else { "deny" }, content_hash(&content)),
    };

    consul_api::Intention {
        id: id_of(intention).to_string(),
        source_ns: source_namespace.to_owned(),
        source_name: source.to_owned(),
        destination_ns: destination_namespace.to_owned(),
        destination_name: destination.to_owned(),
        source_peer: region.unwrap_or_default().to_owned(),
        source_type: "consul".to_owned(),
        action: action.to_owned(),
        permissions: intention.permissions().and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default(),
        description: intention.description.clone(),
        default_addr: String::new(),
        default_port: 0,
        created_at: time(details.map(|details| details.created_at)),
        updated_at: time(details.map(|details| details.updated_at)),
        hash,
        meta,
        precedence: intention.precedence().into(),
        create_index: intention.created_at_index.0,
        modify_index: intention.modified_at_index.0,
    }
}

/// An intention that was stored without an id gets one from its services.
pub fn id_of(intention: &Intention) -> IntentionId {
    let derived = || {
        let digest = pki::sha256(format!("{} {}", intention.source, intention.destination).as_bytes());
        IntentionId::from_random(digest.iter().take(16).fold(0, |bits, byte| bits << 8 | u128::from(*byte)))
    };
    intention.details.as_ref().map_or_else(derived, |details| details.id)
}

pub fn split_namespace(side: &str) -> (&str, &str) {
    if side == ANY { (DEFAULT, ANY) } else { split(side) }
}
