//! `meshctl operator` and `meshctl token`: administration of the servers, and join tokens.

pub(crate) mod api;
pub(crate) mod scheduler;

use crate::client::{Endpoint, encode};
use crate::commands::cluster::node::status_of;
use crate::commands::cluster::operator::api::print_response;
use crate::commands::workloads::alloc::fs::copy;
use crate::output::json::{entries, list, print_json, text};
use crate::output::table::{columns, key_values, row, short_id, time};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};
use server::SnapshotMeta;
use std::fs::{File, OpenOptions};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Args)]
pub struct MonitorOptions {
    /// trace, debug, info, warn or error
    #[arg(long, default_value = "info")]
    log_level: String,
    /// Show the log of this node's agent instead of the server's
    #[arg(long, value_name = "ID")]
    node_id: Option<String>,
}

pub fn monitor(endpoint: &Endpoint, options: &MonitorOptions) -> Result<()> {
    let node = options.node_id.as_deref().map(|id| format!("&node_id={}", encode(id))).unwrap_or_default();
    let path = format!("/v1/agent/monitor?plain=true&log_level={}{node}", encode(&options.log_level));
    copy(endpoint.open(&path)?, std::io::stdout()).map(drop)
}

#[derive(Subcommand)]
pub enum Command {
    /// Send a request to the HTTP API and print the answer
    Api(api::Options),
    /// Print the metrics of the server or agent that is asked
    Metrics {
        /// The output format
        #[arg(long, value_enum, default_value_t)]
        format: MetricsFormat,
        /// As `-format json`
        #[arg(long, hide = true, conflicts_with = "format")]
        json: bool,
        /// Ignored, for scripts written for Nomad: JSON is always indented
        #[arg(long, hide = true)]
        pretty: bool,
    },
    /// Save, inspect and restore snapshots of the servers' state
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// List and remove Raft peers, and transfer leadership
    #[command(subcommand)]
    Raft(RaftCommand),
    /// Show and rotate the certificate authority of servers and nodes
    #[command(subcommand)]
    Ca(CaCommand),
    /// Show, rotate and remove the keys that sign workload identities
    #[command(subcommand)]
    Keyring(KeyringCommand),
    /// Show the servers' health, and change how unhealthy servers are handled
    #[command(subcommand)]
    Autopilot(AutopilotCommand),
    /// How jobs are placed in the whole cluster
    #[command(subcommand)]
    Scheduler(scheduler::Command),
    /// Show unhealthy nodes, the reasons, and whether the replacement of their work is on hold
    Nodes {
        /// All nodes
        #[arg(long, conflicts_with = "give_up")]
        json: bool,
        /// Replace the work of all nodes that a restored snapshot contains and that have not joined this cluster
        #[arg(long)]
        give_up: bool,
    },
}

#[derive(Clone, Copy, Default, ValueEnum)]
pub enum MetricsFormat {
    #[default]
    Json,
    Prometheus,
}

#[derive(Subcommand)]
pub enum CaCommand {
    /// Show the trusted authorities and the progress of a rotation
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Replace the authority with a new one, without interrupting the cluster
    Rotate,
    /// Stop trusting the old authority before its last certificate has expired; nodes that have been away
    /// since the rotation have to join again
    Retire,
}

#[derive(Subcommand)]
pub enum KeyringCommand {
    /// List the keys; the active one signs
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Sign with a new key. Tokens of the old one stay valid as long as allocations may have some
    Rotate,
    /// Remove an old key at once: its tokens are no longer valid
    Remove {
        /// The key's id
        key_id: String,
    },
}

