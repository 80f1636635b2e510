//! `/v1/config` and `/v1/discovery-chain`.

use crate::acl::{as_consul, invalid};
use acl::Verb;
use api_core::config_entries::{self, require, require_write};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::identifiers::{Name, NamespaceName};
use api_core::request::params::{ALL_NAMESPACES, QueryOptions, cas};
use api_core::response::{ApiResult, HttpError, blocking_query_on, json_response, respond};
use axum::extract::{Path, State};
use axum::http::{HeaderValue, header};
use catalog::Catalog;
use cluster_state::Table;
use mesh_config::{ChainIds, ChainRequest, Entry, EntryError, Kind};
use model::namespace::split;
use serde_json::Map;
use server::ServerState;
use server::state::watch::Topic;

/// Proxies limit the size of a response's head.
const WARNINGS_MAX: usize = 16;

/// Fields that are stored without effect are named in `Warning` headers, because Consul's reply is a bare boolean.
pub(crate) async fn write(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let namespace = requested_namespace(&options)?;
    let entry = Entry::parse(text(&body)?, namespace).map_err(|error| {
        if error.is_malformed() { undecodable(&error) } else { invalid(&options, &error.to_string()) }
    })?;
    require_write(&state, &options, &entry)?;

    // A `?cas` that does not match is no error: there is no index then, and the reply is `false`.
    let warnings = entry.warnings();
    let stored = config_entries::store_if(&state, entry, cas(&options)?).await;
    let index = stored.map_err(|error| as_consul(&options, error))?;
    let mut response = json_response(&state, &options, index.unwrap_or(state.snapshot().index()), &index.is_some());

    for warning in warnings.iter().take(WARNINGS_MAX) {
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - {warning:?}").as_bytes()) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
    Ok(response)
}

pub(crate) async fn list(State(state): AppState, Path(kind): Path<String>, options: QueryOptions) -> ApiResult {
    let kind = parse_kind(&options, &kind)?;
    let namespace = namespace_of(&options)?;

    // A kind that allows only one name applies to the whole cluster, so its entry is listed in every namespace.
    let is_everywhere = namespace.as_str() == ALL_NAMESPACES || kind.only_name().is_some();
    let is_wanted = |key: &str| {
        (is_everywhere || split(key).0 == namespace.as_str())
            && require(&state, &options, (kind, key), Verb::Read).is_ok()
    };

    let view = |catalog: &Catalog| config_entries::list(catalog, kind, is_wanted);
    blocking_query_on(&state, &options, topics(), |catalog| catalog.mesh().config_index(), view).await
}

pub(crate) async fn read(
    State(state): AppState,
    Path((kind, name)): Path<(String, Name)>,
    options: QueryOptions,
) -> ApiResult {
    let (kind, key) = authorize(&state, &options, &kind, &name, Verb::Read)?;
    let not_found = || HttpError::not_found(format!("Config entry not found for {:?} / {:?}", kind.as_str(), &*name));
    let view = |catalog: &Catalog| config_entries::find(catalog, kind, &key)?.ok_or_else(not_found);
    blocking_query_on(&state, &options, topics(), |catalog| catalog.mesh().config_index(), view).await
}

/// As in Consul, only a check-and-set says whether it has deleted the entry.
pub(crate) async fn delete(
    State(state): AppState,
    Path((kind, name)): Path<(String, Name)>,
    options: QueryOptions,
) -> ApiResult {
    let (kind, key) = authorize(&state, &options, &kind, &name, Verb::Write)?;
    let cas = cas(&options)?;
    let removed = config_entries::remove(&state, kind, key, cas).await.map_err(|error| as_consul(&options, error))?;
    let index = removed.unwrap_or(state.snapshot().index());
    Ok(match cas {
        Some(_) => json_response(&state, &options, index, &removed.is_some()),
        None => json_response(&state, &options, index, &Map::new()),
    })
}

/// The body of a POST overrides settings of the entries.
pub(crate) async fn chain(
    State(state): AppState,
    Path(name): Path<Name>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let (_, service) = authorize(&state, &options, Kind::ServiceResolver.as_str(), &name, Verb::Read)?;
    let request = ChainRequest::parse(text(&body)?).map_err(|error| undecodable(&error))?;
    let datacenter = options.get("compile-dc").or(options.get("dc")).unwrap_or(state.datacenter());

    let catalog = options.wait_for_index(&state, topics(), &|catalog| catalog.mesh().config_index()).await?;
    let index = catalog.mesh().config_index();
    let ids = if state.compatibility_mode() { ChainIds::WithPartition } else { ChainIds::WithoutPartition };
    let reply = config_entries::chain_reply(catalog, service, request.options(datacenter), ids).await;
    respond(&state, &options, index, reply.map_err(|error| as_consul(&options, error)))
}

/// The kind and the key of the entry in a path, if the caller has the right to it.
fn authorize(
    state: &ServerState,
    options: &QueryOptions,
    kind: &str,
    name: &Name,
    verb: Verb,
) -> Result<(Kind, String), HttpError> {
    let kind = parse_kind(options, kind)?;

    // A kind that allows only one name applies to the whole cluster, and its entry is stored in the default namespace.
    let namespace = namespace_of(options)?;
    let namespace = if kind.only_name().is_some() { NamespaceName::default() } else { namespace };
    if namespace.as_str() == ALL_NAMESPACES {
        return Err(HttpError::bad_request("only lists take the namespace `*`; name the entry's namespace"));
    }

    let key = namespace.key(name);
    require(state, options, (kind, &key), verb).map(|()| (kind, key))
}

/// Consul's clients send `?ns`, and meshctl's `?namespace`.
fn requested_namespace(options: &QueryOptions) -> Result<Option<&str>, HttpError> {
    if options.get("partition").is_some_and(|partition| partition != "default") {
        return Err(HttpError::not_implemented("admin partitions are not supported; omit `partition`"));
    }
    Ok(options.get("ns").or(options.get("namespace")))
}

fn namespace_of(options: &QueryOptions) -> Result<NamespaceName, HttpError> {
    Ok(NamespaceName::parse(requested_namespace(options)?.unwrap_or_default())?)
}

fn parse_kind(options: &QueryOptions, text: &str) -> Result<Kind, HttpError> {
    text.parse().map_err(|error: EntryError| invalid(options, &error.to_string()))
}

fn text(body: &[u8]) -> Result<&str, HttpError> {
    str::from_utf8(body).map_err(|_| undecodable(&"the body is not valid UTF-8"))
}

fn undecodable(reason: &impl std::fmt::Display) -> HttpError {
    HttpError::bad_request(format!("Bad request: Request decoding failed: {reason}"))
}

fn topics() -> Vec<Topic> {
    vec![Topic::Table(Table::Cluster)]
}
