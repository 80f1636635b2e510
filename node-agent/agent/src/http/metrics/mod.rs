//! This node's metrics, for Prometheus and in Nomad's JSON format.

pub(crate) mod datapath;
pub(crate) mod telemetry;

use super::json_body;
use crate::AgentHandle;
use crate::util::clock::now;
use axum::Router;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use http_util::Sample;
use serde_json::{Value, json};

/// The words that Nomad separates by dots in the names of its metrics.
const DOTTED_SEGMENTS: [&str; 10] =
    ["nomad", "client", "allocs", "host", "cpu", "memory", "disk", "allocated", "unallocated", "allocations"];

#[derive(serde::Deserialize)]
pub(super) struct MetricsQuery {
    #[serde(default)]
    format: String,
}

pub(super) async fn read(State(agent): State<AgentHandle>, Query(query): Query<MetricsQuery>) -> Response {
    let page = match page(&agent).await {
        Ok(page) => page,
        Err(reason) => return (StatusCode::INTERNAL_SERVER_ERROR, reason).into_response(),
    };
    match query.format.as_str() {
        "prometheus" => {
            let kind = "text/plain; version=0.0.4; charset=utf-8";
            (StatusCode::OK, [(header::CONTENT_TYPE, kind)], page).into_response()
        }
        "" => json_body(StatusCode::OK, &nomad_api::metrics(now(), http_util::samples(&page).map(gauge).collect())),
        other => {
            let said = format!("format: `{other}` is not known; leave it out or say prometheus");
            (StatusCode::BAD_REQUEST, said).into_response()
        }
    }
}

fn gauge(sample: Sample) -> Value {
    json!({ "Name": dotted(&sample.name), "Value": sample.value, "Labels": sample.labels })
}

/// The name that a metric has in Nomad's JSON. Prometheus allows no dots.
fn dotted(name: &str) -> String {
    match name.split_once('_') {
        Some((word, rest)) if DOTTED_SEGMENTS.contains(&word) => format!("{word}.{}", dotted(rest)),
        _ => name.to_owned(),
    }
}

async fn page(agent: &AgentHandle) -> Result<String, String> {
    let report = agent.data_path.report().await?;
    let ingress = ingress::prometheus(&agent.ingress.counts().await);
    let mesh = connect::prometheus(&agent.service_mesh.counts());
    Ok(crate::net::prometheus(&report) + &ingress + &mesh + &telemetry::prometheus(agent).await)
}

/// For `dev`: adds this node's metrics to those that its server tells Prometheus.
pub fn with_metrics(server: Router, agent: AgentHandle) -> Router {
    server.layer(from_fn_with_state(agent, add_metrics))
}

async fn add_metrics(State(agent): State<AgentHandle>, mut request: Request, next: Next) -> Response {
    let is_asked = request.uri().path() == "/v1/metrics"
        && Query::<MetricsQuery>::try_from_uri(request.uri()).is_ok_and(|query| query.format == "prometheus");
    if !is_asked {
        return next.run(request).await;
    }
    // Text can be added to text only.
    request.headers_mut().remove(header::ACCEPT_ENCODING);
    let (mut parts, body) = next.run(request).await.into_parts();
    if parts.status != StatusCode::OK {
        return Response::from_parts(parts, body);
    }
    match (axum::body::to_bytes(body, usize::MAX).await, page(&agent).await) {
        (Ok(servers), Ok(own)) => {
            parts.headers.remove(header::CONTENT_LENGTH);
            Response::from_parts(parts, Body::from([&servers[..], own.as_bytes()].concat()))
        }
        (Err(error), _) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        (_, Err(reason)) => (StatusCode::INTERNAL_SERVER_ERROR, reason).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_dots_where_nomads_have() {
        for (name, expect) in [
            ("nomad_client_allocs_memory_max_usage", "nomad.client.allocs.memory.max_usage"),
            ("nomad_client_allocs_oom_killed", "nomad.client.allocs.oom_killed"),
            ("nomad_client_host_disk_used_percent", "nomad.client.host.disk.used_percent"),
            ("nomad_client_unallocated_cpu", "nomad.client.unallocated.cpu"),
            ("meshctl_route_packets_total", "meshctl_route_packets_total"),
        ] {
            assert_eq!(dotted(name), expect);
        }
    }
}
