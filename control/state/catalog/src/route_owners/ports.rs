//! Which service has each kernel port. Unlike a host, a port cannot be shared within a namespace.
//!
//! The owner has *let go* once no job declares the port for it, and all its instances with the tag are stopping. The port
//! then passes to the first other service that can serve.

use super::is_dynamic;
use crate::features;
use crate::{ApplyContext, Catalog};
use model::routing::scaling::ServiceScaling;
use model::{AllocId, Allocation, Instance, Job, JobId, TaskGroup, namespace};
use route_tags::claim::{Claim, refused_tag};
use std::collections::BTreeSet;

impl Catalog {
    /// The owner and its port, if `service` would take traffic from another service with this claim.
    pub(super) fn rival_for_port(&self, claim: &Claim, service: &str) -> Option<(&Claim, &String)> {
        if self.has_port(claim, service) {
            return None;
        }
        self.overlapping_ports(claim).find(|(_, owner)| *owner != service)
    }

    /// Whether the tag is for a kernel port that the service does not have.
    pub(crate) fn lacks_port_of(&self, tag: &str, service: &str) -> bool {
        Claim::of_kernel_port(tag).is_some_and(|claim| !self.has_port(&claim, service))
    }

    /// Returns whether the service has become the owner.
    pub(super) fn take_free_port(&mut self, claim: Claim, service: &str) -> bool {
        let is_allowed = self.route_owners.owner(&claim) == Some(namespace::split(service).0);
        let is_free = is_allowed
            && !self.has_port(&claim, service)
            && self.rival_for_port(&claim, service).is_none()
            && self.jobs_mapping_port(&claim).next().is_none()
            && self.alloc_with_dynamic_port(&claim).is_none();
        if is_free {
            self.route_owners.ports.insert(claim, service.to_owned());
        }
        is_free
    }

    /// The jobs whose static port this kernel port would hide, unless they ask for the kernel port themselves.
    pub(super) fn jobs_mapping_port<'a>(&'a self, claim: &'a Claim) -> impl Iterator<Item = &'a Job> {
        let jobs = self.jobs.with_mapped_ports.iter().filter_map(|id| self.job_with_lasting_claims(id));
        // Both protocols are forwarded.
        let hidden = claim.port().filter(|_| claim.address().is_none() || self.is_at_node_address(claim));
        jobs.filter(move |job| {
            job.mapped_static_ports().any(|port| Some(port) == hidden) && !self.jobs_with_claim(claim).contains(&job.id)
        })
    }

    /// An allocation whose dynamic port this kernel port would hide, unless its job asks for the kernel port itself.
    pub(super) fn alloc_with_dynamic_port(&self, claim: &Claim) -> Option<&Allocation> {
        let port = claim.port().filter(|_| self.feature_level >= features::CLOSED_BY_DEFAULT)?;
        let nodes = self.nodes.iter().filter(|node| claim.address().is_none_or(|only| only == node.address));
        let users = nodes.filter_map(|node| self.allocs.on_node(node.id)).filter(|on| on.usage.ports.contains(&port));
        let allocs = users.flat_map(|on| &on.ids).filter_map(|id| self.allocs.get(*id));
        allocs.map(AsRef::as_ref).find(|alloc| {
            let mut requests = alloc.task_group().into_iter().flat_map(TaskGroup::ports);
            alloc.is_live()
                && alloc.ports.iter().any(|own| own.as_host_port() == (None, port))
                && requests.all(|request| request.static_port != Some(port))
                && !self.jobs_with_claim(claim).contains(alloc.job_id())
        })
    }

    fn is_at_node_address(&self, claim: &Claim) -> bool {
        self.feature_level >= features::CLOSED_BY_DEFAULT
            && claim.address().is_some_and(|only| self.nodes.iter().any(|node| node.address == only))
    }

    /// Passes on the ports around these claims whose owners have let go.
    pub(crate) fn pass_on_ports(&mut self, at: ApplyContext, claims: &BTreeSet<Claim>) {
        let owned = claims.iter().flat_map(|claim| self.overlapping_ports(claim)).map(|(claim, _)| claim.clone());
        for claim in owned.collect::<BTreeSet<_>>() {
            let Some(owner) = self.route_owners.ports.get(&claim).cloned() else { continue };
            if self.wants_port(&claim, &owner) {
                continue;
            }

            // The record stays while the owner's last instances drain, and keeps out those that cannot serve yet.
            let refused = self.route_owners.refused.iter().flat_map(|id| self.services.instances_of_alloc(*id));
            let waits = |one: &&Instance| !one.draining && ports_of(one).any(|port| self.ports_overlap(&port, &claim));
            let waiting: Vec<&Instance> = refused.filter(waits).collect();
            let heirs: Vec<AllocId> = waiting.iter().filter(|one| one.is_active()).map(|one| one.alloc_id).collect();
            let mut affected: Vec<AllocId> = self.instances_at_port(&claim, &owner).map(|one| one.alloc_id).collect();
            if heirs.is_empty() && !(waiting.is_empty() && affected.is_empty()) {
                continue;
            }

            affected.extend(self.route_owners.refused.iter());
            self.route_owners.ports.remove(&claim);
            for id in heirs.into_iter().chain(affected) {
                self.refresh_instances(at, id);
            }
            // A job that is scaled to zero has no instance that would ask again.
            for id in self.jobs_with_claim(&claim) {
                if !self.scaled_services(&id).is_empty() {
                    self.claim_for_job(at, &id);
                    self.indexes.touch_routed(cluster_state::Table::Services, at);
                }
            }
        }
    }

