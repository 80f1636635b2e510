//! Tests the view of other networks and regions, from node 1. Node 3 is in the network `far`.

use super::*;
use crate::mesh::{MeshInput, MeshTables, ServiceConfig};
use crate::sites::{Localizer, Plans, View, WHOLE};
use model::federation::{DeclaredPolicy, Import, ImportScope, InstanceGroup, RegionGateway, RoutedRegion};
use model::node::topology::{GatewayRole, Topology};
use model::service::region_policy::RegionPolicy;

const IMPORT_VIP: &str = "10.43.9.9";

struct NoEntries;

impl ServiceConfig for NoEntries {
    fn needs_proxy(&self, _: &str) -> bool {
        false
    }

    fn is_http(&self, _: &str) -> bool {
        false
    }

    fn has_gateway(&self, _: &str) -> bool {
        false
    }
}

struct World {
    routing: RoutingSnapshot,
    localizer: Localizer,
    tables: MeshTables,
}

fn placed(number: u8, network: &str, advertise: Option<&str>) -> RoutedNode {
    let gateway = (number != 2).then(|| GatewayRole { port: 8443, advertise: advertise.map(|at| at.parse().unwrap()) });
    RoutedNode { meta: Topology { network: network.to_owned(), gateway }.meta().collect(), ..node(number) }
}

fn tables_of(tables: &mut MeshTables, view: &View) {
    let node_id = node(1).id;
    let routing = &view.direct;
    let sites = &view.sites;
    tables.update(&MeshInput { node_id, routing, sites, config: &NoEntries, rules: None, node_ports: Vec::new() });
}

impl World {
    /// The region `eu` exports `web`.
    fn new() -> Self {
        // Private addresses repeat between networks.
        let far = RoutedNode { address: node(2).address, ..placed(3, "far", None) };
        let nodes = [placed(1, "", Some("192.0.2.1:8443")), placed(2, "", None), far];
        let mut routing = RoutingSnapshot { nodes: nodes.map(Arc::new).into(), ..RoutingSnapshot::default() };
        let gateways = vec![RegionGateway { node_id: node(9).id, address: None }];
        let region = RoutedRegion { name: "eu".to_owned(), gateways, is_reachable: true, ..RoutedRegion::default() };
        let group = InstanceGroup {
            datacenter: "paris".to_owned(),
            port: 9000,
            has_every_port: false,
            tags: vec!["urlprefix-bank.test/".to_owned()],
            meta: BTreeMap::new(),
            health: Health::Passing,
            count: 1,
            weight: 1,
        };
        let vips = [(ImportScope::default(), ip(IMPORT_VIP))].into();
        let groups = vec![group];
        let modified_at_index = Default::default();
        let import = Import { region: "eu".to_owned(), service: "web".to_owned(), groups, vips, modified_at_index };
        routing.federation.regions.insert("eu".to_owned(), Arc::new(region));
        routing.federation.imports.insert(import.key(), Arc::new(import));
        Self { routing, localizer: Localizer::new(node(1).id), tables: MeshTables::default() }
    }

    fn set_policy(&mut self, key: &str, value: &str) {
        let policy = RegionPolicy::parse(&[(key.to_owned(), value.to_owned())].into()).unwrap().unwrap();
        let tags = vec!["urlprefix-/declared".to_owned()];
        let allow = vec!["192.0.2.0/24".parse().unwrap()];
        let declared = DeclaredPolicy { service: "web".to_owned(), policy, tags, allow };
        self.routing.federation.policies.insert("web".to_owned(), Arc::new(declared));
    }

    /// Gives `web` these instances, and checks that incremental results equal fresh ones.
    fn run(&mut self, instances: Vec<Instance>) -> View {
        self.routing.services.insert("web".to_owned(), Arc::new(service("web", 1, instances)));
        let federation = &self.routing.federation;
        let plan = |declared: &Arc<DeclaredPolicy>| ("web".to_owned(), declared.policy.plan("web", federation));
        let plans: Plans = Arc::new(federation.policies.values().map(plan).collect());
        let view = self.localizer.update(&self.routing, &plans);
        let mut fresh = MeshTables::default();
        assert_eq!(view, Localizer::new(node(1).id).update(&self.routing, &plans));
        tables_of(&mut self.tables, &view);
        tables_of(&mut fresh, &view);
        assert_eq!(self.tables.image(), fresh.image());
        view
    }

    /// Whether connections to the address are redirected, and refused without the mesh proxy.
    fn redirection(&self, address: IpAddr) -> Option<(bool, bool)> {
        let IpAddr::V4(address) = address else { return None };
        self.tables.image().port(address, 80).map(|port| (port.is_redirected, port.is_strict))
    }
}

