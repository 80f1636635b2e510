//! The forms of Consul's names, and the names above them.

use super::*;
use model::ExternalNode;

fn external_node(name: &str, address: &str, datacenter: &str) -> (String, Arc<ExternalNode>) {
    let node = ExternalNode {
        name: name.to_owned(),
        address: address.to_owned(),
        datacenter: datacenter.to_owned(),
        meta: [("kind".to_owned(), "external".to_owned())].into(),
        ..fixtures::external_node()
    };
    (name.to_owned(), Arc::new(node))
}

/// The usual zone, with something of every other kind. Some names are also keywords.
pub(super) fn rich_zone() -> Zone {
    let mut routing = zone().routing;
    let in_mesh = Instance { connect_port: Some(21_000), ..instance(1, 30, &["_odd", "a.b.c", "urlprefix-/api"]) };
    let mut outside =
        Instance { network: InstanceNetwork::External, datacenter: "DC7".to_owned(), ..instance(1, 0, &[]) };
    outside.address = [192, 0, 2, 7].into();
    let services = [
        service("api", 5, vec![in_mesh, instance(2, 30, &[])]),
        service("db", 6, vec![outside]),
        service("ingress", 7, vec![instance(1, 31, &["urlprefix-other.example/"])]),
        service("dc2", 8, vec![instance(1, 32, &[])]),
        service("web@node", 9, vec![instance(1, 33, &[])]),
    ];
    routing.services.extend(RoutedService::by_name(services));
    routing.external_nodes.extend([
        external_node("Legacy.Rack", "192.0.2.8", "dc8"),
        external_node("search", "www.example.org", "dc1"),
        external_node("alias", "host.service.consul", "dc1"),
        external_node("loop", "loop.node.consul.", "dc1"),
    ]);
    let query = prepared(1, "near.by", "api");
    routing.queries.insert(query.id, Arc::new(query));
    routing.ipv6_prefix = Some(model::MappedIpv6Prefix::of_cluster(b"a cluster"));
    let mut zone = zone().with_server([10, 77, 0, 11].into());
    zone.update(&routing);
    zone
}

/// The data of the answers in order, or the response code if there are none.
fn lookup(zone: &Zone, name: &str, kind: RecordType) -> String {
    let response = send(zone, &request(name, kind), Transport::Tcp);
    let data: BTreeSet<String> = response.answers.iter().map(|record| record.data.to_string()).collect();
    if data.is_empty() { format!("{:?}", response.metadata.response_code) } else { Vec::from_iter(data).join(", ") }
}

#[test]
fn all_forms_of_consuls_names_are_answered() {
    let table = "
        api.connect                             A    10.64.1.30
        api.connect.dc1                         SRV  1 1 21000 0a40011e.addr.dc1.consul.
        any.thing.api.connect                   A    10.64.1.30
        web.connect                             A    NXDomain
        api-sidecar-proxy.service               SRV  1 1 21000 0a40011e.addr.dc1.consul.
        api.ingress.dc1                         A    10.77.0.11
        web.ingress                             A    NXDomain
        ingress.ingress                         A    NXDomain
        ingress                                 A    10.43.0.7
        dc2                                     A    10.43.0.8
        v1.web.virtual                          A    10.43.0.1
        _odd.api.service                        A    10.64.1.30
        _api._tcp.dc1.dc                        A    10.64.1.30, 10.64.2.30
        web.service.dev.dc1                     A    10.64.1.20
        web.service.dev.ns.default.ap.dc1.dc    A    10.64.1.20
        web.service.dc1.dc.dev.ns               A    10.64.1.20
        web.service.dc1.dev.ns                  A    10.64.1.20
        web.service.node.ns                     A    10.64.1.33
        web.service.other.ap                    A    NXDomain
        web.service.far.peer                    A    NXDomain
        web.service.dc1.dc.dc2.dc               A    NXDomain
        db.service.dc7                          A    192.0.2.7
        n1.node.default.ns.default.ap           A    10.77.0.11
        legacy.rack.node.dc8                    A    192.0.2.8
        legacy.rack.node                        TXT  kind=external
        search.node                             A    www.example.org.
        alias.node                              A    10.77.0.12, host.service.consul.
        loop.node                               A    loop.node.consul.
        _near.by._http.query.dc1                A    10.64.1.30, 10.64.2.30
        c0000207.addr.other-region              A    192.0.2.7
        *.web.service                           A    NXDomain
        *                                       A    NXDomain
        dc1                                     A    NoError
        dc9                                     A    NXDomain
        web.dc1                                 A    NXDomain
        b.c.api.service                         A    NoError
        b.c.api.service.dc2                     A    NXDomain
        a.b.api.service                         A    NXDomain
        n4.node                                 A    NoError
        by.query                                A    NoError
        near.query                              A    NXDomain
    ";
    let zone = rich_zone();
    for row in table.lines().map(str::trim).filter(|row| !row.is_empty()) {
        let words: Vec<&str> = row.split_whitespace().collect();
        let found = lookup(&zone, &format!("{}.consul.", words[0]), words[1].parse().expect("a type"));
        assert_eq!(found, words[2..].join(" "), "{row}");
    }
    assert_eq!(lookup(&zone, &format!("{}.node.consul.", node(2, "").id), RecordType::A), "10.77.0.12");
}

