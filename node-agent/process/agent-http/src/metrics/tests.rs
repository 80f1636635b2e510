//! Tests over all metrics of an agent.

use super::{datapath, telemetry};
use crate::reference::check_page;
use bpf_loader::{Reason, ReasonKind};
use metrics::Family;
use metrics::reference::{inventory, markdown_table};
use nomad_api::routes::{RouteReport, RouteService, TableFill};
use std::collections::BTreeSet;

/// All families under their headings, with every label that they can have.
fn sections() -> [(&'static str, Vec<Family>); 14] {
    let service = RouteService { backends: vec![datapath::tests::backend("a1", "")], ..RouteService::default() };
    let report = RouteReport {
        services: vec![service],
        drops: [("no_backend".to_owned(), 1)].into(),
        tables: [("backends".to_owned(), TableFill { used: 1, capacity: 2 })].into(),
        ..RouteReport::default()
    };
    let events = [("retried".to_owned(), 1)].into();
    let route = ingress::RouteStats { requests: [(200, 1)].into(), events, ..Default::default() };
    let certificate = ingress::CertificateStatus { expires_at: Some(1), ..Default::default() };
    let certificates = ingress::CertificateReport { certificates: vec![certificate], ..Default::default() };
    let (of_tasks, of_node) = telemetry::tests::all_families();
    [
        ("Data path", datapath::families(&report)),
        ("Ingress", ingress::metric_families(&[("web".to_owned(), route)].into())),
        ("Spans of the ingress", ingress::SpanReport::default().metric_families()),
        ("Certificates of the ingress", certificates.metric_families()),
        ("DNS", resolver::Stats::default().metric_families()),
        ("Service mesh", connect::metric_families(&[connect::ConnectionStats::default()])),
        ("HTTP in the service mesh", {
            let events = connect::HttpEvents([(String::new(), [(String::new(), 1)].into())].into());
            events.metric_family().into_iter().collect()
        }),
        ("Log sinks", log_shipper::metric_families(&[("loki".to_owned(), Default::default())].into())),
        ("Traffic of services", agent_traffic::TrafficTotals::example().metric_families()),
        ("Failover", vec![super::avoidance_family(0)]),
        ("Repairs", super::repair_families(&Default::default())),
        ("Host volumes", {
            let backups = nomad_api::VolumeBackupState { last: Some(Default::default()), ..Default::default() };
            let condition =
                nomad_api::VolumeCondition { used_bytes: Some(1), free_bytes: Some(1), backups, ..Default::default() };
            agent_volumes::metric_families(
                "n1",
                &[agent_volumes::VolumeMetrics { namespace: String::new(), condition }],
            )
        }),
        ("Tasks", of_tasks),
        ("Node", of_node),
    ]
}

/// Dashboards and alerts depend on every line of the list. Add lines for new metrics, but change none.
#[test]
fn names_types_and_labels_are_stable() {
    let families: Vec<Family> = sections().into_iter().flat_map(|(_, families)| families).collect();
    let expected: BTreeSet<String> = include_str!("stable_names.txt").lines().map(str::to_owned).collect();
    assert_eq!(inventory(&families), expected);
}

#[test]
fn the_reference_is_up_to_date() {
    let tables = sections().map(|(heading, families)| format!("## {heading}\n\n{}\n", markdown_table(&families)));
    let kinds = [ReasonKind::Passed, ReasonKind::Dropped, ReasonKind::Answered, ReasonKind::Noted];
    let kinds = kinds.map(|kind| format!("| `{}` | {} |\n", kind.as_str(), kind.description())).concat();
    let row =
        |reason: &Reason| format!("| `{}` | {} | {} |\n", reason.name(), reason.kind().as_str(), reason.description());
    let reasons: String = Reason::ALL.iter().map(row).collect();
    let page = format!(
        "# Metrics of an agent\n\n\
         `/v1/metrics?format=prometheus` serves these in Prometheus's text format, and `/v1/metrics` in Nomad's JSON\n\
         format, in which names that begin with `nomad` have dots. The `telemetry` block of the configuration enables\n\
         the metrics of tasks and of the node, and sets their label `host`. Only tasks of dispatched and periodic jobs\n\
         have `parent_id`, and `dispatch_id` or `periodic_id`. Servers have [other metrics](metrics-server.md). A type that\n\
         contradicts its name is [written as `untyped`](traffic.md#names-and-promtool).\n\n\
         {}## Packet reasons\n\n\
         The labels of `meshctl_route_reasons_total`.\n\n\
         | kind | description |\n|---|---|\n{kinds}\n\
         | reason | kind | description |\n|---|---|---|\n{reasons}\
         | `xdp_tx_errors` | dropped | The uplink's driver failed to transmit a frame from XDP. The driver counts these. |\n",
        tables.concat()
    );
    check_page("metrics-agent.md", &page);
}
