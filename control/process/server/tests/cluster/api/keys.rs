//! Keys, locks and variables, as clients and agents see them.

use crate::fixtures::{agent, allocations, put_empty, register, three, three_with};
use crate::support::{FakeAgent, channel, eventually, get, init, node, put, raw, request};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tonic::Code;
use wire::pb;

#[tokio::test]
async fn a_lock_is_held_until_its_session_releases_it_or_expires() {
    const TTL: Duration = Duration::from_secs(1);
    let dir = tempfile::tempdir().unwrap();
    let [leader, follower, third] = three_with(dir.path(), |config| config.session_ttl_min = Some(TTL)).await;
    eventually("the cluster knows of short sessions", || async {
        (put(&follower, "/v1/session/create", &json!({ "TTL": "1s" })).await.status == 200).then_some(())
    })
    .await;
    let open = async |server, body: serde_json::Value| {
        let opened = put(server, "/v1/session/create", &body).await.json();
        opened["ID"].as_str().expect("an id").to_owned()
    };
    let holder = open(&follower, json!({ "Name": "holder", "TTL": "1h" })).await;
    let next = open(&leader, json!({ "Name": "next" })).await;
    let take =
        async |server, id: &str| raw(server, "PUT", &format!("/v1/kv/leader?acquire={id}"), b"me").await.1 == b"true";
    assert!(take(&third, &holder).await);
    assert!(!take(&leader, &next).await);
    let entry = get(&third, "/v1/kv/leader").await.json();
    assert_eq!((&entry[0]["Session"], &entry[0]["LockIndex"]), (&json!(holder), &json!(1)));
    assert_eq!(put(&third, &format!("/v1/session/renew/{next}"), &json!({})).await.json()[0]["Name"], "next");
    assert_eq!(raw(&third, "PUT", &format!("/v1/kv/leader?release={holder}"), b"").await.1, b"true");
    assert_eq!(put(&third, &format!("/v1/session/destroy/{holder}"), &json!({})).await.body, "true");

    // On a busy machine, so short a session may end before it has taken the key.
    let (silent, opened_at) = eventually("a short session holds the key", || async {
        let opened_at = Instant::now();
        let silent = open(&follower, json!({ "Name": "silent", "TTL": "1s", "LockDelay": "200ms" })).await;
        take(&third, &silent).await.then_some((silent, opened_at))
    })
    .await;

    // The session is not renewed, so it ends after twice its TTL. A busy machine can only make that later.
    eventually("the silent session's key is free", || async { take(&follower, &next).await.then_some(()) }).await;
    assert!(opened_at.elapsed() >= 2 * TTL, "it ended before its time");
    let (status, text) = raw(&third, "PUT", &format!("/v1/kv/leader?acquire={silent}"), b"me").await;
    assert_eq!((status, text.starts_with(b"invalid session")), (500, true));
    assert_eq!(put(&third, &format!("/v1/session/renew/{silent}"), &json!({})).await.status, 404);
    assert_eq!(raw(&third, "PUT", &format!("/v1/kv/leader?release={next}"), b"").await.1, b"true");
    assert_eq!(put(&third, &format!("/v1/session/destroy/{next}"), &json!({})).await.body, "true");
    assert_eq!(get(&leader, "/v1/session/list").await.json(), json!([]));
    assert_eq!(raw(&leader, "PUT", "/v1/kv/leader?acquire=x", b"").await.0, 400);
}