#[derive(Subcommand)]
pub enum AutopilotCommand {
    /// Show the settings
    GetConfig {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Change settings; options that are left out keep their values
    SetConfig {
        /// Remove dead servers, as long as the others have a quorum
        #[arg(long)]
        cleanup_dead_servers: Option<bool>,
        /// A server is unhealthy after this long without contact, e.g. 200ms
        #[arg(long)]
        last_contact_threshold: Option<String>,
        /// A server is unhealthy if it lacks more log entries than this
        #[arg(long)]
        max_trailing_logs: Option<u64>,
        /// Clean-up keeps at least this many voters
        #[arg(long)]
        min_quorum: Option<u32>,
        /// How long a new server has to be healthy before it votes, e.g. 10s
        #[arg(long)]
        server_stabilization_time: Option<String>,
        /// A server is dead after this long without contact, e.g. 10m
        #[arg(long)]
        dead_server_threshold: Option<String>,
    },
    /// Show the servers' health, as the leader sees it
    #[command(alias = "health")]
    State {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Subcommand)]
pub enum RaftCommand {
    /// List the servers with their Raft roles
    ListPeers {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove a server. Stop it for good first: with `bootstrap_expect` it joins again after an hour
    RemovePeer {
        #[command(flatten)]
        peer: Peer,
    },
    /// Transfer leadership to another voter, by default the one with the most complete log
    TransferLeadership {
        #[command(flatten)]
        peer: Peer,
    },
}

#[derive(Subcommand)]
pub enum SnapshotCommand {
    /// Save the state to a file that only its owner may read
    Save {
        /// The snapshot file to write
        file: PathBuf,
    },
    /// Check a file and show what is in it
    Inspect {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The snapshot file to read
        file: PathBuf,
    },
    /// Replace the state with a snapshot: jobs, allocations and addresses come back; servers, nodes and
    /// tokens stay
    Restore {
        /// The snapshot file to read
        file: PathBuf,
        /// Restore even if the snapshot's variables are sealed with another cluster's key, and so are lost
        #[arg(long)]
        force: bool,
    },
}

#[derive(Args)]
#[group(multiple = false)]
pub struct Peer {
    /// The server's id, as list-peers shows it
    #[arg(long, value_name = "ID")]
    peer_id: Option<u64>,
    /// The server's RPC address
    #[arg(long, value_name = "IP:PORT")]
    peer_address: Option<SocketAddr>,
}

impl Peer {
    /// The URL query that selects the server. None if no option names one.
    fn query(&self) -> Option<String> {
        let by_id = self.peer_id.map(|id| format!("id={id}"));
        by_id.or_else(|| self.peer_address.map(|address| format!("address={address}")))
    }
}

#[derive(Subcommand)]
pub enum SystemCommand {
    /// Remove ended jobs, evaluations, allocations, deployments and nodes now, before their retention time is
    /// over
    Gc,
}

#[derive(Subcommand)]
pub enum TokenCommand {
    /// Make a join token and print it; it is shown only once
    Create {
        /// What the holder may join as
        #[arg(long, value_enum)]
        role: Role,
        /// How many machines may join with it
        #[arg(long, default_value_t = 1)]
        uses: u32,
        /// How long it may be used, e.g. 10m or 24h
        #[arg(long, default_value = "1h", value_parser = usertext::scalar::duration)]
        ttl: Duration,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Clone, Copy, ValueEnum)]
pub enum Role {
    Server,
    Agent,
}

fn autopilot(endpoint: &Endpoint, command: AutopilotCommand) -> Result<()> {
    const CONFIGURATION: &str = "/v1/operator/autopilot/configuration";
    match command {
        AutopilotCommand::GetConfig { json } => show(&endpoint.get(CONFIGURATION)?, json, |settings| {
            let shown = entries(settings).filter(|(key, _)| !key.ends_with("Index"));
            let pairs: Vec<(&str, String)> = shown.map(|(key, _)| (key.as_str(), text(settings, key))).collect();
            key_values(&pairs)
        }),
        AutopilotCommand::SetConfig {
            cleanup_dead_servers,
            last_contact_threshold,
            max_trailing_logs,
            min_quorum,
            server_stabilization_time,
            dead_server_threshold,
        } => {
            let body = json!({
                "CleanupDeadServers": cleanup_dead_servers,
                "LastContactThreshold": last_contact_threshold,
                "MaxTrailingLogs": max_trailing_logs,
                "MinQuorum": min_quorum,
                "ServerStabilizationTime": server_stabilization_time,
                "DeadServerThreshold": dead_server_threshold,
            });
            let _: Value = endpoint.put(CONFIGURATION, &body)?;
            println!("Configuration updated!");
        }
        AutopilotCommand::State { json } => {
            show(&endpoint.get_health("/v1/operator/autopilot/health")?, json, health);
        }
    }
    Ok(())
}

fn keyring(endpoint: &Endpoint, command: &KeyringCommand) -> Result<()> {
    match command {
        KeyringCommand::List { .. } => {}
        KeyringCommand::Rotate => drop(endpoint.put::<Value>("/v1/operator/keyring/rotate", &json!({}))?),
        KeyringCommand::Remove { key_id } => {
            drop(endpoint.delete::<Value>(&format!("/v1/operator/keyring/key/{}", encode(key_id)))?);
        }
    }
    let keys: Value = endpoint.get("/v1/operator/keyring/keys")?;
    show(&keys, matches!(command, KeyringCommand::List { json: true }), |keys| {
        let mut rows = vec![row(["Key", "State", "Create Time"])];
        for key in list(keys) {
            rows.push(vec![
                text(key, "KeyID"),
                text(key, "State"),
                time(key["CreateTime"].as_u64().unwrap_or_default()),
            ]);
        }
        columns(&rows)
    });
    Ok(())
}

fn authority(endpoint: &Endpoint, command: &CaCommand) -> Result<()> {
    let state: Value = match command {
        CaCommand::Status { .. } => endpoint.get("/v1/operator/ca")?,
        CaCommand::Rotate => endpoint.put("/v1/operator/ca/rotate", &json!({}))?,
        CaCommand::Retire => endpoint.put("/v1/operator/ca/retire", &json!({}))?,
    };
    show(&state, matches!(command, CaCommand::Status { json: true }), authorities);
    Ok(())
}

fn authorities(state: &Value) -> String {
    let mut rows = vec![row(["Authority", "Signs", "Valid Until"])];
    for (at, known) in list(&state["Authorities"]).iter().enumerate() {
        rows.push(vec![text(known, "Digest"), (at == 0).to_string(), text(known, "ValidUntil")]);
    }
    let awaited: Vec<&str> = list(&state["WaitingFor"]).iter().filter_map(Value::as_str).collect();
    let rotation = match state["Rotation"].as_str() {
        None => return columns(&rows),
        Some("announced") => "the new authority is made known; it signs once everybody trusts it".to_owned(),
        Some("issuing") => "the new authority signs; servers take certificates of it".to_owned(),
        Some(_) => format!("the old authority is trusted until {}", text(state, "OldUntil")),
    };
    let mut pairs = vec![("Rotation", rotation)];
    match state["WaitingFor"].is_null() {
        true => pairs.push(("Waiting For", "only the leader knows".to_owned())),
        false if awaited.is_empty() => {}
        false => pairs.push(("Waiting For", awaited.join(", "))),
    }
    format!("{}\n\n{}", columns(&rows), key_values(&pairs))
}

fn health(state: &Value) -> String {
    let summary = [("Healthy", text(state, "Healthy")), ("FailureTolerance", text(state, "FailureTolerance"))];
    let mut rows =
        vec![row(["ID", "Name", "Address", "Leader", "Voter", "Healthy", "Last Contact", "Behind", "Stable For"])];
    for server in list(&state["Servers"]) {
        let cell = |field: &str| text(server, field);
        let fields = ["ID", "Name", "Address", "Leader", "Voter", "Healthy", "LastContact", "Behind", "StableFor"];
        rows.push(fields.map(cell).to_vec());
    }
    format!("{}\n\n{}", key_values(&summary), columns(&rows))
}

fn unwell(nodes: &Value) -> String {
    let mut rows = vec![row(["ID", "Name", "Status", "Why"])];
    for node in list(nodes).iter().filter(|node| text(node, "Status") != "ready") {
        rows.push(vec![
            short_id(&text(node, "ID")),
            text(node, "Name"),
            status_of(node),
            text(node, "StatusDescription"),
        ]);
    }
    match rows.len() {
        1 => format!("All {} nodes are ready", list(nodes).len()),
        _ => columns(&rows),
    }
}

fn show(answer: &Value, json: bool, table: impl Fn(&Value) -> String) {
    if json { print_json(answer) } else { println!("{}", table(answer)) }
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Api(options) => api::run(endpoint, &options)?,
        Command::Metrics { format: MetricsFormat::Json, .. } => print_response(endpoint.open("/v1/metrics")?)?,
        Command::Metrics { format: MetricsFormat::Prometheus, .. } => {
            print_response(endpoint.open("/v1/metrics?format=prometheus")?)?;
        }
        Command::Snapshot(SnapshotCommand::Save { file }) => save(endpoint, &file)?,
        Command::Snapshot(SnapshotCommand::Inspect { json: true, file }) => {
            print_json(&serde_json::to_value(inspect(&file)?)?);
        }
        Command::Snapshot(SnapshotCommand::Inspect { json: false, file }) => {
            println!("{}", described(&inspect(&file)?));
        }
        Command::Snapshot(SnapshotCommand::Restore { file, force }) => {
            let meta = inspect(&file)?;
            let answer: Value = endpoint.put_file(&format!("/v1/operator/snapshot?force={force}"), &file)?;
            println!("Restored the state of {} at index {}", meta.taken_at, text(&answer, "Index"));
        }
        Command::Ca(command) => authority(endpoint, &command)?,
        Command::Keyring(command) => keyring(endpoint, &command)?,
        Command::Autopilot(command) => autopilot(endpoint, command)?,
        Command::Scheduler(command) => scheduler::run(endpoint, command)?,
        Command::Nodes { give_up: true, .. } => {
            let answer: Value = endpoint.put("/v1/mesh/nodes/give-up", &json!({}))?;
            println!("Given up {} nodes; what they ran is replaced on others", list(&answer["NodeIDs"]).len());
        }
        Command::Nodes { json, .. } => show(&endpoint.get("/v1/nodes")?, json, unwell),
        Command::Raft(RaftCommand::ListPeers { json }) => {
            show(&endpoint.get("/v1/operator/raft/configuration")?, json, peers);
        }
        Command::Raft(RaftCommand::RemovePeer { peer }) => {
            let query = peer.query().context("name the server with -peer-id or -peer-address")?;
            let _: Value = endpoint.delete(&format!("/v1/operator/raft/peer?{query}"))?;
            println!("Removed the server with {}", query.replace('=', " "));
            println!("If it still runs, stop it for good: with `bootstrap_expect` it joins again after an hour.");
        }
        Command::Raft(RaftCommand::TransferLeadership { peer }) => {
            let query = peer.query().unwrap_or_default();
            let _: Value = endpoint.put(&format!("/v1/operator/raft/transfer-leadership?{query}"), &json!({}))?;
            let leader: Value = endpoint.get("/v1/status/leader")?;
            println!("The leader is now at {}", leader.as_str().unwrap_or_default());
        }
    }
    Ok(())
}

/// Saves a snapshot. An existing file is replaced only after the new snapshot has been checked.
fn save(endpoint: &Endpoint, file: &Path) -> Result<()> {
    // If the path is a symlink, its target is replaced, not the link.
    let file = &file.canonicalize().unwrap_or_else(|_| file.to_owned());
    ensure!(!file.exists() || file.is_file(), "{} is no file that could be replaced; name another", file.display());
    let mut answer = endpoint.open("/v1/operator/snapshot")?;
    let fresh = file.with_added_extension("new");
    let written = || {
        let mut out = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&fresh)?;
        std::io::copy(&mut answer, &mut out)?;
        out.sync_all()
    };
    let saved = { written }().with_context(|| format!("could not write {}", fresh.display())).and_then(|()| {
        let meta = inspect(&fresh)?;
        std::fs::rename(&fresh, file).with_context(|| format!("could not write {}", file.display()))?;
        Ok(meta)
    });
    let meta = saved.inspect_err(|_| drop(std::fs::remove_file(&fresh)))?;
    println!("Saved the state at index {} to {}", meta.index, file.display());
    Ok(())
}

