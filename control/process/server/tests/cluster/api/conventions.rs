//! What all routes have in common: blocking queries, filters, size limits and the conventions of Nomad's API.

use crate::fixtures::{JOB, agent, delete, register};
use crate::support::{self, FakeAgent, config, eventually, get, init, node, put, request, token};
use model::{NodeId, Role};
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};
use std::time::Duration;
use wire::session::ServerMessage;

#[tokio::test]
async fn a_blocking_query_for_one_node_or_job_ignores_other_changes() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let mut sessions = Vec::new();
    for name in ["one", "other"] {
        let (credentials, id) = agent(&server, name).await;
        let address = std::net::Ipv4Addr::new(10, 0, 0, name.len() as u8).into();
        let node = model::Node { address, ..node(id, name, 1) };
        let mut session = FakeAgent::open(server.rpc_address(), &credentials, node).await.unwrap();
        let text = session.next().await.unwrap();
        assert!(matches!(text, ServerMessage::Welcome { .. }), "{text:?}");
        sessions.push((session, id));
    }
    let close = async |id: NodeId| {
        let body = json!({ "Eligibility": "ineligible" });
        put(&server, &format!("/v1/node/{id}/eligibility"), &body).await.json();
    };
    let one = sessions[0].1;
    let other = sessions[1].1;
    let index = get(&server, &format!("/v1/node/{one}")).await.json()["ModifyIndex"].as_u64().unwrap();
    let path = format!("/v1/node/{one}?index={index}&wait=60s");
    let (seen, ()) = tokio::join!(get(&server, &path), async {
        close(other).await;
        close(one).await;
    });
    assert_eq!(seen.json()["SchedulingEligibility"], "ineligible");

    register(&server).await;
    let other_job = JOB.replace("\"web\"", "\"other\"");
    let other_job = put(&server, "/v1/jobs/parse", &json!({ "JobHCL": other_job, "Canonicalize": true })).await.json();
    let other_job = json!({ "Job": other_job });
    let follow = async {
        let mut index = "0".to_owned();
        loop {
            let job = get(&server, &format!("/v1/job/web?index={index}&wait=60s")).await;
            if job.json()["Stop"] == true {
                return;
            }
            job.header("x-nomad-index").unwrap().clone_into(&mut index);
        }
    };
    // Registering another job does not change this job's index.
    eventually("its index stays", || async {
        let index = async || get(&server, "/v1/job/web").await.header("x-nomad-index").map(str::to_owned);
        let before = index().await;
        put(&server, "/v1/jobs", &other_job).await.json();
        (index().await == before).then_some(())
    })
    .await;
    let stop = async { request(&server, "DELETE", "/v1/job/web", "", "localhost").await.json() };
    tokio::time::timeout(support::TIMEOUT, async { tokio::join!(follow, stop) })
        .await
        .expect("the agent is told to stop it");
    server.shutdown().await;
}

