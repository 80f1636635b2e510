//! Failover of prepared queries to other regions. The resolver sends them to the agent's API socket, which forwards
//! them to the servers as anonymous requests from this node.

use bytes::Bytes;
use dns::{Transport, Zone};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1;
use hyper::{Request, header};
use hyper_util::rt::TokioIo;
use keyed_limit::Permit;
use model::{ExternalService, Health, Index, Instance, Weights};
use serde_json::Value;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixStream;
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
    pub _permit: (OwnedSemaphorePermit, Permit),
}

impl FailoverQuery {
    pub async fn answer(self, transport: Transport, seed: u64) -> Vec<u8> {
        let failed = match timeout(TIMEOUT, execute(&self.name, &self.socket_dir)).await {
            Ok(Ok(found)) if found.is_empty() => return self.fallback,
            Ok(Ok(found)) => {
                let answer = dns::respond(&self.request, &self.zone.with_failover_instances(found), transport, seed);
                return answer.unwrap_or(self.fallback);
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        tracing::debug!(query = self.name, failed, "failed to execute a prepared query on the servers");
        // The zone's own records, if it has any, are a part of what the servers would have found.
        dns::unavailable(&self.request).filter(|_| dns::has_no_answers(&self.fallback)).unwrap_or(self.fallback)
    }
}

/// The instances that the servers find for a prepared query.
pub async fn execute(name: &str, socket_dir: &Path) -> io::Result<Vec<Instance>> {
    let name: String = name.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let answer: Value = serde_json::from_slice(&get(&format!("/v1/query/{name}/execute"), socket_dir).await?)?;
    let nodes = answer["Nodes"].as_array().ok_or(io::ErrorKind::InvalidData)?;
    Ok(nodes.iter().filter_map(|row| parse_instance(row, answer["Datacenter"].as_str()?)).collect())
}

async fn get(path: &str, socket_dir: &Path) -> io::Result<Bytes> {
    // Paths of sockets have at most 107 bytes, and the directory's own may be longer.
    let dir = File::open(socket_dir)?;
    let stream = UnixStream::connect(format!("/proc/self/fd/{}/{}", dir.as_raw_fd(), daemon::API_SOCKET)).await?;
    let request = Request::get(path).header(header::HOST, "localhost").body(Empty::<Bytes>::new());
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // The connection ends when this has dropped `sender`.
    let exchange = async move {
        let response = sender.send_request(request.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        Ok(body.map_err(io::Error::other)?.to_bytes())
    };
    tokio::join!(exchange, connection).0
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
