//! Intentions under Consul's routes. Services of other namespaces than `default` are written `namespace/name`, and
//! a source in another region has `peer:REGION/` in front.

use crate::acl::{as_consul, invalid, parse_id};
use acl::{Permission, Verb};
use api_core::config_entries::{IntentionAccess, change_intention};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::identifiers::{InvalidIdentifier, Name, NamespaceName};
use api_core::request::params::{QueryOptions, cas};
use api_core::response::{ApiResult, HttpError, blocking_query, json_response};
use api_core::views::intentions::{id_of, split_namespace, to_intention};
use axum::extract::{Path, Query, State};
use catalog::Catalog;
use cluster_state::mesh::intention::IntentionDetails;
use cluster_state::{Intention, IntentionChange, Table};
use consul_api::{Created, IntentionCheck, IntentionRequest};
use http_util::read_body;
use mesh_config::Permissions;
use model::federation::{remote_caller, split_caller};
use model::ids::IntentionId;
use model::namespace::DEFAULT;
use model::service::connect::ANY;
use model::{Index, Timestamp};
use ordered::{CollectMap, SharedSort};
use server::auth::connect::rules_of_service;
use server::{ServerState, clock};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of names in one request for matching intentions.
const NAMES_MAX: usize = 256;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let access = IntentionAccess::new(&state, &options);

    // In compatibility mode, the list is only filtered, and no caller is refused.
    if !options.compatibility_mode {
        access.require_for(ANY, Verb::Read)?;
    }
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        Ok(by_precedence(catalog, |one| access.require_read(&one.source, &one.destination).is_ok()))
    })
    .await
}

/// For each name, the intentions that apply to its connections, in the order in which they decide.
pub(crate) async fn matching(
    State(state): AppState,
    Query(pairs): Query<Vec<(String, String)>>,
    options: QueryOptions,
) -> ApiResult {
    let side: fn(&Intention) -> &str = match required(&options, "by")? {
        "source" => |intention| &intention.source,
        "destination" => |intention| &intention.destination,
        _ => return Err(invalid(&options, "'by' parameter must be one of 'source' or 'destination'")),
    };

    // `name` may be repeated, so its values come from the raw pairs. The caller must be allowed to read all of them.
    required(&options, "name")?;
    let mut keys = BTreeMap::new();
    for (_, name) in pairs.iter().filter(|(parameter, _)| parameter == "name") {
        let key =
            parse_service(name).map_err(|error| invalid(&options, &format!("name {name:?} is invalid: {error}")))?;
        IntentionAccess::new(&state, &options).require_for(&key, Verb::Read)?;
        keys.insert(name, key);
    }
    if keys.len() > NAMES_MAX {
        return Err(HttpError::bad_request(format!("too many names; ask for at most {NAMES_MAX} at once")));
    }

    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let of = |key: &str| by_precedence(catalog, |intention| [key, ANY].contains(&side(intention)));
        Ok(keys.iter().map(|(name, key)| (name, of(key))).collect_map())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, options: QueryOptions) -> ApiResult {
    let (source, destination) = source_and_destination(&options)?;
    IntentionAccess::new(&state, &options).require_read(&source, &destination)?;
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        catalog.mesh().intention(&source, &destination).map(|intention| to_intention(intention)).ok_or_else(not_found)
    })
    .await
}

pub(crate) async fn read_by_id(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let id =
        parse_id(&options, &id).map_err(|error| HttpError::bad_request(format!("Bad request: {}", error.text())))?;
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let intention = find(catalog, id).ok_or_else(not_found)?;
        IntentionAccess::new(&state, &options).require_read(&intention.source, &intention.destination)?;
        Ok(to_intention(intention))
    })
    .await
}

