//! Forwards a request to an instance of its route, and decides whether a failed attempt is retried.
//!
//! ```text
//! choose an instance ─> apply its rules ─> get a connection ─> transfer ─> the client has a response
//!         ^                                       │ failure       │ failure
//!         └─────────────── retry ──────────── on_failure <────────┘
//!                                                 └─> Abort
//! ```
//!
//! A request is retried if none of it has been sent, or if an HTTP/2 instance says that it has not processed it. It is
//! also retried if it is repeatable (an idempotent method without a body or an upgrade, RFC 9110 section 9.2.2) and the
//! instance has closed the connection or sent an invalid response. A timeout is never retried. Only requests of the
//! service mesh have a [`Plan`]: they are also retried as the plan asks.

use crate::auth::{RenewedCookies, client_certificates};
use crate::body::{Replay, StreamError};
use crate::filters::Context;
use crate::http::client::{Client, Disposition};
use crate::http::exchange::Exchange;
use crate::http::plan::Plan;
use crate::http::reply::Reply;
use crate::http::transfer::{Attempt, Failure, transfer};
use crate::log_failure;
use crate::telemetry::record::Cause;
use crate::telemetry::stats::Event;
use crate::telemetry::traffic::Slot;
use crate::upstream::PooledConnection;
use crate::upstream::balancer::{RetryLimit, SameInstance};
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
    /// The instance of each failed attempt, in order.
    tried: Vec<SocketAddr>,
    /// The protocol that the client asks to switch to.
    upgrade: Option<Vec<u8>>,
    /// The headers to send to `target`, if they differ from the request's.
    headers: Option<Box<Headers>>,
    cookies: RenewedCookies,
    /// Whether it is harmless if two instances process the request.
    is_repeatable: bool,
}

/// Why forwarding has ended without a response from an instance.
enum Abort {
    /// The client has closed its connection or stream, so there is nobody to answer.
    ClientClosed,
    /// The proxy answers the client itself.
    Reply(Box<Reply>),
}

/// Answers the request, with an instance's response if possible. Also returns the last instance that was chosen.
pub async fn forward<'r>(
    exchange: &mut Exchange<'_>,
    client: &mut Client<'_>,
    route: &'r RouteNode,
) -> (Disposition, Option<&'r Target>) {
    let mut forwarding = Forwarding::new(exchange, route);
    let disposition = match forwarding.run(exchange, client).await {
        Ok(disposition) => disposition,
        Err(Abort::ClientClosed) => Disposition::Close,
        // The inbound side of the mesh fails as the instance did. The caller's side would take a 502 for the instance's
        // own response, and would not try another instance.
        Err(Abort::Reply(reply)) if reply.status == 502 && exchange.peer.inbound_session().is_some() => {
            client.responder.abort(reset_reason(&reply));
            Disposition::Close
        }
        Err(Abort::Reply(mut reply)) => {
            forwarding.filter_reply(exchange, &mut reply);
            Box::pin(exchange.reply(client, *reply)).await
        }
    };
    (disposition, forwarding.target)
}

/// Removes the headers that are addressed to this proxy, and returns the protocol that the client asks to switch to.
///
/// `Expect` is among those headers, because the proxy sends `100 Continue` itself.
#[inline]
pub fn take_upgrade(request: &mut RequestHead) -> Option<Vec<u8>> {
    let upgrade = requested_upgrade(request).map(<[u8]>::to_vec);
    request.headers.remove_hop_by_hop();
    request.headers.remove(name::EXPECT);
    upgrade
}

