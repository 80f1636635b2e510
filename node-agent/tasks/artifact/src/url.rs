//! URLs as job files and redirects write them. Valid characters stay as they are, because signatures may cover them.

use hyper::Uri;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

/// What must be escaped in a request line, besides bytes beyond ASCII.
const INVALID: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

/// Parses an absolute URL, without its fragment.
pub fn parse(url: &str) -> Result<Uri, hyper::http::uri::InvalidUri> {
    escape(url.as_bytes()).parse()
}

/// Resolves the `Location` of a redirect (RFC 3986, section 5.2).
pub fn resolve(base: &Uri, location: &[u8]) -> Option<Uri> {
    let location = escape(location);
    if has_scheme(&location) {
        return location.parse().ok();
    }
    let scheme = base.scheme_str()?;
    let authority = base.authority()?;
    if location.starts_with("//") {
        return format!("{scheme}:{location}").parse().ok();
    }
    let (path, query) = location.split_at(location.find('?').unwrap_or(location.len()));
    let target = match (path, query) {
        ("", "") => base.path_and_query()?.to_string(),
        ("", _) => base.path().to_owned(),
        _ if path.starts_with('/') => remove_dot_segments(path),
        _ => remove_dot_segments(&format!("{}/{path}", base.path().rsplit_once('/').map_or("", |(dir, _)| dir))),
    };
    format!("{scheme}://{authority}{target}{query}").parse().ok()
}

fn escape(url: &[u8]) -> String {
    percent_encode(url.split(|byte| *byte == b'#').next().unwrap_or_default(), INVALID).to_string()
}

fn has_scheme(reference: &str) -> bool {
    reference.split_once(':').is_some_and(|(scheme, _)| {
        scheme.starts_with(|first: char| first.is_ascii_alphabetic())
            && scheme.chars().all(|letter| letter.is_ascii_alphanumeric() || "+-.".contains(letter))
    })
}

/// `path` begins with a slash.
fn remove_dot_segments(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => drop(kept.pop()),
            name => kept.push(name),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    format!("/{}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_resolved_against_the_request() {
        let base = parse("https://h/a/b/c?q#part").unwrap();
        for (location, expected) in [
            ("/get?from=https://x/y", "https://h/get?from=https://x/y"),
            ("d?from=https://x/../y", "https://h/a/b/d?from=https://x/../y"),
            ("../d", "https://h/a/d"),
            ("../../../d/.", "https://h/d/"),
            ("?page=2", "https://h/a/b/c?page=2"),
            ("#top", "https://h/a/b/c?q"),
            ("//other/d", "https://other/d"),
            ("https://other/a b/é?c='%2f'", "https://other/a%20b/%C3%A9?c='%2f'"),
        ] {
            assert_eq!(resolve(&base, location.as_bytes()).expect(location).to_string(), expected);
        }
    }
}
