//! `meshctl compose`: runs the application of a Compose file. The crate `compose` translates it.

mod admission;
mod convert;
mod disk;
mod down;
mod progress;
mod record;
mod rollout;
mod source;
mod status;
mod up;
mod volumes;

use anyhow::Result;
use clap::{Args, Subcommand};
use cli_base::client::Endpoint;
use source::Source;
use std::path::PathBuf;

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    source: Source,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Build, start or update the services, and wait until they are ready
    Up {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: up::Options,
    },
    /// Stop and remove the project's services; its volumes stay
    Down {
        #[command(flatten)]
        source: Source,
        /// Also delete the volumes and their data, after asking; -yes answers in advance
        #[arg(short, long)]
        volumes: bool,
        /// Always the case, for compatibility with Docker
        #[arg(long, hide = true)]
        remove_orphans: bool,
    },
    /// List the project's services
    Ps {
        #[command(flatten)]
        source: Source,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the services' output
    Logs(status::LogOptions),
    /// Print the project as job files, without a cluster
    Convert {
        #[command(flatten)]
        source: Source,
        /// Write jobs, volumes and variables into this new directory
        #[arg(short, long, value_name = "DIRECTORY")]
        output: Option<PathBuf>,
    },
}

pub fn run(endpoint: &Endpoint, Options { source: outer, command }: Options) -> Result<()> {
    match command {
        Command::Up { source, options } => up::run(endpoint, &outer.and(source), &options),
        Command::Down { source, volumes, .. } => down::run(endpoint, &outer.and(source), volumes),
        Command::Ps { source, json } => status::list(&outer.and(source).open(endpoint)?, json),
        Command::Logs(options) => status::logs(&outer.named(options.project_name.clone()).open(endpoint)?, &options),
        Command::Convert { source, output } => convert::run(&outer.and(source).load(&[])?, output.as_deref()),
    }
}
