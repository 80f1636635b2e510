//! Details in which routes behave as under fabio, and the documented ones in which they do not.

use super::*;

#[test]
fn redirects_are_built_as_fabio_builds_them() {
    for (options, url, expect) in [
        // Without `$path`, nothing of the request is kept.
        ("redirect=301,http://b.com/x", "a.com/p?q=1", "301 http://b.com/x"),
        ("redirect=301,http://b.com", "a.com/p?q=1", "301 http://b.com/"),
        ("redirect=301,http://b.com?x=1", "a.com/p?q=1", "301 http://b.com/?x=1"),
        ("redirect=301,https://$host", "a.com:81/p", "301 https://a.com:81/"),
        ("redirect=301,http://b.com$path", "a.com/p/?q=1", "301 http://b.com/p/?q=1"),
        ("redirect=301,http://b.com/$path", "a.com/p?", "301 http://b.com/p"),
        ("redirect=301,http://b.com/x$path", "a.com/", "301 http://b.com/x/"),
        ("redirect=301,http://b.com/x/$path?y=2", "a.com/p?q=1", "301 http://b.com/x/p?y=2"),
        ("redirect=301,https://www.$host:8443$path", "a.com/p", "301 https://www.a.com:8443/p"),
        ("redirect=301,http://b.com/x$path strip=/p", "a.com/p", "301 http://b.com/x"),
        ("redirect=301,http://b.com$path strip=/p", "a.com/p?q=1", "301 http://b.com/?q=1"),
        ("redirect=301,http://b.com$path strip=/p prepend=/n", "a.com/p/x", "301 http://b.com/n/x"),
        ("redirect=301,http://b.com$path prepend=n", "a.com/x", "301 http://b.com/n/x"),
        ("redirect=301,http://b.com/$path", "a.com/a%2fb%20\"ü?q=\"ü", "301 http://b.com/a%2fb%20%22%C3%BC?q=\"%C3%BC"),
        ("redirect=300,HTTP://b.com/ü", "a.com/", "300 http://b.com/%C3%BC"),
        ("redirect=302,app://open$path", "a.com/p", "302 app://open/p"),
        ("redirect=302,//b.com$path", "a.com/p", "302 //b.com/p"),
        ("redirect=302,/new$path", "a.com/p?q=1", "302 /new/p?q=1"),
        // A client cannot choose the host, or have its own text expanded.
        ("redirect=301,http://b.com$path strip=/p", "a.com/p.evil.com", "301 http://b.com/.evil.com"),
        ("redirect=302,/$path strip=/p", "a.com/p//evil.com", "302 /evil.com"),
        ("redirect=302,/$path strip=/p", "a.com/p/\\evil.com", "302 /%5Cevil.com"),
        ("redirect=301,https://$host$path", "$path/$host", "301 https://$path/$host"),
        // fabio expands nothing in a query and drops the fragment.
        ("redirect=302,http://b.com/login?from=$host$path", "a.com/p?q=1", "302 http://b.com/login?from=a.com/p"),
        ("redirect=302,http://b.com$path#top", "a.com/p?q=1", "302 http://b.com/p?q=1#top"),
    ] {
        assert_eq!(answer(&table(Matcher::Prefix, &[&format!("/ {options}")]), url), expect, "{options} for {url}");
    }
}

#[test]
fn a_redirect_to_the_same_place_is_skipped_however_that_is_spelt() {
    for (redirect, url) in [
        ("https://$host$path", "https://A.com:443/p%20?q"),
        ("https://a.com:443/$path", "https://a.com/p"),
        ("https://a.com", "https://a.com/"),
        ("https://a.com/p?lang=en", "https://a.com/%70"),
        ("/p", "a.com/p"),
    ] {
        let table = table(Matcher::Prefix, &[&format!("a.com/ redirect=301,{redirect}"), "/"]);
        assert_eq!(answer(&table, url), "/", "{redirect} for {url}");
    }
    let table = table(Matcher::Prefix, &["a.com/ redirect=301,https://$host$path", "a.com/ alow=x", "/"]);
    assert_eq!(answer(&table, "https://a.com/"), "a.com/", "the invalid route answers 503");
}

#[test]
fn paths_are_stripped_and_prepended_as_in_fabio() {
    for (options, path, expect) in [
        ("strip=/a", "/a", "/"),
        ("strip=/a/", "/a/x", "/x"),
        ("strip=/a/", "/a", "/a"),
        ("strip=/a", "/%61/x%2Fy", "/x%2Fy"),
        ("strip=/café", "/caf%C3%a9/x", "/x"),
        ("strip=/a%", "/a%25/x", "/25/x"),
        ("strip=/ab", "/a%6", "/a%6"),
        ("prepend=b", "/x", "/b/x"),
        ("prepend=/b/", "/x", "/b/x"),
        ("prepend=/ü?", "/x", "/%C3%BC%3F/x"),
        ("strip= prepend= host= weight= grpcservername=", "/x", "/x"),
    ] {
        let rules = rules(options).unwrap();
        assert_eq!((&*rules.path(path), &rules.host), (expect, &HostHeader::Original), "{options} for {path}");
    }
}

