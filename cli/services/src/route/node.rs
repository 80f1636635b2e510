//! The routes of one node, as its agent reads them from the kernel's maps and from its ingress.

use super::{certificates, drops, regions};
use crate::service_name::ServiceName;
use anyhow::{Context, Result};
use cli_base::client::Endpoint;
use cli_base::output::{columns, host_port, human_bytes, lines, row, short_id};
use nomad_api::routes::cluster::ClusterRoutes;
use nomad_api::routes::{
    FrontendSource, HttpRoute, RouteBackend, RouteFrontend, RouteReport, RouteService, why_unserved,
};
use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use usertext::escape::single_line;

const SERVING_STATES: [&str; 2] = ["active", "slow-start"];

/// Keeps what belongs to the service that the user means by `text`.
pub fn retain_service(report: &mut RouteReport, text: &str, endpoint: &Endpoint) -> Result<()> {
    let namespace = endpoint.namespace();
    let readings = ServiceName::readings(text);
    let mut keys = readings.iter().map(|reading| reading.key(namespace.as_deref())).chain([text.to_owned()]);
    let names = || report.services.iter().map(|service| &service.name);
    let find =
        |key: String| names().find(|name| **name == key).or_else(|| names().find(|it| it.eq_ignore_ascii_case(&key)));
    let name = keys.find_map(find).cloned();
    let name = name.with_context(|| format!("service {text} not found; see `meshctl route list`"))?;
    report.services.retain(|service| service.name == name);
    report.calls.iter_mut().for_each(|calls| calls.retain(|calls| calls.service == name));
    certificates::retain_for_services(report);
    Ok(())
}

pub fn render(report: &RouteReport) -> String {
    let services = report.services.iter().map(|service| match describe_local_share(service, &report.node) {
        Some(share) => format!("{}\n{share}", render_service(service)),
        None => render_service(service),
    });
    around(report, services)
}

/// What the node knows beyond the cluster's routes: its own addresses and problems.
pub fn render_additions(report: &RouteReport, cluster: &ClusterRoutes) -> String {
    let known: HashSet<&String> = cluster.services.iter().flat_map(|service| &service.problems).collect();
    let mut additions = Vec::new();
    for service @ RouteService { name, frontends, problems, remote, .. } in &report.services {
        let to_networks = remote.as_ref().filter(|shares| !shares.networks.is_empty());
        additions.extend(to_networks.map(|shares| format!("{name}: {}", regions::describe(shares))));
        let own = frontends.iter().filter(|frontend| frontend.source == FrontendSource::Edge).map(render_frontend);
        let own = own.collect::<Vec<_>>().join("  ");
        additions.extend((!own.is_empty()).then(|| format!("{name}: {own}")));
        additions.extend(describe_local_share(service, &report.node).map(|share| format!("{name}: {share}")));
        let unknown = problems.iter().filter(|problem| !known.contains(problem));
        additions.extend(unknown.map(|problem| format!("problem: {name}: {problem}")));
    }
    around(report, (!additions.is_empty()).then(|| lines(&additions)))
}

/// The text about services, between what concerns the whole node.
fn around(report: &RouteReport, services: impl IntoIterator<Item = String>) -> String {
    let mut parts = vec![format!("Node {}, generation {}", report.node, report.generation)];
    if report.uplink_mode == "tc" {
        parts.push(format!("uplink mode: tc ({})", single_line(&report.uplink_mode_reason)));
    }
    parts.extend(report.notices.iter().map(|notice| format!("notice: {}", single_line(notice))));
    parts.extend(render_ingress_settings(&report.ingress));
    parts.extend(services);
    parts.extend(certificates::render(&report.certificates));
    parts.extend(drops::render(report));
    parts.join("\n\n")
}

