//! Tests fabio's matching rules with examples, and general properties with random tables.

mod conditions;
mod explain;
mod fabio;
mod filters;

use crate::tag::Tag;
use crate::{
    Access, HostHeader, Instance, Matcher, Overrides, Route, RouteMatch, RouteRequest, ServiceTags, Table, TagProblem,
    Upstream, forwarded_for,
};
use http_codec::Headers;
use model::{AllocId, Health, JobId, RoutedService};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

fn instance(number: u16) -> Instance {
    Instance { address: SocketAddr::from(([10, 64, 0, 1], number)), weight: 1 }
}

/// A service with one instance, identified by its port.
fn offer(service: &str, port: u16, tags: &[&str]) -> ServiceTags {
    let tags = tags.iter().map(|tag| (format!("urlprefix-{tag}"), vec![instance(port)])).collect();
    ServiceTags { service: service.to_owned(), tags, ..ServiceTags::default() }
}

fn table(matcher: Matcher, routes: &[&str]) -> Table {
    let mut table = Table::new(matcher);
    for (number, route) in routes.iter().enumerate() {
        table.update(&offer(&format!("s{number}"), number as u16 + 1, &[route]));
    }
    table
}

/// Who answers `http://host/path` or an https URL: the route as it was written, the location of a
/// redirect, or nobody.
fn answer(table: &Table, url: &str) -> String {
    answer_with(table, url, &[])
}

fn answer_with(table: &Table, url: &str, headers: &[(&str, &str)]) -> String {
    let headers = &headers.iter().copied().collect();
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (path, query) = path.split_once('?').map_or((path, None), |(path, query)| (path, Some(query)));
    match table.find(&RouteRequest { host, path, query, is_secure: scheme == "https", headers }) {
        RouteMatch::NotFound => "nobody".to_owned(),
        RouteMatch::Redirect { status, location, .. } => format!("{status} {location}"),
        RouteMatch::Forward(route) => route.name.to_string(),
    }
}

fn rules(options: &str) -> Result<crate::Rules, TagProblem> {
    Route::parse(&format!("urlprefix-h/ {options}")).unwrap().unwrap().rules
}

/// The shares of the first route's targets.
fn percentages(table: &Table) -> Vec<u32> {
    table.routes().next().unwrap().targets.iter().map(|target| (target.share * 100.0).round() as u32).collect()
}

#[test]
fn requests_find_their_routes_as_fabio_has_them() {
    let routes = [
        "/",
        "/foo",
        "abc.com/",
        "abc.com/foo",
        "abc.com/foo/",
        "abc.com/foo/bar",
        "abc.com:8080/",
        "*.abc.com/",
        "*.x.abc.com/only",
        "Upper.com/Path",
        "old.com/ redirect=301,https://new.com$path",
        "safe.com/ redirect=308,https://$host$path",
        "two.com:80/ redirect=308,https://two.com$path",
        "two.com:443/",
        "deep.com/a strip=/a redirect=302,http://x.com/b/$path?c=1",
    ];
    let table = table(Matcher::Prefix, &routes);
    for (url, expect) in [
        ("abc.com/", "abc.com/"),
        ("abc.com/bar", "abc.com/"),
        ("abc.com/foo", "abc.com/foo"),
        ("abc.com/fools", "abc.com/foo"),
        ("abc.com/foo/", "abc.com/foo/"),
        ("abc.com/foo/barn", "abc.com/foo/bar"),
        ("ABC.com/foo", "abc.com/foo"),
        ("abc.com:80/foo", "abc.com/foo"),
        ("https://abc.com:443/foo", "abc.com/foo"),
        ("abc.com:8080/foo", "abc.com:8080/"),
        ("abc.com:9999/foo", "abc.com/foo"),
        ("def.com/", "/"),
        ("def.com/foo/x", "/foo"),
        ("[::1]:9999/", "/"),
        ("a.abc.com/foo", "*.abc.com/"),
        ("a.x.abc.com/only/me", "*.x.abc.com/only"),
        ("a.x.abc.com/other", "*.abc.com/"),
        ("upper.com/Path/x", "upper.com/Path"),
        ("upper.com/path/x", "/"),
        ("old.com/a?b=c", "301 https://new.com/a?b=c"),
        ("safe.com/a", "308 https://safe.com/a"),
        ("https://safe.com/a", "/"),
        ("two.com/a", "308 https://two.com/a"),
        ("https://two.com/a", "two.com:443/"),
        ("https://two.com:443/a", "two.com:443/"),
        ("https://two.com:9999/a", "/"),
        ("deep.com/a/b?q", "302 http://x.com/b/b?c=1"),
        ("abc.com/%66oo", "abc.com/foo"),
        ("abc.com//foo", "abc.com/foo"),
        ("abc.com/x/../foo/", "abc.com/foo/"),
    ] {
        assert_eq!(answer(&table, url), expect, "{url}");
    }
}

