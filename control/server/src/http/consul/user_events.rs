//! `/v1/event`: messages from clients to whoever watches for them.

use super::discovery::registrations_of;
use super::params::ConsulParams;
use super::view::Host;
use crate::clock;
use crate::http::answer::{Answer, HttpError, json};
use crate::http::body::Whole;
use crate::http::options::Options;
use crate::raft::replica::ServerState;
use crate::state::watch::Topic;
use acl::{Ask, Kind, Verb};
use axum::extract::{Path, State};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use catalog::Catalog;
use model::{Command, EventId, Index, Table, UserEvent};
use serde_json::{Value, json as value};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

pub(super) async fn fire(State(member): Shared, Path(name): Path<String>, options: Options, body: Whole) -> Answer {
    let filter = |name: &str| options.get(name).unwrap_or_default().to_owned();
    let event = UserEvent {
        id: EventId::from_random(clock::random_bits()),
        name,
        payload: body.to_vec(),
        node: filter("node"),
        service: filter("service"),
        tag: filter("tag"),
        fired_at_index: Index(0),
    };
    event.check_filters().map_err(HttpError::bad_request)?;
    let index = member.propose(Command::FireEvent(event.clone())).await?.index;
    Ok(json(&member, &options, index, &shown(&UserEvent { fired_at_index: index, ..event })))
}

/// The last events for the node that asks, oldest first. With `?index`, waits for another one.
pub(super) async fn list(State(member): Shared, params: ConsulParams) -> Answer {
    // Consul's clients look for an event with this index in the answer, and take what comes after it for new.
    let index = |newest: Option<&Arc<UserEvent>>| newest.map(|event| event.fired_at_index).unwrap_or_default();
    let topics = vec![Topic::Table(Table::Cluster)];
    let catalog = params
        .options
        .settle_by(&member, topics, |catalog| index(matching_events(catalog, &params).next_back()))
        .await?;
    let events: Vec<&Arc<UserEvent>> = matching_events(&catalog, &params).collect();
    let body: Vec<Value> = events.iter().map(|event| shown(event)).collect();
    Ok(json(&member, &params.options, index(events.last().copied()), &body))
}

/// The events with the name that the request asks for, as far as they are for the node and the caller may see them.
fn matching_events<'a>(
    catalog: &'a Catalog,
    params: &'a ConsulParams,
) -> impl DoubleEndedIterator<Item = &'a Arc<UserEvent>> {
    let name = params.options.get("name");
    let client = params.client_node(catalog);
    let has_filters = catalog.user_events().any(|event| !event.service.is_empty());
    let registered = client.filter(|_| has_filters).map(|node| registrations_of(catalog, params, &Host::Node(node)));
    let registered = registered.unwrap_or_default();
    catalog.user_events().filter(move |event| {
        let services = registered.iter().map(|one| (one.instance.service.as_str(), &one.instance.tags[..]));
        name.is_none_or(|name| event.name == name)
            && client.is_none_or(|node| event.is_for(&node.name, services))
            && params.options.may(Ask::Thing { kind: Kind::Event, name: &event.name, verb: Verb::Read })
    })
}

fn shown(event: &UserEvent) -> Value {
    value!({
        "ID": event.public_id().to_string(),
        "Name": event.name,
        "Payload": (!event.payload.is_empty()).then(|| BASE64.encode(&event.payload)),
        "NodeFilter": event.node,
        "ServiceFilter": event.service,
        "TagFilter": event.tag,
        "Version": 1,
        "LTime": event.fired_at_index.0,
    })
}
