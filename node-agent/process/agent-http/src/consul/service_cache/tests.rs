//! The cache in front of a stand-in for the servers, on a paused clock. A lab compares its answers with a real server's.

use super::subscription::{ANSWER_BYTES_MAX, OFFLINE_MAX, STANDBY_AFTER, UNREAD_MAX};
use super::*;
use axum::body::to_bytes;
use axum::http::{HeaderMap, StatusCode};
use consul_api::{HealthCheck, Node, READS_ALL_HEADER, Service, ServiceEntry, TOKEN_TTL_HEADER};
use futures::FutureExt;
use model::{Health, Index, NodeId, NodeService, RoutedNode, RoutedService, RoutingSnapshot};
use serde_json::Value;
use tokio::time::sleep;

const MOMENT: Duration = Duration::from_millis(100);

/// What the servers have.
#[derive(Clone)]
struct Cluster {
    index: u64,
    entries: Vec<ServiceEntry>,
    /// The status of every response instead of 200.
    failure: Option<StatusCode>,
    token_expires_at: Option<Instant>,
    /// Changing it aborts blocking queries, as a change of the token does.
    acl_version: u32,
}

struct Fixture {
    cache: Arc<ServiceCache>,
    cluster: watch::Sender<Cluster>,
    session: watch::Sender<SessionStatus>,
    /// The queries that the servers have received.
    received: Arc<Mutex<Vec<String>>>,
}

struct Reply {
    status: u16,
    headers: HeaderMap,
    body: bytes::Bytes,
}

fn node_id(number: u128) -> NodeId {
    NodeId::from_random(number)
}

fn routed_node(number: u128, zone: &str) -> RoutedNode {
    RoutedNode {
        id: node_id(number),
        name: format!("n{number}"),
        datacenter: if number == 3 { "dc2" } else { "dc1" }.to_owned(),
        address: [10, 0, 0, number as u8].into(),
        zone: zone.to_owned(),
        meta: [("zone".to_owned(), zone.to_owned())].into(),
        ..fixtures::routed_node()
    }
}

fn routed_nodes() -> [RoutedNode; 3] {
    [routed_node(1, "a"), routed_node(2, "b"), routed_node(3, "a")]
}

fn entry(id: &str, node: &RoutedNode, tag: &str, status: &str) -> ServiceEntry {
    let RoutedNode { id: node_id, name, datacenter, meta, .. } = node.clone();
    ServiceEntry {
        node: Node { id: node_id.to_string(), node: name, datacenter, meta: meta.into(), ..Node::default() },
        service: Service { id: id.to_owned(), tags: vec![tag.to_owned()], ..Service::default() },
        checks: vec![HealthCheck { status: status.to_owned(), output: "],[\"".to_owned(), ..HealthCheck::default() }],
    }
}

/// Its instance at port 1 is passing, that at port 2 critical, and that at port 3 draining.
fn routed_db() -> RoutedService {
    let node = model::Node { id: node_id(2), ..agent_core::fixtures::node() };
    let instance = |(port, health): (u16, Health)| {
        let service = NodeService {
            node_id: node.id,
            id: port.to_string(),
            service: "db".to_owned(),
            tags: vec!["primary".to_owned()],
            port,
            ..fixtures::node_service()
        };
        Arc::new(model::Instance { draining: port == 3, ..service.instance(&node, health, Index(4)) })
    };
    let instances = [(1, Health::Passing), (2, Health::Critical), (3, Health::Passing)].map(instance).into();
    RoutedService {
        name: "db".to_owned(),
        vip: [10, 43, 0, 1].into(),
        instances,
        ports: Vec::new(),
        scaling: model::ServiceScaling::Fixed,
        held: model::HeldRoutes::default(),
    }
}

