//! Dynamic host volumes: their records, and the part of a node's description that follows from them. Claims are derived
//! from allocations.

use super::Volumes;
use crate::refusals::invalid;
use crate::watch::changes::diff_rows;
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Catalog, Change, Namespaces, Nodes};
use cluster_state::volume::host::PER_NODE_MAX;
use cluster_state::{DynamicVolume, HostVolumeChange, HostVolumeSpec, HostVolumeState, Refusal, Table};
use imbl::OrdMap;
use model::{Allocation, HostVolumeId, Node, NodeId, NodeStatus, OfferedVolume, VolumeAccess};
use std::sync::Arc;

/// Earlier deletions are forgotten.
const DELETIONS_MAX: usize = 4096;

#[derive(Clone, Debug, Default)]
pub(super) struct HostVolumes {
    by_id: OrdMap<HostVolumeId, Arc<DynamicVolume>>,
    /// Keyed by node and volume name. A volume that moves also reserves its name on the new node.
    by_node: OrdMap<(NodeId, String), HostVolumeId>,
}

impl HostVolumes {
    pub(super) fn from_records(records: Vec<DynamicVolume>) -> Self {
        let mut volumes = Self::default();
        for volume in records {
            volumes.insert(volume);
        }
        volumes
    }

    fn records(&self) -> Vec<DynamicVolume> {
        self.by_id.values().map(|volume| DynamicVolume::clone(volume)).collect()
    }

    pub(super) fn changes_since(&self, older: &Self, changes: &mut Vec<Change>) {
        diff_rows(&older.by_id, &self.by_id, |row| changes.push(Change::HostVolume(row)));
    }

    fn insert(&mut self, volume: DynamicVolume) {
        if let Some(before) = self.by_id.get(&volume.id).cloned() {
            self.remove(&before);
        }
        for node in volume.incoming_node().into_iter().chain([volume.node_id]) {
            self.by_node.insert((node, volume.spec.name.clone()), volume.id);
        }
        self.by_id.insert(volume.id, Arc::new(volume));
    }

    pub(super) fn remove(&mut self, volume: &DynamicVolume) {
        for node in volume.incoming_node().into_iter().chain([volume.node_id]) {
            let key = (node, volume.spec.name.clone());
            if self.by_node.get(&key) == Some(&volume.id) {
                self.by_node.remove(&key);
            }
        }
        self.by_id.remove(&volume.id);
    }

    fn on_node(&self, node: NodeId) -> impl Iterator<Item = &Arc<DynamicVolume>> {
        let ids = self.by_node.range((node, String::new())..).take_while(move |((other, _), _)| *other == node);
        ids.filter_map(|(_, id)| self.by_id.get(id)).filter(move |volume| volume.node_id == node)
    }
}

impl Volumes {
    pub fn host_volume(&self, id: HostVolumeId) -> Option<&Arc<DynamicVolume>> {
        self.host.by_id.get(&id)
    }

    pub fn was_deleted(&self, id: HostVolumeId) -> bool {
        self.deleted.contains(&id)
    }

    fn record_deletion(&mut self, id: HostVolumeId) {
        if !self.was_deleted(id) {
            let deleted = Arc::make_mut(&mut self.deleted);
            deleted.push(id);
            deleted.drain(..deleted.len().saturating_sub(DELETIONS_MAX));
        }
    }

    /// All dynamic host volumes, ordered by id.
    pub fn host_volumes(&self) -> impl Iterator<Item = &Arc<DynamicVolume>> {
        self.host.by_id.values()
    }

    pub fn host_volumes_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<DynamicVolume>> {
        self.host.on_node(node)
    }

    pub fn host_volume_named(&self, node: NodeId, name: &str) -> Option<&Arc<DynamicVolume>> {
        let id = self.host.by_node.get(&(node, name.to_owned()))?;
        self.host_volume(*id).filter(|volume| volume.node_id == node)
    }

    /// Whether the node has a host volume of this name, dynamic or from its configuration.
    pub fn has_host_volume_named(&self, node: &Node, name: &str) -> bool {
        node.inventory.volumes.contains_key(name) || self.host.by_node.contains_key(&(node.id, name.to_owned()))
    }

