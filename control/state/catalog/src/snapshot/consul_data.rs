//! The part of a snapshot that Consul's own would have. Restoring that leaves jobs, variables and Nomad's tokens alone.

use crate::Catalog;
use cluster_state::CatalogImage;
use std::collections::BTreeSet;

impl Catalog {
    /// The present state, with the keys, sessions, external services, intentions, config entries, prepared queries and
    /// Consul's tokens of `snapshot`.
    pub fn image_with_consul_data_of(&self, snapshot: CatalogImage) -> CatalogImage {
        // The snapshot's services keep the addresses that they have now, or get new ones.
        let mut present = self.clone();
        let names = snapshot.external_services.iter().map(|external| external.service.as_str().into());
        // As after a registration, a service goes without one if the range is full.
        let _ = present.assign_vips_to(names.collect());
        let mut image = present.image();

        let replaced: BTreeSet<_> = image.external_services.iter().map(|external| external.id()).collect();
        image.instances_modified.retain(|(id, _)| !replaced.contains(id));
        image.instances_modified.extend(snapshot.external_services.iter().map(|external| (external.id(), self.index)));
        image.instances_modified.sort_unstable();
        image.acl.consul = snapshot.acl.consul;
        image.mesh.entries = snapshot.mesh.entries;
        CatalogImage {
            kv: snapshot.kv,
            lock_sessions: snapshot.lock_sessions,
            lock_delays: snapshot.lock_delays,
            external_nodes: snapshot.external_nodes,
            external_services: snapshot.external_services,
            external_checks: snapshot.external_checks,
            intentions: snapshot.intentions,
            queries: snapshot.queries,
            pending_restore: None,
            ..image
        }
    }
}