#[test]
fn the_matcher_decides_what_a_path_is() {
    let glob = table(Matcher::Glob, &["/foo", "/foo/*", "/a/?/{b,c}", "/[a-c]x"]);
    for (path, expect) in [
        ("/foo", "/foo"),
        ("/fools", "nobody"),
        ("/foo/bar/baz", "/foo/*"),
        ("/a/1/c", "/a/?/{b,c}"),
        ("/a/12/c", "nobody"),
        ("/bx", "/[a-c]x"),
        ("/dx", "nobody"),
    ] {
        assert_eq!(answer(&glob, &format!("h{path}")), expect, "{path}");
    }
    let any_case = table(Matcher::IPrefix, &["/Foo"]);
    assert_eq!((answer(&any_case, "h/fOOls"), answer(&any_case, "h/x")), ("/Foo".to_owned(), "nobody".to_owned()));
}

#[test]
fn options_say_what_becomes_of_a_request() {
    let options =
        "strip=/a prepend=/b proto=https host=dst tlsskipverify=true grpcservername=n weight=0.25 pxyproto=false";
    let route = Route::parse(&format!("urlprefix-H/a/ {options}")).unwrap().unwrap();
    let rules = route.rules.unwrap();
    assert_eq!((route.host.as_str(), route.path.as_str()), ("h", "/a/"));
    assert_eq!(
        (rules.upstream, rules.host.clone(), rules.weight),
        (Upstream::Https, HostHeader::Destination, Some(0.25))
    );
    assert!(rules.skip_verify && rules.server_name.as_deref() == Some("n"));
    for (path, expect) in [("/a", "/b/"), ("/a/x", "/b/x"), ("/ax", "/b/x"), ("/c", "/b/c")] {
        assert_eq!(rules.path(path), expect, "{path}");
    }
}

