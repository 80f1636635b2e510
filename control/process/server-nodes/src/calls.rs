//! Calls an agent through its tunnel, with JSON in both directions.

use super::tunnels::Tunnels;
use axum::body::Body;
use axum::http::{Request, header};
use http_util::HttpError;
use model::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::time::Duration;

const RESPONSE_BYTES_MAX: usize = 32 << 20;

impl Tunnels {
    /// An error of the agent keeps its status and text.
    pub async fn call<T: DeserializeOwned>(
        &self,
        node: NodeId,
        path: &str,
        body: &impl Serialize,
        limit: Duration,
    ) -> Result<T, HttpError> {
        let body = serde_json::to_vec(body).map_err(|error| failed(node, &error))?;
        let response = tokio::time::timeout(limit, self.exchange(node, path, body)).await;
        let response = response.map_err(|_| failed(node, &format!("no answer within {limit:?}")))??;
        serde_json::from_slice(&response).map_err(|error| failed(node, &error))
    }

    pub(super) async fn exchange(&self, node: NodeId, path: &str, body: Vec<u8>) -> Result<Vec<u8>, HttpError> {
        let request = Request::post(path).header(header::HOST, "agent").body(Body::from(body));
        let request = request.map_err(|error| failed(node, &error))?;
        let response = http_util::forward(self.open_tunnel(node).await?, request).await?;
        let status = response.status();
        let body = axum::body::to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await;
        let body = body.map_err(|error| failed(node, &error))?;
        if status.is_success() {
            Ok(body.into())
        } else {
            Err(HttpError::new(status, String::from_utf8_lossy(&body).into_owned()))
        }
    }
}

fn failed(node: NodeId, error: &dyn Display) -> HttpError {
    HttpError::internal(format!("request to node {} failed: {error}", node.short()))
}
