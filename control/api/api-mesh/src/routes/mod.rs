//! The route tables of meshctl's own API, of logins, and of the metrics and the web interface.

pub mod extensions;
pub mod monitoring;
pub mod sso;

use crate::cluster_routes::{causes, lag};
use crate::{audit_log, mtls, regions};
use api_core::access;
use api_core::handler;
use api_core::routes::InternalRoute;
use nomad_api::routes::FAILING_CHECKS_PATH;

/// What one server asks of another. The asking server has authorized the request.
pub static FOR_SERVERS: &[InternalRoute] = &[
    InternalRoute::get(lag::LEADER_PATH, handler!(lag::answer_server)),
    InternalRoute::get(crate::autoscaling::LEADER_PATH, handler!(crate::autoscaling::answer_server)),
    InternalRoute::get(mtls::LEADER_PATH, handler!(mtls::answer_server)),
    InternalRoute::get(regions::LEADER_PATH, handler!(regions::answer_server)),
    InternalRoute::get(access::LEADER_PATH, handler!(access::answer_server)),
    InternalRoute::post(audit::SEARCH_PATH, handler!(audit_log::answer_search)),
    InternalRoute::post(audit::VERIFY_PATH, handler!(audit_log::answer_verify)),
];

/// Every node may ask for this, whatever else it is allowed to forward.
pub static FAILING_CHECKS: InternalRoute = InternalRoute::get(FAILING_CHECKS_PATH, handler!(causes::answer_node));
