use super::*;
use model::acl::ConsulAclMode;
use serde_json::json;
use std::path::Path;

const BASE: &str = "data_dir = \"/opt/consul\"";

fn consul(text: &str) -> (Settings, Vec<String>) {
    translated(Dialect::Consul, &[BASE, text])
}

#[test]
fn a_client_runs_no_tasks_and_only_consuls_ports() {
    let (settings, warnings) =
        consul(&format!(r#""node_name" = "c1", encrypt = "{KEY}", retry_join = ["s1"], start_join = ["[fd00::1]"]"#));
    let client = settings.client.unwrap();
    assert_eq!((client.mode, client.network_interface.as_deref()), (Some(AgentMode::NoTasks), Some("eth1")));
    assert_eq!(addresses(&client.servers), ["s1:8301", "fd00::1:8301"]);
    assert_eq!((settings.name.as_deref(), settings.server.unwrap().enabled), (Some("c1"), Some(false)));
    assert_eq!(
        (settings.ports.consul, settings.ports.dns, settings.listeners.http.has_tcp()),
        (Some(8500), Some(8600), false)
    );
    assert_eq!((settings.acl.nomad, settings.acl.consul), (None, Some(ConsulAclMode::Disabled)));
    assert!(settings.leave_on.terminate && !settings.join.local && warnings.is_empty());
}

#[test]
fn the_file_of_a_go_test_harness_loads() {
    let (settings, _) = consul(
        r#"{"node_name":"node-1","node_id":"11111111-2222-3333-4444-55555555555A","performance":{"raft_multiplier":1},
        "bootstrap":true,"server":true,"segments":null,"disable_update_check":true,"log_level":"debug","bind_addr":"127.0.0.1",
        "addresses":{},"ports":{"dns":1,"http":2,"https":3,"serf_lan":4,"serf_wan":5,"server":6,"grpc":7,"grpc_tls":8},
        "acl":{"tokens":{}},"connect":{"ca_config":{"cluster_id":"x"},"enabled":true},"skip_leave_on_interrupt":true,
        "peering":{"enabled":true},"version":"1.20.0"}"#,
    );
    let server = settings.server.unwrap();
    assert_eq!((server.bootstrap_expect, texts(server.rpc_aliases)), (Some(1), texts(["127.0.0.1:4"])));
    assert_eq!((settings.ports.rpc, settings.ports.consul, settings.ports.consul_https), (Some(6), Some(2), None));
    assert_eq!(settings.consul_api.node_id.as_deref(), Some("11111111-2222-3333-4444-55555555555a"));
    assert!(settings.join.local && server.raft.multiplier == Some(1));
}

#[test]
fn listeners_have_several_addresses_or_none() {
    let (settings, _) = consul(
        r#"client_addr = "127.0.0.1 {{ GetPrivateIP }} 127.0.0.1 {{ GetInterfaceIP \"docker0\" }}"
        addresses { http = "unix://run/consul.sock" } unix_sockets { mode = "0660" } recursors = ["192.0.2.53"]"#,
    );
    let listeners = settings.listeners;
    assert_eq!(
        (texts(settings.addresses.dns), texts(listeners.dns.more_addresses)),
        (texts(["127.0.0.1"]), texts(["10.0.0.5"]))
    );
    assert!(!listeners.consul.has_tcp());
    assert_eq!(
        (listeners.consul.unix_sockets, listeners.unix_sockets.mode),
        (vec!["/work/run/consul.sock".into()], Some(0o660))
    );
    assert_eq!(settings.dns.allow_recursion.len(), 2);
    let listeners = consul("ports { dns = 0, http = -1 } addresses { http = \"unix:///s\" }").0.listeners;
    assert!(!listeners.dns.has_tcp() && !listeners.consul.has_tcp() && listeners.consul.unix_sockets.is_empty());
}

#[test]
fn both_generations_of_acl_keys_mean_the_same() {
    let new = consul(
        "acl = { enabled = true, default_policy = \"deny\", tokens = { initial_management = \"m\", default = \"d\" } }",
    );
    let old =
        consul("acl_datacenter = \"dc1\", acl_default_policy = \"deny\", acl_master_token = \"m\", acl_token = \"d\"");
    assert_eq!(new, old);
    assert_eq!(
        (new.0.acl.consul, new.0.acl.tokens.initial_management.as_deref()),
        (Some(ConsulAclMode::Deny), Some("m"))
    );
    assert_eq!(consul("acl { enabled = true }").0.acl.consul, Some(ConsulAclMode::Allow));
}

#[test]
fn both_generations_of_tls_keys_mean_the_same() {
    let files = r#"ca_file = "/ca", cert_file = "/c", key_file = "/k""#;
    let old = consul(&format!(
        "ports {{ https = 8501 }}\n{files}, verify_incoming_rpc = true, verify_server_hostname = true"
    ));
    let new = consul(&format!(
        "ports {{ https = 8501 }}\ntls {{ defaults {{ {files}, verify_incoming = true }} https {{ verify_incoming = false }}
         internal_rpc {{ verify_server_hostname = true }} }}"
    ));
    assert_eq!(new, old);
    assert_eq!(new.0.join.certificates[0].server_name.as_deref(), Some("server.dc1.consul"));
    assert_eq!((new.0.ports.consul_https, new.0.consul_api.tls.unwrap().client_ca), (Some(8501), None));
    let strict =
        consul(&format!("ports {{ https = 8501 }}\n{files}, verify_incoming = true, verify_incoming_https = false")).0;
    assert_eq!(strict.consul_api.tls.unwrap().client_ca.as_deref(), Some(Path::new("/ca")));
    assert!(consul(files).0.join.certificates.is_empty(), "an unverified certificate admits nobody");
}

