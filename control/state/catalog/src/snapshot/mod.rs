//! Conversion of the catalog to an image of plain values, and back.

pub(crate) mod chunked_restore;
mod consul_data;
mod restore;
pub(crate) mod restored_allocs;
mod restored_work;

use crate::features;
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{
    Acl, Allocs, Catalog, Cluster, Deployments, Evals, Jobs, Mesh, Namespaces, Nodes, Regions, Registrations,
    RemovalIndexes, Services, Store, Volumes,
};
use chunked_restore::RestoreChunks;
use cluster_state::{CaState, CatalogImage, Table};
use model::{AllocId, Allocation, Index, Job, JobId};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Catalog {
    /// Everything that cannot be derived, ordered by key.
    pub fn image(&self) -> CatalogImage {
        let Catalog { cluster, nodes, services, registrations, mesh, store, volumes, namespaces, regions, .. } = self;
        CatalogImage {
            index: self.index,
            feature_level: self.feature_level,
            tables: self.indexes.touched_tables().collect(),
            routing_modified: self.indexes.routing,
            pending_restore: self.pending_restore(),

            bootstrap: cluster.bootstrap_record().cloned(),
            servers: cluster.servers().cloned().collect(),
            audit_checkpoints: cluster.audit_checkpoints().collect(),
            tokens: cluster.join_tokens().cloned().collect(),
            ca: CaState::clone(cluster.ca_state()),
            signing_keys: cluster.signing_keys().to_vec(),
            autopilot: cluster.autopilot().clone(),
            scheduler: *cluster.scheduler_settings(),
            pools: unshared(cluster.pool_table().values()),
            user_events: cluster.user_events().cloned().collect(),

            nodes: nodes.iter().cloned().collect(),
            node_reasons: nodes.status_reasons().map(|(id, reason)| (id, reason.to_owned())).collect(),
            left_nodes: nodes.left_records().to_vec(),

            jobs: self.jobs.records().cloned().collect(),
            evals: self.evals.iter().cloned().collect(),
            allocs: self.allocs.iter().cloned().collect(),
            deployments: self.deployments.iter().cloned().collect(),

            vips: services.vip_table().iter().map(|(name, vip)| (name.clone(), *vip)).collect(),
            instances_modified: services.instances_modified().collect(),
            queries: services.prepared_queries().cloned().collect(),

            node_services: unshared(registrations.all_node_services()),
            node_checks: registrations.node_check_records().collect(),
            external_nodes: unshared(registrations.external_nodes()),
            external_services: unshared(registrations.all_external_services()),
            external_checks: unshared(registrations.all_external_checks()),

            mesh: mesh.state().clone(),
            intentions: unshared(mesh.intentions()),

            kv: store.kv_entries().cloned().collect(),
            kv_deleted: store.kv_deleted(),
            variables: store.variables().cloned().collect(),
            lock_sessions: unshared(store.lock_sessions()),
            lock_delays: unshared(store.lock_delays()),

            volumes: unshared(volumes.csi_volumes()),
            host_volumes: unshared(volumes.host_volumes()),
            sticky_claims: unshared(volumes.sticky_claims()),

            namespaces: unshared(namespaces.table().values()),
            quotas: unshared(namespaces.quotas()),

            acl: self.acl.records(),

            links: unshared(regions.links()),
            revoked_regions: regions.revoked().cloned().collect(),
            imports: regions.imports().clone(),

            port_owners: self.route_owners.port_records(),
            held_routes: self.held_routes().cloned().collect(),
            deleted_host_volumes: self.volumes.deleted.to_vec(),
            route_claims: self.route_owners.records(),
            addresses: self.addresses().as_ref().clone(),
        }
    }

    /// Restores a catalog from an image and rebuilds the derived tables.
    pub fn from_image(mut image: CatalogImage) -> Self {
        let indexes = ModifyIndexes::of_image(&image);
        let mut catalog = Catalog {
            index: image.index,
            feature_level: image.feature_level.max(features::INITIAL),
            cluster: Cluster::take_from(&mut image),
            nodes: Nodes::take_from(&mut image),
            jobs: Jobs::take_from(&mut image),
            evals: Evals::take_from(&mut image),
            allocs: Allocs::default(),
            deployments: Deployments::take_from(&mut image),
            services: Services::take_from(&mut image, indexes.table(Table::Services)),
            registrations: Registrations::take_from(&mut image),
            mesh: Mesh::take_from(&mut image),
            store: Store::take_from(&mut image),
            volumes: Volumes::take_from(&mut image),
            namespaces: Namespaces::take_from(&mut image),
            regions: Regions::take_from(&mut image),
            route_owners: crate::route_owners::RouteOwners::take_from(&mut image),
            addresses: crate::addresses::AddressBook::take_from(&mut image),
            acl: Acl::from_records(image.acl),
            indexes,
            removals: RemovalIndexes::since(image.index),
            pending_restore: image.pending_restore.map(RestoreChunks::from_pending),
            restored_at: Index::default(),
        };

        // Allocations add to quota usage and volume claims, and instances are derived from several subjects.
        catalog.restore_allocs(image.allocs);
        catalog.restore_instances(image.instances_modified);
        catalog.restore_address_requests();
        catalog.derive_restrictions();
        catalog
    }

    /// Restores allocations so that equal jobs share memory: thousands of allocations may have the same job.
    fn restore_allocs(&mut self, allocs: Vec<Arc<Allocation>>) {
        // The jobs' own records go first, so that allocations share their copies.
        let mut shared = SharedJobs::default();
        for job in self.jobs.records().flat_map(|stored| &stored.versions) {
            shared.share(job.clone());
        }
        for mut alloc in allocs {
            let job = shared.share(alloc.job.clone());
            if !Arc::ptr_eq(&job, &alloc.job) {
                Arc::make_mut(&mut alloc).job = job;
            }
            self.insert_alloc(alloc);
        }
    }

    /// Derives the instances that the image lists, each with the index at which it last changed.
    fn restore_instances(&mut self, instances_modified: Vec<(AllocId, Index)>) {
        // One pass over the checks of each external node is much cheaper than one pass for each of its services.
        let external_health = self.registrations.external_health_by_id();
        for (id, modified) in instances_modified {
            let mut derived = match (self.registrations.external_service_by_id(id), external_health.get(&id)) {
                (Some(external), Some(health)) => vec![self.external_instance(external, *health, modified)],
                _ => self.derive_instances(id, modified),
            };
            self.addresses.record_instances(id, &derived);
            self.mark_refused_tags(&mut derived);
            self.route_owners.index_refusals(id, &derived);
            self.services.store_instances(id, derived, modified);
        }
    }
}

/// Copies records out of their `Arc`s.
fn unshared<'a, T: Clone + 'a>(records: impl Iterator<Item = &'a Arc<T>>) -> Vec<T> {
    records.map(|record| T::clone(record)).collect()
}

#[derive(Default)]
struct SharedJobs {
    by_version: BTreeMap<(JobId, u64), Vec<Arc<Job>>>,
}

impl SharedJobs {
    /// Returns the first job seen that equals `job`. A version may occur in two variants, stopped and running.
    fn share(&mut self, job: Arc<Job>) -> Arc<Job> {
        let same_version = self.by_version.entry((job.id.clone(), job.version)).or_default();
        if let Some(known) = same_version.iter().find(|known| ***known == *job) {
            return known.clone();
        }
        same_version.push(job.clone());
        job
    }
}
