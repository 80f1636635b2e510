//! Stops a job in all of its regions. A region that fails does not keep the others from stopping it.

use super::{addressed_region, describe_failures, regions_of_job};
use crate::errors::or_none;
use crate::jobs::deregister_here;
use api_core::region_client::{RegionClient, encode};
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use axum::body::Bytes;
use axum::http::{Method, StatusCode};
use nomad_api::JobDeregisterResponse;
use server::ServerState;

/// Limits a stop to a job that names this region, and so spares an unrelated job with the same id.
pub(in crate::jobs) const PEER_PARAMETER: &str = "peer_region";
const FORWARDED_PARAMETERS: [&str; 4] = ["namespace", "purge", "no_shutdown_delay", "eval_priority"];

/// Responds as the addressed region does.
pub(in crate::jobs) async fn stop_everywhere(
    state: &ServerState,
    options: &QueryOptions,
    client: &RegionClient,
    id: &Name,
) -> Result<JobDeregisterResponse, HttpError> {
    // Stop the job in the other regions first, all at once. One that does not have the job counts as stopped.
    let addressed = addressed_region(state, options);
    let regions = or_none(options, regions_of_job(state, options, client, id).await)?.unwrap_or_default();
    let others: Vec<&str> = regions.iter().map(String::as_str).filter(|name| *name != addressed).collect();
    let stops: Vec<_> = others.iter().map(|name| stop(state, options, client, (name, id), Some(addressed))).collect();
    let outcomes = futures::future::join_all(stops).await;
    let mut stopped = Vec::new();
    let mut failures = Vec::new();
    for (region, outcome) in others.into_iter().zip(outcomes) {
        match outcome {
            Err(error) if error.status() != StatusCode::NOT_FOUND => failures.push((region, error)),
            _ => stopped.push(region),
        }
    }

    // Then stop it in the addressed region. That result is the response, unless another region has failed, or the
    // addressed one has failed after others have stopped the job.
    let own = stop(state, options, client, (addressed, id), None).await;
    let Some(status) = failures
        .first()
        .map(|(_, error)| error.status())
        .or_else(|| own.as_ref().err().filter(|_| !stopped.is_empty()).map(HttpError::status))
    else {
        return own;
    };

    // Tell the user where the job may still run.
    match own {
        Ok(_) => stopped.push(addressed),
        Err(error) => failures.push((addressed, error)),
    }
    let stopped = if stopped.is_empty() { "no region".to_owned() } else { stopped.join(", ") };
    let text = format!(
        "the job is stopped in {stopped}, but may still run in:\n{}\nStop it there with `meshctl job stop -region NAME`.",
        describe_failures(&failures)
    );
    Err(HttpError::new(status, text))
}

async fn stop(
    state: &ServerState,
    options: &QueryOptions,
    client: &RegionClient,
    (region, id): (&str, &Name),
    peer: Option<&str>,
) -> Result<JobDeregisterResponse, HttpError> {
    if region == state.region() {
        return deregister_here(state, options, id, peer).await;
    }

    // `global` is not forwarded, so the other region stops only its own copy.
    let mut target = format!("/v1/job/{}?region={}", encode(id), encode(region));
    for (name, value) in
        FORWARDED_PARAMETERS.map(|name| (name, options.get(name))).into_iter().chain([(PEER_PARAMETER, peer)])
    {
        target.extend(value.map(|value| format!("&{name}={}", encode(value))));
    }
    client.send(state, region, (Method::DELETE, &target), Bytes::new()).await
}
