//! HTTP over a byte stream: [`forward`] is the client side, [`serve_connection`] the server side.

use crate::server::body_timeout::MinRateBody;
use crate::server::connection_info::ConnectionInfo;
use crate::server::connections::{ConnectionSlot, GuardedBody};
use crate::tunnel::early_response::EarlyResponse;
use crate::{
    HttpError, Revocation,
    server::{compression, escape_ids},
};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use futures::future::BoxFuture;
use futures::future::{Either, FutureExt, TryFutureExt, ready};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::http1 as client;
use hyper::server::conn::{http1 as server, http2};
use hyper::service::{Service, service_fn};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Time limit for the response's headers, counted from the last frame of the request. The body has none.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a request that changes something. A CSI plugin has two minutes to create a volume.
const MUTATION_TIMEOUT: Duration = Duration::from_secs(150);

/// Maximum time that a blocking query (`?index=`) waits.
pub const WAIT_MAX: Duration = Duration::from_secs(300);
/// Maximum size of a request's headers and URL together, which are kept until they are complete.
const HEAD_BYTES_MAX: usize = 32 << 10;
/// Time limit for receiving a request's headers. Longer than clients keep idle connections for reuse.
const HEADER_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of concurrent requests on an HTTP/2 connection.
const H2_STREAMS_MAX: u32 = 32;
/// How much of a request or response is buffered for its reader on an HTTP/2 connection.
const H2_WINDOW_BYTES: u32 = 64 << 10;
/// Interval of HTTP/2 pings. A connection is closed if one is still unanswered at the next.
const H2_PING_INTERVAL: Duration = Duration::from_secs(30);
const RETIREMENT_GRACE: Duration = Duration::from_secs(1);

/// Forwards a request over the stream and returns the response as it arrives. A websocket continues over the same
/// stream. The caller must have checked the request's `Host` and `Origin`, which are not passed on.
pub fn forward(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request,
) -> BoxFuture<'static, Result<Response, HttpError>> {
    forward_boxed(Box::new(stream), request)
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Neither generic nor `async` nor inlined, or each calling crate would compile hyper's client again.
#[inline(never)]
fn forward_boxed(stream: Box<dyn Stream>, request: Request) -> BoxFuture<'static, Result<Response, HttpError>> {
    Box::pin(exchange(stream, request))
}

async fn exchange(stream: Box<dyn Stream>, mut request: Request) -> Result<Response, HttpError> {
    let failed =
        |error: hyper::Error| HttpError::internal(format!("failed to forward the request: {error}; try again"));
    let is_upgrade = request.headers().contains_key(header::UPGRADE);
    let revocation = request.extensions_mut().remove().unwrap_or_else(Revocation::never);
    let downstream = is_upgrade.then(|| hyper::upgrade::on(&mut request));
    if !is_upgrade {
        remove_hop_headers(request.headers_mut());
    }
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("localhost"));
    request.headers_mut().remove(header::ORIGIN);
    crate::Source::set_header(&mut request);
    let (mut sender, connection) =
        client::handshake(TokioIo::new(EarlyResponse { stream, is_upgrade })).await.map_err(failed)?;
    let connection = Connection(tokio::spawn(async move { drop(connection.with_upgrades().await) }));
    let timeout = response_timeout(&request);
    let (frame_sent, mut frames_sent) = watch::channel(());
    let request = request.map(|body| {
        Body::new(body.map_frame(move |frame| {
            frame_sent.send_replace(());
            frame
        }))
    });
    let mut pending = pin!(sender.send_request(request));
    let pending = loop {
        tokio::select! {
            pending = &mut pending => break Some(pending),
            // A snapshot may take long to send.
            Ok(()) = frames_sent.changed() => {}
            () = sleep(timeout) => break None,
        }
    };
    let timed_out = || {
        let seconds = timeout.as_secs();
        HttpError::new(StatusCode::GATEWAY_TIMEOUT, format!("the forwarded request timed out after {seconds} s"))
    };
    let mut response = pending.ok_or_else(timed_out)?.map_err(failed)?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        if let Some(downstream) = downstream {
            tokio::spawn(relay_upgraded(downstream, hyper::upgrade::on(&mut response), connection, revocation));
        }
        return Ok(response.map(Body::new));
    }
    remove_hop_headers(response.headers_mut());
    // The body owns the connection, so dropping the body closes it. An idle connection would not notice that
    // its reader is gone.
    Ok(response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _held = &connection;
            frame
        }))
    }))
}

