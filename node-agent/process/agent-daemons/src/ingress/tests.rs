//! Tests what the ingress is sent, from the servers' state and from the saved one.

use super::assets::{self, Assets};
use super::inputs::ServerInputs;
use super::routing_cache;
use super::state::{IngressState, OwnNode, RouteOverrides};
use ingress::{ClusterCertificate, Pages, Update};
use model::{
    AllocId, AllocUpdate, ClientStatus, Generation, Health, Instance, InstanceNetwork, NodeId, NodeStatus, RoutedNode,
    RoutedService, RoutingSnapshot,
};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use tokio::sync::watch;

fn node(number: u8, status: NodeStatus) -> RoutedNode {
    RoutedNode {
        id: NodeId::from_random(number.into()),
        name: format!("n{number}"),
        address: IpAddr::from([10, 0, 0, number]),
        blocks: vec![format!("10.64.{number}.0/26").parse().unwrap()],
        status,
        ..fixtures::routed_node()
    }
}

fn instance(node: u8, host: u8) -> Instance {
    Instance {
        alloc_id: AllocId::from_random(host.into()),
        node_id: NodeId::from_random(node.into()),
        node_name: format!("n{node}"),
        address: IpAddr::from([10, 64, node, host]),
        port: 80,
        tags: vec!["urlprefix-/".to_owned()],
        ..fixtures::instance()
    }
}

/// What node 1 knows.
fn ingress_state(instances: impl IntoIterator<Item = Instance>) -> IngressState {
    let services = RoutedService::by_name([RoutedService::new("web", [10, 43, 0, 1], instances)]);
    IngressState {
        own: OwnNode { id: NodeId::from_random(1), is_loopback_only: false },
        routing: RoutingSnapshot { generation: Generation(7), services, ..RoutingSnapshot::default() },
        overrides: Arc::default(),
        is_drained: false,
        is_restored: false,
        has_saved_routing: false,
        is_disconnected: false,
        lacks_kernel_routes: false,
        open_ports: None,
        tcp_ports: Arc::default(),
        has_tls: false,
    }
}

fn targets(state: &IngressState) -> Vec<String> {
    state.service_routes()[0].tags["urlprefix-/"].iter().map(|target| target.address.ip().to_string()).collect()
}

#[test]
fn services_without_http_routes_have_a_health_too() {
    let by_port = |node, host| Instance { tags: vec!["urlprefix-:80 proto=tcp".to_owned()], ..instance(node, host) };
    let healthy = ingress_state([by_port(2, 2), by_port(3, 3), by_port(4, 4), by_port(1, 5)]);
    let full = healthy.full_update();
    let health = full.health["web"].clone().unwrap();
    assert!(full.services.is_empty() && health.has_healthy_instance);
    assert_eq!((health.probes.len(), health.probes[0].ip()), (3, IpAddr::from([10, 64, 1, 5])));
    assert!(healthy.update_from(&healthy).is_none());

    let sick = ingress_state([
        Instance { health: Health::Critical, ..by_port(2, 2) },
        Instance { draining: true, ..by_port(3, 3) },
    ]);
    let down = ingress::ServiceHealth { is_failing: true, is_published: true, ..Default::default() };
    assert_eq!(sick.update_from(&healthy).unwrap().health["web"], Some(down));
    let removed = IngressState { routing: RoutingSnapshot::default(), ..sick.clone() };
    assert_eq!(removed.update_from(&sick).unwrap().health["web"], None);
}

#[test]
fn a_service_is_unhealthy_where_the_way_to_it_is_closed() {
    for (tags, is_open) in [
        (&["urlprefix-/"][..], true),
        (&["canary"], true),
        (&["urlprefix-:80 proto=tcp"], false),
        (&["urlprefix-:80 proto=tcp", "urlprefix-/"], false),
        (&["urlprefix-:80 proto=tcp app_protocol=htp"], false),
        (&["urlprefix-:5432 proto=tcp pxyproto=true"], false),
        (&["urlprefix-shop.test/ proto=tcp"], false),
        (&["urlprefix-/cart stirp=/cart"], false),
        (&["urlprefix-/cart stirp=/cart", "urlprefix-/"], true),
    ] {
        let instance = Instance { tags: tags.iter().map(|tag| (*tag).to_owned()).collect(), ..instance(1, 2) };
        let state = IngressState { open_ports: Some(Arc::default()), ..ingress_state([instance]) };
        let health = state.health("web").unwrap();
        assert_eq!(health.closed_port.is_none() && !health.is_closed, is_open, "{tags:?}");
    }
}

