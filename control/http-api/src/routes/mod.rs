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

mod acl;
mod agent;
mod between_servers;
pub(crate) mod connect;
mod consul;
mod consul_operator;
mod mesh;
mod nomad;
#[cfg(test)]
mod reference;
mod requirement;
mod sso;
#[cfg(test)]
mod tests;
pub(crate) mod unsupported;

pub(crate) use between_servers::for_servers;
pub(crate) use requirement::Requirement;

use crate::nomad::acl::one_time::{self, OneTimeTokens};
use crate::response::HttpError;
use axum::http::{Method, StatusCode, Uri};
use axum::routing::MethodRouter;
use axum::{Extension, Router};
use model::acl::Api;
use server::ServerState;
use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock};
use unsupported::UnsupportedRoute;

/// Replaces `/v1` in those of Consul's paths that mean something else on the server's HTTP port.
const CONSUL_ON_MAIN: &str = "/v1/mesh/consul";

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
    /// Consul's ACL routes: for nodes if `-node-keys` allows it, and on the server's HTTP port below [`CONSUL_ON_MAIN`].
    ConsulAcl,
    /// Consul's API, served by agents themselves.
    ConsulAgent,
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

impl Section {
    /// The API whose ACLs apply.
    fn api(&self) -> Api {
        if self.surfaces.iter().all(|surface| *surface == Surface::Main) { Api::Nomad } else { Api::Consul }
    }
}

impl Route {
    fn key(&self) -> (&'static str, &'static str) {
        (canonical_method(self.methods[0]), self.path)
    }
}

fn sections() -> impl Iterator<Item = &'static Section> {
    [
        nomad::SECTIONS,
        acl::NOMAD,
        acl::CONSUL,
        sso::NOMAD,
        sso::CONSUL,
        mesh::SECTIONS,
        consul::SECTIONS,
        connect::SECTIONS,
        consul_operator::SECTIONS,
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
    let renamed =
        sections().filter(|section| surfaces.contains(&Surface::Main) && section.surfaces == [Surface::ConsulAcl]);
    for route in renamed.flat_map(|section| section.routes) {
        let Some(build) = route.handler else { continue };
        router = router.route(&route.path.replacen("/v1", CONSUL_ON_MAIN, 1), build());
    }
    router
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
        routes.map(|(api, route)| ((api, route.key().0, route.path), route.requirement)).collect()
    });
    let methods = [canonical_method(method.as_str()), "ANY"];
    [api, api.other()]
        .into_iter()
        .find_map(|api| methods.iter().find_map(|method| BY_ROUTE.get(&(api, *method, path)).copied()))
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
