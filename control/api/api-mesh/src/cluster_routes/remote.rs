//! Which services are failed over to other regions, or split between them.

use mesh_config::ConfigEntries;
use model::RoutingSnapshot;
use model::federation::{Destination, RegionPlan};
use nomad_api::routes::cluster::RemoteShares;
use ordered::CollectMap;
use std::collections::BTreeMap;

/// What other regions do for a service.
#[derive(Default)]
pub(super) struct Remote {
    /// `None` if all connections stay in this region.
    pub shares: Option<RemoteShares>,
    /// Why a region with healthy instances cannot be used.
    pub problem: Option<String>,
}

/// By service.
pub(super) fn shares(routing: &RoutingSnapshot) -> BTreeMap<String, Remote> {
    if routing.federation.regions.is_empty() {
        return BTreeMap::new();
    }
    let datacenter = routing.nodes.first().map_or("", |node| node.datacenter.as_str());
    let plans = ConfigEntries::from_mesh(&routing.mesh).0.region_plans(routing, datacenter);
    let remote = |(name, plan): (String, RegionPlan)| {
        let remote = Remote { shares: of_service(routing, &name, &plan), problem: without_port(routing, &plan) };
        (name, remote)
    };
    plans.into_iter().map(remote).collect_map()
}

fn without_port(routing: &RoutingSnapshot, plan: &RegionPlan) -> Option<String> {
    let federation = &routing.federation;
    let target = plan.targets().find(|target| federation.has_healthy(target) && !federation.can_serve(target))?;
    Some(format!("region `{}` cannot take over, because its instances have no port; set `port` there", target.region))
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
