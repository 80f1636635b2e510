//! CSI volumes: their registrations, and the nodes they are attached to. Claims are derived from allocations.

use super::Volumes;
use crate::refusals::invalid;
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Namespaces};
use cluster_state::scheduling::claims::{self, Claims, Volumes as _};
use cluster_state::{Attachment, CsiVolume, Refusal, Table, VolumeChange, VolumeSpec};
use model::{Allocation, NodeId, namespace};
use std::collections::BTreeMap;
use std::sync::Arc;

impl claims::Volumes for Volumes {
    fn volume(&self, id: &str) -> Option<&CsiVolume> {
        self.csi.get(id).map(Arc::as_ref)
    }

    fn claims(&self, id: &str) -> Option<&Claims> {
        self.claims.get(id).map(Arc::as_ref)
    }
}

impl Volumes {
    /// All CSI volumes, ordered by id.
    pub fn csi_volumes(&self) -> impl Iterator<Item = &Arc<CsiVolume>> {
        self.csi.values()
    }

    pub(crate) fn change_csi_volume(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        namespaces: &Namespaces,
        change: &VolumeChange,
    ) -> Result<(), Refusal> {
        match change {
            VolumeChange::Register(volume) => self.register_volume(at, namespaces, volume)?,
            VolumeChange::Deregister { id, force } => {
                let existing = self.existing_volume(id)?;
                if !force && let Some(by) = self.volume_in_use(existing) {
                    return Err(invalid(id, &format!("cannot be deregistered: {by}")));
                }
                self.csi.remove(id);
            }
            VolumeChange::Attach { id, node_id, node_name } => {
                let existing = self.existing_volume(id)?.clone();
                if !self.is_claimed_on(id, *node_id) {
                    return Err(invalid(id, "no allocation on the node claims this volume"));
                }
                let attachment = Attachment { node_name: node_name.clone(), detaching: false };
                self.set_attached(at, existing, |attached| {
                    attached.insert(*node_id, attachment);
                });
            }
            VolumeChange::BeginDetach { id, node_id } => {
                let existing = self.existing_volume(id)?.clone();
                if self.is_claimed_on(id, *node_id) {
                    return Err(invalid(id, "is in use on the node"));
                }
                self.set_attached(at, existing, |attached| {
                    if let Some(attachment) = attached.get_mut(node_id) {
                        attachment.detaching = true;
                    }
                });
            }
            VolumeChange::Detached { id, node_id } => {
                let existing = self.existing_volume(id)?.clone();
                self.set_attached(at, existing, |attached| {
                    attached.remove(node_id);
                });
            }
        }
        indexes.touch(Table::Volumes, at);
        Ok(())
    }

    fn register_volume(
        &mut self,
        at: ApplyContext,
        namespaces: &Namespaces,
        requested: &CsiVolume,
    ) -> Result<(), Refusal> {
        let (namespace, id) = namespace::split(&requested.id);
        namespaces.check_exists(namespace).map_err(|reason| invalid(id, &format!("cannot be registered: {reason}")))?;
        let spec = VolumeSpec { volume: CsiVolume { id: id.to_owned(), ..requested.clone() }, ..VolumeSpec::default() };
        spec.validate().map_err(|reason| invalid(id, reason.as_str()))?;

        // A volume that is in use must remain the same storage, with the same access modes.
        let existing = self.csi.get(&requested.id);
        let differs = |existing: &&Arc<CsiVolume>| {
            (&existing.plugin, &existing.external_id, &existing.access)
                != (&requested.plugin, &requested.external_id, &requested.access)
        };
        if let Some(by) = existing.filter(differs).and_then(|existing| self.volume_in_use(existing)) {
            let reason = format!("cannot change its plugin, external id or access modes: {by}");
            return Err(invalid(&requested.id, &reason));
        }

        let volume = CsiVolume {
            attached: existing.map(|existing| existing.attached.clone()).unwrap_or_default(),
            created_at_index: existing.map_or(at.index, |existing| existing.created_at_index),
            modified_at_index: at.index,
            ..requested.clone()
        };
        self.csi.insert(requested.id.clone(), Arc::new(volume));
        Ok(())
    }

    fn set_attached(
        &mut self,
        at: ApplyContext,
        existing: Arc<CsiVolume>,
        change: impl FnOnce(&mut BTreeMap<NodeId, Attachment>),
    ) {
        let mut volume = CsiVolume { modified_at_index: at.index, ..CsiVolume::clone(&existing) };
        change(&mut volume.attached);
        self.csi.insert(volume.id.clone(), Arc::new(volume));
    }

    fn existing_volume(&self, id: &str) -> Result<&Arc<CsiVolume>, Refusal> {
        self.csi.get(id).ok_or_else(|| invalid(id, "volume not found; see `meshctl volume status`"))
    }

    fn is_claimed_on(&self, id: &str, node: NodeId) -> bool {
        self.claims(id).is_some_and(|claims| claims.are_on(node))
    }

    fn volume_in_use(&self, volume: &CsiVolume) -> Option<String> {
        if let Some((alloc, _)) = self.claims(&volume.id).and_then(|claims| claims.holders().next()) {
            return Some(format!("allocation {} claims it; stop its job first", alloc.short()));
        }
        let attachment = volume.attached.values().next()?;
        Some(format!("it is still attached to node {:?}", attachment.node_name))
    }

    pub(crate) fn add_claims(&mut self, alloc: &Allocation) {
        for (id, claim) in claims::claims_of(alloc) {
            Arc::make_mut(self.claims.entry(id).or_default()).add(alloc.id, claim);
        }
    }

    pub(crate) fn remove_claims(&mut self, alloc: &Allocation) {
        for (id, _) in claims::claims_of(alloc) {
            let Some(claims) = self.claims.get_mut(&id) else { continue };
            Arc::make_mut(claims).remove(alloc.id);
            if claims.is_empty() {
                self.claims.remove(&id);
            }
        }
    }

    /// Merges the snapshot's volumes with the current ones, whose attachments are kept. An attached volume
    /// that the snapshot lacks, or has as a different volume, is kept, because otherwise it would never be
    /// detached from its nodes.
    pub(crate) fn merged_csi_volumes(&self, of_image: &[CsiVolume]) -> Vec<CsiVolume> {
        let mut volumes: BTreeMap<&str, CsiVolume> =
            of_image.iter().map(|volume| (volume.id.as_str(), volume.clone())).collect();

        for known in self.csi.values() {
            let same =
                |volume: &&mut CsiVolume| (&volume.plugin, &volume.external_id) == (&known.plugin, &known.external_id);
            match volumes.get_mut(known.id.as_str()).filter(same) {
                Some(volume) => volume.attached = known.attached.clone(),
                None if known.attached.is_empty() => {}
                None => {
                    volumes.insert(&known.id, CsiVolume::clone(known));
                }
            }
        }
        volumes.into_values().collect()
    }
}
