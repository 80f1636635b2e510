//! A leader, a balancer that is late and fails, and nodes that lag, judged by the ingress's own table.

use crate::*;
use http_codec::Headers;
use model::*;
use proptest::prelude::*;
use route_tags::{Access, Overrides, RouteMatch, RouteRequest};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

const PORTS: [u16; 2] = [9990, 9991];
const SERVICES: [&str; 4] = ["a", "b", "c", "d@team"];
const HOSTS: [&str; 6] = ["", "", "x.com", "w.x.com", "*.x.com", "x.com:81"];
const PATHS: [&str; 4] = ["/", "/p", "/p/q", "/r"];
const OPTIONS: [&str; 9] = ["", "", "", "", "", "", " strip=/p", " auth=staff", " match_header=beta"];
/// In seconds, which are the steps of the simulation.
const IDLE_TIMEOUT: usize = 6;

fn node_id(number: u8) -> NodeId {
    NodeId::from_random(number.into())
}

fn node(number: u8) -> Arc<RoutedNode> {
    let meta =
        [(Slots::PORTS_META_KEY, "9990,9991".to_owned()), (Slots::IDLE_TIMEOUT_META_KEY, IDLE_TIMEOUT.to_string())];
    Arc::new(RoutedNode {
        id: node_id(number),
        name: format!("n{number}"),
        datacenter: "dc1".to_owned(),
        address: [192, 0, 2, number].into(),
        blocks: vec![format!("10.64.{number}.0/26").parse().unwrap()],
        status: NodeStatus::Ready,
        zone: String::new(),
        meta: meta.into_iter().map(|(key, value)| (key.to_owned(), value)).collect(),
        mtu: None,
        is_awaited: false,
        further_addresses: Vec::new(),
    })
}

fn instance(service: &str, number: u8, node: u8, tags: &[String]) -> Instance {
    let own = SERVICES.iter().position(|name| *name == service).unwrap() as u8 * 10 + number;
    Instance {
        service: service.to_owned(),
        job_id: JobId::from_text(service.to_owned()),
        alloc_id: AllocId::from_random(own.into()),
        node_id: node_id(node),
        node_name: format!("n{node}"),
        datacenter: "dc1".to_owned(),
        address: [10, 64, node, own].into(),
        port: 80,
        vip_port: Some(80),
        tags: tags.iter().map(|tag| format!("urlprefix-{tag}")).collect(),
        meta: BTreeMap::new(),
        weight: 1,
        network: InstanceNetwork::Bridge,
        health: Health::Passing,
        draining: false,
        modified_at_index: Index(1),
        balancing: Balancing { keeps_idle_connections: true, ..Balancing::default() },
        advertised_addr: None,
        connect_port: None,
    }
}

#[derive(Default)]
struct World {
    now: usize,
    routing: RoutingSnapshot,
    table: RouteTable,
    rates: BTreeMap<String, f64>,
    planner: Planner,
    is_off: bool,
    /// Our rules as the API shows them, and those of the last seconds, which the balancer may still use.
    rules: BTreeMap<u16, Rule>,
    earlier_rules: VecDeque<BTreeMap<u16, Rule>>,
    foreign_port: Option<u16>,
    /// A call that was made, and may be carried out again.
    last_call: Option<(usize, RuleChange)>,
    /// The tables since the one that node 1 has.
    unapplied: VecDeque<RouteTable>,
}

impl World {
    fn new() -> Self {
        let mut world = Self::default();
        world.routing.nodes = (1..=3).map(node).collect();
        world.publish();
        world.settle(IDLE_TIMEOUT);
        world
    }

    fn run(&mut self, service: &str, tags: &[&str]) {
        let tags: Vec<String> = tags.iter().map(|tag| (*tag).to_owned()).collect();
        self.set(service, (1..=2).map(|number| instance(service, number, number, &tags)).collect());
    }

    fn set(&mut self, service: &str, instances: Vec<Instance>) {
        let routed = RoutedService::new(service, [10, 96, 0, 1], instances);
        self.routing.services.insert(service.to_owned(), Arc::new(routed));
        self.publish();
    }

