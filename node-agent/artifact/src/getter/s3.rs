//! Addresses and listings of S3 and of stores with its interface.

use crate::SourceProblem;
use crate::getter::bucket::{Api, Credentials, ESCAPED, Location, Page, query};
use cloud::AwsCredentials;
use percent_encoding::{AsciiSet, percent_decode_str, utf8_percent_encode};
use roxmltree::Document;
use std::collections::BTreeMap;

pub const OPTIONS: &[&str] = &["aws_access_key_id", "aws_access_key_secret", "aws_access_token", "region", "version"];

const ESCAPED_IN_PATHS: AsciiSet = ESCAPED.remove(b'/');

/// Parses `https://s3.eu-west-1.amazonaws.com/bucket/key` or `bucket.s3-eu-west-1.amazonaws.com/key`.
pub fn location(address: &str, options: &BTreeMap<String, String>) -> Result<Location, SourceProblem> {
    let (scheme, rest) = address.split_once("://").unwrap_or(("https", address));
    let scheme = match scheme {
        "s3" | "https" => "https",
        "http" => "http",
        other => return Err(SourceProblem::S3Scheme(other.to_owned())),
    };
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let path = percent_decode_str(path).decode_utf8_lossy();
    let in_path = |host: &str, bucket: &str| format!("{scheme}://{host}/{}", utf8_percent_encode(bucket, &ESCAPED));
    let (bucket, key) = match (split_host(host), path.split_once('/')) {
        // Amazon's certificates do not cover bucket names with dots.
        (Some((Some(bucket), endpoint)), _) if bucket.contains('.') && scheme == "https" => {
            (in_path(endpoint, bucket), &*path)
        }
        (Some((Some(_), _)), _) => (format!("{scheme}://{host}"), &*path),
        _ if path.is_empty() => return Err(SourceProblem::S3NoBucket),
        (_, Some((bucket, key))) => (in_path(host, bucket), key),
        (Some(_), None) => (in_path(host, &path), ""),
        // Another store with the bucket in its host name.
        (None, None) => (format!("{scheme}://{host}"), &*path),
    };
    let option = |name: &str| options.get(name).filter(|value| !value.is_empty()).cloned();
    let of_host = region_of(host);
    let is_amazons = of_host.is_some();
    let region = option("region").or(of_host).unwrap_or_else(|| "us-east-1".to_owned());
    let credentials = match (option("aws_access_key_id"), option("aws_access_key_secret"), option("aws_access_token")) {
        (Some(key), Some(secret), token) => Credentials::Job(AwsCredentials { key, secret, token, region }),
        (None, None, None) if is_amazons => Credentials::NodeAws { region },
        (None, None, None) => Credentials::None,
        _ => return Err(SourceProblem::S3PartialCredentials),
    };
    Ok(Location { api: Api::S3, bucket, key: key.to_owned(), version: option("version"), credentials })
}

/// Splits a host name of Amazon's S3 into the bucket, if it has one, and the endpoint. `None` for other hosts.
pub fn split_host(host: &str) -> Option<(Option<&str>, &str)> {
    region_of(host)?;
    match host.rfind(".s3.").max(host.rfind(".s3-")) {
        Some(at) => Some((Some(&host[..at]), &host[at + 1..])),
        None => (host.starts_with("s3.") || host.starts_with("s3-")).then_some((None, host)),
    }
}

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

/// The region that a host of AWS is in: `s3.eu-west-1.amazonaws.com` or, with the older names, `s3-eu-west-1.…`.
fn region_of(host: &str) -> Option<String> {
    let inner = host.strip_suffix(".cn").unwrap_or(host).strip_suffix(".amazonaws.com")?;
    let region = inner.rsplit('.').next()?.trim_start_matches("s3-");
    Some(if region == "s3" { "us-east-1" } else { region }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_one_form() {
        let found = location("https://h/b/a%20b(1)", &[("version".to_owned(), "v/1".to_owned())].into()).unwrap();
        assert_eq!(found.object_url(&found.key), "https://h/b/a%20b%281%29?versionId=v%2F1");
        assert_eq!(found.credentials, Credentials::None);
    }

    #[test]
    fn amazons_hosts_name_bucket_and_region() {
        for (address, bucket, key, region) in [
            ("s3.amazonaws.com/b/d/k", "s3.amazonaws.com/b", "d/k", "us-east-1"),
            ("s3-eu-west-1.amazonaws.com/b", "s3-eu-west-1.amazonaws.com/b", "", "eu-west-1"),
            ("s3-b.s3.eu-west-1.amazonaws.com/d/k", "s3-b.s3.eu-west-1.amazonaws.com", "d/k", "eu-west-1"),
            ("a.b.s3-eu-west-1.amazonaws.com/k", "s3-eu-west-1.amazonaws.com/a.b", "k", "eu-west-1"),
            ("s3.cn-north-1.amazonaws.com.cn/b/k", "s3.cn-north-1.amazonaws.com.cn/b", "k", "cn-north-1"),
        ] {
            let found = location(address, &BTreeMap::new()).expect(address);
            assert_eq!((found.bucket, found.key.as_str()), (format!("https://{bucket}"), key));
            assert_eq!(found.credentials, Credentials::NodeAws { region: region.to_owned() });
        }
    }

    #[test]
    fn a_listing_that_cannot_be_continued_is_invalid() {
        assert_eq!(page("<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>"), None);
        assert_eq!(page("<ListAllMyBucketsResult/>"), None);
    }
}
