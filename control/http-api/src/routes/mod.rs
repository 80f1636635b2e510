//! The route table: the method, path, handler, required permission and summary of every route.
//!
//! The routers, authorization and `docs/reference/http-api.md` are all derived from it. It also has the routes that
//! only agents serve, because the servers authorize those too. A route that is not in the table requires a management
//! token.

/// Declares sections of the table. A row is `METHOD "path" => handler, requirement, "summary";`. Routes that only
/// agents serve have no `=> handler`. `WRITE` is PUT and POST, as Nomad's clients use either.
macro_rules! sections {
    ($($title:literal on [$($surface:ident),*] {
        $($method:ident $path:literal $(=> $handler:path)?, $requirement:expr, $summary:literal;)*
    })*) => {
        &[$($crate::routes::Section {
            #[cfg(test)]
            title: $title,
            surfaces: &[$($crate::routes::Surface::$surface),*],
            routes: &[$($crate::routes::Route {
                methods: sections!(@methods $method),
                path: $path,
                handler: sections!(@handler $method $($handler)?),
                requirement: $requirement,
                #[cfg(test)]
                summary: $summary,
            }),*],
        }),*]
    };
    (@methods WRITE) => { &["PUT", "POST"] };
    (@methods $method:ident) => { &[stringify!($method)] };
    (@handler $method:ident) => { None };
    (@handler GET $handler:path) => { Some(|| axum::routing::get($handler)) };
    (@handler PUT $handler:path) => { Some(|| axum::routing::put($handler)) };
    (@handler POST $handler:path) => { Some(|| axum::routing::post($handler)) };
    (@handler WRITE $handler:path) => { Some(|| axum::routing::put($handler).post($handler)) };
    (@handler DELETE $handler:path) => { Some(|| axum::routing::delete($handler)) };
    (@handler ANY $handler:path) => { Some(|| axum::routing::any($handler)) };
}

mod agent;
mod consul;
mod mesh;
mod nomad;
#[cfg(test)]
mod reference;
mod requirement;
#[cfg(test)]
mod tests;
pub(crate) mod unsupported;

pub(crate) use requirement::Requirement;

use crate::nomad::acl::one_time::{self, OneTimeTokens};
use crate::response::HttpError;
use axum::http::{Method, StatusCode, Uri};
use axum::routing::MethodRouter;
use axum::{Extension, Router};
use server::ServerState;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock};
use unsupported::UnsupportedRoute;

/// Where a server offers a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Surface {
    /// The server's HTTP port. Nodes and regions also forward requests to these routes.
    Main,
    /// Consul's API, for nodes and regions. Every agent receives this data anyway.
    ConsulDiscovery,
    /// Consul's API, for nodes if `-node-keys` allows it.
    ConsulNodeKeys,
    /// Consul's API, for nodes with `-node-api everything`.
    ConsulIntentions,
}

struct Section {
    #[cfg(test)]
    title: &'static str,
    /// Empty if only agents serve the routes.
    surfaces: &'static [Surface],
    routes: &'static [Route],
}

struct Route {
    methods: &'static [&'static str],
    path: &'static str,
    handler: Option<fn() -> MethodRouter<Arc<ServerState>>>,
    requirement: Requirement,
    #[cfg(test)]
    summary: &'static str,
}

impl Route {
    fn key(&self) -> (&'static str, &'static str) {
        (canonical_method(self.methods[0]), self.path)
    }
}

fn sections() -> impl Iterator<Item = &'static Section> {
    [nomad::SECTIONS, mesh::SECTIONS, consul::SECTIONS, agent::SECTIONS].into_iter().flatten()
}

fn all_routes() -> impl Iterator<Item = &'static Route> {
    sections().flat_map(|section| section.routes)
}

/// Every route of Nomad's and Consul's APIs that servers and agents know. An unsupported one comes with a hint, which
/// may be empty. `*` stands for one path segment, and `**` for any number of them.
pub fn routes() -> Vec<(String, Option<&'static str>)> {
    let mut seen = HashSet::new();
    let known = all_routes().filter(|route| seen.insert(route.key())).map(|route| {
        let (method, path) = route.key();
        (format!("{method} {path}"), (route.requirement == Requirement::Unsupported).then_some(""))
    });
    let patterns = |api: &'static str, routes: &'static [UnsupportedRoute]| {
        routes.iter().map(move |(path, hint)| (format!("{path} ({api}'s API)"), Some(*hint)))
    };
    known.chain(patterns("Nomad", &unsupported::NOMAD)).chain(patterns("Consul", &unsupported::CONSUL)).collect()
}

/// Builds a router with the routes of these surfaces. The caller adds fallbacks and authorization.
pub(crate) fn router(surfaces: &[Surface]) -> Router<Arc<ServerState>> {
    let one_time_tokens = Arc::new(OneTimeTokens::default());
    let offered = sections().filter(|section| section.surfaces.iter().any(|surface| surfaces.contains(surface)));
    let mut router = Router::new();
    for route in offered.flat_map(|section| section.routes) {
        let Some(mut handler) = route.handler.map(|build| build()) else { continue };
        if route.path.starts_with(one_time::CREATE_PATH) {
            handler = handler.route_layer(Extension(Arc::clone(&one_time_tokens)));
        }
        router = router.route(route.path, handler);
    }
    router
}

/// What the route with this path pattern requires; `None` if it is not in the table.
pub(crate) fn requirement_of(method: &Method, path: &str) -> Option<Requirement> {
    static BY_ROUTE: LazyLock<HashMap<(&str, &str), Requirement>> =
        LazyLock::new(|| all_routes().map(|route| (route.key(), route.requirement)).collect());
    [canonical_method(method.as_str()), "ANY"].iter().find_map(|method| BY_ROUTE.get(&(*method, path))).copied()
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

/// The handler of an unsupported route whose path has other, supported methods.
async fn not_supported(method: Method, uri: Uri) -> HttpError {
    unsupported::not_supported(&method, uri.path())
}
