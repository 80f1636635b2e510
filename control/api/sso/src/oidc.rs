//! OpenID Connect's authorization code flow with PKCE: what to send to the provider, and what to accept from it.
//!
//! A [`Flow`] travels in the parameter `state`, which the caller encrypts. So servers store nothing for a sign-in until
//! it has succeeded, and any of them can complete it.

use crate::Claims;
use crate::error::{LoginError, excerpt};
use crate::fields::is_name;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use cluster_state::acl::sso::{AuthMethod, UsedFlow};
use model::Timestamp;
use model::acl::Api;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::time::Duration;
use url::{Url, form_urlencoded};

/// How long a person has to sign in at the provider.
const FLOW_TTL: Duration = Duration::from_secs(600);

/// What a provider says about itself (OpenID Connect Discovery 1.0). Those that only sign JWTs have no endpoints.
#[derive(Debug, Deserialize)]
pub struct Metadata {
    pub issuer: String,
    pub jwks_uri: String,
    authorization_endpoint: Option<String>,
    token_endpoint: Option<String>,
    userinfo_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

/// A sign-in that has begun. The names are short, as some providers limit the length of `state`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// The nonce and the PKCE verifier are derived from it.
    #[serde(rename = "s")]
    seed: String,
    #[serde(rename = "e")]
    expires_at: u64,
    #[serde(rename = "m")]
    method: String,
    #[serde(rename = "c")]
    client_nonce_digest: String,
    #[serde(rename = "r")]
    redirect_uri: String,
    /// For the description of a token of Consul's.
    #[serde(rename = "d", default, skip_serializing_if = "String::is_empty")]
    pub meta: String,
}

/// A request to the token endpoint.
pub struct CodeExchange {
    pub url: String,
    pub authorization: Option<String>,
    /// `application/x-www-form-urlencoded`.
    pub form: String,
}

#[derive(Deserialize)]
pub struct Tokens {
    pub id_token: String,
    #[serde(default)]
    pub access_token: String,
}

pub fn discovery_document_url(discovery_url: &str) -> String {
    format!("{}/.well-known/openid-configuration", discovery_url.trim_end_matches('/'))
}

pub(crate) fn parse_http_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    (["http", "https"].contains(&url.scheme()) && url.username().is_empty() && url.password().is_none()).then_some(url)
}

impl Metadata {
    pub fn parse(discovery_url: &str, document: &[u8]) -> Result<Self, LoginError> {
        let invalid = |_| LoginError::Response("expected an OpenID configuration with issuer and jwks_uri".to_owned());
        let metadata: Self = serde_json::from_slice(document).map_err(invalid)?;
        if metadata.issuer.trim_end_matches('/') != discovery_url.trim_end_matches('/') {
            let issuer = excerpt(&metadata.issuer);
            return Err(LoginError::Response(format!("its issuer {issuer:?} differs from OIDCDiscoveryURL")));
        }
        let is_tls = |url: &Url| url.scheme() == "https";
        let needs_tls = parse_http_url(discovery_url).is_some_and(|url| is_tls(&url));
        let is_valid = |text: &String| parse_http_url(text).is_some_and(|url| is_tls(&url) || !needs_tls);
        let endpoints = [&metadata.authorization_endpoint, &metadata.token_endpoint, &metadata.userinfo_endpoint];
        let unusable = endpoints.into_iter().flatten().chain([&metadata.jwks_uri]).find(|text| !is_valid(text));
        match unusable {
            Some(text) => Err(LoginError::Response(format!("its endpoint {:?} is not an https URL", excerpt(text)))),
            None => Ok(metadata),
        }
    }

    /// Where to ask for more claims, if the method wants them.
    pub fn user_info_url(&self, method: &AuthMethod) -> Option<&str> {
        self.userinfo_endpoint.as_deref().filter(|_| !method.config.skips_user_info)
    }

    /// Checks the issuer that came with the code (RFC 9207), which not every provider or client sends.
    pub fn check_issuer(&self, issuer: &str) -> Result<(), LoginError> {
        if issuer.is_empty() || issuer == self.issuer { Ok(()) } else { Err(LoginError::Issuer(excerpt(issuer))) }
    }

    fn takes_secret_only_in_form(&self) -> bool {
        let takes = |wanted: &str| self.token_endpoint_auth_methods_supported.iter().flatten().any(|one| one == wanted);
        takes("client_secret_post") && !takes("client_secret_basic")
    }
}

fn endpoint(url: Option<&str>, name: &str) -> Result<Url, LoginError> {
    url.and_then(parse_http_url).ok_or_else(|| LoginError::Response(format!("its configuration has no {name}")))
}

impl Flow {
    /// `seed` must be random. `client_nonce` ties the flow to the browser or command that has begun it.
    pub fn begin(
        method: &AuthMethod,
        redirect_uri: &str,
        client_nonce: &str,
        seed: [u8; 32],
        now: Timestamp,
    ) -> Result<Self, LoginError> {
        check_redirect_uri(method, redirect_uri)?;
        Ok(Self {
            seed: BASE64_URL_SAFE_NO_PAD.encode(seed),
            expires_at: now.plus(FLOW_TTL).0,
            method: qualified_name(method),
            client_nonce_digest: hash(client_nonce),
            redirect_uri: redirect_uri.to_owned(),
            meta: String::new(),
        })
    }

