//! The metrics of a server's traffic store.

use metrics::Family;
use server::traffic::ReportCounts;
use traffic::StoreStats;

pub(super) fn families(store: StoreStats, reports: ReportCounts) -> Vec<Family> {
    vec![
        Family::gauge("meshctl_traffic_series", "Traffic and usage series with data in the last ten minutes.")
            .value(store.series as f64),
        Family::gauge("meshctl_traffic_store_bytes", "The memory that all traffic and usage series take.")
            .value(store.bytes as f64),
        Family::counter("meshctl_traffic_folded_total", "Reported flows and samples that got no series of their own.")
            .value(store.folded as f64),
        Family::counter("meshctl_traffic_reports_total", "Traffic reports that this server has accepted from nodes.")
            .value(reports.accepted as f64),
        Family::counter(
            "meshctl_traffic_reports_refused_total",
            "Traffic reports that were invalid, too frequent, or came while the server was busy.",
        )
        .value(reports.refused as f64),
    ]
}
