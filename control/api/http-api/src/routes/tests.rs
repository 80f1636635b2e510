//! Consistency of the route table, also with the agent's routers.

use super::*;
use api_core::routes::Methods;
use api_nomad::events::grpc::FOLLOW_PATH;
use api_nomad::jobs::actions::ACTION_PATH;

/// axum panics on a duplicate or conflicting route.
#[test]
fn routes_of_a_router_do_not_conflict() {
    drop(router(&[Surface::Main]));
    drop(router(&[Surface::ConsulDiscovery, Surface::ConsulNodeKeys, Surface::ConsulIntentions, Surface::ConsulAcl]));
}

#[test]
fn exactly_the_routes_that_servers_offer_have_handlers() {
    for section in sections() {
        for route in section.routes {
            let is_agents = matches!(section.surfaces, [] | [Surface::ConsulAgent]);
            assert_eq!(route.handler.is_some(), !is_agents, "{}", route.path);
        }
    }
}

#[test]
fn a_path_has_one_requirement_in_each_api() {
    for section in sections() {
        for route in section.routes {
            for method in route.methods.names() {
                let found = requirement_of(section.api(), &method.parse().expect("a method"), route.path);
                assert_eq!(found, Some(route.requirement), "{method} {}", route.path);
            }
        }
    }
}

#[test]
fn consuls_routes_on_the_servers_port_keep_consuls_acls() {
    for (path, expected) in [
        ("/v1/kv/{*key}", (Api::Consul, "/v1/kv/{*key}")),
        ("/v1/mesh/consul/acl/tokens", (Api::Consul, "/v1/acl/tokens")),
        ("/v1/acl/tokens", (Api::Nomad, "/v1/acl/tokens")),
        ("/v1/operator/raft/configuration", (Api::Nomad, "/v1/operator/raft/configuration")),
    ] {
        let (api, route) = locate_on_main(path);
        assert_eq!((api, route.as_ref()), expected);
    }
}

/// Otherwise the ACLs of one API could be bypassed through the other.
#[test]
fn snapshots_and_changes_of_the_servers_need_both_apis() {
    for route in all_routes() {
        let is_change = route.methods != Methods::Get;
        let areas = ["/v1/operator/raft/", "/v1/operator/autopilot/", "/v1/agent/force-leave", "/v1/mesh/tokens"];
        let is_snapshot = ["/v1/snapshot", "/v1/operator/snapshot"].contains(&route.path);
        if is_snapshot || is_change && areas.iter().any(|area| route.path.starts_with(area)) {
            assert!(route.requirement.affects_cluster(), "{:?} {}", route.methods, route.path);
        }
    }
}

#[test]
fn paths_that_middleware_names_are_in_the_table() {
    for path in [ACTION_PATH, FOLLOW_PATH, one_time::CREATE_PATH] {
        assert!(all_routes().any(|route| route.path == path), "{path}");
    }
}

#[test]
fn routes_that_agents_serve_without_a_check_are_open() {
    for path in http_util::OPEN_AGENT_ROUTES {
        let methods = [Method::GET, Method::PUT, Method::DELETE];
        let requirements: Vec<Requirement> =
            methods.iter().filter_map(|method| requirement_of(Api::Consul, method, path)).collect();
        assert_eq!(requirements, [Requirement::Open], "{path}");
    }
}

/// The agent is another crate, so its routes are read from the reference that is generated from its routers. Internal
/// routes are reachable only through a server's tunnel, and are not authorized one by one.
#[test]
fn every_route_of_the_agent_is_in_the_table() {
    let page = include_str!("../../../../../docs/reference/agent-api.md");
    let public = page.split("\n## ").filter(|chapter| !chapter.starts_with("Internal")).flat_map(str::lines);
    let mut count = 0;
    for row in public.filter(|line| line.contains("| `/v1/")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let path = cells[2].trim_matches('`');
        for method in cells[1].split(", ") {
            let requirement = requirement_of(Api::Consul, &method.parse().expect("a method"), path);
            assert!(requirement.is_some(), "{method} {path} is missing from the route table");
            assert_ne!(requirement, Some(Requirement::Unsupported), "{method} {path}");
            count += 1;
        }
    }
    assert!(count > 45, "found only {count} routes");
}

#[test]
fn listed_routes_say_whether_they_are_supported() {
    let all = routes();
    let find = |name: &str| all.iter().find(|(route, _)| route == name).map(|(_, hint)| *hint);
    assert_eq!(find("GET /v1/job/{id}"), Some(None));
    assert_eq!(find("DELETE /v1/operator/keyring"), Some(Some("")));
    assert!(find("/v1/agent/keyring/** (Nomad's API)").is_some_and(|hint| hint.is_some_and(|hint| !hint.is_empty())));
    assert!(find("/v1/peerings (Consul's API)").is_some_and(|hint| hint.is_some()));
}