fn serving(routing: &RoutingSnapshot) -> BTreeMap<IpAddr, u16> {
    let instances = routing.services["web"].instances.iter().filter(|one| one.is_active() && one.weight > 0);
    instances.map(|one| (one.address, one.weight)).collect()
}

fn critical(instance: &Instance) -> Instance {
    Instance { health: Health::Critical, ..instance.clone() }
}

#[test]
fn a_service_fails_over_to_the_far_network_then_to_another_region_and_returns() {
    let mut world = World::new();
    let near = instance("web", 2, 5);
    let far = instance("web", 3, 5);
    let vip = service("web", 1, Vec::new()).vip;
    world.set_policy("mesh.failover", "eu");
    for _ in 0..2 {
        let view = world.run(vec![near.clone(), far.clone()]);
        assert_eq!((serving(&view.balanced), world.redirection(vip)), ([(near.address, 1)].into(), None));
        assert_eq!((view.direct.nodes.len(), view.direct.services["web"].instances.len()), (2, 1));
        assert_eq!([far.address, ip(IMPORT_VIP)].map(|address| world.redirection(address)), [Some((true, true)); 2]);

        let view = world.run(vec![critical(&near), far.clone()]);
        assert_eq!((serving(&view.balanced), world.redirection(vip)), ([(far.address, 1)].into(), Some((true, true))));
        assert_eq!(view.sites.services["web"].networks, [("far".to_owned(), WHOLE)].into());

        let view = world.run(vec![critical(&near), critical(&far)]);
        assert_eq!(serving(&view.balanced), [(ip(IMPORT_VIP), WHOLE)].into());
        assert!(view.sites.services["web"].is_failed_over && serving(&view.direct).is_empty());
    }
    let view = world.run(Vec::new());
    let [remote_endpoint] = &view.balanced.services["web"].instances[..] else { panic!("{view:?}") };
    assert_eq!(
        (remote_endpoint.port, &*remote_endpoint.tags[0], remote_endpoint.tags.len()),
        (9000, "urlprefix-/declared", 1)
    );
    assert_eq!(remote_endpoint.balancing.allow.len(), 1, "the route stays closed to other clients");
}

#[test]
fn a_region_whose_instances_have_no_port_takes_nothing_over() {
    let mut world = World::new();
    world.set_policy("mesh.failover", "eu");
    let import = world.routing.federation.imports.get_mut(&("eu".to_owned(), "web".to_owned())).unwrap();
    Arc::make_mut(import).groups[0].port = 0;
    assert!(!world.run(Vec::new()).sites.services["web"].is_failed_over);
}

#[test]
fn weights_apply_only_while_gateways_connect() {
    let mut world = World::new();
    let one = instance("web", 1, 5);
    let two = Instance { weight: 2, ..instance("web", 2, 5) };
    world.set_policy("mesh.regions", "local=90, eu=10");
    let view = world.run(vec![one.clone(), two.clone()]);
    let expected = [(one.address, 18_000), (two.address, 36_000), (ip(IMPORT_VIP), 6_000)];
    assert_eq!(serving(&view.balanced), expected.into());
    assert_eq!(world.redirection(view.direct.services["web"].vip), Some((true, false)), "local ones need no process");
    assert!(!view.sites.services["web"].is_failed_over);

    world.routing.nodes = [placed(1, "", None), placed(2, "", None), placed(3, "far", None)].map(Arc::new).into();
    let view = world.run(vec![one.clone(), two.clone()]);
    assert_eq!(serving(&view.balanced), [(one.address, 1), (two.address, 2)].into(), "both sides are behind NAT");
    assert!(serving(&world.run(vec![instance("web", 3, 5)]).regional).is_empty());
}

#[test]
fn a_far_instance_in_its_nodes_network_gets_an_address_that_is_unique() {
    let mut world = World::new();
    let far = Instance { address: node(2).address, network: InstanceNetwork::Host, ..instance("web", 3, 5) };
    let view = world.run(vec![far]);
    let overlay = model::overlay_address(&node(3).blocks).unwrap();
    assert_eq!((serving(&view.regional), serving(&view.direct)), ([(overlay, 1)].into(), BTreeMap::new()));
    let ranges = view.sites.remote_ranges(&world.routing.federation);
    assert!([overlay, ip(IMPORT_VIP)].iter().all(|address| ranges.iter().any(|range| range.contains(address))));
}

#[test]
fn without_gateways_and_networks_the_view_is_the_routing_itself() {
    let mut world = World::new();
    world.run(vec![instance("web", 3, 5)]);
    world.routing.nodes = [1, 2, 3].map(|number| Arc::new(node(number))).into();
    let view = world.run(vec![instance("web", 3, 5)]);
    assert!([view.direct, view.regional, view.balanced].iter().all(|it| it.services.ptr_eq(&world.routing.services)));
    assert!(world.tables.image().ports.is_empty());
}
