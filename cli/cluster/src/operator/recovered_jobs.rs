//! `meshctl operator recovered-jobs`: the jobs that wait for a user after the loss of all servers.

use anyhow::{Result, bail};
use cli_base::client::Endpoint;
use cli_base::output::{Reply, table};
use nomad_api::replies::HeldJobsResponse;
use serde_json::json;

const PATH: &str = "/v1/mesh/recovery/jobs";

pub fn list(endpoint: &Endpoint, json: bool) -> Result<()> {
    endpoint.get::<Reply<HeldJobsResponse>>(PATH)?.print(json, describe)
}

fn describe(reply: HeldJobsResponse) -> String {
    if reply.jobs.is_empty() {
        return "No job waits to be accepted".to_owned();
    }
    let rows = reply.jobs.iter().map(|job| cells![job.id, job.namespace, job.kind, job.version]);
    let advice =
        "Nothing is placed for these jobs. Check them with `meshctl job inspect`, then submit them or use -accept.";
    format!("{}\n\n{advice}", table(["ID", "Namespace", "Type", "Version"], rows))
}

pub fn accept(endpoint: &Endpoint) -> Result<()> {
    let reply: HeldJobsResponse = endpoint.put(PATH, &json!({}))?;
    let (accepted, refused): (Vec<_>, Vec<_>) = reply.jobs.iter().partition(|job| job.error.is_empty());
    println!("Accepted {} jobs", accepted.len());
    for job in &refused {
        eprintln!("Failed to accept job {} in namespace {}: {}", job.id, job.namespace, job.error);
    }
    if !refused.is_empty() {
        bail!("{} jobs are still not scheduled; correct and submit them with `meshctl job run`", refused.len());
    }
    Ok(())
}
