//! How much callers may send, and how much of that may wait to be read. A single node must not take much of the
//! leader's memory, on which all others depend.

use super::connections::Peer;
use futures::future::{Either, Ready, ready};
use http_body_util::BodyExt;
use model::NodeId;
use server_core::util::KeyedLimit;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

/// Maximum size of a message from anybody but servers, except in an agent's session. A join request consists of a token
/// and a CSR; the chunks of a tunnel have 32 KiB.
pub const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a message in an agent's session. Agents send 2 MiB at most, which is what the services registered at
/// a node may take; the rest is headroom.
pub(crate) const SESSION_MESSAGE_BYTES_MAX: usize = 32 << 20;
/// Maximum number of calls that a node has not finished sending: 4,096 requests of its clients, 128 tunnels, and its
/// own. What one of them may send before it is read, a message that never ends, and a tunnel's buffer take up to 288
/// KiB. With the messages of its sessions, a hostile node can so use 1.4 GiB.
pub(crate) const SENDING_PER_NODE_MAX: usize = 4480;

/// Limits of one connection.
#[derive(Clone, Copy)]
pub(crate) struct FlowControl {
    pub calls_max: u32,
    /// How many bytes a call may send before they are read.
    pub call_window: u32,
    /// The same for all calls together. It covers the windows of all calls that share a connection, so that one that
    /// nobody reads does not block the others.
    pub connection_window: u32,
}

impl FlowControl {
    /// Servers send each other the log and snapshots. A follower acknowledges the log on the connection on which it
    /// forwards its clients' commands, and these wait for that. So a connection allows more calls than may wait for the
    /// log.
    pub const SERVERS: Self = Self::new(8192, pki::STREAM_WINDOW_BYTES);
    /// Agents and other regions. Over a distance of a millisecond, a tunnel so carries 100 MB/s.
    pub const AGENTS_AND_REGIONS: Self = Self::new(256, 128 << 10);
    /// Anonymous callers may only join, which takes one call.
    pub const ANONYMOUS: Self = Self { calls_max: 4, call_window: 64 << 10, connection_window: 64 << 10 };

    const fn new(calls_max: u32, call_window: u32) -> Self {
        Self { calls_max, call_window, connection_window: pki::SHARED_CALLS_MAX * call_window }
    }
}

/// A service for agents: with a limit of its own for the messages of sessions, and one for the calls of each node that
/// still send.
#[derive(Clone)]
pub(crate) struct AgentLimits<S> {
    pub sessions: S,
    pub others: S,
    pub sending: KeyedLimit<NodeId>,
}

impl<S: NamedService> NamedService for AgentLimits<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, E> Service<http::Request<Body>> for AgentLimits<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = E>,
{
    type Response = S::Response;
    type Error = E;
    type Future = Either<S::Future, Ready<Result<S::Response, E>>>;

    /// Generated services are always ready.
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), E>> {
        self.others.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let node_id = request.extensions().get::<Peer>().and_then(Peer::node_id);
        let Some(permit) = node_id.and_then(|id| self.sending.try_acquire(id)) else {
            let refusal = Status::resource_exhausted("too many concurrent calls from this node");
            return Either::Right(ready(Ok(refusal.into_http())));
        };

        // The body is dropped when all of it was read, or nobody will read the rest.
        let request = request.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _held = &permit;
                frame
            }))
        });

        Either::Left(if request.uri().path().ends_with("/Session") {
            self.sessions.call(request)
        } else {
            self.others.call(request)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::connections::Certificate;
    use futures::FutureExt;
    use model::Role;
    use std::convert::Infallible;
    use std::time::SystemTime;

    /// Responds at once, and keeps the request.
    #[derive(Clone)]
    struct Slow;

    impl Service<http::Request<Body>> for Slow {
        type Response = http::Response<Body>;
        type Error = Infallible;
        type Future = Ready<Result<Self::Response, Infallible>>;

        fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: http::Request<Body>) -> Self::Future {
            ready(Ok(http::Response::new(request.into_body())))
        }
    }

    #[test]
    fn however_many_commands_a_follower_forwards_it_can_acknowledge_the_log() {
        let config = crate::ServerConfig::new("data", "s1", crate::Mode::Resume);
        assert!(FlowControl::SERVERS.calls_max as usize > config.pending_max);
    }

    #[test]
    fn unfinished_calls_are_limited_per_node() {
        let mut service = AgentLimits { sessions: Slow, others: Slow, sending: KeyedLimit::new(2) };
        let mut call = |node: u128| {
            let id = NodeId::from_random(node).to_string();
            let certificate = Certificate { role: Role::Agent, id, valid_until: SystemTime::now() };
            let mut request = http::Request::new(Body::new("a part".to_owned()));
            request.extensions_mut().insert(Peer {
                address: None,
                local_address: None,
                certificate: Some(Ok(certificate)),
            });
            service.call(request).now_or_never().unwrap().unwrap()
        };
        let is_refused = |response: &http::Response<Body>| Status::from_header_map(response.headers()).is_some();
        let first = call(1);
        let second = call(1);
        assert!(!is_refused(&first) && !is_refused(&second));
        assert!(is_refused(&call(1)) && !is_refused(&call(2)));
        drop(first);
        assert!(!is_refused(&call(1)));
    }
}
