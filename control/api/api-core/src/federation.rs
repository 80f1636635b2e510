//! Sends requests to other regions, and tells local regions and datacenters from remote ones.

use crate::request::origin::{CONSUL_PREFIX, FromRegion};
use crate::response::{ApiResult, HttpError};
use axum::body::Body;
use axum::extract::Request;
use cluster_state::RegionLink;
use model::REGION_DEFAULT;
use serde_json::Value;
use server::ServerState;
use server::auth::task_identity::is_identity;
use std::sync::Arc;

/// Size limit for a response of another region that is parsed here.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Forwards the request to another region, with this prefix before its path.
pub async fn forward(state: &ServerState, region: &str, prefix: &str, request: Request) -> ApiResult {
    let local_region = state.region();
    // A region never forwards a request that it got from another.
    if request.extensions().get::<FromRegion>().is_some() {
        let text =
            format!("cannot forward to region `{region}`: the request was already forwarded to `{local_region}`");
        return Err(HttpError::bad_request(text));
    }

    // Take the token out of the request. It is put back below only if the other region may see it.
    let (mut parts, body) = request.into_parts();
    let token = http_util::take_token(&mut parts);
    // A region without ACLs would let the task do everything, and any region could replay the identity here.
    if token.as_deref().is_some_and(is_identity) {
        return Err(HttpError::forbidden(format!(
            "a workload identity is valid only in its own region, `{local_region}`"
        )));
    }

    let link = state.regions().find(region).map_err(|_| {
        // Nomad's text and status. With 404, clients would conclude that the job was deleted.
        HttpError::internal(format!(
            "No path to region `{region}`: this is `{local_region}`; `meshctl region list` shows the linked \
             regions"
        ))
    })?;

    // A local token is useless in the other region, which could replay it here.
    let is_replica = state.acl_replication().is_replica(region);
    if let Some(token) = token
        && !state.callers().is_local_secret(&state.snapshot(), &token, region, is_replica)
    {
        http_util::set_token(&mut parts, &token);
    }

    let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
    let target = format!("{prefix}{target}").parse();
    parts.uri = target.map_err(|_| HttpError::bad_request("failed to forward request: path too long"))?;
    http_util::forward(state.regions().open_stream(&link).await?, Request::from_parts(parts, body)).await
}

/// Sends an anonymous request for one of Consul's paths to the region that has this datacenter.
pub async fn query_datacenter(state: &ServerState, datacenter: &str, path: &str) -> Result<Value, HttpError> {
    let region = region_of_datacenter(state, datacenter).ok_or_else(|| HttpError::internal("No path to datacenter"))?;
    let request =
        axum::http::Request::get(path).body(Body::empty()).map_err(|error| HttpError::internal(error.to_string()))?;
    let response = forward(state, &region, CONSUL_PREFIX, request).await?;
    let body = axum::body::to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await;
    let body = body.map_err(|error| HttpError::internal(error.to_string()))?;
    serde_json::from_slice(&body).map_err(|_| HttpError::internal(String::from_utf8_lossy(&body)))
}

pub fn region_of_datacenter(state: &ServerState, datacenter: &str) -> Option<String> {
    let catalog = state.snapshot();
    if state.regions().own_datacenters(&catalog).contains(datacenter) {
        return None;
    }
    // A region that is linked later must not get the requests, with their tokens, that are for an earlier one.
    let has_datacenter = |link: &&Arc<RegionLink>| state.regions().has_datacenter(link.id, datacenter);
    let first = catalog.regions().links().filter(has_datacenter).min_by_key(|link| link.created_at_index);
    first.map(|link| link.region.clone())
}

/// Rejects a job for an unknown region. Jobs for linked regions have already been forwarded.
pub fn check_job_region(local_region: &str, region: &str) -> Result<(), HttpError> {
    if is_local_region(local_region, region) {
        Ok(())
    } else {
        Err(HttpError::bad_request(format!(
            "region `{region}` is neither the local region `{local_region}` nor linked to it; `meshctl region \
             list` shows the regions"
        )))
    }
}

/// Clients without a configured region send `global`.
pub fn is_local_region(local_region: &str, region: &str) -> bool {
    ["", REGION_DEFAULT, local_region].contains(&region)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_region_must_be_local_or_linked() {
        for region in ["", "global", "eu"] {
            assert_eq!(check_job_region("eu", region), Ok(()), "{region}");
        }
        assert!(check_job_region("eu", "us").unwrap_err().text().starts_with("region `us` is neither"));
    }
}
