//! Multiregion jobs. The server that gets the request addresses all regions of the job, with the caller's token.
//!
//! - [`submit`] has every region check the job, and then registers it in one after the other.
//! - [`step`] is what a region does for each of these two requests.
//! - [`status`] and [`stop`] read and stop the job everywhere.

pub(crate) mod status;
pub(super) mod step;
pub(super) mod stop;
pub(super) mod submit;

use api_core::federation::is_local_region;
use api_core::lookup::find_job;
use api_core::region_client::{RegionClient, encode};
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use axum::body::Bytes;
use axum::http::Method;
use server::ServerState;

/// The region that the request names; by default the server's own.
fn addressed_region<'a>(state: &'a ServerState, options: &'a QueryOptions) -> &'a str {
    options.get("region").filter(|name| !is_local_region(state.region(), name)).unwrap_or(state.region())
}

/// The regions of a registered job, as the addressed region knows them. Empty if it is no multiregion job.
async fn regions_of_job(
    state: &ServerState,
    options: &QueryOptions,
    client: &RegionClient,
    id: &Name,
) -> Result<Vec<String>, HttpError> {
    let region = addressed_region(state, options);
    if region == state.region() {
        let catalog = options.wait_for_tables(state, &[]).await?;
        let regions = find_job(&catalog, options, id)?.multiregion.iter().flat_map(|block| &block.regions);
        return Ok(regions.map(|region| region.name.clone()).collect());
    }

    let target = format!("/v1/job/{}?namespace={}", encode(id), encode(options.namespace()));
    let job = client.send::<nomad_api::Job>(state, region, (Method::GET, &target), Bytes::new()).await;
    let job = job.map_err(|error| in_region(region, &error))?;
    job.multiregion.as_ref().map_or(Ok(Vec::new()), region_names)
}

fn region_names(block: &nomad_api::Multiregion) -> Result<Vec<String>, HttpError> {
    job_validation::region_names(block.region_names()).map_err(|error| HttpError::bad_request(error.as_str()))?;
    Ok(block.region_names().map(str::to_owned).collect())
}

fn in_region(region: &str, error: &HttpError) -> HttpError {
    HttpError::new(error.status(), format!("region `{region}`: {}", error.text()))
}

/// One line for each region; regions with the same error share one.
fn describe_failures(failures: &[(&str, HttpError)]) -> String {
    let mut by_text: Vec<(&str, Vec<&str>)> = Vec::new();
    for (region, error) in failures {
        match by_text.iter_mut().find(|(text, _)| *text == error.text()) {
            Some((_, regions)) => regions.push(region),
            None => by_text.push((error.text(), vec![region])),
        }
    }
    by_text.iter().map(|(text, regions)| format!("* {}: {text}", regions.join(", "))).collect::<Vec<_>>().join("\n")
}
