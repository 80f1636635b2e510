use super::*;

fn rights(policies: &[&str]) -> Rights {
    let mut rights = Rights::default();
    policies.iter().for_each(|rules| rights.add(read(rules).expect("the rules are right")));
    rights
}

fn job(namespace: &str, capability: Capability) -> Ask<'_> {
    Ask::In { namespace, capability }
}

fn thing(kind: Kind, name: &str, verb: Verb) -> Ask<'_> {
    Ask::Thing { kind, name, verb }
}

fn check(policies: &[&str], expected: &[(Ask<'_>, bool)]) {
    let rights = rights(policies);
    for (ask, allowed) in expected {
        assert_eq!(rights.may(*ask), *allowed, "{ask} by {policies:?}");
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
fn nomads_policies_mean_what_they_mean_there() {
    use Capability::{
        AllocExec, AllocNodeExec, DispatchJob, ListJobs, PromoteDeployment, ReadFs, ReadLogs, RegisterJob,
        RegisterPlugin,
    };
    let variable = |path: &'static str, verb| Ask::Variable { namespace: "default", path, verb };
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
            (thing(Kind::Node, "", Verb::Read), true),
            (thing(Kind::Node, "n1", Verb::Write), false),
            (thing(Kind::Agent, "", Verb::Write), true),
            (thing(Kind::Operator, "", Verb::Write), false),
            (thing(Kind::Plugin, "", Verb::List), true),
            (thing(Kind::Plugin, "", Verb::Read), false),
            (thing(Kind::HostVolume, "prod-db", Verb::Write), true),
            (thing(Kind::HostVolume, "certs", Verb::Read), true),
            (thing(Kind::HostVolume, "certs", Verb::Write), false),
            (thing(Kind::NodePool, "gpu", Verb::Destroy), true),
            (thing(Kind::NodePool, "gpu", Verb::Write), false),
            (Ask::Any { kind: Kind::NodePool, verb: Verb::Read }, true),
            (Ask::Management, false),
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
fn consuls_rules_mean_what_they_mean_there() {
    let service = |name: &'static str, verb| Ask::Service { namespace: "default", name, verb };
    let below = |prefix: &'static str| Ask::Below { kind: Kind::Key, prefix, verb: Verb::Write };
    check(
        &[CATALOG],
        &[
            (service("api", Verb::Read), true),
            (service("api", Verb::Write), false),
            (service("web", Verb::Write), true),
            (service("db", Verb::Read), false),
            (thing(Kind::Key, "app/x", Verb::Write), true),
            (thing(Kind::Key, "app/locked/x", Verb::Write), false),
            (thing(Kind::Key, "app/locked/x", Verb::Read), true),
            (thing(Kind::Key, "app/one", Verb::Read), true),
            (thing(Kind::Key, "app/one", Verb::Write), false),
            (thing(Kind::Key, "apps", Verb::Read), false),
            (below("app/"), false),
            (below("app/free/"), true),
            (below("app/locked/"), false),
            (below(""), false),
            (thing(Kind::Node, "n1", Verb::Write), true),
            (thing(Kind::Node, "n2", Verb::Read), false),
            (thing(Kind::Node, "", Verb::Read), false),
            (thing(Kind::Session, "n2", Verb::Write), true),
            (thing(Kind::Operator, "", Verb::Read), true),
            (thing(Kind::Acl, "", Verb::Write), true),
        ],
    );
}

#[test]
fn policies_add_up_and_a_denial_wins() {
    let (read, write) = ("namespace \"a*\" { policy = \"read\" }", "namespace \"a*\" { policy = \"write\" }");
    let deny = "namespace \"a*\" { policy = \"deny\" }";
    let submit = job("ab", Capability::RegisterJob);
    check(&[read], &[(submit, false)]);
    check(&[read, write], &[(submit, true)]);
    check(&[read, deny, write], &[(submit, false), (job("ab", Capability::ReadJob), false)]);
    // Only the closer rule counts, whichever policy it is in.
    check(
        &[write, "namespace \"ab\" { policy = \"read\" }"],
        &[(submit, false), (job("ac", Capability::RegisterJob), true)],
    );
    assert!(Rights::all().may(Ask::Management));
    assert!(!Rights::default().may(submit));
}

#[test]
fn who_may_read_jobs_may_read_their_services_unless_a_rule_says_otherwise() {
    let service = Ask::Service { namespace: "default", name: "web", verb: Verb::Read };
    let jobs = "namespace \"default\" { policy = \"read\" }";
    check(&[jobs], &[(service, true)]);
    check(&[jobs, "service_prefix \"w\" { policy = \"deny\" }"], &[(service, false)]);
}

#[test]
fn json_says_the_same_as_hcl() {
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
    assert_eq!(read(json), read(hcl));
}

#[test]
fn what_is_not_known_is_refused_by_name_and_place() {
    for (rules, expected) in [
        ("namespaces \"a\" { policy = \"read\" }", "rules.hcl:1:1: `namespaces` is not known in a policy"),
        (
            "namespace \"a\" { policy = \"all\" }",
            "rules.hcl:1:26: `policy`: `all` is not one of read, write, scale, deny",
        ),
        (
            "namespace \"a\" {\n  capabilities = [\"submit-jobs\"]\n}",
            "rules.hcl:2:19: `submit-jobs` is no capability that is known here\n  did you mean `submit-job`?",
        ),
        ("node { policy = \"list\" }", "rules.hcl:1:17: `policy`: `list` is not one of read, write, deny"),
        ("key { policy = \"read\" }", "rules.hcl:1:1: `key` does not say what it is about"),
        ("operator \"a\" { policy = \"read\" }", "rules.hcl:1:1: `operator` has a policy and no name"),
        ("service \"a\" { polcy = \"read\" }", "rules.hcl:1:15: `polcy` is not known in service"),
        ("{ \"node\": ", "rules.json:1:"),
    ] {
        let refusal = read(rules).expect_err(rules).to_string();
        assert!(refusal.starts_with(expected), "{rules}: {refusal}");
    }
}
