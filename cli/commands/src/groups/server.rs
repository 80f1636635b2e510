//! `meshctl server`: runs a server, or manages the running ones.

use anyhow::Result;
use clap::Subcommand;
use cli_base::client::Endpoint;

#[derive(Subcommand)]
pub enum Command {
    #[cfg(feature = "daemons")]
    #[command(flatten)]
    Daemon(Box<cli_daemon::ServerCommand>),
    #[command(flatten)]
    Client(cli_cluster::server::Command),
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        #[cfg(feature = "daemons")]
        Command::Daemon(command) => cli_daemon::server(*command),
        Command::Client(command) => cli_cluster::server::run(endpoint, command),
    }
}
