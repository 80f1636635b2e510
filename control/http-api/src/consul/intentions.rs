//! Intentions under Consul's routes. Services of other namespaces than `default` are written `namespace/name`.

use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::identifiers::{InvalidIdentifier, Name, NamespaceName};
use crate::request::params::QueryOptions;
use crate::request::params::cas;
use crate::response::{ApiResult, HttpError, blocking_query, json_response};
use axum::extract::State;
use consul_api::{IntentionCheck, IntentionRequest};
use http_util::read_body;
use model::namespace::{DEFAULT, split};
use model::service::connect::ANY;
use model::{Command, Index, Intention, IntentionChange, Table};
use server::ServerState;
use server::auth::connect::rules;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let mut all: Vec<&Intention> = catalog.intentions().map(AsRef::as_ref).collect();
        all.sort_by_key(|intention| std::cmp::Reverse(intention.precedence()));
        Ok(all.into_iter().map(to_intention).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, options: QueryOptions) -> ApiResult {
    let (source, destination) = source_and_destination(&options)?;
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let found = catalog.intention(&source, &destination);
        found.map(|intention| to_intention(intention)).ok_or_else(|| HttpError::not_found("Intention not found"))
    })
    .await
}

/// Whether one service may connect to another.
pub(crate) async fn check(State(state): AppState, options: QueryOptions) -> ApiResult {
    let (source, destination) = source_and_destination(&options)?;
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        Ok(IntentionCheck { allowed: rules(state.callers(), catalog).allow(&source, &destination) })
    })
    .await
}

pub(crate) async fn set(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let (source, destination) = source_and_destination(&options)?;
    let IntentionRequest { action, description, source_type, permissions } = read_body(&body)?;
    if !permissions.is_empty() {
        return Err(HttpError::not_implemented(
            "Permissions (layer 7 rules) are not supported yet; set Action instead",
        ));
    }
    if !["", "consul"].contains(&source_type.as_str()) {
        return Err(HttpError::bad_request(format!("invalid SourceType `{source_type}`: expected consul")));
    }
    let allow = match action.as_deref() {
        Some("allow") => true,
        Some("deny") => false,
        _ => return Err(HttpError::bad_request("invalid Action: expected allow or deny")),
    };
    let (created_at_index, modified_at_index) = Default::default();
    let intention = Intention { source, destination, allow, description, created_at_index, modified_at_index };
    change(&state, &options, IntentionChange::Set(intention)).await
}

pub(crate) async fn delete(State(state): AppState, options: QueryOptions) -> ApiResult {
    let (source, destination) = source_and_destination(&options)?;
    state.read_barrier().await?;
    let catalog = state.snapshot();
    // As in Consul, so that scripts can be repeated.
    if catalog.intention(&source, &destination).is_none() {
        return Ok(json_response(&state, &options, catalog.index(), &true));
    }
    change(&state, &options, IntentionChange::Delete { source, destination }).await
}

async fn change(state: &ServerState, options: &QueryOptions, change: IntentionChange) -> ApiResult {
    let index: Index = state.propose(Command::ChangeIntention(change).with_cas(cas(options)?)).await?.index;
    Ok(json_response(state, options, index, &true))
}

fn source_and_destination(options: &QueryOptions) -> Result<(String, String), HttpError> {
    let side = |name: &str| match options.get(name) {
        Some(text) => parse_service(text).map_err(|error| HttpError::bad_request(format!("invalid {name}: {error}"))),
        None => Err(HttpError::bad_request(format!("missing query parameter `{name}`"))),
    };
    Ok((side("source")?, side("destination")?))
}

/// The key of a service written as `name` or `namespace/name`.
fn parse_service(text: &str) -> Result<String, InvalidIdentifier> {
    Ok(match text.rsplit_once('/') {
        Some((_, ANY)) | None => text.trim_start_matches("default/").to_owned(),
        Some((namespace, name)) => NamespaceName::parse(namespace)?.key(&Name::try_from(name.to_owned())?),
    })
}

pub(crate) fn to_intention(intention: &Intention) -> consul_api::Intention {
    let (source_namespace, source) = split_namespace(&intention.source);
    let (destination_namespace, destination) = split_namespace(&intention.destination);
    consul_api::Intention {
        source_ns: source_namespace.to_owned(),
        source_name: source.to_owned(),
        destination_ns: destination_namespace.to_owned(),
        destination_name: destination.to_owned(),
        source_type: "consul".to_owned(),
        action: if intention.allow { "allow" } else { "deny" }.to_owned(),
        description: intention.description.clone(),
        precedence: intention.precedence().into(),
        create_index: intention.created_at_index.0,
        modify_index: intention.modified_at_index.0,
    }
}

fn split_namespace(side: &str) -> (&str, &str) {
    if side == ANY { (DEFAULT, ANY) } else { split(side) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaced_services_use_consul_syntax() {
        for (text, expected) in [("web", "web"), ("*", "*"), ("blue/web", "web@blue"), ("default/web", "web")] {
            assert_eq!(parse_service(text).unwrap(), expected);
        }
        assert_eq!(parse_service("default/*").unwrap(), "*");
        assert_eq!(parse_service("blue/*").unwrap(), "blue/*", "which the catalog rejects");
        assert!(parse_service("red@blue/web").is_err());
    }
}
