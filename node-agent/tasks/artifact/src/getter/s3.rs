//! Requests and listings of S3 and of stores with its interface.

use crate::getter::listing::{Page, query};
use artifact_source::bucket::ESCAPED;
use percent_encoding::{AsciiSet, utf8_percent_encode};
use roxmltree::Document;

const ESCAPED_IN_PATHS: AsciiSet = ESCAPED.remove(b'/');

/// The address of an object as it is signed: with each character of its path escaped in one way.
pub fn object_url(bucket: &str, key: &str, version: Option<&str>) -> String {
    let url = format!("{bucket}/{}", utf8_percent_encode(key, &ESCAPED_IN_PATHS));
    if version.is_some() { format!("{url}?{}", query([("versionId", version)])) } else { url }
}

/// The request ListObjectsV2. Signatures need the fields in order.
pub fn list_url(bucket: &str, prefix: &str, token: Option<&str>) -> String {
    format!("{bucket}/?{}", query([("continuation-token", token), ("list-type", Some("2")), ("prefix", Some(prefix))]))
}

pub fn page(text: &str) -> Option<Page> {
    let document = Document::parse(text).ok()?;
    let root = Some(document.root_element()).filter(|root| root.tag_name().name() == "ListBucketResult")?;
    let texts = |name: &'static str| {
        let named = root.descendants().filter(move |node| node.tag_name().name() == name);
        named.filter_map(|node| node.text()).map(str::to_owned)
    };
    let is_truncated = texts("IsTruncated").any(|text| text == "true");
    let next = if is_truncated { Some(texts("NextContinuationToken").next()?) } else { None };
    Some(Page { keys: texts("Key").collect(), next })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::getter::bucket;
    use artifact_source::bucket::{Credentials, s3_location};

    #[test]
    fn addresses_have_one_form() {
        let found = s3_location("https://h/b/a%20b(1)", &[("version".to_owned(), "v/1".to_owned())].into()).unwrap();
        assert_eq!(bucket::object_url(&found, &found.key), "https://h/b/a%20b%281%29?versionId=v%2F1");
        assert_eq!(found.credentials, Credentials::None);
    }

    #[test]
    fn a_listing_that_cannot_be_continued_is_invalid() {
        assert_eq!(page("<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>"), None);
        assert_eq!(page("<ListAllMyBucketsResult/>"), None);
    }
}
