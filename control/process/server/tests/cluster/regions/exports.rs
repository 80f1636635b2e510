//! Services that one region exports to another.

use super::{check, init, link, of_region, write};
use crate::support::{enrol, eventually, get, put, request, through_node, token};
use model::Role;
use serde_json::{Value, json};
use server::{Mode, Server};

/// Waits until the imports are these: each as its name, its healthy instances, and whether it is current.
async fn imports_become(server: &Server, expected: Value) -> Value {
    let matching = || async {
        let all = get(server, "/v1/mesh/imports").await.json();
        let rows = all.as_array()?.iter().map(|one| json!([one["Service"], one["Healthy"], one["Reachable"]]));
        (rows.collect::<Value>() == expected).then_some(all)
    };
    eventually(&format!("the imports are {expected}"), matching).await
}

async fn register(server: &Server, service: &str, address: &str) {
    let external = json!({ "Address": address, "Port": 80, "Datacenter": "dc-us" });
    put(server, &format!("/v1/mesh/service/{service}"), &external).await.json();
}

#[tokio::test]
async fn exports_arrive_outlive_outages_and_end_with_the_link() {
    let dir = tempfile::tempdir().unwrap();
    let us = init(dir.path(), "us").await;
    let eu = init(dir.path(), "eu").await;
    link(&us, &eu).await;
    register(&us, "db", "10.9.0.1").await;
    register(&us, "private", "10.9.0.2").await;
    let services =
        [("db", "eu"), ("private", "asia")].map(|(name, to)| json!({ "Name": name, "Consumers": [{ "Peer": to }] }));
    put(&us, "/v1/config", &json!({ "Kind": "exported-services", "Name": "default", "Services": services }))
        .await
        .json();
    let address = imports_become(&eu, json!([["db", 1, true]])).await[0]["Address"].clone();
    register(&us, "db", "10.9.0.3").await;
    imports_become(&eu, json!([["db", 2, true]])).await;

    // An intention names the region, in Consul's notation. A namespace's wildcard is not taken for a region's.
    let exact = |source: &str| format!("/v1/connect/intentions/exact?source={source}&destination=db");
    put(&us, &exact("peer:eu/*"), &json!({ "Action": "deny" })).await.json();
    check(&put(&us, &exact("eu/*"), &json!({ "Action": "deny" })).await, 400, "invalid source");
    assert_eq!(get(&us, "/v1/config/service-intentions/db").await.json()["Sources"][0]["Peer"], "eu");
    for (source, is_allowed) in [("peer:eu/web", false), ("web", true)] {
        let path = exact(source).replace("exact", "check");
        assert_eq!(get(&us, &path).await.json()["Allowed"], is_allowed, "{source}");
    }

    // With the other region gone, and after a restart of this one, a query still finds the import.
    let rpc = us.rpc_address();
    let http = us.http_address();
    us.shutdown().await;
    imports_become(&eu, json!([["db", 2, false]])).await;
    eu.shutdown().await;
    let eu = Server::start(of_region(dir.path(), "eu", "eu", Mode::Resume), http_api::new).await.unwrap();
    imports_become(&eu, json!([["db", 2, false]])).await;
    let credentials = enrol(eu.rpc_address(), &token(&eu, Role::Agent).await, "n1", None).await.unwrap();
    let query =
        json!({ "Name": "any-db", "Service": { "Service": "db", "Failover": { "Targets": [{ "Peer": "us" }] } } });
    check(&write(&eu, &credentials, "query", &query.to_string()).await, 200, "ID");
    let found = through_node(&eu, &credentials, "GET", "/consul/v1/query/any-db/execute").await.json();
    assert_eq!((&found["Failovers"], &found["Nodes"][0]["Service"]["Port"]), (&json!(1), &json!(80)), "{found}");
    assert!(found["Nodes"][0]["Service"]["Address"].as_str().unwrap().starts_with("10.43."), "{found}");

    let mut resume = of_region(dir.path(), "us", "us", Mode::Resume);
    (resume.rpc_bind, resume.http_bind) = (rpc, http);
    let us = Server::start(resume, http_api::new).await.unwrap();
    assert_eq!(imports_become(&eu, json!([["db", 2, true]])).await[0]["Address"], address);
    request(&eu, "DELETE", "/v1/mesh/region/us", "", "127.0.0.1").await.json();
    imports_become(&eu, json!([])).await;
    for server in [us, eu] {
        server.shutdown().await;
    }
}
