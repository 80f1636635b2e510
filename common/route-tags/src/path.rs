//! Normalizes and rewrites request paths.

use percent_encoding::percent_decode_str;
use std::borrow::Cow;

/// The path as servers interpret it: `%61dmin`, `//admin` and `x/../admin` all mean `admin`. Comparing
/// this form prevents clients from bypassing a route's rules with a different spelling.
pub(crate) fn normalize(path: &str) -> Cow<'_, str> {
    if !path.contains('%') && !path.contains("//") && !path.contains("/.") {
        return Cow::Borrowed(path);
    }
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    let mut parts: Vec<&str> = Vec::new();
    for part in decoded.split('/').skip(1) {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            other => parts.push(other),
        }
    }
    let is_directory = ["/", "/.", "/.."].iter().any(|end| decoded.ends_with(end));
    let end = if is_directory && !parts.is_empty() { "/" } else { "" };
    Cow::Owned(format!("/{}{end}", parts.join("/")))
}

/// Applies `strip=`, then `prepend=`. The result always begins with a slash.
pub(crate) fn rewritten<'a>(path: &'a str, strip: &str, prepend: &str) -> Cow<'a, str> {
    if strip.is_empty() && prepend.is_empty() {
        return Cow::Borrowed(path);
    }
    let rest = path.strip_prefix(strip).unwrap_or(path);
    let slash = if rest.starts_with('/') { "" } else { "/" };
    match prepend {
        "" if slash.is_empty() => Cow::Borrowed(rest),
        _ => Cow::Owned(format!("{}{slash}{rest}", prepend.trim_end_matches('/'))),
    }
}
