//! Tests complete compilations: how changes of the snapshot affect the maps.

mod adopted;
mod egress;
mod intentions;
mod mesh;
mod remote_ports;
mod restrictions;
mod sites;
mod size;

use crate::indices::{FLOW_GRACE, READER_GRACE};
use crate::*;
use abi::{BACKEND_DOWN, BACKEND_DRAINING, BACKEND_HOST, BACKEND_LOCAL, Be16, Be32, Ip6, PROTO_TCP, VipKey};
use model::{
    AllocId, AllocatedPort, Generation, Health, Instance, InstanceNetwork, JobId, NodeId, NodeStatus, RoutedNode,
    RoutedService, RoutingSnapshot, Timestamp,
};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

const NOW: Timestamp = Timestamp(1_000_000_000_000_000);
const KERNEL_PORT_TAG: &str = "urlprefix-:80 proto=tcp";

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address in a test")
}

fn addr(text: &str) -> Be32 {
    text.parse::<Ipv4Addr>().expect("an address in a test").into()
}

fn key(address: &str, port: u16) -> VipKey {
    VipKey { addr: addr(address), port: Be16::new(port), proto: PROTO_TCP, pad: 0 }
}

fn node(number: u8) -> RoutedNode {
    RoutedNode {
        id: NodeId::from_random(u128::from(number)),
        name: format!("n{number}"),
        address: IpAddr::V4(Ipv4Addr::new(10, 77, 0, 10 + number)),
        blocks: vec![format!("10.64.{number}.0/26").parse().expect("a block")],
        ..fixtures::routed_node()
    }
}

/// The instance of allocation `host` (2 to 62) on node `number`.
fn instance(service: &str, number: u8, host: u8) -> Instance {
    let node = node(number);
    Instance {
        service: service.to_owned(),
        job_id: JobId::in_default(service),
        alloc_id: AllocId::from_random(u128::from(number) << 8 | u128::from(host)),
        node_id: node.id,
        node_name: node.name,
        datacenter: node.datacenter,
        address: IpAddr::V4(Ipv4Addr::new(10, 64, number, host)),
        vip_port: Some(80),
        ..fixtures::instance()
    }
}

fn service(name: &str, vip: u8, instances: Vec<Instance>) -> RoutedService {
    RoutedService::new(name, [10, 43, 0, vip], instances)
}

fn snapshot(services: Vec<RoutedService>) -> Snapshot {
    let neighbours = (2..=3).map(|number| (node(number).address, [2, 0, 0, 0, 0, number])).collect();
    Snapshot {
        shortcuts: Vec::new(),
        node_id: node(1).id,
        now: NOW,
        routing: RoutingSnapshot {
            generation: Generation(1),
            nodes: (1..=3).map(node).map(Arc::new).collect(),
            services: RoutedService::by_name(services),
            ..RoutingSnapshot::default()
        },
        rules: None,
        uplink: Some(Uplink {
            address: ip("10.77.0.11"),
            address_ipv6: None,
            secondary_addresses_ipv6: BTreeSet::new(),
            kernel_port_addresses: [].into(),
            closed_addresses: [].into(),
            seed: 1,
            ifindex: 7,
            mac: [2, 0, 0, 0, 0, 1],
            mtu: 1500,
            secondary_addresses: BTreeSet::new(),
            network_addresses: BTreeSet::new(),
            reserved_ports: BTreeSet::from([KernelPort { port: 4646, proto: Proto::Tcp }]),
            withheld_ports: Vec::new(),
            held_ports: BTreeSet::new(),
            held_ipv6: BTreeSet::new(),
            fenced_ports: BTreeSet::new(),
            vip_clients: Vec::new(),
            host_veth: 0,
            host_veth_peer: 0,
            no_direct_replies: false,
            encryption_overhead: 0,
        }),
        overlay_address: Some(ip("10.64.1.1")),
        endpoints: BTreeMap::new(),
        neighbours,
        routed: None,
    }
}

fn web_of(snapshot: &mut Snapshot) -> &mut RoutedService {
    Arc::make_mut(snapshot.routing.services.get_mut("web").expect("the service"))
}

/// Changes the node at this position, if there is one.
fn edit_node(snapshot: &mut Snapshot, position: usize, edit: impl FnOnce(&mut RoutedNode)) {
    let Some(mut node) = snapshot.routing.nodes.iter().nth(position).cloned() else { return };
    edit(Arc::make_mut(&mut node));
    snapshot.routing.nodes.insert(node);
}

fn endpoint(number: u8, host: u8, ports: &[(u16, u16)]) -> LocalEndpoint {
    let port = |&(host_port, to): &(u16, u16)| AllocatedPort { label: "http".to_owned(), host_port, to, address: None };
    LocalEndpoint {
        alloc_id: instance("", number, host).alloc_id,
        ifindex: 20 + u32::from(host),
        mac: [4, 0, 0, 0, 0, host],
        host_mac: [6, 0, 0, 0, 0, host],
        ports: ports.iter().map(port).collect(),
        allow: Vec::new(),
    }
}

fn web() -> Vec<RoutedService> {
    vec![service("web", 1, vec![instance("web", 1, 2), instance("web", 2, 2), instance("web", 3, 2)])]
}

fn fresh(snapshot: &Snapshot) -> Compilation {
    compile(snapshot, &Indices::default())
}

/// The addresses in a frontend's ring.
fn behind(image: &MapImage, key: VipKey) -> BTreeSet<Ipv4Addr> {
    let Some(ring) = image.vips.get(&key).and_then(|value| image.rings.get(&value.ring)) else {
        return BTreeSet::new();
    };
    ring.slots.iter().map(|id| image.backends[id].addr.into()).collect()
}

fn services_changed<const N: usize>(names: [&str; N]) -> Changes {
    Changes { services: names.map(str::to_owned).into(), ..Changes::default() }
}

fn addresses<const N: usize>(texts: [&str; N]) -> BTreeSet<Ipv4Addr> {
    texts.iter().map(|text| text.parse().expect("an address in a test")).collect()
}

fn later(snapshot: &Snapshot, by: Duration) -> Snapshot {
    Snapshot { now: snapshot.now.plus(by), ..snapshot.clone() }
}

#[test]
fn a_vip_leads_to_every_instance() {
    let compilation = fresh(&snapshot(web()));
    let image = compilation.image();
    assert_eq!(behind(image, key("10.43.0.1", 80)), addresses(["10.64.1.2", "10.64.2.2", "10.64.3.2"]));
    assert_eq!(compilation.problems, []);
    let local = image.backends.values().find(|backend| backend.addr == addr("10.64.1.2")).expect("placed");
    assert_eq!((local.flags, local.node), (BACKEND_LOCAL, abi::NODE_SELF));
    let remote = image.backends.values().find(|backend| backend.addr == addr("10.64.2.2")).expect("placed");
    assert_eq!(image.nodes[&remote.node].addr, addr("10.77.0.12"));
    assert_eq!(image.nodes[&remote.node].dmac, [2, 0, 0, 0, 0, 2]);
    assert_eq!(image.blocks[&addr("10.64.1.0")], abi::NODE_SELF);
    assert_eq!(image.blocks[&addr("10.64.2.0")], remote.node);
    assert_eq!(image.node_by_addr[&addr("10.77.0.12")], remote.node);
    assert_eq!(image.uplink.flags, abi::UPLINK_READY);
}

#[test]
fn plain_routes_set_the_routed_flags() {
    let compilation = fresh(&Snapshot { routed: Some(Arc::new([ip("10.77.0.12")].into())), ..snapshot(web()) });
    let image = compilation.image();
    let routed = image.nodes.values().filter(|node| node.flags == abi::NODE_ROUTED).map(|node| node.addr);
    assert_eq!(routed.collect::<Vec<_>>(), [addr("10.77.0.12")]);
    assert_eq!(image.uplink.flags, abi::UPLINK_READY | abi::UPLINK_ROUTED);
}

#[test]
fn encryption_takes_its_overhead_from_every_mtu() {
    let mut snapshot = snapshot(web());
    snapshot.uplink.as_mut().expect("an uplink").encryption_overhead = 60;
    let mtu = std::num::NonZeroU32::new(1_400);
    snapshot.routing.nodes = [node(1), RoutedNode { mtu, ..node(2) }, node(3)].map(Arc::new).into();
    let compilation = fresh(&snapshot);
    let image = compilation.image();
    let mtu_to = |address| image.nodes[&image.node_by_addr[&addr(address)]].mtu(&image.uplink);
    assert_eq!([image.uplink.mtu, mtu_to("10.77.0.12"), mtu_to("10.77.0.13")], [1_440, 1_340, 1_440]);
}

#[test]
fn a_tunnel_has_the_smaller_mtu_of_its_ends() {
    for (reported, expected) in [(0, 1_500), (1_400, 1_400), (9_001, 1_500), (65_536, 1_500)] {
        let mut snapshot = snapshot(web());
        let mtu = std::num::NonZeroU32::new(reported);
        snapshot.routing.nodes = [node(1), RoutedNode { mtu, ..node(2) }, node(3)].map(Arc::new).into();
        let compilation = fresh(&snapshot);
        let image = compilation.image();
        let mtu_to = |address| image.nodes[&image.node_by_addr[&addr(address)]].mtu(&image.uplink);
        assert_eq!([mtu_to("10.77.0.12"), mtu_to("10.77.0.13")], [expected, 1_500], "{reported}");
    }
}

#[test]
fn every_node_computes_the_same_ring() {
    let mut turned = snapshot(web());
    turned.node_id = node(3).id;
    web_of(&mut turned).instances.reverse();
    let slots = |snapshot: &Snapshot| {
        let compilation = fresh(snapshot);
        let image = compilation.image();
        let ring = &image.rings[&image.vips[&key("10.43.0.1", 80)].ring];
        ring.slots.iter().map(|id| image.backends[id].addr).collect::<Vec<_>>()
    };
    assert_eq!(slots(&snapshot(web())), slots(&turned));
}

#[test]
fn critical_and_draining_instances_leave_the_ring_and_keep_their_entries() {
    let mut snapshot = snapshot(web());
    Arc::make_mut(&mut web_of(&mut snapshot).instances[0]).draining = true;
    Arc::make_mut(&mut web_of(&mut snapshot).instances[1]).health = Health::Critical;
    let compilation = fresh(&snapshot);
    let image = compilation.image();
    assert_eq!(behind(image, key("10.43.0.1", 80)), addresses(["10.64.3.2"]));
    let flags = |text| image.backends.values().find(|b| b.addr == addr(text)).map(|b| b.flags & !BACKEND_LOCAL);
    assert_eq!(flags("10.64.1.2"), Some(BACKEND_DRAINING));
    assert_eq!(flags("10.64.2.2"), Some(BACKEND_DRAINING | abi::BACKEND_CRITICAL));
    assert_eq!(flags("10.64.3.2"), Some(0));
}

#[test]
fn draining_instances_take_flows_when_nobody_else_is_left() {
    let mut snapshot = snapshot(web());
    for instance in web_of(&mut snapshot).instances.iter_mut().map(Arc::make_mut) {
        instance.draining = true;
    }
    Arc::make_mut(&mut web_of(&mut snapshot).instances[2]).health = Health::Critical;
    let compilation = fresh(&snapshot);
    assert_eq!(behind(compilation.image(), key("10.43.0.1", 80)), addresses(["10.64.1.2", "10.64.2.2"]));
}

#[test]
fn a_service_without_working_instances_keeps_an_empty_frontend() {
    let mut snapshot = snapshot(web());
    web_of(&mut snapshot).instances.iter_mut().for_each(|instance| Arc::make_mut(instance).health = Health::Critical);
    let compilation = fresh(&snapshot);
    let image = compilation.image();
    let ring = &image.rings[&image.vips[&key("10.43.0.1", 80)].ring];
    assert_eq!((ring.head.size(), ring.slots.len()), (0, 0));
}

#[test]
fn a_service_keeps_its_ports_when_its_last_instance_is_gone() {
    let ports = vec![model::VipPort { port: 80, accepts_udp: true }];
    let nobody = fresh(&snapshot(vec![RoutedService { ports, ..service("web", 1, Vec::new()) }]));
    for frontend_key in [key("10.43.0.1", 80), VipKey { proto: abi::PROTO_UDP, ..key("10.43.0.1", 80) }] {
        let ring = nobody.image().vips[&frontend_key].ring;
        assert_eq!(nobody.image().rings[&ring].head.size(), 0, "clients are refused at once");
    }
}

