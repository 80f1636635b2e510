//! Addresses and listings of Google Cloud Storage's JSON API.

use crate::SourceProblem;
use crate::getter::bucket::{Api, Credentials, ESCAPED, Location, Page, query};
use percent_encoding::{percent_decode_str, utf8_percent_encode};
use serde_json::Value;

/// Only these get the node's token, with which a server could read everything that the node may.
pub const HOSTS: [&str; 2] = ["www.googleapis.com", "storage.googleapis.com"];

/// Parses `https://www.googleapis.com/storage/v1/bucket/key#generation`.
pub fn location(address: &str) -> Result<Location, SourceProblem> {
    let (address, generation) = address.split_once('#').map_or((address, None), |(rest, it)| (rest, Some(it)));
    if generation.is_some_and(|generation| generation.parse::<u64>().is_err()) {
        return Err(SourceProblem::GcsGeneration);
    }
    let (scheme, rest) = address.split_once("://").unwrap_or(("https", address));
    let (host, path) =
        rest.split_once('/').filter(|_| matches!(scheme, "http" | "https")).ok_or(SourceProblem::GcsAddress)?;
    let path =
        percent_decode_str(path.strip_prefix("storage/v1/").ok_or(SourceProblem::GcsAddress)?).decode_utf8_lossy();
    let (bucket, key) = path.split_once('/').unwrap_or((&path, ""));
    if bucket.is_empty() {
        return Err(SourceProblem::GcsAddress);
    }
    let is_googles = scheme == "https" && HOSTS.contains(&host);
    Ok(Location {
        api: Api::Gcs,
        bucket: format!("{scheme}://{host}/storage/v1/b/{}", utf8_percent_encode(bucket, &ESCAPED)),
        key: key.to_owned(),
        version: generation.map(str::to_owned),
        credentials: if is_googles { Credentials::NodeGoogle } else { Credentials::None },
    })
}

pub fn object_url(bucket: &str, key: &str, generation: Option<&str>) -> String {
    let query = query([("alt", Some("media")), ("generation", generation)]);
    format!("{bucket}/o/{}?{query}", utf8_percent_encode(key, &ESCAPED))
}

pub fn list_url(bucket: &str, prefix: &str, token: Option<&str>) -> String {
    format!("{bucket}/o?{}", query([("pageToken", token), ("prefix", Some(prefix))]))
}

pub fn page(text: &str) -> Option<Page> {
    let page = serde_json::from_str::<Value>(text).ok().filter(Value::is_object)?;
    let items = page["items"].as_array().into_iter().flatten();
    let keys = items.map(|item| item["name"].as_str().map(str::to_owned)).collect::<Option<_>>()?;
    Some(Page { keys, next: page["nextPageToken"].as_str().filter(|token| !token.is_empty()).map(str::to_owned) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_google_gets_the_nodes_token() {
        let found = location("www.googleapis.com/storage/v1/b1/d/a b#17").unwrap();
        let url = "https://www.googleapis.com/storage/v1/b/b1/o/d%2Fa%20b?alt=media&generation=17";
        assert_eq!((found.object_url(&found.key).as_str(), found.credentials), (url, Credentials::NodeGoogle));
        for origin in
            ["http://www.googleapis.com", "https://www.googleapis.com.example", "https://www.googleapis.com@h"]
        {
            assert_eq!(location(&format!("{origin}/storage/v1/b/k")).unwrap().credentials, Credentials::None);
        }
    }
}
