//! `meshctl catalog`: lists services and nodes as Consul's command of this name does, for scripts that read its lines.

use crate::client::{Endpoint, encode};
use crate::output::json::{entries, joined, list, print_json, text};
use crate::output::table::{columns, row, short_id};
use anyhow::Result;
use clap::Subcommand;
use serde_json::Value;

#[derive(Subcommand)]
pub enum Command {
    /// List the names of services
    Services {
        /// Also list their tags
        #[arg(long)]
        tags: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List nodes with their addresses
    Nodes {
        /// Only those that have an instance of this service
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the names of datacenters
    Datacenters {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<()> {
    let (path, json) = match command {
        Command::Services { json, .. } => ("/v1/catalog/services".to_owned(), json),
        Command::Nodes { service: Some(name), json } => (format!("/v1/catalog/service/{}", encode(name)), json),
        Command::Nodes { json, .. } => ("/v1/catalog/nodes".to_owned(), json),
        Command::Datacenters { json } => ("/v1/catalog/datacenters".to_owned(), json),
    };
    let found: Value = endpoint.get(&path)?;
    match command {
        _ if *json => print_json(&found),
        Command::Services { tags: true, .. } => println!("{}", services(&found)),
        Command::Services { .. } => entries(&found).for_each(|(name, _)| crate::output::print_name(name)),
        Command::Nodes { .. } => println!("{}", nodes(&found)),
        Command::Datacenters { .. } => {
            list(&found).iter().filter_map(Value::as_str).for_each(crate::output::print_name)
        }
    }
    Ok(())
}

fn services(found: &Value) -> String {
    columns(&entries(found).map(|(name, tags)| vec![name.clone(), joined(tags)]).collect::<Vec<_>>())
}

/// A table of nodes, or of those that instances are on.
fn nodes(found: &Value) -> String {
    let cells = |node: &Value| {
        vec![text(node, "Node"), short_id(&text(node, "ID")), text(node, "Address"), text(node, "Datacenter")]
    };
    let mut rows: Vec<Vec<String>> = list(found).iter().map(cells).collect();
    rows.sort();
    rows.dedup();
    rows.insert(0, row(["Node", "ID", "Address", "DC"]));
    columns(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_node_with_several_instances_is_listed_once() {
        let on = |node: &str| json!({ "Node": node, "ID": "0123456789", "Address": "10.0.0.1", "Datacenter": "dc1" });
        let table = nodes(&json!([on("b"), on("a"), on("b")]));
        assert_eq!(table, "Node  ID        Address   DC\na     01234567  10.0.0.1  dc1\nb     01234567  10.0.0.1  dc1");
    }

    #[test]
    fn tags_are_beside_their_service() {
        assert_eq!(services(&json!({ "db": [], "web": ["v1", "v2"] })), "db\nweb  v1,v2");
    }
}