    fn change(&mut self, service: &str, change: impl FnOnce(&mut Vec<Instance>)) {
        let mut instances = self.routing.services[service].instances.iter().map(|one| Instance::clone(one)).collect();
        change(&mut instances);
        self.set(service, instances);
    }

    fn publish(&mut self) {
        self.table.update(&self.routing, &Overrides::default());
        self.unapplied.push_back(self.table.clone());
    }

    fn apply_on_node(&mut self) {
        self.unapplied.drain(..self.unapplied.len() - 1);
    }

    /// One second of the leader.
    fn step(&mut self, is_call_lost: bool) {
        self.now += 1;
        let balancer = BalancerState {
            ports: PORTS.into_iter().filter(|_| !self.is_off).collect(),
            rules: self.rules.values().cloned().collect(),
            foreign_ports: self.foreign_port.into_iter().collect(),
            rules_max: 16,
            delay: Duration::ZERO,
        };
        let is_applied = self.unapplied[0].routing().slots == self.routing.slots;
        let cluster = ClusterState { table: &self.table, rates: &self.rates, is_applied };
        let mut slots = self.planner.step(&cluster, &balancer, Duration::from_secs(self.now as u64));
        if slots != *self.routing.slots {
            slots.index = Index(self.now as u64);
            self.routing.slots = Arc::new(slots);
            self.publish();
        }
        if let Some(change) = next_change(&self.rules, &rules(&self.routing.slots)) {
            self.last_call = Some((self.now, change.clone()));
            if !is_call_lost {
                self.carry_out(change);
            }
        }
        self.earlier_rules.push_front(self.rules.clone());
        self.earlier_rules.truncate(IDLE_TIMEOUT - 1);
    }

    fn carry_out(&mut self, change: RuleChange) {
        match change {
            RuleChange::Create { priority, rule } => drop(self.rules.entry(priority).or_insert(rule)),
            RuleChange::Delete { priority } => drop(self.rules.remove(&priority)),
        }
    }

    fn settle(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.step(false);
            self.apply_on_node();
        }
    }

    fn way(&self, service: &str, route: &str) -> Result<u16, ProxyReason> {
        explain(&self.table, service, route)
    }

    /// Checks every request under every set of rules that the balancer may use. Returns how many take a shortcut.
    fn check(&self) -> usize {
        let mut direct = 0;
        let node = &self.unapplied[0];
        let has_connections = |slot: &&Slot| match shortcut(node, slot, node_id(1)) {
            Shortcut::Open(instances) | Shortcut::Paused(instances, _) => !instances.is_empty(),
            Shortcut::Closed(_) => false,
        };
        let open: Vec<&Slot> = node.routing().slots.assigned.iter().filter(has_connections).collect();
        let rule_sets: BTreeSet<_> = self.earlier_rules.iter().chain([&self.rules]).collect();
        for host in ["x.com", "X.com.", "x.com:81", "w.x.com", "v.x.com", "y.org"] {
            for path in ["/", "/p", "/px", "/p/q/z", "/r", "/p/../r", "/p//q"] {
                for port in rule_sets.iter().filter_map(|rules| port_for(rules, host, path)) {
                    let Some(slot) = open.iter().find(|slot| slot.port == port) else { continue };
                    direct += 1;
                    // A node that lags is as right as its own ingress, or as one that lags less.
                    let is_right = self.unapplied.iter().any(|table| leads_freely_to(table, host, path, &slot.service));
                    assert!(is_right, "{host}{path} went to {slot:?} under {rule_sets:?}");
                }
            }
        }
        direct
    }
}

/// The slot to which an Application Load Balancer sends a request.
fn port_for(rules: &BTreeMap<u16, Rule>, host: &str, path: &str) -> Option<u16> {
    let host = host.split(':').next().unwrap().to_lowercase();
    let matches = |rule: &&Rule| match &rule.matches {
        Match::Header(_) => false,
        Match::UnnormalizedPath => path.contains("//") || path.contains("/."),
        Match::Route(at) => {
            let has_suffix = at.host.strip_prefix('*').is_some_and(|suffix| host.ends_with(suffix));
            (at.host.is_empty() || at.host == host || has_suffix) && path.starts_with(&at.path)
        }
    };
    rules.values().find(matches)?.slot
}

