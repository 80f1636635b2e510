//! `/v1/event`: Consul's user events.

use crate::discovery::Listing;
use crate::errors::as_server_error;
use crate::params::ConsulParams;
use acl::{Kind, Permission, Verb};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use api_core::views::instances::Host;
use axum::extract::{Path, State};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use catalog::Catalog;
use cluster_state::{Command, Table, UserEvent};
use model::{EventId, Index};
use server::state::watch::Topic;
use server::{ServerState, clock};
use std::sync::Arc;

pub(crate) async fn fire(
    State(state): AppState,
    Path(name): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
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

    let fired = async {
        check_filters(&event)?;
        Ok(state.propose(Command::FireEvent(event.clone())).await?.index)
    };
    let index = fired.await.map_err(|error| as_server_error(&state, error))?;
    Ok(json_response(&state, &options, index, &to_user_event(&UserEvent { fired_at_index: index, ..event })))
}

fn check_filters(event: &UserEvent) -> Result<(), HttpError> {
    if !event.tag.is_empty() && event.service.is_empty() {
        return Err(HttpError::bad_request("Cannot provide tag filter without service filter; add ?service"));
    }
    event.check_filters().map_err(|error| {
        // The error does not say which filter is invalid, but Consul's message does.
        let is_invalid = |filter: &str| model::validation::regex(filter).is_err();
        let filters = [("node", &event.node), ("service", &event.service)];
        let name = filters.into_iter().find(|(_, filter)| is_invalid(filter)).map_or("tag", |(name, _)| name);
        HttpError::bad_request(format!("Invalid {name} filter: {error}"))
    })
}

/// The latest events for the requesting node, oldest first. With `?index`, waits for a new one.
pub(crate) async fn list(State(state): AppState, params: ConsulParams) -> ApiResult {
    // Consul's clients look for the event with this index in the response, and treat those after it as new.
    let index = |newest: Option<&Arc<UserEvent>>| newest.map(|event| event.fired_at_index).unwrap_or_default();
    let topics = vec![Topic::Table(Table::Cluster)];
    let catalog = params
        .options
        .wait_for_index(&state, topics, &|catalog| index(matching_events(&state, catalog, &params).next_back()))
        .await?;
    let events: Vec<&Arc<UserEvent>> = matching_events(&state, &catalog, &params).collect();
    let body: Vec<_> = events.iter().map(|event| to_user_event(event)).collect();
    Ok(json_response(&state, &params.options, index(events.last().copied()), &body))
}

/// The events with the requested name that target the node and that the caller may read.
fn matching_events<'a>(
    state: &'a ServerState,
    catalog: &'a Catalog,
    params: &'a ConsulParams,
) -> impl DoubleEndedIterator<Item = &'a Arc<UserEvent>> {
    let name = params.options.get("name");
    let client = params.client_node(catalog);

    // The node's services are looked up only if some event has a service filter.
    let has_filters = catalog.cluster().user_events().any(|event| !event.service.is_empty());
    let registered = client
        .filter(|_| has_filters)
        .map(|node| Listing::new(state, catalog, params).registrations_of(Host::Node(node)));
    let registered = registered.unwrap_or_default();

    catalog.cluster().user_events().filter(move |event| {
        let services = registered.iter().map(|one| (one.instance.service.as_str(), &one.instance.tags[..]));
        name.is_none_or(|name| event.name == name)
            && client.is_none_or(|node| event.is_for(&node.name, services))
            && params.options.may(Permission::Resource { kind: Kind::Event, name: &event.name, verb: Verb::Read })
    })
}

fn to_user_event(event: &UserEvent) -> consul_api::UserEvent {
    consul_api::UserEvent {
        id: event.public_id().to_string(),
        name: event.name.clone(),
        payload: (!event.payload.is_empty()).then(|| BASE64.encode(&event.payload)),
        node_filter: event.node.clone(),
        service_filter: event.service.clone(),
        tag_filter: event.tag.clone(),
        version: 1,
        l_time: event.fired_at_index.0,
    }
}
