//! ACLs that are copied from an authoritative region, and what a token's holder sees of its rights and its changes.

use super::{check, job, joining, of_region};
use crate::support::*;
use config::Federation;
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};
use std::path::Path;

const DEV_RULES: &str = r#"namespace "dev" {
  policy = "write"
  variables {
    path "app" { capabilities = ["read", "write"] }
    path "logs" { capabilities = ["read"] }
  }
}"#;

/// A region that allows only `eu` to replicate from it.
async fn start(dir: &Path, region: &str) -> Server {
    let authoritative_region = Some("us".to_owned());
    let replicas = vec!["eu".to_owned()];
    let federation = Federation { authoritative_region, replicas, ..Federation::default() };
    let config = ServerConfig { acl: true.into(), federation, ..of_region(dir, region, region, Mode::init()) };
    Server::start(config, http_api::new).await.unwrap()
}

async fn as_root(server: &Server, method: &str, path: &str, body: Value) -> Reply {
    with_token(server, &root_of(server), method, path, &body).await
}

async fn read(server: &Server, token: &str, path: &str) -> Reply {
    with_token(server, token, "GET", path, &json!({})).await
}

async fn await_reply(server: &Server, token: &str, path: &str, status: u16, text: &str) {
    let matches = || async {
        let reply = read(server, token, path).await;
        (reply.status == status && reply.body.contains(text)).then_some(())
    };
    eventually(&format!("{path} answers {status} {text}"), matches).await;
}

/// Returns the secret and the accessor.
async fn create_token(server: &Server, name: &str, is_global: bool) -> (String, String) {
    let body = json!({ "Name": name, "Type": "client", "Roles": [{ "Name": "devs" }], "Global": is_global });
    let made = as_root(server, "PUT", "/v1/acl/token", body).await.json();
    (made["SecretID"].as_str().unwrap().to_owned(), made["AccessorID"].as_str().unwrap().to_owned())
}

#[tokio::test]
async fn a_global_token_works_in_listed_replicas_until_it_is_revoked_or_the_link_ends() {
    let dir = tempfile::tempdir().unwrap();
    let us = start(dir.path(), "us").await;
    let eu = start(dir.path(), "eu").await;
    let asia = start(dir.path(), "asia").await;
    as_root(&us, "PUT", "/v1/namespace/dev", json!({ "Name": "dev" })).await.json();
    assert_eq!(
        as_root(&us, "PUT", "/v1/acl/policy/dev", json!({ "Name": "dev", "Rules": DEV_RULES })).await.status,
        200
    );
    as_root(&us, "PUT", "/v1/acl/role", json!({ "Name": "devs", "Policies": [{ "Name": "dev" }] })).await.json();
    let (ann, ann_id) = create_token(&us, "ann", true).await;
    let (local, _) = create_token(&us, "local", false).await;
    check(&get(&eu, "/v1/acl/replication").await, 200, "\"Running\":false");
    for other in [&eu, &asia] {
        let made = as_root(&us, "PUT", "/v1/mesh/tokens", json!({ "Role": "region" })).await.json();
        as_root(other, "PUT", "/v1/mesh/regions", joining(&us, made["Token"].as_str().unwrap())).await.json();
    }
    let jobs = "/v1/jobs?namespace=dev";
    await_reply(&eu, &ann, jobs, 200, "[]").await;
    await_reply(&eu, "", "/v1/acl/replication", 200, "\"Running\":true").await;
    await_reply(&asia, "", "/v1/acl/replication", 200, "federation.replicas").await;
    check(&read(&asia, &ann, jobs).await, 403, "ACL token not found");
    check(&read(&eu, &local, jobs).await, 403, "ACL token not found");

    // Only a global token travels with a request, and only between the authoritative region and its replicas.
    check(&read(&eu, &ann, &format!("{jobs}&region=us")).await, 200, "[]");
    check(&read(&us, &ann, &format!("{jobs}&region=eu")).await, 200, "[]");
    check(&read(&us, &ann, &format!("{jobs}&region=asia")).await, 403, "the request has no token");
    check(&read(&us, &local, &format!("{jobs}&region=eu")).await, 403, "the request has no token");
    check(&as_root(&eu, "DELETE", "/v1/acl/policy/dev", json!({})).await, 400, "-region us");
    check(
        &as_root(&eu, "PUT", "/v1/acl/token", json!({ "Type": "management", "Global": true })).await,
        400,
        "-region us",
    );

    explains_rights(&eu, &ann, &ann_id).await;
    attributes_changes(&eu, &ann, &ann_id).await;

    let (bob, _) = create_token(&us, "bob", true).await;
    let (of_eu, _) = create_token(&eu, "of eu", false).await;
    assert_eq!(as_root(&us, "DELETE", &format!("/v1/acl/token/{ann_id}"), json!({})).await.status, 200);
    await_reply(&eu, &ann, jobs, 403, "ACL token not found").await;
    us.shutdown().await;
    await_reply(&eu, "", "/v1/acl/replication", 200, "\"Running\":false").await;
    check(&read(&eu, &bob, jobs).await, 200, "web");
    as_root(&eu, "DELETE", "/v1/mesh/region/us", json!({})).await.json();
    await_reply(&eu, &bob, jobs, 403, "ACL token not found").await;
    check(&read(&eu, &of_eu, jobs).await, 200, "web");
    for server in [eu, asia] {
        server.shutdown().await;
    }
}

