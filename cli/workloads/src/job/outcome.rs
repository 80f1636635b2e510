//! What a command that has waited for a job checks before it reports success.

use super::status::read_health;
use crate::health;
use anyhow::{Context, Result};
use cli_base::client::{Endpoint, encode};
use cli_base::program::Program;
use nomad_api::replies::JobRoutes;
use std::process::ExitCode;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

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

/// Waits until the nodes have the job's ports and routes. Servers of earlier releases report nothing.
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
