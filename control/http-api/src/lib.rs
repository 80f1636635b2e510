//! The servers' HTTP API: Nomad's and Consul's routes, and `/v1/mesh/` for what neither has. A handler reads a catalog
//! snapshot or proposes a command.
//!
//! A module imports only from those listed after it:
//!
//! | module | contents |
//! |---|---|
//! | `middleware` | authorization, forwarding to other regions, and limits on what nodes forward |
//! | `routes` | the table of all routes, with their handlers and required permissions |
//! | `login` | single sign-on for both APIs: auth methods, binding rules and logins |
//! | `ui`, `metrics`, `mesh`, `nomad`, `consul` | the handlers |
//! | `operator` | Raft, autopilot and snapshots, for both APIs |
//! | `views`, `federation`, `tokens` | what handlers of several APIs share: views, requests to other regions, new ACL tokens |
//! | `config_entries` | reading, authorizing and committing config entries and intentions |
//! | `response` | blocking queries, filtering and pagination |
//! | `request` | extractors and parsers |
//!
//! The `server` crate does not depend on this one: the binary passes [`new`] to it.

mod config_entries;
mod consul;
mod federation;
mod login;
mod mesh;
mod metrics;
mod middleware;
mod nomad;
mod operator;
mod region_client;
mod request;
mod response;
mod routes;
mod tokens;
mod ui;
mod views;

pub use routes::routes;

use axum::middleware::from_fn_with_state;
use axum::{Extension, Router};
use catalog::Catalog;
use consul::template_fields;
use middleware::{admission, authz, node_access, region_forwarding};
use model::{Instance, LinkId, NodeId};
use request::origin::{CONSUL_PREFIX, ForwardedBy};
use routes::Surface;
use serde_json::Value;
use server::{HttpApi, NodePlace, ServerState};
use std::sync::Arc;
use wire::pb;

/// Builds the HTTP API of a server.
pub fn new(state: Arc<ServerState>) -> Arc<dyn HttpApi> {
    let main = routes::router(&[Surface::Main])
        .fallback(routes::not_found)
        .method_not_allowed_fallback(routes::method_not_allowed)
        .layer(from_fn_with_state(Arc::clone(&state), admission::run))
        .with_state(Arc::clone(&state));
    let failing_checks = axum::routing::get(mesh::routes::causes::answer_node).with_state(Arc::clone(&state));
    let restricted = Router::new()
        .route(nomad_api::routes::FAILING_CHECKS_PATH, failing_checks)
        .route(
            audit::REPORT_PATH,
            axum::routing::post(middleware::audit_trail::record_report).with_state(Arc::clone(&state)),
        )
        .fallback(node_access::serve_if_allowed)
        .with_state((Arc::clone(&state), main.clone()));
    Arc::new(Api {
        for_nodes: restricted.nest(CONSUL_PREFIX, middleware::consul::for_nodes(Arc::clone(&state))),
        for_regions: main.clone().nest(CONSUL_PREFIX, middleware::consul::for_regions(Arc::clone(&state))),
        for_servers: routes::for_servers(Arc::clone(&state)),
        main,
        state,
    })
}

/// The routers are built once and shared, because building one costs far more time and memory than a request. Forwarded
/// requests for Consul's API have a prefix, as some of its paths mean something else in Nomad's.
struct Api {
    state: Arc<ServerState>,
    main: Router,
    for_nodes: Router,
    for_regions: Router,
    for_servers: Router,
}

#[tonic::async_trait]
impl HttpApi for Api {
    fn router(&self) -> Router {
        self.main.clone()
    }

    fn router_for_node(&self, node: NodeId, place: NodePlace) -> Router {
        let admit = from_fn_with_state((Arc::clone(&self.state), node, place), node_access::admit);
        Router::new().fallback_service(self.for_nodes.clone()).layer((admit, Extension(ForwardedBy(node))))
    }

    fn router_for_region(&self, link: LinkId) -> Router {
        let require_link = from_fn_with_state((Arc::clone(&self.state), link), region_forwarding::require_link);
        Router::new().fallback_service(self.for_regions.clone()).layer(require_link)
    }

    fn router_for_server(&self) -> Router {
        self.for_servers.clone()
    }

    async fn authorize(&self, request: pb::CheckRequest) -> pb::CheckReply {
        authz::authorize_for_agent(&self.state, request).await
    }

    fn instance_registration(&self, catalog: &Catalog, instance: &Instance) -> Value {
        template_fields::registration(catalog, instance)
    }

    fn instance_checks(&self, catalog: &Catalog, instance: &Instance, reader: &str) -> Value {
        template_fields::checks(catalog, instance, reader)
    }
}
