//! `meshctl deployment`: shows the progress of rollouts, and promotes, fails, pauses or resumes them.

use crate::client::{Endpoint, encode};
use crate::output::json::{entries, list, number, print_json, text};
use crate::output::table::{columns, key_values, row, short_id};
use anyhow::{Result, bail};
use clap::Subcommand;
use serde_json::{Value, json};
use std::process::ExitCode;
use std::time::Duration;

/// How often the state of a followed deployment is fetched.
const POLL: Duration = Duration::from_millis(500);

#[derive(Subcommand)]
pub enum Command {
    /// List deployments
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show a deployment
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Follow it until it has ended
        #[arg(long, conflicts_with = "json")]
        monitor: bool,
        /// The id, or its first characters
        id: String,
    },
    /// Promote the canaries: their version replaces the old one
    Promote {
        /// Only these groups
        #[arg(long)]
        group: Vec<String>,
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// The deployment's id, or its first characters
        id: String,
    },
    /// End a deployment as failed; with auto_revert the job goes back to its newest stable version
    Fail {
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// The deployment's id, or its first characters
        id: String,
    },
    /// Pause a deployment: until it is resumed, its version is rolled out no further
    Pause {
        /// The deployment's id, or its first characters
        id: String,
    },
    /// Resume a paused deployment
    Resume {
        /// The deployment's id, or its first characters
        id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<ExitCode> {
    let done = |result: Result<()>| result.map(|()| ExitCode::SUCCESS);
    match command {
        Command::List { json } => done(show_list(&endpoint.get("/v1/deployments")?, json)),
        // As with Nomad, the exit code does not tell how it ended.
        Command::Status { monitor: true, id, .. } => done(monitor(endpoint, &resolve_id(endpoint, &id)?).map(drop)),
        Command::Status { json, id, .. } => done(status(endpoint, &id, json)),
        Command::Promote { group, detach, id } => {
            let eval = promote(endpoint, &resolve_id(endpoint, &id)?, &group)?;
            crate::commands::workloads::job::monitor_eval(endpoint, &eval, detach)
        }
        Command::Fail { detach, id } => {
            let eval = change(endpoint, "fail", &resolve_id(endpoint, &id)?, &json!({}))?;
            crate::commands::workloads::job::monitor_eval(endpoint, &eval, detach)
        }
        Command::Pause { id } => done(pause(endpoint, &id, true)),
        Command::Resume { id } => done(pause(endpoint, &id, false)),
    }
}

pub fn list_of_job(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    show_list(&endpoint.get(&format!("/v1/job/{}/deployments", encode(id)))?, json)
}

pub fn latest_of_job(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    let latest: Value = endpoint.get(&format!("/v1/job/{}/deployment", encode(id)))?;
    show(&latest, json);
    Ok(())
}

/// Promotes canaries and returns the id of the resulting evaluation. No groups means all of them.
pub fn promote(endpoint: &Endpoint, id: &str, groups: &[String]) -> Result<String> {
    change(endpoint, "promote", id, &json!({ "All": groups.is_empty(), "Groups": groups }))
}

/// Prints the deployment's progress until it has ended. Returns whether it succeeded.
pub fn monitor(endpoint: &Endpoint, id: &str) -> Result<bool> {
    println!("==> {}: Monitoring deployment \"{}\"", crate::commands::workloads::job::timestamp(), short_id(id));
    let mut shown = String::new();
    loop {
        let deployment: Value = endpoint.get(&format!("/v1/deployment/{}", encode(id)))?;
        let table = describe(&deployment);
        if table != shown {
            println!("\n{}", table.lines().map(|line| format!("    {line}\n")).collect::<String>());
            shown = table;
        }
        match deployment["Status"].as_str() {
            Some("running" | "paused" | "pending") => std::thread::sleep(POLL),
            status => return Ok(status == Some("successful")),
        }
    }
}

fn pause(endpoint: &Endpoint, id: &str, pause: bool) -> Result<()> {
    let id = resolve_id(endpoint, id)?;
    change(endpoint, "pause", &id, &json!({ "Pause": pause }))?;
    println!("Deployment \"{}\" {}", short_id(&id), if pause { "paused" } else { "resumed" });
    Ok(())
}

fn change(endpoint: &Endpoint, verb: &str, id: &str, request: &Value) -> Result<String> {
    let answer: Value = endpoint.put(&format!("/v1/deployment/{verb}/{}", encode(id)), request)?;
    Ok(text(&answer, "EvalID"))
}

fn resolve_id(endpoint: &Endpoint, prefix: &str) -> Result<String> {
    let known: Value = endpoint.get(&format!("/v1/deployments?prefix={}", encode(prefix)))?;
    match list(&known) {
        [one] => Ok(text(one, "ID")),
        [] => bail!("no deployment has an id that begins with {prefix}; `meshctl deployment list` lists them"),
        several => bail!("{prefix} may be any of these, give more of it:\n{}", table(several)),
    }
}

fn show_list(deployments: &Value, json: bool) -> Result<()> {
    match list(deployments) {
        _ if json => print_json(deployments),
        [] => println!("No deployments found"),
        some => println!("{}", table(some)),
    }
    Ok(())
}

fn table(deployments: &[Value]) -> String {
    let mut rows = vec![row(["ID", "Job ID", "Job Version", "Status", "Description"])];
    for deployment in deployments {
        let cells = ["JobID", "JobVersion", "Status", "StatusDescription"].map(|field| text(deployment, field));
        rows.push([vec![short_id(&text(deployment, "ID"))], cells.to_vec()].concat());
    }
    columns(&rows)
}

fn status(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    let deployment: Value = endpoint.get(&format!("/v1/deployment/{}", encode(&resolve_id(endpoint, id)?)))?;
    show(&deployment, json);
    Ok(())
}

fn show(deployment: &Value, json: bool) {
    match deployment {
        _ if json => print_json(deployment),
        Value::Null => println!("No deployment found"),
        _ => println!("{}", describe(deployment)),
    }
}

/// The description that `job status` shows as well.
pub fn describe(deployment: &Value) -> String {
    let pairs = [
        ("ID", short_id(&text(deployment, "ID"))),
        ("Job ID", text(deployment, "JobID")),
        ("Job Version", text(deployment, "JobVersion")),
        ("Status", text(deployment, "Status")),
        ("Description", text(deployment, "StatusDescription")),
    ];
    format!("{}\n\nDeployed\n{}", key_values(&pairs), groups_table(&deployment["TaskGroups"]))
}

/// A table of the groups. The columns for reverting and canaries only appear if a group uses them.
fn groups_table(groups: &Value) -> String {
    let some = |field: &str| entries(groups).any(|(_, group)| group[field] == true || number(group, field) > 0);
    let (reverts, canaries) = (some("AutoRevert"), some("DesiredCanaries"));
    let columns_of: Vec<(&str, &str)> = [
        (reverts, ("Auto Revert", "AutoRevert")),
        (canaries, ("Promoted", "Promoted")),
        (true, ("Desired", "DesiredTotal")),
        (canaries, ("Canaries", "DesiredCanaries")),
        (true, ("Placed", "PlacedAllocs")),
        (true, ("Healthy", "HealthyAllocs")),
        (true, ("Unhealthy", "UnhealthyAllocs")),
        (true, ("Progress Deadline", "RequireProgressBy")),
    ]
    .into_iter()
    .filter_map(|(shown, column)| shown.then_some(column))
    .collect();
    let heading = columns_of.iter().map(|(title, _)| (*title).to_owned());
    let mut rows = vec![std::iter::once("Task Group".to_owned()).chain(heading).collect::<Vec<_>>()];
    for (name, group) in entries(groups) {
        let cells = columns_of.iter().map(|(_, field)| text(group, field));
        rows.push(std::iter::once(name.clone()).chain(cells).collect());
    }
    columns(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canary_and_revert_columns_appear_only_when_used() {
        let group =
            |canaries: u64| json!({ "api": { "DesiredTotal": 3, "DesiredCanaries": canaries, "Promoted": false } });
        let heading = |canaries| groups_table(&group(canaries)).lines().next().unwrap_or_default().to_owned();
        assert!(!heading(0).contains("Canaries") && !heading(0).contains("Auto Revert"));
        assert!(heading(1).contains("Promoted") && heading(1).contains("Canaries"));
    }
}
