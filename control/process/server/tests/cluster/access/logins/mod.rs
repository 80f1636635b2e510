//! Single sign-on at two servers, with a provider that misbehaves, and on both APIs.

mod provider;

use crate::support::jwt::Issuer;
use crate::support::*;
use model::Role;
use provider::{Provider, query_of};
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};
use std::path::Path;
use std::sync::Arc;

const CALLBACK: &str = "http://localhost:4649/oidc/callback";
const CONSUL: &str = "/v1/mesh/consul/acl";

struct Site {
    servers: [Server; 2],
    provider: Arc<Provider>,
}

#[track_caller]
fn expect(reply: &Reply, status: u16, text: &str) {
    assert!(reply.status == status && reply.body.contains(text), "{} {}", reply.status, reply.body);
}

fn secret(reply: &Reply) -> String {
    reply.json()["SecretID"].as_str().unwrap().to_owned()
}

fn is_on_disk(path: &Path, text: &str) -> bool {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| is_on_disk(&entry.path(), text)),
        Err(_) => std::fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text)),
    }
}

impl Site {
    async fn send(&self, token: &str, method: &str, path: &str, body: Value) -> Reply {
        with_token(&self.servers[0], token, method, path, &body).await
    }

    async fn manage(&self, method: &str, path: &str, body: Value) -> Reply {
        self.send(&root_of(&self.servers[0]), method, path, body).await
    }

    async fn begin(&self, redirect_uri: &str) -> Reply {
        let body = json!({ "AuthMethodName": "corp", "RedirectURI": redirect_uri, "ClientNonce": "mine" });
        self.send("", "POST", "/v1/acl/oidc/auth-url", body).await
    }

    /// Begins a flow at the first server. Returns the provider's URL, and the request that completes the flow.
    async fn sign_in(&self, claims: Value) -> (String, Value) {
        let url = self.begin(CALLBACK).await.json()["AuthURL"].as_str().unwrap().to_owned();
        let state = query_of(&url).remove("state");
        let code = self.provider.authorize(&url, claims);
        (url, json!({ "AuthMethodName": "corp", "ClientNonce": "mine", "State": state, "Code": code }))
    }

    /// At the second server, with one field changed.
    async fn complete(&self, request: &Value, field: &str, value: &str) -> Reply {
        let mut request = request.clone();
        request[field] = json!(value);
        put(&self.servers[1], "/v1/acl/oidc/complete-auth", &request).await
    }

    async fn log_in(&self, claims: Value) -> Reply {
        self.complete(&self.sign_in(claims).await.1, "RedirectURI", CALLBACK).await
    }

