//! Transfers of any length to one host, on keep-alive connections. Only a lack of progress is a timeout.

use crate::error::within;
use crate::proxy::Proxy;
use crate::request::{address_to_proxy, next_chunk};
use crate::transport::dial_proxy;
use crate::url::host_and_port;
use crate::{Error, Io, Proxies, RESPONSE_TIMEOUT, Tls, open};
use bytes::Bytes;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Notify};

/// Servers close idle connections, and a request that crosses that would fail.
const IDLE_MAX: Duration = Duration::from_secs(4);

type BoxBody = UnsyncBoxBody<Bytes, io::Error>;

/// The host is reached directly if that works, and otherwise through its proxy.
pub struct Pool {
    proxies: Proxies,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    idle: Vec<(Connection, Instant)>,
    needs_proxy: bool,
}

struct Connection {
    sender: http1::SendRequest<BoxBody>,
    /// The proxy that forwards its plain requests.
    forwarder: Option<Proxy>,
}

impl Pool {
    pub fn new(proxies: Proxies) -> Self {
        Self { proxies, state: Mutex::default() }
    }

    /// Returns the whole response. The request has its own path and `Host` header.
    pub async fn fetch<B>(&self, uri: &Uri, request: Request<B>, bytes_max: usize) -> Result<(StatusCode, Bytes), Error>
    where
        B: Body<Data = Bytes, Error = Infallible> + Send + 'static,
    {
        // Each part of the body that the connection takes counts as progress.
        let progress = Arc::new(Notify::new());
        let request = request.map(|body| {
            if body.is_end_stream() {
                return body.map_err(io::Error::other).boxed_unsync();
            }
            let progress = Arc::clone(&progress);
            let watched = body.map_frame(move |frame| {
                progress.notify_one();
                frame
            });
            watched.map_err(io::Error::other).boxed_unsync()
        });
        let stalled = async { while tokio::time::timeout(RESPONSE_TIMEOUT, progress.notified()).await.is_ok() {} };
        let idle = self.take_idle().await;
        let is_reused = idle.is_some();
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.connect(uri).await?,
        };
        let spare = if is_reused { copy_of_bodiless(&request) } else { None };
        let mut response = match (connection.send(uri, request, stalled).await, spare) {
            // The server may close a keep-alive connection at any time (RFC 9112, section 9.3.1).
            (Err(Error::Http(_)), Some(request)) => {
                connection = self.connect(uri).await?;
                connection.send(uri, request, tokio::time::sleep(RESPONSE_TIMEOUT)).await?
            }
            (sent, _) => sent?,
        };

        let mut bytes = Vec::new();
        while let Some(chunk) =
            within(RESPONSE_TIMEOUT, "reading the response", next_chunk(response.body_mut())).await?
        {
            if chunk.len() > bytes_max - bytes.len() {
                return Err(Error::BodyTooLarge(bytes_max));
            }
            bytes.extend_from_slice(&chunk);
        }
        if response.status().is_success()
            && matches!(tokio::time::timeout(IDLE_MAX, connection.sender.ready()).await, Ok(Ok(())))
        {
            self.state.lock().await.idle.push((connection, Instant::now()));
        }
        Ok((response.status(), bytes.into()))
    }

    async fn take_idle(&self) -> Option<Connection> {
        let mut state = self.state.lock().await;
        state.idle.retain(|(connection, since)| connection.sender.is_ready() && since.elapsed() < IDLE_MAX);
        state.idle.pop().map(|(connection, _)| connection)
    }

    async fn connect(&self, uri: &Uri) -> Result<Connection, Error> {
        let needs_proxy = self.state.lock().await.needs_proxy;
        if !needs_proxy {
            let direct = within(RESPONSE_TIMEOUT, "connecting", dial(uri, &Proxies::default())).await;
            if direct.is_ok() || (self.proxies.http.is_empty() && self.proxies.https.is_empty()) {
                return direct;
            }
        }
        let proxied = within(RESPONSE_TIMEOUT, "connecting", dial(uri, &self.proxies)).await;
        self.state.lock().await.needs_proxy = proxied.is_ok();
        proxied
    }
}

impl Connection {
    /// Returns the head of the response, unless `stalled` completes first.
    async fn send(
        &mut self,
        uri: &Uri,
        mut request: Request<BoxBody>,
        stalled: impl Future<Output = ()>,
    ) -> Result<Response<Incoming>, Error> {
        if let Some(proxy) = &self.forwarder {
            address_to_proxy(&mut request, uri, proxy).map_err(Error::InvalidRequest)?;
        }
        tokio::select! {
            response = self.sender.send_request(request) => response.map_err(Error::Http),
            () = stalled => Err(Error::Timeout { operation: "waiting for a response", limit: RESPONSE_TIMEOUT }),
        }
    }
}

/// `None` if the request cannot be sent twice. Only the caller can repeat a body.
fn copy_of_bodiless(request: &Request<BoxBody>) -> Option<Request<BoxBody>> {
    if !request.body().is_end_stream() || !request.method().is_idempotent() {
        return None;
    }
    let mut copy = Request::new(BoxBody::default());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}

async fn dial(uri: &Uri, proxies: &Proxies) -> Result<Connection, Error> {
    let (host, port) = host_and_port(uri)?;
    let tls = if uri.scheme_str() == Some("https") { Some(Tls::system()?) } else { None };
    let forwarder = if tls.is_some() { None } else { proxies.select(false, &host, port)? };
    let stream: Box<dyn Io> = match &forwarder {
        Some(proxy) => Box::new(dial_proxy(proxy).await?),
        None => open(proxies, tls.as_ref(), &host, port).await?,
    };
    let (sender, connection) = http1::Builder::new().handshake(TokioIo::new(stream)).await.map_err(Error::Http)?;
    tokio::spawn(async move { drop(connection.await) });
    Ok(Connection { sender, forwarder })
}