impl<'r> Forwarding<'r> {
    /// Turns the client's request into a request from this proxy.
    fn new(exchange: &mut Exchange<'_>, route: &'r RouteNode) -> Self {
        let request = &mut exchange.messages.request;

        // Remove the hop-by-hop headers first, so that a client cannot name the headers added below in `Connection` to
        // have them removed. A request with a plan lost its hop-by-hop headers before it was routed.
        let upgrade = match &mut exchange.plan {
            None => take_upgrade(request),
            Some(plan) => plan.upgrade.take(),
        };

        if !exchange.peer.is_internal() {
            exchange.peer.add_forwarding_headers(&mut request.headers, &request.host, exchange.is_secure);
        }
        if let Some(settings) = &exchange.worker.options.client_certificates {
            client_certificates::set_header(settings, exchange.peer, &request.host, &mut request.headers);
        }
        exchange.worker.add_request_id(&mut request.headers);
        if let Some(span) = &exchange.span {
            span.inject(&mut request.headers);
        }

        let is_repeatable = request.framing.is_empty() && request.is_idempotent() && upgrade.is_none();
        Self {
            route,
            target: None,
            tried: Vec::new(),
            upgrade,
            headers: None,
            cookies: RenewedCookies::default(),
            is_repeatable,
        }
    }

    /// Makes attempts until the client has a response, or until a failure is not retried.
    ///
    /// This future is part of every connection's task. The steps that most requests skip are boxed to keep it small.
    async fn run(&mut self, exchange: &mut Exchange<'_>, client: &mut Client<'_>) -> Result<Disposition, Abort> {
        self.limit_body_size(exchange, client)?;
        loop {
            let target = self.choose_target(exchange)?;
            let has_filters = exchange.worker.filters.apply_to(target);
            if self.tried.is_empty() && may_need_replay(exchange, target) {
                exchange.replay = Replay::of(exchange.messages.request.framing);
            }

            // Apply the instance's rules. The instances of a route usually share their rules, and then a retry is not
            // authenticated or charged to a rate limit a second time.
            let previous = self.target.replace(target);
            if previous.is_none_or(|previous| !Arc::ptr_eq(&previous.rules, &target.rules)) {
                self.headers = None;
                exchange.check_access(target)?;
                if has_filters || !target.rules.strip.is_empty() || self.upgrade.is_some() {
                    self.headers = Some(Box::pin(self.headers_for(exchange, client, target)).await?);
                }
            }

            // Take a keep-alive connection from the pool, or else open a new one.
            let route_timeout = if has_filters { exchange.worker.filters.response_timeout(target) } else { None };
            let timeout = route_timeout.or(exchange.worker.options.response_within);
            exchange.ending.is_from_instance = true;
            let pooled = exchange.balancer().upstreams.reuse(target, self.is_repeatable);
            let connected = match pooled {
                Some(connection) => Ok(connection),
                None => Box::pin(connect(exchange, client, target, timeout)).await,
            };

            // Send the request, and stream the response to the client.
            let attempt = Attempt {
                route: self.route,
                target,
                headers: self.headers.as_deref(),
                cookies: &self.cookies,
                may_upgrade: self.upgrade.is_some(),
                has_filters,
                timeout,
                earlier_attempts: self.tried.len(),
            };
            let failure = match connected {
                Ok(connection) => match transfer(exchange, client, &attempt, connection).await {
                    Ok(disposition) => return Ok(disposition),
                    Err(failure) => failure,
                },
                Err(failure) => failure,
            };

            // The client has no response yet, so the request can still be retried.
            if let Some(backoff) = self.on_failure(exchange, target, failure)? {
                Box::pin(client.unless_closed(tokio::time::sleep(backoff))).await.ok_or(Abort::ClientClosed)?;
            }
        }
    }

    /// Refuses a body that is announced as too large. A body of unknown length fails when it reaches the limit.
    #[inline]
    fn limit_body_size(&self, exchange: &Exchange<'_>, client: &mut Client<'_>) -> Result<(), Abort> {
        client.body.limit = exchange.worker.options.body_bytes_max.unwrap_or(u64::MAX);
        match exchange.messages.request.framing {
            Framing::Length(length) if length > client.body.limit => {
                Err(self.on_client_error(exchange, &StreamError::TooLarge))
            }
            _ => Ok(()),
        }
    }

