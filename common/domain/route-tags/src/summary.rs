//! Routes as people see them: with the shares that result from weights and overrides.

use crate::table::{RouteNode, Table};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteSummary {
    /// The name under which its requests are counted.
    pub route: String,
    pub host: String,
    pub path: String,
    /// Also those without a healthy instance.
    pub services: Vec<String>,
    pub targets: Vec<TargetSummary>,
    pub redirects: Vec<RedirectSummary>,
    /// The override commands that have changed the routes of its services for this host and path.
    pub overrides: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TargetSummary {
    pub service: String,
    pub address: SocketAddr,
    /// As in `proto=`.
    pub protocol: String,
    /// Its share of the route's requests, 0 to 1.
    pub share: f64,
    /// The options of its tag, after overrides.
    pub options: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedirectSummary {
    pub service: String,
    pub status: u16,
    pub url: String,
    pub options: String,
}

impl Table {
    /// All routes that are served, sorted by host and path.
    pub fn summaries(&self) -> Vec<RouteSummary> {
        self.routes().map(|route| RouteSummary::of(route)).collect()
    }
}

impl RouteSummary {
    pub(crate) fn of(route: &RouteNode) -> Self {
        let targets = route.targets.iter().map(|target| TargetSummary {
            service: target.service.to_string(),
            address: target.address,
            protocol: target.rules.upstream.as_str().to_owned(),
            share: target.local_share,
            options: target.rules.options.clone(),
        });
        let redirects = route.redirects().map(|(service, to, rules)| RedirectSummary {
            service: service.to_owned(),
            status: to.status,
            url: to.url.clone(),
            options: rules.options.clone(),
        });
        Self {
            route: route.name.to_string(),
            host: route.host.clone(),
            path: route.path.clone(),
            services: route.services().map(str::to_owned).collect(),
            targets: targets.collect(),
            redirects: redirects.collect(),
            overrides: route.overrides().to_vec(),
        }
    }
}
