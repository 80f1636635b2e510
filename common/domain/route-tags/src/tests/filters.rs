//! The options that make up a route's filters.

use super::*;
use crate::{Cors, Ejection, Filters, HeaderEdits, RateLimit, Sticky, Sts};
use std::time::Duration;

fn filters(options: &str) -> Filters {
    Arc::unwrap_or_clone(rules(options).unwrap().filters.unwrap())
}

#[test]
fn all_options_are_read() {
    let options = "gzip=true sts=1d,preload set_request_header=X-A:b:%20c remove_request_header=X-B,X-C \
                   remove_response_header=Server cors_origins=HTTPS://a.com:443,http://[::1]:81 cors_methods=get,put \
                   cors_headers=X-A,X-B cors_expose_headers=ETag cors_credentials=true cors_max_age=600 \
                   rate_limit=100/s client_rate_limit=5/10s client_rate_burst=20 sticky=route sticky_max_age=1h \
                   response_timeout=5s dial_timeout=250ms retries=0 retry_budget=20% eject_after=5";
    let seconds = Duration::from_secs;
    let expected = Filters {
        gzip: Some(true),
        sts: Some(Sts { max_age: 86_400, subdomains: false, preload: true }),
        request_headers: HeaderEdits {
            remove: vec!["X-B".into(), "X-C".into()],
            set: vec![("X-A".into(), "b: c".into())],
        },
        response_headers: HeaderEdits { remove: vec!["Server".into()], set: Vec::new() },
        cors: Some(Cors {
            origins: vec!["https://a.com".into(), "http://[::1]:81".into()],
            methods: "GET, PUT".into(),
            headers: Some("X-A, X-B".into()),
            expose_headers: Some("ETag".into()),
            credentials: true,
            max_age: Some(seconds(600)),
        }),
        rate_limit: Some(RateLimit { requests: 100, period: seconds(1), burst: 100 }),
        client_rate_limit: Some(RateLimit { requests: 5, period: seconds(10), burst: 20 }),
        sticky: Some(Sticky { cookie: "route".into(), max_age: Some(seconds(3600)) }),
        response_timeout: Some(seconds(5)),
        dial_timeout: Some(Duration::from_millis(250)),
        retries: Some(0),
        retry_budget: Some(20),
        ejection: Some(Ejection { after: 5, duration: seconds(30) }),
    };
    assert_eq!(filters(options), expected);
    assert_eq!(rules("strip=/a match_header=x sticky=false").unwrap().filters, None);
}