#[tokio::test]
async fn http_follows_nomads_conventions() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let check = |reply: support::Reply, status: u16, text: &str| {
        assert_eq!(reply.status, status, "{}", reply.body);
        assert!(reply.body.contains(text), "{}", reply.body);
        assert!(reply.header("content-type").unwrap().starts_with("text/plain"));
    };
    check(get(&server, "/v1/nonsense").await, 404, "no such route");
    assert_eq!(get(&server, "/v1/acl/auth-methods").await.json(), json!([]));
    check(put(&server, "/v1/acl/auth-method", &json!({})).await, 400, "invalid auth method");
    check(put(&server, "/v1/acl/token/onetime", &json!({})).await, 400, "ACL support disabled");
    check(put(&server, "/v1/deployment/unblock/1", &json!({})).await, 404, "deployment not found");
    let gone = delete(&server, "/v1/connect/intentions/exact?source=web&destination=db").await;
    assert_eq!((gone.status, gone.body.trim()), (200, "true"), "as in Consul");
    assert_eq!(get(&server, "/v1/acl/policy/self").await.json(), json!([]));
    check(put(&server, "/v1/job/web/dispatch", &json!({})).await, 404, "job not found");
    check(get(&server, "/v1/job/web").await, 404, "job not found");
    check(get(&server, "/v1/allocation/00000000-0000-0000-0000-000000000000").await, 404, "alloc not found");
    check(put(&server, "/v1/jobs", &json!({})).await, 400, "Job must be specified");
    check(
        put(&server, "/v1/jobs", &json!({ "Job": { "ID": "x", "Periodic": { "Spec": "* * * * *" } } })).await,
        400,
        "periodic",
    );
    check(put(&server, "/v1/jobs", &json!({ "Job": { "ID": "x", "Stop": true } })).await, 400, "Job.TaskGroups");
    check(get(&server, "/v1/jobs?region=eu").await, 500, "No path to region");
    check(request(&server, "PUT", "/v1/jobs", "{", "127.0.0.1").await, 400, "JSON");
    check(request(&server, "PATCH", "/v1/jobs", "", "127.0.0.1").await, 405, "Invalid method");
    check(request(&server, "GET", "/v1/jobs", "", "evil.example").await, 403, "localhost");
    check(put(&server, "/v1/mesh/tokens", &json!({ "Role": "king" })).await, 400, "expected server, agent or region");
    check(put(&server, "/v1/agent/force-leave?node=s1", &json!({})).await, 400, "raft remove-peer");
    check(put(&server, "/v1/jobs/parse", &json!({ "JobHCL": "job \"x\" {" })).await, 400, "job:");
    let named = JOB.replace("name = \"web\"", "name = \"web-${NOMAD_NAMESPACE}\"");
    let parsed = put(&server, "/v1/jobs/parse?namespace=dev", &json!({ "JobHCL": named })).await.json();
    assert_eq!(parsed["TaskGroups"][0]["Services"][0]["Name"], "web-dev", "{parsed}");
    assert_eq!((&parsed["Region"], &parsed["Priority"]), (&Value::Null, &Value::Null), "the job file has none");
    assert_eq!(request(&server, "PUT", "/v1/jobs", &"x".repeat(2 << 20), "127.0.0.1").await.status, 413);

    let empty = get(&server, "/v1/jobs?pretty").await;
    assert_eq!(empty.json(), json!([]));
    assert_eq!(empty.header("x-nomad-index"), Some("1"));
    assert_eq!(empty.header("x-nomad-knownleader"), Some("true"));
    assert_eq!(empty.header("x-nomad-lastcontact"), Some("0"));
    let leader = get(&server, "/v1/status/leader").await.json();
    assert_eq!(leader, json!(server.rpc_address().to_string()));
    assert_eq!(get(&server, "/v1/agent/members").await.json()["Members"][0]["Status"], "alive");

    // A blocking query returns when something changes, and not before.
    let (listed, ()) = tokio::join!(get(&server, "/v1/jobs?index=1&wait=10s"), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        register(&server).await;
    });
    assert_eq!(listed.json()[0]["ID"], "web");
    let index: u64 = listed.header("x-nomad-index").unwrap().parse().unwrap();
    let started = tokio::time::Instant::now();
    get(&server, "/v1/vars?index=1&wait=300ms").await.json();
    assert!(started.elapsed() >= Duration::from_millis(300));
    // An index above the current one is answered at once. A client may have it from before the cluster was
    // restored to an older state, and would wait in vain.
    let ahead = format!("/v1/jobs?index={}&wait=60s", index + 1000);
    tokio::time::timeout(support::TIMEOUT, get(&server, &ahead)).await.expect("an answer at once").json();
    assert_eq!(get(&server, "/v1/jobs?prefix=nope").await.json(), json!([]));

    // As in Go, field names are not case-sensitive, and null counts as missing.
    let server_ref = &server;
    let search =
        |path: &'static str, body: Value| async move { put(server_ref, path, &body).await.json()["Matches"].clone() };
    assert_eq!(
        search("/v1/search", json!({ "prefix": "we", "CONTEXT": "jobs", "Other": null })).await,
        json!({ "jobs": ["web"] })
    );
    assert_eq!(search("/v1/search", json!({ "Prefix": "eb", "Context": "jobs" })).await, json!({ "jobs": [] }));
    put(&server, "/v1/var/shop/db", &json!({ "Items": { "user": "root" } })).await.json();
    for (context, prefix, found) in [("vars", "shop/", "shop/db"), ("namespaces", "def", "default")] {
        let matches = search("/v1/search", json!({ "Prefix": prefix, "Context": context })).await;
        assert_eq!(matches, json!({ context: [found] }));
    }
    let found = search("/v1/search/fuzzy", json!({ "Text": "SLEEP", "Context": "jobs" })).await;
    assert_eq!(found["commands"][0], json!({ "ID": "/bin/sleep", "Scope": ["default", "web", "app", "server"] }));
    let eval = get(&server, "/v1/evaluations").await.json()[0]["ID"].as_str().unwrap().to_owned();
    assert_eq!(search("/v1/search", json!({ "Prefix": eval[..11], "Context": "all" })).await["evals"], json!([eval]));
    // The job's evaluation, and the blocked one that waits for capacity.
    eventually("both are counted", || async {
        (get(&server, "/v1/evaluations/count").await.json()["Count"] == 2).then_some(())
    })
    .await;
    let version = get(&server, "/v1/job/web/versions").await.json()["Versions"][0].clone();
    for pointer in ["CreateIndex", "ModifyIndex", "JobModifyIndex", "Status", "StatusDescription"] {
        assert!(!version[pointer].is_null(), "Go's clients read through {pointer}");
    }
    let listed = get(&server, "/v1/jobs/statuses").await.json();
    assert_eq!((&listed[0]["ID"], &listed[0]["GroupCountSum"]), (&json!("web"), &json!(2)), "{listed}");
    let others = json!({ "Jobs": [{ "id": "other", "namespace": "default" }] });
    assert_eq!(put(&server, "/v1/jobs/statuses", &others).await.json(), json!([]));
    assert_eq!(put(&server, "/v1/jobs/statuses?filter=ID%3D%3Dnone", &json!({})).await.json(), json!([]));
    check(get(&server, "/v1/job/web/submission?version=0").await, 404, "job source not found");
    let job = put(&server, "/v1/jobs/parse", &json!({ "JobHCL": JOB, "Variables": "other = 1" })).await.json();
    let source = json!({ "Source": JOB, "Format": "hcl2", "VariableFlags": null });
    put(&server, "/v1/jobs", &json!({ "Job": job, "Submission": source })).await.json();
    assert_eq!(get(&server, "/v1/job/web/submission").await.json()["Source"], JOB);
    let revert = json!({ "JobVersion": 0, "EnforcePriorVersion": 77 });
    check(put(&server, "/v1/job/web/revert", &revert).await, 400, "enforcing version 77");
    let stale_index = json!({ "Job": { "ID": "web" }, "EnforceIndex": true, "JobModifyIndex": 1 });
    assert!(matches!(put(&server, "/v1/jobs", &stale_index).await.status, 400 | 409));

    let stopped = request(&server, "DELETE", "/v1/job/web?purge=true", "", "localhost").await.json();
    assert!(stopped["EvalID"].is_string());
    eventually("the purged job is gone", || async { (get(&server, "/v1/job/web").await.status == 404).then_some(()) })
        .await;
    server.shutdown().await;
}

