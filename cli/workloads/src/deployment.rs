//! `meshctl deployment`: shows and monitors deployments, and promotes, fails, pauses, resumes or unblocks them.

use super::job::outcome;
use super::{eval, health};
use anyhow::{Result, bail};
use clap::Subcommand;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{Reply, api_time, columns, key_values, short_id, table, timestamp};
use cli_base::page::Page;
use cli_base::program::Program;
use cli_base::success;
use cli_base::wording;
use nomad_api::replies::DeploymentHealth;
use nomad_api::{
    Deployment, DeploymentPauseRequest, DeploymentPromoteRequest, DeploymentState, DeploymentUpdateResponse,
};
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

/// How often a monitored deployment is fetched.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Subcommand)]
pub enum Command {
    /// List deployments
    List {
        #[command(flatten)]
        page: Page,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show a deployment
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Monitor the deployment until it is finished
        #[arg(long, conflicts_with = "json")]
        monitor: bool,
        /// Ignored, for compatibility with Nomad: a monitored deployment is read twice a second
        #[arg(long, hide = true, value_parser = usertext::scalar::duration)]
        wait: Option<Duration>,
        /// The ID or a prefix of it [default: list all]
        #[arg(required_if_eq("monitor", "true"))]
        id: Option<String>,
    },
    /// Promote a deployment's canaries
    Promote {
        /// Only these groups
        #[arg(long)]
        group: Vec<String>,
        /// Return immediately instead of monitoring the rollout
        #[arg(long)]
        detach: bool,
        /// The deployment ID or a prefix of it
        id: String,
    },
    /// Mark a deployment as failed; with auto_revert, the job reverts to its latest stable version
    Fail {
        /// Return immediately instead of monitoring the evaluation
        #[arg(long)]
        detach: bool,
        /// The deployment ID or a prefix of it
        id: String,
    },
    /// Pause a deployment
    Pause {
        /// The deployment ID or a prefix of it
        id: String,
    },
    /// Resume a paused deployment, or start one that is pending without waiting for other regions
    Resume {
        /// Ignored, for compatibility with Nomad: the command returns immediately
        #[arg(long, hide = true)]
        detach: bool,
        /// The deployment ID or a prefix of it
        id: String,
    },
    /// Mark a multiregion deployment that waits for other regions as successful, in one region
    Unblock {
        /// Return immediately instead of monitoring the evaluation
        #[arg(long)]
        detach: bool,
        /// The deployment ID or a prefix of it
        id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<ExitCode> {
    match command {
        Command::List { page, json } => success(page.print(endpoint, "/v1/deployments", json, list_text)),
        Command::Status { json, id: None, .. } => success(list(endpoint, "/v1/deployments", json)),
        Command::Status { monitor: true, id: Some(id), .. } => follow(endpoint, &resolve_id(endpoint, &id)?),
        Command::Status { json, id: Some(id), .. } => success(status(endpoint, &id, json)),
        Command::Promote { group, detach, id } => promote(endpoint, &resolve_id(endpoint, &id)?, &group, detach),
        Command::Fail { detach, id } => {
            let id = resolve_id(endpoint, &id)?;
            let eval_id = update(endpoint, "fail", &id, &json!({}))?;
            wording::print_for_nomad(&format!("Deployment \"{id}\" failed\n"));
            eval::monitor(endpoint, &eval_id, detach)
        }
        Command::Pause { id } => success(pause(endpoint, &id, true)),
        Command::Resume { id, .. } => success(pause(endpoint, &id, false)),
        Command::Unblock { detach, id } => {
            let id = resolve_id(endpoint, &id)?;
            let eval_id = update(endpoint, "unblock", &id, &json!({}))?;
            println!("Deployment \"{}\" unblocked\n", short_id(&id));
            eval::monitor(endpoint, &eval_id, detach)
        }
    }
}

pub fn status(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    show(endpoint, &format!("/v1/deployment/{}", encode(&resolve_id(endpoint, id)?)), json)
}

/// Prints the deployments at an API path.
pub fn list(endpoint: &Endpoint, path: &str, json: bool) -> Result<()> {
    endpoint.get::<Reply<Vec<Deployment>>>(path)?.print(json, list_text)
}

fn list_text(deployments: Vec<Deployment>) -> String {
    if deployments.is_empty() { "No deployments found".to_owned() } else { deployment_table(&deployments) }
}

/// Prints the deployment at an API path.
pub fn show(endpoint: &Endpoint, path: &str, json: bool) -> Result<()> {
    let reply: Reply<Option<Deployment>> = endpoint.get(path)?;
    let id = reply.decode()?.map(|deployment| deployment.id).filter(|_| !json);
    reply.print(json, |deployment| deployment.as_ref().map_or_else(|| "No deployment found".to_owned(), describe))?;
    let health = id.and_then(|id| health::read(endpoint, &format!("/v1/mesh/deployment/{id}/health")));
    let DeploymentHealth { causes, omitted_causes, analyses, .. } = health.unwrap_or_default();
    health::print_last(health::sections(endpoint, &causes, omitted_causes, &analyses));
    Ok(())
}

pub(crate) fn latest_of_job(endpoint: &Endpoint, job_id: &str) -> Result<Option<Deployment>> {
    endpoint.get(&format!("/v1/job/{}/deployment", encode(job_id)))
}

/// Promotes the canaries of these groups, or of all if there are none, and follows the rest of the rollout.
pub fn promote(endpoint: &Endpoint, id: &str, groups: &[String], detach: bool) -> Result<ExitCode> {
    let request = DeploymentPromoteRequest { all: groups.is_empty(), groups: Some(groups.to_vec()) };
    let code = eval::monitor(endpoint, &update(endpoint, "promote", id, &request)?, detach)?;
    if detach || code != ExitCode::SUCCESS || Program::current() != Program::Meshctl {
        return Ok(code);
    }

    // The caller may be about to give the command that the deployment waits for.
    let deployment = read(endpoint, id)?;
    let has_canaries = deployment.task_groups.values().any(|group| group.desired_canaries > 0 && !group.promoted);
    if has_canaries || deployment.status == "paused" {
        println!("    The rollout is not complete; see `meshctl deployment status {}`", short_id(id));
        return Ok(code);
    }
    follow(endpoint, id)
}

/// Waits for the deployment's end, and then for the ports and routes of its version.
fn follow(endpoint: &Endpoint, id: &str) -> Result<ExitCode> {
    if !monitor(endpoint, id)? {
        return Ok(outcome::failure());
    }
    let deployment = read(endpoint, id)?;
    let endpoint = &endpoint.with_namespace(&deployment.namespace);
    let is_latest = latest_of_job(endpoint, &deployment.job_id)?.is_some_and(|latest| latest.id == id);
    if is_latest { outcome::confirm_routes(endpoint, &deployment.job_id) } else { Ok(ExitCode::SUCCESS) }
}

fn read(endpoint: &Endpoint, id: &str) -> Result<Deployment> {
    endpoint.get(&format!("/v1/deployment/{}", encode(id)))
}

/// Prints the deployment's progress, and what holds it up, until it is finished. Returns whether it succeeded.
pub fn monitor(endpoint: &Endpoint, id: &str) -> Result<bool> {
    println!("==> {}: Monitoring deployment \"{}\"", timestamp(), short_id(id));
    let mut printed = String::new();
    let mut progress = health::Progress::default();
    loop {
        let deployment = read(endpoint, id)?;
        let text = describe(&deployment);
        if text != printed {
            println!("\n{}", text.lines().map(|line| format!("    {line}\n")).collect::<String>());
            printed = text;
        }
        // A blocked deployment is complete in its region, and may wait for others for ever.
        if matches!(deployment.status.as_str(), "successful" | "blocked" | "unblocking") {
            return Ok(true);
        }
        let has_ended = !matches!(deployment.status.as_str(), "running" | "paused" | "pending");
        progress.report(endpoint, &deployment.id, has_ended);
        if has_ended {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

pub fn describe(deployment: &Deployment) -> String {
    let mut fields = fields![
        "ID" => short_id(&deployment.id),
        "Job ID" => deployment.job_id,
        "Job Version" => deployment.job_version,
        "Status" => deployment.status,
        "Description" => deployment.status_description,
    ];
    let changes = deployment.changes.iter();
    fields.extend(changes.map(|change| ("Change", format!("{} {change}", cli_base::output::time(change.time)))));
    format!("{}\n\nDeployed\n{}", key_values(&fields), groups_table(&deployment.task_groups))
}

fn pause(endpoint: &Endpoint, id: &str, pause: bool) -> Result<()> {
    let id = resolve_id(endpoint, id)?;
    update(endpoint, "pause", &id, &DeploymentPauseRequest { pause })?;
    println!("Deployment \"{}\" {}", short_id(&id), if pause { "paused" } else { "resumed" });
    Ok(())
}

/// Returns the id of the resulting evaluation.
fn update(endpoint: &Endpoint, verb: &str, id: &str, request: &impl Serialize) -> Result<String> {
    let reply: DeploymentUpdateResponse = endpoint.put(&format!("/v1/deployment/{verb}/{}", encode(id)), request)?;
    Ok(reply.eval_id)
}

fn resolve_id(endpoint: &Endpoint, prefix: &str) -> Result<String> {
    let matches: Vec<Deployment> = endpoint.get(&format!("/v1/deployments?prefix={}", encode(prefix)))?;
    match matches.as_slice() {
        [deployment] => Ok(deployment.id.clone()),
        [] => bail!("no deployment found with ID or prefix \"{prefix}\"; see `meshctl deployment list`"),
        several => bail!("prefix \"{prefix}\" matches multiple deployments:\n{}", deployment_table(several)),
    }
}

fn deployment_table(deployments: &[Deployment]) -> String {
    let rows = deployments.iter().map(|Deployment { id, job_id, job_version, status, status_description, .. }| {
        cells![short_id(id), job_id, job_version, status, status_description]
    });
    table(["ID", "Job ID", "Job Version", "Status", "Description"], rows)
}

/// The columns for auto-revert and canaries appear only if a group uses them.
fn groups_table(groups: &BTreeMap<String, DeploymentState>) -> String {
    let reverts = groups.values().any(|group| group.auto_revert);
    let has_canaries = groups.values().any(|group| group.desired_canaries > 0);
    let visible = |name: &str, group: &DeploymentState| -> Vec<(&'static str, String)> {
        let mut fields = fields![
            "Task Group" => name,
            "Auto Revert" => group.auto_revert,
            "Promoted" => group.promoted,
            "Desired" => group.desired_total,
            "Canaries" => group.desired_canaries,
            "Placed" => group.placed_allocs,
            "Healthy" => group.healthy_allocs,
            "Unhealthy" => group.unhealthy_allocs,
            "Progress Deadline" => api_time(group.require_progress_by.as_ref()),
        ];
        fields.retain(|(title, _)| match *title {
            "Auto Revert" => reverts,
            "Promoted" | "Canaries" => has_canaries,
            _ => true,
        });
        fields
    };
    let heading = visible("", &DeploymentState::default()).into_iter().map(|(title, _)| title.to_owned()).collect();
    let rows = groups.iter().map(|(name, group)| visible(name, group).into_iter().map(|(_, cell)| cell).collect());
    columns(&std::iter::once(heading).chain(rows).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canary_and_revert_columns_appear_only_when_used() {
        let heading = |desired_canaries| {
            let group = DeploymentState { desired_total: 3, desired_canaries, ..DeploymentState::default() };
            groups_table(&[("api".to_owned(), group)].into()).lines().next().unwrap_or_default().to_owned()
        };
        assert!(!heading(0).contains("Canaries") && !heading(0).contains("Auto Revert"));
        assert!(heading(1).contains("Promoted") && heading(1).contains("Canaries"));
    }
}
