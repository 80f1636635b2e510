//! Consul's API. Agents serve it on a separate port and forward the requests, because some paths have
//! another meaning in Nomad's API. Keys and sessions are the same in both.

mod discovery;
pub(super) mod external_nodes;
pub(crate) mod external_services;
pub(crate) mod intentions;
mod params;
mod prepared_queries;
mod register;
pub(crate) mod sessions;
pub(crate) mod template_fields;
pub(crate) mod txn;
mod ui_summaries;
mod user_events;
mod view;

use super::answer::HttpError;
use super::unbuilt::{self, Unbuilt};
use super::{needs, operator, regions, store, write};
use crate::NodeApi;
use crate::raft::replica::ServerState;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderValue, Method, Uri};
use axum::middleware::{from_fn_with_state, map_response};
use axum::response::Response;
use axum::routing::get;
use std::sync::Arc;

pub(super) const NODE_KEYS_DISABLED: &str = "the servers take no requests for keys, sessions, queries, events and registrations through nodes; \
     start them with `-node-keys true`, or turn access control on";

/// Routes of Consul's API that are not implemented.
pub(super) const UNSUPPORTED_ROUTES: [Unbuilt; 14] = [
    ("/ui/**", "the web interface is on the servers' own address: `meshctl ui`"),
    ("/v1/agent/**", ""),
    ("/v1/catalog/**", ""),
    ("/v1/health/**", ""),
    ("/v1/coordinate/**", ""),
    ("/v1/connect/**", ""),
    ("/v1/config/**", ""),
    ("/v1/acl/**", ""),
    ("/v1/operator/**", ""),
    ("/v1/snapshot", "`meshctl operator snapshot save` asks the servers"),
    ("/v1/discovery-chain/**", "services have no routers and resolvers: /v1/health/service/NAME lists all instances"),
    ("/v1/internal/**", "there are /v1/internal/ui/services, nodes and node/NAME"),
    ("/v1/peering/**", "`meshctl region invite` links clusters"),
    ("/v1/peerings", "`meshctl region list` shows the clusters that are linked"),
];

/// The routes that this server accepts from nodes.
pub(super) fn for_nodes(member: Arc<ServerState>) -> Router {
    let mut routes = discovery();
    if member.node_keys {
        routes = routes.merge(kv_and_sessions()).merge(registration());
    }
    if member.node_api == NodeApi::Everything {
        routes = routes.merge(super::intentions());
    }
    with_middleware(Arc::clone(&member), routes.fallback(disabled_or_unknown_route))
        .layer(from_fn_with_state(member, regions::pass_on_by_datacenter))
}

/// The routes that this server accepts from other regions.
pub(super) fn for_regions(member: Arc<ServerState>) -> Router {
    with_middleware(member, discovery().fallback(unknown_route))
}

fn with_middleware(member: Arc<ServerState>, routes: Router<Arc<ServerState>>) -> Router {
    routes
        .method_not_allowed_fallback(super::wrong_method)
        .layer(from_fn_with_state(Arc::clone(&member), needs::check))
        .layer(map_response(rename_response_headers))
        .with_state(member)
}

/// Routes for service discovery. Every agent receives this data anyway.
fn discovery() -> Router<Arc<ServerState>> {
    Router::new()
        .route("/v1/agent/members", get(discovery::members))
        .route("/v1/catalog/datacenters", get(discovery::datacenters))
        .route("/v1/catalog/nodes", get(discovery::nodes))
        .route("/v1/catalog/node/{name}", get(discovery::node))
        .route("/v1/catalog/node-services/{name}", get(discovery::node_services))
        .route("/v1/catalog/services", get(discovery::services))
        .route("/v1/catalog/service/{name}", get(discovery::service))
        .route("/v1/health/service/{name}", get(discovery::health_of_service))
        .route("/v1/health/checks/{name}", get(discovery::checks_of_service))
        .route("/v1/health/node/{name}", get(discovery::checks_of_node))
        .route("/v1/health/state/{state}", get(discovery::checks_in_state))
        .route("/v1/internal/ui/services", get(ui_summaries::services))
        .route("/v1/internal/ui/nodes", get(ui_summaries::nodes))
        .route("/v1/internal/ui/node/{name}", get(ui_summaries::node))
        .route("/v1/event/list", get(user_events::list))
        .route("/v1/query/{id}/execute", get(prepared_queries::execute))
        .route("/v1/query/{id}/explain", get(prepared_queries::explain))
        .route("/v1/status/leader", get(operator::leader))
        .route("/v1/status/peers", get(operator::peers))
}

