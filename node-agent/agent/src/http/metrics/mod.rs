//! This node's metrics, for Prometheus and in Nomad's JSON format.

mod datapath;
mod telemetry;
#[cfg(test)]
mod tests;

use super::ApiState;
use super::params::{HttpResult, json};
use crate::daemons::resolver;
use crate::util::clock::now;
use axum::Router;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use bpf_loader::one_line;
use http_util::HttpError;
use metrics::{Family, Sample};
use serde_json::Value;
use std::collections::BTreeMap;

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(serde::Deserialize)]
pub(super) struct MetricsQuery {
    #[serde(default)]
    format: String,
}

pub(super) async fn read(State(agent): State<ApiState>, Query(query): Query<MetricsQuery>) -> HttpResult {
    let families = collect(&agent).await?;
    match query.format.as_str() {
        "prometheus" => Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], metrics::encode(families)).into_response()),
        "" => json(&nomad_api::metrics(now(), families.into_iter().flat_map(Family::samples).map(gauge).collect())),
        other => {
            Err(HttpError::bad_request(format!("invalid format `{other}`: expected prometheus, or none for JSON")))
        }
    }
}

fn gauge(Sample { name, labels, value }: Sample) -> Value {
    serde_json::json!({ "Name": name, "Value": value, "Labels": BTreeMap::from_iter(labels) })
}

async fn collect(agent: &ApiState) -> Result<Vec<Family>, HttpError> {
    let report = agent.data_path.report().await.map_err(|error| HttpError::internal(one_line(&error)))?;
    let mut families = datapath::families(&report);
    families.extend(agent.ingress.metric_families().await);
    families.extend(connect::metric_families(&agent.service_mesh.counts()));
    families.extend(resolver::stats(agent.data_dir.root()).await.iter().flat_map(|stats| stats.metric_families()));
    families.extend(telemetry::collect(agent).await);
    Ok(families)
}

/// For `meshctl dev`: appends this node's metrics to its server's in the Prometheus format.
pub fn with_metrics(server: Router, agent: ApiState) -> Router {
    server.layer(from_fn_with_state(agent, append_metrics))
}

async fn append_metrics(State(agent): State<ApiState>, mut request: Request, next: Next) -> HttpResult {
    let is_scrape = request.uri().path() == "/v1/metrics"
        && Query::<MetricsQuery>::try_from_uri(request.uri()).is_ok_and(|query| query.format == "prometheus");
    if !is_scrape {
        return Ok(next.run(request).await);
    }
    // Nothing can be appended to a compressed response.
    request.headers_mut().remove(header::ACCEPT_ENCODING);
    let (mut parts, body) = next.run(request).await.into_parts();
    if parts.status != StatusCode::OK {
        return Ok(Response::from_parts(parts, body));
    }
    let of_server = axum::body::to_bytes(body, usize::MAX).await;
    let of_server = of_server.map_err(|error| HttpError::internal(error.to_string()))?;
    let of_node = metrics::encode(collect(&agent).await?);
    parts.headers.remove(header::CONTENT_LENGTH);
    Ok(Response::from_parts(parts, Body::from([&of_server[..], of_node.as_bytes()].concat())))
}
