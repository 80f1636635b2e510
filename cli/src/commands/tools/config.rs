//! `meshctl config validate`.

use crate::daemon::config_files::read;
use anyhow::{Result, ensure};
use clap::Subcommand;
use std::path::PathBuf;

#[derive(Subcommand)]
pub enum Command {
    /// Validate configuration files without starting anything
    Validate {
        /// Files, or directories whose .hcl and .json files are read in the order of their names
        #[arg(required = true)]
        paths: Vec<PathBuf>,
    },
}

pub fn run(command: &Command) -> Result<()> {
    let Command::Validate { paths } = command;
    let settings = read(paths)?;
    let roles = [("client", settings.client.is_some()), ("server", settings.server.is_some())];
    let roles: Vec<&str> = roles.into_iter().filter(|(_, is_present)| *is_present).map(|(name, _)| name).collect();
    ensure!(!roles.is_empty(), "the configuration has neither a `client` nor a `server` block");
    println!("Configuration is valid! It has settings for: {}", roles.join(", "));
    Ok(())
}
