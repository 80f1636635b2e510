//! What each option of a tag does to a request.

use crate::access::Access;
use crate::path::strip_prefix;
use crate::route::Rules;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OptionEffect {
    /// As it is written in the tag.
    pub option: String,
    pub effect: String,
}

/// The tag's options in their order, and then the service's `mesh.allow`.
pub(super) fn effects(rules: &Rules, path: &str) -> Vec<OptionEffect> {
    let describe = |option: &str| OptionEffect { option: option.to_owned(), effect: effect(option, path).to_owned() };
    let mut effects: Vec<_> = rules.options.split_whitespace().map(describe).collect();
    if let Access::Allow(ranges) = &rules.service_access {
        let ranges: Vec<_> = ranges.iter().map(ToString::to_string).collect();
        effects.push(describe(&format!("mesh.allow={}", ranges.join(","))));
    }
    effects
}

fn effect(option: &str, path: &str) -> &'static str {
    match option.split_once('=').unwrap_or((option, "")) {
        ("strip", prefix) if strip_prefix(path, prefix).is_none() => "no effect: the path does not begin with it",
        ("strip", _) => "removes this prefix from the path, and sends it in X-Forwarded-Prefix",
        ("prepend", _) => "adds this prefix to the path",
        ("proto", "https") => "the instance is reached over TLS",
        ("proto", "grpc") => "the instance is reached over HTTP/2 without TLS",
        ("proto", "grpcs") => "the instance is reached over HTTP/2 with TLS",
        ("proto", "http") => "the instance is reached over HTTP/1.1",
        ("proto", _) => "the connection is passed through unmodified",
        ("host", "dst") => "the Host header becomes the instance's address",
        ("host", _) => "replaces the Host header",
        ("weight", _) => "fixes the instance's share of the route's requests",
        ("redirect", _) => "the ingress answers with a redirect",
        ("allow" | "mesh.allow", _) => "clients outside these ranges get 403",
        ("deny", _) => "clients in these ranges get 403",
        ("auth", _) => "the request must pass this authentication scheme of the node",
        ("register", _) => "DNS answers this name with the ingress",
        ("match_header" | "match_cookie", _) => "the request meets this condition",
        ("tlsskipverify" | "pxyproto", "false") => "no effect: this is the default",
        ("tlsskipverify", _) => "the instance's certificate is not verified",
        ("grpcservername", _) => "the instance's certificate must have this name",
        ("pxyproto", _) => "the instance gets the client's address in a PROXY protocol header",
        ("gzip", _) => "whether responses are compressed",
        ("sts", _) => "responses over HTTPS get Strict-Transport-Security",
        ("set_request_header", _) => "sets a header of the request",
        ("remove_request_header", _) => "removes headers from the request",
        ("set_response_header", _) => "sets a header of the response",
        ("remove_response_header", _) => "removes headers from the response",
        ("cors_origins", _) => "scripts of these origins may call the route; the ingress answers preflight requests",
        (key, _) if key.starts_with("cors_") => "adjusts cors_origins",
        ("rate_limit", _) => "requests beyond this rate at one node get 429",
        ("client_rate_limit", _) => "a client's requests beyond this rate at one node get 429",
        ("rate_burst" | "client_rate_burst", _) => "so many requests may arrive at once",
        ("sticky", _) => "whether a cookie leads the client to the same instance again",
        ("sticky_max_age", _) => "the lifetime of the sticky cookie",
        ("response_timeout", _) => "the client gets 504 if the response takes longer to begin",
        ("dial_timeout", _) => "the time limit for connecting to an instance",
        ("retries", _) => "so many other attempts follow one that has failed",
        ("retry_budget", _) => "limits retries to this share of the route's requests",
        ("eject_after", _) => "an instance that answers 5xx so often in a row is ejected",
        ("eject_for", _) => "an ejected instance gets no requests for this long",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_is_described() {
        for option in crate::FORMS.iter().flat_map(|form| form.split_whitespace().skip(1)) {
            assert!(!effect(option, "/").is_empty(), "{option}");
        }
    }
}
