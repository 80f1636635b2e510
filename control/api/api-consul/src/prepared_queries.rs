//! `/v1/query`: prepared queries. Nodes answer them by DNS, too (`dns::Zone`).

use crate::datacenters;
use crate::discovery::of_service;
use crate::errors::{as_server_error, decode, invalid_duration};
use crate::params::{ConsulParams, query_meta};
use acl::{Kind, Permission, Verb};
use api_core::federation::query_datacenter;
use api_core::request::body::RequestBody;
use api_core::request::origin::FromRegion;
use api_core::request::params::QueryOptions;
use api_core::request::{AppState, offload};
use api_core::response::{ApiResult, HttpError, blocking_query, json_response};
use api_core::views::instances::{Host, Registration};
use axum::extract::{Extension, Path, State};
use axum::response::IntoResponse;
use catalog::Catalog;
use cluster_state::{Command, QueryChange, Table};
use consul_api::{
    Created, FailoverRequest, HealthCheck, InstanceDetails, PreparedQueryRequest, QueryDns, QueryExecution,
    QueryExplanation, QueryFailover, QueryService, QueryServiceRequest, QueryTemplate, Service, ServiceEntry, Style,
    parse_status,
};
use http_util::parse_duration;
use model::discovery::prepared_query::{compile, find};
use model::federation::ImportScope;
use model::federation::import::imports_of;
use model::{
    Failover, Index, Instance, LockSessionId, NameTemplate, PreparedQuery, QueryDetails, QueryId, Weights, validation,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::Value;
use server::ServerState;
use server::clock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const TEMPLATE_TYPE: &str = "name_prefix_match";

fn reject_unsupported(request: &PreparedQueryRequest) -> Result<(), HttpError> {
    if !request.token.is_empty() {
        let message =
            "Token is not supported: a query runs with its caller's token, which must be able to read the service";
        return Err(HttpError::not_implemented(message));
    }
    let QueryServiceRequest { connect, sameness_group, namespace, partition, peer, failover, .. } = &request.service;
    let is_other = |name: &String| !matches!(name.as_str(), "" | "default");
    let targets = &failover.targets;
    let unsupported = [
        ("Service.Connect", *connect),
        ("Service.SamenessGroup", !sameness_group.is_empty()),
        ("Service.Namespace", is_other(namespace)),
        ("Service.Partition", is_other(partition)),
        ("Service.Peer", !peer.is_empty()),
        ("Failover.Targets.Partition", targets.iter().any(|target| is_other(&target.partition))),
        ("Failover.Targets.Namespace", targets.iter().any(|target| is_other(&target.namespace))),
    ];
    match unsupported.iter().find(|(_, is_set)| *is_set) {
        Some((name, _)) => Err(HttpError::not_implemented(format!("{name} is not supported yet; omit it"))),
        None => Ok(()),
    }
}

fn parse_query(request: PreparedQueryRequest, id: QueryId) -> Result<PreparedQuery, HttpError> {
    reject_unsupported(&request)?;

    let PreparedQueryRequest { name, session, template, service, dns, .. } = request;
    let FailoverRequest { nearest_n: nearest, mut datacenters, targets } = service.failover;
    if targets.iter().any(|target| !target.peer.is_empty() && !target.datacenter.is_empty()) {
        return Err(HttpError::bad_request("Failover.Targets: a target has Peer and Datacenter; remove one"));
    }
    // A region's name stands for all of its datacenters.
    datacenters.extend(targets.into_iter().map(|target| target.datacenter + &target.peer));

    // The TTL's text is stored only if it cannot be derived from the number of seconds.
    let ttl = parse_ttl(&dns.ttl)?;
    let details = QueryDetails {
        ignored_checks: service.ignore_check_ids,
        ttl: if dns.ttl == ttl_text(ttl) { String::new() } else { dns.ttl },
        remove_empty_tags: template.remove_empty_tags && template.kind.is_empty(),
    };
    let query = PreparedQuery {
        id,
        name,
        template: parse_template(template)?,
        session: (!session.is_empty()).then(|| parse_session_id(&session)).transpose()?,
        service: service.service,
        tags: service.tags,
        node_meta: service.node_meta,
        service_meta: service.service_meta,
        near: service.near,
        failover: Failover { nearest, datacenters },
        only_passing: service.only_passing,
        ttl,
        details,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    };

    // As in Consul. Clients that lose the id would leave such queries behind until the limit is reached.
    if query.name.is_empty() && query.template.is_none() && query.session.is_none() {
        return Err(HttpError::bad_request(
            "Invalid prepared query: Must be bound to a session; a query without Name and Template needs a Session",
        ));
    }
    if query.service.is_empty() {
        return Err(HttpError::bad_request("Invalid prepared query: Must provide a Service name to query"));
    }
    Ok(query)
}

fn parse_template(template: QueryTemplate) -> Result<Option<NameTemplate>, HttpError> {
    match template.kind.as_str() {
        "" if template.regexp.is_empty() => Ok(None),
        TEMPLATE_TYPE => {
            let invalid = |error| {
                HttpError::bad_request(format!("failed compiling template: Bad Regexp in Template.Regexp: {error}"))
            };
            validation::regex(&template.regexp).map_err(invalid)?;
            Ok(Some(NameTemplate { pattern: template.regexp, remove_empty_tags: template.remove_empty_tags }))
        }
        other => Err(HttpError::bad_request(format!(
            "failed compiling template: Bad Template.Type '{other}'; expected {TEMPLATE_TYPE}"
        ))),
    }
}

fn parse_session_id(text: &str) -> Result<LockSessionId, HttpError> {
    text.parse()
        .map(LockSessionId)
        .map_err(|_| HttpError::bad_request(format!("invalid session `{text}`: expected a UUID")))
}

fn parse_ttl(text: &str) -> Result<Duration, HttpError> {
    let invalid =
        || HttpError::bad_request(format!("Invalid prepared query: Bad DNS TTL '{text}': {}", invalid_duration(text)));
    let ttl = if text.is_empty() { Duration::ZERO } else { parse_duration(text).ok_or_else(invalid)? };
    // DNS and the replicated log know whole seconds only.
    Ok(Duration::from_secs(ttl.as_secs().min(u32::MAX.into())))
}

fn to_response(query: &PreparedQuery, style: Style) -> consul_api::PreparedQuery {
    let template = query.template.as_ref().map(|template| QueryTemplate {
        kind: TEMPLATE_TYPE.to_owned(),
        regexp: template.pattern.clone(),
        remove_empty_tags: template.remove_empty_tags,
    });
    let Failover { nearest, datacenters } = query.failover.clone();
    consul_api::PreparedQuery {
        id: query.id.to_string(),
        name: query.name.clone(),
        session: query.session.map(|id| id.to_string()).unwrap_or_default(),
        token: String::new(),
        template: template.unwrap_or(QueryTemplate {
            remove_empty_tags: query.details.remove_empty_tags,
            ..QueryTemplate::default()
        }),
        service: QueryService {
            service: query.service.clone(),
            tags: style.nullable(query.tags.clone()),
            node_meta: style.nullable(query.node_meta.clone()),
            service_meta: style.nullable(query.service_meta.clone()),
            ignore_check_ids: style.nullable(query.details.ignored_checks.clone()),
            connect: false,
            near: query.near.clone(),
            only_passing: query.only_passing,
            failover: QueryFailover { nearest_n: nearest, datacenters: style.nullable(datacenters) },
        },
        dns: dns_options(query),
        create_index: query.created_at_index.0,
        modify_index: query.modified_at_index.0,
    }
}

fn dns_options(query: &PreparedQuery) -> QueryDns {
    QueryDns { ttl: if query.details.ttl.is_empty() { ttl_text(query.ttl) } else { query.details.ttl.clone() } }
}

fn ttl_text(ttl: Duration) -> String {
    if ttl.is_zero() { String::new() } else { format!("{}s", ttl.as_secs()) }
}

fn style(state: &ServerState) -> Style {
    Style::of(state.compatibility_mode())
}

fn authorize(options: &QueryOptions, query: &PreparedQuery, verb: Verb) -> Result<(), HttpError> {
    options.require(Permission::Resource { kind: Kind::Query, name: &query.name, verb })
}

fn not_found() -> HttpError {
    HttpError::not_found("Query not found")
}

fn by_id(catalog: &Catalog, id: &str) -> Result<Arc<PreparedQuery>, HttpError> {
    let id = id
        .parse()
        .map(QueryId)
        .map_err(|_| HttpError::bad_request(format!("invalid query id `{id}`: expected a UUID")))?;
    catalog.services().prepared_query(id).cloned().ok_or_else(not_found)
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let visible =
            catalog.services().prepared_queries().filter(|query| authorize(&options, query, Verb::Read).is_ok());
        Ok(visible.map(|query| to_response(query, style(&state))).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let query = by_id(catalog, &id)?;
        authorize(&options, &query, Verb::Read)?;
        Ok([to_response(&query, style(&state))])
    })
    .await
}

