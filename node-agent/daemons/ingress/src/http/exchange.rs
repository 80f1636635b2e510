//! One request from its arrival to the end of its response: routing, the proxy's own replies, and accounting.
//!
//! ```text
//! run ─> route ─┬─> forward (an instance answers) ─┬─> record
//!               └─> answer_locally ────────────────┘
//! ```

use crate::auth::{RenewedCookies, client_certificates};
use crate::body::{Data, Progress, Replay, StreamError};
use crate::filters::Context;
use crate::http::client::{Client, Disposition};
use crate::http::forward::{forward, take_upgrade};
use crate::http::forwarded::{Peer, read_hops};
use crate::http::hold;
use crate::http::plan::Plan;
use crate::http::reply::Reply;
use crate::http::session::{Decision, Session};
use crate::log_failure;
use crate::pacing::InFlight;
use crate::telemetry::record::{Cause, Edge, Record};
use crate::telemetry::stats::Event;
use crate::telemetry::trace_context::SpanContext;
use crate::transport::StallTimer;
use crate::upstream::balancer::Balancer;
use crate::worker::Worker;
use http_codec::{Framing, Headers, ParseError, RequestHead, ResponseHead, Version, name};
use route_tags::{RouteMatch, RouteNode, RouteRequest, Sleeping, Target};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

/// The status recorded for a request whose client leaves before there is a response, as in fabio and nginx.
pub const CLIENT_CLOSED_REQUEST: u16 = 499;
/// A client that leaves sooner has changed its mind. One that leaves later was failed by the instance.
const ABANDONED_AFTER: std::time::Duration = std::time::Duration::from_millis(1500);
/// The largest body that is read and thrown away to keep a connection open. Servers written in Go have the same limit.
pub const DISCARDED_BYTES_MAX: u64 = 256 << 10;
const GRPC_STATUS: &str = "grpc-status";
const GRPC_UNKNOWN: u8 = 2;
const ACME_CHALLENGES: &str = "/.well-known/acme-challenge/";
/// [`Messages`] that have grown beyond this are freed instead of reused.
const REUSED_BYTES_MAX: usize = 4096;

/// The route whose instances get a request, or what becomes of it instead.
type Routed = Result<Arc<RouteNode>, Box<LocalAnswer>>;

/// The heads of a request and its response. A worker reuses their memory, so that a typical request allocates none.
#[derive(Default)]
pub struct Messages {
    pub request: RequestHead,
    pub response: ResponseHead,
    /// The addresses in `X-Forwarded-For`, as the client has stated them.
    pub hops: Vec<IpAddr>,
}

impl Messages {
    /// Prepares for the next request. Returns false if an unusual request has made the buffers too large to keep.
    #[inline]
    pub fn reset(&mut self) -> bool {
        self.request.headers.clear();
        self.response.headers.clear();
        let RequestHead { method, host, target, .. } = &self.request;
        let text_bytes = method.capacity() + host.capacity() + target.capacity();
        let hop_bytes = self.hops.capacity() * size_of::<IpAddr>();
        text_bytes + hop_bytes <= REUSED_BYTES_MAX
    }
}

/// A request in progress, and all that is recorded about it when it ends.
pub struct Exchange<'a> {
    pub worker: &'a Worker,
    pub peer: &'a Peer,
    pub messages: &'a mut Messages,
    /// Whether the client uses TLS, to this proxy or to a trusted load balancer in front of it.
    pub is_secure: bool,
    /// The status that the client was sent; [`CLIENT_CLOSED_REQUEST`] until then.
    pub status: u16,
    pub uploaded: Progress,
    pub downloaded: Progress,
    /// A copy of the body sent so far, for a retry.
    pub replay: Replay,
    /// Whether the client still waits for `100 Continue` before it sends the body.
    pub awaits_continue: bool,
    pub ending: Ending,
    pub span: Option<SpanContext>,
    /// Only the requests of a [`Session`], which are those of the service mesh, have a plan.
    pub plan: Option<Box<Plan>>,
    pub started: Instant,
}

