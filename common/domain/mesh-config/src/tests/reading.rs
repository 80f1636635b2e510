//! One entry: its spellings, what is read back, what is refused, and what is warned about.

use super::{assert_contains, entry, hcl};
use crate::{Entry, Kind, Permissions};
use serde_json::json;

#[test]
fn all_spellings_give_the_same_entry() {
    let expected = json!({
        "Kind": "service-router",
        "Name": "web",
        "Routes": [{
            "Match": { "HTTP": { "PathPrefix": "/api", "Methods": ["GET"] } },
            "Destination": { "Service": "api", "RequestTimeout": "1m30s", "NumRetries": 2 },
        }],
    });
    for text in [
        expected.to_string().as_str(),
        r#"Kind = "service-router"
           Name = "web"
           Routes = [{
             Match { HTTP { PathPrefix = "/api" Methods = ["GET"] } }
             Destination { Service = "api" RequestTimeout = "90s" NumRetries = 2 }
           },]"#,
        "\u{feff}kind = \"service-router\" # a comment\r\nname = \"web\"\r\nroutes {\r\n\
         match = { http = { path_prefix = \"/api\", methods = \"get\" } }\r\n\
         destination { service = \"api\" request_timeout = \"1.5m\" num_retries = \"2\" }\r\n}\r\n",
        // As Go's client sends it.
        r#"{"Kind": "service-router", "Name": "web", "Partition": "default", "Meta": null, "CreateIndex": 7, "Routes": [{
            "Match": [{"HTTP": {"PathExact": "", "pathPrefix": "/api", "Methods": ["GET"], "Header": null}}],
            "Destination": {"Service": "api", "RequestTimeout": 90000000000, "IdleTimeout": 0, "NumRetries": 2}}]}"#,
    ] {
        assert_eq!(entry(text).to_value(), expected, "{text}");
    }
}

#[test]
fn maps_keep_their_keys_in_every_syntax() {
    let expected = json!({ "v1": { "OnlyPassing": true }, "v2": {} });
    for subsets in [
        "Subsets = { v1 = { OnlyPassing = true }, \"v2\" = {} }",
        "subsets { v1 { only_passing = true } v2 {} }",
        "Subsets \"v1\" { OnlyPassing = true }\nSubsets \"v2\" {}",
    ] {
        assert_eq!(entry(&hcl("service-resolver", "web", subsets)).to_value()["Subsets"], expected, "{subsets}");
    }
    let meta = entry(&hcl("service-defaults", "web", "Meta { team_name = \"a\" Team = 1 }")).to_value();
    assert_eq!(meta["Meta"], json!({ "team_name": "a", "Team": "1" }));
}

#[test]
fn durations_are_read_back_as_go_writes_them() {
    for (written, read) in
        [("1500us", "1.5ms"), ("500ms", "500ms"), ("1500ms", "1.5s"), ("10m", "10m0s"), ("25h", "25h0m0s")]
    {
        let resolver = entry(&hcl("service-resolver", "web", &format!("ConnectTimeout = \"{written}\"")));
        assert_eq!(resolver.to_value()["ConnectTimeout"], read);
    }
}

#[test]
fn what_is_read_back_can_be_written_again() {
    let sources = "Sources { Name = \"*\" Action = \"deny\" }";
    for kind in Kind::ALL {
        let fields = match kind {
            Kind::ServiceSplitter => "Splits { Weight = 33.333 } Splits { Weight = 66.667 Service = \"api\" }",
            Kind::ServiceIntentions => sources,
            Kind::IngressGateway => "Listeners { Port = 80 Services { Name = \"api\" } }",
            _ => "",
        };
        let first = entry(&hcl(kind.as_str(), kind.only_name().unwrap_or("web"), fields));
        assert_eq!(entry(first.stored()), first);
        assert_eq!(Entry::from_stored(first.stored()).unwrap().key(), first.key());
    }
}

