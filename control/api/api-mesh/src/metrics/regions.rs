//! Metrics of this server's links to other regions.

use catalog::Catalog;
use cluster_state::RegionLink;
use metrics::Family;
use server::ServerState;
use server::cluster::regions::LinkStatus;
use std::sync::Arc;
use std::time::Duration;

#[derive(Default)]
pub(super) struct LinkStats {
    region: String,
    status: LinkStatus,
    round_trip: Duration,
    problems: usize,
}

pub(super) fn collect(state: &ServerState, catalog: &Catalog) -> Vec<LinkStats> {
    let regions = state.regions();
    let stats = |link: &Arc<RegionLink>| LinkStats {
        region: link.region.clone(),
        status: regions.status(link.id),
        round_trip: regions.health(link.id).round_trip.unwrap_or_default(),
        problems: regions.problems(&link.region).len(),
    };
    catalog.regions().links().map(stats).collect()
}

pub(super) fn families(links: &[LinkStats]) -> Vec<Family> {
    if links.is_empty() {
        return Vec::new();
    }
    let by_region = |family: Family, value: fn(&LinkStats) -> f64| {
        family.series(links.iter().map(|link| (vec![("region", link.region.clone())], value(link))))
    };
    vec![
        by_region(Family::gauge("meshctl_region_reachable", "1 if this server reaches the linked region."), |link| {
            u8::from(link.status.unreachable.is_none()).into()
        }),
        by_region(
            Family::gauge("meshctl_region_round_trip_seconds", "The time of a small call to the linked region."),
            |link| link.round_trip.as_secs_f64(),
        ),
        by_region(
            Family::gauge("meshctl_region_problems", "Problems that this server has with the linked region."),
            |link| link.problems as f64,
        ),
        by_region(
            Family::counter("meshctl_region_rpc_received_bytes_total", "Bytes of the linked region's calls."),
            |link| link.status.bytes_received as f64,
        ),
        by_region(
            Family::counter("meshctl_region_rpc_sent_bytes_total", "Bytes of the responses to the linked region."),
            |link| link.status.bytes_sent as f64,
        ),
    ]
}
