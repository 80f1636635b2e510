//! Compresses responses for clients that accept gzip, as those of Nomad and Consul do. The process that renders a
//! response compresses it; those that forward it leave it as it is.

use crate::HttpError;
use axum::body::{Body, HttpBody, to_bytes};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use std::io::{self, Read, Write};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Shorter responses fit into the first packets of a connection, so they would arrive no sooner.
const PLAIN_BYTES_MAX: u64 = 14 << 10;

/// Limits concurrent compression. Further responses are sent uncompressed: a change that wakes thousands of blocking
/// queries must not take all CPUs.
static PERMITS: Semaphore = Semaphore::const_new(2);

/// The error response for a compressed request. Clients of Nomad and Consul send none.
pub(crate) fn reject_compressed_request(headers: &HeaderMap) -> Option<Response> {
    let encoding = headers.get(header::CONTENT_ENCODING).filter(|encoding| *encoding != "identity")?;
    let encoding = String::from_utf8_lossy(encoding.as_bytes());
    let text = format!("unsupported Content-Encoding `{encoding}`: send the body uncompressed, without this header");
    let error = HttpError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text);
    Some(([(header::ACCEPT_ENCODING, "identity")], error).into_response())
}

pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|offer| {
        let (name, weight) = offer.split_once(';').unwrap_or((offer, ""));
        let weight = weight.trim().strip_prefix("q=").and_then(|weight| weight.parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight != Some(0.0)
    })
}

/// Compresses the response if its body is long text. Streams stay as they are: their length is not known.
pub(crate) async fn compressed(response: Response) -> Response {
    let is_long = response.body().size_hint().exact().is_some_and(|bytes| bytes > PLAIN_BYTES_MAX);
    let is_compressed = response.headers().contains_key(header::CONTENT_ENCODING);
    if !is_long || is_compressed || !is_text(response.headers()) {
        return response;
    }
    let Ok(permit) = PERMITS.try_acquire() else { return response };
    let (mut parts, body) = response.into_parts();
    match gzip(body, permit).await {
        Ok(compressed) => {
            parts.headers.remove(header::CONTENT_LENGTH);
            parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            parts.headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
            Response::from_parts(parts, Body::from(compressed))
        }
        Err(error) => error.into_response(),
    }
}

/// Compresses a body that is sent many times, if it is long enough for that to help.
pub fn gzip_if_long(text: &[u8]) -> Option<Vec<u8>> {
    (text.len() as u64 > PLAIN_BYTES_MAX).then(|| encode(text).ok()).flatten()
}

/// `None` if the data are invalid, or longer than `bytes_max` when decompressed.
pub fn gunzip(compressed: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    GzDecoder::new(compressed).take(bytes_max as u64 + 1).read_to_end(&mut text).ok()?;
    (text.len() <= bytes_max).then_some(text)
}

fn encode(text: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text)?;
    encoder.finish()
}

fn is_text(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.starts_with("application/json") || kind.starts_with("text/")
}

async fn gzip(body: Body, permit: SemaphorePermit<'static>) -> Result<Vec<u8>, HttpError> {
    let text = to_bytes(body, usize::MAX).await.map_err(failed)?;
    let compressed = tokio::task::spawn_blocking(move || {
        // Held until the work is done, even if the client has gone by then.
        let _permit = permit;
        encode(&text)
    });
    compressed.await.map_err(failed)?.map_err(failed)
}

fn failed(error: impl std::fmt::Display) -> HttpError {
    HttpError::internal(format!("failed to compress the response: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::extract::{Path, Request};
    use axum::routing::get;
    use flate2::read::GzDecoder;
    use futures::stream;
    use std::convert::Infallible;
    use std::io::Read;

    const LONG: usize = PLAIN_BYTES_MAX as usize + 1;

    /// The path is the length of the response, or `/stream` for a stream.
    fn source() -> Router {
        let json = || [(header::CONTENT_TYPE, "application/json")];
        let whole = async move |Path(bytes): Path<usize>| (json(), "x".repeat(bytes));
        let stream = async move || (json(), Body::from_stream(stream::iter([Ok::<_, Infallible>("x".repeat(LONG))])));
        Router::new().route("/{bytes}", get(whole)).route("/stream", get(stream))
    }

    async fn forward_to(request: Request, to: Router) -> Result<Response, HttpError> {
        let (client, server) = tokio::io::duplex(1024);
        tokio::spawn(crate::serve_connection(server, to));
        crate::forward(client, request).await
    }

    /// Sends a request with one header through a server that forwards it.
    async fn get_with_header(path: &str, name: header::HeaderName, value: &str) -> (StatusCode, HeaderMap, Vec<u8>) {
        let forwards = Router::new().fallback(async |request: Request| forward_to(request, source()).await);
        let request = Request::builder().uri(path).header(header::HOST, "n1").header(name, value);
        let request = request.body(Body::empty()).expect("a request");
        let (parts, body) = forward_to(request, forwards).await.expect("a response").into_parts();
        (parts.status, parts.headers, to_bytes(body, usize::MAX).await.expect("a body").to_vec())
    }

    #[tokio::test]
    async fn long_responses_are_compressed_if_accepted() {
        let long = format!("/{LONG}");
        let short = format!("/{PLAIN_BYTES_MAX}");
        let (_, headers, compressed) = get_with_header(&long, header::ACCEPT_ENCODING, "deflate, gzip;q=0.5").await;
        assert!(headers[header::CONTENT_ENCODING] == "gzip" && compressed.len() < LONG / 10, "{headers:?}");
        let mut text = String::new();
        GzDecoder::new(&compressed[..]).read_to_string(&mut text).expect("gzip");
        assert_eq!(text, "x".repeat(LONG));
        for (path, accepted) in [(&*short, "gzip"), (&long, "br, gzip;q=0"), (&long, "gzipped"), ("/stream", "gzip")] {
            let (_, headers, body) = get_with_header(path, header::ACCEPT_ENCODING, accepted).await;
            let is_plain = !headers.contains_key(header::CONTENT_ENCODING) && body.iter().all(|byte| *byte == b'x');
            assert!(is_plain && body.len() >= LONG - 1, "{path} {accepted}");
        }
    }

    #[tokio::test]
    async fn compressed_requests_are_refused() {
        let (status, headers, body) = get_with_header("/1", header::CONTENT_ENCODING, "gzip").await;
        assert_eq!(status, StatusCode::UNSUPPORTED_MEDIA_TYPE);
        assert!(headers[header::ACCEPT_ENCODING] == "identity" && body.ends_with(b"without this header"));
        assert_eq!(get_with_header("/1", header::CONTENT_ENCODING, "identity").await.0, StatusCode::OK);
    }
}
