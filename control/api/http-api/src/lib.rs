//! The servers' HTTP API: Nomad's and Consul's routes, and `/v1/mesh/` for what neither has. This crate joins the route
//! tables of the crates that have the handlers, and puts the middleware in front of them.
//!
//! ```text
//!              ┌─> api-nomad ──┐
//! http-api ────┼─> api-consul ─┼─> api-core ──> server
//!              └─> api-mesh ───┘
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `middleware` | authorization, the audit trail, forwarding to other regions, and limits on what nodes forward |
//! | `routes` | the table of all routes, and the routers that are built from it |
//!
//! The `server` crate does not depend on this one: the binary passes [`new`] to it.

mod middleware;
mod routes;

pub use routes::routes;

use api_consul::discovery::template_fields;
use api_core::request::origin::{CONSUL_PREFIX, ForwardedBy};
use api_core::routes::Surface;
use axum::middleware::from_fn_with_state;
use axum::{Extension, Router};
use catalog::Catalog;
use middleware::{admission, authz, node_access, region_forwarding};
use model::{Instance, LinkId, NodeId};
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
    let failing_checks = &api_mesh::routes::FAILING_CHECKS;
    let restricted = Router::new()
        .route(
            failing_checks.path,
            failing_checks.methods.route_to(failing_checks.handler).with_state(Arc::clone(&state)),
        )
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
