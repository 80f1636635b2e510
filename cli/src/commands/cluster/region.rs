//! `meshctl region`: links clusters, so that each answers for the other.

use crate::client::{Endpoint, encode};
use crate::daemon::config_files::{parse_host_port, resolve_servers};
use crate::output::json::{list, print_json, text};
use crate::output::table::{columns, row};
use anyhow::{Result, ensure};
use clap::Subcommand;
use config::HostPort;
use serde_json::{Value, json};
use std::time::Duration;

#[derive(Subcommand)]
pub enum Command {
    /// Create a token that links one other region with this one, and print the command that uses it there
    Invite {
        /// How long the token is valid
        #[arg(long, default_value = "1h", value_parser = usertext::scalar::duration)]
        ttl: Duration,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Link this region with another one, which has made the token
    Join {
        /// Names or addresses of the other region's servers, e.g. 10.0.0.1 or s1.example:4647
        #[arg(long, required = true, value_delimiter = ',', value_name = "HOST[:PORT]", value_parser = parse_host_port)]
        servers: Vec<HostPort>,
        /// From `meshctl region invite`
        #[arg(value_name = "TOKEN")]
        invitation: String,
    },
    /// End the link with another region, on both sides
    Leave {
        /// The other region's name
        name: String,
    },
    /// List the linked regions, and whether they answer
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Invite { ttl, json } => invite(endpoint, ttl, json)?,
        Command::Join { servers, invitation } => {
            let servers = resolve_servers(&servers, server::RPC_PORT)?;
            let request = json!({ "Token": invitation, "Servers": servers });
            let linked: Value = endpoint.put("/v1/mesh/regions", &request)?;
            let name = text(&linked, "Name");
            println!("Linked: {name}. Ask it with `-region {name}`.");
        }
        Command::Leave { name } => {
            let answer: Value = endpoint.delete(&format!("/v1/mesh/region/{}", encode(&name)))?;
            println!("Unlinked: {name}");
            if let Some(reason) = answer["Untold"].as_str() {
                println!("Only here: {reason}\nEnd the link there, too, with `meshctl region leave`.");
            }
        }
        Command::List { json } => {
            let regions: Value = endpoint.get("/v1/mesh/regions")?;
            if json { print_json(&regions) } else { println!("{}", table(&regions)) }
        }
    }
    Ok(())
}

fn invite(endpoint: &Endpoint, ttl: Duration, json: bool) -> Result<()> {
    let nanos = u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX);
    let servers: Vec<String> = endpoint.get("/v1/status/peers")?;
    ensure!(!servers.is_empty(), "the cluster is just starting, and no server's address is known yet; try again");
    let made: Value = endpoint.put("/v1/mesh/tokens", &json!({ "Role": "region", "TTL": nanos }))?;
    let token = text(&made, "Token");
    if json {
        print_json(&json!({ "Token": token, "Servers": servers, "ExpiresAt": made["ExpiresAt"] }));
        return Ok(());
    }
    println!("Run this on a server of the other region, before {}:\n", text(&made, "ExpiresAt"));
    println!("meshctl region join -servers {} {token}", servers.join(","));
    Ok(())
}

fn table(regions: &Value) -> String {
    if list(regions).is_empty() {
        return "No region is linked; `meshctl region invite` begins it".to_owned();
    }
    let mut rows = vec![row(["Region", "Status", "Since", "Servers", "Reason"])];
    rows.extend(list(regions).iter().map(|region| {
        let [name, status, since, reason] = ["Name", "Status", "Since", "Reason"].map(|field| text(region, field));
        let servers: Vec<&str> = list(&region["Servers"]).iter().filter_map(Value::as_str).collect();
        vec![name, status, since, servers.join(","), reason]
    }));
    columns(&rows)
}