pub fn render_list(report: &RouteReport) -> String {
    let heading = ["Service", "VIP", "Frontends", "Active", "Instances", "New Flows", "Resets", "Packets", "Problems"];
    let mut rows = vec![row(heading)];
    for service in &report.services {
        let active = service.backends.iter().filter(|backend| is_serving(backend)).count();
        let sum = |value: fn(&RouteBackend) -> u64| service.backends.iter().map(value).sum::<u64>();
        rows.push(vec![
            service.name.clone(),
            service.vip.map_or("<none>".to_owned(), |vip| vip.to_string()),
            (service.frontends.len() + service.http.len()).to_string(),
            active.to_string(),
            service.backends.len().to_string(),
            sum(|backend| backend.flows).to_string(),
            (service.resets + sum(|backend| backend.resets)).to_string(),
            sum(|backend| backend.packets).to_string(),
            service.problems.len().to_string(),
        ]);
    }
    columns(&rows)
}

/// Whether the backend gets new connections, if only through other nodes.
fn is_serving(backend: &RouteBackend) -> bool {
    backend.ring_share > 0.0 || (backend.weight > 0 && SERVING_STATES.contains(&backend.state.as_str()))
}

/// `None` unless the service has instances both on this node and elsewhere.
fn describe_local_share(service: &RouteService, node: &str) -> Option<String> {
    // Every instance has a backend for TCP.
    let serving = service.backends.iter().filter(|backend| backend.proto == "tcp" && is_serving(backend));
    let (local, remote): (Vec<_>, Vec<_>) = serving.partition(|backend| backend.node == node);
    let sum = |backends: &[&RouteBackend]| backends.iter().map(|backend| backend.ring_share).sum::<f64>();
    let percent = 100.0 * sum(&local) / (sum(&local) + sum(&remote));
    (percent > 0.0 && !remote.is_empty())
        .then(|| format!("{percent:.0}% of new connections stay on this node (virtual address)"))
}

/// The share that the backend's weight alone would give it. Preferences and slow starts cause differences.
fn share_by_weight(service: &RouteService, backend: &RouteBackend) -> f64 {
    let active = |other: &&RouteBackend| other.proto == backend.proto && is_serving(other);
    let total: f64 = service.backends.iter().filter(active).map(|other| f64::from(other.weight)).sum();
    if is_serving(backend) && total > 0.0 { f64::from(backend.weight) / total } else { 0.0 }
}

fn render_service(service: &RouteService) -> String {
    let frontends: Vec<String> = service.frontends.iter().map(render_frontend).collect();
    let heading = [
        "Alloc",
        "Node",
        "Address",
        "Weight",
        "State",
        "Share",
        "Weight Share",
        "New Flows",
        "Resets",
        "Packets",
        "Traffic",
    ];
    let mut rows = vec![row(heading)];
    let is_counted = service.backends.iter().any(|backend| backend.moved.is_some());
    if is_counted {
        rows[0].extend(row(["Connections", "Moved"]));
    }
    if service.backends.iter().any(|backend| !backend.reason.is_empty()) {
        rows[0].push("Reason".to_owned());
    }
    for backend in &service.backends {
        let mut cells = vec![
            short_id(&backend.alloc_id),
            backend.node.clone(),
            format!("{}/{}", SocketAddr::new(backend.address, backend.port), backend.proto),
            backend.weight.to_string(),
            backend.state.clone(),
            format!("{:.1}%", backend.ring_share * 100.0),
            format!("{:.1}%", share_by_weight(service, backend) * 100.0),
            backend.flows.to_string(),
            backend.resets.to_string(),
            backend.packets.to_string(),
            human_bytes(backend.bytes),
        ];
        if is_counted {
            cells.extend(
                [backend.connections, backend.moved].map(|count| count.map_or("-".to_owned(), |n| n.to_string())),
            );
        }
        cells.push(backend.reason.clone());
        rows.push(cells);
    }
    let http = service.http.iter().map(|route| render_http_route(route, service));
    let problems = service.problems.iter().map(|problem| format!("\nproblem: {}", single_line(problem)));
    format!(
        "{}  VIP {}  {}{}{}\n{}{}{}",
        single_line(&service.name),
        service.vip.map_or("<none>".to_owned(), |vip| vip.to_string()),
        frontends.join("  "),
        render_mesh(service),
        regions::suffix(service.remote.as_ref()),
        columns(&rows),
        http.collect::<String>(),
        problems.collect::<String>()
    )
}

