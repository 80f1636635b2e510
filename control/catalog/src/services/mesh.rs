//! The service mesh's settings, their rollout, and config entries.

use crate::store::{check_cas, invalid};
use crate::{ApplyContext, Catalog};
use model::{
    Allocation, ConfigChange, ConfigEntry, Index, Job, MeshAlloc, MeshChange, MeshPolicy, MeshScope, MeshSettings,
    Node, Refusal, Rollout, Scoped, StoredEntries, Table, features, namespace,
};
use std::sync::Arc;

/// Every agent gets all of them with each change.
const SCOPES_MAX: usize = 4096;

impl Catalog {
    pub fn mesh_settings(&self) -> &Arc<MeshSettings> {
        &self.mesh.settings
    }

    pub fn mesh_rollout(&self) -> &Arc<Rollout> {
        &self.mesh.rollout
    }

    /// What nodes are to do now.
    pub fn mesh_policy(&self) -> Arc<MeshPolicy> {
        Arc::new(MeshPolicy::new(&self.mesh.settings, &self.mesh.rollout))
    }

    pub fn config_entries(&self) -> &StoredEntries {
        &self.mesh.entries
    }

    pub fn config_entry(&self, kind: &str, name: &str) -> Option<&Arc<ConfigEntry>> {
        self.mesh.entries.get(&(kind.to_owned(), name.to_owned()))
    }

    /// When an entry or an intention last changed. Such changes are those of [`Table::Cluster`].
    pub fn config_index(&self) -> Index {
        self.mesh.config_index
    }

    /// Whether agents get intentions and allocations with the routing; see [`model::RoutedMesh::intentions`].
    pub fn routes_mesh(&self) -> bool {
        let mesh = &self.mesh;
        let has_gateways = self.feature_level >= features::REGION_SERVICES && self.node_index.has_gateways();
        let audits = || mesh.settings.audit.values().any(|audits| audits);
        mesh.rollout.is_active() || !mesh.entries.is_empty() || audits() || has_gateways
    }

    /// The jobs that are not stopped and have sidecars or gateways.
    pub fn connect_jobs(&self) -> impl Iterator<Item = &Arc<Job>> {
        self.connect_jobs.iter().filter_map(|id| self.job(id))
    }

    pub(crate) fn index_connect_job(&mut self, job: &Job) {
        if !job.stopped && job.groups.iter().any(|group| group.has_connect_blocks()) {
            self.connect_jobs.insert(job.id.clone());
        } else if self.connect_jobs.contains(&job.id) {
            self.connect_jobs.remove(&job.id);
        }
    }

    /// Whether agents would know one of the node's allocations by other names if the node were changed to this.
    pub(crate) fn renames_mesh_allocs(&self, node: &Node) -> bool {
        let differs = |alloc: &Arc<Allocation>| self.routed_in_mesh(alloc) != alloc.routed_in_mesh(node);
        self.routes_mesh() && self.allocs_of_node(node.id).any(differs)
    }

    pub(crate) fn routed_in_mesh(&self, alloc: &Allocation) -> Option<MeshAlloc> {
        alloc.routed_in_mesh(self.nodes.get(&alloc.node_id)?)
    }

    pub(crate) fn change_mesh(&mut self, at: ApplyContext, change: &MeshChange) -> Result<(), Refusal> {
        let (mut settings, before) = (MeshSettings::clone(&self.mesh.settings), self.mesh_policy());
        match change {
            MeshChange::SetMode { scope, mode } => self.set_scoped(&mut settings.modes, scope, *mode)?,
            MeshChange::SetDefaultMode(mode) => settings.default_mode = Some(*mode),
            MeshChange::SetAudit { scope, audits } => self.set_scoped(&mut settings.audit, scope, *audits)?,
            MeshChange::SetClosesRevoked(closes) => settings.closes_revoked = *closes,
            MeshChange::Advance(next) => {
                check_cas("the mesh's rollout", Some(next.index), Some(self.mesh.rollout.index))?;
                self.mesh.rollout = Arc::new(Rollout { index: at.index, ..next.clone() });
            }
        }
        self.mesh.settings = Arc::new(settings);
        if self.mesh_policy() != before {
            self.routing_modified = at.index;
        }
        self.touch(Table::Cluster, at);
        Ok(())
    }

