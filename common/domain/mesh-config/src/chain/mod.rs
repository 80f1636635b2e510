//! Discovery chains: where the requests for a service go, once its router, splitters and resolvers are applied.
//!
//! `compile` follows the entries. This module turns its result into what proxies execute, and `reply` into Consul's JSON.

mod compile;
mod reply;

use crate::error::ChainError;
use crate::protocol::{self, Protocol};
use crate::request::{HttpMatch, Request, normalize, replace_prefix};
use crate::set::ConfigEntries;
use crate::spec::headers::HeaderModifiers;
use crate::spec::resolver::LoadBalancer;
use crate::spec::router::{Retry, RouteSpec};
use crate::subset::{self, Subset};
use compile::{Compiled, Next};
use model::{Health, Instance, NodeId};
pub use reply::{ChainIds, ChainReply, ChainRequest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChainOptions {
    /// The caller's.
    pub datacenter: String,
    /// Replaces that of the entries. With TCP, routers and splitters are skipped.
    pub protocol: Option<Protocol>,
    /// Replaces that of the resolvers.
    pub connect_timeout: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    pub service: String,
    #[serde(with = "protocol")]
    pub protocol: Protocol,
    /// No router, splitter or resolver applies.
    pub is_default: bool,
    /// The first match decides, and the last route matches every request.
    pub routes: Vec<Route>,
    pub targets: Vec<Target>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    pub matcher: HttpMatch,
    /// Never empty. Nested splitters are flattened.
    pub splits: Vec<Split>,
    pub prefix_rewrite: Option<String>,
    /// The route's, or else that of the first of its resolvers that has one.
    pub request_timeout: Option<Duration>,
    pub idle_timeout: Option<Duration>,
    pub retry: Retry,
    pub request_headers: HeaderModifiers,
    pub response_headers: HeaderModifiers,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// Of [`crate::WEIGHT_TOTAL`]. Nested splits are rounded, so the sum may differ slightly.
    pub weight: u32,
    /// An index into [`Chain::targets`].
    pub target: usize,
    pub request_headers: HeaderModifiers,
    pub response_headers: HeaderModifiers,
}

/// Some instances of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// As in Consul: `v1.web.default.dc1`.
    pub id: String,
    pub service: String,
    pub subset: Option<Subset>,
    /// `None`: all datacenters.
    pub datacenter: Option<String>,
    /// `None`: the own region, unless the datacenter is another's; see [`Target::remote`].
    #[serde(default)]
    pub region: Option<String>,
    pub connect_timeout: Option<Duration>,
    pub load_balancer: LoadBalancer,
    /// The targets to try, in order, while this one has no healthy instance. Their own failover does not apply.
    pub failover: Vec<usize>,
}

impl ConfigEntries {
    pub fn chain(&self, service: &str, options: &ChainOptions) -> Result<Chain, ChainError> {
        let compiled = self.compile(service, options)?;
        let catch_all = RouteSpec::default();
        let routes = compiled.routes.iter().map(|(spec, next)| compiled.route(spec.unwrap_or(&catch_all), next));
        Ok(Chain {
            service: service.to_owned(),
            protocol: compiled.protocol,
            is_default: compiled.is_default(),
            routes: routes.collect(),
            targets: compiled.targets.into_iter().map(|resolved| resolved.target).collect(),
        })
    }
}

impl Compiled<'_> {
    fn route(&self, spec: &RouteSpec, next: &Next) -> Route {
        let splits = self.splits(next);
        let to = &spec.destination;
        let of_resolver = splits.iter().find_map(|split| self.targets[split.target].resolver?.request_timeout);
        Route {
            matcher: spec.matcher.http.clone(),
            splits,
            prefix_rewrite: to.prefix_rewrite.clone(),
            request_timeout: to.request_timeout.or(of_resolver),
            idle_timeout: to.idle_timeout,
            retry: to.retry(),
            request_headers: to.request_headers.clone(),
            response_headers: to.response_headers.clone(),
        }
    }
}

impl Chain {
    /// The request's route, with its index.
    pub fn route(&self, request: &impl Request) -> Option<(usize, &Route)> {
        if let [only] = self.routes.as_slice() {
            return Some((0, only));
        }
        let path = normalize(request.path());
        self.routes.iter().enumerate().find(|(_, route)| route.matcher.matches_normalized(request, &path))
    }
}

impl Route {
    /// Chooses a split by weight, given a uniformly distributed number.
    pub fn pick(&self, random: u32) -> &Split {
        let total: u32 = self.splits.iter().map(|split| split.weight).sum();
        let mut rest = random % total.max(1);
        let chosen = self.splits.iter().find(|split| rest.checked_sub(split.weight).map(|less| rest = less).is_none());
        chosen.unwrap_or(&self.splits[0])
    }

    /// The path, without its query, after `PrefixRewrite`. `None` if the route leaves it as it is.
    pub fn rewrite(&self, path: &str) -> Option<String> {
        Some(replace_prefix(path, self.matcher.literal_path()?, self.prefix_rewrite.as_deref()?))
    }
}

impl Target {
    /// Those of the service's instances that are in the target's subset and datacenter.
    pub fn select<'a>(
        &self,
        instances: impl IntoIterator<Item = &'a Instance>,
        node_meta: impl Fn(NodeId) -> Option<&'a BTreeMap<String, String>>,
    ) -> Vec<&'a Instance> {
        let mut filter = None;
        if let Some(subset) = &self.subset
            && !subset.filter.trim().is_empty()
        {
            let Ok(parsed) = bexpr::Filter::parse(subset.filter.trim()) else { return Vec::new() };
            filter = Some(parsed);
        }
        let only_passing = self.subset.as_ref().is_some_and(|subset| subset.only_passing);
        let mut selected = Vec::new();
        for instance in instances {
            let is_selected = self.region.is_none()
                && self.datacenter.as_ref().is_none_or(|datacenter| *datacenter == instance.datacenter)
                && (!only_passing || instance.health == Health::Passing)
                && filter.as_ref().is_none_or(|filter| subset::selects(filter, instance, node_meta(instance.node_id)));
            if is_selected {
                selected.push(instance);
            }
        }
        selected
    }
}
