//! Traces on n1, which runs `web` and `cache`, while n2 runs `db`.

use super::*;
use model::{AllocId, JobId, MeshScope, RoutedIntention, RoutedNode, RoutedService};
use std::sync::Arc;

const WEB: &str = "10.64.1.2:40000";
const CACHE: &str = "10.64.1.3:80";
const DB: &str = "10.64.2.2:80";
const ONLY_API: &str =
    r#"[{"Action":"deny","HTTP":{"PathPrefix":"/admin"}},{"Action":"allow","HTTP":{"Methods":["GET"]}}]"#;

fn node(number: u8) -> Arc<RoutedNode> {
    Arc::new(RoutedNode {
        id: NodeId::from_random(number.into()),
        name: format!("n{number}"),
        datacenter: String::new(),
        address: [10, 0, 0, number].into(),
        blocks: vec![format!("10.64.{number}.0/24").parse().unwrap()],
        ..fixtures::routed_node()
    })
}

fn service(name: &str, number: u8, address: &str, on: u8) -> RoutedService {
    let instance = Instance {
        service: name.to_owned(),
        job_id: JobId::in_default(name),
        alloc_id: AllocId::from_random(number.into()),
        node_id: node(on).id,
        node_name: String::new(),
        datacenter: String::new(),
        address: address.parse::<SocketAddr>().unwrap().ip(),
        port: 80,
        ..fixtures::instance()
    };
    RoutedService::new(name, [10, 43, 0, number], [instance])
}

fn cluster(stage: MtlsStage, intentions: &[(&str, &str, bool, &str)]) -> RoutingSnapshot {
    let services = [service("web", 1, WEB, 1), service("cache", 2, CACHE, 1), service("db", 3, DB, 2)];
    let nodes = [node(1), node(2)].into();
    let services = RoutedService::by_name(services);
    let mut routing = RoutingSnapshot { nodes, services, ..RoutingSnapshot::default() };
    Arc::make_mut(&mut routing.mesh.policy).stages.set(MeshScope::Cluster, Some(stage));
    for (source, destination, allow, permissions) in intentions {
        let [source, destination, permissions] = [source, destination, permissions].map(|text| (*text).to_owned());
        let key = (source.clone(), destination.clone());
        routing
            .mesh
            .intentions
            .insert(key, Arc::new(RoutedIntention { source, destination, allow: *allow, permissions }));
    }
    routing
}

fn query(src: &str, dst: &str) -> TraceQuery {
    serde_json::from_value(serde_json::json!({ "src": src, "dst": dst })).unwrap()
}

/// Redirected, transport and allowed; and the text.
fn trace(routing: &RoutingSnapshot, query: &TraceQuery) -> ((bool, Transport, bool), String) {
    let (node_name, packet, steps, verdict, side_effects) = Default::default();
    let mut report = TraceReport { node: node_name, packet, steps, verdict, side_effects, mesh: None };
    add(&mut report, query, query.dst, &Tables { node: node(1).id, routing, rules: None });
    let MeshTrace { redirected, transport, allowed, .. } = report.mesh.unwrap();
    ((redirected, transport, allowed), report.steps.into_iter().map(|step| step.found + "\n").collect())
}

#[test]
fn only_tcp_between_nodes_is_encrypted() {
    let strict = cluster(MtlsStage::Strict, &[]);
    let outcome = |query| trace(&strict, &query).0;
    assert_eq!(outcome(query(WEB, DB)), (true, Transport::Mtls, true));
    assert_eq!(outcome(query(WEB, "10.64.2.2:22")), (true, Transport::Mtls, true));
    assert_eq!(outcome(query(WEB, CACHE)), (false, Transport::SameNode, true));
    assert_eq!(outcome(TraceQuery { proto: "udp".to_owned(), ..query(WEB, DB) }), (false, Transport::PlainUdp, true));
    assert_eq!(outcome(query("192.0.2.1:1", CACHE)), (false, Transport::Plain, false));
}

#[test]
fn a_cluster_without_the_mesh_has_no_further_steps() {
    let off = cluster(MtlsStage::Off, &[]);
    assert_eq!(trace(&off, &query(WEB, DB)), ((false, Transport::Plain, true), String::new()));
}

#[test]
fn permissive_names_the_node_that_makes_it_plain() {
    let mut routing = cluster(MtlsStage::Permissive, &[]);
    Arc::make_mut(&mut routing.mesh.policy).plain_nodes.insert(node(2).id);
    let (outcome, text) = trace(&routing, &query(WEB, DB));
    assert!(outcome == (false, Transport::Plain, true) && text.contains("n2 takes no tunnels"), "{text}");
}

#[test]
fn the_deciding_intention_is_named_and_audit_mode_lets_it_through() {
    let mut routing = cluster(MtlsStage::Strict, &[("*", "*", false, ""), ("web", "cache", true, "")]);
    assert!(trace(&routing, &query(WEB, CACHE)).1.ends_with("allowed by intention web => cache\n"));
    let (outcome, text) = trace(&routing, &query(WEB, DB));
    assert!(!outcome.2 && text.ends_with("denied by intention * => *\n"), "{text}");
    assert!(trace(&routing, &query(WEB, "10.64.1.2:80")).0.2, "an allocation may reach itself");
    assert!(trace(&routing, &query("10.0.0.1:1", DB)).0.2, "a node may always connect");
    Arc::make_mut(&mut routing.mesh.policy).audit.set(MeshScope::Cluster, Some(true));
    let (outcome, text) = trace(&routing, &query(WEB, DB));
    assert!(outcome.2 && text.contains("audit mode lets through"), "{text}");
}

#[test]
fn a_request_is_decided_by_its_permission() {
    let routing = cluster(MtlsStage::Strict, &[("web", "db", false, ONLY_API), ("*", "*", false, "")]);
    for (method, path, expected) in [
        ("GET", "/admin/users", "denied by permission 1 of intention web => db"),
        ("GET", "/api?x=1", "allowed by permission 2 of intention web => db"),
        ("POST", "/api", "denied by the default, as no permission"),
        ("GET", "/api/../admin", "denied by "),
    ] {
        let request = TraceQuery { method: Some(method.to_owned()), path: Some(path.to_owned()), ..query(WEB, DB) };
        let text = trace(&routing, &request).1;
        assert!(text.contains(expected), "{method} {path}: {text}");
    }
    assert!(trace(&routing, &query(WEB, DB)).1.contains("decides each request"));
}
