//! Service instances outside the mesh, which users register and deregister.

use crate::http::answer::{Answer, HttpError, json};
use crate::http::body::Whole;
use crate::http::identifiers::Name;
use crate::http::options::Options;
use crate::raft::replica::ServerState;
use axum::extract::{Path, State};
use http_util::read_body;
use model::{Command, ExternalChange, ExternalService, Instance, Weights};
use serde::Deserialize;
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Body {
    address: IpAddr,
    port: u16,
    /// Defaults to `port`.
    #[serde(default)]
    vip_port: Option<u16>,
    #[serde(default)]
    tags: Vec<String>,
    #[serde(default = "one")]
    weight: u16,
    #[serde(default = "datacenter")]
    datacenter: String,
}

fn one() -> u16 {
    1
}

fn datacenter() -> String {
    "dc1".to_owned()
}

pub(crate) async fn register(
    State(member): Shared,
    Path(service): Path<Name>,
    options: Options,
    body: Whole,
) -> Answer {
    let Body { address, port, vip_port, tags, weight, datacenter } = read_body(&body)?;
    member.snapshot().check_namespace(options.namespace()).map_err(HttpError::not_found)?;
    let service = options.key(&service);
    let vip_port = vip_port.unwrap_or(port);
    // Only what is listed in Consul's catalog has checks that could warn.
    let weights = Weights { passing: weight, warning: weight };
    let external = ExternalService { service, address, port, vip_port, tags, weights, datacenter, catalog_entry: None };
    let index = member.propose(Command::ChangeExternal(ExternalChange::Register(external))).await?.index;
    Ok(json(&member, &options, index, &Value::Null))
}

/// Nomad's route to deregister an instance. Only for instances outside the mesh, because others
/// would be registered again at once.
pub(crate) async fn deregister(
    State(member): Shared,
    Path((service, id)): Path<(Name, String)>,
    options: Options,
) -> Answer {
    let service = options.key(&service);
    member.read_barrier().await?;
    let catalog = member.snapshot();
    let found: Option<&Instance> = catalog.instances_of_service(&service).find(|instance| instance.id() == id);
    let instance = found.ok_or_else(|| HttpError::not_found("service registration not found"))?;
    if let Some(service) = catalog.node_service(instance) {
        let message = format!("{} is registered at node {}: deregister it there", service.id, instance.node_name);
        return Err(HttpError::bad_request(message));
    }
    if catalog.alloc(instance.alloc_id).is_some() {
        let message = format!("{id} is registered by its allocation: stop that, or change its job");
        return Err(HttpError::bad_request(message));
    }
    let change = ExternalChange::Deregister { id: instance.alloc_id };
    let index = member.propose(Command::ChangeExternal(change)).await?.index;
    Ok(json(&member, &options, index, &Value::Null))
}
