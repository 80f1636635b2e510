//! Sends DNS requests as bytes and checks the responses.

mod cache;
mod consul_names;
mod prebuilt;
mod regions;

use crate::{ForwardedQuery, Transport, Zone, is_conclusive, respond};
use hickory_proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use model::{
    AllocId, Failover, Generation, Health, Index, Instance, InstanceNetwork, NameTemplate, NodeId, NodeStatus,
    PreparedQuery, QueryId, RoutedNode, RoutedService, RoutingSnapshot,
};
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

pub(crate) fn node(number: u8, datacenter: &str) -> RoutedNode {
    RoutedNode {
        id: NodeId::from_random(u128::from(number)),
        name: format!("n{number}"),
        datacenter: datacenter.to_owned(),
        address: IpAddr::V4(Ipv4Addr::new(10, 77, 0, 10 + number)),
        ..fixtures::routed_node()
    }
}

pub(crate) fn instance(on: u8, host: u8, tags: &[&str]) -> Instance {
    let node = node(on, if on == 3 { "dc2" } else { "dc1" });
    Instance {
        alloc_id: AllocId::from_random(u128::from(host)),
        node_id: node.id,
        node_name: node.name,
        datacenter: node.datacenter,
        address: IpAddr::V4(Ipv4Addr::new(10, 64, on, host)),
        vip_port: Some(80),
        tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
        ..fixtures::instance()
    }
}

pub(crate) fn service(name: &str, vip: u8, instances: Vec<Instance>) -> RoutedService {
    RoutedService::new(name, [10, 43, 0, vip], instances)
}

fn zone_of(services: Vec<RoutedService>) -> Zone {
    let mut dotted = node(4, "dc1");
    dotted.name = "rack1.n4".to_owned();
    let nodes = vec![node(1, "dc1"), node(2, "dc1"), node(3, "dc2"), dotted];
    let services = RoutedService::by_name(services);
    let generation = Generation(42);
    let nodes = nodes.into_iter().map(Arc::new).collect();
    let routing = RoutingSnapshot { generation, nodes, services, ..RoutingSnapshot::default() };
    let zone = Zone::from_routing(&routing, "cluster", "dc1").and_then(|zone| zone.with_consul_domain("consul"));
    zone.expect("two good domains").with_server("10.64.1.1".parse().expect("an address"))
}

fn zone() -> Zone {
    let mut host = instance(2, 0, &[]);
    (host.network, host.address, host.port, host.vip_port) =
        (InstanceNetwork::Host, "10.77.0.12".parse().expect("an address"), 20_001, None);
    let mut critical = instance(1, 9, &["v1"]);
    critical.health = Health::Critical;
    let mut draining = instance(1, 8, &["v1"]);
    draining.draining = true;
    let web =
        vec![instance(1, 2, &["v1", "V1.Primary"]), instance(2, 2, &["v2"]), instance(3, 2, &[]), critical, draining];
    let mut failing = instance(1, 10, &[]);
    failing.health = Health::Critical;
    let elsewhere = service("web@dev", 4, vec![instance(1, 20, &["v1"])]);
    let services = vec![service("failing", 3, vec![failing]), service("host", 2, vec![host]), service("web", 1, web)];
    zone_of([services, vec![elsewhere]].concat())
}

#[test]
fn only_instances_that_ask_for_it_resolve_names_without_a_domain() {
    let member =
        Instance { meta: [("meshctl_short_names".to_owned(), "true".to_owned())].into(), ..instance(1, 2, &[]) };
    let zone = zone_of(vec![
        service("network@shop", 1, vec![member]),
        service("my-api@shop", 2, vec![instance(1, 3, &[])]),
        service("web@other", 3, vec![instance(1, 4, &[])]),
    ]);
    let ask = |name: &str, kind, host: u8| {
        let bytes = request(name, kind).to_vec().expect("encodes");
        let response = crate::respond_to_short_name(&bytes, &zone, [10, 64, 1, host].into(), Transport::Udp, 0)?;
        let answers = Message::from_vec(&response).expect("decodes").answers;
        Some(answers.iter().map(|record| format!("{} {}", record.name.to_ascii(), record.data)).collect::<String>())
    };
    for name in ["my-api.", "My_API.", "shop-my_api-1."] {
        assert_eq!(ask(name, RecordType::A, 2), Some(format!("{name} 10.43.0.2")));
    }
    assert_eq!(ask("my-api.", RecordType::AAAA, 2).as_deref(), Some(""));
    assert_eq!(ask("my-api.", RecordType::A, 3), None);
    for (name, kind) in [("web.", RecordType::A), ("my-api.org.", RecordType::A), ("my-api.", RecordType::NS)] {
        assert_eq!(ask(name, kind, 2), None, "{name}");
    }
}

fn request(name: &str, kind: RecordType) -> Message {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.add_query(Query::query(Name::from_ascii(name).expect("a name"), kind));
    request
}

