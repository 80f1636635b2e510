//! One request from its arrival to the end of its response: routing, the ingress's own replies, and accounting.

use crate::body::{Data, Progress, StreamError};
use crate::filters::Context;
use crate::http::client::{Client, Disposition};
use crate::http::forward::{forward, take_upgrade};
use crate::http::forwarded::{Peer, read_hops};
use crate::http::plan::Plan;
use crate::http::reply::Reply;
use crate::http::session::{Decision, Session};
use crate::telemetry::record::{Cause, Edge, Record};
use crate::telemetry::stats::Event;
use crate::telemetry::trace_context::SpanContext;
use crate::transport::StallTimer;
use crate::upstream::balancer::Balancer;
use crate::worker::Worker;
use http_codec::{Framing, Headers, ParseError, RequestHead, ResponseHead, Version, name};
use route_tags::{RouteMatch, RouteNode, RouteRequest, Target};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

/// Counted for requests whose client leaves before there is an answer, as by fabio and nginx.
pub const CLIENT_CLOSED_REQUEST: u16 = 499;
/// The largest body that is read and thrown away to keep a connection open, as by servers written in Go.
pub const DISCARDED_BYTES_MAX: u64 = 256 << 10;
const GRPC_STATUS: &str = "grpc-status";
const GRPC_UNKNOWN: u8 = 2;
const ACME_CHALLENGES: &str = "/.well-known/acme-challenge/";

/// The memory that a request needs. A worker uses it for one request after another.
#[derive(Default)]
pub struct Messages {
    pub request: RequestHead,
    pub response: ResponseHead,
    /// The addresses in `X-Forwarded-For`, as the client has stated them.
    pub hops: Vec<IpAddr>,
}

impl Messages {
    /// Prepares for the next request. Returns false if an unusual one has made it too large to keep.
    #[inline]
    pub fn reset(&mut self) -> bool {
        self.request.headers.clear();
        self.response.headers.clear();
        let RequestHead { method, host, target, .. } = &self.request;
        method.capacity() + host.capacity() + target.capacity() + self.hops.capacity() * size_of::<IpAddr>() <= 4096
    }
}

pub struct Exchange<'a> {
    pub worker: &'a Worker,
    pub peer: &'a Peer,
    pub messages: &'a mut Messages,
    pub is_secure: bool,
    /// What the client was told.
    pub status: u16,
    pub uploaded: Progress,
    pub downloaded: Progress,
    /// The client waits for `100 Continue` before it sends the body.
    pub awaits_continue: bool,
    pub ending: Ending,
    pub span: Option<SpanContext>,
    /// Only for the requests of a [`Session`].
    pub plan: Option<Box<Plan>>,
    pub started: Instant,
}

