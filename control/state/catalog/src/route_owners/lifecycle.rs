//! When hosts and ports are taken and given up.
//!
//! A job holds what its tags ask for from its registration until it is stopped or drops the tag, and its last instance
//! with the tag is gone. So a crash of all its instances gives nothing away. A registered service holds what its
//! instances ask for.

use super::ports::declared_ports;
use super::{declared_claims, has_dynamic_claims};
use crate::{ApplyContext, Catalog};
use cluster_state::RouteHolder;
use model::{AllocId, Instance, Job, JobId, namespace};
use route_tags::claim::Claim;
use std::collections::BTreeSet;

impl Catalog {
    /// Takes the free claims of new instances, before their tags are marked. Returns whether a kernel port has a new owner.
    pub(crate) fn claim_for_instances(&mut self, instances: &[Instance]) -> bool {
        if !self.tracks_route_owners() {
            return false;
        }
        let mut has_new_owner = false;
        for instance in instances {
            for tag in &instance.tags {
                let Some(claim) = Claim::of(tag, &instance.datacenter) else { continue };
                if !self.lacks_port_of(tag, &instance.service) {
                    self.try_claim(claim, self.holder_of(instance));
                } else if !instance.draining && self.rival_for_port(&claim, &instance.service).is_none() {
                    self.try_claim(claim.clone(), self.holder_of(instance));
                    has_new_owner |= self.take_free_port(claim, &instance.service);
                }
            }
        }
        has_new_owner
    }

    /// The holders that may have to give something up when these instances change.
    pub(crate) fn holders_of(&self, instances: &[Instance]) -> BTreeSet<RouteHolder> {
        let mut holders = BTreeSet::new();
        if !self.tracks_route_owners() {
            return holders;
        }
        for instance in instances.iter().filter(|instance| claims_of(instance).next().is_some()) {
            // The allocation or registration may be gone already, so it could have been either.
            holders.extend([job_holder(&instance.job_id), service_holder(instance)]);
        }
        holders
    }

    /// Brings a job's claims up to date after it has changed or been removed.
    pub(crate) fn update_claims_of_job(&mut self, at: ApplyContext, id: &JobId) {
        if !self.tracks_route_owners() {
            return;
        }
        let before = self.route_owners.claims_of(&job_holder(id)).into_iter().collect();
        self.claim_for_job(at, id);
        self.review_held_routes(at, id);
        self.release_unused_claims(at, [job_holder(id)].into());
        self.pass_on_ports(at, &before);

        // A kernel port may have waited for one of the job's static ports.
        let versions = self.jobs.versions(id);
        if self.feature_level >= crate::features::PORT_OWNERS
            && (versions.is_empty() || versions.iter().any(|job| job.mapped_static_ports().next().is_some()))
        {
            self.review_refused(at);
        }
    }

    /// Derives the instances with refused tags again, after an owner has changed.
    pub(crate) fn review_refused(&mut self, at: ApplyContext) {
        for id in self.route_owners.refused.clone() {
            self.refresh_instances(at, id);
        }
    }

    /// Gives up what the holders no longer use, and offers it to the instances that were refused.
    pub(crate) fn release_unused_claims(&mut self, at: ApplyContext, holders: BTreeSet<RouteHolder>) {
        let mut is_freed = false;
        for holder in holders {
            for claim in self.unused_claims(&holder) {
                self.route_owners.remove(&claim, &holder);
                is_freed |= self.route_owners.owner(&claim).is_none();
            }
        }

        if is_freed {
            self.review_refused(at);
        }
    }

    /// Records who has each host and port in a state from before the owners were stored: `default` has it, or else the
    /// first namespace (for a host) or service (for a port) by name.
    pub(crate) fn adopt_route_owners(&mut self, at: ApplyContext) {
        // The set's order is the precedence, and `false` sorts first.
        let mut candidates = BTreeSet::new();
        for instance in self.services.instances() {
            let holder = self.holder_of(instance);
            for claim in claims_of(instance) {
                let name = if claim.host().is_some() { &holder.namespace } else { &instance.service };
                let is_outside_default = holder.namespace != namespace::DEFAULT;
                candidates.insert((is_outside_default, name.clone(), claim, holder.clone()));
            }
        }

        for (_, _, claim, holder) in candidates {
            if self.route_owners.owner(&claim).is_none_or(|owner| owner == holder.namespace) {
                self.route_owners.insert(claim, holder);
            }
        }
        self.review_route_owners(at);
    }

    /// Checks every claim again, after the namespaces' lists or the whole state have changed.
    pub(crate) fn review_route_owners(&mut self, at: ApplyContext) {
        if !self.tracks_route_owners() {
            return;
        }

        // Take away the hosts that the namespaces' lists no longer allow.
        for (claim, holder) in self.route_owners.by_claim.clone() {
            if self.check_host_lists(&claim, &holder.namespace).is_err() {
                self.route_owners.remove(&claim, &holder);
            }
        }

        // Jobs take what is free, and those of `default` come first.
        let mut jobs: Vec<JobId> = self.jobs.iter().map(|job| job.id.clone()).collect();
        jobs.sort_by_key(|id| id.namespace() != namespace::DEFAULT);
        for id in &jobs {
            self.claim_for_job(at, id);
        }

        // Derive the instances with routes again, so that their tags are marked by the new owners.
        let with_routes = self.services.instances().filter(|instance| claims_of(instance).next().is_some());
        let mut ids: BTreeSet<AllocId> = with_routes.map(|instance| instance.alloc_id).collect();
        ids.extend(self.route_owners.refused.iter());
        for id in ids {
            self.refresh_instances(at, id);
        }

        for id in self.held_routes().map(|route| route.job_id.clone()).collect::<BTreeSet<_>>() {
            self.review_held_routes(at, &id);
        }
        let holders = self.route_owners.by_holder.iter().map(|(holder, _)| holder.clone()).collect();
        self.release_unused_claims(at, holders);
        self.pass_on_ports(at, &self.route_owners.ports.keys().cloned().collect());
        // The routes of services without instances depend on the owners, too.
        if self.jobs.autoscaled().next().is_some() {
            self.indexes.touch_routed(cluster_state::Table::Services, at);
        }
    }

