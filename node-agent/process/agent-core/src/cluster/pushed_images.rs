//! Asks the servers for the images that users have pushed.

use super::client::ServerClient;
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use images::{BlobSource, Chunks, Origin};
use model::AllocId;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Status, Streaming};
use wire::pb;
use wire::pb::agents_client::AgentsClient;

/// Without a session there is probably no server, and a container that restarts should not wait long for one.
const TIMEOUT_WITH_SESSION: Duration = Duration::from_secs(10);
const TIMEOUT_WITHOUT_SESSION: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
struct ClusterBlobs {
    servers: ServerClient,
    alloc_id: AllocId,
}

impl ServerClient {
    /// Whether the name means a pushed image in the allocation's namespace.
    pub async fn image_origin(&self, alloc_id: AllocId, name: &str) -> Origin {
        let limit = if self.has_session() { TIMEOUT_WITH_SESSION } else { TIMEOUT_WITHOUT_SESSION };
        let call = self.call_streaming(|mut client| async move { client.find_image(request(alloc_id, name)).await });
        match tokio::time::timeout(limit, call).await.unwrap_or_else(|_| Err(Status::unavailable("timed out"))) {
            Ok((reply, _)) if reply.id.is_empty() => Origin::Registry,
            Ok((reply, _)) => {
                Origin::Pushed { id: reply.id, blobs: Arc::new(ClusterBlobs { servers: self.clone(), alloc_id }) }
            }
            Err(status) => {
                tracing::debug!(
                    image = name,
                    error = status.message(),
                    "failed to ask whether an image is a pushed one"
                );
                Origin::Unknown(status.message().to_owned())
            }
        }
    }
}

impl ClusterBlobs {
    /// Uses a connection of its own, so that a large layer does not delay other calls.
    async fn read(self, id: String) -> Result<Streaming<pb::TunnelPart>, Status> {
        let server =
            self.servers.servers().into_iter().next().ok_or_else(|| Status::unavailable("no server is known"))?;
        let channel =
            self.servers.credentials()?.channel(server).map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(AgentsClient::new(channel).read_image(request(self.alloc_id, &id)).await?.into_inner())
    }
}

impl BlobSource for ClusterBlobs {
    fn open(&self, id: &str) -> Chunks {
        let parts = self.clone().read(id.to_owned()).try_flatten_stream();
        parts.map_ok(|part| part.data.into()).map_err(|status| io::Error::other(status.message().to_owned())).boxed()
    }
}

fn request(alloc_id: AllocId, name: &str) -> pb::ImageRequest {
    pb::ImageRequest { alloc_id: alloc_id.0.as_bytes().to_vec(), name: name.to_owned() }
}
