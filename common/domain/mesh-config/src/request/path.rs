//! What a request's path may mean to the program that receives it.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};
use std::borrow::Cow;

/// A path with more readings than this is not worth comparing.
const READINGS_MAX: usize = 8;
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'%').add(b'<').add(b'>').add(b'?').add(b'\\');

/// Something that a server may do to a path.
type Step = fn(&[u8]) -> Vec<u8>;

/// The paths that servers may take a request's path for.
#[derive(Debug, PartialEq)]
pub(super) enum Readings<'a> {
    Only(&'a [u8]),
    OneOf(Vec<Vec<u8>>),
    /// Where `..` leads depends on what a server decodes, merges and strips before it resolves it.
    Unknown,
}

impl<'a> Readings<'a> {
    pub(super) fn of(path: &'a str) -> Self {
        let path = path.as_bytes();
        if !path.starts_with(b"/") {
            return Self::Unknown;
        }
        if is_plain(path) {
            return Self::Only(path);
        }
        // All servers decode, servlet containers after they have stripped parameters. Only some take the other steps.
        let mut all = vec![decode(path).into_owned(), decode(&without_parameters(path)).into_owned()];
        all.dedup();
        let steps: [Step; 5] =
            [|path| decode(path).into_owned(), truncated, with_slashes, without_parameters, resolved];
        for step in steps {
            if all.len() > READINGS_MAX || all.iter().any(|path| has_parent_segment(path)) {
                return Self::Unknown;
            }
            all.extend(all.iter().map(|path| step(path)).collect::<Vec<_>>());
            all.sort_unstable();
            all.dedup();
        }
        Self::OneOf(all)
    }
}

/// The most common reading, for routing: decoded, and with `//`, `.` and `..` resolved.
pub(crate) fn normalize(path: &str) -> Cow<'_, [u8]> {
    let path = path.as_bytes();
    if is_plain(path) { Cow::Borrowed(path) } else { Cow::Owned(resolved(&decode(path))) }
}

/// Replaces what `prefix` has matched in the normalized path. The rest keeps its spelling unless it had to be resolved.
pub(crate) fn replace_prefix(path: &str, prefix: &str, replacement: &str) -> String {
    let normalized = normalize(path);
    let matched = decode(prefix.as_bytes()).len();
    if normalized != decode(path.as_bytes()) {
        return format!("{replacement}{}", percent_encode(normalized.get(matched..).unwrap_or_default(), ESCAPED));
    }
    let rest = (0..matched).fold(path.as_bytes(), |rest, _| match rest {
        [b'%', high, low, after @ ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => after,
        _ => rest.get(1..).unwrap_or_default(),
    });
    format!("{replacement}{}", String::from_utf8_lossy(rest))
}

pub(super) fn decode(text: &[u8]) -> Cow<'_, [u8]> {
    percent_decode(text).into()
}

fn is_plain(path: &[u8]) -> bool {
    !path.iter().any(|byte| b"%;\\#?\0".contains(byte)) && !path.windows(2).any(|pair| pair == b"//" || pair == b"/.")
}

fn segments(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
}

fn has_parent_segment(path: &[u8]) -> bool {
    segments(path).any(|segment| segment == b"..")
}

fn before<'a>(text: &'a [u8], ends: &[u8]) -> &'a [u8] {
    text.split(|byte| ends.contains(byte)).next().unwrap_or_default()
}

fn truncated(path: &[u8]) -> Vec<u8> {
    before(path, b"#?\0").to_vec()
}

fn with_slashes(path: &[u8]) -> Vec<u8> {
    path.iter().map(|byte| if *byte == b'\\' { b'/' } else { *byte }).collect()
}

fn without_parameters(path: &[u8]) -> Vec<u8> {
    segments(path).map(|segment| before(segment, b";")).collect::<Vec<_>>().join(&b'/')
}

fn resolved(path: &[u8]) -> Vec<u8> {
    let mut resolved = Vec::with_capacity(path.len());
    for segment in segments(path) {
        match segment {
            b"" | b"." => {}
            b".." => resolved.truncate(resolved.iter().rposition(|byte| *byte == b'/').unwrap_or_default()),
            name => resolved.extend(b"/".iter().chain(name)),
        }
    }
    if resolved.is_empty() || matches!(segments(path).last(), Some(b"" | b"." | b"..")) {
        resolved.push(b'/');
    }
    resolved
}
