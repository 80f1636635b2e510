//! Which feature level a job needs, and how a submitted job is stored.

use crate::features;
use model::interpolation::has_references;
use model::{Job, Service, ServiceProvider, TaskGroup};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The feature level that a cluster must have so that every server stores all of the job, and derives the same from it.
pub fn job_level(job: &Job) -> u32 {
    if job.groups.iter().any(TaskGroup::needs_attached_containers) {
        features::ATTACHED_CONTAINERS
    } else if job.groups.iter().any(|group| group.caches().next().is_some()) {
        features::DATA_IDENTITY
    } else {
        features::BASELINE
    }
}

/// Sets the fields that record how a submitted job was written. A job that does not need them stays equal to what older
/// releases stored, so that submitting it again is no change.
pub fn adapt_job(job: &mut Job, default_provider: ServiceProvider) {
    job.interpolates_fully = needs_full_interpolation(job);
    for group in &mut job.groups {
        if let Some(policy) = group.update.as_mut().filter(|policy| policy.has_default_limit()) {
            policy.limit_explicit = Some(policy.sets_limit());
        }
        for service in group.services.iter_mut().chain(group.tasks.iter_mut().flat_map(|task| &mut task.services)) {
            let provider = service.provider.unwrap_or(default_provider);
            service.provider = (provider != ServiceProvider::default()).then_some(provider);
        }
    }
}

fn needs_full_interpolation(job: &Job) -> bool {
    let mut tasks = job.groups.iter().flat_map(|group| &group.tasks);
    job.groups.iter().any(|group| meta_has_references(&group.meta))
        || tasks.any(|task| meta_has_references(&task.meta))
        || meta_has_references(&job.meta)
        || job.groups.iter().flat_map(TaskGroup::all_services).any(service_needs_full_interpolation)
}

fn meta_has_references(meta: &BTreeMap<String, String>) -> bool {
    meta.iter().any(|(key, value)| has_references(key) || has_references(value))
}

fn service_needs_full_interpolation(service: &Service) -> bool {
    service.meta.keys().chain(service.canary_meta.keys()).any(|key| has_references(key))
        || service.address.as_ref().is_some_and(|address| address.parse::<IpAddr>().is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_provider_that_older_releases_did_not_report_is_stored() {
        use ServiceProvider::{Consul, Nomad};
        let stored = |provider, default| {
            let services = vec![Service { provider, ..Service::named("web", None) }];
            let mut job = Job { groups: vec![TaskGroup { services, ..TaskGroup::named("g") }], ..Job::named("web") };
            adapt_job(&mut job, default);
            job.groups[0].services[0].provider
        };
        assert_eq!([None, Some(Nomad), Some(Consul)].map(|written| stored(written, Nomad)), [None, None, Some(Consul)]);
        assert_eq!([None, Some(Nomad)].map(|written| stored(written, Consul)), [Some(Consul), None]);
    }
}