#[test]
fn invalid_entries_are_refused_with_the_field() {
    let route = |fields: &str| hcl("service-router", "web", &format!("Routes {{}} Routes {{ {fields} }}"));
    let resolver = |fields| hcl("service-resolver", "web", fields);
    let source = |fields: &str| hcl("service-intentions", "db", &format!("Sources {{ {fields} }}"));
    let listener = |fields: &str| hcl("ingress-gateway", "edge", &format!("Listeners {{ Port = 80 {fields} }}"));
    for (text, expected) in [
        (String::new(), "Kind: is required"),
        ("[]".to_owned(), "expected one object"),
        ("Kind = \"mesh\"\nName = ".to_owned(), "line 2, column"),
        ("{\"Kind\": \"mesh\",\n\"Kind\": \"mesh\"}".to_owned(), "\"Kind\" is set twice"),
        (hcl("service-default", "web", ""), "Kind: invalid config entry kind"),
        (hcl("service-defaults", "", ""), "Name: is required"),
        (hcl("service-defaults", "web@blue", ""), "Name: invalid value"),
        (hcl("proxy-defaults", "web", ""), "is named \"global\""),
        (hcl("mesh", "mesh", "Namespace = \"blue\""), "Namespace: the entry applies to all"),
        (hcl("service-defaults", "web", "Protocol = \"udp\""), "Protocol: invalid value \"udp\"; expected one of tcp"),
        (hcl("service-defaults", "web", "Protocol = \"tcp\" protocol = \"http\""), "Protocol: is set twice"),
        (hcl("service-defaults", "web", "Partition = \"a\""), "Partition: admin partitions are not supported"),
        (route("Match { HTTP { PathPrefx = \"/\" } }"), "Routes[1].Match.HTTP.PathPrefx: invalid config key"),
        (route("Match { HTTP { PathPrefix = \"api\" } }"), "Routes[1].Match.HTTP.PathPrefix: invalid value"),
        (route("Match { HTTP { PathPrefix = \"/\" PathExact = \"/\" } }"), "HTTP: should only contain at most one"),
        (route("Match { HTTP { PathRegex = \"a)|(b\" } }"), "PathRegex: invalid value"),
        (route("Match { HTTP { PathRegex = \"(a{999}){999}\" } }"), "exceeds size limit"),
        (route("Match { HTTP { Header { Name = \"a\" } } }"), "Header[0]: should contain exactly one"),
        (route("Destination { PrefixRewrite = \"/\" }"), "PrefixRewrite: needs PathExact or PathPrefix"),
        (route("Destination { RequestTimeout = 5 }"), "RequestTimeout: invalid value 5; expected a duration"),
        (route("Destination { NumRetries = -1 }"), "NumRetries: invalid value -1"),
        (route("Destination { RequestHeaders { Set { Content-Length = \"0\" } } }"), "Set: invalid key"),
        (route("Destination { RequestHeaders { Add { a = \"b\\r\\nc: d\" } } }"), "Add.a: invalid value"),
        (hcl("service-splitter", "web", ""), "Splits: no splits"),
        (hcl("service-splitter", "web", "Splits { Weight = 99.99 }"), "must be 100, not 99.99"),
        (hcl("service-splitter", "web", "Splits { Weight = \"NaN\" }"), "Splits[0].Weight: invalid value"),
        (
            hcl("service-splitter", "web", "Splits { Weight = 50 } Splits { Weight = 50 Service = \"web\" }"),
            "Splits[1]",
        ),
        (resolver("DefaultSubset = \"v1\""), "DefaultSubset: \"v1\" is not a valid subset"),
        (resolver("Subsets \"V 1\" {}"), "Subsets: invalid key"),
        (resolver("Subsets \"v1\" { Filter = \"a ==\" }"), "Subsets.v1.Filter: Failed to create"),
        (
            resolver("Subsets \"v1\" { Filter = \"Service.meta.v == 1\" }"),
            "selector \"Service.meta.v\" is not supported",
        ),
        (resolver("Redirect {}"), "Redirect: is empty"),
        (resolver("Redirect { Partition = \"east\" }"), "Redirect.Partition: admin partitions are not supported"),
        (resolver("Failover \"*\" {}"), "Failover.*: needs either"),
        (resolver("Failover \"*\" { ServiceSubset = \"v2\" }"), "Failover.*.ServiceSubset: \"v2\" is not"),
        (resolver("LoadBalancer { HashPolicies { SourceIP = true } }"), "needs the Policy ring_hash"),
        (hcl("service-intentions", "db", ""), "Sources: at least one"),
        (source("Name = \"web\""), "Sources[0]: needs either Action"),
        (source("Name = \"*\" Namespace = \"blue\" Action = \"allow\""), "Sources[0].Namespace: the source `*`"),
        (source("Name = \"web\" Permissions { Action = \"allow\" }"), "Sources[0].Permissions[0].HTTP: needs a path"),
        (source("Name = \"web\" Permissions { JWT { Providers = [{ Name = \"a\" }] } }"), "JWT requirements are not"),
        (listener(""), "Listeners[0].Services: no service"),
        (listener("Services { Name = \"*\" }"), "Services[0].Name: `*` needs a listener"),
        (listener("Protocol = \"http\" Services { Name = \"a\" Hosts = [\"a.*\"] }"), "Hosts[0]: invalid value"),
        (hcl("terminating-gateway", "out", "Services { Name = \"a\" KeyFile = \"k\" }"), "Services[0]: needs CertFile"),
    ] {
        assert_contains(Entry::parse(&text, None).expect_err(&text), expected);
    }
}

