//! `meshctl node drain`: moves allocations off a node, and shows the progress until the node is empty.

use crate::client::{Endpoint, encode};
use crate::commands::cluster::node::{local_node_id, resolve_id};
use crate::commands::workloads::job::timestamp;
use crate::output::json::{list, text};
use crate::output::table::short_id;
use anyhow::{Result, bail};
use clap::Args;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(500);

/// Flags that exclude the settings of a drain. `requires` does not do this, as it yields to the group of the
/// three flags.
const NOT_ENABLE: [&str; 2] = ["disable", "monitor"];

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("switch").required(true).args(["enable", "disable", "monitor"]))]
#[command(group = clap::ArgGroup::new("node").required(true).args(["id", "own"]))]
pub struct Options {
    /// Move the node's allocations elsewhere, and wait until that is done
    #[arg(long)]
    enable: bool,
    /// End the drain, even if allocations are left
    #[arg(long)]
    disable: bool,
    /// Only show the progress of a running drain
    #[arg(long)]
    monitor: bool,
    /// Return as soon as the drain has begun
    #[arg(long, conflicts_with_all = NOT_ENABLE)]
    detach: bool,
    /// After this time, allocations that are left are stopped at once
    #[arg(long, conflicts_with_all = NOT_ENABLE, default_value = "1h", value_parser = usertext::scalar::duration)]
    deadline: Duration,
    /// Let allocations take as long as they need
    #[arg(long, conflicts_with_all = NOT_ENABLE, conflicts_with = "deadline")]
    no_deadline: bool,
    /// Stop everything at once
    #[arg(long, conflicts_with_all = NOT_ENABLE, conflicts_with_all = ["deadline", "no_deadline"])]
    force: bool,
    /// Leave allocations of system jobs where they are
    #[arg(long, conflicts_with_all = NOT_ENABLE)]
    ignore_system: bool,
    /// With -disable: leave the node ineligible
    #[arg(long, conflicts_with_all = ["enable", "monitor"])]
    keep_ineligible: bool,
    /// The reason, which `node status` shows
    #[arg(short, value_name = "MESSAGE", conflicts_with = "monitor")]
    m: Option<String>,
    /// Further metadata to store with the drain
    #[arg(long, value_name = "KEY=VALUE", value_parser = crate::daemon::parse_key_value, conflicts_with = "monitor")]
    meta: Vec<(String, String)>,
    /// The node on this machine
    #[arg(long = "self")]
    own: bool,
    /// The node's name, its id, or the first characters of its id
    id: Option<String>,
}

pub fn run(endpoint: &Endpoint, options: Options) -> Result<()> {
    let id = match &options.id {
        Some(id) => resolve_id(endpoint, id)?,
        None => local_node_id(endpoint)?,
    };
    if options.monitor {
        return monitor(endpoint, &id);
    }
    let _: Value = endpoint.put(&format!("/v1/node/{}/drain", encode(&id)), &request(&options))?;
    if options.disable {
        println!("Node \"{}\" drain ended", short_id(&id));
        return Ok(());
    }
    println!("{}: Node \"{}\" drain strategy set", timestamp(), short_id(&id));
    if options.detach {
        return Ok(());
    }
    println!("{}: Ctrl-C to stop monitoring: will not cancel the node drain", timestamp());
    monitor(endpoint, &id)
}

fn request(options: &Options) -> Value {
    let message = options.m.iter().map(|message| ("message".to_owned(), message.clone()));
    let meta: Map<String, Value> =
        options.meta.iter().cloned().chain(message).map(|(key, value)| (key, value.into())).collect();
    if options.disable {
        return json!({ "DrainSpec": null, "MarkEligible": !options.keep_ineligible, "Meta": meta });
    }
    let length = match (options.force, options.no_deadline) {
        (true, _) => -1,
        (_, true) => 0,
        _ => i64::try_from(options.deadline.as_nanos()).unwrap_or(i64::MAX),
    };
    json!({ "DrainSpec": { "Deadline": length, "IgnoreSystemJobs": options.ignore_system }, "Meta": meta })
}

/// Prints the progress until nothing is left to move, or the drain was ended.
fn monitor(endpoint: &Endpoint, id: &str) -> Result<()> {
    let mut known = BTreeMap::new();
    loop {
        // Read the drain before the allocations, so that these include everything that was moved before the drain
        // ended.
        let node: Value = endpoint.get(&format!("/v1/node/{}", encode(id)))?;
        let allocs: Value = endpoint.get(&format!("/v1/node/{}/allocations", encode(id)))?;
        for line in changes(&mut known, list(&allocs)) {
            println!("{}: {}", timestamp(), usertext::escape::single_line(&line));
        }
        if node["DrainStrategy"].is_null() {
            return report_outcome(&node);
        }
        std::thread::sleep(POLL);
    }
}

fn report_outcome(node: &Value) -> Result<()> {
    let id = short_id(&text(node, "ID"));
    match node["LastDrain"]["Status"].as_str() {
        Some("canceled") => bail!("the drain of node {id} was ended before everything had moved"),
        Some(_) => println!("{}: Drain complete for node {id}", timestamp()),
        None => println!("{}: Node {id} does not drain", timestamp()),
    }
    Ok(())
}

/// An allocation's desired status and actual status.
type AllocState = (String, String);

/// The changes since the last call. Allocations that had ended before the first call are not mentioned.
fn changes(known: &mut BTreeMap<String, AllocState>, allocs: &[Value]) -> Vec<String> {
    let is_first_poll = known.is_empty();
    let mut lines = Vec::new();
    for alloc in allocs {
        let (id, desired, client) = (text(alloc, "ID"), text(alloc, "DesiredStatus"), text(alloc, "ClientStatus"));
        let before = known.insert(id.clone(), (desired.clone(), client.clone()));
        let name = format!("Alloc \"{}\" ({})", short_id(&id), text(alloc, "Name"));
        let (was_desired, was) = match before {
            Some(before) => before,
            None if is_first_poll && matches!(&*client, "pending" | "running") => ("run".to_owned(), client.clone()),
            None => continue,
        };
        if was_desired == "run" && desired == "stop" {
            lines.push(format!("{name} draining: {}", text(alloc, "DesiredDescription")));
        }
        if was != client {
            lines.push(format!("{name} status {was} -> {client}"));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alloc(id: &str, desired: &str, client: &str) -> Value {
        json!({
            "ID": id, "Name": "web.api[0]", "DesiredStatus": desired, "ClientStatus": client,
            "DesiredDescription": "its node drains",
        })
    }

    #[test]
    fn each_change_is_reported_once() {
        let mut known = BTreeMap::new();
        let mut poll = |allocs: &[Value]| changes(&mut known, allocs);
        assert_eq!(poll(&[alloc("a", "run", "running"), alloc("old", "stop", "complete")]), [""; 0]);
        assert_eq!(poll(&[alloc("a", "stop", "running")]), ["Alloc \"a\" (web.api[0]) draining: its node drains"]);
        assert_eq!(poll(&[alloc("a", "stop", "complete")]), ["Alloc \"a\" (web.api[0]) status running -> complete"]);
        assert_eq!(poll(&[alloc("a", "stop", "complete")]), [""; 0]);
    }

    #[test]
    fn an_allocation_draining_before_the_first_poll_is_reported() {
        let lines = changes(&mut BTreeMap::new(), &[alloc("a", "stop", "running")]);
        assert_eq!(lines, ["Alloc \"a\" (web.api[0]) draining: its node drains"]);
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
