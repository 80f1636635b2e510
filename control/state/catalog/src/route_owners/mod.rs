//! Which namespace has each host and port of the `urlprefix-` tags. The first one to ask keeps it.
//!
//! An instance's tag is a route only while its namespace holds the tag's claim. Otherwise the derived instance has the
//! tag with a prefix that no node takes for a route, so the rule holds for nodes of every release.

mod held;
mod lifecycle;
mod ports;

pub(crate) use ports::ports_of;

use crate::Catalog;
use crate::features;
use cluster_state::{CatalogImage, HeldRoute, RouteHolder};
use imbl::{OrdMap, OrdSet};
use model::{AllocId, ClientStatus, Instance, Job, JobId, Service, TaskGroup, namespace};
use route_tags::claim::{Claim, REFUSED_PREFIX, refused_tag};
use route_tags::tag::Tag;
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default)]
pub(crate) struct RouteOwners {
    /// All holders of one claim are in the same namespace.
    by_claim: OrdSet<(Claim, RouteHolder)>,
    /// The service that has each kernel port.
    ports: OrdMap<Claim, String>,
    /// See [`held`].
    held: OrdSet<HeldRoute>,
    // The fields below are derived.
    held_by_service: OrdMap<String, OrdSet<HeldRoute>>,
    by_holder: OrdSet<(RouteHolder, Claim)>,
    /// The allocations and registrations that have a refused tag.
    refused: OrdSet<AllocId>,
}

/// Why a job cannot have a host or port.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouteRefusal {
    #[error("{claim} is not allowed in namespace `{namespace}`")]
    NotAllowed { claim: Claim, namespace: String },
    #[error("{claim} is reserved for namespace `{namespace}`")]
    Reserved { claim: Claim, namespace: String },
    /// `held` is the wanted claim, or one that it overlaps.
    #[error("{held} belongs to namespace `{namespace}`")]
    Held { held: Claim, namespace: String },
    #[error("{held} belongs to service `{service}`")]
    PortTaken { held: Claim, service: String },
    #[error("{held} is a static port of job `{job}`")]
    StaticPort { held: Claim, job: String },
    #[error("{held} is a dynamic port of job `{job}`; choose one outside the nodes' range of dynamic ports")]
    DynamicPort { held: Claim, job: String },
}

impl RouteOwners {
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        let mut owners = Self::default();
        for (claim, holder) in std::mem::take(&mut image.route_claims) {
            owners.insert(Claim(claim), holder);
        }
        owners
            .ports
            .extend(std::mem::take(&mut image.port_owners).into_iter().map(|(claim, owner)| (Claim(claim), owner)));
        for route in std::mem::take(&mut image.held_routes) {
            owners.insert_held(route);
        }
        owners
    }

    pub(crate) fn port_records(&self) -> std::collections::BTreeMap<String, String> {
        self.ports.iter().map(|(claim, owner)| (claim.0.clone(), owner.clone())).collect()
    }

    pub(crate) fn records(&self) -> Vec<(String, RouteHolder)> {
        self.by_claim.iter().map(|(claim, holder)| (claim.0.clone(), holder.clone())).collect()
    }

    /// Records whether the instances of an allocation or registration have a refused tag.
    pub(crate) fn index_refusals(&mut self, id: AllocId, instances: &[Instance]) {
        if instances.iter().flat_map(|instance| &instance.tags).any(|tag| refused_tag(tag).is_some()) {
            self.refused.insert(id);
        } else if self.refused.contains(&id) {
            self.refused.remove(&id);
        }
    }

    fn owner(&self, claim: &Claim) -> Option<&str> {
        let (found, holder) = self.by_claim.range((claim.clone(), RouteHolder::default())..).next()?;
        (found == claim).then_some(&holder.namespace)
    }

    fn claims_of(&self, holder: &RouteHolder) -> Vec<Claim> {
        let following = self.by_holder.range((holder.clone(), Claim::default())..);
        following.take_while(|(other, _)| other == holder).map(|(_, claim)| claim.clone()).collect()
    }

    /// A claim of another namespace that `claim` would take traffic from.
    fn overlapped(&self, claim: &Claim, namespace: &str) -> Option<&(Claim, RouteHolder)> {
        let prefix = claim.overlap_prefix();
        let following = self.by_claim.range((Claim(prefix.to_owned()), RouteHolder::default())..);
        let mut candidates = following.take_while(|(held, _)| held.0.starts_with(prefix));
        candidates.find(|(held, holder)| holder.namespace != namespace && claim.overlaps(held))
    }

    fn insert(&mut self, claim: Claim, holder: RouteHolder) {
        let entry = (claim, holder);
        if self.by_claim.contains(&entry) {
            return;
        }
        let (claim, holder) = &entry;
        self.by_holder.insert((holder.clone(), claim.clone()));
        self.by_claim.insert(entry);
    }

    fn remove(&mut self, claim: &Claim, holder: &RouteHolder) {
        self.by_holder.remove(&(holder.clone(), claim.clone()));
        self.by_claim.remove(&(claim.clone(), holder.clone()));
    }

    fn held_of_job<'a>(&'a self, id: &'a JobId) -> impl Iterator<Item = &'a HeldRoute> {
        let first = HeldRoute { job_id: id.clone(), service: String::new(), tag: String::new(), allow: Vec::new() };
        self.held.range(first..).take_while(move |route| route.job_id == *id)
    }

    fn held_of_service<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a HeldRoute> {
        self.held_by_service.get(service).into_iter().flatten()
    }

    fn insert_held(&mut self, route: HeldRoute) {
        self.held_by_service.entry(route.service.clone()).or_default().insert(route.clone());
        self.held.insert(route);
    }

    fn remove_held(&mut self, route: &HeldRoute) {
        self.held.remove(route);
        if let Some(of_service) = self.held_by_service.get_mut(&route.service) {
            of_service.remove(route);
            if of_service.is_empty() {
                self.held_by_service.remove(&route.service);
            }
        }
    }
}

