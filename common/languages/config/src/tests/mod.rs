mod export;
mod reference;

use super::*;
use std::time::Duration;

fn parse(text: &str) -> Result<Settings, ConfigError> {
    read(&[("agent.hcl".to_owned(), text.to_owned())])
}

fn problems(text: &str) -> Vec<String> {
    let error = parse(text).expect_err("invalid");
    error.to_string().lines().map(str::to_owned).collect()
}

const AGENT: &str = r#"
name       = "n1"
datacenter = "north"
data_dir   = "/var/lib/meshctl/agent"
log_level  = "DEBUG"

ports { http = 5656 }

client {
  enabled           = true
  servers           = ["10.0.0.1", "server2.example:4647"]
  node_class        = "large"
  network_interface = "eth0"
  meta {
    rack  = "r1"
    "ssd" = true
    "has-gpu" = "no"
    "rack.row" = "7"
  }
  reserved {
    cpu   = 500
    cores = "0,2-3"
    reserved_ports = "22,8000-8001"
  }
  min_dynamic_port = 25000
  disk_limits      = false
  container_disk_limits = true
  cloud            = "aws"
  tune_uplink      = true
  vip_clients      = ["10.9.0.0/16", "2001:db8::/32"]
  host_volume "certs" {
    path      = "/etc/certs"
    read_only = "true"
  }
  host_network "public" {
    cidr           = "203.0.113.0/24"
    interface      = "eth1"
    reserved_ports = "22,80"
  }
  host_network "vpn" {
    interface = "wg0"
  }
  max_kill_timeout = "60s"
  cni_path         = "/opt/cni/bin:/usr/lib/cni"
}

plugin "raw_exec" {
  config {
    enabled = true
  }
}

plugin "docker" {
  config {
    endpoint = "unix:///run/d.sock"
    volumes {
      enabled = true
    }
    gc {
      image = false
    }
  }
}

telemetry {
  disable_hostname           = true
  publish_allocation_metrics = true
}
"#;

#[test]
fn a_nomad_client_configuration_parses() {
    let settings = parse(AGENT).expect("valid");
    assert_eq!((settings.name.as_deref(), settings.log_level.as_deref()), (Some("n1"), Some("debug")));
    assert_eq!(settings.ports.http, Some(5656));
    let expected = Telemetry { tasks: true, node: false, host: HostLabel::None, requires_token: false };
    assert_eq!(settings.telemetry, expected);
    let client = settings.client.expect("a client");
    let peer = |host: &str, port| JoinAddress::Host(HostPort { host: host.to_owned(), port });
    assert_eq!(client.servers, [peer("10.0.0.1", None), peer("server2.example", Some(4647))]);
    assert_eq!((client.node.meta["rack"].as_str(), client.node.meta["ssd"].as_str()), ("r1", "true"));
    assert_eq!((client.node.meta["has-gpu"].as_str(), client.node.meta["rack.row"].as_str()), ("no", "7"));
    let single_line = parse("client {\n  meta { \"rack.row\" = \"7\" }\n}").expect("valid").client.expect("a client");
    assert_eq!(single_line.node.meta["rack.row"], "7");
    assert_eq!(client.node.reserved_cores.into_iter().collect::<Vec<_>>(), [0, 2, 3]);
    assert_eq!(client.node.ports.reserved, [22..=22, 8000..=8001]);
    assert_eq!(client.node.ports.dynamic, 25000..=32000);
    assert_eq!((client.tasks.disk_limits, client.tasks.container_disk_limits), (DiskLimits::Off, true));
    assert_eq!(client.cloud.as_deref(), Some("aws"));
    assert_eq!(client.tasks.cni.plugins, ["/opt/cni/bin", "/usr/lib/cni"].map(PathBuf::from));
    assert!(client.data_path.tune_uplink);
    assert_eq!(
        client.data_path.vip_clients.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["10.9.0.0/16", "2001:db8::/32"]
    );
    assert_eq!(client.node.host_volumes["certs"], model::HostVolume { path: "/etc/certs".into(), read_only: true });
    let network = |cidr: Option<&str>, interface: &str, ports: &[u16]| NetworkRule {
        cidr: cidr.map(|range| range.parse().expect("a range")),
        interface: Some(interface.to_owned()),
        reserved_ports: ports.iter().copied().collect(),
    };
    assert_eq!(client.data_path.host_networks["public"], network(Some("203.0.113.0/24"), "eth1", &[22, 80]));
    assert_eq!(client.data_path.host_networks["vpn"], network(None, "wg0", &[]));
    assert_eq!((client.node.limits.reserved_cpu_mhz, client.tasks.kill_timeout_max), (500, Duration::from_secs(60)));
    assert_eq!((settings.plugins.raw_exec, settings.plugins.docker.volumes), (Some(true), Some(true)));
    assert_eq!(settings.plugins.docker.image_gc_delay, Some(None));
}

