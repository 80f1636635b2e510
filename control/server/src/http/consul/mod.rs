//! Consul's API. Agents serve it on a separate port and forward the requests, because some paths have
//! another meaning in Nomad's API. Keys and sessions are the same in both.

mod asked;
pub(crate) mod details;
pub(super) mod listed;
mod overview;
mod queries;
mod reads;
mod register;
mod user_events;
mod view;

use super::answer::HttpError;
use super::unbuilt::{self, Unbuilt};
use super::{locks, needs, operator, regions, store, transactions, write};
use crate::NodeApi;
use crate::member::Member;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderValue, Method, Uri};
use axum::middleware::{from_fn_with_state, map_response};
use axum::response::Response;
use axum::routing::get;
use std::sync::Arc;

pub(super) const KEYS_CLOSED: &str = "the servers take no requests for keys, sessions, queries, events and registrations through nodes; \
     start them with `-node-keys true`, or turn access control on";

/// Routes of Consul's API that are not implemented.
pub(super) const UNBUILT: [Unbuilt; 14] = [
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
pub(super) fn for_nodes(member: Arc<Member>) -> Router {
    let mut routes = discovery();
    if member.node_keys {
        routes = routes.merge(stored()).merge(registration());
    }
    if member.node_api == NodeApi::Everything {
        routes = routes.merge(super::intentions());
    }
    checked(Arc::clone(&member), routes.fallback(closed))
        .layer(from_fn_with_state(member, regions::pass_on_by_datacenter))
}

/// The routes that this server accepts from other regions.
pub(super) fn for_regions(member: Arc<Member>) -> Router {
    checked(member, discovery().fallback(not_there))
}

fn checked(member: Arc<Member>, routes: Router<Arc<Member>>) -> Router {
    routes
        .method_not_allowed_fallback(super::wrong_method)
        .layer(from_fn_with_state(Arc::clone(&member), needs::check))
        .layer(map_response(in_consuls_headers))
        .with_state(member)
}

/// Routes for service discovery. Every agent receives this data anyway.
fn discovery() -> Router<Arc<Member>> {
    Router::new()
        .route("/v1/agent/members", get(reads::members))
        .route("/v1/catalog/datacenters", get(reads::datacenters))
        .route("/v1/catalog/nodes", get(reads::nodes))
        .route("/v1/catalog/node/{name}", get(reads::node))
        .route("/v1/catalog/node-services/{name}", get(reads::node_services))
        .route("/v1/catalog/services", get(reads::services))
        .route("/v1/catalog/service/{name}", get(reads::service))
        .route("/v1/health/service/{name}", get(reads::health_of_service))
        .route("/v1/health/checks/{name}", get(reads::checks_of_service))
        .route("/v1/health/node/{name}", get(reads::checks_of_node))
        .route("/v1/health/state/{state}", get(reads::checks_in_state))
        .route("/v1/internal/ui/services", get(overview::services))
        .route("/v1/internal/ui/nodes", get(overview::nodes))
        .route("/v1/internal/ui/node/{name}", get(overview::node))
        .route("/v1/event/list", get(user_events::list))
        .route("/v1/query/{id}/execute", get(queries::execute))
        .route("/v1/query/{id}/explain", get(queries::explain))
        .route("/v1/status/leader", get(operator::leader))
        .route("/v1/status/peers", get(operator::peers))
}

fn registration() -> Router<Arc<Member>> {
    Router::new()
        .route("/v1/catalog/register", write(register::register))
        .route("/v1/catalog/deregister", write(register::deregister))
        .route("/v1/event/fire/{name}", write(user_events::fire))
        .route("/v1/query", get(queries::list).put(queries::create).post(queries::create))
        .route("/v1/query/{id}", get(queries::read).put(queries::update).delete(queries::delete))
}

/// Checks in Consul's format for the web interface, which has no node to ask.
pub(super) fn checks() -> Router<Arc<Member>> {
    Router::new().route("/v1/mesh/service/{name}/checks", get(reads::deciding_checks))
}

/// Keys and sessions, which are the same in both APIs.
pub(super) fn stored() -> Router<Arc<Member>> {
    Router::new()
        .route("/v1/txn", write(transactions::run))
        .route("/v1/kv/", get(store::keys).delete(store::delete_all_keys))
        .route("/v1/kv/{*key}", get(store::key).put(store::set_key).delete(store::delete_key))
        .route("/v1/session/create", write(locks::create))
        .route("/v1/session/destroy/{id}", write(locks::destroy))
        .route("/v1/session/renew/{id}", write(locks::renew))
        .route("/v1/session/info/{id}", get(locks::info))
        .route("/v1/session/node/{name}", get(locks::of_node))
        .route("/v1/session/list", get(locks::list))
}

/// Renames Nomad's response headers to Consul's, for handlers that both APIs share.
async fn in_consuls_headers(mut response: Response) -> Response {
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

async fn not_there(method: Method, uri: Uri) -> HttpError {
    if ["/v1/health/service/", "/v1/catalog/service/"].contains(&uri.path()) {
        return HttpError::bad_request("Missing service name");
    }
    // Clients tell Consul's editions apart by this: the open one has no such route.
    if uri.path() == "/v1/operator/license" {
        return HttpError::not_found("Invalid URL path: there are no licenses");
    }
    unbuilt::not_there(&UNBUILT, &method, uri.path())
}

/// The answer to what nodes may not ask for, or what does not exist.
async fn closed(State(member): State<Arc<Member>>, method: Method, uri: Uri) -> HttpError {
    let path = uri.path();
    if !member.node_keys && is_stored(path) {
        return HttpError::forbidden(KEYS_CLOSED);
    }
    if member.node_api != NodeApi::Everything && path.starts_with("/v1/connect/intentions") {
        return HttpError::forbidden(
            "the servers take no requests for intentions through nodes; start them with `-node-api everything`",
        );
    }
    not_there(method, uri).await
}

/// Whether `node_keys` decides about the path: it is about keys, sessions or queries, or changes the
/// catalog.
pub(super) fn is_stored(path: &str) -> bool {
    ["/v1/txn", "/v1/catalog/register", "/v1/catalog/deregister", "/v1/query"].contains(&path)
        || ["/v1/kv/", "/v1/session/", "/v1/query/", "/v1/event/fire/"].iter().any(|area| path.starts_with(area))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;

    #[tokio::test]
    async fn what_is_not_supported_is_refused_with_the_next_step() {
        for (path, next) in [
            ("/ui/dc1/services", "meshctl ui"),
            ("/v1/discovery-chain/web", "/v1/health/service/"),
            ("/v1/internal/service-virtual-ip", "/v1/internal/ui/services"),
            ("/v1/peerings", "meshctl region list"),
            ("/v1/peering/token", "meshctl region invite"),
        ] {
            let refusal = not_there(Method::GET, Uri::from_static(path)).await;
            assert_eq!(refusal.status(), StatusCode::NOT_IMPLEMENTED, "{path}");
            assert!(refusal.text().contains(next), "{refusal:?}");
        }
        let license = not_there(Method::GET, Uri::from_static("/v1/operator/license")).await;
        assert_eq!(license.status(), StatusCode::NOT_FOUND);
    }
}
