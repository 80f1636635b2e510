//! `meshctl job`: registers, inspects, changes and stops jobs.

mod action;
mod autoscaling;
mod batch;
mod dispatch;
pub mod fields;
pub mod file;
mod history;
pub(crate) mod logs;
pub(crate) mod outcome;
pub(crate) mod plan;
mod regions;
mod register;
mod restart;
pub(crate) mod stability;
pub mod status;

use super::{deployment, eval, scaling};
use anyhow::{Context, Result, bail, ensure};
use clap::{ArgAction, Args, Subcommand};
use cli_base::client::{Endpoint, encode, with_query};
use cli_base::input::write_example;
use cli_base::lookup::{self, Access};
use cli_base::program::Program;
use cli_base::wording;
use cli_base::{prompt, success};
use file::JobFile;
use nomad_api::JobDeregisterResponse;
use nomad_api::replies::JobEvalResponse;
use ordered::CollectMap;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const EXAMPLE: &str = include_str!("../../../../examples/init.nomad.hcl");
const DOCKER_EXAMPLE: &str = include_str!("../../../../examples/docker.nomad.hcl");
const RAW_EXEC_EXAMPLE: &str = include_str!("../../../../examples/init-raw-exec.nomad.hcl");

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
        /// Ignored, for compatibility with Nomad: Sentinel policies are not supported
        #[arg(long, hide = true)]
        policy_override: bool,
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
        /// Write a job that needs neither root nor eBPF: plain processes in the host's network
        #[arg(long, conflicts_with = "docker")]
        raw_exec: bool,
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
        /// The version to print [default: the newest]
        #[arg(long)]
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
    /// Print or follow the output of all of a job's allocations
    Logs(logs::Options),
    /// Stop jobs
    Stop(StopOptions),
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
        #[command(flatten)]
        tokens: file::LegacyTokens,
        /// The job ID
        id: String,
        /// The version to return to, or its tag, as `job history` lists them
        version: String,
    },
    /// List a job's versions
    History(history::Options),
    /// Tag a job's versions
    #[command(subcommand)]
    Tag(history::TagCommand),
    /// Promote the canaries of a job's latest deployment
    Promote {
        /// Only these groups
        #[arg(long)]
        group: Vec<String>,
        /// Return immediately instead of monitoring the rollout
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
    /// Replace all of a job's allocations according to its update policy; with a flag for batches, or under the name
    /// `nomad`, restart their tasks in place
    Restart(restart::Options),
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
        /// Wait until the launched job has ended, print its output, and exit with its result
        #[arg(long, conflicts_with = "detach")]
        wait: bool,
        /// The job ID
        id: String,
    },
}

#[derive(Args, Default)]
pub struct StopOptions {
    /// Also remove the jobs from the cluster's state
    #[arg(long)]
    purge: bool,
    /// The evaluation's priority, from 1 to 100 [default: the job's priority]
    #[arg(long, value_name = "PRIORITY")]
    eval_priority: Option<u8>,
    /// Do not wait for `shutdown_delay`; open connections fail
    #[arg(long)]
    no_shutdown_delay: bool,
    /// Return immediately instead of monitoring the evaluation
    #[arg(long)]
    detach: bool,
    /// Stop a multiregion job in all of its regions
    #[arg(long)]
    global: bool,
    /// The job IDs
    #[arg(required = true, value_name = "ID")]
    ids: Vec<String>,
}

impl Command {
    /// The one job that the command is about, which may be given as a prefix.
    fn job_id(&mut self) -> Option<(&mut String, Access)> {
        use history::TagCommand::{Apply, Unset};
        match self {
            Self::Inspect { id, .. }
            | Self::Allocs { id, .. }
            | Self::ScalingEvents { id, .. }
            | Self::Deployments { id, .. }
            | Self::Logs(logs::Options { id, .. })
            | Self::History(history::Options { id, .. }) => Some((id, Access::Read)),
            Self::Status(options) => Some((options.id.as_mut()?, Access::Read)),
            Self::Start { id, .. }
            | Self::Scale { id, .. }
            | Self::Revert { id, .. }
            | Self::Promote { id, .. }
            | Self::Eval { id, .. }
            | Self::Periodic(Periodic::Force { id, .. })
            | Self::Tag(Apply { id, .. } | Unset { id, .. })
            | Self::Dispatch(dispatch::Options { id, .. })
            | Self::Restart(restart::Options { id, .. }) => Some((id, Access::Change)),
            Self::Action(options) => Some((options.job.as_mut()?, Access::Change)),
            Self::Run(_) | Self::Plan { .. } | Self::Validate { .. } | Self::Init { .. } | Self::Stop(_) => None,
        }
    }
}

pub fn run(endpoint: &Endpoint, mut command: Command) -> Result<ExitCode> {
    let Some((id, access)) = command.job_id() else { return run_resolved(endpoint, command) };
    let found = lookup::JOB.find_for(access, endpoint, id)?;
    *id = found.name;
    run_resolved(&found.endpoint, command)
}

