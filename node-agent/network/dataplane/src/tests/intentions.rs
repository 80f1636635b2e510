//! Tests which allocations the maps let connect to protected ports.

use super::*;
use crate::intentions::verdict;
use model::service::connect::ANY;
use model::{ConnectRules, GuardedPort, RoutedAlloc};

type Rule = ((String, String), bool);

fn rule(source: &str, destination: &str, allow: bool) -> Rule {
    ((source.to_owned(), destination.to_owned()), allow)
}

fn rules(rules: impl IntoIterator<Item = Rule>) -> Option<Arc<ConnectRules>> {
    Some(Arc::new(ConnectRules::of(rules)))
}

/// The allocation `host` of node `number`. All services that it guards are at one port.
fn alloc(id: u128, number: u8, host: u8, services: &[&str], guarded: &[(u16, &str)]) -> RoutedAlloc {
    let port = |(port, service): &(u16, &str)| GuardedPort {
        port: *port,
        service: (*service).to_owned(),
        only_protocol: None,
    };
    RoutedAlloc {
        id: AllocId::from_random(id),
        address: IpAddr::V4(Ipv4Addr::new(10, 64, number, host)),
        services: services.iter().map(|service| (*service).to_owned()).collect(),
        guarded: guarded.iter().map(port).collect(),
        namespace: "default".to_owned(),
        open_ports: Vec::new(),
        is_lost: false,
        announced_ports: Vec::new(),
    }
}

fn with_allocs(snapshot: &mut Snapshot, allocs: impl IntoIterator<Item = RoutedAlloc>) {
    snapshot.routing.allocs = allocs.into_iter().map(|alloc| (alloc.id, Arc::new(alloc))).collect();
}

pub(super) fn may_connect(image: &MapImage, client: IpAddr, to: IpAddr, port: u16) -> bool {
    may_call(image, client, to, port, Proto::Tcp)
}

pub(super) fn may_call(image: &MapImage, client: IpAddr, to: IpAddr, port: u16, proto: Proto) -> bool {
    let [client, to] = [client, to].map(crate::allowlists::key_of);
    verdict((&image.workloads, &image.intentions), client, to, port, proto).is_none_or(|(_, allowed)| allowed)
}

/// Clients and destinations: allocations, a node's own address, and one outside.
fn ends() -> impl Iterator<Item = IpAddr> + Clone {
    let allocs = (1..=2).flat_map(|number| (2..5).map(move |host| IpAddr::from([10, 64, number, host])));
    allocs.chain([ip("10.64.2.1"), ip("192.0.2.1")])
}

/// What the maps must say.
fn naive(snapshot: &Snapshot, client: IpAddr, to: IpAddr, port: u16) -> bool {
    let at = |address: IpAddr| snapshot.routing.allocs.values().filter(move |alloc| alloc.address == address);
    let is_inside = |address: IpAddr| address.to_string().starts_with("10.64.") && address != ip("10.64.2.1");
    let guarded: Vec<&GuardedPort> =
        at(to).flat_map(|alloc| &alloc.guarded).filter(|one| [port, 0].contains(&one.port)).collect();
    // The port itself goes before all ports.
    let exact: Vec<&GuardedPort> = guarded.iter().copied().filter(|one| one.port == port).collect();
    let guarded = if exact.is_empty() { guarded } else { exact };
    let mut sources: BTreeSet<&str> = at(client).flat_map(|alloc| &alloc.services).map(String::as_str).collect();
    sources.retain(|source| at(client).all(|alloc| alloc.services.iter().any(|one| one == source)));
    if sources.is_empty() {
        sources.insert(ANY);
    }
    let allow = |source: &str, service: &str| snapshot.rules.as_ref().is_some_and(|rules| rules.allow(source, service));
    guarded.is_empty()
        || !is_inside(client)
        || client == to
        || sources.iter().any(|source| guarded.iter().any(|guarded| allow(source, &guarded.service)))
}

fn arbitrary_allocs() -> impl Strategy<Value = Vec<RoutedAlloc>> {
    let names = || prop::collection::btree_set(prop::sample::select(vec!["a", "b", "c"]), 0..3);
    let ports = prop::collection::btree_set(
        (prop::sample::select(vec![0, 80, 81]), prop::sample::select(vec!["a", "b"])),
        0..3,
    );
    let drawn = (0..9_u128, 1..=2_u8, 2..5_u8, names(), ports);
    prop::collection::vec(drawn, 0..8).prop_map(|allocs| {
        let alloc = |(id, number, host, names, ports): (_, _, _, BTreeSet<&str>, BTreeSet<(u16, &str)>)| {
            alloc(id, number, host, &Vec::from_iter(names), &Vec::from_iter(ports))
        };
        allocs.into_iter().map(alloc).collect()
    })
}

