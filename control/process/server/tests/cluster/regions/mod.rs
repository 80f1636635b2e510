//! Clusters in one process that are linked as regions of each other. The modules use the helpers here.

mod access;
mod exports;
mod membership;
mod multiregion;

use crate::support::{
    self, Events, Reply, config, enrol, eventually, get, put, request, root_of, send_through_node, through_node, token,
    with_token,
};
use model::Role;
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};
use std::path::Path;
use std::time::Duration;

fn of_region(dir: &Path, region: &str, name: &str, mode: Mode) -> ServerConfig {
    let datacenter = format!("dc-{region}");
    let region = region.to_owned();
    ServerConfig { region, datacenter, node_keys: Some(true), ..config(dir, name, mode) }
}

async fn init(dir: &Path, region: &str) -> Server {
    Server::start(of_region(dir, region, region, Mode::init()), http_api::new).await.unwrap()
}

fn joining(through: &Server, token: &str) -> Value {
    json!({ "Token": token, "Servers": [through.rpc_address().to_string()] })
}

async fn link(one: &Server, other: &Server) {
    let token = token(one, Role::Region).await;
    put(other, "/v1/mesh/regions", &joining(one, &token)).await.json();
}

fn check(reply: &Reply, status: u16, text: &str) {
    assert!(reply.status == status && reply.body.contains(text), "{} {}", reply.status, reply.body);
}

async fn write(server: &Server, credentials: &pki::Credentials, path: &str, body: &str) -> Reply {
    send_through_node(server, credentials, "PUT", &format!("/consul/v1/{path}"), body.to_owned()).await
}

