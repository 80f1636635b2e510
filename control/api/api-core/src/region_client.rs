//! Requests to other regions on behalf of a caller, for the routes that concern all regions of a job. Each region
//! authorizes them itself, with the caller's token, as if the caller had sent them with `?region`.

use crate::federation::forward;
use crate::request::body;
use crate::request::origin::FromRegion;
use crate::response::HttpError;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{FromRequestParts, MatchedPath, Query, Request};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use server::ServerState;
use std::convert::Infallible;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Longest text of another region that is shown.
const TEXT_CHARS_MAX: usize = 2000;

/// The caller's token, which authorization removes from the request.
#[derive(Clone, Default)]
pub struct RegionClient {
    token: Option<String>,
    is_from_region: bool,
}

/// Finds out whether a request concerns all regions of a job. The first server that gets such a request handles it,
/// whichever region it names, because a region never forwards a request that it got from another.
pub async fn prepare(state: &ServerState, request: Request) -> Result<(bool, Request), HttpError> {
    // For a stop or a status request, the route and the query decide.
    let route = request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str);
    let is_write = [Method::PUT, Method::POST].contains(request.method());
    let registers = is_write && matches!(route, "/v1/jobs" | "/v1/job/{id}");
    let mut spans_regions = match route {
        "/v1/job/{id}" => request.method() == Method::DELETE && is_true(&request, "global"),
        "/v1/mesh/job/{id}/regions" => !is_true(&request, "local"),
        _ => false,
    };

    // Without links there is no other region to address, so the body need not be read.
    let is_from_region = request.extensions().get::<FromRegion>().is_some();
    if !(registers || spans_regions) || is_from_region || state.snapshot().regions().links().next().is_none() {
        return Ok((false, request));
    }

    // For a registration, the job decides. The body is put back for the handler.
    let (mut parts, mut content) = request.into_parts();
    if registers {
        let bytes = body::read(content, state.request_bytes_max()).await?;
        spans_regions = is_multiregion_submission(&bytes);
        content = Body::from(bytes);
    }

    // Keep a copy of the token for the other regions, and leave it in the request for this region's authorization.
    if spans_regions {
        let token = http_util::take_token(&mut parts);
        if let Some(token) = &token {
            http_util::set_token(&mut parts, token);
        }
        parts.extensions.insert(RegionClient { token, is_from_region });
    }
    Ok((spans_regions, Request::from_parts(parts, content)))
}

impl<S: Sync> FromRequestParts<S> for RegionClient {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let is_from_region = parts.extensions.get::<FromRegion>().is_some();
        Ok(parts.extensions.remove().unwrap_or(Self { token: None, is_from_region }))
    }
}

impl RegionClient {
    /// `target` is a path with a query. See [`is_unavailable`] for the errors of a region that is down.
    pub async fn send<T: DeserializeOwned>(
        &self,
        state: &ServerState,
        region: &str,
        (method, target): (Method, &str),
        content: Bytes,
    ) -> Result<T, HttpError> {
        if state.snapshot().regions().link_to(region).is_none() {
            let own = state.region();
            return Err(HttpError::bad_request(format!("not linked to `{own}`; see `meshctl region list`")));
        }

        // Build the request as if the caller had sent it, so that `forward` applies the same rules to its token and
        // origin.
        let request = axum::http::Request::builder().method(method).uri(target).body(Body::from(content));
        let (mut parts, content) = request.map_err(|error| HttpError::bad_request(error.to_string()))?.into_parts();
        if let Some(token) = &self.token {
            http_util::set_token(&mut parts, token);
        }
        if self.is_from_region {
            parts.extensions.insert(FromRegion);
        }

        let exchange = tokio::time::timeout(TIMEOUT, exchange(state, region, Request::from_parts(parts, content)));
        let bytes = exchange.await.map_err(|_| HttpError::new(StatusCode::GATEWAY_TIMEOUT, "timed out"))??;
        serde_json::from_slice(&bytes).map_err(|_| HttpError::internal("invalid response: expected JSON"))
    }
}

/// Whether the region cannot be reached, or has no leader. A write may still have taken effect.
pub fn is_unavailable(error: &HttpError) -> bool {
    [StatusCode::BAD_GATEWAY, StatusCode::SERVICE_UNAVAILABLE, StatusCode::GATEWAY_TIMEOUT].contains(&error.status())
        || error.text().starts_with("No cluster leader")
}

/// A path segment or the value of a parameter.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

async fn exchange(state: &ServerState, region: &str, request: Request) -> Result<Bytes, HttpError> {
    // Give failures of the link the status 502, so that `is_unavailable` tells them from the region's own errors.
    let broken = |text: &str| HttpError::new(StatusCode::BAD_GATEWAY, text);
    let response = forward(state, region, "", request).await;
    let response =
        response.map_err(|error| if error.status().is_server_error() { broken(error.text()) } else { error })?;
    let status = response.status();
    let bytes = to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await;
    let bytes = bytes.map_err(|error| broken(&format!("failed to read the response: {error}")))?;
    if status.is_success() {
        return Ok(bytes);
    }

    // The error's text comes from another region and is shown to the user, so limit it and remove control characters.
    let text = String::from_utf8_lossy(&bytes);
    let printable = text.trim().chars().filter(|letter| *letter == '\n' || !letter.is_control());
    let status = if status.is_client_error() || status.is_server_error() { status } else { StatusCode::BAD_GATEWAY };
    Err(HttpError::new(status, printable.take(TEXT_CHARS_MAX).collect::<String>()))
}

fn is_true(request: &Request, key: &str) -> bool {
    let pairs = Query::<Vec<(String, String)>>::try_from_uri(request.uri()).map(|Query(pairs)| pairs);
    let value = pairs.unwrap_or_default().into_iter().rfind(|(name, _)| name == key);
    value.is_some_and(|(_, value)| http_util::parse_bool(&value) == Some(true))
}

/// The handler reports a malformed body.
fn is_multiregion_submission(content: &[u8]) -> bool {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Registration {
        job: Option<Job>,
        rollout: Option<IgnoredAny>,
    }
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Job {
        multiregion: Option<nomad_api::Multiregion>,
    }

    // A request with `Rollout` is one region's step of a submission that another server coordinates.
    let registration = http_util::read_body::<Registration>(content).ok().filter(|request| request.rollout.is_none());
    registration.and_then(|request| request.job?.multiregion).is_some_and(|block| !block.is_empty())
}
