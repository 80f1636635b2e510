//! `meshctl catalog`: lists services and nodes in the format of `consul catalog`, for scripts that parse it.

use anyhow::Result;
use clap::Subcommand;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{Reply, columns, print_json, print_name, short_id, table};
use consul_api::Node;
use std::collections::{BTreeMap, BTreeSet};

/// The tags of each service.
type Services = BTreeMap<String, Vec<String>>;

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
        /// Only nodes with an instance of this service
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
    const SERVICES: &str = "/v1/catalog/services";
    const DATACENTERS: &str = "/v1/catalog/datacenters";
    match command {
        Command::Services { json: true, .. } => print_json(&endpoint.get(SERVICES)?),
        Command::Services { tags: true, .. } => println!("{}", tag_table(&endpoint.get(SERVICES)?)),
        Command::Services { .. } => endpoint.get::<Services>(SERVICES)?.keys().for_each(|name| print_name(name)),
        Command::Nodes { service, json } => {
            // A service's instances have the fields of their nodes at the top level.
            let of_service = |name: &String| format!("/v1/catalog/service/{}", encode(name));
            let path = service.as_ref().map_or_else(|| "/v1/catalog/nodes".to_owned(), of_service);
            endpoint.get::<Reply<Vec<Node>>>(&path)?.print(*json, node_table)?;
        }
        Command::Datacenters { json: true } => print_json(&endpoint.get(DATACENTERS)?),
        Command::Datacenters { .. } => {
            endpoint.get::<Vec<String>>(DATACENTERS)?.iter().for_each(|name| print_name(name))
        }
    }
    Ok(())
}

fn tag_table(services: &Services) -> String {
    columns(&services.iter().map(|(name, tags)| vec![name.clone(), tags.join(",")]).collect::<Vec<_>>())
}

fn node_table(nodes: Vec<Node>) -> String {
    let rows = nodes.iter().map(|node| cells![node.node, short_id(&node.id), node.address, node.datacenter]);
    table(["Node", "ID", "Address", "DC"], rows.collect::<BTreeSet<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::decode;
    use serde_json::json;

    #[test]
    fn a_node_with_several_instances_is_listed_once() {
        let on = |node: &str| json!({ "Node": node, "ID": "0123456789", "Address": "10.0.0.1", "Datacenter": "dc1" });
        let table = node_table(decode(json!([on("b"), on("a"), on("b")])));
        assert_eq!(table, "Node  ID        Address   DC\na     01234567  10.0.0.1  dc1\nb     01234567  10.0.0.1  dc1");
    }

    #[test]
    fn tags_are_beside_their_service() {
        assert_eq!(tag_table(&decode(json!({ "db": [], "web": ["v1", "v2"] }))), "db\nweb  v1,v2");
    }
}
