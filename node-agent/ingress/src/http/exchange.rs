//! One request from its arrival to the end of its response: routing, the ingress's own replies, and accounting.

use crate::body::{Data, Progress, StreamError};
use crate::filters::Context;
use crate::http::client::{Client, Disposition};
use crate::http::forward::forward;
use crate::http::forwarded::{Peer, read_hops};
use crate::http::reply::Reply;
use crate::telemetry::access_log::Record;
use crate::telemetry::stats::Event;
use crate::worker::Worker;
use http_codec::{Framing, ParseError, RequestHead, ResponseHead, Version, name};
use route_tags::{RouteMatch, RouteNode, RouteRequest, Target};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

/// Counted for requests whose client leaves before there is an answer, as by fabio and nginx.
pub const CLIENT_CLOSED_REQUEST: u16 = 499;
/// The largest body that is read and thrown away to keep a connection open, as by servers written in Go.
pub const DISCARDED_BYTES_MAX: u64 = 256 << 10;
const GRPC_STATUS: &str = "grpc-status";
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
    started: Instant,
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
            started: Instant::now(),
        }
    }

    /// Answers the request.
    pub async fn run(&mut self, client: &mut Client<'_>) -> Disposition {
        let routing = self.route();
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
            Local::NotFound => (self.no_route(), None),
            Local::Redirect { reply, route, target } => {
                let mut reply = self.authorize_redirect(&route, &target).await.err().unwrap_or(reply);
                self.worker.filters.on_redirect(&target.rules, self.is_secure, &mut reply);
                (reply, Some(route))
            }
        };
        if route.is_none() {
            self.worker.filters.on_unrouted_reply(self.is_secure, &mut reply);
        }
        let is_grpc_error = reply.headers.contains(GRPC_STATUS);
        let disposition = self.reply(client, reply).await;
        if is_grpc_error {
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
        if is_allowed { Ok(()) } else { Err(Reply::text(403, "access denied\n")) }
    }

    /// The request as filters see it.
    pub fn context<'c>(&'c self, route: &'c RouteNode, target: &'c Target) -> Context<'c> {
        let client = self.peer.client(&self.messages.hops, &self.worker.options);
        Context { route, target, request: &self.messages.request, client, is_secure: self.is_secure, is_retry: false }
    }

    /// Answers a request whose head could not be read.
    pub async fn refuse(&mut self, client: &mut Client<'_>, error: &StreamError) {
        self.messages.request = RequestHead::default();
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
        Some(match status {
            408 => Reply::text(status, "timed out waiting for the request\n"),
            413 => Reply::text(status, "request body too large\n"),
            _ => Reply::text(status, format!("{error}\n")),
        })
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

    /// Answers what is addressed to the ingress itself.
    #[inline]
    fn reply_for_server(&self, path: &str) -> Option<Reply> {
        match (self.messages.request.method.as_str(), path) {
            ("CONNECT", _) => Some(Reply::text(405, "CONNECT is not supported\n")),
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
    pub async fn reply(&mut self, client: &mut Client<'_>, Reply { status, headers, body }: Reply) -> Disposition {
        // Nothing here has to wait, so a client that pipelines requests could otherwise keep the thread to itself.
        tokio::task::consume_budget().await;
        let may_keep = !matches!(status, 400 | 408) && (client.body.is_done() || self.can_discard_body());
        let may_keep = may_keep && !self.worker.is_shutting_down();
        let Messages { request, response, .. } = &mut *self.messages;
        *response =
            ResponseHead { status, headers, framing: Framing::Length(body.len() as u64), ..ResponseHead::default() };
        if !response.has_body(&request.method) {
            response.headers.set(name::CONTENT_LENGTH, body.len().to_string());
            response.framing = Framing::Empty;
        }
        let body = if response.framing.is_empty() { bytes::Bytes::new() } else { body };
        self.status = status;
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
        let (worker, status, took) = (self.worker, self.status, self.started.elapsed());
        let route = route.map_or(&worker.no_route, |route| &route.name);
        worker.stats.record(route, status, took);
        if let Some(log) = &worker.log {
            let request = &self.messages.request;
            log.write(&Record {
                peer: self.peer.address,
                is_secure: self.is_secure,
                request: Some(request),
                host: &request.host,
                route,
                target,
                status,
                body_bytes: self.downloaded.bytes.get(),
                took,
            });
        }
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

#[inline]
pub fn is_grpc(request: &RequestHead) -> bool {
    request.headers.get(name::CONTENT_TYPE).is_some_and(|kind| kind.starts_with(b"application/grpc"))
}

pub fn is_discardable(framing: Framing, uploaded: &Progress) -> bool {
    matches!(framing, Framing::Length(length) if length.saturating_sub(uploaded.bytes.get()) <= DISCARDED_BYTES_MAX)
}