/// Reads a snapshot to its end, which verifies that it is complete.
fn inspect(file: &Path) -> Result<SnapshotMeta> {
    let opened = File::open(file).with_context(|| format!("could not read {}", file.display()))?;
    server::read_snapshot(opened, |_| Ok(())).with_context(|| file.display().to_string())
}

fn described(meta: &SnapshotMeta) -> String {
    let mut rows = vec![
        vec!["Taken at".to_owned(), meta.taken_at.clone()],
        vec!["Index".to_owned(), meta.index.to_string()],
        vec!["Term".to_owned(), meta.term.to_string()],
        vec!["Version".to_owned(), meta.version.clone()],
        vec!["Feature level".to_owned(), meta.feature_level.to_string()],
        vec!["Cluster CA".to_owned(), meta.cluster.clone()],
        vec!["Bytes".to_owned(), meta.bytes.to_string()],
    ];
    rows.extend(meta.rows.iter().map(|(name, count)| vec![name.clone(), count.to_string()]));
    columns(&rows)
}

fn peers(configuration: &Value) -> String {
    let mut rows = vec![row(["Node", "ID", "Address", "State", "Voter"])];
    for server in list(&configuration["Servers"]) {
        let state = if server["Leader"] == true { "leader" } else { "follower" };
        let [node, id, address, voter] = ["Node", "ID", "Address", "Voter"].map(|field| text(server, field));
        rows.push(vec![node, id, address, state.to_owned(), voter]);
    }
    columns(&rows)
}