/// The states of the first service's instances.
fn states(compilation: &Compilation) -> Vec<&'static str> {
    compilation.services[0].backends.iter().map(|backend| backend.state.as_str()).collect()
}

#[test]
fn a_suspect_node_keeps_its_instances_and_a_down_node_loses_them() {
    let mut snapshot = snapshot(web());
    edit_node(&mut snapshot, 1, |node| node.status = NodeStatus::Suspect);
    edit_node(&mut snapshot, 2, |node| node.status = NodeStatus::Down);
    let compilation = fresh(&snapshot);
    assert_eq!(behind(compilation.image(), key("10.43.0.1", 80)), addresses(["10.64.1.2", "10.64.2.2"]));
    assert!(!compilation.image().node_by_addr.contains_key(&addr("10.77.0.13")));
    assert_eq!(compilation.problems, []);
    assert_eq!(states(&compilation), ["active", "active", "down"]);
    for position in [1, 2] {
        edit_node(&mut snapshot, position, |node| node.status = NodeStatus::Down);
    }
    web_of(&mut snapshot).instances.remove(0);
    let nobody = fresh(&snapshot);
    let ring = nobody.image().vips[&key("10.43.0.1", 80)].ring;
    assert_eq!(nobody.image().rings[&ring].head.size(), 0, "clients are refused at once");
}

#[test]
fn a_removed_backend_is_marked_down_and_keeps_its_id_for_the_grace_period() {
    let first = fresh(&snapshot(web()));
    let (gone, _) = first.image().backends.iter().find(|(_, b)| b.addr == addr("10.64.3.2")).expect("placed");
    let mut shrunk = snapshot(web());
    web_of(&mut shrunk).instances.truncate(2);
    let second = compile(&shrunk, &first.indices);
    assert_eq!(second.image().backends[gone].flags & BACKEND_DOWN, BACKEND_DOWN);
    web_of(&mut shrunk).instances.push(Arc::new(instance("web", 2, 9)));
    let third = compile(&later(&shrunk, Duration::from_secs(60)), &second.indices);
    assert_eq!(third.image().backends[gone].addr, addr("10.64.3.2"), "the id is not reused");
    assert!(behind(third.image(), key("10.43.0.1", 80)).contains(&Ipv4Addr::new(10, 64, 2, 9)));
    let fourth = compile(&later(&shrunk, FLOW_GRACE), &third.indices);
    assert!(!fourth.image().backends.contains_key(gone));
}

#[test]
fn a_backend_that_comes_back_gets_its_id_back() {
    let first = fresh(&snapshot(web()));
    let mut shrunk = snapshot(web());
    web_of(&mut shrunk).instances.truncate(2);
    let second = compile(&shrunk, &first.indices);
    let third = compile(&snapshot(web()), &second.indices);
    assert_eq!(third.image().backends, first.image().backends);
}

#[test]
fn only_the_changed_service_gets_a_new_slab_and_the_old_one_is_retired() {
    let mut services = web();
    services.push(service("api", 2, vec![instance("api", 1, 3), instance("api", 2, 3)]));
    let first = fresh(&snapshot(services.clone()));
    services[1].instances.push(Arc::new(instance("api", 3, 3)));
    let second = compile(&snapshot(services.clone()), &first.indices);
    let ring = |c: &Compilation, vip| c.image().rings[&c.image().vips[&key(vip, 80)].ring].clone();
    assert_eq!(ring(&first, "10.43.0.1"), ring(&second, "10.43.0.1"));
    let old = ring(&first, "10.43.0.2").head;
    let new = ring(&second, "10.43.0.2").head;
    assert_ne!(old.base(), new.base());
    assert_eq!(new.generation(), old.generation() + 1);
    services[1].instances.pop();
    let third = compile(&later(&snapshot(services.clone()), READER_GRACE / 2), &second.indices);
    assert_ne!(ring(&third, "10.43.0.2").head.base(), old.base(), "still resting");
    services[1].instances.pop();
    let fourth = compile(&later(&snapshot(services), READER_GRACE * 2), &third.indices);
    assert_eq!(ring(&fourth, "10.43.0.2").head.base(), old.base(), "reused");
}

#[test]
fn route_tags_open_the_port_on_this_nodes_own_address() {
    let mut services = web();
    Arc::make_mut(&mut services[0].instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
    Arc::make_mut(&mut services[0].instances[1]).tags.push(KERNEL_PORT_TAG.to_owned());
    let compilation = fresh(&snapshot(services));
    assert_eq!(behind(compilation.image(), key("10.77.0.11", 80)), addresses(["10.64.1.2", "10.64.2.2"]));
    assert_eq!(compilation.image().vips[&key("10.77.0.11", 80)].flags, abi::VIP_NODE_ADDR | abi::VIP_REDISPATCH);
    let sources: Vec<_> = compilation.services[0].frontends.iter().map(|frontend| frontend.source).collect();
    assert_eq!(sources, [FrontendSource::Vip, FrontendSource::KernelPort]);
}

#[test]
fn datagrams_have_frontends_and_backends_of_their_own() {
    let mut services = web();
    Arc::make_mut(&mut services[0].instances[0]).tags.push("urlprefix-:80 proto=udp".to_owned());
    Arc::make_mut(&mut services[0].instances[1]).tags.push("proto=udp".to_owned());
    let compilation = fresh(&snapshot(services));
    let image = compilation.image();
    let udp = |address, port| VipKey { proto: abi::PROTO_UDP, ..key(address, port) };
    assert_eq!(behind(image, udp("10.77.0.11", 80)), addresses(["10.64.1.2"]));
    assert_eq!(behind(image, udp("10.43.0.1", 80)), addresses(["10.64.1.2", "10.64.2.2"]));
    assert_eq!(behind(image, key("10.43.0.1", 80)).len(), 3, "TCP as before");
    assert!(!image.vips.contains_key(&key("10.77.0.11", 80)));
    let ring = |key| &image.rings[&image.vips[&key].ring];
    let protos = |key| ring(key).slots.iter().map(|id| image.backends[id].proto).collect::<BTreeSet<_>>();
    assert_eq!((protos(udp("10.43.0.1", 80)), protos(key("10.43.0.1", 80))), ([17].into(), [6].into()));
    let shares: f64 = compilation.services[0]
        .backends
        .iter()
        .filter(|backend| backend.proto == Proto::Udp)
        .map(|backend| compilation.services[0].ring_share(backend, image))
        .sum();
    assert!((shares - 1.0).abs() < 1e-9);
}

#[test]
fn datagrams_go_to_an_instance_without_a_socket_only_if_none_has_one() {
    let receivers = |unbound: [bool; 2]| {
        let mut services = web();
        for (instance, is_unbound) in services[0].instances.iter_mut().map(Arc::make_mut).zip(unbound) {
            instance.tags.push("proto=udp".to_owned());
            instance.balancing.is_unbound = is_unbound;
        }
        behind(fresh(&snapshot(services)).image(), VipKey { proto: abi::PROTO_UDP, ..key("10.43.0.1", 80) })
    };
    assert_eq!(receivers([false, true]), addresses(["10.64.1.2"]));
    assert_eq!(receivers([true, true]), addresses(["10.64.1.2", "10.64.2.2"]));
}

#[test]
fn the_first_service_by_name_wins_a_kernel_port() {
    let mut services = vec![service("api", 2, vec![instance("api", 1, 3)]), web().remove(0)];
    for service in &mut services {
        Arc::make_mut(&mut service.instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
    }
    let compilation = fresh(&snapshot(services));
    assert_eq!(behind(compilation.image(), key("10.77.0.11", 80)), addresses(["10.64.1.3"]));
    let holder = "api".to_owned();
    let kind = RouteProblemKind::PortTaken { port: 80, holder };
    assert_eq!(compilation.problems, [RouteProblem { service: "web".to_owned(), kind }]);
}

#[test]
fn no_namespace_takes_a_kernel_port_from_default() {
    let mut services = vec![service("api@dev", 2, vec![instance("api@dev", 1, 3)]), web().remove(0)];
    for service in &mut services {
        Arc::make_mut(&mut service.instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
    }
    let compilation = fresh(&snapshot(services));
    let kind = RouteProblemKind::PortTaken { port: 80, holder: "web".to_owned() };
    assert_eq!(compilation.problems, [RouteProblem { service: "api@dev".to_owned(), kind }]);
}

#[test]
fn the_nodes_own_ports_are_not_given_away() {
    let mut services = web();
    Arc::make_mut(&mut services[0].instances[0]).tags.push("urlprefix-:4646 proto=tcp".to_owned());
    let compilation = fresh(&snapshot(services));
    assert_eq!(compilation.problems[0].kind, RouteProblemKind::PortReserved { port: 4646 });
    assert!(!compilation.image().vips.contains_key(&key("10.77.0.11", 4646)));
}

#[test]
fn withheld_ports_are_closed_to_tags_but_existing_host_ports_stay() {
    let mut services = web();
    Arc::make_mut(&mut services[0].instances[0]).tags.push("urlprefix-:2222 proto=tcp".to_owned());
    let mut snapshot = snapshot(services);
    snapshot.uplink.as_mut().expect("an uplink").withheld_ports = vec![2222..=2223];
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(2223, 8080)]));
    let compilation = fresh(&snapshot);
    let kind = RouteProblemKind::PortReserved { port: 2222 };
    assert_eq!(compilation.problems, [RouteProblem { service: "web".to_owned(), kind }]);
    assert_eq!(compilation.node_ports(u16::MAX), [2223].into());
}

