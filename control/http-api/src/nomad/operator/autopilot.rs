//! Autopilot under Nomad's routes: its settings, and the health of the servers.

use crate::nomad::operator::scheduler::update_settings;
use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, blocking_query, json_response};
use axum::extract::State;
use axum::http::StatusCode;
use catalog::Catalog;
use futures::future::join_all;
use http_util::{parse_duration, read_body};
use model::{Autopilot, Command, ServerId, Table, Timestamp};
use nomad_api::replies;
use serde::Deserialize;
use server::clock;
use wire::pb::{ServerHealth, ServerHello};

pub(crate) async fn settings(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster], |catalog| Ok(to_configuration(catalog.autopilot()))).await
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct ConfigurationRequest {
    cleanup_dead_servers: Option<bool>,
    last_contact_threshold: Option<String>,
    max_trailing_logs: Option<u64>,
    min_quorum: Option<u32>,
    server_stabilization_time: Option<String>,
    /// An extension. Nomad uses its gossip protocol to detect dead servers.
    dead_server_threshold: Option<String>,
    /// Sent back by clients that read the configuration before.
    #[serde(rename = "CreateIndex")]
    _created: Option<u64>,
    #[serde(rename = "ModifyIndex")]
    _modified: Option<u64>,
    /// Features of Nomad Enterprise, rejected unless they are off.
    enable_redundancy_zones: Option<bool>,
    enable_custom_upgrades: Option<bool>,
    disable_upgrade_migration: Option<bool>,
}

/// Changes the settings. Omitted fields keep their values.
pub(crate) async fn set(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let body: ConfigurationRequest = read_body(&body)?;
    let cas = crate::request::params::cas(&options)?;
    let command = |catalog: &Catalog| {
        let current = catalog.autopilot();
        Ok(Command::SetAutopilot { autopilot: merge(current, &body)?, cas: cas.or(Some(current.modified_at_index)) })
    };
    let (updated, index) = update_settings(&state, command, cas.is_none()).await?;
    Ok(json_response(&state, &options, index, &updated))
}

fn merge(current: &Autopilot, body: &ConfigurationRequest) -> Result<Autopilot, HttpError> {
    let unsupported = [
        ("EnableRedundancyZones", body.enable_redundancy_zones),
        ("EnableCustomUpgrades", body.enable_custom_upgrades),
        ("DisableUpgradeMigration", body.disable_upgrade_migration),
    ];
    if let Some((name, _)) = unsupported.iter().find(|(_, value)| *value == Some(true)) {
        return Err(HttpError::not_implemented(format!("{name} is not supported yet; remove it")));
    }
    let millis = |name: &str, text: &Option<String>, current: u64| match text {
        None => Ok(current),
        Some(text) => parse_duration(text)
            .and_then(|duration| u64::try_from(duration.as_millis()).ok())
            .filter(|millis| *millis > 0)
            .ok_or_else(|| HttpError::bad_request(format!("invalid {name} `{text}`: expected a duration such as 10s"))),
    };
    let last_contact = millis("LastContactThreshold", &body.last_contact_threshold, current.last_contact_ms_max)?;
    Ok(Autopilot {
        cleanup_dead_servers: body.cleanup_dead_servers.unwrap_or(current.cleanup_dead_servers),
        last_contact_ms_max: last_contact,
        trailing_logs_max: body.max_trailing_logs.unwrap_or(current.trailing_logs_max),
        quorum_min: body.min_quorum.unwrap_or(current.quorum_min),
        stabilization_ms: millis("ServerStabilizationTime", &body.server_stabilization_time, current.stabilization_ms)?,
        dead_server_after_ms: millis("DeadServerThreshold", &body.dead_server_threshold, current.dead_server_after_ms)?,
        modified_at_index: current.modified_at_index,
    })
}

fn to_configuration(settings: &Autopilot) -> replies::AutopilotConfiguration {
    replies::AutopilotConfiguration {
        cleanup_dead_servers: settings.cleanup_dead_servers,
        last_contact_threshold: format!("{}ms", settings.last_contact_ms_max),
        max_trailing_logs: settings.trailing_logs_max,
        min_quorum: settings.quorum_min,
        server_stabilization_time: format!("{}ms", settings.stabilization_ms),
        dead_server_threshold: format!("{}ms", settings.dead_server_after_ms),
        create_index: settings.modified_at_index.0,
        modify_index: settings.modified_at_index.0,
    }
}

/// The health of all servers, which only the leader knows. As in Nomad, the status is 429 if any
/// server is unhealthy.
pub(crate) async fn health(State(state): AppState, options: QueryOptions) -> ApiResult {
    let health = state.membership().health_of_servers().await;
    if health.is_empty() {
        return Err(HttpError::internal("no cluster leader, or it was only just elected; try again in a moment"));
    }
    let catalog = state.snapshot();
    let voters = health.iter().filter(|server| server.is_voter).count();
    let healthy = health.iter().filter(|server| server.is_voter && server.is_healthy).count();
    let hellos = join_all(health.iter().map(|server| state.membership().hello_of_any(ServerId(server.id)))).await;
    let servers = health.iter().zip(hellos).map(|(server, hello)| to_server_health(server, hello, &catalog)).collect();
    let is_healthy = health.iter().all(|server| server.is_healthy);
    let response = replies::AutopilotHealth {
        healthy: is_healthy,
        failure_tolerance: healthy.saturating_sub(voters / 2 + 1),
        leader: health.iter().find(|server| server.is_leader).map(|server| server.id.to_string()),
        voters: health.iter().filter(|server| server.is_voter).map(|server| server.id.to_string()).collect(),
        servers,
    };
    let mut response = json_response(&state, &options, catalog.index(), &response);
    if !is_healthy {
        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    }
    Ok(response)
}

fn to_server_health(server: &ServerHealth, hello: Option<ServerHello>, catalog: &Catalog) -> replies::ServerHealth {
    let record = catalog.server(ServerId(server.id));
    replies::ServerHealth {
        id: server.id.to_string(),
        name: record.map(|record| record.name.clone()).unwrap_or_default(),
        address: record.map(|record| record.rpc_address.to_string()).unwrap_or_default(),
        // Nomad learns this by gossip.
        serf_status: if hello.is_some() { "alive" } else { "failed" }.to_owned(),
        version: hello.unwrap_or_default().version,
        leader: server.is_leader,
        voter: server.is_voter,
        healthy: server.is_healthy,
        last_contact: format!("{}ms", server.last_contact_ms),
        last_term: server.last_term,
        last_index: server.last_index,
        behind: server.behind,
        stable_for: format!("{}s", server.stable_ms / 1000),
        stable_since: nomad_api::rfc3339(Timestamp(clock::now().0.saturating_sub(server.stable_ms * 1_000_000))),
    }
}
