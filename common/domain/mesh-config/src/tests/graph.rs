//! Entries together: what is refused, and what the set says about a service.

use super::{ALL_HTTP, assert_contains, entry, hcl, set};
use crate::{ConfigEntries, Kind, MtlsMode, Protocol};
use model::MeshScope;
use std::time::Duration;

const GET_ONLY: &str = r#"Permissions { Action = "allow" HTTP { Methods = ["GET"] } }"#;

fn redirect(from: &str, to: &str) -> String {
    hcl("service-resolver", from, &format!("Redirect {{ Service = \"{to}\" }}"))
}

fn split(from: &str, to: [&str; 2]) -> String {
    hcl("service-splitter", from, &to.map(|to| format!("Splits {{ Weight = 50 Service = \"{to}\" }}")).join("\n"))
}

#[test]
fn an_entry_that_does_not_fit_the_others_is_refused() {
    let grpc = hcl("service-defaults", "api", "Protocol = \"grpc\"");
    let to_subset = hcl("service-router", "web", "Routes { Destination { ServiceSubset = \"v9\" } }");
    let permissions = hcl("service-intentions", "db", &format!("Sources {{ Name = \"web\" {GET_ONLY} }}"));
    let listener =
        hcl("ingress-gateway", "edge", "Listeners { Port = 80 Protocol = \"http\" Services { Name = \"a\" } }");
    for (existing, new, expected) in [
        (vec![], hcl("service-router", "web", ""), "uses a protocol \"tcp\""),
        (vec![], split("web", ["a", "b"]), "uses a protocol \"tcp\""),
        (
            vec![ALL_HTTP],
            to_subset,
            "\"web\", Routes[0].Destination: service \"web\" does not have a subset named \"v9\"",
        ),
        (vec![&redirect("a", "b"), &redirect("b", "c")], redirect("c", "a"), "redirect: [c.default -> a.default -> b."),
        (vec![ALL_HTTP, &split("a", ["a", "b"])], split("b", ["c", "a"]), "Splits[1]: detected circular reference"),
        (vec![ALL_HTTP, &grpc], split("web", ["web", "api"]), "Splits[1]: discovery chain \"web\" uses inconsistent"),
        (vec![ALL_HTTP, &redirect("old", "api")], grpc.clone(), "service \"api\" has \"grpc\" which is not \"http\""),
        (vec![], permissions, "incompatible with L7"),
        (vec![], listener, "Listeners[0].Protocol: service \"a\" has protocol \"tcp\""),
    ] {
        assert_contains(set(&existing).with(entry(&new)).expect_err(&new), expected);
    }
}

#[test]
fn an_entry_that_others_need_cannot_be_deleted() {
    let entries = set(&[
        ALL_HTTP,
        &hcl("service-resolver", "api", "Subsets \"v1\" {}"),
        &hcl("service-splitter", "web", "Splits { Weight = 100 Service = \"api\" ServiceSubset = \"v1\" }"),
    ]);
    assert_contains(entries.without(Kind::ServiceResolver, "api").unwrap_err(), "service-splitter \"web\", Splits[0]");
    assert_contains(entries.without(Kind::ProxyDefaults, "global").unwrap_err(), "protocol \"tcp\"");
    let rest =
        entries.without(Kind::ServiceSplitter, "web").and_then(|rest| rest.without(Kind::ServiceResolver, "api"));
    assert_eq!(rest.unwrap(), set(&[ALL_HTTP]));
}

#[test]
fn a_service_that_is_broken_already_does_not_block_others() {
    let (broken, errors) = ConfigEntries::from_stored([
        entry(&hcl("service-router", "web", "")).stored(),
        r#"{"Kind": "api-gateway", "Name": "new"}"#,
        r#"{"Kind": "service-defaults", "Name": "db", "Protocol": "grpc", "AddedLater": 1}"#,
    ]);
    assert_eq!((errors.len(), broken.protocol("db")), (1, Protocol::Grpc));
    assert!(broken.with(entry(&redirect("a", "b"))).is_ok());
    assert!(broken.with(entry(&hcl("service-resolver", "web", ""))).is_err());
}

#[test]
fn nested_splitters_cannot_multiply_without_bound() {
    let mut entries = set(&[ALL_HTTP]);
    let mut level = |depth: usize| {
        for side in ["a", "b"] {
            let below = [format!("a{}", depth - 1), format!("b{}", depth - 1)];
            entries = entries.with(entry(&split(&format!("{side}{depth}"), [&below[0], &below[1]])))?;
        }
        Ok(())
    };
    let refused: Option<crate::GraphError> = (1..20).find_map(|depth| level(depth).err());
    assert_contains(refused.expect("a limit"), "exceeds the limit of 1048576 bytes");
    let hop = |entries: ConfigEntries, at| entries.with(entry(&redirect(&format!("r{}", at + 1), &format!("r{at}"))));
    assert_contains((0..20).try_fold(ConfigEntries::default(), hop).unwrap_err(), "limit of 16 redirects");
}

