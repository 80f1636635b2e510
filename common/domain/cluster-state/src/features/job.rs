//! Which feature level a job needs, and how a submitted job is adapted to the level of its cluster.

use crate::features;
use model::interpolation::has_references;
use model::service::balancing::prefers_node;
use model::service::region_policy::RegionPolicy;
use model::{ConnectionPolicy, Job, Service, ServiceProvider, TaskGroup};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The feature level that a cluster must have so that every server stores all of the job, and derives the same from
/// it. The first condition that holds decides, so they go from the highest level to the lowest.
pub fn job_level(job: &Job) -> u32 {
    let repeats_dispatches = job.periodic.is_some() && (job.parameterized.is_some() || job.parent.is_some());
    if job.groups.iter().any(TaskGroup::needs_attached_containers) {
        features::ATTACHED_CONTAINERS
    } else if service_metas(job).any(prefers_node) {
        features::NODE_PREFERENCE
    } else if job.groups.iter().any(|group| group.update.is_some_and(|policy| policy.limit_explicit.is_some())) {
        features::DISRUPTION_GATE
    } else if job.groups.iter().flat_map(|group| &group.tasks).any(|task| task.pre_stop.is_some()) {
        features::PRE_STOP
    } else if job.groups.iter().any(|group| group.scaling.as_ref().is_some_and(|scaling| scaling.auto.is_some())) {
        features::AUTOSCALING
    } else if job.multiregion.is_some() {
        features::MULTIREGION_JOBS
    } else if service_metas(job).any(RegionPolicy::is_in) {
        features::REGION_SERVICES
    } else if job.groups.iter().any(|group| group.analysis().is_some()) {
        features::CANARY_ANALYSIS
    } else if job.groups.iter().any(TaskGroup::has_egress_policy) {
        features::EGRESS_POLICIES
    } else if job.groups.iter().any(TaskGroup::has_proxy_features) || services(job).any(|one| one.native.is_some()) {
        features::CONNECT_JOB_FORMS
    } else if job.interpolates_fully || repeats_dispatches || job.groups.iter().any(has_nomad_forms) {
        features::NOMAD_JOB_FORMS
    } else if service_metas(job).any(ConnectionPolicy::is_in) {
        features::CONNECTION_POLICIES
    } else if job.groups.iter().any(|group| group.disk_explicit.is_some()) {
        features::EXPLICIT_DISK_SIZES
    } else {
        features::BASELINE
    }
}

/// Sets the fields that record how a submitted job was written, as far as a cluster of this level can store them.
/// A job that does not need them stays equal to what older releases stored, so that submitting it again is no change.
pub fn adapt_job(job: &mut Job, level: u32, default_provider: ServiceProvider) {
    let is_supported = level >= features::NOMAD_JOB_FORMS;
    job.interpolates_fully = is_supported && needs_full_interpolation(job);
    for group in &mut job.groups {
        if let Some(policy) = group.update.as_mut().filter(|policy| policy.has_default_limit()) {
            policy.limit_explicit = (level >= features::DISRUPTION_GATE).then_some(policy.sets_limit());
        }
        for service in group.services.iter_mut().chain(group.tasks.iter_mut().flat_map(|task| &mut task.services)) {
            let provider = service.provider.unwrap_or(default_provider);
            service.provider = (is_supported && provider != ServiceProvider::default()).then_some(provider);
            // Older releases accept `native` and ignore it.
            if level < features::CONNECT_JOB_FORMS {
                service.native = None;
            }
        }
    }
}

fn needs_full_interpolation(job: &Job) -> bool {
    let mut tasks = job.groups.iter().flat_map(|group| &group.tasks);
    job.groups.iter().any(|group| meta_has_references(&group.meta))
        || tasks.any(|task| meta_has_references(&task.meta))
        || meta_has_references(&job.meta)
        || services(job).any(service_needs_full_interpolation)
}

fn meta_has_references(meta: &BTreeMap<String, String>) -> bool {
    meta.iter().any(|(key, value)| has_references(key) || has_references(value))
}

fn service_needs_full_interpolation(service: &Service) -> bool {
    service.meta.keys().chain(service.canary_meta.keys()).any(|key| has_references(key))
        || service.address.as_ref().is_some_and(|address| address.parse::<IpAddr>().is_err())
}

