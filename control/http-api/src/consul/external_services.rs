//! External service instances, which users register and deregister through `/v1/mesh/service`.

use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::identifiers::Name;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, State};
use http_util::read_body;
use model::{Command, ExternalChange, ExternalService, Instance, Weights};
use serde::Deserialize;
use serde_json::Value;
use std::net::IpAddr;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct RegisterRequest {
    address: IpAddr,
    port: u16,
    /// Defaults to `port`.
    #[serde(default)]
    vip_port: Option<u16>,
    #[serde(default)]
    tags: Vec<String>,
    #[serde(default = "default_weight")]
    weight: u16,
    #[serde(default = "default_datacenter")]
    datacenter: String,
}

fn default_weight() -> u16 {
    1
}

fn default_datacenter() -> String {
    "dc1".to_owned()
}

pub(crate) async fn register(
    State(state): AppState,
    Path(service): Path<Name>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let RegisterRequest { address, port, vip_port, tags, weight, datacenter } = read_body(&body)?;
    state.snapshot().check_namespace(options.namespace()).map_err(HttpError::not_found)?;
    let service = options.key(&service);
    let vip_port = vip_port.unwrap_or(port);
    // Only services that are registered through Consul's catalog have checks that could warn.
    let weights = Weights { passing: weight, warning: weight };
    let external = ExternalService { service, address, port, vip_port, tags, weights, datacenter, catalog_entry: None };
    let index = state.propose(Command::ChangeExternal(ExternalChange::Register(external))).await?.index;
    Ok(json_response(&state, &options, index, &Value::Null))
}

/// Nomad's route to deregister an instance. Only for external instances, because others would be registered again at
/// once.
pub(crate) async fn deregister(
    State(state): AppState,
    Path((service, id)): Path<(Name, String)>,
    options: QueryOptions,
) -> ApiResult {
    let service = options.key(&service);
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let found: Option<&Instance> = catalog.instances_of_service(&service).find(|instance| instance.id() == id);
    let instance = found.ok_or_else(|| HttpError::not_found("service registration not found"))?;
    if let Some(service) = catalog.node_service(instance) {
        let message = format!(
            "service {} is registered with the agent of node {}; deregister it there",
            service.id, instance.node_name
        );
        return Err(HttpError::bad_request(message));
    }
    if catalog.alloc(instance.alloc_id).is_some() {
        let message = format!("service {id} is managed by its allocation; stop the allocation or change its job");
        return Err(HttpError::bad_request(message));
    }
    let change = ExternalChange::Deregister { id: instance.alloc_id };
    let index = state.propose(Command::ChangeExternal(change)).await?.index;
    Ok(json_response(&state, &options, index, &Value::Null))
}
