//! The rates of logins, which need no token. They hold for each server.

use api_core::request::origin::ForwardedBy;
use api_core::response::HttpError;
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use cluster_state::acl::sso::AuthMethod;
use http_util::Endpoints;
use model::NodeId;
use model::acl::Api;
use parking_lot::Mutex;
use sso::RateLimiter;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::LazyLock;
use std::time::Instant;

/// By source, so that one client's flood locks nobody else out.
static ATTEMPTS: Mutex<RateLimiter<Source>> = Mutex::new(RateLimiter::new(20, 200));
/// Only valid logins count, and each is a Raft write.
static TOKENS: Mutex<RateLimiter<(Api, String)>> = Mutex::new(RateLimiter::new(50, 500));
static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Where a request comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    /// An IPv4 address, or an IPv6 prefix of 64 bits.
    Address(IpAddr),
    Node(NodeId),
    /// Another region, or a unix socket.
    Other,
}

impl<S: Sync> FromRequestParts<S> for Source {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let address = parts.extensions.get::<Endpoints>().map(|ends| match ends.client.ip().to_canonical() {
            IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64))),
            address => address,
        });

        // A request that a node has forwarded counts for that node.
        let node = parts.extensions.get::<ForwardedBy>().map(|ForwardedBy(node)| Self::Node(*node));
        Ok(node.or(address.map(Self::Address)).unwrap_or(Self::Other))
    }
}

pub(super) fn count_attempt(source: Source) -> Result<(), HttpError> {
    let is_allowed = ATTEMPTS.lock().allows(source, STARTED.elapsed());
    if is_allowed { Ok(()) } else { Err(too_many("login attempts from this address")) }
}

pub(super) fn count_token(method: &AuthMethod) -> Result<(), HttpError> {
    let is_allowed = TOKENS.lock().allows((method.api, method.name.clone()), STARTED.elapsed());
    if is_allowed { Ok(()) } else { Err(too_many("logins with this auth method")) }
}

pub(super) fn too_many(what: &str) -> HttpError {
    HttpError::new(StatusCode::TOO_MANY_REQUESTS, format!("too many {what}; try again in a few seconds"))
}
