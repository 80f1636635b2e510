//! The subcommands of `meshctl operator`, except `snapshot`, which needs the server's code.

pub mod api;
pub mod autopilot;
pub mod ca;
pub mod debug;
pub mod keyring;
pub mod raft;
pub mod recovered_jobs;
pub mod scheduler;
pub mod stores;

use anyhow::Result;
use clap::ValueEnum;
use cli_base::client::Endpoint;
use cli_base::nodes::status_of;
use cli_base::output::{Reply, short_id, table};
use nomad_api::NodeListStub;
use nomad_api::replies::NodesGiveUpResponse;
use serde_json::json;

#[derive(Clone, Copy, Default, ValueEnum)]
pub enum MetricsFormat {
    #[default]
    Json,
    Prometheus,
}

pub fn print_metrics(endpoint: &Endpoint, format: MetricsFormat) -> Result<()> {
    let path = match format {
        MetricsFormat::Json => "/v1/metrics",
        MetricsFormat::Prometheus => "/v1/metrics?format=prometheus",
    };
    api::print_response(endpoint.open(path)?)
}

pub fn give_up_on_nodes(endpoint: &Endpoint) -> Result<()> {
    let reply: NodesGiveUpResponse = endpoint.put("/v1/mesh/nodes/give-up", &json!({}))?;
    println!("Gave up on {} nodes; their allocations will be rescheduled", reply.node_ids.len());
    Ok(())
}

pub fn print_unhealthy_nodes(endpoint: &Endpoint, json: bool) -> Result<()> {
    endpoint.get::<Reply<Vec<NodeListStub>>>("/v1/nodes")?.print(json, unhealthy_nodes)
}

fn unhealthy_nodes(nodes: Vec<NodeListStub>) -> String {
    let is_unhealthy = |node: &&NodeListStub| node.status != "ready" || !node.mesh_problem.is_empty();
    if !nodes.iter().any(|node| is_unhealthy(&node)) {
        return format!("All {} nodes are ready", nodes.len());
    }
    let rows = nodes.iter().filter(is_unhealthy).map(|node| {
        let reason = if node.status == "ready" { &node.mesh_problem } else { &node.status_description };
        cells![short_id(&node.id), node.name, status_of(&node.mesh_status, &node.status), reason]
    });
    table(["ID", "Name", "Status", "Reason"], rows)
}
