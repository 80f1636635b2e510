//! A multiregion job in all of its regions: the table of `job status`, and the monitor of `job run`.

use super::fields::status_text;
use crate::health::Progress;
use anyhow::Result;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{columns, row, short_id, timestamp};
use model::{Multiregion, OnFailure};
use nomad_api::JobRegionStatus;
use std::collections::BTreeMap;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq)]
enum RolloutEnd {
    Successful,
    Failed,
    Superseded,
}

pub(super) fn read(endpoint: &Endpoint, id: &str) -> Result<Vec<JobRegionStatus>> {
    endpoint.get(&format!("/v1/mesh/job/{}/regions", encode(id)))
}

/// The endpoint for a region that has got the submission. The one that it was sent to need not be one of the job's.
pub(super) fn endpoint_with_rollout(endpoint: &Endpoint, id: &str, rollout_id: &str, block: &Multiregion) -> Endpoint {
    let has_rollout = |endpoint: &Endpoint| {
        let own = endpoint.get::<Vec<JobRegionStatus>>(&format!("/v1/mesh/job/{}/regions?local=true", encode(id)));
        own.is_ok_and(|own| own.iter().any(|region| region.rollout_id == rollout_id))
    };
    let of_regions = block.regions.iter().map(|region| endpoint.with_region(&region.name));
    std::iter::once(endpoint.clone()).chain(of_regions).find(has_rollout).unwrap_or_else(|| endpoint.clone())
}

/// The column for takeovers appears only during one.
pub(super) fn table(regions: &[JobRegionStatus]) -> String {
    let mut rows =
        vec![row(["Region", "Status", "Version", "Healthy", "Taken Over", "Rollout", "Deployment", "Description"])];
    for region in regions {
        let status = status_text(&region.status, region.stop);
        if !region.error.is_empty() {
            rows.push(cells![region.region, status, "-", "-", "-", "-", "-", region.error].into());
            continue;
        }
        let shares: Vec<_> = region.taken_over.iter().map(|(from, count)| format!("{count} from {from}")).collect();
        let healthy = format!("{}/{}", region.healthy, region.desired);
        let shares = shares.join(", ");
        let is_outdated =
            regions.iter().any(|other| other.skipped.contains(&region.region) && other.rollout_id != region.rollout_id);
        let rollout = if is_outdated { "skipped" } else { &region.rollout };
        let deployment = short_id(&region.deployment_id);
        rows.push(
            cells![region.region, status, region.version, healthy, shares, rollout, deployment, region.description]
                .into(),
        );
    }
    if regions.iter().all(|region| region.taken_over.is_empty()) {
        rows.iter_mut().for_each(|row| drop(row.remove(4)));
    }
    columns(&rows)
}

/// Prints the regions' progress until the rollout has ended. Returns whether it succeeded in all that got the job.
pub(super) fn monitor(endpoint: &Endpoint, id: &str, rollout_id: &str, on_failure: OnFailure) -> Result<bool> {
    println!("==> {}: Monitoring the regions of job \"{id}\"", timestamp());
    let mut printed = String::new();
    let mut progress = BTreeMap::<String, Progress>::new();
    loop {
        let regions = read(endpoint, id)?;
        let text = table(&regions);
        if text != printed {
            println!("\n{}", text.lines().map(|line| format!("    {line}\n")).collect::<String>());
            printed = text;
        }
        for region in regions.iter().filter(|region| region.rollout == "running") {
            let progress = progress.entry(region.region.clone()).or_default();
            progress.report(&endpoint.with_region(&region.region), &region.deployment_id, false);
        }
        match outcome(&regions, rollout_id, on_failure) {
            None => std::thread::sleep(POLL_INTERVAL),
            Some(outcome) => {
                explain(&outcome, &regions, id);
                return Ok(outcome == RolloutEnd::Successful);
            }
        }
    }
}

