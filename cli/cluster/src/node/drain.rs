//! `meshctl node drain`: moves allocations off a node, and shows the progress until the node is empty.

use super::resolve_or_local;
use anyhow::{Result, bail, ensure};
use clap::Args;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{short_id, timestamp};
use cli_base::program::Program;
use cli_base::replacements::{RunningAllocs, finds_no_node};
use cli_base::wording;
use nomad_api::replies::{Cause, JobHealth};
use nomad_api::{Allocation, DrainSpec, Node, NodeDrainRequest, VolumeStatus};
use ordered::CollectMap;
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CAUSES_INTERVAL: Duration = Duration::from_secs(3);

/// Flags that exclude the settings of a drain. `requires` does not do this, as it yields to the group of the
/// three flags.
const NOT_ENABLE: [&str; 2] = ["disable", "monitor"];

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("switch").required(true).args(["enable", "disable", "monitor"]))]
#[command(group = clap::ArgGroup::new("node").required(true).args(["id", "own"]))]
pub struct Options {
    /// Start a drain and monitor it until it is complete
    #[arg(long)]
    enable: bool,
    /// Cancel the drain
    #[arg(long)]
    disable: bool,
    /// Only monitor a drain in progress
    #[arg(long)]
    monitor: bool,
    /// Return as soon as the drain has begun
    #[arg(long, conflicts_with_all = NOT_ENABLE)]
    detach: bool,
    /// Stop the remaining allocations after this time
    #[arg(long, conflicts_with_all = NOT_ENABLE, default_value = "1h", value_parser = usertext::scalar::duration)]
    deadline: Duration,
    /// Drain without a deadline
    #[arg(long, conflicts_with_all = NOT_ENABLE, conflicts_with = "deadline")]
    no_deadline: bool,
    /// Stop all allocations immediately
    #[arg(long, conflicts_with_all = NOT_ENABLE, conflicts_with_all = ["deadline", "no_deadline"])]
    force: bool,
    /// Leave allocations of system jobs running
    #[arg(long, conflicts_with_all = NOT_ENABLE)]
    ignore_system: bool,
    /// With -disable: leave the node ineligible
    #[arg(long, conflicts_with_all = ["enable", "monitor"])]
    keep_ineligible: bool,
    /// The reason, which `node status` shows
    #[arg(short, value_name = "MESSAGE", conflicts_with = "monitor")]
    m: Option<String>,
    /// Metadata to store with the drain; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = cli_base::input::parse_key_value, conflicts_with = "monitor")]
    meta: Vec<(String, String)>,
    /// The node on this machine
    #[arg(long = "self")]
    own: bool,
    /// The node's name, ID or ID prefix
    id: Option<String>,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    let id = resolve_or_local(endpoint, options.id.as_deref())?;
    if options.monitor {
        return monitor(endpoint, &id);
    }
    let is_followed = !options.disable && !options.detach && Program::current() != Program::Nomad;
    let running = is_followed.then(|| RunningAllocs::on(endpoint, &id));
    endpoint.put::<IgnoredAny>(&format!("/v1/node/{}/drain", encode(&id)), &request(options))?;
    if options.disable {
        println!("Node \"{}\" drain strategy unset", short_id(&id));
        return Ok(());
    }
    println!("{}: Node \"{}\" drain strategy set", timestamp(), short_id(&id));
    if options.detach {
        print_volume_waits(endpoint, &id, &mut Vec::new());
        return Ok(());
    }
    println!("{}: Ctrl-C to stop monitoring: will not cancel the node drain", timestamp());
    monitor(endpoint, &id)?;
    if let Some(running) = running {
        running.await_replacements(endpoint);
    }
    Ok(())
}

fn request(options: &Options) -> NodeDrainRequest {
    let message = options.m.iter().map(|message| ("message".to_owned(), message.clone()));
    let meta = Some(options.meta.iter().cloned().chain(message).collect_map());
    if options.disable {
        return NodeDrainRequest { drain_spec: None, mark_eligible: !options.keep_ineligible, meta };
    }
    let deadline = match (options.force, options.no_deadline) {
        (true, _) => -1,
        (_, true) => 0,
        _ => i64::try_from(options.deadline.as_nanos()).unwrap_or(i64::MAX),
    };
    let drain_spec = Some(DrainSpec { deadline, ignore_system_jobs: options.ignore_system });
    NodeDrainRequest { drain_spec, mark_eligible: false, meta }
}

