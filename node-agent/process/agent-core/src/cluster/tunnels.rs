//! Serves requests that servers forward to this node. For each one, the agent opens a connection to the
//! server when the session asks for it.

use crate::cluster::client::ServerClient;
use crate::cluster::enroll::{CallError, NodeCredentials};
use crate::util::grpc::RpcError;
use axum::Router;
use axum::http::StatusCode;
use http_util::HttpError;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tracing::Instrument;
use wire::pb;

/// Maximum number of open tunnels; terminals and followed logs keep theirs for long. Further requests
/// are refused.
const TUNNELS_MAX: usize = 128;
const CHUNKS_MAX: usize = 4;
/// Timeout for a server to accept a request. The time it takes to answer is not limited.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the tunnels. They are independent of the session that requested them, so that a terminal
/// survives a change of leader.
pub struct Tunnels {
    credentials: NodeCredentials,
    router: Router,
    permits: Arc<Semaphore>,
    open: JoinSet<()>,
}

impl Tunnels {
    pub fn new(credentials: NodeCredentials, router: Router) -> Self {
        Self { credentials, router, permits: Arc::new(Semaphore::new(TUNNELS_MAX)), open: JoinSet::new() }
    }

    pub fn open(&mut self, server: SocketAddr, id: u64) {
        while self.open.try_join_next().is_some() {}
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok();
        let router = if permit.is_some() { self.router.clone() } else { Router::new().fallback(busy) };
        let credentials = self.credentials.clone();
        let tunnel = async move {
            let _permit = permit;
            if let Err(error) = serve(&credentials, server, id, router).await {
                tracing::warn!(%server, %error, "failed to open a tunnel for a forwarded request");
            }
        };
        self.open.spawn(tunnel.in_current_span());
    }
}

/// Forwards requests from this node to the servers, for routes that only servers can answer.
impl ServerClient {
    /// Opens a stream on which a server answers HTTP. Its connection may be shared with requests of other users.
    pub async fn open_http_stream(&self) -> Result<DuplexStream, HttpError> {
        let opened = timeout(CONNECT_TIMEOUT, async {
            match self.open_stream().await {
                // The connection may have ended just now. Nothing of the request was sent, so nothing is done twice.
                Err(status) if status.code() != Code::PermissionDenied => self.open_stream().await,
                opened => opened,
            }
        });
        let opened = opened.await.unwrap_or_else(|_| Err(Status::unavailable("timed out")));
        opened.map_err(|status| match status.code() {
            Code::PermissionDenied => HttpError::forbidden(status.message()),
            _ => HttpError::internal(format!("failed to reach the servers: {}", status.message())),
        })
    }

    async fn open_stream(&self) -> Result<DuplexStream, Status> {
        let opened = self.call_streaming(|mut client| async move {
            let (to, chunks) = mpsc::channel(CHUNKS_MAX);
            let inbound = client.api(ReceiverStream::new(chunks)).await?;
            Ok(inbound.map(|inbound| (inbound, to)))
        });
        let ((inbound, to), connection) = opened.await?;
        // Hold the connection until the stream has ended, so that the stream counts as one of its calls.
        let inbound = inbound.map(move |chunk| {
            let _held = &connection;
            chunk
        });
        Ok(http_util::byte_stream(inbound, to))
    }
}

async fn busy() -> (StatusCode, String) {
    let text =
        format!("too many open requests on this node (limit {TUNNELS_MAX}); close some exec sessions or log streams");
    (StatusCode::TOO_MANY_REQUESTS, text)
}

async fn serve(credentials: &NodeCredentials, server: SocketAddr, id: u64, router: Router) -> Result<(), CallError> {
    let channel = credentials.channel(server)?;
    let (to, chunks) = mpsc::channel(CHUNKS_MAX);
    let _ = to.send(pb::TunnelPart { data: Vec::new(), id: Some(id), node_id: None }).await;
    let mut client = pb::agents_client::AgentsClient::new(channel);
    let inbound = client.tunnel(ReceiverStream::new(chunks)).await.map_err(RpcError)?;
    http_util::serve_connection(http_util::byte_stream(inbound.into_inner(), to), router).await;
    Ok(())
}
