//! `/v1/mesh/cluster/`: the routes of the whole cluster, for `meshctl route` and the web interface.
//!
//! ```text
//! routing, overrides ──► layout ──┐
//! traffic store ───────► metrics ─┼─► report ──► ClusterRoutes ◄── lag ◄── the leader's sessions
//! catalog ─────────────► causes ──┘
//! ```
//!
//! [`tap`] and [`trace`] follow and explain single requests, and [`attempt`] makes one. [`unmatched`] lists those that
//! have found no service.

pub(crate) mod attempt;
pub(crate) mod causes;
mod encryption;
pub(crate) mod lag;
mod layout;
mod metrics;
mod outliers;
mod remote;
mod report;
pub(crate) mod tap;
#[cfg(test)]
mod tests;
pub(crate) mod trace;
pub(crate) mod unmatched;
mod ways;

use self::metrics::Measured;
use crate::traffic::window;
use acl::{Capability, Kind, Permission, Verb};
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use api_core::request::{AppState, offload};
use api_core::response::{ApiResult, HttpError, json_response};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use catalog::Catalog;
use model::NodeId;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use report::{Selection, Sources};
use route_tags::{Explanation, Overrides};
use serde::de::DeserializeOwned;
use server::ServerState;
use server::auth::connect::rules;
use server::nodes::tunnels::TunnelError;
use std::sync::Arc;

const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Why a request to a node's agent has no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeError {
    #[error(transparent)]
    Tunnel(#[from] TunnelError),
    #[error("{}", .0.text())]
    Request(HttpError),
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let window = window(&options)?;
    let selection = Selection::parse(&options)?;
    let catalog = options.wait_for_tables(&state, &[]).await?;
    options.check_namespace(&catalog)?;
    let index = catalog.index();

    // Build the report off the async workers, and meanwhile ask the leader which nodes lag.
    let caller = Arc::clone(&options.caller);
    let view = state.traffic().view();
    let intentions = rules(state.callers(), &catalog);
    let build = offload::ROUTES.run(move || {
        let measured = Measured::read(&view, window);
        let now = server::clock::now();
        let may = &|permission: Permission<'_>| caller.may(permission);
        let sources = Sources { catalog: &catalog, measured: &measured, intentions: &intentions, may, now };
        report::build(&sources, &catalog.routing(), &catalog.route_overrides(|_| true), &selection)
    });
    let (routes, lagging) = tokio::join!(build, lag::visible(&state, &options));

    // The routes are of use without the lagging nodes, so a failure to get those is only listed as a problem.
    let mut routes = routes?;
    routes.window_seconds = window.as_secs();
    match lagging {
        Ok(nodes) => routes.lagging_nodes = nodes,
        Err(error) => routes.problems.push(format!("failed to find out which nodes lag: {}", error.text())),
    }
    Ok(json_response(&state, &options, index, &routes))
}

/// Removes the commands of overrides, unless the caller may read their key.
fn hide_overrides(explanation: &mut Explanation, may: &dyn Fn(Permission<'_>) -> bool) {
    let may_read = may(Permission::Resource { kind: Kind::Key, name: Overrides::KEY, verb: Verb::Read });
    if let Some(route) = explanation.route.as_mut().filter(|_| !may_read) {
        route.overrides.clear();
    }
}

/// The requested namespaces in which the caller has the capability, separated by commas. `None` stands for all of them
/// and for what belongs to none, which takes a management token.
fn permitted_namespaces(
    catalog: &Catalog,
    options: &QueryOptions,
    capability: Capability,
) -> Result<Option<String>, HttpError> {
    if options.namespace() == ALL_NAMESPACES && options.may(Permission::Management) {
        return Ok(None);
    }
    let scope = options.namespace_scope(catalog, capability)?;
    let namespaces = catalog.namespaces().all();
    let names: Vec<&str> = namespaces.iter().map(|one| one.name.as_str()).filter(|name| scope.contains(name)).collect();
    Ok(Some(names.join(",")))
}

/// The path with those of the parameters that have a value.
pub(crate) fn with_query(path: &str, parameters: impl IntoIterator<Item = (&'static str, Option<String>)>) -> String {
    let pair = |(name, value): (&str, Option<String>)| {
        Some(format!("{name}={}", utf8_percent_encode(&value?, NON_ALPHANUMERIC)))
    };
    format!("{path}?{}", parameters.into_iter().filter_map(pair).collect::<Vec<_>>().join("&"))
}

/// Requests a route of a node's agent.
pub(crate) async fn ask_node(state: &ServerState, node_id: NodeId, target: &str) -> Result<Response, NodeError> {
    let too_long = |_| NodeError::Request(HttpError::bad_request("the query is too long"));
    let request = Request::get(target).body(Body::empty()).map_err(too_long)?;
    send_to_node(state, node_id, request).await
}

/// Reads the JSON of a node's response, or its error.
async fn read_json<T: DeserializeOwned>(response: Response) -> Result<T, HttpError> {
    let unreadable =
        |reason| HttpError::new(StatusCode::BAD_GATEWAY, format!("failed to read the node's response: {reason}"));
    let status = response.status();
    let body = axum::body::to_bytes(response.into_body(), RESPONSE_BYTES_MAX)
        .await
        .map_err(|error| unreadable(error.to_string()))?;
    if !status.is_success() {
        return Err(HttpError::new(status, String::from_utf8_lossy(&body).into_owned()));
    }
    serde_json::from_slice(&body).map_err(|error| unreadable(error.to_string()))
}

async fn send_to_node(state: &ServerState, node_id: NodeId, request: Request) -> Result<Response, NodeError> {
    let response = http_util::forward(state.tunnels().open_tunnel(node_id).await?, request).await;
    response.map_err(NodeError::Request)
}

impl From<NodeError> for HttpError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Tunnel(error) => error.into(),
            NodeError::Request(error) => error,
        }
    }
}
