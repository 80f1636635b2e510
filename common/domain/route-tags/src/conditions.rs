//! Routing by header or cookie: `match_header=X-Canary:1` and `match_cookie=canary:1`.

use crate::header::{decode_value, is_token};
use http_codec::{Headers, name};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use std::fmt;

/// Maximum number of conditions in a tag.
pub(crate) const CONDITIONS_MAX: usize = 8;
const ESCAPED_IN_TAGS: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// What a request must have to take a route.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Condition {
    source: Source,
    /// In lower case for a header.
    name: String,
    /// `None` for any value.
    value: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    Header,
    Cookie,
}

impl Condition {
    /// Parses `name` or `name:value`.
    pub(crate) fn parse(source: Source, text: &str) -> Option<Self> {
        let (name, value) = match text.split_once(':') {
            Some((name, value)) => (name, Some(decode_value(value).filter(|value| !value.is_empty())?)),
            None => (text, None),
        };
        let name = if source == Source::Header { name.to_ascii_lowercase() } else { name.to_owned() };
        let is_possible = match source {
            // HTTP/2 has no such header.
            Source::Header => name != "host",
            Source::Cookie => value.as_ref().is_none_or(|value| !value.contains(';')),
        };
        (is_token(&name) && is_possible).then_some(Self { source, name, value })
    }

    pub(crate) fn holds(&self, headers: &Headers) -> bool {
        let is_wanted = |found: &[u8]| self.value.as_ref().is_none_or(|value| value.as_bytes() == found);
        match self.source {
            Source::Header => headers.get_all(self.name.as_str()).any(is_wanted),
            Source::Cookie => cookies(headers).any(|(name, value)| name == self.name.as_bytes() && is_wanted(value)),
        }
    }

    pub(crate) fn has_value(&self) -> bool {
        self.value.is_some()
    }
}

/// Writes the option.
impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = if self.source == Source::Header { "match_header" } else { "match_cookie" };
        write!(f, "{key}={}", self.name)?;
        self.value.iter().try_for_each(|value| write!(f, ":{}", utf8_percent_encode(value, ESCAPED_IN_TAGS)))
    }
}

/// Names and values of a request's cookies, without quotes. HTTP/2 clients send each in a header of its own.
pub fn cookies(headers: &Headers) -> impl Iterator<Item = (&[u8], &[u8])> {
    headers.get_all(name::COOKIE).flat_map(|line| line.split(|byte| *byte == b';')).filter_map(|pair| {
        let equals = pair.iter().position(|byte| *byte == b'=')?;
        let value = match pair[equals + 1..].trim_ascii() {
            [b'"', value @ .., b'"'] | value => value,
        };
        Some((pair[..equals].trim_ascii(), value))
    })
}
