//! The gossip keyring under Consul's routes.

use super::OperatorRequest;
use api_core::operator::keyring;
use api_core::request::AppState;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use model::Index;
use serde_json::json;

pub(crate) async fn list(State(state): AppState, request: OperatorRequest) -> ApiResult {
    let OperatorRequest { options, datacenter, .. } = request;
    if options.get("relay-factor").is_some_and(|text| !matches!(text.parse(), Ok(0..=5_u8))) {
        return Err(HttpError::bad_request("Bad request: Invalid relay-factor: Relay factor must be in range: [0, 5]"));
    }
    if options.get("local-only").is_some_and(|text| http_util::parse_bool(text).is_none()) {
        return Err(HttpError::bad_request("Bad request: Error parsing local-only: expected true or false"));
    }

    let keys = keyring::list(&state)?;
    let pool = |is_wan: bool| json!({ "WAN": is_wan, "Datacenter": datacenter, "Segment": "", "Keys": keys, "PrimaryKeys": keys, "NumNodes": 1 });
    let pools = [true, false].map(pool);
    Ok(json_response(&state, &options, Index::default(), &pools))
}
