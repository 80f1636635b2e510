//! What ACL tokens and workload identities may do and see.

use crate::fixtures::{JOB, agent, allocations, followers};
use crate::support::{
    self, FakeAgent, channel, config, enrol, eventually, get, node, put, root_of, running, send_through_node,
    through_node, token, with_token,
};
use model::{ClientStatus, Role};
use serde_json::{Value, json};
use server::{Mode, Server};
use std::time::Duration;
use wire::pb;
use wire::session::{AgentMessage, ServerMessage};

#[tokio::test]
async fn acls_require_a_token_and_enforce_its_policies() {
    let dir = tempfile::tempdir().unwrap();
    let start = async |name, mode| {
        let mut config = config(dir.path(), name, mode);
        config.acl = true.into();
        Server::start(config, http_api::new).await.unwrap()
    };
    let server = start("s1", Mode::init()).await;
    let other =
        start("s2", Mode::Join { servers: vec![server.rpc_address()], token: token(&server, Role::Server).await })
            .await;
    let root = root_of(&server);
    let nothing = json!({});
    let check = |reply: support::Reply, status: u16, text: &str| {
        assert!(reply.status == status && reply.body.contains(text), "{} {}", reply.status, reply.body);
    };

    // Without a token, only the health of the cluster can be read.
    for path in ["/v1/jobs", "/v1/nodes", "/v1/services", "/v1/vars", "/v1/event/stream", "/v1/kv/a", "/v1/acl/tokens"]
    {
        check(get(&server, path).await, 403, "Permission denied: this needs");
    }
    check(put(&server, "/v1/acl/bootstrap", &nothing).await, 403, "Permission denied");
    check(get(&server, "/v1/status/leader").await, 200, ":");
    check(with_token(&server, "x", "GET", "/v1/jobs", &nothing).await, 403, "ACL token not found");
    check(with_token(&server, "x", "GET", "/v1/kv/a", &nothing).await, 403, "ACL not found");
    check(with_token(&other, &root, "GET", "/v1/jobs", &nothing).await, 403, "ACL token not found");

    // Root on a server's machine can create the first management token, once. It is valid on every server.
    // `nomad acl bootstrap` sends an empty secret if nobody has chosen one.
    let first = with_token(&server, &root, "PUT", "/v1/acl/bootstrap", &json!({ "BootstrapSecret": "" })).await.json();
    check(with_token(&server, &root, "PUT", "/v1/acl/bootstrap", &nothing).await, 400, "ACL bootstrap already done");
    let management = first["SecretID"].as_str().unwrap();
    check(with_token(&other, management, "GET", "/v1/jobs", &nothing).await, 200, "[]");

    // A client token has only the permissions of its policies.
    let wrong = json!({ "Rules": "namespace \"default\" { policy = \"all\" }" });
    check(
        with_token(&other, management, "PUT", "/v1/acl/policy/team", &wrong).await,
        400,
        "rules.hcl:1:32: invalid value `all` for `policy`",
    );
    let rules = "namespace \"default\" { policy = \"read\" }\nkey_prefix \"app/\" { policy = \"write\" }";
    check(with_token(&other, management, "PUT", "/v1/acl/policy/team", &json!({ "Rules": rules })).await, 200, "null");
    let request = json!({ "Name": "ci", "Type": "client", "Policies": ["team"], "ExpirationTTL": "1h" });
    let made = with_token(&server, management, "PUT", "/v1/acl/token", &request).await.json();
    let client = made["SecretID"].as_str().unwrap();
    let accessor = made["AccessorID"].as_str().unwrap();
    check(with_token(&other, client, "GET", "/v1/jobs", &nothing).await, 200, "[]");
    check(
        with_token(&other, client, "PUT", "/v1/jobs", &nothing).await,
        403,
        "lacks permission 'submit-job' in namespace",
    );
    check(with_token(&other, client, "PUT", "/v1/kv/app/a", &nothing).await, 200, "true");
    check(with_token(&other, client, "PUT", "/v1/kv/app%2Fb", &nothing).await, 200, "true");
    check(with_token(&other, client, "PUT", "/v1/kv/other", &nothing).await, 403, "'key:write' on \"other\"");
    check(with_token(&server, management, "PUT", "/v1/kv/other", &nothing).await, 200, "true");
    check(with_token(&other, client, "GET", "/v1/kv/?keys", &nothing).await, 200, "[\"app/a\",\"app/b\"]");
    check(with_token(&other, client, "DELETE", "/v1/kv/?recurse", &nothing).await, 403, "on prefix");
    // As tokens guard the keys, clients may use them through nodes.
    let node = enrol(server.rpc_address(), &token(&server, Role::Agent).await, "n1", None).await.unwrap();
    check(through_node(&server, &node, "GET", "/consul/v1/kv/app/a").await, 403, "'key:read' on \"app/a\"");
    check(through_node(&server, &node, "GET", &format!("/consul/v1/kv/app/a?token={client}")).await, 200, "app/a");
    check(through_node(&server, &node, "GET", &format!("/v1/jobs?token={client}")).await, 403, "-node-api");
    // As in Consul, services that nobody may see have no instances.
    for path in ["catalog/services", "catalog/service/web", "health/service/web", "health/state/any"] {
        let nothing = if path == "catalog/services" { "{}" } else { "[]" };
        check(through_node(&server, &node, "GET", &format!("/consul/v1/{path}")).await, 200, nothing);
    }
    nobody_takes_over_a_service_of_others(&server, &node, management).await;
    // A token from another cluster keeps its secret and accessor, if neither is in use here.
    let secret = "11d5348a-8768-5baa-6185-c154980e1488";
    let id = "ef851ca0-b331-da5d-bbeb-7ede8f7c9151";
    let from_elsewhere = json!({ "Type": "client", "Policies": ["team"], "SecretID": secret, "AccessorID": id });
    let create = async |body| with_token(&server, management, "PUT", "/v1/acl/token", body).await;
    check(create(&from_elsewhere).await, 200, id);
    check(with_token(&server, secret, "GET", "/v1/jobs", &nothing).await, 200, "[]");
    check(create(&from_elsewhere).await, 400, "already exists");
    check(create(&json!({ "Type": "management", "SecretID": "a b" })).await, 400, "invalid SecretID: a secret may");
    check(with_token(&other, client, "GET", "/v1/acl/policies", &nothing).await, 200, "team");
    check(with_token(&other, client, "GET", "/v1/acl/tokens", &nothing).await, 403, "'acl:read'");
    let own = with_token(&other, client, "GET", "/v1/acl/token/self", &nothing).await.json();
    assert_eq!((own["AccessorID"].as_str(), own["SecretID"].as_str()), (Some(accessor), Some(client)));

    // A link signs a browser in as whoever made it, once. Root gets a token for that, which it has not otherwise.
    let one_time = "/v1/acl/token/onetime";
    check(put(&server, one_time, &nothing).await, 403, "needs an ACL token");
    for (secret, accessor) in [(client, Some(accessor)), (&*root, None)] {
        let made = with_token(&server, secret, "PUT", one_time, &nothing).await.json();
        let link = json!({ "OneTimeSecretID": made["OneTimeToken"]["OneTimeSecretID"] });
        let exchange = async || put(&server, "/v1/acl/token/onetime/exchange", &link).await;
        let mut answer = exchange().await.json();
        assert_eq!(answer["MeshForBrowser"], accessor.is_none());
        let token = answer["Token"].take();
        let signed_in = token["SecretID"].as_str().unwrap();
        check(with_token(&other, signed_in, "GET", "/v1/jobs", &nothing).await, 200, "[]");
        assert_eq!(accessor.unwrap_or(token["AccessorID"].as_str().unwrap()), token["AccessorID"]);
        assert_eq!(token["Type"], if accessor.is_some() { "client" } else { "management" });
        check(exchange().await, 403, "was already used");
        if accessor.is_none() {
            // Signing out ends root's token.
            let own = format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap());
            check(with_token(&other, signed_in, "DELETE", &own, &nothing).await, 200, "null");
            check(with_token(&other, signed_in, "GET", "/v1/jobs", &nothing).await, 403, "ACL token not found");
        }
    }

    // Permissions for one namespace apply only there, no matter how the request names the namespace.
    let job = |namespace: &str| {
        let task = json!({ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" } });
        let group = json!({ "Name": "g", "Tasks": [task] });
        json!({ "Job": { "ID": "web", "Namespace": namespace, "Type": "batch", "TaskGroups": [group] } })
    };
    let dev = json!({ "Name": "dev" });
    check(with_token(&server, client, "PUT", "/v1/namespace", &dev).await, 403, "'management'");
    check(with_token(&server, management, "PUT", "/v1/namespace", &dev).await, 200, "null");
    let rules = r#"namespace "dev" {
        policy = "write"
        variables {
            path "db" { capabilities = ["write"] }
        }
    }"#;
    let rules = json!({ "Rules": rules });
    check(with_token(&server, management, "PUT", "/v1/acl/policy/dev", &rules).await, 200, "null");
    let request = json!({ "Type": "client", "Policies": ["dev"] });
    let tenant = with_token(&server, management, "PUT", "/v1/acl/token", &request).await.json();
    let tenant = tenant["SecretID"].as_str().unwrap();
    check(with_token(&other, tenant, "PUT", "/v1/jobs", &job("default")).await, 403, "in namespace \"default\"");
    check(with_token(&other, tenant, "PUT", "/v1/jobs?namespace=default", &job("dev")).await, 403, "submit-job");
    let registered = with_token(&other, tenant, "PUT", "/v1/jobs", &job("dev")).await.json();
    let eval = format!("/v1/evaluation/{}", registered["EvalID"].as_str().unwrap());
    check(with_token(&other, tenant, "GET", &eval, &nothing).await, 200, "web");
    check(with_token(&other, client, "GET", &eval, &nothing).await, 403, "in namespace \"dev\"");
    check(with_token(&other, tenant, "GET", "/v1/jobs?namespace=*", &nothing).await, 200, "\"dev\"");
    check(with_token(&other, client, "GET", "/v1/jobs?namespace=*", &nothing).await, 200, "[]");
    check(with_token(&other, tenant, "GET", "/v1/jobs", &nothing).await, 403, "in namespace \"default\"");
    let seen = with_token(&other, tenant, "GET", "/v1/namespaces", &nothing).await.json();
    assert_eq!((seen.as_array().unwrap().len(), &seen[0]["Name"]), (1, &json!("dev")));

    // A caller who may write a variable but not read it does not learn its items from a write.
    let secret = json!({ "Items": { "password": "hidden" } });
    let newer = json!({ "Items": { "password": "newer" } });
    check(with_token(&server, management, "PUT", "/v1/var/db?namespace=dev", &secret).await, 200, "hidden");
    for (change, body, status) in [("cas=1", &newer, 409), ("lock-acquire", &json!({ "Lock": {} }), 200)] {
        let answer = with_token(&other, tenant, "PUT", &format!("/v1/var/db?namespace=dev&{change}"), body).await;
        assert!(!answer.body.contains("hidden"), "{}", answer.body);
        check(answer, status, "ModifyIndex");
    }

    // Blocking queries and streams end with an error when their token is deleted.
    let index = with_token(&other, client, "GET", "/v1/deployments", &nothing).await;
    let waiting = format!("/v1/deployments?index={}&wait=120s", index.header("x-nomad-index").unwrap());
    let stream = "/v1/event/stream?topic=Key&topic=Namespace&index=1";
    let (waited, streamed, ()) = tokio::join!(
        tokio::time::timeout(support::TIMEOUT, with_token(&other, client, "GET", &waiting, &nothing)),
        tokio::time::timeout(support::TIMEOUT, with_token(&other, client, "GET", stream, &nothing)),
        async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let path = format!("/v1/acl/token/{accessor}");
            check(with_token(&server, management, "DELETE", &path, &nothing).await, 200, "null");
        }
    );
    check(waited.expect("the query ends with its token"), 403, "ACL token not found");
    let streamed = streamed.expect("the stream ends with its token");
    // The stream had what the token may read, and nothing else.
    for (text, is_streamed) in [("\"app/a\"", true), ("\"other\"", false), ("\"dev\"", false)] {
        assert_eq!(streamed.body.contains(text), is_streamed, "{text}: {} {}", streamed.status, streamed.body);
    }

    // That also holds for streams as gRPC.
    let mut client = followers(&other).await;
    let follow = |topic: &str, secret: &str| {
        let mut request =
            tonic::Request::new(pb::FollowRequest { topics: vec![topic.to_owned()], ..Default::default() });
        request.metadata_mut().insert("x-nomad-token", secret.parse().unwrap());
        request
    };
    let team = json!({ "Type": "client", "Policies": ["team"] });
    let member = with_token(&server, management, "PUT", "/v1/acl/token", &team).await.json();
    let secret = member["SecretID"].as_str().unwrap();
    let accessor = member["AccessorID"].as_str().unwrap();
    for (topic, secret) in [("Node", secret), ("Job", "11d5348a-0000-5baa-6185-c154980e1488")] {
        let refused = client.follow(follow(topic, secret)).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::PermissionDenied, "{topic}: {refused}");
    }
    let mut received = client.follow(follow("Job", secret)).await.unwrap().into_inner();
    assert!(received.message().await.unwrap().is_some());
    let path = format!("/v1/acl/token/{accessor}");
    check(with_token(&server, management, "DELETE", &path, &nothing).await, 200, "null");
    while let Ok(Some(_)) = received.message().await {}

    // An expired token is refused, and a blocking query that uses it ends.
    let brief = json!({ "Type": "management", "ExpirationTTL": "1s" });
    let brief = with_token(&server, management, "PUT", "/v1/acl/token", &brief).await.json();
    let brief = brief["SecretID"].as_str().unwrap();
    check(with_token(&server, brief, "GET", "/v1/jobs", &nothing).await, 200, "[]");
    let index = with_token(&server, management, "GET", "/v1/deployments", &nothing).await;
    let waiting = format!("/v1/deployments?index={}&wait=20s", index.header("x-nomad-index").unwrap());
    check(with_token(&server, brief, "GET", &waiting, &nothing).await, 403, "ACL token expired");
    server.shutdown().await;
    other.shutdown().await;
}

