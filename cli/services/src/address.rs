//! `meshctl address`: pools of addresses for services and the ingress, and the nodes that hold those.

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, encode};
use cli_base::output::{Reply, ago, now, or_empty, or_placeholder, table};
use nomad_api::routes::addresses::{AddressStatus, Pool};
use serde_json::Value;
use std::net::IpAddr;

pub(crate) const ADDRESSES_PATH: &str = "/v1/mesh/addresses";
const POOLS_PATH: &str = "/v1/mesh/address-pools";

#[derive(Subcommand)]
pub enum Command {
    /// List the addresses in use, with their holders and why they last moved
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Manage the pools from which services take addresses
    #[command(subcommand)]
    Pool(PoolCommand),
}

#[derive(Subcommand)]
pub enum PoolCommand {
    /// Create a pool, or replace all its settings
    Apply(Apply),
    /// List the pools
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete a pool of which no service has an address
    Delete {
        /// The pool's name
        name: String,
    },
}

#[derive(Args)]
pub struct Apply {
    /// Keep routes in this kernel table for BIRD or FRR to announce, instead of answering ARP and NDP
    #[arg(long, value_name = "NUMBER")]
    route_table: Option<u32>,
    /// The nodes that may announce the addresses, by name; `*` stands for any text [default: all]
    #[arg(long, value_delimiter = ',', value_name = "PATTERN")]
    nodes: Vec<String>,
    /// Only nodes with this meta value; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_meta)]
    node_meta: Vec<(String, String)>,
    /// The namespaces whose services may take addresses [default: all]
    #[arg(long, value_delimiter = ',', value_name = "PATTERN")]
    namespaces: Vec<String>,
    /// Addresses of the pool that lead to the HTTP ingress
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS")]
    ingress: Vec<IpAddr>,
    /// The pool's name
    name: String,
    /// 192.0.2.0/28, 192.0.2.10-192.0.2.19 or a single address, IPv4 or IPv6
    #[arg(required = true, value_name = "RANGE")]
    ranges: Vec<String>,
}

fn parse_meta(text: &str) -> Result<(String, String)> {
    let (key, value) = text.split_once('=').context("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::List { json } => endpoint.get::<Reply<Vec<AddressStatus>>>(ADDRESSES_PATH)?.print(json, |all| {
            render(&all).unwrap_or_else(|| "No address is in use; see `meshctl address pool list`".to_owned())
        })?,
        Command::Pool(PoolCommand::List { json }) => {
            endpoint.get::<Reply<Vec<Pool>>>(POOLS_PATH)?.print(json, render_pools)?
        }
        Command::Pool(PoolCommand::Apply(apply)) => {
            let Apply { route_table, nodes, node_meta, namespaces, ingress, name, ranges } = apply;
            let node_meta = node_meta.into_iter().collect();
            let ingress = ingress.into_iter().collect();
            let pool = Pool { name, ranges, route_table, nodes, node_meta, namespaces, ingress };
            endpoint.put::<Value>(POOLS_PATH, &pool)?;
            println!("Applied address pool {:?}; `meshctl address list` shows what the nodes announce", pool.name);
        }
        Command::Pool(PoolCommand::Delete { name }) => {
            endpoint.delete::<Value>(&format!("/v1/mesh/address-pool/{}", encode(&name)))?;
            println!("Deleted address pool {name:?}");
        }
    }
    Ok(())
}

/// A table followed by the problems. `None` without addresses.
pub(crate) fn render(addresses: &[AddressStatus]) -> Option<String> {
    let row = |status: &AddressStatus| {
        let user = or_placeholder(status.services.join(", "), "(ingress)");
        let holders = or_placeholder(status.holders.join(", "), "none");
        let moved = or_empty(status.since.map(|since| ago(since, now())));
        cells![status.address, status.pool, user, holders, moved, status.reason]
    };
    let mut text = table(["Address", "Pool", "Service", "Held By", "Moved", "Reason"], addresses.iter().map(row));
    for status in addresses {
        text.extend(status.problems.iter().map(|problem| format!("\nProblem with {}: {problem}", status.address)));
    }
    (!addresses.is_empty()).then_some(text)
}

fn render_pools(pools: Vec<Pool>) -> String {
    if pools.is_empty() {
        return "No address pools; create one with `meshctl address pool apply`".to_owned();
    }
    let row = |pool: Pool| {
        let announced = pool.route_table.map_or("ARP and NDP".to_owned(), |table| format!("routing table {table}"));
        let meta = pool.node_meta.iter().map(|(key, value)| format!("{key}={value}"));
        let nodes = or_placeholder(pool.nodes.iter().cloned().chain(meta).collect::<Vec<_>>().join(", "), "all");
        let namespaces = or_placeholder(pool.namespaces.join(", "), "all");
        let ingress = pool.ingress.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(", ");
        cells![pool.name, pool.ranges.join(", "), announced, nodes, namespaces, ingress]
    };
    table(["Name", "Ranges", "Announced By", "Nodes", "Namespaces", "Ingress"], pools.into_iter().map(row))
}
