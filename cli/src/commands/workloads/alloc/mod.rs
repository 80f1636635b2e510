//! `meshctl alloc`: shows an allocation and its tasks' output, and restarts, signals or stops it.

pub(crate) mod exec;
pub(crate) mod fs;

use crate::client::{Endpoint, encode};
use crate::output::json::{entries, list, number, print_json, text};
use crate::output::table::{columns, key_values, row, short_id, time};
use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use std::process::ExitCode;
use std::time::Duration;

#[derive(Subcommand)]
pub enum Command {
    /// Show an allocation: addresses, tasks, events, checks
    Status(StatusOptions),
    /// Run a program inside a task
    Exec(exec::Options),
    /// List an allocation's files, or print one
    Fs(fs::FsOptions),
    /// Print what a task wrote
    Logs(fs::LogOptions),
    /// Restart its tasks on the same node; this does not count for the restart policy
    Restart {
        /// Also run the prestart tasks again
        #[arg(long)]
        all_tasks: bool,
        /// The task, as an alternative to the last argument
        #[arg(long = "task", value_name = "NAME", conflicts_with = "all_tasks")]
        named: Option<String>,
        /// The allocation's id, or its first characters
        id: String,
        /// The task [default: all that run]
        task: Option<String>,
    },
    /// Send its tasks a signal
    Signal {
        /// The signal to send
        #[arg(short, default_value = "SIGKILL")]
        s: String,
        /// The task, as an alternative to the last argument
        #[arg(long = "task", value_name = "NAME")]
        named: Option<String>,
        /// The allocation's id, or its first characters
        id: String,
        /// The task [default: all that run]
        task: Option<String>,
    },
    /// Stop it; another allocation replaces it
    Stop {
        /// Return at once, without following the evaluation
        #[arg(long)]
        detach: bool,
        /// The allocation's id, or its first characters
        id: String,
    },
    /// Show the results of its health checks
    Checks {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The allocation's id, or its first characters
        id: String,
    },
}

#[derive(Args, Default)]
pub struct StatusOptions {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Of each task, show only the last event
    #[arg(long, conflicts_with = "stats")]
    short: bool,
    /// Also show all measurements of its tasks' memory and processor time
    #[arg(long)]
    stats: bool,
    /// Also show why it was placed on its node
    #[arg(long)]
    verbose: bool,
    /// The id, or its first characters; with -json it may be left out, which prints all allocations
    #[arg(required_unless_present = "json")]
    id: Option<String>,
}