fn leads_freely_to(table: &RouteTable, host: &str, path: &str, service: &str) -> bool {
    let mut with_header = Headers::default();
    with_header.append("beta", "1");
    [Headers::default(), with_header].iter().all(|headers| {
        let request = RouteRequest { host, path, query: None, is_secure: false, headers };
        let RouteMatch::Forward(route) = table.table().lookup(&request) else { return false };
        route.targets.iter().all(|target| {
            let rules = &target.rules;
            *target.service == *service && rules.auth.is_none() && rules.access == Access::Any && rules.strip.is_empty()
        })
    })
}

#[derive(Clone, Debug)]
enum Event {
    Run(&'static str, Vec<String>),
    /// Seconds in which the node follows.
    Pass(usize),
    /// Seconds in which it does not.
    Lag(usize),
    LoseCall,
    RepeatCall,
    NewLeader,
    Switch,
    ForeignRule(Option<u16>),
}

fn event() -> impl Strategy<Value = Event> {
    let select = |from: &'static [&'static str]| prop::sample::select(from);
    let tag = (select(&HOSTS), select(&PATHS), select(&OPTIONS))
        .prop_map(|(host, path, options)| [host, path, options].concat());
    prop_oneof![
        6 => (select(&SERVICES), prop::collection::vec(tag, 0..3)).prop_map(|(name, tags)| Event::Run(name, tags)),
        6 => (1..25usize).prop_map(Event::Pass),
        2 => (1..40usize).prop_map(Event::Lag),
        1 => Just(Event::LoseCall),
        1 => Just(Event::RepeatCall),
        1 => Just(Event::NewLeader),
        1 => Just(Event::Switch),
        1 => prop::option::weighted(0.3, prop::sample::select(&PORTS[..])).prop_map(Event::ForeignRule),
    ]
}

proptest! {
    #[test]
    fn a_request_reaches_the_service_that_the_table_names(events in prop::collection::vec(event(), 1..30)) {
        let mut world = World::new();
        for event in events {
            let (seconds, follows) = match event {
                Event::Pass(seconds) => (seconds, true),
                Event::Lag(seconds) => (seconds, false),
                _ => (0, false),
            };
            match event {
                Event::Run(service, tags) => world.run(service, &tags.iter().map(String::as_str).collect::<Vec<_>>()),
                Event::LoseCall => world.step(true),
                // A call that has timed out may still be carried out a moment later.
                Event::RepeatCall => {
                    if let Some((_, change)) = world.last_call.take().filter(|(at, _)| world.now <= at + 1) {
                        world.carry_out(change);
                    }
                }
                Event::NewLeader => world.planner = Planner::default(),
                Event::Switch => world.is_off = !world.is_off,
                Event::ForeignRule(port) => world.foreign_port = port,
                Event::Pass(_) | Event::Lag(_) => {}
            }
            world.check();
            for _ in 0..seconds {
                world.step(false);
                if follows {
                    world.apply_on_node();
                }
                world.check();
            }
        }

        // Whatever has happened, switching off removes all rules and frees all slots.
        world.is_off = true;
        world.foreign_port = None;
        world.settle(80);
        prop_assert_eq!(&world.rules, &BTreeMap::new());
        prop_assert_eq!(&world.routing.slots.assigned, &[]);
    }
}