#[test]
fn a_kernel_port_at_a_former_host_port_is_fenced_while_a_node_may_not_know() {
    let is_fenced = |known: u64| {
        let mut services = web();
        Arc::make_mut(&mut services[0].instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
        let mut snapshot = snapshot(services);
        let retired = [("10.77.0.11:80".parse().unwrap(), 7)].into();
        let fences = crate::Fences { retired, stale: [([10, 77, 0, 12].into(), known)].into() };
        snapshot.uplink.as_mut().expect("an uplink").fenced_ports = fences.contested();
        let compilation = fresh(&snapshot);
        let vip = compilation.image().vips[&key("10.77.0.11", 80)];
        vip.flags & abi::VIP_POLICY != 0 && compilation.image().policies[&vip.ring].flags == abi::POLICY_FENCED
    };
    assert_eq!([6, 7].map(is_fenced), [true, false]);
}

#[test]
fn a_listener_keeps_its_port_unless_it_is_the_service() {
    let mut services = web();
    Arc::make_mut(&mut services[0].instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
    let mut snapshot = snapshot(services);
    let port = KernelPort { port: 80, proto: Proto::Tcp };
    snapshot.uplink.as_mut().expect("an uplink").held_ports = [(ip("10.77.0.11"), port)].into();
    let compilation = fresh(&snapshot);
    let kind = RouteProblemKind::PortHeld(port);
    assert_eq!(compilation.problems, [RouteProblem { service: "web".to_owned(), kind }]);
    assert_eq!(kernel_ports(compilation.image()), BTreeSet::new());
    let mut by_udp = snapshot.clone();
    Arc::make_mut(&mut web_of(&mut by_udp).instances[1]).tags.push("urlprefix-:80 proto=udp".to_owned());
    assert_eq!(
        kernel_ports(fresh(&by_udp).image()),
        [KernelPort { port: 80, proto: Proto::Udp }].into(),
        "nobody has that"
    );
    let own = Arc::make_mut(&mut web_of(&mut snapshot).instances[0]);
    (own.network, own.address, own.port) = (InstanceNetwork::Host, ip("10.77.0.11"), 80);
    let compilation = fresh(&snapshot);
    assert_eq!((compilation.problems.len(), kernel_ports(compilation.image())), (0, [port].into()));
}

#[test]
fn a_program_keeps_its_port_at_the_addresses_where_it_listens() {
    let mut services = web();
    Arc::make_mut(&mut services[0].instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
    let mut snapshot = snapshot(services);
    let port = KernelPort { port: 80, proto: Proto::Tcp };
    let uplink = snapshot.uplink.as_mut().expect("an uplink");
    uplink.secondary_addresses = ["10.77.0.99".parse().expect("an address")].into();
    for (current, served) in [("10.77.0.11", "10.77.0.99"), ("10.77.0.99", "10.77.0.11")] {
        snapshot.uplink.as_mut().expect("an uplink").held_ports = [(ip(current), port)].into();
        let compilation = fresh(&snapshot);
        assert_eq!([current, served].map(|at| is_frontend(compilation.image(), ip(at), port)), [false, true]);
        let kind = RouteProblemKind::PortHeldAt((ip(current), 80).into());
        assert_eq!(compilation.problems, [RouteProblem { service: "web".to_owned(), kind }]);
    }
}

#[test]
fn kernel_ports_are_served_at_every_address_of_the_node_or_at_one() {
    let mut services = web();
    Arc::make_mut(&mut services[0].instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
    Arc::make_mut(&mut services[0].instances[1]).tags.push("urlprefix-10.77.0.99:80 proto=tcp".to_owned());
    Arc::make_mut(&mut services[0].instances[2]).tags.push("urlprefix-10.77.0.12:80 proto=tcp".to_owned());
    let mut snapshot = snapshot(services);
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(23_000, 8080)]));
    let uplink = snapshot.uplink.as_mut().expect("an uplink");
    uplink.secondary_addresses = ["10.77.0.99", "10.77.0.98"].map(|one| one.parse().expect("an address")).into();
    let compilation = fresh(&snapshot);
    let image = compilation.image();
    assert_eq!(behind(image, key("10.77.0.11", 80)), addresses(["10.64.1.2"]));
    assert_eq!(behind(image, key("10.77.0.98", 80)), addresses(["10.64.1.2"]));
    assert_eq!(behind(image, key("10.77.0.99", 80)), addresses(["10.64.1.2", "10.64.2.2"]));
    assert!(!image.vips.contains_key(&key("10.77.0.12", 80)), "another node's");
    assert_eq!(behind(image, key("10.77.0.98", 23_000)), addresses(["10.64.1.2"]));
    assert_eq!((compilation.problems.len(), host_ports(image)[&ip("10.64.1.2")].len()), (0, 1));
    assert_eq!(fresh(&snapshot).node_ports(u16::MAX), [80, 23_000].into());
}

#[test]
fn a_frontend_on_a_secondary_address_is_none_on_the_primary() {
    let mut services = web();
    let tags = ["urlprefix-10.77.0.99:80 proto=tcp", "urlprefix-:81 proto=tcp"].map(str::to_owned);
    Arc::make_mut(&mut services[0].instances[0]).tags.extend(tags);
    let mut snapshot = snapshot(services);
    let uplink = snapshot.uplink.as_mut().expect("an uplink");
    uplink.secondary_addresses = ["10.77.0.99".parse().expect("an address")].into();
    let compilation = fresh(&snapshot);
    let port = |port| KernelPort { port, proto: Proto::Tcp };
    assert_eq!(kernel_ports(compilation.image()), [port(80), port(81)].into());
    let forwarded = |at| [80, 81].map(|number| is_frontend(compilation.image(), ip(at), port(number)));
    assert_eq!([forwarded("10.77.0.11"), forwarded("10.77.0.99")], [[false, true], [true, true]]);
}

#[test]
fn a_host_port_leads_to_its_allocation_by_both_protocols_unless_the_node_listens_there() {
    let mut snapshot = snapshot(web());
    let alloc = endpoint(1, 2, &[(53, 5353), (4646, 8080)]);
    snapshot.endpoints.insert(ip("10.64.1.2"), alloc.clone());
    let compilation = fresh(&snapshot);
    let image = compilation.image();
    let udp = |port| VipKey { proto: abi::PROTO_UDP, ..key("10.77.0.11", port) };
    for frontend_key in [key("10.77.0.11", 53), udp(53), udp(4646)] {
        assert_eq!(behind(image, frontend_key), addresses(["10.64.1.2"]), "{frontend_key:?}");
    }
    assert!(!image.vips.contains_key(&key("10.77.0.11", 4646)), "operators reach the node by it");
    let kind = RouteProblemKind::PortReserved { port: 4646 };
    let service = format!("allocation {}", alloc.alloc_id.short());
    assert_eq!(compilation.problems, [RouteProblem { service, kind }]);
}

#[test]
fn only_vips_restrict_clients() {
    let mut services = web();
    Arc::make_mut(&mut services[0].instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
    let mut snapshot = snapshot(services);
    snapshot.uplink.as_mut().expect("an uplink").vip_clients = vec!["10.9.0.0/16".parse().expect("a range")];
    let compilation = fresh(&snapshot);
    let image = compilation.image();
    let requests = |frontend_key| image.vips[&frontend_key].flags & abi::VIP_CLUSTER_IP != 0;
    assert!(requests(key("10.43.0.1", 80)) && !requests(key("10.77.0.11", 80)));
    let source = abi::Source { frontend: abi::SOURCE_OF_VIPS, addr: ip("10.9.0.0").into() };
    assert_eq!(image.sources, [(source, 112)].into());
    let mut current = fresh(&snapshot);
    assert!(update(&snapshot, &mut current, &services_changed(["web"])).expect("alone").is_empty());
}

#[test]
fn host_network_backends_are_flagged_and_behind_kernel_ports_as_others_are() {
    let mut services = web();
    let host = Arc::make_mut(&mut services[0].instances[1]);
    (host.network, host.address, host.port) = (InstanceNetwork::Host, ip("10.77.0.12"), 20_000);
    services[0].instances.iter_mut().for_each(|instance| Arc::make_mut(instance).tags.push(KERNEL_PORT_TAG.to_owned()));
    let compilation = fresh(&snapshot(services));
    let flagged = compilation.image().backends.values().find(|b| b.addr == addr("10.77.0.12")).expect("placed");
    assert_eq!(flagged.flags, BACKEND_HOST);
    assert!(behind(compilation.image(), key("10.43.0.1", 80)).contains(&Ipv4Addr::new(10, 77, 0, 12)));
    assert_eq!(behind(compilation.image(), key("10.77.0.11", 80)), addresses(["10.64.1.2", "10.77.0.12", "10.64.3.2"]));
    assert_eq!(compilation.problems, []);
}

#[test]
fn a_kernel_port_with_a_local_listener_is_flagged() {
    for (address, port, flag) in
        [("10.77.0.11", 80, abi::VIP_HOST_LISTENER), ("10.77.0.11", 81, 0), ("10.77.0.12", 80, 0)]
    {
        let mut services = web();
        let host = Arc::make_mut(&mut services[0].instances[0]);
        (host.network, host.address, host.port) = (InstanceNetwork::Host, ip(address), port);
        services[0]
            .instances
            .iter_mut()
            .for_each(|instance| Arc::make_mut(instance).tags.push(KERNEL_PORT_TAG.to_owned()));
        let compilation = fresh(&snapshot(services));
        assert_eq!(
            compilation.image().vips[&key("10.77.0.11", 80)].flags,
            abi::VIP_NODE_ADDR | abi::VIP_REDISPATCH | flag,
            "{address}:{port}"
        );
    }
}

#[test]
fn an_external_instance_needs_no_node() {
    let mut services = web();
    let external = Arc::make_mut(&mut services[0].instances[1]);
    (external.network, external.address) = (InstanceNetwork::External, ip("192.0.2.9"));
    external.node_id = NodeId::from_random(0);
    let compilation = fresh(&snapshot(services));
    let found = compilation.image().backends.values().find(|b| b.addr == addr("192.0.2.9")).expect("placed");
    assert_eq!((found.flags, found.node), (abi::BACKEND_EXTERNAL, abi::NODE_EXTERNAL));
    assert_eq!(compilation.problems, []);
}

#[test]
fn an_external_instance_at_the_nodes_address_is_local() {
    for (address, place) in [
        ("10.77.0.11", (BACKEND_LOCAL | BACKEND_HOST, abi::NODE_SELF)),
        ("10.77.0.12", (abi::BACKEND_EXTERNAL, abi::NODE_EXTERNAL)),
    ] {
        let mut services = web();
        let external = Arc::make_mut(&mut services[0].instances[1]);
        (external.network, external.address) = (InstanceNetwork::External, ip(address));
        let compilation = fresh(&snapshot(services));
        let found = compilation.image().backends.values().find(|b| b.addr == addr(address)).expect("placed");
        assert_eq!((found.flags, found.node), place);
    }
}

#[test]
fn snat_ports_are_reserved() {
    let mut snapshot = snapshot(web());
    let mut current = fresh(&snapshot);
    let from = *abi::SNAT_PORTS.start();
    assert_eq!(current.node_ports(from), BTreeSet::new());
    for (network, node, ports) in [
        (InstanceNetwork::External, 1, abi::SNAT_PORTS.count()),
        (InstanceNetwork::Bridge, 2, 0),
        (InstanceNetwork::Host, 2, abi::SNAT_PORTS.count()),
        (InstanceNetwork::Host, 1, 0),
    ] {
        let instance = Arc::make_mut(&mut web_of(&mut snapshot).instances[1]);
        (instance.network, instance.node_id) = (network, self::node(node).id);
        update(&snapshot, &mut current, &services_changed(["web"])).expect("the update is incremental");
        assert_eq!(
            (current.node_ports(from).len(), fresh(&snapshot).node_ports(from).len()),
            (ports, ports),
            "{network:?} {node}"
        );
    }
}

#[test]
fn a_service_may_have_every_port_of_its_address() {
    let mut services = web();
    for instance in services[0].instances.iter_mut().map(Arc::make_mut) {
        (instance.vip_port, instance.tags) = (Some(model::EVERY_PORT), vec!["proto=udp".to_owned()]);
    }
    let compilation = fresh(&snapshot(services));
    let image = compilation.image();
    let every = key("10.43.0.1", 0);
    assert_eq!(behind(image, every), addresses(["10.64.1.2", "10.64.2.2", "10.64.3.2"]));
    assert!(image.backends.values().all(|backend| backend.port.is_zero()), "the original port");
    assert_eq!(image.vips[&every].flags, abi::VIP_WILDCARD_PORT | abi::VIP_POLICY | abi::VIP_CLUSTER_IP);
    let policy = |frontend_key| image.policies[&image.vips[&frontend_key].ring];
    assert!(policy(every).affinity > 0, "a client's connections stay together");
    assert_eq!(policy(VipKey { proto: abi::PROTO_UDP, ..every }), policy(every), "and its datagrams with them");
    assert_eq!(image.uplink.flags, abi::UPLINK_READY | abi::UPLINK_WILDCARD_PORTS);
}

#[test]
fn per_packet_mode_needs_an_uplink() {
    let flags = |image: &MapImage| image.vips[&key("10.43.0.1", 80)].flags & abi::VIP_NO_SOCKET_LB;
    let plain = snapshot(web());
    let mut current = fresh(&plain);
    let mut requesting = plain.clone();
    Arc::make_mut(&mut web_of(&mut requesting).instances[0]).balancing.per_packet = true;
    assert_eq!((flags(current.image()), flags(fresh(&requesting).image())), (0, abi::VIP_NO_SOCKET_LB));
    assert!(update(&requesting, &mut current, &services_changed(["web"])).is_some());
    assert_eq!(flags(current.image()), abi::VIP_NO_SOCKET_LB);
    requesting.uplink = None;
    assert_eq!(flags(fresh(&requesting).image()), 0, "without an uplink, only socket load balancing works");
}

#[test]
fn host_ports_of_local_allocations_are_mapped() {
    let mut snapshot = snapshot(web());
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(23_000, 8080)]));
    let compilation = fresh(&snapshot);
    let image = compilation.image();
    assert_eq!(behind(image, key("10.77.0.11", 23_000)), addresses(["10.64.1.2"]));
    assert_eq!(image.endpoints[&addr("10.64.1.2")].ifindex, 22);
    assert_eq!(
        compilation.frontends_of(&compilation.services[0]).last().map(|f| (f.port, f.source)),
        Some((23_000, FrontendSource::HostPort))
    );
}

/// The clients that a port of the node is for; `None`: all.
fn allowed(compilation: &Compilation, port: u16) -> Option<Vec<String>> {
    let image = compilation.image();
    let value = compilation.image().vips[&key("10.77.0.11", port)];
    let of = |(source, _): &&(abi::Source, u8)| source.frontend == u64::from(value.ring);
    let sources = image.sources.iter().filter(of).map(|(source, _)| Ipv6Addr::from(source.addr).to_string());
    let is_guarded = value.flags & abi::VIP_POLICY != 0 && image.policies[&value.ring].flags == abi::POLICY_SOURCES;
    is_guarded.then(|| sources.collect())
}

