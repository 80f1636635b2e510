//! The leader's duty that tells nodes which `VOLUME`s of images are still claimed, so that they can remove the others.

use model::NodeStatus;
use model::job::data::IMAGE_VOLUMES;
use model::node::volume_identity::IDLE_IMAGE_VOLUMES;
use nomad_api::volume_calls::{self, VolumeCall};
use server_core::raft::Replica;
use server_nodes::tunnels::Tunnels;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(3600);
/// A directory may have millions of files.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);

pub async fn run(replica: Arc<Replica>, tunnels: Arc<Tunnels>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        for node in replica.snapshot().nodes().iter() {
            if node.status != NodeStatus::Ready || !node.attributes.contains_key(IDLE_IMAGE_VOLUMES) {
                continue;
            }
            let catalog = replica.snapshot();
            let claims = catalog.volumes().sticky_claims();
            let claims = claims.filter(|claim| claim.node_id == node.id && claim.volume == IMAGE_VOLUMES);
            // System jobs have no claims. Their last allocation on the node stays instead.
            let of_system = catalog.allocs().of_node(node.id).filter(|alloc| alloc.job.kind.is_system());
            let kept = claims.map(|claim| claim.alloc_id).chain(of_system.filter_map(|alloc| alloc.image_volumes()));
            let call = VolumeCall::KeepImageVolumes(kept.map(|id| id.to_string()).collect());
            if let Err(error) = tunnels.call::<()>(node.id, volume_calls::PATH, &call, CALL_TIMEOUT).await {
                tracing::warn!(node = node.name, error = error.text(), "failed to expire the volumes of images");
            }
        }
    }
}
