//! The route tables of Nomad's API.

pub mod acl;
pub mod extensions;
pub mod resources;

use crate::agent::diagnostics;
use api_core::handler;
use api_core::routes::InternalRoute;

/// What one server asks of another. The asking server has authorized the request.
pub static FOR_SERVERS: &[InternalRoute] = &[
    InternalRoute::get("/v1/agent/monitor", handler!(diagnostics::monitor)),
    InternalRoute::get("/v1/agent/host", handler!(diagnostics::host)),
    InternalRoute::get("/v1/agent/pprof/{profile}", handler!(diagnostics::profile)),
];
