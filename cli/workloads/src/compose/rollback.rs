//! Brings back what ran before a failed `up`, where the servers do not do that by themselves.

use super::progress::{Observation, is_wanted, tasks};
use super::record::{Deployed, job_url};
use anyhow::Result;
use compose::{Kind, Service};
use nomad_api::{Deployment, Job, JobRegisterRequest};
use serde::de::IgnoredAny;
use serde_json::json;

/// A job whose instances ran.
pub(super) struct Fallback {
    job: Box<Job>,
    /// That of those instances.
    version: u64,
    /// The new job does not have it among its versions.
    is_purged: bool,
}

impl Fallback {
    pub fn of_running(deployed: &Deployed, job: &str) -> Result<Option<Self>> {
        let allocs = deployed.allocs(job)?;
        let running = allocs.iter().filter(|alloc| is_wanted(alloc) && alloc.client_status == "running");
        let Some(version) = running.map(|alloc| alloc.job_version).max() else { return Ok(None) };
        Ok(Some(Self { job: deployed.endpoint.get(&job_url(job, ""))?, version, is_purged: false }))
    }

    /// For a job that is about to be purged, because its type changes or it was stopped.
    pub fn before_purge(deployed: &Deployed, id: &str) -> Result<Option<Self>> {
        if let Some(running) = Self::of_running(deployed, id)? {
            return Ok(Some(Self { is_purged: true, ..running }));
        }
        let stored: Option<Box<Job>> = deployed.endpoint.get_optional(&job_url(id, ""))?;
        // A batch job would do its work again.
        let Some(mut job) = stored.filter(|job| job.stop == Some(true) && job.kind.as_deref() != Some("batch")) else {
            return Ok(None);
        };
        job.stop = Some(false);
        Ok(Some(Self { version: job.version.unwrap_or_default(), job, is_purged: true }))
    }

    /// Returns whether it has submitted the earlier job. It does not if the failed version may have converted a volume's data.
    pub fn restore(self, deployed: &Deployed, service: &Service, failed: u64, seen: &Observation) -> Result<bool> {
        let id = service.job.id.name();
        let mut new_tasks = seen.allocs.iter().filter(|alloc| alloc.job_version == failed).flat_map(tasks);
        let has_data = !service.volumes.is_empty();
        if has_data && new_tasks.any(|task| task.started_at.is_some()) {
            return Ok(false);
        }
        // The servers may have reverted it, or somebody else has changed or stopped it.
        let current: Job = deployed.endpoint.get(&job_url(id, ""))?;
        if current.version != Some(failed) || current.stop == Some(true) {
            return Ok(false);
        }
        if self.is_purged {
            deployed.purge(&[id])?;
            let request = JobRegisterRequest { job: Some(*self.job), ..Default::default() };
            deployed.endpoint.put::<IgnoredAny>("/v1/jobs", &request)?;
            return Ok(true);
        }
        // The servers revert the others. A batch job has no deployment.
        let is_ours = service.kind == Kind::Background || (has_data && seen.deployment.is_some());
        if !is_ours || self.version == failed {
            return Ok(false);
        }
        let request = json!({ "JobID": id, "JobVersion": self.version, "EnforcePriorVersion": failed });
        deployed.endpoint.put::<IgnoredAny>(&job_url(id, "/revert"), &request)?;
        Ok(true)
    }
}

/// A task that restarts, or a failed instance of a system job, would keep the deployment and its revert waiting until the deadline.
pub(super) fn fail_deployment(deployed: &Deployed, job: &str, seen: &Observation) -> Result<()> {
    let Some(deployment) = seen.deployment.as_ref().filter(|deployment| deployment.status == "running") else {
        return Ok(());
    };
    let failed = deployed.endpoint.put::<IgnoredAny>(&format!("/v1/deployment/fail/{}", deployment.id), &json!({}));
    // The servers may have been faster.
    let now: Option<Deployment> = deployed.endpoint.get(&job_url(job, "/deployment"))?;
    if now.is_some_and(|now| now.id == deployment.id && now.status == "running") { failed.map(drop) } else { Ok(()) }
}
