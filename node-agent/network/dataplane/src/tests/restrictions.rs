//! Compares the maps of two nodes with a plain model of who may call what, for generated namespaces, jobs and intentions.

use super::intentions::{may_call, may_connect};
use super::*;
use model::{Advertised, MeshPolicy, Restrictions, RoutedAlloc, RoutedIntention, namespace};

const NAMESPACES: [&str; 4] = ["default", "shop", "staging", "ci"];
const SERVICE_PORT: u16 = 8080;
/// No service has it, and no host port leads to it.
const PRIVATE_PORT: u16 = 9000;
/// No service has it, and a host port leads to it.
const OPEN_PORT: u16 = 9100;
const CLIENT_PORT: u16 = 40_000;

#[derive(Clone, Debug)]
struct Task {
    namespace: &'static str,
    service: Option<&'static str>,
    has_static_port: bool,
    has_kernel_port: bool,
}

#[derive(Clone, Debug)]
struct World {
    /// By the number of the node and that of the address there.
    tasks: BTreeMap<(u8, u8), Task>,
    /// The calling namespace and the called one.
    allowed: BTreeSet<(&'static str, &'static str)>,
    intentions: BTreeMap<(String, String), bool>,
}

impl Task {
    fn key(&self) -> Option<String> {
        Some(namespace::key(self.namespace, self.service?).into_owned())
    }
}

impl World {
    fn admits(&self, caller: &Task, called: &Task, port: u16) -> bool {
        let is_open =
            caller.namespace == called.namespace || self.allowed.contains(&(caller.namespace, called.namespace));
        let Some(service) = called.key().filter(|_| port == SERVICE_PORT) else {
            return is_open || port == OPEN_PORT;
        };
        let source = caller.key().unwrap_or_default();
        let intention = |from: &str, to: &str| self.intentions.get(&(from.to_owned(), to.to_owned())).copied();
        if let Some(allows) = intention(&source, &service).or(intention("*", &service)) {
            return allows;
        }
        let is_denied = intention(&source, "*").or(intention("*", "*")) == Some(false);
        !is_denied && (is_open || called.has_static_port || called.has_kernel_port)
    }

    fn policy(&self) -> MeshPolicy {
        let lists = NAMESPACES.map(|name| {
            Vec::from_iter(self.allowed.iter().filter(|(_, to)| *to == name).map(|(from, _)| (*from).to_owned()))
        });
        let namespaces = Vec::from_iter(NAMESPACES.into_iter().zip(lists.iter().map(Vec::as_slice)));
        let restrictions = Restrictions::new(&namespaces, self.intentions.values().any(|allows| !allows));
        MeshPolicy { restrictions: Arc::new(restrictions), ..MeshPolicy::default() }
    }

    fn snapshot(&self, number: u8) -> Snapshot {
        let mut by_service: BTreeMap<String, Vec<Instance>> = BTreeMap::new();
        let mut allocs = Vec::new();
        for (&(node_number, host), task) in &self.tasks {
            let mut one = instance(&task.key().unwrap_or_default(), node_number, host);
            allocs.push(RoutedAlloc {
                id: one.alloc_id,
                address: one.address,
                services: Vec::from_iter(task.key()),
                guarded: Vec::new(),
                namespace: task.namespace.to_owned(),
                open_ports: vec![OPEN_PORT],
                is_lost: false,
                announced_ports: Vec::new(),
            });
            one.port = SERVICE_PORT;
            // Containers in the default network mode are listed at their host ports, and groups in mode `bridge` are not.
            if host % 2 == 0 {
                one.advertised_addr = Some(Advertised::Address((node(node_number).address, host_port(host)).into()));
            } else {
                one.balancing.hidden_host_port = Some(host_port(host));
            }
            one.balancing.has_static_port = task.has_static_port;
            let tag = format!("urlprefix-:{} proto=tcp", 5000 + u16::from(node_number * 10 + host));
            one.tags = Vec::from_iter(task.has_kernel_port.then_some(tag));
            if let Some(key) = task.key() {
                by_service.entry(key).or_default().push(one);
            }
        }

        let vip = |key: &str| 1 + keys().iter().position(|known| known == key).expect("a known service") as u8;
        let services = by_service.into_iter().map(|(key, instances)| service(&key, vip(&key), instances));
        let mut snapshot = Snapshot { node_id: node(number).id, ..snapshot(services.collect()) };
        snapshot.routing.allocs = allocs.into_iter().map(|alloc| (alloc.id, Arc::new(alloc))).collect();
        snapshot.routing.mesh.policy = Arc::new(self.policy());
        for ((source, destination), allow) in self.intentions.clone() {
            let sides = (source.clone(), destination.clone());
            let intention = RoutedIntention { source, destination, allow, permissions: String::new() };
            snapshot.routing.mesh.intentions.insert(sides, Arc::new(intention));
        }
        snapshot
    }
}