#[test]
fn a_host_port_applies_allowlists_of_unlisted_services() {
    let mut snapshot = snapshot(Vec::new());
    let mut local = endpoint(1, 2, &[(23_000, 8080), (23_001, 9090)]);
    snapshot.endpoints.insert(ip("10.64.1.2"), local.clone());
    let mut current = fresh(&snapshot);
    local.allow = vec![(8080, vec!["192.0.2.0/24".parse().expect("a range")])];
    snapshot.endpoints.insert(ip("10.64.1.2"), local.clone());
    let changes = Changes { endpoints: [ip("10.64.1.2")].into(), ..Changes::default() };
    update(&snapshot, &mut current, &changes).expect("the update is incremental");
    assert_eq!(current, fresh(&snapshot));
    assert_eq!(
        (allowed(&current, 23_000), allowed(&current, 23_001)),
        (Some(vec!["::ffff:192.0.2.0".to_owned()]), None)
    );
    let forwarded = current.forwarded_ports();
    assert!(forwarded.iter().all(|port| port.allow.is_empty() == (port.to.port() == 9090)), "{forwarded:?}");
    local.allow.clear();
    snapshot.endpoints.insert(ip("10.64.1.2"), local);
    update(&snapshot, &mut current, &changes).expect("the update is incremental");
    assert_eq!(allowed(&current, 23_000), None);
}

#[test]
fn a_host_port_applies_its_services_allowlists() {
    let mut snapshot = snapshot(web());
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(23_000, 8080), (23_001, 9090)]));
    let mut current = fresh(&snapshot);
    assert_eq!(allowed(&current, 23_000), None);
    let allow = |range: &str| vec![range.parse().expect("a range")];
    Arc::make_mut(&mut web_of(&mut snapshot).instances[1]).balancing.allow = allow("192.0.2.0/24");
    Arc::make_mut(&mut web_of(&mut snapshot).instances[0]).health = Health::Critical;
    update(&snapshot, &mut current, &services_changed(["web"])).expect("the update is incremental");
    let first = "::ffff:192.0.2.0".to_owned();
    assert_eq!(allowed(&current, 23_000), Some(vec![first.clone()]), "also while its instance is critical");
    assert_eq!(allowed(&current, 23_001), None, "no service is behind that port");
    let mut whole = service("whole", 2, vec![instance("whole", 1, 2)]);
    Arc::make_mut(&mut whole.instances[0]).vip_port = Some(model::EVERY_PORT);
    Arc::make_mut(&mut whole.instances[0]).balancing.allow = allow("198.51.100.7/32");
    snapshot.routing.services.insert("whole".to_owned(), Arc::new(whole));
    let second = "::ffff:198.51.100.7".to_owned();
    current = fresh(&snapshot);
    assert_eq!(
        (allowed(&current, 23_000), allowed(&current, 23_001)),
        (Some(vec![first, second.clone()]), Some(vec![second])),
        "each service adds its allowlist"
    );
}

#[test]
fn mapped_host_ports_can_be_read_back() {
    let mut snapshot = snapshot(web());
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(23_000, 8080), (23_001, 9090)]));
    let port = |host_port, to, address| AllocatedPort { label: String::new(), host_port, to, address };
    let mut expected = vec![port(23_000, 8080, None), port(23_001, 9090, None)];
    assert_eq!(host_ports(fresh(&snapshot).image())[&ip("10.64.1.2")], expected);
    expected.push(port(443, 8443, Some(ip("203.0.113.7"))));
    snapshot.endpoints.get_mut(&ip("10.64.1.2")).expect("it is there").ports.clone_from(&expected);
    snapshot.uplink.as_mut().expect("an uplink").secondary_addresses =
        ["10.77.0.99".parse().expect("an address")].into();
    assert_eq!(host_ports(fresh(&snapshot).image())[&ip("10.64.1.2")], expected);
}

#[test]
fn a_host_port_is_served_at_the_address_of_its_network_alone() {
    let mut snapshot = snapshot(web());
    let mut public = endpoint(1, 2, &[(443, 8443)]);
    public.ports[0].address = Some(ip("203.0.113.7"));
    snapshot.endpoints.insert(ip("10.64.1.2"), public.clone());
    snapshot.endpoints.insert(ip("10.64.1.3"), endpoint(1, 3, &[(443, 8443)]));
    let uplink = snapshot.uplink.as_mut().expect("an uplink");
    uplink.secondary_addresses = ["10.77.0.99", "203.0.113.7"].map(|one| one.parse().expect("an address")).into();
    uplink.network_addresses = ["203.0.113.7".parse().expect("an address")].into();
    let mut current = fresh(&snapshot);
    assert_eq!(behind(current.image(), key("203.0.113.7", 443)), addresses(["10.64.1.2"]));
    assert_eq!(behind(current.image(), key("10.77.0.11", 443)), addresses(["10.64.1.3"]));
    assert_eq!(behind(current.image(), key("10.77.0.99", 443)), addresses(["10.64.1.3"]));
    assert_eq!(current.problems, []);
    let forwarded = current.forwarded_ports().into_iter().filter(|port| port.proto == Proto::Tcp);
    assert_eq!(
        forwarded.map(|port| format!("{} {}", port.at, port.to)).collect::<Vec<_>>(),
        ["10.77.0.11:443 10.64.1.3:8443", "10.77.0.99:443 10.64.1.3:8443", "203.0.113.7:443 10.64.1.2:8443"]
    );
    public.ports[0].address = Some(ip("127.0.0.1"));
    snapshot.endpoints.insert(ip("10.64.1.2"), public);
    let changes = Changes { endpoints: [ip("10.64.1.2")].into(), ..Changes::default() };
    update(&snapshot, &mut current, &changes).expect("the update is incremental");
    assert!(
        current
            .image()
            .vips
            .keys()
            .all(|frontend_key| ![addr("203.0.113.7"), addr("127.0.0.1")].contains(&frontend_key.addr))
    );
}

#[test]
fn an_instance_at_a_host_network_is_behind_the_ports_of_other_nodes_alone() {
    let mut services = web();
    services[0].instances.iter_mut().for_each(|instance| Arc::make_mut(instance).tags.push(KERNEL_PORT_TAG.to_owned()));
    let own = Arc::make_mut(&mut services[0].instances[0]);
    (own.network, own.address, own.port) = (InstanceNetwork::External, ip("203.0.113.7"), 80);
    let mut snapshot = snapshot(services);
    let elsewhere = fresh(&snapshot);
    let own = Ipv4Addr::new(203, 0, 113, 7);
    assert!(behind(elsewhere.image(), key("10.77.0.11", 80)).contains(&own) && elsewhere.problems.is_empty());
    let uplink = snapshot.uplink.as_mut().expect("an uplink");
    uplink.secondary_addresses = [own].into();
    uplink.network_addresses = [own].into();
    let here = fresh(&snapshot);
    assert!(!behind(here.image(), key("10.77.0.11", 80)).contains(&own));
    assert!(behind(here.image(), key("10.43.0.1", 80)).contains(&own), "sockets reach it");
    assert!(!here.image().vips.contains_key(&key("203.0.113.7", 80)), "it listens there itself");
    let kind = RouteProblemKind::OtherAddress { address: ip("203.0.113.7"), port: 80 };
    assert_eq!(here.problems, [RouteProblem { service: "web".to_owned(), kind }]);
    Arc::make_mut(&mut web_of(&mut snapshot).instances[0]).address = ip("127.0.0.1");
    assert!(!behind(fresh(&snapshot).image(), key("10.43.0.1", 80)).contains(&Ipv4Addr::LOCALHOST));
}

#[test]
fn a_kernel_port_hides_a_host_port_and_says_so_unless_it_leads_to_the_same_allocation() {
    let mut services = web();
    Arc::make_mut(&mut services[0].instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
    let mut snapshot = snapshot(services);
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(80, 8080)]));
    assert_eq!(fresh(&snapshot).problems, []);
    snapshot.endpoints.insert(ip("10.64.1.9"), endpoint(1, 9, &[(80, 9090)]));
    assert!(matches!(fresh(&snapshot).problems[0].kind, RouteProblemKind::HostPortShadowed { port: 80, .. }));
}

#[test]
fn without_an_uplink_only_vips_are_there() {
    let mut services = web();
    Arc::make_mut(&mut services[0].instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
    let mut snapshot = snapshot(services);
    snapshot.uplink = None;
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(23_000, 8080)]));
    let compilation = fresh(&snapshot);
    assert_eq!(frontends(compilation.image()).map(|(key, _)| *key).collect::<Vec<_>>(), [key("10.43.0.1", 80)]);
    assert!(compilation.image().vips.contains_key(&VipKey { proto: abi::PROTO_ICMP, ..key("10.43.0.1", 0) }));
    assert_eq!(compilation.image().uplink.flags, 0);
}

#[test]
fn a_restart_writes_nothing_that_is_right() {
    let first = fresh(&snapshot(web()));
    let mut shrunk = snapshot(web());
    web_of(&mut shrunk).instances.truncate(2);
    let second = compile(&shrunk, &first.indices);
    let adopted = Indices::adopt(second.image().clone(), NOW);
    let third = compile(&shrunk, &adopted);
    assert_eq!(diff(second.image(), third.image()), MapDelta::default());
}

#[test]
fn frontends_keep_their_numbers_when_an_upgrade_could_not_read_their_rings() {
    let first = fresh(&snapshot(web()));
    let mut image = first.image().clone();
    image.rings.clear();
    let mut services = web();
    services.push(RoutedService { name: "earlier".to_owned(), vip: ip("10.43.0.9"), ..services[0].clone() });
    let second = compile(&snapshot(services), &Indices::adopt(image, NOW));
    let of_web = key("10.43.0.1", 80);
    assert_eq!(second.image().vips[&of_web], first.image().vips[&of_web]);
    assert_eq!(behind(second.image(), of_web), behind(first.image(), of_web));
}

#[test]
fn shares_sum_to_one() {
    let compilation = fresh(&snapshot(web()));
    let web = &compilation.services[0];
    let sum: f64 = web.backends.iter().map(|backend| web.ring_share(backend, compilation.image())).sum();
    assert!((sum - 1.0).abs() < 1e-9);
}

/// The frontends, without the entries that answer pings.
fn frontends(image: &MapImage) -> impl Iterator<Item = (&VipKey, &abi::VipValue)> {
    image.vips.iter().filter(|(_, value)| value.flags & abi::VIP_ECHO == 0)
}

/// The maps as packets see them after each write.
struct Maps {
    image: MapImage,
    slots: BTreeMap<u32, u32>,
    heads: BTreeMap<u32, abi::RingHead>,
}

impl Maps {
    fn apply(&mut self, write: &Write) {
        let image = &mut self.image;
        match write {
            Write::SetUplink(uplink) => image.uplink = *uplink,
            Write::SetExternalAddr(surrogate, address) => drop(image.external_addrs.insert(*surrogate, *address)),
            Write::RemoveExternalAddr(surrogate) => drop(image.external_addrs.remove(surrogate)),
            Write::SetExternalIpv6(surrogate, address) => drop(image.external_ipv6.insert(*surrogate, *address)),
            Write::RemoveExternalIpv6(surrogate) => drop(image.external_ipv6.remove(surrogate)),
            Write::SetEndpoint(addr, endpoint) => drop(image.endpoints.insert(*addr, *endpoint)),
            Write::RemoveEndpoint(addr) => drop(image.endpoints.remove(addr)),
            Write::SetNode(index, node) if node.addr.is_zero() => drop(image.nodes.remove(index)),
            Write::SetNode(index, node) => drop(image.nodes.insert(*index, *node)),
            Write::SetNodeByAddr(addr, index) => drop(image.node_by_addr.insert(*addr, *index)),
            Write::RemoveNodeByAddr(addr) => drop(image.node_by_addr.remove(addr)),
            Write::SetBlock(block, index) => drop(image.blocks.insert(*block, *index)),
            Write::RemoveBlock(block) => drop(image.blocks.remove(block)),
            Write::SetBackend(id, backend) if backend.addr.is_zero() => drop(image.backends.remove(id)),
            Write::SetBackend(id, backend) => drop(image.backends.insert(*id, *backend)),
            Write::SetSlots { base, slots } => self.slots.extend((*base..).zip(slots.iter().copied())),
            Write::SetHead { ring, head } => drop(self.heads.insert(*ring, *head)),
            Write::SetPolicy(id, policy) if *policy == abi::Policy::default() => drop(image.policies.remove(id)),
            Write::SetPolicy(id, policy) => drop(image.policies.insert(*id, *policy)),
            Write::SetSource(source, len) => drop(image.sources.insert((*source, *len))),
            Write::RemoveSource(source, len) => drop(image.sources.remove(&(*source, *len))),
            Write::SetWorkload(addr, len, identity) => drop(image.workloads.insert((*addr, *len), *identity)),
            Write::RemoveWorkload(addr, len) => drop(image.workloads.remove(&(*addr, *len))),
            Write::SetIntention(attempt, len, allowed) => drop(image.intentions.insert((*attempt, *len), *allowed)),
            Write::RemoveIntention(attempt, len) => drop(image.intentions.remove(&(*attempt, *len))),
            Write::SetVip(key, value) => drop(image.vips.insert(*key, *value)),
            Write::RemoveVip(key) => drop(image.vips.remove(key)),
        }
    }

