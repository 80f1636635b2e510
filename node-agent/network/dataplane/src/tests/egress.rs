//! Egress policies as addresses and names.

use super::instance;
use crate::egress::{Allowlist, Decision, Entry, compile};
use model::{Advertised, EgressPolicy, Instance, InstanceNetwork, MappedIpv6Prefix, RoutedService, RoutingSnapshot};
use std::net::{Ipv4Addr, SocketAddr};

fn at(text: &str) -> SocketAddr {
    text.parse().expect("an address")
}

fn db(address: &str) -> Instance {
    Instance { address: at(address).ip(), port: at(address).port(), ..instance("db", 1, 1) }
}

fn compiled(list: &str, instances: impl IntoIterator<Item = Instance>) -> Allowlist {
    let other = RoutedService::new("other", [10, 43, 0, 2], [db("10.64.9.9:5432")]);
    let routing = RoutingSnapshot {
        services: RoutedService::by_name([RoutedService::new("db", [10, 43, 0, 1], instances), other]),
        ipv6_prefix: Some(MappedIpv6Prefix::from_bytes([0xfd, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])),
        ..RoutingSnapshot::default()
    };
    compile(&EgressPolicy::parse(list, "default").expect("valid"), [10, 64, 1, 1].into(), &routing)
}

#[track_caller]
fn check(list: &Allowlist, allowed: &[&str], denied: &[&str]) {
    for to in allowed.iter().chain(denied) {
        assert_eq!(list.decide(at(to), None).is_allowed(), allowed.contains(to), "{to}");
    }
}

#[test]
fn an_empty_list_leaves_only_the_resolver() {
    let list = compiled("none", []);
    check(&list, &["10.64.1.1:53"], &["10.64.1.1:4646", "10.43.0.1:80", "192.0.2.1:53"]);
    let source = Ipv4Addr::new(10, 64, 1, 2);
    let entries = list.entries(source);
    assert_eq!((entries.len(), entries.first()), (2, Some(&Entry::default_deny(source))));
}

#[test]
fn a_service_stands_for_its_virtual_address_and_its_instances_ports() {
    let advertised_addr = Some(Advertised::Address(at("10.77.0.12:23001")));
    let instance = Instance { advertised_addr, connect_port: Some(21000), ..db("10.64.2.2:5432") };
    let list = compiled("db, absent", [instance]);
    let allowed = ["10.43.0.1:80", "10.64.2.2:5432", "[fd01::a40:202]:5432", "10.64.2.2:21000", "10.77.0.12:23001"];
    check(&list, &allowed, &["10.64.2.2:22", "10.77.0.12:22", "10.43.0.2:80", "10.64.9.9:5432"]);
    assert_eq!(list.decide(at(allowed[1]), None).to_string(), "allowed by `default/db` in mesh.egress");
}

#[test]
fn an_instance_without_a_port_does_not_open_its_node() {
    let on_node = Instance { network: InstanceNetwork::Host, ..db("10.77.0.12:0") };
    check(&compiled("db", [on_node, db("10.64.2.2:0")]), &["10.64.2.2:22"], &["10.77.0.12:22"]);
}

#[test]
fn a_range_covers_one_family_and_its_port() {
    let list = compiled("0.0.0.0/0:443, 2001:db8::/32", []);
    check(&list, &["192.0.2.1:443", "[2001:db8::1]:22"], &["192.0.2.1:80", "[2001:db9::1]:443"]);
    check(&compiled("::/0", []), &["[2001:db9::1]:443"], &["192.0.2.1:443"]);
}

#[test]
fn names_are_left_to_the_resolver() {
    let advertised_addr = Some(Advertised::Host { name: "DB.example.org.".into(), port: 5432 });
    let list = compiled("db, *.example.com:443", [Instance { advertised_addr, ..db("0.0.0.0:0") }]);
    assert_eq!(list.names, [("*.example.com".to_owned(), 443), ("db.example.org".to_owned(), 5432)].into());
    assert_eq!(list.decide(at("192.0.2.1:443"), None), Decision::Denied { has_names: true });
    assert_eq!(list.decide(at("192.0.2.1:443"), Some(9)), Decision::Resolved { seconds_left: 9 });
}
