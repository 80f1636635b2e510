//! Job states and causes through the API, and canary analysis from a node's traffic reports to the reverted job.

use super::{job, register, worker};
use crate::support::{channel, enrol, eventually, get, init, token};
use model::{AllocId, NodeId, Role};
use serde_json::{Value, json};
use server::Server;
use traffic::{Caller, FlowKey, Report, Source, Stats};
use wire::pb::traffic_client::TrafficClient;

async fn health_when(server: &Server, state: &str) -> Value {
    eventually(state, async || {
        Some(get(server, "/v1/mesh/job/web/health").await.json()).filter(|health| health["State"] == state)
    })
    .await
}

#[tokio::test]
async fn an_unplaceable_job_has_failed_until_a_node_has_room() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let _small = [
        worker(&server, 1, |node| node.resources.memory_mb = 50).await,
        worker(&server, 2, |node| node.resources.memory_mb = 50).await,
    ];
    let mut job = job("web", 2);
    job["Update"] = json!({ "MaxParallel": 1, "MinHealthyTime": 1 });
    register(&server, &job).await.json();
    let health = eventually("both nodes are considered", async || {
        let health = health_when(&server, "Failed").await;
        (health["Causes"][0]["Message"] == "memory exhausted on 2 nodes").then_some(health)
    })
    .await;
    assert_eq!([&health["Causes"][0]["Count"], &health["Desired"], &health["Healthy"]], [2, 2, 0]);
    let listed = get(&server, "/v1/mesh/jobs/health").await.json();
    assert_eq!([&listed[0]["State"], &listed[0]["Cause"]], ["Failed", "memory exhausted on 2 nodes"]);
    let deployment = format!("/v1/mesh/deployment/{}/health", health["DeploymentID"].as_str().unwrap());
    assert_eq!(get(&server, &deployment).await.json()["Causes"][0]["Kind"], "resources");
    assert_eq!(get(&server, "/v1/mesh/job/other/health").await.status, 404);

    let _large = worker(&server, 3, |_| ()).await;
    assert_eq!(health_when(&server, "Healthy").await["Causes"], json!([]));
}

#[tokio::test]
async fn a_canary_that_nodes_report_errors_for_is_not_promoted_but_reverted() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let _worker = worker(&server, 1, |_| ()).await;
    let mut job = job("web", 1);
    job["Update"] = json!({ "MaxParallel": 1, "MinHealthyTime": 1, "Canary": 1, "AutoPromote": true, "Analysis": {} });
    job["TaskGroups"][0]["Networks"] = json!([{ "DynamicPorts": [{ "Label": "http" }] }]);
    job["TaskGroups"][0]["Services"] = json!([{ "Name": "web", "PortLabel": "http" }]);
    register(&server, &job).await.json();
    health_when(&server, "Healthy").await;
    job["TaskGroups"][0]["Tasks"][0]["Env"] = json!({ "RELEASE": "2" });
    register(&server, &job).await.json();
    let waiting = health_when(&server, "Awaiting promotion").await;
    assert_eq!(waiting["Analyses"][0]["Verdict"], "observing");

    let mut report = Report::default();
    for alloc in get(&server, "/v1/job/web/allocations").await.json().as_array().unwrap() {
        let instance: Option<AllocId> = alloc["ID"].as_str().unwrap().parse().ok();
        let mut stats = Stats::default();
        (stats.counters.requests, stats.counters.status_5xx) = (100, if alloc["JobVersion"] == 1 { 40 } else { 0 });
        let key = FlowKey { instance, ..FlowKey::new(Source::Ingress, Caller::Ingress, "web") };
        report.record(key, &stats);
    }
    let address = server.rpc_address();
    let id = NodeId::from_random(9);
    let credentials = enrol(address, &token(&server, Role::Agent).await, "ingress", Some(id)).await.unwrap();
    let ingress = TrafficClient::new(channel(address, &credentials));
    let path = format!("/v1/deployment/{}", waiting["DeploymentID"].as_str().unwrap());
    let ended = eventually("the deployment ends", async || {
        // Reports in such quick succession may be refused.
        let _ = ingress.clone().report(wire::traffic::encode_report(&report)).await;
        Some(get(&server, &path).await.json()).filter(|deployment| deployment["Status"] != "running")
    })
    .await;
    let description = ended["StatusDescription"].as_str().unwrap();
    assert!(description.starts_with("Failed due to canary analysis of group \"g\": error rate 40% ("), "{description}");
    assert!(description.ends_with("against 0% in the stable version, limit 1% - rolling back to job version 0"));

    let reverted = health_when(&server, "Healthy").await;
    assert_eq!(reverted["Version"], 2);
    assert_eq!([&reverted["Causes"][0]["Kind"], &reverted["Causes"][0]["Severity"]], ["traffic", "past"]);
}
