//! An OIDC provider that misbehaves on request.

use crate::support::jwt::Issuer;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::routing::{get, post};
use axum::{Json, Router};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Of the client `meshctl` with the secret `s3cret`.
const AUTHORIZATION: &str = "Basic bWVzaGN0bDpzM2NyZXQ=";

pub struct Provider {
    pub url: String,
    pub issuer: Mutex<Issuer>,
    pub hangs: Mutex<bool>,
    /// The ID token of each unused code.
    codes: Mutex<BTreeMap<String, String>>,
}

pub fn query_of(url: &str) -> BTreeMap<String, String> {
    Query::try_from_uri(&url.parse::<Uri>().unwrap()).unwrap().0
}

impl Provider {
    pub async fn start() -> Arc<Self> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let provider =
            Arc::new(Self { url, issuer: Issuer::new().into(), hangs: false.into(), codes: Mutex::default() });
        let router = Router::new()
            .route("/.well-known/openid-configuration", get(configuration))
            .route("/keys", get(keys))
            .route("/token", post(token))
            .with_state(Arc::clone(&provider));
        tokio::spawn(async move { axum::serve(listener, router).await });
        provider
    }

    /// Signs a person in at this URL, and returns the code.
    pub fn authorize(&self, url: &str, mut claims: Value) -> String {
        for (name, value) in [("iss", self.url.clone()), ("nonce", query_of(url)["nonce"].clone())] {
            claims.as_object_mut().unwrap().entry(name).or_insert(value.into());
        }
        let code = format!("code-{}", server::clock::random_bits());
        self.codes.lock().insert(code.clone(), self.issuer.lock().sign(&claims));
        code
    }
}

async fn configuration(State(provider): State<Arc<Provider>>) -> Json<Value> {
    let at = |path: &str| format!("{}{path}", provider.url);
    Json(
        json!({ "issuer": at(""), "jwks_uri": at("/keys"), "authorization_endpoint": at("/"), "token_endpoint": at("/token") }),
    )
}

async fn keys(State(provider): State<Arc<Provider>>) -> Json<Value> {
    Json(provider.issuer.lock().jwks())
}

async fn token(State(provider): State<Arc<Provider>>, headers: HeaderMap, form: String) -> (StatusCode, Json<Value>) {
    let hangs = *provider.hangs.lock();
    if hangs {
        std::future::pending::<()>().await;
    }
    let id_token = provider.codes.lock().remove(&query_of(&format!("/?{form}"))["code"]);
    match id_token.filter(|_| headers["authorization"] == AUTHORIZATION) {
        Some(id_token) => (StatusCode::OK, Json(json!({ "id_token": id_token }))),
        None => (StatusCode::BAD_REQUEST, Json(json!({ "error": "invalid_grant" }))),
    }
}
