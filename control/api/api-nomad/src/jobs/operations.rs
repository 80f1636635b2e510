//! Operations on a job: dispatch, forced periodic launch, evaluate, mark as stable, and revert.

use crate::errors::{check_same_id, if_not_found, invalid, prefixed, refused, rejected};
use crate::jobs::{Registration, propose_job};
use api_core::lookup::find_job;
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, State};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use catalog::Catalog;
use cluster_state::{Command, EvalTrigger, Evaluation, RecoveryHold};
use model::{Job, JobId};
use nomad_api::replies;
use serde::Deserialize;
use serde_json::json;
use server::ServerState;
use server::raft::ProposeError;
use server::scheduling::child_jobs::{Dispatch, dispatched, forced_launch};
use server::state::evals;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct DispatchRequest {
    /// Encoded as base64.
    payload: Option<String>,
    meta: Option<BTreeMap<String, String>>,
    id_prefix_template: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct StableRequest {
    #[serde(rename = "JobID")]
    job_id: String,
    job_version: u64,
    stable: bool,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct EvaluateRequest {
    #[serde(rename = "JobID")]
    job_id: String,
    eval_options: EvalOptions,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct EvalOptions {
    force_reschedule: bool,
}

pub(crate) async fn dispatch(
    State(state): AppState,
    Path(id): Path<Name>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: DispatchRequest = read_body(&body)?;
    let payload = request.payload.unwrap_or_default();
    let payload = BASE64_STANDARD.decode(payload);
    let payload = payload.map_err(|_| HttpError::bad_request("invalid Payload: expected base64"))?;
    let token = options.get("idempotency_token").unwrap_or_default().to_owned();

    state.read_barrier().await?;
    crate::operator::scheduler::check_accepts_jobs(&state.snapshot())?;
    let parent = find_job(&state.snapshot(), &options, &id).cloned();
    let parent = parent.map_err(|error| rejected(&options, if_not_found("parameterized job not found", error)))?;
    let dispatch = Dispatch {
        payload,
        meta: request.meta.unwrap_or_default(),
        id_prefix: request.id_prefix_template,
        token: token.clone(),
    };
    let child = dispatched(&parent, dispatch).map_err(|error| invalid(&options, error.to_string()))?;

    let child_id = child.id.clone();
    let eval = evals::for_job(&child, EvalTrigger::JobRegister);
    let eval_id = eval.id;
    let is_periodic = child.periodic.is_some();
    let index = state.propose(Command::DispatchJob { child: Box::new(child), eval }).await?.index;

    // If an earlier dispatch has used the token, the command has changed nothing. Respond with the job of that
    // dispatch.
    if !token.is_empty() {
        state.read_barrier().await?;
    }
    let existing =
        find_by_idempotency_token(&state.snapshot(), &parent.id, &token).filter(|existing| *existing != child_id);
    // A periodic child has no allocations itself, so there is no evaluation to monitor.
    let has_eval = existing.is_none() && !is_periodic;
    let response = replies::JobDispatchResponse {
        dispatched_job_id: existing.unwrap_or(child_id).name().to_owned(),
        eval_id: if has_eval { eval_id.to_string() } else { String::new() },
        eval_create_index: if has_eval { index.0 } else { 0 },
        job_create_index: index.0,
        index: index.0,
    };
    Ok(json_response(&state, &options, index, &response))
}

/// The job that an earlier dispatch with this token created.
fn find_by_idempotency_token(catalog: &Catalog, parent: &JobId, token: &str) -> Option<JobId> {
    let mut children =
        catalog.jobs().children(parent).filter(|child| !token.is_empty() && child.dispatch_token == token);
    children.next().map(|child| child.id.clone())
}

pub(crate) async fn force_periodic(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let job = find_job(&state.snapshot(), &options, &id).cloned().map_err(|error| rejected(&options, error))?;
    if job.periodic.is_none() {
        return Err(invalid(&options, "can't force launch non-periodic job"));
    }
    if job.schedule().is_none() {
        let next_step = "it is parameterized, so dispatch it and force the dispatched job";
        return Err(invalid(&options, format!("force launch for job {:?} failed: {next_step}", job.id.name())));
    }

    let command = forced_launch(&job);
    let Command::LaunchPeriodic { eval, .. } = &command else {
        return Err(HttpError::internal("failed to force a periodic launch: unexpected command"));
    };
    let eval_id = eval.id.to_string();
    propose_with_eval(&state, &options, command, eval_id).await
}

pub(crate) async fn evaluate(
    State(state): AppState,
    Path(id): Path<Name>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: EvaluateRequest = if body.is_empty() { EvaluateRequest::default() } else { read_body(&body)? };
    check_same_id(&options, &id, &request.job_id, "JobID not same as job name")?;
    state.read_barrier().await?;
    let job = find_job(&state.snapshot(), &options, &id).cloned().map_err(|error| rejected(&options, error))?;
    if job.is_template() {
        let kind = if job.periodic.is_some() { "periodic" } else { "parameterized" };
        return Err(invalid(&options, format!("can't evaluate {kind} job")));
    }

    let eval = Evaluation {
        force_reschedule: request.eval_options.force_reschedule,
        ..evals::for_job(&job, EvalTrigger::JobRegister)
    };
    let eval_id = eval.id.to_string();
    propose_with_eval(&state, &options, Command::UpsertEvals(vec![eval]), eval_id).await
}

/// The scheduler does nothing for a job that is known only from its nodes.
pub(super) fn check_is_accepted(catalog: &Catalog, job: &Job) -> Result<(), HttpError> {
    if catalog.recovery_hold(&job.id) != Some(RecoveryHold::AwaitsUser) {
        return Ok(());
    }
    Err(HttpError::bad_request(format!(
        "job {:?} was recovered from its nodes; first submit it, or run `meshctl operator recovered-jobs -accept`",
        job.id.name()
    )))
}

pub(super) async fn propose_with_eval(
    state: &ServerState,
    options: &QueryOptions,
    command: Command,
    eval_id: String,
) -> ApiResult {
    let index = state.propose(command).await.map_err(|error| refused(options, error))?.index;
    let response = replies::JobEvalResponse {
        eval_id,
        eval_create_index: index.0,
        job_modify_index: index.0,
        index: index.0,
        known_leader: true,
        ..Default::default()
    };
    Ok(json_response(state, options, index, &response))
}

pub(crate) async fn set_stable(
    State(state): AppState,
    Path(id): Path<Name>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let StableRequest { job_id, job_version: version, stable } = read_body(&body)?;
    check_job_id(&options, &id, &job_id)?;
    let applied = state.propose(Command::MarkStable { job_id: options.job_id(&id), version, stable }).await;
    let index = applied
        .map_err(|error| match error {
            ProposeError::Refused(_) => prefixed(&unknown_version(&options, &id, version), &refused(&options, error)),
            _ => error.into(),
        })?
        .index;
    Ok(json_response(&state, &options, index, &json!({ "JobModifyIndex": index.0, "Index": index.0 })))
}

/// A body without the job's id is probably incomplete, and would select version 0.
fn check_job_id(options: &QueryOptions, path: &str, body: &str) -> Result<(), HttpError> {
    if options.compatibility_mode && body.is_empty() {
        return Err(HttpError::bad_request("JobID must be specified in the body"));
    }
    check_same_id(options, path, body, "Job ID does not match")
}

fn unknown_version(options: &QueryOptions, id: &str, version: u64) -> String {
    format!("job {id:?} in namespace {:?} at version {version} not found", options.namespace())
}

pub(crate) async fn revert(
    State(state): AppState,
    Path(id): Path<Name>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: nomad_api::JobRevertRequest = read_body(&body)?;
    check_job_id(&options, &id, &request.job_id)?;
    change_job(&state, &options, &id, |catalog, job| {
        if let Some(expected) = request.enforce_prior_version.filter(|expected| *expected != job.version) {
            let text = format!("Current job has version {}; enforcing version {expected}", job.version);
            return Err(HttpError::bad_request(text));
        }
        // Reverting a stopped job to its current version starts it again.
        if request.job_version == job.version && !job.stopped {
            return Err(HttpError::bad_request(format!("can't revert to current version: {}", job.version)));
        }

        let Some(version) = catalog.jobs().versions(&job.id).iter().find(|job| job.version == request.job_version)
        else {
            let problem = unknown_version(&options, &id, request.job_version);
            return Err(HttpError::not_found(format!("{problem}; see `meshctl job history`")));
        };

        // The version is registered anew, with the source that it was submitted with.
        let source = catalog.jobs().source(&job.id, request.job_version).cloned();
        Ok(Job { source, stopped: false, ..Job::clone(version) })
    })
    .await
}

/// Registers a job derived from the current one. Fails if the job is modified concurrently.
async fn change_job(
    state: &ServerState,
    options: &QueryOptions,
    id: &Name,
    derive: impl FnOnce(&Catalog, &Arc<Job>) -> Result<Job, HttpError>,
) -> ApiResult {
    state.read_barrier().await?;
    let (job, index) = {
        let catalog = state.snapshot();
        let missing = |error| rejected(options, if_not_found(&format!("job {:?} not found", &**id), error));
        let job = find_job(&catalog, options, id).map_err(missing)?;
        let index = catalog.jobs().indices(&job.id).map(|indices| indices.job_modified);
        (derive(&catalog, job).map_err(|error| rejected(options, error))?, index)
    };

    let mut warnings = Vec::new();
    if job.multiregion.is_some() {
        warnings.push(format!("This changes the multiregion job only in region `{}`.", state.region()));
    }
    let response =
        propose_job(state, options, Registration { job, enforce_index: index, priority: None, warnings }).await?;
    Ok(json_response(state, options, model::Index(response.index), &response))
}

/// Restarts a job by replacing its allocations, as an update would.
pub(crate) async fn restart(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let job = find_job(&state.snapshot(), &options, &id)?.clone();
    check_is_accepted(&state.snapshot(), &job)?;
    let eval = evals::for_job(&job, EvalTrigger::JobRegister);
    let eval_id = eval.id.to_string();
    propose_with_eval(&state, &options, Command::RestartJob { job_id: job.id.clone(), eval }, eval_id).await
}
