//! The routes that one server offers to the others, for requests that only it can answer. The forwarding server has
//! authorized them, so they are not in the route table.

use crate::consul::operator::coordinates;
use crate::mesh::mtls;
use crate::mesh::routes::lag;
use crate::nomad::agent::diagnostics;
use crate::operator::forwarding::FromServer;
use axum::routing::{get, post};
use axum::{Extension, Router};
use server::ServerState;
use std::sync::Arc;

pub(crate) fn for_servers(state: Arc<ServerState>) -> Router {
    Router::new()
        .route("/v1/agent/monitor", get(diagnostics::monitor))
        .route("/v1/agent/host", get(diagnostics::host))
        .route("/v1/agent/pprof/{profile}", get(diagnostics::profile))
        .route(coordinates::LEADER_PATH, post(coordinates::answer_server))
        .route(lag::LEADER_PATH, get(lag::answer_server))
        .route(mtls::LEADER_PATH, get(mtls::answer_server))
        .route(crate::mesh::regions::LEADER_PATH, get(crate::mesh::regions::answer_server))
        .route(audit::SEARCH_PATH, post(crate::mesh::audit_log::search_own))
        .route(audit::VERIFY_PATH, post(crate::mesh::audit_log::verify_own))
        .route(crate::mesh::access::LEADER_PATH, get(crate::mesh::access::answer_server))
        .layer(Extension(FromServer))
        .with_state(state)
}
