//! What the log keeps, who sees it, and which hint a call gets.

use super::*;
use model::{Instance, RoutedService, RoutingSnapshot};

fn routing() -> RoutingSnapshot {
    let service = |(name, number, tag): (&str, u8, &str)| {
        let tags = vec![tag.to_owned(), "primary".to_owned()];
        let instance = Instance { service: name.to_owned(), tags, vip_port: Some(80), ..fixtures::instance() };
        RoutedService::new(name, [10, 43, 0, number], [instance])
    };
    let services = [
        ("cart", 1, "urlprefix-shop.test/cart set_request_header=Key:secret"),
        ("blog", 2, "urlprefix-https://blog.example/"),
        ("wiki", 3, "urlprefx-wiki.corp/"),
        ("payroll@hr", 4, "urlprefix-pay.internal/v1"),
    ];
    RoutingSnapshot { services: RoutedService::by_name(services.map(service)), ..RoutingSnapshot::default() }
}

#[test]
fn a_hint_names_the_nearest_thing_that_exists() {
    let hints = Hints { routing: &routing(), domain: "cluster", namespaces: None };
    for (hint, ending) in [
        (hints.for_name("crat.cluster"), "the nearest is `cart.cluster`"),
        (hints.for_name("cart.clutser"), "the nearest is `cart.cluster`"),
        (hints.for_name("_payroll._tcp.service.consul"), "the nearest is `payroll.hr.ns.cluster`"),
        (hints.for_name("primry.cart.service.consul"), "the nearest tag is `primary`"),
        (hints.for_name("zzz.cluster"), "there is no service `zzz`"),
        (hints.for_route("shop.test:9999/crat/"), "`urlprefix-shop.test/cart` of `cart`"),
        (hints.for_route("www.shop.test/cart"), "`urlprefix-shop.test/cart` of `cart`"),
        (hints.for_route("shop.tset/cart"), "`urlprefix-shop.test/cart` of `cart`"),
        (hints.for_unanswered_name("db.service.consul").to_owned(), "`dns.consul` fails or does not answer"),
        (hints.for_route("blog.example/"), "must not have a scheme"),
        (hints.for_route("wiki.corp/"), "must begin with `urlprefix-`"),
        (hints.for_route("é/é"), "add a `urlprefix-` tag to its service"),
    ] {
        assert!(hint.ends_with(ending), "{hint}");
    }
    assert!(hints.for_port(([10, 43, 0, 1], 8080).into()).contains("has port 80, not 8080"));
}

#[test]
fn names_that_a_search_list_makes_up_are_no_calls() {
    let hints = Hints { routing: &routing(), domain: "cluster", namespaces: None };
    for name in
        ["example.com.shop.ns.consul", "cart.cluster.shop.ns.consul", "cart.cluster.corp.test", "other.test", "ns", ""]
    {
        assert!(!hints.is_meant_for_service(name), "{name}");
    }
    for name in ["crat.cluster", "db.shop.ns.consul", "v1.db.service.shop.ns.consul", "cart", "cart.service.local"] {
        assert!(hints.is_meant_for_service(name), "{name}");
    }
}

#[test]
fn a_namespace_sees_only_its_own_calls_and_services() {
    let mut log = UnmatchedLog::default();
    for (caller, wanted) in [
        (Caller::Service("cart".into()), Wanted::Name("payroll.cluster".to_owned())),
        (Caller::Service("payroll@hr".into()), Wanted::Name("crat.cluster".to_owned())),
        (Caller::Outside, Wanted::Route("shop.test/x".to_owned())),
        (Caller::Outside, Wanted::Route("pay.internal/x".to_owned())),
        (Caller::Node, Wanted::Port(([10, 43, 0, 4], 1).into())),
    ] {
        log.record(caller, wanted, 1, Duration::ZERO);
    }
    let namespaces = BTreeSet::from(["default".to_owned()]);
    let hints = Hints { routing: &routing(), domain: "cluster", namespaces: Some(&namespaces) };
    let listed = log.list(Some(&namespaces), &hints, Duration::ZERO);
    assert_eq!(listed.iter().map(|call| &call.wanted).collect::<Vec<_>>(), ["payroll.cluster", "shop.test/x"]);
    assert_eq!(listed[0].cause, "there is no service `payroll`");

    // Who may read another namespace's jobs gets its services named, but not its calls.
    let listed = log.list(Some(&namespaces), &Hints { namespaces: None, ..hints }, Duration::ZERO);
    assert_eq!(listed.len(), 2);
    assert!(listed[0].cause.contains("payroll.hr.ns.cluster"), "{listed:?}");
}

#[test]
fn a_scan_pushes_out_no_frequent_call_and_all_expire() {
    let hints = Hints { routing: &routing(), domain: "cluster", namespaces: None };
    let mut log = UnmatchedLog::default();
    log.record(Caller::Outside, Wanted::Route("shop.test/".to_owned()), 9, Duration::ZERO);
    for number in 0..2 * ENTRIES_MAX {
        log.record(Caller::Outside, Wanted::Route(format!("scan/{number}")), 1, Duration::ZERO);
    }
    assert_eq!(log.0.len(), ENTRIES_PER_CALLER_MAX);
    assert_eq!(log.list(None, &hints, Duration::ZERO)[0].wanted, "shop.test/");
    assert_eq!(log.list(None, &hints, RETENTION), []);
}
