//! Addresses of objects in S3, in stores with its interface, and in Google Cloud Storage.

use crate::SourceProblem;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::collections::BTreeMap;
use std::fmt;

/// Everything but the characters that signatures leave as they are.
pub const ESCAPED: AsciiSet = NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

pub(crate) const S3_OPTIONS: &[&str] =
    &["aws_access_key_id", "aws_access_key_secret", "aws_access_token", "region", "version"];

/// Only these get the node's token, with which a server could read everything that the node may.
pub(crate) const GCS_HOSTS: [&str; 2] = ["www.googleapis.com", "storage.googleapis.com"];

/// An object or a directory in a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    pub api: Api,
    /// The bucket's URL, without a slash at its end.
    pub bucket: String,
    /// Not escaped.
    pub key: String,
    pub version: Option<String>,
    pub credentials: Credentials,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    S3,
    Gcs,
}

/// The node's credentials are used only after an anonymous request was denied, because a cloud may deny them access
/// even to public objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    None,
    Job(AccessKey),
    NodeAws { region: String },
    NodeGoogle,
}

/// A job's own key for S3, and the region in which it is used.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessKey {
    pub key: String,
    pub secret: String,
    /// Comes with temporary keys.
    pub token: Option<String>,
    pub region: String,
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {} in {}", self.key, self.region)
    }
}

impl Location {
    pub fn is_directory(&self) -> bool {
        self.key.is_empty() || self.key.ends_with('/')
    }
}

/// Parses `https://www.googleapis.com/storage/v1/bucket/key#generation`.
pub fn gcs_location(address: &str) -> Result<Location, SourceProblem> {
    let (address, generation) = match address.split_once('#') {
        Some((address, generation)) => (address, Some(generation)),
        None => (address, None),
    };
    if generation.is_some_and(|generation| generation.parse::<u64>().is_err()) {
        return Err(SourceProblem::GcsGeneration);
    }
    let (scheme, rest) = address.split_once("://").unwrap_or(("https", address));
    if !matches!(scheme, "http" | "https") {
        return Err(SourceProblem::GcsAddress);
    }
    let (host, path) = rest.split_once('/').ok_or(SourceProblem::GcsAddress)?;
    let path = path.strip_prefix("storage/v1/").ok_or(SourceProblem::GcsAddress)?;
    let path = percent_decode_str(path).decode_utf8_lossy();
    let (bucket, key) = path.split_once('/').unwrap_or((&path, ""));
    if bucket.is_empty() {
        return Err(SourceProblem::GcsAddress);
    }
    let is_googles = scheme == "https" && GCS_HOSTS.contains(&host);
    Ok(Location {
        api: Api::Gcs,
        bucket: format!("{scheme}://{host}/storage/v1/b/{}", utf8_percent_encode(bucket, &ESCAPED)),
        key: key.to_owned(),
        version: generation.map(str::to_owned),
        credentials: if is_googles { Credentials::NodeGoogle } else { Credentials::None },
    })
}

/// Parses `https://s3.eu-west-1.amazonaws.com/bucket/key` or `bucket.s3-eu-west-1.amazonaws.com/key`.
pub fn s3_location(address: &str, options: &BTreeMap<String, String>) -> Result<Location, SourceProblem> {
    let (scheme, rest) = address.split_once("://").unwrap_or(("https", address));
    let scheme = match scheme {
        "s3" | "https" => "https",
        "http" => "http",
        other => return Err(SourceProblem::S3Scheme(other.to_owned())),
    };
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let path = percent_decode_str(path).decode_utf8_lossy();
    let in_path = |host: &str, bucket: &str| format!("{scheme}://{host}/{}", utf8_percent_encode(bucket, &ESCAPED));
    let (bucket, key) = match (split_s3_host(host), path.split_once('/')) {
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
    let of_host = region_of(host);
    let is_amazons = of_host.is_some();
    let region = option(options, "region").or(of_host).unwrap_or_else(|| "us-east-1".to_owned());
    let key_id = option(options, "aws_access_key_id");
    let secret = option(options, "aws_access_key_secret");
    let token = option(options, "aws_access_token");
    let credentials = match (key_id, secret, token) {
        (Some(key), Some(secret), token) => Credentials::Job(AccessKey { key, secret, token, region }),
        (None, None, None) if is_amazons => Credentials::NodeAws { region },
        (None, None, None) => Credentials::None,
        _ => return Err(SourceProblem::S3PartialCredentials),
    };
    Ok(Location { api: Api::S3, bucket, key: key.to_owned(), version: option(options, "version"), credentials })
}

/// An empty option counts as not set.
fn option(options: &BTreeMap<String, String>, name: &str) -> Option<String> {
    options.get(name).filter(|value| !value.is_empty()).cloned()
}

/// Splits a host name of Amazon's S3 into the bucket, if it has one, and the endpoint. `None` for other hosts.
pub(crate) fn split_s3_host(host: &str) -> Option<(Option<&str>, &str)> {
    region_of(host)?;
    match host.rfind(".s3.").max(host.rfind(".s3-")) {
        Some(at) => Some((Some(&host[..at]), &host[at + 1..])),
        None => (host.starts_with("s3.") || host.starts_with("s3-")).then_some((None, host)),
    }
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
    fn amazons_hosts_name_bucket_and_region() {
        for (address, bucket, key, region) in [
            ("s3.amazonaws.com/b/d/k", "s3.amazonaws.com/b", "d/k", "us-east-1"),
            ("s3-eu-west-1.amazonaws.com/b", "s3-eu-west-1.amazonaws.com/b", "", "eu-west-1"),
            ("s3-b.s3.eu-west-1.amazonaws.com/d/k", "s3-b.s3.eu-west-1.amazonaws.com", "d/k", "eu-west-1"),
            ("a.b.s3-eu-west-1.amazonaws.com/k", "s3-eu-west-1.amazonaws.com/a.b", "k", "eu-west-1"),
            ("s3.cn-north-1.amazonaws.com.cn/b/k", "s3.cn-north-1.amazonaws.com.cn/b", "k", "cn-north-1"),
        ] {
            let found = s3_location(address, &BTreeMap::new()).expect(address);
            assert_eq!((found.bucket, found.key.as_str()), (format!("https://{bucket}"), key));
            assert_eq!(found.credentials, Credentials::NodeAws { region: region.to_owned() });
        }
    }
}