fn response_timeout(request: &Request) -> Duration {
    let waits = |query: &str| query.split('&').any(|pair| pair.starts_with("index=") && pair != "index=0");
    if request.uri().query().is_some_and(waits) {
        RESPONSE_TIMEOUT + WAIT_MAX
    } else if request.method().is_safe() {
        RESPONSE_TIMEOUT
    } else {
        MUTATION_TIMEOUT
    }
}

/// Serves requests from the stream until its other end is dropped or sends no request for too long.
pub async fn serve_connection(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, router: Router) {
    serve_boxed(Box::new(stream), router).await;
}

/// Like [`forward_boxed`], for hyper's server.
#[inline(never)]
fn serve_boxed(stream: Box<dyn Stream>, router: Router) -> BoxFuture<'static, ()> {
    Box::pin(serve_http1(stream, router, None, ConnectionInfo::default(), std::future::pending()))
}

/// Like [`serve_connection`], for a connection that counts towards a limit. Once `retired` resolves, the
/// connection ends after its current request.
pub(crate) async fn serve_http1(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: Router,
    slot: Option<Arc<ConnectionSlot>>,
    connection: ConnectionInfo,
    retired: impl Future<Output = ()>,
) {
    let counted_slot = slot.clone();
    let mut server = server::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    let served = pin!(server.serve_connection(TokioIo::new(stream), service(router, slot, connection)).with_upgrades());
    let served = until_retired(served, retired, |served| served.graceful_shutdown()).await;
    if let Err(error) = served {
        tracing::debug!(%error, "HTTP/1 connection ended with an error");
        counted_slot.iter().for_each(|slot| slot.count_error(&error));
    }
}

