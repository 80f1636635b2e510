//! The RPCs by which a node gets the pushed images of its allocations' namespaces.

use crate::server_state::ServerState;
use futures::StreamExt;
use model::NodeId;
use server_core::auth::node_scope::live_or_replaced_alloc;
use server_nodes::tunnels::TunnelStream;
use server_storage::pushed_images;
use tonic::Status;
use wire::pb;

/// Needs no leader: a server that knows the allocation also knows what was pushed before it was placed.
pub(super) fn find(state: &ServerState, node: NodeId, request: &pb::ImageRequest) -> Result<pb::ImageReply, Status> {
    let catalog = state.snapshot();
    let namespace = live_or_replaced_alloc(&catalog, node, &request.alloc_id)?.job_id().namespace();
    Ok(pb::ImageReply { id: pushed_images::find(&catalog, namespace, &request.name).unwrap_or_default() })
}

pub(super) async fn read(
    state: &ServerState,
    node: NodeId,
    request: &pb::ImageRequest,
) -> Result<TunnelStream, Status> {
    let namespace = live_or_replaced_alloc(&state.snapshot(), node, &request.alloc_id)?.job_id().namespace().to_owned();
    let body = state.pushed_images().download(&namespace, &request.name).await;
    let chunks = body.map_err(|error| Status::not_found(error.text()))?.into_data_stream().map(|chunk| match chunk {
        Ok(data) => Ok(pb::TunnelPart { data: data.into(), id: None, node_id: None }),
        Err(error) => Err(Status::aborted(error.to_string())),
    });
    Ok(Box::pin(chunks))
}
