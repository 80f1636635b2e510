//! Which services are failed over to other regions, or split between them.

use mesh_config::ConfigEntries;
use model::RoutingSnapshot;
use model::federation::{Destination, RegionPlan};
use nomad_api::routes::cluster::RemoteShares;
use ordered::CollectMap;
use std::collections::BTreeMap;

/// By service. Those whose connections all stay in this region are left out.
pub(super) fn shares(routing: &RoutingSnapshot) -> BTreeMap<String, RemoteShares> {
    if routing.federation.regions.is_empty() {
        return BTreeMap::new();
    }
    let datacenter = routing.nodes.first().map_or("", |node| node.datacenter.as_str());
    let plans = ConfigEntries::from_mesh(&routing.mesh).0.region_plans(routing, datacenter);
    plans
        .into_iter()
        .filter_map(|(name, plan)| of_service(routing, &name, &plan).map(|found| (name, found)))
        .collect_map()
}

fn of_service(routing: &RoutingSnapshot, name: &str, plan: &RegionPlan) -> Option<RemoteShares> {
    let mut instances = routing.services.get(name).into_iter().flat_map(|service| &service.instances);
    let has_healthy = instances.any(|instance| instance.is_active() && instance.weight > 0);
    let chosen = plan.resolve(has_healthy, &routing.federation);
    let total: f64 = chosen.iter().map(|(_, weight)| f64::from(*weight)).sum();
    let mut shares = RemoteShares { failed_over: !has_healthy, ..RemoteShares::default() };
    for (destination, weight) in chosen {
        if let Destination::Remote(target) = destination {
            *shares.regions.entry(target.region).or_default() += f64::from(weight) / total;
        }
    }
    (!shares.regions.is_empty()).then_some(shares)
}
