//! `meshctl job`: registers job files, follows their evaluations, and shows and stops jobs.

pub(crate) mod action;
pub(crate) mod file;
pub(crate) mod plan;

use crate::client::{Endpoint, encode};
use crate::commands::workloads::job::file::{JobFile, write_example};
use crate::commands::workloads::{deployment, eval, scaling};
use crate::output::json::{entries, joined, list, now, number, print_json, text};
use crate::output::table::{ago, columns, key_values, row, short_id, time};
use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::{ArgAction, Args, Subcommand};
use model::JobSource;
use serde_json::{Value, json};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

/// Exit code of `job run` if the job was accepted, but something could not be placed.
const EXIT_UNPLACED: u8 = 2;

const POLL: Duration = Duration::from_millis(200);

const EXAMPLE: &str = include_str!("../../../../../examples/init.nomad.hcl");
const DOCKER_EXAMPLE: &str = include_str!("../../../../../examples/docker.nomad.hcl");

#[derive(Subcommand)]
pub enum Command {
    /// Register a job file and follow its evaluation; exit code 2 when something could not be placed
    Run {
        /// Return as soon as the job is registered
        #[arg(long)]
        detach: bool,
        /// Print the job as JSON and register nothing
        #[arg(long)]
        output: bool,
        /// Register only if the job still has this modify index, which `job plan` shows; 0: only if the job is new
        #[arg(long, value_name = "INDEX")]
        check_index: Option<u64>,
        /// Keep the current counts of its groups, whatever the file says
        #[arg(long)]
        preserve_counts: bool,
        /// Work on it before what has a lower priority, from 1 to 100 [default: the job's]
        #[arg(long, value_name = "PRIORITY")]
        eval_priority: Option<u8>,
        #[command(flatten)]
        file: JobFile,
    },
    /// Show what `job run` would change; the exit code is 0 if nothing, 1 if something, 255 after an error
    Plan {
        /// Show the differences to the registered job
        #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true",
              value_parser = usertext::scalar::go_bool, action = ArgAction::Set)]
        diff: bool,
        /// As `-diff=false`
        #[arg(long)]
        no_diff: bool,
        /// Show the score of every node for each group, and what rules nodes out
        #[arg(long)]
        verbose: bool,
        /// Keep the current counts, as in `job run`
        #[arg(long)]
        preserve_counts: bool,
        #[command(flatten)]
        file: JobFile,
    },
    /// Check a job file without registering it
    Validate {
        #[command(flatten)]
        file: JobFile,
    },
    /// Create an example job file
    Init {
        /// Ignored, for scripts written for Nomad: the example is short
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
    Status(StatusOptions),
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
        /// The job's id
        id: String,
    },
    /// List a job's allocations
    Allocs {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Ignored, for scripts written for Nomad: all are listed
        #[arg(long, hide = true)]
        all: bool,
        /// The job's id
        id: String,
    },
    /// Stop the allocations of jobs
    Stop {
        /// Also delete the jobs
        #[arg(long)]
        purge: bool,
        /// As in `job run`
        #[arg(long, value_name = "PRIORITY")]
        eval_priority: Option<u8>,
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// Ignored, for scripts written for Nomad: a job is in one region
        #[arg(long, hide = true)]
        global: bool,
        /// The ids of the jobs
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
    /// Start a stopped job again
    Start {
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// The job's id
        id: String,
    },
    /// Change the count of a group
    Scale {
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// The job's id
        id: String,
        /// The group, if the job has several, and its new count
        #[arg(num_args = 1..=2, required = true)]
        group_and_count: Vec<String>,
    },
    /// List changes of the counts of a job's groups, and messages of autoscalers
    ScalingEvents {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The job's id
        id: String,
    },
    /// Register an older version of a job again
    Revert {
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// The job's id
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
        /// The job's id
        id: String,
    },
    /// Promote the canaries of a job's newest deployment
    Promote {
        /// Only these groups
        #[arg(long)]
        group: Vec<String>,
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// The job's id
        id: String,
    },
    /// Start a job from a parameterized one
    Dispatch {
        /// `key=value` for the new job's metadata; may be repeated
        #[arg(long)]
        meta: Vec<String>,
        /// Dispatching again with the same token starts no second job
        #[arg(long, default_value = "")]
        idempotency_token: String,
        /// Becomes part of the new job's id
        #[arg(long, default_value = "")]
        id_prefix_template: String,
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// The job's id
        id: String,
        /// A file with the payload, at most 16 KiB, or `-` for standard input
        payload: Option<PathBuf>,
    },
    /// Launch a periodic job now
    #[command(subcommand)]
    Periodic(Periodic),
    /// Evaluate a job again
    Eval {
        /// Place failed allocations again now, whatever the reschedule policy says
        #[arg(long)]
        force_reschedule: bool,
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// The job's id
        id: String,
    },
    /// Replace all of a job's allocations, as its update policy says, without changing the job
    Restart {
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// The job's id
        id: String,
    },
    /// Run a command that the job's file gives its operators, in one of its allocations
    Action(action::Options),
    /// List a job's deployments
    Deployments {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Show the newest one only
        #[arg(long)]
        latest: bool,
        /// Ignored, for scripts written for Nomad: all are listed
        #[arg(long, hide = true)]
        all: bool,
        /// The job's id
        id: String,
    },
}

