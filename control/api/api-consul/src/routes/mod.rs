//! The route tables of Consul's API.

pub mod acl;
pub mod connect;
pub mod extensions;
pub mod operator;
pub mod resources;

use crate::operator::coordinates;
use api_core::handler;
use api_core::routes::InternalRoute;

/// What one server asks of another. The asking server has authorized the request.
pub static FOR_SERVERS: &[InternalRoute] =
    &[InternalRoute::post(coordinates::LEADER_PATH, handler!(coordinates::answer_server))];