/// How a request has ended, beyond its status.
#[derive(Default)]
pub struct Ending {
    /// Whether the status is the result of an attempt at the last instance that was chosen.
    pub is_from_instance: bool,
    /// Whether that instance is reached through the service mesh.
    pub is_via_mesh: bool,
    pub retries: u8,
    pub grpc_status: Option<u8>,
    pub cause: Option<Cause>,
}

impl<'a> Exchange<'a> {
    #[inline]
    pub fn new(worker: &'a Worker, peer: &'a Peer, messages: &'a mut Messages) -> Self {
        let RequestHead { headers, version, framing, .. } = &messages.request;
        let awaits_continue =
            headers.has_entry(name::EXPECT, "100-continue") && *version != Version::Http10 && !framing.is_empty();
        Self {
            is_secure: peer.is_secure(headers),
            worker,
            peer,
            messages,
            status: CLIENT_CLOSED_REQUEST,
            uploaded: Progress::default(),
            downloaded: Progress::default(),
            replay: Replay::default(),
            awaits_continue,
            ending: Ending::default(),
            span: None,
            plan: None,
            started: Instant::now(),
        }
    }

    /// Answers the request and records it. Returns what becomes of the client's connection.
    pub async fn run(&mut self, client: &mut Client<'_>) -> Disposition {
        let _in_flight = InFlight::begin();
        let routed = match &self.peer.session {
            None => match self.route_by_table() {
                Ok(route) if route.sleeping.is_some() => Box::pin(self.route_when_awake(client, route)).await,
                routed => routed,
            },
            Some(session) if session.router.is_sleeping() => {
                Box::pin(self.route_by_session_when_awake(session, client)).await
            }
            Some(session) => self.route_by_session(session, client),
        };
        self.span = self.worker.begin_span(&self.messages.request.headers);
        // Read `X-Forwarded-For` now, because forwarding rewrites it.
        read_hops(&self.messages.request.headers, &mut self.messages.hops);
        match routed {
            Ok(route) => {
                let (disposition, target) = forward(self, client, &route).await;
                self.record(Some(&route), target);
                disposition
            }
            Err(answer) => Box::pin(self.answer_locally(client, *answer)).await,
        }
    }

    /// Answers and records a request that routing has not sent to any instance.
    async fn answer_locally(&mut self, client: &mut Client<'_>, answer: LocalAnswer) -> Disposition {
        let (mut reply, route) = match answer {
            LocalAnswer::Reply(reply) => (reply, None),
            LocalAnswer::Unwoken { reply, route } => (reply, Some(route)),
            LocalAnswer::ClientClosed => {
                self.record(None, None);
                return Disposition::Close;
            }
            LocalAnswer::NotFound => (self.no_route_reply().because(Cause::NoRoute), None),
            LocalAnswer::Redirect { reply, route, target } => {
                let (mut reply, cookies) = match self.authorize(&route, &target).await {
                    Ok(cookies) => (reply, cookies),
                    Err(denial) => (denial, RenewedCookies::default()),
                };
                self.worker.filters.on_redirect(&target.rules, self.is_secure, &mut reply);
                cookies.add_to(&mut reply.headers);
                (reply, Some(route))
            }
        };
        if route.is_none() {
            self.worker.filters.on_unrouted_reply(self.is_secure, &mut reply);
        }

        self.ending.grpc_status = grpc_status(&reply.headers);
        let disposition = self.reply(client, reply).await;

        // A gRPC call without a route is answered with 200, but is recorded like any other request without a route.
        if self.ending.grpc_status.is_some() {
            self.status = self.worker.options.noroute_status;
        }
        self.record(route.as_deref(), None);
        disposition
    }

