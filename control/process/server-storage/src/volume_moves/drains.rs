//! What a drain means for the host volumes of its node.

use super::targets::{choose_target, has_batch_users, is_tied};
use catalog::Catalog;
use cluster_state::{DynamicVolume, HostVolumeState, MoveFailure};
use model::node::dynamic_volume::MKDIR_PLUGIN;
use model::{DesiredStatus, Node, Timestamp};
use std::time::Duration;

/// In the metadata of a drain after which the machine and its disks are gone. Every volume that can move does so.
pub const TERMINATION_KEY: &str = "termination";
/// The pause after a failed move.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Whether the node still has volumes that its drain is to move.
pub fn has_volumes_to_move(catalog: &Catalog, node: &Node) -> bool {
    catalog
        .volumes()
        .host_volumes_on(node.id)
        .any(|volume| leaves_on_drain(volume, node) || volume.incoming_node().is_some())
}

/// Whether to look for a new node for the volume now. A node's volumes move one at a time.
pub(super) fn is_due(catalog: &Catalog, volume: &DynamicVolume, now: Timestamp) -> bool {
    let Some(node) = catalog.nodes().get(volume.node_id).filter(|node| node.is_drained()) else { return false };
    let has_just_failed =
        failure_in_drain(volume, node).is_some_and(|failure| now.since(failure.at.unless_future(now)) < RETRY_DELAY);
    leaves_on_drain(volume, node)
        && !has_just_failed
        && catalog.volumes().host_volumes_on(volume.node_id).all(|other| other.incoming_node().is_none())
        && !has_batch_users(catalog, volume)
}

/// How the volume holds up the node's drain, or is still there after it, as a sentence for the operator.
pub fn why_drain_waits(catalog: &Catalog, node: &Node, name: &str) -> Option<String> {
    if !node.is_drained() {
        return None;
    }

    // A volume that moves, or is meant to, is described by how far its move has got.
    let volume = catalog.volumes().host_volume_named(node.id, name);
    if let Some(volume) = volume {
        if let Some(to) = volume.incoming_node() {
            let to = catalog.nodes().get(to).map_or_else(|| to.short(), |node| node.name.clone());
            return Some(format!("Volume {name:?} is moving to node {to}"));
        }
        if leaves_on_drain(volume, node) {
            return Some(match (choose_target(catalog, volume), failure_in_drain(volume, node)) {
                (Err(reason), _) => format!("Volume {name:?} cannot move: {reason}"),
                (Ok(_), Some(failure)) => {
                    format!("Volume {name:?} failed to move, and will be tried again: {}", failure.reason)
                }
                (Ok(_), None) if has_batch_users(catalog, volume) => {
                    format!("Volume {name:?} moves when its batch jobs have ended")
                }
                (Ok(_), None) => format!("Volume {name:?} is about to move"),
            });
        }
    }

    // Any other volume holds up the drain only through an allocation that is tied to it.
    let drain = node.drain?;
    let alloc = catalog.allocs().of_node(node.id).find(|alloc| {
        let is_running = alloc.is_live() && alloc.desired == DesiredStatus::Run;
        is_running && drain.moves(alloc) && !alloc.job.kind.is_system() && is_tied(catalog, alloc, name)
    })?;
    let remedy = match volume {
        Some(volume) if volume.spec.plugin == MKDIR_PLUGIN => {
            format!("to move both, run `meshctl volume move {}`", volume.id.short())
        }
        _ => "back the volume up, and restore it on another node".to_owned(),
    };
    let end = if drain.deadline == Timestamp::NEVER { "for ever" } else { "until the deadline, and then stops it" };
    Some(format!(
        "Volume {name:?} keeps allocation {} on this node, so the drain waits {end}; {remedy}",
        alloc.id.short()
    ))
}

/// A failure from before the drain began does not count.
fn failure_in_drain<'a>(volume: &'a DynamicVolume, node: &Node) -> Option<&'a MoveFailure> {
    volume.relocation.failure.as_ref().filter(|failure| node.drain.is_none_or(|drain| failure.at >= drain.started_at))
}

fn leaves_on_drain(volume: &DynamicVolume, node: &Node) -> bool {
    let is_terminated = node.last_drain.as_ref().is_some_and(|drain| drain.meta.contains_key(TERMINATION_KEY));
    (volume.spec.moves.on_drain || (is_terminated && volume.spec.plugin == MKDIR_PLUGIN))
        && volume.state == HostVolumeState::Ready
}
