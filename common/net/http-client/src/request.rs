//! One request and its response.

use crate::error::within;
use crate::proxy::Proxy;
use crate::transport::dial_proxy;
use crate::url::{authority, host_and_port};
use crate::{Error, Io, Proxies, RESPONSE_TIMEOUT, Tls, connect, handshake};
use bytes::Bytes;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::header::{HeaderValue, PROXY_AUTHORIZATION};
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use std::io;
use std::pin::Pin;
use std::time::Duration;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Sends a request to the host of `uri` and returns the head of the response. The request has its own path and `Host`
/// header. With `is_insecure`, the server's certificate is not verified.
pub async fn send<B>(
    uri: &Uri,
    is_insecure: bool,
    proxies: &Proxies,
    request: Request<B>,
) -> Result<Response<Incoming>, Error>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    send_with_timeout(RESPONSE_TIMEOUT, uri, is_insecure, proxies, request).await
}

/// Like [`send`], with another limit than [`RESPONSE_TIMEOUT`].
pub async fn send_with_timeout<B>(
    limit: Duration,
    uri: &Uri,
    is_insecure: bool,
    proxies: &Proxies,
    request: Request<B>,
) -> Result<Response<Incoming>, Error>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let tls = || if is_insecure { Ok(Tls::insecure()) } else { Tls::system() };
    send_with_tls(limit, uri, tls, proxies, request).await
}

/// Like [`send_with_timeout`]. `tls` says how to verify the server, and is only called for `https://`.
pub async fn send_with_tls<B>(
    limit: Duration,
    uri: &Uri,
    tls: impl FnOnce() -> Result<Tls, Error>,
    proxies: &Proxies,
    mut request: Request<B>,
) -> Result<Response<Incoming>, Error>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let (host, port) = host_and_port(uri)?;
    let is_tls = uri.scheme_str() == Some("https");
    let stream = match proxies.select(is_tls, &host, port)? {
        // Proxies commonly allow tunnels only to port 443, so plain requests are forwarded.
        Some(proxy) if !is_tls => {
            address_to_proxy(&mut request, uri, &proxy).map_err(Error::InvalidRequest)?;
            dial_proxy(&proxy).await?
        }
        _ => connect(proxies, is_tls, &host, port).await?,
    };
    let response = async {
        if !is_tls {
            return exchange(stream, request, None).await;
        }
        exchange(handshake(stream, &tls()?, &host).await?, request, None).await
    };
    within(limit, "waiting for a response", response).await
}

/// Sends a request on a stream and returns the head of the response, which may have at most `head_bytes_max` bytes.
/// The connection is closed when this future or the response's body is dropped.
pub async fn exchange<B>(
    stream: impl Io + 'static,
    request: Request<B>,
    head_bytes_max: Option<usize>,
) -> Result<Response<Incoming>, Error>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let request = request.map(|body| body.map_err(io::Error::other).boxed_unsync());
    exchange_boxed(Box::new(stream), request, head_bytes_max).await
}

/// Neither generic nor `async` nor inlined, or each calling crate would compile hyper's client again.
#[inline(never)]
fn exchange_boxed(
    stream: Box<dyn Io>,
    request: Request<UnsyncBoxBody<Bytes, io::Error>>,
    head_bytes_max: Option<usize>,
) -> Pin<Box<dyn Future<Output = Result<Response<Incoming>, Error>> + Send>> {
    let mut builder = http1::Builder::new();
    if let Some(bytes_max) = head_bytes_max {
        builder.max_buf_size(bytes_max);
    }
    Box::pin(async move {
        let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(Error::Http)?;
        tokio::spawn(async move { drop(connection.await) });
        sender.send_request(request).await.map_err(Error::Http)
    })
}

/// Reads a whole body of at most `bytes_max` bytes.
pub async fn read_body(mut body: Incoming, bytes_max: usize) -> Result<Bytes, Error> {
    let mut bytes = Vec::new();
    while let Some(chunk) = next_chunk(&mut body).await? {
        if chunk.len() > bytes_max - bytes.len() {
            return Err(Error::BodyTooLarge(bytes_max));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes.into())
}

/// The next data of a body, which is empty for trailers; `None` at its end.
pub(crate) async fn next_chunk(body: &mut Incoming) -> Result<Option<Bytes>, Error> {
    let frame = body.frame().await.transpose().map_err(Error::Http)?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Rewrites a request to the absolute form that a proxy forwards (RFC 9112, section 3.2.2).
pub(crate) fn address_to_proxy<B>(
    request: &mut Request<B>,
    uri: &Uri,
    proxy: &Proxy,
) -> Result<(), hyper::http::Error> {
    *request.uri_mut() = format!("http://{}{}", authority(uri), request.uri()).parse::<Uri>()?;
    if let Some(value) = &proxy.authorization {
        request.headers_mut().insert(PROXY_AUTHORIZATION, HeaderValue::try_from(value)?);
    }
    Ok(())
}
