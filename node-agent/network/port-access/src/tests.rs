//! `agent-net` compares the evaluation of rules with the kernel's. These tests follow its results into the map.

use crate::clients::number;
use crate::ruleset::{Action, Element, Family, Field, Hook, Rule, Stage, Table, Test};
use crate::*;
use abi::firewall::{ALLOW, DENY, list_key, port_key};
use abi::{Be16, VipKey};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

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
