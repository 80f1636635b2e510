//! `meshctl migrate`: brings the configuration and the data of Nomad, Consul and fabio over.

use anyhow::Result;
use clap::Subcommand;
use cli_base::client::Endpoint;
use cli_cluster::import;
#[cfg(feature = "daemons")]
use cli_daemon::tools::migrate_config;
use std::process::ExitCode;

#[derive(Subcommand)]
pub enum Command {
    /// Print one configuration file made from this machine's files of Nomad, Consul and fabio
    #[cfg(feature = "daemons")]
    Config(migrate_config::Options),
    /// Copy jobs, variables, keys, policies, tokens and more from a running Nomad and Consul
    Import(Box<import::Options>),
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<ExitCode> {
    match command {
        #[cfg(feature = "daemons")]
        Command::Config(options) => migrate_config::run(options).map(|()| ExitCode::SUCCESS),
        Command::Import(options) => import::run(endpoint, options),
    }
}