fn run_resolved(endpoint: &Endpoint, command: Command) -> Result<ExitCode> {
    match command {
        Command::Run(options) => register::run(endpoint, &options),
        Command::Plan { diff, no_diff, verbose, preserve_counts, file, .. } => {
            Ok(plan::run(endpoint, &file, plan::Sections { diff: diff && !no_diff, scores: verbose }, preserve_counts))
        }
        Command::Validate { file } => success(register::validate(endpoint, &file)),
        Command::Init { docker: true, file, .. } => success(init(&file, DOCKER_EXAMPLE)),
        Command::Init { raw_exec: true, file, .. } => success(init(&file, RAW_EXEC_EXAMPLE)),
        Command::Init { file, .. } => success(init(&file, EXAMPLE)),
        Command::Status(options) => success(status::run(endpoint, &options)),
        Command::Inspect { hcl: true, with_vars, version, id, .. } => {
            success(status::inspect_source(endpoint, &id, version, with_vars))
        }
        Command::Inspect { json, version, id, .. } => success(status::inspect(endpoint, &id, version, json)),
        Command::Allocs { json, id, .. } => success(status::allocs(endpoint, &id, json)),
        Command::Logs(options) => success(logs::run(endpoint, &options)),
        Command::Stop(options) => Ok(stop(endpoint, &options)),
        Command::Start { detach, id } => register::start(endpoint, &id, detach),
        Command::Scale { detach, id, group_and_count } => scale(endpoint, &id, &group_and_count, detach),
        Command::ScalingEvents { json, id } => success(scaling::events(endpoint, &id, json)),
        Command::Revert { detach, tokens, id, version } => {
            tokens.warn();
            register::revert(endpoint, &id, history::resolve_version(endpoint, &id, &version)?, detach)
        }
        Command::History(options) => success(history::run(endpoint, &options)),
        Command::Tag(command) => success(history::tag(endpoint, &command)),
        Command::Promote { group, detach, id } => promote(endpoint, &id, &group, detach),
        Command::Dispatch(options) => dispatch::run(endpoint, &options),
        Command::Periodic(Periodic::Force { detach, wait, id }) => {
            let eval_id = create_eval(endpoint, &job_path(&id, "/periodic/force"), &json!({ "JobID": id }))?;
            if detach {
                wording::print_for_nomad("Force periodic successful");
            }
            if wait { batch::wait_for_eval(endpoint, &eval_id) } else { eval::monitor(endpoint, &eval_id, detach) }
        }
        Command::Eval { force_reschedule, detach, id } => {
            let request = json!({ "JobID": id, "EvalOptions": { "ForceReschedule": force_reschedule } });
            eval::monitor(endpoint, &create_eval(endpoint, &job_path(&id, "/evaluate"), &request)?, detach)
        }
        Command::Restart(options) => restart::run(endpoint, &options),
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
    let target: BTreeMap<&str, &String> = group.into_iter().map(|group| ("Group", group)).collect_map();
    let message = wording::pick("", "submitted using the Nomad CLI");
    let request = json!({ "Count": count, "Target": target, "Message": message });
    let eval_id = create_eval(endpoint, &job_path(id, "/scale"), &request)?;
    register::monitor_eval_and_deployment(endpoint, &eval_id, detach)
}

fn promote(endpoint: &Endpoint, id: &str, groups: &[String], detach: bool) -> Result<ExitCode> {
    let latest = deployment::latest_of_job(endpoint, id)?;
    let latest = latest.with_context(|| format!("job {id} has no deployment to promote"))?;
    deployment::promote(endpoint, &latest.id, groups, detach)
}

/// Stops all jobs before monitoring the first. A failure does not affect the other jobs; the exit code is that of the
/// first failure.
fn stop(endpoint: &Endpoint, options: &StopOptions) -> ExitCode {
    let priority = options.eval_priority.map(|priority| priority.to_string());
    let query = [
        ("eval_priority", priority.as_deref()),
        ("no_shutdown_delay", options.no_shutdown_delay.then_some("true")),
        ("global", options.global.then_some("true")),
    ];
    let query = with_query(&format!("?purge={}", options.purge), query);
    let deregister = |id: &String| {
        let found = lookup::JOB.find_for(Access::Change, endpoint, id)?;
        // Under the name `meshctl`, the lookup has asked already.
        let must_ask = found.name != *id && Program::current() == Program::Nomad;
        if must_ask && !prompt::confirm(&format!("Are you sure you want to stop job {:?}?", found.name))? {
            println!("Cancelling job stop");
            return Ok(None);
        }
        let reply: JobDeregisterResponse = found.endpoint.delete(&job_path(&found.name, &query))?;
        // In compatibility mode, stopping an unknown job succeeds without effect.
        ensure!(!reply.eval_id.is_empty() || reply.job_modify_index > 0, found.endpoint.job_not_found(&found.name));
        Ok(Some(reply.eval_id).filter(|id| !id.is_empty()))
    };
    let evals: Vec<Result<Option<String>>> = options.ids.iter().map(deregister).collect();
    let monitor = |(id, eval): (&String, Result<Option<String>>)| {
        let monitor = |eval_id: String| eval::monitor(endpoint, &eval_id, options.detach);
        eval.and_then(|eval| eval.map_or(Ok(ExitCode::SUCCESS), monitor)).unwrap_or_else(|error| {
            eprintln!("Error: {id}: {error:#}");
            ExitCode::FAILURE
        })
    };
    let codes: Vec<ExitCode> = options.ids.iter().zip(evals).map(monitor).collect();
    codes.into_iter().find(|code| *code != ExitCode::SUCCESS).unwrap_or(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::recording_api_with;

    #[test]
    fn failing_to_stop_one_job_does_not_affect_the_others() {
        let (endpoint, requests) =
            recording_api_with(&[("404 Not Found", "job not found"), ("200 OK", r#"{ "EvalID": "1a" }"#)]);
        let ids = ["web", "db"].map(str::to_owned).into();
        let options = StopOptions { ids, purge: true, eval_priority: Some(80), detach: true, ..StopOptions::default() };
        assert_eq!(stop(&endpoint, &options), ExitCode::FAILURE);
        let lines: Vec<String> = requests.iter().map(|text| text.lines().next().unwrap_or_default().into()).collect();
        assert_eq!(lines, ["web", "db"].map(|id| format!("DELETE /v1/job/{id}?purge=true&eval_priority=80 HTTP/1.1")));
    }
}