    /// Updates the states of the node's volumes from what the node reports, and then writes into `node` which namespace
    /// may mount each offered volume, and how.
    pub(crate) fn sync_host_volumes(&mut self, at: ApplyContext, indexes: &mut ModifyIndexes, node: &mut Node) {
        let mut changed = Vec::new();
        for volume in self.host.on_node(node.id) {
            let state = state_of(volume, node);
            if volume.state != state {
                changed.push(DynamicVolume { state, ..DynamicVolume::clone(volume) });
            }
        }
        for volume in changed {
            self.put_host_volume(at, indexes, volume);
        }

        // A node cannot grant access. An offer gets its namespace and access modes from the record, and has none unless
        // the volume is ready on this node.
        for (name, offer) in &mut node.inventory.dynamic_volumes {
            let record = self.host_volume(offer.id).filter(|volume| {
                volume.node_id == node.id
                    && volume.spec.name == *name
                    && volume.state == HostVolumeState::Ready
                    && !volume.is_withheld()
            });
            offer.namespace = record.map(|volume| volume.namespace.clone()).unwrap_or_default();
            offer.access = record.map(|volume| volume.spec.access.clone()).unwrap_or_default();
            offer.plugin.clear();
        }
    }

    /// Restores the records of the volumes that a node of a lost cluster has got since the snapshot. This is the only time
    /// at which a node is believed about who may mount a volume.
    pub(crate) fn adopt_host_volumes(&mut self, at: ApplyContext, indexes: &mut ModifyIndexes, node: &Node) {
        for (name, offer) in &node.inventory.dynamic_volumes {
            let mut spec = HostVolumeSpec {
                name: name.clone(),
                plugin: offer.plugin.clone(),
                node_pool: node.pool.clone(),
                access: offer.access.clone(),
                path: offer.path.clone(),
                ..HostVolumeSpec::default()
            };
            // Nodes have not always kept the access modes.
            if spec.access.is_empty() {
                spec.access.insert(VolumeAccess::default());
            }
            if self.host_volume(offer.id).is_some() || self.was_deleted(offer.id) || spec.validate().is_err() {
                continue;
            }

            // The snapshot's volume of this name was deleted, and the name used again.
            let deleted = self.host.on_node(node.id).find(|volume| volume.spec.name == *name).cloned();
            if let Some(deleted) = deleted {
                self.host.remove(&deleted);
            }

            let mut volume = DynamicVolume::new(offer.id, offer.namespace.clone(), node.id, spec);
            volume.relocation.generation = offer.generation;
            self.inherit_sticky_claims(&volume);
            let adopted = DynamicVolume { created_at: at.time, created_at_index: at.index, ..volume };
            self.put_host_volume(at, indexes, adopted);
        }
    }

    fn check_new_host_volume(
        &self,
        namespaces: &Namespaces,
        nodes: &Nodes,
        volume: &DynamicVolume,
    ) -> Result<(), Refusal> {
        let refuse = |reason: &str| Err(invalid(&volume.spec.name, reason));
        volume.spec.validate().or_else(|reason| refuse(reason.as_str()))?;
        namespaces.check_exists(&volume.namespace).or_else(|reason| refuse(reason.as_str()))?;
        let node = nodes.existing(volume.node_id)?;
        if self.host_volume(volume.id).is_some() || self.has_host_volume_named(node, &volume.spec.name) {
            return refuse(&format!(
                "node {:?} already has a host volume of this name; choose another name, or set `id` to update it",
                node.name
            ));
        }
        if self.host.on_node(node.id).count() >= PER_NODE_MAX {
            return refuse(&format!("node {:?} has reached the limit of {PER_NODE_MAX} host volumes", node.name));
        }
        Ok(())
    }

    /// Stores the volume, and returns the id of its node.
    pub(super) fn put_host_volume(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        volume: DynamicVolume,
    ) -> NodeId {
        let node_id = volume.node_id;
        self.host.insert(DynamicVolume { modified_at: at.time, modified_at_index: at.index, ..volume });
        indexes.touch(Table::Volumes, at);
        node_id
    }