/// Services on a machine without an agent, whose ids everybody can read.
async fn nobody_takes_over_a_service_of_others(server: &Server, node: &pki::Credentials, management: &str) {
    let rules = json!({ "Rules": "service \"mine\" { policy = \"write\" }" });
    assert_eq!(with_token(server, management, "PUT", "/v1/acl/policy/mine", &rules).await.status, 200);
    let request = json!({ "Type": "client", "Policies": ["mine"] });
    let made = with_token(server, management, "PUT", "/v1/acl/token", &request).await.json();
    let mine = made["SecretID"].as_str().unwrap();
    let register = async |token: &str, service: &str, id: &str| {
        let service = json!({ "ID": id, "Service": service, "Port": 80 });
        let body = json!({ "Node": "legacy", "Address": "192.0.2.9", "SkipNodeUpdate": true, "Service": service });
        let path = format!("/consul/v1/catalog/register?token={token}");
        send_through_node(server, node, "PUT", &path, body.to_string()).await
    };
    eventually("the cluster knows of such machines", || async {
        (register(management, "payments", "1").await.status == 200).then_some(())
    })
    .await;
    assert_eq!(register(mine, "mine", "2").await.status, 200);
    let refused = register(mine, "mine", "1").await;
    assert!(refused.status == 403 && refused.body.contains("\"payments\""), "{} {}", refused.status, refused.body);
}

