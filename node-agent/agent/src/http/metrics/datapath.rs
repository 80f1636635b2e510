//! Exports the data path's counters for Prometheus.

use http_util::Page;
use nomad_api::routes::{RouteBackend, RouteReport};

/// Formats the metrics. Counters start when the kernel maps are created, so they continue across
/// restarts of the agent. Of all backends in the cluster, a node reports its own and those that it has
/// sent packets to.
pub fn prometheus(report: &RouteReport) -> String {
    let mut page = Page::new("meshctl_route_");
    let is_exported =
        |backend: &&RouteBackend| backend.node == report.node || backend.packets > 0 || backend.resets > 0;
    let backends = || {
        let services = report.services.iter();
        services.flat_map(|service| service.backends.iter().filter(is_exported).map(|one| (&*service.name, one)))
    };
    type Counter = fn(&RouteBackend) -> u64;
    let per_backend: [(&str, &str, Counter); 4] = [
        ("packets_total", "Packets that this node sent to a backend.", |backend| backend.packets),
        (
            "bytes_total",
            "Bytes that this node sent to a backend: of payload for TCP from inside, of whole packets from outside.",
            |backend| backend.bytes,
        ),
        ("new_flows_total", "Flows that this node gave to a backend.", |backend| backend.flows),
        (
            "backend_resets_total",
            "TCP connections that a backend of this node has reset, or that were cut off on their way from this node.",
            |backend| backend.resets,
        ),
    ];
    for (name, help, value) in per_backend {
        page.family(name, "counter", help);
        backends().for_each(|(service, backend)| page.line(name, &labels(service, backend), value(backend) as f64));
    }
    page.family("ring_share", "gauge", "The part of new flows that a backend gets, 0 to 1.");
    backends().for_each(|(service, backend)| page.line("ring_share", &labels(service, backend), backend.ring_share));
    page.family("problems", "gauge", "What of a service's description was skipped.");
    for service in &report.services {
        page.line("problems", &[("service", &service.name)], service.problems.len() as f64);
    }
    page.family(
        "service_resets_total",
        "counter",
        "Connections to a service that led nowhere and were reset or refused.",
    );
    for service in &report.services {
        page.line("service_resets_total", &[("service", &service.name)], service.resets as f64);
    }
    show_reasons(&mut page, report);
    show_tables(&mut page, report);
    page.family("generation", "gauge", "Of the routing that the kernel's maps hold.");
    page.line::<&str>("generation", &[], report.generation as f64);
    page.family("uplink_native", "gauge", "Whether the uplink's program runs in the driver, 1, or behind it, 0.");
    if !report.uplink_mode.is_empty() {
        page.line::<&str>("uplink_native", &[], f64::from(u8::from(report.uplink_mode == "native")));
    }
    page.family("notices", "gauge", "What is wrong with the node as a whole.");
    page.line::<&str>("notices", &[], report.notices.len() as f64);
    page.into_text()
}

fn labels<'a>(service: &'a str, backend: &'a RouteBackend) -> Vec<(&'static str, String)> {
    vec![
        ("service", service.to_owned()),
        ("alloc_id", backend.alloc_id.clone()),
        ("node", backend.node.clone()),
        ("address", format!("{}:{}", backend.address, backend.port)),
        ("proto", backend.proto.clone()),
        ("state", backend.state.clone()),
    ]
}

fn show_reasons(page: &mut Page, report: &RouteReport) {
    page.family("reasons_total", "counter", "Packets that did not go the ordinary way, and what became of them.");
    let kind = |reason: &str| report.drop_kinds.get(reason).cloned().unwrap_or_default();
    for (reason, count) in &report.drops {
        page.line("reasons_total", &[("reason", reason.clone()), ("kind", kind(reason))], *count as f64);
    }
    // Other reasons are answered by ICMP, and end no connection.
    let resets: u64 = report.drops.iter().filter(|(reason, _)| reason.starts_with("reset_")).map(|(_, n)| n).sum();
    page.family("resets_total", "counter", "Connections that led nowhere and were reset.");
    page.line::<&str>("resets_total", &[], resets as f64);
    page.family("reselections_total", "counter", "Packets of connections whose backend had to be chosen again.");
    let reselected = report.drops.get("entry_cache_miss").copied().unwrap_or_default();
    page.line::<&str>("reselections_total", &[], reselected as f64);
}

