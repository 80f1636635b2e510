//! Generates `docs/reference/http-api.md` from the route table, and checks that the file is current.

use super::{agent, unsupported};
use acl::{Kind, Verb};
use api_consul::routes as consul;
use api_core::routes::{Requirement, Section, Surface};
use api_mesh::routes as mesh;
use api_nomad::routes as nomad;
use std::path::Path;

fn render() -> String {
    let chapters: [(&str, &[&[Section]]); _] = [
        ("Nomad API", &[nomad::resources::SECTIONS, mesh::monitoring::SECTIONS]),
        ("Nomad API: access control", &[nomad::acl::SECTIONS]),
        ("Nomad API: logins", &[mesh::sso::NOMAD]),
        ("meshctl API", &[nomad::extensions::SECTIONS, consul::extensions::SECTIONS, mesh::extensions::SECTIONS]),
        ("Consul API", &[consul::resources::SECTIONS]),
        ("Consul API: access control and intentions", &[consul::acl::SECTIONS]),
        ("Consul API: logins", &[mesh::sso::CONSUL]),
        ("Consul API: the cluster", &[consul::operator::SECTIONS]),
        ("Permissions of agent routes", &[agent::SECTIONS]),
    ];
    let mut lines = vec![include_str!("reference_intro.md").to_owned()];
    for (title, tables) in chapters {
        lines.push(format!("## {title}\n"));
        lines.extend(tables.iter().copied().flatten().map(render_section));
    }
    lines.push("## Unsupported routes\n".to_owned());
    lines.push(
        "Other paths that match these patterns get status 501. `*` is one segment, `**` any number.\n".to_owned(),
    );
    lines.push("| API | Path | Note |\n|---|---|---|".to_owned());
    for (api, routes) in [("Nomad", &unsupported::NOMAD[..]), ("Consul", &unsupported::CONSUL[..])] {
        lines.extend(routes.iter().map(|(path, hint)| format!("| {api} | `{path}` | {hint} |")));
    }
    lines.join("\n") + "\n"
}

fn render_section(section: &Section) -> String {
    let mut lines = vec![format!("### {}\n", section.title)];
    match section.surfaces {
        [] | [Surface::ConsulAgent] => lines.push("Served by agents.\n".to_owned()),
        [Surface::Main] => {}
        surfaces => {
            let places: Vec<&str> = surfaces.iter().copied().map(describe_surface).collect();
            lines.push(format!("Served {}.\n", places.join(", and ")));
        }
    }
    lines.push("| Method | Path | Requires | Description |\n|---|---|---|---|".to_owned());
    lines.extend(section.routes.iter().map(|route| {
        let methods = route.methods.names().join(", ");
        let requires = describe_requirement(route.requirement);
        format!("| {methods} | `{}` | {requires} | {} |", route.path, route.summary)
    }));
    lines.join("\n") + "\n"
}

fn describe_surface(surface: Surface) -> &'static str {
    match surface {
        Surface::Main => "on the servers' HTTP port",
        Surface::ConsulDiscovery => "on the agents' Consul port",
        Surface::ConsulNodeKeys => "on the agents' Consul port with `-node-keys true` (the default with ACLs)",
        Surface::ConsulAgent => "by agents",
        Surface::ConsulAcl => {
            "on the agents' Consul port with `-node-keys true`, and on the servers' HTTP port with `/v1/mesh/consul` in \
             place of `/v1`"
        }
        Surface::ConsulIntentions => "on the agents' Consul port with `-node-api everything`",
    }
}

fn describe_requirement(requirement: Requirement) -> String {
    let rule = |kind: Kind, verb: Verb, scope: &str| format!("`{}:{}`{scope}", kind.as_str(), verb.as_str());
    match requirement {
        Requirement::Open => "nothing".to_owned(),
        Requirement::Namespace(capability)
        | Requirement::BodyNamespace(capability)
        | Requirement::Alloc(capability)
        | Requirement::Eval(capability)
        | Requirement::Deployment(capability) => format!("`{}`", capability.as_str()),
        Requirement::All(kind, verb) => rule(kind, verb, ""),
        Requirement::Named(kind, verb) => rule(kind, verb, " on the name"),
        Requirement::AnyOf(kind, verb) => rule(kind, verb, " on any"),
        Requirement::Node(verb) => rule(Kind::Node, verb, " on the node"),
        Requirement::Key(verb) => rule(Kind::Key, verb, " on the key"),
        Requirement::KeyPrefix(verb) => rule(Kind::Key, verb, " on the key or prefix"),
        Requirement::Service(verb) => rule(Kind::Service, verb, " on the service"),
        Requirement::Variable(verb) => rule(Kind::Variable, verb, " on the path"),
        Requirement::ServiceList => "`read-job`, or `service:read` on any".to_owned(),
        Requirement::OwnCheck => "the allocation's identity, or `alloc-lifecycle`".to_owned(),
        Requirement::ExecAs => "`alloc-exec` and `submit-job`".to_owned(),
        Requirement::Exec => "`alloc-exec`; `alloc-node-exec` with `raw_exec`".to_owned(),
        Requirement::AgentRoute => "as the [agent's route](#permissions-of-agent-routes)".to_owned(),
        Requirement::Management => "a management token".to_owned(),
        Requirement::Cluster(kind, verb) => rule(kind, verb, ", on each API that has ACLs"),
        Requirement::ClusterManagement => "a management token, on each API that has ACLs".to_owned(),
        Requirement::Bootstrap => "a management token, or `acl.loopback_bootstrap`".to_owned(),
        Requirement::Unsupported => "not supported (501)".to_owned(),
    }
}

#[test]
fn reference_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/http-api.md");
    let expected = render();
    if std::env::var_os("MESHCTL_WRITE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(&path, &expected).expect("failed to write the reference");
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|actual| actual == expected);
    assert!(is_current, "docs/reference/http-api.md is out of date; run `cargo xtask docs`");
}