#[test]
fn plain_routes_get_slots_and_the_others_say_why_not() {
    let mut world = World::new();
    world.run("a", &["/p"]);
    world.run("b", &["x.com/", "x.com/r strip=/r"]);
    world.run("c", &["/p/q", "/r auth=staff"]);
    world.settle(30);

    assert_eq!(world.way("a", "/p"), Ok(9990));
    assert_eq!(world.way("b", "x.com/"), Ok(9991));
    assert_eq!(world.way("b", "x.com/r"), Err(ProxyReason::Option("strip".to_owned())));
    assert_eq!(world.way("c", "/p/q"), Err(ProxyReason::Guard));
    let port = |host, path| port_for(&world.rules, host, path);
    assert_eq!([port("y.org", "/px"), port("x.com", "/p")], [Some(9990), Some(9991)]);
    assert_eq!([port("y.org", "/p/q"), port("x.com", "/r"), port("x.com.", "/p")], [None; 3]);
    assert!(world.check() > 0);
}

#[test]
fn a_more_specific_route_closes_the_shortcut_until_the_balancer_knows_it() {
    let mut world = World::new();
    world.run("a", &["/"]);
    world.settle(15);
    let is_contested = |world: &World| world.table.is_contested(&world.routing.slots.assigned[0]);
    world.run("a", &["/", "/p strip=/p"]);
    assert!(!is_contested(&world));
    world.run("a", &["/"]);
    world.run("b", &["/p strip=/p"]);
    assert!(is_contested(&world));
    assert_eq!(world.way("a", "/"), Err(ProxyReason::RulesChanging));
    world.settle(IDLE_TIMEOUT);
    assert_eq!(world.way("a", "/"), Err(ProxyReason::RulesChanging));
    world.settle(3);
    assert_eq!(world.way("a", "/"), Ok(9990));
}

#[test]
fn connections_end_as_urgently_as_the_change_requires() {
    let drain = BackendState::Closing(ConnectionPolicy::default().drain_timeout);
    type Change = fn(&mut World);
    let cases: [(Change, BackendState); 6] = [
        (|world| world.run("b", &["x.org/r"]), BackendState::Closing(Duration::from_millis(500))),
        (|world| world.run("a", &["/", "/p strip=/p"]), drain),
        (|world| world.run("a", &["/", "/p auth=staff"]), BackendState::Cut),
        (|world| world.change("a", |all| all[1].balancing.is_canary = true), BackendState::Paused),
        (|world| world.change("a", |all| all[0].draining = true), BackendState::Idle),
        (|world| world.run("b", &[]), BackendState::Open),
    ];
    for (change, expected) in cases {
        let mut world = World::new();
        world.run("a", &["/"]);
        world.settle(15);
        let states = |slots: &NodeSlots| slots.backends.values().map(|one| one.state).collect::<Vec<_>>();
        let open = NodeSlots::default().next(&world.table, node_id(1), &PORTS, true);
        assert_eq!(states(&open), [BackendState::Open]);
        assert_eq!(states(&open.next(&world.table, node_id(1), &PORTS, false)), [BackendState::Paused]);
        change(&mut world);
        assert_eq!(states(&open.next(&world.table, node_id(1), &PORTS, true)), [expected]);
    }
}

#[test]
fn instances_that_need_the_ingress_pause_the_shortcut() {
    type Change = fn(&mut Vec<Instance>);
    let cases: [(Change, ProxyReason); 6] = [
        (|all| all[1].balancing.is_canary = true, ProxyReason::Canary),
        (|all| all[1].weight = 3, ProxyReason::UnequalInstances),
        (|all| all[1].tags.clear(), ProxyReason::UnequalInstances),
        (|all| all[1].balancing.keeps_idle_connections = false, ProxyReason::KeepAlive),
        (|all| all[1].node_id = node_id(9), ProxyReason::UnreachableInstance),
        (|all| all.extend([3, 4].map(|number| instance("a", number, 2, &["/".to_owned()]))), ProxyReason::UnevenSpread),
    ];
    for (change, reason) in cases {
        let mut world = World::new();
        world.run("a", &["/"]);
        world.settle(15);
        world.change("a", change);
        world.settle(15);
        let state = shortcut(&world.table, &world.routing.slots.assigned[0], node_id(1));
        assert!(matches!(&state, Shortcut::Paused(kept, why) if kept.len() == 1 && *why == reason), "{state:?}");
    }
}