#[tokio::test]
async fn the_request_size_limit_is_per_server_whoever_leads() {
    let dir = tempfile::tempdir().unwrap();
    let leader = init(dir.path()).await;
    let mode = Mode::Join { servers: vec![leader.rpc_address()], token: token(&leader, Role::Server).await };
    let roomy = ServerConfig { request_bytes_max: 4 << 20, ..config(dir.path(), "s2", mode) };
    let follower = Server::start(roomy, http_api::new).await.unwrap();
    // Five values of 480 KiB each.
    let value = "A".repeat(640 << 10);
    let set = |number| json!({ "KV": { "Verb": "set", "Key": format!("k{number}"), "Value": value } });
    let steps = json!((0..5).map(set).collect::<Vec<_>>());
    // The second request does not say how long it is.
    let chunk = format!("{:x}\r\n{steps}\r\n0\r\n\r\n", steps.to_string().len());
    for (host, body) in [("127.0.0.1", steps.to_string()), ("127.0.0.1\r\nTransfer-Encoding: chunked", chunk)] {
        let refused = request(&leader, "PUT", "/v1/txn", &body, host).await;
        assert_eq!(refused.status, 413);
        assert!(refused.body.contains("`http_max_req_len`"), "{}", refused.body);
    }
    let accepted = put(&follower, "/v1/txn", &steps).await;
    assert_eq!(accepted.status, 200, "{}", accepted.body);
    assert_eq!(get(&leader, "/v1/kv/k4?raw").await.body.len(), 480 << 10);
    tokio::join!(follower.shutdown(), leader.shutdown());

    let endless = ServerConfig { request_bytes_max: 1 << 30, ..config(dir.path(), "s3", Mode::init()) };
    let error = Server::start(endless, http_api::new).await.err().unwrap().to_string();
    assert!(error.contains("http_max_req_len must be from"), "{error}");
}

#[tokio::test]
async fn a_filter_may_ask_for_what_lists_leave_out() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let (credentials, id) = agent(&server, "one").await;
    let mut described = node(id, "one", 1);
    described.attributes.insert("os.name".to_owned(), "debian".to_owned());
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, described).await.unwrap();
    session.next().await.unwrap();
    let task = json!({ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" } });
    for (id, team) in [("web", "shop"), ("db", "data")] {
        // As in Go, field names are not case-sensitive.
        let job = json!({ "id": id, "meta": { "team": team }, "taskGroups": [{ "name": "g", "tasks": [task] }] });
        put(&server, "/v1/jobs", &json!({ "job": job })).await.json();
    }
    let rows = async |path: &str| get(&server, path).await.json().as_array().unwrap().clone();
    for (filter, expect) in [("Meta.team==shop", "web"), ("Meta.team!=shop", "db")] {
        let found = rows(&format!("/v1/jobs?filter={filter}")).await;
        assert!(found.len() == 1 && found[0]["ID"] == expect && found[0]["Meta"].is_null(), "{filter}: {found:?}");
    }
    assert_eq!(rows("/v1/jobs?meta=true&prefix=web").await[0]["Meta"], json!({ "team": "shop" }));
    let attribute = "Attributes%5B%22kernel.name%22%5D";
    assert_eq!(rows(&format!("/v1/nodes?filter={attribute}!=linux")).await, Vec::<Value>::new());
    let found = rows(&format!("/v1/nodes?os=true&filter={attribute}==linux")).await;
    assert_eq!(found[0]["Attributes"], json!({ "os.name": "debian" }));
    server.shutdown().await;
}