#[test]
fn a_kernel_port_is_probed_through_the_tunnel_to_a_node_that_is_cut_off() {
    let tags = vec!["urlprefix-:80 proto=tcp".to_owned()];
    let mut in_host = Instance { tags, network: model::InstanceNetwork::Host, ..instance(2, 2) };
    dataplane::Failing::CutOff.mark(&mut in_host);
    let blocks = vec!["10.64.9.0/26".parse().unwrap()];
    let node = model::RoutedNode { id: in_host.node_id, blocks, ..fixtures::routed_node() };
    let mut state = ingress_state([in_host]);
    state.routing.nodes = [Arc::new(node)].into();
    let health = state.health("web").unwrap();
    assert_eq!((health.probes, health.ports), (vec!["10.64.9.1:6081".parse().unwrap()], Vec::new()));
}

#[test]
fn an_instance_behind_a_gateway_makes_an_http_route_healthy_but_no_kernel_port() {
    for (tag, is_healthy) in [("urlprefix-/", true), ("urlprefix-:80 proto=tcp", false)] {
        let mut far = Instance { tags: vec![tag.to_owned()], ..instance(2, 2) };
        far.meta.insert(model::node::topology::SITE_KEY.to_owned(), "far".to_owned());
        assert_eq!(ingress_state([far]).health("web").unwrap().has_healthy_instance, is_healthy, "{tag}");
    }
}

#[test]
fn unreachable_nodes_are_reported_unless_their_address_is_taken_over() {
    let before = ingress_state([]);
    let mut after = before.clone();
    let successor = RoutedNode { address: IpAddr::from([10, 0, 0, 3]), ..node(4, NodeStatus::Suspect) };
    let nodes =
        [node(1, NodeStatus::Disconnected), node(2, NodeStatus::Disconnected), node(3, NodeStatus::Down), successor];
    after.routing.nodes = nodes.map(Arc::new).into();
    let lost: Vec<String> = after.update_from(&before).unwrap().node.lost.iter().map(ToString::to_string).collect();
    assert_eq!(lost, ["10.0.0.2/32", "10.64.2.0/26", "10.64.3.0/26"]);
}

#[test]
fn the_ranges_of_allocations_are_sent_when_they_change() {
    let with_nodes = |numbers: &[u8]| {
        let mut state = ingress_state([]);
        state.routing.nodes = numbers.iter().map(|number| Arc::new(node(*number, NodeStatus::Ready))).collect();
        state
    };
    let ranges = with_nodes(&[2, 1]).update_from(&with_nodes(&[1])).unwrap().allocation_ranges.unwrap();
    assert_eq!(ranges.as_slice(), ["10.64.1.0/26", "10.64.2.0/26"].map(|range| range.parse().unwrap()));
    assert_eq!(with_nodes(&[1, 2]).full_update().allocation_ranges, Some(ranges));
    assert!(with_nodes(&[1]).update_from(&with_nodes(&[1])).is_none());
}

#[test]
fn the_cache_is_loaded_unless_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let path = routing_cache::path(dir.path());
    let overrides = RouteOverrides::parse([("fabio/config".to_owned(), b"route del web".to_vec())].into());
    let written = IngressState { overrides: Arc::new(overrides), is_drained: true, ..ingress_state([instance(1, 2)]) };
    routing_cache::save(&path, &written).unwrap();
    let read = routing_cache::load(&path, written.own).unwrap();
    assert!(read.is_restored && read.is_drained);
    assert_eq!((&read.routing, &read.overrides), (&written.routing, &written.overrides));

    let bytes = std::fs::read(&path).unwrap();
    for length in [0, 4, bytes.len() - 2] {
        std::fs::write(&path, &bytes[..length]).unwrap();
        assert!(routing_cache::load(&path, written.own).is_err(), "{length} bytes");
    }
    std::fs::create_dir(path.with_added_extension("new")).unwrap();
    assert!(routing_cache::save(&path, &written).is_err() && !path.exists(), "a failed write leaves no old state");
}