#[test]
fn empty_blocks_have_the_defaults() {
    let settings = parse("client {\n  reserved {}\n}\ndns {}\ntelemetry {}").expect("valid");
    assert_eq!(settings, Settings { client: Some(Client::default()), ..Settings::default() });
}

#[test]
fn the_built_in_runtime_is_off_unless_it_is_configured() {
    let containers = |text: &str| {
        parse(&format!("client {{\n{text}\n}}")).expect("valid").client.expect("a client").tasks.containers
    };
    assert_eq!(containers("").runtime, ContainerRuntime::Engine);
    let set = containers("containers {\nruntime = \"auto\"\nregistry \"docker.io\" {\nmirrors = [\"https://m\"]\n}\n}");
    assert_eq!(set.runtime, ContainerRuntime::Auto);
    assert_eq!(set.registries["docker.io"].mirrors, ["https://m"]);
    for (text, reason) in [
        ("containers {\nruntime = \"runc\"\n}", "runtime"),
        ("containers {\nregistry \"https://a\" {}\n}", "is not a host"),
        ("containers {\nregistry \"a\" {\nmirrors = [\"m\"]\n}\n}", "expected a URL"),
    ] {
        let found = problems(&format!("client {{\n{text}\n}}")).join("\n");
        assert!(found.contains(reason), "{found}");
    }
}

#[test]
fn autopilot_is_set_with_nomads_keys() {
    let text = "autopilot {\ncleanup_dead_servers = false\nlast_contact_threshold = \"500ms\"\nmin_quorum = 3\n}";
    let autopilot = parse(text).expect("valid").autopilot.expect("settings");
    assert_eq!((autopilot.cleanup_dead_servers, autopilot.min_quorum), (Some(false), Some(3)));
    assert_eq!(autopilot.last_contact_threshold, Some(Duration::from_millis(500)));
    assert_eq!(
        problems("autopilot { dead_server_threshold = \"0s\" }"),
        ["agent.hcl:1:37: invalid value `0s` for `dead_server_threshold`: expected a duration of at least 1ms"]
    );
}

#[test]
fn server_gc_uses_nomads_keys() {
    let text = "server {\njob_gc_threshold = \"90m\"\nbatch_eval_gc_threshold = \"2h\"\nlease_reads = true\n\
                node_keys = false\n}";
    let server = parse(text).expect("valid").server.expect("a server");
    let minutes = |minutes: u64| Some(Duration::from_secs(60 * minutes));
    assert_eq!((server.gc.job, server.gc.batch_eval), (minutes(90), minutes(120)));
    assert_eq!((server.gc.node, server.lease_reads, server.node_keys), (None, Some(true), Some(false)));
    assert_eq!(
        problems("server { job_gc_interval = \"0s\" }"),
        ["agent.hcl:1:28: invalid value `0s` for `job_gc_interval`: expected a duration of at least 1s"]
    );
}

