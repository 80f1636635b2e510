use super::*;
use model::acl::ConsulAclMode;
use std::path::Path;

const NOMAD_CLIENT: &str = "data_dir = \"/n\"\nclient { enabled = true }";
const NOMAD_BOTH: &str =
    "data_dir = \"/n\"\nclient { enabled = true }\nserver { enabled = true, bootstrap_expect = 3 }";

fn natives(sources: &[(Dialect, &str)]) -> Vec<String> {
    sources.iter().map(|(dialect, text)| translate(*dialect, &files(&[text]), &host()).unwrap().native).collect()
}

fn merged(sources: &[(Dialect, &str)]) -> (Settings, Vec<String>) {
    let natives = natives(sources);
    let natives: Vec<&str> = natives.iter().map(String::as_str).collect();
    (read_native(&merge(&natives).unwrap()), merge_warnings(&natives))
}

#[test]
fn two_servers_become_one_that_both_kinds_of_address_reach() {
    let consul = format!(
        r#"data_dir = "/c", server = true, bootstrap_expect = 5, datacenter = "west", pid_file = "/c/pid"
        encrypt = "{KEY}", retry_join = ["s2"], acl {{ enabled = true, default_policy = "deny" }}"#
    );
    let nomad =
        format!("data_dir = \"/n\"\nserver {{ enabled = true, bootstrap_expect = 3, encrypt = \"{OTHER_KEY}\" }}");
    let (settings, warnings) = merged(&[(Dialect::Consul, &consul), (Dialect::Nomad, &nomad)]);
    let server = settings.server.unwrap();
    let client = settings.client.unwrap();
    assert_eq!(
        (settings.ports.rpc, texts(server.rpc_aliases)),
        (Some(4647), texts(["0.0.0.0:8301", "0.0.0.0:8300", "0.0.0.0:4648"]))
    );
    assert_eq!((addresses(&server.retry_join), server.bootstrap_expect), (texts(["s2:8301"]), Some(5)));
    assert_eq!(server.data_dir.as_deref(), Some(Path::new("/n/meshctl/server")));
    assert_eq!((client.enabled, client.mode), (Some(true), Some(AgentMode::NoTasks)));
    assert_eq!(client.state_dir.as_deref(), Some(Path::new("/c/meshctl/agent")));
    assert_eq!(
        (settings.datacenter.as_deref(), settings.consul_api.datacenter.as_deref()),
        (Some("dc1"), Some("west"))
    );
    assert_eq!((settings.acl.nomad, settings.acl.consul), (Some(false), Some(ConsulAclMode::Deny)));
    assert_eq!((settings.ports.http, settings.ports.consul, settings.ports.dns), (Some(4646), Some(8500), Some(8600)));
    assert_eq!((settings.join.keys.len(), settings.join.local, settings.pid_file), (2, false, None));
    assert_eq!(warnings.len(), 2, "{warnings:?}");
}

#[test]
fn a_nomad_client_finds_its_servers_through_consul() {
    let consul = "data_dir = \"/c\", retry_join = [\"s1\"]";
    let (settings, _) =
        merged(&[(Dialect::Consul, consul), (Dialect::Nomad, NOMAD_CLIENT), (Dialect::Fabio, "proxy.addr=:80")]);
    let client = settings.client.unwrap();
    assert_eq!((addresses(&client.servers), client.mode), (texts(["s1:8301"]), Some(AgentMode::Auto)));
    assert_eq!(
        (client.network_interface.as_deref(), settings.advertise.http.unwrap().host.as_str()),
        (Some("eth0"), "203.0.113.9")
    );
    assert_eq!((settings.ingress.enabled, settings.ports.ingress), (Some(true), Some(80)));
    assert!(client.tasks.drivers.allows("docker") && !settings.leave_on.terminate);
}

#[test]
fn fabio_beside_consul_alone_gets_an_ingress_but_no_tasks() {
    let client = merged(&[(Dialect::Consul, "data_dir = \"/c\""), (Dialect::Fabio, "")]).0.client.unwrap();
    assert_eq!((client.mode, client.tasks.drivers.allows("exec")), (Some(AgentMode::Auto), false));
}

#[test]
fn conflicts_that_matter_are_errors() {
    let error = |nomad: &str| {
        let natives =
            natives(&[(Dialect::Consul, "data_dir = \"/c\""), (Dialect::Nomad, &format!("{NOMAD_CLIENT}\n{nomad}"))]);
        merge(&[&natives[0], &natives[1]]).unwrap_err().to_string()
    };
    assert!(error("ports { http = 8500 }").contains("`ports.consul` and `ports.http` are both 8500"));
    assert!(error("acl { consul { enabled = true } }").contains("conflicting values for `acl.consul.enabled`"));
}

#[test]
fn a_migrated_file_serves_two_processes() {
    let files = files(&["data_dir = \"/c\"", &format!("{NOMAD_BOTH}\nlog_file = \"/var/log/\"")]);
    let translation = migrate(&[Dialect::Consul, Dialect::Nomad], &files, &host()).unwrap();
    let settings = read_native(&translation.native);
    assert_eq!(
        load(&self::files(&[&translation.native]), &host()),
        Ok(Loaded { settings: settings.clone(), warnings: Vec::new() })
    );
    let server = settings.server.unwrap();
    let client = settings.client.unwrap();
    assert_eq!((settings.ports.http, client.http_port, settings.log_file), (Some(4646), Some(4656), None));
    assert_eq!(addresses(&client.servers), ["10.0.0.5:4647"]);
    assert_ne!(server.data_dir, client.state_dir);
    assert!(texts(&translation.warnings).iter().any(|warning| warning.starts_with("f1:4:1: `log_file` is left out")));
}
