//! What a command that has waited for a job checks before it reports success.

use super::job_path;
use super::stability::{Proof, Stability, Verdict};
use super::status::read_health;
use crate::health;
use anyhow::{Context, Result};
use cli_base::client::{Endpoint, encode, is_forbidden, is_not_found, is_transient};
use cli_base::program::Program;
use nomad_api::replies::{Cause, JobHealth, JobRoutes};
use nomad_api::{AllocationListStub, Evaluation, Job};
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Until then, a job that does not run yet is no news.
const CAUSES_AFTER: Duration = Duration::from_secs(15);
/// The default of `healthy_deadline`.
pub const HEALTH_TIMEOUT: Duration = Duration::from_secs(300);

/// The exit code for a failure that Nomad does not report. Its scripts get the code that they know.
pub fn failure() -> ExitCode {
    if Program::current() == Program::Meshctl { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Checks a job whose deployment has succeeded, which may have been long ago.
pub fn confirm(endpoint: &Endpoint, id: &str) -> Result<ExitCode> {
    let is_down = |health: &JobHealth| health.state == "Failed" && health.healthy == 0;
    if let Some(down) = read_health(endpoint, id).filter(is_down) {
        print_causes(endpoint, &down);
        eprintln!("Job {id:?} is deployed, but none of its allocations works");
        return Ok(failure());
    }
    confirm_routes(endpoint, id)
}

/// Checks a job without a deployment, whose evaluation has ended.
pub fn confirm_without_deployment(endpoint: &Endpoint, job: &Job, eval: &Evaluation) -> Result<ExitCode> {
    let id = &eval.job_id;
    if matches!(job.kind.as_deref(), Some("service" | "system")) {
        let allocs: Vec<AllocationListStub> = endpoint.get(&job_path(id, "/allocations"))?;
        return Ok(code_of(await_success(endpoint, id, Proof::after(eval, job, &allocs), HEALTH_TIMEOUT)?));
    }

    // Batch work is followed only until it is ready to start.
    let placed: Vec<AllocationListStub> = endpoint.get(&format!("/v1/evaluation/{}/allocations", eval.id))?;
    let mut told = String::new();
    loop {
        let health = read_health(endpoint, id).unwrap_or_default();
        if health.state == "Failed" && placed.is_empty() {
            print_causes(endpoint, &health);
            eprintln!(
                "Job {id:?} has failed earlier, and has not run again because it is unchanged; \
                 `meshctl job eval -force-reschedule {id}` runs it"
            );
            return Ok(failure());
        }
        let Some(cause) = health.causes.iter().find(|cause| cause.kind == "preparation") else {
            return confirm_routes(endpoint, id);
        };
        if cause.severity == "error" {
            print_causes(endpoint, &health);
            return Ok(failure());
        }
        tell(cause, &mut told);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Gives a job whose obstacle has just gone some time to be placed. Until then it still counts as failed.
pub fn await_placement(endpoint: &Endpoint, id: &str) {
    let began = Instant::now();
    while began.elapsed() < CAUSES_AFTER && look(endpoint, id).is_ok_and(|(health, _)| health.state == "Failed") {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// What a deployment does, for a command that has none: waits until the job has completed or has stayed healthy, and its
/// routes are served. Otherwise it prints why not, and returns false. `timeout` begins again with each healthy allocation.
pub fn await_success(endpoint: &Endpoint, id: &str, proof: Proof, timeout: Duration) -> Result<bool> {
    let mut stability = Stability::new(&endpoint.get(&job_path(id, ""))?, proof);
    let mut progressed_at = Instant::now();
    let mut current_max = 0;
    let mut failed_before = None;
    let mut told = String::new();
    loop {
        let (health, allocs) = match look(endpoint, id) {
            Ok(seen) => seen,
            Err(error) if is_transient(&error) && progressed_at.elapsed() < timeout => {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
            // Nomad's servers do not have the route. After the first look, the job or the token is gone.
            Err(error) if failed_before.is_none() && (is_not_found(&error) || is_forbidden(&error)) => {
                eprintln!("Warning: not waiting for job {id:?}: {error:#}");
                return Ok(true);
            }
            Err(error) => return Err(error.context(format!("failed to read the state of job {id:?}"))),
        };
        let current = |status: &'static str| {
            allocs.iter().filter(move |alloc| alloc.job_version == health.version && alloc.client_status == status)
        };
        if current("running").count() > current_max {
            current_max = current("running").count();
            progressed_at = Instant::now();
        }

        // An update that waits at the gate, or for its preparation, has not reached all allocations.
        let held_by = health.causes.iter().find(|cause| ["gate", "preparation"].contains(&cause.kind.as_str()));
        let is_healthy = health.healthy >= health.desired && held_by.is_none();
        let failed: BTreeSet<String> = current("failed").map(|alloc| alloc.id.clone()).collect();
        let has_failed = matches!(health.state.as_str(), "Failed" | "Stopped")
            || held_by.is_some_and(|cause| cause.kind == "preparation" && cause.severity == "error")
            || !failed.is_subset(failed_before.get_or_insert_with(|| failed.clone()))
            || (!is_healthy && progressed_at.elapsed() > timeout);
        let verdict = stability.observe(is_healthy, &allocs, Instant::now());
        if has_failed || verdict == Verdict::Flapping {
            print_causes(endpoint, &health);
            eprintln!("Job {id:?} has not stayed healthy; see `meshctl job status {id}`");
            return Ok(false);
        }
        if verdict == Verdict::Stable || health.state == "Complete" {
            return are_routes_served(endpoint, id);
        }

        let news = held_by.or(health.causes.first().filter(|_| progressed_at.elapsed() > CAUSES_AFTER));
        if let Some(cause) = news {
            tell(cause, &mut told);
        } else if told.is_empty() {
            told = "Waiting until the allocations have stayed healthy".to_owned();
            println!("    {told}");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

pub fn code_of(is_success: bool) -> ExitCode {
    if is_success { ExitCode::SUCCESS } else { failure() }
}

fn look(endpoint: &Endpoint, id: &str) -> Result<(JobHealth, Vec<AllocationListStub>)> {
    let health = endpoint.get(&format!("/v1/mesh/job/{}/health", encode(id)))?;
    Ok((health, endpoint.get(&job_path(id, "/allocations"))?))
}

fn print_causes(endpoint: &Endpoint, health: &JobHealth) {
    health::print_last(health::sections(endpoint, &health.causes, health.omitted_causes, &[]));
}

/// Prints the cause, unless it was the last one.
fn tell(cause: &Cause, told: &mut String) {
    if cause.message != *told {
        println!("    {}", usertext::escape::single_line(&cause.message));
        told.clone_from(&cause.message);
    }
}

/// Waits until the nodes have the job's ports and routes.
pub fn routes(endpoint: &Endpoint, id: &str) -> Result<JobRoutes> {
    let reply = endpoint.get_optional(&format!("/v1/mesh/job/{}/routes", encode(id)));
    Ok(reply.context("failed to check the job's ports and routes")?.unwrap_or_default())
}

pub fn confirm_routes(endpoint: &Endpoint, id: &str) -> Result<ExitCode> {
    are_routes_served(endpoint, id).map(code_of)
}

fn are_routes_served(endpoint: &Endpoint, id: &str) -> Result<bool> {
    let JobRoutes { failures, warnings } = routes(endpoint, id)?;
    for warning in warnings {
        eprintln!("Warning: {warning}");
    }
    for problem in &failures {
        eprintln!("Job {id:?} is registered, but a route has no effect: {problem}");
    }
    Ok(failures.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::recording_api_with;

    #[test]
    fn success_needs_health_that_lasts_and_routes_that_are_served() {
        let job = r#"{ "TaskGroups": [{ "Update": { "MinHealthyTime": 1 } }] }"#;
        let healthy = r#"{ "State": "Healthy", "Desired": 1, "Healthy": 1 }"#;
        let starting = r#"{ "State": "Deploying", "Desired": 1, "Healthy": 0 }"#;
        let failed = r#"{ "State": "Failed", "Desired": 1, "Healthy": 0 }"#;
        let gated = r#"{ "State": "Healthy", "Desired": 1, "Healthy": 1, "Causes": [{ "Kind": "gate" }] }"#;
        let crashed = r#"[{ "ID": "a", "ClientStatus": "failed" }]"#;
        let cases: [(&[&str], Duration, bool); 6] = [
            (&[healthy, "[]", healthy, "[]", "{}"], HEALTH_TIMEOUT, true),
            (&[healthy, "[]", healthy, "[]", r#"{ "Failures": ["closed"] }"#], HEALTH_TIMEOUT, false),
            (&[healthy, "[]", failed, "[]"], HEALTH_TIMEOUT, false),
            (&[starting, "[]", starting, crashed], HEALTH_TIMEOUT, false),
            (&[starting, "[]"], Duration::ZERO, false),
            (&[gated, "[]"], Duration::ZERO, false),
        ];
        for (bodies, timeout, expected) in cases {
            let replies: Vec<_> = [job].iter().chain(bodies).map(|body| ("200 OK", *body)).collect();
            let (endpoint, requests) = recording_api_with(&replies);
            assert_eq!(await_success(&endpoint, "web", Proof::Required, timeout).unwrap(), expected, "{bodies:?}");
            assert_eq!(requests.iter().count(), replies.len(), "{bodies:?}");
        }
        let purged = [("200 OK", job), ("200 OK", starting), ("200 OK", "[]"), ("404 Not Found", "job not found")];
        assert!(await_success(&recording_api_with(&purged).0, "web", Proof::Required, HEALTH_TIMEOUT).is_err());
    }
}
