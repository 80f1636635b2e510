//! Sends requests to a node's agent through the node's tunnel.

use crate::response::{ApiResult, HttpError};
use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::Response;
use model::NodeId;
use serde_json::Value;
use server::ServerState;

/// A report on a few thousand allocations is one or two megabytes.
const REPORT_BYTES_MAX: usize = 64 << 20;

pub async fn forward_to_node(state: &ServerState, node_id: NodeId, path: &str, mut request: Request) -> ApiResult {
    let offered = request.headers_mut().remove(header::SEC_WEBSOCKET_PROTOCOL);
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let target = PathAndQuery::try_from(format!("{path}{query}"));
    *request.uri_mut() = Uri::from(target.map_err(|error| HttpError::bad_request(error.to_string()))?);
    let mut response = http_util::forward(state.tunnels().open_tunnel(node_id).await?, request).await?;

    // Agents ignore subprotocols, but browsers close a WebSocket that selects none of those they offered.
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && let Some(protocol) = offered.and_then(|offered| first_protocol(&offered))
    {
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    Ok(response)
}

pub async fn read_report(response: Response) -> Result<Value, HttpError> {
    let invalid = |error: &dyn std::fmt::Display| HttpError::internal(format!("invalid response from node: {error}"));
    let body = to_bytes(response.into_body(), REPORT_BYTES_MAX).await.map_err(|error| invalid(&error))?;
    serde_json::from_slice(&body).map_err(|error| invalid(&error))
}

fn first_protocol(offered: &HeaderValue) -> Option<HeaderValue> {
    HeaderValue::try_from(offered.to_str().ok()?.split(',').next()?.trim()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_offered_protocol_is_selected() {
        let first = |offered| first_protocol(&HeaderValue::from_static(offered));
        assert_eq!(first("meshctl, other"), Some(HeaderValue::from_static("meshctl")));
    }
}