    /// Checks for dangling references: every VIP has a head, every slot a backend that is up, every remote
    /// backend a node.
    fn check(&self) -> Result<(), TestCaseError> {
        for value in frontends(&self.image).map(|(_, value)| value) {
            let head = self.heads.get(&value.ring);
            prop_assert!(head.is_some(), "ring {} has no head", value.ring);
            let head = head.copied().unwrap_or_default();
            for slot in head.base()..head.base() + head.size() {
                let backend = self.slots.get(&slot).and_then(|id| self.image.backends.get(id));
                prop_assert!(backend.is_some_and(|b| b.flags & BACKEND_DOWN == 0), "slot {} leads nowhere", slot);
            }
        }
        for backend in self.image.backends.values().filter(|b| b.flags & BACKEND_DOWN == 0) {
            let is_reached = match backend.node {
                abi::NODE_EXTERNAL => self.image.external_ipv6.contains_key(&backend.addr),
                node => node == abi::NODE_SELF || self.image.nodes.contains_key(&node),
            };
            prop_assert!(is_reached, "{:?}", backend);
        }
        Ok(())
    }

    fn loaded(&self) -> MapImage {
        let ring = |head: &abi::RingHead| {
            let slots = (head.base()..head.base() + head.size()).map(|slot| self.slots[&slot]).collect();
            Ring { head: *head, slots }
        };
        let heads = self.heads.iter().filter(|(_, head)| head.word() != 0);
        MapImage { rings: heads.map(|(index, head)| (*index, ring(head))).collect(), ..self.image.clone() }
    }
}

fn arbitrary_services() -> impl Strategy<Value = Vec<RoutedService>> {
    let drawn = (1..=3_u8, 2..8_u8, 0..3_u16, any::<bool>(), 0..3_u8, any::<bool>());
    let instances = prop::collection::vec(drawn, 0..6);
    prop::collection::vec(instances, 0..4).prop_map(|services| {
        let named = services.into_iter().zip(1..).map(|(instances, number)| {
            let name = format!("s{number}");
            let instances = instances.into_iter().map(|(on, host, weight, draining, health, is_tagged)| Instance {
                weight,
                draining,
                health: [Health::Passing, Health::Warning, Health::Critical][usize::from(health)],
                tags: if is_tagged { vec![KERNEL_PORT_TAG.to_owned()] } else { Vec::new() },
                ..instance(&name, on, host)
            });
            service(&name, number, instances.collect())
        });
        named.collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Checks every single write of random histories, including restarts.
    #[test]
    fn no_packet_ever_finds_a_reference_to_nothing(
        history in prop::collection::vec((arbitrary_services(), 1..4_u8, 0..1_200_u64, any::<bool>()), 1..6),
    ) {
        let mut maps = Maps { image: MapImage::default(), slots: BTreeMap::new(), heads: BTreeMap::new() };
        let mut indices = Indices::default();
        let mut now = NOW;
        for (services, down, seconds, restart) in history {
            now = now.plus(Duration::from_secs(seconds));
            let mut snapshot = Snapshot { now, ..snapshot(services) };
            edit_node(&mut snapshot, usize::from(down % 3), |node| node.status = NodeStatus::Down);
            if restart {
                indices = Indices::adopt(maps.loaded(), now);
            }
            let compilation = compile(&snapshot, &indices);
            for write in &diff(indices.image(), compilation.image()).writes {
                maps.apply(write);
                maps.check()?;
            }
            prop_assert_eq!(&maps.loaded(), compilation.image());
            indices = compilation.indices;
        }
    }

    #[test]
    fn hostile_snapshots_never_panic(tags in prop::collection::vec(any::<String>(), 0..4), name in any::<String>(), v6: u128, port: u16) {
        let mut hostile = instance(&name, 9, 2);
        hostile.tags = tags;
        (hostile.port, hostile.vip_port) = (port, Some(port));
        let ipv6 = Instance { address: IpAddr::V6(v6.into()), ..instance(&name, 1, 2) };
        let mut snapshot = snapshot(vec![service(&name, 1, vec![hostile, ipv6])]);
        edit_node(&mut snapshot, 0, |node| node.blocks = vec!["0.0.0.0/0".parse().expect("a range"), "10.0.0.0/30".parse().expect("a range")]);
        let compilation = compile(&snapshot, &Indices::default());
        prop_assert!(compilation.problems.len() >= 2);
    }
}

fn share_of(compilation: &Compilation, number: u8) -> f64 {
    let service = &compilation.services[0];
    let backend = service.backends.iter().find(|backend| backend.node == format!("n{number}")).expect("a backend");
    service.ring_share(backend, compilation.image())
}

#[test]
fn weights_shape_the_ring_and_nothing_takes_an_instance_out() {
    let mut services = web();
    for (instance, weight) in services[0].instances.iter_mut().map(Arc::make_mut).zip([3, 1, 0]) {
        instance.weight = weight;
    }
    let compilation = fresh(&snapshot(services));
    let shares = [1, 2, 3].map(|number| (share_of(&compilation, number) * 100.0).round());
    assert_eq!(shares, [75.0, 25.0, 0.0]);
    assert!(compilation.image().backends.values().all(|backend| backend.flags & abi::BACKEND_DRAINING == 0));
}

#[test]
fn a_zone_keeps_its_flows_while_it_has_an_active_instance() {
    let balancing = model::Balancing { zone_spill: Some(10), ..model::Balancing::default() };
    let mut services = web();
    services[0].instances.iter_mut().for_each(|instance| Arc::make_mut(instance).balancing = balancing.clone());
    let mut snapshot = snapshot(services);
    for (position, zone) in ["a", "b", "b"].into_iter().enumerate() {
        edit_node(&mut snapshot, position, |node| node.zone = zone.to_owned());
    }
    let near = fresh(&snapshot);
    assert_eq!((share_of(&near, 1) * 10.0).round(), 9.0, "nine of ten stay");
    Arc::make_mut(&mut web_of(&mut snapshot).instances[0]).health = Health::Critical;
    let gone = fresh(&snapshot);
    assert_eq!((share_of(&gone, 1), (share_of(&gone, 2) * 10.0).round()), (0.0, 5.0), "nobody here: all leave");
    edit_node(&mut snapshot, 0, |node| node.zone.clear());
    Arc::make_mut(&mut web_of(&mut snapshot).instances[0]).health = Health::Passing;
    assert_eq!((share_of(&fresh(&snapshot), 1) * 3.0).round(), 1.0, "a node without a zone prefers none");
}

#[test]
fn a_kernel_ports_spare_is_an_instance_with_weight_that_the_node_leaves_unused() {
    let spare = |zone_spill, weights: [u16; 3]| {
        let mut services = web();
        for (instance, weight) in services[0].instances.iter_mut().map(Arc::make_mut).zip(weights) {
            instance.balancing.zone_spill = zone_spill;
            instance.weight = weight;
            instance.tags.push(KERNEL_PORT_TAG.to_owned());
        }
        let mut snapshot = snapshot(services);
        for (position, zone) in ["a", "b", "b"].into_iter().enumerate() {
            edit_node(&mut snapshot, position, |node| node.zone = zone.to_owned());
        }
        let compilation = fresh(&snapshot);
        let image = compilation.image();
        let policy = image.policies.get(&image.vips[&key("10.77.0.11", 80)].ring)?;
        Some(Ipv4Addr::from(image.backends[&(policy.flags >> abi::POLICY_SPARE_SHIFT)].addr).to_string())
    };
    assert_eq!(spare(Some(0), [1, 1, 0]).as_deref(), Some("10.64.2.2"));
    assert_eq!(spare(Some(0), [1, 0, 1]).as_deref(), Some("10.64.3.2"));
    assert_eq!(spare(Some(0), [1, 0, 0]), None);
    assert_eq!(spare(None, [1, 1, 1]), None);
}

#[test]
fn a_new_instance_starts_slowly_and_those_of_before_do_not() {
    let balancing = model::Balancing { slow_start: Duration::from_secs(10), ..model::Balancing::default() };
    let mut services = web();
    services[0].instances.iter_mut().for_each(|instance| Arc::make_mut(instance).balancing = balancing.clone());
    let third = services[0].instances.pop().expect("three");
    let mut snapshot = snapshot(services);
    let settled =
        compile(&Snapshot { now: NOW.plus(Duration::from_secs(60)), ..snapshot.clone() }, &fresh(&snapshot).indices);
    web_of(&mut snapshot).instances.push(third);
    snapshot.now = NOW.plus(Duration::from_secs(60));
    let begun = compile(&snapshot, &settled.indices);
    assert_eq!((share_of(&begun, 3) * 21.0).round(), 1.0, "a tenth of one beside two");
    assert_eq!(states(&begun), ["active", "active", "slow-start"]);
    let begun_at = snapshot.now;
    let due = |compilation: &Compilation, seconds| {
        let at = begun_at.plus(Duration::from_secs(seconds));
        compilation.due(at).map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!((due(&begun, 0), due(&begun, 1)), (Vec::new(), vec!["web".to_owned()]));
    snapshot.now = snapshot.now.plus(Duration::from_secs(5));
    let half = compile(&snapshot, &begun.indices);
    assert_eq!((share_of(&half, 3) * 26.0).round(), 6.0);
    snapshot.now = snapshot.now.plus(Duration::from_secs(5));
    let whole = compile(&snapshot, &half.indices);
    assert_eq!(((share_of(&whole, 3) * 3.0).round(), due(&whole, 100)), (1.0, Vec::new()));
    assert_eq!(states(&whole), ["active"; 3]);
    let restarted = |current: &Compilation| compile(&snapshot, &Indices::adopt(current.image().clone(), snapshot.now));
    assert_eq!(due(&restarted(&whole), 100), Vec::<String>::new(), "a restarted agent does not start them again");
    let goes_on = restarted(&half);
    assert_eq!(
        (share_of(&goes_on, 3), states(&goes_on)),
        (share_of(&half, 3), states(&half)),
        "nor does it end a slow start"
    );
    snapshot.now = snapshot.now.plus(Duration::from_secs(5));
    assert_eq!(states(&compile(&snapshot, &goes_on.indices)), ["active"; 3]);
}

#[test]
fn a_weight_change_after_a_restart_does_not_restart_slow_start() {
    let balancing = model::Balancing { slow_start: Duration::from_secs(10), ..model::Balancing::default() };
    let mut services = web();
    services[0].instances.iter_mut().for_each(|instance| Arc::make_mut(instance).balancing = balancing.clone());
    let mut snapshot = snapshot(services);
    let left = fresh(&snapshot).image().clone();
    snapshot.now = NOW.plus(Duration::from_secs(60));
    let restarted = compile(&snapshot, &Indices::adopt(left, snapshot.now));
    Arc::make_mut(&mut web_of(&mut snapshot).instances[2]).weight = 3;
    let changed = compile(&snapshot, &restarted.indices);
    assert_eq!(((share_of(&changed, 3) * 5.0).round(), states(&changed)), (3.0, vec!["active"; 3]));
}

/// Where the frontends of services must lead, computed in a simple way without maps, ids or rings.
fn naive(snapshot: &Snapshot) -> BTreeMap<VipKey, BTreeSet<Ipv4Addr>> {
    let known: BTreeSet<NodeId> = snapshot.routing.nodes.iter().map(|node| node.id).collect();
    let mut wanted = BTreeMap::new();
    for service in snapshot.routing.services.values() {
        let sound = |instance: &&Instance| {
            let v4 = matches!(instance.address, IpAddr::V4(address) if !address.is_unspecified());
            v4 && instance.port != 0 && known.contains(&instance.node_id)
        };
        let sound: Vec<&Instance> = service.instances.iter().map(AsRef::as_ref).filter(sound).collect();
        let mut targets = |key: VipKey, requesting: Vec<&Instance>| {
            let able: Vec<_> = requesting.into_iter().filter(|one| one.health != Health::Critical).collect();
            let staying: Vec<_> = able.iter().copied().filter(|one| !one.draining).collect();
            let takers = if staying.is_empty() { able } else { staying };
            let weighty = takers.into_iter().filter(|one| one.weight > 0);
            let addresses = weighty.filter_map(|one| match one.address {
                IpAddr::V4(address) => Some(address),
                IpAddr::V6(_) => None,
            });
            wanted.entry(key).or_insert_with(|| addresses.collect());
        };
        let IpAddr::V4(vip) = service.vip else { continue };
        for port in sound.iter().filter_map(|one| one.vip_port).collect::<BTreeSet<_>>() {
            let behind = sound.iter().copied().filter(|one| one.vip_port == Some(port)).collect();
            targets(key(&vip.to_string(), port), behind);
        }
        if service.instances.iter().any(|one| one.tags.contains(&KERNEL_PORT_TAG.to_owned())) {
            let behind = sound.iter().copied().filter(|one| one.tags.contains(&KERNEL_PORT_TAG.to_owned())).collect();
            targets(key("10.77.0.11", 80), behind);
        }
    }
    wanted
}

fn conflicting_services() -> impl Strategy<Value = Vec<RoutedService>> {
    let mistakes = prop::collection::vec((0..10_u8, 0..4_usize, 0..6_usize), 0..6);
    (arbitrary_services(), mistakes).prop_map(|(mut services, mistakes)| {
        for (mistake, service, instance) in mistakes {
            let first_vip = services.first().map(|service| service.vip);
            let Some(service) = services.get_mut(service) else { continue };
            if mistake == 0 {
                service.vip = first_vip.unwrap_or(service.vip);
            }
            let Some(instance) = service.instances.get_mut(instance).map(Arc::make_mut) else { continue };
            match mistake {
                1 => instance.address = ip("0.0.0.0"),
                2 => instance.address = ip("fd00::1"),
                3 => instance.port = 0,
                4 => instance.node_id = NodeId::from_random(99),
                5 => instance.weight = 0,
                6 => instance.vip_port = Some(81),
                7 => instance.balancing.allow = vec!["192.0.2.0/24".parse().expect("a range")],
                8 => {
                    (instance.address, instance.network) = (ip("2001:db8::9"), InstanceNetwork::External);
                    instance.balancing.families = model::Families::Ipv6;
                }
                _ => instance.vip_port = None,
            }
        }
        services
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// An invalid service does not affect the others.
    #[test]
    fn the_image_leads_where_the_naive_model_does(services in conflicting_services()) {
        let snapshot = snapshot(services);
        let compilation = fresh(&snapshot);
        let wanted = naive(&snapshot);
        let made: BTreeSet<VipKey> = frontends(compilation.image()).map(|(key, _)| *key).collect();
        prop_assert_eq!(&made, &wanted.keys().copied().collect::<BTreeSet<_>>());
        for (key, addresses) in &wanted {
            prop_assert_eq!(&behind(compilation.image(), *key), addresses, "{:?}", key);
        }
        let sound = |one: &Instance| {
            let behind_nothing = one.vip_port.is_none() && !one.tags.contains(&KERNEL_PORT_TAG.to_owned());
            let v4 = matches!(one.address, IpAddr::V4(address) if !address.is_unspecified());
            behind_nothing || (v4 && one.port != 0)
        };
        for service in snapshot.routing.services.values() {
            let reported = compilation.problems.iter().any(|problem| problem.service == service.name);
            prop_assert!(reported || service.instances.iter().map(AsRef::as_ref).all(sound), "{} has no problem reported", service.name);
        }
    }
}

#[test]
fn a_vip_conflict_names_the_owner() {
    let mapped = service("twin", 1, vec![instance("twin", 1, 9)]);
    let compilation = fresh(&snapshot([vec![mapped], web()].concat()));
    assert_eq!(behind(compilation.image(), key("10.43.0.1", 80)), BTreeSet::from([Ipv4Addr::new(10, 64, 1, 9)]));
    let kind = RouteProblemKind::AddressTaken { address: ip("10.43.0.1"), port: 80, holder: "twin".to_owned() };
    assert_eq!(compilation.problems, [RouteProblem { service: "web".to_owned(), kind }]);
}

#[test]
fn a_full_table_says_how_much_is_needed_and_what_was_there_goes_on() {
    let many = |services: u32, instances: u8| -> Vec<RoutedService> {
        let named = |number: u32| {
            let name = format!("s{number:05}");
            let instances = (2..2 + instances).map(|host| Instance { port: 1, ..instance(&name, 1, host) }).collect();
            let vip = IpAddr::V4(Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 43, 0, 0)) + 1 + number));
            RoutedService { vip, ..service(&name, 1, instances) }
        };
        (0..services).map(named).collect()
    };
    // Each service needs 4,093 slots.
    let first = compile(&snapshot(many(20, 21)), &with_free_slots(37 * 4_093));
    assert!(first.problems.is_empty());
    let over = compile(&snapshot(many(60, 21)), &first.indices);
    let needed = |problem: &RouteProblem| match problem.kind {
        RouteProblemKind::TableFull { table: "ring slot", needed, capacity } => needed - capacity,
        _ => 0,
    };
    assert_eq!(over.problems.len(), 23);
    assert!(over.problems.iter().all(|problem| needed(problem) == 23 * 4_093), "{:?}", over.problems[0]);
    assert!(first.image().vips.keys().all(|key| over.image().vips.contains_key(key)), "existing entries keep working");
}

/// Maps with a ring that leaves only so many slots for others, until its grace period ends.
fn with_free_slots(slots: u32) -> Indices {
    let ring = Ring {
        head: abi::RingHead::new(slots, 6, 1),
        slots: vec![0; (abi::maps::RING_SLOTS_MAX - slots) as usize].into(),
    };
    Indices::adopt(MapImage { rings: [(9, ring)].into(), ..MapImage::default() }, NOW)
}

#[test]
fn stale_rings_are_rebuilt_when_slots_are_freed() {
    let names = ["a", "b", "c"].into_iter().zip(1..);
    let services = names.map(|(name, vip)| service(name, vip, vec![instance(name, 1, 2), instance(name, 2, 2)]));
    let mut snapshot = snapshot(services.collect());
    // The ring that takes the place stays for as long as packets may still read it, hence no time passes at first.
    let before = compile(&snapshot, &with_free_slots(4 * 251));
    edit_node(&mut snapshot, 1, |node| node.status = NodeStatus::Down);
    let lost = |compilation: &Compilation| {
        let image = compilation.image();
        (1..4).filter(|vip| behind(image, key(&format!("10.43.0.{vip}"), 80)).len() == 2).count()
    };
    let now = compile(&snapshot, &before.indices);
    let kept = |compilation: &Compilation| {
        compilation.problems.iter().filter(|one| one.kind == RouteProblemKind::RingStale { port: 80 }).count()
    };
    assert_eq!((lost(&now), kept(&now), now.problems.len()), (2, 2, 2));
    assert!(!now.has_freed_slots(snapshot.now) && now.has_freed_slots(snapshot.now.plus(READER_GRACE)));
    let then = compile(&later(&snapshot, READER_GRACE), &now.indices);
    assert_eq!((lost(&then), kept(&then)), (0, 0));
    assert!(!then.has_freed_slots(snapshot.now.plus(FLOW_GRACE)), "nothing waits any more");
}

/// Every ring has to be replaced at once.
#[test]
fn ten_thousand_services_lose_a_node_that_had_an_instance_of_each() {
    let named = |number: u32| {
        let name = format!("s{number:05}");
        let vip = IpAddr::V4(Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 43, 0, 0)) + 1 + number));
        let instances = (1..=10).map(|node| instance(&name, node, 2)).collect();
        RoutedService { vip, ..service(&name, 1, instances) }
    };
    let mut snapshot = snapshot((0..10_000).map(named).collect());
    snapshot.routing.nodes = (1..=10).map(node).map(Arc::new).collect();
    let mut current = fresh(&snapshot);
    assert_eq!(current.problems, []);
    edit_node(&mut snapshot, 9, |node| node.status = NodeStatus::Down);
    let changes = Changes { nodes: true, ..Changes::default() };
    update(&snapshot, &mut current, &changes).expect("all rings fit");
    assert_eq!(current.problems, []);
    let image = current.image();
    let gone = |id: &u32| image.backends[id].addr == addr("10.64.10.2");
    assert!(image.rings.values().all(|ring| ring.slots.len() == 509 && !ring.slots.iter().any(gone)));
}

