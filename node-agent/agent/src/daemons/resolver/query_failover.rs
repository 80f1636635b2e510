//! Failover of prepared queries to other regions. The resolver sends them to the agent's API socket, which forwards
//! them to the servers as anonymous requests from this node.

use super::client_limit::ClientPermit;
use crate::util::api_socket::connect;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use dns::{Transport, Zone};
use model::{ExternalService, Health, Index, Instance, Weights};
use serde_json::Value;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

/// C libraries retry after five seconds.
const TIMEOUT: Duration = Duration::from_secs(4);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// A query that counts towards the limit until it is answered.
pub struct FailoverQuery {
    pub request: Vec<u8>,
    /// The response if the failover finds nothing.
    pub fallback: Vec<u8>,
    pub name: String,
    pub zone: Zone,
    /// The directory with the agent's socket.
    pub socket_dir: Arc<PathBuf>,
    pub _permit: (OwnedSemaphorePermit, ClientPermit),
}

impl FailoverQuery {
    pub async fn answer(self, transport: Transport, seed: u64) -> Vec<u8> {
        let failed = match timeout(TIMEOUT, self.execute()).await {
            Ok(Ok(found)) if found.is_empty() => return self.fallback,
            Ok(Ok(found)) => {
                let answer = dns::respond(&self.request, &self.zone.with_failover_instances(found), transport, seed);
                return answer.unwrap_or(self.fallback);
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        tracing::debug!(query = self.name, failed, "failed to execute a prepared query on the servers");
        dns::unavailable(&self.request).unwrap_or(self.fallback)
    }

    async fn execute(&self) -> io::Result<Vec<Instance>> {
        let name: String = self.name.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let request =
            Request::get(format!("/v1/query/{name}/execute")).body(Body::empty()).map_err(io::Error::other)?;
        let answer = http_util::forward(connect(&self.socket_dir).await?, request).await;
        let answer = answer.map_err(|error| io::Error::other(error.text().to_owned()))?;
        let body = to_bytes(answer.into_body(), RESPONSE_BYTES_MAX).await.map_err(io::Error::other)?;
        let answer: Value = serde_json::from_slice(&body)?;
        let nodes = answer["Nodes"].as_array().ok_or(io::ErrorKind::InvalidData)?;
        Ok(nodes.iter().filter_map(|row| parse_instance(row, answer["Datacenter"].as_str()?)).collect())
    }
}

fn parse_instance(row: &Value, datacenter: &str) -> Option<Instance> {
    let service = &row["Service"];
    let address = service["Address"].as_str().filter(|address| !address.is_empty()).or(row["Node"]["Address"].as_str());
    let port = u16::try_from(service["Port"].as_u64()?).ok()?;
    let found = ExternalService {
        service: service["Service"].as_str()?.to_owned(),
        address: address?.parse().ok()?,
        port,
        vip_port: port,
        tags: Vec::new(),
        weights: Weights { passing: 1, warning: 1 },
        datacenter: datacenter.to_owned(),
        catalog_entry: None,
    };
    Some(found.instance(Health::Passing, Index(0)))
}