async fn explains_rights(server: &Server, token: &str, accessor: &str) {
    let explained = read(server, token, "/v1/acl/explain?action=submit-job&namespace=dev").await.json();
    assert_eq!((&explained["Allowed"], &explained["Rule"]), (&json!(true), &json!("namespace \"dev\"")));
    assert_eq!(explained["Sources"], json!([{ "Policy": "policy \"dev\"", "Direct": false, "Roles": ["devs"] }]));
    let other = format!("/v1/acl/explain?action=variables:write&name=logs&namespace=dev&accessor={accessor}");
    check(&read(server, &root_of(server), &other).await, 200, "does not grant it");
    check(&read(server, "", &other).await, 403, "acl:read");
    check(&read(server, token, "/v1/mesh/consul/acl/explain?action=key:read&name=a").await, 200, "no rule grants it");
    check(&read(server, token, "/v1/acl/explain?action=fly").await, 400, "unknown action");
}

async fn attributes_changes(server: &Server, token: &str, accessor: &str) {
    with_token(server, token, "PUT", "/v1/jobs?namespace=dev", &job("eu")).await.json();
    as_root(server, "DELETE", "/v1/job/web?namespace=dev", json!({})).await.json();
    let changes = &read(server, token, "/v1/job/web/versions?namespace=dev").await.json()["Changes"];
    assert_eq!((&changes[0]["Action"], &changes[0]["Author"]["ID"]), (&json!("submitted"), &json!(accessor)));
    assert_eq!((&changes[1]["Action"], &changes[1]["Author"]["Label"]), (&json!("stopped"), &json!("root")));

    for (path, value) in [("app", "old"), ("app", "new"), ("logs", "old"), ("logs", "new")] {
        as_root(server, "PUT", &format!("/v1/var/{path}?namespace=dev"), json!({ "Items": { "k": value } }))
            .await
            .json();
    }
    let revert = async |query: &str| {
        with_token(server, token, "PUT", &format!("/v1/var-revert/{query}&namespace=dev"), &json!({})).await
    };
    let reverted = revert("app?version=0").await.json();
    assert_eq!((&reverted["Items"]["k"], &reverted["Version"]), (&json!("old"), &json!(2)));
    assert_eq!(reverted["ModifiedBy"]["Name"], "ann");
    check(&revert("app?version=9").await, 404, "not kept");
    check(&revert("app?version=0&cas=1").await, 409, "ModifyIndex");
    check(&read(server, token, "/v1/var-history/app?namespace=dev&version=1").await, 200, "\"k\":\"new\"");
    let listed = read(server, token, "/v1/var-history/logs?namespace=dev").await.json();
    assert!(listed[1]["ModifiedBy"]["Kind"] == "root" && listed[1].get("Items").is_none(), "{listed}");
    check(&read(server, token, "/v1/var-history/logs?namespace=dev&version=0").await, 403, "variables:write");
}
