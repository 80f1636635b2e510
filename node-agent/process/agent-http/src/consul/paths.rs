//! Paths that end with the id of a service or check. As in Consul, the id is all the rest, slashes included.

use axum::extract::Request;
use axum::http::Uri;
use http_util::HttpError;

/// What precedes an id, with Consul's words for that id. The first one that matches counts.
const PREFIXES: [(&str, &str); 11] = [
    ("/v1/agent/connect/ca/leaf/", "service name"),
    ("/v1/agent/service/deregister/", "service ID"),
    ("/v1/agent/service/maintenance/", "service ID"),
    ("/v1/agent/service/", "service ID"),
    ("/v1/agent/health/service/id/", "serviceID"),
    ("/v1/agent/health/service/name/", "service Name"),
    ("/v1/agent/check/deregister/", "check ID"),
    ("/v1/agent/check/pass/", "check ID"),
    ("/v1/agent/check/warn/", "check ID"),
    ("/v1/agent/check/fail/", "check ID"),
    ("/v1/agent/check/update/", "check ID"),
];

/// Escapes the slashes in an id, so that it is one segment to the router.
pub(super) async fn with_escaped_id(mut request: Request) -> Result<Request, HttpError> {
    if let Some(uri) = escaped(request.uri())? {
        *request.uri_mut() = uri;
    }
    Ok(request)
}

fn escaped(uri: &Uri) -> Result<Option<Uri>, HttpError> {
    let found = PREFIXES.iter().find_map(|(prefix, what)| Some((prefix, what, uri.path().strip_prefix(prefix)?)));
    match found {
        Some((_, what, "")) => Err(HttpError::bad_request(format!("Missing {what}; append it to the path"))),
        Some((prefix, _, id)) if id.contains('/') => {
            let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
            let escaped = format!("{prefix}{}{query}", id.replace('/', "%2F")).parse();
            escaped.map(Some).map_err(|_| HttpError::bad_request("the path is too long"))
        }
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slashes_in_ids_are_escaped() {
        let escape = |path| escaped(&Uri::from_static(path)).map(|uri| uri.map(|uri| uri.to_string()));
        assert_eq!(escape("/v1/agent/check/pass/a/b?note=c/d"), Ok(Some("/v1/agent/check/pass/a%2Fb?note=c/d".into())));
        for path in ["/v1/agent/service/deregister/web", "/v1/agent/service/register", "/v1/kv/a/b"] {
            assert_eq!(escape(path), Ok(None), "{path}");
        }
        assert!(escape("/v1/agent/service/maintenance/").is_err());
    }
}