    pub(super) fn existing_host_volume(&self, id: HostVolumeId) -> Result<DynamicVolume, Refusal> {
        let unknown = || invalid(&id.to_string(), "host volume not found; see `meshctl volume status -type host`");
        self.host_volume(id).map(|volume| DynamicVolume::clone(volume)).ok_or_else(unknown)
    }
}

impl Catalog {
    pub fn host_volume_claims<'a>(&'a self, volume: &'a DynamicVolume) -> impl Iterator<Item = &'a Arc<Allocation>> {
        self.allocs.of_node(volume.node_id).filter(|alloc| volume.claims_of(alloc).next().is_some())
    }

    /// Checks that the volume may get this specification.
    pub fn check_host_volume_update(&self, volume: &DynamicVolume, spec: &HostVolumeSpec) -> Result<(), Refusal> {
        let refuse = |reason: &str| Err(invalid(&volume.spec.name, reason));
        spec.validate().or_else(|reason| refuse(reason.as_str()))?;
        if volume.state == HostVolumeState::Deleting {
            return refuse("the host volume is being deleted; repeat `meshctl volume delete` if that has failed");
        }
        if volume.relocation.current.is_some() {
            return refuse("the host volume is being moved; wait, or use `meshctl volume move -cancel`");
        }
        if (&spec.name, &spec.plugin) != (&volume.spec.name, &volume.spec.plugin) {
            return refuse("the name and plugin of a host volume cannot be changed; create another volume");
        }

        // Allocations that use the volume must keep their path and their access.
        let is_moved = !volume.spec.path.is_empty() && spec.path != volume.spec.path;
        let is_affected = |alloc: &&Arc<Allocation>| {
            is_moved || volume.claims_of(alloc).any(|request| !request.is_allowed_by(&spec.access))
        };
        match self.host_volume_claims(volume).find(is_affected) {
            Some(alloc) => refuse(&format!(
                "cannot change the path or remove a capability in use by allocation {}; stop its job first",
                alloc.id.short()
            )),
            None => Ok(()),
        }
    }

    pub(crate) fn change_host_volume(&mut self, at: ApplyContext, change: &HostVolumeChange) -> Result<(), Refusal> {
        let node_id = match change {
            HostVolumeChange::Add(volume) => {
                self.volumes.check_new_host_volume(&self.namespaces, &self.nodes, volume)?;
                self.volumes.inherit_sticky_claims(volume);
                let added = DynamicVolume {
                    created_at: at.time,
                    created_at_index: at.index,
                    state: HostVolumeState::Pending,
                    ..(**volume).clone()
                };
                self.volumes.put_host_volume(at, &mut self.indexes, added)
            }
            HostVolumeChange::Update { id, spec } => {
                let existing = self.volumes.existing_host_volume(*id)?;
                self.check_host_volume_update(&existing, spec)?;
                let updated = DynamicVolume { spec: (**spec).clone(), ..existing };
                self.volumes.put_host_volume(at, &mut self.indexes, updated)
            }
            HostVolumeChange::BeginDelete { id } => {
                let existing = self.unclaimed_host_volume(*id)?;
                if existing.incoming_node().is_some() {
                    let reason = "cannot delete a volume that is being moved; use `meshctl volume move -cancel` first";
                    return Err(invalid(&existing.spec.name, reason));
                }
                let deleting = DynamicVolume { state: HostVolumeState::Deleting, ..existing };
                self.volumes.put_host_volume(at, &mut self.indexes, deleting)
            }
            HostVolumeChange::Remove { id } => {
                let existing = self.unclaimed_host_volume(*id)?;
                self.volumes.host.remove(&existing);
                if at.feature_level >= crate::features::VOLUME_RECOVERY {
                    self.volumes.record_deletion(*id);
                }
                self.release_claims_on_deleted(at, *id);
                self.indexes.touch(Table::Volumes, at);
                existing.node_id
            }
        };
        self.refresh_offers(at, node_id);
        Ok(())
    }

