//! `meshctl node pool`: manages node pools, which jobs choose by name.

use crate::client::{Endpoint, encode};
use crate::commands::cluster::node::node_table;
use crate::commands::workloads::job::status_of;
use crate::output::json::{entries, list, print_json, text};
use crate::output::table::{columns, key_values, row};
use anyhow::{Result, bail};
use clap::Subcommand;
use serde_json::{Value, json};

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
    /// Change a pool, or create one before it has nodes
    Apply {
        /// What the pool is for
        #[arg(long, default_value = "")]
        description: String,
        /// Metadata as key=value; may be given several times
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
    let of = |name: &str| format!("/v1/node/pool/{}", encode(name));
    match command {
        Command::List { json } => {
            let pools: Value = endpoint.get("/v1/node/pools")?;
            if json { print_json(&pools) } else { println!("{}", pool_table(&pools)) }
        }
        Command::Info { json, name } => {
            let pool: Value = endpoint.get(&of(&name))?;
            if json { print_json(&pool) } else { println!("{}", describe(&pool)) }
        }
        Command::Apply { description, meta, scheduler_algorithm, name } => {
            let settings = scheduler_algorithm.map(|name| json!({ "SchedulerAlgorithm": name }));
            let pool = json!({
                "Name": name,
                "Description": description,
                "Meta": pairs(&meta)?,
                "SchedulerConfiguration": settings,
            });
            let _: Value = endpoint.put("/v1/node/pools", &pool)?;
            println!("Successfully applied node pool \"{name}\"!");
        }
        Command::Delete { name } => {
            let _: Value = endpoint.delete(&of(&name))?;
            println!("Successfully deleted node pool \"{name}\"!");
        }
        Command::Nodes { json, name } => {
            let nodes: Value = endpoint.get(&format!("{}/nodes", of(&name)))?;
            if json { print_json(&nodes) } else { println!("{}", node_table(list(&nodes), false)) }
        }
        Command::Jobs { json, name } => {
            let jobs: Value = endpoint.get(&format!("{}/jobs", of(&name)))?;
            if json { print_json(&jobs) } else { println!("{}", job_table(&jobs)) }
        }
    }
    Ok(())
}

fn pairs(meta: &[String]) -> Result<Value> {
    let mut pairs = serde_json::Map::new();
    for pair in meta {
        let Some((key, value)) = pair.split_once('=') else { bail!("-meta {pair}: write it as key=value") };
        pairs.insert(key.to_owned(), value.into());
    }
    Ok(Value::Object(pairs))
}

fn pool_table(pools: &Value) -> String {
    let mut rows = vec![row(["Name", "Description"])];
    rows.extend(list(pools).iter().map(|pool| ["Name", "Description"].map(|field| text(pool, field)).to_vec()));
    columns(&rows)
}

fn describe(pool: &Value) -> String {
    let own = &pool["SchedulerConfiguration"]["SchedulerAlgorithm"];
    let summary = key_values(&[
        ("Name", text(pool, "Name")),
        ("Description", text(pool, "Description")),
        ("Scheduler Algorithm", own.as_str().unwrap_or("the cluster's").to_owned()),
    ]);
    let meta: Vec<(&str, String)> = entries(&pool["Meta"])
        .map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default().to_owned()))
        .collect();
    if meta.is_empty() { summary } else { format!("{summary}\n\nMetadata\n{}", key_values(&meta)) }
}

fn job_table(jobs: &Value) -> String {
    let mut rows = vec![row(["ID", "Type", "Priority", "Status"])];
    for job in list(jobs) {
        rows.push(vec![text(job, "ID"), text(job, "Type"), text(job, "Priority"), status_of(job)]);
    }
    columns(&rows)
}
