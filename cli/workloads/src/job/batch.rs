//! The flag `-wait`: follows a batch job to its end, prints its output, and exits with its result.

use super::{job_path, logs};
use crate::{eval, health};
use anyhow::{Context, Result, ensure};
use cli_base::client::{Endpoint, encode, is_transient};
use nomad_api::replies::JobHealth;
use nomad_api::{AllocationListStub, Evaluation};
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Refuses a job that would never end by itself.
pub fn check_waitable(job: &model::Job) -> Result<()> {
    ensure!(job.kind.is_batch(), "-wait is for batch jobs; without it, the command waits until this job is healthy");
    ensure!(
        !job.is_template(),
        "this job runs only when it is launched; use -wait with `job dispatch` or `job periodic force`"
    );
    ensure!(job.multiregion.is_none(), "-wait follows a job in one region; run this one without it");
    Ok(())
}

/// Waits for the job of the evaluation, also while it has no room.
pub fn wait_for_eval(endpoint: &Endpoint, eval_id: &str) -> Result<ExitCode> {
    if eval::monitor(endpoint, eval_id, false)? == ExitCode::FAILURE {
        return Ok(ExitCode::FAILURE);
    }
    let eval: Evaluation = endpoint.get(&format!("/v1/evaluation/{eval_id}"))?;
    wait(&endpoint.with_namespace(&eval.namespace), &eval.job_id)
}

pub fn wait(endpoint: &Endpoint, id: &str) -> Result<ExitCode> {
    let has_ended = {
        let endpoint = endpoint.clone();
        let id = id.to_owned();
        move || await_end(&endpoint, &id).map(drop)
    };
    logs::follow_until(endpoint, id, has_ended)?;

    let JobHealth { state, causes, omitted_causes, .. } = await_end(endpoint, id)?;
    if state == "Complete" {
        println!("==> Job {id:?} has completed");
        return Ok(ExitCode::SUCCESS);
    }
    health::print_last(health::sections(endpoint, &causes, omitted_causes, &[]));
    eprintln!("Job {id:?} {}", if state == "Stopped" { "was stopped" } else { "has failed" });
    let allocs: Vec<AllocationListStub> = endpoint.get(&job_path(id, "/allocations"))?;
    Ok(exit_code(&allocs).map_or(ExitCode::FAILURE, ExitCode::from))
}

fn await_end(endpoint: &Endpoint, id: &str) -> Result<JobHealth> {
    let mut is_failing = false;
    loop {
        match endpoint.get::<JobHealth>(&format!("/v1/mesh/job/{}/health", encode(id))) {
            Ok(health) if matches!(health.state.as_str(), "Complete" | "Failed" | "Stopped") => return Ok(health),
            Ok(_) => is_failing = false,
            Err(error) if is_transient(&error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    eprintln!("failed to read the job's state: {error:#}; will retry");
                }
            }
            Err(error) => return Err(error).context("failed to read the job's result; it may still run"),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// That of the task that has failed last, if it has exited with one.
fn exit_code(allocs: &[AllocationListStub]) -> Option<u8> {
    let last = allocs.iter().filter(|alloc| alloc.client_status == "failed").max_by_key(|alloc| alloc.create_index)?;
    let failed = last.task_states.iter().flat_map(BTreeMap::values).filter(|task| task.failed);
    let exits = failed.flat_map(|task| &task.events).filter(|event| event.kind == "Terminated");
    u8::try_from(exits.max_by_key(|exit| exit.time)?.exit_code).ok().filter(|code| *code != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::decode;
    use serde_json::json;

    #[test]
    fn the_exit_code_is_that_of_the_last_attempt_and_never_zero() {
        let attempt = |index: u64, code: i32| {
            let task = json!({ "Failed": true, "Events": [{ "Type": "Terminated", "ExitCode": code }] });
            decode(json!({ "ClientStatus": "failed", "CreateIndex": index, "TaskStates": { "app": task } }))
        };
        assert_eq!(exit_code(&[attempt(2, 7), attempt(1, 3)]), Some(7));
        assert_eq!([0, 256, -1].map(|code| exit_code(&[attempt(1, code)])), [None; 3]);
    }
}