#[test]
fn a_services_defaults_win_over_those_of_all_proxies() {
    let entries = set(&[
        r#"Kind = "proxy-defaults" Config { protocol = "HTTP" local_request_timeout_ms = 900 }"#,
        &hcl("service-defaults", "db", "Protocol = \"tcp\" LocalRequestTimeoutMs = 50"),
        &hcl("service-defaults", "web", "MaxInboundConnections = 7"),
    ]);
    assert_eq!(
        ["db", "web", "db@blue"].map(|key| entries.protocol(key)),
        [Protocol::Tcp, Protocol::Http, Protocol::Http]
    );
    let timeouts = ["db", "web"].map(|key| entries.local_request_timeout(key));
    assert_eq!(timeouts, [50, 900].map(|millis| Some(Duration::from_millis(millis))));
    assert_eq!(["db", "web"].map(|key| entries.max_inbound_connections(key)), [None, Some(7)]);
    assert_eq!(ConfigEntries::default().declared_protocol("web"), None);
}

#[test]
fn a_service_that_is_only_split_has_the_protocol_of_its_targets() {
    let grpc = |name| hcl("service-defaults", name, "Protocol = \"grpc\"");
    assert_eq!(set(&[&grpc("a"), &grpc("b"), &split("both", ["a", "b"])]).protocol("both"), Protocol::Grpc);
}

#[test]
fn an_override_wins_over_the_upstream_defaults() {
    let config = r#"Namespace = "blue" UpstreamConfig {
        Defaults { ConnectTimeoutMs = 100 PassiveHealthCheck { MaxFailures = 3 EnforcingConsecutive5xx = 0 } }
        Overrides { Name = "db" ConnectTimeoutMs = 200 } }"#;
    let entries = set(&[&hcl("service-defaults", "web", config)]);
    let settings = |destination| {
        let settings = entries.upstream("web@blue", destination);
        let ejection = settings.outlier_detection;
        (settings.connect_timeout.map(|timeout| timeout.as_millis()), ejection.max_failures, ejection.enforcing_percent)
    };
    let with_resolver = entries.with(entry(&hcl("service-resolver", "db", "ConnectTimeout = \"7s\""))).unwrap();
    let timeouts = ["web@blue", "api"].map(|source| with_resolver.connect_timeout(source, "db"));
    assert_eq!(timeouts, [100, 7000].map(|millis| Some(Duration::from_millis(millis))));
    assert_eq!(["db@blue", "db"].map(settings), [(Some(200), Some(3), Some(0)), (Some(100), Some(3), Some(0))]);
}

#[test]
fn permissive_mode_needs_the_operators_consent() {
    let allow = "Kind = \"mesh\" AllowEnablingPermissiveMutualTLS = true";
    let permissive = |fields: &str| hcl("service-defaults", "db", &format!("MutualTLSMode = \"permissive\" {fields}"));
    assert_contains(set(&[]).with(entry(&permissive(""))).unwrap_err(), "AllowEnablingPermissiveMutualTLS");
    let withdrawn = set(&[allow, &permissive("")]).without(Kind::Mesh, "mesh").unwrap();
    assert!(withdrawn.with(entry(&permissive("Protocol = \"http\""))).is_ok(), "it may stay permissive");
}

#[test]
fn entries_ask_for_mtls_modes() {
    let transparent = hcl("service-defaults", "web", "Mode = \"transparent\"");
    let direct = hcl("service-defaults", "api", "Mode = \"direct\"");
    let web = || MeshScope::Service("web".to_owned());
    assert_eq!(set(&[&transparent, &direct]).mtls_modes().collect::<Vec<_>>(), [(web(), MtlsMode::Strict)]);
    let migrating = set(&[
        "Kind = \"mesh\" AllowEnablingPermissiveMutualTLS = true",
        "Kind = \"proxy-defaults\" Mode = \"transparent\" MutualTLSMode = \"permissive\"",
        &transparent,
    ]);
    let expected = [(MeshScope::Cluster, MtlsMode::Permissive), (web(), MtlsMode::Permissive)];
    assert_eq!(migrating.mtls_modes().collect::<Vec<_>>(), expected);
}

#[test]
fn the_most_specific_source_decides_whether_permissions_apply() {
    let sources = format!("Sources {{ Name = \"*\" {GET_ONLY} }} Sources {{ Name = \"admin\" Action = \"allow\" }}");
    let entries = set(&[ALL_HTTP, &hcl("service-intentions", "db", &sources), &redirect("old", "web")]);
    let sent: ConfigEntries = serde_json::from_str(&serde_json::to_string(&entries).unwrap()).unwrap();
    assert_eq!(sent, entries);
    assert_eq!(
        ["web", "admin", "admin@blue"].map(|source| sent.permissions(source, "db").is_some()),
        [true, false, true]
    );
    assert_eq!(Vec::from_iter(sent.proxied_services()), ["db", "old"]);
}

#[test]
fn gateways_name_services_of_their_namespace() {
    let linked = r#"Namespace = "blue" Services { Name = "*" } Services { Name = "bank" CAFile = "ca.pem" }"#;
    let listeners = r#"TLS { Enabled = true } Listeners { Port = 80 Services { Name = "db" Namespace = "red" } }"#;
    let entries = set(&[&hcl("terminating-gateway", "out", linked), &hcl("ingress-gateway", "edge", listeners)]);
    let gateway = entries.terminating_gateway("out@blue").unwrap();
    assert_eq!(gateway.link("bank@blue").unwrap().ca_file.as_deref(), Some("ca.pem"));
    assert_eq!((entries.gateways_of("mail@blue"), entries.gateways_of("mail")), (vec!["out@blue"], vec![]));
    let listener = &entries.ingress_gateway("edge").unwrap().listeners[0];
    assert_eq!(
        (listener.protocol, listener.tls, listener.services[0].service.as_str()),
        (Protocol::Tcp, true, "db@red")
    );
}