#[test]
fn a_bad_tag_is_named_and_harms_no_other_route() {
    type Check = fn(&TagProblem) -> bool;
    let wrong: [(&str, Check); 19] = [
        ("", |problem| matches!(problem, TagProblem::NoPath(_))),
        ("example.com:65536/", |problem| matches!(problem, TagProblem::Port(_))),
        (":80", |problem| matches!(problem, TagProblem::NoPath(_))),
        ("[a/bad", |problem| matches!(problem, TagProblem::Pattern(_))),
        ("a\"b/", |problem| matches!(problem, TagProblem::Host(_))),
        ("/1 weight=abc", |problem| matches!(problem, TagProblem::Weight(_))),
        ("/2 weight=NaN", |problem| matches!(problem, TagProblem::Weight(_))),
        ("/3 redirect=https://x.com", |problem| matches!(problem, TagProblem::Redirect(_))),
        ("/4 redirect=301,javascript:x", |problem| matches!(problem, TagProblem::Redirect(_))),
        ("/5 allow=10.0.0.0/8", |problem| matches!(problem, TagProblem::Range(_))),
        ("/6 allow=ip:10.0.0.0/8 deny=ip:10.0.0.1", |problem| matches!(problem, TagProblem::AllowAndDeny)),
        ("/7 alow=ip:10.0.0.0/8", |problem| matches!(problem, TagProblem::Unknown(_))),
        ("/9 pxyproto=true", |problem| matches!(problem, TagProblem::NotForHttp(_))),
        ("/ proto=tcp", |problem| matches!(problem, TagProblem::PassthroughPath(_))),
        (":0x1 proto=tcp pxyproto=true", |problem| matches!(problem, TagProblem::Port(_))),
        ("tls.com/x proto=tcp", |problem| matches!(problem, TagProblem::PassthroughPath(_))),
        ("tls.com:443/ proto=tcp+sni", |problem| matches!(problem, TagProblem::PassthroughPath(_))),
        ("tls.com/ proto=tcp host=dst", |problem| matches!(problem, TagProblem::NotForPassthrough(_))),
        ("/8 register", |problem| matches!(problem, TagProblem::Unknown(_))),
    ];
    let mut table = table(Matcher::Prefix, &["/"]);
    for (tag, check) in wrong {
        let offer = offer("bad", 9, &[tag, "bad.com/"]);
        let problems: Vec<_> = offer.problems().collect();
        assert!(problems.len() == 1 && check(&problems[0].1), "{tag}: {problems:?}");
        table.update(&offer);
        assert_eq!(
            (answer(&table, "h/"), answer(&table, "bad.com/")),
            ("/".to_owned(), "bad.com/".to_owned()),
            "{tag}"
        );
    }
    // A less specific route must not answer in place of one with an invalid option.
    let RouteMatch::Forward(route) = table.find(&RouteRequest {
        host: "h",
        path: "/8/x",
        query: None,
        is_secure: false,
        headers: &Headers::default(),
    }) else {
        panic!("the route is removed")
    };
    assert!(route.path == "/8" && route.pick(0).is_none());
}

#[test]
fn the_length_of_a_route_is_limited() {
    let longest = format!("/{}", "a".repeat(2047));
    assert_eq!(answer(&table(Matcher::Prefix, &[&longest]), &format!("h{longest}")), longest);
    assert!(matches!(Route::parse(&format!("urlprefix-{longest}a")), Some(Err(TagProblem::TooLong(_)))));
}

#[test]
fn a_host_belongs_to_one_namespace() {
    let offers = [
        offer("api@dev", 1, &["a.com/", "b.com/x", "/"]),
        offer("web", 2, &["a.com/shop"]),
        offer("api@test", 3, &["b.com/", "/"]),
    ];
    let mut table = Table::default();
    offers.iter().for_each(|offer| table.update(offer));
    let answers = |table: &Table| ["a.com/shop", "a.com/", "b.com/x", "b.com/"].map(|url| answer(table, url));
    assert_eq!(answers(&table), ["a.com/shop", "/", "b.com/x", "/"]);
    let disputed = crate::host_conflicts(&offers);
    assert_eq!(disputed.keys().copied().collect::<Vec<_>>(), ["api@dev", "api@test"]);
    assert_eq!((disputed["api@dev"].len(), disputed["api@test"].len()), (1, 2), "{disputed:?}");
    assert_eq!(["a.com", "b.com", "c.com"].map(|name| table.host_owner(name)), [Some("default"), Some("dev"), None]);
    table.remove("web");
    table.remove("api@dev");
    assert_eq!(answers(&table), ["/", "/", "b.com/", "b.com/"]);
}

#[test]
fn a_port_behind_a_host_takes_it_from_nobody() {
    let offers = [offer("web", 1, &["shop.com/"]), offer("evil@dev", 2, &["shop.com:9999/", "shop.com:443/"])];
    let mut table = Table::default();
    offers.iter().for_each(|offer| table.update(offer));
    for url in ["shop.com/", "shop.com:9999/", "https://shop.com/"] {
        assert_eq!(answer(&table, url), "shop.com/", "{url}");
    }
    assert_eq!(crate::host_conflicts(&offers)["evil@dev"].len(), 2);
}