/// `meshctl server members`.
pub fn members(endpoint: &Endpoint, json: bool) -> Result<()> {
    let answer: Value = endpoint.get("/v1/agent/members")?;
    if json {
        print_json(&answer["Members"]);
        return Ok(());
    }
    let mut rows = vec![row(["Name", "Address", "Port", "Status", "Leader", "Build", "Level", "Datacenter", "Region"])];
    let leader: Value = endpoint.get("/v1/status/leader")?;
    for member in list(&answer["Members"]) {
        let [name, address, port, status] = ["Name", "Addr", "Port", "Status"].map(|field| text(member, field));
        let leads = leader.as_str() == Some(&format!("{address}:{port}"));
        let tags = ["build", "feature_level", "dc", "region"].map(|tag| text(&member["Tags"], tag));
        rows.push([vec![name, address, port, status, leads.to_string()], tags.to_vec()].concat());
    }
    println!("{}", columns(&rows));
    upgrading(&answer).into_iter().for_each(|line| println!("{line}"));
    Ok(())
}

/// What an operator has to know while servers of two releases run.
fn upgrading(members: &Value) -> Option<String> {
    let level = members["MeshFeatureLevel"].as_u64()?;
    let known = list(&members["Members"]).iter().map(|member| text(&member["Tags"], "feature_level").parse::<u64>());
    let is_newer = known.flatten().any(|known| known > level);
    is_newer.then(|| format!("\nThe cluster uses feature level {level} until every server knows a higher one."))
}

