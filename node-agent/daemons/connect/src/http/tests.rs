//! What routers and intentions decide, for config entries as an operator writes them.

use super::chain::ChainRouter;
use super::inbound::verdict;
use super::protocol::{HttpInstance, HttpService, HttpUpdate};
use super::table::Source;
use crate::protocol::{Changes, ProxyOptions, Service};
use crate::tables::{IntentionVerdict, Intentions, Protection, Tables};
use http_codec::{Headers, RequestHead};
use ingress::embed::{Decision, Router};
use mesh_config::{ChainOptions, ConfigEntries, Entry};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const ALL_HTTP: &str = r#"{"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}"#;
const VERSIONS: &str = r#"{"Kind": "service-resolver", "Name": "api", "DefaultSubset": "v1",
    "Subsets": {"v1": {"Filter": "Service.Meta.version == v1"}, "v2": {"Filter": "Service.Meta.version == v2"}},
    "Failover": {"v2": {"Service": "spare"}}}"#;

fn entries(texts: &[&str]) -> ConfigEntries {
    let add = |all: ConfigEntries, text: &&str| all.with(Entry::parse(text, None).unwrap()).unwrap();
    [ALL_HTTP].iter().chain(texts).fold(ConfigEntries::default(), add)
}

fn instance(port: u16) -> HttpInstance {
    HttpInstance {
        address: ([10, 64, 0, 2], port).into(),
        weight: 1,
        datacenter: "dc1".to_owned(),
        vip_port: Some(80),
        named_only: false,
    }
}

/// Tables with the service `api`. Each of `instances` belongs to the targets whose id begins with its text.
fn tables(texts: &[&str], instances: &[(&str, HttpInstance)]) -> Arc<Tables> {
    let entries = entries(texts);
    let chain = entries.chain("api", &ChainOptions::default()).unwrap();
    let of_target =
        |id: &str| instances.iter().filter(|(own, _)| id.starts_with(own)).map(|(_, one)| one.clone()).collect();
    let instances = chain.targets.iter().map(|target| of_target(&target.id)).collect();
    let services = [("api".to_owned(), Some(HttpService { chain, instances, is_declared: true }))].into();
    let update = HttpUpdate {
        entries: Some(entries),
        services: Changes { replace: true, entries: services },
        mesh_policy: None,
    };
    let mut tables = Tables::default();
    // As between the agent and the process.
    tables.http.apply(serde_json::from_str(&serde_json::to_string(&update).unwrap()).unwrap());
    Arc::new(tables)
}

fn web() -> Source {
    let address = [10, 64, 1, 2].into();
    let options = ProxyOptions::default();
    Source { identity: "web".into(), address, vip_port: None, datacenter: None, options }
}

fn router(source: Source, tables: Arc<Tables>) -> (ChainRouter, watch::Sender<Arc<Tables>>) {
    let (sender, tables) = watch::channel(tables);
    (ChainRouter::new("api".into(), source, tables), sender)
}

/// `head` is the request line without its version, and further header lines.
fn request(head: &str) -> RequestHead {
    let (line, headers) =
        head.split_once('\n').map_or((head, String::new()), |(line, rest)| (line, format!("{rest}\r\n")));
    let mut request = RequestHead::default();
    request.parse(format!("{line} HTTP/1.1\r\nHost: api\r\n{headers}\r\n").as_bytes()).unwrap().unwrap();
    request
}

fn ports(decision: &Decision) -> Vec<u16> {
    decision.route.targets.iter().map(|target| target.address.port()).collect()
}

fn ports_for(router: &ChainRouter, head: &str) -> Vec<u16> {
    ports(&router.route(&mut request(head), 0).unwrap())
}

