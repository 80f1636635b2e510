//! Warnings about the ways in which a service that scales to zero cannot be found or woken.

use model::{Job, Service, TaskGroup};

/// One line for each such service and way.
pub fn waking_warnings(job: &Job) -> Vec<String> {
    let mut warnings = Vec::new();
    for group in job.groups.iter().filter(|group| group.scales_to_zero()) {
        for service in group.services_with_port() {
            let name = &service.name;
            warnings.extend(
                obstacles(group, service).map(|obstacle| format!("service `{name}` scales to zero, {obstacle}")),
            );
        }
    }
    warnings
}

fn obstacles(group: &TaskGroup, service: &Service) -> impl Iterator<Item = &'static str> {
    let all = [
        (
            group.vip_port(service, &service.meta).is_none(),
            "but its port is dynamic, so DNS, catalogs and templates have no address for it at zero; set `vip_port` in its \
             meta, or `to` in its port",
        ),
        (
            service.native.is_some(),
            "so native clients of the mesh, which look its instances up themselves, find none and cannot wake it; call it \
             through an upstream, or set min = 1",
        ),
        (
            service.tags.iter().any(|tag| model::interpolation::has_references(tag)),
            "so lookups by a tag that has a reference do not find it at zero; remove the reference",
        ),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text)
}
