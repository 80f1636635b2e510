//! Under the name meshctl.

use super::*;

fn loaded(texts: &[&str]) -> Loaded {
    load(&files(texts), &host()).unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn a_native_file_means_what_it_says_and_nothing_more() {
    let texts = [
        "bind_addr = \"10.0.0.5\"\ndata_dir = \"/d\"\nclient {\nservers = [\"a\"]\nmeta {\nx = \"$${y}\"\n}\n}",
        "client { servers = [\"b\"] }\nserver {\nserver_join { retry_join = [\"c\"] }\n}\nacl { enabled = false }",
    ];
    assert_eq!(loaded(&texts), Loaded { settings: crate::read(&files(&texts)).unwrap(), warnings: Vec::new() });
}

#[test]
fn nomads_file_gets_meshctls_defaults() {
    let text = r#"client { enabled = true } consul {} leave_on_terminate = true disable_update_check = true
        tls { rpc = true, ca_file = "/ca", cert_file = "/c", key_file = "/k" }"#;
    let Loaded { settings, warnings } = loaded(&[text]);
    assert_eq!((settings.compatibility_mode, settings.acl, settings.join), Default::default());
    assert_eq!(settings.client.unwrap().network_interface.as_deref(), Some("eth0"));
    assert!(!settings.listeners.allow_insecure_http && warnings.len() == 2, "{warnings:?}");
}

#[test]
fn consuls_file_gets_meshctls_defaults() {
    let settings =
        loaded(&["server = true, data_dir = \"/c\", client_addr = \"0.0.0.0\", acl { enabled = true }"]).settings;
    assert_eq!((settings.acl.consul, settings.acl.loopback_bootstrap), (Some(model::acl::ConsulAclMode::Deny), None));
    assert_eq!((settings.server.unwrap().node_api, settings.client.unwrap().mode), (None, None));
    assert!(!settings.consul_api.allow_insecure_http && !settings.join.local);
}

#[test]
fn consuls_definitions_add_to_a_native_file() {
    let native = "data_dir = \"/d\"\nclient { network_interface = \"eth1\" }";
    let mut settings = loaded(&[native, "service { name = \"web\" }"]).settings;
    assert_eq!(settings.consul_api.services.pop().unwrap().source, "f1");
    assert_eq!(settings, loaded(&[native]).settings);
}

#[test]
fn files_are_told_apart_by_their_keys() {
    use Dialect::{Consul, Fabio, Nomad};
    let all = [
        ("consul.d/a.hcl", "server = true", Consul),
        ("consul.d/b.json", "{\"datacenter\": \"a\", \"ports\": {\"http\": 1}}", Consul),
        ("nomad.d/a.hcl", "server { enabled = true }", Nomad),
        ("nomad.d/b.hcl", "datacenter = \"a\"", Nomad),
        ("mixed/a.hcl", "client {}\nencrypt = \"misplaced\"", Nomad),
        ("mixed/b.hcl", "acl { tokens { agent = \"a\" } }", Consul),
        ("mixed/c.hcl", "acl { enabled = true }", Nomad),
        ("mixed/d.hcl", "telemetry { prometheus_retention_time = \"1m\", disable_hostname = true }", Consul),
        ("fabio.conf", "# ports\nproxy.addr = :80", Fabio),
        ("A.PROPERTIES", "", Fabio),
    ];
    let files: Vec<_> = all.iter().map(|(name, text, _)| ((*name).to_owned(), (*text).to_owned())).collect();
    assert_eq!(dialects(&files), all.map(|(_, _, dialect)| dialect));
}

#[test]
fn excessive_labels_and_templates_are_errors() {
    let labels = format!("client {}{{}}", "\"a\" ".repeat(20_000));
    let templates = format!("client {{ servers = [{}] }}", "\"{{ GetPrivateIP }}\",".repeat(300));
    assert!(load(&files(&[&labels]), &host()).is_err());
    assert!(load(&files(&[&templates]), &host()).unwrap_err().to_string().contains("more than 256 templates"));
}

#[test]
fn a_file_for_another_machine_can_be_checked() {
    let loaded = check("a.hcl", "client_addr = \"{{ GetInterfaceIP `ens5` }}\"", &host()).unwrap();
    assert!(loaded.warnings[0].message.contains("finds nothing on this machine"));
}