    /// Holds a request whose service is scaled to zero, and routes it again once there is an instance.
    async fn route_when_awake(&mut self, client: &mut Client<'_>, route: Arc<RouteNode>) -> Routed {
        let Some(sleeping) = route.sleeping.as_deref() else { return Ok(route) };
        read_hops(&self.messages.request.headers, &mut self.messages.hops);
        let mut reply = match client.unless_closed(self.wake(&route, sleeping)).await {
            Some(Ok(routed)) => return routed,
            Some(Err(reply)) => reply,
            None => return Err(Box::new(LocalAnswer::ClientClosed)),
        };
        self.worker.filters.on_redirect(&sleeping.target.rules, self.is_secure, &mut reply);
        self.worker.filters.on_reply(self.context(&route, &sleeping.target), &mut reply);
        Err(Box::new(LocalAnswer::Unwoken { reply, route }))
    }

    /// Only a client that the route admits may wake its service.
    async fn wake(&self, route: &RouteNode, sleeping: &Sleeping) -> Result<Routed, Reply> {
        let request = &self.messages.request;
        self.check_access(&sleeping.target)?;
        self.worker.filters.before_hold(self.context(route, &sleeping.target))?;
        self.authorize(route, &sleeping.target).await?;
        let awake =
            || Some(self.route_by_table()).filter(|routed| !matches!(routed, Ok(new) if new.sleeping.is_some()));
        hold::until_awake(self.worker, sleeping, hold::request_bytes(request), awake)
            .await
            .map_err(hold::still_starting)
    }

    async fn route_by_session_when_awake(&mut self, session: &Session, client: &mut Client<'_>) -> Routed {
        let bytes = hold::request_bytes(&self.messages.request);
        match client.unless_closed(session.router.until_awake(bytes)).await {
            Some(true) => self.route_by_session(session, client),
            Some(false) => Err(Box::new(LocalAnswer::Reply(hold::still_starting(Cause::WakeTimeout)))),
            None => Err(Box::new(LocalAnswer::ClientClosed)),
        }
    }

    /// Applies a route's access rules to a request that no instance gets yet. So only admitted clients learn the
    /// location of a redirect, or wake a service.
    async fn authorize(&self, route: &RouteNode, target: &Target) -> Result<RenewedCookies, Reply> {
        self.check_access(target)?;
        if target.rules.auth.is_none() {
            return Ok(RenewedCookies::default());
        }
        // An authentication service must see the request as it would if the request were forwarded.
        let mut request = self.messages.request.clone();
        request.headers.remove_hop_by_hop();
        self.peer.add_forwarding_headers(&mut request.headers, &request.host, self.is_secure);
        if let Some(settings) = &self.worker.options.client_certificates {
            client_certificates::set_header(settings, self.peer, &request.host, &mut request.headers);
        }
        // A held request is charged to its rate limit when it is forwarded.
        let context = Context { request: &request, is_retry: route.sleeping.is_some(), ..self.context(route, target) };
        self.worker.filters.on_request(context, &mut request.headers.clone()).await
    }

    /// Applies the target's lists of allowed and denied addresses.
    #[inline]
    pub fn check_access(&self, target: &Target) -> Result<(), Reply> {
        let (nearest, farther) = self.peer.judged_addresses(&self.messages.hops, &self.worker.options);
        let is_allowed = target.rules.allows(nearest, farther.iter().copied());
        if is_allowed { Ok(()) } else { Err(Reply::text(403, "access denied\n").because(Cause::AccessDenied)) }
    }

