//! Consul's config entries. Their bodies are opaque here: the proposer has parsed and validated them.

use super::Mesh;
use crate::refusals::{check_cas, invalid};
use crate::{ApplyContext, Catalog, Namespaces};
use cluster_state::{ConfigChange, Refusal, Table};
use model::{ConfigEntry, StoredEntries, namespace};
use std::sync::Arc;

impl Mesh {
    pub fn config_entries(&self) -> &StoredEntries {
        &self.state.entries
    }

    pub fn config_entry(&self, kind: &str, name: &str) -> Option<&Arc<ConfigEntry>> {
        self.state.entries.get(&(kind.to_owned(), name.to_owned()))
    }

    fn put_config_entry(
        &mut self,
        at: ApplyContext,
        namespaces: &Namespaces,
        entry: &ConfigEntry,
    ) -> Result<(), Refusal> {
        let refuse = |reason: &str| invalid(&format!("{}/{}", entry.kind, entry.name), reason);
        namespaces.check_exists(namespace::split(&entry.name).0).map_err(|reason| refuse(reason.as_str()))?;
        if entry.body.len() > ConfigEntry::BYTES_MAX {
            return Err(refuse(&format!("exceeds the limit of {} bytes for a config entry", ConfigEntry::BYTES_MAX)));
        }
        let created_at_index = self.state.entries.get(&entry.key()).map_or(at.index, |old| old.created_at_index);
        let stored = ConfigEntry { created_at_index, modified_at_index: at.index, ..entry.clone() };
        self.state.entries.insert(entry.key(), Arc::new(stored));
        Ok(())
    }

    /// Checks the limits on all config entries together. The permissions of intentions count towards the size, because
    /// they reach agents in the same way.
    fn check_config_size(&self) -> Result<(), Refusal> {
        let bodies = self.state.entries.values().map(|entry| entry.body.as_str());
        let bytes: usize = bodies.chain(self.intentions().filter_map(|one| one.permissions())).map(str::len).sum();
        let count_max = ConfigEntry::COUNT_MAX;
        let bytes_max = ConfigEntry::TOTAL_BYTES_MAX;
        if self.state.entries.len() > count_max || bytes > bytes_max {
            let reason = format!("reached the limit of {count_max} entries or {bytes_max} bytes; delete some first");
            return Err(invalid("config entries", &reason));
        }
        Ok(())
    }
}

impl Catalog {
    pub(crate) fn change_config(&mut self, at: ApplyContext, change: &ConfigChange) -> Result<(), Refusal> {
        check_cas("config entries", Some(change.since), Some(self.mesh.state.config_index))?;
        let was_routed = self.routes_mesh();

        // The limits apply to the result, so that one command can make room for its own entries.
        for key in &change.delete {
            self.mesh.state.entries.remove(key);
        }
        for entry in &change.set {
            self.mesh.put_config_entry(at, &self.namespaces, entry)?;
        }
        for intention in &change.intentions {
            self.change_intention(at, intention)?;
        }
        self.mesh.check_config_size()?;

        self.assign_redirected_vips();
        // Agents also have to learn of a change that ends the routing of the mesh.
        if was_routed {
            self.indexes.routing = at.index;
        }
        self.on_config_changed(at);
        self.indexes.touch(Table::Cluster, at);
        Ok(())
    }
}
