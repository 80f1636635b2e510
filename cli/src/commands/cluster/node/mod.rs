//! `meshctl node`: shows and manages the machines of the cluster.

pub(crate) mod drain;
pub(crate) mod pool;

use crate::client::{Endpoint, encode};
use crate::daemon::parse_key_value;
use crate::output::json::{entries, list, now, number, print_json, text};
use crate::output::table::{ago, columns, key_values, row, short_id, time};
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use std::collections::BTreeMap;

#[derive(Subcommand)]
pub enum Command {
    /// List nodes, or show one
    Status(StatusOptions),
    /// Change or show a node's metadata, which constraints read as ${meta.KEY}
    #[command(subcommand)]
    Meta(MetaCommand),
    /// Move a node's allocations elsewhere, or stop doing so
    Drain(Box<drain::Options>),
    /// Show and configure node pools, which jobs choose with `node_pool`
    #[command(subcommand)]
    Pool(pool::Command),
    /// Allow or forbid new allocations on a node
    #[command(group = clap::ArgGroup::new("switch").required(true).args(["enable", "disable"]))]
    #[command(group = clap::ArgGroup::new("node").required(true).args(["id", "own"]))]
    Eligibility {
        /// Allow new allocations
        #[arg(long)]
        enable: bool,
        /// Forbid new allocations
        #[arg(long)]
        disable: bool,
        /// The node on this machine
        #[arg(long = "self")]
        own: bool,
        /// The node's name, its id, or the first characters of its id
        id: Option<String>,
    },
    /// Permanently ban a node whose certificate may be compromised; its allocations are replaced on other nodes
    Bar {
        /// The node's name, its id, or the first characters of its id
        id: String,
    },
}

#[derive(Args, Default)]
pub struct StatusOptions {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// The node on this machine
    #[arg(long = "self")]
    own: bool,
    /// Show statistics of each processor and disk
    #[arg(long)]
    stats: bool,
    /// Only describe the node and list its allocations
    #[arg(long, conflicts_with = "stats")]
    short: bool,
    /// In the list of nodes, count the running allocations of each
    #[arg(long)]
    allocs: bool,
    /// List only nodes for which this holds, e.g. 'Status == "ready"'
    #[arg(long, value_name = "EXPRESSION", conflicts_with_all = ["id", "own"])]
    filter: Option<String>,
    /// Also show attributes and metadata, and full ids
    #[arg(long)]
    verbose: bool,
    /// The node's name, its id, or the first characters of its id
    id: Option<String>,
}

impl StatusOptions {
    pub fn of(id: String, json: bool) -> Self {
        Self { id: Some(id), json, ..Self::default() }
    }
}

#[derive(Subcommand)]
pub enum MetaCommand {
    /// Set or remove keys; changes last until the next one
    Apply {
        /// The node [default: the one on this machine]
        #[arg(long, value_name = "ID")]
        node_id: Option<String>,
        /// Keys to remove
        #[arg(long, value_name = "KEY", value_delimiter = ',')]
        unset: Vec<String>,
        /// The keys to set, with their values
        #[arg(value_name = "KEY=VALUE", value_parser = parse_key_value)]
        pairs: Vec<(String, String)>,
    },
    /// Show the metadata, and which of it differs from the configuration
    Read {
        /// The node [default: the one on this machine]
        #[arg(long, value_name = "ID")]
        node_id: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Status(options) => status(endpoint, &options),
        Command::Meta(command) => meta(endpoint, command),
        Command::Pool(command) => pool::run(endpoint, command),
        Command::Drain(options) => drain::run(endpoint, *options),
        Command::Eligibility { enable, id, .. } => {
            let id = id.map_or_else(|| local_node_id(endpoint), |id| resolve_id(endpoint, &id))?;
            let eligibility = if enable { "eligible" } else { "ineligible" };
            let request = json!({ "Eligibility": eligibility });
            let _: Value = endpoint.put(&format!("/v1/node/{}/eligibility", encode(&id)), &request)?;
            println!("Node \"{}\" is {eligibility} for new allocations", short_id(&id));
            Ok(())
        }
        Command::Bar { id } => {
            let id = resolve_id(endpoint, &id)?;
            let barred: Value = endpoint.put(&format!("/v1/mesh/node/{}/bar", encode(&id)), &json!({}))?;
            println!(
                "Node \"{}\" is barred. To bring the machine back, run `meshctl agent purge` there, delete the agent's data directory and \
                 join with a new token.",
                short_id(&text(&barred, "NodeID"))
            );
            Ok(())
        }
    }
}

