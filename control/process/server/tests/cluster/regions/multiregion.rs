//! A multiregion job through the API of two regions. They have no nodes, so its count is 0 in `us`, where deployments
//! complete at once, and that of `eu` decides whether they do there.

use super::{check, init, link, of_region};
use crate::support::{eventually, get, put, request};
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};

fn submission(count_in_eu: u32) -> Value {
    let task = json!({ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" } });
    let eu = json!({ "Name": "eu", "Count": count_in_eu, "Datacenters": ["dc-eu"], "Meta": { "cloud": "b" } });
    let block = json!({
        "Strategy": { "MaxParallel": 1, "OnFailure": "fail_local" },
        "Regions": [{ "Name": "us" }, eu],
    });
    let service = json!({ "Name": "web-${NOMAD_META_cloud}" });
    let groups = json!([{ "Name": "g", "Count": 0, "Services": [service], "Tasks": [task] }]);
    json!({ "Job": { "ID": "web", "Meta": { "cloud": "a" }, "Multiregion": block, "TaskGroups": groups } })
}

fn with_takeover(count_in_eu: u32) -> Value {
    let mut request = submission(count_in_eu);
    request["Job"]["Multiregion"]["Takeover"] = json!({ "After": 3_000_000_000u64 });
    request
}

/// Waits until the regions, in their order, have these values in a field. Returns their rows.
async fn wait_for(server: &Server, field: &str, expected: Value) -> Value {
    let read = || async {
        let rows = get(server, "/v1/mesh/job/web/regions").await.json();
        let found: Value = rows.as_array().unwrap().iter().map(|row| row[field].clone()).collect();
        (found == expected).then_some(rows)
    };
    eventually(&format!("{field} is {expected}"), read).await
}

#[tokio::test]
async fn a_job_is_checked_rolled_out_taken_over_and_stopped_across_regions() {
    let dir = tempfile::tempdir().unwrap();
    let us = init(dir.path(), "us").await;
    let eu = init(dir.path(), "eu").await;
    check(&put(&us, "/v1/jobs", &submission(2)).await, 400, "* eu: not linked to `us`");
    link(&us, &eu).await;

    // One region refuses, so none is changed.
    put(&us, "/v1/namespace/team", &json!({ "Name": "team" })).await.json();
    let refused = put(&us, "/v1/jobs?namespace=team", &submission(2)).await;
    assert!(refused.body.starts_with("the job was not registered in any region:\n* eu: "), "{}", refused.body);
    check(&get(&us, "/v1/job/web?namespace=team").await, 404, "job not found");

    // Each region gets its own values. `eu` cannot place anything, so `us` stays blocked.
    let first = put(&eu, "/v1/jobs?region=us", &submission(2)).await.json();
    let copy = get(&eu, "/v1/job/web").await.json();
    let values = ["/Region", "/TaskGroups/0/Count", "/Datacenters/0", "/Meta/cloud", "/TaskGroups/0/Services/0/Name"];
    assert_eq!(json!(values.map(|path| copy.pointer(path))), json!(["eu", 2, "dc-eu", "b", "web-b"]));
    let rows = wait_for(&us, "Rollout", json!(["blocked", "running"])).await;
    assert_eq!(put(&us, "/v1/jobs", &submission(2)).await.json()["RolloutID"], first["RolloutID"]);
    let path = |verb: &str, at: usize| format!("/v1/deployment/{verb}/{}", rows[at]["DeploymentID"].as_str().unwrap());
    check(&put(&eu, &path("unblock", 1), &json!({})).await, 400, "can't unblock running deployment");
    check(&put(&us, &path("pause", 0), &json!({ "Pause": true })).await, 400, "can't pause blocked deployment");
    put(&eu, &path("fail", 1), &json!({})).await.json();
    wait_for(&eu, "Rollout", json!(["blocked", "failed"])).await;
    put(&us, &path("unblock", 0), &json!({})).await.json();
    wait_for(&eu, "Rollout", json!(["successful", "failed"])).await;

    // `us` runs the share of `eu` without a new version, and only an explicit submission goes ahead without `eu`.
    put(&us, "/v1/jobs", &with_takeover(2)).await.json();
    let address = eu.rpc_address();
    eu.shutdown().await;
    wait_for(&us, "TakenOver", json!([{ "eu": 2 }, {}])).await;
    let rows = wait_for(&us, "Status", json!(["pending", "unreachable"])).await;
    assert_eq!((&rows[0]["Version"], &rows[0]["Desired"]), (&json!(1), &json!(2)));
    check(&put(&us, "/v1/jobs", &submission(1)).await, 502, "-skip-unreachable");
    let mut partial = with_takeover(1);
    partial["SkipUnreachable"] = json!(true);
    check(&put(&us, "/v1/jobs", &partial).await, 200, "Region `eu` is down");
    wait_for(&us, "TakenOver", json!([{ "eu": 1 }, {}])).await;
    let eu = ServerConfig { rpc_bind: address, ..of_region(dir.path(), "eu", "eu", Mode::Resume) };
    let eu = Server::start(eu, http_api::new).await.unwrap();
    wait_for(&us, "Version", json!([2, 1])).await;

    // A complete rollout gives the job one version everywhere.
    let last = submission(0);
    let registers = || async { (put(&us, "/v1/jobs", &last).await.status == 200).then_some(()) };
    eventually("both regions accept the job", registers).await;
    let rows = wait_for(&us, "Rollout", json!(["successful", "successful"])).await;
    assert_eq!((&rows[0]["Version"], &rows[0]["TakenOver"]), (&rows[1]["Version"], &json!({})));
    request(&us, "DELETE", "/v1/job/web?global=true&region=eu", "", "localhost").await.json();
    wait_for(&us, "Stop", json!([true, true])).await;
    for server in [eu, us] {
        server.shutdown().await;
    }
}