    /// Where to send the browser. `state` is this flow, encrypted.
    pub fn auth_url(&self, method: &AuthMethod, metadata: &Metadata, state: &str) -> Result<String, LoginError> {
        let mut url = endpoint(metadata.authorization_endpoint.as_deref(), "authorization_endpoint")?;
        let scopes = method.config.scopes.iter().map(String::as_str).filter(|scope| *scope != "openid");
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &method.config.client_id)
            .append_pair("redirect_uri", &self.redirect_uri)
            .append_pair("scope", &["openid"].into_iter().chain(scopes).collect::<Vec<_>>().join(" "))
            .append_pair("state", state)
            .append_pair("nonce", &self.nonce())
            .append_pair("code_challenge", &hash(&self.verifier()))
            .append_pair("code_challenge_method", "S256");
        Ok(url.into())
    }

    /// Checks that a request continues this flow. Consul's clients send no redirect URI.
    pub fn check(
        &self,
        method: &AuthMethod,
        redirect_uri: &str,
        client_nonce: &str,
        now: Timestamp,
    ) -> Result<(), LoginError> {
        let problems = [
            (self.method != qualified_name(method), "it belongs to another auth method"),
            (self.client_nonce_digest != hash(client_nonce), "it belongs to another client nonce"),
            (!redirect_uri.is_empty() && redirect_uri != self.redirect_uri, "it belongs to another redirect URI"),
            (self.expires_at <= now.0, "it is older than ten minutes"),
        ];
        match problems.into_iter().find(|(applies, _)| *applies) {
            Some((_, problem)) => Err(LoginError::State(problem)),
            None => check_redirect_uri(method, &self.redirect_uri),
        }
    }

    pub fn exchange(
        &self,
        method: &AuthMethod,
        metadata: &Metadata,
        client_secret: Option<&str>,
        code: &str,
    ) -> Result<CodeExchange, LoginError> {
        let url = endpoint(metadata.token_endpoint.as_deref(), "token_endpoint")?.into();
        let client_id = method.config.client_id.as_str();
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "authorization_code")
            .append_pair("code", code)
            .append_pair("redirect_uri", &self.redirect_uri)
            .append_pair("code_verifier", &self.verifier());
        let authorization = client_secret.filter(|_| !metadata.takes_secret_only_in_form()).map(|secret| {
            // RFC 6749, section 2.3.1.
            let parts =
                [client_id, secret].map(|part| form_urlencoded::byte_serialize(part.as_bytes()).collect::<String>());
            format!("Basic {}", BASE64_STANDARD.encode(parts.join(":")))
        });
        if authorization.is_none() {
            form.append_pair("client_id", client_id)
                .extend_pairs(client_secret.map(|secret| ("client_secret", secret)));
        }
        Ok(CodeExchange { url, authorization, form: form.finish() })
    }

    /// Checks that a verified ID token was issued for this flow.
    pub fn check_id_token(&self, claims: &Claims) -> Result<(), LoginError> {
        if claims.get("nonce").and_then(Value::as_str) != Some(self.nonce().as_str()) {
            return Err(LoginError::Nonce);
        }
        let subject = claims.get("sub").and_then(Value::as_str).filter(|subject| !subject.is_empty());
        subject.map(drop).ok_or_else(|| LoginError::Claim("sub".to_owned()))
    }

    /// What the cluster remembers once the flow has yielded a token.
    pub fn as_used(&self) -> UsedFlow {
        UsedFlow { expires_at: Timestamp(self.expires_at), digest: sha256(&self.nonce()) }
    }

    fn nonce(&self) -> String {
        hash(&format!("nonce {}", self.seed))
    }

    fn verifier(&self) -> String {
        hash(&format!("verifier {}", self.seed))
    }
}

impl Tokens {
    /// Reads the response of the token endpoint. Of a refusal only the error code is shown, as the rest is free text.
    pub fn parse(status: u16, body: &[u8]) -> Result<Self, LoginError> {
        if status == 200 {
            return serde_json::from_slice(body).map_err(|_| LoginError::Response("it has no id_token".to_owned()));
        }
        let refusal: Value = serde_json::from_slice(body).unwrap_or_default();
        Err(match refusal["error"].as_str().filter(|code| is_name(code)) {
            Some(code @ ("invalid_client" | "unauthorized_client")) => LoginError::Client(code.to_owned()),
            Some(code) if status < 500 => LoginError::Code(code.to_owned()),
            _ => LoginError::Response(format!("its token endpoint answered with status {status}")),
        })
    }
}

/// Adds the claims of the UserInfo endpoint that the ID token lacks.
pub fn add_user_info(claims: &mut Claims, body: &[u8]) -> Result<(), LoginError> {
    let invalid =
        |text: &str| LoginError::Response(format!("{text}; set OIDCDisableUserInfo to use only the ID token"));
    let mut user_info: Claims =
        serde_json::from_slice(body).map_err(|_| invalid("its user info is not a JSON object"))?;
    if user_info.get("sub") != claims.get("sub") {
        return Err(invalid("its user info is of another subject"));
    }
    if claims.get("email").is_some_and(|email| user_info.get("email") != Some(email)) {
        // The ID token's address is kept, and this is about another one.
        user_info.remove("email_verified");
    }
    for (name, value) in user_info {
        claims.entry(name).or_insert(value);
    }
    Ok(())
}

fn check_redirect_uri(method: &AuthMethod, uri: &str) -> Result<(), LoginError> {
    let is_listed = method.config.redirect_uris.iter().any(|listed| listed == uri);
    if is_listed { Ok(()) } else { Err(LoginError::RedirectUri(excerpt(uri))) }
}

fn qualified_name(method: &AuthMethod) -> String {
    format!("{}/{}", if method.api == Api::Nomad { "n" } else { "c" }, method.name)
}

fn sha256(text: &str) -> [u8; 32] {
    digest(&SHA256, text.as_bytes()).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn hash(text: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(sha256(text))
}