    /// The request as filters see it.
    pub fn context<'c>(&'c self, route: &'c RouteNode, target: &'c Target) -> Context<'c> {
        let client = self.peer.client_address(&self.messages.hops, &self.worker.options);
        Context { route, target, request: &self.messages.request, client, is_secure: self.is_secure, is_retry: false }
    }

    /// Answers a request whose head could not be read, unless the client has left.
    pub async fn refuse(&mut self, client: &mut Client<'_>, error: &StreamError) {
        // The buffers hold half of this request or all of an earlier one, and neither must reach the access log.
        self.messages.request = RequestHead::default();
        self.messages.hops.clear();
        if let Some(reply) = self.on_client_error(&self.worker.no_route, error) {
            self.reply(client, reply).await;
            self.record(None, None);
        }
    }

    /// Counts and logs a fault of the client, and returns the reply. Returns `None` if the client has merely left.
    pub fn on_client_error(&self, route: &Arc<str>, error: &StreamError) -> Option<Reply> {
        let (status, event) = match error {
            StreamError::Malformed(error @ ParseError::TooLarge) => (error.status(), Event::RequestTooLarge),
            StreamError::Malformed(error) => (error.status(), Event::MalformedRequest),
            StreamError::TooLarge => (413, Event::RequestTooLarge),
            _ if error.is_timeout() => (408, Event::SlowClient),
            _ => return None,
        };
        log_failure!("refused a request from {} with status {status}: {error}", self.peer.address);
        self.worker.stats.count(route, event);
        let reply = match status {
            408 => Reply::text(status, "timed out waiting for the request\n"),
            413 => Reply::text(status, "request body too large\n"),
            _ => Reply::text(status, format!("{error}\n")),
        };
        Some(reply.because(Cause::Event(event)))
    }

    /// Routes a request of the ingress, by the worker's routing table.
    fn route_by_table(&self) -> Routed {
        let RequestHead { host, headers, method, .. } = &self.messages.request;
        let (path, query) = self.messages.request.path_and_query();
        if let Some(reply) = self.reply_for_server(path) {
            return Err(Box::new(LocalAnswer::Reply(reply)));
        }
        if super::forwarded::has_looped(headers) {
            let reply = Reply::text(508, "the route leads back to this ingress; correct its address\n");
            return Err(Box::new(LocalAnswer::Reply(reply)));
        }
        let request = RouteRequest { host, path, query, is_secure: self.is_secure, headers };
        let table = self.worker.table.borrow();
        // A browser sends requests for all names of a certificate over one connection. After this status it opens
        // another, whose server name leads to the host's own instances (RFC 9110, section 15.5.20).
        if self.peer.has_tls && table.is_passthrough_host(host) {
            let reply = Reply::text(421, "this host needs a TLS connection of its own\n").because(Cause::NoRoute);
            return Err(Box::new(LocalAnswer::Reply(reply)));
        }
        match table.find(&request) {
            RouteMatch::Forward(route) => {
                let settings = self.worker.options.client_certificates.as_ref();
                match settings.and_then(|settings| client_certificates::refusal(settings, self.peer, host)) {
                    Some(reply) => Err(Box::new(LocalAnswer::Reply(reply))),
                    None => Ok(route),
                }
            }
            RouteMatch::NotFound => Err(Box::new(LocalAnswer::NotFound)),
            RouteMatch::Redirect { status, location, route, rules } => {
                let reply = Reply::redirect(status, &location, method);
                let address = (Ipv4Addr::UNSPECIFIED, 0).into();
                let target = Target { service: "".into(), address, rules, share: 0.0, local_share: 0.0, sticky_id: 0 };
                Err(Box::new(LocalAnswer::Redirect { reply, route, target }))
            }
        }
    }

    /// Routes a request of the service mesh, by the session's router, and sets the request's plan.
    #[inline(never)]
    fn route_by_session(&mut self, session: &Session, client: &mut Client<'_>) -> Routed {
        let request = &mut self.messages.request;
        if request.method == "CONNECT" {
            return Err(Box::new(LocalAnswer::Reply(connect_not_supported())));
        }
        // A program of the cluster may send as slowly as it could without the mesh.
        if self.peer.is_internal() {
            client.body.timer = StallTimer::default();
        }
        // The request counts as one through the mesh unless an attempt gets a plain connection.
        self.ending.is_via_mesh = true;

        // Remove the hop-by-hop headers before routing, so that the router sees the headers that the instance will.
        // Otherwise a client could satisfy an intention with a header, and name it in `Connection` to have it removed.
        let upgrade = take_upgrade(request);
        match session.router.route(request, self.worker.random.next()) {
            Ok(Decision { route, policy }) => {
                self.plan = Some(Box::new(Plan::new(policy, upgrade)));
                Ok(route)
            }
            Err(rejection) => Err(Box::new(LocalAnswer::Reply(rejection.into()))),
        }
    }

    /// The balancer for this request. A session has its own strategy and its own connection pool.
    #[inline]
    pub fn balancer(&self) -> Balancer<'a> {
        match (&self.peer.session, &self.plan) {
            (Some(session), Some(plan)) => {
                Balancer { strategy: plan.policy.strategy, upstreams: &session.upstreams, ..self.worker.balancer() }
            }
            _ => self.worker.balancer(),
        }
    }

    /// The edge of the service graph under which traffic to this instance is counted.
    #[inline]
    pub fn edge<'e>(&self, route: &'e RouteNode, target: &'e Target) -> Edge<'e>
    where
        'a: 'e,
    {
        let edge = Edge::to(self.peer.metrics_label(&route.name), target, self.peer.address.ip());
        Edge { is_via_mesh: self.ending.is_via_mesh, ..edge }
    }

    /// Answers a request that is addressed to the ingress itself, such as an ACME challenge.
    #[inline]
    fn reply_for_server(&self, path: &str) -> Option<Reply> {
        match (self.messages.request.method.as_str(), path) {
            ("CONNECT", _) => Some(connect_not_supported()),
            ("OPTIONS", "*") => Some(Reply::empty(200)),
            _ => {
                let token = path.strip_prefix(ACME_CHALLENGES)?;
                let key_authorization = self.worker.pages.borrow().acme_challenges.get(token)?.clone();
                Some(Reply::text(200, key_authorization))
            }
        }
    }

    fn no_route_reply(&self) -> Reply {
        let request = &self.messages.request;
        if request.version == Version::Http2 && is_grpc(request) {
            // Answer with gRPC's own NOT_FOUND, because its clients would report the status 404 as UNIMPLEMENTED.
            let headers =
                [("content-type", "application/grpc"), (GRPC_STATUS, "5"), ("grpc-message", "no route found")];
            return Reply { headers: headers.into_iter().collect(), ..Reply::empty(200) };
        }
        let status = self.worker.options.noroute_status;
        match &self.worker.pages.borrow().no_route {
            Some(page) => Reply::html(status, page.clone()),
            None => {
                let mut reply = Reply::text(status, "no route\n");
                self.worker.filters.add_error_page(request, &mut reply);
                reply
            }
        }
    }

    /// Sends a response that the proxy has made itself.
    pub async fn reply(&mut self, client: &mut Client<'_>, reply: Reply) -> Disposition {
        let Reply { status, headers, body, cause } = reply;
        // Nothing below has to wait, so a client that pipelines requests could otherwise keep the thread to itself.
        tokio::task::consume_budget().await;

        // After a malformed or incomplete request, it is unknown where the next one begins.
        let can_find_next_request = !matches!(status, 400 | 408) && (client.body.is_done() || self.can_discard_body());
        let may_keep_alive =
            can_find_next_request && !self.worker.is_shutting_down() && !self.peer.ends_with_response();

        // A response to HEAD announces the length of a body that it does not have.
        let Messages { request, response, .. } = &mut *self.messages;
        let framing = Framing::Length(body.len() as u64);
        *response = ResponseHead { status, headers, framing, ..ResponseHead::default() };
        if !response.has_body(&request.method) {
            response.headers.set(name::CONTENT_LENGTH, body.len().to_string());
            response.framing = Framing::Empty;
        }
        let body = if response.framing.is_empty() { bytes::Bytes::new() } else { body };

        self.status = status;
        self.ending.cause = cause;
        self.downloaded.bytes.set(body.len() as u64);
        let sending = async {
            let mut sink = client.responder.start(request, response, may_keep_alive)?;
            if let Some(data) = sink.try_send(Data::Shared(body), true)? {
                sink.send(data).await?;
            }
            sink.finish(None)?;
            sink.flush().await
        };
        let is_sent = sending.await.is_ok();
        if is_sent && response.keep_alive { Disposition::KeepAlive } else { Disposition::Close }
    }

    /// Whether the client is going to send the rest of the request's body, and that rest is small enough to discard.
    pub fn can_discard_body(&self) -> bool {
        !self.awaits_continue && is_discardable(self.messages.request.framing, &self.uploaded)
    }

    /// Passes the finished request to the metrics, the access log, the spans and the taps.
    fn record(&self, route: Option<&RouteNode>, target: Option<&Target>) {
        // The caller's side of the mesh has recorded this request already.
        if self.peer.inbound_session().is_some() {
            return;
        }
        let worker = self.worker;
        let peer = self.peer.address;
        let Messages { request, hops, .. } = &*self.messages;
        let Ending { is_from_instance, retries, grpc_status, cause, .. } = self.ending;

        // A reply of the proxy's own, such as a denial, is not held against the instance that was chosen.
        let edge = match (route, target) {
            (Some(route), Some(target)) => {
                Edge { instance: is_from_instance.then_some(target.address), ..self.edge(route, target) }
            }
            _ => {
                let edge = worker.own_edge(route, peer.ip());
                Edge { route: self.peer.metrics_label(edge.route), ..edge }
            }
        };
        let took = self.started.elapsed();
        let has_waited = is_from_instance && !self.uploaded.is_reading.get() && took >= ABANDONED_AFTER;
        let cause = match cause {
            None if self.status == CLIENT_CLOSED_REQUEST && has_waited => Some(Cause::Abandoned),
            None if self.status == CLIENT_CLOSED_REQUEST => Some(Cause::ClientClosed),
            cause => cause,
        };
        worker.record(&Record {
            peer,
            client: self.peer.client_address(hops, &worker.options),
            is_secure: self.is_secure,
            request: Some(request),
            host: &request.host,
            edge,
            target,
            status: self.status,
            grpc_status,
            cause,
            retries,
            request_bytes: self.uploaded.bytes.get(),
            response_bytes: self.downloaded.bytes.get(),
            took,
            span: self.span.as_ref(),
        });
    }
}