pub(crate) async fn create(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let id = QueryId::from_random(clock::random_bits());
    let index = store(&state, &options, decode(&body)?, id).await.map_err(|error| as_server_error(&state, error))?;
    Ok(json_response(&state, &options, index, &Created { id: id.to_string() }))
}

pub(crate) async fn update(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let existing = to_change(&state, &id).await?;
    authorize(&options, &existing, Verb::Write)?;
    store(&state, &options, decode(&body)?, existing.id).await.map_err(|error| as_server_error(&state, error))?;
    Ok(().into_response())
}

async fn store(
    state: &ServerState,
    options: &QueryOptions,
    request: PreparedQueryRequest,
    id: QueryId,
) -> Result<Index, HttpError> {
    let query = parse_query(request, id)?;
    authorize(options, &query, Verb::Write)?;
    Ok(state.propose(Command::ChangeQuery(QueryChange::Set(Box::new(query)))).await?.index)
}

/// The query that a request updates or deletes.
async fn to_change(state: &ServerState, id: &str) -> Result<Arc<PreparedQuery>, HttpError> {
    state.read_barrier().await?;
    by_id(&state.snapshot(), id).map_err(|error| match style(state) {
        Style::Consul => HttpError::internal(format!("Cannot modify non-existent prepared query: '{id}'")),
        Style::Native => error,
    })
}

