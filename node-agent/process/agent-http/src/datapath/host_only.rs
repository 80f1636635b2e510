//! The route report of a node that has an ingress but no data path. The instances come from the routing, as there are no
//! maps to read.

use model::{Health, Instance, RoutedService, RoutingSnapshot};
use nomad_api::routes::{RouteBackend, RouteReport, RouteService};

const NOTICE: &str = "this node has no data path, so virtual addresses and kernel ports do not answer; HTTP routes do";

pub(super) fn report(node: &str, routing: &RoutingSnapshot) -> RouteReport {
    RouteReport {
        node: node.to_owned(),
        generation: routing.generation.0,
        services: routing.services.values().map(|service| report_service(service)).collect(),
        notices: vec![NOTICE.to_owned()],
        ..RouteReport::default()
    }
}

fn report_service(service: &RoutedService) -> RouteService {
    let active = service.instances.iter().filter(|instance| instance.is_active());
    let total_weight: f64 = active.map(|instance| f64::from(instance.weight)).sum();
    RouteService {
        name: service.name.clone(),
        backends: service.instances.iter().map(|instance| report_backend(instance, total_weight)).collect(),
        ..RouteService::default()
    }
}

fn report_backend(instance: &Instance, total_weight: f64) -> RouteBackend {
    let state = match instance.health {
        _ if instance.draining => "draining",
        Health::Critical => "critical",
        _ => "active",
    };
    let has_share = instance.is_active() && total_weight > 0.0;
    RouteBackend {
        alloc_id: instance.alloc_id.to_string(),
        node: instance.node_name.clone(),
        address: instance.address,
        port: instance.port,
        proto: "tcp".to_owned(),
        weight: instance.weight,
        state: state.to_owned(),
        reason: String::new(),
        ring_share: if has_share { f64::from(instance.weight) / total_weight } else { 0.0 },
        packets: 0,
        bytes: 0,
        flows: 0,
        resets: 0,
        connections: None,
        moved: None,
    }
}
