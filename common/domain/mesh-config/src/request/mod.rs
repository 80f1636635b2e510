//! Decisions about one HTTP request: which route it takes, and whether intentions allow it.

mod matcher;
mod path;
mod pattern;
mod permissions;

pub use matcher::HttpMatch;
pub(crate) use path::{normalize, replace_prefix};
pub(crate) use pattern::Pattern;
pub use permissions::Permissions;

/// The head of a request.
pub trait Request {
    fn method(&self) -> &str;
    /// As the client has sent it, without the query.
    fn path(&self) -> &str;
    /// Without the `?`.
    fn query(&self) -> &str;
    /// Has `host` for HTTP/2, too.
    fn header_values(&self, lower_case_name: &str) -> impl Iterator<Item = &[u8]>;
}

/// A request that is described rather than received.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlainRequest<'a> {
    pub method: &'a str,
    pub path: &'a str,
    pub query: &'a str,
    pub headers: &'a [(&'a str, &'a str)],
}

impl Request for PlainRequest<'_> {
    fn method(&self) -> &str {
        self.method
    }

    fn path(&self) -> &str {
        self.path
    }

    fn query(&self) -> &str {
        self.query
    }

    fn header_values(&self, lower_case_name: &str) -> impl Iterator<Item = &[u8]> {
        let named = self.headers.iter().filter(move |(name, _)| name.eq_ignore_ascii_case(lower_case_name));
        named.map(|(_, value)| value.as_bytes())
    }
}
