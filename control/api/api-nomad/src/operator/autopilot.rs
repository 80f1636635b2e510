//! Autopilot under Nomad's routes: its settings, and the health of the servers.

use api_core::operator::autopilot;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, blocking_query};
use axum::extract::State;
use cluster_state::Table;
use serde_json::json;
use server::cluster::members::{nomad_name, nomad_version};

pub(crate) async fn settings(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let mut settings =
            json!(autopilot::to_configuration(catalog.cluster().autopilot(), state.compatibility_mode()));
        for enterprise_only in ["EnableRedundancyZones", "DisableUpgradeMigration", "EnableCustomUpgrades"] {
            settings[enterprise_only] = false.into();
        }
        Ok(settings)
    })
    .await
}

pub(crate) async fn set(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    autopilot::set(&state, &options, &body).await
}

pub(crate) async fn health(State(state): AppState, options: QueryOptions) -> ApiResult {
    let mut health = autopilot::health(&state).await?;
    for server in &mut health.servers {
        server.name = nomad_name(state.config(), &server.name);
        server.version = nomad_version(state.config(), &server.version).to_owned();
    }
    Ok(autopilot::health_response(&state, &options, &health))
}
