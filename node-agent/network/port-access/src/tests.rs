//! `agent-net` compares the evaluation of rules with the kernel's. These tests follow its results into the map.

use crate::clients::number;
use crate::ruleset::{Action, Element, Family, Field, Hook, Rule, Stage, Table, Test};
use crate::*;
use abi::firewall::{ALLOW, DENY, NODES, instance_key, list_key, port_key};
use abi::{Be16, Be32, VipKey};
use model::{Balancing, EVERY_PORT, Instance, InstanceNetwork, JobId, RoutedNode, RoutedService, RoutingSnapshot};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

const OWN: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 11);

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn clients(ranges: &[&str]) -> Clients {
    Clients::of(ranges.iter().map(|range| range.parse().unwrap()))
}

/// The longest prefix, as the kernel finds it.
fn look_up(entries: &Entries, start: u64, client: IpAddr) -> Option<u32> {
    let bytes = |start: u64, address: u128| [start.to_le_bytes().as_slice(), &address.to_be_bytes()].concat();
    let bit = |bytes: &[u8], at: u8| bytes[usize::from(at / 8)] >> (7 - at % 8) & 1;
    let wanted = bytes(start, number(client));
    let matching = entries.values.iter().filter(|((key, len), _)| {
        let stored = bytes(key.frontend, Ipv6Addr::from(key.addr).to_bits());
        (0..*len).all(|at| bit(&stored, at) == bit(&wanted, at))
    });
    matching.max_by_key(|((_, len), _)| *len).map(|(_, value)| *value)
}

fn is_in_list(entries: &Entries, list: u32, client: IpAddr) -> bool {
    look_up(entries, list_key(list), client) == Some(ALLOW)
}

fn port_admits(entries: &Entries, port: u16, client: IpAddr) -> bool {
    let key = port_key(&VipKey { addr: OWN.into(), port: Be16::new(port), proto: 6, pad: 0 }, false);
    match look_up(entries, key, client).unwrap_or(DENY) {
        DENY => false,
        ALLOW => true,
        list => is_in_list(entries, list, client),
    }
}

fn evaluate(rules: Vec<Rule>, drops: bool) -> Verdicts {
    let hooks = vec![Hook { stage: Stage::Input, priority: 0, chain: "in".to_owned(), devices: Vec::new(), drops }];
    let table = Table { name: "t".to_owned(), family: Family::Both, hooks, chains: [("in".to_owned(), rules)].into() };
    let to = Destination { address: OWN.into(), protocol: 6, interface: "eth0".to_owned(), ifindex: 2 };
    Ruleset { tables: vec![table], is_volatile: false }.evaluate(&to)
}

fn random_verdicts(random: &mut ChaCha8Rng) -> Verdicts {
    let rule = |random: &mut ChaCha8Rng| {
        let [port, host] = [random.random_range(0..40_u8), random.random_range(0..40)];
        let ports = Test::between(Field::TransportHeader.bytes(2, 2), &[0, port], &[0, port + 9], random.random());
        let hosts =
            Test::between(Field::NetworkHeader.bytes(12, 4), &[10, 0, 0, host], &[10, 0, 0, host + 9], random.random());
        let action = if random.random() { Action::Accept } else { Action::Deny };
        Rule { tests: vec![ports, hosts], action, ..Rule::default() }
    };
    let rules = (0..3).map(|_| rule(random)).collect();
    let mut verdicts = evaluate(rules, random.random());
    verdicts.exempt([random.random_range(0..50)]);
    verdicts
}

fn entries_of(verdicts: &Verdicts) -> Entries {
    let mut entries = Entries::default();
    entries.add_ports(OWN.into(), OWN.into(), 6, verdicts);
    entries
}

#[test]
fn at_every_step_of_a_change_a_client_gets_its_old_verdict_or_its_new_one() {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for _ in 0..40 {
        let versions = [random_verdicts(&mut random), random_verdicts(&mut random)];
        let attempts: Vec<(u16, IpAddr)> =
            (0..12).map(|_| (random.random_range(0..50), [10, 0, 0, random.random_range(0..50)].into())).collect();
        let admits = |version: usize, (port, client): (u16, IpAddr)| {
            versions[version].at(port).admitted.as_ref().is_none_or(|list| list.contains(client))
        };
        let check = |map: &Entries, allowed: &[usize]| {
            for (port, client) in attempts.iter().copied() {
                let found = port_admits(map, port, client);
                assert!(allowed.iter().any(|version| admits(*version, (port, client)) == found), "{port} {client}");
            }
        };

        let [mut map, wanted] = versions.each_ref().map(entries_of);
        check(&map, &[0]);
        let (writes, stale) = wanted.changes_from(&map);
        for (key, value) in writes {
            map.values.insert(key, value);
            check(&map, &[0, 1]);
        }
        for key in stale {
            map.values.remove(&key);
            check(&map, &[0, 1]);
        }
        check(&map, &[1]);
    }
}

#[test]
fn a_blocklist_takes_one_entry_for_each_address() {
    let elements =
        (0..5000_u32).map(|number| (0x0b00_0000 + 7 * number).to_be_bytes()).map(|key| Element::new(&key, &key));
    let blocked =
        Test::Within { operand: Field::NetworkHeader.bytes(12, 4), elements: elements.collect(), is_inverted: false };
    let entries =
        entries_of(&evaluate(vec![Rule { tests: vec![blocked], action: Action::Deny, ..Rule::default() }], false));
    assert!((5000..5300).contains(&entries.values.len()), "{}", entries.values.len());
    assert_eq!(["11.0.0.7", "11.0.0.8"].map(|client| port_admits(&entries, 80, ip(client))), [false, true]);
}

