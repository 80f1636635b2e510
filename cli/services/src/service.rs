//! `meshctl service`: shows the catalog's services, and registers external instances.

use anyhow::{Context, Result};
use clap::Subcommand;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{Reply, columns, host_port, row, short_id, table};
use cli_base::page::Page;
use cli_base::program::Program;
use nomad_api::replies::ServiceInstance;
use nomad_api::{ServiceRegistrationListStub, ServiceStub};
use serde::de::IgnoredAny;
use serde_json::json;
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
        #[command(flatten)]
        page: Page,
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The service's name
        name: String,
    },
    /// Remove an instance by its ID
    Delete {
        /// The service's name
        name: String,
        /// The instance's ID, as `service info -json` shows it
        id: String,
    },
    /// Register an external instance: an address at which no agent runs
    Register {
        /// The service's name
        name: String,
        /// The instance's address and port
        #[arg(long, value_name = "IP:PORT")]
        instance: SocketAddr,
        /// The port of the service's VIP [default: the instance's port]
        #[arg(long)]
        vip_port: Option<u16>,
        /// Tags as in a job file: `urlprefix-:80 proto=tcp` opens a port on every node, `proto=udp` also accepts UDP
        #[arg(long = "tag", value_name = "TAG")]
        tags: Vec<String>,
        /// The instance's load balancing weight
        #[arg(long, default_value_t = 1)]
        weight: u16,
    },
    /// Deregister an external instance; its connections are reset
    Deregister {
        /// The service's name
        name: String,
        /// The address and port that it was registered with
        #[arg(long, value_name = "IP:PORT")]
        instance: SocketAddr,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let path_of = |name: &str| format!("/v1/service/{}", encode(name));
    match command {
        Command::List { json } => {
            let is_nomads_list = json || Program::current() == Program::Nomad;
            let path = if is_nomads_list { "/v1/services" } else { "/v1/services?held=true" };
            let reply: Reply<Vec<ServiceRegistrationListStub>> = endpoint.get(path)?;
            reply.print(json, |namespaces| service_table(&namespaces, endpoint.is_all_namespaces()))?;
        }
        Command::Info { page, json, name } => page.print(endpoint, &path_of(&name), json, instance_table)?,
        Command::Delete { name, id } => {
            endpoint.delete_without_reply(&format!("{}/{}", path_of(&name), encode(&id)))?;
            println!("Successfully deleted service registration");
        }
        Command::Register { name, instance, vip_port, tags, weight } => {
            let address = instance.ip();
            let port = instance.port();
            let body = json!({ "Address": address, "Port": port, "VipPort": vip_port, "Tags": tags, "Weight": weight });
            endpoint.put::<IgnoredAny>(&format!("/v1/mesh/service/{}", encode(&name)), &body)?;
            println!("Registered instance {instance} of service {name}");
        }
        Command::Deregister { name, instance } => {
            let instances: Vec<ServiceInstance> = endpoint.get(&path_of(&name))?;
            let address = instance.ip().to_string();
            let found = instances.iter().find(|found| found.address == address && found.port == instance.port());
            let found = found
                .with_context(|| format!("service {name} has no instance {instance}; see `meshctl service info`"))?;
            endpoint.delete::<IgnoredAny>(&format!("{}/{}", path_of(&name), encode(&found.id)))?;
            println!("Deregistered instance {instance} of service {name}");
        }
    }
    Ok(())
}

fn service_table(namespaces: &[ServiceRegistrationListStub], with_namespaces: bool) -> String {
    let mut rows = vec![row(["Service Name", "Namespace", "Tags"])];
    for ServiceRegistrationListStub { namespace, services } in namespaces {
        for service in services {
            let remark = if service.mesh_status == ServiceStub::DOWN { " (no instance)" } else { "" };
            rows.push(cells![service.service_name, namespace, tags(&service.tags) + remark].into());
        }
    }
    if !with_namespaces {
        rows.iter_mut().for_each(|row| drop(row.remove(1)));
    }
    columns(&rows)
}

fn instance_table(instances: Vec<ServiceInstance>) -> String {
    if instances.is_empty() && Program::current() == Program::Nomad {
        return "No service registrations found".to_owned();
    }
    let rows = instances.iter().map(|instance| {
        let address = host_port(&instance.address, instance.port);
        cells![
            instance.job_id,
            address,
            tags(&instance.tags),
            short_id(&instance.node_id),
            short_id(&instance.alloc_id)
        ]
    });
    table(["Job ID", "Address", "Tags", "Node ID", "Alloc ID"], rows)
}

fn tags(tags: &[String]) -> String {
    format!("[{}]", tags.join(","))
}
