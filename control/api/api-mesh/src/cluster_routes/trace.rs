//! `/v1/mesh/cluster/trace-url`: what the ingress does with a request, by the catalog's routes or by those of one node.

use super::layout::Topology;
use super::metrics::Measured;
use super::report::{self, Selection, Sources};
use super::{ask_node, hide_overrides, permitted_namespaces, read_json, with_query};
use acl::{Capability, Kind, Permission, Verb};
use api_core::lookup::find_node;
use api_core::request::params::QueryOptions;
use api_core::request::{AppState, offload};
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Query, State};
use model::namespace;
use nomad_api::routes::{UrlTrace, UrlTraceQuery};
use route_tags::{Explanation, Matcher, RouteOutcome, Table, UrlError, UrlRequest};
use server::auth::connect::rules;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

pub(crate) async fn explain(
    State(state): AppState,
    options: QueryOptions,
    Query(query): Query<UrlTraceQuery>,
) -> ApiResult {
    let request = parse(&query).map_err(|error| HttpError::bad_request(error.to_string()))?;
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let namespaces = permitted_namespaces(&catalog, &options, Capability::ReadJob)?;

    // With `?node_id`, that node's agent answers from its own routes, limited to the caller's namespaces.
    if let Some(id) = options.get("node_id") {
        let node = find_node(&catalog, id)?;
        options.require(Permission::Resource { kind: Kind::Node, name: &node.name, verb: Verb::Read })?;
        let client = query.client.map(|client| client.to_string());
        let parameters = [
            ("url", Some(query.url)),
            ("headers", Some(query.headers)),
            ("client", client),
            ("namespaces", namespaces),
        ];
        let response = ask_node(&state, node.id, &with_query("/v1/client/trace-url", parameters)).await?;
        if !response.status().is_success() {
            return Ok(response);
        }
        let mut trace: UrlTrace<Explanation> = read_json(response).await?;
        hide_overrides(&mut trace.explanation, &|permission| options.may(permission));
        return Ok(json_response(&state, &options, catalog.index(), &trace));
    }

    // Otherwise build the ingress's table from the catalog, off the async workers.
    let index = catalog.index();
    let caller = Arc::clone(&options.caller);
    let intentions = rules(state.callers(), &catalog);
    let trace = offload::ROUTES.run(move || {
        let measured = &Measured::default();
        let now = server::clock::now();
        let may = &|permission: Permission<'_>| caller.may(permission);
        let sources = Sources { catalog: &catalog, measured, intentions: &intentions, may, now };
        by_catalog(&sources, &request, namespaces.as_deref())
    });
    Ok(json_response(&state, &options, index, &trace.await?))
}

fn parse(query: &UrlTraceQuery) -> Result<UrlRequest, UrlError> {
    let mut request = UrlRequest::parse(&query.url)?;
    for line in query.headers.lines() {
        request.add_header(line)?;
    }
    request.client = query.client;
    Ok(request)
}

fn by_catalog(sources: &Sources<'_>, request: &UrlRequest, namespaces: Option<&str>) -> UrlTrace<Explanation> {
    let routing = sources.catalog.routing();
    let overrides = sources.catalog.route_overrides(|_| true);
    let topology = Topology::new(&routing, &overrides);

    let is_visible = |key: &str| namespaces.is_none_or(|all| all.split(',').any(|it| it == namespace::split(key).0));
    let draw = RandomState::new().hash_one(()) as u32;
    let mut explanation = Table::of(Matcher::Prefix, topology.http_tags()).explain(request, draw, &is_visible);
    hide_overrides(&mut explanation, sources.may);
    let instance = explanation.chosen.as_ref().and_then(|chosen| topology.instance(&chosen.service, chosen.address));

    // If the route has no instance to take the request, the report of the routes knows why.
    let unserved = explanation.route.as_ref().filter(|_| explanation.outcome == RouteOutcome::Unavailable);
    let cause = unserved.and_then(|route| {
        let selection = Selection { route: Some(route.route.clone()), ..Selection::default() };
        report::build(sources, &routing, &overrides, &selection).routes.pop().map(|route| route.cause)
    });

    let alloc = instance.and_then(|instance| sources.catalog.allocs().get(instance.alloc_id));
    UrlTrace {
        node: String::new(),
        alloc_id: alloc.map(|alloc| alloc.id.to_string()).unwrap_or_default(),
        instance_node: instance.map(|instance| instance.node_name.clone()).unwrap_or_default(),
        cause: cause.unwrap_or_default(),
        mesh_mode: instance.map_or("", |instance| routing.mesh.policy.mode_name(&instance.service)).to_owned(),
        explanation,
    }
}
