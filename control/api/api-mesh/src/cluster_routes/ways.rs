//! Which way a load balancer's requests take to each route's instances, and what the balancer has to be told.

use super::layout::RouteLayout;
use super::metrics::Measured;
use model::{HostPath, RoutingSnapshot};
use nomad_api::routes::cluster::{Balancer, BalancerNode, BalancerRule, BalancerSlot, RouteKind, Way};
use route_tags::Overrides;
use slots::{Match, RouteTable};
use traffic::api::TrafficMetrics;

pub(super) struct Ways(RouteTable);

impl Ways {
    /// `None` in a cluster without slots.
    pub fn of(routing: &RoutingSnapshot, overrides: &Overrides) -> Option<Self> {
        routing.nodes.iter().find(|node| has_slots(node))?;
        let mut table = RouteTable::default();
        table.update(routing, overrides);
        Some(Self(table))
    }

    pub fn of_route(&self, route: &RouteLayout<'_>, measured: &Measured) -> Option<Way> {
        let service = route.services.first().filter(|_| route.kind == RouteKind::Http)?;
        let slot = self.0.routing().slots.of_service(service);
        let slot = slot.filter(|slot| slot.assumed.routes.iter().any(|at| at.to_string() == route.name));
        let series = slot.map(|slot| format!("tcp://:{}", slot.port));
        let of_series = |series: Option<&str>| measured.of_route(std::slice::from_ref(service), Some(series?));
        let slot_traffic = of_series(series.as_deref());
        let has_requests = |traffic: Option<&TrafficMetrics>| traffic.is_some_and(|traffic| traffic.rate > 0.0);
        let reason = slots::explain(&self.0, service, &route.name).err();
        Some(Way {
            kernel: reason.is_none(),
            is_unused: has_requests(of_series(route.series.as_deref()).as_ref())
                && !has_requests(slot_traffic.as_ref()),
            reason: reason.map(|reason| reason.to_string()).unwrap_or_default(),
            slot: slot.map(|slot| slot.port),
            slot_traffic,
        })
    }

    pub fn balancer(&self) -> Balancer {
        let routing = self.0.routing();
        let nodes = routing.named_nodes().filter(|node| has_slots(node));
        let slots = slots::health_names(routing).into_iter().filter_map(|(port, name)| {
            let service = routing.slots.at(port)?.service.clone();
            Some(BalancerSlot { port, service, health_path: format!("/health/{name}") })
        });
        let rules = slots::rules(&routing.slots).into_iter().map(|rule| {
            let empty = BalancerRule { slot: rule.slot, ..BalancerRule::default() };
            match rule.matches {
                Match::Header(header) => BalancerRule { header, ..empty },
                Match::UnnormalizedPath => BalancerRule { unnormalized_path: true, ..empty },
                Match::Route(HostPath { host, path }) => BalancerRule { host, path, ..empty },
            }
        });
        let idle_timeouts = routing.nodes.iter().filter_map(|node| slots::announced_idle_timeout(&node.meta));
        Balancer {
            nodes: nodes.map(|node| BalancerNode { name: node.name.clone(), address: node.address }).collect(),
            slots: slots.collect(),
            rules: rules.collect(),
            idle_timeout_seconds: idle_timeouts.min().unwrap_or_default().as_secs(),
        }
    }
}

fn has_slots(node: &model::RoutedNode) -> bool {
    slots::announced_ports(&node.meta).next().is_some()
}