#[test]
fn definitions_have_the_shape_of_registrations() {
    let (settings, _) = translated(
        Dialect::Consul,
        &[
            BASE,
            r#"service { name = "web", port = "80", meta { version = 2, a.b = "${x}" }
                 checks { ttl = "1s" } tagged_addresses "lan" { port = 1 } tagged_addresses "wan" { port = 2 } }
               service { name = "db", check { args = ["/bin/ok", 1] } check { tcp = "a:1" } connect { sidecar_service {} } }"#,
            r#"{"services": [{"Name": "api", "tags": [], "check": [{"header": {"X-A": ["1"]}}]}], "check": {"id": "mem"}}"#,
        ],
    );
    let parsed = |all: &[crate::Definition]| {
        all.iter().map(|one| serde_json::from_str(&one.json).unwrap()).collect::<Vec<serde_json::Value>>()
    };
    assert_eq!(
        parsed(&settings.consul_api.services),
        [
            json!({"name": "web", "port": 80, "meta": {"version": "2", "a.b": "${x}"}, "checks": [{"ttl": "1s"}],
                "tagged_addresses": {"lan": {"port": 1}, "wan": {"port": 2}}}),
            json!({"name": "db", "check": [{"args": ["/bin/ok", "1"]}, {"tcp": "a:1"}], "connect": {"sidecar_service": {}}}),
            json!({"Name": "api", "tags": [], "check": {"header": {"X-A": ["1"]}}}),
        ]
    );
    assert_eq!(parsed(&settings.consul_api.checks), [json!({"id": "mem"})]);
}

#[test]
fn keys_that_matter_are_refused_at_their_position() {
    for (text, expected) in [
        ("primary_datacenter = \"other\"", "f1:1:1: `primary_datacenter` names another datacenter"),
        (
            "ports { http = -1, https = 8501 } auto_encrypt { tls = true }",
            "f1:1:20: `ports.https` requires a certificate",
        ),
        (
            "config_entries { bootstrap = [{ kind = \"service-router\" }] }",
            "f1:1:18: `config_entries` is not supported yet",
        ),
        (
            "acl { default_polcy = \"deny\" }",
            "f1:1:7: unknown key `acl.default_polcy`\n  did you mean `acl.default_policy`?",
        ),
        ("acl { default_policy = \"no\" }", "f1:1:24: invalid value `no` for `default_policy`"),
        ("service = \"web\"", "f1:1:11: `service` must be a block"),
    ] {
        let error = refusal(Dialect::Consul, &[BASE, text]);
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn only_consuls_own_keys_pass_the_check() {
    let own = translate(Dialect::Consul, &files(&[BASE]), &host()).unwrap().native;
    assert!(check_consul_keys(&own).is_ok() && check_consul_keys("client { enabled = true }").is_err());
    for text in [
        "plugin \"raw_exec\" { config { enabled = true } }",
        "client { mode = \"full\" }",
        "client { drain_on_shutdown {} }",
        "CLIENT { cni_path = \"/home/x\" }",
        "ports { http = 4646 }",
        "acl { enabled = false }",
        "consul_api { script_check_user = \"root\" }",
        "join { certificate \"nomad\" { ca_file = \"/x\" } }",
        "\"client.servers\" = []",
    ] {
        assert!(check_consul_keys(&format!("{own}{text}")).is_err(), "{text}");
    }
}

#[test]
fn the_key_admits_nobody_where_every_machine_needs_a_certificate() {
    let base = format!(r#"encrypt = "{KEY}", ca_file = "/ca", cert_file = "/c", key_file = "/k""#);
    let keys = |more: &str| consul(&format!("{base}\n{more}")).0.join.keys.len();
    assert_eq!(keys("verify_incoming = true"), 0);
    assert_eq!(keys("verify_outgoing = true"), 1);
    assert_eq!(keys("verify_incoming = true\nauto_encrypt { allow_tls = true }"), 1);
}
