//! Other regions in `meshctl route`: how far they are, the traffic with them, and which services use them.

use super::metrics::{self, NOTHING, percent};
use super::scope::widest;
use cli_base::client::Endpoint;
use cli_base::output::{columns, human_bytes, row};
use nomad_api::replies::RegionStatus;
use nomad_api::routes::cluster::RemoteShares;
use std::collections::BTreeSet;
use traffic::api::{Direction, Top, TrafficMetrics};

/// `None` without other regions. A token that may read only one of the two lists gets that one.
pub fn overview(endpoint: &Endpoint) -> Option<String> {
    let regions: Vec<RegionStatus> = endpoint.get("/v1/mesh/regions").unwrap_or_default();
    let traffic: Top = widest(endpoint).get("/v1/mesh/traffic/top?by=region").unwrap_or_default();
    let measured = traffic.rows.iter().filter_map(|row| row.region.as_deref());
    let names: BTreeSet<&str> = regions.iter().map(|region| region.name.as_str()).chain(measured).collect();
    let mut rows = vec![row(["Region", "Status", "Round Trip", "Calls/s To", "Calls/s From", "Sent/s", "Received/s"])];
    for name in &names {
        let region = regions.iter().find(|region| region.name == *name);
        let [to, from] = [Direction::Out, Direction::In].map(|direction| -> TrafficMetrics {
            let mut rows = traffic.rows.iter().filter(|row| row.direction == Some(direction));
            rows.find(|row| row.region.as_deref() == Some(*name)).map(|row| row.traffic.clone()).unwrap_or_default()
        });
        rows.push(vec![
            (*name).to_owned(),
            region.map_or(NOTHING.to_owned(), |region| region.status.to_string()),
            metrics::latency(region.and_then(|region| region.round_trip_ms)),
            metrics::rate(to.rate),
            metrics::rate(from.rate),
            human_bytes((to.bytes_in_rate + from.bytes_out_rate) as u64),
            human_bytes((to.bytes_out_rate + from.bytes_in_rate) as u64),
        ]);
    }
    (!names.is_empty()).then(|| format!("Regions\n{}", columns(&rows)))
}

/// For the end of a service's title.
pub fn suffix(shares: Option<&RemoteShares>) -> String {
    shares.map(|shares| format!("  {}", describe(shares))).unwrap_or_default()
}

pub fn describe(shares: &RemoteShares) -> String {
    let regions = shares.regions.iter().map(|(name, share)| (format!("region {name}"), *share));
    let network =
        |name: &str| if name.is_empty() { "the default network".to_owned() } else { format!("network {name}") };
    let places = regions.chain(shares.networks.iter().map(|(name, share)| (network(name), *share)));
    let places: Vec<String> = places.map(|(place, share)| format!("{} to {place}", percent(share))).collect();
    format!("{}: {}", if shares.failed_over { "failed over" } else { "split" }, places.join(", "))
}