fn service_metas(job: &Job) -> impl Iterator<Item = &BTreeMap<String, String>> {
    services(job).flat_map(|service| [&service.meta, &service.canary_meta])
}

fn services(job: &Job) -> impl Iterator<Item = &Service> {
    job.groups.iter().flat_map(TaskGroup::all_services)
}

fn has_nomad_forms(group: &TaskGroup) -> bool {
    group.all_services().any(|service| service_has_nomad_forms(service, group))
        || group.tasks.iter().any(|task| !task.scaling.is_empty())
        || group.ports().iter().any(|port| port.host_network.as_deref().is_some_and(has_references))
}

fn service_has_nomad_forms(service: &Service, group: &TaskGroup) -> bool {
    service.provider.is_some()
        || has_references(&service.name)
        || service.address.as_deref().is_some_and(is_host_name)
        || service.port_label.as_ref().is_some_and(|label| group.unreserved_port(label).is_some())
}

fn is_host_name(address: &str) -> bool {
    !has_references(address) && address.parse::<IpAddr>().is_err()
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::UpdatePolicy;
    use std::collections::BTreeMap;

    fn job(service: Service) -> Job {
        Job { groups: vec![TaskGroup { services: vec![service], ..TaskGroup::named("g") }], ..Job::named("web") }
    }

    fn adapted(mut job: Job, level: u32, default: ServiceProvider) -> Job {
        adapt_job(&mut job, level, default);
        job
    }

    fn meta(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn only_a_provider_that_older_releases_did_not_report_is_stored() {
        use ServiceProvider::{Consul, Nomad};
        let stored = |provider, level, default| {
            adapted(job(Service { provider, ..Service::named("web", None) }), level, default).groups[0].services[0]
                .provider
        };
        let level = features::NOMAD_JOB_FORMS;
        assert_eq!(
            [None, Some(Nomad), Some(Consul)].map(|written| stored(written, level, Nomad)),
            [None, None, Some(Consul)]
        );
        assert_eq!([None, Some(Nomad)].map(|written| stored(written, level, Consul)), [Some(Consul), None]);
        assert_eq!(stored(Some(Consul), level - 1, Consul), None);
    }

    #[test]
    fn what_was_accepted_before_is_accepted_during_an_upgrade() {
        let meta = [("rack".to_owned(), "${meta.rack}".to_owned())].into();
        let job =
            Job { meta, ..job(Service { provider: Some(ServiceProvider::Consul), ..Service::named("web", None) }) };
        let level = |level| job_level(&adapted(job.clone(), level, ServiceProvider::Nomad));
        assert_eq!([10, 11].map(level), [features::BASELINE, features::NOMAD_JOB_FORMS]);
    }

    #[test]
    fn canary_analysis_needs_servers_that_perform_it() {
        let update = UpdatePolicy { analysis: Some(Default::default()), ..Default::default() };
        let job =
            Job { groups: vec![TaskGroup { update: Some(update), ..TaskGroup::named("g") }], ..Job::named("web") };
        assert_eq!(job_level(&adapted(job, 10, ServiceProvider::Nomad)), features::CANARY_ANALYSIS);
    }

    #[test]
    fn services_that_older_servers_would_derive_differently_need_the_level() {
        for service in [
            Service::named("db-${NOMAD_ALLOC_INDEX}", None),
            Service::named("db", Some("5432")),
            Service { address: Some("db.example.com".to_owned()), ..Service::named("db", None) },
        ] {
            assert_eq!(job_level(&adapted(job(service), 10, ServiceProvider::Nomad)), features::NOMAD_JOB_FORMS);
        }
    }

    #[test]
    fn a_policy_in_job_meta_requires_its_feature_level() {
        let mut group = TaskGroup::named("web");
        let canary_meta = meta(&[("mesh.app_protocol", "http")]);
        group.services.push(Service { canary_meta, ..Service::named("web", None) });
        let job = Job { groups: vec![group], ..Job::named("web") };
        assert_eq!(job_level(&job), features::CONNECTION_POLICIES);
    }
}