/// Prints the progress until nothing is left to move, or the drain was ended.
fn monitor(endpoint: &Endpoint, id: &str) -> Result<()> {
    let mut known = BTreeMap::new();
    let mut volume_waits = Vec::new();
    let mut placement_waits = BTreeSet::new();
    let mut failure = None;
    let mut checks_without_cause = 0;
    let mut checked_at = Instant::now();
    loop {
        print_volume_waits(endpoint, id, &mut volume_waits);
        // Read the drain before the allocations, so that these include everything that was moved before the drain
        // ended.
        let node: Node = endpoint.get(&format!("/v1/node/{}", encode(id)))?;
        let allocs: Vec<Allocation> = endpoint.get(&format!("/v1/node/{}/allocations", encode(id)))?;
        for line in changes(&mut known, &allocs) {
            println!("{}: {}", timestamp(), usertext::escape::single_line(&line));
        }
        if node.drain_strategy.is_none() {
            for wait in self::volume_waits(endpoint, id) {
                eprintln!(
                    "warning: the node still has data, so keep it running. {}",
                    usertext::escape::single_line(&wait)
                );
            }
            return report_outcome(&node);
        }
        if failure.is_none() && checked_at.elapsed() >= CAUSES_INTERVAL {
            let causes = causes_of_remaining_jobs(endpoint, &allocs);
            print_placement_waits(&causes, &mut placement_waits);
            failure = failed_replacement(&node, &causes);
            // One check may fall between the end of the last allocation and that of the drain.
            let is_live = |alloc: &Allocation| ["pending", "running"].contains(&alloc.client_status.as_str());
            let has_cause = !volume_waits.is_empty() || allocs.iter().any(is_live);
            checks_without_cause = if has_cause { 0 } else { checks_without_cause + 1 };
            if checks_without_cause == 2 {
                eprintln!(
                    "warning: the drain waits for jobs or volumes that this token may not read, so no failure to move \
                     them is reported; the drain's deadline stops such jobs"
                );
            }
            checked_at = Instant::now();
            if let Some(cause) = &failure {
                let text = format!(
                    "{cause}; it keeps running here, and the drain tries again until its deadline or `-disable`"
                );
                ensure!(Program::current() == Program::Nomad, text);
                println!("{}: {text}", timestamp());
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Each with its job's name. Jobs that the token may not read are left out.
fn causes_of_remaining_jobs<'a>(endpoint: &Endpoint, allocs: &'a [Allocation]) -> Vec<(&'a str, Cause)> {
    let running = allocs.iter().filter(|alloc| alloc.desired_status == "run" && alloc.client_status == "running");
    let jobs: BTreeSet<_> = running.map(|alloc| (&alloc.namespace, alloc.job_id.as_str())).collect();
    let mut causes = Vec::new();
    for (namespace, id) in jobs {
        let health =
            endpoint.with_namespace(namespace).get::<JobHealth>(&format!("/v1/mesh/job/{}/health", encode(id)));
        causes.extend(health.unwrap_or_default().causes.into_iter().map(|cause| (id, cause)));
    }
    causes
}

/// Why one of the node's allocations cannot start elsewhere.
fn failed_replacement(node: &Node, causes: &[(&str, Cause)]) -> Option<String> {
    let (id, cause) = causes
        .iter()
        .find(|(_, one)| one.kind == "preparation" && one.severity == "error" && one.node_name == node.name)?;
    Some(format!("failed to move job {id:?}: {}", usertext::escape::single_line(&cause.message)))
}

/// Warns of jobs that fail or that no other node can take, unless that is in `shown`. The deadline stops them all the same.
fn print_placement_waits(causes: &[(&str, Cause)], shown: &mut BTreeSet<String>) {
    for (id, cause) in causes {
        let state = match cause.kind.as_str() {
            _ if finds_no_node(cause) => "finds no other node, and stops at the drain's deadline",
            kind if kind != "preparation" && cause.severity == "error" => {
                "is failing, and may wait for the drain's deadline"
            }
            _ => continue,
        };
        let line = format!("warning: job {id:?} {state}: {}", usertext::escape::single_line(&cause.message));
        if shown.insert(line.clone()) {
            eprintln!("{line}");
        }
    }
}

/// Says which volumes hold up the drain, unless that is in `shown`. Without the right to read volumes, it says nothing.
fn print_volume_waits(endpoint: &Endpoint, node: &str, shown: &mut Vec<String>) {
    let waits = volume_waits(endpoint, node);
    for wait in waits.iter().filter(|wait| !shown.contains(wait)) {
        println!("{}: {}", timestamp(), usertext::escape::single_line(wait));
    }
    *shown = waits;
}

pub(super) fn volume_waits(endpoint: &Endpoint, node: &str) -> Vec<String> {
    let path = format!("/v1/volumes/status?node_id={}&ask_nodes=false", encode(node));
    let volumes: Vec<VolumeStatus> = endpoint.with_namespace("*").get(&path).unwrap_or_default();
    volumes.into_iter().map(|volume| volume.drain_wait).filter(|wait| !wait.is_empty()).collect()
}

fn report_outcome(node: &Node) -> Result<()> {
    let id = short_id(&node.id);
    match node.last_drain.as_ref().map(|drain| drain.status.as_str()) {
        Some("canceled") => bail!("the drain of node {id} was canceled before all allocations had moved"),
        Some(_) => {
            println!("{}: Drain complete for node {id}", timestamp());
            wording::print_for_nomad(&format!("{}: All allocations on node \"{}\" have stopped", timestamp(), node.id));
        }
        None => println!("{}: Node {id} is not draining", timestamp()),
    }
    Ok(())
}

/// An allocation's desired status and actual status.
type AllocState = (String, String);

/// The changes since the last call. Allocations that had ended before the first call are not mentioned.
fn changes(known: &mut BTreeMap<String, AllocState>, allocs: &[Allocation]) -> Vec<String> {
    let is_first_poll = known.is_empty();
    let mut lines = Vec::new();
    for alloc in allocs {
        let Allocation { id, desired_status: desired, client_status: client, .. } = alloc;
        let before = known.insert(id.clone(), (desired.clone(), client.clone()));
        let name = format!("Alloc \"{}\" ({})", short_id(id), alloc.name);
        let (was_desired, was) = match before {
            Some(before) => before,
            None if is_first_poll && matches!(client.as_str(), "pending" | "running") => {
                ("run".to_owned(), client.clone())
            }
            None => continue,
        };
        if was_desired == "run" && desired == "stop" {
            lines.push(format!("{name} draining: {}", alloc.desired_description));
        }
        if was != *client {
            lines.push(format!("{name} status {was} -> {client}"));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alloc(id: &str, desired: &str, client: &str) -> Allocation {
        cli_base::client::mock::decode(serde_json::json!({
            "ID": id, "Name": "web.api[0]", "DesiredStatus": desired, "ClientStatus": client,
            "DesiredDescription": "its node is draining",
        }))
    }

    #[test]
    fn each_change_is_reported_once() {
        let mut known = BTreeMap::new();
        let mut poll = |allocs: &[Allocation]| changes(&mut known, allocs);
        assert_eq!(poll(&[alloc("a", "run", "running"), alloc("old", "stop", "complete")]), [""; 0]);
        assert_eq!(poll(&[alloc("a", "stop", "running")]), ["Alloc \"a\" (web.api[0]) draining: its node is draining"]);
        assert_eq!(poll(&[alloc("a", "stop", "complete")]), ["Alloc \"a\" (web.api[0]) status running -> complete"]);
        assert_eq!(poll(&[alloc("a", "stop", "complete")]), [""; 0]);
    }

    #[test]
    fn an_allocation_draining_before_the_first_poll_is_reported() {
        let lines = changes(&mut BTreeMap::new(), &[alloc("a", "stop", "running")]);
        assert_eq!(lines, ["Alloc \"a\" (web.api[0]) draining: its node is draining"]);
    }

    #[test]
    fn flags_without_effect_are_rejected() {
        #[derive(clap::Parser, Debug)]
        struct Line {
            #[command(flatten)]
            options: Options,
        }
        let parses = |line: &str| <Line as clap::Parser>::try_parse_from(line.split(' ')).is_ok();
        for line in
            ["drain --enable --force n", "drain --enable n", "drain --disable --keep-ineligible n", "drain --monitor n"]
        {
            assert!(parses(line), "{line}");
        }
        for line in [
            "drain --disable --force n",
            "drain --disable --deadline 1m n",
            "drain --monitor -m why n",
            "drain --enable --keep-ineligible n",
        ] {
            assert!(!parses(line), "{line}");
        }
    }
}
