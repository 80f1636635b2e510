//! `meshctl node pool`: manages node pools, which jobs select by name.

use super::status::node_table;
use crate::client::{Endpoint, encode};
use crate::commands::input::parse_meta;
use crate::commands::workloads::job::status::status_text;
use crate::output::{Reply, key_values, map_table, table};
use anyhow::Result;
use clap::Subcommand;
use nomad_api::replies::NodePool;
use nomad_api::{JobListStub, NodeListStub};
use serde::de::IgnoredAny;
use serde_json::json;

#[derive(Subcommand)]
pub enum Command {
    /// List the pools
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show a pool
    Info {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The pool's name
        name: String,
    },
    /// Create or update a pool
    Apply {
        /// A description of the pool
        #[arg(long, default_value = "")]
        description: String,
        /// Pool metadata; may be repeated
        #[arg(long, value_name = "KEY=VALUE")]
        meta: Vec<String>,
        /// The placement algorithm for jobs of this pool, binpack or spread, instead of the cluster's
        #[arg(long)]
        scheduler_algorithm: Option<String>,
        /// The pool's name
        name: String,
    },
    /// Delete a pool that has neither nodes nor jobs
    Delete {
        /// The pool's name
        name: String,
    },
    /// List the nodes of a pool
    Nodes {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The pool's name
        name: String,
    },
    /// List the jobs of a pool
    Jobs {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The pool's name
        name: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let path_of = |name: &str| format!("/v1/node/pool/{}", encode(name));
    match command {
        Command::List { json } => endpoint.get::<Reply<Vec<NodePool>>>("/v1/node/pools")?.print(json, |pools| {
            table(["Name", "Description"], pools.iter().map(|pool| cells![pool.name, pool.description]))
        }),
        Command::Info { json, name } => endpoint.get::<Reply<NodePool>>(&path_of(&name))?.print(json, describe),
        Command::Apply { description, meta, scheduler_algorithm, name } => {
            let request = json!({
                "Name": name,
                "Description": description,
                "Meta": parse_meta(&meta)?,
                "SchedulerConfiguration": scheduler_algorithm.map(|name| json!({ "SchedulerAlgorithm": name })),
            });
            endpoint.put::<IgnoredAny>("/v1/node/pools", &request)?;
            println!("Successfully applied node pool \"{name}\"!");
            Ok(())
        }
        Command::Delete { name } => {
            endpoint.delete::<IgnoredAny>(&path_of(&name))?;
            println!("Successfully deleted node pool \"{name}\"!");
            Ok(())
        }
        Command::Nodes { json, name } => {
            let reply: Reply<Vec<NodeListStub>> = endpoint.get(&format!("{}/nodes", path_of(&name)))?;
            reply.print(json, |nodes| node_table(&nodes, false))
        }
        Command::Jobs { json, name } => {
            endpoint.get::<Reply<Vec<JobListStub>>>(&format!("{}/jobs", path_of(&name)))?.print(json, job_table)
        }
    }
}

fn describe(pool: NodePool) -> String {
    let algorithm = pool.scheduler_configuration.map(|configuration| configuration.scheduler_algorithm);
    let summary = key_values(&fields![
        "Name" => pool.name,
        "Description" => pool.description,
        "Scheduler Algorithm" => algorithm.as_deref().unwrap_or("<cluster default>"),
    ]);
    if pool.meta.is_empty() { summary } else { format!("{summary}\n\nMetadata\n{}", map_table(&pool.meta)) }
}

fn job_table(jobs: Vec<JobListStub>) -> String {
    let rows = jobs.iter().map(|job| cells![job.id, job.kind, job.priority, status_text(&job.status, job.stop)]);
    table(["ID", "Type", "Priority", "Status"], rows)
}
