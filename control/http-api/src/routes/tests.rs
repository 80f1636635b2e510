//! Consistency of the route table, also with the agent's routers.

use super::*;
use crate::nomad::events::grpc::FOLLOW_PATH;
use crate::nomad::jobs::actions::ACTION_PATH;

/// axum panics on a duplicate or conflicting route.
#[test]
fn routes_of_a_router_do_not_conflict() {
    drop(router(&[Surface::Main]));
    drop(router(&[Surface::ConsulDiscovery, Surface::ConsulNodeKeys, Surface::ConsulIntentions]));
}

#[test]
fn exactly_the_routes_that_servers_offer_have_handlers() {
    for section in sections() {
        for route in section.routes {
            assert_eq!(route.handler.is_some(), !section.surfaces.is_empty(), "{}", route.path);
        }
    }
}

/// Requirements are looked up by method and path, whichever API a request is for.
#[test]
fn a_path_in_both_apis_has_one_requirement() {
    for route in all_routes() {
        for method in route.methods {
            let found = requirement_of(&method.parse().expect("a method"), route.path);
            assert_eq!(found, Some(route.requirement), "{method} {}", route.path);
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
        let requirements: Vec<Requirement> = methods.iter().filter_map(|method| requirement_of(method, path)).collect();
        assert_eq!(requirements, [Requirement::Open], "{path}");
    }
}

/// The agent is another crate, so its routes are read from the reference that is generated from its routers. Internal
/// routes are reachable only through a server's tunnel, and are not authorized one by one.
#[test]
fn every_route_of_the_agent_is_in_the_table() {
    let page = include_str!("../../../../docs/reference/agent-api.md");
    let public = page.split("\n## ").filter(|chapter| !chapter.starts_with("Internal")).flat_map(str::lines);
    let mut count = 0;
    for row in public.filter(|line| line.contains("| `/v1/")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let path = cells[2].trim_matches('`');
        for method in cells[1].split(", ") {
            let requirement = requirement_of(&method.parse().expect("a method"), path);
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
    assert_eq!(find("DELETE /v1/evaluations"), Some(Some("")));
    assert_eq!(find("/v1/agent/join (Nomad's API)"), Some(Some("`meshctl server join` adds a server")));
    assert!(find("/v1/peerings (Consul's API)").is_some_and(|hint| hint.is_some()));
}