#[test]
fn a_host_without_a_path_stands_for_all_paths() {
    let table = table(Matcher::Prefix, &["A.com", "b.com:81 strip=/x", "c.com proto=tcp"]);
    assert_eq!(["a.com/x", "b.com:81/"].map(|url| answer(&table, url)), ["a.com/", "b.com:81/"]);
    assert!(table.find_passthrough("c.com").is_some());
}

#[test]
fn patterns_are_tried_in_fabios_order() {
    let hosts = ["*/", "*.com/", "*.b.{com,org}/", "api.*/", "x*.c.com/", "*.c.com/", "d.net:*/", "ab*bc/"];
    let table = table(Matcher::Prefix, &hosts);
    for (host, expect) in [
        ("a.com", "*.com/"),
        ("a.b.com", "*.b.{com,org}/"),
        ("api.net", "api.*/"),
        ("xy.c.com", "x*.c.com/"),
        ("y.c.com:81", "*.c.com/"),
        ("d.net:81", "d.net:*/"),
        ("abbc", "ab*bc/"),
        ("abc", "*/"),
        ("", "*/"),
    ] {
        assert_eq!(answer(&table, &format!("{host}/")), expect, "{host}");
    }
    let paths = super::table(Matcher::Glob, &["/a/*", "/a/b", "/*.html", "/a/*/long"]);
    let answers = ["h/a/b", "h/a/c.html", "h/c.html", "h/a/b/long"].map(|url| answer(&paths, url));
    assert_eq!(answers, ["/a/b", "/a/*", "/*.html", "/a/*/long"]);
}

#[test]
fn spellings_of_one_path_share_a_route() {
    let mut table = Table::new(Matcher::IPrefix);
    table.update(&offer("a", 1, &["/Foo", "/foo"]));
    assert_eq!(table.routes().map(|route| route.targets.len()).collect::<Vec<_>>(), [2]);
    table.update(&offer("a", 1, &["/foo"]));
    assert_eq!(answer(&table, "h/FOO"), "/foo");
}

#[test]
fn a_grpc_call_can_name_its_host_in_dsthost() {
    let table = table(Matcher::Prefix, &["/t.T proto=grpc", "beta/t.T proto=grpc", "own/t.T proto=grpcs", "internal/"]);
    let grpc = ("content-type", "application/grpc+proto");
    for (host, headers, expect) in [
        ("lb:9999", &[grpc, ("dsthost", "Beta")][..], "beta/t.T"),
        ("own", &[grpc, ("dsthost", "beta")], "beta/t.T"),
        ("own", &[grpc], "own/t.T"),
        ("own", &[grpc, ("dsthost", "unknown")], "own/t.T"),
        ("lb", &[grpc, ("dsthost", "beta"), ("dsthost", "own")], "/t.T"),
        ("lb", &[("dsthost", "beta")], "/t.T"),
        ("lb", &[grpc, ("dsthost", "internal")], "/t.T"),
    ] {
        assert_eq!(answer_with(&table, &format!("{host}/t.T/Get"), headers), expect, "{host} {headers:?}");
    }
}

#[test]
fn commands_have_all_of_fabios_forms() {
    let own = ("urlprefix-north.shop/".to_owned(), vec![1, 2]);
    let added = |tag: &str, port| vec![(format!("urlprefix-{tag}"), vec![port]), own.clone()];
    assert_eq!(tags("route add shop a.com https://192.0.2.1/ignored"), added("a.com proto=https", 443));
    assert_eq!(tags(&"route add shop /a http://[2001:db8::1] tags \"\"\n".repeat(2)), added("/a proto=http", 80));
    assert_eq!(tags("route del shop north.shop"), []);
    assert_eq!(tags("route weight shop north.shop weight 3 tags \"\"")[0].0, "urlprefix-north.shop/ weight=1.5");
    let redirect = "route add shop /x https://x.com$path opts \"redirect=301\"";
    assert_eq!(tags(&format!("{redirect}\nroute del shop /x https://y.com$path")).len(), 2);
    assert_eq!(tags(&format!("{redirect}\nroute del shop /x https://x.com$path")), [own]);
}

#[test]
fn a_weight_without_a_service_is_shared_by_the_instances_of_all() {
    let text = "route add other north.shop/ http://192.0.2.1:1/ tags \"new\"\n\
                route add other north.shop/ http://192.0.2.2:1/ tags \"new\"\n\
                route weight north.shop/ weight 0.3 tags \"new\"";
    let overrides = Overrides::parse([("fabio/config", text)]);
    let mut table = Table::default();
    table.update(&ServiceTags::of("other", None, &overrides, None).unwrap());
    table.update(&ServiceTags::of("shop", Some(&shop()), &overrides, None).unwrap());
    assert_eq!(percentages(&table), [10, 10, 70, 10]);
}

#[test]
fn a_repeated_tag_counts_once() {
    let mut service = shop();
    Arc::make_mut(&mut service.instances[0]).tags.push(" urlprefix-north.shop/".to_owned());
    let tags = ServiceTags::of("shop", Some(&service), &Overrides::default(), None).unwrap().tags;
    assert_eq!(tags["urlprefix-north.shop/"].len(), 2);
}