#[test]
fn a_datacenter_or_namespace_ends_with_its_last_service() {
    let mut zone = rich_zone();
    let codes = |zone: &Zone| ["dc7.cluster.", "dev.ns.cluster."].map(|name| lookup(zone, name, RecordType::A));
    assert_eq!(codes(&zone), ["NoError"; 2]);
    let mut routing = zone.routing.clone();
    routing.services = routing.services.without("db").without("web@dev");
    zone.update(&routing);
    assert_eq!(codes(&zone), ["NXDomain"; 2]);
}

#[test]
fn reverse_names_and_the_networks_above_them_exist() {
    let zone = rich_zone();
    let mapped = zone.ipv6_prefix().and_then(|prefix| prefix.map_ip([10, 43, 0, 1].into())).expect("an address");
    for (address, expect) in [
        ("192.0.2.7", "db.service.cluster."),
        ("192.0.2.8", "Legacy.Rack.node.cluster."),
        ("10.77.0.12", "n2.node.cluster."),
        ("10.64.2.2", "web.service.cluster."),
        (&mapped.to_string(), "web.cluster."),
    ] {
        let name = Name::from(address.parse::<IpAddr>().expect("an address"));
        assert_eq!(lookup(&zone, &name.to_ascii(), RecordType::PTR), expect);
        for labels in 3..name.iter().count() {
            let network = name.trim_to(labels).to_ascii();
            assert_eq!(lookup(&zone, &network, RecordType::PTR), "NoError", "{network}");
        }
    }
    assert_eq!(lookup(&zone, "3.0.192.in-addr.arpa.", RecordType::PTR), "Refused");
}

/// What the client gets if the other server responds with this code, and with an address if that is NOERROR.
fn finished(query: ForwardedQuery, code: Option<ResponseCode>) -> (ResponseCode, Vec<String>) {
    let accepted = code.and_then(|code| {
        let mut response = Message::from_vec(&query.with_id(1)).expect("decodes").into_response();
        response.metadata.response_code = code;
        let record =
            Record::from_rdata(response.queries[0].name().clone(), 9, RData::A(Ipv4Addr::new(1, 2, 3, 4).into()));
        response.answers.extend((code == ResponseCode::NoError).then_some(record));
        query.accept_response(1, &response.to_vec().expect("encodes"))
    });
    let response = Message::from_vec(&query.finish(accepted)).expect("decodes");
    (response.metadata.response_code, response.answers.iter().map(|record| record.data.to_string()).collect())
}