/// How the proxy answers a request that routing does not send to an instance.
enum LocalAnswer {
    /// The route's service is scaled to zero, and the request was refused or has waited in vain.
    Unwoken {
        reply: Reply,
        route: Arc<RouteNode>,
    },
    /// The client has left while its request waited.
    ClientClosed,
    Reply(Reply),
    NotFound,
    /// `target` has no address. It only carries the redirect's rules to the filters.
    Redirect {
        reply: Reply,
        route: Arc<RouteNode>,
        target: Target,
    },
}

fn connect_not_supported() -> Reply {
    Reply::text(405, "CONNECT is not supported\n")
}

#[inline]
pub fn is_grpc(request: &RequestHead) -> bool {
    request.headers.get(name::CONTENT_TYPE).is_some_and(|kind| kind.starts_with(b"application/grpc"))
}

/// The status in the trailers of a gRPC call, or in a head that has no body.
pub fn grpc_status(headers: &Headers) -> Option<u8> {
    let code = str::from_utf8(headers.get(GRPC_STATUS)?).ok().and_then(|code| code.parse().ok());
    Some(code.unwrap_or(GRPC_UNKNOWN))
}

/// Whether the unread rest of a request's body is known to be small enough to read and throw away.
pub fn is_discardable(framing: Framing, uploaded: &Progress) -> bool {
    matches!(framing, Framing::Length(length) if length.saturating_sub(uploaded.bytes.get()) <= DISCARDED_BYTES_MAX)
}