#[test]
fn the_ingress_block_parses() {
    let text = "ports {\n  ingress = 80\n  ingress_tls = 443\n}\ningress {\n  strategy = \"rr\"\n  certificates = \"/etc/certs\"\n\
                trusted_proxies = [\"10.0.0.0/8\"]\n  proxy_protocol = [\"10.1.0.0/16\"]\n  response_timeout = \"1m\"\n  idle_timeout = \"2m\"\n  shutdown_delay = \"0s\"\n  tcp_ports = \"5432, 6432\"\n\
                auth \"staff\" { file = \"/etc/staff\" }\n}";
    let settings = parse(text).expect("valid");
    let ingress = settings.ingress;
    assert_eq!((settings.ports.ingress, settings.ports.ingress_tls), (Some(80), Some(443)));
    assert_eq!((ingress.strategy.as_deref(), ingress.response_timeout), (Some("rr"), Some(Duration::from_secs(60))));
    assert_eq!((ingress.idle_timeout, ingress.shutdown_delay), (Some(Duration::from_secs(120)), Some(Duration::ZERO)));
    assert_eq!(ingress.auth["staff"], AuthScheme { file: "/etc/staff".into(), realm: None });
    assert_eq!(ingress.tcp_ports, Some(vec![5432, 6432]));
    let ranges = [ingress.trusted_proxies, ingress.proxy_protocol];
    assert_eq!(ranges.map(|ranges| ranges.map(|ranges| ranges.len())), [Some(1), Some(1)]);
    let invalid = [
        "strategy = \"best\"",
        "matcher = \"regex\"",
        "forwarded_headers = \"believe\"",
        "trusted_proxies = [\"10\"]",
        "request_id_header = \"a b\"",
        "tcp_ports = \"5432,0\"",
        "auth \"staff\" { realm = \"Staff\" }",
        "auth \"staff\" { type = \"external\" }",
        "tsl = 1",
    ];
    for line in invalid {
        let reported = problems(&format!("ingress {{\n  {line}\n}}"));
        assert!(reported[0].starts_with("agent.hcl:2:"), "{line}: {reported:?}");
    }
}

#[test]
fn features_of_the_ingress_parse() {
    let text = r#"ingress {
      gzip_content_type = "^text/"
      noroute_status    = 503
      access_log        = "/var/log/access"
      access_log_format = "$remote_host \"$request\""
      sts {
        max_age = "365d"
        preload = true
      }
      auth "staff" {
        type = "basic"
        file = "/etc/staff"
      }
      auth "sso" {
        type             = "external"
        endpoint         = "HTTP://sso.test:4180"
        set_auth_headers = ["X-User"]
      }
    }"#;
    let ingress = parse(text).expect("valid").ingress;
    assert_eq!((ingress.gzip_content_type.as_deref(), ingress.noroute_status), (Some("^text/"), Some(503)));
    assert_eq!(ingress.access_log_format.unwrap().to_string(), "$remote_host \"$request\"");
    assert_eq!(ingress.sts.unwrap().header_value(), "max-age=31536000; preload");
    let sso = crate::ExternalAuth {
        endpoint: "http://sso.test:4180/".to_owned(),
        set_auth_headers: vec!["X-User".to_owned()],
        append_auth_headers: Vec::new(),
        timeout: Duration::from_secs(10),
    };
    assert_eq!(ingress.external_auth, [("sso".to_owned(), sso)].into());
    assert!(ingress.auth.keys().eq(["staff"]));
}

