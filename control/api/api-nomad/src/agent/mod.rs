//! Nomad's `/v1/agent/` routes on a server: its configuration, health and members.

pub(crate) mod diagnostics;
pub(crate) mod schedulers;

use api_core::operator::{forwarding, keyring, raft};
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, empty_response, json_response};
use api_core::views::cluster::{agent_member, known_servers, raft_stats};
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;
use cluster_state::{ServerRecord, Table};
use model::Index;
use serde_json::json;
use server::cluster::members::nomad_config;

/// Makes this server and those at `?address` members of one cluster.
pub(crate) async fn join(State(state): AppState, options: QueryOptions, uri: Uri) -> ApiResult {
    let report = state.config().joiner.join_all(&uri, state.rpc_address().port()).await;
    Ok(json_response(&state, &options, Index::default(), &report.map_err(HttpError::bad_request)?))
}

/// Removes a failed server by its name. A live server stays: in Nomad it would rejoin at once through gossip, but here
/// it would be removed permanently.
pub(crate) async fn force_leave(State(state): AppState, options: QueryOptions) -> ApiResult {
    let missing = || HttpError::bad_request("missing node to force leave; give the server's name as `?node`");
    let name = options.get("node").ok_or_else(missing)?;
    state.read_barrier().await?;
    let refusal = match forwarding::find_server(&state, name) {
        Some(server) if raft::remove_if_failed(&state, &server).await? => None,
        Some(server) => Some(HttpError::bad_request(format!(
            "server `{}` is alive; to remove it anyway, run `meshctl operator raft remove-peer -peer-id {}`",
            server.name, server.id
        ))),
        None => Some(HttpError::not_found(format!("server `{name}` not found"))),
    };

    // In compatibility mode, the request succeeds even if no server was removed.
    match refusal {
        Some(refusal) if !state.compatibility_mode() => Err(refusal),
        _ => Ok(empty_response(&state, &options, Index::default())),
    }
}

/// Lists the servers that this one knows. As in Nomad, this works without a leader, so that clients
/// can find the other servers.
pub(crate) async fn members(State(state): AppState, options: QueryOptions) -> ApiResult {
    let members = known_servers(&state).await;
    let catalog = state.snapshot();
    let response = nomad_api::AgentMembers {
        server_name: state.name().to_owned(),
        server_region: state.region().to_owned(),
        server_dc: state.datacenter().to_owned(),
        members,
        mesh_feature_level: catalog.feature_level(),
    };
    Ok(json_response(&state, &options, catalog.table_index(Table::Servers), &response))
}

/// Reports status 500 while there is no leader. Reads with `stale` may still work then.
pub(crate) async fn health(State(state): AppState, uri: Uri) -> ApiResult {
    let server = match state.leader() {
        _ if state.raft().is_disk_full() => Err("disk full"),
        Some(_) => Ok(()),
        None if state.compatibility_mode() => Err("No cluster leader"),
        None => Err("no cluster leader"),
    };

    // Without compatibility mode, `?type` selects nothing.
    let query = uri.query().filter(|_| state.compatibility_mode()).unwrap_or_default();
    let types: Vec<&str> = query.split('&').filter_map(|pair| pair.strip_prefix("type=")).collect();
    let mut checks = Vec::new();
    checks.extend((types.is_empty() || types.contains(&"server")).then_some(("server", server)));
    checks.extend(types.contains(&"client").then_some(("client", Err("client not enabled"))));

    let is_healthy = checks.iter().all(|(_, result)| result.is_ok());
    let describe = |(name, result): (&str, Result<(), &str>)| {
        (name.to_owned(), json!({ "ok": result.is_ok(), "message": result.err().unwrap_or("ok") }))
    };
    let status = if is_healthy { StatusCode::OK } else { StatusCode::INTERNAL_SERVER_ERROR };
    Ok((status, axum::Json(checks.into_iter().map(describe).collect::<serde_json::Map<_, _>>())).into_response())
}

pub(crate) async fn agent_self(State(state): AppState, options: QueryOptions) -> ApiResult {
    let record = ServerRecord { id: state.id(), name: state.name().to_owned(), rpc_address: state.rpc_address() };
    let is_acl_enabled = state.acl_enforcement().is_enabled(model::acl::Api::Nomad);
    let catalog = state.snapshot();
    let response = json!({
        "config": nomad_config(state.config(), state.rpc_address(), is_acl_enabled),
        "member": agent_member(&state, &record).await,
        "stats": {
            "nomad": {
                "server": "true",
                "leader": state.is_leader().to_string(),
                "leader_addr": state.leader_address().map(|address| address.to_string()).unwrap_or_default(),
                "bootstrap": matches!(state.config().mode, server::Mode::Form { expect: 1, .. }).to_string(),
                "known_regions": (state.regions().known().len() + 1).to_string(),
            },
            "raft": raft_stats(&state),
            "runtime": http_util::host::runtime_stats(model::VERSION),
            "serf": { "members": catalog.cluster().servers().count().to_string(), "encrypted": "true" },
        },
    });
    Ok(json_response(&state, &options, Index::default(), &response))
}

/// Only clients have a list of servers to replace.
pub(crate) async fn set_servers() -> ApiResult {
    Err(HttpError::not_implemented("Invalid method: this agent is not a client; to add a server, use /v1/agent/join"))
}

pub(crate) async fn list_keys(State(state): AppState, options: QueryOptions) -> ApiResult {
    let response = json!({ "Keys": keyring::list(&state)?, "Messages": {}, "NumNodes": 1 });
    Ok(json_response(&state, &options, Index::default(), &response))
}
