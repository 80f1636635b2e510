//! Finds a request's token. It is removed from the request, so that later code can neither see nor log it.

use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderMap, HeaderValue, Uri, header};

/// Nomad's and Consul's own headers take precedence over `Authorization`.
const HEADERS: [&str; 2] = ["x-nomad-token", "x-consul-token"];
const PARAMETER: &str = "token=";
/// Web pages cannot set headers of a websocket, except the protocols that they offer. One of these may be a token.
const PROTOCOL: &str = "token.";

/// Agent routes that need no token up front: they are open, or their handlers check the token themselves. Agents must
/// serve them even while no server is reachable.
pub const OPEN_AGENT_ROUTES: [&str; 13] = [
    "/v1/agent/health",
    "/v1/metrics",
    "/v1/agent/metrics",
    "/v1/agent/service/register",
    "/v1/agent/service/deregister/{id}",
    "/v1/agent/service/maintenance/{id}",
    "/v1/agent/maintenance",
    "/v1/agent/check/register",
    "/v1/agent/check/deregister/{id}",
    "/v1/agent/check/pass/{id}",
    "/v1/agent/check/warn/{id}",
    "/v1/agent/check/fail/{id}",
    "/v1/agent/check/update/{id}",
];

/// Removes every token from the request, and returns the first one that is not empty.
pub fn take_token(parts: &mut Parts) -> Option<String> {
    let own = HEADERS.map(|name| take_header(&mut parts.headers, name));
    let bearer = take_header(&mut parts.headers, header::AUTHORIZATION.as_str());
    let bearer = bearer.and_then(|text| text.strip_prefix("Bearer ").map(|token| token.trim().to_owned()));
    let offered = take_from_protocols(&mut parts.headers);
    let from_query = take_from_query(&mut parts.uri);
    own.into_iter().chain([bearer, offered, from_query]).flatten().find(|token| !token.is_empty())
}

/// Sets the request's token. A token that is not a valid header value cannot exist, and is left out.
pub fn set_token(parts: &mut Parts, token: &str) {
    if let Ok(value) = HeaderValue::try_from(token) {
        parts.headers.insert(HEADERS[0], value);
    }
}

fn take_header(headers: &mut HeaderMap, name: &str) -> Option<String> {
    headers.remove(name).map(|value| String::from_utf8_lossy(value.as_bytes()).trim().to_owned())
}

fn take_from_protocols(headers: &mut HeaderMap) -> Option<String> {
    let offered = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?.to_owned();
    let (own, others): (Vec<&str>, Vec<&str>) =
        offered.split(',').map(str::trim).partition(|protocol| protocol.starts_with(PROTOCOL));
    let token = own.first()?[PROTOCOL.len()..].to_owned();
    headers.remove(header::SEC_WEBSOCKET_PROTOCOL);
    let others = HeaderValue::try_from(others.join(", ")).ok().filter(|others| !others.is_empty());
    others.map(|others| headers.insert(header::SEC_WEBSOCKET_PROTOCOL, others));
    Some(token)
}

fn take_from_query(uri: &mut Uri) -> Option<String> {
    let (own, others): (Vec<&str>, Vec<&str>) =
        uri.query()?.split('&').partition(|parameter| parameter.starts_with(PARAMETER));
    let token = own.first()?[PARAMETER.len()..].to_owned();
    let rest = if others.is_empty() { String::new() } else { format!("?{}", others.join("&")) };
    let target = PathAndQuery::try_from(format!("{}{rest}", uri.path())).ok()?;
    let mut parts = std::mem::take(uri).into_parts();
    parts.path_and_query = Some(target);
    *uri = Uri::from_parts(parts).unwrap_or_default();
    Some(token)
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::Request;

    #[test]
    fn a_token_is_found_where_clients_put_it_and_goes_no_further() {
        let check = |uri: &str, headers: &[(&str, &str)], token: Option<&str>, left: &str| {
            let request = Request::builder().uri(uri);
            let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
            let (mut parts, ()) = request.body(()).expect("a request").into_parts();
            assert_eq!(take_token(&mut parts).as_deref(), token, "{uri} {headers:?}");
            assert_eq!((parts.uri.to_string().as_str(), parts.headers.len()), (left, 0));
        };
        check("/v1/jobs", &[], None, "/v1/jobs");
        check("/v1/jobs", &[("X-Nomad-Token", "a"), ("X-Consul-Token", "b")], Some("a"), "/v1/jobs");
        check("/v1/kv/a?token=q", &[("X-Consul-Token", "b")], Some("b"), "/v1/kv/a");
        check("/v1/jobs?token=q&stale", &[("Authorization", "Bearer c")], Some("c"), "/v1/jobs?stale");
        check("/v1/jobs?prefix=a%20b&token=q", &[("Authorization", "Basic c")], Some("q"), "/v1/jobs?prefix=a%20b");
        check("/v1/x", &[("Sec-WebSocket-Protocol", "token.p")], Some("p"), "/v1/x");
        check("/v1/jobs?token=", &[("X-Nomad-Token", "")], None, "/v1/jobs");
        check("http://127.0.0.1:4646/v1/jobs?token=q", &[], Some("q"), "http://127.0.0.1:4646/v1/jobs");
        let mut headers = HeaderMap::new();
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("meshctl, token.p"));
        assert_eq!(take_from_protocols(&mut headers).as_deref(), Some("p"));
        assert_eq!(headers[header::SEC_WEBSOCKET_PROTOCOL], "meshctl");
    }
}