#[derive(Args, Default)]
pub struct StatusOptions {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Only describe the job, without its groups and allocations
    #[arg(long, requires = "id")]
    short: bool,
    /// Also list the job's evaluations
    #[arg(long, requires = "id")]
    evals: bool,
    /// Ignored, for scripts written for Nomad: every allocation that is left of the job is always listed
    #[arg(long, hide = true)]
    all_allocs: bool,
    /// The job to show [default: list all jobs]
    id: Option<String>,
}

impl StatusOptions {
    pub fn of(id: Option<String>, json: bool) -> Self {
        Self { id, json, ..Self::default() }
    }
}

#[derive(Subcommand)]
pub enum Periodic {
    /// Launch the job now, whatever its schedule says
    Force {
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// The job's id
        id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<ExitCode> {
    let done = |result: Result<()>| result.map(|()| ExitCode::SUCCESS);
    match command {
        Command::Run { detach, output, check_index, preserve_counts, eval_priority, file } => {
            register(endpoint, &file, detach, output, check_index, preserve_counts, eval_priority)
        }
        Command::Plan { diff, no_diff, verbose, preserve_counts, file } => {
            Ok(plan::run(endpoint, &file, plan::Shown { diff: diff && !no_diff, scores: verbose }, preserve_counts))
        }
        Command::ScalingEvents { json, id } => done(scaling::events(endpoint, &id, json)),
        Command::Scale { detach, id, group_and_count } => scale(endpoint, &id, &group_and_count, detach),
        Command::Revert { detach, id, version } => revert(endpoint, &id, version, detach),
        Command::Start { detach, id } => start(endpoint, &id, detach),
        Command::History { patch, json, id } => done(plan::history(endpoint, &id, patch, json)),
        Command::Promote { group, detach, id } => promote(endpoint, &id, &group, detach),
        Command::Dispatch { meta, idempotency_token, id_prefix_template, detach, id, payload } => {
            let request = dispatch_request(&meta, &id_prefix_template, payload.as_deref())?;
            dispatch(endpoint, &id, &request, &idempotency_token, detach)
        }
        Command::Periodic(Periodic::Force { detach, id }) => {
            ask(endpoint, &id, "/periodic/force", &json!({ "JobID": id }), detach)
        }
        Command::Eval { force_reschedule, detach, id } => {
            let request = json!({ "JobID": id, "EvalOptions": { "ForceReschedule": force_reschedule } });
            ask(endpoint, &id, "/evaluate", &request, detach)
        }
        Command::Action(options) => action::run(endpoint, &options),
        Command::Restart { detach, id } => restart(endpoint, &id, detach),
        Command::Deployments { json, latest: true, id, .. } => done(deployment::latest_of_job(endpoint, &id, json)),
        Command::Deployments { json, id, .. } => done(deployment::list_of_job(endpoint, &id, json)),
        Command::Init { docker, file, .. } => done(init(&file, if docker { DOCKER_EXAMPLE } else { EXAMPLE })),
        Command::Validate { file } => done(validate(endpoint, &file)),
        Command::Status(options) => done(match &options.id {
            Some(id) => show(endpoint, id, &options),
            None => status(endpoint, options.json),
        }),
        Command::Inspect { hcl: true, with_vars, version, id, .. } => {
            done(inspect_source(endpoint, &id, version, with_vars))
        }
        Command::Inspect { json, id, .. } => done(inspect(endpoint, &id, json)),
        Command::Allocs { json, id, .. } => done(allocs(endpoint, &id, json)),
        Command::Stop { purge, eval_priority, detach, ids, .. } => {
            Ok(stop(endpoint, &ids, purge, eval_priority, detach))
        }
    }
}

fn register(
    endpoint: &Endpoint,
    file: &JobFile,
    detach: bool,
    output: bool,
    check_index: Option<u64>,
    preserve_counts: bool,
    eval_priority: Option<u8>,
) -> Result<ExitCode> {
    let job = file.read(endpoint)?;
    let endpoint = &endpoint.for_job(&job);
    let (source, job) = (job.source.clone().unwrap_or_default(), nomad_api::Job::as_written(&job));
    if output {
        print_json(&json!({ "Job": job }));
        return Ok(ExitCode::SUCCESS);
    }
    let (enforce, index) = (check_index.is_some(), check_index.unwrap_or(0));
    let request = json!({
        "Job": job,
        "EnforceIndex": enforce,
        "JobModifyIndex": index,
        "PreserveCounts": preserve_counts,
        "EvalPriority": eval_priority.unwrap_or(0),
        "Submission": submission(&source),
    });
    let answer: Value = endpoint.put("/v1/jobs", &request)?;
    monitor_registration(endpoint, job.id.as_deref().unwrap_or_default(), &answer, detach)
}

/// The job file, for the servers to keep; `None` if it is larger than what they keep. Beside a large job, the
/// request might have no room for it.
fn submission(source: &JobSource) -> Option<Value> {
    if source.size() > JobSource::BYTES_MAX {
        eprintln!("The job file is too large to be kept, so `meshctl job inspect -hcl` will not have it.");
        return None;
    }
    Some(json!({
        "Source": source.text,
        "Format": source.format,
        "Variables": source.variable_files,
        "VariableFlags": source.variables,
    }))
}

/// Prints the warnings about a registered job, and follows its evaluation and deployment. A job that only
/// creates others has neither.
fn monitor_registration(endpoint: &Endpoint, id: &str, answer: &Value, detach: bool) -> Result<ExitCode> {
    if let Some(warnings) = answer["Warnings"].as_str().filter(|text| !text.is_empty()) {
        eprintln!("Job Warnings:\n{warnings}\n");
    }
    let eval = text(answer, "EvalID");
    if !eval.is_empty() {
        return monitor_eval_and_deployment(endpoint, &eval, detach);
    }
    println!("Job registration successful: jobs are made from it when its time comes or it is dispatched");
    // The job is registered, whether or not its next launch can be read.
    match endpoint.get::<Value>(&format!("/v1/job/{}/summary", encode(id))) {
        Ok(summary) => summary["NextPeriodicLaunch"].as_str().iter().for_each(|next| println!("Next launch: {next}")),
        Err(error) => eprintln!("Could not read its next launch: {error}"),
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes an example job: two web servers behind one address.
fn init(file: &Path, example: &str) -> Result<()> {
    write_example(file, example.as_bytes())?;
    println!("Example job file written to {}", file.display());
    Ok(())
}

/// Sends a request about a job, and follows the evaluation that it creates.
fn ask(endpoint: &Endpoint, id: &str, what: &str, request: &Value, detach: bool) -> Result<ExitCode> {
    let answer: Value = endpoint.put(&format!("/v1/job/{}{what}", encode(id)), request)?;
    monitor_eval(endpoint, &text(&answer, "EvalID"), detach)
}

fn restart(endpoint: &Endpoint, id: &str, detach: bool) -> Result<ExitCode> {
    let answer: Value = endpoint.put(&format!("/v1/mesh/job/{}/restart", encode(id)), &json!({}))?;
    monitor_eval_and_deployment(endpoint, &text(&answer, "EvalID"), detach)
}

fn dispatch_request(meta: &[String], id_prefix: &str, payload: Option<&Path>) -> Result<Value> {
    let pair = |text: &String| match text.split_once('=') {
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
        None => Err(anyhow::anyhow!("--meta {text}: write it as key=value")),
    };
    let meta: std::collections::BTreeMap<String, String> = meta.iter().map(pair).collect::<Result<_>>()?;
    let payload = BASE64_STANDARD.encode(payload.map(read_payload).transpose()?.unwrap_or_default());
    Ok(json!({ "Payload": payload, "Meta": meta, "IdPrefixTemplate": id_prefix }))
}

fn read_payload(file: &Path) -> Result<Vec<u8>> {
    let most = model::validation::PAYLOAD_BYTES_MAX;
    let reader: Box<dyn Read> = match file.to_str() {
        Some("-") => Box::new(std::io::stdin()),
        _ => Box::new(std::fs::File::open(file).with_context(|| format!("could not open {}", file.display()))?),
    };
    let mut payload = Vec::new();
    reader.take(most as u64 + 1).read_to_end(&mut payload).context("could not read the payload")?;
    if payload.len() > most {
        bail!("the payload is larger than {most} bytes; hand over where to find it instead");
    }
    Ok(payload)
}

fn dispatch(endpoint: &Endpoint, id: &str, request: &Value, token: &str, detach: bool) -> Result<ExitCode> {
    let path = format!("/v1/job/{}/dispatch?idempotency_token={}", encode(id), encode(token));
    let answer: Value = endpoint.put(&path, request)?;
    let eval = text(&answer, "EvalID");
    println!(
        "{}\n",
        key_values(&[("Dispatched Job ID", text(&answer, "DispatchedJobID")), ("Evaluation ID", short_id(&eval))])
    );
    match eval.is_empty() {
        // The job exists already, from an earlier dispatch with the same token.
        true => Ok(ExitCode::SUCCESS),
        false if detach => Ok(ExitCode::SUCCESS),
        false => monitor_eval(endpoint, &eval, false),
    }
}

fn scale(endpoint: &Endpoint, id: &str, group_and_count: &[String], detach: bool) -> Result<ExitCode> {
    let (group, count) = match group_and_count {
        [group, count] => (Some(group), count),
        [count] => (None, count),
        _ => bail!("give the count, or the group and the count"),
    };
    let count: u32 = count.parse().with_context(|| format!("{count} is not a count"))?;
    let target: std::collections::BTreeMap<&str, &String> = group.into_iter().map(|group| ("Group", group)).collect();
    let request = json!({ "Count": count, "Target": target });
    let answer: Value = endpoint.put(&format!("/v1/job/{}/scale", encode(id)), &request)?;
    monitor_eval_and_deployment(endpoint, &text(&answer, "EvalID"), detach)
}

fn revert(endpoint: &Endpoint, id: &str, version: u64, detach: bool) -> Result<ExitCode> {
    let request = json!({ "JobID": id, "JobVersion": version });
    let answer: Value = endpoint.put(&format!("/v1/job/{}/revert", encode(id)), &request)?;
    monitor_registration(endpoint, id, &answer, detach)
}

/// Registers the newest version of a stopped job again.
fn start(endpoint: &Endpoint, id: &str, detach: bool) -> Result<ExitCode> {
    let job: Value = endpoint.get(&format!("/v1/job/{}", encode(id)))?;
    if job["Stop"] != true {
        bail!("job {id} is not stopped");
    }
    revert(endpoint, id, number(&job, "Version"), detach)
}

fn promote(endpoint: &Endpoint, id: &str, groups: &[String], detach: bool) -> Result<ExitCode> {
    let latest: Value = endpoint.get(&format!("/v1/job/{}/deployment", encode(id)))?;
    if latest.is_null() {
        bail!("job {id} has no deployment to promote");
    }
    let eval = deployment::promote(endpoint, &text(&latest, "ID"), groups)?;
    monitor_eval(endpoint, &eval, detach)
}

fn validate(endpoint: &Endpoint, file: &JobFile) -> Result<()> {
    let job = file.read(endpoint)?;
    ask_servers(&endpoint.for_job(&job), &job)?;
    println!("Job validation successful");
    Ok(())
}

/// Lets a server validate the job, as servers check more than this command can, such as schedules and time
/// zones. If no server answers, the local checks have to do.
fn ask_servers(endpoint: &Endpoint, job: &model::Job) -> Result<()> {
    let request = json!({ "Job": nomad_api::Job::as_written(job) });
    match endpoint.put::<Value>("/v1/validate/job", &request) {
        Ok(answer) => match text(&answer, "Error").as_str() {
            "" => {}
            reason => bail!("the job is refused:\n{reason}"),
        },
        Err(error) => eprintln!("What only servers check is left out: {error:#}"),
    }
    Ok(())
}

/// Stops every job before the first is followed. One that cannot be stopped holds up no other; the exit code is then that
/// of the first failure.
fn stop(endpoint: &Endpoint, ids: &[String], purge: bool, eval_priority: Option<u8>, detach: bool) -> ExitCode {
    let priority = eval_priority.map(|priority| format!("&eval_priority={priority}")).unwrap_or_default();
    let ask = |id: &String| endpoint.delete::<Value>(&format!("/v1/job/{}?purge={purge}{priority}", encode(id)));
    let asked: Vec<Result<Value>> = ids.iter().map(ask).collect();
    let end = |(id, answer): (&String, Result<Value>)| {
        let ended = answer.and_then(|answer| monitor_eval(endpoint, &text(&answer, "EvalID"), detach));
        ended.unwrap_or_else(|error| {
            eprintln!("Error: {id}: {error:#}");
            ExitCode::FAILURE
        })
    };
    let ends: Vec<ExitCode> = ids.iter().zip(asked).map(end).collect();
    ends.into_iter().find(|code| *code != ExitCode::SUCCESS).unwrap_or(ExitCode::SUCCESS)
}

/// Prints the progress of an evaluation, and then of the deployment that it started or continued.
fn monitor_eval_and_deployment(endpoint: &Endpoint, eval_id: &str, detach: bool) -> Result<ExitCode> {
    let code = monitor_eval(endpoint, eval_id, detach)?;
    if detach || code == ExitCode::FAILURE {
        return Ok(code);
    }
    let eval: Value = endpoint.get(&format!("/v1/evaluation/{eval_id}"))?;
    let (id, endpoint) = (text(&eval, "JobID"), &endpoint.with_namespace(&text(&eval, "Namespace")));
    let job: Value = endpoint.get(&format!("/v1/job/{}", encode(&id)))?;
    let latest: Value = endpoint.get(&format!("/v1/job/{}/deployment", encode(&id)))?;
    if latest.is_null() || latest["JobVersion"] != job["Version"] {
        return Ok(code);
    }
    match deployment::monitor(endpoint, &text(&latest, "ID"))? {
        true => Ok(code),
        false => Ok(ExitCode::FAILURE),
    }
}

/// Prints the progress of an evaluation until it has ended.
pub(crate) fn monitor_eval(endpoint: &Endpoint, eval_id: &str, detach: bool) -> Result<ExitCode> {
    if detach {
        println!("Evaluation ID: {eval_id}");
        return Ok(ExitCode::SUCCESS);
    }
    println!("==> {}: Monitoring evaluation \"{}\"", timestamp(), short_id(eval_id));
    let mut last = String::new();
    let eval = loop {
        let eval: Value = endpoint.get(&format!("/v1/evaluation/{eval_id}"))?;
        let status = text(&eval, "Status");
        if status != last && !last.is_empty() {
            println!("    Evaluation status changed: \"{last}\" -> \"{status}\"");
        }
        if status != "pending" {
            break eval;
        }
        last = status;
        std::thread::sleep(POLL);
    };
    for alloc in list(&endpoint.get(&format!("/v1/evaluation/{eval_id}/allocations"))?) {
        let (id, node, group) = (text(alloc, "ID"), text(alloc, "NodeID"), text(alloc, "TaskGroup"));
        println!("    Allocation \"{}\" created: node \"{}\", group \"{group}\"", short_id(&id), short_id(&node));
    }
    println!(
        "==> {}: Evaluation \"{}\" finished with status \"{}\"",
        timestamp(),
        short_id(eval_id),
        text(&eval, "Status")
    );
    Ok(ended(&eval))
}

fn ended(eval: &Value) -> ExitCode {
    let failures = failures(&eval["FailedTGAllocs"]);
    if !failures.is_empty() {
        println!("{failures}");
        println!("    Evaluation waiting for additional capacity to place remainder");
        return ExitCode::from(EXIT_UNPLACED);
    }
    match eval["Status"].as_str() {
        Some("complete") => ExitCode::SUCCESS,
        _ => {
            println!("    {}", usertext::escape::single_line(&text(eval, "StatusDescription")));
            ExitCode::FAILURE
        }
    }
}

/// The reasons for failed placements in Nomad's words, one per line.
pub fn failures(failed: &Value) -> String {
    let mut lines = Vec::new();
    for (group, metric) in entries(failed) {
        let count = number(metric, "CoalescedFailures") + 1;
        let plural = if count == 1 { "" } else { "s" };
        lines.push(format!("    Task Group \"{group}\" (failed to place {count} allocation{plural}):"));
        lines.extend(found(metric).into_iter().map(|line| format!("      {line}")));
    }
    crate::output::lines(&lines)
}

/// The result of a search for a node: how many were filtered out, and how many had no room.
pub fn found(metric: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    if number(metric, "NodesEvaluated") == 0 {
        lines.push("* No nodes were eligible for evaluation".to_owned());
    }
    for (class, nodes) in entries(&metric["ClassFiltered"]) {
        lines.push(format!("* Class \"{class}\" filtered {nodes} nodes"));
    }
    for (constraint, nodes) in entries(&metric["ConstraintFiltered"]) {
        lines.push(format!("* Constraint \"{constraint}\" filtered {nodes} nodes"));
        if constraint.starts_with("driver ") {
            lines.push("  `meshctl node status NODE` tells what the driver misses there".to_owned());
        }
    }
    if number(metric, "NodesExhausted") > 0 {
        lines.push(format!("* Resources exhausted on {} nodes", number(metric, "NodesExhausted")));
    }
    for limit in list(&metric["QuotaExhausted"]).iter().filter_map(Value::as_str) {
        lines.push(format!("* Quota limit hit \"{limit}\""));
    }
    for (class, nodes) in entries(&metric["ClassExhausted"]) {
        lines.push(format!("* Class \"{class}\" exhausted on {nodes} nodes"));
    }
    for (dimension, nodes) in entries(&metric["DimensionExhausted"]) {
        lines.push(format!("* Dimension \"{dimension}\" exhausted on {nodes} nodes"));
    }
    lines
}

pub(crate) fn timestamp() -> String {
    humantime::format_rfc3339_seconds(SystemTime::now()).to_string()
}

fn status(endpoint: &Endpoint, json: bool) -> Result<()> {
    let jobs: Value = endpoint.get("/v1/jobs")?;
    if json {
        print_json(&jobs);
        return Ok(());
    }
    if list(&jobs).is_empty() {
        println!("No running jobs");
        return Ok(());
    }
    println!("{}", job_table(&jobs, endpoint.is_all_namespaces()));
    Ok(())
}

fn job_table(jobs: &Value, with_namespaces: bool) -> String {
    let fields = ["ID", "Namespace", "Type", "Priority"];
    let fields = fields.into_iter().filter(|field| with_namespaces || *field != "Namespace");
    let heading = fields.clone().chain(["Status", "Submit Date"]).map(str::to_owned).collect();
    let cells = |job| {
        let last = [status_of(job), time(number(job, "SubmitTime"))];
        fields.clone().map(|field| text(job, field)).chain(last).collect()
    };
    columns(&[heading].into_iter().chain(list(jobs).iter().map(cells)).collect::<Vec<_>>())
}

fn show(endpoint: &Endpoint, id: &str, options: &StatusOptions) -> Result<()> {
    let job: Value = endpoint.get(&format!("/v1/job/{}", encode(id)))?;
    if options.json {
        print_json(&job);
        return Ok(());
    }
    let summary: Value = endpoint.get(&format!("/v1/job/{}/summary", encode(id)))?;
    println!("{}", described(&job, &summary));
    if options.short {
        return Ok(());
    }
    println!();
    if !job["Periodic"].is_null() || !job["ParameterizedJob"].is_null() {
        let jobs: Value = endpoint.get(&format!("/v1/jobs?prefix={}", encode(&format!("{}/", text(&job, "ID")))))?;
        println!("Children Job Summary\n{}\n", children_table(&summary["Children"]));
        println!("Launched Jobs\n{}", launched(&jobs, &text(&job, "ID")));
        return Ok(());
    }
    println!("Summary\n{}\n", summary_table(&summary));
    let evals: Value = endpoint.get(&format!("/v1/job/{}/evaluations", encode(id)))?;
    if options.evals {
        println!("Evaluations\n{}\n", eval::table_of_job(&evals));
    }
    if let Some(blocked) = list(&evals).iter().find(|eval| eval["Status"] == "blocked") {
        println!("Placement Failure\n{}\n", failures(&blocked["FailedTGAllocs"]));
    }
    let latest: Value = endpoint.get(&format!("/v1/job/{}/deployment", encode(id)))?;
    if !latest.is_null() {
        println!("Latest Deployment\n{}\n", deployment::describe(&latest));
    }
    println!("Allocations");
    allocs(endpoint, id, false)
}

/// The job's status, and whether it was stopped. Its allocations may take a while to end.
pub fn status_of(job: &Value) -> String {
    let status = text(job, "Status");
    match job["Stop"] == true {
        true if status == "dead" => "dead (stopped)".to_owned(),
        true => format!("{status} (stopping)"),
        false => status,
    }
}

/// The job's description. For periodic and parameterized jobs, it includes the schedule or the dispatch
/// options.
fn described(job: &Value, summary: &Value) -> String {
    let mut pairs = vec![
        ("ID", text(job, "ID")),
        ("Name", text(job, "Name")),
        ("Submit Date", time(number(job, "SubmitTime"))),
        ("Type", text(job, "Type")),
        ("Priority", text(job, "Priority")),
        ("Datacenters", joined(&job["Datacenters"])),
        ("Namespace", text(job, "Namespace")),
        ("Node Pool", text(job, "NodePool")),
        ("Status", status_of(job)),
        ("Periodic", (!job["Periodic"].is_null()).to_string()),
        ("Parameterized", (!job["ParameterizedJob"].is_null()).to_string()),
    ];
    let or_none = |text: String| if text.is_empty() { "<none>".to_owned() } else { text };
    if !job["Periodic"].is_null() {
        pairs.push(("Next Periodic Launch", or_none(text(summary, "NextPeriodicLaunch"))));
    }
    if let Some(rule) = Some(&job["ParameterizedJob"]).filter(|rule| !rule.is_null()) {
        pairs.push(("Payload", text(rule, "Payload")));
        pairs.push(("Required Metadata", or_none(joined(&rule["MetaRequired"]))));
        pairs.push(("Optional Metadata", or_none(joined(&rule["MetaOptional"]))));
    }
    key_values(&pairs)
}

/// A table of the jobs that a periodic or parameterized job has started.
fn launched(jobs: &Value, parent: &str) -> String {
    let own = list(jobs).iter().filter(|job| job["ParentID"] == parent);
    let rows: Vec<_> = own.map(|job| vec![text(job, "ID"), status_of(job)]).collect();
    if rows.is_empty() { "None".to_owned() } else { columns(&[vec![row(["ID", "Status"])], rows].concat()) }
}

fn summary_table(summary: &Value) -> String {
    let counts = ["Queued", "Starting", "Running", "Failed", "Complete", "Lost"];
    let mut rows = vec![row(["Task Group", "Queued", "Starting", "Running", "Failed", "Complete", "Lost"])];
    for (group, count) in entries(&summary["Summary"]) {
        rows.push([vec![group.clone()], counts.map(|field| number(count, field).to_string()).to_vec()].concat());
    }
    columns(&rows)
}

fn children_table(children: &Value) -> String {
    let counts = ["Pending", "Running", "Dead"];
    columns(&[row(counts), counts.map(|field| number(children, field).to_string()).to_vec()])
}

fn allocs(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    let allocs: Value = endpoint.get(&format!("/v1/job/{}/allocations", encode(id)))?;
    if json {
        print_json(&allocs);
        return Ok(());
    }
    if list(&allocs).is_empty() {
        println!("No allocations placed");
        return Ok(());
    }
    println!("{}", alloc_table(&allocs));
    Ok(())
}

/// A table of allocations, newest first.
pub fn alloc_table(allocs: &Value) -> String {
    let mut sorted: Vec<&Value> = list(allocs).iter().collect();
    sorted.sort_by_key(|alloc| std::cmp::Reverse(number(alloc, "CreateIndex")));
    let heading = ["ID", "Node ID", "Task Group", "Version", "Desired", "Status", "Created", "Modified"];
    let mut rows = vec![row(heading)];
    for alloc in sorted {
        rows.push(vec![
            short_id(&text(alloc, "ID")),
            short_id(&text(alloc, "NodeID")),
            text(alloc, "TaskGroup"),
            version_of(alloc),
            text(alloc, "DesiredStatus"),
            text(alloc, "ClientStatus"),
            ago(number(alloc, "CreateTime"), now()),
            ago(number(alloc, "ModifyTime"), now()),
        ]);
    }
    columns(&rows)
}

/// The job version that an allocation runs. Some lists have whole allocations, with their job.
fn version_of(alloc: &Value) -> String {
    let whole = &alloc["Job"];
    if whole.is_null() { text(alloc, "JobVersion") } else { text(whole, "Version") }
}

fn inspect(endpoint: &Endpoint, id: &str, alone: bool) -> Result<()> {
    let job: Value = endpoint.get(&format!("/v1/job/{}", encode(id)))?;
    print_json(&if alone { job } else { json!({ "Job": job }) });
    Ok(())
}

/// Prints the file that a job was submitted as.
fn inspect_source(endpoint: &Endpoint, id: &str, version: Option<u64>, with_variables: bool) -> Result<()> {
    let version = version.map(|version| format!("?version={version}")).unwrap_or_default();
    let found = endpoint.get_optional::<Value>(&format!("/v1/job/{}/submission{version}", encode(id)))?;
    let found =
        found.with_context(|| format!("there is no job file of {id}; `meshctl job inspect {id}` prints the job"))?;
    crate::output::print_document(text(&found, "Source").trim_end());
    if with_variables {
        println!("\n# The values of its variables:\n{}", text(&found, "Variables").trim_end());
        entries(&found["VariableFlags"]).for_each(|(name, value)| println!("{name} = {value}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::{mock_api, recording_api_with};

    #[test]
    fn a_stopped_job_says_so_while_it_ends_and_after() {
        let shown = |stop: bool, status: &str| status_of(&json!({ "Stop": stop, "Status": status }));
        assert_eq!([shown(false, "dead"), shown(true, "dead")], ["dead", "dead (stopped)"]);
        assert_eq!(shown(true, "running"), "running (stopping)");
        let listed = job_table(&json!([{ "ID": "web", "Stop": true, "Status": "dead" }]), false);
        assert!(listed.contains("  dead (stopped)  "), "{listed}");
    }

    #[test]
    fn a_reverted_job_that_only_makes_others_has_no_evaluation_to_follow() {
        let reverted = revert(&mock_api("200 OK", r#"{ "EvalID": "" }"#), "nightly", 1, false);
        assert_eq!(reverted.expect("it is registered"), ExitCode::SUCCESS);
    }

    #[test]
    fn a_stopped_job_is_started_as_it_was() {
        let (endpoint, asked) =
            recording_api_with(&[("200 OK", r#"{ "Stop": true, "Version": 3 }"#), ("200 OK", r#"{ "EvalID": "" }"#)]);
        assert_eq!(start(&endpoint, "web", true).expect("it is started"), ExitCode::SUCCESS);
        let reverted = asked.iter().nth(1).expect("a second request");
        assert!(reverted.starts_with("PUT /v1/job/web/revert ") && reverted.contains("\"JobVersion\":3"), "{reverted}");
        assert!(start(&mock_api("200 OK", r#"{ "Stop": false }"#), "web", true).is_err());
    }

    #[test]
    fn a_job_that_cannot_be_stopped_holds_up_no_other() {
        let (endpoint, asked) =
            recording_api_with(&[("404 Not Found", "job not found"), ("200 OK", r#"{ "EvalID": "1a" }"#)]);
        let ended = stop(&endpoint, &["web", "db"].map(str::to_owned), true, Some(80), true);
        assert_eq!(ended, ExitCode::FAILURE);
        let asked: Vec<String> =
            asked.iter().map(|request| request.lines().next().unwrap_or_default().into()).collect();
        assert_eq!(asked, ["web", "db"].map(|id| format!("DELETE /v1/job/{id}?purge=true&eval_priority=80 HTTP/1.1")));
    }

    #[test]
    fn allocations_have_their_jobs_version_in_every_list() {
        for alloc in [json!({ "JobVersion": 3 }), json!({ "Job": { "Version": 3 } })] {
            assert_eq!(version_of(&alloc), "3");
        }
    }

    #[test]
    fn a_job_that_makes_others_says_when_and_by_what() {
        let periodic = described(&json!({ "Periodic": {} }), &json!({ "NextPeriodicLaunch": "2026-03-02T00:00:00Z" }));
        assert!(periodic.contains("\nNext Periodic Launch = 2026-03-02T00:00:00Z"), "{periodic}");
        let rule = json!({ "Payload": "required", "MetaRequired": ["day"], "MetaOptional": [] });
        let parameterized = described(&json!({ "ParameterizedJob": rule }), &json!({}));
        assert!(
            parameterized.ends_with("= required\nRequired Metadata = day\nOptional Metadata = <none>"),
            "{parameterized}"
        );
        let jobs = json!([{ "ID": "a/1", "ParentID": "a", "Status": "dead" }, { "ID": "a/b", "Status": "running" }]);
        assert_eq!(launched(&jobs, "a"), "ID   Status\na/1  dead");
    }

    #[test]
    fn a_job_is_valid_unless_a_server_refuses_it() {
        let job = model::Job::named("web");
        let refused = mock_api("200 OK", r#"{ "Error": "periodic: `x` is not a time zone" }"#);
        let error = ask_servers(&refused, &job).expect_err("refused").to_string();
        assert!(error.ends_with("`x` is not a time zone"), "{error}");
        assert!(ask_servers(&mock_api("200 OK", r#"{ "Error": "" }"#), &job).is_ok());
        assert!(ask_servers(&mock_api("403 Forbidden", "no token"), &job).is_ok());
    }
}