#[test]
fn a_node_without_a_data_path_is_no_tunnel_endpoint() {
    let mut snapshot = snapshot(web());
    let before = fresh(&snapshot);
    let plain = Arc::new(RoutedNode { blocks: Vec::new(), ..node(9) });
    snapshot.routing.nodes = snapshot.routing.nodes.iter().cloned().chain([plain]).collect();
    assert_eq!(fresh(&snapshot).indices.image(), before.indices.image());
}

#[test]
fn a_full_node_table_is_reported() {
    let mut snapshot = snapshot(web());
    let other = |number: u32| {
        let address = IpAddr::V4(Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 78, 0, 0)) + number));
        // These ids come before those of the nodes with instances.
        RoutedNode { id: format!("00000000-0000-0000-0000-{number:012x}").parse().expect("an id"), address, ..node(9) }
    };
    let crowd = (1..abi::maps::NODES_MAX).map(other);
    snapshot.routing.nodes = [node(1)].into_iter().chain(crowd).chain([node(2), node(3)]).map(Arc::new).collect();
    let compilation = fresh(&snapshot);
    let capacity = abi::maps::NODES_MAX;
    let kind = RouteProblemKind::TableFull { table: "node", needed: capacity + 2, capacity };
    assert_eq!(compilation.problems, [RouteProblem { service: "web".to_owned(), kind }]);
    assert_eq!(states(&compilation), ["active"], "no node is reported as down");
    Arc::make_mut(&mut web_of(&mut snapshot).instances[0]).health = Health::Critical;
    let replaced = compile(&snapshot, &compilation.indices);
    let has_new_room = replaced.has_freed_slots(snapshot.now.plus(READER_GRACE));
    assert!(replaced.waits_for_capacity() && !has_new_room, "a ring does not use a node's index");
}

#[test]
fn allowlists_that_overflow_only_together_are_reported() {
    let allow = (0..=abi::maps::SOURCES_MAX / 2).map(|number| IpAddr::V4(Ipv4Addr::from(number)).into());
    let balancing = model::Balancing { allow: allow.collect(), ..model::Balancing::default() };
    let choosy =
        |name, vip| service(name, vip, vec![Instance { balancing: balancing.clone(), ..instance(name, 1, 2) }]);
    let mut snapshot = snapshot(vec![choosy("a", 1)]);
    let mut current = fresh(&snapshot);
    assert_eq!(current.problems, []);
    snapshot.routing.services.insert("b".to_owned(), Arc::new(choosy("b", 2)));
    assert!(update(&snapshot, &mut current, &services_changed(["b"])).is_none(), "the kernel's table takes no more");
    let whole = compile(&snapshot, &current.indices);
    assert!(whole.waits_for_capacity() && whole.image().sources.len() == abi::maps::SOURCES_MAX as usize);
}

/// As [`conflicting_services`], and some instances have guarded host ports, which services may share.
fn guarded_services() -> impl Strategy<Value = Vec<RoutedService>> {
    (conflicting_services(), prop::collection::vec(0..4_u8, 24)).prop_map(|(mut services, guards)| {
        let instances = services.iter_mut().flat_map(|service| &mut service.instances).map(Arc::make_mut);
        for (instance, guard) in instances.zip(guards) {
            remote_ports::advertise(instance);
            match guard {
                0 => remote_ports::enforce(instance),
                1 => instance.balancing.allow = vec!["10.64.0.0/16".parse().expect("a range")],
                _ => {}
            }
        }
        services
    })
}