async fn respond(mut cluster: watch::Receiver<Cluster>, request: Request) -> Response {
    let query = request.uri().query().unwrap_or_default();
    let index = query.rsplit('&').find_map(|pair| pair.strip_prefix("index=")?.parse().ok()).unwrap_or(0);
    let acl_version = cluster.borrow().acl_version;
    let is_over = |now: &Cluster| now.index > index || now.failure.is_some() || now.acl_version != acl_version;
    let _ = timeout(Duration::from_secs(120), cluster.wait_for(is_over).map(drop)).await;
    let now = cluster.borrow().clone();
    let token = request.headers().get("x-consul-token").or(request.headers().get("x-nomad-token"));
    let unknown = token.filter(|token| *token == "unknown").map(|_| StatusCode::FORBIDDEN);
    let aborted = (now.acl_version != acl_version).then_some(StatusCode::INTERNAL_SERVER_ERROR);
    if let Some(status) = now.failure.or(unknown).or(aborted) {
        return (status, "the server's error").into_response();
    }
    let body = serde_json::to_vec(&now.entries).unwrap();
    let mut response = Response::builder()
        .header("x-consul-index", now.index)
        .header("x-consul-knownleader", "true")
        .header("x-from-server", "yes")
        .header(header::CONTENT_LENGTH, body.len());
    if token.is_some_and(|token| token == "all") {
        response = response.header(READS_ALL_HEADER, "true");
    }
    if let Some(at) = now.token_expires_at {
        response = response.header(TOKEN_TTL_HEADER, (at - Instant::now()).as_millis() as u64);
    }
    response.body(Body::from(body)).unwrap()
}

impl Fixture {
    fn new() -> Self {
        let [n1, n2, n3] = routed_nodes();
        let entries = vec![
            entry("b", &n2, "blue", "passing"),
            entry("c", &n3, "Blue", "warning"),
            entry("a", &n1, "red", "passing"),
        ];
        let cluster =
            watch::Sender::new(Cluster { index: 5, entries, failure: None, token_expires_at: None, acl_version: 0 });
        let session = watch::Sender::default();
        let received = Arc::<Mutex<Vec<String>>>::default();
        let servers = cluster.subscribe();
        let log = Arc::clone(&received);
        let forward = move |request: Request| {
            log.lock().push(request.uri().query().unwrap_or_default().to_owned());
            respond(servers.clone(), request).boxed()
        };
        let mut nodes = routed_nodes().map(Arc::new);
        nodes.sort_by_key(|node| node.id);
        let services = RoutedService::by_name([routed_db()]);
        let routing = RoutingSnapshot { nodes: nodes.into(), services, ..RoutingSnapshot::default() };
        let routing = watch::channel(Some(routing)).1;
        let nodes = Nodes { own: node_id(1), routing };
        let cache = ServiceCache::new(Box::new(forward), session.subscribe(), nodes, Arc::default());
        let fixture = Self { cache, cluster, session, received };
        fixture.set_reachable(true);
        fixture
    }

    fn set_reachable(&self, is_reachable: bool) {
        let failure = (!is_reachable).then_some(StatusCode::INTERNAL_SERVER_ERROR);
        self.cluster.send_modify(|cluster| cluster.failure = failure);
        self.session.send_modify(|session| session.connected_to = is_reachable.then(|| ([10, 0, 0, 9], 4647).into()));
    }

    fn remove_one_instance(&self) {
        self.cluster.send_modify(|cluster| {
            cluster.index += 1;
            cluster.entries.pop();
        });
    }

    async fn get(&self, target: &str) -> Reply {
        self.send(Format::Health, target, &[]).await
    }

    async fn send(&self, format: Format, target: &str, headers: &[(&str, &str)]) -> Reply {
        let request = Request::get(format!("/v1/health/service/{target}"));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let (parts, body) = self.cache.serve(format, request.body(Body::empty()).unwrap()).await.into_parts();
        Reply { status: parts.status.as_u16(), headers: parts.headers, body: to_bytes(body, usize::MAX).await.unwrap() }
    }

    fn take_received(&self) -> Vec<String> {
        std::mem::take(&mut self.received.lock())
    }
}

