//! The event stream.

use super::reply;
use serde_json::Value;

reply! {
    /// A line of `GET /v1/event/stream`. A heartbeat has no fields.
    EventBatch {
        #[serde(skip_serializing_if = "Option::is_none")]
        index: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        events: Option<Vec<Event>>,
        /// Why the server ends the stream.
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<String>,
    }
}

reply! {
    Event {
        topic: String,
        #[serde(rename = "Type")]
        kind: String,
        key: String,
        namespace: String,
        filter_keys: Option<Vec<String>>,
        index: u64,
        payload: Value,
    }
}
