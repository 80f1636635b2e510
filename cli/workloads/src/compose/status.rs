//! `meshctl compose ps` and `logs`.

use super::progress::{has_succeeded, is_wanted, tasks};
use super::record::{Deployed, is_live, job_url};
use crate::health;
use crate::job::logs;
use anyhow::{Result, ensure};
use clap::Args;
use cli_base::client::is_forbidden;
use cli_base::output::{print_json, table};
use compose::RunningInstance;
use nomad_api::AllocationListStub;
use nomad_api::replies::{AllocCheckStatus, JobHealth};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;
use std::time::{Duration, UNIX_EPOCH};

#[derive(Args)]
pub(super) struct LogOptions {
    /// Only these services
    services: Vec<String>,
    /// Keep printing new output
    #[arg(short, long)]
    follow: bool,
    /// Start this many lines before the end of each log [default: 10 with -f, or else at the beginning]
    #[arg(short = 'n', long, value_name = "LINES")]
    tail: Option<u64>,
    /// Not supported
    #[arg(short, long, hide = true)]
    timestamps: bool,
    /// The project
    #[arg(short, long, value_name = "NAME")]
    pub project_name: Option<String>,
}

pub(super) fn list(deployed: &Deployed, named: &[String], as_json: bool) -> Result<()> {
    let mut objects = Vec::new();
    let mut rows = Vec::new();
    let mut causes = Vec::new();
    let selected = if named.is_empty() { deployed.services().collect() } else { deployed.select(named)? };
    for (name, job) in selected {
        let mut health = deployed.health(&job.id)?;
        let allocs: Vec<_> = deployed.allocs(&job.id)?.into_iter().filter(is_wanted).collect();
        if !allocs.is_empty() && allocs.iter().all(has_succeeded) {
            health.healthy = health.desired;
            "Completed".clone_into(&mut health.state);
        } else {
            count_recovered(deployed, &allocs, &mut health)?;
            causes.extend(health.causes);
        }
        let nodes: BTreeSet<&str> = allocs.iter().map(|alloc| alloc.node_name.as_str()).collect();
        let whole: Value = deployed.endpoint.get(&job_url(&job.id, ""))?;
        let group = &whole["TaskGroups"][0];
        let image = text(&group["Tasks"][0]["Config"]["image"]).split('@').next().unwrap_or_default();
        let ready = format!("{}/{}", health.healthy, health.desired);
        let ports = ports(deployed, group, &allocs)?;
        objects.push(json!({
            "Service": name,
            "Image": image,
            "State": health.state,
            "Ready": health.healthy,
            "Desired": health.desired,
            "Nodes": nodes,
            "Ports": ports,
        }));
        rows.push(cells![name, image, health.state, ready, Vec::from_iter(nodes).join(", "), ports.join(", ")]);
    }
    if as_json {
        print_json(&objects.into());
        return Ok(());
    }
    println!("{}", table(["Service", "Image", "State", "Ready", "Nodes", "Ports"], rows));
    health::print_last(health::sections(&deployed.endpoint, &causes, 0, &[]));
    Ok(())
}

pub(super) fn logs(deployed: &Deployed, options: &LogOptions) -> Result<()> {
    ensure!(!options.timestamps, "the logs have no timestamps; the logging drivers `journald` and `syslog` add them");
    let (sender, results) = mpsc::channel();
    for (name, job) in deployed.select(&options.services)? {
        for alloc in deployed.allocs(&job.id)?.iter().filter(|alloc| alloc.client_status == "running") {
            if let Err(error) =
                deployed.endpoint.get::<IgnoredAny>(&format!("/v1/client/allocation/{}/stats", alloc.id))
                && !is_forbidden(&error)
            {
                eprintln!("Warning: the output of `{name}` on {} may be missing: {error:#}", alloc.node_name);
            }
        }
        let of_job = logs::Options::of_job(&job.id, options.follow, options.tail);
        let endpoint = deployed.endpoint.clone();
        let sender = sender.clone();
        if options.follow {
            std::thread::spawn(move || sender.send(logs::run(&endpoint, &of_job)));
        } else if deployed.allocs(&job.id)?.iter().any(|alloc| alloc.task_states.is_some()) {
            sender.send(logs::run(&endpoint, &of_job))?;
        }
    }
    drop(sender);
    // Following ends only with an error, or when the output is closed.
    results.into_iter().take(if options.follow { 1 } else { usize::MAX }).collect()
}

/// Counts the instances that are ready again while the servers still report their crash loop.
fn count_recovered(deployed: &Deployed, allocs: &[AllocationListStub], health: &mut JobHealth) -> Result<()> {
    let has_crashed = health.causes.iter().any(|cause| matches!(cause.kind.as_str(), "crash_loop" | "out_of_memory"));
    // What an unreachable node has last reported proves nothing.
    let is_stale = health.causes.iter().any(|cause| cause.kind == "node");
    if !has_crashed || is_stale || health.healthy >= health.desired {
        return Ok(());
    }
    let mut ready = BTreeSet::new();
    for alloc in allocs.iter().filter(|alloc| is_live(alloc)) {
        let Some(task) = tasks(alloc).find(|task| task.state == "running") else { continue };
        let started_ns = task.events.iter().rfind(|event| event.kind == "Started").map_or(0, |event| event.time);
        let checks: BTreeMap<String, AllocCheckStatus> =
            deployed.endpoint.get(&format!("/v1/allocation/{}/checks", alloc.id))?;
        let instance = RunningInstance {
            restarts: task.restarts,
            uptime: (UNIX_EPOCH + Duration::from_nanos(started_ns)).elapsed().unwrap_or_default(),
            passes_checks: checks.values().all(|check| check.status == "success"),
        };
        if instance.is_ready() {
            // During an update, two allocations may share a slot.
            ready.insert(if alloc.job_type == "system" { &alloc.node_id } else { &alloc.name });
        }
    }
    health.healthy = u32::try_from(ready.len())?.clamp(health.healthy, health.desired);
    if health.healthy > 0 {
        let state = if health.healthy == health.desired { "Recovered" } else { "Degraded" };
        state.clone_into(&mut health.state);
    }
    Ok(())
}

fn ports(deployed: &Deployed, group: &Value, allocs: &[AllocationListStub]) -> Result<Vec<String>> {
    let mut ports = Vec::new();
    for service in items(&group["Services"]) {
        for route in items(&service["Tags"]).iter().filter_map(|tag| text(tag).strip_prefix("urlprefix-")) {
            let place = route.split(' ').next().unwrap_or_default();
            let protocol = if route.ends_with("proto=udp") { "/udp" } else { "" };
            ports.push(format!(
                "{}{place}->{}{protocol}",
                text(&service["Meta"]["mesh.allow"]),
                text(&service["PortLabel"])
            ));
        }
    }
    let is_open = |port: &Value| text(&port["Label"]).starts_with("port_");
    let has_dynamic_ports = items(&group["Networks"][0]["DynamicPorts"]).iter().any(is_open);
    for alloc in allocs.iter().filter(|alloc| has_dynamic_ports && is_live(alloc)) {
        let whole: Value = deployed.endpoint.get(&format!("/v1/allocation/{}", alloc.id))?;
        for port in items(&whole["AllocatedResources"]["Shared"]["Ports"]).iter().filter(|port| is_open(port)) {
            ports.push(format!("{}:{}->{}", text(&port["HostIP"]), port["Value"], port["To"]));
        }
    }
    Ok(ports)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
