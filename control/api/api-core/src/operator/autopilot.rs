//! Autopilot's settings, and the health of the servers.

use super::update_settings;
use crate::request::params::{QueryOptions, cas};
use crate::response::{ApiResult, HttpError, json_response};
use axum::http::StatusCode;
use catalog::Catalog;
use cluster_state::{Autopilot, Command};
use futures::future::join_all;
use http_util::{parse_duration, read_body};
use model::{Index, ServerId, Timestamp};
use nomad_api::replies;
use serde::Deserialize;
use server::{ServerState, clock};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use wire::pb::{ServerHealth, ServerHello};

/// How long a request waits for a new leader's first assessment of the servers.
const ASSESSMENT_WAIT: Duration = Duration::from_secs(1);
const ASSESSMENT_POLL_INTERVAL: Duration = Duration::from_millis(50);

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
    /// The same of Consul Enterprise.
    redundancy_zone_tag: Option<String>,
    upgrade_version_tag: Option<String>,
}

/// Changes the settings. Omitted fields keep their values.
pub async fn set(state: &ServerState, options: &QueryOptions, body: &[u8]) -> ApiResult {
    let invalid =
        |error: HttpError| HttpError::bad_request(format!("Error parsing autopilot config: {}", error.text()));
    let body: ConfigurationRequest = read_body(body).map_err(invalid)?;
    let cas =
        cas(options).map_err(|error| HttpError::bad_request(format!("Error parsing cas value: {}", error.text())))?;

    // Reads report an index of at least 1, also for settings that were never written.
    let cas = cas.map(|index| match index {
        Index(1) => Index(0),
        // So 0 is outdated there, as is the index 1, at which the cluster was created.
        Index(0) if state.compatibility_mode() => Index(1),
        other => other,
    });

    // Even without `?cas` the write is conditional, so that the merge does not undo a concurrent change.
    let command = |catalog: &Catalog| {
        let current = catalog.cluster().autopilot();
        Ok(Command::SetAutopilot { autopilot: merge(current, &body)?, cas: cas.or(Some(current.modified_at_index)) })
    };
    let (updated, index) = update_settings(state, command, cas.is_none()).await?;
    Ok(json_response(state, options, index, &updated))
}

fn merge(current: &Autopilot, body: &ConfigurationRequest) -> Result<Autopilot, HttpError> {
    let unsupported = [
        ("EnableRedundancyZones", body.enable_redundancy_zones),
        ("EnableCustomUpgrades", body.enable_custom_upgrades),
        ("DisableUpgradeMigration", body.disable_upgrade_migration),
        ("RedundancyZoneTag", body.redundancy_zone_tag.as_ref().map(|tag| !tag.is_empty())),
        ("UpgradeVersionTag", body.upgrade_version_tag.as_ref().map(|tag| !tag.is_empty())),
    ];
    if let Some((name, _)) = unsupported.iter().find(|(_, value)| *value == Some(true)) {
        return Err(HttpError::not_implemented(format!("{name} is not supported yet; remove it")));
    }

    // Only the stabilization time may be zero.
    let millis = |name: &str, text: &Option<String>, current: u64| match text {
        None => Ok(current),
        Some(text) => parse_duration(text)
            .and_then(|duration| u64::try_from(duration.as_millis()).ok())
            .filter(|millis| *millis > 0 || name == "ServerStabilizationTime")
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

/// In compatibility mode durations read as Go prints them, and an index is never 0.
pub fn to_configuration(settings: &Autopilot, compatibility_mode: bool) -> replies::AutopilotConfiguration {
    let duration = |millis| if compatibility_mode { go_duration(millis) } else { format!("{millis}ms") };
    let index = settings.modified_at_index.0.max(compatibility_mode.into());
    replies::AutopilotConfiguration {
        cleanup_dead_servers: settings.cleanup_dead_servers,
        last_contact_threshold: duration(settings.last_contact_ms_max),
        max_trailing_logs: settings.trailing_logs_max,
        min_quorum: settings.quorum_min,
        server_stabilization_time: duration(settings.stabilization_ms),
        dead_server_threshold: duration(settings.dead_server_after_ms),
        create_index: index,
        modify_index: index,
    }
}

fn go_duration(millis: u64) -> String {
    nomad_api::go_duration(Duration::from_millis(millis))
}

/// The health of all servers, which only the leader knows.
pub async fn health(state: &ServerState) -> Result<replies::AutopilotHealth, HttpError> {
    let health = assessment(state).await?;
    let catalog = state.snapshot();
    let voters = health.iter().filter(|server| server.is_voter).count();
    let healthy = health.iter().filter(|server| server.is_voter && server.is_healthy).count();

    // A server's reply to a hello shows that it is alive, and tells its release.
    let hellos = join_all(health.iter().map(|server| state.membership().hello_of_any(ServerId(server.id)))).await;
    let describe = |(server, hello)| to_server_health(server, hello, &catalog, state.compatibility_mode());
    Ok(replies::AutopilotHealth {
        healthy: health.iter().all(|server| server.is_healthy),
        // This is the number of healthy voters beyond a majority.
        failure_tolerance: healthy.saturating_sub(voters / 2 + 1),
        leader: health.iter().find(|server| server.is_leader).map(|server| server.id.to_string()),
        voters: health.iter().filter(|server| server.is_voter).map(|server| server.id.to_string()).collect(),
        servers: health.iter().zip(hellos).map(describe).collect(),
    })
}

/// As in Nomad and Consul, the status is 429 if any server is unhealthy.
pub fn health_response(
    state: &ServerState,
    options: &QueryOptions,
    health: &replies::AutopilotHealth,
) -> axum::response::Response {
    let mut response = json_response(state, options, state.snapshot().index(), health);
    if !health.healthy {
        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    }
    response
}

async fn assessment(state: &ServerState) -> Result<Vec<ServerHealth>, HttpError> {
    let deadline = Instant::now() + ASSESSMENT_WAIT;
    loop {
        let health = state.membership().health_of_servers().await;
        if !health.is_empty() {
            return Ok(health);
        }
        if state.leader().is_none() || Instant::now() > deadline {
            return Err(HttpError::internal("No cluster leader, or it was only just elected; try again in a moment"));
        }
        sleep(ASSESSMENT_POLL_INTERVAL).await;
    }
}

fn to_server_health(
    server: &ServerHealth,
    hello: Option<ServerHello>,
    catalog: &Catalog,
    compatibility_mode: bool,
) -> replies::ServerHealth {
    let record = catalog.cluster().server(ServerId(server.id));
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
        last_contact: if compatibility_mode {
            go_duration(server.last_contact_ms)
        } else {
            format!("{}ms", server.last_contact_ms)
        },
        last_term: server.last_term,
        last_index: server.last_index,
        behind: server.behind,
        stable_for: format!("{}s", server.stable_ms / 1000),
        stable_since: nomad_api::rfc3339(Timestamp(clock::now().0.saturating_sub(server.stable_ms * 1_000_000))),
    }
}
