//! Operations on jobs: planning, dispatching, restarting and garbage collection.

use crate::fixtures::{JOB, register};
use crate::support::{eventually, get, init, put, request};
use serde_json::json;

#[tokio::test]
async fn a_plan_accounts_for_scaled_counts() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let text = JOB.replace("count = 2", "scaling {\nmin = 1\nmax = 5\n}");
    let parsed = put(&server, "/v1/jobs/parse", &json!({ "JobHCL": text })).await.json();
    let job = json!({ "Job": parsed, "Diff": true });
    put(&server, "/v1/jobs", &job).await.json();
    let policy = get(&server, "/v1/scaling/policies").await.json()[0]["ID"].as_str().unwrap().to_owned();
    let search = json!({ "Prefix": policy[..8], "Context": "scaling_policy" });
    let found = put(&server, "/v1/search", &search).await.json()["Matches"].clone();
    assert_eq!(found, json!({ "scaling_policy": [policy] }));
    put(&server, "/v1/job/web/scale", &json!({ "Count": 4, "Target": { "Group": "app" } })).await.json();
    let planned = put(&server, "/v1/job/web/plan", &job).await.json();
    assert_eq!(planned["Diff"]["Type"], "None", "{planned}");
    put(&server, "/v1/jobs", &job).await.json();
    assert_eq!(get(&server, "/v1/job/web").await.json()["TaskGroups"][0]["Count"], 4);
    server.shutdown().await;
}

/// Tests parameterized and periodic jobs, and requests for jobs other than registration.
#[tokio::test]
async fn jobs_are_dispatched_restarted_and_garbage_collected() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let task = json!({ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" } });
    let job = |id: &str, more: serde_json::Value| {
        let mut job = json!({ "ID": id, "Type": "batch", "TaskGroups": [{ "Name": "g", "Tasks": [task] }] });
        more.as_object().unwrap().iter().for_each(|(key, value)| job[key] = value.clone());
        json!({ "Job": job })
    };
    let rule = json!({ "Payload": "required", "MetaRequired": ["day"] });
    let registered = put(&server, "/v1/jobs", &job("etl", json!({ "ParameterizedJob": rule }))).await;
    assert_eq!((registered.status, registered.json()["EvalID"].as_str()), (200, Some("")), "{}", registered.body);
    let dispatch = |token: &str, meta: serde_json::Value| {
        let path = format!("/v1/job/etl/dispatch?idempotency_token={token}");
        let body = json!({ "Payload": "aGVsbG8=", "Meta": meta });
        let server = &server;
        async move { put(server, &path, &body).await }
    };
    let refused = dispatch("", json!({})).await;
    assert!(refused.status == 400 && refused.body.contains("day"), "{}", refused.body);
    let first = dispatch("a", json!({ "day": "monday" })).await.json();
    let again = dispatch("a", json!({ "day": "monday" })).await.json();
    let other = dispatch("b", json!({ "day": "tuesday" })).await.json();
    assert_eq!(first["DispatchedJobID"], again["DispatchedJobID"]);
    assert_ne!(first["DispatchedJobID"], other["DispatchedJobID"]);
    let id = first["DispatchedJobID"].as_str().unwrap().replace('/', "%2F");
    let child = get(&server, &format!("/v1/job/{id}")).await.json();
    assert_eq!((child["ParentID"].as_str(), child["Meta"]["day"].as_str()), (Some("etl"), Some("monday")), "{child}");
    let unescaped = format!("/v1/job/{}", id.replace("%2F", "/"));
    assert_eq!(get(&server, &unescaped).await.json()["ID"], child["ID"], "as clients ask that do not escape");
    // Without a node, their evaluations wait for capacity.
    eventually("both wait for a node", || async {
        let summary = get(&server, "/v1/job/etl/summary").await.json();
        (summary["Children"]["Pending"] == 2).then_some(())
    })
    .await;
    let listed = async |path: &str| get(&server, path).await.json().as_array().unwrap().len();
    assert_eq!((listed("/v1/jobs").await, listed("/v1/jobs?include_children=false").await), (3, 1));

    let wrong = job("cron", json!({ "Periodic": { "Enabled": true, "Specs": ["61 * * * *"] } }));
    for path in ["/v1/jobs", "/v1/job/cron/plan"] {
        let refused = put(&server, path, &wrong).await;
        assert!(refused.status == 400 && refused.body.contains("crons"), "{path}: {}", refused.body);
    }
    let every_second = json!({ "Enabled": true, "Specs": ["* * * * * * *"], "TimeZone": "Europe/Berlin" });
    let registered = put(&server, "/v1/jobs", &job("cron", json!({ "Periodic": every_second }))).await;
    assert_eq!(registered.status, 200, "{}", registered.body);
    eventually("the calendar launches it", || async {
        let jobs = get(&server, "/v1/jobs?prefix=cron%2Fperiodic-").await.json();
        (jobs.as_array()?.len() >= 2).then_some(())
    })
    .await;
    let forced = put(&server, "/v1/job/cron/periodic/force", &json!({})).await;
    assert!(forced.status == 200 && forced.json()["EvalID"].is_string(), "{}", forced.body);
    request(&server, "DELETE", "/v1/job/cron", "", "localhost").await.json();

    register(&server).await;
    let restarted = put(&server, "/v1/mesh/job/web/restart", &json!({})).await;
    assert_eq!(restarted.status, 200, "{}", restarted.body);
    assert_eq!(get(&server, "/v1/job/web").await.json()["Version"], 1);
    assert_eq!(put(&server, "/v1/job/web/stable", &json!({ "JobVersion": 0, "Stable": true })).await.status, 200);
    assert_eq!(put(&server, "/v1/job/web/evaluate", &json!({ "JobID": "web" })).await.status, 200);
    assert_eq!(put(&server, "/v1/job/etl/evaluate", &json!({ "JobID": "etl" })).await.status, 400);

    // Garbage collection on request removes stopped jobs and their children, but no jobs that still wait.
    request(&server, "DELETE", "/v1/job/etl", "", "localhost").await.json();
    request(&server, "DELETE", &format!("/v1/job/{id}"), "", "localhost").await.json();
    eventually("the dispatched job is forgotten", || async {
        put(&server, "/v1/system/gc", &json!({})).await;
        (get(&server, &format!("/v1/job/{id}")).await.status == 404).then_some(())
    })
    .await;
    assert_eq!(get(&server, "/v1/job/web").await.status, 200);
    server.shutdown().await;
}
