use super::*;
use crate::DiskLimits;
use std::path::Path;

const CLIENT: &str = "data_dir = \"/opt/nomad\"\nclient { enabled = true }";
const SERVER: &str = "data_dir = \"/opt/nomad\"\nserver { enabled = true }";

fn nomad(texts: &[&str]) -> (Settings, Vec<String>) {
    translated(Dialect::Nomad, texts)
}

#[test]
fn a_server_gets_nomads_defaults() {
    let more = format!(
        r#"server {{ bootstrap_expect = "3", encrypt = "{KEY}", raft_protocol = 3
             start_join = ["10.0.0.1"]
             server_join {{ retry_join = ["s2", "s3:1", "provider=gce tag_value=a"] }} }}
           consul {{ address = "{{{{ GetPrivateIP }}}}:8500", token = "t" }}"#
    );
    let (settings, warnings) = nomad(&[SERVER, &more]);
    let server = settings.server.unwrap();
    assert_eq!((server.bootstrap_expect, server.node_api.as_deref()), (Some(3), Some("everything")));
    assert_eq!(server.data_dir.as_deref(), Some(Path::new("/opt/nomad/meshctl/server")));
    assert_eq!(
        addresses(&server.retry_join),
        ["s2:4648", "s3:1", "provider=gce tag_value=a port=4648", "10.0.0.1:4648"]
    );
    assert_eq!(texts(server.rpc_aliases), ["0.0.0.0:4648"]);
    assert_eq!(server.scheduler_defaults.unwrap().memory_oversubscription, Some(false));
    assert_eq!(settings.advertise.rpc, crate::HostPort::parse("10.0.0.5:4647").ok());
    assert_eq!(
        (settings.acl.nomad, settings.acl.consul, settings.acl.loopback_bootstrap),
        (Some(false), None, Some(true))
    );
    assert_eq!((settings.join.keys[0].reveal(), settings.join.local), (KEY, true));
    assert_eq!((settings.client.unwrap().enabled, settings.ingress.enabled), (Some(false), Some(false)));
    assert!(
        settings.listeners.allow_insecure_http
            && !settings.listeners.consul.has_tcp()
            && !settings.listeners.dns.has_tcp()
    );
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(
        warnings[0].starts_with("f1:1:") && warnings[1].starts_with("f1:4:12: `consul` has no effect"),
        "{warnings:?}"
    );
    let translation = translate(Dialect::Nomad, &files(&[SERVER, &more]), &host()).unwrap();
    assert_eq!(translation.consul_address.as_deref(), Some("10.0.0.5:8500"));
}

