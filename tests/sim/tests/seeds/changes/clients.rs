//! Neither a broken canary nor a second job changes what the clients of a running service get, on any path.

use super::{at_level, group, pass_second, settle};
use cluster_state::FEATURE_LEVEL;
use dataplane::{BackendState, Indices, Snapshot, Uplink};
use hickory_proto::op::Query;
use hickory_proto::rr::RecordType;
use model::{Job, NodeId, RoutingSnapshot, TaskGroup, Timestamp, UpdatePolicy};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use route_tags::{Matcher, Overrides, RouteMatch, RouteRequest, ServiceTags, Table};
use sim::cluster::Defect;
use sim::runs::seeds;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const PORT_TAGS: [&str; 4] = [
    "urlprefix-:80 proto=tcp",
    "urlprefix-:81 proto=tcp",
    "urlprefix-10.0.0.1:80 proto=tcp",
    "urlprefix-:80 proto=udp",
];
const LOCATIONS: [&str; 5] = ["/", "/cart", "shop.test/", "shop.test/cart", "*.test/"];
const OPTIONS: [&str; 6] =
    ["", "", "strip=/cart", "weight=0.5", "allow=ip:192.0.2.0/24", "redirect=301,https://new.test/"];
const META: [(&str, &str); 7] = [
    ("mesh.allow", "192.0.2.0/24"),
    ("mesh.allow", "198.51.100.0/24"),
    ("mesh.affinity", "10m"),
    ("mesh.mode", "direct"),
    ("mesh.families", "ipv4"),
    ("mesh.zone", "prefer"),
    ("mesh.sockets", "off"),
];

/// What a client gets, by what it asks for. Paths that lead nowhere are left out.
type Outcomes = BTreeMap<String, String>;

#[test]
fn what_serves_keeps_what_it_has() {
    let (first, count) = seeds(120);
    for seed in first..first + count {
        assert_eq!(run(FEATURE_LEVEL, seed), Ok(()), "SEED={seed}");
    }
}

#[test]
fn the_rules_of_release_0_4_lose_ports_and_routes() {
    for (change, path) in [("broken canary", "frontend"), ("broken canary", "route"), ("working job", "frontend")] {
        let expected = format!("a {change} changes {path}");
        assert!((0..120).any(|seed| run(13, seed).is_err_and(|what| what.starts_with(&expected))), "{expected}");
    }
}

#[test]
fn a_healthy_canary_leaves_the_policy_of_its_service_alone() {
    let policy = |routing: &RoutingSnapshot| {
        let settings = routing.services["shop"].balancing();
        (settings.allow, settings.affinity, settings.direct, settings.zone_spill, settings.per_packet)
    };
    let (first, count) = seeds(30);
    for seed in first..first + count {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let shop = job("shop", true, &mut rng);
        let mut world = at_level(FEATURE_LEVEL, seed);
        world.register(&shop).unwrap();
        settle(&mut world);
        let before = policy(&world.catalog.routing());
        world.register(&job("shop", true, &mut rng)).unwrap();

        // Agents hear of a change by chance, so the time until the canary serves varies.
        let mut has_served = false;
        for _ in 0..20 {
            pass_second(&mut world);
            let routing = world.catalog.routing();
            let instances = &routing.services["shop"].instances;
            if !instances.iter().any(|one| one.balancing.is_canary) && has_served {
                break;
            }
            has_served |= instances.iter().any(|one| one.balancing.is_canary && one.is_active());
            assert_eq!(policy(&routing), before, "SEED={seed}");
        }
        assert!(has_served, "no canary has served, SEED={seed}");
    }
}

fn run(level: u32, seed: u64) -> Result<(), String> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let shop = job("shop", true, &mut rng);
    let mut world = at_level(level, seed);
    world.register(&shop).unwrap();
    settle(&mut world);
    let before = outcomes(&world.catalog.routing());
    assert!(before.keys().any(|path| path.starts_with("frontend 10.0.0.1:")), "{before:#?}");

    // A working job may share HTTP routes, so it gets none.
    let change = ["broken canary", "broken job", "working job"][seed as usize % 3];
    let name = if change == "broken canary" { "shop" } else { ["admin", "zoo"][rng.random_range(0..2)] };
    let is_broken = change != "working job";
    let next = job(name, is_broken, &mut rng);
    world.defects.version = Some((next.id.clone(), u64::from(name == "shop")));
    world.defects.groups.extend(is_broken.then(|| (name.to_owned(), Defect::Hangs)));
    world.register(&next).unwrap();

    for _ in 0..8 {
        pass_second(&mut world);
        let now = outcomes(&world.catalog.routing());
        if let Some((path, old)) = before.iter().find(|(path, old)| now.get(*path) != Some(old)) {
            return Err(format!("a {change} changes {path} from {old} to {:?}", now.get(path)));
        }
    }
    assert!(world.running().count() > 2, "the change has started nothing");
    Ok(())
}