    /// Chooses the instance for the next attempt, preferring the one that session affinity names.
    #[inline]
    fn choose_target(&self, exchange: &Exchange<'_>) -> Result<&'r Target, Abort> {
        let route = self.route;
        let preferred = match &exchange.plan {
            None => route.sticky_target(&exchange.messages.request.headers),
            Some(plan) => plan.policy.preferred.and_then(|index| route.targets.get(index)),
        };
        let Some(target) = exchange.balancer().choose(route, preferred, &self.tried) else {
            log_failure!("failed to forward a request: route `{}` has no healthy instance", route.name);
            return Err(Reply::text(503, "no healthy instance for this route\n").because(Cause::NoInstance).into());
        };
        Ok(target)
    }

    /// Builds the headers for this instance. It works on a copy, because a retry may reach an instance with other
    /// rules.
    async fn headers_for(
        &mut self,
        exchange: &Exchange<'_>,
        client: &mut Client<'_>,
        target: &Target,
    ) -> Result<Box<Headers>, Abort> {
        let mut headers = Box::new(exchange.messages.request.headers.clone());
        if !target.rules.strip.is_empty() {
            headers.set(name::X_FORWARDED_PREFIX, &target.rules.strip);
        }

        // Filters may wait for an authentication service, and may answer the request themselves.
        let filters = &exchange.worker.filters;
        if filters.apply_to(target) {
            let context = Context { is_retry: !self.tried.is_empty(), ..exchange.context(self.route, target) };
            match client.unless_closed(filters.on_request(context, &mut headers)).await {
                Some(Ok(cookies)) => self.cookies.replace_unless_empty(cookies),
                Some(Err(reply)) => return Err(reply.into()),
                None => return Err(Abort::ClientClosed),
            }
        }

        // An upgrade is negotiated hop by hop, so the proxy asks the instance for it in its own name.
        if let Some(protocol) = &self.upgrade {
            headers.set(name::CONNECTION, "upgrade");
            headers.set(name::UPGRADE, protocol);
        }
        Ok(headers)
    }

    /// Accounts for a failed attempt. Succeeds if the request is to be retried, with the backoff to wait first, if any.
    #[cold]
    fn on_failure(
        &mut self,
        exchange: &mut Exchange<'_>,
        target: &Target,
        failure: Failure,
    ) -> Result<Option<Duration>, Abort> {
        const BAD_GATEWAY: &str = "failed to get a response from the instance\n";
        let worker = exchange.worker;
        let route = self.route;

        // Classify the failure. The first two kinds are not the instance's fault, and no other instance would help.
        // Outside the mesh, `PermissionDenied` is an ordinary failed connect.
        let (event, status, text) = match &failure {
            Failure::Client(error) => return Err(self.on_client_error(exchange, error)),
            Failure::Unsent(ErrorKind::PermissionDenied) if exchange.plan.is_some() => {
                exchange.ending.is_from_instance = false;
                return Err(Reply::text(403, "denied by intentions\n").because(Cause::AccessDenied).into());
            }
            Failure::Unsent(_) => (Some(Event::ConnectFailed), 502, BAD_GATEWAY),
            Failure::Instance(StreamError::Malformed(_)) => (Some(Event::MalformedResponse), 502, BAD_GATEWAY),
            Failure::Instance(_) => (Some(Event::NoResponse), 502, BAD_GATEWAY),
            Failure::Timeout => (Some(Event::NoResponse), 504, "timed out waiting for the instance\n"),
            Failure::RetriableStatus(status) => (None, *status, ""),
        };

        // Hold the failure against the instance. The filters eject an instance that keeps failing.
        log_instance_failure(target, &failure);
        if let Some(event) = event {
            worker.stats.count(&route.name, event);
        }
        if worker.filters.apply_to(target) {
            worker.filters.on_result(route, target, status);
        }
        self.tried.push(target.address);

        if !self.claim_retry(exchange, target, &failure) {
            let cause = match failure {
                Failure::Unsent(kind) => Cause::Connect(kind),
                // The instance has not processed a refused HTTP/2 stream, so the mesh treats it like a failed connect.
                Failure::Instance(error) if error.is_unprocessed() && exchange.plan.is_some() => {
                    Cause::Connect(ErrorKind::ConnectionAborted)
                }
                Failure::Timeout => Cause::ResponseTimeout,
                _ => Cause::Event(event.unwrap_or(Event::NoResponse)),
            };
            return Err(Reply::text(status, text).because(cause).into());
        }

        // Count a retried attempt as a failed connection, not as a request: request counts must match what clients saw.
        worker.stats.count(&route.name, Event::Retried);
        worker.stats.update_edge(exchange.edge(route, target), Slot::add_failed_connection);

        // Forget what was known about this instance, because the next attempt chooses again.
        exchange.ending.is_from_instance = false;
        exchange.ending.is_via_mesh = exchange.plan.is_some();
        exchange.ending.retries += 1;
        Ok(exchange.plan.as_ref().and_then(|plan| plan.backoff(self.tried.len(), worker.random.next())))
    }

    fn on_client_error(&self, exchange: &Exchange<'_>, error: &StreamError) -> Abort {
        match exchange.on_client_error(&self.route.name, error) {
            Some(reply) => reply.into(),
            None => Abort::ClientClosed,
        }
    }

    /// Decides whether the latest failure is retried, and charges the retry to the route's budget if so.
    fn claim_retry(&self, exchange: &Exchange<'_>, target: &Target, failure: &Failure) -> bool {
        // `transfer` has already charged this retry to the budget, before it dropped the instance's response.
        if matches!(failure, Failure::RetriableStatus(_)) {
            return true;
        }
        let decision = match exchange.plan.as_deref() {
            None => self.decide_by_route(exchange, target, failure),
            // The inbound side of the mesh has only one instance. Retrying is left to the caller's side.
            Some(_) if exchange.peer.inbound_session().is_some() => RetryDecision::GiveUp,
            Some(plan) => self.decide_by_plan(exchange, plan, failure),
        };
        match decision {
            RetryDecision::GiveUp => false,
            RetryDecision::Retry => true,
            RetryDecision::RetryWithinBudget => exchange.worker.filters.try_spend_retry_budget(self.route, target),
        }
    }

    /// The retry rules of the ingress, which makes only the retries that are always safe. Unlike the mesh, it charges
    /// failed connects to the budget.
    fn decide_by_route(&self, exchange: &Exchange<'_>, target: &Target, failure: &Failure) -> RetryDecision {
        let same_instance = match failure {
            // An instance that has refused one connection would refuse the next one too.
            Failure::Unsent(_) => SameInstance::Excluded,
            // The instance may only have closed a keep-alive connection just as the request was sent.
            Failure::Instance(error) if self.is_safe_to_resend(exchange, error) => SameInstance::Allowed,
            _ => return RetryDecision::GiveUp,
        };
        let limit = exchange.worker.filters.attempts_max(target).map_or(RetryLimit::Default, RetryLimit::Attempts);
        if self.can_retry(exchange, limit, same_instance) {
            RetryDecision::RetryWithinBudget
        } else {
            RetryDecision::GiveUp
        }
    }

    /// The retry rules of the service mesh: the retries that are always safe, and those that the plan asks for.
    fn decide_by_plan(&self, exchange: &Exchange<'_>, plan: &Plan, failure: &Failure) -> RetryDecision {
        let is_asked_for = match failure {
            Failure::Unsent(_) => {
                // Moving on to an untried instance adds no load, because the failed one has received nothing.
                if self.can_retry(exchange, RetryLimit::Default, SameInstance::Excluded) {
                    return RetryDecision::Retry;
                }
                plan.retry().is_some_and(|retry| retry.on_connect_failure)
            }
            Failure::Instance(error) if exchange.replay.can_resend(exchange.messages.request.framing) => {
                let is_safe = self.is_safe_to_resend(exchange, error);
                if is_safe && self.can_retry(exchange, RetryLimit::Default, SameInstance::Allowed) {
                    return RetryDecision::RetryWithinBudget;
                }
                plan.retry().is_some_and(|retry| retry.on_reset)
            }
            _ => return RetryDecision::GiveUp,
        };
        if is_asked_for && self.can_retry(exchange, plan.retry_limit(), SameInstance::Allowed) {
            RetryDecision::RetryWithinBudget
        } else {
            RetryDecision::GiveUp
        }
    }

    /// Whether the request can be sent again after `error`, with no risk that its effect is repeated.
    fn is_safe_to_resend(&self, exchange: &Exchange<'_>, error: &StreamError) -> bool {
        self.is_repeatable || (error.is_unprocessed() && exchange.replay.can_resend(exchange.messages.request.framing))
    }

    fn can_retry(&self, exchange: &Exchange<'_>, limit: RetryLimit, same_instance: SameInstance) -> bool {
        exchange.balancer().can_retry(self.route, &self.tried, limit, same_instance)
    }

    /// Gives the proxy's own reply the headers that the filters add to responses, such as those for CORS.
    fn filter_reply(&self, exchange: &Exchange<'_>, reply: &mut Reply) {
        let filters = &exchange.worker.filters;
        match self.target {
            Some(target) if filters.apply_to(target) => filters.on_reply(exchange.context(self.route, target), reply),
            _ => filters.on_unrouted_reply(exchange.is_secure, reply),
        }
        filters.add_error_page(&exchange.messages.request, reply);
        self.cookies.add_to(&mut reply.headers);
    }
}

/// What the retry rules say about a failed attempt.
enum RetryDecision {
    GiveUp,
    /// Retry without charging the route's retry budget.
    Retry,
    /// Retry unless the route's retry budget is exhausted.
    RetryWithinBudget,
}

impl From<Reply> for Abort {
    fn from(reply: Reply) -> Self {
        Self::Reply(Box::new(reply))
    }
}

/// Whether a retry may need the request's body again. Recording it costs a copy, so most requests go without.
#[inline]
fn may_need_replay(exchange: &Exchange<'_>, first_target: &Target) -> bool {
    // An HTTP/2 server that shuts down or is full refuses streams, and expects them to be sent again. The inbound side
    // of the mesh leaves that to the caller's side.
    let may_be_refused = first_target.rules.upstream.is_http2() && exchange.peer.inbound_session().is_none();
    may_be_refused || exchange.plan.as_ref().is_some_and(|plan| plan.retry().is_some())
}

/// Opens a new connection to the instance, unless the client leaves or the request's time runs out first.
async fn connect(
    exchange: &Exchange<'_>,
    client: &mut Client<'_>,
    target: &Target,
    response_timeout: Option<Duration>,
) -> Result<PooledConnection, Failure> {
    let connecting_in_time = async {
        let connecting = exchange.balancer().upstreams.connect(target);
        let limit = response_timeout.or_else(|| exchange.plan.as_ref()?.time_left());
        let connected = match limit {
            Some(limit) => tokio::time::timeout(limit, connecting).await.map_err(|_| Failure::Timeout)?,
            None => connecting.await,
        };
        connected.map_err(|error| Failure::Unsent(error.kind()))
    };
    match client.unless_closed(connecting_in_time).await {
        Some(connected) => connected,
        None => Err(Failure::Client(StreamError::Closed)),
    }
}

/// The protocol that the client asks to upgrade to. HTTP/2 is excluded, because clients can use it from the start.
#[inline]
fn requested_upgrade(request: &RequestHead) -> Option<&[u8]> {
    let headers = &request.headers;
    let protocol = headers.get(name::UPGRADE)?;
    let is_requested = headers.has_entry(name::CONNECTION, "upgrade") || protocol.eq_ignore_ascii_case(b"websocket");
    let is_supported = request.version == Version::Http11 && !headers.has_entry(name::UPGRADE, "h2c");
    (is_requested && is_supported).then_some(protocol)
}

/// The code with which to reset an HTTP/2 stream. `REFUSED_STREAM` tells the caller's side that any request can be
/// retried, because the instance has not processed it (RFC 9113 section 8.7).
fn reset_reason(reply: &Reply) -> Reason {
    match reply.cause {
        Some(Cause::Connect(_)) => Reason::REFUSED_STREAM,
        _ => Reason::INTERNAL_ERROR,
    }
}

fn log_instance_failure(target: &Target, failure: &Failure) {
    let address = target.address;
    match failure {
        Failure::Instance(error) => log_failure!("failed to get a response from instance {address}: {error}"),
        Failure::Timeout => log_failure!("timed out waiting for a response from instance {address}"),
        Failure::RetriableStatus(status) => log_failure!("instance {address} answered with status {status}; retrying"),
        // These are logged where they occur, with details that `Failure` does not carry.
        Failure::Unsent(_) | Failure::Client(_) => {}
    }
}
