//! `meshctl alloc`: inspects an allocation, and restarts, signals or stops it.

pub(crate) mod exec;
pub(crate) mod frames;
mod fs;
pub mod port_forward;
pub mod status;
mod websocket;

use super::eval;
use anyhow::{Context, Result, bail};
use clap::Subcommand;
use cli_base::client::{Endpoint, encode};
use cli_base::lookup::{self, Access};
use cli_base::output::Reply;
use cli_base::success;
use cli_base::wording;
use nomad_api::replies::AllocStopResponse;
use nomad_api::{Allocation, AllocationListStub};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::process::ExitCode;

#[derive(Subcommand)]
pub enum Command {
    /// Show an allocation: addresses, tasks, events, checks
    Status(status::Options),
    /// Run a command in a task
    Exec(exec::Options),
    /// List an allocation's files, or print one
    Fs(fs::FsOptions),
    /// Print a task's logs
    Logs(fs::LogOptions),
    /// Restart an allocation's tasks in place; this does not count against the restart policy
    Restart {
        /// Also run the prestart tasks again
        #[arg(long)]
        all_tasks: bool,
        /// The task, as an alternative to the last argument
        #[arg(long = "task", value_name = "NAME", conflicts_with = "all_tasks")]
        named: Option<String>,
        /// The allocation ID or a prefix of it
        id: String,
        /// The task [default: all running tasks]
        task: Option<String>,
    },
    /// Send a signal to an allocation's tasks
    Signal {
        /// The signal to send
        #[arg(short, default_value = "SIGKILL")]
        s: String,
        /// The task, as an alternative to the last argument
        #[arg(long = "task", value_name = "NAME")]
        named: Option<String>,
        /// The allocation ID or a prefix of it
        id: String,
        /// The task [default: all running tasks]
        task: Option<String>,
    },
    /// Stop an allocation, which is then rescheduled
    Stop {
        /// Return immediately instead of monitoring the evaluation
        #[arg(long)]
        detach: bool,
        /// Do not wait for `shutdown_delay`; open connections fail
        #[arg(long)]
        no_shutdown_delay: bool,
        /// The allocation ID or a prefix of it
        id: String,
    },
    /// Show an allocation's health check results
    Checks {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The allocation ID or a prefix of it
        id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<ExitCode> {
    match command {
        Command::Exec(options) => exec::run(endpoint, &options),
        Command::Fs(options) => success(fs::show(endpoint, &options)),
        Command::Logs(options) => success(fs::logs(endpoint, &options)),
        Command::Status(options) => success(status::run(endpoint, &options)),
        Command::Restart { all_tasks, named, id, task } => {
            let request = json!({ "TaskName": named.or(task).unwrap_or_default(), "AllTasks": all_tasks });
            success(send_to_node(endpoint, &id, "restart", &request))
        }
        Command::Signal { s, named, id, task } => {
            let request = json!({ "Task": named.or(task).unwrap_or_default(), "Signal": s });
            success(send_to_node(endpoint, &id, "signal", &request))
        }
        Command::Stop { detach, no_shutdown_delay, id } => {
            let path =
                format!("/v1/allocation/{}/stop?no_shutdown_delay={no_shutdown_delay}", resolve_id(endpoint, &id)?);
            eval::monitor(endpoint, &endpoint.put::<AllocStopResponse>(&path, &json!({}))?.eval_id, detach)
        }
        Command::Checks { json, id } => success(status::checks(endpoint, &resolve_id(endpoint, &id)?, json)),
    }
}

fn send_to_node(endpoint: &Endpoint, id: &str, action: &str, request: &Value) -> Result<()> {
    let path = format!("/v1/client/allocation/{}/{action}", resolve_id(endpoint, id)?);
    endpoint.put::<IgnoredAny>(&path, request).map(drop)
}

/// Finds an allocation by its id or a prefix of it. If the servers do not show it to this caller, a full id yields an
/// allocation with only that id: its node may still serve requests for it.
pub(crate) fn resolve(endpoint: &Endpoint, id: &str) -> Result<Reply<Allocation>> {
    let matches: Vec<AllocationListStub> = match endpoint.get(&format!("/v1/allocations?prefix={}", encode(id))) {
        Err(_) if id.parse::<model::AllocId>().is_ok() => return Ok(serde_json::from_value(json!({ "ID": id }))?),
        matches => matches?,
    };
    match matches.as_slice() {
        [] => Err(wording::no_match(
            "allocation",
            id,
            "`meshctl job status NAME`, or `meshctl job logs NAME` for its logs",
        )),
        [stub] => endpoint.get(&format!("/v1/allocation/{}", stub.id)),
        several => {
            let ids: Vec<&str> = several.iter().map(|stub| stub.id.as_str()).collect();
            bail!("prefix \"{id}\" matches multiple allocations:\n{}", ids.join("\n"))
        }
    }
}

fn resolve_id(endpoint: &Endpoint, id: &str) -> Result<String> {
    Ok(resolve(endpoint, id)?.decode()?.id)
}

/// The allocation with this id or, with `is_job`, an allocation of the job with this id.
fn resolve_alloc_or_job(endpoint: &Endpoint, id: &str, is_job: bool, access: Access) -> Result<Allocation> {
    if !is_job {
        return resolve(endpoint, id)?.decode();
    }
    let job = lookup::JOB.find_for(access, endpoint, id)?;
    pick_from_job(&job.endpoint, &job.name, None)
}

/// The newest allocation of a job or of one of its groups, preferring running ones.
pub(crate) fn pick_from_job(endpoint: &Endpoint, job_id: &str, group: Option<&str>) -> Result<Allocation> {
    let stubs: Vec<AllocationListStub> = endpoint.get(&format!("/v1/job/{}/allocations", encode(job_id)))?;
    let candidates = stubs.iter().filter(|stub| group.is_none_or(|group| stub.task_group == group));
    let newest = candidates.max_by_key(|stub| (stub.client_status == "running", stub.create_time));
    let newest =
        newest.with_context(|| format!("job {job_id} has no allocations; see `meshctl job status {job_id}`"))?;
    endpoint.get(&format!("/v1/allocation/{}", newest.id))
}

/// The name of the allocation's task, if it has exactly one.
fn single_task(alloc: &Allocation) -> Result<String> {
    let tasks: Vec<&str> = alloc.task_states.keys().map(String::as_str).collect();
    match tasks.as_slice() {
        [] if alloc.job_id.is_empty() => bail!("failed to look up the allocation's tasks; specify the task"),
        [] => bail!("the allocation has not started a task yet; see `meshctl alloc status`"),
        [task] => Ok((*task).to_owned()),
        several => bail!("the allocation has multiple tasks; specify one of: {}", several.join(", ")),
    }
}