/// Empty outside the mesh.
fn render_mesh(RouteService { mesh_mode, encryption, .. }: &RouteService) -> String {
    match encryption {
        _ if mesh_mode.is_empty() => String::new(),
        Some(mark) => format!("  mTLS {mesh_mode} (this node's calls: {})", mark.label()),
        None => format!("  mTLS {mesh_mode}"),
    }
}

fn render_frontend(frontend: &RouteFrontend) -> String {
    let port = if frontend.port == 0 { "any".to_owned() } else { frontend.port.to_string() };
    let kind = if frontend.source == FrontendSource::Edge { "kernel port" } else { frontend.source.as_str() };
    format!("{}/{} ({kind})", host_port(frontend.address, port), frontend.proto)
}

/// Why one of the service's HTTP routes has no instance.
fn why_none(service: &RouteService) -> String {
    let backends = service.backends.iter().filter(|backend| backend.proto == "tcp");
    let is_out = |backend: &&RouteBackend| !SERVING_STATES.contains(&backend.state.as_str());
    let out: Vec<(&str, &str)> = backends.clone().filter(is_out).map(|one| (&*one.state, &*one.reason)).collect();
    if out.is_empty() && backends.count() > 0 {
        "none has a valid tag for this route and an address that the ingress can reach".to_owned()
    } else {
        why_unserved(out)
    }
}

/// A route of the ingress, with the service's instances behind it.
fn render_http_route(http: &HttpRoute, service: &RouteService) -> String {
    let HttpRoute { route, instances, options, requests, failures, seconds } = http;
    let to: Vec<String> = instances.iter().map(|(url, share)| format!("{url} {:.0}%", share * 100.0)).collect();
    let to = if to.is_empty() { format!("no instance ({})", single_line(&why_none(service))) } else { to.join(", ") };
    let route = single_line(route);
    let mean_ms = seconds * 1000.0 / (*requests).max(1) as f64;
    let counts = format!("{requests} requests, {failures} failed, {mean_ms:.1} ms on average");
    let options = options.iter().map(|(options, urls)| {
        let scope = if urls.len() < instances.len() { format!(" of {}", urls.join(", ")) } else { String::new() };
        format!("\n  options{scope}: {}", single_line(options))
    });
    format!("\nhttp: {route} -> {to}  ({counts}){}", options.collect::<String>())
}

