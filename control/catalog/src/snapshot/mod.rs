//! Conversion of the catalog to an image of plain values, and back.

pub(crate) mod chunked_restore;
pub(crate) mod restore;

use crate::Catalog;
use model::store::lock::{LockDelay, LockSession};
use model::{
    Allocation, CaState, CatalogImage, CsiVolume, ExternalCheck, ExternalNode, ExternalService, Intention, Job, JobId,
    Namespace, NodePool, NodeService, Quota, RegionLink, Table,
};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Catalog {
    /// Everything that cannot be derived, ordered by key.
    pub fn image(&self) -> CatalogImage {
        CatalogImage {
            index: self.index,
            feature_level: self.feature_level,
            bootstrap: self.bootstrap_record().cloned(),
            servers: self.servers.values().cloned().collect(),
            audit_checkpoints: self.audit_checkpoints.values().copied().collect(),
            tokens: self.tokens.values().cloned().collect(),
            nodes: self.nodes.values().cloned().collect(),
            jobs: self.jobs.values().cloned().collect(),
            allocs: self.allocs.values().cloned().collect(),
            evals: self.evals.values().cloned().collect(),
            deployments: self.deployments.values().cloned().collect(),
            vips: self.vips.iter().map(|(name, vip)| (name.clone(), *vip)).collect(),
            tables: Table::ALL.into_iter().zip(self.tables).filter(|(_, index)| index.0 != 0).collect(),
            instances_modified: self.instances_modified().collect(),
            routing_modified: self.routing_modified,
            kv: self.kv.values().cloned().collect(),
            kv_deleted: self.kv_deleted,
            variables: self.variables.values().cloned().collect(),
            autopilot: self.autopilot.clone(),
            scheduler: self.scheduler,
            pools: self.pools.values().map(|pool| NodePool::clone(pool)).collect(),
            lock_sessions: self.lock_sessions.values().map(|session| LockSession::clone(session)).collect(),
            lock_delays: self.lock_delays.values().map(|delay| LockDelay::clone(delay)).collect(),
            volumes: self.volumes.values().map(|volume| CsiVolume::clone(volume)).collect(),
            host_volumes: self.host_volumes.records(),
            external_services: self
                .external_services
                .values()
                .map(|external| ExternalService::clone(external))
                .collect(),
            external_nodes: self.external_nodes.values().map(|node| ExternalNode::clone(node)).collect(),
            external_checks: self.external_checks.values().map(|check| ExternalCheck::clone(check)).collect(),
            node_checks: self.node_checks.iter().map(|(id, checks)| (*id, checks.to_vec())).collect(),
            node_services: self.node_services.values().map(|service| NodeService::clone(service)).collect(),
            acl: self.acl.records(),
            quotas: self.quotas.values().map(|quota| Quota::clone(quota)).collect(),
            intentions: self.intentions.values().map(|intention| Intention::clone(intention)).collect(),
            mesh: self.mesh.clone(),
            imports: self.imports.clone(),
            queries: self.queries.values().cloned().collect(),
            user_events: self.user_events.values().cloned().collect(),
            links: self.links.values().map(|link| RegionLink::clone(link)).collect(),
            revoked_regions: self.revoked_regions.iter().cloned().collect(),
            namespaces: self.namespaces.values().map(|namespace| Namespace::clone(namespace)).collect(),
            ca: CaState::clone(&self.ca),
            signing_keys: Vec::clone(&self.signing_keys),
            pending_restore: self.pending_restore(),
            node_reasons: self.node_reasons.iter().map(|(id, reason)| (*id, reason.clone())).collect(),
        }
    }

    /// Restores a catalog from an image and rebuilds the derived tables.
    pub fn from_image(image: CatalogImage) -> Self {
        let mut catalog = Catalog {
            index: image.index,
            feature_level: image.feature_level.max(model::features::INITIAL),
            bootstrap_record: image.bootstrap.map(Arc::new),
            servers: image.servers.into_iter().map(|server| (server.id, server)).collect(),
            audit_checkpoints: image.audit_checkpoints.into_iter().map(|one| (one.server, one)).collect(),
            tokens: image.tokens.into_iter().map(|token| (token.digest, token)).collect(),
            nodes: image.nodes.into_iter().map(|node| (node.id, node)).collect(),
            vips: image.vips.into_iter().collect(),
            routing_modified: image.routing_modified,
            kv: image.kv.into_iter().map(|entry| (Arc::from(entry.key.as_str()), entry)).collect(),
            kv_deleted: image.kv_deleted,
            variables: image.variables.into_iter().map(crate::store::keyed).collect(),
            autopilot: image.autopilot,
            scheduler: image.scheduler,
            pools: image.pools.into_iter().map(|pool| (pool.name.clone(), Arc::new(pool))).collect(),
            lock_sessions: image.lock_sessions.into_iter().map(|session| (session.id, Arc::new(session))).collect(),
            lock_delays: image.lock_delays.into_iter().map(|delay| (delay.key.clone(), Arc::new(delay))).collect(),
            volumes: image.volumes.into_iter().map(|volume| (volume.id.clone(), Arc::new(volume))).collect(),
            host_volumes: crate::nodes::host_volumes::HostVolumes::from_records(image.host_volumes),
            external_nodes: image.external_nodes.into_iter().map(|node| (node.name.clone(), Arc::new(node))).collect(),
            external_checks: image.external_checks.into_iter().map(crate::services::external::keyed).collect(),
            node_checks: image.node_checks.into_iter().map(|(id, checks)| (id, Arc::from(checks))).collect(),
            acl: crate::cluster::acl::AclTables::from_records(image.acl),
            quotas: image.quotas.into_iter().map(|quota| (quota.name.clone(), Arc::new(quota))).collect(),
            intentions: image
                .intentions
                .into_iter()
                .map(|one| (crate::services::intentions::intention_key(&one), Arc::new(one)))
                .collect(),
            user_events: image.user_events.into_iter().map(|event| (event.fired_at_index, event)).collect(),
            queries: image.queries.into_iter().map(|query| (query.id, query)).collect(),
            links: image.links.into_iter().map(|link| (link.id, Arc::new(link))).collect(),
            revoked_regions: image.revoked_regions.into_iter().collect(),
            namespaces: image.namespaces.into_iter().map(|one| (one.name.clone(), Arc::new(one))).collect(),
            mesh: image.mesh,
            imports: image.imports,
            ca: Arc::new(image.ca),
            signing_keys: Arc::new(image.signing_keys),
            pending_restore: image.pending_restore.map(crate::snapshot::chunked_restore::RestoreChunks::from_pending),
            node_reasons: image.node_reasons.into_iter().collect(),
            ..Catalog::default()
        };
        image.tables.into_iter().for_each(|(table, index)| catalog.tables[table as usize] = index);
        image.external_services.into_iter().for_each(|external| catalog.insert_external(external));
        image.node_services.into_iter().for_each(|service| catalog.insert_node_service(Arc::new(service)));
        catalog.rebuild_lock_index();
        catalog.nodes.values().for_each(|node| catalog.node_index.insert(node));
        catalog.by_service_since = catalog.table_index(Table::Services);
        catalog.health_indexes = crate::watch::health_indexes::HealthIndexes::since(image.index);
        catalog.removal_indexes = crate::watch::removal_indexes::RemovalIndexes::since(image.index);
        // A record without versions has no job id, so nothing can refer to it.
        let records = image.jobs.into_iter().filter(|record| !record.versions.is_empty());
        records.for_each(|record| catalog.insert_job(record));
        catalog.restore_allocs(image.allocs);
        image.evals.into_iter().for_each(|eval| catalog.insert_eval(eval));
        image.deployments.into_iter().for_each(|deployment| catalog.insert_deployment(deployment));
        let listed = catalog.external_health_by_id();
        for (id, modified) in image.instances_modified {
            let derived = match (catalog.external_services.get(&id), listed.get(&id)) {
                (Some(external), Some(health)) => vec![catalog.external_instance(external, *health, modified)],
                _ => catalog.derive_instances(id, modified),
            };
            catalog.store_instances(id, derived, modified);
        }
        catalog
    }

    /// Restores allocations so that equal jobs share memory: thousands of allocations may have the same job.
    fn restore_allocs(&mut self, allocs: Vec<Arc<Allocation>>) {
        let mut shared = SharedJobs::default();
        self.jobs.values().flat_map(|stored| &stored.versions).for_each(|job| drop(shared.share(job.clone())));
        for mut alloc in allocs {
            let job = shared.share(alloc.job.clone());
            if !Arc::ptr_eq(&job, &alloc.job) {
                Arc::make_mut(&mut alloc).job = job;
            }
            self.insert_alloc(alloc);
        }
    }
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
