//! Header names and values in tags and settings, which are checked here so that the proxy can write them as they are.

use percent_encoding::percent_decode_str;

const NAME_BYTES_MAX: usize = 128;
const VALUE_BYTES_MAX: usize = 4096;

/// Headers that frame a message or belong to one connection (RFC 9110 section 7.6.1). Changing one would let the two
/// sides of the proxy disagree about where a message ends.
const RESERVED: [&str; 13] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "http2-settings",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Whether this can be the name of a header, a cookie or a method (RFC 9110 section 5.6.2).
pub fn is_token(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len()) && http_codec::is_token(text.as_bytes())
}

/// Whether only the proxy may write this header.
pub fn is_reserved(name: &str) -> bool {
    RESERVED.iter().any(|reserved| name.eq_ignore_ascii_case(reserved))
}

/// Decodes a value in a tag, in which `%20` stands for a space. `None` if a header cannot carry it.
pub(crate) fn decode_value(text: &str) -> Option<String> {
    let value = percent_decode_str(text).decode_utf8().ok()?;
    let is_valid = value.len() <= VALUE_BYTES_MAX && !value.contains(char::is_control) && value.trim() == value;
    is_valid.then(|| value.into_owned())
}
