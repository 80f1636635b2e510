use super::*;

fn acl(policies: &[&str]) -> Acl {
    let mut acl = Acl::default();
    policies.iter().for_each(|rules| acl.add(parse_policy(rules).expect("valid rules")));
    acl
}

fn job(namespace: &str, capability: Capability) -> Permission<'_> {
    Permission::Namespace { namespace, capability }
}

fn resource(kind: Kind, name: &str, verb: Verb) -> Permission<'_> {
    Permission::Resource { kind, name, verb }
}

fn check(policies: &[&str], expected: &[(Permission<'_>, bool)]) {
    let acl = acl(policies);
    for (permission, allowed) in expected {
        assert_eq!(acl.may(*permission), *allowed, "{permission} by {policies:?}");
    }
}

const TEAM: &str = r#"
namespace "default" {
  policy       = "read"
  capabilities = ["submit-job", "read-logs"]
  variables {
    path "app/*" {
      capabilities = ["read", "write"]
    }
    path "app/secret" {
      capabilities = ["deny"]
    }
  }
}
namespace "prod-*" {
  policy = "write"
}
namespace "prod-api" {
  policy = "deny"
}
namespace "storage" {
  capabilities = ["csi-register-plugin"]
}
node { policy = "read" }
agent { policy = "write" }
operator { policy = "read" }
plugin { policy = "list" }
host_volume "prod-*" {
  policy = "write"
}
host_volume "*" {
  capabilities = ["mount-readonly"]
}
node_pool "gpu" {
  capabilities = ["read", "delete"]
}
"#;

#[test]
fn nomad_policies_keep_their_meaning() {
    use Capability::{
        AllocExec, AllocNodeExec, DispatchJob, ListJobs, PromoteDeployment, ReadFs, ReadLogs, RegisterJob,
        RegisterPlugin,
    };
    let variable = |path: &'static str, verb| Permission::Variable { namespace: "default", path, verb };
    check(
        &[TEAM],
        &[
            (job("default", ListJobs), true),
            (job("default", RegisterJob), true),
            (job("default", PromoteDeployment), true),
            (job("default", ReadLogs), true),
            (job("default", ReadFs), false),
            (job("default", DispatchJob), false),
            (job("prod-web", AllocExec), true),
            (job("prod-web", AllocNodeExec), false),
            (job("prod-web", RegisterPlugin), false),
            (job("storage", RegisterPlugin), true),
            (job("prod-api", ListJobs), false),
            (job("staging", ListJobs), false),
            (variable("app/db", Verb::Write), true),
            (variable("app/db", Verb::List), true),
            (variable("app/db", Verb::Destroy), false),
            (variable("app/secret", Verb::Read), false),
            (variable("other", Verb::List), false),
            (resource(Kind::Node, "", Verb::Read), true),
            (resource(Kind::Node, "n1", Verb::Write), false),
            (resource(Kind::Agent, "", Verb::Write), true),
            (resource(Kind::Operator, "", Verb::Write), false),
            (resource(Kind::Plugin, "", Verb::List), true),
            (resource(Kind::Plugin, "", Verb::Read), false),
            (resource(Kind::HostVolume, "prod-db", Verb::Write), true),
            (resource(Kind::HostVolume, "certs", Verb::Read), true),
            (resource(Kind::HostVolume, "certs", Verb::Write), false),
            (resource(Kind::NodePool, "gpu", Verb::Destroy), true),
            (resource(Kind::NodePool, "gpu", Verb::Write), false),
            (Permission::AnyResource { kind: Kind::NodePool, verb: Verb::Read }, true),
            (Permission::Management, false),
        ],
    );
}

const CATALOG: &str = r#"
service_prefix "" {
  policy = "read"
}
service "web" {
  policy     = "write"
  intentions = "read"
}
service "db" { policy = "deny" }
key_prefix "app/" { policy = "write" }
key_prefix "app/locked/" { policy = "read" }
key "app/one" { policy = "list" }
node "n1" { policy = "write" }
session_prefix "" { policy = "write" }
operator = "read"
acl = "write"
"#;

#[test]
fn consul_rules_keep_their_meaning() {
    let service = |name: &'static str, verb| Permission::Service { namespace: "default", name, verb };
    let below = |prefix: &'static str| Permission::Prefix { kind: Kind::Key, prefix, verb: Verb::Write };
    check(
        &[CATALOG],
        &[
            (service("api", Verb::Read), true),
            (service("api", Verb::Write), false),
            (service("web", Verb::Write), true),
            (service("db", Verb::Read), false),
            (resource(Kind::Key, "app/x", Verb::Write), true),
            (resource(Kind::Key, "app/locked/x", Verb::Write), false),
            (resource(Kind::Key, "app/locked/x", Verb::Read), true),
            (resource(Kind::Key, "app/one", Verb::Read), true),
            (resource(Kind::Key, "app/one", Verb::Write), false),
            (resource(Kind::Key, "apps", Verb::Read), false),
            (below("app/"), false),
            (below("app/free/"), true),
            (below("app/locked/"), false),
            (below(""), false),
            (resource(Kind::Node, "n1", Verb::Write), true),
            (resource(Kind::Node, "n2", Verb::Read), false),
            (resource(Kind::Node, "", Verb::Read), false),
            (resource(Kind::Session, "n2", Verb::Write), true),
            (resource(Kind::Operator, "", Verb::Read), true),
            (resource(Kind::Acl, "", Verb::Write), true),
        ],
    );
}

#[test]
fn policies_merge_and_deny_wins() {
    let read = "namespace \"a*\" { policy = \"read\" }";
    let write = "namespace \"a*\" { policy = \"write\" }";
    let deny = "namespace \"a*\" { policy = \"deny\" }";
    let submit = job("ab", Capability::RegisterJob);
    check(&[read], &[(submit, false)]);
    check(&[read, write], &[(submit, true)]);
    check(&[read, deny, write], &[(submit, false), (job("ab", Capability::ReadJob), false)]);
    // Only the more specific rule applies, whichever policy it is in.
    check(
        &[write, "namespace \"ab\" { policy = \"read\" }"],
        &[(submit, false), (job("ac", Capability::RegisterJob), true)],
    );
    assert!(Acl::all().may(Permission::Management));
    assert!(!Acl::default().may(submit));
}

#[test]
fn read_job_implies_service_read_unless_a_rule_matches() {
    let service = Permission::Service { namespace: "default", name: "web", verb: Verb::Read };
    let jobs = "namespace \"default\" { policy = \"read\" }";
    check(&[jobs], &[(service, true)]);
    check(&[jobs, "service_prefix \"w\" { policy = \"deny\" }"], &[(service, false)]);
}

#[test]
fn json_and_hcl_are_equivalent() {
    let json = r#"{
      "namespace": { "default": { "policy": "read", "variables": { "path": { "a/*": { "capabilities": ["read"] } } } } },
      "node": { "policy": "read" },
      "operator": "write",
      "key_prefix": { "": { "policy": "read" } }
    }"#;
    let hcl = r#"
      namespace "default" {
        policy = "read"
        variables {
          path "a/*" {
            capabilities = ["read"]
          }
        }
      }
      node { policy = "read" }
      operator { policy = "write" }
      key_prefix "" { policy = "read" }
    "#;
    assert_eq!(parse_policy(json), parse_policy(hcl));
}

#[test]
fn errors_name_the_key_and_its_position() {
    for (rules, expected) in [
        ("namespaces \"a\" { policy = \"read\" }", "rules.hcl:1:1: unknown key `namespaces` in a policy"),
        (
            "namespace \"a\" { policy = \"all\" }",
            "rules.hcl:1:26: invalid value `all` for `policy`: expected one of read, write, scale, deny",
        ),
        (
            "namespace \"a\" {\n  capabilities = [\"submit-jobs\"]\n}",
            "rules.hcl:2:19: unknown capability `submit-jobs`\n  did you mean `submit-job`?",
        ),
        (
            "node { policy = \"list\" }",
            "rules.hcl:1:17: invalid value `list` for `policy`: expected one of read, write, deny",
        ),
        ("key { policy = \"read\" }", "rules.hcl:1:1: `key` requires a name"),
        ("operator \"a\" { policy = \"read\" }", "rules.hcl:1:1: `operator` does not take a name"),
        ("service \"a\" { polcy = \"read\" }", "rules.hcl:1:15: unknown key `polcy` in service"),
        ("{ \"node\": ", "rules.json:1:"),
    ] {
        let error = parse_policy(rules).expect_err(rules).to_string();
        assert!(error.starts_with(expected), "{rules}: {error}");
    }
}

#[test]
fn intentions_follow_the_most_specific_service_rule() {
    let rules = r#"
service_prefix "" {
  policy     = "read"
  intentions = "write"
}
service "db" { policy = "write" }
service "vault" { policy = "deny" }
"#;
    let intention = |name, verb| resource(Kind::Intention, name, verb);
    let all = Permission::Prefix { kind: Kind::Intention, prefix: "", verb: Verb::Write };
    check(
        &[rules],
        &[
            (intention("web", Verb::Write), true),
            (intention("db", Verb::Read), true),
            (intention("db", Verb::Write), false),
            (intention("vault", Verb::Read), false),
            (all, false),
        ],
    );
}

#[test]
fn allowing_by_default_yields_to_rules_and_excludes_acls() {
    let acl = acl(&[r#"key_prefix "secret/" { policy = "read" }"#]).allowing_by_default();
    let below = |prefix| Permission::Prefix { kind: Kind::Key, prefix, verb: Verb::Write };
    for (permission, allowed) in [
        (resource(Kind::Key, "app/a", Verb::Write), true),
        (resource(Kind::Key, "secret/a", Verb::Write), false),
        (below("app/"), true),
        (below(""), false),
        (resource(Kind::Operator, "", Verb::Write), true),
        (Permission::Service { namespace: "default", name: "web", verb: Verb::Write }, true),
        (resource(Kind::Acl, "", Verb::Read), false),
        (job("default", Capability::ReadJob), false),
        (Permission::Management, false),
    ] {
        assert_eq!(acl.may(permission), allowed, "{permission}");
    }
}

#[test]
fn nomads_rules_are_told_from_consuls() {
    let consul = "operator = \"read\"\nnode \"n1\" { policy = \"read\" }\nacl = \"read\"\n";
    for nomad in ["operator", "node", "agent", "quota", "namespace \"*\"", "host_volume \"*\""] {
        let mixed = format!("{consul}{nomad} {{ policy = \"write\" }}");
        assert_eq!(parse_consul_rules(&mixed).unwrap(), parse_policy(consul).unwrap(), "{nomad}");
        let error = parse_consul_policy(&mixed).unwrap_err().to_string();
        assert!(error.contains("rules.hcl:4:") && error.contains("is Nomad's"), "{error}");
    }
}

#[test]
fn templates_render_valid_policies_only_for_plain_names() {
    for template in PolicyTemplate::ALL {
        assert_ne!(parse_consul_policy(&template.render("web-1").unwrap()).unwrap(), Acl::default());
    }
    let web = parse_consul_policy(&PolicyTemplate::SERVICE.render("web").unwrap()).unwrap();
    let may_write = |name| web.may(resource(Kind::Service, name, Verb::Write));
    assert_eq!(["web", "web-sidecar-proxy", "db"].map(may_write), [true, true, false]);
    for name in ["", "Web", "web-", "a\" {} acl = \"write", "${x}"] {
        assert_eq!(PolicyTemplate::SERVICE.render(name), None, "{name}");
    }
}

#[test]
fn the_mesh_rule_defaults_to_the_operator_rule() {
    for (rules, may_write) in [
        ("mesh = \"write\"", true),
        ("operator = \"write\"", true),
        ("operator = \"write\"\nmesh = \"read\"", false),
        ("operator = \"read\"", false),
        ("service_prefix \"\" { policy = \"write\" }", false),
    ] {
        let acl = parse_consul_policy(rules).unwrap();
        assert_eq!(acl.may(resource(Kind::Mesh, "", Verb::Write)), may_write, "{rules}");
    }
}

#[test]
fn one_rule_covers_the_services_of_a_namespace() {
    let policy = r#"
service "*@shop" {
  policy     = "write"
  intentions = "write"
}
service "vault@shop" { policy = "read" }
"#;
    let names = [("db@shop", true), ("db", false), ("db@shop2", false), ("vault@shop", false)];
    for kind in [Kind::Service, Kind::Intention] {
        check(&[policy], &names.map(|(name, allowed)| (resource(kind, name, Verb::Write), allowed)));
        check(&[policy], &[(Permission::Prefix { kind, prefix: "", verb: Verb::Write }, false)]);
    }
}
