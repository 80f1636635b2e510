//! Converts between the heads of `http-codec`, which the proxy works on, and those of the HTTP/2 library.

use http::header::{CONTENT_LENGTH, HeaderName, TE};
use http::uri::{Authority, Parts, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_codec::name::{self, NameSet};
use http_codec::{Framing, Headers, OutgoingRequest, ParseError, RequestHead, ResponseHead, Version};
use std::fmt::Write;
use std::net::SocketAddr;

/// The headers that HTTP/2 forbids (RFC 9113 section 8.2.2), and those that are derived from other parts of a head.
const NOT_COPIED: NameSet = NameSet::of(&[
    name::CONNECTION,
    name::CONTENT_LENGTH,
    name::HOST,
    name::KEEP_ALIVE,
    name::PROXY_CONNECTION,
    name::TE,
    name::TRANSFER_ENCODING,
    name::UPGRADE,
]);

/// Fills `to` from an HTTP/2 request. `has_body` says whether the stream continues after the head.
pub fn read_request(from: &http::request::Parts, has_body: bool, to: &mut RequestHead) -> Result<(), ParseError> {
    to.version = Version::Http2;
    to.keep_alive = true;
    from.method.as_str().clone_into(&mut to.method);
    read_headers(&from.headers, &mut to.headers);
    // HTTP/2 may split cookies, but HTTP/1.1 requires a single line (RFC 9113 section 8.2.3).
    if to.headers.get_all(name::COOKIE).nth(1).is_some() {
        to.headers.join(name::COOKIE, b"; ", None);
    }
    // A body without `content-length` has an unknown length, which HTTP/1 expresses with chunks.
    to.framing = if has_body { Framing::Chunked } else { Framing::Empty };
    to.framing = match to.content_length()? {
        Some(1..) if !has_body => return Err(ParseError::ContentLength),
        length => length.map_or(to.framing, Framing::Length),
    };
    let authority = from.uri.authority().map(|authority| authority.as_str().as_bytes());
    to.set_target(authority, from.uri.path_and_query().map_or("", PathAndQuery::as_str).as_bytes())
}

/// Fills `to` from an HTTP/2 response. `has_data` says whether the stream continues after the head.
pub fn read_response(
    from: &http::response::Parts,
    has_data: bool,
    method: &str,
    to: &mut ResponseHead,
) -> Result<(), ParseError> {
    to.status = from.status.as_u16();
    to.reason.clear();
    to.keep_alive = false;
    read_headers(&from.headers, &mut to.headers);
    to.framing = match to.content_length()? {
        _ if !to.has_body(method) => Framing::Empty,
        Some(1..) if !has_data => return Err(ParseError::Truncated),
        Some(length) if length > 0 || !has_data => Framing::Length(length),
        // Trailers may follow an empty body.
        _ if has_data => Framing::Chunked,
        _ => Framing::Empty,
    };
    Ok(())
}

pub fn trailers(from: &HeaderMap) -> Box<Headers> {
    let mut trailers = Box::default();
    read_headers(from, &mut trailers);
    trailers.restrict_to_trailers();
    trailers
}

fn read_headers(from: &HeaderMap, to: &mut Headers) {
    to.clear();
    for (name, value) in from {
        to.append(name.as_str(), value);
    }
}

/// Builds the HTTP/2 request for an instance. Its `address` is the authority if the request has no valid host.
pub fn request(from: &OutgoingRequest<'_>, has_tls: bool, address: SocketAddr) -> Result<Request<()>, http::Error> {
    let mut uri = Parts::default();
    uri.scheme = Some(if has_tls { Scheme::HTTPS } else { Scheme::HTTP });
    uri.authority = Some(Authority::try_from(from.host).or_else(|_| Authority::try_from(address.to_string()))?);
    uri.path_and_query = Some(path_and_query(from)?);
    let mut request = Request::new(());
    *request.method_mut() = Method::from_bytes(from.method.as_bytes())?;
    *request.uri_mut() = Uri::from_parts(uri)?;
    *request.version_mut() = http::Version::HTTP_2;
    *request.headers_mut() = header_map(from.headers);
    if let Framing::Length(length) = from.framing {
        request.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
    if from.headers.has_entry(name::TE, "trailers") {
        request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
    }
    Ok(request)
}

/// The library refuses some characters that HTTP/1 clients send unescaped, so those are percent-encoded if need be.
fn path_and_query(from: &OutgoingRequest<'_>) -> Result<PathAndQuery, http::uri::InvalidUri> {
    if let Ok(unchanged) = PathAndQuery::try_from(request_target(from)) {
        return Ok(unchanged);
    }
    let mut escaped = String::new();
    for byte in request_target(from).bytes() {
        if byte.is_ascii_graphic() && !b"\"<>`".contains(&byte) {
            escaped.push(byte.into());
        } else {
            let _ = write!(escaped, "%{byte:02X}");
        }
    }
    PathAndQuery::try_from(escaped)
}

fn request_target(from: &OutgoingRequest<'_>) -> String {
    match from.query {
        Some(query) => [from.path, "?", query].concat(),
        None => from.path.to_owned(),
    }
}

pub fn response(from: &ResponseHead) -> Response<()> {
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::from_u16(from.status).unwrap_or(StatusCode::BAD_GATEWAY);
    *response.headers_mut() = header_map(&from.headers);
    if let Some(length) = from.announced_length() {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
    response
}

pub fn header_map(from: &Headers) -> HeaderMap {
    let mut map = HeaderMap::try_with_capacity(from.len() + 2).unwrap_or_default();
    for (name, value) in from.iter_except(NOT_COPIED) {
        // Both types accept the same bytes, and the parsers limit the number of headers to less than a map holds.
        if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value)) {
            let _ = map.try_append(name, value);
        }
    }
    map
}