    /// Records the owners that the nodes have chosen so far, if the feature level has just risen: `default` first, then by name.
    pub(crate) fn adopt_port_owners(&mut self, level_before: u32) {
        if !(level_before + 1..=self.feature_level).contains(&features::PORT_OWNERS) {
            return;
        }
        let mut tags: BTreeSet<(String, String)> = BTreeSet::new();
        for instance in self.services.instances() {
            tags.extend(instance.tags.iter().map(|tag| (instance.service.clone(), tag.clone())));
        }
        for job in self.jobs.iter() {
            for (service, scaling) in self.scaled_services(&job.id) {
                let ServiceScaling::ToZero(standby) = scaling else { continue };
                let written = standby.tags.iter().map(|tag| refused_tag(tag).unwrap_or(tag));
                tags.extend(
                    written
                        .filter(|tag| self.holds_claim_of(&job.id, tag))
                        .map(|tag| (service.clone(), tag.to_owned())),
                );
            }
        }

        let mut tags = Vec::from_iter(tags);
        tags.sort_by_key(|(service, _)| namespace::split(service).0 != namespace::DEFAULT);
        for (service, tag) in tags {
            // A port on all addresses has had those that earlier services have left.
            let Some(claim) = Claim::of_kernel_port(&tag) else { continue };
            if claim.address().is_none() || self.rival_for_port(&claim, &service).is_none() {
                self.route_owners.ports.entry(claim).or_insert(service);
            }
        }
    }

    pub(super) fn wants_port(&self, claim: &Claim, owner: &str) -> bool {
        self.jobs_declaring_port(claim, owner).next().is_some()
            || self.instances_at_port(claim, owner).any(|one| !one.draining)
            || self.jobs_holding_port(claim, owner).next().is_some()
    }

    fn jobs_holding_port<'a>(&'a self, claim: &'a Claim, owner: &'a str) -> impl Iterator<Item = &'a JobId> {
        let held = self.route_owners.held_of_service(owner);
        held.filter(move |route| Claim::of_kernel_port(&route.tag).as_ref() == Some(claim)).map(|route| &route.job_id)
    }

    /// Whether the owner would keep the port if `job` replaced its present version.
    pub(super) fn keeps_port_against(&self, job: &Job, claim: &Claim, owner: &str) -> bool {
        declared_ports(job).contains(&(claim.clone(), owner.to_owned()))
            || self.jobs_declaring_port(claim, owner).any(|id| id != job.id)
            || self.jobs_holding_port(claim, owner).any(|id| *id != job.id)
            || self.instances_at_port(claim, owner).any(|one| !one.draining && one.job_id != job.id)
    }

    pub(super) fn jobs_with_claim(&self, claim: &Claim) -> Vec<JobId> {
        let following = self.route_owners.by_claim.range((claim.clone(), Default::default())..);
        let holders = following.take_while(|(other, _)| other == claim).map(|(_, holder)| holder);
        holders.filter(|holder| holder.is_job).map(|holder| JobId::new(&holder.namespace, &holder.name)).collect()
    }

    fn jobs_declaring_port(&self, claim: &Claim, owner: &str) -> impl Iterator<Item = JobId> {
        let port = (claim.clone(), owner.to_owned());
        self.jobs_with_claim(claim).into_iter().filter(move |id| {
            let Some(newest) = self.job_with_lasting_claims(id) else { return false };
            declared_ports(newest).contains(&port)
                || self.job_to_wake(id).is_some_and(|job| declared_ports(job).contains(&port))
        })
    }

    fn instances_at_port<'a>(&'a self, claim: &'a Claim, service: &'a str) -> impl Iterator<Item = &'a Instance> {
        self.services.instances_of(service).filter(move |one| ports_of(one).any(|port| port == *claim))
    }

    pub(super) fn has_port(&self, claim: &Claim, service: &str) -> bool {
        self.feature_level < features::PORT_OWNERS
            || self.route_owners.ports.get(claim).is_some_and(|owner| owner == service)
    }

    fn overlapping_ports<'a, 'c>(
        &'a self,
        claim: &'c Claim,
    ) -> impl Iterator<Item = (&'a Claim, &'a String)> + use<'a, 'c> {
        let prefix = claim.overlap_prefix();
        let following = self.route_owners.ports.range(Claim(prefix.to_owned())..);
        following
            .take_while(move |(held, _)| held.0.starts_with(prefix))
            .filter(move |(held, _)| self.ports_overlap(claim, held))
    }

    /// A port on all of a node's addresses is not on those of pools.
    fn ports_overlap(&self, one: &Claim, other: &Claim) -> bool {
        let in_pool = one.address().or(other.address()).is_some_and(|only| self.addresses().pool_of(only).is_some());
        one == other || one.overlaps(other) && !in_pool
    }
}

/// The kernel ports that an instance asks for, also in vain.
pub(crate) fn ports_of(instance: &Instance) -> impl Iterator<Item = Claim> {
    instance.tags.iter().filter_map(|tag| Claim::of_kernel_port(refused_tag(tag).unwrap_or(tag)))
}

/// The kernel ports that can be read from the job itself, each with its service.
pub(super) fn declared_ports(job: &Job) -> BTreeSet<(Claim, String)> {
    let mut ports = BTreeSet::new();
    for service in job.groups.iter().flat_map(TaskGroup::all_services).filter(|service| !service.name.contains('$')) {
        let tags = service.tags.iter().chain(service.canary_tags.iter().flatten()).filter(|tag| !is_dynamic(tag));
        for claim in tags.filter_map(|tag| Claim::of_kernel_port(tag)) {
            ports.insert((claim, namespace::key(job.id.namespace(), &service.name).into_owned()));
        }
    }
    ports
}
