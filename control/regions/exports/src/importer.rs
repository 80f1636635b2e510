//! The importing side of one stream: checks what the other region says, and turns it into commands.

use crate::limits::{self, SERVICES_MAX, Usage, Violation};
use catalog::Catalog;
use cluster_state::RegionLink;
use cluster_state::federation::{ExportUpdate, ImportChange, RegionProfile, RegionRecord};
use model::LinkId;
use model::federation::ServiceExport;
use model::federation::import::imports_of;
use std::collections::BTreeMap;

/// Every cluster has it unless its operator says otherwise, so sharing it is no conflict.
const DEFAULT_DATACENTER: &str = "dc1";
/// How many names a problem lists.
const NAMES_MAX: usize = 3;

pub struct Importer {
    /// The region's name comes from the link, so a region can speak only for itself.
    record: RegionRecord,
    services: BTreeMap<String, ServiceExport>,
    omitted: u32,
    is_synced: bool,
}

impl Importer {
    pub fn new(link: &RegionLink, local_region: &str) -> Self {
        let record = RegionRecord {
            link: link.id,
            region: link.region.clone(),
            local_region: local_region.to_owned(),
            profile: RegionProfile::default(),
            is_reachable: true,
        };
        Self { record, services: BTreeMap::new(), omitted: 0, is_synced: false }
    }

    /// The command for a region whose stream has ended. `None` if it is marked already, or has never answered.
    pub fn mark_unreachable(catalog: &Catalog, link: LinkId) -> Option<ImportChange> {
        let known =
            catalog.regions().imports().regions.values().find(|record| record.link == link && record.is_reachable)?;
        let record = RegionRecord { is_reachable: false, ..RegionRecord::clone(known) };
        Some(ImportChange { record, set: Vec::new(), remove: Vec::new() })
    }

    /// After an error, the importer proposes nothing more.
    pub fn receive(&mut self, update: ExportUpdate) -> Result<(), Violation> {
        let was_synced = std::mem::take(&mut self.is_synced);
        update.set.iter().try_for_each(limits::check_service)?;
        if let Some(profile) = update.profile {
            limits::check_profile(&profile)?;
            self.record.profile = profile;
        }
        for service in &update.remove {
            self.services.remove(service);
        }
        self.services.extend(update.set.into_iter().map(|export| (export.service.clone(), export)));
        let mut usage = Usage::default();
        if !self.services.values().all(|export| usage.admit(export)) {
            return Err(Violation::TooMany);
        }
        (self.omitted, self.is_synced) = (update.omitted, was_synced || update.is_complete);
        Ok(())
    }

    /// Whether it has had the whole state. Until then, what an earlier stream has brought stays as it is.
    pub fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// The next command that brings the catalog closer to what the region has said. `None` once they agree.
    pub fn next_change(&self, catalog: &Catalog) -> Option<ImportChange> {
        if !self.is_synced {
            return None;
        }
        let state = catalog.regions().imports();
        let region = &self.record.region;
        let stored: BTreeMap<_, _> =
            imports_of(&state.imports, region).map(|one| (&one.service, &one.groups)).collect();
        let differs = |export: &&ServiceExport| stored.get(&export.service) != Some(&&export.groups);
        let (set, _) = limits::batch(self.services.values().filter(differs));
        let gone = stored.keys().copied().filter(|service| !self.services.contains_key(*service));
        let change = ImportChange { record: self.record.clone(), set, remove: gone.cloned().collect() };
        let is_recorded = state.regions.get(region).is_some_and(|known| **known == self.record);
        (!is_recorded || !change.set.is_empty() || !change.remove.is_empty()).then_some(change)
    }

    /// What the operator should know about the region's exports.
    pub fn problem(&self, catalog: &Catalog) -> Option<String> {
        let mut problems = Vec::new();
        if self.omitted > 0 {
            let omitted = self.omitted;
            problems.push(format!(
                "{omitted} of its exports are left out (the limit is {SERVICES_MAX} services); export fewer"
            ));
        }
        let imports = imports_of(&catalog.regions().imports().imports, &self.record.region);
        let short = imports
            .filter(|one| self.services.get(&one.service).is_some_and(|export| one.vips.len() < export.scopes().len()));
        if let Some(names) = listed(short.map(|import| &import.service)) {
            problems.push(format!("no virtual address is left for {names}; export fewer services"));
        }
        let granted = catalog.regions().datacenters_of(&self.record, &catalog.nodes().datacenters());
        let claimed = self.record.profile.datacenters.iter();
        if let Some(names) = listed(claimed.filter(|name| !granted.contains(*name) && *name != DEFAULT_DATACENTER)) {
            problems
                .push(format!("its datacenter {names} is taken here; use the region's name, or rename the datacenter"));
        }
        (!problems.is_empty()).then(|| problems.join("; "))
    }
}

fn listed<'a>(mut names: impl Iterator<Item = &'a String>) -> Option<String> {
    let first: Vec<String> = names.by_ref().take(NAMES_MAX).map(|name| format!("`{name}`")).collect();
    match (first.join(", "), names.count()) {
        (first, _) if first.is_empty() => None,
        (first, 0) => Some(first),
        (first, more) => Some(format!("{first} and {more} more")),
    }
}