#[test]
fn requests_are_shared_out_by_weight() {
    let shares = |weights: &[&str]| {
        let mut table = Table::default();
        for (number, weight) in weights.iter().enumerate() {
            table.update(&offer(&number.to_string(), number as u16, &[&format!("/ {weight}")]));
        }
        percentages(&table)
    };
    assert_eq!(shares(&["", "", "", ""]), [25, 25, 25, 25]);
    assert_eq!(shares(&["weight=0.2", "", ""]), [20, 40, 40]);
    assert_eq!(shares(&["weight=0.2", "weight=0.6"]), [25, 75]);
    assert_eq!(shares(&["weight=1", "weight=1", ""]), [50, 50, 0]);
    assert_eq!(shares(&["weight=0", ""]), [50, 50]);
    assert_eq!(shares(&["weight=-1", ""]), [50, 50]);
    assert_eq!(shares(&["weight=30", "weight=10", ""]), [75, 25, 0]);
}

#[test]
fn every_forwarded_address_must_be_allowed() {
    let ip = |text: &str| text.parse::<IpAddr>().unwrap();
    let rules = |tag: &str| Route::parse(tag).unwrap().unwrap().rules.unwrap().access;
    let only = rules("urlprefix-/ allow=ip:10.0.0.0/8,ip:192.0.2.7");
    let but = rules("urlprefix-/ deny=ip:192.0.2.0/24");
    for (access, peer, header, expect) in [
        (&only, "10.1.1.1", "", true),
        (&only, "::ffff:10.1.1.1", "", true),
        (&only, "10.1.1.1", "192.0.2.7, 10.0.0.9:4711", true),
        (&only, "10.1.1.1", "192.0.2.8", false),
        (&only, "192.0.2.8", "", false),
        (&but, "10.1.1.1", "", true),
        (&but, "10.1.1.1", "junk, 192.0.2.9", false),
        (&Access::Any, "10.1.1.1", "192.0.2.9", true),
    ] {
        assert_eq!(access.allows(ip(peer), forwarded_for(header)), expect, "{peer} {header}");
    }
}

#[test]
fn every_form_that_is_listed_works() {
    for form in crate::FORMS {
        let route = Route::parse(&form.replace("PORT", "5432")).expect("it is for the ingress");
        assert!(route.as_ref().is_ok_and(|route| route.rules.is_ok()), "{form}: {route:?}");
    }
}

#[test]
fn layer_4_tags_are_not_ingress_routes() {
    for tag in ["urlprefix-:80 proto=tcp", "urlprefix-:53 proto=udp", "urlprefix-:9 proto=sctp", "v1", ""] {
        assert!(Route::parse(tag).is_none(), "{tag}");
    }
    assert!(Tag::parse(" urlprefix-/x ").is_some_and(|tag| tag.is_for_ingress()));
}

#[test]
fn tls_connections_are_passed_on_by_the_most_specific_host() {
    let routes = [
        "A.com/ proto=tcp allow=ip:10.0.0.0/8 pxyproto=true",
        "a.com/ redirect=301,https://a.com$path",
        "*.b.com/ proto=tcp+sni",
        "www.b.com/",
        "/",
        "c.com/ proto=tcp strip=/x",
        "*.com/ proto=tcp",
    ];
    let table = table(Matcher::Prefix, &routes);
    let passed = |name: &str| table.find_passthrough(name).map(|route| route.name.to_string()).unwrap_or_default();
    for (name, expect) in [
        ("a.com", "tls://a.com/"),
        ("A.COM", "tls://a.com/"),
        ("x.b.com", "tls://*.b.com/"),
        ("www.b.com", ""),
        ("c.com", "tls://c.com/"),
        ("x.org", ""),
        ("", ""),
    ] {
        assert_eq!(passed(name), expect, "{name}");
    }
    assert_eq!(answer(&table, "a.com/x"), "301 https://a.com/x", "HTTP has routes of its own");
    assert_eq!((answer(&table, "x.b.com/"), answer(&table, "x.b.com:tls/")), ("/".to_owned(), "/".to_owned()));
    let rules = &table.find_passthrough("a.com").unwrap().targets[0].rules;
    assert!(rules.proxy_protocol && rules.access != Access::Any && rules.upstream == Upstream::Tcp);
    // An invalid option must not open the way to a less specific host.
    assert!(table.find_passthrough("c.com").unwrap().pick(0).is_none());
}

