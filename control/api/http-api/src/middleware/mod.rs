//! What a request passes through before its handler.
//!
//! ```text
//! HTTP port ───────────────────────────────────┐
//! from a node ──── node_access ────────────────┼─> admission: host check ─> region_forwarding ─> authz ─> handler
//! from a region ── region_forwarding (link) ───┘
//! ```
//!
//! Consul's API, which only nodes and regions forward, skips `admission` and calls `authz` directly. Both
//! keep an `audit_trail` of the request.

mod access_request;
pub(crate) mod admission;
pub(crate) mod audit_trail;
mod author;
pub(crate) mod authz;
pub(crate) mod consul;
pub(crate) mod node_access;
pub(crate) mod region_forwarding;

use api_nomad::events::grpc;
use axum::extract::{MatchedPath, Request};
use axum::http::Method;
use tracing::Span;

/// The span of a request. It has the route's pattern and not the URL, whose query may contain a token.
fn request_span(request: &Request) -> Span {
    let route = request.extensions().get::<MatchedPath>().map(MatchedPath::as_str);
    tracing::info_span!("http", method = %request.method(), route = route.map(tracing::field::display))
}

/// Whether a request is aborted when the caller loses permission. Only reads are: a write completes, even if it deletes
/// its own token.
fn is_abortable(method: &Method, path: &str) -> bool {
    *method == Method::GET || path == grpc::FOLLOW_PATH
}
