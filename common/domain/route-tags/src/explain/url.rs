//! The request that is to be explained: a URL and headers, checked by the parser that reads real requests.

use crate::header::is_token;
use crate::table::RouteRequest;
use crate::tag::Excerpt;
use http_codec::{ParseError, RequestHead, name};
use std::net::IpAddr;

/// For the URL, and for all headers together.
const BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Debug)]
pub struct UrlRequest {
    /// The address to which `allow=`, `deny=` and `mesh.allow` are applied; without one, they are only listed.
    pub client: Option<IpAddr>,
    head: RequestHead,
    is_secure: bool,
    header_bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("invalid URL `{0}`: expected the scheme http or https")]
    Scheme(Excerpt),
    #[error("invalid host `{0}`: write a URL such as `http://example.com/path`")]
    Host(Excerpt),
    #[error("invalid path `{0}`: write spaces and control characters as escapes, such as `%20`")]
    Path(Excerpt),
    #[error("invalid header `{0}`: write `Name: value`")]
    Header(Excerpt),
    #[error("the request is too large: its URL and its headers may have {BYTES_MAX} bytes each")]
    TooLarge,
}

impl UrlRequest {
    /// Parses `http://host/path`, `https://host/path`, `host/path` or `/path`.
    pub fn parse(url: &str) -> Result<Self, UrlError> {
        if url.len() > BYTES_MAX {
            return Err(UrlError::TooLarge);
        }
        let (is_secure, rest) = match url.split_once("://").filter(|(scheme, _)| !scheme.contains(['/', '?', '#'])) {
            None => (false, url),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (false, rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (true, rest),
            Some(_) => return Err(UrlError::Scheme(Excerpt::of(url))),
        };
        let (authority, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let mut head = RequestHead::default();
        head.set_target(Some(authority.as_bytes()), target.as_bytes()).map_err(|error| match error {
            ParseError::Target => UrlError::Path(Excerpt::of(target)),
            _ => UrlError::Host(Excerpt::of(authority)),
        })?;
        if head.host.is_empty() && !url.starts_with('/') {
            return Err(UrlError::Host(Excerpt::of(authority)));
        }
        Ok(Self { client: None, head, is_secure, header_bytes: 0 })
    }

    /// Adds `Name: value`. As with curl, `Host` replaces the URL's host.
    pub fn add_header(&mut self, line: &str) -> Result<(), UrlError> {
        if self.header_bytes + line.len() > BYTES_MAX {
            return Err(UrlError::TooLarge);
        }
        let is_valid = |(name, value): &(&str, &str)| is_token(name) && !value.contains(char::is_control);
        let parts = line.split_once(':').map(|(name, value)| (name, value.trim())).filter(is_valid);
        let (name, value) = parts.ok_or_else(|| UrlError::Header(Excerpt::of(line)))?;
        if name.eq_ignore_ascii_case("host") {
            let target = self.head.target.clone();
            let replaced = self.head.set_target(Some(value.as_bytes()), target.as_bytes());
            return replaced.map_err(|_| UrlError::Host(Excerpt::of(value)));
        }
        self.header_bytes += line.len();
        self.head.headers.append(name, value);
        Ok(())
    }

    pub(super) fn route_request(&self) -> RouteRequest<'_> {
        let (path, query) = self.head.path_and_query();
        RouteRequest { host: &self.head.host, path, query, is_secure: self.is_secure, headers: &self.head.headers }
    }

    /// The addresses in `X-Forwarded-For`.
    pub(super) fn hops(&self) -> impl Iterator<Item = IpAddr> + Clone {
        let entries = self.head.headers.list(name::X_FORWARDED_FOR).filter_map(|entry| str::from_utf8(entry).ok());
        entries.flat_map(crate::forwarded_for)
    }
}
