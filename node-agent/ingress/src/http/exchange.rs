//! Handles one request: finds its route, forwards it to an instance and, if that fails, to another one.
//!
//! A request is sent to another instance only if nothing of it has been sent yet, or if it may be
//! repeated (an idempotent method without a body, RFC 9110 section 9.2.2) and no response has
//! arrived. All other failures are reported to the client.

use crate::auth::AuthError;
use crate::downstream::activity::Activity;
use crate::http::body::{Malformed, RequestBody, ResponseBody, TooLarge};
use crate::http::headers::{self, Peer, X_FORWARDED_FOR};
use crate::telemetry::access_log::LogEntry;
use crate::upstream::{Lease, SendError, SendFailure};
use crate::worker::Worker;
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, PathAndQuery, Scheme};
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri, Version};
use hyper_util::rt::TokioIo;
use route_tags::{HostHeader, RouteMatch, RouteNode, RouteRequest, Target, forwarded_for};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::copy_bidirectional;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Counted for requests whose client leaves before there is an answer, as by fabio and nginx.
const CLIENT_CLOSED_REQUEST: u16 = 499;
const TOO_LARGE: &str = "request body too large\n";

/// A request in progress, from its arrival to the end of its response. Updates the counters and
/// writes the access log when dropped.
pub struct Exchange {
    worker: Rc<Worker>,
    activity: Arc<Activity>,
    started: Instant,
    route: Arc<str>,
    status: StatusCode,
    /// Set only if there is an access log.
    log_entry: Option<Box<LogEntry>>,
}

impl Exchange {
    pub fn begin(worker: &Rc<Worker>, activity: &Arc<Activity>, is_http2: bool) -> Self {
        activity.begin(is_http2);
        let (worker, activity, route) = (Rc::clone(worker), Arc::clone(activity), Arc::clone(&worker.no_route));
        let status = StatusCode::from_u16(CLIENT_CLOSED_REQUEST).expect("a status has three digits");
        Self { worker, activity, started: Instant::now(), route, status, log_entry: None }
    }

    /// Turns the client's request into one from this proxy.
    fn rewrite_headers(&self, parts: &mut Parts, peer: &Peer, host: &HeaderValue) {
        headers::remove_hop_by_hop(&mut parts.headers);
        if parts.version == Version::HTTP_2 {
            headers::join_cookies(&mut parts.headers);
        }
        // This proxy answers the client's `Expect: 100-continue` itself.
        parts.headers.remove(header::EXPECT);
        peer.add_forwarding_headers(&mut parts.headers, host);
        self.worker.add_request_id(&mut parts.headers);
    }

    fn respond(mut self, status: StatusCode, text: impl Into<Bytes>) -> Response<ResponseBody> {
        self.status = status;
        let mut response = Response::new(ResponseBody::local(text.into(), self));
        *response.status_mut() = status;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        response
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.activity.end();
        let (status, took) = (self.status.as_u16(), self.started.elapsed());
        self.worker.stats.record(&self.route, status, took);
        if let (Some(log), Some(entry)) = (&self.worker.log, &self.log_entry) {
            log.write(entry, &self.route, status, took);
        }
    }
}

pub async fn handle(mut exchange: Exchange, peer: &Peer, request: Request<Incoming>) -> Response<ResponseBody> {
    let Some(host) = host_of(&request) else {
        return exchange.respond(StatusCode::BAD_REQUEST, "missing Host header\n");
    };
    if exchange.worker.log.is_some() {
        exchange.log_entry = Some(Box::new(LogEntry::new(peer.address, host.to_str().unwrap_or_default(), &request)));
    }
    if request.method() == Method::CONNECT {
        return exchange.respond(StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not supported\n");
    }
    if headers::has_unsupported_coding(request.headers()) {
        return exchange
            .respond(StatusCode::NOT_IMPLEMENTED, "unsupported transfer coding: only `chunked` is supported\n");
    }
    match find(&exchange.worker, peer, &host, &request) {
        RouteMatch::NotFound => exchange.respond(StatusCode::NOT_FOUND, "no route\n"),
        RouteMatch::Redirect { status, location, route } => {
            exchange.route = Arc::clone(&route.name);
            redirect(exchange, status, &location)
        }
        RouteMatch::Forward(route) => {
            exchange.route = Arc::clone(&route.name);
            forward(exchange, peer, &host, &route, request).await
        }
    }
}

fn find(worker: &Worker, peer: &Peer, host: &HeaderValue, request: &Request<Incoming>) -> RouteMatch {
    let uri = request.uri();
    let is_secure = peer.is_secure(request.headers());
    let host = host.to_str().unwrap_or_default();
    worker.table.borrow().find(&RouteRequest { host, path: uri.path(), query: uri.query(), is_secure })
}

fn redirect(exchange: Exchange, status: u16, location: &str) -> Response<ResponseBody> {
    let Ok(location) = HeaderValue::from_str(location) else {
        return exchange.respond(StatusCode::BAD_REQUEST, "invalid path for a redirect\n");
    };
    let mut response = exchange.respond(StatusCode::from_u16(status).unwrap_or(StatusCode::FOUND), "");
    response.headers_mut().insert(header::LOCATION, location);
    response
}

/// The parts of a request that are the same for every instance that is tried.
struct RequestContext<'a> {
    peer: &'a Peer,
    host: &'a HeaderValue,
    uri: Uri,
    /// Addresses of earlier hops, as stated by the client.
    forwarded_for: Vec<IpAddr>,
    /// A copy for sending the request again, if it may be repeated.
    retry_copy: Option<(Method, HeaderMap)>,
}

