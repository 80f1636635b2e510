//! `meshctl migrate`: brings the configuration and the data of Nomad, Consul and fabio over.

mod config;
mod import;

use crate::client::Endpoint;
use anyhow::Result;
use clap::Subcommand;
use std::process::ExitCode;

#[derive(Subcommand)]
pub enum Command {
    /// Print one configuration file made from this machine's files of Nomad, Consul and fabio
    Config(config::Options),
    /// Copy jobs, variables, keys, policies, tokens and more from a running Nomad and Consul
    Import(Box<import::Options>),
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<ExitCode> {
    match command {
        Command::Config(options) => config::run(options).map(|()| ExitCode::SUCCESS),
        Command::Import(options) => import::run(endpoint, options),
    }
}