#[tokio::test]
async fn keys_and_variables_are_kept_compared_and_watched_on_every_server() {
    let dir = tempfile::tempdir().unwrap();
    let [leader, follower, third] = three(dir.path()).await;
    eventually("the cluster knows of keys", || async {
        (raw(&follower, "PUT", "/v1/kv/app/a", b"one").await.0 == 200).then_some(())
    })
    .await;
    assert_eq!(raw(&third, "GET", "/v1/kv/app/a?raw", b"").await, (200, b"one".to_vec()));
    let entry = get(&third, "/v1/kv/app/a").await;
    let index = entry.json()[0]["ModifyIndex"].as_u64().unwrap();
    assert_eq!(entry.header("X-Consul-Index").unwrap(), index.to_string());
    assert_eq!(entry.json()[0]["Value"], "b25l");
    let nothing = get(&third, "/v1/kv/nothing").await;
    assert_eq!((nothing.status, nothing.header("X-Nomad-KnownLeader")), (404, entry.header("X-Nomad-KnownLeader")));
    assert_eq!(raw(&follower, "PUT", "/v1/kv/app/a?cas=0", b"two").await.1, b"false");
    assert_eq!(raw(&follower, "PUT", &format!("/v1/kv/app/a?cas={index}"), b"two").await.1, b"true");

    // A blocking query for one key is not woken by changes of another.
    let index = get(&third, "/v1/kv/app/a").await.json()[0]["ModifyIndex"].as_u64().unwrap();
    let path = format!("/v1/kv/app/a?index={index}&wait=10s");
    let (answer, ()) = tokio::join!(get(&third, &path), async {
        raw(&leader, "PUT", "/v1/kv/other", b"x").await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        raw(&leader, "PUT", "/v1/kv/app/a", b"three").await;
    });
    assert_eq!(answer.json()[0]["Value"], "dGhyZWU=", "it was woken by another key");
    raw(&leader, "PUT", "/v1/kv/app/b/c", b"").await;
    assert_eq!(get(&follower, "/v1/kv/app/?keys&separator=/").await.json(), json!(["app/a", "app/b/"]));
    assert_eq!(raw(&leader, "DELETE", "/v1/kv/app/?recurse", b"").await.1, b"true");
    assert_eq!(raw(&third, "GET", "/v1/kv/app/?keys", b"").await.0, 404);

    let body = json!({ "Items": { "user": "root", "password": "s3cret-of-nobody" } });
    let set = put(&follower, "/v1/var/nomad/jobs/web?cas=0", &body).await.json();
    assert_eq!(set["Items"]["password"], "s3cret-of-nobody");
    let conflict = put(&leader, "/v1/var/nomad/jobs/web?cas=0", &body).await;
    assert_eq!(conflict.status, 409, "{}", conflict.body);
    assert!(put(&leader, "/v1/var/nomad/other", &body).await.body.contains("reserved"));
    let listed = get(&third, "/v1/vars?prefix=nomad/").await;
    assert_eq!(listed.json()[0]["Path"], "nomad/jobs/web");
    assert!(!listed.body.contains("s3cret"), "a list shows no items");
    let (status, snapshot) = raw(&third, "GET", "/v1/operator/snapshot", b"").await;
    let shows = snapshot.windows(6).any(|part| part == b"s3cret");
    assert!(status == 200 && !shows, "a snapshot holds no items in the clear");
    // A blocking query for one variable is not woken by changes of another.
    let path = format!("/v1/var/nomad/jobs/web?index={}&wait=60s", set["ModifyIndex"]);
    let newer = json!({ "Items": { "user": "toor" } });
    let (seen, ()) = tokio::join!(get(&third, &path), async {
        put(&leader, "/v1/var/other", &body).await.json();
        put(&leader, "/v1/var/nomad/jobs/web", &newer).await.json();
    });
    assert_eq!(seen.json()["Items"]["user"], "toor");
    let deleted = request(&leader, "DELETE", "/v1/var/nomad/jobs/web", "", "localhost").await;
    assert!(deleted.status == 204 && deleted.header("X-Nomad-Index").is_some(), "{}", deleted.head);
    let gone = get(&third, "/v1/var/nomad/jobs/web").await;
    assert!(gone.status == 404 && gone.header("X-Nomad-Index").is_some(), "{}", gone.head);

    // Only one client at a time can hold a variable's lock, whichever server it asks.
    let ask = async |server, operation: &str, id: &Value| {
        let body = json!({ "Items": null, "Lock": { "ID": id, "TTL": "10s" } });
        put(server, &format!("/v1/var/leader?lock-{operation}"), &body).await
    };
    let nobody = json!("");
    let mine = ask(&follower, "acquire", &json!("")).await.json()["Lock"]["ID"].clone();
    assert_eq!(ask(&third, "acquire", &nobody).await.status, 409);
    assert_eq!(ask(&third, "renew", &nobody).await.status, 409);
    assert_eq!(put(&third, "/v1/var/leader", &newer).await.status, 409);
    assert_eq!(raw(&third, "DELETE", "/v1/var/leader", b"").await.0, 409);
    let lock = "nomad/variables/default/leader";
    assert_eq!(raw(&third, "DELETE", &format!("/v1/kv/{lock}"), b"").await.0, 403);
    let free = json!([{ "KV": { "Verb": "delete-tree", "Key": lock } }]);
    assert_eq!(put(&third, "/v1/txn", &free).await.status, 403);
    let held = json!({ "Items": { "at": "follower" }, "Lock": { "ID": mine } });
    assert_eq!(put(&third, "/v1/var/leader", &held).await.json()["Lock"]["ID"], mine);
    assert_eq!(ask(&third, "renew", &mine).await.json()["Lock"]["TTL"], "10s");
    assert_eq!(ask(&leader, "release", &mine).await.json()["Lock"], Value::Null);
    assert_eq!(ask(&leader, "release", &mine).await.status, 409);
    assert_eq!(ask(&third, "acquire", &nobody).await.json()["Items"]["at"], "follower");
    for server in [third, follower, leader] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn agents_look_up_keys_and_only_their_own_jobs_variables() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    eventually("keys", || async { (raw(&server, "PUT", "/v1/kv/k", b"v").await.0 == 200).then_some(()) }).await;
    for path in ["nomad/jobs/web", "nomad/jobs/other"] {
        put(&server, &format!("/v1/var/{path}"), &json!({ "Items": { "a": "b" } })).await.json();
    }
    let (credentials, id) = agent(&server, "n1").await;
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    register(&server).await;
    let (_, allocs) = session.expect(|message| allocations(message).filter(|(_, a)| a.len() == 2)).await;
    let mut client = pb::agents_client::AgentsClient::new(channel(server.rpc_address(), &credentials));
    let alloc_id = allocs[0].id.0.as_bytes().to_vec();
    let variable = |path: &str, alloc_id: Vec<u8>| {
        let what = pb::watch_request::What::Variable(pb::VariablePath { path: path.to_owned(), alloc_id });
        pb::WatchRequest { what: Some(what), ..Default::default() }
    };
    let own = client.watch(variable("nomad/jobs/web", alloc_id.clone())).await.unwrap().into_inner();
    assert_eq!((own.found, own.entries[0].value.as_slice()), (true, b"b".as_slice()));
    let listed = |prefix: &str| {
        let request = pb::VariablePath { path: prefix.to_owned(), alloc_id: alloc_id.clone() };
        pb::WatchRequest { what: Some(pb::watch_request::What::Variables(request)), ..Default::default() }
    };
    let paths = |reply: pb::WatchReply| reply.entries.into_iter().map(|entry| entry.key).collect::<Vec<_>>();
    let readable = client.watch(listed("")).await.unwrap().into_inner();
    assert_eq!((readable.found, paths(readable)), (true, vec!["nomad/jobs/web".to_owned()]), "and no other job's");
    assert!(paths(client.watch(listed("nomad/jobs/web/")).await.unwrap().into_inner()).is_empty());
    for (path, alloc) in [("nomad/jobs/other", alloc_id.clone()), ("nomad/jobs/web", vec![7; 16])] {
        let refused = client.watch(variable(path, alloc)).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{path}");
    }
    let key = |index, wait_ms| {
        let what = pb::watch_request::What::Key("k".to_owned());
        pb::WatchRequest { index, wait_ms, what: Some(what), ..Default::default() }
    };
    let first = client.watch(key(0, 0)).await.unwrap().into_inner();
    let (second, _) = tokio::join!(client.watch(key(first.index, 10_000)), raw(&server, "PUT", "/v1/kv/k", b"w"));
    let second = second.unwrap().into_inner();
    assert_eq!(second.entries[0].value, b"w");

    // A request that is waiting when its node is revoked gets no more data.
    let (third, ()) = tokio::join!(client.watch(key(second.index, 10_000)), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(put_empty(&server, format!("/v1/mesh/node/{id}/bar")).await.status, 200);
        raw(&server, "PUT", "/v1/kv/k", b"secret").await;
    });
    assert_eq!(third.unwrap_err().code(), Code::PermissionDenied);
    drop(session);
    server.shutdown().await;
}