fn registration() -> Router<Arc<ServerState>> {
    Router::new()
        .route("/v1/catalog/register", write(register::register))
        .route("/v1/catalog/deregister", write(register::deregister))
        .route("/v1/event/fire/{name}", write(user_events::fire))
        .route("/v1/query", get(prepared_queries::list).put(prepared_queries::create).post(prepared_queries::create))
        .route(
            "/v1/query/{id}",
            get(prepared_queries::read).put(prepared_queries::update).delete(prepared_queries::delete),
        )
}

/// Checks in Consul's format for the web interface, which has no node to ask.
pub(super) fn checks() -> Router<Arc<ServerState>> {
    Router::new().route("/v1/mesh/service/{name}/checks", get(discovery::effective_checks))
}

/// Keys and sessions, which are the same in both APIs.
pub(super) fn kv_and_sessions() -> Router<Arc<ServerState>> {
    Router::new()
        .route("/v1/txn", write(txn::run))
        .route("/v1/kv/", get(store::keys).delete(store::delete_all_keys))
        .route("/v1/kv/{*key}", get(store::key).put(store::set_key).delete(store::delete_key))
        .route("/v1/session/create", write(sessions::create))
        .route("/v1/session/destroy/{id}", write(sessions::destroy))
        .route("/v1/session/renew/{id}", write(sessions::renew))
        .route("/v1/session/info/{id}", get(sessions::info))
        .route("/v1/session/node/{name}", get(sessions::list_by_node))
        .route("/v1/session/list", get(sessions::list))
}

/// Renames Nomad's response headers to Consul's, for handlers that both APIs share.
async fn rename_response_headers(mut response: Response) -> Response {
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
    headers.insert("x-consul-effective-consistency", HeaderValue::from_static("consistent"));
    response
}

async fn unknown_route(method: Method, uri: Uri) -> HttpError {
    if ["/v1/health/service/", "/v1/catalog/service/"].contains(&uri.path()) {
        return HttpError::bad_request("Missing service name");
    }
    // Clients tell Consul's editions apart by this: the open one has no such route.
    if uri.path() == "/v1/operator/license" {
        return HttpError::not_found("Invalid URL path: there are no licenses");
    }
    unbuilt::not_there(&UNSUPPORTED_ROUTES, &method, uri.path())
}

/// The answer to what nodes may not ask for, or what does not exist.
async fn disabled_or_unknown_route(State(member): State<Arc<ServerState>>, method: Method, uri: Uri) -> HttpError {
    let path = uri.path();
    if !member.node_keys && requires_node_keys(path) {
        return HttpError::forbidden(NODE_KEYS_DISABLED);
    }
    if member.node_api != NodeApi::Everything && path.starts_with("/v1/connect/intentions") {
        return HttpError::forbidden(
            "the servers take no requests for intentions through nodes; start them with `-node-api everything`",
        );
    }
    unknown_route(method, uri).await
}

/// Whether `node_keys` decides about the path: it is about keys, sessions or queries, or changes the
/// catalog.
pub(super) fn requires_node_keys(path: &str) -> bool {
    ["/v1/txn", "/v1/catalog/register", "/v1/catalog/deregister", "/v1/query"].contains(&path)
        || ["/v1/kv/", "/v1/session/", "/v1/query/", "/v1/event/fire/"].iter().any(|area| path.starts_with(area))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;

    #[tokio::test]
    async fn unsupported_routes_suggest_an_alternative() {
        for (path, next) in [
            ("/ui/dc1/services", "meshctl ui"),
            ("/v1/discovery-chain/web", "/v1/health/service/"),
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
