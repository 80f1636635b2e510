//! The routes that need no token: a login with a JWT, and the two steps of a sign-in with OIDC.

use super::issue::issue_token;
use super::limits::{Source, count_attempt};
use super::provider::{Provider, Published};
use super::{Side, check_locality, client_secret_purpose, refused};
use api_core::request::AppState;
use api_core::request::audit::AuditNote;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{FromRequest, FromRequestParts, Request, State};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use cluster_state::Table;
use cluster_state::acl::sso::{AuthMethod, AuthMethodKind};
use http_util::Offload;
use model::acl::Api;
use pki::SealKey;
use serde::Deserialize;
use serde_json::json;
use server::{ServerState, clock};
use sso::oidc::{self, Flow, Metadata};
use sso::{Claims, LoginError};
use std::collections::BTreeMap;
use std::sync::Arc;

const META_BYTES_MAX: usize = 1024;
/// Of a state, a code or a client nonce.
const PARAMETER_BYTES_MAX: usize = 8 << 10;
const STATE_PURPOSE: &[u8] = b"meshctl oidc state 1";

/// Checking a large JWT takes milliseconds.
static VERIFICATIONS: Offload = Offload::new();

/// The fields of all three requests, by Nomad's names and by Consul's.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct LoginBody {
    #[serde(alias = "AuthMethod")]
    auth_method_name: String,
    #[serde(alias = "BearerToken")]
    login_token: String,
    #[serde(rename = "RedirectURI")]
    redirect_uri: String,
    client_nonce: String,
    state: String,
    code: String,
    iss: String,
    meta: BTreeMap<String, String>,
}

/// A request within its source's rate. The body of any other is not read.
pub(crate) struct Attempt {
    body: LoginBody,
    audit: AuditNote,
    options: QueryOptions,
}

impl FromRequest<Arc<ServerState>> for Attempt {
    type Rejection = HttpError;

    async fn from_request(request: Request, state: &Arc<ServerState>) -> Result<Self, HttpError> {
        let (mut parts, body) = request.into_parts();
        let Ok(audit) = AuditNote::from_request_parts(&mut parts, state).await;
        let Ok(source) = Source::from_request_parts(&mut parts, state).await;
        count_attempt(source).inspect_err(|error| audit.reason(error.text()))?;

        let options = QueryOptions::from_request_parts(&mut parts, state).await?;
        let body = RequestBody::from_request(Request::from_parts(parts, body), state).await;
        let body = body.inspect_err(|error| audit.reason(error.text()))?;
        // The error may quote the body.
        let body = read_body(&body).inspect_err(|_| audit.reason("invalid JSON in the request body"))?;
        Ok(Self { body, audit, options })
    }
}

pub(crate) async fn log_in<S: Side>(State(state): AppState, _: S::Checks, attempt: Attempt) -> ApiResult {
    attempt.log_in(&state, S::API).await.inspect_err(|error| attempt.audit.reason(error.text()))
}

pub(crate) async fn begin<S: Side>(State(state): AppState, _: S::Checks, attempt: Attempt) -> ApiResult {
    attempt.begin(&state, S::API).await.inspect_err(|error| attempt.audit.reason(error.text()))
}

pub(crate) async fn complete<S: Side>(State(state): AppState, _: S::Checks, attempt: Attempt) -> ApiResult {
    attempt.complete(&state, S::API).await.inspect_err(|error| attempt.audit.reason(error.text()))
}

impl Attempt {
    async fn log_in(&self, state: &ServerState, api: Api) -> ApiResult {
        let method = self.method(state, api, AuthMethodKind::Jwt).await?;
        let meta = self.meta(api)?;

        let token = self.body.login_token.trim();
        if token.is_empty() {
            let field = if api == Api::Nomad { "LoginToken" } else { "BearerToken" };
            return Err(HttpError::bad_request(format!("{field} is missing")));
        }
        let claims = verify(&method, &Provider::of(&method.config), token).await?;
        issue_token(state, &self.options, &self.audit, method, claims, None, &meta).await
    }

    async fn begin(&self, state: &ServerState, api: Api) -> ApiResult {
        let method = self.method(state, api, AuthMethodKind::Oidc).await?;
        require([("RedirectURI", &self.body.redirect_uri), ("ClientNonce", &self.body.client_nonce)])?;

        // The seed yields the OIDC nonce and the PKCE verifier.
        let mut seed = [0; 32];
        for half in seed.chunks_mut(16) {
            half.copy_from_slice(&clock::random_bits().to_be_bytes());
        }
        let mut flow = Flow::begin(&method, &self.body.redirect_uri, &self.body.client_nonce, seed, clock::now())
            .map_err(refused)?;
        flow.meta = self.meta(api)?;

        // The flow is stored nowhere. It is sealed into the URL's `state`, so that any server can complete it.
        let published = Provider::of(&method.config).published().await?;
        let url = flow.auth_url(&method, metadata(&published)?, &seal_flow(state, &flow)?).map_err(refused)?;
        Ok(json_response(state, &self.options, state.snapshot().table_index(Table::Access), &json!({ "AuthURL": url })))
    }

