//! A connection that another process has accepted, and whose requests that process routes.

use crate::http::plan::Policy;
use crate::http::reply::Reply;
use crate::upstream::Upstreams;
use http_codec::RequestHead;
use route_tags::RouteNode;
use std::rc::Rc;
use std::sync::Arc;

pub struct Session {
    pub role: Role,
    pub router: Box<dyn Router>,
    pub upstreams: Rc<Upstreams>,
}

/// Where the engine stands between a caller and an instance. Requests are counted under the caller's name.
pub enum Role {
    /// Beside a program, whose requests get no forwarding headers.
    Client(Arc<str>),
    /// Before clients from outside, as the ingress does.
    Gateway(Arc<str>),
    /// Beside an instance. The connection behaves like one to the instance itself: it ends when the instance closes its
    /// own or fails, so that the caller's side can try another. Nothing is retried or counted.
    Server,
}

/// Decides about the requests of one connection.
pub trait Router {
    /// May change the request, which has no hop-by-hop headers any more. `random` is for weighted choices.
    fn route(&self, request: &mut RequestHead, random: u64) -> Result<Decision, Rejection>;

    /// Whether the connection is to close between two requests, because a new one would be served differently.
    fn is_obsolete(&self) -> bool {
        false
    }
}

pub struct Decision {
    /// Its name identifies its retry budget and its ejected instances, in all threads.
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
