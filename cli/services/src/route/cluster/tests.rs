//! The text for a small cluster with a broken service.

use super::*;
use cli_base::client::mock::recording_api_with;
use nomad_api::routes::cluster::{InstanceState, Override, RouteKind};
use traffic::api::TrafficMetrics;
use traffic::{Caller, Encryption};

fn requests(rate: f64) -> TrafficMetrics {
    let encryption = Some(Encryption::Mtls);
    TrafficMetrics {
        rate,
        request_rate: rate,
        p50_ms: Some(1.5),
        p99_ms: Some(12.0),
        encryption,
        ..TrafficMetrics::default()
    }
}

fn target(service: &str, address: &str, share: f64) -> Target {
    Target {
        service: service.to_owned(),
        address: address.parse().unwrap(),
        alloc_id: "0123456789".to_owned(),
        job_id: service.to_owned(),
        node_id: String::new(),
        node: "n2".to_owned(),
        state: InstanceState::Active,
        reason: String::new(),
        canary: false,
        weight: 1,
        share,
        options: String::new(),
        overridden: false,
        traffic: Some(requests(20.0 * share)),
    }
}

fn route(kind: RouteKind, name: &str, namespace: &str, targets: Vec<Target>) -> Route {
    Route {
        kind,
        name: name.to_owned(),
        namespace: namespace.to_owned(),
        services: vec![targets[0].service.clone()],
        active: targets.iter().filter(|target| target.share > 0.0).count(),
        instances: targets.len(),
        targets,
        ..Route::default()
    }
}

fn service(name: &str, namespace: &str, caller: &Caller, traffic: TrafficMetrics) -> Service {
    let (cause, plain_cause) = Default::default();
    let edge = Edge { caller: Peer::of_caller(caller), failing: false, cause, plain_cause, traffic };
    let [name, namespace, mesh_mode] = [name, namespace, "strict"].map(str::to_owned);
    Service {
        name,
        namespace,
        mesh_mode,
        traffic: Some(edge.traffic.clone()),
        callers: vec![edge],
        ..Service::default()
    }
}

/// The ingress calls `orders`, whose calls to `payments` fail.
pub fn shop() -> ClusterRoutes {
    let command = "route weight orders shop.test/ weight 0.1 tags \"v2\"".to_owned();
    let canary = Target { canary: true, options: "weight=0.1".to_owned(), ..target("orders", "[fd00::2]:8080", 0.1) };
    let http = route(RouteKind::Http, "shop.test/", "default", vec![target("orders", "10.64.1.2:8080", 0.9), canary]);
    let http = Route { overrides: vec![command.clone()], traffic: Some(requests(20.0)), ..http };
    let reason = "check `alive` got 404 from /nope".to_owned();
    let cause = format!("1 instance is critical: {reason}");
    let broken =
        Target { state: InstanceState::Critical, reason, traffic: None, ..target("payments", "10.64.1.3:8080", 0.0) };
    let vip = Route { cause: cause.clone(), ..route(RouteKind::Vip, "10.43.0.3:80/tcp", "bank", vec![broken]) };
    let orders = Service { active: 2, instances: 2, ..service("orders", "default", &Caller::Ingress, requests(20.0)) };
    let refused = TrafficMetrics {
        rate: 20.0,
        connection_rate: 20.0,
        error_rate: 20.0,
        error_ratio: 1.0,
        ..TrafficMetrics::default()
    };
    let mut payments = service("payments", "bank", &Caller::Service("orders".into()), refused);
    (payments.callers[0].failing, payments.callers[0].cause) = (true, cause.clone());
    let payments = Service { vip: "10.43.0.3".parse().ok(), instances: 1, cause, ..payments };
    let id = "abcdef0123".to_owned();
    let name = "n3".to_owned();
    let reason = "stuck".to_owned();
    ClusterRoutes {
        balancer: None,
        generation: 41,
        window_seconds: 60,
        routes: vec![http, vip],
        services: vec![orders, payments],
        overrides: vec![Override { key: "fabio/config".to_owned(), line: 1, command }],
        problems: Vec::new(),
        lagging_nodes: vec![LaggingNode { id, name, generation: Some(38), seconds: Some(75), reason }],
    }
}

#[test]
fn the_overview_has_routes_instances_and_callers_and_ends_with_what_fails() {
    assert_eq!(render(&shop(), false), include_str!("shop.txt").trim_end());
}

#[test]
fn refusals_are_listed_also_if_no_call_failed() {
    let mut report = shop();
    report.services[0].callers[0].traffic.counters.would_deny = 12;
    let text = render(&report, false);
    assert!(text.contains("<ingress> -> orders  would_deny  12     audit mode"), "{text}");
}

#[test]
fn the_list_names_each_services_problem() {
    let list = render_list(&shop());
    let line = list.lines().find(|line| line.starts_with("payments@bank  10.43.0.3")).unwrap();
    assert!(line.contains(" 0/1 ") && line.ends_with("got 404 from /nope"), "{list}");
}

#[test]
fn the_overview_shortens_long_tables_but_keeps_instances_that_are_out() {
    let mut report = shop();
    report.routes[1]
        .targets
        .splice(..0, (0..30).map(|host| target("payments", &format!("10.0.0.{host}:80"), 1.0 / 30.0)));
    let overview = render(&report, false);
    assert!(overview.contains("and 21 more") && overview.contains("10.64.1.3:8080"), "{overview}");
    assert!(!render(&report, true).contains(" more"));
}

#[test]
fn texts_of_users_cannot_forge_lines() {
    let mut report = shop();
    let forged = "x\nFailing calls\u{1b}[2J".to_owned();
    let lines = render(&report, false).lines().count();
    report.routes[0].overrides[0].clone_from(&forged);
    report.routes[0].name.clone_from(&forged);
    report.services[1].cause.clone_from(&forged);
    report.services[1].callers[0].cause = forged;
    let text = render(&report, false);
    assert_eq!((text.lines().count(), text.contains('\u{1b}')), (lines, false));
}

#[test]
fn a_dns_name_is_looked_up_in_its_namespace_and_then_as_it_is() {
    let (endpoint, requests) = recording_api_with(&[("200 OK", r#"{"Services":[]}"#); 2]);
    let error = fetch(&endpoint, &Query { service: Some("web.dev.ns.cluster"), ..Query::default() }).err().unwrap();
    assert!(error.to_string().starts_with("service web.dev.ns.cluster not found"), "{error}");
    assert!(requests.recv().unwrap().contains("?service=web&namespace=dev "));
    assert!(requests.recv().unwrap().contains("?service=web.dev.ns.cluster&"));
}