#[test]
fn a_node_may_lack_what_tags_need() {
    let ports = [":5432 proto=tcp pxyproto=true", ":1 proto=tcp pxyproto=true"];
    let others = ["a.com/ proto=tcp", "/1 auth=staff", "/2 auth=guests", "/3", "/4 bad=1"];
    let offer = offer("web", 1, &[&ports[..], &others].concat());
    let problems = |has_tls| -> Vec<_> {
        offer
            .node_problems(has_tls, &[5432], |scheme| scheme == "staff")
            .map(|(tag, problem)| format!("{tag}: {problem}"))
            .collect()
    };
    assert!(problems(true)[0].starts_with("urlprefix-/2 auth=guests: this node has no auth scheme `guests`"));
    assert!(problems(true)[1].starts_with("urlprefix-:1 proto=tcp pxyproto=true: this node's ingress does not listen"));
    assert_eq!((problems(true).len(), problems(false).len()), (2, 3));
}

#[test]
fn a_proxy_protocol_port_is_an_ingress_route() {
    let table = table(Matcher::Prefix, &[":5432 proto=tcp pxyproto=true", "/"]);
    assert_eq!(&*table.find_port(5432).unwrap().name, "tcp://:5432");
    assert!(table.find_port(80).is_none());
    assert_eq!((answer(&table, ":5432/"), answer(&table, "a.com:5432/")), ("/".to_owned(), "/".to_owned()));
    // Other routes without a host do not decide whose a port is.
    let offers = [offer("web", 1, &["/"]), offer("db@dev", 2, &[":5432 proto=tcp pxyproto=true"])];
    assert!(crate::host_conflicts(&offers).is_empty());
}

#[test]
fn a_passthrough_host_belongs_to_one_namespace() {
    let offers = [offer("web", 1, &["shop.com/"]), offer("evil@dev", 2, &["shop.com/ proto=tcp"])];
    let mut table = Table::default();
    offers.iter().for_each(|offer| table.update(offer));
    assert!(table.find_passthrough("shop.com").is_none());
    assert_eq!(crate::host_conflicts(&offers)["evil@dev"].len(), 1);
    table.remove("web");
    assert!(table.find_passthrough("shop.com").is_some() && answer(&table, "shop.com/") == "nobody");
}

/// A service with two instances, the second one a canary.
fn shop() -> RoutedService {
    let instance = |number: u16, tags: &[&str]| model::Instance {
        service: "shop".to_owned(),
        job_id: JobId::in_default("shop"),
        alloc_id: AllocId::from_random(u128::from(number)),
        datacenter: "north".to_owned(),
        port: number,
        tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
        ..fixtures::instance()
    };
    let instances = vec![instance(1, &["urlprefix-$DC.shop/"]), instance(2, &["urlprefix-$DC.shop/", "new"])];
    RoutedService::new("shop", [10, 43, 0, 1], instances)
}

fn tags(overrides: &str) -> Vec<(String, Vec<u16>)> {
    let overrides = Overrides::parse([("fabio/config", overrides)]);
    assert_eq!(overrides.problems, [""; 0]);
    let offer = ServiceTags::of("shop", Some(&shop()), &overrides, None).unwrap_or_default();
    let ports = |behind: Vec<Instance>| behind.into_iter().map(|one| one.address.port()).collect();
    offer.tags.into_iter().map(|(tag, behind)| (tag, ports(behind))).collect()
}

#[test]
fn loopback_instances_are_served_only_by_their_own_loopback_only_node() {
    let mut local = model::Instance { tags: vec!["urlprefix-/".to_owned()], ..(*shop().instances[0]).clone() };
    local.address = [127, 0, 0, 1].into();
    let own = local.node_id;
    let other = model::NodeId::from_random(987_654);
    let service = RoutedService::new("shop", [10, 43, 0, 1], vec![local]);
    let served =
        |node| ServiceTags::of("shop", Some(&service), &Overrides::default(), node).unwrap().tags["urlprefix-/"].len();
    assert_eq!([Some(own), Some(other), None].map(served), [1, 0, 0]);
}

