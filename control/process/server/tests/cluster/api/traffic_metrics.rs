//! Traffic metrics: from nodes' reports to the API of every server, and what tokens may see of them.

use crate::fixtures::{JOB, agent, three};
use crate::support::*;
use model::{AllocId, JobId};
use pki::Credentials;
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};
use tonic::{Code, Status};
use traffic::{Caller, Counters, FlowKey, Histogram, Report, Source, Stats, Usage};
use wire::pb;
use wire::session::ServerMessage;

async fn send(server: &Server, node: &Credentials, report: pb::TrafficReport) -> Result<(), Status> {
    pb::traffic_client::TrafficClient::new(channel(server.rpc_address(), node)).report(report).await.map(drop)
}

fn call(caller: Caller, service: &str) -> FlowKey {
    let (source, route) =
        if caller == Caller::Ingress { (Source::Ingress, Some("shop.test/".into())) } else { (Source::Kernel, None) };
    FlowKey { route, ..FlowKey::new(source, caller, service) }
}

/// Requests that take 20 ms.
fn report(flows: impl IntoIterator<Item = (FlowKey, u64, u64)>) -> Report {
    let mut report = Report::default();
    for (key, requests, status_5xx) in flows {
        let latency = Histogram::from_iter([(Histogram::bucket_of(20_000), requests)]);
        report.record(key, &Stats { counters: Counters { requests, status_5xx, ..Counters::default() }, latency });
    }
    report
}

async fn read(server: &Server, token: &str, path: &str) -> Reply {
    with_token(server, token, "GET", &format!("/v1/mesh/traffic/{path}"), &Value::Null).await
}

async fn wait_for_requests(server: &Server, token: &str, requests: u64) {
    eventually("the requests are counted", || async {
        let summary = read(server, token, "summary?namespace=*&window=1h").await.json();
        (summary["Traffic"]["Requests"] == requests).then_some(())
    })
    .await;
}

/// Each row's labels and requests.
fn rows(list: &Value, labels: &[&str]) -> Vec<String> {
    let text = |row: &Value| {
        let labels = labels.iter().map(|label| row.pointer(label).and_then(Value::as_str).unwrap_or("-"));
        format!("{} {}", labels.collect::<Vec<_>>().join(" "), row["Traffic"]["Requests"])
    };
    list.as_array().unwrap().iter().map(text).collect()
}

#[tokio::test]
async fn metrics_survive_the_leader_and_a_restarted_server_gets_them_back() {
    let dir = tempfile::tempdir().unwrap();
    let [s1, s2, s3] = three(dir.path()).await;
    let (node, _) = agent(&s1, "n1").await;
    let of = |requests| wire::traffic::encode_report(&report([(call(Caller::Ingress, "web"), requests, 0)]));
    let leader = async |servers: &[&Server]| {
        eventually("a leader takes the report", || async {
            for server in servers {
                match send(server, &node, of(100)).await {
                    Ok(()) => return Some(()),
                    Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status}"),
                }
            }
            None
        })
        .await;
    };
    leader(&[&s3, &s2, &s1]).await;
    for server in [&s1, &s2, &s3] {
        wait_for_requests(server, "", 100).await;
    }

    let mut resume = config(dir.path(), "s1", Mode::Resume);
    resume.rpc_bind = s1.rpc_address();
    s1.shutdown().await;
    leader(&[&s2, &s3]).await;
    let s1 = Server::start(resume, http_api::new).await.unwrap();
    for server in [&s1, &s2, &s3] {
        wait_for_requests(server, "", 200).await;
    }
    let series = read(&s1, "", "series?service=web").await.json();
    let rates = series["Rate"].as_array().unwrap().iter().skip_while(|rate| rate.is_null());
    assert!(rates.filter(|rate| rate.is_null()).count() <= 2, "{}", series["Rate"]);
    for server in [s1, s2, s3] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn invalid_reports_and_queries_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let (node, _) = agent(&server, "n1").await;
    send(&server, &node, pb::TrafficReport { flows: vec![9, 9], usage: Vec::new() }).await.unwrap();
    eventually("the report is counted as refused", || async {
        (read(&server, "", "status").await.json()["Refused"] == 1).then_some(())
    })
    .await;
    let mut mirror = pb::traffic_mirror_client::TrafficMirrorClient::new(channel(server.rpc_address(), &node));
    assert_eq!(mirror.fetch(pb::TrafficInventory::default()).await.unwrap_err().code(), Code::PermissionDenied);

    for (path, status, text) in [
        ("summary?window=2h", 400, "invalid window `2h`: expected a duration from 10s to 1h"),
        ("series?range=soon", 400, "invalid range `soon`: expected a duration from 10s to 24h"),
        ("series?job=web&service=web", 400, "invalid scope"),
        ("series?alloc=1234", 400, "invalid alloc `1234`: expected a full id"),
        ("series?service=web&caller=db", 400, "invalid caller `db`"),
        ("series?service=web&namespace=*", 400, "name the namespace of service `web`"),
        ("series?namespace=nope", 404, "nope"),
        ("map?job=web", 400, "the map takes only service"),
        ("map?limit=0", 400, "invalid limit `0`: expected a number from 1 to 5000"),
        ("top?by=color", 400, "invalid by `color`: expected one of service, route"),
        ("top?by=route&job=web", 400, "a list by route takes only service, route and caller"),
    ] {
        let reply = read(&server, "", path).await;
        assert!(reply.status == status && reply.body.contains(text), "{path}: {} {}", reply.status, reply.body);
    }
    server.shutdown().await;
}