fn arbitrary_rules() -> impl Strategy<Value = Vec<Rule>> {
    let side = || prop::sample::select(vec!["a", "b", "c", ANY]);
    prop::collection::vec((side(), side(), any::<bool>()).prop_map(|(from, to, allow)| rule(from, to, allow)), 0..6)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// Also while the maps are being written, no client is wrongly denied or allowed.
    #[test]
    fn the_maps_agree_with_the_intentions(
        history in prop::collection::vec(prop_oneof![
            arbitrary_allocs().prop_map(Ok),
            arbitrary_rules().prop_map(Err),
        ], 1..8),
        restart in 0..8_usize,
    ) {
        let mut snapshot = snapshot(Vec::new());
        snapshot.rules = rules([]);
        snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(23_000, 80)]));
        let mut current = fresh(&snapshot);
        let mut maps = Maps { image: current.image().clone(), slots: BTreeMap::new(), heads: BTreeMap::new() };
        let ways = || ends().flat_map(|client| ends().flat_map(move |to| [80, 81].map(move |port| (client, to, port))));
        for (number, step) in history.into_iter().enumerate() {
            let before = snapshot.clone();
            match step {
                // Nothing else changes when all get new ids.
                _ if number == restart => current.indices = Indices::adopt(current.image().clone(), NOW),
                Ok(allocs) => with_allocs(&mut snapshot, allocs),
                Err(changed) => snapshot.rules = rules(changed),
            }
            let whole = compile(&snapshot, &current.indices);
            let changes = Changes { intentions: true, ..Changes::default() };
            let delta = match update(&snapshot, &mut current, &changes).filter(|_| number != restart) {
                Some(delta) => {
                    prop_assert_eq!(current.image(), whole.image());
                    delta
                }
                None => {
                    let delta = diff(&maps.image, whole.image());
                    current = whole;
                    delta
                }
            };
            let same = |address: IpAddr| {
                let at = |snapshot: &Snapshot| -> Vec<_> {
                    let allocs = snapshot.routing.allocs.values().filter(|alloc| alloc.address == address);
                    allocs.map(|alloc| (alloc.services.clone(), alloc.guarded.clone())).collect()
                };
                at(&before) == at(&snapshot)
            };
            let settled: Vec<_> = ways()
                .filter(|(client, to, _)| same(*client) && same(*to))
                .map(|(client, to, port)| (client, to, port, naive(&snapshot, client, to, port)))
                .filter(|(client, to, port, now)| naive(&before, *client, *to, *port) == *now)
                .collect();
            for write in &delta.writes {
                maps.apply(write);
                for (client, to, port, allowed) in &settled {
                    prop_assert_eq!(may_connect(&maps.image, *client, *to, *port), *allowed, "{} to {}:{}", client, to, port);
                }
            }
            for (client, to, port) in ways() {
                prop_assert_eq!(may_connect(&maps.image, client, to, port), naive(&snapshot, client, to, port), "{} to {}:{}", client, to, port);
            }
            prop_assert_eq!(&maps.image.intentions, &current.image().intentions);
            prop_assert_eq!(&maps.image.workloads, &current.image().workloads);
        }
    }
}

#[test]
fn the_maps_are_empty_unless_a_service_enforces_intentions() {
    let mut snapshot = snapshot(web());
    snapshot.rules = rules([rule(ANY, ANY, false)]);
    with_allocs(&mut snapshot, [alloc(1, 1, 2, &["web"], &[])]);
    let image = fresh(&snapshot).image().clone();
    assert!(image.workloads.is_empty() && image.intentions.is_empty());
    assert_eq!(image.uplink.flags & abi::UPLINK_INTENTIONS, 0);
}

#[test]
fn only_a_compose_service_admits_a_caller_that_its_node_has_not_heard_of() {
    for (source, admits_unknown) in [("compose-network-back", true), ("api", false)] {
        let mut snapshot = snapshot(web());
        snapshot.rules = rules([rule(source, "web", true), rule(ANY, "web", false)]);
        let callee = alloc(1, 1, 2, &["web"], &[(8080, "web")]);
        with_allocs(&mut snapshot, [callee, alloc(2, 2, 2, &[source], &[]), alloc(3, 2, 3, &[], &[])]);
        let compilation = fresh(&snapshot);
        let admits = |client| may_connect(compilation.image(), ip(client), ip("10.64.1.2"), 8080);
        assert_eq!(["10.64.2.2", "10.64.2.3", "10.64.2.4"].map(admits), [true, false, admits_unknown], "{source}");
    }
}