#[test]
fn a_guard_of_another_service_at_the_same_port_closes_the_shortcut() {
    let mut world = World::new();
    world.run("a", &["/"]);
    world.settle(15);
    let admin = Instance { service: "b".to_owned(), ..instance("a", 2, 2, &["x.com/p auth=staff".to_owned()]) };
    world.set("b", vec![admin]);
    assert_eq!(
        shortcut(&world.table, &world.routing.slots.assigned[0], node_id(1)),
        Shortcut::Closed(ProxyReason::Guard)
    );
    world.set("b", Vec::new());
    assert_eq!(world.way("a", "/"), Ok(9990));
}

#[test]
fn an_instance_on_a_node_with_other_slots_keeps_the_service_on_the_ingress() {
    let mut world = World::new();
    world.run("a", &["/"]);
    world.settle(15);
    let mut other = RoutedNode::clone(&node(2));
    other.meta.insert(Slots::PORTS_META_KEY.to_owned(), "9991".to_owned());
    world.routing.nodes.insert(Arc::new(other));
    world.publish();
    assert_eq!(world.way("a", "/"), Err(ProxyReason::UnreachableInstance));
}

#[test]
fn a_route_with_an_escape_gets_its_requests() {
    let mut world = World::new();
    world.run("a", &["/"]);
    world.run("b", &["/p%20q"]);
    assert!(leads_freely_to(&world.table, "x.com", "/p%20q/r", "b"));
    assert_eq!(world.way("a", "/"), Err(ProxyReason::InexpressibleException));
}

#[test]
fn the_name_of_a_health_check_changes_with_the_nodes_but_not_with_the_instances() {
    let mut world = World::new();
    world.run("a", &["/"]);
    world.settle(15);
    let before = health_names(&world.routing)[&9990].clone();
    world.change("a", |all| all.truncate(1));
    assert_eq!(health_names(&world.routing)[&9990], before);
    world.routing.nodes.insert(node(4));
    assert_ne!(health_names(&world.routing)[&9990], before);
}

#[test]
fn a_foreign_rule_closes_its_slot_until_it_has_been_gone_for_the_idle_timeout() {
    let mut world = World::new();
    world.run("a", &["/"]);
    world.settle(15);
    world.foreign_port = Some(9990);
    world.settle(30);
    assert_eq!(world.way("a", "/"), Err(ProxyReason::ForeignRule));
    world.foreign_port = None;
    world.settle(IDLE_TIMEOUT);
    assert_eq!(world.way("a", "/"), Err(ProxyReason::ForeignRule));
    world.settle(10);
    assert_eq!(world.way("a", "/"), Ok(9990));
}

#[test]
fn a_much_busier_service_gets_a_slot_after_ten_minutes() {
    let mut world = World::new();
    world.rates = [("a", 50.0), ("b", 10.0), ("c", 5.0)].map(|(name, rate)| (name.to_owned(), rate)).into();
    for name in ["a", "b", "c"] {
        world.run(name, &[&format!("/{name}")]);
    }
    world.settle(20);
    world.rates.insert("c".to_owned(), 19.0);
    world.settle(700);
    assert_eq!(world.way("c", "/c"), Err(ProxyReason::NoSlot));

    world.rates.insert("c".to_owned(), 21.0);
    world.settle(590);
    assert_eq!(world.way("b", "/b"), Ok(9991));
    world.settle(40);
    assert_eq!([world.way("a", "/a"), world.way("c", "/c")], [Ok(9990), Ok(9991)]);
    assert_eq!(world.way("b", "/b"), Err(ProxyReason::NoSlot));
}

#[test]
fn routes_beyond_the_balancers_quota_stay_on_the_ingress() {
    let mut world = World::new();
    let tags: Vec<String> = ('a'..='l').map(|letter| format!("/{letter}")).collect();
    world.run("a", &tags.iter().map(String::as_str).collect::<Vec<_>>());
    world.settle(40);
    assert_eq!(world.rules.len(), 16);
    assert_eq!([world.way("a", "/i"), world.way("a", "/j")], [Ok(9990), Err(ProxyReason::TooManyRules)]);
}
