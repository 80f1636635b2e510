//! Explanations of URLs, and summaries of routes.

use super::*;
use crate::{Explanation, RouteOutcome, UrlError, UrlRequest};

fn explain(table: &Table, url: &str, headers: &[&str]) -> Explanation {
    let mut request = UrlRequest::parse(url).unwrap();
    headers.iter().for_each(|line| request.add_header(line).unwrap());
    table.explain(&request, 0, &|_| true)
}

fn others(explanation: &Explanation) -> Vec<String> {
    explanation.others.iter().map(|other| format!("{}: {}", other.route, other.reason)).collect()
}

#[test]
fn the_winner_is_explained_with_its_request_and_what_it_shadows() {
    let routes = [
        "a.com/api strip=/api prepend=/v2 host=inner",
        "a.com/",
        "a.com:8080/api/x",
        "a.com/api/x match_header=X-Canary",
        "*.com/api/x",
        "/api",
        "a.com/other",
        "a.com/ proto=tcp",
    ];
    let found = explain(&table(Matcher::Prefix, &routes), "http://A.com/api/x/%79?q=1#top", &[]);
    assert_eq!(found.summary, "route `a.com/api` forwards the request to service `s0` at 10.64.0.1:1");
    assert_eq!([&found.host, &found.path, &found.host_reason], ["a.com", "/api/x/y", "the host is `a.com`"]);
    assert_eq!(
        others(&found),
        [
            "a.com:8080/api/x: it is for port 8080",
            "tls://a.com/: it is for TLS connections only",
            "a.com/api/x match_header=x-canary: the request does not meet its conditions",
            "a.com/: a longer path matches",
            "*.com/api/x: a more specific host matches",
            "/api: a more specific host matches",
        ]
    );
    let chosen = found.chosen.unwrap();
    assert_eq!([&chosen.url, &chosen.host_header], ["http://10.64.0.1:1/v2/x/%79?q=1", "inner"]);
    assert_eq!(chosen.options.len(), 3);
}

#[test]
fn each_way_to_lose_has_its_reason() {
    let check = |matcher, routes: &[&str], url, headers: &[&str], expected: &[&str]| {
        assert_eq!(others(&explain(&table(matcher, routes), url, headers)), expected, "{routes:?}");
    };
    let prefix = Matcher::Prefix;
    check(prefix, &["h:81/", "h/a"], "h:81/a", &[], &["h/a: a route with the request's port takes precedence"]);
    check(Matcher::Glob, &["/a/*", "/a/b"], "h/a/b", &[], &["/a/*: another pattern is tried first"]);
    check(
        prefix,
        &["h/ redirect=301,https://h$path", "/"],
        "https://h/",
        &[],
        &["h/: it would redirect to the same URL"],
    );
    check(prefix, &["h/ proto=tcp", "h/"], "https://h/", &[], &["h/: TLS connections to this host are passed through"]);
    let canary = ["/ match_cookie=v:2", "/"];
    check(
        prefix,
        &canary,
        "h/",
        &["Cookie: v=2"],
        &["/: the request meets the conditions of a route that is tried first"],
    );
    let call = ["content-type: application/grpc", "dsthost: b"];
    check(prefix, &["b/ proto=grpc", "h/"], "h/", &call, &["h/: the metadata `dsthost` takes precedence"]);

    let mut sick = offer("next", 2, &["/ match_header=a"]);
    sick.tags.values_mut().for_each(Vec::clear);
    let table = Table::of(prefix, [offer("web", 1, &["/"]), sick, offer("web@team", 3, &["/a"])]);
    assert_eq!(
        others(&explain(&table, "h/a", &["a: 1"])),
        ["/ match_header=a: it has no healthy instance", "/a: its host belongs to namespace `default`"]
    );
}

