//! The service mesh: its settings and their rollout, config entries and intentions.

mod config_entries;
mod intentions;
mod restrictions;
mod settings;

pub(crate) use intentions::intention_key;

use crate::features;
use crate::{ApplyContext, Catalog};
use cluster_state::{CatalogImage, Intention, MeshState, Rollout};
use imbl::OrdMap;
use model::{Allocation, ConfigEntry, Index, Node, Restrictions, Slots};
use std::mem::take;
use std::sync::Arc;

/// The configuration of the service mesh.
#[derive(Clone, Debug, Default)]
pub struct Mesh {
    state: MeshState,
    /// Keyed by source and destination.
    intentions: OrdMap<(String, String), Arc<Intention>>,
    /// Derived from the intentions and the namespaces.
    restrictions: Arc<Restrictions>,
}

impl Mesh {
    /// The index at which a config entry or an intention last changed. Such changes also advance
    /// [`Table::Cluster`](cluster_state::Table::Cluster).
    pub fn config_index(&self) -> Index {
        self.state.config_index
    }

    pub(crate) fn state(&self) -> &MeshState {
        &self.state
    }

    /// Moves this subject's records out of the image.
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        let intentions = take(&mut image.intentions).into_iter();
        Self {
            state: take(&mut image.mesh),
            intentions: intentions.map(|intention| (intention_key(&intention), Arc::new(intention))).collect(),
            restrictions: Arc::default(),
        }
    }
}

impl Catalog {
    /// Whether agents get intentions and allocations with the routing; see [`model::RoutedMesh::intentions`].
    pub fn routes_mesh(&self) -> bool {
        let mesh = &self.mesh.state;
        let has_gateways = self.feature_level >= features::REGION_SERVICES && self.nodes.index().has_gateways();
        let audits = || mesh.settings.audit.values().any(|audits| audits);
        mesh.rollout.is_active() || !mesh.entries.is_empty() || audits() || has_gateways
    }

    pub(crate) fn routes_intentions(&self) -> bool {
        self.routes_mesh() || self.mesh.restrictions.apply
    }

    /// Whether storing this record of the node changes the service names under which agents know one of its
    /// allocations.
    pub(crate) fn renames_mesh_allocs(&self, node: &Node) -> bool {
        let differs = |alloc: &Arc<Allocation>| self.nodes.routed_in_mesh(alloc) != alloc.routed_in_mesh(node);
        self.routes_mesh() && self.allocs.of_node(node.id).any(differs)
    }

    /// Marks the restored config entries as changed now. `rollout` is the step that the nodes have reached; from there,
    /// the leader takes them to the restored modes step by step. `slots` are those that the nodes know.
    pub(crate) fn rebase_mesh(&mut self, at: ApplyContext, rollout: &Rollout, slots: &Slots) {
        let rebased = |entry: &Arc<ConfigEntry>| ConfigEntry {
            created_at_index: entry.created_at_index.min(at.index),
            modified_at_index: at.index,
            ..ConfigEntry::clone(entry)
        };
        self.mesh.state.entries =
            self.mesh.state.entries.values().map(|entry| (entry.key(), Arc::new(rebased(entry)))).collect();
        self.mesh.state.rollout = Arc::new(Rollout { index: rollout.index.min(at.index), ..rollout.clone() });
        self.mesh.state.slots = Arc::new(Slots { index: slots.index.min(at.index), ..slots.clone() });
        self.on_config_changed(at);
    }

    /// Records a change of entries or intentions.
    fn on_config_changed(&mut self, at: ApplyContext) {
        if self.feature_level >= features::MESH_CONFIG {
            self.mesh.state.config_index = at.index;
        }
        if self.routes_intentions() {
            self.indexes.routing = at.index;
        }
    }
}
