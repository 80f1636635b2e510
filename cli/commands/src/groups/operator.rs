//! `meshctl operator`: administration of the servers.

use anyhow::Result;
use clap::Subcommand;
use cli_base::client::Endpoint;
use cli_cluster::operator::{self, MetricsFormat, api, autopilot, ca, debug, keyring, raft, scheduler};
#[cfg(feature = "daemons")]
use cli_daemon::tools::snapshot;

#[derive(Subcommand)]
pub enum Command {
    /// Send a request to the HTTP API and print the response
    Api(api::Options),
    /// Record logs and the cluster's state in an archive, without job definitions, keys, variables and tokens
    Debug(Box<debug::Options>),
    /// Generate a key for `encrypt`
    #[command(subcommand)]
    Gossip(keyring::GossipCommand),
    /// Print the metrics of a server or agent
    Metrics {
        /// The output format
        #[arg(long, value_enum, default_value_t)]
        format: MetricsFormat,
        /// As `-format json`
        #[arg(long, hide = true, conflicts_with = "format")]
        json: bool,
        /// Ignored, for compatibility with Nomad: JSON is always indented
        #[arg(long, hide = true)]
        pretty: bool,
    },
    /// Save, inspect and restore snapshots of the servers' state
    #[cfg(feature = "daemons")]
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// List and remove Raft peers, and transfer leadership
    #[command(subcommand)]
    Raft(raft::Command),
    /// Show and rotate the certificate authority of servers and nodes
    #[command(subcommand)]
    Ca(ca::Command),
    /// Show, rotate and remove the keys that sign workload identities
    #[command(subcommand)]
    Keyring(keyring::Command),
    /// Show server health and configure autopilot
    #[command(subcommand)]
    Autopilot(autopilot::Command),
    /// Configure the scheduler, and rebalance allocations
    #[command(subcommand)]
    Scheduler(scheduler::Command),
    /// Show unhealthy nodes with the reasons, and whether rescheduling is on hold
    Nodes {
        /// Print all nodes as JSON
        #[arg(long, conflicts_with = "give_up")]
        json: bool,
        /// Reschedule the allocations of nodes from a restored snapshot that have not joined this cluster
        #[arg(long)]
        give_up: bool,
    },
    /// List the jobs that wait to be accepted after the loss of all servers
    RecoveredJobs {
        /// Schedule the service and system jobs among them again, in the versions that their nodes run
        #[arg(long)]
        accept: bool,
        /// Print the jobs as JSON
        #[arg(long, conflicts_with = "accept")]
        json: bool,
    },
    /// Show which cluster owns the stores for backups and snapshots, or take them over after a loss
    Stores(operator::stores::Options),
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Api(options) => api::run(endpoint, &options),
        Command::Metrics { format, .. } => operator::print_metrics(endpoint, format),
        Command::Debug(options) => debug::run(endpoint, &options),
        Command::Gossip(_) => keyring::generate(),
        #[cfg(feature = "daemons")]
        Command::Snapshot(command) => snapshot::run(endpoint, command),
        Command::Raft(command) => raft::run(endpoint, &command),
        Command::Ca(command) => ca::run(endpoint, &command),
        Command::Keyring(command) => keyring::run(endpoint, &command),
        Command::Autopilot(command) => autopilot::run(endpoint, command),
        Command::Scheduler(command) => scheduler::run(endpoint, command),
        Command::RecoveredJobs { accept: true, .. } => operator::recovered_jobs::accept(endpoint),
        Command::RecoveredJobs { json, .. } => operator::recovered_jobs::list(endpoint, json),
        Command::Stores(options) => operator::stores::run(endpoint, options),
        Command::Nodes { give_up: true, .. } => operator::give_up_on_nodes(endpoint),
        Command::Nodes { json, .. } => operator::print_unhealthy_nodes(endpoint, json),
    }
}

#[cfg(test)]
mod tests {
    use crate::tree::Cli;
    use clap::Parser;

    #[test]
    fn metrics_are_either_json_or_prometheus() {
        let parses = |line: &str| Cli::try_parse_from(line.split(' ')).is_ok();
        assert!(parses("meshctl operator metrics --json") && parses("meshctl operator metrics --format prometheus"));
        assert!(!parses("meshctl operator metrics --json --format prometheus"));
    }
}
