//! The certificate authority: status, rotation, and retiring the old one.

use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use cluster_state::{RotationStage, Table};
use nomad_api::replies;
use std::time::UNIX_EPOCH;

pub(crate) async fn status(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[Table::Cluster]).await?;
    let authorities = catalog.cluster().service_authorities().map(|authority| replies::CaCertificate {
        pem: pki::certificate_pem(&authority.certificate_der),
        digest: hex::encode(server::auth::ca::digest(authority)),
        valid_until: valid_until(&authority.certificate_der),
    });
    let rotation = catalog.cluster().ca_state().rotation.as_ref();
    // Only the leader knows the progress of servers and nodes.
    let pending = match rotation {
        Some(rotation) if state.is_leader() => Some(state.ca_rotation().progress(rotation).await.pending),
        _ => None,
    };
    let stage = rotation.map(|rotation| rotation.stage);
    let predecessor = catalog.cluster().ca_state().predecessor.as_ref().filter(|lost| !lost.authorities.is_empty());
    let response = replies::CaStatus {
        authorities: authorities.collect(),
        rotation: stage.map(|stage| stage_name(stage).to_owned()),
        old_until: stage.and_then(|stage| match stage {
            RotationStage::Settled { old_until } => nomad_api::rfc3339(old_until),
            _ => None,
        }),
        waiting_for: pending,
        api_address: state.config().auto_tls_url(),
        inherited_until: predecessor.and_then(|lost| nomad_api::rfc3339(lost.trusted_until)),
    };
    Ok(json_response(&state, &options, catalog.table_index(Table::Cluster), &response))
}

pub(crate) async fn rotate(State(state): AppState, options: QueryOptions) -> ApiResult {
    state.ca_rotation().start().await?;
    status(State(state), options).await
}

pub(crate) async fn retire(State(state): AppState, options: QueryOptions) -> ApiResult {
    if !state.is_leader() {
        let leader = state.leader_address().map_or("there is no leader".to_owned(), |at| format!("the leader is {at}"));
        return Err(HttpError::internal(format!(
            "only the leader can retire the old CA, and {leader}; send the request there"
        )));
    }
    state.ca_rotation().retire().await?;
    status(State(state), options).await
}

fn stage_name(stage: RotationStage) -> &'static str {
    match stage {
        RotationStage::Announced => "announced",
        RotationStage::Issuing => "issuing",
        RotationStage::Settled { .. } => "settled",
    }
}

fn valid_until(certificate_der: &[u8]) -> Option<String> {
    let end = pki::valid_until(certificate_der).ok()?.duration_since(UNIX_EPOCH).ok()?;
    nomad_api::rfc3339(model::Timestamp::from_secs(end.as_secs()))
}
