//! `meshctl operator autopilot`: server health and the removal of dead servers.

use anyhow::Result;
use clap::Subcommand;
use cli_base::client::Endpoint;
use cli_base::output::{Reply, key_values, table};
use nomad_api::replies::{AutopilotConfiguration, AutopilotHealth, ServerHealth};
use serde::de::IgnoredAny;
use serde_json::json;

const CONFIGURATION: &str = "/v1/operator/autopilot/configuration";

#[derive(Subcommand)]
pub enum Command {
    /// Show the configuration
    GetConfig {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Update the configuration; fields without a flag keep their values
    SetConfig {
        /// Remove dead servers, as long as the others have a quorum
        #[arg(long)]
        cleanup_dead_servers: Option<bool>,
        /// A server is unhealthy after this long without contact, e.g. 200ms
        #[arg(long)]
        last_contact_threshold: Option<String>,
        /// A server is unhealthy if it trails the leader by more log entries than this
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

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::GetConfig { json } => {
            endpoint.get::<Reply<AutopilotConfiguration>>(CONFIGURATION)?.print(json, describe)
        }
        Command::SetConfig {
            cleanup_dead_servers,
            last_contact_threshold,
            max_trailing_logs,
            min_quorum,
            server_stabilization_time,
            dead_server_threshold,
        } => {
            let request = json!({
                "CleanupDeadServers": cleanup_dead_servers,
                "LastContactThreshold": last_contact_threshold,
                "MaxTrailingLogs": max_trailing_logs,
                "MinQuorum": min_quorum,
                "ServerStabilizationTime": server_stabilization_time,
                "DeadServerThreshold": dead_server_threshold,
            });
            endpoint.put::<IgnoredAny>(CONFIGURATION, &request)?;
            println!("Configuration updated!");
            Ok(())
        }
        Command::State { json } => {
            endpoint.get_health::<Reply<AutopilotHealth>>("/v1/operator/autopilot/health")?.print(json, describe_health)
        }
    }
}

fn describe(configuration: AutopilotConfiguration) -> String {
    key_values(&fields![
        "CleanupDeadServers" => configuration.cleanup_dead_servers,
        "DeadServerThreshold" => configuration.dead_server_threshold,
        "LastContactThreshold" => configuration.last_contact_threshold,
        "MaxTrailingLogs" => configuration.max_trailing_logs,
        "MinQuorum" => configuration.min_quorum,
        "ServerStabilizationTime" => configuration.server_stabilization_time,
    ])
}

fn describe_health(health: AutopilotHealth) -> String {
    let summary = key_values(&fields!["Healthy" => health.healthy, "FailureTolerance" => health.failure_tolerance]);
    let rows = health.servers.iter().map(|server| {
        let ServerHealth { id, name, address, leader, voter, healthy, last_contact, behind, stable_for, .. } = server;
        cells![id, name, address, leader, voter, healthy, last_contact, behind, stable_for]
    });
    let heading = ["ID", "Name", "Address", "Leader", "Voter", "Healthy", "Last Contact", "Behind", "Stable For"];
    format!("{summary}\n\n{}", table(heading, rows))
}
