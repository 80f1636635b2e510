//! Requests that nodes forward to the servers for their clients.

use crate::fixtures::{agent, put_empty};
use crate::support::{config, eventually, get, init, send_through_node, through_node};
use serde_json::{Value, json};
use server::{Mode, Server};
use std::time::Duration;

#[tokio::test]
async fn nodes_forward_only_what_node_api_allows() {
    let dir = tempfile::tempdir().unwrap();
    let closed = init(dir.path()).await;
    let (credentials, _) = agent(&closed, "n1").await;
    assert_eq!(through_node(&closed, &credentials, "GET", "/v1/jobs").await.status, 403);
    assert_eq!(through_node(&closed, &credentials, "GET", "/consul/v1/kv/a").await.status, 403);
    let services = "/consul/v1/catalog/services?filter=ServiceName==web";
    assert_eq!(through_node(&closed, &credentials, "GET", services).await.status, 200, "as in DNS");
    let services = "/consul/v1/catalog/node-services/n1?filter=ServiceName==web";
    assert_eq!(
        through_node(&closed, &credentials, "GET", services).await.status,
        200,
        "a node's services are filtered"
    );
    closed.shutdown().await;

    let mut config = config(dir.path(), "open", Mode::init());
    config.node_api = server::NodeApi::Read;
    config.node_keys = Some(true);
    let open = Server::start(config, http_api::new).await.unwrap();
    let (credentials, id) = agent(&open, "n1").await;
    let ask = async |method: &str, path: &str| through_node(&open, &credentials, method, path).await.status;
    assert_eq!(ask("GET", "/v1/jobs").await, 200);
    assert_eq!(ask("GET", "/v1/vars").await, 403, "secrets are not for nodes");
    assert_eq!(ask("GET", "/v1/event/stream?topic=%4bey").await, 403);
    assert_eq!(ask("DELETE", "/v1/job/web").await, 403);
    assert_eq!(ask("GET", "/consul/v1/connect/intentions").await, 403);
    consuls_clients_write(&open, &credentials).await;
    a_session_follows_a_catalog_check_of_an_agents_node(&open, &credentials).await;
    let (waited, ()) = tokio::join!(ask("GET", "/v1/deployments?index=1&wait=20s"), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(put_empty(&open, format!("/v1/mesh/node/{id}/bar")).await.status, 200);
    });
    assert_eq!(waited, 403, "nor for a node that is revoked meanwhile");
    open.shutdown().await;
}

