//! Compiled discovery chains.

use super::{ALL_HTTP, hcl, set};
use crate::{
    Chain, ChainOptions, ChainRequest, ConfigEntries, HashKey, PlainRequest, Policy, Protocol, Retry, WEIGHT_TOTAL,
};
use model::{Health, Instance, JobId, NodeId};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

fn chain(entries: &ConfigEntries, service: &str) -> Chain {
    entries.chain(service, &ChainRequest::default().options("dc1")).unwrap()
}

/// The targets of a route, with their weights.
fn splits(chain: &Chain, route: usize) -> Vec<(&str, u32)> {
    chain.routes[route].splits.iter().map(|split| (chain.targets[split.target].id.as_str(), split.weight)).collect()
}

fn shop() -> ConfigEntries {
    let resolver = r#"DefaultSubset = "v1" ConnectTimeout = "2s" RequestTimeout = "9s"
        Subsets "v1" { Filter = "Service.Meta.version == 1" }
        Subsets "v2" { Filter = "canary in Service.Tags and Node.Meta.rack == a" OnlyPassing = true }
        Failover "v2" { ServiceSubset = "v1" }
        LoadBalancer { Policy = "maglev" HashPolicies { Field = "header" FieldValue = "X-User" } }"#;
    let routes = r#"Routes { Match { HTTP { PathPrefix = "/old" } } Destination { Service = "old" RequestTimeout = "1s" } }
        Routes { Match { HTTP { PathExact = "/v2" } } Destination { ServiceSubset = "v2" } }"#;
    let outer =
        r#"Splits { Weight = 90 } Splits { Weight = 10 Service = "api" RequestHeaders { Set { a = "1" b = "1" } } }"#;
    let inner = r#"Splits { Weight = 25 RequestHeaders { Set { A = "2" } } } Splits { Weight = 75 Service = "next" }"#;
    set(&[
        ALL_HTTP,
        &hcl("service-resolver", "web", resolver),
        &hcl("service-resolver", "old", "Redirect { Service = \"web\" }"),
        &hcl("service-splitter", "api", inner),
        &hcl("service-splitter", "web", outer),
        &hcl("service-router", "web", routes),
    ])
}

#[test]
fn a_service_without_entries_has_one_route_to_itself() {
    let plain = chain(&ConfigEntries::default(), "db@blue");
    assert!(plain.is_default && plain.protocol == Protocol::Tcp && plain.targets[0].datacenter.is_none());
    assert_eq!(splits(&plain, 0), [("db.blue.dc1", WEIGHT_TOTAL)]);
    assert!(!chain(&set(&[&hcl("service-resolver", "old", "Redirect { Service = \"db\" }")]), "old").is_default);
}

#[test]
fn routes_lead_through_splitters_and_resolvers() {
    let web = chain(&shop(), "web");
    assert_eq!(splits(&web, 0), [("v1.web.default.dc1", WEIGHT_TOTAL)], "a redirect bypasses the splitter");
    assert_eq!(splits(&web, 1), [("v2.web.default.dc1", WEIGHT_TOTAL)]);
    assert_eq!(splits(&web, 2), [("v1.web.default.dc1", 9000), ("api.default.dc1", 250), ("next.default.dc1", 750)]);
    let timeouts: Vec<_> = web.routes.iter().map(|route| route.request_timeout).collect();
    assert_eq!(timeouts, [1, 9, 9].map(|secs| Some(Duration::from_secs(secs))));
    assert_eq!(json!(web.routes[2].splits[1].request_headers), json!({ "Set": { "A": "2", "b": "1" } }));

    let canary = &web.targets[web.routes[1].splits[0].target];
    assert_eq!(canary.failover.iter().map(|at| &web.targets[*at].id).collect::<Vec<_>>(), ["v1.web.default.dc1"]);
    assert_eq!((canary.connect_timeout, canary.load_balancer.policy), (Some(Duration::from_secs(2)), Policy::Maglev));
    assert_eq!(canary.load_balancer.hash_on[0].key, HashKey::Header("x-user".to_owned()));

    let route_of = |path| web.route(&PlainRequest { path, ..PlainRequest::default() }).map(|(index, _)| index);
    assert_eq!(["/old/x", "/v2", "/v2/", "*"].map(route_of), [0, 1, 2, 2].map(Some));
    assert_eq!(serde_json::from_value::<Chain>(json!(web)).unwrap(), web);
}

#[test]
fn splits_are_picked_by_weight() {
    let weights = "Splits { Weight = 0 Service = \"a\" } Splits { Weight = 90 } Splits { Weight = 10 Service = \"b\" }";
    let web = chain(&set(&[ALL_HTTP, &hcl("service-splitter", "web", weights)]), "web");
    let mut counts = [0; 3];
    (0..WEIGHT_TOTAL).for_each(|random| counts[web.routes[0].pick(random).target] += 1);
    assert_eq!(counts, [0, 9000, 1000]);
}

