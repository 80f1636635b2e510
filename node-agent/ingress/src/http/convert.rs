//! Converts between our heads and those of the HTTP/2 library.

use http::header::{CONTENT_LENGTH, HeaderName, TE};
use http::uri::{Authority, Parts, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_codec::name::{self, NameSet};
use http_codec::{Framing, Headers, OutgoingRequest, ParseError, RequestHead, ResponseHead, Version};
use std::fmt::Write;
use std::net::SocketAddr;

/// What HTTP/2 forbids (RFC 9113 section 8.2.2), and what is derived from the other parts of a head.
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

pub fn read_request(from: &http::request::Parts, has_body: bool, to: &mut RequestHead) -> Result<(), ParseError> {
    to.version = Version::Http2;
    to.keep_alive = true;
    from.method.as_str().clone_into(&mut to.method);
    read_headers(&from.headers, &mut to.headers);
    // HTTP/2 may split cookies, but HTTP/1.1 requires a single line (RFC 9113 section 8.2.3).
    if to.headers.get_all(name::COOKIE).nth(1).is_some() {
        to.headers.join(name::COOKIE, b"; ", None);
    }
    to.framing = if has_body { Framing::Chunked } else { Framing::Empty };
    to.framing = match to.content_length()? {
        Some(1..) if !has_body => return Err(ParseError::ContentLength),
        length => length.map_or(to.framing, Framing::Length),
    };
    let authority = from.uri.authority().map(|authority| authority.as_str().as_bytes());
    to.set_target(authority, from.uri.path_and_query().map_or("", PathAndQuery::as_str).as_bytes())
}

/// `has_data` says that the stream continues behind the head.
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
    from.iter().for_each(|(name, value)| to.append(name.as_str(), value));
}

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

/// The library refuses some characters that HTTP/1 clients send as they are. They are percent-encoded.
fn path_and_query(from: &OutgoingRequest<'_>) -> Result<PathAndQuery, http::uri::InvalidUri> {
    let whole = || from.query.map_or_else(|| from.path.to_owned(), |query| [from.path, "?", query].concat());
    PathAndQuery::try_from(whole()).or_else(|_| {
        let mut escaped = String::new();
        for byte in whole().bytes() {
            if byte.is_ascii_graphic() && !b"\"<>`".contains(&byte) {
                escaped.push(byte.into());
            } else {
                let _ = write!(escaped, "%{byte:02X}");
            }
        }
        PathAndQuery::try_from(escaped)
    })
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