/// Transactions, registrations in the catalog, prepared queries and events.
async fn consuls_clients_write(server: &Server, credentials: &pki::Credentials) {
    let put = async |path: &str, body: Value| {
        send_through_node(server, credentials, "PUT", &format!("/consul/v1/{path}"), body.to_string()).await
    };
    let read = async |path: &str| through_node(server, credentials, "GET", &format!("/consul/v1/{path}")).await.json();
    let operation = |verb: &str, key: &str| json!({ "KV": { "Verb": verb, "Key": key, "Value": "MQ==", "Index": 0 } });
    let new = json!([operation("cas", "a"), operation("set", "b"), operation("get-tree", "")]);
    let done = eventually("the cluster knows of transactions", || async {
        Some(put("txn", new.clone()).await).filter(|reply| reply.status == 200)
    })
    .await
    .json();
    let keys: Vec<&str> =
        done["Results"].as_array().unwrap().iter().map(|row| row["KV"]["Key"].as_str().unwrap()).collect();
    assert_eq!((keys, &done["Results"][3]["KV"]["Value"]), (vec!["a", "b", "a", "b"], &json!("MQ==")));
    let refused = put("txn", json!([operation("delete", "b"), operation("cas", "a")])).await;
    assert!(refused.status == 409 && refused.body.contains("\"OpIndex\":1"), "{} {}", refused.status, refused.body);
    let found = put("txn", json!([operation("get", "b")])).await.json();
    assert_eq!(found["Results"][0]["KV"]["Value"], "MQ==", "the refused transaction has deleted nothing");

    let machine = json!({ "Node": "legacy", "Address": "db.example", "NodeMeta": { "external-node": "true" } });
    let mut with_service = machine.clone();
    with_service["Service"] = json!({ "ID": "pg-1", "Service": "pg", "Address": "192.0.2.9", "Port": 5432 });
    for body in [machine, with_service] {
        assert_eq!(put("catalog/register", body).await.body, "true");
    }
    let check = json!({ "CheckID": "up", "ServiceID": "none" });
    let refused = put("catalog/register", json!({ "Node": "half", "Address": "192.0.2.8", "Check": check })).await;
    assert_eq!((refused.status, read("catalog/node/half").await), (400, Value::Null), "{}", refused.body);
    let found = read("catalog/service/pg").await[0].clone();
    let fields =
        ["Node", "Address", "ServiceID", "ServiceAddress"].map(|field| found[field].as_str().unwrap().to_owned());
    assert_eq!(fields, ["legacy", "db.example", "pg-1", "192.0.2.9"]);
    assert_eq!(read("catalog/node/legacy").await["Services"]["pg-1"]["Port"], 5432);
    assert_eq!(read("internal/ui/services").await[0]["Nodes"], json!(["legacy"]));

    // What consul-esm does: it finds out what to probe, and writes the result unless others have been faster.
    let probe = json!({ "HTTP": "http://192.0.2.9/", "Interval": "10s" });
    let checks = json!([{ "CheckID": "up", "ServiceID": "pg-1", "Status": "passing", "Definition": probe }]);
    let body = json!({ "Node": "legacy", "SkipNodeUpdate": true, "Checks": checks });
    assert_eq!(put("catalog/register", body).await.body, "true");
    let mut known = read("health/node/legacy").await[0].clone();
    assert_eq!((&known["Definition"], &known["ServiceName"]), (&probe, &json!("pg")));
    known["Status"] = json!("critical");
    let change = json!([{ "Check": { "Verb": "cas", "Check": known } }]);
    assert_eq!(put("txn", change.clone()).await.json()["Results"][0]["Check"]["Status"], "critical");
    assert_eq!(put("txn", change).await.status, 409, "the check has changed since");
    assert_eq!(read("health/service/pg?passing").await, json!([]));
    let failing = get(server, "/v1/mesh/service/pg/checks?filter=Status!=passing").await.json();
    assert_eq!((&failing[0]["CheckID"], &failing[1]), (&json!("up"), &Value::Null), "{failing}");
    let get = |node: &str| json!([{ "Node": { "Verb": "get", "Node": { "Node": node } } }]);
    assert_eq!(put("txn", get("legacy")).await.json()["Results"][0]["Node"]["Address"], "db.example");
    assert_eq!(put("txn", get("none")).await.status, 409);
    let both = json!([get("legacy")[0], operation("get", "b")]);
    let results = put("txn", both).await.json()["Results"].clone();
    assert!(
        results[0]["Node"].is_object() && results[1]["KV"].is_object(),
        "in the order of the operations: {results}"
    );

    let query = json!({ "Name": "main-db", "Service": { "Service": "pg" } });
    let id = put("query", query).await.json()["ID"].as_str().unwrap().to_owned();
    assert_eq!(read("query/main-db/execute").await["Nodes"], json!([]), "its only instance is critical");
    assert_eq!(put("catalog/deregister", json!({ "Node": "legacy", "CheckID": "up" })).await.body, "true");
    assert_eq!(read("query/main-db/execute").await["Nodes"][0]["Service"]["Port"], 5432);
    assert_eq!(read("query").await[0]["ID"], id);
    let gone = format!("/consul/v1/query/{id}");
    assert_eq!(through_node(server, credentials, "DELETE", &gone).await.status, 200);
    assert_eq!(through_node(server, credentials, "GET", &gone).await.status, 404);

    let fired = put("event/fire/deploy", json!(1)).await.json();
    assert_eq!((&fired["Payload"], read("event/list?name=other").await), (&json!("MQ=="), json!([])));
    assert_eq!(read("event/list?name=deploy").await, json!([fired]));
    assert_eq!(put("catalog/deregister", json!({ "Node": "legacy" })).await.body, "true");
    assert_eq!((read("catalog/node/legacy").await, read("catalog/service/pg").await), (Value::Null, json!([])));
}

async fn a_session_follows_a_catalog_check_of_an_agents_node(server: &Server, credentials: &pki::Credentials) {
    let put = async |path: &str, body: Value| {
        let reply =
            send_through_node(server, credentials, "PUT", &format!("/consul/v1/{path}"), body.to_string()).await;
        assert_eq!(reply.status, 200, "{path}: {}", reply.body);
        reply.json()
    };
    let check = |status: &str| json!({ "Node": "n1", "SkipNodeUpdate": true, "Check": { "CheckID": "disk", "Status": status } });
    put("catalog/register", check("passing")).await;
    let created = put("session/create", json!({ "Node": "n1", "Checks": ["disk"] })).await;
    let info = format!("/consul/v1/session/info/{}", created["ID"].as_str().unwrap());
    assert_eq!(through_node(server, credentials, "GET", &info).await.json()[0]["Node"], "n1");
    put("catalog/register", check("critical")).await;
    assert!(through_node(server, credentials, "GET", &info).await.json()[0].is_null());
}
