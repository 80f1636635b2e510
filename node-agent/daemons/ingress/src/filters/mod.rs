//! What a route does besides forwarding. The engine calls [`Filters`] at each stage of a request:
//!
//! ```text
//! choice of the instance   sticky, ejection
//! request                  rate_limit ─> cors (preflight) ─> auth ─> headers
//! after each attempt       ejection, retry_budget
//! response                 headers ─> cors ─> sticky ─> gzip
//! ```
//!
//! Limits and ejections hold for the node, so their state is in [`SharedFilters`]. A request touches that state, and
//! the clock, only for the options that its route has.

mod cors;
mod ejection;
mod error_pages;
mod gzip;
mod headers;
mod rate_limit;
mod retry_budget;
mod sharded;
mod sticky;

pub use gzip::{Compressor, Flush};

use crate::auth::client_certificates::ClientAuth;
use crate::auth::{AuthError, Authenticators, RenewedCookies, Schemes};
use crate::http::reply::Reply;
use crate::log_failure;
use crate::options::Options;
use crate::telemetry::record::Cause;
use crate::telemetry::stats::{Event, Stats};
use ejection::Outliers;
use error_pages::ErrorPages;
use gzip::{Gzip, GzipSettings};
use http_codec::{Headers, RequestHead, ResponseHead, name};
use rate_limit::RateLimiter;
use retry_budget::RetryBudget;
use route_tags::{RouteNode, Rules, Target};
use sharded::Sharded;
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The state that all workers share.
pub struct SharedFilters {
    started: Instant,
    schemes: Schemes,
    client_auth: Option<ClientAuth>,
    error_pages: ErrorPages,
    gzip: GzipSettings,
    limiter: RateLimiter,
    /// By the route's name.
    routes: Sharded<HashMap<Arc<str>, RouteState, foldhash::fast::RandomState>>,
}

#[derive(Default)]
struct RouteState {
    budget: RetryBudget,
    outliers: Outliers,
}

/// The filters of one worker.
pub struct Filters {
    options: Arc<Options>,
    shared: Arc<SharedFilters>,
    stats: Stats,
    authenticators: Authenticators,
    gzip: Gzip,
    /// Whether the node's settings ask for a filter on every route.
    applies_to_all: bool,
}

/// A request for which an instance has been chosen.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub route: &'a RouteNode,
    pub target: &'a Target,
    /// Without hop-by-hop headers, and with the forwarding headers.
    pub request: &'a RequestHead,
    /// The client behind trusted proxies.
    pub client: IpAddr,
    pub is_secure: bool,
    /// Whether the request has passed the filters of another instance, and so has been counted.
    pub is_retry: bool,
}

impl SharedFilters {
    pub fn new(options: &Options) -> io::Result<Self> {
        Ok(Self {
            started: Instant::now(),
            schemes: Schemes::new(options)?,
            client_auth: options.client_certificates.as_ref().map(ClientAuth::new).transpose()?,
            error_pages: ErrorPages::new(&options.error_pages)?,
            gzip: GzipSettings::new(options.gzip_content_type.as_deref()).map_err(io::Error::other)?,
            limiter: RateLimiter::default(),
            routes: Sharded::default(),
        })
    }