fn render_ingress_settings(settings: &BTreeMap<String, String>) -> Option<String> {
    let line = |(key, value)| format!("ingress.{key}: {value}");
    let lines: Vec<_> = settings.iter().map(|setting| single_line(&line(setting)).to_string()).collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn report(packets: &[(&str, u8, u64)]) -> RouteReport {
        let mut report = RouteReport::default();
        for (name, host, packets) in packets {
            let backend = RouteBackend {
                alloc_id: String::new(),
                node: "n1".to_owned(),
                address: std::net::IpAddr::from([10, 64, 0, *host]),
                port: 80,
                proto: "tcp".to_owned(),
                weight: 1,
                state: "active".to_owned(),
                reason: String::new(),
                ring_share: 0.5,
                packets: *packets,
                bytes: packets * 100,
                flows: packets / 10,
                resets: 0,
                connections: None,
                moved: None,
            };
            let empty = || RouteService { name: (*name).to_owned(), ..RouteService::default() };
            match report.services.iter_mut().find(|service| service.name == *name) {
                Some(service) => service.backends.push(backend),
                None => report.services.push(RouteService { backends: vec![backend], ..empty() }),
            }
        }
        report
    }

    #[test]
    fn connections_are_shown_for_services_that_count_them() {
        let mut report = report(&[("a", 1, 100), ("b", 2, 100), ("b", 3, 900)]);
        (report.services[1].backends[0].connections, report.services[1].backends[0].moved) = (Some(12), Some(3));
        assert!(!render_service(&report.services[0]).contains("Moved"));
        let text = render_service(&report.services[1]);
        let last_cells: Vec<Vec<&str>> =
            text.lines().skip(1).map(|line| line.split_whitespace().rev().take(2).collect()).collect();
        assert_eq!(last_cells, [["Moved", "Connections"], ["3", "12"], ["-", "-"]]);
    }

    #[test]
    fn options_of_routes_and_settings_of_the_ingress_are_shown() {
        let urls = ["http://10.64.0.1:80/", "http://10.64.0.2:80/"].map(str::to_owned);
        let route = |options: &str, count: usize| HttpRoute {
            route: "shop.test/".to_owned(),
            instances: urls.iter().map(|url| (url.clone(), 0.5)).collect(),
            options: [(options.to_owned(), urls[..count].to_vec())].into(),
            ..HttpRoute::default()
        };
        let mut report = report(&[("shop", 1, 0)]);
        report.services[0].http = vec![route("gzip=true sticky=true", 2), route("weight=0.5", 1)];
        report.ingress = [("sts".to_owned(), "max-age=60".to_owned())].into();
        let text = render(&report);
        for line in [
            "ingress.sts: max-age=60",
            "  options: gzip=true sticky=true",
            "  options of http://10.64.0.1:80/: weight=0.5",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
    }

    #[test]
    fn a_list_has_a_line_for_each_service() {
        let mut report = report(&[("a", 1, 100), ("b", 2, 100), ("b", 3, 900)]);
        (report.services[1].resets, report.services[1].backends[1].resets) = (3, 4);
        let list = render_list(&report);
        let lines: Vec<&str> = list.lines().collect();
        assert_eq!(lines.len(), 3);
        assert_eq!(
            lines[2].split_whitespace().collect::<Vec<_>>(),
            ["b", "<none>", "0", "2", "2", "100", "7", "1000", "0"]
        );
    }

    #[test]
    fn a_route_without_instances_names_the_failing_check() {
        let mut service = report(&[("shop", 1, 0)]).services.remove(0);
        service.http = vec![HttpRoute { route: "shop.test/".to_owned(), ..HttpRoute::default() }];
        let backend = &mut service.backends[0];
        (backend.state, backend.reason) = ("critical".to_owned(), "check `alive` is failing".to_owned());
        let text = render_service(&service);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].ends_with("Reason") && lines[2].ends_with("check `alive` is failing"), "{text}");
        let expected = "http: shop.test/ -> no instance (1 instance is critical: check `alive` is failing)";
        assert!(lines[3].starts_with(expected), "{text}");
        service.backends.clear();
        assert!(render_service(&service).contains("-> no instance (no instance is registered)"));
    }

    #[test]
    fn ipv6_addresses_have_brackets() {
        let mut service = report(&[("shop", 1, 0)]).services.remove(0);
        let address = "fd00::1".parse().unwrap();
        service.backends[0].address = address;
        service.frontends =
            vec![RouteFrontend { address, port: 0, proto: "tcp".to_owned(), source: FrontendSource::Vip }];
        let text = render_service(&service);
        assert!(text.contains("[fd00::1]:any/tcp (vip)") && text.contains(" [fd00::1]:80/tcp "), "{text}");
    }

    #[test]
    fn a_service_is_found_by_its_dns_names_and_its_namespace() {
        let endpoint = Endpoint::local(([127, 0, 0, 1], 1).into());
        let found = |text, namespace| {
            let mut report = report(&[("web", 1, 0), ("web@dev", 2, 0), ("api.v2", 3, 0), ("api", 4, 0)]);
            retain_service(&mut report, text, &endpoint.with_namespace(namespace)).ok()?;
            report.services.pop().map(|service| service.name)
        };
        for (text, namespace, name) in [
            ("web.service.consul", "dev", "web"),
            ("web.dev.ns.cluster", "default", "web@dev"),
            ("web", "dev", "web@dev"),
            ("web", "other", "web"),
            ("api.v2", "*", "api.v2"),
        ] {
            assert_eq!(found(text, namespace).as_deref(), Some(name), "{text} in {namespace}");
        }
        assert_eq!(found("db.cluster", "default"), None);
    }
}