/// `None` while a region will still move by itself, or cannot be asked.
fn outcome(regions: &[JobRegionStatus], rollout_id: &str, on_failure: OnFailure) -> Option<RolloutEnd> {
    let of_rollout = regions.iter().filter(|region| region.rollout_id == rollout_id);
    let skipped: Vec<&String> = of_rollout.flat_map(|region| &region.skipped).collect();
    let regions: Vec<_> = regions.iter().filter(|region| !skipped.contains(&&region.region)).collect();
    let is_replaced = |region: &&JobRegionStatus| {
        region.status == JobRegionStatus::NOT_REGISTERED || (region.error.is_empty() && region.rollout_id != rollout_id)
    };
    if regions.is_empty() || regions.iter().any(is_replaced) {
        return Some(RolloutEnd::Superseded);
    }
    let Some(first_failed) = regions.iter().position(|region| region.rollout == "failed") else {
        return regions.iter().all(|region| region.rollout == "successful").then_some(RolloutEnd::Successful);
    };
    let stays_blocked = |position: usize| match on_failure {
        OnFailure::FailLater => position < first_failed,
        OnFailure::FailAll => false,
        OnFailure::FailLocal => true,
    };
    let moves = |(position, region): (usize, &&JobRegionStatus)| match region.rollout.as_str() {
        "pending" | "running" => true,
        "blocked" => !stays_blocked(position),
        _ => false,
    };
    (!regions.iter().enumerate().any(moves)).then_some(RolloutEnd::Failed)
}

fn explain(outcome: &RolloutEnd, regions: &[JobRegionStatus], id: &str) {
    if *outcome == RolloutEnd::Superseded {
        println!("The job was submitted again or removed in the meantime.");
    }
    for JobRegionStatus { region, rollout, deployment_id, .. } in
        regions.iter().filter(|_| *outcome == RolloutEnd::Failed)
    {
        match rollout.as_str() {
            "failed" => println!("Failed in {region}; `meshctl job status -region {region} {id}` shows why."),
            "blocked" => println!(
                "Blocked in {region}; submit a corrected job, or accept this version there with `meshctl deployment \
                 unblock -region {region} {}`.",
                short_id(deployment_id)
            ),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regions(phases: [&str; 2]) -> Vec<JobRegionStatus> {
        let status = |(name, phase): (&str, &str)| {
            let row = JobRegionStatus { region: name.to_owned(), ..JobRegionStatus::default() };
            if phase == JobRegionStatus::UNREACHABLE {
                return JobRegionStatus { status: phase.to_owned(), error: "timed out".to_owned(), ..row };
            }
            JobRegionStatus {
                status: "running".to_owned(),
                rollout_id: "a1".to_owned(),
                rollout: phase.to_owned(),
                ..row
            }
        };
        ["us", "eu"].into_iter().zip(phases).map(status).collect()
    }

    #[test]
    fn the_monitor_ends_when_no_region_will_move() {
        let of = |phases, rule| outcome(&regions(phases), "a1", rule);
        assert_eq!(of(["successful", "unblocking"], OnFailure::FailAll), None);
        assert_eq!(of(["blocked", "unreachable"], OnFailure::FailAll), None);
        assert_eq!(of(["successful"; 2], OnFailure::FailAll), Some(RolloutEnd::Successful));
        assert_eq!(of(["blocked", "failed"], OnFailure::FailAll), None);
        assert_eq!(of(["blocked", "failed"], OnFailure::FailLater), Some(RolloutEnd::Failed));
        assert_eq!(of(["failed", "running"], OnFailure::FailLocal), None);
        assert_eq!(outcome(&regions(["running"; 2]), "b2", OnFailure::FailAll), Some(RolloutEnd::Superseded));
        let mut partial = regions(["successful", "unreachable"]);
        partial[0].skipped = vec!["eu".to_owned()];
        assert_eq!(outcome(&partial, "a1", OnFailure::FailAll), Some(RolloutEnd::Successful));
    }

    #[test]
    fn the_table_shows_unreachable_regions_and_who_runs_their_share() {
        let mut rows = regions(["successful", "unreachable"]);
        assert!(!table(&rows).contains("Taken Over"));
        rows[0].taken_over.insert("eu".to_owned(), 2);
        let text = table(&rows);
        assert!(text.contains("  2 from eu  ") && text.contains("\neu      unreachable  -"), "{text}");
    }
}