fn status(endpoint: &Endpoint, options: &StatusOptions) -> Result<()> {
    let id = match (&options.id, options.own) {
        (Some(id), _) => Some(resolve_id(endpoint, id)?),
        (None, true) => Some(local_node_id(endpoint)?),
        (None, false) => None,
    };
    let Some(id) = id else {
        return list_nodes(endpoint, options);
    };
    let node: Value = endpoint.get(&format!("/v1/node/{}", encode(&id)))?;
    match options.json {
        true => print_json(&node),
        false => show(endpoint, &node, options)?,
    }
    Ok(())
}

fn list_nodes(endpoint: &Endpoint, options: &StatusOptions) -> Result<()> {
    let filter = options.filter.as_deref().map(|filter| format!("?filter={}", encode(filter))).unwrap_or_default();
    let nodes: Value = endpoint.get(&format!("/v1/nodes{filter}"))?;
    if options.json {
        print_json(&nodes);
        return Ok(());
    }
    let mut rows = node_rows(list(&nodes), options.verbose);
    if options.allocs {
        let running = encode("ClientStatus == \"running\"").to_string();
        let allocs: Value = endpoint.with_namespace("*").get(&format!("/v1/allocations?filter={running}"))?;
        count_allocs(&mut rows, list(&nodes), list(&allocs));
    }
    println!("{}", columns(&rows));
    Ok(())
}

/// Adds a column with how many of these allocations each node has.
fn count_allocs(rows: &mut [Vec<String>], nodes: &[Value], allocs: &[Value]) {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    allocs.iter().filter_map(|alloc| alloc["NodeID"].as_str()).for_each(|node| *counts.entry(node).or_default() += 1);
    let count = |node: &Value| node["ID"].as_str().and_then(|id| counts.get(id)).copied().unwrap_or(0).to_string();
    let column = std::iter::once("Running Allocs".to_owned()).chain(nodes.iter().map(count));
    rows.iter_mut().zip(column).for_each(|(row, cell)| row.push(cell));
}

/// The id of the node that is asked or, if that is a server, of the node on this machine. Its agent knows it; if a
/// server shares the agent's listener, the machine's name identifies the node.
pub fn local_node_id(endpoint: &Endpoint) -> Result<String> {
    let id_at = |endpoint: &Endpoint| {
        let own: Value = endpoint.get("/v1/agent/self").ok()?;
        Some(text(&own["stats"]["client"], "node_id")).filter(|id| !id.is_empty())
    };
    if let Some(id) = id_at(endpoint).or_else(|| id_at(&Endpoint::local(([127, 0, 0, 1], 4646).into()))) {
        return Ok(id);
    }
    let name = crate::daemon::hostname()?;
    let nodes: Value = endpoint.get("/v1/nodes")?;
    let found = list(&nodes).iter().find(|node| text(node, "Name") == name && text(node, "Status") != "down");
    found.map(|node| text(node, "ID")).with_context(|| format!("no agent answers here, and no node is called {name}"))
}

fn meta(endpoint: &Endpoint, command: MetaCommand) -> Result<()> {
    let id_of = |named: Option<String>| match named {
        Some(id) => resolve_id(endpoint, &id),
        None => local_node_id(endpoint),
    };
    match command {
        MetaCommand::Apply { node_id, unset, pairs } => {
            ensure!(!unset.is_empty() || !pairs.is_empty(), "say what to change: KEY=VALUE, or -unset KEY");
            let set = pairs.into_iter().map(|(key, value)| (key, Value::from(value)));
            let changes: serde_json::Map<_, _> = set.chain(unset.into_iter().map(|key| (key, Value::Null))).collect();
            let id = id_of(node_id)?;
            let request = json!({ "NodeID": id, "Meta": changes });
            let _: Value = endpoint.put(&format!("/v1/client/metadata?node_id={id}"), &request)?;
            println!("Node \"{}\" has new metadata", short_id(&id));
        }
        MetaCommand::Read { node_id, json } => {
            let found: Value = endpoint.get(&format!("/v1/client/metadata?node_id={}", id_of(node_id)?))?;
            match json {
                true => print_json(&found),
                false => println!("{}", meta_text(&found)),
            }
        }
    }
    Ok(())
}