impl StatusOptions {
    pub fn of(id: String, json: bool) -> Self {
        Self { id: Some(id), json, ..Self::default() }
    }
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<ExitCode> {
    let done = match command {
        Command::Exec(options) => return exec::run(endpoint, &options),
        Command::Fs(options) => fs::show(endpoint, &options),
        Command::Logs(options) => fs::logs(endpoint, &options),
        Command::Status(options) => status(endpoint, &options),
        Command::Restart { all_tasks, named, id, task } => {
            let body = json!({ "TaskName": named.or(task).unwrap_or_default(), "AllTasks": all_tasks });
            act(endpoint, &id, "restart", &body)
        }
        Command::Signal { s, named, id, task } => {
            act(endpoint, &id, "signal", &json!({ "Task": named.or(task).unwrap_or_default(), "Signal": s }))
        }
        Command::Stop { detach, id } => {
            let id = text(&resolve(endpoint, &id)?, "ID");
            let answer: Value = endpoint.put(&format!("/v1/allocation/{id}/stop"), &json!({}))?;
            return crate::commands::workloads::job::monitor_eval(endpoint, &text(&answer, "EvalID"), detach);
        }
        Command::Checks { json, id } => checks(endpoint, &id, json),
    };
    done.map(|()| ExitCode::SUCCESS)
}

fn act(endpoint: &Endpoint, id: &str, action: &str, body: &Value) -> Result<()> {
    let id = text(&resolve(endpoint, id)?, "ID");
    endpoint.put::<Value>(&format!("/v1/client/allocation/{id}/{action}"), body).map(drop)
}

fn checks(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    let id = text(&resolve(endpoint, id)?, "ID");
    let found: Value = endpoint.get(&format!("/v1/client/allocation/{id}/checks"))?;
    if json {
        print_json(&found);
        return Ok(());
    }
    println!("{}", checks_text(&found));
    Ok(())
}

fn checks_text(found: &Value) -> String {
    let mut rows = vec![row(["Service", "Task", "Check", "Status", "Since", "Output"])];
    for (_, check) in entries(found) {
        let first_line = text(check, "Output").lines().next().unwrap_or_default().to_owned();
        let since = time(number(check, "Timestamp").saturating_mul(1_000_000_000));
        let task = Some(text(check, "Task")).filter(|task| !task.is_empty()).unwrap_or_else(|| "(group)".to_owned());
        rows.push(vec![text(check, "Service"), task, text(check, "Check"), text(check, "Health"), since, first_line]);
    }
    if rows.len() == 1 { "No checks".to_owned() } else { columns(&rows) }
}

/// The whole allocation, found by its id or the first characters of it. Of one that the servers do not show to
/// this caller, only the id: its node, if that is asked, may show more.
pub fn resolve(endpoint: &Endpoint, id: &str) -> Result<Value> {
    let stubs: Value = match endpoint.get(&format!("/v1/allocations?prefix={}", encode(id))) {
        Err(_) if id.parse::<model::AllocId>().is_ok() => return Ok(json!({ "ID": id })),
        stubs => stubs?,
    };
    match list(&stubs) {
        [] => bail!("no allocation has an id that begins with {id}; `meshctl job status NAME` lists a job's"),
        [stub] => endpoint.get(&format!("/v1/allocation/{}", text(stub, "ID"))),
        several => {
            let ids: Vec<String> = several.iter().map(|stub| text(stub, "ID")).collect();
            bail!("{id} may be any of these, give more of it:\n{}", ids.join("\n"))
        }
    }
}

/// An allocation by its id or, with `of_job`, one of a job: preferably one that runs.
pub fn resolve_alloc_or_job(endpoint: &Endpoint, id: &str, of_job: bool) -> Result<Value> {
    if of_job { pick_from_job(endpoint, id, None) } else { resolve(endpoint, id) }
}

/// An allocation of a job, or of one of its groups: preferably one that runs.
pub fn pick_from_job(endpoint: &Endpoint, id: &str, group: Option<&str>) -> Result<Value> {
    let stubs: Value = endpoint.get(&format!("/v1/job/{}/allocations", encode(id)))?;
    let is_of_group = |stub: &&Value| group.is_none_or(|group| text(stub, "TaskGroup") == group);
    let is_running = |stub: &&Value| text(stub, "ClientStatus") == "running";
    let newest = |stub: &&Value| number(stub, "CreateTime");
    let stubs = || list(&stubs).iter().filter(is_of_group);
    let chosen = stubs().filter(is_running).max_by_key(newest).or_else(|| stubs().max_by_key(newest));
    match chosen {
        Some(stub) => endpoint.get(&format!("/v1/allocation/{}", text(stub, "ID"))),
        None => bail!("job {id} has no allocation; `meshctl job status {id}` tells why"),
    }
}

pub fn single_task(alloc: &Value) -> Result<String> {
    ensure!(!alloc["TaskStates"].is_null(), "name the task, too: the servers do not say which the allocation has");
    let tasks: Vec<&String> = entries(&alloc["TaskStates"]).map(|(task, _)| task).collect();
    match tasks.as_slice() {
        [] => bail!("the allocation has not started a task yet; `meshctl alloc status` tells why"),
        [task] => Ok((*task).clone()),
        several => {
            bail!("name one of the tasks: {}", several.iter().map(|task| task.as_str()).collect::<Vec<_>>().join(", "))
        }
    }
}

/// Prints why the allocation was placed on its node: what the scheduler found, and the scores of the best
/// nodes.
fn placement(endpoint: &Endpoint, metrics: &Value) {
    if metrics.is_null() {
        println!("\nPlacement Metrics: none were kept when it was placed");
        return;
    }
    let counts = ["NodesEvaluated", "NodesFiltered", "NodesExhausted"].map(|key| number(metrics, key));
    println!("\nPlacement Metrics\n{} nodes evaluated, {} filtered, {} exhausted", counts[0], counts[1], counts[2]);
    crate::commands::workloads::job::found(metrics)
        .iter()
        .for_each(|line| println!("  {}", usertext::escape::single_line(line)));
    let named = |score: &Value| {
        let id = text(score, "NodeID");
        // The node may be gone, or the token may not allow reading it.
        let node: Option<Value> = endpoint.get(&format!("/v1/node/{}", encode(&id))).ok();
        let name = node.map_or_else(|| short_id(&id), |node| text(&node, "Name"));
        json!({ "NodeName": name, "Scores": score["Scores"], "NormScore": score["NormScore"] })
    };
    let scores: Value = list(&metrics["ScoreMetaData"]).iter().map(named).collect();
    println!("\n{}", crate::commands::cluster::operator::scheduler::score_table(&scores));
}

fn status(endpoint: &Endpoint, options: &StatusOptions) -> Result<()> {
    let Some(id) = &options.id else {
        print_json(&endpoint.get("/v1/allocations")?);
        return Ok(());
    };
    let alloc = resolve(endpoint, id)?;
    if options.json {
        print_json(&alloc);
        return Ok(());
    }
    println!("{}", overview(&alloc));
    println!("{}", addresses(&alloc));
    match options.short {
        true => println!("\nTasks\n{}", task_table(&alloc["TaskStates"])),
        false => details(endpoint, &alloc, options.stats)?,
    }
    if options.verbose {
        placement(endpoint, &alloc["Metrics"]);
    }
    Ok(())
}

/// One line for each task, with its last event.
fn task_table(states: &Value) -> String {
    let mut rows = vec![row(["Name", "State", "Last Event", "Time"])];
    for (task, state) in entries(states) {
        let last = list(&state["Events"]).last().unwrap_or(&Value::Null);
        rows.push(vec![task.clone(), text(state, "State"), text(last, "Type"), time(number(last, "Time"))]);
    }
    columns(&rows)
}

fn details(endpoint: &Endpoint, alloc: &Value, with_measurements: bool) -> Result<()> {
    for (task, state) in entries(&alloc["TaskStates"]) {
        println!("\n{}", task_text(task, state));
    }
    let id = text(alloc, "ID");
    let found: Value = endpoint.get(&format!("/v1/client/allocation/{id}/checks"))?;
    if entries(&found).next().is_some() {
        println!("\nChecks:\n{}", checks_text(&found));
    }
    if text(alloc, "ClientStatus") == "running" {
        // If the node cannot be reached, show the rest anyway.
        match endpoint.get::<Value>(&format!("/v1/client/allocation/{id}/stats")) {
            Ok(stats) => {
                println!("\nUsage:\n{}", usage_text(&stats));
                if with_measurements {
                    println!("{}", measurements(&stats));
                }
            }
            Err(error) => println!("\nUsage: not known ({error:#})"),
        }
    }
    Ok(())
}

/// The fields that every allocation has, and those of the others that are set.
fn overview(alloc: &Value) -> String {
    let rollout = &alloc["DeploymentStatus"];
    let health = match rollout["Healthy"].as_bool() {
        Some(true) => "healthy",
        Some(false) => "unhealthy",
        None => "unset",
    };
    let health = if text(alloc, "DeploymentID").is_empty() { "" } else { health };
    let canary = if rollout["Canary"] == true { "true" } else { "" };
    let attempts = list(&alloc["RescheduleTracker"]["Events"]).len();
    let pairs = [
        ("ID", text(alloc, "ID")),
        ("Eval ID", short_id(&text(alloc, "EvalID"))),
        ("Name", text(alloc, "Name")),
        ("Node ID", short_id(&text(alloc, "NodeID"))),
        ("Node Name", text(alloc, "NodeName")),
        ("Job ID", text(alloc, "JobID")),
        ("Job Version", text(&alloc["Job"], "Version")),
        ("Client Status", text(alloc, "ClientStatus")),
        ("Client Description", text(alloc, "ClientDescription")),
        ("Desired Status", text(alloc, "DesiredStatus")),
        ("Desired Description", text(alloc, "DesiredDescription")),
        ("Created", time(number(alloc, "CreateTime"))),
        ("Modified", time(number(alloc, "ModifyTime"))),
    ];
    let optional = [
        ("Deployment ID", short_id(&text(alloc, "DeploymentID"))),
        ("Deployment Health", health.to_owned()),
        ("Canary", canary.to_owned()),
        ("Reschedule Attempts", if attempts > 0 { attempts.to_string() } else { String::new() }),
        ("Replaces Alloc ID", short_id(&text(alloc, "PreviousAllocation"))),
        ("Replacement Alloc ID", short_id(&text(alloc, "NextAllocation"))),
    ];
    let there = optional.into_iter().filter(|(_, value)| !value.is_empty());
    key_values(&pairs.into_iter().chain(there).collect::<Vec<_>>())
}

fn usage_text(stats: &Value) -> String {
    let mut rows = vec![row(["Task", "CPU", "Throttled", "Memory", "Peak", "Processes"])];
    let mib = |value: &Value, key: &str| format!("{:.1} MiB", number(value, key) as f64 / 1_048_576.0);
    for (task, used) in entries(&stats["Tasks"]) {
        let (cpu, memory) = (&used["ResourceUsage"]["CpuStats"], &used["ResourceUsage"]["MemoryStats"]);
        let allowed = &used["Allowed"];
        let ticks = cpu["TotalTicks"].as_f64().unwrap_or_default();
        let (mhz, limit) = (text(allowed, "CpuMhz"), text(allowed, "MemoryMaxMB"));
        rows.push(vec![
            task.clone(),
            format!("{ticks:.0}/{mhz} MHz"),
            format!("{} periods", text(cpu, "ThrottledPeriods")),
            format!("{} of {limit} MiB", mib(memory, "Usage")),
            mib(memory, "MaxUsage"),
            text(used, "Processes"),
        ]);
    }
    columns(&rows) + &traffic_text(&stats["NetworkStats"])
}

/// Everything that is measured of each task, under the names by which the node lists it.
fn measurements(stats: &Value) -> String {
    let mut tables = String::new();
    for (task, used) in entries(&stats["Tasks"]) {
        for (heading, part) in [("Memory Stats", "MemoryStats"), ("CPU Stats", "CpuStats")] {
            let stats = &used["ResourceUsage"][part];
            let names: Vec<&str> = list(&stats["Measured"]).iter().filter_map(Value::as_str).collect();
            let values = names.iter().map(|name| measured(name, &stats[name.replace(' ', "")], part)).collect();
            let table = columns(&[names.iter().map(ToString::to_string).collect(), values]);
            tables += &format!("\nTask \"{task}\" {heading}\n{table}\n");
        }
    }
    tables.trim_end().to_owned()
}

fn measured(name: &str, value: &Value, part: &str) -> String {
    match name {
        "Throttled Periods" => value.to_string(),
        "Throttled Time" => format!("{:?}", Duration::from_nanos(value.as_u64().unwrap_or_default())),
        _ if part == "MemoryStats" => format!("{:.1} MiB", value.as_f64().unwrap_or_default() / 1_048_576.0),
        _ => format!("{:.2}%", value.as_f64().unwrap_or_default()),
    }
}

fn traffic_text(traffic: &Value) -> String {
    if traffic.is_null() {
        return String::new();
    }
    let of = |key: &str| number(traffic, key);
    let mib = |key: &str| format!("{:.1} MiB", of(key) as f64 / 1_048_576.0);
    let lost = ["RxErrors", "RxDropped", "TxErrors", "TxDropped"].into_iter().map(of).sum::<u64>();
    format!("\nNetwork = {} in, {} out, {lost} packets lost", mib("RxBytes"), mib("TxBytes"))
}

fn addresses(alloc: &Value) -> String {
    let network = &alloc["NetworkStatus"];
    let own = text(network, "Address");
    let mut rows = vec![row(["Label", "Node Address", "Port", "Address"])];
    for port in list(&alloc["AllocatedResources"]["Shared"]["Ports"]) {
        let (host, to) = (format!("{}:{}", text(port, "HostIP"), text(port, "Value")), text(port, "To"));
        let address = if own.is_empty() { host.clone() } else { format!("{own}:{to}") };
        rows.push(vec![text(port, "Label"), host, to, address]);
    }
    match (rows.len(), own.as_str()) {
        (1, "") => String::new(),
        (1, own) => format!("\nAllocation Address = {own}"),
        _ => format!("\nAllocation Addresses:\n{}", columns(&rows)),
    }
}

fn task_text(task: &str, state: &Value) -> String {
    let at = |key| Some(text(state, key)).filter(|text| !text.is_empty()).unwrap_or_else(|| "N/A".to_owned());
    let facts = key_values(&[
        ("Started At", at("StartedAt")),
        ("Finished At", at("FinishedAt")),
        ("Total Restarts", text(state, "Restarts")),
        ("Last Restart", at("LastRestart")),
    ]);
    let mut rows = vec![row(["Time", "Type", "Description"])];
    for event in list(&state["Events"]).iter().rev() {
        rows.push(vec![time(number(event, "Time")), text(event, "Type"), text(event, "DisplayMessage")]);
    }
    format!(
        "Task \"{task}\" is \"{}\"\nTask Events:\n{facts}\n\nRecent Events:\n{}",
        text(state, "State"),
        columns(&rows)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_status_shows_each_tasks_last_event() {
        let events =
            json!([{ "Type": "Received", "Time": 1 }, { "Type": "Started", "Time": 1_767_225_599_000_000_000u64 }]);
        let states = json!({ "fresh": { "State": "pending" }, "web": { "State": "running", "Events": events } });
        let expected = "Name   State    Last Event  Time\n\
                        fresh  pending              N/A\n\
                        web    running  Started     2025-12-31T23:59:59Z";
        assert_eq!(task_table(&states), expected);
    }

    #[test]
    fn stats_use_the_names_that_the_node_reports() {
        let memory = json!({ "RSS": 1_572_864, "MaxUsage": 2_097_152, "Measured": ["RSS", "Max Usage"] });
        let cpu = json!({ "Percent": 12.5, "ThrottledPeriods": 3, "ThrottledTime": 4_000_000,
                          "Measured": ["Percent", "Throttled Periods", "Throttled Time"] });
        let stats = json!({ "Tasks": { "web": { "ResourceUsage": { "MemoryStats": memory, "CpuStats": cpu } } } });
        let expected = "\nTask \"web\" Memory Stats\nRSS      Max Usage\n1.5 MiB  2.0 MiB\n\n\
                        Task \"web\" CPU Stats\nPercent  Throttled Periods  Throttled Time\n12.50%   3                  4ms";
        assert_eq!(measurements(&stats), expected);
    }
}