#[test]
fn large_entries_are_refused() {
    let routes = |route: &str, count| Entry::parse(&hcl("service-router", "web", &route.repeat(count)), None);
    assert_contains(routes("Routes {}\n", 257).unwrap_err(), "Routes: has 257 items");
    assert_contains(routes("Routes { Match { HTTP { PathRegex = \"/\" } } }\n", 65).unwrap_err(), "at most 64 regular");
    let long = format!("Routes {{ Match {{ HTTP {{ PathExact = \"/{}\" }} }} }}\n", "a".repeat(4000));
    assert_contains(routes(&long, 20).unwrap_err(), "limit of 64 KiB");
    assert_contains(routes(&long, 200).unwrap_err(), "limit of 512 KiB");
    assert!(Entry::parse(&"[".repeat(100_000), None).is_err() && Entry::parse(&"a {".repeat(100_000), None).is_err());
}

#[test]
fn the_namespace_comes_from_the_entry_or_the_request() {
    let key = |fields, requested| {
        Entry::parse(&hcl("service-defaults", "web", fields), requested).map(|entry| entry.key().to_owned())
    };
    assert_eq!(key("", Some("blue")).unwrap(), "web@blue");
    assert_eq!(key("Namespace = \"blue\"", None).unwrap(), "web@blue");
    assert_contains(key("Namespace = \"blue\"", Some("red")).unwrap_err(), "the request is for \"red\"");
    assert_contains(key("", Some("*")).unwrap_err(), "Namespace: is not a valid");
    let in_file = hcl("service-defaults", "web", "Namespace = \"blue\"");
    assert_eq!(Entry::parse_with_default(&in_file, Some("red")).unwrap().key(), "web@blue");
    assert_eq!(Entry::parse("Kind = \"mesh\"", Some("blue")).unwrap().key(), "mesh");
}