#[test]
fn a_split_divides_requests_by_weight_and_applies_to_an_open_connection() {
    let splitter = r#"{"Kind": "service-splitter", "Name": "api",
        "Splits": [{"Weight": 90, "ServiceSubset": "v1"}, {"Weight": 10, "ServiceSubset": "v2"}]}"#;
    let instances = [("v1.", instance(1)), ("v2.", instance(2))];
    let (router, updates) = router(web(), tables(&[VERSIONS], &instances));
    let to_v2 =
        || (0..10_000).filter(|random| ports(&router.route(&mut request("GET /"), *random).unwrap()) == [2]).count();
    assert_eq!(to_v2(), 0);
    updates.send_replace(tables(&[VERSIONS, splitter], &instances));
    assert_eq!((to_v2(), router.is_obsolete()), (1000, false));
    updates.send_replace(Arc::default());
    assert_eq!((to_v2(), router.is_obsolete()), (1000, true), "the last request of the connection is still served");
}

#[test]
fn the_first_request_is_served_if_the_service_stops_being_http_after_its_connection_was_accepted() {
    let (router, updates) = router(web(), tables(&[], &[("", instance(1))]));
    updates.send_replace(Arc::default());
    assert_eq!(ports_for(&router, "GET /"), [1]);
    assert!(router.is_obsolete());
}

#[test]
fn a_route_matches_rewrites_and_sets_the_policy() {
    let routes = r#"{"Kind": "service-router", "Name": "api", "Routes": [
        {"Match": {"HTTP": {"Header": [{"Name": "X-Canary", "Exact": "1"}]}}, "Destination": {"ServiceSubset": "v2"}},
        {"Match": {"HTTP": {"QueryParam": [{"Name": "beta", "Present": true}]}}, "Destination": {"ServiceSubset": "v2"}},
        {"Match": {"HTTP": {"PathPrefix": "/find/", "Methods": ["POST"]}},
         "Destination": {"Service": "search", "PrefixRewrite": "/", "RequestTimeout": "2s", "NumRetries": 3,
            "RetryOn": ["gateway-error", "unavailable"],
            "RequestHeaders": {"Set": {"x-via": "api"}, "Remove": ["x-secret"]}, "ResponseHeaders": {"Add": {"x-by": "search"}}}}]}"#;
    let instances = [("v1.", instance(1)), ("v2.", instance(2)), ("search.", instance(3))];
    let (router, _updates) = router(web(), tables(&[VERSIONS, routes], &instances));
    let heads = ["GET /", "GET /\nx-canary: 1", "GET /\nx-canary: 0", "GET /?a&beta", "GET /find/a", "POST /find/a"];
    assert_eq!(heads.map(|head| ports_for(&router, head)[0]), [1, 2, 1, 2, 1, 3]);

    let mut sent = request("POST /find/a%20b?q=1\nX_Via: forged\r\nX-Secret: 1");
    let Decision { route, policy } = router.route(&mut sent, 0).unwrap();
    assert_eq!((sent.target.as_str(), &*route.targets[0].service), ("/a%20b?q=1", "search"));
    assert_eq!(sent.headers, Headers::from_iter([("Host", "api"), ("x-via", "api")]));
    let retry = policy.retry.unwrap();
    let mut response = Headers::from_iter([("x-by", "app")]);
    assert_eq!(
        (retry.retries, &retry.on_statuses[..], &retry.on_grpc_statuses[..]),
        (3, &[502, 503, 504][..], &[14][..])
    );
    assert_eq!(policy.timeout, Some(Duration::from_secs(2)));
    policy.edit_response.unwrap()(&mut response);
    assert_eq!(response, Headers::from_iter([("x-by", "app"), ("x-by", "search")]));
}

#[test]
fn a_subset_fails_over_only_while_it_has_no_healthy_instance() {
    let to_v2 = r#"{"Kind": "service-splitter", "Name": "api", "Splits": [{"Weight": 100, "ServiceSubset": "v2"}]}"#;
    let chosen = |own: u16, spare: u16| {
        let own = HttpInstance { weight: own, ..instance(2) };
        let spare = HttpInstance { weight: spare, ..instance(9) };
        let (router, _updates) = router(web(), tables(&[VERSIONS, to_v2], &[("v2.api", own), ("spare.", spare)]));
        let decision = router.route(&mut request("GET /"), 0).unwrap();
        (ports(&decision), decision.route.services().collect::<String>())
    };
    assert_eq!(chosen(1, 1), (vec![2], "api".to_owned()));
    assert_eq!(chosen(0, 1), (vec![9], "spare".to_owned()));
    assert_eq!(chosen(0, 0), (vec![], "api".to_owned()));
}