impl Catalog {
    /// Why some of the job's route tags have no effect, or would have none if it were registered. Tags with references
    /// count once an instance has resolved them.
    pub fn route_refusals(&self, job: &Job) -> Vec<RouteRefusal> {
        if !self.tracks_route_owners() {
            return Vec::new();
        }
        let mut claims = declared_claims(job);
        if has_dynamic_claims(job) {
            for instance in self.instances_of_job(job) {
                let refused = instance.tags.iter().filter_map(|tag| refused_tag(tag));
                claims.extend(refused.filter_map(|tag| Claim::of(tag, &instance.datacenter)));
            }
        }
        let of_namespace = claims.iter().filter_map(|claim| self.check_claim(claim, job.id.namespace()).err());
        of_namespace.chain(self.port_refusals(job)).collect()
    }

    fn port_refusals(&self, job: &Job) -> Vec<RouteRefusal> {
        let mut wanted = ports::declared_ports(job);
        let mut services = job.groups.iter().flat_map(TaskGroup::all_services);
        if has_dynamic_claims(job) || services.any(|service| service.name.contains('$')) {
            for instance in self.instances_of_job(job).filter(|instance| !instance.draining) {
                wanted.extend(ports_of(instance).map(|claim| (claim, instance.service.clone())));
            }
        }

        let mut refusals = Vec::new();
        for (claim, service) in wanted.iter().filter(|(claim, _)| self.check_claim(claim, job.id.namespace()).is_ok()) {
            let rival = self.rival_for_port(claim, service);
            if let Some((held, owner)) = rival.filter(|(held, owner)| self.keeps_port_against(job, held, owner)) {
                refusals.push(RouteRefusal::PortTaken {
                    held: held.clone(),
                    service: namespace::split(owner).1.to_owned(),
                });
            } else if !self.has_port(claim, service)
                && let Some(other) = self.jobs_mapping_port(claim).find(|other| other.id != job.id)
            {
                refusals.push(RouteRefusal::StaticPort { held: claim.clone(), job: other.id.name().to_owned() });
            } else if !self.has_port(claim, service)
                && let Some(other) = self.alloc_with_dynamic_port(claim).filter(|other| *other.job_id() != job.id)
            {
                refusals.push(RouteRefusal::DynamicPort { held: claim.clone(), job: other.job_id().name().to_owned() });
            }
        }

        // Another service's kernel port hides a static port, unless the job's own program has listened there first.
        let is_listening = |port: &u16| {
            let mut running = self.allocs.of_job(&job.id).filter(|alloc| alloc.client == ClientStatus::Running);
            running.any(|alloc| alloc.ports.iter().any(|held| held.host_port == *port))
        };
        let requests = job.groups.iter().flat_map(TaskGroup::ports).filter(|port| port.host_network.is_none());
        let unopened = requests.filter_map(|port| port.static_port).filter(|port| !is_listening(port));
        for held in BTreeSet::from_iter(job.mapped_static_ports().chain(unopened)).into_iter().map(Claim::of_tcp_port) {
            if let Some(owner) = self.route_owners.ports.get(&held)
                && wanted.iter().all(|(claim, _)| *claim != held)
                && self.keeps_port_against(job, &held, owner)
            {
                refusals.push(RouteRefusal::PortTaken { held, service: namespace::split(owner).1.to_owned() });
            }
        }
        refusals
    }

