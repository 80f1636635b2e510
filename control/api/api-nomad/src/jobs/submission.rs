//! Job submissions: the source text and variables that a job was submitted with.

use crate::errors::if_not_found;
use crate::jobs::blocking_query_job;
use api_core::lookup::find_job;
use api_core::request::AppState;
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError};
use axum::extract::{Path, State};
use cluster_state::Table;
use model::{Job, JobSource};
use nomad_api::replies;
use std::sync::Arc;

/// Adds the source to a job that is about to be registered. Returns a warning if it cannot be kept.
pub(super) fn attach_source(job: &mut Job, submission: Option<nomad_api::JobSubmission>) -> Option<String> {
    let submission = submission.filter(|submission| !submission.source.is_empty())?;
    let source = JobSource {
        text: submission.source,
        format: submission.format,
        variable_files: submission.variables,
        variables: submission.variable_flags.unwrap_or_default(),
    };
    if source.size() > JobSource::BYTES_MAX {
        let bytes = source.size();
        let max = JobSource::BYTES_MAX;
        return Some(format!(
            "The job source was not stored: with its variables it is {bytes} bytes, and the limit is {max}."
        ));
    }

    job.source = Some(Arc::new(source));
    None
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let invalid = |text: &str| {
        HttpError::bad_request(format!(
            "Unable to parse job submission version parameter `{text}`: expected a non-negative integer"
        ))
    };
    let version = options.get("version").map(|text| text.parse::<u64>().map_err(|_| invalid(text))).transpose()?;
    blocking_query_job(&state, &options, &id, &[Table::Jobs], |catalog| {
        let job = find_job(catalog, &options, &id).map_err(|error| if_not_found("job source not found", error))?;
        let version = version.unwrap_or(job.version);
        let source = catalog.jobs().source(&job.id, version);
        let source = source.ok_or_else(|| HttpError::not_found("job source not found"))?;
        Ok(replies::JobSubmissionResponse {
            namespace: job.id.namespace().to_owned(),
            job_id: job.id.name().to_owned(),
            version,
            job_modify_index: catalog.jobs().indices(&job.id).map_or(0, |indices| indices.job_modified.0),
            source: source.text.clone(),
            format: source.format.clone(),
            variables: source.variable_files.clone(),
            variable_flags: source.variables.clone(),
        })
    })
    .await
}