#[test]
fn a_port_that_is_published_for_one_protocol_stays_closed_for_the_other() {
    let admitted_with = |published: &[(&str, Proto)]| {
        let mut snapshot = snapshot(Vec::new());
        let private = ["logs", "local"].map(|service| [rule("api", service, true), rule(ANY, service, false)]);
        let public = [rule(ANY, "tcp", true), rule(ANY, "udp", true)];
        snapshot.rules = rules(private.into_iter().flatten().chain(public));
        let mut callee = alloc(1, 1, 2, &["logs"], &[(0, "logs")]);
        for (service, proto) in published {
            let only_protocol = Some(proto.number());
            callee.guarded.push(GuardedPort { port: 514, service: (*service).to_owned(), only_protocol });
        }
        with_allocs(&mut snapshot, [callee, alloc(2, 2, 2, &["api"], &[]), alloc(3, 2, 3, &["other"], &[])]);
        let compilation = fresh(&snapshot);
        ["10.64.2.2", "10.64.2.3"].map(|client| {
            [Proto::Tcp, Proto::Udp].map(|proto| may_call(compilation.image(), ip(client), ip("10.64.1.2"), 514, proto))
        })
    };
    assert_eq!(admitted_with(&[("udp", Proto::Udp)]), [[true, true], [false, true]]);
    assert_eq!(admitted_with(&[("tcp", Proto::Tcp)]), [[true, true], [true, false]]);
    assert_eq!(admitted_with(&[("tcp", Proto::Tcp), ("udp", Proto::Udp)]), [[true; 2]; 2]);
    assert_eq!(admitted_with(&[("local", Proto::Tcp), ("udp", Proto::Udp)]), [[true, true], [false, true]]);
}

#[test]
fn until_the_rules_are_known_the_maps_stay() {
    let mut snapshot = snapshot(web());
    snapshot.rules = rules([rule("api", "web", true)]);
    with_allocs(&mut snapshot, [alloc(1, 1, 2, &["web"], &[(8080, "web")]), alloc(2, 2, 2, &["api"], &[])]);
    let first = fresh(&snapshot);
    let adopted = Indices::adopt(first.image().clone(), NOW);
    let unknown = Snapshot { rules: None, ..snapshot.clone() };
    let second = compile(&unknown, &adopted);
    assert!(!second.knows_intentions());
    assert_eq!(diff(first.image(), second.image()), MapDelta::default());
    let third = compile(&snapshot, &second.indices);
    let numbers = |of: &Compilation| -> BTreeSet<u32> {
        of.image().workloads.values().copied().filter(|identity| ![0, abi::WORKLOAD_NODE].contains(identity)).collect()
    };
    assert!(numbers(&first).is_disjoint(&numbers(&third)), "old identities are not reused");
    with_allocs(&mut snapshot, []);
    let last = compile(&Snapshot { rules: None, ..snapshot }, &adopted);
    assert!(last.image().intentions.is_empty(), "no intentions are needed while nothing is protected");
}

#[test]
fn a_host_port_of_a_protected_port_is_for_this_node_alone() {
    let mut snapshot = snapshot(Vec::new());
    snapshot.rules = rules([]);
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(23_000, 8080), (23_001, 9090)]));
    let open = fresh(&snapshot);
    assert!(open.image().sources.is_empty());
    with_allocs(&mut snapshot, [alloc(1, 1, 2, &["db"], &[(8080, "db")])]);
    let mut current = open;
    let changes = Changes { intentions: true, ..Changes::default() };
    assert_eq!(update(&snapshot, &mut current, &changes), None, "the first one changes what sockets ask");
    let closed = compile(&snapshot, &current.indices);
    let ranges: BTreeSet<String> =
        closed.image().sources.iter().map(|(source, len)| format!("{}/{len}", Ipv6Addr::from(source.addr))).collect();
    assert_eq!(ranges, ["::ffff:10.64.1.0/122", "::ffff:10.77.0.11/128"].map(str::to_owned).into());
    let restricted = closed.image().vips.values().filter(|vip| vip.flags & abi::VIP_POLICY != 0).count();
    assert_eq!(restricted, 2, "for both protocols, and not the other port");
}

#[test]
fn overflow_fails_closed_and_is_reported() {
    let mut snapshot = snapshot(Vec::new());
    // Each of these clients has an entry for each port.
    let client = |number: u32| {
        let address = IpAddr::V4(Ipv4Addr::from(0x0a50_0000 + number));
        RoutedAlloc { address, ..alloc(number.into(), 2, 2, &[&format!("s{number}")], &[]) }
    };
    let guard = |number: u32| {
        let address = IpAddr::V4(Ipv4Addr::from(0x0a60_0000 + number));
        let service = format!("db{number}");
        RoutedAlloc { address, ..alloc((1000 + number).into(), 2, 3, &["db"], &[(80, &service)]) }
    };
    let denied = (0..600).map(|number| rule(&format!("s{number}"), ANY, false));
    snapshot.rules = rules(denied.chain([rule(ANY, ANY, true)]));
    with_allocs(&mut snapshot, (0..600).map(client).chain((0..500).map(guard)));
    let compilation = fresh(&snapshot);
    assert!(compilation.image().intentions.len() <= abi::maps::INTENTIONS_MAX as usize);
    let full = |problem: &RouteProblem| matches!(problem.kind, RouteProblemKind::TableFull { table: "intention", .. });
    assert!(!compilation.problems.is_empty() && compilation.problems.iter().all(full));
    let plain = ip("10.64.2.9");
    let closed = (0..500).filter(|number| {
        !may_connect(compilation.image(), plain, IpAddr::V4(Ipv4Addr::from(0x0a60_0000 + number)), 80)
    });
    assert_eq!(closed.count(), compilation.problems.len());
}