/// Whether one service may connect to another.
pub(crate) async fn check(State(state): AppState, options: QueryOptions) -> ApiResult {
    let (source, destination) = source_and_destination(&options)?;
    if let Some(other) = options.get("source-type").filter(|kind| *kind != "consul") {
        return Err(invalid(&options, &format!("unsupported SourceType: {other:?}; expected consul")));
    }

    let service =
        Permission::Service { namespace: split_namespace(&destination).0, name: &destination, verb: Verb::Read };
    IntentionAccess::new(&state, &options).require(service, Verb::Read)?;
    blocking_query(&state, &options, &[Table::Cluster, Table::Services], |catalog| {
        let rules = rules_of_service(state.callers(), catalog, &destination);
        let identities = with_networks(catalog, &source);
        let is_separated = identities.iter().all(|source| catalog.separates(source, &destination));
        Ok(IntentionCheck { allowed: !is_separated && rules.allow_caller(&identities, &destination) })
    })
    .await
}

/// The service, and the Compose networks that it is in.
fn with_networks<'a>(catalog: &'a catalog::Catalog, service: &'a str) -> Vec<&'a str> {
    let mut identities = vec![service];
    if let Some(instance) = catalog.services().instances_of(service).next() {
        let siblings = catalog.services().instances_of_alloc(instance.alloc_id);
        let names = siblings.iter().map(|sibling| sibling.service.as_str());
        identities.extend(names.filter(|name| name.starts_with(model::mesh::identity::NETWORK_PREFIX)));
    }
    identities
}

pub(crate) async fn create(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let body = decode(&options, &body)?;
    if !body.id.is_empty() {
        return Err(invalid(&options, "ID must be empty when creating a new intention"));
    }
    let intention = from_request(&state, &options, services_of(&options, &body)?, body)?;

    // The check here yields Consul's message. The check-and-set with index 0 catches a concurrent creation.
    state.read_barrier().await?;
    if state.snapshot().mesh().intention(&intention.source, &intention.destination).is_some() {
        let source = &intention.source;
        let destination = &intention.destination;
        return Err(invalid(
            &options,
            &format!("duplicate intention found: {source} => {destination}; update that one"),
        ));
    }

    let id = id_of(&intention).to_string();
    let index = propose(&state, &options, IntentionChange::Set(intention), Some(Index(0))).await?;
    Ok(json_response(&state, &options, index, &Created { id }))
}

pub(crate) async fn set(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let mut intention = from_request(&state, &options, source_and_destination(&options)?, decode(&options, &body)?)?;

    // An intention that is replaced keeps its id.
    state.read_barrier().await?;
    if let Some(existing) = state.snapshot().mesh().intention(&intention.source, &intention.destination)
        && let Some(details) = &mut intention.details
    {
        details.id = id_of(existing);
    }

    let index = propose(&state, &options, IntentionChange::Set(intention), cas(&options)?).await?;
    Ok(json_response(&state, &options, index, &true))
}

pub(crate) async fn update_by_id(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let body = decode(&options, &body)?;
    let mut intention = from_request(&state, &options, services_of(&options, &body)?, body)?;
    let existing = find_writable(&state, &options, &id, "modify").await?;
    if let Some(details) = &mut intention.details {
        details.id = id_of(&existing);
    }

    // Intentions are stored by source and destination, so a change of either has to remove the old record.
    let source = existing.source.clone();
    let destination = existing.destination.clone();
    let change = if (&source, &destination) == (&intention.source, &intention.destination) {
        IntentionChange::Set(intention)
    } else {
        IntentionChange::Replace { source, destination, intention }
    };
    let index = propose(&state, &options, change, Some(existing.modified_at_index)).await?;
    Ok(json_response(&state, &options, index, &Created { id }))
}