/// Local allocations: whether each exists, and the host port that forwards to it.
fn arbitrary_endpoints() -> impl Strategy<Value = BTreeMap<IpAddr, LocalEndpoint>> {
    let port = prop::sample::select(vec![None, Some(80), Some(23_000), Some(23_001)]);
    prop::collection::btree_map(2..5_u8, port, 0..3).prop_map(|drawn| {
        let there = drawn.into_iter().map(|(host, port)| {
            // Two allocations never have the same host port.
            let port = port.map(|port| (if port == 80 { port } else { port + 10 * u16::from(host) }, 8080));
            (IpAddr::V4(Ipv4Addr::new(10, 64, 1, host)), endpoint(1, host, port.as_slice()))
        });
        there.collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// A partial compilation yields the same image as a full one, and writes without dangling references.
    #[test]
    fn an_incremental_update_equals_a_full_compilation(
        history in prop::collection::vec(
            (prop_oneof![conflicting_services(), guarded_services()], prop::collection::btree_set(0..4_usize, 0..3), arbitrary_endpoints(), 0..9_usize, 0..3_u64),
            1..8,
        ),
    ) {
        let mut snapshot = snapshot(Vec::new());
        enable_ipv6(&mut snapshot);
        let mut current = fresh(&snapshot);
        let mut maps = Maps { image: MapImage::default(), slots: BTreeMap::new(), heads: BTreeMap::new() };
        diff(&MapImage::default(), current.image()).writes.iter().for_each(|write| maps.apply(write));
        for (drawn, others, endpoints, node, seconds) in history {
            snapshot.now = snapshot.now.plus(Duration::from_secs(seconds));
            let before = snapshot.clone();
            for other in others {
                let name = format!("s{}", other + 1);
                match drawn.iter().find(|service| service.name == name) {
                    Some(service) => drop(snapshot.routing.services.insert(name, Arc::new(service.clone()))),
                    None => drop(snapshot.routing.services.remove(&name)),
                }
            }
            snapshot.endpoints = endpoints;
            edit_node(&mut snapshot, node, |node| {
                node.status = if node.status == NodeStatus::Down { NodeStatus::Ready } else { NodeStatus::Down };
            });
            let changes = Changes {
                services: before
                    .routing
                    .services_changed(&snapshot.routing)
                    .filter_map(|(old, new)| Some(old.or(new)?.name.clone()))
                    .collect(),
                endpoints: before.endpoints.keys().chain(snapshot.endpoints.keys()).copied().collect(),
                nodes: before.routing.nodes != snapshot.routing.nodes,
                intentions: false,
            };
            let whole = compile(&snapshot, &current.indices);
            match update(&snapshot, &mut current, &changes) {
                Some(delta) => {
                    for write in &delta.writes {
                        maps.apply(write);
                        maps.check()?;
                    }
                    prop_assert_eq!(current.image(), whole.image());
                    prop_assert_eq!(&current.services, &whole.services);
                    for service in &whole.services {
                        let ports = |of: &Compilation| of.frontends_of(service).cloned().collect::<Vec<_>>();
                        prop_assert_eq!(ports(&current), ports(&whole));
                    }
                    let message = |compilation: &Compilation| {
                        let mut message: Vec<String> = compilation.problems.iter().map(ToString::to_string).collect();
                        message.sort();
                        message
                    };
                    prop_assert_eq!(message(&current), message(&whole));
                }
                None => {
                    diff(current.image(), whole.image()).writes.iter().for_each(|write| maps.apply(write));
                    current = whole;
                }
            }
            prop_assert_eq!(&maps.loaded(), current.image());
        }
    }
}

#[test]
fn local_allocation_changes_are_compiled_incrementally() {
    let mut snapshot = snapshot([web(), vec![service("zeta", 2, vec![instance("zeta", 2, 9)])]].concat());
    let mut current = fresh(&snapshot);
    let mut follow = |snapshot: &Snapshot, changes: Changes| {
        let whole = compile(snapshot, &current.indices);
        let writes = update(snapshot, &mut current, &changes).expect("the update is incremental").writes;
        assert_eq!(current.image(), whole.image());
        writes.len()
    };
    let here = ip("10.64.1.7");
    let endpoints = || Changes { endpoints: [here].into(), ..Changes::default() };
    snapshot.endpoints.insert(here, endpoint(1, 7, &[(23_000, 8080)]));
    assert_eq!(
        follow(&snapshot, endpoints()),
        9,
        "an endpoint; of each protocol a backend, a slab, a head, a frontend"
    );
    let new = service("new", 3, vec![instance("new", 1, 7)]);
    snapshot.routing.services.insert("new".to_owned(), Arc::new(new));
    assert_eq!(follow(&snapshot, services_changed(["new"])), 5, "a backend, a slab, a head, a frontend, its echoes");
    snapshot.routing.services.remove("new");
    assert_eq!(follow(&snapshot, services_changed(["new"])), 4, "nothing is left but what flows remember");
    snapshot.endpoints.clear();
    assert_eq!(follow(&snapshot, endpoints()), 7);
    edit_node(&mut snapshot, 1, |node| node.status = NodeStatus::Down);
    let nodes = || Changes { nodes: true, ..Changes::default() };
    assert_eq!(follow(&snapshot, nodes()), 8, "two services lose an instance, and the node its entries");
    snapshot.neighbours.insert(node(3).address, [9; 6]);
    assert_eq!(follow(&snapshot, nodes()), 1);
}

#[test]
fn a_static_port_follows_its_successor_and_returns_without_it() {
    let old = ip("10.64.1.9");
    let new = ip("10.64.1.2");
    let mut snapshot = snapshot(Vec::new());
    snapshot.endpoints.insert(old, endpoint(1, 9, &[(7000, 8080)]));
    let mut current = fresh(&snapshot);
    let changes = Changes { endpoints: [new].into(), ..Changes::default() };

    snapshot.endpoints = [(old, endpoint(1, 9, &[])), (new, endpoint(1, 2, &[(7000, 8080)]))].into();
    update(&snapshot, &mut current, &changes).expect("the update is incremental");
    assert_eq!(behind(current.image(), key("10.77.0.11", 7000)), addresses(["10.64.1.2"]));

    snapshot.endpoints = [(old, endpoint(1, 9, &[(7000, 8080)]))].into();
    update(&snapshot, &mut current, &changes).expect("the update is incremental");
    assert_eq!(behind(current.image(), key("10.77.0.11", 7000)), addresses(["10.64.1.9"]));
}

#[test]
fn ids_are_freed_after_the_grace_period() {
    let mut snapshot = snapshot(web());
    let mut current = fresh(&snapshot);
    web_of(&mut snapshot).instances.truncate(2);
    update(&snapshot, &mut current, &services_changed(["web"])).expect("one service is enough");
    assert!(current.sweep(snapshot.now.plus(FLOW_GRACE / 2)).is_empty());
    let after = later(&snapshot, FLOW_GRACE);
    assert_eq!(current.sweep(after.now).writes.len(), 1);
    assert_eq!(current.image(), compile(&after, &current.indices).image());
}

#[test]
fn a_change_of_one_instance_is_written_and_nothing_else_is_looked_at() {
    let mut snapshot = snapshot([web(), vec![service("zeta", 2, vec![instance("zeta", 2, 9)])]].concat());
    let mut current = fresh(&snapshot);
    Arc::make_mut(&mut web_of(&mut snapshot).instances[1]).draining = true;
    let mut again = |snapshot: &Snapshot| update(snapshot, &mut current, &services_changed(["web"]));
    let delta = again(&snapshot).expect("one service is enough");
    assert_eq!(delta.writes.len(), 3, "a flag, a slab, a head: {delta:?}");
    assert!(again(&snapshot).expect("again").is_empty());
    web_of(&mut snapshot).vip = ip("10.43.0.2");
    let before = current.clone();
    assert_eq!(update(&snapshot, &mut current, &services_changed(["web"])), None, "another service's address");
    assert_eq!(current, before);
}

#[test]
fn frontends_are_reached_by_either_family_unless_the_service_takes_one() {
    let mut services = web();
    services[0].instances.iter_mut().for_each(|instance| Arc::make_mut(instance).tags.push(KERNEL_PORT_TAG.to_owned()));
    let mut snapshot = snapshot(services);
    let ipv6_prefix = model::MappedIpv6Prefix::from_bytes([0xfd, 1, 2, 3, 4, 5, 0, 0, 0, 0, 0, 0]);
    snapshot.routing.ipv6_prefix = Some(ipv6_prefix);
    if let Some(uplink) = &mut snapshot.uplink {
        uplink.address_ipv6 = Some("2001:db8::11".parse().expect("an address"));
        uplink.secondary_addresses_ipv6 = ["2001:db8::12".parse().expect("an address")].into();
    }
    let served = |compilation: &Compilation| -> BTreeSet<IpAddr> {
        compilation.services[0].frontends.iter().map(|frontend| frontend.address).collect()
    };
    let ipv4 = BTreeSet::from([ip("10.43.0.1"), ip("10.77.0.11")]);
    let ipv6 = BTreeSet::from([ip("fd01:203:405::a2b:1"), ip("2001:db8::11"), ip("2001:db8::12")]);
    let mut both = fresh(&snapshot);
    assert_eq!(served(&both), &ipv4 | &ipv6);
    let uplink = both.image().uplink;
    assert_eq!(std::net::Ipv6Addr::from(uplink.external_ipv6).to_string(), "2001:db8::11");
    assert_eq!(uplink.ipv6_prefix.map_ipv4(addr("10.43.0.1")), ipv6_prefix.map(Ipv4Addr::new(10, 43, 0, 1)).into());
    let further = both.image().map_key(ip("2001:db8::12")).expect("it is known");
    let vip = both.image().vips[&VipKey { addr: further, ..key("0.0.0.0", 80) }];
    assert_eq!(
        vip.flags,
        abi::VIP_NODE_ADDR | abi::VIP_ONLY_IPV6 | abi::VIP_REDISPATCH,
        "the surrogate is not listed as a frontend"
    );
    let mut moved = snapshot.clone();
    moved.uplink.as_mut().expect("an uplink").secondary_addresses_ipv6 = ["2001:db8::13".parse().expect("one")].into();
    assert_eq!(update(&moved, &mut both, &services_changed(["web"])), None, "all ports are affected");
    let cases = [(model::Families::Ipv4, ipv4, abi::VIP_ONLY_IPV4), (model::Families::Ipv6, ipv6, abi::VIP_ONLY_IPV6)];
    for (families, addresses, flag) in cases {
        for instance in web_of(&mut snapshot).instances.iter_mut().map(Arc::make_mut) {
            instance.balancing.families = families;
        }
        let compilation = fresh(&snapshot);
        assert_eq!(served(&compilation), addresses, "{families:?}");
        assert!(compilation.image().vips.values().all(|vip| vip.flags & flag != 0));

        let observed = crate::Observed {
            src: ip("10.64.1.9"),
            dst: (ip("10.77.0.11"), 80).into(),
            proto: Proto::Tcp,
            is_syn: true,
            hash: 0,
            client_hash: 0,
            affinity_backend: None,
            flow_backend: None,
        };
        let traced = crate::trace::backend(&observed, compilation.image());
        assert_eq!(traced.is_some(), families.has_ipv4(), "a trace finds only a backend that the kernel would choose");
    }
}

#[test]
fn a_program_at_one_ipv6_address_keeps_its_port_there_alone() {
    let mut services = web();
    services[0].instances.iter_mut().for_each(|instance| Arc::make_mut(instance).tags.push(KERNEL_PORT_TAG.to_owned()));
    let mut snapshot = snapshot(services);
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(23_000, 8080)]));
    let further = ["2001:db8::12", "2001:db8::13"].map(|one| one.parse().expect("an address"));
    let uplink = snapshot.uplink.as_mut().expect("an uplink");
    uplink.secondary_addresses_ipv6 = further.into();
    uplink.held_ipv6 = [80, 23_000].map(|port| (further[0], KernelPort { port, proto: Proto::Tcp })).into();
    let compilation = fresh(&snapshot);
    let image = compilation.image();
    let known = further.map(|address| image.map_key(address.into()).expect("it is known"));
    for port in [80, 23_000] {
        let is_served = |addr| image.vips.contains_key(&VipKey { addr, ..key("0.0.0.0", port) });
        assert_eq!([known[0], known[1], addr("10.77.0.11")].map(is_served), [false, true, true], "{port}");
    }
    let reported: Vec<&str> = compilation.problems.iter().map(|problem| problem.service.as_str()).collect();
    assert!(
        reported.len() == 2 && reported[0] == "web" && reported[1].starts_with("allocation"),
        "{:?}",
        compilation.problems
    );
}

#[test]
fn a_label_limits_a_host_port_to_one_protocol_also_after_a_restart() {
    for (ending, expected) in [(model::alloc::TCP_ONLY, [true, false]), (model::alloc::UDP_ONLY, [false, true])] {
        let mut snapshot = snapshot(web());
        let mut local = endpoint(1, 2, &[(23_000, 8080)]);
        local.ports[0].label = ending.to_owned();
        snapshot.endpoints.insert(ip("10.64.1.2"), local.clone());
        let compilation = fresh(&snapshot);
        let is_served = |proto| compilation.image().vips.contains_key(&VipKey { proto, ..key("10.77.0.11", 23_000) });
        assert_eq!([abi::PROTO_TCP, abi::PROTO_UDP].map(is_served), expected);
        assert_eq!(crate::host_ports(compilation.image())[&ip("10.64.1.2")], local.ports);
    }
}