    async fn complete(&self, state: &ServerState, api: Api) -> ApiResult {
        let method = self.method(state, api, AuthMethodKind::Oidc).await?;
        let body = &self.body;
        require([("State", &body.state), ("Code", &body.code), ("ClientNonce", &body.client_nonce)])?;

        // Recover the flow from `state`, and check it before anything is sent to the provider.
        let flow = open_flow(state, &body.state)
            .ok_or_else(|| refused(LoginError::State("this cluster has not issued it")))?;
        flow.check(&method, &body.redirect_uri, &body.client_nonce, clock::now()).map_err(refused)?;
        if state.snapshot().acl().is_flow_used(&flow.as_used()) {
            return Err(refused(LoginError::State("it has already been used")));
        }

        let provider = Provider::of(&method.config);
        let published = provider.published().await?;
        let metadata = metadata(&published)?;
        metadata.check_issuer(&body.iss).map_err(refused)?;
        let exchange = flow.exchange(&method, metadata, client_secret(state, &method)?.as_deref(), &body.code);
        let tokens = provider.exchange_code(exchange.map_err(refused)?).await?;

        // The ID token must be valid, and issued for this flow. The UserInfo endpoint may add claims to it.
        let mut claims = verify(&method, &provider, &tokens.id_token).await?;
        flow.check_id_token(&claims).map_err(refused)?;
        if let Some(url) = metadata.user_info_url(&method) {
            let user_info = provider.user_info(url, &tokens.access_token).await?;
            oidc::add_user_info(&mut claims, &user_info).map_err(refused)?;
        }

        // The command that stores the token also records the flow as used, so one `state` yields one token.
        issue_token(state, &self.options, &self.audit, method, claims, Some(flow.as_used()), &flow.meta).await
    }

    /// The method that the request names, or else the default one.
    async fn method(&self, state: &ServerState, api: Api, kind: AuthMethodKind) -> Result<Arc<AuthMethod>, HttpError> {
        state.read_barrier().await?;
        let catalog = state.snapshot();

        let name = self.body.auth_method_name.as_str();
        let found = match name {
            "" => catalog.acl().auth_methods(api).find(|method| method.is_default),
            name => catalog.acl().auth_method(api, name),
        };
        // An unknown name is not shown: a script that swaps its arguments would put its JWT into the audit log.
        let method = found.ok_or_else(|| HttpError::bad_request("auth method not found; name an existing one"))?;
        self.audit.object(&method.name);

        if method.kind != kind {
            let way = if kind == AuthMethodKind::Jwt { "sign in with a browser" } else { "log in with a JWT" };
            let name = &method.name;
            let kind = sso::method::type_name(method);
            return Err(HttpError::bad_request(format!("the auth method {name} has the type {kind}; {way}")));
        }
        check_locality(state, method)?;
        Ok(Arc::clone(method))
    }

    /// What Consul's clients want in their token's description, as JSON.
    fn meta(&self, api: Api) -> Result<String, HttpError> {
        let meta = if self.body.meta.is_empty() { String::new() } else { json!(self.body.meta).to_string() };
        let bytes_max = if api == Api::Consul { META_BYTES_MAX } else { 0 };
        if meta.len() > bytes_max {
            return Err(HttpError::bad_request("invalid Meta: only Consul's API takes it, up to 1 KiB"));
        }
        Ok(meta)
    }
}

fn require<const N: usize>(fields: [(&str, &String); N]) -> Result<(), HttpError> {
    match fields.into_iter().find(|(_, value)| !(1..=PARAMETER_BYTES_MAX).contains(&value.len())) {
        Some((name, _)) => Err(HttpError::bad_request(format!("{name} is missing, or longer than 8 KiB"))),
        None => Ok(()),
    }
}

/// Checks a JWT. If no cached key has signed it, the provider may have rotated its keys.
async fn verify(method: &Arc<AuthMethod>, provider: &Arc<Provider>, token: &str) -> Result<Claims, HttpError> {
    let token: Arc<str> = token.into();
    let against = |published: Arc<Published>| {
        let method = Arc::clone(method);
        let token = Arc::clone(&token);
        VERIFICATIONS.run(move || {
            let issuer = published.metadata.as_ref().map(|metadata| metadata.issuer.as_str());
            sso::jwt::verify(&method, issuer, &published.keys, &token, clock::now())
        })
    };
    match against(provider.published().await?).await? {
        Err(LoginError::UnknownKey | LoginError::Signature) if provider.is_remote() => {
            against(provider.refresh().await?).await?.map_err(refused)
        }
        verdict => verdict.map_err(refused),
    }
}

fn metadata(published: &Published) -> Result<&Metadata, HttpError> {
    published.metadata.as_ref().ok_or_else(|| HttpError::internal("the auth method has no OIDCDiscoveryURL"))
}

fn client_secret(state: &ServerState, method: &AuthMethod) -> Result<Option<String>, HttpError> {
    let open = |sealed: &Vec<u8>| {
        let opened = state.seal().open_as(&client_secret_purpose(method), sealed).ok();
        let text = "failed to decrypt the client secret, which has another cluster's key; set OIDCClientSecret again";
        opened.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(|| HttpError::internal(text))
    };
    method.sealed_client_secret.as_ref().map(open).transpose()
}

/// A key of its own, because strangers decide how much is encrypted with it.
fn state_key(state: &ServerState) -> SealKey {
    let derived = pki::sha256(&[STATE_PURPOSE, state.seal().as_bytes().as_slice()].concat());
    SealKey::from_bytes(&derived).expect("a digest has the length of a key")
}

fn seal_flow(state: &ServerState, flow: &Flow) -> Result<String, HttpError> {
    let sealed = state_key(state).seal_as(STATE_PURPOSE, json!(flow).to_string().as_bytes());
    Ok(BASE64_URL_SAFE_NO_PAD.encode(sealed.map_err(|error| HttpError::internal(error.to_string()))?))
}

fn open_flow(state: &ServerState, text: &str) -> Option<Flow> {
    let plain = state_key(state).open_as(STATE_PURPOSE, &BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok()?;
    serde_json::from_slice(&plain).ok()
}
