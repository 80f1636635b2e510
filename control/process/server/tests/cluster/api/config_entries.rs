//! Config entries on a server: check-and-set, concurrent writes, namespaces, permissions, and the two views of
//! intentions.

use crate::support::*;
use config::AclConfig;
use model::Role;
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};

const DEFAULTS: &str = "/v1/config/service-defaults";
const INTENTIONS: &str = "/v1/config/service-intentions/db";

fn entry(kind: &str, name: &str, mut fields: Value) -> Value {
    (fields["Kind"], fields["Name"]) = (kind.into(), name.into());
    fields
}

fn http(name: &str) -> Value {
    entry("service-defaults", name, json!({ "Protocol": "http" }))
}

fn redirect(from: &str, to: &str) -> Value {
    entry("service-resolver", from, json!({ "Redirect": { "Service": to } }))
}

async fn delete(server: &Server, path: &str) -> Reply {
    request(server, "DELETE", path, "", "localhost").await
}

#[track_caller]
fn expect(reply: &Reply, status: u16, text: &str) {
    assert!(reply.status == status && reply.body.contains(text), "{} {}", reply.status, reply.body);
}

#[tokio::test]
async fn entries_are_written_as_a_whole_and_with_check_and_set() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let written =
        put(&server, "/v1/config?cas=0", &entry("service-defaults", "web", json!({ "external_sni": "a" }))).await;
    assert_eq!(written.header("warning"), Some("299 - \"ExternalSNI is stored but has no effect\""));
    expect(&put(&server, "/v1/config?cas=0", &http("web")).await, 200, "false");
    let index = get(&server, &format!("{DEFAULTS}/web")).await.json()["ModifyIndex"].clone();
    let blocking = format!("{DEFAULTS}?index={index}&wait=20s");
    let conditional = format!("/v1/config?cas={index}");
    let update = http("web");
    let (listed, replaced) = tokio::join!(get(&server, &blocking), put(&server, &conditional, &update));
    expect(&replaced, 200, "true");
    assert_eq!(listed.json()[0]["Protocol"], "http");
    expect(&delete(&server, &format!("{DEFAULTS}/web?cas={index}")).await, 200, "false");

    expect(&put(&server, "/v1/config", &entry("service-router", "web", json!({}))).await, 200, "true");
    expect(&delete(&server, &format!("{DEFAULTS}/web")).await, 400, "other entries depend on it");
    assert_eq!(get(&server, "/v1/discovery-chain/web").await.json()["Chain"]["StartNode"], "router:web.default");

    // Each is valid by itself, so only the check-and-set on the table keeps the circle from closing.
    let circle: Vec<Value> = (0..8).map(|at| redirect(&format!("s{at}"), &format!("s{}", (at + 1) % 8))).collect();
    let replies = futures::future::join_all(circle.iter().map(|entry| put(&server, "/v1/config", entry))).await;
    let refused: Vec<&Reply> = replies.iter().filter(|reply| reply.status != 200).collect();
    assert_eq!(refused.len(), 1);
    expect(refused[0], 400, "circular resolver redirect");

    expect(&put(&server, "/v1/config?ns=blue", &http("web")).await, 400, "blue");
    expect(&put(&server, "/v1/namespace/blue", &json!({ "Name": "blue" })).await, 200, "");
    expect(&put(&server, "/v1/config?ns=blue", &http("web")).await, 200, "true");
    for (query, count) in [("", 1), ("?ns=blue", 1), ("?namespace=*", 2), ("?ns=red", 0)] {
        assert_eq!(
            get(&server, &format!("{DEFAULTS}{query}")).await.json().as_array().unwrap().len(),
            count,
            "{query}"
        );
    }
    server.shutdown().await;
}