/// What a node asks when a task wants to use a route of the node's own.
fn check_at_node(token: &str, method: &str, route: &str, alloc: &model::Allocation) -> pb::CheckRequest {
    let method = method.to_owned();
    let route = route.to_owned();
    let names = vec![alloc.id.to_string()];
    pb::CheckRequest { token: Some(token.to_owned()), method, route, names, at_a_task: true, ..Default::default() }
}

#[tokio::test]
async fn a_workload_identity_has_the_rights_of_its_job() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", Mode::init());
    config.acl = true.into();
    let server = Server::start(config, http_api::new).await.unwrap();
    let root = root_of(&server);
    let put = async |path: &str, body: Value| with_token(&server, &root, "PUT", path, &body).await;
    eventually("a leader", || async { (put("/v1/kv/a", json!(1)).await.status == 200).then_some(()) }).await;
    for job in ["web", "other"] {
        assert_eq!(put(&format!("/v1/var/nomad/jobs/{job}"), json!({ "Items": { "a": "b" } })).await.status, 200);
    }
    let (credentials, id) = agent(&server, "n1").await;
    let mut own = node(id, "n1", 1);
    own.attributes.insert(model::node::IDENTITIES_ATTRIBUTE.to_owned(), "true".to_owned());
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, own).await.unwrap();
    let job = JOB.replace("driver = \"raw_exec\"", "driver = \"raw_exec\"\nidentity { env = true }");
    let job = put("/v1/jobs/parse", json!({ "JobHCL": job, "Canonicalize": true })).await.json();
    assert_eq!(put("/v1/jobs", json!({ "Job": job })).await.status, 200);
    let (_, allocs) = session.expect(|message| allocations(message).filter(|(_, a)| a.len() == 2)).await;
    let mut client = pb::agents_client::AgentsClient::new(channel(server.rpc_address(), &credentials));
    let mut identify = async |alloc: &model::Allocation| {
        let alloc_id = alloc.id.0.as_bytes().to_vec();
        let request = pb::IdentifyRequest { alloc_id, task: "server".to_owned(), identity: "default".to_owned() };
        client.identify(request).await.unwrap().into_inner().token
    };
    let [identity, other] = [identify(&allocs[0]).await, identify(&allocs[1]).await];
    let check = async |method: &str, path: &str, status: u16, text: &str| {
        let reply = with_token(&server, &identity, method, path, &json!({})).await;
        assert!(reply.status == status && reply.body.contains(text), "{path}: {} {}", reply.status, reply.body);
    };

    check("GET", "/v1/services", 200, "Services").await;
    check("GET", "/v1/vars", 200, "nomad/jobs/web").await;
    check("GET", "/v1/var/nomad/jobs/web", 200, "\"b\"").await;
    check("PUT", "/v1/var/nomad/jobs/web", 403, "'variables:write'").await;
    check("GET", "/v1/var/nomad/jobs/other", 403, "task \"server\" of job \"web\" lacks").await;
    check("GET", "/v1/jobs", 403, "meshctl -namespace default acl policy apply -job web").await;
    check("GET", "/v1/acl/token/self", 200, &format!("task server of allocation {}", allocs[0].id)).await;

    // A policy may be for tasks. Its namespace has to be given.
    let rules = "namespace \"default\" { policy = \"read\" }";
    let policy = |tasks: Value| json!({ "Rules": rules, "JobACL": tasks });
    assert_eq!(put("/v1/acl/policy/web", policy(json!({ "JobID": "web" }))).await.status, 400);
    let tasks = json!({ "Namespace": "default", "JobID": "web", "Group": "", "Task": "" });
    assert_eq!(put("/v1/acl/policy/web", policy(tasks.clone())).await.status, 200);
    check("GET", "/v1/jobs", 200, "\"web\"").await;
    assert_eq!(with_token(&server, &identity, "GET", "/v1/acl/policy/web", &json!({})).await.json()["JobACL"], tasks);
    check("GET", "/v1/acl/token/self", 200, "\"Policies\":[\"web\"]").await;

    // Through its node a task gets the same, though the servers take nothing else from there.
    let through = async |token: &str| {
        let request = pb::CheckRequest { token: Some(token.to_owned()), at_a_task: true, ..Default::default() };
        let status = client.clone().check(request).await.unwrap().into_inner().status;
        (status, through_node(&server, &credentials, "GET", &format!("/v1/jobs?token={token}")).await.status)
    };
    assert_eq!(through(&identity).await, (0, 200));
    assert_eq!(through(&identity.replace('.', ".e")).await, (403, 403));
    assert_eq!(through(&root).await, (403, 403));
    let (anonymous, _) = agent(&server, "elsewhere").await;
    for path in ["/v1/jobs", "/v1/kv/a", "/consul/v1/kv/a"] {
        let ask = async |node| through_node(&server, node, "GET", &format!("{path}?token={identity}")).await.body;
        let [there, here] = [ask(&anonymous).await, ask(&credentials).await];
        assert!(there.contains("runs on another node") && !here.contains("another node"), "{path}: {there} {here}");
    }

    // A task may update the checks of its own allocation only.
    let mut report = check_at_node(&identity, "PUT", "/v1/client/allocation/{id}/check/{service}/{check}", &allocs[0]);
    assert_eq!(client.clone().check(report.clone()).await.unwrap().into_inner().status, 0);
    report.names[0] = allocs[1].id.to_string();
    assert_eq!(client.clone().check(report).await.unwrap().into_inner().status, 403);

    // The identity ends with its allocation.
    let ended = model::AllocUpdate { client: ClientStatus::Complete, ..running(allocs[0].id) };
    let nothing = json!({});
    let index = with_token(&server, &identity, "GET", "/v1/vars", &nothing).await;
    let waiting = format!("/v1/vars?index={}&wait=20s", index.header("x-nomad-index").unwrap());
    let (waited, ()) = tokio::join!(with_token(&server, &identity, "GET", &waiting, &nothing), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        session.send(AgentMessage::Allocs(vec![ended])).await;
    });
    assert!(waited.status == 403 && waited.body.contains("its allocation has ended"), "{}", waited.body);
    server.shutdown().await;

    // While access control is off, a task may still not look into others on its node.
    let server = Server::start(self::config(dir.path(), "s1", Mode::Resume), http_api::new).await.unwrap();
    let client = pb::agents_client::AgentsClient::new(channel(server.rpc_address(), &credentials));
    let files = async |token: &str, at_a_task| {
        let request = check_at_node(token, "GET", "/v1/client/fs/ls/{id}", &allocs[1]);
        client.clone().check(pb::CheckRequest { at_a_task, ..request }).await.unwrap().into_inner()
    };
    eventually("a leader", || async { (files("", true).await.status == 403).then_some(()) }).await;
    let refused = files(&other, true).await;
    assert!(refused.refusal.unwrap().contains("'read-fs'"));
    assert_eq!(files(&other, false).await.status, 0);
    server.shutdown().await;
}