    /// Carries the host volumes over a restore, which does not change what exists on the nodes' disks. The current
    /// volumes stay, and those of the snapshot are added unless their deletion is known or their names are taken.
    pub(crate) fn keep_host_volumes(&mut self, at: ApplyContext, before: &Catalog) {
        for id in before.volumes.deleted.iter() {
            self.volumes.record_deletion(*id);
        }
        let of_snapshot = std::mem::replace(&mut self.volumes.host, before.volumes.host.clone());
        for mut volume in of_snapshot.records() {
            let is_taken = self.volumes.host.by_node.contains_key(&(volume.node_id, volume.spec.name.clone()));
            if !is_taken && !self.volumes.was_deleted(volume.id) && self.volumes.host_volume(volume.id).is_none() {
                let created_at_index = volume.created_at_index.min(at.index);
                let state = HostVolumeState::Unavailable;
                // The volume was deleted since, so its move is over, too.
                volume.relocation.current = None;
                let restored = DynamicVolume { created_at_index, state, ..volume };
                self.volumes.put_host_volume(at, &mut self.indexes, restored);
            }
        }

        // The nodes' offers follow from the merged records.
        let has_volumes = |node: &&Arc<Node>| !node.inventory.dynamic_volumes.is_empty();
        let nodes: Vec<NodeId> = self.nodes.iter().filter(has_volumes).map(|node| node.id).collect();
        for id in nodes {
            self.refresh_offers(at, id);
        }
    }

    pub(super) fn refresh_offers(&mut self, at: ApplyContext, id: NodeId) {
        let Some(before) = self.nodes.get(id).cloned() else { return };
        let mut node = Node::clone(&before);
        self.volumes.sync_host_volumes(at, &mut self.indexes, &mut node);
        if node != *before {
            self.put_node(at, node);
        }
    }

    fn unclaimed_host_volume(&self, id: HostVolumeId) -> Result<DynamicVolume, Refusal> {
        let volume = self.volumes.existing_host_volume(id)?;
        // A node that is down does not confirm a stop, and with `lost_after` its allocations may stay live for days.
        let is_down = self.feature_level() >= crate::features::VOLUME_DATA
            && self.nodes.get(volume.node_id).is_some_and(|node| node.status == model::NodeStatus::Down);
        let claimant = self
            .host_volume_claims(&volume)
            .find(|alloc| !is_down || alloc.desired == model::DesiredStatus::Run)
            .map(|alloc| alloc.id.short());
        let Some(alloc) = claimant else { return Ok(volume) };

        let remedy = match self.nodes.get(volume.node_id).filter(|node| !node.status.is_reachable()) {
            Some(node) => format!(
                "if its node is gone for good, see `meshctl volume recover`, or run `meshctl node bar {}` and `meshctl alloc stop {alloc}`",
                node.name
            ),
            None => "stop its job first".to_owned(),
        };
        let reason = format!("cannot delete a volume in use by allocation {alloc}; {remedy}");
        Err(invalid(&volume.spec.name, &reason))
    }
}

fn state_of(volume: &DynamicVolume, node: &Node) -> HostVolumeState {
    // An agent that was rolled back to 0.3.0 reports no generation. Each copy has a path of its own.
    let is_this_copy =
        |offer: &OfferedVolume| offer.generation == volume.relocation.generation || offer.path == volume.spec.path;
    let is_this = |offer: &OfferedVolume| offer.id == volume.id && !volume.spec.path.is_empty() && is_this_copy(offer);
    let is_offered = node.inventory.dynamic_volumes.get(&volume.spec.name).is_some_and(is_this);
    match volume.state {
        HostVolumeState::Deleting => HostVolumeState::Deleting,
        _ if node.status == NodeStatus::Down => HostVolumeState::Unavailable,
        _ if is_offered => HostVolumeState::Ready,
        HostVolumeState::Pending => HostVolumeState::Pending,
        HostVolumeState::Ready | HostVolumeState::Unavailable => HostVolumeState::Unavailable,
    }
}
