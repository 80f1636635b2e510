//! Normalizes and rewrites request paths.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use std::borrow::Cow;

/// What Go escapes when it writes a path. Existing escapes stay as they are.
const ESCAPED: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// The path as servers interpret it: `%61dmin`, `//admin` and `x/../admin` all mean `admin`. Comparing
/// this form prevents clients from bypassing a route's rules with a different spelling.
#[inline]
pub(crate) fn normalize(path: &str) -> Cow<'_, str> {
    if is_normal(path.as_bytes()) { Cow::Borrowed(path) } else { Cow::Owned(resolve(path)) }
}

/// Whether the path has no `%`, `//` or `/.`. Without branches, so that the compiler checks many bytes at once.
fn is_normal(path: &[u8]) -> bool {
    let is_odd = |before: u8, byte: u8| (byte == b'%') | ((before == b'/') & matches!(byte, b'/' | b'.'));
    let pairs = path.iter().zip(path.get(1..).unwrap_or_default());
    !pairs.fold(path.first() == Some(&b'%'), |found, (before, byte)| found | is_odd(*before, *byte))
}

#[inline(never)]
fn resolve(path: &str) -> String {
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    let mut resolved = String::with_capacity(decoded.len() + 1);
    for segment in decoded.split('/').skip(1) {
        match segment {
            "" | "." => {}
            ".." => resolved.truncate(resolved.rfind('/').unwrap_or_default()),
            name => resolved.extend(["/", name]),
        }
    }
    if resolved.is_empty() || ["/", "/.", "/.."].iter().any(|end| decoded.ends_with(end)) {
        resolved.push('/');
    }
    resolved
}

/// Applies `strip=`, then `prepend=`. The result always begins with a slash.
pub(crate) fn rewritten<'a>(path: &'a str, strip: &str, prepend: &str) -> Cow<'a, str> {
    if strip.is_empty() && prepend.is_empty() {
        return Cow::Borrowed(path);
    }
    let rest = strip_prefix(path, strip).unwrap_or(path);
    let slash = |text: &str| if text.starts_with('/') { "" } else { "/" };
    match prepend.trim_end_matches('/') {
        "" if rest.starts_with('/') => Cow::Borrowed(rest),
        "" => Cow::Owned(["/", rest].concat()),
        prepend => Cow::Owned([slash(prepend), prepend, slash(rest), rest].concat()),
    }
}

/// Removes a prefix, also if the path spells it with escapes. The rest stays as the client has sent it.
pub(crate) fn strip_prefix<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    path.strip_prefix(prefix).or_else(|| {
        let skip = |rest: &'a [u8], wanted: u8| match rest {
            [b'%', _, _, after @ ..] if percent_encoding::percent_decode(&rest[..3]).eq([wanted]) => Some(after),
            [first, after @ ..] if *first == wanted => Some(after),
            _ => None,
        };
        path.get(path.len() - prefix.bytes().try_fold(path.as_bytes(), skip)?.len()..)
    })
}

pub(crate) fn escape(path: &str) -> Cow<'_, str> {
    utf8_percent_encode(path, ESCAPED).into()
}