#[test]
fn as_tcp_a_chain_has_only_its_resolver() {
    let options = ChainOptions { protocol: Some(Protocol::Tcp), ..ChainOptions::default() };
    let web = shop().chain("web", &options).unwrap();
    assert_eq!((web.protocol, web.routes.len(), splits(&web, 0)), (Protocol::Tcp, 1, vec![("v1.web.default", 10_000)]));
}

#[test]
fn failover_to_datacenters_starts_in_the_callers() {
    let web =
        chain(&set(&[&hcl("service-resolver", "web", "Failover \"*\" { Datacenters = [\"dc1\", \"dc2\"] }")]), "web");
    let datacenters: Vec<_> = web.targets.iter().map(|target| target.datacenter.as_deref()).collect();
    assert_eq!((datacenters, &web.targets[0].failover), (vec![Some("dc1"), Some("dc2")], &vec![1]));
}

#[test]
fn retry_conditions_are_expanded() {
    let retry = |fields: &str| {
        let router = hcl("service-router", "web", &format!("Routes {{ Destination {{ {fields} }} }}"));
        chain(&set(&[ALL_HTTP, &router]), "web").routes[0].retry.clone()
    };
    assert_eq!(retry(""), Retry::default());
    assert_eq!(
        retry("RetryOnConnectFailure = true"),
        Retry { attempts: 1, on_connect_failure: true, ..Retry::default() }
    );
    assert_eq!(
        retry(r#"NumRetries = 3 RetryOn = ["gateway-error", "unavailable"] RetryOnStatusCodes = [429]"#),
        Retry {
            attempts: 3,
            on_connect_failure: true,
            on_reset: true,
            on_statuses: vec![429, 502, 503, 504],
            on_grpc_statuses: vec![14],
        }
    );
}

#[test]
fn a_subset_selects_instances_by_their_filter() {
    let pairs = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
    let instance = |port, version, tag: &str, node, health| Instance {
        job_id: JobId::new("default", "web"),
        node_id: NodeId::from_random(node),
        node_name: String::new(),
        address: [10, 0, 0, 1].into(),
        port,
        tags: vec![tag.to_owned()],
        meta: pairs("version", version),
        health,
        ..fixtures::instance()
    };
    let instances = [
        instance(1, "1", "stable", 1, Health::Warning),
        instance(2, "2", "canary", 1, Health::Passing),
        instance(3, "2", "canary", 1, Health::Warning),
        instance(4, "2", "canary", 2, Health::Passing),
    ];
    let web = chain(&shop(), "web");
    let rack = pairs("rack", "a");
    let ports = |route: usize| {
        let target = &web.targets[web.routes[route].splits[0].target];
        let selected = target.select(&instances, |node| (node == NodeId::from_random(1)).then_some(&rack));
        selected.iter().map(|instance| instance.port).collect::<Vec<_>>()
    };
    assert_eq!((ports(0), ports(1)), (vec![1], vec![2]));
}

#[test]
fn the_reply_has_consuls_graph() {
    let reply_of = |service, body, ids| {
        json!(shop().chain_reply(service, &ChainRequest::parse(body).unwrap().options("dc1"), "x.mesh", ids).unwrap())
    };
    let plain = &reply_of("other", "", crate::ChainIds::WithPartition)["Chain"];
    assert_eq!((&plain["StartNode"], &plain["Default"]), (&json!("resolver:other.default.default.dc1"), &json!(true)));
    assert_eq!(plain["Targets"]["other.default.default.dc1"]["SNI"], "other.default.dc1.internal.x.mesh");

    let reply = |body| reply_of("web", body, crate::ChainIds::WithoutPartition);
    let chain = &reply("")["Chain"];
    let nodes: Vec<&String> =
        chain["Nodes"].as_object().unwrap().keys().filter(|key| !key.starts_with("resolver")).collect();
    assert_eq!(nodes, ["router:web.default", "splitter:web.default"], "the nested splitter is flattened");
    assert_eq!(chain["StartNode"], "router:web.default");
    let split = json!({ "Weight": 2.5, "NextNode": "resolver:api.default.dc1" });
    assert_eq!(chain["Nodes"]["splitter:web.default"]["Splits"][1], split);
    assert_eq!(chain["Targets"]["v2.web.default.dc1"]["SNI"], "v2.web.default.dc1.internal.x.mesh");
    assert!(chain["CustomizationHash"].is_null());

    let overridden = &reply(r#"{"OverrideProtocol": "tcp", "OverrideConnectTimeout": 7000000000}"#)["Chain"];
    assert_eq!(overridden["Nodes"]["resolver:v1.web.default.dc1"]["Resolver"]["ConnectTimeout"], "7s");
    assert!(overridden["CustomizationHash"].is_string() && overridden["StartNode"] == "resolver:v1.web.default.dc1");
}
