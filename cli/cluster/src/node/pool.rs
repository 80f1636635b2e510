//! `meshctl node pool`: manages node pools, which jobs select by name.

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use cli_base::client::{Endpoint, encode};
use cli_base::input::{parse_meta, read_file, write_example};
use cli_base::nodes::node_table;
use cli_base::output::{Reply, key_values, map_table, table};
use cli_base::page::Page;
use cli_base::program::Program;
use cli_base::{lookup, spec_file};
use cli_workloads::job::fields::status_text;
use document::Reader;
use nomad_api::replies::NodePool;
use nomad_api::{JobListStub, NodeListStub};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

const HCL_EXAMPLE: &str = r#"node_pool "example" {
  description = "Nodes with fast disks"

  meta {
    owner = "storage"
  }
}
"#;

const JSON_EXAMPLE: &str = r#"{
  "Name": "example",
  "Description": "Nodes with fast disks",
  "Meta": { "owner": "storage" }
}
"#;

#[derive(Subcommand)]
pub enum Command {
    /// List the pools
    List {
        #[command(flatten)]
        page: Page,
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
    /// Create an example pool specification
    Init {
        /// The format
        #[arg(long, value_name = "FORMAT", default_value = "hcl", value_parser = ["hcl", "json"])]
        out: String,
        /// Print nothing
        #[arg(long)]
        quiet: bool,
        /// The file to create [default: pool.nomad.hcl, or pool.nomad.json]
        file: Option<PathBuf>,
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
        /// The file is JSON, as `node pool info -json` prints it
        #[arg(long)]
        json: bool,
        /// A name, a file with a `node_pool` block, or `-` for standard input
        input: String,
    },
    /// Delete a pool that has neither nodes nor jobs
    Delete {
        /// The pool's name
        name: String,
    },
    /// List the nodes of a pool
    Nodes {
        #[command(flatten)]
        page: Page,
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The pool's name
        name: String,
    },
    /// List the jobs of a pool
    Jobs {
        #[command(flatten)]
        page: Page,
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The pool's name
        name: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let path_of = |name: &str| format!("/v1/node/pool/{}", encode(name));
    let find = |prefix: &str| lookup::NODE_POOL.find(endpoint, prefix).map(|found| path_of(&found.name));
    match command {
        Command::List { page, json } => page.print(endpoint, "/v1/node/pools", json, |pools: Vec<NodePool>| {
            table(["Name", "Description"], pools.iter().map(|pool| cells![pool.name, pool.description]))
        }),
        Command::Info { json, name } => endpoint.get::<Reply<NodePool>>(&find(&name)?)?.print(json, describe),
        Command::Init { out, quiet, file } => {
            let file = file.unwrap_or_else(|| format!("pool.nomad.{out}").into());
            write_example(&file, if out == "json" { JSON_EXAMPLE } else { HCL_EXAMPLE }.as_bytes())?;
            if !quiet {
                println!("Example node pool specification written to {}", file.display());
            }
            Ok(())
        }
        Command::Apply { description, meta, scheduler_algorithm, json, input } => {
            // Names have neither dots nor slashes.
            let is_file = json || input == "-" || input.contains(['.', '/']) || Program::current() == Program::Nomad;
            let request = if is_file {
                let has_flags = !description.is_empty() || !meta.is_empty() || scheduler_algorithm.is_some();
                ensure!(!has_flags, "-description, -meta and -scheduler-algorithm need a name; set them in the file");
                read_spec(Path::new(&input), json)?
            } else {
                request(&input, &description, json!(parse_meta(&meta)?), scheduler_algorithm)
            };
            endpoint.put::<IgnoredAny>("/v1/node/pools", &request)?;
            println!("Successfully applied node pool {}!", request["Name"]);
            Ok(())
        }
        Command::Delete { name } => {
            endpoint.delete::<IgnoredAny>(&path_of(&name))?;
            println!("Successfully deleted node pool \"{name}\"!");
            Ok(())
        }
        Command::Nodes { page, json, name } => {
            let render = |nodes: Vec<NodeListStub>| node_table(&nodes, false);
            page.print(endpoint, &format!("{}/nodes", find(&name)?), json, render)
        }
        Command::Jobs { page, json, name } => page.print(endpoint, &format!("{}/jobs", find(&name)?), json, job_table),
    }
}

fn request(name: &str, description: &str, meta: Value, algorithm: Option<String>) -> Value {
    let configuration = algorithm.map(|name| json!({ "SchedulerAlgorithm": name }));
    json!({ "Name": name, "Description": description, "Meta": meta, "SchedulerConfiguration": configuration })
}

fn read_spec(file: &Path, is_json: bool) -> Result<Value> {
    let (name, text) = read_file(file)?;
    if is_json {
        let pool: Value = usertext::json::parse(&text).with_context(|| format!("{name} is not valid JSON"))?;
        ensure!(pool.is_object(), "{name} must have a JSON object");
        return Ok(pool);
    }
    let mut pools = spec_file::from_hcl(name.clone(), text, "node pool", parse_pools)?;
    ensure!(pools.len() == 1, "{name} must have exactly one `node_pool` block");
    Ok(pools.remove(0))
}

fn parse_pools(reader: &mut Reader<'_>) -> Vec<Value> {
    let mut top = reader.top();
    let mut pools = Vec::new();
    top.name = "a node pool's file";
    for (name, mut pool) in reader.labelled(&mut top, "node_pool") {
        let description = reader.text(&mut pool, "description").unwrap_or_default();
        let meta = reader.text_map(&mut pool, "meta");
        let mut algorithm = None;
        if let Some(mut section) = reader.section(&mut pool, "scheduler_config") {
            algorithm = reader.text(&mut section, "scheduler_algorithm");
            reader.finish(section, &[("memory_oversubscription_enabled", "it is a setting of the whole cluster")]);
        }
        reader.finish(pool, &[]);
        pools.push(request(&name, &description, json!(meta), algorithm));
    }
    reader.finish(top, &[]);
    pools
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_examples_describe_the_same_pool() {
        let pools = spec_file::from_hcl(String::new(), HCL_EXAMPLE.to_owned(), "node pool", parse_pools).unwrap();
        let mut expected: Value = serde_json::from_str(JSON_EXAMPLE).unwrap();
        expected["SchedulerConfiguration"] = Value::Null;
        assert_eq!(pools, [expected]);
    }
}
