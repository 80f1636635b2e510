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

/// What is removed or set is gone in every spelling, so a caller cannot pass it by another.
pub fn edit_request(edits: &HeaderModifiers, headers: &mut Headers) {
    edits.remove.iter().chain(edits.set.keys()).for_each(|name| remove_with_aliases(headers, name));
    edits.set.iter().chain(&edits.add).for_each(|(name, value)| headers.append(name, value));
}

pub fn edit_response(edits: &HeaderModifiers, headers: &mut Headers) {
    edits.remove.iter().chain(edits.set.keys()).for_each(|name| headers.remove(name));
    edits.set.iter().chain(&edits.add).for_each(|(name, value)| headers.append(name, value));
}

pub fn set_path(request: &mut RequestHead, mut path: String) {
    path.extend(request.query().into_iter().flat_map(|query| ["?", query]));
    request.target = path;
}
