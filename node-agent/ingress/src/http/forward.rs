//! Forwards a request to an instance of its route and, if that fails, to another one.
//!
//! A request is sent to another instance only if nothing of it has been sent yet, or if it may be repeated (an
//! idempotent method without a body, RFC 9110 section 9.2.2) and no response has arrived. All other failures are
//! reported to the client, unless the request's [`Plan`](crate::http::plan::Plan) says otherwise.

use crate::body::StreamError;
use crate::filters::Context;
use crate::http::client::{Client, Disposition};
use crate::http::exchange::Exchange;
use crate::http::reply::Reply;
use crate::http::transfer::{Attempt, Failure, transfer};
use crate::telemetry::record::Cause;
use crate::telemetry::stats::Event;
use crate::telemetry::traffic::Slot;
use crate::upstream::Link;
use h2::Reason;
use http_codec::{Framing, Headers, RequestHead, Version, name};
use route_tags::{RouteNode, Target};
use std::io::ErrorKind;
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

fn refusal(status: u16, text: &'static str, cause: Cause) -> Refusal {
    Some(Box::new(Reply::text(status, text).because(cause)))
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
        Err(Some(reply)) if reply.status == 502 && exchange.peer.mirror().is_some() => {
            let is_unsent = matches!(reply.cause, Some(Cause::Connect(_)));
            client.responder.abort(if is_unsent { Reason::REFUSED_STREAM } else { Reason::INTERNAL_ERROR });
            Disposition::Close
        }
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
        let upgrade = match &mut exchange.plan {
            None => take_upgrade(request),
            Some(plan) => plan.upgrade.take(),
        };
        if !exchange.peer.is_internal() {
            exchange.peer.add_forwarding_headers(&mut request.headers, &request.host, exchange.is_secure);
        }
        exchange.worker.add_request_id(&mut request.headers);
        if let Some(span) = &exchange.span {
            span.inject(&mut request.headers);
        }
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
            let preferred = match &exchange.plan {
                None => route.sticky_target(&exchange.messages.request.headers),
                Some(plan) => plan.policy.preferred.and_then(|index| route.targets.get(index)),
            };
            let balancer = exchange.balancer();
            let target = balancer.choose(route, preferred, &self.tried);
            let target =
                target.ok_or_else(|| refusal(503, "no healthy instance for this route\n", Cause::NoInstance))?;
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
            exchange.ending.is_by_instance = true;
            let link = match balancer.upstreams.reuse(target, self.can_repeat) {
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
                earlier: self.tried.len(),
            };
            let failure = match link {
                Ok(link) => match transfer(exchange, client, &attempt, link).await {
                    Ok(disposition) => return Ok(disposition),
                    Err(failure) => failure,
                },
                Err(failure) => failure,
            };
            if let Some(pause) = self.on_failure(exchange, target, failure)? {
                Box::pin(client.unless_closed(tokio::time::sleep(pause))).await.ok_or(None)?;
            }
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

    /// Succeeds if another attempt is to be made, with the time to wait before it.
    #[cold]
    fn on_failure(
        &mut self,
        exchange: &mut Exchange<'_>,
        target: &Target,
        failure: Failure,
    ) -> Result<Option<Duration>, Refusal> {
        let (worker, route) = (exchange.worker, self.route);
        let bad_gateway = (502, "failed to get a response from the instance\n");
        let (event, (status, text)) = match &failure {
            Failure::Client(error) => return Err(exchange.client_error(&route.name, error).map(Box::new)),
            Failure::Unsent(ErrorKind::PermissionDenied) if exchange.plan.is_some() => {
                exchange.ending.is_by_instance = false;
                return Err(refusal(403, "denied by intentions\n", Cause::AccessDenied));
            }
            Failure::Unsent(_) => (Some(Event::ConnectFailed), bad_gateway),
            Failure::Instance(StreamError::Malformed(_)) => (Some(Event::MalformedResponse), bad_gateway),
            Failure::Instance(_) => (Some(Event::NoResponse), bad_gateway),
            Failure::Timeout => (Some(Event::NoResponse), (504, "timed out waiting for the instance\n")),
            Failure::Retriable(status) => (None, (*status, "")),
        };
        event.into_iter().for_each(|event| worker.stats.count(&route.name, event));
        if worker.filters.apply_to(target) {
            worker.filters.on_result(route, target, status);
        }
        self.tried.push(target.address);
        if !self.may_retry(exchange, target, &failure) {
            let cause = match failure {
                Failure::Unsent(kind) => Cause::Connect(kind),
                Failure::Instance(error) if error.is_unprocessed() && exchange.plan.is_some() => {
                    Cause::Connect(ErrorKind::ConnectionAborted)
                }
                Failure::Timeout => Cause::ResponseTimeout,
                _ => Cause::Event(event.unwrap_or(Event::NoResponse)),
            };
            return Err(refusal(status, text, cause));
        }
        worker.stats.count(&route.name, Event::Retried);
        // Not as a request, so that their number and their statuses remain those that clients have seen.
        worker.stats.update_edge(exchange.edge(route, target), Slot::add_failed_connection);
        (exchange.ending.is_by_instance, exchange.ending.is_steered) = (false, exchange.plan.is_some());
        exchange.ending.retries += 1;
        Ok(exchange.plan.as_ref().and_then(|plan| plan.backoff(self.tried.len(), worker.random.next())))
    }

    /// Whether the failure of the last of `self.tried` gets another attempt. If so, that is taken from the budget.
    fn may_retry(&self, exchange: &Exchange<'_>, target: &Target, failure: &Failure) -> bool {
        let (filters, route) = (&exchange.worker.filters, self.route);
        let can_retry =
            |attempts_max, may_return| exchange.balancer().can_retry(route, &self.tried, attempts_max, may_return);
        let is_in_budget = || filters.may_retry(route, target);
        match (failure, exchange.plan.as_deref()) {
            // The response has been dropped already, with the budget's consent.
            (Failure::Retriable(_), _) => true,
            (Failure::Timeout | Failure::Client(_), _) => false,
            (_, Some(_)) if exchange.peer.mirror().is_some() => false,
            (Failure::Unsent(_), None) => can_retry(filters.attempts_max(target), false) && is_in_budget(),
            (Failure::Instance(_), None) => {
                self.can_repeat && can_retry(filters.attempts_max(target), true) && is_in_budget()
            }
            (Failure::Unsent(_), Some(plan)) => {
                let is_asked_for = plan.retry().is_some_and(|retry| retry.on_connect_failure);
                can_retry(None, false) || (is_asked_for && can_retry(plan.attempts_max(), true) && is_in_budget())
            }
            (Failure::Instance(error), Some(plan)) => {
                let is_asked_for = plan.retry().is_some_and(|retry| retry.on_reset);
                let is_safe = self.can_repeat || error.is_unprocessed();
                let has_attempts =
                    (is_safe && can_retry(None, true)) || (is_asked_for && can_retry(plan.attempts_max(), true));
                plan.can_resend() && has_attempts && is_in_budget()
            }
        }
    }
}

/// Removes the headers that are addressed to this proxy, which answers `Expect: 100-continue` itself. Returns the protocol
/// that the client asks to switch to.
#[inline]
pub fn take_upgrade(request: &mut RequestHead) -> Option<Vec<u8>> {
    let upgrade = upgrade(&request.headers).filter(|_| request.version == Version::Http11).map(<[u8]>::to_vec);
    request.headers.remove_hop_by_hop();
    request.headers.remove(name::EXPECT);
    upgrade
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
        let connected = exchange.balancer().upstreams.connect(target);
        match timeout.or_else(|| exchange.plan.as_ref()?.time_left()) {
            Some(timeout) => tokio::time::timeout(timeout, connected).await.map_err(|_| Failure::Timeout)?,
            None => connected.await,
        }
        .map_err(|error| Failure::Unsent(error.kind()))
    };
    client.unless_closed(connected).await.unwrap_or(Err(Failure::Client(StreamError::Closed)))
}
