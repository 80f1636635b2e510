//! Intentions under Consul's routes. Services of other namespaces than `default` are written `namespace/name`.

use super::answer::{Answer, HttpError, json, show};
use super::body::Whole;
use super::identifiers::{InvalidIdentifier, Name, NamespaceName};
use super::options::Options;
use super::store::cas;
use crate::connect::rules;
use crate::member::Member;
use api::read_body;
use axum::extract::State;
use model::connect::ANY;
use model::namespace::{DEFAULT, split};
use model::{Command, Index, Intention, IntentionChange, Table};
use serde::Deserialize;
use serde_json::{Value, json as value};
use std::sync::Arc;

type Shared = State<Arc<Member>>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Body {
    action: Option<String>,
    description: String,
    source_type: String,
    /// Rules about HTTP requests.
    permissions: Vec<Value>,
}

pub(super) async fn list(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster], |catalog| {
        let mut all: Vec<&Intention> = catalog.intentions().map(AsRef::as_ref).collect();
        all.sort_by_key(|intention| std::cmp::Reverse(intention.precedence()));
        Ok(all.into_iter().map(view).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn read(State(member): Shared, options: Options) -> Answer {
    let (source, destination) = sides(&options)?;
    show(&member, &options, &[Table::Cluster], |catalog| {
        let found = catalog.intention(&source, &destination);
        found.map(|intention| view(intention)).ok_or_else(|| HttpError::not_found("Intention not found"))
    })
    .await
}

/// Whether one service may connect to another.
pub(super) async fn check(State(member): Shared, options: Options) -> Answer {
    let (source, destination) = sides(&options)?;
    show(&member, &options, &[Table::Cluster], |catalog| {
        Ok(value!({ "Allowed": rules(&member, catalog).allow(&source, &destination) }))
    })
    .await
}

pub(super) async fn set(State(member): Shared, options: Options, body: Whole) -> Answer {
    let (source, destination) = sides(&options)?;
    let Body { action, description, source_type, permissions } = read_body(&body)?;
    if !permissions.is_empty() {
        return Err(HttpError::not_built("Permissions: rules about HTTP requests are not built yet; give an Action"));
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

pub(super) async fn delete(State(member): Shared, options: Options) -> Answer {
    let (source, destination) = sides(&options)?;
    member.read_barrier().await?;
    let catalog = member.snapshot();
    // As in Consul, so that scripts can be repeated.
    if catalog.intention(&source, &destination).is_none() {
        return Ok(json(&member, &options, catalog.index(), &true));
    }
    change(&member, &options, IntentionChange::Delete { source, destination }).await
}

async fn change(member: &Member, options: &Options, change: IntentionChange) -> Answer {
    let index: Index = member.propose(Command::ChangeIntention(change).if_unchanged(cas(options)?)).await?.index;
    Ok(json(member, options, index, &true))
}

fn sides(options: &Options) -> Result<(String, String), HttpError> {
    let side = |name: &str| match options.get(name) {
        Some(written) => side_of(written).map_err(|error| HttpError::bad_request(format!("{name}: {error}"))),
        None => Err(HttpError::bad_request(format!("{name}: required query parameter"))),
    };
    Ok((side("source")?, side("destination")?))
}

/// The key of a service written as `name` or `namespace/name`.
fn side_of(written: &str) -> Result<String, InvalidIdentifier> {
    Ok(match written.rsplit_once('/') {
        Some((_, ANY)) | None => written.trim_start_matches("default/").to_owned(),
        Some((namespace, name)) => NamespaceName::parse(namespace)?.key(&Name::try_from(name.to_owned())?),
    })
}

pub(super) fn view(intention: &Intention) -> Value {
    let (source_namespace, source) = named(&intention.source);
    let (destination_namespace, destination) = named(&intention.destination);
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

fn named(side: &str) -> (&str, &str) {
    if side == ANY { (DEFAULT, ANY) } else { split(side) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_of_other_namespaces_are_written_as_consul_writes_them() {
        for (written, expected) in [("web", "web"), ("*", "*"), ("blue/web", "web@blue"), ("default/web", "web")] {
            assert_eq!(side_of(written).unwrap(), expected);
        }
        assert_eq!(side_of("default/*").unwrap(), "*");
        assert_eq!(side_of("blue/*").unwrap(), "blue/*", "which the catalog refuses");
        assert!(side_of("red@blue/web").is_err());
    }
}
