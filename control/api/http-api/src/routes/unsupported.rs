//! Routes of Nomad's and Consul's APIs that are known but not supported. They respond with 501 and a hint, so that
//! clients mistake them neither for a typo nor for success.

use api_core::response::HttpError;
use axum::http::{Method, StatusCode};

/// A path pattern and a hint, which may be empty. `*` matches one segment, a trailing `**` any number of them.
pub(crate) type UnsupportedRoute = (&'static str, &'static str);

pub(super) const NOMAD: [UnsupportedRoute; 3] = [
    ("/v1/agent/keyring/**", "the key is used only for joining; change `encrypt` in the servers' configuration"),
    ("/v1/volume/**", ""),
    ("/v1/volumes/**", ""),
];

pub(crate) const CONSUL: [UnsupportedRoute; 6] = [
    ("/ui/**", "the web interface is served by the servers; run `meshctl ui`"),
    ("/v1/agent/**", ""),
    ("/v1/acl/**", "legacy tokens are not supported; create tokens with /v1/acl/token"),
    ("/v1/internal/**", "only /v1/internal/ui/services, nodes and node/NAME are supported"),
    ("/v1/peering/**", "`meshctl region invite` links clusters"),
    ("/v1/peerings", "`meshctl region list` shows the linked clusters"),
];

/// The error for a path that has no route: 501 if it matches one of `unsupported`, otherwise 404.
pub(crate) fn unknown_route(unsupported: &[UnsupportedRoute], method: &Method, path: &str) -> HttpError {
    let trimmed = path.trim_end_matches('/');
    match unsupported.iter().find(|(pattern, _)| matches(pattern, trimmed)) {
        Some((_, "")) => not_supported(method, path),
        Some((_, hint)) => HttpError::not_implemented(format!("{}; {hint}", not_supported(method, path).text())),
        None => HttpError::new(StatusCode::NOT_FOUND, format!("Invalid path {path}: no such route")),
    }
}

fn not_supported(method: &Method, path: &str) -> HttpError {
    HttpError::not_implemented(format!("{method} {path} is not supported yet in meshctl {}", model::VERSION))
}

fn matches(pattern: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    for expected in pattern.split('/') {
        match (expected, segments.next()) {
            ("**", _) => return true,
            ("*", Some(found)) if !found.is_empty() => {}
            (expected, Some(found)) if expected == found => {}
            _ => return false,
        }
    }
    segments.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_routes_get_501_and_unknown_ones_404() {
        let status = |path: &str| unknown_route(&NOMAD, &Method::GET, path).status();
        for path in ["/v1/volumes/snapshot", "/v1/volume/a/b/c", "/v1/agent/keyring/use"] {
            assert_eq!(status(path), StatusCode::NOT_IMPLEMENTED, "{path}");
        }
        for path in ["/", "/v1", "/v1/job/web/plans", "/v2/volumes", "/v1/volumesx", "/v1/deployment/unblock/", "/uid"]
        {
            assert_eq!(status(path), StatusCode::NOT_FOUND, "{path}");
        }
    }

    #[test]
    fn unsupported_route_names_an_alternative() {
        let text = |path: &str| unknown_route(&NOMAD, &Method::GET, path).text().to_owned();
        assert!(text("/v1/agent/keyring/use").ends_with("in the servers' configuration"));
        assert!(text("/v1/volumes/snapshot").ends_with(model::VERSION));
    }
}
