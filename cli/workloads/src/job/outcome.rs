//! What a command that has waited for a job checks before it reports success.

use super::status::read_health;
use crate::health;
use anyhow::{Context, Result};
use cli_base::client::{Endpoint, encode};
use cli_base::program::Program;
use nomad_api::replies::JobRoutes;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The default of `healthy_deadline`.
pub const HEALTH_TIMEOUT: Duration = Duration::from_secs(300);

/// The exit code for a failure that Nomad does not report. Its scripts get the code that they know.
pub fn failure() -> ExitCode {
    if Program::current() == Program::Meshctl { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Checks a job whose deployment has succeeded, which may have been long ago.
pub fn confirm(endpoint: &Endpoint, id: &str) -> Result<ExitCode> {
    let is_down = |health: &nomad_api::replies::JobHealth| health.state == "Failed" && health.healthy == 0;
    if let Some(down) = read_health(endpoint, id).filter(is_down) {
        health::print_last(health::sections(endpoint, &down.causes, down.omitted_causes, &[]));
        eprintln!("Job {id:?} is deployed, but none of its allocations works");
        return Ok(failure());
    }
    confirm_routes(endpoint, id)
}

/// Checks a job without a deployment. It is followed only until its replacements are ready to start.
pub fn confirm_start(endpoint: &Endpoint, id: &str) -> Result<ExitCode> {
    let mut told = String::new();
    loop {
        let causes = read_health(endpoint, id).unwrap_or_default().causes;
        let Some(cause) = causes.into_iter().find(|cause| cause.kind == "preparation") else {
            return confirm_routes(endpoint, id);
        };
        if cause.severity == "error" {
            health::print_last(health::sections(endpoint, &[cause], 0, &[]));
            return Ok(failure());
        }
        if cause.message != told {
            println!("    {}", cause.message);
            told = cause.message;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until all of a job's allocations are healthy, which only a deployment has done already.
pub fn await_health(endpoint: &Endpoint, id: &str, timeout: Duration) -> Result<ExitCode> {
    let began = Instant::now();
    let mut has_waited = false;
    while let Some(health) = read_health(endpoint, id).filter(|health| health.healthy < health.desired) {
        if matches!(health.state.as_str(), "Failed" | "Stopped") || began.elapsed() > timeout {
            health::print_last(health::sections(endpoint, &health.causes, health.omitted_causes, &[]));
            eprintln!("Job {id:?} has {} of {} healthy allocations", health.healthy, health.desired);
            return Ok(failure());
        }
        if !std::mem::replace(&mut has_waited, true) {
            println!("    Waiting for the allocations to become healthy");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    // Routes exist only for healthy instances.
    if has_waited { confirm_routes(endpoint, id) } else { Ok(ExitCode::SUCCESS) }
}

/// Waits until the nodes have the job's ports and routes.
pub fn routes(endpoint: &Endpoint, id: &str) -> Result<JobRoutes> {
    let reply = endpoint.get_optional(&format!("/v1/mesh/job/{}/routes", encode(id)));
    Ok(reply.context("failed to check the job's ports and routes")?.unwrap_or_default())
}

pub fn confirm_routes(endpoint: &Endpoint, id: &str) -> Result<ExitCode> {
    let JobRoutes { failures, warnings } = routes(endpoint, id)?;
    for warning in warnings {
        eprintln!("Warning: {warning}");
    }
    for problem in &failures {
        eprintln!("Job {id:?} is registered, but a route has no effect: {problem}");
    }
    Ok(if failures.is_empty() { ExitCode::SUCCESS } else { failure() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::recording_api_with;

    #[test]
    fn a_job_without_a_deployment_has_started_only_when_it_is_healthy() {
        let starting = ("200 OK", r#"{ "State": "Degraded", "Desired": 2, "Healthy": 1 }"#);
        let healthy = ("200 OK", r#"{ "State": "Healthy", "Desired": 2, "Healthy": 2 }"#);
        let code = |replies: &[_], timeout| await_health(&recording_api_with(replies).0, "web", timeout).unwrap();
        assert_eq!(code(&[starting, healthy, ("200 OK", "{}")], HEALTH_TIMEOUT), ExitCode::SUCCESS);
        assert_eq!(code(&[starting], Duration::ZERO), ExitCode::FAILURE);
    }
}
