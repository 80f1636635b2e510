//! The options of a route that make the proxy do more than forward: compression, headers, CORS, rate limits, sticky
//! cookies, timeouts, retries and ejection. Only their values are here; the crate `ingress` applies them.

mod cors;
mod parse;

pub use cors::Cors;
pub(crate) use parse::FilterOptions;

use crate::conditions::cookies;
use crate::table::Target;
use http_codec::Headers;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A route without any of these options has no `Filters` at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filters {
    /// Whether to compress responses. `None` leaves it to the node's settings.
    pub gzip: Option<bool>,
    /// Replaces the node's setting.
    pub sts: Option<Sts>,
    pub request_headers: HeaderEdits,
    pub response_headers: HeaderEdits,
    pub cors: Option<Cors>,
    /// For all requests of the route at one node.
    pub rate_limit: Option<RateLimit>,
    /// For the requests of each client address.
    pub client_rate_limit: Option<RateLimit>,
    pub sticky: Option<Sticky>,
    /// Time limit for the instance to send the response's header. Replaces the node's setting.
    pub response_timeout: Option<Duration>,
    /// Time limit for connecting to an instance.
    pub dial_timeout: Option<Duration>,
    /// Number of further instances to try after the first.
    pub retries: Option<u8>,
    /// Maximum number of retries, in percent of the route's requests.
    pub retry_budget: Option<u8>,
    pub ejection: Option<Ejection>,
}

/// HTTP Strict Transport Security (RFC 6797).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sts {
    /// In seconds. 0 makes browsers forget the host.
    pub max_age: u32,
    pub subdomains: bool,
    pub preload: bool,
}

/// Changes to the headers of a message: first `remove`, then `set`, which replaces. No header is named twice.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderEdits {
    pub remove: Vec<String>,
    pub set: Vec<(String, String)>,
}

/// A token bucket that gains `requests` tokens in each `period` and holds `burst`. None of them is zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RateLimit {
    pub requests: u32,
    pub period: Duration,
    pub burst: u32,
}

/// A cookie that leads a client to the same instance again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sticky {
    pub cookie: String,
    /// `None` for the browser's session.
    pub max_age: Option<Duration>,
}

/// An instance that answers 5xx `after` times in a row gets no requests for `duration`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ejection {
    pub after: u32,
    pub duration: Duration,
}

impl Sts {
    /// Parses seconds, as fabio takes them, or a duration.
    pub fn parse_max_age(text: &str) -> Option<u32> {
        parse::seconds(text)
    }

    /// The value of `Strict-Transport-Security`, as fabio writes it.
    pub fn header_value(&self) -> String {
        let subdomains = if self.subdomains { "; includeSubdomains" } else { "" };
        let preload = if self.preload { "; preload" } else { "" };
        format!("max-age={}{subdomains}{preload}", self.max_age)
    }
}

impl Sticky {
    /// The most instances that one cookie names.
    pub const IDS_MAX: usize = 8;

    /// The target that the request's cookie names, if it still gets requests.
    pub fn find<'a>(&self, targets: &'a [Target], request: &Headers) -> Option<&'a Target> {
        for id in self.requested_ids(request) {
            for target in targets {
                if target.sticky_id == id && target.share > 0.0 && target.rules.is_sticky() {
                    return Some(target);
                }
            }
        }
        None
    }

    /// The [`Target::sticky_id`]s in the request's cookie. It has several, separated by dots, if routes of one host with
    /// different instances use the same name.
    pub fn requested_ids(&self, request: &Headers) -> impl Iterator<Item = u64> {
        let values = cookies(request).filter(|(name, _)| *name == self.cookie.as_bytes());
        let ids = values.flat_map(|(_, value)| value.split(|byte| *byte == b'.'));
        ids.filter_map(|id| u64::from_str_radix(str::from_utf8(id).ok()?, 16).ok()).take(Self::IDS_MAX)
    }
}

impl HeaderEdits {
    pub fn is_empty(&self) -> bool {
        self.remove.is_empty() && self.set.is_empty()
    }
}
