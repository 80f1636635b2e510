//! Known routes of Nomad's and Consul's APIs that are not supported. They answer 501 with an explanation, so that
//! clients take them neither for a typing error nor for success.

use super::answer::HttpError;
use axum::http::{Method, StatusCode};

/// A route that is not supported, and what there is instead, if anything. `*` matches one segment, a trailing `**` any
/// number of them.
pub(super) type Unbuilt = (&'static str, &'static str);

pub(super) const NOMADS: [Unbuilt; 6] = [
    ("/v1/deployment/unblock/*", "no region waits for another one"),
    ("/v1/agent/join", "`meshctl server join` adds a server"),
    ("/v1/agent/keyring/**", "servers do not gossip, so there is no key for it"),
    ("/v1/acl/**", ""),
    ("/v1/volume/**", ""),
    ("/v1/volumes/**", ""),
];

/// Every route of Nomad's and Consul's APIs that servers and nodes know, each with what there is instead if it is not
/// supported; that is empty if there is nothing. `*` stands for one segment, and `**` for whatever else begins like this.
pub fn routes() -> Vec<(String, Option<&'static str>)> {
    let of = |api: &'static str, unbuilt: &'static [Unbuilt]| {
        unbuilt.iter().map(move |(path, instead)| (format!("{path} ({api}'s API)"), Some(*instead)))
    };
    let built = super::needs::routes().map(|(route, works)| (route, (!works).then_some("")));
    built.chain(of("Nomad", &NOMADS)).chain(of("Consul", &super::consul::UNSUPPORTED_ROUTES)).collect()
}

/// The answer to a path without a route, of an API that lacks these.
pub(super) fn not_there(unbuilt: &[Unbuilt], method: &Method, path: &str) -> HttpError {
    let plain = path.trim_end_matches('/');
    match unbuilt.iter().find(|(pattern, _)| matches(pattern, plain)) {
        Some((_, "")) => refusal(method, path),
        Some((_, instead)) => HttpError::not_implemented(format!("{}; {instead}", refusal(method, path).text())),
        None => HttpError::new(StatusCode::NOT_FOUND, format!("Invalid path {path}: no such route")),
    }
}

pub(super) fn refusal(method: &Method, path: &str) -> HttpError {
    HttpError::not_implemented(format!("{method} {path} is known but not built yet in meshctl {}", model::VERSION))
}

fn matches(pattern: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    for wanted in pattern.split('/') {
        match (wanted, segments.next()) {
            ("**", _) => return true,
            ("*", Some(found)) if !found.is_empty() => {}
            (wanted, Some(found)) if wanted == found => {}
            _ => return false,
        }
    }
    segments.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_routes_are_told_from_unknown_ones() {
        let status = |path: &str| not_there(&NOMADS, &Method::GET, path).status();
        for path in ["/v1/volumes/snapshot", "/v1/acl/a/b/c", "/v1/agent/keyring/list"] {
            assert_eq!(status(path), StatusCode::NOT_IMPLEMENTED, "{path}");
        }
        for path in ["/", "/v1", "/v1/job/web/plans", "/v2/volumes", "/v1/volumesx", "/v1/deployment/unblock/", "/uid"]
        {
            assert_eq!(status(path), StatusCode::NOT_FOUND, "{path}");
        }
    }

    #[test]
    fn routes_are_listed_with_what_becomes_of_them() {
        let all = routes();
        let find = |name: &str| all.iter().find(|(route, _)| route == name).map(|(_, instead)| *instead);
        assert_eq!(find("GET /v1/job/{id}"), Some(None));
        assert_eq!(find("DELETE /v1/evaluations"), Some(Some("")));
        assert_eq!(find("/v1/agent/join (Nomad's API)"), Some(Some("`meshctl server join` adds a server")));
        assert!(find("/v1/peerings (Consul's API)").is_some_and(|instead| instead.is_some()));
    }

    #[test]
    fn a_refusal_says_what_there_is_instead() {
        let text = |path: &str| not_there(&NOMADS, &Method::GET, path).text().to_owned();
        assert!(text("/v1/agent/join").ends_with("; `meshctl server join` adds a server"));
        assert!(text("/v1/volumes/snapshot").ends_with(model::VERSION));
    }
}
