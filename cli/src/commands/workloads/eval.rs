//! `meshctl eval`: shows and monitors evaluations, which are requests to reconcile a job.

use super::placement::failures;
use crate::client::{Endpoint, encode};
use crate::output::{Reply, key_values, print_json, short_id, table, timestamp};
use anyhow::{Result, bail};
use clap::Subcommand;
use nomad_api::{AllocationListStub, Evaluation};
use std::cmp::Reverse;
use std::process::ExitCode;
use std::time::Duration;

/// The exit code if a job was accepted, but not all of its allocations could be placed.
const EXIT_UNPLACED: u8 = 2;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Subcommand)]
pub enum Command {
    /// List evaluations
    List {
        /// Only evaluations of this job
        #[arg(long, value_name = "ID")]
        job: Option<String>,
        /// Only evaluations with this status, such as `blocked`
        #[arg(long)]
        status: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show an evaluation and its placement failures
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The ID or a prefix of it
        id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::List { job, status, json } => {
            let filters = [("job", job), ("status", status)];
            let filters = filters.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", encode(&value?))));
            let path = format!("/v1/evaluations?{}", filters.collect::<Vec<_>>().join("&"));
            endpoint.get::<Reply<Vec<Evaluation>>>(&path)?.print(json, |evals| eval_table(&evals))
        }
        Command::Status { json, id } => status(endpoint, &id, json),
    }
}

pub fn status(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    let matches: Vec<Reply<Evaluation>> = endpoint.get(&format!("/v1/evaluations?prefix={}", encode(id)))?;
    let reply = match matches.as_slice() {
        [reply] => reply,
        [] => bail!("no evaluation found with ID or prefix \"{id}\"; see `meshctl eval list`"),
        several => {
            let evals = several.iter().map(Reply::decode).collect::<Result<Vec<_>>>()?;
            bail!("prefix \"{id}\" matches multiple evaluations:\n{}", eval_table(&evals))
        }
    };
    if json {
        print_json(reply.json());
        return Ok(());
    }
    let eval = reply.decode()?;
    let fields = fields![
        "ID" => eval.id,
        "Job ID" => eval.job_id,
        "Priority" => eval.priority,
        "Triggered By" => eval.triggered_by,
        "Status" => eval.status,
        "Status Description" => eval.status_description,
    ];
    println!("{}", key_values(&fields));
    let failures = failures(eval.failed_tg_allocs.as_ref());
    if !failures.is_empty() {
        println!("\nFailed Placements\n{failures}");
    }
    if !eval.blocked_eval.is_empty() {
        let blocked = short_id(&eval.blocked_eval);
        println!("\nEvaluation \"{blocked}\" waiting for additional capacity to place remainder");
    }
    Ok(())
}

/// Prints the progress of an evaluation until it is finished, or with `detach` only its id.
pub fn monitor(endpoint: &Endpoint, id: &str, detach: bool) -> Result<ExitCode> {
    if detach {
        println!("Evaluation ID: {id}");
        return Ok(ExitCode::SUCCESS);
    }
    println!("==> {}: Monitoring evaluation \"{}\"", timestamp(), short_id(id));
    let mut last_status = String::new();
    let eval = loop {
        let eval: Evaluation = endpoint.get(&format!("/v1/evaluation/{id}"))?;
        if eval.status != last_status && !last_status.is_empty() {
            println!("    Evaluation status changed: \"{last_status}\" -> \"{}\"", eval.status);
        }
        if eval.status != "pending" {
            break eval;
        }
        last_status = eval.status;
        std::thread::sleep(POLL_INTERVAL);
    };
    for alloc in endpoint.get::<Vec<AllocationListStub>>(&format!("/v1/evaluation/{id}/allocations"))? {
        let (alloc_id, node_id, group) = (short_id(&alloc.id), short_id(&alloc.node_id), alloc.task_group);
        println!("    Allocation \"{alloc_id}\" created: node \"{node_id}\", group \"{group}\"");
    }
    println!("==> {}: Evaluation \"{}\" finished with status \"{}\"", timestamp(), short_id(id), eval.status);
    Ok(report_outcome(&eval))
}

fn report_outcome(eval: &Evaluation) -> ExitCode {
    let failures = failures(eval.failed_tg_allocs.as_ref());
    if !failures.is_empty() {
        println!("{failures}");
        println!("    Evaluation waiting for additional capacity to place remainder");
        return ExitCode::from(EXIT_UNPLACED);
    }
    if eval.status == "complete" {
        return ExitCode::SUCCESS;
    }
    println!("    {}", usertext::escape::single_line(&eval.status_description));
    ExitCode::FAILURE
}

fn eval_table(evals: &[Evaluation]) -> String {
    let cells =
        |eval: &Evaluation| cells![short_id(&eval.id), eval.priority, eval.triggered_by, eval.job_id, eval.status];
    table(["ID", "Priority", "Triggered By", "Job ID", "Status"], evals.iter().map(cells))
}

/// A table of one job's evaluations, newest first.
pub fn table_of_job(evals: &[Evaluation]) -> String {
    let mut sorted: Vec<&Evaluation> = evals.iter().collect();
    sorted.sort_by_key(|eval| Reverse(eval.create_index));
    let cells = |eval: &Evaluation| {
        let has_failures = eval.failed_tg_allocs.as_ref().is_some_and(|failed| !failed.is_empty());
        let failures = if eval.status == "blocked" { "N/A - In Progress".to_owned() } else { has_failures.to_string() };
        cells![short_id(&eval.id), eval.priority, eval.triggered_by, eval.status, failures]
    };
    table(["ID", "Priority", "Triggered By", "Status", "Placement Failures"], sorted.into_iter().map(cells))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::mock::decode;
    use serde_json::{Value, json};

    #[test]
    fn a_jobs_evaluations_show_placement_failures() {
        let eval = |id: &str, index: u64, status: &str, failed: Value| {
            json!({ "ID": id, "CreateIndex": index, "Priority": 50, "TriggeredBy": "job-register", "Status": status,
                    "FailedTGAllocs": failed })
        };
        let evals = json!([
            eval("a", 1, "complete", Value::Null),
            eval("b", 3, "blocked", json!({ "web": {} })),
            eval("c", 2, "complete", json!({ "web": {} })),
        ]);
        let table = table_of_job(&decode::<Vec<_>>(evals));
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(lines[0], "ID  Priority  Triggered By  Status    Placement Failures");
        let ends = [(1, "b", "N/A - In Progress"), (2, "c", "true"), (3, "a", "false")];
        assert!(ends.iter().all(|(at, id, end)| lines[*at].starts_with(id) && lines[*at].ends_with(end)), "{table}");
    }
}