#[tokio::test]
async fn responses_are_filtered_by_acl_and_searches_never_block() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", Mode::init());
    config.acl = true.into();
    let server = Server::start(config, http_api::new).await.unwrap();
    let root = root_of(&server);
    let (credentials, id) = agent(&server, "n1").await;
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    assert!(matches!(session.next().await, Some(ServerMessage::Welcome { .. })));
    let rules = json!({ "Rules": "node_pool \"*\" { policy = \"read\" }" });
    assert_eq!(with_token(&server, &root, "PUT", "/v1/acl/policy/pools", &rules).await.status, 200);
    let request = json!({ "Type": "client", "Policies": ["pools"] });
    let made = with_token(&server, &root, "PUT", "/v1/acl/token", &request).await.json();
    let pools = made["SecretID"].as_str().unwrap();

    let nodes = async |token: &str| {
        let nodes = with_token(&server, token, "GET", "/v1/node/pool/default/nodes", &json!({})).await.json();
        nodes.as_array().unwrap().len()
    };
    assert_eq!((nodes(&root).await, nodes(pools).await), (1, 0), "reading pools does not allow reading nodes");

    let search = json!({ "Prefix": "def", "Context": "node_pools" });
    let searching = with_token(&server, pools, "PUT", "/v1/search?index=1&wait=120s", &search);
    let found = tokio::time::timeout(support::TIMEOUT, searching).await.expect("it does not block").json();
    assert_eq!(found["Matches"]["node_pools"], json!(["default"]));
    drop(session);
    server.shutdown().await;
}
