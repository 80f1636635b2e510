//! Single values. As in Consul, numbers and booleans may be quoted, and text may be a bare number.

use crate::duration;
use crate::request::Pattern;
use model::validation::is_host_name;
use serde_json::Value;
use std::fmt;
use std::time::Duration;

const NAME_BYTES_MAX: usize = 128;
const TEXT_BYTES_MAX: usize = 4096;
const METHODS: [&str; 9] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "CONNECT", "OPTIONS", "TRACE"];
/// Changing these would change where a message ends or what it addresses.
const PROTECTED_HEADERS: [&str; 7] =
    ["host", "content-length", "transfer-encoding", "connection", "upgrade", "te", "keep-alive"];

#[derive(Clone, Copy)]
pub(crate) enum Text {
    Any,
    /// In any case; stored in lower case.
    OneOf(&'static [&'static str]),
    /// Of a service or a datacenter.
    Name,
    NameOrWildcard,
    Namespace,
    Subset,
    Path,
    Pattern,
    Method,
    MatchedHeader,
    ModifiedHeader,
    HeaderValue,
    /// With an optional port, and `*` as its first label.
    Host,
    ServerName,
}

/// What a refused value should have been.
pub(crate) struct Expected(String);

impl fmt::Display for Expected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn expect(holds: bool, what: &str) -> Result<(), Expected> {
    if holds { Ok(()) } else { Err(Expected(what.to_owned())) }
}

pub(crate) fn check_name(name: &str) -> Result<(), Expected> {
    let is_usable = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let fits = (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.starts_with('.');
    expect(is_usable && fits, "a name of up to 128 letters, digits, `-`, `_` and `.`")
}

pub(super) fn text(value: &Value, kind: Text) -> Result<String, Expected> {
    let text = spelling(value).filter(|text| text.len() <= TEXT_BYTES_MAX);
    let text = text.ok_or_else(|| Expected(format!("a string of at most {TEXT_BYTES_MAX} bytes")))?;
    let text = match kind {
        Text::OneOf(_) => text.to_ascii_lowercase(),
        Text::Method => text.to_ascii_uppercase(),
        _ => text,
    };
    check_text(&text, kind).map(|()| text)
}

fn check_text(text: &str, kind: Text) -> Result<(), Expected> {
    match kind {
        Text::Any => Ok(()),
        Text::OneOf(all) => expect_one_of(text, all),
        Text::Method => expect_one_of(text, &METHODS),
        Text::NameOrWildcard if text == "*" => Ok(()),
        Text::Name | Text::NameOrWildcard => check_name(text),
        Text::Namespace => expect(model::namespace::check_name(text).is_ok(), "1 to 63 letters, digits and `-`"),
        Text::Subset => expect(
            model::validation::service_name(text).is_ok() && !text.contains(char::is_uppercase),
            "1 to 63 lower-case letters, digits and inner dashes",
        ),
        Text::Path => expect(
            text.starts_with('/') && !text.contains(|c: char| c.is_control() || matches!(c, '?' | '#')),
            "a path that begins with `/`, without a query",
        ),
        Text::Pattern => Pattern::check(text).map_err(|reason| Expected(format!("a regular expression ({reason})"))),
        Text::MatchedHeader => expect(
            is_token(text) || is_among(text, &[":authority", ":method"]),
            "a header name, `:authority` or `:method`",
        ),
        Text::ModifiedHeader => expect(
            is_token(text) && !is_among(text, &PROTECTED_HEADERS),
            &format!("a header name other than {}", PROTECTED_HEADERS.join(", ")),
        ),
        Text::HeaderValue => expect(!text.contains(char::is_control), "a header value without control characters"),
        Text::Host => expect(is_host_pattern(text), "a host name, with `*` only as its first label"),
        Text::ServerName => expect(is_host_name(text), "a host name"),
    }
}

fn expect_one_of(text: &str, all: &[&str]) -> Result<(), Expected> {
    expect(all.contains(&text), &format!("one of {}", all.join(", ")))
}

fn is_among(header: &str, names: &[&str]) -> bool {
    names.iter().any(|name| name.eq_ignore_ascii_case(header))
}

fn is_host_pattern(text: &str) -> bool {
    let host = match text.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => text,
    };
    host == "*" || is_host_name(host.strip_prefix("*.").unwrap_or(host)) || host.parse::<std::net::Ipv4Addr>().is_ok()
}

pub(super) fn boolean(value: &Value) -> Result<Value, Expected> {
    let parsed = spelling(value).and_then(|text| scalar::go_bool(&text).ok());
    parsed.map(Value::Bool).ok_or_else(|| Expected("true or false".to_owned()))
}

pub(super) fn integer(value: &Value, min: u64, max: u64) -> Result<Value, Expected> {
    let parsed = spelling(value).and_then(|text| text.strip_suffix(".0").unwrap_or(&text).parse::<u64>().ok());
    let parsed = parsed.filter(|number| (min..=max).contains(number));
    parsed.map(Value::from).ok_or_else(|| Expected(format!("an integer from {min} to {max}")))
}

pub(super) fn weight(value: &Value) -> Result<Value, Expected> {
    let parsed = spelling(value).and_then(|text| text.parse::<f64>().ok());
    let parsed = parsed.filter(|weight| (0.0..=100.0).contains(weight));
    let hundredths = parsed.ok_or_else(|| Expected("a percentage from 0 to 100".to_owned()))? * 100.0;
    Ok(crate::spec::splitter::percentage(hundredths.round() as u32))
}

/// A number is in nanoseconds, as Go's clients send it. Small ones are more likely seconds without their unit.
pub(super) fn duration(value: &Value) -> Result<Value, Expected> {
    let parsed = match value {
        Value::String(text) => scalar::go_duration(text).ok(),
        other => other.as_i64().and_then(|nanos| u64::try_from(nanos).ok()).map(Duration::from_nanos),
    };
    match parsed {
        Some(Duration::ZERO) => Ok(Value::Null),
        Some(parsed) if parsed >= Duration::from_millis(1) => Ok(duration::format(parsed).into()),
        _ => Err(Expected("a duration of at least 1ms with its unit, such as \"15s\"".to_owned())),
    }
}

fn spelling(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// RFC 9110, section 5.6.2.
fn is_token(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}
