//! The sorted lists under `/v1/mesh/list/`, and the pages of other lists.

use super::{job, register, worker};
use crate::support::{config, eventually, get, init, root_of, with_token};
use serde_json::{Value, json};
use server::{Mode, Server};

/// One field of each row.
fn column(list: &Value, field: &str) -> Value {
    list["Rows"].as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

#[tokio::test]
async fn allocations_are_selected_sorted_and_paged() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let _worker = worker(&server, 1, |_| ()).await;
    let evaluation = register(&server, &job("web", 3)).await.json()["EvalID"].as_str().unwrap().to_owned();
    register(&server, &job("api", 1)).await.json();
    let list = async |query: &str| get(&server, &format!("/v1/mesh/list/allocations?{query}")).await;
    eventually("all run", async || (list("").await.json()["Statuses"] == json!({ "running": 4 })).then_some(())).await;

    let page = list("job=web&sort=group&reverse=true&offset=1&limit=5").await.json();
    assert_eq!((column(&page, "Index"), &page["Total"]), (json!([1, 0]), &json!(3)));
    assert_eq!(column(&list("search=AP").await.json(), "JobID"), json!(["api"]));
    let deployment = get(&server, "/v1/job/api/deployment").await.json()["ID"].as_str().unwrap().to_owned();
    for (query, total) in [
        (format!("node={}", page["Rows"][0]["NodeID"].as_str().unwrap()), 4),
        (format!("node={evaluation}"), 0),
        (format!("evaluation={evaluation}"), 3),
        (format!("deployment={deployment}"), 1),
    ] {
        assert_eq!(list(&query).await.json()["Total"], total, "{query}");
    }
    for query in ["node=n1", "sort=age", "limit=1001", "offset=-1", "per_page=5"] {
        assert_eq!(list(query).await.status, 400, "{query}");
    }
}

#[tokio::test]
async fn a_page_names_the_next_one_in_any_alphabet() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    for name in ["api", "büro"] {
        register(&server, &job(name, 0)).await.json();
    }
    let page = get(&server, "/v1/jobs?per_page=1").await;
    assert!(page.header("X-Nomad-NextToken").is_some_and(|token| token.contains("büro")), "{}", page.head);
}

#[tokio::test]
async fn rows_counts_and_causes_follow_the_token() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", Mode::init());
    config.acl = true.into();
    let server = Server::start(config, http_api::new).await.unwrap();
    let _worker = worker(&server, 1, |_| ()).await;
    let root = root_of(&server);
    let write = async |path: &str, body: Value| with_token(&server, &root, "PUT", path, &body).await.json();
    for namespace in ["hidden", "listed", "read"] {
        write("/v1/namespace", json!({ "Name": namespace })).await;
        // The node has room for two allocations of each job, and for no group of this size.
        let mut job = job("web", 2);
        let mut large = job["TaskGroups"][0].clone();
        (large["Name"], large["Tasks"][0]["Resources"]["MemoryMB"]) = (json!("large"), json!(9000));
        job["TaskGroups"].as_array_mut().unwrap().push(large);
        job["Namespace"] = json!(namespace);
        write("/v1/jobs", json!({ "Job": job })).await;
    }
    let rules = "namespace \"listed\" { capabilities = [\"list-jobs\"] }\nnamespace \"read\" { policy = \"read\" }";
    write("/v1/acl/policy/some", json!({ "Rules": rules })).await;
    let token = write("/v1/acl/token", json!({ "Type": "client", "Policies": ["some"] })).await;
    let token = token["SecretID"].as_str().unwrap();
    let list = async |token: &str, path: &str| {
        with_token(&server, token, "GET", &format!("/v1/mesh/list/{path}"), &Value::Null).await
    };
    eventually("all jobs are partly placed", async || {
        (list(&root, "jobs?namespace=*").await.json()["Statuses"] == json!({ "Degraded": 3 })).then_some(())
    })
    .await;

    let jobs = list(token, "jobs?namespace=*&sort=namespace").await.json();
    assert_eq!(column(&jobs, "Namespace"), json!(["listed", "read"]));
    assert_eq!(column(&jobs, "Cause"), json!(["", "memory exhausted on 1 node"]));
    assert_eq!(jobs["Statuses"], json!({ "Degraded": 2 }));
    for kind in ["allocations", "evaluations"] {
        let namespaces = column(&list(token, &format!("{kind}?namespace=*")).await.json(), "Namespace");
        let namespaces = namespaces.as_array().unwrap();
        assert!(!namespaces.is_empty() && namespaces.iter().all(|name| name == "read"), "{kind}: {namespaces:?}");
        assert_eq!(list(token, &format!("{kind}?namespace=listed")).await.status, 403);
    }
}
