//! What entries and services' meta say about other regions: exports, failover and weights.

use crate::chain::{Chain, ChainOptions, Target};
use crate::kind::Kind;
use crate::set::{CHAIN_KINDS, ConfigEntries};
use model::RoutingSnapshot;
use model::federation::{Destination, RegionPlan, RemoteTarget, RoutedFederation, Share};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};

impl ConfigEntries {
    /// Whether the region may see and reach the service.
    pub fn is_exported(&self, service: &str, region: &str) -> bool {
        let exports = Kind::ExportedServices.only_name().and_then(|name| self.exports(name));
        exports.is_some_and(|exports| exports.has(service, region))
    }

    /// The plans of all services that may lead to another region. `datacenter` is the caller's.
    pub fn region_plans(&self, routing: &RoutingSnapshot, datacenter: &str) -> BTreeMap<String, RegionPlan> {
        if routing.federation.regions.is_empty() {
            return BTreeMap::new();
        }
        let of_entries = CHAIN_KINDS.into_iter().flat_map(|kind| self.keys(kind));
        let services: BTreeSet<&str> =
            of_entries.chain(routing.federation.policies.keys().map(String::as_str)).collect();
        let plan = |service: &str| Some((service.to_owned(), self.region_plan(service, routing, datacenter)?));
        services.into_iter().filter_map(plan).collect_map()
    }

    /// `None` if the service leads to no linked region. Entries that do count for more than its meta. Of a router,
    /// only the route for all remaining requests counts.
    pub fn region_plan(&self, service: &str, routing: &RoutingSnapshot, datacenter: &str) -> Option<RegionPlan> {
        let federation = &routing.federation;
        let options = ChainOptions { datacenter: datacenter.to_owned(), ..ChainOptions::default() };
        if let Ok(chain) = self.chain(service, &options)
            && let Some(of_entries) = chain.region_plan(federation)
            && leaves_region(&of_entries)
        {
            return Some(of_entries);
        }
        let of_meta = federation.policies.get(service)?.policy.plan(service, federation);
        leaves_region(&of_meta).then_some(of_meta)
    }
}

fn leaves_region(plan: &RegionPlan) -> bool {
    plan.targets().next().is_some()
}

impl Chain {
    fn region_plan(&self, federation: &RoutedFederation) -> Option<RegionPlan> {
        let destination = |index: &usize| {
            let target = &self.targets[*index];
            target.remote(federation).map(Destination::Remote).or(target.region.is_none().then_some(Destination::Local))
        };
        let shares = self.routes.last()?.splits.iter().map(|split| {
            let indexes = [&split.target].into_iter().chain(&self.targets[split.target].failover);
            let mut order: Vec<Destination> = indexes.filter_map(destination).collect();
            order.dedup();
            Share { weight: split.weight, order }
        });
        Some(RegionPlan { shares: shares.collect() })
    }
}

impl Target {
    /// `None` unless the target is in a linked region, by `Peer` or by its datacenter. Subsets do not apply there.
    pub fn remote(&self, federation: &RoutedFederation) -> Option<RemoteTarget> {
        match (&self.region, &self.datacenter) {
            (Some(region), _) => federation.target_in_region(&self.service, region),
            (None, Some(datacenter)) => federation.target_in_datacenter(&self.service, datacenter),
            (None, None) => None,
        }
    }
}
