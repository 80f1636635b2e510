//! Records the steps of a volume's move. The leader proposes them as the two nodes make progress.

use crate::refusals::invalid;
use crate::{ApplyContext, Catalog};
use cluster_state::volume::host::PER_NODE_MAX;
use cluster_state::{
    DynamicVolume, HostVolumeState, MoveFailure, MoveStage, MoveStep, OldCopy, Refusal, VolumeMove, features,
};
use model::node::dynamic_volume::MKDIR_PLUGIN;
use model::{Allocation, DesiredStatus, HostVolumeId, NodeId, Timestamp, VOLUME_MOVING};
use std::sync::Arc;

const REASON_BYTES_MAX: usize = 1024;

impl Catalog {
    pub(crate) fn move_volume(&mut self, at: ApplyContext, id: HostVolumeId, step: &MoveStep) -> Result<(), Refusal> {
        let mut volume = self.volumes.existing_host_volume(id)?;
        let old_node = volume.node_id;
        match step {
            MoveStep::Begin { to, rate, is_for_drain } => {
                self.check_move(&volume, *to)?;

                // The generation is the time, so that it is not used again after a restore. It must also exceed that
                // of every known copy.
                let relocation = &mut volume.relocation;
                let used = relocation.old_copies.iter().map(|copy| copy.generation).chain([relocation.generation]);
                let highest = used.max().unwrap_or_default();
                relocation.current = Some(VolumeMove {
                    generation: at.time.0.max(highest.saturating_add(1)),
                    to: *to,
                    stage: MoveStage::Copying,
                    rate: *rate,
                    is_for_drain: *is_for_drain,
                    cancel_reason: None,
                });
                relocation.failure = None;
            }
            MoveStep::StopUsers { generation } => {
                let is_next =
                    |current: &VolumeMove| current.stage == MoveStage::Copying && current.cancel_reason.is_none();
                let current = current_move(&mut volume, *generation, is_next)?;
                current.stage = MoveStage::Stopping;
                self.stop_users(at, &volume);
            }
            MoveStep::Cancel { generation, reason } => {
                // This only asks for the end of the move. It is abandoned once the old node has confirmed that.
                let current = current_move(&mut volume, *generation, |current| current.stage != MoveStage::Activating)?;
                let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)];
                if current.cancel_reason.is_none() {
                    current.cancel_reason = Some(reason.to_owned());
                }
            }
            MoveStep::Abandon { generation } => {
                let current =
                    current_move(&mut volume, *generation, |current| current.cancel_reason.is_some())?.clone();
                let reason = current.cancel_reason.unwrap_or_default();
                // What the new node has received so far can be removed at once.
                let leftover =
                    OldCopy { node_id: current.to, generation: *generation, path: String::new(), remove_at: at.time };
                volume.relocation.old_copies.push(leftover);
                volume.relocation.failure = Some(MoveFailure { to: current.to, at: at.time, reason });
                volume.relocation.current = None;
            }
            MoveStep::Switch { generation, to } => {
                // The old node alone decides, so this step needs no move that the catalog knows of.
                if *generation <= volume.relocation.generation {
                    return Err(invalid(&volume.spec.name, "the volume has moved on since"));
                }
                self.switch(&mut volume, *generation, *to);
            }
            MoveStep::Complete { generation, path } => {
                current_move(&mut volume, *generation, |current| current.stage == MoveStage::Activating)?;
                volume.relocation.current = None;
                volume.spec.path.clone_from(path);
                // The old copy's time runs only from now on, when the new one is in service.
                let remove_at = at.time.plus(volume.spec.moves.keep_old_copy);
                for copy in volume.relocation.old_copies.iter_mut().filter(|copy| copy.remove_at == Timestamp::NEVER) {
                    copy.remove_at = remove_at;
                }
            }
            MoveStep::ForgetCopy { generation } => {
                volume.relocation.old_copies.retain(|copy| copy.generation != *generation);
            }
        }
        self.put_moved_volume(at, volume, old_node);
        Ok(())
    }

    /// The conditions of a move that concern the volume's records.
    pub fn check_move(&self, volume: &DynamicVolume, to: NodeId) -> Result<(), Refusal> {
        let refuse = |reason: &str| Err(invalid(&volume.spec.name, reason));
        let target = self.nodes.existing(to)?;
        if volume.spec.plugin != MKDIR_PLUGIN {
            return refuse(
                "only volumes of the plugin `mkdir` can be moved; back it up, and restore it on the other node",
            );
        }
        if volume.relocation.current.is_some() {
            return refuse("the volume is being moved; wait, or use `meshctl volume move -cancel`");
        }
        if volume.state != HostVolumeState::Ready {
            return refuse(&format!("the volume is {}; see `meshctl volume status`", volume.state.as_str()));
        }
        if to == volume.node_id {
            return refuse(&format!("the volume is on node {:?} already", target.name));
        }
        if self.volumes.has_host_volume_named(target, &volume.spec.name) {
            return refuse(&format!("node {:?} has another volume of this name", target.name));
        }
        if target.inventory.dynamic_volumes.len() >= PER_NODE_MAX {
            return refuse(&format!("node {:?} has reached the limit of {PER_NODE_MAX} host volumes", target.name));
        }
        Ok(())
    }

    /// Follows the moves that the catalog does not know of, because it was restored from an older snapshot. Only the node
    /// that took a volume last has its highest generation.
    pub(crate) fn follow_moved_volumes(&mut self, at: ApplyContext, node_id: NodeId) {
        if at.feature_level < features::VOLUME_DATA {
            return;
        }
        let Some(node) = self.nodes.get(node_id).cloned() else { return };

        for (name, offer) in &node.inventory.dynamic_volumes {
            let is_newer = |volume: &&Arc<DynamicVolume>| {
                offer.generation > volume.relocation.generation && volume.spec.name == *name
            };
            let Some(volume) = self.volumes.host_volume(offer.id).filter(is_newer) else { continue };
            let mut volume = DynamicVolume::clone(volume);
            let old_node = volume.node_id;

            // The snapshot's volume of this name on the node was deleted before the move.
            let namesake = self.volumes.host_volume_named(node_id, name).filter(|other| other.id != offer.id);
            if let Some(deleted) = namesake.cloned() {
                self.volumes.host.remove(&deleted);
            }
            self.switch(&mut volume, offer.generation, node_id);
            self.put_moved_volume(at, volume, old_node);
        }
    }

    fn switch(&self, volume: &mut DynamicVolume, generation: u64, to: NodeId) {
        // The present copy becomes an old one, which is kept at least until the move is complete.
        let relocation = &mut volume.relocation;
        relocation.old_copies.retain(|copy| copy.generation != generation);
        relocation.old_copies.push(OldCopy {
            node_id: volume.node_id,
            generation: relocation.generation,
            path: std::mem::take(&mut volume.spec.path),
            remove_at: Timestamp::NEVER,
        });

        // The volume is on the new node from now on, but is not ready until that node offers it.
        relocation.generation = generation;
        relocation.failure = None;
        let is_for_drain = relocation.current.as_ref().is_some_and(|current| current.is_for_drain);
        relocation.current = Some(VolumeMove {
            generation,
            to,
            stage: MoveStage::Activating,
            rate: 0,
            is_for_drain,
            cancel_reason: None,
        });
        volume.node_id = to;
        if volume.state != HostVolumeState::Deleting {
            volume.state = HostVolumeState::Pending;
        }
        if let Some(node) = self.nodes.get(to) {
            volume.spec.node_pool.clone_from(&node.pool);
        }
    }

    fn put_moved_volume(&mut self, at: ApplyContext, volume: DynamicVolume, old_node: NodeId) {
        let new_node = self.volumes.put_host_volume(at, &mut self.indexes, volume);
        self.refresh_offers(at, old_node);
        if new_node != old_node {
            self.refresh_offers(at, new_node);
            self.follow_volumes_with_claims(at);
        }
    }

    fn stop_users(&mut self, at: ApplyContext, volume: &DynamicVolume) {
        let running = self.host_volume_claims(volume).filter(|alloc| alloc.desired == DesiredStatus::Run);
        let running: Vec<Arc<Allocation>> = running.cloned().collect();
        for alloc in running {
            let desired_description = VOLUME_MOVING.to_owned();
            self.put_alloc(at, Allocation { desired: DesiredStatus::Stop, desired_description, ..(*alloc).clone() });
        }
    }
}

/// The volume's move, if it has this generation and allows the step.
fn current_move(
    volume: &mut DynamicVolume,
    generation: u64,
    allows: impl Fn(&VolumeMove) -> bool,
) -> Result<&mut VolumeMove, Refusal> {
    let current =
        volume.relocation.current.as_mut().filter(|current| current.generation == generation && allows(current));
    current.ok_or_else(|| invalid(&volume.spec.name, "the move has gone on since; see `meshctl volume status`"))
}
