//! The text that a job was submitted as.

use super::answer::{Answer, HttpError};
use super::identifiers::Name;
use super::jobs::{find, show_of};
use super::options::Options;
use crate::raft::replica::ServerState;
use axum::extract::{Path, State};
use catalog::Catalog;
use model::{Job, JobSource, Table, features};
use serde_json::json as json_value;
use std::sync::Arc;

/// Adds the source to a job that is about to be registered. Returns a warning if it cannot be kept.
pub(super) fn add(catalog: &Catalog, job: &mut Job, submission: Option<nomad_api::JobSubmission>) -> Option<String> {
    let submission = submission.filter(|submission| !submission.source.is_empty())?;
    let source = JobSource {
        text: submission.source,
        format: submission.format,
        variable_files: submission.variables,
        variables: submission.variable_flags.unwrap_or_default(),
    };
    if source.size() > JobSource::BYTES_MAX {
        let (bytes, most) = (source.size(), JobSource::BYTES_MAX);
        return Some(format!(
            "The job file is not kept: with its variables it has {bytes} bytes, and {most} are kept."
        ));
    }
    // While the cluster is being upgraded, some servers could not store it.
    job.source = Some(Arc::new(source)).filter(|_| catalog.feature_level() >= features::JOB_SOURCES);
    None
}

pub(super) async fn read(State(member): State<Arc<ServerState>>, Path(id): Path<Name>, options: Options) -> Answer {
    let wrong = |text: &str| HttpError::bad_request(format!("version: `{text}` is no number"));
    let version = options.get("version").map(|text| text.parse::<u64>().map_err(|_| wrong(text))).transpose()?;
    show_of(&member, &options, &id, &[Table::Jobs], |catalog| {
        let job = find(catalog, &options, &id)?;
        let version = version.unwrap_or(job.version);
        let source = catalog.job_source(&job.id, version);
        let source = source.ok_or_else(|| HttpError::not_found("job source not found"))?;
        Ok(json_value!({
            "Namespace": job.id.namespace(),
            "JobID": job.id.name(),
            "Version": version,
            "Source": source.text,
            "Format": source.format,
            "Variables": source.variable_files,
            "VariableFlags": source.variables,
        }))
    })
    .await
}