fn show_tables(page: &mut Page, report: &RouteReport) {
    page.family("table_entries", "gauge", "Entries of a kernel table that are in use.");
    for (table, fill) in &report.tables {
        page.line("table_entries", &[("table", table)], f64::from(fill.used));
    }
    page.family("table_capacity", "gauge", "Entries that a kernel table has room for.");
    for (table, fill) in &report.tables {
        page.line("table_capacity", &[("table", table)], f64::from(fill.capacity));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nomad_api::routes::{RouteService, TableFill};
    use std::collections::BTreeMap;

    fn backend(alloc: &str, node: &str) -> RouteBackend {
        RouteBackend {
            alloc_id: alloc.to_owned(),
            node: node.to_owned(),
            address: std::net::IpAddr::from([10, 64, 0, 2]),
            port: 8080,
            proto: "tcp".to_owned(),
            weight: 1,
            state: "active".to_owned(),
            ring_share: 0.5,
            packets: 0,
            bytes: 0,
            flows: 0,
            resets: 0,
            connections: None,
            moved: None,
        }
    }

    #[test]
    fn exports_local_backends_and_those_with_traffic() {
        let sent_to = RouteBackend { packets: 1, ..backend("a2", "n2") };
        let backends = vec![backend("a1", "n1"), sent_to, backend("a3", "n3")];
        let service = RouteService { name: "web".to_owned(), backends, ..RouteService::default() };
        let report = RouteReport { node: "n1".to_owned(), services: vec![service], ..RouteReport::default() };
        let page = prometheus(&report);
        let lines = |alloc: &str| page.matches(&format!("alloc_id=\"{alloc}\"")).count();
        assert_eq!(["a1", "a2", "a3"].map(lines), [5, 5, 0], "{page}");
    }

    #[test]
    fn every_line_is_a_comment_or_a_sample_and_names_cannot_break_out() {
        let backend = RouteBackend { packets: 7, bytes: 700, flows: 2, resets: 1, ..backend("a1", "n1") };
        let service = RouteService {
            name: "we\"b\n".to_owned(),
            backends: vec![backend],
            resets: 4,
            problems: vec!["x".to_owned()],
            ..RouteService::default()
        };
        let report = RouteReport {
            services: vec![service],
            drops: [("reset_no_backend", 3), ("told_too_big", 5), ("entry_cache_miss", 2)]
                .map(|(reason, count)| (reason.to_owned(), count))
                .into(),
            drop_kinds: BTreeMap::from([("told_too_big".to_owned(), "answered".to_owned())]),
            uplink_mode: "generic".to_owned(),
            tables: BTreeMap::from([("backends".to_owned(), TableFill { used: 1, capacity: 65_536 })]),
            ..RouteReport::default()
        };
        let page = prometheus(&report);
        let sample = |line: &str| line.rsplit_once(' ').is_some_and(|(_, value)| value.parse::<f64>().is_ok());
        assert!(page.lines().all(|line| line.starts_with("# ") || sample(line)), "{page}");
        for wanted in [
            "meshctl_route_packets_total{service=\"we\\\"b\\n\",alloc_id=\"a1\",node=\"n1\",address=\"10.64.0.2:8080\",proto=\"tcp\",state=\"active\"} 7",
            "meshctl_route_service_resets_total{service=\"we\\\"b\\n\"} 4",
            "meshctl_route_resets_total 3",
            "meshctl_route_reasons_total{reason=\"told_too_big\",kind=\"answered\"} 5",
            "meshctl_route_uplink_native 0",
            "meshctl_route_reselections_total 2",
            "meshctl_route_table_capacity{table=\"backends\"} 65536",
        ] {
            assert!(page.lines().any(|line| line == wanted), "{wanted} is not in\n{page}");
        }
    }
}