fn host_port(host: u8) -> u16 {
    20_000 + u16::from(host)
}

fn address((number, host): (u8, u8)) -> IpAddr {
    IpAddr::from([10, 64, number, host])
}

fn keys() -> Vec<String> {
    NAMESPACES.iter().flat_map(|space| ["web", "db"].map(|name| namespace::key(space, name).into_owned())).collect()
}

fn arbitrary_world() -> impl Strategy<Value = World> {
    let namespace = || prop::sample::select(NAMESPACES.to_vec());
    let service = prop::option::weighted(0.8, prop::sample::select(vec!["web", "db"]));
    let task = (namespace(), service, prop::bool::weighted(0.15), prop::bool::weighted(0.15)).prop_map(
        |(namespace, service, has_static_port, has_kernel_port)| Task {
            namespace,
            service,
            has_static_port,
            has_kernel_port,
        },
    );
    let side = || prop_oneof![1 => Just("*".to_owned()), 2 => prop::sample::select(keys())];
    (
        prop::collection::btree_map((1..=2_u8, 2..6_u8), task, 0..8),
        prop::collection::btree_set((namespace(), namespace()), 0..14),
        prop::collection::btree_map((side(), side()), any::<bool>(), 0..4),
    )
        .prop_map(|(tasks, allowed, intentions)| World { tasks, allowed, intentions })
}

/// One node's compilation, and the maps that its writes have made.
struct Agent {
    number: u8,
    current: Compilation,
    maps: Maps,
}

impl Agent {
    fn new(world: &World, number: u8) -> Self {
        let current = fresh(&world.snapshot(number));
        let maps = Maps { image: current.image().clone(), slots: BTreeMap::new(), heads: BTreeMap::new() };
        Self { number, current, maps }
    }

    /// Returns what has to be written.
    fn follow(&mut self, world: &World) -> MapDelta {
        let snapshot = world.snapshot(self.number);
        let whole = compile(&snapshot, &self.current.indices);
        let changes = Changes { intentions: true, services: keys().into_iter().collect(), ..Changes::default() };
        if let Some(delta) = update(&snapshot, &mut self.current, &changes) {
            assert_eq!(self.current.image().intentions, whole.image().intentions);
            assert_eq!(self.current.image().workloads, whole.image().workloads);
            return delta;
        }
        let delta = diff(self.current.image(), whole.image());
        self.current = whole;
        delta
    }

    fn apply(&mut self, write: &Write) {
        if matches!(
            write,
            Write::SetIntention(..) | Write::RemoveIntention(..) | Write::SetWorkload(..) | Write::RemoveWorkload(..)
        ) {
            self.maps.apply(write);
        }
    }

