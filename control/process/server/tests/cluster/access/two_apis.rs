//! The ACLs of the two APIs in one cluster: bootstrap, each API's own setting, and what keeps them apart.

use crate::support::*;
use config::{AclConfig, ConsulTokens};
use model::acl::ConsulAclMode::{self, Deny, Disabled};
use model::{NodeId, Role};
use pki::Credentials;
use serde_json::{Value, json};
use server::{Mode, NodeApi, Server, ServerConfig};
use std::path::Path;

/// A server with a node on its machine.
struct Site {
    server: Server,
    node: Credentials,
}

impl Site {
    /// As the two names configure it.
    async fn start(dir: &Path, name: &str, mode: Mode, acl: AclConfig) -> Self {
        let acl = AclConfig { loopback_bootstrap: Some(true), store_secrets: Some(true), ..acl };
        let node_api = NodeApi::Everything;
        let node_keys = Some(true);
        let config = ServerConfig { acl, node_api, node_keys, compatibility_mode: true, ..config(dir, name, mode) };
        Self::with(config).await
    }

    async fn with(config: ServerConfig) -> Self {
        let name = format!("node-of-{}", config.name);
        let server = Server::start(config, http_api::new).await.unwrap();
        let id = NodeId::from_random(server.rpc_address().port().into());
        let node = enrol(server.rpc_address(), &token(&server, Role::Agent).await, &name, Some(id)).await.unwrap();
        Self { server, node }
    }

    async fn nomad(&self, token: &str, method: &str, path: &str, body: Value) -> Reply {
        with_token(&self.server, token, method, path, &body).await
    }

    async fn consul(&self, token: &str, method: &str, path: &str, body: Value) -> Reply {
        let target = format!("/consul{path}{}token={token}", if path.contains('?') { '&' } else { '?' });
        send_through_node(&self.server, &self.node, method, &target, body.to_string()).await
    }
}

fn settings(nomad: Option<bool>, consul: Option<ConsulAclMode>) -> AclConfig {
    AclConfig { nomad, consul, ..AclConfig::default() }
}

fn secret(reply: &Reply) -> String {
    reply.json()["SecretID"].as_str().unwrap().to_owned()
}

#[track_caller]
fn expect(reply: &Reply, status: u16, text: &str) {
    assert!(reply.status == status && reply.body.contains(text), "{} {}", reply.status, reply.body);
}

#[tokio::test]
async fn each_api_is_bootstrapped_once_and_has_its_own_records() {
    let dir = tempfile::tempdir().unwrap();
    let site = Site::start(dir.path(), "s1", Mode::init(), settings(Some(true), Some(Deny))).await;
    let forwarded = async |path| through_node(&site.server, &site.node, "PUT", path).await;
    for path in ["/v1/acl/bootstrap", "/consul/v1/acl/bootstrap"] {
        expect(&forwarded(path).await, 403, "the request was forwarded");
    }
    let consul = secret(&forwarded("/local/consul/v1/acl/bootstrap").await);
    expect(&forwarded("/local/consul/v1/acl/bootstrap").await, 403, "ACL bootstrap no longer allowed");
    let bootstrap =
        async |text: &str| site.nomad("", "PUT", "/v1/acl/bootstrap", json!({ "BootstrapSecret": text })).await;
    expect(&bootstrap("not-a-uuid").await, 400, "must be a UUID");
    let chosen = "2b778dd9-f5f1-6f29-b4b4-9a5fa948757a";
    let nomad = secret(&bootstrap(chosen).await);
    assert_eq!(nomad, chosen);
    expect(&site.nomad("", "PUT", "/v1/acl/bootstrap", json!({})).await, 400, "ACL bootstrap already done");

    let of_nomad = json!({ "Name": "team", "Rules": "namespace \"default\" { policy = \"write\" }" });
    let of_consul = json!({ "Name": "team", "Rules": "key_prefix \"team/\" { policy = \"write\" }" });
    let early = site.nomad(&nomad, "PUT", "/v1/acl/token", json!({ "Type": "client", "Policies": ["team"] })).await;
    expect(&site.nomad(&secret(&early), "GET", "/v1/jobs", json!({})).await, 403, "Permission denied");
    expect(&site.nomad(&nomad, "PUT", "/v1/acl/policy/team", of_nomad).await, 200, "");
    expect(&site.consul(&consul, "PUT", "/v1/acl/policy", of_consul).await, 200, "team/");
    let identity = json!({ "NodeName": "db", "Datacenter": "dc1" });
    let template = json!({ "TemplateName": "builtin/service", "TemplateVariables": { "Name": "web" } });
    let request =
        json!({ "Policies": [{ "Name": "team" }], "NodeIdentities": [identity], "TemplatedPolicies": [template] });
    let keys = site.consul(&consul, "PUT", "/v1/acl/token", request).await;
    assert_eq!([&keys.json()["NodeIdentities"][0], &keys.json()["TemplatedPolicies"][0]], [&identity, &template]);
    for (token, jobs, key) in [(secret(&early), 200, 403), (secret(&keys), 403, 200), (consul.clone(), 403, 200)] {
        expect(&site.nomad(&token, "GET", "/v1/jobs", json!({})).await, jobs, "");
        expect(&site.nomad(&token, "PUT", "/v1/kv/team/a", json!(1)).await, key, "");
        expect(&site.consul(&token, "PUT", "/v1/kv/team/a", json!(1)).await, key, "");
    }
    for (node, service, status) in [("db", "web", 200), ("other", "web", 403), ("db", "other", 403)] {
        let registration = json!({ "Node": node, "Address": "192.0.2.1", "Service": { "Service": service } });
        expect(&site.consul(&secret(&keys), "PUT", "/v1/catalog/register", registration).await, status, "");
    }
    let count = |reply: Reply| reply.json().as_array().unwrap().len();
    assert_eq!(count(site.nomad(&nomad, "GET", "/v1/acl/tokens", json!({})).await), 2);
    assert_eq!(count(site.nomad(&nomad, "GET", "/v1/mesh/consul/acl/tokens", json!({})).await), 3, "with anonymous");
    let expanded = format!("/v1/acl/token/{}?expanded=true", keys.json()["AccessorID"].as_str().unwrap());
    let expanded = site.consul(&consul, "GET", &expanded, json!({})).await;
    assert_eq!((secret(&expanded), expanded.json()["ExpandedPolicies"].as_array().unwrap().len()), (secret(&keys), 3));

    expect(&site.consul(&consul, "GET", "/v1/snapshot", json!({})).await, 403, "ACLs of Nomad's API");
    expect(&site.consul(&nomad, "GET", "/v1/snapshot", json!({})).await, 200, "");
    site.server.shutdown().await;
}

