//! `meshctl scaling` and `job scaling-events`: show the scaling limits of groups, and who has changed their
//! counts.

use crate::client::{Endpoint, encode};
use crate::output::json::{entries, list, number, print_json, text};
use crate::output::table::{columns, key_values, row, short_id, time};
use anyhow::{Result, bail};
use clap::Subcommand;
use serde_json::Value;

#[derive(Subcommand)]
pub enum Command {
    /// Show the scaling policies of groups, which autoscalers read
    #[command(subcommand)]
    Policy(PolicyCommand),
}

#[derive(Subcommand)]
pub enum PolicyCommand {
    /// List the groups that have a `scaling` block
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Only of this job
        #[arg(long)]
        job: Option<String>,
    },
    /// Show a policy
    Info {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The id, or its first characters
        id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Policy(PolicyCommand::List { json, job }) => {
            let of_job = job.map(|job| format!("?job={}", encode(&job))).unwrap_or_default();
            let policies: Value = endpoint.get(&format!("/v1/scaling/policies{of_job}"))?;
            match list(&policies) {
                _ if json => print_json(&policies),
                [] => println!("No policies found"),
                some => println!("{}", table(some)),
            }
            Ok(())
        }
        Command::Policy(PolicyCommand::Info { json, id }) => info(endpoint, &id, json),
    }
}

fn table(policies: &[Value]) -> String {
    let mut rows = vec![row(["ID", "Enabled", "Target"])];
    rows.extend(policies.iter().map(|policy| vec![text(policy, "ID"), text(policy, "Enabled"), target(policy)]));
    columns(&rows)
}

fn target(policy: &Value) -> String {
    let pairs = ["Namespace", "Job", "Group"].map(|key| format!("{key}:{}", text(&policy["Target"], key)));
    pairs.join(",")
}

fn info(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    let known: Value = endpoint.get(&format!("/v1/scaling/policies?prefix={}", encode(id)))?;
    let id = match list(&known) {
        [one] => text(one, "ID"),
        [] => bail!("no policy has an id that begins with {id}; `meshctl scaling policy list` lists them"),
        several => bail!("{id} may be any of these, give more of it:\n{}", table(several)),
    };
    let policy: Value = endpoint.get(&format!("/v1/scaling/policy/{}", encode(&id)))?;
    if json {
        print_json(&policy);
        return Ok(());
    }
    let facts = key_values(&[
        ("ID", text(&policy, "ID")),
        ("Enabled", text(&policy, "Enabled")),
        ("Target", target(&policy)),
        ("Min", text(&policy, "Min")),
        ("Max", text(&policy, "Max")),
    ]);
    println!("{facts}\n\nPolicy:");
    print_json(&policy["Policy"]);
    Ok(())
}

/// `job scaling-events`: the events of all groups, newest first. The JSON has them by group.
pub fn events(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    let status: Value = endpoint.get(&format!("/v1/job/{}/scale", encode(id)))?;
    let groups = entries(&status["TaskGroups"]);
    if json {
        print_json(&groups.map(|(group, status)| (group.clone(), status["Events"].clone())).collect());
        return Ok(());
    }
    let mut events: Vec<(&String, &Value)> =
        groups.flat_map(|(group, status)| list(&status["Events"]).iter().map(move |event| (group, event))).collect();
    events.sort_by_key(|(_, event)| std::cmp::Reverse(number(event, "CreateIndex")));
    if events.is_empty() {
        println!("No events found");
        return Ok(());
    }
    let mut rows = vec![row(["Task Group", "Count", "PrevCount", "Error", "Message", "Eval ID", "Date"])];
    for (group, event) in events {
        let [count, before, error, message] =
            ["Count", "PreviousCount", "Error", "Message"].map(|field| text(event, field));
        let eval = short_id(&text(event, "EvalID"));
        rows.push(vec![group.clone(), count, before, error, message, eval, time(number(event, "Time"))]);
    }
    println!("{}", columns(&rows));
    Ok(())
}
