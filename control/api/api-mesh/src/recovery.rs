//! The jobs that wait for a user after the loss of all servers.

use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, json_response};
use axum::extract::State;
use model::Job;
use nomad_api::replies::{HeldJob, HeldJobsResponse};
use server::nodes::adoption::{accept_commands, awaiting_user};

pub(crate) async fn list_jobs(State(state): AppState, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let jobs = awaiting_user(&catalog).iter().map(|job| held_job(job, String::new())).collect();
    Ok(json_response(&state, &options, catalog.index(), &HeldJobsResponse { jobs }))
}

/// Submits the service and system jobs as they are. Batch jobs stay as they are, because they might repeat work.
pub(crate) async fn accept_jobs(State(state): AppState, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let mut jobs = Vec::new();
    for job in awaiting_user(&catalog).iter().filter(|job| !job.kind.is_batch()) {
        // A job that is refused gets its error in the response, and does not stop the others.
        let mut error = String::new();
        for command in accept_commands(&catalog, job) {
            if let Err(failure) = state.replica().propose(command).await {
                tracing::warn!(job = %job.id, error = %failure, "failed to accept a job that was taken over");
                error = failure.to_string();
                break;
            }
        }
        jobs.push(held_job(job, error));
    }
    Ok(json_response(&state, &options, state.snapshot().index(), &HeldJobsResponse { jobs }))
}

fn held_job(job: &Job, error: String) -> HeldJob {
    HeldJob {
        namespace: job.id.namespace().to_owned(),
        id: job.id.name().to_owned(),
        kind: job.kind.as_str().to_owned(),
        version: job.version,
        error,
    }
}