#[test]
fn a_program_at_a_second_address_keeps_its_port_against_a_host_port() {
    let mut snapshot = snapshot(web());
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(2222, 8080)]));
    let uplink = snapshot.uplink.as_mut().expect("an uplink");
    uplink.secondary_addresses = [Ipv4Addr::new(10, 77, 0, 51)].into();
    uplink.held_ports = [(ip("10.77.0.51"), KernelPort { port: 2222, proto: Proto::Tcp })].into();
    let compilation = fresh(&snapshot);
    let is_served = |address| compilation.image().vips.contains_key(&key(address, 2222));
    assert_eq!(["10.77.0.11", "10.77.0.51"].map(is_served), [true, false]);
    assert_eq!(compilation.problems[0].kind, RouteProblemKind::PortHeldAt((ip("10.77.0.51"), 2222).into()));
}

#[test]
fn a_program_at_the_first_ipv6_address_keeps_its_port_there_and_ipv4_is_served() {
    let mut services = web();
    services[0].instances.iter_mut().for_each(|instance| Arc::make_mut(instance).tags.push(KERNEL_PORT_TAG.to_owned()));
    let mut snapshot = snapshot(services);
    snapshot.routing.ipv6_prefix = Some(model::MappedIpv6Prefix::from_bytes([0xfd, 1, 2, 3, 4, 5, 0, 0, 0, 0, 0, 0]));
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(23_000, 8080)]));
    let first = "2001:db8::11".parse().expect("an address");
    let uplink = snapshot.uplink.as_mut().expect("an uplink");
    uplink.address_ipv6 = Some(first);
    let free = fresh(&snapshot);
    let uplink = snapshot.uplink.as_mut().expect("an uplink");
    uplink.held_ipv6 = [80, 23_000].map(|port| (first, KernelPort { port, proto: Proto::Tcp })).into();
    let current = fresh(&snapshot);
    let families = |compilation: &Compilation, port| {
        let frontend_key = key("10.77.0.11", port);
        [false, true].map(|is_ipv6| compilation.image().frontend_for(&frontend_key, is_ipv6).is_some())
    };
    for port in [80, 23_000] {
        assert_eq!((families(&free, port), families(&current, port)), ([true; 2], [true, false]), "{port}");
    }
    let reported: Vec<&RouteProblemKind> = current.problems.iter().map(|problem| &problem.kind).collect();
    let kind = |port| RouteProblemKind::PortHeldAt((first, port).into());
    assert_eq!(reported, [&kind(80), &kind(23_000)]);
}

#[test]
fn a_tag_may_name_an_additional_ipv6_address_of_a_node_and_not_the_first_alone() {
    let mut snapshot = snapshot(web());
    snapshot.routing.ipv6_prefix = Some(model::MappedIpv6Prefix::from_bytes([0xfd, 1, 2, 3, 4, 5, 0, 0, 0, 0, 0, 0]));
    let uplink = snapshot.uplink.as_mut().expect("an uplink");
    uplink.address_ipv6 = Some("2001:db8::11".parse().expect("an address"));
    uplink.secondary_addresses_ipv6 = ["2001:db8::12".parse().expect("an address")].into();
    let mut compiled = |tags: &[&str]| {
        for instance in &mut web_of(&mut snapshot).instances {
            Arc::make_mut(instance).tags = tags.iter().map(|tag| format!("urlprefix-{tag}:80 proto=tcp")).collect();
        }
        fresh(&snapshot)
    };
    let served = |compilation: &Compilation| {
        let kernel_ports =
            compilation.services[0].frontends.iter().filter(|frontend| frontend.source == FrontendSource::KernelPort);
        kernel_ports.map(|frontend| frontend.address.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(served(&compiled(&["[2001:db8::12]"])), ["2001:db8::12"]);
    assert_eq!(served(&compiled(&["[2001:db8::13]"])), [""; 0], "another node's");
    assert_eq!(served(&compiled(&["10.77.0.11"])), ["10.77.0.11"]);
    let both = compiled(&["[2001:db8::11]", "10.77.0.11"]);
    assert_eq!((served(&both).join(" "), both.problems.len()), ("10.77.0.11 2001:db8::11".to_owned(), 0));
    let alone = compiled(&["[2001:db8::11]"]);
    assert!(!alone.image().vips.contains_key(&key("10.77.0.11", 80)), "others may have the port by IPv4");
    let first = "2001:db8::11".parse().expect("an address");
    let kind = RouteProblemKind::FirstIpv6 { port: 80, first, own: ip("10.77.0.11") };
    assert_eq!(alone.problems, [RouteProblem { service: "web".to_owned(), kind }]);
}

#[test]
fn clients_of_each_family_are_balanced_over_the_instances_that_accept_it() {
    let mut services = web();
    services[0].instances.iter_mut().for_each(|instance| Arc::make_mut(instance).tags.push(KERNEL_PORT_TAG.to_owned()));
    let external = Arc::make_mut(&mut services[0].instances[2]);
    (external.network, external.address) = (InstanceNetwork::External, ip("192.0.2.9"));
    external.balancing.families = model::Families::Ipv4;
    let mut snapshot = snapshot(services);
    snapshot.routing.ipv6_prefix = Some(model::MappedIpv6Prefix::from_bytes([0xfd, 1, 2, 3, 4, 5, 0, 0, 0, 0, 0, 0]));
    let compilation = fresh(&snapshot);
    let image = compilation.image();
    for frontend_key in [key("10.43.0.1", 80), key("10.77.0.11", 80)] {
        assert_eq!(image.vips[&frontend_key].flags & abi::VIP_ONLY_IPV4, abi::VIP_ONLY_IPV4);
        assert_eq!(behind(image, frontend_key), addresses(["10.64.1.2", "10.64.2.2", "192.0.2.9"]));
        assert_eq!(behind(image, frontend_key.for_ipv6()), addresses(["10.64.1.2", "10.64.2.2"]));
    }
    let ring_of = |address: &str| {
        let mut frontends = compilation.services[0].frontends.iter();
        frontends.find(|frontend| frontend.address == ip(address)).map(|frontend| frontend.ring)
    };
    assert_eq!(ring_of("10.43.0.1"), Some(image.vips[&key("10.43.0.1", 80)].ring));
    assert_eq!(ring_of("fd01:203:405::a2b:1"), Some(image.vips[&key("10.43.0.1", 80).for_ipv6()].ring));
    let echo = VipKey { proto: abi::PROTO_ICMP, ..key("10.43.0.1", 0) };
    assert_eq!(image.vips[&echo].flags, abi::VIP_ECHO, "pings of either family are answered");

    web_of(&mut snapshot).instances.pop();
    let alike = compile(&snapshot, &compilation.indices);
    assert_eq!(alike.image().vips[&key("10.43.0.1", 80)].flags & abi::VIP_ONLY_IPV4, 0);
    assert!(!alike.image().vips.contains_key(&key("10.43.0.1", 80).for_ipv6()));
}

fn enable_ipv6(snapshot: &mut Snapshot) {
    snapshot.routing.ipv6_prefix = Some(model::MappedIpv6Prefix::from_bytes([0xfd, 1, 2, 3, 4, 5, 0, 0, 0, 0, 0, 0]));
    let uplink = snapshot.uplink.as_mut().expect("an uplink");
    uplink.address_ipv6 = Some("2001:db8::11".parse().expect("an address"));
}

#[test]
fn an_external_ipv6_instance_gets_a_surrogate_where_reachable() {
    let external = |address: &str| {
        let address = ip(address);
        let network = InstanceNetwork::External;
        let balancing =
            model::Balancing { families: model::Families::of_address(address), ..model::Balancing::default() };
        Instance { address, network, balancing, ..instance("db", 9, 2) }
    };
    let mut snapshot = snapshot(vec![service("db", 1, vec![external("2001:db8::9"), external("192.0.2.9")])]);
    let without = fresh(&snapshot);
    let kind = RouteProblemKind::NoIpv6Uplink { address: "2001:db8::9".parse().expect("an address") };
    assert_eq!(without.problems, [RouteProblem { service: "db".to_owned(), kind }]);
    assert_eq!(behind(without.image(), key("10.43.0.1", 80)), addresses(["192.0.2.9"]));

    enable_ipv6(&mut snapshot);
    let mut current = fresh(&snapshot);
    let address = Ip6::from("2001:db8::9".parse::<Ipv6Addr>().expect("an address"));
    let surrogate = BTreeSet::from([address.surrogate().into()]);
    assert_eq!(current.image().external_ipv6, [(address.surrogate(), address)].into());
    let frontend_key = key("10.43.0.1", 80);
    assert_eq!(behind(current.image(), frontend_key), addresses(["192.0.2.9"]));
    assert_eq!(behind(current.image(), frontend_key.for_ipv6()), surrogate);
    assert_eq!(current.problems, []);

    // Another service has the same machine, and keeps it.
    let too = Instance { service: "too".to_owned(), ..external("2001:db8::9") };
    snapshot.routing.services.insert("too".to_owned(), Arc::new(service("too", 2, vec![too])));
    for (gone, left) in [("none", 1), ("db", 1), ("too", 0)] {
        snapshot.routing.services.remove(gone);
        update(&snapshot, &mut current, &services_changed(["db", "too"])).expect("the update is incremental");
        assert_eq!(current.image().external_ipv6.len(), left, "{gone}");
    }
    // On the node itself, it is one of the node's own.
    snapshot.routing.services.insert("db".to_owned(), Arc::new(service("db", 1, vec![external("2001:db8::11")])));
    let own = fresh(&snapshot);
    assert_eq!(behind(own.image(), frontend_key), addresses(["10.77.0.11"]));
    assert_eq!(own.image().backends[&1].flags, BACKEND_LOCAL | abi::BACKEND_HOST);
}

#[test]
fn policies_are_written_before_their_frontends() {
    let mut services = web();
    let allow = ["10.0.0.0/8", "192.0.2.7/32", "2001:db8::/32"].iter().filter_map(|range| range.parse().ok()).collect();
    let balancing =
        model::Balancing { direct: true, affinity: Duration::from_secs(600), allow, ..model::Balancing::default() };
    Arc::make_mut(&mut services[0].instances[0]).balancing = balancing;
    Arc::make_mut(&mut services[0].instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
    let compilation = fresh(&snapshot(services));
    let image = compilation.image();
    let mut remembered_by = BTreeSet::new();
    for frontend_key in [key("10.43.0.1", 80), key("10.77.0.11", 80)] {
        let value = image.vips[&frontend_key];
        assert_eq!(value.flags & abi::VIP_POLICY, abi::VIP_POLICY);
        let flags = abi::POLICY_DSR | abi::POLICY_SOURCES;
        let policy = image.policies[&value.ring];
        assert_eq!((policy.affinity, policy.flags), (600, flags));
        assert!(image.backends.values().all(|backend| backend.service == policy.service));
        remembered_by.insert(policy.original_dst);
        let of = |(source, len): &(abi::Source, u8)| {
            (source.frontend == u64::from(value.ring)).then(|| (Ipv6Addr::from(source.addr).to_string(), *len))
        };
        let sources: Vec<_> = image.sources.iter().filter_map(of).collect();
        let wanted = [("::ffff:10.0.0.0", 104), ("::ffff:192.0.2.7", 128), ("2001:db8::", 32)];
        let found = |(range, len): (&str, u8)| sources.contains(&(range.to_owned(), len));
        assert!(sources.len() == wanted.len() && wanted.into_iter().all(found), "{sources:?}");
    }
    assert_eq!(remembered_by.len(), 2, "each has its own instances");
    let writes = diff(&MapImage::default(), image).writes;
    let at = |wanted: fn(&Write) -> bool| writes.iter().position(wanted);
    let last = writes.iter().rposition(|write| matches!(write, Write::SetSource(..) | Write::SetPolicy(..)));
    assert!(last < at(|write| matches!(write, Write::SetVip(..))), "the allowlist is written before the frontend");
    let plain = compile(&snapshot(web()), &compilation.indices);
    assert!(plain.image().policies.is_empty() && plain.image().sources.is_empty());
}