#[test]
fn a_chain_that_jumps_without_end_denies() {
    let again = Rule { action: Action::Jump("in".to_owned()), ..Rule::default() };
    let verdicts = evaluate(vec![again; 3], false);
    assert!(verdicts.at(80).is_closed() && verdicts.at(80).caveat.is_some());
}

#[test]
fn clients_are_described_by_the_shorter_list() {
    let all = Clients::all_like(OWN.into());
    let describe = |set: &Clients| set.describe(&all);
    assert_eq!(describe(&all), "everybody");
    assert_eq!(describe(&Clients::default()), "nobody");
    assert_eq!(describe(&clients(&["10.0.0.0/8", "192.0.2.7/32"])), "10.0.0.0/8, 192.0.2.7");
    assert_eq!(describe(&all.without(&clients(&["100.64.0.0/10"]))), "all but 100.64.0.0/10");
}

fn instance(address: &str, port: u16, allow: &[&str]) -> Instance {
    let balancing = Balancing { allow: clients(allow).ranges().collect(), ..Balancing::default() };
    let network = if address.starts_with("10.64.") { InstanceNetwork::Bridge } else { InstanceNetwork::Host };
    Instance { address: ip(address), port, network, balancing, vip_port: None, ..fixtures::instance() }
}

/// Each instance gets a service of its own. Port 9000 of the allocations has a host port.
fn allowlists(instances: Vec<Instance>) -> impl Fn(&str, &str, u16) -> bool {
    let id = fixtures::instance().node_id;
    let node = RoutedNode {
        id,
        address: OWN.into(),
        blocks: vec!["10.64.0.0/24".parse().unwrap()],
        ..fixtures::routed_node()
    };
    let mut routing = RoutingSnapshot { nodes: [Arc::new(node)].into(), ..RoutingSnapshot::default() };
    for (number, instance) in (1..).zip(instances) {
        let service = RoutedService::new(format!("s{number}"), [10, 43, 0, number], vec![instance]);
        routing.services.insert(service.name.clone(), Arc::new(service));
    }
    let own = OwnNode {
        id,
        addresses: [OWN.into(), ip("203.0.113.5")].into(),
        reserved_ports: [22].into(),
        behind_host_ports: [(ip("10.64.0.2"), 9000)].into(),
        announced: [(6379, vec![ip("10.0.0.50").into()])].into(),
    };
    let mut entries = Entries::default();
    Allowlists::new(&routing, &own).add_to(&mut entries);
    move |client, to, port| {
        let key = instance_key(Be32::from(to.parse::<Ipv4Addr>().unwrap()), Be16::new(port));
        match look_up(&entries, key, ip(client)).unwrap_or(ALLOW) {
            ALLOW => true,
            list => is_in_list(&entries, list, ip(client)) || is_in_list(&entries, NODES, ip(client)),
        }
    }
}

#[test]
fn an_allowlist_covers_an_instances_own_address_except_for_nodes() {
    let admits =
        allowlists(vec![instance("10.64.0.2", 5432, &["10.0.0.0/24"]), instance("10.64.0.2", 9000, &["10.0.0.0/24"])]);
    let at =
        |port| ["10.0.0.50", "10.64.0.1", "10.64.0.3", "192.0.2.1"].map(|client| admits(client, "10.64.0.2", port));
    assert_eq!(at(5432), [true, true, false, false]);
    assert_eq!(at(9000), [true, true, true, false], "its host port admits the allocations of listed nodes");
    assert_eq!(at(80), [true; 4]);
}

#[test]
fn a_task_in_the_nodes_network_is_covered_at_all_its_addresses() {
    let registered = Instance { job_id: JobId::in_default(""), ..instance("10.0.0.11", 2222, &["10.0.0.50/32"]) };
    let opening = Instance { job_id: JobId::in_default(""), ..instance("10.0.0.11", 5432, &[]) };
    let instances = [5432, 22].map(|port| instance("10.0.0.11", port, &["10.0.0.50/32"]));
    let admits = allowlists(instances.into_iter().chain([registered, opening]).collect());
    for address in ["10.0.0.11", "203.0.113.5"] {
        assert_eq!(["10.0.0.50", "10.0.0.51"].map(|client| admits(client, address, 5432)), [true, false]);
        assert_eq!([22, 2222].map(|port| admits("10.0.0.51", address, port)), [true; 2]);
    }
}

#[test]
fn a_tasks_own_list_applies_until_the_routing_has_its_instance() {
    let clients_with = |instances| {
        let admits = allowlists(instances);
        ["10.0.0.50", "10.0.0.51"].map(|client| admits(client, "10.0.0.11", 6379))
    };
    assert_eq!(clients_with(vec![]), [true, false]);
    assert_eq!(clients_with(vec![instance("10.0.0.11", 6379, &["10.0.0.51/32"])]), [false, true]);
    assert_eq!(clients_with(vec![instance("10.0.0.11", 6379, &[])]), [true, true]);
}

#[test]
fn a_port_stays_open_for_a_service_without_a_list() {
    let every_port = Instance { vip_port: Some(EVERY_PORT), ..instance("10.64.0.2", 0, &[]) };
    let admits = allowlists(vec![instance("10.64.0.2", 5432, &["127.0.0.1/32"]), every_port]);
    assert!(admits("10.64.0.3", "10.64.0.2", 5432));
}
