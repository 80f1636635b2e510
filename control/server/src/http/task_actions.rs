//! Actions: commands that a job's tasks have for operators.

use super::allocs::find_alloc;
use super::answer::{Answer, HttpError};
use super::client::pass;
use super::identifiers::Name;
use super::jobs::{find, show_of};
use super::options::Options;
use crate::raft::replica::ServerState;
use axum::extract::{Path, Request, State};
use axum::http::Uri;
use model::{Allocation, Table};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// The parameter with the allocation's id.
pub(super) const ALLOC: &str = "allocID";

pub(super) async fn list(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    show_of(&member, &options, &id, &[Table::Jobs], |catalog| {
        let job = find(catalog, &options, &id)?;
        let tasks = job.groups.iter().flat_map(|group| group.tasks.iter().map(move |task| (group, task)));
        let actions = tasks.flat_map(|(group, task)| {
            let shown = |name| json!({ "Name": name, "TaskName": task.name, "TaskGroupName": group.name });
            task.actions.iter().map(move |action| shown(&action.name))
        });
        Ok(actions.collect::<Vec<_>>())
    })
    .await
}

/// Runs an action in an allocation of the job, as the allocation's version of the job describes it. The rest is as when
/// any other program is run there.
pub(super) async fn run(
    State(member): Shared,
    Path(job): Path<String>,
    options: Options,
    mut request: Request,
) -> Answer {
    let catalog = options.settle(&member, &[]).await?;
    let needed = |name: &str| options.get(name).filter(|value| !value.is_empty()).ok_or_else(|| missing(name));
    let alloc = find_alloc(&catalog, needed(ALLOC)?)?;
    if alloc.job_id().name() != job {
        return Err(HttpError::not_found(format!("allocation {} is not one of job {job}", alloc.id)));
    }
    let (task, action) = (needed("task")?, needed("action")?);
    let command = command(alloc, task, action).ok_or_else(|| {
        HttpError::not_found(format!("task {task} of allocation {} has no action {action}", alloc.id))
    })?;
    let escape = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    let query = format!("task={}&tty={}&command={}", escape(task), options.is_true("tty"), escape(&command));
    let path = format!("/v1/client/allocation/{}/exec", alloc.id);
    *request.uri_mut() =
        format!("{path}?{query}").parse::<Uri>().map_err(|error| HttpError::internal(error.to_string()))?;
    pass(&member, alloc.node_id, &path, request).await
}

fn missing(name: &str) -> HttpError {
    HttpError::bad_request(format!("{name}: it is needed; `/v1/job/JOB/actions` lists what there is"))
}

/// The action's command and arguments, as JSON.
fn command(alloc: &Allocation, task: &str, action: &str) -> Option<String> {
    let task = alloc.task_group()?.tasks.iter().find(|known| known.name == task)?;
    let action = task.actions.iter().find(|known| known.name == action)?;
    let words: Vec<&String> = std::iter::once(&action.command).chain(&action.args).collect();
    Some(json!(words).to_string())
}