fn job(name: &str, has_routes: bool, rng: &mut ChaCha8Rng) -> Job {
    let update = UpdatePolicy { canary: 1, min_healthy_time: Duration::from_secs(1), ..UpdatePolicy::default() };
    let mut group = TaskGroup { count: 2, update: Some(update), ..group(name) };
    group.tasks[0].env.insert("BUILD".to_owned(), rng.random::<u64>().to_string());
    let service = &mut group.services[0];
    service.tags = vec![(*PORT_TAGS.choose(rng).unwrap()).to_owned()];
    for location in LOCATIONS.sample(rng, if has_routes { 2 } else { 0 }) {
        service.tags.push(format!("urlprefix-{location} {}", OPTIONS.choose(rng).unwrap()));
    }
    let keys = rng.random_range(0..3);
    service.meta = META.sample(rng, keys).map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    Job { groups: vec![group], ..Job::named(name) }
}

fn outcomes(routing: &RoutingSnapshot) -> Outcomes {
    [in_kernel(routing), at_ingress(routing), in_dns(routing)].into_iter().flatten().collect()
}

/// The virtual addresses and the kernel ports of the first node.
pub fn in_kernel(routing: &RoutingSnapshot) -> Outcomes {
    let snapshot = Snapshot {
        shortcuts: Vec::new(),
        node_id: NodeId::from_random(1),
        now: Timestamp::NEVER,
        routing: routing.clone(),
        rules: None,
        uplink: Some(Uplink { ifindex: 2, mtu: 1500, ..Uplink::without_interface([10, 0, 0, 1].into()) }),
        overlay_address: None,
        endpoints: BTreeMap::new(),
        neighbours: Default::default(),
        routed: None,
    };
    let compiled = dataplane::compile(&snapshot, &Indices::default());
    let image = compiled.image();
    let mut outcomes = Outcomes::new();
    for service in &compiled.services {
        let active = service.backends.iter().filter(|backend| backend.state == BackendState::Active);
        let allocs: BTreeSet<_> = active.map(|backend| backend.alloc_id).collect();
        for frontend in &service.frontends {
            let entry =
                image.vips.iter().find(|(key, vip)| vip.ring == frontend.ring && key.port.get() == frontend.port);
            // One instance without IPv6 gives the others a second entry for it, which their clients do not notice.
            let flags = entry.map(|(_, vip)| vip.flags & !abi::VIP_ONLY_IPV4);
            let takes_ipv6 = entry.is_some_and(|(key, vip)| {
                vip.flags & abi::VIP_ONLY_IPV4 == 0 || image.vips.contains_key(&key.for_ipv6())
            });
            let policy = image.policies.get(&frontend.ring).map(|policy| (policy.flags, policy.affinity));
            let sources = image.sources.iter().filter(|(source, _)| source.frontend == u64::from(frontend.ring));
            let clients: Vec<_> = sources.map(|(source, length)| (source.addr, length)).collect();
            let path = format!("frontend {}:{} {:?}", frontend.address, frontend.port, frontend.proto);
            outcomes.extend(takes_ipv6.then(|| (format!("{path} for IPv6"), service.name.clone())));
            outcomes.insert(path, format!("{} {allocs:?} {flags:?} {policy:?} {clients:?}", service.name));
        }
    }
    outcomes
}

pub fn at_ingress(routing: &RoutingSnapshot) -> Outcomes {
    let overrides = Overrides::default();
    let tags = routing.services.iter().filter_map(|(name, one)| ServiceTags::of(name, Some(one), &overrides, None));
    let table = Table::of(Matcher::Prefix, tags);
    let mut outcomes = Outcomes::new();
    for host in ["shop.test", "other.test", "10.0.0.1"] {
        for path in ["/", "/cart/1"] {
            let get = |host| {
                let request = RouteRequest { host, path, query: None, is_secure: false, headers: &Default::default() };
                match table.find(&request) {
                    RouteMatch::NotFound => None,
                    RouteMatch::Redirect { location, rules, .. } => Some(format!("{location} {rules:?}")),
                    RouteMatch::Forward(route) => Some(format!("{:?}", route.targets)),
                }
            };
            let qualified = format!("{host}.");
            assert_eq!(get(&qualified), get(host));
            outcomes.extend(get(host).map(|outcome| (format!("route {host}{path}"), outcome)));
        }
    }
    outcomes
}

pub fn in_dns(routing: &RoutingSnapshot) -> Outcomes {
    let zone = dns::Zone::from_routing(routing, "cluster", "dc1").unwrap();
    let mut outcomes = Outcomes::new();
    for name in ["shop.world.", "shop.service.world."] {
        for kind in [RecordType::A, RecordType::AAAA, RecordType::SRV] {
            let answer = dns::answer(&Query::query(name.parse().unwrap(), kind), &zone, 0);
            let records: BTreeSet<_> = answer.answers.iter().map(ToString::to_string).collect();
            outcomes.insert(format!("name {name} {kind}"), format!("{records:?}"));
        }
    }
    outcomes
}
