//! Other regions' part of the routing data: the regions, their imports, and local services' policies.

use crate::Catalog;
use crate::watch::changes::diff_rows;
use model::federation::{DeclaredPolicy, RoutedFederation, RoutedRegion};
use model::interpolation::has_references;
use model::service::balancing::allowed_clients;
use model::service::region_policy::RegionPolicy;
use model::{Job, JobId, RoutingDelta, TaskGroup, VipPort, namespace};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// For each service, the running jobs that declare it, with the ports that each declares.
pub(super) type DeclaringJobs = BTreeMap<String, BTreeMap<JobId, BTreeSet<VipPort>>>;

#[derive(Default)]
pub(super) struct RegionRouting {
    /// For each service, the running jobs that give it a policy.
    declared: BTreeMap<String, BTreeMap<JobId, DeclaredPolicy>>,
}

impl RegionRouting {
    /// Updates `routed`, which was derived from `seen`, to match `catalog`. `delta` has the changes of nodes and
    /// services between the two.
    pub(super) fn update(
        &mut self,
        routed: &mut RoutedFederation,
        seen: &Catalog,
        catalog: &Catalog,
        delta: &RoutingDelta,
        jobs: &DeclaringJobs,
    ) {
        routed.imports = catalog.regions.imports().imports.clone();
        let have_nodes_changed = !delta.nodes.is_empty() || !delta.removed_nodes.is_empty();
        if have_nodes_changed
            || seen.regions.imports().regions != catalog.regions.imports().regions
            || seen.regions.link_table() != catalog.regions.link_table()
        {
            update_regions(routed, catalog);
        }

        // Find the services whose policy may have changed. It may come from a job, a config entry or an instance.
        let mut affected = self.redeclared(seen, catalog);
        if seen.mesh.config_index() != catalog.mesh.config_index()
            || seen.regions.imports().regions != catalog.regions.imports().regions
        {
            affected.extend(seen.redirected_services().chain(catalog.redirected_services()).cloned());
        }
        let with_policy = delta.services.iter().filter(|service| {
            routed.policies.contains_key(&service.name)
                || self.declared.contains_key(&service.name)
                || catalog.is_redirected(&service.name)
                || service.instances.iter().any(|instance| RegionPolicy::is_in(&instance.meta))
        });
        affected.extend(with_policy.map(|service| service.name.clone()).chain(delta.removed_services.iter().cloned()));

        for service in affected {
            match self.policy(catalog, &service).or_else(|| of_redirected(catalog, &service, jobs)) {
                Some(policy) if routed.policies.get(&service).is_some_and(|known| **known == policy) => {}
                Some(policy) => {
                    routed.policies.insert(service, Arc::new(policy));
                }
                None => {
                    routed.policies.remove(&service);
                }
            }
        }
    }

    /// The service's policy: that of the first job that declares one, or else that of the first instance with one. A job's
    /// newest version does not decide while only other versions of it serve.
    fn policy(&self, catalog: &Catalog, service: &str) -> Option<DeclaredPolicy> {
        let proven = || catalog.services.instances_of(service).filter(|instance| !instance.balancing.is_starting);
        let policy_of = |instance: &model::Instance| declared(service, &instance.meta, &instance.tags);
        if let Some((id, of_job)) = self.declared.get(service).and_then(|jobs| jobs.iter().next()) {
            let mut own = proven().filter(|instance| instance.job_id == *id).peekable();
            if own.peek().is_none() || own.filter_map(policy_of).any(|served| served.policy == of_job.policy) {
                return Some(of_job.clone());
            }
        }
        proven().find_map(policy_of)
    }

    /// Services whose policy a job has added, changed or removed.
    fn redeclared(&mut self, seen: &Catalog, catalog: &Catalog) -> BTreeSet<String> {
        let mut affected = BTreeSet::new();
        diff_rows(seen.jobs.table(), catalog.jobs.table(), |row| {
            if let Some(job) = row.before.as_ref().map(|record| record.newest()) {
                for policy in policies_of(job) {
                    if let Some(jobs) = self.declared.get_mut(&policy.service) {
                        jobs.remove(&job.id);
                    }
                    affected.insert(policy.service);
                }
            }
            if let Some(job) = row.after.as_ref().map(|record| record.newest()) {
                for policy in policies_of(job) {
                    affected.insert(policy.service.clone());
                    self.declared.entry(policy.service.clone()).or_default().entry(job.id.clone()).or_insert(policy);
                }
            }
        });
        if !affected.is_empty() {
            self.declared.retain(|_, jobs| !jobs.is_empty());
        }
        affected
    }
}

impl Catalog {
    /// Whether storing the job changes the policies that it declares.
    pub(crate) fn changes_region_policies(&self, job: &Job) -> bool {
        self.jobs.get(&job.id).map(|existing| policies_of(existing)).unwrap_or_default() != policies_of(job)
    }
}

fn update_regions(routed: &mut RoutedFederation, catalog: &Catalog) {
    let records = &catalog.regions.imports().regions;
    let local = if records.is_empty() { BTreeSet::new() } else { catalog.nodes.datacenters() };
    routed.local_region = records.values().next().map(|record| record.local_region.clone()).unwrap_or_default();
    let regions = records.values().filter_map(|record| {
        let region = RoutedRegion {
            name: record.region.clone(),
            authorities_der: catalog.regions.link(record.link)?.authorities_der.clone(),
            gateways: record.profile.gateways.clone(),
            datacenters: catalog.regions.datacenters_of(record, &local),
            is_reachable: record.is_reachable,
        };
        Some((region.name.clone(), Arc::new(region)))
    });
    routed.regions = regions.collect();
}

/// The region policies of those services of the job whose names are known without an allocation. A stopped job has
/// none.
fn policies_of(job: &Job) -> Vec<DeclaredPolicy> {
    let services = job.groups.iter().flat_map(TaskGroup::all_services);
    let services = services.filter(|one| !job.stopped && RegionPolicy::is_in(&one.meta) && !has_references(&one.name));
    services.filter_map(|one| declared(&namespace::key(job.id.namespace(), &one.name), &one.meta, &one.tags)).collect()
}

fn declared(service: &str, meta: &BTreeMap<String, String>, tags: &[String]) -> Option<DeclaredPolicy> {
    let policy = RegionPolicy::parse(meta).ok().flatten()?;
    Some(with_routes(service, policy, meta, tags))
}

/// The empty policy of a service that only config entries redirect. Its routes come from the first job that
/// declares it.
fn of_redirected(catalog: &Catalog, service: &str, jobs: &DeclaringJobs) -> Option<DeclaredPolicy> {
    let declaring = jobs.get(service)?;
    if !catalog.is_redirected(service) {
        return None;
    }
    let first = declaring.keys().next()?;
    let job = catalog.jobs.get(first)?;
    let mut services = job.groups.iter().flat_map(TaskGroup::all_services);
    let found = services.find(|one| one.name == namespace::split(service).1)?;
    Some(with_routes(service, RegionPolicy::default(), &found.meta, &found.tags))
}

fn with_routes(
    service: &str,
    policy: RegionPolicy,
    meta: &BTreeMap<String, String>,
    tags: &[String],
) -> DeclaredPolicy {
    // An allow list that only an allocation can resolve must not leave the routes open.
    let is_unresolved = meta.get("mesh.allow").is_some_and(|list| has_references(list));
    let tags = tags.iter().filter(|tag| !is_unresolved && !has_references(tag)).cloned().collect();
    DeclaredPolicy { service: service.to_owned(), policy, tags, allow: allowed_clients(meta) }
}