#[test]
fn cached_instances_are_drained_if_their_address_may_be_reused() {
    let on_host = Instance { address: IpAddr::from([10, 0, 0, 2]), network: InstanceNetwork::Host, ..instance(2, 7) };
    let restored =
        ingress_state([instance(1, 2), instance(1, 3), instance(1, 4), instance(1, 5), instance(2, 6), on_host]);
    let alloc = |id: u8, client, host| {
        let alloc_id = AllocId::from_random(id.into());
        let address = Some(IpAddr::from([10, 64, 1, host]));
        let (client_description, task_states, checks) = Default::default();
        (alloc_id, Arc::new(AllocUpdate { alloc_id, client, client_description, task_states, address, checks }))
    };
    // 2 is unchanged, 3 has moved to the address of 4, which has ended, and 5 is forgotten.
    let allocs =
        [alloc(2, ClientStatus::Running, 2), alloc(3, ClientStatus::Running, 4), alloc(4, ClientStatus::Failed, 4)];
    let allocs = Arc::new(allocs.into());
    assert_eq!(
        targets(&routing_cache::drain_stale_instances(&restored, &allocs)),
        ["10.64.1.2", "10.64.2.6", "10.0.0.2"]
    );
    let rebooted = IngressState { lacks_kernel_routes: true, ..restored };
    assert_eq!(targets(&routing_cache::drain_stale_instances(&rebooted, &allocs)), ["10.0.0.2"]);
    assert!(
        targets(&routing_cache::drain_stale_instances(&ingress_state([instance(1, 5)]), &allocs)).is_empty(),
        "the route stays, without targets"
    );
}

#[test]
fn servers_override_a_cache_with_a_higher_generation() {
    let restored = IngressState { is_drained: true, lacks_kernel_routes: true, ..ingress_state([instance(2, 2)]) };
    let older = RoutingSnapshot { generation: Generation(3), ..ingress_state([instance(3, 3)]).routing };
    let routing = watch::channel(Some(older)).1;
    let overrides = watch::channel(None).1;
    let is_drained = watch::channel(None).1;
    let link = watch::channel(Default::default()).1;
    let merged = ServerInputs {
        open_ports: watch::channel(Some(Arc::default())).1,
        tcp_ports: Arc::default(),
        has_tls: false,
        routing,
        overrides,
        is_drained,
        link,
    }
    .apply_to(restored);
    assert_eq!(targets(&merged), ["10.64.3.3"]);
    assert!(merged.is_drained && !merged.lacks_kernel_routes);
}

fn with_certificates(versions: &[(&str, u64)]) -> Assets {
    let certificate = |version| ClusterCertificate { version, key_pem: "secret".to_owned(), ..Default::default() };
    let certificates = versions.iter().map(|(id, version)| ((*id).to_owned(), certificate(*version))).collect();
    Assets { certificates: Some(Arc::new(certificates)), ..Assets::default() }
}

#[test]
fn only_changed_certificates_are_sent_and_unknown_ones_remove_none() {
    let changes = |new: &Assets, sent: &Assets| {
        let mut update = Update::default();
        assert_eq!(new.add_changes(sent, &mut update), update.certificates.is_some());
        let update = update.certificates?;
        Some((update.is_full, update.changed.into_values().map(|one| Some(one?.version)).collect::<Vec<_>>()))
    };
    let old = with_certificates(&[("a", 1), ("b", 2), ("c", 3)]);
    let new = with_certificates(&[("a", 1), ("b", 4)]);
    assert_eq!(changes(&new, &old), Some((false, vec![Some(4), None])));
    assert_eq!(changes(&new, &Assets::default()), Some((true, vec![Some(1), Some(4)])));
    assert_eq!([changes(&new, &new), changes(&Assets::default(), &old)], [None, None]);
}

#[test]
fn certificates_are_saved_for_root_only_and_loaded_unless_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let path = assets::cache_path(dir.path());
    let pages = Some(Arc::new(Pages { no_route: Some("<p>".to_owned()), ..Pages::default() }));
    let written = Assets { pages, ..with_certificates(&[("a", 1)]) };
    written.save(&path).unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(Assets::load(&path).unwrap(), written);

    let mut bytes = std::fs::read(&path).unwrap();
    let at = bytes.windows(6).position(|word| word == b"secret").unwrap();
    bytes[at] = b'S';
    for damaged in [&bytes[..], &bytes[..3], &[]] {
        std::fs::write(&path, damaged).unwrap();
        assert!(Assets::load(&path).is_err());
    }
    std::fs::create_dir(path.with_added_extension("new")).unwrap();
    assert!(written.save(&path).is_err() && !path.exists(), "a failed write leaves no old keys");
}

#[test]
fn a_last_instance_whose_check_fails_is_not_healthy() {
    let mut last = instance(1, 2);
    let name = last.service.clone();
    dataplane::Failing::Check.mark(&mut last);
    assert!(!ingress_state([last]).health(&name).unwrap().has_healthy_instance);
}
