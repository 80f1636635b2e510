//! Services that other regions export to this one. They outlive a link's outage, and end with the link.
//!
//! The leader has checked what it proposes against the limits in the crate `exports`.

use super::Regions;
use super::import_vips::VipPool;
use crate::refusals::invalid;
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Catalog};
use cluster_state::federation::{ImportChange, ImportState, RegionRecord};
use cluster_state::{Refusal, RegionLink, Table};
use model::federation::Import;
use model::federation::import::imports_of;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

/// The kinds of config entries that can send a service's traffic to other regions.
const REDIRECTING_KINDS: [&str; 2] = ["service-resolver", "service-splitter"];

impl Regions {
    pub fn imports(&self) -> &ImportState {
        &self.imports
    }

    /// Those of the region's datacenters whose names resolve to that region here, because no local datacenter and no
    /// other region has the name. `local` is the result of [`Nodes::datacenters`](crate::Nodes::datacenters).
    pub fn datacenters_of(&self, record: &RegionRecord, local: &BTreeSet<String>) -> BTreeSet<String> {
        let is_own = |name: &&String| {
            let is_others = |link: &Arc<RegionLink>| link.id != record.link && link.region.eq_ignore_ascii_case(name);
            let lower = name.to_ascii_lowercase();
            self.imports.datacenter_owners.get(&lower) == Some(&record.region)
                && !local.contains(&lower)
                && !record.local_region.eq_ignore_ascii_case(name)
                && !self.links().any(is_others)
        };
        record.profile.datacenters.iter().filter(is_own).cloned().collect()
    }

    /// Removes the imports of regions that are no longer linked. If any region exports services, every change of a link
    /// advances the routing data, which includes the links' certificate authorities.
    pub(crate) fn on_links_changed(&mut self, at: ApplyContext, indexes: &mut ModifyIndexes) {
        if self.imports.regions.is_empty() {
            return;
        }
        let unlinked = self.imports.regions.values().filter(|record| self.link(record.link).is_none());
        let unlinked: Vec<String> = unlinked.map(|record| record.region.clone()).collect();
        for region in unlinked {
            self.imports.regions.remove(&region);
            let keys: Vec<_> = imports_of(&self.imports.imports, &region).map(|import| import.key()).collect();
            for key in keys {
                self.imports.imports.remove(&key);
            }
        }

        self.assign_datacenters();
        indexes.touch_routed(Table::Services, at);
    }

    /// Decides which region each datacenter name refers to. A name stays with the region that claimed it first, for as
    /// long as that region claims it.
    fn assign_datacenters(&mut self) {
        let before = take(&mut self.imports.datacenter_owners);
        for record in self.imports.regions.values() {
            for name in record.profile.datacenters.iter() {
                let name = name.to_ascii_lowercase();
                let was_owner = before.get(&name) == Some(&record.region);
                if was_owner || !self.imports.datacenter_owners.contains_key(&name) {
                    self.imports.datacenter_owners.insert(name, record.region.clone());
                }
            }
        }
    }
}

impl Catalog {
    pub(crate) fn change_imports(&mut self, at: ApplyContext, change: &ImportChange) -> Result<(), Refusal> {
        let ImportChange { record, set, remove } = change;
        let region = &record.region;
        if self.regions.link(record.link).is_none_or(|link| link.region != *region) {
            return Err(invalid(region, "region is not linked; see `meshctl region list`"));
        }

        if self.regions.imports.regions.get(region).is_none_or(|known| **known != *record) {
            self.regions.imports.regions.insert(region.clone(), Arc::new(record.clone()));
            self.regions.assign_datacenters();
            self.assign_redirected_vips();
        }

        // Removals come first, so that their addresses are free for the new imports.
        for service in remove {
            self.regions.imports.imports.remove(&(region.clone(), service.clone()));
        }

        // An import keeps the addresses of the scopes that it still has. Building the pool reads every address, so
        // that waits until a scope lacks one.
        let mut pool = None;
        let mut changed = Vec::new();
        for export in set {
            let scopes = export.scopes();
            let known = self.regions.imports.imports.get(&(region.clone(), export.service.clone()));
            let mut import = Import {
                region: region.clone(),
                service: export.service.clone(),
                groups: export.groups.clone(),
                vips: known.map(|known| known.vips.clone()).unwrap_or_default(),
                modified_at_index: at.index,
            };
            import.vips.retain(|scope, _| scopes.contains(scope));
            if import.vips.len() < scopes.len() {
                let pool = pool.get_or_insert_with(|| VipPool::of(self));
                pool.assign(&mut import, scopes);
            }
            changed.push((import.key(), Arc::new(import)));
        }
        self.regions.imports.imports.extend(changed);
        self.indexes.touch_routed(Table::Services, at);
        Ok(())
    }

    /// Carries the imports over a restore. They belong to the links, which a restore keeps.
    pub(crate) fn keep_imports(&mut self, before: &Catalog) {
        self.regions.imports = before.regions.imports.clone();
        self.yield_import_vips();
        self.assign_redirected_vips();
    }

    /// The services whose config entries may redirect traffic to other regions. Such a service has a virtual address
    /// even if none of its instances runs here.
    pub(crate) fn redirected_services(&self) -> impl Iterator<Item = &String> {
        let has_regions = !self.regions.imports.regions.is_empty();
        let keys = self.mesh.config_entries().keys().take_while(move |_| has_regions);
        keys.filter(|(kind, _)| REDIRECTING_KINDS.contains(&kind.as_str())).map(|(_, name)| name)
    }

    pub(crate) fn is_redirected(&self, service: &str) -> bool {
        !self.regions.imports.regions.is_empty()
            && REDIRECTING_KINDS.iter().any(|kind| self.mesh.config_entry(kind, service).is_some())
    }

    pub(crate) fn assign_redirected_vips(&mut self) {
        let names = self.redirected_services().map(|name| Cow::Owned(name.clone())).collect();
        // If the range is full, such a service is reached only through upstreams.
        let _ = self.assign_vips_to(names);
    }
}