#[test]
fn a_caller_gets_the_instances_of_its_port_and_datacenter_with_its_own_settings() {
    let defaults = r#"{"Kind": "service-defaults", "Name": "web",
        "UpstreamConfig": {"Defaults": {"ConnectTimeoutMs": 700, "PassiveHealthCheck": {"MaxFailures": 2}}}}"#;
    let admin = HttpInstance { vip_port: Some(9090), ..instance(2) };
    let remote = HttpInstance { datacenter: "dc2".to_owned(), ..instance(3) };
    let tables = tables(&[defaults], &[("api", instance(1)), ("api", admin), ("api", remote)]);
    let decide = |source| router(source, Arc::clone(&tables)).0.route(&mut request("GET /"), 0).unwrap();
    assert_eq!(ports(&decide(Source { vip_port: Some(80), ..web() })), [1, 3]);
    assert_eq!(ports(&decide(Source { vip_port: Some(9090), ..web() })), [2]);
    assert_eq!(ports(&decide(Source { datacenter: Some("dc2".to_owned()), ..web() })), [3]);
    let settings = |source| {
        let filters = decide(source).route.targets[0].rules.filters.clone().unwrap();
        (filters.dial_timeout.unwrap().as_millis(), filters.ejection.unwrap().after)
    };
    let options = ProxyOptions { max_failures: Some(9), ..ProxyOptions::default() };
    let sources = [web(), Source { options, ..web() }, Source { identity: "other".into(), ..web() }];
    assert_eq!(sources.map(settings), [(700, 2), (700, 9), (5000, 5)]);
}

#[test]
fn permissions_decide_about_each_request_and_audit_mode_lets_it_through() {
    use IntentionVerdict::{Allow, Deny, WouldDeny};
    let intentions = r#"{"Kind": "service-intentions", "Name": "api", "Sources": [
        {"Name": "web", "Permissions": [
            {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
            {"Action": "deny", "HTTP": {"Header": [{"Name": "host", "Exact": "inner"}]}},
            {"Action": "allow", "HTTP": {"Methods": ["GET"]}}]},
        {"Name": "batch", "Action": "allow"}]}"#;
    let mut tables = Tables::clone(&tables(&[intentions], &[]));
    let rules = [("web", "api", false), ("batch", "api", true), ("*", "*", false)];
    tables.intentions =
        Arc::new(Intentions::new(&rules.map(|(from, to, allow)| (from.into(), to.into(), allow)), false));
    let verdicts = |tables: &Tables, source: &str, enforce| {
        let port = Protection { service: "api".into(), closed_as: None, enforce, admits_infrastructure: true };
        ["GET /", "GET /admin", "GET /a/../%61dmin", "GET http://inner/", "POST /"]
            .map(|head| verdict(tables, source, &port, &request(head)))
    };
    assert_eq!(verdicts(&tables, "web", true), [Allow, Deny, Deny, Deny, Deny]);
    assert_eq!(verdicts(&tables, "web", false), [Allow, Deny, Deny, Deny, Allow]);
    assert_eq!(verdicts(&tables, "batch", true), [Allow; 5]);
    assert_eq!(verdicts(&tables, "other", true), [Deny; 5]);
    assert_eq!(verdicts(&tables, model::INGRESS_IDENTITY, true), [Allow; 5]);
    let audited = [("api".to_owned(), Some(Service { audit: true, ..Service::default() }))].into();
    tables.services.apply(Changes { replace: true, entries: audited });
    assert_eq!(verdicts(&tables, "web", false), [Allow, WouldDeny, WouldDeny, WouldDeny, WouldDeny]);
}