fn send(zone: &Zone, request: &Message, transport: Transport) -> Message {
    let bytes = request.to_vec().expect("encodes");
    let response = respond(&bytes, zone, transport, 7).expect("is answered");
    let response = Message::from_vec(&response).expect("decodes");
    assert_eq!(response.metadata.id, request.metadata.id);
    response
}

fn ask(name: &str, kind: RecordType) -> Message {
    send(&zone(), &request(name, kind), Transport::Udp)
}

fn addresses(records: &[Record]) -> BTreeSet<String> {
    records.iter().filter_map(|record| record.data.ip_addr()).map(|address| address.to_string()).collect()
}

fn prepared(number: u128, name: &str, service: &str) -> PreparedQuery {
    PreparedQuery {
        id: QueryId::from_random(number),
        name: name.to_owned(),
        template: None,
        session: None,
        service: service.to_owned(),
        tags: Vec::new(),
        node_meta: Default::default(),
        service_meta: Default::default(),
        near: "n2".to_owned(),
        failover: Failover { nearest: 0, datacenters: vec!["dc2".to_owned()] },
        only_passing: true,
        ttl: Duration::from_secs(10),
        created_at_index: Index(1),
        modified_at_index: Index(1),
        details: Default::default(),
    }
}

#[test]
fn a_prepared_query_finds_the_nearest_and_looks_elsewhere_when_there_are_none() {
    let template = Some(NameTemplate { pattern: "^any-(.*)$".to_owned(), remove_empty_tags: false });
    let any = PreparedQuery { template, tags: vec!["!v1".to_owned()], ..prepared(1, "any-", "${match(1)}") };
    let mut far = instance(3, 2, &[]);
    far.service = "far".to_owned();
    let web = vec![instance(1, 2, &["v1"]), instance(2, 2, &[]), instance(3, 3, &[])];
    let mut zone = zone_of(vec![service("web", 1, web), service("far", 2, vec![far])]);
    let queries = [prepared(2, "Web-Near", "web"), prepared(3, "far.away", "far"), any];
    let queries = queries.into_iter().map(|query| (query.id, Arc::new(query))).collect();
    zone.update(&RoutingSnapshot { queries, ..zone.routing.clone() });
    let found = |name: &str, kind| {
        let answers = send(&zone, &request(name, kind), Transport::Udp).answers;
        assert!(answers.iter().all(|record| record.ttl == 10), "{name}");
        answers.iter().filter_map(|record| record.data.ip_addr()).map(|address| address.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(found("web-near.query.cluster.", RecordType::A), ["10.64.2.2", "10.64.1.2"]);
    assert_eq!(found("far.away.query.consul.", RecordType::A), ["10.64.3.2"]);
    assert_eq!(found("web-near.query.dc2.cluster.", RecordType::A), ["10.64.3.3"]);
    assert_eq!(found("any-web.query.cluster.", RecordType::A), ["10.64.2.2"]);
    let services = send(&zone, &request("_web-near._tcp.query.cluster.", RecordType::SRV), Transport::Udp);
    assert_eq!(services.answers.len(), 2);
    for nobody in ["none.query.cluster.", "any-none.query.cluster."] {
        let response = send(&zone, &request(nobody, RecordType::A), Transport::Udp);
        assert_eq!(response.metadata.response_code, ResponseCode::NXDomain, "{nobody}");
    }
}

/// Checks the addresses in the response to an A query, or the response code if the name does not exist.
fn check(name: &str, expect: &[&str]) {
    let response = ask(name, RecordType::A);
    assert_eq!(response.metadata.response_code, ResponseCode::NoError, "{name}");
    assert!(response.metadata.authoritative);
    assert_eq!(addresses(&response.answers), expect.iter().map(|address| (*address).to_owned()).collect(), "{name}");
}

fn check_unknown(name: &str) {
    let response = ask(name, RecordType::A);
    assert_eq!(response.metadata.response_code, ResponseCode::NXDomain, "{name}");
    assert_eq!(response.authorities[0].record_type(), RecordType::SOA, "{name}");
}

fn check_no_data(name: &str, kind: RecordType) {
    let response = ask(name, kind);
    assert_eq!(response.metadata.response_code, ResponseCode::NoError, "{name}");
    assert!(response.answers.is_empty(), "{name}");
    assert_eq!(response.authorities[0].record_type(), RecordType::SOA, "{name}");
}

#[test]
fn reverse_lookups_are_answered_or_forwarded() {
    let mut routing = zone().routing;
    routing.ipv6_prefix = Some(model::MappedIpv6Prefix::of_cluster(b"a cluster"));
    let mut nodes = Vec::from_iter(routing.nodes.iter().cloned());
    Arc::make_mut(&mut nodes[0]).blocks = vec!["10.64.1.0/26".parse().expect("a block")];
    routing.nodes = nodes.into_iter().collect();
    let zone = Zone::from_routing(&routing, "cluster", "dc1").expect("a domain");
    let request_for = |address: &str| {
        let name = Name::from(address.parse::<IpAddr>().expect("an address"));
        request(&name.to_ascii(), RecordType::PTR)
    };
    let names = |address: &str| {
        let response = send(&zone, &request_for(address), Transport::Udp);
        let names: Vec<String> = response.answers.iter().map(|record| record.data.to_string()).collect();
        (response.metadata.response_code, names.join(" "))
    };
    let found = |names: &str| (ResponseCode::NoError, names.to_owned());
    assert_eq!(names("10.43.0.1"), found("web.cluster."));
    assert_eq!(names("10.64.2.2"), found("web.service.cluster."));
    assert_eq!(names("10.64.1.20"), found("web.service.dev.ns.cluster."));
    assert_eq!(names("10.77.0.11"), found("n1.node.cluster."));
    let mapped = routing.ipv6_prefix.and_then(|prefix| prefix.map_ip([10, 43, 0, 1].into())).expect("a twin");
    assert_eq!(names(&mapped.to_string()), found("web.cluster."));
    assert_eq!(names("10.64.1.60"), (ResponseCode::NXDomain, String::new()), "nobody's yet");
    assert_eq!(names("192.0.2.1"), (ResponseCode::Refused, String::new()));
    let passes =
        |address: &str| ForwardedQuery::external(&request_for(address).to_vec().expect("encodes"), &zone).is_some();
    assert_eq!(["10.43.0.1", "10.64.1.60", "10.77.0.11", "192.0.2.1"].map(passes), [false, false, true, true]);

    let mut zone = zone.clone();
    zone.update(&RoutingSnapshot { services: Default::default(), ..routing });
    assert!(zone.names_of([10, 43, 0, 1].into()).is_empty(), "it went with its service");
}

#[test]
fn external_queries_are_forwarded_and_responses_validated() {
    let external = |request: &Message| ForwardedQuery::external(&request.to_vec().expect("encodes"), &zone());
    let original = request("example.org.", RecordType::MX);
    let question = external(&original).expect("it is for others");
    let passed = Message::from_vec(&question.with_id(7)).expect("decodes");
    assert_eq!((passed.metadata.id, &passed.queries), (7, &original.queries));

    let mut answer = request("EXAMPLE.org.", RecordType::MX);
    (answer.metadata.id, answer.metadata.message_type) = (7, hickory_proto::op::MessageType::Response);
    let bytes = answer.to_vec().expect("encodes");
    let served = question.accept_response(7, &bytes).expect("it is the answer");
    assert!(is_conclusive(&served));
    let served = Message::from_vec(&served).expect("decodes").metadata;
    assert_eq!((served.id, served.recursion_available), (original.metadata.id, true));
    assert_eq!((question.accept_response(8, &bytes), question.accept_response(7, &bytes[..20])), (None, None));
    assert_eq!(question.accept_response(7, &question.with_id(7)), None, "a question is no answer");
    answer.queries[0].set_query_type(RecordType::A);
    assert_eq!(question.accept_response(7, &answer.to_vec().expect("encodes")), None);

    let servfail = question.finish(None);
    let failure = Message::from_vec(&servfail).expect("decodes");
    assert_eq!((failure.metadata.response_code, &failure.queries), (ResponseCode::ServFail, &original.queries));
    assert!(!is_conclusive(&servfail));
    for (name, kind) in [("nobody.cluster.", RecordType::A), ("consul.", RecordType::A), ("org.", RecordType::AXFR)] {
        assert_eq!(external(&request(name, kind)), None, "{name}");
    }
}

#[test]
fn a_service_without_instances_keeps_its_vip_if_its_job_declares_a_port() {
    let ports = vec![model::VipPort { port: 80, accepts_udp: false }];
    let zone = zone_of(vec![RoutedService { ports, ..service("crashed", 5, vec![]) }, service("dynamic", 6, vec![])]);
    let found = |name| addresses(&send(&zone, &request(name, RecordType::A), Transport::Udp).answers);
    assert_eq!(found("crashed.cluster."), ["10.43.0.5".to_owned()].into());
    assert_eq!(found("dynamic.cluster."), BTreeSet::new());
}

#[test]
fn a_service_name_alone_is_its_vip() {
    check("web.cluster.", &["10.43.0.1"]);
    check("failing.cluster.", &["10.43.0.3"]);
    check("web.virtual.consul.", &["10.43.0.1"]);
    check("host.cluster.", &["10.77.0.12"]);
    check_unknown("nobody.cluster.");
    check_no_data("web.cluster.", RecordType::AAAA);
}

#[test]
fn services_of_another_namespace_have_its_name_behind_theirs() {
    for name in ["web.dev.ns.cluster.", "web.virtual.dev.ns.cluster.", "WEB.Dev.ns.consul."] {
        check(name, &["10.43.0.4"]);
    }
    for name in
        ["web.service.dev.ns.cluster.", "v1.web.service.dev.ns.dc1.cluster.", "_web._v1.service.dev.ns.cluster."]
    {
        check(name, &["10.64.1.20"]);
    }
    check("web.default.ns.cluster.", &["10.43.0.1"]);
    for name in ["host.dev.ns.cluster.", "n1.node.dev.ns.cluster.", "web.prod.ns.cluster.", "prod.ns.cluster."] {
        check_unknown(name);
    }
}

#[test]
fn a_name_without_a_namespace_means_the_clients_own_service_first() {
    let services = vec![
        service("db", 1, vec![instance(1, 2, &["primary"])]),
        service("db@Staging", 2, vec![instance(1, 3, &[])]),
        service("mail", 3, vec![instance(1, 4, &[])]),
    ];
    let zone = zone_of(services);
    let found = |zone: &Zone, name: &str| {
        let response = send(zone, &request(name, RecordType::A), Transport::Udp);
        addresses(&response.answers).pop_first().unwrap_or_default()
    };
    let staging = zone.seen_from("Staging");
    for (name, expected) in [
        ("db.cluster.", "10.43.0.2"),
        ("db.service.consul.", "10.64.1.3"),
        ("db.service.dc1.consul.", "10.64.1.3"),
        ("primary.db.service.consul.", ""),
        ("db.default.ns.cluster.", "10.43.0.1"),
        ("mail.cluster.", "10.43.0.3"),
    ] {
        assert_eq!(found(&staging, name), expected, "{name}");
    }
    assert_eq!(found(&zone, "db.cluster."), "10.43.0.1");

    let in_kernel = |name: &str| zone.addresses([name.parse().expect("a name")]).into_values().all(|one| one.is_some());
    assert_eq!(["db.cluster.", "db.staging.ns.cluster.", "mail.cluster."].map(in_kernel), [false, true, true]);
}

#[test]
fn the_zone_follows_what_changes_whatever_the_case_of_names() {
    let with = |services: Vec<RoutedService>| RoutingSnapshot {
        services: RoutedService::by_name(services),
        ..RoutingSnapshot::default()
    };
    let found = |zone: &Zone| {
        ["web-1", "API", "db"].map(|name| {
            let original = request(&format!("{name}.cluster."), RecordType::A);
            addresses(&send(zone, &original, Transport::Udp).answers).pop_first().unwrap_or_default()
        })
    };
    let one = || vec![instance(1, 2, &[])];
    let mut zone = zone_of(vec![service("Web-1", 5, one()), service("api", 6, one())]);
    assert_eq!(found(&zone), ["10.43.0.5", "10.43.0.6", ""]);
    zone.update(&with(vec![service("WEB-1", 7, one()), service("api", 8, one()), service("db", 9, one())]));
    assert_eq!(found(&zone), ["10.43.0.7", "10.43.0.8", "10.43.0.9"]);
    zone.update(&with(Vec::new()));
    assert_eq!(found(&zone), [""; 3]);
}

#[test]
fn a_replaced_nodes_name_leads_to_its_successor() {
    let dead = RoutedNode { name: "n1".to_owned(), status: NodeStatus::Down, ..node(9, "dc1") };
    for id in [node(0, "dc1").id, dead.id] {
        let nodes = [node(1, "dc1"), RoutedNode { id, ..dead.clone() }];
        let routing =
            RoutingSnapshot { nodes: nodes.into_iter().map(Arc::new).collect(), ..RoutingSnapshot::default() };
        let zone = Zone::from_routing(&routing, "cluster", "dc1").expect("a good domain");
        let answer = send(&zone, &request("n1.node.cluster.", RecordType::A), Transport::Udp);
        assert_eq!(addresses(&answer.answers), BTreeSet::from(["10.77.0.11".to_owned()]));
    }
}

#[test]
fn names_have_mapped_ipv6_addresses_if_the_overlay_has_ipv6() {
    let mut ipv4 = instance(2, 9, &[]);
    let mut ipv6 = instance(2, 8, &[]);
    (ipv4.balancing.families, ipv6.balancing.families) = (model::Families::Ipv4, model::Families::Ipv6);
    let web = service("web", 1, vec![instance(1, 2, &[])]);
    let mixed = service("mixed", 7, vec![instance(1, 3, &[]), ipv4.clone()]);
    // Outside the overlay, an instance may have no other address.
    let mut far = Instance { network: InstanceNetwork::External, ..ipv6.clone() };
    far.address = "2001:db8::9".parse().expect("an address");
    let [ipv4, ipv6, far] =
        [("four", 4, ipv4), ("six", 6, ipv6), ("far", 8, far)].map(|(n, vip, one)| service(n, vip, vec![one]));
    let services = RoutedService::by_name([ipv4, ipv6, far, web, mixed]);
    let prefix = Some(model::MappedIpv6Prefix::from_bytes([0xfd, 1, 2, 3, 4, 5, 0, 0, 0, 0, 0, 0]));
    let nodes = [Arc::new(node(1, "dc1"))].into();
    let routing = RoutingSnapshot { nodes, services, ipv6_prefix: prefix, ..RoutingSnapshot::default() };
    let zone = Zone::from_routing(&routing, "cluster", "dc1").and_then(|zone| zone.with_consul_domain("consul"));
    let zone = zone.expect("two good domains");
    let ipv6 = |name: &str| addresses(&send(&zone, &request(name, RecordType::AAAA), Transport::Udp).answers);
    let cases = [
        ("web.cluster.", "fd01:203:405::a2b:1"),
        ("mixed.cluster.", "fd01:203:405::a2b:7"),
        ("web.service.cluster.", "fd01:203:405::a40:102"),
        ("n1.node.cluster.", "fd01:203:405::a4d:b"),
        ("0a400102.addr.cluster.", "fd01:203:405::a40:102"),
    ];
    for (name, address) in cases {
        assert_eq!(ipv6(name), BTreeSet::from([address.to_owned()]), "{name}");
        assert_eq!(send(&zone, &request(name, RecordType::A), Transport::Udp).answers.len(), 1, "{name}");
    }
    // Consul's clients expect IPv6 addresses only for services that listen on them.
    let silent = ["web.virtual.consul.", "web.service.consul.", "n1.node.consul.", "0a400102.addr.consul."];
    for name in ["four.cluster.", "four.service.cluster."].into_iter().chain(silent) {
        assert!(ipv6(name).is_empty(), "{name}");
        assert_eq!(send(&zone, &request(name, RecordType::A), Transport::Udp).answers.len(), 1, "{name}");
    }
    let listening = [
        ("six.virtual.consul.", "fd01:203:405::a2b:6"),
        ("six.service.consul.", "fd01:203:405::a40:208"),
        ("far.cluster.", "fd01:203:405::a2b:8"),
        ("far.service.cluster.", "2001:db8::9"),
        ("far.service.consul.", "2001:db8::9"),
    ];
    for (name, address) in listening {
        assert_eq!(ipv6(name), BTreeSet::from([address.to_owned()]), "{name}");
    }
    for name in ["six.service.consul.", "far.service.consul."] {
        let services = send(&zone, &request(name, RecordType::SRV), Transport::Udp);
        assert_eq!(addresses(&services.additionals), ipv6(name));
        assert_eq!(ipv6(&services.additionals[0].name.to_ascii()), ipv6(name));
    }
}

#[test]
fn instances_that_are_neither_critical_nor_draining_are_named() {
    check("web.service.cluster.", &["10.64.1.2", "10.64.2.2", "10.64.3.2"]);
    check("host.service.cluster.", &["10.77.0.12"]);
    check_unknown("failing.service.cluster.");
    check_unknown("nobody.service.cluster.");
    check_no_data("web.service.cluster.", RecordType::AAAA);
    check_no_data("web.service.cluster.", RecordType::TXT);
}

#[test]
fn a_datacenter_narrows_and_an_unknown_one_is_no_name() {
    check("web.service.dc2.cluster.", &["10.64.3.2"]);
    check("v1.web.service.dc1.cluster.", &["10.64.1.2"]);
    check("n1.node.dc1.cluster.", &["10.77.0.11"]);
    check("n1.node.dc1.dc.consul.", &["10.77.0.11"]);
    check("v1.web.service.dc1.dc.consul.", &["10.64.1.2"]);
    check("v1.web.service.dev.ns.dc1.dc.consul.", &["10.64.1.20"]);
    check_unknown("web.service.dc9.dc.consul.");
    check_no_data("dc1.dc.consul.", RecordType::A);
    check_unknown("web.service.dc9.cluster.");
    check_unknown("n1.node.dc2.cluster.");
    check_unknown("web.service.dc1.extra.cluster.");
}

#[test]
fn tags_filter_and_may_hold_dots() {
    check("v1.web.service.cluster.", &["10.64.1.2"]);
    check("v1.primary.web.service.cluster.", &["10.64.1.2"]);
    check_unknown("v3.web.service.cluster.");
}

#[test]
fn nodes_are_named_dots_and_all() {
    check("n2.node.cluster.", &["10.77.0.12"]);
    check("rack1.n4.node.cluster.", &["10.77.0.14"]);
    check_unknown("n9.node.cluster.");
}

#[test]
fn a_registered_alias_resolves_to_the_queried_nodes_ingress() {
    let refused = ["urlprefix-:80 proto=tcp register=port", "urlprefix-/x register=wrong alow=ip:10.0.0.1"];
    let tags = [&["urlprefix-shop.service.consul/ register=Shop", "register=other"][..], &refused].concat();
    let services =
        vec![service("web", 1, vec![instance(1, 2, &tags)]), service("a@dev", 2, vec![instance(2, 2, &tags)])];
    let mut zone = zone_of(services).with_server([10, 77, 0, 12].into());
    let found = |zone: &Zone, name| {
        let answer = send(zone, &request(name, RecordType::A), Transport::Udp);
        (answer.metadata.response_code == ResponseCode::NoError).then(|| addresses(&answer.answers))
    };
    let here = Some(["10.77.0.12".to_owned()].into());
    for name in ["shop.service.consul.", "SHOP.service.dc1.cluster.", "shop.service.dev.ns.cluster."] {
        assert_eq!(found(&zone, name), here, "{name}");
    }
    for name in ["other.service.consul.", "shop.service.dc2.cluster.", "v1.shop.service.cluster.", "shop.cluster."] {
        assert_eq!(found(&zone, name), None, "{name}");
    }
    for name in ["port.service.consul.", "wrong.service.consul."] {
        assert_eq!(found(&zone, name), None, "{name}: the ingress does not accept its tag");
    }
    assert_eq!(found(&zone.clone().with_ingress(false), "shop.service.consul."), None, "there is no ingress");
    let mut routing = zone.routing.clone();
    routing.services = RoutedService::by_name([service("shop", 3, vec![instance(1, 7, &[])])]);
    zone.update(&routing);
    assert_eq!(found(&zone, "shop.service.consul."), Some(["10.64.1.7".to_owned()].into()), "a service comes first");
    routing.services = RoutedService::by_name([]);
    zone.update(&routing);
    assert_eq!(found(&zone, "shop.service.consul."), None);
}

#[test]
fn a_nodes_metadata_is_text() {
    let mut with_meta = node(5, "dc1");
    let long = "x".repeat(300);
    let meta =
        [("rack", "r1"), ("a=b", "c=d"), ("rfc1035-spf", "v=spf1 -all"), ("long", long.as_str()), ("RFC1035-", "")];
    with_meta.meta = meta.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    let routing =
        RoutingSnapshot { nodes: [node(1, "dc1"), with_meta].map(Arc::new).into(), ..RoutingSnapshot::default() };
    let zone = Zone::from_routing(&routing, "cluster", "dc1").expect("a zone");
    let texts = |kind| -> BTreeSet<String> {
        let response = send(&zone, &request("n5.node.cluster.", kind), Transport::Tcp);
        let data = response.answers.into_iter().map(|record| record.data);
        data.filter_map(|data| if let RData::TXT(text) = data { Some(text) } else { None })
            .map(|text| text.txt_data.iter().map(|part| String::from_utf8_lossy(part)).collect())
            .collect()
    };
    let expect = ["rack=r1", "a`=b=c=d", "v=spf1 -all", &format!("long={long}"), ""].map(str::to_owned);
    assert_eq!(texts(RecordType::TXT), expect.clone().into());
    assert_eq!(texts(RecordType::ANY), expect.into());
    assert!(texts(RecordType::A).is_empty());
}

#[test]
fn case_does_not_matter_and_is_kept() {
    let response = ask("WeB.SerVice.CLUSTER.", RecordType::A);
    assert_eq!(response.answers.len(), 3);
    assert_eq!(response.queries[0].name().to_ascii(), "WeB.SerVice.CLUSTER.");
    assert!(response.answers.iter().all(|record| record.name.to_ascii() == "WeB.SerVice.CLUSTER."));
    let response = ask("WeB.SerVice.CLUSTER.", RecordType::TXT);
    let RData::SOA(data) = &response.authorities[0].data else { panic!("an SOA record") };
    assert_eq!([&response.authorities[0].name, &data.mname].map(Name::to_ascii), ["CLUSTER.", "ns.CLUSTER."]);
}

#[test]
fn an_alias_domain_answers_in_itself() {
    check("web.service.consul.", &["10.64.1.2", "10.64.2.2", "10.64.3.2"]);
    let response = ask("host.service.consul.", RecordType::SRV);
    let RData::SRV(srv) = &response.answers[0].data else { panic!("an SRV record") };
    assert_eq!(srv.target.to_ascii(), "n2.node.dc1.consul.");
}

/// Checks that every target of an SRV response leads to the instance, with its port and additional
/// address.
fn srv(name: &str) -> BTreeSet<(String, u16)> {
    let response = ask(name, RecordType::SRV);
    let resolve = response.answers.iter().map(|record| {
        let RData::SRV(srv) = &record.data else { panic!("an SRV record") };
        assert_eq!((srv.priority, srv.weight), (1, 1));
        let glue =
            response.additionals.iter().find(|glue| glue.name == srv.target).and_then(|glue| glue.data.ip_addr());
        let direct = addresses(&ask(&srv.target.to_ascii(), RecordType::A).answers);
        assert_eq!(direct, glue.iter().map(IpAddr::to_string).collect(), "the target resolves to its glue");
        (srv.target.to_ascii(), srv.port)
    });
    resolve.collect()
}

#[test]
fn srv_targets_are_the_address_of_a_bridge_instance_and_the_node_of_a_host_one() {
    let bridge = |hex: &str, dc: &str| (format!("{hex}.addr.{dc}.cluster."), 8080);
    let all = BTreeSet::from([bridge("0a400102", "dc1"), bridge("0a400202", "dc1"), bridge("0a400302", "dc2")]);
    assert_eq!(srv("web.service.cluster."), all);
    assert_eq!(srv("host.service.cluster."), BTreeSet::from([("n2.node.dc1.cluster.".to_owned(), 20_001)]));
}

#[test]
fn rfc_2782_names_filter_by_tag_unless_it_is_a_protocol() {
    let v1 = BTreeSet::from([("0a400102.addr.dc1.cluster.".to_owned(), 8080)]);
    for name in
        ["_web._v1.service.cluster.", "_web._v1.service.dc1.cluster.", "_web._v1.cluster.", "_web._v1.dc1.cluster."]
    {
        assert_eq!(srv(name), v1, "{name}");
    }
    assert_eq!(srv("_web._tcp.service.cluster.").len(), 3);
    check_unknown("extra._web._tcp.service.cluster.");
    check_unknown("_web._v3.service.cluster.");
}

#[test]
fn an_address_name_of_the_other_family_shows_the_address_beside() {
    check("0a400102.addr.cluster.", &["10.64.1.2"]);
    let response = ask("0a400102.addr.dc1.cluster.", RecordType::AAAA);
    assert!(response.answers.is_empty());
    assert_eq!(addresses(&response.additionals), BTreeSet::from(["10.64.1.2".to_owned()]));
    check_unknown("0a4001.addr.cluster.");
    check_unknown("ga400102.addr.cluster.");
}

#[test]
fn the_apex_has_soa_and_ns_and_branches_have_nothing() {
    let soa = ask("cluster.", RecordType::SOA);
    let RData::SOA(data) = &soa.answers[0].data else { panic!("an SOA record") };
    assert_eq!((data.serial, data.minimum, data.mname.to_ascii()), (42, 0, "ns.cluster.".to_owned()));
    let ns = ask("cluster.", RecordType::NS);
    assert_eq!(ns.answers[0].record_type(), RecordType::NS);
    assert_eq!(addresses(&ns.additionals), BTreeSet::from(["10.64.1.1".to_owned()]));
    check("ns.cluster.", &["10.64.1.1"]);
    for branch in ["cluster.", "service.cluster.", "node.cluster.", "service.dc1.cluster."] {
        check_no_data(branch, RecordType::A);
    }
}

#[test]
fn other_zones_classes_and_transfers_are_refused() {
    for (name, kind) in [("example.com.", RecordType::A), (".", RecordType::NS), ("cluster.", RecordType::AXFR)] {
        let response = ask(name, kind);
        assert_eq!(response.metadata.response_code, ResponseCode::Refused, "{name}");
        assert!(!response.metadata.authoritative);
    }
    let mut chaos = request("web.cluster.", RecordType::A);
    chaos.queries[0].set_query_class(DNSClass::CH);
    assert_eq!(send(&zone(), &chaos, Transport::Udp).metadata.response_code, ResponseCode::Refused);
}

#[test]
fn requests_that_ask_nothing_answerable_say_so() {
    let mut two = request("web.cluster.", RecordType::A);
    two.add_query(two.queries[0].clone());
    assert_eq!(send(&zone(), &two, Transport::Udp).metadata.response_code, ResponseCode::FormErr);
    let mut notify = request("web.cluster.", RecordType::A);
    notify.metadata.op_code = OpCode::Notify;
    assert_eq!(send(&zone(), &notify, Transport::Udp).metadata.response_code, ResponseCode::NotImp);
    let mut future = request("web.cluster.", RecordType::A);
    let mut edns = Edns::new();
    edns.set_version(1);
    future.set_edns(edns);
    // BADVERS and BADSIG both have the number 16; without a signature it means the former (RFC 6891
    // 6.1.3).
    assert_eq!(u16::from(send(&zone(), &future, Transport::Udp).metadata.response_code), 16);
}

#[test]
fn responses_and_truncated_headers_get_no_answer() {
    let response = request("web.cluster.", RecordType::A).into_response().to_vec().expect("encodes");
    assert_eq!(respond(&response, &zone(), Transport::Udp, 0), None);
    assert_eq!(respond(b"short", &zone(), Transport::Udp, 0), None);
}

#[test]
fn without_a_zone_there_is_no_answer_to_remember() {
    let request = request("web.cluster.", RecordType::A).to_vec().expect("encodes");
    let response = crate::unavailable(&request).and_then(|bytes| Message::from_vec(&bytes).ok()).expect("is answered");
    assert_eq!(response.metadata.response_code, ResponseCode::ServFail);
    let original = Message::from_vec(&request).expect("decodes");
    assert_eq!((response.metadata.id, &response.queries), (original.metadata.id, &original.queries));
    assert_eq!(crate::unavailable(b"short"), None);
}

/// Addresses that compression cannot shorten.
fn large_zone(count: u8) -> Zone {
    zone_of(vec![service("web", 1, (0..count).map(|host| instance(1, host, &[])).collect())])
}

#[test]
fn a_datagram_keeps_to_512_bytes_without_edns_and_says_when_it_is_cut() {
    let request = request("web.service.cluster.", RecordType::A);
    let bytes = respond(&request.to_vec().expect("encodes"), &large_zone(200), Transport::Udp, 1).expect("is answered");
    let response = Message::from_vec(&bytes).expect("decodes");
    assert!(bytes.len() <= 512 && bytes.len() > 480, "{}", bytes.len());
    assert!(response.metadata.truncation);
}

#[test]
fn edns_raises_the_limit_and_is_echoed() {
    let mut request = request("web.service.cluster.", RecordType::A);
    let mut edns = Edns::new();
    edns.set_max_payload(4_000);
    request.set_edns(edns);
    let response = send(&large_zone(150), &request, Transport::Udp);
    assert_eq!((response.answers.len(), response.metadata.truncation), (150, false));
    assert_eq!(response.edns.as_ref().map(Edns::max_payload), Some(4_000));
}

#[test]
fn tcp_carries_everything() {
    let response = send(&large_zone(250), &request("web.service.cluster.", RecordType::SRV), Transport::Tcp);
    assert_eq!((response.answers.len(), response.additionals.len()), (250, 250));
    assert!(!response.metadata.truncation);
}

#[test]
fn glue_goes_before_answers_and_without_a_truncation_mark() {
    let mut request = request("web.service.cluster.", RecordType::SRV);
    let mut edns = Edns::new();
    edns.set_max_payload(1_232);
    request.set_edns(edns);
    let response = send(&large_zone(20), &request, Transport::Udp);
    assert_eq!((response.answers.len(), response.metadata.truncation), (20, false));
    assert!(response.additionals.is_empty());
}

#[test]
fn the_seed_shuffles_the_order() {
    let bytes = request("web.service.cluster.", RecordType::A).to_vec().expect("encodes");
    let first = |seed| {
        let response = respond(&bytes, &large_zone(5), Transport::Udp, seed).expect("is answered");
        Message::from_vec(&response).expect("decodes").answers[0].data.ip_addr()
    };
    let seen: BTreeSet<_> = (0..100).map(first).collect();
    assert_eq!(seen.len(), 5);
    assert_eq!(first(3), first(3));
}

#[test]
fn invalid_domains_are_refused() {
    for domain in ["", ".", "a..b", &"x".repeat(70)] {
        assert!(Zone::from_routing(&RoutingSnapshot::default(), domain, "dc1").is_err(), "{domain}");
    }
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..600), tcp: bool, seed: u64) {
        let transport = if tcp { Transport::Tcp } else { Transport::Udp };
        if let Some(response) = respond(&bytes, &zone(), transport, seed) {
            prop_assert!(Message::from_vec(&response).is_ok());
        }
        if let Some(question) = ForwardedQuery::external(&bytes, &zone()) {
            let failure = question.clone().finish(None);
            prop_assert!(question.accept_response(0, &failure).is_none_or(|answer| answer == failure));
        }
    }

    #[test]
    fn arbitrary_labels_never_panic(
        labels in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..20), 0..6),
        branch in prop::sample::select(vec!["service", "node", "addr", "dc1", "_tcp"]),
        kind: u16,
    ) {
        let Ok(name) = Name::from_labels(labels.iter().map(Vec::as_slice).chain([branch.as_bytes(), b"cluster"])) else {
            return Ok(());
        };
        let mut request = Message::query();
        request.add_query(Query::query(name, RecordType::from(kind)));
        let bytes = request.to_vec();
        let response = bytes.ok().and_then(|bytes| respond(&bytes, &zone(), Transport::Udp, 1));
        prop_assert!(response.is_none_or(|response| response.len() <= 512));
    }

    /// Modifies a valid request: one changed byte, one truncation.
    #[test]
    fn damaged_requests_never_panic(at in 0..60_usize, value: u8, cut in 0..60_usize) {
        let mut bytes = request("_web._v1.service.dc1.cluster.", RecordType::SRV).to_vec().expect("encodes");
        if let Some(byte) = bytes.get_mut(at) {
            *byte = value;
        }
        bytes.truncate(bytes.len().saturating_sub(cut));
        respond(&bytes, &zone(), Transport::Udp, 1);
    }
}
