//! Autopilot under Nomad's routes: its settings, and the health of the servers.

use super::answer::{Answer, HttpError, json, show};
use super::body::Whole;
use super::options::Options;
use super::scheduler::change_settings;
use crate::clock;
use crate::pb::{ServerHealth, ServerHello};
use crate::raft::replica::ServerState;
use axum::extract::State;
use axum::http::StatusCode;
use catalog::Catalog;
use futures::future::join_all;
use http_util::{parse_duration, read_body};
use model::{Autopilot, Command, ServerId, Table, Timestamp};
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

pub(super) async fn settings(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster], |catalog| Ok(shown(catalog.autopilot()))).await
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Body {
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
    /// Features of Nomad Enterprise, refused unless they are off.
    enable_redundancy_zones: Option<bool>,
    enable_custom_upgrades: Option<bool>,
    disable_upgrade_migration: Option<bool>,
}

/// Changes the settings. Omitted fields keep their values.
pub(super) async fn set(State(member): Shared, options: Options, body: Whole) -> Answer {
    let body: Body = read_body(&body)?;
    let cas = super::store::cas(&options)?;
    let command = |catalog: &Catalog| {
        let known = catalog.autopilot();
        Ok(Command::SetAutopilot { autopilot: merged(known, &body)?, cas: cas.or(Some(known.modified_at_index)) })
    };
    let (updated, index) = change_settings(&member, command, cas.is_none()).await?;
    Ok(json(&member, &options, index, &updated))
}

fn merged(known: &Autopilot, body: &Body) -> Result<Autopilot, HttpError> {
    let unbuilt = [
        ("EnableRedundancyZones", body.enable_redundancy_zones),
        ("EnableCustomUpgrades", body.enable_custom_upgrades),
        ("DisableUpgradeMigration", body.disable_upgrade_migration),
    ];
    if let Some((name, _)) = unbuilt.iter().find(|(_, value)| *value == Some(true)) {
        return Err(HttpError::not_implemented(format!("{name} is not built yet; leave it out")));
    }
    let millis = |name: &str, text: &Option<String>, known: u64| match text {
        None => Ok(known),
        Some(text) => parse_duration(text)
            .and_then(|duration| u64::try_from(duration.as_millis()).ok())
            .filter(|millis| *millis > 0)
            .ok_or_else(|| HttpError::bad_request(format!("{name}: `{text}` is no duration; write for example 10s"))),
    };
    let last_contact = millis("LastContactThreshold", &body.last_contact_threshold, known.last_contact_ms_max)?;
    Ok(Autopilot {
        cleanup_dead_servers: body.cleanup_dead_servers.unwrap_or(known.cleanup_dead_servers),
        last_contact_ms_max: last_contact,
        trailing_logs_max: body.max_trailing_logs.unwrap_or(known.trailing_logs_max),
        quorum_min: body.min_quorum.unwrap_or(known.quorum_min),
        stabilization_ms: millis("ServerStabilizationTime", &body.server_stabilization_time, known.stabilization_ms)?,
        dead_server_after_ms: millis("DeadServerThreshold", &body.dead_server_threshold, known.dead_server_after_ms)?,
        modified_at_index: known.modified_at_index,
    })
}

fn shown(settings: &Autopilot) -> Value {
    json_value!({
        "CleanupDeadServers": settings.cleanup_dead_servers,
        "LastContactThreshold": format!("{}ms", settings.last_contact_ms_max),
        "MaxTrailingLogs": settings.trailing_logs_max,
        "MinQuorum": settings.quorum_min,
        "ServerStabilizationTime": format!("{}ms", settings.stabilization_ms),
        "DeadServerThreshold": format!("{}ms", settings.dead_server_after_ms),
        "CreateIndex": settings.modified_at_index.0,
        "ModifyIndex": settings.modified_at_index.0,
    })
}

/// The health of all servers, which only the leader knows. As in Nomad, the status is 429 if any
/// server is unhealthy.
pub(super) async fn health(State(member): Shared, options: Options) -> Answer {
    let health = member.health_of_servers().await;
    if health.is_empty() {
        return Err(HttpError::internal("no server leads the cluster, or it has only begun to; try again in a moment"));
    }
    let catalog = member.snapshot();
    let voters = health.iter().filter(|server| server.is_voter).count();
    let healthy = health.iter().filter(|server| server.is_voter && server.is_healthy).count();
    let hellos = join_all(health.iter().map(|server| member.hello_of_any(ServerId(server.id)))).await;
    let servers: Vec<Value> =
        health.iter().zip(hellos).map(|(server, hello)| server_shown(server, hello, &catalog)).collect();
    let is_healthy = health.iter().all(|server| server.is_healthy);
    let answer = json_value!({
        "Healthy": is_healthy,
        "FailureTolerance": healthy.saturating_sub(voters / 2 + 1),
        "Leader": health.iter().find(|server| server.is_leader).map(|server| server.id.to_string()),
        "Voters": health.iter().filter(|server| server.is_voter).map(|server| server.id.to_string()).collect::<Vec<_>>(),
        "Servers": servers,
    });
    let mut response = json(&member, &options, catalog.index(), &answer);
    if !is_healthy {
        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    }
    Ok(response)
}

fn server_shown(server: &ServerHealth, hello: Option<ServerHello>, catalog: &Catalog) -> Value {
    let known = catalog.server(ServerId(server.id));
    // Nomad learns this by gossip.
    let serf_status = if hello.is_some() { "alive" } else { "failed" };
    json_value!({
        "ID": server.id.to_string(),
        "Name": known.map_or("", |known| known.name.as_str()),
        "Address": known.map(|known| known.rpc_address.to_string()).unwrap_or_default(),
        "SerfStatus": serf_status,
        "Version": hello.unwrap_or_default().version,
        "Leader": server.is_leader,
        "Voter": server.is_voter,
        "Healthy": server.is_healthy,
        "LastContact": format!("{}ms", server.last_contact_ms),
        "LastTerm": server.last_term,
        "LastIndex": server.last_index,
        "Behind": server.behind,
        "StableFor": format!("{}s", server.stable_ms / 1000),
        "StableSince": nomad_api::rfc3339(Timestamp(clock::now().0.saturating_sub(server.stable_ms * 1_000_000))),
    })
}
