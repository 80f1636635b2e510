//! Sets and removes headers.

use crate::auth::remove_with_aliases;
use http_codec::{Headers, name};
use route_tags::HeaderEdits;

pub fn edit_request(edits: &HeaderEdits, headers: &mut Headers) {
    for name in &edits.remove {
        remove_with_aliases(headers, name);
    }
    for (name, value) in &edits.set {
        remove_with_aliases(headers, name);
        headers.append(name, value);
    }
}

pub fn edit_response(edits: &HeaderEdits, headers: &mut Headers) {
    for name in &edits.remove {
        headers.remove(name);
    }
    for (name, value) in &edits.set {
        headers.set(name, value);
    }
}

/// Tells caches that the response depends on this header of the request (RFC 9110 section 12.5.5).
pub fn add_vary(response: &mut Headers, header: &str) {
    if !response.has_entry(name::VARY, header) && !response.has_entry(name::VARY, "*") {
        response.join(name::VARY, b", ", Some(header.as_bytes()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_lines_of_a_name_are_edited_and_in_requests_also_its_aliases() {
        let edits = HeaderEdits { remove: vec!["X-Old".into()], set: vec![("X-Tenant".into(), "a".into())] };
        let before = [("x-old", "1"), ("X_Tenant", "b"), ("X-TENANT", "c"), ("x-tenant", "d"), ("X-Older", "2")];
        let mut request = Headers::from_iter(before);
        let mut response = Headers::from_iter(before);
        edit_request(&edits, &mut request);
        edit_response(&edits, &mut response);
        assert_eq!(request, Headers::from_iter([("X-Older", "2"), ("X-Tenant", "a")]));
        assert_eq!(response, Headers::from_iter([("X_Tenant", "b"), ("X-Older", "2"), ("X-Tenant", "a")]));
    }

    #[test]
    fn vary_names_a_header_once() {
        for (before, after) in [("Cookie", "Cookie, Origin"), ("cookie, origin", "cookie, origin"), ("*", "*")] {
            let mut response = Headers::from_iter([("vary", before)]);
            add_vary(&mut response, "Origin");
            assert_eq!(response, Headers::from_iter([("vary", after)]));
        }
    }
}
