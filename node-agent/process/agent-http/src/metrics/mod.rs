//! This node's metrics, for Prometheus and in Nomad's JSON format.

mod datapath;
mod telemetry;
#[cfg(test)]
mod tests;

use super::ApiState;
use super::authz::{Caller, Resource};
use super::params::{HttpResult, json};
use agent_core::datapath::NetError;
use agent_core::node::repairs::{DamageKind, Repairs};
use agent_core::util::clock::now;
use agent_daemons::resolver;
use axum::Router;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use futures::future::join_all;
use http_util::HttpError;
use metrics::{Family, Names, Sample};
use model::acl::Api;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use usertext::one_line;

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(serde::Deserialize)]
pub(super) struct MetricsQuery {
    #[serde(default)]
    format: String,
    names: Option<String>,
}

impl MetricsQuery {
    fn to_text(&self, agent: &ApiState, families: Vec<Family>) -> Result<String, HttpError> {
        let names = Names::from_query(self.names.as_deref(), agent.config().compatibility_mode);
        Ok(metrics::encode(names.map_err(|error| HttpError::bad_request(error.to_string()))?.apply(families)))
    }
}

pub(super) async fn read(
    State(agent): State<ApiState>,
    Query(query): Query<MetricsQuery>,
    request: Parts,
) -> HttpResult {
    check_token(&agent, &request).await?;
    let families = collect(&agent, &agent.authorizer.caller_of(&request)).await?;
    match query.format.as_str() {
        "prometheus" => Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], query.to_text(&agent, families)?).into_response()),
        "" => json(&nomad_api::metrics(now(), families.into_iter().flat_map(Family::samples).map(gauge).collect())),
        other => {
            Err(HttpError::bad_request(format!("invalid format `{other}`: expected prometheus, or none for JSON")))
        }
    }
}

/// Enforces `telemetry.require_token`.
async fn check_token(agent: &ApiState, request: &Parts) -> Result<(), HttpError> {
    if !agent.telemetry.requires_token {
        return Ok(());
    }
    let caller = agent.authorizer.caller_of(request);
    if agent.authorizer.can_read(Some(&caller), Resource::Node(agent.description.node().id)).await? {
        return Ok(());
    }
    Err(HttpError::forbidden("Permission denied: this node's metrics require a token with node:read"))
}

fn gauge(Sample { name, labels, value }: Sample) -> Value {
    serde_json::json!({ "Name": name, "Value": value, "Labels": BTreeMap::from_iter(labels) })
}

/// The namespaces whose metrics are private, unless the caller is known to be allowed to read their jobs.
async fn hidden_namespaces(agent: &ApiState, caller: &Caller) -> BTreeSet<String> {
    let restrictions = agent.routing.borrow().as_ref().map(|routing| Arc::clone(&routing.mesh.policy.restrictions));
    let Some(restrictions) = restrictions.filter(|_| agent.authorizer.is_acl_enabled(Api::Nomad)) else {
        return BTreeSet::new();
    };
    let decide = async |name: &String| (!agent.authorizer.can_read_jobs(caller, name).await).then(|| name.clone());
    join_all(restrictions.private_metrics.iter().map(decide)).await.into_iter().flatten().collect()
}

async fn collect(agent: &ApiState, caller: &Caller) -> Result<Vec<Family>, HttpError> {
    let hidden = hidden_namespaces(agent, caller).await;
    let mut families = match agent.data_path.report().await {
        Ok(mut report) => {
            report.notices.extend(agent.service_mesh.load_failures());
            datapath::families(&report)
        }
        Err(NetError::Unsupported) => Vec::new(),
        Err(error) => return Err(HttpError::internal(one_line(&error))),
    };
    families.extend(agent.ingress.metric_families(&hidden).await);
    families.extend(connect::metric_families(&agent.service_mesh.counts()));
    families.extend(agent.service_mesh.http_events().metric_family());
    families.extend(agent.traffic.metric_families());
    let dns = resolver::stats(agent.data_dir.root()).await.or_else(|| agent.data_path.dns_stats());
    families.extend(dns.iter().flat_map(|stats| stats.metric_families()));
    families.extend(log_shipper::metric_families(&agent.allocs.log_sink_stats()));
    families.extend(repair_families(&agent.repairs));
    families.push(avoidance_family(agent.avoidance.count()));
    families.extend(agent_volumes::metric_families(&agent.config().name, &agent.volume_data.conditions()));
    families.extend(telemetry::collect(agent).await);
    if !hidden.is_empty() {
        families.iter_mut().for_each(|family| family.hide_namespaces(|namespace| hidden.contains(namespace)));
    }
    Ok(families)
}

fn avoidance_family(count: usize) -> Family {
    Family::gauge(
        "meshctl_node_avoided_instances",
        "Instances that the servers list as healthy, and that this node avoids.",
    )
    .series([(Vec::new(), count as f64)])
}

fn repair_families(repairs: &Repairs) -> Vec<Family> {
    let counts = DamageKind::ALL.map(|kind| (vec![("kind", kind.as_str().to_owned())], repairs.count(kind) as f64));
    vec![
        Family::counter(
            "meshctl_node_repairs_total",
            "Objects that the agent has put back, and daemons that it has replaced.",
        )
        .series(counts),
        Family::gauge("meshctl_node_contested_repairs", "Repairs that another program keeps undoing.")
            .series([(Vec::new(), repairs.notices().len() as f64)]),
    ]
}

/// For a server in the same process: appends this node's metrics to its own, in compatibility mode also in JSON.
pub fn with_metrics(server: Router, agent: ApiState) -> Router {
    server.layer(from_fn_with_state(agent, append_metrics))
}

async fn append_metrics(State(agent): State<ApiState>, request: Request, next: Next) -> HttpResult {
    let query =
        (request.uri().path() == "/v1/metrics").then(|| Query::<MetricsQuery>::try_from_uri(request.uri()).ok());
    let Some(Query(query)) = query.flatten() else { return Ok(next.run(request).await) };
    let is_text = match query.format.as_str() {
        "prometheus" => true,
        "" if agent.config().compatibility_mode => false,
        _ => return Ok(next.run(request).await),
    };
    let (mut head, body) = request.into_parts();
    check_token(&agent, &head).await?;
    let caller = agent.authorizer.caller_of(&head);
    // Nothing can be appended to a compressed response.
    head.headers.remove(header::ACCEPT_ENCODING);
    let (mut parts, body) = next.run(Request::from_parts(head, body)).await.into_parts();
    if parts.status != StatusCode::OK {
        return Ok(Response::from_parts(parts, body));
    }
    let of_server = axum::body::to_bytes(body, usize::MAX).await;
    let of_server = of_server.map_err(|error| HttpError::internal(error.to_string()))?;
    let of_node = collect(&agent, &caller).await?;
    let both = if is_text {
        [&of_server[..], query.to_text(&agent, of_node)?.as_bytes()].concat()
    } else {
        append_gauges(&of_server, of_node).map_err(|error| HttpError::internal(error.to_string()))?
    };
    parts.headers.remove(header::CONTENT_LENGTH);
    Ok(Response::from_parts(parts, Body::from(both)))
}

fn append_gauges(of_server: &[u8], of_node: Vec<Family>) -> serde_json::Result<Vec<u8>> {
    let mut body: Value = serde_json::from_slice(of_server)?;
    if let Some(gauges) = body.get_mut("Gauges").and_then(Value::as_array_mut) {
        gauges.extend(of_node.into_iter().flat_map(Family::samples).map(gauge));
    }
    serde_json::to_vec(&body)
}