pub(crate) async fn delete(State(state): AppState, options: QueryOptions) -> ApiResult {
    let (source, destination) = source_and_destination(&options)?;
    IntentionAccess::new(&state, &options).require_for(&destination, Verb::Write)?;
    state.read_barrier().await?;
    let catalog = state.snapshot();
    // As in Consul, so that scripts can be repeated.
    if catalog.mesh().intention(&source, &destination).is_none() {
        return Ok(json_response(&state, &options, catalog.index(), &true));
    }
    let index = propose(&state, &options, IntentionChange::Delete { source, destination }, cas(&options)?).await?;
    Ok(json_response(&state, &options, index, &true))
}

pub(crate) async fn delete_by_id(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let existing = find_writable(&state, &options, &id, "delete").await?;
    let change = IntentionChange::Delete { source: existing.source.clone(), destination: existing.destination.clone() };
    let index = propose(&state, &options, change, Some(existing.modified_at_index)).await?;
    Ok(json_response(&state, &options, index, &true))
}

async fn find_writable(
    state: &ServerState,
    options: &QueryOptions,
    id: &str,
    operation: &str,
) -> Result<Arc<Intention>, HttpError> {
    state.read_barrier().await?;
    let missing = || invalid(options, &format!("Cannot {operation} non-existent intention: '{id}'"));
    let intention = find(&state.snapshot(), parse_id(options, id)?).cloned().ok_or_else(missing)?;
    IntentionAccess::new(state, options).require_for(&intention.destination, Verb::Write)?;
    Ok(intention)
}

async fn propose(
    state: &ServerState,
    options: &QueryOptions,
    change: IntentionChange,
    cas: Option<Index>,
) -> Result<Index, HttpError> {
    let changed = change_intention(state, change, cas).await;
    // `?cas` is not Consul's, so its conflicts keep their status.
    changed.map_err(|error| if options.has("cas") { error } else { as_consul(options, error) })
}

/// Validates a request, and checks that the caller may write such an intention.
fn from_request(
    state: &ServerState,
    options: &QueryOptions,
    (source, destination): (String, String),
    body: IntentionRequest,
) -> Result<Intention, HttpError> {
    IntentionAccess::new(state, options).require_for(&destination, Verb::Write)?;

    // Reject the sources and destinations that Consul's API can express, but the catalog cannot.
    let IntentionRequest { action, description, source_type, permissions, meta, .. } = body;
    let is_foreign = |partition: &String| !["", DEFAULT].contains(&partition.as_str());
    if !body.source_peer.is_empty() && split_caller(&source).0 != Some(body.source_peer.as_str()) {
        return Err(invalid(options, "SourcePeer is not the source's region; write the source as `peer:REGION/NAME`"));
    }
    if !body.source_sameness_group.is_empty()
        || [&body.source_partition, &body.destination_partition].into_iter().any(is_foreign)
    {
        return Err(HttpError::not_implemented("partitions and sameness groups are not supported; leave them out"));
    }
    let refuse = |reason: &str| invalid(options, &format!("1 error occurred: {reason}"));
    if !["", "consul"].contains(&source_type.as_str()) {
        return Err(refuse(&format!("SourceType must be set to 'consul'; invalid SourceType `{source_type}`")));
    }

    // An intention has either an action or permissions for single requests. One with permissions is stored as denying.
    let (allow, permissions) = match (action.as_deref().unwrap_or_default(), permissions.is_empty()) {
        (action @ ("allow" | "deny"), true) => (action == "allow", String::new()),
        (_, true) => return Err(refuse("Action must be set to 'allow' or 'deny'")),
        ("", false) if destination == ANY => return Err(refuse("Permissions cannot be set for the destination `*`")),
        ("", false) => (false, Permissions::to_stored(permissions.into()).map_err(|error| refuse(&error.to_string()))?),
        (_, false) => return Err(refuse("Action must be omitted if Permissions are set")),
    };

    let id = IntentionId::from_random(clock::random_bits());
    let created_at = Timestamp::NEVER;
    let updated_at = Timestamp::NEVER;
    let details = Some(IntentionDetails { id, meta, permissions, created_at, updated_at });
    let intention = Intention {
        source,
        destination,
        allow,
        description,
        details,
        created_at_index: Index::default(),
        modified_at_index: Index::default(),
    };
    intention.check().map_err(|reason| refuse(reason.as_str()))?;
    Ok(intention)
}

