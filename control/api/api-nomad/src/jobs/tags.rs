//! Tags of job versions, and the diffs of a job's history, which may be against a tagged version.

use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::identifiers::Name;
use api_core::request::params::{QueryOptions, number};
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Command, TagChange};
use http_util::read_body;
use model::{Job, JobId};
use nomad_api::{JobDiff, diff_jobs};
use serde::Deserialize;
use serde_json::json;

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct TagRequest {
    version: Option<u64>,
    /// Takes the place of `Version`, which Go's client always sends.
    latest: bool,
    description: Option<String>,
}

pub(crate) async fn apply(
    State(state): AppState,
    Path((id, name)): Path<(Name, String)>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: TagRequest = if body.is_empty() { TagRequest::default() } else { read_body(&body)? };
    let version = request.version.filter(|_| !request.latest);
    let description = request.description.unwrap_or_default();
    let job_id = options.job_id(&id);
    let change = TagChange::Apply { version, name: name.clone(), description: description.clone() };
    let index = state.propose(Command::TagJobVersion { job_id: job_id.clone(), change }).await?.index;

    // The catalog sets the tag's time, so read it back.
    let catalog = state.snapshot();
    let tag =
        catalog.jobs().tagged_version(&job_id, &name).and_then(|job| catalog.jobs().version_tag(&job_id, job.version));
    let time = tag.map_or(0, |tag| tag.tagged_at.0);
    let reply = json!({ "Name": name, "Description": description, "TaggedTime": time, "Index": index.0 });
    Ok(json_response(&state, &options, index, &reply))
}

pub(crate) async fn unset(
    State(state): AppState,
    Path((id, name)): Path<(Name, String)>,
    options: QueryOptions,
) -> ApiResult {
    let command = Command::TagJobVersion { job_id: options.job_id(&id), change: TagChange::Unset { name } };
    let index = state.propose(command).await?.index;
    Ok(json_response(&state, &options, index, &json!({ "Index": index.0 })))
}

pub(super) fn tag_of(catalog: &Catalog, job: &Job) -> Option<nomad_api::VersionTag> {
    catalog.jobs().version_tag(&job.id, job.version).map(|tag| nomad_api::VersionTag {
        name: Some(tag.name.clone()),
        description: Some(tag.description.clone()),
        tagged_time: Some(tag.tagged_at.0),
        ..Default::default()
    })
}

/// Compares every version with the one that `?diff_tag` or `?diff_version` names. Without these, and with `?diffs`,
/// compares each but the oldest with its predecessor.
pub(super) fn diffs(
    catalog: &Catalog,
    options: &QueryOptions,
    id: &JobId,
    versions: &[nomad_api::Job],
) -> Result<Option<Vec<JobDiff>>, HttpError> {
    let base = match (options.get("diff_tag"), number(options, "diff_version")?) {
        (Some(_), Some(_)) => return Err(HttpError::bad_request("set either diff_tag or diff_version, not both")),
        (Some(name), None) => {
            let job = catalog.jobs().tagged_version(id, name);
            job.ok_or_else(|| HttpError::bad_request(format!("tag {name:?} not found")))?.version
        }
        (None, Some(version)) => version,
        (None, None) => {
            let pairs = versions.iter().zip(versions.iter().skip(1));
            return Ok(options.is_true("diffs").then(|| pairs.map(|(new, old)| diff_jobs(Some(old), new)).collect()));
        }
    };
    let found = versions.iter().find(|job| job.version == Some(base));
    let base = found.ok_or_else(|| HttpError::bad_request(format!("version {base} not found")))?;
    Ok(Some(versions.iter().map(|job| diff_jobs(Some(base), job)).collect()))
}
