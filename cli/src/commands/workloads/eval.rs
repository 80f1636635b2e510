//! `meshctl eval`: shows the outcome of evaluations, which are requests to reconcile a job.

use crate::client::{Endpoint, encode};
use crate::output::json::{list, number, print_json, text};
use crate::output::table::{columns, key_values, row, short_id};
use anyhow::{Result, bail};
use clap::Subcommand;
use serde_json::Value;

#[derive(Subcommand)]
pub enum Command {
    /// List evaluations
    List {
        /// Only those of this job
        #[arg(long, value_name = "ID")]
        job: Option<String>,
        /// Only those with this status, such as `blocked`
        #[arg(long)]
        status: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show an evaluation, and why something could not be placed
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The id, or its first characters
        id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::List { job, status, json } => {
            let asked = [("job", job), ("status", status)];
            let asked = asked.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", encode(&value?))));
            let evals: Value = endpoint.get(&format!("/v1/evaluations?{}", asked.collect::<Vec<_>>().join("&")))?;
            if json {
                print_json(&evals)
            } else {
                println!("{}", eval_table(list(&evals)))
            }
            Ok(())
        }
        Command::Status { json, id } => status(endpoint, &id, json),
    }
}

fn eval_table(evals: &[Value]) -> String {
    let mut rows = vec![row(["ID", "Priority", "Triggered By", "Job ID", "Status"])];
    for eval in evals {
        let cells = ["Priority", "TriggeredBy", "JobID", "Status"].map(|field| text(eval, field));
        rows.push([vec![short_id(&text(eval, "ID"))], cells.to_vec()].concat());
    }
    columns(&rows)
}

/// A table of one job's evaluations, newest first.
pub fn table_of_job(evals: &Value) -> String {
    let mut sorted: Vec<&Value> = list(evals).iter().collect();
    sorted.sort_by_key(|eval| std::cmp::Reverse(number(eval, "CreateIndex")));
    let mut rows = vec![row(["ID", "Priority", "Triggered By", "Status", "Placement Failures"])];
    for eval in sorted {
        let failures = match eval["Status"] == "blocked" {
            true => "N/A - In Progress".to_owned(),
            false => (!crate::commands::workloads::job::failures(&eval["FailedTGAllocs"]).is_empty()).to_string(),
        };
        let cells = ["Priority", "TriggeredBy", "Status"].map(|field| text(eval, field));
        rows.push([vec![short_id(&text(eval, "ID"))], cells.to_vec(), vec![failures]].concat());
    }
    columns(&rows)
}

fn status(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    let evals: Value = endpoint.get(&format!("/v1/evaluations?prefix={}", encode(id)))?;
    let eval = match list(&evals) {
        [eval] => eval,
        [] => bail!("no evaluation has an id that begins with {id}; `meshctl eval list` lists them"),
        several => bail!("{id} may be any of these, give more of it:\n{}", eval_table(several)),
    };
    if json {
        print_json(eval);
        return Ok(());
    }
    println!(
        "{}",
        key_values(&[
            ("ID", text(eval, "ID")),
            ("Job ID", text(eval, "JobID")),
            ("Priority", text(eval, "Priority")),
            ("Triggered By", text(eval, "TriggeredBy")),
            ("Status", text(eval, "Status")),
            ("Status Description", text(eval, "StatusDescription")),
        ])
    );
    let failures = crate::commands::workloads::job::failures(&eval["FailedTGAllocs"]);
    if !failures.is_empty() {
        println!("\nFailed Placements\n{failures}");
    }
    let blocked = text(eval, "BlockedEval");
    if !blocked.is_empty() {
        println!("\nEvaluation \"{}\" waits for capacity to place the rest", short_id(&blocked));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_jobs_evaluations_say_whether_something_was_not_placed() {
        let eval = |id: &str, index: u64, status: &str, failed: Value| {
            json!({ "ID": id, "CreateIndex": index, "Priority": 50, "TriggeredBy": "job-register", "Status": status,
                    "FailedTGAllocs": failed })
        };
        let evals = json!([
            eval("a", 1, "complete", Value::Null),
            eval("b", 3, "blocked", json!({ "web": {} })),
            eval("c", 2, "complete", json!({ "web": {} })),
        ]);
        let table = table_of_job(&evals);
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(lines[0], "ID  Priority  Triggered By  Status    Placement Failures");
        let ends = [(1, "b", "N/A - In Progress"), (2, "c", "true"), (3, "a", "false")];
        assert!(ends.iter().all(|(at, id, end)| lines[*at].starts_with(id) && lines[*at].ends_with(end)), "{table}");
    }
}
