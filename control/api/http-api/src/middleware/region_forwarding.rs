//! Forwards requests to other regions.
//!
//! A request for another region is forwarded before any local check, and without this region's tokens: the target
//! region authorizes it, and local permissions do not apply. A request is forwarded at most once.

use super::audit_trail::{self, Via};
use super::is_abortable;
use api_core::federation::{forward, is_local_region, region_of_datacenter};
use api_core::request::origin::{CONSUL_PREFIX, FromRegion};
use api_core::request::{AppState, body};
use api_core::response::HttpError;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::{Method, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http_util::{Revocation, Source, read_body};
use model::LinkId;
use serde::Deserialize;
use server::ServerState;
use server::cluster::regions::{self, ENDED};
use std::sync::Arc;

/// Returns a request for the local region. One for another region is forwarded, and `Err` is its response.
pub(super) async fn forward_if_remote(state: &ServerState, request: Request) -> Result<Request, Response> {
    let result = match target_region(state, request).await {
        Ok((None, request)) => return Ok(request),
        Ok((Some(region), request)) => forward(state, &region, "", request).await,
        Err(error) => Err(error),
    };
    Err(result.unwrap_or_else(IntoResponse::into_response))
}

/// The remote region that the request is for, if any. A job's own region applies if the query names none.
async fn target_region(state: &ServerState, request: Request) -> Result<(Option<String>, Request), HttpError> {
    let (spans_regions, request) = api_core::region_client::prepare(state, request).await?;
    if spans_regions {
        return Ok((None, request));
    }
    let is_remote = |region: &String| !is_local_region(state.region(), region);
    if let Some(region) = query_param(request.uri(), "region") {
        return Ok((Some(region).filter(is_remote), request));
    }
    // A request from another region is not forwarded again, and its body is read only after authorization.
    let may_forward =
        request.extensions().get::<FromRegion>().is_none() && state.snapshot().regions().links().next().is_some();
    if !may_forward || !carries_job(request.method(), request.uri().path()) {
        return Ok((None, request));
    }
    let (parts, body) = request.into_parts();
    let body = body::read(body, state.request_bytes_max()).await?;
    let region =
        job_region(&body).filter(is_remote).filter(|region| state.snapshot().regions().link_to(region).is_some());
    Ok((region, Request::from_parts(parts, Body::from(body))))
}

fn query_param(uri: &Uri, key: &str) -> Option<String> {
    let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri).ok()?;
    pairs.into_iter().rfind(|(name, _)| name == key).map(|(_, value)| value).filter(|value| !value.is_empty())
}

fn carries_job(method: &Method, path: &str) -> bool {
    let is_write = [Method::PUT, Method::POST].contains(method);
    is_write && (matches!(path, "/v1/jobs" | "/v1/validate/job") || path.starts_with("/v1/job/"))
}

/// The region of the job in a body. The handler reports a malformed body.
fn job_region(body: &[u8]) -> Option<String> {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct JobRequest {
        job: Option<JobRegion>,
    }
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct JobRegion {
        region: Option<String>,
    }
    read_body::<JobRequest>(body).ok()?.job?.region
}

/// Middleware for Consul's `?dc=`: forwards a request for a datacenter that only another region has.
pub(crate) async fn forward_by_datacenter(State(state): AppState, request: Request, next: Next) -> Response {
    let requested = query_param(request.uri(), "dc").filter(|_| is_discovery(request.uri().path()));
    match requested.and_then(|datacenter| region_of_datacenter(&state, &datacenter)) {
        Some(region) => {
            let result = Box::pin(forward(&state, &region, CONSUL_PREFIX, request)).await;
            result.unwrap_or_else(IntoResponse::into_response)
        }
        None => next.run(request).await,
    }
}

fn is_discovery(path: &str) -> bool {
    path.starts_with("/v1/catalog/") || path.starts_with("/v1/health/")
}

/// Middleware for requests from another region. Its connections may outlive the link, so each request is checked. Reads
/// in progress end with the link. Writes do not, because a write may be the one that removes it.
pub(crate) async fn require_link(
    State((state, link)): State<(Arc<ServerState>, LinkId)>,
    mut request: Request,
    next: Next,
) -> Response {
    let rejection = || HttpError::forbidden(ENDED).into_response();
    Source::adopt_forwarded(&mut request);
    request.extensions_mut().insert(Via::Region(link));
    if state.snapshot().regions().link(link).is_none() {
        return audit_trail::refuse(&state, request, HttpError::forbidden(ENDED));
    }
    request.extensions_mut().insert(FromRegion);
    if !is_abortable(request.method(), request.uri().path()) {
        return next.run(request).await;
    }
    Revocation::new(regions::when_removed(Arc::clone(state.replica()), link))
        .run(request, next)
        .await
        .unwrap_or_else(rejection)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn region_comes_from_the_query_or_the_job() {
        let query = |text: &str| query_param(&text.parse().expect("a URI"), "region");
        assert_eq!(query("/v1/jobs?prefix=a&region=us").as_deref(), Some("us"));
        assert_eq!(query("/v1/jobs?regio%6E=us%2Deast").as_deref(), Some("us-east"));
        assert_eq!((query("/v1/jobs"), query("/v1/jobs?region=")), (None, None));
        assert_eq!(job_region(br#"{"Job": {"ID": "web", "region": "us"}}"#).as_deref(), Some("us"));
        assert_eq!(
            (job_region(br#"{"Job": {"Region": null}}"#), job_region(b"{"), job_region(b"[]")),
            (None, None, None)
        );
        for (method, path, carries) in [
            (Method::PUT, "/v1/jobs", true),
            (Method::POST, "/v1/job/web/plan", true),
            (Method::GET, "/v1/jobs", false),
            (Method::PUT, "/v1/jobs/parse", false),
        ] {
            assert_eq!(carries_job(&method, path), carries, "{method} {path}");
        }
    }
}