#[test]
fn without_a_match_the_near_misses_are_listed() {
    let found = explain(&table(Matcher::Prefix, &["a.com/api", "b.com/shop", "c.com/else"]), "a.com/shop/1", &[]);
    assert_eq!(found.summary, "no route matches host `a.com` and path `/shop/1`");
    assert_eq!(others(&found), ["a.com/api: its path does not match", "b.com/shop: its host does not match"]);
    let many: Vec<_> = (0..100).map(|number| format!("h{number}/")).collect();
    let many = table(Matcher::Prefix, &many.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(explain(&many, "x/", &[]).others.len(), 20);
}

#[test]
fn answers_of_the_ingress_say_why() {
    let mut table = table(Matcher::Prefix, &["/bad alow=x", "/old redirect=308,/new", "/staff allow=ip:10.0.0.0/8"]);
    let mut down = offer("down", 9, &["/down"]);
    down.tags.values_mut().for_each(Vec::clear);
    table.update(&down);
    for (path, client, outcome, status, summary) in [
        ("/bad", "10.0.0.1", RouteOutcome::Unavailable, Some(503), "its tag is invalid: unknown option `alow=x`"),
        ("/down", "10.0.0.1", RouteOutcome::Unavailable, Some(503), "has no healthy instance"),
        ("/old", "10.0.0.1", RouteOutcome::Redirect, Some(308), "redirects to /new"),
        ("/staff", "192.0.2.1", RouteOutcome::Denied, Some(403), "the route denies access to 192.0.2.1"),
        ("/staff", "10.0.0.1", RouteOutcome::Forward, None, "forwards"),
    ] {
        let mut request = UrlRequest::parse(path).unwrap();
        request.client = client.parse().ok();
        let found = table.explain(&request, 0, &|_| true);
        assert!((found.outcome, found.status) == (outcome, status) && found.summary.contains(summary), "{found:?}");
    }
}

#[test]
fn the_draw_or_the_sticky_cookie_chooses_the_instance() {
    let table = table(Matcher::Prefix, &["/ sticky=lb weight=0.25", "/ sticky=lb"]);
    let chosen = |draw| table.explain(&UrlRequest::parse("h").unwrap(), draw, &|_| true).chosen.unwrap();
    assert_eq!([0, u32::MAX / 3].map(|draw| chosen(draw).service), ["s0", "s1"]);
    assert_eq!(chosen(0).reason, "drawn by weight from 2 instances; it gets 25.0 % of requests");
    let cookie = format!("Cookie: lb={:x}", table.routes().next().unwrap().targets[1].sticky_id);
    assert_eq!(explain(&table, "h", &[&cookie]).chosen.unwrap().service, "s1");
}

#[test]
fn services_that_the_reader_may_not_see_are_not_named() {
    let table = Table::of(Matcher::Prefix, [offer("secret@team", 1, &["h/hidden", "h/"]), offer("web", 2, &["/"])]);
    let explain = |url| table.explain(&UrlRequest::parse(url).unwrap(), 0, &|service| service == "web");
    let found = explain("h/hidden");
    assert_eq!(
        (found.outcome, others(&found)),
        (RouteOutcome::Hidden, vec!["/: a more specific host matches".to_owned()])
    );
    assert!(!serde_json::to_string(&found).unwrap().contains("secret"));
}

#[test]
fn invalid_urls_and_headers_are_refused() {
    let error = |url: &str| UrlRequest::parse(url).unwrap_err();
    assert!(matches!(error("ftp://h/"), UrlError::Scheme(_)) && matches!(error("h/a b"), UrlError::Path(_)));
    assert!(["", "http://", "http:///a", "a b/", "h\u{1b}/"].iter().all(|url| matches!(error(url), UrlError::Host(_))));
    assert_eq!(error(&"h".repeat(20_000)), UrlError::TooLarge);
    let mut request = UrlRequest::parse("10.0.0.1:9999/?next=http://b/").unwrap();
    assert!(["a", "a b: 1", ": 1", "a: 1\r\nb: 2", "Host: a b"].iter().all(|line| request.add_header(line).is_err()));
    request.add_header("Host: shop").unwrap();
    assert_eq!(Table::default().explain(&request, 0, &|_| true).host, "shop");
}

#[test]
fn a_summary_has_the_overrides_that_changed_its_route() {
    let commands = [
        "route add web /a http://10.0.0.1:1/ tags \"v2\"",
        "route add web /a http://10.0.0.1:2/",
        "route add web /b http://10.0.0.1:3/",
        "route weight web /a weight 0.2 tags \"v2\"",
        "route del web /b http://10.0.0.1:9/",
    ];
    let overrides = Overrides::parse([("fabio/config", &*format!("# comment\n{}", commands.join("\n")))]);
    assert_eq!((overrides.lines().len(), overrides.lines()[0].line), (5, 2));
    let summaries = Table::of(Matcher::Prefix, ServiceTags::of("web", None, &overrides, None)).summaries();
    assert_eq!(summaries[0].overrides, [commands[0], commands[1], commands[3]]);
    assert_eq!(summaries[1].overrides, [commands[2]]);
    let shares: Vec<_> = summaries[0].targets.iter().map(|target| (target.address.port(), target.share)).collect();
    assert_eq!(shares, [(2, 0.8), (1, 0.2)]);
}

proptest! {
    /// A route that would take the request if it were alone is the winner, or is listed.
    #[test]
    fn no_matching_route_is_left_out(
        routes in proptest::collection::btree_set("(|a|b|\\*|a:81)/[ab]{0,2}", 0..12),
        url in "(a|b|a:81)/[ab]{0,3}",
    ) {
        let routes: Vec<&str> = routes.iter().map(String::as_str).collect();
        let all = table(Matcher::Prefix, &routes);
        let found = explain(&all, &url, &[]);
        let winner = found.route.as_ref().map_or("nobody", |route| &route.route);
        prop_assert_eq!(winner, answer(&all, &url));
        for route in routes.iter().filter(|route| answer(&table(Matcher::Prefix, &[route]), &url) != "nobody") {
            prop_assert!(*route == winner || found.others.iter().any(|other| other.route == *route), "{route}");
        }
    }
}
