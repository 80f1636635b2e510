//! Cross-origin resource sharing (Fetch standard, "CORS protocol"). The route's options replace what the instance says.

use crate::filters::headers::add_vary;
use crate::http::reply::Reply;
use http_codec::{Headers, RequestHead, name};
use route_tags::Cors;

const ALLOW_ORIGIN: &str = "access-control-allow-origin";
const ALLOW_CREDENTIALS: &str = "access-control-allow-credentials";
const REQUEST_HEADERS: &str = "access-control-request-headers";

/// Other `OPTIONS` requests are for the instance.
pub fn is_preflight(request: &RequestHead) -> bool {
    request.method == "OPTIONS"
        && request.headers.contains(name::ORIGIN)
        && request.headers.contains("access-control-request-method")
}

/// The reply to a preflight request, which [`on_response`] completes; `None` if the origin is not allowed. The browser
/// compares the method and headers itself.
pub fn preflight(cors: &Cors, request: &Headers) -> Option<Reply> {
    allowed_origin(cors, request)?;
    let mut reply = Reply::empty(204);
    let headers = &mut reply.headers;
    headers.append("access-control-allow-methods", &cors.methods);
    match &cors.headers {
        Some(allowed) => headers.append("access-control-allow-headers", allowed),
        None => {
            for asked in request.get_all(REQUEST_HEADERS) {
                headers.append("access-control-allow-headers", asked);
            }
            add_vary(headers, "Access-Control-Request-Headers");
        }
    }
    if let Some(max_age) = cors.max_age {
        headers.append("access-control-max-age", max_age.as_secs().to_string());
    }
    Some(reply)
}

pub fn on_response(cors: &Cors, request: &Headers, response: &mut Headers) {
    response.remove(ALLOW_ORIGIN);
    response.remove(ALLOW_CREDENTIALS);
    // Also without an origin: a cache must not give that response to a request with one.
    if !cors.allows_any_origin() {
        add_vary(response, "Origin");
    }
    let Some(origin) = allowed_origin(cors, request) else { return };
    response.append(ALLOW_ORIGIN, origin);
    if cors.credentials {
        response.append(ALLOW_CREDENTIALS, "true");
    }
    if let Some(exposed) = &cors.expose_headers {
        response.set("access-control-expose-headers", exposed);
    }
}

fn allowed_origin<'a>(cors: &Cors, request: &'a Headers) -> Option<&'a [u8]> {
    cors.allow_origin(request.get(name::ORIGIN).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn cors(origin: &str) -> Cors {
        let origins = vec![origin.to_owned()];
        let methods = "GET, PUT".to_owned();
        Cors { origins, methods, headers: None, expose_headers: None, credentials: false, max_age: None }
    }

    /// The response of an instance that allows everything itself.
    fn response(cors: &Cors, origin: Option<&str>) -> Headers {
        let mut response = Headers::from_iter([(ALLOW_ORIGIN, "https://other"), (ALLOW_CREDENTIALS, "true")]);
        on_response(cors, &origin.map(|origin| ("origin", origin)).into_iter().collect(), &mut response);
        response
    }

    #[test]
    fn only_an_allowed_origin_may_read_a_response() {
        let cors = Cors { credentials: true, expose_headers: Some("X-Total".to_owned()), ..cors("https://a.example") };
        let allowed = [
            ("vary", "Origin"),
            (ALLOW_ORIGIN, "https://a.example"),
            (ALLOW_CREDENTIALS, "true"),
            ("access-control-expose-headers", "X-Total"),
        ];
        assert_eq!(response(&cors, Some("https://a.example")), Headers::from_iter(allowed));
        for origin in [Some("https://other"), Some("null"), Some(""), None] {
            assert_eq!(response(&cors, origin), Headers::from_iter([("vary", "Origin")]), "{origin:?}");
        }
    }

    #[test]
    fn a_public_response_is_the_same_for_all() {
        for origin in [Some("https://a.example"), None] {
            assert_eq!(response(&cors("*"), origin), Headers::from_iter([(ALLOW_ORIGIN, "*")]));
        }
    }

    #[test]
    fn a_preflight_gets_the_configured_headers_or_else_those_it_asks_for() {
        let request = Headers::from_iter([("origin", "https://a.example"), (REQUEST_HEADERS, "x-a,x-b")]);
        let headers = |cors: Cors| preflight(&cors, &request).map(|reply| reply.headers);
        let methods = ("access-control-allow-methods", "GET, PUT");
        let echoed = [methods, ("access-control-allow-headers", "x-a,x-b"), ("vary", "Access-Control-Request-Headers")];
        assert_eq!(headers(cors("*")), Some(Headers::from_iter(echoed)));
        let fixed = Cors { headers: Some("X-A".to_owned()), max_age: Some(Duration::from_secs(600)), ..cors("*") };
        let listed = [methods, ("access-control-allow-headers", "X-A"), ("access-control-max-age", "600")];
        assert_eq!(headers(fixed), Some(Headers::from_iter(listed)));
        assert_eq!(headers(cors("https://b.example")), None);
    }
}