    /// The hosts that the job would newly take from another namespace's routes without a host, each with that namespace.
    pub fn hosts_taken_by(&self, job: &Job) -> Vec<(Claim, &str)> {
        let namespace = job.id.namespace();
        let Some(loser) = self.route_owners.owner(&Claim::default()).filter(|owner| *owner != namespace) else {
            return Vec::new();
        };
        let is_new = |claim: &Claim| {
            claim.host().is_some()
                && self.route_owners.owner(claim).is_none()
                && self.check_claim(claim, namespace).is_ok()
        };
        declared_claims(job).into_iter().filter(is_new).map(|claim| (claim, loser)).collect()
    }

    /// The first host in the job that its own namespace does not allow.
    pub(crate) fn forbidden_host(&self, job: &Job) -> Option<RouteRefusal> {
        let namespace = self.namespaces.table().get(job.id.namespace())?;
        if namespace.hosts == Default::default() {
            return None;
        }
        let claim = declared_claims(job)
            .into_iter()
            .find(|claim| claim.host().is_some_and(|host| !namespace.allows_host(host)))?;
        Some(RouteRefusal::NotAllowed { claim, namespace: namespace.name.clone() })
    }

    /// Marks the tags whose claims the instances' namespace or service does not hold.
    pub(crate) fn mark_refused_tags(&self, instances: &mut [Instance]) {
        if !self.tracks_route_owners() {
            return;
        }
        for instance in instances {
            let namespace = namespace::split(&instance.service).0;
            for tag in &mut instance.tags {
                let claim = Claim::of(tag, &instance.datacenter);
                if claim.is_some_and(|claim| self.route_owners.owner(&claim) != Some(namespace))
                    || self.lacks_port_of(tag, &instance.service)
                {
                    tag.insert_str(0, REFUSED_PREFIX);
                }
            }
        }
    }

    fn tracks_route_owners(&self) -> bool {
        self.feature_level >= features::ROUTE_OWNERS
    }

    /// Whether the namespace holds the claim, or may take it.
    fn check_claim(&self, claim: &Claim, namespace: &str) -> Result<(), RouteRefusal> {
        let owner = self.route_owners.owner(claim);
        if owner == Some(namespace) {
            return Ok(());
        }
        self.check_host_lists(claim, namespace)?;
        if let Some(owner) = owner {
            return Err(RouteRefusal::Held { held: claim.clone(), namespace: owner.to_owned() });
        }

        // A host that is reserved for the namespace may overlap the claims of others.
        match self.route_owners.overlapped(claim, namespace).filter(|_| !self.is_reserved_for(claim, namespace)) {
            Some((held, holder)) => Err(RouteRefusal::Held { held: held.clone(), namespace: holder.namespace.clone() }),
            None => Ok(()),
        }
    }

    fn check_host_lists(&self, claim: &Claim, namespace: &str) -> Result<(), RouteRefusal> {
        let Some(host) = claim.host() else { return Ok(()) };
        let all = self.namespaces.table();
        if all.get(namespace).is_some_and(|own| !own.allows_host(host)) {
            return Err(RouteRefusal::NotAllowed { claim: claim.clone(), namespace: namespace.to_owned() });
        }
        if self.is_reserved_for(claim, namespace) {
            return Ok(());
        }
        match all.values().find(|other| other.reserves_host(host)) {
            Some(other) => Err(RouteRefusal::Reserved { claim: claim.clone(), namespace: other.name.clone() }),
            None => Ok(()),
        }
    }

    fn is_reserved_for(&self, claim: &Claim, namespace: &str) -> bool {
        claim.host().zip(self.namespaces.table().get(namespace)).is_some_and(|(host, own)| own.reserves_host(host))
    }

    fn instances_of_job<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = &'a Instance> {
        self.allocs.of_job(&job.id).flat_map(|alloc| self.services.instances_of_alloc(alloc.id))
    }
}

fn route_tags_of(job: &Job) -> impl Iterator<Item = &String> {
    fn all_tags(service: &Service) -> impl Iterator<Item = &String> {
        service.tags.iter().chain(service.canary_tags.iter().flatten())
    }
    job.groups.iter().flat_map(TaskGroup::all_services).flat_map(all_tags)
}

/// Whether only an instance can tell what the tag claims.
fn is_dynamic(tag: &str) -> bool {
    match Tag::parse(tag) {
        Some(parsed) => parsed.target.split('/').next().is_some_and(|host| host.contains('$')),
        // A reference may resolve to a whole route tag.
        None => tag.trim_start().starts_with('$'),
    }
}

/// The claims that can be read from the job itself.
fn declared_claims(job: &Job) -> BTreeSet<Claim> {
    route_tags_of(job).filter(|tag| !is_dynamic(tag)).filter_map(|tag| Claim::of(tag, "")).collect()
}

fn has_dynamic_claims(job: &Job) -> bool {
    route_tags_of(job).any(|tag| is_dynamic(tag))
}
