//! External service instances, which users register through `/v1/mesh/service`. Nomad's route deregisters them.

use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, State};
use cluster_state::{Command, ExternalChange};
use http_util::read_body;
use model::{ExternalService, Weights};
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
    state.snapshot().namespaces().check_exists(options.namespace()).map_err(HttpError::not_found)?;
    let service = options.key(&service);
    let vip_port = vip_port.unwrap_or(port);
    // Only services that are registered through Consul's catalog have checks that could warn.
    let weights = Weights { passing: weight, warning: weight };
    let external = ExternalService { service, address, port, vip_port, tags, weights, datacenter, catalog_entry: None };
    let index = state.propose(Command::ChangeExternal(ExternalChange::Register(external))).await?.index;
    Ok(json_response(&state, &options, index, &Value::Null))
}
