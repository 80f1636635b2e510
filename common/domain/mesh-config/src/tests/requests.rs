//! Matching requests against routes and permissions.

use super::{ALL_HTTP, hcl, set};
use crate::{ChainOptions, Permissions, PlainRequest, Route};

fn route(conditions: &str, destination: &str) -> Route {
    let routes = format!("Routes {{ Match {{ HTTP {{ {conditions} }} }} Destination {{ {destination} }} }}");
    let entries = set(&[ALL_HTTP, &hcl("service-router", "web", &routes)]);
    entries.chain("web", &ChainOptions::default()).unwrap().routes.remove(0)
}

fn permissions(rules: &[(&str, &str)]) -> Permissions {
    let rules =
        rules.iter().map(|(action, http)| format!("Permissions {{ Action = \"{action}\" HTTP {{ {http} }} }}\n"));
    let source = format!("Sources {{ Name = \"web\" {} }}", rules.collect::<String>());
    set(&[ALL_HTTP, &hcl("service-intentions", "api", &source)]).permissions("web", "api").unwrap().clone()
}

fn get<'a>(target: &'a str, headers: &'a [(&'a str, &'a str)]) -> PlainRequest<'a> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    PlainRequest { method: "GET", path, query, headers }
}

#[test]
fn routes_match_paths_methods_and_queries() {
    for (conditions, matching, others) in [
        (r#"PathExact = "/a b""#, &["/a%20b", "/x/../a%20b?q"][..], &["/a%20b/", "/A%20b"][..]),
        (r#"PathPrefix = "/api" CaseInsensitive = true"#, &["/API/x", "//api", "/%61pis"], &["/ap", "/api/../x"]),
        (r#"PathRegex = "/v\\d|/x""#, &["/v1", "/x"], &["/v1/", "/a/x"]),
        (r#"Methods = ["PUT"]"#, &[], &["/"]),
        (r#"QueryParam { Name = "v" Exact = "a b" }"#, &["/?x&v=a%20b"], &["/?v=c&v=a%20b", "/?vv=a%20b", "/"]),
        (r#"QueryParam { Name = "v" Present = true }"#, &["/?v", "/?v="], &["/?x=v"]),
    ] {
        let matcher = route(conditions, "").matcher;
        matching.iter().for_each(|target| assert!(matcher.matches(&get(target, &[])), "{conditions}: {target}"));
        others.iter().for_each(|target| assert!(!matcher.matches(&get(target, &[])), "{conditions}: {target}"));
    }
}

#[test]
fn routes_match_headers() {
    let requests: [&[(&str, &str)]; 4] = [&[], &[("x-v", "abc")], &[("X-V", "ABC")], &[("x-v", "a"), ("x-v", "c")]];
    for (test, expected) in [
        ("Present = true", [false, true, true, true]),
        ("Present = true Invert = true", [true, false, false, false]),
        ("Exact = \"a,c\"", [false, false, false, true]),
        ("Exact = \"abc\" Invert = true", [false, false, true, true]),
        ("Prefix = \"ab\" IgnoreCase = true", [false, true, true, false]),
        ("Suffix = \"bc\"", [false, true, false, false]),
        ("Contains = \"B\"", [false, false, true, false]),
        ("Regex = \"a.c\"", [false, true, false, true]),
    ] {
        let matcher = route(&format!("Header {{ Name = \"X-v\" {test} }}"), "").matcher;
        assert_eq!(requests.map(|headers| matcher.matches(&get("/", headers))), expected, "{test}");
    }
    let by_host = route(r#"Header { Name = ":authority" Exact = "shop" }"#, "").matcher;
    assert!(by_host.matches(&get("/", &[("Host", "shop")])));
}

#[test]
fn a_rewrite_replaces_the_matched_prefix() {
    let route = route(r#"PathPrefix = "/api/""#, r#"PrefixRewrite = "/v2/""#);
    for (path, expected) in [
        ("/api/", "/v2/"),
        ("/api/a%2Fb", "/v2/a%2Fb"),
        ("/%61pi/x", "/v2/x"),
        ("/api/../api/a%20b%3F", "/v2/a%20b%3F"),
    ] {
        assert_eq!(route.rewrite(path).unwrap(), expected);
    }
}

#[test]
fn the_first_permission_that_applies_decides() {
    let rules = permissions(&[
        ("deny", r#"PathExact = "/api/reset""#),
        ("allow", r#"PathPrefix = "/api/" Methods = ["GET", "HEAD"]"#),
    ]);
    assert_eq!(rules.decide(&get("/api/reset?now", &[])), Some((0, false)));
    assert_eq!(rules.decide(&get("/api/users", &[])), Some((1, true)));
    let post = PlainRequest { method: "POST", ..get("/api/users", &[]) };
    assert_eq!([false, true].map(|default| rules.allows(&post, default)), [false, true]);
}

#[test]
fn no_spelling_of_a_path_gets_past_a_deny() {
    let spellings = [
        "/admin/x",
        "/public/../admin/x",
        "/public/%2e%2E/admin/x",
        "/public%2F..%2Fadmin/x",
        "/public/a%2Fb/../../admin/x",
        "/public/%252e%252e/admin/x",
        "/public/..;/admin/x",
        "/public\\..\\admin/x",
        "/public/..%5Cadmin/x",
        "//admin/x",
        "/./admin/x",
        "/%61dmin/x",
        "/admin%2Fx",
        "/admin;v=1/x",
        "/;a%2Fb/admin/x",
        "/admin/%0A%FF",
        "/admin/../public/x",
        "http://api/admin/x",
    ];
    let allow_public = permissions(&[("allow", r#"PathPrefix = "/public""#)]);
    for denied in [r#"PathPrefix = "/admin/""#, r#"PathRegex = "/admin/.*""#] {
        let rules = permissions(&[("deny", denied), ("allow", r#"PathPrefix = "/""#)]);
        for path in spellings {
            assert!(!rules.allows(&get(path, &[]), true), "{denied}: {path}");
            assert!(!allow_public.allows(&get(path, &[]), false), "{path}");
        }
        for path in ["/public/a%20b", "/public//x", "/public/a..b/.well-known", "/public/a%2Fb;v=1", "/public/100%25"] {
            assert!(rules.allows(&get(path, &[]), false) && allow_public.allows(&get(path, &[]), false), "{path}");
        }
    }
    let exact = permissions(&[("deny", r#"PathExact = "/admin" Methods = ["GET"]"#)]);
    for path in ["/admin#x", "/admin%00.png", "/admin;x", "/admin%3Fx"] {
        assert!(!exact.allows(&PlainRequest { method: "get", ..get(path, &[]) }, true), "{path}");
    }
}

#[test]
fn permissions_without_a_path_do_not_mind_its_spelling() {
    assert!(permissions(&[("allow", r#"Methods = ["GET"]"#)]).allows(&get("/a/../b", &[]), false));
}

#[test]
fn repeating_or_omitting_a_header_gains_nothing() {
    let guest = ("x-role", "guest");
    let admin = ("x-role", "admin");
    let requests: [&[(&str, &str)]; 4] = [&[admin], &[guest], &[admin, guest], &[]];
    for (action, test, expected) in [
        ("deny", "Exact = \"guest\"", [true, false, false, true]),
        ("deny", "Exact = \"admin\" Invert = true", [true, false, false, false]),
        ("allow", "Prefix = \"admin\"", [true, false, false, false]),
    ] {
        let rules = permissions(&[(action, &format!("Header {{ Name = \"X-Role\" {test} }}"))]);
        assert_eq!(
            requests.map(|headers| rules.allows(&get("/", headers), action == "deny")),
            expected,
            "{action} {test}"
        );
    }
}
