//! `/v1/internal/ui`: summaries that user interfaces made for Consul read.

use super::discovery::{find_host, hosts, registrations_of, respond_with_checks, wait_for_checks};
use super::params::ConsulParams;
use super::view::{Check, Host, Registration};
use crate::http::answer::{Answer, HttpError, json};
use crate::http::services::is_registered;
use crate::raft::replica::ServerState;
use axum::extract::{Path, State};
use catalog::Catalog;
use model::Health;
use serde_json::{Value, json as json_value};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// A service with the checks of its instances and of their nodes.
#[derive(Default)]
struct Summary<'a> {
    tags: BTreeSet<&'a str>,
    nodes: BTreeSet<String>,
    instances: usize,
    passing: usize,
    warning: usize,
    critical: usize,
}

impl<'a> Summary<'a> {
    fn add(&mut self, catalog: &Catalog, registration: &Registration<'a>) {
        self.tags.extend(registration.instance.tags.iter().map(String::as_str));
        self.nodes.insert(registration.host.name());
        self.instances += 1;
        for check in Check::of_host(catalog, registration.host).into_iter().chain(registration.checks()) {
            match check.health {
                Health::Passing => self.passing += 1,
                Health::Warning => self.warning += 1,
                Health::Critical => self.critical += 1,
            }
        }
    }

    fn shown(&self, name: &str, datacenter: &str) -> Value {
        json_value!({
            "Kind": "",
            "Name": name,
            "Datacenter": datacenter,
            "Tags": self.tags,
            "Nodes": self.nodes,
            "InstanceCount": self.instances,
            "ChecksPassing": self.passing,
            "ChecksWarning": self.warning,
            "ChecksCritical": self.critical,
            "ExternalSources": null,
        })
    }
}

pub(super) async fn services(State(member): Shared, params: ConsulParams) -> Answer {
    respond_with_checks(&member, &params, |catalog| {
        let mut services: BTreeMap<&str, Summary<'_>> = BTreeMap::new();
        for instance in
            catalog.instances().filter(|instance| is_registered(instance) && params.can_read_service(instance))
        {
            let registration = Registration::of(catalog, instance);
            if params.matches_host(&registration.host) {
                services.entry(&instance.service).or_default().add(catalog, &registration);
            }
        }
        services.iter().map(|(name, summary)| summary.shown(name, &member.datacenter)).collect()
    })
    .await
}

pub(super) async fn nodes(State(member): Shared, params: ConsulParams) -> Answer {
    respond_with_checks(&member, &params, |catalog| {
        hosts(catalog, &params).map(|host| with_services(catalog, &params, host)).collect()
    })
    .await
}

pub(super) async fn node(State(member): Shared, Path(name): Path<String>, params: ConsulParams) -> Answer {
    let (catalog, index) = wait_for_checks(&member, &params).await?;
    let host = find_host(&catalog, &params, &name);
    let host = host.ok_or_else(|| HttpError::not_found(format!("no node is called `{name}`")))?;
    Ok(json(&member, &params.options, index, &with_services(&catalog, &params, host)))
}

fn with_services(catalog: &Catalog, params: &ConsulParams, host: Host<'_>) -> Value {
    let registrations = registrations_of(catalog, params, &host);
    let checks = Check::of_host(catalog, host).into_iter().chain(registrations.iter().flat_map(Registration::checks));
    let mut shown = host.to_node();
    shown["Checks"] = checks.map(|check| check.to_health_check()).collect();
    shown["Services"] = registrations.iter().map(Registration::to_service).collect();
    shown
}
