//! HTTP over a byte stream: `forward` is the client side, `answer` the server side.

use crate::clients::{Answering, Place};
use crate::early_response::EarlyResponse;
use crate::pace::Paced;
use crate::{Endpoints, HttpError, Until, encoding, slashes};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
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
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Time limit for the response's headers, from the last part of the request. The body has none.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// The same for a request that changes something. A storage plugin has two minutes to make a volume.
const DONE_WITHIN: Duration = Duration::from_secs(150);

/// Maximum time that a blocking query (`?index=`) waits.
pub const WAIT_MAX: Duration = Duration::from_secs(300);
/// Maximum size of a request's headers and URL together, which are kept until they are complete.
const HEAD_BYTES_MAX: usize = 32 << 10;
/// Time limit for receiving a request's headers. Longer than clients keep idle connections for reuse.
const ASKED_WITHIN: Duration = Duration::from_secs(120);
/// Maximum number of requests at once on a connection of HTTP/2.
const CALLS_MAX: u32 = 32;
/// How much of a request, or of an answer, may wait for its reader on such a connection.
const CALL_BYTES_MAX: u32 = 64 << 10;
/// How often such a connection is checked. Without an answer until the next time, it is closed.
const PING_EVERY: Duration = Duration::from_secs(30);

/// Forwards a request over the stream and returns the response as it arrives. A websocket continues over the
/// same stream. Whoever forwards has checked for which name the request is, and which page made it.
pub async fn forward(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    mut request: Request,
) -> Result<Response, HttpError> {
    let gone = |error: hyper::Error| HttpError::internal(format!("failed to forward the request: {error}; try again"));
    let is_upgrade = request.headers().contains_key(header::UPGRADE);
    let until = request.extensions_mut().remove().unwrap_or_else(Until::never);
    let asker = is_upgrade.then(|| hyper::upgrade::on(&mut request));
    if !is_upgrade {
        drop_own(request.headers_mut());
    }
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("localhost"));
    request.headers_mut().remove(header::ORIGIN);
    let (mut sender, connection) =
        client::handshake(TokioIo::new(EarlyResponse { stream, is_upgrade })).await.map_err(gone)?;
    let connection = Connection(tokio::spawn(async move { drop(connection.with_upgrades().await) }));
    let patience = patience(&request);
    let (part_sent, mut parts_sent) = watch::channel(());
    let request = request.map(|body| {
        Body::new(body.map_frame(move |frame| {
            part_sent.send_replace(());
            frame
        }))
    });
    let mut answer = pin!(sender.send_request(request));
    let answer = loop {
        tokio::select! {
            answer = &mut answer => break Some(answer),
            // A snapshot may take long to send.
            Ok(()) = parts_sent.changed() => {}
            () = sleep(patience) => break None,
        }
    };
    let silent = || {
        let seconds = patience.as_secs();
        HttpError::new(StatusCode::GATEWAY_TIMEOUT, format!("no response to the forwarded request within {seconds} s"))
    };
    let mut response = answer.ok_or_else(silent)?.map_err(gone)?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        if let Some(asker) = asker {
            tokio::spawn(join(asker, hyper::upgrade::on(&mut response), connection, until));
        }
        return Ok(response.map(Body::new));
    }
    drop_own(response.headers_mut());
    // The body owns the connection, so dropping the body closes it. An idle connection would not notice that
    // its reader is gone.
    Ok(response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _held = &connection;
            frame
        }))
    }))
}

fn patience(request: &Request) -> Duration {
    let waits = |query: &str| query.split('&').any(|pair| pair.starts_with("index=") && pair != "index=0");
    match request.method().is_safe() {
        _ if request.uri().query().is_some_and(waits) => ANSWER_WITHIN + WAIT_MAX,
        true => ANSWER_WITHIN,
        false => DONE_WITHIN,
    }
}

/// Serves requests from the stream until its other end is dropped or sends no request for too long.
pub async fn answer(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, router: Router) {
    answer_client(stream, router, None, None).await;
}

/// Like [`answer`], for a connection that has a place among others.
pub(crate) async fn answer_client(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: Router,
    place: Option<Arc<Place>>,
    endpoints: Option<Endpoints>,
) {
    let counting = place.clone();
    let mut server = server::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(ASKED_WITHIN).max_buf_size(HEAD_BYTES_MAX);
    let served = server.serve_connection(TokioIo::new(stream), service(router, place, endpoints)).with_upgrades().await;
    if let Err(error) = served {
        tracing::debug!(%error, "a request was broken off");
        counting.iter().for_each(|place| place.count_end(&error));
    }
}

