//! Metrics of the data path. Counters start when the BPF maps are created, so they continue across restarts of the
//! agent.

use metrics::{Family, Labels};
use nomad_api::routes::{RouteBackend, RouteReport, RouteService, TableFill};

pub(super) fn families(report: &RouteReport) -> Vec<Family> {
    [of_backends(report), of_services(report), of_reasons(report), of_tables(report), of_node(report)].concat()
}

/// Of all backends in the cluster, a node reports its own and those to which it has sent packets.
fn of_backends(report: &RouteReport) -> Vec<Family> {
    let is_exported =
        |backend: &&RouteBackend| backend.node == report.node || backend.packets > 0 || backend.resets > 0;
    let mut backends = Vec::new();
    for service in &report.services {
        backends.extend(service.backends.iter().filter(is_exported).map(|backend| (labels(service, backend), backend)));
    }
    let series = |value: fn(&RouteBackend) -> f64| {
        backends.iter().map(move |(labels, backend)| (labels.clone(), value(backend)))
    };
    vec![
        Family::counter("meshctl_route_packets_total", "Packets that this node sent to a backend.")
            .series(series(|backend| backend.packets as f64)),
        Family::counter(
            "meshctl_route_bytes_total",
            "Bytes that this node sent to a backend: payload for TCP within the cluster, whole packets for external traffic.",
        )
        .series(series(|backend| backend.bytes as f64)),
        Family::counter("meshctl_route_new_flows_total", "New flows that this node assigned to a backend.")
            .series(series(|backend| backend.flows as f64)),
        Family::counter(
            "meshctl_route_backend_resets_total",
            "TCP connections that a backend on this node reset, or that were cut off on their way from this node.",
        )
        .series(series(|backend| backend.resets as f64)),
        Family::gauge("meshctl_route_ring_share", "The fraction of new flows that a backend gets, from 0 to 1.")
            .series(series(|backend| backend.ring_share)),
    ]
}

fn labels(service: &RouteService, backend: &RouteBackend) -> Labels {
    vec![
        ("service", service.name.clone()),
        ("alloc_id", backend.alloc_id.clone()),
        ("node", backend.node.clone()),
        ("address", format!("{}:{}", backend.address, backend.port)),
        ("proto", backend.proto.clone()),
        ("state", backend.state.clone()),
    ]
}

fn of_services(report: &RouteReport) -> Vec<Family> {
    let series = |value: fn(&RouteService) -> f64| {
        report.services.iter().map(move |service| (vec![("service", service.name.clone())], value(service)))
    };
    vec![
        Family::gauge("meshctl_route_problems", "Tags, ports or instances of a service that the data path skipped.")
            .series(series(|service| service.problems.len() as f64)),
        Family::counter(
            "meshctl_route_service_resets_total",
            "Connections to a service that were reset or refused because they had no backend.",
        )
        .series(series(|service| service.resets as f64)),
    ]
}

fn of_reasons(report: &RouteReport) -> Vec<Family> {
    let by_reason = report.drops.iter().map(|(reason, count)| {
        let kind = report.drop_kinds.get(reason).cloned().unwrap_or_default();
        (vec![("reason", reason.clone()), ("kind", kind)], *count as f64)
    });
    // Other reasons are answered by ICMP, and end no connection.
    let resets: u64 = report.drops.iter().filter(|(reason, _)| reason.starts_with("reset_")).map(|(_, n)| n).sum();
    let reselections = report.drops.get("entry_cache_miss").copied().unwrap_or_default();
    vec![
        Family::counter("meshctl_route_reasons_total", "Packets that left the normal forwarding path, by reason.")
            .series(by_reason),
        Family::counter("meshctl_route_resets_total", "Connections that the data path reset.").value(resets as f64),
        Family::counter("meshctl_route_reselections_total", "Packets whose backend had to be selected again.")
            .value(reselections as f64),
    ]
}

fn of_tables(report: &RouteReport) -> Vec<Family> {
    let series = |value: fn(&TableFill) -> u32| {
        report.tables.iter().map(move |(table, fill)| (vec![("table", table.clone())], f64::from(value(fill))))
    };
    vec![
        Family::gauge("meshctl_route_table_entries", "Entries of a BPF map that are in use.")
            .series(series(|fill| fill.used)),
        Family::gauge("meshctl_route_table_capacity", "Maximum number of entries of a BPF map.")
            .series(series(|fill| fill.capacity)),
    ]
}

fn of_node(report: &RouteReport) -> Vec<Family> {
    let is_native = (!report.uplink_mode.is_empty()).then(|| f64::from(u8::from(report.uplink_mode == "native")));
    vec![
        Family::gauge("meshctl_route_generation", "Generation of the routing state in the BPF maps.")
            .value(report.generation as f64),
        Family::gauge("meshctl_route_uplink_native", "1 if XDP runs in the uplink's driver, else 0.")
            .series(is_native.map(|value| (Labels::new(), value))),
        Family::gauge("meshctl_route_notices", "Current warnings about the node's data path.")
            .value(report.notices.len() as f64),
    ]
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use std::collections::BTreeMap;

    pub fn backend(alloc: &str, node: &str) -> RouteBackend {
        RouteBackend {
            alloc_id: alloc.to_owned(),
            node: node.to_owned(),
            address: std::net::IpAddr::from([10, 64, 0, 2]),
            port: 8080,
            proto: "tcp".to_owned(),
            weight: 1,
            state: "active".to_owned(),
            reason: String::new(),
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
        let page = metrics::encode(families(&report));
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
            uplink_mode: "tc".to_owned(),
            tables: BTreeMap::from([("backends".to_owned(), TableFill { used: 1, capacity: 65_536 })]),
            ..RouteReport::default()
        };
        let page = metrics::encode(families(&report));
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
