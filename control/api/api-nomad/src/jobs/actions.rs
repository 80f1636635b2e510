//! Task actions: commands that a job defines for operators to run in its tasks.

use crate::jobs::blocking_query_job;
use api_core::lookup::{find_alloc, find_job};
use api_core::node_client::forward_to_node;
use api_core::request::AppState;
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError};
use axum::extract::{Path, Request, State};
use axum::http::Uri;
use cluster_state::Table;
use model::Allocation;
use nomad_api::replies;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

/// The route of [`run`], which is authorized for the allocation in its query.
pub const ACTION_PATH: &str = "/v1/job/{id}/action";
/// The parameter with the allocation's id.
pub const ALLOC_PARAM: &str = "allocID";

pub(crate) async fn list(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    blocking_query_job(&state, &options, &id, &[Table::Jobs], |catalog| {
        let job = find_job(catalog, &options, &id)?;
        let tasks = job.groups.iter().flat_map(|group| group.tasks.iter().map(move |task| (group, task)));
        let actions = tasks.flat_map(|(group, task)| {
            task.actions.iter().map(move |action| replies::JobAction {
                name: action.name.clone(),
                task_name: task.name.clone(),
                task_group_name: group.name.clone(),
            })
        });
        Ok(actions.collect::<Vec<_>>())
    })
    .await
}

/// Runs an action in an allocation, as defined by the allocation's version of the job. The request is forwarded to the
/// node as an exec.
pub(crate) async fn run(
    State(state): AppState,
    Path(job): Path<String>,
    options: QueryOptions,
    mut request: Request,
) -> ApiResult {
    // The request was authorized for the allocation in the query, which must belong to the job in the path.
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let required = |name: &str| options.get(name).filter(|value| !value.is_empty()).ok_or_else(|| missing(name));
    let alloc = find_alloc(&catalog, required(ALLOC_PARAM)?)?;
    if alloc.job_id().name() != job {
        return Err(HttpError::not_found(format!("allocation {} does not belong to job {job}", alloc.id)));
    }

    let task = required("task")?;
    let action = required("action")?;
    let command = command(alloc, task, action).ok_or_else(|| {
        HttpError::not_found(format!("task {task} of allocation {} has no action {action}", alloc.id))
    })?;

    // Turn the request into an exec of the action's command.
    let escape = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    let query = format!("task={}&tty={}&command={}", escape(task), options.is_true("tty"), escape(&command));
    let path = format!("/v1/client/allocation/{}/exec", alloc.id);
    *request.uri_mut() =
        format!("{path}?{query}").parse::<Uri>().map_err(|error| HttpError::internal(error.to_string()))?;
    forward_to_node(&state, alloc.node_id, &path, request).await
}

fn missing(name: &str) -> HttpError {
    HttpError::bad_request(format!("{name} is required; `/v1/job/JOB/actions` lists the actions"))
}

/// The action's command and arguments, as JSON.
fn command(alloc: &Allocation, task: &str, action: &str) -> Option<String> {
    let task = alloc.task_group()?.tasks.iter().find(|known| known.name == task)?;
    let action = task.actions.iter().find(|known| known.name == action)?;
    let argv: Vec<&String> = std::iter::once(&action.command).chain(&action.args).collect();
    Some(json!(argv).to_string())
}
