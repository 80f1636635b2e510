//! Actions on a job: dispatch, launch of a periodic job, evaluation, restart, marking a version as
//! stable, and reverting.

use super::answer::{Answer, HttpError, json};
use super::body::Whole;
use super::identifiers::Name;
use super::jobs::find;
use super::options::Options;
use crate::raft::replica::ServerState;
use crate::scheduling::child_jobs::{Dispatch, dispatched, forced_launch};
use crate::state::evals;
use axum::extract::{Path, State};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use catalog::Catalog;
use http_util::read_body;
use model::{Command, EvalTrigger, Evaluation, Job, JobId};
use serde::Deserialize;
use serde_json::json as json_value;
use std::collections::BTreeMap;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct DispatchRequest {
    /// Encoded as base64.
    payload: Option<String>,
    meta: Option<BTreeMap<String, String>>,
    id_prefix_template: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct StableRequest {
    job_version: u64,
    stable: bool,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct EvaluateRequest {
    eval_options: EvalOptions,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct EvalOptions {
    force_reschedule: bool,
}

pub(super) async fn dispatch(State(member): Shared, Path(id): Path<Name>, options: Options, body: Whole) -> Answer {
    let request: DispatchRequest = read_body(&body)?;
    let payload = request.payload.unwrap_or_default();
    let payload = BASE64_STANDARD.decode(payload);
    let payload = payload.map_err(|_| HttpError::bad_request("Payload is not base64"))?;
    let token = options.get("idempotency_token").unwrap_or_default().to_owned();
    member.read_barrier().await?;
    super::scheduler::check_accepts_jobs(&member.snapshot())?;
    let parent = find(&member.snapshot(), &options, &id)?.clone();
    let asked = Dispatch {
        payload,
        meta: request.meta.unwrap_or_default(),
        id_prefix: request.id_prefix_template,
        token: token.clone(),
    };
    let child = dispatched(&parent, asked).map_err(HttpError::bad_request)?;
    let (child_id, eval) = (child.id.clone(), evals::for_job(&child, EvalTrigger::JobRegister));
    let eval_id = eval.id;
    let index = member.propose(Command::DispatchJob { child: Box::new(child), eval }).await?.index;
    if !token.is_empty() {
        member.read_barrier().await?;
    }
    let known = made_with(&member.snapshot(), &parent.id, &token).filter(|known| *known != child_id);
    let repeated = known.is_some();
    let answer = json_value!({
        "DispatchedJobID": known.unwrap_or(child_id).name(),
        "EvalID": if repeated { String::new() } else { eval_id.to_string() },
        "EvalCreateIndex": index.0,
        "JobCreateIndex": index.0,
        "Index": index.0,
    });
    Ok(json(&member, &options, index, &answer))
}

/// The job that an earlier dispatch with this token created.
fn made_with(catalog: &Catalog, parent: &JobId, token: &str) -> Option<JobId> {
    let mut children = catalog.children(parent).filter(|child| !token.is_empty() && child.dispatch_token == token);
    children.next().map(|child| child.id.clone())
}

pub(super) async fn force_periodic(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    member.read_barrier().await?;
    let job = find(&member.snapshot(), &options, &id)?.clone();
    if job.periodic.is_none() {
        return Err(HttpError::bad_request("can't force launch non-periodic job"));
    }
    let command = forced_launch(&job);
    let Command::LaunchPeriodic { eval, .. } = &command else {
        return Err(HttpError::internal("a launch is not one"));
    };
    let eval_id = eval.id.to_string();
    evaluated(&member, &options, command, eval_id).await
}

pub(super) async fn evaluate(State(member): Shared, Path(id): Path<Name>, options: Options, body: Whole) -> Answer {
    let request: EvaluateRequest = if body.is_empty() { EvaluateRequest::default() } else { read_body(&body)? };
    member.read_barrier().await?;
    let job = find(&member.snapshot(), &options, &id)?.clone();
    if job.is_template() {
        let kind = if job.periodic.is_some() { "periodic" } else { "parameterized" };
        return Err(HttpError::bad_request(format!("can't evaluate {kind} job")));
    }
    let eval = Evaluation {
        force_reschedule: request.eval_options.force_reschedule,
        ..evals::for_job(&job, EvalTrigger::JobRegister)
    };
    let eval_id = eval.id.to_string();
    evaluated(&member, &options, Command::UpsertEvals(vec![eval]), eval_id).await
}

pub(super) async fn restart(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    member.read_barrier().await?;
    let job = find(&member.snapshot(), &options, &id)?.clone();
    let eval = evals::for_job(&job, EvalTrigger::JobRegister);
    let eval_id = eval.id.to_string();
    evaluated(&member, &options, Command::RestartJob { job_id: job.id.clone(), eval }, eval_id).await
}

async fn evaluated(member: &ServerState, options: &Options, command: Command, eval_id: String) -> Answer {
    let index = member.propose(command).await?.index;
    let answer = json_value!({
        "EvalID": eval_id,
        "EvalCreateIndex": index.0,
        "JobModifyIndex": index.0,
        "Index": index.0,
    });
    Ok(json(member, options, index, &answer))
}

pub(super) async fn set_stable(State(member): Shared, Path(id): Path<Name>, options: Options, body: Whole) -> Answer {
    let StableRequest { job_version: version, stable } = read_body(&body)?;
    let index = member.propose(Command::MarkStable { job_id: options.job_id(&id), version, stable }).await?.index;
    Ok(json(&member, &options, index, &json_value!({ "JobModifyIndex": index.0, "Index": index.0 })))
}

pub(super) async fn revert(State(member): Shared, Path(id): Path<Name>, options: Options, body: Whole) -> Answer {
    let request: nomad_api::JobRevertRequest = read_body(&body)?;
    change_job(&member, &options, &id, |catalog, job| {
        if let Some(expected) = request.enforce_prior_version.filter(|expected| *expected != job.version) {
            let text = format!("Current job has version {}; enforcing version {expected}", job.version);
            return Err(HttpError::bad_request(text));
        }
        if request.job_version == job.version && !job.stopped {
            return Err(HttpError::bad_request(format!("can't revert to current version: {}", job.version)));
        }
        let wanted = catalog.job_versions(&job.id).iter().find(|job| job.version == request.job_version);
        let missing = || HttpError::not_found(format!("job version {} not found", request.job_version));
        let source = catalog.job_source(&job.id, request.job_version).cloned();
        wanted.map(|job| Job { source, ..Job::clone(job) }).ok_or_else(missing)
    })
    .await
}

/// Registers a job derived from the current one. Fails if somebody else changes the job in between.
async fn change_job(
    member: &ServerState,
    options: &Options,
    id: &Name,
    make: impl FnOnce(&Catalog, &Arc<Job>) -> Result<Job, HttpError>,
) -> Answer {
    member.read_barrier().await?;
    let (job, index) = {
        let catalog = member.snapshot();
        let job = find(&catalog, options, id)?;
        let index = catalog.job_indices(&job.id).map(|indices| indices.job_modified);
        (make(&catalog, job)?, index)
    };
    super::jobs::propose_job(member, options, job, index, None, None).await
}