/// Runs the job `web` with an update policy on a simulated node, and returns one of its allocations.
async fn deploy(server: &Server, root: &str, session: &mut FakeAgent) -> AllocId {
    let text = JOB.replace("count = 2", "count = 1\n update { max_parallel = 1 }");
    let job = with_token(server, root, "PUT", "/v1/jobs/parse", &json!({ "JobHCL": text })).await.json();
    with_token(server, root, "PUT", "/v1/jobs", &json!({ "Job": job })).await.json();
    let first = |message| match message {
        ServerMessage::Allocations { allocs, .. } => allocs.first().map(|alloc| alloc.id),
        _ => None,
    };
    session.expect(first).await
}

async fn token_with(server: &Server, root: &str, name: &str, rules: &str) -> String {
    with_token(server, root, "PUT", &format!("/v1/acl/policy/{name}"), &json!({ "Rules": rules })).await.json();
    let request = json!({ "Type": "client", "Policies": [name] });
    with_token(server, root, "PUT", "/v1/acl/token", &request).await.json()["SecretID"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn every_scope_has_its_metrics_and_tokens_see_only_their_own() {
    let dir = tempfile::tempdir().unwrap();
    let config = ServerConfig { acl: true.into(), ..config(dir.path(), "s1", Mode::init()) };
    let server = Server::start(config, http_api::new).await.unwrap();
    let root = root_of(&server);
    with_token(&server, &root, "PUT", "/v1/namespace/bank", &json!({ "Name": "bank" })).await.json();
    let (credentials, node_id) = agent(&server, "n1").await;
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, node(node_id, "n1", 1)).await.unwrap();
    let alloc = deploy(&server, &root, &mut session).await;

    let service = |key: &str| Caller::Service(key.into());
    let mut report = report([
        (FlowKey { instance: Some(alloc), ..call(Caller::Ingress, "web") }, 100, 0),
        (call(service("vault@bank"), "web"), 20, 20),
        (call(Caller::Job(JobId::new("bank", "audit")), "web"), 3, 0),
        (call(service("web"), "db"), 40, 1),
        (call(service("web"), "vault@bank"), 5000, 0),
    ]);
    report.node_usage = Some(Usage { cpu_mhz: 900, memory_bytes: 9000 });
    report.alloc_usage.push((alloc, Usage { cpu_mhz: 50, memory_bytes: 500 }));
    send(&server, &credentials, wire::traffic::encode_report(&report)).await.unwrap();
    wait_for_requests(&server, &root, 5163).await;
    let team = token_with(&server, &root, "team", r#"namespace "default" { policy = "read" }"#).await;
    let rules = r#"namespace "default" { policy = "read" }
                   service "db" { policy = "deny" }"#;
    let without_db = token_with(&server, &root, "without-db", rules).await;

    for (token, scope, requests, cpu_mhz) in [
        (&root, "namespace=*".to_owned(), 5163, Some(900.0)),
        (&root, "namespace=bank".to_owned(), 5000, None),
        (&root, format!("node={node_id}"), 5163, Some(900.0)),
        (&root, "service=web&caller=job:audit@bank".to_owned(), 3, None),
        (&team, "namespace=*".to_owned(), 163, Some(50.0)),
        (&team, "service=web".to_owned(), 123, None),
        (&team, "route=shop.test/".to_owned(), 100, None),
        (&team, "service=db&caller=service:web".to_owned(), 40, None),
        (&team, "service=web&caller=service:vault@bank".to_owned(), 0, None),
        (&team, "service=web&caller=hidden".to_owned(), 23, None),
        (&team, format!("service=web&alloc={alloc}"), 100, None),
        (&team, format!("alloc={alloc}"), 100, Some(50.0)),
        (&team, "job=web".to_owned(), 123, Some(50.0)),
        (&without_db, "namespace=*".to_owned(), 123, Some(50.0)),
    ] {
        let summary = read(&server, token, &format!("summary?window=1h&{scope}")).await.json();
        let series = read(&server, token, &format!("series?{scope}")).await.json();
        let cpu = series["CpuMHz"].as_array().unwrap().iter().find_map(Value::as_f64);
        assert_eq!((summary["Traffic"]["Requests"].as_u64(), cpu), (Some(requests), cpu_mhz), "{scope}");
    }
    for (scope, marks) in [("job=web", 1), ("service=web", 1), ("route=shop.test/", 1), ("service=db", 0), ("", 1)] {
        let series = read(&server, &team, &format!("series?{scope}")).await.json();
        assert_eq!(series["Deployments"].as_array().unwrap().len(), marks, "{scope}");
    }

    let map = async |token, query| read(&server, token, &format!("map?window=1h&{query}")).await;
    let edges = async |token, query| rows(&map(token, query).await.json()["Edges"], &["/From", "/To"]);
    let of_team =
        ["hidden service:web 23", "service:web service:db 40", "ingress service:web 100", "outside ingress 100"];
    assert_eq!(edges(&team, "namespace=*").await, of_team);
    assert!(!map(&team, "namespace=*").await.body.contains("bank"));
    assert_eq!(edges(&team, "service=db").await, ["service:web service:db 40"]);
    assert_eq!(edges(&root, "namespace=bank").await.len(), 3);
    let limited = map(&root, "limit=1").await.json();
    assert_eq!(
        (rows(&limited["Edges"], &["/From"]), &limited["Omitted"]),
        (vec!["service:vault@bank 20".into()], &json!(4))
    );
    assert_eq!(rows(&limited["Nodes"], &["/Name"]), ["vault 5000", "web 123"]);

    let top = async |token, query, labels| {
        rows(&read(&server, token, &format!("top?window=1h&namespace=*&{query}")).await.json()["Rows"], labels)
    };
    assert_eq!(top(&root, "sort=rate", &["/Service"]).await, ["vault 5000", "web 123", "db 40"]);
    assert_eq!(top(&team, "sort=errors&by=edge&limit=1", &["/Caller/ID"]).await, ["hidden 23"]);
    assert_eq!(top(&team, "by=route", &["/Route"]).await, ["shop.test/ 100"]);
    assert_eq!(top(&team, "by=instance", &["/AllocID"]).await, [format!("{alloc} 100")]);
    assert_eq!(top(&team, "by=job", &["/JobID"]).await, ["web 100"]);
    assert_eq!(top(&team, "by=node", &["/NodeID"]).await, [""; 0]);
    assert_eq!(top(&root, "by=node", &["/NodeID"]).await, [format!("{node_id} 5163")]);

    let of_node = format!("series?node={node_id}");
    for path in ["series?service=vault&namespace=bank", "summary?job=audit&namespace=bank", &of_node, "status"] {
        assert_eq!(read(&server, &team, path).await.status, 403, "{path}");
    }
    assert_eq!(read(&server, &without_db, "map?service=db").await.status, 403);
    assert_eq!(read(&server, "", "map").await.status, 403);
    server.shutdown().await;
}