fn meta_text(found: &Value) -> String {
    let pairs = |from: &Value| {
        let lines: Vec<String> = entries(from)
            .map(|(key, value)| match value.as_str() {
                Some(value) => format!("{key} = {value}"),
                None => format!("{key} is taken away"),
            })
            .collect();
        if lines.is_empty() { "<none>".to_owned() } else { crate::output::lines(&lines) }
    };
    format!(
        "All Meta\n{}\n\nDynamic Meta\n{}\n\nStatic Meta\n{}",
        pairs(&found["Meta"]),
        pairs(&found["Dynamic"]),
        pairs(&found["Static"])
    )
}

/// The full id of the node with this name, or whose id starts with this.
pub fn resolve_id(endpoint: &Endpoint, named: &str) -> Result<String> {
    let by_name = format!("Name == {}", Value::from(named));
    let by_name: Value = endpoint.get(&format!("/v1/nodes?filter={}", encode(&by_name)))?;
    let by_id: Value = endpoint.get(&format!("/v1/nodes?prefix={}", encode(named)))?;
    only_one(named, list(&by_name), list(&by_id))
}

/// Picks the node that is meant: `db1` may be one node's name and the start of another one's id.
fn only_one(named: &str, by_name: &[Value], by_id: &[Value]) -> Result<String> {
    let is_new = |node: &&Value| by_name.iter().all(|known| known["ID"] != node["ID"]);
    let found: Vec<Value> = by_name.iter().chain(by_id.iter().filter(is_new)).cloned().collect();
    match &found[..] {
        [node] => Ok(text(node, "ID")),
        [] => bail!("no node is called {named} or has an id that begins so; `meshctl node status` lists them"),
        several => bail!("{named} may be any of these, give more of the id:\n{}", node_table(several, true)),
    }
}

pub fn node_table(nodes: &[Value], whole_ids: bool) -> String {
    columns(&node_rows(nodes, whole_ids))
}

fn node_rows(nodes: &[Value], whole_ids: bool) -> Vec<Vec<String>> {
    let id = |node: &Value| if whole_ids { text(node, "ID") } else { short_id(&text(node, "ID")) };
    let head = ["ID", "Node Pool", "DC", "Name", "Class", "Address", "Version", "Drain", "Eligibility", "Status"];
    let mut rows = vec![row(head)];
    for node in nodes {
        let cells =
            ["NodePool", "Datacenter", "Name", "NodeClass", "Address", "Version", "Drain", "SchedulingEligibility"];
        rows.push([vec![id(node)], cells.map(|field| text(node, field)).to_vec(), vec![status_of(node)]].concat());
    }
    rows
}

/// The node's status by our own names. Servers of older releases only send Nomad's.
pub fn status_of(node: &Value) -> String {
    let field = if node["MeshStatus"].is_string() { "MeshStatus" } else { "Status" };
    text(node, field)
}

/// The node's status, since when it has it, and why if there is a reason.
fn described_status(node: &Value) -> Vec<(&'static str, String)> {
    const SECOND: u64 = 1_000_000_000;
    let since = number(node, "StatusUpdatedAt") * SECOND;
    let since = format!("{} ({})", time(since), ago(since, now()));
    let mut lines = vec![("Status", status_of(node)), ("Status Since", since)];
    let reason = text(node, "StatusDescription");
    if !reason.is_empty() {
        lines.push(("Status Reason", reason));
    }
    lines
}

