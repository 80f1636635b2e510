//! CSI volumes: their registrations, and the nodes they are attached to. Claims are derived from allocations.

use crate::store::invalid;
use crate::{ApplyContext, Catalog};
use model::csi::{self, Claims, Volumes};
use model::{
    Allocation, Attachment, CsiVolume, NodeId, Refusal, Table, VolumeChange, VolumeSpec, namespace, validation,
};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Volumes for Catalog {
    fn volume(&self, id: &str) -> Option<&CsiVolume> {
        self.volumes.get(id).map(Arc::as_ref)
    }

    fn claims(&self, id: &str) -> Option<&Claims> {
        self.claims.get(id).map(Arc::as_ref)
    }
}

impl Catalog {
    /// Ordered by id.
    pub fn volumes(&self) -> impl Iterator<Item = &Arc<CsiVolume>> {
        self.volumes.values()
    }

    pub(crate) fn change_volume(&mut self, at: ApplyContext, change: &VolumeChange) -> Result<(), Refusal> {
        match change {
            VolumeChange::Register(volume) => self.register_volume(at, volume)?,
            VolumeChange::Deregister { id, force } => {
                let existing = self.existing_volume(id)?;
                if let (false, Some(by)) = (*force, self.volume_in_use(existing)) {
                    return Err(invalid(id, &format!("cannot be deregistered: {by}")));
                }
                self.volumes.remove(id);
            }
            VolumeChange::Attach { id, node_id, node_name } => {
                let existing = self.existing_volume(id)?.clone();
                if !self.has_volume(id, *node_id) {
                    return Err(invalid(id, "no allocation on the node claims this volume"));
                }
                let attachment = Attachment { node_name: node_name.clone(), detaching: false };
                self.set_attached(at, existing, |attached| drop(attached.insert(*node_id, attachment)));
            }
            VolumeChange::BeginDetach { id, node_id } => {
                let existing = self.existing_volume(id)?.clone();
                if self.has_volume(id, *node_id) {
                    return Err(invalid(id, "is in use on the node"));
                }
                let leave = |attached: &mut BTreeMap<NodeId, Attachment>| {
                    attached.get_mut(node_id).into_iter().for_each(|attachment| attachment.detaching = true);
                };
                self.set_attached(at, existing, leave);
            }
            VolumeChange::Detached { id, node_id } => {
                let existing = self.existing_volume(id)?.clone();
                self.set_attached(at, existing, |attached| drop(attached.remove(node_id)));
            }
        }
        self.touch(Table::Volumes, at);
        Ok(())
    }

    fn register_volume(&mut self, at: ApplyContext, requested: &CsiVolume) -> Result<(), Refusal> {
        let (namespace, id) = namespace::split(&requested.id);
        self.check_namespace(namespace).map_err(|reason| invalid(id, &format!("cannot be registered: {reason}")))?;
        let spec = VolumeSpec { volume: CsiVolume { id: id.to_owned(), ..requested.clone() }, ..VolumeSpec::default() };
        validation::volume_spec(&spec).map_err(|reason| invalid(id, reason.as_str()))?;
        let existing = self.volumes.get(&requested.id);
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
        self.volumes.insert(requested.id.clone(), Arc::new(volume));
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
        self.volumes.insert(volume.id.clone(), Arc::new(volume));
    }

    fn existing_volume(&self, id: &str) -> Result<&Arc<CsiVolume>, Refusal> {
        self.volumes.get(id).ok_or_else(|| invalid(id, "volume not found; see `meshctl volume status`"))
    }

    fn has_volume(&self, id: &str, node: NodeId) -> bool {
        self.claims(id).is_some_and(|claims| claims.are_on(node))
    }

    fn volume_in_use(&self, volume: &CsiVolume) -> Option<String> {
        let holder = self.claims(&volume.id).and_then(|claims| claims.holders().next());
        let holder = holder.map(|(alloc, _)| format!("allocation {} claims it; stop its job first", alloc.short()));
        let attached = || volume.attached.values().next();
        holder.or_else(|| attached().map(|node| format!("it is still attached to node {:?}", node.node_name)))
    }

    pub(crate) fn add_claims(&mut self, alloc: &Allocation) {
        for (id, claim) in csi::claims_of(alloc) {
            Arc::make_mut(self.claims.entry(id).or_default()).add(alloc.id, claim);
        }
    }

    pub(crate) fn remove_claims(&mut self, alloc: &Allocation) {
        for (id, _) in csi::claims_of(alloc) {
            let Some(claims) = self.claims.get_mut(&id) else { continue };
            Arc::make_mut(claims).remove(alloc.id);
            if claims.is_empty() {
                self.claims.remove(&id);
            }
        }
    }
}
