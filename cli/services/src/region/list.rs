//! `meshctl region list`.

use anyhow::Result;
use cli_base::client::Endpoint;
use cli_base::output::{Reply, api_time, human_bytes, table};
use nomad_api::replies::RegionStatus;
use traffic::api::{Direction, Top};

const NONE: &str = "-";

pub(super) fn run(endpoint: &Endpoint, json: bool) -> Result<()> {
    endpoint.get::<Reply<Vec<RegionStatus>>>("/v1/mesh/regions?all=true")?.print(json, |regions| {
        // The list is most needed when something is down, and the metrics need another permission.
        let traffic = endpoint.get::<Top>("/v1/mesh/traffic/top?by=region&namespace=*").ok();
        render(&regions, traffic.as_ref())
    })
}

fn render(regions: &[RegionStatus], traffic: Option<&Top>) -> String {
    if regions.is_empty() {
        return "No linked regions; `meshctl region invite` starts a link".to_owned();
    }
    let rows = regions.iter().map(|region| {
        let round_trip = region.round_trip_ms.map_or_else(|| NONE.to_owned(), |ms| format!("{ms:.1}ms"));
        let alive = region.members.iter().filter(|member| member.status == "alive").count();
        let servers = format!("{alive}/{}", region.members.len());
        let [out, into] = [Direction::Out, Direction::In].map(|direction| calls(traffic, &region.name, direction));
        let exports = region.exports;
        let imports = region.imports;
        cells![region.name, status(region), admission(region), round_trip, servers, exports, imports, out, into]
    });
    let heading = ["Region", "Status", "Admission", "RTT", "Servers", "Exports", "Imports", "Calls Out", "Calls In"];
    let problems: Vec<String> = regions.iter().flat_map(problems).collect();
    if problems.is_empty() {
        table(heading, rows)
    } else {
        format!("{}\n\nProblems\n{}", table(heading, rows), problems.join("\n"))
    }
}

fn status(region: &RegionStatus) -> String {
    match region.connection.as_deref() {
        Some("reverse") => format!("{} (reverse)", region.status),
        _ => region.status.clone(),
    }
}

fn admission(region: &RegionStatus) -> String {
    match (region.admission.as_str(), &region.via) {
        ("introduced", Some(by)) => format!("introduced by {by}"),
        ("known", Some(via)) => format!("not linked, known via {via}"),
        (other, _) => other.to_owned(),
    }
}

/// Requests and connections per second, and their bytes in both directions.
fn calls(traffic: Option<&Top>, region: &str, direction: Direction) -> String {
    let mut rows = traffic.into_iter().flat_map(|top| &top.rows);
    let row = rows.find(|row| row.region.as_deref() == Some(region) && row.direction == Some(direction));
    row.map_or_else(
        || NONE.to_owned(),
        |row| {
            let bytes = row.traffic.bytes_in_rate + row.traffic.bytes_out_rate;
            format!("{:.1}/s, {}/s", row.traffic.rate, human_bytes(bytes as u64))
        },
    )
}

fn problems(region: &RegionStatus) -> Vec<String> {
    let outage =
        region.reason.iter().map(|reason| format!("unreachable since {}: {reason}", api_time(region.since.as_ref())));
    outage.chain(region.problems.iter().cloned()).map(|problem| format!("{}: {problem}", region.name)).collect()
}