async fn forward(
    exchange: Exchange,
    peer: &Peer,
    host: &HeaderValue,
    route: &RouteNode,
    mut request: Request<Incoming>,
) -> Response<ResponseBody> {
    let body_bytes_max = exchange.worker.options.limits().body_bytes_max;
    if length(request.headers()).is_some_and(|length| length > body_bytes_max) {
        return exchange.respond(StatusCode::PAYLOAD_TOO_LARGE, TOO_LARGE);
    }
    let forwarded_for = addresses(request.headers());
    let upgrade = headers::upgrade(request.headers()).map(|protocol| (protocol, hyper::upgrade::on(&mut request)));
    let (mut parts, body) = request.into_parts();
    exchange.rewrite_headers(&mut parts, peer, host);
    if let Some((protocol, _)) = &upgrade {
        parts.headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        parts.headers.insert(header::UPGRADE, protocol.clone());
    }
    let uri = std::mem::take(&mut parts.uri);
    let body = RequestBody::new(body, body_bytes_max, Arc::clone(&exchange.activity));
    let can_retry = body.is_empty() && parts.method.is_idempotent() && upgrade.is_none();
    let retry_copy = can_retry.then(|| (parts.method.clone(), parts.headers.clone()));
    let context = RequestContext { peer, host, uri, forwarded_for, retry_copy };
    match send_with_retries(&exchange, route, &context, Request::from_parts(parts, body)).await {
        Ok((response, lease)) => proxy_response(exchange, response, lease, upgrade.map(|(_, client)| client)),
        Err(error) => respond_error(exchange, error),
    }
}

/// The response when no instance gives one.
struct ErrorResponse {
    status: StatusCode,
    text: &'static str,
    /// The value of `WWW-Authenticate`.
    challenge: Option<HeaderValue>,
}

