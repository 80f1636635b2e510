//! Cross-origin resource sharing: which other sites' scripts may call a route.

use std::time::Duration;

/// The texts are complete header values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cors {
    /// In lower case: `*`, or origins such as `https://example.com` and `https://*.example.com`.
    pub origins: Vec<String>,
    pub methods: String,
    /// `None` allows all that a preflight request asks for.
    pub headers: Option<String>,
    pub expose_headers: Option<String>,
    /// Never together with the origin `*`.
    pub credentials: bool,
    /// How long browsers may cache the answer to a preflight request.
    pub max_age: Option<Duration>,
}

impl Cors {
    /// The value of `Access-Control-Allow-Origin` for a request's `Origin`; `None` if that is not allowed.
    pub fn allow_origin<'a>(&self, origin: &'a [u8]) -> Option<&'a [u8]> {
        if self.allows_any_origin() {
            return Some(b"*");
        }
        self.origins.iter().any(|allowed| matches(allowed, origin)).then_some(origin)
    }

    pub fn allows_any_origin(&self) -> bool {
        self.origins == ["*"]
    }
}

/// Parses an origin as browsers send it: in lower case, without a path or the scheme's default port.
pub(super) fn origin(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let (scheme, authority) = text.split_once("://")?;
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, Some(port.parse::<u16>().ok()?)),
        _ => (authority, None),
    };
    let is_ipv6 = |host: &str| host.strip_prefix('[')?.strip_suffix(']')?.parse::<std::net::Ipv6Addr>().ok();
    let is_host = is_name(host.strip_prefix("*.").unwrap_or(host).as_bytes()) || is_ipv6(host).is_some();
    (is_name(scheme.as_bytes()) && is_host).then(|| match (scheme, port) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => format!("{scheme}://{host}"),
        (_, Some(port)) => format!("{scheme}://{host}:{port}"),
    })
}

fn matches(allowed: &str, origin: &[u8]) -> bool {
    let Some((scheme, domain)) = allowed.split_once('*') else { return allowed.as_bytes() == origin };
    origin.strip_prefix(scheme.as_bytes()).and_then(|rest| rest.strip_suffix(domain.as_bytes())).is_some_and(is_name)
}

fn is_name(text: &[u8]) -> bool {
    !text.is_empty() && text.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(byte))
}
