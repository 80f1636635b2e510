//! `/v1/mesh/trace-url`: what this node's ingress would do with a request.

use super::NamespaceQuery;
use crate::authz::{Caller, LIST_ALLOCS};
use crate::{ApiState, json_body};
use agent_core::util::random::random_bits;
use axum::Extension;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use http_util::HttpError;
use model::{Instance, RoutingSnapshot, namespace};
use nomad_api::routes::{UrlTrace, UrlTraceQuery};
use route_tags::{ChosenTarget, UrlRequest};

pub(crate) async fn explain(
    State(agent): State<ApiState>,
    Query(query): Query<UrlTraceQuery>,
    Query(scope): Query<NamespaceQuery>,
    caller: Option<Extension<Caller>>,
) -> Result<Response, HttpError> {
    let invalid = |error: route_tags::UrlError| HttpError::bad_request(error.to_string());
    let mut request = UrlRequest::parse(&query.url).map_err(invalid)?;
    query.headers.lines().try_for_each(|line| request.add_header(line)).map_err(invalid)?;
    request.client = query.client;
    let visible =
        agent.authorizer.permitted_namespaces(caller.as_deref(), LIST_ALLOCS, scope.names(), &agent.routing).await?;
    let table = agent.ingress.table().ok_or_else(|| {
        let message = "this node has no HTTP routes yet, because no server has sent any; try again when one is up";
        HttpError::new(StatusCode::SERVICE_UNAVAILABLE, message)
    })?;
    let is_visible = |service: &str| visible.as_ref().is_none_or(|names| names.contains(namespace::split(service).0));
    let mut explanation = table.explain(&request, random_bits().unwrap_or_default() as u32, &is_visible);
    // Overrides are the content of keys. A server, which sends no token, checks its own caller's right to them.
    if let Some(route) = &mut explanation.route
        && !route.overrides.is_empty()
        && !agent.authorizer.is_management(caller.as_deref()).await
    {
        route.overrides.clear();
    }
    let routing = agent.routing.borrow().clone().unwrap_or_default();
    let instance = explanation.chosen.as_ref().and_then(|chosen| instance_of(&routing, chosen));
    let trace = UrlTrace {
        node: agent.description.node().name.clone(),
        alloc_id: instance
            .filter(|one| !one.job_id.name().is_empty())
            .map_or_else(String::new, |one| one.alloc_id.to_string()),
        instance_node: instance.map(|one| one.node_name.clone()).unwrap_or_default(),
        cause: String::new(),
        mesh_mode: instance.map_or("", |one| routing.mesh.policy.mode_name(&one.service)).to_owned(),
        explanation,
    };
    Ok(json_body(StatusCode::OK, &trace))
}

fn instance_of<'a>(routing: &'a RoutingSnapshot, chosen: &ChosenTarget) -> Option<&'a Instance> {
    let mut instances = routing.services.get(&chosen.service)?.instances.iter().map(AsRef::as_ref);
    instances.find(|one: &&Instance| (one.address, one.port) == (chosen.address.ip(), chosen.address.port()))
}