    /// The calls that this node decides, each with the right verdict.
    fn calls(&self, world: &World) -> BTreeMap<(IpAddr, IpAddr, u16), bool> {
        let mut calls = BTreeMap::new();
        for (from, caller) in &world.tasks {
            for (to, called) in world.tasks.iter().filter(|(to, _)| *to != from) {
                if from.0 != self.number && to.0 != self.number {
                    continue;
                }
                for port in [SERVICE_PORT, PRIVATE_PORT, OPEN_PORT, CLIENT_PORT] {
                    calls.insert((address(*from), address(*to), port), world.admits(caller, called, port));
                }
                if to.0 != self.number && called.service.is_some() {
                    // The other node would see this node's address at its host port.
                    let admits = world.admits(caller, called, SERVICE_PORT);
                    calls.insert((address(*from), node(to.0).address, host_port(to.1)), admits);
                }
            }
        }
        calls
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// A change of the rules alone does not disturb the calls whose verdict stays, even between two writes.
    #[test]
    fn what_answers_is_what_was_asked_for(
        first in arbitrary_world(),
        steps in prop::collection::vec((arbitrary_world(), any::<bool>()), 1..5),
    ) {
        for number in [1, 2] {
            let mut world = first.clone();
            let mut agent = Agent::new(&world, number);
            for (next, changes_rules) in steps.clone() {
                let before = agent.calls(&world);
                world = if changes_rules { World { tasks: world.tasks, ..next } } else { World { tasks: next.tasks, ..world } };
                let after = agent.calls(&world);
                let settled = Vec::from_iter(after.iter().filter(|(call, now)| changes_rules && before.get(call) == Some(now)));
                for write in &agent.follow(&world).writes {
                    agent.apply(write);
                    for ((from, to, port), admits) in &settled {
                        prop_assert_eq!(may_connect(&agent.maps.image, *from, *to, *port), **admits, "{} to {}:{} after {:?}", from, to, port, write);
                    }
                }
                for ((from, to, port), admits) in &after {
                    prop_assert_eq!(may_connect(&agent.maps.image, *from, *to, *port), *admits, "{} to {}:{}", from, to, port);
                    prop_assert!(may_connect(&agent.maps.image, ip("10.64.2.1"), *to, *port), "a node is refused");
                }
            }
        }
    }
}

fn two_namespaces() -> World {
    let task = |namespace| Task { namespace, service: Some("db"), has_static_port: false, has_kernel_port: false };
    let tasks = [((1, 2), task("shop")), ((2, 2), task("shop")), ((2, 3), task("staging"))].into();
    World { tasks, allowed: BTreeSet::new(), intentions: BTreeMap::new() }
}

#[test]
fn another_namespace_reaches_the_ports_of_clients_only_with_datagrams() {
    let image = fresh(&two_namespaces().snapshot(1)).image().clone();
    let admits = |proto| may_call(&image, address((2, 3)), address((1, 2)), CLIENT_PORT, proto);
    assert_eq!([Proto::Tcp, Proto::Udp].map(admits), [false, true]);
}

#[test]
fn a_denial_applies_before_the_instance_is_listed() {
    let mut world = two_namespaces();
    world.tasks.get_mut(&(1, 2)).unwrap().service = Some("web");
    world.intentions.insert(("web@shop".to_owned(), "db@shop".to_owned()), false);
    let mut snapshot = world.snapshot(1);
    snapshot.routing.services.remove("db@shop");
    let id = instance("db@shop", 2, 2).alloc_id;
    let announced = model::AnnouncedPort {
        service: "db@shop".to_owned(),
        port: SERVICE_PORT,
        node_id: node(2).id,
        host_port: Some(host_port(2)),
        is_static: false,
    };
    let starting =
        RoutedAlloc { announced_ports: vec![announced], ..RoutedAlloc::clone(&snapshot.routing.allocs[&id]) };
    snapshot.routing.allocs.insert(id, Arc::new(starting));
    let image = fresh(&snapshot).image().clone();
    for (to, port) in [(address((2, 2)), SERVICE_PORT), (node(2).address, host_port(2))] {
        assert!(!may_connect(&image, address((1, 2)), to, port), "{to}");
    }
}

#[test]
fn a_task_in_another_nodes_network_is_closed_at_all_its_addresses_before_it_is_listed() {
    const PORT: u16 = 23_456;
    let mut snapshot = two_namespaces().snapshot(2);
    let further = vec![ip("203.0.113.9"), ip("2001:db8::9")];
    let other = snapshot.routing.nodes.get(node(1).id).unwrap().clone();
    snapshot.routing.nodes.insert(Arc::new(model::RoutedNode { further_addresses: further.clone(), ..other }));
    let announced = model::AnnouncedPort {
        service: "cache@shop".to_owned(),
        port: PORT,
        node_id: node(1).id,
        host_port: Some(PORT),
        is_static: false,
    };
    let starting = RoutedAlloc {
        id: AllocId::from_random(1),
        address: ip("0.0.0.0"),
        announced_ports: vec![announced],
        ..RoutedAlloc::clone(&snapshot.routing.allocs[&instance("db@shop", 2, 2).alloc_id])
    };
    snapshot.routing.allocs.insert(starting.id, Arc::new(starting));

    let image = fresh(&snapshot).image().clone();
    for to in further.into_iter().chain([node(1).address, ip("10.64.1.1")]) {
        let admitted = [(2, 2), (2, 3)].map(|caller| may_connect(&image, address(caller), to, PORT));
        assert_eq!(admitted, [true, false], "{to}");
    }
}

#[test]
fn a_lost_allocation_keeps_its_namespace_until_another_has_its_address() {
    let mut snapshot = two_namespaces().snapshot(1);
    let reaches_shop =
        |snapshot: &Snapshot| may_connect(fresh(snapshot).image(), address((2, 2)), address((1, 2)), SERVICE_PORT);
    let id = instance("db@shop", 2, 2).alloc_id;
    let lost = RoutedAlloc { is_lost: true, ..RoutedAlloc::clone(&snapshot.routing.allocs[&id]) };
    snapshot.routing.allocs.insert(id, Arc::new(lost.clone()));
    assert!(reaches_shop(&snapshot));

    let successor = RoutedAlloc { id: AllocId::from_random(1), services: Vec::new(), is_lost: false, ..lost };
    for (namespace, expected) in [("shop", true), ("staging", false)] {
        snapshot
            .routing
            .allocs
            .insert(successor.id, Arc::new(RoutedAlloc { namespace: namespace.to_owned(), ..successor.clone() }));
        assert_eq!(reaches_shop(&snapshot), expected, "{namespace}");
    }
}

#[test]
fn a_node_that_has_missed_an_allocation_leaves_it_to_the_callers_node() {
    let image = fresh(&two_namespaces().snapshot(1)).image().clone();
    assert!(may_connect(&image, address((2, 9)), address((1, 2)), SERVICE_PORT));
    assert!(!may_connect(&image, address((2, 3)), address((1, 2)), SERVICE_PORT));
}

#[test]
fn the_entries_of_an_address_do_not_grow_with_the_services_of_a_namespace() {
    let mut snapshot = two_namespaces().snapshot(1);
    let entries = |snapshot: &Snapshot| {
        fresh(snapshot).image().intentions.keys().filter(|(attempt, _)| attempt.addr == addr("10.64.1.2")).count()
    };
    let few = entries(&snapshot);
    let like = RoutedAlloc::clone(&snapshot.routing.allocs[&instance("db@shop", 2, 2).alloc_id]);
    for host in 10..60 {
        let id = AllocId::from_random(host.into());
        let other =
            RoutedAlloc { id, address: address((2, host)), services: vec![format!("s{host}@shop")], ..like.clone() };
        snapshot.routing.allocs.insert(id, Arc::new(other));
    }
    assert_eq!(entries(&snapshot), few);
}

#[test]
fn a_task_in_its_nodes_network_is_closed_at_each_known_address_of_the_node() {
    let task = |namespace| Task { namespace, service: Some("db"), has_static_port: false, has_kernel_port: false };
    let tasks = [((1, 2), task("staging")), ((1, 3), task("shop")), ((2, 3), task("shop"))].into();
    let mut snapshot = World { tasks, allowed: BTreeSet::new(), intentions: BTreeMap::new() }.snapshot(1);
    let in_host = |number| Instance {
        network: InstanceNetwork::Host,
        address: node(number).address,
        port: 5432,
        ..instance("db@shop", number, 9)
    };
    snapshot
        .routing
        .services
        .insert("db@shop".to_owned(), Arc::new(service("db@shop", 4, vec![in_host(1), in_host(2)])));
    let first = fresh(&snapshot);

    // The node gets a further interface later.
    snapshot.uplink.as_mut().unwrap().closed_addresses.insert(ip("172.17.0.1"), "docker0".to_owned());
    let compiled = compile(&snapshot, &first.indices);
    for to in ["10.77.0.11", "10.64.1.1", "172.17.0.1", "10.77.0.12", "10.64.2.1"] {
        let admits = |caller| may_connect(compiled.image(), address(caller), ip(to), 5432);
        assert_eq!([(1, 2), (1, 3)].map(admits), [false, true], "{to}");
    }
}