#[test]
fn invalid_features_of_the_ingress_are_refused_with_the_reason() {
    let external = |more: &str| format!("auth \"a\" {{\ntype = \"external\"\n{more}\n}}");
    let with_endpoint = |more: &str| external(&format!("endpoint = \"http://a.test/\"\n{more}"));
    for (lines, reason) in [
        ("gzip_content_type = \"(text\"".to_owned(), "expected a regular expression: unclosed group"),
        ("gzip_content_type = \"\"".to_owned(), "matches every type"),
        ("noroute_status = 101".to_owned(), "from 200 to 999"),
        ("noroute_status = 204".to_owned(), "has no body"),
        ("access_log_format = \"common\"".to_owned(), "requires `access_log`"),
        ("access_log = \"/a\"\naccess_log_format = \"$url\"".to_owned(), "unknown field `$url`"),
        ("sts { preload = true }".to_owned(), "requires `max_age`"),
        ("sts { max_age = \"1500ms\" }".to_owned(), "whole seconds"),
        ("auth \"a\" { endpoint = \"http://a.test/\" }".to_owned(), "`endpoint` requires `type = \"external\"`"),
        (external(""), "requires `endpoint`"),
        (external("endpoint = \"a.test:4180\""), "expected a URL"),
        (external("endpoint = \"http://ann:secret@a.test/\""), "remove the name and password"),
        (with_endpoint("file = \"/etc/staff\""), "`file` requires `type = \"basic\"`"),
        (with_endpoint("timeout = \"0s\""), "from 1ms to 1h"),
        (with_endpoint("set_auth_headers = [\"Content-Length\"]"), "invalid header `Content-Length`"),
        (with_endpoint("append_auth_headers = [\"X User\"]"), "invalid header `X User`"),
    ] {
        let reported = problems(&format!("ingress {{\n{lines}\n}}"));
        assert!(reported[0].contains(reason) && !reported[0].contains("secret"), "{lines}: {reported:?}");
    }
}

#[test]
fn allow_recursion_requires_recursors() {
    let text = "dns {\n  recursors = [\"10.0.0.2\", \"[2001:db8::1]:5353\"]\n  allow_recursion = [\"10.9.0.0/16\"]\n}";
    let dns = parse(text).expect("valid").dns;
    let servers: Vec<String> = dns.recursors.iter().map(ToString::to_string).collect();
    assert_eq!(
        (servers, dns.allow_recursion.len()),
        (vec!["10.0.0.2:53".to_owned(), "[2001:db8::1]:5353".to_owned()], 1)
    );
    assert_eq!(
        problems("dns { allow_recursion = [\"::/0\"] }")[0],
        "agent.hcl:1:1: `allow_recursion` requires `recursors`"
    );
    assert_eq!(
        problems("dns { recursors = [\"ns.lan\"] }"),
        ["agent.hcl:1:20: invalid value `ns.lan` for `recursors`: expected an IP address"]
    );
}

#[test]
fn the_rate_limit_for_dns_requires_xdp() {
    let dns = parse("dns { xdp_rate_limit = 50 }").expect("valid").dns;
    assert_eq!(dns.xdp_rate_limit, Some(50));
    assert_eq!(parse("dns { xdp = false }").expect("valid").dns.xdp_rate_limit, None);
    assert!(problems("dns { xdp_rate_limit = 0 }")[0].contains("xdp_rate_limit"));
    assert_eq!(
        problems("dns {\n  xdp = false\n  xdp_rate_limit = 50\n}")[0],
        "agent.hcl:1:1: `xdp_rate_limit` has no effect with `xdp = false`"
    );
}

#[test]
fn the_limits_block_parses() {
    let text = "limits {\n  http_max_conns_per_client = 0\n  http_max_req_len = 2000000\n}";
    let limits = parse(text).expect("valid").limits;
    assert_eq!((limits.http_max_conns_per_client, limits.http_max_req_len), (Some(0), Some(2_000_000)));
}

