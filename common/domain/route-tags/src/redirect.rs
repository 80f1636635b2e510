//! Redirects, `redirect=301,https://$host$path`, whose locations are built as fabio builds them.

use crate::path::{escape, strip_prefix};
use crate::route::Rules;
use crate::table::{RouteRequest, without_default_port};
use percent_encoding::{CONTROLS, percent_decode_str, utf8_percent_encode};
use std::borrow::Cow;

const HOST: &str = "$host";
const PATH: &str = "$path";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// From 300 to 399.
    pub status: u16,
    /// Target URL as it was written, which may contain `$host` and `$path`.
    pub url: String,
    /// In lower case; empty for the request's.
    scheme: String,
    /// Empty for the request's.
    authority: String,
    /// Without a slash before `$path`.
    path: String,
    /// With its `?`, or empty.
    query: String,
    /// With its `#`, or empty.
    fragment: String,
}

impl Redirect {
    /// Parses `status,url`. The URL is absolute, or begins with a slash or `$path`.
    pub(crate) fn parse(value: &str) -> Option<Self> {
        let (status, url) = value.split_once(',').filter(|(_, url)| !url.contains(char::is_control))?;
        let status = status.parse().ok().filter(|status| (300..=399).contains(status))?;
        let template = url.replace("/$path", PATH);
        let (rest, fragment) = split_before(&template, "#");
        let (rest, query) = split_before(rest, "?");
        let (scheme, authority, path) = split_origin(rest)?;
        Some(Self {
            status,
            url: url.to_owned(),
            scheme: scheme.to_ascii_lowercase(),
            authority: authority.to_owned(),
            path: escape(path).into_owned(),
            query: if query == "?" { "" } else { query }.to_owned(),
            fragment: fragment.to_owned(),
        })
    }

    /// Where the request is sent; `None` if that is where it already is, whatever the query.
    pub(crate) fn location(&self, rules: &Rules, request: &RouteRequest<'_>) -> Option<String> {
        let is_same_origin = self.is_origin_of(request);
        // Every HTTPS request passes a route's redirect to HTTPS, so that case builds nothing.
        if is_same_origin && self.path == PATH && rules.strip.is_empty() && rules.prepend.is_empty() {
            return None;
        }
        let stripped = strip_prefix(request.path, &rules.strip).unwrap_or(request.path);
        let request_path = escape(&[&rules.prepend, stripped].concat()).into_owned();
        let expand = |template: &str| {
            let pieces = template.split(PATH).map(|piece| piece.replace(HOST, request.host));
            pieces.collect::<Vec<_>>().join(&request_path)
        };
        let path = self.absolute(expand(&self.path));
        if is_same_origin && percent_decode_str(&path).eq(percent_decode_str(request.path)) {
            return None;
        }
        let query = match request.query {
            Some(query) if self.query.is_empty() && self.path.contains(PATH) && !query.is_empty() => {
                format!("?{query}")
            }
            _ => expand(&self.query),
        };
        let location = [self.origin(request.host), path, query, expand(&self.fragment)].concat();
        Some(utf8_percent_encode(&location, CONTROLS).to_string())
    }

    fn origin(&self, host: &str) -> String {
        match (self.scheme.as_str(), self.authority.replace(HOST, host)) {
            _ if self.authority.is_empty() => String::new(),
            ("", authority) => format!("//{authority}"),
            (scheme, authority) => format!("{scheme}://{authority}"),
        }
    }

    /// Keeps a client's path from becoming a part of the host, or, by a second slash, a host of its own.
    fn absolute(&self, path: String) -> String {
        let is_safe = path.starts_with('/') && !self.authority.is_empty();
        if is_safe { path } else { format!("/{}", path.trim_start_matches('/')) }
    }

    fn is_origin_of(&self, request: &RouteRequest<'_>) -> bool {
        let authority = match self.authority.as_str() {
            "" | HOST => Cow::Borrowed(request.host),
            authority if authority.contains(HOST) => Cow::Owned(authority.replace(HOST, request.host)),
            authority => Cow::Borrowed(authority),
        };
        let [to, from] = [&*authority, request.host].map(|host| without_default_port(host, request.is_secure));
        let scheme = if request.is_secure { "https" } else { "http" };
        (self.scheme.is_empty() || self.scheme == scheme) && to.eq_ignore_ascii_case(from)
    }
}

/// Splits a URL without query into scheme, authority and path.
fn split_origin(url: &str) -> Option<(&str, &str, &str)> {
    let (scheme, rest) = match url.strip_prefix("//") {
        Some(rest) => ("", rest),
        None if url.starts_with('/') || url.starts_with(PATH) => return Some(("", "", url)),
        None => url.split_once("://").filter(|(scheme, _)| is_scheme(scheme))?,
    };
    let (authority, _) = split_before(split_before(rest, "/").0, PATH);
    (!authority.is_empty()).then(|| (scheme, authority, &rest[authority.len()..]))
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
}

fn split_before<'a>(text: &'a str, separator: &str) -> (&'a str, &'a str) {
    text.split_at(text.find(separator).unwrap_or(text.len()))
}