#[test]
fn a_node_picks_its_own_instance_and_keeps_the_other_for_retries() {
    let on_node = |number: u16| model::Instance {
        node_id: model::NodeId::from_random(number.into()),
        port: number,
        meta: [("mesh.node".to_owned(), "prefer".to_owned())].into(),
        ..(*shop().instances[0]).clone()
    };
    let service = RoutedService::new("shop", [10, 43, 0, 1], vec![on_node(1), on_node(2)]);
    let picks = |node| {
        let tags = ServiceTags::of("shop", Some(&service), &Overrides::default(), None).unwrap();
        let sent = serde_json::to_string(&tags.on_node(model::NodeId::from_random(node), Some(&service))).unwrap();
        let table = Table::of(Matcher::Prefix, [serde_json::from_str::<ServiceTags>(&sent).unwrap()]);
        let route = table.routes().next().unwrap();
        assert!(route.targets.iter().all(|target| target.share == 0.5));
        [0, u32::MAX].map(|number| route.targets[route.pick(number).unwrap()].address.port())
    };
    assert_eq!([1, 2, 3].map(picks), [[1, 1], [2, 2], [1, 2]]);
}

#[test]
fn the_service_allowlist_applies_to_all_routes() {
    let mut service = shop();
    let allow = |service: &mut RoutedService, range: &str| {
        Arc::make_mut(&mut service.instances[0]).balancing.allow = vec![range.parse().unwrap()];
        Arc::make_mut(&mut service.instances[0]).tags.push("urlprefix-open.shop/ allow=ip:10.0.0.0/8".to_owned());
        ServiceTags::of("shop", Some(service), &Overrides::default(), None).unwrap()
    };
    let mut table = Table::default();
    table.update(&allow(&mut service, "10.1.0.0/16"));
    for (host, peer, header, expect) in [
        ("north.shop", "10.1.2.3", "", true),
        ("north.shop", "192.0.2.7", "", false),
        ("north.shop", "10.1.2.3", "192.0.2.7", false),
        ("open.shop", "10.1.2.3", "10.1.0.9", true),
        ("open.shop", "10.2.2.3", "", false),
    ] {
        let RouteMatch::Forward(route) =
            table.find(&RouteRequest { host, path: "/", query: None, is_secure: false, headers: &Headers::default() })
        else {
            panic!("{host} has a route");
        };
        let admits = |target: &crate::Target| target.rules.allows(peer.parse().unwrap(), forwarded_for(header));
        assert!(!route.targets.is_empty());
        assert!(route.targets.iter().all(|target| admits(target) == expect), "{host} {peer} {header}");
    }
}

#[test]
fn only_active_instances_are_targets() {
    let tag = "urlprefix-north.shop/".to_owned();
    assert_eq!(tags(""), [(tag.clone(), vec![1, 2])]);
    let mut service = shop();
    Arc::make_mut(&mut service.instances[0]).health = Health::Critical;
    Arc::make_mut(&mut service.instances[1]).draining = true;
    let offer = ServiceTags::of("shop", Some(&service), &Overrides::default(), None).unwrap();
    assert_eq!(offer.tags, [(tag, Vec::new())].into(), "the route exists, without targets");
    assert_eq!(ServiceTags::of("shop", None, &Overrides::default(), None), None);
}