#[test]
fn consuls_api_follows_the_acl_switch_unless_it_has_its_own() {
    use model::acl::ConsulAclMode::{Allow, Deny, Disabled};
    for (keys, nomad, consul) in [
        ("", None, None),
        ("enabled = false", Some(false), None),
        ("enabled = false\nconsul { enabled = true }", Some(false), Some(Deny)),
        ("enabled = false\nconsul { default_policy = \"deny\" }", Some(false), Some(Disabled)),
        ("consul { default_policy = \"allow\" }", None, Some(Allow)),
    ] {
        let acl = parse(&format!("acl {{\n{keys}\n}}")).expect("valid").acl;
        assert_eq!((acl.nomad, acl.consul), (nomad, consul), "{keys}");
    }
}

#[test]
fn secrets_appear_neither_in_errors_nor_in_debug_output() {
    let text = r#"join { keys = ["c2VjcmV0c2VjcmV0c2VjcmV0"] }
        acl { consul { tokens { default = "hidden" } } }
        consul_api { service { token = "hidden" } }"#;
    let debug = format!("{:?}", parse(text).expect("valid"));
    assert!(!debug.contains("c2Vj") && !debug.contains("hidden"), "{debug}");
    let errors = problems("join { keys = [\"hidden\"] }\nacl { consul { tokens { agent = \"hidden too\" } } }");
    assert!(errors.len() == 2 && !errors.concat().contains("hidden"), "{errors:?}");
}

#[test]
fn json_and_hcl_are_equivalent() {
    let json = r#"{
      "name": "n1",
      "client": {
        "enabled": true,
        "meta": { "rack": "r1" },
        "host_volume": [ { "certs": [ { "path": "/etc/certs" } ] } ]
      },
      "plugin": [ { "raw_exec": [ { "config": { "enabled": true } } ] } ]
    }"#;
    let hcl = r#"
      name = "n1"
      client {
        enabled = true
        meta {
          rack = "r1"
        }
        host_volume "certs" {
          path = "/etc/certs"
        }
      }
      plugin "raw_exec" {
        config {
          enabled = true
        }
      }
    "#;
    let from_json = read(&[("agent.json".to_owned(), json.to_owned())]).expect("valid");
    assert_eq!(from_json, parse(hcl).expect("valid"));
}

#[test]
fn driver_capabilities_and_registry_auth_parse() {
    let text = r#"
      plugin "exec" {
        config {
          allow_caps = ["net_raw"]
        }
      }
      plugin "docker" {
        config {
          allow_devices = ["/dev/dri"]
          auth {
            helper = "ecr-login"
          }
        }
      }
    "#;
    let plugins = parse(text).expect("valid").plugins;
    assert_eq!(plugins.allow_caps, [("exec".to_owned(), ["net_raw".to_owned()].into())].into());
    assert_eq!(plugins.docker.auth_helper.as_deref(), Some("ecr-login"));
    assert_eq!(plugins.docker.allow_devices, [std::path::PathBuf::from("/dev/dri")]);
}

#[test]
fn a_later_file_wins_and_blocks_are_merged() {
    let first = "name = \"a\"\nclient {\n  node_class = \"small\"\n  meta {\n    rack = \"r1\"\n  }\n}\n";
    let second = "name = \"b\"\nclient {\n  meta {\n    row = \"7\"\n  }\n}\n";
    let files = [("1.hcl".to_owned(), first.to_owned()), ("2.hcl".to_owned(), second.to_owned())];
    let settings = read(&files).expect("valid");
    let client = settings.client.expect("a client");
    assert_eq!((settings.name.as_deref(), client.node.class.as_str(), client.node.meta.len()), (Some("b"), "small", 2));
}

#[test]
fn every_invalid_key_is_reported_with_its_position() {
    let text = "nmae = \"x\"\nclient {\n  node_clas = \"y\"\n  enabled = \"yes\"\n}\n";
    assert_eq!(
        problems(text),
        [
            "agent.hcl:1:1: unknown key `nmae` in the configuration",
            "  did you mean `name`?",
            "agent.hcl:3:3: unknown key `node_clas` in client",
            "  did you mean `node_class`?",
            "agent.hcl:4:13: `enabled` must be true or false",
        ]
    );
}