pub(crate) async fn delete(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let existing = to_change(&state, &id).await?;
    authorize(&options, &existing, Verb::Write)?;
    state.propose(Command::ChangeQuery(QueryChange::Delete { id: existing.id })).await?;
    Ok(().into_response())
}

/// Returns a query as its template renders it for the name.
pub(crate) async fn explain(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[Table::Cluster]).await?;
    let index = catalog.table_index(Table::Cluster);
    let query = resolve(catalog, name).await?;
    authorize(&options, &query, Verb::Read)?;
    let explanation =
        QueryExplanation { query: to_response(&query, style(&state)), meta: query_meta(&state, &options) };
    Ok(json_response(&state, &options, index, &explanation))
}

/// The query with this name or id, or the one that a template makes for the name.
async fn resolve(catalog: Catalog, name: String) -> Result<PreparedQuery, HttpError> {
    // Find the query without compiling a regular expression, and only note whether it has one. If so, search again off
    // the async workers, and compile it there.
    let mut has_pattern = false;
    let plain = find(catalog.services().prepared_queries(), &name, |query| {
        has_pattern = query.template.as_ref().is_some_and(|template| !template.pattern.is_empty());
        None
    });
    let found = if has_pattern {
        offload::QUERIES.run(move || find(catalog.services().prepared_queries(), &name, compile)).await?
    } else {
        plain
    };
    found.ok_or_else(not_found)
}

/// Tries one datacenter after the other until one has instances.
pub(crate) async fn execute(
    State(state): AppState,
    Path(name): Path<String>,
    params: ConsulParams,
    from_region: Option<Extension<FromRegion>>,
) -> ApiResult {
    if !params.options.is_stale() {
        state.read_barrier().await?;
    }
    let catalog = state.snapshot();
    let query = resolve(catalog.clone(), name).await?;
    let limit = params.options.get("limit").map(str::parse::<usize>).transpose();
    let limit = limit.map_err(|_| HttpError::bad_request("invalid limit: expected a non-negative integer"))?;
    let params = params.near_by_default(&query.near);

    // Collect the datacenters for a failover: this cluster's, and then those of other regions.
    let mut others: Vec<String> =
        datacenters::all(&catalog, state.datacenter()).into_iter().map(str::to_owned).collect();
    // A request from another region is not forwarded again.
    if from_region.is_none() {
        let mut linked = state.regions().datacenters();
        for record in catalog.regions().imports().regions.values() {
            linked.extend(record.profile.datacenters.iter().cloned());
        }
        others.extend(linked);
    }

    // The search starts in the datacenter that the request names. If it names none, a query with a failover starts in
    // that of the client's node, and any other covers the whole cluster. Another region's instances come from its
    // exports if it exports the service, and otherwise from a request to it.
    let client = match params.client_node(&catalog) {
        Some(node) => node.consul_datacenter(),
        None => datacenters::consul_name(&catalog, state.datacenter()),
    };
    let mut nodes = Vec::new();
    let mut failovers = 0;
    let mut found_in = client;
    for (number, datacenter) in query.datacenters_to_try(params.datacenter(), client, &others).into_iter().enumerate() {
        nodes = match datacenter.filter(|datacenter| !datacenters::is_known(&catalog, state.datacenter(), datacenter)) {
            None => local_instances(&state, &catalog, &params, &query, datacenter),
            Some(_) if from_region.is_some() => Vec::new(),
            Some(place) => match imported_instances(&catalog, &params, &query, place) {
                Some(imported) => imported,
                None if others.iter().any(|other| other == place) => remote_instances(&state, &query, place).await,
                None => Vec::new(),
            },
        };
        if !nodes.is_empty() {
            failovers = number;
            found_in = datacenter.unwrap_or(client);
            break;
        }
    }
    if let Some(limit) = limit.filter(|limit| *limit > 0) {
        nodes.truncate(limit);
    }

    // A query may be executed without any permission, so its service is named only if the caller could see it anyway.
    let (namespace, _) = model::namespace::split(&query.service);
    let name = catalog.services().registered_name(&query.service);
    let shows_service =
        !nodes.is_empty() || params.options.may(Permission::Service { namespace, name, verb: Verb::Read });
    let execution = QueryExecution {
        service: if shows_service { query.service.clone() } else { String::new() },
        nodes,
        dns: dns_options(&query),
        datacenter: found_in.to_owned(),
        failovers,
        meta: query_meta(&state, &params.options),
    };
    Ok(json_response(&state, &params.options, catalog.index(), &execution))
}

