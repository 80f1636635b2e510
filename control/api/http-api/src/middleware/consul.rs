//! The routers of Consul's API, with their middleware and fallbacks. Only nodes and other regions send such requests.

use super::node_access::{NODE_KEYS_DISABLED, requires_node_keys};
use super::{authz, region_forwarding};
use crate::routes::{self, unsupported};
use api_consul::datacenters;
use api_core::request::AppState;
use api_core::response::HttpError;
use api_core::routes::Surface;
use axum::Router;
use axum::extract::{Query, Request, State};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state, map_response};
use axum::response::Response;
use http_util::parse_bool;
use server::{NodeApi, ServerState};
use std::sync::Arc;

/// The routes that this server accepts from nodes.
pub(crate) fn for_nodes(state: Arc<ServerState>) -> Router {
    let mut surfaces = vec![Surface::ConsulDiscovery];
    if state.node_keys() {
        surfaces.extend([Surface::ConsulNodeKeys, Surface::ConsulAcl]);
    }
    if state.node_api() == NodeApi::Everything {
        surfaces.push(Surface::ConsulIntentions);
    }
    with_middleware(Arc::clone(&state), routes::router(&surfaces).fallback(disabled_or_unknown_route))
        .layer(from_fn_with_state(state, region_forwarding::forward_by_datacenter))
}

/// The routes that this server accepts from other regions.
pub(crate) fn for_regions(state: Arc<ServerState>) -> Router {
    with_middleware(state, routes::router(&[Surface::ConsulDiscovery]).fallback(unknown_route))
}

fn with_middleware(state: Arc<ServerState>, router: Router<Arc<ServerState>>) -> Router {
    router
        .method_not_allowed_fallback(method_not_allowed)
        .layer(from_fn_with_state(Arc::clone(&state), check_parameters))
        .layer(from_fn_with_state(Arc::clone(&state), authz::check))
        .layer(map_response(rename_response_headers))
        .with_state(state)
}

/// In compatibility mode, rejects on every route what Consul rejects there.
async fn check_parameters(State(state): AppState, request: Request, next: Next) -> Result<Response, HttpError> {
    if !state.compatibility_mode() {
        return Ok(next.run(request).await);
    }
    let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(request.uri()).unwrap_or(Query(Vec::new()));
    let value = |wanted: &str| pairs.iter().rfind(|(name, _)| name == wanted).map(|(_, value)| value.as_str());
    if value("stale").is_some() && value("consistent").is_some() {
        return Err(HttpError::bad_request("Cannot specify ?stale with ?consistent, conflicting semantics."));
    }
    if let Some(name) = value("dc")
        && !name.is_empty()
        && !datacenters::is_known(&state.snapshot(), state.datacenter(), name)
        && !state.regions().datacenters().contains(name)
    {
        return Err(datacenters::no_path(name));
    }
    Ok(next.run(request).await)
}

async fn method_not_allowed(State(state): AppState, method: Method, uri: Uri) -> HttpError {
    if state.compatibility_mode() && method == Method::PUT && uri.path() == "/v1/kv/" {
        return HttpError::bad_request("Missing key name");
    }
    HttpError::new(StatusCode::METHOD_NOT_ALLOWED, format!("method {method} not allowed for {}", uri.path()))
}

/// Renames Nomad's response headers to Consul's, for handlers that both APIs share.
async fn rename_response_headers(uri: Uri, mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (nomad, consul) in [
        ("x-nomad-index", "x-consul-index"),
        ("x-nomad-knownleader", "x-consul-knownleader"),
        ("x-nomad-lastcontact", "x-consul-lastcontact"),
    ] {
        if let Some(value) = headers.remove(nomad) {
            headers.insert(consul, value);
        }
    }
    let consistency = if is_stale(&uri) { "stale" } else { "consistent" };
    headers.insert("x-consul-effective-consistency", HeaderValue::from_static(consistency));
    response
}

fn is_stale(uri: &Uri) -> bool {
    let pairs = uri.query().unwrap_or_default().split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.rev().find(|(name, _)| *name == "stale").is_some_and(|(_, value)| parse_bool(value) != Some(false))
}

async fn unknown_route(method: Method, uri: Uri) -> HttpError {
    if let Some(missing) = missing_name(uri.path()) {
        return HttpError::bad_request(format!("Missing {missing}; append it to the path"));
    }
    // Clients detect Consul Enterprise by this route, which the community edition lacks.
    if uri.path() == "/v1/operator/license" {
        return HttpError::not_found("Invalid URL path: there are no licenses");
    }
    unsupported::unknown_route(&unsupported::CONSUL, &method, uri.path())
}

/// What a path lacks that ends where a name belongs, in Consul's words.
fn missing_name(path: &str) -> Option<&'static str> {
    Some(match path.strip_prefix("/v1/")?.strip_suffix('/')? {
        "catalog/service" | "catalog/connect" | "health/service" | "health/connect" | "health/checks" => "service name",
        "catalog/node" | "catalog/node-services" | "health/node" | "internal/ui/node" | "session/node" => "node name",
        "session/info" | "session/renew" | "session/destroy" => "session",
        "health/ingress" => "service name",
        "catalog/gateway-services" => "gateway name",
        "health/state" => "check state",
        "discovery-chain" => "chain name",
        "event/fire" => "name",
        _ => return None,
    })
}

/// The error for a route that is disabled for nodes, or that does not exist.
async fn disabled_or_unknown_route(State(state): AppState, method: Method, uri: Uri) -> HttpError {
    let path = uri.path();
    if !state.node_keys() && (requires_node_keys(path) || path.starts_with("/v1/acl/")) {
        return HttpError::forbidden(NODE_KEYS_DISABLED);
    }
    if state.node_api() != NodeApi::Everything
        && ["/v1/connect/intentions", "/v1/config"].iter().any(|area| path.starts_with(area))
    {
        return HttpError::forbidden(
            "requests for intentions and config entries are not allowed through nodes; start the servers with \
             `-node-api everything`",
        );
    }
    unknown_route(method, uri).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unsupported_routes_suggest_an_alternative() {
        for (path, next) in [
            ("/ui/dc1/services", "meshctl ui"),
            ("/v1/internal/service-virtual-ip", "/v1/internal/ui/services"),
            ("/v1/peerings", "meshctl region list"),
            ("/v1/peering/token", "meshctl region invite"),
        ] {
            let error = unknown_route(Method::GET, Uri::from_static(path)).await;
            assert_eq!(error.status(), StatusCode::NOT_IMPLEMENTED, "{path}");
            assert!(error.text().contains(next), "{error:?}");
        }
        let license = unknown_route(Method::GET, Uri::from_static("/v1/operator/license")).await;
        assert_eq!(license.status(), StatusCode::NOT_FOUND);
    }
}
