//! The parts of a URL that say where to connect.

use crate::Error;
use hyper::Uri;

/// `host[:port]`, without credentials.
pub(crate) fn authority(uri: &Uri) -> &str {
    uri.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default()
}

/// Where to connect for a URL. Other schemes and invalid ports are rejected, not replaced by defaults.
pub(crate) fn host_and_port(uri: &Uri) -> Result<(String, u16), Error> {
    let default = match uri.scheme_str() {
        Some("https") => 443,
        Some("http") => 80,
        _ => return Err(Error::InvalidUrl("expected http:// or https://")),
    };
    let host = uri.host().filter(|host| !host.is_empty()).ok_or(Error::InvalidUrl("it has no host"))?;
    let port = match authority(uri).strip_prefix(host) {
        Some("" | ":") => default,
        _ => uri.port_u16().ok_or(Error::InvalidUrl("expected a port from 0 to 65535"))?,
    };
    Ok((host.trim_matches(['[', ']']).to_owned(), port))
}
