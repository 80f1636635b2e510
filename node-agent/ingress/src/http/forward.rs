//! Forwards a request to an instance of its route and, if that fails, to another one.
//!
//! A request is sent to another instance only if nothing of it has been sent yet, or if it may be repeated (an
//! idempotent method without a body, RFC 9110 section 9.2.2) and no response has arrived. All other failures are
//! reported to the client.

use crate::body::StreamError;
use crate::filters::Context;
use crate::http::client::{Client, Disposition};
use crate::http::exchange::Exchange;
use crate::http::reply::Reply;
use crate::http::transfer::{Attempt, Failure, transfer};
use crate::telemetry::stats::Event;
use crate::upstream::Link;
use http_codec::{Framing, Headers, Version, name};
use route_tags::{RouteNode, Target};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The state of a request across its attempts.
struct Forwarding<'r> {
    route: &'r RouteNode,
    /// The instance of the latest attempt.
    target: Option<&'r Target>,
    tried: Vec<SocketAddr>,
    /// The protocol that the client asks to switch to.
    upgrade: Option<Vec<u8>>,
    /// The headers for `target`, if they differ from the request's.
    headers: Option<Box<Headers>>,
    can_repeat: bool,
}

/// Why no instance has answered: the reply, or `None` if the client has left.
type Refusal = Option<Box<Reply>>;

fn refusal(status: u16, text: &'static str) -> Refusal {
    Some(Box::new(Reply::text(status, text)))
}

/// Answers the request. Also returns the last instance that was chosen.
pub async fn forward<'r>(
    exchange: &mut Exchange<'_>,
    client: &mut Client<'_>,
    route: &'r RouteNode,
) -> (Disposition, Option<&'r Target>) {
    let mut forwarding = Forwarding::new(exchange, route);
    let disposition = match forwarding.run(exchange, client).await {
        Ok(disposition) => disposition,
        Err(None) => Disposition::Close,
        Err(Some(mut reply)) => {
            let filters = &exchange.worker.filters;
            match forwarding.target.filter(|target| filters.apply_to(target)) {
                Some(target) => filters.on_reply(exchange.context(route, target), &mut reply),
                None => filters.on_unrouted_reply(exchange.is_secure, &mut reply),
            }
            Box::pin(exchange.reply(client, *reply)).await
        }
    };
    (disposition, forwarding.target)
}

impl<'r> Forwarding<'r> {
    /// Turns the client's request into one from this proxy. Clients cannot use `Connection` to remove the headers that
    /// identify them, because those are added afterwards.
    fn new(exchange: &mut Exchange<'_>, route: &'r RouteNode) -> Self {
        let request = &mut exchange.messages.request;
        let upgrade = upgrade(&request.headers).filter(|_| request.version == Version::Http11).map(<[u8]>::to_vec);
        request.headers.remove_hop_by_hop();
        // This proxy answers `Expect: 100-continue` itself.
        request.headers.remove(name::EXPECT);
        exchange.peer.add_forwarding_headers(&mut request.headers, &request.host, exchange.is_secure);
        exchange.worker.add_request_id(&mut request.headers);
        let can_repeat = request.framing.is_empty() && request.is_idempotent() && upgrade.is_none();
        Self { route, target: None, tried: Vec::new(), upgrade, headers: None, can_repeat }
    }

    async fn run(&mut self, exchange: &mut Exchange<'_>, client: &mut Client<'_>) -> Result<Disposition, Refusal> {
        let (worker, route) = (exchange.worker, self.route);
        client.body.limit = worker.options.body_bytes_max.unwrap_or(u64::MAX);
        if matches!(exchange.messages.request.framing, Framing::Length(length) if length > client.body.limit) {
            return Err(exchange.client_error(&route.name, &StreamError::TooLarge).map(Box::new));
        }
        loop {
            let preferred = worker.filters.sticky_target(route, &exchange.messages.request);
            let target = worker.balancer().choose(route, preferred, &self.tried);
            let target = target.ok_or_else(|| refusal(503, "no healthy instance for this route\n"))?;
            let has_filters = worker.filters.apply_to(target);
            if self.target.replace(target).is_none_or(|previous| !Arc::ptr_eq(&previous.rules, &target.rules)) {
                self.headers = None;
                exchange.check_access(target).map_err(|reply| Some(Box::new(reply)))?;
                if has_filters || !target.rules.strip.is_empty() || self.upgrade.is_some() {
                    self.headers = Some(Box::pin(self.headers_for(exchange, client, target)).await?);
                }
            }
            let timeout = has_filters.then(|| worker.filters.response_timeout(target)).flatten();
            let timeout = timeout.or(worker.options.response_within);
            let link = match worker.upstreams.reuse(target, self.can_repeat) {
                Some(link) => Ok(link),
                None => Box::pin(connect(exchange, client, target, timeout)).await,
            };
            let attempt = Attempt {
                route,
                target,
                headers: self.headers.as_deref(),
                may_upgrade: self.upgrade.is_some(),
                has_filters,
                timeout,
            };
            let failure = match link {
                Ok(link) => match transfer(exchange, client, &attempt, link).await {
                    Ok(disposition) => return Ok(disposition),
                    Err(failure) => failure,
                },
                Err(failure) => failure,
            };
            self.on_failure(exchange, target, failure)?;
        }
    }