fn show(endpoint: &Endpoint, node: &Value, options: &StatusOptions) -> Result<()> {
    let id = text(node, "ID");
    let resources = &node["NodeResources"];
    let about = vec![
        ("ID", text(node, "ID")),
        ("Name", text(node, "Name")),
        ("Node Pool", text(node, "NodePool")),
        ("Class", text(node, "NodeClass")),
        ("DC", text(node, "Datacenter")),
        ("Drain", text(node, "Drain")),
        ("Last Drain", last_drain(&node["LastDrain"])),
        ("Eligibility", text(node, "SchedulingEligibility")),
    ];
    let has = vec![
        ("CPU", format!("{} MHz", text(&resources["Cpu"], "CpuShares"))),
        ("Memory", format!("{} MiB", text(&resources["Memory"], "MemoryMB"))),
        ("Disk", format!("{} MiB", text(&resources["Disk"], "DiskMB"))),
    ];
    println!("{}\n", key_values(&[about, described_status(node), has].concat()));
    let allocs: Value = endpoint.get(&format!("/v1/node/{}/allocations", encode(&id)))?;
    if options.short {
        println!("Allocations\n{}", crate::commands::workloads::job::alloc_table(&allocs));
        return Ok(());
    }
    let mut rows = vec![row(["Driver", "Detected", "Healthy", "Message"])];
    for (driver, status) in entries(&node["Drivers"]) {
        let cells = ["Detected", "Healthy", "HealthDescription"].map(|field| text(status, field));
        rows.push([vec![driver.clone()], cells.to_vec()].concat());
    }
    println!("Drivers\n{}\n", columns(&rows));
    println!("Allocated Resources\n{}\n", allocated(resources, list(&allocs)));
    match endpoint.get::<Value>(&format!("/v1/client/stats?node_id={id}")) {
        Ok(stats) => {
            println!("Host Resource Utilization\n{}\n", utilization(resources, &stats));
            if options.stats {
                println!("{}\n", stats_text(&stats));
            }
        }
        // If the node cannot be reached, show the rest anyway.
        Err(error) => println!("Host Resource Utilization: not known ({error:#})\n"),
    }
    if options.verbose {
        println!("Host Networks\n{}\n", host_networks(resources));
        println!("Attributes\n{}\n", pairs(&node["Attributes"]));
        println!("Meta\n{}\n", pairs(&node["Meta"]));
    }
    println!("Allocations\n{}", crate::commands::workloads::job::alloc_table(&allocs));
    Ok(())
}

fn host_networks(resources: &Value) -> String {
    let mut rows = vec![row(["Name", "Interface", "Address", "Reserved Ports"])];
    for network in list(&resources["NodeNetworks"]) {
        let of_address = |address: &Value| {
            let [name, place, reserved] = ["Alias", "Address", "ReservedPorts"].map(|field| text(address, field));
            vec![name, text(network, "Device"), place, reserved]
        };
        rows.extend(list(&network["Addresses"]).iter().map(of_address));
    }
    columns(&rows)
}

/// The outcome of the latest drain, with its message and metadata.
fn last_drain(drain: &Value) -> String {
    if drain.is_null() {
        return "<none>".to_owned();
    }
    let said = entries(&drain["Meta"]).map(|(key, value)| format!("{key}: {}", value.as_str().unwrap_or_default()));
    let said: Vec<String> = said.collect();
    let said = if said.is_empty() { String::new() } else { format!(" ({})", said.join(", ")) };
    format!("{} at {}{said}", text(drain, "Status"), text(drain, "UpdatedAt"))
}

fn pairs(from: &Value) -> String {
    let pairs: Vec<(&str, String)> = entries(from).map(|(key, _)| (key.as_str(), text(from, key))).collect();
    key_values(&pairs)
}

/// The resources reserved by allocations that have not ended, compared with the node's total.
fn allocated(resources: &Value, allocs: &[Value]) -> String {
    let is_live = |alloc: &&Value| matches!(&*text(alloc, "ClientStatus"), "running" | "pending");
    let (mut cpu, mut memory, mut disk) = (0, 0, 0);
    for alloc in allocs.iter().filter(is_live) {
        let promised = &alloc["AllocatedResources"];
        disk += number(&promised["Shared"], "DiskMB");
        for (_, task) in entries(&promised["Tasks"]) {
            cpu += number(&task["Cpu"], "CpuShares");
            memory += number(&task["Memory"], "MemoryMB");
        }
    }
    let of = |part: u64, all: &Value, key: &str, unit: &str| format!("{part}/{} {unit}", number(all, key));
    let rows = [
        row(["CPU", "Memory", "Disk"]),
        vec![
            of(cpu, &resources["Cpu"], "CpuShares", "MHz"),
            of(memory, &resources["Memory"], "MemoryMB", "MiB"),
            of(disk, &resources["Disk"], "DiskMB", "MiB"),
        ],
    ];
    columns(&rows)
}

