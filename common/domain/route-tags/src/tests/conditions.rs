//! Routing by header and cookie.

use super::*;

#[test]
fn the_most_specific_group_gets_a_request() {
    let routes = [
        "/",
        "/ match_header=X-Canary",
        "/ match_header=X-Canary:a%20b",
        "/ match_cookie=beta:1",
        "/ match_cookie=beta:1 match_header=x-team:qa",
    ];
    let table = table(Matcher::Prefix, &routes);
    for (headers, expect) in [
        (&[][..], "/"),
        (&[("x-canary", "")], "/ match_header=x-canary"),
        (&[("X-CANARY", "other"), ("x-canary", "a b")], "/ match_header=x-canary:a%20b"),
        (&[("cookie", "a=b; beta=1")], "/ match_cookie=beta:1"),
        (&[("cookie", "a=b"), ("cookie", "beta=\"1\"")], "/ match_cookie=beta:1"),
        (&[("cookie", "Beta=1; beta=10; xbeta=1; a=beta=1; beta; =; beta=\"")], "/"),
        (&[("x-team", "qa")], "/"),
        (
            &[("x-team", "qa"), ("cookie", "beta=1"), ("x-canary", "a b")],
            "/ match_header=x-team:qa match_cookie=beta:1",
        ),
        (&[("cookie", "beta=1"), ("x-canary", "a b")], "/ match_header=x-canary:a%20b"),
    ] {
        assert_eq!(answer_with(&table, "h/x", headers), expect, "{headers:?}");
    }
    assert!(table.routes().all(|route| route.targets.len() == 1 && table.has_route(&route.name)));
    assert_eq!(table.routes().count(), routes.len());
}

#[test]
fn a_group_without_instances_leaves_its_requests_to_its_own_route_only() {
    let mut table = table(Matcher::Prefix, &["/"]);
    let mut canary = offer("canary", 2, &["/a match_header=x"]);
    canary.tags.values_mut().for_each(Vec::clear);
    table.update(&canary);
    assert_eq!(answer_with(&table, "h/a", &[("x", "1")]), "/a match_header=x", "it answers 503");
    table.update(&offer("stable", 3, &["/a"]));
    assert_eq!(answer_with(&table, "h/a", &[("x", "1")]), "/a");
}

#[test]
fn a_route_whose_conditions_are_not_met_is_passed_over() {
    for (matcher, end) in [(Matcher::Prefix, ""), (Matcher::Glob, "*")] {
        let routes = [format!("h/{end}"), format!("h/a{end} match_header=x"), format!("g/{end} match_header=x")];
        let table = table(matcher, &routes.each_ref().map(String::as_str));
        assert_eq!([answer(&table, "h/a"), answer(&table, "g/")], [&routes[0], "nobody"]);
        assert_eq!(answer_with(&table, "h/a", &[("x", "1")]), routes[1]);
        assert_eq!(table.routes().count(), 3);
    }
}

#[test]
fn a_redirect_can_have_conditions() {
    let table = table(Matcher::Prefix, &["/", "/ match_cookie=beta redirect=302,http://beta.com$path"]);
    let answers = ["a.com/x", "beta.com/x"].map(|url| answer_with(&table, url, &[("cookie", "beta=1")]));
    assert_eq!(answers, ["302 http://beta.com/x", "/"]);
    assert_eq!(answer(&table, "a.com/x"), "/");
}