#[test]
fn invalid_options_are_refused_with_the_reason() {
    let many_headers: Vec<_> = (0..33).map(|number| format!("set_request_header=X-{number}:1")).collect();
    let many_conditions: Vec<_> = (0..9).map(|number| format!("match_header=X-{number}")).collect();
    for (options, reason) in [
        ("gzip=yes", "true or false"),
        ("gzip=true gzip=false", "twice"),
        ("gzip", "unknown option"),
        ("gzip_level=9", "unknown option"),
        ("sts=1h,subdomain", "`,subdomains`"),
        ("sts=200y", "`sts=8760h`"),
        ("set_request_header=X-A", "`Name:value`"),
        ("set_request_header=X-A:", "`Name:value`"),
        ("set_request_header=X(A):1", "`Name:value`"),
        ("set_response_header=X-A:1%0d%0aX-B:2", "control characters"),
        ("set_response_header=X-A:%ff", "`Name:value`"),
        (&format!("set_response_header=X-A:{}", "a".repeat(4097)), "`Name:value`"),
        ("set_request_header=host:a", "use `host=`"),
        ("set_request_header=Transfer-Encoding:chunked", "frame a message"),
        ("remove_response_header=X-A,content-length", "frame a message"),
        ("remove_request_header=X-A,", "separated by commas"),
        ("remove_request_header=x-a set_request_header=X-A:1", "this header twice"),
        (&many_headers.join(" "), "at most 32"),
        ("cors_origins=https://a.com/", "without a path"),
        ("cors_origins=a.com", "without a path"),
        ("cors_origins=*,https://a.com", "without a path"),
        ("cors_origins=https://*a.com", "without a path"),
        ("cors_origins=* cors_credentials=true", "list the origins"),
        ("cors_origins=* cors_methods=*", "`GET,POST`"),
        ("cors_methods=GET", "without `cors_origins=`"),
        ("rate_limit=100", "`100/s`"),
        ("rate_limit=0/s", "`100/s`"),
        ("rate_limit=1/0s", "`100/s`"),
        ("rate_limit=1/s rate_burst=0", "from 1"),
        ("rate_limit=1/s client_rate_burst=2", "without `client_rate_limit=`"),
        ("sticky=a;b", "name of a cookie"),
        ("sticky=false sticky_max_age=1h", "without `sticky=`"),
        ("response_timeout=5", "such as `5s`"),
        ("dial_timeout=0s", "from 1ms"),
        ("retries=11", "from 0 to 10"),
        ("retry_budget=0.2", "`1%`"),
        ("eject_for=1m", "without `eject_after=`"),
        ("match_header=Host:a", "before the path"),
        ("match_cookie=a:b;c", "`name:value`"),
        (&many_conditions.join(" "), "at most 8"),
        ("host=a\0b", "control characters"),
        ("redirect=301,https://a.com gzip=true", "no effect on a redirect"),
        ("proto=tcp sticky=true", "not supported with passthrough"),
        ("proto=tcp match_header=x", "not supported with passthrough"),
        ("proto=htps", "unknown option"),
    ] {
        let problem = rules(options).unwrap_err().to_string();
        assert!(problem.contains(reason), "{options}: {problem}");
    }
}

#[test]
fn only_listed_origins_are_allowed() {
    let cors = filters("cors_origins=https://a.com,https://*.b.com").cors.unwrap();
    for origin in ["https://a.com", "https://x.y.b.com"] {
        assert_eq!(cors.allow_origin(origin.as_bytes()), Some(origin.as_bytes()));
    }
    let similar = ["http://a.com", "https://a.com:81", "https://a.com.x", "https://b.com", "https://xb.com"];
    for origin in similar.into_iter().chain(["https://.b.com", "https://x.com/.b.com", "https://*.b.com", "null", ""]) {
        assert_eq!(cors.allow_origin(origin.as_bytes()), None, "{origin}");
    }
    assert_eq!(filters("cors_origins=*").cors.unwrap().allow_origin(b"null"), Some(&b"*"[..]));
}

#[test]
fn each_route_has_its_own_sticky_cookie_and_flags() {
    let table = table(Matcher::Prefix, &["/a sticky=true", "/b sticky=true eject_after=1", "/c"]);
    let routes: Vec<_> = table.routes().collect();
    let cookies: BTreeSet<_> = routes.iter().filter_map(|route| Some(&route.sticky.as_ref()?.cookie)).collect();
    assert_eq!(cookies.len(), 2);
    let flags: Vec<_> = routes.iter().map(|route| (route.has_filters, route.has_ejection)).collect();
    assert_eq!(flags, [(true, false), (true, true), (false, false)]);
}

#[test]
fn a_sticky_id_depends_on_the_allocation_and_survives_other_changes() {
    let ids = |service: &RoutedService| {
        let sent = serde_json::to_string(&ServiceTags::of("shop", Some(service), &Overrides::default(), None)).unwrap();
        let mut table = Table::default();
        table.update(&serde_json::from_str(&sent).unwrap());
        table.routes().flat_map(|route| &route.targets).map(|target| target.sticky_id).collect::<Vec<_>>()
    };
    let mut service = shop();
    assert_eq!(ids(&service), [0, 0]);
    service.instances.iter_mut().for_each(|one| Arc::make_mut(one).tags = vec!["urlprefix-/ sticky=true".to_owned()]);
    let before = ids(&service);
    Arc::make_mut(&mut service.instances[0]).alloc_id = AllocId::from_random(77);
    let after = ids(&service);
    assert!(before[0] != before[1] && before[0] != after[0] && before[1] == after[1], "{before:?} {after:?}");
}
