//! The jobs, and the evidence that their tasks leave when they run twice.
//!
//! All machines of a lab share one kernel, so a file lock tells exactly whether a predecessor still runs.

use super::meshctl;
use crate::Cluster;
use anyhow::Result;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

/// The jobs that rollouts replace.
pub(super) const SERVICES: [&str; 3] = ["web", "cache", "db"];
pub(super) const JOBS: [&str; 4] = ["web", "cache", "db", "report"];

const KEY: &str = "chaos/greeting";
const VOLUME: &str = r#"
type      = "host"
name      = "data"
plugin_id = "mkdir"
capability {
  access_mode     = "single-node-single-writer"
  attachment_mode = "file-system"
}
parameters { mode = "0777" }
"#;

/// Writes the configuration that gives every node the same directory for evidence, and returns its path.
pub(super) fn agent_settings(cluster: &Cluster) -> Result<String> {
    let directory = evidence_dir(cluster);
    fs::create_dir_all(&directory)?;
    fs::set_permissions(&directory, Permissions::from_mode(0o777))?;
    write(cluster, "evidence.hcl", &format!("client {{\n  host_volume \"evidence\" {{ path = {directory:?} }}\n}}\n"))
}

pub(super) fn start(cluster: &Cluster) -> Result<()> {
    meshctl(cluster, &["volume", "create", &write(cluster, "volume.hcl", VOLUME)?])?;
    set_key(cluster, 0)?;
    JOBS.into_iter().try_for_each(|job| submit(cluster, job, 0))
}

/// Each revision replaces the job's allocations.
pub(super) fn submit(cluster: &Cluster, job: &str, revision: u32) -> Result<()> {
    let text = match job {
        "web" => include_str!("jobs/web.nomad.hcl"),
        "cache" => include_str!("jobs/cache.nomad.hcl"),
        "db" => include_str!("jobs/db.nomad.hcl"),
        _ => include_str!("jobs/report.nomad.hcl"),
    };
    let file = write(cluster, &format!("{job}.nomad.hcl"), &text.replace("@REVISION@", &revision.to_string()))?;
    meshctl(cluster, &["job", "run", "-detach", &file]).map(drop)
}

/// Changes what `web` answers, which restarts its tasks.
pub(super) fn set_key(cluster: &Cluster, revision: u32) -> Result<()> {
    meshctl(cluster, &["kv", "put", KEY, &format!("hello-{revision}")]).map(drop)
}

pub(super) fn key(cluster: &Cluster) -> Result<String> {
    Ok(meshctl(cluster, &["kv", "get", KEY])?.trim().to_owned())
}

/// The allocations that have found their predecessor's lock since the last call.
pub(super) fn take_double_starts(cluster: &Cluster) -> Vec<String> {
    let mut found = Vec::new();
    for file in fs::read_dir(evidence_dir(cluster)).into_iter().flatten().flatten() {
        if let Some(name) = file.file_name().to_string_lossy().strip_prefix("twice-") {
            found.push(name.to_owned());
            let _ = fs::remove_file(file.path());
        }
    }
    found
}

fn evidence_dir(cluster: &Cluster) -> PathBuf {
    cluster.lab.dir().join("evidence")
}

fn write(cluster: &Cluster, name: &str, text: &str) -> Result<String> {
    let file = cluster.lab.dir().join(name);
    fs::write(&file, text)?;
    Ok(file.to_string_lossy().into_owned())
}