#[test]
fn other_servers_add_to_what_the_zone_knows_but_do_not_deny_it() {
    let zone = rich_zone();
    let exchange = |name: &str, kind| {
        let request = request(name, kind).to_vec().expect("encodes");
        (respond(&request, &zone, Transport::Udp, 0).expect("is answered"), request)
    };
    let check = |query: Option<ForwardedQuery>, if_known: &[&str], otherwise: &[&str]| {
        let query = query.expect("is forwarded");
        for code in [Some(ResponseCode::NoError), Some(ResponseCode::NXDomain), Some(ResponseCode::Refused), None] {
            let (found_code, found) = finished(query.clone(), code);
            assert_eq!(found_code, ResponseCode::NoError);
            assert_eq!(found, if code == Some(ResponseCode::NoError) { if_known } else { otherwise }, "{code:?}");
        }
    };
    let (answer, request) = exchange("n4.node.consul.", RecordType::A);
    check(ForwardedQuery::consul_fallback(&request, &answer, &zone), &["1.2.3.4"], &[]);
    let (answer, request) = exchange("search.node.consul.", RecordType::A);
    let alias = ForwardedQuery::alias_target(&request, &answer, &zone, Transport::Udp);
    check(alias, &["www.example.org.", "1.2.3.4"], &["www.example.org."]);
    let (_, request) = exchange("11.0.77.10.in-addr.arpa.", RecordType::PTR);
    check(ForwardedQuery::external(&request, &zone), &["1.2.3.4"], &["n1.node.cluster."]);
    let (_, request) = exchange("64.10.in-addr.arpa.", RecordType::PTR);
    check(ForwardedQuery::external(&request, &zone), &["1.2.3.4"], &[]);
    for (name, kind) in [("dc1.consul.", RecordType::A), ("web.service.consul.", RecordType::AAAA)] {
        let (answer, request) = exchange(name, kind);
        assert_eq!(ForwardedQuery::consul_fallback(&request, &answer, &zone), None, "{name}");
    }
}

#[test]
fn a_template_that_may_match_longer_names_keeps_them_reachable_and_still_fails_over() {
    let mut zone = rich_zone();
    let template = Some(NameTemplate { pattern: r"^(.*)\.(.*)$".to_owned(), remove_empty_tags: false });
    let failover = Failover { nearest: 1, datacenters: Vec::new() };
    let query = PreparedQuery { template, failover, ..prepared(2, "", "${match(1)}") };
    zone.update(&RoutingSnapshot {
        queries: [(query.id, Arc::new(query))].into_iter().collect(),
        ..zone.routing.clone()
    });
    assert_eq!(lookup(&zone, "host.prod.query.consul.", RecordType::A), "10.77.0.12");
    assert_eq!(lookup(&zone, "prod.query.consul.", RecordType::A), "NoError");
    let failover = |name: &str| {
        let request = request(name, RecordType::AAAA).to_vec().expect("encodes");
        zone.failover_query(&request, &respond(&request, &zone, Transport::Udp, 0).expect("is answered"))
    };
    assert_eq!(failover("far.prod.query.consul."), Some("far.prod".to_owned()));
    assert_eq!(failover("host.prod.query.consul."), None, "it has instances, though not of this family");
}

/// Names of the form `<subject>.<locality>.<domain>`, of which many exist. Now and then a label is any keyword.
pub(super) fn names() -> impl Strategy<Value = Name> {
    let words = |text: &'static str| prop::sample::select(text.split_whitespace().collect::<Vec<_>>());
    let subject = words(
        "web api dc2 ingress ns nobody web.service host.service failing.service db.service v1.web.service \
         v1.primary.web.service a.b.c.api.service a.b.c.api-sidecar-proxy.service _odd.api.service _web._tcp _web._v1 \
         _web._v1.primary _api._udp.service api.connect x.api.connect api.ingress x.y.web.virtual n1.node rack1.n4.node \
         legacy.rack.node search.node near.by.query _near.by._tcp.query 0a400102.addr",
    );
    let part = words("dc1 dc1 dc2 dc7 dc8 dc1.dc dc8.dc dev.ns default.ns node.ns default.ap dev.dc1 default.dc1");
    let keyword = prop::option::weighted(0.1, (0..8_usize, words("service node query ns dc ap dev _tcp *")));
    (subject, prop::collection::vec(part, 0..3), keyword, words("cluster consul")).prop_map(
        |(subject, parts, keyword, domain)| {
            let mut labels: Vec<&str> = [subject].into_iter().chain(parts).flat_map(|part| part.split('.')).collect();
            if let Some((at, keyword)) = keyword {
                labels.insert(at.min(labels.len()), keyword);
            }
            Name::from_labels(labels.into_iter().chain([domain]).map(str::as_bytes)).expect("a name")
        },
    )
}