fn utilization(resources: &Value, stats: &Value) -> String {
    let gib = |value: &Value, key: &str| format!("{:.1}", number(value, key) as f64 / f64::from(1u32 << 30));
    let (memory, disk) = (&stats["Memory"], &stats["AllocDirStats"]);
    let ticks = stats["CPUTicksConsumed"].as_f64().unwrap_or_default();
    let rows = [
        row(["CPU", "Memory", "Disk"]),
        vec![
            format!("{ticks:.0}/{} MHz", number(&resources["Cpu"], "CpuShares")),
            format!("{}/{} GiB", gib(memory, "Used"), gib(memory, "Total")),
            format!("{}/{} GiB", gib(disk, "Used"), gib(disk, "Size")),
        ],
    ];
    columns(&rows)
}

fn stats_text(stats: &Value) -> String {
    let percent = |value: &Value, key: &str| format!("{:.1} %", value[key].as_f64().unwrap_or_default());
    let mut cpus = vec![row(["CPU", "User", "System", "Idle"])];
    for cpu in list(&stats["CPU"]) {
        let shares = ["User", "System", "Idle"].map(|key| percent(cpu, key));
        cpus.push([vec![text(cpu, "CPU")], shares.to_vec()].concat());
    }
    let mut disks = vec![row(["Device", "Mounted At", "Used", "Inodes Used"])];
    for disk in list(&stats["DiskStats"]) {
        let names = ["Device", "Mountpoint"].map(|key| text(disk, key));
        let shares = ["UsedPercent", "InodesUsedPercent"].map(|key| percent(disk, key));
        disks.push([names.to_vec(), shares.to_vec()].concat());
    }
    format!("CPU Stats\n{}\n\nDisk Stats\n{}", columns(&cpus), columns(&disks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspect_node_says_so_since_when_and_why() {
        let (since, reason) = (1_767_225_599, "its agent has no session");
        let node = json!({
            "Status": "disconnected", "MeshStatus": "suspect",
            "StatusUpdatedAt": since, "StatusDescription": reason,
        });
        let shown = key_values(&described_status(&node));
        assert!(shown.starts_with("Status        = suspect\nStatus Since  = 2025-12-31T23:59:59Z ("), "{shown}");
        assert!(shown.ends_with(&format!("Status Reason = {reason}")), "{shown}");
        assert_eq!(status_of(&json!({ "Status": "ready" })), "ready", "a server of an older release");
    }

    #[test]
    fn running_allocations_are_counted_for_each_node() {
        let nodes = [json!({ "ID": "a" }), json!({ "ID": "b" })];
        let mut rows = node_rows(&nodes, false);
        count_allocs(&mut rows, &nodes, &[json!({ "NodeID": "b" }), json!({ "NodeID": "b" })]);
        assert_eq!(
            rows.iter().map(|row| row[row.len() - 1].as_str()).collect::<Vec<_>>(),
            ["Running Allocs", "0", "2"]
        );
    }

    #[test]
    fn a_node_is_found_by_its_name_or_by_how_its_id_begins() {
        let node = |id: &str, name: &str| json!({ "ID": id, "Name": name });
        let (db, other) = (node("aa11", "db1"), node("db12", "web"));
        let check = |by_name: &[&Value], by_id: &[&Value], expected: Option<&str>| {
            let all = |nodes: &[&Value]| nodes.iter().copied().cloned().collect::<Vec<Value>>();
            assert_eq!(only_one("x", &all(by_name), &all(by_id)).ok().as_deref(), expected);
        };
        check(&[&db], &[], Some("aa11"));
        check(&[], &[&other], Some("db12"));
        check(&[&db], &[&db], Some("aa11"));
        check(&[&db], &[&other], None);
        check(&[], &[], None);
    }
}