/// Like [`answer`], for a client that speaks HTTP/2, as those of gRPC do.
pub(crate) async fn answer_http2(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: Router,
    place: Arc<Place>,
    endpoints: Option<Endpoints>,
) {
    let mut server = http2::Builder::new(TokioExecutor::new());
    server
        .timer(TokioTimer::new())
        .max_concurrent_streams(CALLS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .initial_stream_window_size(CALL_BYTES_MAX)
        .initial_connection_window_size(CALL_BYTES_MAX)
        .max_send_buf_size(CALL_BYTES_MAX as usize)
        .keep_alive_interval(Some(PING_EVERY))
        .keep_alive_timeout(PING_EVERY);
    let served =
        server.serve_connection(TokioIo::new(stream), service(router, Some(Arc::clone(&place)), endpoints)).await;
    if let Err(error) = served {
        tracing::debug!(%error, "a connection was broken off");
        place.count_end(&error);
    }
}

/// What answers the requests of one connection.
fn service(
    router: Router,
    place: Option<Arc<Place>>,
    endpoints: Option<Endpoints>,
) -> impl Service<
    Request<Incoming>,
    Response = Response<Answering>,
    Error = Infallible,
    Future = impl Future<Output = Result<Response<Answering>, Infallible>> + Send + 'static,
> {
    let router = TowerToHyperService::new(router);
    service_fn(move |mut request: Request<Incoming>| {
        if let Some(uri) = slashes::in_one_segment(request.uri()) {
            *request.uri_mut() = uri;
        }
        if let Some(endpoints) = endpoints {
            request.extensions_mut().insert(endpoints);
        }
        let accepts_gzip = encoding::accepts_gzip(request.headers());
        let busy = place.clone().map(Place::begin);
        let response = match encoding::refusal(request.headers()) {
            Some(refusal) => Either::Left(ready(Ok(refusal))),
            None => Either::Right(router.call(request.map(Paced::new))),
        };
        // Combined without an async block, which would keep room for the request twice while thousands wait.
        let response = response.and_then(move |response| match accepts_gzip {
            true => Either::Left(Box::pin(encoding::compressed(response)).map(Ok)),
            false => Either::Right(ready(Ok::<_, Infallible>(response))),
        });
        response.map_ok(move |response| response.map(|body| Answering { body, _busy: busy }))
    })
}

/// Removes headers that describe a single connection and not the message.
fn drop_own(headers: &mut HeaderMap) {
    for name in [header::CONNECTION, header::TRANSFER_ENCODING, header::UPGRADE] {
        headers.remove(name);
    }
}

async fn join(asker: OnUpgrade, answerer: OnUpgrade, connection: Connection, until: Until) {
    let both: Result<(Upgraded, Upgraded), _> = tokio::try_join!(asker, answerer);
    if let Ok((asker, answerer)) = both {
        let (mut asker, mut answerer) = (TokioIo::new(asker), TokioIo::new(answerer));
        tokio::select! {
            _ = copy_bidirectional(&mut asker, &mut answerer) => {}
            () = until => {}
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
    async fn an_answer_that_nobody_reads_any_more_ends_at_its_source() {
        let alive = Arc::new(());
        let watched = Arc::downgrade(&alive);
        let endless = stream::once(async { Ok::<_, Infallible>("first") }).chain(stream::pending());
        let held = endless.map(move |item| {
            let _held = &alive;
            item
        });
        let held = Arc::new(std::sync::Mutex::new(Some(held)));
        let body =
            move || async move { Body::from_stream(held.lock().expect("one asker").take().expect("one request")) };
        let (near, far) = tokio::io::duplex(1024);
        tokio::spawn(answer(far, Router::new().route("/log", get(body))));
        let mut response = forward(near, request("/log")).await.expect("an answer");
        let first = response.body_mut().frame().await.expect("a frame").expect("no error");
        assert_eq!(first.into_data().expect("data"), "first");
        drop(response);
        for _ in 0..200 {
            if watched.upgrade().is_none() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(watched.upgrade().is_none(), "the source goes on for nobody");
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_takes_minutes_to_send_and_minutes_to_carry_out_is_answered() {
        async fn carry_out(body: Bytes) -> String {
            sleep(Duration::from_secs(120)).await;
            body.len().to_string()
        }
        let part = |_| async {
            sleep(Duration::from_secs(10)).await;
            Ok::<_, Infallible>(vec![0; 16 << 10])
        };
        let body = Body::from_stream(stream::iter(0..20).then(part));
        let (near, far) = tokio::io::duplex(1024);
        tokio::spawn(answer(far, Router::new().route("/", post(carry_out))));
        let request = Request::post("/").header("Host", "n1").body(body).expect("a request");
        let answer = forward(near, request).await.expect("an answer").into_body().collect().await.expect("a body");
        assert_eq!(answer.to_bytes(), (20 * (16 << 10)).to_string());
    }

    #[tokio::test]
    async fn a_dead_stream_is_an_error_that_says_so() {
        let (near, far) = tokio::io::duplex(1024);
        drop(far);
        let error = forward(near, request("/")).await.expect_err("nobody is there");
        assert!(error.text().contains("failed to forward"), "{error:?}");
    }

    #[tokio::test]
    async fn a_refusal_is_read_though_the_request_can_no_longer_be_written() {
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