#[test]
fn operators_commands_change_what_tags_ask_for() {
    let tag = |more: &str| format!("urlprefix-north.shop/{more}");
    assert_eq!(
        tags("# a canary\nroute weight shop north.shop/ weight 0.1 tags \"new\""),
        [(tag(""), vec![1]), (tag(" weight=0.1"), vec![2])]
    );
    assert_eq!(tags("route weight shop NORTH.shop/ weight 0.5"), [(tag(" weight=0.25"), vec![1, 2])]);
    assert_eq!(tags("route del shop north.shop/ http://10.64.0.1:2/"), [(tag(""), vec![1])]);
    assert_eq!(tags("route del tags \"new\""), [(tag(""), vec![1])]);
    assert_eq!(tags("route del shop"), []);
    assert_eq!(
        tags(
            "route add shop /old https://192.0.2.1:443/ weight 0.5 opts \"strip=/old\"\nroute add other / \
             http://192.0.2.1:1"
        ),
        [("urlprefix-/old strip=/old weight=0.5 proto=https".to_owned(), vec![443]), (tag(""), vec![1, 2])]
    );
    assert_eq!(
        tags("route add shop /x https://x.com$path opts \"redirect=301\"")[0].0,
        "urlprefix-/x redirect=301,https://x.com$path"
    );
}

#[test]
fn an_invalid_command_is_reported_and_the_others_apply() {
    let text = "route add shop / http://192.0.2.1:1/\nroute add shop / http://shop:80/\nroute del\nroute weight a / weight \
         inf\nrm -rf /\nroute add shop / http://192.0.2.1:1/ opts \"alow=x\"\nroute add shop \"/";
    let overrides = Overrides::parse([("fabio/config/a", text)]);
    assert_eq!(overrides.problems.len(), 6, "{:#?}", overrides.problems);
    assert!(overrides.problems[0].starts_with("fabio/config/a, line 2: "), "{}", overrides.problems[0]);
    assert_eq!(overrides.services().collect::<Vec<_>>(), ["shop"]);
}

fn some_path() -> impl Strategy<Value = String> {
    "/[ab/]{0,5}"
}

