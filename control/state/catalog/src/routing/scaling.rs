//! Tells nodes which services are scaled by their traffic, and which routes stay while they have no instance.

use crate::Catalog;
use crate::features;
use crate::watch::changes::diff_rows;
use model::interpolation::has_references;
use model::{
    Autoscaling, Balancing, DeploymentStatus, Instance, Job, JobId, Service, ServiceScaling, Standby, TaskGroup,
    namespace,
};
use route_tags::claim::REFUSED_PREFIX;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What each autoscaled job declares, by service.
#[derive(Default)]
pub(super) struct ScaledServices {
    by_service: BTreeMap<String, BTreeMap<JobId, ServiceScaling>>,
}

impl ScaledServices {
    /// Follows the catalog, and returns the services whose declarations have changed.
    pub fn update(&mut self, seen: &Catalog, catalog: &Catalog) -> BTreeSet<String> {
        let mut changed = BTreeSet::new();
        if self.by_service.is_empty() && catalog.jobs.autoscaled().next().is_none() {
            return changed;
        }

        // What a job declares depends on its record, on its claims, and on whether its deployment has failed.
        let mut jobs: BTreeSet<JobId> = catalog.jobs_with_changed_claims(seen).into_iter().collect();
        diff_rows(seen.jobs.table(), catalog.jobs.table(), |row| {
            jobs.extend(row.after.or(row.before).map(|record| record.newest().id.clone()));
        });
        diff_rows(seen.deployments.table(), catalog.deployments.table(), |row| {
            jobs.extend(row.after.or(row.before).map(|deployment| deployment.job_id.clone()));
        });

        for id in jobs {
            let before = seen.scaled_services(&id);
            let after = catalog.scaled_services(&id);
            for name in before.keys().chain(after.keys()).filter(|name| before.get(*name) != after.get(*name)) {
                let declared = self.by_service.entry(name.clone()).or_default();
                match after.get(name) {
                    Some(scaling) => declared.insert(id.clone(), scaling.clone()),
                    None => declared.remove(&id),
                };
                if declared.is_empty() {
                    self.by_service.remove(name);
                }
                changed.insert(name.clone());
            }
        }
        changed
    }

    /// If several jobs declare the service, the first one that scales to zero provides the routes.
    pub fn of(&self, service: &str) -> ServiceScaling {
        let mut declared = self.by_service.get(service).into_iter().flat_map(BTreeMap::values);
        let to_zero = declared.clone().find(|scaling| matches!(scaling, ServiceScaling::ToZero(_)));
        to_zero.or_else(|| declared.next()).cloned().unwrap_or_default()
    }
}

impl Catalog {
    /// What lookups get while a service that scales to zero has no instance that takes clients; see [`Standby::placeholder`].
    pub fn placeholders(&self, service: &str, datacenter: &str) -> Vec<Instance> {
        // The usual case needs no look at the jobs.
        if self.services.instances_of(service).any(Instance::is_active) {
            return Vec::new();
        }
        let (in_namespace, name) = namespace::split(service);
        let jobs =
            self.jobs.autoscaled().filter(|id| id.namespace() == in_namespace).filter_map(|id| self.job_to_wake(id));
        jobs.flat_map(|job| self.placeholders_of(job, datacenter, |declared| declared == name)).collect()
    }

    /// The placeholders of all services.
    pub fn all_placeholders(&self, datacenter: &str) -> Vec<Instance> {
        let jobs = self.jobs.autoscaled().filter_map(|id| self.job_to_wake(id));
        jobs.flat_map(|job| self.placeholders_of(job, datacenter, |_| true)).collect()
    }

    /// The version that a client would wake: the newest, or the last stable one if the newest has failed its deployment.
    pub(crate) fn job_to_wake(&self, id: &JobId) -> Option<&Arc<Job>> {
        let newest = self.jobs.get(id)?;
        let deployment = self.deployments.latest(id).filter(|latest| latest.job_version == newest.version);
        let has_failed = deployment.is_some_and(|latest| latest.status == DeploymentStatus::Failed);
        if !has_failed || self.feature_level() < features::UPDATES_AT_ZERO {
            return Some(newest);
        }

        let mut versions = self.jobs.versions(id).iter().take_while(|job| !job.stopped);
        let stable = versions.find(|job| job.stable).filter(|job| job.groups.iter().any(TaskGroup::scales_to_zero));
        stable.or(Some(newest))
    }

    fn placeholders_of(&self, job: &Job, datacenter: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<Instance> {
        let mut found = Vec::new();
        for group in job.groups.iter().filter(|group| group.scales_to_zero()) {
            for declared in group.services_with_port().filter(|declared| is_wanted(&declared.name)) {
                let service = namespace::key(job.id.namespace(), &declared.name);
                if !self.services.instances_of(&service).any(Instance::is_active)
                    && let Some(auto) = group.autoscaling()
                    && let Some(vip) = self.services.vip(&service)
                    && let Some(port) = group.vip_port(declared, &declared.meta)
                {
                    let placeholder =
                        self.standby(&job.id, declared, auto).placeholder(&service, vip, port, datacenter);
                    found.push(Instance { job_id: job.id.clone(), meta: declared.meta.clone(), ..placeholder });
                }
            }
        }
        found
    }

    /// The job's services whose traffic the autoscaler needs, by their cluster-wide names.
    pub(crate) fn scaled_services(&self, id: &JobId) -> BTreeMap<String, ServiceScaling> {
        let mut services = BTreeMap::new();
        let Some(job) = self.job_to_wake(id).filter(|job| !job.stopped) else { return services };
        for group in job.groups.iter().filter(|group| group.scales_by_calls()) {
            let to_zero = group.autoscaling().filter(|_| group.scales_to_zero());
            for service in group.services_with_port() {
                let name = namespace::key(id.namespace(), &service.name).into_owned();
                let scaling = services.entry(name).or_insert(ServiceScaling::ByLoad);
                let Some(auto) = to_zero else { continue };
                let standby = self.standby(id, service, auto);
                match scaling {
                    // The job declares the service again, with another port.
                    ServiceScaling::ToZero(known) => Arc::make_mut(known).tags.extend(standby.tags),
                    _ => *scaling = ServiceScaling::ToZero(Arc::new(standby)),
                }
            }
        }
        services
    }

    fn standby(&self, id: &JobId, service: &Service, auto: &Autoscaling) -> Standby {
        let key = namespace::key(id.namespace(), &service.name);
        let marked = |tag: &String| {
            if self.holds_claim_of(id, tag) && !self.lacks_port_of(tag, &key) {
                tag.clone()
            } else {
                format!("{REFUSED_PREFIX}{tag}")
            }
        };
        Standby {
            tags: service.tags.iter().filter(|tag| !has_references(tag)).map(marked).collect(),
            allow: Balancing::parse(&service.meta).unwrap_or_default().allow,
            wake_timeout: auto.wake_timeout,
        }
    }
}
