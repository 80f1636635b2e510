//! The parts of the route table: the method, path, handler, required permission and summary of each route.
//!
//! Each crate of handlers declares its own routes with [`sections!`](crate::sections), and keeps them in a `static`. A
//! `const` would be evaluated in the crate that uses it, which would then compile all the handlers.

mod handler;
mod requirement;

pub use handler::{Handler, extract_arguments};
pub use requirement::Requirement;

use axum::routing::{MethodRouter, any, delete, get, post, put};
use model::acl::Api;
use server::ServerState;
use std::sync::Arc;

/// Declares sections of the table. A row is `METHOD "path" => handler, requirement, "summary";`. Routes that only
/// agents serve have no `=> handler`. `WRITE` is PUT and POST, as Nomad's clients use either.
#[macro_export]
macro_rules! sections {
    ($($title:literal on [$($surface:ident),*] {
        $($method:ident $path:literal $(=> $handler:path)?, $requirement:expr, $summary:literal;)*
    })*) => {
        &[$($crate::routes::Section {
            title: $title,
            surfaces: &[$($crate::routes::Surface::$surface),*],
            routes: &[$($crate::routes::Route {
                methods: $crate::sections!(@methods $method),
                path: $path,
                handler: $crate::sections!(@handler $($handler)?),
                requirement: $requirement,
                summary: $summary,
            }),*],
        }),*]
    };
    (@methods GET) => { $crate::routes::Methods::Get };
    (@methods PUT) => { $crate::routes::Methods::Put };
    (@methods POST) => { $crate::routes::Methods::Post };
    (@methods WRITE) => { $crate::routes::Methods::Write };
    (@methods DELETE) => { $crate::routes::Methods::Delete };
    (@methods ANY) => { $crate::routes::Methods::Any };
    (@handler) => { None };
    (@handler $handler:path) => { Some($crate::handler!($handler)) };
}

/// Routes about one subject, which are offered in the same places.
pub struct Section {
    /// The heading in the API reference.
    pub title: &'static str,
    /// Empty if only agents serve the routes.
    pub surfaces: &'static [Surface],
    pub routes: &'static [Route],
}

impl Section {
    /// The API whose ACLs apply.
    pub fn api(&self) -> Api {
        if self.surfaces.iter().all(|surface| *surface == Surface::Main) { Api::Nomad } else { Api::Consul }
    }
}

/// Where a server offers a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Surface {
    /// The server's HTTP port. Nodes and regions also forward requests to these routes.
    Main,
    /// Consul's API, for nodes and regions. Every agent receives this data anyway.
    ConsulDiscovery,
    /// Consul's API, for nodes if `-node-keys` allows it.
    ConsulNodeKeys,
    /// Consul's API, for nodes with `-node-api everything`.
    ConsulIntentions,
    /// Consul's ACL routes: for nodes if `-node-keys` allows it, and on the server's HTTP port below `/v1/mesh/consul`.
    ConsulAcl,
    /// Consul's API, served by agents themselves.
    ConsulAgent,
}

/// A row of the table.
pub struct Route {
    pub methods: Methods,
    pub path: &'static str,
    /// `None` if only agents serve the route.
    pub handler: Option<Handler>,
    pub requirement: Requirement,
    /// The description in the API reference.
    pub summary: &'static str,
}

/// The HTTP methods that a route accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Methods {
    /// GET, and HEAD with it.
    Get,
    Put,
    Post,
    /// PUT and POST.
    Write,
    Delete,
    Any,
}

impl Methods {
    /// The names under which the API reference lists the methods.
    pub fn names(self) -> &'static [&'static str] {
        match self {
            Self::Get => &["GET"],
            Self::Put => &["PUT"],
            Self::Post => &["POST"],
            Self::Write => &["PUT", "POST"],
            Self::Delete => &["DELETE"],
            Self::Any => &["ANY"],
        }
    }

    /// A router that sends requests with these methods to the handler.
    pub fn route_to(self, handler: Handler) -> MethodRouter<Arc<ServerState>> {
        match self {
            Self::Get => get(handler),
            Self::Put => put(handler),
            Self::Post => post(handler),
            Self::Write => put(handler).post(handler),
            Self::Delete => delete(handler),
            Self::Any => any(handler),
        }
    }
}

/// A route for other members of the cluster. It has no requirement, so it is not part of the table.
pub struct InternalRoute {
    pub methods: Methods,
    pub path: &'static str,
    pub handler: Handler,
}

impl InternalRoute {
    pub const fn get(path: &'static str, handler: Handler) -> Self {
        Self { methods: Methods::Get, path, handler }
    }

    pub const fn post(path: &'static str, handler: Handler) -> Self {
        Self { methods: Methods::Post, path, handler }
    }
}
