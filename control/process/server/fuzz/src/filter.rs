//! The `?filter` parameter, which clients without a token can send.

use http_util::{Filter, FilterError};
use serde_json::json;

/// Takes the bytes for a filter. It and its negation must divide the rows between them.
pub fn filter(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let rows = vec![
        json!({ "Name": "web", "Port": 80, "Tags": ["v1"], "Meta": { "zone": "eu-1" }, "Checks": [{ "Up": true }] }),
        json!({ "Name": "", "Port": -1.5, "Tags": [], "Meta": null, "Checks": [[], { "Up": false }] }),
    ];
    let count = |text: &str| Ok(Filter::parse(text)?.keep(rows.clone())?.len());
    let Ok(kept) = count(&text) else { return };
    match count(&format!("not ({text})")) {
        Err(FilterError::TooLarge | FilterError::StepLimit) => {}
        others => assert_eq!(others, Ok(rows.len() - kept), "a filter and its negation disagree"),
    }
}