#[test]
fn invalid_values_are_reported_with_their_position() {
    for (text, expect) in [
        ("data_dir = \"var\"", "agent.hcl:1:12: invalid value `var` for `data_dir`: expected an absolute path"),
        ("ports {\n  http = 70000\n}", "agent.hcl:2:10: `http` must be a number from -1 to 65535"),
        (
            "client { servers = [\"a b\"] }",
            "agent.hcl:1:21: `servers`: invalid address `a b`: expected HOST[:PORT], such as \"10.0.0.1\" or \"server1.example:4647\"",
        ),
        (
            "client { servers = [\"provider=aws tag_key=a\"] }",
            "agent.hcl:1:21: `servers`: provider=aws requires tag_key and tag_value",
        ),
        (
            "client {\n  reserved {\n    cores = \"3-1\"\n  }\n}",
            "agent.hcl:3:13: invalid value `3-1` for `cores`: expected a list of cores",
        ),
        ("client {\n  host_volume \"x\" {}\n}", "agent.hcl:2:15: host_volume \"x\" requires `path`"),
        (
            "client {\n  host_network \"x\" {}\n}",
            "agent.hcl:2:16: host_network \"x\" requires `cidr`, `interface` or both",
        ),
        (
            "client {\n  host_network \"default\" {\n    interface = \"eth1\"\n  }\n}",
            "agent.hcl:2:16: host_network \"default\" cannot be changed",
        ),
        (
            "client {\n  host_network \"x\" {\n    cidr = \"{{ GetPrivateIP }}/32\"\n  }\n}",
            "agent.hcl:3:12: invalid value `{{ GetPrivateIP }}/32` for `cidr`: expected a CIDR block",
        ),
        (
            "client { gc_interval = \"soon\" }",
            "agent.hcl:1:24: invalid value `soon` for `gc_interval`: expected a duration",
        ),
        ("client { min_dynamic_port = 40000 }", "agent.hcl:1:1: invalid dynamic port range from 40000 to 32000"),
        (
            "client { min_outside_port = 32768 }",
            "agent.hcl:1:29: `min_outside_port` must be a number from 40000 to 64000",
        ),
        (
            "client {\n  max_dynamic_port = 50000\n  min_outside_port = 50000\n}",
            "agent.hcl:1:1: `min_outside_port` must be above the dynamic port range, which ends at 50000",
        ),
        ("client { cloud = \"moon\" }", "agent.hcl:1:18: invalid value `moon` for `cloud`: expected a cloud provider"),
        (
            "client { cni_path = \"bin\" }",
            "agent.hcl:1:21: invalid value `bin` for `cni_path`: expected a list of absolute paths",
        ),
        ("client = 1", "agent.hcl:1:10: `client` must be a block"),
        ("name = \"a\"\nname = \"b\"", "agent.hcl:2:1: duplicate key `name`"),
        ("name = upper(\"a\")", "agent.hcl:1:8: `name` must be a literal string"),
        ("plugin \"lxc\" {}", "agent.hcl:1:8: unknown plugin \"lxc\""),
    ] {
        assert_eq!(problems(text)[0], expect);
    }
}

#[test]
fn syntax_errors_have_a_position() {
    assert!(problems("client {\n  enabled = \n}")[0].starts_with("agent.hcl:2:"));
    // HCL2 stops in the first line, which is valid HCL1.
    assert!(problems("client { meta { a = 1 } }\nname = ")[0].starts_with("agent.hcl:2:"));
    let error = read(&[("a.json".to_owned(), "{ \"name\": }".to_owned())]).expect_err("invalid");
    assert_eq!((error.problems[0].file.as_str(), error.problems[0].line), ("a.json", 1));
}

