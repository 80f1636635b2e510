//! `meshctl job`: registers, inspects, changes and stops jobs.

mod action;
mod dispatch;
pub mod file;
mod plan;
mod register;
pub mod status;

use super::{deployment, eval, scaling};
use crate::client::{Endpoint, encode};
use crate::commands::input::write_example;
use crate::commands::success;
use anyhow::{Context, Result, bail};
use clap::{ArgAction, Subcommand};
use file::JobFile;
use nomad_api::JobDeregisterResponse;
use nomad_api::replies::JobEvalResponse;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const EXAMPLE: &str = include_str!("../../../../../examples/init.nomad.hcl");
const DOCKER_EXAMPLE: &str = include_str!("../../../../../examples/docker.nomad.hcl");

#[derive(Subcommand)]
pub enum Command {
    /// Register a job and monitor its evaluation; the exit code is 2 if allocations could not be placed
    Run(register::Options),
    /// Show what `job run` would change; the exit code is 0 for no changes, 1 for changes, 255 for an error
    Plan {
        /// Show the differences to the registered job
        #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true",
              value_parser = usertext::scalar::go_bool, action = ArgAction::Set)]
        diff: bool,
        /// As `-diff=false`
        #[arg(long)]
        no_diff: bool,
        /// Show each node's score for each group, and why nodes were rejected
        #[arg(long)]
        verbose: bool,
        /// Keep the current counts, as in `job run`
        #[arg(long)]
        preserve_counts: bool,
        #[command(flatten)]
        file: JobFile,
    },
    /// Validate a job file without registering it
    Validate {
        #[command(flatten)]
        file: JobFile,
    },
    /// Create an example job file
    Init {
        /// Ignored, for compatibility with Nomad: the example is short
        #[arg(long, hide = true)]
        short: bool,
        /// Write a job that runs Docker containers, instead of one that needs only meshctl
        #[arg(long)]
        docker: bool,
        /// The file to create
        #[arg(default_value = "example.nomad.hcl")]
        file: PathBuf,
    },
    /// List jobs, or show one
    Status(status::Options),
    /// Print a registered job as JSON, or as the file that it was submitted as
    Inspect {
        /// Print only the job itself, as `-t` gets it
        #[arg(long)]
        json: bool,
        /// Print the job file
        #[arg(long, conflicts_with = "json")]
        hcl: bool,
        /// Also print the values of the file's variables
        #[arg(long, requires = "hcl")]
        with_vars: bool,
        /// The version whose file to print [default: the newest]
        #[arg(long, requires = "hcl")]
        version: Option<u64>,
        /// The job ID
        id: String,
    },
    /// List a job's allocations
    Allocs {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Ignored, for compatibility with Nomad: all are listed
        #[arg(long, hide = true)]
        all: bool,
        /// The job ID
        id: String,
    },
    /// Stop jobs
    Stop {
        /// Also remove the jobs from the cluster's state
        #[arg(long)]
        purge: bool,
        /// The evaluation's priority, from 1 to 100 [default: the job's priority]
        #[arg(long, value_name = "PRIORITY")]
        eval_priority: Option<u8>,
        /// Return immediately instead of monitoring the evaluation
        #[arg(long)]
        detach: bool,
        /// Ignored, for compatibility with Nomad: a job is in one region
        #[arg(long, hide = true)]
        global: bool,
        /// The job IDs
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
    /// Start a stopped job again
    Start {
        /// Return immediately instead of monitoring the evaluation
        #[arg(long)]
        detach: bool,
        /// The job ID
        id: String,
    },
    /// Scale a task group
    Scale {
        /// Return immediately instead of monitoring the evaluation
        #[arg(long)]
        detach: bool,
        /// The job ID
        id: String,
        /// The group, if the job has several, and its new count
        #[arg(num_args = 1..=2, required = true)]
        group_and_count: Vec<String>,
    },
    /// List a job's scaling events
    ScalingEvents {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The job ID
        id: String,
    },
    /// Revert a job to an earlier version
    Revert {
        /// Return immediately instead of monitoring the evaluation
        #[arg(long)]
        detach: bool,
        /// The job ID
        id: String,
        /// The version to return to, as `job history` lists it
        version: u64,
    },
    /// List a job's versions
    History {
        /// Show what each version changed
        #[arg(short)]
        patch: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The job ID
        id: String,
    },
    /// Promote the canaries of a job's latest deployment
    Promote {
        /// Only these groups
        #[arg(long)]
        group: Vec<String>,
        /// Return immediately instead of monitoring the evaluation
        #[arg(long)]
        detach: bool,
        /// The job ID
        id: String,
    },
    /// Dispatch an instance of a parameterized job
    Dispatch(dispatch::Options),
    /// Launch a periodic job now
    #[command(subcommand)]
    Periodic(Periodic),
    /// Create a new evaluation for a job
    Eval {
        /// Reschedule failed allocations now, regardless of the reschedule policy
        #[arg(long)]
        force_reschedule: bool,
        /// Return immediately instead of monitoring the evaluation
        #[arg(long)]
        detach: bool,
        /// The job ID
        id: String,
    },
    /// Replace all of a job's allocations according to its update policy, without changing the job
    Restart {
        /// Return immediately instead of monitoring the evaluation
        #[arg(long)]
        detach: bool,
        /// The job ID
        id: String,
    },
    /// Run one of a job's actions in one of its allocations
    Action(action::Options),
    /// List a job's deployments
    Deployments {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Show only the latest deployment
        #[arg(long)]
        latest: bool,
        /// Ignored, for compatibility with Nomad: all are listed
        #[arg(long, hide = true)]
        all: bool,
        /// The job ID
        id: String,
    },
}