/// The instances in this cluster that the caller may see, rotated at random and then sorted by `Near`.
fn local_instances(
    state: &ServerState,
    catalog: &Catalog,
    params: &ConsulParams,
    query: &PreparedQuery,
    datacenter: Option<&str>,
) -> Vec<Value> {
    let visible =
        of_service(catalog, &query.service, state.datacenter()).filter(|one| params.can_read_service(&one.instance));
    let is_match = |registration: &Registration<'_>| {
        let Registration { instance, host, .. } = registration;
        let is_healthy = if query.details.ignored_checks.is_empty() {
            query.accepts_health(instance.health)
        } else {
            accepts_checks(query, &registration.effective_checks())
        };
        is_healthy
            && datacenter.is_none_or(|datacenter| host.is_in(datacenter))
            && query.matches_tags_and_meta(&instance.tags, &instance.meta)
            && (query.node_meta.is_empty() || matches_node_meta(query, &host.meta(params.style)))
            && params.can_read_host(host)
    };
    let mut matching: Vec<_> = visible.filter(is_match).collect();

    if !matching.is_empty() {
        let first = clock::random_bits() % matching.len() as u128;
        matching.rotate_left(first as usize);
    }
    params.sort_by_distance(catalog, &mut matching, |registration| registration.host);
    matching.iter().map(|registration| serde_json::json!(registration.to_service_entry(params.style))).collect()
}

/// The instances that another region, or one of its datacenters, exports. `None` if it does not export the service.
fn imported_instances(
    catalog: &Catalog,
    params: &ConsulParams,
    query: &PreparedQuery,
    place: &str,
) -> Option<Vec<Value>> {
    // `place` names a whole region, or one of its datacenters.
    let all = catalog.regions().imports();
    let local = catalog.nodes().datacenters();
    let (region, datacenter) = match all.regions.get(place) {
        Some(region) => (region, None),
        None => {
            let region =
                all.regions.values().find(|one| catalog.regions().datacenters_of(one, &local).contains(place))?;
            (region, Some(place.to_owned()))
        }
    };

    let import =
        imports_of(&all.imports, &region.region).find(|one| one.service.eq_ignore_ascii_case(&query.service))?;
    let instances = import.instances(&ImportScope { datacenter, tags: None });
    let matching = instances.iter().filter(|one| params.can_read_service(one) && query.matches(one, &BTreeMap::new()));
    Some(matching.map(|instance| serde_json::json!(to_imported_entry(instance, params.style))).collect())
}

fn to_imported_entry(instance: &Instance, style: Style) -> ServiceEntry {
    let details = InstanceDetails {
        id: instance.id(),
        datacenter: &instance.datacenter,
        weights: Weights { passing: instance.weight, warning: instance.weight },
        tagged_addresses: BTreeMap::new(),
        vip: Some(instance.address),
    };
    let check = HealthCheck {
        check_id: "exported".to_owned(),
        name: format!("Health in region {}", instance.node_name),
        status: instance.health.as_str().to_owned(),
        ..HealthCheck::default()
    };
    let service = Service::from_instance(instance, details).in_catalog(style);
    ServiceEntry { node: Host::AddressOnly(instance).to_node(style), service, checks: vec![check] }
}