#[test]
fn nomads_vault_block_parses() {
    let text = "vault {\n  enabled = true\n  address = \"https://vault.example:8200\"\n  default_identity {\n    aud = [\"vault.io\"]\n    ttl = \"1h\"\n    env = false\n    extra_claims {\n      id = \"${job.id}\"\n    }\n  }\n}\n";
    let vault = parse(text).expect("valid").vault.expect("a block");
    let identity = vault.default_identity.expect("an identity");
    assert_eq!((vault.enabled, identity.ttl), (Some(true), Some(std::time::Duration::from_secs(3600))));
    assert_eq!(identity.extra_claims["id"], "${job.id}");
    let invalid = "vault {\n  address = \"vault:8200\"\n  token = \"x\"\n  cert_file = \"/a\"\n}\n";
    assert_eq!(
        problems(invalid),
        [
            "agent.hcl:1:1: `vault` requires both `cert_file` and `key_file`, or neither",
            "agent.hcl:2:13: invalid value `vault:8200` for `address`: expected a URL",
            "  for example \"https://vault.example:8200\"",
            "agent.hcl:3:3: unknown key `token` in vault",
        ]
    );
}

#[test]
fn nomads_tls_block_parses() {
    let files = "  cert_file = \"/c.pem\"\n  key_file = \"/k.pem\"\n  ca_file = \"/ca.pem\"\n";
    let tls = |more: &str| parse(&format!("tls {{\n{files}{more}}}")).expect("valid").tls;
    assert_eq!(tls("  http = false\n"), None);
    assert_eq!(tls("  http = true\n").expect("a certificate").client_ca, None);
    let strict = tls("  http = true\n  verify_https_client = true\n").expect("a certificate");
    assert_eq!(strict.client_ca, Some("/ca.pem".into()));
    assert_eq!(
        problems("tls {\n  http = true\n}"),
        [
            "agent.hcl:1:1: `tls` with `http = true` requires `cert_file` and `key_file`",
            "  use a certificate that covers this host's names and addresses",
        ]
    );
}

#[test]
fn every_form_of_json_gives_the_same_settings() {
    let expected = parse("name = \"a/😀 %%{x}\"\nlog_json = true\nports { http = 80 }").expect("valid");
    for (name, text) in [
        ("a.json", "\n {\"name\": \"a\\/\\ud83d\\ude00 %{x}\", \"log_json\": true, \"ports\": {\"http\": 80}}\n"),
        (
            "A.JSON",
            "\u{feff}{\"Name\":\"a/😀 %{x}\",\r\n\"LOG_JSON\":\"True\",\"Ports\":[{\"HTTP\":80}],\"region\":null}",
        ),
        ("config", "{\"name\": \"a/😀 %{x}\", \"log_json\": \"1\", \"ports\": {\"http\": 80}}"),
        ("relaxed.json", "{\"name\": \"a/😀 %%{x}\", \"log_json\": true, \"ports\": {\"http\": 80,},}"),
    ] {
        assert_eq!(read(&[(name.to_owned(), text.to_owned())]), Ok(expected.clone()), "{name}");
    }
}

#[test]
fn problems_in_json_have_their_position() {
    let error = |text: &str| read(&[("a.json".to_owned(), text.to_owned())]).expect_err("invalid").to_string();
    assert!(error("\n{\"name\": \"ü\", \"nam\": 1}").starts_with("a.json:2:15: unknown key `nam`"));
    assert_eq!(error("{\n \"name\": }"), "a.json:2:10: invalid JSON: expected value");
    assert!(error("{\"name\": \"a\", \"NAME\": \"b\"}").contains("duplicate key `name`"));
}

#[test]
fn a_bom_and_crlf_do_not_change_a_configuration() {
    let clean = "client {\n  meta {\n    note = <<EOT\nfirst\nsecond\nEOT\n  }\n}\n";
    let windows = format!("\u{feff}{}", clean.replace('\n', "\r\n"));
    assert_eq!(parse(&windows).expect("valid"), parse(clean).expect("valid"));
}
