//! Tracks when a service's health information changed without its instances: when a check or a node
//! changed. Agents need no new routing then, but clients that watch a service's health do.
//!
//! These indexes are not part of the image. Each server tracks them from the state that it started with.

use super::Services;
use crate::{ApplyContext, Catalog};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use model::{AllocId, Index, NodeId};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default)]
pub(super) struct HealthIndexes {
    by_service: OrdMap<String, Index>,
    newest: Index,
    /// Changes before this index are not known.
    since: Index,
}

impl HealthIndexes {
    pub(super) fn since(index: Index) -> Self {
        Self { by_service: OrdMap::new(), newest: index, since: index }
    }
}

impl Services {
    /// The index at which the service's instances, their checks or their nodes last changed.
    pub fn health_index(&self, service: &str) -> Index {
        let checked = self.health_indexes.by_service.get(service).copied().unwrap_or_default();
        self.modify_index(service).max(checked).max(self.health_indexes.since)
    }

    /// The index at which a check of any service last changed.
    pub fn checks_index(&self) -> Index {
        self.health_indexes.newest
    }

    /// The services whose checks or nodes changed since `older`.
    pub fn health_changed_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = &'a str> + 'a {
        let changed = self.health_indexes.newest != older.health_indexes.newest;
        let differences = changed.then(|| older.health_indexes.by_service.diff(&self.health_indexes.by_service));
        differences.into_iter().flatten().filter_map(|difference| match difference {
            DiffItem::Add(name, _) | DiffItem::Update { new: (name, _), .. } => Some(name.as_str()),
            DiffItem::Remove(..) => None,
        })
    }

    /// Forgets all changes of health: every service counts as changed at `index`.
    pub(crate) fn reset_health_indexes(&mut self, index: Index) {
        self.health_indexes = HealthIndexes::since(index);
    }

    /// Records a change of health for every service that has an instance with this id.
    pub(crate) fn bump_health_index(&mut self, at: ApplyContext, id: AllocId) {
        let instances = self.instances_of_alloc(id).iter();
        let services: BTreeSet<String> = instances.map(|instance| instance.service.clone()).collect();
        for service in services {
            self.health_indexes.by_service.insert(service, at.index);
            self.health_indexes.newest = at.index;
        }
    }

    /// Records a change of a check that may belong to no service.
    pub(crate) fn bump_checks_index(&mut self, at: ApplyContext) {
        self.health_indexes.newest = at.index;
    }

    /// Drops the entry of a service that has lost its last instance. The service's own index is newer than the entry.
    pub(super) fn remove_health_index(&mut self, service: &str) {
        self.health_indexes.by_service.remove(service);
    }
}

impl Catalog {
    pub(crate) fn bump_node_health_indexes(&mut self, at: ApplyContext, id: NodeId) {
        self.services.bump_checks_index(at);
        let of_allocs = self.allocs.on_node(id).map(|on_node| on_node.ids.clone());
        let of_node_services = self.registrations.instance_ids_on(id).cloned();
        let ids = of_allocs.into_iter().chain(of_node_services).flatten();
        for id in ids {
            self.services.bump_health_index(at, id);
        }
    }
}
