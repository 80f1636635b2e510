//! Tags of job versions.

use super::Jobs;
use crate::{ApplyContext, Catalog};
use cluster_state::{JobRecord, Refusal, TagChange, VersionTag};
use model::{Job, JobId};
use std::sync::Arc;

impl Jobs {
    pub fn version_tag(&self, id: &JobId, version: u64) -> Option<&VersionTag> {
        self.by_id.get(id)?.tags.get(&version)
    }

    /// The version of the job that has this tag.
    pub fn tagged_version(&self, id: &JobId, name: &str) -> Option<&Arc<Job>> {
        let stored = self.by_id.get(id)?;
        let version = version_named(stored, name)?;
        stored.versions.iter().find(|job| job.version == version)
    }
}

impl Catalog {
    pub(crate) fn tag_version(&mut self, at: ApplyContext, id: &JobId, change: &TagChange) -> Result<(), Refusal> {
        let existing = self.jobs.existing(id)?;
        let refusal = |reason: String| Refusal::JobInvalid { id: id.clone(), reason };
        let mut stored = JobRecord::clone(existing);
        match change {
            TagChange::Apply { version, name, description } => {
                let tag = VersionTag { name: name.clone(), description: description.clone(), tagged_at: at.time };
                tag.validate().map_err(|reason| refusal(reason.into()))?;
                let version = version.unwrap_or(stored.newest().version);
                if !stored.versions.iter().any(|job| job.version == version) {
                    return Err(refusal(format!("version {version} not found; see `meshctl job history`")));
                }
                if let Some(other) = version_named(&stored, name).filter(|other| *other != version) {
                    return Err(refusal(format!(
                        "tag {name:?} already exists on version {other}; remove it with `meshctl job tag unset` first"
                    )));
                }

                // The limit is checked afterwards, because the tag may replace another one of the same version.
                stored.tags.insert(version, tag);
                if stored.tags.len() > VersionTag::PER_JOB_MAX {
                    let max = VersionTag::PER_JOB_MAX;
                    return Err(refusal(format!("reached the limit of {max} tags; see `meshctl job tag unset`")));
                }
            }
            TagChange::Unset { name } => {
                let Some(version) = version_named(&stored, name) else {
                    return Err(refusal(format!("tag {name:?} not found; see `meshctl job history`")));
                };
                stored.tags.remove(&version);
            }
        }
        self.put_job(at, stored);
        Ok(())
    }
}

fn version_named(stored: &JobRecord, name: &str) -> Option<u64> {
    stored.tags.iter().find(|(_, tag)| tag.name == name).map(|(version, _)| *version)
}