    /// Reads the files of passwords, clients' CAs and error pages that have changed.
    pub fn reload(&self) {
        self.schemes.reload();
        self.error_pages.reload();
        if let Some(client_auth) = &self.client_auth {
            client_auth.reload();
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn with_state<T>(&self, route: &RouteNode, act: impl FnOnce(&mut RouteState, Duration) -> T) -> T {
        let mut routes = self.routes.lock(&route.name);
        // Read under the lock, so that the state never sees time go back.
        let now = self.now();
        match routes.get_mut(&route.name) {
            Some(state) => act(state, now),
            None => act(routes.entry(Arc::clone(&route.name)).or_default(), now),
        }
    }
}

impl Filters {
    pub fn new(options: Arc<Options>, shared: Arc<SharedFilters>, stats: Stats) -> Self {
        Self {
            applies_to_all: options.sts.is_some() || options.gzip_content_type.is_some(),
            authenticators: Authenticators::new(&shared.schemes),
            gzip: Gzip::new(shared.gzip.clone()),
            options,
            shared,
            stats,
        }
    }

    pub fn client_auth(&self) -> Option<&ClientAuth> {
        self.shared.client_auth.as_ref()
    }

    /// Gives a reply of the ingress the operator's page for its status.
    pub fn add_error_page(&self, request: &RequestHead, reply: &mut Reply) {
        self.shared.error_pages.apply(request, reply);
    }

    /// Whether requests to this target need any of the calls that take a [`Context`].
    #[inline]
    pub fn apply_to(&self, target: &Target) -> bool {
        self.applies_to_all || target.rules.filters.is_some() || target.rules.auth.is_some()
    }

    #[inline]
    pub fn is_ejected(&self, route: &RouteNode, target: &Target) -> bool {
        route.has_ejection && self.shared.with_state(route, |state, now| state.outliers.is_ejected(target.address, now))
    }

    /// Admits a request and edits the `headers` that its instance gets, or returns the reply that the client gets
    /// instead.
    pub async fn on_request(&self, context: Context<'_>, headers: &mut Headers) -> Result<RenewedCookies, Reply> {
        let rules = &context.target.rules;
        if let Some(filters) = &rules.filters {
            self.admit(context, filters)?;
        }
        let mut cookies = RenewedCookies::default();
        if let Some(scheme) = &rules.auth {
            let checked = self.authenticators.authenticate(scheme, context.client, context.request, headers).await;
            cookies = checked.map_err(|error| self.refuse_auth(context.route, error))?;
        }
        if let Some(filters) = &rules.filters {
            headers::edit_request(&filters.request_headers, headers);
        }
        Ok(cookies)
    }

    /// Answers a request that would reach no instance if there were one, so that it wakes no service.
    pub fn before_hold(&self, context: Context<'_>) -> Result<(), Reply> {
        let Context { route, target, request, client, .. } = context;
        let Some(filters) = &target.rules.filters else { return Ok(()) };
        if filters.cors.is_some() && cors::is_preflight(request) {
            return self.admit(context, filters);
        }
        // A held request is charged when it is forwarded.
        let limits = rate_limit::Limits { route: filters.rate_limit, client: filters.client_rate_limit };
        let checked = self.shared.limiter.check(&route.name, client, limits, self.shared.now());
        checked.map_err(|wait| self.refuse(route, Event::RateLimited, rate_limit::too_many_requests(wait)))
    }

    /// Applies the rate limits, and answers CORS preflight requests. The error is the reply that the client gets.
    fn admit(&self, context: Context<'_>, filters: &route_tags::Filters) -> Result<(), Reply> {
        let Context { route, request, client, is_retry, .. } = context;

        // A request is charged to the rate limits only once, however many attempts it takes.
        let limits = rate_limit::Limits { route: filters.rate_limit, client: filters.client_rate_limit };
        let has_limits = limits.route.is_some() || limits.client.is_some();
        if has_limits
            && !is_retry
            && let Err(wait) = self.shared.limiter.take(&route.name, client, limits, self.shared.now())
        {
            return Err(self.refuse(route, Event::RateLimited, rate_limit::too_many_requests(wait)));
        }

        // A preflight is answered before authentication, because browsers send no credentials with it.
        if let Some(cors) = &filters.cors
            && cors::is_preflight(request)
        {
            return Err(match cors::preflight(cors, &request.headers) {
                Some(reply) => reply,
                None => self.refuse(route, Event::CorsDenied, Reply::text(403, "origin not allowed\n")),
            });
        }

        // Each request earns its route a share of a retry.
        if !is_retry && filters.retry_budget.is_some() {
            self.shared.with_state(route, |state, now| state.budget.on_request(now));
        }
        Ok(())
    }

    fn refuse_auth(&self, route: &RouteNode, error: AuthError) -> Reply {
        if error.is_unknown_scheme() {
            log_failure!("refused a request: the auth scheme of route `{}` is not configured on this node", route.name);
        }
        let event = if error.is_denial() { Event::AuthDenied } else { Event::AuthFailed };
        self.refuse(route, event, error.into_reply())
    }

    fn refuse(&self, route: &RouteNode, event: Event, reply: Reply) -> Reply {
        self.stats.count(&route.name, event);
        reply.because(Cause::Event(event))
    }

    /// Edits an instance's response. If its body is to be compressed, the headers already say so.
    pub fn on_response(&self, context: Context<'_>, response: &mut ResponseHead) -> Option<Box<Compressor>> {
        let Context { route, target, request, is_secure, .. } = context;
        let filters = target.rules.filters.as_deref();
        if let Some(filters) = filters {
            headers::edit_response(&filters.response_headers, &mut response.headers);
        }
        self.add_policies(context, &mut response.headers);
        if let Some(sticky) = route.sticky.as_ref().filter(|_| filters.is_some_and(|own| own.sticky.is_some())) {
            sticky::set_cookie(sticky, &route.targets, target, &request.headers, is_secure, &mut response.headers);
        }
        let compresses = filters.and_then(|filters| filters.gzip).unwrap_or(self.options.gzip_content_type.is_some());
        if compresses { self.gzip.on_response(request, response) } else { None }
    }

    /// Edits a reply that the ingress gives in place of an instance. Without the CORS headers, a script could not see
    /// its status.
    pub fn on_reply(&self, context: Context<'_>, reply: &mut Reply) {
        self.add_policies(context, &mut reply.headers);
    }

    pub fn on_redirect(&self, rules: &Rules, is_secure: bool, reply: &mut Reply) {
        if let Some(filters) = &rules.filters {
            headers::edit_response(&filters.response_headers, &mut reply.headers);
        }
        self.add_sts(rules.filters.as_deref(), is_secure, &mut reply.headers);
    }

    /// Edits a reply to a request for which there is no instance.
    pub fn on_unrouted_reply(&self, is_secure: bool, reply: &mut Reply) {
        self.add_sts(None, is_secure, &mut reply.headers);
    }

    /// Adds the headers that tell a browser what it may do.
    fn add_policies(&self, context: Context<'_>, response: &mut Headers) {
        let filters = context.target.rules.filters.as_deref();
        self.add_sts(filters, context.is_secure, response);
        if let Some(cors) = filters.and_then(|filters| filters.cors.as_ref()) {
            cors::on_response(cors, &context.request.headers, response);
        }
    }

    /// The header must not be sent without TLS (RFC 6797 section 7.2).
    fn add_sts(&self, filters: Option<&route_tags::Filters>, is_secure: bool, response: &mut Headers) {
        if let Some(sts) = filters.and_then(|filters| filters.sts).or(self.options.sts).filter(|_| is_secure) {
            response.set(name::STRICT_TRANSPORT_SECURITY, sts.header_value());
        }
    }

    /// Records the outcome of an attempt: the instance's status, or 502 or 504 if it gave none.
    pub fn on_result(&self, route: &RouteNode, target: &Target, status: u16) {
        let Some(ejection) = option(target, |filters| filters.ejection) else { return };
        let instances = route.targets.iter().filter(|target| target.share > 0.0).map(|target| target.address);
        let is_ejected = self
            .shared
            .with_state(route, |state, now| state.outliers.on_result(ejection, target.address, status, instances, now));
        if is_ejected {
            log_failure!("ejected instance {} from route `{}`: its requests keep failing", target.address, route.name);
            self.stats.count(&route.name, Event::InstanceEjected);
        }
    }

    /// Charges a retry to the route's budget, if it has one. Returns false if the budget is exhausted. `target` is the
    /// instance that has failed.
    pub fn try_spend_retry_budget(&self, route: &RouteNode, target: &Target) -> bool {
        let Some(percent) = option(target, |filters| filters.retry_budget) else { return true };
        let is_allowed = self.shared.with_state(route, |state, now| state.budget.try_retry(percent, now));
        if !is_allowed {
            log_failure!("not retrying a request: the retry budget of route `{}` is exhausted", route.name);
            self.stats.count(&route.name, Event::RetryBudgetExhausted);
        }
        is_allowed
    }

    pub fn attempts_max(&self, target: &Target) -> Option<usize> {
        option(target, |filters| filters.retries).map(|retries| usize::from(retries) + 1)
    }

    pub fn response_timeout(&self, target: &Target) -> Option<Duration> {
        option(target, |filters| filters.response_timeout)
    }

    /// Frees the state of routes, instances and clients that are gone.
    pub fn maintain(&self, has_route: impl Fn(&str) -> bool, has_address: impl Fn(SocketAddr) -> bool) {
        let now = self.shared.now();
        self.authenticators.close_idle();
        self.shared.limiter.prune(now);
        self.shared.routes.for_each(|routes| {
            routes.retain(|name, _| has_route(name));
            for state in routes.values_mut() {
                state.outliers.retain(&has_address);
            }
        });
    }
}

fn option<T>(target: &Target, get: impl FnOnce(&route_tags::Filters) -> Option<T>) -> Option<T> {
    target.rules.filters.as_deref().and_then(get)
}
