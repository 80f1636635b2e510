//! A connection that the service mesh has accepted, and whose requests the mesh routes. See [`crate::embed`].

use crate::http::plan::Policy;
use crate::http::reply::Reply;
use crate::upstream::Upstreams;
use http_codec::RequestHead;
use route_tags::RouteNode;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

/// What replaces the ingress's routing table and connection pool for one connection.
pub struct Session {
    pub role: Role,
    pub router: Box<dyn Router>,
    pub upstreams: Rc<Upstreams>,
}

/// Where the engine stands between a caller and an instance.
pub enum Role {
    /// The caller's side of the mesh. Requests get no forwarding headers, and are counted under this name.
    Outbound(Arc<str>),
    /// An ingress gateway. Requests come from outside, get forwarding headers, and are counted under this name.
    Gateway(Arc<str>),
    /// The instance's side of the mesh. The connection behaves like one to the instance itself: it ends when the
    /// instance closes its own or fails, so that the caller's side can try another. Nothing is retried or counted.
    Inbound,
}

/// Decides about the requests of one connection.
pub trait Router {
    /// Routes a request, and may change it. Its hop-by-hop headers are already removed. `random` is for weighted
    /// choices.
    fn route(&self, request: &mut RequestHead, random: u64) -> Result<Decision, Rejection>;

    /// Whether the connection is to close between two requests, because a new one would be served differently.
    fn is_obsolete(&self) -> bool {
        false
    }

    /// Whether the connection's service is scaled to zero, so that a request has to wait before it is routed.
    fn is_sleeping(&self) -> bool {
        false
    }

    /// Resolves to whether the service has got an instance in time. `bytes` is the memory that the request holds.
    fn until_awake(&self, _bytes: usize) -> Pin<Box<dyn Future<Output = bool> + '_>> {
        Box::pin(async { true })
    }
}

/// Where a router sends a request, and how.
pub struct Decision {
    /// The route's name identifies its retry budget and its ejected instances, across all threads.
    pub route: Arc<RouteNode>,
    pub policy: Policy,
}

/// The answer to a request that no instance gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub status: u16,
    pub text: &'static str,
}

impl From<Rejection> for Reply {
    fn from(Rejection { status, text }: Rejection) -> Self {
        Self::text(status, text)
    }
}