pub fn run_system(endpoint: &Endpoint, command: &SystemCommand) -> Result<()> {
    let SystemCommand::Gc = command;
    let _: Value = endpoint.put("/v1/system/gc", &json!({}))?;
    Ok(())
}

pub fn run_token(endpoint: &Endpoint, command: &TokenCommand) -> Result<()> {
    let TokenCommand::Create { role, uses, ttl, json } = command;
    let role = match role {
        Role::Server => "server",
        Role::Agent => "agent",
    };
    let nanos = u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX);
    let answer: Value = endpoint.put("/v1/mesh/tokens", &json!({ "Role": role, "Uses": uses, "TTL": nanos }))?;
    show(&answer, *json, |answer| text(answer, "Token"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[test]
    fn servers_of_two_releases_are_noticed() {
        let members = |levels: [&str; 2]| {
            let members = levels.map(|level| json!({ "Tags": { "feature_level": level } }));
            json!({ "MeshFeatureLevel": 3, "Members": members })
        };
        assert_eq!(upgrading(&members(["3", "3"])), None);
        assert!(upgrading(&members(["3", "4"])).is_some_and(|line| line.contains("uses feature level 3 until")));
        assert_eq!(upgrading(&json!({ "Members": [] })), None, "an earlier release does not say");
    }

    #[test]
    fn metrics_are_either_json_or_for_prometheus() {
        let read = |line: &str| crate::Options::try_parse_from(line.split(' ')).is_ok();
        assert!(read("meshctl operator metrics --json") && read("meshctl operator metrics --format prometheus"));
        assert!(!read("meshctl operator metrics --json --format prometheus"));
    }
}
