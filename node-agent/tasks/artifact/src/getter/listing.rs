//! What the APIs of S3 and Cloud Storage have in common: listings in pages, and query strings.

use artifact_source::bucket::ESCAPED;
use percent_encoding::utf8_percent_encode;

/// One page of a listing.
#[derive(Debug, PartialEq, Eq)]
pub struct Page {
    pub keys: Vec<String>,
    pub next: Option<String>,
}

/// Fields as a query, in their order.
pub fn query<'a>(fields: impl IntoIterator<Item = (&'a str, Option<&'a str>)>) -> String {
    let field = |(name, value): (&str, Option<&str>)| Some(format!("{name}={}", utf8_percent_encode(value?, &ESCAPED)));
    fields.into_iter().filter_map(field).collect::<Vec<_>>().join("&")
}
