//! Autopilot under Consul's routes.

use super::{OperatorRequest, consul_version, require_trusted_nodes};
use api_core::operator::{autopilot, raft};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::response::{ApiResult, HttpError, blocking_query, json_response};
use axum::extract::State;
use cluster_state::Table;
use nomad_api::replies::{AutopilotHealth, ServerHealth};
use serde_json::{Map, Value, json};
use server::ServerState;

pub(crate) async fn settings(State(state): AppState, request: OperatorRequest) -> ApiResult {
    blocking_query(&state, &request.options, &[Table::Cluster], |catalog| {
        let mut settings = json!(autopilot::to_configuration(catalog.cluster().autopilot(), true));
        // Features of Consul Enterprise.
        settings["RedundancyZoneTag"] = "".into();
        settings["UpgradeVersionTag"] = "".into();
        settings["DisableUpgradeMigration"] = false.into();
        Ok(settings)
    })
    .await
}

pub(crate) async fn set(State(state): AppState, request: OperatorRequest, body: RequestBody) -> ApiResult {
    require_trusted_nodes(&state)?;
    autopilot::set(&state, &request.options, &body).await
}

pub(crate) async fn health(State(state): AppState, request: OperatorRequest) -> ApiResult {
    Ok(autopilot::health_response(&state, &request.options, &assess(&state).await?))
}

/// The same as [`health`], in the form of later releases of Consul.
pub(crate) async fn state(State(state): AppState, request: OperatorRequest) -> ApiResult {
    let health = assess(&state).await?;
    let servers: Map<_, _> = health.servers.iter().map(|server| (server.id.clone(), to_server_state(server))).collect();
    let reply = json!({
        "Healthy": health.healthy,
        "FailureTolerance": health.failure_tolerance,
        "OptimisticFailureTolerance": health.failure_tolerance,
        "Leader": health.leader,
        "Voters": health.voters,
        "Servers": servers,
    });
    Ok(json_response(&state, &request.options, state.snapshot().index(), &reply))
}

async fn assess(state: &ServerState) -> Result<AutopilotHealth, HttpError> {
    let mut health = autopilot::health(state).await?;
    for server in &mut health.servers {
        server.version = consul_version(state, &server.version).to_owned();
    }

    if state.compatibility_mode() {
        let catalog = state.snapshot();
        let of_servers = health.servers.iter_mut().map(|server| &mut server.id);
        for id in of_servers.chain(&mut health.voters).chain(&mut health.leader) {
            *id = raft::consul_id(&catalog, id);
        }
    }
    Ok(health)
}

fn to_server_state(server: &ServerHealth) -> Value {
    let status = match (server.leader, server.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "non-voter",
    };
    json!({
        "ID": server.id,
        "Name": server.name,
        "Address": server.address,
        "NodeStatus": server.serf_status,
        "Version": server.version,
        "LastContact": server.last_contact,
        "LastTerm": server.last_term,
        "LastIndex": server.last_index,
        "Healthy": server.healthy,
        "StableSince": server.stable_since,
        "ReadReplica": false,
        "Status": status,
        "Meta": {},
        "NodeType": "voter",
    })
}
