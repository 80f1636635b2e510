//! The jobs, and the evidence that their tasks leave when they run twice.
//!
//! All machines of a lab share one kernel, so a file lock tells exactly whether a predecessor still runs.

use super::meshctl;
use crate::{Cluster, Process};
use anyhow::{Result, ensure};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use test_images::programs;
use test_images::registry::Storage;

/// The jobs that rollouts replace.
pub(super) const SERVICES: [&str; 3] = ["web", "cache", "db"];
pub(super) const JOBS: [&str; 5] = ["web", "cache", "db", "report", "sleeper"];
/// The only address of the pool that `web` uses.
pub(super) const POOL_ADDRESS: &str = "10.77.0.200";

/// What is wrong with a version of `web`, and the edit of its file that does it. The first is an update in place.
pub(super) const FAULTS: [(&str, &str, &str); 3] = [
    ("a wrong check", "path     = \"/\"", "path     = \"/missing\""),
    ("a wrong command", "exec /usr/sbin/nginx", "exec /usr/sbin/missing"),
    ("a wrong template", "events {}", "events {"),
];

/// On the router, which no operation cuts off.
const REGISTRY: &str = "10.77.0.1:5000";

const KEY: &str = "chaos/greeting";
pub(super) const VOLUME_NAME: &str = "data";
const VOLUME: &str = r#"
type      = "host"
name      = "data"
plugin_id = "mkdir"
capability {
  access_mode     = "single-node-single-writer"
  attachment_mode = "file-system"
}
parameters { mode = "0777" }
backup {
  pause     = true
  keep_last = 3
}
move {
  on_drain      = true
  rate          = "10MB" # slow enough to overlap with other operations
  keep_old_copy = "10s"
}
"#;

/// Writes the configuration that gives every node the registry, and the same directories for evidence and backups, and returns its path.
pub(super) fn agent_settings(cluster: &Cluster) -> Result<String> {
    let directory = evidence_dir(cluster);
    fs::create_dir_all(&directory)?;
    fs::set_permissions(&directory, Permissions::from_mode(0o777))?;
    let backups = cluster.lab.dir().join("backups");
    fs::create_dir_all(&backups)?;
    let password = write(cluster, "backup-password", "chaos")?;
    let settings = format!(
        r#"client {{
          host_volume "evidence" {{ path = {directory:?} }}
          backup_store "default" {{
            destination   = {backups:?}
            password_file = {password:?}
          }}
          containers {{
            runtime = "built-in"
            registry "{REGISTRY}" {{ insecure = true }}
          }}
        }}"#
    );
    write(cluster, "chaos.hcl", &settings)
}

pub(super) fn start_registry(cluster: &Cluster) -> Result<Process> {
    let storage = Storage::new(&cluster.lab.dir().join("registry"));
    storage.publish("redis", "7", &[&programs::redis()]);
    storage.publish("nginx", "1", &[&programs::nginx()]);
    cluster.lab.spawn(&cluster.router, "registry", &storage.command(REGISTRY, "").each_ref().map(String::as_str))
}

pub(super) fn start(cluster: &Cluster) -> Result<()> {
    meshctl(cluster, &["volume", "create", &write(cluster, "volume.hcl", VOLUME)?])?;
    meshctl(cluster, &["address", "pool", "apply", "lan", POOL_ADDRESS])?;
    set_key(cluster, 0)?;
    JOBS.into_iter().try_for_each(|job| submit(cluster, job, 0))
}

/// Each revision replaces the job's allocations.
pub(super) fn submit(cluster: &Cluster, job: &str, revision: u32) -> Result<()> {
    let text = match job {
        "web" => include_str!("jobs/web.nomad.hcl"),
        "cache" => include_str!("jobs/cache.nomad.hcl"),
        "db" => include_str!("jobs/db.nomad.hcl"),
        "sleeper" => include_str!("jobs/sleeper.nomad.hcl"),
        _ => include_str!("jobs/report.nomad.hcl"),
    };
    submit_text(cluster, job, &text.replace("@REVISION@", &revision.to_string()))
}

/// Submits the version of `web` that runs now with one of the [`FAULTS`]. It has to be reverted.
pub(super) fn submit_broken(cluster: &Cluster, fault: usize) -> Result<()> {
    let job: serde_json::Value = serde_json::from_str(&meshctl(cluster, &["operator", "api", "/v1/job/web"])?)?;
    let revision = job["TaskGroups"][0]["Tasks"][0]["Env"]["REVISION"].as_str().unwrap_or_default();
    let (_, right, wrong) = FAULTS[fault];
    let text = include_str!("jobs/web.nomad.hcl");
    ensure!(text.contains(right), "the job has no `{right}`");
    let reverts = "auto_revert = true\nhealthy_deadline = \"15s\"\nprogress_deadline = \"20s\"";
    let text = text.replace(right, wrong).replace("# BROKEN_UPDATE", reverts).replace("@REVISION@", revision);
    submit_text(cluster, "web", &text)
}

fn submit_text(cluster: &Cluster, job: &str, text: &str) -> Result<()> {
    let file = write(cluster, &format!("{job}.nomad.hcl"), &text.replace("@REGISTRY@", REGISTRY))?;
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
