//! Lets the rules of config entries read and change the engine's messages.

use http_codec::{Headers, RequestHead};
use ingress::embed::remove_with_aliases;
use mesh_config::HeaderModifiers;

pub struct RequestView<'a>(pub &'a RequestHead);

impl mesh_config::Request for RequestView<'_> {
    fn method(&self) -> &str {
        &self.0.method
    }

    fn path(&self) -> &str {
        self.0.path()
    }

    fn query(&self) -> &str {
        self.0.query().unwrap_or_default()
    }

    /// The host is the one that the instance gets, which an authority in the request's target overrides.
    fn header_values(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        let is_host = name == "host";
        let host = is_host.then_some(self.0.host.as_bytes());
        let lines =
            self.0.headers.iter().filter(move |(other, _)| !is_host && other.eq_ignore_ascii_case(name.as_bytes()));
        host.into_iter().chain(lines.map(|(_, value)| value))
    }
}

/// A header that is removed or set is removed in every spelling, so that a caller cannot smuggle it in as `X_User`.
pub fn edit_request(edits: &HeaderModifiers, headers: &mut Headers) {
    for name in edits.remove.iter().chain(edits.set.keys()) {
        remove_with_aliases(headers, name);
    }
    for (name, value) in edits.set.iter().chain(&edits.add) {
        headers.append(name, value);
    }
}

pub fn edit_response(edits: &HeaderModifiers, headers: &mut Headers) {
    for name in edits.remove.iter().chain(edits.set.keys()) {
        headers.remove(name);
    }
    for (name, value) in edits.set.iter().chain(&edits.add) {
        headers.append(name, value);
    }
}

pub fn set_path(request: &mut RequestHead, mut path: String) {
    if let Some(query) = request.query() {
        path.push('?');
        path.push_str(query);
    }
    request.target = path;
}
