//! Intentions under Consul's routes. Services of other namespaces than `default` are written `namespace/name`.

use crate::auth::connect::rules;
use crate::http::answer::{Answer, HttpError, json, show};
use crate::http::body::Whole;
use crate::http::identifiers::{InvalidIdentifier, Name, NamespaceName};
use crate::http::options::Options;
use crate::http::store::cas;
use crate::raft::replica::ServerState;
use axum::extract::State;
use http_util::read_body;
use model::namespace::{DEFAULT, split};
use model::service::connect::ANY;
use model::{Command, Index, Intention, IntentionChange, Table};
use serde::Deserialize;
use serde_json::{Value, json as value};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Body {
    action: Option<String>,
    description: String,
    source_type: String,
    /// Rules about HTTP requests.
    permissions: Vec<Value>,
}

pub(crate) async fn list(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster], |catalog| {
        let mut all: Vec<&Intention> = catalog.intentions().map(AsRef::as_ref).collect();
        all.sort_by_key(|intention| std::cmp::Reverse(intention.precedence()));
        Ok(all.into_iter().map(view).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(member): Shared, options: Options) -> Answer {
    let (source, destination) = source_and_destination(&options)?;
    show(&member, &options, &[Table::Cluster], |catalog| {
        let found = catalog.intention(&source, &destination);
        found.map(|intention| view(intention)).ok_or_else(|| HttpError::not_found("Intention not found"))
    })
    .await
}

/// Whether one service may connect to another.
pub(crate) async fn check(State(member): Shared, options: Options) -> Answer {
    let (source, destination) = source_and_destination(&options)?;
    show(&member, &options, &[Table::Cluster], |catalog| {
        Ok(value!({ "Allowed": rules(&member, catalog).allow(&source, &destination) }))
    })
    .await
}

pub(crate) async fn set(State(member): Shared, options: Options, body: Whole) -> Answer {
    let (source, destination) = source_and_destination(&options)?;
    let Body { action, description, source_type, permissions } = read_body(&body)?;
    if !permissions.is_empty() {
        return Err(HttpError::not_implemented(
            "Permissions: rules about HTTP requests are not built yet; give an Action",
        ));
    }
    if !["", "consul"].contains(&source_type.as_str()) {
        return Err(HttpError::bad_request("SourceType: it is `consul`"));
    }
    let allow = match action.as_deref() {
        Some("allow") => true,
        Some("deny") => false,
        _ => return Err(HttpError::bad_request("Action: it is `allow` or `deny`")),
    };
    let (created_at_index, modified_at_index) = Default::default();
    let intention = Intention { source, destination, allow, description, created_at_index, modified_at_index };
    change(&member, &options, IntentionChange::Set(intention)).await
}

pub(crate) async fn delete(State(member): Shared, options: Options) -> Answer {
    let (source, destination) = source_and_destination(&options)?;
    member.read_barrier().await?;
    let catalog = member.snapshot();
    // As in Consul, so that scripts can be repeated.
    if catalog.intention(&source, &destination).is_none() {
        return Ok(json(&member, &options, catalog.index(), &true));
    }
    change(&member, &options, IntentionChange::Delete { source, destination }).await
}

async fn change(member: &ServerState, options: &Options, change: IntentionChange) -> Answer {
    let index: Index = member.propose(Command::ChangeIntention(change).with_cas(cas(options)?)).await?.index;
    Ok(json(member, options, index, &true))
}

fn source_and_destination(options: &Options) -> Result<(String, String), HttpError> {
    let side = |name: &str| match options.get(name) {
        Some(text) => parse_service(text).map_err(|error| HttpError::bad_request(format!("{name}: {error}"))),
        None => Err(HttpError::bad_request(format!("{name}: required query parameter"))),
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

pub(crate) fn view(intention: &Intention) -> Value {
    let (source_namespace, source) = split_namespace(&intention.source);
    let (destination_namespace, destination) = split_namespace(&intention.destination);
    value!({
        "SourceNS": source_namespace,
        "SourceName": source,
        "DestinationNS": destination_namespace,
        "DestinationName": destination,
        "SourceType": "consul",
        "Action": if intention.allow { "allow" } else { "deny" },
        "Description": intention.description,
        "Precedence": intention.precedence(),
        "CreateIndex": intention.created_at_index.0,
        "ModifyIndex": intention.modified_at_index.0,
    })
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
        assert_eq!(parse_service("blue/*").unwrap(), "blue/*", "which the catalog refuses");
        assert!(parse_service("red@blue/web").is_err());
    }
}