/// How a request has ended, beyond its status.
#[derive(Default)]
pub struct Ending {
    /// Whether the status is the result of an attempt at the last instance that was chosen.
    pub is_by_instance: bool,
    /// Whether that instance is reached through the service mesh.
    pub is_steered: bool,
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
            awaits_continue,
            ending: Ending::default(),
            span: None,
            plan: None,
            started: Instant::now(),
        }
    }

    /// Answers the request.
    pub async fn run(&mut self, client: &mut Client<'_>) -> Disposition {
        let routing = match &self.peer.session {
            None => self.route(),
            Some(session) => self.route_in(session, client),
        };
        self.span = self.worker.begin_span(&self.messages.request.headers);
        read_hops(&self.messages.request.headers, &mut self.messages.hops);
        match routing {
            Ok(route) => {
                let (disposition, target) = forward(self, client, &route).await;
                self.finish(Some(&route), target);
                disposition
            }
            Err(local) => Box::pin(self.answer_locally(client, *local)).await,
        }
    }

    async fn answer_locally(&mut self, client: &mut Client<'_>, local: Local) -> Disposition {
        let (mut reply, route) = match local {
            Local::Reply(reply) => (reply, None),
            Local::NotFound => (self.no_route().because(Cause::NoRoute), None),
            Local::Redirect { reply, route, target } => {
                let mut reply = self.authorize_redirect(&route, &target).await.err().unwrap_or(reply);
                self.worker.filters.on_redirect(&target.rules, self.is_secure, &mut reply);
                (reply, Some(route))
            }
        };
        if route.is_none() {
            self.worker.filters.on_unrouted_reply(self.is_secure, &mut reply);
        }
        self.ending.grpc_status = grpc_status(&reply.headers);
        let disposition = self.reply(client, reply).await;
        if self.ending.grpc_status.is_some() {
            self.status = self.worker.options.noroute_status;
        }
        self.finish(route.as_deref(), None);
        disposition
    }

    async fn authorize_redirect(&self, route: &RouteNode, target: &Target) -> Result<(), Reply> {
        self.check_access(target)?;
        if target.rules.auth.is_none() {
            return Ok(());
        }
        let mut request = self.messages.request.clone();
        request.headers.remove_hop_by_hop();
        self.peer.add_forwarding_headers(&mut request.headers, &request.host, self.is_secure);
        let context = Context { request: &request, ..self.context(route, target) };
        self.worker.filters.on_request(context, &mut request.headers.clone()).await
    }

    /// Applies the target's restrictions by address.
    #[inline]
    pub fn check_access(&self, target: &Target) -> Result<(), Reply> {
        let is_allowed = target.rules.allows(self.peer.address.ip(), self.messages.hops.iter().copied());
        if is_allowed { Ok(()) } else { Err(Reply::text(403, "access denied\n").because(Cause::AccessDenied)) }
    }

    /// The request as filters see it.
    pub fn context<'c>(&'c self, route: &'c RouteNode, target: &'c Target) -> Context<'c> {
        let client = self.peer.client(&self.messages.hops, &self.worker.options);
        Context { route, target, request: &self.messages.request, client, is_secure: self.is_secure, is_retry: false }
    }

    /// Answers a request whose head could not be read.
    pub async fn refuse(&mut self, client: &mut Client<'_>, error: &StreamError) {
        self.messages.request = RequestHead::default();
        self.messages.hops.clear();
        if let Some(reply) = self.client_error(&self.worker.no_route, error) {
            self.reply(client, reply).await;
            self.finish(None, None);
        }
    }

    /// Counts a fault of the client. Returns the reply, unless it has left.
    pub fn client_error(&self, route: &Arc<str>, error: &StreamError) -> Option<Reply> {
        let (status, event) = match error {
            StreamError::Malformed(error @ ParseError::TooLarge) => (error.status(), Event::RequestTooLarge),
            StreamError::Malformed(error) => (error.status(), Event::MalformedRequest),
            StreamError::TooLarge => (413, Event::RequestTooLarge),
            _ if error.is_timeout() => (408, Event::SlowClient),
            _ => return None,
        };
        self.worker.stats.count(route, event);
        let reply = match status {
            408 => Reply::text(status, "timed out waiting for the request\n"),
            413 => Reply::text(status, "request body too large\n"),
            _ => Reply::text(status, format!("{error}\n")),
        };
        Some(reply.because(Cause::Event(event)))
    }

    fn route(&self) -> Result<Arc<RouteNode>, Box<Local>> {
        let RequestHead { host, headers, method, .. } = &self.messages.request;
        let (path, query) = self.messages.request.path_and_query();
        if let Some(reply) = self.reply_for_server(path) {
            return Err(Box::new(Local::Reply(reply)));
        }
        match self.worker.table.borrow().find(&RouteRequest { host, path, query, is_secure: self.is_secure, headers }) {
            RouteMatch::Forward(route) => Ok(route),
            RouteMatch::NotFound => Err(Box::new(Local::NotFound)),
            RouteMatch::Redirect { status, location, route, rules } => {
                let target = Target {
                    service: "".into(),
                    address: (Ipv4Addr::UNSPECIFIED, 0).into(),
                    rules,
                    share: 0.0,
                    sticky_id: 0,
                };
                Err(Box::new(Local::Redirect { reply: Reply::redirect(status, &location, method), route, target }))
            }
        }
    }

    /// The router sees the headers as the instance will, so `Connection` cannot remove one that has decided.
    #[inline(never)]
    fn route_in(&mut self, session: &Session, client: &mut Client<'_>) -> Result<Arc<RouteNode>, Box<Local>> {
        let request = &mut self.messages.request;
        if request.method == "CONNECT" {
            return Err(Box::new(Local::Reply(no_connect())));
        }
        if self.peer.is_internal() {
            client.body.timer = StallTimer::default();
        }
        // Until a plain connection carries it.
        self.ending.is_steered = true;
        let upgrade = take_upgrade(request);
        let routed = session.router.route(request, self.worker.random.next());
        let Decision { route, policy } = routed.map_err(|refusal| Box::new(Local::Reply(refusal.into())))?;
        self.plan = Some(Box::new(Plan::new(policy, request, upgrade, &route)));
        Ok(route)
    }

    /// Chooses among the instances, and holds the connections to them.
    #[inline]
    pub fn balancer(&self) -> Balancer<'a> {
        match (&self.peer.session, &self.plan) {
            (Some(session), Some(plan)) => {
                Balancer { strategy: plan.policy.strategy, upstreams: &session.upstreams, ..self.worker.balancer() }
            }
            _ => self.worker.balancer(),
        }
    }

    /// The edge to an instance.
    #[inline]
    pub fn edge<'e>(&self, route: &'e RouteNode, target: &'e Target) -> Edge<'e>
    where
        'a: 'e,
    {
        let edge = Edge::to(self.peer.label(&route.name), target, self.peer.address.ip());
        Edge { is_steered: self.ending.is_steered, ..edge }
    }

    /// Answers what is addressed to the ingress itself.
    #[inline]
    fn reply_for_server(&self, path: &str) -> Option<Reply> {
        match (self.messages.request.method.as_str(), path) {
            ("CONNECT", _) => Some(no_connect()),
            ("OPTIONS", "*") => Some(Reply::empty(200)),
            _ => {
                let token = path.strip_prefix(ACME_CHALLENGES)?;
                Some(Reply::text(200, self.worker.pages.borrow().acme_challenges.get(token)?.clone()))
            }
        }
    }

    fn no_route(&self) -> Reply {
        let request = &self.messages.request;
        if request.version == Version::Http2 && is_grpc(request) {
            // NOT_FOUND. gRPC clients would report the status 404 as UNIMPLEMENTED.
            let headers =
                [("content-type", "application/grpc"), (GRPC_STATUS, "5"), ("grpc-message", "no route found")];
            return Reply { headers: headers.into_iter().collect(), ..Reply::empty(200) };
        }
        let status = self.worker.options.noroute_status;
        match &self.worker.pages.borrow().no_route {
            Some(page) => Reply::html(status, page.clone()),
            None => Reply::text(status, "no route\n"),
        }
    }

    /// Sends a response of the ingress.
    pub async fn reply(&mut self, client: &mut Client<'_>, reply: Reply) -> Disposition {
        let Reply { status, headers, body, cause } = reply;
        // Nothing here has to wait, so a client that pipelines requests could otherwise keep the thread to itself.
        tokio::task::consume_budget().await;
        let may_keep = !matches!(status, 400 | 408) && (client.body.is_done() || self.can_discard_body());
        let may_keep = may_keep && !self.worker.is_shutting_down() && !self.peer.is_obsolete();
        let Messages { request, response, .. } = &mut *self.messages;
        *response =
            ResponseHead { status, headers, framing: Framing::Length(body.len() as u64), ..ResponseHead::default() };
        if !response.has_body(&request.method) {
            response.headers.set(name::CONTENT_LENGTH, body.len().to_string());
            response.framing = Framing::Empty;
        }
        let body = if response.framing.is_empty() { bytes::Bytes::new() } else { body };
        (self.status, self.ending.cause) = (status, cause);
        self.downloaded.bytes.set(body.len() as u64);
        let sent = async {
            let mut sink = client.responder.start(request, response, may_keep)?;
            if let Some(data) = sink.try_send(Data::Shared(body), true)? {
                sink.send(data).await?;
            }
            sink.finish(None)?;
            sink.flush().await
        };
        if sent.await.is_ok() && response.keep_alive { Disposition::KeepAlive } else { Disposition::Close }
    }

    /// Whether the rest of the request's body will arrive, and is small enough to be read for nothing.
    pub fn can_discard_body(&self) -> bool {
        !self.awaits_continue && is_discardable(self.messages.request.framing, &self.uploaded)
    }

    fn finish(&self, route: Option<&RouteNode>, target: Option<&Target>) {
        if self.peer.mirror().is_some() {
            return;
        }
        let (worker, peer, Messages { request, hops, .. }) = (self.worker, self.peer.address, &*self.messages);
        let Ending { is_by_instance, retries, grpc_status, cause, .. } = self.ending;
        let edge = match route.zip(target) {
            Some((route, target)) => {
                Edge { instance: is_by_instance.then_some(target.address), ..self.edge(route, target) }
            }
            None => {
                let edge = worker.own_edge(route, peer.ip());
                Edge { route: self.peer.label(edge.route), ..edge }
            }
        };
        worker.record(&Record {
            peer,
            client: self.peer.client(hops, &worker.options),
            is_secure: self.is_secure,
            request: Some(request),
            host: &request.host,
            edge,
            target,
            status: self.status,
            grpc_status,
            cause: cause.or((self.status == CLIENT_CLOSED_REQUEST).then_some(Cause::ClientClosed)),
            retries,
            request_bytes: self.uploaded.bytes.get(),
            response_bytes: self.downloaded.bytes.get(),
            took: self.started.elapsed(),
            span: self.span.as_ref(),
        });
    }
}

/// A request that no instance gets.
enum Local {
    Reply(Reply),
    NotFound,
    /// `target` has the redirect's rules, and no address.
    Redirect {
        reply: Reply,
        route: Arc<RouteNode>,
        target: Target,
    },
}

fn no_connect() -> Reply {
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

pub fn is_discardable(framing: Framing, uploaded: &Progress) -> bool {
    matches!(framing, Framing::Length(length) if length.saturating_sub(uploaded.bytes.get()) <= DISCARDED_BYTES_MAX)
}
