//! Requests and listings of Google Cloud Storage's JSON API.

use crate::getter::listing::{Page, query};
use artifact_source::bucket::ESCAPED;
use percent_encoding::utf8_percent_encode;
use serde_json::Value;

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
    use crate::getter::bucket;
    use artifact_source::bucket::{Credentials, gcs_location};

    #[test]
    fn only_google_gets_the_nodes_token() {
        let found = gcs_location("www.googleapis.com/storage/v1/b1/d/a b#17").unwrap();
        let url = "https://www.googleapis.com/storage/v1/b/b1/o/d%2Fa%20b?alt=media&generation=17";
        assert_eq!(
            (bucket::object_url(&found, &found.key).as_str(), found.credentials),
            (url, Credentials::NodeGoogle)
        );
        for origin in
            ["http://www.googleapis.com", "https://www.googleapis.com.example", "https://www.googleapis.com@h"]
        {
            assert_eq!(gcs_location(&format!("{origin}/storage/v1/b/k")).unwrap().credentials, Credentials::None);
        }
    }
}
