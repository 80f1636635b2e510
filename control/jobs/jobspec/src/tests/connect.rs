//! The `connect` block.

use super::{around, problems, valid_job};
use crate::Inputs;
use model::{GatewayKind, ProxyProtocol, ProxySide};

fn with_connect(mode: &str, connect: &str) -> String {
    let network = format!("network {{\nmode = \"{mode}\"\nport \"metrics\" {{}}\n}}");
    around(&format!("{network}\nservice {{\nname = \"web\"\nport = \"9001\"\nconnect {{\n{connect}\n}}\n}}"), "")
}

fn proxy(body: &str) -> String {
    format!("sidecar_service {{\nproxy {{\n{body}\n}}\n}}")
}

fn expose(path: &str, port: &str) -> String {
    format!("path {{\npath = \"{path}\"\nlocal_path_port = 9001\nlistener_port = \"{port}\"\n}}\n")
}

fn ingress(listener: &str) -> String {
    format!("gateway {{\ningress {{\nlistener {{\n{listener}\n}}\n}}\n}}")
}

const TO_DB: &str = "port = 80\nservice { name = \"db\" }";

#[test]
fn a_sidecar_has_upstreams_settings_and_exposed_paths() {
    let upstream = "upstreams {\ndestination_name = \"db\"\nlocal_bind_port = 5432\nconfig {\nlimits { max_connections = 4 }\n}\n}";
    let body = format!(
        "{upstream}\nconfig = {{ protocol = \"http\" }}\nexpose {{\n{}}}\ntransparent_proxy {{}}",
        expose("/m", "metrics")
    );
    let job = valid_job(&with_connect("bridge", &format!("sidecar_task {{\nresources {{}}\n}}\n{}", proxy(&body))));
    let connect = job.groups[0].services[0].connect.as_ref().expect("a sidecar");
    assert_eq!(connect.upstreams[0].local_bind_addr().to_string(), "127.0.0.1:5432");
    assert_eq!(connect.upstreams[0].config.settings(ProxySide::Upstream).max_connections, Some(4));
    assert_eq!(connect.config.settings(ProxySide::Inbound).protocol, Some(ProxyProtocol::Http));
    assert_eq!((connect.expose[0].path.as_str(), connect.expose[0].local_port), ("/m", 9001));
    assert!(connect.transparent.is_some());
}

#[test]
fn a_native_service_has_no_sidecar_and_needs_no_bridge() {
    for (connect, is_native) in [("native = true", true), ("native = false", false)] {
        let service = &valid_job(&with_connect("host", connect)).groups[0].services[0];
        assert_eq!((service.native.is_some(), service.connect.is_some()), (is_native, false));
    }
}

#[test]
fn a_gateway_needs_no_task() {
    let service = format!("service {{\nname = \"edge\"\nconnect {{\n{}\n}}\n}}", ingress(TO_DB));
    let job = valid_job(&format!("job \"a\" {{\ngroup \"g\" {{\nnetwork {{ mode = \"bridge\" }}\n{service}\n}}\n}}"));
    assert_eq!(job.groups[0].gateways().map(|(_, gateway)| gateway.kind).collect::<Vec<_>>(), [GatewayKind::Ingress]);
    assert_eq!(job.groups[0].tasks.iter().map(|task| &task.name).collect::<Vec<_>>(), ["connect-ingress-edge"]);
    assert_eq!(valid_job(&with_connect("bridge", &ingress(TO_DB))).groups[0].tasks.len(), 1, "its own task is enough");
}

#[test]
fn mistakes_are_named() {
    let exposed = |paths: &[String]| proxy(&format!("expose {{\n{}}}", paths.concat()));
    for (connect, expected) in [
        (String::new(), "`connect` needs a `sidecar_service` block"),
        (format!("native = true\n{}", ingress(TO_DB)), "neither be native"),
        ("sidecar_service {}\nsidecar_task {\ndriver = \"exec\"\n}".to_owned(), "key `driver` is not supported yet"),
        (proxy("upstreams {\ndestination_name = \"db\"\n}"), "needs `local_bind_port`"),
        (proxy("config { protocol = \"udp\" }"), "invalid `protocol`"),
        (proxy("transparent_proxy { exclude_outbound_ports = [70000] }"), "list of port numbers"),
        (exposed(&[expose("metrics", "metrics")]), "must begin with `/`"),
        (exposed(&[expose("/m", "other")]), "listener_port `other` is not a port"),
        (exposed(&[expose("/m", "9001")]), "is used by the program"),
        (exposed(&[expose("/m", "metrics"), expose("/m", "metrics")]), "exposed twice"),
        ("gateway {}".to_owned(), "either an ingress or a terminating"),
        ("gateway {\nmesh {}\n}".to_owned(), "block `mesh` is not supported yet"),
        ("gateway {\nterminating {}\n}".to_owned(), "at least one `service`"),
        (ingress("service { name = \"db\" }"), "needs `port`"),
        (ingress(&format!("{TO_DB}\nprotocl = \"tcp\"")), "unknown key `protocl` in `listener`"),
        (ingress("port = 80\nservice { name = \"db@other\" }"), "\"db@other\""),
    ] {
        let problems = problems(&with_connect("bridge", &connect));
        assert!(problems.len() == 1 && problems[0].contains(expected), "{expected} in {problems:?}");
    }
    assert!(problems(&with_connect("host", &ingress(TO_DB)))[0].contains("requires network mode \"bridge\""));
}

#[test]
fn keys_without_effect_are_named_in_a_warning() {
    let warnings = |connect: &str| {
        let parsed = crate::parse_hcl_with("f", &with_connect("bridge", connect), &Inputs::default());
        parsed.unwrap_or_else(|error| panic!("{error}")).warnings
    };
    for (connect, key) in [
        ("native = true\nsidecar_service {}".to_owned(), "`native`"),
        (proxy("config { envoy_prometheus_bind_addr = \"0.0.0.0:9102\" }"), "`envoy_prometheus_bind_addr`"),
        (proxy("config { envoy_stats_tags = [\"a\"] }"), "`envoy_stats_tags`"),
        (proxy("transparent_proxy { exclude_uids = [\"1\"] }"), "`exclude_uids`"),
        (ingress("port = 80\nservice {\nname = \"db\"\nmax_connections = 1\n}"), "`max_connections`"),
    ] {
        let warnings = warnings(&connect);
        assert!(warnings.len() == 1 && warnings[0].contains(key), "{key} in {warnings:?}");
    }
    assert_eq!(warnings(&proxy("transparent_proxy {}\nconfig { protocol = \"grpc\" }")), [""; 0]);
}