/// Like [`serve_connection`], for a client that speaks HTTP/2, as those of gRPC do.
pub(crate) async fn serve_http2(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: Router,
    slot: Arc<ConnectionSlot>,
    connection: ConnectionInfo,
    retired: impl Future<Output = ()>,
) {
    let mut server = http2::Builder::new(TokioExecutor::new());
    server
        .timer(TokioTimer::new())
        .max_concurrent_streams(H2_STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .initial_stream_window_size(H2_WINDOW_BYTES)
        .initial_connection_window_size(H2_WINDOW_BYTES)
        .max_send_buf_size(H2_WINDOW_BYTES as usize)
        .keep_alive_interval(Some(H2_PING_INTERVAL))
        .keep_alive_timeout(H2_PING_INTERVAL);
    let served =
        pin!(server.serve_connection(TokioIo::new(stream), service(router, Some(Arc::clone(&slot)), connection)));
    let served = until_retired(served, retired, |served| served.graceful_shutdown()).await;
    if let Err(error) = served {
        tracing::debug!(%error, "HTTP/2 connection ended with an error");
        slot.count_error(&error);
    }
}

/// Drives a connection. After `retired`, its requests have [`RETIREMENT_GRACE`] to finish.
async fn until_retired<C: Future<Output = hyper::Result<()>>>(
    mut connection: Pin<&mut C>,
    retired: impl Future<Output = ()>,
    shut_down: impl FnOnce(Pin<&mut C>),
) -> hyper::Result<()> {
    tokio::select! {
        biased;
        ended = connection.as_mut() => return ended,
        () = retired => shut_down(connection.as_mut()),
    }
    Box::pin(tokio::time::timeout(RETIREMENT_GRACE, connection)).await.unwrap_or(Ok(()))
}

/// The service that handles the requests of one connection.
fn service(
    router: Router,
    slot: Option<Arc<ConnectionSlot>>,
    connection: ConnectionInfo,
) -> impl Service<
    Request<Incoming>,
    Response = Response<GuardedBody>,
    Error = Infallible,
    Future = impl Future<Output = Result<Response<GuardedBody>, Infallible>> + Send + 'static,
> {
    let router = TowerToHyperService::new(router);
    service_fn(move |mut request: Request<Incoming>| {
        if let Some(uri) = escape_ids::escape_id_slashes(request.uri()) {
            *request.uri_mut() = uri;
        }
        connection.add_to(request.extensions_mut());
        let accepts_gzip = compression::accepts_gzip(request.headers());
        let guard = slot.clone().map(ConnectionSlot::begin_request);
        let response = match compression::reject_compressed_request(request.headers()) {
            Some(rejection) => Either::Left(ready(Ok(rejection))),
            None => Either::Right(router.call(request.map(MinRateBody::new))),
        };
        // Not an async block, whose future would hold the request twice while thousands of them wait.
        let response = response.and_then(move |response| {
            if accepts_gzip {
                Either::Left(Box::pin(compression::compressed(response)).map(Ok))
            } else {
                Either::Right(ready(Ok::<_, Infallible>(response)))
            }
        });
        response.map_ok(move |response| response.map(|body| GuardedBody { body, _guard: guard }))
    })
}

/// Removes headers that describe a single connection and not the message.
fn remove_hop_headers(headers: &mut HeaderMap) {
    for name in [header::CONNECTION, header::TRANSFER_ENCODING, header::UPGRADE] {
        headers.remove(name);
    }
}

async fn relay_upgraded(downstream: OnUpgrade, upstream: OnUpgrade, connection: Connection, revocation: Revocation) {
    let both: Result<(Upgraded, Upgraded), _> = tokio::try_join!(downstream, upstream);
    if let Ok((downstream, upstream)) = both {
        let mut downstream = TokioIo::new(downstream);
        let mut upstream = TokioIo::new(upstream);
        tokio::select! {
            _ = copy_bidirectional(&mut downstream, &mut upstream) => {}
            () = revocation => {}
        }
    }
    drop(connection);
}

/// The task that drives a connection. It is aborted on drop.
struct Connection(JoinHandle<()>);

impl Drop for Connection {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Bytes;
    use axum::routing::{get, post};
    use futures::{StreamExt, stream};
    use std::convert::Infallible;
    use std::sync::Arc;

    fn request(path: &str) -> Request {
        Request::builder().uri(path).header("Host", "n1").body(Body::empty()).expect("a request")
    }

    #[tokio::test]
    async fn dropping_a_response_ends_its_source() {
        let alive = Arc::new(());
        let watched = Arc::downgrade(&alive);
        let endless = stream::once(async { Ok::<_, Infallible>("first") }).chain(stream::pending());
        let held = endless.map(move |item| {
            let _held = &alive;
            item
        });
        let held = Arc::new(std::sync::Mutex::new(Some(held)));
        let body =
            move || async move { Body::from_stream(held.lock().expect("not poisoned").take().expect("one request")) };
        let (client_end, server_end) = tokio::io::duplex(1024);
        tokio::spawn(serve_connection(server_end, Router::new().route("/log", get(body))));
        let mut response = forward(client_end, request("/log")).await.expect("a response");
        let first = response.body_mut().frame().await.expect("a frame").expect("no error");
        assert_eq!(first.into_data().expect("data"), "first");
        drop(response);
        for _ in 0..200 {
            if watched.upgrade().is_none() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(watched.upgrade().is_none(), "the source was not dropped");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_upload_with_a_slow_handler_succeeds() {
        async fn carry_out(body: Bytes) -> String {
            sleep(Duration::from_secs(120)).await;
            body.len().to_string()
        }
        let part = |_| async {
            sleep(Duration::from_secs(10)).await;
            Ok::<_, Infallible>(vec![0; 16 << 10])
        };
        let body = Body::from_stream(stream::iter(0..20).then(part));
        let (client_end, server_end) = tokio::io::duplex(1024);
        tokio::spawn(serve_connection(server_end, Router::new().route("/", post(carry_out))));
        let request = Request::post("/").header("Host", "n1").body(body).expect("a request");
        let pending =
            forward(client_end, request).await.expect("a response").into_body().collect().await.expect("a body");
        assert_eq!(pending.to_bytes(), (20 * (16 << 10)).to_string());
    }

    #[tokio::test]
    async fn a_closed_stream_is_an_error() {
        let (client_end, server_end) = tokio::io::duplex(1024);
        drop(server_end);
        let error = forward(client_end, request("/")).await.expect_err("the peer is gone");
        assert!(error.text().contains("failed to forward"), "{error:?}");
    }

    #[tokio::test]
    async fn an_early_response_is_read_after_a_failed_write() {
        use tokio::io::AsyncWriteExt;
        let (closed, _) = tokio::io::duplex(1024);
        let (from_server, mut server) = tokio::io::duplex(1024);
        let (body_polled, is_polled) = tokio::sync::oneshot::channel();
        let body = Body::from_stream(stream::once(async move {
            body_polled.send(()).expect("the test waits");
            Ok::<_, Infallible>("body")
        }));
        let request = Request::put("/").body(body).expect("a request");
        let (response, ()) = tokio::join!(forward(tokio::io::join(from_server, closed), request), async {
            is_polled.await.expect("the body is sent");
            let _ = server.write_all(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n").await;
        });
        assert_eq!(response.expect("a response").status(), StatusCode::FORBIDDEN);
    }
}
