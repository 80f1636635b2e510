//! Service instances outside the mesh, which users register and deregister.

use super::answer::{Answer, HttpError, json};
use super::body::Whole;
use super::identifiers::Name;
use super::options::Options;
use crate::member::Member;
use api::read_body;
use axum::extract::{Path, State};
use model::{Command, Instance, Outside, OutsideChange, Weights};
use serde::Deserialize;
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;

type Shared = State<Arc<Member>>;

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

pub(super) async fn register(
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
    let outside = Outside { service, address, port, vip_port, tags, weights, datacenter, listing: None };
    let index = member.propose(Command::ChangeOutside(OutsideChange::Register(outside))).await?.index;
    Ok(json(&member, &options, index, &Value::Null))
}

/// Nomad's route to deregister an instance. Only for instances outside the mesh, because others
/// would be registered again at once.
pub(super) async fn deregister(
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
        let text = format!("{} is registered at node {}: deregister it there", service.id, instance.node_name);
        return Err(HttpError::bad_request(text));
    }
    if catalog.alloc(instance.alloc_id).is_some() {
        let text = format!("{id} is registered by its allocation: stop that, or change its job");
        return Err(HttpError::bad_request(text));
    }
    let gone = OutsideChange::Deregister { id: instance.alloc_id };
    let index = member.propose(Command::ChangeOutside(gone)).await?.index;
    Ok(json(&member, &options, index, &Value::Null))
}