    /// Whether the tag is no route, or one whose host or port the job holds.
    pub(crate) fn holds_claim_of(&self, id: &JobId, tag: &str) -> bool {
        Claim::of(tag, "").is_none_or(|claim| self.route_owners.by_claim.contains(&(claim, job_holder(id))))
    }

    /// The jobs that have got or lost a host or port since `older`.
    pub(crate) fn jobs_with_changed_claims(&self, older: &Catalog) -> Vec<JobId> {
        use imbl::ordset::DiffItem;
        let changes = older.route_owners.by_claim.diff(&self.route_owners.by_claim);
        let holders = changes.map(|(DiffItem::Add((_, holder)) | DiffItem::Remove((_, holder)))| holder);
        let mut jobs: Vec<JobId> =
            holders.filter(|holder| holder.is_job).map(|holder| JobId::new(&holder.namespace, &holder.name)).collect();
        for change in older.route_owners.ports.diff(&self.route_owners.ports) {
            use imbl::ordmap::DiffItem::{Add, Remove, Update};
            let (Add(claim, _) | Remove(claim, _) | Update { new: (claim, _), .. }) = change;
            jobs.extend(self.jobs_with_claim(claim));
        }
        jobs
    }

    pub(super) fn claim_for_job(&mut self, at: ApplyContext, id: &JobId) {
        let claims = self.job_with_lasting_claims(id).map(declared_claims).unwrap_or_default();
        for claim in claims {
            self.try_claim(claim, job_holder(id));
        }
        for (claim, service) in self.job_with_lasting_claims(id).map(declared_ports).unwrap_or_default() {
            if self.take_free_port(claim, &service) {
                self.review_refused(at);
            }
        }
    }

    fn try_claim(&mut self, claim: Claim, holder: RouteHolder) {
        if self.check_claim(&claim, &holder.namespace).is_ok() {
            self.route_owners.insert(claim, holder);
        }
    }

    /// The job, if it holds its claims also while it has no instances.
    pub(super) fn job_with_lasting_claims(&self, id: &JobId) -> Option<&Job> {
        self.jobs.get(id).map(AsRef::as_ref).filter(|job| !job.stopped && !job.kind.is_batch())
    }

    fn unused_claims(&self, holder: &RouteHolder) -> Vec<Claim> {
        let mut claims = self.route_owners.claims_of(holder);
        if claims.is_empty() {
            return claims;
        }

        // A registered service holds only what its instances without an allocation ask for.
        if !holder.is_job {
            let registered =
                self.services.instances_of(&holder.name).filter(|one| self.allocs.get(one.alloc_id).is_none());
            return without_used(claims, registered);
        }

        // A job keeps what it declares, also in the older version that a client would wake.
        let id = JobId::new(&holder.namespace, &holder.name);
        if let Some(job) = self.job_with_lasting_claims(&id) {
            let mut declared = declared_claims(job);
            if let Some(older) = self.job_to_wake(&id).filter(|older| older.version != job.version) {
                declared.extend(declared_claims(older));
            }
            declared.extend(self.route_owners.held_of_job(&id).filter_map(|route| Claim::of(&route.tag, "")));
            claims.retain(|claim| !declared.contains(claim));
            // What tags with references resolve to is known only while instances show it.
            if !claims.is_empty() && has_dynamic_claims(job) && !self.shows_all_claims(job) {
                return Vec::new();
            }
        }
        without_used(claims, self.allocs.of_job(&id).flat_map(|alloc| self.services.instances_of_alloc(alloc.id)))
    }

    /// Whether each group has an allocation of the job's newest version with an instance of each of its services.
    fn shows_all_claims(&self, job: &Job) -> bool {
        job.groups.iter().all(|group| {
            let services = group.all_services().count();
            let mut allocs = self.allocs.of_job(&job.id).filter(|alloc| alloc.group == group.name);
            services == 0
                || allocs.any(|alloc| {
                    alloc.job.version == job.version && self.services.instances_of_alloc(alloc.id).len() == services
                })
        })
    }

    fn holder_of(&self, instance: &Instance) -> RouteHolder {
        match self.allocs.get(instance.alloc_id) {
            Some(alloc) => job_holder(alloc.job_id()),
            None => service_holder(instance),
        }
    }
}

pub(super) fn job_holder(id: &JobId) -> RouteHolder {
    RouteHolder { namespace: id.namespace().to_owned(), name: id.name().to_owned(), is_job: true }
}

fn service_holder(instance: &Instance) -> RouteHolder {
    let namespace = namespace::split(&instance.service).0.to_owned();
    RouteHolder { namespace, name: instance.service.clone(), is_job: false }
}

/// Leaves out refused tags.
fn claims_of(instance: &Instance) -> impl Iterator<Item = Claim> {
    instance.tags.iter().filter_map(|tag| Claim::of(tag, &instance.datacenter))
}

fn without_used<'a>(claims: Vec<Claim>, instances: impl Iterator<Item = &'a Instance>) -> Vec<Claim> {
    let mut unused: BTreeSet<Claim> = claims.into_iter().collect();
    for instance in instances {
        if unused.is_empty() {
            break;
        }
        for claim in claims_of(instance) {
            unused.remove(&claim);
        }
    }
    unused.into_iter().collect()
}
