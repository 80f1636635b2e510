//! `/v1/internal/ui`: summaries that user interfaces made for Consul read.

use super::discovery::{checks_of, find_host, hosts, registrations_of, respond_with_checks, wait_for_checks};
use super::params::ConsulParams;
use super::view::{Host, Registration};
use crate::request::AppState;
use crate::response::{ApiResult, HttpError, json_response};
use crate::views::is_registered;
use axum::extract::{Path, State};
use catalog::Catalog;
use consul_api::{NodeSummary, ServiceSummary};
use model::Health;
use std::collections::BTreeMap;

pub(crate) async fn services(State(state): AppState, params: ConsulParams) -> ApiResult {
    respond_with_checks(&state, &params, |catalog| {
        let mut services: BTreeMap<&str, ServiceSummary> = BTreeMap::new();
        for instance in
            catalog.instances().filter(|instance| is_registered(instance) && params.can_read_service(instance))
        {
            let registration = Registration::of(catalog, instance);
            if params.matches_host(&registration.host) {
                add_instance(services.entry(&instance.service).or_default(), &registration);
            }
        }
        let named = |(name, summary): (&str, ServiceSummary)| ServiceSummary {
            name: name.to_owned(),
            datacenter: state.datacenter().to_owned(),
            ..summary
        };
        services.into_iter().map(named).collect()
    })
    .await
}

pub(crate) async fn nodes(State(state): AppState, params: ConsulParams) -> ApiResult {
    respond_with_checks(&state, &params, |catalog| {
        hosts(catalog, &params).map(|host| node_summary(catalog, &params, host)).collect()
    })
    .await
}

pub(crate) async fn node(State(state): AppState, Path(name): Path<String>, params: ConsulParams) -> ApiResult {
    let (catalog, index) = wait_for_checks(&state, &params).await?;
    let host = find_host(&catalog, &params, &name);
    let host = host.ok_or_else(|| HttpError::not_found(format!("node `{name}` not found")))?;
    Ok(json_response(&state, &params.options, index, &node_summary(&catalog, &params, host)))
}

fn add_instance(summary: &mut ServiceSummary, registration: &Registration<'_>) {
    summary.tags.extend(registration.instance.tags.iter().cloned());
    summary.nodes.insert(registration.host.name());
    summary.instance_count += 1;
    let checks = registration.effective_checks();
    let count = |health| checks.iter().filter(|check| check.has_status(health)).count();
    summary.checks_passing += count(Health::Passing);
    summary.checks_warning += count(Health::Warning);
    summary.checks_critical += count(Health::Critical);
}

fn node_summary(catalog: &Catalog, params: &ConsulParams, host: Host<'_>) -> NodeSummary {
    let services = registrations_of(catalog, params, &host).iter().map(Registration::to_service).collect();
    NodeSummary { node: host.to_node(), services, checks: checks_of(catalog, params, host) }
}