#[test]
fn every_ancestor_of_an_existing_name_exists() {
    let zone = rich_zone();
    let code = |name: Name| crate::answer(&Query::query(name, RecordType::A), &zone, 0).code;
    // An address in a name is answered whatever follows it; only a valid locality makes the rest exist.
    let is_free_address =
        |name: &Name| name.to_ascii().starts_with("0a400102.addr.") && code(name.base_name()) != ResponseCode::NoError;
    proptest!(ProptestConfig::with_cases(2_000), |(name in names())| {
        if code(name.clone()) == ResponseCode::NoError && !is_free_address(&name) {
            for ancestor in (1..name.iter().count()).map(|labels| name.trim_to(labels)) {
                prop_assert_eq!(code(ancestor.clone()), ResponseCode::NoError, "{} above {}", ancestor, name);
            }
        }
    });
    assert!(!is_free_address(&Name::from_ascii("0a400102.addr.dc1.consul.").expect("a name")));
}

#[test]
fn the_servers_are_found_as_consul_and_nomad_unless_a_service_has_the_name() {
    let addresses =
        vec![("n1".to_owned(), ([10, 77, 0, 11], 8300).into()), ("s2".to_owned(), ([192, 0, 2, 2], 8300).into())];
    let mut routing = zone().routing;
    routing.servers = Arc::new(model::discovery::builtin::RoutedServers { addresses, serves_nomad: true });
    let mut zone = zone();
    zone.update(&routing);
    for name in ["consul.service.consul.", "rpc.nomad.service.dc1.consul.", "nomad.cluster."] {
        assert_eq!(lookup(&zone, name, RecordType::A), "10.77.0.11, 192.0.2.2", "{name}");
    }
    assert!(lookup(&zone, "consul.service.consul.", RecordType::SRV).contains("8300 c0000202.addr.dc1.consul."));

    routing.nodes = [Arc::new(RoutedNode { status: NodeStatus::Down, ..node(1, "dc1") })].into();
    routing.services.extend(RoutedService::by_name([service("nomad", 9, vec![instance(1, 40, &[])])]));
    zone.update(&routing);
    assert_eq!(lookup(&zone, "consul.service.consul.", RecordType::A), "192.0.2.2");
    assert_eq!(lookup(&zone, "nomad.service.consul.", RecordType::A), "10.64.1.40");
}

#[test]
fn an_instance_at_a_host_name_is_an_alias_unless_another_has_an_address() {
    let at = |host, address| instance(1, host, &[]).unrouted(address);
    let zone = zone_of(vec![
        service("named", 1, vec![at(1, "db.example")]),
        service("mixed", 2, vec![at(1, "db.example"), at(2, "127.0.0.2")]),
        service("odd", 3, vec![at(1, "no..name")]),
    ]);
    for (name, kind, expected) in [
        ("named", RecordType::A, "db.example."),
        ("named", RecordType::SRV, "1 1 8080 db.example."),
        ("mixed", RecordType::A, "127.0.0.2"),
        ("mixed", RecordType::SRV, "1 1 8080 7f000002.addr.dc1.consul., 1 1 8080 db.example."),
        ("odd", RecordType::A, "NoError"),
    ] {
        assert_eq!(lookup(&zone, &format!("{name}.service.consul."), kind), expected, "{name} {kind}");
    }
    let request = request("named.service.consul.", RecordType::A).to_vec().expect("encodes");
    let answer = respond(&request, &zone, Transport::Udp, 0).expect("is answered");
    assert!(crate::ForwardedQuery::alias_target(&request, &answer, &zone, Transport::Udp).is_some());
}

#[test]
fn a_node_is_in_its_datacenter_by_nomads_name_and_by_consuls() {
    let meta = [("consul.datacenter", "east"), ("consul.meta.rack", "r1")];
    let renamed =
        RoutedNode { meta: meta.map(|(key, value)| (key.to_owned(), value.to_owned())).into(), ..node(1, "dc1") };
    let mut zone = zone();
    zone.update(&RoutingSnapshot { nodes: [renamed, node(2, "dc1")].map(Arc::new).into(), ..zone.routing.clone() });
    for (name, kind, expected) in [
        ("web.service.east", RecordType::A, "10.64.1.2"),
        ("web.service.dc1", RecordType::A, "10.64.1.2, 10.64.2.2"),
        ("n1.node.east", RecordType::A, "10.77.0.11"),
        ("n2.node.east", RecordType::A, "NXDomain"),
        ("n1.node", RecordType::TXT, "rack=r1"),
    ] {
        assert_eq!(lookup(&zone, &format!("{name}.consul."), kind), expected, "{name}");
    }
}