    async fn set_up(&self) {
        let policy = json!({ "Name": "jobs", "Rules": r#"namespace "default" { policy = "read" }"# });
        self.manage("PUT", "/v1/acl/policy/jobs", policy).await.json();
        self.manage("PUT", "/v1/acl/role", json!({ "Name": "ops", "Policies": [{ "Name": "jobs" }] })).await.json();
        let config = json!({
            "OIDCDiscoveryURL": self.provider.url, "OIDCClientID": "meshctl", "OIDCClientSecret": "s3cret",
            "AllowedRedirectURIs": [CALLBACK], "ListClaimMappings": { "groups": "groups" }, "VerboseLogging": true,
        });
        let method = json!({ "Name": "corp", "Type": "OIDC", "MaxTokenTTL": "1h", "Config": config });
        expect(&self.send("", "PUT", "/v1/acl/auth-method", method.clone()).await, 403, "Permission denied");
        let created = self.manage("PUT", "/v1/acl/auth-method", method).await;
        assert!(created.header("warning").unwrap().contains("VerboseLogging has no effect"));
        expect(&self.manage("PUT", "/v1/acl/auth-method/corp", created.json()).await, 200, r#""redacted""#);
        let rule =
            json!({ "AuthMethod": "corp", "Selector": "g9999 in list.groups", "BindType": "role", "BindName": "ops" });
        self.manage("PUT", "/v1/acl/binding-rule", rule).await.json();
        let listed = get(&self.servers[1], "/v1/acl/auth-methods").await.json();
        assert!(listed[0]["Name"] == "corp" && listed[0].get("Config").is_none(), "{listed}");
    }

    async fn use_a_state_once(&self) {
        let groups: Vec<String> = (0..10_000).map(|number| format!("g{number}")).collect();
        let (url, request) = self.sign_in(json!({ "groups": groups })).await;
        expect(&self.complete(&request, "State", "bWFkZSB1cA").await, 403, "this cluster has not issued it");
        expect(&self.complete(&request, "ClientNonce", "other").await, 403, "another client nonce");
        expect(&self.complete(&request, "Iss", "https://evil.example").await, 403, "invalid issuer");
        expect(&self.complete(&request, "Code", "expired").await, 403, "refused the code (invalid_grant)");
        let issued = self.complete(&request, "RedirectURI", CALLBACK).await;
        assert!(issued.json()["Roles"][0]["Name"] == "ops" && issued.json()["ExpirationTime"].is_string());
        let token = secret(&issued);
        expect(&self.send(&token, "GET", "/v1/jobs", json!({})).await, 200, "[]");
        expect(&self.send(&token, "GET", "/v1/nodes", json!({})).await, 403, "Permission denied");
        expect(&self.send(&token, "POST", "/v1/acl/logout", json!({})).await, 200, "true");
        expect(&self.send(&token, "GET", "/v1/jobs", json!({})).await, 403, "not found");
        let fresh_code = self.provider.authorize(&url, json!({ "groups": "g9999" }));
        expect(&self.complete(&request, "Code", &fresh_code).await, 403, "already been used");
        let replayed = request["Code"].as_str().unwrap();
        expect(&self.complete(&self.sign_in(json!({})).await.1, "Code", replayed).await, 403, "refused the code");
    }

    async fn refuse_bad_tokens(&self) {
        expect(&self.begin("https://evil.example/").await, 400, "AllowedRedirectURIs");
        for (claims, reason) in [
            (json!({ "iss": "https://evil.example" }), "invalid issuer"),
            (json!({ "aud": "vault" }), "invalid audience"),
            (json!({ "nonce": "other" }), "invalid nonce"),
            (json!({ "exp": 1 }), "expired"),
            (json!({ "groups": ["guests"] }), "no binding rule"),
        ] {
            expect(&self.log_in(claims).await, 403, reason);
        }
        let id_token = self.provider.issuer.lock().sign(&json!({ "iss": self.provider.url, "groups": "g9999" }));
        let direct = json!({ "AuthMethodName": "corp", "LoginToken": id_token });
        expect(&self.send("", "POST", "/v1/acl/login", direct).await, 400, "has the type OIDC");
    }

    /// Returns a token.
    async fn outlive_keys_and_the_provider(&self) -> String {
        let member = json!({ "groups": ["g9999"] });
        let (_, by_old_key) = self.sign_in(member.clone()).await;
        *self.provider.issuer.lock() = Issuer::new();
        let token = secret(&self.log_in(member.clone()).await);
        expect(&self.complete(&by_old_key, "RedirectURI", CALLBACK).await, 403, "none of the auth method's keys");
        *self.provider.hangs.lock() = true;
        let (hung, served) = tokio::join!(self.log_in(member), self.send(&token, "GET", "/v1/jobs", json!({})));
        expect(&hung, 504, "no answer within");
        expect(&served, 200, "[]");
        token
    }

    async fn log_in_to_consul(&self) {
        let issuer = Issuer::new();
        self.manage("PUT", &format!("{CONSUL}/auth-method"), issuer.method("ci")).await.json();
        let rule = json!({ "AuthMethod": "ci", "BindType": "service", "BindName": "${value.name}" });
        self.manage("PUT", &format!("{CONSUL}/binding-rule"), rule).await.json();
        let body = json!({ "AuthMethod": "ci", "BearerToken": issuer.sign(&json!({})), "Meta": { "pod": "a" } });
        expect(&self.send("", "POST", "/v1/acl/login", body.clone()).await, 400, "auth method not found");
        let issued = self.send("", "POST", &format!("{CONSUL}/login"), body).await;
        let shown = ["AuthMethod", "Description", "ServiceIdentities"].map(|field| issued.json()[field].clone());
        assert_eq!(json!(shown), json!(["ci", r#"token created via login: {"pod":"a"}"#, [{ "ServiceName": "web" }]]));
        let list = format!("{CONSUL}/tokens?authmethod=ci");
        let logout = format!("{CONSUL}/logout");
        expect(&self.manage("GET", &list, json!({})).await, 200, "via login");
        expect(&self.manage("POST", &logout, json!({})).await, 403, "only a token from a login");
        expect(&self.send(&secret(&issued), "POST", &logout, json!({})).await, 200, "true");
        assert_eq!(self.manage("GET", &list, json!({})).await.json(), json!([]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_yield_tokens_and_bad_ones_are_refused_with_a_reason() {
    let dir = tempfile::tempdir().unwrap();
    let start =
        |name, mode| Server::start(ServerConfig { acl: true.into(), ..config(dir.path(), name, mode) }, http_api::new);
    let first = start("s1", Mode::init()).await.unwrap();
    let mode = Mode::Join { servers: vec![first.rpc_address()], token: token(&first, Role::Server).await };
    let site = Site { servers: [first, start("s2", mode).await.unwrap()], provider: Provider::start().await };
    site.set_up().await;
    site.use_a_state_once().await;
    site.refuse_bad_tokens().await;
    let token = site.outlive_keys_and_the_provider().await;
    site.log_in_to_consul().await;

    site.manage("DELETE", "/v1/acl/auth-method/corp", json!({})).await.json();
    expect(&site.send(&token, "GET", "/v1/jobs", json!({})).await, 403, "not found");
    assert_eq!(site.manage("GET", "/v1/acl/binding-rules", json!({})).await.json(), json!([]));

    // The journal masks its contents. A shutdown moves the log's entries into the database, which does not.
    for server in site.servers.into_iter().rev() {
        server.shutdown().await;
    }
    assert!(is_on_disk(dir.path(), CALLBACK), "the search finds the auth method");
    assert!(!is_on_disk(dir.path(), "s3cret"));
}
