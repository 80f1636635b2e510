//! The admin port: `/health` and `/health/SERVICE` for load balancers, and `/routes`, `/api/routes` and `/metrics`
//! only for this machine.

use crate::daemon::coordinator::Coordinator;
use crate::daemon::health::Unhealthy;
use crate::daemon::routes_page::{self, RoutesPage};
use crate::downstream::preamble::skip_proxy_header;
use crate::telemetry::stats::metric_families;
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, LOCATION};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

/// Maximum number of connections. Health checks of many load balancers may open one each time.
const CONNECTIONS_MAX: usize = 256;
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// Serves until the ingress shuts down.
pub async fn serve(listener: TcpListener, coordinator: Arc<Coordinator>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut shutdown = coordinator.shutdown.subscribe();
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        tokio::select! {
            () = until_shutdown(&mut shutdown) => return,
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => {
                    drop(tokio::spawn(serve_connection(stream, peer, Arc::clone(&coordinator), permit)));
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            },
        }
    }
}

async fn until_shutdown(shutdown: &mut watch::Receiver<bool>) {
    let _ = shutdown.wait_for(|shutdown| *shutdown).await;
}

async fn serve_connection(
    mut stream: TcpStream,
    peer: SocketAddr,
    coordinator: Arc<Coordinator>,
    _permit: OwnedSemaphorePermit,
) {
    let mut shutdown = coordinator.shutdown.subscribe();
    if coordinator.options.expects_proxy_header(peer.ip()) {
        let Ok(Ok(())) = timeout(IDLE_TIMEOUT, skip_proxy_header(&mut stream)).await else { return };
    }
    let service = service_fn(move |request: Request<Incoming>| {
        let coordinator = Arc::clone(&coordinator);
        let uri = request.uri().clone();
        async move { Ok::<_, Infallible>(handle(&coordinator, peer, &uri).await) }
    });
    let is_http2 = tokio::select! {
        is_http2 = timeout(IDLE_TIMEOUT, begins_as_http2(&stream)) => is_http2,
        () = until_shutdown(&mut shutdown) => Ok(false),
    };
    let Ok(is_http2) = is_http2 else { return };
    if is_http2 {
        // A health check has a connection of its own, which ends long before this.
        let connection = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service);
        let _ = timeout(IDLE_TIMEOUT, connection).await;
        return;
    }

    let mut http = http1::Builder::new();
    let http = http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        _ = connection.as_mut() => return,
        // Clients with persistent connections reach the successor when they connect again.
        () = until_shutdown(&mut shutdown) => connection.as_mut().graceful_shutdown(),
    }
    let _ = connection.await;
}

/// An ALB checks a target group for gRPC in HTTP/2, without an upgrade (RFC 9113, section 3.3).
async fn begins_as_http2(stream: &TcpStream) -> bool {
    let mut start = [0; 3];
    stream.peek(&mut start).await.is_ok() && start == *b"PRI"
}

async fn handle(coordinator: &Coordinator, peer: SocketAddr, uri: &Uri) -> Response<Full<Bytes>> {
    let path = uri.path();
    if let Some(service) = service_in(path) {
        let checked = async { coordinator.service_health(&service, peer.ip())?.run().await };
        return health(checked.await);
    }
    let is_local = peer.ip().to_canonical().is_loopback();
    match (path, is_local) {
        ("/health", _) => health(async { coordinator.node_health()?.run().await }.await),
        ("/api/routes" | "/metrics", false) => text_response(
            StatusCode::FORBIDDEN,
            "text/plain",
            "forbidden: this endpoint is available only from a loopback address\n",
        ),
        ("/routes", false) => text_response(
            StatusCode::FORBIDDEN,
            "text/plain",
            "forbidden: this page is available only from a loopback address; forward the port with `ssh -L`, or open \
             /ui/routes at a server\n",
        ),
        ("/routes", true) => routes_page(coordinator, uri.query().unwrap_or_default()),
        // As in fabio.
        ("/", true) => {
            let mut response = text_response(StatusCode::SEE_OTHER, "text/plain", "see /routes\n");
            response.headers_mut().insert(LOCATION, HeaderValue::from_static("/routes"));
            response
        }
        ("/api/routes", true) => match serde_json::to_string(&coordinator.routes()) {
            Ok(routes) => text_response(StatusCode::OK, "application/json", routes),
            Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", error.to_string()),
        },
        ("/metrics", true) => {
            text_response(StatusCode::OK, "text/plain; version=0.0.4", metrics::encode(all_metrics(coordinator)))
        }
        _ => text_response(
            StatusCode::NOT_FOUND,
            "text/plain",
            "not found; the endpoints are /health, /health/SERVICE, /routes, /api/routes and /metrics\n",
        ),
    }
}

/// The service in a path of the form `/health/SERVICE`. The agent lists slots like services, with names that begin with `slots/`.
pub(super) fn service_in(path: &str) -> Option<String> {
    // The separator of namespaces is the only character of a name that clients may escape.
    let service = path.strip_prefix("/health/")?.replace("%40", "@");
    Some(service.strip_suffix("@default").unwrap_or(&service).to_owned())
}

fn all_metrics(coordinator: &Coordinator) -> Vec<metrics::Family> {
    let spans = coordinator.spans.report().map(|spans| spans.metric_families()).unwrap_or_default();
    [metric_families(&coordinator.counts()), coordinator.certificates.report().metric_families(), spans].concat()
}

fn routes_page(coordinator: &Coordinator, query: &str) -> Response<Full<Bytes>> {
    let table = coordinator.table.borrow().clone();
    let page = RoutesPage {
        routes: table.summaries(),
        problems: coordinator.tag_problems(),
        overrides: coordinator.overrides(),
        traffic: coordinator.recent_traffic(),
        filter: routes_page::filter(query),
    };
    let mut response = text_response(StatusCode::OK, "text/html; charset=utf-8", page.to_string());
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(routes_page::POLICY));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

pub(super) fn health(outcome: Result<(), Unhealthy>) -> Response<Full<Bytes>> {
    let Err(reason) = outcome else { return text_response(StatusCode::OK, "text/plain", "OK\n") };
    let is_unknown = reason == Unhealthy::UnknownService;
    let status = if is_unknown { StatusCode::NOT_FOUND } else { StatusCode::SERVICE_UNAVAILABLE };
    text_response(status, "text/plain", format!("{reason}\n"))
}

pub(super) fn text_response(
    status: StatusCode,
    content_type: &'static str,
    text: impl Into<Bytes>,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
