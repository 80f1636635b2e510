//! Services that other regions export to this one. They outlive a link's outage, and end with the link.
//!
//! The leader has checked what it proposes against the limits in the crate `exports`.

use super::import_vips::VipPool;
use crate::store::invalid;
use crate::watch::changes::diff_rows;
use crate::{ApplyContext, Catalog};
use model::federation::import::imports_of;
use model::federation::{Import, ImportChange, ImportState, RegionRecord};
use model::service::consul_node::DATACENTER_KEY;
use model::{Refusal, RegionLink, Table};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The kinds of config entries that can send a service's traffic to other regions.
const STEERING_KINDS: [&str; 2] = ["service-resolver", "service-splitter"];

impl Catalog {
    pub fn imports(&self) -> &ImportState {
        &self.imports
    }

    /// The region's datacenters whose names mean that region here. `local` is [`Catalog::local_datacenters`].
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

    /// The nodes' datacenters by Nomad's and by Consul's names, in lower case.
    pub fn local_datacenters(&self) -> BTreeSet<String> {
        let names = self.nodes().flat_map(|node| [Some(&node.datacenter), node.meta.get(DATACENTER_KEY)]);
        let names: BTreeSet<&String> = names.flatten().collect();
        names.into_iter().map(|name| name.to_ascii_lowercase()).collect()
    }

    /// The keys of the services whose instances differ from those in `older`.
    pub fn services_since(&self, older: &Catalog) -> BTreeSet<String> {
        let mut services = BTreeSet::new();
        diff_rows(&older.instances, &self.instances, |row| {
            let instances = row.before.iter().chain(&row.after).flat_map(|instances| instances.iter());
            services.extend(instances.map(|instance| instance.service.clone()));
        });
        services
    }

    pub(crate) fn change_imports(&mut self, at: ApplyContext, change: &ImportChange) -> Result<(), Refusal> {
        let ImportChange { record, set, remove } = change;
        let region = &record.region;
        if self.link(record.link).is_none_or(|link| link.region != *region) {
            return Err(invalid(region, "region is not linked; see `meshctl region list`"));
        }
        if self.imports.regions.get(region).is_none_or(|known| **known != *record) {
            self.imports.regions.insert(region.clone(), Arc::new(record.clone()));
            self.assign_datacenters();
            self.assign_steered_vips();
        }
        for service in remove {
            self.imports.imports.remove(&(region.clone(), service.clone()));
        }
        let (mut pool, mut changed) = (None, Vec::new());
        for export in set {
            let scopes = export.scopes();
            let known = self.imports.imports.get(&(region.clone(), export.service.clone()));
            let mut import = Import {
                region: region.clone(),
                service: export.service.clone(),
                groups: export.groups.clone(),
                vips: known.map(|known| known.vips.clone()).unwrap_or_default(),
                modified_at_index: at.index,
            };
            import.vips.retain(|scope, _| scopes.contains(scope));
            if import.vips.len() < scopes.len() {
                pool.get_or_insert_with(|| VipPool::of(self)).assign(&mut import, scopes);
            }
            changed.push((import.key(), Arc::new(import)));
        }
        self.imports.imports.extend(changed);
        self.on_imports_changed(at);
        Ok(())
    }

    /// Removes the imports of regions that are no longer linked. Agents also get the links' authorities.
    pub(crate) fn on_links_changed(&mut self, at: ApplyContext) {
        if self.imports.regions.is_empty() {
            return;
        }
        let unlinked = self.imports.regions.values().filter(|record| self.link(record.link).is_none());
        for region in unlinked.map(|record| record.region.clone()).collect::<Vec<_>>() {
            self.imports.regions.remove(&region);
            for key in imports_of(&self.imports.imports, &region).map(|import| import.key()).collect::<Vec<_>>() {
                self.imports.imports.remove(&key);
            }
        }
        self.assign_datacenters();
        self.on_imports_changed(at);
    }

    /// Imports belong to the links, which a restore keeps.
    pub(crate) fn keep_imports(&mut self, before: &Catalog) {
        self.imports = before.imports.clone();
        self.yield_import_vips();
        self.assign_steered_vips();
    }

    /// Services whose entries may lead to other regions. They have a virtual address even if nothing runs here.
    pub(crate) fn steered_services(&self) -> impl Iterator<Item = &String> {
        let has_regions = !self.imports.regions.is_empty();
        let keys = self.mesh.entries.keys().take_while(move |_| has_regions);
        keys.filter(|(kind, _)| STEERING_KINDS.contains(&kind.as_str())).map(|(_, name)| name)
    }

    pub(crate) fn is_steered(&self, service: &str) -> bool {
        !self.imports.regions.is_empty() && STEERING_KINDS.iter().any(|kind| self.config_entry(kind, service).is_some())
    }

    pub(crate) fn assign_steered_vips(&mut self) {
        let names = self.steered_services().map(|name| Cow::Owned(name.clone())).collect();
        // If the range is full, such a service is reached only through upstreams.
        let _ = self.assign_vips_to(names);
    }

    /// A datacenter's name stays with the region that claimed it first, for as long as that one claims it.
    fn assign_datacenters(&mut self) {
        let claims = self.imports.regions.values().flat_map(|record| {
            record.profile.datacenters.iter().map(|name| (name.to_ascii_lowercase(), record.region.clone()))
        });
        let before = std::mem::take(&mut self.imports.datacenter_owners);
        for (name, region) in claims {
            if before.get(&name) == Some(&region) || !self.imports.datacenter_owners.contains_key(&name) {
                self.imports.datacenter_owners.insert(name, region);
            }
        }
    }

    fn on_imports_changed(&mut self, at: ApplyContext) {
        self.routing_modified = at.index;
        self.touch(Table::Services, at);
    }
}
