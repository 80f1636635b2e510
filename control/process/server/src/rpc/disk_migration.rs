//! The Inherit RPC, which migrates an ephemeral disk to an allocation's successor on another node. The successor's
//! agent requests the files here, and the server fetches them from the agent of the old node.

use axum::body::Body;
use axum::http::{Request, StatusCode, header};
use catalog::Catalog;
use futures::StreamExt;
use model::{Allocation, ClientStatus, DesiredStatus, NodeId, NodeStatus};
use server_core::auth::node_scope::alloc_of;
use server_core::raft::Replica;
use server_nodes::tunnels::{TunnelStream, Tunnels};
use std::sync::Arc;
use tonic::Status;
use wire::pb;

const ERROR_BYTES_MAX: usize = 64 << 10;

/// Streams the files of the previous allocation. The status `not_found` means that they will never
/// be available, `failed_precondition` that they are still being written. After any other error the
/// agent may retry.
pub(crate) async fn stream_previous_disk(
    replica: &Replica,
    tunnels: &Tunnels,
    node_id: NodeId,
    query: pb::InheritRequest,
) -> Result<TunnelStream, Status> {
    replica.read_barrier().await?;
    let previous = previous_alloc(&replica.snapshot(), node_id, &query.alloc_id)?;

    // Ask the old node's agent for an archive of the files.
    let request = Request::get(format!("/v1/client/allocation/{}/snapshot", previous.id)).header(header::HOST, "agent");
    let request = request.body(Body::empty()).map_err(|error| Status::internal(error.to_string()))?;
    let tunnel = tunnels.open_tunnel(previous.node_id).await.map_err(|error| Status::unavailable(error.to_string()))?;
    let response = http_util::forward(tunnel, request).await.map_err(|error| Status::unavailable(error.text()))?;

    // Only a 404 is final. After any other status, the calling agent may retry.
    let status = response.status();
    if !status.is_success() {
        let text = axum::body::to_bytes(response.into_body(), ERROR_BYTES_MAX).await.unwrap_or_default();
        let text = format!("node {}: {}", previous.node_name, String::from_utf8_lossy(&text));
        let to_status = if status == StatusCode::NOT_FOUND { Status::not_found } else { Status::unavailable };
        return Err(to_status(text));
    }

    // If the transfer is interrupted, the reader must get an error instead of a truncated archive.
    let chunks = response.into_body().into_data_stream().map(|chunk| match chunk {
        Ok(data) => Ok(pb::TunnelPart { data: data.into(), id: None, node_id: None }),
        Err(error) => Err(Status::aborted(error.to_string())),
    });
    Ok(Box::pin(chunks))
}

/// The previous allocation, whose place the requesting node's has taken. Fails while it may still
/// write its files.
fn previous_alloc(catalog: &Catalog, node_id: NodeId, id: &[u8]) -> Result<Arc<Allocation>, Status> {
    let alloc = alloc_of(catalog, node_id, id)?;
    let migrates = alloc.task_group().is_some_and(|group| group.disk_migrate);
    let previous = match alloc.previous {
        Some(id) if migrates => catalog.allocs().get(id),
        _ => None,
    };
    let Some(previous) = previous else { return Err(Status::not_found("previous allocation not found")) };

    // The files can be copied only from a node that is not lost, and only once the allocation has ended.
    let name = &previous.node_name;
    let status = catalog.nodes().get(previous.node_id).map(|node| node.status);
    if previous.client == ClientStatus::Lost || matches!(status, None | Some(NodeStatus::Down)) {
        return Err(Status::not_found(format!("node {name} is lost, along with the allocation's files")));
    }
    if previous.is_live() {
        let text = format!("allocation {} is still running on node {name}", previous.id);
        return Err(match previous.desired {
            // The old allocation keeps running beside the new one, at least for now.
            DesiredStatus::Run => Status::not_found(text),
            DesiredStatus::Stop if status.is_some_and(NodeStatus::is_reachable) => Status::failed_precondition(text),
            DesiredStatus::Stop => Status::unavailable(format!("node {name} is unreachable")),
        });
    }

    if previous.node_id == node_id {
        return Err(Status::not_found(format!("the files of allocation {} are gone from the node", previous.id)));
    }
    Ok(Arc::clone(previous))
}
