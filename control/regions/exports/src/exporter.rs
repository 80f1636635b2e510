//! The exporting side of one stream: what the other region may know, and what it knows already.

use crate::limits::{self, COUNT_MAX, DATACENTERS_MAX, GATEWAYS_MAX, SERVICE_BYTES_MAX, SERVICE_GROUPS_MAX, Usage};
use catalog::Catalog;
use cluster_state::Table;
use cluster_state::federation::{ExportUpdate, RegionProfile};
use mesh_config::{ConfigEntries, Kind};
use model::federation::{InstanceGroup, RegionGateway, ServiceExport};
use model::service::region_policy::is_place_name;
use model::{ConfigEntry, EVERY_PORT, Health, Instance, NodeStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Settings of the data path, which mean nothing to another region.
const PRIVATE_META_PREFIX: &str = "mesh.";

pub struct Exporter {
    /// The importing region.
    region: String,
    /// The catalog from which `entries` and `current` were made.
    seen: Catalog,
    entries: ConfigEntries,
    /// The exported services that have instances.
    current: BTreeMap<String, ServiceExport>,
    sent: BTreeMap<String, ServiceExport>,
    sent_profile: Option<RegionProfile>,
    sent_omitted: u32,
    is_complete: bool,
}

impl Exporter {
    pub fn new(region: &str) -> Self {
        Self {
            region: region.to_owned(),
            seen: Catalog::default(),
            entries: ConfigEntries::default(),
            current: BTreeMap::new(),
            sent: BTreeMap::new(),
            sent_profile: None,
            sent_omitted: 0,
            is_complete: false,
        }
    }

    /// The next message. `None` if the other region knows everything that it may know of this catalog.
    pub fn next_update(&mut self, catalog: &Catalog) -> Option<ExportUpdate> {
        let have_nodes_changed = self.seen.table_index(Table::Nodes) != catalog.table_index(Table::Nodes);
        let profile = (have_nodes_changed || self.sent_profile.is_none()).then(|| profile_of(catalog));
        let profile = profile.filter(|profile| self.sent_profile.as_ref() != Some(profile));
        if !self.refresh(catalog) && self.is_complete && profile.is_none() {
            return None;
        }
        let update = ExportUpdate { profile, ..self.difference() };
        let is_empty = update.profile.is_none() && update.set.is_empty() && update.remove.is_empty();
        if is_empty && self.is_complete && update.omitted == self.sent_omitted {
            return None;
        }
        self.sent.retain(|name, _| update.remove.binary_search(name).is_err());
        self.sent.extend(update.set.iter().map(|export| (export.service.clone(), export.clone())));
        self.sent_profile = update.profile.clone().or(self.sent_profile.take());
        (self.is_complete, self.sent_omitted) = (update.is_complete, update.omitted);
        Some(update)
    }

    /// Brings `current` up to date. Returns whether it may have changed.
    fn refresh(&mut self, catalog: &Catalog) -> bool {
        let is_reconfigured = exports_entry(&self.seen) != exports_entry(catalog);
        if is_reconfigured {
            // An entry that this release cannot read exports nothing.
            self.entries = ConfigEntries::from_stored(exports_entry(catalog).map(|entry| entry.body.as_str())).0;
            self.seen = Catalog::default();
            self.current.clear();
        }
        let mut changed = if self.entries.is_empty() {
            BTreeSet::new()
        } else {
            catalog.services().changed_since(self.seen.services())
        };
        changed.retain(|service| self.entries.is_exported(service, &self.region) && limits::is_service_key(service));
        for service in &changed {
            match export_of(service, catalog.services().instances_of(service)) {
                Some(export) => drop(self.current.insert(service.clone(), export)),
                None => drop(self.current.remove(service)),
            }
        }
        self.seen = catalog.clone();
        is_reconfigured || !changed.is_empty()
    }

    /// Where not all services fit, those that the other region has already come first.
    fn difference(&self) -> ExportUpdate {
        let (known, new): (Vec<&ServiceExport>, Vec<&ServiceExport>) =
            self.current.values().partition(|export| self.sent.contains_key(&export.service));
        let mut usage = Usage::default();
        let admitted = known.into_iter().chain(new).filter(|export| usage.admit(export));
        let admitted: BTreeMap<&String, &ServiceExport> = admitted.map(|export| (&export.service, export)).collect();
        let differing = admitted.values().copied().filter(|export| self.sent.get(&export.service) != Some(*export));
        let (set, is_complete) = limits::batch(differing);
        ExportUpdate {
            profile: None,
            set,
            remove: self.sent.keys().filter(|name| !admitted.contains_key(name)).cloned().collect(),
            is_complete,
            omitted: u32::try_from(self.current.len() - admitted.len()).unwrap_or(u32::MAX),
        }
    }
}

fn exports_entry(catalog: &Catalog) -> Option<&Arc<ConfigEntry>> {
    catalog.mesh().config_entry(Kind::ExportedServices.as_str(), Kind::ExportedServices.only_name()?)
}

fn profile_of(catalog: &Catalog) -> RegionProfile {
    let names: BTreeSet<&String> = catalog.nodes().iter().map(|node| &node.datacenter).collect();
    let gateways = catalog.nodes().iter().filter(|node| node.status != NodeStatus::Down).filter_map(|node| {
        Some(RegionGateway { node_id: node.id, address: node.gateway()?.advertise }).filter(limits::is_usable)
    });
    RegionProfile {
        datacenters: names.into_iter().filter(|name| is_place_name(name)).take(DATACENTERS_MAX).cloned().collect(),
        gateways: gateways.take(GATEWAYS_MAX).collect(),
    }
}

/// Groups the instances. If there are too many groups, the healthiest are kept. `None` if there are none.
pub(crate) fn export_of<'a>(service: &str, instances: impl Iterator<Item = &'a Instance>) -> Option<ServiceExport> {
    let mut alike = BTreeMap::new();
    for one in instances.filter(|one| limits::is_plain(&one.datacenter)) {
        let health = if one.draining { Health::Critical } else { one.health };
        let key = (health, &one.datacenter, one.exported_port(), one.vip_port, &one.tags, &one.meta);
        let (_, count, weight) = alike.entry(key).or_insert((one, 0_u32, 0_u32));
        (*count, *weight) = (COUNT_MAX.min(*count + 1), COUNT_MAX.min(*weight + u32::from(one.weight)));
    }
    let mut export = ServiceExport { service: service.to_owned(), groups: Vec::new() };
    let mut bytes = limits::service_bytes(&export);
    for ((health, ..), (one, count, weight)) in alike.into_iter().take(SERVICE_GROUPS_MAX) {
        let is_public = |(key, value): &(&String, &String)| {
            !key.starts_with(PRIVATE_META_PREFIX) && limits::is_plain(key) && limits::is_plain(value)
        };
        let group = InstanceGroup {
            datacenter: one.datacenter.clone(),
            port: one.exported_port(),
            has_every_port: one.vip_port == Some(EVERY_PORT),
            tags: one.tags.iter().filter(|tag| limits::is_plain(tag)).cloned().collect(),
            meta: one.meta.iter().filter(is_public).map(|(key, value)| (key.clone(), value.clone())).collect(),
            health,
            count,
            weight,
        };
        if bytes + limits::group_bytes(&group) <= SERVICE_BYTES_MAX {
            bytes += limits::group_bytes(&group);
            export.groups.push(group);
        }
    }
    (!export.groups.is_empty()).then_some(export)
}
