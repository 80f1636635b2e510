//! `/v1/mesh`: inspection of this node's data path and ingress.

mod directory;
mod host_only;
mod mesh;
pub(crate) mod probe;
mod reasons;
pub(super) mod tap;
pub(super) mod trace_url;
pub(crate) mod unmatched;

use super::authz::Caller;
use super::{ApiState, json_body};
use agent_core::datapath::NetError;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use directory::Directory;
use futures::{Stream, StreamExt};
use model::AllocId;
use nomad_api::routes::{EventQuery, FlowQuery, InstanceCalls, RouteQuery, TraceQuery};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio_stream::wrappers::ReceiverStream;
use traffic::{Source, Stats};
use usertext::one_line;

/// Marks the routes of an agent that shares its listener with a server.
#[derive(Clone, Copy)]
pub(super) struct BesideServer;

#[derive(Deserialize)]
pub(super) struct TraceClient {
    /// The trace's `src` is only a default, and may be replaced by a client that is allowed to reach `dst`.
    #[serde(default)]
    any_client: bool,
    /// A service, one of whose allocations replaces `src`.
    from: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct ServiceQuery {
    /// Separated by commas. A server sets it to ask only whether these are served.
    services: Option<String>,
}

/// The namespaces that a request is limited to.
#[derive(Deserialize)]
pub(super) struct NamespaceQuery {
    /// As on other routes, but all by default.
    namespace: Option<String>,
    /// Separated by commas. A server sets it to those that its caller may read.
    namespaces: Option<String>,
}

impl NamespaceQuery {
    /// `None` for all.
    fn names(self) -> Option<BTreeSet<String>> {
        let names = self.namespaces.or(self.namespace.filter(|name| !name.is_empty() && name != "*"))?;
        Some(names.split(',').map(str::to_owned).collect())
    }
}

pub(super) async fn addresses(State(agent): State<ApiState>) -> Response {
    axum::Json(agent.announcer.addresses()).into_response()
}

pub(super) async fn routes(
    State(agent): State<ApiState>,
    Query(query): Query<RouteQuery>,
    Query(only): Query<ServiceQuery>,
    caller: Option<Extension<Caller>>,
    server: Option<Extension<BesideServer>>,
) -> Response {
    let report = match agent.data_path.report().await {
        Ok(report) if only.services.is_none() => agent.data_path.count_connections(report).await,
        uncounted => uncounted,
    };
    let mut report = match report {
        Ok(report) => report,
        Err(NetError::Unsupported) if agent.config().ingress.is_some() => {
            let routing = agent.routing.borrow().clone().unwrap_or_default();
            host_only::report(&agent.config().name, &routing)
        }
        Err(error) => return (StatusCode::INTERNAL_SERVER_ERROR, one_line(&error)).into_response(),
    };
    agent.ingress.add_to_report(&mut report).await;
    if let Some(names) = only.services {
        report.services.retain(|service| names.split(',').any(|name| name == service.name));
    }
    report.notices.extend(agent.session.borrow().notice());
    agent.avoidance.add_to_report(&mut report);
    report.notices.extend(agent.service_mesh.gateway_problems());
    report.notices.extend(agent.service_mesh.path_problem());
    report.notices.extend(agent.service_mesh.load_failures());
    // Damage on the node itself has a notice already.
    if agent.repairs.traffic_problem().is_none() {
        report.notices.extend(agent.description.node().network_problem().map(str::to_owned));
    }
    report.has_server = server.is_some();
    report.addresses = agent.announcer.addresses();
    if query.reasons {
        reasons::add(&agent, &mut report).await;
        mesh::add_to_report(&agent, &mut report);
    }
    if !query.ports {
        report.ports.clear();
    }
    if query.calls {
        report.calls = Some(calls(&agent).await);
    }
    agent.authorizer.hide_alloc_ids(caller.as_deref(), &mut report).await;
    json_body(StatusCode::OK, &report)
}

async fn calls(agent: &ApiState) -> Vec<InstanceCalls> {
    let totals = agent.live_traffic.read().await;
    let routing = agent.routing.borrow().clone().unwrap_or_default();
    let convert = |((service, alloc_id, source), stats): ((Arc<str>, Option<AllocId>, Source), Stats)| {
        let address = |id| {
            let instances = &routing.services.get(&*service)?.instances;
            let found = instances.binary_search_by_key(&id, |instance| instance.alloc_id).ok()?;
            Some(SocketAddr::new(instances[found].address, instances[found].port))
        };
        // The totals of an instance that is gone would seem to be new calls that have reached none.
        let instance = if let Some(id) = alloc_id { Some(address(id)?) } else { None };
        Some(InstanceCalls { service: service.to_string(), instance, is_proxied: source != Source::Kernel, stats })
    };
    totals.into_iter().filter_map(convert).collect()
}

pub(super) async fn flows(State(agent): State<ApiState>, Query(query): Query<FlowQuery>) -> Response {
    let mut report = match agent.data_path.flows(query).await {
        Ok(report) => report,
        Err(error) => return (StatusCode::INTERNAL_SERVER_ERROR, one_line(&error)).into_response(),
    };
    let directory = Directory::of_agent(&agent);
    for flow in &mut report.flows {
        flow.service = directory.service(flow.original_dst, (flow.backend, flow.backend_port).into()).to_owned();
    }
    json_body(StatusCode::OK, &report)
}

/// Streams one line of JSON for each event, until the client disconnects.
pub(super) async fn events(State(agent): State<ApiState>, Query(query): Query<EventQuery>) -> Response {
    match agent.data_path.subscribe(query).await {
        Ok(events) => json_lines(ReceiverStream::new(events)),
        Err(error) => (StatusCode::BAD_REQUEST, one_line(&error)).into_response(),
    }
}

pub(super) async fn trace(
    State(agent): State<ApiState>,
    Query(mut query): Query<TraceQuery>,
    Query(client): Query<TraceClient>,
) -> Response {
    let directory = Directory::of_agent(&agent);
    let dst = query.dst;
    if let Some(service) = &client.from {
        let routing = agent.routing.borrow().clone().unwrap_or_default();
        let node = agent.description.node().id;
        let Some(address) = mesh::address_of(&routing, service, node, dst.ip()) else {
            let message =
                format!("service `{service}` has no instance in network mode `bridge`; give the source's address");
            return (StatusCode::BAD_REQUEST, message).into_response();
        };
        query.src.set_ip(address);
    } else if let Some(address) = directory.client_of_vip(dst.ip()).filter(|_| client.any_client) {
        query.src.set_ip(address);
    }
    match agent.data_path.trace(query).await {
        Ok(mut report) => {
            if let Some(instance) = report.mesh.as_ref().map(|mesh| mesh.instance) {
                mesh::add_to_trace(&agent, &mut report, directory.service(Some(dst.ip()), instance)).await;
            }
            json_body(StatusCode::OK, &report)
        }
        Err(error) => (StatusCode::BAD_REQUEST, one_line(&error)).into_response(),
    }
}

fn json_lines(values: impl Stream<Item = impl Serialize> + Send + 'static) -> Response {
    let lines = values.map(|value| serde_json::to_string(&value).map(|line| line + "\n"));
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)).into_response()
}
