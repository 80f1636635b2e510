//! Service instances, derived from allocations and their nodes, and the virtual addresses of services.
//!
//! Commands write only those instances that have no allocation. All others are derived again
//! whenever an allocation or its node changes. They are stored only so that the routing generation
//! advances when instances really differ, and not with every task event.

mod declarations;
mod derive;
mod health_indexes;
mod limits;
mod prepared_queries;
mod vips;

pub use declarations::Declaration;
pub(crate) use declarations::vip_ports;

use crate::ApplyContext;
use crate::watch::changes::diff_rows;
use crate::watch::modify_indexes::ModifyIndexes;
use cluster_state::{CatalogImage, Table};
use health_indexes::HealthIndexes;
use imbl::{OrdMap, OrdSet};
use model::{AllocId, Index, Instance, PreparedQuery, QueryId};
use std::collections::BTreeSet;
use std::mem::take;
use std::net::IpAddr;
use std::sync::Arc;

/// What service discovery answers from: the instances and virtual address of each service, and prepared queries.
#[derive(Clone, Debug, Default)]
pub struct Services {
    vips: OrdMap<String, IpAddr>,
    prepared_queries: OrdMap<QueryId, Arc<PreparedQuery>>,
    // The fields below are derived from other tables.
    /// Whether the virtual addresses in use are known to be the lowest of their range, without a gap.
    has_dense_vips: bool,
    /// The values are not `Arc<[Instance]>`, because `diff_rows` recognizes equal pointers only to sized values.
    instances: OrdMap<AllocId, Arc<Vec<Instance>>>,
    by_service: OrdMap<String, ServiceRow>,
    instance_count: usize,
    /// The number of services that have instances.
    service_count: usize,
    /// Where the history in `by_service` begins. A service that is missing there last changed at this index or earlier.
    by_service_since: Index,
    health_indexes: HealthIndexes,
}

/// The allocations that have instances of a service, and the index at which any of those instances
/// last changed.
#[derive(Clone, Debug, Default)]
struct ServiceRow {
    allocs: OrdSet<AllocId>,
    modified: Index,
}

/// Whether an allocation has instances of a service after a change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Membership {
    Member,
    Left,
}

impl Services {
    /// All registered instances, ordered by allocation and port.
    pub fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.instances.values().flat_map(|instances| instances.iter())
    }

    /// The instances of one allocation.
    pub fn instances_of_alloc(&self, id: AllocId) -> &[Instance] {
        self.instances.get(&id).map_or(&[], |instances| instances)
    }

    /// The instances of one service, ordered by allocation.
    pub fn instances_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Instance> + 'a {
        let allocs = self.by_service.get(name).into_iter().flat_map(|registered| &registered.allocs);
        allocs.flat_map(|id| self.instances_of_alloc(*id)).filter(move |instance| instance.service == name)
    }

    /// The exact name of a service that was asked for in any case, as in DNS queries. A service
    /// with exactly the requested name takes precedence.
    pub fn registered_name<'a>(&'a self, requested: &'a str) -> &'a str {
        let has_instances = |row: &ServiceRow| !row.allocs.is_empty();
        if self.by_service.get(requested).is_some_and(has_instances) {
            return requested;
        }
        let matching = self.by_service.iter().filter(|(name, _)| name.eq_ignore_ascii_case(requested));
        // A service that has just lost its last instance still matches, so that clients waiting for
        // a change learn of it.
        matching.max_by_key(|(_, row)| (has_instances(row), row.modified)).map_or(requested, |(name, _)| name)
    }

    /// The index at which the service's instances last changed.
    pub fn modify_index(&self, name: &str) -> Index {
        let modified = self.by_service.get(name).map(|registered| registered.modified);
        modified.unwrap_or_default().max(self.by_service_since)
    }

    /// The keys of the services whose instances differ from those in `older`.
    pub fn changed_since(&self, older: &Self) -> BTreeSet<String> {
        let mut services = BTreeSet::new();
        diff_rows(&older.instances, &self.instances, |row| {
            let instances = row.before.iter().chain(&row.after).flat_map(|instances| instances.iter());
            services.extend(instances.map(|instance| instance.service.clone()));
        });
        services
    }

    pub(crate) fn instance_table(&self) -> &OrdMap<AllocId, Arc<Vec<Instance>>> {
        &self.instances
    }

    /// The indexes at which the instances of each allocation last changed. Those of one allocation change together.
    pub(crate) fn instances_modified(&self) -> impl Iterator<Item = (AllocId, Index)> {
        self.instances.iter().filter_map(|(id, instances)| Some((*id, instances.first()?.modified_at_index)))
    }

    /// Moves this subject's records out of the image. The instances are derived afterwards, once the other subjects are
    /// loaded. `modified` is the index at which any service last changed.
    pub(crate) fn take_from(image: &mut CatalogImage, modified: Index) -> Self {
        Self {
            vips: take(&mut image.vips).into_iter().collect(),
            prepared_queries: take(&mut image.queries).into_iter().map(|query| (query.id, query)).collect(),
            by_service_since: modified,
            health_indexes: HealthIndexes::since(image.index),
            ..Self::default()
        }
    }

    /// Records a change if the instances differ from those before.
    pub(crate) fn replace_instances(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        id: AllocId,
        derived: Vec<Instance>,
    ) {
        if same_instances(self.instances_of_alloc(id), &derived) {
            return;
        }
        self.store_instances(id, derived, at.index);
        indexes.touch_routed(Table::Services, at);
    }

    pub(crate) fn store_instances(&mut self, id: AllocId, derived: Vec<Instance>, modified: Index) {
        for instance in &derived {
            self.index_by_service(&instance.service, id, Membership::Member, modified);
        }

        let derived = Arc::new(derived);
        let before = if derived.is_empty() {
            self.instances.remove(&id)
        } else {
            self.instances.insert(id, Arc::clone(&derived))
        };
        self.instance_count += derived.len();
        self.instance_count -= before.as_ref().map_or(0, |before| before.len());

        // The allocation leaves the services of which it has no instance any more.
        let has_left = |old: &&Instance| derived.iter().all(|new| new.service != old.service);
        for old in before.iter().flat_map(|before| before.iter()).filter(has_left) {
            self.index_by_service(&old.service, id, Membership::Left, modified);
        }
    }

    /// Records whether the allocation has instances of the service.
    fn index_by_service(&mut self, name: &str, id: AllocId, membership: Membership, modified: Index) {
        if !self.by_service.contains_key(name) {
            self.by_service.insert(name.to_owned(), ServiceRow::default());
        }
        let Some(row) = self.by_service.get_mut(name) else { return };
        row.modified = row.modified.max(modified);

        // The service is taken out of the count, and counted again below if it has instances after the change.
        if !row.allocs.is_empty() {
            self.service_count -= 1;
        }
        if membership == Membership::Member {
            row.allocs.insert(id);
        } else {
            row.allocs.remove(&id);
        }
        if row.allocs.is_empty() {
            self.remove_health_index(name);
        } else {
            self.service_count += 1;
        }
    }
}

fn same_instances(before: &[Instance], after: &[Instance]) -> bool {
    let same = |a: &Instance, b: &Instance| *a == Instance { modified_at_index: a.modified_at_index, ..b.clone() };
    before.len() == after.len() && before.iter().zip(after).all(|(a, b)| same(a, b))
}