    fn set_scoped<T: Copy>(&self, all: &mut Scoped<T>, scope: &MeshScope, value: Option<T>) -> Result<(), Refusal> {
        let refuse = |reason: &str| invalid(&scope.to_string(), reason);
        scope.check().map_err(|reason| refuse(reason.as_str()))?;
        scope
            .namespace()
            .into_iter()
            .try_for_each(|name| self.check_namespace(name).map_err(|why| refuse(why.as_str())))?;
        all.set(scope.clone(), value);
        if all.values().count() > SCOPES_MAX {
            return Err(refuse(&format!(
                "reached the limit of {SCOPES_MAX} such settings; set some to `inherit` first"
            )));
        }
        Ok(())
    }

    pub(crate) fn change_config(&mut self, at: ApplyContext, change: &ConfigChange) -> Result<(), Refusal> {
        check_cas("config entries", Some(change.since), Some(self.mesh.config_index))?;
        let was_routed = self.routes_mesh();
        for key in &change.delete {
            self.mesh.entries.remove(key);
        }
        change.set.iter().try_for_each(|entry| self.put_config_entry(at, entry))?;
        change.intentions.iter().try_for_each(|intention| self.change_intention(at, intention))?;
        self.check_config_size()?;
        self.assign_steered_vips();
        if was_routed {
            self.routing_modified = at.index;
        }
        self.on_config_changed(at);
        self.touch(Table::Cluster, at);
        Ok(())
    }

    fn put_config_entry(&mut self, at: ApplyContext, entry: &ConfigEntry) -> Result<(), Refusal> {
        let refuse = |reason: &str| invalid(&format!("{}/{}", entry.kind, entry.name), reason);
        self.check_namespace(namespace::split(&entry.name).0).map_err(|reason| refuse(reason.as_str()))?;
        if entry.body.len() > ConfigEntry::BYTES_MAX {
            return Err(refuse(&format!("exceeds the limit of {} bytes for a config entry", ConfigEntry::BYTES_MAX)));
        }
        let created_at_index = self.mesh.entries.get(&entry.key()).map_or(at.index, |old| old.created_at_index);
        let stored = ConfigEntry { created_at_index, modified_at_index: at.index, ..entry.clone() };
        self.mesh.entries.insert(entry.key(), Arc::new(stored));
        Ok(())
    }

    /// Intentions' permissions count, because agents get them in the same way.
    fn check_config_size(&self) -> Result<(), Refusal> {
        let bodies = self.mesh.entries.values().map(|entry| entry.body.as_str());
        let bytes: usize = bodies.chain(self.intentions().filter_map(|one| one.permissions())).map(str::len).sum();
        let (count_max, bytes_max) = (ConfigEntry::COUNT_MAX, ConfigEntry::TOTAL_BYTES_MAX);
        if self.mesh.entries.len() > count_max || bytes > bytes_max {
            let reason = format!("reached the limit of {count_max} entries or {bytes_max} bytes; delete some first");
            return Err(invalid("config entries", &reason));
        }
        Ok(())
    }

    /// Records a change of entries or intentions.
    pub(crate) fn on_config_changed(&mut self, at: ApplyContext) {
        if self.feature_level >= features::MESH_CONFIG {
            self.mesh.config_index = at.index;
        }
        if self.routes_mesh() {
            self.routing_modified = at.index;
        }
    }

    /// Removes the settings of a namespace and its services, which must not apply to a later one of the same name.
    pub(crate) fn remove_mesh_settings(&mut self, at: ApplyContext, name: &str) {
        let (before, mut settings) = (self.mesh_policy(), MeshSettings::clone(&self.mesh.settings));
        settings.modes = settings.modes.iter().filter(|(scope, _)| scope.namespace() != Some(name)).collect();
        settings.audit = settings.audit.iter().filter(|(scope, _)| scope.namespace() != Some(name)).collect();
        self.mesh.settings = Arc::new(settings);
        if self.mesh_policy() != before {
            self.routing_modified = at.index;
        }
    }

    /// Marks the restored entries as changed now. `rollout` is where the nodes are: from there, the leader takes them to
    /// the restored modes step by step.
    pub(crate) fn rebase_mesh(&mut self, at: ApplyContext, rollout: &Rollout) {
        let rebased = |entry: &Arc<ConfigEntry>| ConfigEntry {
            created_at_index: entry.created_at_index.min(at.index),
            modified_at_index: at.index,
            ..ConfigEntry::clone(entry)
        };
        self.mesh.entries = self.mesh.entries.values().map(|entry| (entry.key(), Arc::new(rebased(entry)))).collect();
        self.mesh.rollout = Arc::new(Rollout { index: rollout.index.min(at.index), ..rollout.clone() });
        self.on_config_changed(at);
    }
}