#[tokio::test]
async fn intentions_and_their_entry_are_two_views_of_one_set() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let exact = |source: &str| format!("/v1/connect/intentions/exact?source={source}&destination=db");
    let sources = async || {
        let entry = get(&server, INTENTIONS).await.json();
        entry["Sources"].as_array().unwrap().iter().map(|source| source["Name"].clone()).collect::<Vec<_>>()
    };
    for source in ["api", "batch"] {
        expect(&put(&server, &exact(source), &json!({ "Action": "allow", "Meta": { "a": "b" } })).await, 200, "true");
    }
    let before = get(&server, &exact("api")).await.json();
    let mut changed = get(&server, INTENTIONS).await.json();
    let permissions = json!([{ "Action": "allow", "HTTP": { "PathPrefix": "/v1" } }]);
    changed["Sources"][1] = json!({ "Name": "web", "Permissions": permissions });
    changed["Meta"] = json!({ "team": "shop" });
    expect(&put(&server, "/v1/config", &changed).await, 400, "incompatible with L7");
    expect(&put(&server, &exact("web"), &json!({ "Permissions": permissions })).await, 400, "incompatible with L7");
    assert_eq!(sources().await, ["api", "batch"], "nothing of a refused entry is applied");

    expect(&put(&server, "/v1/config", &http("db")).await, 200, "true");
    expect(&put(&server, "/v1/config", &changed).await, 200, "true");
    assert_eq!(sources().await, ["api", "web"]);
    assert_eq!(get(&server, &exact("api")).await.json(), before, "an unchanged source keeps its id and indexes");
    let web = get(&server, &exact("web")).await.json();
    assert_eq!((&web["Permissions"], &web["Action"]), (&permissions, &Value::Null));
    expect(&get(&server, "/v1/connect/intentions/check?source=web&destination=db").await, 200, "false");
    expect(&delete(&server, &format!("{DEFAULTS}/db")).await, 400, "incompatible with L7");

    let read = get(&server, INTENTIONS).await.json();
    expect(&delete(&server, &exact("api")).await, 200, "true");
    expect(&put(&server, &format!("/v1/config?cas={}", read["ModifyIndex"]), &read).await, 200, "false");
    assert_eq!(get(&server, INTENTIONS).await.json()["Meta"]["team"], "shop");
    expect(&delete(&server, &exact("web")).await, 200, "true");
    expect(&get(&server, INTENTIONS).await, 404, "Config entry not found");
    expect(&put(&server, &exact("api"), &json!({ "Action": "deny" })).await, 200, "true");
    assert!(get(&server, INTENTIONS).await.json()["Meta"].is_null(), "the entry went with its last source");
    expect(&delete(&server, INTENTIONS).await, 200, "{}");
    assert_eq!(get(&server, "/v1/connect/intentions").await.json(), json!([]));
    server.shutdown().await;
}

#[tokio::test]
async fn each_kind_needs_its_rule() {
    let dir = tempfile::tempdir().unwrap();
    let acl = AclConfig { nomad: Some(true), ..AclConfig::default() };
    let server =
        Server::start(ServerConfig { acl, ..config(dir.path(), "s1", Mode::init()) }, http_api::new).await.unwrap();
    let root = root_of(&server);
    let entries = [
        http("db"),
        redirect("old", "secret"),
        entry("service-intentions", "db", json!({ "Sources": [{ "Name": "web", "Action": "allow" }] })),
        entry("terminating-gateway", "db", json!({})),
        entry("proxy-defaults", "global", json!({})),
    ];
    let owner = "service \"db\" { policy = \"write\" }\nservice \"old\" { policy = \"write\" }";
    for (name, rules, expected) in [
        ("owner", owner, [200, 403, 403, 403, 403]),
        ("all", "service_prefix \"\" {\npolicy = \"write\"\nintentions = \"write\"\n}", [200, 200, 200, 403, 403]),
        ("mesh", "mesh = \"write\"", [403, 403, 403, 200, 200]),
    ] {
        with_token(&server, &root, "PUT", &format!("/v1/acl/policy/{name}"), &json!({ "Name": name, "Rules": rules }))
            .await;
        let created =
            with_token(&server, &root, "PUT", "/v1/acl/token", &json!({ "Type": "client", "Policies": [name] })).await;
        let secret = created.json()["SecretID"].as_str().unwrap().to_owned();
        for (entry, status) in entries.iter().zip(expected) {
            assert_eq!(
                with_token(&server, &secret, "PUT", "/v1/config", entry).await.status,
                status,
                "{name}: {entry}"
            );
        }
    }
    assert_eq!(get(&server, DEFAULTS).await.json(), json!([]));
    for path in ["/v1/config/service-defaults/db", INTENTIONS, "/v1/discovery-chain/db"] {
        expect(&get(&server, path).await, 403, "Permission denied");
    }
    expect(&delete(&server, "/v1/config/proxy-defaults/global").await, 403, "mesh:write");

    let node = enrol(server.rpc_address(), &token(&server, Role::Agent).await, "n1", None).await.unwrap();
    let forwarded = async |path: &str| through_node(&server, &node, "GET", &format!("/consul{path}")).await;
    expect(&forwarded(DEFAULTS).await, 403, "-node-api everything");
    server.shutdown().await;
}
