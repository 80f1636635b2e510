//! Fuzz targets for route tags and PROXY headers. Each takes any bytes and panics only if a property is violated.

use route_tags::header::{is_reserved, is_token};
use route_tags::proxy_protocol::{BYTES_MAX, Header};
use route_tags::{Access, Route};

/// A tag's problems are safe to print, no restriction or unknown option in it is dropped, and the headers that it sets
/// are safe to send.
pub fn tag(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let Some(route) = Route::parse(&text) else { return };
    let rules = match route.and_then(|route| route.rules) {
        Ok(rules) => rules,
        Err(problem) => return assert!(!problem.to_string().contains(char::is_control), "{problem:?}"),
    };
    let options = route_tags::tag::Tag::parse(&text).map(|tag| tag.options).unwrap_or_default();
    let has = |prefix: &str| options.iter().any(|option| option.starts_with(prefix));
    assert_eq!(rules.access != Access::Any, has("allow=") || has("deny="), "{text}");
    assert_eq!(rules.auth.is_some(), has("auth="), "{text}");
    assert!(rules.weight.is_none_or(|weight| weight > 0.0 && weight.is_finite()), "{text}");
    assert_eq!(!rules.conditions.is_empty(), has("match_"), "{text}");
    let edits = rules.filters.iter().flat_map(|filters| [&filters.request_headers, &filters.response_headers]);
    for (name, value) in edits.flat_map(|edits| &edits.set) {
        assert!(is_token(name) && !is_reserved(name) && !value.contains(char::is_control), "{text}");
    }
    let extended = Route::parse(&format!("{text} / unknown=1"));
    assert!(extended.is_some_and(|route| route.and_then(|route| route.rules).is_err()), "{text}");
}

/// The outcome does not depend on how the bytes are split into packets, and the client survives being written again.
pub fn proxy_header(bytes: &[u8]) {
    let whole = Header::parse(bytes);
    assert!(bytes.len() < BYTES_MAX || whole != Ok(None));
    for length in 0..bytes.len().min(BYTES_MAX + 1) {
        let partial = Header::parse(&bytes[..length]);
        assert!(partial == Ok(None) || partial == whole, "{partial:?} after {length} bytes, but then {whole:?}");
    }
    let Ok(Some(Header { endpoints: Some(ends), .. })) = whole else { return };
    let written = ends.header();
    let again = Header::parse(written.as_bytes()).ok().flatten();
    assert_eq!(again.map(|header| header.length), Some(written.len()), "{written}");
    if let Some(read) = again.and_then(|header| header.endpoints) {
        assert_eq!((read.client.ip(), read.client.port()), (ends.client.ip().to_canonical(), ends.client.port()));
    }
}