#[tokio::test]
async fn an_api_without_acls_is_no_way_around_those_of_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let tokens = ConsulTokens { initial_management: Some("root".to_owned()), ..ConsulTokens::default() };
    let acl = AclConfig { tokens, ..settings(Some(false), Some(Deny)) };
    let site = Site::start(dir.path(), "s1", Mode::init(), acl).await;
    expect(&site.consul("root", "PUT", "/v1/kv/a", json!(1)).await, 200, "true");
    expect(&site.nomad("", "GET", "/v1/jobs", json!({})).await, 200, "[]");
    expect(&site.nomad("", "PUT", "/v1/acl/token", json!({ "Type": "management" })).await, 400, "ACL support disabled");
    for (method, path) in [
        ("GET", "/v1/kv/a"),
        ("GET", "/v1/event/stream?topic=Key"),
        ("GET", "/v1/operator/snapshot"),
        ("PUT", "/v1/mesh/tokens"),
        ("PUT", "/v1/mesh/consul/acl/token"),
        ("DELETE", "/v1/operator/raft/peer?id=1"),
    ] {
        expect(&site.nomad("", method, path, json!({})).await, 403, "Permission denied");
    }
    expect(&site.nomad("root", "GET", "/v1/operator/snapshot", json!({})).await, 200, "");
    site.server.shutdown().await;
}

#[tokio::test]
async fn a_server_without_a_setting_for_an_api_follows_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let consul_only = Site::start(dir.path(), "s1", Mode::init(), settings(None, Some(Disabled))).await;
    let snapshot = async || consul_only.consul("", "GET", "/v1/snapshot", json!({})).await;
    eventually("the feature level is raised", async || (snapshot().await.status == 200).then_some(())).await;
    expect(&consul_only.nomad("", "PUT", "/v1/acl/bootstrap", json!({})).await, 403, "Permission denied");
    let servers = vec![consul_only.server.rpc_address()];
    let token = token(&consul_only.server, Role::Server).await;
    let nomad_only = Site::start(dir.path(), "s2", Mode::Join { servers, token }, settings(Some(true), None)).await;
    eventually("s1 follows s2", async || (snapshot().await.status == 403).then_some(())).await;
    expect(&nomad_only.consul("", "PUT", "/v1/kv/a", json!(1)).await, 200, "true");
    expect(&nomad_only.consul("", "GET", "/v1/acl/tokens", json!({})).await, 401, "ACL support disabled");
    let management = secret(&consul_only.nomad("", "PUT", "/v1/acl/bootstrap", json!({})).await);
    expect(&consul_only.nomad("", "GET", "/v1/jobs", json!({})).await, 403, "Permission denied");
    expect(&consul_only.consul(&management, "GET", "/v1/snapshot", json!({})).await, 200, "");
    nomad_only.server.shutdown().await;
    consul_only.server.shutdown().await;
}

#[tokio::test]
async fn by_default_nobody_bootstraps_without_a_token_and_secrets_do_not_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let site = Site::with(ServerConfig { acl: true.into(), ..config(dir.path(), "s1", Mode::init()) }).await;
    let root = root_of(&site.server);
    expect(&site.nomad("", "PUT", "/v1/acl/bootstrap", json!({})).await, 403, "Permission denied");
    expect(&through_node(&site.server, &site.node, "PUT", "/local/consul/v1/acl/bootstrap").await, 403, "denied");
    for (area, request, hidden) in
        [("/v1/acl", json!({ "Type": "management" }), ""), ("/v1/mesh/consul/acl", json!({}), "<hidden>")]
    {
        let created = site.nomad(&root, "PUT", &format!("{area}/token"), request).await;
        let path = format!("{area}/token/{}", created.json()["AccessorID"].as_str().unwrap());
        assert_eq!(secret(&site.nomad(&root, "GET", &path, json!({})).await), hidden);
        let own = site.nomad(&secret(&created), "GET", &format!("{area}/token/self"), json!({})).await;
        assert_eq!(secret(&own), secret(&created));
    }
    site.server.shutdown().await;
}
