//! The route table, joined from those of the crates that have the handlers.
//!
//! The routers, authorization and `docs/reference/http-api.md` are all derived from it. It also has the routes that
//! only agents serve, because the servers authorize those too. A route that is not in the table requires a management
//! token.

mod agent;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;
pub(crate) mod unsupported;

use api_core::operator::forwarding::FromServer;
use api_core::response::HttpError;
use api_core::routes::{Requirement, Route, Section, Surface};
use api_nomad::acl::one_time::{self, OneTimeTokens};
use axum::http::{Method, StatusCode, Uri};
use axum::{Extension, Router};
use model::acl::Api;
use server::ServerState;
use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock};

/// Replaces `/v1` in those of Consul's paths that mean something else on the server's HTTP port.
const CONSUL_ON_MAIN: &str = "/v1/mesh/consul";

fn sections() -> impl Iterator<Item = &'static Section> {
    [
        api_nomad::routes::resources::SECTIONS,
        api_mesh::routes::monitoring::SECTIONS,
        api_nomad::routes::acl::SECTIONS,
        api_consul::routes::acl::SECTIONS,
        api_mesh::routes::sso::NOMAD,
        api_mesh::routes::sso::CONSUL,
        api_nomad::routes::extensions::SECTIONS,
        api_consul::routes::extensions::SECTIONS,
        api_mesh::routes::extensions::SECTIONS,
        api_consul::routes::resources::SECTIONS,
        api_consul::routes::connect::SECTIONS,
        api_consul::routes::operator::SECTIONS,
        agent::SECTIONS,
    ]
    .into_iter()
    .flatten()
}

fn all_routes() -> impl Iterator<Item = &'static Route> {
    sections().flat_map(|section| section.routes)
}

/// Every route of Nomad's and Consul's APIs that servers and agents know. An unsupported one comes with a hint, which
/// may be empty. `*` stands for one path segment, and `**` for any number of them.
pub fn routes() -> Vec<(String, Option<&'static str>)> {
    let mut seen = HashSet::new();
    let mut routes = Vec::new();
    for route in all_routes() {
        if seen.insert(key_of(route)) {
            let (method, path) = key_of(route);
            let hint = (route.requirement == Requirement::Unsupported).then_some("");
            routes.push((format!("{method} {path}"), hint));
        }
    }
    for (api, patterns) in [("Nomad", unsupported::NOMAD.as_slice()), ("Consul", unsupported::CONSUL.as_slice())] {
        for (path, hint) in patterns {
            routes.push((format!("{path} ({api}'s API)"), Some(*hint)));
        }
    }
    routes
}

/// Builds a router with the routes of these surfaces. The caller adds fallbacks and authorization.
pub(crate) fn router(surfaces: &[Surface]) -> Router<Arc<ServerState>> {
    let one_time_tokens = Arc::new(OneTimeTokens::default());
    let offered = sections().filter(|section| section.surfaces.iter().any(|surface| surfaces.contains(surface)));
    let mut router = Router::new();
    for route in offered.flat_map(|section| section.routes) {
        let Some(handler) = route.handler else { continue };
        let mut by_method = route.methods.route_to(handler);
        if route.path.starts_with(one_time::CREATE_PATH) {
            by_method = by_method.route_layer(Extension(Arc::clone(&one_time_tokens)));
        }
        router = router.route(route.path, by_method);
    }
    let renamed =
        sections().filter(|section| surfaces.contains(&Surface::Main) && section.surfaces == [Surface::ConsulAcl]);
    for route in renamed.flat_map(|section| section.routes) {
        let Some(handler) = route.handler else { continue };
        router = router.route(&route.path.replacen("/v1", CONSUL_ON_MAIN, 1), route.methods.route_to(handler));
    }
    router
}

/// Builds the router that one server offers to the others, for requests that only it can answer. The forwarding server
/// has authorized them.
pub(crate) fn for_servers(state: Arc<ServerState>) -> Router {
    let tables = [api_nomad::routes::FOR_SERVERS, api_consul::routes::FOR_SERVERS, api_mesh::routes::FOR_SERVERS];
    let mut router = Router::new();
    for route in tables.into_iter().flatten() {
        router = router.route(route.path, route.methods.route_to(route.handler));
    }
    router.layer(Extension(FromServer)).with_state(state)
}

/// The API of a path pattern on the server's HTTP port, and the pattern as that API has it.
pub(crate) fn locate_on_main(path: &str) -> (Api, Cow<'_, str>) {
    static CONSULS: LazyLock<HashSet<&str>> = LazyLock::new(|| {
        let shared =
            sections().filter(|section| section.api() == Api::Consul && section.surfaces.contains(&Surface::Main));
        shared.flat_map(|section| section.routes).map(|route| route.path).collect()
    });
    match path.strip_prefix(CONSUL_ON_MAIN) {
        Some(rest) => (Api::Consul, format!("/v1{rest}").into()),
        None => (if CONSULS.contains(path) { Api::Consul } else { Api::Nomad }, path.into()),
    }
}

/// What the route with this path pattern requires; `None` if it is not in the table. Agents also ask about routes that
/// only the other API has.
pub(crate) fn requirement_of(api: Api, method: &Method, path: &str) -> Option<Requirement> {
    static BY_ROUTE: LazyLock<HashMap<(Api, &str, &str), Requirement>> = LazyLock::new(|| {
        let routes = sections().flat_map(|section| section.routes.iter().map(|route| (section.api(), route)));
        routes.map(|(api, route)| ((api, key_of(route).0, route.path), route.requirement)).collect()
    });
    let methods = [canonical_method(method.as_str()), "ANY"];
    [api, api.other()]
        .into_iter()
        .find_map(|api| methods.iter().find_map(|method| BY_ROUTE.get(&(api, *method, path)).copied()))
}

/// The method and path that identify a route.
fn key_of(route: &Route) -> (&'static str, &'static str) {
    (canonical_method(route.methods.names()[0]), route.path)
}

/// POST requires the same as PUT, and HEAD the same as GET.
fn canonical_method(method: &str) -> &str {
    match method {
        "POST" => "PUT",
        "HEAD" => "GET",
        other => other,
    }
}

pub(crate) async fn not_found(method: Method, uri: Uri) -> HttpError {
    unsupported::unknown_route(&unsupported::NOMAD, &method, uri.path())
}

pub(crate) async fn method_not_allowed(method: Method, uri: Uri) -> HttpError {
    HttpError::new(
        StatusCode::METHOD_NOT_ALLOWED,
        format!("Invalid method: {method} is not allowed for {}", uri.path()),
    )
}
