//! Warnings about the ways in which a service that scales to zero cannot be found or woken.

use model::{AddressMode, Job, NetworkMode, Service, TaskGroup};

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
            service.native.is_some() || service.connect.is_some(),
            "so callers that look up its mesh instances themselves (native clients, `.connect.consul`, the template function \
             `connect`) find none and cannot wake it; upstreams and transparent proxies are not affected",
        ),
        (
            has_other_fixed_port(group, service),
            "so at zero its instance name leads to the virtual address, which has another port than its instances; call \
             the virtual address at any count, or take the port from SRV records",
        ),
        (
            service.tags.iter().any(|tag| model::interpolation::has_references(tag)),
            "so lookups by a tag that has a reference do not find it at zero; remove the reference",
        ),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text)
}

/// Whether callers can rely on a port of the instances that is not the one of the virtual address.
fn has_other_fixed_port(group: &TaskGroup, service: &Service) -> bool {
    let Some(port) = group.ports().iter().find(|port| Some(&port.label) == service.port_label.as_ref()) else {
        return false;
    };
    let is_at_own_address = group.network_mode() == NetworkMode::Bridge && service.address_mode != AddressMode::Host;
    let fixed = if is_at_own_address { port.to.or(port.static_port) } else { port.static_port };
    fixed.is_some() && fixed != group.vip_port(service, &service.meta)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Network, PortRequest};

    #[test]
    fn a_port_that_changes_at_zero_is_named() {
        let warnings = |static_port, to, address_mode, vip_port: Option<&str>| {
            let ports = vec![PortRequest { label: "http".to_owned(), static_port, to, host_network: None }];
            let network = Network { mode: NetworkMode::Bridge, ports, hostname: None, dns: None, cni: None };
            let group = TaskGroup { network: Some(network), ..TaskGroup::named("web") };
            let meta = vip_port.map(|port| ("vip_port".to_owned(), port.to_owned())).into_iter().collect();
            let service = Service { address_mode, meta, ..Service::named("web", Some("http")) };
            obstacles(&group, &service).collect::<String>()
        };
        let auto = AddressMode::default();
        assert_eq!(warnings(Some(8125), Some(8080), auto, None), "");
        assert_eq!(warnings(None, None, auto, Some("80")), "");
        assert!(warnings(None, None, auto, None).contains("its port is dynamic"));
        assert!(warnings(None, Some(8080), auto, Some("80")).contains("another port"));
        assert!(warnings(Some(8125), Some(8080), AddressMode::Host, None).contains("another port"));
    }
}