#[test]
fn fields_without_effect_are_named() {
    let defaults = r#"Protocol = "http" MeshGateway { Mode = "local" } Expose {} TransparentProxy { DialedDirectly = false }
        UpstreamConfig { Overrides { Name = "db" ConnectTimeoutMs = 10 Limits { MaxConnections = 1 } } }"#;
    assert_eq!(
        entry(&hcl("service-defaults", "web", defaults)).warnings(),
        ["MeshGateway is stored but has no effect", "UpstreamConfig.Overrides[0].Limits is stored but has no effect"]
    );
    let proxies = entry(r#"Kind = "proxy-defaults" Config { protocol = "http" envoy_statsd_url = "udp://x" }"#);
    assert_eq!(proxies.warnings(), ["Config.envoy_statsd_url is stored but has no effect"]);
    assert_eq!(proxies.to_value()["Config"]["envoy_statsd_url"], "udp://x");
    assert_eq!(entry("Kind = \"mesh\"").warnings(), [""; 0]);
}

#[test]
fn an_entry_of_intentions_is_rebuilt_from_its_sources() {
    let written = entry(&hcl(
        "service-intentions",
        "db",
        r#"Namespace = "blue" Meta { team = "a" }
           Sources { Name = "*" Namespace = "*" Action = "deny" }
           Sources { Name = "web" Permissions { Action = "allow" HTTP { Methods = ["get"] } } }
           Sources { Name = "api" Namespace = "default" Action = "allow" Description = "why" }"#,
    ));
    let sources = written.intentions();
    let verdicts: Vec<_> = sources.iter().map(|source| (source.source.as_str(), source.allow)).collect();
    assert_eq!(verdicts, [("*", false), ("web@blue", false), ("api", true)], "permissions deny whole connections");
    let permissions = json!([{ "Action": "allow", "HTTP": { "Methods": ["GET"] } }]);
    assert_eq!(Permissions::to_stored(permissions.clone()).unwrap(), sources[1].permissions);

    let rebuilt = Entry::from_intentions("db@blue", Some(&written.without_sources()), sources).unwrap();
    let expected = json!({
        "Kind": "service-intentions", "Name": "db", "Namespace": "blue", "Meta": { "team": "a" },
        "Sources": [
            { "Name": "web", "Namespace": "blue", "Permissions": permissions, "Precedence": 9, "Type": "consul" },
            { "Name": "api", "Namespace": "default", "Action": "allow", "Description": "why", "Precedence": 9, "Type": "consul" },
            { "Name": "*", "Namespace": "*", "Action": "deny", "Precedence": 8, "Type": "consul" },
        ],
    });
    assert_eq!(rebuilt.to_value(), expected);
    assert_eq!(entry(rebuilt.stored()).intentions(), rebuilt.intentions());
}

#[test]
fn an_entry_that_could_not_be_read_back_is_refused() {
    let nested = |depth: usize| {
        let arguments = format!("{}1{}", r#"{"a":"#.repeat(depth), "}".repeat(depth));
        let text =
            format!(r#"{{"Kind": "service-defaults", "Name": "a", "EnvoyExtensions": {{"Arguments": {arguments}}}}}"#);
        Entry::parse(&text, None)
    };
    assert!(Entry::from_stored(&nested(124).unwrap().without_sources()).is_ok());
    assert_contains(nested(125).unwrap_err(), "failed to read config entry: recursion limit");
}

#[test]
fn replies_have_the_objects_and_types_that_consuls_client_decodes() {
    let reply = |kind, name, body| Entry::reply_for(entry(&hcl(kind, name, body)).stored()).unwrap();
    let upstream = r#"UpstreamConfig { Defaults {
        Limits { MaxConnections = 0 }
        PassiveHealthCheck { Interval = "5s" BaseEjectionTime = "1m" } } }"#;
    let defaults = reply("service-defaults", "web", upstream);
    assert_eq!([&defaults["TransparentProxy"], &defaults["MeshGateway"], &defaults["Expose"]], [&json!({}); 3]);
    let expected = json!({
        "Limits": { "MaxConnections": 0 },
        "MeshGateway": {},
        "PassiveHealthCheck": { "Interval": 5_000_000_000_u64, "BaseEjectionTime": 60_000_000_000_u64 },
    });
    assert_eq!(defaults["UpstreamConfig"]["Defaults"], expected);
    assert_eq!(reply("proxy-defaults", "global", "")["AccessLogs"], json!({}));
    assert_eq!(reply("service-resolver", "web", "ConnectTimeout = \"5s\"")["ConnectTimeout"], "5s");
}

#[test]
fn sources_keep_the_order_in_which_they_were_written() {
    let sources = r#"Sources { Name = "z" Action = "allow" } Sources { Name = "a" Action = "deny" }"#;
    let written = entry(&hcl("service-intentions", "db", sources));
    let by_name = written.intentions().into_iter().rev().collect();
    let header = written.without_sources();
    assert!(Entry::from_stored(&header).is_ok());
    assert_eq!(Entry::from_intentions("db", Some(&header), by_name).unwrap().intentions(), written.intentions());
}
