//! `meshctl config`: validates configuration files, and manages the config entries of the service mesh.

use anyhow::Result;
use clap::Subcommand;
use cli_base::client::Endpoint;
#[cfg(feature = "daemons")]
use cli_daemon::config_files::{read, validate};
use cli_services::config_entry;
#[cfg(feature = "daemons")]
use std::path::PathBuf;

#[derive(Subcommand)]
pub enum Command {
    /// Validate configuration files, also Nomad's, Consul's and fabio's, without starting anything
    #[cfg(feature = "daemons")]
    Validate {
        /// Files, or directories whose .hcl and .json files are read in the order of their names
        #[arg(required = true)]
        paths: Vec<PathBuf>,
    },
    #[command(flatten)]
    Entry(config_entry::Command),
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        #[cfg(feature = "daemons")]
        Command::Validate { paths } => validate_files(&paths),
        Command::Entry(command) => config_entry::run(endpoint, command),
    }
}

#[cfg(feature = "daemons")]
fn validate_files(paths: &[PathBuf]) -> Result<()> {
    let settings = read(paths)?;
    validate(&settings)?;
    let defines = !settings.consul_api.services.is_empty() || !settings.consul_api.checks.is_empty();
    let roles = [
        ("client", settings.client.is_some()),
        ("server", settings.server.is_some()),
        ("services and checks", defines),
        ("ingress", settings.ingress.enabled == Some(true) && settings.client.is_none()),
    ];
    let roles: Vec<&str> = roles.into_iter().filter(|(_, is_present)| *is_present).map(|(name, _)| name).collect();
    anyhow::ensure!(!roles.is_empty(), "the configuration has neither a `client` nor a `server` block");
    println!("Configuration is valid! It has settings for: {}", roles.join(", "));
    Ok(())
}