/// The instances in a datacenter of another region, which treats this request as anonymous.
async fn remote_instances(state: &ServerState, query: &PreparedQuery, datacenter: &str) -> Vec<Value> {
    let escape = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    let path = format!("/v1/health/service/{}?dc={}", escape(&query.service), escape(datacenter));
    let found = query_datacenter(state, datacenter, &path).await;
    let rows = found.unwrap_or_else(|error| {
        tracing::debug!(datacenter, error = error.text(), "failed to fetch instances for a prepared query");
        Value::Null
    });
    let Value::Array(rows) = rows else { return Vec::new() };
    rows.into_iter().filter(|row| matches_remote_entry(query, row)).collect()
}

/// Like [`PreparedQuery::matches`], for an entry from another region.
fn matches_remote_entry(query: &PreparedQuery, row: &Value) -> bool {
    let Ok(ServiceEntry { node, service, checks }) = ServiceEntry::deserialize(row) else { return false };
    accepts_checks(query, &checks)
        && query.matches_tags_and_meta(&service.tags, &service.meta)
        && matches_node_meta(query, &node.meta)
}

fn accepts_checks(query: &PreparedQuery, checks: &[HealthCheck]) -> bool {
    let mut counted = checks.iter().filter(|check| !query.details.ignored_checks.contains(&check.check_id));
    counted.all(|check| parse_status(&check.status).is_ok_and(|health| query.accepts_health(health)))
}

fn matches_node_meta(query: &PreparedQuery, meta: &BTreeMap<String, String>) -> bool {
    query.node_meta.iter().all(|(key, value)| meta.get(key) == Some(value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json as value;

    fn query(text: &str) -> Result<PreparedQuery, HttpError> {
        parse_query(decode(text.as_bytes())?, QueryId::from_random(1))
    }

    #[test]
    fn response_round_trips_as_request() {
        let text = r#"{"Name": "geo", "Template": {"Type": "name_prefix_match", "Regexp": "^geo-(.*)$"}, "DNS": {"TTL": "10s"},
            "Service": {"Service": "${match(1)}", "Tags": ["a", "!b"], "Failover": {"NearestN": 2, "Datacenters": ["dc2"]}}}"#;
        let read = query(text).expect("a query");
        assert_eq!((read.ttl, read.failover.nearest), (Duration::from_secs(10), 2));
        assert_eq!(query(&value!(to_response(&read, Style::Consul)).to_string()), Ok(read));
    }

    #[test]
    fn invalid_and_unsupported_fields_are_named() {
        for (text, word) in [
            (r#"{"Token": "secret"}"#, "Token"),
            (r#"{"Service": {"Connect": true}}"#, "Service.Connect"),
            (r#"{"Template": {"Type": "regex"}}"#, "Template.Type"),
            (r#"{"Template": {"Type": "name_prefix_match", "Regexp": "("}}"#, "Template.Regexp"),
            (r#"{"DNS": {"TTL": "soon"}}"#, "DNS TTL"),
            (r#"{"Service": {"Failover": {"Targets": [{"Partition": "b"}]}}}"#, "Partition"),
            (r#"{"Servce": {}}"#, "Servce"),
            (r#"{"Service": {"Service": "web"}}"#, "needs a Session"),
        ] {
            let error = query(text).expect_err(word);
            assert!(error.text().contains(word), "{error:?}");
        }
    }

    #[test]
    fn remote_entries_are_filtered_like_local_ones() {
        let row = |status: &str, tag: &str| {
            value!({ "Node": { "Meta": { "type": "big" } }, "Service": { "Tags": [tag], "Meta": null },
                     "Checks": [{ "Status": "passing" }, { "Status": status }] })
        };
        let asks = r#"{"Name": "web", "Service": {"Service": "web", "Tags": ["!old"], "NodeMeta": {"type": "big"},
            "OnlyPassing": true}}"#;
        let strict = query(asks).expect("a query");
        let lenient = PreparedQuery { only_passing: false, ..strict.clone() };
        assert!(
            matches_remote_entry(&strict, &row("passing", "new"))
                && !matches_remote_entry(&strict, &row("passing", "old"))
        );
        assert!(
            !matches_remote_entry(&strict, &row("warning", "new"))
                && matches_remote_entry(&lenient, &row("warning", "new"))
        );
        assert!(!matches_remote_entry(&lenient, &row("critical", "new")));
    }
}