fn decode(options: &QueryOptions, body: &[u8]) -> Result<IntentionRequest, HttpError> {
    read_body(body).map_err(|error| invalid(options, &format!("Failed to decode request body: {}", error.text())))
}

fn find(catalog: &Catalog, id: IntentionId) -> Option<&Arc<Intention>> {
    catalog.mesh().intentions().find(|intention| id_of(intention) == id)
}

fn by_precedence(catalog: &Catalog, is_wanted: impl Fn(&Intention) -> bool) -> Vec<consul_api::Intention> {
    let mut wanted: Vec<&Intention> =
        catalog.mesh().intentions().map(AsRef::as_ref).filter(|one| is_wanted(one)).collect();
    wanted.shared_sort_by_key(|intention| Reverse(intention.precedence()));
    wanted.into_iter().map(to_intention).collect()
}

fn not_found() -> HttpError {
    HttpError::not_found("Intention not found")
}

fn required<'a>(options: &'a QueryOptions, name: &str) -> Result<&'a str, HttpError> {
    options.get(name).ok_or_else(|| invalid(options, &format!("required query parameter '{name}' not set")))
}

fn source_and_destination(options: &QueryOptions) -> Result<(String, String), HttpError> {
    let side = |name: &str, text: &str| {
        parse_service(text).map_err(|error| invalid(options, &format!("invalid {name}: {error}")))
    };
    let source = required(options, "source")?;
    let (region, source) = source.strip_prefix("peer:").and_then(|rest| rest.split_once('/')).unwrap_or(("", source));
    let source = in_region(options, region, side("source", source)?)?;
    Ok((source, side("destination", required(options, "destination")?)?))
}

/// `region` is empty for the own one.
fn in_region(options: &QueryOptions, region: &str, source: String) -> Result<String, HttpError> {
    // What is left of `namespace/*` must not be read as a region's wildcard.
    if split_caller(&source).0.is_some() {
        return Err(invalid(options, &format!("invalid source {source:?}: expected NAME, NAMESPACE/NAME or `*`")));
    }
    Ok(if region.is_empty() { source } else { remote_caller(region, &source) })
}

fn services_of(options: &QueryOptions, body: &IntentionRequest) -> Result<(String, String), HttpError> {
    let side = |field: &str, namespace: &str, name: &str| {
        let text = if namespace.is_empty() { name.to_owned() } else { format!("{namespace}/{name}") };
        parse_service(&text).map_err(|error| invalid(options, &format!("1 error occurred: {field}: {error}")))
    };
    let source = in_region(options, &body.source_peer, side("SourceName", &body.source_ns, &body.source_name)?)?;
    Ok((source, side("DestinationName", &body.destination_ns, &body.destination_name)?))
}

/// The key of a service written as `name` or `namespace/name`.
fn parse_service(text: &str) -> Result<String, InvalidIdentifier> {
    Ok(match text.rsplit_once('/') {
        Some((ANY, ANY)) => ANY.to_owned(),
        Some((_, ANY)) | None => text.trim_start_matches("default/").to_owned(),
        Some((namespace, name)) => NamespaceName::parse(namespace)?.key(&Name::try_from(name.to_owned())?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaced_services_use_consul_syntax() {
        for (text, expected) in [("web", "web"), ("*", "*"), ("blue/web", "web@blue"), ("default/web", "web")] {
            assert_eq!(parse_service(text).unwrap(), expected);
        }
        assert_eq!(["default/*", "*/*"].map(|text| parse_service(text).unwrap()), ["*", "*"]);
        assert_eq!(parse_service("blue/*").unwrap(), "blue/*", "which the catalog rejects");
        assert!(parse_service("red@blue/web").is_err());
    }
}
