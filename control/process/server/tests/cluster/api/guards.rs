//! Requests that must not get past the API's boundary: names that carry another namespace, costly input, and settings
//! that would be ignored.

use crate::support::{config, enrol, get, init, put, request, root_of, send_through_node, through_node, token};
use model::Role;
use serde_json::{Value, json};
use server::{Mode, SealKey, Server, ServerConfig};

fn job(namespace: &str) -> Value {
    let task = json!({ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" } });
    json!({ "Job": { "ID": "web", "Namespace": namespace, "TaskGroups": [{ "Name": "g", "Tasks": [task] }] } })
}

#[tokio::test]
async fn no_route_takes_a_name_that_carries_another_namespace() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    assert_eq!(put(&server, "/v1/namespace/prod", &json!({ "Name": "prod" })).await.status, 200);
    put(&server, "/v1/jobs", &job("prod")).await.json();
    let mut tried = 0;
    for (route, _) in http_api::routes().into_iter().filter(|(route, _)| route.contains('{') && !route.contains("/kv/"))
    {
        let (method, path) = route.split_once(' ').unwrap();
        let parts: Vec<&str> =
            path.split('/').map(|part| if part.starts_with('{') { "web%00prod" } else { part }).collect();
        let reply = request(&server, method, &parts.join("/"), r#"{"Stable": true}"#, "127.0.0.1").await;
        assert!(reply.status == 400 && reply.body.contains("zero byte"), "{route}: {} {}", reply.status, reply.body);
        tried += 1;
    }
    assert!(tried > 100, "only {tried} routes were tried");
    for path in ["/v1/job/web/stable", "/v1/volume/csi/data", "/v1/mesh/service/web", "/v1/var/a", "/v1/jobs"] {
        for namespace in ["dev%00prod", "dev@prod"] {
            let reply = put(&server, &format!("{path}?namespace={namespace}"), &json!({})).await;
            assert!(reply.status == 400 && reply.body.starts_with("namespace:"), "{path} {namespace}: {}", reply.body);
        }
    }
    let mut in_body = job("default");
    in_body["Job"]["ID"] = json!("web\0prod");
    assert_eq!(put(&server, "/v1/jobs", &in_body).await.status, 400);
    assert_eq!(get(&server, "/v1/job/web?namespace=prod").await.json()["Stable"], false);
    server.shutdown().await;
}

/// With several threads, as in production: only then are filters evaluated off the worker threads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn costly_input_is_refused_with_its_limit() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let refused = get(&server, &format!("/v1/jobs?filter={}ID==a", "ID+matches+a+or+".repeat(65))).await;
    assert!(refused.status == 400 && refused.body.contains("limit of 64"), "{}", refused.body);

    let mut periodic = job("default");
    periodic["Job"]["Type"] = json!("batch");
    periodic["Job"]["Periodic"] = json!({ "Enabled": true, "SpecType": "cron", "Specs": vec!["0 0 30 2 *"; 101] });
    for path in ["/v1/jobs", "/v1/job/web/plan", "/v1/validate/job"] {
        let body = put(&server, path, &periodic).await.body;
        assert!(body.contains("limit of 100"), "{path}: {body}");
    }

    let index = get(&server, "/v1/jobs").await.header("x-nomad-index").unwrap().to_owned();
    let blocking = format!("/v1/jobs?index={index}&filter=ID+matches+w.b");
    let web = job("default");
    let (listed, _) = tokio::join!(get(&server, &blocking), put(&server, "/v1/jobs", &web));
    assert_eq!(listed.json()[0]["ID"], "web");
    server.shutdown().await;
}

#[tokio::test]
async fn a_query_names_its_service_only_to_callers_who_may_read_it() {
    let dir = tempfile::tempdir().unwrap();
    let server =
        Server::start(ServerConfig { acl: true.into(), ..config(dir.path(), "s1", Mode::init()) }, http_api::new)
            .await
            .unwrap();
    let node = enrol(server.rpc_address(), &token(&server, Role::Agent).await, "n1", None).await.unwrap();
    let root = root_of(&server);
    let query = json!({ "Name": "db", "Service": { "Service": "billing" } });
    send_through_node(&server, &node, "PUT", &format!("/consul/v1/query?token={root}"), query.to_string()).await.json();
    for (token, service) in [("", ""), (root.as_str(), "billing")] {
        let path = format!("/consul/v1/query/db/execute?token={token}");
        assert_eq!(through_node(&server, &node, "GET", &path).await.json()["Service"], service);
    }
    server.shutdown().await;
}

#[tokio::test]
async fn a_seal_key_that_is_not_the_clusters_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let start = |mode, key: &SealKey| {
        Server::start(ServerConfig { seal_key: Some(key.clone()), ..config(dir.path(), "s1", mode) }, http_api::new)
    };
    let [own, other] = [(); 2].map(|()| SealKey::generate().unwrap());
    start(Mode::init(), &own).await.unwrap().shutdown().await;
    let refused = start(Mode::Resume, &other).await.err().unwrap().to_string();
    assert!(refused.starts_with("seal-key:"), "{refused}");
    start(Mode::Resume, &own).await.unwrap().shutdown().await;
}
