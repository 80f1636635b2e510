//! The state of a multiregion job in each of its regions.

use super::regions_of_job;
use crate::jobs;
use api_core::lookup::find_job;
use api_core::region_client::{RegionClient, encode, is_unavailable};
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::request::{AppState, offload};
use api_core::response::{ApiResult, HttpError, json_response};
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{Method, StatusCode};
use catalog::Catalog;
use cluster_state::JobRecord;
use nomad_api::JobRegionStatus;
use server::ServerState;
use server::clock;
use std::sync::Arc;

/// With `?local=true`, only the region that answers.
pub(crate) async fn list(
    State(state): AppState,
    Path(id): Path<Name>,
    options: QueryOptions,
    client: RegionClient,
) -> ApiResult {
    let rows = if options.is_true("local") {
        vec![read_local(&state, &options, &id).await?]
    } else {
        let regions = regions_of_job(&state, &options, &client, &id).await?;
        let reads: Vec<_> = regions.iter().map(|region| read(&state, &options, &client, region, &id)).collect();
        futures::future::join_all(reads).await
    };
    Ok(json_response(&state, &options, state.snapshot().index(), &rows))
}

async fn read(
    state: &ServerState,
    options: &QueryOptions,
    client: &RegionClient,
    region: &str,
    id: &Name,
) -> JobRegionStatus {
    let outcome = if region == state.region() {
        read_local(state, options, id).await
    } else {
        read_remote(state, options, client, region, id).await
    };

    // A region that fails gets a row with its error, and does not fail the whole list.
    let row = outcome.unwrap_or_else(|error| {
        let status = match error.status() {
            _ if is_unavailable(&error) => JobRegionStatus::UNREACHABLE,
            StatusCode::NOT_FOUND => JobRegionStatus::NOT_REGISTERED,
            _ => JobRegionStatus::UNKNOWN,
        };
        JobRegionStatus { status: status.to_owned(), error: error.text().to_owned(), ..JobRegionStatus::default() }
    });
    JobRegionStatus { region: region.to_owned(), ..row }
}

async fn read_remote(
    state: &ServerState,
    options: &QueryOptions,
    client: &RegionClient,
    region: &str,
    id: &Name,
) -> Result<JobRegionStatus, HttpError> {
    // A region that is known to be down would delay the others' rows until the call times out.
    if state.regions().find(region).is_ok_and(|link| !state.regions().health(link.id).is_reachable) {
        return Err(HttpError::new(StatusCode::BAD_GATEWAY, "no server answers; see `meshctl region list`"));
    }
    let target = format!("/v1/mesh/job/{}/regions?local=true&namespace={}", encode(id), encode(options.namespace()));
    let [row]: [JobRegionStatus; 1] = client.send(state, region, (Method::GET, &target), Bytes::new()).await?;
    Ok(row)
}

async fn read_local(state: &ServerState, options: &QueryOptions, id: &Name) -> Result<JobRegionStatus, HttpError> {
    let catalog = options.wait_for_tables(state, &[]).await?;
    let job = find_job(&catalog, options, id)?;
    let stored = catalog.jobs().record(&job.id).filter(|_| job.multiregion.is_some()).map(Arc::clone);
    let stored = stored.ok_or_else(|| HttpError::not_found("the job with this id is not a multiregion job"))?;
    offload::JOBS.run(move || describe(&catalog, &stored)).await
}

fn describe(catalog: &Catalog, stored: &JobRecord) -> JobRegionStatus {
    let job = stored.newest();
    let rollout = stored.regional.rollout.as_ref();
    let health = job_health::job_health(catalog, job, &job_health::RecentRequests::new(), clock::now());
    let deployment = catalog.deployments().latest(&job.id).map(|latest| nomad_api::Deployment::from(latest.as_ref()));
    let deployment = deployment.unwrap_or_default();
    JobRegionStatus {
        region: job.region.clone(),
        status: jobs::status(catalog, job).to_owned(),
        error: String::new(),
        stop: job.stopped,
        version: job.version,
        rollout_id: rollout.map(|rollout| rollout.id.to_string()).unwrap_or_default(),
        rollout: rollout.map_or("", |rollout| rollout.phase.status().as_str()).to_owned(),
        skipped: rollout.iter().flat_map(|rollout| rollout.skipped.iter().cloned()).collect(),
        deployment_id: deployment.id,
        description: deployment.status_description,
        desired: health.desired,
        healthy: health.healthy,
        taken_over: stored.regional.taken_over.clone(),
    }
}
