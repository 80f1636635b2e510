//! `meshctl system`: garbage collection.

use anyhow::Result;
use clap::Subcommand;
use cli_base::client::Endpoint;
use serde::de::IgnoredAny;
use serde_json::json;

#[derive(Subcommand)]
pub enum Command {
    /// Remove terminal jobs, evaluations, allocations, deployments and nodes now, regardless of their GC thresholds
    Gc,
    /// Recompute derived state
    #[command(subcommand)]
    Reconcile(Reconcile),
}

#[derive(Subcommand)]
pub enum Reconcile {
    /// Recompute the summaries of jobs, for scripts written for Nomad; here they are never out of date
    Summaries,
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<()> {
    let path = match command {
        Command::Gc => "/v1/system/gc",
        Command::Reconcile(Reconcile::Summaries) => "/v1/system/reconcile/summaries",
    };
    endpoint.put::<IgnoredAny>(path, &json!({})).map(drop)
}