    /// Applies the target's filters to a copy of the request's headers.
    async fn headers_for(
        &self,
        exchange: &Exchange<'_>,
        client: &mut Client<'_>,
        target: &Target,
    ) -> Result<Box<Headers>, Refusal> {
        let (request, rules, filters) = (&exchange.messages.request, &target.rules, &exchange.worker.filters);
        let mut headers = Box::new(request.headers.clone());
        if !rules.strip.is_empty() {
            headers.set(name::X_FORWARDED_PREFIX, &rules.strip);
        }
        if filters.apply_to(target) {
            let context = Context { is_retry: !self.tried.is_empty(), ..exchange.context(self.route, target) };
            let filtered = filters.on_request(context, &mut headers);
            client.unless_closed(filtered).await.ok_or(None)?.map_err(|reply| Some(Box::new(reply)))?;
        }
        if let Some(protocol) = &self.upgrade {
            headers.set(name::CONNECTION, "upgrade");
            headers.set(name::UPGRADE, protocol);
        }
        Ok(headers)
    }

    /// Succeeds if another attempt is to be made.
    #[cold]
    fn on_failure(&mut self, exchange: &Exchange<'_>, target: &Target, failure: Failure) -> Result<(), Refusal> {
        let (worker, route) = (exchange.worker, self.route);
        let has_filters = worker.filters.apply_to(target);
        let bad_gateway = (502, "failed to get a response from the instance\n");
        let (event, (status, text), may_retry) = match &failure {
            Failure::Client(error) => return Err(exchange.client_error(&route.name, error).map(Box::new)),
            Failure::Unsent => (Event::ConnectFailed, bad_gateway, true),
            Failure::Instance(StreamError::Malformed(_)) => (Event::MalformedResponse, bad_gateway, self.can_repeat),
            Failure::Instance(_) => (Event::NoResponse, bad_gateway, self.can_repeat),
            Failure::Timeout => (Event::NoResponse, (504, "timed out waiting for the instance\n"), false),
        };
        worker.stats.count(&route.name, event);
        if has_filters {
            worker.filters.on_result(route, target, status);
        }
        self.tried.push(target.address);
        let attempts_max = has_filters.then(|| worker.filters.attempts_max(target)).flatten();
        let was_reached = !matches!(failure, Failure::Unsent);
        let retries = may_retry
            && worker.balancer().can_retry(route, &self.tried, attempts_max, was_reached)
            && (!has_filters || worker.filters.may_retry(route, target, self.tried.len()));
        if !retries {
            return Err(refusal(status, text));
        }
        worker.stats.count(&route.name, Event::Retried);
        Ok(())
    }
}

/// The protocol that the client asks to upgrade to. HTTP/2 is excluded, because clients can use it from the start.
#[inline]
fn upgrade(headers: &Headers) -> Option<&[u8]> {
    let protocol = headers.get(name::UPGRADE)?;
    let is_requested = headers.has_entry(name::CONNECTION, "upgrade") || protocol.eq_ignore_ascii_case(b"websocket");
    (is_requested && !headers.has_entry(name::UPGRADE, "h2c")).then_some(protocol)
}

async fn connect(
    exchange: &Exchange<'_>,
    client: &mut Client<'_>,
    target: &Target,
    timeout: Option<Duration>,
) -> Result<Link, Failure> {
    let connected = async {
        let connected = exchange.worker.upstreams.connect(target);
        match timeout {
            Some(timeout) => tokio::time::timeout(timeout, connected).await.map_err(|_| Failure::Timeout)?,
            None => connected.await,
        }
        .map_err(|_| Failure::Unsent)
    };
    client.unless_closed(connected).await.unwrap_or(Err(Failure::Client(StreamError::Closed)))
}
