//! `meshctl service`: shows the catalog's services, and registers instances outside the mesh.

use crate::client::{Endpoint, encode};
use crate::output::json::{joined, list, print_json, text};
use crate::output::table::{columns, row, short_id};
use anyhow::{Context, Result};
use clap::Subcommand;
use serde_json::{Value, json};
use std::net::SocketAddr;

#[derive(Subcommand)]
pub enum Command {
    /// List services
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List a service's instances
    Info {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The service's name
        name: String,
    },
    /// Add an address outside the mesh, where no agent runs, to a service's instances
    Register {
        /// The service's name
        name: String,
        /// The instance's address and port
        #[arg(long, value_name = "IP:PORT")]
        instance: SocketAddr,
        /// The port at which clients dial the service's virtual address [default: the instance's port]
        #[arg(long)]
        vip_port: Option<u16>,
        /// Tags as in a job file: `urlprefix-:80 proto=tcp` opens a port on every node, `proto=udp` also accepts UDP
        #[arg(long = "tag", value_name = "TAG")]
        tags: Vec<String>,
        /// Its weight in the distribution of new connections
        #[arg(long, default_value_t = 1)]
        weight: u16,
    },
    /// Remove such an instance; its connections are reset
    Deregister {
        /// The service's name
        name: String,
        /// The address and port that it was registered with
        #[arg(long, value_name = "IP:PORT")]
        instance: SocketAddr,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::List { json } => {
            let spaces: Value = endpoint.get("/v1/services")?;
            if json { print_json(&spaces) } else { println!("{}", services(&spaces, endpoint.is_all_namespaces())) }
        }
        Command::Info { json, name } => {
            let instances: Value = endpoint.get(&format!("/v1/service/{}", encode(&name)))?;
            if json { print_json(&instances) } else { println!("{}", instance_table(&instances)) }
        }
        Command::Register { name, instance, vip_port, tags, weight } => {
            let (address, port) = (instance.ip(), instance.port());
            let body = json!({ "Address": address, "Port": port, "VipPort": vip_port, "Tags": tags, "Weight": weight });
            let _: Value = endpoint.put(&format!("/v1/mesh/service/{}", encode(&name)), &body)?;
            println!("{instance} is an instance of {name}");
        }
        Command::Deregister { name, instance } => {
            let known: Value = endpoint.get(&format!("/v1/service/{}", encode(&name)))?;
            let is_it = |one: &&Value| {
                text(one, "Address") == instance.ip().to_string() && text(one, "Port") == instance.port().to_string()
            };
            let found = list(&known).iter().find(is_it);
            let found =
                found.with_context(|| format!("{name} has no instance {instance}; `service info` lists them"))?;
            let _: Value = endpoint.delete(&format!("/v1/service/{}/{}", encode(&name), encode(&text(found, "ID"))))?;
            println!("{instance} is no instance of {name} any more");
        }
    }
    Ok(())
}

fn services(spaces: &Value, with_namespaces: bool) -> String {
    let mut rows = vec![row(["Service Name", "Namespace", "Tags"])];
    for space in list(spaces) {
        rows.extend(list(&space["Services"]).iter().map(|service| {
            vec![text(service, "ServiceName"), text(space, "Namespace"), format!("[{}]", joined(&service["Tags"]))]
        }));
    }
    if !with_namespaces {
        rows.iter_mut().for_each(|row| drop(row.remove(1)));
    }
    columns(&rows)
}

fn instance_table(instances: &Value) -> String {
    let mut rows = vec![row(["Job ID", "Address", "Tags", "Node ID", "Alloc ID"])];
    for instance in list(instances) {
        rows.push(vec![
            text(instance, "JobID"),
            format!("{}:{}", text(instance, "Address"), text(instance, "Port")),
            format!("[{}]", joined(&instance["Tags"])),
            short_id(&text(instance, "NodeID")),
            short_id(&text(instance, "AllocID")),
        ]);
    }
    columns(&rows)
}
