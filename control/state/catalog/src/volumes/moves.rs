//! Records the steps of a volume's move. The leader proposes them as the two nodes make progress.

use crate::features;
use crate::refusals::invalid;
use crate::{ApplyContext, Catalog};
use cluster_state::volume::host::PER_NODE_MAX;
use cluster_state::{
    DynamicVolume, HostVolumeState, MoveFailure, MoveMember, MoveStage, MoveStep, OldCopy, Refusal, VolumeMove,
};
use model::node::dynamic_volume::MKDIR_PLUGIN;
use model::{Allocation, DesiredStatus, HostVolumeId, NodeId, Timestamp, VOLUME_MOVING};
use std::sync::Arc;

const REASON_BYTES_MAX: usize = 1024;

impl Catalog {
    pub(crate) fn move_volume(&mut self, at: ApplyContext, id: HostVolumeId, step: &MoveStep) -> Result<(), Refusal> {
        // Volumes that move together share their fate. The old node hands over each by itself, but only when all are copied.
        let volume = self.volumes.existing_host_volume(id)?;
        let is_shared = match step {
            MoveStep::StopUsers { .. } | MoveStep::Cancel { .. } => at.feature_level >= features::VOLUME_RECOVERY,
            MoveStep::Switch { .. } => volume.recovery().is_some(),
            _ => false,
        };
        let others = self.volumes_moving_with(&volume).into_iter().map(|other| other.id);
        let others: Vec<HostVolumeId> = others.filter(|other| is_shared && *other != id).collect();
        self.take_move_step(at, id, step)?;
        for other in others {
            // It is refused only for a volume that is further on.
            let _ = self.take_move_step(at, other, step);
        }
        Ok(())
    }

    fn begin_move(
        &mut self,
        at: ApplyContext,
        members: &[MoveMember],
        to: NodeId,
        rate: u64,
        is_for_drain: bool,
    ) -> Result<(), Refusal> {
        // The generation is the time, so that it is not used again after a restore. It must also exceed that of every known copy.
        let mut generation = at.time.0;
        let mut volumes = Vec::new();
        for member in members {
            let mut volume = self.volumes.existing_host_volume(member.id)?;
            if member.backup.is_some() {
                self.check_recovery(&volume, to)?
            } else {
                self.check_move(&volume, to)?
            }

            // A recovery overtakes a move that waits for the lost node.
            let relocation = &mut volume.relocation;
            if let Some(stuck) = relocation.current.take().filter(|stuck| stuck.stage != MoveStage::Activating) {
                let remove_at = if stuck.stage == MoveStage::Copying { at.time } else { OldCopy::KEPT };
                relocation.old_copies.push(OldCopy {
                    node_id: stuck.to,
                    generation: stuck.generation,
                    path: String::new(),
                    remove_at,
                });
            }
            let used = relocation.old_copies.iter().map(|copy| copy.generation).chain([relocation.generation]);
            generation = generation.max(used.max().unwrap_or_default().saturating_add(1));
            volumes.push((volume, member.backup.clone()));
        }
        for (mut volume, backup) in volumes {
            let stage = MoveStage::Copying;
            volume.relocation.current =
                Some(VolumeMove { generation, to, stage, rate, is_for_drain, cancel_reason: None, backup });
            volume.relocation.failure = None;
            let node = volume.node_id;
            self.put_moved_volume(at, volume, node);
        }
        Ok(())
    }

    fn take_move_step(&mut self, at: ApplyContext, id: HostVolumeId, step: &MoveStep) -> Result<(), Refusal> {
        let mut volume = self.volumes.existing_host_volume(id)?;
        let old_node = volume.node_id;
        match step {
            MoveStep::Begin { to, rate, is_for_drain } => {
                return self.begin_move(at, &[MoveMember { id, backup: None }], *to, *rate, *is_for_drain);
            }
            MoveStep::BeginTogether { to, rate, is_for_drain, members } => {
                return self.begin_move(at, members, *to, *rate, *is_for_drain);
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
                self.switch(at, &mut volume, *generation, *to);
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
        self.check_move_target(volume, to)?;
        if volume.relocation.current.is_some() {
            return refuse("the volume is being moved; wait, or use `meshctl volume move -cancel`");
        }
        if volume.state != HostVolumeState::Ready {
            return refuse(&format!("the volume is {}; see `meshctl volume status`", volume.state.as_str()));
        }
        Ok(())
    }

    pub fn check_recovery(&self, volume: &DynamicVolume, to: NodeId) -> Result<(), Refusal> {
        if volume.recovery().is_some() {
            return Err(invalid(&volume.spec.name, "the volume is being recovered"));
        }
        if !self.is_volume_lost(volume) {
            return Err(invalid(&volume.spec.name, "the volume is not lost; see `meshctl volume status`"));
        }
        self.check_move_target(volume, to)
    }

    fn check_move_target(&self, volume: &DynamicVolume, to: NodeId) -> Result<(), Refusal> {
        let refuse = |reason: &str| Err(invalid(&volume.spec.name, reason));
        let target = self.nodes.existing(to)?;
        if volume.spec.plugin != MKDIR_PLUGIN {
            return refuse("only volumes of the plugin `mkdir` can be moved; restore a backup of it on the other node");
        }
        if to == volume.node_id {
            return refuse(&format!("the volume is on node {:?} already", target.name));
        }
        if volume.incoming_node() != Some(to) && self.volumes.has_host_volume_named(target, &volume.spec.name) {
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
            self.switch(at, &mut volume, offer.generation, node_id);
            self.put_moved_volume(at, volume, old_node);
        }
    }

    fn switch(&mut self, at: ApplyContext, volume: &mut DynamicVolume, generation: u64, to: NodeId) {
        // Only an ordinary move has stopped the users, and has left nothing in the old copy that the new one lacks.
        let is_handed_over = at.feature_level < features::VOLUME_RECOVERY
            || volume.relocation.current.as_ref().is_some_and(|current| current.stage == MoveStage::Stopping);
        if !is_handed_over {
            self.stop_users(at, volume);
            self.give_up_unreachable_users(at, volume);
        }

        // The present copy becomes an old one, which is kept at least until the move is complete.
        let relocation = &mut volume.relocation;
        relocation.old_copies.retain(|copy| copy.generation != generation);
        relocation.old_copies.push(OldCopy {
            node_id: volume.node_id,
            generation: relocation.generation,
            path: std::mem::take(&mut volume.spec.path),
            remove_at: if is_handed_over { Timestamp::NEVER } else { OldCopy::KEPT },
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
            backup: None,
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

    /// Their node will not confirm the stop, and their successors would wait for that.
    fn give_up_unreachable_users(&mut self, at: ApplyContext, volume: &DynamicVolume) {
        if self.nodes.get(volume.node_id).is_some_and(|node| node.status.is_reachable()) {
            return;
        }
        for alloc in self.host_volume_claims(volume).cloned().collect::<Vec<_>>() {
            self.put_alloc(at, Allocation { client: model::ClientStatus::Lost, ..(*alloc).clone() });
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