impl Reply {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    fn is_forwarded(&self) -> bool {
        self.headers.contains_key("x-from-server")
    }

    /// The ids of the instances, from the node's own response.
    fn ids(&self) -> String {
        assert_eq!((self.status, self.is_forwarded()), (200, false));
        let rows: Vec<Value> = serde_json::from_slice(&self.body).unwrap();
        rows.iter().map(|row| row["ServiceID"].as_str().or(row["Service"]["ID"].as_str()).unwrap()).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn one_subscription_serves_all_parameters_also_without_servers() {
    let fixture = Fixture::new();
    fixture.get("web?stale").await;
    for is_reachable in [true, false] {
        fixture.set_reachable(is_reachable);
        for (query, ids) in [
            ("stale=true&ns=", "bca"),
            ("cached&passing", "ba"),
            ("stale&passing=false&tag=BLUE", "bc"),
            ("stale&tag=blue&tag=red", ""),
            ("stale&node-meta=zone:a", "ca"),
            ("stale&dc=dc1", "ba"),
            ("stale&near=_agent", "acb"),
            ("stale&near=n3", "cab"),
            ("stale&near=nowhere", "bca"),
            ("stale&pretty&filter=Node.Node+%21%3D+n2", "ca"),
        ] {
            assert_eq!(fixture.get(&format!("web?{query}")).await.ids(), ids, "{query}");
        }
        let catalog = fixture.send(Format::Catalog, "web?stale&passing&filter=ServiceID+%21%3D+a", &[]).await;
        assert_eq!(catalog.ids(), "bc");
        assert_eq!(fixture.get("web?stale&filter=Nothing+%3D%3D+1").await.status, 400);
        if is_reachable {
            sleep(MOMENT).await;
            assert_eq!(fixture.take_received(), ["stale&index=0&wait=2m", "stale&index=5&wait=2m"]);
        }
    }
    assert_eq!(fixture.get("db?stale").await.status, 500, "the node has never had this service");
    assert_eq!(fixture.send(Format::Health, "web?stale", &[("x-consul-token", "new")]).await.status, 500);
}

#[tokio::test(start_paused = true)]
async fn what_the_node_cannot_answer_exactly_is_forwarded_as_it_is() {
    let fixture = Fixture::new();
    let long = format!("stale&tag={}", "x".repeat(query::URI_BYTES_MAX));
    let others = ["", "passing", "stale=false", "stale=maybe", "stale&consistent", "cached&leader", "stale&dc=far"];
    let invalid = ["stale&per_page=1", "stale&ns=x", "stale&wait=soon", "stale&index=-1", &long];
    for query in others.into_iter().chain(invalid) {
        assert!(fixture.get(&format!("web?{query}")).await.is_forwarded(), "{query}");
        assert_eq!(fixture.take_received(), [query]);
    }
}

#[tokio::test(start_paused = true)]
async fn blocking_reads_wait_at_the_node_for_an_index_of_either_source() {
    let fixture = Fixture::new();
    let began = Instant::now();
    let timed_out = fixture.get("web?stale&index=5&wait=7s").await;
    assert_eq!((timed_out.header("x-consul-index"), began.elapsed().as_secs()), ("5", 7));
    let change = async {
        for _ in 0..2 {
            sleep(Duration::from_secs(1)).await;
            fixture.remove_one_instance();
        }
    };
    // The second reader has its index from a server that is ahead of the node.
    let (next, ahead, ()) = tokio::join!(fixture.get("web?stale&index=5"), fixture.get("web?stale&index=6"), change);
    assert_eq!((next.ids().as_str(), next.header("x-consul-index")), ("bc", "6"));
    assert_eq!((ahead.ids().as_str(), ahead.header("x-consul-index")), ("b", "7"));
    assert_eq!((began.elapsed().as_secs(), fixture.take_received().len()), (9, 3));
}

#[tokio::test(start_paused = true)]
async fn a_blocking_read_outlasts_the_servers_and_ends_with_their_first_change() {
    let fixture = Fixture::new();
    let outage = async {
        sleep(MOMENT).await;
        // The query fails before the session does.
        fixture.cluster.send_modify(|cluster| cluster.failure = Some(StatusCode::INTERNAL_SERVER_ERROR));
        sleep(MOMENT).await;
        fixture.set_reachable(false);
        sleep(Duration::from_secs(60)).await;
        fixture.remove_one_instance();
        fixture.set_reachable(true);
    };
    let (short, long, ()) =
        tokio::join!(fixture.get("web?stale&index=5&wait=30s"), fixture.get("web?stale&index=5"), outage);
    assert_eq!((short.ids().as_str(), short.header("x-consul-knownleader")), ("bca", "false"));
    assert_eq!((long.ids().as_str(), long.header("x-consul-knownleader")), ("bc", "true"));
}

#[tokio::test(start_paused = true)]
async fn headers_tell_the_age_until_the_copy_expires() {
    let fixture = Fixture::new();
    let status = async |query: &str| {
        let reply = fixture.send(Format::Health, &format!("web?{query}"), &[("cache-control", "max-age=1")]).await;
        ["x-cache", "age", "x-consul-lastcontact", "x-consul-knownleader"].map(|name| reply.header(name).to_owned())
    };
    assert_eq!(status("cached").await, ["MISS", "", "0", "true"]);
    sleep(Duration::from_secs(50)).await;
    assert_eq!(status("cached").await, ["HIT", "0", "0", "true"]);
    assert_eq!(status("stale").await, ["", "", "0", "true"]);
    assert_eq!(status("cached&consistent").await[0], "MISS");
    assert_eq!(fixture.send(Format::Health, "web?cached", &[("cache-control", "Max-Age=x")]).await.status, 400);
    fixture.set_reachable(false);
    sleep(Duration::from_secs(20)).await;
    assert_eq!(status("cached").await, ["HIT", "20", "20000", "false"]);
    assert_eq!(fixture.get("web?stale&max_stale=21s").await.status, 200);
    assert_eq!(fixture.get("web?stale&max_stale=19s").await.status, 500);
    assert_eq!(fixture.take_received().last().unwrap(), "stale&max_stale=19s&index=0&stale=false");
    sleep(OFFLINE_MAX - Duration::from_secs(21)).await;
    assert_eq!(fixture.get("web?stale").await.status, 200);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.get("web?stale").await.status, 500);
}

#[tokio::test(start_paused = true)]
async fn a_token_is_used_only_as_far_as_the_servers_allow() {
    let fixture = Fixture::new();
    assert_eq!(fixture.get("web?stale&token=t").await.ids(), "bca");
    assert_eq!(fixture.get("web?stale&token=unknown").await.status, 403);
    let restrict = async {
        sleep(MOMENT).await;
        fixture.cluster.send_modify(|cluster| (cluster.acl_version, cluster.entries) = (1, Vec::new()));
    };
    let began = Instant::now();
    assert_eq!(tokio::join!(fixture.get("web?stale&token=t&index=5"), restrict).0.ids(), "");
    let revoke = async {
        sleep(MOMENT).await;
        fixture.cluster.send_modify(|cluster| cluster.failure = Some(StatusCode::FORBIDDEN));
    };
    let (blocked, ()) = tokio::join!(fixture.get("web?stale&token=t&index=5"), revoke);
    assert_eq!((blocked.status, &blocked.body[..], began.elapsed()), (403, &b"the server's error"[..], 2 * MOMENT));
    fixture.set_reachable(false);
    assert_eq!(fixture.get("web?stale&token=t").await.status, 500, "an outage does not bring it back");
}

#[tokio::test(start_paused = true)]
async fn a_token_expires_without_servers() {
    let fixture = Fixture::new();
    fixture.cluster.send_modify(|cluster| cluster.token_expires_at = Some(Instant::now() + 10 * MOMENT));
    fixture.get("web?stale&token=t").await;
    fixture.set_reachable(false);
    for (pause, status) in [(9, 200), (1, 500)] {
        sleep(pause * MOMENT).await;
        assert_eq!(fixture.get("web?stale&token=t").await.status, status);
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_reachable_servers_do_not_confirm_is_not_used() {
    let fixture = Fixture::new();
    fixture.get("web?stale").await;
    fixture.cluster.send_modify(|cluster| cluster.failure = Some(StatusCode::INTERNAL_SERVER_ERROR));
    sleep(MOMENT).await;
    assert_eq!(fixture.get("web?stale").await.status, 500);
}

#[tokio::test(start_paused = true)]
async fn an_unread_subscription_stops_following_changes_and_ends() {
    let fixture = Fixture::new();
    fixture.get("web?stale").await;
    sleep(STANDBY_AFTER + Duration::from_secs(1)).await;
    fixture.take_received();
    fixture.remove_one_instance();
    sleep(Duration::from_secs(1)).await;
    assert!(fixture.take_received().is_empty());
    assert_eq!(fixture.get("web?stale").await.ids(), "bc", "the copy is confirmed before it is used");
    sleep(UNREAD_MAX + STANDBY_AFTER).await;
    assert!(fixture.cache.subscriptions.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_read_right_after_a_registration_here_asks_a_server() {
    let fixture = Fixture::new();
    fixture.get("web?stale").await;
    fixture.cache.recent.record(Some("Web"));
    assert!(fixture.get("web?stale").await.is_forwarded() && !fixture.get("db?stale").await.is_forwarded());
    sleep(3 * MOMENT).await;
    assert!(!fixture.get("web?stale").await.is_forwarded());
    fixture.cache.recent.record(None);
    assert!(fixture.get("db?stale").await.is_forwarded());
    fixture.set_reachable(false);
    assert_eq!(fixture.get("db?stale").await.ids(), "bca");
}

#[tokio::test(start_paused = true)]
async fn subscriptions_are_limited_and_only_unread_ones_make_room() {
    let fixture = Fixture::new();
    fixture.cluster.send_modify(|cluster| cluster.entries.clear());
    for number in 0..SUBSCRIPTIONS_MAX {
        assert!(!fixture.get(&format!("s{number}?stale")).await.is_forwarded());
    }
    assert!(fixture.get("web?stale").await.is_forwarded());
    sleep(EVICTABLE_AFTER).await;
    assert!(!fixture.get("web?stale").await.is_forwarded());
    assert_eq!(fixture.cache.subscriptions.lock().len(), SUBSCRIPTIONS_MAX);
}

#[tokio::test(start_paused = true)]
async fn long_answers_are_compressed_once_and_those_beyond_the_limits_are_forwarded() {
    let fixture = Fixture::new();
    fixture.cluster.send_modify(|cluster| cluster.entries[0].checks[0].output = "x".repeat(20_000));
    let plain = fixture.get("web?stale").await;
    let get = async || fixture.send(Format::Health, "web?stale", &[("accept-encoding", "gzip")]).await;
    let first = get().await;
    let second = get().await;
    assert_eq!((first.header("content-encoding"), first.body.as_ptr()), ("gzip", second.body.as_ptr()));
    assert_eq!(http_util::gunzip(&first.body, plain.body.len()).unwrap(), plain.body);
    assert_eq!(http_util::gunzip(&first.body, plain.body.len() - 1), None);

    let used = fixture.cache.source.answers.keep(Vec::new(), BUDGET_BYTES - plain.body.len()).unwrap();
    assert!(fixture.get("db?stale").await.is_forwarded());
    let used = (used, fixture.cache.variants.keep(Vec::new(), BUDGET_BYTES - 10_000).unwrap());
    assert!(fixture.get("web?stale&passing").await.is_forwarded());
    drop(used);
    assert!(!fixture.get("web?stale&passing").await.is_forwarded());

    fixture.cluster.send_modify(|cluster| cluster.entries[0].checks[0].output = "x".repeat(ANSWER_BYTES_MAX));
    assert!(fixture.get("huge?stale").await.is_forwarded());
}

impl Fixture {
    async fn with_fallback(is_acl_disabled: bool) -> Self {
        let fixture = Self::new();
        tokio::spawn(Arc::clone(&fixture.cache).follow_sessions(move || std::future::ready(is_acl_disabled)));
        sleep(MOMENT).await;
        fixture
    }

    /// The ports in a response of the fallback, or else its status.
    async fn ports(&self, target: &str) -> Result<Vec<u16>, u16> {
        let reply = self.get(target).await;
        if reply.header("x-meshctl-source") != "routing" {
            return Err(reply.status);
        }
        assert_eq!((reply.header("x-consul-index"), reply.header("x-consul-knownleader")), ("1", "false"));
        let entries: Vec<ServiceEntry> = serde_json::from_slice(&reply.body).unwrap();
        assert!(entries.iter().all(|entry| entry.node.node == "n2"));
        Ok(entries.iter().map(|entry| entry.service.port).collect())
    }
}

#[tokio::test(start_paused = true)]
async fn without_servers_and_a_copy_the_routing_answers_for_a_limited_time() {
    let fixture = Fixture::with_fallback(true).await;
    assert_eq!(fixture.ports("web?stale").await, Err(200));
    fixture.set_reachable(false);
    sleep(MOMENT).await;
    assert_eq!(fixture.ports("web?stale").await, Err(200), "a copy is better");
    assert_eq!(fixture.ports("db?stale").await, Ok(vec![1, 2]));
    assert_eq!(fixture.ports("DB?cached&passing&tag=primary&node-meta=zone:b").await, Ok(vec![1]));
    assert_eq!(fixture.ports("db?stale&index=1&wait=5s").await, Ok(vec![1, 2]));
    assert_eq!(fixture.ports("other?stale").await, Ok(vec![]));
    assert_eq!(fixture.ports("db").await, Err(500));
    sleep(OFFLINE_MAX).await;
    assert_eq!(fixture.ports("db?stale").await, Err(500));
}

#[tokio::test(start_paused = true)]
async fn any_server_is_preferred_to_the_routing() {
    let fixture = Fixture::with_fallback(true).await;
    fixture.set_reachable(false);
    sleep(MOMENT).await;
    let restart = async {
        sleep(Duration::from_secs(9)).await;
        fixture.set_reachable(true);
    };
    assert_eq!(tokio::join!(fixture.get("db?stale&index=1"), restart).0.ids(), "bca");
    // The server has lost its quorum.
    fixture.session.send_modify(|session| session.connected_to = None);
    sleep(MOMENT).await;
    assert_eq!(fixture.get("other?stale").await.ids(), "bca");
}

#[tokio::test(start_paused = true)]
async fn the_routing_is_only_for_tokens_that_may_read_everything() {
    let fixture = Fixture::with_fallback(false).await;
    for token in ["all", "some"] {
        fixture.get(&format!("web?stale&token={token}")).await;
    }
    fixture.set_reachable(false);
    sleep(MOMENT).await;
    assert_eq!(fixture.ports("db?stale&token=all").await, Ok(vec![1, 2]));
    for token in ["some", "new", ""] {
        assert_eq!(fixture.ports(&format!("db?stale&token={token}")).await, Err(500), "{token}");
    }

    fixture.set_reachable(true);
    sleep(STANDBY_AFTER + Duration::from_secs(1)).await;
    fixture.cluster.send_modify(|cluster| cluster.failure = Some(StatusCode::FORBIDDEN));
    assert_eq!(fixture.ports("other?stale&token=all").await, Err(403));
    fixture.set_reachable(false);
    sleep(MOMENT).await;
    for service in ["web", "db"] {
        assert_eq!(fixture.ports(&format!("{service}?stale&token=all")).await, Err(500), "it has been refused");
    }
}
