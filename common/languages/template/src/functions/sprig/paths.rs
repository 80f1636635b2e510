//! Functions on slash-separated paths and on URLs.

use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::{map, string, text};
use crate::functions::{CallResult, Cost, Table};
use ordered::CollectMap;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

pub const TABLES: &[Table] = &[(
    Cost::Scan,
    &[
        ("base", 1, 1, |_, args| text(base(string(&args[0])?))),
        ("dir", 1, 1, |_, args| text(clean(string(&args[0])?.trim_end_matches(|c| c != '/')))),
        ("clean", 1, 1, |_, args| text(clean(string(&args[0])?))),
        ("ext", 1, 1, |_, args| {
            let name = string(&args[0])?.rsplit('/').next().unwrap_or_default();
            text(name.rfind('.').map_or("", |dot| &name[dot..]))
        }),
        ("isAbs", 1, 1, |_, args| Ok(Value::Bool(string(&args[0])?.starts_with('/')))),
        ("urlParse", 1, 1, url_parse),
        ("urlJoin", 1, 1, url_join),
    ],
)];

/// What is escaped in a URL's path.
const OF_PATHS: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b',')
    .remove(b'/')
    .remove(b':')
    .remove(b';')
    .remove(b'=')
    .remove(b'@');
const OF_FRAGMENTS: &AsciiSet = &OF_PATHS.remove(b'?').remove(b'!').remove(b'(').remove(b')').remove(b'*');
const OF_CREDENTIALS: &AsciiSet = &OF_PATHS.add(b'/').add(b':').add(b'@');

fn base(path: &str) -> &str {
    let last = path.rsplit('/').find(|part| !part.is_empty());
    last.unwrap_or(if path.is_empty() { "." } else { "/" })
}

/// The shortest equivalent path, like Go's `path.Clean`.
fn clean(path: &str) -> String {
    let root = if path.starts_with('/') { "/" } else { "" };
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => {
                parts.pop();
            }
            ".." if !root.is_empty() => {}
            part => parts.push(part),
        }
    }
    if parts.is_empty() && root.is_empty() { ".".to_owned() } else { format!("{root}{}", parts.join("/")) }
}

/// Splits a URL into the parts that [`url_join`] takes, and `hostname`. Errors do not quote it: it may have a password.
fn url_parse(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    context.budget.step(120)?;
    let url = string(&args[0])?;
    let (rest, fragment) = url.split_once('#').unwrap_or((url, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (scheme, rest) = match rest.split_once(':') {
        Some((scheme, rest)) if !scheme.contains('/') => (scheme, rest),
        _ => ("", rest),
    };
    let has_scheme = !scheme.is_empty();
    if url.contains(|c: char| c.is_ascii_control()) || url.starts_with(':') || (has_scheme && !is_scheme(scheme)) {
        return Err(EvalError::new("invalid URL: expected scheme://host/path without control characters"));
    }
    let (opaque, authority, path) = match rest.strip_prefix("//") {
        Some(rest) => {
            let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            ("", authority, path)
        }
        None if has_scheme && !rest.starts_with('/') => (rest, "", ""),
        None => ("", "", rest),
    };
    let (credentials, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let parts = [
        ("scheme", scheme.to_ascii_lowercase()),
        ("opaque", opaque.to_owned()),
        ("userinfo", normalize_credentials(credentials)?),
        ("host", host.to_owned()),
        ("hostname", hostname(host)?.to_owned()),
        ("path", unescape(path)?),
        ("query", query.to_owned()),
        ("fragment", unescape(fragment)?),
    ];
    Ok(Value::map(parts.into_iter().map(|(name, part)| (name.to_owned(), Value::text(part))).collect_map())?)
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
}

fn hostname(host: &str) -> Result<&str, EvalError> {
    let (name, port) = match host.rsplit_once(':') {
        Some((name, port)) if !host.ends_with(']') => (name, port),
        _ => (host, ""),
    };
    let unbracketed = match name.strip_prefix('[') {
        Some(address) => address.strip_suffix(']'),
        None => Some(name),
    };
    match unbracketed {
        Some(name) if !name.contains(' ') && port.bytes().all(|byte| byte.is_ascii_digit()) => Ok(name),
        _ => Err(EvalError::new("invalid URL: expected host or host:port")),
    }
}

fn unescape(text: &str) -> Result<String, EvalError> {
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) if text.split('%').skip(1).all(starts_with_hex_pair) => Ok(decoded.into_owned()),
        _ => Err(EvalError::new("invalid URL: invalid escape sequence; write %25 for %")),
    }
}

fn starts_with_hex_pair(text: &str) -> bool {
    matches!(text.as_bytes(), [high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit())
}

/// Escapes `user:password` in the canonical way.
fn normalize_credentials(credentials: &str) -> Result<String, EvalError> {
    let escaped = |part| Ok(utf8_percent_encode(&unescape(part)?, OF_CREDENTIALS).to_string());
    Ok(credentials.splitn(2, ':').map(escaped).collect::<Result<Vec<_>, EvalError>>()?.join(":"))
}

fn url_join(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    context.budget.step(120)?;
    let parts = map(&args[0])?;
    let [scheme, opaque, credentials, host, path, query, fragment] =
        ["scheme", "opaque", "userinfo", "host", "path", "query", "fragment"].map(|name| match parts.get(name) {
            None | Some(Value::Nil) => String::new(),
            Some(part) => String::from_utf8_lossy(&part.show_nested()).into_owned(),
        });
    let authority = delimited("", &normalize_credentials(&credentials)?, "@") + &host;
    let slashes = if authority.is_empty() && (scheme.is_empty() || path.is_empty()) { "" } else { "//" };
    let slash = if host.is_empty() || path.is_empty() || path.starts_with('/') { "" } else { "/" };
    let hierarchy = format!("{slashes}{authority}{slash}{}", utf8_percent_encode(&path, OF_PATHS));
    let fragment = utf8_percent_encode(&fragment, OF_FRAGMENTS).to_string();
    let middle = if opaque.is_empty() { hierarchy } else { opaque };
    text([delimited("", &scheme, ":"), middle, delimited("?", &query, ""), delimited("#", &fragment, "")].concat())
}

/// An empty part of a URL has no delimiters either.
fn delimited(before: &str, part: &str, after: &str) -> String {
    if part.is_empty() { String::new() } else { format!("{before}{part}{after}") }
}