/// Services with tags from a small vocabulary, so that they often conflict.
fn some_offers() -> impl Strategy<Value = Vec<ServiceTags>> {
    let tag = (
        "(|h|\\*|\\*h|g|h:80)",
        some_path(),
        "(| weight=0.3| weight=1| bad=1| proto=tcp| proto=grpc| match_header=x| redirect=301,http://z\\$path)",
    )
        .prop_map(|(host, path, option)| format!("urlprefix-{host}{path}{option}"));
    let tags =
        proptest::collection::btree_map(tag, proptest::collection::vec((1_u16..9).prop_map(instance), 0..3), 0..4);
    let offer = ("[a-d]", tags).prop_map(|(service, tags)| ServiceTags { service, tags, ..ServiceTags::default() });
    proptest::collection::vec(offer, 0..12)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_table_is_what_its_services_offer_last_whatever_was_before(offers in some_offers(), paths in proptest::collection::vec(some_path(), 8)) {
        let mut grown = Table::default();
        offers.iter().for_each(|offer| grown.update(offer));
        let last: BTreeMap<&String, &ServiceTags> = offers.iter().map(|offer| (&offer.service, offer)).collect();
        let mut fresh = Table::default();
        last.values().for_each(|offer| fresh.update(offer));
        for path in &paths {
            for host in ["h", "g", "x"] {
                let url = format!("{host}{path}");
                prop_assert_eq!(answer(&grown, &url), answer(&fresh, &url));
            }
        }
        let routes = |table: &Table| table.routes().map(|route| (route.host.clone(), route.path.clone(), route.targets.len())).collect::<Vec<_>>();
        prop_assert_eq!(routes(&grown), routes(&fresh));
        for address in (1..9).map(|port| instance(port).address) {
            let is_used = grown.routes().flat_map(|route| &route.targets).any(|target| target.address == address);
            prop_assert_eq!(grown.has_address(address), is_used);
        }
        let names: Vec<_> = grown.routes().map(|route| route.name.clone()).collect();
        prop_assert!(names.iter().all(|name| grown.has_route(name)));
        last.keys().for_each(|service| grown.remove(service));
        prop_assert!(grown.is_empty() && grown.routes().next().is_none() && !names.iter().any(|name| grown.has_route(name)));
    }

    #[test]
    fn indexed_patterns_match_as_if_each_were_tried(patterns in proptest::collection::btree_set("([ab]|\\*|\\?|\\{a,b\\}|\\[ab\\]|\\\\a){1,4}", 0..6), text in "[ab]{1,4}") {
        let fitting = || patterns.iter().filter(|pattern| crate::glob::compile(pattern).unwrap().is_match(&text));
        let build = |matcher, tags: Vec<String>| table(matcher, &tags.iter().map(String::as_str).collect::<Vec<_>>());
        let hosts = build(Matcher::Prefix, patterns.iter().map(|pattern| format!("{pattern}/")).collect());
        let host = fitting().max_by_key(|pattern| (**pattern == text, pattern.chars().rev().collect::<String>()));
        prop_assert_eq!(answer(&hosts, &format!("{text}/")), host.map_or("nobody".to_owned(), |host| format!("{host}/")));
        let paths = build(Matcher::Glob, patterns.iter().map(|pattern| format!("/{pattern}")).collect());
        prop_assert_eq!(answer(&paths, &format!("h/{text}")), fitting().max().map_or("nobody".to_owned(), |path| format!("/{path}")));
    }

    #[test]
    fn the_longest_prefix_is_found(routes in proptest::collection::btree_set(some_path(), 0..12), path in some_path()) {
        let mut table = Table::default();
        for (number, route) in routes.iter().enumerate() {
            table.update(&offer(&number.to_string(), 1, &[route]));
        }
        // Paths that mean the same to a server must lead to the same route.
        let plain = crate::path::normalize(&path).into_owned();
        let expect = routes.iter().filter(|route| plain.starts_with(route.as_str())).max_by_key(|route| route.len());
        prop_assert_eq!(answer(&table, &format!("h{path}")), expect.cloned().unwrap_or("nobody".to_owned()));
    }

    #[test]
    fn only_targets_with_a_share_are_picked(weights in proptest::collection::vec((any::<bool>(), 0_u16..3), 1..6), numbers in proptest::collection::vec(any::<u32>(), 50)) {
        let mut table = Table::default();
        for (number, (fixed, weight)) in weights.iter().enumerate() {
            let tag = if *fixed { "urlprefix-/ weight=0.4" } else { "urlprefix-/" };
            let behind = vec![Instance { weight: *weight, ..instance(1) }];
            table.update(&ServiceTags { service: number.to_string(), tags: [(tag.to_owned(), behind)].into(), ..ServiceTags::default() });
        }
        let route = table.routes().next().unwrap().clone();
        let can: BTreeSet<usize> = (0..route.targets.len()).filter(|index| route.targets[*index].share > 0.0).collect();
        for number in numbers.into_iter().chain([0, u32::MAX]) {
            prop_assert_eq!(route.pick(number).is_some(), !can.is_empty());
            prop_assert!(route.pick(number).is_none_or(|index| can.contains(&index)));
        }
    }

    #[test]
    fn hostile_tags_and_requests_never_panic(junk in any::<String>(), other in "\\PC{0,60}") {
        for text in [format!("route {junk}"), format!("route add {other} / {junk}"), format!("route del {other} tags \"{junk}\"")] {
            ServiceTags::of("shop", Some(&shop()), &Overrides::parse([("k", text.as_str())]), None);
        }
        for tag in [format!("urlprefix-{junk}"), format!("urlprefix-{other}/{junk}"), format!("urlprefix-/ {other}={junk}")] {
            let offer = ServiceTags { service: "a".to_owned(), tags: [(tag, vec![instance(1)])].into(), ..ServiceTags::default() };
            offer.problems().for_each(|(tag, problem)| assert!(format!("{tag}{problem}").len() < 1000));
            for matcher in [Matcher::Prefix, Matcher::IPrefix, Matcher::Glob] {
                let mut table = Table::new(matcher);
                table.update(&offer);
                table.find(&RouteRequest { host: &junk, path: &other, query: Some(&junk), is_secure: true, headers: &Headers::default() });
                table.find(&RouteRequest { host: &other, path: &format!("/{junk}"), query: None, is_secure: false, headers: &Headers::default() });
            }
        }
    }
}