#[test]
fn a_client_in_hcl1_with_options_is_translated() {
    let more = r#"client = {
        servers = ["s1"]
        memory_total_mb = 0
        reserved { reserved_ports = "" }
        options = { "driver.raw_exec.enable" = "1", "driver.denylist" = "java, qemu", docker.volumes.enabled = true, x = 1 }
        meta { rack.row = "${a}", "empty" = "" }
        host_volume = [{ certs = [{ path = "./certs" }] }]
    }
    plugin "docker" { config { volumes { enabled = false } extra_labels = ["job*"] } }"#;
    let (settings, warnings) = nomad(&[CLIENT, more, r#"{"client": [{"servers": ["s2:1"]}]}"#]);
    let client = settings.client.unwrap();
    let plugins = settings.plugins;
    assert_eq!(addresses(&client.servers), ["s1:4647", "s2:1"]);
    assert_eq!((client.mode, client.tasks.disk_limits), (Some(AgentMode::Auto), DiskLimits::Off));
    assert_eq!((client.node.meta["rack.row"].as_str(), client.node.meta["empty"].as_str()), ("${a}", ""));
    assert_eq!(client.node.host_volumes["certs"].path, "/work/certs");
    assert_eq!(["docker", "qemu"].map(|driver| client.tasks.drivers.allows(driver)), [true, false]);
    assert_eq!((plugins.raw_exec, plugins.docker.volumes), (Some(true), Some(false)), "a plugin block wins");
    assert_eq!(plugins.docker.extra_labels, ["job*"]);
    assert_eq!(warnings.len(), 1, "{warnings:?}");
}

#[test]
fn the_nodes_address_is_on_its_uplink() {
    for (text, uplink, address, warnings) in [
        ("", "eth0", "203.0.113.9", 0),
        ("server { enabled = true }", "eth0", "203.0.113.9", 0),
        ("bind_addr = \"127.0.0.1\"", "eth0", "203.0.113.9", 0),
        (r#"bind_addr = "{{ GetInterfaceIP \"eth1\" }}""#, "eth1", "10.0.0.5", 0),
        ("advertise { http = \"198.51.100.1\", rpc = \"{{ GetPrivateIP }}:4647\" }", "eth1", "10.0.0.5", 1),
        ("client { network_interface = \"{{ GetPrivateInterfaces | attr `name` }}\" }", "eth1", "10.0.0.5", 0),
        ("client { host_network \"default\" { cidr = \"10.0.0.0/8\" } }", "eth1", "10.0.0.5", 0),
        ("dev_mode = true", "lo", "127.0.0.1", 0),
    ] {
        let (settings, said) = nomad(&[CLIENT, text]);
        let found = (settings.client.unwrap().network_interface.unwrap(), settings.advertise.http.unwrap().host);
        assert_eq!((found.0.as_str(), found.1.as_str(), said.len()), (uplink, address, warnings), "{text}");
    }
}

#[test]
fn the_file_of_a_go_test_harness_loads_also_in_dev_mode() {
    let file = r#"{"name":"node-1","data_dir":"/tmp/n","disable_update_check":true,"log_level":"ERROR",
        "ports":{"http":1,"rpc":2,"serf":3},"server":{"enabled":true,"bootstrap_expect":1},
        "client":{"enabled":false,"options":{"test.tighten_network_timeouts":"true"}},
        "vault":{"enabled":false},"acl":{"enabled":false}}"#;
    let (settings, _) = nomad(&[file]);
    assert_eq!(
        (settings.ports.http, settings.ports.rpc, settings.client.unwrap().enabled),
        (Some(1), Some(2), Some(false))
    );
    let (settings, _) = nomad(&["{\"dev_mode\": true}", file]);
    assert_eq!(texts(settings.server.unwrap().rpc_aliases), ["127.0.0.1:3"]);
    assert_eq!((settings.client.unwrap().enabled, settings.plugins.raw_exec), (Some(true), Some(true)));
}

#[test]
fn mutual_tls_on_rpc_admits_machines_of_the_same_ca() {
    let tls = r#"region = "eu"
        tls { http = true, rpc = true, verify_server_hostname = true, ca_file = "ca.pem", cert_file = "/c", key_file = "/k" }"#;
    let (settings, warnings) = nomad(&[SERVER, tls, &format!("server {{ encrypt = {KEY:?} }}")]);
    assert!(settings.join.keys.is_empty() && warnings.iter().any(|text| text.contains("`encrypt` has no effect")));
    let certificate = &settings.join.certificates[0];
    assert_eq!(certificate.ca_file, Path::new("/work/ca.pem"));
    assert_eq!(certificate.server_name.as_deref(), Some("server.eu.nomad"));
    assert!(settings.tls.unwrap().is_required && !settings.join.local);
    assert!(
        refusal(Dialect::Nomad, &[SERVER, "tls { rpc = true }"])
            .starts_with("f1:1:1: a certificate for joining requires")
    );
}

#[test]
fn a_later_file_does_not_switch_acls_off() {
    assert_eq!(nomad(&[SERVER, "acl { enabled = true }", "acl { enabled = false }"]).0.acl.nomad, Some(true));
}

#[test]
fn keys_that_matter_are_refused_at_their_position() {
    for (text, expected) in [
        ("client {\n chroot_env { \"/bin\" = \"/bin\" } }", "f1:2:2: `client.chroot_env` is not supported"),
        (
            "client { template { function_denylist = [\"env\"] } }",
            "f1:1:42: `client.template.function_denylist`: denying",
        ),
        ("vault { enabled = true, name = \"b\" }\nvault { name = \"default\" }", "f1:1:1: multiple Vault clusters"),
        ("server { enabled = true, authoritative_region = \"u s\" }", "f1:1:"),
        ("server { encrypt = \"CHANGE ME\" }", "f1:1:20: `keys`: invalid key"),
        ("bind_addr = \"{{ GetInterfaceIP `eth7` }}\"", "f1:1:13: failed to evaluate the template in `bind_addr`"),
        ("client { node_clas = \"a\" }", "f1:1:10: unknown key `node_clas` in client\n  did you mean `node_class`?"),
    ] {
        let error = refusal(Dialect::Nomad, &[CLIENT, text]);
        assert!(error.starts_with(expected), "{error}");
    }
    assert_eq!(nomad(&[CLIENT, "client { chroot_env {} template { disable_file_sandbox = false } }"]).1, [""; 0]);
}

#[test]
fn timeouts_and_limits_take_effect() {
    let text = r#"server { enabled = true heartbeat_grace = "1m" raft_multiplier = 5 search { limit_results = 7 } }
    client { artifact { http_max_size = "1MB" git_timeout = "0" node_credentials = ["s3"] } template { wait { min = "5s" } } }
    plugin "docker" { config { pids_limit = 64 } }"#;
    let (settings, warnings) = nomad(&[CLIENT, text]);
    assert_eq!(warnings, [""; 0]);
    let seconds = std::time::Duration::from_secs;
    let server = settings.server.unwrap();
    assert_eq!((server.heartbeat_grace, server.raft.multiplier), (Some(seconds(60)), Some(5)));
    assert_eq!((server.search.results_max, settings.plugins.docker.pids_limit), (7, Some(64)));
    let tasks = settings.client.unwrap().tasks;
    assert_eq!(tasks.artifact_limits.download_bytes, Some(1_000_000));
    assert!(tasks.artifact_limits.lends_aws_role && !tasks.artifact_limits.lends_git_keys);
    assert_eq!(tasks.artifact_limits.git_timeout, Some(std::time::Duration::MAX));
    assert_eq!(tasks.template_wait, Some((seconds(5), seconds(20))));

    let error = refusal(Dialect::Nomad, &[CLIENT, "client { artifact { http_max_size = \"big\" } }"]);
    assert!(error.contains("f1:1:") && error.contains("a size such as"), "{error}");
}
