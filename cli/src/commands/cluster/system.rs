//! `meshctl system`: garbage collection.

use crate::client::Endpoint;
use anyhow::Result;
use clap::Subcommand;
use serde::de::IgnoredAny;
use serde_json::json;

#[derive(Subcommand)]
pub enum Command {
    /// Remove terminal jobs, evaluations, allocations, deployments and nodes now, regardless of their GC thresholds
    Gc,
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<()> {
    let Command::Gc = command;
    endpoint.put::<IgnoredAny>("/v1/system/gc", &json!({})).map(drop)
}