#[derive(Subcommand)]
pub enum Periodic {
    /// Launch the job now, regardless of its schedule
    Force {
        /// Return immediately instead of monitoring the evaluation
        #[arg(long)]
        detach: bool,
        /// The job ID
        id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<ExitCode> {
    match command {
        Command::Run(options) => register::run(endpoint, &options),
        Command::Plan { diff, no_diff, verbose, preserve_counts, file } => {
            Ok(plan::run(endpoint, &file, plan::Sections { diff: diff && !no_diff, scores: verbose }, preserve_counts))
        }
        Command::Validate { file } => success(register::validate(endpoint, &file)),
        Command::Init { docker, file, .. } => success(init(&file, if docker { DOCKER_EXAMPLE } else { EXAMPLE })),
        Command::Status(options) => success(status::run(endpoint, &options)),
        Command::Inspect { hcl: true, with_vars, version, id, .. } => {
            success(status::inspect_source(endpoint, &id, version, with_vars))
        }
        Command::Inspect { json, id, .. } => success(status::inspect(endpoint, &id, json)),
        Command::Allocs { json, id, .. } => success(status::allocs(endpoint, &id, json)),
        Command::Stop { purge, eval_priority, detach, ids, .. } => {
            Ok(stop(endpoint, &ids, purge, eval_priority, detach))
        }
        Command::Start { detach, id } => register::start(endpoint, &id, detach),
        Command::Scale { detach, id, group_and_count } => scale(endpoint, &id, &group_and_count, detach),
        Command::ScalingEvents { json, id } => success(scaling::events(endpoint, &id, json)),
        Command::Revert { detach, id, version } => register::revert(endpoint, &id, version, detach),
        Command::History { patch, json, id } => success(plan::history(endpoint, &id, patch, json)),
        Command::Promote { group, detach, id } => promote(endpoint, &id, &group, detach),
        Command::Dispatch(options) => dispatch::run(endpoint, &options),
        Command::Periodic(Periodic::Force { detach, id }) => {
            let eval_id = create_eval(endpoint, &job_path(&id, "/periodic/force"), &json!({ "JobID": id }))?;
            eval::monitor(endpoint, &eval_id, detach)
        }
        Command::Eval { force_reschedule, detach, id } => {
            let request = json!({ "JobID": id, "EvalOptions": { "ForceReschedule": force_reschedule } });
            eval::monitor(endpoint, &create_eval(endpoint, &job_path(&id, "/evaluate"), &request)?, detach)
        }
        Command::Restart { detach, id } => {
            let eval_id = create_eval(endpoint, &format!("/v1/mesh/job/{}/restart", encode(&id)), &json!({}))?;
            register::monitor_eval_and_deployment(endpoint, &eval_id, detach)
        }
        Command::Action(options) => action::run(endpoint, &options),
        Command::Deployments { json, latest: true, id, .. } => {
            success(deployment::show(endpoint, &job_path(&id, "/deployment"), json))
        }
        Command::Deployments { json, id, .. } => {
            success(deployment::list(endpoint, &job_path(&id, "/deployments"), json))
        }
    }
}

fn job_path(id: &str, suffix: &str) -> String {
    format!("/v1/job/{}{suffix}", encode(id))
}

/// Sends a request that creates an evaluation, and returns the evaluation's id.
fn create_eval(endpoint: &Endpoint, path: &str, request: &Value) -> Result<String> {
    Ok(endpoint.put::<JobEvalResponse>(path, request)?.eval_id)
}

fn init(file: &Path, example: &str) -> Result<()> {
    write_example(file, example.as_bytes())?;
    println!("Example job file written to {}", file.display());
    Ok(())
}

fn scale(endpoint: &Endpoint, id: &str, group_and_count: &[String], detach: bool) -> Result<ExitCode> {
    let (group, count) = match group_and_count {
        [group, count] => (Some(group), count),
        [count] => (None, count),
        _ => bail!("expected a count, or a group and a count"),
    };
    let count: u32 = count.parse().with_context(|| format!("invalid count `{count}`"))?;
    let target: BTreeMap<&str, &String> = group.into_iter().map(|group| ("Group", group)).collect();
    let eval_id = create_eval(endpoint, &job_path(id, "/scale"), &json!({ "Count": count, "Target": target }))?;
    register::monitor_eval_and_deployment(endpoint, &eval_id, detach)
}

fn promote(endpoint: &Endpoint, id: &str, groups: &[String], detach: bool) -> Result<ExitCode> {
    let latest = deployment::latest_of_job(endpoint, id)?;
    let latest = latest.with_context(|| format!("job {id} has no deployment to promote"))?;
    eval::monitor(endpoint, &deployment::promote(endpoint, &latest.id, groups)?, detach)
}

/// Stops all jobs before monitoring the first. A failure does not affect the other jobs; the exit code is that of the
/// first failure.
fn stop(endpoint: &Endpoint, ids: &[String], purge: bool, eval_priority: Option<u8>, detach: bool) -> ExitCode {
    let priority = eval_priority.map(|priority| format!("&eval_priority={priority}")).unwrap_or_default();
    let query = format!("?purge={purge}{priority}");
    let replies: Vec<Result<JobDeregisterResponse>> =
        ids.iter().map(|id| endpoint.delete(&job_path(id, &query))).collect();
    let monitor = |(id, reply): (&String, Result<JobDeregisterResponse>)| {
        reply.and_then(|reply| eval::monitor(endpoint, &reply.eval_id, detach)).unwrap_or_else(|error| {
            eprintln!("Error: {id}: {error:#}");
            ExitCode::FAILURE
        })
    };
    let codes: Vec<ExitCode> = ids.iter().zip(replies).map(monitor).collect();
    codes.into_iter().find(|code| *code != ExitCode::SUCCESS).unwrap_or(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::mock::recording_api_with;

    #[test]
    fn failing_to_stop_one_job_does_not_affect_the_others() {
        let (endpoint, requests) =
            recording_api_with(&[("404 Not Found", "job not found"), ("200 OK", r#"{ "EvalID": "1a" }"#)]);
        assert_eq!(stop(&endpoint, &["web", "db"].map(str::to_owned), true, Some(80), true), ExitCode::FAILURE);
        let lines: Vec<String> = requests.iter().map(|text| text.lines().next().unwrap_or_default().into()).collect();
        assert_eq!(lines, ["web", "db"].map(|id| format!("DELETE /v1/job/{id}?purge=true&eval_priority=80 HTTP/1.1")));
    }
}