fn job(region: &str) -> Value {
    let task = json!({ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" } });
    let groups = json!([{ "Name": "g", "Tasks": [task] }]);
    json!({ "Job": { "ID": "web", "Region": region, "Type": "batch", "TaskGroups": groups } })
}

#[tokio::test]
async fn linked_regions_forward_requests_and_enforce_their_own_acls() {
    let dir = tempfile::tempdir().unwrap();
    let start = async |region: &str, name: &str, mode| {
        Server::start(ServerConfig { acl: true.into(), ..of_region(dir.path(), region, name, mode) }, http_api::new)
            .await
            .unwrap()
    };
    let us = start("us", "u1", Mode::init()).await;
    let eu = start("eu", "e1", Mode::init()).await;
    let mode = Mode::Join { servers: vec![eu.rpc_address()], token: token(&eu, Role::Server).await };
    let other = start("eu", "e2", mode).await;
    let at_us = root_of(&us);
    let at_eu = root_of(&eu);
    let at_other = root_of(&other);
    let nothing = json!({});

    let made = with_token(&us, &at_us, "PUT", "/v1/mesh/tokens", &json!({ "Role": "region" })).await.json();
    let invitation = joining(&us, made["Token"].as_str().unwrap());
    let join = async |at: &Server, root: &str| with_token(at, root, "PUT", "/v1/mesh/regions", &invitation).await;
    check(&join(&us, &at_us).await, 400, "made in this cluster");
    check(&put(&eu, "/v1/mesh/regions", &invitation).await, 403, "management");
    assert_eq!(join(&eu, &at_eu).await.json()["Name"], "us");
    check(&join(&eu, &at_eu).await, 400, "used");
    for server in [&us, &eu, &other] {
        let names = || async { (get(server, "/v1/regions").await.json() == json!(["eu", "us"])).then_some(()) };
        eventually("every server knows both regions", names).await;
    }

    // Rights in one region are none in the other. Neither the key of root nor a token even gets there.
    check(&with_token(&other, &at_other, "GET", "/v1/jobs?region=us", &nothing).await, 403, "the request has no token");
    check(&with_token(&eu, "x", "GET", "/v1/jobs?region=us", &nothing).await, 403, "ACL token not found");
    let bootstrap = async |server: &Server, root: &str| {
        let made = with_token(server, root, "PUT", "/v1/acl/bootstrap", &json!({})).await.json();
        made["SecretID"].as_str().unwrap().to_owned()
    };
    let of_us = bootstrap(&us, &at_us).await;
    let of_eu = bootstrap(&eu, &at_eu).await;
    check(&with_token(&eu, &of_eu, "GET", "/v1/jobs?region=us", &nothing).await, 403, "the request has no token");
    check(&with_token(&eu, &of_us, "GET", "/v1/jobs?region=asia", &nothing).await, 500, "No path to region");

    // Any server takes a job for the other region, and reads it there.
    with_token(&other, &of_us, "PUT", "/v1/jobs", &job("us")).await.json();
    assert_eq!(with_token(&eu, &of_us, "GET", "/v1/job/web?region=us", &nothing).await.json()["Region"], "us");
    check(&with_token(&eu, &of_eu, "GET", "/v1/job/web", &nothing).await, 404, "job not found");
    with_token(&us, &of_eu, "PUT", "/v1/jobs?region=eu", &job("us")).await.json();
    assert_eq!(with_token(&eu, &of_eu, "GET", "/v1/job/web", &nothing).await.json()["Region"], "eu");

    // A waiting request ends with the link, on both sides at once.
    let index = with_token(&eu, &of_us, "GET", "/v1/deployments?region=us", &nothing).await;
    let index = index.header("x-nomad-index").unwrap().to_owned();
    let waiting = format!("/v1/deployments?region=us&wait=60s&index={index}");
    let (waited, left) = tokio::join!(with_token(&other, &of_us, "GET", &waiting, &nothing), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        with_token(&eu, &of_eu, "DELETE", "/v1/mesh/region/us", &nothing).await
    });
    assert_eq!(left.json(), json!({ "Untold": null }));
    check(&waited, 403, "has ended the link");
    assert_eq!(get(&us, "/v1/regions").await.json(), json!(["us"]));
    check(&with_token(&eu, &of_us, "GET", "/v1/jobs?region=us", &nothing).await, 500, "No path to region");
    for server in [other, eu, us] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn a_link_survives_restarts_and_ca_rotation_and_reports_outages() {
    let dir = tempfile::tempdir().unwrap();
    let us = init(dir.path(), "us").await;
    let eu = init(dir.path(), "eu").await;
    link(&us, &eu).await;
    let mut events = Events::open(&eu, "region=us&topic=Job&index=1").await;
    put(&us, "/v1/jobs", &job("us")).await.json();
    assert_eq!(events.next().await.unwrap()["Events"][0]["Key"], "web");

    // The other region learns of the new authority, and gets a certificate of it before the old one is forgotten.
    put(&us, "/v1/operator/ca/rotate", &json!({})).await.json();
    let retired = || async { (put(&us, "/v1/operator/ca/retire", &json!({})).await.status == 200).then_some(()) };
    eventually("the old authority is retired", retired).await;
    for (from, to) in [(&eu, "us"), (&us, "eu")] {
        let path = format!("/v1/jobs?region={to}");
        let responds = || async { (get(from, &path).await.status == 200).then_some(()) };
        eventually("the regions still answer for each other", responds).await;
    }

    // Consul's clients name a datacenter, and ask nodes.
    let external = json!({ "Address": "10.9.0.1", "Port": 80, "Datacenter": "dc-us" });
    put(&us, "/v1/mesh/service/db", &external).await.json();
    let credentials = enrol(eu.rpc_address(), &token(&eu, Role::Agent).await, "n1", None).await.unwrap();
    let consul = async |path: &str| through_node(&eu, &credentials, "GET", &format!("/consul/v1/{path}")).await;
    assert_eq!(consul("catalog/datacenters").await.json(), json!(["dc-eu", "dc-us"]));
    let found = consul("health/service/db?dc=dc-us").await.json();
    assert_eq!(found[0]["Service"]["Address"], "10.9.0.1", "{found}");
    assert_eq!(consul("health/service/db").await.json(), json!([]));
    check(&consul("health/service/db?dc=dc-asia").await, 500, "No path to datacenter");
    let query = json!({ "Name": "any-db", "Service": { "Service": "db", "Failover": { "NearestN": 1 } } }).to_string();
    let made = || async { (write(&eu, &credentials, "query", &query).await.status == 200).then_some(()) };
    eventually("the cluster knows of queries", made).await;
    let found = consul("query/any-db/execute").await.json();
    assert_eq!((&found["Datacenter"], &found["Failovers"]), (&json!("dc-us"), &json!(1)), "{found}");
    assert_eq!(found["Nodes"][0]["Service"]["Address"], "10.9.0.1", "{found}");

    let rpc = us.rpc_address();
    let http = us.http_address();
    us.shutdown().await;
    check(&get(&eu, "/v1/jobs?region=us").await, 502, "region `us` is unreachable since 20");
    check(&consul("health/service/db?dc=dc-us").await, 502, "region `us` is unreachable");
    let body = get(&eu, "/v1/mesh/regions").await.json();
    assert_eq!((&body[0]["Name"], &body[0]["Status"]), (&json!("us"), &json!("unreachable")));
    let mut resume = of_region(dir.path(), "us", "us", Mode::Resume);
    (resume.rpc_bind, resume.http_bind) = (rpc, http);
    let us = Server::start(resume, http_api::new).await.unwrap();
    assert_eq!(get(&eu, "/v1/job/web?region=us").await.json()["ID"], "web");
    assert_eq!(get(&us, "/v1/jobs?region=eu").await.json(), json!([]));

    // One side alone can end the link when the other is gone.
    us.shutdown().await;
    let left = request(&eu, "DELETE", "/v1/mesh/region/us", "", "127.0.0.1").await.json();
    assert!(left["Untold"].as_str().unwrap().contains("is unreachable"), "{left}");
    assert_eq!(get(&eu, "/v1/regions").await.json(), json!(["eu"]));
    eu.shutdown().await;
}

#[tokio::test]
async fn regions_need_names_of_their_own_before_a_token_is_spent() {
    let dir = tempfile::tempdir().unwrap();
    let us = init(dir.path(), "us").await;
    let unnamed = support::init(dir.path()).await;
    let namesake = Server::start(of_region(dir.path(), "us", "u9", Mode::init()), http_api::new).await.unwrap();
    let token = token(&us, Role::Region).await;
    let refused = async |at: &Server| put(at, "/v1/mesh/regions", &joining(&us, &token)).await;
    check(&refused(&unnamed).await, 400, "the default `global`");
    check(&refused(&namesake).await, 400, "both clusters call their region `us`");
    let eu = init(dir.path(), "eu").await;
    put(&eu, "/v1/mesh/regions", &joining(&us, &token)).await.json();
    for server in [us, unnamed, namesake, eu] {
        server.shutdown().await;
    }
}