impl From<(StatusCode, &'static str)> for ErrorResponse {
    fn from((status, text): (StatusCode, &'static str)) -> Self {
        Self { status, text, challenge: None }
    }
}

fn respond_error(
    exchange: Exchange,
    ErrorResponse { status, text, challenge }: ErrorResponse,
) -> Response<ResponseBody> {
    let mut response = exchange.respond(status, text);
    response.headers_mut().extend(challenge.map(|challenge| (header::WWW_AUTHENTICATE, challenge)));
    response
}

/// Applies the target's address restrictions and authentication.
async fn authorize(
    worker: &Worker,
    target: &Target,
    context: &RequestContext<'_>,
    authorization: Option<&HeaderValue>,
) -> Result<(), ErrorResponse> {
    if !target.rules.allows(context.peer.address, context.forwarded_for.iter().copied()) {
        return Err((StatusCode::FORBIDDEN, "access denied\n").into());
    }
    let Some(scheme) = &target.rules.auth else { return Ok(()) };
    // Behind trusted proxies, the client is the last address that is none of them.
    let hops = context.forwarded_for.iter().rev().filter(|_| worker.options.trusts(context.peer.address));
    let client = hops.copied().find(|hop| !worker.options.trusts(*hop)).unwrap_or(context.peer.address);
    match worker.auth.authenticate(scheme, client, authorization).await {
        Ok(()) => Ok(()),
        Err(AuthError::Unauthorized(challenge)) => {
            let text = "authentication required\n";
            Err(ErrorResponse { status: StatusCode::UNAUTHORIZED, text, challenge: Some(challenge) })
        }
        Err(AuthError::TooManyPending) => {
            Err((StatusCode::TOO_MANY_REQUESTS, "too many pending authentication attempts\n").into())
        }
        Err(AuthError::UnknownScheme) => {
            Err((StatusCode::SERVICE_UNAVAILABLE, "the route's auth scheme is not configured on this node\n").into())
        }
    }
}

/// Sends the request to an instance. The error is the response for the client.
async fn send_with_retries(
    exchange: &Exchange,
    route: &RouteNode,
    context: &RequestContext<'_>,
    mut request: Request<RequestBody>,
) -> Result<(Response<Incoming>, Lease), ErrorResponse> {
    let worker = &exchange.worker;
    let mut tried = Vec::new();
    loop {
        let no_target = (StatusCode::SERVICE_UNAVAILABLE, "no healthy instance for this route\n");
        let target = worker.choose(route, &tried).ok_or(no_target)?;
        authorize(worker, target, context, request.headers().get(header::AUTHORIZATION)).await?;
        prepare_for_target(&mut request, target, &context.uri, context.host);
        let client_wait = request.body_mut().watch_client_wait();
        let answered = worker.upstreams.send(target, request, context.retry_copy.is_some());
        let timed_out = (StatusCode::GATEWAY_TIMEOUT, "timed out waiting for the instance\n");
        let SendFailure { error, unsent } =
            match with_response_timeout(worker.options.limits().response_timeout, client_wait, answered).await {
                Some(Ok(answered)) => return Ok(answered),
                Some(Err(failed)) => failed,
                None => return Err(timed_out.into()),
            };
        tried.push(target.address);
        let retry = unsent
            .or_else(|| context.retry_copy.as_ref().map(|retry_copy| retry_request(retry_copy, &exchange.activity)));
        let retry = retry.filter(|_| worker.should_retry(route, &tried, &error));
        request = retry.ok_or_else(|| error_status(&error))?;
    }
}

fn error_status(error: &SendError) -> (StatusCode, &'static str) {
    let mut causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    let of_client = causes.find_map(|cause| match () {
        () if cause.is::<TooLarge>() => Some((StatusCode::PAYLOAD_TOO_LARGE, TOO_LARGE)),
        () if cause.is::<Malformed>() => Some((StatusCode::BAD_REQUEST, "malformed request body\n")),
        () => None,
    });
    of_client.unwrap_or((StatusCode::BAD_GATEWAY, "failed to get a response from the instance\n"))
}

/// Applies a timeout to the instance only: time spent waiting for the client's upload does not count.
async fn with_response_timeout<F: Future>(
    limit: Option<Duration>,
    mut client_wait: watch::Receiver<bool>,
    answered: F,
) -> Option<F::Output> {
    let Some(limit) = limit else { return Some(answered.await) };
    let timed_out = async {
        loop {
            let waiting_for_client = *client_wait.borrow_and_update();
            match timeout(limit, client_wait.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return sleep(limit).await,
                Err(_) if waiting_for_client => {}
                Err(_) => return,
            }
        }
    };
    tokio::select! {
        answered = answered => Some(answered),
        () = timed_out => None,
    }
}

fn retry_request((method, headers): &(Method, HeaderMap), activity: &Arc<Activity>) -> Request<RequestBody> {
    let mut request = Request::new(RequestBody::empty(Arc::clone(activity)));
    (*request.method_mut(), *request.headers_mut()) = (method.clone(), headers.clone());
    request
}

fn host_of(request: &Request<Incoming>) -> Option<HeaderValue> {
    match request.uri().authority() {
        // The authority takes precedence over the `Host` header (RFC 9112 section 3.2.2, RFC 9113 section 8.3.1).
        Some(authority) => HeaderValue::from_str(authority.as_str()).ok(),
        // HTTP/1.0 does not require a `Host` header.
        None if request.version() == Version::HTTP_10 => {
            Some(request.headers().get(header::HOST).cloned().unwrap_or(HeaderValue::from_static("")))
        }
        None => request.headers().get(header::HOST).cloned(),
    }
}

fn length(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

fn addresses(headers: &HeaderMap) -> Vec<IpAddr> {
    let values = headers.get_all(&X_FORWARDED_FOR).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(forwarded_for).collect()
}

/// Sets the path, host and version that the instance expects.
fn prepare_for_target(request: &mut Request<RequestBody>, target: &Target, original: &Uri, host: &HeaderValue) {
    let rules = &target.rules;
    let host = match &rules.host {
        HostHeader::Original if !host.is_empty() => host.clone(),
        HostHeader::Original | HostHeader::Destination => host_header(target.address),
        HostHeader::Named(name) => HeaderValue::from_str(name).unwrap_or_else(|_| host.clone()),
    };
    let path = rewritten(original, target);
    if !rules.strip.is_empty() && original.path().starts_with(&rules.strip) {
        headers::set_forwarded_prefix(request.headers_mut(), &rules.strip);
    }
    let kind = request.headers().get(header::CONTENT_TYPE);
    let is_grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    request.body_mut().is_streaming = rules.upstream.is_http2() && is_grpc;
    let mut parts = hyper::http::uri::Parts::default();
    parts.path_and_query = Some(path);
    if rules.upstream.is_http2() {
        parts.scheme = Some(if rules.upstream.has_tls() { Scheme::HTTPS } else { Scheme::HTTP });
        parts.authority = Authority::try_from(host.as_bytes()).ok().or_else(|| target.address.to_string().parse().ok());
        // `Transfer-Encoding` may be left from an attempt at another instance.
        for name in [header::HOST, header::TRANSFER_ENCODING] {
            request.headers_mut().remove(name);
        }
        *request.version_mut() = Version::HTTP_2;
    } else {
        request.headers_mut().insert(header::HOST, host);
        declare_body(request);
        *request.version_mut() = Version::HTTP_11;
    }
    *request.uri_mut() = Uri::from_parts(parts).unwrap_or_default();
}

/// Adds framing headers if the client has sent none. Otherwise a body of unknown length would be dropped from a GET,
/// and many servers reject a POST without a length.
fn declare_body(request: &mut Request<RequestBody>) {
    if request.headers().contains_key(header::CONTENT_LENGTH) {
        return;
    }
    let (name, value) = match *request.method() {
        _ if !request.body().is_empty() => (header::TRANSFER_ENCODING, "chunked"),
        Method::POST | Method::PUT | Method::PATCH => (header::CONTENT_LENGTH, "0"),
        _ => return,
    };
    request.headers_mut().insert(name, HeaderValue::from_static(value));
}

fn host_header(address: SocketAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).expect("addresses are printable")
}

fn rewritten(original: &Uri, target: &Target) -> PathAndQuery {
    let whole = original.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    match target.rules.path(whole.path()) {
        path if path == whole.path() => whole,
        path => {
            let query = whole.query().map(|query| format!("?{query}")).unwrap_or_default();
            PathAndQuery::try_from(format!("{path}{query}")).unwrap_or(whole)
        }
    }
}

/// Streams the instance's response to the client.
fn proxy_response(
    mut exchange: Exchange,
    mut response: Response<Incoming>,
    lease: Lease,
    client: Option<hyper::upgrade::OnUpgrade>,
) -> Response<ResponseBody> {
    exchange.status = response.status();
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let Some(client) = client else {
            return exchange
                .respond(StatusCode::BAD_GATEWAY, "the instance switched protocols without an upgrade request\n");
        };
        return upgrade_connection(exchange, response, lease, client);
    }
    headers::remove_hop_by_hop(response.headers_mut());
    if exchange.worker.is_shutting_down() {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    let (parts, body) = response.into_parts();
    Response::from_parts(parts, ResponseBody::proxied(body, lease, exchange))
}

/// Switches protocols: copies bytes in both directions until the connection ends. The request lasts until then.
fn upgrade_connection(
    exchange: Exchange,
    mut response: Response<Incoming>,
    lease: Lease,
    client: hyper::upgrade::OnUpgrade,
) -> Response<ResponseBody> {
    let instance = hyper::upgrade::on(&mut response);
    tokio::task::spawn_local(async move {
        let _held = (exchange, lease);
        if let (Ok(client), Ok(instance)) = (client.await, instance.await) {
            let _ = copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(instance)).await;
        }
    });
    let (parts, _) = response.into_parts();
    Response::from_parts(parts, ResponseBody::empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_response_timeout_excludes_the_clients_upload() {
        let answered = || sleep(Duration::from_millis(200));
        for waiting_for_client in [true, false] {
            let (_upload, client_wait) = watch::channel(waiting_for_client);
            let answer = with_response_timeout(Some(Duration::from_millis(20)), client_wait, answered()).await;
            assert_eq!(answer.is_some(), waiting_for_client);
        }
    }
}
