//! `/v1/internal/ui`: summaries that user interfaces made for Consul read.

use super::{Listing, respond_with_checks, wait_for_checks};
use crate::params::ConsulParams;
use api_core::request::AppState;
use api_core::response::{ApiResult, HttpError, json_response, write_json};
use api_core::views::instances::{Host, Registration};
use axum::extract::{Path, State};
use consul_api::{NodeSummary, ServiceSummary};
use model::Health;
use std::collections::BTreeMap;

/// `?filter` selects instances, as in Consul, unless it names a field that only the summaries have.
pub(crate) async fn services(State(state): AppState, params: ConsulParams) -> ApiResult {
    let (catalog, index) = wait_for_checks(&state, &params).await?;
    let listing = Listing::new(&state, &catalog, &params);
    let datacenter = super::datacenters::consul_name(&catalog, state.datacenter());

    // The filter fails on an instance if it names a field that instances lack. `json_response` then applies it to the
    // summaries, whereas `write_json` does not filter again.
    let is_kept = |one: Registration<'_>| params.matches_filter(|| one.to_service_entry(params.style));
    match listing.registrations().map(is_kept).collect::<Result<Vec<bool>, _>>() {
        Ok(kept) if params.options.filter.is_some() => {
            let registrations = listing.registrations().zip(kept).filter_map(|(one, is_kept)| is_kept.then_some(one));
            write_json(&state, &params.options, index, &summaries(registrations, datacenter))
        }
        _ => Ok(json_response(&state, &params.options, index, &summaries(listing.registrations(), datacenter))),
    }
}

pub(crate) async fn nodes(State(state): AppState, params: ConsulParams) -> ApiResult {
    respond_with_checks(&state, &params, |listing| {
        listing.hosts().into_iter().map(|host| node_summary(listing, host)).collect()
    })
    .await
}

pub(crate) async fn node(State(state): AppState, Path(name): Path<String>, params: ConsulParams) -> ApiResult {
    let (catalog, index) = wait_for_checks(&state, &params).await?;
    let listing = Listing::new(&state, &catalog, &params);
    let host = listing.find_host(&name).ok_or_else(|| HttpError::not_found(format!("node `{name}` not found")))?;
    Ok(json_response(&state, &params.options, index, &node_summary(&listing, host)))
}

fn summaries<'a>(registrations: impl Iterator<Item = Registration<'a>>, datacenter: &str) -> Vec<ServiceSummary> {
    let mut services: BTreeMap<String, ServiceSummary> = BTreeMap::new();
    for registration in registrations {
        add_instance(services.entry(registration.instance.service.clone()).or_default(), &registration);
    }
    let named = |(name, summary)| ServiceSummary { name, datacenter: datacenter.to_owned(), ..summary };
    services.into_iter().map(named).collect()
}

fn add_instance(summary: &mut ServiceSummary, registration: &Registration<'_>) {
    summary.tags.extend(registration.instance.tags.iter().cloned());
    summary.nodes.insert(registration.host.name().into_owned());
    summary.instance_count += 1;
    let checks = registration.effective_checks();
    let count = |health| checks.iter().filter(|check| check.has_status(health)).count();
    summary.checks_passing += count(Health::Passing);
    summary.checks_warning += count(Health::Warning);
    summary.checks_critical += count(Health::Critical);
}

fn node_summary<'a>(listing: &Listing<'a>, host: Host<'a>) -> NodeSummary {
    let style = listing.params.style;
    let services = listing.registrations_of(host).iter().map(|registration| registration.to_service(style)).collect();
    NodeSummary { node: host.to_node(style), services, checks: listing.checks_of(host) }
}
